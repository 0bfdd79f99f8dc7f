//! The lines of a summary that report why nodes rebooted, and what their updates interrupted.

use std::collections::{BTreeMap, BTreeSet};

use config::shorten_list;
use updates_api::api::{Interruptions, UpdateRun};

use super::{MAX_GROUPS, MAX_LISTED};

/// Returns one sentence for all nodes with the same reason.
pub(super) fn describe_reboots(runs: &[(&str, &UpdateRun)]) -> Option<String> {
    let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
    for (node, run) in runs.iter().filter(|(_, run)| run.rebooted) {
        let nodes = groups.entry(run.reboot_reason.as_deref()).or_default();
        nodes.insert(*node);
    }

    let sentences = groups.into_iter().map(|(reason, nodes)| {
        let nodes = shorten_list(&Vec::from_iter(nodes), MAX_LISTED, ", ");
        match reason {
            Some(reason) => format!("Rebooted {nodes}: {:.256}.", reason.trim_end_matches('.')),
            None => format!("Rebooted {nodes}."),
        }
    });
    let sentences: Vec<_> = sentences.collect();
    (!sentences.is_empty()).then(|| shorten_list(&sentences, MAX_GROUPS, " "))
}

/// Returns one line for each kind of harm.
pub(super) fn describe_interruptions(runs: &[(&str, &UpdateRun)]) -> Vec<String> {
    let mut all = Interruptions::default();
    for found in runs
        .iter()
        .filter_map(|(_, run)| run.interruptions.as_deref())
    {
        all.add(found);
    }

    let mut lines = all.describe();
    for line in &mut lines {
        *line = format!("{line:.800}.");
        if let Some(first) = line.get_mut(..1) {
            first.make_ascii_uppercase();
        }
    }
    if !all.jobs.is_empty() {
        lines.push("To protect a long Job, list its labels in `rollout.blockingPods`.".into());
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn run(reason: Option<&str>, interruptions: &Value) -> UpdateRun {
        let at = "2026-11-21T01:00:00Z";
        from_value(json!({
            "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0,
            "rebooted": true, "rebootReason": reason, "interruptions": interruptions,
        }))
        .unwrap()
    }

    #[test]
    fn a_summary_has_the_reasons_and_the_harm() {
        let kernel = Some("a new kernel is installed");
        let first = run(
            kernel,
            &json!({ "workloads": ["StatefulSet n/db"], "jobs": ["Job n/backup"] }),
        );
        let second = run(
            kernel,
            &json!({ "workloads": ["StatefulSet n/db"], "emptyDirs": ["StatefulSet n/db"] }),
        );
        let of_earlier_release = run(None, &Value::Null);
        let runs = [("h1", &first), ("h2", &second), ("h3", &of_earlier_release)];

        assert_eq!(
            describe_reboots(&runs).unwrap(),
            "Rebooted h3. Rebooted h1, h2: a new kernel is installed."
        );
        insta::assert_snapshot!(describe_interruptions(&runs).join("\n"), @"
        Interrupted: StatefulSet n/db.
        Evicted while running: Job n/backup.
        Lost emptyDir data: StatefulSet n/db.
        To protect a long Job, list its labels in `rollout.blockingPods`.
        ");
    }
}
