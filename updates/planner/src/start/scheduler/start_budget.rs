//! Chooses the candidates that start now, within the limits on concurrent updates.

use std::collections::BTreeSet;

use updates_api::api::{Reason, Work};

use super::candidate::UpdateCandidate;
use super::group_budget::GroupBudget;
use crate::context::{FreeSlots, PlanContext};
use crate::input::NodeInput;
use crate::input::outage::is_set_aside;
use crate::plan::{NextStep, PlanAction};
use crate::start::canary_order::CanaryOrder;
use crate::start::goal::{Goal, NodeTask};
use crate::steps::start_clock;
use crate::wait::Wait;

/// Remaining capacity for starting updates on more nodes, in addition to the updates in progress.
pub(super) struct StartBudget<'i> {
    /// Number of additional nodes that `maxUnavailable` allows to start an update.
    free: usize,
    /// True if no update can start because nodes that are `Broken` or not ready use up the rest of
    /// `maxUnavailable`.
    blocked_by_outage: bool,
    /// A node that is in maintenance, or else one that is unavailable.
    busy: Option<&'i str>,
    /// True if a server has an update in progress.
    server: bool,
    /// Number of rollbacks in progress. Nodes roll back one at a time.
    rollbacks: usize,
    /// Names of the upgrade Plans in progress, with one entry for each node that runs a Plan.
    plans: Vec<&'i str>,
    /// True if an upgrade Plan is due or in progress on a server. The Plans of agent nodes wait for
    /// the servers, and may depend on that order.
    server_plan: bool,
    /// Remaining capacity of the node groups and topology domains.
    groups: GroupBudget<'i>,
    pub(super) canaries: CanaryOrder<'i>,
}

impl<'i> StartBudget<'i> {
    pub(super) fn new(
        ctx: &PlanContext<'i, 'i>,
        goals: &[Goal<'i>],
        canaries: CanaryOrder<'i>,
    ) -> Self {
        let nodes = ctx.input.nodes;
        let in_progress: BTreeSet<_> = goals
            .iter()
            .filter(|goal| goal.step.is_some())
            .map(|goal| goal.node.name())
            .collect();
        let counted = || nodes.iter().filter(|node| !is_set_aside(node, ctx.now));
        let busy = |node: &&NodeInput<'_>| {
            in_progress.contains(node.name()) || ctx.slots.contains_key(node.name())
        };

        let allowed = ctx.spec.max_unavailable.count_of(nodes.len());
        let unavailable = counted()
            .filter(|node| busy(node) || !node.is_available(ctx.now))
            .count();
        let updating = counted().filter(|node| busy(node) && !node.is_broken());

        Self {
            free: allowed.saturating_sub(unavailable),
            blocked_by_outage: updating.count() < allowed && unavailable >= allowed,
            busy: counted()
                .find(busy)
                .map(NodeInput::name)
                .or(ctx.outages.first_node()),
            server: counted().filter(busy).any(|node| node.server),
            rollbacks: counted()
                .filter_map(NodeInput::transaction)
                .filter(|t| t.work == Work::Rollback && !t.is_broken())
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
    fn is_plan_held(&self, candidate: &UpdateCandidate<'_>) -> bool {
        candidate.plan().is_some_and(|plan| {
            let running = self.plans.iter().filter(|name| **name == plan.run.name);
            u32::try_from(running.count()).unwrap_or(u32::MAX) >= plan.concurrency
                || self.server_plan && !candidate.node.runs_api()
        })
    }

    /// Returns true if node groups or topology domains prevent a candidate from starting now.
    fn is_group_held(&self, candidate: &UpdateCandidate<'i>) -> bool {
        self.groups
            .holds(candidate.node, candidate.task.is_none(), candidate.ctx)
    }

    /// Chooses the candidate nodes that start an update, and returns the input index and the next
    /// step of each candidate. `candidates` must be sorted by priority.
    pub(super) fn schedule_starts(
        &mut self,
        candidates: &[UpdateCandidate<'i>],
        ctx: &PlanContext<'i, 'i>,
        slots: &mut FreeSlots,
    ) -> Vec<(usize, NextStep)> {
        let substitute = candidates
            .iter()
            .enumerate()
            .filter(|(_, c)| c.may_replace_vip_holder() && !self.is_group_held(c))
            .min_by_key(|(_, c)| c.awaits_download())
            .map(|(index, _)| index);

        let mut started = BTreeSet::new();
        let mut passed_over = None;
        let mut behind_canary = BTreeSet::new();
        for (index, candidate) in candidates.iter().enumerate() {
            // An unfit node is unavailable already.
            let needs_room = !candidate.is_unfit();
            if needs_room && started.len() >= self.free {
                continue;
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
                || needs_room
                    && (candidate.node.server && self.server || self.is_group_held(candidate))
                || self.is_plan_held(candidate)
            {
                self.groups
                    .pass_over(candidate.node, candidate.task.is_none(), ctx);
                continue;
            }
            if self.canaries.has_canary(candidate.versions()) {
                behind_canary.insert(index);
                continue;
            }

            self.canaries.start(candidate.versions());
            self.plans
                .extend(candidate.plan().map(|plan| plan.run.name.as_str()));
            self.server |= candidate.node.server;
            self.rollbacks += usize::from(is_recall);
            self.groups
                .take(candidate.node, candidate.task.is_none(), ctx);
            started.insert(index);
        }

        // If no node is busy, the nodes wait for one that starts now, or that still downloads.
        let first = started.first().and_then(|index| candidates.get(*index));
        let downloading = candidates.iter().find(|c| c.awaits_download());
        let name = |candidate: &UpdateCandidate<'i>| candidate.goal.node.name();
        let ahead = first.map(name).or(self.busy).or(downloading.map(name));

        let mut next = Vec::with_capacity(candidates.len());
        for (index, candidate) in candidates.iter().enumerate() {
            let start = started.contains(&index).then(|| slots.acquire()).flatten();
            let next_step = if let Some(slot) = start {
                NextStep::Act(PlanAction::Start {
                    slot,
                    transaction: Box::new(start_clock(
                        candidate.node,
                        candidate.transaction(),
                        ctx,
                    )),
                })
            } else if let Some(step) = &candidate.download_step {
                step.clone()
            } else {
                let after = |reason| Wait::after(reason, ahead.unwrap_or(name(candidate)));
                NextStep::Wait(match (ctx.outages.next_change(), &candidate.order_hold) {
                    (Some(at), _) if self.blocked_by_outage => {
                        Wait::until(Reason::ClusterUnhealthy, at)
                    }
                    _ if self.blocked_by_outage => after(Reason::ClusterUnhealthy),
                    _ if passed_over == Some(index) => after(Reason::Queued),
                    _ if behind_canary.contains(&index) => after(Reason::WaitingForCanary),
                    (_, Some(wait)) if !self.is_group_held(candidate) => wait.clone(),
                    _ => after(Reason::Queued),
                })
            };

            next.push((candidate.at, next_step));
        }
        next
    }
}

fn plan_of<'a>(node: &NodeInput<'a>) -> Option<&'a str> {
    Some(node.transaction()?.plan.as_ref()?.name.as_str())
}
