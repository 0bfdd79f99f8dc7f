//! The gates for earlier attempts that have failed, and for the next attempt that is expected to fail.

use jiff::SignedDuration;
use updates_api::api::{
    Drain, NodeUpdateStatus, Outcome, Reason, Tristate, UpdateBackoff, UpdateFailure,
};

use crate::due::backoff::RebootBackoff;
use crate::due::permission::Permission;
use crate::due::{backoff, eligibility};
use crate::start::goal::Goal;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD, Wait};

/// The number of attempts after which a deferral needs an administrator. With the delays of
/// `backoff`, five attempts take almost four hours.
const MAX_ATTEMPTS: u32 = 5;
/// Downloads are repeated sooner. Seven attempts take five hours, or most of a maintenance window.
const MAX_DOWNLOAD_ATTEMPTS: u32 = 7;

pub(super) fn backoff(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.is_update_due() || goal.is_requested {
        return None;
    }

    let retry = eligibility::active_backoff(goal.node, goal.node.status()?, goal.ctx.rules)?;
    Some(Wait::until(
        retry.failure.reason.clone(),
        retry.not_before.0,
    ))
}

pub(super) fn reboot_delay(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.is_update_due() || !goal.pending?.is_reboot || goal.is_requested {
        return None;
    }

    let status = goal.node.status()?;
    match backoff::reboot_backoff(status, &goal.ctx.spec.timeouts, goal.ctx.now)? {
        RebootBackoff::Until(end) => Some(
            Wait::until(Reason::Deferred, end)
                .explained("the host requires another reboot soon after its last one")
                .with_remedy(format!(
                    "To reboot now, run `smartup reboot {}`.",
                    goal.node.name()
                )),
        ),
        RebootBackoff::Stopped => {
            let cause = status.reboot.message.as_deref();
            let message = format!(
                "smartup has stopped rebooting the host for this request: {}",
                cause.unwrap_or("the host reports no cause")
            );
            Some(Wait::outside(
                Reason::RebootStillRequired,
                &message,
                SignedDuration::ZERO,
            ))
        }
    }
}

/// The failure still applies after its backoff has ended, for example while the window is closed.
pub(super) fn repeated_failure(goal: &Goal<'_>) -> Option<Wait> {
    let (spec, report) = (goal.node.spec()?, goal.node.status()?);
    let retry = spec.retry.as_ref()?;

    // The backoff keeps a harmful failure, so only the history shows a later deferral.
    let last = report.history.first().and_then(|run| run.failure.as_ref());
    let failure = last
        .filter(|last| last.at > retry.failure.at)
        .unwrap_or(&retry.failure);
    if !will_retry(goal) || !is_unfinished(report, failure) {
        return None;
    }

    let is_persistent = retry.standing_failures() >= attempts_until_alarm(goal, retry, failure)?;
    let has_better_cause = failure.reason.blocks_only_drains()
        && goal
            .drain_blocker()
            .is_some_and(|blocker| blocker.lasting || !is_persistent);
    let (reason, message) = (failure.reason.clone(), &failure.message);
    match reason {
        _ if has_better_cause => None,
        Reason::Unverifiable => Some(Wait::outside(reason, message, GRACE_PERIOD)),
        _ if is_persistent => Some(Wait::outside(reason, message, SignedDuration::ZERO)),
        // The gate `backoff` has the time of the next attempt.
        _ => Some(Wait::until(reason, goal.ctx.now).explained(message)),
    }
}

/// Returns true unless the node has nothing to do, or may not repeat its attempt anyway.
fn will_retry(goal: &Goal<'_>) -> bool {
    let is_wanted = goal.pending.is_some_and(|pending| {
        !matches!(
            pending.permission,
            Permission::TooNew(_)
                | Permission::NotApproved
                | Permission::Banned
                | Permission::Suspect
        )
    });
    let has_work = is_wanted || goal.task.is_some() || goal.node.transaction().is_some();
    has_work && goal.hold.is_none() || goal.scope.is_drain_postponed()
}

/// Returns true if the node still lacks something that was available at the time of `failure`.
fn is_unfinished(report: &NodeUpdateStatus, failure: &UpdateFailure) -> bool {
    let builds = report
        .packages
        .iter()
        .flat_map(|listing| &listing.available)
        .map(|build| build.behind_since.as_ref().unwrap_or(&build.since));
    let patches = report.patches.iter().flat_map(|listing| &listing.available);

    let mut dates = builds.chain(patches.map(|patch| &patch.since));
    report.reboot.needed == Tristate::Yes || dates.any(|since| *since <= failure.at)
}

/// Returns `None` if the failure is over, or if another finding describes the failure better.
fn attempts_until_alarm(
    goal: &Goal<'_>,
    retry: &UpdateBackoff,
    failure: &UpdateFailure,
) -> Option<u32> {
    let (node, report) = (goal.node, goal.node.status()?);
    // The start of an update removes the report of its download. The history has only the failures of updates.
    let is_in_history = (report.history.iter()).any(|run| run.failure.as_ref() == Some(failure));
    let has_downloaded = report.download.iter().any(|d| d.outcome == Outcome::Done)
        || node.transaction().is_some() && !is_in_history;
    let has_drained = node.transaction().is_some() && node.blocked_drain().is_none();
    let needs_reboot = report.reboot.needed == Tristate::Yes;

    match &failure.reason {
        _ if retry.cause_gone => None,
        Reason::DownloadFailed => (!has_downloaded).then_some(MAX_DOWNLOAD_ATTEMPTS),
        // The update of another node can block one drain. The check for blockers reports any other cause.
        reason if reason.blocks_only_drains() => (!has_drained).then_some(2),
        Reason::Unverifiable if node.transaction().is_some_and(|t| t.baseline.is_some()) => None,
        Reason::HostProblem | Reason::RebootBlocked | Reason::Broken => Some(1),
        // A host that refuses to reboot makes no version suspect.
        Reason::RebootFailed if needs_reboot && goal.scope.reboot_hold.is_none() => Some(2),
        // Suspects and the current state of the cluster describe these failures better.
        Reason::NodeNotReady | Reason::ClusterUnhealthy => None,
        reason if reason.is_harmful() || reason.is_withdrawal() => None,
        _ => Some(MAX_ATTEMPTS),
    }
}

pub(super) fn blocker(goal: &Goal<'_>) -> Option<Wait> {
    let blocker = goal.drain_blocker()?;
    if goal.pending_drain() != Drain::Yes {
        return None;
    }

    let grace_period = if blocker.lasting {
        SignedDuration::ZERO
    } else {
        OPERATION_GRACE_PERIOD
    };
    let mut wait = Wait::outside(blocker.reason.clone(), &blocker.message, grace_period);
    wait.only_drains = true;
    Some(wait)
}
