//! Formats the update status of the nodes. This module performs no I/O.

use std::collections::BTreeMap;

use host::format_table;
use jiff::Zoned;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use updates_api::api::{
    CanaryStatus, ItemsStatus, NodeStatus, NodeUpdateSpec, NodeUpdateStatus, Reason, Rollback,
    RollbackOutcome, SPEC_VALID, State, Trial, TrialState, Tristate, UpdateListing,
    UpdateManagerSpec, UpdateManagerStatus,
};
use updates_api::{FixReport, PackageName, time_format};

use super::group_view;
use super::stored::{Reports, StoredManager};
use super::windows::WindowTimes;

/// Formats a table with a row for each node, followed by the cluster-wide update status.
pub fn format_status(manager: &StoredManager, reports: &Reports, now: &Zoned) -> String {
    let spec = &manager.spec.valid;
    let empty = UpdateManagerStatus::default();
    let status = manager.status().unwrap_or(&empty);
    let mut nodes = status.nodes.clone();
    for node in &mut nodes {
        correct_outdated(node, reports, now);
    }

    let common = &spec.maintenance_windows;
    let cluster_windows = WindowTimes::of(common, &manager.spec, now);
    let group_windows: Vec<_> = spec
        .groups
        .iter()
        .map(|(g, _)| {
            (
                Some(&g.name),
                WindowTimes::of(g.windows(common), &manager.spec, now),
            )
        })
        .collect();

    let mut text = vec![if let Err(e) = manager.status() {
        format!(
            "The status of the nodes is unknown: {}",
            e.chain_with_hint()
        )
    } else if nodes.is_empty() {
        "The operator has not reported any node status yet.".into()
    } else {
        let queue = update_queue(&nodes, reports);
        let rows = nodes
            .iter()
            .map(|node| {
                let group = group_windows.iter().find(|g| g.0 == node.group.as_ref());
                let windows = group.map_or(&cluster_windows, |(_, windows)| windows);
                node_row(node, reports, spec, &queue, windows)
            })
            .collect();
        format_table(
            &[
                "node",
                "stage",
                "kernel",
                "live patches",
                "packages",
                "last report",
                "next window",
                "reason",
            ],
            rows,
        )
    }];
    text.extend(group_view::groups_table(&spec.groups, status, now));

    text.push(String::new());
    if spec.is_suspended(now.timestamp()) {
        let end = spec.suspension_end();
        let end = end.map(|end| time_format::local_and_utc(end, now.time_zone()));
        let until = end.map(|end| format!(" until {end}")).unwrap_or_default();
        text.push(format!(
            "Updates are suspended for the cluster{until}. Run `smartup updates resume` to resume \
             updates."
        ));
    }

    text.extend(cluster_windows.describe_windows());
    text.extend(unreported_spec_error(manager, status));
    text.extend(status.conditions.iter().filter_map(unmet_condition));
    text.extend(describe_withheld(spec, &status.standings.canary));
    text.extend(describe_progress(&status.standings.canary, reports));
    text.extend(describe_host_needs(reports));
    text.extend(describe_unchecked(&nodes, reports, now));
    text.extend(missing_fixes_table(reports));
    text.join("\n")
}

/// Describes an invalid spec, unless a condition already reports the error.
fn unreported_spec_error(manager: &StoredManager, status: &UpdateManagerStatus) -> Option<String> {
    let error = manager.spec.error.as_ref()?;
    let mut conditions = status.conditions.iter();
    let is_reported = conditions.any(|c| c.type_ == SPEC_VALID && c.status != "True");
    (!is_reported).then(|| format!("Invalid UpdateManager: {error}"))
}

/// Replaces a stored state that the node's own report does not support. The stored status stays
/// unchanged while no controller is running.
fn correct_outdated(node: &mut NodeStatus, reports: &Reports, now: &Zoned) {
    if let Some(Err(_)) = reports.get(&node.id) {
        node.rpm_packages = ItemsStatus {
            status: State::Unknown,
            reason: None,
            until: None,
            number_of_packages_to_update: None,
        };
        node.ready_kernel = node.rpm_packages.clone();
    } else if let Some(listing) = listing_of(node, reports)
        && node.rpm_packages.status == State::UpToDate
    {
        let status = FixReport::of_listing(listing, now.timestamp()).status;
        node.rpm_packages.status = status.state();
        node.rpm_packages.reason = status.reason().cloned();
    }
}

