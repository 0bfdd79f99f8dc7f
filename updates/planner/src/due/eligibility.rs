//! Eligibility of a node for an update, and the transaction that is due on it.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;

use jiff::Timestamp;
use sha2::{Digest as _, Sha256};
use updates_api::api::{
    AvailableUpdate, Disruption, Drain, NodeUpdateStatus, PlannedReboot, Reason, Tristate,
    UpdateBackoff, UpdateTransaction, Work,
};
use updates_api::{PackageId, PatchName, TransactionId};

use crate::due::backoff;
use crate::due::filter::{NodeScope, UpdateFilter};
use crate::due::permission::{Choice, Decision, Permission};
use crate::due::selection;
use crate::input::NodeInput;
use crate::input::{last_known, listed_updates, package_sets, versions};

/// The update of a node that is closest to its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pending {
    /// True if the update installs nothing, and only reboots the host.
    pub(crate) is_reboot: bool,
    pub(crate) permission: Permission,
}

/// Returns true if the host reports a pending reboot, and the pilot and the reboot policy of its
/// group allow reboots.
pub(crate) fn wants_reboot(status: &NodeUpdateStatus, scope: NodeScope<'_>) -> bool {
    scope.is_managed
        && PlannedReboot::of(
            scope.group.reboot,
            false,
            status.reboot.needed == Tristate::Yes,
        ) == PlannedReboot::Yes
}

/// Returns true if a node should reboot, and nothing on the host blocks the reboot.
pub(crate) fn needs_reboot(status: &NodeUpdateStatus, scope: NodeScope<'_>) -> bool {
    wants_reboot(status, scope) && status.reboot.blocked_by.is_none()
}

fn may_reboot(status: &NodeUpdateStatus, scope: NodeScope<'_>, rules: &UpdateFilter<'_>) -> bool {
    let is_allowed = needs_reboot(status, scope)
        && !scope.fix.holds_reboot
        && status
            .boot_id
            .as_ref()
            .is_some_and(|boot| rules.reboot_refusal(boot, scope).is_none());
    is_allowed && backoff::reboot_backoff(status, &rules.spec.timeouts, rules.now).is_none()
}

/// Returns the backoff that currently delays the due updates of a node, if any.
pub(crate) fn active_backoff<'a>(
    node: &NodeInput<'a>,
    status: &NodeUpdateStatus,
    rules: &UpdateFilter<'_>,
) -> Option<&'a UpdateBackoff> {
    let retry = node.spec()?.retry.as_ref()?;
    if retry.failure.reason == Reason::DrainsPaused && !rules.drains.is_paused(node) {
        return None;
    }

    let applies = || {
        let (packages, patches) = next_installation(node, status, rules);
        match &retry.due_digest {
            _ if retry.only_reboot => packages.is_empty() && patches.is_empty(),
            Some(digest) => *digest == salted_digest(Vec::new(), &packages, &patches),
            None => true,
        }
    };
    (retry.not_before.0 > rules.now && applies()).then_some(retry)
}

/// Returns true if the backoff of a node delays a trial of suspect versions. The backoff after the
/// failure that made the versions suspect delays only a reboot.
pub(crate) fn delays_trial(node: &NodeInput<'_>, now: Timestamp) -> bool {
    let retry = node.spec().and_then(|spec| spec.retry.as_ref());
    retry.is_some_and(|retry| {
        let delays_only_reboot = retry.only_reboot && node.blocked_drain().is_none();
        retry.not_before.0 > now && !delays_only_reboot
    })
}

/// Returns the packages and the live patch that are due on a node.
pub(crate) fn next_installation(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    rules: &UpdateFilter<'_>,
) -> (Vec<PackageId>, Vec<PatchName>) {
    let scope = rules.node_scope(node);
    (
        next_packages(node, status, scope, rules),
        Vec::from_iter(due_patch(status, scope, rules)),
    )
}

/// Limits a backoff to the update with these versions. An update without versions is a reboot.
pub(crate) fn delay_only(retry: &mut UpdateBackoff, packages: &[PackageId], patches: &[PatchName]) {
    retry.only_reboot = packages.is_empty() && patches.is_empty();
    retry.due_digest = (!retry.only_reboot).then(|| salted_digest(Vec::new(), packages, patches));
}

/// Returns true if the backoff of a node records that an update attempt skipped all due updates.
pub(crate) fn were_updates_skipped(node: &NodeInput<'_>) -> bool {
    node.spec()
        .and_then(|spec| spec.retry.as_ref())
        .is_some_and(|retry| retry.failure.reason == Reason::BlockedOnHost)
}

