//! Builds the Events that report the progress of a node's update.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    Ban, NodeUpdateSpec, Phase, Reason, RollbackOutcome, Suspect, UpdateFailure, UpdateTransaction,
    Work,
};
use updates_planner::JobState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct UpdateEvent {
    pub(in super::super) node: String,
    /// The reason of the Kubernetes Event, as a single word such as `UpdateStarted`.
    pub(in super::super) reason: &'static str,
    pub(in super::super) note: String,
    /// False if the event reports the start or the success of an update.
    pub(in super::super) is_warning: bool,
}

impl UpdateEvent {
    pub(super) fn warning(node: &str, reason: &'static str, text: String) -> Self {
        Self {
            node: node.to_owned(),
            reason,
            note: text,
            is_warning: true,
        }
    }

    fn normal(node: &str, reason: &'static str, text: String) -> Self {
        Self {
            is_warning: false,
            ..Self::warning(node, reason, text)
        }
    }

    /// Appends the API server's error to the event's message if the API server rejected the node
    /// labels and annotations.
    pub(super) fn with_refusal(mut self, refused: Option<String>) -> Self {
        if let Some(error) = refused {
            self.note = format!(
                "{}; cannot set node labels and annotations: {error}",
                self.note
            );
        }
        self
    }
}

fn count_of(count: usize, noun: &str) -> Option<String> {
    (count > 0).then(|| config::pluralize(count, noun))
}

fn describe_work(transaction: &UpdateTransaction) -> String {
    if let Some(order) = transaction.describe_operation() {
        return order;
    }
    let items = [
        count_of(transaction.packages.len(), "package"),
        count_of(transaction.patches.len(), "live patch"),
    ];
    let items: Vec<_> = items.into_iter().flatten().collect();
    if items.is_empty() {
        "reboot only".into()
    } else {
        items.join(" and ")
    }
}

pub(super) fn update_started(node: &str, transaction: &UpdateTransaction) -> UpdateEvent {
    let noun = match transaction.work {
        Work::Trial => "trial of suspect versions",
        _ => "update",
    };
    let text = format!("{noun} started ({})", describe_work(transaction));
    UpdateEvent::normal(node, "UpdateStarted", text)
}

/// Returns the event for an update that failed during this phase change. Returns `None` if no new
/// failure occurred.
pub(super) fn update_failed(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    let failure = after.failure.as_ref().filter(|new| {
        before
            .failure
            .as_ref()
            .is_none_or(|old| old.reason != new.reason)
    })?;
    let UpdateFailure {
        reason, message, ..
    } = failure;

    let has_changed = after.host_modified() || after.rebooted();
    let (event_reason, outcome) =
        if has_changed && !matches!(reason, Reason::Deferred | Reason::Unverifiable) {
            ("UpdateFailed", "failed")
        } else {
            ("UpdateDeferred", "deferred")
        };

    let text = format!(
        "update {outcome} ({}): {reason}: {message}",
        describe_work(after)
    );
    Some(UpdateEvent::warning(node, event_reason, text))
}

/// Returns the event for the start or the result of a rollback during this phase change. The event
/// includes a failure of the update during the same change.
pub(super) fn rollback_changed(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    use RollbackOutcome::{Failed, Impossible, Ineffective, Pending, Restored, Succeeded};

    let rollback = after.rollback()?;
    let (reason, text) = match (before.rollback_outcome(), rollback.outcome) {
        (Some(old), new) if old == new => return None,
        (Some(Pending), Restored) => return None,
        (_, Pending | Restored) => ("RollbackStarted", "rolling back".to_owned()),
        (_, Succeeded) => ("RolledBack", rollback.describe()),
        (_, Ineffective | Failed | Impossible) => ("RollbackFailed", rollback.describe()),
    };

    if let Some(mut event) = update_failed(node, before, after) {
        event.note = format!("{}; {text}", event.note);
        return Some(event);
    }

    let text = format!("{text} ({})", describe_work(after));
    Some(UpdateEvent::warning(node, reason, text))
}

/// Returns the event for an update whose health checks give no evidence: a probe already fails in
/// the baseline, or a result is still unknown at the timeout.
pub(super) fn health_unknown(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    if after.is_broken() && !before.is_broken() {
        let failure = after
            .failure
            .as_ref()
            .map(|failure| failure.message.as_str());
        let checks = failure
            .or(before.waiting_for.as_deref())
            .unwrap_or("no result");
        let text = match after.postponed_reboot() {
            Some(reboot) => format!("the node is Broken, and {}", reboot.message),
            None => format!("the node is Broken, and needs a repair: {checks}"),
        };
        return Some(UpdateEvent::warning(node, "UpdateStalled", text));
    }

    if before.baseline.is_some() {
        return None;
    }
    let probes = after.baseline.as_ref()?.skipped_checks.as_ref()?;
    let text = format!("these checks already fail and cannot verify the update: {probes}");
    Some(UpdateEvent::warning(node, "ChecksSkipped", text))
}

