//! The gates for the health of the other nodes, groups and clusters.

use jiff::SignedDuration;
use updates_api::api::{GroupStatus, Reason, RolloutStatuses};

use crate::context::PlanContext;
use crate::due::group_rules::find_group_status;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD, Wait};

/// The time for which an earlier group or cluster may be unhealthy. Its own alarms come first.
const GROUP_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(24);

pub(super) fn earlier_group(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.is_update_due() || !goal.scope.group.is_upstream_unhealthy() {
        return None;
    }
    unhealthy_group(goal.ctx, goal.ctx.input.rollout_statuses)
}

/// The stored status, which [`earlier_group`] reads, can be older than a failure.
pub(super) fn failing_group(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.is_update_due() || !goal.is_wave_held() || goal.scope.group.is_upstream_unhealthy() {
        return None;
    }
    unhealthy_group(goal.ctx, &goal.survey.rollout_statuses)
}

/// Returns the wait for the first unhealthy upstream cluster, or else for the first unhealthy group.
pub(super) fn unhealthy_group(
    ctx: &PlanContext<'_, '_>,
    statuses: &RolloutStatuses,
) -> Option<Wait> {
    let describe = |kind: &str, status: &GroupStatus| {
        let (name, reason) = (status.name.as_ref()?, status.unhealthy_reason.as_ref()?);
        Some(format!("the {kind} {name} is unhealthy: {reason}"))
    };
    let wait =
        |message: String| Wait::outside(Reason::ClusterUnhealthy, &message, GROUP_GRACE_PERIOD);

    let mut clusters = statuses.upstream_clusters.iter();
    if let Some(message) = clusters.find_map(|status| describe("upstream cluster", status)) {
        return Some(wait(message).with_remedy(
            "Repair that cluster or the access to it, or remove it from `rollout.upstreamClusters`.",
        ));
    }

    let message = ctx.spec.groups.iter().find_map(|(group, _)| {
        describe(
            "earlier group",
            find_group_status(&statuses.groups, Some(&group.name))?,
        )
    })?;
    Some(wait(message).with_remedy("Repair that node, or run `smartup updates suspend NODE`."))
}

pub(super) fn failing_watch(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.is_update_due() || goal.is_requested {
        return None;
    }

    let failing = goal
        .survey
        .failing
        .iter()
        .filter_map(|name| goal.ctx.nodes.get(name));
    let mut failing = failing.filter(|other| other.name() != goal.node.name());
    let other = failing.find(|other| other.software().runs_any(&goal.node.software().lacking()))?;
    Some(Wait::after(Reason::WaitingForCanary, other.name()))
}

pub(super) fn outages(goal: &Goal<'_>) -> Option<Wait> {
    let halt = goal.ctx.outages.halt?;
    let passes = goal.is_rollback() || matches!(goal.task, Some(NodeTask::Check));
    (goal.has_work() && !passes).then(|| cluster_wait(goal, Reason::ClusterUnhealthy, halt))
}

pub(super) fn health(goal: &Goal<'_>) -> Option<Wait> {
    let (node, ctx) = (goal.node, goal.ctx);
    let (reason, message) = match goal.task {
        _ if !goal.has_work() || goal.is_unfit() => None,
        Some(NodeTask::Check) => None,
        // The update that is rolled back may be the cause of the alerts and of the outages.
        _ if goal.is_rollback() => ctx.server_hold(node),
        _ if ctx.outages.halt.is_some() => None,
        _ => ctx.cluster_hold(node),
    }?;
    Some(cluster_wait(goal, reason, &message))
}

fn cluster_wait(goal: &Goal<'_>, reason: Reason, message: &str) -> Wait {
    // The reboot of another server is part of every rollout.
    if let Some(other) = goal.survey.updating {
        let ctx = goal.ctx;
        let is_turn = reason == Reason::ClusterUnhealthy
            && goal.node.server
            && ctx.nodes.get(other).is_some_and(|other| other.server)
            && ctx.outages.first_node().is_none()
            && ctx.alert_hold().is_none();
        return Wait::after(if is_turn { Reason::Queued } else { reason }, other);
    }

    if let Some(other) = goal.ctx.outages.first_node() {
        let wait = Wait::after(reason, other).explained(message);
        return wait.with_remedy("These nodes get no updates until that changes.");
    }

    if reason == Reason::ClusterUnhealthy {
        Wait::outside(reason, message, GRACE_PERIOD)
            .with_finding(|cause| cause.lasts_until_attempt = true)
    } else {
        Wait::outside(reason, message, OPERATION_GRACE_PERIOD)
    }
}
