//! The scheduler decides which nodes start an update, and why the other nodes wait.

mod candidate;
mod group_budget;
mod start_budget;
mod successors;

use std::collections::{BTreeSet, HashSet};

use jiff::SignedDuration;
use updates_api::api::{NodeUpdateStatus, Reason};

use self::candidate::UpdateCandidate;
use self::group_budget::GroupBudget;
use self::start_budget::StartBudget;
use crate::context::{FreeSlots, PlanContext};
use crate::due::eligibility;
use crate::due::permission::Choice;
use crate::input::outage::is_set_aside;
use crate::input::{NodeInput, versions};
use crate::plan::NextStep;
use crate::start::canary_order::CanaryOrder;
use crate::start::download::{self, DownloadBudget};
use crate::start::gates;
use crate::start::goal::Goal;
use crate::wait::{End, Holds, Wait};
use crate::watch;

/// Time after an update attempt during which a rollout still counts as in progress. The time covers
/// a download, or an alert that a reboot caused, so that the taints stay between two updates.
const ROLLOUT_IDLE_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

/// Result of the scheduler. Both lists follow the order of the input.
pub(crate) struct ScheduleResult {
    pub(crate) steps: Vec<NextStep>,
    /// The wait of each node that no gate has refused.
    pub(crate) turns: Vec<Option<Wait>>,
    /// The positions of the queued nodes whose work requires a drain.
    pub(crate) awaiting_drain: BTreeSet<usize>,
    /// The value of `UpdatePlan::queue`.
    pub(crate) order: Vec<usize>,
    /// The positions of the nodes that probably start within seconds.
    pub(crate) successors: BTreeSet<usize>,
}

/// Decides which of the nodes without a transaction start an update, and why the others wait.
pub(crate) fn schedule_updates<'c>(
    goals: &'c [Goal<'c>],
    ctx: &'c PlanContext<'c, 'c>,
    slots: &mut FreeSlots,
    mut downloads: DownloadBudget,
) -> ScheduleResult {
    let mut steps = Vec::with_capacity(goals.len());
    let (mut candidates, mut queued) = (Vec::new(), Vec::new());
    for (at, goal) in goals.iter().enumerate() {
        match candidate(at, goal) {
            Ok(candidate) => {
                steps.push(
                    candidate
                        .refusal
                        .clone()
                        .map_or(NextStep::UpToDate, NextStep::Wait),
                );
                candidates.push(candidate);
            }
            Err(step) if goal.step.is_some() => steps.push(step),
            Err(step) => {
                let is_queued = step.wait().is_some_and(|wait| {
                    matches!(
                        (&wait.reason, &wait.end),
                        (Reason::ClusterUnhealthy, _) | (Reason::Queued, End::After(_))
                    )
                });
                if is_queued {
                    queued.push(at);
                }
                steps.push(download::withdraw_request(goal.node).unwrap_or(step));
            }
        }
    }

    let canaries = order_candidates(&mut candidates, ctx);
    candidates.sort_unstable_by_key(|c| (c.order_hold.is_some(), c.priority_key()));
    queued.extend(
        candidates
            .iter()
            .filter(|c| !c.awaits_window())
            .map(|c| c.at),
    );

    for candidate in &mut candidates {
        candidate.download_step = if candidate.may_download {
            downloads.next_step(
                candidate.node,
                candidate.status,
                candidate.is_requested,
                ctx,
            )
        } else {
            download::withdraw_request(candidate.node)
        };
        if candidate.refusal.is_some()
            && let (Some(download), Some(step)) =
                (candidate.download_step.take(), steps.get_mut(candidate.at))
        {
            *step = download;
        }
    }

    // Nodes that still download remain candidates, so that the VIP holder waits for other servers.
    candidates.retain(|candidate| candidate.refusal.is_none());
    let wait_of = |step: &NextStep| step.wait().cloned();
    let mut turns: Vec<_> = goals
        .iter()
        .map(|goal| goal.step.and_then(wait_of))
        .collect();
    let mut budget = StartBudget::new(ctx, goals, canaries);
    for (at, scheduled) in budget.schedule_starts(&candidates, ctx, slots) {
        if let (Some(step), Some(turn)) = (steps.get_mut(at), turns.get_mut(at)) {
            *turn = wait_of(&scheduled);
            *step = scheduled;
        }
    }

    ScheduleResult {
        awaiting_drain: nodes_awaiting_drain(queued, goals, &steps, ctx),
        order: candidates
            .iter()
            .filter(|candidate| candidate.order_hold.is_none())
            .map(|candidate| candidate.at)
            .collect(),
        successors: successors::successors(&candidates, &steps, &budget.canaries, ctx),
        steps,
        turns,
    }
}

/// Returns the candidate if its work may at least be downloaded, and otherwise the step of the node.
#[expect(
    clippy::result_large_err,
    reason = "the step is no error, and is stored at once"
)]
fn candidate<'c>(at: usize, goal: &'c Goal<'c>) -> Result<UpdateCandidate<'c>, NextStep> {
    if let Some(step) = goal.step {
        return Err(step.clone());
    }
    if !goal.scope.is_managed {
        return Err(NextStep::UpToDate);
    }

    match (gates::first_refusal(goal), goal.node.status()) {
        (Some(wait), _) if wait.holds != Holds::Start => Err(NextStep::Wait(wait)),
        (refusal, Some(status)) if goal.is_due() => Ok(UpdateCandidate {
            at,
            goal,
            status,
            refusal,
            order_hold: None,
            may_download: goal.task.is_none()
                && !goal.is_wave_held()
                && download::may_download(goal.node, status, goal.is_requested, goal.ctx),
            download_step: None,
        }),
        _ if goal.pending.is_some() => Err(NextStep::Banned),
        _ => Err(NextStep::UpToDate),
    }
}

