//! Reverts a temporary change even if the process that made the change exits. A transient systemd
//! unit runs the undo commands when the unit stops.

use std::time::Duration;

use tokio::time::Instant;
use zbus::Variant;

use crate::{ActiveState, Context as _, Error, Machine, Result};

/// The maximum time for systemd to start the process of an undo timer's transient unit.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A transient systemd unit that only sleeps, and runs undo commands when the unit stops.
///
/// The commands run whether the unit is stopped, is killed, times out, or stops because the host
/// shuts down. The process that created the unit may have exited by then. systemd removes the unit
/// afterwards.
///
/// An immediate undo and a delayed undo use the same mechanism, so normal operation also exercises
/// the delayed undo.
#[derive(Debug)]
pub struct UndoTimer<'a> {
    machine: &'a Machine,
    unit: &'static str,
}

impl<'a> UndoTimer<'a> {
    /// Returns a handle for the undo timer with this systemd unit name. The unit does not have to
    /// exist.
    pub fn named(machine: &'a Machine, unit: &'static str) -> Self {
        Self { machine, unit }
    }

    /// Returns true if the timer is waiting or is running its undo commands.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_active(&self) -> Result<bool> {
        let state = self.machine.systemd.active_state(self.unit).await?;
        Ok(!state.is_stopped())
    }

    /// Starts the timer, and returns when the unit is active. The timer expires after `delay`,
    /// which is at least 1 s. The undo commands run in order, and a failed command does not prevent
    /// the next command from running.
    ///
    /// # Errors
    /// Fails if the unit already exists, if a binary is missing, or if systemd does not start the
    /// unit.
    pub async fn arm(
        &self,
        description: &str,
        delay: Duration,
        undo_commands: &[Vec<String>],
    ) -> Result<()> {
        let context_message = || format!("cannot create {}", self.unit);

        let wait = vec!["sleep".to_owned(), delay.as_secs().max(1).to_string()];
        let start = vec![exec_command(self.machine, &wait, false)?];
        let stop = undo_commands
            .iter()
            .map(|command| exec_command(self.machine, command, true))
            .collect::<Result<Vec<_>>>()?;
        let properties = [
            ("Description", Variant::from(description)),
            ("ExecStart", start.into()),
            ("ExecStopPost", stop.into()),
            // By default, systemd keeps a failed unit loaded. `CollectMode` requires systemd 236.
            ("CollectMode", "inactive-or-failed".into()),
        ];

        let manager = self.machine.systemd.manager().await?;
        manager
            .start_transient_unit(self.unit, "fail", &properties, &[])
            .await
            .context(context_message())?;

        let started_at = Instant::now();
        while started_at.elapsed() < START_TIMEOUT {
            let state = self.machine.systemd.unit_state(self.unit).await?;
            match state.active {
                ActiveState::Active if state.pid != 0 => return Ok(()),
                ActiveState::Failed => break,
                // systemd replies to the request before starting the unit.
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }

        Err(Error::failed(format!(
            "{}: the unit did not start",
            context_message()
        )))
    }

    /// Stops the undo timer early, which runs the undo commands, and waits until the commands have
    /// finished. Does nothing if the timer is not active.
    ///
    /// # Errors
    /// Fails if systemd does not respond, or if the commands take longer than 100 s.
    pub async fn stop(&self) -> Result<()> {
        if !self.is_active().await? {
            return Ok(());
        }
        match self.machine.systemd.stop_unit(self.unit).await {
            // The timer expired between the check and the stop request.
            Err(_) if !self.is_active().await? => Ok(()),
            other => other,
        }
    }
}

/// Converts a command to systemd's D-Bus format: the path of the binary, the argument vector, and
/// whether a failure is ignored.
fn exec_command(
    machine: &Machine,
    command: &[String],
    may_fail: bool,
) -> Result<(String, Vec<String>, bool)> {
    let binary = command.first().map_or_default(String::as_str);
    let path = machine
        .which(binary)
        .ok_or_else(|| Error::failed(format!("{binary} not found on this host")))?;
    Ok((
        path.to_string_lossy().into_owned(),
        command.to_vec(),
        may_fail,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_the_path_of_the_binary() {
        let (path, args, may_fail) = exec_command(
            &Machine::local(),
            &["sleep".to_owned(), "1".to_owned()],
            true,
        )
        .unwrap();
        assert!(path.ends_with("/sleep") && args == ["sleep", "1"] && may_fail);
        assert!(exec_command(&Machine::local(), &["no-such-binary".to_owned()], true).is_err());
    }
}
