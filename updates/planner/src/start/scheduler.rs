//! The scheduler decides which nodes start an update, and why the other nodes wait.

mod group_budget;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::due::undo::{self, Undo};
use crate::watch;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    NodeUpdateSpec, NodeUpdateStatus, Reason, RolloutStatuses, UpdateFailure, UpdateTransaction,
    Version, Work,
};
use updates_api::upgrade_plan::DuePlan;
use updates_api::{NodeRequest, WaitReason, WindowGate, window_gate};

use self::group_budget::GroupBudget;
use crate::context::{FreeSlots, PlanContext};
use crate::due::backoff;
use crate::due::eligibility::{self, Eligibility};
use crate::due::permission::Choice;
use crate::due::recall::{self, Recall, Urgency};
use crate::due::trial::{self, DueTrial};
use crate::input::NodeInput;
use crate::input::outage::is_set_aside;
use crate::input::versions;
use crate::node_status::{hold_end, hold_reasons, is_agent_silent};
use crate::plan::{NextStep, PlanAction};
use crate::start::download::{self, DownloadBudget};
use crate::start::estimate;
use crate::start::gate::CanaryGate;
use crate::start::group_observation;
use crate::steps::{TransactionBuilder, start_clock};

/// Time after an update attempt during which a rollout still counts as in progress. The time covers
/// a download, or an alert that a reboot caused, so that the taints stay between two updates.
const ROLLOUT_IDLE_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

/// Result of the scheduler. `nodes` contains the next step of each node, in the order of the input.
pub(crate) struct ScheduleResult<'a> {
    pub(crate) nodes: Vec<NextStep>,
    pub(crate) standings: RolloutStatuses,
    pub(crate) awaiting_drain: BTreeSet<&'a str>,
}