/// Returns the `queued` nodes whose work requires a drain, if a rollout is in progress.
///
/// `queued` includes the nodes that wait for the health of the cluster, because any reboot can
/// cause such a wait. Otherwise, each update could rewrite the taints of all nodes. `queued` also
/// includes the nodes that start now, which would otherwise attract pods that tolerate the cordon.
fn nodes_awaiting_drain(
    queued: Vec<usize>,
    goals: &[Goal<'_>],
    next: &[NextStep],
    ctx: &PlanContext<'_, '_>,
) -> BTreeSet<usize> {
    let is_active = |node: &NodeInput<'_>| {
        let finished = node.status().and_then(NodeUpdateStatus::last_attempt_at);
        let retry = node.spec().and_then(|spec| spec.retry.as_ref());
        let mut attempts = finished.into_iter().chain(retry.map(|r| r.failure.at.0));
        node.transaction().is_some_and(|t| !t.is_broken())
            || attempts.any(|at| ctx.now.duration_since(at).abs() < ROLLOUT_IDLE_TIMEOUT)
    };
    let is_in_progress =
        next.iter().any(NextStep::is_start) || ctx.input.nodes.iter().any(is_active);
    if !ctx.spec.drain.prefer_no_schedule_taint || !is_in_progress {
        return BTreeSet::new();
    }

    queued
        .into_iter()
        .filter(|at| goals.get(*at).is_some_and(Goal::will_drain))
        .collect()
}

/// Sets the `order_hold` of each candidate, and returns the order for the starts of this pass. Plans
/// and requests follow no stages, and `smartup updates run NODE` chooses the canary.
fn order_candidates<'c>(
    candidates: &mut [UpdateCandidate<'c>],
    ctx: &'c PlanContext<'c, 'c>,
) -> CanaryOrder<'c> {
    let mut order = CanaryOrder::new(ctx);
    if candidates.iter().all(|c| c.refusal.is_some()) {
        return order;
    }

    // A requested fix keeps the order, but only among the nodes that ignore their windows too.
    let mut fix_order = CanaryOrder::new(ctx);

    // The repository may replace an overdue build again before another node's window opens.
    let overdue: HashSet<_> = candidates
        .iter()
        .filter(|c| c.task.is_none() && c.refusal.is_none())
        .flat_map(|c| eligibility::listed_builds(c.status, c.scope, ctx.rules))
        .filter(|(_, decision)| decision.choice == Choice::Overdue)
        .filter_map(|(build, _)| versions::of_package(&build.name))
        .collect();

    // Other nodes wait only for a node that will start without the help of an administrator.
    let is_broken = |node: &NodeInput<'_>| node.is_broken() && !is_set_aside(node, ctx.now);
    let has_broken_server = ctx.input.nodes.iter().any(|n| n.server && is_broken(n));
    let groups = GroupBudget::new(ctx, is_broken);

    let mut able = HashSet::new();
    for candidate in candidates.iter().filter(|c| c.task.is_none()) {
        let node = candidate.goal.node;
        let is_blocked = node.server && has_broken_server
            || watch::pending_decision(node, ctx.now).is_some_and(|until| until > ctx.now)
            || ctx.cluster_hold(node).is_some()
            || groups.holds(node, false, ctx)
            || candidate.is_wave_held();
        // A node that is deferred in each of its windows must not block nodes with other windows.
        let missed_window =
            candidate.refusal.is_some() && node.spec().is_some_and(|s| s.retry.is_some());
        let has_had_its_turn = gates::earlier_reboot(candidate.goal).is_some();
        let awaits_jobs = gates::jobs::running_jobs(candidate.goal).is_some();
        if !is_blocked
            && !awaits_jobs
            && !missed_window
            && !has_had_its_turn
            && !candidate.comes_last()
        {
            able.insert(candidate.at);
            let is_closed = candidate.awaits_window();
            let due = candidate.versions();
            order.enqueue(node, due.filter(|v| !is_closed || !overdue.contains(v)));
            if candidate.is_fix() {
                fix_order.enqueue(node, candidate.versions());
            }
        }
    }

    for candidate in candidates
        .iter_mut()
        .filter(|c| c.task.is_none() && (c.is_fix() || !c.is_requested))
    {
        let order = if candidate.is_fix() {
            &fix_order
        } else {
            &order
        };
        candidate.order_hold = order.order_hold(candidate.node, candidate.versions());
    }

    let first = candidates
        .iter()
        .find(|c| able.contains(&c.at) && c.refusal.is_none() && c.order_hold.is_none());
    if let Some(first) = first.map(|first| first.goal.node.name()) {
        for candidate in candidates.iter_mut().filter(|c| c.comes_last()) {
            candidate.order_hold = Some(Wait::after(Reason::Queued, first));
        }
    }

    order
}
