//! Executes a script: sets up the cluster, and advances the time between the commands.
//!
//! The time advances in ticks. After each tick, all tasks run until they wait again. If nothing
//! happens, only the wall clock jumps ahead, as after a suspension of all hosts.

mod setup;
mod stops;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use self::setup::{enable_updates, new_cluster};
use self::stops::{next_stop, shares_status};
use super::calendar::{MINUTE, START, TICK_INTERVAL, WEEK};
use super::cluster::App;
use super::cost::{Arrival, Cost};
use super::footprint::{self, Footprint};
use super::membership::detach;
use super::model::{Model, Shared, node_update};
use super::packages::{Packages, installed_versions};
use super::person;
use super::processes::Processes;
use super::promises::{Judge, REST_TIMEOUT};
use super::script::{Command, Script};
use super::truth::{Build, Host, Power, Versions};
use super::upstream::SharedStatus;
use super::violation::Violation;
use crate::faults::{Effect, Position, Trigger};

use crate::{HostId, SPARE, World};

/// The time for which the tasks run after a process has started or ended. The update agent polls its
/// units every 100 ms.
const SETTLE_DELAY: Duration = Duration::from_millis(110);
const MAX_SETTLE_ROUNDS: usize = 8;
/// The time after a jump in which every loop of smartup runs at least once.
const ROUND_DURATION: Duration = Duration::from_secs(70);
/// The time without a change after which an update counts as stuck. No default timeout is longer.
const STUCK_TIMEOUT: Duration = Duration::from_mins(65);
/// The time for which the time does not jump after a change, so that Kubernetes can react.
const REACTION_TIMEOUT: Duration = Duration::from_mins(6);
/// The time that `run until=HOST:PHASE` waits for the phase.
const PHASE_TIMEOUT: Duration = WEEK.saturating_mul(2);
/// The interval at which the judge reads the status while the cluster is not at rest.
const STATUS_INTERVAL: Duration = MINUTE.saturating_mul(10);
/// The number of times that a person reads the status in one sitting, each time after `ATTEND_DELAY`.
const ATTEND_ROUNDS: usize = 3;
const ATTEND_DELAY: Duration = MINUTE.saturating_mul(10);

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub struct Outcome {
    /// The commands and the events in their order, followed by the final state of each host.
    pub timeline: String,
    pub violations: BTreeSet<Violation>,
    /// The number of bad builds whose harm a node check or an application has shown.
    pub harmful_builds: usize,
    /// True if "Punctual" has applied to the whole run.
    pub is_ordinary: bool,
    /// True if the run has had a bad version or another fault.
    pub has_fault: bool,
    pub cost: Cost,
    /// The number of times that smartup has called for a person.
    pub calls: usize,
    /// True if any host has returned to an older package.
    pub has_rolled_back: bool,
    /// True if any version was banned at any time.
    pub has_banned: bool,
    /// The security fixes, oldest first.
    pub arrivals: Vec<Arrival>,
    /// The stored state at each command `measure-state`.
    pub footprints: Vec<Footprint>,
    /// The queries and changes during the command `faults`.
    pub(super) positions: Vec<Position>,
    pub(super) has_fired: bool,
    shared_status: SharedStatus,
}

impl Script {
    /// Runs the script on a new cluster. Panics if smartup panics or needs a missing model.
    pub fn run(&self) -> Outcome {
        self.run_with_fault(None)
    }

    pub(super) fn run_with_fault(&self, fault: Option<&(Effect, Position)>) -> Outcome {
        let Some(upstream) = self.upstream.as_deref().map(Self::run) else {
            return self.run_cluster(SharedStatus::default(), fault);
        };

        let mut outcome = self.run_cluster(upstream.shared_status, fault);
        outcome.timeline = format!("{}\n---\n{}", upstream.timeline, outcome.timeline);
        outcome.violations.extend(upstream.violations);
        outcome
    }