/// Work that a node runs instead of its due updates.
#[derive(Debug, Clone, Copy)]
enum NodeTask<'a> {
    /// An administrator's request, which has priority and ignores the maintenance windows.
    Request(&'a NodeRequest),
    /// An upgrade Plan, which runs if no update can start on the node.
    Plan(&'a DuePlan),
    /// A trial of suspect versions, which runs if no update can start on the node.
    Trial(&'a DueTrial),
    /// The rollback of a banned version, which precedes the updates.
    Recall(&'a Recall<'a>),
    /// The response to a failure after an earlier update.
    Undo(&'a Undo),
    /// Probes that have not verified the earlier updates.
    Check,
}

impl NodeTask<'_> {
    /// Returns true if the task goes before the work of other nodes, and ignores the maintenance windows.
    fn is_urgent(self) -> bool {
        match self {
            Self::Request(_) | Self::Check => true,
            Self::Recall(recall) => recall.urgency == Urgency::Now,
            Self::Undo(undo) => undo.is_unfit,
            Self::Plan(_) | Self::Trial(_) => false,
        }
    }
}

/// A node on which an update, a Plan or a request is due.
struct UpdateCandidate<'a, 'i> {
    at: usize,
    node: &'i NodeInput<'a>,
    status: &'a NodeUpdateStatus,
    /// Request or upgrade Plan that runs instead of package updates.
    task: Option<NodeTask<'i>>,
    requested: bool,
    /// True if the node installs only a requested fix.
    is_fix: bool,
    /// Reason why the node cannot start its update now, apart from its download and its position in
    /// the queue. `None` if there is no such reason.
    hold: Option<WaitReason>,
    /// Reason why another node must install the same versions first.
    order_hold: Option<Reason>,
    may_download: bool,
    /// Step that the node's package download requires, or `None` if the download requires no step.
    /// If `may_download` is false, the step only withdraws an obsolete download request, which the
    /// start of an update also does.
    download_step: Option<NextStep>,
}

impl<'a, 'i> UpdateCandidate<'a, 'i> {
    /// Returns true if the node cannot start its update until its package download has succeeded.
    fn awaits_download(&self) -> bool {
        self.may_download && self.download_step.is_some()
    }

    fn plan(&self) -> Option<&'i DuePlan> {
        match self.task {
            Some(NodeTask::Plan(plan)) => Some(plan),
            _ => None,
        }
    }

    fn transaction(&self, ctx: &PlanContext<'_, '_>) -> UpdateTransaction {
        let transaction = if let Some(task) = self.task {
            task_transaction(self.node, task, ctx)
        } else {
            let (packages, patches) = eligibility::next_versions(self.node, self.status, ctx.rules);
            builder(self.node, ctx).update(packages, patches)
        };
        start_clock(self.node, transaction, ctx)
    }

    fn versions<'s>(&'s self, ctx: &'s PlanContext<'_, '_>) -> impl Iterator<Item = Version> + 's {
        let status = self.status;
        let rules = ctx.rules;
        let scope = rules.node_scope(self.node);
        let installs =
            self.task.is_none() && !eligibility::reboots_first(self.node, status, scope, rules);
        let updates = installs.then(|| {
            eligibility::due_packages(status, scope, rules)
                .filter_map(versions::of_package)
                .chain(eligibility::due_patch(status, scope, rules).map(Version::Patch))
        });

        // Only one node may install a suspect version, so a trial needs no canary.
        let task = self.task.and_then(|task| match task {
            NodeTask::Request(request) => Some(Version::of_request(request)),
            NodeTask::Plan(plan) => Some(Version::of_plan(&plan.run)),
            NodeTask::Trial(_) | NodeTask::Recall(_) | NodeTask::Undo(_) | NodeTask::Check => None,
        });
        updates.into_iter().flatten().chain(task)
    }

    /// Returns true if the node would repeat a blocked drain without a request.
    fn retries_drain(&self, ctx: &PlanContext<'_, '_>) -> bool {
        // Every installation is followed by a pending reboot, even during the backoff.
        let reboots = || {
            self.task.is_none()
                && eligibility::needs_reboot(self.status, ctx.rules.node_scope(self.node))
        };
        self.node.blocked_drain().is_some()
            && !self.requested
            && (reboots() || will_drain(self.node, self.task, ctx))
    }

    fn has_vip(&self) -> bool {
        self.node.server && self.status.has_vip
    }

    /// Returns the sort key: requested updates first, then the nodes with the oldest last attempt,
    /// then by name. Sorting by the last attempt prevents a node that never installs anything from
    /// starving the nodes behind it.
    fn priority_key(&self) -> (Reverse<bool>, Option<Timestamp>, &'a str) {
        (
            Reverse(self.requested),
            self.status.last_attempt_at(),
            self.node.name(),
        )
    }
}

/// Returns true if a user requested the update of a node, and the request has neither expired nor
/// been attempted.
fn is_requested(node: &NodeInput<'_>, status: &NodeUpdateStatus, now: Timestamp) -> bool {
    node.run_requested.is_some_and(|at| {
        let tried = status
            .history
            .first()
            .is_some_and(|run| run.started_at.0 >= at);
        let failed = node
            .spec()
            .and_then(|s| s.retry.as_ref())
            .is_some_and(|r| r.failure.at.0 >= at);
        node.has_fresh_request(now) && !tried && !failed
    })
}

/// Decides which of the nodes without a transaction start an update, and why the others wait.
/// `in_progress` contains the next step of all other nodes.
pub(crate) fn schedule_updates<'a>(
    ctx: &PlanContext<'a, '_>,
    in_progress: &BTreeMap<&'a str, NextStep>,
    slots: &mut FreeSlots,
) -> ScheduleResult<'a> {
    let nodes = ctx.input.nodes;
    let eligibilities: Vec<_> = nodes
        .iter()
        .map(|node| {
            if in_progress.contains_key(node.name()) {
                return None;
            }
            node.status().map(|status| {
                let scope = ctx.rules.node_scope(node);
                eligibility::eligibility_of(node, status, scope, ctx.rules)
            })
        })
        .collect();

    let harmed = harmed_nodes(ctx, &eligibilities);
    let standings = group_observation::observe_groups(ctx, &harmed);
    let held_wave = group_observation::first_held_wave(ctx, &standings);
    let fit_window = ctx.spec.rollout.fit_window;
    let fleet = fit_window.then(|| estimate::of_fleet(nodes));

    let experiments: Vec<_> = nodes
        .iter()
        .map(|node| {
            (
                idle_trial(node, ctx),
                undo::due(node, ctx.diagnosis, ctx.input, ctx.rules),
            )
        })
        .collect();
    let pause = pause_between_nodes(ctx);

    let mut next = Vec::with_capacity(nodes.len());
    let mut candidates = Vec::new();
    let mut queued = Vec::new();
    for (at, ((node, eligibility), (trial, undo))) in nodes
        .iter()
        .zip(eligibilities)
        .zip(&experiments)
        .enumerate()
    {
        if let Some(done) = in_progress.get(node.name()) {
            next.push(done.clone());
            continue;
        }

        let (status, task) = match due_work(node, eligibility, trial.as_ref(), undo.as_ref(), ctx) {
            Ok(work) => work,
            Err(reason) => {
                if reason.as_ref().map(|wait| &wait.reason) == Some(&Reason::ClusterUnhealthy) {
                    queued.push((node, None));
                }
                let obstacle = reason.map_or(NextStep::UpToDate, NextStep::Wait);
                next.push(download::withdraw_request(node).unwrap_or(obstacle));
                continue;
            }
        };

        let is_fix = task.is_none() && ctx.rules.node_scope(node).fix.is_released();
        let requested =
            is_fix || task.is_some_and(NodeTask::is_urgent) || is_requested(node, status, ctx.now);

        // The stored group status that the rules use can be older than the failure.
        let is_wave_held = task.is_none()
            && held_wave.is_some_and(|held| ctx.rules.node_scope(node).group.wave >= held);
        let wave_hold = is_wave_held.then(|| WaitReason::for_reason(Reason::ClusterUnhealthy));

        candidates.push(UpdateCandidate {
            at,
            node,
            status,
            task,
            requested,
            is_fix,
            hold: start_hold(node, task, requested, fleet, ctx)
                .or(wave_hold)
                .or_else(|| watch_hold(node, task, requested, ctx))
                .or_else(|| match task {
                    None | Some(NodeTask::Plan(_)) => pause.clone(),
                    Some(NodeTask::Request(request)) if request.rollback.is_none() => pause.clone(),
                    Some(_) => None,
                }),
            order_hold: None,
            may_download: task.is_none()
                && !is_wave_held
                && download::may_download(node, status, requested, ctx),
            download_step: None,
        });
        next.push(NextStep::Wait(WaitReason::for_reason(Reason::Queued)));
    }

    let canaries = order_candidates(&mut candidates, held_wave, ctx);
    candidates.sort_unstable_by_key(|c| (c.order_hold.is_some(), c.priority_key()));

    let mut downloads = DownloadBudget::new(ctx);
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

    let is_queued = |candidate: &&UpdateCandidate<'_, '_>| {
        let hold = candidate.hold.as_ref().map(|hold| &hold.reason);
        hold != Some(&Reason::WindowClosed)
    };
    let due = candidates.iter().filter(is_queued);
    queued.extend(due.map(|candidate| (candidate.node, candidate.task)));

    // Nodes that still download remain candidates, so that the VIP holder waits for other servers.
    candidates.retain(|candidate| candidate.hold.is_none());
    let mut budget = StartBudget::new(ctx, in_progress, canaries);
    for (at, scheduled) in budget.schedule_starts(&candidates, ctx, slots) {
        if let Some(slot) = next.get_mut(at) {
            *slot = scheduled;
        }
    }

    let awaiting_drain = nodes_awaiting_drain(queued, &next, ctx);
    ScheduleResult {
        nodes: next,
        standings,
        awaiting_drain,
    }
}

