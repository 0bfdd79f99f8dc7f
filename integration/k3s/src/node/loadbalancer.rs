//! The client-side load balancer of an agent node, which forwards a loopback port to the API on any
//! server.

use crate::info;
use crate::layout::{Layout, write};
use crate::security::kubeconfig;
use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::{WatchStreamExt as _, watcher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// The loopback address of the client-side load balancer for the Kubernetes API, as in k3s.
pub const ADDRESS: &str = "127.0.0.1:6444";

/// The client-side TCP load balancer of a node for the Kubernetes API, which tries the k3s servers
/// in list order.
#[derive(Clone)]
pub struct LoadBalancer {
    file: PathBuf,
    /// The address from `--server`, which is always available as a fallback.
    original: String,
    servers: Arc<Mutex<Vec<String>>>,
}

impl LoadBalancer {
    /// Starts the load balancer. Also uses the server addresses that a previous run saved.
    ///
    /// # Errors
    /// Fails if the URL has no host, or if the port is in use.
    pub async fn start(layout: &Layout, server_url: &str) -> Result<Self> {
        let original = authority(server_url)
            .with_context(|| format!("Invalid url, failed to parse {server_url}"))?;
        let file = layout.agent("etc/k3s-agent-load-balancer.json");
        let mut servers = std::fs::read(&file)
            .ok()
            .and_then(|text| serde_json::from_slice::<serde_json::Value>(&text).ok())
            .filter(|saved| saved["ServerURL"] == server_url)
            .and_then(|saved| {
                serde_json::from_value::<Vec<String>>(saved["ServerAddresses"].clone()).ok()
            })
            .unwrap_or_default();
        if servers.is_empty() {
            servers.push(original.clone());
        }
        let listener = TcpListener::bind(ADDRESS)
            .await
            .with_context(|| format!("listen tcp {ADDRESS}"))?;
        info!("Running load balancer {ADDRESS} -> {servers:?}");
        let this = Self {
            file,
            original,
            servers: Arc::new(Mutex::new(servers)),
        };
        this.save(server_url)?;
        tokio::spawn(this.clone().serve(listener));
        Ok(this)
    }

    fn list(&self) -> Vec<String> {
        self.servers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    async fn serve(self, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((downstream, _)) => {
                    tokio::spawn(self.clone().forward(downstream));
                }
                Err(e) => {
                    crate::error!("load balancer: {e}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    }

    async fn forward(self, mut downstream: TcpStream) {
        let mut servers = self.list();
        if !servers.contains(&self.original) {
            servers.push(self.original.clone());
        }
        for server in servers {
            let Ok(Ok(mut upstream)) =
                tokio::time::timeout(Duration::from_secs(2), TcpStream::connect(&server)).await
            else {
                self.demote(&server);
                continue;
            };
            // Ignore errors, because either side may close the connection at any time.
            let _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await;
            return;
        }
    }

    /// Moves an unreachable server to the end of the load balancer's server list.
    fn demote(&self, server: &str) {
        let mut servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = servers.iter().position(|s| s == server) {
            let unreachable = servers.remove(at);
            servers.push(unreachable);
        }
    }

    fn save(&self, server_url: &str) -> Result<()> {
        let text = serde_json::json!({"ServerURL": server_url, "ServerAddresses": self.list()});
        write(&self.file, text.to_string().as_bytes(), 0o600)
    }

    /// Synchronizes the server list with the endpoints of the `kubernetes` Service. Never returns.
    pub async fn follow(self, server_url: String, kubeconfig: PathBuf) {
        loop {
            if let Err(e) = self.follow_once(&server_url, &kubeconfig).await {
                crate::error!("load balancer: {e:#}");
            }
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    }

    async fn follow_once(&self, server_url: &str, kubeconfig: &std::path::Path) -> Result<()> {
        let api: kube::Api<EndpointSlice> =
            kube::Api::namespaced(kubeconfig::client(kubeconfig).await?, "default");
        let selector = watcher::Config::default().labels("kubernetes.io/service-name=kubernetes");
        let mut events = std::pin::pin!(watcher(api, selector).default_backoff().applied_objects());
        while let Some(slice) = events.try_next().await? {
            let ports: Vec<i32> = slice
                .ports
                .into_iter()
                .flatten()
                .filter_map(|p| p.port)
                .collect();
            let mut found: Vec<String> = Vec::new();
            for address in slice.endpoints.into_iter().flat_map(|e| e.addresses) {
                let host = if address.contains(':') {
                    format!("[{address}]")
                } else {
                    address
                };
                found.extend(ports.iter().map(|port| format!("{host}:{port}")));
            }
            if found.is_empty() {
                continue;
            }
            found.sort();
            let old = self.list();
            let mut sorted = old.clone();
            sorted.sort();
            if sorted != found {
                info!("Updating load balancer server addresses -> {found:?}");
                // Existing servers keep their order, so that working servers stay at the front.
                let mut next: Vec<String> = old.into_iter().filter(|s| found.contains(s)).collect();
                let added: Vec<String> = found.into_iter().filter(|s| !next.contains(s)).collect();
                next.extend(added);
                *self.servers.lock().unwrap_or_else(PoisonError::into_inner) = next;
                self.save(server_url)?;
            }
        }
        Ok(())
    }
}

/// Returns the `host:port` of an HTTPS URL. The default port is 443.
fn authority(url: &str) -> Option<String> {
    let rest = url.strip_prefix("https://")?.split('/').next()?;
    let port_at = rest.rfind(':').filter(|at| rest[*at..].find(']').is_none());
    let host = port_at.map_or(rest, |at| &rest[..at]);
    if host.is_empty() {
        return None;
    }
    Some(if port_at.is_some() {
        rest.to_owned()
    } else {
        format!("{rest}:443")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_host_and_port() {
        assert_eq!(
            authority("https://10.0.0.1:9443").as_deref(),
            Some("10.0.0.1:9443")
        );
        assert_eq!(
            authority("https://[fd00::1]:9443/").as_deref(),
            Some("[fd00::1]:9443")
        );
        assert_eq!(
            authority("https://[fd00::1]").as_deref(),
            Some("[fd00::1]:443")
        );
        assert_eq!(authority("https://host").as_deref(), Some("host:443"));
        assert_eq!(authority("http://host"), None);
        assert_eq!(authority("https://"), None);
    }
}
