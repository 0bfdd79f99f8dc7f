//! Formats the update status of the nodes. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use config::compact_table;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use updates_api::api::{
    DiagnosisStatus, Finding, ItemsStatus, NODES_AVAILABLE, NodeStatus, NodeUpdateSpec,
    NodeUpdateStatus, Overview, Reason, Rollback, RollbackOutcome, State, Suspect, TrialBoot,
    TrialBootState, Tristate, UpdateManagerSpec, UpdateManagerStatus, describe_versions,
};
use updates_api::time_format::TIME_FORMAT;

use super::group_view;
use super::stored::{Reports, StoredManager};
use super::windows::describe_window_state;

/// The state from which `smartup updates status` prints its table.
#[derive(Debug, Clone, Copy)]
pub struct StatusView<'a> {
    pub manager: &'a StoredManager,
    pub reports: &'a Reports,
    /// False if no controller keeps the status of the `UpdateManager` up to date.
    pub has_controller: bool,
    /// The time of the API server, because the clock of this machine may be wrong.
    pub now: Timestamp,
}

/// Formats the verdict, a table with a row for each node, and the causes that hold up updates. Lasting
/// conditions that hold up nothing belong to `smartup doctor`.
pub fn format_status(view: StatusView<'_>) -> String {
    let StatusView {
        manager,
        reports,
        now,
        ..
    } = view;
    let spec = &manager.spec.valid;
    let empty = UpdateManagerStatus::default();
    let status = manager.status().unwrap_or(&empty);
    let overview = if view.has_controller {
        status.overview.clone()
    } else {
        Some(Overview::without_controller(
            status.overview.clone(),
            Time(now),
        ))
    };
    let findings = overview.as_ref().map_or(&[][..], |o| &o.findings);

    let headline = match (manager.status(), &overview) {
        (Err(e), _) => format!(
            "The status of the nodes is unknown: {}",
            e.chain_with_hint()
        ),
        (Ok(_), None) => "The operator has not reported any node status yet.".to_owned(),
        (Ok(_), Some(overview)) => overview.headline(),
    };

    let mut notes = Vec::new();
    if view.has_controller
        && let Some(overview) = overview.as_ref()
    {
        // A finding without a reason is a notice, such as a newer k3s.
        let causes = findings
            .iter()
            .filter(|f| f.needs_action || f.reason.is_some());
        notes.extend(causes.map(|finding| overview.describe(finding)));
        notes.extend(describe_waits(&status.nodes, findings));
    }
    notes.extend(describe_unreported(
        manager,
        &status.rollout_statuses.diagnosis,
        findings,
        now,
    ));
    let has_effect = findings
        .iter()
        .any(|f| f.reason == Some(Reason::ClusterUnhealthy));
    let conditions = status
        .conditions
        .iter()
        .filter(|c| !has_effect || c.type_ != NODES_AVAILABLE);
    notes.extend(conditions.filter_map(unmet_condition));
    notes.extend(describe_progress(reports));
    notes.extend(describe_host_needs(reports));
    let invalid = manager.spec.invalid_windows();
    notes.extend(
        invalid
            .iter()
            .map(|window| format!("Invalid maintenance window: {window}")),
    );
    notes.extend(closing_line(&status.nodes, findings, view));

    let sections = [
        Some(headline),
        nodes_table(&status.nodes, findings, view),
        group_view::groups_table(&spec.groups, status, now),
        (!notes.is_empty()).then(|| notes.join("\n")),
    ];
    let sections: Vec<_> = sections.into_iter().flatten().collect();
    sections.join("\n\n")
}

