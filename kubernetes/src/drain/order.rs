//! Decides in which order the pods leave a node. This module does no I/O.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;

use super::pod_filter::PodName;

/// The stages of a drain. A stage starts when the API has accepted the evictions of the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Blocked,
    Movable,
    /// This stage starts an outage, so the pods of the earlier stages must also have terminated.
    Pinned,
    Last,
}

/// The pods that do not leave together with the movable pods.
#[derive(Debug, Default)]
pub(super) struct EvictionOrder {
    /// The pods whose eviction is blocked, or will be blocked by the eviction of other pods.
    pub(super) blocked: BTreeSet<PodName>,
    /// The pods that no other node can run.
    pub(super) pinned: BTreeSet<PodName>,
    /// The pods whose eviction may be blocked only until the other pods have left.
    pub(super) waiting: BTreeSet<PodName>,
    /// The pods that leave after all others.
    pub(super) last: BTreeSet<PodName>,
}

impl EvictionOrder {
    fn stage(&self, pod: &Pod) -> Stage {
        let name = PodName::of_pod(pod);
        if self.last.contains(&name) {
            Stage::Last
        } else if self.blocked.contains(&name) {
            Stage::Blocked
        } else if self.pinned.contains(&name) || self.waiting.contains(&name) {
            Stage::Pinned
        } else {
            Stage::Movable
        }
    }

    /// Returns true if `pod` leaves before the pods that no other node can run.
    pub(super) fn leaves_early(&self, pod: &Pod) -> bool {
        self.stage(pod) < Stage::Pinned
    }

    pub(super) fn starts_outage(&self, pod: &Pod) -> bool {
        self.pinned.contains(&PodName::of_pod(pod))
    }

    /// Returns the `pods` whose eviction is next. A blocked pod receives real eviction requests,
    /// because some operators move a pod only after their webhook has seen such a request.
    pub(super) fn next_batch<'p>(&self, pods: &[&'p Pod], terminating: &[&Pod]) -> Vec<&'p Pod> {
        let is_leaving = |pod: &&Pod| self.leaves_early(pod);
        let current = match pods.iter().map(|pod| self.stage(pod)).min() {
            Some(Stage::Pinned) if terminating.iter().any(is_leaving) => Stage::Movable,
            // The controller that evicts itself would not see an outage without an end.
            Some(Stage::Last) if terminating.iter().any(|pod| self.starts_outage(pod)) => {
                Stage::Pinned
            }
            Some(stage) => stage,
            None => return Vec::new(),
        };

        let is_due = |pod: &&Pod| {
            self.stage(pod) == current
                || current == Stage::Movable && self.waiting.contains(&PodName::of_pod(pod))
        };
        pods.iter().copied().filter(is_due).collect()
    }
}
