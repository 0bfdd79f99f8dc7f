//! The planner decides which nodes are updated next, and the next step of each update in progress.
//! The planner is a pure function that receives the current time as an argument.
//!
//! docs/development/updates.md describes the phases and the effects of restarts.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api_patch;
mod canary;
mod context;
mod due;
mod input;
pub mod node_status;
mod phases;
mod plan;
mod report;
mod start;

use std::collections::BTreeMap;

use jiff::Timestamp;
use updates_api::api::{Reason, UpdateManagerSpec};
use updates_api::{NodeCordon, WaitReason};

pub use self::api_patch::{bans_patch, spec_patch};
use self::context::PlanContext;
use self::due::filter;
use self::input::outage;
pub use self::input::quorum_hold::{EtcdState, EtcdVoter};
pub use self::input::{
    AlertState, JobObservation, JobState, NodeInput, OperationState, PlanInput, REQUEST_TTL,
};
pub use self::plan::{Ban, NextStep, PlanAction, UpdatePlan};
pub use self::report::assessment::assess_nodes;
pub use self::report::{overview, simulation};
pub use self::start::estimate::estimate_duration;
use self::start::scheduler;

/// Returns the next step for every node. The planner keeps no state. Call this function again after
/// applying the plan to get the following steps.
pub fn plan_updates<'a>(input: &PlanInput<'a>, now: Timestamp) -> UpdatePlan<'a> {
    let empty = UpdateManagerSpec::default();
    let spec = input.spec.unwrap_or(&empty);
    let canary = canary::results::with_failures(input, now);
    let rules = filter::UpdateFilter::new(spec, input, &canary, now);

    let nodes: BTreeMap<_, _> = input.nodes.iter().map(|n| (n.name(), n)).collect();
    let slots = input
        .locks
        .iter()
        .filter(|lock| nodes.get(lock.node).is_some_and(|n| n.uid == lock.uid))
        .map(|lock| (lock.node, lock.slot))
        .collect();
    let ctx = PlanContext {
        input,
        spec,
        rules: &rules,
        canary: &canary,
        nodes,
        slots,
        outages: outage::Outages::new(input, now),
        now,
    };

    let mut decision = UpdatePlan {
        unlock: phases::orphaned_slots(&ctx),
        ban: canary::experiment::due_ban(&ctx),
        outages: ctx.outages.describe(),
        ..UpdatePlan::default()
    };
    let mut slots = ctx.free_slots();

    // Only one server at a time may enter a disruptive phase, even if several servers have a
    // transaction.
    let mut server = input
        .nodes
        .iter()
        .find(|node| node.server && node.transaction().is_some_and(|t| t.phase.disrupts()))
        .map(NodeInput::name);

    let mut in_progress = BTreeMap::new();
    for node in input.nodes {
        let Some(transaction) = node.transaction() else {
            // A cordon without a transaction means that the NodeUpdate was deleted during an
            // update.
            if node.cordon == NodeCordon::Ours {
                in_progress.insert(node.name(), NextStep::Act(PlanAction::Uncordon));
            }
            continue;
        };

        let mut next = phases::next(node, transaction, &ctx, &mut slots);

        if node.server
            && matches!(&next, NextStep::Act(PlanAction::SetTransaction(to)) if to.phase.disrupts())
        {
            let first = *server.get_or_insert(node.name());
            if first != node.name() {
                next = NextStep::Wait(WaitReason::for_reason(Reason::ClusterUnhealthy));
            }
        }

        in_progress.insert(node.name(), next);
    }

    // No update starts while a ban is pending, because the spec does not contain the ban yet.
    let starts = decision.ban.is_none();
    let results = canary::results::with_completions(&ctx, &mut in_progress);
    let queue = scheduler::schedule_updates(&ctx, &in_progress, starts, &mut slots);

    decision.standings = queue.standings;
    decision.standings.canary = results;
    decision.awaiting_drain = queue.awaiting_drain;
    decision.nodes = input
        .nodes
        .iter()
        .zip(queue.nodes)
        .map(|(node, next)| (node.name(), next))
        .collect();

    let is_idle = |node: &NodeInput<'_>| node.transaction().is_none() || node.is_broken();
    if input.nodes.iter().all(is_idle) {
        let steps = input.nodes.iter().zip(&decision.nodes);
        let waiting = steps.filter(|(_, (_, next))| {
            !matches!(
                next,
                NextStep::UpToDate | NextStep::Act(PlanAction::Start { .. })
            )
        });
        let halt = ctx
            .outages
            .halt
            .map(|halt| (Reason::ClusterUnhealthy, halt.to_owned()));
        decision.holds = waiting
            .filter_map(|(node, _)| {
                Some((
                    node.name(),
                    halt.clone().or_else(|| ctx.cluster_hold(node))?,
                ))
            })
            .collect();
    }
    decision
}

#[cfg(test)]
#[expect(clippy::large_stack_arrays, reason = "a few hosts exceed the limit")]
mod tests;
