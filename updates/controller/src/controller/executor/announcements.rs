//! Decides which notification is due. This module does no I/O.
//!
//! A ban and a finding that needs an administrator are announced at once. Everything else is part of
//! one summary after each maintenance window, and after a rollback outside a window. A summary is sent
//! at least weekly, so that silence means that the operator is down.

mod impact;

use std::collections::{BTreeMap, BTreeSet};

use config::{pluralize, shorten_list, shorten_partial_list};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Change, Finding, Notified, Overview, Reason, RollbackOutcome, UpdateManagerSpec, UpdateRun,
};
use updates_api::{WindowGate, window_gate};
use updates_planner::node_status::whole_seconds;

use super::notify::{Importance, Message, Notification};
use crate::controller::observed::ObservedCluster;

/// The longest time for which a summary waits for the updates that outlast their window. The default
/// timeouts of a drain, an installation and a reboot add up to less.
const MAX_SUMMARY_DELAY: SignedDuration = SignedDuration::from_hours(2);
/// The time after which a summary is sent even without news.
const SUMMARY_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The time between two weekly windows when daylight saving time ends.
const LONGEST_WEEK: SignedDuration = SignedDuration::from_hours(7 * 24 + 1);
/// The value of `{{ event }}` for a finding that needs an administrator.
pub(super) const ACTION_EVENT: &str = "action";
const SECONDS_PER_DAY: i64 = 24 * 3600;
/// The maximum number of nodes or packages that a notification names.
const MAX_LISTED: usize = 8;
/// The maximum number of different installations that a summary describes.
const MAX_GROUPS: usize = 3;

/// Limits the notifications about findings, whose causes a node can make up. The notifications of a day
/// start after at least 0, 1, 3, 7, … minutes, so there are at most 11.
#[derive(Debug, Default)]
pub(super) struct ActionLimit {
    first_at: Timestamp,
    count: u32,
}

impl ActionLimit {
    /// Returns true, and counts a notification, if the limit permits a notification at `now`.
    pub(super) fn admit(&mut self, now: Timestamp) -> bool {
        if now.duration_since(self.first_at).as_secs() >= SECONDS_PER_DAY {
            (self.first_at, self.count) = (now, 0);
        }

        let is_allowed = now.duration_since(self.first_at).as_mins() + 1 >= 1 << self.count;
        self.count += u32::from(is_allowed);
        is_allowed
    }
}

/// Returns the notification that is due, if any, and the record to store after its delivery.
pub(super) fn due(
    cluster: &ObservedCluster,
    overview: &Overview,
    notified: Option<&Notified>,
    now: Timestamp,
) -> (Option<Notification>, Notified) {
    let stamp = whole_seconds(now).unwrap_or(Time(now));
    let before = notified.cloned().unwrap_or_else(|| Notified {
        summary_at: stamp.clone(),
        sent_at: stamp.clone(),
        ban_at: stamp.clone(),
        findings: Vec::new(),
    });

    let manager = cluster.manager.as_deref();
    let bans = manager
        .iter()
        .flat_map(|manager| &manager.status.rollout_statuses.diagnosis.bans);
    let last_ban = bans.map(|ban| ban.at.clone()).max();
    let is_banned_after = |at: &Time| last_ban.as_ref().is_some_and(|ban| ban > at);

    // An attempt hides the findings of its node, which return if the attempt fails.
    let is_busy = cluster.updates.values().any(|update| {
        update
            .spec
            .transaction
            .as_ref()
            .is_some_and(|t| !t.is_broken())
    });
    let mut keys: BTreeSet<_> = overview.findings.iter().flat_map(keys_of).collect();
    let has_new_finding = keys.iter().any(|key| !before.findings.contains(key));
    if is_busy {
        keys.extend(before.findings.iter().cloned());
    }

    let default = UpdateManagerSpec::default();
    let spec = manager
        .and_then(|manager| manager.spec.as_ref().ok())
        .unwrap_or(&default);
    let sent_at = before.sent_at.0;
    let is_within_week = |at: Timestamp| at.duration_since(sent_at) <= LONGEST_WEEK;
    let scheduled = summary_time(spec, before.summary_at.0);
    let waited = if is_within_week(scheduled) {
        now.duration_since(scheduled)
    } else {
        now.duration_since(sent_at) - SUMMARY_INTERVAL
    };
    let informed_at = (&before.summary_at).max(&before.ban_at);
    let is_due = !waited.is_negative() || is_outdated(cluster, spec, informed_at, now);
    let is_summary = is_due && (!is_busy || waited >= MAX_SUMMARY_DELAY);

    let mut lines = Vec::new();
    if is_summary {
        // The ban explains the failed attempts of its search.
        let has_ban = is_banned_after(&before.summary_at);
        lines = describe_runs(cluster, (before.summary_at.0, stamp.0), has_ban);
    }
    let has_news = !lines.is_empty() || overview.due_fixes > 0 || overview.next_action().is_some();
    // A summary without news is left to a later window of the same week.
    let has_summary = is_summary && (has_news || !is_within_week(summary_time(spec, stamp.0)));

    let event = match () {
        () if has_summary => Some("summary"),
        () if is_banned_after(&before.ban_at) => Some("ban"),
        () if has_new_finding => Some(ACTION_EVENT),
        () => None,
    };
    let ban_from = if is_summary {
        &before.summary_at
    } else {
        &before.ban_at
    };
    let is_relevant = |finding: &&Finding| match finding.reason {
        // The verdict mentions a banned fix that a node lacks.
        Some(Reason::Banned) => {
            finding.needs_action || is_banned_after(ban_from) || !finding.nodes.is_empty()
        }
        Some(Reason::ClusterUnhealthy) => true,
        _ => is_summary || finding.needs_action,
    };
    let is_known = |finding: &&Finding| {
        !(finding.reason == Some(Reason::Banned) && is_banned_after(ban_from))
            && keys_of(finding)
                .iter()
                .all(|key| before.findings.contains(key))
    };
    let mut findings: Vec<_> = overview.findings.iter().filter(is_relevant).collect();
    findings.sort_by_key(is_known);

    let notification = event.map(|event| Notification {
        event,
        cluster: overview.cluster.clone(),
        message: compose(overview, &lines, &findings),
    });
    let after = Notified {
        sent_at: if has_summary {
            stamp.clone()
        } else {
            before.sent_at
        },
        summary_at: if is_summary { stamp } else { before.summary_at },
        ban_at: last_ban.into_iter().fold(before.ban_at, Ord::max),
        findings: keys.into_iter().collect(),
    };
    (notification, after)
}

