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
mod wait;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use updates_api::api::{DiagnosisStatus, Reason, RolloutStatuses, UpdateManagerSpec};

pub use self::api_patch::spec_patch;
use self::context::PlanContext;
use self::due::filter::UpdateFilter;
pub use self::input::drain_pause::DrainPause;
pub use self::input::quorum_hold::{EtcdState, EtcdVoter};
pub use self::input::{
    AlertState, JobObservation, JobState, NodeInput, OperationState, PlanInput, REQUEST_TTL,
};
pub use self::plan::{NextStep, PlanAction, UpdatePlan, WatchStep};

use self::node_status::NodeAssessment;
pub use self::report::overdue::track_exposures;
pub use self::report::{overview, simulation};
use self::start::download::{DownloadBudget, DownloadLimit};
pub use self::start::estimate::estimate_duration;
use self::start::goal::Goal;
use self::start::scheduler;
use self::start::survey::Survey;
pub use self::wait::{End, Wait};

/// Returns the next step for every node. The planner keeps no state. Call this function again after
/// applying the plan to get the following steps.
pub fn plan_updates<'a>(input: &PlanInput<'a>, now: Timestamp) -> UpdatePlan<'a> {
    run_pass(input, now, DownloadLimit::Enforced, |_, plan| plan)
}

/// Returns the result of [`plan_updates`], and the assessment of each node in the order of the input.
pub fn plan_and_assess<'a>(
    input: &PlanInput<'a>,
    now: Timestamp,
) -> (UpdatePlan<'a>, Vec<NodeAssessment>) {
    run_pass(input, now, DownloadLimit::Enforced, |goals, plan| {
        let assessments = report::assessment::assess_nodes(goals, &plan);
        (plan, assessments)
    })
}

/// Like [`plan_updates`], but lets all nodes download at the same time. Simulated downloads take no
/// time, so the limit would only add passes.
fn plan_with_instant_downloads<'a>(input: &PlanInput<'a>, now: Timestamp) -> UpdatePlan<'a> {
    run_pass(input, now, DownloadLimit::Ignored, |_, plan| plan)
}

/// Runs one pass of the planner. `report` receives the goal of each node, and the plan.
fn run_pass<'a, T>(
    input: &PlanInput<'a>,
    now: Timestamp,
    download_limit: DownloadLimit,
    report: impl for<'g> FnOnce(&'g [Goal<'g>], UpdatePlan<'a>) -> T,
) -> T {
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
    let survey = Survey::new(&ctx, &in_progress);
    let mut goals: Vec<_> = (input.nodes.iter().zip(&survey.work))
        .map(|(node, work)| {
            let step = in_progress.get(node.name());
            Goal::new(
                node,
                work,
                step,
                &survey,
                &ctx,
                start::gates::holds_only_updates,
            )
        })
        .collect();
    let downloads = DownloadBudget::new(&ctx, download_limit);
    let queue = scheduler::schedule_updates(&goals, &ctx, &mut slots, downloads);
    for (goal, turn) in goals.iter_mut().zip(queue.turns) {
        goal.turn = turn;
    }

    // What do the nodes show that serve again?
    let watches: BTreeMap<_, _> = input
        .nodes
        .iter()
        .filter_map(|node| Some((node.name(), watch::next_step(node, &ctx)?)))
        .collect();

    let names = || input.nodes.iter().map(NodeInput::name);
    let names_at = |positions: &BTreeSet<usize>| -> BTreeSet<_> {
        let nodes = positions.iter().filter_map(|at| input.nodes.get(*at));
        nodes.map(NodeInput::name).collect()
    };
    let awaiting_drain = names_at(&queue.awaiting_drain);
    // A node can run only one round of probes at a time.
    let mut early_probes = names_at(&queue.successors);
    early_probes.retain(|name| !watches.contains_key(name));
    let job_checks = (names().zip(goals.iter().zip(&queue.steps)))
        .filter(|(_, (goal, next))| start::gates::jobs::depends_on_jobs(goal, next))
        .map(|(name, _)| name)
        .collect();
    let plan = UpdatePlan {
        job_checks,
        early_probes,
        queue: queue.order,
        outages: ctx.outages.describe(),
        is_calm: report::is_calm(&ctx, &queue.steps),
        nodes: names().zip(queue.steps).collect(),
        unlock: steps::orphaned_slots(&ctx),
        rollout_statuses: RolloutStatuses {
            diagnosis: results,
            ..survey.rollout_statuses.clone()
        },
        watches,
        avoided: start::steering::avoided_nodes(&ctx, &awaiting_drain),
        awaiting_drain,
    };

    // What is the user told?
    report(&goals, plan)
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
            steps.insert(name, NextStep::Wait(Wait::until(Reason::Updating, ctx.now)));
        }
    }

    results
}

#[cfg(test)]
#[expect(clippy::large_stack_arrays, reason = "a few hosts exceed the limit")]
mod tests;
