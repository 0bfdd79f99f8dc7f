//! The planner decides which nodes are updated next, and the next step of each update in progress.
//! The planner is a pure function that receives the current time as an argument.
//!
//! docs/reference/updates.md describes the rules and the phases.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod api_patch;
mod context;
mod diagnosis;
mod due;
mod input;
pub mod node_status;
mod plan;
mod report;
mod start;
mod steps;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::WaitReason;
use updates_api::api::{DiagnosisStatus, Reason, UpdateManagerSpec};

pub use self::api_patch::spec_patch;
use self::context::PlanContext;
use self::due::filter::UpdateFilter;
pub use self::input::quorum_hold::{EtcdState, EtcdVoter};
pub use self::input::{
    AlertState, JobObservation, JobState, NodeInput, OperationState, PlanInput, REQUEST_TTL,
};
pub use self::plan::{NextStep, PlanAction, UpdatePlan, WatchStep};
pub use self::report::assessment::assess_nodes;
pub use self::report::overdue::track_exposures;
pub use self::report::{overview, simulation};
pub use self::start::estimate::estimate_duration;
use self::start::scheduler;

/// Returns the next step for every node. The planner keeps no state. Call this function again after
/// applying the plan to get the following steps.
pub fn plan_updates<'a>(input: &PlanInput<'a>, now: Timestamp) -> UpdatePlan<'a> {
    let default = UpdateManagerSpec::default();
    let spec = input.spec.unwrap_or(&default);

    // What is known about each version?
    let diagnosis = diagnosis::diagnose(input, &BTreeSet::new(), now);

    // What is due on each node?
    let rules = UpdateFilter::new(spec, input, &diagnosis, now);
    let ctx = PlanContext::new(input, &rules, &diagnosis);

    // What is the next step of each transaction? These nodes have the first claim to a slot.
    let mut slots = ctx.free_slots();
    let mut in_progress = steps::next_steps(&ctx, &mut slots);
    let results = store_evidence_first(&ctx, &mut in_progress);

    // Which other nodes may start?
    let mut queue = scheduler::schedule_updates(&ctx, &in_progress, &mut slots);
    queue.rollout_statuses.diagnosis = results;

    // What do the nodes show that serve again?
    let watches = input
        .nodes
        .iter()
        .filter_map(|node| Some((node.name(), watch::next_step(node, &ctx)?)))
        .collect();

    // What is the user told? `assess_nodes` continues from this plan.
    UpdatePlan {
        holds: report::cluster_holds(&ctx, &queue.nodes),
        outages: ctx.outages.describe(),
        is_calm: report::is_calm(&ctx, &queue.nodes),
        nodes: input
            .nodes
            .iter()
            .map(NodeInput::name)
            .zip(queue.nodes)
            .collect(),
        unlock: steps::orphaned_slots(&ctx),
        rollout_statuses: queue.rollout_statuses,
        watches,
        avoided: start::steering::avoided_nodes(&ctx, &queue.awaiting_drain),
        awaiting_drain: queue.awaiting_drain,
    }
}

/// Returns the results to store, including those of the transactions that end in `steps`. Postpones the
/// end of those transactions until the results are stored.
fn store_evidence_first(
    ctx: &PlanContext<'_, '_>,
    steps: &mut BTreeMap<&str, NextStep>,
) -> DiagnosisStatus {
    let ends = |name: &str, step: &NextStep| match step {
        NextStep::Act(PlanAction::Finish { .. }) => true,
        NextStep::Act(PlanAction::SetTransaction(next)) => ctx
            .nodes
            .get(name)
            .and_then(|node| node.transaction())
            .is_some_and(|t| t.id != next.id),
        _ => false,
    };
    let ending: BTreeSet<_> = steps
        .iter()
        .filter(|(name, step)| ends(name, step))
        .map(|(name, _)| *name)
        .collect();
    if ending.is_empty() {
        return report::diagnosis_status(ctx.diagnosis);
    }

    // Without a spec, there may be no `UpdateManager` in which to store the results. Only a suspect
    // is worth waiting for then.
    let results = report::diagnosis_status(&diagnosis::diagnose(ctx.input, &ending, ctx.now));
    if results != ctx.input.rollout_statuses.diagnosis
        && (ctx.input.spec.is_some() || !results.suspects.is_empty())
    {
        for name in ending {
            steps.insert(
                name,
                NextStep::Wait(WaitReason::for_reason(Reason::Updating)),
            );
        }
    }

    results
}

#[cfg(test)]
#[expect(clippy::large_stack_arrays, reason = "a few hosts exceed the limit")]
mod tests;
