//! Forecasts upcoming updates by running the planner's decisions in memory, on simulated hosts
//! where every step succeeds. The simulation has no side effects.

mod clock;
mod extrapolation;
mod forecast;
mod routine;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::WatchStep;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::Baseline;
use updates_api::api::{
    AgentProgress, AvailableUpdate, DownloadProgress, NodeUpdate, Outcome, Phase, PlannedReboot,
    Reason, RolloutStatuses, Tristate, UpdateManagerSpec, UpdateManagerStatus, UpdateRun,
    UpdateTransaction,
};
use updates_api::{DrainObservation, FixReport, NodeCordon, PackageId, UpdateSlot, later};
use updates_api::{HealthResult, IntOrPercent, MoveObservation, Sample, SampleResult};

use self::clock::work_end;
pub use self::forecast::{
    Extrapolation, LaterUpdate, PassedOver, PlannedUpdate, SimulatedNode, UpdateForecast,
};
use self::routine::Routine;
use crate::node_status;
use crate::report::assessment::report_fixes;
use crate::start::download::DownloadLimit;
use crate::start::estimate::DEFAULT_DURATION;
use crate::{
    AlertState, DrainPause, EtcdState, JobObservation, JobState, NextStep, NodeInput,
    OperationState, PlanAction, PlanInput, UpdatePlan, Wait, estimate_duration,
    plan_with_instant_downloads, run_pass,
};

/// Number of predicted updates after which the simulation starts no further updates.
const MAX_PLANNED_UPDATES: usize = 100;
/// Length of the period that the forecast of upcoming updates covers.
const FORECAST_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Maximum number of planner passes, which guarantees that the simulation terminates.
const MAX_ROUNDS: usize = 200_000;

struct Simulation<'a> {
    spec: &'a UpdateManagerSpec,
    rollout_statuses: RolloutStatuses,
    drain_pause: Option<DrainPause>,
    nodes: Vec<SimulatedNode>,
    locks: Vec<UpdateSlot>,
    drain_observations: BTreeMap<String, DrainObservation>,
    jobs: BTreeMap<String, JobObservation>,
    default_duration: SignedDuration,
    now: Timestamp,
    planned: Vec<PlannedUpdate>,
}

/// Simulates the updates of the next seven days, starting at `now`, and extrapolates the updates of the
/// remaining nodes. A pause of the drains lasts for that time.
pub fn simulate_updates(
    spec: &UpdateManagerSpec,
    stored: UpdateManagerStatus,
    nodes: Vec<SimulatedNode>,
    locks: Vec<UpdateSlot>,
    now: Timestamp,
) -> UpdateForecast {
    let histories = nodes
        .iter()
        .filter_map(|n| n.update.as_ref()?.status.as_ref())
        .map(|s| s.history.as_slice());
    let default_duration = histories
        .filter_map(estimate_duration)
        .max()
        .unwrap_or(DEFAULT_DURATION);

    // A pass over some of the nodes must have the slots of the whole cluster. No simulated pod needs a taint.
    let mut spec = spec.clone();
    let slots = spec.max_unavailable.count_of(nodes.len());
    spec.max_unavailable = IntOrPercent::Nodes(u32::try_from(slots).unwrap_or(u32::MAX));
    spec.drain.prefer_no_schedule_taint = false;

    let mut simulation = Simulation {
        spec: &spec,
        drain_pause: DrainPause::stored(&stored),
        rollout_statuses: stored.rollout_statuses,
        nodes,
        locks,
        drain_observations: BTreeMap::new(),
        jobs: BTreeMap::new(),
        default_duration,
        now,
        planned: Vec::new(),
    };

    let running = simulation.running_updates();
    let (mut waiting, last) = simulation.run_until(later(now, FORECAST_PERIOD));
    let updates = running.iter().chain(&simulation.planned);
    let listed: HashSet<_> = updates.map(|update| update.node.as_str()).collect();
    waiting.retain(|waiting| !listed.contains(waiting.node.as_str()));
    UpdateForecast {
        more: simulation.exceeds_limit(&last),
        extrapolation: simulation.extrapolate(&last, &listed),
        running,
        planned: simulation.planned,
        waiting,
    }
}

