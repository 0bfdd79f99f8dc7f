//! Derives the proven and the suspect versions from the stored results and the transactions.
//!
//! A transaction ends only after its result is stored. Every pass until then derives the same
//! result again, so neither a restart nor a lagging watch loses a result.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::WaitReason;
use updates_api::api::{
    CanaryStatus, DeferredReboot, Phase, Reason, Reboots, RollbackRecord, RollbackTrigger, Suspect,
    Tristate, UpdateFailure, UpdateTransaction, Version,
};

use crate::backoff;
use crate::context::PlanContext;
use crate::input::{NodeInput, PlanInput};
use crate::plan::{NextStep, PlanAction};
use crate::versions;

/// Maximum number of versions in each list, as for `bannedPackages`. The lists share the 1.5 MB
/// that etcd allows for the `UpdateManager`.
const MAX_VERSIONS: usize = 4096;
/// Maximum number of suspects. Each contains a message of up to 1 KB.
const MAX_SUSPECTS: usize = 64;

/// Returns the stored results together with the failures that are not stored yet.
pub(crate) fn with_failures(input: &PlanInput<'_>, now: Timestamp) -> CanaryStatus {
    let mut results = input.standings.canary.clone();
    for node in input.nodes {
        record_manual_reboot(&mut results, node, now);
        if let Some(transaction) = node.transaction() {
            record_failure(&mut results, node, transaction, input.nodes);
        }
        record_local_rollbacks(&mut results, node, input, now);
    }
    revoke_proofs(&mut results);
    results
}

/// Returns the results to store, including those of the updates that end in `steps`. Postpones the
/// end of those updates until the results are stored.
pub(crate) fn with_completions(
    ctx: &PlanContext<'_, '_>,
    steps: &mut BTreeMap<&str, NextStep>,
) -> CanaryStatus {
    let is_finish = |step: &NextStep| matches!(step, NextStep::Act(PlanAction::Finish { .. }));
    let mut results = ctx.canary.clone();
    for (name, _) in steps.iter().filter(|(_, step)| is_finish(step)) {
        if let Some(node) = ctx.nodes.get(name)
            && let Some(transaction) = node.transaction()
        {
            record_completion(&mut results, node, transaction);
        }
    }

    revoke_proofs(&mut results);
    prune_suspects(&mut results.suspects, ctx);
    prune_reboots(&mut results, ctx);
    retain_outstanding(&mut results.proven, ctx);
    retain_outstanding(&mut results.failed_requests, ctx);

    // Without a spec, there may be no `UpdateManager` in which to store the results. Only a suspect
    // is worth waiting for then.
    let stored = &ctx.input.standings.canary;
    let has_new_suspects = results.suspects != stored.suspects;
    let has_new_results = has_new_suspects || results != *stored && ctx.input.spec.is_some();

    for (name, step) in steps {
        // After `Broken`, a reboot that timed out looks like a reboot that the host refused.
        let phase = ctx
            .nodes
            .get(name)
            .and_then(|node| Some(node.transaction()?.phase));
        let leaves_broken = phase == Some(Phase::Broken)
            && matches!(step, NextStep::Act(PlanAction::SetTransaction(to)) if to.rebooted && to.phase != Phase::Broken);
        if is_finish(step) && has_new_results || leaves_broken && has_new_suspects {
            *step = NextStep::Wait(WaitReason::for_reason(Reason::Updating));
        }
    }

    results
}

fn has_rebooted(node: &NodeInput<'_>, t: &UpdateTransaction) -> bool {
    let boot = node.status().and_then(|status| status.boot_id.as_ref());
    t.rebooted && boot != t.boot_id.as_ref()
}

/// Returns true if a failure counts against the versions of the update.
fn blames_versions(node: &NodeInput<'_>, t: &UpdateTransaction, reason: &Reason) -> bool {
    match reason {
        _ if !t.host_modified && !t.rebooted => false,
        // A host that refused to reboot has not tried the versions.
        Reason::RebootFailed => {
            t.phase == Phase::Broken || t.rollback.is_some() || has_rebooted(node, t)
        }
        Reason::NodeNotReady | Reason::PlanFailed => true,
        reason => backoff::is_harmful(reason),
    }
}