/// Returns true if the next update only reboots the node, although packages are due. A reboot does
/// not wait for packages that the host may skip or fail to download forever.
pub(crate) fn reboots_first(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> bool {
    are_packages_stuck(node) && may_reboot(status, scope, rules)
}

/// Returns true if the host has skipped all packages of its last update, or keeps failing to download
/// them.
fn are_packages_stuck(node: &NodeInput<'_>) -> bool {
    let retry = node.spec().and_then(|spec| spec.retry.as_ref());
    let keeps_failing =
        retry.is_some_and(|r| r.failure.reason == Reason::DownloadFailed && r.failure_count > 1);
    were_updates_skipped(node) || keeps_failing
}

/// Returns `None` if the node lacks nothing that the operator installs.
pub(crate) fn pending(
    status: &NodeUpdateStatus,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<Pending> {
    if let Some(decisions) = scope.decisions {
        let known = last_known(status.packages.as_ref());
        decisions.get_or_init(|| selection::decide(known, scope, rules));
    }

    // Among the updates within their delay, the one that becomes due first is the most relevant.
    let patches = listed_updates(status.patches.as_ref()).iter();
    let installation = listed_builds(status, scope, rules)
        .map(|(_, decision)| decision.permission)
        .chain(patches.map(|patch| rules.patch_permission(patch, scope)))
        .min();

    let (is_reboot, permission) = match (installation, &status.boot_id) {
        (Some(Permission::Yes), _) => (false, Permission::Yes),
        _ if scope.fix.holds_reboot => {
            (false, installation.unwrap_or(Permission::AfterRequestedFix))
        }
        _ if !wants_reboot(status, scope) => (false, installation?),
        _ if !needs_reboot(status, scope) => (true, Permission::RebootBlocked),
        (_, None) => (true, Permission::NotApproved),
        (_, Some(boot)) => (
            true,
            rules.reboot_refusal(boot, scope).unwrap_or(Permission::Yes),
        ),
    };
    (!permission.is_left_to_others()).then_some(Pending {
        is_reboot,
        permission,
    })
}

/// Returns true if the due updates or a due reboot will require a drain of the node.
pub(crate) fn will_drain(
    status: &NodeUpdateStatus,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> bool {
    let (builds, reboots) = (
        due_builds(status, scope, rules),
        may_reboot(status, scope, rules),
    );
    Disruption::of(builds, scope.group.reboot, reboots).drain() == Drain::Yes
}

pub(crate) fn due_packages<'r>(
    status: &'r NodeUpdateStatus,
    scope: NodeScope<'r>,
    rules: &'r UpdateFilter<'_>,
) -> impl Iterator<Item = &'r PackageId> {
    due_builds(status, scope, rules).map(|build| &build.name)
}

fn due_builds<'r>(
    status: &'r NodeUpdateStatus,
    scope: NodeScope<'r>,
    rules: &'r UpdateFilter<'_>,
) -> impl Iterator<Item = &'r AvailableUpdate<PackageId>> {
    listed_builds(status, scope, rules)
        .filter_map(|(build, decision)| (decision.choice != Choice::Omitted).then_some(build))
}

