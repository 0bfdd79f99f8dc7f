//! Drives a drain in rounds of evictions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use system::{Error, Result};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep_until};

use super::budget::DisruptionBudget;
use super::eviction::{EvictionMode, EvictionResponse, evict_pods, retry_delay};
use super::gate::{EvictionGate, OpenGate};
use super::interruptions::keeps_state_in_empty_dir;
use super::order::EvictionOrder;
use super::pod_filter::{
    DrainFailure, DrainPlan, DrainRules, PodName, SkipReason, pod_reports_ready, workload_uid,
};
use super::progress::{DrainProgress, describe_blocking_budgets, describe_jobs, refuse_blocked};
use super::surge::{SurgeStep, Surges};
use super::{budget, jobs, placement, pod_filter};
use crate::api_error::{describe_api_error, is_transient};
use crate::pods::list_pods;

/// The interval between two checks of the pods on a node during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The state of a node drain. The caller drives the drain by calling [`Self::advance`] repeatedly.
/// A session can be dropped at any time, and a new session resumes from the state of the cluster.
pub struct DrainSession {
    pub(super) client: Client,
    pub(super) node: String,
    pub(super) rules: DrainRules,
    /// The UIDs of the pods that were on the node after the cordon, and of their controllers.
    /// `None` until the drain has listed the pods for the first time.
    initial_uids: Option<BTreeSet<String>>,
    /// The retry state of each rejected eviction, by pod UID.
    refused: BTreeMap<String, EvictionRefusal>,
    pub(super) evicted: BTreeSet<PodName>,
    /// The pods that were evicted since the last call to [`Self::take_evicted`], as they were before.
    newly_evicted: Vec<Pod>,
    budgets: Vec<DisruptionBudget>,
    /// The end of the wait for running Jobs.
    job_deadline: Instant,
    /// `None` until the evictions start.
    order: Option<EvictionOrder>,
    /// The workloads that the last round waited for. `None` until a pinned pod is evicted.
    outage: Option<DrainFailure>,
    pub(super) surges: Surges,
    /// The pods that [`DrainProgress::not_replaced`] has reported.
    not_replaced: BTreeSet<PodName>,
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
pub(super) enum PodSource {
    /// The pod list is read from the API server's watch cache. The cache is indexed by node, so the
    /// request is cheap even with thousands of pods.
    Cached,
    /// The pod list is a consistent read from etcd, so the list is never stale.
    Fresh,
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
            newly_evicted: Vec::new(),
            budgets: Vec::new(),
            job_deadline: Instant::now() + rules.job_timeout,
            order: None,
            outage: None,
            surges: Surges::new(
                client,
                &rules.clock,
                rules.surge_timeout.unwrap_or_default(),
            ),
            not_replaced: BTreeSet::new(),
            protected: BTreeMap::new(),
            is_only_node: OnceCell::new(),
        }
    }

    /// Lets the next round evict the pods of running Jobs.
    pub fn end_wait_for_jobs(&mut self) {
        self.job_deadline = Instant::now();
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

    /// Returns the pods that were evicted since the last call, in their state before the eviction.
    pub fn take_evicted(&mut self) -> Vec<Pod> {
        std::mem::take(&mut self.newly_evicted)
    }

    /// Returns the surges of the drain, for a caller that follows the replacements.
    pub fn surges(&mut self) -> &mut Surges {
        &mut self.surges
    }

    /// Decides how the drain handles each of `pods`.
    pub(super) async fn plan<'p>(&self, pods: &'p [Pod]) -> kube::Result<DrainPlan<'p>> {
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

    /// Sends dry-run evictions, which also find the pods that a webhook protects. Returns the rejected
    /// pods. Fails if the API is unavailable.
    async fn rejected_evictions<'p>(&self, pods: &[&'p Pod]) -> kube::Result<Vec<&'p Pod>> {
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
                    EvictionResponse::RetryLater { .. } | EvictionResponse::Denied(_) => {
                        rejected.push(pod);
                    }
                },
            }
        }
        Ok(rejected)
    }

    /// Adds the reasons why the evictions cannot start yet to `progress`. If there are none, determines
    /// the order of the evictions.
    async fn prepare_evictions(&mut self, pods: &[&Pod], progress: &mut DrainProgress) {
        let jobs = describe_jobs(pods);
        if !jobs.is_empty() && Instant::now() < self.job_deadline {
            progress.awaited = jobs;
            progress.awaits_jobs = true;
            return;
        }

        match self.eviction_order(pods).await {
            Ok(order) => self.order = Some(order),
            Err(e) => progress.awaited.push(format!(
                "the API is unavailable: {}",
                describe_api_error(&e)
            )),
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

        for pod in self.rejected_evictions(pods).await? {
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

    pub(super) async fn visible_budgets(
        &self,
        pods: &[&Pod],
    ) -> kube::Result<Vec<DisruptionBudget>> {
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
        if self.rules.surge_timeout.is_none() {
            return pods;
        }

        let mut evictable = Vec::new();
        for pod in pods {
            match self.surges.advance(pod).await {
                SurgeStep::Wait(reason) => progress.awaited.push(reason),
                SurgeStep::Evict => evictable.push(pod),
                SurgeStep::Unsupported(reason) | SurgeStep::TimedOut(reason) => {
                    let name = PodName::of_pod(pod);
                    let message = format!("evicting {name} without a ready replacement: {reason}");
                    if self.not_replaced.insert(name) {
                        progress.not_replaced.push(message);
                    }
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

    pub(super) fn list_error(&self, e: &kube::Error) -> Error {
        Error::failed(format!(
            "cannot list the pods on {}: {}",
            self.node,
            describe_api_error(e)
        ))
    }

    pub(super) async fn run_until(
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

    pub(super) async fn list_pods(&self, source: PodSource) -> kube::Result<Vec<Pod>> {
        let mut params = ListParams::default().fields(&format!("spec.nodeName={}", self.node));
        if source == PodSource::Cached {
            params = params.match_any();
        }
        params.label_selector.clone_from(&self.rules.pod_selector);
        list_pods(Api::all(self.client.clone()), params).await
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
            self.prepare_evictions(&plan.evict, &mut progress).await;
            if !progress.awaited.is_empty() {
                return Ok(progress);
            }
        }

        if self.rules.only_movable
            && let Some(order) = &self.order
        {
            // The update may turn out to need no complete drain, so this drain destroys nothing.
            plan.evict.retain(|pod| {
                order.leaves_early(pod)
                    && !keeps_state_in_empty_dir(pod)
                    && jobs::running_job(pod).is_none()
            });
            plan.terminating.retain(|pod| order.leaves_early(pod));
            progress.ready = Some(plan.ready_pods());
        }

        self.surges.retain(&plan.evict);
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
                        .extend(jobs::running_job(pod).map(|job| {
                            format!("evicted a pod of {job}, which did not finish in time")
                        }));
                    self.evicted.insert(PodName::of_pod(pod));
                    self.newly_evicted.push(pod.clone());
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
