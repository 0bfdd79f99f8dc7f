//! The life cycle of systemd units (systemd.service(5)). Jobs run immediately.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use system::ActiveState;

use super::unit_file::UnitFile;
use super::{Shutdown, next_pid};
use crate::{HostId, State};

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Phase {
    #[default]
    Inactive,
    Starting,
    Running,
    /// The process has succeeded, and the unit has `RemainAfterExit`.
    Exited,
    /// The process has failed, and restarts at this time.
    AutoRestart(Timestamp),
    Failed,
}

impl Phase {
    pub fn states(self) -> (ActiveState, &'static str) {
        match self {
            Self::Inactive => (ActiveState::Inactive, "dead"),
            Self::Starting => (ActiveState::Activating, "start"),
            Self::Running => (ActiveState::Active, "running"),
            Self::Exited => (ActiveState::Active, "exited"),
            Self::AutoRestart(_) => (ActiveState::Activating, "auto-restart"),
            Self::Failed => (ActiveState::Failed, "failed"),
        }
    }

    pub fn has_process(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }

    pub fn is_stopped(self) -> bool {
        matches!(self, Self::Inactive | Self::Failed)
    }
}

#[derive(Clone, Default)]
pub(super) struct Unit {
    /// The definition in systemd's memory, which only a daemon-reload updates.
    pub loaded: Option<Arc<UnitFile>>,
    pub phase: Phase,
    pub is_enabled: bool,
    pub is_masked: bool,
    pub pid: u32,
    pub restarts: u32,
    pub started_at: Timestamp,
    pub active_at: Timestamp,
    pub log: Vec<(Timestamp, String)>,
}

/// Restarts the units whose `RestartSec` has passed.
pub(crate) fn tick(state: &mut State) {
    for host in 0..state.hosts.len() {
        let due: Vec<String> = state.hosts[host]
            .machine
            .units
            .iter()
            .filter(|(_, unit)| matches!(unit.phase, Phase::AutoRestart(at) if at <= state.now))
            .map(|(name, _)| name.clone())
            .collect();

        for name in due {
            state.unit(host, &name).restarts += 1;
            state.log_line(host, &name, &format!("{name}: Scheduled restart job."));
            state.spawn_main_process(host, &name);
        }
    }
}

impl State {
    pub(super) fn unit(&mut self, host: HostId, name: &str) -> &mut Unit {
        self.hosts[host]
            .machine
            .units
            .entry(name.into())
            .or_default()
    }

    /// Returns the loaded definition. systemd unloads a unit that is neither in use nor enabled.
    pub(super) fn load_unit(&mut self, host: HostId, name: &str) -> Option<Arc<UnitFile>> {
        let unit = self.unit(host, name);
        if unit.loaded.is_none() || (unit.phase == Phase::Inactive && !unit.is_enabled) {
            let file = UnitFile::read(&self.hosts[host].disk, name);
            self.unit(host, name).loaded = file.map(Arc::new);
        }
        self.unit(host, name).loaded.clone()
    }

    /// Returns the values of a setting, such as `ExecStartPre`, in the loaded definition of a unit.
    pub fn unit_setting(&mut self, host: HostId, name: &str, key: &str) -> Vec<String> {
        self.load_unit(host, name)
            .map_or_default(|file| file.values(key).to_vec())
    }

    /// Reads the files of all loaded units again, like `systemctl daemon-reload`.
    pub fn daemon_reload(&mut self, host: HostId) {
        let host = &mut self.hosts[host];
        for (name, unit) in &mut host.machine.units {
            if unit
                .loaded
                .as_ref()
                .is_some_and(|file| file.fragment.is_some())
            {
                unit.loaded = UnitFile::read(&host.disk, name).map(Arc::new);
            }
        }
    }

    pub fn is_unit_active(&self, host: HostId, name: &str) -> bool {
        let unit = self.hosts[host].machine.units.get(name);
        unit.is_some_and(|unit| matches!(unit.phase, Phase::Running | Phase::Exited))
    }

