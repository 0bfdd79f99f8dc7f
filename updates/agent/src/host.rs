//! The update agent's queries and changes of the host: task units, critical services and keepalived.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use system::{ActiveState, CacheMode, Context as _, ErrorKind, FileCache, Machine, Result};
use updates_api::api::HostRules;
use updates_api::{ServiceName, TransactionId};
use updates_packages::rollback::boot_id;

use super::next_step::{TaskState, TaskUnitSnapshot, TaskUnitState};
use super::node_runtime::KEEPALIVED_UNIT;
use super::services::{ServiceState, stopped_services};
use super::state_dir::{ServicesBefore, StateDir, binary_path};
use super::task::{HostTask, TaskKind, TaskLog, TaskUnit, host_uptime};

/// The interval at which the task units are polled while a task runs.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a terminating pod waits for its last task. The task continues afterwards.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct TaskFiles {
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    last_progress: Option<SignedDuration>,
    damaged: bool,
}

/// The state files of both task units. The log of a check lists all available updates, so the value
/// is shared instead of copied.
#[derive(Debug, Default)]
pub(super) struct TaskCache {
    update: FileCache<Arc<TaskFiles>>,
    check: FileCache<Arc<TaskFiles>>,
}

/// The state of a task unit with its task and log. The owned form of [`TaskUnitSnapshot`].
#[derive(Debug)]
pub(super) struct OwnedUnitSnapshot {
    files: Arc<TaskFiles>,
    unit: TaskUnitState,
}

impl OwnedUnitSnapshot {
    pub(super) fn as_snapshot(&self) -> TaskUnitSnapshot<'_> {
        TaskUnitSnapshot {
            task: self.files.task.as_ref(),
            journal: self.files.journal.as_ref(),
            unit: self.unit,
            last_progress: self.files.last_progress,
            damaged: self.files.damaged,
        }
    }
}

/// Cleans up the host when smart updates are disabled. Restarts keepalived if the update agent
/// stopped it, stops a running check, and deletes the state directory. A running update task
/// continues, and its state is kept.
///
/// # Errors
/// Fails if a systemd call fails or the state directory cannot be removed.
pub(super) async fn clean_up(host: &Machine) -> Result<()> {
    if StateDir::of(host).is_vip_released() {
        start_keepalived(host).await?;
    }
    restore_boot(host).await?;

    for (unit, active) in TaskUnit::ALL.into_iter().zip(
        host.systemd
            .active_states(&TaskUnit::ALL.map(TaskUnit::unit_name))
            .await?,
    ) {
        match unit {
            _ if task_unit_state(Some(active)) != TaskUnitState::Running => {}
            TaskUnit::Check => stop_task(host, unit).await?,
            TaskUnit::Update => {
                tracing::warn!(
                    "leaving {} running, because an update task is still in progress",
                    unit.unit_name()
                );
                return Ok(());
            }
        }
        // A task that was stopped counts as failed, which would leave systemd degraded.
        host.systemd.reset_failed(unit.unit_name()).await?;
    }

    StateDir::of(host).clear()
}

/// Ends a trial boot and any override of the default kernel. `helm uninstall` and `kubectl
/// delete` run no other cleanup on the host.
async fn restore_boot(host: &Machine) -> Result<()> {
    updates_boot::disarm(host).await?;

    let [update, check] = observe_tasks(host).await?;
    if matches!(updates_boot::state(host)?, updates_boot::State::Unprotected)
        || update.as_snapshot().is_running()
    {
        return Ok(());
    }

    let task = HostTask {
        at: host.now(),
        boot: boot_id(host)?,
        uptime: host_uptime(host),
        transaction: None,
        phase: None,
        phase_since: None,
        rollback_optional: BTreeSet::new(),
        rules: HostRules::default(),
        progress_timeout: None,
        action: TaskKind::RestoreBoot,
    };
    start_task(host, TaskUnit::Update, task).await?;

    let finished = wait_for_task_change(host, [true, check.as_snapshot().is_running()]);
    let _ = tokio::time::timeout(RESTORE_TIMEOUT, finished).await;
    Ok(())
}

