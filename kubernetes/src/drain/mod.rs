//! Drains a node as `kubectl drain` does. Pods are removed through the Eviction API, which respects
//! each `PodDisruptionBudget`.

mod admission;
mod budget;
mod cordon;
mod eviction;
mod forecast;
mod gate;
mod interruptions;
mod jobs;
mod obstacles;
mod order;
mod placement;
mod pod_filter;
mod progress;
mod quota;
mod session;
mod surge;

use std::collections::BTreeSet;
use std::time::Duration;

use config::shorten_list;
use cordon::{is_cordoned, uncordon_node};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use progress::MAX_LISTED_PODS;
use session::PodSource;
use surge::Surge;
use system::{Error, Result};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api_error::api_failure;

pub use admission::{Admission, check_replacements, denied_replacements};
pub use budget::{Relief, has_budget};
pub use cordon::{
    CORDON, CordonOwner, clear_stale_cordon, cordon_node, has_stale_cordon, is_cordon_stale,
    is_cordoned_for, uncordon_during_surge, uncordon_for,
};
pub use eviction::request_eviction;
pub use forecast::{
    DrainForecast, Loss, LossCause, Outage, OutageEnd, forecast_drains, forecast_losses,
    forecast_outages,
};
pub use gate::EvictionGate;
pub use interruptions::{Interrupted, find_interruptions, keeps_state_in_empty_dir};
pub use jobs::{RESTARTING_OWNERS, runs_to_completion};
pub use obstacles::{DrainObstacles, Rejection, find_obstacles};
pub use placement::{exclusive_claim, fits_node, may_move_to, may_run_on};
pub use pod_filter::loses_data;
pub use pod_filter::{
    DrainFailure, DrainRules, PodName, SkipReason, can_block_drain, controller_of, is_pod_finished,
    pod_ready_condition, pod_reports_ready,
};
pub use progress::DrainProgress;
pub use quota::parse_quantity;
pub use session::DrainSession;
pub use surge::{
    ABANDONED_POD_INTERVAL, DeploymentName, ReleasedPods, SurgeStep, Surges,
    restore_abandoned_pods, restore_pods,
};

