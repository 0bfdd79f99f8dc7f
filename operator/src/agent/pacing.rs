//! Decides how long the update agent pauses between two turns.

use std::time::Duration;

use updates::api::{Outcome, Phase};

use crate::health_server::HEARTBEAT_INTERVAL;

/// The longest pause while work is in progress.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause while the agent waits for the VIP to move or for services to start.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// The effect of a turn on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TurnEffect {
    /// No action was due.
    Idle,
    /// An action succeeded.
    Advanced,
    /// An action failed, was postponed, or repeated the action of the previous turn.
    Stalled,
}

/// The facts about a turn that determine the next pause.
#[derive(Debug, Clone, Copy)]
pub(super) struct TurnSummary {
    pub effect: TurnEffect,
    /// The phase of the node's transaction.
    pub phase: Option<Phase>,
    /// The outcome that the turn reported.
    pub outcome: Option<Outcome>,
    /// Whether the update unit and the check unit were running.
    pub running_tasks: [bool; 2],
    /// True if the result of an update check has not been read yet.
    pub awaits_check: bool,
}

/// A pause between two turns. A change of the `NodeUpdate` always ends the pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause {
    pub limit: Duration,
    /// If set, the pause also ends as soon as the running task units differ from this value.
    pub running_tasks: Option<[bool; 2]>,
}

impl Pause {
    /// Returns a pause that ignores the task units.
    pub(super) const fn fixed(limit: Duration) -> Self {
        Self {
            limit,
            running_tasks: None,
        }
    }

    /// Returns the pause that follows a turn.
    pub(super) fn after(turn: TurnSummary) -> Self {
        let has_task = turn.running_tasks.contains(&true);
        let limit = match (turn.effect, turn.phase) {
            (TurnEffect::Advanced, _) => return Self::fixed(Duration::ZERO),
            (TurnEffect::Idle, Some(Phase::ReleasingVip | Phase::Verifying))
                if turn.outcome == Some(Outcome::Running) =>
            {
                SHORT_INTERVAL
            }
            // The watch reports the next phase, and a broken node waits for an administrator.
            (TurnEffect::Idle, None | Some(Phase::Checking | Phase::Draining | Phase::Broken))
                if !has_task && !turn.awaits_check =>
            {
                HEARTBEAT_INTERVAL
            }
            _ => BUSY_INTERVAL,
        };
        Self {
            limit,
            running_tasks: has_task.then_some(turn.running_tasks),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TurnEffect::{Advanced, Idle, Stalled};
    use super::*;

    fn turn(effect: TurnEffect, phase: Option<Phase>) -> TurnSummary {
        TurnSummary {
            effect,
            phase,
            outcome: phase.map(|_| Outcome::Running),
            running_tasks: [false; 2],
            awaits_check: false,
        }
    }

    #[test]
    fn only_a_successful_action_skips_the_pause() {
        for (effect, phase, limit) in [
            (Advanced, None, Duration::ZERO),
            (Advanced, Some(Phase::Installing), Duration::ZERO),
            (Stalled, None, BUSY_INTERVAL),
            (Stalled, Some(Phase::ReleasingVip), BUSY_INTERVAL),
            (Idle, None, HEARTBEAT_INTERVAL),
            (Idle, Some(Phase::Draining), HEARTBEAT_INTERVAL),
            (Idle, Some(Phase::Rebooting), BUSY_INTERVAL),
            (Idle, Some(Phase::ReleasingVip), SHORT_INTERVAL),
            (Idle, Some(Phase::Verifying), SHORT_INTERVAL),
        ] {
            assert_eq!(
                Pause::after(turn(effect, phase)),
                Pause::fixed(limit),
                "{effect:?} {phase:?}"
            );
        }
    }

    #[test]
    fn a_verified_host_is_polled_slowly() {
        let mut verified = turn(Idle, Some(Phase::Verifying));
        verified.outcome = Some(Outcome::Done);
        assert_eq!(Pause::after(verified), Pause::fixed(BUSY_INTERVAL));
    }

    #[test]
    fn task_units_are_watched_only_while_a_task_runs() {
        let mut summary = turn(Idle, None);
        summary.awaits_check = true;
        assert_eq!(Pause::after(summary), Pause::fixed(BUSY_INTERVAL));
        (summary.awaits_check, summary.running_tasks) = (false, [true, false]);
        let expected = Pause {
            limit: BUSY_INTERVAL,
            running_tasks: Some([true, false]),
        };
        assert_eq!(Pause::after(summary), expected);
    }
}
