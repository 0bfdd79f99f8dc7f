//! The gate that lets running Jobs finish before an update starts.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{JobWait, Reason};
use updates_api::{WindowGate, window_gate};

use crate::plan::{NextStep, PlanAction};
use crate::start::estimate;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::Wait;
use crate::watch;

/// The end of a window, in which no node waits for Jobs.
const RESERVED_TIME: SignedDuration = SignedDuration::from_hours(1);
const TIMEOUT_WITHOUT_WINDOWS: SignedDuration = SignedDuration::from_hours(3);
/// The time for which a node waits only once without windows.
const TTL_WITHOUT_WINDOWS: SignedDuration = SignedDuration::from_hours(24);
/// The maximum number of Jobs in one message.
const MAX_LISTED: usize = 3;

/// Returns the wait of a node for the Jobs that were running when its update could have started.
pub(crate) fn running_jobs(goal: &Goal<'_>) -> Option<Wait> {
    let (stored, end) = stored_wait(goal)?;
    if stored.is_over() || end <= goal.ctx.now || !may_wait(goal) {
        return None;
    }

    let message = match &stored.error {
        Some(error) => format!("cannot check for running Jobs: {error}"),
        None => format!(
            "the update waits for the end of {}",
            config::shorten_list(&stored.jobs, MAX_LISTED, ", ")
        ),
    };
    let remedy = format!(
        "To skip this wait, run `smartup updates run {}`.",
        goal.node.name()
    );
    Some(
        Wait::until(Reason::Deferred, end)
            .explained(&message)
            .with_remedy(remedy),
    )
}

/// Returns true if `next` depends on the Jobs that run on the node now. Any package can turn out to need a drain.
pub(crate) fn depends_on_jobs(goal: &Goal<'_>, next: &NextStep) -> bool {
    let NextStep::Act(PlanAction::Start { transaction, .. }) = next else {
        return goal.node.ready && running_jobs(goal).is_some();
    };

    let now = goal.ctx.now;
    (transaction.will_drain() || !transaction.packages.is_empty())
        && may_wait(goal)
        && stored_wait(goal).is_none()
        && limits(goal, now).is_some_and(|(end, _)| now < end)
}

/// A failing node and a request wait for no Job.
fn may_wait(goal: &Goal<'_>) -> bool {
    let is_routine = matches!(
        goal.task,
        None | Some(NodeTask::Plan(_) | NodeTask::Trial(_))
    );
    is_routine && goal.is_due() && !goal.is_requested && watch::failing_since(goal.node).is_none()
}

/// Returns the wait that has started in the current window, with its latest end.
fn stored_wait<'g>(goal: &Goal<'g>) -> Option<(&'g JobWait, Timestamp)> {
    let stored = goal.node.spec()?.job_wait.as_deref()?;
    let (end, expiry) = limits(goal, stored.since.0)?;
    (goal.ctx.now < expiry).then_some((stored, end))
}

/// Returns the latest end of a wait that starts at `since`, and the time from which the node may wait again.
fn limits(goal: &Goal<'_>, since: Timestamp) -> Option<(Timestamp, Timestamp)> {
    match window_gate(goal.scope.group.windows, &goal.ctx.spec.blackouts, since) {
        WindowGate::Open(closes) => Some((closes.checked_sub(reserved_time(goal)).ok()?, closes)),
        WindowGate::Always => Some((
            since.checked_add(TIMEOUT_WITHOUT_WINDOWS).ok()?,
            since.checked_add(TTL_WITHOUT_WINDOWS).ok()?,
        )),
        WindowGate::Closed(_) => None,
    }
}

/// With `rollout.fitWindow`, the update must still fit after the wait. Otherwise, a long Job would make the node
/// miss every window.
fn reserved_time(goal: &Goal<'_>) -> SignedDuration {
    let usual = goal.survey.usual_duration;
    RESERVED_TIME.saturating_add(usual.map_or_default(|usual| estimate::of_node(goal.node, usual)))
}
