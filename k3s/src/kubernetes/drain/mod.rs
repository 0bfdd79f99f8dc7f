//! Drains a node as `kubectl drain` does. Pods are removed through the Eviction API, which respects
//! each `PodDisruptionBudget`.

mod admission;
mod budget;
mod cordon;
mod forecast;
mod gate;
mod order;
mod placement;
mod pod_filter;
mod quota;
mod surge;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use config::shorten_list;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams, Preconditions};
use kube::core::Status;
use kube::{Client, ResourceExt};
use serde_json::json;
use system::{Error, Result, exponential_delay};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::kubernetes::api_error::{api_failure, describe_api_error, is_transient};
use budget::DisruptionBudget;
use cordon::{is_cordoned, uncordon_node};
use gate::OpenGate;
use order::EvictionOrder;
use pod_filter::{DrainBlocker, DrainPlan, workload_uid};
use surge::{Surge, SurgeStep, Surges};

pub use admission::{Admission, check_replacements, denied_replacements};
pub use budget::{Relief, has_budget};
pub use cordon::{CORDON, CordonOwner, cordon_node, is_cordoned_for, uncordon_for};
pub use forecast::{DrainForecast, forecast_drains};
pub use gate::EvictionGate;
pub use placement::{fits_node, may_move_to, may_run_on};
pub use pod_filter::loses_data;
pub use pod_filter::{
    DrainFailure, DrainRules, PodName, SkipReason, controller_of, is_pod_finished, is_probe_pod,
    pod_ready_condition, pod_reports_ready,
};
pub use quota::parse_quantity;
pub use surge::exclusive_claim;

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

/// The interval between two checks of the pods on a node during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of concurrent eviction requests. An admission webhook may take seconds per
/// request.
const MAX_CONCURRENT_EVICTIONS: usize = 8;
/// The maximum number of pods that an error or progress message of a drain lists.
const MAX_LISTED_PODS: usize = 5;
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
/// the pods in stages ([`DrainRules::is_ordered`]). A pod whose Deployment has the annotation
/// `smartup/surge` is evicted after its replacement is ready ([`DrainRules::surge_timeout`]).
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
    let rules = options
        .rules
        .clone()
        .within(options.timeout, Duration::ZERO);
    let mut session = DrainSession::new(client, node, &rules);

    let pods = session
        .list_pods(PodSource::Fresh)
        .await
        .map_err(|e| session.list_error(&e))?;
    let plan = session
        .plan(&pods)
        .await
        .map_err(|e| session.list_error(&e))?;
    if session
        .require_drainable(&plan)
        .await?
        .is_admission_unchecked
    {
        report(ADMISSION_UNCHECKED);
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
            Surge::Off => format!("evict pod {name}"),
            Surge::On => format!("start a replacement for pod {name}, then evict the pod"),
            Surge::Unsupported(reason) => {
                format!("evict pod {name} without a ready replacement: {reason}")
            }
        });
    }

    changes.extend(obstacles.waits().map(|wait| format!("wait: {wait}")));
    Ok(changes)
}

/// Finds everything that would prevent or delay a drain of the node, without changing anything.
/// Real drains and previews share this check.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn find_obstacles(
    client: &Client,
    node: &str,
    rules: &DrainRules,
) -> kube::Result<DrainObstacles> {
    let session = DrainSession::new(client, node, rules);
    let pods = session.list_pods(PodSource::Fresh).await?;
    let plan = session.plan(&pods).await?;
    session.obstacles(&plan).await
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

/// The obstacles to a node drain, and the number of pods to remove.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainObstacles {
    /// One message for each pod that the drain rules allow neither to evict nor to skip, or whose
    /// replacement the API would reject. These pods prevent the drain.
    pub blocked: Vec<String>,
    /// One message for each pod whose `PodDisruptionBudget` requires a replacement that no other
    /// node can run, or that causes [`DrainRules::recent_failure`]. These pods prevent the drain.
    pub irreplaceable: Vec<String>,
    /// One message for each other eviction that the API currently rejects. The drain waits, because
    /// some operators relax a `PodDisruptionBudget` only after the cordon.
    pub rejected: Vec<(String, Relief)>,
    /// One message for each running Job. The drain waits for a limited time.
    pub jobs: Vec<String>,
    /// The number of pods that the drain must remove, including terminating pods and blocking pods.
    pub left: usize,
    /// The number of the `left` pods that are ready. A blocking pod counts as ready.
    pub ready: usize,
    /// True if the client may not check whether the API would admit the replacements.
    pub is_admission_unchecked: bool,
}

