use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use updates::api::{RebootNeed, Reboots};
use updates::{HostCommand, PackageName};

use super::*;

const PATIENCE: SignedDuration = SignedDuration::from_mins(30);

fn at(minutes: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_mins(1_000_000 + minutes)
}

/// The same by the clock that nobody sets.
fn uptime(minutes: i64) -> SignedDuration {
    SignedDuration::from_mins(1_000 + minutes)
}

fn boot(number: u32) -> BootId {
    format!("00000000-0000-0000-0000-{number:012}")
        .parse()
        .unwrap()
}

fn transaction(phase: Phase) -> UpdateTransaction {
    UpdateTransaction {
        id: "0123456789abcdef".parse().unwrap(),
        packages: vec!["bash=5".parse().unwrap(), "vim=9".parse().unwrap()],
        patches: vec!["1-2-r3".parse().unwrap()],
        plan: None,
        request: None,
        reboot: Reboots::WhenNeeded,
        drain_first: false,
        started_at: Time(at(0)),
        boot_id: Some(boot(1)),
        phase,
        since: Time(at(0)),
        deadline: Some(Time(at(0) + PATIENCE)),
        host_modified: false,
        rebooted: false,
        rolled_back: false,
        overwritten_metadata: Vec::new(),
        remaining_pods: None,
        failure: None,
    }
}

/// How far the program is that carries out an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    None,
    Started,
    Begun,
}

