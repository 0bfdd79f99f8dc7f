//! The agent's next step. Pure: it is decided anew each time from what is on the disk, so that
//! nothing depends on who was killed when.

mod download;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use updates::api::{DownloadRequest, HostRules, Outcome, Part, Phase, UpdateTransaction};
use updates::{BootId, HostCommand, K3sUpdate, TransactionId};

use self::download::{DownloadState, download_ahead, download_state, has_abandoned_download};
use super::task::{HostTask, InstallItems, TaskKind, TaskLog, TaskOutput, TaskResult, TaskUnit};

pub(super) use self::download::download_progress;

/// A reboot that did not come is asked for again after this time; systemd gives services 90 s to
/// stop.
const REBOOT_AGAIN: SignedDuration = SignedDuration::from_secs(150);
/// After this time, a reboot that was asked for does not come any more. A user's command may have
/// put it off, as `shutdown -r +30` does.
const REBOOT_COMES: SignedDuration = SignedDuration::from_hours(1);
/// Time after which, where the host cannot be asked or told anything, the phase has failed. Its bus
/// may be away while it is updated, or while the host goes down.
const STUCK: Duration = Duration::from_secs(180);
/// A gate that is closed is tried again after this time.
const GATE_AGAIN: SignedDuration = SignedDuration::from_secs(15);

/// State of a task unit, as systemd has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskUnitState {
    /// The unit runs, or is about to, or ends just now.
    Runs,
    /// The unit ended badly, and no other order was given since.
    Failed,
    /// There is none.
    Gone,
}

/// State of a task unit, with its last task.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaskUnitSnapshot<'a> {
    pub task: Option<&'a HostTask>,
    pub journal: Option<&'a TaskLog>,
    pub unit: TaskUnitState,
    /// Uptime of the host at the last sign of progress.
    pub sign: Option<SignedDuration>,
    /// There was an order, but what is written down about it cannot be understood: of another
    /// version, or of a bad disk.
    pub damaged: bool,
}

/// State of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskState<'a> {
    /// Nothing was changed.
    NotBegun,
    /// The task is being carried out.
    Runs,
    /// The task ended.
    Ended(&'a TaskResult),
    /// The task ended in the middle.
    Died,
}

impl<'a> TaskUnitSnapshot<'a> {
    /// The order, and where it stands.
    pub(super) fn state(&self) -> Option<(&'a HostTask, TaskState<'a>)> {
        let task = self.task?;
        let stand = match self.journal.filter(|j| j.task == task.at) {
            _ if self.unit == TaskUnitState::Runs => TaskState::Runs,
            None => TaskState::NotBegun,
            Some(TaskLog {
                result: Some(result),
                ..
            }) => TaskState::Ended(result),
            Some(TaskLog { result: None, .. }) => TaskState::Died,
        };
        Some((task, stand))
    }

    pub(super) fn is_running(&self) -> bool {
        self.unit == TaskUnitState::Runs
    }

    /// Returns the task if the unit is running a download.
    pub(super) fn running_download(&self) -> Option<&'a HostTask> {
        self.task
            .filter(|task| self.is_running() && matches!(task.action, TaskKind::Download { .. }))
    }

    /// Time for which an order that runs has given no sign of progress.
    fn silent_for(&self, task: &HostTask, uptime: SignedDuration) -> SignedDuration {
        uptime.saturating_sub(self.sign.map_or(task.uptime, |sign| sign.max(task.uptime)))
    }

    fn is_hanging(&self, task: &HostTask, uptime: SignedDuration) -> bool {
        task.progress_timeout
            .is_some_and(|progress_timeout| self.silent_for(task, uptime) > progress_timeout)
    }
}

/// The floating address, as this host sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FloatingAddress {
    /// The cluster has none, or this host cannot have it.
    None,
    /// This host has it.
    Here,
    /// Another one has it, and the API answers there.
    Elsewhere,
    /// Nobody answers there.
    Lost,
}

