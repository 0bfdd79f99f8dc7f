//! Sends reboot, command and rollback requests for nodes to the operator. The operator applies the
//! same safety checks as for an update.

#[cfg(test)]
mod pause_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use kube::ResourceExt as _;
use serde::Serialize;
use serde_json::json;
use system::{BasicConsole, Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::NodeRequest;
use updates_api::api::{
    NodeUpdate, Phase, RollbackOutcome, UpdateManagerSpec, UpdateRun, UpdateTransaction,
};
use updates_api::names::REQUEST_ANNOTATION;

use super::edits::no_such_node;
use super::objects::UpdateObjects;
use super::plan::blockers::{Disruption, describe_pauses, find_blockers};

/// The interval between polls of the progress of a reboot or command request.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of polls after which a reboot or command request that is missing from the node's
/// status counts as lost. A single poll is not enough, because the cache of another API server can
/// be stale.
const MAX_MISSING_POLLS: u32 = 10;
/// The number of polls after which a request gives up if only broken nodes have an update in
/// progress. With a usable update slot, the operator would have started the request by then.
const MAX_STALLED_POLLS: u32 = 15;
/// The time after an interrupt for which the withdrawal of a request is retried while the API is
/// unavailable.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
pub struct RequestResult {
    /// The name of the node that the reboot or command was requested for.
    pub node: String,
    /// The reason why the reboot or command request failed on the node, or `None` if the request
    /// succeeded.
    pub failure: Option<String>,
}

/// Returns the names of the nodes that a request applies to. An empty `nodes`
/// selects all nodes that do not keep their own updater.
///
/// # Errors
/// Fails if a node is unknown or keeps its own updater, or if an API request fails.
pub async fn select_nodes(objects: &UpdateObjects, nodes: &[String]) -> Result<Vec<String>> {
    let known = objects.node_labels().await?;
    if let Some(unknown) = nodes.iter().find(|n| !known.contains_key(n.as_str())) {
        let known: Vec<_> = known.keys().map(String::as_str).collect();
        return Err(no_such_node(unknown, &known));
    }

    let manager = objects.read_manager().await?;
    let spec = &manager.spec.valid;
    if let Some(outside) = nodes.iter().find(|node| !spec.manages(node)) {
        return Err(Error::refused(format!(
            "the operator does not change {outside}, because the node is not in the pilot"
        ))
        .hint("add the node to `pilotNodes`, or to the flag --pilot of `smartup enable-updates`"));
    }

    let updates = objects.read_node_updates().await?;
    if nodes.is_empty() {
        return managed_nodes(spec, &updates, known.into_keys().collect());
    }
    refuse_missing_facts(&updates, nodes)?;
    Ok(nodes.to_vec())
}

/// Returns the facts that the update agents lack about their nodes, by node name.
fn missing_facts(updates: &[NodeUpdate]) -> BTreeMap<String, &str> {
    let facts = updates.iter().filter_map(|update| {
        let fact = update.status.as_ref()?.missing_fact.as_deref()?;
        Some((update.name_any(), fact))
    });
    facts.collect()
}

fn refuse_missing_facts(updates: &[NodeUpdate], nodes: &[String]) -> Result<()> {
    let facts = missing_facts(updates);
    let Some((node, fact)) = nodes.iter().find_map(|node| facts.get_key_value(node)) else {
        return Ok(());
    };

    Err(Error::refused(format!(
        "the operator does not change {node}, because the node keeps its own updater: {fact}"
    ))
    .hint("supply the missing fact on the host, and run the command again"))
}

/// Fails instead of returning no node, because a request for no node would report success.
fn managed_nodes(
    spec: &UpdateManagerSpec,
    updates: &[NodeUpdate],
    mut nodes: Vec<String>,
) -> Result<Vec<String>> {
    nodes.retain(|node| spec.manages(node));
    if nodes.is_empty() {
        return Err(
            Error::failed("the cluster has no node that the operator may change")
                .hint("set `pilotNodes` to names from `kubectl get nodes`"),
        );
    }

    let facts = missing_facts(updates);
    if nodes.iter().all(|node| facts.contains_key(node)) {
        refuse_missing_facts(updates, &nodes)?;
    }
    nodes.retain(|node| !facts.contains_key(node));
    Ok(nodes)
}

/// The operator would keep a request that needs a drain waiting for as long as the pause lasts.
async fn refuse_paused_drains(
    objects: &UpdateObjects,
    nodes: &[String],
    request: &NodeRequest,
) -> Result<()> {
    // A pause holds no rollback.
    if !request.drains() || request.rollback.is_some() {
        return Ok(());
    }

    let manager = objects.read_manager().await?;
    let pauses = describe_pauses(manager.status()?, |node| nodes.contains(node));
    if pauses.is_empty() {
        return Ok(());
    }

    Err(Error::refused(format!(
        "cannot start the {}, because drains are paused:\n  {}",
        request.describe(),
        pauses.join("\n  ")
    ))
    .hint("remove the cause of the pause, and run the command again"))
}

/// Validates `request` with the API server, and describes the actions on each node. `objects` must
/// be in dry-run mode.
///
/// # Errors
/// Refuses if a pause or a blocker would prevent the start on a node. Fails if the API server
/// rejects the request or is unavailable.
pub async fn preview_request(
    objects: &UpdateObjects,
    nodes: &[String],
    request: &NodeRequest,
) -> Result<Vec<String>> {
    refuse_paused_drains(objects, nodes, request).await?;
    annotate(objects, nodes, Some(request)).await?;

    let manager = objects.read_manager().await?;
    let disruption = Disruption::of(request.drain, request.reboot);
    let disrupted = nodes.iter().map(|node| (node.as_str(), disruption));
    let blockers = find_blockers(objects, manager.valid_spec()?, disrupted.collect()).await?;
    let lines: Vec<_> = blockers.iter().map(ToString::to_string).collect();

    if blockers.iter().any(|blocker| blocker.prevents_start) {
        let operation = request.describe();
        let lines = lines.join("\n  ");
        return Err(Error::refused(format!(
            "the operator would refuse the {operation}:\n  {lines}"
        ))
        .hint("resolve the blockers, and run the command again"));
    }

    let updates = objects.read_node_updates().await?;
    Ok(nodes
        .iter()
        .map(|node| describe_request(node, request))
        .chain(lines)
        .chain(updates.iter().filter_map(describe_broken))
        .collect())
}

/// Describes a `Broken` node. Returns `None` for any other node.
fn describe_broken(update: &NodeUpdate) -> Option<String> {
    let broken = update.spec.transaction.as_ref().filter(|t| t.is_broken())?;
    let cause = match broken.rollback() {
        Some(rollback) => Some(format!(" ({})", rollback.describe())),
        None => broken
            .failure
            .as_ref()
            .map(|f| format!(" ({}: {})", f.reason, f.message)),
    };

    Some(format!(
        "node {} is Broken and holds an update slot until it recovers{}; run `smartup updates \
         status` for details",
        update.name_any(),
        cause.unwrap_or_default()
    ))
}

/// Returns the reason why a finished request failed. The failure of an update does not count
/// against its successful rollback.
fn describe_failure(request: &NodeRequest, run: &UpdateRun) -> Option<String> {
    let failure = run
        .failure
        .as_ref()
        .map(|f| format!("{}: {}", f.reason, f.message));
    let (Some(_), Some(rollback)) = (&request.rollback, &run.rollback) else {
        return failure;
    };

    match rollback.outcome {
        RollbackOutcome::Succeeded => None,
        RollbackOutcome::Pending => failure.or_else(|| Some("the rollback did not start".into())),
        _ => Some(rollback.describe()),
    }
}

/// Sends `request` to `nodes`, and waits for the operator to finish.
///
/// The operator processes the nodes one at a time, as for updates. After a failure, or after `stop`
/// is canceled, the request is withdrawn from the nodes on which the request has not started.
///
/// # Errors
/// Refuses if a pause would hold the request. Fails if the request cannot be sent or withdrawn.
pub async fn run_request(
    objects: &UpdateObjects,
    nodes: Vec<String>,
    request: NodeRequest,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
) -> Result<Vec<RequestResult>> {
    refuse_paused_drains(objects, &nodes, &request).await?;
    if let Err(e) = annotate(objects, &nodes, Some(&request)).await {
        let withdrawn = withdraw(objects, nodes.clone()).await;
        return Err(match withdrawn {
            Ok(()) => e,
            Err(_) => withdrawal_error(&e, &nodes),
        });
    }
    console.notice(
        "Waiting for the operator. Run `smartup updates status` to see why a node is waiting.",
    );
    follow(objects, RequestProgress::new(request, nodes), stop, console).await
}

/// Describes the actions that the operator would perform on a node for `request`: drain, run a
/// command, roll back, or reboot.
fn describe_request(node: &str, request: &NodeRequest) -> String {
    let drain = request.drain.then(|| "drain".to_owned());
    let command = request.command.as_ref().map(|name| format!("run {name}"));
    let reboot = request.reboot.then(|| "reboot".to_owned());
    let rollback = request
        .rollback
        .as_ref()
        .map(|_| "roll back, then reboot if required".to_owned());
    let actions: Vec<String> = [drain, command, rollback, reboot]
        .into_iter()
        .flatten()
        .collect();
    format!("{node}: {}", actions.join(", then "))
}

/// Sets the request annotation on `nodes`. Removes the annotation if `request` is `None`.
async fn annotate(
    objects: &UpdateObjects,
    nodes: &[String],
    request: Option<&NodeRequest>,
) -> Result<()> {
    let text = request.map(|request| json!(request).to_string());
    let patch = json!({ "metadata": { "annotations": { REQUEST_ANNOTATION: text } } });
    for node in nodes {
        let patched = objects.patch(&objects.nodes, node, &patch).await?;
        patched.ok_or_else(|| {
            Error::failed(format!(
                "cannot update node {node}: conflict with a concurrent change"
            ))
        })?;
    }
    Ok(())
}

/// Removes the request annotation from `nodes`. Skips nodes that no longer exist.
async fn withdraw(objects: &UpdateObjects, mut nodes: Vec<String>) -> Result<()> {
    let known = objects.node_labels().await?;
    nodes.retain(|node| known.contains_key(node));
    annotate(objects, &nodes, None).await
}

/// Polls the progress of a request until every node has a result. After a failure or an interrupt,
/// withdraws the request from the nodes on which the request has not started.
async fn follow(
    objects: &UpdateObjects,
    mut progress: RequestProgress,
    stop: &CancellationToken,
    console: &dyn BasicConsole,
) -> Result<Vec<RequestResult>> {
    let mut withdrawn = false;
    let mut failed_polls = 0;
    let mut interrupted_at = None;

    while !progress.open.is_empty() {
        let interrupted = stop.is_cancelled();
        if interrupted {
            interrupted_at.get_or_insert_with(Instant::now);
        }

        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = stop.cancelled(), if !interrupted => {}
        }

        let poll = async {
            let updates = objects.read_node_updates().await?;
            for change in progress.observe(&updates) {
                console.notice(&change);
            }
            if withdrawn {
                progress.end_withdrawn(interrupted);
            } else if interrupted || progress.has_failed() {
                withdraw(objects, progress.not_started()).await?;
                withdrawn = true;
            }
            progress.end_expired(objects.api_time().await?);
            Ok(())
        };

        match poll.await {
            Ok(()) => failed_polls = 0,
            Err(e) if interrupted_at.is_some_and(|at| at.elapsed() > WITHDRAWAL_TIMEOUT) => {
                return Err(withdrawal_error(&e, &progress.not_started()));
            }
            // The API can be unavailable because the request is rebooting a server.
            Err(e) => {
                failed_polls += 1;
                warn_about_outage(console, failed_polls, &e);
            }
        }
    }

    progress.results.sort_by(|a, b| a.node.cmp(&b.node));
    Ok(progress.results)
}

