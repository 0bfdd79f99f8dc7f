mod recovery;

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use updates_api::api::{Change, Period, RebootNeed, Reboots};
use updates_api::{HostCommand, PackageId};

use super::*;
use crate::task::{BootTarget, InstallItems, TaskLog, TaskOutput, TaskResult};

const TIMEOUT: SignedDuration = SignedDuration::from_mins(30);

fn at(minutes: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
}

/// Returns the host's monotonic uptime at the given minute of the test.
fn uptime(minutes: i64) -> SignedDuration {
    SignedDuration::from_mins(1_000 + minutes)
}

fn boot(number: u32) -> BootId {
    format!("00000000-0000-0000-0000-{number:012}")
        .parse()
        .unwrap()
}

const ID: &str = "0123456789abcdef";

fn step_of(phase: Phase) -> Step {
    serde_json::from_value(serde_json::json!({ "phase": phase, "updates": [ID] })).unwrap()
}

fn period(change: Change) -> Period {
    Period {
        boot_id: Some(boot(1)),
        ..Period::new("a1", &ID.parse().unwrap(), change, at(0))
    }
}

fn transaction(phase: Phase) -> UpdateTransaction {
    let fields = serde_json::json!({
        "id": ID, "packages": ["bash=5", "vim=9"], "patches": ["1-2-r3"], "reboot": Reboots::WhenNeeded,
        "startedAt": at(0), "phase": "Checking", "since": at(0), "deadline": at(0) + TIMEOUT,
    });
    let is_untouched =
        matches!(phase, Phase::Checking | Phase::Downloading) || phase.prepares_change();

    UpdateTransaction {
        step: step_of(phase),
        periods: Vec::from_iter((!is_untouched).then(|| period(Change::Install))),
        ..serde_json::from_value(fields).unwrap()
    }
}

