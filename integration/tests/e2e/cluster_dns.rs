//! Waits for the changes that the servers make to the cluster DNS after a setup has finished.

use anyhow::{Result, ensure};
use integration::{Host, until};
use serde_json::Value;

use crate::common::WAIT_TIMEOUT;

/// Waits until the cluster DNS has three updated replicas and its PDB. The cluster must have at
/// least three nodes.
pub fn wait_for_scaled_dns(server: &Host) -> Result<()> {
    // Without `--raw`, kubectl would write a cache to the home directory.
    let get = |group: &str, object: &str| {
        let path = format!("/apis/{group}/v1/namespaces/kube-system/{object}");
        server.run(["k3s", "kubectl", "get", "--raw", &path])
    };

    until("the cluster DNS is scaled", WAIT_TIMEOUT, || {
        get("policy", "poddisruptionbudgets/smartup-coredns")?;
        let deployment: Value = serde_json::from_str(&get("apps", "deployments/coredns")?)?;
        let (spec, status) = (&deployment["spec"], &deployment["status"]);

        // The preStop hook is the last change, and replaces all pods.
        let has_hook = spec["template"]["spec"]["containers"][0]["lifecycle"].is_object();
        let is_observed = status["observedGeneration"] == deployment["metadata"]["generation"];
        ensure!(has_hook && is_observed, "{deployment:#}");

        // The lab lacks the CoreDNS image of a real k3s.
        let counts = ["replicas", "updatedReplicas", "readyReplicas"];
        let is_rolled_out = counts.iter().all(|count| status[count] == 3);
        ensure!(
            is_rolled_out || !integration::uses_stand_in()?,
            "{status:#}"
        );
        Ok(Some(()))
    })
}
