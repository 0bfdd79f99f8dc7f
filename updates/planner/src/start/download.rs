//! Downloads ahead of an update: which node downloads next, and when a download allows a start.
//!
//! A download holds no update slot. Alerts, etcd quorum, `rollout.fitWindow` and `maxUnavailable`
//! do not block a download, because a download does not disrupt the node.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    DownloadProgress, DownloadRequest, NodeUpdateStatus, Outcome, Reason, UpdateFailure,
};
use updates_api::{K3sUpdate, WindowGate, later};

use crate::context::PlanContext;
use crate::due::backoff;
use crate::due::eligibility;
use crate::due::unprepared::fixes_after_wait;
use crate::input::NodeInput;
use crate::plan::{NextStep, PlanAction};
use crate::steps;
use crate::wait::Wait;

/// Time after the request at which a finished package download expires and is repeated, because the
/// host may have cleaned its cache.
const DOWNLOAD_TTL: SignedDuration = SignedDuration::from_hours(24);

/// Number of nodes that may download at the same time, unless `maxUnavailable` is higher.
const CONCURRENT_DOWNLOADS: usize = 3;

/// Whether a pass of the planner limits the number of concurrent downloads.
#[derive(Clone, Copy)]
pub(crate) enum DownloadLimit {
    Enforced,
    Ignored,
}

/// Returns true if the next update of a node installs packages, and the maintenance windows allow
/// a download now. `requested` is true after `smartup updates run`.
pub(crate) fn may_download(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> bool {
    let scope = ctx.rules.node_scope(node);
    let is_closed = matches!(scope.group.gate, WindowGate::Closed(_));
    if is_closed && !requested {
        return false;
    }
    eligibility::due_packages(status, scope, ctx.rules)
        .next()
        .is_some()
        && !eligibility::reboots_first(node, status, scope, ctx.rules)
}

/// Returns the step that removes the download request of a node, or `None` if there is no request.
pub(crate) fn withdraw_request(node: &NodeInput<'_>) -> Option<NextStep> {
    request_of(node).map(|_| NextStep::Act(PlanAction::SetDownload(None)))
}

/// The limit on concurrent package downloads and the number of running downloads, during one pass
/// of the planner.
pub(crate) struct DownloadBudget {
    /// The nodes with an unfinished download, including those that this pass has requested. A withdrawn
    /// request counts until the next pass, because the write can fail.
    running: BTreeSet<String>,
    limit: usize,
}

impl DownloadBudget {
    pub(crate) fn new(ctx: &PlanContext<'_, '_>, limit: DownloadLimit) -> Self {
        let slots = ctx.spec.max_unavailable.count_of(ctx.input.nodes.len());
        let running = ctx.input.nodes.iter().filter(|node| is_downloading(node));
        Self {
            running: running.map(|node| node.name().to_owned()).collect(),
            limit: match limit {
                DownloadLimit::Enforced => slots.max(CONCURRENT_DOWNLOADS),
                DownloadLimit::Ignored => usize::MAX,
            },
        }
    }

    /// Returns the next step of a node for which [`may_download`] is true, or `None` if the
    /// download allows the update to start. Call this function in the order of priority.
    pub(crate) fn next_step(
        &mut self,
        node: &NodeInput<'_>,
        status: &NodeUpdateStatus,
        requested: bool,
        ctx: &PlanContext<'_, '_>,
    ) -> Option<NextStep> {
        let current = request_of(node).filter(|request| is_current(request, node, status, ctx));
        let Some(request) = current else {
            if let Some(server) = awaited_server(node, status, ctx) {
                let wait = NextStep::Wait(Wait::after(Reason::Queued, server));
                return Some(withdraw_request(node).unwrap_or(wait));
            }
            return Some(self.request_download(node, status, ctx));
        };

        let progress = progress_of(node);
        let message = progress.and_then(|progress| progress.message.as_deref());
        let (reason, message) = match outcome_of(node) {
            Outcome::Running => {
                let timeout = ctx.spec.timeouts.download.get();
                let deadline = later(request.since.0, timeout);
                if ctx.now < deadline {
                    return Some(NextStep::Wait(Wait::until(Reason::Queued, deadline)));
                }
                (Reason::DownloadFailed, "the download timed out")
            }
            Outcome::Failed | Outcome::Crashed => (
                Reason::DownloadFailed,
                message.unwrap_or("the download failed"),
            ),
            Outcome::Done if installs_nothing(request, node, status, ctx) => (
                Reason::BlockedOnHost,
                message.unwrap_or(steps::SKIPPED_MESSAGE),
            ),
            Outcome::Done => return None,
        };

        if awaited_server(node, status, ctx).is_some() {
            return withdraw_request(node);
        }
        // A requested update starts anyway, so that its result appears in the node's history.
        (!requested).then(|| fail_download(node, status, reason, message, ctx))
    }

    /// Returns the step that requests a download of the node's due packages. If the limit on
    /// concurrent downloads is reached, the step waits or withdraws the node's obsolete running
    /// download.
    fn request_download(
        &mut self,
        node: &NodeInput<'_>,
        status: &NodeUpdateStatus,
        ctx: &PlanContext<'_, '_>,
    ) -> NextStep {
        let replaces_running = is_downloading(node);
        let others = self
            .running
            .len()
            .saturating_sub(usize::from(replaces_running));
        if others >= self.limit {
            // An obsolete download has no timeout, so it could block the other nodes forever.
            return if replaces_running {
                NextStep::Act(PlanAction::SetDownload(None))
            } else {
                let other = self.running.first().map_or(node.name(), String::as_str);
                NextStep::Wait(Wait::after(Reason::Queued, other))
            };
        }

        self.running.insert(node.name().to_owned());
        let scope = ctx.rules.node_scope(node);
        let packages: Vec<_> = eligibility::due_packages(status, scope, ctx.rules)
            .cloned()
            .collect();
        NextStep::Act(PlanAction::SetDownload(Some(DownloadRequest {
            id: eligibility::transaction_id(node, &packages, &[], ctx.now),
            packages,
            since: Time(ctx.now),
        })))
    }
}

/// Returns another server that is updating, if a k3s release is due on a server. The download
/// of a release checks the version of every etcd member, and fails if a member is down. The server
/// therefore downloads after the other update, and a failure during that update does not count.
fn awaited_server<'a>(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    ctx: &PlanContext<'a, '_>,
) -> Option<&'a str> {
    let has_release = node.server
        && eligibility::due_packages(status, ctx.rules.node_scope(node), ctx.rules)
            .any(|package| matches!(K3sUpdate::of_package(package), Some(K3sUpdate::Release(_))));
    if !has_release {
        return None;
    }

    let mut servers = ctx.input.nodes.iter().filter(|other| other.server);
    servers
        .find(|other| other.transaction().is_some())
        .map(NodeInput::name)
}

