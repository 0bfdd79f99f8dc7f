//! The startup of k3s's network policy controller, which waits for a Ready node
//! (`pkg/agent/netpol/netpol.go`). The stand-in enforces no policies.

use crate::security::kubeconfig;
use crate::{error, info, process};
use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::runtime::wait::await_condition;
use std::path::Path;
use std::time::Duration;

/// The environment variable that overrides how long the network policy controller waits for the
/// node to become Ready, in seconds.
const TIMEOUT_VARIABLE: &str = "LAB_K3S_NETPOL_TIMEOUT";
const DEFAULT_TIMEOUT: Duration = Duration::from_mins(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the Node `name` is Ready. After 15 minutes, exits with status 0 and k3s's misleading
/// message about a taint.
///
/// # Errors
/// Fails if the timeout variable is not a number, or the kubeconfig cannot be used.
pub async fn wait_for_node(name: &str, kubelet: &Path) -> Result<()> {
    let timeout = match std::env::var(TIMEOUT_VARIABLE) {
        Ok(seconds) => Duration::from_secs(
            seconds
                .parse()
                .with_context(|| format!("invalid {TIMEOUT_VARIABLE}: {seconds}"))?,
        ),
        Err(_) => DEFAULT_TIMEOUT,
    };
    let api: kube::Api<Node> = kube::Api::all(kubeconfig::client(kubelet).await?);
    let ready = Box::pin(async {
        while let Err(e) = await_condition(api.clone(), name, is_ready).await {
            info!("Network policy controller waiting to get Node {name}: {e}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    });
    if tokio::time::timeout(timeout, ready).await.is_err() {
        error!(
            "Shutdown request received: \"failed to start networking: network policy controller failed to wait for node.cloudprovider.kubernetes.io/uninitialized taint to be removed from Node {name}: context deadline exceeded\""
        );
        process::stop().await;
    }
    Ok(())
}

fn is_ready(node: Option<&Node>) -> bool {
    node.and_then(|node| node.status.as_ref()?.conditions.as_ref())
        .is_some_and(|all| all.iter().any(|c| c.type_ == "Ready" && c.status == "True"))
}
