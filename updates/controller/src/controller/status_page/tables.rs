//! Builds the tables of the status page. Nodes with equal values share a row, so that the page
//! scales to thousands of nodes. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use config::shorten_list;
use jiff::Timestamp;
use templates::status_page::PageTable;
use updates_api::PatchStatus;
use updates_api::api::{ItemsStatus, NodeStatus, NodeUpdate, State, UpdateListing, UpdateRun};
use updates_api::time_format::{duration_text, in_utc};

use super::super::observed::ObservedCluster;

/// The maximum number of rows in a table of the status page.
const MAX_ROWS: usize = 50;
/// The maximum number of names in a table cell of the status page.
const MAX_NAMES: usize = 12;
/// The maximum number of characters in a table cell of the status page. A node can report text of
/// any length.
const MAX_CELL_CHARS: usize = 1200;

/// The parts of a table on the status page that do not depend on the rows, such as the title and
/// the column names.
struct TableLayout {
    id: &'static str,
    title: &'static str,
    columns: &'static [&'static str],
    /// The sentence that is shown if the table has no rows.
    if_empty: &'static str,
    /// The smartup command that the status page suggests for printing the full list if the table is
    /// truncated.
    command: &'static str,
}

impl TableLayout {
    fn with_rows(self, rows: impl ExactSizeIterator<Item = Vec<String>>) -> PageTable {
        let note = match rows.len() {
            0 => self.if_empty.into(),
            1..=MAX_ROWS => String::new(),
            total => format!(
                "{} more not shown. Run {} for the full list.",
                total - MAX_ROWS,
                self.command
            ),
        };
        let rows = rows.take(MAX_ROWS).map(|row| {
            row.iter()
                .map(|cell| cell.chars().take(MAX_CELL_CHARS).collect())
                .collect()
        });
        PageTable {
            id: self.id,
            title: self.title,
            columns: self.columns,
            rows: rows.collect(),
            note,
        }
    }
}

/// Returns the tables of updates in progress and pending updates.
pub(super) fn activity_tables(cluster: &ObservedCluster, now: Timestamp) -> Vec<PageTable> {
    vec![updating_table(cluster, now), waiting_table(cluster)]
}

/// Returns the tables of missing security fixes, node versions and update history.
pub(super) fn inventory_tables(cluster: &ObservedCluster) -> Vec<PageTable> {
    vec![
        security_table(cluster),
        fleet_table(cluster),
        history_table(cluster),
    ]
}

fn updating_table(cluster: &ObservedCluster, now: Timestamp) -> PageTable {
    let updates = cluster.updates.iter();
    let rows: Vec<_> = updates
        .filter_map(|(node, update)| updating_row(node, update, now))
        .collect();
    TableLayout {
        id: "updating",
        title: "Updates in progress",
        columns: &["Node", "Phase", "Time in phase", "Changes", "Message"],
        if_empty: "No node is being updated.",
        command: "smartup updates status",
    }
    .with_rows(rows.into_iter())
}

fn updating_row(node: &str, update: &NodeUpdate, now: Timestamp) -> Option<Vec<String>> {
    let transaction = update.spec.transaction.as_ref()?;
    let progress = update
        .status
        .as_ref()
        .and_then(|status| status.progress.as_ref());
    let progress =
        progress.filter(|p| p.transaction == transaction.id && p.phase == transaction.phase);

    let failure = transaction
        .failure
        .as_ref()
        .map(|failure| failure.message.clone());
    let wait = transaction
        .waiting_for
        .as_ref()
        .filter(|wait| Some(*wait) != failure.as_ref());
    let wait = wait.map(|wait| format!("Waiting: {wait}"));
    let message = failure
        .into_iter()
        .chain(wait)
        .reduce(|failure, wait| format!("{failure}. {wait}"));

    Some(vec![
        node.into(),
        transaction.phase.to_string(),
        duration_text(now.duration_since(transaction.since.0)),
        describe_work(&UpdateRun::of_transaction(transaction, now)),
        message
            .or_else(|| progress?.message.clone())
            .unwrap_or_default(),
    ])
}

/// Summarizes the changes of an update, for example `3 packages, reboot`.
fn describe_work(run: &UpdateRun) -> String {
    if let Some(operation) = &run.operation {
        return operation.clone();
    }

    let mut parts = Vec::new();
    for (count, singular, plural) in [
        (run.packages, "package", "packages"),
        (run.patches, "live patch", "live patches"),
    ] {
        if count > 0 {
            parts.push(format!(
                "{count} {}",
                if count == 1 { singular } else { plural }
            ));
        }
    }

    if run.rebooted || parts.is_empty() {
        parts.push("reboot".into());
    }
    parts.join(", ")
}

fn waiting_table(cluster: &ObservedCluster) -> PageTable {
    let mut waiting = BTreeMap::<_, Vec<&str>>::new();
    for status in cluster
        .manager
        .iter()
        .flat_map(|manager| &manager.status.nodes)
    {
        let update = cluster.updates.get(&status.id);
        if update.is_none_or(|update| update.spec.transaction.is_none())
            && let Some(patch_status) = worst_status(status)
        {
            let detail = update.map(|update| wait_details(status, update));
            waiting
                .entry((Reverse(patch_status), detail))
                .or_default()
                .push(&status.id);
        }
    }

    TableLayout {
        id: "waiting",
        title: "Pending updates",
        columns: &["Nodes", "Status", "Details"],
        if_empty: "No updates are pending.",
        command: "smartup updates status",
    }
    .with_rows(
        waiting
            .into_iter()
            .map(|((Reverse(status), detail), nodes)| {
                vec![
                    shorten_list(&nodes, MAX_NAMES, ", "),
                    status.to_string(),
                    detail.unwrap_or_default(),
                ]
            }),
    )
}

