//! Installs fixes now, and follows the rollout.
//!
//! The nodes first look up the builds. The installation is then released to all nodes together, so
//! that the fastest lookup does not choose the canary. A request that joins another request repeats both
//! steps for its nodes.

mod activity;
mod annotation;
mod lookup;
mod outcome;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::ResourceExt as _;
use kube::api::ListParams;
use system::{BasicConsole, Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::api::{FixRollout, FixRollouts};
use updates_api::names::FIX_ANNOTATION;

use self::activity::RolloutState;
use self::annotation::Delivery;
pub(super) use self::lookup::request_lookup;
pub use self::outcome::{FixOutcome, FixState, check_outcomes};
use self::outcome::{NodeProgress, is_downloading};
pub(super) use self::outcome::{describe_builds, find_not_running};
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
/// validates the request, and returns no outcomes. After each poll, `show` receives the activity of
/// each node, and the duration of that activity.
///
/// # Errors
/// Fails if an API request fails, or if `stop` is canceled.
pub async fn run_fix(
    objects: &UpdateObjects,
    rollout: FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
    show: impl FnMut(Vec<(String, String)>),
) -> Result<Vec<FixOutcome>> {
    let (own, others) = annotation::edit(objects, FIX_ANNOTATION, |stored| {
        let others = stored.0.iter().flat_map(|other| other.request.targets());
        let others = others.collect::<Vec<_>>().join(", ");
        (join(stored, &rollout), others)
    })
    .await?;
    if !others.is_empty() {
        console.notice(&format!("Joining the request for {others}."));
    }
    if objects.dry_run {
        return Ok(Vec::new());
    }

    let outcomes = Box::pin(follow(objects, &own, stop, console, show)).await;
    annotation::withdraw(objects, FIX_ANNOTATION, &own, console).await;
    outcomes
}

/// Adds `rollout` to the `stored` requests, and returns the request to follow. A repeated command takes over
/// the request of its first run, which may have been killed.
fn join(stored: &mut FixRollouts, rollout: &FixRollout) -> FixRollout {
    if let Some(earlier) = stored.0.iter().find(|other| other.has_same_work(rollout)) {
        return earlier.clone();
    }
    stored.0.push(rollout.clone());
    rollout.clone()
}

/// Releases the requests of all commands, because a node installs them together.
fn release(stored: &mut FixRollouts) {
    for rollout in &mut stored.0 {
        rollout.request.install = true;
    }
}

async fn follow(
    objects: &UpdateObjects,
    own: &FixRollout,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
    mut show: impl FnMut(Vec<(String, String)>),
) -> Result<Vec<FixOutcome>> {
    let mut delivery = Delivery::start();
    let mut expects_outage = false;
    let mut active_at = Instant::now();
    let mut found_at = None;
    let mut failed_at = None;
    let mut failed_polls = 0;

    loop {
        let poll = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            let observed = observe(objects, own).await?;

            if observed.awaits_release() {
                let waited = found_at.get_or_insert_with(Instant::now).elapsed();
                if !observed.is_looking_up() || waited > RELEASE_DELAY {
                    annotation::edit(objects, FIX_ANNOTATION, release).await?;
                }
            } else {
                found_at = None;
            }
            Ok::<_, Error>(observed)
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

        if failed_at.take().is_some() || observed.is_busy || observed.is_looking_up() {
            active_at = Instant::now();
        }
        let is_open = observed.outcomes.iter().any(|o| o.state.is_open());
        if !is_open || active_at.elapsed() > STALL_TIMEOUT {
            let outcomes = observed.outcomes.into_iter();
            return Ok(outcomes.map(FixOutcome::withdrawn).collect());
        }

        if !observed.stored.0.iter().any(|other| other.is_same(own)) {
            return Err(Error::failed("the request has expired or was withdrawn")
                .hint("run the command again"));
        }
        delivery.check(observed.has_arrived)?;
        show(observed.lines);
    }
}

/// The state of a rollout at one poll.
struct Observation {
    /// The valid requests of all commands.
    stored: FixRollouts,
    /// The state of each target of those requests, on each of their nodes.
    states: Vec<FixState>,
    /// The outcomes of this command's request.
    outcomes: Vec<FixOutcome>,
    /// The activity of each selected node, and the duration of that activity.
    lines: Vec<(String, String)>,
    /// True if a node may be down for its update, and with it the API.
    is_disrupted: bool,
    /// True if any node is downloading or updating, so that a waiting node may still start.
    is_busy: bool,
    /// True if the controller has passed this command's request to a node.
    has_arrived: bool,
}

impl Observation {
    fn is_looking_up(&self) -> bool {
        self.states.contains(&FixState::LookingUp)
    }

    fn awaits_release(&self) -> bool {
        self.stored.0.iter().any(|rollout| !rollout.request.install)
            && self.states.iter().any(|state| state.is_pending())
    }
}

async fn observe(objects: &UpdateObjects, own: &FixRollout) -> Result<Observation> {
    let manager = objects.read_manager().await?;
    let status = manager.status()?;
    let now = objects.api_time().await?;
    let nodes = objects
        .nodes
        .list(&ListParams::default())
        .await
        .map_err(|e| api_error("cannot list the nodes", e))?;
    let updates = objects.read_node_updates().await?;
    let updates: BTreeMap<_, _> = updates.iter().map(|u| (u.name_any(), u)).collect();

    let mut stored = manager.fix_requests();
    stored.remove_expired(now);

    let running: BTreeMap<_, _> = updates
        .iter()
        .filter_map(|(name, u)| Some((name.as_str(), u.spec.transaction.as_ref()?)))
        .filter(|(_, t)| !t.is_broken())
        .collect();
    let rollout = RolloutState {
        updating: running.keys().copied().collect(),
        job_timeout: manager.spec.valid.timeouts.drain.get(),
    };

    let (mut of_all, mut outcomes, mut lines) = (Vec::<FixState>::new(), Vec::new(), Vec::new());
    for node in &nodes.items {
        let name = node.name_any();
        let progress = NodeProgress {
            request: &own.request,
            update: updates.get(&name).copied(),
            is_ready: kubernetes::NodeInfo::from_node(node).is_ready(),
            wait: status
                .node(&name)
                .and_then(|n| n.rpm_packages.reason.clone()),
            now,
        };
        if own.selects(&name) {
            let found = progress.outcomes(&name);
            let (text, timing) = activity::describe(&progress, &found, &rollout);
            lines.push((format!("{name}: {text}"), timing));
            outcomes.extend(found);
        }

        if let Some(request) = stored.request_for(&name, now) {
            let combined = NodeProgress {
                request: &request,
                ..progress
            };
            of_all.extend(combined.outcomes(&name).iter().map(|o| o.state));
        }
    }

    let mut requests = updates.values().filter_map(|u| u.spec.fix.as_ref());
    Ok(Observation {
        stored,
        states: of_all,
        outcomes,
        lines,
        is_disrupted: running.values().any(|t| t.phase().disrupts()),
        is_busy: !running.is_empty() || updates.values().copied().any(is_downloading),
        has_arrived: requests.any(|request| request.includes(&own.request)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_request_joins_and_a_repeated_request_takes_over() {
        let rollout = |at: &str, package: &str| -> FixRollout {
            let request = serde_json::json!({ "request": { "at": at, "packages": [package] } });
            serde_json::from_value(request).unwrap()
        };
        let (earlier, now) = ("2026-11-21T11:00:00Z", "2026-11-21T12:00:00Z");
        let (first, second) = (rollout(earlier, "ssh"), rollout(now, "sudo"));
        let mut stored = FixRollouts(vec![first.clone()]);

        assert_eq!(join(&mut stored, &rollout(now, "ssh")), first);
        assert_eq!(join(&mut stored, &second), second);
        assert_eq!(stored.0, [first, second]);
    }
}
