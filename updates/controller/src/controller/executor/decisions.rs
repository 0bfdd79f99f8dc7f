//! The planner's decisions for all nodes, with the taints and conditions that follow from them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use updates_api::api::{Phase, RolloutStatuses, UpdateTransaction, Watch};
use updates_planner::{
    NextStep, PlanAction, PlanInput, UpdatePlan, WatchStep, node_status, plan_and_assess,
};

use super::notifier::WebhookStatus;
use super::{transaction_of, watches};
use crate::controller::maintenance_conditions::{MaintenanceConditions, supports_conditions};
use crate::controller::observed::{NodeView, ObservedCluster};

#[derive(Debug)]
pub(in crate::controller) struct NodeDecisions {
    /// The next step for each node, by node name.
    pub(in crate::controller) nodes: BTreeMap<String, NextStep>,
    pub(in crate::controller) rollout_statuses: RolloutStatuses,
    /// The patch status of each node, by node name.
    pub(in crate::controller) assessments: BTreeMap<String, node_status::NodeAssessment>,
    pub(in crate::controller) webhook: WebhookStatus,
    /// The message that names the unavailable nodes, if there are any.
    pub(in crate::controller) outages: Option<String>,
    /// The notices about k3s releases and the end of support. The reconcile pass adds the notices.
    pub(in crate::controller) notices: Vec<updates_api::Notice>,
    pub(super) is_calm: bool,
    /// The nodes whose start or whose wait depends on their running Jobs.
    pub(super) job_checks: BTreeSet<String>,
    /// The nodes on which the probes of the baseline run before the update starts.
    pub(super) early_probes: BTreeSet<String>,
    pub(super) unlock: Vec<u32>,
    pub(super) watches: BTreeMap<String, WatchStep>,
    /// The nodes on which the pending-drain taint must be added (true) or removed (false).
    pub(super) taints: Vec<(String, bool)>,
    /// The nodes whose maintenance conditions must change, with the new conditions.
    pub(super) conditions: Vec<(String, MaintenanceConditions)>,
}

impl NodeDecisions {
    pub(super) fn plan(
        input: &PlanInput<'_>,
        cluster: &ObservedCluster,
        webhook: WebhookStatus,
        now: Timestamp,
    ) -> Self {
        let (decision, assessments) = plan_and_assess(input, now);
        let names = input.nodes.iter().map(|node| node.node.name.to_owned());
        let assessments = names.zip(assessments).collect();

        let UpdatePlan {
            nodes,
            unlock,
            mut rollout_statuses,
            outages,
            is_calm,
            awaiting_drain,
            avoided,
            job_checks,
            early_probes,
            watches,
            queue: _,
        } = decision;
        updates_planner::track_exposures(&mut rollout_statuses, input, now);

        let conditions = |(name, node): (&String, &Arc<NodeView>)| {
            // Between two trials, the node stays in maintenance.
            let phase = transaction_of(cluster, name)
                .filter(|t| !t.is_ending())
                .map(UpdateTransaction::phase);
            let pending = awaiting_drain.contains(name.as_str());
            let desired = MaintenanceConditions::of(phase, node.cordon, pending);
            (desired != node.maintenance && supports_conditions(&node.version))
                .then(|| (name.clone(), desired))
        };
        let conditions = cluster.nodes.iter().filter_map(conditions).collect();

        let taint = |(name, node): (&String, &Arc<NodeView>)| {
            let pending = avoided.contains(name.as_str());
            (pending != node.awaits_drain && !is_undrained(cluster, name))
                .then(|| (name.clone(), pending))
        };

        Self {
            nodes: nodes
                .into_iter()
                .map(|(name, next)| (name.to_owned(), next))
                .collect(),
            rollout_statuses,
            assessments,
            webhook,
            outages,
            notices: Vec::new(),
            job_checks: job_checks.into_iter().map(str::to_owned).collect(),
            early_probes: early_probes.into_iter().map(str::to_owned).collect(),
            is_calm,
            watches: watches
                .into_iter()
                .map(|(name, step)| (name.to_owned(), step))
                .collect(),
            unlock,
            conditions,
            taints: cluster.nodes.iter().filter_map(taint).collect(),
        }
    }

    /// Returns the nodes whose health must be checked, each with its transaction.
    pub(super) fn health_checks<'a>(
        &'a self,
        cluster: &'a ObservedCluster,
    ) -> Vec<(&'a str, &'a UpdateTransaction, Option<&'a Watch>)> {
        self.nodes
            .iter()
            .filter(|(_, next)| matches!(next, NextStep::Act(PlanAction::CheckHealth)))
            .filter_map(|(name, _)| {
                Some((
                    name.as_str(),
                    transaction_of(cluster, name)?,
                    watches::watch_of(cluster, name),
                ))
            })
            .collect()
    }

    /// Returns true if the planner's decisions require no action on any node or update slot.
    pub(in crate::controller) fn is_idle(&self) -> bool {
        self.unlock.is_empty()
            && self.watches.is_empty()
            && self.taints.is_empty()
            && self.conditions.is_empty()
            && !self
                .nodes
                .values()
                .any(|next| matches!(next, NextStep::Act(_)))
    }

    /// Returns true if the planner would repeat one of these decisions while a watch lags. A finished
    /// upgrade Plan is due again until the watch of the Nodes reports the Plan's label.
    pub(in crate::controller) fn needs_watch_sync(&self, cluster: &ObservedCluster) -> bool {
        self.nodes.iter().any(|(name, next)| {
            matches!(next, NextStep::Act(PlanAction::Finish { .. }))
                && transaction_of(cluster, name).is_some_and(|t| t.plan.is_some())
        })
    }
}

/// Returns true if a node's update is in `Draining` or an earlier phase. The node's pending-drain
/// taint stays unchanged during these phases.
fn is_undrained(cluster: &ObservedCluster, name: &str) -> bool {
    transaction_of(cluster, name).is_some_and(|t| {
        matches!(
            t.phase(),
            Phase::Checking
                | Phase::Downloading
                | Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
        ) || (t.phase() == Phase::Installing && t.remaining_pods.is_none())
    })
}