/// Returns the status of a node that is not up to date.
fn worst_status(status: &NodeStatus) -> Option<PatchStatus> {
    let stored = |items: &ItemsStatus| {
        let reason = items
            .reason
            .clone()
            .filter(|_| items.status != State::UpToDate)?;
        Some(PatchStatus::of(reason, items.until.as_ref().map(|at| at.0)))
    };
    stored(&status.rpm_packages).max(stored(&status.ready_kernel))
}

/// Returns the errors, blockers and failures that the update agent or the controller has recorded.
fn wait_details(status: &NodeStatus, update: &NodeUpdate) -> String {
    let mut details = Vec::new();
    if let Some(report) = &update.status {
        details.extend(
            report
                .packages
                .iter()
                .flat_map(UpdateListing::errors)
                .cloned(),
        );
        details.extend(
            report
                .patches
                .iter()
                .flat_map(UpdateListing::errors)
                .cloned(),
        );
        details.extend(report.reboot.blocked_by.clone());
        let blocked = report.packages.iter().flat_map(|listing| &listing.blocked);
        let missing = blocked.filter(|blocked| blocked.is_missing());
        details
            .extend(missing.map(|blocked| format!("{}: {}", blocked.update.name, blocked.message)));
    }

    if let Some(backoff) = &update.spec.retry
        && (status.rpm_packages.has_due_work() || status.ready_kernel.has_due_work())
    {
        details.insert(0, format!("Last attempt: {}", backoff.failure.message));
    }
    shorten_list(&details, MAX_NAMES, "; ")
}

fn security_table(cluster: &ObservedCluster) -> PageTable {
    let mut by_package = BTreeMap::new();
    for (node, report) in cluster.reports() {
        for fix in report
            .packages
            .iter()
            .flat_map(UpdateListing::missing_fixes)
        {
            let entry = by_package.entry((fix.build, fix.block));
            let (since, names, nodes) = entry.or_insert((fix.since, BTreeSet::new(), Vec::new()));
            *since = fix.since.min(*since);
            names.extend(fix.advisories);
            nodes.push(node);
        }
    }

    let mut missing: Vec<_> = by_package.into_iter().collect();
    missing.sort_by_key(|(_, (since, ..))| *since);

    let summary = cluster
        .manager
        .as_ref()
        .map(|manager| &manager.status.summary);
    TableLayout {
        id: "security",
        title: "Missing security fixes",
        columns: &[
            "Package",
            "Advisories",
            "Missing since",
            "Nodes",
            "Cause on the host",
        ],
        if_empty: if summary.is_some_and(|s| s.nodes > 0 && s.unchecked == 0) {
            "No node lacks a security fix."
        } else {
            "Unknown, because not every node has a recent and complete check."
        },
        command: "smartup updates report",
    }
    .with_rows(
        missing
            .into_iter()
            .map(|((package, block), (since, names, nodes))| {
                vec![
                    package.to_string(),
                    shorten_list(&Vec::from_iter(names), MAX_NAMES, ", "),
                    since.strftime("%Y-%m-%d").to_string(),
                    shorten_list(&nodes, MAX_NAMES, ", "),
                    block.map(|(_, message)| message).unwrap_or_default(),
                ]
            }),
    )
}

fn fleet_table(cluster: &ObservedCluster) -> PageTable {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for (name, node) in &cluster.nodes {
        let update = cluster.updates.get(name);
        let stage = update.map(|update| update.spec.stage);
        let kernel = update.and_then(|update| Some(update.status.as_ref()?.kernel.as_str()));
        groups
            .entry((stage, &node.version, kernel))
            .or_default()
            .push(name);
    }

    TableLayout {
        id: "nodes",
        title: "Node versions",
        columns: &["Stage", "k3s", "Kernel", "Count", "Nodes"],
        if_empty: "The cluster has no nodes.",
        command: "smartup updates status",
    }
    .with_rows(groups.into_iter().map(|((stage, version, kernel), nodes)| {
        vec![
            stage
                .map_or("not assigned", updates_api::UpdateStage::as_str)
                .into(),
            version.clone(),
            kernel.unwrap_or("unknown").into(),
            nodes.len().to_string(),
            shorten_list(&nodes, MAX_NAMES, ", "),
        ]
    }))
}

fn history_table(cluster: &ObservedCluster) -> PageTable {
    let runs = cluster
        .reports()
        .flat_map(|(node, report)| report.history.iter().map(move |run| (node, run)));
    let mut runs: Vec<_> = runs.collect();
    runs.sort_by_key(|(_, run)| Reverse(run.finished_at.0));

    TableLayout {
        id: "history",
        title: "Update history",
        columns: &["Node", "Finished", "Duration", "Changes", "Result"],
        if_empty: "No updates have finished yet.",
        command: "smartup updates history",
    }
    .with_rows(runs.into_iter().map(|(node, run)| {
        let failure = run.failure.as_ref();
        vec![
            node.into(),
            in_utc(run.finished_at.0),
            duration_text(run.finished_at.0.duration_since(run.started_at.0)),
            describe_work(run),
            failure.map_or("Succeeded".into(), |f| {
                format!("{}: {}", f.reason, f.message)
            }),
        ]
    }))
}
