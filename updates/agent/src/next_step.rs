//! Decides the next step of the update agent without performing I/O. Each decision is derived from
//! the state on disk, so any process can be killed at any time.

mod download;
mod recovery;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    DownloadRequest, FailureCause, HostRules, Outcome, Part, Phase, Step, TrialBootState,
    UpdateTransaction,
};
use updates_api::{BootId, HostCommand, K3sUpdate, TransactionId};

use self::download::{DownloadState, download_ahead, download_state, has_abandoned_download};
use super::task::{HostTask, InstallItems, TaskKind, TaskLog, TaskOutput, TaskResult, TaskUnit};
use super::vip::VipLocation;

pub(super) use self::download::download_progress;

/// The delay before a reboot is requested again if the host has not rebooted. systemd gives
/// services 90 seconds to stop.
const REBOOT_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(150);
/// The time after which a requested reboot is no longer expected. A custom reboot command may delay
/// the reboot, e.g. with `shutdown -r +30`.
const PENDING_REBOOT_TIMEOUT: SignedDuration = SignedDuration::from_hours(1);
/// The time after which a phase fails if the host cannot be queried or changed. D-Bus may be
/// briefly unavailable while D-Bus itself is updated or the host shuts down.
const STUCK_TIMEOUT: Duration = Duration::from_secs(180);
/// The interval between attempts of a failing gate command, such as `healthCheckCommand`.
const GATE_RETRY_INTERVAL: SignedDuration = SignedDuration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskUnitState {
    /// The systemd unit of the task is starting, running or stopping.
    Running,
    /// The systemd unit of the task has failed, and no other task has been started since.
    Failed,
    /// The systemd unit of the task is inactive or does not exist.
    Inactive,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TaskUnitSnapshot<'a> {
    pub task: Option<&'a HostTask>,
    pub journal: Option<&'a TaskLog>,
    pub unit: TaskUnitState,
    /// The host uptime at which the task last reported progress.
    pub last_progress: Option<SignedDuration>,
    /// True if the task file or the log cannot be parsed, because another version wrote the file or
    /// the disk is faulty.
    pub damaged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskState<'a> {
    /// The host task has been written to disk, but has not started and has changed nothing.
    NotStarted,
    Running,
    /// The host task has finished, and the task log contains this result.
    Ended(&'a TaskResult),
    /// The host task started, but was interrupted before writing a result.
    Died,
}

impl<'a> TaskUnitSnapshot<'a> {
    /// Returns the unit's last task and the state of that task, or `None` if there is no task.
    pub(super) fn state(&self) -> Option<(&'a HostTask, TaskState<'a>)> {
        let task = self.task?;
        let state = match self.journal.filter(|j| j.task == task.at) {
            _ if self.unit == TaskUnitState::Running => TaskState::Running,
            None => TaskState::NotStarted,
            Some(TaskLog {
                result: Some(result),
                ..
            }) => TaskState::Ended(result),
            Some(TaskLog { result: None, .. }) => TaskState::Died,
        };
        Some((task, state))
    }

    pub(super) fn is_running(&self) -> bool {
        self.unit == TaskUnitState::Running
    }

    pub(super) fn running_download(&self) -> Option<&'a HostTask> {
        self.task
            .filter(|task| self.is_running() && matches!(task.action, TaskKind::Download { .. }))
    }

    /// Returns the time since a running task started or last reported progress.
    fn time_without_progress(&self, task: &HostTask, uptime: SignedDuration) -> SignedDuration {
        uptime.saturating_sub(
            self.last_progress
                .map_or(task.uptime, |last_progress| last_progress.max(task.uptime)),
        )
    }

    pub(super) fn is_hanging(&self, task: &HostTask, uptime: SignedDuration) -> bool {
        task.progress_timeout.is_some_and(|progress_timeout| {
            self.time_without_progress(task, uptime) > progress_timeout
        })
    }
}

