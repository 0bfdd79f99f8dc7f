//! The task runner, which is the same binary as the update agent but runs in a separate systemd
//! unit on the host.

mod fix_lookup;

use std::collections::BTreeSet;

use std::time::Duration;

use config::K3sVersion;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k3s::K3sHost;
use system::{Context as _, Error, ErrorKind, Machine, Result, Systemd};
use tokio::time::Instant;
use updates_api::api::{HostRules, Phase, RebootNeed, RollbackTrigger, WithheldKernels};
use updates_api::{FoundUpdate, HostCommand, K3sUpdate, PackageName, PatchName, TransactionId};
use updates_packages::rollback::is_part_of_kernel;
use updates_packages::{
    FindManager, PackageManager, ReadyKernel, RebootSentinel, RebootStatus, ResolvedUpdate,
    needs_reboot, reboot_blocker,
};

use super::history;
use super::host_command::{REBOOT_TIMEOUT, find_host_command, run_host_command};
use super::outdated_services::{
    OutdatedServices, restart_outdated_services, with_outdated_services,
};
use super::packet_filters::request_reboot_for_filters;
use super::processes::process_ids;
use super::recovery::{kernel, rollback};
use super::state_dir::StateDir;
use super::task::{
    BootTarget, CheckResult, HostTask, InstallItems, RecoveryOutlook, TaskKind, TaskLog,
    TaskOutput, TaskResult, TaskUnit, host_uptime, reboot_need, shorten_text,
};
use super::update_check::{find_packages, query_upgrades};

