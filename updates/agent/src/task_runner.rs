//! The task runner, which is the same binary as the update agent but runs in a separate systemd
//! unit on the host.

mod check;
mod daemons;
mod fix_lookup;
mod install;
mod reboot;
mod reboot_prediction;
mod unprepared;

use std::time::Duration;

use config::K3sVersion;
use jiff::Timestamp;
use system::{Error, Machine, Result};
use updates_api::api::RollbackTrigger;
use updates_api::{K3sUpdate, TransactionId};
use updates_packages::{FindManager, PackageManager};

use self::daemons::keep_daemons;
use self::install::needs_space_check;
use crate::history;
use crate::host_command::run_host_command;
use crate::node_runtime::K3sHost;
use crate::recovery::{k3s_restart, rollback};
use crate::state_dir::StateDir;
use crate::task::{
    HostTask, InstallItems, TaskKind, TaskLog, TaskOutput, TaskResult, TaskUnit, host_uptime,
    shorten_text,
};

/// The interval between two checks for task progress, and for inhibitor locks.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for one run of a hook command, such as `healthCheckCommand`.
const HOOK_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a command that a user requested. The update agent stops a hung command earlier.
const COMMAND_TIMEOUT: Duration = Duration::from_hours(24);

/// A task that changes or prepares the k3s installation of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum K3sTask {
    /// A task that checks whether the host can upgrade to the k3s release, and downloads the
    /// release.
    Download(K3sVersion),
    /// A task that upgrades k3s or renews the k3s certificates. An upgrade is rolled back to the
    /// previous release if the new release does not work.
    Update(K3sUpdate),
}

/// Runs the task that the update agent on this host created, and records the result in the task
/// log. `change_k3s` runs the k3s tasks, and must return a `Refused` error if the host is
/// unchanged.
///
/// # Errors
/// Fails if no task is pending, if the task was already started, if the task log cannot be written,
/// or if the host shuts down during an installation. A failure of the task itself is only recorded
/// in the task log.
pub async fn run_task(
    host: &K3sHost,
    find_manager: FindManager<'_>,
    unit: TaskUnit,
    change_k3s: impl AsyncFn(K3sTask) -> Result<()>,
) -> Result<()> {
    let state_dir = StateDir::of(host);
    state_dir.create_directories()?;
    let task = state_dir
        .read_task(unit)?
        .ok_or_else(|| Error::failed("this host has no pending update task to run"))?;
    if state_dir.read_log(unit)?.is_some_and(|j| j.task == task.at) {
        return Err(Error::refused(
            "refusing to run an update task that was already started",
        ));
    }

    let runner = TaskRunner {
        host: host.clone(),
        find_manager,
        state_dir: state_dir.clone(),
        unit,
        at: task.at,
        change_k3s,
    };
    history::record_old_k3s(host, &task).await;
    let outcome = tokio::select! {
        biased;
        outcome = Box::pin(runner.execute(&task)) => outcome,
        never = runner.signal_progress(task.transaction.as_ref()) => match never {},
    };

    let started_log = state_dir.read_log(unit)?.filter(|j| j.task == task.at);
    let installs = matches!(task.action, TaskKind::Install { .. });
    let result = match outcome {
        Ok(result) => result,
        Err(e) => {
            tracing::error!("{}", e.chain_with_hint());
            let reason = shorten_text(&e.chain_with_hint());
            if installs && (started_log.is_none() || e.left_host_unchanged()) {
                TaskResult::Refused(reason)
            } else {
                let cause = updates_packages::failure_cause(&e);
                TaskResult::Failed { reason, cause }
            }
        }
    };

    if installs && !matches!(result, TaskResult::Refused(_)) && is_shutting_down(host).await {
        // An installed package most likely requested the shutdown. Record no result, because the
        // installation did not finish during this boot.
        return Err(Error::failed("the host is shutting down"));
    }

    let has_started = started_log.is_some();
    let log = TaskLog {
        task: task.at,
        transaction: started_log.and_then(|log| log.transaction),
        result: Some(result),
    };
    if has_started {
        state_dir.record_result(unit, &log)?;
    } else {
        state_dir.write_log(unit, &log)?;
    }
    history::record_output(host, task.transaction.as_ref(), &host.recorded_output());
    history::record_outcomes(host, find_manager, &task, &log).await;

    if matches!(
        task.action,
        TaskKind::Install { .. }
            | TaskKind::Recover { .. }
            | TaskKind::Reboot { .. }
            | TaskKind::RollBack { .. }
    ) && let Err(e) = keep_daemons(host).await
    {
        tracing::warn!(
            "daemons started by package scripts will stop when the update task exits: cannot move \
             the daemons to a separate systemd scope: {}",
            e.chain()
        );
    }
    Ok(())
}

/// Returns true if the host is shutting down. Returns false if D-Bus is unreachable, because an
/// installed package may have just restarted D-Bus.
async fn is_shutting_down(host: &Machine) -> bool {
    host.systemd
        .reconnected()
        .is_stopping()
        .await
        .unwrap_or(false)
}

struct TaskRunner<'a, K> {
    host: K3sHost,
    find_manager: FindManager<'a>,
    state_dir: StateDir,
    unit: TaskUnit,
    at: Timestamp,
    change_k3s: K,
}

