//! The job of `smartup upgrade`.

use std::time::Duration;

use config::{K3sSource, K3sVersion, NodeName, Role};
use k3s::{EtcdSnapshot, ImagesStep};
use remote::protocol::ImageArchiveWire;
use serde::{Deserialize, Serialize};
use system::{Error, Result, RunSummary, StepPlan, run_plans};

use super::setup::{image_archives, receive_file, receive_images};
use super::{Job, JobContext};
use crate::lock::lock_host;
use crate::upgrade::snapshot::newest_before;
use crate::upgrade::{HostUpgrade, UpgradeRequest};

/// The phase of a k3s upgrade on a host: dry run, check or apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradePhase {
    /// Reports the changes that the k3s upgrade would make, without changing the host.
    DryRun,
    /// Reports the changes that the k3s upgrade would make, and refuses if another smartup run is
    /// in progress on the host.
    Check,
    Apply,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UpgradeResult {
    /// The name of the node on which the k3s upgrade job ran.
    pub node: NodeName,
    /// The summary of the upgrade steps, including the number of steps that changed or would change
    /// the host.
    pub summary: RunSummary,
    pub drains: bool,
    /// The newest snapshot that this server has saved before an upgrade to the version, if any.
    pub snapshot: Option<EtcdSnapshot>,
}

/// A job that replaces k3s on the host with another version, and rolls back if that version does
/// not start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UpgradeK3s {
    /// The phase of the k3s upgrade that the job runs: dry run, check or apply.
    pub phase: UpgradePhase,
    /// The host's role in cluster.yaml, or `None` if only this host is upgraded.
    pub role: Option<Role>,
    pub source: K3sSource,
    /// The k3s version to upgrade to, such as `v1.31.2+k3s1`.
    pub version: K3sVersion,
    /// If true, the node is drained before its minor version changes.
    pub drain: bool,
    /// The image archives that an air-gapped host needs for the new k3s version.
    pub images: Vec<ImageArchiveWire>,
    /// The time that the node may take to become healthy after the k3s upgrade.
    pub timeout: Duration,
}

impl Job for UpgradeK3s {
    type Output = UpgradeResult;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let mut host = context.open_host(self.timeout).await?;
        let _lock = lock_host(&host, self.phase == UpgradePhase::DryRun)?;

        let request = UpgradeRequest {
            source: self.source.clone(),
            version: self.version.clone(),
            ordered: self.role.is_some(),
            drain: self.drain,
            within_update: false,
        };
        let upgrade = HostUpgrade::of_this_host(&context.k3s, &host, request).await?;

        let role = upgrade.membership.role;
        let drains = upgrade.drains;
        if let Some(listed) = self.role.filter(|listed| *listed != role) {
            let description =
                format!("the host has the role {role}, but cluster.yaml specifies {listed}");
            return Err(Error::refused(description).hint("correct the role in cluster.yaml"));
        }

        let summary = if self.phase == UpgradePhase::Apply {
            if upgrade.replaces_binary(&host).await? {
                if let K3sSource::Sent { path, sha256, .. } = &self.source {
                    receive_file(&mut host, "the new k3s binary", path, sha256, context).await?;
                }
                // The new version can need the new images as soon as it starts.
                let archives = image_archives(self.images);
                receive_images(&context.k3s, &mut host, &archives, context).await?;

                let mut images = StepPlan::default();
                images.push(ImagesStep {
                    k3s: context.k3s.clone(),
                    archives,
                    unit: k3s::paths::unit(&context.k3s, role),
                    // A rollback needs the archives of the previous version.
                    prune: false,
                });
                run_plans(&host, &[&images]).await?;
            }
            upgrade.run(&mut host, self.timeout).await?
        } else {
            upgrade.survey_changes(&host).await?
        };

        let snapshot = match role {
            Role::Server => newest_before(&context.k3s, &self.version)?,
            Role::Agent => None,
        };

        Ok(UpgradeResult {
            node: context.k3s.node_name()?,
            summary,
            drains,
            snapshot,
        })
    }
}