/// Returns the only line that follows the table of a healthy cluster.
fn closing_line(
    nodes: &[NodeStatus],
    findings: &[Finding],
    view: StatusView<'_>,
) -> Option<String> {
    let lacks_fixes = nodes.iter().any(|node| node.missing_fixes.is_some());
    let describe_remedy = |reason: &Reason, node: &str| match reason {
        Reason::WindowClosed | Reason::WaitingForStageDelay if lacks_fixes => {
            "To install the fixes now, run `smartup updates run --all --security`.".to_owned()
        }
        _ => reason.remedy(node),
    };

    let mut sentences = Vec::new();
    if nodes.iter().all(|node| node.next_update.is_none()) {
        sentences.extend(describe_window_state(&view.manager.spec, view.now));
    } else if view.has_controller {
        sentences.extend(nodes.iter().find_map(|node| {
            let reason = shown_reason(node, findings)?;
            (is_routine(reason) && *reason != Reason::HostManaged)
                .then(|| describe_remedy(reason, &node.id))
        }));
    }

    if lacks_fixes {
        sentences.push("To list the missing fixes, run `smartup updates report`.".to_owned());
    }
    (!sentences.is_empty()).then(|| sentences.join(" "))
}

/// Returns true for the reasons that need no explanation in a healthy cluster.
fn is_routine(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::WindowClosed
            | Reason::WaitingForStageDelay
            | Reason::WaitingForCanary
            | Reason::Queued
            | Reason::Updating
            | Reason::HostManaged
    )
}

/// Returns the status of the packages, or else of the live patches, unless both are up to date.
fn pending_items(node: &NodeStatus) -> Option<&ItemsStatus> {
    node.items().find(|items| items.status != State::UpToDate)
}

/// Returns the reason that the table shows for a node, or `None` if the node is up to date. A node that
/// is down keeps its last status until its report is outdated.
fn shown_reason<'a>(node: &'a NodeStatus, findings: &'a [Finding]) -> Option<&'a Reason> {
    let urgent = findings
        .iter()
        .filter(|f| f.nodes.contains(&node.id))
        .find(|f| {
            f.needs_action
                || matches!(
                    f.reason,
                    Some(Reason::NodeNotReady | Reason::ClusterUnhealthy)
                )
        });
    urgent.map_or_else(
        || pending_items(node)?.reason.as_ref(),
        |f| f.reason.as_ref(),
    )
}

fn nodes_table(nodes: &[NodeStatus], findings: &[Finding], view: StatusView<'_>) -> Option<String> {
    let row = |node: &NodeStatus| {
        let update = report_of(&node.id, view.reports).and_then(|r| r.0.transaction.as_ref());
        let status = match (shown_reason(node, findings), update) {
            _ if !view.has_controller => State::Unknown.to_string(),
            (Some(Reason::Updating), Some(update)) => update.describe_state().to_owned(),
            (Some(reason), _) => reason.to_string(),
            (None, _) => pending_items(node)
                .map_or(&State::UpToDate, |i| &i.status)
                .to_string(),
        };

        let time = |at: Option<&Time>| {
            if !view.has_controller {
                return None;
            }
            Some(view.manager.spec.valid.format_time(at?.0, TIME_FORMAT))
        };
        let count = |count: Option<u32>| count.map(|count| count.to_string());
        let cells = [
            count(node.missing_fixes),
            count(node.rpm_packages.number_of_packages_to_update),
            time(node.next_update.as_ref()),
            time(node.watched_until.as_ref()),
            node.group.as_ref().map(ToString::to_string),
        ];
        let cells = cells.map(|cell| cell.unwrap_or_else(|| "-".into()));
        [node.id.clone(), status].into_iter().chain(cells).collect()
    };

    let head = [
        "node",
        "status",
        "missing fixes",
        "all updates",
        "next update",
        "watched until",
        "group",
    ];
    (!nodes.is_empty()).then(|| compact_table(&head, nodes.iter().map(row).collect()))
}

/// Explains each unusual reason in the table that no finding explains.
fn describe_waits(nodes: &[NodeStatus], findings: &[Finding]) -> Vec<String> {
    let mut explained: BTreeSet<_> = findings.iter().filter_map(|f| f.reason.as_ref()).collect();

    let waits = nodes.iter().filter_map(|node| {
        let reason = shown_reason(node, findings)?;
        (!is_routine(reason) && explained.insert(reason))
            .then(|| format!("{reason}: {}. {}", reason.clause(), reason.remedy(&node.id)))
    });
    waits.collect()
}

