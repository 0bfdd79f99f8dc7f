//! The emergency stop. Every step of every transaction passes [`ActiveUpdate::obey_stop`].
//!
//! The update agent also reads the stop before it changes its host, because the controller can be down.

use jiff::SignedDuration;
use updates_api::NodeCordon;
use updates_api::api::{DrainMode, FailureCause, Phase, Reason, Step, UpdateTransaction, Work};

use super::ActiveUpdate;
use crate::plan::{NextStep, PlanAction};
use crate::wait::Wait;

const ABORT_MESSAGE: &str = "the emergency stop has aborted the update";

impl ActiveUpdate<'_, '_> {
    /// Returns the step of a transaction that would disrupt its node during the emergency stop. An update ends,
    /// and its node returns to service if the checks pass. The response to a failure waits for the end of the stop,
    /// and so does a trial that has installed suspect versions.
    pub(super) fn obey_stop(&self) -> Option<NextStep> {
        let t = self.transaction;
        if !self.is_held() {
            return None;
        }

        if t.is_isolating() && self.node.cordon == NodeCordon::No {
            return Some(NextStep::Act(PlanAction::Cordon));
        }

        let is_response = t.is_isolating()
            || t.last_rollback().is_some()
            || t.work == Work::Trial && t.host_modified() && t.phase() != Phase::Installing
            || matches!(t.step, Step::Recovering)
            || t.work == Work::Reinstall;
        if is_response {
            return Some(NextStep::Wait(self.wait_for_resume()));
        }

        let mut t = self.failed(Reason::ManuallySuspended, ABORT_MESSAGE);
        match t.phase() {
            Phase::Installing => t.periods.clear(),
            Phase::Rebooting => t = self.without_reboot(t),
            _ => {}
        }
        Some(self.skip_to_end(t))
    }

    /// Returns true if the stop prevents the current step. A change that the host has started runs to its end.
    pub(super) fn is_held(&self) -> bool {
        let t = self.transaction;
        let would_disrupt = match t.phase() {
            Phase::Checking
            | Phase::Downloading
            | Phase::ReleasingVip
            | Phase::PreparingDrain
            | Phase::Draining => true,
            Phase::Installing | Phase::RollingBack | Phase::Rebooting => self
                .progress
                .is_some_and(|progress| progress.cause == Some(FailureCause::EmergencyStop)),
            Phase::Recovering => t.moves.as_ref().is_some_and(|moves| !moves.is_empty()),
            Phase::Verifying | Phase::Confirming | Phase::Finalizing => false,
        };
        would_disrupt && self.is_stopped(t)
    }

    /// Keeps `t` from asking the host for a change during the stop. The inserted step has nothing to do.
    pub(super) fn postpone_change(&self, t: &mut UpdateTransaction) {
        if self.is_stopped(t) && t.phase().disrupts() && !t.phase().prepares_change() {
            let mode = DrainMode::NoEviction;
            let change = std::mem::replace(&mut t.step, Step::Draining { mode });
            t.next.insert(0, change);
        }
    }

    /// An administrator typically stops all updates first, and then requests a rollback.
    fn is_stopped(&self, t: &UpdateTransaction) -> bool {
        self.ctx.input.is_stopped && t.rollback_request().is_none()
    }

    fn wait_for_resume(&self) -> Wait {
        let t = self.transaction;
        let (reason, held) = match (&t.failure, &t.step) {
            (_, Step::Recovering) => (Reason::ManuallySuspended, "the move of a pod".to_owned()),
            (Some(failure), _) => (
                Reason::HealthCheckFailed,
                format!("the response to a failure: {}", failure.message),
            ),
            (None, _) if t.is_isolating() => (
                Reason::HealthCheckFailed,
                "the drain of a failing node".to_owned(),
            ),
            (None, _) => (
                Reason::ManuallySuspended,
                "a trial or a rollback".to_owned(),
            ),
        };
        let message = format!("the emergency stop holds {held}");

        Wait::outside(reason, &message, SignedDuration::ZERO).with_remedy(format!(
            "To continue at once, even outside a window, run `smartup updates resume`. To roll back only this node, run `smartup updates rollback {}`.",
            self.node.name()
        ))
    }
}
