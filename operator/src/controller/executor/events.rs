//! Events that tell people about an update of a node.

use jiff::{SignedDuration, Timestamp};
use updates::api::{NodeUpdateSpec, Notice, Phase, Reason, UpdateFailure, UpdateTransaction};
use updates::planner::{CrashAttribution, JobState};

/// Something that happened to a node's update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct UpdateEvent {
    pub(in super::super) node: String,
    pub(in super::super) transaction: String,
    /// In one word, as Events have it.
    pub(in super::super) reason: &'static str,
    pub(in super::super) note: String,
    /// Notice that goes to the webhook; None: it is in the Events only.
    pub(in super::super) tells: Option<Notice>,
}

impl UpdateEvent {
    /// The same, and that marks were refused, if they were.
    pub(super) fn with_refusal(mut self, refused: Option<String>) -> Self {
        if let Some(why) = refused {
            self.note = format!(
                "{}; cannot set node labels and annotations: {why}",
                self.note
            );
        }
        self
    }
}

fn update_event(
    node: &str,
    transaction: &UpdateTransaction,
    reason: &'static str,
    text: String,
    tells: Option<Notice>,
) -> UpdateEvent {
    UpdateEvent {
        node: node.to_owned(),
        transaction: transaction.id.to_string(),
        reason,
        note: text,
        tells,
    }
}

fn count_of(count: usize, what: &str) -> Option<String> {
    (count > 0).then(|| cluster::pluralize(count, what))
}

