//! `smartup apply` and `smartup plan`: the hosts of a file become, or would become, one cluster.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use cluster::Role;
use engine::{Error, ErrorKind, ErrorReason, Result};
use fleet::apply::HostWork;
use fleet::orchestrator::{HostEnd, HostId, ListedHost, Orchestrator, RunResults};
use k3s::ComparableVersion;
use serde::Serialize;

use super::apply_watch::apply_changes;
use super::args::{ConfirmArgs, parse_duration};
use super::plan_markdown::plan_as_markdown;
use super::target::ConfigFileArgs;
use crate::cluster_upgrade::ClusterUpgrade;
use crate::dead_members::remove_dead_members;
use crate::operator_setup::enable_from_config;
use crate::output::{
    self, MultiHostProgress, OutputArgs, OutputFormat, PlanFormat, end_word, shorten_names,
};
use crate::prompt_target;
use crate::reinstalled_hosts::{self, StaleNode, find_stale_nodes, remove_stale_nodes};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::signals::stop_twice;
use crate::upgrade_releases::OfferedReleases;
use crate::{exit, manifests, node_attributes, prune, secrets_encryption};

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
    what: ApplyArgs,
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
/// Changes to files appear as diffs. smartup copies itself to each host temporarily, and changes
/// nothing else.
///
/// Do not run this command on an untrusted config. If `k3s.path` in the config points to a k3s
/// binary, smartup executes that binary on this machine to read its version.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Preview the changes for ./cluster.yaml
  smartup plan

  # Detect configuration drift in a script
  smartup plan -f production.yaml --exit-code -o json

  # Post the plan as a comment on a pull request
  smartup plan -o markdown | gh pr comment --body-file -")]
pub struct PlanCommand {
    #[command(flatten)]
    what: ApplyArgs<PlanFormat>,
    /// Exit with code 3 if there are changes
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Args)]
struct ApplyArgs<F: ValueEnum + Clone + Send + Sync + 'static = OutputFormat> {
    #[command(flatten)]
    config: ConfigFileArgs,
    /// Select only these hosts from the cluster config (comma-separated). smartup still needs SSH
    /// access to all servers
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    only: Vec<String>,
    /// Remove nodes that the cluster config does not list, and delete the objects of manifests that
    /// the config no longer lists. `smartup plan` only shows these removals
    #[arg(long, conflicts_with = "only")]
    prune: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs<F>,
}

/// A host in the report, as `-o` prints it.
#[derive(Debug, Serialize)]
struct AppliedHost<'a> {
    host: &'a str,
    role: Role,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<&'a str>,
    /// Steps that took it out of the cluster.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    removal_steps: &'a [String],
    /// Changes that a plan would make.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<StepReport<'a>>,
}

#[derive(Debug, Serialize)]
struct StepReport<'a> {
    step: &'a str,
    changes: &'a [engine::StateChange],
}

/// The failure of a run, for `--watch`.
#[derive(Debug)]
pub struct ApplyFailure {
    /// The first error.
    pub message: String,
    /// True if any host started a rollback of its k3s upgrade.
    pub upgrade_rolled_back: bool,
}

impl ApplyCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.dry_run {
            return Box::pin(self.into_plan().run(verbose)).await;
        }
        if !self.confirm.yes {
            output::require_terminal()?;
        }
        if self.watch {
            return apply_changes(&self, &self.what.config.path(), verbose).await;
        }
        let (code, _) = self.apply_once(&self.load_remote()?, verbose).await?;
        Ok(code)
    }

    /// The hosts of the file, as it is now.
    pub fn load_remote(&self) -> Result<RemoteHosts> {
        let remote = RemoteHosts::load(&self.what.config.path(), &self.what.connect, true)?;
        let mut remote = remote.with_files()?;
        remote.prunes = self.what.prune;
        remote.reconciles_cluster = true;
        Ok(remote)
    }

    /// Applies the file and prints how that went; answers the exit code, and the first failure.
    pub async fn apply_once(
        &self,
        remote: &RemoteHosts,
        verbose: u8,
    ) -> Result<(ExitCode, Option<ApplyFailure>)> {
        let (orchestrator, hosts) = run_apply(
            &self.what.only,
            &self.what.output,
            remote,
            self.timeout,
            verbose,
            Some(self.confirm.yes),
        )
        .await?;
        let code = print_report(
            &self.what.output,
            &orchestrator.results(),
            &hosts,
            false,
            &self.what.config.path(),
        )?;
        Ok((code, first_failure(&orchestrator.results())))
    }

    fn into_plan(self) -> PlanCommand {
        PlanCommand {
            what: ApplyArgs {
                config: self.what.config,
                only: self.what.only,
                prune: self.what.prune,
                connect: self.what.connect,
                output: self.what.output.into(),
            },
            exit_code: self.exit_code,
        }
    }
}

