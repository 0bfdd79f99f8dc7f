//! Combines the assessments of all nodes into the verdict on the cluster.

mod verdict;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use updates_api::Notice;
use updates_api::api::{
    Ban, DiagnosisStatus, Finding, Overview, Reason, UpdateManagerSpec, Version,
};

use crate::node_status::{Cause, FixStatus, NodeAssessment, whole_seconds};

/// The maximum number of findings, which bounds the size of the status and of a notification.
const MAX_FINDINGS: usize = 20;
/// The maximum number of nodes or versions that a finding names.
const MAX_NAMES: usize = 5;

#[derive(Debug)]
pub struct OverviewInput<'a> {
    pub cluster: &'a str,
    /// The spec of the `UpdateManager`, or the reason why the spec is invalid.
    pub spec: Result<&'a UpdateManagerSpec, &'a str>,
    pub nodes: &'a BTreeMap<String, NodeAssessment>,
    /// The suspects and the automatic bans of the cluster.
    pub diagnosis: &'a DiagnosisStatus,
    pub causes: Vec<Cause>,
    /// The notices, of which some limit what the verdict covers.
    pub notices: &'a [Notice],
    /// The findings of the previous overview, which have the start of each cause.
    pub before: &'a [Finding],
}

/// Returns the verdict on the cluster and its findings at `now`.
pub fn overview(input: &OverviewInput<'_>, now: Timestamp) -> Overview {
    let mut groups = BTreeMap::<_, (&Cause, Vec<&str>)>::new();
    for (name, node) in input.nodes {
        for cause in &node.causes {
            // A node that has just gone down must not share the grace period of another node.
            let age = cause.since.map(|since| now.duration_since(since));
            let is_late = age.zip(cause.grace_period).map(|(age, grace)| age >= grace);
            let key = (&cause.reason, &cause.message, &cause.remedy, is_late);
            let (first, nodes) = groups.entry(key).or_insert((cause, Vec::new()));
            nodes.extend((!cause.is_of_cluster).then_some(name.as_str()));
            if cause.grace_period.is_some() && first.grace_period.is_none() {
                *first = cause;
            }
        }
    }

    let mut of_cluster = cluster_causes(input);
    of_cluster.extend(unobserved_cause(input));
    let mut all: Vec<_> = of_cluster
        .iter()
        .map(|(cause, nodes)| (cause, nodes.clone()))
        .chain(groups.into_values())
        .map(|(cause, nodes)| (finding(cause, &nodes, input.before, now), cause))
        .collect();
    all.sort_by_key(|(finding, _)| (!finding.needs_action, rank(finding)));

    // A banned, suspect or overdue version always appears.
    let is_withheld = |f: &Finding| {
        matches!(
            f.reason,
            Some(Reason::Banned | Reason::Suspect | Reason::Overdue)
        )
    };
    let is_pending = input
        .nodes
        .values()
        .flat_map(|node| node.fixes.values())
        .any(|fix| *fix == FixStatus::HeldUp)
        || all.iter().any(|(_, cause)| cause.grace_period.is_some())
        || all.iter().any(|(_, cause)| {
            cause
                .reason
                .as_ref()
                .is_some_and(Reason::blocks_only_drains)
        })
        || !input.diagnosis.suspects.is_empty()
        || input.nodes.values().any(|node| node.recovers_by.is_some());
    let findings = all
        .into_iter()
        .map(|(finding, _)| finding)
        .enumerate()
        .filter(|(index, finding)| *index < MAX_FINDINGS || is_withheld(finding));
    let findings: Vec<_> = findings.map(|(_, finding)| finding).collect();

    let due: BTreeSet<_> = input.nodes.values().flat_map(|n| &n.due_fixes).collect();
    Overview {
        cluster: input.cluster.to_owned(),
        verdict: verdict::sentences(input, findings.first(), is_pending),
        due_fixes: u32::try_from(due.len()).unwrap_or(u32::MAX),
        findings,
    }
}

/// Orders the findings so that a cause precedes its consequences.
fn rank(finding: &Finding) -> u8 {
    match finding.reason {
        Some(Reason::InvalidSpec | Reason::HealthCheckFailed) => 0,
        Some(Reason::Broken) => 1,
        Some(Reason::NodeNotReady) => 2,
        Some(Reason::ClusterUnhealthy | Reason::Deferred) => 4,
        Some(Reason::ManuallySuspended | Reason::Banned) => 5,
        Some(Reason::Overdue) => 6,
        Some(_) => 3,
        None => 7,
    }
}

fn finding(cause: &Cause, nodes: &[&str], before: &[Finding], now: Timestamp) -> Finding {
    let is_same = |old: &&Finding| {
        let has_node = old.nodes.iter().any(|node| nodes.contains(&node.as_str()));
        old.reason == cause.reason && (has_node || old.nodes.is_empty() && nodes.is_empty())
    };
    let first_seen = before.iter().filter(is_same).map(|old| old.since.0).min();
    let since = cause.since.or(first_seen).unwrap_or(now);

    // An alarm lasts as long as its cause, even if the grace period grows.
    let mut alarms = before.iter().filter(is_same).filter(|old| old.needs_action);
    let has_called = alarms.any(|old| cause.since == Some(old.since.0));

    let listed: Vec<_> = nodes.iter().take(MAX_NAMES).copied().collect();
    let first = listed.first().copied().unwrap_or("NODE");
    let usual = || Some(cause.reason.as_ref()?.remedy(first));
    Finding {
        reason: cause.reason.clone(),
        more_nodes: u32::try_from(nodes.len() - listed.len()).unwrap_or(u32::MAX),
        nodes: listed.iter().map(|node| (*node).to_owned()).collect(),
        message: cause.message.clone(),
        lasts_until_attempt: cause.lasts_until_attempt,
        remedy: cause.remedy.clone().or_else(usual).unwrap_or_default(),
        since: whole_seconds(since).unwrap_or(Time(since)),
        needs_action: cause.grace_period.is_some_and(|grace| {
            grace.is_zero() || now.duration_since(since) >= grace || has_called
        }),
    }
}

