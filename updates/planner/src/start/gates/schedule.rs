//! The gates that only delay a start.

use jiff::SignedDuration;
use updates_api::WindowGate;
use updates_api::api::Reason;

use crate::start::estimate;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::Wait;
use crate::watch;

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
