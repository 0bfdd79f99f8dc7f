//! Finds the work that is due on one node, and the reasons why that work must wait.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{NodeUpdateStatus, Reason, Version};
use updates_api::{NodeRequest, WaitReason, WindowGate, window_gate};

use super::candidate::{NodeTask, will_drain};
use crate::context::PlanContext;
use crate::due::backoff;
use crate::due::eligibility::{self, Eligibility};
use crate::due::recall::{self, Urgency};
use crate::due::trial::{self, DueTrial};
use crate::due::undo::Undo;
use crate::input::NodeInput;
use crate::node_status::{hold_end, hold_reasons, is_agent_silent};
use crate::start::estimate;
use crate::watch;

/// Checks whether work is due on a node, regardless of maintenance windows and the health of the
/// cluster. Returns the node's status and the task that runs instead of updates, or the reason to
/// wait if the node has nothing to start. The reason is `None` if the node is up to date.
pub(super) fn due_work<'a: 'i, 'i>(
    node: &NodeInput<'a>,
    eligibility: Option<Eligibility>,
    trial: Option<&'i DueTrial>,
    undo: Option<&'i Undo>,
    ctx: &PlanContext<'_, 'i>,
) -> Result<(&'a NodeUpdateStatus, Option<NodeTask<'i>>), Option<WaitReason>> {
    if !ctx.spec.manages(node.name()) {
        return Err(None);
    }

    let wait = |reason| Err(Some(WaitReason::for_reason(reason)));
    let request = node
        .request
        .filter(|r| node.status().is_some_and(|s| is_open(r, s, ctx)));

    // An administrator typically suspends updates first, and then rolls back.
    let is_rollback = ctx.input.spec.is_some() && request.is_some_and(|r| r.rollback.is_some());
    let holds = hold_reasons(ctx.input.spec, &node.node, ctx.now);
    if !is_rollback && let Some(hold) = holds.first() {
        let end = hold_end(ctx.input.spec, &node.node, ctx.now);
        return Err(Some(WaitReason::until(hold.reason(), end)));
    }

    let Some(status) = node.status() else {
        return wait(Reason::NotReported);
    };
    if is_agent_silent(status, ctx.now) {
        return wait(Reason::NotReported);
    }

    let only_reboot = eligibility == Some(Eligibility::Reboot);
    let idle_reason = match eligibility {
        Some(Eligibility::Due | Eligibility::Reboot) => None,
        Some(Eligibility::NotYet(wait_reason)) => Some(Some(wait_reason)),
        Some(Eligibility::Current) => Some(None),
        None => return wait(Reason::NotReported),
    };

    let plan = node
        .plan
        .filter(|plan| !ctx.rules.is_suspect(&Version::of_plan(&plan.run)));
    let task = trial.map(NodeTask::Trial).or(plan.map(NodeTask::Plan));
    let first = request
        .map(NodeTask::Request)
        .or(undo.map(NodeTask::Undo))
        .or_else(|| follow_up(node, ctx));
    if let (Some(idle_reason), None, None) = (&idle_reason, task, first) {
        return match node.plan {
            Some(_) => wait(Reason::Suspect),
            None => Err(idle_reason.clone()),
        };
    }

    // The boot ID is required to distinguish a crash from a success.
    if status.boot_id.is_none() {
        return wait(Reason::NotReported);
    }
    if !node.ready {
        return wait(Reason::NodeNotReady);
    }
    if node.other_tool(ctx.now).is_some() {
        return wait(Reason::Deferred);
    }

    if first.is_some() {
        return Ok((status, first));
    }

    let requested =
        is_requested(node, status, ctx.now) || ctx.rules.node_scope(node).fix.is_released();
    // An upgrade Plan does not wait for the retry of failed updates.
    let held = if idle_reason.is_none() {
        updates_hold(node, status, only_reboot, requested, ctx)
    } else {
        None
    };
    if let (Some(held), None) = (&held, task) {
        return Err(Some(held.clone()));
    }

    // A Plan also does not wait for packages that the host may skip forever.
    let was_skipped = !only_reboot && eligibility::were_updates_skipped(node);
    let task_goes_first = idle_reason.is_some() || held.is_some() || was_skipped;
    Ok((status, if task_goes_first { task } else { None }))
}

/// Returns the work that the earlier updates of a node require.
fn follow_up<'i>(node: &NodeInput<'_>, ctx: &PlanContext<'_, 'i>) -> Option<NodeTask<'i>> {
    let recalls = ctx.rules.recalls(node);
    if recall::is_check_due(node, recalls, ctx.input, ctx.now) {
        return Some(NodeTask::Check);
    }

    recalls
        .iter()
        .filter(|recall| {
            recall.urgency != Urgency::Never
                && recall.obstacle(node, ctx.input).is_none()
                && !eligibility::delays_trial(node, ctx.now)
        })
        .max_by_key(|recall| recall.urgency)
        .map(NodeTask::Recall)
}