/// Describes an invalid spec, a suspension, the bans and the suspects, unless the `findings` already
/// report them. Those findings are missing while no controller runs.
fn describe_unreported(
    manager: &StoredManager,
    diagnosis: &DiagnosisStatus,
    findings: &[Finding],
    now: Timestamp,
) -> Vec<String> {
    let spec = &manager.spec.valid;
    let end = spec
        .suspension_end()
        .map(|end| spec.format_time(end, TIME_FORMAT));
    let until = end.map_or_default(|end| format!(" until {end}"));

    let banned: Vec<_> = spec
        .banned_versions(&diagnosis.bans)
        .iter()
        .map(ToString::to_string)
        .collect();
    let suspects: Vec<_> = diagnosis.suspects.iter().map(Suspect::describe).collect();

    let invalid = manager.spec.error.as_ref();
    let lines = [
        (
            Reason::InvalidSpec,
            invalid.map(|error| format!("Invalid UpdateManager: {error}")),
        ),
        (
            Reason::ManuallySuspended,
            spec.is_suspended(now)
                .then(|| format!("Updates are suspended for the cluster{until}.")),
        ),
        (
            Reason::Suspect,
            (!suspects.is_empty()).then(|| suspects.join("\n")),
        ),
        (
            Reason::Banned,
            (!banned.is_empty())
                .then(|| format!("Banned: {}.", config::shorten_list(&banned, 5, ", "))),
        ),
    ];
    let is_reported = |reason: &Reason| findings.iter().any(|f| f.reason.as_ref() == Some(reason));
    lines
        .into_iter()
        .filter(|(reason, _)| !is_reported(reason))
        .filter_map(|(_, line)| line)
        .collect()
}

/// The spec and the status of a valid `NodeUpdate` whose update agent has reported.
type Reported<'r> = (&'r NodeUpdateSpec, &'r NodeUpdateStatus);

fn report_of<'r>(node: &str, reports: &'r Reports) -> Option<Reported<'r>> {
    let update = reports.get(node)?.as_ref().ok()?;
    Some((&update.spec, update.status.as_ref()?))
}

fn all_reported(reports: &Reports) -> impl Iterator<Item = (&str, Reported<'_>)> {
    reports
        .keys()
        .filter_map(|node| Some((node.as_str(), report_of(node, reports)?)))
}

/// Describes the failures and waits of the updates in progress, and the deferred reboots.
fn describe_progress(reports: &Reports) -> Vec<String> {
    let mut lines = Vec::new();
    for (node, (spec, status)) in all_reported(reports) {
        let transaction = spec.transaction.as_ref();
        // A finding describes a `Broken` node.
        let active = transaction.filter(|t| !t.is_broken());
        if let Some(failure) = active.and_then(|t| t.failure.as_ref()) {
            lines.push(format!(
                "On {node}: the update did not succeed: {}: {}",
                failure.reason, failure.message
            ));
        }
        lines.extend(describe_recovery(spec, status).map(|line| format!("On {node}: {line}")));
        let trial_boot = status
            .boot
            .as_ref()
            .and_then(|boot| boot.trial_boot.as_ref());
        if let Some(reason) =
            trial_boot.and_then(|trial_boot| trial_boot.fallback_postponed.as_ref())
        {
            lines.push(format!(
                "On {node}: the return to the previous kernel is postponed: {reason}"
            ));
        }
        if let Some(error) = &status.guard_error {
            lines.push(format!(
                "On {node}: the host cannot roll back without the controller: {error}"
            ));
        }
        if let Some(wait) = active.and_then(|t| t.waiting_for.as_ref()) {
            lines.push(format!("On {node}: the update is waiting: {wait}"));
        }
        if let Some(period) = spec
            .evidence
            .iter()
            .rfind(|period| !period.versions.is_empty())
            && period.owes_boot
            && status.reboot.needed == Tristate::Yes
        {
            lines.push(format!(
                "On {node}: the host must reboot to complete {}",
                describe_versions(&period.versions)
            ));
        }
    }

    lines
}

