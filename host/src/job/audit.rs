//! Jobs that report the installed and the missing updates of a host. The jobs need no cluster.

use std::path::Path;

use config::K3sSource;
use k3s::ReleaseChannels;
use serde::{Deserialize, Serialize};
use system::{Error, Host, Result, RunEvent};
use updates_agent::{HostReleases, PackageCheck, StoredHistory};
use updates_api::CveId;

use super::{Job, JobContext};

/// A job that returns the node name and the update history of the host. A host that cannot be a
/// node returns its hostname.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetUpdateHistory;

impl Job for GetUpdateHistory {
    type Output = (String, StoredHistory);
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        if !context.k3s.is_root() {
            return Err(
                Error::refused("reading the updates of a host requires root")
                    .hint("run the command as root"),
            );
        }

        let node = match context.k3s.node_name() {
            Ok(name) => name.to_string(),
            Err(_) => context.k3s.hostname(),
        };
        Ok((node, StoredHistory::read(&context.k3s)))
    }
}

/// A job that refreshes the package lists, and returns the updates that the host lacks under its
/// own policy. The job installs nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckPackages {
    /// The vulnerabilities to look up. If empty, the listing has the IDs of all fixes instead.
    pub cves: Vec<CveId>,
}

impl Job for CheckPackages {
    type Output = PackageCheck;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<PackageCheck> {
        let (k3s, reporter) = (&context.k3s, &context.reporter);
        let progress = |message: &str| {
            reporter.report(RunEvent::Waiting {
                step: "packages".to_owned(),
                message: message.to_owned(),
            });
        };

        let manager = updates_packages::detect(k3s)?;
        let check = updates_agent::check_packages(k3s, &*manager, self.cves, progress);
        let (listing, cves) = Box::pin(check).await?;

        let has_agent = k3s.fs.exists(Path::new(Host::STATE).join(Host::UPDATES))?;
        let install_command = if has_agent {
            None
        } else {
            manager.manual_command(k3s, &listing.available).await?
        };
        Ok(PackageCheck {
            listing,
            cves,
            install_command,
            needs_reboot: k3s.fs.exists(Path::new("/run/reboot-required"))?,
        })
    }
}

/// A job that returns the releases that the host runs. A host with k3s also queries the k3s release
/// channels.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetReleases;

impl Job for GetReleases {
    type Output = HostReleases;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<HostReleases> {
        let host = &context.k3s;
        let mut releases = HostReleases {
            distribution: updates_packages::distribution(host),
            k3s: k3s::source_version(host, &K3sSource::Host).await,
            latest_patches: Vec::new(),
        };

        if releases.k3s.is_some() {
            match ReleaseChannels::of_host(host).await {
                Ok(channels) => releases.latest_patches = channels.latest_patches(),
                Err(e) => tracing::debug!("{}", e.chain()),
            }
        }
        Ok(releases)
    }
}
