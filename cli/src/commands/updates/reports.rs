//! Reports of the nodes' agents, as far as they are looked at here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use jiff::Timestamp;
use kube::api::{DynamicObject, ObjectMeta};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use updates::UpdateItem;

/// A node's last report, and what the controller says of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    /// Time of the report.
    pub at: Timestamp,
    /// Reasons why looking for updates failed.
    pub errors: Vec<String>,
    /// Time at which the node last had its turn.
    pub last_turn: Option<Timestamp>,
    /// Security fixes that the node lacks, by package.
    pub missing_fixes: Vec<MissingFix>,
    /// Services that still run what an update has replaced.
    pub outdated_services: Vec<String>,
    /// Reason why it is not known whether the host needs a reboot.
    pub reboot_unknown: Option<String>,
    /// Reason why the host must not reboot.
    pub reboot_blocker: Option<String>,
    /// The phase of the update that is under way.
    pub phase: Option<String>,
    /// Reason why, and time until when, the node is left alone.
    pub put_off: Option<PutOff>,
}

/// A package with known vulnerabilities that an update fixes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingFix {
    /// Name of the build that has the fix.
    pub build: String,
    /// Names of the vulnerabilities or advisories; empty where the distribution names none.
    pub names: Vec<String>,
}

/// Reason why, and time until when, a node is left alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutOff {
    /// In a word.
    pub reason: String,
    /// In words.
    pub message: String,
    /// Until when.
    pub until: Timestamp,
}

/// Reports by the nodes' names.
pub type Reports = BTreeMap<String, NodeReport>;

impl NodeReport {
    /// None: the node's agent has not reported yet.
    pub fn of(update: &DynamicObject) -> Option<Self> {
        ReportBody::deserialize(&update.data).ok()?.into_report()
    }
}

/// Of a `NodeUpdate`, what a report is made of. What there is to be installed is read over, not
/// kept: of thousands of nodes it is hundreds of megabytes.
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
struct ReportTransaction {
    phase: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportBackoff {
    failure: ReportFailure,
    not_before: Timestamp,
}

impl ReportBackoff {
    /// The backoff as it is shown.
    fn into_put_off(self) -> PutOff {
        PutOff {
            reason: self.failure.reason,
            message: self.failure.message,
            until: self.not_before,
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
    packages: Option<ReportCheck>,
    patches: Option<ReportCheck>,
    #[serde(default)]
    reboot: ReportReboot,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportRun {
    finished_at: Timestamp,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportReboot {
    #[serde(default)]
    needed: String,
    message: Option<String>,
    #[serde(default)]
    outdated_services: Vec<String>,
    blocked_by: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportCheck {
    error: Option<String>,
    #[serde(default)]
    unreachable: Vec<String>,
    #[serde(default, rename = "available", deserialize_with = "read_fixes")]
    fixes: Vec<MissingFix>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportUpdate {
    name: String,
    security: Option<ReportSecurity>,
}

#[derive(Debug, Clone, Deserialize)]
struct ReportSecurity {
    #[serde(default)]
    names: Vec<String>,
}

/// Reads a list of updates, and keeps those that are security fixes.
fn read_fixes<'de, D: Deserializer<'de>>(updates: D) -> Result<Vec<MissingFix>, D::Error> {
    struct FixVisitor;
    impl<'de> Visitor<'de> for FixVisitor {
        type Value = Vec<MissingFix>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of updates")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut updates: A) -> Result<Self::Value, A::Error> {
            let mut fixes = Vec::new();
            while let Some(ReportUpdate { name, security }) = updates.next_element()? {
                fixes.extend(security.map(|fix| MissingFix {
                    build: name,
                    names: fix.names,
                }));
            }
            Ok(fixes)
        }
    }
    updates.deserialize_seq(FixVisitor)
}

impl ReportBody {
    fn into_report(self) -> Option<NodeReport> {
        let status = self.status?;
        let (transaction, retry) = self
            .spec
            .map(|s| (s.transaction, s.retry))
            .unwrap_or_default();
        let last_run = status.history.first().map(|run| run.finished_at);
        let fixes = status.packages.iter().flat_map(|listing| &listing.fixes);
        Some(NodeReport {
            missing_fixes: fixes.cloned().collect(),
            at: status.reported_at?.parse().ok()?,
            errors: [status.packages, status.patches]
                .into_iter()
                .flatten()
                .flat_map(|look| look.error.into_iter().chain(look.unreachable))
                .collect(),
            last_turn: last_run.max(status.last_update),
            outdated_services: status.reboot.outdated_services,
            reboot_unknown: status
                .reboot
                .message
                .filter(|_| status.reboot.needed == "unknown"),
            reboot_blocker: status.reboot.blocked_by,
            phase: transaction.map(|t| t.phase),
            put_off: retry.map(ReportBackoff::into_put_off),
        })
    }
}

/// All reports.
pub fn read_reports(updates: Vec<ReportedFields>) -> Reports {
    updates
        .into_iter()
        .filter_map(|update| Some((update.metadata.name?, update.body.into_report()?)))
        .collect()
}

/// Of a `NodeUpdate`, what can be installed.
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

/// Items that can be installed on any node, each once.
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
    fn both_ways_to_read_a_report_say_the_same() {
        let all = [
            json!({ "reportedAt": "2026-11-21T10:00:00Z", "packages": { "error": "no mirror", "available": [{ "name": "a" }] }, "patches": {} }),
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
            let small = read_reports(vec![serde_json::from_value(object).unwrap()]);
            assert_eq!(small.get("n"), NodeReport::of(&dynamic).as_ref());
        }
    }

    #[test]
    fn what_several_nodes_lack_is_there_once() {
        let lacks = |packages: &[&str]| json!({ "status": { "packages": { "available": packages.iter().map(|p| json!({ "name": p, "since": "2026-11-21T10:00:00Z" })).collect::<Vec<_>>() } } });
        let all = [
            lacks(&["bash=5.2", "nonsense"]),
            lacks(&["bash=5.2", "acl=2.3"]),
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