    /// Starts a unit, unless the unit is missing or has already started.
    pub fn start_unit(&mut self, host: HostId, name: &str) {
        let unit = self.unit(host, name);
        if unit.phase.is_stopped() {
            unit.restarts = 0;
            self.spawn_main_process(host, name);
        }
    }

    /// Starts a unit that has no file. Fails if a unit with that name is running.
    pub(super) fn start_transient_unit(
        &mut self,
        host: HostId,
        name: &str,
        file: UnitFile,
    ) -> system::Result<()> {
        let unit = self.unit(host, name);
        if !unit.phase.is_stopped() {
            return Err(system::Error::failed(format!("{name} already exists")));
        }

        (unit.loaded, unit.phase) = (Some(Arc::new(file)), Phase::Starting);
        self.spawn_main_process(host, name);
        Ok(())
    }

    /// Stops a unit. A failed unit remains failed.
    pub fn stop_unit(&mut self, host: HostId, name: &str) {
        let phase = self.unit(host, name).phase;
        if phase.has_process() {
            self.process_stopped(host, name);
        }
        if !phase.is_stopped() {
            self.unit(host, name).phase = Phase::Inactive;
        }
    }

    pub(super) fn spawn_main_process(&mut self, host: HostId, name: &str) {
        let Some(file) = self.load_unit(host, name) else {
            self.unit(host, name).phase = Phase::Inactive;
            return;
        };

        let (now, pid) = (self.now, next_pid(self));
        let unit = self.unit(host, name);
        (unit.phase, unit.pid, unit.started_at) = (Phase::Starting, pid, now);

        let disk = &self.hosts[host].disk;
        if let Some(directory) = file.value("RuntimeDirectory") {
            std::fs::create_dir_all(disk.path("/run").join(directory)).unwrap();
        }
        let Some(environment) = file.environment(disk) else {
            return self.unit_exited(host, name, "Failed to load environment files");
        };

        if !matches!(file.value("Type"), Some("notify" | "oneshot")) {
            self.notify_ready(host, name);
        }
        self.process_started(host, name, &file.argv(&environment), &environment);
    }

    /// Completes the start of a unit. For a oneshot service, the process has exited with 0.
    pub fn notify_ready(&mut self, host: HostId, name: &str) {
        let now = self.now;
        let unit = self.unit(host, name);
        let file = unit.loaded.clone().unwrap_or_default();

        unit.active_at = now;
        unit.phase = match (file.value("Type"), file.value("RemainAfterExit")) {
            (Some("oneshot"), Some("yes")) => Phase::Exited,
            (Some("oneshot"), _) => Phase::Inactive,
            _ => Phase::Running,
        };

        // The drop-in for keepalived announces the start in a file.
        for command in file.values("ExecStartPost") {
            if let Some((_, path)) = command.split_once("echo 0 >") {
                self.hosts[host]
                    .disk
                    .write(path.trim_end_matches('\''), "0\n");
            }
        }
    }

    /// Records that the main process of a unit has logged `last_line` and has failed.
    pub fn unit_exited(&mut self, host: HostId, name: &str, last_line: &str) {
        self.log_line(host, name, last_line);

        let file = self.unit(host, name).loaded.clone().unwrap_or_default();
        let seconds = file
            .value("RestartSec")
            .map_or(1, |delay| delay.trim_end_matches('s').parse().unwrap());
        self.unit(host, name).phase = match file.value("Restart") {
            Some("always" | "on-failure") => {
                Phase::AutoRestart(self.now + Duration::from_secs(seconds))
            }
            _ => Phase::Failed,
        };

        if file.value("FailureAction") == Some("reboot-force") {
            self.hosts[host].machine.shutdown = Some(Shutdown::Immediate);
        }
    }

    pub fn log_line(&mut self, host: HostId, name: &str, line: &str) {
        let entry = (self.now, line.to_owned());
        self.unit(host, name).log.push(entry);
    }
}
