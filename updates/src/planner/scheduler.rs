//! The scheduler: who starts, and why the others do not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::{SignedDuration, Timestamp};

use super::context::{FreeSlots, PlanContext};
use super::download::{self, DownloadBudget};
use super::eligibility::{self, Eligibility};
use super::group_budget::GroupBudget;
use super::input::NodeInput;
use super::plan::{NextStep, PlanAction, WaitReason};
use super::stage_gate::{self, FailedStage};
use super::{backoff, estimate, group_observation, phases};
use crate::api::{GroupStandings, NodeUpdateStatus, Phase, Reason};
use crate::node_status::{hold_reasons, is_agent_silent};
use crate::upgrade_plan::DuePlan;
use crate::{NodeRequest, WindowGate};

/// A request for an update now is good for so long.
const REQUEST: SignedDuration = SignedDuration::from_hours(1);

/// Next step for each node, in the input's order.
pub(super) struct ScheduleResult<'a> {
    pub(super) nodes: Vec<NextStep>,
    pub(super) failed: Vec<FailedStage>,
    pub(super) standings: GroupStandings,
    pub(super) awaiting_drain: BTreeSet<&'a str>,
}

/// Work of a node in the place of updates.
#[derive(Debug, Clone, Copy)]
enum NodeOrder<'a> {
    /// An administrator's request: it goes first, and waits for no window.
    Request(&'a NodeRequest),
    /// A Plan: it comes when no update is due.
    Plan(&'a DuePlan),
}

/// A node on which an update, a Plan or a request is due.
struct UpdateCandidate<'a, 'i> {
    at: usize,
    node: &'i NodeInput<'a>,
    status: &'a NodeUpdateStatus,
    /// Work in the place of updates.
    order: Option<NodeOrder<'a>>,
    requested: bool,
    /// Reason why the node cannot start now, apart from its download and its position in the queue.
    hold: Option<WaitReason>,
    may_download: bool,
    /// Step that the download requires. If `may_download` is false, the step only withdraws an
    /// obsolete request, which a start also does.
    download_step: Option<NextStep>,
}

impl<'a> UpdateCandidate<'a, '_> {
    /// Returns true if the node cannot start until its download has succeeded.
    fn awaits_download(&self) -> bool {
        self.may_download && self.download_step.is_some()
    }

    fn plan(&self) -> Option<&'a DuePlan> {
        match self.order {
            Some(NodeOrder::Plan(plan)) => Some(plan),
            _ => None,
        }
    }

    /// True if it is the server that has the floating address.
    fn has_vip(&self) -> bool {
        self.node.server && self.status.has_vip
    }

    /// True if its turn is for updates for which pods will have to leave.
    fn will_drain(&self, ctx: &PlanContext<'_, '_>) -> bool {
        self.order.is_none()
            && eligibility::will_drain(self.status, ctx.rules.node_scope(self.node), ctx.rules)
    }

    /// Sort key: requested updates first, then the nodes whose last turn is the longest ago, then
    /// by name. One where nothing can be installed is tried again and again, and would be in the
    /// way of those that come after it.
    fn priority_key(&self) -> (Reverse<bool>, Option<Timestamp>, &'a str) {
        (
            Reverse(self.requested),
            self.status.last_turn(),
            self.node.name(),
        )
    }
}

/// True if somebody asked for this node's update, and nothing came of it yet.
fn is_requested(node: &NodeInput<'_>, status: &NodeUpdateStatus, now: Timestamp) -> bool {
    node.run_requested.is_some_and(|at| {
        let fresh = at <= now && now.duration_since(at) <= REQUEST;
        let tried = status
            .history
            .first()
            .is_some_and(|run| run.started_at.0 >= at);
        let failed = node
            .spec()
            .and_then(|s| s.retry.as_ref())
            .is_some_and(|r| r.failure.at.0 >= at);
        fresh && !tried && !failed
    })
}

