//! Builds the tables of the status page. Nodes with equal values share a row, so that the page
//! scales to thousands of nodes. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use config::shorten_list;
use jiff::Timestamp;
use templates::status_page::PageTable;
use updates_api::api::{NodeUpdate, State, UpdateListing, UpdateRun};
use updates_api::time_format::{TIME_FORMAT, duration_text};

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
        let rows: Vec<_> = rows.take(MAX_ROWS).collect();
        let is_used = |column: &usize| {
            rows.iter()
                .any(|row| row.get(*column).is_some_and(|cell| !cell.is_empty()))
        };
        let used: Vec<_> = (0..self.columns.len()).filter(is_used).collect();

        let rows = rows.iter().map(|row| {
            used.iter()
                .filter_map(|column| row.get(*column))
                .map(|cell| cell.chars().take(MAX_CELL_CHARS).collect())
                .collect()
        });
        PageTable {
            id: self.id,
            title: self.title,
            columns: used
                .iter()
                .filter_map(|column| self.columns.get(*column).copied())
                .collect(),
            rows: rows.collect(),
            note,
        }
    }
}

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
    let rows: Vec<_> = cluster
        .updates
        .iter()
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
        .and_then(|status| status.progress.as_ref())
        .filter(|p| p.is_current(transaction));

    let failure = transaction
        .failure
        .as_ref()
        .map(|failure| failure.message.clone());
    let wait = transaction
        .waiting_for
        .as_ref()
        .filter(|wait| Some(*wait) != failure.as_ref())
        .map(|wait| format!("Waiting: {wait}"));
    let message = failure
        .into_iter()
        .chain(wait)
        .reduce(|failure, wait| format!("{failure}. {wait}"));

    Some(vec![
        node.into(),
        transaction.describe_state().to_owned(),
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
    let nodes = cluster.manager.iter().flat_map(|m| &m.status.nodes);
    for node in nodes.filter(|node| cluster.phase_of(&node.id).is_none()) {
        if let Some(items) = node.items().find(|items| items.status != State::UpToDate) {
            let next = node.next_update.as_ref().map(|at| at.0);
            let key = (next, &items.reason, node.missing_fixes);
            waiting.entry(key).or_default().push(&node.id);
        }
    }

    TableLayout {
        id: "waiting",
        title: "Pending updates",
        columns: &["Nodes", "Missing fixes", "Next update", "Reason"],
        if_empty: "No updates are pending.",
        command: "smartup updates status",
    }
    .with_rows(waiting.into_iter().map(|((next, reason, fixes), nodes)| {
        vec![
            shorten_list(&nodes, MAX_NAMES, ", "),
            fixes.map_or_default(|count| count.to_string()),
            next.map_or_default(|at| cluster.format_time(at, TIME_FORMAT)),
            reason
                .as_ref()
                .map_or_default(|reason| reason.meaning().to_owned()),
        ]
    }))
}

fn security_table(cluster: &ObservedCluster) -> PageTable {
    let mut by_package = BTreeMap::new();
    for (node, report) in cluster.reports() {
        for fix in report
            .packages
            .iter()
            .flat_map(UpdateListing::missing_fixes)
        {
            let entry = by_package.entry((fix.source, fix.block.map(|(_, message)| message)));
            let (since, names, nodes) =
                entry.or_insert((fix.since, BTreeSet::new(), BTreeSet::new()));
            *since = fix.since.min(*since);
            names.extend(fix.advisories);
            nodes.insert(node);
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
                    package,
                    shorten_list(&Vec::from_iter(names), MAX_NAMES, ", "),
                    since.strftime("%Y-%m-%d").to_string(),
                    shorten_list(&Vec::from_iter(nodes), MAX_NAMES, ", "),
                    block.unwrap_or_default(),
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
        columns: &["Stage", "Kubernetes", "Kernel", "Count", "Nodes"],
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
    let mut runs: Vec<_> = cluster
        .reports()
        .flat_map(|(node, report)| report.history.iter().map(move |run| (node, run)))
        .collect();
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
            cluster.format_time(run.finished_at.0, TIME_FORMAT),
            duration_text(run.finished_at.0.duration_since(run.started_at.0)),
            describe_work(run),
            failure.map_or("Succeeded".into(), |f| {
                format!("{}: {}", f.reason, f.message)
            }),
        ]
    }))
}
