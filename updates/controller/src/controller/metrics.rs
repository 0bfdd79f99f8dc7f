//! The controller's metrics for Prometheus.

use std::sync::{Arc, OnceLock};

use jiff::Timestamp;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use updates_api::api::{
    NodeStatus, NodeUpdate, Suspect, Tristate, UpdateManagerSpec, UpdateManagerStatus,
};
use updates_planner::node_status::summarize_nodes;
use updates_runtime::health_server::time_metric;

use super::executor::NodeDecisions;
use super::observed::ObservedCluster;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StageLabel {
    stage: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabel {
    kind: &'static str,
    status: String,
    reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeLabel {
    node: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PhaseLabel {
    phase: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EventLabel {
    event: &'static str,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SuspectLabel {
    node: String,
    versions: String,
    reason: String,
    check: String,
    needs_person: String,
}

impl SuspectLabel {
    fn of(suspect: &Suspect) -> Self {
        // The encoder does not escape label values, and a node can choose its failure message.
        let plain = |text: &str| text.replace(['"', '\\', '\n'], "");
        Self {
            node: suspect.node.clone(),
            versions: plain(&updates_api::api::describe_versions(&suspect.versions)),
            reason: suspect.failure.reason.to_string(),
            check: plain(suspect.failure.check.as_deref().unwrap_or_default()),
            needs_person: suspect.needs_person().to_string(),
        }
    }
}

#[derive(Clone)]
pub(super) struct ControllerMetrics {
    pub(super) is_leader: Gauge,
    pub(super) passes: Histogram,
    pub(super) writes: Counter,
    pub(super) failures: Counter,
    stages: Family<StageLabel, Gauge>,
    node_status: Family<StatusLabel, Gauge>,
    reboots: Family<NodeLabel, Gauge>,
    phases: Family<PhaseLabel, Gauge>,
    updates: Family<EventLabel, Counter>,
    bans: OptionalGauge,
    suspects: Family<SuspectLabel, Gauge>,
    certificates: Family<NodeLabel, Gauge>,
    snapshots_overdue: OptionalGauge,
    unfixed_nodes: OptionalGauge,
    unchecked_nodes: OptionalGauge,
    webhook_failing: OptionalGauge,
    oldest_fix: Gauge,
    failed_nodes: OptionalGauge,
}

/// A gauge that has no sample until it is set. A standby controller does not watch the cluster, so
/// it must not report that nothing is wrong.
#[derive(Debug, Clone, Default)]
struct OptionalGauge(Arc<OnceLock<Gauge>>);

impl OptionalGauge {
    fn set(&self, value: i64) {
        self.0.get_or_init(Gauge::default).set(value);
    }
}

impl EncodeMetric for OptionalGauge {
    fn encode(&self, encoder: MetricEncoder<'_>) -> std::fmt::Result {
        self.0.get().map_or(Ok(()), |gauge| gauge.encode(encoder))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

fn gauge(registry: &mut Registry, name: &str, help: &str) -> OptionalGauge {
    let gauge = OptionalGauge::default();
    registry.register(name, help, gauge.clone());
    gauge
}

impl ControllerMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            is_leader: Gauge::default(),
            passes: Histogram::new(exponential_buckets(0.001, 4.0, 8)),
            writes: Counter::default(),
            failures: Counter::default(),
            stages: Family::default(),
            node_status: Family::default(),
            reboots: Family::default(),
            phases: Family::default(),
            updates: Family::default(),
            bans: OptionalGauge::default(),
            suspects: Family::default(),
            certificates: Family::default(),
            snapshots_overdue: OptionalGauge::default(),
            unfixed_nodes: gauge(
                registry,
                "nodes_missing_security_fixes",
                "Number of nodes that lack a security fix, or that have no recent and complete check",
            ),
            unchecked_nodes: gauge(
                registry,
                "nodes_unchecked",
                "Number of nodes whose check for updates is missing, failed, incomplete or outdated",
            ),
            webhook_failing: gauge(
                registry,
                "notifications_failing",
                "1 if the webhook URL is unusable or the last notification failed, otherwise 0",
            ),
            oldest_fix: time_metric(
                registry,
                "oldest_missing_fix_timestamp",
                "Unix time since which the oldest missing security fix has been available. 0 if \
                 no missing fix is known",
            ),
            failed_nodes: OptionalGauge::default(),
        };

        // Initialize the counters to 0. Prometheus sees no increase for a counter that first
        // appears at 1.
        for event in [
            "UpdateStarted",
            "UpdateSucceeded",
            "UpdateFailed",
            "UpdateDeferred",
            "UpdateStalled",
        ] {
            metrics
                .updates
                .get_or_create(&EventLabel { event })
                .inc_by(0);
        }

        registry.register(
            "controller_is_leader",
            "1 if this controller is the leader, otherwise 0",
            metrics.is_leader.clone(),
        );
        let passes = metrics.passes.clone();
        registry.register_with_unit(
            "controller_reconcile_duration",
            "Time to compute the desired state of all nodes in one reconciliation",
            Unit::Seconds,
            passes,
        );
        registry.register(
            "controller_writes",
            "Number of successful writes to the Kubernetes API",
            metrics.writes.clone(),
        );
        registry.register(
            "controller_write_failures",
            "Number of failed writes to the Kubernetes API",
            metrics.failures.clone(),
        );
        registry.register(
            "nodes",
            "Number of nodes by update stage",
            metrics.stages.clone(),
        );
        registry.register(
            "node_update_status",
            "Number of nodes by kind of update (packages or patches), status and reason",
            metrics.node_status.clone(),
        );
        let reboots = "1 if the node requires a reboot, 0 if not, absent if unknown";
        registry.register("reboot_required", reboots, metrics.reboots.clone());
        registry.register(
            "updating_nodes",
            "Number of nodes with an update in progress, by phase",
            metrics.phases.clone(),
        );
        registry.register(
            "update_events",
            "Number of node update Events, by Event reason",
            metrics.updates.clone(),
        );
        registry.register(
            "banned_items",
            "Number of packages and live patches that are banned on all nodes",
            metrics.bans.clone(),
        );
        registry.register(
            "suspect_versions",
            "Number of versions that are suspect after a failure on the node",
            metrics.suspects.clone(),
        );
        registry.register_with_unit(
            "certificate_expiration_timestamp",
            "Unix time at which the earliest k3s certificate on the node expires",
            Unit::Seconds,
            metrics.certificates.clone(),
        );
        registry.register(
            "snapshots_overdue",
            "1 if a scheduled etcd snapshot is missing from a backup target, otherwise 0",
            metrics.snapshots_overdue.clone(),
        );
        registry.register(
            "failed_nodes",
            "Number of nodes whose last update failed or was deferred and will be retried",
            metrics.failed_nodes.clone(),
        );

        metrics
    }

    /// Updates the metrics for missing security fixes and for the webhook. Any pod can read the
    /// metrics, so the metrics do not reveal which node lacks which fix.
    pub(super) fn record_patching(&self, decided: &NodeDecisions) {
        self.record_summary(&summarize_nodes(decided.assessments.values()));
        self.webhook_failing
            .set(decided.webhook.failure().is_some().into());
    }

    /// Updates the metrics for the missing fixes and for the nodes without a recent check.
    pub(super) fn record_summary(&self, summary: &updates_api::api::NodeSummary) {
        self.unfixed_nodes
            .set((summary.nodes - summary.with_all_fixes).into());
        self.unchecked_nodes.set(summary.unchecked.into());
        self.oldest_fix.set(
            summary
                .oldest_missing_fix
                .as_ref()
                .map_or(0, |at| at.0.as_second()),
        );
    }

    /// Updates the metrics for certificate expiry, overdue snapshots and failed nodes.
    pub(super) fn record_deadlines(&self, cluster: &ObservedCluster, now: Timestamp) {
        self.certificates.clear();
        for (node, report) in cluster.reports() {
            if let Some(expiry) = &report.certificates_expire_at {
                let label = NodeLabel { node: node.into() };
                self.certificates
                    .get_or_create(&label)
                    .set(expiry.0.as_second());
            }
        }
        self.failed_nodes
            .set(i64::try_from(cluster.failed_nodes()).unwrap_or(i64::MAX));
        let overdue = cluster
            .stored_snapshots(now)
            .is_some_and(|s| s.is_overdue(now));
        self.snapshots_overdue.set(overdue.into());
    }

    /// Updates the metric for the number of banned packages and live patches.
    pub(super) fn record_bans(&self, spec: &UpdateManagerSpec, status: &UpdateManagerStatus) {
        let all = spec
            .banned_versions(&status.rollout_statuses.diagnosis.bans)
            .len();
        self.bans.set(i64::try_from(all).unwrap_or(i64::MAX));
    }

    /// Increments the Prometheus counter for an Event about a node's update. `event` is the reason
    /// of the Event.
    pub(super) fn count_event(&self, event: &'static str) {
        self.updates.get_or_create(&EventLabel { event }).inc();
    }

    /// Updates the metrics for required reboots and for the phases of the updates in progress.
    pub(super) fn record_updates<'u>(&self, updates: impl Iterator<Item = &'u NodeUpdate>) {
        self.reboots.clear();
        self.phases.clear();

        for update in updates {
            if let Some(transaction) = &update.spec.transaction {
                self.phases
                    .get_or_create(&PhaseLabel {
                        phase: transaction.describe_state().to_owned(),
                    })
                    .inc();
            }

            let needed = update.status.as_ref().map(|s| s.reboot.needed);
            let (Some(name), Some(needed @ (Tristate::Yes | Tristate::No))) =
                (&update.metadata.name, needed)
            else {
                continue;
            };
            self.reboots
                .get_or_create(&NodeLabel { node: name.clone() })
                .set(i64::from(needed == Tristate::Yes));
        }
    }

    /// Updates the metrics for the stage, update status and suspects of all nodes.
    pub(super) fn record_status(&self, status: &UpdateManagerStatus) {
        self.stages.clear();
        self.node_status.clear();
        self.suspects.clear();

        for suspect in &status.rollout_statuses.diagnosis.suspects {
            self.suspects
                .get_or_create(&SuspectLabel::of(suspect))
                .set(i64::try_from(suspect.versions.len()).unwrap_or(i64::MAX));
        }

        for NodeStatus {
            stage_name,
            ready_kernel,
            rpm_packages,
            ..
        } in &status.nodes
        {
            let stage = stage_name.map_or_else(|| "none".into(), |s| s.to_string());
            self.stages.get_or_create(&StageLabel { stage }).inc();

            for (kind, items) in [("packages", rpm_packages), ("patches", ready_kernel)] {
                let reason = items.reason.as_ref().map_or_default(ToString::to_string);
                self.node_status
                    .get_or_create(&StatusLabel {
                        kind,
                        status: items.status.to_string(),
                        reason,
                    })
                    .inc();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_controller_reports_no_number_of_missing_fixes() {
        let mut registry = Registry::default();
        let metrics = ControllerMetrics::new(&mut registry);
        let reports_zero = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            text.contains("\nnodes_missing_security_fixes 0")
        };
        assert!(!reports_zero());

        metrics.unfixed_nodes.set(0);
        assert!(reports_zero());
    }

    fn add_sample<L: Clone + Default + Eq + std::hash::Hash, M>(family: &Family<L, M>) {
        drop(family.get_or_create(&L::default()));
    }

    #[test]
    fn the_public_names_of_the_metrics() {
        let mut registry = updates_runtime::health_server::metrics_registry();
        // A metric without a sample has no line, so this pattern must name each new field.
        let ControllerMetrics {
            is_leader: _leader,
            passes: _passes,
            writes: _writes,
            failures: _failures,
            oldest_fix: _oldest_fix,
            stages,
            node_status,
            reboots,
            phases,
            updates,
            bans,
            suspects,
            certificates,
            snapshots_overdue,
            unfixed_nodes,
            unchecked_nodes,
            webhook_failing,
            failed_nodes,
        } = ControllerMetrics::new(&mut registry);

        add_sample(&stages);
        add_sample(&node_status);
        add_sample(&reboots);
        add_sample(&phases);
        add_sample(&updates);
        add_sample(&suspects);
        add_sample(&certificates);
        for gauge in [
            bans,
            snapshots_overdue,
            unfixed_nodes,
            unchecked_nodes,
            webhook_failing,
            failed_nodes,
        ] {
            gauge.set(0);
        }

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let names = integration_formats::metric_names(&text);
        integration_formats::check_names("metrics-controller", names);
    }
}
