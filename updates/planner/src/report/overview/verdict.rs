//! Words the verdict on a cluster.

use std::collections::BTreeMap;

use config::pluralize;
use updates_api::api::{Finding, FixGaps, UpdateManagerSpec};

use super::OverviewInput;
use crate::node_status::{FixStatus, LastWait, NodeAssessment, Schedule, Start};

/// Returns the verdict. `first` is the most urgent finding. `is_pending` is true if a finding will
/// need an administrator unless its cause ends soon.
pub(super) fn sentences(
    input: &OverviewInput<'_>,
    first: Option<&Finding>,
    is_pending: bool,
) -> String {
    let action = match first.filter(|first| first.needs_action) {
        Some(finding) => match &finding.reason {
            Some(reason) => format!("Action is needed{}: {}.", finding.place(), reason.clause()),
            None => format!("Action is needed. {}", finding.describe_cause()),
        },
        None if is_pending => "No action is needed yet.".to_owned(),
        None => "No action is needed.".to_owned(),
    };
    format!(
        "{}: {}{} {action}",
        input.cluster,
        fixes(input),
        skipped_checks(input)
    )
}

/// Returns a sentence about what is not checked, after a space. Returns nothing if all checks have run.
fn skipped_checks(input: &OverviewInput<'_>) -> String {
    let skipped: Vec<_> = input
        .nodes
        .values()
        .filter_map(|node| node.skipped_checks.as_ref())
        .collect();
    let Some(first) = skipped.first() else {
        return String::new();
    };

    format!(
        " Health checks were skipped on {} ({:.120}).",
        pluralize(skipped.len(), "node"),
        first.replace(char::is_control, " ")
    )
}

fn fixes(input: &OverviewInput<'_>) -> String {
    let nodes = || input.nodes.values();
    let lacking = nodes().filter(|node| !node.fixes.is_empty()).count();
    let unchecked = nodes()
        .filter(|node| node.unchecked.is_some() || node.has_unclassified)
        .count();
    let unknown = format!(
        "patch status of {} is unknown",
        pluralize(unchecked, "node")
    );

    let gaps = FixGaps::union(nodes().map(|node| &node.gaps));
    let uncovered = gaps.describe_uncovered(input.notices);
    let until = gaps
        .known_until
        .map(|day| day.strftime("%Y-%m-%d").to_string());

    let total = input.nodes.len();
    let mut sentences = vec![match (lacking, unchecked) {
        (0, 0) => all_present(input, until.as_deref(), uncovered.is_some()),
        (0, _) if total == unchecked => format!("The {unknown}."),
        (0, _) => format!("The {unknown}, and no other node lacks a security fix."),
        (_, 0) => all_missing(input),
        _ => format!("{} The {unknown}.", all_missing(input)),
    }];
    if let Some(day) = until
        && lacking + unchecked > 0
    {
        let dated = nodes().filter(|node| node.gaps.known_until.is_some());
        sentences.push(format!(
            "The fixes after {day} can be unknown on {}.",
            pluralize(dated.count(), "node")
        ));
    }
    sentences.extend(uncovered);

    let checking = nodes().filter(|node| node.is_checking).count();
    if checking > 0 {
        let nodes = pluralize(checking, "node");
        sentences.push(format!("A check for updates is running on {nodes}."));
    }
    sentences.join(" ")
}

/// Returns the sentence for a cluster in which no check has found a missing fix. `until` is the day after
/// which no fix is known.
fn all_present(input: &OverviewInput<'_>, until: Option<&str>, has_uncovered: bool) -> String {
    let is_checking = input.nodes.values().any(|node| node.is_checking);
    let subject = match (input.nodes.len(), is_checking) {
        (1, false) => "The node has".to_owned(),
        (1, true) => "At the last check, the node had".to_owned(),
        (total, false) => format!("All {total} nodes have"),
        (total, true) => format!("At the last check, all {total} nodes had"),
    };
    let origin = if has_uncovered {
        " of the distribution"
    } else {
        ""
    };

    match until {
        Some(day) => format!("{subject} the security fixes{origin} up to {day}."),
        None => format!("{subject} every security fix{origin}."),
    }
}