impl PlanCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let mut remote =
            RemoteHosts::load(&self.what.config.path(), &self.what.connect, false)?.with_files()?;
        remote.prunes = self.what.prune;
        remote.reconciles_cluster = true;
        let output = self.what.output.without_markdown();
        let (orchestrator, hosts) =
            run_apply(&self.what.only, &output, &remote, None, verbose, None).await?;
        let results = orchestrator.results();
        let code = if self.what.output.output == Some(PlanFormat::Markdown) {
            let text = plan_as_markdown(&results, &hosts, &self.what.config.path());
            anstream::println!("{text}");
            ExitCode::from(exit_code(&results))
        } else {
            print_report(&output, &results, &hosts, true, &self.what.config.path())?
        };
        Ok(plan_exit_code(code, self.exit_code, &results))
    }
}

/// Sets up hosts of a file as a part of another command, which has asked already. `only`: as for
/// `apply`.
///
/// # Errors
/// The first failure of a host's; when it was stopped before all were done.
pub async fn set_up_hosts(
    remote: &RemoteHosts,
    only: &[String],
    output: &OutputArgs,
    verbose: u8,
) -> Result<()> {
    let (orchestrator, _) = run_apply(only, output, remote, None, verbose, Some(true)).await?;
    require_success(&orchestrator)
}

/// Returns the changes that [`set_up_hosts`] would make, each with the name of its host.
pub async fn preview_setup(
    remote: &RemoteHosts,
    only: &[String],
    output: &OutputArgs,
    verbose: u8,
) -> Result<Vec<String>> {
    let (orchestrator, hosts) = run_apply(only, output, remote, None, verbose, None).await?;
    require_success(&orchestrator)?;
    let mut lines = Vec::new();
    for (host, listed, _) in orchestrator.results().hosts {
        let steps = hosts.changes().get(&host).into_iter().flatten();
        let changes = steps.flat_map(|(_, changes)| changes);
        lines.extend(changes.map(|change| format!("{}: {}", listed.name, change.description)));
    }
    Ok(lines)
}

/// Returns the error of the first host that did not succeed, and prints the other failures.
fn require_success(orchestrator: &Orchestrator) -> Result<()> {
    let failures = failed_hosts(&orchestrator.results());
    if let Some((&(host, error), others)) = failures.split_first() {
        for line in failures_in_words(others) {
            anstream::eprintln!("{line}");
        }
        return Err(error.clone().on_host(host));
    }
    let mut ends = orchestrator.host_ends();
    match ends.find(|(_, _, end)| !end.is_some_and(HostEnd::is_good)) {
        None => Ok(()),
        Some((_, listed, _)) => Err(Error::failed(format!(
            "setup did not start on {}",
            listed.name
        ))
        .hint("run the same command again to resume")),
    }
}

/// Takes over the hosts of a file from k3s's own installer, and prints how that went. `agreed`: as
/// with [`conduct_hosts`].
///
/// # Errors
/// When the user cannot be asked.
pub async fn adopt_hosts(
    remote: &RemoteHosts,
    file: &Path,
    output: &OutputArgs,
    verbose: u8,
    agreed: Option<bool>,
) -> Result<ExitCode> {
    let (orchestrator, hosts) = run_apply(&[], output, remote, None, verbose, agreed).await?;
    print_report(
        output,
        &orchestrator.results(),
        &hosts,
        agreed.is_none(),
        file,
    )
}

