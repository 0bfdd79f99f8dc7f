//! Finds the next time at which something happens in the simulation.

use jiff::{RoundMode, SignedDuration, SignedDurationRound, Timestamp, Unit};
use updates_api::api::{NodeUpdate, Phase, UpdateTransaction};
use updates_api::later;

use super::{SimulatedDecision, Simulation};
use crate::estimate_duration;

/// While a host works, the simulated time advances by multiples of this interval.
pub(super) const STEP_INTERVAL: SignedDuration = SignedDuration::from_mins(1);

impl Simulation<'_> {
    /// Returns the estimated duration of a node's update.
    pub(super) fn duration_of(&self, update: &NodeUpdate) -> SignedDuration {
        let status = update.status.as_ref();
        status
            .and_then(|status| estimate_duration(&status.history))
            .unwrap_or(self.default_duration)
    }

    /// Returns the next simulated time at which the planner's decision can change, or `None` if
    /// there is no such time.
    pub(super) fn next_time(&self, decided: &SimulatedDecision) -> Option<Timestamp> {
        let waits = decided.waiting.iter().filter_map(|waiting| waiting.until);
        let openings = self
            .spec
            .all_windows()
            .flat_map(|w| w.openings_outside(&self.spec.blackouts, self.now).take(1))
            .map(|o| o.from);
        let next_event = waits.chain(openings).filter(|at| *at > self.now).min();

        let work_ends = self.nodes.iter().filter_map(|node| {
            let update = node.update.as_ref()?;
            work_end(update.spec.transaction.as_ref()?, self.duration_of(update))
        });
        let Some(end) = work_ends.min() else {
            return next_event;
        };
        let next = next_event.map_or(end, |at| at.min(end));
        self.now
            .checked_add(whole_steps(next.duration_since(self.now)))
            .ok()
    }
}

/// Returns the time at which the host completes the current phase of an update that takes `duration`. That
/// entire time is spent in the installation or the reboot. Returns `None` for a phase that takes no time.
pub(super) fn work_end(t: &UpdateTransaction, duration: SignedDuration) -> Option<Timestamp> {
    let end = later(t.started_at.0, duration);
    match t.phase() {
        Phase::Installing => Some(end),
        Phase::Rebooting if !t.host_modified() => {
            let deadline = t.deadline.as_ref();
            Some(deadline.map_or(end, |at| end.min(later(at.0, -STEP_INTERVAL))))
        }
        Phase::Rebooting | Phase::Finalizing => Some(t.started_at.0),
        _ => None,
    }
}

/// Rounds up to a positive multiple of [`STEP_INTERVAL`].
pub(super) fn whole_steps(duration: SignedDuration) -> SignedDuration {
    let minutes = SignedDurationRound::new()
        .smallest(Unit::Minute)
        .mode(RoundMode::Ceil);
    let rounded = duration.round(minutes).unwrap_or(duration);
    rounded.max(STEP_INTERVAL)
}