    fn run_cluster(&self, upstream: SharedStatus, fault: Option<&(Effect, Position)>) -> Outcome {
        let hosts = self.first_hosts.iter().copied().chain(self.joining_hosts());
        let hosts: Vec<_> = hosts.collect();
        let world = new_cluster(&hosts);
        world.state().has_fine_clock = true;
        if self.is_kubeadm {
            world.state().imitate_kubeadm(&hosts);
        }

        world.run_without_clock(async || {
            // kube takes the jitter of its backoff from this generator.
            fastrand::seed(0);
            let mut run = Run::start(&world, self);
            run.shared.lock().0.upstream_status = upstream;
            for (text, command) in &self.commands {
                run.execute(text, command, fault).await;
                if run.must_stop() {
                    break;
                }
            }
            run.finish().await
        })
    }
}

struct Run {
    shared: Shared,
    packages: Packages,
    processes: Processes,
    /// The time that the commands have reached. A tick can end later.
    cursor: Timestamp,
    /// The time before which the time does not jump.
    awake_until: Timestamp,
    /// The last time at which the cluster was at rest, or at which a command acted.
    rested: Timestamp,
    /// The last time at which the judge has read the status, or at which the status has become outdated.
    status_read: Timestamp,
    /// The first version of each package.
    first: Versions,
    stop_at: Option<String>,
    deadline: Option<std::time::Instant>,
    footprints: Vec<Footprint>,
    /// The hosts whose packages can have changed since the last tick.
    changing: BTreeSet<HostId>,
    positions: Vec<Position>,
    has_fired: bool,
    shared_status: SharedStatus,
}

impl Run {
    fn start(world: &World, script: &Script) -> Self {
        let first: Versions = script
            .packages
            .keys()
            .map(|name| (name.clone(), 1))
            .collect();
        let packages = Packages::new(&first);

        let mut model = Model::default();
        for &id in &script.first_hosts {
            packages.preinstall(world, id, &first);
            model.add_host(id, first.clone());
        }
        for id in script.joining_hosts() {
            packages.preinstall(world, id, &first);
            detach(&mut world.state(), id);
        }

        let mut state = world.state();
        while state.now < START {
            state.tick();
        }
        for app in App::of_system() {
            model.workloads.deploy(app, &mut state);
        }
        enable_updates(&mut state);
        drop(state);

        let shared = Shared {
            world: world.clone(),
            model: Arc::new(Mutex::new(model)),
            changed: Arc::default(),
        };
        Self {
            processes: Processes::new(&shared, &packages),
            shared,
            packages,
            cursor: START,
            awake_until: START + ROUND_DURATION,
            rested: START,
            status_read: START,
            first,
            stop_at: script.stop_at.clone(),
            deadline: script.deadline,
            footprints: Vec::new(),
            changing: BTreeSet::new(),
            positions: Vec::new(),
            has_fired: false,
            shared_status: SharedStatus::default(),
        }
    }

    fn now(&self) -> Timestamp {
        self.shared.world.state().now
    }

    fn is_restless(&self) -> bool {
        self.rested + REST_TIMEOUT <= self.now() || self.is_past_deadline()
    }

    fn is_past_deadline(&self) -> bool {
        self.deadline
            .is_some_and(|at| at <= std::time::Instant::now())
    }

    fn must_stop(&self) -> bool {
        self.is_restless()
            || self.stop_at.as_ref().is_some_and(|kind| {
                let (model, _state) = self.shared.lock();
                model
                    .judge
                    .violations
                    .iter()
                    .any(|found| found.kind() == *kind)
            })
    }