/// Nodes without a transaction; `under_way` says what comes next for the others.
pub(super) fn schedule_updates<'a>(
    ctx: &PlanContext<'a, '_>,
    under_way: &BTreeMap<&'a str, NextStep>,
    starts: bool,
    slots: &mut FreeSlots,
) -> ScheduleResult<'a> {
    let nodes = ctx.input.nodes;
    let eligibilities: Vec<_> = nodes
        .iter()
        .map(|node| {
            let status = node
                .status()
                .filter(|_| !under_way.contains_key(node.name()));
            status.map(|status| {
                let scope = ctx.rules.node_scope(node);
                eligibility::eligibility_of(status, scope, ctx.rules)
            })
        })
        .collect();
    let harmed = harmed_nodes(ctx, &eligibilities);
    let stages = nodes.iter().zip(&harmed);
    let stages = stages.filter_map(|(node, harmed)| Some((node.spec()?.stage, *harmed)));
    let failed = stage_gate::failed_stages(ctx, stages);
    let standings = group_observation::observe_groups(ctx, &harmed);
    let held_wave = group_observation::first_held_wave(ctx, &standings);
    let fleet = ctx.spec.fit_window.then(|| estimate::of_fleet(nodes));
    let failed_requests = failed_requests(nodes);

    let mut next = Vec::with_capacity(nodes.len());
    let mut candidates = Vec::new();
    for (at, (node, standing)) in nodes.iter().zip(eligibilities).enumerate() {
        if let Some(done) = under_way.get(node.name()) {
            next.push(done.clone());
            continue;
        }
        let stage_failed = stage_gate::follows_failed_stage(&failed, node.update_stage());
        let work = due_work(node, standing, stage_failed, ctx, &failed_requests);
        let (status, order) = match work {
            Ok(work) => work,
            Err(reason) => {
                let obstacle = reason.map_or(NextStep::UpToDate, NextStep::Wait);
                next.push(download::withdraw_request(node).unwrap_or(obstacle));
                continue;
            }
        };
        let requested =
            matches!(order, Some(NodeOrder::Request(_))) || is_requested(node, status, ctx.now);
        // The stored group status that the rules use can be older than the failure.
        let is_wave_held = order.is_none()
            && held_wave.is_some_and(|held| ctx.rules.node_scope(node).group.wave >= held);
        let wave_hold = is_wave_held.then(|| WaitReason::for_reason(Reason::UpstreamUnhealthy));
        candidates.push(UpdateCandidate {
            at,
            node,
            status,
            order,
            requested,
            hold: start_hold(node, requested, fleet, ctx).or(wave_hold),
            may_download: order.is_none()
                && !is_wave_held
                && download::may_download(node, status, requested, ctx),
            download_step: None,
        });
        next.push(NextStep::Wait(WaitReason::for_reason(Reason::Queued)));
    }
    candidates.sort_unstable_by(|a, b| a.priority_key().cmp(&b.priority_key()));
    let mut downloads = DownloadBudget::new(ctx, starts);
    for candidate in &mut candidates {
        candidate.download_step = if candidate.may_download {
            downloads.next_step(candidate.node, candidate.status, candidate.requested, ctx)
        } else {
            download::withdraw_request(candidate.node)
        };
        if let (Some(hold), Some(step)) = (&candidate.hold, next.get_mut(candidate.at)) {
            let download_step = candidate.download_step.take();
            *step = download_step.unwrap_or_else(|| NextStep::Wait(hold.clone()));
        }
    }
    // Nodes that still download remain candidates, so that the VIP holder waits for other servers.
    candidates.retain(|candidate| candidate.hold.is_none());
    let mut turns = StartBudget::new(ctx, under_way);
    for (at, now) in turns.schedule_starts(&candidates, starts, ctx, slots) {
        if let Some(slot) = next.get_mut(at) {
            *slot = now;
        }
    }
    let awaiting_drain = if ctx.spec.drain.prefer_no_schedule_taint {
        candidates
            .iter()
            .filter(|candidate| {
                let step = next.get(candidate.at);
                !matches!(step, Some(NextStep::Act(PlanAction::Start { .. })))
            })
            .filter(|candidate| candidate.will_drain(ctx))
            .map(|candidate| candidate.node.name())
            .collect()
    } else {
        BTreeSet::new()
    };
    ScheduleResult {
        nodes: next,
        failed,
        standings,
        awaiting_drain,
    }
}

