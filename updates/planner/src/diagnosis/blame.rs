//! Derives the status of each version from the evidence of all nodes. This module reads nothing else.
//!
//! 1. A version is *proven* after a node has passed all checks with that version.
//! 2. A failure makes its versions *suspect*, until a later installation passes under the same
//!    conditions, or until an administrator releases them.
//! 3. Each suspect version belongs to the [`Case`] of its latest failure. A trial that fails with some of
//!    the versions therefore splits a case in two.
//! 4. [`ruling`] decides what follows from each case.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::Change;
use updates_api::api::{Period, PeriodResult, Version};

use super::reading::{self, Aftermath, Failure, Reading};
use crate::input::software;

/// Time within which crashes of two hosts can have a common cause, such as a power failure.
pub(crate) const COMMON_CAUSE_WINDOW: SignedDuration = SignedDuration::from_mins(15);
/// Time in which an administrator can repair a broken node before another node tries its versions.
pub(crate) const REPAIR_TIME: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Delay after an inconclusive attempt, so that one outage does not spoil several trials.
const INCONCLUSIVE_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// Number of inconclusive attempts after which an administrator must decide on the last candidates.
const MAX_INCONCLUSIVE: usize = 3;
/// Number of rollbacks by the host guard after which an administrator must decide. Each takes a host out
/// of service for at least `timeouts.verify`.
const MAX_GUARD_ROLLBACKS: usize = 2;
/// Number of failures with one version after which an administrator must decide. A search among 4,096
/// packages needs 15.
const MAX_FAILURES: usize = 16;
/// Time until a failure from which each trial takes more than a typical window, together with its rollback.
const SLOW_FAULT: SignedDuration = SignedDuration::from_mins(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ruling {
    /// The candidates are at fault.
    Ban,
    /// A trial follows this long after the failure, if possible on the same node.
    Trial(SignedDuration),
    /// A trial follows this long after the failure, on a node on which the versions have not failed.
    TrialElsewhere(SignedDuration),
    /// An administrator must ban or release the versions.
    Stop(StopReason),
}

/// The reason why the diagnosis gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// No node can run the next trial, or could undo that trial.
    NoSafeNode,
    /// The versions are still installed, so nothing has been compared.
    NotRolledBack,
    /// A package of an earlier update can be the cause, and cannot be rolled back.
    IrreversibleCandidate,
    /// Another node with the same late failure has not recovered.
    RollbackDidNotHelp,
    /// More than one attempt has left a node `Broken`.
    NodesBroken,
    WorkloadFailsAnyway,
    Inconclusive,
    /// The trials have passed, but the node has had the same late failure again.
    NotReproduced,
    /// A pod with its own volume is moved for only one failing trial.
    ExclusiveVolume,
    GuardRollbacks,
    TooManyFailures,
    /// The version is at fault, but is no package. An example is a kernel that smartup has not installed.
    NothingToBan,
}

/// Suspect versions that have the same latest failure.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub(crate) struct Case {
    pub(crate) failure: Failure,
    pub(crate) versions: BTreeSet<Version>,
    /// The `versions` that can have caused the failure. Empty if a ban or another case explains it.
    pub(crate) candidates: BTreeSet<Version>,
    pub(crate) ruling: Ruling,
    pub(crate) failed_nodes: BTreeSet<String>,
    /// The result that a trial must be able to repeat. `None` if only installations have failed.
    pub(crate) symptom: Option<PeriodResult>,
    /// True if the versions have last failed after a boot, so that a trial must boot too.
    pub(crate) needs_boot: bool,
    /// True if an application has failed after a drain, so that a trial must restart its pods too.
    pub(crate) needs_restart: bool,
    /// True if the node checks have passed with the versions, until the node has served again.
    pub(crate) needs_load: bool,
    /// True if an earlier version has had the same failure.
    pub(crate) is_successor: bool,
    /// The longest time that the fault has needed to appear in a watch. A trial then continues as a watch.
    pub(crate) time_to_fail: Option<SignedDuration>,
}

impl Case {
    /// Returns true if a search has time for only a few trials.
    pub(crate) fn is_slow(&self) -> bool {
        self.time_to_fail.is_some_and(|time| time >= SLOW_FAULT)
    }

    /// Returns true if the node has failed after its update, and has not started its rollback.
    pub(crate) fn awaits_rollback(&self) -> bool {
        self.failure.aftermath == Aftermath::Pending && self.failure.rollback.is_none()
    }

