//! Moves pods to a node and back, and follows the replacements. A move is an eviction as in a drain, and the
//! caller steers the replacement with taints. No workload is changed.

mod arrivals;
mod choice;
mod patience;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, ListParams};
use kubernetes::{ReleasedPods, SurgeStep, Surges};
use system::Clock;
use updates_api::api::{PodMove, WorkloadName};
use updates_api::{Arrival, ArrivalState};

pub(crate) use self::arrivals::{Arrivals, as_deployment, starting_deployments};
pub use self::choice::{choose_moves, find_load};
use crate::compare::Workload;
use crate::recovery::RecoveryCheck;

/// The time for which a refused eviction is retried. The status of a PDB lags behind its pods.
const EVICTION_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// The progress of one set of moves. A new session resumes from the state of the cluster.
pub struct MoveSession {
    started_at: Timestamp,
    arrivals: Arrivals,
    surges: Surges,
}

/// The state of a pod that is meant to leave its node.
enum OldPod {
    /// The pod is gone, or is meant to stay.
    Left,
    /// The pod serves until its replacement is ready.
    Serving(ArrivalState),
    Leaving(ArrivalState),
}

impl MoveSession {
    /// Creates a session. Nothing is changed until the first call to [`Self::advance`].
    pub fn new(check: RecoveryCheck<'_>, clock: &Clock) -> Self {
        let timeout = check.spec.timeouts.workloads.get().unsigned_abs();
        Self {
            started_at: check.now,
            arrivals: Arrivals::default(),
            surges: Surges::new(check.client, clock, timeout),
        }
    }

    /// Evicts the pods that still exist, and returns the state of each move.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects a query.
    pub async fn advance(
        &mut self,
        check: RecoveryCheck<'_>,
        moves: &[PodMove],
    ) -> kube::Result<Vec<Arrival>> {
        let (mut serving, mut remaining) = (Vec::new(), Vec::new());
        for pod_move in moves {
            let old = |state| Arrival {
                workload: pod_move.workload.owner.clone(),
                node: None,
                state,
            };
            match self.evict(check, pod_move, moves).await? {
                OldPod::Left => {}
                OldPod::Serving(state) => serving.push(old(state)),
                OldPod::Leaving(state) => remaining.push(old(state)),
            }
        }

        let have_left = remaining
            .iter()
            .chain(&serving)
            .all(|old| !matches!(old.state, ArrivalState::Starting(_)));
        let departures: Vec<_> = moves
            .iter()
            .map(|m| (&m.workload, m.from.as_str()))
            .collect();
        let mut arrivals = self.arrivals.observe(check, &departures, have_left).await?;
        self.surges
            .allow_slow_start(starting_deployments(&arrivals));

        // A Deployment does not wait for the termination of the old pod.
        remaining.retain(|old| {
            !arrivals
                .iter()
                .any(|new| new.workload == old.workload && new.node.is_some())
        });
        arrivals.extend(remaining.into_iter().chain(serving));

        for pod_move in moves.iter().filter(|pod_move| pod_move.is_extra) {
            keep_old_pod(check, pod_move, &arrivals).await?;
        }
        Ok(arrivals)
    }

