//! Formats the update history of the nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use config::{format_table, shorten_partial_list, table_with_notes};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::Serialize;
use updates_agent::UpdateRecord;
use updates_api::api::{Rollback, RollbackOutcome};
use updates_api::{PackageId, time_format};

use super::audit::NodeRecords;

/// An entry in the update history: an update and the name of its node.
#[derive(Debug, Serialize)]
pub struct PastUpdate {
    node: String,
    #[serde(flatten)]
    record: UpdateRecord,
}

impl PastUpdate {
    /// Returns the update's rows in the table of versions. `smartup updates ban` accepts the builds.
    fn change_rows(&self, zone: &TimeZone) -> impl Iterator<Item = Vec<String>> {
        let build = |name: Option<&PackageId>| name.map_or("-".into(), ToString::to_string);
        self.record.changes().iter().map(move |change| {
            vec![
                change
                    .at
                    .0
                    .to_zoned(zone.clone())
                    .strftime("%m-%d %H:%M")
                    .to_string(),
                self.node.clone(),
                match (&change.from, &change.to) {
                    (Some(from), Some(to)) if from.is_same_package(to) => from.version(),
                    (from, _) => build(from.as_ref()),
                },
                build(change.to.as_ref()),
                change.outcome.to_string(),
            ]
        })
    }

    fn output_section(&self, zone: &TimeZone) -> Option<String> {
        // A compromised node must not send escape sequences to the terminal.
        let lines: Vec<_> = self
            .record
            .output()?
            .lines()
            .map(|l| l.replace(char::is_control, " "))
            .collect();
        Some(format!(
            "Last output of the package manager on {}, {}:\n  {}",
            self.node,
            time_format::in_zone(self.record.time(), zone),
            lines.join("\n  ")
        ))
    }

    /// Returns the cells of the update's row in the history table, and the details below the row.
    fn table_row(&self, zone: &TimeZone) -> (Vec<String>, Option<String>) {
        let Self { node, record } = self;
        let Some(run) = record.run() else {
            let packages = record.changes().len().to_string();
            let cells = ["-", node, "-", &packages, "-", "-", "not finished"];
            return (cells.map(str::to_owned).into(), None);
        };

        let failure = run.failure.as_ref();
        let finished_rollback = run
            .rollback
            .as_ref()
            .filter(|r| failure.is_some() && r.outcome != RollbackOutcome::Pending);
        let details = [
            run.operation.clone(),
            failure.map(|failure| failure.message.clone()),
            finished_rollback.map(Rollback::describe),
            run.reboot_reason
                .as_ref()
                .map(|reason| format!("reboot: {reason}")),
            run.interruptions
                .as_ref()
                .map(|harm| harm.describe().join("; ")),
            run.skipped_checks
                .as_ref()
                .map(|checks| format!("skipped checks: {checks}")),
            run.without_rollback
                .as_ref()
                .map(|names| format!("without a rollback: {names}")),
            (!run.package_names.is_empty()).then(|| {
                let omitted = run.omitted_package_names.unwrap_or_default();
                let names = shorten_partial_list(&run.package_names, omitted, usize::MAX, ", ");
                format!("packages: {names}")
            }),
        ];
        let details: Vec<_> = details.into_iter().flatten().collect();

        // A requested rollback does not record how many packages it has restored.
        let count = |count: u32| {
            if count == 0 {
                "-".to_owned()
            } else {
                count.to_string()
            }
        };
        let cells = vec![
            time_format::in_zone(run.finished_at.0, zone),
            node.clone(),
            time_format::duration_text(run.finished_at.0.duration_since(run.started_at.0)),
            count(run.packages),
            count(run.patches),
            if run.rebooted { "yes" } else { "no" }.to_owned(),
            failure.map_or("succeeded".into(), |failure| failure.reason.to_string()),
        ];
        (cells, (!details.is_empty()).then(|| details.join("; ")))
    }
}