/// `only`: the hosts that are changed; empty = all. `agreed`: whether the user need not be asked;
/// None = a plan.
async fn run_apply(
    only: &[String],
    output: &OutputArgs,
    remote: &RemoteHosts,
    timeout: Option<Duration>,
    verbose: u8,
    agreed: Option<bool>,
) -> Result<(Orchestrator, MultiHostProgress)> {
    let plan = agreed.is_none();
    let reconciles = remote.reconciles_cluster && only.is_empty();
    let set_up = async |upgrade_to: Option<&ComparableVersion>, agreed: Option<bool>| {
        let work = remote.setup_work(only, timeout, plan, upgrade_to)?;
        let listed = work.iter().map(|work| work.listed.clone()).collect();
        let orchestrator = Orchestrator::new(listed, remote.parallel, plan)
            .with_token(remote.token.clone())
            .adopting(remote.adopts)
            .pruning(remote.prunes);
        conduct_hosts(remote, work, orchestrator, output, verbose, agreed).await
    };
    // If the config has no single k3s version, each host refuses a version change.
    let releases = if reconciles {
        let releases = OfferedReleases::of_config(remote).await;
        releases
            .inspect_err(|e| tracing::debug!("skipping the k3s upgrade: {}", e.chain()))
            .ok()
    } else {
        None
    };
    let upgrade_to = releases.as_ref().map(|releases| &releases.target);
    let (mut orchestrator, mut hosts, upgrade_is_due) = set_up(upgrade_to, agreed).await?;
    if let Some(releases) = releases.filter(|_| upgrade_is_due) {
        let upgrade = ClusterUpgrade {
            dry_run: plan,
            drain: true,
            timeout,
            parallel_drains: 1,
            events: output.events,
            verbose: verbose > 0,
        };
        let succeeded = upgrade.run_before_setup(remote, releases, &mut orchestrator);
        if !Box::pin(succeeded).await {
            return Ok((orchestrator, hosts));
        }
        if !plan {
            let upgraded = orchestrator.hosts_to_upgrade();
            // The prompt before the upgrade has covered the remaining changes.
            (orchestrator, hosts, _) = set_up(None, Some(true)).await?;
            mark_changed(&mut orchestrator, &upgraded);
        }
    }
    if prune::report_refusal(&mut orchestrator, &mut hosts) {
        return Ok((orchestrator, hosts));
    }
    remote.pin_ca(orchestrator.cluster_ca());
    if plan {
        reinstalled_hosts::add_to_plan(remote, &mut orchestrator, &mut hosts).await;
    }
    // An adoption changes nothing in the cluster. A later `apply` runs the remaining steps.
    if orchestrator.has_to_stop() || remote.adopts {
        return Ok((orchestrator, hosts));
    }
    if reconciles {
        let sync =
            manifests::sync_from_file(remote, &mut orchestrator, &mut hosts, timeout, agreed);
        Box::pin(sync).await?;
    }
    secrets_encryption::encrypt_from_file(remote, &mut orchestrator, &mut hosts, agreed).await?;
    node_attributes::set_from_file(remote, &mut orchestrator, &mut hosts, agreed).await?;
    let awaits_cni = !plan && crate::cni::report(remote, &orchestrator, &mut hosts).await;
    prune::remove_unlisted(remote, &mut orchestrator, &mut hosts, agreed).await?;
    if reconciles {
        let updates = enable_from_config(
            remote,
            &mut orchestrator,
            &mut hosts,
            timeout,
            agreed,
            awaits_cni,
        );
        Box::pin(updates).await?;
    }
    Ok((orchestrator, hosts))
}

/// Reports the `upgraded` hosts as changed, even if their setup changed nothing.
fn mark_changed(orchestrator: &mut Orchestrator, upgraded: &[HostId]) {
    let unchanged: Vec<HostId> = orchestrator
        .host_ends()
        .filter(|(host, _, end)| upgraded.contains(host) && matches!(end, Some(HostEnd::Unchanged)))
        .map(|(host, ..)| host)
        .collect();
    for host in unchanged {
        orchestrator.amend_end(host, HostEnd::Changed);
    }
}

