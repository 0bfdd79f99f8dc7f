//! The host, as the agent reaches it from its pod: its files below the root of its first process,
//! and its systemd.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::{Context as _, ErrorKind, ImageTool, Result, Systemd, folder_entries, same_content};
use jiff::SignedDuration;
use updates::{BootId, ServiceName, TransactionId};

use super::next_step::{TaskState, TaskUnitSnapshot, TaskUnitState};
use super::services::{ServiceState, stopped_services};
use super::state_dir::{ServicesBefore, StateDir};
use super::task::{HostTask, TaskLog, TaskUnit};
use super::vip::ServerAddress;

/// The host's first process, as a pod with `hostPID` sees it.
const FIRST: &str = "/proc/1";
/// The interval at which the task units are polled while a task runs.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// State of a task unit, with its task and log.
#[derive(Debug)]
pub(super) struct HeldUnit {
    task: Option<HostTask>,
    journal: Option<TaskLog>,
    unit: TaskUnitState,
    sign: Option<SignedDuration>,
    damaged: bool,
}

impl HeldUnit {
    pub(super) fn as_held(&self) -> TaskUnitSnapshot<'_> {
        let (task, journal) = (self.task.as_ref(), self.journal.as_ref());
        TaskUnitSnapshot {
            task,
            journal,
            unit: self.unit,
            sign: self.sign,
            damaged: self.damaged,
        }
    }
}

/// Handle on the host, with all that may be done to it.
pub(super) struct HostHandle {
    pub state_dir: StateDir,
    systemd: Systemd,
}

impl HostHandle {
    /// Reaches the host.
    ///
    /// # Errors
    /// When its system bus cannot be reached.
    pub(super) async fn connect() -> Result<Self> {
        let host = Self {
            state_dir: StateDir::in_root(&Self::root_path()),
            systemd: Systemd::connect_to_root(&Self::root_path()).await?,
        };
        host.discover_k3s().await;
        Ok(host)
    }

    /// Updates the k3s installation that [`k3s::paths`] follows. After an error, the previous
    /// result remains in effect.
    pub(super) async fn discover_k3s(&self) {
        let root = Self::root_path();
        match Box::pin(k3s::Installation::discover(&self.systemd, &root)).await {
            Ok(Some(installation)) => {
                installation.make_current();
            }
            Ok(None) => {}
            Err(e) => tracing::warn!("cannot identify the k3s installation: {}", e.chain()),
        }
    }

    /// The host's root.
    pub(super) fn root_path() -> PathBuf {
        Path::new(FIRST).join("root")
    }

    /// True if the host keeps the system that it had before an update.
    pub(super) fn can_roll_back() -> bool {
        ImageTool::detect(&Self::root_path()).is_some()
    }

    /// The network of the host.
    pub(super) fn network_path() -> PathBuf {
        Path::new(FIRST).join("net")
    }

    /// The host's boot. A pod's own /proc may show another one.
    ///
    /// # Errors
    /// When the host does not say it.
    pub(super) fn boot_id() -> Result<BootId> {
        let path = Self::root_path().join("proc/sys/kernel/random/boot_id");
        let text = fs::read_to_string(&path).context(format!("cannot read {}", path.display()))?;
        text.trim()
            .parse()
            .context("cannot parse the host's boot ID")
    }

