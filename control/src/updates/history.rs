//! Reads and formats the finished updates of the nodes.

use engine::{Error, Result};
use jiff::tz::TimeZone;
use lifecycle::format_table;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use updates::api::UpdateRun;
use updates::time_format;

use super::client::UpdateObjects;
use super::edits::no_such_node;

/// An entry in the update history: a finished update run and the name of its node.
#[derive(Debug, Serialize)]
pub struct PastUpdate {
    node: String,
    #[serde(flatten)]
    run: UpdateRun,
}

impl PastUpdate {
    /// Returns the cells of the update's row in the history table.
    fn table_cells(&self, zone: &TimeZone) -> Vec<String> {
        let Self { node, run } = self;
        let duration = run.finished_at.0.duration_since(run.started_at.0);
        let outcome = match &run.failure {
            Some(failure) => format!("{}: {}", failure.reason, failure.message),
            None => "succeeded".into(),
        };
        let outcome = match &run.operation {
            Some(operation) => format!("{operation}: {outcome}"),
            None => outcome,
        };
        let outcome = match &run.package_names {
            Some(names) => format!("{outcome} (packages: {names})"),
            None => outcome,
        };
        let rebooted = if run.rebooted { "yes" } else { "no" };
        let numbers = [
            run.packages.to_string(),
            run.patches.to_string(),
            rebooted.to_owned(),
        ];
        [
            vec![
                time_format::local_and_utc(run.finished_at.0, zone),
                node.clone(),
                time_format::duration_text(duration),
            ],
            numbers.to_vec(),
            vec![outcome],
        ]
        .concat()
    }
}

/// Returns the finished updates of `nodes`, newest first. An empty list selects all nodes.
///
/// # Errors
/// Fails if a node is unknown, if the cluster runs a third-party operator, or if an API request
/// fails.
pub async fn read_history(objects: &UpdateObjects, nodes: &[String]) -> Result<Vec<PastUpdate>> {
    objects.read_manager().await?;
    if objects.node_updates.is_none() {
        return Err(Error::failed(
            "cannot show the update history: this cluster runs a third-party update operator \
             instead of smartup's",
        ));
    }
    let mut updates: Vec<HistoryUpdate> = objects.read_node_updates().await?;
    let names: Vec<_> = updates.iter().map(|u| u.metadata.name.as_str()).collect();
    if let Some(unknown) = nodes.iter().find(|n| !names.contains(&n.as_str())) {
        return Err(no_such_node(unknown, &names));
    }
    updates.retain(|update| nodes.is_empty() || nodes.contains(&update.metadata.name));
    Ok(past_updates(updates))
}

/// The fields of a `NodeUpdate` that the update history needs.
#[derive(Debug, Clone, Deserialize)]
struct HistoryUpdate {
    metadata: HistoryMetadata,
    status: Option<HistoryRuns>,
}

impl HistoryUpdate {
    /// Returns the finished updates of the node. Skips history entries that cannot be parsed.
    fn into_runs(self) -> impl Iterator<Item = PastUpdate> {
        let Self { metadata, status } = self;
        status
            .unwrap_or_default()
            .history
            .into_iter()
            .filter_map(move |run: Value| {
                Some(PastUpdate {
                    node: metadata.name.clone(),
                    run: UpdateRun::deserialize(run).ok()?,
                })
            })
    }
}