/// Returns the wait for the end of `healthChecks.settleTime` after the last update of any node.
fn pause_between_nodes(ctx: &PlanContext<'_, '_>) -> Option<WaitReason> {
    let pause = ctx.spec.health_checks.settle_time?.get();
    let last = ctx
        .input
        .nodes
        .iter()
        .filter_map(|node| node.spec()?.finished_at.as_ref())
        .max()?;
    let until = last.0.checked_add(pause).ok()?;
    (ctx.now < until).then(|| WaitReason::until(Reason::Queued, Some(until)))
}

/// Returns the wait of a node whose next change would hide the result of its watch.
fn watch_hold(
    node: &NodeInput<'_>,
    task: Option<NodeTask<'_>>,
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    let until = watch::pending_decision(node, ctx.now)?;
    let waits = match task {
        Some(NodeTask::Trial(_)) => true,
        None | Some(NodeTask::Plan(_)) => !requested,
        Some(_) => false,
    };
    waits.then(|| WaitReason::until(Reason::WaitingForCanary, Some(until)))
}

/// Returns the `queued` nodes whose work requires a drain, if a rollout is in progress.
///
/// `queued` includes the nodes that wait for the health of the cluster, because any reboot can
/// cause such a wait. Otherwise, each update could rewrite the taints of all nodes. `queued` also
/// includes the nodes that start now, which would otherwise attract pods that tolerate the cordon.
fn nodes_awaiting_drain<'a>(
    queued: Vec<(&NodeInput<'a>, Option<NodeTask<'_>>)>,
    next: &[NextStep],
    ctx: &PlanContext<'_, '_>,
) -> BTreeSet<&'a str> {
    let is_start = |step: &NextStep| matches!(step, NextStep::Act(PlanAction::Start { .. }));
    let is_active = |node: &NodeInput<'_>| {
        let finished = node.status().and_then(NodeUpdateStatus::last_attempt_at);
        let retry = node.spec().and_then(|spec| spec.retry.as_ref());
        let mut attempts = finished.into_iter().chain(retry.map(|r| r.failure.at.0));
        node.transaction().is_some_and(|t| !t.is_broken())
            || attempts.any(|at| ctx.now.duration_since(at).abs() < ROLLOUT_IDLE_TIMEOUT)
    };
    let is_in_progress = next.iter().any(is_start) || ctx.input.nodes.iter().any(is_active);
    if !ctx.spec.drain.prefer_no_schedule_taint || !is_in_progress {
        return BTreeSet::new();
    }

    queued
        .into_iter()
        .filter(|(node, task)| will_drain(node, *task, ctx))
        .map(|(node, _)| node.name())
        .collect()
}