/// Everything that the agent's next step is decided from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observed<'a> {
    pub now: Timestamp,
    /// Uptime of the host.
    pub uptime: SignedDuration,
    pub boot: &'a BootId,
    pub transaction: Option<&'a UpdateTransaction>,
    /// The request to download packages ahead of an update. Ignored during a transaction.
    pub download: Option<&'a DownloadRequest>,
    pub rules: &'a HostRules,
    pub update: TaskUnitSnapshot<'a>,
    pub look: TaskUnitSnapshot<'a>,
    /// The transaction at whose beginning the services that ran were written down.
    pub services_noted_for: Option<&'a TransactionId>,
    pub floating: FloatingAddress,
    /// True if the agent made the host give the floating address away.
    pub vip_released: bool,
    /// Services that ran before, and do not now.
    pub stopped_services: &'a [String],
    /// True if what is said to be available may be from before the last installation.
    pub listing_stale: bool,
}

/// Action on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostAction {
    /// Write down which services run.
    NoteServices,
    /// Write an order down, then start it.
    StartTask {
        unit: TaskUnit,
        action: TaskKind,
        progress_timeout: Option<SignedDuration>,
    },
    /// End what runs.
    Stop(TaskUnit),
    /// Let another server have the floating address.
    ReleaseVip,
    /// Be one of those that may have it again.
    RejoinVrrp,
}

impl HostAction {
    /// In words. A user's commands may have secrets in them.
    pub(super) fn describe(&self) -> &'static str {
        match self {
            Self::NoteServices => "record running services",
            Self::StartTask { action, .. } => action.kind_name(),
            Self::Stop(_) => "stop task",
            Self::ReleaseVip => "release the VIP",
            Self::RejoinVrrp => "restart keepalived",
        }
    }

    /// True if it may only be done after the API was asked whether it is still wanted.
    pub(super) fn disturbs_host(&self) -> bool {
        matches!(
            self,
            Self::StartTask {
                action: TaskKind::Install { .. }
                    | TaskKind::Command { .. }
                    | TaskKind::Reboot { .. },
                ..
            } | Self::ReleaseVip
        )
    }
}

/// Report to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProgressReport {
    pub outcome: Outcome,
    pub message: Option<String>,
    pub part: Option<Part>,
    /// The last sign of progress.
    pub at: Timestamp,
}

impl ProgressReport {
    /// The same where what comes next could not be done yet: it has not begun.
    pub(super) fn put_off(self) -> Self {
        Self { part: None, ..self }
    }
}

/// Next step of the agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct AgentStep {
    pub act: Option<HostAction>,
    pub say: Option<ProgressReport>,
}

/// Decides the next step.
pub(super) fn next(case: &Observed<'_>) -> AgentStep {
    let phase = case.transaction.map(|t| t.phase);
    let disturbed = matches!(
        phase,
        Some(
            Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
                | Phase::Installing
                | Phase::Rebooting
        )
    );
    if case.vip_released && !disturbed {
        return AgentStep {
            act: Some(HostAction::RejoinVrrp),
            say: None,
        };
    }
    if has_abandoned_download(case) {
        return act_next(Some(HostAction::Stop(TaskUnit::Update)));
    }
    let Some(transaction) = case.transaction else {
        return act_next(match case.download {
            Some(request) => download_ahead(case, request),
            None => unwanted_action(case),
        });
    };
    let begins = !matches!(
        transaction.phase,
        Phase::Verifying | Phase::Broken | Phase::Finalizing
    );
    let with = TransactionView { case, transaction };
    if begins && case.services_noted_for != Some(&transaction.id) && with.own_task().is_none() {
        return act_next(Some(HostAction::NoteServices));
    }
    match transaction.phase {
        Phase::Checking | Phase::Draining => AgentStep::default(),
        // a Plan's Jobs do that
        Phase::Downloading | Phase::Installing if transaction.plan.is_some() => {
            AgentStep::default()
        }
        Phase::Downloading => with.on_downloading(),
        Phase::ReleasingVip => with.on_releasing_vip(),
        Phase::PreparingDrain => {
            let command = case.rules.pre_drain_command.as_ref();
            let closed = "waiting for preDrainCommand to succeed";
            with.run_until_well(command, closed, None)
        }
        Phase::Installing => with.on_installing(),
        Phase::Rebooting => with.on_rebooting(),
        Phase::Verifying | Phase::Broken => with.on_verifying(),
        // or the node would be asked at once for what it has
        Phase::Finalizing if transaction.host_modified && case.listing_stale => {
            with.keep_running("checking for remaining updates")
        }
        Phase::Finalizing => {
            let command = case.rules.post_update_command.as_ref();
            let closed = "waiting for postUpdateCommand to succeed";
            with.run_until_well(command, closed, None)
        }
    }
}