/// Returns the causes that no single node has, each with the affected nodes.
fn cluster_causes<'a>(input: &OverviewInput<'a>) -> Vec<(Cause, Vec<&'a str>)> {
    let invalid = input
        .spec
        .err()
        .map(|error| Cause::new(Reason::InvalidSpec, error).needs_action(true));
    let suspects = input
        .diagnosis
        .suspects
        .iter()
        .take(MAX_FINDINGS)
        .map(|suspect| {
            let cause = Cause::new(Reason::Suspect, &suspect.describe_failure());
            // The failed update can still lead to a trial.
            if input.nodes.get(&suspect.node).is_some_and(|node| {
                node.recovers_by.is_some()
                    || suspect.needs_person()
                        && node
                            .updating_since
                            .is_some_and(|start| start <= suspect.failure.at.0)
            }) {
                return cause;
            }
            Cause {
                remedy: Some(format!("{}.", suspect.next_step)),
                ..cause.needs_action(suspect.needs_person())
            }
        });

    let causes = invalid
        .into_iter()
        .chain(suspects)
        .chain(input.causes.clone());
    causes
        .map(|cause| (cause, Vec::new()))
        .chain(bans(input))
        .collect()
}

/// Returns the cause from the last window if its nodes now wait for the next window.
fn unobserved_cause<'a>(input: &OverviewInput<'a>) -> Option<(Cause, Vec<&'a str>)> {
    let old = input
        .before
        .iter()
        .find(|old| old.needs_action && old.lasts_until_attempt)?;
    let is_waiting = |node: &&String| {
        let node = input
            .nodes
            .get(*node)
            .filter(|node| node.causes.iter().all(|c| c.reason != old.reason));
        node.is_some_and(|node| node.status().reason() == Some(&Reason::WindowClosed))
    };
    let nodes: Vec<_> = old
        .nodes
        .iter()
        .filter(is_waiting)
        .map(String::as_str)
        .collect();

    let cause = Cause {
        lasts_until_attempt: true,
        ..Cause::new(old.reason.clone(), &old.message).needs_action(true)
    };
    (!nodes.is_empty()).then_some((cause, nodes))
}

/// Returns the name of a package that both `ban` and another one of the `bans` have.
fn repeated_package<'a>(ban: &'a Ban, bans: &[Ban]) -> Option<&'a str> {
    let others = bans.iter().filter(|other| *other != ban);
    let others = others
        .flat_map(|other| &other.versions)
        .filter_map(Version::os_package);

    let mut packages = ban.versions.iter().filter_map(Version::os_package);
    let package = packages.find(|own| others.clone().any(|other| other.is_same_package(own)))?;
    Some(package.name())
}

/// Returns the banned versions and the excluded fixes, with the nodes that lack a fix for that reason.
fn bans<'a>(input: &OverviewInput<'a>) -> Option<(Cause, Vec<&'a str>)> {
    let spec = input.spec.ok()?;
    let (mut nodes, mut fixes) = (Vec::new(), BTreeSet::new());
    for (name, node) in input.nodes {
        let mut banned = node
            .fixes
            .iter()
            .filter(|fix| *fix.1 == FixStatus::Banned)
            .map(|(source, _)| source)
            .peekable();
        nodes.extend(banned.peek().map(|_| name.as_str()));
        fixes.extend(banned);
    }

    let ban_of = |version: &Version| {
        input
            .diagnosis
            .bans
            .iter()
            .find(|ban| ban.versions.contains(version))
    };
    let mut versions = Vec::from_iter(spec.banned_versions(&input.diagnosis.bans));
    versions.sort_by_cached_key(|version| Reverse(ban_of(version).map(|ban| ban.at.0)));
    let newest_ban = versions.first().and_then(ban_of);
    let versions: Vec<_> = versions.iter().map(ToString::to_string).collect();

    let Some(newest) = versions.first() else {
        let fixes = config::shorten_list(&Vec::from_iter(fixes), MAX_NAMES, ", ");
        let cause = Cause {
            remedy: Some("To install the fixes, remove the exclusion.".into()),
            ..Cause::new(
                Reason::Banned,
                &format!("`excludedPackages` withholds the fix of {fixes}"),
            )
        };
        return (!nodes.is_empty()).then_some((cause, nodes));
    };

    let mut message = config::shorten_list(&versions, MAX_NAMES, ", ");
    if let Some(Ban {
        node,
        message: reason,
        ..
    }) = newest_ban
    {
        let subject = if versions.len() == 1 { "It" } else { newest };
        message = format!("{message}. {subject} was tested on {node}: {reason}");
    }
    let next = match newest_ban {
        None => "The next version of the package is installed as usual.".to_owned(),
        Some(ban) => match repeated_package(ban, &input.diagnosis.bans) {
            Some(name) => format!(
                "An earlier version is also banned. To skip all further versions, add {name} to `excludedPackages`."
            ),
            None => "One node tries the next version of the package first.".to_owned(),
        },
    };
    let cause = Cause {
        remedy: Some(format!(
            "{next} To lift the ban, run `smartup updates unban {newest}`."
        )),
        ..Cause::new(Reason::Banned, &message)
    };
    Some((cause, nodes))
}

#[cfg(test)]
mod tests;