pub(super) fn describe_phase(transaction: &UpdateTransaction) -> &'static str {
    let request = transaction.request.as_ref();
    match transaction.phase() {
        _ if transaction.is_broken() => "the node is Broken",
        Phase::Draining if transaction.is_isolating() => "draining the faulty node",
        Phase::Checking => "running the safety checks",
        Phase::Downloading if transaction.waiting_for.is_some() => {
            "recording what works before the update"
        }
        Phase::Downloading => "downloading",
        Phase::ReleasingVip => "releasing the VIP",
        Phase::PreparingDrain => "preparing the drain",
        Phase::Draining => "draining",
        Phase::Installing if request.is_some_and(|r| r.command.is_some()) => "running the command",
        Phase::Installing => "installing",
        Phase::Rebooting => "rebooting",
        Phase::Verifying => "checking the node",
        Phase::Confirming => "confirming the boot",
        Phase::Recovering => "waiting for the workloads",
        Phase::RollingBack => "rolling back",
        Phase::Finalizing => "finishing",
    }
}

/// Warns once per API outage. `failed_polls` counts the consecutive failures, including `error`.
///
/// A single failure is expected, because open connections are reset when the VIP moves.
pub(super) fn warn_about_outage(console: &dyn BasicConsole, failed_polls: u32, error: &Error) {
    if failed_polls == 2 {
        console.warn(&format!("{} (retrying)", error.chain()));
    }
}

