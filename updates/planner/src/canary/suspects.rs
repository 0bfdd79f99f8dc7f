//! Records each failed update as an attempt of an experiment, and removes finished experiments.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::TransactionId;
use updates_api::api::{
    Attempt, AttemptResult, CanaryStatus, Phase, Reason, Reboots, RecordState, RollbackRecord,
    RollbackTrigger, Suspect, UpdateFailure, UpdateTransaction, Version,
};

use super::experiment;
use crate::input::{NodeInput, PlanInput};
use crate::versions::{MAX_VERSIONS, fit_versions};
use crate::{backoff, versions};

/// Maximum number of suspects. Each contains a message of up to 1 KB.
const MAX_SUSPECTS: usize = 64;
/// Maximum number of attempts that a suspect keeps. No rule counts more than three.
const MAX_ATTEMPTS: usize = 8;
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
        versions,
        kernel: None,
        attempts: vec![Attempt {
            node: node.name().to_owned(),
            transaction: transaction.clone(),
            at: failure.at.clone(),
            result,
            failed_checks: None,
            after_boot: false,
        }],
        failure,
        next_trial: None,
        released: false,
    }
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
        Some(Reason::NodeNotReady | Reason::PlanFailed) => true,
        Some(reason) if backoff::is_failure(reason) => backoff::is_harmful(reason),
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
    let has = |suspect: &Suspect, id: &TransactionId| {
        suspect.attempts.iter().any(|a| a.transaction == *id)
    };
    let is_own = |s: &Suspect| has(s, &t.id) || t.retrial.as_ref().is_some_and(|r| has(s, &r.of));
    let covers = |s: &Suspect| !versions.is_empty() && versions.is_subset(&s.versions);
    suspects
        .iter()
        .position(is_own)
        .or_else(|| suspects.iter().position(covers))
}

/// Adds the current result of a failed update to its experiment.
pub(super) fn record_failure(
    results: &mut CanaryStatus,
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    input: &PlanInput<'_>,
) {
    let request = t.request.as_ref().map(Version::of_request);
    results
        .failed_requests
        .extend(request.clone().filter(|_| t.failure.is_some()));
    let Some(failure) = blaming_failure(node, t) else {
        return;
    };

    let mut versions = versions::attempted(node, t);
    versions.retain(|version| Some(version) != request.as_ref());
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

    let record = node.rollback_record(&t.id);
    let result = match record.and_then(|record| record.trigger) {
        Some(RollbackTrigger::Local) => AttemptResult::NotRolledBack,
        _ => experiment::result_of(t, node.rollback_policy(input.spec)),
    };
    let mut suspect = new_suspect(node, &t.id, versions, failure, result);
    for attempt in &mut suspect.attempts {
        attempt.failed_checks = t.failed_checks;
        attempt.after_boot = t.rebooted;
    }

    let index = position(&results.suspects, t, &suspect.versions);
    // The experiment of a trial ends with the ban.
    if index.is_none() && t.retrial.is_some() {
        return;
    }
    if let Some(earlier) = index.and_then(|index| results.suspects.get(index)) {
        // A later attempt on another node has replaced the failure that this node still reports.
        let is_known = earlier.attempts.iter().any(|a| a.transaction == t.id);
        if is_known && (earlier.transaction != t.id || earlier.released) {
            return;
        }

        if is_known || t.packages.is_empty() && t.patches.is_empty() {
            suspect.versions.clone_from(&earlier.versions);
        }
        let others = earlier.attempts.iter().filter(|a| a.transaction != t.id);
        let mut attempts: Vec<_> = others.rev().take(MAX_ATTEMPTS - 1).cloned().collect();
        attempts.reverse();
        suspect.attempts.splice(..0, attempts);
    }

    let restored = record.filter(|record| record.state == RecordState::Restored);
    if t.rollback.is_some() && restored.is_none() {
        let is_running =
            |kernel: &String| node.status().is_some_and(|status| status.kernel == *kernel);
        suspect.kernel = t.kernel.clone().filter(|kernel| !is_running(kernel));
    }
    if result == AttemptResult::RollbackHelped {
        exonerate(&mut suspect.versions, t, restored);
    }

    match index.and_then(|index| results.suspects.get_mut(index)) {
        Some(earlier) => *earlier = suspect,
        None => results.suspects.push(suspect),
    }
}

/// Removes the versions that were still installed when the node passed its checks again.
fn exonerate(
    versions: &mut BTreeSet<Version>,
    t: &UpdateTransaction,
    restored: Option<&RollbackRecord>,
) {
    let fell_back = t
        .rollback
        .as_ref()
        .is_some_and(|rollback| rollback.fell_back);
    let is_removed = |version: &Version| match (version, restored.filter(|_| !fell_back)) {
        (Version::Package(package), Some(record)) => {
            // An earlier update can have installed the kernel that this update has booted.
            record.packages.contains(package) || t.rebooted && versions::is_kernel(version)
        }
        _ => {
            versions::is_kernel(version)
                || t.kernel.as_deref().map(Version::of_kernel).as_ref() == Some(version)
        }
    };

    if versions.iter().any(is_removed) {
        versions.retain(is_removed);
    }
}

/// Releases the suspect whose trial `t` has passed.
pub(super) fn record_success(
    suspects: &mut [Suspect],
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
) {
    let index = position(suspects, t, &BTreeSet::new());
    if let Some(suspect) = index.and_then(|index| suspects.get_mut(index)) {
        suspect.released = true;
        suspect.next_trial = None;
        suspect
            .attempts
            .retain(|attempt| attempt.transaction != t.id);
        suspect.attempts.push(Attempt {
            node: node.name().to_owned(),
            transaction: t.id.clone(),
            at: t.started_at.clone(),
            result: AttemptResult::Passed,
            failed_checks: None,
            after_boot: false,
        });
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
        if suspect
            .versions
            .iter()
            .any(|v| versions::is_banned_kernel(v, &bans))
        {
            suspect.kernel = None;
            suspect
                .versions
                .retain(|v| !matches!(v, Version::Kernel(_)));
        }
        suspect.versions.retain(|version| match version {
            Version::Package(package) => !bans.includes(package),
            Version::Patch(patch) => !spec.banned_patches.contains(patch),
            _ => !nodes()
                .filter_map(|node| node.plan)
                .any(|plan| version.is_replaced_by(&plan.run)),
        });

        // Without its entry, a failure that a node still reports would count as new.
        let is_own = |id: &TransactionId| suspect.attempts.iter().any(|a| a.transaction == *id);
        let is_reported = nodes().any(|node| {
            node.transaction().is_some_and(|t| is_own(&t.id))
                || local_rollbacks(node).any(|r| is_own(&r.transaction))
        });
        let is_pending = !suspect.released
            && (suspect.kernel.is_some()
                || suspect
                    .versions
                    .iter()
                    .any(|v| matches!(v, Version::Kernel(_)))
                || now.duration_since(suspect.failure.at.0) < DISCOVERY_TIME
                || !nodes().all(experiment::has_listing));
        let is_lacking = || {
            nodes()
                .flat_map(versions::outstanding)
                .any(|v| suspect.versions.contains(&v))
        };
        !suspect.versions.is_empty() && (is_reported || is_pending || is_lacking())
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
    }
}