    async fn execute(&mut self, text: &str, command: &Command, fault: Option<&(Effect, Position)>) {
        match command {
            Command::Run(duration) => self.run_until(self.cursor + *duration, |_| false).await,
            Command::RunUntilWindow => {
                let opening = self.shared.lock().0.windows.next_opening(self.cursor);
                self.run_until(opening, |_| false).await;
            }
            Command::RunUntilPhase(host, phase) => {
                let is_reached = |model: &Model| model.phase(*host) == Some(phase);
                self.run_until(self.cursor + PHASE_TIMEOUT, is_reached)
                    .await;

                let (model, state) = self.shared.lock();
                assert!(
                    is_reached(&model),
                    "`{text}` timed out:\n{}",
                    model.timeline.text()
                );
                self.cursor = state.now;
            }
            Command::Faults(duration) => {
                {
                    let (mut model, state) = self.shared.lock();
                    model.judge(state.now, |judge, scene| judge.on_command(scene, command));
                }
                self.run_with_fault(*duration, fault).await;
            }
            Command::Attend => {
                // The sitting does not delay the rest of the script.
                let cursor = self.cursor;
                self.act(text, command);
                self.run_printed_commands().await;
                self.cursor = cursor;
            }
            Command::Recover(corrections) => {
                self.act(text, command);
                self.recover(corrections).await;
            }
            Command::Patched => {
                let (mut model, state) = self.shared.lock();
                model.expect_patched(state.now);
            }
            Command::Baseline(baseline) => {
                let (mut model, state) = self.shared.lock();
                model.expect_cost(state.now, baseline);
            }
            Command::NoOutage(app) => {
                let (mut model, state) = self.shared.lock();
                model.expect_no_outage(state.now, *app);
            }
            Command::ExpectVersion(name, version, hosts) => {
                let (mut model, state) = self.shared.lock();
                for id in hosts {
                    model.expect_version(state.now, *id, name, *version);
                }
            }
            Command::ExpectFinding { needs_action, text } => {
                let (mut model, state) = self.shared.lock();
                model.expect_finding(&state, *needs_action, text);
            }
            Command::MeasureState => {
                let (model, state) = self.shared.lock();
                self.footprints
                    .push(footprint::measure(&state, model.hosts.keys().copied()));
            }
            Command::RestartController => {
                self.act(text, command);
                self.processes.kill(true);
            }
            _ => self.act(text, command),
        }
    }

    /// Continues the command `recover` after the faults have ended.
    async fn recover(&mut self, corrections: &[Build]) {
        let now = self.now();
        let deadline = self
            .shared
            .lock()
            .0
            .judge(now, |_, scene| scene.recovery_deadline());
        for build in corrections {
            self.act(
                &format!("publish {build}"),
                &Command::Publish(build.clone()),
            );
        }

        self.run_printed_commands().await;
        self.run_until(deadline, |_| false).await;
        self.come_to_rest().await;

        let (mut model, state) = self.shared.lock();
        let status = model.read_status(&state);
        model.judge(state.now, |judge, scene| {
            judge.check_recovery(scene, status.as_ref());
        });
    }

    /// Runs each command that the status prints once.
    async fn run_printed_commands(&mut self) {
        let mut done = BTreeSet::new();
        for _ in 0..ATTEND_ROUNDS {
            self.run_until(self.now() + ATTEND_DELAY, |_| false).await;
            let mut commands = {
                let (model, state) = self.shared.lock();
                model.printed_commands(&state)
            };

            commands.retain(|(text, _)| done.insert(text.clone()));
            if commands.is_empty() {
                return;
            }
            for (text, command) in commands {
                self.act(&text, &command);
            }
        }
    }

