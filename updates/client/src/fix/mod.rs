//! Installs specific fixes now, and follows the rollout.
//!
//! The nodes first look up the builds. The installation is then released to all nodes together, so
//! that the fastest lookup does not choose the canary.

mod lookup;
mod outcome;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::ResourceExt as _;
use kube::api::ListParams;
use serde_json::json;
use system::{Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::api::FixRollout;
use updates_api::names::{FIX_ANNOTATION, INSTANCE, NAMESPACE};

pub(super) use self::lookup::request_lookup;
pub use self::outcome::{FixOutcome, FixState, check_outcomes};
use self::outcome::{NodeProgress, is_downloading};
pub(super) use self::outcome::{describe_builds, find_not_running};
use system::BasicConsole;

use super::node_requests::warn_about_outage;
use super::objects::{UpdateObjects, api_error};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a node that has found a fix waits for the lookups of the other nodes. Slower
/// nodes join the rollout later.
const RELEASE_DELAY: Duration = Duration::from_secs(120);
/// The time without any lookup, download or update after which the waiting nodes count as blocked.
/// The time covers a change of the controller's leader.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which the API may be unavailable. The value is the default reboot timeout, because
/// the fix may reboot the only server.
const API_TIMEOUT: Duration = Duration::from_mins(20);

/// Requests the fixes of `rollout`, and returns the outcome for each node and target after the
/// rollout has finished or stalled. The request is then withdrawn. A dry run only
/// validates the request, and returns no outcomes. After each poll, `show` receives one line for
/// each node.
///
/// # Errors
/// Refuses if other fixes are being installed. Fails if an API request fails, or if `stop` is
/// canceled.
pub async fn run_fix(
    objects: &UpdateObjects,
    mut rollout: FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
    show: impl FnMut(Vec<String>),
) -> Result<Vec<FixOutcome>> {
    let (stored, _) = read_rollout(objects).await?;
    if let Some(other) = stored.filter(|s| rollout.request.at.0 < s.request.expires_at()) {
        if other.nodes != rollout.nodes || other.request.targets().ne(rollout.request.targets()) {
            return Err(in_progress_error(&other));
        }
        rollout = other;
    }
    write_rollout(objects, &rollout, false).await?;
    if objects.dry_run {
        return Ok(Vec::new());
    }

    let outcomes = follow(objects, &mut rollout, stop, console, show).await;
    withdraw(objects, &rollout, console).await;
    outcomes
}

fn in_progress_error(other: &FixRollout) -> Error {
    let targets = other.request.targets().collect::<Vec<_>>().join(", ");
    Error::refused(format!("a request for {targets} is in progress"))
        .hint(format!("wait for that request, or {}", withdrawal_hint()))
}

/// Removes the request. A failure is only shown, so that the caller can still return its result.
async fn withdraw(objects: &UpdateObjects, rollout: &FixRollout, console: &dyn BasicConsole) {
    if let Err(e) = write_rollout(objects, rollout, true).await {
        let message = "cannot withdraw the request, which stays valid for up to 24h";
        console.error(&Error::failed(message).because(e).hint(withdrawal_hint()));
    }
}

fn withdrawal_hint() -> String {
    format!("run `kubectl -n {NAMESPACE} annotate updatemanager {INSTANCE} {FIX_ANNOTATION}-`")
}

/// Returns the stored request, if any, and the resource version of the `UpdateManager`.
async fn read_rollout(objects: &UpdateObjects) -> Result<(Option<FixRollout>, Option<String>)> {
    let metadata = objects.read_manager().await?.metadata;
    let stored = FixRollout::from_annotations(&metadata.annotations.unwrap_or_default());
    Ok((stored, metadata.resource_version))
}

/// Stores `rollout`, or removes it if `withdraw` is true. Keeps the request of another command.
async fn write_rollout(
    objects: &UpdateObjects,
    rollout: &FixRollout,
    withdraw: bool,
) -> Result<()> {
    let at = &rollout.request.at;
    let text = json!(rollout).to_string();
    loop {
        let (stored, version) = read_rollout(objects).await?;
        if stored.is_some_and(|s| s.request.at != *at && at.0 < s.request.expires_at()) {
            return Ok(());
        }

        let annotations = json!({ FIX_ANNOTATION: (!withdraw).then_some(&text) });
        let patch =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        let patched = objects.patch(&objects.managers, INSTANCE, &patch).await?;
        if patched.is_some() {
            return Ok(());
        }
    }
}

async fn follow(
    objects: &UpdateObjects,
    rollout: &mut FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
    mut show: impl FnMut(Vec<String>),
) -> Result<Vec<FixOutcome>> {
    let mut expects_outage = false;
    let mut active_at = Instant::now();
    let mut found_at = None;
    let mut failed_at = None;
    let mut failed_polls = 0;

    loop {
        let poll = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            observe(objects, rollout).await
        };
        let Some(polled) = stop.run_until_cancelled(poll).await else {
            return Err(Error::failed("interrupted").hint(
                "an update that has modified its host continues; run `smartup updates status`",
            ));
        };

        let observed = match polled {
            Ok(observed) => observed,
            Err(e) => {
                failed_polls += 1;
                if !expects_outage {
                    warn_about_outage(console, failed_polls, &e);
                }
                if failed_at.get_or_insert_with(Instant::now).elapsed() > API_TIMEOUT {
                    return Err(e);
                }
                continue;
            }
        };
        failed_polls = 0;
        expects_outage = observed.is_disrupted;

        if !observed.is_requested {
            return Err(Error::failed("the request has expired or was withdrawn")
                .hint("run the command again"));
        }

        let outcomes = observed.outcomes;
        let has = |state| outcomes.iter().any(|outcome| outcome.state == state);
        let is_looking_up = has(FixState::LookingUp);
        if failed_at.take().is_some() || observed.is_busy || is_looking_up {
            active_at = Instant::now();
        }
        let is_open = is_looking_up || has(FixState::Pending);
        if !is_open || active_at.elapsed() > STALL_TIMEOUT {
            return Ok(outcomes.into_iter().map(FixOutcome::withdrawn).collect());
        }

        show(observed.lines);

        if !rollout.request.install && has(FixState::Pending) {
            let waited = found_at.get_or_insert_with(Instant::now).elapsed();
            if !is_looking_up || waited > RELEASE_DELAY {
                rollout.request.install = true;
                write_rollout(objects, rollout, false).await?;
            }
        }
    }
}

