//! A client for the k3s endpoints on this server that reconfigure a running cluster.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::{JoinToken, TcpPort};
use kubernetes::BoundedBody;
use kubernetes::http_client::{Destination, HttpRequest};
use reqwest::{Certificate, StatusCode};
use serde_json::Value;
use system::{Context as _, Error, Result};

use crate::{K3sHost, paths};

/// A client for k3s on this server. k3s accepts the server token as an administrator credential.
pub(crate) struct ServerApi {
    address: SocketAddr,
    token: JoinToken,
}

impl ServerApi {
    /// Returns a client for the k3s server at this host's node IP that authenticates with `token`.
    pub(crate) fn with_token(node_ip: IpAddr, port: TcpPort, token: &JoinToken) -> Self {
        Self {
            address: SocketAddr::new(node_ip, port.get()),
            token: token.clone(),
        }
    }

    /// Sends `change` to `path` in a PUT request. `action` describes the request in error messages.
    ///
    /// # Errors
    /// Returns `Refused` if this k3s release lacks the endpoint. Fails if k3s does not respond
    /// within `timeout` or returns an error.
    pub(crate) async fn put(
        &self,
        k3s: &K3sHost,
        path: &str,
        change: &Value,
        timeout: Duration,
        action: &str,
    ) -> Result<()> {
        let ca_file = paths::server_ca(k3s);
        let ca = k3s
            .fs
            .read(&ca_file)
            .context(format!("cannot read {}", ca_file.display()))?;
        let roots = Certificate::from_pem_bundle(&ca).context(format!(
            "{} is not a valid CA certificate",
            ca_file.display()
        ))?;

        let response = HttpRequest::put(
            format!("https://{}{path}", self.address),
            change.to_string(),
        )
        .basic_auth("server", self.token.password())
        .send(k3s.connector(), Destination::LocalServer { roots, timeout })
        .await
        .context(format!("cannot reach k3s at {}", self.address))?;

        let code = response.status().as_u16();
        tracing::debug!(path, status = code, "sent a write request to k3s");

        match response.status() {
            StatusCode::OK => Ok(()),
            StatusCode::NOT_FOUND => {
                Err(Error::refused(format!("this k3s version cannot {action}")))
            }
            status => {
                let reason = BoundedBody::of(response).text().await;
                let reason = reason.unwrap_or_else(|e| e.to_string());
                Err(Error::failed(format!(
                    "cannot {action}: k3s returned {status}: {reason}"
                )))
            }
        }
    }
}