impl DrainObstacles {
    /// Returns the messages for the obstacles that the drain waits for after the cordon.
    pub fn waits(&self) -> impl Iterator<Item = &String> {
        self.rejected
            .iter()
            .map(|(message, _)| message)
            .chain(&self.jobs)
    }
}

/// Returns one message for each Job that has a running pod among `pods`.
fn describe_jobs(pods: &[&Pod]) -> Vec<String> {
    let jobs: BTreeSet<_> = pods
        .iter()
        .copied()
        .filter_map(pod_filter::running_job)
        .collect();
    jobs.iter()
        .map(|job| format!("Job {job} is still running"))
        .collect()
}

fn refuse_blocked(node: &str, plan: &DrainPlan<'_>) -> Result<()> {
    let unmanaged = plan
        .blocked
        .iter()
        .all(|(_, reason)| *reason == DrainBlocker::Unmanaged);
    if plan.blocked.is_empty() {
        return Ok(());
    }

    if unmanaged {
        let names: Vec<String> = plan
            .blocked
            .iter()
            .map(|(pod, _)| pod.to_string())
            .collect();
        return Err(Error::refused(format!(
            "cannot drain {node}: no controller would recreate these pods: {}",
            shorten_list(&names, MAX_LISTED_PODS, "; ")
        ))
        .hint("move or delete the pods, or pass --force to delete the pods permanently"));
    }

    let names = plan.describe_blocked();
    Err(Error::refused(format!(
        "cannot drain {node}: the drain options do not allow evicting these pods: {}",
        shorten_list(&names, MAX_LISTED_PODS, "; ")
    ))
    .hint("move or delete the pods, then run the command again"))
}

/// Returns a message that names each `PodDisruptionBudget` that blocks the eviction of `pod`, or
/// `None` if no budget blocks the eviction.
fn describe_blocking_budgets(pod: &Pod, budgets: &[DisruptionBudget]) -> Option<String> {
    let name = PodName::of_pod(pod);
    let blocking = budget::blocking_budgets(pod, budgets);
    match &blocking.iter().map(ToString::to_string).collect::<Vec<_>>()[..] {
        [] => None,
        [one] => Some(format!("eviction of {name} is blocked by {one}")),
        many => Some(format!(
            "eviction of {name} is blocked because multiple PodDisruptionBudgets select the pod: \
             {}",
            many.join(", ")
        )),
    }
}

/// The state of a node drain. The caller drives the drain by calling [`Self::advance`] repeatedly.
/// A session can be dropped at any time, and a new session resumes from the state of the cluster.
pub struct DrainSession {
    client: Client,
    node: String,
    rules: DrainRules,
    /// The UIDs of the pods that were on the node after the cordon, and of their controllers.
    /// `None` until the drain has listed the pods for the first time.
    initial_uids: Option<BTreeSet<String>>,
    /// The retry state of each rejected eviction, by pod UID.
    refused: BTreeMap<String, EvictionRefusal>,
    evicted: BTreeSet<PodName>,
    budgets: Vec<DisruptionBudget>,
    /// The end of the wait for running Jobs.
    job_deadline: Instant,
    /// `None` until the evictions start.
    order: Option<EvictionOrder>,
    /// The workloads that the last round waited for. `None` until a pinned pod is evicted.
    outage: Option<DrainFailure>,
    surges: Surges,
    /// The pods that must not be evicted now, each with the reason.
    protected: BTreeMap<PodName, String>,
    /// True if the cluster has no other Node. Only [`DrainRules::keeps_protected_pods`] sets it.
    is_only_node: OnceCell<bool>,
}

/// The retry state of a rejected eviction that may succeed later.
#[derive(Default)]
struct EvictionRefusal {
    attempts: u32,
    retry_at: Option<Instant>,
    reason: String,
}

/// The source from which the API server reads a pod list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PodSource {
    /// The pod list is read from the API server's watch cache. The cache is indexed by node, so the
    /// request is cheap even with thousands of pods.
    Cached,
    /// The pod list is a consistent read from etcd, so the list is never stale.
    Fresh,
}

/// The progress of a node drain after one round of evictions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainProgress {
    pub skipped: Vec<(PodName, SkipReason)>,
    /// One message for each pod whose eviction is blocked by a `PodDisruptionBudget`.
    pub budget_blocked: Vec<String>,
    /// Messages for the conditions other than a `PodDisruptionBudget` that the drain waits for,
    /// such as terminating pods or an unavailable API.
    pub awaited: Vec<String>,
    /// One message for each running Job that this round interrupted.
    pub evicted_jobs: Vec<String>,
    /// One message for each pod that is evicted without a ready replacement, although its
    /// Deployment has the annotation `smartup/surge`. Only one round reports each pod.
    pub not_replaced: Vec<String>,
    /// The number of ready pods among the pods that the drain must still remove. `None` if the pods
    /// could not be listed.
    pub ready: Option<usize>,
}