/// Report where something cannot be found out or done, for so long by now.
pub(super) fn report_stuck(why: &str, elapsed: Duration, now: Timestamp) -> ProgressReport {
    let outcome = if elapsed < STUCK {
        Outcome::Running
    } else {
        Outcome::Failed
    };
    ProgressReport {
        outcome,
        message: Some(why.to_owned()),
        part: None,
        at: now,
    }
}

fn act_next(act: Option<HostAction>) -> AgentStep {
    AgentStep { act, say: None }
}

/// Action for what goes on though nobody asks for it any more: an installation is never broken off,
/// unless it hangs.
fn unwanted_action(case: &Observed<'_>) -> Option<HostAction> {
    let (task, stand) = case.update.state()?;
    (stand == TaskState::Runs && case.update.is_hanging(task, case.uptime))
        .then_some(HostAction::Stop(TaskUnit::Update))
}

/// A task that must end before the update unit can start another task.
struct OtherWork {
    message: &'static str,
    /// The action that stops the task. `None` if the task must finish by itself.
    action: Option<HostAction>,
}

/// Returns the task that prevents the start of a task in the update unit.
fn other_work(case: &Observed<'_>) -> Option<OtherWork> {
    let wait = |message| OtherWork {
        message,
        action: None,
    };
    let stop = |message| OtherWork {
        message,
        action: Some(HostAction::Stop(TaskUnit::Update)),
    };
    if case.look.is_running() {
        return Some(wait("waiting for the update check to finish"));
    }
    if case.update.damaged && case.update.is_running() {
        return Some(wait("waiting for a previous update task to finish"));
    }
    let (task, _) = case
        .update
        .state()
        .filter(|(_, state)| *state == TaskState::Runs)?;
    Some(match task.action {
        TaskKind::Download { .. } => stop("stopping the download"),
        _ if case.update.is_hanging(task, case.uptime) => {
            stop("stopping an update task that is making no progress")
        }
        _ => wait("waiting for a previous update task to finish"),
    })
}

/// Returns the message for an update unit that failed before its task started.
fn start_failure() -> String {
    format!(
        "cannot start the update task (see `journalctl -u {}` on the node)",
        TaskUnit::Update.unit_name()
    )
}

fn progress_report(
    outcome: Outcome,
    message: Option<String>,
    part: Option<Part>,
    at: Timestamp,
) -> AgentStep {
    AgentStep {
        act: None,
        say: Some(ProgressReport {
            outcome,
            message,
            part,
            at,
        }),
    }
}

struct TransactionView<'a> {
    case: &'a Observed<'a>,
    transaction: &'a UpdateTransaction,
}

impl<'a> TransactionView<'a> {
    /// The order of this transaction that changes the host.
    fn own_task(&self) -> Option<(&'a HostTask, TaskState<'a>)> {
        self.case
            .update
            .state()
            .filter(|(task, _)| task.transaction.as_ref() == Some(&self.transaction.id))
            // A download ahead of the update has no phase.
            .filter(|(task, _)| task.phase.is_some())
    }

    fn report(&self, outcome: Outcome, message: Option<String>) -> AgentStep {
        progress_report(outcome, message, None, self.case.now)
    }

    fn time_ago(&self, time: SignedDuration) -> Timestamp {
        self.case.now.checked_sub(time).unwrap_or(self.case.now)
    }

    fn keep_running(&self, message: impl Into<String>) -> AgentStep {
        self.report(Outcome::Running, Some(message.into()))
    }

    fn act_with(&self, message: impl Into<String>, act: HostAction) -> AgentStep {
        AgentStep {
            act: Some(act),
            ..self.keep_running(message)
        }
    }

    /// Time for which the phase may be silent.
    fn phase_patience(&self) -> Option<SignedDuration> {
        let deadline = self.transaction.deadline.as_ref()?;
        Some(deadline.0.duration_since(self.transaction.since.0))
            .filter(SignedDuration::is_positive)
    }

