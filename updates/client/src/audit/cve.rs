//! Finds out whether each node is affected by a vulnerability, and installs nothing.

use std::collections::{BTreeMap, BTreeSet};

use config::shorten_names;
use derive_more::Display;
use jiff::Timestamp;
use serde::Serialize;
use system::{BasicConsole, Error, Result};
use updates_agent::PackageCheck;
use updates_api::api::{BlockCause, FixBuilds};
use updates_api::{CveId, time_format};

use super::fix_times;
use super::sources::{AuditSources, NodeRecords};
use super::table::describe_manual_installation;
use crate::fix::{describe_builds, find_not_running, request_lookup};

/// The state of a vulnerability on a node, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Display)]
pub enum CveState {
    #[display("affected")]
    Affected,
    /// The fix is installed, but the old version may still be running.
    #[display("not running")]
    NotRunning,
    /// There is no evidence for or against the fix. The node may be vulnerable.
    #[display("unknown")]
    Unknown,
    #[display("fixed")]
    Fixed,
}

/// The state of one vulnerability on one node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CveAnswer {
    pub(super) cve: CveId,
    pub(super) node: String,
    pub state: CveState,
    pub(super) message: String,
    /// `None` if the node lacks the fix, or if its history lacks the installation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) installed_at: Option<Timestamp>,
    /// The end of the update that activated the fix. `None` if the fix does not run, or if the history lacks that update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) running_since: Option<Timestamp>,
    /// The command that installs the fix on a host without the operator.
    #[serde(skip)]
    install_command: Option<String>,
    /// True if the host blocks every build with the fix, so that `install_command` has no effect.
    #[serde(skip)]
    is_blocked: bool,
}

impl CveAnswer {
    pub(super) fn new(cve: &CveId, node: &NodeRecords, check: &Result<PackageCheck>) -> Self {
        let mut lookups = check.iter().flat_map(|check| &check.cves);
        let builds = lookups.find(|b| b.target == cve.as_str());
        let (state, message) = match check {
            Ok(check) => match builds {
                Some(builds) => judge(builds, check),
                None => (CveState::Unknown, "the lookup has no result".to_owned()),
            },
            Err(e) => (CveState::Unknown, e.chain_with_hint()),
        };

        let fixed = builds.map_or_default(|builds| builds.installed.as_slice());
        let installed_at = match state {
            CveState::Fixed | CveState::NotRunning => {
                fix_times::installed_at(cve, fixed, &node.records)
            }
            CveState::Affected | CveState::Unknown => None,
        };
        let running_since = match (state, installed_at) {
            (CveState::Fixed, Some(at)) => fix_times::running_since(at, fixed, &node.records),
            _ => None,
        };

        Self {
            cve: cve.clone(),
            node: node.node.clone(),
            state,
            message,
            installed_at,
            running_since,
            install_command: (check.as_ref().ok()).and_then(|check| check.install_command.clone()),
            is_blocked: check.as_ref().is_ok_and(|check| is_fix_blocked(cve, check)),
        }
    }

    /// Returns `None` if the node has no fix.
    fn describe_times(&self) -> Option<String> {
        let installed = match (self.state, self.installed_at) {
            (CveState::Affected | CveState::Unknown, _) => return None,
            (_, None) => return Some("the history lacks the installation".into()),
            (_, Some(at)) => time_format::in_utc(at),
        };
        let running = match self.running_since {
            Some(at) => format!("running since {}", time_format::in_utc(at)),
            None if self.state == CveState::Fixed => "running since an unknown time".into(),
            None => "not running yet".into(),
        };
        Some(format!("installed {installed}, {running}"))
    }
}

fn is_fix_blocked(cve: &CveId, check: &PackageCheck) -> bool {
    let listing = &check.listing;
    check
        .cves
        .iter()
        .filter(|builds| builds.target == cve.as_str())
        .flat_map(|builds| &builds.missing)
        .all(|build| {
            listing
                .blocked
                .iter()
                .any(|blocked| blocked.update.provides(build))
                && !listing
                    .available
                    .iter()
                    .any(|update| update.provides(build))
        })
}