/// Checks the hosts, and sets up the hosts after a confirmation. `agreed` is true if no prompt is
/// needed, and `None` for a plan. If the returned flag is true, no host was changed because k3s must
/// be upgraded first.
async fn conduct_hosts(
    remote: &RemoteHosts,
    work: Vec<HostWork>,
    orchestrator: Orchestrator,
    output: &OutputArgs,
    verbose: u8,
    agreed: Option<bool>,
) -> Result<(Orchestrator, MultiHostProgress, bool)> {
    let names = work.iter().map(|work| work.listed.name.clone()).collect();
    let hosts = std::cell::RefCell::new(MultiHostProgress::new(names, output.events, verbose > 0));
    let stop = stop_twice()?;
    let deferred = std::cell::Cell::new(false);
    let agree = async |orchestrator: &mut Orchestrator| {
        hosts.borrow_mut().print_warnings();
        // there is nothing to agree to where nothing will begin
        if orchestrator.has_to_stop() {
            return true;
        }
        remote.pin_ca(orchestrator.cluster_ca());
        let stale = find_stale_nodes(remote, orchestrator).await;
        let changes = pending_changes(orchestrator, &hosts.borrow(), &stale);
        if agreed != Some(true) && !confirm_changes(remote, &changes, "smartup plan") {
            return false;
        }
        if !orchestrator.hosts_to_upgrade().is_empty() {
            // The sessions must end first, because they hold the locks that the upgrade needs.
            deferred.set(true);
            return false;
        }
        let removal = async {
            remove_stale_nodes(remote, &stale, orchestrator, &hosts).await;
            remove_dead_members(remote, orchestrator, &hosts).await;
        };
        stop.run_until_cancelled(removal).await.is_some()
    };
    let orchestrator = fleet::apply::apply_hosts(
        remote.common.clone(),
        work,
        orchestrator,
        stop.clone(),
        agree,
        |host, news| {
            if !deferred.get() {
                hosts.borrow_mut().handle_news(host, &news);
            }
        },
    )
    .await;
    let mut hosts = hosts.into_inner();
    hosts.finish();
    let planned = agreed.is_none()
        && !orchestrator.has_to_stop()
        && !orchestrator.hosts_to_upgrade().is_empty();
    Ok((orchestrator, hosts, planned || deferred.get()))
}

/// Asks the user to confirm `changes`. `dry_run_command` is the command that shows all details.
pub fn confirm_changes(remote: &RemoteHosts, changes: &[String], dry_run_command: &str) -> bool {
    let target = prompt_target::config(&remote.file);
    let changes = changes.join("\n");
    let question = format!("Planned changes:\n{changes}\nFor details, run `{dry_run_command}`.\n");
    output::suspend_live_lines(|| output::ask_yes_no(&target, &question).unwrap_or(false))
}

/// Returns one line for each pending change.
fn pending_changes(
    orchestrator: &Orchestrator,
    hosts: &MultiHostProgress,
    stale: &[StaleNode],
) -> Vec<String> {
    let mut lines = Vec::new();
    let upgrades = orchestrator.hosts_to_upgrade().len();
    if upgrades > 0 {
        let count = cluster::pluralize(upgrades, "host");
        lines.push(format!(
            "  rolling k3s upgrade of {count}, before all other changes"
        ));
    }
    for (host, listed, end) in orchestrator.host_ends() {
        let steps = hosts.changes().get(&host).map_or(0, Vec::len);
        let what = match end {
            Some(HostEnd::Failed { error, .. }) => format!(
                "cannot be changed: {}",
                error.chain().lines().next().unwrap_or_default()
            ),
            Some(_) => continue,
            None => cluster::pluralize(steps, "step"),
        };
        lines.push(format!(
            "  {} ({}): {what}",
            listed.name,
            listed.role.in_file(listed.witness)
        ));
    }
    lines.extend(prune::describe_departing(orchestrator));
    lines.extend(stale.iter().map(|node| format!("  {}", node.describe())));
    lines
}