impl DrainProgress {
    /// Returns true if no pod remains to be evicted or to terminate.
    pub fn is_done(&self) -> bool {
        self.budget_blocked.is_empty() && self.awaited.is_empty()
    }

    /// Returns a progress message that lists the first five conditions that the drain waits for.
    pub fn describe(&self) -> String {
        shorten_list(
            &[self.budget_blocked.clone(), self.awaited.clone()].concat(),
            MAX_LISTED_PODS,
            "; ",
        )
    }

    fn timeout_error(&self, node: &str, timeout: Duration) -> Error {
        let description = format!(
            "the drain of {node} did not finish within {}s: {}",
            timeout.as_secs(),
            self.describe()
        );
        if self.budget_blocked.is_empty() {
            return Error::failed(description).hint(
                "inspect the remaining pods with `kubectl describe pod`. Pods cannot terminate \
                 while the kubelet on the node is down",
            );
        }
        Error::refused(description).hint(
            "add replicas to the workload or relax its PodDisruptionBudget, then run the command \
             again",
        )
    }
}

impl DrainSession {
    /// Creates a drain session. Nothing is changed until the first call to [`Self::advance`].
    /// Cordon the node first, or the scheduler may place the replacement pods on the same node.
    pub fn new(client: &Client, node: &str, rules: &DrainRules) -> Self {
        Self {
            client: client.clone(),
            node: node.to_owned(),
            rules: rules.clone(),
            initial_uids: None,
            refused: BTreeMap::new(),
            evicted: BTreeSet::new(),
            budgets: Vec::new(),
            job_deadline: Instant::now() + rules.job_timeout,
            order: None,
            outage: None,
            surges: Surges::new(client, rules.surge_timeout),
            protected: BTreeMap::new(),
            is_only_node: OnceCell::new(),
        }
    }

    /// Treats `pods` as if a `PodDisruptionBudget` blocked their eviction, until the next call. Each
    /// value is the message for [`DrainProgress::budget_blocked`].
    pub fn protect(&mut self, pods: BTreeMap<PodName, String>) {
        self.protected = pods;
    }

    /// Returns the cause if the drain fails now. Returns `None` if the drain has evicted no pod that
    /// only this node can run.
    pub fn outage_cause(&self) -> Option<&DrainFailure> {
        self.outage.as_ref()
    }

