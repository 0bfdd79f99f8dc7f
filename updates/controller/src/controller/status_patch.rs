//! The merge patch that updates the status of the `UpdateManager`.

use serde::Serialize;
use serde_json::Value;
use updates_api::api::{NodeStatus, UpdateManagerStatus};
use updates_api::diff_patch;

/// A JSON merge patch for the status of the `UpdateManager`.
#[derive(Debug, Serialize)]
pub(super) struct StatusPatch<'a> {
    status: ChangedStatus<'a>,
}

/// The status fields in a merge patch. `others` contains all other changed fields, with null for
/// removed fields, which a merge patch would otherwise keep. `nodes` is borrowed to avoid copying
/// thousands of entries.
#[derive(Debug, Serialize)]
struct ChangedStatus<'a> {
    nodes: &'a [NodeStatus],
    #[serde(flatten)]
    others: Option<Value>,
}

impl<'a> StatusPatch<'a> {
    pub(super) fn new(
        before: &UpdateManagerStatus,
        after: &'a UpdateManagerStatus,
    ) -> serde_json::Result<Self> {
        let others = diff_patch(&without_nodes(before)?, &without_nodes(after)?);
        let nodes = &after.nodes;
        Ok(Self {
            status: ChangedStatus { nodes, others },
        })
    }
}

fn without_nodes(status: &UpdateManagerStatus) -> serde_json::Result<Value> {
    serde_json::to_value(UpdateManagerStatus {
        observed_generation: status.observed_generation,
        suspended: status.suspended,
        nodes: Vec::new(),
        overview: status.overview.clone(),
        notified: status.notified.clone(),
        summary: status.summary.clone(),
        notification_test: status.notification_test.clone(),
        rollout_statuses: status.rollout_statuses.clone(),
        k3s: status.k3s.clone(),
        notices: status.notices.clone(),
        conditions: status.conditions.clone(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sets_removed_fields_to_null() {
        let status = |json| serde_json::from_value::<UpdateManagerStatus>(json).unwrap();
        let since = "2026-11-21T08:00:00Z";
        let group = |unhealthy: Value| json!({ "nodes": 1, "unhealthyReason": unhealthy, "reboots": { "needed": false, "since": since } });
        let before = status(json!({
            "k3s": { "since": since, "error": "no answer" },
            "upstreamClusters": [group(Value::Null)], "cluster": group("h1: it is not ready".into()),
        }));
        let after = status(json!({ "k3s": { "since": since }, "cluster": group(Value::Null) }));
        let patch = serde_json::to_value(StatusPatch::new(&before, &after).unwrap()).unwrap();
        let expected = json!({ "status": {
            "nodes": [], "k3s": { "error": null }, "upstreamClusters": null, "cluster": { "unhealthyReason": null },
        } });
        assert_eq!(patch, expected);
        let patch = serde_json::to_value(StatusPatch::new(&after, &after).unwrap()).unwrap();
        assert_eq!(patch, json!({ "status": { "nodes": [] } }));
    }
}