/// Returns the due packages of the next update. The packages that no automatic rollback would undo
/// wait until the others are installed, unless the host has skipped the others, or a person has requested all
/// security fixes. After a blocked drain, so do the packages that need a drain.
fn next_packages(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Vec<PackageId> {
    let mut due: Vec<_> = due_builds(status, scope, rules).collect();
    let mut postpone = |is_last: &dyn Fn(&AvailableUpdate<PackageId>) -> bool| {
        if due.iter().any(|build| is_last(build)) {
            let last = package_sets::dependent_sets(&due, is_last);
            if last.len() < due.len() {
                due.retain(|build| !last.contains(&build.name));
            }
        }
    };

    if node.blocked_drain().is_some() && !rules.is_requested(node) {
        postpone(&|build| scope.drains_for(build));
    }
    if let Some(forecast) = &status.rollback_forecast
        && !are_packages_stuck(node)
        && !scope.fix.is_one_update()
    {
        postpone(&|build| forecast.excludes(build.name.name()));
    }
    due.iter().map(|build| build.name.clone()).collect()
}

/// Returns each build that a node has last listed with its decision, even if a later check has failed. Reuses the
/// result of [`pending`].
pub(crate) fn known_builds<'s, 'r>(
    status: &'s NodeUpdateStatus,
    scope: NodeScope<'r>,
    rules: &UpdateFilter<'_>,
) -> impl Iterator<Item = (&'s AvailableUpdate<PackageId>, Decision)> + use<'s, 'r> {
    let known = last_known(status.packages.as_ref());
    let decisions = match scope.decisions.and_then(OnceCell::get) {
        Some(decisions) => Cow::Borrowed(decisions),
        None => Cow::Owned(selection::decide(known, scope, rules)),
    };
    let builds = known.iter().enumerate();
    builds.map_while(move |(at, build)| Some((build, *decisions.get(at)?)))
}

/// Like [`known_builds`], but returns nothing after a failed check.
pub(crate) fn listed_builds<'s, 'r>(
    status: &'s NodeUpdateStatus,
    scope: NodeScope<'r>,
    rules: &UpdateFilter<'_>,
) -> impl Iterator<Item = (&'s AvailableUpdate<PackageId>, Decision)> + use<'s, 'r> {
    known_builds(status, scope, rules).take(listed_updates(status.packages.as_ref()).len())
}

/// Returns the newest due live patch. Each live patch includes all earlier patches.
pub(crate) fn due_patch(
    status: &NodeUpdateStatus,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<PatchName> {
    listed_updates(status.patches.as_ref())
        .iter()
        .filter(|item| rules.patch_permission(item, scope) == Permission::Yes)
        .map(|item| item.name)
        .max()
}

/// Returns the packages and the live patch of the next update. Both are empty for a reboot.
pub(crate) fn next_versions(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    rules: &UpdateFilter<'_>,
) -> (Vec<PackageId>, Vec<PatchName>) {
    let scope = rules.node_scope(node);
    if reboots_first(node, status, scope, rules) {
        return (Vec::new(), Vec::new());
    }

    next_installation(node, status, rules)
}

/// Derives a transaction ID from the node's UID, the time and the updates. The ID differs for each
/// attempt, but is the same for the same decision.
pub(crate) fn transaction_id(
    node: &NodeInput<'_>,
    packages: &[PackageId],
    patches: &[PatchName],
    now: Timestamp,
) -> TransactionId {
    salted_digest(
        vec![node.uid.to_owned(), now.to_string()],
        packages,
        patches,
    )
}

fn salted_digest(
    salt: Vec<String>,
    packages: &[PackageId],
    patches: &[PatchName],
) -> TransactionId {
    let mut digest = Sha256::new();
    let texts = packages
        .iter()
        .map(ToString::to_string)
        .chain(patches.iter().map(ToString::to_string));
    for text in salt.into_iter().chain(texts) {
        digest.update(text);
        digest.update([0]);
    }
    TransactionId::of_digest(&digest.finalize())
}

/// Returns the reason why the current spec aborts a transaction that has not modified the host yet,
/// or `None` if the transaction may continue.
pub(crate) fn cancel_reason(
    transaction: &UpdateTransaction,
    status: Option<&NodeUpdateStatus>,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<(Reason, String)> {
    if !scope.is_managed {
        return Some((Reason::HostManaged, "the node keeps its own updater".into()));
    }
    if transaction.work == Work::Trial {
        let mut packages = transaction.packages.iter();
        return packages.find_map(|name| spec_change(name, rules.refusal(name, scope)?));
    }
    if let Some(version) = versions::of_transaction(transaction).find(|v| rules.is_suspect(v)) {
        return spec_change(&version, Permission::Suspect);
    }

    let packages = status.map_or_default(|s| listed_updates(s.packages.as_ref()));
    let patches = status.map_or_default(|s| listed_updates(s.patches.as_ref()));

    let decisions: HashMap<_, _> = (packages.iter().map(|item| &item.name))
        .zip(selection::decide(packages, scope, rules))
        .collect();
    transaction
        .packages
        .iter()
        .find_map(|name| {
            let permission = rules
                .refusal(name, scope)
                .or_else(|| Some(decisions.get(name)?.permission))?;
            spec_change(name, permission)
        })
        .or_else(|| {
            transaction
                .patches
                .iter()
                .find_map(|name| spec_change(name, recheck_patch(*name, patches, scope, rules)?))
        })
}

/// Returns the current permission for a live patch in a transaction, or `None` if the spec does not
/// refuse the patch and the node no longer lists the patch.
fn recheck_patch(
    name: PatchName,
    listed: &[AvailableUpdate<PatchName>],
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<Permission> {
    rules.refuses_patch(name, scope).or_else(|| {
        let item = listed.iter().find(|item| item.name == name)?;
        Some(rules.patch_permission(item, scope))
    })
}

/// Returns the reason and message for an item that may no longer be installed, or `None` if the
/// item is still permitted.
fn spec_change(item: &dyn std::fmt::Display, permission: Permission) -> Option<(Reason, String)> {
    let (reason, explanation) = match permission {
        Permission::Yes
        | Permission::AfterRequestedFix
        | Permission::RebootBlocked
        | Permission::DrainPaused
        | Permission::DrainPostponed(_) => {
            return None;
        }
        Permission::Suspect => (Reason::Suspect, "failed on another node".into()),
        Permission::CanaryMustReboot | Permission::CanaryIsDown => (
            Reason::WaitingForCanary,
            "waits for the reboot of another node".into(),
        ),
        Permission::TooNew(due) => (
            Reason::WaitingForStageDelay,
            format!("is delayed until {due}"),
        ),
        Permission::NotApproved => (Reason::NotApproved, "is no longer approved".into()),
        Permission::Soaking(_) | Permission::WaitingForUpstream => (
            Reason::WaitingForCanary,
            "must first run in earlier node groups or upstream clusters".into(),
        ),
        Permission::Banned => (Reason::Banned, "is now banned or excluded".into()),
        Permission::ClusterManaged => (
            Reason::HostManaged,
            "belongs to the tool that upgrades Kubernetes".into(),
        ),
        Permission::HostManaged => (
            Reason::HostManaged,
            "is now managed by the host's own updater".into(),
        ),
    };
    Some((reason, format!("{item} {explanation}")))
}