/// Flags for all nodes, in the input's order: true if the last update did harm that is not mended.
fn harmed_nodes(ctx: &PlanContext<'_, '_>, eligibilities: &[Option<Eligibility>]) -> Vec<bool> {
    let nodes = ctx.input.nodes.iter().zip(eligibilities);
    nodes
        .map(|(node, eligibility)| {
            let is_due = match eligibility {
                None | Some(Eligibility::Due | Eligibility::Reboot) => true,
                // A node that cannot reboot has not recovered from its update.
                Some(Eligibility::NotYet(wait)) => wait.reason == Reason::RebootBlocked,
                Some(Eligibility::Current) => false,
            };
            node.spec()
                .is_some_and(|spec| stage_gate::is_harmed(spec, is_due))
        })
        .collect()
}

/// Checks whether work is due on a node, regardless of maintenance windows and the health of the
/// cluster. Returns the node's status and the order that runs instead of updates, or the reason to
/// wait if the node has nothing to start. The reason is `None` if the node is up to date.
fn due_work<'a>(
    node: &NodeInput<'a>,
    standing: Option<Eligibility>,
    stage_failed: bool,
    ctx: &PlanContext<'_, '_>,
    failed_requests: &HashSet<(Timestamp, &str)>,
) -> Result<(&'a NodeUpdateStatus, Option<NodeOrder<'a>>), Option<WaitReason>> {
    let wait = |reason| Err(Some(WaitReason::for_reason(reason)));
    if let Some(reason) = hold_reasons(ctx.input.spec, &node.node).into_iter().next() {
        return wait(reason);
    }
    let Some(status) = node.status() else {
        return wait(Reason::NotReported);
    };
    if is_agent_silent(status, ctx.now) {
        return wait(Reason::AgentNotReporting);
    }
    let only_reboot = standing == Some(Eligibility::Reboot);
    let nothing = match standing {
        Some(Eligibility::Due | Eligibility::Reboot) => None,
        Some(Eligibility::NotYet(why)) => Some(Some(why)),
        Some(Eligibility::Current) => Some(None),
        None => return wait(Reason::NotReported),
    };
    let request = node
        .request
        .filter(|r| is_open(r, status, failed_requests, ctx.now));
    if let (Some(nothing), None, None) = (&nothing, node.plan, request) {
        return Err(nothing.clone());
    }
    // the boot tells a crash from a success
    if status.boot_id.is_none() {
        return wait(Reason::NotReported);
    }
    if !node.ready {
        return wait(Reason::NodeNotReady);
    }
    if let Some(request) = request {
        return Ok((status, Some(NodeOrder::Request(request))));
    }
    let requested = is_requested(node, status, ctx.now);
    // a Plan does not wait until updates that failed are tried again
    let held = if nothing.is_none() {
        updates_hold(node, status, (only_reboot, stage_failed), requested, ctx)
    } else {
        None
    };
    if let (Some(held), None) = (&held, node.plan) {
        return Err(Some(held.clone()));
    }
    // A Plan also does not wait for packages that the host may skip forever.
    let in_vain = !only_reboot && eligibility::was_left_out(node);
    let first = nothing.is_some() || held.is_some() || in_vain;
    let plan = node.plan.filter(|_| first);
    Ok((status, plan.map(NodeOrder::Plan)))
}

/// Returns the reason why the maintenance windows or the health of the cluster prevent a start. A
/// `requested` node ignores the windows. `fleet` is the estimated duration of an update if
/// `fitWindow` is set.
fn start_hold(
    node: &NodeInput<'_>,
    requested: bool,
    fleet: Option<SignedDuration>,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    let group = ctx.rules.node_scope(node).group;
    match group.gate {
        _ if requested => {}
        WindowGate::Closed(opens) => return Some(WaitReason::until(Reason::WindowClosed, opens)),
        WindowGate::Open(end) => {
            let takes = fleet.map(|fleet| estimate::of_node(node, fleet));
            let left = end.duration_since(ctx.now);
            if takes.is_some_and(|takes| !estimate::fits_windows(takes, left, group.windows)) {
                return Some(WaitReason::for_reason(Reason::WindowTooShort));
            }
        }
        WindowGate::Always => {}
    }
    let (reason, _) = ctx.cluster_hold(node)?;
    Some(WaitReason::for_reason(reason))
}

