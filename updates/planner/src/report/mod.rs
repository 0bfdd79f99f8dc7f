//! Derives what the user is told: the status of each node, the verdict and the forecast.

pub(crate) mod assessment;
pub(crate) mod overdue;
pub mod overview;
pub mod simulation;
mod stalled;
mod suspects;

pub(crate) use self::suspects::diagnosis_status;
use crate::context::PlanContext;
use crate::input::outage::is_set_aside;
use crate::plan::NextStep;

pub(crate) fn is_calm(ctx: &PlanContext<'_, '_>, steps: &[NextStep]) -> bool {
    ctx.input.nodes.iter().zip(steps).all(|(node, next)| {
        let is_idle = node.transaction().is_none() && !next.is_start();
        is_idle && node.is_available(ctx.now) || is_set_aside(node, ctx.now)
    })
}