fn broken_transaction() -> UpdateTransaction {
    let mut broken = transaction(Phase::Verifying);
    broken.periods.push(period(Change::Repair));
    broken
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runner {
    None,
    Spawned,
    Started,
}

/// A simulated host with an update agent, and a controller that follows
/// `docs/reference/updates.md`.
#[derive(Debug)]
struct World {
    now: Timestamp,
    uptime: SignedDuration,
    boot: u32,
    transaction: Option<UpdateTransaction>,
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    runner: Runner,
    /// True if the simulated task runner hangs.
    stuck: bool,
    services_recorded_for: bool,
    reboots: bool,
    rules: HostRules,
    reported: Option<(Phase, ProgressReport)>,
    // The remaining fields record the history of the simulation.
    started: Vec<Part>,
    started_in: Vec<Phase>,
    ended: Vec<Part>,
    died: Option<Part>,
    seen: Vec<(Phase, Outcome)>,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The update agent observes the host and acts.
    Agent,
    /// The update agent is killed between writing a task and starting the task.
    AgentDies,
    /// The simulated task runner advances by one step.
    Runner,
    RunnerDies,
    RunnerHangs,
    PowerCut,
    Controller,
    TimePasses(SignedDuration),
    /// The wall clock of the simulated host is set forward or back. The uptime does not change.
    ClockJumps(SignedDuration),
}

impl World {
    fn new(reboots: bool) -> Self {
        Self {
            now: at(1),
            uptime: uptime(1),
            boot: 1,
            transaction: Some(transaction(Phase::Downloading)),
            task: None,
            journal: None,
            runner: Runner::None,
            stuck: false,
            services_recorded_for: false,
            reboots,
            rules: HostRules::default(),
            reported: None,
            started: vec![],
            started_in: vec![],
            ended: vec![],
            died: None,
            seen: vec![],
        }
    }

    fn next(&self) -> AgentStep {
        let unit = if self.runner == Runner::None {
            TaskUnitState::Inactive
        } else {
            TaskUnitState::Running
        };
        let boot = boot(self.boot);
        let id = transaction(Phase::Checking).id;
        next(&Observed {
            now: self.now,
            uptime: self.uptime,
            boot: &boot,
            transaction: self.transaction.as_ref(),
            download: None,
            rules: &self.rules,
            update: TaskUnitSnapshot {
                task: self.task.as_ref(),
                journal: self.journal.as_ref(),
                unit,
                last_progress: None,
                damaged: false,
            },
            check: TaskUnitSnapshot {
                task: None,
                journal: None,
                unit: TaskUnitState::Inactive,
                last_progress: None,
                damaged: false,
            },
            services_recorded_for: self.services_recorded_for.then_some(&id),
            vip_location: VipLocation::None,
            vip_released: false,
            stopped_services: &[],
            listing_stale: false,
            skipped: &[],
            trial_boot: None,
            holds_kernel: false,
        })
    }

    fn phase(&self) -> Option<Phase> {
        self.transaction.as_ref().map(UpdateTransaction::phase)
    }

    fn agent(&mut self, dies: bool) {
        let AgentStep { action, report } = self.next();
        match action {
            None => {}
            Some(HostAction::RecordServices) => self.services_recorded_for = true,
            Some(HostAction::Stop(TaskUnit::Update)) => {
                let silent = self.task.as_ref().is_some_and(|o| {
                    self.uptime - o.uptime > TIMEOUT
                        || matches!(o.action, TaskKind::Download { .. })
                });
                assert!(
                    silent,
                    "a task that makes progress must not be stopped: {self:#?}"
                );
                self.kill_runner();
            }
            Some(HostAction::StartTask {
                unit: TaskUnit::Update,
                action,
                progress_timeout,
            }) => {
                assert_eq!(self.runner, Runner::None, "only one task runs at a time");
                if matches!(action, TaskKind::Install { .. }) {
                    self.started_in.extend(self.phase());
                }
                self.step(Event::TimePasses(SignedDuration::from_secs(1)));
                let (transaction, phase) = self
                    .transaction
                    .as_ref()
                    .map(|t| (t.id.clone(), t.phase()))
                    .unzip();
                self.task = Some(HostTask {
                    at: self.now,
                    boot: boot(self.boot),
                    uptime: self.uptime,
                    transaction,
                    phase,
                    phase_since: Some(at(0)),
                    rollback_optional: BTreeSet::new(),
                    rules: HostRules::default(),
                    progress_timeout,
                    action,
                });
                if !dies {
                    self.runner = Runner::Spawned;
                }
            }
            Some(other) => panic!("{other:?}"),
        }
        if let (Some(report), Some(phase), false) = (report, self.phase(), dies) {
            self.reported = Some((phase, report));
        }
    }

    fn runner(&mut self) {
        let Some(task) = &self.task else { return };
        let task_log = |result| {
            Some(TaskLog {
                task: task.at,
                transaction: None,
                result,
            })
        };
        match self.runner {
            Runner::None => {}
            _ if self.stuck => {}
            Runner::Spawned if self.journal.as_ref().is_some_and(|j| j.task == task.at) => {
                self.runner = Runner::None;
            }
            Runner::Spawned => {
                self.journal = task_log(None);
                self.runner = Runner::Started;
                if let TaskKind::Install { items, .. } = &task.action {
                    self.started.push(items.part_kind());
                }
            }
            Runner::Started => {
                let found = match &task.action {
                    TaskKind::Reboot { .. } => return self.power_cut(),
                    TaskKind::Download { .. } => TaskOutput::Downloaded {
                        reboot: None,
                        left_out: vec![],
                        message: None,
                        drain_first: false,
                    },
                    TaskKind::Install { items, .. } => {
                        self.ended.push(items.part_kind());
                        TaskOutput::RebootChecked {
                            reboot: RebootNeed::default(),
                        }
                    }
                    _ => TaskOutput::Nothing {},
                };
                self.journal = task_log(Some(TaskResult::Done(found)));
                self.runner = Runner::None;
            }
        }
    }

    fn kill_runner(&mut self) {
        if self.runner == Runner::Started
            && let TaskKind::Install { items, .. } = &self.task.as_ref().unwrap().action
        {
            self.died = Some(items.part_kind());
        }
        self.runner = Runner::None;
        self.stuck = false;
    }

    fn power_cut(&mut self) {
        self.kill_runner();
        self.boot += 1;
        self.uptime = SignedDuration::from_secs(10);
    }

    fn controller(&mut self) {
        let (Some(transaction), Some((phase, report))) = (&mut self.transaction, &self.reported)
        else {
            return;
        };
        if *phase != transaction.phase() {
            return;
        }
        self.seen.push((*phase, report.outcome));
        let to = match (phase, report.outcome) {
            (_, Outcome::Running) => return,
            (Phase::Downloading, Outcome::Done) => Phase::Installing,
            (Phase::Installing, Outcome::Done) if self.reboots => Phase::Rebooting,
            (Phase::Installing | Phase::Rebooting, _) => Phase::Verifying,
            (Phase::Downloading | Phase::Verifying, _) => Phase::Finalizing,
            _ => {
                self.transaction = None;
                return;
            }
        };
        if matches!(to, Phase::Installing | Phase::Rebooting) {
            transaction.periods = vec![Period {
                boot_id: Some(boot(self.boot)),
                booted: to == Phase::Rebooting,
                ..period(Change::Install)
            }];
        }
        transaction.step = step_of(to);
        transaction.since = Time(self.now);
        transaction.deadline = Some(Time(self.now + TIMEOUT));
    }

    fn step(&mut self, step: Event) {
        match step {
            Event::Agent => self.agent(false),
            Event::AgentDies => self.agent(true),
            Event::Runner => self.runner(),
            Event::RunnerDies => self.kill_runner(),
            Event::RunnerHangs => {
                let installs = matches!(
                    &self.task,
                    Some(HostTask {
                        action: TaskKind::Install { .. },
                        ..
                    })
                );
                self.stuck |= self.runner == Runner::Started && installs;
            }
            Event::PowerCut => self.power_cut(),
            Event::Controller => self.controller(),
            Event::TimePasses(time) => {
                self.now += time;
                self.uptime += time;
            }
            Event::ClockJumps(by) => self.now += by,
        }
    }

    fn saw(&self, phase: Phase, outcome: Outcome) -> bool {
        self.seen.contains(&(phase, outcome))
    }
}

fn steps() -> impl Strategy<Value = Vec<Event>> {
    let step = prop_oneof![
        8 => Just(Event::Agent),
        2 => Just(Event::AgentDies),
        8 => Just(Event::Runner),
        1 => Just(Event::RunnerDies),
        1 => Just(Event::RunnerHangs),
        1 => Just(Event::PowerCut),
        5 => Just(Event::Controller),
        1 => (1..100_i64).prop_map(|minutes| Event::TimePasses(SignedDuration::from_mins(minutes))),
        1 => (-10_000_000..10_000_000_i64).prop_map(|millis| Event::ClockJumps(SignedDuration::from_millis(millis))),
    ];
    proptest::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn crashes_are_always_reported_and_never_repeat_an_installation(steps in steps(), reboots: bool) {
        let mut world = World::new(reboots);
        for step in steps {
            world.step(step);
        }
        for _ in 0..40 {
            for step in [Event::Agent, Event::Runner, Event::Agent, Event::Runner, Event::Agent, Event::Controller, Event::TimePasses(SignedDuration::from_mins(11))] {
                world.step(step);
            }
        }
        for part in [Part::Patches, Part::Packages] {
            prop_assert!(world.started.iter().filter(|p| **p == part).count() <= 1, "{world:#?}");
        }
        prop_assert!(world.started_in.iter().all(|phase| *phase == Phase::Installing), "{world:#?}");
        prop_assert_eq!(world.died.is_some(), world.saw(Phase::Installing, Outcome::Crashed), "{:#?}", world);
        if world.saw(Phase::Installing, Outcome::Done) {
            prop_assert_eq!(&world.ended, &vec![Part::Patches, Part::Packages], "{:#?}", world);
        }
        if world.saw(Phase::Rebooting, Outcome::Done) {
            prop_assert!(world.boot > 1, "{world:#?}");
        }
        prop_assert!(world.transaction.is_none(), "{world:#?}");
    }
}

/// The test inputs for a decision of the update agent about one task in one phase.
struct Scenario {
    transaction: UpdateTransaction,
    /// The download request of the node in the test scenario. If set, the update agent sees this
    /// request instead of the transaction.
    download: Option<DownloadRequest>,
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    unit: TaskUnitState,
    last_progress: Option<SignedDuration>,
    damaged: bool,
    boot: u32,
    rules: HostRules,
    vip_location: VipLocation,
    vip_released: bool,
    stopped_services: Vec<String>,
    listing_stale: bool,
    skipped: Vec<PackageId>,
    gate: Option<(HostTask, TaskLog)>,
    check_unit: TaskUnitState,
    trial_boot: Option<TrialBootState>,
}

impl Scenario {
    fn of(phase: Phase) -> Self {
        Self {
            transaction: transaction(phase),
            download: None,
            task: None,
            journal: None,
            unit: TaskUnitState::Inactive,
            last_progress: None,
            damaged: false,
            boot: 1,
            rules: HostRules::default(),
            vip_location: VipLocation::None,
            vip_released: false,
            stopped_services: vec![],
            listing_stale: false,
            skipped: vec![],
            gate: None,
            check_unit: TaskUnitState::Inactive,
            trial_boot: None,
        }
    }

    fn task(mut self, action: TaskKind) -> Self {
        let transaction = Some(self.transaction.id.clone());
        let phase = Some(self.transaction.phase());
        self.task = Some(HostTask {
            at: at(1),
            boot: boot(1),
            uptime: uptime(1),
            transaction,
            phase,
            phase_since: Some(at(0)),
            rollback_optional: BTreeSet::new(),
            rules: HostRules::default(),
            progress_timeout: Some(TIMEOUT),
            action,
        });
        self
    }

    fn ended(mut self, result: Option<TaskResult>) -> Self {
        self.journal = Some(TaskLog {
            task: at(1),
            transaction: None,
            result,
        });
        self
    }

    fn update(&self) -> TaskUnitSnapshot<'_> {
        let (task, journal) = (self.task.as_ref(), self.journal.as_ref());
        TaskUnitSnapshot {
            task,
            journal,
            unit: self.unit,
            last_progress: self.last_progress,
            damaged: self.damaged,
        }
    }

    fn next(&self, minutes: i64) -> AgentStep {
        let (boot, id) = (boot(self.boot), self.transaction.id.clone());
        let gate = self.gate.as_ref();
        next(&Observed {
            now: at(minutes),
            uptime: uptime(minutes),
            boot: &boot,
            transaction: self.download.is_none().then_some(&self.transaction),
            download: self.download.as_ref(),
            rules: &self.rules,
            update: self.update(),
            check: TaskUnitSnapshot {
                task: gate.map(|(o, _)| o),
                journal: gate.map(|(_, j)| j),
                unit: self.check_unit,
                last_progress: None,
                damaged: false,
            },
            services_recorded_for: Some(&id),
            vip_location: self.vip_location,
            vip_released: self.vip_released,
            stopped_services: &self.stopped_services,
            listing_stale: self.listing_stale,
            skipped: &self.skipped,
            trial_boot: self.trial_boot,
            holds_kernel: self.trial_boot.is_some(),
        })
    }

    fn reported(&self, minutes: i64) -> (Outcome, String) {
        let report = self.next(minutes).report.unwrap();
        (report.outcome, report.message.unwrap_or_default())
    }
}

