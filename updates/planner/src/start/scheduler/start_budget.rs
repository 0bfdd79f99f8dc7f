//! Chooses the candidates that start now, within the limits on concurrent updates.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::WaitReason;
use updates_api::api::{Reason, Work};

use super::candidate::{NodeTask, UpdateCandidate};
use super::group_budget::GroupBudget;
use crate::context::{FreeSlots, PlanContext};
use crate::input::NodeInput;
use crate::input::outage::is_set_aside;
use crate::plan::{NextStep, PlanAction};
use crate::start::gate::CanaryGate;

/// Remaining capacity for starting updates on more nodes, in addition to the updates in progress.
pub(super) struct StartBudget<'i> {
    /// Number of additional nodes that `maxUnavailable` allows to start an update.
    free: usize,
    /// True if no update can start because nodes that are `Broken` or not ready use up the rest of
    /// `maxUnavailable`.
    blocked_by_outage: bool,
    /// True if a server has an update in progress.
    server: bool,
    /// Number of rollbacks in progress. Nodes roll back a banned version one at a time.
    rollbacks: usize,
    /// Names of the upgrade Plans in progress, with one entry for each node that runs a Plan.
    plans: Vec<&'i str>,
    /// True if an upgrade Plan is due or in progress on a server. The Plans of agent nodes wait for
    /// the servers, and may depend on that order.
    server_plan: bool,
    /// Remaining capacity of the node groups and topology domains.
    groups: GroupBudget<'i>,
    canaries: CanaryGate<'i>,
}

impl<'i> StartBudget<'i> {
    pub(super) fn new<'a: 'i>(
        ctx: &PlanContext<'a, 'i>,
        in_progress: &BTreeMap<&'a str, NextStep>,
        canaries: CanaryGate<'i>,
    ) -> Self {
        let nodes = ctx.input.nodes;
        let counted = || nodes.iter().filter(|node| !is_set_aside(node, ctx.now));
        let busy = |node: &&NodeInput<'_>| {
            in_progress.contains_key(node.name()) || ctx.slots.contains_key(node.name())
        };

        let allowed = ctx.spec.max_unavailable.count_of(nodes.len());
        let unavailable = counted()
            .filter(|node| busy(node) || !node.is_available(ctx.now))
            .count();
        let updating = counted().filter(|node| busy(node) && !node.is_broken());

        Self {
            free: allowed.saturating_sub(unavailable),
            blocked_by_outage: updating.count() < allowed && unavailable >= allowed,
            server: counted().filter(busy).any(|node| node.server),
            rollbacks: counted()
                .filter_map(NodeInput::transaction)
                .filter(|t| t.work == Work::Rollback)
                .count(),
            plans: counted().filter_map(plan_of).collect(),
            server_plan: nodes
                .iter()
                .any(|node| node.runs_api() && (node.plan.is_some() || plan_of(node).is_some())),
            groups: GroupBudget::new(ctx, |node| busy(&node)),
            canaries,
        }
    }

    /// Returns true if the upgrade Plan of a candidate has reached its concurrency limit, or must
    /// wait for the servers.
    fn is_plan_held(&self, candidate: &UpdateCandidate<'_, '_>) -> bool {
        candidate.plan().is_some_and(|plan| {
            let running = self.plans.iter().filter(|name| **name == plan.run.name);
            u32::try_from(running.count()).unwrap_or(u32::MAX) >= plan.concurrency
                || self.server_plan && !candidate.node.runs_api()
        })
    }

    /// Returns the reason why node groups or topology domains prevent a candidate from starting
    /// now.
    fn group_hold(
        &self,
        candidate: &UpdateCandidate<'_, 'i>,
        ctx: &PlanContext<'_, 'i>,
    ) -> Option<Reason> {
        let is_update = candidate.task.is_none();
        self.groups.hold(candidate.node, is_update, ctx)
    }

    /// Chooses the candidate nodes that start an update, and returns the input index and the next
    /// step of each candidate. `candidates` must be sorted by priority.
    pub(super) fn schedule_starts<'a>(
        &mut self,
        candidates: &[UpdateCandidate<'a, 'i>],
        ctx: &PlanContext<'a, 'i>,
        slots: &mut FreeSlots,
    ) -> Vec<(usize, NextStep)> {
        // If the server that holds the VIP is next in the queue, another server starts instead, so
        // that the VIP moves only once.
        let substitute = candidates
            .iter()
            .enumerate()
            .filter(|(_, c)| c.node.server && !c.has_vip() && self.group_hold(c, ctx).is_none())
            .filter(|(_, c)| c.order_hold.is_none())
            .min_by_key(|(_, c)| c.awaits_download())
            .map(|(index, _)| index);

        let mut started = BTreeSet::new();
        let mut passed_over = None;
        let mut behind_canary = BTreeSet::new();
        for (index, candidate) in candidates.iter().enumerate() {
            if started.len() >= self.free {
                break;
            }
            if candidate.awaits_download() || candidate.order_hold.is_some() {
                continue;
            }

            let should_yield = candidate.has_vip()
                && !self.server
                && !matches!(candidate.task, Some(NodeTask::Undo(_)));
            let index = match substitute {
                Some(other) if should_yield && !started.contains(&other) => {
                    passed_over = Some(index);
                    other
                }
                _ => index,
            };
            let Some(candidate) = candidates.get(index).filter(|c| !c.awaits_download()) else {
                continue;
            };

            let is_recall = matches!(
                candidate.task,
                Some(NodeTask::Recall(_) | NodeTask::Undo(_))
            );
            if started.contains(&index)
                || (is_recall && self.rollbacks > 0)
                || (candidate.node.server && self.server)
                || self.is_plan_held(candidate)
                || self.group_hold(candidate, ctx).is_some()
            {
                self.groups
                    .pass_over(candidate.node, candidate.task.is_none(), ctx);
                continue;
            }
            if self.canaries.has_canary(candidate.versions(ctx)) {
                behind_canary.insert(index);
                continue;
            }

            self.canaries.start(candidate.versions(ctx));
            self.plans
                .extend(candidate.plan().map(|plan| plan.run.name.as_str()));
            self.server |= candidate.node.server;
            self.rollbacks += usize::from(is_recall);
            self.groups
                .take(candidate.node, candidate.task.is_none(), ctx);
            started.insert(index);
        }

        let mut next = Vec::with_capacity(candidates.len());
        for (index, candidate) in candidates.iter().enumerate() {
            let start = started.contains(&index).then(|| slots.acquire()).flatten();
            let next_step = if let Some(slot) = start {
                NextStep::Act(PlanAction::Start {
                    slot,
                    transaction: Box::new(candidate.transaction(ctx)),
                })
            } else if let Some(step) = &candidate.download_step {
                step.clone()
            } else if self.blocked_by_outage {
                let until = ctx.outages.next_change();
                NextStep::Wait(WaitReason::until(Reason::ClusterUnhealthy, until))
            } else {
                let reason = match () {
                    () if passed_over == Some(index) => Reason::Queued,
                    () if behind_canary.contains(&index) => Reason::WaitingForCanary,
                    () => self
                        .group_hold(candidate, ctx)
                        .or_else(|| candidate.order_hold.clone())
                        .unwrap_or(Reason::Queued),
                };
                NextStep::Wait(WaitReason::for_reason(reason))
            };

            next.push((candidate.at, next_step));
        }
        next
    }
}

fn plan_of<'a>(node: &NodeInput<'a>) -> Option<&'a str> {
    Some(node.transaction()?.plan.as_ref()?.name.as_str())
}
