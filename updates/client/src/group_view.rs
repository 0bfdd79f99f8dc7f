//! Formats the rollout status of node groups and upstream clusters.

use config::format_table;
use jiff::Timestamp;
use updates_api::api::{GroupStatus, Reason, UpdateManagerStatus};
use updates_api::{NodeGroup, NodeGroups, time_format};

/// Formats a table with a row for each upstream cluster and each node group. Returns `None` unless one
/// of them is unhealthy or holds up a security fix.
pub fn groups_table(
    groups: &NodeGroups,
    status: &UpdateManagerStatus,
    now: Timestamp,
) -> Option<String> {
    let rollout_statuses = &status.rollout_statuses;
    let is_unhealthy = rollout_statuses
        .upstream_clusters
        .iter()
        .chain(&rollout_statuses.groups)
        .any(|group| group.unhealthy_reason.is_some());
    let holds_up_fix = status.overview.as_ref().is_some_and(|overview| {
        overview
            .findings
            .iter()
            .any(|finding| finding.reason == Some(Reason::WaitingForCanary))
    });
    if !is_unhealthy && !holds_up_fix {
        return None;
    }

    let rows: Vec<_> = rollout_statuses
        .upstream_clusters
        .iter()
        .map(|cluster| cluster_row(cluster, now))
        .chain(
            groups
                .iter()
                .map(|(group, _)| group_row(group, status, now)),
        )
        .collect();
    let head = ["group", "nodes", "rollout status"];
    (!rows.is_empty()).then(|| format_table(&head, rows))
}

fn group_row(group: &NodeGroup, status: &UpdateManagerStatus, now: Timestamp) -> Vec<String> {
    let name = Some(&group.name);
    let nodes = status.nodes.iter().filter(|n| n.group.as_ref() == name);
    let rollout = status
        .rollout_statuses
        .groups
        .iter()
        .find(|g| g.name.as_ref() == name);
    vec![
        group.name.to_string(),
        nodes.count().to_string(),
        rollout.map_or("-".into(), |rollout| describe(rollout, now)),
    ]
}

fn cluster_row(status: &GroupStatus, now: Timestamp) -> Vec<String> {
    let name = status.name.as_ref().map_or("-", |name| name.as_str());
    vec![
        format!("upstream cluster {name}"),
        "-".into(),
        describe(status, now),
    ]
}

fn describe(status: &GroupStatus, now: Timestamp) -> String {
    if status.nodes == 0 {
        return "no nodes (suspended nodes are excluded)".into();
    }

    let health = match (&status.unhealthy_reason, &status.healthy_since) {
        (Some(reason), _) => format!("unhealthy: {reason}"),
        (None, Some(since)) => {
            let since = now.duration_since(since.0);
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
