//! The progress of a drain, and the messages that explain a wait or a refusal.

use std::time::Duration;

use config::shorten_list;
use k8s_openapi::api::core::v1::Pod;
use system::{Error, Result};

use super::budget::{DisruptionBudget, Relief};
use super::pod_filter::{DrainBlocker, DrainPlan, PodName, SkipReason};
use super::{budget, jobs};

/// The maximum number of pods that an error or progress message of a drain lists.
pub(super) const MAX_LISTED_PODS: usize = 5;
/// Follows the name of a PDB that protects the data of an operator, and that a person should not edit.
pub(super) const OPERATOR_NOTE: &str =
    "which an operator manages (see docs/guides/setup/recipes.md)";

/// The progress of a node drain after one round of evictions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainProgress {
    pub skipped: Vec<(PodName, SkipReason)>,
    /// One message for each pod whose eviction is blocked by a `PodDisruptionBudget`.
    pub budget_blocked: Vec<String>,
    /// Messages for the conditions other than a `PodDisruptionBudget` that the drain waits for,
    /// such as terminating pods or an unavailable API.
    pub awaited: Vec<String>,
    /// True if this round has evicted no pod because a Job is running.
    pub awaits_jobs: bool,
    /// One message for each running Job that this round interrupted.
    pub evicted_jobs: Vec<String>,
    /// One message for each pod that is evicted without a ready replacement, although the replacement
    /// was meant to start first. Only one round reports each pod.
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

    pub(super) fn timeout_error(&self, node: &str, timeout: Duration) -> Error {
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
            "add replicas to the workload, or wait until its pods are ready, then run the command \
             again",
        )
    }
}

/// Returns one message for each Job that has a running pod among `pods`.
pub(super) fn describe_jobs(pods: &[&Pod]) -> Vec<String> {
    jobs::running_jobs(pods)
        .iter()
        .map(|job| format!("{job} is still running"))
        .collect()
}

pub(super) fn refuse_blocked(node: &str, plan: &DrainPlan<'_>) -> Result<()> {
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
pub(super) fn describe_blocking_budgets(pod: &Pod, budgets: &[DisruptionBudget]) -> Option<String> {
    let name = PodName::of_pod(pod);
    let blocking = budget::blocking_budgets(pod, budgets);
    match &blocking.iter().map(ToString::to_string).collect::<Vec<_>>()[..] {
        [] => None,
        [one] if Relief::of(pod, &blocking) == Relief::Operator => Some(format!(
            "eviction of {name} is blocked by {one}, {OPERATOR_NOTE}"
        )),
        [one] => Some(format!("eviction of {name} is blocked by {one}")),
        many => Some(format!(
            "eviction of {name} is blocked because multiple PodDisruptionBudgets select the pod: \
             {}",
            many.join(", ")
        )),
    }
}