/// Returns true if `task`, or else the due update of a node, requires a drain.
fn will_drain(node: &NodeInput<'_>, task: Option<NodeTask<'_>>, ctx: &PlanContext<'_, '_>) -> bool {
    match task {
        Some(task) => task_transaction(node, task, ctx).will_drain(),
        None => node.status().is_some_and(|status| {
            eligibility::will_drain(status, ctx.rules.node_scope(node), ctx.rules)
        }),
    }
}

/// Returns the work that the earlier updates of a node require.
fn follow_up<'i>(node: &NodeInput<'_>, ctx: &PlanContext<'_, 'i>) -> Option<NodeTask<'i>> {
    let recalls = ctx.rules.recalls(node);
    if recall::is_check_due(node, recalls, ctx.input, ctx.now) {
        return Some(NodeTask::Check);
    }

    recalls
        .iter()
        .filter(|recall| {
            recall.urgency != Urgency::Never
                && recall.obstacle(node, ctx.input).is_none()
                && !eligibility::delays_trial(node, ctx.now)
        })
        .max_by_key(|recall| recall.urgency)
        .map(NodeTask::Recall)
}

fn idle_trial(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> Option<DueTrial> {
    if node.transaction().is_some() || eligibility::delays_trial(node, ctx.now) {
        return None;
    }
    trial::due_trial(node, ctx.diagnosis, ctx.input, ctx.rules)
}

fn builder<'a>(node: &'a NodeInput<'a>, ctx: &PlanContext<'_, '_>) -> TransactionBuilder<'a> {
    TransactionBuilder {
        node,
        reboot: ctx.rules.node_scope(node).group.reboot,
        now: ctx.now,
    }
}

fn task_transaction(
    node: &NodeInput<'_>,
    task: NodeTask<'_>,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    match task {
        NodeTask::Request(request) => builder(node, ctx).request(request),
        NodeTask::Recall(recall) => builder(node, ctx).rollback(recall.update, recall.drains),
        NodeTask::Undo(undo) => builder(node, ctx).undo(undo),
        NodeTask::Check => builder(node, ctx).check(),
        NodeTask::Plan(plan) => builder(node, ctx).plan(&plan.run),
        NodeTask::Trial(trial) => builder(node, ctx).trial(trial.clone()),
    }
}