#[derive(Debug, Clone)]
pub struct DrainOptions {
    /// Time after which the drain fails. Each pod may use its full termination grace period, which
    /// is 30 seconds by default.
    pub timeout: Duration,
    pub rules: DrainRules,
    /// The reason for the drain, which is stored in the Node annotation `smartup/cordoned`
    /// ([`CORDON`]).
    pub reason: String,
    /// The token that cancels the drain when the user interrupts the command.
    pub stop: CancellationToken,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainResult {
    /// The owner of the cordon on the drained node. Use [`uncordon_for`] to remove smartup's
    /// cordon.
    pub cordon: CordonOwner,
    /// The pods that were evicted and have terminated.
    pub evicted: BTreeSet<PodName>,
    pub skipped: Vec<(PodName, SkipReason)>,
}

pub const ADMISSION_UNCHECKED: &str =
    "no permission to check whether the API would admit the replacements of the pods";

/// Cordons a node, evicts its pods, and waits until the pods have terminated. Calls `report` with a
/// progress message whenever the progress changes.
///
/// `DaemonSet` pods, static pods and finished pods are skipped. Data in emptyDir volumes is deleted
/// (as with `kubectl drain --delete-emptydir-data`), because any pod deletion loses that data. An
/// eviction that a `PodDisruptionBudget` blocks is retried with backoff until the timeout.
///
/// After the cordon, the drain waits for running Jobs ([`DrainRules::job_timeout`]), and then evicts
/// the pods in stages ([`DrainRules::is_ordered`]). The last pod of a stateless Deployment
/// is evicted after its replacement is ready ([`DrainRules::surge_timeout`]).
///
/// If the drain fails or is cancelled, smartup's cordon is removed, including a cordon from an
/// earlier run. A cordon from another client is kept. If the process exits during the drain, the
/// next run identifies smartup's cordon by the annotation [`CORDON`].
///
/// The client must have `default_retry` disabled. Otherwise, kube would silently retry rejected
/// evictions.
///
/// # Errors
/// Returns `Refused` before any change if [`find_obstacles`] finds a permanent obstacle. Returns
/// `Refused` if a `PodDisruptionBudget` blocks an eviction until the timeout. Fails if a pod does
/// not terminate, an eviction is denied, the API is unavailable for too long, or the drain is
/// cancelled.
pub async fn drain_node(
    client: &Client,
    node: &str,
    options: &DrainOptions,
    report: impl Fn(&str),
) -> Result<DrainResult> {
    let rules = options.rules.clone().within(options.timeout);
    let mut session = DrainSession::new(client, node, &rules);

    let pods = session
        .list_pods(PodSource::Fresh)
        .await
        .map_err(|e| session.list_error(&e))?;
    let plan = session
        .plan(&pods)
        .await
        .map_err(|e| session.list_error(&e))?;
    let obstacles = session.require_drainable(&plan).await?;
    if obstacles.is_admission_unchecked {
        report(ADMISSION_UNCHECKED);
    }
    for rejection in &obstacles.rejected {
        if rejection.relief == Relief::Person {
            report(&rejection.message);
        }
    }

    let lost: Vec<String> = plan
        .evict
        .iter()
        .filter(|p| pod_filter::loses_data(p))
        .map(|p| PodName::of_pod(p).to_string())
        .collect();
    if !lost.is_empty() {
        report(&format!(
            "the emptyDir data of these pods will be deleted: {}",
            shorten_list(&lost, MAX_LISTED_PODS, "; ")
        ));
    }

    let deadline = Instant::now() + options.timeout;
    let outcome = tokio::select! {
        biased;
        () = options.stop.cancelled() => Err(
            Error::failed(format!("the drain of {node} was interrupted"))
                .hint("run the command again to resume the drain. Pods that were already evicted \
                     do not move back")
        ),
        outcome = async {
            let cordon = cordon::cordon_node(client, node, None, &options.reason).await?;
            session.run_until(deadline, options.timeout, report).await.map(|skipped| (cordon, skipped))
        } => outcome,
    };

    match outcome {
        Ok((cordon, skipped)) => Ok(DrainResult {
            cordon,
            evicted: session.evicted,
            skipped,
        }),
        Err(mut e) => {
            let is_released = |pod: &Pod| pod_filter::released_from(pod).is_some();
            if (session.surges.has_released || pods.iter().any(is_released))
                && let Err(restore_error) = surge::restore_pods(client, node).await
            {
                e.message = format!("{}; {}", e.message, restore_error.message);
            }

            // The cordon request may or may not have succeeded. Uncordoning is safe in both cases,
            // because only smartup's own cordon is removed.
            if let Err(uncordon_error) = uncordon_node(client, node).await {
                e.message = format!(
                    "{}; the node remains cordoned: {}",
                    e.message, uncordon_error.message
                );
            }
            Err(e)
        }
    }
}

/// Runs the checks of [`drain_node`], and returns a description of each change that the drain would
/// make. The last lines name the blocked evictions and the Jobs that the drain would wait for.
///
/// # Errors
/// Refuses if a pod prevents the drain. Fails if the node does not exist or the API is unavailable.
pub async fn preview_drain(client: &Client, node: &str, rules: &DrainRules) -> Result<Vec<String>> {
    let mut changes = Vec::new();
    if !is_cordoned(client, node).await? {
        changes.push(format!("cordon node {node}"));
    }

    let session = DrainSession::new(client, node, rules);
    let pods = session
        .list_pods(PodSource::Fresh)
        .await
        .map_err(|e| session.list_error(&e))?;
    let plan = session
        .plan(&pods)
        .await
        .map_err(|e| session.list_error(&e))?;
    let obstacles = session.require_drainable(&plan).await?;

    for pod in &plan.evict {
        let name = PodName::of_pod(pod);
        let surge = Surge::of_pod(client, pod)
            .await
            .map_err(|e| api_failure(&format!("cannot check pod {name}"), &e))?;
        changes.push(match surge {
            Surge::Needless | Surge::Off(_) => format!("evict pod {name}"),
            Surge::On => format!("start a replacement for pod {name}, then evict the pod"),
            Surge::Unsupported(reason) => {
                format!("evict pod {name} without a ready replacement: {reason}")
            }
        });
    }

    changes.extend(obstacles.waits().map(|wait| format!("wait: {wait}")));
    Ok(changes)
}

/// Returns the Jobs on `node` that a drain would wait for, each as `KIND NAMESPACE/NAME`. Sends one request,
/// which the API server serves from its cache.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub async fn find_running_jobs(
    client: &Client,
    node: &str,
    rules: &DrainRules,
) -> kube::Result<BTreeSet<String>> {
    let session = DrainSession::new(client, node, rules);
    let pods = session.list_pods(PodSource::Cached).await?;
    let plan = pod_filter::DrainPlan::decide(&pods, None, rules, rules.clock.now());
    Ok(jobs::running_jobs(&plan.evict))
}

/// Returns the pods that a drain would skip because of [`DrainRules::keeps_protected_pods`].
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn find_kept_pods(client: &Client, rules: &DrainRules) -> kube::Result<Vec<PodName>> {
    let Some(node) = placement::only_node(client).await? else {
        return Ok(Vec::new());
    };

    let session = DrainSession::new(client, &node, rules);
    let pods = session.list_pods(PodSource::Fresh).await?;
    let mut skipped = session.plan(&pods).await?.skipped;
    skipped.retain(|(_, reason)| *reason == SkipReason::Protected);
    Ok(skipped.into_iter().map(|(name, _)| name).collect())
}

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod surge_tests;
#[cfg(test)]
mod tests;
