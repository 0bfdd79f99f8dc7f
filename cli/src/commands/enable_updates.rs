//! `smartup enable-updates`: brings the maintenance operator into the cluster.

use crate::input::read_file;
use crate::prompt_target;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::SshHost;
use engine::{Error, EventReporter, Result};
use lifecycle::job::DryRun;
use lifecycle::job::operator::{EnableUpdates, InstallImage, PreviewUpdates};
use serde_json::Value;

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs, parse_duration};
use super::target::{Scope, TARGET_OPTIONS};
use crate::local;
use crate::operator_setup::{install_operator, install_question};
use crate::output::{self, ProgressDisplay};
use crate::remote::RemoteHosts;
use crate::rollout::SurveyedHost;
use crate::updates_config::manager_manifest;
use crate::upstream_cluster::upstream_hosts;
use lifecycle::operator_install::{EnablePreview, EnableRequest, EnableResult, PlansRequest};
use updates::{MaintenanceWindow, PlanNamespace, upgrade_plan};

/// Install the operator, which keeps the nodes patched
///
/// The smartup operator drains, patches and reboots the nodes. The operator disables the hosts' own
/// automatic updates, such as unattended-upgrades. With a cluster config, smartup first installs
/// the operator's image on every host. The command finishes when the operator reports a status for
/// every node.
///
/// You must specify when updates can start: pass --window, --any-time or --update-manager, or add
/// an `updates` key to the cluster config. The update settings are stored in a custom resource,
/// the UpdateManager. If the cluster already has an UpdateManager, you can omit these flags. The
/// command then upgrades the operator and keeps the settings.
///
/// `smartup enable-updates` and `smartup updates enable` are the same command.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Allow updates on Saturdays from 02:00 to 06:00, Berlin time
  smartup enable-updates --window '0 2 * * 6' 4h --time-zone Europe/Berlin

  # Allow updates at any time
  smartup enable-updates -f cluster.yaml --any-time

  # Patch an existing k3s cluster without adopting the cluster
  smartup enable-updates --server node1 --update-manager updates.yaml")]
pub struct EnableUpdatesCommand {
    /// Operator manifest to apply [default: /usr/share/smart-updates/maintenance-operator.yaml on
    /// the server if the file exists and is not from the smartup package, otherwise the built-in
    /// manifest]
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    /// UpdateManager manifest to apply. Overrides the existing update settings
    /// [default: /usr/share/smart-updates/update-manager.yaml on the server, if the cluster has no
    /// UpdateManager yet and the file is not from the smartup package]
    #[arg(long, value_name = "FILE")]
    update_manager: Option<PathBuf>,
    /// Maintenance window in which updates and reboots can start, e.g. '0 2 * * 6' 4h (repeatable).
    /// Replaces all existing windows
    #[arg(
        long,
        num_args = 2,
        value_names = ["CRON", "DURATION"],
        conflicts_with_all = ["any_time", "update_manager"]
    )]
    window: Vec<String>,
    /// Time zone of --window, e.g. Europe/Berlin [default: UTC]
    #[arg(
        long,
        value_name = "ZONE",
        requires = "window",
        conflicts_with_all = ["any_time", "update_manager"]
    )]
    time_zone: Option<String>,
    /// Allow updates and reboots to start at any time. Removes all existing maintenance windows
    #[arg(long, conflicts_with = "update_manager")]
    any_time: bool,
    /// Also run the system-upgrade-controller Plans in NAMESPACE. NAMESPACE defaults to
    /// system-upgrade. Plans run as root on the nodes [default: keep the current setting]
    #[arg(
        long = "upgrade-plans",
        value_name = "NAMESPACE",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = upgrade_plan::NAMESPACE
    )]
    plans: Option<PlanNamespace>,
    /// Stop running system-upgrade-controller Plans
    #[arg(long = "no-upgrade-plans", conflicts_with = "plans")]
    no_plans: bool,
    /// SSH host of any server in a k3s cluster that smartup does not manage. smartup discovers the
    /// other nodes, so you need no cluster config
    #[arg(
        long,
        value_name = "SERVER",
        conflicts_with_all = ["file", "local"],
        help_heading = TARGET_OPTIONS
    )]
    server: Option<SshHost>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    dry_run: DryRunArgs,
    /// Maximum time to wait for the operator to become ready, e.g. 90s or 1h
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    reach: ReachArgs,
}

