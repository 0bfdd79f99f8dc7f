//! Starts transient systemd units.

use zbus::{Variant, proxy};

use crate::{Context as _, Error, Result, Systemd};

/// An `ExecStart` entry as systemd reports it: the binary, the arguments, whether a failure is
/// ignored, and the timestamps and status of the last run.
type Command = (String, Vec<String>, bool, u64, u64, u64, u64, u32, i32, i32);

#[proxy(
    interface = "org.freedesktop.systemd1.Service",
    default_service = "org.freedesktop.systemd1"
)]
pub(crate) trait Service {
    #[zbus(property(emits_changed_signal = "false"))]
    fn exec_start(&self) -> zbus::Result<Vec<Command>>;
    #[zbus(property(emits_changed_signal = "false"))]
    fn environment(&self) -> zbus::Result<Vec<String>>;
    #[zbus(property(emits_changed_signal = "false"))]
    fn environment_files(&self) -> zbus::Result<Vec<(String, bool)>>;
}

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

    /// Runs the command of the service `source_unit` once as the transient service `unit`, without
    /// waiting for the result.
    ///
    /// The new service uses the same binary, arguments and environment. `extra_args` are appended,
    /// and the variables in `unset` are removed. After a success, the service remains
    /// `active (exited)` until it is stopped. The service outlives the caller, but does not survive
    /// a reboot.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if `source_unit` does not have exactly one
    /// `ExecStart` command.
    pub async fn run_transient_copy(
        &self,
        source_unit: &str,
        unit: &str,
        extra_args: &[String],
        unset: &[&str],
    ) -> Result<()> {
        tracing::debug!(unit, source_unit, "starting a transient copy of a unit");
        let context = || format!("cannot run {unit}");
        let manager = self.manager().await?;
        let path = manager.load_unit(source_unit).await.context(context())?;
        let service = ServiceProxy::builder(self.bus())
            .path(path)
            .build()
            .await
            .context(context())?;
        let commands = service.exec_start().await.context(context())?;
        let [(binary, argv, ..)] = commands.as_slice() else {
            return Err(Error::failed(format!(
                "{source_unit} has {} ExecStart commands, but exactly one is required",
                commands.len()
            )));
        };
        let argv: Vec<&str> = argv.iter().chain(extra_args).map(String::as_str).collect();
        let properties = [
            (
                "Description",
                Variant::from(format!("One-time run of {source_unit} by smartup")),
            ),
            ("Type", Variant::from("oneshot")),
            ("RemainAfterExit", Variant::from(true)),
            (
                "Environment",
                Variant::from(service.environment().await.context(context())?),
            ),
            (
                "EnvironmentFiles",
                Variant::from(service.environment_files().await.context(context())?),
            ),
            ("UnsetEnvironment", Variant::from(unset)),
            (
                "ExecStart",
                Variant::from(vec![(binary.as_str(), argv, false)]),
            ),
        ];
        // A failed unit from an earlier run would block the unit name.
        let _ = manager.reset_failed_unit(unit).await;
        manager
            .start_transient_unit(unit, "fail", &properties, &[])
            .await
            .map(|_| ())
            .context(context())
    }
}
