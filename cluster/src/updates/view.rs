//! Formats the update status of the nodes. This module performs no I/O.

use std::collections::BTreeMap;

use config::json::{spec_of, status_of};
use host::format_table;
use jiff::Zoned;
use serde_json::Value;
use updates_api::api::{
    CanaryStatus, ItemsStatus, Reason, RollbackOutcome, SPEC_VALID, State, Trial, TrialState,
    UpdateListing, UpdateManagerSpec,
};
use updates_api::{FixReport, PackageName, time_format};

use super::group_view;
use super::reports::{NodeReport, Reports};
use super::spec_fields::SpecFields;
use super::status_fields::{ConditionEntry, NodeEntry, StatusFields, find_node};
use super::windows::WindowTimes;

/// Formats a table with a row for each node, followed by the cluster-wide update status.
pub fn format_status(manager: &Value, reports: &Reports, now: &Zoned) -> String {
    let spec: SpecFields = spec_of(manager);
    let status: StatusFields = status_of(manager);
    let mut nodes = status.nodes;
    for node in &mut nodes {
        correct_outdated(node, reports, now);
    }

    let cluster_windows = WindowTimes::of(&spec.maintenance_windows, &spec.blackouts, now);
    let groups = group_view::read_groups(&spec, &status.groups, now);

    let mut text = vec![if nodes.is_empty() {
        "The operator has not reported any node status yet.".into()
    } else {
        let queue = update_queue(&nodes, reports);
        let valid_spec: Option<UpdateManagerSpec> = spec_of(manager);
        let rows = nodes
            .iter()
            .map(|node| {
                let group = groups.iter().find(|group| group.has(node));
                let window_times = group.and_then(|group| group.windows.as_ref());
                node_row(
                    node,
                    reports,
                    valid_spec.as_ref(),
                    &queue,
                    window_times.unwrap_or(&cluster_windows),
                )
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
    text.extend(group_view::groups_table(
        &status.upstream_clusters,
        &groups,
        &nodes,
        now,
    ));

    text.push(String::new());
    if spec.is_suspended(now.timestamp()) {
        let end = spec.suspend_until.filter(|_| !spec.suspend);
        let end = end.map(|end| time_format::local_and_utc(end, now.time_zone()));
        let until = end.map(|end| format!(" until {end}")).unwrap_or_default();
        text.push(format!(
            "Updates are suspended for the cluster{until}. Run `smartup updates resume` to resume \
             updates."
        ));
    }

    text.extend(cluster_windows.describe_windows());
    text.extend(status.conditions.iter().filter_map(unmet_condition));
    text.extend(describe_progress(&status.canary, reports));
    text.extend(describe_host_needs(reports));
    text.extend(describe_unchecked(&nodes, reports, now));
    text.extend(missing_fixes_table(reports));
    text.join("\n")
}

/// Replaces a stored `UpToDate` that the node's own report contradicts. The stored status stays
/// unchanged while no controller is running.
fn correct_outdated(node: &mut NodeEntry, reports: &Reports, now: &Zoned) {
    if let Some(listing) = listing_of(node, reports)
        && let Some(items) = &mut node.packages
        && items.status == State::UpToDate
    {
        let status = FixReport::of_listing(listing, now.timestamp()).status;
        items.status = status.state();
        items.reason = status.reason().cloned();
    }
}

fn listing_of<'r>(
    node: &NodeEntry,
    reports: &'r Reports,
) -> Option<&'r UpdateListing<PackageName>> {
    reports.get(node.name())?.packages.as_ref()
}

/// Names the nodes that may lack more fixes than the table of missing fixes shows.
fn describe_unchecked(nodes: &[NodeEntry], reports: &Reports, now: &Zoned) -> Option<String> {
    let is_unchecked = |node: &&NodeEntry| {
        listing_of(node, reports)
            .is_none_or(|listing| listing.unchecked_reason(now.timestamp()).is_some())
    };
    let names: Vec<_> = nodes
        .iter()
        .filter(is_unchecked)
        .map(NodeEntry::name)
        .collect();
    (!names.is_empty()).then(|| {
        format!(
            "On {}: missing security fixes are unknown without a recent and complete check",
            names_cell(&names)
        )
    })
}

/// Counts and names the missing fixes that are banned or excluded. Returns `None` if there are none.
fn describe_banned_fixes(spec: &UpdateManagerSpec, report: &NodeReport) -> Option<String> {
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

/// Describes the failures and waits of the updates in progress, and the canaries that must reboot.
fn describe_progress(canary: &CanaryStatus, reports: &Reports) -> Vec<String> {
    let mut lines = Vec::new();
    for (node, report) in reports {
        if let Some(failure) = &report.failure {
            lines.push(format!("On {node}: the update did not succeed: {failure}"));
        }
        lines.extend(describe_recovery(report).map(|line| format!("On {node}: {line}")));
        if let Some(wait) = &report.waiting_for {
            lines.push(format!("On {node}: the update is waiting: {wait}"));
        }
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
fn describe_recovery(report: &NodeReport) -> impl Iterator<Item = String> {
    let trial = report.trial.iter().map(|Trial { kernel, state }| {
        let state = match state {
            TrialState::Armed => "boots on trial next",
            TrialState::Running | TrialState::Disarmed => "is running on trial",
            TrialState::BootFailed => "failed to boot, so the previous kernel is running",
            TrialState::Unconfirmed => "was not confirmed, so the previous kernel is running",
        };
        format!("kernel {kernel} {state}")
    });

    let rollback =
        report
            .rollback
            .iter()
            .filter_map(|rollback| match (&report.phase, rollback.outcome) {
                (Some(_), _) => Some(rollback.describe()),
                (None, RollbackOutcome::Succeeded) => {
                    Some(format!("an update was {}", rollback.describe()))
                }
                (None, _) => None,
            });
    trial.chain(rollback)
}

/// Formats a table of the missing security fixes, with the advisories and the affected nodes of
/// each package. Returns `None` if no fix is missing.
fn missing_fixes_table(reports: &Reports) -> Option<String> {
    let mut missing = BTreeMap::<_, (_, Vec<&str>)>::new();
    for (node, report) in reports {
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
    for (node, report) in reports {
        let blocked = report.packages.iter().flat_map(|listing| &listing.blocked);
        let blocked =
            blocked.map(|blocked| format!("{}: {}", blocked.update.name, blocked.message));
        for need in report.errors.iter().cloned().chain(blocked) {
            needs
                .entry(need.replace(char::is_control, " "))
                .or_default()
                .push(node);
        }

        let services = report.outdated_services.join(", ");
        if !services.is_empty() {
            let need = format!(
                "restart the services that still use outdated files, or reboot: {services}"
            );
            needs.entry(need).or_default().push(node);
        }

        if let Some(reason) = &report.reboot_unknown {
            let need = format!("cannot determine whether a reboot is required: {reason}");
            needs.entry(need).or_default().push(node);
        }

        if report.reboot_only {
            let need = "reboot only: an image-based host installs updates with its own tool";
            needs.entry(need.into()).or_default().push(node);
        }

        if let Some(blocker) = &report.reboot_blocker {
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
fn update_queue<'a>(nodes: &'a [NodeEntry], reports: &Reports) -> Vec<&'a str> {
    let waiting = nodes.iter().filter(|node| is_queued(node));
    let mut queue: Vec<_> = waiting
        .map(|node| {
            (
                reports.get(node.name()).and_then(|r| r.last_attempt_at),
                node.name(),
            )
        })
        .collect();
    queue.sort_unstable();
    queue.into_iter().map(|(_, id)| id).collect()
}

/// Returns true if the node's packages or live patches are queued behind other nodes.
fn is_queued(node: &NodeEntry) -> bool {
    node.items()
        .any(|items| items.reason == Some(Reason::Queued))
}

fn node_row(
    node: &NodeEntry,
    reports: &Reports,
    spec: Option<&UpdateManagerSpec>,
    queue: &[&str],
    window_times: &WindowTimes<'_>,
) -> Vec<String> {
    let patches = node.patches.as_ref();
    let packages = node.packages.as_ref();

    let id = node.name();
    let report = reports.get(id);
    let reported = report.map_or("-".into(), |r| {
        time_format::time_ago(window_times.now.timestamp().duration_since(r.at))
    });

    let suspended = node.items().any(|items| items.status == State::Suspended);
    let next = if suspended {
        "-".into()
    } else {
        window_times.next_window()
    };

    let reason_cell = describe_reasons(packages, patches, |reason| match (reason, report) {
        (Reason::Queued, _) => {
            let position_suffix = queue
                .iter()
                .position(|queued| *queued == id)
                .map(|n| format!(" (position {})", n + 1));
            describe_reason(reason) + &position_suffix.unwrap_or_default()
        }
        (Reason::Banned, Some(report)) if pending_reason(packages) == Some(Reason::Banned) => spec
            .and_then(|spec| describe_banned_fixes(spec, report))
            .unwrap_or_else(|| describe_reason(reason)),
        (_, Some(report)) => describe_reason_in_detail(reason, report),
        (_, None) => describe_reason(reason),
    });

    let until = node.items().find_map(|items| items.until.as_ref());
    let reason_cell = match until {
        Some(until) => {
            let until = time_format::local_and_utc(until.0, window_times.now.time_zone());
            format!("{reason_cell}; waiting until {until}")
        }
        None => reason_cell,
    };

    vec![
        id.to_owned(),
        node.stage_name.as_deref().unwrap_or("-").to_owned(),
        node.kernel.as_deref().unwrap_or("-").to_owned(),
        patches.map_or("-".into(), describe_items),
        packages.map_or("-".into(), describe_items),
        reported,
        next,
        reason_cell,
    ]
}

fn describe_items(items: &ItemsStatus) -> String {
    let word = match (&items.status, &items.reason) {
        (State::UpToDate, Some(Reason::NotSupported)) => "not supported",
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
pub(super) fn current_obstacle(manager: &Value, node: &str) -> Option<String> {
    if spec_of::<SpecFields>(manager).is_suspended(jiff::Timestamp::now()) {
        return Some(describe_reason(&Reason::ClusterSuspended));
    }

    let entry = find_node(manager, node)?;
    if entry.items().all(|items| items.status == State::UpToDate) {
        return Some("the node has no updates that are ready to install".into());
    }

    let non_blocking = [
        Reason::WindowClosed,
        Reason::WindowTooShort,
        Reason::RetryLater,
        Reason::Downloading,
        Reason::WaitingForEarlierStage,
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
fn describe_reasons(
    packages: Option<&ItemsStatus>,
    patches: Option<&ItemsStatus>,
    describe: impl Fn(&Reason) -> String,
) -> String {
    let package_reason = pending_reason(packages);
    let patch_reason = pending_reason(patches);
    let patch_reason = patch_reason.filter(|r| Some(r) != package_reason.as_ref());
    let descriptions: Vec<_> = package_reason
        .iter()
        .chain(&patch_reason)
        .map(describe)
        .collect();
    if descriptions.is_empty() {
        "-".into()
    } else {
        descriptions.join("; ")
    }
}

/// Returns the reason why updates of one kind are not installed, or `None` if the node is up to
/// date.
fn pending_reason(items: Option<&ItemsStatus>) -> Option<Reason> {
    items
        .filter(|i| i.status != State::UpToDate)?
        .reason
        .clone()
}

/// Describes the reason why a node's update is pending, with details from the update agent's report
/// and the controller's state.
fn describe_reason_in_detail(reason: &Reason, report: &NodeReport) -> String {
    let summary = describe_reason(reason);
    match (reason, &report.phase, &report.deferral) {
        (Reason::Updating, Some(phase), _) => format!("{summary}: {phase}"),
        (_, None, Some(deferred))
            if *reason == Reason::RetryLater || reason.to_string() == deferred.reason =>
        {
            format!("{summary}: {}", deferred.message)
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
fn unmet_condition(condition: &ConditionEntry) -> Option<String> {
    // A suspension is already reported from the spec.
    if condition.reason.as_deref() == Some(Reason::ClusterSuspended.as_str()) {
        return None;
    }

    let summary = match (condition.kind.as_deref()?, condition.status.as_deref()?) {
        (_, "True") => return None,
        (SPEC_VALID, _) => "Invalid UpdateManager",
        (updates_api::api::AGENTS_REPORTING, _) => "The status may be outdated",
        (updates_api::api::UPDATES_ALLOWED, _) => "Updates are blocked",
        (updates_api::api::BUDGETS_RESPECTED, _) => "Drains can violate PodDisruptionBudgets",
        (updates_api::api::ALL_NODES_LISTED, _) => "The node list is incomplete",
        (updates_api::api::NOTIFICATIONS_DELIVERED, _) => {
            "Notifications are failing (after a fix, run `smartup updates test-notification`)"
        }
        // For a third-party condition, it is unknown whether `False` indicates a problem.
        _ => return None,
    };
    Some(format!(
        "{summary}: {}",
        condition
            .message
            .as_deref()
            .unwrap_or("no details available")
    ))
}

#[cfg(test)]
mod tests;