/// Sets the `order_hold` of each candidate, and returns the gate for the starts of this pass. Plans
/// and requests follow no stages, and `smartup updates run NODE` chooses the canary.
fn order_candidates<'a: 'i, 'i>(
    candidates: &mut [UpdateCandidate<'a, 'i>],
    held_wave: Option<usize>,
    ctx: &PlanContext<'a, 'i>,
) -> CanaryGate<'i> {
    let mut gate = CanaryGate::new(ctx);
    if candidates.iter().all(|c| c.hold.is_some()) {
        return gate;
    }

    // A requested fix keeps the order, but only among the nodes that ignore their windows too.
    let mut fix_gate = CanaryGate::new(ctx);

    // The repository may replace an overdue build again before another node's window opens.
    let overdue: HashSet<_> = candidates
        .iter()
        .filter(|c| c.task.is_none() && c.hold.is_none())
        .flat_map(|c| eligibility::choices(c.status, ctx.rules.node_scope(c.node), ctx.rules))
        .filter(|(_, choice)| *choice == Choice::Overdue)
        .filter_map(|(name, _)| versions::of_package(name))
        .collect();

    // Other nodes wait only for a node that will start without the help of an administrator.
    let is_broken = |node: &NodeInput<'_>| node.is_broken() && !is_set_aside(node, ctx.now);
    let has_broken_server = ctx.input.nodes.iter().any(|n| n.server && is_broken(n));
    let groups = GroupBudget::new(ctx, is_broken);

    let mut able = HashSet::new();
    for candidate in candidates.iter().filter(|c| c.task.is_none()) {
        let node = candidate.node;
        let is_blocked = node.server && has_broken_server
            || watch::pending_decision(node, ctx.now).is_some_and(|until| until > ctx.now)
            || ctx.cluster_hold(node).is_some()
            || groups.hold(node, false, ctx).is_some()
            || held_wave.is_some_and(|held| ctx.rules.node_scope(node).group.wave >= held);
        // A node that is deferred in each of its windows must not block nodes with other windows.
        let missed_window =
            candidate.hold.is_some() && node.spec().is_some_and(|s| s.retry.is_some());
        if !is_blocked && !missed_window && !candidate.retries_drain(ctx) {
            able.insert(candidate.at);
            let hold = candidate.hold.as_ref();
            let is_closed = hold.is_some_and(|hold| hold.reason == Reason::WindowClosed);
            let due = candidate.versions(ctx);
            gate.enqueue(node, due.filter(|v| !is_closed || !overdue.contains(v)));
            if candidate.is_fix {
                fix_gate.enqueue(node, candidate.versions(ctx));
            }
        }
    }

    for candidate in candidates
        .iter_mut()
        .filter(|c| c.task.is_none() && (c.is_fix || !c.requested))
    {
        let gate = if candidate.is_fix { &fix_gate } else { &gate };
        candidate.order_hold = gate.order_hold(candidate.node, candidate.versions(ctx));
    }

    // A drain that is blocked again can use up the window, so that attempt comes last.
    if candidates
        .iter()
        .filter(|c| able.contains(&c.at))
        .any(|c| c.hold.is_none() && c.order_hold.is_none())
    {
        for candidate in candidates.iter_mut().filter(|c| c.retries_drain(ctx)) {
            candidate.order_hold = Some(Reason::Queued);
        }
    }

    gate
}

/// Returns true if the last update harmed a node that has not recovered. A node without a due
/// update no longer counts, for example because the harmful packages are now banned.
fn is_harmed(spec: &NodeUpdateSpec, is_due: bool) -> bool {
    let is_harmful = |failure: &UpdateFailure| failure.reason.is_harmful();
    spec.transaction
        .as_ref()
        .is_some_and(|t| t.is_broken() || t.failure.as_ref().is_some_and(is_harmful))
        || is_due && spec.retry.as_ref().is_some_and(|r| is_harmful(&r.failure))
}

/// Returns one flag for each node, in the order of the input. A flag is true if the last update
/// harmed the node, and the node has not recovered.
fn harmed_nodes(ctx: &PlanContext<'_, '_>, eligibilities: &[Option<Eligibility>]) -> Vec<bool> {
    ctx.input
        .nodes
        .iter()
        .zip(eligibilities)
        .map(|(node, eligibility)| {
            let is_due = match eligibility {
                None | Some(Eligibility::Due | Eligibility::Reboot) => true,
                // A node that cannot reboot or retry has not recovered from its update.
                Some(Eligibility::NotYet(wait)) => {
                    matches!(wait.reason, Reason::RebootBlocked | Reason::Suspect)
                }
                Some(Eligibility::Current) => false,
            };
            node.spec().is_some_and(|spec| is_harmed(spec, is_due))
        })
        .collect()
}