    /// Decides how the drain handles each of `pods`.
    async fn plan<'p>(&self, pods: &'p [Pod]) -> kube::Result<DrainPlan<'p>> {
        let rules = &self.rules;
        let mut plan =
            DrainPlan::decide(pods, self.initial_uids.as_ref(), rules, rules.clock.now());
        if !rules.keeps_protected_pods || rules.disable_eviction || plan.evict.is_empty() {
            return Ok(plan);
        }

        let is_only_node = self.is_only_node.get_or_try_init(|| async {
            placement::only_node(&self.client)
                .await
                .map(|only| only.as_ref() == Some(&self.node))
        });
        if *is_only_node.await? {
            let budgets = budget::list_budgets(&self.client, &plan.evict).await?;
            let kept = budget::protected_pods(&plan.evict, &budgets);
            plan.evict
                .retain(|pod| !kept.contains(&PodName::of_pod(pod)));
            plan.skipped
                .extend(kept.into_iter().map(|name| (name, SkipReason::Protected)));
        }
        Ok(plan)
    }

    /// Refuses a drain that cannot finish. Otherwise, returns the obstacles that only delay it.
    async fn require_drainable(&self, plan: &DrainPlan<'_>) -> Result<DrainObstacles> {
        let node = &self.node;
        refuse_blocked(node, plan)?;

        let obstacles = self.obstacles(plan).await.map_err(|e| {
            let cause = describe_api_error(&e);
            Error::failed(format!("cannot check the pods on {node}: {cause}"))
        })?;
        if !obstacles.blocked.is_empty() {
            let pods = shorten_list(&obstacles.blocked, MAX_LISTED_PODS, "; ");
            return Err(Error::refused(format!("cannot drain {node}: {pods}")));
        }
        if obstacles.irreplaceable.is_empty() {
            return Ok(obstacles);
        }

        let pods = shorten_list(&obstacles.irreplaceable, MAX_LISTED_PODS, "; ");
        Err(Error::refused(format!("cannot drain {node}: {pods}"))
            .hint("add or uncordon another node, or relax the PodDisruptionBudget"))
    }

    async fn obstacles(&self, plan: &DrainPlan<'_>) -> kube::Result<DrainObstacles> {
        let mut found = DrainObstacles {
            blocked: plan.describe_blocked(),
            jobs: describe_jobs(&plan.evict),
            left: plan.evict.len() + plan.terminating.len() + plan.blocked.len(),
            ready: plan.ready_pods(),
            ..DrainObstacles::default()
        };
        if plan.evict.is_empty() {
            return Ok(found);
        }

        let budgets = if self.rules.disable_eviction {
            Vec::new()
        } else {
            self.visible_budgets(&plan.evict).await?
        };
        let irreplaceable = self.irreplaceable_pods(&plan.evict, &budgets).await?;

        let rejected = self.rejected_evictions(&plan.evict).await?;
        let repeated = self.repeated_failure(plan, &rejected).await?;

        for (pod, reason) in rejected {
            let name = PodName::of_pod(pod);
            let blocking = budget::blocking_budgets(pod, &budgets);
            let is_resolved_by_surge = self.is_resolved_by_surge(pod, &blocking).await?;
            if !irreplaceable.contains_key(&name) && !is_resolved_by_surge {
                let message = describe_blocking_budgets(pod, &budgets)
                    .unwrap_or_else(|| format!("{name}: {reason}"));
                found.rejected.push((message, Relief::of(pod, &blocking)));
            }
        }

        found.irreplaceable = irreplaceable.into_values().chain(repeated).collect();

        if self.rules.checks_admission {
            let mut checked = plan.evict.clone();
            checked.retain(|pod| !self.rules.admission_exempt.contains(&PodName::of_pod(pod)));
            let admission = check_replacements(&self.client, &checked).await?;
            found.blocked.extend(admission.rejected);
            found.is_admission_unchecked = admission.is_unchecked;
        }
        Ok(found)
    }

    /// Returns true if the replacement of `pod` starts first, and thereby satisfies its PDB.
    async fn is_resolved_by_surge(
        &self,
        pod: &Pod,
        blocking: &[&DisruptionBudget],
    ) -> kube::Result<bool> {
        Ok(matches!(blocking, [one] if one.is_satisfied())
            && Surge::of_pod(&self.client, pod).await? == Surge::On)
    }

    /// Returns a message if the drain would take down a pinned pod, and then fail as it recently did.
    async fn repeated_failure(
        &self,
        plan: &DrainPlan<'_>,
        rejected: &[(&Pod, String)],
    ) -> kube::Result<Option<String>> {
        let Some(failure) = &self.rules.recent_failure else {
            return Ok(None);
        };

        let cause = rejected
            .iter()
            .map(|(pod, _)| pod)
            .find(|pod| failure.rejected.contains(workload_uid(pod)))
            .or_else(|| {
                plan.evict
                    .iter()
                    .chain(&plan.terminating)
                    .find(|pod| failure.terminating.contains(workload_uid(pod)))
            });
        let Some(cause) = cause.map(|pod| PodName::of_pod(pod)) else {
            return Ok(None);
        };

        let pinned = placement::pinned_pods(&self.client, &self.node, &plan.evict).await?;
        let victim = pinned.iter().find(|pod| **pod != cause).or(pinned.first());
        Ok(victim.map(|victim| {
            format!(
                "the last drain took down {victim}, which no other node can run, and then failed \
                 because {cause} did not leave. To drain again before a week has passed, run \
                 `smartup updates run {}`",
                self.node
            )
        }))
    }

    /// Returns a message for each pod whose PDB requires a replacement that no other node can run.
    async fn irreplaceable_pods(
        &self,
        pods: &[&Pod],
        budgets: &[DisruptionBudget],
    ) -> kube::Result<BTreeMap<PodName, String>> {
        let mut unplaced = Vec::new();
        for budget in budgets {
            let replaced = budget.pods_to_replace(pods);
            unplaced.extend(replaced.into_iter().map(|pod| (budget, pod)));
        }

        let fits = |(_, pod): &(_, &Pod), node: &_| may_run_on(pod, node);
        let mut unplaced =
            placement::without_other_node(&self.client, &self.node, unplaced, fits).await?;

        // Volumes count only if the drain itself would exhaust the PDB. An operator can relax a PDB
        // that allows no disruption after the cordon.
        for budget in budgets.iter().filter(|budget| budget.allows_disruption()) {
            let mut local = budget.pods_to_replace(pods);
            let pinned = placement::pinned_pods(&self.client, &self.node, &local).await?;
            local.retain(|pod| pinned.contains(&PodName::of_pod(pod)));
            unplaced.extend(
                budget
                    .pods_to_replace(&local)
                    .into_iter()
                    .map(|pod| (budget, pod)),
            );
        }

        Ok(unplaced
            .into_iter()
            .map(|(budget, pod)| {
                let name = PodName::of_pod(pod);
                let message = format!(
                    "{budget} requires a replacement for {name}, but no other node can run the pod"
                );
                (name, message)
            })
            .collect())
    }

    /// Sends dry-run evictions, and returns each rejected pod with the reason. Fails if the API is
    /// unavailable.
    async fn rejected_evictions<'p>(
        &self,
        pods: &[&'p Pod],
    ) -> kube::Result<Vec<(&'p Pod, String)>> {
        let mut rejected = Vec::new();
        let results = evict_pods(
            &self.client,
            pods.to_vec(),
            &self.rules,
            EvictionMode::DryRun,
        );

        for (pod, result) in results.await {
            match result {
                // Status 500 is a rejection: the API uses that code for a pod with several PDBs.
                Err(e) if !matches!(&e, kube::Error::Api(s) if s.code <= 500) => return Err(e),
                result => match EvictionResponse::from_result(result) {
                    EvictionResponse::Evicted | EvictionResponse::Gone => {}
                    EvictionResponse::RetryLater { reason, .. }
                    | EvictionResponse::Denied(reason) => rejected.push((pod, reason)),
                },
            }
        }
        Ok(rejected)
    }

    /// Returns the reasons why the evictions cannot start yet. If there are none, determines the
    /// order of the evictions.
    async fn prepare_evictions(&mut self, pods: &[&Pod]) -> Vec<String> {
        let jobs = describe_jobs(pods);
        if !jobs.is_empty() && Instant::now() < self.job_deadline {
            return jobs;
        }

        match self.eviction_order(pods).await {
            Ok(order) => {
                self.order = Some(order);
                Vec::new()
            }
            Err(e) => vec![format!(
                "the API is unavailable: {}",
                describe_api_error(&e)
            )],
        }
    }

    async fn eviction_order(&self, pods: &[&Pod]) -> kube::Result<EvictionOrder> {
        let mut order = EvictionOrder {
            last: self.rules.last.iter().cloned().collect(),
            ..EvictionOrder::default()
        };
        if !self.rules.is_ordered {
            return Ok(order);
        }

        for (pod, _) in self.rejected_evictions(pods).await? {
            let group = if pod_filter::may_serve_other_pods(pod) {
                &mut order.waiting
            } else {
                &mut order.blocked
            };
            group.insert(PodName::of_pod(pod));
        }

        if order.blocked.len() < pods.len() && !self.rules.disable_eviction {
            for budget in self.visible_budgets(pods).await? {
                order.blocked.extend(
                    budget
                        .pods_to_replace(pods)
                        .into_iter()
                        .map(PodName::of_pod),
                );
            }
        }

        order.pinned = match placement::pinned_pods(&self.client, &self.node, pods).await {
            // An agent node drains itself as the kubelet, which must not list the nodes.
            Err(kube::Error::Api(status)) if status.code == 403 => BTreeSet::new(),
            pinned => pinned?,
        };
        Ok(order)
    }

    async fn visible_budgets(&self, pods: &[&Pod]) -> kube::Result<Vec<DisruptionBudget>> {
        match budget::list_budgets(&self.client, pods).await {
            // An agent node drains itself as the kubelet, which must not list PDBs. The dry runs
            // still find the blocked evictions.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Returns the pods whose eviction is next, and adds the protected ones to `progress` instead.
    fn next_batch<'p>(
        &mut self,
        plan: &DrainPlan<'p>,
        progress: &mut DrainProgress,
    ) -> Vec<&'p Pod> {
        let Some(order) = &mut self.order else {
            return Vec::new();
        };
        if self.rules.is_ordered {
            order.blocked.extend(self.protected.keys().cloned());
        }

        let mut batch = order.next_batch(&plan.evict, &plan.terminating);
        batch.retain(|pod| {
            let reason = self.protected.get(&PodName::of_pod(pod));
            progress.budget_blocked.extend(reason.cloned());
            reason.is_none()
        });
        batch
    }

    /// Returns the `pods` that do not wait for a replacement, and adds the others to `progress`.
    async fn replace_pods<'p>(
        &mut self,
        pods: Vec<&'p Pod>,
        progress: &mut DrainProgress,
    ) -> Vec<&'p Pod> {
        let mut evictable = Vec::new();
        for pod in pods {
            match self.surges.advance(pod).await {
                SurgeStep::Wait(reason) => progress.awaited.push(reason),
                SurgeStep::Evict => evictable.push(pod),
                SurgeStep::Skip(reason) => {
                    let name = PodName::of_pod(pod);
                    let message = format!("evicting {name} without a ready replacement: {reason}");
                    progress.not_replaced.push(message);
                    evictable.push(pod);
                }
            }
        }
        evictable
    }

    /// Returns the `pods` that `gate` does not postpone, and adds the others to `progress`.
    async fn pass_gate<'p>(
        &self,
        mut pods: Vec<&'p Pod>,
        gate: &mut impl EvictionGate,
        progress: &mut DrainProgress,
    ) -> Vec<&'p Pod> {
        let Some(order) = &self.order else {
            return pods;
        };
        if !self.rules.is_ordered || self.is_only_node.get() == Some(&true) {
            return pods;
        }

        let postponed = gate.postponed(&pods, &order.pinned).await;
        if !postponed.is_empty() {
            pods.retain(|pod| !postponed.contains_key(&PodName::of_pod(pod)));
            // The wait must not prolong the outage of another application.
            pods.retain(|pod| !(order.starts_outage(pod) && pod_reports_ready(pod)));
        }
        progress.budget_blocked.extend(postponed.into_values());
        pods
    }

    /// Evicts the pods that can be evicted now, and returns the remaining work. An unavailable API
    /// is reported in [`DrainProgress::awaited`] instead of as an error.
    ///
    /// # Errors
    /// Returns `Refused` if the rules allow neither to evict nor to skip a pod. Fails if the API
    /// rejects a request permanently.
    pub async fn advance(&mut self) -> Result<DrainProgress> {
        self.advance_with(&mut OpenGate).await
    }

    /// Works like [`Self::advance`], but lets `gate` postpone evictions. The gate applies neither
    /// without [`DrainRules::is_ordered`], nor to a single node that keeps its protected pods.
    ///
    /// # Errors
    /// Fails as [`Self::advance`] does.
    pub async fn advance_with(&mut self, gate: &mut impl EvictionGate) -> Result<DrainProgress> {
        let source = if self.initial_uids.is_none() {
            PodSource::Fresh
        } else {
            PodSource::Cached
        };
        let progress = self.poll_pods(source, gate).await?;
        // The watch cache may be stale, so a consistent read must confirm that the node is empty.
        if progress.is_done() && source == PodSource::Cached {
            self.poll_pods(PodSource::Fresh, gate).await
        } else {
            Ok(progress)
        }
    }

    async fn poll_pods(
        &mut self,
        source: PodSource,
        gate: &mut impl EvictionGate,
    ) -> Result<DrainProgress> {
        let error = match self.list_pods(source).await {
            Ok(pods) => match self.plan(&pods).await {
                Ok(plan) => return self.evict_round(&pods, plan, gate).await,
                Err(error) => error,
            },
            Err(error) => error,
        };
        if !is_transient(&error) {
            return Err(self.list_error(&error));
        }

        let cause = describe_api_error(&error);
        Ok(DrainProgress {
            awaited: vec![format!("the API is unavailable: {cause}")],
            ..DrainProgress::default()
        })
    }

    fn list_error(&self, e: &kube::Error) -> Error {
        Error::failed(format!(
            "cannot list the pods on {}: {}",
            self.node,
            describe_api_error(e)
        ))
    }

    async fn run_until(
        &mut self,
        deadline: Instant,
        timeout: Duration,
        report: impl Fn(&str),
    ) -> Result<Vec<(PodName, SkipReason)>> {
        let mut last_message = String::new();
        loop {
            let progress = self.advance().await?;
            for message in progress.evicted_jobs.iter().chain(&progress.not_replaced) {
                report(message);
            }

            if progress.is_done() {
                return Ok(progress.skipped);
            }

            let text = progress.describe();
            if text != last_message {
                report(&text);
                last_message = text;
            }

            let now = Instant::now();
            if now >= deadline {
                return Err(progress.timeout_error(&self.node, timeout));
            }
            sleep_until(deadline.min(now + POLL_INTERVAL)).await;
        }
    }

    async fn list_pods(&self, source: PodSource) -> kube::Result<Vec<Pod>> {
        let mut params = ListParams::default().fields(&format!("spec.nodeName={}", self.node));
        if source == PodSource::Cached {
            params = params.match_any();
        }
        params.label_selector.clone_from(&self.rules.pod_selector);
        Ok(Api::all(self.client.clone()).list(&params).await?.items)
    }

    /// Evicts the pods that can be evicted now, and returns the remaining work.
    async fn evict_round(
        &mut self,
        pods: &[Pod],
        mut plan: DrainPlan<'_>,
        gate: &mut impl EvictionGate,
    ) -> Result<DrainProgress> {
        self.initial_uids.get_or_insert_with(|| {
            pods.iter()
                .map(|pod| workload_uid(pod).to_owned())
                .chain(pods.iter().filter_map(ResourceExt::uid))
                .collect()
        });
        refuse_blocked(&self.node, &plan)?;

        let mut progress = DrainProgress {
            ready: Some(plan.ready_pods()),
            skipped: plan.skipped.clone(),
            ..DrainProgress::default()
        };

        if self.order.is_none() {
            progress.awaited = self.prepare_evictions(&plan.evict).await;
            if !progress.awaited.is_empty() {
                return Ok(progress);
            }
        }

        if self.rules.only_movable
            && let Some(order) = &self.order
        {
            plan.evict.retain(|pod| order.leaves_early(pod));
            plan.terminating.retain(|pod| order.leaves_early(pod));
            progress.ready = Some(plan.ready_pods());
        }

        let batch = self.next_batch(&plan, &mut progress);
        let batch = self.replace_pods(batch, &mut progress).await;
        let (mut refused, due): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|pod| self.awaits_retry(pod));
        let due = self.pass_gate(due, gate, &mut progress).await;
        let responses = evict_pods(&self.client, due, &self.rules, EvictionMode::Real).await;

        let before = refused.len();
        for (pod, response) in responses {
            let uid = pod.uid().unwrap_or_default();
            match EvictionResponse::from_result(response) {
                EvictionResponse::Evicted => {
                    progress
                        .evicted_jobs
                        .extend(pod_filter::running_job(pod).map(|job| {
                            format!("evicted a pod of Job {job}, which did not finish in time")
                        }));
                    self.evicted.insert(PodName::of_pod(pod));
                    self.refused.remove(&uid);
                    if self.order.iter().any(|order| order.starts_outage(pod)) {
                        self.outage.get_or_insert_default();
                    }
                    progress
                        .awaited
                        .push(format!("{} is being evicted", PodName::of_pod(pod)));
                }
                EvictionResponse::Gone => progress.awaited.push(format!(
                    "{} is already deleted or replaced",
                    PodName::of_pod(pod)
                )),
                EvictionResponse::RetryLater {
                    reason,
                    retry_after,
                } => {
                    let refusal = self.refused.entry(uid).or_default();
                    refusal.attempts = refusal.attempts.saturating_add(1);
                    refusal.retry_at =
                        Some(Instant::now() + retry_delay(refusal.attempts, retry_after));
                    refusal.reason = reason;
                    refused.push(pod);
                }
                EvictionResponse::Denied(reason) => {
                    return Err(Error::failed(format!(
                        "cannot evict pod {}: {reason}",
                        PodName::of_pod(pod)
                    )));
                }
            }
        }

        if refused.len() > before {
            // Refresh the budgets so that the status matches the new rejections. If the list fails,
            // the API's error messages are shown instead.
            let budgets = budget::list_budgets(&self.client, &refused).await;
            self.budgets = budgets.unwrap_or_default();
        }

        self.report_waits(&refused, &plan.terminating, &mut progress);
        Ok(progress)
    }

    fn report_waits(
        &mut self,
        refused: &[&Pod],
        terminating: &[&Pod],
        progress: &mut DrainProgress,
    ) {
        if let Some(outage) = &mut self.outage {
            let uids = |pods: &[&Pod]| pods.iter().map(|p| workload_uid(p).to_owned()).collect();
            outage.rejected = uids(refused);
            outage.terminating = uids(terminating);
        }

        for pod in refused {
            if let Some(budget_blocked) = describe_blocking_budgets(pod, &self.budgets) {
                progress.budget_blocked.push(budget_blocked);
            } else {
                let reason = self
                    .refused
                    .get(&pod.uid().unwrap_or_default())
                    .map_or("", |r| r.reason.as_str());
                progress
                    .awaited
                    .push(format!("{}: {reason}", PodName::of_pod(pod)));
            }
        }

        let reasons = terminating
            .iter()
            .copied()
            .map(pod_filter::termination_reason);
        progress.awaited.extend(reasons);
    }

    /// Returns true if the eviction of `pod` was rejected and the retry delay has not elapsed.
    fn awaits_retry(&self, pod: &Pod) -> bool {
        pod.metadata
            .uid
            .as_ref()
            .and_then(|uid| self.refused.get(uid))
            .and_then(|r| r.retry_at)
            .is_some_and(|retry_at| Instant::now() < retry_at)
    }
}