/// The inputs from which the update agent decides its next step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observed<'a> {
    pub now: Timestamp,
    /// The uptime of the host when the update agent observed the host.
    pub uptime: SignedDuration,
    pub boot: &'a BootId,
    pub transaction: Option<&'a UpdateTransaction>,
    /// The request to download packages ahead of an update. Ignored during a transaction.
    pub download: Option<&'a DownloadRequest>,
    pub rules: &'a HostRules,
    pub update: TaskUnitSnapshot<'a>,
    pub check: TaskUnitSnapshot<'a>,
    /// The ID of the transaction for which the running services have been recorded.
    pub services_recorded_for: Option<&'a TransactionId>,
    pub vip_location: VipLocation,
    /// True if the update agent stopped keepalived to release the VIP.
    pub vip_released: bool,
    /// The services that ran before the transaction and are not running now.
    pub stopped_services: &'a [String],
    /// True if the list of available updates may predate the last installation.
    pub listing_stale: bool,
    /// The packages that the transaction has skipped, according to the stored progress.
    pub skipped: &'a [updates_api::PackageName],
    /// The state of the trial boot, or `None` if the host has no trial.
    pub trial_boot: Option<TrialBootState>,
    /// True if smartup overrides the default kernel of the boot loader.
    pub holds_kernel: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HostAction {
    /// Records which critical services are running at the start of a transaction.
    RecordServices,
    StartTask {
        unit: TaskUnit,
        action: TaskKind,
        progress_timeout: Option<SignedDuration>,
    },
    Stop(TaskUnit),
    /// Stops keepalived, so that another server takes over the VIP.
    ReleaseVip,
    /// Starts keepalived, so that this host can hold the VIP again.
    RejoinVrrp,
    /// Stops the timer that would end a trial boot with a reboot.
    StopTrialBootTimer,
}

impl HostAction {
    /// Returns a description of the action for logs. Omits the task's details, because user
    /// commands may contain secrets.
    pub(super) fn describe(&self) -> &'static str {
        match self {
            Self::RecordServices => "record running services",
            Self::StartTask { action, .. } => action.kind_name(),
            Self::Stop(_) => "stop task",
            Self::ReleaseVip => "release the VIP",
            Self::RejoinVrrp => "restart keepalived",
            Self::StopTrialBootTimer => "stop the timer of the trial boot",
        }
    }

    /// Returns true if the action is disruptive, so the update agent must confirm the transaction
    /// with the API first.
    pub(super) fn disturbs_host(&self) -> bool {
        matches!(
            self,
            Self::StartTask {
                action: TaskKind::Install { .. }
                    | TaskKind::Command { .. }
                    | TaskKind::RollBack { .. }
                    | TaskKind::Reboot { .. },
                ..
            } | Self::ReleaseVip
        )
    }
}

/// The progress of the current phase, which the update agent reports to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProgressReport {
    pub outcome: Outcome,
    pub message: Option<String>,
    /// The cause of a failure for which no package version is responsible.
    pub cause: Option<FailureCause>,
    pub part: Option<Part>,
    /// The time at which the update agent last observed progress in the current phase.
    pub at: Timestamp,
}

impl ProgressReport {
    /// Returns the report for a step whose action was postponed. Clears `part`, because the
    /// installation of that part has not started.
    pub(super) fn postponed(self) -> Self {
        Self { part: None, ..self }
    }
}

/// The next action and progress report of the update agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct AgentStep {
    pub action: Option<HostAction>,
    pub report: Option<ProgressReport>,
}

impl AgentStep {
    fn caused_by(self, cause: Option<FailureCause>) -> Self {
        Self {
            report: self.report.map(|report| ProgressReport { cause, ..report }),
            ..self
        }
    }
}