/// Wraps `error` in an error that warns the user that the request is still active on `nodes`.
fn withdrawal_error(error: &Error, nodes: &[String]) -> Error {
    let nodes = nodes.join(" ");
    Error::failed(format!(
        "cannot cancel the operation requested for {nodes}, so the operator may still run \
         it in the next 24h"
    ))
    .because(error.clone())
    .hint(format!(
        "run `kubectl annotate node {nodes} {REQUEST_ANNOTATION}-` to cancel the request"
    ))
}

/// The state of an unfinished reboot or command request on a node.
#[derive(Debug, Default)]
struct OpenRequest {
    /// The current phase of the reboot or command request, or `None` if the request has not started
    /// on the node.
    phase: Option<&'static str>,
    /// The last reported condition that the phase waits for.
    waiting_for: Option<String>,
    /// The number of consecutive polls that found neither the started request nor a result, or that
    /// found no `NodeUpdate` for the node.
    missing: u32,
}

/// The progress of a reboot or command request on each node.
#[derive(Debug)]
struct RequestProgress {
    request: NodeRequest,
    open: BTreeMap<String, OpenRequest>,
    results: Vec<RequestResult>,
    /// The number of consecutive polls in which only broken nodes had an update in progress.
    stalled_polls: u32,
    /// The description of the broken node that prevents the request from starting, if any.
    stalled_by: Option<String>,
}

