//! The parameters of an installation and an uninstallation. A server runs them as jobs, and a
//! workstation runs them with a kubeconfig.

use std::time::Duration;

use kube::Client;
use serde::{Deserialize, Serialize};
use system::{Result, Waiter};

use super::enable::enable_updates;
use super::enable_result::EnableResult;
use super::first_verdict::await_verdict;
use super::installation::EnableRequest;
use super::server::Server;

/// A job that installs the operator in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EnableUpdates {
    /// The desired configuration of the operator installation.
    pub request: EnableRequest,
    /// The time limit for installing the operator.
    pub timeout: Duration,
    /// True if another server started the job and was lost. The cluster then gets time to recover.
    pub resumed: bool,
    /// True if nodes still wait for a CNI plugin. The job then applies the objects, but does not
    /// wait for the operator's pods.
    pub awaits_cni: bool,
    /// True if the job also waits a limited time for the operator's verdict.
    pub awaits_verdict: bool,
}

impl EnableUpdates {
    /// Installs the operator through `client`. `server` is `None` on a workstation. See
    /// [`enable_updates`].
    pub async fn install(
        &self,
        client: Client,
        server: Option<&dyn Server>,
        waiter: &Waiter,
    ) -> Result<EnableResult> {
        let mut enabled = Box::pin(enable_updates(
            client.clone(),
            server,
            waiter,
            &self.request,
            self.resumed,
            self.awaits_cni,
        ))
        .await?;

        if self.awaits_verdict && !waiter.dry_run.is_active() {
            enabled.verdict = Box::pin(await_verdict(&client, waiter)).await;
        }
        Ok(enabled)
    }
}

/// A job that uninstalls the operator from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DisableUpdates {
    /// The manifest with which the operator was installed. `None` selects the manifest on the
    /// server, or otherwise the built-in manifest.
    pub manifest: Option<String>,
    /// If true, the operator is uninstalled without waiting for the node updates that are in
    /// progress.
    pub now: bool,
}
