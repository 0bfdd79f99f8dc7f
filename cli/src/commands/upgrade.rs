//! `smartup upgrade`: upgrades k3s on this host or on all hosts of a cluster config.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::apply::setup::confirm_changes;
use cluster::console::HostProgress;
use cluster::hosts::deployment::{Deployment, Goal};
use cluster::hosts::prompt_target;
use cluster::hosts::set::HostSet;
use cluster::upgrade::cluster_upgrade::{ClusterUpgrade, UpgradeReport};
use cluster::upgrade::upgrade_releases::OfferedReleases;
use config::{K3sMirror, K3sVersion};
use host::job::upgrade::UpgradeResult;
use serde_json::json;
use system::{Error, Machine, Result, RunSummary};

use super::args::{ConfirmArgs, parse_checked, parse_duration};
use super::local_run::print_host_done_event;
use super::target::TargetArgs;
use crate::exit;
use crate::output::setup_report::{plan_exit_code, print_report};
use crate::output::{self, OutputArgs, OutputFormat};

/// Upgrade k3s on all hosts or on this host
///
/// Without --to or --k3s-binary, smartup installs the k3s version from the cluster config. `smartup
/// apply` runs the same upgrade if that version is newer than the running version.
///
/// smartup first checks that the new version is compatible with the versions on all hosts. Servers
/// are upgraded one at a time. With a virtual IP (VIP), the server that holds the VIP goes last.
/// Agent nodes follow. Each node must be Ready, and etcd must be healthy, before the upgrade
/// continues. If the new version fails on a host, smartup rolls back that host and stops. Run the
/// command again to resume an interrupted upgrade.
///
/// The upgrade of a cluster also stops if a node or its workloads do not work as before. That node
/// keeps the new version.
///
/// If the minor version changes, each node is drained first. By default, smartup drains one node at
/// a time. To drain several agent nodes at once, pass --parallel.
///
/// Kubernetes cannot skip a minor version, so smartup installs each intermediate minor version
/// first.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Preview an upgrade to the version in the cluster config
  smartup upgrade -f cluster.yaml --dry-run

  # Upgrade to a specific version
  smartup upgrade --to v1.36.3+k3s1

  # Upgrade to the current release of the stable channel
  smartup upgrade --to stable

  # Upgrade only this host from a local binary
  smartup upgrade --local --k3s-binary ./k3s")]
