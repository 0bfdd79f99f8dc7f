//! Decides the next step of the update agent without performing I/O. Each decision is derived from
//! the state on disk, so any process can be killed at any time.

mod download;
mod install;
mod reboot;
mod recovery;
mod task_unit;
mod verify;

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    DownloadRequest, FailureCause, HostRules, Outcome, Part, Phase, Step, TrialBootState,
    UpdateTransaction,
};
use updates_api::{BootId, K3sUpdate, TransactionId};

use self::download::{DownloadState, download_ahead, download_state, has_abandoned_download};
use crate::task::{HostTask, TaskKind, TaskUnit};
use crate::vip::VipLocation;

pub(super) use self::download::download_progress;
pub(super) use self::task_unit::{
    TaskState, TaskUnitSnapshot, TaskUnitState, inhibited_reboot, last_download,
    listing_outdated_at, refused_part,
};

/// The time after which a phase fails if the host cannot be queried or changed. D-Bus may be
/// briefly unavailable while D-Bus itself is updated or the host shuts down.
const STUCK_TIMEOUT: Duration = Duration::from_secs(180);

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
    pub skipped: &'a [updates_api::PackageId],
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
        Step::Finalizing { .. } if transaction.host_modified() && observed.listing_stale => {
            view.keep_running("checking for remaining updates")
        }
        Step::Confirming | Step::Finalizing { .. } => view.report(Outcome::Done, None),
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

#[cfg(test)]
mod tests;