/// Returns the next action and progress report for the observed state of the host.
pub(super) fn next(observed: &Observed<'_>) -> AgentStep {
    let disturbed = observed.transaction.is_some_and(|t| t.phase().disrupts());
    if observed.vip_released && !disturbed {
        return AgentStep {
            action: Some(HostAction::RejoinVrrp),
            report: None,
        };
    }
    if recovery::must_stop_timer(observed) {
        return action_only(Some(HostAction::StopTrialBootTimer));
    }
    if has_abandoned_download(observed) {
        return action_only(Some(HostAction::Stop(TaskUnit::Update)));
    }

    let Some(transaction) = observed.transaction else {
        return action_only(match observed.download {
            Some(request) => download_ahead(observed, request),
            None => abandoned_task_action(observed)
                .or_else(|| recovery::settle_abandoned_trial_boot(observed)),
        });
    };

    let is_early_phase = matches!(
        transaction.phase(),
        Phase::Checking
            | Phase::Downloading
            | Phase::ReleasingVip
            | Phase::PreparingDrain
            | Phase::Draining
            | Phase::Installing
            | Phase::Rebooting
    );
    let view = TransactionView {
        observed,
        transaction,
    };
    if is_early_phase
        && observed.services_recorded_for != Some(&transaction.id)
        && view.own_task().is_none()
    {
        return action_only(Some(HostAction::RecordServices));
    }

    if let Some(step) = view.settle_boot() {
        return step;
    }

    match &transaction.step {
        Step::Checking if transaction.is_for_reboot() => view.check_reboot(),
        Step::Checking | Step::Draining { .. } => AgentStep::default(),
        // The Jobs of the upgrade Plan perform these phases.
        Step::Downloading | Step::Installing if transaction.plan.is_some() => AgentStep::default(),
        Step::Downloading => view.on_downloading(),
        Step::ReleasingVip => view.on_releasing_vip(),
        Step::PreparingDrain => {
            let command = observed.rules.pre_drain_command.as_ref();
            let message = "waiting for preDrainCommand to succeed";
            view.run_until_success(command, message, None)
        }
        Step::Installing => view.on_installing(),
        Step::Rebooting { .. } => view.on_rebooting(),
        Step::RollingBack { updates } => view.on_rolling_back(updates),
        Step::Verifying => view.on_verifying(),
        // Wait for a fresh listing. Otherwise, the controller would immediately request the updates
        // that were just installed.
        Step::Finalizing if transaction.host_modified() && observed.listing_stale => {
            view.keep_running("checking for remaining updates")
        }
        Step::Confirming | Step::Finalizing => view.report(Outcome::Done, None),
        Step::Recovering => {
            let command = observed.rules.post_update_command.as_ref();
            let message = "waiting for postUpdateCommand to succeed";
            view.run_until_success(command, message, None)
        }
    }
}

/// Returns the report for a host that could not be queried or changed for the time `elapsed`. The
/// outcome is `Failed` after [`STUCK_TIMEOUT`], and `Running` before that.
pub(super) fn report_stuck(reason: &str, elapsed: Duration, now: Timestamp) -> ProgressReport {
    let outcome = if elapsed < STUCK_TIMEOUT {
        Outcome::Running
    } else {
        Outcome::Failed
    };
    ProgressReport {
        outcome,
        message: Some(reason.to_owned()),
        cause: (outcome == Outcome::Failed).then_some(FailureCause::HostProblem),
        part: None,
        at: now,
    }
}

/// Returns the report for a host that cannot be queried because the host is executing the reboot
/// of `transaction`, which stops D-Bus before the pods. Returns `None` in any other situation.
pub(super) fn report_shutdown(
    transaction: &UpdateTransaction,
    task: &HostTask,
    now: Timestamp,
) -> Option<ProgressReport> {
    let is_rebooting = transaction.phase() == Phase::Rebooting
        && task.transaction.as_ref() == Some(&transaction.id)
        && matches!(task.action, TaskKind::Reboot { .. });

    is_rebooting.then(|| ProgressReport {
        outcome: Outcome::Running,
        message: Some("rebooting".into()),
        cause: None,
        part: None,
        at: now,
    })
}

/// Returns the inhibitor lock that stopped the last task from rebooting the host, if any.
pub(super) fn inhibited_reboot(update: &TaskUnitSnapshot<'_>) -> Option<String> {
    match update.state()?.1 {
        TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { reason })) => {
            Some(reason.clone())
        }
        _ => None,
    }
}

fn action_only(action: Option<HostAction>) -> AgentStep {
    AgentStep {
        action,
        report: None,
    }
}

/// Returns the action for a running task that is no longer requested. The task is stopped only if
/// it hangs, because an installation must not be interrupted.
fn abandoned_task_action(observed: &Observed<'_>) -> Option<HostAction> {
    let (task, state) = observed.update.state()?;
    (state == TaskState::Running && observed.update.is_hanging(task, observed.uptime))
        .then_some(HostAction::Stop(TaskUnit::Update))
}

