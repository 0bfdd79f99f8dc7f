//! Records each failed update as an attempt of an experiment, and removes finished experiments.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Attempt, AttemptResult, CanaryStatus, Phase, Reason, Reboots, RecordState, RollbackRecord,
    RollbackTrigger, Suspect, UpdateFailure, UpdateTransaction, Version, Work,
};
use updates_api::{BannedPackages, PackageName, TransactionId};

use super::experiment;
use crate::due::eligibility::listed_updates;
use crate::input::groups;
use crate::input::versions;
use crate::input::versions::{MAX_VERSIONS, fit_versions};
use crate::input::{NodeInput, PlanInput};

/// Maximum number of suspects. Each contains a message of up to 1 KB.
const MAX_SUSPECTS: usize = 64;
/// Maximum number of attempts that a suspect keeps. A search among 4,096 groups has 12 failures.
const MAX_ATTEMPTS: usize = 16;
/// Time after a failure within which every node checks for updates, and may find the versions.
const DISCOVERY_TIME: SignedDuration = SignedDuration::from_hours(25);

/// Returns a suspect with one attempt.
pub(super) fn new_suspect(
    node: &NodeInput<'_>,
    transaction: &TransactionId,
    versions: BTreeSet<Version>,
    failure: UpdateFailure,
    result: AttemptResult,
) -> Suspect {
    Suspect {
        node: node.name().to_owned(),
        transaction: transaction.clone(),
        candidates: versions.clone(),
        versions,
        trials: 0,
        kernel: None,
        attempts: vec![new_attempt(node, transaction, &failure.at, result)],
        failure,
        next_trial: None,
        released: false,
    }
}

fn new_attempt(
    node: &NodeInput<'_>,
    transaction: &TransactionId,
    at: &Time,
    result: AttemptResult,
) -> Attempt {
    Attempt {
        node: node.name().to_owned(),
        transaction: transaction.clone(),
        at: at.clone(),
        result,
        failed_checks: None,
        after_boot: false,
        repeats: false,
    }
}

/// Adds the attempt of `t`, or replaces its earlier result.
fn put_attempt(suspect: &mut Suspect, t: &UpdateTransaction, attempt: Attempt) {
    if suspect.attempt(&t.id).is_none() {
        let next = suspect.trials.saturating_add(1);
        suspect.trials = t.retrial.as_ref().map_or(0, |_| next);
    }
    suspect.attempts.retain(|known| known.transaction != t.id);
    suspect.attempts.push(attempt);

    // A broken node keeps reporting its attempt, which would otherwise count as new.
    let mut results = suspect.attempts.iter().map(|attempt| attempt.result);
    let oldest = results.position(|result| result != AttemptResult::NodeBroken);
    if suspect.attempts.len() > MAX_ATTEMPTS {
        suspect.attempts.remove(oldest.unwrap_or(0));
    }
}

/// Removes the versions that are no longer suspect, and ends an experiment without versions.
fn release(suspect: &mut Suspect, is_released: impl Fn(&Version) -> bool) {
    suspect.versions.retain(|version| !is_released(version));
    suspect.candidates.retain(|version| !is_released(version));
    suspect.released |= suspect.versions.is_empty();
}

/// Removes and returns the versions that wait for a reboot of `node`.
pub(super) fn take_deferred(results: &mut CanaryStatus, node: &NodeInput<'_>) -> BTreeSet<Version> {
    let reboots = &mut results.awaiting_reboot;
    let own = reboots.extract_if(.., |deferred| deferred.node == node.name());
    own.flat_map(|deferred| deferred.versions).collect()
}