/// Reason why updates that are due on a node are not begun with now.
fn updates_hold(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    (only_reboot, stage_failed): (bool, bool),
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    let retry = node
        .spec()
        .and_then(|s| s.retry.as_ref())
        .filter(|r| r.not_before.0 > ctx.now && !requested);
    if let Some(retry) = retry {
        let reason = &retry.failure.reason;
        let reason = if backoff::is_failure(reason) && *reason != Reason::UpdatesSkipped {
            Reason::RetryLater
        } else {
            reason.clone()
        };
        return Some(WaitReason::until(reason, Some(retry.not_before.0)));
    }
    let again = backoff::reboot_again(&status.history, &ctx.spec.timeouts)
        .filter(|at| only_reboot && !requested && *at > ctx.now);
    if again.is_some() {
        return Some(WaitReason::until(Reason::RebootStillRequired, again));
    }
    if stage_failed {
        return Some(WaitReason::for_reason(Reason::StageFailed));
    }
    let waits = ctx.rules.node_scope(node).group.waits_for_unwell();
    waits.then(|| WaitReason::for_reason(Reason::UpstreamUnhealthy))
}

/// The requests that failed on any node: when each was made, and what for.
fn failed_requests<'a>(nodes: &[NodeInput<'a>]) -> HashSet<(Timestamp, &'a str)> {
    let runs = nodes.iter().filter_map(NodeInput::status);
    let runs = runs.flat_map(|status| &status.history);
    runs.filter(|run| run.failure.is_some())
        .filter_map(|run| Some((run.requested_at.as_ref()?.0, run.operation.as_deref()?)))
        .collect()
}

/// True if a request is good, was not tried yet on the node, and did not fail on any other: it was
/// made of all of them at the same time.
fn is_open(
    request: &NodeRequest,
    status: &NodeUpdateStatus,
    failed: &HashSet<(Timestamp, &str)>,
    now: Timestamp,
) -> bool {
    let tried = status.history.iter().any(|run| run.is_of(request));
    request.is_good(now) && !tried && !failed.contains(&(request.at.0, request.describe().as_str()))
}

/// Name of the Plan that is under way on a node.
fn plan_of<'a>(node: &NodeInput<'a>) -> Option<&'a str> {
    Some(node.transaction()?.plan.as_ref()?.name.as_str())
}

/// Budget for the nodes that may start beside those that are under way.
struct StartBudget<'i> {
    /// Places that nobody has.
    free: usize,
    /// True if nodes that are not ready have the places that those under way leave.
    crowded: bool,
    /// True if a server is under way.
    server: bool,
    /// Name of the Plan that is under way, on each node that has one.
    plans: Vec<&'i str>,
    /// True if a server has a Plan, or is about to have it: those of agents wait for that, and may
    /// count on it.
    server_plan: bool,
    /// Places of groups, racks and zones.
    groups: GroupBudget<'i>,
}

