//! Access to the host from the update agent's pod, through the root directory of PID 1 and the
//! host's systemd.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k3s::K3sHost;
use system::{
    ActiveState, Context as _, ErrorKind, FileSystem, ImageTool, Machine, Result, Systemd,
};
use updates_api::api::HostRules;
use updates_api::{BootId, ServiceName, TransactionId};

use super::next_step::{TaskState, TaskUnitSnapshot, TaskUnitState};
use super::services::{ServiceState, stopped_services};
use super::state_dir::{ServicesBefore, StateDir};
use super::task::{HostTask, TaskKind, TaskLog, TaskUnit, host_uptime};
use super::vip::ServerAddress;

/// The `/proc` directory of the host's init process, as seen from a pod with `hostPID`.
const INIT_PROC_DIRECTORY: &str = "/proc/1";
/// The interval at which the task units are polled while a task runs.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a terminating pod waits for its last task. The task continues afterwards.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a task unit with its task and log. The owned form of [`TaskUnitSnapshot`].
#[derive(Debug)]
pub(super) struct OwnedUnitSnapshot {
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    unit: TaskUnitState,
    last_progress: Option<SignedDuration>,
    damaged: bool,
}

impl OwnedUnitSnapshot {
    pub(super) fn as_snapshot(&self) -> TaskUnitSnapshot<'_> {
        TaskUnitSnapshot {
            task: self.task.as_ref(),
            journal: self.journal.as_ref(),
            unit: self.unit,
            last_progress: self.last_progress,
            damaged: self.damaged,
        }
    }
}

/// The update agent's handle for reading and changing the host.
pub(super) struct HostHandle {
    pub state_dir: StateDir,
    k3s: Mutex<K3sHost>,
    systemd: Systemd,
}

impl HostHandle {
    /// Connects to the host's systemd and detects the k3s installation.
    ///
    /// # Errors
    /// Fails if the host's system bus is unreachable.
    pub(super) async fn connect() -> Result<Self> {
        let k3s = K3sHost::at(Self::root_path());
        k3s.systemd.bus().await?;

        let host = Self {
            state_dir: StateDir::in_root(&Self::root_path()),
            systemd: k3s.systemd.clone(),
            k3s: Mutex::new(k3s),
        };
        host.discover_k3s().await;
        Ok(host)
    }

    /// Returns the reason why systemd inhibitor locks prevent a reboot now, if any.
    pub(super) async fn reboot_inhibitor(&self) -> Option<String> {
        self.systemd.reboot_inhibitor().await
    }

