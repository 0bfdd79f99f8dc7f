//! Finds the pending reboots that must not happen, or that other nodes must not wait for.

use updates_api::BannedPackages;
use updates_api::api::{
    AttemptResult, CanaryStatus, DeferredReboot, RecordState, Suspect, Version,
};

use crate::due::permission::Permission;
use crate::input::NodeInput;
use crate::input::versions;

/// Returns the reason why `node` must not reboot with its installed versions. A ban takes precedence
/// over a suspect, because a release does not lift the ban.
pub(crate) fn hold(
    node: &NodeInput<'_>,
    results: &CanaryStatus,
    bans: &BannedPackages<'_>,
) -> Option<Permission> {
    if is_banned(node, results, bans) {
        Some(Permission::Banned)
    } else {
        is_suspect(node, results).then_some(Permission::Suspect)
    }
}

/// Returns true if a reboot of `node` would activate a suspect version.
fn is_suspect(node: &NodeInput<'_>, results: &CanaryStatus) -> bool {
    // A trial exists to boot the versions of its own experiment.
    let retrial = node.transaction().and_then(|t| t.retrial.as_ref());
    let mut others = results
        .active_suspects()
        .filter(|suspect| retrial.is_none_or(|r| r.of != suspect.transaction));

    others.any(|suspect| {
        let kernel = versions::pending_kernel(node);
        // The failed update itself may have installed the kernel.
        if suspect.node == node.name() && kernel.is_some() && !is_undone(node, suspect) {
            return true;
        }

        let own = results
            .awaiting_reboot
            .iter()
            .filter(|d| d.node == node.name());
        own.flat_map(|deferred| deferred.versions.iter().cloned())
            .chain(
                node.transaction()
                    .into_iter()
                    .flat_map(versions::of_transaction),
            )
            .chain(kernel.map(Version::of_kernel))
            .any(|version| suspect.versions.contains(&version))
    })
}

/// Returns true if a reboot of `node` would start a kernel that was banned after its installation.
fn is_banned(node: &NodeInput<'_>, results: &CanaryStatus, bans: &BannedPackages<'_>) -> bool {
    let transaction = node.transaction().filter(|t| t.host_modified);
    let recorded = transaction.and_then(|t| t.kernel.as_deref());
    let Some(kernel) = versions::pending_kernel(node).or(recorded) else {
        return false;
    };

    let deferred = results.awaiting_reboot.iter();
    deferred
        .filter(|d| d.node == node.name() && d.kernel.as_deref() == Some(kernel))
        .flat_map(|d| d.versions.iter().cloned())
        .chain(transaction.into_iter().flat_map(versions::of_transaction))
        .any(|version| versions::is_banned_kernel(&version, bans))
}

/// Returns true if the packages of a failed update are not installed on `node`.
fn is_undone(node: &NodeInput<'_>, suspect: &Suspect) -> bool {
    use AttemptResult::{ApplicationBroken, Inconclusive, InstallFailed, RollbackHelped};

    if let Some(record) = node.rollback_record(&suspect.transaction) {
        return record.state == RecordState::Restored;
    }

    // A host keeps only its latest records, and a suspect can outlast them.
    let result = suspect.attempt(&suspect.transaction).map(|a| a.result);
    suspect.kernel.is_none()
        && match result {
            Some(RollbackHelped | Inconclusive | ApplicationBroken) => true,
            // This result does not imply a rollback, and a listed kernel can be partially installed.
            Some(InstallFailed) => suspect.versions.iter().all(|version| {
                !versions::is_kernel(version) && versions::outstanding(node).any(|v| v == *version)
            }),
            _ => false,
        }
}

/// Returns true if a canary cannot drain or reboot, or if its reboot was deferred again.
pub(crate) fn is_stalled(node: &NodeInput<'_>, deferred: &DeferredReboot) -> bool {
    node.status().is_some_and(|status| {
        let runs = status.history.iter();
        let mut later = runs.take_while(|run| run.transaction != deferred.transaction);
        status.reboot.blocked_by.is_some()
            || node.blocked_drain().is_some()
            || later.any(|run| run.failure.is_some())
    })
}
