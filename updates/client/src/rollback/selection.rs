//! Decides which update each node rolls back. This module performs no I/O.

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use updates_api::api::{ChangeOutcome, NodeUpdate, NodeUpdateStatus, RecordState, RollbackRecord};
use updates_api::{BannedPackages, PackageId};

pub(super) struct NodeRollback {
    pub node: String,
    pub record: RollbackRecord,
    /// The descriptions of the package changes, followed by any warning.
    pub changes: Vec<String>,
    /// True if the node has no update in progress.
    pub is_idle: bool,
}

/// The nodes that have the bad update, or may have it.
#[derive(Default)]
pub(super) struct Selection {
    /// The rollbacks in their order. A node that holds an update slot is first.
    pub possible: Vec<NodeRollback>,
    /// The reason why a rollback is impossible, by node name.
    pub impossible: BTreeMap<String, String>,
}

impl Selection {
    /// Selects the update that installed `package` on each of `nodes`, or else the latest update.
    pub fn of(updates: &[NodeUpdate], nodes: &[String], package: Option<&PackageId>) -> Self {
        let updates: BTreeMap<_, _> = updates.iter().map(|u| (u.name_any(), u)).collect();
        let nodes: BTreeMap<_, _> = nodes
            .iter()
            .map(|node| (node, updates.get(node).copied()))
            .collect();

        let mut selection = Self::default();
        for (node, update) in nodes {
            match select_on_node(update, package) {
                Ok(rollback) => selection.possible.extend(rollback),
                Err(reason) => {
                    selection.impossible.insert(node.clone(), reason.to_owned());
                }
            }
        }

        selection.possible.sort_by_key(|rollback| rollback.is_idle);
        selection
    }

    pub fn describe_impossible(&self) -> Vec<String> {
        self.impossible
            .iter()
            .map(|(node, reason)| format!("cannot roll back {node}: {reason}"))
            .collect()
    }
}

/// Returns `None` if the node does not have `package`, and the reason if it cannot roll back.
fn select_on_node<'a>(
    update: Option<&'a NodeUpdate>,
    package: Option<&PackageId>,
) -> Result<Option<NodeRollback>, &'a str> {
    let reported = update.and_then(|update| Some((update, update.status.as_ref()?)));
    let (update, status) = reported.ok_or("the update agent has not reported a status")?;
    let record = match package {
        Some(package) => record_with(status, package)?,
        None => Some(
            status
                .rollbacks
                .first()
                .ok_or("the host has no record of a package update")?,
        ),
    };
    let Some(record) = record else {
        return Ok(None);
    };

    match record.state {
        // Repeating the command must not undo the update before the bad one.
        RecordState::Restored if record.manual.is_empty() => {
            Err("the latest update is already rolled back")
        }
        RecordState::Unavailable => Err(record
            .message
            .as_deref()
            .unwrap_or("the host lacks the previous packages")),
        RecordState::Available
        | RecordState::ManualOnly
        | RecordState::Running
        | RecordState::Restored
        | RecordState::Failed => Ok(Some(NodeRollback {
            node: update.name_any(),
            record: RollbackRecord {
                packages: record.remaining_packages().to_vec(),
                ..record.clone()
            },
            changes: describe_changes(status, record),
            is_idle: update.spec.transaction.is_none(),
        })),
    }
}

/// Returns the record of the update that installed `package`, unless the version has been replaced.
fn record_with<'a>(
    status: &'a NodeUpdateStatus,
    package: &PackageId,
) -> Result<Option<&'a RollbackRecord>, &'static str> {
    let named: BannedPackages<'_> = std::iter::once(package).collect();
    let has_name = |build: &PackageId| build.name() == package.name();

    for record in &status.rollbacks {
        if record.missing.iter().any(|build| named.includes(build)) {
            return Err("the host has no package file for the previous version");
        }

        let builds = record.remaining_packages();
        if builds.iter().any(has_name) {
            return Ok(builds.iter().any(|b| named.includes(b)).then_some(record));
        }
    }

    let latest = status
        .history
        .iter()
        .filter(|run| {
            status
                .rollbacks
                .iter()
                .all(|r| r.transaction != run.transaction)
        })
        .flat_map(|run| &run.changes)
        .filter(|change| change.outcome == ChangeOutcome::Installed)
        .find_map(|change| change.to.as_ref().filter(|build| has_name(build)));
    if latest.is_some_and(|build| named.includes(build)) {
        return Err("the host no longer has the previous packages of that update");
    }
    Ok(None)
}

