//! Words the verdict on a cluster.

use std::collections::BTreeMap;

use config::pluralize;
use updates_api::api::{Finding, UpdateManagerSpec};

use super::{NodeAssessment, Outlook, OverviewInput};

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

/// Returns true if a finding can upset the schedule. The verdict then promises no time.
pub(super) fn can_be_delayed(input: &OverviewInput<'_>) -> bool {
    !input.diagnosis.suspects.is_empty() || input.nodes.values().any(|node| node.can_delay)
}

/// Returns true if a node may also lack the newest fix, because its last check is older, or predates
/// a rollback.
fn has_unaware_node(input: &OverviewInput<'_>) -> bool {
    let newest = input
        .nodes
        .values()
        .filter_map(|node| node.newest_fix.as_ref())
        .max();
    newest.is_some_and(|(since, source)| {
        input.nodes.values().any(|node| {
            if node.unchecked.is_some() {
                return node.updating_since.is_some();
            }
            node.checked_at < Some(*since)
                && node
                    .newest_fix
                    .as_ref()
                    .is_none_or(|(_, own)| own != source)
        })
    })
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

    match (lacking, unchecked, input.nodes.len()) {
        (0, 0, 1) => "The node has every security fix.".to_owned(),
        (0, 0, total) => format!("All {total} nodes have every security fix."),
        (0, _, total) if total == unchecked => format!("The {unknown}."),
        (0, _, _) => format!("The {unknown}, and no other node lacks a security fix."),
        (_, 0, _) => all_missing(input),
        _ => format!("{} The {unknown}.", all_missing(input)),
    }
}

/// Describes the missing fixes. The nodes that keep their own updater get a sentence of their own.
fn all_missing(input: &OverviewInput<'_>) -> String {
    let (others, patched): (Vec<_>, Vec<_>) = input
        .nodes
        .values()
        .filter(|node| !node.fixes.is_empty())
        .partition(|node| node.fixes.values().any(|fix| *fix == Outlook::HostManaged));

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
    for (source, outlook) in nodes.iter().flat_map(|node| &node.fixes) {
        let known = worst.entry(source).or_insert(*outlook);
        *known = *outlook.max(known);
    }
    let count = |outlook: Outlook| worst.values().filter(|fix| **fix == outlook).count();
    let scheduled = |outlook: &Outlook| *outlook <= Outlook::Later;

    let all = nodes.iter().flat_map(|node| node.fixes.values());
    let times = || all.clone().copied().filter(scheduled);
    let when = times()
        .min()
        .zip(times().max())
        .map(|range| installation(range, input));

    let withheld = match input.spec {
        Ok(spec) if spec.excluded_packages.is_empty() => "banned",
        Ok(spec) if spec.banned_packages.is_empty() && input.diagnosis.bans.is_empty() => {
            "excluded"
        }
        _ => "banned or excluded",
    };
    let be = |count: usize| if count == 1 { "is" } else { "are" };
    let mut parts = Vec::new();
    if let Some((needs_verb, when)) = when {
        let count = worst.values().filter(|fix| scheduled(fix)).count();
        let verb = if needs_verb { be(count) } else { "will" };
        parts.push((count, format!("{verb} {when}")));
    }
    for (outlook, state) in [
        (Outlook::HeldUp, "held up"),
        (Outlook::Banned, withheld),
        (Outlook::HostManaged, "left to the hosts' own updaters"),
    ] {
        parts.push((count(outlook), format!("{} {state}", be(count(outlook)))));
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

/// Describes the installations from the `first` to the `last`. The flag is true if the text follows
/// `is` or `are`, and false if the text follows `will`.
fn installation((first, last): (Outlook, Outlook), input: &OverviewInput<'_>) -> (bool, String) {
    let default = UpdateManagerSpec::default();
    let spec = input.spec.unwrap_or(&default);
    let time = |at| spec.format_time(at, "%A %Y-%m-%d at %H:%M %Z");
    let last = if has_unaware_node(input) {
        Outlook::Later
    } else {
        last
    };

    let text = match (first, last) {
        (Outlook::Now, _) if can_be_delayed(input) => {
            return (true, "due now but can be delayed".to_owned());
        }
        (Outlook::At(first), _) if can_be_delayed(input) => {
            return (true, format!("due on {} but can be delayed", time(first)));
        }
        (Outlook::Now, Outlook::At(last)) => {
            return (true, format!("being installed, the last on {}", time(last)));
        }
        (Outlook::Now, _) => return (true, "being installed".to_owned()),
        (Outlook::At(first), Outlook::At(last)) if time(first) == time(last) => {
            format!("on {}", time(first))
        }
        (Outlook::At(first), Outlook::At(last)) => {
            format!("between {} and {}", time(first), time(last))
        }
        (Outlook::At(first), _) => format!("starting on {}", time(first)),
        _ => "after earlier node groups or clusters".to_owned(),
    };
    (false, format!("be installed {text}"))
}