    fn give_task(&self, message: &str, action: TaskKind) -> AgentStep {
        let progress_timeout = match action {
            TaskKind::Install { .. } | TaskKind::Command { .. } => self.phase_patience(),
            _ => None,
        };
        if let Some(work) = other_work(self.case) {
            return AgentStep {
                act: work.action,
                ..self.keep_running(work.message)
            };
        }
        self.act_with(
            message,
            HostAction::StartTask {
                unit: TaskUnit::Update,
                action,
                progress_timeout,
            },
        )
    }

    fn on_downloading(&self) -> AgentStep {
        let message = "downloading packages";
        match download_state(&self.transaction.id, &self.case.update) {
            DownloadState::Due => {
                let packages = self.transaction.packages.iter().cloned().collect();
                self.give_task(message, TaskKind::Download { packages })
            }
            DownloadState::Running => self.keep_running(message),
            DownloadState::Done(_) => self.report(Outcome::Done, None),
            DownloadState::Failed(why) => self.report(Outcome::Failed, Some(why)),
        }
    }

    fn not_started(&self) -> AgentStep {
        self.report(Outcome::Failed, Some(start_failure()))
    }

    fn on_releasing_vip(&self) -> AgentStep {
        match self.case.floating {
            FloatingAddress::None | FloatingAddress::Elsewhere => self.report(Outcome::Done, None),
            FloatingAddress::Here => self.act_with("releasing the VIP", HostAction::ReleaseVip),
            FloatingAddress::Lost => {
                self.keep_running("waiting for another server to take over the VIP")
            }
        }
    }

    fn remaining_parts(&self) -> impl Iterator<Item = InstallItems> {
        let (mut packages, mut k3s) = (BTreeSet::new(), None);
        for package in &self.transaction.packages {
            match K3sUpdate::of_package(package) {
                // another release is a restart as well
                Some(update) => k3s = k3s.max(Some(update)),
                None => drop(packages.insert(package.clone())),
            }
        }
        let patches: BTreeSet<_> = self.transaction.patches.iter().copied().collect();
        let patches = (!patches.is_empty()).then_some(InstallItems::Patches(patches));
        patches
            .into_iter()
            .chain((!packages.is_empty()).then_some(InstallItems::Packages(packages)))
            .chain(k3s.map(InstallItems::K3s))
    }

    /// The first part that is not of those up to `done`, or the end.
    fn install_after(&self, done: Option<Part>) -> AgentStep {
        match self
            .remaining_parts()
            .find(|items| done.is_none_or(|done| items.part_kind() > done))
        {
            None => progress_report(Outcome::Done, None, done, self.case.now),
            Some(items) => {
                let part = items.part_kind();
                let next = self.give_task(
                    "starting the installation",
                    TaskKind::Install {
                        items,
                        rules: Box::new(self.case.rules.clone()),
                    },
                );
                // what still waits has not begun, and cannot hang
                let part = matches!(next.act, Some(HostAction::StartTask { .. })).then_some(part);
                AgentStep {
                    say: next.say.map(|say| ProgressReport { part, ..say }),
                    ..next
                }
            }
        }
    }

    /// The command that somebody has asked for: it is run once, whatever becomes of it.
    fn on_command(&self, command: &HostCommand) -> AgentStep {
        let message = format!("running host command {command}");
        let action = TaskKind::Command {
            command: command.clone(),
        };
        match self.own_task() {
            Some((task, stand)) if matches!(task.action, TaskKind::Command { .. }) => match stand {
                TaskState::Runs if self.case.update.is_hanging(task, self.case.uptime) => self
                    .act_with(
                        "stopping an update task that is making no progress",
                        HostAction::Stop(TaskUnit::Update),
                    ),
                TaskState::Runs => self.keep_running(message),
                TaskState::Ended(TaskResult::Done(_)) => self.report(Outcome::Done, None),
                TaskState::Ended(TaskResult::Failed(why) | TaskResult::Refused(why)) => {
                    self.report(Outcome::Failed, Some(why.clone()))
                }
                TaskState::Died => {
                    let why = format!(
                        "host command {command} was interrupted or stopped making progress"
                    );
                    self.report(Outcome::Failed, Some(why))
                }
                TaskState::NotBegun if self.case.update.unit == TaskUnitState::Failed => {
                    self.not_started()
                }
                TaskState::NotBegun => self.give_task(&message, action),
            },
            _ => self.give_task(&message, action),
        }
    }

