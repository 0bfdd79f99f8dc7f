//! Decides how long the update agent pauses between two reconciliations.

use std::time::Duration;

use updates_api::api::{Outcome, Phase};
use updates_runtime::health_server::HEARTBEAT_INTERVAL;

/// The longest pause between two reconciliations of the update agent while work is in progress.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two reconciliations while the update agent waits for the VIP to move or for
/// the verification of the host to pass.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReconcileEffect {
    /// The update agent had no action to perform on the host.
    Idle,
    /// The update agent performed a new action on the host, and the action succeeded.
    Advanced,
    /// The update agent's action on the host failed, was postponed, or repeated the action of the
    /// previous reconciliation.
    Stalled,
}

/// The facts about a reconciliation that determine the next pause.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReconcileSummary {
    pub effect: ReconcileEffect,
    /// The phase of the node's update transaction, or `None` if the node is idle or `Broken`.
    pub phase: Option<Phase>,
    /// The outcome that the reconciliation reported for the current phase, or `None` if there was
    /// no progress report.
    pub outcome: Option<Outcome>,
    /// Whether the update unit and the check unit, in that order, were running during the
    /// reconciliation.
    pub running_tasks: [bool; 2],
    /// True if the result of an update check has not been read yet.
    pub awaits_check: bool,
}

/// A pause between two reconciliations. A change of the `NodeUpdate` always ends the pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause {
    pub timeout: Duration,
    /// Whether the update unit and the check unit were running when the pause began. The pause ends
    /// as soon as either state changes. `None` if the pause ignores the task units.
    pub running_tasks: Option<[bool; 2]>,
}

impl Pause {
    /// Returns a pause between two reconciliations that lasts for `timeout`, even if a task unit
    /// starts or stops.
    pub(super) const fn fixed(timeout: Duration) -> Self {
        Self {
            timeout,
            running_tasks: None,
        }
    }

    pub(super) fn after(summary: ReconcileSummary) -> Self {
        let has_task = summary.running_tasks.contains(&true);
        let timeout = match (summary.effect, summary.phase) {
            (ReconcileEffect::Advanced, _) => return Self::fixed(Duration::ZERO),
            (ReconcileEffect::Idle, Some(Phase::ReleasingVip | Phase::Verifying))
                if summary.outcome == Some(Outcome::Running) =>
            {
                SHORT_INTERVAL
            }
            // The watch reports the next phase, and a broken node waits for an administrator.
            (ReconcileEffect::Idle, None | Some(Phase::Checking))
                if !has_task && !summary.awaits_check =>
            {
                HEARTBEAT_INTERVAL
            }
            _ => BUSY_INTERVAL,
        };
        Self {
            timeout,
            running_tasks: has_task.then_some(summary.running_tasks),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReconcileEffect::{Advanced, Idle, Stalled};
    use super::*;

    fn reconciliation(effect: ReconcileEffect, phase: Option<Phase>) -> ReconcileSummary {
        ReconcileSummary {
            effect,
            phase,
            outcome: phase.map(|_| Outcome::Running),
            running_tasks: [false; 2],
            awaits_check: false,
        }
    }

    #[test]
    fn only_a_successful_action_skips_the_pause() {
        for (effect, phase, timeout) in [
            (Advanced, None, Duration::ZERO),
            (Advanced, Some(Phase::Installing), Duration::ZERO),
            (Stalled, None, BUSY_INTERVAL),
            (Stalled, Some(Phase::ReleasingVip), BUSY_INTERVAL),
            (Idle, None, HEARTBEAT_INTERVAL),
            (Idle, Some(Phase::Checking), HEARTBEAT_INTERVAL),
            // The host guard needs a signal during a long drain.
            (Idle, Some(Phase::Draining), BUSY_INTERVAL),
            (Idle, Some(Phase::Rebooting), BUSY_INTERVAL),
            (Idle, Some(Phase::ReleasingVip), SHORT_INTERVAL),
            (Idle, Some(Phase::Verifying), SHORT_INTERVAL),
        ] {
            assert_eq!(
                Pause::after(reconciliation(effect, phase)),
                Pause::fixed(timeout),
                "{effect:?} {phase:?}"
            );
        }
    }

    #[test]
    fn a_verified_host_is_polled_slowly() {
        let mut verified = reconciliation(Idle, Some(Phase::Verifying));
        verified.outcome = Some(Outcome::Done);
        assert_eq!(Pause::after(verified), Pause::fixed(BUSY_INTERVAL));
    }

    #[test]
    fn task_units_are_watched_only_while_a_task_runs() {
        let mut summary = reconciliation(Idle, None);
        summary.awaits_check = true;
        assert_eq!(Pause::after(summary), Pause::fixed(BUSY_INTERVAL));
        (summary.awaits_check, summary.running_tasks) = (false, [true, false]);
        let expected = Pause {
            timeout: BUSY_INTERVAL,
            running_tasks: Some([true, false]),
        };
        assert_eq!(Pause::after(summary), expected);
    }
}
