//! The missing and the installed security fixes of each node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use system::Result;
use updates_agent::{HostReleases, PackageCheck, UpdateRecord};
use updates_api::api::{ChangeOutcome, FixGaps, Reason, Severity, State, UpdateListing};
use updates_api::{FixReport, NodeReleases, Notice, PackageId, PatchStatus};
use updates_installer::life_cycle::overview::current_overview;

use super::sources::{AuditSources, NodeRecords};
use crate::plan::PlanSources;

/// The security fixes of the selected nodes, and the notices about k3s and the end of support.
#[derive(Debug, Serialize)]
pub struct Report {
    pub(super) nodes: Vec<NodeReport>,
    pub(super) notices: Vec<Notice>,
    /// The operator's verdict with the next command. `None` without the operator.
    #[serde(skip)]
    pub(super) headline: Option<String>,
}

impl Report {
    /// Returns true if a node is known to lack a security fix, or no longer receives fixes.
    pub fn lacks_fixes(&self) -> bool {
        self.nodes.iter().any(|node| !node.missing.is_empty())
            || self.notices.iter().any(Notice::has_ended)
    }

    /// Returns true if a recent check of each node has succeeded, and each history was readable.
    pub fn is_complete(&self) -> bool {
        self.nodes
            .iter()
            .all(|node| node.missing_count.is_some() && node.errors.is_empty())
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeReport {
    pub(super) node: String,
    pub(super) host: Option<String>,
    #[serde(flatten)]
    pub(super) status: ShownStatus,
    pub(super) checked_at: Option<Timestamp>,
    /// `None` if `missing` may be incomplete.
    pub(super) missing_count: Option<usize>,
    /// True if the node has updates, but does not mark which of them are security fixes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_unclassified: bool,
    #[serde(flatten)]
    pub(super) gaps: FixGaps,
    pub(super) missing: Vec<MissingEntry>,
    pub(super) installed: Vec<InstalledEntry>,
    /// False if `installed` has only the latest fixes, from the Kubernetes API.
    pub(super) history_from_host: bool,
    pub(super) errors: Vec<String>,
    /// The command that installs the fixes on a host without the operator.
    #[serde(skip)]
    pub(super) install_command: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct ShownStatus {
    pub state: State,
    pub reason: Option<Reason>,
    pub until: Option<Timestamp>,
    pub message: String,
    /// The status that the table explains, if any. The end of a wait is omitted, because the
    /// installation can be much later.
    #[serde(skip)]
    pub cause: Option<PatchStatus>,
}

impl ShownStatus {
    /// Describes the status on a host where no operator waits to install anything.
    fn remove_wait(&mut self) {
        if self.state == State::Pending {
            self.message = String::from("available, but not installed");
            self.cause = None;
        }
    }
}

impl From<&PatchStatus> for ShownStatus {
    fn from(status: &PatchStatus) -> Self {
        let mut cause = status.clone();
        if let PatchStatus::Waiting { until, .. } = &mut cause {
            *until = None;
        }

        Self {
            cause: (cause != PatchStatus::UpToDate).then_some(cause),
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
    pub from: Option<PackageId>,
    pub to: PackageId,
    pub advisories: Vec<String>,
    /// `None` if the IDs are unknown.
    pub advisory_count: Option<u32>,
    pub severity: Option<Severity>,
    /// The date in the changelog.
    pub date: Option<Timestamp>,
    pub missing_since: Option<Timestamp>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MissingEntry {
    pub source: String,
    /// True if the running kernel or a running service lacks the fix.
    pub in_use: bool,
    /// The remedy for a cause on the host, which the message of the status includes.
    #[serde(skip)]
    pub remedy: Option<String>,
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
    pub(super) fn new(node: NodeRecords, report: FixReport) -> Self {
        let mut missing = Vec::new();
        for (fix, status) in report.fixes {
            let mut status = ShownStatus::from(&status);
            let (source, remedy) = (fix.source, fix.block.map(|(_, remedy)| remedy));
            if let Some(remedy) = &remedy {
                status.message = format!("{} ({remedy})", status.message);
            }
            let in_use = fix.in_use;
            let fix = Fix {
                from: fix.installed,
                to: fix.build,
                advisories: fix.advisories,
                advisory_count: fix.advisory_count,
                severity: fix.severity,
                date: fix.date,
                missing_since: Some(fix.since),
            };
            missing.push(MissingEntry {
                source,
                in_use,
                remedy,
                fix,
                status,
            });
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
            has_unclassified: report.has_unclassified,
            gaps: report.gaps,
            missing,
            installed,
            history_from_host: node.responded,
            errors: [report.errors, node.errors].concat(),
            install_command: None,
        }
    }

    /// Returns the report for a check that has just run without the operator.
    pub(super) fn of_check(node: NodeRecords, check: Result<PackageCheck>) -> Self {
        let check = check.unwrap_or_else(|e| PackageCheck {
            listing: UpdateListing {
                error: Some(e.chain_with_hint()),
                ..UpdateListing::default()
            },
            ..PackageCheck::default()
        });
        let listing = check.listing;
        // A new check is not outdated, regardless of the host's clock.
        let now = listing.checked_at.as_ref().map_or(Timestamp::MIN, |t| t.0);
        let mut report = Self::new(node, FixReport::of_listing(&listing, now));

        report.install_command = check.install_command;
        report.status.remove_wait();
        for MissingEntry { fix, status, .. } in &mut report.missing {
            status.remove_wait();
            // A fix without a known date has the time of the check, but may be much older.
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

    let installed = record
        .changes()
        .iter()
        .filter(|change| change.outcome == ChangeOutcome::Installed);
    installed.filter_map(move |change| {
        let security = change.security.as_ref()?;
        Some(InstalledEntry {
            fix: Fix {
                from: change.from.clone(),
                to: change.to.clone()?,
                advisories: security.names.clone(),
                advisory_count: security.count,
                severity: security.severity,
                date: security.date.as_ref().map(|date| date.0),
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
pub async fn read_report(sources: &AuditSources, selected: &[String]) -> Result<Report> {
    let nodes = sources.read_records(selected).await?;
    let (mut planned, mut notices) = (BTreeMap::new(), Vec::new());
    let mut headline = None;
    if let Some(api) = &sources.api {
        let state = PlanSources::read(api).await?;
        planned = state.fix_reports();
        notices = state.status.notices;
        if let Some(stored) = state.status.overview {
            let overview = current_overview(stored, &api.leases, state.now).await?;
            headline = Some(overview.headline());
        }
    }

    let nodes = nodes.into_iter().map(|n| (planned.remove(&n.node), n));
    let reports = nodes.map(async |(planned, node)| match planned {
        Some(report) => (NodeReport::new(node, report), None),
        None if node.responded => check_host(sources, node).await,
        None => (
            NodeReport::of_check(node, Ok(PackageCheck::default())),
            None,
        ),
    });
    let reports = futures::future::join_all(reports).await;

    let hosts = reports
        .iter()
        .filter_map(|(n, releases)| Some((n.node.as_str(), releases.as_ref()?)));
    notices.extend(host_notices(hosts, Timestamp::now()));
    notices.sort_by_key(|notice| notice.kind);

    let nodes = reports.into_iter().map(|(node, _)| node).collect();
    Ok(Report {
        nodes,
        notices,
        headline,
    })
}

/// Checks a host that the operator does not know.
async fn check_host(
    sources: &AuditSources,
    mut node: NodeRecords,
) -> (NodeReport, Option<HostReleases>) {
    let check = sources.check(&node, &[]).await;
    let releases = sources.releases(&node).await;
    if let Err(e) = &releases {
        node.errors.push(e.chain_with_hint());
    }

    let (mut report, releases) = (NodeReport::of_check(node, check), releases.ok());
    let distribution = releases.as_ref().and_then(|r| r.distribution.as_ref());
    report.gaps.add_support_end(distribution, Timestamp::now());
    (report, releases)
}

/// Returns the notices for hosts without the operator, given the name and the releases of each host.
pub(super) fn host_notices<'a>(
    hosts: impl Iterator<Item = (&'a str, &'a HostReleases)>,
    now: Timestamp,
) -> Vec<Notice> {
    let (mut nodes, mut latest) = (Vec::new(), Vec::new());
    for (node, releases) in hosts {
        latest.extend_from_slice(&releases.latest_patches);
        nodes.push(NodeReleases {
            node,
            k3s: releases.k3s.clone(),
            distribution: releases.distribution.as_ref(),
        });
    }

    let mut notices = Notice::of_support(&nodes, now);
    notices.extend(Notice::of_k3s_patch(&nodes, &latest));
    notices
}