/// A running task that must end before the update unit can start another task.
struct OtherWork {
    message: &'static str,
    /// The action that stops the task that blocks the update unit, or `None` if that task must
    /// finish by itself.
    action: Option<HostAction>,
}

/// Returns the running task that prevents the start of a task in the update unit, or `None` if a
/// task can start.
fn other_work(observed: &Observed<'_>) -> Option<OtherWork> {
    let wait = |message| OtherWork {
        message,
        action: None,
    };
    let stop = |message| OtherWork {
        message,
        action: Some(HostAction::Stop(TaskUnit::Update)),
    };

    if observed.check.is_running() {
        return Some(wait("waiting for the update check to finish"));
    }
    if observed.update.damaged && observed.update.is_running() {
        return Some(wait("waiting for a previous update task to finish"));
    }

    let (task, _) = observed
        .update
        .state()
        .filter(|(_, state)| *state == TaskState::Running)?;
    Some(match task.action {
        TaskKind::Download { .. } => stop("stopping the download"),
        _ if observed.update.is_hanging(task, observed.uptime) => {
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
        action: None,
        report: Some(ProgressReport {
            outcome,
            message,
            cause: None,
            part,
            at,
        }),
    }
}

struct TransactionView<'a> {
    observed: &'a Observed<'a>,
    transaction: &'a UpdateTransaction,
}

impl<'a> TransactionView<'a> {
    fn own_task(&self) -> Option<(&'a HostTask, TaskState<'a>)> {
        self.observed
            .update
            .state()
            .filter(|(task, _)| task.transaction.as_ref() == Some(&self.transaction.id))
            // A download ahead of the update has no phase.
            .filter(|(task, _)| task.phase.is_some())
    }

    /// Returns true if the task was created in this boot, and since the current phase last started.
    fn is_current(&self, task: &HostTask) -> bool {
        task.transaction.as_ref() == Some(&self.transaction.id)
            && task.phase == Some(self.transaction.phase())
            && task.phase_since == Some(self.transaction.since.0)
            && task.boot == *self.observed.boot
    }

    fn report(&self, outcome: Outcome, message: Option<String>) -> AgentStep {
        progress_report(outcome, message, None, self.observed.now)
    }

    fn time_ago(&self, time: SignedDuration) -> Timestamp {
        self.observed
            .now
            .checked_sub(time)
            .unwrap_or(self.observed.now)
    }

    fn keep_running(&self, message: impl Into<String>) -> AgentStep {
        self.report(Outcome::Running, Some(message.into()))
    }

    fn act_with(&self, message: impl Into<String>, action: HostAction) -> AgentStep {
        AgentStep {
            action: Some(action),
            ..self.keep_running(message)
        }
    }

    /// Returns how long a task may run without progress in the current phase, or `None` if the
    /// phase has no deadline.
    fn progress_timeout(&self) -> Option<SignedDuration> {
        Some(
            self.transaction
                .deadline
                .as_ref()?
                .0
                .duration_since(self.transaction.since.0),
        )
        .filter(SignedDuration::is_positive)
    }

    fn start_task(&self, message: &str, action: TaskKind) -> AgentStep {
        let progress_timeout = match action {
            TaskKind::Download { .. } | TaskKind::Reboot { .. } => None,
            _ => self.progress_timeout(),
        };
        if let Some(work) = other_work(self.observed) {
            return AgentStep {
                action: work.action,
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
        match download_state(&self.transaction.id, &self.observed.update) {
            DownloadState::Due => {
                let packages = self.transaction.packages.iter().cloned().collect();
                self.start_task(message, TaskKind::Download { packages })
            }
            DownloadState::Running => self.keep_running(message),
            DownloadState::Done(_, message) => self.report(Outcome::Done, message),
            DownloadState::Failed(reason) => self.report(Outcome::Failed, Some(reason)),
        }
    }

    fn not_started(&self) -> AgentStep {
        self.report(Outcome::Failed, Some(start_failure()))
            .caused_by(Some(FailureCause::HostProblem))
    }

    fn on_releasing_vip(&self) -> AgentStep {
        match self.observed.vip_location {
            VipLocation::None | VipLocation::Elsewhere => self.report(Outcome::Done, None),
            VipLocation::Here => self.act_with("releasing the VIP", HostAction::ReleaseVip),
            VipLocation::Lost => {
                self.keep_running("waiting for another server to take over the VIP")
            }
        }
    }

    fn remaining_parts(&self) -> impl Iterator<Item = InstallItems> {
        let mut packages = BTreeSet::new();
        let mut k3s = None;
        for package in &self.transaction.packages {
            match K3sUpdate::of_package(package) {
                // An upgrade to another release also restarts k3s, so an upgrade supersedes a
                // certificate renewal.
                Some(update) => k3s = k3s.max(Some(update)),
                None if self.observed.skipped.contains(package) => {}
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

    /// Returns the step that installs the next part of the transaction (live patches, packages,
    /// then k3s) after the part `done`. The step reports `Done` if no part remains.
    fn install_after(&self, done: Option<Part>) -> AgentStep {
        match self
            .remaining_parts()
            .find(|items| done.is_none_or(|done| items.part_kind() > done))
        {
            None => progress_report(Outcome::Done, None, done, self.observed.now),
            Some(items) => {
                let part = items.part_kind();
                let next =
                    self.start_task("starting the installation", TaskKind::Install { items });
                // Report the part only when its task starts. A part that is still waiting cannot
                // hang.
                let part =
                    matches!(next.action, Some(HostAction::StartTask { .. })).then_some(part);
                AgentStep {
                    report: next.report.map(|report| ProgressReport { part, ..report }),
                    ..next
                }
            }
        }
    }

    /// Returns the next step for a host command that a user requested. The command runs at most
    /// once, regardless of the outcome.
    fn on_command(&self, command: &HostCommand) -> AgentStep {
        let message = format!("running host command {command}");
        let action = TaskKind::Command {
            command: command.clone(),
        };
        match self.own_task() {
            Some((task, state)) if matches!(task.action, TaskKind::Command { .. }) => match state {
                TaskState::Running
                    if self.observed.update.is_hanging(task, self.observed.uptime) =>
                {
                    self.act_with(
                        "stopping an update task that is making no progress",
                        HostAction::Stop(TaskUnit::Update),
                    )
                }
                TaskState::Running => self.keep_running(message),
                TaskState::Ended(TaskResult::Done(_)) => self.report(Outcome::Done, None),
                TaskState::Ended(
                    TaskResult::Failed { reason, .. } | TaskResult::Refused(reason),
                ) => self.report(Outcome::Failed, Some(reason.clone())),
                TaskState::Died => {
                    let reason = format!(
                        "host command {command} was interrupted or stopped making progress"
                    );
                    self.report(Outcome::Failed, Some(reason))
                }
                TaskState::NotStarted if self.observed.update.unit == TaskUnitState::Failed => {
                    self.not_started()
                }
                TaskState::NotStarted => self.start_task(&message, action),
            },
            _ => self.start_task(&message, action),
        }
    }

    fn on_installing(&self) -> AgentStep {
        let request = self.transaction.request.as_ref();
        if let Some(command) = request.and_then(|r| r.command.as_ref()) {
            return self.on_command(command);
        }
        if self.observed.update.damaged {
            return self.on_damaged_state();
        }

        let Some((task, state)) = self.own_task() else {
            // The download phase would have left a task on disk. If the boot ID differs too, the
            // host was replaced by another host with the same name.
            let same_boot = self
                .transaction
                .boot_id()
                .is_none_or(|boot| boot == self.observed.boot);
            let reason = "the host rebooted, and the result of this update is unknown";
            return if same_boot {
                self.install_after(None)
            } else {
                self.report(Outcome::Failed, Some(reason.into()))
            };
        };

        match &task.action {
            TaskKind::Install { items, .. } => self.on_install_task(task, state, items),
            TaskKind::Recover { k3s, .. } => progress_report(
                Outcome::Crashed,
                Some(self.describe_interruption(task)),
                Some(if k3s.is_some() {
                    Part::K3s
                } else {
                    Part::Packages
                }),
                self.observed.now,
            ),
            TaskKind::Reboot { .. } => self.report(
                Outcome::Failed,
                Some("cannot install updates because a reboot has already been requested".into()),
            ),
            _ => self.install_after(None),
        }
    }

    /// Returns the step for an installation whose state files on the host cannot be parsed.
    fn on_damaged_state(&self) -> AgentStep {
        let last_progress_at = self.time_ago(
            self.observed
                .update
                .last_progress
                .map_or(SignedDuration::ZERO, |last_progress| {
                    self.observed.uptime.saturating_sub(last_progress)
                }),
        );
        let reason = "the result of the installation is unknown, because the update's state files \
                      on the host cannot be parsed";
        let (outcome, cause) = if self.observed.update.is_running() {
            (Outcome::Running, None)
        } else {
            (Outcome::Failed, Some(FailureCause::HostProblem))
        };
        progress_report(outcome, Some(reason.into()), None, last_progress_at).caused_by(cause)
    }

    /// Returns the step that follows from the state of the task that installs `items`.
    fn on_install_task(
        &self,
        task: &HostTask,
        state: TaskState<'_>,
        items: &InstallItems,
    ) -> AgentStep {
        let part = Some(items.part_kind());
        match state {
            TaskState::Running => {
                let hangs = self.observed.update.is_hanging(task, self.observed.uptime);
                let last_progress_at = self.time_ago(
                    self.observed
                        .update
                        .time_without_progress(task, self.observed.uptime),
                );
                let next = progress_report(
                    Outcome::Running,
                    Some(format!("installing {}", items.part_kind())),
                    part,
                    last_progress_at,
                );
                AgentStep {
                    action: hangs.then_some(HostAction::Stop(TaskUnit::Update)),
                    ..next
                }
            }
            TaskState::Ended(TaskResult::Done(_)) => self.install_after(part),
            // Continue as if the refused part had never been requested.
            TaskState::Ended(TaskResult::Refused(reason)) => {
                let next = self.install_after(part);
                AgentStep {
                    report: next.report.map(|report| ProgressReport {
                        message: report.message.or_else(|| Some(reason.clone())),
                        ..report
                    }),
                    ..next
                }
            }
            TaskState::Ended(TaskResult::Failed { reason, cause }) => {
                // Report a crash, so that a k3s failure is attributed to the k3s release.
                let outcome = match items {
                    InstallItems::K3s(_) => Outcome::Crashed,
                    _ => Outcome::Failed,
                };
                progress_report(outcome, Some(reason.clone()), part, self.observed.now)
                    .caused_by(*cause)
            }
            TaskState::Died => progress_report(
                Outcome::Crashed,
                Some(self.describe_interruption(task)),
                part,
                self.observed.now,
            ),
            TaskState::NotStarted if self.observed.update.unit == TaskUnitState::Failed => {
                self.not_started()
            }
            // Nothing was installed, so start again from this part.
            TaskState::NotStarted => self.install_after(match items.part_kind() {
                Part::Patches => None,
                Part::Packages => Some(Part::Patches),
                Part::K3s => Some(Part::Packages),
            }),
        }
    }

    fn describe_interruption(&self, task: &HostTask) -> String {
        if task.boot == *self.observed.boot {
            "the installation was interrupted or stopped making progress".into()
        } else {
            "the host rebooted during the installation".into()
        }
    }

    fn on_rebooting(&self) -> AgentStep {
        let requesting = "requesting a reboot";
        let own_task = self.own_task();

        // Use the same reference as the controller, which is the boot ID at the time of the reboot
        // request.
        let before = self
            .transaction
            .boot_id()
            .or(own_task.map(|(task, _)| &task.boot));
        if before.is_some_and(|before| before != self.observed.boot) {
            return self.report(Outcome::Done, None);
        }

        let Some((
            HostTask {
                action: TaskKind::Reboot { command, .. },
                uptime,
                ..
            },
            state,
        )) = own_task.filter(|(task, _)| self.is_current(task))
        else {
            return self.start_reboot_task(requesting);
        };

        let (should_retry, message) = match state {
            TaskState::Running => (false, requesting.to_owned()),
            TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { reason })) => {
                return self.report(Outcome::Failed, Some(reason.clone()));
            }
            // The command may have scheduled a delayed reboot. Running the command again would
            // postpone the reboot further.
            TaskState::Ended(TaskResult::Done(_)) if command.is_some() => {
                (false, "waiting for the scheduled reboot".to_owned())
            }
            TaskState::Ended(TaskResult::Failed { reason, .. }) => (
                true,
                format!("the reboot request failed, will retry: {reason}"),
            ),
            TaskState::Ended(TaskResult::Refused(reason)) => {
                let message = format!("the host did not reboot: {reason}");
                return self.report(Outcome::Failed, Some(message));
            }
            _ => (true, requesting.to_owned()),
        };

        if should_retry && self.observed.uptime.saturating_sub(*uptime) >= REBOOT_RETRY_DELAY {
            self.start_reboot_task(requesting)
        } else {
            self.keep_running(message)
        }
    }

    fn start_reboot_task(&self, message: &str) -> AgentStep {
        self.start_task(
            message,
            TaskKind::Reboot {
                command: self.observed.rules.reboot_command.clone(),
                target: recovery::boot_target(self.transaction),
                // A graceful shutdown ends the operator's pods for good. An admission webhook that
                // waits for the uncordon could then reject their replacements forever.
                keeps_pods: matches!(self.transaction.step, Step::Rebooting { keeps_pods: true })
                    || self.transaction.limits.is_some_and(|l| l.only_server),
            },
        )
    }

    /// Returns true if a requested reboot is still expected. Returns an error message if the reboot
    /// request failed.
    fn is_reboot_pending(&self, task: &HostTask, state: TaskState<'_>) -> Result<bool, String> {
        if !matches!(task.action, TaskKind::Reboot { .. }) || task.boot != *self.observed.boot {
            return Ok(false);
        }
        match state {
            TaskState::Running => Ok(true),
            TaskState::NotStarted
            | TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { .. })) => Ok(false),
            TaskState::Ended(TaskResult::Failed { reason, .. } | TaskResult::Refused(reason)) => {
                Err(format!("the host did not reboot: {reason}"))
            }
            TaskState::Ended(_) | TaskState::Died => {
                Ok(self.observed.uptime.saturating_sub(task.uptime) < PENDING_REBOOT_TIMEOUT)
            }
        }
    }

    fn on_verifying(&self) -> AgentStep {
        let mut warning = None;
        if let Some((task, state)) = self.own_task() {
            match self.is_reboot_pending(task, state) {
                Ok(true) => return self.keep_running("waiting for a pending reboot"),
                Ok(false) => {}
                Err(reason) => warning = Some(reason),
            }

            match (&task.action, state) {
                (TaskKind::Download { .. }, TaskState::Running) => {
                    return self
                        .act_with("stopping the download", HostAction::Stop(TaskUnit::Update));
                }
                (_, TaskState::Running)
                    if self.observed.update.is_hanging(task, self.observed.uptime) =>
                {
                    return self.act_with(
                        "stopping an update task that is making no progress",
                        HostAction::Stop(TaskUnit::Update),
                    );
                }
                (TaskKind::Install { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the installation to finish");
                }
                (TaskKind::Recover { .. }, TaskState::Running) => {
                    return self.keep_running("repairing the interrupted installation");
                }
                (TaskKind::RollBack { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the rollback to finish");
                }
                (TaskKind::Command { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the requested host command to finish");
                }
                (
                    TaskKind::Install {
                        items: InstallItems::Packages(_),
                        ..
                    },
                    TaskState::Died,
                ) => return self.start_recovery(task.progress_timeout, None),
                (
                    TaskKind::Install {
                        items: InstallItems::K3s(update),
                        ..
                    },
                    TaskState::Died,
                ) => return self.start_recovery(task.progress_timeout, Some(update)),
                (TaskKind::Recover { k3s, .. }, TaskState::NotStarted)
                    if self.observed.update.unit != TaskUnitState::Failed =>
                {
                    return self.start_recovery(task.progress_timeout, k3s.as_ref());
                }
                // Attempt the repair only once, because the cause of the crash may crash the host
                // again.
                (TaskKind::Recover { .. }, TaskState::Died | TaskState::NotStarted) => {
                    warning = Some("cannot repair the interrupted installation".to_owned());
                }
                (TaskKind::Recover { .. }, TaskState::Ended(TaskResult::Failed { reason, .. })) => {
                    warning = Some(reason.clone());
                }
                _ => {}
            }

            // The controller rolls back a failed installation if the next check finds damage.
            let has_failed = matches!(
                (&task.action, state),
                (TaskKind::Recover { .. }, _)
                    | (
                        TaskKind::Install { .. },
                        TaskState::Ended(TaskResult::Failed { .. })
                    )
            );
            if has_failed && self.observed.listing_stale {
                return self.keep_running("checking the packages after the failed installation");
            }
        }

        if !self.observed.stopped_services.is_empty() {
            return self.keep_running(format!(
                "waiting for these services to start again after the update: {}",
                self.observed.stopped_services.join(", ")
            ));
        }

        let gate = self.observed.rules.health_check_command.as_ref();
        self.run_until_success(gate, "waiting for healthCheckCommand to succeed", warning)
    }

    /// Returns the next step for a gate command, which is repeated until the command succeeds. The
    /// step then reports the phase as done. `waiting` is the message until then. `warning` is the
    /// message of the final report.
    fn run_until_success(
        &self,
        command: Option<&HostCommand>,
        waiting: &str,
        warning: Option<String>,
    ) -> AgentStep {
        let Some(command) = command else {
            return self.report(Outcome::Done, warning);
        };

        let gate_task = self.observed.check.state().filter(|(task, _)| {
            matches!(task.action, TaskKind::Gate { .. }) && self.is_current(task)
        });
        match gate_task {
            Some((_, TaskState::Ended(TaskResult::Done(_)))) => self.report(Outcome::Done, warning),
            Some((_, TaskState::Ended(TaskResult::Failed { reason, .. })))
                if !self.is_gate_retry_due() =>
            {
                self.keep_running(format!("{waiting}: {reason}"))
            }
            _ if self.observed.check.is_running()
                || (gate_task.is_some() && !self.is_gate_retry_due()) =>
            {
                self.keep_running(waiting)
            }
            _ => {
                let action = TaskKind::Gate {
                    command: command.clone(),
                };
                self.act_with(
                    waiting,
                    HostAction::StartTask {
                        unit: TaskUnit::Check,
                        action,
                        progress_timeout: None,
                    },
                )
            }
        }
    }

    fn is_gate_retry_due(&self) -> bool {
        self.observed.check.task.is_none_or(|task| {
            self.observed.uptime.saturating_sub(task.uptime) >= GATE_RETRY_INTERVAL
        })
    }

    fn start_recovery(
        &self,
        progress_timeout: Option<SignedDuration>,
        k3s: Option<&K3sUpdate>,
    ) -> AgentStep {
        let interrupted = self
            .observed
            .update
            .journal
            .and_then(|j| j.transaction.clone());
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

/// Returns the start time of the last task if that task has ended and requires a new listing: an
/// installation, a repair, a rollback, a change of the default kernel, or a download that skipped
/// builds, which may have been replaced.
pub(super) fn listing_outdated_at(update: &TaskUnitSnapshot<'_>) -> Option<Timestamp> {
    let (task, state) = update.state()?;
    let is_outdated = match task.action {
        TaskKind::Install { .. }
        | TaskKind::Recover { .. }
        | TaskKind::RollBack { .. }
        | TaskKind::SettleBoot
        | TaskKind::RestoreBoot => state != TaskState::Running,
        _ => matches!(state, TaskState::Ended(result) if result.has_skipped_packages()),
    };
    is_outdated.then_some(task.at)
}

/// Returns the part of the transaction whose installation was refused without changing the host.
pub(super) fn refused_part(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'_>,
) -> Option<Part> {
    match update.state()? {
        (
            HostTask {
                action: TaskKind::Install { items, .. },
                transaction: task_transaction,
                ..
            },
            TaskState::Ended(TaskResult::Refused(_)),
        ) if task_transaction.as_ref() == Some(&transaction.id) => Some(items.part_kind()),
        _ => None,
    }
}

/// Returns the output of the transaction's download, if that download is the last task and
/// succeeded.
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
