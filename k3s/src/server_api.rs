//! k3s's own endpoints for changes of a running cluster, on this server.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster::{JoinToken, TcpPort};
use engine::{Context as _, Error, Result};
use reqwest::{Certificate, Client, StatusCode};
use serde_json::Value;

use crate::paths;

/// The k3s of this server, which takes the cluster's secret for an administrator's.
pub(crate) struct ServerApi {
    at: SocketAddr,
    token: JoinToken,
}

impl ServerApi {
    /// The one at the server's own address.
    ///
    /// # Errors
    /// When k3s has not written its token yet.
    pub(crate) fn of_this_server(node_ip: IpAddr, port: TcpPort) -> Result<Self> {
        let path = paths::node_token();
        let token = fs::read(&path).context(format!("cannot read {}", path.display()))?;
        Ok(Self {
            at: SocketAddr::new(node_ip, port.get()),
            token: JoinToken::parse(&String::from_utf8_lossy(&token))?,
        })
    }

    /// The cluster's secret.
    pub(crate) fn token(&self) -> &JoinToken {
        &self.token
    }

    /// Sends a change; `what` k3s is asked for, in the words of an error.
    ///
    /// # Errors
    /// Refused when this release does not know it; failed when k3s does not answer within `limit`,
    /// or does not do it.
    pub(crate) async fn put(
        &self,
        path: &str,
        change: &Value,
        limit: Duration,
        what: &str,
    ) -> Result<()> {
        let ca_file = paths::server_ca();
        let ca = fs::read(&ca_file).context(format!("cannot read {}", ca_file.display()))?;
        let roots = Certificate::from_pem_bundle(&ca).context(format!(
            "{} is not a valid CA certificate",
            ca_file.display()
        ))?;
        let client = Client::builder()
            .no_proxy()
            .timeout(limit)
            .tls_certs_only(roots)
            .build()
            .context("cannot create an HTTPS client")?;
        let answer = client
            .put(format!("https://{}{path}", self.at))
            .basic_auth("server", Some(self.token.password()))
            .body(change.to_string())
            .send()
            .await
            .context(format!("cannot reach k3s at {}", self.at))?;
        match answer.status() {
            StatusCode::OK => Ok(()),
            StatusCode::NOT_FOUND => Err(Error::refused(format!("this k3s version cannot {what}"))),
            status => {
                let why = answer.text().await.unwrap_or_default();
                Err(Error::failed(format!(
                    "cannot {what}: k3s returned {status}: {why}"
                )))
            }
        }
    }
}