/// Returns the failure of `t` that counts against its versions.
fn blaming_failure(node: &NodeInput<'_>, t: &UpdateTransaction) -> Option<UpdateFailure> {
    let is_broken = t.phase == Phase::Broken;
    let blames = match t.failure.as_ref().map(|failure| &failure.reason) {
        _ if !t.host_modified && !t.rebooted => false,
        Some(Reason::PackageManagerLocked) if !is_broken && t.rollback.is_none() => false,
        // A trial that has missed its reboot cannot release the versions that it leaves installed.
        Some(_)
            if t.retrial.is_some()
                && t.reboot == Reboots::Always
                && t.phase == Phase::Finalizing
                && !node.has_rebooted(t) =>
        {
            true
        }
        // A host that refused to reboot has not tried the versions.
        Some(Reason::RebootFailed) => is_broken || t.rollback.is_some() || node.has_rebooted(t),
        Some(Reason::NodeNotReady) => true,
        Some(Reason::CommandFailed) if t.plan.is_some() => true,
        Some(reason) if reason.is_failure() && *reason != Reason::CommandFailed => {
            reason.is_harmful()
        }
        _ if is_broken => {
            return Some(UpdateFailure {
                reason: Reason::Broken,
                message: "the health checks have no result".into(),
                at: t.since.clone(),
            });
        }
        _ => false,
    };
    t.failure.clone().filter(|_| blames)
}

/// Returns the index of the suspect to which `t` belongs. An update also continues a released
/// experiment if the update contains no other version.
fn position(
    suspects: &[Suspect],
    t: &UpdateTransaction,
    versions: &BTreeSet<Version>,
) -> Option<usize> {
    let has = |suspect: &Suspect, id: &TransactionId| suspect.attempt(id).is_some();
    let is_own = |s: &Suspect| has(s, &t.id) || t.retrial.as_ref().is_some_and(|r| has(s, &r.of));
    let covers = |s: &Suspect| !versions.is_empty() && versions.is_subset(&s.versions);
    suspects
        .iter()
        .position(is_own)
        .or_else(|| suspects.iter().position(covers))
}

/// Adds the result of `t` so far to its experiment, or starts an experiment.
pub(super) fn record_progress(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    input: &PlanInput<'_>,
) {
    let request = t.request.as_ref().map(Version::of_request);
    results
        .failed_requests
        .extend(request.filter(|_| t.failure.is_some()));

    let is_skipped = t.failure.iter().any(|f| f.reason == Reason::BlockedOnHost);
    if let Some(failure) = blaming_failure(node, t) {
        record_failure(results, node, t, failure, input);
    } else if t.phase == Phase::PreparingTrial && t.failure.is_none() {
        record_success(&mut results.suspects, node, t);
    } else if is_skipped && t.retrial.as_ref().is_some_and(|retrial| retrial.partial) {
        // A part that the host cannot install on its own joins the last trial.
        let skipped: BTreeSet<_> = versions::of_transaction(t).collect();
        let index = position(&results.suspects, t, &BTreeSet::new());
        if let Some(suspect) = index.and_then(|index| results.suspects.get_mut(index)) {
            suspect.candidates = &suspect.candidates - &skipped;
        }
    }
}

/// Returns the versions that `t` has installed or booted.
fn tried_versions(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    input: &PlanInput<'_>,
) -> BTreeSet<Version> {
    let mut versions = versions::attempted(node, t);
    versions.retain(|version| !matches!(version, Version::Request { .. }));
    if t.rebooted {
        versions.extend(take_deferred(results, node));

        // Suspect packages protect only the nodes that still have to get the kernel from them.
        let has_packages = versions
            .iter()
            .any(|v| matches!(v, Version::Package(p) if !p.is_k3s_update()));
        let others = input
            .nodes
            .iter()
            .filter(|other| other.name() != node.name());
        let mut pending = others.filter_map(versions::pending_kernel);
        let kernel = t
            .kernel
            .as_deref()
            .filter(|kernel| !has_packages || pending.any(|other| other == *kernel));
        versions.extend(kernel.map(Version::of_kernel));
    }
    versions
}