fn record_failure(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    nodes: &[NodeInput<'_>],
) {
    let is_own = |suspect: &Suspect| suspect.node == node.name() && suspect.transaction == t.id;
    let Some(failure) = &t.failure else {
        return;
    };

    let request = t.request.as_ref().map(Version::of_request);
    results.failed_requests.extend(request.clone());
    if !blames_versions(node, t, &failure.reason) || results.suspects.iter().any(is_own) {
        return;
    }

    let mut versions = versions::attempted(node, t);
    versions.retain(|version| Some(version) != request.as_ref());
    if t.rebooted {
        versions.extend(take_deferred(results, node));

        // Suspect packages protect only the nodes that still have to get the kernel from them.
        let has_packages = versions
            .iter()
            .any(|v| matches!(v, Version::Package(p) if !p.is_k3s_update()));
        let others = nodes.iter().filter(|other| other.name() != node.name());
        let mut pending = others.filter_map(versions::pending_kernel);
        let kernel = t
            .kernel
            .as_deref()
            .filter(|kernel| !has_packages || pending.any(|other| other == *kernel));
        versions.extend(kernel.map(Version::of_kernel));
    }

    results.suspects.push(Suspect {
        node: node.name().to_owned(),
        transaction: t.id.clone(),
        versions,
        failure: failure.clone(),
        released: false,
    });
}

/// Handles a canary that rebooted outside an update. No check has run, so the reboot proves
/// nothing. If the old kernel is running, the versions are suspect, unless the new kernel still
/// waits for its trial boot.
fn record_manual_reboot(results: &mut CanaryStatus, node: &NodeInput<'_>, now: Timestamp) {
    let Some(status) = node.status().filter(|status| status.boot_id.is_some()) else {
        return;
    };
    if node.transaction().is_some_and(|t| t.rebooted) {
        return;
    }

    let has_fallback = status.boot.iter().any(|boot| boot.no_fallback.is_none());
    let rebooted = results.awaiting_reboot.extract_if(.., |deferred| {
        let awaits_trial =
            has_fallback && status.wrong_kernel(deferred.kernel.as_deref()).is_some();
        deferred.node == node.name()
            && status.boot_id.as_ref() != Some(&deferred.boot_id)
            && !awaits_trial
    });

    for deferred in rebooted {
        if let Some(message) = status.wrong_kernel(deferred.kernel.as_deref()) {
            results.suspects.push(Suspect {
                node: deferred.node,
                transaction: deferred.transaction,
                versions: deferred.versions,
                failure: UpdateFailure {
                    reason: Reason::RebootFailed,
                    message,
                    at: Time(now),
                },
                released: false,
            });
        }
    }
}

/// Returns the rollbacks that an administrator has started on the host, without the API.
fn local_rollbacks<'a>(node: &NodeInput<'a>) -> impl Iterator<Item = &'a RollbackRecord> + use<'a> {
    let records = node.status().into_iter().flat_map(|s| &s.rollbacks);
    records.filter(|record| record.trigger == Some(RollbackTrigger::Local))
}

/// Marks the versions that were rolled back on the host as suspect.
/// A node's report is not enough for a ban.
fn record_local_rollbacks(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    input: &PlanInput<'_>,
    now: Timestamp,
) {
    for record in local_rollbacks(node) {
        let mut suspects = results.suspects.iter();
        let is_recorded = suspects.any(|suspect| {
            suspect.node == node.name() && suspect.transaction == record.transaction
        });
        let Some(spec) = input.spec.filter(|_| !is_recorded) else {
            continue;
        };

        let bans = spec.blocked_packages();
        let packages = record.packages.iter();
        let packages = packages.filter(|p| !p.is_k3s_update() && !bans.includes(p));
        let versions: BTreeSet<_> = packages.cloned().map(Version::Package).collect();
        if !versions.is_empty() {
            results.suspects.push(Suspect {
                node: node.name().to_owned(),
                transaction: record.transaction.clone(),
                versions,
                failure: UpdateFailure {
                    reason: Reason::RolledBack,
                    message: "an administrator rolled back on the host".into(),
                    at: Time(now),
                },
                released: false,
            });
        }
    }
}

fn record_completion(results: &mut CanaryStatus, node: &NodeInput<'_>, t: &UpdateTransaction) {
    let is_own = |name: &str, id| name == node.name() && id == &t.id;
    let mut suspects = results.suspects.iter();
    let mut reboots = results.awaiting_reboot.iter();
    let is_recorded = suspects.any(|suspect| is_own(&suspect.node, &suspect.transaction))
        || reboots.any(|deferred| is_own(&deferred.node, &deferred.transaction));
    let Some(status) = node.status().filter(|_| !is_recorded) else {
        return;
    };

    let is_installed = t.host_modified
        && t.rollback.is_none()
        && t.failure
            .as_ref()
            .is_none_or(|failure| match &failure.reason {
                Reason::RebootFailed => true,
                Reason::PackageManagerLocked => false,
                reason => !backoff::is_failure(reason),
            });
    // With `reboot: never`, the operator would wait forever for the reboot.
    let awaits_reboot = t.reboot != Reboots::Never
        && status.reboot.needed == Tristate::Yes
        && !has_rebooted(node, t);

    if is_installed && awaits_reboot {
        let attempted = versions::attempted(node, t);
        let mut earlier = take_deferred(results, node);
        // The reboot starts only the latest kernel.
        if attempted.iter().any(versions::is_kernel) {
            earlier.retain(|version| !versions::is_kernel(version));
        }

        let deferred = status.boot_id.clone().map(|boot_id| DeferredReboot {
            node: node.name().to_owned(),
            transaction: t.id.clone(),
            versions: &attempted | &earlier,
            boot_id,
            kernel: status.reboot.kernel.clone(),
        });
        results.awaiting_reboot.extend(deferred);
    } else if t.failure.is_none() {
        results.proven.extend(versions::attempted(node, t));
        if t.rebooted && t.rollback.is_none() {
            let deferred = take_deferred(results, node);
            results.proven.extend(deferred);
        }
    }
}