fn install() -> TaskKind {
    TaskKind::Install {
        items: InstallItems::Packages(
            transaction(Phase::Installing)
                .packages
                .into_iter()
                .collect(),
        ),
    }
}

#[test]
fn a_hung_installation_is_stopped_and_reported_as_a_crash() {
    let mut scenario = Scenario {
        unit: TaskUnitState::Running,
        last_progress: Some(uptime(20)),
        ..Scenario::of(Phase::Installing).task(install()).ended(None)
    };
    let running = scenario.next(50);
    assert_eq!(
        (
            running.action,
            running.report.as_ref().map(|s| (s.outcome, s.at))
        ),
        (None, Some((Outcome::Running, at(20))))
    );
    assert_eq!(
        scenario.next(51).action,
        Some(HostAction::Stop(TaskUnit::Update))
    );
    // The hung task is also stopped if the controller has already marked the update as broken.
    scenario.transaction = broken_transaction();
    assert_eq!(
        scenario.next(51).action,
        Some(HostAction::Stop(TaskUnit::Update))
    );
    scenario.transaction = transaction(Phase::Installing);
    scenario.unit = TaskUnitState::Inactive;
    assert_eq!(scenario.reported(52).0, Outcome::Crashed);
    insta::assert_snapshot!(scenario.reported(52).1, @"the installation was interrupted or stopped making progress");
    scenario.boot = 2;
    assert_eq!(scenario.reported(52).0, Outcome::Crashed);
    insta::assert_snapshot!(scenario.reported(52).1, @"the host rebooted during the installation");
}