    /// Returns the host with the k3s installation that was detected last.
    pub(super) fn k3s(&self) -> K3sHost {
        self.k3s
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Detects the host's k3s installation again, so that [`Self::k3s`] follows that installation.
    /// After an error, the previous result remains in effect.
    pub(super) async fn discover_k3s(&self) {
        let k3s = self.k3s();
        match Box::pin(k3s::Installation::discover(&k3s)).await {
            Ok(Some(installation)) => {
                *self.k3s.lock().unwrap_or_else(PoisonError::into_inner) =
                    k3s.with_installation(installation);
            }
            Ok(None) => {}
            Err(e) => tracing::warn!("cannot identify the k3s installation: {}", e.chain()),
        }
    }

    /// Returns the path of the host's root directory as seen from the pod.
    pub(super) fn root_path() -> PathBuf {
        Path::new(INIT_PROC_DIRECTORY).join("root")
    }

    /// Returns true if the host uses an image-based OS, on which smartup installs no packages.
    pub(super) fn is_image_based() -> Result<bool> {
        Ok(ImageTool::detect(&Machine::at(Self::root_path()))?.is_some())
    }

    /// Returns the `/proc/PID/net` directory for the host's network namespace.
    pub(super) fn network_path() -> PathBuf {
        Path::new(INIT_PROC_DIRECTORY).join("net")
    }

    /// Returns the boot ID of the host. The pod's own `/proc` may show a different boot ID.
    ///
    /// # Errors
    /// Fails if the boot ID cannot be read or parsed.
    pub(super) fn boot_id() -> Result<BootId> {
        let path = Self::root_path().join("proc/sys/kernel/random/boot_id");
        let text = fs::read_to_string(&path).context(format!("cannot read {}", path.display()))?;
        text.trim()
            .parse()
            .context("cannot parse the host's boot ID")
    }

    /// Cleans up the host when smart updates are disabled. Restarts keepalived if the update agent
    /// stopped it, stops a running check, and deletes the state directory. A running update task
    /// continues, and its state is kept.
    ///
    /// # Errors
    /// Fails if a systemd call fails or the state directory cannot be removed.
    pub(super) async fn clean_up(&self) -> Result<()> {
        if self.state_dir.is_vip_released() {
            self.start_keepalived().await?;
        }
        self.restore_boot().await?;

        for (unit, active) in TaskUnit::ALL.into_iter().zip(
            self.systemd
                .active_states(&TaskUnit::ALL.map(TaskUnit::unit_name))
                .await?,
        ) {
            match unit {
                _ if task_unit_state(Some(active)) != TaskUnitState::Running => {}
                TaskUnit::Check => self.stop_task(unit).await?,
                TaskUnit::Update => {
                    tracing::warn!(
                        "leaving {} running, because an update task is still in progress",
                        unit.unit_name()
                    );
                    return Ok(());
                }
            }
            // A task that was stopped counts as failed, which would leave systemd degraded.
            self.systemd.reset_failed(unit.unit_name()).await?;
        }

        self.state_dir.clear()
    }

    /// Ends a trial boot and any override of the default kernel. `helm uninstall` and `kubectl
    /// delete` run no other cleanup on the host.
    async fn restore_boot(&self) -> Result<()> {
        let machine = self.k3s();
        updates_boot::disarm(&machine).await?;

        let ([update, check], _) = self.observe_tasks(&[]).await?;
        if matches!(
            updates_boot::state(&machine)?,
            updates_boot::State::Unprotected
        ) || update.as_snapshot().is_running()
        {
            return Ok(());
        }

        let task = HostTask {
            at: Timestamp::now(),
            boot: Self::boot_id()?,
            uptime: host_uptime(),
            transaction: None,
            phase: None,
            phase_since: None,
            rules: HostRules::default(),
            progress_timeout: None,
            action: TaskKind::RestoreBoot,
        };
        self.start_task(TaskUnit::Update, task).await?;

        let finished = self.wait_for_task_change([true, check.as_snapshot().is_running()]);
        let _ = tokio::time::timeout(RESTORE_TIMEOUT, finished).await;
        Ok(())
    }

    /// Reads the state of both task units and of the critical services.
    ///
    /// # Errors
    /// Fails if systemd does not respond or a state file cannot be read. A state file that cannot
    /// be parsed is not an error.
    pub(super) async fn observe_tasks(
        &self,
        critical: &[ServiceName],
    ) -> Result<([OwnedUnitSnapshot; 2], Vec<ServiceState>)> {
        let unit_names = TaskUnit::ALL.map(TaskUnit::unit_name);
        let names: Vec<&str> = unit_names
            .into_iter()
            .chain(critical.iter().map(ServiceName::as_str))
            .collect();
        let mut active = self.systemd.active_states(&names).await?.into_iter();

        // Query the units before reading the state files. A task that has exited by then has
        // already written its log.
        let units = [active.next(), active.next()];
        let [update, check] = units.map(task_unit_state);
        let mut update = self.read_unit_snapshot(TaskUnit::Update, update)?;
        let check = self.read_unit_snapshot(TaskUnit::Check, check)?;

        let died = matches!(update.as_snapshot().state(), Some((_, TaskState::Died)));
        if died && self.systemd.is_stopping().await? {
            // The task was killed because the host is shutting down. The outcome is determined
            // after the next boot.
            update.unit = TaskUnitState::Running;
        }

        Ok((
            [update, check],
            critical
                .iter()
                .cloned()
                .zip(active)
                .map(|(name, active)| ServiceState { name, active })
                .collect(),
        ))
    }

    /// Waits until the running task units differ from `running`, which has the order of
    /// [`TaskUnit::ALL`]. Also returns if a systemd call fails, so that the next reconciliation
    /// handles the error.
    pub(super) async fn wait_for_task_change(&self, running: [bool; 2]) {
        let units = TaskUnit::ALL.map(TaskUnit::unit_name);
        loop {
            tokio::time::sleep(TASK_POLL_INTERVAL).await;
            let Ok(states) = self.systemd.active_states(&units).await else {
                return;
            };
            let current = states
                .into_iter()
                .map(|active| task_unit_state(Some(active)) == TaskUnitState::Running);
            if current.ne(running) {
                return;
            }
        }
    }

    /// Reads the task and the log of a task unit from the state directory. The result is marked as
    /// damaged if either file cannot be parsed.
    fn read_unit_snapshot(
        &self,
        unit: TaskUnit,
        unit_state: TaskUnitState,
    ) -> Result<OwnedUnitSnapshot> {
        let task = none_if_corrupt(self.state_dir.read_task(unit))?;
        let journal = none_if_corrupt(self.state_dir.read_log(unit))?;
        let (task, journal, damaged) = match (task, journal) {
            (Some(task), Some(journal)) => (task, journal, false),
            _ => (None, None, true),
        };
        Ok(OwnedUnitSnapshot {
            task,
            journal,
            unit: unit_state,
            last_progress: self.state_dir.last_progress(unit),
            damaged,
        })
    }

    /// Returns the name and state of each service that ran before the update and is not running
    /// now. Skips an inactive service whose socket is listening, because systemd starts the service
    /// on demand.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub(super) async fn unrecovered_services(
        &self,
        before: &[ServiceName],
        now: &[ServiceState],
    ) -> Result<Vec<String>> {
        let mut stopped = Vec::new();
        for service in stopped_services(before, now) {
            let is_socket_activated = service.active == ActiveState::Inactive
                && self
                    .systemd
                    .is_socket_listening(service.name.as_str())
                    .await?;
            if !is_socket_activated {
                stopped.push(service.to_string());
            }
        }
        Ok(stopped)
    }

