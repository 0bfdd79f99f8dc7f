//! Finds an update that holds its slot for hours. No timeout ends an installation that keeps reporting
//! progress, because an interrupted package manager can leave the host broken.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Change, Reason, Work};

use crate::input::NodeInput;
use crate::node_status::Cause;
use crate::steps::disrupted_since;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD};

/// The time after which harm needs a person, even while smartup responds to it. The promise is two hours.
pub(super) const HARM_TIMEOUT: SignedDuration = SignedDuration::from_mins(110);

/// Returns the alarm for a node whose failure or search has not ended after almost two hours. With the default
/// timeouts, a host that has lost the API has returned by then.
pub(super) fn lasting_failure(node: &NodeInput<'_>, now: Timestamp) -> Option<Cause> {
    let t = node.transaction().filter(|t| !t.is_ending())?;
    if now.duration_since(disrupted_since(t)) < HARM_TIMEOUT {
        return None;
    }

    let cause = match &t.failure {
        Some(failure) => &failure.message,
        None if t.work == Work::Trial => "a trial has not ended",
        None if !node.ready && now.duration_since(t.since.0) >= HARM_TIMEOUT => {
            "the node is not ready"
        }
        None => return None,
    };

    // The installation of a corrected version continues the alarm of a `Broken` node.
    let was_broken = t.periods.iter().any(|p| p.change == Change::Repair);
    if was_broken && !t.is_broken() {
        return Some(Cause::new(Reason::Broken, cause).needs_action(true));
    }

    let message = format!("the node has been disrupted for almost two hours: {cause}");
    Some(Cause {
        remedy: Some(format!(
            "Check the applications of the node. For the details, run `smartup updates history {}`.",
            node.name()
        )),
        ..Cause::new(Reason::Degraded, &message).needs_action(true)
    })
}

/// Returns the alarm for a node that the controller has observed in one phase for three and a half
/// hours, unless the settings allow more time for that phase.
pub(super) fn find(node: &NodeInput<'_>, now: Timestamp) -> Option<Cause> {
    let t = node.transaction().filter(|t| !t.is_broken())?;
    let since = node.watched_since?.max(t.since.0);

    let timeout = t
        .deadline
        .as_ref()
        .map(|end| end.0.duration_since(t.since.0));
    let limit = timeout.unwrap_or_default().max(OPERATION_GRACE_PERIOD);

    // A phase that has just reached its timeout ends by itself.
    (now.duration_since(since) > limit.saturating_add(GRACE_PERIOD)).then(|| {
        let message = format!(
            "the phase {} has lasted more than {} hours",
            t.phase(),
            limit.as_hours()
        );
        Cause::new(Reason::Stalled, &message).needs_action(true)
    })
}
