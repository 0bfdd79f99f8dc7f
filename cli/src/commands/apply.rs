//! `smartup apply` and `smartup plan`: the hosts of a file become, or would become, one cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use cluster::Role;
use engine::{Error, ErrorKind, Result};
use fleet::apply::HostWork;
use fleet::orchestrator::{HostEnd, HostId, ListedHost, Orchestrator, RunResults};
use serde::Serialize;

use super::apply_watch::apply_changes;
use super::args::parse_duration;
use super::plan_markdown::plan_as_markdown;
use crate::dead_members::remove_dead_members;
use crate::output::{
    self, MultiHostProgress, OutputArgs, OutputFormat, PlanFormat, end_word, shorten_names,
};
use crate::reinstalled_hosts::{self, StaleNode, find_stale_nodes, remove_stale_nodes};
use crate::remote::{ConnectArgs, RemoteHosts};
use crate::signals::stop_twice;
use crate::{exit, node_attributes, prune, secrets_encryption};

/// Make all hosts of cluster.yaml a cluster, over SSH
///
/// Shows what would change, asks, and does it: first the first server, then the other servers one
/// by one, then the agents. smartup sends itself to the hosts. Run again, it changes only what
/// differs, and goes on where a run was cut off.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup apply -f cluster.yaml\n  \
    smartup apply -f cluster.yaml --yes --only node4 node5\n  \
    smartup apply --accept-new-host-keys\n  \
    smartup apply --watch --yes -f /srv/cluster/cluster.yaml")]
pub struct ApplyCommand {
    #[command(flatten)]
    what: ApplyArgs,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// How long to wait for a host to be ready, as in 90s or 10m [default: the file's]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Then go on with each change of the file, or of the branch that its folder follows, until
    /// stopped
    #[arg(long, requires = "yes")]
    watch: bool,
}

/// Show what `smartup apply` would change, and change nothing
///
/// On each host all checks are made and all steps compared; files are shown as diffs. What smartup
/// sends there to find out is removed again.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup plan -f cluster.yaml\n  \
    smartup plan -f cluster.yaml --exit-code -o json\n  \
    smartup plan -o markdown | gh pr comment --body-file -")]
pub struct PlanCommand {
    #[command(flatten)]
    what: ApplyArgs<PlanFormat>,
    /// Exit with 3 when something would be changed
    #[arg(long)]
    exit_code: bool,
}

#[derive(Debug, Args)]
struct ApplyArgs<F: ValueEnum + Clone + Send + Sync + 'static = OutputFormat> {
    /// The file that describes the cluster
    #[arg(short, long, value_name = "FILE", default_value = "cluster.yaml")]
    file: PathBuf,
    /// Change these hosts only, called as in the file; servers are still asked what they are
    #[arg(long, value_name = "HOST", num_args = 1..)]
    only: Vec<String>,
    /// Take the nodes that the file does not list out of the cluster, when all else is done; a dead
    /// server leaves etcd before a new one joins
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
    done: &'a [String],
    /// Changes that a plan would make.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<StepReport<'a>>,
}

#[derive(Debug, Serialize)]
struct StepReport<'a> {
    step: &'a str,
    changes: &'a [engine::StateChange],
}

impl ApplyCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.yes {
            output::require_terminal()?;
        }
        if self.watch {
            return apply_changes(&self, &self.what.file, verbose).await;
        }
        let (code, _) = self.apply_once(&self.load_remote()?, verbose).await?;
        Ok(code)
    }

    /// The hosts of the file, as it is now.
    pub fn load_remote(&self) -> Result<RemoteHosts> {
        let remote = RemoteHosts::load(&self.what.file, &self.what.connect, true)?;
        let mut remote = remote.with_files()?;
        remote.prunes = self.what.prune;
        Ok(remote)
    }

    /// Applies the file and prints how that went; answers the exit code, and the first failure.
    pub async fn apply_once(
        &self,
        remote: &RemoteHosts,
        verbose: u8,
    ) -> Result<(ExitCode, Option<String>)> {
        let (orchestrator, hosts) = run_apply(
            &self.what.only,
            &self.what.output,
            remote,
            self.timeout,
            verbose,
            Some(self.yes),
        )
        .await?;
        let code = print_report(
            &self.what.output,
            &orchestrator.results(),
            &hosts,
            false,
            &self.what.file,
        )?;
        Ok((code, first_failure(&orchestrator.results())))
    }
}

