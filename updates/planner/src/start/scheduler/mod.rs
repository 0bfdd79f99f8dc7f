//! The scheduler decides which nodes start an update, and why the other nodes wait.

mod candidate;
mod due_work;
mod group_budget;
mod start_budget;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::SignedDuration;
use updates_api::WaitReason;
use updates_api::api::{NodeUpdateSpec, NodeUpdateStatus, Reason, RolloutStatuses, UpdateFailure};

use self::candidate::{NodeTask, UpdateCandidate, will_drain};
use self::due_work::{
    due_work, idle_trial, is_requested, pause_between_nodes, start_hold, watch_hold,
};
use self::group_budget::GroupBudget;
use self::start_budget::StartBudget;
use crate::context::{FreeSlots, PlanContext};
use crate::due::eligibility::{self, Eligibility};
use crate::due::permission::Choice;
use crate::due::undo;
use crate::input::outage::is_set_aside;
use crate::input::{NodeInput, versions};
use crate::plan::{NextStep, PlanAction};
use crate::start::download::{self, DownloadBudget};
use crate::start::gate::CanaryGate;
use crate::start::{estimate, group_observation};
use crate::watch;

/// Time after an update attempt during which a rollout still counts as in progress. The time covers
/// a download, or an alert that a reboot caused, so that the taints stay between two updates.
const ROLLOUT_IDLE_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

/// Result of the scheduler. `nodes` contains the next step of each node, in the order of the input.
pub(crate) struct ScheduleResult<'a> {
    pub(crate) nodes: Vec<NextStep>,
    pub(crate) rollout_statuses: RolloutStatuses,
    pub(crate) awaiting_drain: BTreeSet<&'a str>,
}

/// Decides which of the nodes without a transaction start an update, and why the others wait.
/// `in_progress` contains the next step of all other nodes.
pub(crate) fn schedule_updates<'a>(
    ctx: &PlanContext<'a, '_>,
    in_progress: &BTreeMap<&'a str, NextStep>,
    slots: &mut FreeSlots,
) -> ScheduleResult<'a> {
    let nodes = ctx.input.nodes;
    let eligibilities: Vec<_> = nodes
        .iter()
        .map(|node| {
            if in_progress.contains_key(node.name()) {
                return None;
            }
            node.status().map(|status| {
                let scope = ctx.rules.node_scope(node);
                eligibility::eligibility_of(node, status, scope, ctx.rules)
            })
        })
        .collect();

    let harmed = harmed_nodes(ctx, &eligibilities);
    let rollout_statuses = group_observation::observe_groups(ctx, &harmed);
    let held_wave = group_observation::first_held_wave(ctx, &rollout_statuses);
    let fit_window = ctx.spec.rollout.fit_window;
    let fleet = fit_window.then(|| estimate::of_fleet(nodes));

    let experiments: Vec<_> = nodes
        .iter()
        .map(|node| {
            (
                idle_trial(node, ctx),
                undo::due(node, ctx.diagnosis, ctx.input, ctx.rules),
            )
        })
        .collect();
    let pause = pause_between_nodes(ctx);

    let mut next = Vec::with_capacity(nodes.len());
    let mut candidates = Vec::new();
    let mut queued = Vec::new();
    for (at, ((node, eligibility), (trial, undo))) in nodes
        .iter()
        .zip(eligibilities)
        .zip(&experiments)
        .enumerate()
    {
        if let Some(done) = in_progress.get(node.name()) {
            next.push(done.clone());
            continue;
        }

        let (status, task) = match due_work(node, eligibility, trial.as_ref(), undo.as_ref(), ctx) {
            Ok(work) => work,
            Err(reason) => {
                if reason.as_ref().map(|wait| &wait.reason) == Some(&Reason::ClusterUnhealthy) {
                    queued.push((node, None));
                }
                let obstacle = reason.map_or(NextStep::UpToDate, NextStep::Wait);
                next.push(download::withdraw_request(node).unwrap_or(obstacle));
                continue;
            }
        };

        let is_fix = task.is_none() && ctx.rules.node_scope(node).fix.is_released();
        let requested =
            is_fix || task.is_some_and(NodeTask::is_urgent) || is_requested(node, status, ctx.now);

        // The stored group status that the rules use can be older than the failure.
        let is_wave_held = task.is_none()
            && held_wave.is_some_and(|held| ctx.rules.node_scope(node).group.wave >= held);
        let wave_hold = is_wave_held.then(|| WaitReason::for_reason(Reason::ClusterUnhealthy));

        candidates.push(UpdateCandidate {
            at,
            node,
            status,
            task,
            requested,
            is_fix,
            hold: start_hold(node, task, requested, fleet, ctx)
                .or(wave_hold)
                .or_else(|| watch_hold(node, task, requested, ctx))
                .or_else(|| match task {
                    None | Some(NodeTask::Plan(_)) => pause.clone(),
                    Some(NodeTask::Request(request)) if request.rollback.is_none() => pause.clone(),
                    Some(_) => None,
                }),
            order_hold: None,
            may_download: task.is_none()
                && !is_wave_held
                && download::may_download(node, status, requested, ctx),
            download_step: None,
        });
        next.push(NextStep::Wait(WaitReason::for_reason(Reason::Queued)));
    }

    let canaries = order_candidates(&mut candidates, held_wave, ctx);
    candidates.sort_unstable_by_key(|c| (c.order_hold.is_some(), c.priority_key()));

    let mut downloads = DownloadBudget::new(ctx);
    for candidate in &mut candidates {
        candidate.download_step = if candidate.may_download {
            downloads.next_step(candidate.node, candidate.status, candidate.requested, ctx)
        } else {
            download::withdraw_request(candidate.node)
        };
        if let (Some(hold), Some(step)) = (&candidate.hold, next.get_mut(candidate.at)) {
            let download_step = candidate.download_step.take();
            *step = download_step.unwrap_or_else(|| NextStep::Wait(hold.clone()));
        }
    }

    let is_queued = |candidate: &&UpdateCandidate<'_, '_>| {
        let hold = candidate.hold.as_ref().map(|hold| &hold.reason);
        hold != Some(&Reason::WindowClosed)
    };
    let due = candidates.iter().filter(is_queued);
    queued.extend(due.map(|candidate| (candidate.node, candidate.task)));

    // Nodes that still download remain candidates, so that the VIP holder waits for other servers.
    candidates.retain(|candidate| candidate.hold.is_none());
    let mut budget = StartBudget::new(ctx, in_progress, canaries);
    for (at, scheduled) in budget.schedule_starts(&candidates, ctx, slots) {
        if let Some(slot) = next.get_mut(at) {
            *slot = scheduled;
        }
    }

    let awaiting_drain = nodes_awaiting_drain(queued, &next, ctx);
    ScheduleResult {
        nodes: next,
        rollout_statuses,
        awaiting_drain,
    }
}