    /// Leaves the host for good: the host takes part in the floating address again, and nothing is
    /// kept of what was ordered. What changes the host by now goes on, and is kept.
    ///
    /// # Errors
    /// When systemd refuses, or the folder cannot be removed.
    pub(super) async fn leave_host(&self) -> Result<()> {
        if self.state_dir.gave_vip_away() {
            self.start_keepalived().await?;
        }
        for (unit, active) in TaskUnit::ALL.into_iter().zip(
            self.systemd
                .active_states(&TaskUnit::ALL.map(TaskUnit::unit_name))
                .await?,
        ) {
            match unit {
                _ if task_unit_state(Some(&active)) != TaskUnitState::Runs => {}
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
            self.systemd.forget_failure(unit.unit_name()).await?;
        }
        self.state_dir.clear()
    }

    /// Reads the state of both task units and of these services.
    ///
    /// # Errors
    /// When systemd does not answer, or what is written down cannot be read. That it cannot be
    /// understood is no error.
    pub(super) async fn observe_tasks(
        &self,
        critical: &[ServiceName],
    ) -> Result<([HeldUnit; 2], Vec<ServiceState>)> {
        let seats = TaskUnit::ALL.map(TaskUnit::unit_name);
        let names: Vec<&str> = seats
            .into_iter()
            .chain(critical.iter().map(ServiceName::as_str))
            .collect();
        let mut active = self.systemd.active_states(&names).await?.into_iter();
        // the units come first: what has ended since then has written its journal
        let units = [active.next(), active.next()];
        let [update, look] = units.map(|active| task_unit_state(active.as_deref()));
        let mut update = self.read_held_unit(TaskUnit::Update, update)?;
        let look = self.read_held_unit(TaskUnit::Check, look)?;
        let died = matches!(update.as_held().state(), Some((_, TaskState::Died)));
        if died && self.systemd.is_stopping().await? {
            // the host goes down, and takes all with it: the next boot tells what became of it
            update.unit = TaskUnitState::Runs;
        }
        Ok((
            [update, look],
            critical
                .iter()
                .cloned()
                .zip(active)
                .map(|(name, active)| ServiceState { name, active })
                .collect(),
        ))
    }

    /// Waits until the running task units differ from `running`, which has the order of
    /// [`TaskUnit::ALL`]. Also returns if systemd fails, so that the next turn handles the error.
    pub(super) async fn wait_for_task_change(&self, running: [bool; 2]) {
        let units = TaskUnit::ALL.map(TaskUnit::unit_name);
        loop {
            tokio::time::sleep(TASK_POLL_INTERVAL).await;
            let Ok(states) = self.systemd.active_states(&units).await else {
                return;
            };
            let current = states
                .iter()
                .map(|active| task_unit_state(Some(active)) == TaskUnitState::Runs);
            if current.ne(running) {
                return;
            }
        }
    }

    /// Reads the task and the log of a unit that is in this state.
    fn read_held_unit(&self, unit: TaskUnit, unit_state: TaskUnitState) -> Result<HeldUnit> {
        let (task, journal) = (
            tolerate_unknown(self.state_dir.read_task(unit))?,
            tolerate_unknown(self.state_dir.read_log(unit))?,
        );
        let (task, journal, damaged) = match (task, journal) {
            (Some(task), Some(journal)) => (task, journal, false),
            _ => (None, None, true),
        };
        Ok(HeldUnit {
            task,
            journal,
            unit: unit_state,
            sign: self.state_dir.last_progress(unit),
            damaged,
        })
    }

    /// Services that ran `before` and do not `now`, with how they are. One whose socket listens is
    /// as well as before: systemd starts it when somebody connects.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub(super) async fn unmet_services(
        &self,
        before: &[ServiceName],
        now: &[ServiceState],
    ) -> Result<Vec<String>> {
        let mut unmet = Vec::new();
        for service in stopped_services(before, now) {
            let waits = service.active == "inactive"
                && self
                    .systemd
                    .is_socket_listening(service.name.as_str())
                    .await?;
            if !waits {
                unmet.push(service.to_string());
            }
        }
        Ok(unmet)
    }