    /// Executes a command that takes no time.
    fn act(&mut self, text: &str, command: &Command) {
        let now = self.now();
        let mut delay = REACTION_TIMEOUT;
        match command {
            Command::Publish(build) => self.packages.publish(build),
            Command::DropOldBuilds => self.packages.drop_old_builds(),
            Command::ForbidRebuilds => self.packages.forbid_rebuilds(),
            Command::FailOldBuilds => self.packages.set_old_builds_failing(true),
            Command::Recover(_) => self.packages.set_old_builds_failing(false),
            _ => {}
        }

        let (mut model, mut state) = self.shared.lock();
        model.timeline.note(now, "$", text);
        match command {
            Command::Publish(build) => {
                model.builds.push(Build {
                    published: now,
                    ..build.clone()
                });
                delay = Duration::ZERO;
            }
            Command::DropOldBuilds => {
                let is_lost = model.forbids_rebuilds;
                for build in &mut model.builds {
                    build.lacks_predecessor = is_lost && !build.is_kernel();
                }
                delay = Duration::ZERO;
            }
            Command::ForbidRebuilds => {
                model.forbids_rebuilds = true;
                delay = Duration::ZERO;
            }
            Command::FailOldBuilds => delay = Duration::ZERO,
            Command::Set(patch) => model.change_settings(&mut state, patch),
            Command::Approve => model.approve(&mut state),
            Command::Unban => person::unban(&mut state, None),
            Command::Release(version) => person::unban(&mut state, Some(version)),
            Command::Check => person::request_check(&mut state),
            Command::UpdateNow(host) => person::request_update(&mut state, *host),
            Command::UpdatePackage(host, name) => person::request_package(&mut state, *host, name),
            Command::UpdateSecurity(evicts) => person::request_security(&mut state, *evicts),
            Command::Join(host) => model.join(&mut state, *host, self.first.clone()),
            Command::Leave(host) => model.leave(&mut state, *host),
            Command::Attend => model.revive_hosts(&mut state),
            Command::Recover(_) => model.end_faults(&mut state),
            Command::Deploy(app) => model.workloads.deploy(app.clone(), &mut state),
            Command::StartJob(job) => model.workloads.start_job(job, now),
            Command::AddStorage(storage, apps) => {
                model.workloads.storage.push(storage.clone());
                for app in apps {
                    model.workloads.deploy(app.clone(), &mut state);
                }
            }
            Command::LoseImage(app) => {
                let hosts = model
                    .workloads
                    .pods_of(*app)
                    .filter_map(super::cluster::Pod::host)
                    .collect();
                model.workloads.apps[*app].image_only_on = Some(hosts);
            }
            Command::LoseConfig(app) => model.workloads.apps[*app].lacks_config = true,
            Command::RejectPods(app) => model.workloads.apps[*app].is_rejected = true,
            Command::BreakApp(app, effect) => model.workloads.apps[*app].own_effect = Some(*effect),
            Command::Repair(app) => model.workloads.repair(*app),
            Command::Suspend(host) => model.suspend(&mut state, *host, true),
            Command::Resume(host) => model.suspend(&mut state, *host, false),
            Command::EmergencyStop => model.stop_updates(&mut state),
            Command::ResumeCluster => model.resume_updates(&mut state),
            Command::Cordon(host) => model.cordon(&mut state, *host, true),
            Command::Uncordon(host) => model.cordon(&mut state, *host, false),
            Command::PowerOff(host) => model.cut_power(&mut state, *host),
            Command::PowerOn(host) => model.restore_power(&state, *host),
            Command::SlowShutdown(host, time) => {
                model.hosts.get_mut(host).unwrap().shutdown_time = *time;
            }
            Command::BreakMirror(time) => model.mirror_down_until = now + *time,
            Command::Partition(host) | Command::Heal(host) => {
                model.hosts.get_mut(host).unwrap().is_partitioned =
                    matches!(command, Command::Partition(_));
                model.apply_effects(&mut state);
            }
            Command::BreakHost(host, fault) => model.break_host(&mut state, *host, fault),
            Command::RepairHost(host) => model.repair_host(&mut state, *host),
            Command::AddOutsideMember => state.add_outside_member(SPARE),
            Command::StopMember(host) => state.stop_member(*host),
            Command::StartMember(host) => state.start_member(*host),
            Command::StopController => model.lacks_controller = true,
            Command::StartController => model.lacks_controller = false,
            _ => {}
        }

        model.judge(now, |judge, scene| judge.on_command(scene, command));
        if !delay.is_zero() {
            model.timeline.last_change = now;
        }
        (self.rested, self.status_read) = (now, now);
        self.awake_until = self.awake_until.max(now + delay);
        drop((model, state));
        self.processes.sync();
    }

