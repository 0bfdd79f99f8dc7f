//! Summarizes the results of a run on multiple hosts. This module performs no I/O.

use std::collections::BTreeMap;
use std::path::Path;

use config::{Role, shorten_names};
use remote::orchestrator::{HostId, HostOutcome, ListedHost, RunResults};
use system::{ChangeKind, Error, ErrorKind, ErrorReason, StateChange};

use crate::console::{Changes, outcome_name};

/// The failure of one run of `smartup apply --watch`, which determines the apply status and whether
/// the run is retried.
#[derive(Debug)]
pub struct ApplyFailure {
    /// The message of the first error of the failed `smartup apply` run.
    pub message: String,
    /// True if a retry would restart a node that was rolled back, or spread a suspect change.
    pub is_final: bool,
}

/// Returns the exit code of a run on multiple hosts: the code of the first refusal, or otherwise of
/// the first failure. If no host has an error, returns 0 if all hosts succeeded, and 1 if a host
/// was not started.
pub fn exit_code(results: &RunResults<'_>) -> u8 {
    let failures = failed_hosts(results);
    let cause = failures
        .iter()
        .find(|(_, e)| e.kind == ErrorKind::Refused)
        .or(failures.first());
    let succeeded = results.all_succeeded();
    cause.map_or(u8::from(!succeeded), |(_, e)| e.kind.exit_code())
}

/// Returns the first failure of a run, or `None` if all hosts succeeded.
pub fn first_failure(results: &RunResults<'_>) -> Option<ApplyFailure> {
    if results.all_succeeded() {
        return None;
    }

    let message = describe_causes(results)
        .into_iter()
        .next()
        .unwrap_or_else(|| summarize_outcomes(results));
    let rolled_back = failed_hosts(results)
        .iter()
        .any(|(_, error)| error.is(ErrorReason::RolledBack));
    Some(ApplyFailure {
        message,
        is_final: rolled_back || has_lost_canary(results),
    })
}

/// Returns true if the rollout stopped because an agent node was lost during its change. The change
/// may have cut the connection, and the next run would skip that node and change another node.
fn has_lost_canary(results: &RunResults<'_>) -> bool {
    let mut is_lost = false;
    let mut is_stopped = false;
    for (_, listed, outcome) in &results.hosts {
        match (listed.role, outcome) {
            (Role::Agent, Some(HostOutcome::Failed { unknown: true, .. })) => is_lost = true,
            (Role::Agent, Some(HostOutcome::NotStarted(_))) => is_stopped = true,
            _ => {}
        }
    }
    is_lost && is_stopped
}

/// Returns the failed hosts with their errors. Refusals come last, because a refusal is often the
/// consequence of another failure.
pub(super) fn failed_hosts<'a>(results: &RunResults<'a>) -> Vec<(&'a str, &'a Error)> {
    let mut failures: Vec<_> = results
        .hosts
        .iter()
        .copied()
        .filter_map(|(_, listed, outcome)| match outcome {
            Some(HostOutcome::Failed { error, .. }) => Some((listed.name.as_str(), error)),
            _ => None,
        })
        .collect();
    failures.sort_by_key(|(_, error)| error.kind == ErrorKind::Refused);
    failures
}

/// Returns report lines for the failures with their hints, and for the hosts that were not started.
pub fn describe_causes(results: &RunResults<'_>) -> Vec<String> {
    let mut text = describe_failures(&failed_hosts(results));
    let reasons = results
        .hosts
        .iter()
        .copied()
        .filter_map(|(_, listed, outcome)| match outcome {
            Some(HostOutcome::NotStarted(reason)) => Some((reason, listed.name.as_str())),
            _ => None,
        });
    for (reason, names) in group_by_key(reasons) {
        text.push(format!("not started: {}: {reason}", shorten_names(&names)));
    }
    text
}

