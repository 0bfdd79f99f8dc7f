//! Derives the proven and the suspect versions from the stored results and the transactions.
//!
//! A transaction ends only after its result is stored. Every pass until then derives the same
//! result again, so neither a restart nor a lagging watch loses a result.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Attempt, AttemptResult, CanaryStatus, DeferredReboot, Phase, Reason, Reboots, Tristate,
    UpdateFailure, UpdateTransaction, Version,
};
use updates_api::{TransactionId, WaitReason};

use super::experiment;
use super::suspects::{self, take_deferred};
use crate::context::PlanContext;
use crate::input::versions::{self, MAX_VERSIONS, fit_versions};
use crate::input::{NodeInput, PlanInput};
use crate::plan::{NextStep, PlanAction};

/// Returns the stored results together with the failures that are not stored yet.
pub(crate) fn with_failures(input: &PlanInput<'_>, now: Timestamp) -> CanaryStatus {
    let mut results = input.standings.canary.clone();
    for node in input.nodes {
        record_manual_reboot(&mut results, node, now);
        if let Some(transaction) = node.transaction() {
            suspects::record_progress(&mut results, node, transaction, input);
        }
        suspects::record_local_rollbacks(&mut results.suspects, node, now);
    }

    suspects::prune(&mut results.suspects, input, now);
    for suspect in &mut results.suspects {
        experiment::schedule(suspect, input, now);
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
    prune_reboots(&mut results, ctx);
    retain_outstanding(&mut results.proven, ctx);
    retain_outstanding(&mut results.failed_requests, ctx);

    // Without a spec, there may be no `UpdateManager` in which to store the results. Only a suspect
    // is worth waiting for then.
    let stored = &ctx.input.standings.canary;
    let has_new_suspects = results.suspects != stored.suspects;
    let has_new_results = has_new_suspects || results != *stored && ctx.input.spec.is_some();

    for (name, step) in steps {
        let before = ctx.nodes.get(name).and_then(|node| node.transaction());
        // After `Broken`, a reboot that timed out looks like a reboot that the host refused.
        let loses_evidence = before.is_some_and(|t| {
            matches!(step, NextStep::Act(PlanAction::SetTransaction(to))
                if to.id != t.id || to.rebooted && t.phase == Phase::Broken && to.phase != t.phase)
        });
        if is_finish(step) && has_new_results || loses_evidence && has_new_suspects {
            *step = NextStep::Wait(WaitReason::for_reason(Reason::Updating));
        }
    }

    results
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
            let failure = UpdateFailure {
                reason: Reason::RebootFailed,
                message,
                at: Time(now),
            };
            let (id, result) = (&deferred.transaction, AttemptResult::NotRolledBack);
            results.suspects.push(suspects::new_suspect(
                node,
                id,
                deferred.versions,
                failure,
                result,
            ));
        }
    }
}

fn record_completion(results: &mut CanaryStatus, node: &NodeInput<'_>, t: &UpdateTransaction) {
    let is_own = |name: &str, id: &TransactionId| name == node.name() && *id == t.id;
    let mut attempts = results
        .suspects
        .iter()
        .flat_map(|suspect| &suspect.attempts);
    let mut reboots = results.awaiting_reboot.iter();
    let has_failed =
        |attempt: &Attempt| t.failure.is_some() && is_own(&attempt.node, &attempt.transaction);
    let is_recorded = attempts.any(has_failed)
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
                reason => !reason.is_failure(),
            });
    // With `reboot: never`, the operator would wait forever for the reboot.
    let awaits_reboot = t.reboot != Reboots::Never
        && status.reboot.needed == Tristate::Yes
        && !node.has_rebooted(t);

    if is_installed || t.failure.is_none() {
        suspects::record_success(&mut results.suspects, node, t);
    }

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
        let mut completed = versions::attempted(node, t);
        if t.rebooted && t.rollback.is_none() {
            completed.extend(take_deferred(results, node));
        }
        if !t.unproven {
            results.proven.extend(completed);
        }
    }
}

/// Removes the proof of each suspect version, so that a release starts with a canary again.
fn revoke_proofs(results: &mut CanaryStatus) {
    let suspects = results.suspects.iter().filter(|suspect| !suspect.released);
    for version in suspects.flat_map(|suspect| &suspect.versions) {
        results.proven.remove(version);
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
