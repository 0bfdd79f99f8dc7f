//! Looks for the obstacles to each pending drain, so that the verdict names them before the window.
//!
//! An obstacle never prevents an attempt, because only a drain shows whether a tool reacts to the cordon.

pub(super) mod jobs;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use system::Result;
use updates_api::PodBlocker;
use updates_api::api::{Drain, DrainBlocker, NodeUpdateSpec, Reason, UpdateManagerSpec};
use updates_health::drain_check;
use updates_health::recovery::EarlierDrains;

use updates_runtime::ClusterClients;

use super::api_writes::{self, DecidedNode};
use super::{MAX_CONCURRENT_NODES, NodeDecisions, spec_of, within_pod_check_timeout};
use crate::controller::observed::ObservedCluster;

/// The interval between two checks of a node grows by this time with each other node that is checked. A
/// check sends several requests per workload.
const INTERVAL_PER_NODE: SignedDuration = SignedDuration::from_secs(50);

/// The time of the last check, by node name.
#[derive(Default)]
pub(in super::super) struct BlockerChecks(BTreeMap<String, Timestamp>);

impl BlockerChecks {
    /// Returns the nodes whose check is due, and records `now` as the time of those checks.
    pub(in super::super) fn take_due<'d>(
        &mut self,
        cluster: &ObservedCluster,
        decided: &'d NodeDecisions,
        now: Timestamp,
    ) -> Vec<&'d str> {
        if !decided.is_calm {
            return Vec::new();
        }

        let (mut blocked, mut others) = (Vec::new(), Vec::new());
        let mut before = std::mem::take(&mut self.0);
        for (name, assessment) in &decided.assessments {
            let Some(spec) = cluster.updates.get(name).map(|update| &update.spec) else {
                continue;
            };
            if assessment.drain == Drain::No || spec.transaction.is_some() {
                continue;
            }

            self.0.extend(before.remove_entry(name));
            if spec.drain_blocker.is_some() || has_failed_drain(spec) {
                blocked.push(name.as_str());
            } else {
                others.push(name.as_str());
            }
        }

        // The few blocked nodes of a large cluster are checked more often, because a person is waiting.
        let mut due = Vec::new();
        for nodes in [blocked, others] {
            let interval =
                INTERVAL_PER_NODE.saturating_mul(i32::try_from(nodes.len()).unwrap_or(i32::MAX));
            due.extend(nodes.into_iter().filter(|name| {
                self.0
                    .get(*name)
                    .is_none_or(|at| now.duration_since(*at).abs() >= interval)
            }));
        }

        due.truncate(MAX_CONCURRENT_NODES);
        self.0
            .extend(due.iter().map(|name| ((*name).to_owned(), now)));
        due
    }
}

/// Returns the number of consecutive drains of a node that were blocked.
fn failed_drains(spec: &NodeUpdateSpec) -> u32 {
    match &spec.retry {
        Some(retry) if retry.failure.reason.blocks_only_drains() => retry.standing_failures(),
        _ => 0,
    }
}

fn has_failed_drain(spec: &NodeUpdateSpec) -> bool {
    failed_drains(spec) > 0
}

/// Checks the pods of a node, and stores the result in `spec.drainBlocker`.
pub(super) async fn check(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    name: &str,
) -> Result<()> {
    let (Some(node), Some(spec)) = (DecidedNode::of(cluster, name), spec_of(cluster)) else {
        return Ok(());
    };

    // With `forceReboot`, no pod is an obstacle.
    let found = if spec.drain.force_reboot {
        Ok(Vec::new())
    } else {
        find_blockers(clients, cluster, node, spec).await
    };

    let after = with_result(node.spec, found);
    if after != *node.spec {
        api_writes::write_spec(&clients.request_client, node, &after).await?;
    }
    Ok(())
}

