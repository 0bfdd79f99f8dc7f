//! Limits that node groups and topology domains (racks, zones) place on concurrent updates.

use std::collections::BTreeSet;

use crate::context::PlanContext;
use crate::input::NodeInput;
use crate::input::outage::is_set_aside;

/// Remaining capacity for updates in each node group and topology domain.
pub(super) struct GroupBudget<'i> {
    /// Indexes of the waves of node groups that have an update in progress. Nodes in other waves
    /// wait.
    waves: BTreeSet<usize>,
    /// True if a node earlier in the queue waits for another wave to finish. No further update
    /// starts in that case, because the running wave might otherwise never finish.
    is_closed: bool,
    /// Number of nodes that may still start an update in each node group, by group index. `None`
    /// means unlimited.
    free: Vec<Option<usize>>,
    /// Topology domains with a node that is updating or not ready, as the index of the topology key
    /// and the label value.
    domains: BTreeSet<(usize, &'i str)>,
}

impl<'i> GroupBudget<'i> {
    /// Computes the remaining capacity for updates in each node group and topology domain. `busy`
    /// returns true for nodes with an update in progress.
    pub(super) fn new<'a: 'i>(
        ctx: &PlanContext<'a, 'i>,
        busy: impl Fn(&NodeInput<'_>) -> bool,
    ) -> Self {
        let groups = &ctx.spec.groups;
        // Each entry holds the total and the unavailable number of nodes in a group.
        let mut counts = vec![(0, 0); groups.iter().count()];
        let mut budget = Self {
            waves: BTreeSet::new(),
            is_closed: false,
            free: Vec::new(),
            domains: BTreeSet::new(),
        };

        for node in ctx.input.nodes {
            let is_unavailable =
                (busy(node) || !node.is_available(ctx.now)) && !is_set_aside(node, ctx.now);
            let index = groups.position_of(node.node.labels);
            if let Some((nodes, unavailable)) = counts.get_mut(index) {
                *nodes += 1;
                *unavailable += usize::from(is_unavailable);
            }

            if is_unavailable {
                budget.domains.extend(domains_of(node, ctx));
            }

            // A broken node does not keep its wave active. Such a node blocks later groups until
            // the node is set aside.
            let updates = node
                .transaction()
                .filter(|t| t.plan.is_none() && t.request.is_none() && !t.is_broken());
            if updates.is_some() {
                budget.waves.insert(ctx.rules.node_scope(node).group.wave);
            }
        }

        let free = groups
            .iter()
            .zip(counts)
            .map(|((group, _), (nodes, unavailable))| {
                let allowed = group.max_unavailable?.count_of(nodes);
                Some(allowed.saturating_sub(unavailable))
            });
        budget.free = free.collect();
        budget
    }

    /// Returns true if a topology domain, a group limit or another wave prevents a node from
    /// starting an update. `is_update` is false for upgrade Plans
    /// and requests, which ignore the order of the waves.
    pub(super) fn holds(
        &self,
        node: &NodeInput<'i>,
        is_update: bool,
        ctx: &PlanContext<'_, 'i>,
    ) -> bool {
        if domains_of(node, ctx).any(|domain| self.domains.contains(&domain)) {
            return true;
        }
        let wave = ctx.rules.node_scope(node).group.wave;
        let index = ctx.spec.groups.position_of(node.node.labels);
        let is_full = self.free.get(index) == Some(&Some(0));
        let other_wave = is_update && (self.is_closed || self.is_other_wave(wave));
        is_full || other_wave
    }

    fn is_other_wave(&self, wave: usize) -> bool {
        self.waves.iter().any(|busy| *busy != wave)
    }

    /// Records that a queued node did not start. If the node waits for another wave, no further
    /// update starts in this pass.
    pub(super) fn pass_over(
        &mut self,
        node: &NodeInput<'i>,
        is_update: bool,
        ctx: &PlanContext<'_, 'i>,
    ) {
        let wave = ctx.rules.node_scope(node).group.wave;
        self.is_closed |= is_update && self.is_other_wave(wave);
    }

    /// Consumes the group and topology capacity for a node that starts an update.
    pub(super) fn take(
        &mut self,
        node: &NodeInput<'i>,
        is_update: bool,
        ctx: &PlanContext<'_, 'i>,
    ) {
        self.domains.extend(domains_of(node, ctx));
        if is_update {
            self.waves.insert(ctx.rules.node_scope(node).group.wave);
        }
        let index = ctx.spec.groups.position_of(node.node.labels);
        if let Some(Some(free)) = self.free.get_mut(index) {
            *free = free.saturating_sub(1);
        }
    }
}

/// Returns the topology domains (racks, zones) of a node.
fn domains_of<'i>(
    node: &NodeInput<'i>,
    ctx: &PlanContext<'_, '_>,
) -> impl Iterator<Item = (usize, &'i str)> {
    let keys = ctx.spec.rollout.topology_keys.iter().enumerate();
    let labels = node.node.labels;
    keys.filter_map(|(index, key)| Some((index, labels.get(key.as_str())?.as_str())))
}