/// Returns report lines for the failures, with identical errors grouped into one entry. A hint that
/// applies to only some hosts of a group lists those hosts. Unknown host keys come first.
pub(super) fn describe_failures(failures: &[(&str, &Error)]) -> Vec<String> {
    let (unknown_keys, others): (Vec<_>, Vec<_>) = failures
        .iter()
        .copied()
        .partition(|(_, error)| error.is(ErrorReason::UnknownHostKey) && error.snippet().is_some());

    let mut text = describe_unknown_keys(&unknown_keys);
    let causes = others
        .iter()
        .map(|&(host, error)| (error.chain(), (host, error)));
    for (cause, group) in group_by_key(causes) {
        let names: Vec<&str> = group.iter().map(|&(host, _)| host).collect();
        text.push(format!("{}: {cause}", shorten_names(&names)));
        let hints = group
            .iter()
            .filter_map(|&(host, error)| Some((error.hint.as_deref()?, host)));
        for (hint, affected) in group_by_key(hints) {
            text.push(if affected == names {
                format!("  hint: {hint}")
            } else {
                format!("  hint: {}: {hint}", shorten_names(&affected))
            });
        }
    }
    text
}

/// Returns a report line for each unknown host key, and then the `known_hosts` entries below one
/// hint, so that the user can copy the entries together.
fn describe_unknown_keys(failures: &[(&str, &Error)]) -> Vec<String> {
    let by_key = group_by_key(failures.iter().map(|&(host, error)| {
        let entry = error
            .snippet()
            .map(|snippet| (snippet.instruction.as_str(), snippet.text.as_str()));
        ((error.chain(), entry), host)
    }));

    let mut text = Vec::new();
    let mut entries = Vec::new();
    for ((cause, entry), names) in by_key {
        text.push(format!("{}: {cause}", shorten_names(&names)));
        entries.extend(entry);
    }
    for (advice, lines) in group_by_key(entries.into_iter()) {
        text.push(format!("  hint: {advice}\n{}", lines.join("\n")));
    }
    text
}

/// Returns report lines for the planned changes. Each change appears once, below the names of all
/// hosts that need the change. Diffs and other details are omitted unless `verbose` is true.
pub fn describe_changes(
    results: &RunResults<'_>,
    changes: &BTreeMap<HostId, Changes>,
    verbose: bool,
) -> Vec<String> {
    let mut planned = Vec::new();
    let mut hides_details = false;
    for (position, (host, _, outcome)) in results.hosts.iter().enumerate() {
        if !matches!(outcome, Some(HostOutcome::WouldChange)) {
            continue;
        }
        let Some(steps) = changes.get(host) else {
            continue;
        };

        let all: Vec<StateChange> = steps
            .iter()
            .flat_map(|(_, of_step)| of_step)
            .cloned()
            .collect();
        let shown = if verbose {
            all.clone()
        } else {
            without_details(steps)
        };
        hides_details |= shown != all;
        planned.extend(shown.into_iter().map(|change| (change, position)));
    }

    let by_change = group_by_key(planned.into_iter()).into_iter();
    let by_hosts = group_by_key(by_change.map(|(change, mut positions)| {
        positions.dedup();
        (positions, change)
    }));

    let mut text = Vec::new();
    for (positions, group) in by_hosts {
        text.push(describe_hosts(
            positions.iter().map(|&at| results.hosts[at].1),
        ));
        for StateChange {
            description, diff, ..
        } in group
        {
            text.push(format!("  {description}"));
            text.extend(
                diff.as_deref()
                    .unwrap_or_default()
                    .lines()
                    .map(|line| format!("    {line}")),
            );
        }
    }

    if hides_details {
        text.push("Pass -v to show the diffs and other details.".to_owned());
    }
    text
}

/// Returns the changes of one host without diffs, and with one change for all new objects of the
/// operator. A wait keeps its reason only if no earlier change can explain the wait.
fn without_details(steps: &[(String, Vec<StateChange>)]) -> Vec<StateChange> {
    let mut shown = Vec::new();
    let mut follows_change = false;
    let is_creation = |change: &StateChange| change.kind == ChangeKind::CreateOperatorObject;
    for (_, changes) in steps {
        let created = changes.iter().filter(|change| is_creation(change)).count();
        if created > 1 {
            let summary = format!("create {created} Kubernetes objects for the operator");
            shown.push(StateChange::new(summary));
        }

        for change in changes {
            if created > 1 && is_creation(change) {
                continue;
            }
            shown.push(match &change.kind {
                ChangeKind::Wait { summary } if follows_change => StateChange::wait(summary, None),
                _ => change.clone().with_diff(None),
            });
            follows_change |= !matches!(change.kind, ChangeKind::Wait { .. });
        }
    }
    shown
}

