//! The gates through which the work of a node must pass. The first gate that refuses decides why the node
//! waits. The verdict reads the waits of all gates, so that a closed window hides no alarm.
//!
//! Each wait has one of three ends:
//!
//! - "Until" a time. The wait calls nobody.
//! - "After" another node. The wait relies on the alarm of that node. A chain of such waits that leads nowhere
//!   calls a person after three hours.
//! - "Calls": only something outside smartup ends the wait, so a person is called after a grace period. That
//!   period starts when the cause first holds up pending work, even if the window is closed. Only alerts, etcd
//!   and cluster operations are not queried until an update could start.
//!
//! Whatever the gates say, a security fix calls a person when it has missed two windows and is a week late.
//!
//! The *canary* is the first node with a version. A *failure* is an attempt that went wrong, and a *deferral*
//! is an attempt that stopped before it could do harm. A *request* is `smartup updates run`.

mod attempts;
mod cluster;
pub(crate) mod jobs;
mod node;
mod pause;
mod schedule;
pub(crate) mod versions;

pub(crate) use self::node::{describe_suspension, recovery_time, unchecked, unready};
pub(crate) use self::pause::describe_pauses;
pub(crate) use self::schedule::{earlier_reboot, next_start};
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
const GATES: [Gate; 24] = [
    // The cluster or the node is suspended, or a setting is invalid. Until the end of the suspension, if it
    // has one. Otherwise calls: at once for a due security fix or an invalid setting, and five weeks after any
    // other update has appeared.
    (node::suspension, Nodes::All, Everything),
    // The node is `Broken`. Until the host should have undone the update by itself. Then calls at once.
    (node::repair, Nodes::All, Everything),
    // The node is not ready. Calls after 10 minutes, unless the node is suspended or another tool reboots it.
    (node::readiness, Nodes::All, Everything),
    // The update agent has not reported, or knows of no update because its check fails. Calls after 25 hours
    // of silence, after six hours of errors, and otherwise after 30 minutes.
    (node::report, Nodes::Idle, Everything),
    // No pending version is permitted yet. A version first waits for its delay. Among several versions, the first
    // of these causes decides:
    // - The version is a suspect. After the node with its trial. Calls at once if the diagnosis has stopped.
    // - An approval is missing, or the host must not reboot. Calls at once.
    // - The canary has yet to reboot, or has gone down. After the canary.
    // - The version needs a drain, and drains are paused. Calls as the next gate does.
    // - The last drain was blocked. Until the end of its backoff.
    // - A workload or a volume has missed the deadline for its recovery from a drain. After the drained node,
    //   which calls within 30 minutes, or three hours for a volume.
    // - The canary was drained for the version, and is being watched. Until the next window if the watch starts
    //   within a day of that window. Otherwise, or after an unpredicted reboot, for at most an hour.
    // - An earlier group has the version. Until the end of its `soakTime`.
    // - An earlier group lacks the version. After its first node. An upstream cluster calls after five weeks.
    // - The version is too new. Until the end of `stageDelays`, or of `securityDelays`, whose default is a day.
    // A banned version is no wait, because the node has nothing to do until a newer version appears.
    (versions::permission, Nodes::Idle, Versions),
    // A requested reboot, a trial or a Plan needs a drain, and drains are paused. Calls at once for a kured that
    // does not wait for smartup, after three hours for the lock of kured, and after 30 minutes for a node that
    // cannot list the members of etcd. A rollback passes.
    (pause::task, Nodes::Idle, Everything),
    // Another tool, such as kured, has claimed the node for a drain or a reboot. Until the claim expires. A
    // claim without an expiry calls after three hours.
    (node::other_tool, Nodes::Idle, Everything),
    // The last attempt has ended early. Until the end of a backoff that doubles with each attempt: from 4 hours
    // for a failure, and from 15 minutes for a deferral or a failed download. A request passes.
    // `repeated_failure` makes the call.
    (attempts::backoff, Nodes::Idle, Everything),
    // The host has nothing to install, and still asks for a reboot after its last one. Until 4 hours after
    // that reboot. The time doubles with each such reboot. Calls at once if the same request has outlasted two
    // reboots. A request of a person passes.
    (attempts::reboot_delay, Nodes::Idle, Everything),
    // An earlier group or an upstream cluster is unhealthy or unreachable. Calls after a day.
    (cluster::earlier_group, Nodes::Idle, Everything),
    // The window is closed, or with `rollout.fitWindow` too short. Until the next window. Calls at once if
    // none follows. A request, an urgent rollback and a repeated probe pass.
    (schedule::window, Nodes::Idle, Start),
    // A successful update has rebooted the node in this window. Until the next window. A request passes, and
    // so do a fix that is two days old and a package that no rollback could undo.
    (schedule::earlier_reboot, Nodes::Idle, Start),
    // Within an hour, and in this window, the delay of a fix or the watch of a canary ends. Until that time, so
    // that one reboot serves all versions. A request passes.
    (schedule::next_version, Nodes::Idle, Start),
    // The update needs a drain, and a workload or a volume is recovering from the last drain. Until the
    // deadline of that recovery.
    (schedule::recovery, Nodes::Idle, Start),
    // More than one node is `Broken`, or several nodes are unavailable that are more than a quarter of all.
    // After those nodes. A rollback passes.
    (cluster::outages, Nodes::Idle, Start),
    // A blocking alert fires. Or the node is a server, and the quorum is at risk or another cluster operation
    // runs. After a node that updates or is unavailable, if there is one. Otherwise calls after 30 minutes, or
    // after three hours for an operation. The lock of a crashed operation expires after 15 seconds.
    (cluster::health, Nodes::Idle, Start),
    // An earlier group has become unhealthy in this pass. Calls after a day.
    (cluster::failing_group, Nodes::Idle, Start),
    // Another node runs a version that this node lacks, and fails a probe in its watch. After that node, whose
    // versions become suspect after two minutes, or an hour if all nodes fail. A request passes.
    (cluster::failing_watch, Nodes::Idle, Start),
    // The watch of the node's last trial or rollback has no result yet, or a probe fails in its watch. Until the
    // result of that watch.
    (schedule::own_watch, Nodes::Idle, Start),
    // `healthChecks.settleTime` has not passed since the last update of any node. Until that time.
    (schedule::settle_time, Nodes::Idle, Start),
    // A Job that was running when the update could start has not ended. Until the last hour of the window, or for
    // three hours without windows. A request, a rollback and a failing node pass.
    (jobs::running_jobs, Nodes::Idle, Start),
    // The node has passed all gates above, but the scheduler has not started it:
    // - The node downloads its updates. Until `timeouts.download`.
    // - An earlier stage, the canary or another server goes first, or enough nodes update. After that node.
    // - A node is unavailable. Until it stops counting against `maxUnavailable`: an hour, or a day if `Broken`.
    // For a node that runs an update, this is the wait of its step. Until the timeout of that step.
    (schedule::turn, Nodes::Working, Start),
    // The attempts keep ending early. Calls at once if the host's package manager or boot is damaged, 30 minutes
    // after the health checks could not run, after two blocked drains or refused reboots, and after five failed
    // downloads or other deferrals.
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
pub(crate) fn holds_only_updates(goal: &Goal<'_>) -> bool {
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
