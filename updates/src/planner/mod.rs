//! The planner: who is updated next, and what is done next to those that are being updated. Pure:
//! the time is an argument.
//!
//! docs/development/updates.md has the phases, and what restarts lead to.

mod api_patch;
mod backoff;
mod context;
mod download;
mod eligibility;
mod estimate;
mod filter;
mod group_budget;
mod group_observation;
mod group_rules;
mod input;
mod phases;
mod plan;
mod quorum_hold;
mod scheduler;
pub mod simulation;
mod stage_gate;

use std::collections::BTreeMap;

use jiff::Timestamp;

pub use self::api_patch::{bans_patch, oldest_ban, spec_patch, unban_patch};
use self::context::PlanContext;
pub use self::estimate::estimate_duration;
pub use self::input::{
    AlertState, DrainObservation, JobObservation, JobState, NodeCordon, NodeInput, PlanInput,
    PodBlocker, SlotLease,
};
pub use self::plan::{CrashAttribution, NextStep, PlanAction, UpdatePlan, WaitReason};
pub use self::quorum_hold::{EtcdState, EtcdVoter};
pub use self::stage_gate::FailedStage;
use crate::api::{Phase, Reason, UpdateManagerSpec};

/// True if a node in this phase is, or may be, missing something that the cluster needs of it.
fn is_down(phase: Phase) -> bool {
    matches!(
        phase,
        Phase::ReleasingVip
            | Phase::PreparingDrain
            | Phase::Draining
            | Phase::Installing
            | Phase::Rebooting
    )
}

/// Plans what is to be done now. Asked again after that, it says what comes then; it remembers
/// nothing.
pub fn plan_updates<'a>(input: &PlanInput<'a>, now: Timestamp) -> UpdatePlan<'a> {
    let empty = UpdateManagerSpec::default();
    let spec = input.spec.unwrap_or(&empty);
    let rules = filter::UpdateFilter::new(spec, input.holds, input.standings, now);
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
        nodes,
        slots,
        now,
    };

    let mut decision = UpdatePlan {
        unlock: phases::orphaned_slots(&ctx),
        ..UpdatePlan::default()
    };
    let mut slots = ctx.free_slots();
    // of servers one at a time goes further down, whatever has come about
    let mut server = input
        .nodes
        .iter()
        .find(|node| node.server && node.transaction().is_some_and(|t| is_down(t.phase)))
        .map(NodeInput::name);
    let mut under_way = BTreeMap::new();
    for node in input.nodes {
        let Some(transaction) = node.transaction() else {
            // its NodeUpdate was deleted in the middle
            if node.cordon == NodeCordon::Ours {
                under_way.insert(node.name(), NextStep::Act(PlanAction::Uncordon));
            }
            continue;
        };
        let (mut next, attribution) = phases::next(node, transaction, &ctx, &mut slots);
        decision.attribution = decision.attribution.or(attribution);
        if node.server
            && matches!(&next, NextStep::Act(PlanAction::SetTransaction(to)) if is_down(to.phase))
        {
            let first = *server.get_or_insert(node.name());
            if first != node.name() {
                next = NextStep::Wait(WaitReason::for_reason(Reason::TooManyUnavailable));
            }
        }
        under_way.insert(node.name(), next);
    }
    decision.attribution = decision.attribution.or_else(|| phases::prune_holds(&ctx));
    // nothing starts on what is about to be banned
    let starts = decision.attribution.is_none();
    let queue = scheduler::schedule_updates(&ctx, &under_way, starts, &mut slots);
    decision.failed = queue.failed;
    decision.standings = queue.standings;
    decision.awaiting_drain = queue.awaiting_drain;
    decision.nodes = input
        .nodes
        .iter()
        .zip(queue.nodes)
        .map(|(node, next)| (node.name(), next))
        .collect();
    decision
}

#[cfg(test)]
mod tests;