fn compose(overview: &Overview, runs: &[String], findings: &[&Finding]) -> Message {
    let mut message = Message::default();
    message.push(Importance::Essential, &overview.headline());
    for line in runs {
        message.push(Importance::Detail, line);
    }
    for finding in findings {
        let importance = match finding.reason {
            Some(Reason::Banned) => Importance::Essential,
            _ if finding.needs_action => Importance::NeedsAction,
            _ => Importance::Detail,
        };
        message.push(importance, &overview.describe(finding));
    }

    let footer = "For the current state, run `smartup updates status`.";
    message.push(Importance::Essential, footer);
    message
}

/// Returns the keys under which a finding is announced, which are none if no announcement is needed.
/// A cause that tends to affect all nodes has one key, so that the cause sends one notification.
pub(in crate::controller) fn keys_of(finding: &Finding) -> Vec<String> {
    match &finding.reason {
        // The administrator has chosen the suspension.
        Some(Reason::ManuallySuspended) => Vec::new(),
        _ if !finding.needs_action => Vec::new(),
        Some(Reason::Suspect) | None => vec![finding.remedy.clone()],
        Some(
            reason @ (Reason::Broken
            | Reason::NodeNotReady
            | Reason::PodDisruptionBudget
            | Reason::InvalidSpec),
        ) if !finding.nodes.is_empty() => {
            let more = finding
                .more_nodes
                .checked_ilog2()
                .map(|log| format!("+{log}"));
            finding
                .nodes
                .iter()
                .cloned()
                .chain(more)
                .map(|node| format!("{reason}/{node}"))
                .collect()
        }
        Some(reason) => vec![reason.to_string()],
    }
}

/// Returns true if no window is open, and a node has rolled back automatically since `last`. The notification of
/// that time can have announced fixes that the node now lacks until the next window.
fn is_outdated(
    cluster: &ObservedCluster,
    spec: &UpdateManagerSpec,
    last: &Time,
    now: Timestamp,
) -> bool {
    let (earlier, later): (Vec<_>, Vec<_>) = cluster
        .updates
        .values()
        .flat_map(|update| &update.spec.evidence)
        .filter(|period| {
            period.change == Change::Rollback
                && (0..SECONDS_PER_DAY).contains(&now.duration_since(period.since.0).as_secs())
        })
        .partition(|period| period.since <= *last);

    // The other nodes of a fleet can follow with the same rollback.
    let announced: BTreeSet<_> = earlier.iter().flat_map(|period| &period.versions).collect();
    let has_rollback = later
        .iter()
        .flat_map(|period| &period.versions)
        .any(|version| !announced.contains(version));

    let windows: Vec<_> = spec.all_windows().cloned().collect();
    has_rollback
        && matches!(
            window_gate(&windows, &spec.blackouts, now),
            WindowGate::Closed(_)
        )
}