pub(in super::super) fn suspect_found(suspect: &Suspect) -> UpdateEvent {
    UpdateEvent {
        node: suspect.node.clone(),
        reason: "VersionsSuspect",
        note: suspect.describe(),
        is_warning: true,
    }
}

/// Returns the event for the failure of the download that `before` requests. The host is unchanged,
/// so the update counts as deferred. Returns `None` if the previous attempt failed for the same
/// reason, because such attempts can repeat indefinitely.
pub(super) fn download_failed(
    node: &str,
    before: &NodeUpdateSpec,
    failure: &UpdateFailure,
) -> Option<UpdateEvent> {
    let request = before.download.as_ref()?;
    let previous = before.retry.as_ref().map(|retry| &retry.failure.reason);
    if previous == Some(&failure.reason) {
        return None;
    }
    Some(UpdateEvent {
        node: node.to_owned(),
        reason: "UpdateDeferred",
        note: format!(
            "update deferred ({}): {}: {}",
            config::pluralize(request.packages.len(), "package"),
            failure.reason,
            failure.message
        ),
        is_warning: true,
    })
}

/// Returns the event for an update that continues after an incomplete drain. Returns `None` unless
/// the drain was abandoned during this phase change.
pub(super) fn drain_incomplete(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    if before.has_remaining_pods() || !after.has_remaining_pods() {
        return None;
    }

    let pods = after.remaining_pods.as_ref()?.join("; ");
    let cause = if after.has_rollback() {
        "the node needs a rollback"
    } else if before.is_isolating() {
        "the node fails its checks"
    } else {
        "drain.forceReboot is set"
    };
    let text = format!("continuing after an incomplete drain, because {cause}: {pods}");
    Some(UpdateEvent::warning(node, "DrainIncomplete", text))
}

/// Returns the event for the running Jobs that a drain interrupted, or `None` without `messages`.
pub(super) fn jobs_evicted(node: &str, messages: &[String]) -> Option<UpdateEvent> {
    (!messages.is_empty()).then(|| UpdateEvent::warning(node, "JobEvicted", messages.join("; ")))
}

/// Returns the event for the pods that a drain evicts without the requested replacement, or `None`
/// without `messages`.
pub(super) fn surge_skipped(node: &str, messages: &[String]) -> Option<UpdateEvent> {
    (!messages.is_empty()).then(|| UpdateEvent::warning(node, "SurgeSkipped", messages.join("; ")))
}

/// Returns the event for a failed `hooks.postUpdateJob`. Returns `None` if the Job has not failed.
/// Also returns `None` for a `hooks.preDrainJob`, whose failure aborts the update.
pub(super) fn post_update_job_failed(
    node: &str,
    transaction: &UpdateTransaction,
    job: &JobState,
) -> Option<UpdateEvent> {
    match job {
        JobState::Failed(error) if transaction.phase() == Phase::Recovering => {
            let text = format!(
                "the node is schedulable again, but hooks.postUpdateJob did not succeed: {error}"
            );
            Some(UpdateEvent::warning(node, "PostUpdateJobFailed", text))
        }
        _ => None,
    }
}

/// Returns the event for a node whose `hooks.nodeMetadata.during` the API server rejected.
pub(super) fn metadata_rejected(node: &str, error: &str) -> UpdateEvent {
    let text = format!("cannot set node labels and annotations, continuing the update: {error}");
    UpdateEvent::warning(node, "NodeMetadataRejected", text)
}

/// Returns the event for a finished update, or `None` if the update has failed.
pub(super) fn update_succeeded(
    node: &str,
    transaction: &UpdateTransaction,
    now: Timestamp,
) -> Option<UpdateEvent> {
    if transaction.failure.is_some() {
        // The failure has already been reported.
        return None;
    }
    let rebooted = if transaction.rebooted() {
        ", host rebooted"
    } else {
        ""
    };

    let skipped = transaction
        .skipped_checks()
        .map_or_else(String::new, |checks| format!("; skipped checks: {checks}"));

    let text = format!(
        "update succeeded ({}{rebooted}) in {}{skipped}",
        describe_work(transaction),
        describe_duration(now.duration_since(transaction.started_at.0))
    );
    Some(UpdateEvent::normal(node, "UpdateSucceeded", text))
}

pub(in super::super) fn versions_banned(ban: &Ban) -> UpdateEvent {
    const MAX_LISTED_BANS: usize = 10;
    let bans: Vec<_> = ban.versions.iter().map(ToString::to_string).collect();

    UpdateEvent {
        node: ban.node.clone(),
        reason: "ItemsBanned",
        note: format!(
            "banned {} on all nodes ({}). Newer versions are installed as usual",
            config::shorten_list(&bans, MAX_LISTED_BANS, ", "),
            ban.message
        ),
        is_warning: true,
    }
}