#[test]
fn k3s_is_installed_last_and_a_failed_k3s_update_counts_as_a_crash() {
    let mut scenario = Scenario::of(Phase::Installing).task(install());
    let k3s: PackageId = "k3s=1.37.3+k3s1".parse().unwrap();
    let update = K3sUpdate::of_package(&k3s).unwrap();
    let renewal = "k3s-certificates=2027.03.01".parse().unwrap();
    scenario.transaction.packages.splice(0..0, [k3s, renewal]);
    let reboot = RebootNeed::default();
    let scenario = scenario.ended(Some(TaskResult::Done(TaskOutput::RebootChecked { reboot })));
    let Some(HostAction::StartTask { action, .. }) = scenario.next(2).action else {
        panic!("{:?}", scenario.next(2))
    };
    let items = InstallItems::K3s(update.clone());
    assert!(matches!(&action, TaskKind::Install { items: i, .. } if *i == items));
    let started = Scenario {
        transaction: scenario.transaction.clone(),
        ..Scenario::of(Phase::Installing).task(action)
    };
    let failed = started.ended(Some(TaskResult::failed("the update was rolled back")));
    assert_eq!(
        failed.reported(3),
        (Outcome::Crashed, "the update was rolled back".into())
    );
    assert_eq!(failed.next(3).report.unwrap().part, Some(Part::K3s));
    // An interrupted k3s update is resumed.
    let mut died = failed.ended(None);
    died.transaction.step = Step::Verifying;
    let Some(HostAction::StartTask { action, .. }) = died.next(4).action else {
        panic!("{:?}", died.next(4))
    };
    assert_eq!(
        action,
        TaskKind::Recover {
            interrupted: None,
            k3s: Some(update)
        }
    );
}

#[test]
fn a_waiting_installation_is_not_reported_as_started() {
    let mut scenario = Scenario {
        unit: TaskUnitState::Running,
        ..Scenario::of(Phase::Installing).task(TaskKind::Recover {
            interrupted: None,
            k3s: None,
        })
    };
    scenario.task.as_mut().unwrap().transaction = None;
    let part = |scenario: &Scenario| scenario.next(2).report.and_then(|report| report.part);
    assert_eq!(
        (scenario.reported(2).0, part(&scenario)),
        (Outcome::Running, None)
    );
    scenario.unit = TaskUnitState::Inactive;
    assert_eq!(part(&scenario), Some(Part::Patches));
    // The installation has also not started if the API was unreachable for the final confirmation.
    let report = scenario.next(2).report.unwrap();
    assert_eq!(
        report.clone().postponed(),
        ProgressReport {
            part: None,
            ..report
        }
    );
}

#[test]
fn reports_start_failures_and_installation_errors() {
    let mut scenario = Scenario {
        unit: TaskUnitState::Failed,
        ..Scenario::of(Phase::Installing).task(install())
    };
    let failed = scenario.next(2).report.unwrap();
    assert_eq!(
        (failed.outcome, failed.part, failed.cause),
        (Outcome::Failed, None, Some(FailureCause::HostProblem)),
        "the installation has not started"
    );
    scenario.unit = TaskUnitState::Inactive;
    assert!(
        matches!(
            scenario.next(2).action,
            Some(HostAction::StartTask {
                action: TaskKind::Install { .. },
                ..
            })
        ),
        "killed before it was started"
    );
    let scenario = scenario.ended(Some(TaskResult::failed("postinst")));
    assert_eq!(scenario.reported(2), (Outcome::Failed, "postinst".into()));

    for cause in [None, Some(FailureCause::Locked)] {
        let reason = "No space left on device".into();
        let result = Some(TaskResult::Failed { reason, cause });
        let scenario = Scenario::of(Phase::Installing)
            .task(install())
            .ended(result);
        assert_eq!(scenario.next(2).report.unwrap().cause, cause);
    }
}

#[test]
fn an_interrupted_download_is_restarted() {
    let download = TaskKind::Download {
        packages: transaction(Phase::Downloading)
            .packages
            .into_iter()
            .collect(),
    };
    for (boot, unit) in [(2, TaskUnitState::Inactive), (1, TaskUnitState::Failed)] {
        let scenario = Scenario {
            unit,
            boot,
            ..Scenario::of(Phase::Downloading)
                .task(download.clone())
                .ended(None)
        };
        let restart = Some(HostAction::StartTask {
            unit: TaskUnit::Update,
            action: download.clone(),
            progress_timeout: None,
        });
        assert_eq!(
            (scenario.next(2).action, scenario.reported(2).0),
            (restart, Outcome::Running)
        );
    }
}