#[expect(clippy::struct_excessive_bools, reason = "each field is a flag")]
pub struct UpgradeCommand {
    /// k3s version to download, such as v1.36.3+k3s1, or a release channel, such as stable, latest
    /// or v1.36 [default: `k3s` in the cluster config]
    #[arg(long, value_name = "VERSION|CHANNEL")]
    to: Option<String>,
    /// Local k3s binary to install, or a directory of binaries. To upgrade across several minor
    /// versions, the directory must contain one binary for each minor version
    #[arg(long, value_name = "PATH", conflicts_with = "to")]
    k3s_binary: Option<PathBuf>,
    /// Base URL of a mirror of the k3s releases, for --to. Hosts download URL/VERSION/k3s
    #[arg(
        long,
        value_name = "URL",
        requires = "to",
        conflicts_with = "k3s_binary",
        value_parser = parse_checked::<K3sMirror>
    )]
    k3s_mirror: Option<String>,
    /// Do not drain the nodes, even if the minor version changes. Containers might restart
    #[arg(long)]
    no_drain: bool,
    /// Do not check that each node and its workloads work as before. An upgrade of only this host
    /// never runs these checks
    #[arg(long)]
    no_health_checks: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Run the checks and print the planned changes, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, exit with code 3 if there are changes
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// Maximum time to wait for each host to become ready, e.g. 90s or 10m [default: `timeout` in
    /// the cluster config, or 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl UpgradeCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let remote = self.target.load_remote(!self.dry_run)?;
        if !self.confirm.yes && !self.dry_run {
            output::require_terminal()?;
        }

        let progress = self.output.progress(verbose);
        let hosts: Box<dyn HostSet> = match remote {
            Some(remote) => Box::new(Deployment::new(remote, Goal::Hosts)?),
            None => Box::new(crate::local::this_host(machine, self.dry_run, progress).await?),
        };
        let releases = match (&self.to, &self.k3s_binary, hosts.config()) {
            (Some(to), ..) => OfferedReleases::of_version(to, self.k3s_mirror.clone()).await?,
            (None, Some(path), _) => {
                OfferedReleases::of_path(&system::Machine::local(), path).await?
            }
            (None, None, Some(remote)) => OfferedReleases::of_config(remote).await?,
            (None, None, None) => {
                return Err(Error::invalid("no k3s version specified")
                    .hint("pass `--to VERSION` or `--k3s-binary PATH`"));
            }
        };

        let version = releases.target.clone();
        if hosts.is_local() && !self.confirm.yes && !self.dry_run {
            output::require_confirmation(
                &prompt_target::hosts(&*hosts),
                &format!("This installs k3s {version} on this host and restarts k3s.\n"),
            )?;
        }
        let confirm = |changes: &[String]| {
            let prompt = |remote| confirm_changes(remote, changes, "smartup upgrade --dry-run");
            self.confirm.yes || hosts.config().is_none_or(prompt)
        };

        let upgrade = ClusterUpgrade {
            dry_run: self.dry_run,
            drain: !self.no_drain,
            health_checks: !self.no_health_checks,
            timeout: self.timeout,
            // Nodes are drained one at a time, unless the user knows that the cluster has room.
            parallel_drains: self.target.connect().parallel.map_or(1, usize::from),
            progress,
        };
        let report = Box::pin(upgrade.run(&*hosts, releases, confirm)).await?;

        match hosts.config().zip(report.progress.as_deref()) {
            Some((remote, progress)) => {
                self.print_hosts(&report, progress, &remote.file, &version, verbose)
            }
            None => self.print_local(report.into_result(), &version),
        }
    }

    fn print_local(&self, done: Result<UpgradeResult>, version: &K3sVersion) -> Result<ExitCode> {
        if self.output.events.is_some() {
            print_host_done_event(done.as_ref().map(|result| result.summary), self.dry_run);
        }

        let UpgradeResult { node, summary, .. } = done?;
        let RunSummary { changed, unchanged } = summary;
        let report = json!({
            "node": node,
            "k3s": version.as_str(),
            "dry_run": self.dry_run,
            "changed": changed,
            "unchanged": unchanged,
        });

        self.output.print_report(&report, |_| {
            if changed == 0 {
                format!("{node} already runs k3s {version}. Nothing was changed.")
            } else if self.dry_run {
                format!("{node} would be upgraded to k3s {version}.\nDry run: nothing was changed.")
            } else {
                format!("Upgraded {node} to k3s {version}.")
            }
        })?;
        Ok(exit::success_code(self.exit_code, changed > 0))
    }

    fn print_hosts(
        &self,
        report: &UpgradeReport,
        progress: &dyn HostProgress,
        file: &Path,
        target: &K3sVersion,
        verbose: u8,
    ) -> Result<ExitCode> {
        let results = report.results();

        let code = print_report(
            &self.output,
            &results,
            progress,
            self.dry_run,
            file,
            verbose,
        )?;
        let is_text =
            self.output.events.is_none() && self.output.format.output == OutputFormat::Table;
        if self.dry_run && is_text {
            output::print_line(&report.order)?;
        }

        if report.config_differs && !self.dry_run && code == ExitCode::SUCCESS {
            anstream::eprintln!(
                "warning: the cluster now runs k3s {target}, which differs from the `k3s` key in \
                 {}\n  hint: update the key, because `smartup apply` refuses to downgrade k3s",
                file.display()
            );
        }
        Ok(plan_exit_code(code, self.exit_code, &results))
    }
}