fn passing_sample(now: Timestamp) -> Sample {
    Sample {
        started_at: now,
        finished_at: now,
        result: SampleResult::Passed(None),
        load: None,
    }
}

/// Returns the missing security fixes of each node at `now`, by node name. Only the controller
/// observes alerts, samples, kured, etcd and cluster operations, so such a cause comes from the `stored` status.
pub fn current_fixes(
    spec: &UpdateManagerSpec,
    stored: &UpdateManagerStatus,
    nodes: &[SimulatedNode],
    locks: &[UpdateSlot],
    now: Timestamp,
) -> BTreeMap<String, FixReport> {
    let sample = passing_sample(now);
    let inputs: Vec<_> = nodes
        .iter()
        .map(|node| NodeInput {
            sample: Some(&sample),
            ..NodeInput::from(node)
        })
        .collect();
    let pause = DrainPause::stored(stored);
    let input = PlanInput {
        spec: Some(spec),
        is_stopped: spec.is_stopped(),
        rollout_statuses: &stored.rollout_statuses,
        cluster_reports: &[],
        nodes: &inputs,
        locks: &locks.iter().map(UpdateSlot::lock).collect::<Vec<_>>(),
        etcd: &EtcdState::External,
        operation: &OperationState::Idle,
        alerts: &AlertState::Quiet,
        drain_pause: pause.as_ref(),
    };

    let reasons: BTreeMap<_, _> = stored
        .nodes
        .iter()
        .map(|node| (node.id.as_str(), &node.rpm_packages))
        .collect();
    let reports = run_pass(&input, now, DownloadLimit::Enforced, |goals, mut plan| {
        for (name, next) in &mut plan.nodes {
            if let Some(items) = reasons.get(name)
                && let Some(reason @ (Reason::ClusterUnhealthy | Reason::Deferred)) = &items.reason
            {
                *next = NextStep::Wait(match &items.until {
                    Some(until) => Wait::until(reason.clone(), until.0),
                    None => Wait::outside(reason.clone(), reason.meaning(), SignedDuration::ZERO),
                });
            }
        }
        report_fixes(goals, &plan)
    });

    nodes
        .iter()
        .map(|node| node.name.clone())
        .zip(reports)
        .collect()
}

/// An owned copy of the planner's decision, so that the simulated state can be mutated while the
/// decision is applied. Each number is the position of a node in the simulation.
struct SimulatedDecision {
    acts: Vec<(usize, PlanAction)>,
    waits: Vec<(usize, Wait)>,
    queue: Vec<usize>,
    watches: BTreeMap<String, WatchStep>,
    waiting: Vec<PassedOver>,
    unlock: Vec<u32>,
    rollout_statuses: RolloutStatuses,
}