pub(super) fn idle_trial(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> Option<DueTrial> {
    if node.transaction().is_some() || eligibility::delays_trial(node, ctx.now) {
        return None;
    }
    trial::due_trial(node, ctx.diagnosis, ctx.input, ctx.rules)
}

/// Returns true if a user requested the update of a node, and the request has neither expired nor
/// been attempted.
pub(super) fn is_requested(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    now: Timestamp,
) -> bool {
    node.run_requested.is_some_and(|at| {
        let tried = status
            .history
            .first()
            .is_some_and(|run| run.started_at.0 >= at);
        let failed = node
            .spec()
            .and_then(|s| s.retry.as_ref())
            .is_some_and(|r| r.failure.at.0 >= at);
        node.has_fresh_request(now) && !tried && !failed
    })
}

/// Returns true if a request is currently valid, has not been attempted on this node, and has not
/// failed on any node.
fn is_open(request: &NodeRequest, status: &NodeUpdateStatus, ctx: &PlanContext<'_, '_>) -> bool {
    let tried = status.history.iter().any(|run| run.is_result_of(request));
    request.is_valid_at(ctx.now) && !tried && !ctx.rules.is_suspect(&Version::of_request(request))
}

/// Returns the reason why the maintenance windows or the health of the cluster prevent a node from
/// starting an update, or `None` if neither does. A `requested` node ignores the windows. `fleet`
/// is the cluster-wide estimate of the update duration if `rollout.fitWindow` is set.
pub(super) fn start_hold(
    node: &NodeInput<'_>,
    task: Option<NodeTask<'_>>,
    requested: bool,
    fleet: Option<SignedDuration>,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    if matches!(task, Some(NodeTask::Undo(undo)) if undo.is_unfit) {
        return None;
    }

    let group = ctx.rules.node_scope(node).group;
    match group.gate {
        _ if requested => {}
        WindowGate::Closed(opens) => return Some(WaitReason::until(Reason::WindowClosed, opens)),
        WindowGate::Open(end) => {
            let duration = fleet.map(|fleet| estimate::of_node(node, fleet));
            let remaining = end.duration_since(ctx.now);
            if duration
                .is_some_and(|duration| !estimate::fits_windows(duration, remaining, group.windows))
            {
                let opens = match window_gate(group.windows, &ctx.spec.blackouts, end) {
                    WindowGate::Closed(opens) => opens,
                    WindowGate::Open(_) | WindowGate::Always => Some(end),
                };
                return Some(WaitReason::until(Reason::WindowClosed, opens));
            }
        }
        WindowGate::Always => {}
    }

    if let Some(until) = ctx.rules.drains.short_wait(node)
        && will_drain(node, task, ctx)
    {
        return Some(WaitReason::until(Reason::PodDisruptionBudget, Some(until)));
    }

    let (reason, _) = match task {
        // The update that is rolled back may be the cause of the alerts and of the outages.
        Some(NodeTask::Request(request)) if request.rollback.is_some() => ctx.server_hold(node),
        Some(NodeTask::Recall(_) | NodeTask::Undo(_)) => ctx.server_hold(node),
        Some(NodeTask::Check) => None,
        _ if ctx.outages.halt.is_some() => {
            return Some(WaitReason::for_reason(Reason::ClusterUnhealthy));
        }
        _ => ctx.cluster_hold(node),
    }?;
    Some(WaitReason::for_reason(reason))
}

/// Returns the reason why the due updates of a node must not start now: a retry delay, a reboot
/// delay or an unhealthy earlier group. Returns `None` if none applies.
fn updates_hold(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    only_reboot: bool,
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    if !requested && let Some(retry) = eligibility::active_backoff(node, status, ctx.rules) {
        let reason = retry.failure.reason.clone();
        return Some(WaitReason::until(reason, Some(retry.not_before.0)));
    }

    let next_reboot = backoff::next_reboot_time(&status.history, &ctx.spec.timeouts)
        .filter(|at| only_reboot && !requested && *at > ctx.now);
    if next_reboot.is_some() {
        return Some(WaitReason::until(Reason::Deferred, next_reboot));
    }

    let waits = ctx.rules.node_scope(node).group.is_upstream_unhealthy();
    waits.then(|| WaitReason::for_reason(Reason::ClusterUnhealthy))
}

/// Returns the wait of a node whose next change would hide the result of its watch.
pub(super) fn watch_hold(
    node: &NodeInput<'_>,
    task: Option<NodeTask<'_>>,
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    let until = watch::pending_decision(node, ctx.now)?;
    let waits = match task {
        Some(NodeTask::Trial(_)) => true,
        None | Some(NodeTask::Plan(_)) => !requested,
        Some(_) => false,
    };
    waits.then(|| WaitReason::until(Reason::WaitingForCanary, Some(until)))
}

/// Returns the wait for the end of `healthChecks.settleTime` after the last update of any node.
pub(super) fn pause_between_nodes(ctx: &PlanContext<'_, '_>) -> Option<WaitReason> {
    let pause = ctx.spec.health_checks.settle_time?.get();
    let last = ctx
        .input
        .nodes
        .iter()
        .filter_map(|node| node.spec()?.finished_at.as_ref())
        .max()?;
    let until = last.0.checked_add(pause).ok()?;
    (ctx.now < until).then(|| WaitReason::until(Reason::Queued, Some(until)))
}
