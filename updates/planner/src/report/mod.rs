//! Derives what the user is told: the status of each node, the verdict and the forecast.

pub(crate) mod assessment;
pub(crate) mod overdue;
pub mod overview;
pub mod simulation;
mod suspects;

use std::collections::BTreeMap;

use updates_api::api::Reason;

pub(crate) use self::suspects::diagnosis_status;
use crate::context::PlanContext;
use crate::input::outage::is_set_aside;
use crate::plan::{NextStep, PlanAction};

/// Returns the value of [`crate::UpdatePlan::holds`]. `steps` has the next step of each node.
pub(crate) fn cluster_holds<'a>(
    ctx: &PlanContext<'a, '_>,
    steps: &[NextStep],
) -> BTreeMap<&'a str, (Reason, String)> {
    let nodes = ctx.input.nodes;
    if nodes
        .iter()
        .any(|node| node.transaction().is_some() && !node.is_broken())
    {
        return BTreeMap::new();
    }

    let halt = ctx
        .outages
        .halt
        .map(|halt| (Reason::ClusterUnhealthy, halt.to_owned()));
    nodes
        .iter()
        .zip(steps)
        .filter(|(_, next)| {
            !matches!(
                next,
                NextStep::UpToDate | NextStep::Act(PlanAction::Start { .. })
            )
        })
        .filter_map(|(node, _)| {
            Some((
                node.name(),
                halt.clone().or_else(|| ctx.cluster_hold(node))?,
            ))
        })
        .collect()
}

pub(crate) fn is_calm(ctx: &PlanContext<'_, '_>, steps: &[NextStep]) -> bool {
    ctx.input.nodes.iter().zip(steps).all(|(node, next)| {
        let is_idle = node.transaction().is_none()
            && !matches!(next, NextStep::Act(PlanAction::Start { .. }));
        is_idle && node.is_available(ctx.now) || is_set_aside(node, ctx.now)
    })
}
