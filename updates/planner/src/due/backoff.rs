//! Backoff: the delay before the update of a node is retried.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::WindowGate;
use updates_api::api::{PhaseTimeouts, Reason, UpdateBackoff, UpdateFailure, UpdateRun};

/// Minimum delay before a failed update is retried (Virtuozzo's manual, section 7.4).
const MIN_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(4);
/// Initial delay before the retry of an update that was aborted without modifying the node.
const DEFERRAL_DELAY: SignedDuration = SignedDuration::from_mins(15);
/// Initial delay before a download ahead of an update is retried.
const DOWNLOAD_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(5);
/// Maximum delay before a failed or deferred update of a node is retried. With a full week, each attempt
/// would start later in a weekly window than the last attempt, until the node misses a window.
const MAX_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(6 * 24);

/// Returns true if `reason` means that a drain or a reboot was prevented. A later harmful failure
/// replaces such a reason, so the list must include every deferral that can follow an installation.
pub(crate) fn is_blocker(reason: &Reason) -> bool {
    reason.is_withdrawal()
        || reason.blocks_only_drains()
        || matches!(
            reason,
            Reason::Deferred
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
    /// A `PodDisruptionBudget` blocked the drain. Every attempt can keep the node cordoned until
    /// the timeout, so the retry is delayed for hours.
    BlockedByBudget,
    /// A temporary condition deferred the update, and the update itself did not fail.
    Deferred,
}

impl FailureKind {
    fn of(reason: &Reason) -> Self {
        match reason {
            Reason::PodDisruptionBudget => Self::BlockedByBudget,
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
        .map_or(0, |b| b.failure_count)
        .saturating_add(1);
    let delay = doubled_delay(
        match kind {
            FailureKind::Deferred => DEFERRAL_DELAY,
            FailureKind::Failed if is_download(failure) => DEFERRAL_DELAY,
            FailureKind::Failed | FailureKind::BlockedByBudget => initial_retry_delay(timeouts),
        },
        attempts,
    );
    let not_before = Time(now.saturating_add(delay).unwrap_or(Timestamp::MAX));

    // A harmful failure stays on record, because a deferred attempt does not fix the update.
    // Skipped packages and a blocked drain replace the record, because they select the next update.
    let replaces_record = failure.reason.is_harmful()
        || failure.reason.blocks_only_drains()
        || failure.reason == Reason::BlockedOnHost;
    match before.filter(|b| b.failure.reason.is_harmful() && !replaces_record) {
        Some(harm) => UpdateBackoff {
            failure: harm.failure.clone(),
            not_before,
            failure_count: attempts.max(harm.failure_count),
            due_digest: None,
        },
        None => UpdateBackoff {
            failure: failure.clone(),
            not_before,
            failure_count: attempts,
            due_digest: None,
        },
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
    now.saturating_add(delay.min(limit))
        .unwrap_or(Timestamp::MAX)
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

/// Returns the earliest time for the next reboot-only update of a host. The delay grows with each
/// consecutive reboot-only update, because a host can still require a reboot afterwards, for
/// example if the boot loader is pinned to an old kernel.
///
/// Returns `None` if the host has not been rebooted since the last update that installed something
/// without a reboot.
pub(crate) fn next_reboot_time(
    history: &[UpdateRun],
    timeouts: &PhaseTimeouts,
) -> Option<Timestamp> {
    // Runs that were aborted or failed before a reboot changed nothing, so they are ignored.
    let mut runs = history
        .iter()
        .filter(|run| run.rebooted || run.failure.is_none())
        .peekable();
    let last = runs.peek().filter(|run| run.rebooted)?.started_at.0;
    let reboot_only_runs = runs
        .take_while(|run| run.rebooted && run.packages == 0 && run.patches == 0)
        .count();
    let attempts = u32::try_from(reboot_only_runs).unwrap_or(u32::MAX).max(1);
    last.checked_add(doubled_delay(initial_retry_delay(timeouts), attempts))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_six_days() {
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let failure = |reason| UpdateFailure {
            reason,
            message: "it did".into(),
            at: Time(now),
        };
        let delays = |reason: Reason| {
            let mut retry = None;
            let mut next_delay = || {
                retry = backoff_after(
                    &failure(reason.clone()),
                    retry.as_ref(),
                    &PhaseTimeouts::default(),
                    now,
                );
                let retry = retry.as_ref().unwrap();
                format!(
                    "{}: {:#}",
                    retry.failure_count,
                    retry.not_before.0.duration_since(now)
                )
            };
            [(); 8].map(|()| next_delay()).join(", ")
        };
        insta::assert_snapshot!(delays(Reason::InstallFailed), @"1: 4h, 2: 8h, 3: 16h, 4: 32h, 5: 64h, 6: 128h, 7: 144h, 8: 144h");
        insta::assert_snapshot!(delays(Reason::PodDisruptionBudget), @"1: 4h, 2: 8h, 3: 16h, 4: 32h, 5: 64h, 6: 128h, 7: 144h, 8: 144h");
        insta::assert_snapshot!(delays(Reason::NodeNotReady), @"1: 15m, 2: 30m, 3: 1h, 4: 2h, 5: 4h, 6: 8h, 7: 16h, 8: 32h");
    }

    #[test]
    fn a_lock_conflict_is_retried_sooner_than_a_full_disk() {
        let now = Timestamp::UNIX_EPOCH;
        let minutes = [Reason::PackageManagerLocked, Reason::HostProblem].map(|reason| {
            let failure = UpdateFailure {
                reason,
                message: String::new(),
                at: Time(now),
            };
            let retry = next_backoff(&failure, None, &PhaseTimeouts::default(), now);
            retry.not_before.0.duration_since(now).as_mins()
        });
        assert_eq!(minutes, [15, 240]);
    }

    #[test]
    fn a_download_is_retried_within_the_window() {
        let now = Timestamp::UNIX_EPOCH;
        let after = |minutes| now + SignedDuration::from_mins(minutes);
        for (gate, minutes) in [
            (WindowGate::Always, 240),
            (WindowGate::Open(after(60)), 30),
            (WindowGate::Open(after(6)), 5),
            (WindowGate::Closed(Some(after(120))), 120),
        ] {
            assert_eq!(next_download_time(20, gate, now), after(minutes));
        }
    }

    #[test]
    fn deferrals_and_failures_are_counted_separately() {
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let backoff = |reason, before: Option<&UpdateBackoff>| {
            backoff_after(
                &UpdateFailure {
                    reason,
                    message: String::new(),
                    at: Time(now),
                },
                before,
                &PhaseTimeouts::default(),
                now,
            )
        };
        let failed = backoff(Reason::Crashed, None).unwrap();
        let deferred = backoff(Reason::DrainFailed, None).unwrap();
        assert_eq!(
            backoff(Reason::DownloadFailed, Some(&deferred))
                .unwrap()
                .failure_count,
            1
        );
        assert_eq!(
            backoff(Reason::Banned, Some(&failed)),
            Some(failed.clone()),
            "the previous backoff still applies"
        );
        assert_eq!(backoff(Reason::Banned, None), None);
        let short = PhaseTimeouts {
            retry: "1h".parse().unwrap(),
            ..PhaseTimeouts::default()
        };
        let retry = backoff_after(&failed.failure, None, &short, now).unwrap();
        assert_eq!(
            retry.not_before.0.duration_since(now),
            MIN_RETRY_DELAY,
            "minimum from section 7.4 of Virtuozzo's manual"
        );
    }
    #[test]
    fn a_harmful_failure_stays_on_record_across_deferrals() {
        use Reason::{
            BlockedOnHost, ClusterUnhealthy, Crashed, DownloadFailed, InstallFailed,
            PodDisruptionBudget,
        };
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let mut retry = None;
        let mut fail_with = |reason: Reason| {
            let failure = UpdateFailure {
                reason,
                message: String::new(),
                at: Time(now),
            };
            retry = backoff_after(&failure, retry.as_ref(), &PhaseTimeouts::default(), now);
            let retry = retry.as_ref().unwrap();
            format!(
                "{} {} {:#}",
                retry.failure.reason,
                retry.failure_count,
                retry.not_before.0.duration_since(now)
            )
        };
        let all = [
            ClusterUnhealthy,
            InstallFailed,
            Crashed,
            ClusterUnhealthy,
            DownloadFailed,
            InstallFailed,
            BlockedOnHost,
            Crashed,
            PodDisruptionBudget,
        ];
        insta::assert_snapshot!(all.map(&mut fail_with).join("\n"), @r"
        ClusterUnhealthy 1 15m
        InstallFailed 1 4h
        Crashed 2 8h
        Crashed 2 15m
        Crashed 3 1h
        InstallFailed 4 32h
        BlockedOnHost 5 4h
        Crashed 1 4h
        PodDisruptionBudget 1 4h
        ");
    }

    #[test]
    fn ineffective_reboots_are_retried_with_a_growing_delay() {
        let at = |hours: i64| {
            "2026-11-01T00:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_hours(hours)
        };
        // Each run is (number of packages, rebooted, failed). The newest run comes first.
        let delay_hours = |runs: &[(u32, bool, bool)]| {
            let run =
                |(age, (packages, rebooted, failed)): (usize, &(u32, bool, bool))| UpdateRun {
                    skipped_checks: None,
                    rollback: None,
                    transaction: "0123456789abcdef".parse().unwrap(),
                    started_at: Time(at(100 - i64::try_from(age).unwrap())),
                    finished_at: Time(at(0)),
                    packages: *packages,
                    package_names: None,
                    changes: Vec::new(),
                    changes_omitted: false,
                    output: None,
                    patches: 0,
                    operation: None,
                    requested_at: None,
                    rebooted: *rebooted,
                    failure: failed.then(|| UpdateFailure {
                        reason: Reason::DrainFailed,
                        message: String::new(),
                        at: Time(at(0)),
                    }),
                };
            let history: Vec<_> = runs.iter().enumerate().map(run).collect();
            next_reboot_time(&history, &PhaseTimeouts::default())
                .map(|until| until.duration_since(at(100)).as_hours())
        };
        let (installed, updated, rebooted, deferred) = (
            (3, false, false),
            (3, true, false),
            (0, true, false),
            (0, false, true),
        );
        assert_eq!(
            [delay_hours(&[]), delay_hours(&[installed, rebooted])],
            [None, None]
        );
        assert_eq!(delay_hours(&[updated]), Some(4));
        assert_eq!(delay_hours(&[rebooted, installed]), Some(4));
        assert_eq!(delay_hours(&[rebooted, rebooted, updated]), Some(8));
        assert_eq!(
            delay_hours(&[deferred, rebooted, deferred, rebooted, rebooted]),
            Some(15),
            "after the last reboot"
        );
        assert_eq!(delay_hours(&[rebooted; 10]), Some(6 * 24));
    }

    #[test]
    fn failed_downloads_do_not_lengthen_the_delay_after_another_failure() {
        let (now, timeouts) = (Timestamp::UNIX_EPOCH, PhaseTimeouts::default());
        let mut backoff = None;
        for reason in std::iter::repeat_n(Reason::DownloadFailed, 6).chain([Reason::HostProblem]) {
            let failure = UpdateFailure {
                reason,
                message: String::new(),
                at: Time(now),
            };
            backoff = Some(next_backoff(&failure, backoff.as_ref(), &timeouts, now));
        }
        assert_eq!(backoff.unwrap().not_before.0, now + MIN_RETRY_DELAY);
    }
}
