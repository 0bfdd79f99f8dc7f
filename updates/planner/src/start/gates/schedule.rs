//! The gates that only delay a start.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Reason, Reboots, UpdateRun};
use updates_api::{WindowGate, window_gate};

use crate::due::permission::Permission;
use crate::start::estimate;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::Wait;
use crate::watch;

/// The part of a window that must be left after a wait for another version. A few nodes can update in that time.
const MIN_TIME_LEFT: SignedDuration = SignedDuration::from_hours(1);

pub(super) fn window(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.has_work() || goal.is_requested {
        return None;
    }

    let (group, ctx) = (goal.scope.group, goal.ctx);
    let opens = match group.gate {
        WindowGate::Always => return None,
        WindowGate::Closed(opens) => opens,
        WindowGate::Open(end) => {
            let duration = estimate::of_node(goal.node, goal.survey.usual_duration?);
            if estimate::fits_windows(duration, end.duration_since(ctx.now), group.windows) {
                return None;
            }
            ctx.next_opening(goal.node, end)
        }
    };

    Some(match opens {
        Some(opens) => Wait::until(Reason::WindowClosed, opens),
        None => Wait::outside(
            Reason::WindowClosed,
            "no maintenance window opens again",
            SignedDuration::ZERO,
        ),
    })
}

/// Only a successful update counts. After a failure, the good versions follow in the same window.
pub(super) fn earlier_reboot(goal: &Goal<'_>) -> Option<Wait> {
    let (ctx, history) = (goal.ctx, &goal.node.status()?.history);
    closing_for_update(goal)?;
    if follows_last_update(goal) {
        return None;
    }

    let gate_at = |run: &UpdateRun| {
        window_gate(
            goal.scope.group.windows,
            &ctx.spec.blackouts,
            run.started_at.0,
        )
    };
    let closes = match gate_at(history.iter().find(|run| run.rebooted)?) {
        WindowGate::Open(closes) if ctx.now < closes => closes,
        _ => return None,
    };

    let mut runs = history
        .iter()
        .take_while(|run| gate_at(run) == WindowGate::Open(closes));
    if runs.any(|run| run.failure.is_some() || run.rollback.is_some() || run.requested_at.is_some())
    {
        return None;
    }
    Some(Wait::until(
        Reason::WindowClosed,
        ctx.next_opening(goal.node, closes)?,
    ))
}

pub(super) fn later_drain(goal: &Goal<'_>) -> Option<Wait> {
    let closes = closing_for_update(goal)?;

    let (end, reason) = goal
        .builds()
        .filter_map(|(build, permission)| match permission {
            Permission::Soaking(end) => Some((end, Reason::WaitingForCanary)),
            Permission::TooNew(end) if build.security.is_some() && goal.scope.drains_for(build) => {
                Some((end, Reason::WaitingForStageDelay))
            }
            _ => None,
        })
        .min_by_key(|(end, _)| *end)?;
    (closes.duration_since(end) >= MIN_TIME_LEFT).then(|| Wait::until(reason, end))
}

/// Returns the end of the open window, if an update is due that nobody has requested, and that can reboot the
/// node. A host reports most reboots only after the installation.
fn closing_for_update(goal: &Goal<'_>) -> Option<Timestamp> {
    let WindowGate::Open(closes) = goal.scope.group.gate else {
        return None;
    };
    let can_reboot = goal.scope.group.reboot != Reboots::Never;
    (goal.is_update_due() && !goal.is_requested && can_reboot).then_some(closes)
}

/// Returns true if a due package has waited for the other packages, because no rollback could undo it. If
/// that package also waited for a window without a reboot, it could wait for months.
fn follows_last_update(goal: &Goal<'_>) -> bool {
    let forecast = goal
        .node
        .status()
        .and_then(|status| status.rollback_forecast.as_ref());
    forecast.is_some_and(|forecast| {
        let mut due = goal
            .builds()
            .filter(|(_, permission)| *permission == Permission::Yes);
        due.any(|(build, _)| forecast.excludes(build.name.name()))
    })
}

pub(super) fn recovery(goal: &Goal<'_>) -> Option<Wait> {
    let deadline = goal.ctx.rules.drains.short_wait(goal.node)?;
    (!goal.is_unfit() && goal.will_drain())
        .then(|| Wait::until(Reason::PodDisruptionBudget, deadline))
}

/// The next change of the node would hide the result of its watch.
pub(super) fn own_watch(goal: &Goal<'_>) -> Option<Wait> {
    let end = watch::pending_decision(goal.node, goal.ctx.now)?;
    let waits = match goal.task {
        Some(NodeTask::Trial(_)) => true,
        None | Some(NodeTask::Plan(_)) => goal.has_work() && !goal.is_requested,
        Some(_) => false,
    };
    waits.then(|| Wait::until(Reason::WaitingForCanary, end))
}

pub(super) fn settle_time(goal: &Goal<'_>) -> Option<Wait> {
    let end = goal.survey.settled_at?;
    let waits = match goal.task {
        None | Some(NodeTask::Plan(_) | NodeTask::Request(_)) => !goal.is_rollback(),
        Some(_) => false,
    };
    (waits && goal.has_work() && goal.ctx.now < end).then(|| Wait::until(Reason::Queued, end))
}

pub(super) fn turn(goal: &Goal<'_>) -> Option<Wait> {
    goal.turn.clone()
}
