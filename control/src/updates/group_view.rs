//! Formats the rollout status of node groups and upstream clusters.

use jiff::Zoned;
use lifecycle::format_table;
use serde::Deserialize as _;
use serde_json::Value;
use updates::api::GroupStatus;
use updates::time_format;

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

/// Returns the node groups of an `UpdateManager` in the order of the spec.
pub fn read_groups<'a>(manager: &'a Value, now: &'a Zoned) -> Vec<GroupView<'a>> {
    let statuses = read_statuses(manager, "/status/groups");
    let groups = manager.pointer("/spec/groups").and_then(Value::as_array);
    groups
        .into_iter()
        .flatten()
        .filter_map(|group| read_group(group, &statuses, now))
        .collect()
}

/// Combines a node group from the spec with the group's status. Returns `None` if the group has no
/// name.
fn read_group<'a>(
    group: &'a Value,
    statuses: &[GroupStatus],
    now: &'a Zoned,
) -> Option<GroupView<'a>> {
    let name = group.get("name")?.as_str()?;
    let windows = group.get("maintenanceWindows");
    Some(GroupView {
        name,
        windows: windows.map(|_| WindowTimes::of(Some(group), now)),
        status: statuses
            .iter()
            .find(|known| known.name.as_ref().is_some_and(|n| n.as_str() == name))
            .cloned(),
    })
}

fn read_statuses(manager: &Value, path: &str) -> Vec<GroupStatus> {
    let all = manager.pointer(path).and_then(Value::as_array);
    all.into_iter()
        .flatten()
        .filter_map(|status| GroupStatus::deserialize(status).ok())
        .collect()
}

/// Formats a table with a row for each upstream cluster and each node group. Returns `None` if the
/// table would be empty.
pub fn groups_table(
    manager: &Value,
    groups: &[GroupView<'_>],
    nodes: &[NodeEntry],
    now: &Zoned,
) -> Option<String> {
    let clusters = read_statuses(manager, "/status/upstreamClusters");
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
        0 => "up to date".to_owned(),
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