    /// Returns true if the versions can still be the cause of the failure. After a ban, or after a rollback
    /// that did not help a workload, the remaining versions only have to pass like an ordinary update.
    pub(crate) fn is_open(&self) -> bool {
        !self.candidates.is_empty() && self.failure.aftermath != Aftermath::WorkloadBroken
    }

    /// Returns true if the next trial may start, regardless of maintenance windows.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        !self.awaits_rollback() && self.trial_time().is_some_and(|at| at <= now)
    }

    /// Returns the earliest time of the next trial, or `None` if no trial follows.
    pub(crate) fn trial_time(&self) -> Option<Timestamp> {
        match self.ruling {
            Ruling::Trial(delay) | Ruling::TrialElsewhere(delay) => {
                self.failure.cause.at.0.checked_add(delay).ok()
            }
            Ruling::Ban | Ruling::Stop(_) => None,
        }
    }
}

/// The status of all versions. Any other version is untested, unless it is banned.
#[derive(Debug, Default)]
pub(super) struct Blame {
    pub(super) proven: BTreeSet<Version>,
    /// The cases, starting with the oldest failure.
    pub(super) cases: Vec<Case>,
    /// The versions that a host could not install in a trial of their own.
    pub(super) inseparable: BTreeSet<Version>,
}

/// All failures, oldest first, and the latest failure of each version that has not passed since.
#[derive(Default)]
struct Failures {
    all: Vec<Failure>,
    latest: BTreeMap<Version, usize>,
}

/// Returns the status of each version in `evidence`, which starts with the oldest attempt. The periods
/// of one attempt must be adjacent.
pub(super) fn assign(evidence: &[Period], is_banned: impl Fn(&Version) -> bool) -> Blame {
    let mut blame = Blame::default();
    let mut failures = Failures::default();

    for (first, periods) in reading::attempts(evidence) {
        match reading::read(periods) {
            Reading::Failure(failure) => failures.add(*failure),
            Reading::Pass { .. } if failures.has_missed_boot(first) => {
                failures.add(reading::failure(first, periods, Aftermath::NotRolledBack));
            }
            Reading::Pass { versions, proves } => {
                for version in versions {
                    // After a rollback that did not help a workload, the next node is a canary again.
                    let needs_second_canary = failures
                        .latest_of(&version)
                        .is_some_and(|f| f.aftermath == Aftermath::WorkloadBroken);
                    if failures.retried_by(first, &version).is_some() {
                        failures.latest.remove(&version);
                    }
                    if proves && !needs_second_canary {
                        blame.proven.insert(version);
                    }
                }
            }
            Reading::Release => failures
                .latest
                .retain(|version, _| !first.versions.contains(version)),
            Reading::Refusal => blame.inseparable.extend(first.versions.iter().cloned()),
            Reading::Nothing => {}
        }

        for suspect in failures.latest.keys() {
            blame.proven.remove(suspect);
        }
    }

    blame.cases = (0..failures.all.len())
        .filter_map(|index| failures.case(index, &is_banned))
        .collect();
    blame
}

impl Failures {
    fn add(&mut self, failure: Failure) {
        let index = self.all.len();
        self.latest.extend(
            failure
                .versions
                .iter()
                .map(|version| (version.clone(), index)),
        );
        self.all.push(failure);
    }

    fn latest_of(&self, version: &Version) -> Option<&Failure> {
        self.all.get(*self.latest.get(version)?)
    }

    /// Returns the failure of `version` of which `period` is a trial. A node that already had the version at
    /// the time of the failure does not refute that failure.
    fn retried_by(&self, period: &Period, version: &Version) -> Option<&Failure> {
        self.latest_of(version).filter(|failure| {
            failure.earliest_trial() <= period.since.0
                && (period.change.installs()
                    || period.change == Change::TrialEnd
                    || period.node == failure.period.node)
        })
    }

    /// Returns true if a trial has left its versions installed without the boot that made them fail.
    fn has_missed_boot(&self, trial: &Period) -> bool {
        !trial.booted
            && trial.change.installs()
            && trial
                .versions
                .iter()
                .filter_map(|version| self.retried_by(trial, version))
                .any(|failure| {
                    failure.period.booted && failure.aftermath != Aftermath::WorkloadBroken
                })
    }