/// Returns the updates of all given nodes that did not finish before `since`, newest first.
pub fn past_updates(nodes: Vec<NodeRecords>, since: Option<Timestamp>) -> Vec<PastUpdate> {
    let mut all = Vec::new();
    for NodeRecords { node, records, .. } in nodes {
        all.extend(records.into_iter().map(|record| PastUpdate {
            node: node.clone(),
            record,
        }));
    }
    all.retain(|past| since.is_none_or(|since| since <= past.record.time()));
    all.sort_by_key(|past| Reverse(past.record.time()));
    all
}

/// Formats the history tables, and the newest output of the package manager on each node. `selected`
/// contains the node names from the command line, and is empty for all nodes.
pub fn format_history(
    all: &[PastUpdate],
    selected: &[String],
    since: Option<Timestamp>,
    zone: &TimeZone,
) -> String {
    let period = since.map_or("yet".into(), |at| {
        format!("since {}", time_format::in_zone(at, zone))
    });
    match selected {
        _ if !all.is_empty() => {}
        [] => return format!("No updates have finished {period}."),
        nodes => return format!("No updates have finished on {} {period}.", nodes.join(", ")),
    }

    let mut sections = vec![table_with_notes(
        &[
            "finished",
            "node",
            "duration",
            "packages",
            "live patches",
            "rebooted",
            "result",
        ],
        all.iter().map(|past| past.table_row(zone)).collect(),
    )];

    let changes: Vec<_> = all.iter().flat_map(|past| past.change_rows(zone)).collect();
    if !changes.is_empty() {
        let header = ["time", "node", "from", "to", "outcome"];
        let table = format_table(&header, changes);
        sections.push(format!("Package changes:\n{table}"));
    }

    let mut shown = BTreeSet::new();
    for past in all {
        if let Some(section) = past.output_section(zone)
            && shown.insert(&past.node)
        {
            sections.push(section);
        }
    }

    if all
        .iter()
        .filter_map(|past| past.record.run())
        .any(|run| run.changes_omitted)
    {
        let note = "Some versions are omitted. To read them from the hosts, pass `--local` on a host, or `-f FILE`.";
        sections.push(note.to_owned());
    }
    sections.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn lists_the_newest_update_first() {
        let run = |from: &str, to: &str, more: serde_json::Value| {
            let mut run = json!({
                "state": "Finished",
                "transaction": "0123456789abcdef", "startedAt": from, "finishedAt": to, "packages": 3, "patches": 0, "rebooted": true,
            });
            run.as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            run
        };
        let update = |name: &str, runs: serde_json::Value| {
            let history = json!({ "records": runs, "errors": [] });
            NodeRecords::from((name.to_owned(), serde_json::from_value(history).unwrap()))
        };
        let failure = json!({ "failure": { "reason": "InstallFailed", "message": "postinst: exit code 1", "at": "2026-11-21T01:10:00Z" }, "rebooted": false });
        let change = json!({ "from": "bash=5.1", "to": "bash=5.2", "outcome": "Installed", "at": "2026-11-21T01:02:00Z" });
        let versions = json!({ "changes": [change], "changesOmitted": true });
        let all = vec![
            update(
                "h1",
                json!([run(
                    "2026-11-21T01:00:00Z",
                    "2026-11-21T01:10:30Z",
                    versions
                )]),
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
        insta::assert_snapshot!(format_history(&past_updates(all, None), &[], None, &TimeZone::UTC), @"
        FINISHED                   NODE   DURATION    PACKAGES   REBOOTED   RESULT
        Sat 2026-11-21 03:12 UTC   h2     2 h 1 min   3          no         InstallFailed
          postinst: exit code 1
        Sat 2026-11-21 01:10 UTC   h1     10 min      3          yes        succeeded
        Sun 2026-11-01 01:00 UTC   h2     40 s        -          yes        succeeded
          command clean-images

        Package changes:
        TIME          NODE   FROM   TO         OUTCOME
        11-21 01:02   h1     5.1    bash=5.2   Installed

        Some versions are omitted. To read them from the hosts, pass `--local` on a host, or `-f FILE`.
        ");
        let none = |only: &[&str]| {
            format_history(
                &[],
                &only.iter().map(ToString::to_string).collect::<Vec<_>>(),
                None,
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
    fn since_omits_the_earlier_updates() {
        let count = |since: &str| {
            let record = json!({ "state": "Unfinished", "transaction": "0123456789abcdef", "startedAt": "2026-11-21T01:00:00Z", "changes": [] });
            let history = serde_json::from_value(json!({ "records": [record], "errors": [] }));
            let node = NodeRecords::from(("h1".to_owned(), history.unwrap()));
            past_updates(vec![node], Some(since.parse().unwrap())).len()
        };
        assert_eq!(
            ["2026-11-21T01:00:00Z", "2026-11-21T01:00:01Z"].map(count),
            [1, 0]
        );
    }

    #[test]
    fn a_requested_rollback_has_no_package_count() {
        let (at, id) = ("2026-11-21T01:00:00Z", "0123456789abcdef");
        let request = json!({ "at": at, "rollback": { "transaction": id } });
        let run = json!({
            "transaction": id, "startedAt": at, "finishedAt": at, "packages": 0, "patches": 0,
            "rebooted": false, "rollback": { "outcome": "Succeeded", "request": request },
        });
        let past = PastUpdate {
            node: "h1".into(),
            record: UpdateRecord::Finished(serde_json::from_value(run).unwrap()),
        };
        assert_eq!(past.table_row(&TimeZone::UTC).0[3], "-");
    }

    #[test]
    fn an_update_names_the_reason_for_its_reboot_and_its_harm() {
        let at = "2026-11-21T01:00:00Z";
        let run = json!({
            "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 0, "patches": 0,
            "rebooted": true, "rebootReason": "a new kernel", "interruptions": { "jobs": ["Job n/backup"] },
        });
        let past = PastUpdate {
            node: "h1".into(),
            record: UpdateRecord::Finished(serde_json::from_value(run).unwrap()),
        };
        assert_eq!(
            past.table_row(&TimeZone::UTC).1.unwrap(),
            "reboot: a new kernel; evicted while running: Job n/backup"
        );
    }

    #[test]
    fn packages_are_named() {
        let at = "2026-11-21T01:00:00Z";
        let failed = json!({ "reason": "InstallFailed", "message": "no", "at": at });
        for (failure, omitted, outcome) in [
            (Value::Null, None, "packages: bash, curl"),
            (Value::Null, Some(5), "packages: bash, curl and 5 more"),
            (failed, None, "no; packages: bash, curl"),
        ] {
            let run = json!({
                "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at,
                "packages": 2, "packageNames": ["bash", "curl"], "patches": 0, "rebooted": false,
                "omittedPackageNames": omitted, "failure": failure,
            });
            let past = PastUpdate {
                node: "h1".into(),
                record: UpdateRecord::Finished(serde_json::from_value(run).unwrap()),
            };
            assert_eq!(past.table_row(&TimeZone::UTC).1.unwrap(), outcome);
        }
    }

    #[test]
    fn shows_the_newest_output_of_each_node() {
        let past = |node: &str, output: &str| {
            let record = json!({
                "state": "Unfinished", "transaction": "0123456789abcdef",
                "startedAt": "2026-11-21T01:00:00Z", "changes": [], "output": output,
            });
            PastUpdate {
                node: node.into(),
                record: serde_json::from_value(record).unwrap(),
            }
        };
        let all = [
            past("h1", "one\n\u{1b}two"),
            past("h1", "older"),
            past("h2", "three"),
        ];

        let text = format_history(&all, &[], None, &TimeZone::UTC);
        insta::assert_snapshot!(text.split_once("\n\n").unwrap().1, @"
        Last output of the package manager on h1, Sat 2026-11-21 01:00 UTC:
          one
           two

        Last output of the package manager on h2, Sat 2026-11-21 01:00 UTC:
          three
        ");
    }
}