/// Prints how it went, and answers the exit code.
pub fn print_report(
    output: &OutputArgs,
    results: &RunResults<'_>,
    hosts: &MultiHostProgress,
    plan: bool,
    file: &Path,
) -> Result<ExitCode> {
    match output.output {
        Some(format @ (OutputFormat::Json | OutputFormat::Yaml)) => {
            output::print_data(&as_data(results, hosts), format, |_| String::new())?;
        }
        _ if output.events.is_some() => {}
        _ => anstream::println!("{}", in_words(results, hosts, plan, file)),
    }
    Ok(ExitCode::from(exit_code(results)))
}

/// Exit code of a plan that would end with `code`: where that is success, `--exit-code` may ask
/// whether a host would be changed.
pub fn plan_exit_code(
    code: ExitCode,
    asks_for_changes: bool,
    results: &RunResults<'_>,
) -> ExitCode {
    if code != ExitCode::SUCCESS {
        return code;
    }
    let changes = results
        .hosts
        .iter()
        .copied()
        .any(|(_, _, end)| matches!(end, Some(HostEnd::WouldChange)));
    exit::success_code(asks_for_changes, changes)
}

/// A refusal decides, or else the first failure; what was not started has no cause of its own.
fn exit_code(results: &RunResults<'_>) -> u8 {
    let failures = failed_hosts(results);
    let cause = failures
        .iter()
        .find(|(_, e)| e.kind == ErrorKind::Refused)
        .or(failures.first());
    let good = results.all_succeeded();
    cause.map_or(u8::from(!good), |(_, e)| e.kind.exit_code())
}

/// The first failure, if not all hosts are as they should be.
fn first_failure(results: &RunResults<'_>) -> Option<ApplyFailure> {
    let causes = causes_in_words(results).into_iter();
    let cause = causes.chain([count_ends(results)]).next();
    let message = cause.filter(|_| !results.all_succeeded())?;
    let upgrade_rolled_back = failed_hosts(results)
        .iter()
        .any(|(_, error)| error.is(ErrorReason::UpgradeRolledBack));
    Some(ApplyFailure {
        message,
        upgrade_rolled_back,
    })
}

/// The hosts that failed, and why: what broke, then what was refused, since that often follows from
/// it.
fn failed_hosts<'a>(results: &RunResults<'a>) -> Vec<(&'a str, &'a Error)> {
    let failure = results
        .hosts
        .iter()
        .copied()
        .filter_map(|(_, listed, end)| match end {
            Some(HostEnd::Failed { error, .. }) => Some((listed.name.as_str(), error)),
            _ => None,
        });
    let mut failures: Vec<_> = failure.collect();
    failures.sort_by_key(|(_, error)| error.kind == ErrorKind::Refused);
    failures
}

fn as_data<'a>(results: &RunResults<'a>, hosts: &'a MultiHostProgress) -> Vec<AppliedHost<'a>> {
    results
        .hosts
        .iter()
        .copied()
        .map(|(host, listed, end)| applied_host(hosts, host, listed, end))
        .collect()
}

/// Result of one host, as `-o` prints it.
fn applied_host<'a>(
    hosts: &'a MultiHostProgress,
    host: HostId,
    listed: &'a ListedHost,
    end: Option<&'a HostEnd>,
) -> AppliedHost<'a> {
    let (error, hint) = match end {
        Some(HostEnd::Failed { error, .. }) => (Some(error.chain()), error.hint.as_deref()),
        Some(HostEnd::NotStarted(why)) => (Some(why.clone()), None),
        _ => (None, None),
    };
    let changes = match end {
        Some(HostEnd::WouldChange) => hosts
            .changes()
            .get(&host)
            .map(Vec::as_slice)
            .unwrap_or_default(),
        _ => &[],
    };
    let changes = changes
        .iter()
        .map(|(step, changes)| StepReport { step, changes })
        .collect();
    AppliedHost {
        host: &listed.name,
        role: listed.role,
        outcome: end.map_or("unknown", end_word),
        error,
        hint,
        removal_steps: removal_steps(end),
        changes,
    }
}

/// Steps that took a host out of the cluster.
fn removal_steps(end: Option<&HostEnd>) -> &[String] {
    match end {
        Some(HostEnd::Removed(done)) => done,
        _ => &[],
    }
}