#[test]
fn damaged_task_files_do_not_repeat_the_installation() {
    let mut scenario = Scenario {
        damaged: true,
        ..Scenario::of(Phase::Installing)
    };
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Failed)
    );
    let cause = scenario.next(1).report.unwrap().cause;
    assert_eq!(cause, Some(FailureCause::HostProblem));
    (scenario.unit, scenario.last_progress) = (TaskUnitState::Running, Some(uptime(1)));
    let running = scenario.next(20);
    assert_eq!(
        (running.action, running.report.map(|s| (s.outcome, s.at))),
        (None, Some((Outcome::Running, at(1))))
    );
    // The damaged task does not block the next task once the unit has exited.
    scenario.transaction.step = Step::Downloading;
    assert_eq!(
        (scenario.next(20).action, scenario.reported(20).0),
        (None, Outcome::Running)
    );
    scenario.unit = TaskUnitState::Inactive;
    assert!(matches!(
        scenario.next(20).action,
        Some(HostAction::StartTask {
            action: TaskKind::Download { .. },
            ..
        })
    ));
}

#[test]
fn a_persistent_host_error_fails_the_phase_after_a_timeout() {
    let reported = |seconds| report_stuck("no space left", Duration::from_secs(seconds), at(1));
    assert_eq!(
        (
            reported(0).outcome,
            reported(179).outcome,
            reported(180).outcome
        ),
        (Outcome::Running, Outcome::Running, Outcome::Failed)
    );
    assert_eq!(reported(180).message.as_deref(), Some("no space left"));
}

#[test]
fn a_refused_installation_is_skipped_without_failing_the_update() {
    let refused = || Some(TaskResult::Refused("it would also remove bash".into()));
    let scenario = Scenario::of(Phase::Installing)
        .task(install())
        .ended(refused());
    assert_eq!(
        scenario.reported(2),
        (Outcome::Done, "it would also remove bash".into())
    );
    let refused_in = |scenario: &Scenario| refused_part(&scenario.transaction, &scenario.update());
    assert_eq!(refused_in(&scenario), Some(Part::Packages));
    assert_eq!(
        refused_in(
            &Scenario::of(Phase::Installing)
                .task(install())
                .ended(Some(TaskResult::failed("no")))
        ),
        None
    );
    // The packages are still installed after the live patches were refused.
    let patches = TaskKind::Install {
        items: InstallItems::Patches(transaction(Phase::Installing).patches.into_iter().collect()),
    };
    let scenario = Scenario::of(Phase::Installing)
        .task(patches)
        .ended(refused());
    assert!(matches!(
        scenario.next(2).action,
        Some(HostAction::StartTask {
            action: TaskKind::Install {
                items: InstallItems::Packages(_),
                ..
            },
            ..
        })
    ));
    assert_eq!(refused_in(&scenario), Some(Part::Patches));
    let scenario = Scenario {
        transaction: UpdateTransaction {
            packages: vec![],
            ..transaction(Phase::Installing)
        },
        ..scenario
    };
    assert_eq!(
        (scenario.next(2).action, scenario.reported(2)),
        (None, (Outcome::Done, "it would also remove bash".into()))
    );
}

#[test]
fn the_reboot_is_retried_if_the_host_stays_up() {
    let mut scenario = Scenario::of(Phase::Rebooting)
        .task(install())
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    let expected = Some(HostAction::StartTask {
        unit: TaskUnit::Update,
        action: TaskKind::Reboot {
            command: None,
            target: BootTarget::Default,
            keeps_pods: false,
        },
        progress_timeout: None,
    });
    assert_eq!(scenario.next(2).action, expected);
    assert!(expected.as_ref().is_some_and(HostAction::disturbs_host));
    scenario = Scenario::of(Phase::Rebooting)
        .task(TaskKind::Reboot {
            command: None,
            target: BootTarget::Default,
            keeps_pods: false,
        })
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(scenario.next(2).action, None);
    assert_eq!(scenario.next(4).action, expected);
    scenario.boot = 2;
    assert_eq!(scenario.reported(4).0, Outcome::Done);
    // A reboot from any other cause also counts.
    scenario = Scenario {
        boot: 2,
        ..Scenario::of(Phase::Rebooting)
    };
    assert_eq!(scenario.reported(4).0, Outcome::Done);
}

#[test]
fn waits_for_a_scheduled_reboot_without_rerunning_the_command() {
    let command: HostCommand = "in-five-minutes".parse().unwrap();
    let action = || TaskKind::Reboot {
        command: Some(command.clone()),
        target: BootTarget::Default,
        keeps_pods: false,
    };
    let mut scenario = Scenario::of(Phase::Rebooting)
        .task(action())
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(
        (scenario.next(20).action, scenario.reported(20).0),
        (None, Outcome::Running)
    );
    for verifying in [transaction(Phase::Verifying), broken_transaction()] {
        scenario.transaction = verifying;
        assert_eq!(
            scenario.reported(60),
            (Outcome::Running, "waiting for a pending reboot".into())
        );
        assert_eq!(scenario.reported(61).0, Outcome::Done);
    }
    scenario.boot = 2;
    assert_eq!(scenario.reported(20), (Outcome::Done, String::new()));
    // A failed reboot command is reported with the error and retried.
    let mut scenario = Scenario::of(Phase::Rebooting)
        .task(action())
        .ended(Some(TaskResult::failed("shutdown ended with 1: no")));
    assert_eq!(scenario.reported(2).0, Outcome::Running);
    insta::assert_snapshot!(scenario.reported(2).1, @"the reboot request failed, will retry: shutdown ended with 1: no");
    scenario.rules.reboot_command = Some(command.clone());
    assert!(matches!(
        scenario.next(4).action,
        Some(HostAction::StartTask {
            action: TaskKind::Reboot {
                command: Some(_),
                ..
            },
            ..
        })
    ));
    scenario.transaction.step = Step::Verifying;
    assert_eq!(scenario.reported(4).0, Outcome::Done);
    insta::assert_snapshot!(scenario.reported(4).1, @"the host did not reboot: shutdown ended with 1: no");
}

