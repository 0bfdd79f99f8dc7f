//! Backoff: the delay before the update of a node is retried.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    NodeUpdateStatus, PhaseTimeouts, Reason, UpdateBackoff, UpdateFailure, UpdateRun,
};
use updates_api::{WindowGate, later};

/// Minimum delay before a failed update is retried (Virtuozzo's manual, section 7.4).
const MIN_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(4);
/// Initial delay before the retry of an update that was aborted without modifying the node.
const DEFERRAL_DELAY: SignedDuration = SignedDuration::from_mins(15);
/// Maximum delay before a drain is retried after its timeout.
const DRAIN_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(24);
/// Initial delay before a download ahead of an update is retried.
const DOWNLOAD_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(5);
/// Maximum delay before a failed or deferred update of a node is retried. With a full week, each attempt
/// would start later in a weekly window than the last attempt, until the node misses a window.
const MAX_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(6 * 24);
/// Number of reboots that may leave a host's request for a reboot in place.
const MAX_INEFFECTIVE_REBOOTS: usize = 2;

/// Returns true if `reason` means that a drain or a reboot was prevented. A later harmful failure
/// replaces such a reason, so the list must include every deferral that can follow an installation.
pub(crate) fn is_blocker(reason: &Reason) -> bool {
    reason.is_withdrawal()
        || reason.blocks_only_drains()
        || matches!(
            reason,
            Reason::Deferred
                | Reason::Unverifiable
                | Reason::PackageManagerLocked
                | Reason::RebootBlocked
                | Reason::ClusterUnhealthy
        )
}

/// Category of a failed update attempt. The count of attempts restarts when the category changes.
#[derive(PartialEq, Eq)]
enum FailureKind {
    /// The update itself failed, for example during the download or the installation.
    Failed,
    /// The drain was blocked. After a timeout, [`next_drain_time`] replaces the delay.
    BlockedDrain,
    /// A temporary condition deferred the update, and the update itself did not fail.
    Deferred,
}

impl FailureKind {
    fn of(reason: &Reason) -> Self {
        match reason {
            _ if reason.blocks_only_drains() => Self::BlockedDrain,
            _ if reason.is_failure() => Self::Failed,
            _ => Self::Deferred,
        }
    }
}

/// Returns the backoff of a node after `failure`. `before` is the previous backoff. Returns `None`
/// if the node has no backoff and the failure does not cause a delay.
pub(crate) fn backoff_after(
    failure: &UpdateFailure,
    before: Option<&UpdateBackoff>,
    timeouts: &PhaseTimeouts,
    now: Timestamp,
) -> Option<UpdateBackoff> {
    // An update that was aborted by a spec change or by a failure elsewhere needs no delay.
    if failure.reason.is_withdrawal() {
        return before.cloned();
    }
    Some(next_backoff(failure, before, timeouts, now))
}

/// Returns the backoff of a node after `failure`, with a new retry delay regardless of the reason
/// for the failure. `before` is the previous backoff.
pub(crate) fn next_backoff(
    failure: &UpdateFailure,
    before: Option<&UpdateBackoff>,
    timeouts: &PhaseTimeouts,
    now: Timestamp,
) -> UpdateBackoff {
    let kind = FailureKind::of(&failure.reason);

    // Downloads are retried within minutes, so their count would inflate the longer delays.
    let is_download =
        |f: &UpdateFailure| matches!(f.reason, Reason::DownloadFailed | Reason::BlockedOnHost);
    let attempts = before
        .filter(|b| is_download(failure) || !is_download(&b.failure))
        .filter(|b| FailureKind::of(&b.failure.reason) == kind)
        .map_or(0, UpdateBackoff::standing_failures)
        .saturating_add(1);
    let delay = doubled_delay(
        match kind {
            FailureKind::Deferred => DEFERRAL_DELAY,
            FailureKind::BlockedDrain if failure.reason == Reason::DrainFailed => DEFERRAL_DELAY,
            FailureKind::Failed if is_download(failure) => DEFERRAL_DELAY,
            FailureKind::Failed | FailureKind::BlockedDrain => initial_retry_delay(timeouts),
        },
        attempts,
    );
    let not_before = Time(later(now, delay));

    // A harmful failure stays on record, because a deferred attempt does not fix the update.
    // Skipped packages and a blocked drain replace the record, because they select the next update.
    let replaces_record = failure.reason.is_harmful()
        || failure.reason.blocks_only_drains()
        || failure.reason == Reason::BlockedOnHost;
    match before.filter(|b| b.failure.reason.is_harmful() && !replaces_record) {
        Some(harm) => UpdateBackoff::new(
            harm.failure.clone(),
            not_before,
            attempts.max(harm.failure_count),
        ),
        None => UpdateBackoff::new(failure.clone(), not_before, attempts),
    }
}