/// Checks whether work is due on a node, regardless of maintenance windows and the health of the
/// cluster. Returns the node's status and the task that runs instead of updates, or the reason to
/// wait if the node has nothing to start. The reason is `None` if the node is up to date.
fn due_work<'a: 'i, 'i>(
    node: &NodeInput<'a>,
    eligibility: Option<Eligibility>,
    trial: Option<&'i DueTrial>,
    undo: Option<&'i Undo>,
    ctx: &PlanContext<'_, 'i>,
) -> Result<(&'a NodeUpdateStatus, Option<NodeTask<'i>>), Option<WaitReason>> {
    if !ctx.spec.manages(node.name()) {
        return Err(None);
    }

    let wait = |reason| Err(Some(WaitReason::for_reason(reason)));
    let request = node
        .request
        .filter(|r| node.status().is_some_and(|s| is_open(r, s, ctx)));

    // An administrator typically suspends updates first, and then rolls back.
    let is_rollback = ctx.input.spec.is_some() && request.is_some_and(|r| r.rollback.is_some());
    let holds = hold_reasons(ctx.input.spec, &node.node, ctx.now);
    if !is_rollback && let Some(hold) = holds.first() {
        let end = hold_end(ctx.input.spec, &node.node, ctx.now);
        return Err(Some(WaitReason::until(hold.reason(), end)));
    }

    let Some(status) = node.status() else {
        return wait(Reason::NotReported);
    };
    if is_agent_silent(status, ctx.now) {
        return wait(Reason::NotReported);
    }

    let only_reboot = eligibility == Some(Eligibility::Reboot);
    let idle_reason = match eligibility {
        Some(Eligibility::Due | Eligibility::Reboot) => None,
        Some(Eligibility::NotYet(wait_reason)) => Some(Some(wait_reason)),
        Some(Eligibility::Current) => Some(None),
        None => return wait(Reason::NotReported),
    };

    let plan = node
        .plan
        .filter(|plan| !ctx.rules.is_suspect(&Version::of_plan(&plan.run)));
    let task = trial.map(NodeTask::Trial).or(plan.map(NodeTask::Plan));
    let first = request
        .map(NodeTask::Request)
        .or(undo.map(NodeTask::Undo))
        .or_else(|| follow_up(node, ctx));
    if let (Some(idle_reason), None, None) = (&idle_reason, task, first) {
        return match node.plan {
            Some(_) => wait(Reason::Suspect),
            None => Err(idle_reason.clone()),
        };
    }

    // The boot ID is required to distinguish a crash from a success.
    if status.boot_id.is_none() {
        return wait(Reason::NotReported);
    }
    if !node.ready {
        return wait(Reason::NodeNotReady);
    }
    if node.other_tool(ctx.now).is_some() {
        return wait(Reason::Deferred);
    }

    if first.is_some() {
        return Ok((status, first));
    }

    let requested =
        is_requested(node, status, ctx.now) || ctx.rules.node_scope(node).fix.is_released();
    // An upgrade Plan does not wait for the retry of failed updates.
    let held = if idle_reason.is_none() {
        updates_hold(node, status, only_reboot, requested, ctx)
    } else {
        None
    };
    if let (Some(held), None) = (&held, task) {
        return Err(Some(held.clone()));
    }

    // A Plan also does not wait for packages that the host may skip forever.
    let was_skipped = !only_reboot && eligibility::were_updates_skipped(node);
    let task_goes_first = idle_reason.is_some() || held.is_some() || was_skipped;
    Ok((status, if task_goes_first { task } else { None }))
}

/// Returns the reason why the maintenance windows or the health of the cluster prevent a node from
/// starting an update, or `None` if neither does. A `requested` node ignores the windows. `fleet`
/// is the cluster-wide estimate of the update duration if `rollout.fitWindow` is set.
fn start_hold(
    node: &NodeInput<'_>,
    task: Option<NodeTask<'_>>,
    requested: bool,
    fleet: Option<SignedDuration>,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    if matches!(task, Some(NodeTask::Undo(undo)) if undo.is_unfit) {
        return None;
    }

    let group = ctx.rules.node_scope(node).group;
    match group.gate {
        _ if requested => {}
        WindowGate::Closed(opens) => return Some(WaitReason::until(Reason::WindowClosed, opens)),
        WindowGate::Open(end) => {
            let duration = fleet.map(|fleet| estimate::of_node(node, fleet));
            let remaining = end.duration_since(ctx.now);
            if duration
                .is_some_and(|duration| !estimate::fits_windows(duration, remaining, group.windows))
            {
                let opens = match window_gate(group.windows, &ctx.spec.blackouts, end) {
                    WindowGate::Closed(opens) => opens,
                    WindowGate::Open(_) | WindowGate::Always => Some(end),
                };
                return Some(WaitReason::until(Reason::WindowClosed, opens));
            }
        }
        WindowGate::Always => {}
    }

    if let Some(until) = ctx.rules.drains.short_wait(node)
        && will_drain(node, task, ctx)
    {
        return Some(WaitReason::until(Reason::PodDisruptionBudget, Some(until)));
    }

    let (reason, _) = match task {
        // The update that is rolled back may be the cause of the alerts and of the outages.
        Some(NodeTask::Request(request)) if request.rollback.is_some() => ctx.server_hold(node),
        Some(NodeTask::Recall(_) | NodeTask::Undo(_)) => ctx.server_hold(node),
        Some(NodeTask::Check) => None,
        _ if ctx.outages.halt.is_some() => {
            return Some(WaitReason::for_reason(Reason::ClusterUnhealthy));
        }
        _ => ctx.cluster_hold(node),
    }?;
    Some(WaitReason::for_reason(reason))
}