#[test]
fn a_replacement_host_does_not_install_the_update_of_the_old_host() {
    let mut scenario = Scenario {
        boot: 2,
        ..Scenario::of(Phase::Installing)
    };
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Failed)
    );
    // The original host continues if the host was rebooted after the download.
    let downloaded = || TaskKind::Download {
        packages: transaction(Phase::Installing)
            .packages
            .into_iter()
            .collect(),
    };
    scenario = Scenario {
        boot: 2,
        ..Scenario::of(Phase::Installing).task(downloaded())
    };
    assert!(matches!(
        scenario.next(1).action,
        Some(HostAction::StartTask {
            action: TaskKind::Install { .. },
            ..
        })
    ));
}

#[test]
fn runs_the_pre_drain_and_post_update_commands() {
    let (before, after): (HostCommand, HostCommand) =
        ("noout".parse().unwrap(), "no-noout".parse().unwrap());
    for (phase, command) in [
        (Phase::PreparingDrain, &before),
        (Phase::Recovering, &after),
    ] {
        let mut scenario = Scenario::of(phase);
        assert_eq!(
            scenario.reported(1).0,
            Outcome::Done,
            "{phase} without a command"
        );
        scenario.rules.pre_drain_command = Some(before.clone());
        scenario.rules.post_update_command = Some(after.clone());
        let command = command.clone();
        assert_eq!(
            scenario.next(1).action,
            Some(HostAction::StartTask {
                unit: TaskUnit::Check,
                action: TaskKind::Gate { command },
                progress_timeout: None
            })
        );
        assert_eq!(scenario.reported(1).0, Outcome::Running);
    }
}

#[test]
fn verification_requires_running_services_and_a_passing_health_check() {
    let mut scenario = Scenario {
        stopped_services: vec!["ssh.service (failed)".into()],
        ..Scenario::of(Phase::Verifying)
    };
    assert_eq!(scenario.reported(1).0, Outcome::Running);
    insta::assert_snapshot!(scenario.reported(1).1, @"waiting for these services to start again after the update: ssh.service (failed)");
    scenario.stopped_services.clear();
    assert_eq!(scenario.reported(1).0, Outcome::Done);
    let command: HostCommand = "gate".parse().unwrap();
    scenario.rules.health_check_command = Some(command.clone());
    let action = TaskKind::Gate { command };
    assert_eq!(
        scenario.next(1).action,
        Some(HostAction::StartTask {
            unit: TaskUnit::Check,
            action: action.clone(),
            progress_timeout: None
        })
    );
    let (transaction, phase) = (
        Some(scenario.transaction.id.clone()),
        Some(Phase::Verifying),
    );
    let task = HostTask {
        at: at(1),
        boot: boot(1),
        uptime: uptime(1),
        transaction,
        phase,
        phase_since: Some(at(0)),
        rollback_optional: BTreeSet::new(),
        rules: HostRules::default(),
        progress_timeout: None,
        action,
    };
    let closed = TaskLog {
        task: at(1),
        transaction: None,
        result: Some(TaskResult::failed("no")),
    };
    scenario.gate = Some((task.clone(), closed));
    assert_eq!(scenario.reported(1).0, Outcome::Running);
    insta::assert_snapshot!(scenario.reported(1).1, @"waiting for healthCheckCommand to succeed: no");
    assert!(
        scenario.next(2).action.is_some(),
        "the health check is retried"
    );
    scenario.gate = Some((
        task,
        TaskLog {
            task: at(1),
            transaction: None,
            result: Some(TaskResult::Done(TaskOutput::Nothing {})),
        },
    ));
    scenario.transaction.since = Time(at(500));
    assert!(
        scenario.next(2).action.is_some(),
        "a health check from before a rollback does not count"
    );
    scenario.gate.as_mut().unwrap().0.phase_since = Some(at(500));
    assert_eq!(
        scenario.reported(2).0,
        Outcome::Done,
        "the result counts even if the controller's clock is ahead"
    );
    scenario.transaction = broken_transaction();
    assert!(
        scenario.next(2).action.is_some(),
        "a health check from another step does not count"
    );
    scenario.transaction = self::transaction(Phase::Verifying);
    (scenario.transaction.since, scenario.boot) = (Time(at(500)), 2);
    assert!(
        scenario.next(2).action.is_some(),
        "a health check from before the reboot does not count"
    );
}