#[derive(Debug, Clone, Deserialize)]
struct HistoryMetadata {
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct HistoryRuns {
    #[serde(default)]
    history: Vec<Value>,
}

/// Returns the finished updates of all given nodes, newest first. Skips entries that cannot be
/// parsed, such as entries written by a later version.
fn past_updates(updates: Vec<HistoryUpdate>) -> Vec<PastUpdate> {
    let mut all: Vec<PastUpdate> = updates
        .into_iter()
        .flat_map(HistoryUpdate::into_runs)
        .collect();
    all.sort_by(|a, b| {
        b.run
            .finished_at
            .0
            .cmp(&a.run.finished_at.0)
            .then_with(|| a.node.cmp(&b.node))
    });
    all
}

/// Formats the history table. `selected` contains the node names from the command line, and is
/// empty for all nodes.
pub fn format_history(all: &[PastUpdate], selected: &[String], zone: &TimeZone) -> String {
    match selected {
        _ if !all.is_empty() => {}
        [] => return "No updates have finished yet.".into(),
        [node] => return format!("No updates have finished on {node} yet."),
        nodes => return format!("No updates have finished on {} yet.", nodes.join(", ")),
    }
    format_table(
        &[
            "finished",
            "node",
            "duration",
            "packages",
            "live patches",
            "rebooted",
            "result",
        ],
        all.iter().map(|past| past.table_cells(zone)).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn lists_the_newest_update_first() {
        let run = |from: &str, to: &str, more: serde_json::Value| {
            let mut run = json!({
                "transaction": "0123456789abcdef", "startedAt": from, "finishedAt": to, "packages": 3, "patches": 0, "rebooted": true,
            });
            run.as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            run
        };
        let update = |name: &str, runs: serde_json::Value| {
            serde_json::from_value::<HistoryUpdate>(
                json!({ "metadata": { "name": name }, "status": { "history": runs } }),
            )
            .unwrap()
        };
        let failure = json!({ "failure": { "reason": "InstallFailed", "message": "postinst: exit code 1", "at": "2026-11-21T01:10:00Z" }, "rebooted": false });
        let all = [
            update(
                "h1",
                json!([run("2026-11-21T01:00:00Z", "2026-11-21T01:10:30Z", json!({})), { "later": 1 }]),
            ),
            update(
                "h2",
                json!([
                    run("2026-11-21T01:11:00Z", "2026-11-21T03:12:00Z", failure),
                    run(
                        "2026-11-01T01:00:00Z",
                        "2026-11-01T01:00:40Z",
                        json!({ "operation": "command clean-images", "packages": 0 })
                    )
                ]),
            ),
            update("h3", json!([])),
        ];
        insta::assert_snapshot!(format_history(&past_updates(all.to_vec()), &[], &TimeZone::UTC), @"
        FINISHED                   NODE   DURATION    PACKAGES   LIVE PATCHES   REBOOTED   RESULT
        Sat 2026-11-21 03:12 UTC   h2     2 h 1 min   3          0              no         InstallFailed: postinst: exit code 1
        Sat 2026-11-21 01:10 UTC   h1     10 min      3          0              yes        succeeded
        Sun 2026-11-01 01:00 UTC   h2     40 s        0          0              yes        command clean-images: succeeded
        ");
        let none = |only: &[&str]| {
            format_history(
                &[],
                &only.iter().map(ToString::to_string).collect::<Vec<_>>(),
                &TimeZone::UTC,
            )
        };
        insta::assert_snapshot!([none(&[]), none(&["h3"]), none(&["h3", "h4"])].join("\n"), @"
        No updates have finished yet.
        No updates have finished on h3 yet.
        No updates have finished on h3, h4 yet.
        ");
    }

    #[test]
    fn packages_are_named() {
        let at = "2026-11-21T01:00:00Z";
        let failed = json!({ "reason": "InstallFailed", "message": "no", "at": at });
        for (failure, outcome) in [
            (Value::Null, "succeeded (packages: bash, curl)"),
            (failed, "InstallFailed: no (packages: bash, curl)"),
        ] {
            let run = json!({
                "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at,
                "packages": 2, "packageNames": "bash, curl", "patches": 0, "rebooted": false,
                "failure": failure,
            });
            let past = PastUpdate {
                node: "h1".into(),
                run: serde_json::from_value(run).unwrap(),
            };
            assert_eq!(past.table_cells(&TimeZone::UTC).pop().unwrap(), outcome);
        }
    }
}
