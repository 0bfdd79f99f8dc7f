//! `smartup apply` and `smartup plan`: set up the hosts of cluster.yaml as a cluster, or preview
//! the changes.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::apply::report::{ApplyFailure, first_failure};
use cluster::apply::setup::run_apply;
use cluster::apply::watch::apply_changes;
use cluster::console::ApplyMode;
use cluster::hosts::deployment::{Deployment, Goal};
use system::Result;

use super::args::{ConfirmArgs, parse_duration};
use super::connect::ConnectArgs;
use super::target::ConfigFileArgs;
use crate::output::setup_report::{plan_exit_code, print_report};
use crate::output::{self, OutputArgs, Terminal};

/// Create or update a cluster from a cluster config
///
/// smartup connects to every host over SSH, runs the preflight checks, and prompts for
/// confirmation. Servers are set up one at a time, followed by the agent nodes. The command is
/// idempotent: a second run changes only what differs from the config, and resumes an interrupted
/// run.
///
/// If the config specifies a newer k3s version than the cluster runs, smartup first upgrades the
/// existing nodes like `smartup upgrade`. The upgrade requires a run without --only. smartup never
/// downgrades k3s.
///
/// If the config has an `updates` key, smartup also installs the smartup operator with those
/// settings. The operator keeps the nodes patched. With --only, smartup skips this step.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Create or update the cluster in ./cluster.yaml
  smartup apply

  # Connect to new hosts for the first time
  smartup apply -f production.yaml --accept-new-host-keys

  # Set up only two hosts, without a prompt
  smartup apply --only node4,node5 --yes

  # Continuously apply new commits from a Git clone
  smartup apply -f /srv/cluster/cluster.yaml --watch --yes")]
pub struct ApplyCommand {
    #[command(flatten)]
    common: ApplyArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Maximum time to wait for each host to become ready, e.g. 90s or 10m [default: `timeout` in
    /// the cluster config, or 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Keep running, and apply every change to the cluster config. If the config is in a Git clone,
    /// also pull new commits from the upstream branch. Requires --yes
    #[arg(short, long, requires = "yes")]
    watch: bool,
    /// Print the planned changes without changing anything, like `smartup plan`
    #[arg(long, conflicts_with = "watch")]
    dry_run: bool,
    /// With --dry-run, exit with code 3 if there are changes
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
}

/// Show the changes that `smartup apply` would make
///
/// smartup runs the preflight checks on every host and compares each host with the cluster config.
/// With -v, changes to files appear as diffs. smartup copies itself to each host temporarily, and
/// changes nothing else.
///
/// Do not run this command on an untrusted config. If `k3s.path` in the config points to a k3s
/// binary, smartup executes that binary on this machine to read its version.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Preview the changes for ./cluster.yaml
  smartup plan

  # Detect configuration drift in a script
  smartup plan -f production.yaml --exit-code -o json")]
pub struct PlanCommand {
    #[command(flatten)]
    common: ApplyArgs,
    /// Exit with code 3 if there are changes
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Args)]
struct ApplyArgs {
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Select only these hosts from the cluster config (comma-separated). smartup still needs SSH
    /// access to all servers
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    only: Vec<String>,
    /// Remove nodes that the cluster config does not list, and delete the objects that its
    /// manifests no longer contain. `smartup plan` only shows these removals
    #[arg(long, conflicts_with = "only")]
    prune: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl ApplyArgs {
    /// Loads the current cluster config and the files that the config references. `keep` is false
    /// for a plan.
    fn load(&self, keep: bool) -> Result<Deployment> {
        let remote = self.connect.load_hosts(&self.config.path(), keep)?;
        Deployment::new(remote, Goal::Cluster { prune: self.prune })
    }
}

impl ApplyCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.dry_run {
            let plan = PlanCommand {
                common: self.common,
                exit_code: self.exit_code,
            };
            return Box::pin(plan.run(verbose)).await;
        }

        if self.watch {
            let load = || self.common.load(true);
            let apply = async |remote: &Deployment| {
                self.apply_once(remote, verbose)
                    .await
                    .map(|(_, failure)| failure)
            };
            let file = self.common.config.path();
            Box::pin(apply_changes(&file, &Terminal, &load, apply)).await?;
            return Ok(ExitCode::SUCCESS);
        }

        let remote = self.common.load(true)?;
        if !self.confirm.yes {
            output::require_terminal()?;
        }

        let (code, _) = self.apply_once(&remote, verbose).await?;
        Ok(code)
    }

    /// Applies the cluster config and prints the report. Returns the exit code and the first
    /// failure.
    async fn apply_once(
        &self,
        remote: &Deployment,
        verbose: u8,
    ) -> Result<(ExitCode, Option<ApplyFailure>)> {
        let (orchestrator, hosts) = run_apply(
            &self.common.only,
            self.common.output.progress(verbose),
            remote,
            self.timeout,
            ApplyMode::from_flags(self.dry_run, self.confirm.yes),
        )
        .await?;
        let code = print_report(
            &self.common.output,
            &orchestrator.results(),
            &*hosts,
            false,
            &self.common.config.path(),
            verbose,
        )?;
        Ok((code, first_failure(&orchestrator.results())))
    }
}

impl PlanCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let remote = self.common.load(false)?;
        let output = &self.common.output;

        let (orchestrator, hosts) = run_apply(
            &self.common.only,
            output.progress(verbose),
            &remote,
            None,
            ApplyMode::Plan,
        )
        .await?;
        let results = orchestrator.results();

        let file = self.common.config.path();
        let code = print_report(output, &results, &*hosts, true, &file, verbose)?;
        Ok(plan_exit_code(code, self.exit_code, &results))
    }
}
