//! Finds the pending reboots that must not happen, or that other nodes must not wait for.

use updates_api::BannedPackages;
use updates_api::api::{Change, PeriodResult, Version};

use crate::diagnosis::{Aftermath, Case, Diagnosis};
use crate::due::permission::Permission;
use crate::input::{NodeInput, versions};

/// Returns the reason why `node` must not reboot with its installed versions. A ban takes precedence
/// over a suspect, because a release does not lift the ban.
pub(crate) fn hold(
    node: &NodeInput<'_>,
    diagnosis: &Diagnosis,
    bans: &BannedPackages<'_>,
) -> Option<Permission> {
    if is_banned(node, bans) {
        return Some(Permission::Banned);
    }

    // A trial exists to boot the versions of its own case.
    diagnosis
        .experiments
        .iter()
        .map(|experiment| &experiment.case)
        .filter(|case| !node.transaction().is_some_and(|t| case.is_tried_by(t)))
        .any(|case| activates(node, case))
        .then_some(Permission::Suspect)
}

fn activates(node: &NodeInput<'_>, case: &Case) -> bool {
    let kernel = versions::pending_kernel(node);

    // The failed update itself may have installed the kernel.
    if case.failure.period.node == node.name() && kernel.is_some() && !is_undone(node, case) {
        return true;
    }

    if case.awaits_boot_on(node) {
        return true;
    }

    node.software()
        .unbooted()
        .into_iter()
        .cloned()
        .chain(
            node.transaction()
                .into_iter()
                .flat_map(versions::of_transaction),
        )
        .chain(kernel.map(Version::of_kernel))
        .any(|version| case.versions.contains(&version))
}

/// Returns true if a reboot of `node` would start a kernel that was banned after its installation.
fn is_banned(node: &NodeInput<'_>, bans: &BannedPackages<'_>) -> bool {
    let transaction = node.transaction().filter(|t| t.host_modified());
    let recorded = transaction.and_then(|t| t.kernel.as_deref());
    let Some(kernel) = versions::pending_kernel(node).or(recorded) else {
        return false;
    };

    let deferred = node.software().unbooted();
    let was_deferred = deferred.contains(&Version::of_kernel(kernel));
    was_deferred
        && deferred
            .iter()
            .any(|version| versions::is_banned_kernel(version, bans))
        || transaction
            .into_iter()
            .flat_map(versions::of_transaction)
            .any(|version| versions::is_banned_kernel(&version, bans))
}

/// Returns true if the packages of a failed update are not installed on `node`.
fn is_undone(node: &NodeInput<'_>, case: &Case) -> bool {
    match (&case.failure.rollback, case.failure.aftermath) {
        (Some(rollback), _) => {
            !rollback.versions.is_empty() && rollback.result != PeriodResult::ChangeFailed
        }
        // A listed kernel can be partially installed.
        (None, Aftermath::InstallFailed) => case.versions.iter().all(|version| {
            !version.is_kernel() && versions::outstanding(node).any(|v| v == *version)
        }),
        (None, _) => case.failure.period.change == Change::Relapse,
    }
}

/// Returns true if a canary cannot drain or reboot, or if its reboot was deferred again.
pub(crate) fn is_stalled(node: &NodeInput<'_>) -> bool {
    let installation = node.software().last_installation();
    let (Some(status), Some(installation)) = (node.status(), installation) else {
        return false;
    };

    status.reboot.blocked_by.is_some()
        || node.blocked_drain().is_some()
        || status
            .history
            .iter()
            .take_while(|run| run.transaction != installation.transaction)
            .any(|run| run.failure.is_some())
}
