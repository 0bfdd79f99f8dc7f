//! Decides for how long the checks may fail, and for how long the checks of a trial must pass.

use jiff::SignedDuration;
use updates_api::api::{Change, Period, Phase, Step, UpdateTransaction, Work};
use updates_api::{Fault, UpdateImpact};

use super::checks::result_of;
use super::{ActiveUpdate, CHECK_HEALTH, RESTART_TIME};
use crate::diagnosis::{Aftermath, Case};
use crate::input::versions;
use crate::plan::NextStep;

/// Time in which the pod network must work after a boot. BGP routes can take minutes to converge.
const NETWORK_START_TIME: SignedDuration = SignedDuration::from_mins(5);
/// Shortest time for which a check has failed when the health gate reports the failure.
const CONFIRMATION_TIME: SignedDuration = SignedDuration::from_secs(25);

impl ActiveUpdate<'_, '_> {
    /// Returns true if a fault of untested versions has lasted longer than a start explains. If the
    /// next trial is equally slow, the host only needs the time.
    pub(super) fn is_unexplained(&self, fault: Fault) -> bool {
        let t = self.transaction;
        let was_slow_before = self
            .tried_case()
            .is_some_and(|case| case.failure.aftermath == Aftermath::Inconclusive);

        t.step == Step::Verifying
            && t.installs()
            && !t.has_rollback()
            && !was_slow_before
            && (fault <= Fault::Probe || !self.is_starting())
            && self.time_in_phase() >= RESTART_TIME
            && versions::of_transaction(t)
                .any(|version| !self.ctx.diagnosis.proven.contains(&version))
    }

    pub(super) fn tried_case(&self) -> Option<&Case> {
        self.ctx
            .diagnosis
            .cases_of(self.node)
            .into_iter()
            .rfind(|case| case.is_tried_by(self.transaction))
    }

    /// Returns true if the update restarts the host, or services on which the pods depend.
    fn is_starting(&self) -> bool {
        let t = self.transaction;
        let mut impacts = t
            .packages
            .iter()
            .filter_map(|p| UpdateImpact::of_package(p.name()));
        !t.installs() && t.work != Work::Check
            || t.rebooted()
            || self.has_booted_since(t.periods.first())
            || impacts.any(|impact| impact != UpdateImpact::Kernel)
    }

    /// Returns the time from the start of the phase for which a fault is tolerated, or `None` for
    /// the timeout of the phase.
    pub(super) fn patience(&self, fault: Fault) -> Option<SignedDuration> {
        let (t, is_starting) = (self.transaction, self.is_starting());
        match fault {
            Fault::Network | Fault::Probe if is_starting && t.phase() != Phase::Recovering => {
                Some(NETWORK_START_TIME)
            }
            Fault::Network => Some(SignedDuration::ZERO),
            Fault::Probe => Some(RESTART_TIME),
            Fault::Component | Fault::DaemonSet if !is_starting => Some(RESTART_TIME),
            Fault::Component | Fault::DaemonSet | Fault::Driver | Fault::Application => None,
        }
    }

    /// Returns the shorter time for which a trial tolerates the fault that it searches for. The rollback has
    /// shown how fast the node normally passes. A trial that can lead to a ban keeps the full time.
    pub(super) fn trial_patience(&self, fault: Fault) -> Option<SignedDuration> {
        let (t, failure) = (self.transaction, &self.tried_case()?.failure);
        let rollback = failure.rollback.as_ref()?;

        let is_known = t.step == Step::Verifying
            && t.periods.last()?.change == Change::Install
            && !t.periods.last()?.indivisible
            && failure.aftermath == Aftermath::RollbackHelped
            && failure.period.result == result_of(fault)
            && rollback.node == self.node.name()
            && (rollback.booted || !t.rebooted());
        is_known.then_some(SignedDuration::from_secs(
            rollback.check_seconds?.saturating_mul(2),
        ))
    }

    /// Returns the time that a fault of `period` has had to appear. A boot restarts that time.
    fn exposure(&self, period: &Period) -> SignedDuration {
        if period.booted {
            self.time_in_phase()
        } else {
            self.ctx.now.duration_since(period.since.0)
        }
    }

    /// Returns the transaction with the time that the current fault has needed to appear. Returns `None`
    /// if that time is already recorded, or if the fault follows a rollback.
    pub(super) fn with_onset(&self) -> Option<UpdateTransaction> {
        let [period] = self.transaction.periods.as_slice() else {
            return None;
        };
        if period.seconds_until_failure.is_some() || period.change.rolls_back() {
            return None;
        }

        let onset = self.exposure(period).saturating_sub(CONFIRMATION_TIME);
        let mut t = self.transaction.clone();
        t.periods.first_mut()?.seconds_until_failure = Some(onset.as_secs().max(0));
        Some(t)
    }

    /// Returns the step that keeps checking a trial for twice the time that the fault has needed to appear.
    /// The wait takes at most half of the timeout of the step in which the fault has appeared.
    pub(super) fn await_onset(&self) -> Option<NextStep> {
        let (t, case) = (self.transaction, self.tried_case()?);
        let [period] = t.periods.as_slice() else {
            return None;
        };

        let (failed, timeouts) = (&case.failure.period, &self.ctx.spec.timeouts);
        let (step, timeout) = if failed.result.failed_after_uncordon() {
            (Step::Recovering, timeouts.workloads)
        } else {
            (Step::Verifying, timeouts.verify)
        };
        let can_still_appear = case.is_open()
            && case.time_to_fail.is_none()
            && !period.versions.is_disjoint(&case.candidates)
            && t.step == step
            && self.exposure(period).as_secs() < failed.seconds_until_failure?.saturating_mul(2)
            && self.time_in_phase() < timeout.get() / 2;

        can_still_appear.then(|| {
            self.report_wait(
                "twice the time that the fault needed to appear",
                CHECK_HEALTH,
            )
        })
    }
}