/// The spec and the status of a valid `NodeUpdate` whose update agent has reported.
type Reported<'r> = (&'r NodeUpdateSpec, &'r NodeUpdateStatus);

fn report_of<'r>(node: &str, reports: &'r Reports) -> Option<Reported<'r>> {
    let update = reports.get(node)?.as_ref().ok()?;
    Some((&update.spec, update.status.as_ref()?))
}

fn all_reported(reports: &Reports) -> impl Iterator<Item = (&str, Reported<'_>)> {
    let nodes = reports.keys();
    nodes.filter_map(|node| Some((node.as_str(), report_of(node, reports)?)))
}

fn listing_of<'r>(
    node: &NodeStatus,
    reports: &'r Reports,
) -> Option<&'r UpdateListing<PackageName>> {
    report_of(&node.id, reports)?.1.packages.as_ref()
}

/// Names the nodes that may lack more fixes than the table of missing fixes shows.
fn describe_unchecked(nodes: &[NodeStatus], reports: &Reports, now: &Zoned) -> Option<String> {
    let is_unchecked = |node: &&NodeStatus| {
        listing_of(node, reports)
            .is_none_or(|listing| listing.unchecked_reason(now.timestamp()).is_some())
    };
    let names: Vec<_> = nodes
        .iter()
        .filter(is_unchecked)
        .map(|node| node.id.as_str())
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "On {}: missing security fixes are unknown without a recent and complete check",
            names_cell(&names)
        )
    })
}

/// Counts and names the missing fixes that are banned or excluded. Returns `None` if there are none.
fn describe_banned_fixes(spec: &UpdateManagerSpec, report: &NodeUpdateStatus) -> Option<String> {
    let fixes: Vec<_> = report.packages.as_ref()?.missing_fixes().collect();
    let blocked = spec.blocked_packages();
    let banned: Vec<_> = fixes
        .iter()
        .filter(|fix| blocked.includes(&fix.build))
        .map(|fix| fix.build.to_string())
        .collect();

    (!banned.is_empty()).then(|| {
        format!(
            "{} of {} fixes blocked by a ban or an exclusion: {}",
            banned.len(),
            fixes.len(),
            config::shorten_list(&banned, 5, ", ")
        )
    })
}

/// Describes each suspect, and names the banned versions.
fn describe_withheld(spec: &UpdateManagerSpec, canary: &CanaryStatus) -> Vec<String> {
    let suspects = canary.active_suspects().map(|suspect| {
        let state = if suspect.needs_person() {
            "blocked"
        } else {
            "waiting"
        };
        format!("Updates are {state}: {}", suspect.describe())
    });

    let packages = spec.banned_packages.iter().map(ToString::to_string);
    let patches = spec.banned_patches.iter().map(ToString::to_string);
    let banned: Vec<_> = packages.chain(patches).collect();
    let bans = (!banned.is_empty()).then(|| {
        format!(
            "Banned: {}. Run `smartup updates bans` for details.",
            config::shorten_list(&banned, 5, ", ")
        )
    });

    suspects.chain(bans).collect()
}

/// Describes the failures and waits of the updates in progress, and the canaries that must reboot.
fn describe_progress(canary: &CanaryStatus, reports: &Reports) -> Vec<String> {
    let mut lines = Vec::new();
    for (node, (spec, status)) in all_reported(reports) {
        let transaction = spec.transaction.as_ref();
        if let Some(failure) = transaction.and_then(|t| t.failure.as_ref()) {
            lines.push(format!(
                "On {node}: the update did not succeed: {}: {}",
                failure.reason, failure.message
            ));
        }
        lines.extend(describe_recovery(spec, status).map(|line| format!("On {node}: {line}")));
        let trial = status.boot.as_ref().and_then(|boot| boot.trial.as_ref());
        if let Some(reason) = trial.and_then(|trial| trial.fallback_postponed.as_ref()) {
            lines.push(format!(
                "On {node}: the return to the previous kernel is postponed: {reason}"
            ));
        }
        if let Some(error) = &status.guard_error {
            lines.push(format!(
                "On {node}: the host cannot roll back without the controller: {error}"
            ));
        }
        if let Some(wait) = transaction.and_then(|t| t.waiting_for.as_ref()) {
            lines.push(format!("On {node}: the update is waiting: {wait}"));
        }

        lines.extend(
            spec.disrupted
                .waits()
                .map(|wait| format!("On {node}: not recovered from the drain: {}", wait.message)),
        );
    }

    for deferred in &canary.awaiting_reboot {
        let versions: Vec<_> = deferred.versions.iter().map(ToString::to_string).collect();
        lines.push(format!(
            "On {}: the canary must reboot to complete {}",
            deferred.node,
            config::shorten_list(&versions, 5, ", ")
        ));
    }
    lines
        .iter()
        .map(|line| line.replace(char::is_control, " "))
        .collect()
}

