//! Finds an update that holds its slot for hours. No timeout ends an installation that keeps reporting
//! progress, because an interrupted package manager can leave the host broken.

use jiff::Timestamp;
use updates_api::api::Reason;

use crate::input::NodeInput;
use crate::node_status::Cause;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD};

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