impl PlanCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let mut remote =
            RemoteHosts::load(&self.what.file, &self.what.connect, false)?.with_files()?;
        remote.prunes = self.what.prune;
        let output = self.what.output.without_markdown();
        let (orchestrator, hosts) =
            run_apply(&self.what.only, &output, &remote, None, verbose, None).await?;
        let results = orchestrator.results();
        let code = if self.what.output.output == Some(PlanFormat::Markdown) {
            let text = plan_as_markdown(&results, &hosts, &self.what.file);
            anstream::println!("{text}");
            ExitCode::from(exit_code(&results))
        } else {
            print_report(&output, &results, &hosts, true, &self.what.file)?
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
    if let Some((host, error)) = failed_hosts(&orchestrator.results()).first() {
        let mut failure = Error::failed(format!("{host}: {}", error.chain()));
        (failure.kind, failure.hint) = (error.kind, error.hint.clone());
        return Err(failure);
    }
    let mut ends = orchestrator.host_ends();
    match ends.find(|(_, _, end)| !end.is_some_and(HostEnd::is_good)) {
        None => Ok(()),
        Some((_, listed, _)) => Err(Error::failed(format!("{} was not begun", listed.name))
            .hint("run it again: it goes on")),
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
    let work = remote.setup_work(only, timeout, plan)?;
    let listed = work.iter().map(|work| work.listed.clone()).collect();
    let orchestrator = Orchestrator::new(listed, remote.parallel, plan)
        .with_token(remote.token.clone())
        .pruning(remote.prunes);
    let (mut orchestrator, mut hosts) =
        conduct_hosts(remote, work, orchestrator, output, verbose, agreed).await?;
    if prune::report_refusal(&mut orchestrator, &mut hosts) {
        return Ok((orchestrator, hosts));
    }
    remote.pin_ca(orchestrator.cluster_ca());
    if plan {
        reinstalled_hosts::add_to_plan(remote, &mut orchestrator, &mut hosts).await;
    }
    if orchestrator.has_to_stop() {
        return Ok((orchestrator, hosts));
    }
    secrets_encryption::encrypt_from_file(remote, &mut orchestrator, &mut hosts, agreed).await?;
    node_attributes::set_from_file(remote, &mut orchestrator, &mut hosts, agreed).await?;
    prune::remove_unlisted(remote, &mut orchestrator, &mut hosts, agreed).await?;
    Ok((orchestrator, hosts))
}

/// Has it done, and shows it. `agreed`: whether the user need not be asked; None = a plan.
async fn conduct_hosts(
    remote: &RemoteHosts,
    work: Vec<HostWork>,
    orchestrator: Orchestrator,
    output: &OutputArgs,
    verbose: u8,
    agreed: Option<bool>,
) -> Result<(Orchestrator, MultiHostProgress)> {
    let names = work.iter().map(|work| work.listed.name.clone()).collect();
    let hosts = std::cell::RefCell::new(MultiHostProgress::new(names, output.events, verbose > 0));
    let stop = stop_twice()?;
    let agree = async |orchestrator: &mut Orchestrator| {
        hosts.borrow_mut().print_warnings();
        // there is nothing to agree to where nothing will begin
        if orchestrator.has_to_stop() {
            return true;
        }
        remote.pin_ca(orchestrator.cluster_ca());
        let stale = find_stale_nodes(remote, orchestrator).await;
        let changes = pending_changes(orchestrator, &hosts.borrow(), &stale);
        if agreed != Some(true) && !confirm_changes(&changes, "smartup plan") {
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
            hosts.borrow_mut().handle_news(host, &news);
        },
    )
    .await;
    let mut hosts = hosts.into_inner();
    hosts.finish();
    Ok((orchestrator, hosts))
}

/// Asks the user to confirm `changes`. `dry_run_command` is the command that shows all details.
pub fn confirm_changes(changes: &[String], dry_run_command: &str) -> bool {
    let changes = changes.join("\n");
    let question =
        format!("This would be changed:\n{changes}\n{dry_run_command} shows it in full. ");
    output::suspend_live_lines(|| output::ask_yes_no(&question).unwrap_or(false))
}

/// Returns one line for each pending change.
fn pending_changes(
    orchestrator: &Orchestrator,
    hosts: &MultiHostProgress,
    stale: &[StaleNode],
) -> Vec<String> {
    let mut lines = Vec::new();
    for (host, listed, end) in orchestrator.host_ends() {
        let steps = hosts.changes().get(&host).map_or(0, Vec::len);
        let what = match end {
            Some(HostEnd::Failed { error, .. }) => format!(
                "cannot be changed: {}",
                error.what.lines().next().unwrap_or_default()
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
fn first_failure(results: &RunResults<'_>) -> Option<String> {
    let causes = causes_in_words(results).into_iter();
    let cause = causes.chain([count_ends(results)]).next();
    cause.filter(|_| !results.all_succeeded())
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
        done: removal_steps(end),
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
                for engine::StateChange { what, diff } in
                    changes.iter().flat_map(|(_, changes)| changes)
                {
                    text.push(format!("  {what}"));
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
        counts.push_str(" Running it again goes on from here.");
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
            "Whether the cluster has nodes that are not in the file is unknown: none of its \
             servers could list them in time."
                .into(),
        );
    }
    for node in strangers.unwrap_or_default() {
        text.push(format!(
            "{} ({}, {}) is in the cluster and not in the file; it is left alone.\n  To take it \
             out: smartup remove -f {} {}",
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
    ("unknown", "unknown how far"),
    ("not_started", "not started"),
    ("would_change", "would be changed"),
    ("changed", "changed"),
    ("removed", "removed from the cluster"),
    ("unchanged", "as wanted already"),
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
        "{}: {}.",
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
        insta::assert_snapshot!(in_words(&orchestrator.results(), &hosts, false, Path::new("cluster.yaml")), @r"
        h3: cannot connect to h3
          hint: is it up?
        h1: a new cluster would be started, but h3 cannot be asked whether there is one already
          hint: make every server of the file reachable, or take those out that are gone for ever
        not started: h2: it is not known which cluster it belongs to
        3 hosts: 2 failed, 1 not started. Running it again goes on from here.
        ");
        assert_eq!(
            exit_code(&orchestrator.results()),
            ErrorKind::Refused.exit_code()
        );
    }

    #[test]
    fn a_failure_of_many_hosts_is_explained_once() {
        let [first, second] = ["10.0.0.1/24", "10.0.0.2/24"]
            .map(|own| Error::invalid("the VIP lies outside").hint(format!("it has {own}")));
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
                "h1, h3: the VIP lies outside",
                "  hint: h1: it has 10.0.0.1/24",
                "  hint: h3: it has 10.0.0.2/24",
                "h2, h4: the disk is full",
                "  hint: make room"
            ]
        );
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
        assert_eq!(count_ends(&orchestrator.results()), "1 host: 1 failed.");
    }
}