    fn on_installing(&self) -> AgentStep {
        let request = self.transaction.request.as_ref();
        if let Some(command) = request.and_then(|r| r.command.as_ref()) {
            return self.on_command(command);
        }
        if self.case.update.damaged {
            let alive = self.time_ago(self.case.update.sign.map_or(SignedDuration::ZERO, |sign| {
                self.case.uptime.saturating_sub(sign)
            }));
            let why = "the result of the installation is unknown, because the update's state \
                files on the host cannot be parsed";
            let outcome = if self.case.update.is_running() {
                Outcome::Running
            } else {
                Outcome::Failed
            };
            return progress_report(outcome, Some(why.into()), None, alive);
        }
        let Some((task, stand)) = self.own_task() else {
            // what was downloaded for it would have left its order: this host is another one, of
            // the same name
            let ours = self
                .transaction
                .boot_id
                .as_ref()
                .is_none_or(|boot| boot == self.case.boot);
            let why = "the host rebooted, and the result of this update is unknown";
            return if ours {
                self.install_after(None)
            } else {
                self.report(Outcome::Failed, Some(why.into()))
            };
        };
        match &task.action {
            TaskKind::Install { items, .. } => {
                let part = Some(items.part_kind());
                match stand {
                    TaskState::Runs => {
                        let hangs = self.case.update.is_hanging(task, self.case.uptime);
                        let alive =
                            self.time_ago(self.case.update.silent_for(task, self.case.uptime));
                        let next = progress_report(
                            Outcome::Running,
                            Some(format!("installing {}", items.part_kind())),
                            part,
                            alive,
                        );
                        AgentStep {
                            act: hangs.then_some(HostAction::Stop(TaskUnit::Update)),
                            ..next
                        }
                    }
                    TaskState::Ended(TaskResult::Done(_)) => self.install_after(part),
                    // as if it had been left out from the beginning
                    TaskState::Ended(TaskResult::Refused(why)) => {
                        let next = self.install_after(part);
                        AgentStep {
                            say: next.say.map(|say| ProgressReport {
                                message: say.message.or_else(|| Some(why.clone())),
                                ..say
                            }),
                            ..next
                        }
                    }
                    TaskState::Ended(TaskResult::Failed(why)) => {
                        // a k3s that does not run is held against its release
                        let outcome = match items {
                            InstallItems::K3s(_) => Outcome::Crashed,
                            _ => Outcome::Failed,
                        };
                        progress_report(outcome, Some(why.clone()), part, self.case.now)
                    }
                    TaskState::Died => progress_report(
                        Outcome::Crashed,
                        Some(self.describe_death(task)),
                        part,
                        self.case.now,
                    ),
                    TaskState::NotBegun if self.case.update.unit == TaskUnitState::Failed => {
                        self.not_started()
                    }
                    // nothing was installed: from this part on
                    TaskState::NotBegun => self.install_after(match items.part_kind() {
                        Part::Patches => None,
                        Part::Packages => Some(Part::Patches),
                        Part::K3s => Some(Part::Packages),
                    }),
                }
            }
            TaskKind::Recover { k3s, .. } => progress_report(
                Outcome::Crashed,
                Some(self.describe_death(task)),
                Some(if k3s.is_some() {
                    Part::K3s
                } else {
                    Part::Packages
                }),
                self.case.now,
            ),
            TaskKind::Reboot { .. } => self.report(
                Outcome::Failed,
                Some("cannot install updates because a reboot has already been requested".into()),
            ),
            _ => self.install_after(None),
        }
    }

    fn describe_death(&self, task: &HostTask) -> String {
        if task.boot == *self.case.boot {
            "the installation was interrupted or stopped making progress".into()
        } else {
            "the host rebooted during the installation".into()
        }
    }