impl SimulatedDecision {
    /// `selected` has the position of each node of the `decision`.
    fn from_plan(decision: UpdatePlan<'_>, selected: &[usize]) -> Self {
        let (mut acts, mut waits, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for (&at, (name, next)) in selected.iter().zip(decision.nodes) {
            let passed_over = |reason, until| PassedOver {
                node: name.to_owned(),
                reason,
                until,
            };
            match next {
                // A forecast assumes that the health checks pass.
                NextStep::Act(PlanAction::CheckHealth) | NextStep::UpToDate => {}
                NextStep::Act(action) => acts.push((at, action)),
                NextStep::Wait(wait) => {
                    waiting.push(passed_over(wait.reason.clone(), wait.end_time()));
                    waits.push((at, wait));
                }
                NextStep::Banned => waiting.push(passed_over(Reason::Banned, None)),
            }
        }
        Self {
            acts,
            waits,
            queue: decision
                .queue
                .iter()
                .filter_map(|at| selected.get(*at).copied())
                .collect(),
            waiting,
            watches: decision
                .watches
                .into_iter()
                .filter(|(_, step)| matches!(step, WatchStep::Store { .. }))
                .map(|(name, step)| (name.to_owned(), step))
                .collect(),
            unlock: decision.unlock,
            rollout_statuses: decision.rollout_statuses,
        }
    }

    fn starts_updates(&self) -> bool {
        self.acts
            .iter()
            .any(|(_, action)| matches!(action, PlanAction::Start { .. }))
    }
}

impl Simulation<'_> {
    /// Runs the updates until `horizon`, or until [`MAX_PLANNED_UPDATES`]. Returns the initial wait reasons
    /// of the nodes, and the last decision.
    fn run_until(&mut self, horizon: Timestamp) -> (Vec<PassedOver>, SimulatedDecision) {
        let mut first = None;
        let mut rounds = 0..MAX_ROUNDS;
        let last = loop {
            let decided = self.decide_next();
            if rounds.next().is_none() {
                break decided;
            }

            if self.complete_downloads(&decided) {
                continue;
            }
            first.get_or_insert_with(|| decided.waiting.clone());
            if self.exceeds_limit(&decided) {
                break decided;
            }

            let observed = self.observe_groups(&decided);
            let acted = self.apply_actions(&decided) | self.run_hosts();
            if acted | observed {
                self.run_routine(Routine::instant_steps(), &mut rounds);
                continue;
            }

            let Some(at) = self.next_time(&decided).filter(|at| *at <= horizon) else {
                break decided;
            };
            let routine = self.routine_after(&decided, horizon);
            self.advance_to(at);
            self.run_routine(routine, &mut rounds);
        };

        (first.unwrap_or_default(), last)
    }

    fn running_updates(&self) -> Vec<PlannedUpdate> {
        let running = self.nodes.iter().enumerate().filter_map(|(at, node)| {
            let (update, t) = (node.update.as_ref()?, self.update_in_progress(at)?);
            let mut running = planned_update(&node.name, update, t, t.started_at.0);
            running.end_time = later(t.started_at.0, self.duration_of(update)).max(self.now);
            if !t.has_step(Phase::Installing) {
                let will_reboot = t.has_step(Phase::Rebooting);
                running.is_disruption_over = !will_reboot && !t.will_drain();
                running.reboot = PlannedReboot::of(t.reboot, false, will_reboot || t.rebooted());
                running.drain_first = running.reboot != PlannedReboot::Yes
                    && (t.will_drain() || t.remaining_pods.is_some());
            }
            Some(running)
        });
        running.collect()
    }

    fn exceeds_limit(&self, decided: &SimulatedDecision) -> bool {
        self.planned.len() >= MAX_PLANNED_UPDATES && decided.starts_updates()
    }

    fn decide_next(&self) -> SimulatedDecision {
        let all: Vec<_> = (0..self.nodes.len()).collect();
        self.decide_for(&all, &self.rollout_statuses)
    }

    /// Runs one pass of the planner over the nodes at the positions in `selected`.
    fn decide_for(&self, selected: &[usize], statuses: &RolloutStatuses) -> SimulatedDecision {
        let baseline = Baseline::empty(self.now);
        let moves = MoveObservation::Chosen(Vec::new());
        let sample = passing_sample(self.now);
        let nodes: Vec<_> = selected
            .iter()
            .filter_map(|at| self.nodes.get(*at))
            .map(|n| NodeInput {
                drain_observation: self.drain_observations.get(&n.name),
                baseline: Some(&baseline),
                health: Some(&HealthResult::Passed),
                moves: Some(&moves),
                sample: Some(&sample),
                job: self.jobs.get(&n.name),
                ..NodeInput::from(n)
            })
            .collect();
        let locks: Vec<_> = self.locks.iter().map(UpdateSlot::lock).collect();

        let input = PlanInput {
            spec: Some(self.spec),
            is_stopped: self.spec.is_stopped(),
            rollout_statuses: statuses,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &locks,
            etcd: &EtcdState::External,
            operation: &OperationState::Idle,
            alerts: &AlertState::Quiet,
            drain_pause: self.drain_pause.as_ref(),
        };
        SimulatedDecision::from_plan(plan_with_instant_downloads(&input, self.now), selected)
    }