    /// Runs for `duration`, records the positions, and injects `fault`.
    async fn run_with_fault(&mut self, duration: Duration, fault: Option<&(Effect, Position)>) {
        let end = self.cursor + duration;
        self.shared.world.take_record(true);
        if let Some((effect, position)) = fault {
            self.shared
                .world
                .arm(*effect, Trigger::At(position.clone()));
        }

        self.run_until(end, |_| false).await;
        let record = self.shared.world.take_record(false);
        self.has_fired |= record.fired;
        self.positions.extend(record.passed);

        self.awake_until = end + REACTION_TIMEOUT;
        self.shared.lock().0.timeline.last_change = end;
    }

    async fn run_until(&mut self, end: Timestamp, is_done: impl Fn(&Model) -> bool) {
        while self.now() < end && !self.must_stop() && !is_done(&self.shared.lock().0) {
            if self.is_at_rest() {
                self.jump(end);
            } else {
                self.tick(&is_done).await;
            }
        }
        self.cursor = end;
    }

    /// Returns true if only the wall clock can cause the next change.
    fn is_at_rest(&self) -> bool {
        let (model, state) = self.shared.lock();
        if state.now < self.awake_until {
            return false;
        }

        let is_working = |(id, host): (&HostId, &Host)| {
            matches!(host.power, Power::Booting(_)) || state.has_waiting_timer(*id)
        };
        if model.hosts.iter().any(is_working)
            || model.workloads.has_starting_pod(state.now)
            || self.processes.has_task()
            || model.is_sampling(state.now)
                && state.now
                    < self
                        .awake_until
                        .max(model.timeline.last_change + REACTION_TIMEOUT)
                        + REACTION_TIMEOUT
        {
            return false;
        }

        let waits = |id: HostId| {
            node_update(&state, id)["spec"]["disrupted"]["workloads"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|entry| &entry["wait"])
                .filter(|wait| !wait.is_null())
        };

        let watch = |id: HostId| &node_update(&state, id)["spec"]["watch"];

        // A broken node has no deadline, unless its guard still runs.
        let is_updating = |id: &HostId| {
            model.phase(*id).is_some_and(|phase| phase != "Broken")
                || !node_update(&state, *id)["spec"]["download"].is_null()
                || waits(*id).any(|wait| wait["announced"].is_null())
                || !watch(*id)["failingSince"].is_null() && watch(*id)["hasFailed"].is_null()
        };
        let has_deadline =
            model.hosts.keys().any(is_updating) || self.processes.busy_hosts().next().is_some();
        let is_unwell = model.hosts.iter().any(|(id, host)| {
            model.phase(*id).is_some()
                || !host.harmed_by.is_empty()
                || (host.is_out() || host.own_fault.is_some()) && !watch(*id).is_null()
                || waits(*id).next().is_some()
                || !node_update(&state, *id)["spec"]["jobWait"].is_null()
        });
        // smartup needs time to notice the end of a rebuild.
        let has_storage = !model.workloads.storage.is_empty();
        let patience = match (has_deadline, is_unwell || has_storage) {
            (true, _) => STUCK_TIMEOUT,
            (false, true) => REACTION_TIMEOUT,
            (false, false) => 2 * TICK_INTERVAL,
        };
        model.timeline.last_change + patience <= state.now
    }

    /// Moves the wall clock to the next time at which something can happen, but not beyond `end`.
    fn jump(&mut self, end: Timestamp) {
        let (mut model, mut state) = self.shared.lock();
        model.judge_status(&state);

        let now = state.now;
        let target = next_stop(&model, &state).min(end);
        let ticks = target
            .duration_since(now)
            .as_secs()
            .unsigned_abs()
            .div_ceil(TICK_INTERVAL.as_secs());
        state.suspend(TICK_INTERVAL * u32::try_from(ticks).unwrap());
        self.awake_until = state.now + ROUND_DURATION;
        (self.rested, self.status_read) = (state.now, state.now);
        model.judge(state.now, Judge::on_tick);
    }

