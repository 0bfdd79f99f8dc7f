//! The agent's next step. Pure: it is decided anew each time from what is on the disk, so that
//! nothing depends on who was killed when.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use updates::api::{HostRules, Outcome, Part, Phase, UpdateTransaction};
use updates::{BootId, HostCommand, K3sUpdate, TransactionId};

use super::task::{HostTask, InstallItems, TaskKind, TaskLog, TaskOutput, TaskResult, TaskUnit};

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
    pub order: Option<&'a HostTask>,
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
        let order = self.order?;
        let stand = match self.journal.filter(|j| j.order == order.at) {
            _ if self.unit == TaskUnitState::Runs => TaskState::Runs,
            None => TaskState::NotBegun,
            Some(TaskLog { end: Some(end), .. }) => TaskState::Ended(end),
            Some(TaskLog { end: None, .. }) => TaskState::Died,
        };
        Some((order, stand))
    }

    fn is_running(&self) -> bool {
        self.unit == TaskUnitState::Runs
    }

    /// Time for which an order that runs has given no sign of progress.
    fn silent_for(&self, order: &HostTask, up: SignedDuration) -> SignedDuration {
        up.saturating_sub(self.sign.map_or(order.up, |sign| sign.max(order.up)))
    }

    fn is_hanging(&self, order: &HostTask, up: SignedDuration) -> bool {
        order
            .patience
            .is_some_and(|patience| self.silent_for(order, up) > patience)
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
    pub up: SignedDuration,
    pub boot: &'a BootId,
    pub transaction: Option<&'a UpdateTransaction>,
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
        work: TaskKind,
        patience: Option<SignedDuration>,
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
            Self::NoteServices => "note services",
            Self::StartTask { work, .. } => work.kind_name(),
            Self::Stop(_) => "stop",
            Self::ReleaseVip => "let go of the floating address",
            Self::RejoinVrrp => "take part in the floating address",
        }
    }

    /// True if it may only be done after the API was asked whether it is still wanted.
    pub(super) fn disturbs_host(&self) -> bool {
        matches!(
            self,
            Self::StartTask {
                work: TaskKind::Install { .. } | TaskKind::Command { .. } | TaskKind::Reboot { .. },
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
        Some(Phase::HandingOver | Phase::Draining | Phase::Installing | Phase::Rebooting)
    );
    if case.vip_released && !disturbed {
        return AgentStep {
            act: Some(HostAction::RejoinVrrp),
            say: None,
        };
    }
    let Some(transaction) = case.transaction else {
        return act_next(unwanted_action(case));
    };
    let begins = !matches!(
        transaction.phase,
        Phase::Verifying | Phase::Broken | Phase::Releasing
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
        Phase::HandingOver => with.handing_over(),
        Phase::Installing => with.on_installing(),
        Phase::Rebooting => with.on_rebooting(),
        Phase::Verifying | Phase::Broken => with.on_verifying(),
        // or the node would be asked at once for what it has
        Phase::Releasing if transaction.touched && case.listing_stale => {
            with.keep_running("looks for updates")
        }
        Phase::Releasing => {
            let command = case.rules.release_command.as_ref();
            let closed = "the command after the update has not ended well yet";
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
    let (order, stand) = case.update.state()?;
    let over =
        matches!(order.work, TaskKind::Download { .. }) || case.update.is_hanging(order, case.up);
    (stand == TaskState::Runs && over).then_some(HostAction::Stop(TaskUnit::Update))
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
            .filter(|(order, _)| order.transaction.as_ref() == Some(&self.transaction.id))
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

    /// Step for what must end before the host is changed.
    fn other_work(&self) -> Option<AgentStep> {
        if self.case.look.is_running() {
            return Some(self.keep_running("waits until it has looked for updates"));
        }
        if self.case.update.damaged && self.case.update.is_running() {
            return Some(self.keep_running("waits until an update before this one has ended"));
        }
        let (order, _) = self
            .case
            .update
            .state()
            .filter(|(_, stand)| *stand == TaskState::Runs)?;
        Some(match order.work {
            TaskKind::Download { .. } => {
                self.act_with("ends a download", HostAction::Stop(TaskUnit::Update))
            }
            _ if self.case.update.is_hanging(order, self.case.up) => {
                self.act_with("ends what hangs", HostAction::Stop(TaskUnit::Update))
            }
            _ => self.keep_running("waits until an update before this one has ended"),
        })
    }

    fn give_task(&self, message: &str, work: TaskKind) -> AgentStep {
        let patience = match work {
            TaskKind::Install { .. } | TaskKind::Command { .. } => self.phase_patience(),
            _ => None,
        };
        self.other_work().unwrap_or_else(|| {
            self.act_with(
                message,
                HostAction::StartTask {
                    unit: TaskUnit::Update,
                    work,
                    patience,
                },
            )
        })
    }

    fn on_downloading(&self) -> AgentStep {
        let message = "downloads packages";
        match self.own_task() {
            Some((
                HostTask {
                    work: TaskKind::Download { .. },
                    ..
                },
                stand,
            )) => match stand {
                TaskState::Runs => self.keep_running(message),
                TaskState::Ended(TaskResult::Done(_)) => self.report(Outcome::Done, None),
                TaskState::Ended(TaskResult::Failed(why) | TaskResult::Refused(why)) => {
                    self.report(Outcome::Failed, Some(why.clone()))
                }
                TaskState::NotBegun if self.case.update.unit == TaskUnitState::Failed => {
                    self.not_started()
                }
                // as often as it takes, until the phase's deadline
                TaskState::NotBegun | TaskState::Died => self.give_download(message),
            },
            _ => self.give_download(message),
        }
    }

    fn give_download(&self, message: &str) -> AgentStep {
        self.give_task(
            message,
            TaskKind::Download {
                packages: self.transaction.packages.iter().cloned().collect(),
            },
        )
    }

    fn not_started(&self) -> AgentStep {
        let why = format!(
            "what was to be done could not be started on the host: journalctl -u {}",
            TaskUnit::Update.unit_name()
        );
        self.report(Outcome::Failed, Some(why))
    }

    fn handing_over(&self) -> AgentStep {
        match self.case.floating {
            FloatingAddress::None | FloatingAddress::Elsewhere => {
                let command = self.case.rules.drain_command.as_ref();
                let closed = "the command before the drain has not ended well yet";
                self.run_until_well(command, closed, None)
            }
            FloatingAddress::Here => {
                self.act_with("gives the floating address away", HostAction::ReleaseVip)
            }
            FloatingAddress::Lost => {
                self.keep_running("no other server answers at the floating address yet")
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
                    "installs",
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
        let message = format!("runs {command}");
        let work = TaskKind::Command {
            command: command.clone(),
        };
        match self.own_task() {
            Some((order, stand)) if matches!(order.work, TaskKind::Command { .. }) => match stand {
                TaskState::Runs if self.case.update.is_hanging(order, self.case.up) => {
                    self.act_with("ends what hangs", HostAction::Stop(TaskUnit::Update))
                }
                TaskState::Runs => self.keep_running(message),
                TaskState::Ended(TaskResult::Done(_)) => self.report(Outcome::Done, None),
                TaskState::Ended(TaskResult::Failed(why) | TaskResult::Refused(why)) => {
                    self.report(Outcome::Failed, Some(why.clone()))
                }
                TaskState::Died => {
                    let why = format!("{command} ended in the middle, or hung");
                    self.report(Outcome::Failed, Some(why))
                }
                TaskState::NotBegun if self.case.update.unit == TaskUnitState::Failed => {
                    self.not_started()
                }
                TaskState::NotBegun => self.give_task(&message, work),
            },
            _ => self.give_task(&message, work),
        }
    }

    fn on_installing(&self) -> AgentStep {
        let request = self.transaction.request.as_ref();
        if let Some(command) = request.and_then(|r| r.command.as_ref()) {
            return self.on_command(command);
        }
        if self.case.update.damaged {
            let alive = self.time_ago(self.case.update.sign.map_or(SignedDuration::ZERO, |sign| {
                self.case.up.saturating_sub(sign)
            }));
            let why = "what the host was told to do cannot be understood any more, and so it is \
                       not known how it ended";
            let outcome = if self.case.update.is_running() {
                Outcome::Running
            } else {
                Outcome::Failed
            };
            return progress_report(outcome, Some(why.into()), None, alive);
        }
        let Some((order, stand)) = self.own_task() else {
            // what was downloaded for it would have left its order: this host is another one, of
            // the same name
            let ours = self
                .transaction
                .boot_id
                .as_ref()
                .is_none_or(|boot| boot == self.case.boot);
            let why = "the host has been rebooted, and knows nothing of this update";
            return if ours {
                self.install_after(None)
            } else {
                self.report(Outcome::Failed, Some(why.into()))
            };
        };
        match &order.work {
            TaskKind::Install { items, .. } => {
                let part = Some(items.part_kind());
                match stand {
                    TaskState::Runs => {
                        let hangs = self.case.update.is_hanging(order, self.case.up);
                        let alive = self.time_ago(self.case.update.silent_for(order, self.case.up));
                        let next = progress_report(
                            Outcome::Running,
                            Some(format!("installs {}", items.part_kind())),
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
                        Some(self.describe_death(order)),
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
                Some(self.describe_death(order)),
                Some(if k3s.is_some() {
                    Part::K3s
                } else {
                    Part::Packages
                }),
                self.case.now,
            ),
            TaskKind::Reboot { .. } => self.report(
                Outcome::Failed,
                Some("nothing is installed after the reboot".into()),
            ),
            _ => self.install_after(None),
        }
    }

    fn describe_death(&self, order: &HostTask) -> String {
        if order.boot == *self.case.boot {
            "the program that installs ended in the middle, or hung".into()
        } else {
            "the host rebooted in the middle of the installation".into()
        }
    }

    fn on_rebooting(&self) -> AgentStep {
        let asks = "asks for a reboot";
        let ours = self.own_task();
        // the controller goes by the boot in which it asked for another one
        let before = self
            .transaction
            .boot_id
            .as_ref()
            .or(ours.map(|(order, _)| &order.boot));
        if before.is_some_and(|before| before != self.case.boot) {
            return self.report(Outcome::Done, None);
        }
        let Some((
            HostTask {
                work: TaskKind::Reboot { command, .. },
                up,
                ..
            },
            stand,
        )) = ours.filter(|(order, _)| order.boot == *self.case.boot)
        else {
            return self.give_reboot_task(asks);
        };
        let (again, message) = match stand {
            TaskState::Runs => (false, asks.to_owned()),
            // it may have put the reboot off: once more would put it off again
            TaskState::Ended(TaskResult::Done(_)) if command.is_some() => {
                (false, "waits for the reboot that was asked for".to_owned())
            }
            TaskState::Ended(TaskResult::Failed(why)) => (true, format!("{asks}: {why}")),
            _ => (true, asks.to_owned()),
        };
        if again && self.case.up.saturating_sub(*up) >= REBOOT_AGAIN {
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
    fn reboot_comes(&self, order: &HostTask, stand: TaskState<'_>) -> Result<bool, String> {
        if !matches!(order.work, TaskKind::Reboot { .. }) || order.boot != *self.case.boot {
            return Ok(false);
        }
        match stand {
            TaskState::Runs => Ok(true),
            TaskState::NotBegun => Ok(false),
            TaskState::Ended(TaskResult::Failed(why)) => {
                Err(format!("the host did not reboot: {why}"))
            }
            TaskState::Ended(_) | TaskState::Died => {
                Ok(self.case.up.saturating_sub(order.up) < REBOOT_COMES)
            }
        }
    }

    fn on_verifying(&self) -> AgentStep {
        let mut unmended = None;
        if let Some((order, stand)) = self.own_task() {
            match self.reboot_comes(order, stand) {
                Ok(true) => return self.keep_running("a reboot was asked for, and may still come"),
                Ok(false) => {}
                Err(why) => unmended = Some(why),
            }
            match (&order.work, stand) {
                (TaskKind::Download { .. }, TaskState::Runs) => {
                    return self.act_with("ends a download", HostAction::Stop(TaskUnit::Update));
                }
                (_, TaskState::Runs) if self.case.update.is_hanging(order, self.case.up) => {
                    return self.act_with("ends what hangs", HostAction::Stop(TaskUnit::Update));
                }
                (TaskKind::Install { .. }, TaskState::Runs) => {
                    return self.keep_running("still installs");
                }
                (TaskKind::Recover { .. }, TaskState::Runs) => {
                    return self.keep_running("mends packages");
                }
                (TaskKind::Command { .. }, TaskState::Runs) => {
                    return self.keep_running("the command that was asked for still runs");
                }
                (
                    TaskKind::Install {
                        items: InstallItems::Packages(_),
                        ..
                    },
                    TaskState::Died,
                ) => return self.give_recovery(order.patience, None),
                (
                    TaskKind::Install {
                        items: InstallItems::K3s(update),
                        ..
                    },
                    TaskState::Died,
                ) => return self.give_recovery(order.patience, Some(update)),
                (TaskKind::Recover { k3s, .. }, TaskState::NotBegun)
                    if self.case.update.unit != TaskUnitState::Failed =>
                {
                    return self.give_recovery(order.patience, k3s.as_ref());
                }
                // once is enough: what made the host crash may do so again
                (TaskKind::Recover { .. }, TaskState::Died | TaskState::NotBegun) => {
                    unmended = Some("packages could not be mended".to_owned());
                }
                (TaskKind::Recover { .. }, TaskState::Ended(TaskResult::Failed(why))) => {
                    unmended = Some(why.clone());
                }
                _ => {}
            }
        }
        if !self.case.stopped_services.is_empty() {
            return self.keep_running(format!(
                "not running as before: {}",
                self.case.stopped_services.join(", ")
            ));
        }
        let gate = self.case.rules.gate_command.as_ref();
        self.run_until_well(gate, "the gate command has not ended well yet", unmended)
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
        let asked = self.case.look.state().filter(|(order, _)| {
            matches!(order.work, TaskKind::Gate { .. })
                && order.transaction.as_ref() == Some(&self.transaction.id)
                && order.phase == Some(self.transaction.phase)
                && order.boot == *self.case.boot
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
                let work = TaskKind::Gate {
                    command: command.clone(),
                };
                self.act_with(
                    closed,
                    HostAction::StartTask {
                        unit: TaskUnit::Look,
                        work,
                        patience: None,
                    },
                )
            }
        }
    }

    fn gate_is_old(&self) -> bool {
        self.case
            .look
            .order
            .is_none_or(|order| self.case.up.saturating_sub(order.up) >= GATE_AGAIN)
    }

    fn give_recovery(
        &self,
        patience: Option<SignedDuration>,
        k3s: Option<&K3sUpdate>,
    ) -> AgentStep {
        let interrupted = self.case.update.journal.and_then(|j| j.transaction.clone());
        self.act_with(
            "mends packages",
            HostAction::StartTask {
                unit: TaskUnit::Update,
                work: TaskKind::Recover {
                    interrupted,
                    k3s: k3s.cloned(),
                },
                patience,
            },
        )
    }
}

/// Time at which packages or patches were last installed here, or mended, by the agent.
pub(super) fn installed_at(update: &TaskUnitSnapshot<'_>) -> Option<Timestamp> {
    let (order, stand) = update.state()?;
    (matches!(
        order.work,
        TaskKind::Install { .. } | TaskKind::Recover { .. }
    ) && stand != TaskState::Runs)
        .then_some(order.at)
}

/// Part of this transaction that was not installed, and nothing was changed, since it was refused.
pub(super) fn refused_part(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'_>,
) -> Option<Part> {
    match update.state()? {
        (
            HostTask {
                work: TaskKind::Install { items, .. },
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
        (order, TaskState::Ended(TaskResult::Done(found @ TaskOutput::Downloaded { .. })))
            if order.transaction.as_ref() == Some(&transaction.id) =>
        {
            Some(found)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