    /// Applies only the download actions of the planner's decision, and finishes all simulated
    /// downloads. Returns true if anything changed, in which case `decided` is outdated.
    fn complete_downloads(&mut self, decided: &SimulatedDecision) -> bool {
        let mut changed = false;
        for (at, action) in &decided.acts {
            if matches!(
                action,
                PlanAction::SetDownload(_) | PlanAction::FailDownload { .. }
            ) {
                self.apply_action(*at, action);
                changed = true;
            }
        }
        for update in self.nodes.iter_mut().filter_map(|n| n.update.as_mut()) {
            changed |= finish_download(update);
        }
        changed
    }

    /// Stores the rollout status of the groups from the planner's decision in the simulation.
    /// Returns true if the status changed.
    fn observe_groups(&mut self, decided: &SimulatedDecision) -> bool {
        let is_new = self.rollout_statuses != decided.rollout_statuses;
        self.rollout_statuses.clone_from(&decided.rollout_statuses);
        is_new
    }

    /// Applies the planner's decision to the simulated cluster in the same way as the controller.
    /// Returns true if anything changed.
    fn apply_actions(&mut self, decided: &SimulatedDecision) -> bool {
        self.locks
            .retain(|lock| !decided.unlock.contains(&lock.number));
        for (at, action) in &decided.acts {
            self.apply_action(*at, action);
        }
        for node in &mut self.nodes {
            if let (Some(WatchStep::Store { watch, period }), Some(update)) =
                (decided.watches.get(&node.name), &mut node.update)
            {
                update.spec.watch.clone_from(watch);
                update.spec.add_evidence(period.as_deref().cloned());
            }
        }

        !decided.acts.is_empty() || !decided.watches.is_empty() || !decided.unlock.is_empty()
    }

    fn apply_action(&mut self, at: usize, action: &PlanAction) {
        let update = self.nodes.get(at).and_then(|node| node.update.as_ref());
        let duration = update.map_or_default(|update| self.duration_of(update));
        let Some(node) = self.nodes.get_mut(at) else {
            return;
        };
        let is_paused = NodeInput::from(&*node).is_drain_paused(self.drain_pause.as_ref());
        let Some(update) = &mut node.update else {
            return;
        };

        let observation = DrainObservation {
            at: self.now,
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: Vec::new(),
            left: 0,
            ready: 0,
        };
        match action {
            PlanAction::SetDownload(request) => update.spec.download.clone_from(request),
            PlanAction::FailDownload { retry, .. } => {
                update.spec.download = None;
                update.spec.retry = Some(retry.clone());
            }
            PlanAction::Start { slot, .. } | PlanAction::ReacquireSlot { slot } => {
                self.locks.push(UpdateSlot {
                    number: *slot,
                    node: node.name.clone(),
                    uid: node.uid.clone(),
                });
                if let PlanAction::Start { transaction, .. } = action {
                    update.spec.download = None;
                    update
                        .spec
                        .set_transaction(Some(transaction.as_ref().clone()));
                    let mut planned = planned_update(&node.name, update, transaction, self.now);
                    // The simulation can end before this update does.
                    planned.end_time = later(self.now, duration);
                    if is_paused && !transaction.has_rollback() {
                        planned.reboot = PlannedReboot::No;
                    }
                    self.planned.push(planned);
                }
            }
            PlanAction::SetTransaction(transaction) => {
                update
                    .spec
                    .set_transaction(Some(transaction.as_ref().clone()));
            }
            PlanAction::ObservePods | PlanAction::Evict => {
                drop(
                    self.drain_observations
                        .insert(node.name.clone(), observation),
                );
            }
            PlanAction::RunJob(_) | PlanAction::RunPlanJob => {
                let job = JobObservation {
                    at: self.now,
                    state: JobState::Done,
                };
                drop(self.jobs.insert(node.name.clone(), job));
            }
            PlanAction::RecordPeriod(period) => update.spec.add_evidence([period.as_ref().clone()]),
            PlanAction::CheckHealth | PlanAction::ChooseMoves(_) => {}
            PlanAction::MovePods => {
                if let Some(transaction) = &mut update.spec.transaction {
                    transaction.moves = Some(Vec::new());
                }
            }
            PlanAction::Cordon => node.cordon = NodeCordon::Ours,
            PlanAction::Uncordon => node.cordon = NodeCordon::No,
            PlanAction::Finish { retry, watch } => {
                update.spec = update.spec.after_update(retry.clone());
                update.spec.watch.clone_from(watch);
                self.drain_observations.remove(&node.name);
                self.jobs.remove(&node.name);

                let name = &node.name;
                let now = self.now;
                if let Some(planned) = self.planned.iter_mut().rfind(|p| p.node == *name) {
                    planned.end_time = now;
                }
            }
        }
    }