/// Returns the end of the first maintenance window after `last`. Without such a window, returns the
/// next midnight in UTC.
fn summary_time(spec: &UpdateManagerSpec, last: Timestamp) -> Timestamp {
    let windows: Vec<_> = spec.all_windows().cloned().collect();
    let gate = |at| window_gate(&windows, &spec.blackouts, at);
    let start = match gate(last) {
        WindowGate::Closed(Some(opens)) => opens,
        _ => last,
    };

    if let WindowGate::Open(end) = gate(start) {
        return end;
    }
    let midnight = (start.as_second().div_euclid(SECONDS_PER_DAY) + 1) * SECONDS_PER_DAY;
    Timestamp::from_second(midnight).unwrap_or(Timestamp::MAX)
}

/// Describes the updates that finished after `from` and until `to`.
fn describe_runs(
    cluster: &ObservedCluster,
    (from, to): (Timestamp, Timestamp),
    has_ban: bool,
) -> Vec<String> {
    let runs = cluster.reports().flat_map(|(node, report)| {
        report
            .history
            .iter()
            .filter(|run| from < run.finished_at.0 && run.finished_at.0 <= to)
            .map(move |run| (node, run))
    });
    let mut runs: Vec<_> = runs.collect();
    let interrupted = impact::describe_interruptions(&runs);
    runs.retain(|(_, run)| run.operation.is_none());
    let nodes_with = |is_match: fn(&UpdateRun) -> bool| {
        let matching: BTreeSet<_> = runs
            .iter()
            .filter(|(_, run)| is_match(run))
            .map(|(node, _)| *node)
            .collect();
        let nodes = Vec::from_iter(matching);
        (!nodes.is_empty()).then(|| shorten_list(&nodes, MAX_LISTED, ", "))
    };

    let rebooted = impact::describe_reboots(&runs);
    let installed = describe_installations(cluster, &runs);
    let rebooted = rebooted.or(installed.as_ref().map(|_| "No node was rebooted.".into()));

    let failed = if has_ban {
        None
    } else {
        nodes_with(|run| run.failure.as_ref().is_some_and(|f| f.reason.is_failure())).map(|nodes| {
            format!("An attempt failed on {nodes}. For details, run `smartup updates history`.")
        })
    };
    let unverified = nodes_with(|run| run.skipped_checks.is_some()).map(|nodes| {
        format!("Some health checks could not verify the update of {nodes}. Run `smartup doctor`.")
    });

    let unprotected = nodes_with(|run| run.without_rollback.is_some()).map(|nodes| {
        format!("Some packages were installed without a rollback on {nodes}. For details, run `smartup updates history`.")
    });

    let ineffective = runs.iter().find_map(|(node, run)| {
        let rollback = run
            .rollback
            .as_ref()
            .filter(|rollback| rollback.outcome == RollbackOutcome::Ineffective)?;
        Some(format!("On {node}, {:.400}.", rollback.describe()))
    });

    // A rollback after the end of its update is an operation of its own.
    let has_rolled_back = |run: &UpdateRun| {
        let rollback = run.rollback.as_ref();
        from < run.finished_at.0
            && run.finished_at.0 <= to
            && rollback.is_some_and(|rollback| rollback.outcome != RollbackOutcome::Impossible)
    };
    let nodes: Vec<_> = cluster
        .reports()
        .filter(|(_, report)| report.history.iter().any(has_rolled_back))
        .map(|(node, _)| node)
        .collect();
    let rolled_back = (!nodes.is_empty()).then(|| {
        let nodes = shorten_list(&nodes, MAX_LISTED, ", ");
        format!("Rolled back an update on {nodes}.")
    });

    [
        installed,
        unprotected,
        rolled_back,
        rebooted,
        failed,
        ineffective,
        unverified,
    ]
    .into_iter()
    .flatten()
    .chain(interrupted)
    .map(|line| line.replace(char::is_control, " "))
    .collect()
}

