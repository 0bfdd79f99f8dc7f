//! The step that stops and disables a systemd unit during a restore.

use async_trait::async_trait;
use system::{Host, Result, StateChange, Step, StepState};

/// The step that stops and disables a systemd unit during a restore. Without this step, a server
/// that reboots during the restore would start the old cluster again.
pub struct StopUnitStep {
    /// The full name of the systemd unit to stop and disable, including the suffix.
    pub unit: String,
}

#[async_trait(?Send)]
impl Step for StopUnitStep {
    fn name(&self) -> String {
        format!("shutdown of {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let state = host.systemd.unit_state(&self.unit).await?;
        let mut changes = Vec::new();
        if state.is_enabled() {
            changes.push(StateChange::new(format!(
                "disable {} until the restore is complete",
                self.unit
            )));
        }
        if !state.active.is_stopped() {
            changes.push(StateChange::new(format!("stop {}", self.unit)));
        }
        Ok(StepState::from_changes(changes))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.disable_unit(&self.unit).await?;
        host.systemd.stop_unit(&self.unit).await
    }
}