/// Removes and returns the versions that wait for a reboot of `node`.
fn take_deferred(results: &mut CanaryStatus, node: &NodeInput<'_>) -> BTreeSet<Version> {
    let reboots = &mut results.awaiting_reboot;
    let own = reboots.extract_if(.., |deferred| deferred.node == node.name());
    own.flat_map(|deferred| deferred.versions).collect()
}

/// Removes the proof of each suspect version, so that a release starts with a canary again.
fn revoke_proofs(results: &mut CanaryStatus) {
    let suspects = results.suspects.iter().filter(|suspect| !suspect.released);
    for version in suspects.flat_map(|suspect| &suspect.versions) {
        results.proven.remove(version);
    }
}

/// Removes the suspects that a release, a ban or a new revision of a Plan has resolved.
fn prune_suspects(suspects: &mut Vec<Suspect>, ctx: &PlanContext<'_, '_>) {
    let nodes = || ctx.input.nodes.iter();
    suspects.retain_mut(|suspect| {
        suspect.versions.retain(|version| match version {
            Version::Package(package) => !ctx.rules.is_banned(package),
            Version::Patch(patch) => !ctx.rules.is_patch_banned(*patch),
            Version::Kernel(_) | Version::Request { .. } => true,
            Version::Plan { .. } => !nodes()
                .filter_map(|node| node.plan)
                .any(|plan| version.is_replaced_by(&plan.run)),
        });

        // Without its entry, a failure that the node still reports would be recorded again.
        let node = ctx.nodes.get(suspect.node.as_str());
        let transaction = node.and_then(|node| node.transaction());
        let is_in_progress = transaction.is_some_and(|t| t.id == suspect.transaction);
        let mut rollbacks = node.into_iter().flat_map(|node| local_rollbacks(node));
        let is_reported = is_in_progress || rollbacks.any(|r| r.transaction == suspect.transaction);
        !suspect.versions.is_empty() && (!suspect.released || is_reported)
    });

    // At the limit, the suspects that protect another node remain. A node therefore cannot displace
    // those suspects by failing with invented versions.
    let versions: usize = suspects.iter().map(|suspect| suspect.versions.len()).sum();
    if suspects.len() > MAX_SUSPECTS || versions > MAX_VERSIONS {
        suspects.sort_by_cached_key(|suspect| {
            let others = nodes().filter(|node| node.name() != suspect.node);
            let mut lacking = others.flat_map(versions::outstanding);
            !lacking.any(|version| suspect.versions.contains(&version))
        });
        suspects.truncate(MAX_SUSPECTS);
        let mut room = MAX_VERSIONS;
        suspects.retain_mut(|suspect| fit_versions(&mut suspect.versions, &mut room));
    }
}

/// Removes the deferred reboots that will not happen, or whose versions another node has proven.
/// A banned kernel remains, because its entry prevents the reboot.
fn prune_reboots(results: &mut CanaryStatus, ctx: &PlanContext<'_, '_>) {
    let bans = &ctx.rules.bans;
    let mut room = MAX_VERSIONS;
    results.awaiting_reboot.retain_mut(|deferred| {
        let will_reboot = ctx.nodes.get(deferred.node.as_str()).is_some_and(|node| {
            let is_needed = node
                .status()
                .is_none_or(|s| s.reboot.needed != Tristate::No);
            let is_allowed = ctx.rules.node_scope(node).group.reboot != Reboots::Never;
            node.transaction().is_some() || is_needed && is_allowed
        });
        deferred
            .versions
            .retain(|v| !results.proven.contains(v) || versions::is_banned_kernel(v, bans));
        will_reboot && fit_versions(&mut deferred.versions, &mut room)
    });
}

/// Keeps only the versions that a node still lacks. If a node finds a removed version later, the
/// version gets another canary.
fn retain_outstanding(known: &mut BTreeSet<Version>, ctx: &PlanContext<'_, '_>) {
    let mut unseen = std::mem::take(known);
    for version in ctx.input.nodes.iter().flat_map(versions::outstanding) {
        if unseen.is_empty() || known.len() >= MAX_VERSIONS {
            break;
        }
        known.extend(unseen.take(&version));
    }
}

/// Truncates `versions` to `room` entries, and reduces `room`. Returns true if a version remains.
fn fit_versions(versions: &mut BTreeSet<Version>, room: &mut usize) -> bool {
    while versions.len() > *room {
        versions.pop_last();
    }
    *room -= versions.len();
    !versions.is_empty()
}