/// The report for people: causes first, then what follows from them, then what was done.
fn in_words(
    results: &RunResults<'_>,
    hosts: &MultiHostProgress,
    plan: bool,
    file: &Path,
) -> String {
    let mut text = causes_in_words(results);
    if plan {
        for (host, listed, end) in results.hosts.iter().copied() {
            if let (Some(HostEnd::WouldChange), Some(changes)) = (end, hosts.changes().get(&host)) {
                text.push(format!(
                    "{} ({})",
                    listed.name,
                    listed.role.in_file(listed.witness)
                ));
                for engine::StateChange { description, diff } in
                    changes.iter().flat_map(|(_, changes)| changes)
                {
                    text.push(format!("  {description}"));
                    text.extend(
                        diff.iter()
                            .flat_map(|d| d.lines())
                            .map(|l| format!("    {l}")),
                    );
                }
            }
        }
    }
    for (_, _, end) in results.hosts.iter().copied() {
        text.extend_from_slice(removal_steps(end));
    }
    text.extend(unlisted_nodes_in_words(results, file));
    let mut counts = count_ends(results);
    if !plan && !results.all_succeeded() {
        counts.push_str("\nRun the same command again to resume.");
    }
    text.push(counts);
    text.join("\n")
}

/// Causes of failures, with hints, and the hosts that were not started because of them.
pub fn causes_in_words(results: &RunResults<'_>) -> Vec<String> {
    let mut text = failures_in_words(&failed_hosts(results));
    let reasons = results
        .hosts
        .iter()
        .copied()
        .filter_map(|(_, listed, end)| match end {
            Some(HostEnd::NotStarted(why)) => Some((why, listed.name.as_str())),
            _ => None,
        });
    for (why, names) in group_by_key(reasons) {
        text.push(format!("not started: {}: {why}", shorten_names(&names)));
    }
    text
}

/// Failures of hosts, each once with all that have it. A hint that not all of them share names its
/// hosts.
fn failures_in_words(failures: &[(&str, &Error)]) -> Vec<String> {
    let mut text = Vec::new();
    let causes = failures
        .iter()
        .map(|&(host, error)| (error.chain(), (host, error)));
    for (cause, alike) in group_by_key(causes) {
        let names: Vec<&str> = alike.iter().map(|&(host, _)| host).collect();
        text.push(format!("{}: {cause}", shorten_names(&names)));
        let hints = alike
            .iter()
            .filter_map(|&(host, error)| Some((error.hint.as_deref()?, host)));
        for (hint, concerned) in group_by_key(hints) {
            text.push(if concerned == names {
                format!("  hint: {hint}")
            } else {
                format!("  hint: {}: {hint}", shorten_names(&concerned))
            });
        }
    }
    text
}

/// Values by their keys, in the order in which the keys first come.
fn group_by_key<K: PartialEq, V>(pairs: impl Iterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Nodes of the cluster that the file does not have, and how they are taken out.
pub fn unlisted_nodes_in_words(results: &RunResults<'_>, file: &Path) -> Vec<String> {
    let mut text = Vec::new();
    let strangers = results.unlisted_nodes.clone();
    if strangers.is_none() {
        text.push(
            "cannot compare the nodes with the cluster config: no server returned the node list \
             in time"
                .into(),
        );
    }
    for node in strangers.unwrap_or_default() {
        text.push(format!(
            "node {} ({}, {}) is not listed in the cluster config and was not changed\n  hint: to \
             remove the node, run `smartup remove -f {} {}`",
            node.name,
            node.role,
            node.address,
            file.display(),
            node.name
        ));
    }
    text
}

/// Word of each outcome for programs, and its words for people.
const OUTCOMES: [(&str, &str); 7] = [
    ("failed", "failed"),
    ("unknown", "unknown"),
    ("not_started", "not started"),
    ("would_change", "would change"),
    ("changed", "changed"),
    ("removed", "removed"),
    ("unchanged", "unchanged"),
];

/// Words for how a host ended.
pub fn end_in_words(end: Option<&HostEnd>) -> &'static str {
    let word = end.map_or("unknown", end_word);
    let found = OUTCOMES.iter().find(|(known, _)| *known == word);
    found.map_or(word, |(_, text)| text)
}

