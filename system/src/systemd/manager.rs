//! The interface between [`crate::Systemd`] and the service manager of a host.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use zbus::Connection;

use crate::{ActiveState, Error, Result, UnitCommand, UnitFileState, UnitState, UnitUptime};

/// A request that changes one unit, named after the command of systemctl(1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnitAction {
    /// Starts the unit, even if the unit has reached its start limit.
    Start,
    Stop,
    /// Restarts the unit, or starts a stopped unit.
    Restart,
    /// Restarts the unit only if the unit is running.
    TryRestart,
    Reload,
    /// Resets the failed state. Succeeds for any unit.
    ResetFailed,
    /// Makes the unit start at boot.
    Enable,
    /// Prevents the unit from starting at boot.
    Disable,
    /// Prevents every start of the unit.
    Mask,
    Unmask,
    /// Sends the signal with this number to the main process.
    Kill(i32),
}

impl UnitAction {
    /// Returns the words between "cannot" and the unit name in an error message.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart | Self::TryRestart => "restart",
            Self::Reload => "reload",
            Self::ResetFailed => "reset",
            Self::Enable => "enable",
            Self::Disable => "disable",
            Self::Mask => "mask",
            Self::Unmask => "unmask",
            Self::Kill(_) => "send a signal to",
        }
    }
}

/// The requests that smartup sends to systemd. No request waits for the job that it queues. Every
/// method fails if systemd does not respond or rejects the request.
///
/// The provided queries return parts of [`Self::unit_state`], and are cheaper over D-Bus.
#[async_trait]
pub trait ServiceManager: Send + Sync {
    /// Returns the state of a unit. A unit that does not exist has the load state `not-found`.
    async fn unit_state(&self, name: &str) -> Result<UnitState>;

    /// Returns how long ago the unit started and became active, or `None` if the unit is not
    /// active. Both values come from the monotonic clock.
    async fn uptime(&self, name: &str) -> Result<Option<UnitUptime>>;

    /// Returns how long a service has run without reporting readiness, or `None` if the service is
    /// in another state. The value comes from the monotonic clock.
    async fn time_starting(&self, name: &str) -> Result<Option<std::time::Duration>>;

    /// Returns the command of a service, or `None` if the service is missing or masked. Fails if
    /// the service has more than one `ExecStart` command.
    async fn unit_command(&self, unit: &str) -> Result<Option<UnitCommand>>;

    /// Returns the unit of a process, or `None` if the process belongs to no unit or has exited.
    async fn unit_of_process(&self, process: u32) -> Result<Option<String>>;

    async fn existing_units(&self, names: &[&str]) -> Result<Vec<String>>;

    async fn request(&self, unit: &str, action: UnitAction) -> Result<()>;

    /// Reloads all unit files, like `systemctl daemon-reload`.
    async fn daemon_reload(&self) -> Result<()>;

    /// Runs the only command of the service `source_unit` once as the transient service `unit`.
    ///
    /// The new service uses the same binary, arguments and environment. `extra_args` are appended,
    /// and the variables in `unset` are removed. After a success, the service remains
    /// `active (exited)` until it is stopped. The service outlives the caller, but does not survive
    /// a reboot.
    async fn run_transient_copy(
        &self,
        source_unit: &str,
        unit: &str,
        extra_args: &[String],
        unset: &[&str],
    ) -> Result<()>;

    async fn is_oneshot(&self, service: &str) -> Result<bool>;

    /// Returns true if a socket unit that activates the service is listening. A socket-activated
    /// service starts only on the first connection.
    async fn is_socket_listening(&self, service: &str) -> Result<bool>;

    /// Returns true if the host is shutting down or rebooting.
    async fn is_stopping(&self) -> Result<bool>;

    /// Runs a command as a transient oneshot service, without waiting for the result. The first
    /// element of `argv` is the binary.
    ///
    /// The unit is `activating` while the command runs. systemd removes the unit after a success,
    /// and marks the unit as `failed` otherwise. The unit outlives the caller, but does not survive
    /// a reboot.
    async fn run_transient(&self, unit: &str, description: &str, argv: &[&str]) -> Result<()>;

    /// Starts a reboot after the holders of delay locks have released them. Does not wait for the
    /// reboot.
    async fn reboot_through_logind(&self) -> Result<()>;

    /// Starts a reboot that stops all services in order, but ignores all inhibitor locks and does
    /// not notify their holders. Does not wait for the reboot.
    async fn reboot_without_logind(&self) -> Result<()>;

    /// Fails unless systemd is reachable.
    async fn check_connection(&self) -> Result<()> {
        Ok(())
    }

    /// Returns a client with a connection of its own, or `None` if this client needs no connection.
    fn with_new_connection(&self) -> Option<Arc<dyn ServiceManager>> {
        None
    }

    async fn active_state(&self, name: &str) -> Result<ActiveState> {
        Ok(self.unit_state(name).await?.active)
    }

    /// Returns the active state of each unit in the order of `names`.
    ///
    /// A unit that does not exist is `inactive`. An inactive or failed unit with a queued job is
    /// `activating`. An active unit with a queued stop or restart job is `deactivating`.
    async fn active_states(&self, names: &[&str]) -> Result<Vec<ActiveState>>;

    async fn unit_file(&self, name: &str) -> Result<Option<PathBuf>> {
        Ok(self.unit_state(name).await?.fragment)
    }

    async fn unit_file_state(&self, name: &str) -> Result<UnitFileState> {
        Ok(self.unit_state(name).await?.file)
    }

    /// Returns the connection to the system bus, for other services such as logind and firewalld.
    async fn bus(&self) -> Result<&Connection> {
        Err(Error::failed("the host has no D-Bus system bus"))
    }
}