fn describe_changes(status: &NodeUpdateStatus, record: &RollbackRecord) -> Vec<String> {
    let runs = status
        .history
        .iter()
        .filter(|run| run.transaction == record.transaction);
    let previous: BTreeMap<_, _> = runs
        .flat_map(|run| &run.changes)
        .filter_map(|change| Some((change.to.as_ref()?, change.from.as_ref()?)))
        .collect();

    // The history lacks an unfinished update, and some changes of a large update.
    let changes = record
        .remaining_packages()
        .iter()
        .map(|build| match previous.get(build) {
            Some(previous) => format!("roll back {build} to {previous}"),
            None => format!("roll back {build}"),
        });
    let warning = record
        .message
        .iter()
        .map(|message| format!("warning: {message}"));
    changes.chain(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const AT: &str = "2026-12-23T01:00:00Z";
    const ID: &str = "0000000000000000";

    /// Returns a node with one rollback record for each build and state, newest first.
    fn node(name: &str, records: &[(&str, &str)]) -> NodeUpdate {
        let records: Vec<Value> = (0..).zip(records).map(|(id, (build, state))| {
            json!({ "transaction": format!("{id:016}"), "packages": [build], "state": state })
        }).collect();
        let run = json!({
            "transaction": ID, "startedAt": AT, "finishedAt": AT, "packages": 1, "patches": 0, "rebooted": false,
            "changes": [{ "from": "bash=1", "to": "bash=2", "outcome": "Installed", "at": AT }],
        });

        from_value(json!({
            "metadata": { "name": name },
            "spec": { "stage": "stable", "requestedStage": "auto", "check": "" },
            "status": {
                "agentVersion": "1", "reportedAt": AT, "kernel": "6", "check": "", "rollbacks": records, "history": [run],
            },
        }))
        .unwrap()
    }

    fn selected(package: Option<&str>) -> String {
        let mut unhealthy = node("unhealthy", &[("bash=2", "Failed")]);
        let repair =
            json!({ "node": "unhealthy", "transaction": ID, "since": AT, "change": "Repair" });
        let transaction = json!({ "id": ID, "reboot": "never", "startedAt": AT, "since": AT, "phase": "Verifying", "periods": [repair] });
        unhealthy.spec.transaction = from_value(transaction).unwrap();

        let updates = vec![
            node(
                "earlier",
                &[("curl=2", "Available"), ("bash=2", "ManualOnly")],
            ),
            node("evicted", &[]),
            node("missing", &[("bash=2", "Unavailable")]),
            node(
                "replaced",
                &[("bash=3", "Available"), ("bash=2", "Available")],
            ),
            node(
                "restored",
                &[("bash=2", "Restored"), ("curl=2", "Available")],
            ),
            unhealthy,
        ];
        let mut nodes: Vec<_> = updates.iter().map(NodeUpdate::name_any).collect();
        nodes.push("silent".into());

        let package = package.map(|text| text.parse().unwrap());
        let selection = Selection::of(&updates, &nodes, package.as_ref());
        let possible = selection
            .possible
            .iter()
            .map(|r| format!("{}: {}", r.node, r.changes.concat()));
        possible
            .chain(selection.describe_impossible())
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[test]
    fn selects_only_the_latest_update() {
        insta::assert_snapshot!(selected(None), @"
        unhealthy: roll back bash=2 to bash=1
        earlier: roll back curl=2
        replaced: roll back bash=3
        cannot roll back evicted: the host has no record of a package update
        cannot roll back missing: the host lacks the previous packages
        cannot roll back restored: the latest update is already rolled back
        cannot roll back silent: the update agent has not reported a status
        ");
    }

    #[test]
    fn selects_every_node_that_may_have_a_version() {
        insta::assert_snapshot!(selected(Some("bash=2")), @"
        unhealthy: roll back bash=2 to bash=1
        earlier: roll back bash=2
        cannot roll back evicted: the host no longer has the previous packages of that update
        cannot roll back missing: the host lacks the previous packages
        cannot roll back silent: the update agent has not reported a status
        ");
    }
}
