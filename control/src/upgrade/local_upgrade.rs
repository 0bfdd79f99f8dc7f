//! Upgrades k3s on this host, without SSH.

use std::time::Duration;

use cluster::{K3sSource, K3sVersion};
use engine::{Error, Result};
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::upgrade::{UpgradeK3s, UpgradePhase, UpgradeResult};

use crate::hosts::local::{self, LocalRunner};
use crate::upgrade::cluster_upgrade::{describe_path, first_phase, running_nodes};
use crate::upgrade::upgrade_releases::OfferedReleases;

/// A k3s upgrade of this host that needs no intermediate version.
pub struct LocalUpgrade {
    /// The k3s version to install.
    pub version: K3sVersion,
    source: K3sSource,
}

impl LocalUpgrade {
    /// Plans a direct upgrade of this host to the target of `releases`, after comparing the target
    /// with the k3s versions of the nodes in the cluster.
    ///
    /// # Errors
    /// Returns `Refused` if the cluster must first be upgraded to an intermediate version.
    pub async fn plan(mut releases: OfferedReleases) -> Result<Self> {
        let path = releases
            .plan(running_nodes(local::query(ListNodes).await.ok().as_deref()).as_deref())
            .await?;
        let [step] = &path[..] else {
            return Err(Error::refused(format!(
                "cannot upgrade this host directly to k3s {}: the cluster must be upgraded in \
                 steps: {}",
                releases.target,
                describe_path(&path)
            ))
            .hint(
                "run `smartup upgrade -f cluster.yaml`, or upgrade all servers to each of these \
                 versions in order",
            ));
        };
        let version = &step.version;
        let source = releases.source(version)?.ok_or_else(no_version_error)?;
        Ok(Self {
            version: version.clone(),
            source,
        })
    }

    /// Runs the checks, and then installs the version unless `dry_run` is true. If `drain` is true,
    /// the node is drained before a minor version change. `timeout` is the maximum time to wait for
    /// the node to become ready.
    ///
    /// # Errors
    /// Fails if a check or the upgrade fails.
    pub async fn run(
        &self,
        runner: &impl LocalRunner,
        dry_run: bool,
        drain: bool,
        timeout: Duration,
    ) -> Result<UpgradeResult> {
        let job = |phase| UpgradeK3s {
            phase,
            role: None,
            source: self.source.clone(),
            version: self.version.clone(),
            drain,
            images: Vec::new(),
            timeout,
        };
        let found = runner.run(job(first_phase(dry_run))).await?;
        if dry_run || found.summary.changed == 0 {
            return Ok(found);
        }
        runner.run(job(UpgradePhase::Apply)).await
    }
}

/// Returns the error for an upgrade without a k3s version or binary.
pub fn no_version_error() -> Error {
    Error::invalid("no k3s version specified").hint("pass `--to VERSION` or `--k3s-binary PATH`")
}