/// Lists hosts by role, for example `h1, h2 (server), h3 (agent)`.
fn describe_hosts<'a>(hosts: impl Iterator<Item = &'a ListedHost>) -> String {
    let by_role = hosts.map(|host| (host.role.config_name(host.witness), host.name.as_str()));
    let parts: Vec<String> = group_by_key(by_role)
        .into_iter()
        .map(|(role, names)| format!("{} ({role})", names.join(", ")))
        .collect();
    parts.join(", ")
}

/// Groups values by key, in the order in which each key first appears.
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

/// Returns report lines for the nodes that cluster.yaml does not list, with the command that
/// removes each node.
pub fn describe_unlisted_nodes(results: &RunResults<'_>, file: &Path) -> Vec<String> {
    let mut text = Vec::new();
    let unlisted = results.unlisted_nodes.clone();
    if unlisted.is_none() {
        text.push(
            "cannot compare the nodes with the cluster config: no server returned the node list \
             in time"
                .into(),
        );
    }

    for node in unlisted.unwrap_or_default() {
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

/// The machine-readable name and the human-readable label of each host outcome.
const OUTCOMES: [(&str, &str); 7] = [
    ("failed", "failed"),
    ("unknown", "unknown"),
    ("not_started", "not started"),
    ("would_change", "would change"),
    ("changed", "changed"),
    ("removed", "removed"),
    ("unchanged", "unchanged"),
];

/// Returns a summary line with the total number of hosts and the count for each outcome.
pub fn summarize_outcomes(results: &RunResults<'_>) -> String {
    let parts: Vec<String> = OUTCOMES
        .iter()
        .map(|(name, label)| (count_outcome(results, name), label))
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!("{count} {label}"))
        .collect();
    format!(
        "{}: {}",
        config::pluralize(results.hosts.len(), "host"),
        parts.join(", ")
    )
}

/// Returns the number of hosts whose outcome has the machine-readable `name`.
fn count_outcome(results: &RunResults<'_>, name: &str) -> usize {
    results
        .hosts
        .iter()
        .copied()
        .filter(|(_, _, outcome)| outcome.map_or("unknown", outcome_name) == name)
        .count()
}

#[cfg(test)]
mod tests {
    use remote::orchestrator::Orchestrator;
    use remote::protocol::{FromNode, HostState};

    use super::*;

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
            describe_failures(&failures),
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
    fn all_unknown_host_keys_are_reported_once() {
        let roles = [Role::Server, Role::Server, Role::Agent, Role::Agent];
        let listed = roles.into_iter().zip(1..).map(|(role, number)| ListedHost {
            name: format!("h{number}"),
            role,
            witness: false,
            selected: true,
        });
        let mut orchestrator = Orchestrator::new(listed.collect(), 8, true);
        orchestrator.handle_message(0, &FromNode::State(HostState::default()));
        // The agent nodes fail after the server, and share a jump host.
        for (host, key) in [(1, "h2"), (2, "bastion"), (3, "bastion")] {
            let error = Error::refused(format!("unknown host key of {key}"))
                .with_reason(ErrorReason::UnknownHostKey)
                .hint_with_snippet("add the following:".into(), format!("{key} KEY"));
            orchestrator.handle_loss(host, error);
        }

        insta::assert_snapshot!(describe_causes(&orchestrator.results()).join("\n"), @"
        h2: unknown host key of h2
        h3, h4: unknown host key of bastion
          hint: add the following:
        h2 KEY
        bastion KEY
        not started: h1: cannot determine which cluster this host belongs to
        ");
    }

    #[test]
    fn a_plan_lists_each_change_once_and_shows_diffs_on_request() {
        let listed = [
            ("h1", Role::Server),
            ("h2", Role::Server),
            ("h3", Role::Agent),
        ]
        .map(|(name, role)| ListedHost {
            name: name.into(),
            role,
            witness: false,
            selected: true,
        });
        let mut orchestrator = Orchestrator::new(listed.into(), 8, true);
        let mut changes = BTreeMap::new();
        for (host, unit) in ["k3s-server", "k3s-server", "k3s-agent"]
            .into_iter()
            .enumerate()
        {
            orchestrator.set_outcome(host, HostOutcome::WouldChange);
            let write = StateChange::new("write /etc/x").with_diff(Some(format!("+{unit}\n")));
            let start = StateChange::new(format!("start {unit}"));
            changes.insert(host, vec![("step".to_owned(), vec![write, start])]);
        }
        let plan = |diffs| describe_changes(&orchestrator.results(), &changes, diffs).join("\n");

        insta::assert_snapshot!(plan(false), @"
        h1, h2 (server), h3 (agent)
          write /etc/x
        h1, h2 (server)
          start k3s-server
        h3 (agent)
          start k3s-agent
        Pass -v to show the diffs and other details.
        ");
        insta::assert_snapshot!(plan(true), @"
        h1, h2 (server)
          write /etc/x
            +k3s-server
          start k3s-server
        h3 (agent)
          write /etc/x
            +k3s-agent
          start k3s-agent
        ");
    }

    #[test]
    fn a_short_plan_omits_expected_wait_reasons_and_operator_objects() {
        let shorten = |changes: &[StateChange]| -> Vec<String> {
            without_details(&[("step".to_owned(), changes.to_vec())])
                .into_iter()
                .map(|change| change.description)
                .collect()
        };

        let etcd = StateChange::wait("wait for etcd", Some("no leader"));
        let ready = StateChange::wait("wait until ready", Some("timed out"));
        assert_eq!(
            shorten(&[etcd, ready.clone()]),
            ["wait for etcd: no leader", "wait until ready: timed out"]
        );
        assert_eq!(
            shorten(&[StateChange::new("start k3s"), ready]),
            ["start k3s", "wait until ready"]
        );

        let descriptions = ["create Role a", "create Job b"];
        let objects = descriptions.map(StateChange::new);
        assert_eq!(shorten(&objects), descriptions);
        let of_operator = objects.map(|change| change.with_kind(ChangeKind::CreateOperatorObject));
        assert_eq!(
            shorten(&of_operator),
            ["create 2 Kubernetes objects for the operator"]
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
        orchestrator.set_outcome(0, HostOutcome::from_error(&error));
        let failure = first_failure(&orchestrator.results()).unwrap();
        assert!(!failure.is_final);
        let error = Error::failed("k3s exited").with_reason(ErrorReason::RolledBack);
        orchestrator.set_outcome(1, HostOutcome::from_error(&error));
        let failure = first_failure(&orchestrator.results()).unwrap();
        assert!(failure.is_final);
    }

    #[test]
    fn a_change_that_may_have_cut_off_an_agent_node_is_not_retried() {
        let stopped = || HostOutcome::NotStarted("the rollout stopped".into());
        for (unknown, other, is_final) in [
            (true, stopped(), true),
            (false, stopped(), false),
            (true, HostOutcome::Changed, false),
        ] {
            let listed = ListedHost {
                name: "h1".into(),
                role: Role::Agent,
                witness: false,
                selected: true,
            };
            let mut orchestrator = Orchestrator::new(vec![listed.clone(), listed], 8, false);
            let error = Error::failed("the connection was lost");
            orchestrator.set_outcome(0, HostOutcome::Failed { error, unknown });
            orchestrator.set_outcome(1, other);

            let failure = first_failure(&orchestrator.results()).unwrap();
            assert_eq!(failure.is_final, is_final);
        }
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
        assert_eq!(
            summarize_outcomes(&orchestrator.results()),
            "1 host: 1 failed"
        );
    }
}