/// Returns the state and its evidence. Only a complete lookup that found the ID proves a fix.
fn judge(builds: &FixBuilds, check: &PackageCheck) -> (CveState, String) {
    let listing = &check.listing;
    if !builds.missing.is_empty() {
        let blocked = listing.blocked.iter().find(|blocked| {
            blocked.cause != BlockCause::NotRunning
                && builds.missing.iter().any(|b| blocked.update.provides(b))
        });
        let remedy = blocked.map_or_else(String::new, |b| format!(" ({})", b.message));
        let names = describe_builds(&builds.missing);
        return (CveState::Affected, format!("the fix is in {names}{remedy}"));
    }

    if let Some(error) = builds.error.iter().chain(listing.errors()).next() {
        (
            CveState::Unknown,
            format!("the lookup is incomplete: {error}"),
        )
    } else if builds.installed.is_empty() {
        let message = "no changelog or advisory of the host's packages names this ID";
        (CveState::Unknown, message.to_owned())
    } else if let Some(blocked) = find_not_running(builds, listing) {
        (CveState::NotRunning, blocked.message.clone())
    } else if check.needs_reboot {
        let names = describe_builds(&builds.installed);
        (
            CveState::NotRunning,
            format!("the host has {names}, but requires a reboot"),
        )
    } else {
        let names = describe_builds(&builds.installed);
        (CveState::Fixed, format!("the host has {names}"))
    }
}

/// Looks up the `cves` on the `selected` nodes. An empty list selects all nodes. A host that the
/// operator does not know runs the lookup itself.
///
/// # Errors
/// Fails like [`AuditSources::read_records`], and if the operator ignores the request. A failed lookup
/// only makes its node unknown.
pub async fn look_up_cves(
    sources: &AuditSources,
    selected: &[String],
    cves: &[CveId],
    console: &dyn BasicConsole,
) -> Result<Vec<CveAnswer>> {
    let nodes = sources.read_records(selected).await?;
    let mut requested = match &sources.api {
        Some(api) => {
            let names = if selected.is_empty() {
                BTreeSet::new()
            } else {
                nodes.iter().map(|node| node.node.clone()).collect()
            };
            Box::pin(request_lookup(api, names, cves, console)).await?
        }
        None => BTreeMap::new(),
    };

    let answer = async |node: &NodeRecords, requested: Option<Result<PackageCheck>>| {
        let check = match requested {
            Some(check) => check,
            None if node.responded => sources.check(node, cves).await,
            None => Err(Error::failed(node.errors.join("; ")).within("cannot query the host")),
        };
        cves.iter()
            .map(|id| CveAnswer::new(id, node, &check))
            .collect::<Vec<_>>()
    };
    let answers = nodes.iter().map(|n| answer(n, requested.remove(&n.node)));
    Ok(futures::future::join_all(answers)
        .await
        .into_iter()
        .flatten()
        .collect())
}

/// Formats one line for each ID and result, starting with the worst result, the times of each node with the fix,
/// and the next command.
pub fn format_cve_answers(answers: &[CveAnswer]) -> String {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for answer in answers {
        let key = (&answer.cve, answer.state, &answer.message);
        groups.entry(key).or_default().push(answer);
    }

    let mut lines = Vec::new();
    for ((cve, state, message), group) in groups {
        let nodes: Vec<_> = group.iter().map(|answer| answer.node.as_str()).collect();
        lines.push(format!(
            "{cve} on {}: {state}: {message}",
            shorten_names(&nodes)
        ));
        lines.extend(
            group.iter().filter_map(|answer| {
                Some(format!("  {}: {}", answer.node, answer.describe_times()?))
            }),
        );
    }

    let affected = answers.iter().filter(|a| a.state == CveState::Affected);
    let manual = affected
        .clone()
        .filter(|answer| !answer.is_blocked)
        .filter_map(|a| Some((a.node.as_str(), a.install_command.as_deref()?)));
    lines.extend(describe_manual_installation(manual));

    let automatic = affected.filter(|answer| answer.install_command.is_none());
    let ids: BTreeSet<_> = automatic.map(|answer| answer.cve.as_str()).collect();
    if !ids.is_empty() {
        let ids = Vec::from_iter(ids).join(",");
        lines.push(format!(
            "To install the fixes now, run `smartup updates run --all --cve {ids}`."
        ));
    }
    lines.join("\n")
}