/// Names the packages that succeeded, with one sentence for all nodes that have installed the same.
fn describe_installations(
    cluster: &ObservedCluster,
    runs: &[(&str, &UpdateRun)],
) -> Option<String> {
    // A drain or a reboot can be held after the installation. The host then has a record for the rollback.
    let has_installed = |node: &str, run: &UpdateRun| {
        let report = cluster.updates.get(node).and_then(|u| u.status.as_ref());
        let mut records = report.into_iter().flat_map(|report| &report.rollbacks);
        run.failure.as_ref().is_none_or(|failure| {
            failure.reason.leaves_update_installed()
                && !failure.reason.is_harmful()
                && records.any(|r| r.transaction == run.transaction)
        })
    };

    let mut by_node = BTreeMap::<_, (u32, BTreeSet<_>, u32)>::new();
    for (node, run) in runs.iter().filter(|(node, run)| has_installed(node, run)) {
        let (count, names, omitted) = by_node.entry(*node).or_default();
        *count = count
            .saturating_add(run.packages)
            .saturating_add(run.patches);
        names.extend(&run.package_names);
        *omitted = omitted.saturating_add(run.omitted_package_names.unwrap_or_default());
    }

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (node, installed) in by_node.into_iter().filter(|(_, (count, ..))| *count > 0) {
        groups.entry(installed).or_default().push(node);
    }

    let sentences = groups
        .into_iter()
        .rev()
        .map(|((count, names, omitted), nodes)| {
            let names = if names.is_empty() {
                String::new()
            } else {
                let names = shorten_partial_list(&Vec::from_iter(names), omitted, MAX_LISTED, ", ");
                format!(": {names:.400}")
            };
            let nodes = shorten_list(&nodes, MAX_LISTED, ", ");
            format!(
                "Installed {} on {nodes}{names}.",
                pluralize(count, "update")
            )
        });
    let sentences: Vec<_> = sentences.collect();
    (!sentences.is_empty()).then(|| shorten_list(&sentences, MAX_GROUPS, " "))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn findings_cause_at_most_eleven_notifications_in_a_day() {
        let (mut limit, start) = (
            ActionLimit::default(),
            Timestamp::constant(1_799_323_200, 0),
        );
        let minutes =
            (0..=24 * 60).filter(|at| limit.admit(start + SignedDuration::from_mins(*at)));
        assert_eq!(
            minutes.collect::<Vec<_>>(),
            [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 1440]
        );
    }

    #[test]
    fn a_ban_survives_many_long_findings() {
        let since = Time(Timestamp::UNIX_EPOCH);
        let mut overview = Overview::without_controller(None, since);
        let finding = |reason: Reason, message: String| Finding {
            reason: Some(reason),
            message,
            ..overview.findings[0].clone()
        };
        let mut findings = vec![finding(Reason::Deferred, "mirror ".repeat(85)); 12];
        findings.push(finding(Reason::Banned, "openssl=2".into()));
        overview.findings = findings;

        let findings = Vec::from_iter(&overview.findings);
        let text = compose(&overview, &["Rebooted h1.".into()], &findings).text(2000);
        assert!(text.len() <= 2000, "{text}");
        assert!(text.starts_with(&overview.headline()), "{text}");
        assert!(text.contains("\nBanned: openssl=2.\n"), "{text}");
    }

    #[test]
    fn a_summary_counts_the_packages_that_the_history_omits() {
        let at = "2026-11-21T01:00:00Z";
        let mut run: UpdateRun = from_value(json!({
            "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at,
            "packages": 2000, "patches": 0, "rebooted": false,
        }))
        .unwrap();
        let packages: Vec<_> = (0..2000)
            .map(|n| format!("lib{n:04}=1").parse().unwrap())
            .collect();
        run.set_package_names(packages.iter());
        let cluster = ObservedCluster {
            manager: None,
            nodes: BTreeMap::new(),
            updates: BTreeMap::new(),
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
        };

        assert_eq!(
            describe_installations(&cluster, &[("h1", &run)]).unwrap(),
            "Installed 2000 updates on h1: lib0000, lib0001, lib0002, lib0003, lib0004, lib0005, \
             lib0006, lib0007 and 1992 more."
        );
    }

    #[test]
    fn a_summary_is_due_at_the_end_of_each_window_or_day() {
        let sunday = json!([{ "schedule": "0 1 * * 0", "duration": "4h" }]);
        let always = json!([{ "schedule": "0 * * * *", "duration": "2h" }]);
        let blackout = json!([{ "from": "2026-11-20", "to": "2026-11-25" }]);

        for (spec, last, expected) in [
            (json!({}), "2026-11-18T12:00:00Z", "2026-11-19T00:00:00Z"),
            (json!({}), "2026-11-19T00:00:00Z", "2026-11-20T00:00:00Z"),
            (
                json!({ "maintenanceWindows": sunday }),
                "2026-11-18T12:00:00Z",
                "2026-11-22T05:00:00Z",
            ),
            (
                json!({ "maintenanceWindows": sunday }),
                "2026-11-22T05:00:00Z",
                "2026-11-29T05:00:00Z",
            ),
            (
                json!({ "groups": [{ "name": "a", "maintenanceWindows": sunday }] }),
                "2026-11-22T02:00:00Z",
                "2026-11-22T05:00:00Z",
            ),
            (
                json!({ "maintenanceWindows": sunday, "blackouts": blackout }),
                "2026-11-18T12:00:00Z",
                "2026-11-29T05:00:00Z",
            ),
            (
                json!({ "maintenanceWindows": always }),
                "2026-11-18T12:00:00Z",
                "2026-11-19T12:00:00Z",
            ),
        ] {
            let time = summary_time(&from_value(spec.clone()).unwrap(), last.parse().unwrap());
            assert_eq!(time.to_string(), expected, "{spec} after {last}");
        }
    }
}
