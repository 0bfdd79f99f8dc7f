//! Reads the periods of one update attempt, without regard to any other attempt.
//!
//! | Periods, each with its change and its result | [`Aftermath`] |
//! |---|---|
//! | `Install: NetworkFailed`, `Rollback: NodePassed` | `RollbackHelped` |
//! | `Install: NetworkFailed`, `Rollback: NetworkFailed`, `Repair: Pending` | `NodeBroken` |
//! | `Install: NetworkFailed`, `Rollback: NetworkFailed`, `Repair: Passed` | `Inconclusive` |
//! | `Install: Pending`, `GuardRollback: Passed` | `Inconclusive` |
//! | `Install: DaemonSetFailed`, `Rollback: DaemonSetFailed` | `WorkloadBroken` |
//! | `Install: NetworkFailed`, `Rollback: ChangeRefused`, `Repair: Pending` | `NotRolledBack` |

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Change, Period, PeriodResult, Reason, UpdateFailure, Version};

/// What one attempt shows about its versions.
pub(super) enum Reading {
    Failure(Box<Failure>),
    /// The node passed its checks with the versions. The pass `proves` them if no check was left out.
    Pass {
        versions: BTreeSet<Version>,
        proves: bool,
    },
    /// An administrator has released the versions.
    Release,
    /// The host cannot install the versions without other suspect versions.
    Refusal,
    /// The attempt says nothing about any version, for example because the disk was full.
    Nothing,
}

/// What happened after a node failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aftermath {
    /// The rollback has no result yet.
    Pending,
    /// The node failed with the versions, and passed without them.
    RollbackHelped,
    /// The node works without the versions, but something else may have caused or ended the failure.
    Inconclusive,
    /// The host crashed or the package manager failed, but the node works.
    InstallFailed,
    /// The node has not recovered, or fails with and without the versions.
    NodeBroken,
    /// The probes pass, but a workload on the node fails with and without the versions.
    WorkloadBroken,
    /// No automatic rollback has tested the node without the versions.
    NotRolledBack,
}

/// An attempt that counts against its versions.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) period: Period,
    /// The period of the last rollback.
    pub(crate) rollback: Option<Period>,
    pub(crate) cause: UpdateFailure,
    pub(crate) aftermath: Aftermath,
    /// The versions with which the node has not passed.
    pub(crate) versions: BTreeSet<Version>,
    /// The `versions` that can have caused the failure.
    pub(crate) candidates: BTreeSet<Version>,
}

impl Failure {
    /// Returns true if the host has rolled back by itself, and no check has shown a fault.
    pub(super) fn needed_guard(&self) -> bool {
        self.rollback
            .as_ref()
            .is_some_and(|period| period.change == Change::GuardRollback)
            && self.cause.check.is_none()
    }

    /// Returns true if the same check has failed as in `other`, or if any workload has failed in both.
    pub(super) fn has_symptom_of(&self, other: &Self) -> bool {
        self.cause.check == other.cause.check
            || self.period.result.is_workload_failure() && other.period.result.is_workload_failure()
    }

    /// Returns the time from which an installation is a trial. An ordinary installation can start at
    /// the moment of a late failure, but the trials of that failure follow its rollback.
    pub(super) fn earliest_trial(&self) -> Timestamp {
        match &self.rollback {
            None if self.aftermath == Aftermath::Pending => Timestamp::MAX,
            Some(rollback) if self.period.change.is_late() => rollback.since.0,
            _ => self.cause.at.0,
        }
    }

    /// Returns true if no trial can divide the versions further.
    pub(super) fn is_indivisible(&self) -> bool {
        match self.period.change {
            _ if self.period.indivisible => self
                .versions
                .iter()
                .all(|v| matches!(v, Version::Kernel(_)) || self.period.versions.contains(v)),
            Change::Reboot => self.versions.iter().all(Version::is_kernel),
            _ => false,
        }
    }
}

/// Returns the time that a fault has needed to appear, if only a watch has found that fault.
pub(crate) fn time_to_fail(period: &Period) -> Option<SignedDuration> {
    if !period.change.is_late() {
        return None;
    }
    period.seconds_until_failure.map(SignedDuration::from_secs)
}

/// Splits evidence into attempts. Each attempt has its first period and all of its periods.
pub(super) fn attempts(evidence: &[Period]) -> impl Iterator<Item = (&Period, &[Period])> {
    evidence
        .chunk_by(Period::is_continued_by)
        .filter_map(|periods| Some((periods.first()?, periods)))
}

pub(super) fn read(periods: &[Period]) -> Reading {
    let (Some(first), Some(last)) = (periods.first(), periods.last()) else {
        return Reading::Nothing;
    };
    let is_request = |version: &&Version| matches!(version, Version::Request { .. });

    if first.change == Change::Release {
        return Reading::Release;
    }
    if first.result == PeriodResult::ChangeRefused {
        return Reading::Refusal;
    }
    if has_failed(first, periods) {
        return Reading::Failure(Box::new(failure(first, periods, aftermath(first, periods))));
    }

    let is_applied = first
        .failure
        .as_ref()
        .is_none_or(|failure| failure.reason.leaves_update_installed());
    if !is_applied || !last.result.has_passed() || last.result == PeriodResult::Watched {
        return Reading::Nothing;
    }

    // The node passed without the packages of a rollback.
    let versions = first
        .versions
        .iter()
        .filter(|v| !first.change.rolls_back() || is_request(v));
    Reading::Pass {
        versions: versions.cloned().collect(),
        proves: first.failure.is_none() && last.result == PeriodResult::Passed,
    }
}