/// Returns the `queued` nodes whose work requires a drain, if a rollout is in progress.
///
/// `queued` includes the nodes that wait for the health of the cluster, because any reboot can
/// cause such a wait. Otherwise, each update could rewrite the taints of all nodes. `queued` also
/// includes the nodes that start now, which would otherwise attract pods that tolerate the cordon.
fn nodes_awaiting_drain<'a>(
    queued: Vec<(&NodeInput<'a>, Option<NodeTask<'_>>)>,
    next: &[NextStep],
    ctx: &PlanContext<'_, '_>,
) -> BTreeSet<&'a str> {
    let is_start = |step: &NextStep| matches!(step, NextStep::Act(PlanAction::Start { .. }));
    let is_active = |node: &NodeInput<'_>| {
        let finished = node.status().and_then(NodeUpdateStatus::last_attempt_at);
        let retry = node.spec().and_then(|spec| spec.retry.as_ref());
        let mut attempts = finished.into_iter().chain(retry.map(|r| r.failure.at.0));
        node.transaction().is_some_and(|t| !t.is_broken())
            || attempts.any(|at| ctx.now.duration_since(at).abs() < ROLLOUT_IDLE_TIMEOUT)
    };
    let is_in_progress = next.iter().any(is_start) || ctx.input.nodes.iter().any(is_active);
    if !ctx.spec.drain.prefer_no_schedule_taint || !is_in_progress {
        return BTreeSet::new();
    }

    queued
        .into_iter()
        .filter(|(node, task)| will_drain(node, *task, ctx))
        .map(|(node, _)| node.name())
        .collect()
}