/// A host with its agent, and a controller that does as docs/development/updates.md says.
#[derive(Debug)]
struct World {
    now: Timestamp,
    uptime: SignedDuration,
    boot: u32,
    transaction: Option<UpdateTransaction>,
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    program: Program,
    /// It does nothing any more.
    stuck: bool,
    services_noted_for: bool,
    reboots: bool,
    rules: HostRules,
    said: Option<(Phase, ProgressReport)>,
    // what happened
    begun: Vec<Part>,
    begun_in: Vec<Phase>,
    ended: Vec<Part>,
    died: Option<Part>,
    seen: Vec<(Phase, Outcome)>,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The agent looks and acts.
    Agent,
    /// The agent is killed between writing an order down and starting it.
    AgentDies,
    /// The program goes on.
    Program,
    ProgramDies,
    ProgramHangs,
    PowerCut,
    Controller,
    Passes(SignedDuration),
    /// The clock is set, on or back.
    IsSet(SignedDuration),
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
            program: Program::None,
            stuck: false,
            services_noted_for: false,
            reboots,
            rules: HostRules::default(),
            said: None,
            begun: vec![],
            begun_in: vec![],
            ended: vec![],
            died: None,
            seen: vec![],
        }
    }

    fn next(&self) -> AgentStep {
        let unit = if self.program == Program::None {
            TaskUnitState::Gone
        } else {
            TaskUnitState::Runs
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
                sign: None,
                damaged: false,
            },
            look: TaskUnitSnapshot {
                task: None,
                journal: None,
                unit: TaskUnitState::Gone,
                sign: None,
                damaged: false,
            },
            services_noted_for: self.services_noted_for.then_some(&id),
            floating: FloatingAddress::None,
            vip_released: false,
            stopped_services: &[],
            listing_stale: false,
        })
    }

    fn phase(&self) -> Option<Phase> {
        self.transaction.as_ref().map(|t| t.phase)
    }

    fn agent(&mut self, dies: bool) {
        let AgentStep { act, say } = self.next();
        match act {
            None => {}
            Some(HostAction::NoteServices) => self.services_noted_for = true,
            Some(HostAction::Stop(TaskUnit::Update)) => {
                let silent = self.task.as_ref().is_some_and(|o| {
                    self.uptime - o.uptime > PATIENCE
                        || matches!(o.action, TaskKind::Download { .. })
                });
                assert!(silent, "what makes progress is not ended: {self:#?}");
                self.program_dies();
            }
            Some(HostAction::StartTask {
                unit: TaskUnit::Update,
                action,
                progress_timeout,
            }) => {
                assert_eq!(self.program, Program::None, "one at a time");
                if matches!(action, TaskKind::Install { .. }) {
                    self.begun_in.extend(self.phase());
                }
                self.step(Step::Passes(SignedDuration::from_secs(1)));
                let (transaction, phase) = self
                    .transaction
                    .as_ref()
                    .map(|t| (t.id.clone(), t.phase))
                    .unzip();
                self.task = Some(HostTask {
                    at: self.now,
                    boot: boot(self.boot),
                    uptime: self.uptime,
                    transaction,
                    phase,
                    progress_timeout,
                    action,
                });
                if !dies {
                    self.program = Program::Started;
                }
            }
            Some(other) => panic!("{other:?}"),
        }
        if let (Some(say), Some(phase), false) = (say, self.phase(), dies) {
            self.said = Some((phase, say));
        }
    }

    fn program(&mut self) {
        let Some(task) = &self.task else { return };
        let note = |result| {
            Some(TaskLog {
                task: task.at,
                transaction: None,
                result,
            })
        };
        match self.program {
            Program::None => {}
            _ if self.stuck => {}
            Program::Started if self.journal.as_ref().is_some_and(|j| j.task == task.at) => {
                self.program = Program::None;
            }
            Program::Started => {
                self.journal = note(None);
                self.program = Program::Begun;
                if let TaskKind::Install { items, .. } = &task.action {
                    self.begun.push(items.part_kind());
                }
            }
            Program::Begun => {
                let found = match &task.action {
                    TaskKind::Reboot { .. } => return self.power_cut(),
                    TaskKind::Download { .. } => TaskOutput::Downloaded {
                        left_out: vec![],
                        drain_first: false,
                    },
                    TaskKind::Install { items, .. } => {
                        self.ended.push(items.part_kind());
                        TaskOutput::Installed {
                            reboot: RebootNeed::default(),
                        }
                    }
                    _ => TaskOutput::Nothing {},
                };
                self.journal = note(Some(TaskResult::Done(found)));
                self.program = Program::None;
            }
        }
    }

    fn program_dies(&mut self) {
        if self.program == Program::Begun
            && let TaskKind::Install { items, .. } = &self.task.as_ref().unwrap().action
        {
            self.died = Some(items.part_kind());
        }
        self.program = Program::None;
        self.stuck = false;
    }

    fn power_cut(&mut self) {
        self.program_dies();
        self.boot += 1;
        self.uptime = SignedDuration::from_secs(10);
    }

    fn controller(&mut self) {
        let (Some(transaction), Some((phase, say))) = (&mut self.transaction, &self.said) else {
            return;
        };
        if *phase != transaction.phase {
            return;
        }
        self.seen.push((*phase, say.outcome));
        let to = match (phase, say.outcome) {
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
            transaction.boot_id = Some(boot(self.boot));
        }
        transaction.phase = to;
        transaction.since = Time(self.now);
        transaction.deadline = Some(Time(self.now + PATIENCE));
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Agent => self.agent(false),
            Step::AgentDies => self.agent(true),
            Step::Program => self.program(),
            Step::ProgramDies => self.program_dies(),
            Step::ProgramHangs => {
                let installs = matches!(
                    &self.task,
                    Some(HostTask {
                        action: TaskKind::Install { .. },
                        ..
                    })
                );
                self.stuck |= self.program == Program::Begun && installs;
            }
            Step::PowerCut => self.power_cut(),
            Step::Controller => self.controller(),
            Step::Passes(time) => {
                self.now += time;
                self.uptime += time;
            }
            Step::IsSet(by) => self.now += by,
        }
    }

    fn saw(&self, phase: Phase, outcome: Outcome) -> bool {
        self.seen.contains(&(phase, outcome))
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => Just(Step::Agent),
        2 => Just(Step::AgentDies),
        8 => Just(Step::Program),
        1 => Just(Step::ProgramDies),
        1 => Just(Step::ProgramHangs),
        1 => Just(Step::PowerCut),
        5 => Just(Step::Controller),
        1 => (1..100_i64).prop_map(|minutes| Step::Passes(SignedDuration::from_mins(minutes))),
        1 => (-10_000_000..10_000_000_i64).prop_map(|millis| Step::IsSet(SignedDuration::from_millis(millis))),
    ];
    proptest::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn whatever_dies_whenever_nothing_is_installed_twice_and_no_crash_is_lost(steps in steps(), reboots: bool) {
        let mut world = World::new(reboots);
        for step in steps {
            world.step(step);
        }
        for _ in 0..40 {
            for step in [Step::Agent, Step::Program, Step::Agent, Step::Program, Step::Agent, Step::Controller, Step::Passes(SignedDuration::from_mins(11))] {
                world.step(step);
            }
        }
        for part in [Part::Patches, Part::Packages] {
            prop_assert!(world.begun.iter().filter(|p| **p == part).count() <= 1, "{world:#?}");
        }
        prop_assert!(world.begun_in.iter().all(|phase| *phase == Phase::Installing), "{world:#?}");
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

/// What is decided about one order in one phase.
struct Asked {
    transaction: UpdateTransaction,
    /// If set, the node has this request instead of the transaction.
    download: Option<DownloadRequest>,
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    unit: TaskUnitState,
    sign: Option<SignedDuration>,
    damaged: bool,
    boot: u32,
    rules: HostRules,
    floating: FloatingAddress,
    vip_released: bool,
    stopped_services: Vec<String>,
    listing_stale: bool,
    gate: Option<(HostTask, TaskLog)>,
    check_unit: TaskUnitState,
}

impl Asked {
    fn of(phase: Phase) -> Self {
        Self {
            transaction: transaction(phase),
            download: None,
            task: None,
            journal: None,
            unit: TaskUnitState::Gone,
            sign: None,
            damaged: false,
            boot: 1,
            rules: HostRules::default(),
            floating: FloatingAddress::None,
            vip_released: false,
            stopped_services: vec![],
            listing_stale: false,
            gate: None,
            check_unit: TaskUnitState::Gone,
        }
    }

    fn task(mut self, action: TaskKind) -> Self {
        let transaction = Some(self.transaction.id.clone());
        let phase = Some(self.transaction.phase);
        self.task = Some(HostTask {
            at: at(1),
            boot: boot(1),
            uptime: uptime(1),
            transaction,
            phase,
            progress_timeout: Some(PATIENCE),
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
            sign: self.sign,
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
            look: TaskUnitSnapshot {
                task: gate.map(|(o, _)| o),
                journal: gate.map(|(_, j)| j),
                unit: self.check_unit,
                sign: None,
                damaged: false,
            },
            services_noted_for: Some(&id),
            floating: self.floating,
            vip_released: self.vip_released,
            stopped_services: &self.stopped_services,
            listing_stale: self.listing_stale,
        })
    }

    fn said(&self, minutes: i64) -> (Outcome, String) {
        let say = self.next(minutes).say.unwrap();
        (say.outcome, say.message.unwrap_or_default())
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
        rules: Box::new(HostRules::default()),
    }
}

#[test]
fn what_makes_no_progress_is_ended_and_was_a_crash() {
    let mut asked = Asked {
        unit: TaskUnitState::Runs,
        sign: Some(uptime(20)),
        ..Asked::of(Phase::Installing).task(install()).ended(None)
    };
    let running = asked.next(50);
    assert_eq!(
        (running.act, running.say.as_ref().map(|s| (s.outcome, s.at))),
        (None, Some((Outcome::Running, at(20))))
    );
    assert_eq!(asked.next(51).act, Some(HostAction::Stop(TaskUnit::Update)));
    // also when the controller has given up before
    asked.transaction.phase = Phase::Broken;
    assert_eq!(asked.next(51).act, Some(HostAction::Stop(TaskUnit::Update)));
    asked.transaction.phase = Phase::Installing;
    asked.unit = TaskUnitState::Gone;
    assert_eq!(asked.said(52).0, Outcome::Crashed);
    insta::assert_snapshot!(asked.said(52).1, @"the installation was interrupted or stopped making progress");
    asked.boot = 2;
    assert_eq!(asked.said(52).0, Outcome::Crashed);
    insta::assert_snapshot!(asked.said(52).1, @"the host rebooted during the installation");
}

#[test]
fn k3s_comes_last_and_one_that_does_not_run_counts_as_a_crash() {
    let mut asked = Asked::of(Phase::Installing).task(install());
    let k3s: PackageName = "k3s=1.37.3+k3s1".parse().unwrap();
    let update = K3sUpdate::of_package(&k3s).unwrap();
    let renewal = "k3s-certificates=2027.03.01".parse().unwrap();
    asked.transaction.packages.splice(0..0, [k3s, renewal]);
    let reboot = RebootNeed::default();
    let asked = asked.ended(Some(TaskResult::Done(TaskOutput::Installed { reboot })));
    let Some(HostAction::StartTask { action, .. }) = asked.next(2).act else {
        panic!("{:?}", asked.next(2))
    };
    let items = InstallItems::K3s(update.clone());
    assert!(matches!(&action, TaskKind::Install { items: i, .. } if *i == items));
    let begun = Asked {
        transaction: asked.transaction.clone(),
        ..Asked::of(Phase::Installing).task(action)
    };
    let failed = begun.ended(Some(TaskResult::Failed(
        "the update was rolled back".into(),
    )));
    assert_eq!(
        failed.said(3),
        (Outcome::Crashed, "the update was rolled back".into())
    );
    assert_eq!(failed.next(3).say.unwrap().part, Some(Part::K3s));
    // half-way, it is gone on with
    let mut died = failed.ended(None);
    died.transaction.phase = Phase::Verifying;
    let Some(HostAction::StartTask { action, .. }) = died.next(4).act else {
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
fn what_waits_to_be_installed_has_not_begun() {
    let mut asked = Asked {
        unit: TaskUnitState::Runs,
        ..Asked::of(Phase::Installing).task(TaskKind::Recover {
            interrupted: None,
            k3s: None,
        })
    };
    asked.task.as_mut().unwrap().transaction = None;
    let part = |asked: &Asked| asked.next(2).say.and_then(|say| say.part);
    assert_eq!((asked.said(2).0, part(&asked)), (Outcome::Running, None));
    asked.unit = TaskUnitState::Gone;
    assert_eq!(part(&asked), Some(Part::Patches));
    // nor has it where the API could not be asked whether it is still wanted
    let say = asked.next(2).say.unwrap();
    assert_eq!(say.clone().put_off(), ProgressReport { part: None, ..say });
}

#[test]
fn what_could_not_be_started_has_failed_and_what_failed_says_why() {
    let mut asked = Asked {
        unit: TaskUnitState::Failed,
        ..Asked::of(Phase::Installing).task(install())
    };
    let failed = asked.next(2).say.unwrap();
    assert_eq!(
        (failed.outcome, failed.part),
        (Outcome::Failed, None),
        "it has not begun"
    );
    asked.unit = TaskUnitState::Gone;
    assert!(
        matches!(
            asked.next(2).act,
            Some(HostAction::StartTask {
                action: TaskKind::Install { .. },
                ..
            })
        ),
        "killed before it was started"
    );
    let asked = asked.ended(Some(TaskResult::Failed("postinst".into())));
    assert_eq!(asked.said(2), (Outcome::Failed, "postinst".into()));
}

#[test]
fn a_download_that_died_is_begun_again() {
    let download = TaskKind::Download {
        packages: transaction(Phase::Downloading)
            .packages
            .into_iter()
            .collect(),
    };
    for (boot, unit) in [(2, TaskUnitState::Gone), (1, TaskUnitState::Failed)] {
        let asked = Asked {
            unit,
            boot,
            ..Asked::of(Phase::Downloading)
                .task(download.clone())
                .ended(None)
        };
        let again = Some(HostAction::StartTask {
            unit: TaskUnit::Update,
            action: download.clone(),
            progress_timeout: None,
        });
        assert_eq!(
            (asked.next(2).act, asked.said(2).0),
            (again, Outcome::Running)
        );
    }
}

#[test]
fn what_cannot_be_understood_is_not_installed_again() {
    let mut asked = Asked {
        damaged: true,
        ..Asked::of(Phase::Installing)
    };
    assert_eq!(
        (asked.next(1).act, asked.said(1).0),
        (None, Outcome::Failed)
    );
    (asked.unit, asked.sign) = (TaskUnitState::Runs, Some(uptime(1)));
    let running = asked.next(20);
    assert_eq!(
        (running.act, running.say.map(|s| (s.outcome, s.at))),
        (None, Some((Outcome::Running, at(1))))
    );
    // nor is it in the way of the next one, once it has ended
    asked.transaction.phase = Phase::Downloading;
    assert_eq!(
        (asked.next(20).act, asked.said(20).0),
        (None, Outcome::Running)
    );
    asked.unit = TaskUnitState::Gone;
    assert!(matches!(
        asked.next(20).act,
        Some(HostAction::StartTask {
            action: TaskKind::Download { .. },
            ..
        })
    ));
}

#[test]
fn a_host_that_cannot_be_told_anything_is_given_up_after_a_while() {
    let said = |seconds| report_stuck("no space left", Duration::from_secs(seconds), at(1));
    assert_eq!(
        (said(0).outcome, said(179).outcome, said(180).outcome),
        (Outcome::Running, Outcome::Running, Outcome::Failed)
    );
    assert_eq!(said(180).message.as_deref(), Some("no space left"));
}

#[test]
fn what_was_refused_changed_nothing_and_is_left_out() {
    let no = || Some(TaskResult::Refused("it would also remove bash".into()));
    let asked = Asked::of(Phase::Installing).task(install()).ended(no());
    assert_eq!(
        asked.said(2),
        (Outcome::Done, "it would also remove bash".into())
    );
    let held = |asked: &Asked| refused_part(&asked.transaction, &asked.update());
    assert_eq!(held(&asked), Some(Part::Packages));
    assert_eq!(
        held(
            &Asked::of(Phase::Installing)
                .task(install())
                .ended(Some(TaskResult::Failed("no".into())))
        ),
        None
    );
    // the packages come after the live patches all the same
    let patches = TaskKind::Install {
        items: InstallItems::Patches(transaction(Phase::Installing).patches.into_iter().collect()),
        rules: Box::new(HostRules::default()),
    };
    let asked = Asked::of(Phase::Installing).task(patches).ended(no());
    assert!(matches!(
        asked.next(2).act,
        Some(HostAction::StartTask {
            action: TaskKind::Install {
                items: InstallItems::Packages(_),
                ..
            },
            ..
        })
    ));
    assert_eq!(held(&asked), Some(Part::Patches));
    let asked = Asked {
        transaction: UpdateTransaction {
            packages: vec![],
            ..transaction(Phase::Installing)
        },
        ..asked
    };
    assert_eq!(
        (asked.next(2).act, asked.said(2)),
        (None, (Outcome::Done, "it would also remove bash".into()))
    );
}

#[test]
fn a_host_that_does_not_reboot_is_asked_again() {
    let mut asked = Asked::of(Phase::Rebooting)
        .task(install())
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    let wanted = Some(HostAction::StartTask {
        unit: TaskUnit::Update,
        action: TaskKind::Reboot {
            command: None,
            rolls_back: false,
        },
        progress_timeout: None,
    });
    assert_eq!(asked.next(2).act, wanted);
    assert!(wanted.as_ref().is_some_and(HostAction::disturbs_host));
    asked = Asked::of(Phase::Rebooting)
        .task(TaskKind::Reboot {
            command: None,
            rolls_back: false,
        })
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(asked.next(2).act, None);
    assert_eq!(asked.next(4).act, wanted);
    asked.boot = 2;
    assert_eq!(asked.said(4).0, Outcome::Done);
    // one that has rebooted since, by whatever
    asked = Asked {
        boot: 2,
        ..Asked::of(Phase::Rebooting)
    };
    assert_eq!(asked.said(4).0, Outcome::Done);
}

#[test]
fn a_reboot_that_a_command_has_put_off_is_waited_for_and_not_put_off_again() {
    let command: HostCommand = "in-five-minutes".parse().unwrap();
    let action = || TaskKind::Reboot {
        command: Some(command.clone()),
        rolls_back: false,
    };
    let mut asked = Asked::of(Phase::Rebooting)
        .task(action())
        .ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(
        (asked.next(20).act, asked.said(20).0),
        (None, Outcome::Running)
    );
    for phase in [Phase::Verifying, Phase::Broken] {
        asked.transaction.phase = phase;
        assert_eq!(
            asked.said(60),
            (Outcome::Running, "waiting for a pending reboot".into())
        );
        assert_eq!(asked.said(61).0, Outcome::Done);
    }
    asked.boot = 2;
    assert_eq!(asked.said(20), (Outcome::Done, String::new()));
    // one that fails says why, and is tried again
    let mut asked = Asked::of(Phase::Rebooting)
        .task(action())
        .ended(Some(TaskResult::Failed("shutdown ended with 1: no".into())));
    assert_eq!(asked.said(2).0, Outcome::Running);
    insta::assert_snapshot!(asked.said(2).1, @"the reboot request failed, will retry: shutdown ended with 1: no");
    asked.rules.reboot_command = Some(command.clone());
    assert!(matches!(
        asked.next(4).act,
        Some(HostAction::StartTask {
            action: TaskKind::Reboot {
                command: Some(_),
                ..
            },
            ..
        })
    ));
    asked.transaction.phase = Phase::Verifying;
    assert_eq!(asked.said(4).0, Outcome::Done);
    insta::assert_snapshot!(asked.said(4).1, @"the host did not reboot: shutdown ended with 1: no");
}

#[test]
fn a_host_of_the_same_name_installs_nothing_that_another_one_was_to() {
    let mut asked = Asked {
        boot: 2,
        ..Asked::of(Phase::Installing)
    };
    assert_eq!(
        (asked.next(1).act, asked.said(1).0),
        (None, Outcome::Failed)
    );
    // the same host, which was rebooted after the download
    let downloaded = || TaskKind::Download {
        packages: transaction(Phase::Installing)
            .packages
            .into_iter()
            .collect(),
    };
    asked = Asked {
        boot: 2,
        ..Asked::of(Phase::Installing).task(downloaded())
    };
    assert!(matches!(
        asked.next(1).act,
        Some(HostAction::StartTask {
            action: TaskKind::Install { .. },
            ..
        })
    ));
}

#[test]
fn a_command_runs_before_the_drain_and_another_one_at_the_end() {
    let (before, after): (HostCommand, HostCommand) =
        ("noout".parse().unwrap(), "no-noout".parse().unwrap());
    for (phase, command) in [
        (Phase::PreparingDrain, &before),
        (Phase::Finalizing, &after),
    ] {
        let mut asked = Asked::of(phase);
        assert_eq!(asked.said(1).0, Outcome::Done, "{phase} without a command");
        asked.rules.pre_drain_command = Some(before.clone());
        asked.rules.post_update_command = Some(after.clone());
        let command = command.clone();
        assert_eq!(
            asked.next(1).act,
            Some(HostAction::StartTask {
                unit: TaskUnit::Check,
                action: TaskKind::Gate { command },
                progress_timeout: None
            })
        );
        assert_eq!(asked.said(1).0, Outcome::Running);
    }
}

#[test]
fn a_node_is_well_when_its_services_run_and_its_gate_is_open() {
    let mut asked = Asked {
        stopped_services: vec!["ssh.service (failed)".into()],
        ..Asked::of(Phase::Verifying)
    };
    assert_eq!(asked.said(1).0, Outcome::Running);
    insta::assert_snapshot!(asked.said(1).1, @"waiting for these services to start again after the update: ssh.service (failed)");
    asked.stopped_services.clear();
    assert_eq!(asked.said(1).0, Outcome::Done);
    let command: HostCommand = "gate".parse().unwrap();
    asked.rules.health_check_command = Some(command.clone());
    let action = TaskKind::Gate { command };
    assert_eq!(
        asked.next(1).act,
        Some(HostAction::StartTask {
            unit: TaskUnit::Check,
            action: action.clone(),
            progress_timeout: None
        })
    );
    let (transaction, phase) = (Some(asked.transaction.id.clone()), Some(Phase::Verifying));
    let task = HostTask {
        at: at(1),
        boot: boot(1),
        uptime: uptime(1),
        transaction,
        phase,
        progress_timeout: None,
        action,
    };
    let closed = TaskLog {
        task: at(1),
        transaction: None,
        result: Some(TaskResult::Failed("no".into())),
    };
    asked.gate = Some((task.clone(), closed));
    assert_eq!(asked.said(1).0, Outcome::Running);
    insta::assert_snapshot!(asked.said(1).1, @"waiting for healthCheckCommand to succeed: no");
    assert!(asked.next(2).act.is_some(), "the health check is retried");
    asked.gate = Some((
        task,
        TaskLog {
            task: at(1),
            transaction: None,
            result: Some(TaskResult::Done(TaskOutput::Nothing {})),
        },
    ));
    asked.transaction.since = Time(at(500));
    assert_eq!(
        asked.said(2).0,
        Outcome::Done,
        "also where the controller's clock is ahead"
    );
    asked.transaction.phase = Phase::Broken;
    assert!(
        asked.next(2).act.is_some(),
        "what was open in another phase does not count"
    );
    (asked.transaction.phase, asked.boot) = (Phase::Verifying, 2);
    assert!(
        asked.next(2).act.is_some(),
        "what was open before the reboot does not count"
    );
}

#[test]
fn an_update_is_over_when_what_it_installed_is_not_listed_any_more() {
    let mut asked = Asked {
        listing_stale: true,
        ..Asked::of(Phase::Finalizing)
            .task(install())
            .ended(Some(TaskResult::Done(TaskOutput::Nothing {})))
    };
    assert_eq!(asked.said(2).0, Outcome::Done, "nothing was installed");
    asked.transaction.host_modified = true;
    assert_eq!(
        (asked.next(2).act, asked.said(2)),
        (
            None,
            (Outcome::Running, "checking for remaining updates".into())
        )
    );
    asked.listing_stale = false;
    assert_eq!(asked.said(2).0, Outcome::Done);
}

#[test]
fn the_floating_address_is_given_away_and_taken_back() {
    let mut asked = Asked {
        floating: FloatingAddress::Here,
        ..Asked::of(Phase::ReleasingVip)
    };
    assert_eq!(asked.next(1).act, Some(HostAction::ReleaseVip));
    (asked.floating, asked.vip_released) = (FloatingAddress::Lost, true);
    assert_eq!(
        (asked.next(1).act, asked.said(1).0),
        (None, Outcome::Running)
    );
    asked.floating = FloatingAddress::Elsewhere;
    assert_eq!((asked.next(1).act, asked.said(1).0), (None, Outcome::Done));
    for phase in Phase::ALL {
        asked.transaction.phase = *phase;
        let stays = matches!(
            phase,
            Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
                | Phase::Installing
                | Phase::Rebooting
        );
        assert_eq!(
            asked.next(1).act == Some(HostAction::RejoinVrrp),
            !stays,
            "{phase}"
        );
    }
}

#[test]
fn packages_that_a_crash_left_half_installed_are_mended_before_the_node_is_well() {
    let asked = Asked::of(Phase::Verifying).task(install()).ended(None);
    assert!(matches!(
        asked.next(2).act,
        Some(HostAction::StartTask {
            action: TaskKind::Recover { .. },
            ..
        })
    ));
    let recover = || {
        Asked::of(Phase::Broken).task(TaskKind::Recover {
            interrupted: None,
            k3s: None,
        })
    };
    let died = recover().ended(None);
    assert_eq!(
        (died.next(60).act, died.said(60)),
        (
            None,
            (
                Outcome::Done,
                "cannot repair the interrupted installation".into()
            )
        ),
        "once is enough"
    );
    let failed = recover().ended(Some(TaskResult::Failed("no space".into())));
    assert_eq!(failed.said(5), (Outcome::Done, "no space".into()));
    let mended = recover().ended(Some(TaskResult::Done(TaskOutput::Nothing {})));
    assert_eq!(mended.said(2), (Outcome::Done, String::new()));
    // what is listed as available is from before
    assert_eq!(installed_at(&mended.update()), Some(at(1)));
    assert_eq!(
        installed_at(
            &Asked {
                unit: TaskUnitState::Runs,
                ..mended
            }
            .update()
        ),
        None
    );
}

#[test]
fn a_sole_server_keeps_the_vip_and_runs_the_pre_drain_command() {
    let mut asked = Asked {
        floating: FloatingAddress::Here,
        ..Asked::of(Phase::PreparingDrain)
    };
    assert_eq!((asked.next(1).act, asked.said(1).0), (None, Outcome::Done));
    asked.rules.pre_drain_command = Some("noout".parse().unwrap());
    assert!(matches!(
        asked.next(1).act,
        Some(HostAction::StartTask {
            action: TaskKind::Gate { .. },
            ..
        })
    ));
    // Releasing the VIP runs no command.
    (asked.transaction.phase, asked.floating) = (Phase::ReleasingVip, FloatingAddress::Elsewhere);
    assert_eq!((asked.next(1).act, asked.said(1).0), (None, Outcome::Done));
}

#[test]
fn a_refused_reboot_fails_at_once_and_is_not_awaited() {
    let mut asked = Asked::of(Phase::Rebooting)
        .task(TaskKind::Reboot {
            command: None,
            rolls_back: false,
        })
        .ended(Some(TaskResult::Refused("no initrd".into())));
    for minutes in [1, 20] {
        let (outcome, message) = asked.said(minutes);
        assert_eq!((asked.next(minutes).act, outcome), (None, Outcome::Failed));
        assert!(message.contains("no initrd"), "{message}");
    }
    asked.transaction.phase = Phase::Verifying;
    let (outcome, message) = asked.said(1);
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

/// Returns a node with a download request whose task has been written.
fn downloading_ahead(unit: TaskUnitState) -> Asked {
    let mut asked = Asked::of(Phase::Checking).task(download_task());
    let task = asked.task.as_mut().unwrap();
    (task.transaction, task.phase) = (Some(download_request().id), None);
    (asked.download, asked.unit) = (Some(download_request()), unit);
    asked
}

fn download_step(asked: &Asked) -> (Option<HostAction>, Outcome) {
    let step = asked.next(2);
    assert_eq!(step.say, None);
    let progress = download_progress(asked.download.as_ref().unwrap(), &asked.update());
    (step.act, progress.outcome)
}

#[test]
fn the_task_files_alone_determine_the_state_of_a_download() {
    use TaskUnitState::{Failed, Gone, Runs};

    let start = (Some(start_download()), Outcome::Running);
    let mut new = downloading_ahead(Gone);
    assert_eq!(download_step(&new), start, "the unit was never started");
    new.task = None;
    assert_eq!(download_step(&new), start);
    assert_eq!(
        download_step(&downloading_ahead(Runs).ended(None)),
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

    let failed = downloading_ahead(Gone).ended(Some(TaskResult::Failed("no space".into())));
    assert_eq!(download_step(&failed), (None, Outcome::Failed));
    let progress = download_progress(&download_request(), &failed.update());
    assert_eq!(progress.message.as_deref(), Some("no space"));

    let skipped: Vec<PackageName> = vec!["vim=9".parse().unwrap()];
    let mut done = downloading_ahead(Gone).ended(Some(TaskResult::Done(TaskOutput::Downloaded {
        left_out: skipped.clone(),
        drain_first: false,
    })));
    assert_eq!(download_step(&done), (None, Outcome::Done));
    let progress = download_progress(&download_request(), &done.update());
    assert_eq!(progress.skipped_packages, skipped);
    done.download.as_mut().unwrap().id = "0000000000000001".parse().unwrap();
    assert_eq!(download_step(&done), start, "the request is new");
    (done.download, done.transaction.phase) = (None, Phase::Downloading);
    assert_eq!(
        done.next(2).act,
        Some(start_download()),
        "the transaction verifies the cache"
    );
}

#[test]
fn a_download_waits_for_a_check_and_for_an_installation() {
    let mut asked = Asked {
        download: Some(download_request()),
        unit: TaskUnitState::Runs,
        ..Asked::of(Phase::Installing).task(install()).ended(None)
    };
    assert_eq!(download_step(&asked), (None, Outcome::Running));
    assert_eq!(asked.next(40).act, Some(HostAction::Stop(TaskUnit::Update)));
    (asked.unit, asked.check_unit) = (TaskUnitState::Gone, TaskUnitState::Runs);
    assert_eq!(download_step(&asked), (None, Outcome::Running));
    asked.check_unit = TaskUnitState::Gone;
    assert_eq!(asked.next(2).act, Some(start_download()));
}

#[test]
fn a_download_with_another_id_is_stopped() {
    let stop = Some(HostAction::Stop(TaskUnit::Update));
    let mut asked = downloading_ahead(TaskUnitState::Runs).ended(None);
    asked.download.as_mut().unwrap().id = "0000000000000001".parse().unwrap();
    assert_eq!(asked.next(2).act, stop);
    asked.download = None;
    assert_eq!(asked.next(2).act, stop, "a transaction has started");
    let mut world = World::new(false);
    (world.transaction, world.task) = (None, asked.task);
    world.program = Program::Begun;
    assert_eq!(world.next().act, stop, "the request was withdrawn");
}