/// The mode of an eviction request: a real eviction or a dry run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EvictionMode {
    Real,
    /// The API only validates the eviction and does not delete the pod.
    DryRun,
}

/// Sends an eviction request for each pod, with limited concurrency.
async fn evict_pods<'p>(
    client: &Client,
    pods: Vec<&'p Pod>,
    rules: &DrainRules,
    mode: EvictionMode,
) -> Vec<(&'p Pod, kube::Result<()>)> {
    let requests: Vec<_> = pods
        .into_iter()
        .map(|pod| async move { (pod, evict_pod(client, pod, rules, mode).await) })
        .collect();
    futures::stream::iter(requests)
        .buffered(MAX_CONCURRENT_EVICTIONS)
        .collect()
        .await
}

/// Evicts one pod outside a drain, within its `PodDisruptionBudget` and with its own grace period.
///
/// # Errors
/// Returns the reason why the API has not accepted the eviction.
pub async fn request_eviction(client: &Client, pod: &Pod) -> Result<(), String> {
    let result = evict_pod(client, pod, &DrainRules::default(), EvictionMode::Real).await;
    match EvictionResponse::from_result(result) {
        EvictionResponse::Evicted | EvictionResponse::Gone => Ok(()),
        EvictionResponse::RetryLater { reason, .. } | EvictionResponse::Denied(reason) => {
            Err(reason)
        }
    }
}

