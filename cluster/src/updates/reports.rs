//! Parses the parts of the update agents' reports that the CLI displays.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kube::api::{DynamicObject, ObjectMeta};
use serde::{Deserialize, Deserializer};
use updates_api::api::{
    BlockedUpdate, BootStatus, RebootNeed, Rollback, Trial, Tristate, UpdateListing,
};
use updates_api::{PackageName, UpdateItem};

/// The last report of a node's update agent, combined with the controller's state for the node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeReport {
    /// The time at which the node's update agent wrote the report.
    pub at: Timestamp,
    /// The errors of the last check for updates.
    pub errors: Vec<String>,
    /// The time of the node's last update attempt, or `None` if no attempt is recorded.
    pub last_attempt_at: Option<Timestamp>,
    /// The result of the last check for package updates, without the available ordinary updates.
    pub packages: Option<UpdateListing<PackageName>>,
    /// The services that still use files that an update has replaced.
    pub outdated_services: Vec<String>,
    /// The reason why the update agent cannot determine whether the host needs a reboot, or `None`
    /// if the agent can determine it.
    pub reboot_unknown: Option<String>,
    /// The reason why the host must not reboot, or `None` if nothing blocks a reboot.
    pub reboot_blocker: Option<String>,
    /// True if the host is image-based, so that the operator only reboots the host.
    pub reboot_only: bool,
    /// The trial boot that is in progress or has failed, if any.
    pub trial: Option<Trial>,
    /// The rollback of the update in progress, or of the last update if none is in progress.
    pub rollback: Option<Rollback>,
    /// The phase of the update in progress, or `None` if no update is in progress.
    pub phase: Option<String>,
    /// The reason and the message of the failure of the update in progress, if any.
    pub failure: Option<String>,
    /// The checks or blockers that the update in progress waits for, if any.
    pub waiting_for: Option<String>,
    /// The reason for the retry delay after a failed update of the node, or `None`
    /// if the update is not deferred.
    pub deferral: Option<Deferral>,
}

/// The deferral of a node's update after a failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deferral {
    /// The machine-readable reason why the node's update failed and was deferred, for example
    /// `InstallFailed`.
    pub reason: String,
    /// The human-readable description of the failure that deferred the node's update.
    pub message: String,
}

/// The reports of the update agents, by node name.
pub type Reports = BTreeMap<String, NodeReport>;

impl NodeReport {
    /// Parses the report in a `NodeUpdate`. Returns `None` if the update agent has not reported
    /// yet.
    pub fn of(update: &DynamicObject) -> Option<Self> {
        ReportBody::deserialize(&update.data).ok()?.into_report()
    }
}