fn describe_duration(time: SignedDuration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds}s"),
        _ => format!("{}m", time.as_mins()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn transaction(more: &serde_json::Value) -> UpdateTransaction {
        let mut value = json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": "2026-11-21T12:00:00Z", "phase": "Draining", "since": "2026-11-21T12:00:00Z",
            "packages": ["a-1-1.noarch", "b-1-1.noarch"], "patches": ["1-2-r3"],
        });
        value
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        serde_json::from_value(value).unwrap()
    }

    fn period(change: &str, result: &str) -> serde_json::Value {
        json!({ "node": "h1", "transaction": "0123456789abcdef", "since": "2026-11-21T12:00:00Z", "change": change, "result": result })
    }

    #[test]
    fn reports_the_start_and_the_result_of_a_rollback_once() {
        let failure = json!({ "reason": "HealthCheckFailed", "message": "dns", "at": "2026-11-21T12:05:00Z" });
        let with = |phase: &str, result: &str| {
            let periods = [
                period("Install", "NetworkFailed"),
                period("Rollback", result),
            ];
            transaction(
                &json!({ "phase": phase, "updates": [], "failure": failure, "periods": periods }),
            )
        };
        let pending = with("RollingBack", "Pending");
        let [impossible, restored, succeeded, ineffective] =
            ["ChangeRefused", "Pending", "NodePassed", "NetworkFailed"]
                .map(|result| with("Verifying", result));

        let first = rollback_changed("h1", &transaction(&json!({})), &pending).unwrap();
        assert_eq!(first.reason, "UpdateFailed");
        assert!(first.note.ends_with("dns; rolling back"), "{}", first.note);

        for (before, after, reason) in [
            (&impossible, &pending, Some("RollbackStarted")),
            (&pending, &pending, None),
            (&pending, &restored, None),
            (&restored, &succeeded, Some("RolledBack")),
            (&restored, &ineffective, Some("RollbackFailed")),
        ] {
            let event = rollback_changed("h1", before, after);
            assert_eq!(event.map(|event| event.reason), reason);
        }
    }

    #[test]
    fn formats_event_messages() {
        let now: Timestamp = "2026-11-21T12:10:00Z".parse().unwrap();
        let failure = |reason: &str| json!({ "reason": reason, "message": "n/web is kept", "at": "2026-11-21T12:05:00Z" });
        let plain = transaction(&json!({}));
        let deferred = transaction(&json!({ "failure": failure("PodDisruptionBudget") }));
        let aborted = transaction(&json!({ "failure": failure("ManuallySuspended") }));
        let broken = transaction(
            &json!({ "failure": failure("HealthCheckFailed"), "periods": [period("Install", "NodeFailed")], "packages": [], "patches": [] }),
        );
        let forced = transaction(&json!({ "remainingPods": ["n/web is kept"] }));
        let mut rebooted =
            transaction(&json!({ "periods": [period("Install", "Passed")], "patches": [] }));
        rebooted.periods[0].booted = true;
        let all = [
            Some(update_started("h1", &plain)),
            update_failed("h1", &plain, &deferred),
            update_failed("h1", &plain, &aborted),
            update_failed("h1", &plain, &broken),
            update_failed("h1", &broken, &broken),
            drain_incomplete("h1", &plain, &forced),
            drain_incomplete("h1", &forced, &forced),
            Some(metadata_rejected("h1", "no such label")),
            update_succeeded("h1", &rebooted, now),
            update_succeeded("h1", &broken, now),
        ];
        let describe = |event: &Option<UpdateEvent>| {
            event.as_ref().map_or("-".into(), |event| {
                format!("{} ({:?}): {}", event.reason, event.is_warning, event.note)
            })
        };
        insta::assert_snapshot!(all.iter().map(describe).collect::<Vec<_>>().join("\n"), @r#"
        UpdateStarted (false): update started (2 packages and 1 live patch)
        UpdateDeferred (true): update deferred (2 packages and 1 live patch): PodDisruptionBudget: n/web is kept
        UpdateDeferred (true): update deferred (2 packages and 1 live patch): ManuallySuspended: n/web is kept
        UpdateFailed (true): update failed (reboot only): HealthCheckFailed: n/web is kept
        -
        DrainIncomplete (true): continuing after an incomplete drain, because drain.forceReboot is set: n/web is kept
        -
        NodeMetadataRejected (true): cannot set node labels and annotations, continuing the update: no such label
        UpdateSucceeded (false): update succeeded (2 packages, host rebooted) in 10m
        -
        "#);
    }
}