    fn on_rebooting(&self) -> AgentStep {
        let asks = "requesting a reboot";
        let ours = self.own_task();
        // the controller goes by the boot in which it asked for another one
        let before = self
            .transaction
            .boot_id
            .as_ref()
            .or(ours.map(|(task, _)| &task.boot));
        if before.is_some_and(|before| before != self.case.boot) {
            return self.report(Outcome::Done, None);
        }
        let Some((
            HostTask {
                action: TaskKind::Reboot { command, .. },
                uptime,
                ..
            },
            stand,
        )) = ours.filter(|(task, _)| task.boot == *self.case.boot)
        else {
            return self.give_reboot_task(asks);
        };
        let (again, message) = match stand {
            TaskState::Runs => (false, asks.to_owned()),
            // it may have put the reboot off: once more would put it off again
            TaskState::Ended(TaskResult::Done(_)) if command.is_some() => {
                (false, "waiting for the scheduled reboot".to_owned())
            }
            TaskState::Ended(TaskResult::Failed(why)) => (
                true,
                format!("the reboot request failed, will retry: {why}"),
            ),
            TaskState::Ended(TaskResult::Refused(why)) => {
                let message = format!("the host did not reboot: {why}");
                return self.report(Outcome::Failed, Some(message));
            }
            _ => (true, asks.to_owned()),
        };
        if again && self.case.uptime.saturating_sub(*uptime) >= REBOOT_AGAIN {
            self.give_reboot_task(asks)
        } else {
            self.keep_running(message)
        }
    }

    /// Gives the host the task to reboot.
    fn give_reboot_task(&self, message: &str) -> AgentStep {
        self.give_task(
            message,
            TaskKind::Reboot {
                command: self.case.rules.reboot_command.clone(),
                rolls_back: self.transaction.rolled_back,
            },
        )
    }

    /// Decides whether a reboot may still come, and why not where the host could not be asked for
    /// one.
    fn reboot_comes(&self, task: &HostTask, stand: TaskState<'_>) -> Result<bool, String> {
        if !matches!(task.action, TaskKind::Reboot { .. }) || task.boot != *self.case.boot {
            return Ok(false);
        }
        match stand {
            TaskState::Runs => Ok(true),
            TaskState::NotBegun => Ok(false),
            TaskState::Ended(TaskResult::Failed(why) | TaskResult::Refused(why)) => {
                Err(format!("the host did not reboot: {why}"))
            }
            TaskState::Ended(_) | TaskState::Died => {
                Ok(self.case.uptime.saturating_sub(task.uptime) < REBOOT_COMES)
            }
        }
    }

    fn on_verifying(&self) -> AgentStep {
        let mut unmended = None;
        if let Some((task, stand)) = self.own_task() {
            match self.reboot_comes(task, stand) {
                Ok(true) => return self.keep_running("waiting for a pending reboot"),
                Ok(false) => {}
                Err(why) => unmended = Some(why),
            }
            match (&task.action, stand) {
                (TaskKind::Download { .. }, TaskState::Runs) => {
                    return self
                        .act_with("stopping the download", HostAction::Stop(TaskUnit::Update));
                }
                (_, TaskState::Runs) if self.case.update.is_hanging(task, self.case.uptime) => {
                    return self.act_with(
                        "stopping an update task that is making no progress",
                        HostAction::Stop(TaskUnit::Update),
                    );
                }
                (TaskKind::Install { .. }, TaskState::Runs) => {
                    return self.keep_running("waiting for the installation to finish");
                }
                (TaskKind::Recover { .. }, TaskState::Runs) => {
                    return self.keep_running("repairing the interrupted installation");
                }
                (TaskKind::Command { .. }, TaskState::Runs) => {
                    return self.keep_running("waiting for the requested host command to finish");
                }
                (
                    TaskKind::Install {
                        items: InstallItems::Packages(_),
                        ..
                    },
                    TaskState::Died,
                ) => return self.give_recovery(task.progress_timeout, None),
                (
                    TaskKind::Install {
                        items: InstallItems::K3s(update),
                        ..
                    },
                    TaskState::Died,
                ) => return self.give_recovery(task.progress_timeout, Some(update)),
                (TaskKind::Recover { k3s, .. }, TaskState::NotBegun)
                    if self.case.update.unit != TaskUnitState::Failed =>
                {
                    return self.give_recovery(task.progress_timeout, k3s.as_ref());
                }
                // once is enough: what made the host crash may do so again
                (TaskKind::Recover { .. }, TaskState::Died | TaskState::NotBegun) => {
                    unmended = Some("cannot repair the interrupted installation".to_owned());
                }
                (TaskKind::Recover { .. }, TaskState::Ended(TaskResult::Failed(why))) => {
                    unmended = Some(why.clone());
                }
                _ => {}
            }
        }
        if !self.case.stopped_services.is_empty() {
            return self.keep_running(format!(
                "waiting for these services to start again after the update: {}",
                self.case.stopped_services.join(", ")
            ));
        }
        let gate = self.case.rules.health_check_command.as_ref();
        self.run_until_well(gate, "waiting for healthCheckCommand to succeed", unmended)
    }