/// Sets the `order_hold` of each candidate, and returns the gate for the starts of this pass. Plans
/// and requests follow no stages, and `smartup updates run NODE` chooses the canary.
fn order_candidates<'a: 'i, 'i>(
    candidates: &mut [UpdateCandidate<'a, 'i>],
    held_wave: Option<usize>,
    ctx: &PlanContext<'a, 'i>,
) -> CanaryGate<'i> {
    let mut gate = CanaryGate::new(ctx);
    if candidates.iter().all(|c| c.hold.is_some()) {
        return gate;
    }

    // A requested fix keeps the order, but only among the nodes that ignore their windows too.
    let mut fix_gate = CanaryGate::new(ctx);

    // The repository may replace an overdue build again before another node's window opens.
    let overdue: HashSet<_> = candidates
        .iter()
        .filter(|c| c.task.is_none() && c.hold.is_none())
        .flat_map(|c| eligibility::choices(c.status, ctx.rules.node_scope(c.node), ctx.rules))
        .filter(|(_, choice)| *choice == Choice::Overdue)
        .filter_map(|(name, _)| versions::of_package(name))
        .collect();

    // Other nodes wait only for a node that will start without the help of an administrator.
    let is_broken = |node: &NodeInput<'_>| node.is_broken() && !is_set_aside(node, ctx.now);
    let has_broken_server = ctx.input.nodes.iter().any(|n| n.server && is_broken(n));
    let groups = GroupBudget::new(ctx, is_broken);

    let mut able = HashSet::new();
    for candidate in candidates.iter().filter(|c| c.task.is_none()) {
        let node = candidate.node;
        let is_blocked = node.server && has_broken_server
            || watch::pending_decision(node, ctx.now).is_some_and(|until| until > ctx.now)
            || ctx.cluster_hold(node).is_some()
            || groups.hold(node, false, ctx).is_some()
            || held_wave.is_some_and(|held| ctx.rules.node_scope(node).group.wave >= held);
        // A node that is deferred in each of its windows must not block nodes with other windows.
        let missed_window =
            candidate.hold.is_some() && node.spec().is_some_and(|s| s.retry.is_some());
        if !is_blocked && !missed_window && !candidate.retries_drain(ctx) {
            able.insert(candidate.at);
            let hold = candidate.hold.as_ref();
            let is_closed = hold.is_some_and(|hold| hold.reason == Reason::WindowClosed);
            let due = candidate.versions(ctx);
            gate.enqueue(node, due.filter(|v| !is_closed || !overdue.contains(v)));
            if candidate.is_fix {
                fix_gate.enqueue(node, candidate.versions(ctx));
            }
        }
    }

    for candidate in candidates
        .iter_mut()
        .filter(|c| c.task.is_none() && (c.is_fix || !c.requested))
    {
        let gate = if candidate.is_fix { &fix_gate } else { &gate };
        candidate.order_hold = gate.order_hold(candidate.node, candidate.versions(ctx));
    }

    // A drain that is blocked again can use up the window, so that attempt comes last.
    if candidates
        .iter()
        .filter(|c| able.contains(&c.at))
        .any(|c| c.hold.is_none() && c.order_hold.is_none())
    {
        for candidate in candidates.iter_mut().filter(|c| c.retries_drain(ctx)) {
            candidate.order_hold = Some(Reason::Queued);
        }
    }

    gate
}

/// Returns true if the last update harmed a node that has not recovered. A node without a due
/// update no longer counts, for example because the harmful packages are now banned.
fn is_harmed(spec: &NodeUpdateSpec, is_due: bool) -> bool {
    let is_harmful = |failure: &UpdateFailure| failure.reason.is_harmful();
    spec.transaction
        .as_ref()
        .is_some_and(|t| t.is_broken() || t.failure.as_ref().is_some_and(is_harmful))
        || is_due && spec.retry.as_ref().is_some_and(|r| is_harmful(&r.failure))
}

/// Returns one flag for each node, in the order of the input. A flag is true if the last update
/// harmed the node, and the node has not recovered.
fn harmed_nodes(ctx: &PlanContext<'_, '_>, eligibilities: &[Option<Eligibility>]) -> Vec<bool> {
    ctx.input
        .nodes
        .iter()
        .zip(eligibilities)
        .map(|(node, eligibility)| {
            let is_due = match eligibility {
                None | Some(Eligibility::Due | Eligibility::Reboot) => true,
                // A node that cannot reboot or retry has not recovered from its update.
                Some(Eligibility::NotYet(wait)) => {
                    matches!(wait.reason, Reason::RebootBlocked | Reason::Suspect)
                }
                Some(Eligibility::Current) => false,
            };
            node.spec().is_some_and(|spec| is_harmed(spec, is_due))
        })
        .collect()
}
