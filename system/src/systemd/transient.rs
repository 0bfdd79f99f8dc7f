//! Starts transient systemd units.

use zbus::Variant;

use crate::{Context as _, Result, Systemd};

impl Systemd {
    /// Runs a command as a transient oneshot service, without waiting for the result. The first
    /// element of `argv` is the binary.
    ///
    /// The unit is `activating` while the command runs. systemd removes the unit after a success,
    /// and marks the unit as `failed` otherwise. The unit outlives the caller, but does not survive
    /// a reboot.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the unit already exists.
    pub async fn run_transient(&self, unit: &str, description: &str, argv: &[&str]) -> Result<()> {
        let binary = argv.first().copied().unwrap_or_default();
        tracing::debug!(unit, "starting a transient unit");
        crate::log_command(binary, argv.get(1..).unwrap_or_default());
        let properties = [
            ("Description", Variant::from(description)),
            ("Type", Variant::from("oneshot")),
            ("ExecStart", Variant::from(vec![(binary, argv, false)])),
        ];
        let started = self
            .manager()
            .await?
            .start_transient_unit(unit, "fail", &properties, &[])
            .await;
        started.map(|_| ()).context(format!("cannot run {unit}"))
    }

    /// Moves processes out of their current units into a new scope (systemd.scope(5)), without
    /// waiting for the result. systemd removes the scope after all its processes have exited.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the scope already exists.
    pub async fn move_to_scope(
        &self,
        scope: &str,
        description: &str,
        processes: &[u32],
    ) -> Result<()> {
        tracing::debug!(scope, ?processes, "moving processes to a scope");
        let properties = [
            ("Description", Variant::from(description)),
            ("PIDs", Variant::from(processes)),
        ];
        let moved = self
            .manager()
            .await?
            .start_transient_unit(scope, "fail", &properties, &[])
            .await;
        moved.map(|_| ()).context(format!("cannot create {scope}"))
    }
}
