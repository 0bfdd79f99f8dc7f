//! Questions to the API, each over a connection of its own.

use std::path::Path;
use std::time::Duration;

use engine::{Context as _, Result};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::client::ConfigExt as _;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, StatusCode};
use serde_json::json;

use crate::ready::client_config;
use crate::resolver::NameResolver;

/// Asks the API as somebody does who comes anew: each question has a connection of its own, with
/// TLS verified by the cluster's CA and the credentials of this host.
#[derive(Debug, Clone)]
pub struct ApiProbe {
    client: Client,
    base: String,
}

impl ApiProbe {
    /// For the API at `base` (`https://…`), with what a kubeconfig on this host has. A question
    /// that has no answer within `limit` counts as not answered.
    ///
    /// # Errors
    /// When the kubeconfig is not there or cannot be used.
    pub async fn new(kubeconfig: &Path, base: String, limit: Duration) -> Result<Self> {
        let what = format!("cannot use {}", kubeconfig.display());
        let tls = client_config(kubeconfig)
            .await?
            .rustls_client_config()
            .context(&what)?;
        let client = Client::builder()
            .tls_backend_preconfigured(tls)
            .http1_only()
            .pool_max_idle_per_host(0)
            .no_proxy()
            .dns_resolver(NameResolver::default())
            // The addresses of a DNS name share this timeout, so that each address is tried.
            .connect_timeout(limit)
            .timeout(limit);
        Ok(Self {
            client: client.build().context(&what)?,
            base,
        })
    }

    /// True if a path is answered with 200.
    pub async fn answers(&self, path: &str) -> bool {
        let answer = self.client.get(format!("{}{path}", self.base)).send().await;
        answer.is_ok_and(|a| a.status() == StatusCode::OK)
    }

    /// True if a write is taken: the Lease of this host's node is renewed, which its kubelet does,
    /// too, and may do with its credentials.
    pub async fn writes(&self, node: &str) -> bool {
        let url = format!(
            "{}/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}",
            self.base
        );
        let renewed = json!({ "spec": { "renewTime": MicroTime(Timestamp::now()) } });
        let request = self
            .client
            .patch(url)
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(renewed.to_string());
        request
            .send()
            .await
            .is_ok_and(|a| a.status() == StatusCode::OK)
    }
}