    /// Has a user's command run, again and again until it ends well; then the phase is done.
    /// `closed`: what is said until then; `unmended`: what is said at the end.
    fn run_until_well(
        &self,
        command: Option<&HostCommand>,
        closed: &str,
        unmended: Option<String>,
    ) -> AgentStep {
        let Some(command) = command else {
            return self.report(Outcome::Done, unmended);
        };
        let asked = self.case.look.state().filter(|(task, _)| {
            matches!(task.action, TaskKind::Gate { .. })
                && task.transaction.as_ref() == Some(&self.transaction.id)
                && task.phase == Some(self.transaction.phase)
                && task.boot == *self.case.boot
        });
        match asked {
            Some((_, TaskState::Ended(TaskResult::Done(_)))) => {
                self.report(Outcome::Done, unmended)
            }
            Some((_, TaskState::Ended(TaskResult::Failed(why)))) if !self.gate_is_old() => {
                self.keep_running(format!("{closed}: {why}"))
            }
            _ if self.case.look.is_running() || (asked.is_some() && !self.gate_is_old()) => {
                self.keep_running(closed)
            }
            _ => {
                let action = TaskKind::Gate {
                    command: command.clone(),
                };
                self.act_with(
                    closed,
                    HostAction::StartTask {
                        unit: TaskUnit::Check,
                        action,
                        progress_timeout: None,
                    },
                )
            }
        }
    }

    fn gate_is_old(&self) -> bool {
        self.case
            .look
            .task
            .is_none_or(|task| self.case.uptime.saturating_sub(task.uptime) >= GATE_AGAIN)
    }

    fn give_recovery(
        &self,
        progress_timeout: Option<SignedDuration>,
        k3s: Option<&K3sUpdate>,
    ) -> AgentStep {
        let interrupted = self.case.update.journal.and_then(|j| j.transaction.clone());
        self.act_with(
            "repairing the interrupted installation",
            HostAction::StartTask {
                unit: TaskUnit::Update,
                action: TaskKind::Recover {
                    interrupted,
                    k3s: k3s.cloned(),
                },
                progress_timeout,
            },
        )
    }
}

/// Time at which packages or patches were last installed here, or mended, by the agent.
pub(super) fn installed_at(update: &TaskUnitSnapshot<'_>) -> Option<Timestamp> {
    let (task, stand) = update.state()?;
    (matches!(
        task.action,
        TaskKind::Install { .. } | TaskKind::Recover { .. }
    ) && stand != TaskState::Runs)
        .then_some(task.at)
}

/// Part of this transaction that was not installed, and nothing was changed, since it was refused.
pub(super) fn refused_part(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'_>,
) -> Option<Part> {
    match update.state()? {
        (
            HostTask {
                action: TaskKind::Install { items, .. },
                transaction: of,
                ..
            },
            TaskState::Ended(TaskResult::Refused(_)),
        ) if of.as_ref() == Some(&transaction.id) => Some(items.part_kind()),
        _ => None,
    }
}

/// Findings of the last download of this transaction.
pub(super) fn last_download<'a>(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'a>,
) -> Option<&'a TaskOutput> {
    match update.state()? {
        (task, TaskState::Ended(TaskResult::Done(found @ TaskOutput::Downloaded { .. })))
            if task.transaction.as_ref() == Some(&transaction.id) =>
        {
            Some(found)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
