//! Installs the operator for a benchmark.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Lab, until};
use serde_json::Value;

use crate::binary::Binary;
use crate::cluster::api;
use crate::provision::run_with_config;

pub const NAMESPACE: &str = "vz-maintenance-operator";
/// An `UpdateManager` that prevents updates from starting until [`resume`].
const UPDATE_MANAGER: &str = "
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata: {name: default, namespace: vz-maintenance-operator}
spec:
  suspend: true
  stageDelays: {fast: 0, slow: 0, stable: 0}
  healthChecks: {watchTime: 0m}
";
/// A shell script that sends a GET request to the API URL `$0` as the cluster administrator.
/// Polling with kubectl would use too much CPU time.
const GET: &str = "cd /var/lib/rancher/k3s/server/tls
    exec curl -fsS --max-time 10 --cacert server-ca.crt --cert ./client-admin.crt \
        --key client-admin.key \"$0\"";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// Installs the operator with suspended updates, and waits for the first check on every node.
/// Every host gets an empty apt repository and version 1 of `linux-image-amd64`.
pub fn enable(lab: &Lab, binary: &Binary) -> Result<()> {
    for host in lab.hosts() {
        host.sh(include_str!("../../../fixtures/apt-repository.sh"))?;
    }

    let manifest = tempfile::NamedTempFile::new()?;
    std::fs::write(manifest.path(), UPDATE_MANAGER)?;
    let path = manifest.path().display().to_string();
    let arguments = [
        "enable-updates",
        "--yes",
        "--timeout=10m",
        "--update-manager",
        &path,
    ];
    run_with_config(lab, binary, &arguments)?;

    wait_for_first_check(lab)
}

/// Sets `spec.suspend` of the `UpdateManager` to false, so that updates can start.
pub fn resume(lab: &Lab) -> Result<()> {
    let patch = r#"{"spec":{"suspend":false}}"#;
    let command =
        format!("k3s kubectl -n {NAMESPACE} patch updatemanager default --type=merge -p '{patch}'");
    lab.host("h1")?.sh(&command).map(drop)
}

fn wait_for_first_check(lab: &Lab) -> Result<()> {
    let server = lab.host("h1")?;
    let url = format!(
        "https://127.0.0.1:{}/apis/maintenance.virtuozzo.io/v1/namespaces/{NAMESPACE}/nodeupdates",
        api().port()
    );
    let is_checked = |update: &Value| update["status"]["packages"]["checkedAt"].is_string();

    until("the first check for updates", CHECK_TIMEOUT, || {
        std::thread::sleep(POLL_INTERVAL);
        let list: Value = serde_json::from_str(&server.run(["sh", "-ec", GET, &url])?)?;
        let updates = list["items"]
            .as_array()
            .context("the API returned no list of NodeUpdates")?;

        if let Some(pending) = updates.iter().find(|update| !is_checked(update)) {
            bail!(
                "node {} has the status {}",
                pending["metadata"]["name"],
                pending["status"]
            );
        }
        ensure!(
            updates.len() == lab.hosts().len(),
            "a NodeUpdate is missing"
        );
        Ok(Some(()))
    })
}