impl EnableUpdatesCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let remote = match &self.server {
            Some(server) => Some(upstream_hosts(server, &self.reach.target.connect()).await?),
            None => self
                .reach
                .target
                .load_remote_in(Scope::Operator, !self.dry_run.enabled)?,
        };
        let config = remote.as_ref().and_then(|r| r.cluster.updates.as_ref());
        let request = self.request(config)?;
        let output = &self.reach.output;
        if self.dry_run.enabled {
            return output.print_dry_run(planned_changes(remote.as_ref(), &request).await);
        }
        if !self.confirm.yes {
            output::require_terminal()?;
        }
        let done = self.enable(remote.as_ref(), request, verbose).await;
        output.print(done, |done| summary(done, verbose > 0))?;
        Ok(ExitCode::SUCCESS)
    }

    /// Combines the flags with `config`, the `updates` key of the cluster config.
    fn request(&self, config: Option<&Value>) -> Result<EnableRequest> {
        let windows = self.windows()?;
        if config.is_some() && (windows.is_some() || self.update_manager.is_some()) {
            return Err(Error::invalid(
                "--window, --any-time and --update-manager cannot be used if the cluster config \
                 has an `updates` key",
            )
            .hint("remove the flag, and edit the `updates` key instead"));
        }
        let update_manager = self.update_manager.as_deref().map(read_file).transpose()?;
        Ok(EnableRequest {
            plans: match &self.plans {
                Some(namespace) => PlansRequest::In(namespace.clone()),
                None if self.no_plans => PlansRequest::None,
                None => PlansRequest::Unchanged,
            },
            manifest: self.manifest.as_deref().map(read_file).transpose()?,
            update_manager: update_manager.or_else(|| config.map(manager_manifest)),
            windows,
        })
    }

    /// Returns the maintenance windows of the flags. `--any-time` is an empty list.
    fn windows(&self) -> Result<Option<Vec<MaintenanceWindow>>> {
        let mut windows = Vec::new();
        for [schedule, duration] in self.window.as_chunks::<2>().0 {
            windows.push(MaintenanceWindow {
                schedule: schedule.parse()?,
                duration: duration.parse()?,
                time_zone: self.time_zone.as_deref().map(str::parse).transpose()?,
            });
        }
        Ok((self.any_time || !windows.is_empty()).then_some(windows))
    }

    async fn enable(
        &self,
        remote: Option<&RemoteHosts>,
        request: EnableRequest,
        verbose: u8,
    ) -> Result<EnableResult> {
        // The preview rejects a request without a schedule before any host gets the image.
        let (hosts, preview) = preview(remote, &request).await?;
        if !self.confirm.yes {
            let target = match &self.server {
                Some(server) => format!("the cluster of {server}"),
                None => prompt_target::cluster(remote),
            };
            output::require_consent(&target, &install_question(&preview))?;
        }
        let job = EnableUpdates {
            request,
            timeout: self.timeout,
            resumed: false,
            awaits_cni: false,
        };
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let done = match remote {
            Some(remote) => install_operator(remote, &hosts, &job, &progress.reporter()).await,
            None => local::run_with(job, progress.reporter()).await,
        };
        progress.finish().await;
        done
    }
}

/// Checks the identity of the hosts, and predicts the changes to the cluster.
async fn preview<'a>(
    remote: Option<&'a RemoteHosts>,
    request: &EnableRequest,
) -> Result<(Vec<SurveyedHost<'a>>, EnablePreview)> {
    let job = PreviewUpdates(request.clone());
    let Some(remote) = remote else {
        return Ok((Vec::new(), local::query(job).await?));
    };
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let quiet = EventReporter::default();
    let preview = remote.run_on_a_server(|_| job.clone(), &quiet).await?;
    Ok((hosts, preview))
}