/// The state of a rollout at one poll.
struct Observation {
    outcomes: Vec<FixOutcome>,
    /// The activity of each selected node.
    lines: Vec<String>,
    /// True if a node may be down for its update, and with it the API.
    is_disrupted: bool,
    /// True if any node is downloading or updating, so that a waiting node may still start.
    is_busy: bool,
    /// True if the request is stored and has not expired.
    is_requested: bool,
}

async fn observe(objects: &UpdateObjects, rollout: &FixRollout) -> Result<Observation> {
    let manager = objects.read_manager().await?;
    let status = manager.status()?;
    let request = &rollout.request;
    let now = objects.api_time().await?;
    let nodes = objects
        .nodes
        .list(&ListParams::default())
        .await
        .map_err(|e| api_error("cannot list the nodes", e))?;
    let updates = objects.read_node_updates().await?;
    let updates: BTreeMap<_, _> = updates.iter().map(|u| (u.name_any(), u)).collect();

    let mut outcomes = Vec::new();
    let mut lines = Vec::new();
    for node in nodes.iter().filter(|n| rollout.selects(&n.name_any())) {
        let name = node.name_any();
        let progress = NodeProgress {
            request,
            update: updates.get(&name).copied(),
            is_ready: kubernetes::NodeInfo::from_node(node).is_ready(),
            wait: status
                .node(&name)
                .and_then(|n| n.rpm_packages.reason.clone()),
            now,
        };
        let own: Vec<_> = request
            .targets()
            .map(|t| progress.outcome(&name, t))
            .collect();
        lines.push(format!("{name}: {}", progress.activity(&own)));
        outcomes.extend(own);
    }

    let stored = FixRollout::from_annotations(&manager.metadata.annotations.unwrap_or_default());
    let phases: Vec<_> = updates
        .values()
        .filter_map(|u| u.spec.transaction.as_ref())
        .filter(|t| !t.is_broken())
        .map(|t| t.step.phase())
        .collect();
    Ok(Observation {
        outcomes,
        lines,
        is_disrupted: phases.iter().any(|phase| phase.disrupts()),
        is_busy: !phases.is_empty() || updates.values().copied().any(is_downloading),
        is_requested: now < request.expires_at()
            && stored.is_some_and(|stored| stored.request.at == request.at),
    })
}
