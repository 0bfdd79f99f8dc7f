//! Computes the delays between two reconcile passes, without any I/O.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Phase, Reason};
use updates_planner::{NextStep, PlanAction};
use updates_runtime::health_server::HEARTBEAT_INTERVAL;

/// The debounce time per node before a reconcile pass. A pass plans for all nodes, so a larger
/// cluster collects more changes for one pass.
const DEBOUNCE_PER_NODE: Duration = Duration::from_millis(1);
/// The maximum debounce time before a reconcile pass. In a large cluster, thousands of update
/// agents can report at once.
const MAX_DEBOUNCE: Duration = Duration::from_millis(500);
/// The interval between two rounds of a drain, and between the first results of the node checks. The
/// controller does not watch pods.
const POD_INTERVAL: Duration = Duration::from_millis(250);
/// The time in which a healthy node passes its checks. A pod that only this node can run is down until then.
const QUICK_CHECK_TIME: SignedDuration = SignedDuration::from_secs(10);
/// The interval between two reconcile passes while the controller waits for state that no watch
/// reports, such as Jobs and the health of etcd. Drains have a separate interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed reconcile pass.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The delays before the controller's next reconcile pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    /// The time until the next reconcile pass if no watched object changes.
    pub(super) pause: Duration,
    /// The time from a change of a watched object until the next reconcile pass.
    pub(super) debounce: Duration,
}

/// The next step and the update phase of one node in a reconcile pass.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeStep<'a> {
    pub(super) next: &'a NextStep,
    /// The phase of the node's update. `None` if no update is in progress.
    pub(super) phase: Option<Phase>,
    /// The time since the start of that phase.
    pub(super) time_in_phase: SignedDuration,
    pub(super) is_server: bool,
}

/// The cluster-wide facts about a successful reconcile pass that determine the delay before the
/// next pass.
#[derive(Debug, Clone, Copy)]
pub(super) struct PassSummary {
    /// The time that the planner used as the current time in the reconcile pass.
    pub(super) decided_at: Timestamp,
    pub(super) finished_at: Timestamp,
    /// True if the planner decided on any action in the reconcile pass.
    pub(super) acted: bool,
    /// True if a check of pods, a drain or a health check has a result that is new to the planner.
    pub(super) has_new_result: bool,
    /// True if the planner would repeat an action of this pass while one of the watches lags.
    pub(super) needs_watch_sync: bool,
    /// The time until the throttle permits the postponed write of the `UpdateManager` status.
    /// `None` if no write was postponed.
    pub(super) status_delay: Option<Duration>,
}

impl Pace {
    /// The delays between reconcile passes until all watches have listed their objects.
    pub(super) const STARTING: Self = Self {
        pause: HEARTBEAT_INTERVAL,
        debounce: MAX_DEBOUNCE,
    };

    /// The delays after a failed reconcile pass. The long debounce prevents a busy loop if the pass
    /// changes a watched object before each failure.
    pub(super) const AFTER_FAILURE: Self = Self {
        pause: RETRY_DELAY,
        debounce: MAX_DEBOUNCE,
    };

    /// Returns the delays after a successful reconcile pass over `nodes`. The pause is at most
    /// [`HEARTBEAT_INTERVAL`].
    pub(super) fn after_pass<'a>(
        nodes: impl ExactSizeIterator<Item = NodeStep<'a>>,
        pass: &PassSummary,
    ) -> Self {
        let debounce = if pass.needs_watch_sync {
            MAX_DEBOUNCE
        } else {
            let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
            DEBOUNCE_PER_NODE.saturating_mul(count).min(MAX_DEBOUNCE)
        };
        let pause = nodes
            .flat_map(|node| [poll_interval(node), remaining_wait(node.next, pass)])
            .chain([
                pass.has_new_result.then_some(Duration::ZERO),
                pass.acted.then_some(POLL_INTERVAL),
                pass.status_delay,
            ])
            .flatten()
            .fold(HEARTBEAT_INTERVAL, Duration::min);
        Self { pause, debounce }
    }
}

/// Returns the polling interval for a node that waits for a change that no watch reports. Returns
/// `None` if the node needs no polling.
fn poll_interval(node: NodeStep<'_>) -> Option<Duration> {
    match node.next {
        NextStep::Act(PlanAction::Evict) => Some(POD_INTERVAL),
        NextStep::Act(_)
            if node.phase == Some(Phase::Verifying) && node.time_in_phase < QUICK_CHECK_TIME =>
        {
            Some(POD_INTERVAL)
        }
        NextStep::Act(PlanAction::CheckHealth)
            if matches!(node.phase, Some(Phase::Downloading | Phase::Recovering))
                && node.time_in_phase < QUICK_CHECK_TIME =>
        {
            Some(POD_INTERVAL)
        }
        NextStep::Wait(wait) => {
            // No watch reports the health of etcd, or the end of a cluster operation.
            let is_held = node.is_server
                && matches!(wait.reason, Reason::ClusterUnhealthy | Reason::Deferred)
                && (wait.end_time().is_none() || node.phase.is_some());
            // The health checks are repeated during the delay of an upgrade Plan.
            (is_held || node.phase == Some(Phase::Recovering)).then_some(POLL_INTERVAL)
        }
        NextStep::Act(_) | NextStep::Banned | NextStep::UpToDate => None,
    }
}

