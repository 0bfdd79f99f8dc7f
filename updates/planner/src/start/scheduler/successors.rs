//! Predicts which nodes take the update slots that are about to become free.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use updates_api::api::{Step, UpdateTransaction};

use super::candidate::UpdateCandidate;
use crate::context::PlanContext;
use crate::input::NodeInput;
use crate::plan::NextStep;
use crate::start::canary_order::CanaryOrder;

/// The time after the uncordon in which an update usually ends. A later end is not predictable.
const USUAL_RECOVERY_TIME: SignedDuration = SignedDuration::from_mins(1);

/// Returns the position of one waiting candidate for each update that is about to end. `candidates` must be
/// sorted by priority.
pub(super) fn successors(
    candidates: &[UpdateCandidate<'_>],
    steps: &[NextStep],
    canaries: &CanaryOrder<'_>,
    ctx: &PlanContext<'_, '_>,
) -> BTreeSet<usize> {
    let ends_soon = |t: &&UpdateTransaction| {
        t.step == Step::Recovering
            && t.failure.is_none()
            && ctx.now.duration_since(t.since.0) < USUAL_RECOVERY_TIME
    };
    let transactions = ctx.input.nodes.iter().filter_map(NodeInput::transaction);
    let ending = transactions.filter(ends_soon).count();

    if ending == 0 {
        return BTreeSet::new();
    }

    let waiting = candidates.iter().filter(|c| {
        let starts = steps.get(c.at).is_some_and(NextStep::is_start);
        // Only a request skips the wait that follows the update of a canary.
        let awaits_canary = !c.is_requested && !c.is_fix() && canaries.has_canary(c.versions());
        !starts && !awaits_canary && c.order_hold.is_none() && !c.awaits_download()
    });
    let substitute = waiting.clone().find(|c| c.may_replace_vip_holder());
    waiting
        .take(ending)
        .map(|c| substitute.filter(|_| c.has_vip()).unwrap_or(c).at)
        .collect()
}
