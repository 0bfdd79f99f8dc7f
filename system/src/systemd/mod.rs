//! The client for systemd.

pub(crate) mod dbus;
mod login;
pub(crate) mod manager;
pub(crate) mod state;
pub(crate) mod transient;
pub(crate) mod unit_command;

use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::{Error, Result, ServiceManager, UnitAction};
use dbus::{ManagerProxy, manager_proxy};
use state::{ActiveState, LoadState, UnitFileState};

/// A client for the systemd of a host. Dereferences to the basic requests of [`ServiceManager`].
#[derive(Clone)]
pub struct Systemd(Arc<dyn ServiceManager>);

impl Deref for Systemd {
    type Target = dyn ServiceManager;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl fmt::Debug for Systemd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Systemd")
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitState {
    pub load: LoadState,
    pub active: ActiveState,
    /// The sub state of the systemd unit, such as `running` or `auto-restart`.
    pub sub: String,
    pub file: UnitFileState,
    /// The path of the unit file, or `None` if the unit has no unit file.
    pub fragment: Option<PathBuf>,
    /// True if the unit's files changed after systemd loaded the unit. systemd can miss a drop-in
    /// in a new directory, because systemd caches the list of directories.
    pub stale: bool,
    /// The paths of the drop-ins that systemd has loaded.
    pub drop_ins: Vec<PathBuf>,
    /// The number of times that systemd restarted the service automatically.
    pub restarts: u32,
    /// The PID of the unit's main process, or 0 if the unit has no main process.
    pub pid: u32,
}

/// The time since an active systemd unit was last started, and since the unit became active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnitUptime {
    pub since_start: Duration,
    /// The time since the unit reported that it is ready.
    pub since_active: Duration,
}

impl UnitState {
    pub fn exists(&self) -> bool {
        self.load != LoadState::NotFound
    }

    /// Returns true if the unit file state is `enabled`, `enabled-runtime`, `static`, `alias` or
    /// `linked`.
    pub fn is_enabled(&self) -> bool {
        self.file != UnitFileState::NotEnabled
    }

    /// Returns true if the unit has started, and is neither reloading nor stopping.
    pub fn is_active(&self) -> bool {
        self.active == ActiveState::Active
    }

    /// Returns true if the unit is active, reloading, starting, or waiting for an automatic
    /// restart.
    pub fn is_running(&self) -> bool {
        self.active.is_running()
    }
}

impl Systemd {
    pub(crate) fn new(manager: Arc<dyn ServiceManager>) -> Self {
        Self(manager)
    }

    /// Returns a client that opens a new connection on first use. A connection does not survive a
    /// restart of D-Bus, which a package update can cause.
    #[must_use]
    pub fn reconnected(&self) -> Self {
        self.with_new_connection()
            .map_or_else(|| self.clone(), Self)
    }

    pub(crate) async fn manager(&self) -> Result<ManagerProxy<'_>> {
        manager_proxy(self.bus().await?).await
    }

    /// Returns true if the unit is active, and is enabled according to the symbolic links on disk.
    pub(crate) async fn is_active_and_enabled(&self, name: &str) -> Result<bool> {
        Ok(self.is_active(name).await?
            && self.unit_file_state(name).await? == UnitFileState::Enabled)
    }

    /// Equivalent to [`UnitState::is_active`], but queries only the active state.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_active(&self, name: &str) -> Result<bool> {
        Ok(self.active_state(name).await? == ActiveState::Active)
    }

    /// Returns true if the unit is running or starting. Equivalent to [`UnitState::is_running`],
    /// but queries only the active state.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_running(&self, name: &str) -> Result<bool> {
        Ok(self.active_state(name).await?.is_running())
    }

    /// Resets the failed state of a unit, like `systemctl reset-failed`.
    ///
    /// # Errors
    /// Fails if systemd is unreachable. A missing unit is not an error.
    pub async fn reset_failed(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "resetting the failed state of a unit");
        self.request(unit, UnitAction::ResetFailed).await
    }

    /// Starts a unit without waiting for the result. For example, k3s can take indefinitely to join
    /// a cluster.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, for example because the unit is missing, is masked or
    /// has an invalid setting.
    pub async fn start_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "starting a unit");
        self.request(unit, UnitAction::Start).await
    }

    /// Restarts a unit without waiting for the result.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn restart_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "restarting a unit");
        self.request(unit, UnitAction::Restart).await
    }

    /// Restarts a unit only if the unit is running. Does not wait for the result.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn restart_if_running(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "restarting a unit if the unit is running");
        self.request(unit, UnitAction::TryRestart).await
    }

    /// Makes a unit reload its configuration.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn reload_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "reloading a unit");
        self.request(unit, UnitAction::Reload).await
    }

    /// Stops a unit and waits until the unit has stopped. By default, systemd kills the unit after
    /// 90 s.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the unit has not stopped after 100 s.
    pub async fn stop_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "stopping a unit");
        self.request(unit, UnitAction::Stop).await?;

        let started = tokio::time::Instant::now();
        while started.elapsed() < Duration::from_secs(100) {
            if self.unit_state(unit).await?.active.is_stopped() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Err(
            Error::failed(format!("timed out waiting for {unit} to stop"))
                .hint(format!("inspect the unit with `systemctl status {unit}`")),
        )
    }

    /// Enables a systemd unit, so that the unit starts at boot. Does not start the unit.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn enable_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "enabling a unit");
        self.request(unit, UnitAction::Enable).await?;
        self.daemon_reload().await
    }

    /// Disables a systemd unit, so that the unit does not start at boot. Does not stop the unit.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn disable_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "disabling a unit");
        self.request(unit, UnitAction::Disable).await?;
        self.daemon_reload().await
    }

    /// Masks a unit, so that the unit cannot be started now or at boot.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn mask_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "masking a unit");
        self.request(unit, UnitAction::Mask).await?;
        self.daemon_reload().await
    }

    /// Unmasks a unit.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn unmask_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "unmasking a unit");
        self.request(unit, UnitAction::Unmask).await?;
        self.daemon_reload().await
    }

    /// Sends a signal to a unit's main process.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the unit has no main process.
    pub async fn signal_unit(&self, unit: &str, signal: i32) -> Result<()> {
        tracing::debug!(unit, signal, "sending a signal to a unit");
        self.request(unit, UnitAction::Kill(signal)).await
    }
}