/// Returns the time from the end of the reconcile pass until a node's wait expires, or `None` if
/// the node has no timed wait. An expiry that the planner has already seen does not count, because
/// another pass would come to the same decision.
fn remaining_wait(next: &NextStep, pass: &PassSummary) -> Option<Duration> {
    let NextStep::Wait(wait) = next else {
        return None;
    };
    let until = wait.end_time().filter(|until| *until > pass.decided_at)?;
    Some(Duration::try_from(until.duration_since(pass.finished_at)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use updates_planner::{End, Wait};

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_secs(1_000_000 + seconds)
    }

    fn idle() -> PassSummary {
        PassSummary {
            decided_at: at(0),
            finished_at: at(2),
            acted: false,
            has_new_result: false,
            needs_watch_sync: false,
            status_delay: None,
        }
    }

    fn wait(reason: Reason, until: Option<i64>) -> NextStep {
        let mut wait = Wait::until(reason, at(until.unwrap_or(0)));
        if until.is_none() {
            wait.end = End::After("h2".into());
        }
        NextStep::Wait(wait)
    }

    fn pace(steps: &[NextStep], phase: Option<Phase>, pass: &PassSummary) -> Pace {
        Pace::after_pass(
            steps.iter().map(|next| NodeStep {
                next,
                phase,
                time_in_phase: SignedDuration::ZERO,
                is_server: true,
            }),
            pass,
        )
    }

    #[test]
    fn the_debounce_grows_with_the_cluster() {
        let debounce = |nodes: usize, pass: &PassSummary| {
            pace(&vec![NextStep::UpToDate; nodes], None, pass).debounce
        };
        assert_eq!(debounce(8, &idle()), Duration::from_millis(8));
        assert_eq!(debounce(5000, &idle()), MAX_DEBOUNCE);
        let unsynced = PassSummary {
            needs_watch_sync: true,
            ..idle()
        };
        assert_eq!(debounce(8, &unsynced), MAX_DEBOUNCE);
    }

    #[test]
    fn only_the_first_node_checks_are_polled_quickly() {
        for phase in [Phase::Downloading, Phase::Verifying, Phase::Recovering] {
            let interval = |seconds| {
                poll_interval(NodeStep {
                    next: &NextStep::Act(PlanAction::CheckHealth),
                    phase: Some(phase),
                    time_in_phase: SignedDuration::from_secs(seconds),
                    is_server: false,
                })
            };
            assert_eq!([9, 10].map(interval), [Some(POD_INTERVAL), None]);
        }
    }

    #[test]
    fn only_state_without_a_watch_is_polled() {
        let draining = Some(Phase::Draining);
        for (reason, until, phase, pause) in [
            (Reason::Queued, None, None, HEARTBEAT_INTERVAL),
            (Reason::ClusterUnhealthy, None, None, POLL_INTERVAL),
            (Reason::ClusterUnhealthy, Some(600), draining, POLL_INTERVAL),
            (Reason::Deferred, None, None, POLL_INTERVAL),
            (Reason::Deferred, Some(600), None, HEARTBEAT_INTERVAL),
            (
                Reason::Updating,
                Some(600),
                Some(Phase::Verifying),
                HEARTBEAT_INTERVAL,
            ),
            (
                Reason::Updating,
                Some(600),
                Some(Phase::Recovering),
                POLL_INTERVAL,
            ),
        ] {
            let steps = [wait(reason, until)];
            assert_eq!(pace(&steps, phase, &idle()).pause, pause, "{steps:?}");
        }
    }

    #[test]
    fn actions_shorten_the_pause() {
        let pause = |action, has_new_result| {
            let pass = PassSummary {
                acted: true,
                has_new_result,
                ..idle()
            };
            pace(&[NextStep::Act(action)], None, &pass).pause
        };
        assert_eq!(pause(PlanAction::RunPlanJob, false), POLL_INTERVAL);
        assert_eq!(pause(PlanAction::Evict, false), POD_INTERVAL);
        assert_eq!(pause(PlanAction::Evict, true), Duration::ZERO);
        assert_eq!(pause(PlanAction::ObservePods, true), Duration::ZERO);
        assert_eq!(pause(PlanAction::ObservePods, false), POLL_INTERVAL);
    }

    #[test]
    fn the_earliest_future_expiry_ends_the_pause() {
        let pause = |expiries: &[i64]| {
            let steps: Vec<_> = expiries
                .iter()
                .map(|until| wait(Reason::WindowClosed, Some(*until)))
                .collect();
            pace(&steps, None, &idle()).pause
        };
        assert_eq!(pause(&[30, 12, -5]), Duration::from_secs(10));
        assert_eq!(pause(&[-5, 0]), HEARTBEAT_INTERVAL);
        assert_eq!(pause(&[1]), Duration::ZERO, "expired during the pass");
    }

    #[test]
    fn a_postponed_status_is_written_when_the_throttle_permits() {
        let pass = PassSummary {
            status_delay: Some(Duration::from_secs(6)),
            ..idle()
        };
        assert_eq!(pace(&[], None, &pass).pause, Duration::from_secs(6));
    }
}
