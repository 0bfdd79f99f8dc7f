//! The steps that enable, start and reload systemd units.

use std::collections::BTreeSet;
use std::path::PathBuf;

use async_trait::async_trait;

use crate::machine::change_marker::restart_marker;
use crate::{
    ActiveState, Error, Host, LoadState, ProbeResult, Result, StateChange, Step, StepState,
    UndoRecord, UnitState, last_lines,
};

/// The action that a running unit needs after one of its configuration files changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    Restart,
    Reload,
}

/// A step that ensures that a systemd unit is enabled and running.
#[derive(Debug, Clone)]
pub struct UnitStep {
    /// The full name of the systemd unit to enable and start, for example `keepalived.service`.
    pub unit: String,
    /// The action to take after one of the unit's configuration files changes.
    pub on_change: OnChange,
    /// If true, the step waits until the unit is active. If false, the step also accepts a unit
    /// that is still starting.
    pub wait: bool,
}

impl UnitStep {
    fn is_settled(&self, state: &UnitState) -> bool {
        if self.wait {
            state.is_active()
        } else {
            state.is_running()
        }
    }

    /// `will_be_marked` is true if an earlier step of a dry run would have marked the unit.
    async fn drift(&self, host: &Host, will_be_marked: bool) -> Result<StepState> {
        let is_marked = will_be_marked || host.fs.exists(restart_marker(&self.unit))?;

        // This fast path avoids the cost of querying the full unit state in the common case.
        if !is_marked && host.systemd.is_active_and_enabled(&self.unit).await? {
            return Ok(StepState::InSync);
        }

        let state = host.systemd.unit_state(&self.unit).await?;
        let mut changes = Vec::new();
        if state.load == LoadState::Masked {
            return Err(Error::refused(format!("{} is masked", self.unit))
                .hint(format!("run `systemctl unmask {}`", self.unit)));
        }

        if !state.is_enabled() {
            changes.push(StateChange::new(format!("enable {}", self.unit)));
        }
        if !state.is_running() {
            changes.push(StateChange::new(format!("start {}", self.unit)));
        } else if !self.is_settled(&state) {
            changes.push(StateChange::wait(format!("wait for {}", self.unit), None));
        } else if is_marked {
            let verb = if self.on_change == OnChange::Restart {
                "restart"
            } else {
                "reload"
            };
            changes.push(StateChange::new(format!(
                "{verb} {} (configuration changed)",
                self.unit
            )));
        }

        Ok(StepState::from_changes(changes))
    }
}

#[async_trait(?Send)]
impl Step for UnitStep {
    fn affected_unit(&self) -> Option<&str> {
        Some(&self.unit)
    }

    fn name(&self) -> String {
        format!("unit {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.drift(host, false).await
    }

    async fn preview(&self, host: &Host, marked: &mut BTreeSet<String>) -> Result<StepState> {
        self.drift(host, marked.remove(&self.unit)).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let unit = self.unit.as_str();
        let systemd = &host.systemd;
        if systemd.unit_state(unit).await?.stale {
            systemd.daemon_reload().await?;
        }

        let state = systemd.unit_state(unit).await?;
        if !state.exists() {
            return Err(Error::failed(format!("{unit} does not exist on this host")));
        }

        let before = UndoRecord::Unit {
            unit: unit.to_owned(),
            enabled: state.is_enabled(),
            active: state.is_running(),
        };
        if !host
            .journal
            .entries()
            .iter()
            .any(|e| matches!(&e.undo, UndoRecord::Unit { unit: u, .. } if u == unit))
        {
            host.journal.record(before)?;
        }

        if !state.is_enabled() {
            systemd.enable_unit(unit).await?;
        }
        match (
            state.is_running(),
            host.fs.exists(restart_marker(unit))?,
            self.on_change,
        ) {
            (false, _, _) => systemd.start_unit(unit).await?,
            (true, true, OnChange::Restart) => systemd.restart_unit(unit).await?,
            (true, true, OnChange::Reload) => systemd.reload_unit(unit).await?,
            (true, false, _) => {}
        }
        host.fs.remove_file(restart_marker(unit))?;

        host.wait_for(&self.name(), unit, async || {
            // While a restart is queued, the old process is active and would pass all checks.
            if systemd.active_states(&[unit]).await? == [ActiveState::Deactivating] {
                return Ok(ProbeResult::still_missing("the unit is deactivating"));
            }

            let state = systemd.unit_state(unit).await?;
            match state.active {
                _ if self.is_settled(&state) => Ok(ProbeResult::Done(())),
                ActiveState::Failed => Err(Error::failed(format!(
                    "{unit} failed:\n{}",
                    last_lines(host, unit, 10, None).await.join("\n")
                ))
                .hint(format!("run `journalctl -u {unit}` for the full log"))),
                other => Ok(ProbeResult::still_missing(format!(
                    "the unit is {other} ({})",
                    state.sub
                ))),
            }
        })
        .await
    }
}

/// A step that reloads a unit that smartup does not manage, after smartup has changed the unit's
/// configuration. The step does nothing if the unit is not active.
#[derive(Debug, Clone)]
pub struct ReloadUnitStep {
    pub unit: String,
}

impl ReloadUnitStep {
    /// `will_be_marked` is true if an earlier step of a dry run would have marked the unit.
    async fn drift(&self, host: &Host, will_be_marked: bool) -> Result<StepState> {
        let is_marked = will_be_marked || host.fs.exists(restart_marker(&self.unit))?;
        let running = is_marked && host.systemd.is_active(&self.unit).await?;
        Ok(if running {
            StepState::drifted(format!("reload {} (configuration changed)", self.unit))
        } else {
            StepState::InSync
        })
    }
}

#[async_trait(?Send)]
impl Step for ReloadUnitStep {
    fn name(&self) -> String {
        format!("reload {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        self.drift(host, false).await
    }

    async fn preview(&self, host: &Host, marked: &mut BTreeSet<String>) -> Result<StepState> {
        self.drift(host, marked.remove(&self.unit)).await
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.reload_unit(&self.unit).await?;
        host.fs.remove_file(restart_marker(&self.unit))
    }
}

/// A step that makes systemd load drop-ins, so that the drop-ins apply to the next stop of a running
/// unit. The step restarts no unit.
#[derive(Debug, Clone)]
pub struct LoadDropInsStep(Vec<(String, PathBuf)>);

impl LoadDropInsStep {
    pub fn new(unit: &str, path: impl Into<PathBuf>) -> Self {
        Self(Vec::new()).with(unit, path)
    }

    #[must_use]
    pub fn with(mut self, unit: &str, path: impl Into<PathBuf>) -> Self {
        self.0.push((unit.to_owned(), path.into()));
        self
    }
}

#[async_trait(?Send)]
impl Step for LoadDropInsStep {
    fn name(&self) -> String {
        "systemd drop-ins".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let mut changes = Vec::new();
        for (unit, path) in &self.0 {
            let state = host.systemd.unit_state(unit).await?;
            let is_unread =
                state.exists() && host.fs.exists(path)? && !state.drop_ins.contains(path);
            if state.stale || is_unread {
                changes.push(StateChange::new(format!("reload the unit files of {unit}")));
            }
        }
        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.daemon_reload().await
    }
}