/// Describes the trial boot and the rollback of a node.
fn describe_recovery(
    spec: &NodeUpdateSpec,
    status: &NodeUpdateStatus,
) -> impl Iterator<Item = String> {
    let trial = status.boot.as_ref().and_then(|boot| boot.trial.as_ref());
    let trial = trial.map(|Trial { kernel, state, .. }| {
        let state = match state {
            TrialState::Armed => "boots on trial next",
            TrialState::Running | TrialState::Disarmed => "is running on trial",
            TrialState::BootFailed => "failed to boot, so the previous kernel is running",
            TrialState::Unconfirmed => "was not confirmed, so the previous kernel is running",
        };
        format!("kernel {kernel} {state}")
    });

    let rollback = if let Some(transaction) = &spec.transaction {
        transaction.rollback.as_ref().map(Rollback::describe)
    } else {
        let last = status.history.first().and_then(|run| run.rollback.as_ref());
        last.filter(|rollback| rollback.outcome == RollbackOutcome::Succeeded)
            .map(|rollback| format!("an update was {}", rollback.describe()))
    };
    trial.into_iter().chain(rollback)
}

/// Formats a table of the missing security fixes, with the advisories and the affected nodes of
/// each package. Returns `None` if no fix is missing.
fn missing_fixes_table(reports: &Reports) -> Option<String> {
    let mut missing = BTreeMap::<_, (_, Vec<&str>)>::new();
    for (node, (_, report)) in all_reported(reports) {
        for fix in report
            .packages
            .iter()
            .flat_map(UpdateListing::missing_fixes)
        {
            let entry = missing.entry((fix.build, fix.advisories));
            let (since, nodes) = entry.or_insert((fix.since, Vec::new()));
            *since = fix.since.min(*since);
            nodes.push(node);
        }
    }

    let rows: Vec<_> = missing
        .into_iter()
        .map(|((build, advisories), (since, nodes))| {
            let advisories: Vec<_> = advisories.iter().map(String::as_str).collect();
            vec![
                build.to_string(),
                names_cell(&advisories),
                names_cell(&nodes),
                since.strftime("%Y-%m-%d").to_string(),
            ]
        })
        .collect();
    let head = ["missing security fix", "advisories", "nodes", "since"];
    (!rows.is_empty()).then(|| format!("\n{}", format_table(&head, rows)))
}

/// Joins `names` into a comma-separated list for a table cell. A long list shows the first five
/// names and the number of omitted names. Returns a dash if `names` is empty.
fn names_cell(names: &[&str]) -> String {
    if names.is_empty() {
        "-".into()
    } else {
        config::shorten_list(names, 5, ", ")
    }
}

