//! Decides which nodes must let another node go first.

use std::collections::{BTreeSet, HashMap, HashSet};

use crate::input::rank::Rank;
use updates_api::api::{Reason, Version};

use crate::context::PlanContext;
use crate::input::NodeInput;
use crate::input::outage::is_set_aside;
use crate::input::versions;
use crate::wait::Wait;

/// The order of the nodes for each version, during one pass of the planner.
pub(crate) struct CanaryOrder<'i> {
    proven: &'i BTreeSet<Version>,
    /// The node with the lowest rank among those that are installing each version or are able to.
    first: HashMap<Version, (Rank, &'i str)>,
    started: HashSet<Version>,
    /// True if a node holds a slot without a transaction. The watch may not have delivered the
    /// transaction yet, so that node may have started any version.
    has_unknown_start: bool,
}

impl<'i> CanaryOrder<'i> {
    pub(crate) fn new(ctx: &PlanContext<'i, 'i>) -> Self {
        let mut gate = Self {
            proven: &ctx.diagnosis.proven,
            first: HashMap::new(),
            started: HashSet::new(),
            has_unknown_start: false,
        };

        for node in ctx
            .input
            .nodes
            .iter()
            .filter(|node| !is_set_aside(node, ctx.now))
        {
            let Some(t) = node.transaction() else {
                gate.has_unknown_start |= ctx.slots.contains_key(node.name());
                continue;
            };

            // A broken node can stay broken, so the node hands over its role as the canary after a
            // release, or if the versions are not at fault.
            let has_failed = t.is_broken()
                || t.failure
                    .as_ref()
                    .is_some_and(|failure| failure.reason.is_harmful());
            let is_released = has_failed
                && !versions::of_transaction(t).any(|version| ctx.rules.is_suspect(&version));
            let has_withdrawn = t.failure.as_ref().is_some_and(|failure| {
                matches!(
                    failure.reason,
                    Reason::HostProblem | Reason::PackageManagerLocked
                ) || !t.host_modified() && !t.rebooted()
            });
            if !is_released && !has_withdrawn {
                gate.start(versions::of_transaction(t));
            }
            if t.failure.is_none() && !t.is_broken() {
                gate.enqueue(node, versions::of_transaction(t));
            }
        }
        gate
    }

    /// Records that `node` is able to install `versions`, so that nodes of a higher rank wait.
    pub(crate) fn enqueue(
        &mut self,
        node: &NodeInput<'i>,
        versions: impl Iterator<Item = Version>,
    ) {
        let own = (Rank::of(node), node.name());
        for version in versions {
            let first = self.first.entry(version).or_insert(own);
            *first = own.min(*first);
        }
    }

    /// Returns the wait of `node` if it must leave one of `versions` to a node of an earlier stage, or
    /// to an agent node as the canary.
    pub(crate) fn order_hold(
        &self,
        node: &NodeInput<'_>,
        mut versions: impl Iterator<Item = Version>,
    ) -> Option<Wait> {
        let rank = Rank::of(node);
        versions.find_map(|version| {
            let (first, name) = *self.first.get(&version)?;
            let is_unproven = first < rank && !self.proven.contains(&version);
            (first.stage < rank.stage || is_unproven)
                .then(|| Wait::after(Reason::WaitingForCanary, name))
        })
    }

    pub(crate) fn has_canary(&self, versions: impl Iterator<Item = Version>) -> bool {
        versions
            .filter(|version| !self.proven.contains(version))
            .any(|version| self.has_unknown_start || self.started.contains(&version))
    }

    pub(crate) fn start(&mut self, versions: impl Iterator<Item = Version>) {
        self.started.extend(versions);
    }
}
