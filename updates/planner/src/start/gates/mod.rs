//! The gates through which the work of a node must pass. The first gate that refuses decides why the node
//! waits. The verdict reads the waits of all gates, so that a closed window hides no alarm.
//!
//! A wait ends at a *time*, *after* another node, or through something *outside* smartup. Only the last kind
//! calls a person. A node that waits after another node relies on the alarm of that node. A chain of such
//! waits that leads nowhere calls a person after three hours. Whatever the gates say, a security fix that
//! has missed two windows and a week calls a person.

mod attempts;
mod cluster;
mod node;
mod schedule;
pub(crate) mod versions;

pub(crate) use self::node::{describe_suspension, recovery_time, unchecked, unready};
use super::goal::Goal;
use crate::wait::Holds::{self, Everything, Start, Success, Versions};
use crate::wait::Wait;

/// The nodes that a gate examines.
#[derive(Clone, Copy)]
enum Nodes {
    All,
    /// The nodes that are idle and ready, or that run an update and are not `Broken`.
    Working,
    /// The nodes that are ready, and run no update.
    Idle,
}

type Gate = (fn(&Goal<'_>) -> Option<Wait>, Nodes, Holds);

/// Each comment has the cause, the end of the wait, and the time at which a person is called.
const GATES: [Gate; 21] = [
    // The cluster or the node is suspended, or a setting is invalid. Ends with a timed suspension. Otherwise
    // calls at once for a due security fix or an invalid setting, and after five weeks for any other update.
    (node::suspension, Nodes::All, Everything),
    // The node is `Broken`. Ends when the host should have undone the update by itself. Then calls at once.
    (node::repair, Nodes::All, Everything),
    // The node is not ready. Calls after 10 minutes, unless the node is suspended or another tool reboots it.
    (node::readiness, Nodes::All, Everything),
    // The update agent has not reported, or has found nothing because its check fails. Calls at once after an
    // error or 25 hours of silence, and otherwise after 30 minutes.
    (node::report, Nodes::Idle, Everything),
    // No pending version is permitted yet. In the order of their precedence:
    // - A suspect ends after the node with its trial. Calls at once if the diagnosis has stopped.
    // - A missing approval calls at once. So does a host that must not reboot.
    // - A canary that has yet to reboot, or that has gone down, ends after that canary.
    // - A blocked drain ends with its backoff. A workload or a volume that has missed the deadline of its
    //   recovery ends after the drained node, which calls within 30 minutes, or three hours for a volume.
    // - A soak time ends at its time. So does the watch of a canary: in the next window if one opens within a
    //   day, and otherwise within an hour.
    // - An earlier group ends after its first node. An upstream cluster calls after five weeks.
    // - A stage delay ends at its time. The default for a security fix is a day.
    // A banned version is no wait, because the node has nothing to do until a newer version appears.
    (versions::permission, Nodes::Idle, Versions),
    // Another tool drains or reboots the node. Ends when that maintenance expires, or calls after three hours.
    (node::other_tool, Nodes::Idle, Everything),
    // The last attempt has failed. Ends after a backoff that doubles, from 15 minutes for a deferral and from
    // 4 hours for a failure. `smartup updates run` passes. See `repeated_failure` for the call.
    (attempts::backoff, Nodes::Idle, Everything),
    // The host needs a reboot, but has just had one. Ends 4 hours after that reboot, and doubles.
    (attempts::reboot_delay, Nodes::Idle, Everything),
    // An earlier group or an upstream cluster is unhealthy or unreachable. Calls after a day.
    (cluster::earlier_group, Nodes::Idle, Everything),
    // The window is closed, or with `rollout.fitWindow` too short. Ends with the next window. Calls at once if
    // none follows. A request, an urgent rollback and a repeated probe pass.
    (schedule::window, Nodes::Idle, Start),
    // The update needs a drain, and the node has already rebooted in this window. Ends with the next window.
    (schedule::earlier_reboot, Nodes::Idle, Start),
    // The update needs a drain, and so does a version that becomes due with an hour of this window left. Ends
    // at that time, so that one drain serves both. A request passes this gate and the one above.
    (schedule::later_drain, Nodes::Idle, Start),
    // The update needs a drain, and a workload or a volume is recovering from the last drain. Ends at the
    // deadline of that recovery.
    (schedule::recovery, Nodes::Idle, Start),
    // More than one node is `Broken`, or several nodes are unavailable that are more than a quarter of all.
    // Ends after those nodes. A rollback passes.
    (cluster::outages, Nodes::Idle, Start),
    // A blocking alert fires, or for a server, another operation runs or the quorum is at risk. Ends after a
    // node that updates or is unavailable. Otherwise calls after 30 minutes, or three hours for an operation.
    (cluster::health, Nodes::Idle, Start),
    // An earlier group has become unhealthy in this pass. Calls after a day.
    (cluster::failing_group, Nodes::Idle, Start),
    // The watch of the node's last trial or rollback has no result yet. Ends with that watch.
    (schedule::own_watch, Nodes::Idle, Start),
    // `healthChecks.settleTime` has not passed since the last update of any node. Ends at that time.
    (schedule::settle_time, Nodes::Idle, Start),
    // The node has passed all gates above, but the scheduler has not started it:
    // - Its download ends at `timeouts.download`.
    // - An earlier stage, the canary, another server, and the limits on parallel updates end after that node.
    // - An unavailable node stops counting against `maxUnavailable` after an hour, or a day if it is `Broken`.
    // For a node that runs an update, this is the wait of its step, which ends with the timeout of that step.
    (schedule::turn, Nodes::Working, Start),
    // The attempts keep failing. Calls after the first problem of the host, 30 minutes after the health checks
    // could not run, after two blocked drains or refused reboots, and after five other deferrals.
    (attempts::repeated_failure, Nodes::Working, Success),
    // A pod would block the pending drain. Calls at once if that is permanent, and otherwise after three hours.
    (attempts::blocker, Nodes::Working, Success),
];

/// Returns the wait of each gate that has one, in the order of the gates.
pub(crate) fn waits(goal: &Goal<'_>) -> impl Iterator<Item = Wait> {
    examine(goal, |_| true)
}

/// Returns the wait that keeps a node from starting its work.
pub(crate) fn first_refusal(goal: &Goal<'_>) -> Option<Wait> {
    examine(goal, |holds| holds != Success).next()
}

/// Returns true if the updates of a node cannot start for a reason that spares its trials and Plans.
pub(super) fn holds_only_updates(goal: &Goal<'_>) -> bool {
    [
        attempts::backoff,
        attempts::reboot_delay,
        cluster::earlier_group,
    ]
    .iter()
    .any(|gate| gate(goal).is_some())
}

fn examine(goal: &Goal<'_>, is_selected: fn(Holds) -> bool) -> impl Iterator<Item = Wait> {
    let node = goal.node;
    let is_idle = node.ready && node.transaction().is_none();

    GATES
        .iter()
        .filter(move |(_, nodes, holds)| {
            is_selected(*holds)
                && match nodes {
                    Nodes::All => true,
                    Nodes::Working => is_idle || node.transaction().is_some() && !node.is_broken(),
                    Nodes::Idle => is_idle,
                }
        })
        .filter_map(move |(gate, _, holds)| {
            let mut wait = gate(goal)?;
            wait.holds = *holds;
            Some(wait)
        })
}
