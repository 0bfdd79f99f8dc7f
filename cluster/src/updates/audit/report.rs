//! The missing and the installed security fixes of each node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use host::job::audit::ListMissingUpdates;
use jiff::Timestamp;
use serde::Serialize;
use system::Result;
use updates_agent::UpdateRecord;
use updates_api::api::{ChangeOutcome, Reason, State, UpdateListing};
use updates_api::{FixReport, PackageName, PatchStatus};

use super::sources::{AuditSources, NodeRecords};
use crate::updates::plan::read_fix_reports;

/// The security fixes of one node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReport {
    pub(super) node: String,
    pub(super) host: Option<String>,
    #[serde(flatten)]
    pub(super) status: ShownStatus,
    pub(super) checked_at: Option<Timestamp>,
    /// `None` if `missing` may be incomplete.
    pub(super) missing_count: Option<usize>,
    pub(super) missing: Vec<MissingEntry>,
    pub(super) installed: Vec<InstalledEntry>,
    /// False if `installed` has only the latest fixes, from the Kubernetes API.
    pub(super) history_from_host: bool,
    pub(super) errors: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct ShownStatus {
    pub state: State,
    pub reason: Option<Reason>,
    pub until: Option<Timestamp>,
    pub message: String,
}

impl From<&PatchStatus> for ShownStatus {
    fn from(status: &PatchStatus) -> Self {
        Self {
            state: status.state(),
            reason: status.reason().cloned(),
            until: status.until(),
            message: status.to_string(),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fix {
    pub from: Option<PackageName>,
    pub to: PackageName,
    pub advisories: Vec<String>,
    pub missing_since: Option<Timestamp>,
}

#[derive(Debug, Serialize)]
pub(super) struct MissingEntry {
    #[serde(flatten)]
    pub fix: Fix,
    #[serde(flatten)]
    pub status: ShownStatus,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InstalledEntry {
    #[serde(flatten)]
    pub fix: Fix,
    pub installed_at: Timestamp,
    /// The result of the whole update, which can fail after the installation.
    pub message: String,
}

impl NodeReport {
    /// Returns true if the node is known to lack a security fix.
    pub fn lacks_fixes(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Returns true if a recent check has succeeded, and the history was readable.
    pub fn is_complete(&self) -> bool {
        self.missing_count.is_some() && self.errors.is_empty()
    }

    pub(super) fn new(node: NodeRecords, report: FixReport) -> Self {
        let mut missing = Vec::new();
        for (fix, status) in report.fixes {
            let mut status = ShownStatus::from(&status);
            if let Some((_, remedy)) = fix.block {
                status.message = format!("{} ({remedy})", status.message);
            }
            let fix = Fix {
                from: fix.installed,
                to: fix.build,
                advisories: fix.advisories,
                missing_since: Some(fix.since),
            };
            missing.push(MissingEntry { fix, status });
        }
        missing.sort_by_key(|entry| entry.fix.missing_since);

        let mut installed: Vec<_> = node.records.iter().flat_map(installed_fixes).collect();
        installed.sort_by_key(|entry| Reverse(entry.installed_at));

        Self {
            node: node.node,
            host: node.host.map(|host| host.host.to_string()),
            status: ShownStatus::from(&report.status),
            checked_at: report.checked_at,
            missing_count: report.unchecked.is_none().then_some(missing.len()),
            missing,
            installed,
            history_from_host: node.responded,
            errors: [report.errors, node.errors].concat(),
        }
    }

    /// Returns the report for a check that has just run without the operator.
    pub(super) fn of_check(node: NodeRecords, check: Result<UpdateListing<PackageName>>) -> Self {
        let listing = check.unwrap_or_else(|e| UpdateListing {
            error: Some(e.chain_with_hint()),
            ..UpdateListing::default()
        });
        // A new check is not outdated, regardless of the host's clock.
        let now = listing.checked_at.as_ref().map_or(Timestamp::MIN, |t| t.0);
        let mut report = Self::new(node, FixReport::of_listing(&listing, now));

        // A fix without a known date has the time of the check, but may be much older.
        for MissingEntry { fix, .. } in &mut report.missing {
            fix.missing_since.take_if(|since| *since == now);
        }
        report
    }
}

fn installed_fixes(record: &UpdateRecord) -> impl Iterator<Item = InstalledEntry> {
    let message = match record.run().map(|run| &run.failure) {
        None => "the update has not finished".to_owned(),
        Some(None) => "the update succeeded".to_owned(),
        Some(Some(failure)) => format!("the update ended with {}", failure.reason),
    };

    let changes = record.changes().iter();
    let installed = changes.filter(|change| change.outcome == ChangeOutcome::Installed);
    installed.filter_map(move |change| {
        let security = change.security.as_ref()?;
        Some(InstalledEntry {
            fix: Fix {
                from: change.from.clone(),
                to: change.to.clone()?,
                advisories: security.names.clone(),
                missing_since: security.since.as_ref().map(|since| since.0),
            },
            installed_at: change.at.0,
            message: message.clone(),
        })
    })
}

/// Returns the security fixes of the `selected` nodes. An empty list selects all nodes. A host that
/// the operator does not know checks its repositories now.
///
/// # Errors
/// Fails like [`AuditSources::read_records`]. A failed check only makes its node unknown.
pub async fn read_report(sources: &AuditSources, selected: &[String]) -> Result<Vec<NodeReport>> {
    let nodes = sources.read_records(selected).await?;
    let mut planned = match &sources.api {
        Some(api) => read_fix_reports(api).await?,
        None => BTreeMap::new(),
    };

    let nodes = nodes.into_iter().map(|n| (planned.remove(&n.node), n));
    let reports = nodes.map(async |(planned, node)| match planned {
        Some(report) => NodeReport::new(node, report),
        None if node.responded => {
            let check = sources.call(node.host.as_ref(), ListMissingUpdates).await;
            NodeReport::of_check(node, check)
        }
        None => NodeReport::of_check(node, Ok(UpdateListing::default())),
    });
    Ok(futures::future::join_all(reports).await)
}