/// Evicts a pod, or deletes the pod if `rules.disable_eviction` is set. A UID precondition protects
/// a newer pod with the same name.
///
/// kube's `Api::evict` is not used, because that method sends the delete options under a field name
/// that the API does not know. The request has no `apiVersion`, so the server chooses
/// `policy/v1beta1` before Kubernetes 1.22 and `policy/v1` since 1.22.
async fn evict_pod(
    client: &Client,
    pod: &Pod,
    rules: &DrainRules,
    mode: EvictionMode,
) -> kube::Result<()> {
    let PodName { namespace, name } = PodName::of_pod(pod);
    let preconditions = Preconditions {
        uid: pod.metadata.uid.clone(),
        resource_version: None,
    };
    let params = DeleteParams {
        grace_period_seconds: rules.grace_period_seconds,
        preconditions: Some(preconditions),
        ..DeleteParams::default()
    };

    if rules.disable_eviction {
        if mode == EvictionMode::DryRun {
            return Ok(());
        }
        return Api::<Pod>::namespaced(client.clone(), &namespace)
            .delete(&name, &params)
            .await
            .map(drop);
    }

    let options = DeleteParams {
        dry_run: mode == EvictionMode::DryRun,
        ..params
    };
    let eviction =
        json!({ "metadata": { "namespace": namespace, "name": name }, "deleteOptions": options });

    let request = http::Request::post(format!(
        "/api/v1/namespaces/{namespace}/pods/{name}/eviction"
    ))
    .header(http::header::CONTENT_TYPE, "application/json")
    .body(eviction.to_string().into_bytes())
    .map_err(kube::Error::HttpError)?;
    client.request::<Status>(request).await.map(drop)
}

