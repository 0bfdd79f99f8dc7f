//! The requests of smartup to the simulated systemd.

use std::sync::MutexGuard;

use async_trait::async_trait;
use system::{
    ActiveState, Context as _, Error, LoadState, Result, ServiceManager, UnitAction, UnitCommand,
    UnitFileState, UnitState, UnitUptime,
};

use super::unit_file::UnitFile;
use super::units::Phase;
use super::{Process, Shutdown};
use crate::{Layer, State};

impl Process {
    fn query(&self, operation: &str) -> Result<MutexGuard<'_, State>> {
        self.world
            .query(self.host, Layer::Systemd, operation)
            .context(format_args!("cannot query systemd ({operation})"))?;
        Ok(self.world.state())
    }

    fn change(&self, operation: &str) -> Result<MutexGuard<'_, State>> {
        self.world
            .change(self.host, Layer::Systemd, operation)
            .context(format_args!("cannot {operation}"))?;
        Ok(self.world.state())
    }
}

#[async_trait]
impl ServiceManager for Process {
    async fn unit_state(&self, name: &str) -> Result<UnitState> {
        let mut state = self.query(&format!("state {name}"))?;
        let loaded = state.load_unit(self.host, name);
        let is_stale = loaded.as_deref().is_some_and(|file| {
            file.fragment.is_some()
                && UnitFile::read(&state.hosts[self.host].disk, name).as_ref() != Some(file)
        });
        let unit = state.unit(self.host, name);

        let (active, sub) = unit.phase.states();
        let (load, file) = match &loaded {
            _ if unit.is_masked => (LoadState::Masked, UnitFileState::NotEnabled),
            None => (LoadState::NotFound, UnitFileState::NotEnabled),
            Some(file) if file.fragment.is_none() => (LoadState::Loaded, UnitFileState::NotEnabled),
            Some(file) if file.value("WantedBy").is_none() => {
                (LoadState::Loaded, UnitFileState::Static)
            }
            Some(_) if unit.is_enabled => (LoadState::Loaded, UnitFileState::Enabled),
            Some(_) => (LoadState::Loaded, UnitFileState::NotEnabled),
        };

        let loaded = loaded.unwrap_or_default();
        Ok(UnitState {
            load,
            active,
            sub: sub.into(),
            file,
            fragment: loaded.fragment.clone(),
            stale: is_stale,
            drop_ins: loaded.drop_ins.clone(),
            restarts: unit.restarts,
            pid: if unit.phase.has_process() {
                unit.pid
            } else {
                0
            },
        })
    }

    async fn active_state(&self, name: &str) -> Result<ActiveState> {
        Ok(self.active_states(&[name]).await?.remove(0))
    }

    async fn active_states(&self, names: &[&str]) -> Result<Vec<ActiveState>> {
        let mut state = self.query(&format!("state {}", names.join(" ")))?;
        Ok(names
            .iter()
            .map(|name| state.unit(self.host, name).phase.states().0)
            .collect())
    }

    async fn uptime(&self, name: &str) -> Result<Option<UnitUptime>> {
        let mut state = self.query(&format!("uptime {name}"))?;
        let (now, is_active) = (state.now, state.is_unit_active(self.host, name));
        let unit = state.unit(self.host, name);

        Ok(is_active.then(|| UnitUptime {
            since_start: now.duration_since(unit.started_at).unsigned_abs(),
            since_active: now.duration_since(unit.active_at).unsigned_abs(),
        }))
    }

    async fn time_starting(&self, name: &str) -> Result<Option<std::time::Duration>> {
        let mut state = self.query(&format!("time starting {name}"))?;
        let now = state.now;
        let unit = state.unit(self.host, name);

        let is_starting = unit.phase.states().1 == "start";
        Ok(is_starting.then(|| now.duration_since(unit.started_at).unsigned_abs()))
    }

    async fn unit_command(&self, unit: &str) -> Result<Option<UnitCommand>> {
        let mut state = self.query(&format!("command {unit}"))?;
        let is_masked = state.unit(self.host, unit).is_masked;
        let file = state.load_unit(self.host, unit);
        if is_masked {
            return Ok(None);
        }
        Ok(file.and_then(|file| file.command()))
    }