/// Describes what a transaction is for.
fn describe_work(transaction: &UpdateTransaction) -> String {
    if let Some(order) = transaction.describe_order() {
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

/// An update starts.
pub(super) fn update_started(node: &str, transaction: &UpdateTransaction) -> UpdateEvent {
    let text = format!("update started ({})", describe_work(transaction));
    update_event(
        node,
        transaction,
        "UpdateStarted",
        text,
        Some(Notice::Started),
    )
}

/// Event for an update that failed in this phase change; None if it did not.
pub(super) fn update_failed(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    let failure = after
        .failure
        .as_ref()
        .filter(|_| before.failure.is_none())?;
    let UpdateFailure {
        reason, message, ..
    } = failure;
    let asked_for = matches!(reason, Reason::SpecChanged | Reason::ClusterSuspended);
    let (word, what) = if after.host_modified || after.rebooted {
        ("UpdateFailed", "failed")
    } else {
        ("UpdateDeferred", "deferred")
    };
    let text = format!(
        "update {what} ({}): {reason}: {message}",
        describe_work(after)
    );
    Some(update_event(
        node,
        after,
        word,
        text,
        (!asked_for).then_some(Notice::Failed),
    ))
}

/// Returns the event for the failure of the download that `before` requests. The host is unchanged,
/// so the update counts as deferred. Returns `None` if the previous attempt also skipped all
/// packages, because such attempts can repeat indefinitely.
pub(super) fn download_failed(
    node: &str,
    before: &NodeUpdateSpec,
    failure: &UpdateFailure,
) -> Option<UpdateEvent> {
    let request = before.download.as_ref()?;
    let is_skipped = |failure: &UpdateFailure| failure.reason == Reason::UpdatesSkipped;
    let previous = before.retry.as_ref().map(|retry| &retry.failure);
    if is_skipped(failure) && previous.is_some_and(is_skipped) {
        return None;
    }
    Some(UpdateEvent {
        node: node.to_owned(),
        transaction: request.id.to_string(),
        reason: "UpdateDeferred",
        note: format!(
            "update deferred ({}): {}: {}",
            cluster::pluralize(request.packages.len(), "package"),
            failure.reason,
            failure.message
        ),
        tells: Some(Notice::Failed),
    })
}

/// Event for a node whose drain was given up in this phase change, and which goes on all the same.
pub(super) fn left_undrained(
    node: &str,
    before: &UpdateTransaction,
    after: &UpdateTransaction,
) -> Option<UpdateEvent> {
    let pods = after
        .remaining_pods
        .as_ref()
        .filter(|_| before.remaining_pods.is_none())?;
    let text =
        format!("continuing after an incomplete drain, because drain.forceReboot is set: {pods}");
    Some(update_event(node, after, "DrainIncomplete", text, None))
}

/// Event for a Job at the end of an update that did not come to a good end itself; None: it did, or
/// the update ends for it (`preDrainJob`).
pub(super) fn release_job_failed(
    node: &str,
    transaction: &UpdateTransaction,
    job: &JobState,
) -> Option<UpdateEvent> {
    match job {
        JobState::Failed(why) if transaction.phase == Phase::Finalizing => {
            let text =
                format!("the node is schedulable again, but postUpdateJob did not succeed: {why}");
            Some(update_event(
                node,
                transaction,
                "PostUpdateJobFailed",
                text,
                None,
            ))
        }
        _ => None,
    }
}

/// Event for a node whose `nodeMetadataDuring` the API refuses.
pub(super) fn not_marked(node: &str, transaction: &UpdateTransaction, why: &str) -> UpdateEvent {
    let text = format!("cannot set node labels and annotations, continuing the update: {why}");
    update_event(node, transaction, "NodeMetadataRejected", text, None)
}

/// An update is over.
pub(super) fn update_over(
    node: &str,
    transaction: &UpdateTransaction,
    now: Timestamp,
) -> Option<UpdateEvent> {
    if transaction.failure.is_some() {
        // that was told when it failed
        return None;
    }
    let rebooted = if transaction.rebooted {
        ", host rebooted"
    } else {
        ""
    };
    let text = format!(
        "update succeeded ({}{rebooted}) in {}",
        describe_work(transaction),
        describe_duration(now.duration_since(transaction.started_at.0))
    );
    Some(update_event(
        node,
        transaction,
        "UpdateSucceeded",
        text,
        Some(Notice::Succeeded),
    ))
}

/// Describes what was banned.
pub(super) fn describe_bans(learnt: &CrashAttribution) -> Option<String> {
    let bans: Vec<_> = learnt.bans.iter().map(ToString::to_string).collect();
    (!bans.is_empty()).then(|| {
        format!(
            "banned after a crash of node {}: {} ({})",
            learnt.node,
            bans.join(", "),
            learnt.because
        )
    })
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

    #[test]
    fn in_words() {
        let now: Timestamp = "2026-11-21T12:10:00Z".parse().unwrap();
        let failure = |reason: &str| json!({ "reason": reason, "message": "n/web is kept", "at": "2026-11-21T12:05:00Z" });
        let plain = transaction(&json!({}));
        let put_off = transaction(&json!({ "failure": failure("PodDisruptionBudget") }));
        let aborted = transaction(&json!({ "failure": failure("ClusterSuspended") }));
        let broken = transaction(
            &json!({ "failure": failure("HealthCheckFailed"), "hostModified": true, "packages": [], "patches": [] }),
        );
        let forced = transaction(&json!({ "remainingPods": "n/web is kept" }));
        let rebooted = transaction(&json!({ "rebooted": true, "patches": [] }));
        let all = [
            Some(update_started("h1", &plain)),
            update_failed("h1", &plain, &put_off),
            update_failed("h1", &plain, &aborted),
            update_failed("h1", &plain, &broken),
            update_failed("h1", &broken, &broken),
            left_undrained("h1", &plain, &forced),
            left_undrained("h1", &forced, &forced),
            Some(not_marked("h1", &plain, "no such label")),
            update_over("h1", &rebooted, now),
            update_over("h1", &broken, now),
        ];
        let said = |h: &Option<UpdateEvent>| {
            h.as_ref().map_or("-".into(), |h| {
                format!(
                    "{} ({:?}): {}",
                    h.reason,
                    h.tells.map(|n| n.to_string()),
                    h.note
                )
            })
        };
        insta::assert_snapshot!(all.iter().map(said).collect::<Vec<_>>().join("\n"), @r#"
        UpdateStarted (Some("started")): update started (2 packages and 1 live patch)
        UpdateDeferred (Some("failed")): update deferred (2 packages and 1 live patch): PodDisruptionBudget: n/web is kept
        UpdateDeferred (None): update deferred (2 packages and 1 live patch): ClusterSuspended: n/web is kept
        UpdateFailed (Some("failed")): update failed (reboot only): HealthCheckFailed: n/web is kept
        -
        DrainIncomplete (None): continuing after an incomplete drain, because drain.forceReboot is set: n/web is kept
        -
        NodeMetadataRejected (None): cannot set node labels and annotations, continuing the update: no such label
        UpdateSucceeded (Some("succeeded")): update succeeded (2 packages, host rebooted) in 10m
        -
        "#);
    }
}