    /// Writes a task to the state directory and starts the transient unit that runs the task.
    /// Copies the smartup binary to the host if necessary.
    ///
    /// # Errors
    /// Fails if a file cannot be written or systemd rejects the unit. The task has not started in
    /// that case.
    pub(super) async fn start_task(&self, unit: TaskUnit, task: HostTask) -> Result<()> {
        // Reset the unit, so that an earlier failure is not attributed to the new task.
        self.systemd.reset_failed(unit.unit_name()).await?;
        let path_on_host = self.install_binary()?;
        self.state_dir.write_task(unit, &task)?;

        // Run the binary through `env`, because SELinux only allows systemd to execute binaries in
        // system directories.
        let argv = [
            "/usr/bin/env",
            &path_on_host,
            "--verbose",
            "operator",
            "run-task",
            unit.as_str(),
        ];
        let description = match unit {
            TaskUnit::Update => "smartup node update",
            TaskUnit::Check => "smartup update check",
        };
        self.systemd
            .run_transient(unit.unit_name(), description, &argv)
            .await
    }

    /// Copies the smartup binary to the host if necessary, and returns the path on the host.
    pub(super) fn install_binary(&self) -> Result<String> {
        self.state_dir.create_directories()?;
        let (path_in_pod, path_on_host) = self.state_dir.binary_paths();
        let current_binary =
            std::env::current_exe().context("cannot determine the path of the smartup binary")?;
        if !FileSystem::local().same_content(&current_binary, &path_in_pod)? {
            let copied = FileSystem::local().replace_file(&path_in_pod, 0o700, |file| {
                std::io::copy(&mut fs::File::open(&current_binary)?, file).map(drop)
            });
            copied.context(format!(
                "cannot copy the smartup binary to {} on the host",
                path_on_host.display()
            ))?;
        }
        Ok(path_on_host.display().to_string())
    }

