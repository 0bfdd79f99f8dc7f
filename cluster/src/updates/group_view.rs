//! Formats the rollout status of node groups and upstream clusters.

use host::format_table;
use jiff::Zoned;
use updates_api::api::GroupStatus;
use updates_api::time_format;

use super::spec_fields::{GroupEntry, SpecFields};
use super::status_fields::NodeEntry;
use super::windows::WindowTimes;

/// A node group from the `UpdateManager` spec, with the group's rollout status.
pub struct GroupView<'a> {
    name: &'a str,
    /// The group's own maintenance windows, or `None` if the group uses the cluster-wide windows.
    pub windows: Option<WindowTimes<'a>>,
    status: Option<GroupStatus>,
}

impl GroupView<'_> {
    /// Returns true if `node`, an entry of `status.nodes`, belongs to the group.
    pub fn has(&self, node: &NodeEntry) -> bool {
        node.group.as_deref() == Some(self.name)
    }
}

/// Combines each node group from the spec of an `UpdateManager` with the group's status.
pub fn read_groups<'a>(
    spec: &'a SpecFields,
    statuses: &[GroupStatus],
    now: &'a Zoned,
) -> Vec<GroupView<'a>> {
    spec.groups
        .iter()
        .map(|group| read_group(group, spec, statuses, now))
        .collect()
}

fn read_group<'a>(
    group: &'a GroupEntry,
    spec: &'a SpecFields,
    statuses: &[GroupStatus],
    now: &'a Zoned,
) -> GroupView<'a> {
    let name = group.name.as_str();
    let windows = group.maintenance_windows.as_deref();
    GroupView {
        name,
        windows: windows.map(|entries| WindowTimes::of(entries, &spec.blackouts, now)),
        status: statuses
            .iter()
            .find(|known| known.name.as_ref().is_some_and(|n| n.as_str() == name))
            .cloned(),
    }
}

/// Formats a table with a row for each upstream cluster and each node group. Returns `None` if the
/// table would be empty.
pub fn groups_table(
    clusters: &[GroupStatus],
    groups: &[GroupView<'_>],
    nodes: &[NodeEntry],
    now: &Zoned,
) -> Option<String> {
    let clusters = clusters.iter().map(|status| cluster_row(status, now));
    let rows: Vec<_> = clusters
        .chain(groups.iter().map(|group| group_row(group, nodes, now)))
        .collect();
    let head = ["group", "nodes", "rollout status"];
    (!rows.is_empty()).then(|| format!("\n{}", format_table(&head, rows)))
}

/// Returns the table row for a node group of this cluster.
fn group_row(group: &GroupView<'_>, nodes: &[NodeEntry], now: &Zoned) -> Vec<String> {
    let count = nodes.iter().filter(|node| group.has(node)).count();
    vec![
        group.name.to_owned(),
        count.to_string(),
        group
            .status
            .as_ref()
            .map_or("-".into(), |s| describe(s, now)),
    ]
}

/// Returns the table row for an upstream cluster.
fn cluster_row(status: &GroupStatus, now: &Zoned) -> Vec<String> {
    let name = status.name.as_ref().map_or("-", |name| name.as_str());
    vec![
        format!("upstream cluster {name}"),
        "-".into(),
        describe(status, now),
    ]
}

fn describe(status: &GroupStatus, now: &Zoned) -> String {
    if status.nodes == 0 {
        return "no nodes (suspended nodes are excluded)".into();
    }

    let health = match (&status.unhealthy_reason, &status.healthy_since) {
        (Some(reason), _) => format!("unhealthy: {reason}"),
        (None, Some(since)) => {
            let since = now.timestamp().duration_since(since.0);
            format!("healthy for {}", time_format::duration_text(since))
        }
        (None, None) => "health unknown".into(),
    };

    let missing = status.updates.iter().filter(|u| u.since.is_none());
    let count: usize = missing.map(|u| u.packages.len() + u.patches.len()).sum();
    let update_state = match count {
        0 => "no rollout pending".to_owned(),
        1 => "1 update missing".to_owned(),
        n => format!("{n} updates missing"),
    };

    let reboot = if status.reboots.needed {
        ", reboot required"
    } else {
        ""
    };
    format!("{health}; {update_state}{reboot}")
}