/// The fields of a `NodeUpdate` that a [`NodeReport`] needs. Available updates other than security
/// fixes are discarded during parsing, because the lists of thousands of nodes take hundreds of
/// megabytes.
#[derive(Debug, Clone, Deserialize)]
pub struct ReportedFields {
    metadata: ObjectMeta,
    #[serde(flatten)]
    body: ReportBody,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportBody {
    spec: Option<ReportSpec>,
    status: Option<ReportStatus>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportSpec {
    transaction: Option<ReportTransaction>,
    retry: Option<ReportBackoff>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportTransaction {
    phase: String,
    rollback: Option<Rollback>,
    failure: Option<ReportFailure>,
    waiting_for: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportBackoff {
    failure: ReportFailure,
}

impl ReportBackoff {
    /// Converts the retry backoff into the form that the CLI displays.
    fn into_deferral(self) -> Deferral {
        Deferral {
            reason: self.failure.reason,
            message: self.failure.message,
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
struct ReportFailure {
    reason: String,
    message: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportStatus {
    reported_at: Option<String>,
    last_update: Option<Timestamp>,
    #[serde(default)]
    history: Vec<ReportRun>,
    #[serde(default, deserialize_with = "read_fixes")]
    packages: Option<UpdateListing<PackageName>>,
    patches: Option<ReportCheck>,
    #[serde(default)]
    reboot: RebootNeed,
    #[serde(default)]
    reboot_only: bool,
    boot: Option<BootStatus>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportRun {
    finished_at: Timestamp,
    rollback: Option<Rollback>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportCheck {
    error: Option<String>,
}

/// Deserializes a listing, and keeps only the security fixes and the blocked updates.
fn read_fixes<'de, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<UpdateListing<PackageName>>, D::Error> {
    let mut listing = Option::<UpdateListing<PackageName>>::deserialize(field)?;
    if let Some(listing) = &mut listing {
        listing.available.retain(|update| update.security.is_some());
        listing.available.shrink_to_fit();
        listing.blocked.retain(BlockedUpdate::is_missing);
    }
    Ok(listing)
}

impl ReportBody {
    fn into_report(self) -> Option<NodeReport> {
        let status = self.status?;
        let (transaction, retry) = self
            .spec
            .map(|s| (s.transaction, s.retry))
            .unwrap_or_default();
        let last_run = status.history.first().map(|run| run.finished_at);
        let errors = status
            .packages
            .iter()
            .flat_map(UpdateListing::errors)
            .cloned();
        let outdated = status.reboot.outdated_services.iter();
        let failure = transaction.as_ref().and_then(|t| t.failure.as_ref());
        let rollback = match &transaction {
            Some(transaction) => transaction.rollback.clone(),
            None => status.history.first().and_then(|run| run.rollback.clone()),
        };

        Some(NodeReport {
            at: status.reported_at?.parse().ok()?,
            errors: errors
                .chain(status.patches.and_then(|check| check.error))
                .collect(),
            packages: status.packages,
            last_attempt_at: last_run.max(status.last_update),
            outdated_services: outdated.map(ToString::to_string).collect(),
            reboot_unknown: status
                .reboot
                .message
                .filter(|_| status.reboot.needed == Tristate::Unknown),
            reboot_blocker: status.reboot.blocked_by,
            reboot_only: status.reboot_only,
            trial: status.boot.and_then(|boot| boot.trial),
            rollback,
            failure: failure.map(|f| format!("{}: {}", f.reason, f.message)),
            waiting_for: transaction.as_ref().and_then(|t| t.waiting_for.clone()),
            phase: transaction.map(|t| t.phase),
            deferral: retry.map(ReportBackoff::into_deferral),
        })
    }
}

/// Returns the reports in `updates`, by node name. Skips nodes that have not reported yet.
pub fn read_reports(updates: Vec<ReportedFields>) -> Reports {
    updates
        .into_iter()
        .filter_map(|update| Some((update.metadata.name?, update.body.into_report()?)))
        .collect()
}

/// The fields of a `NodeUpdate` that list the available packages and live patches.
#[derive(Debug, Clone, Deserialize)]
pub struct OfferedFields {
    status: Option<OfferedStatus>,
}

#[derive(Debug, Clone, Deserialize)]
struct OfferedStatus {
    packages: Option<OfferedListing>,
    patches: Option<OfferedListing>,
}

#[derive(Debug, Clone, Deserialize)]
struct OfferedListing {
    available: Vec<OfferedName>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct OfferedName {
    name: String,
}

/// Returns the packages and live patches that are available on any node, without duplicates.
pub fn available_items(updates: Vec<OfferedFields>) -> Vec<UpdateItem> {
    let lists = updates
        .into_iter()
        .filter_map(|update| update.status)
        .flat_map(|status| [status.packages, status.patches]);
    let names: BTreeSet<OfferedName> = lists.flatten().flat_map(|list| list.available).collect();
    names
        .into_iter()
        .filter_map(|name| name.name.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn dynamic_and_typed_parsing_yield_the_same_report() {
        let all = [
            json!({ "reportedAt": "2026-11-21T10:00:00Z", "packages": { "error": "no mirror", "available": [{ "name": "ssl=2", "since": "2026-11-21T10:00:00Z" }] }, "patches": {} }),
            json!({ "reportedAt": "2026-11-21T10:00:00Z", "kernel": "6.1" }),
            json!({ "reportedAt": "2026-11-21T10:00:00Z", "lastUpdate": "2026-11-20T10:00:00Z" }),
            json!({ "reportedAt": "soon" }),
            json!({}),
            Value::Null,
        ];
        for status in all {
            let failure =
                json!({ "reason": "Crashed", "message": "it did", "at": "2026-11-21T10:00:00Z" });
            let retry = json!({ "failure": failure, "notBefore": "2026-11-21T14:00:00Z", "failureCount": 1 });
            let spec = json!({ "stage": "fast", "transaction": { "id": "0123456789abcdef", "phase": "Draining" }, "retry": retry });
            let object = json!({ "metadata": { "name": "n" }, "spec": spec, "status": status });
            let dynamic: DynamicObject = serde_json::from_value(object.clone()).unwrap();
            let typed = read_reports(vec![serde_json::from_value(object).unwrap()]);
            assert_eq!(typed.get("n"), NodeReport::of(&dynamic).as_ref());
        }
    }

    #[test]
    fn deduplicates_available_items_across_nodes() {
        let with_available = |packages: &[&str]| json!({ "status": { "packages": { "available": packages.iter().map(|p| json!({ "name": p, "since": "2026-11-21T10:00:00Z" })).collect::<Vec<_>>() } } });
        let all = [
            with_available(&["bash=5.2", "nonsense"]),
            with_available(&["bash=5.2", "acl=2.3"]),
            json!({ "status": null }),
            json!({}),
        ];
        let found = available_items(all.map(|u| serde_json::from_value(u).unwrap()).into());
        assert_eq!(
            found.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["acl=2.3", "bash=5.2"]
        );
    }
}
