//! Finds the obstacles that would prevent or delay a drain. This module sends no eviction, not even as a
//! dry run, because an admission webhook can react to that request.

use std::collections::BTreeMap;

use config::shorten_list;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use system::{Error, Result};

use super::admission::check_replacements;
use super::budget::{DisruptionBudget, Relief};
use super::pod_filter::{
    DrainPlan, DrainRules, PodName, controller_of, has_custom_owner, workload_uid,
};
use super::progress::{
    MAX_LISTED_PODS, OPERATOR_NOTE, describe_blocking_budgets, describe_jobs, refuse_blocked,
};
use super::session::{DrainSession, PodSource};
use super::surge::{Surge, deployment_of};
use super::{budget, placement};
use crate::api_error::describe_api_error;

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
    /// The message if the drain would repeat [`DrainRules::recent_failure`], which prevents the drain.
    pub repeated_failure: Option<String>,
    /// The evictions that a `PodDisruptionBudget` blocks. The drain starts anyway, because operators
    /// change their PDBs after the cordon or after the first eviction.
    pub rejected: Vec<Rejection>,
    /// One message for each running Job. The drain waits for a limited time.
    pub jobs: Vec<String>,
    /// The number of pods that the drain must remove, including terminating pods and blocking pods.
    pub left: usize,
    /// The number of the `left` pods that are ready. A blocking pod counts as ready.
    pub ready: usize,
    /// True if the client may not check whether the API would admit the replacements.
    pub is_admission_unchecked: bool,
}

/// An eviction that a `PodDisruptionBudget` blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Names the pod and the PDB.
    pub message: String,
    pub relief: Relief,
    /// The kind of the pod's controller, or `None` for a pod without a controller.
    pub owner_kind: Option<String>,
}

impl DrainObstacles {
    /// Returns the messages for the obstacles that the drain waits for after the cordon.
    pub fn waits(&self) -> impl Iterator<Item = &String> {
        self.rejected
            .iter()
            .map(|rejection| &rejection.message)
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
        if obstacles.blocked.is_empty() {
            return Ok(obstacles);
        }

        let pods = shorten_list(&obstacles.blocked, MAX_LISTED_PODS, "; ");
        Err(Error::refused(format!("cannot drain {node}: {pods}")))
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

        let mut rejected = Vec::new();
        for pod in &plan.evict {
            let lacks_node = irreplaceable.get(&PodName::of_pod(pod)).copied();
            if let Some(rejection) = self.rejection(pod, &budgets, lacks_node).await? {
                rejected.push(*pod);
                found.rejected.push(rejection);
            }
        }
        found.repeated_failure = self.repeated_failure(plan, &rejected, &budgets).await?;

        if self.rules.checks_admission {
            let mut checked = plan.evict.clone();
            checked.retain(|pod| !self.rules.admission_exempt.contains(&PodName::of_pod(pod)));
            let admission = check_replacements(&self.client, &checked).await?;
            found.blocked.extend(admission.rejected);
            found.is_admission_unchecked = admission.is_unchecked;
        }
        Ok(found)
    }

    /// Returns `None` if no PDB blocks the eviction of `pod`. `lacks_node` is the PDB that requires a
    /// replacement which no other node can run.
    async fn rejection(
        &self,
        pod: &Pod,
        budgets: &[DisruptionBudget],
        lacks_node: Option<&DisruptionBudget>,
    ) -> kube::Result<Option<Rejection>> {
        let (client, name) = (&self.client, PodName::of_pod(pod));
        let blocking = budget::blocking_budgets(pod, budgets);

        let (message, relief) = if let Some(budget) = lacks_node {
            let message =
                format!("no other node can run {name}, whose replacement is required by {budget}");
            (message, Relief::Person)
        } else if budget::is_rejected(pod, &blocking)
            && let Some(message) = describe_blocking_budgets(pod, budgets)
            && !self.is_resolved_by_surge(pod, &blocking).await?
        {
            (message, Relief::of(pod, &blocking))
        } else {
            return Ok(None);
        };

        // Rook's PDB for its monitors has no owner, but their Deployments have one.
        let has_operator = |deployment: Deployment| has_custom_owner(&deployment.metadata);
        let (message, relief) = match relief {
            Relief::Person if deployment_of(client, pod).await?.is_some_and(has_operator) => {
                (format!("{message}, {OPERATOR_NOTE}"), Relief::Operator)
            }
            Relief::Person => (
                format!("{message}, so add a replica or relax the PodDisruptionBudget"),
                relief,
            ),
            Relief::Operator | Relief::Recovery => (message, relief),
        };

        Ok(Some(Rejection {
            message,
            relief,
            owner_kind: controller_of(pod).map(|owner| owner.kind.clone()),
        }))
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
        rejected: &[&Pod],
        budgets: &[DisruptionBudget],
    ) -> kube::Result<Option<String>> {
        let Some(failure) = &self.rules.recent_failure else {
            return Ok(None);
        };

        // Only another attempt shows whether an operator changes its own PDB.
        let cause = rejected
            .iter()
            .filter(|pod| !budgets.iter().any(|budget| budget.has_operator_for(pod)))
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

    /// Returns the pods whose PDB requires a replacement that no other node can run, each with that PDB.
    async fn irreplaceable_pods<'b>(
        &self,
        pods: &[&Pod],
        budgets: &'b [DisruptionBudget],
    ) -> kube::Result<BTreeMap<PodName, &'b DisruptionBudget>> {
        let mut irreplaceable = BTreeMap::new();
        for budget in budgets {
            let mut local = budget.pods_to_replace(pods);
            let pinned = placement::pinned_pods(&self.client, &self.node, &local).await?;
            local.retain(|pod| pinned.contains(&PodName::of_pod(pod)));

            if budget.lacks_room_for(&local) {
                irreplaceable.extend(pinned.into_iter().map(|name| (name, budget)));
            }
        }
        Ok(irreplaceable)
    }
}