#[test]
fn an_update_finishes_only_after_the_listing_is_refreshed() {
    let mut scenario = Scenario {
        listing_stale: true,
        ..Scenario::of(Phase::Finalizing)
            .task(install())
            .ended(Some(TaskResult::Done(TaskOutput::Nothing {})))
    };
    scenario.transaction.periods.clear();
    assert_eq!(
        scenario.reported(2).0,
        Outcome::Done,
        "nothing was installed"
    );
    scenario.transaction.periods.push(period(Change::Install));
    assert_eq!(
        (scenario.next(2).action, scenario.reported(2)),
        (
            None,
            (Outcome::Running, "checking for remaining updates".into())
        )
    );
    scenario.listing_stale = false;
    assert_eq!(scenario.reported(2).0, Outcome::Done);
}

#[test]
fn releases_the_vip_and_rejoins_vrrp() {
    let mut scenario = Scenario {
        vip_location: VipLocation::Here,
        ..Scenario::of(Phase::ReleasingVip)
    };
    assert_eq!(scenario.next(1).action, Some(HostAction::ReleaseVip));
    (scenario.vip_location, scenario.vip_released) = (VipLocation::Lost, true);
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Running)
    );
    scenario.vip_location = VipLocation::Elsewhere;
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Done)
    );
    for phase in Phase::ALL {
        scenario.transaction.step = step_of(*phase);
        let stays = matches!(
            phase,
            Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
                | Phase::Installing
                | Phase::RollingBack
                | Phase::Rebooting
        );
        assert_eq!(
            scenario.next(1).action == Some(HostAction::RejoinVrrp),
            !stays,
            "{phase}"
        );
    }
}

#[test]
fn repairs_partially_installed_packages_before_verification_succeeds() {
    let scenario = Scenario::of(Phase::Verifying).task(install()).ended(None);
    assert!(matches!(
        scenario.next(2).action,
        Some(HostAction::StartTask {
            action: TaskKind::Recover { .. },
            ..
        })
    ));
    let recover = || {
        Scenario {
            transaction: broken_transaction(),
            ..Scenario::of(Phase::Verifying)
        }
        .task(TaskKind::Recover {
            interrupted: None,
            k3s: None,
        })
    };
    let died = recover().ended(None);
    assert_eq!(
        (died.next(60).action, died.reported(60)),
        (
            None,
            (
                Outcome::Done,
                "cannot repair the interrupted installation".into()
            )
        ),
        "the repair is attempted only once"
    );
    let failed = recover().ended(Some(TaskResult::failed("no space")));
    assert_eq!(failed.reported(5), (Outcome::Done, "no space".into()));
    let repaired = recover().ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(repaired.reported(2), (Outcome::Done, String::new()));
    // The update listing predates the repair.
    assert_eq!(listing_outdated_at(&repaired.update()), Some(at(1)));
    assert_eq!(
        listing_outdated_at(
            &Scenario {
                unit: TaskUnitState::Running,
                ..repaired
            }
            .update()
        ),
        None
    );
}

#[test]
fn a_sole_server_keeps_the_vip_and_runs_the_pre_drain_command() {
    let mut scenario = Scenario {
        vip_location: VipLocation::Here,
        ..Scenario::of(Phase::PreparingDrain)
    };
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Done)
    );
    scenario.rules.pre_drain_command = Some("noout".parse().unwrap());
    assert!(matches!(
        scenario.next(1).action,
        Some(HostAction::StartTask {
            action: TaskKind::Gate { .. },
            ..
        })
    ));
    // Releasing the VIP runs no command.
    (scenario.transaction.step, scenario.vip_location) =
        (Step::ReleasingVip, VipLocation::Elsewhere);
    assert_eq!(
        (scenario.next(1).action, scenario.reported(1).0),
        (None, Outcome::Done)
    );
}

#[test]
fn a_refused_reboot_fails_at_once_and_is_not_awaited() {
    let mut scenario = Scenario::of(Phase::Rebooting)
        .task(TaskKind::Reboot {
            command: None,
            target: BootTarget::Default,
            keeps_pods: false,
        })
        .ended(Some(TaskResult::Refused("no initrd".into())));
    for minutes in [1, 20] {
        let (outcome, message) = scenario.reported(minutes);
        assert_eq!(
            (scenario.next(minutes).action, outcome),
            (None, Outcome::Failed)
        );
        assert!(message.contains("no initrd"), "{message}");
    }
    scenario.transaction.step = Step::Verifying;
    let (outcome, message) = scenario.reported(1);
    assert_eq!(outcome, Outcome::Done);
    assert!(message.contains("no initrd"), "{message}");
}

fn download_request() -> DownloadRequest {
    DownloadRequest {
        id: "fedcba9876543210".parse().unwrap(),
        packages: transaction(Phase::Checking).packages,
        since: Time(at(0)),
    }
}

fn download_task() -> TaskKind {
    TaskKind::Download {
        packages: download_request().packages.into_iter().collect(),
    }
}

fn start_download() -> HostAction {
    HostAction::StartTask {
        unit: TaskUnit::Update,
        action: download_task(),
        progress_timeout: None,
    }
}

/// Returns a test scenario in which the node has a download request, and the update agent has
/// already written the download task.
fn downloading_ahead(unit: TaskUnitState) -> Scenario {
    let mut scenario = Scenario::of(Phase::Checking).task(download_task());
    let task = scenario.task.as_mut().unwrap();
    (task.transaction, task.phase) = (Some(download_request().id), None);
    (scenario.download, scenario.unit) = (Some(download_request()), unit);
    scenario
}

fn download_step(scenario: &Scenario) -> (Option<HostAction>, Outcome) {
    let step = scenario.next(2);
    assert_eq!(step.report, None);
    let progress = download_progress(scenario.download.as_ref().unwrap(), &scenario.update());
    (step.action, progress.outcome)
}