    /// Simulates the update agents of all hosts. Returns true if any host made progress.
    fn run_hosts(&mut self) -> bool {
        self.run_hosts_at(0..self.nodes.len())
    }

    fn run_hosts_at(&mut self, positions: impl Iterator<Item = usize>) -> bool {
        let mut changed = false;
        for at in positions {
            if let Some(update) = self.nodes.get_mut(at).and_then(|n| n.update.as_mut()) {
                changed |= simulate_host(update, self.now, self.default_duration);
            }
        }
        changed
    }

    /// Advances the simulated time to `at`. Update agents that were reporting continue to report.
    fn advance_to(&mut self, at: Timestamp) {
        let before = std::mem::replace(&mut self.now, at);
        for status in self
            .nodes
            .iter_mut()
            .filter_map(|n| n.update.as_mut()?.status.as_mut())
        {
            if !node_status::is_agent_silent(status, before) {
                status.reported_at = Time(at);
            }
        }
    }
}

fn planned_update(
    node: &str,
    update: &NodeUpdate,
    transaction: &UpdateTransaction,
    now: Timestamp,
) -> PlannedUpdate {
    let is_reboot_only = transaction.packages.is_empty() && transaction.patches.is_empty();
    let needed = update
        .status
        .as_ref()
        .is_some_and(|s| s.reboot.needed == Tristate::Yes);
    let reboot = PlannedReboot::of(
        transaction.reboot,
        !transaction.packages.is_empty(),
        needed || transaction.has_step(Phase::Rebooting),
    );
    let packages: HashSet<_> = transaction.packages.iter().collect();
    let listed =
        crate::input::listed_updates(update.status.as_ref().and_then(|s| s.packages.as_ref()));
    let builds = listed.iter().filter(|build| packages.contains(&build.name));

    PlannedUpdate {
        node: node.to_owned(),
        stage: update.spec.stage,
        start_time: now,
        end_time: now,
        packages: transaction.packages.clone(),
        patches: transaction.patches.clone(),
        drain_first: builds.into_iter().any(AvailableUpdate::disrupts_pods)
            || reboot != PlannedReboot::Yes && transaction.will_drain(),
        reboot,
        is_disruption_over: false,
        boot_id: if is_reboot_only {
            update
                .status
                .as_ref()
                .and_then(|status| status.boot_id.clone())
        } else {
            None
        },
    }
}

/// Simulates the successful end of a node's unfinished download in the `NodeUpdate` status. Returns
/// true if there was such a download.
pub(crate) fn finish_download(update: &mut NodeUpdate) -> bool {
    let (Some(request), Some(status)) = (&update.spec.download, &mut update.status) else {
        return false;
    };
    if status
        .download
        .as_ref()
        .is_some_and(|p| p.id == request.id && p.outcome != Outcome::Running)
    {
        return false;
    }
    status.download = Some(DownloadProgress {
        id: request.id.clone(),
        outcome: Outcome::Done,
        message: None,
        skipped_packages: Vec::new(),
    });
    true
}