async fn find_blockers(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    node: DecidedNode<'_>,
    spec: &UpdateManagerSpec,
) -> Result<Vec<PodBlocker>, String> {
    // Until it has stopped a drain, a workload that has not recovered is reported with its own node.
    let mut drained = Vec::new();
    if has_failed_drain(node.spec) {
        drained.extend(cluster.updates.values().map(|update| &update.spec));
    }
    let earlier = EarlierDrains::of(drained.into_iter(), None);

    let pods = drain_check::observe_pods(
        &clients.watch_client,
        node.node,
        spec,
        Some(&spec.drain),
        &earlier,
        &clients.clock,
    );
    match within_pod_check_timeout(Box::pin(pods)).await {
        Ok(observation) => Ok(observation.blockers),
        Err(error) => Err(kubernetes::describe_api_error(&error)),
    }
}

/// Returns the spec of a node after a check of its pods.
fn with_result(before: &NodeUpdateSpec, found: Result<Vec<PodBlocker>, String>) -> NodeUpdateSpec {
    let mut after = before.clone();
    let known = before.drain_blocker.as_ref();

    after.drain_blocker = match found {
        Ok(blockers) => select(&blockers, failed_drains(before)),
        Err(_) if known.is_some() => return after,
        Err(error) => Some(DrainBlocker {
            reason: Reason::Deferred,
            message: format!("cannot check whether the node can be drained: {error:.900}"),
            lasting: false,
        }),
    };

    if after.drain_blocker.is_none()
        && known.is_some_and(|known| known.reason.blocks_only_drains())
        && has_failed_drain(before)
        && let Some(retry) = &mut after.retry
    {
        retry.cause_gone = true;
    }
    after
}

/// Returns the obstacles that a person should know of. A budget that has already outlasted two drains is not
/// expected to relax for the next one.
fn select(blockers: &[PodBlocker], failed_drains: u32) -> Option<DrainBlocker> {
    let is_lasting = |blocker: &PodBlocker| match blocker {
        PodBlocker::Budget(_) | PodBlocker::ExhaustedBudget(_) => failed_drains >= 2,
        other => other.is_lasting(false),
    };

    let lasting = blockers.iter().any(is_lasting);
    let (reason, message) = PodBlocker::summarize(blockers.iter().filter(|blocker| {
        if lasting {
            is_lasting(blocker)
        } else {
            matches!(blocker, PodBlocker::ExhaustedBudget(_))
        }
    }))?;
    Some(DrainBlocker {
        reason,
        message: format!("{message:.1024}"),
        lasting,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn idle() -> NodeUpdateSpec {
        from_value(json!({ "stage": "fast", "requestedStage": "auto", "check": "a" })).unwrap()
    }

    #[test]
    fn an_obstacle_that_may_go_away_counts_only_after_it_has_stopped_two_drains() {
        let found = || {
            Ok(vec![
                PodBlocker::Transient("job".into()),
                PodBlocker::Pod("backup".into()),
                PodBlocker::Budget("db".into()),
            ])
        };
        assert_eq!(with_result(&idle(), found()), idle());

        let failure = json!({ "reason": "PodDisruptionBudget", "message": "m", "at": NOW });
        let retry =
            from_value(json!({ "failure": failure, "notBefore": NOW, "failureCount": 2 })).unwrap();
        let blocked = with_result(&NodeUpdateSpec { retry, ..idle() }, found());
        assert_eq!(blocked.drain_blocker.as_ref().unwrap().message, "db");

        let repaired = with_result(&blocked, Ok(Vec::new()));
        assert!(repaired.drain_blocker.is_none() && !has_failed_drain(&repaired));
    }

    #[test]
    fn a_failed_check_clears_nothing() {
        let blocked = with_result(&idle(), Ok(vec![PodBlocker::FixedBudget("db".into())]));
        assert_eq!(with_result(&blocked, Err("timed out".into())), blocked);

        let unknown = with_result(&idle(), Err("timed out".into()));
        assert_eq!(unknown.drain_blocker.unwrap().reason, Reason::Deferred);
    }
}