/// Returns true if the attempt has failed in a way that its versions can have caused.
fn has_failed(first: &Period, periods: &[Period]) -> bool {
    let reason = first.failure.as_ref().map(|failure| &failure.reason);
    if first.change.rolls_back() {
        // An administrator has undone an update on the host.
        return reason == Some(&Reason::RolledBack);
    }

    match reason {
        // A host that refused to reboot has not tried the versions.
        Some(Reason::RebootFailed) if first.booted => true,
        Some(Reason::CommandFailed) => first
            .versions
            .iter()
            .any(|v| matches!(v, Version::Plan { .. })),
        Some(Reason::NodeNotReady) => true,
        Some(reason) if reason.is_failure() && *reason != Reason::RebootFailed => {
            reason.is_harmful()
        }
        _ => {
            periods.last().is_some_and(Period::awaits_repair)
                || periods.iter().any(|p| p.change.rolls_back())
        }
    }
}

fn aftermath(first: &Period, periods: &[Period]) -> Aftermath {
    let reason = first.failure.as_ref().map(|failure| &failure.reason);
    let is_broken = periods
        .last()
        .is_some_and(|last| last.awaits_repair() || last.change == Change::Reinstall);

    if first
        .versions
        .iter()
        .any(|v| matches!(v, Version::Plan { .. }))
    {
        return Aftermath::NotRolledBack;
    }
    let Some(rollback) = periods.iter().rfind(|period| period.change.rolls_back()) else {
        return match reason {
            _ if is_broken || first.change == Change::Relapse => Aftermath::NodeBroken,
            _ if first.change.is_late() && periods.len() == 1 => Aftermath::Pending,
            Some(Reason::Crashed | Reason::InstallFailed) if !first.result.has_failed() => {
                Aftermath::InstallFailed
            }
            _ => Aftermath::NotRolledBack,
        };
    };

    // A person or a restart can have cured the node. A host that has fallen back was not running before.
    let had_help = periods
        .iter()
        .rev()
        .take_while(|period| period.change != Change::Fallback)
        .any(|period| {
            matches!(
                period.change,
                Change::Repair | Change::UnplannedBoot | Change::GuardRollback
            )
        });

    // A check can see a fault that keeps the update agent from starting. The guard then only executes the rollback.
    let is_observed = rollback.change == Change::GuardRollback
        && first.failure.as_ref().is_some_and(|f| f.check.is_some());

    match rollback.result {
        _ if rollback.change == Change::ManualRollback => Aftermath::NotRolledBack,
        // The node works, although it has not rebooted without the versions.
        _ if rollback.lacks_reboot() && !is_broken => Aftermath::Inconclusive,
        PeriodResult::ChangeFailed | PeriodResult::ChangeRefused => Aftermath::NotRolledBack,
        _ if is_broken => Aftermath::NodeBroken,
        PeriodResult::Pending if periods.last() == Some(rollback) => Aftermath::Pending,
        _ if reason == Some(&Reason::Crashed) => Aftermath::InstallFailed,
        _ if had_help && !is_observed => Aftermath::Inconclusive,
        without => compare(first.result, without),
    }
}

/// Compares the result `with` the versions to the result `without` them, after an undisturbed rollback.
fn compare(with: PeriodResult, without: PeriodResult) -> Aftermath {
    match without {
        _ if !with.has_failed() => Aftermath::Inconclusive,
        _ if without.is_workload_failure()
            && (with.is_workload_failure() || with.failed_after_uncordon()) =>
        {
            Aftermath::WorkloadBroken
        }
        _ if without.has_failed() && !without.is_workload_failure() => Aftermath::NodeBroken,
        _ if with.failed_before_uncordon() => Aftermath::RollbackHelped,
        // Only the checks that have failed can show that the rollback has helped.
        PeriodResult::Passed => Aftermath::RollbackHelped,
        PeriodResult::NodePassed => Aftermath::Pending,
        _ => Aftermath::Inconclusive,
    }
}

pub(super) fn failure(first: &Period, periods: &[Period], aftermath: Aftermath) -> Failure {
    let rollbacks = || periods.iter().filter(|period| period.change.rolls_back());
    let removed: BTreeSet<_> = rollbacks()
        .flat_map(|period| period.versions.clone())
        .collect();

    let mut versions = match (aftermath, rollbacks().next()) {
        // The node has passed with the versions that it has kept.
        (Aftermath::RollbackHelped, _) if !removed.is_empty() => removed,
        // A rollback that has not helped clears the earlier updates.
        (Aftermath::NodeBroken | Aftermath::WorkloadBroken, Some(newest)) => {
            &first.versions | &newest.versions
        }
        _ => &first.versions | &removed,
    };
    for period in periods
        .iter()
        .filter(|period| period.change == Change::Reinstall)
    {
        versions = &versions - &period.versions;
    }
    versions.retain(|version| !matches!(version, Version::Request { .. }));

    // The last rollback has ended the failure. After a fallback, the previous kernel alone has done so.
    let rollback = rollbacks().next_back();
    let mut candidates = BTreeSet::new();
    if let Some(rollback) = rollback
        && matches!(
            aftermath,
            Aftermath::RollbackHelped | Aftermath::Inconclusive
        )
    {
        candidates = &rollback.versions & &versions;
        candidates.retain(|version| rollback.change != Change::Fallback || version.is_kernel());
    }
    if candidates.is_empty() {
        candidates.clone_from(&versions);
    }

    let cause = first.failure.clone().unwrap_or_else(|| UpdateFailure {
        reason: Reason::Broken,
        check: None,
        message: "the health checks have no result".into(),
        at: periods.last().unwrap_or(first).since.clone(),
    });
    Failure {
        period: first.clone(),
        rollback: rollback.cloned(),
        cause,
        aftermath,
        versions,
        candidates,
    }
}