    /// Stops a task unit and all its processes.
    ///
    /// # Errors
    /// Fails if systemd rejects the request or the unit is still running after 100 seconds.
    pub(super) async fn stop_task(&self, unit: TaskUnit) -> Result<()> {
        self.systemd.stop_unit(unit.unit_name()).await
    }

    /// Records which services are running at the start of a transaction. keepalived counts as
    /// running if the update agent stopped keepalived to release the VIP.
    ///
    /// # Errors
    /// Fails if the state file cannot be written.
    pub(super) fn record_services(
        &self,
        transaction: &TransactionId,
        services: &[ServiceState],
    ) -> Result<()> {
        let vip_released = self.state_dir.is_vip_released();
        let services = services
            .iter()
            .filter(|s| {
                s.is_running() || (vip_released && s.name.as_str() == keepalived::paths::UNIT)
            })
            .map(|s| s.name.clone())
            .collect();
        self.state_dir.record_services(&ServicesBefore {
            transaction: transaction.clone(),
            services,
        })
    }

    /// Stops keepalived, so that the VIP moves to another healthy server.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written or systemd cannot stop the unit.
    pub(super) async fn stop_keepalived(&self) -> Result<()> {
        self.state_dir.set_vip_released(true)?;
        self.systemd.stop_unit(keepalived::paths::UNIT).await
    }

    /// Starts keepalived again after the VIP was released.
    ///
    /// # Errors
    /// Fails if systemd cannot start the unit or the marker file cannot be removed.
    pub(super) async fn start_keepalived(&self) -> Result<()> {
        self.systemd.start_unit(keepalived::paths::UNIT).await?;
        self.state_dir.set_vip_released(false)
    }

    /// Returns the address of the cluster's API, or `None` unless smartup set up the host as a
    /// server.
    ///
    /// # Errors
    /// Fails if smartup's state on the host cannot be read.
    pub(super) fn server_address() -> Result<Option<ServerAddress>> {
        ServerAddress::of_host(&Self::root_path())
    }
}

/// Converts a parse error to `Ok(None)`. Other errors are returned unchanged.
fn none_if_corrupt<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(e) if e.kind == ErrorKind::Invalid => Ok(None),
        other => other.map(Some),
    }
}

/// Converts systemd's `ActiveState` to the state of a task unit.
fn task_unit_state(active: Option<ActiveState>) -> TaskUnitState {
    match active {
        None | Some(ActiveState::Inactive) => TaskUnitState::Inactive,
        Some(ActiveState::Failed) => TaskUnitState::Failed,
        Some(_) => TaskUnitState::Running,
    }
}

/// Returns the enabled Virtuozzo Storage services. A service is enabled if it is linked in a
/// `.wants` directory (systemd.unit(5)).
pub(super) fn storage_services(root: &Path) -> Result<Vec<String>> {
    let files = FileSystem::at(root);
    let mut links = Vec::new();
    for directory in files.entries("/etc/systemd/system")? {
        if directory.extension().is_some_and(|end| end == "wants") {
            links.extend(files.entries(directory)?);
        }
    }

    let found: BTreeSet<&str> = links
        .iter()
        .filter_map(|link| link.file_name()?.to_str())
        .filter(|n| n.starts_with("vstorage") && n.ends_with(".service"))
        .collect();
    Ok(found.into_iter().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_only_enabled_storage_services() {
        let root = tempfile::tempdir().unwrap();
        let units = root.path().join("etc/systemd/system");
        for (directory, unit) in [
            ("multi-user.target.wants", "vstorage-mdsd.service"),
            ("multi-user.target.wants", "sshd.service"),
            ("a.target.wants", "vstorage-csd.c.1025.service"),
            ("b.target.wants", "vstorage-mdsd.service"),
            ("vstorage-x.service.d", "vstorage-no.service"),
        ] {
            fs::create_dir_all(units.join(directory)).unwrap();
            fs::write(units.join(directory).join(unit), "").unwrap();
        }
        assert_eq!(
            storage_services(root.path()).unwrap(),
            ["vstorage-csd.c.1025.service", "vstorage-mdsd.service"]
        );
    }
}
