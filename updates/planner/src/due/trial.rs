//! Decides whether a trial of suspect versions is due on a node, and under which conditions.

use updates_api::{PackageId, PatchName};

use super::filter::UpdateFilter;
use super::{eligibility, search};
use crate::diagnosis::{Aftermath, Case, Diagnosis};
use crate::input::{NodeInput, PlanInput};

/// An installation of suspect versions that repeats the conditions of their failure.
#[derive(Debug, Clone)]
pub(crate) struct DueTrial {
    pub(crate) packages: Vec<PackageId>,
    pub(crate) patches: Vec<PatchName>,
    /// The release of a kernel that is still installed, and only needs a boot.
    pub(crate) kernel: Option<String>,
    pub(crate) is_drained: bool,
    /// True if a workload must start on the node after the installation.
    pub(crate) has_workload: bool,
    pub(crate) boots: bool,
}

/// Returns the trial that may start on `node` now, regardless of maintenance windows.
pub(crate) fn due_trial(
    node: &NodeInput<'_>,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<DueTrial> {
    // The oldest case has the versions that a later failure has left behind, so those go first.
    diagnosis
        .cases_of(node)
        .into_iter()
        .filter(|case| case.is_due(rules.now))
        .find_map(|case| {
            let trial = next_trial(node, case, diagnosis, input, rules)?;
            if !is_approved(&trial, node, rules) {
                return None;
            }
            if node.name() == case.failure.period.node && !case.failure.period.inherited {
                return Some(trial);
            }
            due_part(trial, &due_packages(node, diagnosis, input, rules))
        })
}

fn is_approved(trial: &DueTrial, node: &NodeInput<'_>, rules: &UpdateFilter<'_>) -> bool {
    let scope = rules.node_scope(node);
    let packages = trial.packages.iter().map(|name| rules.refusal(name, scope));
    let patches = trial
        .patches
        .iter()
        .map(|name| rules.refuses_patch(*name, scope));
    packages.chain(patches).all(|refusal| refusal.is_none())
}

/// Returns true if the failure of `case` can show again on the drained `node`.
pub(crate) fn is_drained(node: &NodeInput<'_>, case: &Case, input: &PlanInput<'_>) -> bool {
    match (case.failure.aftermath, case.symptom) {
        (Aftermath::NodeBroken, _) => true,
        _ if case.failure.period.workload.is_some() || case.time_to_fail.is_some() => false,
        (Aftermath::WorkloadBroken, _) | (_, None) => false,
        (_, Some(_)) => !case.needs_load && input.has_other_schedulable_node(node),
    }
}

/// Returns `None` if the node can install none of the versions now.
fn next_trial(
    node: &NodeInput<'_>,
    case: &Case,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<DueTrial> {
    let packages = search::next_part(node, case, diagnosis, rules);
    let patches = case.lacking_patches(node);

    // A part with packages does not boot a kernel that an earlier update has installed.
    let kernel = if packages.is_empty() && patches.is_empty() {
        Some(case.installed_kernel(node)?.to_owned())
    } else {
        None
    };

    // The drain before a boot also restarts the pods.
    let restarts_pods =
        case.failure.period.workload.is_some() || case.needs_restart && !case.needs_boot;

    Some(DueTrial {
        packages,
        patches,
        kernel,
        is_drained: is_drained(node, case, input),
        has_workload: case.is_open() && restarts_pods,
        boots: case.needs_boot && case.failure.aftermath != Aftermath::WorkloadBroken,
    })
}

/// Returns the part of `trial` that a node without the failure may run, if `due` has its due packages. A
/// security fix must not wait for the delay of an ordinary update in the same trial.
fn due_part(mut trial: DueTrial, due: &[PackageId]) -> Option<DueTrial> {
    if trial.packages.is_empty() {
        return Some(trial);
    }

    trial.packages.retain(|package| due.contains(package));
    (!trial.packages.is_empty()).then_some(trial)
}

/// Returns the packages that the stage delays and the approvals allow on `node`, including suspect ones.
fn due_packages(
    node: &NodeInput<'_>,
    diagnosis: &Diagnosis,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Vec<PackageId> {
    let rules = UpdateFilter::new(rules.spec, input, diagnosis, rules.now).without_suspects();

    node.status()
        .into_iter()
        .flat_map(|status| eligibility::due_packages(status, rules.node_scope(node), &rules))
        .cloned()
        .collect()
}
