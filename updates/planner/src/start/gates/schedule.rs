//! The gates that only delay a start.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Reason, Reboots, UpdateRun};
use updates_api::{WindowGate, window_gate};

use crate::due::filter::canary_wait::SHORT_WAIT;
use crate::due::permission::Permission;
use crate::start::estimate;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::Wait;
use crate::watch;

/// The part of a window that must be left after a wait for another version. A few nodes can update in that time.
const MIN_TIME_LEFT: SignedDuration = SignedDuration::from_hours(1);

/// The age from which a fix does not wait for a window without a reboot: twice the default of `securityDelays`.
const LATE_FIX_AGE: SignedDuration = SignedDuration::from_hours(48);

pub(super) fn window(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.has_work() || goal.is_requested {
        return None;
    }

    let ctx = goal.ctx;
    let opens = match goal.scope.group.gate {
        WindowGate::Open(closes) if !fits(goal, ctx.now, closes) => {
            ctx.next_opening(goal.node, closes)
        }
        WindowGate::Always | WindowGate::Open(_) => return None,
        WindowGate::Closed(opens) => opens,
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

/// Returns the first time from `at` at which the gate [`window`] lets the node pass.
pub(crate) fn next_start(goal: &Goal<'_>, at: Timestamp) -> Option<Timestamp> {
    let ctx = goal.ctx;
    let start = ctx.next_opening(goal.node, at)?;
    if goal.survey.usual_duration.is_none() {
        return Some(start);
    }

    match window_gate(goal.scope.group.windows, &ctx.spec.blackouts, start) {
        WindowGate::Open(closes) if !fits(goal, start, closes) => {
            ctx.next_opening(goal.node, closes)
        }
        _ => Some(start),
    }
}

/// Returns false if `rollout.fitWindow` forbids a `start` in a window that ends at `closes`.
fn fits(goal: &Goal<'_>, start: Timestamp, closes: Timestamp) -> bool {
    goal.survey.usual_duration.is_none_or(|usual| {
        let duration = estimate::of_node(goal.node, usual);
        estimate::fits_windows(
            duration,
            closes.duration_since(start),
            goal.scope.group.windows,
        )
    })
}

/// Only a successful update counts. After a failure, the good versions follow in the same window.
pub(crate) fn earlier_reboot(goal: &Goal<'_>) -> Option<Wait> {
    let (ctx, history) = (goal.ctx, &goal.node.status()?.history);
    closing_for_update(goal)?;
    let reboot = history.iter().find(|run| run.rebooted)?;
    if must_follow(goal, reboot) {
        return None;
    }

    let gate_at = |run: &UpdateRun| {
        window_gate(
            goal.scope.group.windows,
            &ctx.spec.blackouts,
            run.started_at.0,
        )
    };
    let closes = match gate_at(reboot) {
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

/// A longer wait could cost a large cluster its window.
pub(super) fn next_version(goal: &Goal<'_>) -> Option<Wait> {
    let closes = closing_for_update(goal).filter(|_| goal.is_update_due())?;

    // The wait for a canary already leaves enough of the window.
    let (end, reason) = goal
        .builds()
        .filter_map(|(build, permission)| match permission {
            Permission::Soaking(end) if end < closes => Some((end, Reason::WaitingForCanary)),
            Permission::TooNew(end)
                if build.security.is_some() && closes.duration_since(end) >= MIN_TIME_LEFT =>
            {
                Some((end, Reason::WaitingForStageDelay))
            }
            _ => None,
        })
        .min_by_key(|(end, _)| *end)?;
    (end.duration_since(goal.ctx.now) <= SHORT_WAIT).then(|| Wait::until(reason, end))
}

/// Returns the end of the open window, if an update is pending that nobody has requested, and that can reboot the
/// node. A host reports most reboots only after the installation.
fn closing_for_update(goal: &Goal<'_>) -> Option<Timestamp> {
    let WindowGate::Open(closes) = goal.scope.group.gate else {
        return None;
    };
    let can_reboot = goal.scope.group.reboot != Reboots::Never;
    (goal.task.is_none() && goal.has_work() && !goal.is_requested && can_reboot).then_some(closes)
}

/// Returns true if a second reboot is the lesser harm. That applies to a due fix that had waited for
/// days at the first `reboot`, and to a package that has let the others go first because no rollback could undo it.
fn must_follow(goal: &Goal<'_>, reboot: &UpdateRun) -> bool {
    let forecast = goal
        .node
        .status()
        .and_then(|status| status.rollback_forecast.as_ref());
    let mut due = goal
        .builds()
        .filter(|(_, permission)| *permission == Permission::Yes);

    due.any(|(build, _)| {
        build
            .fix_since()
            .is_some_and(|since| reboot.started_at.0.duration_since(since) > LATE_FIX_AGE)
            || forecast.is_some_and(|forecast| forecast.excludes(build.name.name()))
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