/// Describes the host problems that updates do not resolve, such as outdated services. Each problem
/// is one line that lists all affected nodes.
fn describe_host_needs(reports: &Reports) -> Vec<String> {
    let mut needs = BTreeMap::<String, Vec<&str>>::new();
    for (node, update) in reports {
        if let Err(error) = update {
            needs.entry(error.clone()).or_default().push(node);
        }
    }

    for (node, (spec, report)) in all_reported(reports) {
        if let Some(checks) = spec.skipped_checks(report) {
            let need = format!("these checks did not verify the latest update: {checks}");
            needs
                .entry(need.replace(char::is_control, " "))
                .or_default()
                .push(node);
        }

        let errors = report.packages.iter().flat_map(UpdateListing::errors);
        let errors = errors.chain(report.patches.iter().filter_map(|p| p.error.as_ref()));
        let blocked = report.packages.iter().flat_map(|listing| &listing.blocked);
        let blocked =
            blocked.map(|blocked| format!("{}: {}", blocked.update.name, blocked.message));
        for need in errors.cloned().chain(blocked) {
            needs
                .entry(need.replace(char::is_control, " "))
                .or_default()
                .push(node);
        }

        let services = report.reboot.outdated_services.iter();
        let services: Vec<_> = services.map(ToString::to_string).collect();
        if !services.is_empty() {
            let need = format!(
                "restart the services that still use outdated files, or reboot: {}",
                services.join(", ")
            );
            needs.entry(need).or_default().push(node);
        }

        if let Some(reason) = &report.reboot.message
            && report.reboot.needed == Tristate::Unknown
        {
            let need = format!("cannot determine whether a reboot is required: {reason}");
            needs.entry(need).or_default().push(node);
        }

        if report.reboot_only {
            let need = "reboot only: an image-based host installs updates with its own tool";
            needs.entry(need.into()).or_default().push(node);
        }

        if let Some(blocker) = &report.reboot.blocked_by {
            let need = format!("reboots are blocked: {blocker}");
            needs.entry(need).or_default().push(node);
        }
    }

    let lines = needs.into_iter();
    lines
        .map(|(need, nodes)| format!("On {}: {need}", nodes.join(", ")))
        .collect()
}

/// Returns the names of the queued nodes, starting with the next node to be updated. The nodes are
/// sorted by last update attempt (oldest first), and then by name.
fn update_queue<'a>(nodes: &'a [NodeStatus], reports: &Reports) -> Vec<&'a str> {
    let waiting = nodes.iter().filter(|node| is_queued(node));
    let mut queue: Vec<_> = waiting
        .map(|node| {
            (
                report_of(&node.id, reports).and_then(|(_, status)| status.last_attempt_at()),
                node.id.as_str(),
            )
        })
        .collect();
    queue.sort_unstable();
    queue.into_iter().map(|(_, id)| id).collect()
}

/// Returns true if the node's packages or live patches are queued behind other nodes.
fn is_queued(node: &NodeStatus) -> bool {
    node.items()
        .any(|items| items.reason == Some(Reason::Queued))
}

fn node_row(
    node: &NodeStatus,
    reports: &Reports,
    spec: &UpdateManagerSpec,
    queue: &[&str],
    window_times: &WindowTimes<'_>,
) -> Vec<String> {
    let id = node.id.as_str();
    let report = report_of(id, reports);
    let reported = report.map_or("-".into(), |(_, status)| {
        let now = window_times.now.timestamp();
        time_format::time_ago(now.duration_since(status.reported_at.0))
    });

    let suspended = node.items().any(|items| items.status == State::Suspended);
    let next = if suspended {
        "-".into()
    } else {
        window_times.next_window()
    };

    let reason_cell = describe_reasons(node, |reason| match (reason, report) {
        (Reason::Queued, _) => {
            let position_suffix = queue
                .iter()
                .position(|queued| *queued == id)
                .map(|n| format!(" (position {})", n + 1));
            describe_reason(reason) + &position_suffix.unwrap_or_default()
        }
        (Reason::Banned, Some((_, status)))
            if pending_reason(&node.rpm_packages) == Some(reason) =>
        {
            describe_banned_fixes(spec, status).unwrap_or_else(|| describe_reason(reason))
        }
        (_, Some((update, _))) => describe_reason_in_detail(reason, update),
        (_, None) => describe_reason(reason),
    });

    let until = node.items().find_map(|items| items.until.as_ref());
    let reason_cell = match until {
        Some(until) => {
            let until = time_format::local_and_utc(until.0, window_times.now.time_zone());
            format!("{reason_cell}; waiting until {until}")
        }
        None if matches!(reports.get(id), Some(Err(_))) => "the node's report is invalid".into(),
        None => reason_cell,
    };

    vec![
        id.to_owned(),
        node.stage_name
            .map_or("-".into(), |stage| stage.to_string()),
        node.kernel.as_deref().unwrap_or("-").to_owned(),
        describe_items(&node.ready_kernel),
        describe_items(&node.rpm_packages),
        reported,
        next,
        reason_cell,
    ]
}