    async fn unit_of_process(&self, process: u32) -> Result<Option<String>> {
        let state = self.query("unit of a process")?;
        Ok(state.hosts[self.host]
            .machine
            .units
            .iter()
            .find(|(_, unit)| unit.phase.has_process() && unit.pid == process)
            .map(|(name, _)| name.clone()))
    }

    async fn existing_units(&self, names: &[&str]) -> Result<Vec<String>> {
        let mut state = self.query("list units")?;
        let existing = names.iter().filter(|name| {
            state.unit(self.host, name).is_masked || state.load_unit(self.host, name).is_some()
        });
        Ok(existing.map(ToString::to_string).collect())
    }

    async fn request(&self, name: &str, action: UnitAction) -> Result<()> {
        let operation = format!("{} {name}", action.verb());
        let reject = |reason: &str| Err(reason).context(format!("cannot {operation}"));
        let mut state = self.change(&operation)?;
        let exists = state.load_unit(self.host, name).is_some();
        let unit = state.unit(self.host, name);

        match action {
            UnitAction::Mask | UnitAction::Unmask => unit.is_masked = action == UnitAction::Mask,
            UnitAction::ResetFailed if unit.phase == Phase::Failed => unit.phase = Phase::Inactive,
            UnitAction::ResetFailed => unit.restarts = 0,
            _ if !exists && unit.phase.is_stopped() => return reject("the unit does not exist"),
            UnitAction::Stop => state.stop_unit(self.host, name),
            UnitAction::Disable => unit.is_enabled = false,
            _ if unit.is_masked => return reject("the unit is masked"),
            UnitAction::Enable => unit.is_enabled = true,
            UnitAction::Start => state.start_unit(self.host, name),
            UnitAction::Reload => state.network_unit_started(self.host, name),
            UnitAction::TryRestart if unit.phase.is_stopped() => {}
            UnitAction::Restart | UnitAction::TryRestart => {
                state.stop_unit(self.host, name);
                state.start_unit(self.host, name);
            }
            UnitAction::Kill(_) => return reject(&state.unmodeled(operation.clone())),
        }
        Ok(())
    }

    async fn is_oneshot(&self, service: &str) -> Result<bool> {
        self.query(&format!("type {service}")).map(|_| false)
    }

    async fn is_socket_listening(&self, service: &str) -> Result<bool> {
        self.query(&format!("sockets {service}")).map(|_| false)
    }

    async fn is_stopping(&self) -> Result<bool> {
        let state = self.query("system state")?;
        Ok(state.hosts[self.host].machine.shutdown.is_some())
    }

    async fn run_transient(&self, unit: &str, _description: &str, argv: &[&str]) -> Result<()> {
        let mut state = self.change(&format!("run {unit}"))?;
        state.start_transient_unit(self.host, unit, UnitFile::transient(argv))
    }

    async fn reboot_through_logind(&self) -> Result<()> {
        self.change("reboot")?.hosts[self.host].machine.shutdown = Some(Shutdown::Graceful);
        Ok(())
    }

    async fn reboot_without_logind(&self) -> Result<()> {
        let mut state = self.change("reboot without logind")?;
        state.hosts[self.host].machine.shutdown = Some(Shutdown::Immediate);
        Ok(())
    }

    async fn daemon_reload(&self) -> Result<()> {
        self.change("daemon-reload")?.daemon_reload(self.host);
        Ok(())
    }

    async fn run_transient_copy(
        &self,
        source_unit: &str,
        name: &str,
        extra_args: &[String],
        unset: &[&str],
    ) -> Result<()> {
        let mut state = self.change(&format!("run {name}"))?;
        let source = state.load_unit(self.host, source_unit);
        let copy = source
            .and_then(|file| file.transient_copy(extra_args, unset))
            .ok_or_else(|| Error::failed(format!("{source_unit} has no command")))?;
        state.start_transient_unit(self.host, name, copy)
    }
}
