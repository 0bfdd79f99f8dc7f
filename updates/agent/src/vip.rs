//! The address of the cluster's API, and the location of the VIP.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use config::{ApiAddress, Role, TcpPort};
use http::Request;

use serde::Deserialize;
use system::{Context as _, Host, Machine, Result};
use updates_runtime::ClusterClients;

/// The timeout for a response from the Kubernetes API at the VIP.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of the host's `membership.json` that describe the API address.
#[derive(Debug, Deserialize)]
struct SavedMembership {
    role: Role,
    api: ApiAddress,
    port: TcpPort,
}

/// The address at which clients reach the Kubernetes API of this server's cluster: a VIP or a load
/// balancer endpoint.
#[derive(Debug, Clone)]
pub(super) enum ServerAddress {
    /// A VIP, which the server releases before an installation or a drain.
    Vip(VipProbe),
    /// The API URL of a load balancer endpoint. The k3s unit withdraws the server from the load
    /// balancer.
    Endpoint(String),
}

impl ServerAddress {
    /// Reads the cluster's API address from a host. Returns `None` unless smartup set up the host
    /// as a server.
    ///
    /// # Errors
    /// Fails if `membership.json` cannot be read or parsed.
    pub(super) fn of_host(host: &Machine) -> Result<Option<Self>> {
        let path = Path::new(Host::STATE).join("membership.json");
        let Some(file) = host.fs.read_optional(&path)? else {
            return Ok(None);
        };
        let found: SavedMembership = serde_json::from_slice(&file.content)
            .context(format!("cannot parse {}", path.display()))?;

        if found.role != Role::Server {
            return Ok(None);
        }

        Ok(Some(match found.api.vip() {
            Some(vip) => Self::Vip(VipProbe {
                address: vip.addr(),
                port: found.port,
            }),
            None => Self::Endpoint(found.api.url(found.port)),
        }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VipLocation {
    /// The VIP was not located, because the cluster has no VIP, this host cannot hold the VIP, or
    /// the update is not in the phase `ReleasingVip`.
    None,
    Here,
    /// Another server holds the VIP, and the API is reachable through the VIP.
    Elsewhere,
    /// This host does not hold the VIP, and the API is unreachable through the VIP.
    Lost,
}

/// A probe that determines whether this server or another server holds the VIP.
#[derive(Debug, Clone)]
pub(super) struct VipProbe {
    address: IpAddr,
    port: TcpPort,
}

impl VipProbe {
    /// Returns true if this host holds the VIP. `net` is the `/proc/<pid>/net` directory of a host
    /// process.
    ///
    /// # Errors
    /// Fails if the host's addresses cannot be read.
    pub(super) fn is_here(&self, host: &Machine, net: &Path) -> Result<bool> {
        system::has_address_at(host, net, self.address).context("cannot read the host's addresses")
    }

    /// Determines where the VIP is. If this host does not hold the VIP, queries the Kubernetes API
    /// at the VIP with the pod's credentials.
    ///
    /// # Errors
    /// Fails if the host's addresses cannot be read, or if the API client cannot be created.
    pub(super) async fn locate_vip(
        &self,
        host: &Machine,
        net: &Path,
        clients: &ClusterClients,
    ) -> Result<VipLocation> {
        if self.is_here(host, net)? {
            return Ok(VipLocation::Here);
        }
        let is_reachable = tokio::time::timeout(PROBE_TIMEOUT, self.is_api_ready(clients))
            .await
            .unwrap_or(Ok(false))?;
        Ok(if is_reachable {
            VipLocation::Elsewhere
        } else {
            VipLocation::Lost
        })
    }

    async fn is_api_ready(&self, clients: &ClusterClients) -> Result<bool> {
        let error_context = "cannot query the Kubernetes API at the VIP";
        let client = clients.for_server(&self.address.to_string(), self.port.get())?;
        let request = Request::get("/readyz")
            .body(Vec::new())
            .context(error_context)?;
        Ok(client.request_text(request).await.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(role: &str, api: &Value) -> Option<ServerAddress> {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join(Host::STATE.trim_start_matches('/'));
        std::fs::create_dir_all(&directory).unwrap();
        let membership = json!({ "role": role, "api": api, "port": 9443, "first": true });
        std::fs::write(directory.join("membership.json"), membership.to_string()).unwrap();
        ServerAddress::of_host(&Machine::at(root.path())).unwrap()
    }

    #[test]
    fn a_server_has_a_vip_or_an_endpoint() {
        let vip = json!({ "vip": "10.0.0.10/24" });
        assert!(matches!(
            read("server", &vip),
            Some(ServerAddress::Vip(probe)) if probe.address.to_string() == "10.0.0.10" && probe.port.get() == 9443
        ));
        assert!(matches!(
            read("server", &json!({ "endpoint": "lb.example.org:6443" })),
            Some(ServerAddress::Endpoint(url)) if url == "https://lb.example.org:6443"
        ));
        assert!(read("agent", &vip).is_none());
    }
}