    /// Returns the case of a failure, or `None` if none of its versions is left.
    fn case(&self, index: usize, is_banned: impl Fn(&Version) -> bool) -> Option<Case> {
        let failure = self.all.get(index)?;

        let has_banned_kernel = failure
            .versions
            .iter()
            .any(|v| v.is_kernel() && is_banned(v));
        let mut versions = failure.versions.clone();
        versions.retain(|version| {
            let is_banned =
                is_banned(version) || has_banned_kernel && matches!(version, Version::Kernel(_));
            self.latest.get(version) == Some(&index) && !is_banned
        });
        if versions.is_empty() {
            return None;
        }

        let has_recovered = !matches!(
            failure.aftermath,
            Aftermath::NodeBroken | Aftermath::WorkloadBroken | Aftermath::NotRolledBack
        );
        let is_explained = failure
            .candidates
            .iter()
            .any(|version| is_banned(version) || self.latest.get(version) > Some(&index));
        let candidates = if has_recovered && is_explained {
            BTreeSet::new()
        } else {
            &versions & &failure.candidates
        };

        let related: Vec<_> = self
            .all
            .iter()
            .filter(|other| !other.versions.is_disjoint(&versions))
            .collect();

        // The failure of a predecessor is evidence only for the same failure.
        let mut evidence = related.clone();
        evidence.retain(|other| !other.period.inherited || other.has_symptom_of(failure));

        // After a failed node check, the trials drain the node.
        let had_drained_trial = related
            .iter()
            .any(|other| other.period.result.failed_before_uncordon());

        let symptom = related
            .iter()
            .rfind(|other| other.aftermath != Aftermath::InstallFailed);
        Some(Case {
            time_to_fail: related
                .iter()
                .rev()
                .take_while(|other| {
                    other.period.change.is_late() || other.aftermath != Aftermath::RollbackHelped
                })
                .filter_map(|other| reading::time_to_fail(&other.period))
                .max(),
            ruling: ruling(failure, &candidates, &evidence, |version| {
                self.latest.contains_key(version)
            }),
            failed_nodes: related
                .iter()
                .map(|other| other.period.node.clone())
                .collect(),
            symptom: symptom.map(|other| other.period.result),
            needs_boot: symptom.is_some_and(|other| other.period.booted),
            needs_restart: related.iter().any(|other| {
                other.period.result == PeriodResult::ApplicationFailed
                    && (had_drained_trial || software::needs_drain(&other.period))
            }),
            needs_load: related
                .iter()
                .any(|other| other.period.result.failed_after_uncordon()),
            is_successor: evidence.iter().any(|other| other.period.inherited),
            failure: failure.clone(),
            versions,
            candidates,
        })
    }
}

/// Decides what follows from the `last` failure of `candidates`. `related` has all failures of these
/// versions, including `last`. `is_unresolved` is true for a version that has not passed since it failed.
fn ruling(
    last: &Failure,
    candidates: &BTreeSet<Version>,
    related: &[&Failure],
    is_unresolved: impl Fn(&Version) -> bool,
) -> Ruling {
    const NOW: SignedDuration = SignedDuration::ZERO;

    // The failure has another explanation, or was that of a predecessor.
    if candidates.is_empty() || last.period.inherited {
        return Ruling::Trial(NOW);
    }

    let alike = || {
        related
            .iter()
            .filter(|other| other.aftermath == last.aftermath)
    };
    // A failure points to the candidates if all of its other candidates have passed since.
    let pointing = || {
        related.iter().filter(|other| {
            !other.candidates.is_disjoint(candidates)
                && !other.candidates.difference(candidates).any(&is_unresolved)
        })
    };
    let elsewhere = || {
        pointing().filter(|other| {
            other.aftermath == last.aftermath && other.period.node != last.period.node
        })
    };

    // A rollback by the host guard can be the first of two failures, but never the deciding one.
    let cured = pointing().filter(|other| {
        other.aftermath == Aftermath::RollbackHelped
            || other.aftermath == Aftermath::Inconclusive && other.needed_guard()
    });

    let is_confirmed = match last.aftermath {
        // A slow search does not wait for the trials of the other candidates.
        Aftermath::RollbackHelped if last.period.change == Change::TrialEnd => {
            last.is_indivisible() && alike().count() > 1
        }
        Aftermath::RollbackHelped => last.is_indivisible() && cured.count() > 1,
        // Bad memory is not a bad package.
        Aftermath::InstallFailed => elsewhere().any(|other| {
            last.cause.at.0.duration_since(other.cause.at.0).abs() > COMMON_CAUSE_WINDOW
        }),
        _ => false,
    };
    if is_confirmed && candidates.iter().any(|version| version.to_item().is_some()) {
        return Ruling::Ban;
    }
    if is_confirmed {
        return Ruling::Stop(StopReason::NothingToBan);
    }
    if let Some(reason) = stop_reason(last, related) {
        return Ruling::Stop(reason);
    }

    match (last.aftermath, alike().count()) {
        (Aftermath::Pending | Aftermath::RollbackHelped, _)
        | (Aftermath::InstallFailed | Aftermath::WorkloadBroken, 1) => Ruling::Trial(NOW),

        (Aftermath::InstallFailed, _) if elsewhere().next().is_some() => {
            Ruling::Trial(COMMON_CAUSE_WINDOW)
        }
        (Aftermath::InstallFailed, _) => Ruling::TrialElsewhere(NOW),

        (Aftermath::Inconclusive, 2..) if !last.is_indivisible() => Ruling::Trial(NOW),
        (Aftermath::Inconclusive, count) if count < MAX_INCONCLUSIVE => {
            Ruling::Trial(INCONCLUSIVE_DELAY)
        }

        (Aftermath::NodeBroken, 1) => Ruling::TrialElsewhere(REPAIR_TIME),
        (Aftermath::NodeBroken, _) => Ruling::Stop(StopReason::NodesBroken),
        (Aftermath::WorkloadBroken, _) => Ruling::Stop(StopReason::WorkloadFailsAnyway),
        (Aftermath::Inconclusive, _) => Ruling::Stop(StopReason::Inconclusive),
        (Aftermath::NotRolledBack, _) => Ruling::Stop(StopReason::NotRolledBack),
    }
}