/// Simulates the update agent of one host: runs the current phase and reports the progress in the
/// `NodeUpdate` status. Returns true if the host completed a phase.
fn simulate_host(
    update: &mut NodeUpdate,
    now: Timestamp,
    default_duration: SignedDuration,
) -> bool {
    let (Some(transaction), Some(status)) = (&update.spec.transaction, &mut update.status) else {
        return false;
    };

    let duration = estimate_duration(&status.history).unwrap_or(default_duration);
    let is_done = status
        .progress
        .as_ref()
        .is_some_and(|p| p.is_current(transaction) && p.outcome == Outcome::Done);
    if is_done || transaction.phase() == Phase::Draining {
        return false;
    }

    if work_end(transaction, duration).is_some_and(|end| now < end) {
        if transaction.phase() == Phase::Installing {
            status.progress = Some(agent_progress(transaction, Outcome::Running, now));
        }
        return false;
    }

    match transaction.phase() {
        Phase::ReleasingVip => status.has_vip = false,
        Phase::Confirming => status.boot = None,
        Phase::Installing => {
            if transaction.packages.iter().any(PackageId::is_kernel) {
                status.reboot.needed = Tristate::Yes;
            }
            if let Some(listing) = &mut status.packages {
                remove_installed(&mut listing.available, &transaction.packages);
            }
            if let Some(listing) = &mut status.patches {
                listing
                    .available
                    .retain(|item| !transaction.patches.contains(&item.name));
            }
        }
        Phase::Rebooting => {
            status.boot_id = SIMULATED_BOOT_IDS
                .iter()
                .filter_map(|b| b.parse().ok())
                .find(|b| Some(b) != status.boot_id.as_ref());
            status.reboot.needed = Tristate::No;
            status.reboot.kernel = None;
            status.crashed_at = None;
            if let Some(kernel) = &transaction.kernel {
                status.kernel.clone_from(kernel);
            }
        }
        Phase::Finalizing => {
            let run = UpdateRun::of_transaction(transaction, now);
            status.history.insert(0, run);
            status.last_update = Some(Time(now));
        }
        _ => {}
    }

    status.reported_at = Time(now);
    status.progress = Some(agent_progress(transaction, Outcome::Done, now));
    true
}

/// Predicts the available builds after the installation of `packages`.
fn remove_installed(available: &mut Vec<AvailableUpdate<PackageId>>, packages: &[PackageId]) {
    let packages: HashMap<_, _> = packages.iter().map(|p| (p.package(), p)).collect();
    let mut unneeded = BTreeSet::new();
    available.retain_mut(|item| {
        let Some(installed) = packages.get(&item.name.package()).copied() else {
            return true;
        };
        if item.name.cmp_version(installed).is_le() {
            unneeded.extend(item.requires.drain(..));
            return false;
        }

        item.security.take_if(|fix| fix.inherited);
        if let Some(fix) = &mut item.security {
            fix.since = None;
        }
        true
    });

    // The new dependencies of a skipped build disappear together with that build.
    while let Some(name) = unneeded.pop_first() {
        if !available.iter().any(|item| item.requires.contains(&name)) {
            let orphans = available.extract_if(.., |i| i.name == name && i.installed.is_none());
            unneeded.extend(orphans.flat_map(|item| item.requires));
        }
    }
}

/// Returns the progress that an update agent would report for the current phase of a transaction.
fn agent_progress(
    transaction: &UpdateTransaction,
    outcome: Outcome,
    now: Timestamp,
) -> AgentProgress {
    AgentProgress {
        transaction: transaction.id.clone(),
        phase: transaction.phase(),
        outcome,
        at: Time(now),
        message: None,
        cause: None,
        part: None,
        skipped_packages: Vec::new(),
        patches_skipped: false,
        drain_first: false,
        since: transaction.since.clone(),
    }
}