fn record_failure(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    failure: UpdateFailure,
    input: &PlanInput<'_>,
) {
    let tried = tried_versions(results, node, t, input);
    let record = node.rollback_record(t.activates.as_ref().unwrap_or(&t.id));
    let result = match record.and_then(|record| record.trigger) {
        Some(RollbackTrigger::Local) => AttemptResult::NotRolledBack,
        _ => experiment::result_of(t, node.rollback_policy(input.spec)),
    };

    // The experiment of a trial ends with the ban.
    let mut index = position(&results.suspects, t, &tried);
    if index.is_none() && t.retrial.is_none() && !tried.is_empty() {
        index = Some(results.suspects.len());
        let suspect = new_suspect(node, &t.id, tried.clone(), failure.clone(), result);
        results.suspects.push(suspect);
    }
    let Some(suspect) = index.and_then(|index| results.suspects.get_mut(index)) else {
        return;
    };

    let repeats = match suspect.attempt(&t.id) {
        Some(known) if known.result != AttemptResult::Passed => {
            // A later attempt on another node has replaced the failure that this node still reports.
            if suspect.attempts.last() != Some(known) || suspect.released {
                return;
            }
            let repeats = known.repeats;
            suspect.candidates.extend(&tried & &suspect.versions);
            repeats
        }
        passed => {
            let repeats = passed.is_none() && repeats_failure(suspect, t);
            if suspect.released {
                suspect.versions.clear();
            }
            // The trial of an installed kernel has no packages, but boots all candidates.
            if t.work != Work::Reboot || t.retrial.is_none() || suspect.released {
                suspect.candidates.clone_from(&tried);
            } else if suspect.candidates.is_empty() {
                suspect.candidates.clone_from(&suspect.versions);
            }
            suspect.versions.extend(suspect.candidates.iter().cloned());
            suspect.released = false;
            repeats
        }
    };

    let attempt = Attempt {
        failed_checks: t.failed_checks,
        after_boot: t.rebooted,
        repeats,
        ..new_attempt(node, &t.id, &failure.at, result)
    };
    put_attempt(suspect, t, attempt);
    node.name().clone_into(&mut suspect.node);
    suspect.transaction.clone_from(&t.id);
    suspect.failure = failure;

    let restored = record.filter(|record| record.state == RecordState::Restored);
    if t.kernel.is_some() || t.retrial.is_none() {
        suspect.kernel = remaining_kernel(suspect, node, t, restored);
    }

    if result == AttemptResult::RollbackHelped {
        exonerate(suspect, t, restored);
    }
    narrow_candidates(suspect, &tried, t, record);
}

/// Returns the suspect kernel that the rollback of `t` has stopped, but not removed.
fn remaining_kernel(
    suspect: &Suspect,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    restored: Option<&RollbackRecord>,
) -> Option<String> {
    let mut removed = restored.iter().flat_map(|record| &record.packages);
    let is_left = t.rollback.is_some()
        && suspect.versions.iter().any(|v| is_booted_kernel(v, t))
        && !removed.any(|package| versions::is_kernel(&Version::Package(package.clone())));
    let is_running = |kernel: &String| node.status().is_some_and(|status| status.kernel == *kernel);
    t.kernel
        .clone()
        .filter(|kernel| is_left && !is_running(kernel))
}

/// Returns true if the failure of `t` counts together with the previous failure of `suspect`.
fn repeats_failure(suspect: &Suspect, t: &UpdateTransaction) -> bool {
    if let Some(retrial) = &t.retrial {
        return retrial.repeats;
    }

    // A rollback on a second node bans only versions that a search cannot divide further.
    let mut results = suspect.attempts.iter().map(|attempt| attempt.result);
    let last = suspect.attempts.last();
    suspect.versions.len() == 1
        || last.is_some_and(|last| last.result == AttemptResult::Passed && last.repeats)
        || results.all(|result| result != AttemptResult::RollbackHelped)
}

/// Returns true if `version` is the kernel that `t` has booted, or one of its packages. An earlier
/// update can have installed that kernel.
fn is_booted_kernel(version: &Version, t: &UpdateTransaction) -> bool {
    t.rebooted && versions::is_kernel(version)
        || t.kernel.as_deref().map(Version::of_kernel).as_ref() == Some(version)
}