fn request_of<'a>(node: &NodeInput<'a>) -> Option<&'a DownloadRequest> {
    node.spec()?.download.as_ref()
}

/// Returns the progress that a node reports for its current download request, or `None` if there is
/// no such report. Progress on an earlier request is ignored.
fn progress_of<'a>(node: &NodeInput<'a>) -> Option<&'a DownloadProgress> {
    let request = request_of(node)?;
    let progress = node.status()?.download.as_ref();
    progress.filter(|progress| progress.id == request.id)
}

fn outcome_of(node: &NodeInput<'_>) -> Outcome {
    progress_of(node).map_or(Outcome::Running, |progress| progress.outcome)
}

fn is_downloading(node: &NodeInput<'_>) -> bool {
    request_of(node).is_some() && outcome_of(node) == Outcome::Running
}

/// Returns true if a download request lists exactly the packages that are due on the node, and the
/// download has not expired.
fn is_current(
    request: &DownloadRequest,
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    ctx: &PlanContext<'_, '_>,
) -> bool {
    let is_expired =
        outcome_of(node) == Outcome::Done && ctx.now.duration_since(request.since.0) > DOWNLOAD_TTL;
    let scope = ctx.rules.node_scope(node);
    !is_expired && eligibility::due_packages(status, scope, ctx.rules).eq(&request.packages)
}

/// Returns true if the host skipped every package of a download request, and no live patch is due. A fix
/// that no longer waits for its rollback does not count as skipped.
fn installs_nothing(
    request: &DownloadRequest,
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    ctx: &PlanContext<'_, '_>,
) -> bool {
    let all_skipped = progress_of(node).is_some_and(|progress| {
        request
            .packages
            .iter()
            .all(|package| progress.skipped_packages.contains(package))
    });
    all_skipped
        && eligibility::due_patch(status, ctx.rules.node_scope(node), ctx.rules).is_none()
        && fixes_after_wait(node, &request.packages, ctx.rules).is_empty()
}

fn fail_download(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    reason: Reason,
    message: &str,
    ctx: &PlanContext<'_, '_>,
) -> NextStep {
    let previous = node.spec().and_then(|spec| spec.retry.as_ref());
    let failure = UpdateFailure {
        reason,
        check: None,
        message: steps::truncate_message(message),
        at: Time(ctx.now),
    };
    let mut retry = backoff::next_backoff(&failure, previous, &ctx.spec.timeouts, ctx.now);

    let gate = ctx.rules.node_scope(node).group.gate;
    retry.not_before = Time(backoff::next_download_time(
        retry.failure_count,
        gate,
        ctx.now,
    ));

    // Skipped packages must not end the backoff of a blocked drain, which would then repeat at once.
    if failure.reason == Reason::BlockedOnHost
        && let Some(blocked) = node.blocked_drain()
        && ctx.now < blocked.not_before.0
    {
        retry.clone_from(blocked);
    }

    let (packages, patches) = eligibility::next_installation(node, status, ctx.rules);
    eligibility::delay_only(&mut retry, &packages, &patches);
    NextStep::Act(PlanAction::FailDownload { failure, retry })
}