/// Returns the time of the next download after `attempts` failures. A download does not disrupt the
/// node, so the delay is at most 4 hours, and does not make the node miss a maintenance window.
pub(crate) fn next_download_time(attempts: u32, gate: WindowGate, now: Timestamp) -> Timestamp {
    let limit = match gate {
        WindowGate::Open(end) => (end.duration_since(now) / 2).max(DOWNLOAD_RETRY_DELAY),
        WindowGate::Closed(Some(opens)) => opens.duration_since(now),
        WindowGate::Closed(None) | WindowGate::Always => SignedDuration::MAX,
    };
    let delay = doubled_delay(DOWNLOAD_RETRY_DELAY, attempts).min(MIN_RETRY_DELAY);
    later(now, delay.min(limit))
}

/// Returns the earliest time for the next drain after a timeout: the next window, or the next day.
/// Every attempt can keep the node cordoned until the timeout.
pub(crate) fn next_drain_time(gate: WindowGate, now: Timestamp) -> Timestamp {
    let next_day = later(now, DRAIN_RETRY_DELAY);
    match gate {
        WindowGate::Open(next) | WindowGate::Closed(Some(next)) => next.min(next_day),
        WindowGate::Closed(None) | WindowGate::Always => next_day,
    }
}

fn initial_retry_delay(timeouts: &PhaseTimeouts) -> SignedDuration {
    timeouts.retry.get().max(MIN_RETRY_DELAY)
}

/// Returns the delay after `attempts` failures. The delay starts at `first` and doubles with each
/// further failure, up to [`MAX_RETRY_DELAY`].
fn doubled_delay(first: SignedDuration, attempts: u32) -> SignedDuration {
    // The exponent is capped at 10, because 2^10 times 15 minutes already exceeds a week.
    first
        .checked_mul(1 << attempts.saturating_sub(1).min(10))
        .unwrap_or(MAX_RETRY_DELAY)
        .min(MAX_RETRY_DELAY)
}

/// The reason why a host that requires a reboot gets no reboot-only update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RebootBackoff {
    Until(Timestamp),
    /// The reboots have had no effect, and only an administrator requests another one.
    Stopped,
}

pub(crate) fn reboot_backoff(
    status: &NodeUpdateStatus,
    timeouts: &PhaseTimeouts,
    now: Timestamp,
) -> Option<RebootBackoff> {
    if ineffective_reboots(status) >= MAX_INEFFECTIVE_REBOOTS {
        return Some(RebootBackoff::Stopped);
    }
    let end = next_reboot_time(&status.history, timeouts)?;
    (now < end).then_some(RebootBackoff::Until(end))
}

/// Counts the successful reboots that the host's request has outlasted. If the start of the request is unknown,
/// the consecutive reboot-only updates count.
fn ineffective_reboots(status: &NodeUpdateStatus) -> usize {
    status
        .history
        .iter()
        .filter(|run| run.rebooted && run.failure.is_none())
        .take_while(|run| match &status.reboot_required_since {
            Some(start) => run.finished_at > *start,
            None => installs_nothing(run),
        })
        .count()
}

fn installs_nothing(run: &UpdateRun) -> bool {
    run.packages == 0 && run.patches == 0
}

/// Returns the earliest time for the next reboot-only update of a host. The delay grows with each
/// consecutive reboot-only update, because a host can still require a reboot afterwards, for
/// example if the boot loader is pinned to an old kernel.
///
/// Returns `None` if the host has not been rebooted since the last update that installed something
/// without a reboot.
fn next_reboot_time(history: &[UpdateRun], timeouts: &PhaseTimeouts) -> Option<Timestamp> {
    // Runs that were aborted or failed before a reboot changed nothing, so they are ignored.
    let mut runs = history
        .iter()
        .filter(|run| run.rebooted || run.failure.is_none())
        .peekable();
    let last = runs.peek().filter(|run| run.rebooted)?.started_at.0;
    let reboot_only_runs = runs
        .take_while(|run| run.rebooted && installs_nothing(run))
        .count();
    let attempts = u32::try_from(reboot_only_runs).unwrap_or(u32::MAX).max(1);
    last.checked_add(doubled_delay(initial_retry_delay(timeouts), attempts))
        .ok()
}

#[cfg(test)]
mod tests;
