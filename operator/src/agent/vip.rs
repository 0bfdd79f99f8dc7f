//! The address of the cluster's API, and the location of the VIP.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use cluster::{ApiAddress, Role, TcpPort};
use engine::{Context as _, Host, Result, has_address_at, read_optional};
use http::Request;
use kube::{Client, Config};
use serde::Deserialize;

use super::next_step::FloatingAddress;

/// Time limit for an answer at the floating address.
const PATIENCE: Duration = Duration::from_secs(2);

/// The fields of the host's `membership.json` that describe the API address.
#[derive(Debug, Deserialize)]
struct SavedMembership {
    role: Role,
    api: ApiAddress,
    port: TcpPort,
}

/// The address at which clients reach a server.
#[derive(Debug)]
pub(super) enum ServerAddress {
    /// A VIP, which the server releases before an installation or a drain.
    Vip(VipProbe),
    /// The URL of an endpoint. The k3s unit withdraws the server from the load balancer.
    Endpoint(String),
}

impl ServerAddress {
    /// Reads the address from the host whose file system is at `root`. Returns `None` unless smartup
    /// set up the host as a server.
    ///
    /// # Errors
    /// When what is written down cannot be read.
    pub(super) fn of_host(root: &Path) -> Result<Option<Self>> {
        let path = engine::resolve_in(root, Path::new(Host::STATE)).join("membership.json");
        let Some(file) = read_optional(&path)? else {
            return Ok(None);
        };
        let found: SavedMembership = serde_json::from_slice(&file.content)
            .context(format!("cannot parse {}", path.display()))?;
        if found.role != Role::Server {
            return Ok(None);
        }
        let url = found.api.url(found.port);
        Ok(Some(match found.api.vip() {
            Some(vip) => Self::Vip(VipProbe {
                address: vip.addr(),
                url,
            }),
            None => Self::Endpoint(url),
        }))
    }
}

/// Finds out which server holds the VIP.
#[derive(Debug)]
pub(super) struct VipProbe {
    address: IpAddr,
    url: String,
}

impl VipProbe {
    /// True if the host has it, by the `net` folder of one of its processes.
    ///
    /// # Errors
    /// When the kernel does not tell.
    pub(super) fn is_here(&self, net: &Path) -> Result<bool> {
        has_address_at(net, self.address).context("cannot read the host's addresses")
    }

    /// Finds where the address is; the API is asked there as this pod may.
    ///
    /// # Errors
    /// When the kernel does not tell.
    pub(super) async fn locate_vip(&self, net: &Path) -> Result<FloatingAddress> {
        if self.is_here(net)? {
            return Ok(FloatingAddress::Here);
        }
        let answered = tokio::time::timeout(PATIENCE, self.api_answers())
            .await
            .unwrap_or(Ok(false))?;
        Ok(if answered {
            FloatingAddress::Elsewhere
        } else {
            FloatingAddress::Lost
        })
    }

    async fn api_answers(&self) -> Result<bool> {
        let what = "cannot query the Kubernetes API at the VIP";
        let mut config = Config::incluster().context(what)?;
        config.cluster_url = self.url.parse().context(what)?;
        config.default_retry = false;
        let client = Client::try_from(config).context(what)?;
        let request = Request::get("/readyz").body(Vec::new()).context(what)?;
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
        ServerAddress::of_host(root.path()).unwrap()
    }

    #[test]
    fn a_server_has_a_vip_or_an_endpoint() {
        let vip = json!({ "vip": "10.0.0.10/24" });
        assert!(matches!(
            read("server", &vip),
            Some(ServerAddress::Vip(probe)) if probe.url == "https://10.0.0.10:9443"
        ));
        assert!(matches!(
            read("server", &json!({ "endpoint": "lb.example.org:6443" })),
            Some(ServerAddress::Endpoint(url)) if url == "https://lb.example.org:6443"
        ));
        assert!(read("agent", &vip).is_none());
    }
}
