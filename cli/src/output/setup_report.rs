//! Prints the report of a run on several hosts, for `apply`, `plan`, `adopt` and `upgrade`.

use std::path::Path;
use std::process::ExitCode;

use cluster::apply::report::{
    describe_causes, describe_changes, describe_unlisted_nodes, exit_code, summarize_outcomes,
};
use cluster::console::{HostProgress, outcome_name};
use config::Role;
use remote::orchestrator::{HostId, HostOutcome, ListedHost, RunResults};
use serde::Serialize;
use system::Result;

use super::{OutputArgs, OutputFormat, print_data};
use crate::exit;

/// The result of one host in the JSON or YAML report of `smartup apply`, `plan`, `adopt` or
/// `upgrade`.
#[derive(Debug, Serialize)]
struct AppliedHost<'a> {
    host: &'a str,
    role: Role,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<&'a str>,
    /// The descriptions of the steps that removed the host from the cluster. Empty if the run did
    /// not remove the host.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    removal_steps: &'a [String],
    /// The changes that `smartup apply` would make on the host, grouped by step. Empty unless the
    /// run is a plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<StepReport<'a>>,
}

#[derive(Debug, Serialize)]
struct StepReport<'a> {
    step: &'a str,
    changes: Vec<system::StateChange>,
}

/// Prints the report of a run on several hosts as text, JSON or YAML, and returns the exit code.
/// Prints nothing with `--events`. The text of a plan has diffs only if `verbose`, the number of `-v`
/// flags, is not 0.
pub fn print_report(
    output: &OutputArgs,
    results: &RunResults<'_>,
    hosts: &dyn HostProgress,
    plan: bool,
    file: &Path,
    verbose: u8,
) -> Result<ExitCode> {
    match output.format.output {
        format @ (OutputFormat::Json | OutputFormat::Yaml) => {
            print_data(&as_data(results, hosts), format, |_| String::new())?;
        }
        OutputFormat::Table if output.events.is_some() => {}
        OutputFormat::Table => {
            super::print_line(format_report(results, hosts, plan, file, verbose))?;
        }
    }
    Ok(ExitCode::from(exit_code(results)))
}

/// Returns the exit code of a plan. If `code` is success, `--exit-code` was given and any host
/// would change, the result is [`exit::CHANGES`]. Otherwise, the result is `code`.
pub fn plan_exit_code(code: ExitCode, exit_code_flag: bool, results: &RunResults<'_>) -> ExitCode {
    if code != ExitCode::SUCCESS {
        return code;
    }
    let changes = results
        .hosts
        .iter()
        .copied()
        .any(|(_, _, outcome)| matches!(outcome, Some(HostOutcome::WouldChange)));
    exit::success_code(exit_code_flag, changes)
}

fn as_data<'a>(results: &RunResults<'a>, hosts: &'a dyn HostProgress) -> Vec<AppliedHost<'a>> {
    results
        .hosts
        .iter()
        .copied()
        .map(|(host, listed, outcome)| applied_host(hosts, host, listed, outcome))
        .collect()
}

/// Returns the result of one host in the form that `-o` prints.
fn applied_host<'a>(
    hosts: &'a dyn HostProgress,
    host: HostId,
    listed: &'a ListedHost,
    outcome: Option<&'a HostOutcome>,
) -> AppliedHost<'a> {
    let (error, hint) = match outcome {
        Some(HostOutcome::Failed { error, .. }) => (Some(error.chain()), error.hint.as_deref()),
        Some(HostOutcome::NotStarted(reason)) => (Some(reason.clone()), None),
        _ => (None, None),
    };
    let changes = match outcome {
        Some(HostOutcome::WouldChange) => hosts.changes().get(&host).map_or_default(Vec::as_slice),
        _ => &[],
    };
    let changes = changes
        .iter()
        .map(|(step, changes)| StepReport {
            step,
            changes: changes
                .iter()
                .map(system::StateChange::for_output)
                .collect(),
        })
        .collect();
    AppliedHost {
        host: &listed.name,
        role: listed.role,
        outcome: outcome.map_or("unknown", outcome_name),
        error,
        hint,
        removal_steps: removal_steps(outcome),
        changes,
    }
}

/// Returns the descriptions of the steps that removed a host from the cluster, or an empty slice
/// for any other outcome.
fn removal_steps(outcome: Option<&HostOutcome>) -> &[String] {
    match outcome {
        Some(HostOutcome::Removed(steps)) => steps,
        _ => &[],
    }
}

/// Formats the human-readable report of a run on several hosts: first the failures, then the
/// skipped hosts, then the changes and a summary.
fn format_report(
    results: &RunResults<'_>,
    hosts: &dyn HostProgress,
    plan: bool,
    file: &Path,
    verbose: u8,
) -> String {
    let mut text = describe_causes(results);
    if plan {
        text.extend(describe_changes(results, hosts.changes(), verbose > 0));
    }
    for (_, _, outcome) in results.hosts.iter().copied() {
        text.extend_from_slice(removal_steps(outcome));
    }
    text.extend(describe_unlisted_nodes(results, file));

    let mut counts = summarize_outcomes(results);
    if !plan && results.is_partial() {
        counts.push_str("\nRun the same command again to resume.");
    }
    text.push(counts);
    text.join("\n")
}

#[cfg(test)]
mod tests {
    use remote::orchestrator::Orchestrator;
    use remote::protocol::{FromNode, HostState};
    use system::{Error, ErrorKind};

    use super::*;
    use crate::output::MultiHostProgress;

    #[test]
    fn failures_are_reported_before_the_refusals_they_cause() {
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
        insta::assert_snapshot!(format_report(&orchestrator.results(), &hosts, false, Path::new("cluster.yaml"), 0), @"
        h3: cannot connect to h3
          hint: is it up?
        h1: cannot create a new cluster: unable to check whether a cluster already exists on h3
          hint: make all servers in cluster.yaml reachable, or delete permanently lost servers from cluster.yaml
        not started: h2: cannot determine which cluster this host belongs to
        3 hosts: 2 failed, 1 not started
        ");
        assert_eq!(
            exit_code(&orchestrator.results()),
            ErrorKind::Refused.exit_code()
        );
    }
}
