//! Controls automatic updates. The module uses only flags and fields that the baseline also has.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, until};
use serde_json::Value;

use crate::binary::Binary;
use crate::cluster::api;
use crate::provision::run_with_config;

const NAMESPACE: &str = "vz-maintenance-operator";
/// An `UpdateManager` that prevents updates from starting until the benchmark resumes updates.
const UPDATE_MANAGER: &str = "
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata: {name: default, namespace: vz-maintenance-operator}
spec:
  suspend: true
  stageDelays: {fast: 0, slow: 0, stable: 0}
";
/// A shell script that sends a GET request to the API URL `$0` as the cluster administrator.
/// Polling with kubectl would use too much CPU time.
const GET: &str = "cd /var/lib/rancher/k3s/server/tls
    exec curl -fsS --max-time 10 --cacert server-ca.crt --cert ./client-admin.crt \
        --key client-admin.key \"$0\"";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// A handle through which a benchmark controls the update operator of a lab cluster.
#[derive(Debug)]
pub struct Operator<'a> {
    server: &'a Host,
    nodes: usize,
}

impl<'a> Operator<'a> {
    /// Installs the operator with suspended updates, and waits for the first check on every node.
    /// Every host gets an empty apt repository and version 1 of `linux-image-amd64`.
    pub fn enable(lab: &'a Lab, binary: &Binary) -> Result<Self> {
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
        let operator = Self {
            server: lab.host("h1")?,
            nodes: lab.hosts().len(),
        };
        operator.wait_for("the first check for updates", CHECK_TIMEOUT, |update| {
            update["status"]["packages"]["checkedAt"].is_string()
        })?;
        Ok(operator)
    }

    /// Requests a check for updates, and waits until every node lists an update.
    pub fn discover_updates(&self) -> Result<()> {
        let annotation = format!(
            "maintenance.virtuozzo.io/check-requested-at={}",
            jiff::Timestamp::now()
        );
        self.kubectl(&format!(
            "annotate --overwrite updatemanager default {annotation}"
        ))?;
        self.wait_for("the list of available updates", CHECK_TIMEOUT, |update| {
            update["status"]["packages"]["available"][0].is_object()
        })
    }

    /// Sets `spec.suspend` of the `UpdateManager` to false, so that updates can start.
    pub fn resume(&self) -> Result<()> {
        self.kubectl(r#"patch updatemanager default --type=merge -p '{"spec":{"suspend":false}}'"#)
    }

    /// Waits until the `NodeUpdate` of every node satisfies `condition`.
    pub fn wait_for(
        &self,
        description: &str,
        timeout: Duration,
        condition: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let url = format!(
            "https://127.0.0.1:{}/apis/maintenance.virtuozzo.io/v1/namespaces/{NAMESPACE}/nodeupdates",
            api().port()
        );
        until(description, timeout, || {
            std::thread::sleep(POLL_INTERVAL);
            let list: Value = serde_json::from_str(&self.server.run(["sh", "-ec", GET, &url])?)?;
            let updates = list["items"]
                .as_array()
                .context("the API returned no list of NodeUpdates")?;
            if let Some(pending) = updates.iter().find(|update| !condition(update)) {
                bail!(
                    "node {} has the spec {} and the status {}",
                    pending["metadata"]["name"],
                    pending["spec"],
                    pending["status"]
                );
            }
            ensure!(updates.len() == self.nodes, "a NodeUpdate is missing");
            Ok(Some(()))
        })
    }

    fn kubectl(&self, arguments: &str) -> Result<()> {
        self.server
            .sh(&format!("k3s kubectl -n {NAMESPACE} {arguments}"))
            .map(drop)
    }
}
