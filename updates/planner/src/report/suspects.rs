//! Describes the suspect versions, and what happens to them next.

use updates_api::api::WatchSubject;
use updates_api::api::{DiagnosisStatus, Suspect, Version, describe_versions};
use updates_api::time_format::in_utc;

use crate::diagnosis::{Aftermath, Case, Diagnosis, Experiment, StopReason};

const MAX_LISTED_NODES: usize = 3;

/// Returns the value of `status.diagnosis`. The cases of one search appear as one suspect.
pub(crate) fn diagnosis_status(diagnosis: &Diagnosis) -> DiagnosisStatus {
    let mut suspects: Vec<Suspect> = Vec::new();

    for Experiment {
        case,
        trial_node,
        exposed_nodes,
        watch,
    } in diagnosis.experiments.iter().rev()
    {
        let node = trial_node.clone().ok();
        let search = suspects.iter_mut().find(|later| {
            node.is_some()
                && later.trial_node == node
                && !later.versions.is_disjoint(&case.failure.versions)
        });
        match search {
            Some(suspect) => suspect.versions.extend(case.versions.iter().cloned()),
            None => suspects.push(Suspect {
                node: case.failure.period.node.clone(),

                versions: case.versions.clone(),
                failure: case.failure.cause.clone(),
                trial_node: node,
                next_step: match (trial_node, watch) {
                    (Ok(node), Some((WatchSubject::Trial, until))) => format!(
                        "The trial on node {node} continues until {}",
                        in_utc(*until)
                    ),
                    (Ok(node), Some((_, until))) => format!(
                        "A trial follows if node {node} works without the update until {}",
                        in_utc(*until)
                    ),
                    (Ok(node), None) => describe_trial(case, node),
                    (Err(reason), _) => describe_decision(*reason, case, exposed_nodes),
                },
            }),
        }
    }
    suspects.reverse();

    DiagnosisStatus {
        evidence: diagnosis.evidence.clone(),
        suspects,
        bans: diagnosis.bans.clone(),
        failed_requests: diagnosis.failed_requests.clone(),
    }
}

fn describe_trial(case: &Case, node: &str) -> String {
    let failed = &case.failure.period.node;

    match (case.failure.aftermath, case.trial_time()) {
        _ if case.awaits_rollback() => {
            format!(
                "Node {failed} rolls the update back. Unless the node fails its probes, that waits for a window"
            )
        }
        _ if case.candidates.is_empty() => {
            format!("A trial on node {node} tests the remaining versions")
        }
        (Aftermath::NodeBroken, Some(at)) => format!(
            "Repair node {failed}. Otherwise, node {node} runs a trial on or after {}",
            at.strftime("%Y-%m-%d")
        ),
        (Aftermath::InstallFailed, _) if failed != node => {
            format!("Check the host of node {failed}. A trial on node {node} decides")
        }
        (Aftermath::WorkloadBroken, _) => {
            format!("The rollback did not help, so node {node} installs the versions again")
        }
        _ if case.candidates.len() == 1 => format!("A trial on node {node} decides"),
        _ => format!(
            "Trials on node {node} search for the bad package among {}",
            describe_versions(&case.candidates)
        ),
    }
}

fn describe_stop(reason: StopReason) -> &'static str {
    match reason {
        StopReason::NoSafeNode => "No node can safely run a trial",
        StopReason::NotRolledBack => "No automatic rollback has tested the cause",
        StopReason::IrreversibleCandidate => {
            "An earlier update can be the cause, and cannot be rolled back"
        }
        StopReason::RollbackDidNotHelp => "Another node has not recovered from the same failure",
        StopReason::NodesBroken => "More than one attempt has left a node broken",
        StopReason::WorkloadFailsAnyway => {
            "Applications have failed twice with and without the update"
        }
        StopReason::Inconclusive => "The trials were inconclusive",
        StopReason::NotReproduced => "The node has failed again, although the trials had passed",
        StopReason::ExclusiveVolume => "A further trial would move a pod with its own volume again",
        StopReason::GuardRollbacks => "A host has had to roll back by itself twice",
        StopReason::TooManyFailures => "Too many trials have failed",
        StopReason::NothingToBan => {
            "The version is at fault, but is no package that smartup can ban"
        }
    }
}

fn describe_decision(reason: StopReason, case: &Case, exposed_nodes: &[String]) -> String {
    let obstacle = describe_stop(reason);
    let period = &case.failure.period;
    let obstacle = if case.failure.rollback.is_none()
        && period.result.failed_after_uncordon()
        && period.packages().next().is_some()
        && period.change != updates_api::api::Change::Relapse
    {
        format!(
            "{obstacle}. To roll the update back, run `smartup updates rollback {}`",
            period.node
        )
    } else {
        obstacle.to_owned()
    };

    // One version releases the whole suspect.
    let version = case.versions.first().map_or_default(ToString::to_string);

    // The ban of an administrator would end the protection of these nodes, and leave the version installed.
    if !exposed_nodes.is_empty() {
        let nodes = config::shorten_list(exposed_nodes, MAX_LISTED_NODES, ", ");
        let package = if case.versions.len() == 1 {
            &version
        } else {
            "NAME=VERSION"
        };
        return format!(
            "{obstacle}, and a boot would activate a suspect version on {nodes}. Before a ban, remove that \
             version with `smartup updates rollback --package {package}`. To allow the boots instead, run \
             `smartup updates unban {version}`"
        );
    }

    let alternative = match case.versions.first() {
        Some(Version::Kernel(_)) => "To skip the kernel, remove it from the hosts".to_owned(),
        Some(Version::Plan { .. }) => "Alternatively, change the Plan".to_owned(),
        _ if case.versions.len() > 1 => {
            "To skip a version that `smartup updates status --bans` lists, ban it first".to_owned()
        }
        _ => format!("To skip the version, run `smartup updates ban {version}`"),
    };

    format!(
        "{obstacle}. To try again on one node, run `smartup updates unban {version}`. {alternative}"
    )
}
