//! Decisions in the phase `Installing`.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use updates_api::api::{FailureCause, Outcome, Part};
use updates_api::{HostCommand, K3sUpdate};

use super::task_unit::{TaskState, TaskUnitState};
use super::{AgentStep, HostAction, ProgressReport, TransactionView, progress_report};
use crate::task::{HostTask, InstallItems, TaskKind, TaskResult, TaskUnit};

impl TransactionView<'_> {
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

    pub(super) fn on_installing(&self) -> AgentStep {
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
}