/// Describes the trial boot and the rollback of a node.
fn describe_recovery(
    spec: &NodeUpdateSpec,
    status: &NodeUpdateStatus,
) -> impl Iterator<Item = String> {
    let trial_boot = status
        .boot
        .as_ref()
        .and_then(|boot| boot.trial_boot.as_ref());
    let trial_boot = trial_boot.map(|TrialBoot { kernel, state, .. }| {
        let state = match state {
            TrialBootState::Armed => "boots on trial next",
            TrialBootState::Running | TrialBootState::Disarmed => "is running on trial",
            TrialBootState::BootFailed => "failed to boot, so the previous kernel is running",
            TrialBootState::Unconfirmed => "was not confirmed, so the previous kernel is running",
        };
        format!("kernel {kernel} {state}")
    });

    let rollback = if let Some(transaction) = &spec.transaction {
        transaction.rollback().as_ref().map(Rollback::describe)
    } else {
        let last = status.history.first().and_then(|run| run.rollback.as_ref());
        last.filter(|rollback| rollback.outcome == RollbackOutcome::Succeeded)
            .map(|rollback| format!("an update was {}", rollback.describe()))
    };
    trial_boot.into_iter().chain(rollback)
}

/// Describes the unreadable reports and the blocked reboots. Each problem is one line that lists all
/// affected nodes.
fn describe_host_needs(reports: &Reports) -> Vec<String> {
    let mut needs = BTreeMap::<String, Vec<&str>>::new();
    for (node, update) in reports {
        if let Err(error) = update {
            needs.entry(error.clone()).or_default().push(node);
        }
    }

    for (node, (_, report)) in all_reported(reports) {
        // A finding describes a blocker that holds up a reboot.
        if let Some(blocker) = &report.reboot.blocked_by
            && report.reboot.needed != Tristate::Yes
        {
            let need = format!("reboots are blocked: {blocker}");
            needs.entry(need).or_default().push(node);
        }
    }

    needs
        .into_iter()
        .map(|(need, nodes)| format!("On {}: {need}", nodes.join(", ")))
        .collect()
}

/// Describes the reason that would block an update of `node` that a user requests now. Maintenance
/// windows, downloads, the queue and the retry backoff do not count as blocking.
pub(super) fn current_obstacle(
    spec: &UpdateManagerSpec,
    node: Option<&NodeStatus>,
) -> Option<String> {
    if spec.is_suspended(Timestamp::now()) {
        return Some("updates are suspended for the cluster".into());
    }

    let Some(items) = pending_items(node?) else {
        return Some("the node has no updates that are ready to install".into());
    };
    let reason = items.reason.as_ref()?;
    let is_backoff = reason.is_failure() && items.until.is_some();
    let is_wait = matches!(
        reason,
        Reason::WindowClosed | Reason::Queued | Reason::WaitingForCanary
    );
    (!is_backoff && !is_wait).then(|| reason.clause())
}

/// Describes a condition that is not `True`, unless the findings have the same information.
fn unmet_condition(condition: &Condition) -> Option<String> {
    let summary = match (condition.type_.as_str(), condition.status.as_str()) {
        (_, "True") => return None,
        (NODES_AVAILABLE, _) => "Effect on other nodes",
        (updates_api::api::ALL_NODES_LISTED, _) => "The node list is incomplete",
        (updates_api::api::NOTIFICATIONS_DELIVERED, _) => {
            "Notifications are failing (after a fix, run `smartup updates test-notification`)"
        }
        // For a condition of a later version, it is unknown whether `False` indicates a problem.
        _ => return None,
    };
    Some(format!("{summary}: {}", condition.message))
}

#[cfg(test)]
mod tests;