#[test]
fn the_task_files_alone_determine_the_state_of_a_download() {
    use TaskUnitState::{Failed, Inactive, Running};

    let start = (Some(start_download()), Outcome::Running);
    let mut new = downloading_ahead(Inactive);
    assert_eq!(download_step(&new), start, "the unit was never started");
    new.task = None;
    assert_eq!(download_step(&new), start);
    assert_eq!(
        download_step(&downloading_ahead(Running).ended(None)),
        (None, Outcome::Running),
        "a restarted agent follows the running download"
    );
    assert_eq!(
        download_step(&downloading_ahead(Failed).ended(None)),
        start,
        "an interrupted download starts again"
    );
    assert_eq!(
        download_step(&downloading_ahead(Failed)),
        (None, Outcome::Failed)
    );

    let failed = downloading_ahead(Inactive).ended(Some(TaskResult::failed("no space")));
    assert_eq!(download_step(&failed), (None, Outcome::Failed));
    let progress = download_progress(&download_request(), &failed.update());
    assert_eq!(progress.message.as_deref(), Some("no space"));

    let skipped: Vec<PackageId> = vec!["vim=9".parse().unwrap()];
    let mut done =
        downloading_ahead(Inactive).ended(Some(TaskResult::Done(TaskOutput::Downloaded {
            reboot: None,
            left_out: skipped.clone(),
            message: Some("not found".into()),
            drain_first: false,
        })));
    assert_eq!(download_step(&done), (None, Outcome::Done));
    let progress = download_progress(&download_request(), &done.update());
    assert_eq!(progress.skipped_packages, skipped);
    assert_eq!(progress.message.as_deref(), Some("not found"));
    assert!(listing_outdated_at(&done.update()).is_some());
    done.download.as_mut().unwrap().id = "0000000000000001".parse().unwrap();
    assert_eq!(download_step(&done), start, "the request is new");
    (done.download, done.transaction.step) = (None, Step::Downloading);
    assert_eq!(
        done.next(2).action,
        Some(start_download()),
        "the transaction verifies the cache"
    );
}

#[test]
fn a_download_waits_for_a_check_and_for_an_installation() {
    let mut scenario = Scenario {
        download: Some(download_request()),
        unit: TaskUnitState::Running,
        ..Scenario::of(Phase::Installing).task(install()).ended(None)
    };
    assert_eq!(download_step(&scenario), (None, Outcome::Running));
    assert_eq!(
        scenario.next(40).action,
        Some(HostAction::Stop(TaskUnit::Update))
    );
    (scenario.unit, scenario.check_unit) = (TaskUnitState::Inactive, TaskUnitState::Running);
    assert_eq!(download_step(&scenario), (None, Outcome::Running));
    scenario.check_unit = TaskUnitState::Inactive;
    assert_eq!(scenario.next(2).action, Some(start_download()));
}

#[test]
fn a_download_with_another_id_is_stopped() {
    let stop = Some(HostAction::Stop(TaskUnit::Update));
    let mut scenario = downloading_ahead(TaskUnitState::Running).ended(None);
    scenario.download.as_mut().unwrap().id = "0000000000000001".parse().unwrap();
    assert_eq!(scenario.next(2).action, stop);
    scenario.download = None;
    assert_eq!(scenario.next(2).action, stop, "a transaction has started");
    let mut world = World::new(false);
    (world.transaction, world.task) = (None, scenario.task);
    world.runner = Runner::Started;
    assert_eq!(world.next().action, stop, "the request was withdrawn");
}

fn plain_reboot() -> TaskKind {
    TaskKind::Reboot {
        command: None,
        target: BootTarget::Default,
        keeps_pods: false,
    }
}

#[test]
fn an_inhibited_reboot_is_neither_repeated_nor_awaited() {
    for (phase, outcome) in [
        (Phase::Rebooting, Outcome::Failed),
        (Phase::Verifying, Outcome::Done),
    ] {
        let output = TaskOutput::RebootInhibited {
            reason: "backup".into(),
        };
        let scenario = Scenario::of(phase)
            .task(plain_reboot())
            .ended(Some(TaskResult::Done(output)));

        let step = scenario.next(15);
        assert_eq!((step.action, step.report.unwrap().outcome), (None, outcome));
        assert_eq!(inhibited_reboot(&scenario.update()).unwrap(), "backup");
    }
}

#[test]
fn host_errors_are_expected_only_after_the_reboot_request() {
    for (phase, task, expected) in [
        (Phase::Rebooting, plain_reboot(), Some(Outcome::Running)),
        (Phase::Rebooting, download_task(), None),
        (Phase::Verifying, plain_reboot(), None),
    ] {
        let scenario = Scenario::of(phase).task(task);
        let report = report_shutdown(&scenario.transaction, &scenario.task.unwrap(), at(9));
        assert_eq!(report.map(|report| report.outcome), expected);
    }
}

#[test]
fn a_package_that_the_download_skipped_is_not_installed() {
    let mut scenario = Scenario::of(Phase::Installing);
    scenario.skipped = vec!["gone=2".parse().unwrap()];
    scenario.transaction.patches.clear();
    scenario
        .transaction
        .packages
        .extend(scenario.skipped.clone());

    let next = scenario.next(1).action;
    assert!(matches!(next, Some(HostAction::StartTask { action, .. }) if action == install()));
}