fn describe_items(items: &ItemsStatus) -> String {
    let word = match (&items.status, &items.reason) {
        (State::UpToDate, Some(Reason::CheckFailed)) => "not supported",
        (State::UpToDate, _) => "up to date",
        (State::Suspended, _) => "suspended",
        (State::Pending, _) => "pending",
        (State::Blocked, _) => "blocked",
        (State::Unknown, _) => "unknown",
        (State::Other(word), _) => word,
    };
    items
        .number_of_packages_to_update
        .map_or_else(|| word.to_owned(), |n| format!("{word}, {n} available"))
}

/// Describes the reason that would block an update of `node` that a user requests now. Maintenance
/// windows, downloads, the queue and the retry backoff do not count as blocking.
pub(super) fn current_obstacle(
    spec: &UpdateManagerSpec,
    node: Option<&NodeStatus>,
) -> Option<String> {
    if spec.is_suspended(jiff::Timestamp::now()) {
        return Some(describe_reason(&Reason::ManuallySuspended));
    }

    let entry = node?;
    if entry.items().all(|items| items.status == State::UpToDate) {
        return Some("the node has no updates that are ready to install".into());
    }

    let non_blocking = [
        Reason::WindowClosed,
        Reason::WindowClosed,
        Reason::RetryLater,
        Reason::Queued,
        Reason::WaitingForCanary,
        Reason::Queued,
    ];
    let first_reason = entry
        .items()
        .filter(|items| items.status != State::UpToDate)
        .find_map(|items| items.reason.as_ref());
    first_reason
        .filter(|reason| !non_blocking.contains(reason))
        .map(describe_reason)
}

/// Joins the distinct reasons why updates are pending. The reason for packages precedes the reason
/// for live patches.
fn describe_reasons(node: &NodeStatus, describe: impl Fn(&Reason) -> String) -> String {
    let mut reasons: Vec<_> = node.items().filter_map(pending_reason).collect();
    reasons.dedup();
    let descriptions: Vec<_> = reasons.into_iter().map(describe).collect();
    if descriptions.is_empty() {
        "-".into()
    } else {
        descriptions.join("; ")
    }
}

/// Returns the reason why updates of one kind are not installed, or `None` if the node is up to
/// date.
fn pending_reason(items: &ItemsStatus) -> Option<&Reason> {
    items
        .reason
        .as_ref()
        .filter(|_| items.status != State::UpToDate)
}

/// Describes the reason why a node's update is pending, with the phase or the last failure.
fn describe_reason_in_detail(reason: &Reason, update: &NodeUpdateSpec) -> String {
    let summary = describe_reason(reason);
    match (reason, &update.transaction, &update.retry) {
        (Reason::Updating, Some(transaction), _) => format!("{summary}: {}", transaction.phase),
        (_, None, Some(retry))
            if *reason == Reason::RetryLater || *reason == retry.failure.reason =>
        {
            format!("{summary}: {}", retry.failure.message)
        }
        _ => summary,
    }
}

fn describe_reason(reason: &Reason) -> String {
    match reason {
        Reason::InvalidSpec => "the UpdateManager spec is invalid".into(),
        plain => plain.clause(),
    }
}

/// Describes a status condition whose status is not `True`. Returns `None` for all other
/// conditions, and for unknown condition types.
fn unmet_condition(condition: &Condition) -> Option<String> {
    // A suspension is already reported from the spec, and each suspect has its own line.
    if [Reason::ManuallySuspended, Reason::Suspect]
        .iter()
        .any(|reason| condition.reason == reason.as_str())
    {
        return None;
    }

    let summary = match (condition.type_.as_str(), condition.status.as_str()) {
        (_, "True") => return None,
        (SPEC_VALID, _) => "Invalid UpdateManager",
        (updates_api::api::AGENTS_REPORTING, _) => "The status may be outdated",
        (updates_api::api::UPDATES_ALLOWED, _) => "Updates are blocked",
        (updates_api::api::BUDGETS_RESPECTED, _) => "Drains can violate PodDisruptionBudgets",
        (updates_api::api::NODES_AVAILABLE, _) => "Unavailable nodes",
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
