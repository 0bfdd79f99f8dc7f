//! Decides when a node rolls back an update that has failed after its end.

use std::collections::BTreeSet;

use jiff::Timestamp;
use updates_api::api::{Change, Period, PeriodResult, Version};
use updates_api::{SampleResult, TransactionId};

use super::filter::UpdateFilter;
use crate::diagnosis::{Diagnosis, Ruling};
use crate::input::{NodeInput, PlanInput};
use crate::wait::GRACE_PERIOD;

/// The response to a failure after the end of an update.
#[derive(Debug, Clone)]
pub(crate) struct Undo {
    /// The updates to roll back, newest first. If there are none, the node only waits for a repair.
    pub(crate) updates: Vec<TransactionId>,
    /// True if the pods must leave the node at once, even outside a window.
    pub(crate) is_unfit: bool,
}

/// Returns the failure after an earlier update that no transaction has handled, and no administrator has released.
pub(crate) fn open_failure<'a>(
    node: &NodeInput<'a>,
    rules: &UpdateFilter<'_>,
) -> Option<&'a Period> {
    let attempt = node
        .evidence()
        .chunk_by(Period::is_continued_by)
        .rfind(|attempt| attempt.first().is_some_and(|first| first.change.is_late()))?;
    let [period] = attempt else { return None };

    let is_open = period.failure.is_some()
        && period
            .versions
            .iter()
            .any(|version| rules.is_withheld(version))
        && (period.change == Change::Relapse || node.software().runs_any(&period.versions));
    is_open.then_some(period)
}

/// Returns the failure that has followed the last rollback of `node`, while its versions are suspect.
pub(crate) fn relapse<'a>(node: &NodeInput<'a>, rules: &UpdateFilter<'_>) -> Option<&'a Period> {
    let period = node
        .evidence()
        .iter()
        .rfind(|period| period.change.is_late())?;
    let stands = period.change == Change::Relapse
        && period
            .versions
            .iter()
            .any(|version| rules.is_suspect(version));
    stands.then_some(period)
}

/// Returns the response that is due on `node`, regardless of maintenance windows.
pub(crate) fn due(
    node: &NodeInput<'_>,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<Undo> {
    let failure = open_failure(node, rules)?;
    let is_delayed =
        node.spec()?.retry.as_ref().is_some_and(|retry| {
            retry.failure.at >= failure.since && rules.now < retry.not_before.0
        });
    if is_delayed {
        return None;
    }

    let is_unfit = is_unfit(node, failure, rules.now);
    let needs_person = diagnosis.experiments.iter().any(|experiment| {
        matches!(experiment.case.ruling, Ruling::Stop(_))
            && !experiment.case.versions.is_disjoint(&failure.versions)
    });

    // A pod with its own volume must not be moved again after each further rollback.
    let mut versions = failure.versions.clone();
    if failure
        .workload
        .as_ref()
        .is_some_and(|workload| workload.has_exclusive_volume)
    {
        versions.extend(other_candidates(node, failure, input));
    }

    let updates = node.software().reversible_updates(&versions, input);
    (is_unfit || !needs_person && !updates.is_empty()).then_some(Undo { updates, is_unfit })
}

/// Returns true if `node` has just failed its watch with `failure`, or still fails its probes.
fn is_unfit(node: &NodeInput<'_>, failure: &Period, now: Timestamp) -> bool {
    let still_fails = node
        .sample
        .is_some_and(|sample| !matches!(sample.result, SampleResult::Passed(_)));

    node.watch().is_some_and(|watch| watch.has_failed)
        && failure.result.has_failed()
        && (now.duration_since(failure.since.0) < GRACE_PERIOD || still_fails)
}

/// Returns the other versions that can have caused a `failure` after the end of an update: those of the same
/// boot and, for a workload, those that another node lacks.
pub(crate) fn other_candidates(
    node: &NodeInput<'_>,
    failure: &Period,
    input: &PlanInput<'_>,
) -> BTreeSet<Version> {
    let mut versions = node.software().first_booted_with(&failure.versions);
    if failure.result == PeriodResult::ApplicationFailed {
        versions.extend(
            input
                .other_nodes(node)
                .flat_map(|other| other.software().lacking()),
        );
    }
    versions
}