    /// Advances all models, and lets all tasks run. Stops early if `is_done` returns true.
    async fn tick(&mut self, is_done: &impl Fn(&Model) -> bool) {
        let mirror_down_until = self.shared.lock().0.mirror_down_until;
        self.packages.set_reachable(mirror_down_until <= self.now());

        let next_tick = Instant::now() + TICK_INTERVAL;
        for round in 0..MAX_SETTLE_ROUNDS {
            let has_changed = self.processes.sync();
            if (round > 0 && !has_changed) || is_done(&self.shared.lock().0) {
                break;
            }

            self.changing.extend(self.processes.busy_hosts());
            tokio::time::sleep(SETTLE_DELAY).await;
            if self.shared.world.take_interruption() {
                self.processes.kill(false);
            }
            self.observe_packages();
        }
        if is_done(&self.shared.lock().0) {
            return;
        }

        self.tick_models();
        self.processes.sync();
        self.shared.changed.notify_waiters();
        tokio::time::advance(next_tick - Instant::now()).await;
    }

    fn observe_packages(&mut self) {
        let (mut model, mut state) = self.shared.lock();
        self.changing.retain(|host| model.hosts.contains_key(host));
        for host in std::mem::take(&mut self.changing) {
            let installed = installed_versions(&state.hosts[host].disk);
            model.observe_packages(state.now, host, &installed);
        }
        self.changing.extend(self.processes.busy_hosts());
        model.apply_effects(&mut state);
    }

    fn tick_models(&mut self) {
        self.shared.world.pass_seconds(TICK_INTERVAL.as_secs());
        let (mut model, mut state) = self.shared.lock();
        let unmodeled = std::mem::take(&mut state.unmodeled);
        assert!(unmodeled.is_empty(), "no model handles {unmodeled:?}");

        for host in model.hosts.keys() {
            state.run_boot_timers(*host);
        }
        model.tick_power(&mut state);
        model.apply_effects(&mut state);
        if model.workloads.tick(&mut state) {
            model.timeline.last_change = state.now;
        }
        model.tick_addons(&mut state);
        model.track_outages(state.now);
        model.judge(state.now, Judge::on_tick);
        if self.status_read + STATUS_INTERVAL <= state.now {
            self.status_read = state.now;
            model.judge_status(&state);
        }

        if shares_status(&state) {
            self.shared_status.record(&state);
        }
    }

    async fn come_to_rest(&mut self) {
        while !self.is_at_rest() && !self.must_stop() {
            self.tick(&|_| false).await;
        }
    }

    /// Runs until nothing happens anymore, and checks the final state.
    async fn finish(mut self) -> Outcome {
        self.come_to_rest().await;

        let (mut model, state) = self.shared.lock();
        model.judge_status(&state);
        model.judge(state.now, |judge, scene| {
            judge.check_rest(scene, self.rested);
            if self.is_past_deadline() {
                judge.on_deadline();
            }
        });

        Outcome {
            timeline: format!("{}\n{}", model.timeline.text(), model.summary()),
            violations: model.judge.violations.clone(),
            harmful_builds: model.judge.harmful_builds(),
            is_ordinary: model.judge.is_ordinary(),
            has_fault: model.judge.has_fault(),
            cost: model.ledger.cost.clone(),
            calls: model.ledger.calls,
            has_rolled_back: model.ledger.has_rolled_back,
            has_banned: model.ledger.has_banned,
            arrivals: model.arrivals(),
            footprints: self.footprints,
            positions: self.positions,
            has_fired: self.has_fired,
            shared_status: self.shared_status,
        }
    }
}
