//! Finds the obstacles that would prevent or delay a drain.

use std::collections::BTreeMap;

use config::shorten_list;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use system::{Error, Result};

use super::admission::check_replacements;
use super::budget::{DisruptionBudget, Relief};
use super::pod_filter::{DrainPlan, DrainRules, PodName, workload_uid};
use super::progress::{MAX_LISTED_PODS, describe_blocking_budgets, describe_jobs, refuse_blocked};
use super::session::{DrainSession, PodSource};
use super::surge::Surge;
use super::{budget, placement};
use crate::kubernetes::api_error::describe_api_error;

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

impl DrainSession {
    /// Refuses a drain that cannot finish. Otherwise, returns the obstacles that only delay it.
    pub(super) async fn require_drainable(&self, plan: &DrainPlan<'_>) -> Result<DrainObstacles> {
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

    pub(super) async fn obstacles(&self, plan: &DrainPlan<'_>) -> kube::Result<DrainObstacles> {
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
    pub(super) async fn is_resolved_by_surge(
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
    pub(super) async fn irreplaceable_pods(
        &self,
        pods: &[&Pod],
        budgets: &[DisruptionBudget],
    ) -> kube::Result<BTreeMap<PodName, String>> {
        let mut unplaced = Vec::new();
        for budget in budgets {
            let replaced = budget.pods_to_replace(pods);
            unplaced.extend(replaced.into_iter().map(|pod| (budget, pod)));
        }

        let mut unplaced =
            placement::without_other_node(&self.client, &self.node, unplaced, |_, _| true).await?;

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
}