/// Reads the current state of both task units. Fails like [`observe_units`].
pub(super) async fn observe_tasks(host: &Machine) -> Result<[OwnedUnitSnapshot; 2]> {
    let (tasks, _) = observe_units(host, &[], &mut TaskCache::default(), CacheMode::Bypass).await?;
    Ok(tasks)
}

/// Reads the state of both task units and of the critical services.
///
/// # Errors
/// Fails if systemd does not respond or a state file cannot be read. A state file that cannot
/// be parsed is not an error.
pub(super) async fn observe_units(
    host: &Machine,
    critical: &[ServiceName],
    cache: &mut TaskCache,
    mode: CacheMode,
) -> Result<([OwnedUnitSnapshot; 2], Vec<ServiceState>)> {
    let unit_names = TaskUnit::ALL.map(TaskUnit::unit_name);
    let names: Vec<&str> = unit_names
        .into_iter()
        .chain(critical.iter().map(ServiceName::as_str))
        .collect();
    let mut active = host.systemd.active_states(&names).await?.into_iter();

    // Query the units before reading the state files. A task that has exited by then has
    // already written its log.
    let units = [active.next(), active.next()];
    let [update, check] = units.map(task_unit_state);
    let mut update = OwnedUnitSnapshot {
        files: cache
            .update
            .get(host, mode, |host| read_task_files(host, TaskUnit::Update))?,
        unit: update,
    };
    let check = OwnedUnitSnapshot {
        files: cache
            .check
            .get(host, mode, |host| read_task_files(host, TaskUnit::Check))?,
        unit: check,
    };

    let died = matches!(update.as_snapshot().state(), Some((_, TaskState::Died)));
    if died && host.systemd.is_stopping().await? {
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
pub(super) async fn wait_for_task_change(host: &Machine, running: [bool; 2]) {
    let units = TaskUnit::ALL.map(TaskUnit::unit_name);
    loop {
        tokio::time::sleep(TASK_POLL_INTERVAL).await;
        let Ok(states) = host.systemd.active_states(&units).await else {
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
fn read_task_files(host: &Machine, unit: TaskUnit) -> Result<Arc<TaskFiles>> {
    let task = none_if_corrupt(StateDir::of(host).read_task(unit))?;
    let journal = none_if_corrupt(StateDir::of(host).read_log(unit))?;
    let (task, journal, damaged) = match (task, journal) {
        (Some(task), Some(journal)) => (task, journal, false),
        _ => (None, None, true),
    };
    Ok(Arc::new(TaskFiles {
        task,
        journal,
        last_progress: StateDir::of(host).last_progress(unit),
        damaged,
    }))
}

/// Returns the name and state of each service that ran before the update and is not running
/// now. Skips an inactive service whose socket is listening, because systemd starts the service
/// on demand.
///
/// # Errors
/// Fails if systemd does not respond.
pub(super) async fn unrecovered_services(
    host: &Machine,
    before: &[ServiceName],
    now: &[ServiceState],
) -> Result<Vec<String>> {
    let mut stopped = Vec::new();
    for service in stopped_services(before, now) {
        let is_socket_activated = service.active == ActiveState::Inactive
            && host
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
pub(super) async fn start_task(host: &Machine, unit: TaskUnit, task: HostTask) -> Result<()> {
    // Reset the unit, so that an earlier failure is not attributed to the new task.
    host.systemd.reset_failed(unit.unit_name()).await?;
    let path_on_host = install_binary(host)?;
    StateDir::of(host).write_task(unit, &task)?;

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
    host.systemd
        .run_transient(unit.unit_name(), description, &argv)
        .await
}

/// Copies the smartup binary to the host if necessary, and returns the path on the host.
///
/// A hard link to the node daemon's binary would share its SELinux label. After a `restorecon` of
/// `/var/lib`, systemd could no longer start the daemon.
pub(super) fn install_binary(host: &Machine) -> Result<String> {
    StateDir::of(host).create_directories()?;
    let path = binary_path();

    let copy = || {
        if host.fs.has_content_of(&path, host.open_current_exe()?)? {
            return Ok(());
        }

        host.fs.replace_file(&path, 0o700, |file| {
            std::io::copy(&mut host.open_current_exe()?, file).map(drop)
        })
    };
    copy().context(format!(
        "cannot copy the smartup binary to {} on the host",
        path.display()
    ))?;
    Ok(path.display().to_string())
}

/// Stops a task unit and all its processes.
///
/// # Errors
/// Fails if systemd rejects the request or the unit is still running after 100 seconds.
pub(super) async fn stop_task(host: &Machine, unit: TaskUnit) -> Result<()> {
    host.systemd.stop_unit(unit.unit_name()).await
}

/// Records which services are running at the start of a transaction. keepalived counts as
/// running if the update agent stopped keepalived to release the VIP.
///
/// # Errors
/// Fails if the state file cannot be written.
pub(super) fn record_services(
    host: &Machine,
    transaction: &TransactionId,
    services: &[ServiceState],
) -> Result<()> {
    let vip_released = StateDir::of(host).is_vip_released();
    let services = services
        .iter()
        .filter(|s| s.is_running() || (vip_released && s.name.as_str() == KEEPALIVED_UNIT))
        .map(|s| s.name.clone())
        .collect();
    StateDir::of(host).record_services(&ServicesBefore {
        transaction: transaction.clone(),
        services,
    })
}

/// Stops keepalived, so that the VIP moves to another healthy server.
///
/// # Errors
/// Fails if the marker file cannot be written or systemd cannot stop the unit.
pub(super) async fn stop_keepalived(host: &Machine) -> Result<()> {
    StateDir::of(host).set_vip_released(true)?;
    host.systemd.stop_unit(KEEPALIVED_UNIT).await
}

/// Starts keepalived again after the VIP was released.
///
/// # Errors
/// Fails if systemd cannot start the unit or the marker file cannot be removed.
pub(super) async fn start_keepalived(host: &Machine) -> Result<()> {
    host.systemd.start_unit(KEEPALIVED_UNIT).await?;
    StateDir::of(host).set_vip_released(false)
}

/// Converts a parse error to `Ok(None)`. Other errors are returned unchanged.
fn none_if_corrupt<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(e) if e.kind == ErrorKind::Invalid => Ok(None),
        other => other.map(Some),
    }
}

fn task_unit_state(active: Option<ActiveState>) -> TaskUnitState {
    match active {
        None | Some(ActiveState::Inactive) => TaskUnitState::Inactive,
        Some(ActiveState::Failed) => TaskUnitState::Failed,
        Some(_) => TaskUnitState::Running,
    }
}

/// Returns the enabled Virtuozzo Storage services. A service is enabled if it is linked in a
/// `.wants` directory (systemd.unit(5)).
pub(super) fn storage_services(host: &Machine) -> Result<Vec<String>> {
    let files = &host.fs;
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
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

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
            storage_services(&Machine::at(root.path())).unwrap(),
            ["vstorage-csd.c.1025.service", "vstorage-mdsd.service"]
        );
    }

    /// With selinux-policy 38.1.46 (RHEL 9) in enforcing mode, `restorecon -R /var/lib/smartup` gave
    /// both names of a hard link the type `var_lib_t`. The node daemon then failed with `203/EXEC`.
    #[test]
    fn the_task_binary_shares_no_inode_with_the_node_daemon() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let daemon = root.path().join("usr/local/sbin/smartup-node");
        fs::create_dir_all(daemon.parent().unwrap()).unwrap();
        fs::copy(host.current_exe().unwrap(), &daemon).unwrap();

        let path = install_binary(&host).unwrap();

        assert!(
            host.fs
                .same_content(&path, "/usr/local/sbin/smartup-node")
                .unwrap()
        );
        assert_eq!(host.fs.metadata(&path).unwrap().nlink(), 1);
    }
}
