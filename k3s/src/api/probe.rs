//! Requests that check whether the API is available.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kubernetes::{ProbeClient, displayed_time};
use serde_json::json;
use system::{Context as _, Result};

use crate::K3sHost;

/// The maximum number of idle connections that a persistent API probe keeps open: one for each
/// concurrent health check.
const PERSISTENT_CONNECTIONS: usize = 2;

/// An HTTPS client that checks the availability of the Kubernetes API with the credentials of this
/// host, and verifies TLS with the cluster's CA.
#[derive(Debug, Clone)]
pub struct ApiProbe {
    client: Arc<dyn ProbeClient>,
    base: String,
}

impl ApiProbe {
    /// Returns a probe for the API at `base` (`https://…`) that connects for each request, like a
    /// new client. A request fails if the response takes longer than `timeout`.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub async fn new(
        k3s: &K3sHost,
        kubeconfig: &Path,
        base: String,
        timeout: Duration,
    ) -> Result<Self> {
        Self::load(k3s, kubeconfig, base, timeout, 0).await
    }

    /// Returns a probe like [`Self::new`] that keeps up to two connections open. Such a probe needs
    /// no TLS handshake for each request.
    ///
    /// # Errors
    /// Fails if the kubeconfig is missing or invalid.
    pub async fn persistent(
        k3s: &K3sHost,
        kubeconfig: &Path,
        base: String,
        timeout: Duration,
    ) -> Result<Self> {
        Self::load(k3s, kubeconfig, base, timeout, PERSISTENT_CONNECTIONS).await
    }

    async fn load(
        k3s: &K3sHost,
        kubeconfig: &Path,
        base: String,
        timeout: Duration,
        idle_connections: usize,
    ) -> Result<Self> {
        let context = format!("cannot use {}", kubeconfig.display());
        let text = k3s.fs.read_to_string(kubeconfig).context(&context)?;

        let client = k3s
            .connector()
            .api_probe(&text, timeout, idle_connections)
            .await
            .context(&context)?;
        Ok(Self { client, base })
    }

    /// Returns true if `GET path` has a complete response with the status 200.
    pub async fn responds_ok(&self, path: &str) -> bool {
        self.succeeds(Request::get(format!("{}{path}", self.base)).body(Vec::new()))
            .await
    }

    /// Returns true if the API accepts a write. The write renews the Lease of this host's `node`,
    /// which the kubelet also does and which the kubelet's credentials permit.
    pub async fn accepts_write(&self, node: &str) -> bool {
        let url = format!(
            "{}/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}",
            self.base
        );
        let renewed = json!({ "spec": { "renewTime": MicroTime(displayed_time()) } });
        let request = Request::patch(url)
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(renewed.to_string().into_bytes());
        self.succeeds(request).await
    }

    async fn succeeds(&self, request: http::Result<Request<Vec<u8>>>) -> bool {
        let Ok(request) = request else {
            return false;
        };
        matches!(self.client.status(request).await, Ok(StatusCode::OK))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Fails `/readyz`, and accepts other paths. The body follows the header with a delay.
    async fn serve_connection(mut stream: TcpStream) -> Option<()> {
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        loop {
            let request = lines.next_line().await.ok()??;
            while !lines.next_line().await.ok()??.is_empty() {}
            let is_readiness = request.contains("/readyz");
            let status = if is_readiness { "500 Error" } else { "200 OK" };
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\n");
            writer.write_all(head.as_bytes()).await.ok()?;
            tokio::time::sleep(Duration::from_millis(10)).await;
            writer.write_all(b"ok").await.ok()?;
        }
    }

    /// Returns the number of connections that a probe opens for three requests.
    async fn count_connections(idle_connections: usize) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        let count = Arc::new(AtomicUsize::new(0));
        let accepted = Arc::clone(&count);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                accepted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(serve_connection(stream));
            }
        });
        let mut config = kube::Config::new(base.parse().unwrap());
        config.root_cert = Some(Vec::new());
        let timeout = Duration::from_secs(30);
        let client = Arc::new(
            kubernetes::http_client::for_api_probe(&config, timeout, idle_connections).unwrap(),
        );
        let probe = ApiProbe { client, base };
        for (path, expected) in [("/livez", true), ("/readyz", false), ("/livez", true)] {
            assert_eq!(probe.responds_ok(path).await, expected, "{path}");
            // A background task returns the connection to the pool.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        count.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn only_a_persistent_probe_reuses_its_connection() {
        assert_eq!(count_connections(PERSISTENT_CONNECTIONS).await, 1);
        assert_eq!(count_connections(0).await, 3);
    }
}