    async fn evict(
        &mut self,
        check: RecoveryCheck<'_>,
        pod_move: &PodMove,
        moves: &[PodMove],
    ) -> kube::Result<OldPod> {
        let owner = &pod_move.workload.owner;
        if pod_move.from == pod_move.to {
            return Ok(OldPod::Left);
        }
        let Some(pod) = find_pod(check.client, owner, &pod_move.from, &pod_move.uid).await? else {
            return Ok(OldPod::Left);
        };

        let is_terminating = pod.metadata.deletion_timestamp.is_some();
        if !is_terminating && pod_move.failure.is_none() {
            match self.surges.advance(&pod).await {
                SurgeStep::Evict | SurgeStep::Unsupported(_) => {}
                SurgeStep::Wait(reason) => {
                    let state = ArrivalState::Starting(format!("{owner}: {reason}"));
                    return Ok(OldPod::Serving(state));
                }
                // A test is no reason to take an application down.
                SurgeStep::TimedOut(reason) => {
                    let state = ArrivalState::Untested(format!("{owner}: {reason}"));
                    return Ok(OldPod::Serving(state));
                }
            }
        }

        let result = if is_terminating {
            Ok(())
        } else if pod_move.has_exclusive_volume && has_other_failure(check, pod_move).await {
            Err("another member is not ready".to_owned())
        } else {
            kubernetes::request_eviction(check.client, &pod).await
        };
        let (detail, timeout) = match result {
            Ok(()) => (
                "the evicted pod is terminating".to_owned(),
                check.spec.timeouts.drain.get(),
            ),
            Err(reason) => (format!("cannot evict the pod: {reason}"), EVICTION_TIMEOUT),
        };

        let message = format!("{owner}: {detail}");
        Ok(OldPod::Leaving(
            if check.now.duration_since(self.started_at) < timeout {
                ArrivalState::Starting(message)
            } else if fails_elsewhere(check, pod_move, moves).await? {
                ArrivalState::Untested(message)
            } else {
                ArrivalState::Stayed(message)
            },
        ))
    }
}

/// Keeps the old pod released while its extra pod returns. If the extra pod has had its time and is not
/// ready, the next drain or move evicts the old pod first.
async fn keep_old_pod(
    check: RecoveryCheck<'_>,
    pod_move: &PodMove,
    arrivals: &[Arrival],
) -> kube::Result<()> {
    let owner = &pod_move.workload.owner;
    let Some(deployment) = as_deployment(owner) else {
        return Ok(());
    };
    let old = ReleasedPods::find(check.client, &pod_move.to, &deployment).await?;

    let may_succeed = arrivals.iter().any(|new| {
        new.workload == *owner
            && matches!(
                new.state,
                ArrivalState::Starting(_) | ArrivalState::Ready(_)
            )
    });
    if may_succeed {
        old.renew(check.now).await
    } else {
        old.record_failed_replacement().await
    }
}

/// Returns true unless all other members of a store are known to work.
async fn has_other_failure(check: RecoveryCheck<'_>, pod_move: &PodMove) -> bool {
    let (found, _) = check.query(std::iter::once(&pod_move.workload.owner)).await;
    found.first().is_none_or(|store| {
        let others = store
            .pods
            .iter()
            .filter(|pod| pod.uid != pod_move.uid && pod.works());
        others.count() + 1 < store.replicas()
    })
}

/// Returns true if the workload has also lost a ready pod on a node that none of the `moves` leaves.
async fn fails_elsewhere(
    check: RecoveryCheck<'_>,
    pod_move: &PodMove,
    moves: &[PodMove],
) -> kube::Result<bool> {
    let found = query(check, std::iter::once(&pod_move.workload.owner)).await?;
    let failing = found
        .iter()
        .flat_map(|workload| &workload.pods)
        .filter(|pod| {
            !pod.works()
                && pod
                    .node
                    .as_ref()
                    .is_some_and(|node| moves.iter().all(|other| other.from != *node))
        });
    Ok(failing.count() > pod_move.workload.unready)
}

/// The controller can only list the pods of workloads.
async fn find_pod(
    client: &Client,
    owner: &WorkloadName,
    node: &str,
    uid: &str,
) -> kube::Result<Option<Pod>> {
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let api = Api::namespaced(client.clone(), &owner.namespace);
    let is_same = |pod: &Pod| pod.metadata.uid.as_deref() == Some(uid);
    Ok(kubernetes::select_pods(api, on_node, is_same).await?.pop())
}

async fn query(
    check: RecoveryCheck<'_>,
    owners: impl Iterator<Item = &WorkloadName>,
) -> kube::Result<Vec<Workload>> {
    let (found, failed) = check.query(owners).await;
    match failed.into_iter().find(|query| query.is_transient) {
        Some(query) => Err(kube::Error::Service(query.message.into())),
        None => Ok(found),
    }
}