impl RequestProgress {
    fn new(request: NodeRequest, nodes: Vec<String>) -> Self {
        Self {
            request,
            open: nodes
                .into_iter()
                .map(|node| (node, OpenRequest::default()))
                .collect(),
            results: Vec::new(),
            stalled_polls: 0,
            stalled_by: None,
        }
    }

    /// Detects that the request waits behind a broken node. Observing the stall covers every limit
    /// of the scheduler: `maxUnavailable`, servers, node groups and topology domains.
    fn observe_stall(&mut self, updates: &[NodeUpdate]) {
        let all_broken: Option<Vec<_>> = updates
            .iter()
            .filter(|u| u.spec.transaction.is_some())
            .map(describe_broken)
            .collect();
        let broken = all_broken.and_then(|nodes| nodes.into_iter().next());

        self.stalled_polls = if broken.is_some() {
            self.stalled_polls + 1
        } else {
            0
        };
        if self.stalled_polls >= MAX_STALLED_POLLS {
            self.stalled_by = broken;
        }
    }

    /// Updates the progress from the `NodeUpdate` objects. Returns a line for each new phase, and
    /// for each new condition that a phase waits for.
    fn observe(&mut self, updates: &[NodeUpdate]) -> Vec<String> {
        self.observe_stall(updates);

        let mut changes = Vec::new();
        let existing: BTreeSet<String> = updates.iter().map(NodeUpdate::name_any).collect();
        for (node, open) in &mut self.open {
            open.missing += u32::from(!existing.contains(node));
        }

        for update in updates {
            let node = update.name_any();
            let Some(open) = self.open.get_mut(&node) else {
                continue;
            };

            let transaction = update.spec.transaction.as_ref();
            if let Some(current) = transaction.filter(|t| {
                [t.request.as_ref(), t.rollback_request()].contains(&Some(&self.request))
            }) {
                if open.phase.replace(current.describe_state()) != Some(current.describe_state()) {
                    changes.push(format!("{node}: {}", describe_phase(current)));
                }
                if open.waiting_for != current.waiting_for {
                    open.waiting_for.clone_from(&current.waiting_for);
                    if let Some(wait) = &current.waiting_for {
                        changes.push(format!("{node}: waiting: {wait}"));
                    }
                }
                open.missing = 0;

                if let Some(broken) = describe_broken(update) {
                    self.end(&node, Some(broken));
                }
                continue;
            }

            open.missing += u32::from(open.phase.is_some());
            let mut history = update.status.iter().flat_map(|status| &status.history);
            if let Some(run) = history.find(|run| run.is_result_of(&self.request)) {
                self.end(&node, describe_failure(&self.request, run));
            }
        }

        let lost: Vec<String> = self
            .open
            .iter()
            .filter(|(_, open)| open.missing >= MAX_MISSING_POLLS)
            .map(|(node, _)| node.clone())
            .collect();
        for node in lost {
            self.end(
                &node,
                Some(
                    "result unknown: the request disappeared from the update status of the \
                node"
                        .into(),
                ),
            );
        }

        changes
    }

    fn end(&mut self, node: &str, failure: Option<String>) {
        self.open.remove(node);
        let node = node.to_owned();
        self.results.push(RequestResult { node, failure });
    }

