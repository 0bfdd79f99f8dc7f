//! `smartup enable-updates`: brings the maintenance operator into the cluster.

use crate::input::read_file;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use cluster::SshHost;
use engine::{Error, EventReporter, Result, RunEvent, StepOutcome};
use lifecycle::job::operator::{EnableUpdates, InstallImage};

use super::args::{ReachArgs, parse_duration};
use crate::local;
use crate::output::{self, ProgressDisplay};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::rollout::SurveyedHost;
use crate::upstream_cluster::upstream_hosts;
use lifecycle::operator_install::{EnableResult, PlansRequest};
use updates::{PlanNamespace, upgrade_plan};

/// Bring the maintenance operator into the cluster, which keeps its nodes patched
///
/// Run as root on a server, or with a cluster's file from anywhere: then every host is given the
/// operator's image first. Ends when the operator works and says of every node how it stands. The
/// hosts' own automatic updates are held back from then on. Run again, it changes what is not so;
/// what is wanted of updates stays as it is.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup enable-updates\n  \
    smartup enable-updates -f cluster.yaml --timeout 2h\n  \
    smartup enable-updates --server node1")]
pub struct EnableUpdatesCommand {
    /// Apply this manifest of the operator
    /// [default: /usr/share/smart-updates/maintenance-operator.yaml of the server, else smartup's
    /// own]
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    /// Say with this file what is wanted of updates, also over what is there
    /// [default: where nothing is, /usr/share/smart-updates/update-manager.yaml of the server, else
    /// nothing special]
    #[arg(long, value_name = "FILE")]
    update_manager: Option<PathBuf>,
    /// Carry out Plans of system-upgrade-controller, too, in its namespace or in this one: they are
    /// root on the nodes [default: as it is]
    #[arg(
        long,
        value_name = "NAMESPACE",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = upgrade_plan::NAMESPACE
    )]
    plans: Option<PlanNamespace>,
    /// Carry out no Plans any more
    #[arg(long, conflicts_with = "plans")]
    no_plans: bool,
    /// Ask this server over SSH which hosts its cluster has: for one that k3s's own installer has
    /// made, and that stays as it is
    #[arg(long, value_name = "SERVER", conflicts_with = "file")]
    server: Option<SshHost>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// How long the operator may take, as in 90s or 1h
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    reach: ReachArgs,
}

impl EnableUpdatesCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let remote = match &self.server {
            Some(server) => {
                let default = ConnectArgs::default();
                let connect = self.reach.connect.as_ref().unwrap_or(&default);
                Some(upstream_hosts(server, connect).await?)
            }
            None => self.reach.load_remote()?,
        };
        let manifest = self.manifest.as_deref().map(read_file).transpose()?;
        let update_manager = self.update_manager.as_deref().map(read_file).transpose()?;
        if !self.yes {
            output::require_consent(
                "This brings the maintenance operator into the cluster. It updates the hosts one \
                 after the other, and reboots those that need it; \
                 their own automatic updates are held back.\n",
            )?;
        }
        let plans = match self.plans {
            Some(namespace) => PlansRequest::In(namespace),
            None if self.no_plans => PlansRequest::None,
            None => PlansRequest::Unchanged,
        };
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let job = EnableUpdates {
            plans,
            manifest,
            update_manager,
            timeout: self.timeout,
            resumed: false,
        };
        let done = match &remote {
            Some(remote) => over_ssh(remote, job, &progress.reporter()).await,
            None => local::run_with(job, progress.reporter()).await,
        };
        progress.finish().await;
        self.reach.output.print(done, in_words)?;
        Ok(ExitCode::SUCCESS)
    }
}

async fn over_ssh(
    remote: &RemoteHosts,
    job: EnableUpdates,
    reporter: &EventReporter,
) -> Result<EnableResult> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    // A custom manifest has its own image.
    if job.manifest.is_none() {
        put_images(remote, &hosts, reporter).await?;
    }
    let job = |resumed| EnableUpdates {
        resumed,
        ..job.clone()
    };
    remote.run_on_a_server(job, reporter).await
}

/// Installs the operator's image on every host.
async fn put_images(
    remote: &RemoteHosts,
    hosts: &[SurveyedHost<'_>],
    reporter: &EventReporter,
) -> Result<()> {
    let all =
        futures::future::join_all(hosts.iter().map(|host| put_image(remote, host, reporter))).await;
    let failed: Vec<_> = hosts
        .iter()
        .zip(all)
        .filter_map(|(host, put)| Some(format!("{}: {}", host.spec.host, put.err()?.chain())))
        .collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "the operator's image is not on every host:\n  {}",
        failed.join("\n  ")
    ))
    .hint("run the same command again when that is mended"))
}

/// Puts the operator's image on one host, and reports that as a step.
async fn put_image(
    remote: &RemoteHosts,
    host: &SurveyedHost<'_>,
    reporter: &EventReporter,
) -> Result<()> {
    host.reached()?;
    let host = host.spec;
    let (step, began) = (format!("operator image on {}", host.host), Instant::now());
    let runtime = host.runtime;
    let new = remote.call(host, &InstallImage { runtime }).await?;
    let outcome = if new {
        StepOutcome::Changed
    } else {
        StepOutcome::Unchanged
    };
    let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    reporter.report(RunEvent::StepDone {
        step,
        outcome,
        changes: Vec::new(),
        ms,
    });
    Ok(())
}

fn in_words(done: &EnableResult) -> String {
    let nodes = match done.nodes.len() {
        1 => "1 node has its status".to_owned(),
        n => format!("all {n} nodes have their status"),
    };
    let mut lines: Vec<String> = done
        .changed
        .iter()
        .map(|c| format!("applied: {c}"))
        .collect();
    lines.extend(done.gone.iter().map(|g| format!("gone: {g}")));
    lines.push(match done.changed.len() {
        0 => format!(
            "Smart updates are enabled, and were so already: {} objects unchanged, {nodes}.",
            done.unchanged
        ),
        n => format!(
            "Smart updates are enabled: {} applied, {} unchanged, {} is Complete, {nodes}.",
            cluster::pluralize(n, "object"),
            done.unchanged,
            done.job
        ),
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_what_was_changed_or_that_nothing_was() {
        let nodes = |n: usize| (1..=n).map(|n| format!("h{n}")).collect();
        let of = |n| EnableResult {
            job: "job-v2".into(),
            nodes: nodes(n),
            ..EnableResult::default()
        };
        let some = EnableResult {
            changed: vec!["DaemonSet smartup-agent".into()],
            gone: vec!["Job job-v1".into()],
            unchanged: 2,
            ..of(4)
        };
        let none = EnableResult {
            unchanged: 3,
            ..of(1)
        };
        insta::assert_snapshot!([some, none].iter().map(in_words).collect::<Vec<_>>().join("\n\n"), @"
        applied: DaemonSet smartup-agent
        gone: Job job-v1
        Smart updates are enabled: 1 object applied, 2 unchanged, job-v2 is Complete, all 4 nodes have their status.

        Smart updates are enabled, and were so already: 3 objects unchanged, 1 node has its status.
        ");
    }
}