#[derive(Debug, PartialEq)]
enum EvictionResponse {
    Evicted,
    /// The pod is already deleted, or was replaced by a pod with the same name.
    Gone,
    /// The eviction was rejected but may succeed later. `retry_after` is the delay in seconds that
    /// the API requests, or 0.
    RetryLater {
        reason: String,
        retry_after: u32,
    },
    Denied(String),
}

impl EvictionResponse {
    fn from_result(result: kube::Result<()>) -> Self {
        let Err(e) = result else { return Self::Evicted };
        let kube::Error::Api(status) = &e else {
            let reason = describe_api_error(&e);
            return if is_transient(&e) {
                Self::RetryLater {
                    reason,
                    retry_after: 0,
                }
            } else {
                Self::Denied(reason)
            };
        };

        let (causes, retry_after) = status
            .details
            .as_ref()
            .map_or((&[][..], 0), |d| (&d.causes[..], d.retry_after_seconds));
        let budget = causes.iter().find(|c| c.reason == "DisruptionBudget");
        let reason = budget.map_or_else(|| describe_api_error(&e), |c| c.message.clone());

        match status.code {
            404 | 409 => Self::Gone,
            // The deletion of the namespace also deletes the pod.
            403 if causes.iter().any(|c| c.reason == "NamespaceTerminating") => Self::RetryLater {
                reason,
                retry_after,
            },
            _ if is_transient(&e) => Self::RetryLater {
                reason,
                retry_after,
            },
            _ => Self::Denied(reason),
        }
    }
}

/// Returns the delay before a rejected eviction is retried: 1, 2, 4, 8 and then 10 seconds. A
/// longer `retry_after` from the API takes precedence, up to 60 seconds.
fn retry_delay(attempts: u32, retry_after: u32) -> Duration {
    let backoff = exponential_delay(Duration::from_secs(1), Duration::from_secs(10), attempts);
    backoff.max(Duration::from_secs(retry_after.min(60).into()))
}

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod surge_tests;
#[cfg(test)]
mod tests;