/// Releases the candidates that were still installed when the node passed its checks again.
fn exonerate(suspect: &mut Suspect, t: &UpdateTransaction, restored: Option<&RollbackRecord>) {
    let is_removed = |version: &Version| {
        let mut removed = restored.iter().flat_map(|record| &record.packages);
        is_booted_kernel(version, t)
            || matches!(version, Version::Package(package) if removed.any(|p| p == package))
    };

    let (removed, kept): (BTreeSet<_>, BTreeSet<_>) =
        suspect.candidates.iter().cloned().partition(is_removed);
    // The rollback of an earlier update can remove only a banned version, which is no candidate.
    if !removed.is_empty() || t.activates.is_some() && restored.is_some() {
        release(suspect, |version| kept.contains(version));
    }
}

/// Limits the candidates to the kernel that did not boot, or to the packages that the package manager
/// has named. If the node has not recovered, all versions of `t` remain candidates.
fn narrow_candidates(
    suspect: &mut Suspect,
    tried: &BTreeSet<Version>,
    t: &UpdateTransaction,
    record: Option<&RollbackRecord>,
) {
    let has_recovered = matches!(
        suspect.last_result(),
        Some(
            AttemptResult::RollbackHelped
                | AttemptResult::InstallFailed
                | AttemptResult::Inconclusive
        )
    );
    let fell_back = t.rollback.iter().any(|rollback| rollback.fell_back);
    let is_named = |version: &Version| {
        let mut failed = record.iter().flat_map(|record| &record.failed);
        fell_back && is_booted_kernel(version, t)
            || matches!(version, Version::Package(package) if failed.any(|p| p == package))
    };

    // After their ban, the named versions are only in `tried`.
    if has_recovered && suspect.candidates.union(tried).any(is_named) {
        suspect.candidates.retain(is_named);
    }
}

/// Releases the versions of the trial `t`, which has passed.
pub(super) fn record_success(
    suspects: &mut [Suspect],
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
) {
    let index = position(suspects, t, &BTreeSet::new());
    let suspect = index.and_then(|index| suspects.get_mut(index));
    let is_recorded = |s: &Suspect| {
        s.attempt(&t.id)
            .is_some_and(|a| a.result == AttemptResult::Passed)
    };
    if let Some(suspect) = suspect.filter(|suspect| !is_recorded(suspect)) {
        let repeats = t.retrial.as_ref().is_some_and(|retrial| retrial.repeats);
        let attempt = Attempt {
            repeats,
            ..new_attempt(node, &t.id, &t.started_at, AttemptResult::Passed)
        };
        put_attempt(suspect, t, attempt);

        let mut passed = versions::attempted(node, t);
        let has_skipped = versions::of_transaction(t)
            .any(|version| !passed.contains(&version) && suspect.candidates.contains(&version));

        if has_skipped || t.retrial.as_ref().is_some_and(|retrial| retrial.partial) {
            passed.extend(t.kernel.as_deref().map(Version::of_kernel));
            passed.extend(
                suspect
                    .candidates
                    .iter()
                    .filter(|_| repeats && !has_skipped)
                    .cloned(),
            );
            release(suspect, |version| passed.contains(version));
        } else {
            suspect.released = true;
            suspect.next_trial = None;
        }
    }

    // The trial of an older kernel would replace the kernel that this update has booted.
    if t.rebooted && t.kernel.is_some() {
        for suspect in suspects.iter_mut().filter(|s| s.node == node.name()) {
            suspect.kernel = None;
        }
    }
}

/// Returns the rollbacks that an administrator has started on the host, without the API.
fn local_rollbacks<'a>(node: &NodeInput<'a>) -> impl Iterator<Item = &'a RollbackRecord> + use<'a> {
    let records = node.status().into_iter().flat_map(|s| &s.rollbacks);
    records.filter(|record| record.trigger == Some(RollbackTrigger::Local))
}