    fn has_failed(&self) -> bool {
        self.stalled_by.is_some() || self.results.iter().any(|result| result.failure.is_some())
    }

    fn not_started(&self) -> Vec<String> {
        self.open
            .iter()
            .filter(|(_, open)| open.phase.is_none())
            .map(|(node, _)| node.clone())
            .collect()
    }

    /// Records a result for the nodes on which the withdrawn request never started. If
    /// `interrupted` is true, also stops tracking the nodes that are still in progress.
    fn end_withdrawn(&mut self, interrupted: bool) {
        let failure = match &self.stalled_by {
            Some(broken) => format!("not started: {broken}"),
            None => "not started".into(),
        };
        for node in self.not_started() {
            self.end(&node, Some(failure.clone()));
        }
        if interrupted {
            for node in std::mem::take(&mut self.open).into_keys() {
                self.end(
                    &node,
                    Some("still in progress: the operator continues in the background".into()),
                );
            }
        }
    }

    /// If the request has expired, records a failure for the nodes on which the request has not
    /// started.
    fn end_expired(&mut self, now: Timestamp) {
        if self.request.is_expired(now) {
            for node in self.not_started() {
                self.end(
                    &node,
                    Some("not started: the request expired after 24h".into()),
                );
            }
        }
    }
}

/// Formats the results of a reboot or command request, with one line per node.
pub fn format_results(results: &[RequestResult]) -> String {
    let lines: Vec<String> = results
        .iter()
        .map(|result| match &result.failure {
            None => format!("{}: succeeded", result.node),
            Some(failure) => format!("{}: {failure}", result.node),
        })
        .collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use updates_api::api::{Change, Period};

    use super::*;

    #[test]
    fn a_request_ends_when_its_result_is_in_the_history() {
        let request: NodeRequest =
            serde_json::from_value(json!({ "at": "2026-12-23T01:00:00Z", "command": "tidy" }))
                .unwrap();
        let update = |node: &str, transaction: serde_json::Value, history: serde_json::Value| {
            let spec = json!({ "stage": "stable", "requestedStage": "auto", "check": "", "transaction": transaction });
            let status = json!({
                "agentVersion": "1", "reportedAt": "2026-12-23T01:00:00Z", "kernel": "6", "check": "", "history": history,
            });
            serde_json::from_value::<NodeUpdate>(json!({
                "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
                "metadata": { "name": node }, "spec": spec, "status": status,
            }))
            .unwrap()
        };
        let in_progress = json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": "2026-12-23T01:00:05Z", "phase": "Installing",
            "since": "2026-12-23T01:00:05Z", "request": request,
        });
        let run = |at: &str, requested_at: &str| {
            json!([{
                "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 0, "patches": 0,
                "rebooted": false, "operation": request.describe(), "requestedAt": requested_at,
                "failure": { "reason": "InstallFailed", "message": "tidy: exit code 1", "at": at },
            }])
        };
        let nodes = ["h1", "h2", "h3"].map(str::to_owned).to_vec();
        let mut progress = RequestProgress::new(request.clone(), nodes);
        progress.observe(&[
            update(
                "h1",
                json!(null),
                run("2026-12-22T01:00:00Z", "2026-12-22T01:00:00Z"),
            ),
            update("h2", in_progress, json!([])),
            update(
                "h3",
                json!(null),
                run("2026-12-23T01:00:05Z", "2026-12-23T01:00:00Z"),
            ),
        ]);
        assert_eq!(
            progress.not_started(),
            ["h1"],
            "the run on h1 belongs to an earlier request"
        );
        assert!(progress.has_failed());
        progress.end_withdrawn(false);
        insta::assert_snapshot!(format_results(&progress.results), @"
        h3: InstallFailed: tidy: exit code 1
        h1: not started
        ");
        // The request disappears from h2 without a history entry from the update agent.
        for _ in 0..MAX_MISSING_POLLS {
            assert_eq!(progress.open.len(), 1);
            progress.observe(&[update("h2", json!(null), json!([]))]);
        }
        assert!(progress.open.is_empty());
    }

    /// Returns the progress of a reboot of `nodes`, and the `NodeUpdate` objects of h1 in `phase`
    /// and of the idle h2.
    fn rebooting(nodes: &[&str], phase: &str) -> (RequestProgress, [NodeUpdate; 2]) {
        let at = "2026-12-23T01:00:00Z";
        let request = json!({ "at": at, "reboot": true });
        let transaction = json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": at, "since": at, "phase": phase,
            "request": request, "waitingFor": "n/db",
        });
        let updates = [("h1", transaction), ("h2", json!(null))].map(|(node, transaction)| {
            let spec = json!({ "stage": "stable", "requestedStage": "auto", "check": "", "transaction": transaction });
            NodeUpdate::new(node, serde_json::from_value(spec).unwrap())
        });
        let nodes = nodes.iter().map(ToString::to_string).collect();
        (
            RequestProgress::new(serde_json::from_value(request).unwrap(), nodes),
            updates,
        )
    }

    #[test]
    fn only_a_requested_rollback_makes_a_failed_update_a_success() {
        let (at, id) = ("2026-12-23T01:00:00Z", "0123456789abcdef");
        let rollback = json!({ "at": at, "rollback": { "transaction": id } });
        let reboot = json!({ "at": at, "reboot": true });

        for (request, outcome, expected) in [
            (&rollback, "Succeeded", None),
            (&rollback, "Failed", Some("the rollback failed")),
            (&reboot, "Succeeded", Some("RebootFailed: no network")),
        ] {
            let run = serde_json::from_value(json!({
                "transaction": id, "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0, "rebooted": true,
                "failure": { "reason": "RebootFailed", "message": "no network", "at": at }, "rollback": { "outcome": outcome },
            }));
            let request = serde_json::from_value(request.clone()).unwrap();
            assert_eq!(
                describe_failure(&request, &run.unwrap()).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn describes_the_phase_in_plain_words() {
        let (mut progress, updates) = rebooting(&["h1"], "Recovering");
        let changes = progress.observe(&updates);
        assert_eq!(changes[0], "h1: waiting for the workloads");
    }

    #[test]
    fn reports_a_wait_once_and_keeps_waiting() {
        let (mut progress, updates) = rebooting(&["h1", "h2"], "Draining");
        assert!(progress.observe(&updates)[1].contains("n/db"));
        for _ in 0..MAX_STALLED_POLLS {
            assert!(progress.observe(&updates).is_empty() && !progress.has_failed());
        }
    }

    #[test]
    fn a_broken_node_ends_its_own_request_and_the_requests_behind_it() {
        for (nodes, polls) in [(&["h1", "h2"][..], 1), (&["h2"], MAX_STALLED_POLLS)] {
            let (mut progress, mut updates) = rebooting(nodes, "Verifying");
            let t = updates[0].spec.transaction.as_mut().unwrap();
            t.periods
                .push(Period::new("h1", &t.id, Change::Repair, t.since.0));

            for _ in 0..polls {
                assert!(!progress.has_failed());
                progress.observe(&updates);
            }
            assert!(progress.has_failed());
            assert_eq!(progress.not_started(), ["h2"]);

            progress.end_withdrawn(false);
            assert!(progress.open.is_empty());
            assert!(progress.results[0].failure.as_ref().unwrap().contains("h1"));
        }
    }

    #[test]
    fn a_request_for_a_pilot_without_nodes_fails() {
        let spec: UpdateManagerSpec =
            serde_json::from_value(json!({ "pilotNodes": ["a"] })).unwrap();
        assert_eq!(
            managed_nodes(&spec, &[], vec!["a".into(), "b".into()]).unwrap(),
            ["a"]
        );
        assert!(managed_nodes(&spec, &[], vec!["b".into()]).is_err());
    }

    #[test]
    fn a_node_with_a_missing_fact_is_skipped_or_refused_with_that_fact() {
        let update = json!({
            "metadata": { "name": "b" },
            "spec": { "stage": "stable", "requestedStage": "auto", "check": "" },
            "status": { "agentVersion": "1", "reportedAt": "2026-12-23T01:00:00Z", "kernel": "6", "check": "",
                        "missingFact": "set kubeletUnit" },
        });
        let updates: Vec<NodeUpdate> = vec![serde_json::from_value(update).unwrap()];
        let spec = UpdateManagerSpec::default();
        let all = vec!["a".to_owned(), "b".to_owned()];

        assert_eq!(managed_nodes(&spec, &updates, all.clone()).unwrap(), ["a"]);
        assert!(managed_nodes(&spec, &updates, vec!["b".into()]).is_err());
        assert!(refuse_missing_facts(&updates, &all[..1]).is_ok());

        let refusal = refuse_missing_facts(&updates, &all).unwrap_err().chain();
        assert!(refusal.contains("change b, ") && refusal.contains("set kubeletUnit"));
    }
}
