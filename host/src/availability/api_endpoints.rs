//! Withdraws a server from the `kubernetes` Service, through which pods reach the API. A server that
//! is still running adds itself again within 10 s.

use std::net::{IpAddr, SocketAddr};

use k3s::K3sHost;
use kube::{Api, Client};
use kubernetes::{EtcdClient, api_failure};
use system::Result;

use super::endpoint_slice::{Endpoint, EndpointSlice};

/// The endpoints of the `kubernetes` Service.
pub(super) struct ApiEndpoints(EndpointSlice);

impl ApiEndpoints {
    /// Reads the endpoints. Fails if the API is unavailable.
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let api = Api::<EndpointSlice>::namespaced(client.clone(), "default");
        let slice = api.get("kubernetes").await;
        slice
            .map(Self)
            .map_err(|e| api_failure("cannot read the endpoints of the kubernetes Service", &e))
    }

    pub(super) fn servers_except(&self, excluded: &[IpAddr]) -> Vec<SocketAddr> {
        let port = self
            .0
            .ports()
            .first()
            .and_then(|port| port.port)
            .and_then(|port| u16::try_from(port).ok());
        self.addresses()
            .filter(|address| !excluded.contains(address))
            .filter_map(|address| Some(SocketAddr::new(address, port?)))
            .collect()
    }

    /// Removes the server with the addresses `server`, unless that server and those in `doubtful`
    /// are the only endpoints. Returns true if an endpoint was removed.
    ///
    /// # Errors
    /// Fails if the endpoints have changed since they were read, or if etcd or the API is
    /// unavailable.
    pub(super) async fn withdraw(
        &self,
        k3s: &K3sHost,
        client: &Client,
        server: &[IpAddr],
        doubtful: &[IpAddr],
    ) -> Result<bool> {
        let Some(address) = self.addresses().find(|address| server.contains(address)) else {
            return Ok(false);
        };
        let others = self.servers_except(&[server, doubtful].concat());
        if others.is_empty() {
            return Ok(false);
        }

        // Otherwise, the other API servers would restore the endpoint from etcd.
        let etcd = etcd_client(k3s, &others)?;
        etcd.deregister_api_server(address).await?;

        let mut remaining = self.0.endpoints().to_vec();
        remaining.retain(|endpoint| address_of(endpoint) != Some(address));
        self.0.write(client, remaining).await?;
        Ok(true)
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.0.endpoints().iter().filter_map(address_of)
    }
}

/// Returns an etcd client that uses the members on the hosts of `others` if the local member does
/// not respond.
pub(super) fn etcd_client(k3s: &K3sHost, others: &[SocketAddr]) -> Result<EtcdClient> {
    let etcd = k3s::local_etcd_client(k3s)?;
    Ok(etcd.with_fallback_servers(others.iter().map(SocketAddr::ip)))
}

fn address_of(endpoint: &Endpoint) -> Option<IpAddr> {
    endpoint.addresses.first()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    fn api_with(addresses: &[&str]) -> FakeApi {
        let api = FakeApi::default();
        let endpoints: Vec<_> = addresses
            .iter()
            .map(|a| json!({"addresses": [a]}))
            .collect();
        api.put(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes",
            json!({"addressType": "IPv4", "endpoints": endpoints, "ports": [{"port": 9443}]}),
        );
        api
    }

    #[tokio::test]
    async fn the_last_working_server_is_never_withdrawn() {
        let [own, other] = ["10.0.0.11", "10.0.0.12"].map(|a| [a.parse::<IpAddr>().unwrap()]);
        // This host has no etcd credentials, so an attempt to withdraw the server is an error.
        let k3s = K3sHost::at("/nonexistent");
        let attempt = async |api: FakeApi, doubtful: &[IpAddr]| {
            let endpoints = ApiEndpoints::read(&api.client()).await.unwrap();
            let outcome = endpoints
                .withdraw(&k3s, &api.client(), &own, doubtful)
                .await;
            assert_eq!(api.changes(), [""; 0]);
            outcome.ok()
        };

        let both = ["10.0.0.11", "10.0.0.12"];
        assert_eq!(attempt(api_with(&both[..1]), &[]).await, Some(false));
        assert_eq!(attempt(api_with(&both), &other).await, Some(false));
        assert_eq!(attempt(api_with(&both), &[]).await, None);
    }
}
