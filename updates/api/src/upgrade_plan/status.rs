//! Computes the status of an upgrade Plan, with the conditions of system-upgrade-controller.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::due::is_outstanding;
use super::{ObservedPlan, PlanCondition, PlanProblem, PlanRelease, UpgradePlanStatus};
use crate::api::NodeUpdateSpec;

/// The rollout progress of an upgrade Plan's release across all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlanProgress {
    /// The names of the nodes on which the upgrade Plan is currently running.
    applying: Vec<String>,
    /// The number of selected nodes that still lack the release of the upgrade Plan and are not
    /// running the Plan.
    waiting: usize,
    /// The name and error message of the last listed node on which the release of the upgrade Plan
    /// failed, or `None` if the release failed on no node.
    failed: Option<(String, String)>,
}

impl PlanProgress {
    /// Computes the rollout progress of an upgrade Plan's release from the name, labels and
    /// `NodeUpdate` spec of every node.
    pub fn from_nodes<'n>(
        plan: &ObservedPlan,
        release: &PlanRelease,
        nodes: impl Iterator<
            Item = (
                &'n str,
                &'n BTreeMap<String, String>,
                Option<&'n NodeUpdateSpec>,
            ),
        >,
    ) -> Self {
        let mut progress = Self::default();
        for (name, labels, update) in nodes {
            let run = update.and_then(|u| u.transaction.as_ref()?.plan.as_ref());
            if run.is_some_and(|run| run.name == plan.name) {
                progress.applying.push(name.to_owned());
                continue;
            }

            if !is_outstanding(plan, release, labels) {
                continue;
            }
            progress.waiting += 1;

            let backoffs = update.map_or_default(|u| u.plan_backoffs.as_slice());
            let failed = backoffs
                .iter()
                .find(|known| known.plan == plan.name && known.hash == release.hash);
            if let Some(failed) = failed {
                let message = failed.backoff.failure.message.clone();
                progress.failed = Some((name.to_owned(), message));
            }
        }

        progress
    }
}

/// Returns the status of a Plan for the given release and progress. Unchanged conditions keep their
/// timestamps.
pub fn plan_status(
    plan: &ObservedPlan,
    release: Result<(&PlanRelease, &PlanProgress), &PlanProblem>,
    now: Timestamp,
) -> UpgradePlanStatus {
    let invalid = match release {
        Err(PlanProblem::Invalid(message)) => Some(message),
        _ => None,
    };
    let validated = match invalid {
        Some(message) => ("False", "Error", message.clone()),
        None => ("True", "PlanIsValid", String::new()),
    };

    let by_version = plan.spec.as_ref().is_ok_and(|s| !s.version.is_empty());
    let resolved = match release {
        Ok(_) if by_version => ("True", "Version", String::new()),
        Ok(_) => ("True", "Channel", String::new()),
        Err(PlanProblem::Invalid(_)) => ("Unknown", "NotReady", String::new()),
        Err(PlanProblem::Unresolved(message)) => ("False", "Error", message.clone()),
        Err(PlanProblem::Awaited) => ("Unknown", "Resolving", String::new()),
    };

    let complete = match release {
        Err(_) => (
            "False",
            "NotReady",
            "the Plan is invalid or its version is not resolved".to_owned(),
        ),
        Ok((_, progress)) => describe_progress(plan, progress),
    };

    let (version, hash, applying) = match release {
        Ok((release, progress)) => (
            release.version.clone(),
            release.hash.clone(),
            progress.applying.clone(),
        ),
        Err(_) => (
            plan.status.latest_version.clone(),
            plan.status.latest_hash.clone(),
            Vec::new(),
        ),
    };

    let conditions = [
        ("Validated", validated),
        ("LatestResolved", resolved),
        ("Complete", complete),
    ];
    UpgradePlanStatus {
        conditions: conditions
            .into_iter()
            .map(|(name, state)| condition(&plan.status.conditions, name, state, now))
            .collect(),
        latest_version: version,
        latest_hash: hash,
        applying,
    }
}