/// Returns the reason why the due updates of a node must not start now: a retry delay, a reboot
/// delay or an unhealthy earlier group. Returns `None` if none applies.
fn updates_hold(
    node: &NodeInput<'_>,
    status: &NodeUpdateStatus,
    only_reboot: bool,
    requested: bool,
    ctx: &PlanContext<'_, '_>,
) -> Option<WaitReason> {
    if !requested && let Some(retry) = eligibility::active_backoff(node, status, ctx.rules) {
        let reason = retry.failure.reason.clone();
        return Some(WaitReason::until(reason, Some(retry.not_before.0)));
    }

    let next_reboot = backoff::next_reboot_time(&status.history, &ctx.spec.timeouts)
        .filter(|at| only_reboot && !requested && *at > ctx.now);
    if next_reboot.is_some() {
        return Some(WaitReason::until(Reason::Deferred, next_reboot));
    }

    let waits = ctx.rules.node_scope(node).group.is_upstream_unhealthy();
    waits.then(|| WaitReason::for_reason(Reason::ClusterUnhealthy))
}

/// Returns true if a request is currently valid, has not been attempted on this node, and has not
/// failed on any node.
fn is_open(request: &NodeRequest, status: &NodeUpdateStatus, ctx: &PlanContext<'_, '_>) -> bool {
    let tried = status.history.iter().any(|run| run.is_result_of(request));
    request.is_valid_at(ctx.now) && !tried && !ctx.rules.is_suspect(&Version::of_request(request))
}

fn plan_of<'a>(node: &NodeInput<'a>) -> Option<&'a str> {
    Some(node.transaction()?.plan.as_ref()?.name.as_str())
}

/// Remaining capacity for starting updates on more nodes, in addition to the updates in progress.
struct StartBudget<'i> {
    /// Number of additional nodes that `maxUnavailable` allows to start an update.
    free: usize,
    /// True if no update can start because nodes that are `Broken` or not ready use up the rest of
    /// `maxUnavailable`.
    blocked_by_outage: bool,
    /// True if a server has an update in progress.
    server: bool,
    /// Number of rollbacks in progress. Nodes roll back a banned version one at a time.
    rollbacks: usize,
    /// Names of the upgrade Plans in progress, with one entry for each node that runs a Plan.
    plans: Vec<&'i str>,
    /// True if an upgrade Plan is due or in progress on a server. The Plans of agent nodes wait for
    /// the servers, and may depend on that order.
    server_plan: bool,
    /// Remaining capacity of the node groups and topology domains.
    groups: GroupBudget<'i>,
    canaries: CanaryGate<'i>,
}

impl<'i> StartBudget<'i> {
    fn new<'a: 'i>(
        ctx: &PlanContext<'a, 'i>,
        in_progress: &BTreeMap<&'a str, NextStep>,
        canaries: CanaryGate<'i>,
    ) -> Self {
        let nodes = ctx.input.nodes;
        let counted = || nodes.iter().filter(|node| !is_set_aside(node, ctx.now));
        let busy = |node: &&NodeInput<'_>| {
            in_progress.contains_key(node.name()) || ctx.slots.contains_key(node.name())
        };

        let allowed = ctx.spec.max_unavailable.count_of(nodes.len());
        let unavailable = counted()
            .filter(|node| busy(node) || !node.is_available(ctx.now))
            .count();
        let updating = counted().filter(|node| busy(node) && !node.is_broken());