/// Boot IDs for simulated reboots. At least one of the two differs from the current boot ID.
const SIMULATED_BOOT_IDS: [&str; 2] = [
    "00000000-0000-0000-0000-000000000001",
    "00000000-0000-0000-0000-000000000002",
];

#[cfg(test)]
mod large_cluster_tests;
#[cfg(test)]
mod release_tests;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, server: bool, status: &Value) -> SimulatedNode {
        let mut all = json!({
            "agentVersion": "1", "reportedAt": "2026-11-21T11:00:00Z", "kernel": "6.1", "check": "a",
            "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
            "packages": { "checkedAt": "2026-11-21T11:00:00Z", "available": [{ "name": "bash-5-1.noarch", "since": "2026-11-01T00:00:00Z" }] },
        });
        all.as_object_mut()
            .unwrap()
            .extend(status.as_object().unwrap().clone());
        let spec = json!({ "stage": "fast", "requestedStage": "fast", "check": "a" });
        let update = json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": name }, "spec": spec, "status": all });
        SimulatedNode {
            name: name.into(),
            uid: format!("uid-{name}"),
            labels: BTreeMap::new(),
            ready: true,
            unready_since: None,
            server,
            cordon: NodeCordon::No,
            run_requested: None,
            update: serde_json::from_value(update).unwrap(),
        }
    }

    fn forecast(spec: Value, nodes: Vec<SimulatedNode>) -> (Vec<String>, Vec<String>) {
        let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
        let found = simulate_updates(
            &spec,
            UpdateManagerStatus::default(),
            nodes,
            Vec::new(),
            "2026-11-21T12:00:00Z".parse().unwrap(),
        );
        let planned = |p: &PlannedUpdate| {
            let items = p.packages.len() + p.patches.len();
            format!(
                "{} {}-{} {items} {:?}",
                p.node,
                p.start_time.strftime("%d %H:%M"),
                p.end_time.strftime("%d %H:%M"),
                p.reboot
            )
        };
        let waiting = |found: &PassedOver| format!("{} {}", found.node, found.reason);
        (
            found.planned.iter().map(planned).collect(),
            found.waiting.iter().map(waiting).collect(),
        )
    }

    #[test]
    fn forecasts_one_update_at_a_time_within_the_windows() {
        let run = |minutes: &str| json!({ "transaction": "0123456789abcdef", "startedAt": "2026-10-01T01:00:00Z", "finishedAt": format!("2026-10-01T01:{minutes}:00Z"), "packages": 1, "patches": 0, "rebooted": false });
        let nodes = || {
            vec![
                node("h1", true, &json!({ "hasVip": true })),
                node(
                    "h2",
                    true,
                    &json!({ "history": [run("20")], "lastUpdate": "2026-10-01T01:20:00Z" }),
                ),
                node(
                    "h4",
                    false,
                    &json!({ "reboot": { "needed": "yes" }, "packages": null }),
                ),
                node("h5", false, &json!({ "packages": null })),
                node(
                    "h6",
                    false,
                    &json!({ "packages": { "checkedAt": "2026-11-21T11:00:00Z", "available": [{ "name": "old-1-1.noarch", "since": "2026-11-01T00:00:00Z" }] } }),
                ),
            ]
        };
        let (at_once, waiting) = forecast(json!({ "bannedPackages": ["old-1-1.noarch"] }), nodes());
        assert_eq!(waiting, ["h6 Banned"]);
        let window = json!([{ "schedule": "0 1 * * *", "duration": "30m" }]);
        let (later, _) = forecast(
            json!({ "maintenanceWindows": window, "bannedPackages": ["old-1-1.noarch"] }),
            nodes(),
        );
        insta::assert_snapshot!(format!("{}\n--\n{}", at_once.join("\n"), later.join("\n")), @r#"
        h2 21 12:00-21 12:20 1 IfNeeded
        h1 21 12:20-21 12:40 1 IfNeeded
        h4 21 12:40-21 13:00 0 Yes
        --
        h2 22 01:00-22 01:20 1 IfNeeded
        h1 22 01:20-22 01:40 1 IfNeeded
        h4 23 01:00-23 01:20 0 Yes
        "#);
        let (planned, waiting) = forecast(json!({ "suspend": true }), nodes());
        assert_eq!(
            (planned, waiting.first().map(String::as_str)),
            (vec![], Some("h1 ManuallySuspended"))
        );
    }

    #[test]
    fn forecasts_the_canary_before_the_other_nodes() {
        let status = json!({ "reboot": { "needed": "yes", "kernel": "6.2" } });
        let nodes = ["h1", "h2", "h3"].map(|name| node(name, name == "h1", &status));
        let (planned, _) = forecast(json!({ "maxUnavailable": 3 }), nodes.into());
        insta::assert_snapshot!(planned.join("\n"), @r"
        h2 21 12:00-21 13:00 1 Yes
        h1 21 14:00-21 15:00 1 Yes
        h3 21 14:00-21 15:00 1 Yes
        ");
    }

    #[test]
    fn truncates_the_forecast_for_many_nodes() {
        let nodes = (0..120)
            .map(|n| node(&format!("n{n:03}"), false, &json!({})))
            .collect();
        let spec: UpdateManagerSpec =
            serde_json::from_value(json!({ "maxUnavailable": "10%" })).unwrap();
        let found = simulate_updates(
            &spec,
            UpdateManagerStatus::default(),
            nodes,
            Vec::new(),
            "2026-11-21T12:00:00Z".parse().unwrap(),
        );
        assert!(
            found.more && (MAX_PLANNED_UPDATES..120).contains(&found.planned.len()),
            "{}",
            found.planned.len()
        );
    }

    #[test]
    fn an_unready_node_is_not_simulated_minute_by_minute() {
        let period = |change: &str| json!({ "node": "h1", "transaction": "0123456789abcdef", "since": "2026-11-21T11:50:00Z", "change": change, "versions": ["bash-5-1.noarch"] });
        for (phase, periods, steps) in [
            ("Verifying", vec![period("Install")], 2),
            ("Broken", vec![period("Install"), period("Repair")], 1),
        ] {
            let mut unready = node("h1", false, &json!({}));
            unready.ready = false;
            let transaction = json!({
                "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never", "startedAt": "2026-11-21T11:00:00Z",
                "phase": "Verifying", "since": "2026-11-21T11:50:00Z", "periods": periods,
                "deadline": if phase == "Verifying" { json!("2026-11-21T12:10:00Z") } else { Value::Null },
            });
            unready.update.as_mut().unwrap().spec.transaction =
                serde_json::from_value(transaction).unwrap();
            let spec = UpdateManagerSpec::default();
            let mut simulation = Simulation {
                drain_pause: None,
                spec: &spec,
                rollout_statuses: RolloutStatuses::default(),
                nodes: vec![unready, node("h2", false, &json!({}))],
                locks: vec![UpdateSlot {
                    number: 0,
                    node: "h1".into(),
                    uid: "uid-h1".into(),
                }],
                drain_observations: BTreeMap::new(),
                jobs: BTreeMap::new(),
                default_duration: DEFAULT_DURATION,
                now: "2026-11-21T12:00:00Z".parse().unwrap(),
                planned: Vec::new(),
            };
            let mut waits = 0;
            loop {
                let decided = simulation.decide_next();
                if simulation.complete_downloads(&decided) {
                    continue;
                }
                if simulation.apply_actions(&decided) | simulation.run_hosts() {
                    continue;
                }
                waits += 1;
                match simulation.next_time(&decided) {
                    Some(at) if waits < 100 => simulation.advance_to(at),
                    _ => break,
                }
            }
            assert_eq!((waits, simulation.planned.len()), (steps, 0), "{phase}");
        }
    }
}