/// Describes the missing fixes. The nodes that keep their own updater get a sentence of their own.
fn all_missing(input: &OverviewInput<'_>) -> String {
    let (others, patched): (Vec<_>, Vec<_>) = input
        .nodes
        .values()
        .filter(|node| !node.fixes.is_empty())
        .partition(|node| {
            node.fixes
                .values()
                .any(|fix| *fix == FixStatus::HostManaged)
        });

    if patched.is_empty() || others.is_empty() {
        return missing(input, &[patched, others].concat(), "node");
    }
    format!(
        "{} {}",
        missing(input, &patched, "node"),
        missing(input, &others, "other node")
    )
}

/// Returns the sentence about the fixes that `nodes` lack.
fn missing(input: &OverviewInput<'_>, nodes: &[&NodeAssessment], noun: &str) -> String {
    let mut worst = BTreeMap::new();
    for (source, status) in nodes.iter().flat_map(|node| &node.fixes) {
        let known = worst.entry(source).or_insert(*status);
        *known = *status.max(known);
    }
    let count = |status: FixStatus| worst.values().filter(|fix| **fix == status).count();
    let schedules: Vec<_> = worst
        .iter()
        .filter(|(_, status)| **status == FixStatus::Scheduled)
        .filter_map(|(source, _)| {
            let all = nodes.iter().filter_map(|node| node.schedules.get(*source));
            all.copied().reduce(Schedule::earlier)
        })
        .collect();

    let withheld = match input.spec {
        Ok(spec) if spec.excluded_packages.is_empty() => "banned",
        Ok(spec) if spec.banned_packages.is_empty() && input.diagnosis.bans.is_empty() => {
            "excluded"
        }
        _ => "banned or excluded",
    };
    let mut parts = installations(&schedules, input);
    for (status, state) in [
        (FixStatus::HeldUp, "held up"),
        (FixStatus::Banned, withheld),
        (FixStatus::HostManaged, "left to the hosts' own updaters"),
        (
            FixStatus::ClusterManaged,
            "left to the tool that upgrades Kubernetes",
        ),
    ] {
        parts.push((count(status), format!("{} {state}", be(count(status)))));
    }
    parts.retain(|(count, _)| *count > 0);

    let total = worst.len();
    let subject = format!(
        "{total} security {} missing on {}",
        if total == 1 { "fix is" } else { "fixes are" },
        pluralize(nodes.len(), noun)
    );
    if let [(_, predicate)] = parts.as_slice() {
        return format!("{subject}, and {predicate}.");
    }
    let parts: Vec<_> = parts
        .iter()
        .map(|(n, predicate)| format!("{n} {predicate}"))
        .collect();
    format!("{subject}: {}.", parts.join(", and "))
}

/// Counts and describes the fixes that start first, and then the other fixes by the wait that ends last.
/// `smartup updates plan` predicts the later dates.
fn installations(schedules: &[Schedule], input: &OverviewInput<'_>) -> Vec<(usize, String)> {
    let start = schedules.iter().filter_map(|schedule| schedule.start).min();
    let (first, later): (Vec<&Schedule>, Vec<_>) = schedules
        .iter()
        .partition(|schedule| start.is_some() && schedule.start == start);

    let mut parts = Vec::new();
    match start {
        Some(Start::Now) => {
            parts.push((first.len(), format!("{} being installed", be(first.len()))));
        }
        Some(Start::At(at)) => {
            let default = UpdateManagerSpec::default();
            let spec = input.spec.unwrap_or(&default);
            let time = spec.format_time(at, "%A %Y-%m-%d at %H:%M %Z");
            let cause = if first.iter().any(|s| s.last_wait == LastWait::Blackout) {
                " after a blackout,"
            } else {
                ""
            };
            parts.push((
                first.len(),
                format!("will be installed{cause} starting on {time}"),
            ));
        }
        None => {}
    }

    let mut counts = BTreeMap::<_, usize>::new();
    for schedule in later {
        *counts.entry(schedule.last_wait).or_default() += 1;
    }
    parts.extend(counts.into_iter().map(|(wait, count)| {
        let when = match wait {
            LastWait::OtherNodes => "after other nodes",
            LastWait::RequestedFix => "after the requested fix",
            LastWait::NextAttempt => "in a later attempt",
            LastWait::Delay => "after the delay",
            LastWait::Window => "in a later maintenance window",
            LastWait::Suspension => "after the suspension",
            LastWait::Blackout => "after a blackout",
        };
        (count, format!("will be installed {when}"))
    }));
    parts
}

fn be(count: usize) -> &'static str {
    if count == 1 { "is" } else { "are" }
}