    /// Writes an order down, then starts what carries it out.
    ///
    /// # Errors
    /// When it is not on the disk, or systemd refuses; then it has not begun.
    pub(super) async fn give_task(&self, unit: TaskUnit, task: HostTask) -> Result<()> {
        // what failed before must not be taken for what is ordered now
        self.systemd.forget_failure(unit.unit_name()).await?;
        self.state_dir.create_folders()?;
        let (seen, there) = self.state_dir.program_paths();
        let own =
            std::env::current_exe().context("cannot determine the path of the smartup binary")?;
        if !same_content(&own, &seen)? {
            let copied = engine::replace_file(&seen, 0o700, |file| {
                std::io::copy(&mut fs::File::open(&own)?, file).map(drop)
            });
            copied.context(format!(
                "cannot copy the smartup binary to {} on the host",
                there.display()
            ))?;
        }
        self.state_dir.write_task(unit, &task)?;
        let there = there.display().to_string();
        // not by itself: SELinux lets systemd start programs of the system's folders only
        let words = [
            "/usr/bin/env",
            &there,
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
            .run_alone(unit.unit_name(), description, &words)
            .await
    }

    /// Stops a task unit and all its processes.
    ///
    /// # Errors
    /// When systemd refuses, or it still runs after 100 s.
    pub(super) async fn stop_task(&self, unit: TaskUnit) -> Result<()> {
        self.systemd.stop_unit(unit.unit_name()).await
    }

    /// Writes down which services run. One that does not, since it gave the floating address away,
    /// counts as running.
    ///
    /// # Errors
    /// When it is not on the disk then.
    pub(super) fn note_services(
        &self,
        transaction: &TransactionId,
        services: &[ServiceState],
    ) -> Result<()> {
        let away = self.state_dir.gave_vip_away();
        let services = services
            .iter()
            .filter(|s| s.is_running() || (away && s.name.as_str() == keepalived::paths::UNIT))
            .map(|s| s.name.clone())
            .collect();
        self.state_dir.note_services(&ServicesBefore {
            transaction: transaction.clone(),
            services,
        })
    }

    /// Stops keepalived: the address goes to another server that is healthy.
    ///
    /// # Errors
    /// When systemd refuses.
    pub(super) async fn stop_keepalived(&self) -> Result<()> {
        self.state_dir.set_away(true)?;
        self.systemd.stop_unit(keepalived::paths::UNIT).await
    }

    /// Starts keepalived again.
    ///
    /// # Errors
    /// When systemd refuses.
    pub(super) async fn start_keepalived(&self) -> Result<()> {
        self.systemd.start_unit(keepalived::paths::UNIT).await?;
        self.state_dir.set_away(false)
    }

    /// Returns the address of the cluster's API, or `None` unless smartup set up the host as a server.
    ///
    /// # Errors
    /// When what is written down cannot be read.
    pub(super) fn server_address() -> Result<Option<ServerAddress>> {
        ServerAddress::of_host(&Self::root_path())
    }
}

/// Turns content that cannot be parsed into None; other errors stay.
fn tolerate_unknown<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(e) if e.kind == ErrorKind::Invalid => Ok(None),
        other => other.map(Some),
    }
}

/// State of a task unit, from systemd's word for it.
fn task_unit_state(active: Option<&str>) -> TaskUnitState {
    match active {
        None | Some("inactive") => TaskUnitState::Gone,
        Some("failed") => TaskUnitState::Failed,
        Some(_) => TaskUnitState::Runs,
    }
}

/// Virtuozzo Storage's services that are enabled: they are in some `.wants` folder of systemd's
/// (systemd.unit(5)).
pub(super) fn storage_services(root: &Path) -> Vec<String> {
    let wants = folder_entries(&root.join("etc/systemd/system"))
        .filter(|e| e.path().extension().is_some_and(|x| x == "wants"));
    let names = wants
        .flat_map(|e| folder_entries(&e.path()))
        .filter_map(|e| e.file_name().into_string().ok());
    let found: BTreeSet<String> = names
        .filter(|n| n.starts_with("vstorage") && n.ends_with(".service"))
        .collect();
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_storage_services_that_are_enabled() {
        let root = tempfile::tempdir().unwrap();
        let units = root.path().join("etc/systemd/system");
        for (folder, unit) in [
            ("multi-user.target.wants", "vstorage-mdsd.service"),
            ("multi-user.target.wants", "sshd.service"),
            ("a.target.wants", "vstorage-csd.c.1025.service"),
            ("b.target.wants", "vstorage-mdsd.service"),
            ("vstorage-x.service.d", "vstorage-no.service"),
        ] {
            fs::create_dir_all(units.join(folder)).unwrap();
            fs::write(units.join(folder).join(unit), "").unwrap();
        }
        assert_eq!(
            storage_services(root.path()),
            ["vstorage-csd.c.1025.service", "vstorage-mdsd.service"]
        );
    }
}