fn describe_progress(
    plan: &ObservedPlan,
    progress: &PlanProgress,
) -> (&'static str, &'static str, String) {
    let idle = plan.spec.as_ref().is_ok_and(|spec| spec.concurrency == 0);
    match progress {
        PlanProgress {
            failed: Some((node, message)),
            ..
        } => (
            "False",
            "JobFailed",
            format!("the upgrade failed on {node}: {message}"),
        ),
        PlanProgress { applying, .. } if !applying.is_empty() => {
            ("False", "SyncJob", String::new())
        }
        PlanProgress { waiting: 0, .. } => ("True", "Complete", String::new()),
        _ if idle => (
            "False",
            "Waiting",
            "no node is upgraded because concurrency is 0".into(),
        ),
        PlanProgress { waiting: 1, .. } => (
            "False",
            "Waiting",
            "1 node is queued or waiting for a maintenance window".to_owned(),
        ),
        PlanProgress { waiting, .. } => (
            "False",
            "Waiting",
            format!("{waiting} nodes are queued or waiting for a maintenance window"),
        ),
    }
}

fn condition(
    previous: &[PlanCondition],
    name: &str,
    (status, reason, message): (&str, &str, String),
    now: Timestamp,
) -> PlanCondition {
    let existing = previous.iter().find(|c| c.type_ == name);
    let now = now.round(jiff::Unit::Second).unwrap_or(now).to_string();
    let same_status = existing.filter(|c| c.status == status);
    let unchanged = same_status.filter(|c| c.reason == reason && c.message == message);
    PlanCondition {
        type_: name.into(),
        status: status.into(),
        last_update_time: unchanged.map_or_else(|| now.clone(), |c| c.last_update_time.clone()),
        last_transition_time: same_status.map_or(now, |c| c.last_transition_time.clone()),
        reason: reason.into(),
        message,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::due::tests::{labels, plan};
    use super::super::node_label;
    use super::*;
    use crate::{NodePolicy, UpdateStage};

    #[test]
    fn a_plan_is_complete_when_all_nodes_are_upgraded() {
        let mut plan = plan("p", &json!({}));
        let release = plan.release(&BTreeMap::new(), |_| None).unwrap();
        let upgraded = labels(&[(&node_label("p"), &release.hash)]);
        let idle = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "a");
        let mut busy = idle.clone();
        busy.transaction = serde_json::from_value(json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": "2026-12-23T12:00:00Z", "phase": "Installing",
            "since": "2026-12-23T12:00:00Z", "plan": { "namespace": "upgrades", "name": "p", "version": "1", "hash": "h" },
        }))
        .unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let outdated = labels(&[]);
        let mut complete_condition =
            |nodes: &[(&str, &BTreeMap<String, String>, Option<&NodeUpdateSpec>)], at| {
                let progress = PlanProgress::from_nodes(&plan, &release, nodes.iter().copied());
                let status = plan_status(&plan, Ok((&release, &progress)), at);
                let complete = status.conditions[2].clone();
                plan.status = status.clone();
                (complete.status, complete.reason, status.applying)
            };
        let result = complete_condition(
            &[("a", &outdated, Some(&idle)), ("b", &outdated, Some(&busy))],
            now,
        );
        assert_eq!(result, ("False".into(), "SyncJob".into(), vec!["b".into()]));
        let result = complete_condition(
            &[("a", &outdated, Some(&idle)), ("b", &upgraded, Some(&idle))],
            now,
        );
        assert_eq!(result.1, "Waiting");
        let later = now + jiff::SignedDuration::from_hours(1);
        let result = complete_condition(&[("a", &upgraded, Some(&idle))], later);
        assert_eq!(result, ("True".into(), "Complete".into(), vec![]));
        let [validated, _, complete] = plan.status.conditions.as_slice() else {
            panic!("expected three conditions")
        };
        assert_eq!(validated.last_update_time, "1970-01-01T00:00:00Z");
        assert_eq!(complete.last_transition_time, "1970-01-01T01:00:00Z");
    }
}
