//! Finds the nodes that evicted pods should avoid.

use std::collections::BTreeSet;

use updates_api::api::{PeriodResult, Symptom, Version};

use crate::context::PlanContext;
use crate::input::NodeInput;

/// Returns the names of the nodes that get the `PreferNoSchedule` taint.
pub(crate) fn avoided_nodes<'a>(
    ctx: &PlanContext<'a, '_>,
    awaiting_drain: &BTreeSet<&'a str>,
) -> BTreeSet<&'a str> {
    let transactions = || {
        ctx.input
            .nodes
            .iter()
            .filter_map(NodeInput::transaction)
            .filter(|t| !t.is_broken())
    };
    let targets: BTreeSet<_> = transactions()
        .filter_map(|t| t.moves.as_ref())
        .flatten()
        .map(|pod_move| pod_move.to.as_str())
        .collect();
    if !targets.is_empty() {
        return ctx
            .nodes
            .keys()
            .copied()
            .filter(|name| !targets.contains(name))
            .collect();
    }

    // Other nodes can run a version that fails only with applications.
    let suspects = ctx
        .diagnosis
        .experiments
        .iter()
        .map(|experiment| &experiment.case)
        .filter(|case| {
            case.is_open()
                && case
                    .symptom
                    .is_some_and(PeriodResult::failed_after_uncordon)
        })
        .flat_map(|case| &case.candidates);
    let banned = ctx
        .diagnosis
        .bans
        .iter()
        .filter(|ban| matches!(ban.symptom, Symptom::Workload | Symptom::Late))
        .flat_map(|ban| &ban.versions);
    let harmful: BTreeSet<Version> = suspects.chain(banned).cloned().collect();
    if harmful.is_empty() || transactions().next().is_none() {
        return awaiting_drain.clone();
    }

    let affected: BTreeSet<_> = ctx
        .input
        .nodes
        .iter()
        .filter(|node| node.transaction().is_none() && node.software().runs_any(&harmful))
        .map(NodeInput::name)
        .collect();
    if affected.is_empty() {
        awaiting_drain.clone()
    } else {
        affected
    }
}