/// The interval between two checks for task progress, and for inhibitor locks.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for one run of a hook command, such as `healthCheckCommand`.
const HOOK_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a command that a user requested. The update agent stops a hung command earlier.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The timeout for checking whether a reboot is needed or blocked. An installation does not finish
/// until these checks return.
const REBOOT_CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for systemd to move processes out of the task runner's unit.
const SCOPE_MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which an inhibitor lock defers a reboot. The value is below one minute, which is
/// the shortest `timeouts.reboot`.
const INHIBITOR_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a check waits for the lock that an exiting host guard holds briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Moves daemons that package scripts started outside systemd to a separate scope, so that the
/// daemons outlive the task runner's unit.
async fn keep_daemons(host: &Machine) -> Result<()> {
    let own_pid = host.process_id();
    let started = Instant::now();
    let scope = format!("smartup-daemons-{own_pid}.scope");
    let mut moved = Ok(());

    loop {
        let pids = other_processes(host, own_pid)?;
        if pids.is_empty() {
            return Ok(());
        }
        if started.elapsed() > SCOPE_MOVE_TIMEOUT {
            return moved;
        }

        // The loop retries in case a process exited in the meantime. systemd rejects the request
        // once the scope exists.
        tracing::info!(
            scope,
            "package scripts started background processes (PIDs {pids:?}); moving them to their \
             own systemd scope so that they keep running after the update"
        );
        moved = host
            .systemd
            .reconnected()
            .move_to_scope(
                &scope,
                "Daemons started by package scripts during a smartup update",
                &pids,
            )
            .await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the IDs of all other processes that are in the same cgroups as the given process.
fn other_processes(host: &Machine, own_pid: u32) -> Result<Vec<u32>> {
    let own_cgroups =
        read_cgroups(host, own_pid).context("cannot read the cgroup of this process")?;
    Ok(process_ids(host)?
        .filter(|id| {
            *id != own_pid && read_cgroups(host, *id).is_ok_and(|cgroups| cgroups == own_cgroups)
        })
        .collect())
}

/// Returns the cgroups of a process, as listed in `/proc/<pid>/cgroup`.
fn read_cgroups(host: &Machine, id: u32) -> std::io::Result<Vec<u8>> {
    host.fs.read(format!("/proc/{id}/cgroup"))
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
                withheld,
            } => {
                self.record_start(None)?;
                if let Some(withheld) = withheld
                    && let Err(e) = Box::pin(self.settle_kernels(rules, withheld)).await
                {
                    tracing::warn!("cannot select the default kernel: {}", e.chain());
                }

                let mut result = self.check_updates(*listing, rules).await;
                if let Some(fix) = fix {
                    result.fix =
                        Some(fix_lookup::run(&self.host, self.find_manager, fix, &result).await);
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
            } => {
                self.install_packages(task.transaction.as_ref(), packages, rules)
                    .await
            }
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
                Ok(TaskOutput::RebootChecked {
                    reboot: self.reboot_need(rules).await,
                })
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

    /// Applies the controller's verdicts on an idle host. An administrator may also have booted or
    /// removed the kernel that caused a protection.
    async fn settle_kernels(&self, rules: &HostRules, withheld: &WithheldKernels) -> Result<()> {
        let lock = tokio::time::timeout(LOCK_TIMEOUT, rollback::wait_for_lock(&self.host));
        let _lock = lock
            .await
            .context("an update task or a rollback is in progress")??;

        let manager = self.manager().ok();
        kernel::withhold(&self.host, manager.as_deref(), rules, withheld).await?;
        rollback::release_kernels(&self.host, self.find_manager).await
    }

    /// Reboots the host, or returns `Refused` if the host might not boot again. A rollback skips that
    /// check, because the controller has already decided. Inhibitor locks always apply.
    async fn reboot(
        &self,
        command: Option<&HostCommand>,
        target: &BootTarget,
        keeps_pods: bool,
        rules: &HostRules,
    ) -> Result<TaskResult> {
        let rolls_back = *target == BootTarget::Previous;
        let systemd = self.host.systemd.reconnected();
        let inhibited = |reason: String| {
            let reason = shorten_text(&reason);
            Ok(if rolls_back {
                // A rollback cannot be deferred. The update agent repeats a failed task.
                TaskResult::failed(reason)
            } else {
                TaskResult::Done(TaskOutput::RebootInhibited { reason })
            })
        };
        if let Some(reason) = lasting_inhibitor(&systemd).await {
            return inhibited(reason);
        }

        // The boot checks ignore a withheld kernel.
        if let BootTarget::New { kernel, .. } = target {
            updates_boot::readmit(&self.host, |release| release == kernel).await?;
        }
        if !rolls_back && let Some(blocker) = self.find_reboot_blocker(rules).await {
            tracing::error!("refusing to reboot the host: {blocker}");
            return Ok(TaskResult::Refused(shorten_text(&blocker)));
        }
        if let Err(e) = kernel::select(&self.host, rules, target).await {
            return Ok(TaskResult::Refused(shorten_text(&e.chain_with_hint())));
        }
        self.host.sync_disks();

        // The steps above can take minutes, and logind before systemd 257 lets root bypass locks.
        if let Some(reason) = systemd.reboot_inhibitor().await {
            return inhibited(reason);
        }
        if let Some(command) = command {
            run_host_command(&self.host, command, REBOOT_TIMEOUT).await?;
        } else if keeps_pods {
            systemd.reboot_without_logind().await?;
        } else {
            systemd.reboot().await?;
        }
        Ok(TaskResult::Done(TaskOutput::Nothing {}))
    }

    /// Returns the reason why the host must not reboot, or `None` if a reboot is safe. A failed
    /// check also blocks the reboot.
    async fn find_reboot_blocker(&self, rules: &HostRules) -> Option<String> {
        let manager = self.manager().ok();
        let check = reboot_blocker(&self.host, manager.as_deref(), &rules.skip_boot_checks);
        match tokio::time::timeout(REBOOT_CHECK_TIMEOUT, check).await {
            Ok(Ok(blocker)) => blocker,
            Ok(Err(e)) => Some(format!(
                "cannot check whether a reboot is safe: {}",
                e.chain()
            )),
            Err(_) => Some(format!(
                "the check of the package database timed out after {}s",
                REBOOT_CHECK_TIMEOUT.as_secs()
            )),
        }
    }

    async fn check_updates(&self, listing: bool, rules: &HostRules) -> CheckResult {
        let mut unreachable = Vec::new();
        let mut forecast = None;
        let mut unclassified = false;
        let mut refusal = None;
        let manager = self.manager().ok();

        let (packages, patches) = if listing {
            let packages = match manager.as_deref() {
                Some(manager) => match query_upgrades(&self.host, manager, &rules.packages).await {
                    Ok(available) => {
                        forecast = Some(
                            updates_packages::rollback::forecast(&self.host, manager, &available)
                                .await,
                        );
                        unclassified = available.unclassified;
                        refusal.clone_from(&available.refusal);
                        let found =
                            find_packages(&self.host, manager, available, &mut unreachable).await;
                        Some(found.map_err(|e| shorten_text(&e.chain())))
                    }
                    Err(e) => Some(Err(shorten_text(&e.chain()))),
                },
                None => None,
            };
            let patches = match ReadyKernel::detect(&self.host) {
                Some(live) => Some(
                    live.available(&self.host)
                        .await
                        .map_err(|e| shorten_text(&e.chain())),
                ),
                None => None,
            };
            (packages, patches)
        } else {
            (None, None)
        };

        let replaced_updater = if listing && let Some(manager) = manager.as_deref() {
            crate::auto_updates::describe_takeover(&self.host, manager, rules).await
        } else {
            None
        };
        let recovery = if listing {
            Some(RecoveryOutlook {
                no_fallback: kernel::no_fallback(&self.host, rules).await,
                forecast,
            })
        } else {
            None
        };

        CheckResult {
            recovery,
            replaced_updater: replaced_updater.as_deref().map(shorten_text),
            unclassified,
            refusal,
            packages,
            unreachable,
            patches,
            fix: None,
            certificates: if listing {
                certificate_renewal(&self.host)
            } else {
                None
            },
            reboot: self.reboot_need(rules).await,
        }
    }

    async fn reboot_need(&self, rules: &HostRules) -> RebootNeed {
        let command = rules
            .sentinel_command
            .as_ref()
            .map(|command| find_host_command(&self.host, command));
        let (sentinel, missing) = match (command, &rules.sentinel_file) {
            (Some(Err(e)), _) => (None, Some(e.chain())),
            (Some(Ok(path)), _) => {
                let argv = vec![path.to_string_lossy().into_owned()];
                (Some(RebootSentinel::Command(argv)), None)
            }
            (None, Some(file)) => (Some(RebootSentinel::File(file.as_str().into())), None),
            (None, None) => (None, None),
        };

        let manager = self.manager().ok();
        let check = needs_reboot(&self.host, manager.as_deref(), sentinel.as_ref());
        let reboot = match tokio::time::timeout(REBOOT_CHECK_TIMEOUT, check).await {
            Ok(Ok(reboot)) => reboot,
            Ok(Err(e)) => RebootStatus::Unknown(e.chain()),
            Err(_) => RebootStatus::Unknown(format!(
                "the reboot check timed out after {}s",
                REBOOT_CHECK_TIMEOUT.as_secs()
            )),
        };
        let reboot = match (reboot, missing) {
            (RebootStatus::No | RebootStatus::Unknown(_), Some(reason)) => {
                RebootStatus::Unknown(reason)
            }
            (reboot, _) => reboot,
        };

        let outdated = OutdatedServices::find(&self.host, rules).await;
        let reboot = with_outdated_services(reboot, &outdated);

        let blocker = self.find_reboot_blocker(rules).await;
        let (kernel, blocker) =
            match updates_packages::intended_kernel(&self.host, manager.as_deref()) {
                Ok(kernel) => (kernel, blocker),
                Err(e) => (None, blocker.or(Some(e.chain()))),
            };
        reboot_need(reboot, &outdated.unwrap_or_default(), blocker, kernel)
    }

    async fn download_all(
        &self,
        task: &HostTask,
        requested: &BTreeSet<PackageName>,
        check_space: bool,
    ) -> Result<TaskOutput> {
        let (k3s, packages): (BTreeSet<_>, BTreeSet<_>) = requested
            .iter()
            .cloned()
            .partition(PackageName::is_k3s_update);
        let mut skipped = Vec::new();
        let mut reasons = Vec::new();
        let mut drain_first = false;

        // The packages and k3s do not block each other. The task fails only if nothing remains.
        let mut failure = None;
        if !packages.is_empty() {
            let manager = self.manager()?;
            // A rolled-back kernel that awaits its removal would count as installed. The update
            // could then neither roll that kernel back, nor keep it from being removed.
            if task.phase.is_some() {
                Box::pin(updates_packages::rollback::finish(&self.host, &*manager)).await;
            }

            match manager
                .download_allowed(
                    &self.host,
                    &packages,
                    check_space,
                    &task.rules.skip_boot_checks,
                )
                .await
            {
                Ok(ResolvedUpdate {
                    transaction,
                    excluded,
                }) => {
                    updates_packages::rollback::fetch(&self.host, &*manager, &transaction).await;

                    let installed = manager.installed(&self.host).await?;
                    skipped = left_out(&packages, &transaction.packages().collect(), &installed);
                    reasons.extend(
                        excluded
                            .iter()
                            .map(|e| format!("{}: {}", e.package, e.reason)),
                    );
                    drain_first = kernel::requires_drain(&self.host, &task.rules, &transaction)
                        .await
                        || task.phase.is_some()
                            && manager
                                .has_disruptive_trigger(&self.host, &transaction)
                                .await?;
                }
                Err(e) => {
                    skipped.extend(packages.iter().cloned());
                    reasons.push(format!("all packages: {}", e.chain_with_hint()));
                    failure = Some(e);
                }
            }
        }

        for package in k3s {
            let Some(K3sUpdate::Release(release)) = K3sUpdate::of_package(&package) else {
                continue;
            };
            match (self.change_k3s)(K3sTask::Download(release)).await {
                Ok(()) => drain_first = true,
                Err(e) if e.kind == ErrorKind::Refused || !packages.is_empty() => {
                    reasons.push(format!("{package}: {}", e.chain_with_hint()));
                    skipped.push(package);
                }
                Err(e) => return Err(e),
            }
        }

        if let Some(failure) = failure
            && skipped.len() == requested.len()
        {
            return Err(failure);
        }

        for reason in &reasons {
            tracing::warn!("skipping {reason}");
        }

        let reboot = match task.phase {
            Some(_) => Some(self.reboot_need(&task.rules).await),
            None => None,
        };
        Ok(TaskOutput::Downloaded {
            reboot,
            left_out: skipped,
            message: (!reasons.is_empty())
                .then(|| shorten_text(&format!("skipped {}", reasons.join("; ")))),
            drain_first,
        })
    }

    async fn install_packages(
        &self,
        id: Option<&TransactionId>,
        allowed: &BTreeSet<PackageName>,
        rules: &HostRules,
    ) -> Result<TaskOutput> {
        let manager = self.manager()?;
        manager.wait_until_idle(&self.host).await?;
        let transaction = manager
            .resolve_allowed(&self.host, allowed)
            .await?
            .transaction;

        kernel::protect(&self.host, rules).await?;
        let is_requested = |release: &str| allowed.iter().any(|p| is_part_of_kernel(p, release));
        updates_boot::readmit(&self.host, is_requested).await?;
        if let Some(id) = id
            && let Err(e) =
                updates_packages::rollback::prepare(&self.host, &*manager, id, &transaction).await
        {
            tracing::warn!("cannot prepare a rollback: {}", e.chain());
        }

        self.record_start(Some(transaction.clone()))?;
        if let Err(e) = manager.install(&self.host, &transaction).await {
            if let Some(id) = id
                && e.kind != ErrorKind::Refused
                && let Err(record_error) =
                    updates_packages::rollback::record_failure(&self.host, &*manager, id, &e).await
            {
                tracing::warn!(
                    "cannot record the failed packages: {}",
                    record_error.chain()
                );
            }
            if e.kind != ErrorKind::Refused
                && let Err(recovery_error) = manager.recover(&self.host, Some(&transaction)).await
            {
                tracing::error!("{}", recovery_error.chain());
            }
            return Err(e);
        }
        manager.clean_cache(&self.host, &transaction).await;

        if let Err(e) = request_reboot_for_filters(&self.host, &transaction).await {
            tracing::warn!(
                "cannot request a reboot for the updated packet filter: {}",
                e.chain()
            );
        }
        if let Err(e) = restart_outdated_services(&self.host, rules).await {
            tracing::warn!("cannot restart all outdated services: {}", e.chain());
        }
        Ok(TaskOutput::RebootChecked {
            reboot: self.reboot_need(rules).await,
        })
    }

    async fn install_patches(
        &self,
        patches: &BTreeSet<PatchName>,
        rules: &HostRules,
    ) -> Result<TaskOutput> {
        let live = ReadyKernel::detect(&self.host).ok_or_else(|| {
            Error::failed("cannot install live patches: ReadyKernel is not installed on this host")
        })?;
        self.record_start(None)?;
        // Live patches are cumulative, so the newest patch is sufficient.
        if let Some(newest) = patches.last() {
            live.install(&self.host, *newest).await?;
        }
        Ok(TaskOutput::RebootChecked {
            reboot: self.reboot_need(rules).await,
        })
    }
}

/// Returns true if a download must check the free space. `previous` is the result of the previous
/// task. The phase `Downloading` normally finds the files in the cache, but `smartup updates run`
/// also starts an update after a failed download, and skipped packages are attempted again.
fn needs_space_check(phase: Option<Phase>, previous: Option<&TaskResult>) -> bool {
    phase.is_none()
        || previous.is_some_and(|result| {
            matches!(result, TaskResult::Failed { .. }) || result.has_skipped_packages()
        })
}

/// Returns the inhibitor lock that still blocks a shutdown after [`INHIBITOR_TIMEOUT`], if any.
/// Package managers hold such a lock briefly.
async fn lasting_inhibitor(systemd: &Systemd) -> Option<String> {
    let started = Instant::now();
    loop {
        let inhibitor = systemd.reboot_inhibitor().await?;
        tracing::info!("{inhibitor}");
        if started.elapsed() >= INHIBITOR_TIMEOUT {
            return Some(inhibitor);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn certificate_renewal(k3s: &K3sHost) -> Option<FoundUpdate<PackageName>> {
    let certificates = k3s::RenewableCertificates::read(k3s)
        .inspect_err(|e| tracing::warn!("cannot check the k3s certificates: {}", e.chain()))
        .ok()?;
    let first = certificates.due().next()?;
    let expiry = first.not_after.to_zoned(TimeZone::UTC).date();
    Some(FoundUpdate {
        // The renewal date has been known since the certificate was issued, so no stage delay
        // applies.
        published: Some(first.issued),
        ..FoundUpdate::from(K3sUpdate::renewal_package(expiry).ok()?)
    })
}

/// Returns the requested packages that are neither in `installs` nor already installed. A request
/// contains an installed package if the update listing is older than the installation.
fn left_out(
    requested: &BTreeSet<PackageName>,
    installs: &BTreeSet<&PackageName>,
    installed: &BTreeSet<PackageName>,
) -> Vec<PackageName> {
    requested
        .iter()
        .filter(|p| !installs.contains(p) && !installed.contains(p))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_download_does_not_bypass_the_space_check() {
        let done = TaskResult::Done(TaskOutput::Nothing {});
        let failed = TaskResult::failed("insufficient space");
        assert!(needs_space_check(None, Some(&done)));
        assert!(needs_space_check(Some(Phase::Downloading), Some(&failed)));
        assert!(!needs_space_check(Some(Phase::Downloading), Some(&done)));
    }

    #[test]
    fn installed_packages_are_not_reported_as_skipped() {
        let set = |names: &[&str]| {
            names
                .iter()
                .map(|n| n.parse().unwrap())
                .collect::<BTreeSet<PackageName>>()
        };
        let (requested, installs, installed) = (
            set(&["bash=5", "vim=9", "zsh=6"]),
            set(&["bash=5"]),
            set(&["vim=9", "zsh=5"]),
        );
        assert_eq!(
            left_out(&requested, &installs.iter().collect(), &installed),
            ["zsh=6".parse().unwrap()]
        );
    }
}
