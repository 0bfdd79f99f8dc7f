//! Prevents later stages from starting after a stage has failed.

use super::backoff;
use super::context::PlanContext;
use crate::UpdateStage;
use crate::api::{NodeUpdateSpec, Phase};

/// A stage whose updates failed on too many nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedStage {
    /// The update stage (fast, slow or stable) in which too many nodes failed.
    pub stage: UpdateStage,
    /// Number of nodes in the failed stage that were harmed by their last update and have not
    /// recovered.
    pub failed: usize,
    /// Total number of nodes in the failed update stage.
    pub nodes: usize,
    /// Number of failed nodes at which the stage counts as failed (`stageFailureThreshold`).
    pub limit: usize,
}

/// Returns true if the last update harmed a node that has not recovered. A node without a due
/// update no longer counts, for example because the harmful packages are now banned.
pub(super) fn is_harmed(spec: &NodeUpdateSpec, is_due: bool) -> bool {
    let transaction = spec.transaction.as_ref();
    transaction.is_some_and(|t| {
        t.phase == Phase::Broken
            || t.failure
                .as_ref()
                .is_some_and(|f| backoff::is_harmful(&f.reason))
    }) || (spec
        .retry
        .as_ref()
        .is_some_and(|r| backoff::is_harmful(&r.failure.reason))
        && is_due)
}

/// Returns the stages in which too many nodes failed. `harmed` yields the stage of each node, and
/// whether the last update harmed the node.
pub(super) fn failed_stages(
    ctx: &PlanContext<'_, '_>,
    harmed: impl Iterator<Item = (UpdateStage, bool)>,
) -> Vec<FailedStage> {
    let mut counts = UpdateStage::ALL.map(|stage| FailedStage {
        stage,
        failed: 0,
        nodes: 0,
        limit: 0,
    });
    for (stage, harmed) in harmed {
        for count in counts.iter_mut().filter(|c| c.stage == stage) {
            count.nodes += 1;
            count.failed += usize::from(harmed);
        }
    }
    let threshold = ctx.spec.stage_failure_threshold;
    counts
        .map(|c| FailedStage {
            limit: threshold.count_of(c.nodes).min(c.nodes).max(1),
            ..c
        })
        .into_iter()
        .filter(|c| c.failed >= c.limit)
        .collect()
}

/// Returns true if `stage` is later than a failed stage.
pub(super) fn follows_failed_stage(failed: &[FailedStage], stage: UpdateStage) -> bool {
    failed.iter().any(|f| f.stage < stage)
}
