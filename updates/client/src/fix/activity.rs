//! Describes what a node of a requested rollout does or waits for, and for how long.

use config::shorten_names;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{NodeUpdate, Outcome, Reason, UpdateTransaction};
use updates_api::time_format::duration_text;

use super::outcome::{FixOutcome, NodeProgress, is_downloading};
use crate::node_requests::describe_phase;

/// The facts about a rollout that are the same for all nodes.
pub(super) struct RolloutState<'a> {
    /// The nodes that run an update.
    pub updating: Vec<&'a str>,
    /// The time for which a drain waits for running Jobs.
    pub job_timeout: SignedDuration,
}

/// Returns the activity of a node, given the `outcomes` of its targets, and the times of that activity. The times
/// are empty for a node that has a result.
pub(super) fn describe(
    node: &NodeProgress<'_>,
    outcomes: &[FixOutcome],
    rollout: &RolloutState<'_>,
) -> (String, String) {
    if let Some(update) = node.update
        && let Some(t) = &update.spec.transaction
    {
        let phase = describe_phase(t);
        let text = match cause(update, t).filter(|cause| *cause != phase) {
            Some(cause) => format!("{phase} ({cause})"),
            None => phase.to_owned(),
        };
        return (text, describe_times(update, t, rollout, node.now));
    }

    let text = if node.update.is_some_and(is_downloading) {
        "downloading".to_owned()
    } else if outcomes.iter().any(|outcome| outcome.state.is_pending()) {
        describe_wait(node, rollout)
    } else {
        let mut states: Vec<_> = outcomes.iter().map(|o| o.state.describe()).collect();
        states.dedup();
        states.join(", ")
    };

    if outcomes.iter().any(|outcome| outcome.state.is_open()) {
        let waited = elapsed(node.request.at.0, node.now);
        (text, format!("{waited} since the request"))
    } else {
        (text, String::new())
    }
}

/// Returns the failure of an update, or else what the controller or the host waits for in the current step.
fn cause<'a>(update: &'a NodeUpdate, t: &'a UpdateTransaction) -> Option<&'a str> {
    if let Some(failure) = &t.failure {
        return Some(failure.reason.as_str());
    }
    if let Some(wait) = t.waiting_for.as_deref() {
        return Some(wait);
    }

    let progress = update.status.as_ref()?.progress.as_ref()?;
    let is_current = progress.transaction == t.id
        && progress.phase == t.phase()
        && progress.since == t.since
        && progress.outcome == Outcome::Running;
    if is_current {
        progress.message.as_deref()
    } else {
        None
    }
}

fn describe_times(
    update: &NodeUpdate,
    t: &UpdateTransaction,
    rollout: &RolloutState<'_>,
    now: Timestamp,
) -> String {
    let so_far = format!("for {}", elapsed(t.since.0, now));
    let evicts_jobs = update.spec.fix.as_ref().is_some_and(|fix| fix.evict_jobs);
    let left = t.awaited_jobs_at.as_ref().map(|at| {
        let waited = now.duration_since(at.0);
        rollout.job_timeout.saturating_sub(waited)
    });

    match left {
        Some(left) if t.step.evicts() && left.is_positive() && !evicts_jobs => format!(
            "{so_far}, and evicts any running Job in {} (at once with --evict-jobs)",
            duration_text(left)
        ),
        _ => so_far,
    }
}

/// An ordinary update of another node can make the cluster unhealthy, so that reason would alarm for nothing.
fn describe_wait(node: &NodeProgress<'_>, rollout: &RolloutState<'_>) -> String {
    let request = node.update.and_then(|update| update.spec.fix.as_ref());
    if request.is_none_or(|request| !request.install) {
        return "waiting for the lookups of all nodes".into();
    }

    let may_be_turn = matches!(
        node.wait,
        None | Some(
            Reason::Queued | Reason::Updating | Reason::WaitingForCanary | Reason::ClusterUnhealthy
        )
    );
    match &node.wait {
        _ if may_be_turn && !rollout.updating.is_empty() => {
            let others = shorten_names(&rollout.updating);
            format!("waiting for the update of {others}")
        }
        Some(reason) => format!("waiting ({})", reason.clause()),
        None => "waiting".into(),
    }
}

fn elapsed(since: Timestamp, now: Timestamp) -> String {
    duration_text(now.duration_since(since).max(SignedDuration::ZERO))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const AT: &str = "2026-11-21T12:00:00Z";

    /// Describes a node that lacks a fix, five minutes after the request.
    fn line(transaction: &Value, wait: Reason, updating: &[&str]) -> String {
        let offered = json!({ "name": "ab=2", "installed": "ab=1", "since": AT });
        let lookup = json!({ "request": AT, "targets": [{ "target": "ab", "missing": ["ab=2"] }] });
        let update: NodeUpdate = from_value(json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "fast", "check": "a", "transaction": transaction,
                      "fix": { "at": AT, "packages": ["ab"], "install": true } },
            "status": { "agentVersion": "1", "reportedAt": AT, "kernel": "6", "check": "a",
                        "packages": { "available": [offered] }, "fix": lookup },
        }))
        .unwrap();

        let node = NodeProgress {
            request: update.spec.fix.as_ref().unwrap(),
            update: Some(&update),
            is_ready: true,
            wait: Some(wait),
            now: "2026-11-21T12:05:00Z".parse().unwrap(),
        };
        let rollout = RolloutState {
            updating: updating.to_vec(),
            job_timeout: SignedDuration::from_mins(30),
        };
        let (text, timing) = describe(&node, &node.outcomes("h1"), &rollout);
        format!("{text}, {timing}")
    }

    #[test]
    fn a_line_names_the_real_wait_and_its_duration() {
        let step = |phase: &str, wait: Option<&str>| {
            let transaction = json!({
                "id": "0123456789abcdef", "reboot": "never", "startedAt": AT, "since": AT,
                "phase": phase, "waitingFor": wait, "awaitedJobsAt": AT,
            });
            line(&transaction, Reason::Updating, &["h1"])
        };
        let lines = [
            step("Downloading", None),
            step("Downloading", Some("the probe pod is starting")),
            step("Draining", Some("Job n/backup is still running")),
            step("Rebooting", Some("rebooting")),
            line(&Value::Null, Reason::ClusterUnhealthy, &["h2"]),
            line(&Value::Null, Reason::from("Cause".to_owned()), &["h2"]),
        ];

        insta::assert_snapshot!(lines.join("\n"), @"
        downloading, for 5 min
        recording what works before the update (the probe pod is starting), for 5 min
        draining (Job n/backup is still running), for 5 min, and evicts any running Job in 25 min (at once with --evict-jobs)
        rebooting, for 5 min
        waiting for the update of h2, 5 min since the request
        waiting (Cause), 5 min since the request
        ");
    }
}