impl<K: AsyncFn(K3sTask) -> Result<()>> TaskRunner<'_, K> {
    fn manager(&self) -> Result<Box<dyn PackageManager>> {
        (self.find_manager)(&self.host)
    }

    fn record_start(
        &self,
        transaction: Option<updates_packages::PackageTransaction>,
    ) -> Result<()> {
        self.state_dir.write_log(
            self.unit,
            &TaskLog {
                task: self.at,
                transaction,
                result: None,
            },
        )
    }

    /// Records the host uptime in the state directory whenever the running task makes progress.
    /// Also records the output of the update `id`, which a hung or crashed task could not do at its
    /// end. Never returns.
    async fn signal_progress(&self, id: Option<&TransactionId>) -> std::convert::Infallible {
        let mut before = self.host.progress_mark();
        let mut recorded = String::new();
        loop {
            let mark = self.host.progress_mark();
            if mark.has_advanced_since(&before)
                && let Err(e) = self
                    .state_dir
                    .record_progress(self.unit, host_uptime(&self.host))
            {
                tracing::warn!("{}", e.chain());
            }
            before = mark;

            let output = self.host.recorded_output();
            if output != recorded {
                history::record_output(&self.host, id, &output);
                recorded = output;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn execute(&self, task: &HostTask) -> Result<TaskResult> {
        let rules = &task.rules;
        // The host guard and an administrator can roll back outside the update unit.
        let _lock = match self.unit {
            TaskUnit::Update => Some(rollback::wait_for_lock(&self.host).await?),
            TaskUnit::Check => None,
        };

        let output = match &task.action {
            TaskKind::Check {
                listing,
                fix,
                lookup,
                withheld,
            } => {
                self.record_start(None)?;
                if let Some(withheld) = withheld
                    && let Err(e) = Box::pin(self.settle_kernels(rules, withheld)).await
                {
                    tracing::warn!("cannot select the default kernel: {}", e.chain());
                }

                let mut result = self.check_updates(*listing, rules).await;
                let (host, find_manager) = (&self.host, self.find_manager);
                if let Some(fix) = fix {
                    let found = Box::pin(fix_lookup::run(host, find_manager, fix, &result)).await;
                    result.fix = Some(found);
                }
                if let Some(task) = lookup {
                    let found = Box::pin(fix_lookup::run(host, find_manager, task, &result)).await;
                    result.lookup = Some(Box::new(found));
                }
                if fix.is_none() && lookup.is_none() && matches!(result.packages, Some(Ok(_))) {
                    Box::pin(self.keep_installed(task)).await;
                }
                Ok(TaskOutput::Checked(Box::new(result)))
            }
            TaskKind::Gate { command } => {
                self.record_start(None)?;
                run_host_command(&self.host, command, HOOK_TIMEOUT).await?;
                Ok(TaskOutput::Nothing {})
            }
            TaskKind::Command { command } => {
                self.record_start(None)?;
                run_host_command(&self.host, command, COMMAND_TIMEOUT).await?;
                // If the command has installed a kernel, the reboot after it must be a trial boot.
                Ok(TaskOutput::RebootChecked {
                    reboot: self.reboot_need(rules).await,
                })
            }
            TaskKind::Download { packages } => {
                let log = self.state_dir.read_log(self.unit)?;
                let previous = log.and_then(|log| log.result);
                let check_space = needs_space_check(task.phase, previous.as_ref());
                self.record_start(None)?;
                self.download_all(task, packages, check_space).await
            }
            TaskKind::Install {
                items: InstallItems::Patches(patches),
            } => self.install_patches(patches, rules).await,
            TaskKind::Install {
                items: InstallItems::Packages(packages),
            } => self.install_packages(task, packages).await,
            TaskKind::Install {
                items: InstallItems::K3s(update),
            } => {
                self.record_start(None)?;
                (self.change_k3s)(K3sTask::Update(update.clone())).await?;
                Ok(TaskOutput::RebootChecked {
                    reboot: self.reboot_need(rules).await,
                })
            }
            TaskKind::Recover { interrupted, k3s } => {
                self.record_start(interrupted.clone())?;
                if let Some(update) = k3s {
                    (self.change_k3s)(K3sTask::Update(update.clone())).await?;
                } else {
                    self.manager()?
                        .recover(&self.host, interrupted.as_ref())
                        .await?;
                    if let Some(transaction) = interrupted {
                        updates_packages::request_reboot_after_recovery(&self.host, transaction)?;
                    }
                }
                Ok(TaskOutput::Nothing {})
            }
            TaskKind::CheckReboot => {
                self.record_start(None)?;
                Ok(TaskOutput::RebootChecked {
                    reboot: self.reboot_need(rules).await,
                })
            }
            TaskKind::RollBack { updates, requested } => {
                self.record_start(None)?;
                let had_routes = k3s_restart::has_pod_routes(&self.host);
                let trigger = RollbackTrigger::Controller;
                rollback::roll_back(
                    &self.host,
                    self.find_manager,
                    rules,
                    updates,
                    trigger,
                    requested.is_some(),
                )
                .await?;
                if let Some(target) = requested {
                    rollback::ensure_removed(
                        &self.host,
                        &target.transaction,
                        target.package.as_ref(),
                    )?;
                }
                let reboot = self.reboot_need(rules).await;
                k3s_restart::restore_routes(&self.host, updates, had_routes).await;
                Ok(TaskOutput::RebootChecked { reboot })
            }
            TaskKind::SettleBoot => {
                self.record_start(None)?;
                updates_boot::confirm(&self.host).await?;
                rollback::release_kernels(&self.host, self.find_manager).await?;
                Ok(TaskOutput::Nothing {})
            }
            TaskKind::RestoreBoot => {
                self.record_start(None)?;
                if let Some(notice) = updates_boot::restore(&self.host).await? {
                    tracing::warn!("{notice}");
                }
                Ok(TaskOutput::Nothing {})
            }
            TaskKind::Reboot {
                command,
                target,
                keeps_pods,
            } => {
                self.record_start(None)?;
                return self
                    .reboot(command.as_ref(), target, *keeps_pods, rules)
                    .await;
            }
        };
        output.map(TaskResult::Done)
    }
}
