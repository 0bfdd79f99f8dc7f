//! Decides whether a trial of suspect versions is due on a node, and under which conditions.

use jiff::SignedDuration;
use updates_api::{PackageName, PatchName, WindowGate, window_gate};

use super::filter::UpdateFilter;
use super::{eligibility, search};
use crate::diagnosis::{Aftermath, Case, Diagnosis};
use crate::input::{NodeInput, PlanInput};

/// Time between two trials that are outages, if no maintenance windows limit those trials.
const OUTAGE_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// An installation of suspect versions that repeats the conditions of their failure.
#[derive(Debug, Clone)]
pub(crate) struct DueTrial {
    pub(crate) packages: Vec<PackageName>,
    pub(crate) patches: Vec<PatchName>,
    /// The release of a kernel that is still installed, and only needs a boot.
    pub(crate) kernel: Option<String>,
    pub(crate) is_drained: bool,
    pub(crate) boots: bool,
}

/// Returns the trial that may start on `node` now, regardless of maintenance windows.
pub(crate) fn due_trial(
    node: &NodeInput<'_>,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<DueTrial> {
    let cases = cases_of(node, diagnosis);
    let mut case = (*cases.last()?).clone();
    if case.trial_time()? > rules.now {
        return None;
    }
    if case.candidates.is_empty() {
        let explained = cases.iter().filter(|other| other.candidates.is_empty());
        case.versions
            .extend(explained.flat_map(|other| other.versions.clone()));
    }

    let trial = next_trial(node, &case, diagnosis, input)?;
    let has_had_outage = !trial.is_drained && case.symptom.is_some() && has_had_trial(node, rules);
    let is_due =
        node.name() == case.failure.period.node || would_be_due(node, &trial, input, rules);
    (is_due && !has_had_outage).then_some(trial)
}

/// Returns the cases whose trials run on `node`, starting with the oldest failure.
pub(crate) fn cases_of<'d>(node: &NodeInput<'_>, diagnosis: &'d Diagnosis) -> Vec<&'d Case> {
    diagnosis
        .experiments
        .iter()
        .filter(|experiment| experiment.node.as_deref() == Some(node.name()))
        .map(|experiment| &experiment.case)
        .collect()
}

/// Returns true if the failure of `case` can show again on the drained `node`.
pub(crate) fn is_drained(node: &NodeInput<'_>, case: &Case, input: &PlanInput<'_>) -> bool {
    match (case.failure.aftermath, case.symptom) {
        (Aftermath::NodeBroken, _) => true,
        (Aftermath::WorkloadBroken, _) | (_, None) => false,
        (_, Some(symptom)) => {
            !symptom.failed_after_uncordon() && input.has_other_schedulable_node(node)
        }
    }
}

/// Returns `None` if the node can install none of the versions now.
fn next_trial(
    node: &NodeInput<'_>,
    case: &Case,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
) -> Option<DueTrial> {
    let packages = search::next_part(node, case, diagnosis);
    let patches = case.lacking_patches(node);

    // A part with packages does not boot a kernel that an earlier update has installed.
    let kernel = if packages.is_empty() && patches.is_empty() {
        Some(case.installed_kernel(node)?.to_owned())
    } else {
        None
    };

    Some(DueTrial {
        packages,
        patches,
        kernel,
        is_drained: is_drained(node, case, input),
        boots: case.needs_boot && case.failure.aftermath != Aftermath::WorkloadBroken,
    })
}

/// Returns true if the node has installed a version again in this window, after its rollback.
fn has_had_trial(node: &NodeInput<'_>, rules: &UpdateFilter<'_>) -> bool {
    let last = node.evidence().iter().rfind(|period| {
        period.change.installs()
            && node.evidence().iter().any(|earlier| {
                earlier.since < period.since
                    && earlier.change.rolls_back()
                    && !earlier.versions.is_disjoint(&period.versions)
            })
    });

    last.is_some_and(|last| {
        match window_gate(rules.node_scope(node).group.windows, &[], last.since.0) {
            WindowGate::Always => rules.now.duration_since(last.since.0) < OUTAGE_INTERVAL,
            WindowGate::Open(end) => rules.now < end,
            WindowGate::Closed(_) => false,
        }
    })
}

/// Returns true if the stage delays and the approvals allow `node` to install the packages of `trial`.
fn would_be_due(
    node: &NodeInput<'_>,
    trial: &DueTrial,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> bool {
    let no_results = Diagnosis::default();
    let rules = UpdateFilter::new(rules.spec, input, &no_results, rules.now);

    node.status().is_some_and(|status| {
        let due: Vec<_> =
            eligibility::due_packages(status, rules.node_scope(node), &rules).collect();
        trial.packages.iter().all(|package| due.contains(&package))
    })
}