        Self {
            free: allowed.saturating_sub(unavailable),
            blocked_by_outage: updating.count() < allowed && unavailable >= allowed,
            server: counted().filter(busy).any(|node| node.server),
            rollbacks: counted()
                .filter_map(NodeInput::transaction)
                .filter(|t| t.work == Work::Rollback)
                .count(),
            plans: counted().filter_map(plan_of).collect(),
            server_plan: nodes
                .iter()
                .any(|node| node.runs_api() && (node.plan.is_some() || plan_of(node).is_some())),
            groups: GroupBudget::new(ctx, |node| busy(&node)),
            canaries,
        }
    }

    /// Returns true if the upgrade Plan of a candidate has reached its concurrency limit, or must
    /// wait for the servers.
    fn is_plan_held(&self, candidate: &UpdateCandidate<'_, '_>) -> bool {
        candidate.plan().is_some_and(|plan| {
            let running = self.plans.iter().filter(|name| **name == plan.run.name);
            u32::try_from(running.count()).unwrap_or(u32::MAX) >= plan.concurrency
                || self.server_plan && !candidate.node.runs_api()
        })
    }

    /// Returns the reason why node groups or topology domains prevent a candidate from starting
    /// now.
    fn group_hold(
        &self,
        candidate: &UpdateCandidate<'_, 'i>,
        ctx: &PlanContext<'_, 'i>,
    ) -> Option<Reason> {
        let is_update = candidate.task.is_none();
        self.groups.hold(candidate.node, is_update, ctx)
    }

    /// Chooses the candidate nodes that start an update, and returns the input index and the next
    /// step of each candidate. `candidates` must be sorted by priority.
    fn schedule_starts<'a>(
        &mut self,
        candidates: &[UpdateCandidate<'a, 'i>],
        ctx: &PlanContext<'a, 'i>,
        slots: &mut FreeSlots,
    ) -> Vec<(usize, NextStep)> {
        // If the server that holds the VIP is next in the queue, another server starts instead, so
        // that the VIP moves only once.
        let substitute = candidates
            .iter()
            .enumerate()
            .filter(|(_, c)| c.node.server && !c.has_vip() && self.group_hold(c, ctx).is_none())
            .filter(|(_, c)| c.order_hold.is_none())
            .min_by_key(|(_, c)| c.awaits_download())
            .map(|(index, _)| index);

        let mut started = BTreeSet::new();
        let mut passed_over = None;
        let mut behind_canary = BTreeSet::new();
        for (index, candidate) in candidates.iter().enumerate() {
            if started.len() >= self.free {
                break;
            }
            if candidate.awaits_download() || candidate.order_hold.is_some() {
                continue;
            }

            let should_yield = candidate.has_vip()
                && !self.server
                && !matches!(candidate.task, Some(NodeTask::Undo(_)));
            let index = match substitute {
                Some(other) if should_yield && !started.contains(&other) => {
                    passed_over = Some(index);
                    other
                }
                _ => index,
            };
            let Some(candidate) = candidates.get(index).filter(|c| !c.awaits_download()) else {
                continue;
            };

            let is_recall = matches!(
                candidate.task,
                Some(NodeTask::Recall(_) | NodeTask::Undo(_))
            );
            if started.contains(&index)
                || (is_recall && self.rollbacks > 0)
                || (candidate.node.server && self.server)
                || self.is_plan_held(candidate)
                || self.group_hold(candidate, ctx).is_some()
            {
                self.groups
                    .pass_over(candidate.node, candidate.task.is_none(), ctx);
                continue;
            }
            if self.canaries.has_canary(candidate.versions(ctx)) {
                behind_canary.insert(index);
                continue;
            }

            self.canaries.start(candidate.versions(ctx));
            self.plans
                .extend(candidate.plan().map(|plan| plan.run.name.as_str()));
            self.server |= candidate.node.server;
            self.rollbacks += usize::from(is_recall);
            self.groups
                .take(candidate.node, candidate.task.is_none(), ctx);
            started.insert(index);
        }

        let mut next = Vec::with_capacity(candidates.len());
        for (index, candidate) in candidates.iter().enumerate() {
            let start = started.contains(&index).then(|| slots.acquire()).flatten();
            let next_step = if let Some(slot) = start {
                NextStep::Act(PlanAction::Start {
                    slot,
                    transaction: Box::new(candidate.transaction(ctx)),
                })
            } else if let Some(step) = &candidate.download_step {
                step.clone()
            } else if self.blocked_by_outage {
                let until = ctx.outages.next_change();
                NextStep::Wait(WaitReason::until(Reason::ClusterUnhealthy, until))
            } else {
                let reason = match () {
                    () if passed_over == Some(index) => Reason::Queued,
                    () if behind_canary.contains(&index) => Reason::WaitingForCanary,
                    () => self
                        .group_hold(candidate, ctx)
                        .or_else(|| candidate.order_hold.clone())
                        .unwrap_or(Reason::Queued),
                };
                NextStep::Wait(WaitReason::for_reason(reason))
            };

            next.push((candidate.at, next_step));
        }
        next
    }
}
