//! The gate for paused drains and reboots.

use jiff::SignedDuration;
use updates_api::api::Reason;
use updates_api::names::NODE_SETTINGS_FILE;

use crate::input::drain_pause::DrainPause;
use crate::node_status::Cause;
use crate::start::goal::Goal;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD, Wait};

/// The permission of each version decides for an update, so only a task needs this gate.
pub(super) fn task(goal: &Goal<'_>) -> Option<Wait> {
    if goal.task.is_none() || goal.is_rollback() {
        return None;
    }

    let wait = wait(goal)?;
    goal.will_drain().then_some(wait)
}

/// Returns the wait of any work of the node that needs a drain.
pub(super) fn wait(goal: &Goal<'_>) -> Option<Wait> {
    let pause = goal.ctx.input.drain_pause;
    pause.map(of_cluster).or_else(|| of_node(goal))
}

/// Returns the causes of a pause, which are also worth knowing while no work needs a drain.
pub(crate) fn describe_pauses(goal: &Goal<'_>) -> Vec<Cause> {
    if !goal.scope.is_managed {
        return Vec::new();
    }

    let mut causes = Vec::new();
    if let Some(pause) = goal.ctx.input.drain_pause
        && let Some(cause) = of_cluster(pause).finding()
    {
        causes.push(cause.needs_action(!pause.is_expected));
    }
    // The report of a node that is down is outdated.
    if goal.node.ready {
        causes.extend(of_node(goal).as_ref().and_then(Wait::finding));
    }
    causes
}

fn of_cluster(pause: &DrainPause) -> Wait {
    let grace_period = if pause.is_expected {
        OPERATION_GRACE_PERIOD
    } else {
        SignedDuration::ZERO
    };
    Wait::outside(Reason::DrainsPaused, &pause.message, grace_period)
        .with_remedy(pause.remedy.as_str())
        .with_finding(|cause| cause.is_of_cluster = true)
}

/// The members are also unknown for a moment after each boot.
fn of_node(goal: &Goal<'_>) -> Option<Wait> {
    let message = goal.node.describe_unknown_members()?;
    let remedy = format!(
        "Repair etcd, or the host's access to etcd. If smartup does not find the member on the host, set \
         `etcd` in {NODE_SETTINGS_FILE} on that host."
    );
    Some(Wait::outside(Reason::DrainsPaused, &message, GRACE_PERIOD).with_remedy(remedy))
}