impl<'i> StartBudget<'i> {
    fn new<'a: 'i>(ctx: &PlanContext<'a, 'i>, under_way: &BTreeMap<&'a str, NextStep>) -> Self {
        let nodes = ctx.input.nodes;
        let busy = |node: &&NodeInput<'_>| {
            under_way.contains_key(node.name()) || ctx.slots.contains_key(node.name())
        };
        let allowed = ctx.spec.max_unavailable.count_of(nodes.len());
        let taken = nodes.iter().filter(busy).count();
        let away = nodes
            .iter()
            .filter(|node| !node.ready && !busy(node))
            .count();
        Self {
            free: allowed.saturating_sub(taken + away),
            crowded: taken < allowed && taken + away >= allowed,
            server: nodes.iter().filter(busy).any(|node| node.server),
            plans: nodes.iter().filter_map(plan_of).collect(),
            server_plan: nodes
                .iter()
                .any(|node| node.runs_api() && (node.plan.is_some() || plan_of(node).is_some())),
            groups: GroupBudget::new(ctx, |node| busy(&node)),
        }
    }

    /// True if a candidate's Plan is under way on as many nodes as it may be, or servers come
    /// first.
    fn is_plan_held(&self, candidate: &UpdateCandidate<'_, '_>) -> bool {
        candidate.plan().is_some_and(|plan| {
            let under_way = self.plans.iter().filter(|name| **name == plan.run.name);
            u32::try_from(under_way.count()).unwrap_or(u32::MAX) >= plan.concurrency
                || self.server_plan && !candidate.node.runs_api()
        })
    }

    /// Reason why groups, racks or zones keep a candidate from starting now.
    fn group_hold(
        &self,
        candidate: &UpdateCandidate<'_, 'i>,
        ctx: &PlanContext<'_, 'i>,
    ) -> Option<Reason> {
        let updates = candidate.order.is_none();
        self.groups.hold(candidate.node, updates, ctx)
    }

    /// Schedules the candidates, which come in their order.
    fn schedule_starts<'a>(
        &mut self,
        candidates: &[UpdateCandidate<'a, 'i>],
        starts: bool,
        ctx: &PlanContext<'a, 'i>,
        slots: &mut FreeSlots,
    ) -> Vec<(usize, NextStep)> {
        if !starts {
            self.free = 0;
        }
        // in the turn of the server that has the floating address another one goes, so that the
        // address moves but once
        let stand_in = candidates
            .iter()
            .enumerate()
            .filter(|(_, c)| c.node.server && !c.has_vip() && self.group_hold(c, ctx).is_none())
            .min_by_key(|(_, c)| c.awaits_download())
            .map(|(turn, _)| turn);
        let mut started = BTreeSet::new();
        let mut passed_over = None;
        for (turn, candidate) in candidates.iter().enumerate() {
            if started.len() >= self.free {
                break;
            }
            if candidate.awaits_download() {
                continue;
            }
            let turn = match stand_in.filter(|_| candidate.has_vip() && !self.server) {
                Some(other) if !started.contains(&other) => {
                    passed_over = Some(turn);
                    other
                }
                _ => turn,
            };
            let Some(candidate) = candidates.get(turn).filter(|c| !c.awaits_download()) else {
                continue;
            };
            if started.contains(&turn)
                || (candidate.node.server && self.server)
                || self.is_plan_held(candidate)
                || self.group_hold(candidate, ctx).is_some()
            {
                self.groups
                    .pass_over(candidate.node, candidate.order.is_none(), ctx);
                continue;
            }
            self.plans
                .extend(candidate.plan().map(|plan| plan.run.name.as_str()));
            self.server |= candidate.node.server;
            self.groups
                .take(candidate.node, candidate.order.is_none(), ctx);
            started.insert(turn);
        }
        let mut place = 0;
        let mut next = Vec::with_capacity(candidates.len());
        for (turn, candidate) in candidates.iter().enumerate() {
            let start = started.contains(&turn).then(|| slots.acquire()).flatten();
            let then = if let Some(slot) = start {
                let UpdateCandidate {
                    node,
                    status,
                    order,
                    ..
                } = candidate;
                let scope = ctx.rules.node_scope(node);
                let transaction = match order {
                    Some(NodeOrder::Request(request)) => {
                        eligibility::request_transaction(node, status, request, ctx.now)
                    }
                    Some(NodeOrder::Plan(plan)) => {
                        eligibility::plan_transaction(node, status, &plan.run, ctx.now)
                    }
                    None => eligibility::due_transaction(node, status, scope, ctx.rules, ctx.now),
                };
                NextStep::Act(PlanAction::Start {
                    slot,
                    transaction: Box::new(phases::enter_phase(transaction, Phase::Checking, ctx)),
                })
            } else if let Some(step) = &candidate.download_step {
                step.clone()
            } else {
                place += 1;
                let reason = match () {
                    () if self.crowded => Reason::TooManyUnavailable,
                    () if passed_over == Some(turn) => Reason::HoldsVirtualIP,
                    () => self.group_hold(candidate, ctx).unwrap_or(Reason::Queued),
                };
                NextStep::Wait(WaitReason {
                    place: Some(place),
                    ..WaitReason::for_reason(reason)
                })
            };
            next.push((candidate.at, then));
        }
        next
    }
}