/// Number of hosts, in all and by outcome.
pub fn count_ends(results: &RunResults<'_>) -> String {
    let parts: Vec<String> = OUTCOMES
        .iter()
        .filter(|(_, text)| count_outcome(results, text) > 0)
        .map(|(_, text)| format!("{} {text}", count_outcome(results, text)))
        .collect();
    format!(
        "{}: {}",
        cluster::pluralize(results.hosts.len(), "host"),
        parts.join(", ")
    )
}

/// Number of the hosts whose end is told in these words.
fn count_outcome(results: &RunResults<'_>, text: &str) -> usize {
    results
        .hosts
        .iter()
        .copied()
        .filter(|(_, _, end)| end_in_words(*end) == text)
        .count()
}

#[cfg(test)]
mod tests {
    use fleet::protocol::{FromNode, HostState};

    use super::*;

    #[test]
    fn what_broke_comes_before_what_was_refused_because_of_it() {
        let names = ["h1", "h2", "h3"].map(str::to_owned);
        let listed = names.clone().map(|name| ListedHost {
            name,
            role: Role::Server,
            witness: false,
            selected: true,
        });
        let mut orchestrator = Orchestrator::new(listed.into(), 8, false);
        orchestrator.handle_message(0, &FromNode::State(HostState::default()));
        orchestrator.handle_message(1, &FromNode::State(HostState::default()));
        orchestrator.handle_loss(2, Error::failed("cannot connect to h3").hint("is it up?"));
        let hosts = MultiHostProgress::new(names.into(), None, false);
        insta::assert_snapshot!(in_words(&orchestrator.results(), &hosts, false, Path::new("cluster.yaml")), @"
        h3: cannot connect to h3
          hint: is it up?
        h1: cannot create a new cluster: unable to check whether a cluster already exists on h3
          hint: make all servers in cluster.yaml reachable, or delete permanently lost servers from cluster.yaml
        not started: h2: cannot determine which cluster this host belongs to
        3 hosts: 2 failed, 1 not started
        Run the same command again to resume.
        ");
        assert_eq!(
            exit_code(&orchestrator.results()),
            ErrorKind::Refused.exit_code()
        );
    }

    #[test]
    fn a_failure_of_many_hosts_is_explained_once() {
        let [first, second] = ["10.0.0.1/24", "10.0.0.2/24"].map(|own| {
            Error::invalid("the VIP is outside the subnet").hint(format!("it has {own}"))
        });
        let full = Error::failed("the disk is full").hint("make room");
        let failures = [
            ("h1", &first),
            ("h2", &full),
            ("h3", &second),
            ("h4", &full),
        ];
        assert_eq!(
            failures_in_words(&failures),
            [
                "h1, h3: the VIP is outside the subnet",
                "  hint: h1: it has 10.0.0.1/24",
                "  hint: h3: it has 10.0.0.2/24",
                "h2, h4: the disk is full",
                "  hint: make room"
            ]
        );
    }

    #[test]
    fn a_rollback_on_any_host_is_reported() {
        let listed = ListedHost {
            name: "h1".into(),
            role: Role::Server,
            witness: false,
            selected: true,
        };
        let mut orchestrator = Orchestrator::new(vec![listed.clone(), listed], 8, false);
        let error = Error::failed("cannot download k3s");
        orchestrator.amend_end(0, HostEnd::from_error(&error));
        let failure = first_failure(&orchestrator.results()).unwrap();
        assert!(!failure.upgrade_rolled_back);
        let error = Error::failed("k3s exited").with_reason(ErrorReason::UpgradeRolledBack);
        orchestrator.amend_end(1, HostEnd::from_error(&error));
        let failure = first_failure(&orchestrator.results()).unwrap();
        assert!(failure.upgrade_rolled_back);
    }

    #[test]
    fn one_host_is_counted_in_the_singular() {
        let listed = ListedHost {
            name: "h1".into(),
            role: Role::Server,
            witness: false,
            selected: true,
        };
        let mut orchestrator = Orchestrator::new(vec![listed], 8, false);
        orchestrator.handle_loss(0, Error::failed("cannot connect to h1"));
        assert_eq!(count_ends(&orchestrator.results()), "1 host: 1 failed");
    }
}