/// Makes the versions suspect that were rolled back on the host. A node's report is not enough for
/// a ban.
pub(super) fn record_local_rollbacks(
    suspects: &mut Vec<Suspect>,
    node: &NodeInput<'_>,
    now: Timestamp,
) {
    for record in local_rollbacks(node) {
        let mut attempts = suspects.iter().flat_map(|suspect| &suspect.attempts);
        if attempts.any(|a| {
            a.transaction == record.transaction && a.result == AttemptResult::NotRolledBack
        }) {
            continue;
        }

        let packages = record.packages.iter().filter(|p| !p.is_k3s_update());
        let versions = packages.cloned().map(Version::Package).collect();
        let failure = UpdateFailure {
            reason: Reason::RolledBack,
            message: "an administrator rolled back on the host".into(),
            at: Time(now),
        };
        suspects.push(new_suspect(
            node,
            &record.transaction,
            versions,
            failure,
            AttemptResult::NotRolledBack,
        ));
    }
}

/// Removes the versions that are banned or replaced, and the suspects that no node needs.
pub(super) fn prune(suspects: &mut Vec<Suspect>, input: &PlanInput<'_>, now: Timestamp) {
    let nodes = || input.nodes.iter();
    let Some(spec) = input.spec.filter(|_| !suspects.is_empty()) else {
        return;
    };
    let bans = spec.blocked_packages();

    suspects.retain_mut(|suspect| {
        let mut all = suspect.versions.iter();
        let has_banned_kernel = all.any(|v| versions::is_banned_kernel(v, &bans));
        suspect.kernel.take_if(|_| has_banned_kernel);

        let own = nodes().find(|node| node.name() == suspect.node);
        let blocked = own.map(|node| blocked_by_bans(node, suspect, &bans));
        release(suspect, |version| match version {
            Version::Package(package) => {
                bans.includes(package) || blocked.iter().any(|all| all.contains(package))
            }
            Version::Patch(patch) => spec.banned_patches.contains(patch),
            Version::Kernel(_) => has_banned_kernel,
            _ => nodes()
                .filter_map(|node| node.plan)
                .any(|plan| version.is_replaced_by(&plan.run)),
        });

        // Without its entry, a failure that a node still reports would count as new.
        let is_own = |id: &TransactionId| suspect.attempt(id).is_some();
        let is_reported = nodes().any(|node| {
            node.transaction().is_some_and(|t| is_own(&t.id))
                || local_rollbacks(node).any(|r| is_own(&r.transaction))
        });
        let is_pending = !suspect.released
            && (suspect.kernel.is_some()
                || suspect.has_kernel_release()
                || now.duration_since(suspect.failure.at.0) < DISCOVERY_TIME
                || !nodes().all(experiment::has_listing));
        let is_lacking = || {
            nodes()
                .flat_map(versions::outstanding)
                .any(|v| suspect.versions.contains(&v))
        };
        is_reported || is_pending || is_lacking()
    });

    // At the limit, the suspects that protect another node remain. A node therefore cannot displace
    // those suspects by failing with invented versions.
    let versions: usize = suspects.iter().map(|suspect| suspect.versions.len()).sum();
    if suspects.len() > MAX_SUSPECTS || versions > MAX_VERSIONS {
        suspects.sort_by_cached_key(|suspect| {
            let others = nodes().filter(|node| node.name() != suspect.node);
            let mut lacking = others.flat_map(versions::outstanding);
            suspect.released || !lacking.any(|version| suspect.versions.contains(&version))
        });
        suspects.truncate(MAX_SUSPECTS);
        let mut room = MAX_VERSIONS;
        suspects.retain_mut(|suspect| fit_versions(&mut suspect.versions, &mut room));
        for suspect in suspects {
            suspect.candidates = &suspect.candidates & &suspect.versions;
        }
    }
}

/// Returns the suspect packages that `node` cannot install, because they require a banned version.
fn blocked_by_bans(
    node: &NodeInput<'_>,
    suspect: &Suspect,
    bans: &BannedPackages<'_>,
) -> BTreeSet<PackageName> {
    let listed = listed_updates(node.status().and_then(|status| status.packages.as_ref()));
    let is_suspect =
        |name: &PackageName| suspect.versions.contains(&Version::Package(name.clone()));
    let builds = listed.iter();
    let builds: Vec<_> = builds
        .filter(|build| is_suspect(&build.name) || bans.includes(&build.name))
        .collect();
    groups::dependent_builds(&builds, |build| bans.includes(&build.name))
}