/// Returns the reason why a further trial after the `last` of the `related` failures would do more harm than good.
fn stop_reason(last: &Failure, related: &[&Failure]) -> Option<StopReason> {
    let alike = || {
        related
            .iter()
            .filter(|other| other.aftermath == last.aftermath)
    };
    if related.len() >= MAX_FAILURES {
        return Some(StopReason::TooManyFailures);
    }
    if last.needed_guard()
        && alike().filter(|other| other.needed_guard()).count() >= MAX_GUARD_ROLLBACKS
    {
        return Some(StopReason::GuardRollbacks);
    }

    let period = &last.period;
    match last.aftermath {
        // Other nodes roll back only while that helps.
        Aftermath::Pending if last.rollback.is_none() && period.change == Change::LateFailure => {
            let has_not_helped = related.iter().any(|other| {
                other.period.change.is_late()
                    && matches!(
                        other.aftermath,
                        Aftermath::NodeBroken | Aftermath::NotRolledBack
                    )
            });
            has_not_helped.then_some(StopReason::RollbackDidNotHelp)
        }
        Aftermath::RollbackHelped if period.change == Change::LateFailure => {
            let on_node = alike().filter(|other| {
                other.period.change == Change::LateFailure && other.period.node == period.node
            });
            (on_node.count() > 1).then_some(StopReason::NotReproduced)
        }
        Aftermath::RollbackHelped | Aftermath::Inconclusive => {
            let workload = period.workload.as_ref();
            let has_moved_volume = !period.change.is_late()
                && period.result.has_failed()
                && workload.is_some_and(|workload| workload.has_exclusive_volume);
            has_moved_volume.then_some(StopReason::ExclusiveVolume)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use updates_api::TransactionId;
    use updates_api::api::{Reason, UpdateFailure};

    use super::*;

    fn period(node: u8, second: i64, change: Change, result: PeriodResult) -> Period {
        let id = TransactionId::of_digest(&[node; 32]);
        Period {
            versions: [Version::Package("openssl=2".parse().unwrap())].into(),
            result,
            ..Period::new(
                &format!("h{node}"),
                &id,
                change,
                Timestamp::from_second(second).unwrap(),
            )
        }
    }

    #[test]
    fn only_an_installation_after_the_rollback_refutes_a_late_failure() {
        let mut failure = period(1, 0, Change::LateFailure, PeriodResult::FailedInService);
        failure.failure = Some(UpdateFailure {
            reason: Reason::HealthCheckFailed,
            check: None,
            message: "pod-start: timed out".into(),
            at: failure.since.clone(),
        });
        let rollback = period(1, 60, Change::Rollback, PeriodResult::Passed);
        let pass = |second| period(2, second, Change::Install, PeriodResult::Passed);
        let is_suspect = |evidence: &[Period]| !assign(evidence, |_| false).cases.is_empty();

        assert!(is_suspect(&[failure.clone(), pass(1)]));
        assert!(is_suspect(&[failure.clone(), rollback.clone(), pass(1)]));
        assert!(!is_suspect(&[failure, rollback, pass(120)]));
    }
}
