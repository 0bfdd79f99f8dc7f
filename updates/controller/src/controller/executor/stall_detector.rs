//! Tracks how long each node that is being updated has reported no progress.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;
use updates_api::api::AgentProgress;

use super::super::observed::ObservedCluster;

/// The last observed readiness and progress of each node that is being updated, with the time of
/// the last change on the monotonic clock. The times are reset when the controller restarts, for
/// example after losing the connection to the API, and at the end of an emergency stop.
#[derive(Debug, Default)]
pub(super) struct StallDetector(BTreeMap<String, SeenProgress>);

#[derive(Debug)]
struct SeenProgress {
    ready: bool,
    is_stopped: bool,
    progress: Option<AgentProgress>,
    since: Instant,
    first_seen: Instant,
}

impl StallDetector {
    /// Records the readiness and progress of each node that is being updated, and resets the stall
    /// timer of each node whose readiness or progress has changed.
    pub(super) fn observe_nodes(&mut self, cluster: &ObservedCluster, now: Instant) {
        let is_stopped = cluster.is_stopped();
        self.0.retain(|_, seen| is_stopped || !seen.is_stopped);

        let updating = cluster
            .updates
            .iter()
            .filter(|(_, update)| update.spec.transaction.is_some());
        let existing = updating
            .filter_map(|(name, update)| Some((name, update, cluster.nodes.get(name)?.ready)));
        let seen = existing.map(|(name, update, ready)| {
            let progress = update.status.as_ref().and_then(|s| s.progress.clone());
            let previous = self
                .0
                .get(name)
                .filter(|b| b.ready == ready && b.progress == progress);
            (
                name.clone(),
                SeenProgress {
                    ready,
                    is_stopped,
                    progress,
                    since: previous.map_or(now, |b| b.since),
                    first_seen: self.0.get(name).map_or(now, |b| b.first_seen),
                },
            )
        });
        self.0 = seen.collect();
    }

    /// Returns the time at which the readiness or update progress of `node` last changed. `wall` is
    /// the wall-clock time that corresponds to `now`. Returns `None` if no update of the node is
    /// being tracked.
    pub(super) fn silent_since(
        &self,
        node: &str,
        now: Instant,
        wall: Timestamp,
    ) -> Option<Timestamp> {
        wall_time(self.0.get(node)?.since, now, wall)
    }

    /// Returns the time since which the update of `node` has been tracked, if it is being tracked.
    pub(super) fn watched_since(
        &self,
        node: &str,
        now: Instant,
        wall: Timestamp,
    ) -> Option<Timestamp> {
        wall_time(self.0.get(node)?.first_seen, now, wall)
    }
}

/// Converts `at` to the wall clock, on which `now` is `wall`.
fn wall_time(at: Instant, now: Instant, wall: Timestamp) -> Option<Timestamp> {
    let elapsed = SignedDuration::try_from(now.saturating_duration_since(at)).ok()?;
    wall.checked_sub(elapsed).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use serde_json::{Value, json};
    use updates_api::api::NodeUpdate;

    use super::super::super::observed::{NodeView, PartialNode};
    use super::*;

    fn cluster(ready: &str, at: Option<&str>) -> ObservedCluster {
        let node = json!({ "metadata": { "name": "h1" }, "spec": {}, "status": { "conditions": [{ "type": "Ready", "status": ready }] } });
        let node = NodeView::of(&serde_json::from_value::<PartialNode>(node).unwrap());
        let progress = at
            .map_or(Value::Null, |at| json!({ "transaction": "0123456789abcdef", "phase": "Installing", "since": "2026-11-21T12:00:00Z", "outcome": "Running", "at": at }));
        let time = "2026-11-21T12:00:00Z";
        let update: NodeUpdate = serde_json::from_value(json!({
            "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": "h1" },
            "spec": {
                "stage": "fast", "requestedStage": "auto", "check": "a",
                "transaction": { "id": "0123456789abcdef", "reboot": "never", "startedAt": time, "phase": "Installing", "since": time },
            },
            "status": { "agentVersion": "1", "reportedAt": time, "kernel": "6.1", "check": "a", "progress": progress },
        }))
        .unwrap();
        ObservedCluster {
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
            manager: None,
            nodes: [("h1".to_owned(), Arc::new(node))].into(),
            updates: [("h1".to_owned(), Arc::new(update))].into(),
        }
    }

    #[test]
    fn a_stall_is_measured_from_the_last_observed_change() {
        let (start, wall) = (
            Instant::now(),
            Timestamp::UNIX_EPOCH + SignedDuration::from_hours(1000),
        );
        let mut detector = StallDetector::default();
        assert_eq!(detector.silent_since("h1", start, wall), None);
        let mut silent_minutes = |minutes: u64, cluster: &ObservedCluster| {
            let now = start + Duration::from_secs(60 * minutes);
            detector.observe_nodes(cluster, now);
            wall.duration_since(detector.silent_since("h1", now, wall).unwrap())
                .as_mins()
        };
        assert_eq!(
            silent_minutes(0, &cluster("True", None)),
            0,
            "the first observation starts the timer"
        );
        assert_eq!(silent_minutes(20, &cluster("True", None)), 20);
        // Any change counts as progress, regardless of the host's clock.
        assert_eq!(
            silent_minutes(21, &cluster("True", Some("2001-01-01T00:00:00Z"))),
            0
        );
        assert_eq!(
            silent_minutes(50, &cluster("True", Some("2001-01-01T00:00:00Z"))),
            29
        );
        assert_eq!(
            silent_minutes(51, &cluster("Unknown", Some("2001-01-01T00:00:00Z"))),
            0,
            "the node became unreachable"
        );
        assert_eq!(
            silent_minutes(90, &cluster("Unknown", Some("2001-01-01T00:00:00Z"))),
            39
        );
        assert_eq!(
            silent_minutes(91, &cluster("True", Some("2001-01-01T00:00:00Z"))),
            0,
            "the node became Ready again"
        );
        assert_eq!(
            silent_minutes(92, &cluster("True", Some("2000-01-01T00:00:00Z"))),
            0
        );
    }
}