/// Returns the changes that `--dry-run` prints.
async fn planned_changes(
    remote: Option<&RemoteHosts>,
    request: &EnableRequest,
) -> Result<Vec<String>> {
    let (hosts, preview) = preview(remote, request).await?;
    let mut changes = Vec::new();
    if let Some(remote) = remote.filter(|_| request.manifest.is_none()) {
        let images = hosts.iter().map(async |host| {
            let job = DryRun(InstallImage::new(host.spec.runtime));
            remote.preview([host.spec], &job).await
        });
        changes = futures::future::try_join_all(images).await?.concat();
    }
    changes.extend(preview.changes.into_iter().map(|change| change.description));
    Ok(changes)
}

/// Describes the result. The applied objects are listed only if `verbose` is set.
fn summary(done: &EnableResult, verbose: bool) -> String {
    let nodes = match done.nodes.len() {
        1 => "1 node reports an update status".to_owned(),
        n => format!("All {n} nodes report an update status"),
    };
    let mut lines: Vec<String> = done
        .changed
        .iter()
        .filter(|_| verbose)
        .map(|c| format!("applied: {c}"))
        .collect();
    lines.extend(done.deleted.iter().map(|g| format!("deleted: {g}")));
    lines.push(match done.changed.len() {
        0 => format!(
            "Smart updates are already enabled: {} unchanged.\n{nodes}.",
            cluster::pluralize(done.unchanged, "object")
        ),
        n => format!(
            "Smart updates are enabled: {} applied, {} unchanged.\nJob {} is complete. {nodes}.",
            cluster::pluralize(n, "object"),
            done.unchanged,
            done.job
        ),
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use engine::ErrorKind;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        command: EnableUpdatesCommand,
    }

    fn parse(args: &[&str]) -> Result<EnableUpdatesCommand, clap::Error> {
        let args = std::iter::once(&"enable-updates").chain(args);
        TestCli::try_parse_from(args).map(|cli| cli.command)
    }

    #[test]
    fn the_flags_select_the_maintenance_windows() {
        let windows = |args: &[&str]| json!(parse(args).unwrap().request(None).unwrap().windows);
        assert_eq!(windows(&[]), Value::Null);
        assert_eq!(windows(&["--any-time"]), json!([]));
        let window = ["--window", "0 2 * * 6", "4h"];
        let two = windows(&[&window[..], &window, &["--time-zone", "Europe/Berlin"]].concat());
        assert_eq!(two[0]["schedule"], "0 2 * * 6");
        assert_eq!(two[1]["timeZone"], "Europe/Berlin");
        assert!(parse(&[&window[..], &["--any-time"]].concat()).is_err());
        assert!(parse(&["--time-zone", "UTC"]).is_err());
        let invalid = parse(&["--window", "never", "4h"]).unwrap().request(None);
        assert_eq!(invalid.unwrap_err().kind, ErrorKind::Invalid);
    }

    #[test]
    fn the_updates_key_excludes_the_flags() {
        let spec = json!({ "maintenanceWindows": [] });
        let request = |args: &[&str]| parse(args).unwrap().request(Some(&spec));
        let manifest = request(&[]).unwrap().update_manager;
        assert_eq!(manifest, Some(manager_manifest(&spec)));
        let conflict = request(&["--any-time"]).unwrap_err();
        assert_eq!(conflict.kind, ErrorKind::Invalid);
    }

    #[test]
    fn summary_lists_applied_objects_only_if_verbose() {
        let nodes = |n: usize| (1..=n).map(|n| format!("h{n}")).collect();
        let of = |n| EnableResult {
            job: "job-v2".into(),
            nodes: nodes(n),
            ..EnableResult::default()
        };
        let some = EnableResult {
            changed: vec!["DaemonSet smartup-agent".into()],
            deleted: vec!["Job job-v1".into()],
            unchanged: 2,
            ..of(4)
        };
        let none = EnableResult {
            unchanged: 3,
            ..of(1)
        };
        assert!(!summary(&some, false).contains("DaemonSet"));
        insta::assert_snapshot!([some, none].map(|done| summary(&done, true)).join("\n\n"), @"
        applied: DaemonSet smartup-agent
        deleted: Job job-v1
        Smart updates are enabled: 1 object applied, 2 unchanged.
        Job job-v2 is complete. All 4 nodes report an update status.

        Smart updates are already enabled: 3 objects unchanged.
        1 node reports an update status.
        ");
    }
}
