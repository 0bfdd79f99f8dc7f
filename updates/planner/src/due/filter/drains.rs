//! Finds the nodes whose drain must wait.

use std::collections::HashMap;

use jiff::Timestamp;
use updates_api::api::UpdateManagerSpec;

use crate::due::permission::Permission;
use crate::input::drain_pause::DrainPause;
use crate::input::{NodeInput, PlanInput};

pub(crate) struct DrainHolds<'a> {
    /// The earliest deadline of the workloads that have protected pods on a node, by node name.
    workloads: HashMap<&'a str, Timestamp>,
    /// The earliest deadline of the resources, which concern all nodes.
    resources: Option<Timestamp>,
    pause: Option<&'a DrainPause>,
    ignores_budgets: bool,
    now: Timestamp,
}

impl<'a> DrainHolds<'a> {
    pub(super) fn new(spec: &UpdateManagerSpec, input: &PlanInput<'a>, now: Timestamp) -> Self {
        let nodes = input.nodes;
        let all = || {
            nodes
                .iter()
                .filter_map(|node| Some(&node.spec()?.disrupted))
        };

        let mut workloads = HashMap::new();
        for wait in all().flat_map(updates_api::Disrupted::workload_waits) {
            for node in &wait.nodes {
                let deadline = workloads.entry(node.as_str()).or_insert(wait.deadline.0);
                *deadline = wait.deadline.0.min(*deadline);
            }
        }

        Self {
            workloads,
            resources: all()
                .filter_map(|d| Some(d.resource_wait()?.deadline.0))
                .min(),
            pause: input.drain_pause,
            ignores_budgets: spec.drain.force_reboot || spec.drain.disable_eviction,
            now,
        }
    }

    fn deadline(&self, node: &NodeInput<'_>) -> Option<Timestamp> {
        let of_workloads = self.workloads.get(node.name()).copied();
        of_workloads.into_iter().chain(self.resources).min()
    }

    /// Returns the time until which the whole update of a node waits if it needs a drain. Most
    /// recoveries take seconds, and must not split an update.
    pub(crate) fn short_wait(&self, node: &NodeInput<'_>) -> Option<Timestamp> {
        self.deadline(node).filter(|deadline| self.now < *deadline)
    }

    pub(crate) fn is_overdue(&self, node: &NodeInput<'_>) -> bool {
        !self.ignores_budgets && self.deadline(node).is_some_and(|at| at <= self.now)
    }

    pub(crate) fn is_paused(&self, node: &NodeInput<'_>) -> bool {
        node.is_drain_paused(self.pause)
    }

    /// Returns true if an idle node waits for the end of a pause, or for a recovery that is overdue.
    pub(super) fn is_blocked(&self, node: &NodeInput<'_>) -> bool {
        node.transaction().is_none() && (self.is_paused(node) || self.is_overdue(node))
    }

    /// Returns the refusal for all updates that would drain a node: during a pause, because of an overdue
    /// recovery, or during the backoff after a blocked drain. A request ends only the backoff.
    pub(super) fn refusal(
        &self,
        node: &NodeInput<'_>,
        has_requested_fix: bool,
    ) -> Option<Permission> {
        if self.is_blocked(node) {
            return Some(if self.is_paused(node) {
                Permission::DrainPaused
            } else {
                Permission::DrainPostponed(None)
            });
        }

        let retry = node.blocked_drain()?;
        let applies = self.now < retry.not_before.0
            && node.transaction().is_none()
            && !has_requested_fix
            && node.run_requested.is_none_or(|at| at <= retry.failure.at.0);
        applies.then_some(Permission::DrainPostponed(Some(retry.not_before.0)))
    }
}
