//! Lists the Jobs of a node before its update starts, and follows them in `spec.jobWait`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::Result;
use updates_api::api::{JobWait, NodeUpdateSpec};
use updates_health::drain_check::drain_rules;
use updates_planner::NextStep;
use updates_runtime::ClusterClients;

use crate::controller::executor::api_writes::{self, DecidedNode};
use crate::controller::executor::decisions::NodeDecisions;
use crate::controller::executor::{MAX_CONCURRENT_NODES, spec_of};
use crate::controller::observed::ObservedCluster;

/// The interval between two checks of a waiting node. The controller does not watch pods.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The time of the last check of each waiting node, by node name.
#[derive(Default)]
pub(in crate::controller) struct JobChecks(BTreeMap<String, Timestamp>);

impl JobChecks {
    /// Returns the longest pause that delays no check, or `None` if no node waits.
    pub(in crate::controller) fn max_pause(decided: &NodeDecisions) -> Option<Duration> {
        (!decided.job_checks.is_empty()).then_some(POLL_INTERVAL)
    }

    /// Returns the waiting nodes whose check is due, and records `now` as the time of those checks.
    pub(in crate::controller) fn take_due<'d>(
        &mut self,
        decided: &'d NodeDecisions,
        now: Timestamp,
    ) -> Vec<&'d str> {
        self.0.retain(|name, _| decided.job_checks.contains(name));

        let mut due: Vec<_> = decided.job_checks.iter().map(String::as_str).collect();
        due.retain(|name| {
            let is_recent = |at: &Timestamp| now.duration_since(*at).unsigned_abs() < POLL_INTERVAL;
            matches!(decided.nodes.get(*name), Some(NextStep::Wait(_)))
                && !self.0.get(*name).is_some_and(is_recent)
        });
        due.sort_by_key(|name| self.0.get(*name).copied());
        due.truncate(MAX_CONCURRENT_NODES);

        self.0
            .extend(due.iter().map(|name| ((*name).to_owned(), now)));
        due
    }
}

/// Returns true if no Job runs on a node whose update could start. Otherwise, starts the wait of that node.
pub(in crate::controller::executor) async fn may_start(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    name: &str,
) -> Result<bool> {
    let Some(node) = DecidedNode::of(cluster, name) else {
        return Ok(false);
    };

    let since = Time(clients.clock.now());
    let wait = new_wait(since, running_jobs(clients, cluster, name).await);
    if wait.is_over() {
        return Ok(true);
    }

    tracing::info!(node = name, jobs = ?wait.jobs, "waiting for running Jobs");
    store(clients, node, wait).await?;
    Ok(false)
}

/// Removes the Jobs that have ended from the wait of a node. A failed query ends no Job.
pub(in crate::controller::executor) async fn follow(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    name: &str,
) -> Result<()> {
    let Some(node) = DecidedNode::of(cluster, name) else {
        return Ok(());
    };
    let Some(before) = node.spec.job_wait.as_deref() else {
        return Ok(());
    };

    let running = match running_jobs(clients, cluster, name).await {
        Ok(running) => running,
        Err(error) => {
            let error = kubernetes::describe_api_error(&error);
            tracing::warn!(node = name, "cannot check for running Jobs: {error}");
            return Ok(());
        }
    };
    let mut after = new_wait(before.since.clone(), Ok(running));
    if before.error.is_none() {
        after.jobs.retain(|job| before.jobs.contains(job));
    }

    if after != *before {
        store(clients, node, after).await?;
    }
    Ok(())
}

fn new_wait(since: Time, running: kube::Result<BTreeSet<String>>) -> JobWait {
    let (jobs, error) = match running {
        Ok(jobs) => (Vec::from_iter(jobs), None),
        Err(error) => {
            let error = kubernetes::describe_api_error(&error);
            (Vec::new(), Some(format!("{error:.900}")))
        }
    };
    JobWait { since, jobs, error }
}

async fn running_jobs(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    name: &str,
) -> kube::Result<BTreeSet<String>> {
    let rules = spec_of(cluster).map_or_default(|spec| drain_rules(&spec.drain, &clients.clock));
    Box::pin(kubernetes::find_running_jobs(
        &clients.request_client,
        name,
        &rules,
    ))
    .await
}

async fn store(clients: &ClusterClients, node: DecidedNode<'_>, wait: JobWait) -> Result<()> {
    let after = NodeUpdateSpec {
        job_wait: Some(Box::new(wait)),
        ..node.spec.clone()
    };
    api_writes::write_spec(&clients.request_client, node, &after).await?;
    Ok(())
}
