//! The D-Bus client for systemd (org.freedesktop.systemd1(5)).

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::OnceCell;
use zbus::proxy::CacheProperties;
use zbus::{Connection, ObjectPath, OwnedObjectPath, OwnedVariant, Variant, proxy};

use crate::{
    ActiveState, Context as _, Error, LoadState, Result, ServiceManager, UnitAction, UnitCommand,
    UnitFileState, UnitState, UnitUptime,
};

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

#[proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1"
)]
pub(crate) trait Manager {
    fn load_unit(&self, name: &str) -> zbus::Result<OwnedObjectPath>;
    fn get_unit_file_state(&self, name: &str) -> zbus::Result<String>;
    fn list_units_by_names(&self, names: &[&str]) -> zbus::Result<Vec<ListedUnit>>;
    fn start_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    fn stop_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    fn restart_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    fn try_restart_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    #[zbus(name = "GetUnitByPID")]
    fn unit_by_pid(&self, process: u32) -> zbus::Result<OwnedObjectPath>;
    fn reload_unit(&self, name: &str, mode: &str) -> zbus::Result<OwnedObjectPath>;
    fn reset_failed_unit(&self, name: &str) -> zbus::Result<()>;
    fn enable_unit_files(
        &self,
        files: &[&str],
        runtime: bool,
        force: bool,
    ) -> zbus::Result<(bool, Vec<(String, String, String)>)>;
    fn disable_unit_files(
        &self,
        files: &[&str],
        runtime: bool,
    ) -> zbus::Result<Vec<(String, String, String)>>;
    fn mask_unit_files(
        &self,
        files: &[&str],
        runtime: bool,
        force: bool,
    ) -> zbus::Result<Vec<(String, String, String)>>;
    fn unmask_unit_files(
        &self,
        files: &[&str],
        runtime: bool,
    ) -> zbus::Result<Vec<(String, String, String)>>;
    fn reload(&self) -> zbus::Result<()>;
    fn start_transient_unit(
        &self,
        name: &str,
        mode: &str,
        properties: &[(&str, Variant<'_>)],
        aux: &[(&str, Vec<(&str, Variant<'_>)>)],
    ) -> zbus::Result<OwnedObjectPath>;
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) -> zbus::Result<()>;
    #[zbus(property(emits_changed_signal = "false"))]
    fn system_state(&self) -> zbus::Result<String>;
}

const SERVICE: &str = "org.freedesktop.systemd1";
const NO_UNIT: &str = "org.freedesktop.systemd1.NoUnitForPID";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";

/// An entry in systemd's unit list. The fields are the name, description, load state, active state,
/// sub state, followed unit, object path, job ID, job type and job path.
type ListedUnit = (
    String,
    String,
    String,
    String,
    String,
    String,
    OwnedObjectPath,
    u32,
    String,
    OwnedObjectPath,
);

fn take_property<T: TryFrom<OwnedVariant>>(
    properties: &mut HashMap<String, OwnedVariant>,
    name: &str,
) -> zbus::Result<T> {
    let value = properties
        .remove(name)
        .ok_or_else(|| zbus::Error::Failure(format!("systemd has no property {name}")))?;
    value.try_into().map_err(|_| {
        zbus::Error::Failure(format!("systemd property {name} has an unexpected type"))
    })
}

/// Returns the active state of a unit, adjusted for the type of its queued job. `job` is empty if
/// the unit has no job. A busy systemd can take a while to start a queued job.
fn state_with_job(active: ActiveState, job: &str) -> ActiveState {
    match (active, job) {
        (_, "") => active,
        (ActiveState::Inactive | ActiveState::Failed, _) => ActiveState::Activating,
        (ActiveState::Active, "stop" | "restart" | "try-restart") => ActiveState::Deactivating,
        _ => active,
    }
}

/// The system bus of a host. The first request opens the connection.
pub(crate) struct SystemBus {
    root: PathBuf,
    connection: OnceCell<Connection>,
}

impl SystemBus {
    /// Returns the bus of the host whose root directory is `root`.
    pub(crate) fn at(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            connection: OnceCell::new(),
        }
    }

    async fn connect(&self) -> Result<Connection> {
        if self.root == Path::new("/") {
            let hint = "run smartup as root directly on a host with systemd and D-Bus";
            return Connection::system()
                .await
                .context("cannot connect to the D-Bus system bus")
                .map_err(|e| e.hint(hint));
        }

        let socket = self.root.join("run/dbus/system_bus_socket");
        let address = format!("unix:path={}", socket.display());
        zbus::connection::Builder::address(address.as_str())
            .build()
            .await
            .context(format!(
                "cannot connect to the D-Bus system bus at {}",
                socket.display()
            ))
    }

    async fn manager(&self) -> Result<ManagerProxy<'_>> {
        manager_proxy(self.bus().await?).await
    }

    async fn unit_property(&self, name: &str, key: &str) -> Result<String> {
        let context = format!("cannot read the state of {name}");
        let path = ObjectPath::try_from(unit_object_path(name)).context(&context)?;
        property(self.bus().await?, &path, "Unit", key)
            .await
            .and_then(OwnedVariant::try_into)
            .context(context)
    }

    /// Returns the uptime of a unit, or `None` unless `state_property` has the expected value.
    async fn uptime_if(
        &self,
        name: &str,
        state_property: &str,
        expected: &str,
    ) -> Result<Option<UnitUptime>> {
        let context = || format!("cannot read the state of {name}");
        let manager = self.manager().await?;
        let path = manager.load_unit(name).await.context(context())?;
        let mut unit = properties(self.bus().await?, &path, "Unit")
            .await
            .context(context())?;
        let state: String = take_property(&mut unit, state_property).context(context())?;

        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let now = Duration::try_from(now).context("cannot read the monotonic clock")?;
        let mut age = |property: &str| {
            let micros: u64 = take_property(&mut unit, property).context(context())?;
            Ok::<_, Error>(now.saturating_sub(Duration::from_micros(micros)))
        };

        let uptime = UnitUptime {
            since_start: age("InactiveExitTimestampMonotonic")?,
            since_active: age("ActiveEnterTimestampMonotonic")?,
        };
        Ok((state == expected).then_some(uptime))
    }
}

#[async_trait]
impl ServiceManager for SystemBus {
    async fn bus(&self) -> Result<&Connection> {
        self.connection
            .get_or_try_init(|| Box::pin(self.connect()))
            .await
    }

    async fn check_connection(&self) -> Result<()> {
        self.bus().await.map(drop)
    }

    fn with_new_connection(&self) -> Option<Arc<dyn ServiceManager>> {
        Some(Arc::new(Self::at(&self.root)))
    }

    async fn is_oneshot(&self, service: &str) -> Result<bool> {
        let context = format!("cannot read the type of {service}");
        let path = ObjectPath::try_from(unit_object_path(service)).context(&context)?;
        let kind: String = property(self.bus().await?, &path, "Service", "Type")
            .await
            .and_then(OwnedVariant::try_into)
            .context(context)?;
        Ok(kind == "oneshot")
    }

    async fn is_socket_listening(&self, service: &str) -> Result<bool> {
        let context = || format!("cannot list the socket units of {service}");
        let path = self
            .manager()
            .await?
            .load_unit(service)
            .await
            .context(context())?;
        let triggers = property(self.bus().await?, &path, "Unit", "TriggeredBy")
            .await
            .context(context())?;
        let triggers: Vec<String> = triggers.try_into().context(context())?;

        let sockets: Vec<&str> = triggers
            .iter()
            .map(String::as_str)
            .filter(|unit| Path::new(unit).extension().is_some_and(|e| e == "socket"))
            .collect();
        let states = self.active_states(&sockets).await?;
        Ok(states.contains(&ActiveState::Active))
    }

    async fn is_stopping(&self) -> Result<bool> {
        let state = self
            .manager()
            .await?
            .system_state()
            .await
            .context("cannot read the system state from systemd")?;
        Ok(state == "stopping")
    }

    async fn run_transient(&self, unit: &str, description: &str, argv: &[&str]) -> Result<()> {
        let binary = argv.first().copied().unwrap_or_default();
        tracing::debug!(unit, "starting a transient unit");
        crate::log_command(binary, argv.get(1..).unwrap_or_default());
        let properties = [
            ("Description", Variant::from(description)),
            ("Type", Variant::from("oneshot")),
            ("ExecStart", Variant::from(vec![(binary, argv, false)])),
        ];
        self.manager()
            .await?
            .start_transient_unit(unit, "fail", &properties, &[])
            .await
            .map(|_| ())
            .context(format!("cannot run {unit}"))
    }

    async fn reboot_through_logind(&self) -> Result<()> {
        super::login::request_reboot(self.bus().await?).await
    }

    async fn reboot_without_logind(&self) -> Result<()> {
        // `Manager.Reboot` is unsuitable, because that method does not stop any services
        // (org.freedesktop.systemd1(5)).
        self.manager()
            .await?
            .start_unit("reboot.target", "replace-irreversibly")
            .await
            .map(|_| ())
            .context("cannot reboot the host")
    }

    async fn request(&self, unit: &str, action: UnitAction) -> Result<()> {
        let manager = self.manager().await?;
        if matches!(action, UnitAction::Start | UnitAction::ResetFailed) {
            // The reset also clears the start limit. systemd rejects the reset of an unloaded unit.
            let _ = manager.reset_failed_unit(unit).await;
        }

        let reply = match action {
            UnitAction::ResetFailed => Ok(()),
            UnitAction::Start => manager.start_unit(unit, "replace").await.map(drop),
            UnitAction::Stop => manager.stop_unit(unit, "replace").await.map(drop),
            UnitAction::Restart => manager.restart_unit(unit, "replace").await.map(drop),
            UnitAction::TryRestart => manager.try_restart_unit(unit, "replace").await.map(drop),
            UnitAction::Reload => manager.reload_unit(unit, "replace").await.map(drop),
            UnitAction::Enable => manager
                .enable_unit_files(&[unit], false, false)
                .await
                .map(drop),
            UnitAction::Disable => manager.disable_unit_files(&[unit], false).await.map(drop),
            UnitAction::Mask => manager
                .mask_unit_files(&[unit], false, false)
                .await
                .map(drop),
            UnitAction::Unmask => manager.unmask_unit_files(&[unit], false).await.map(drop),
            UnitAction::Kill(signal) => manager.kill_unit(unit, "main", signal).await,
        };
        reply.context(format!("cannot {} {unit}", action.verb()))
    }

    async fn daemon_reload(&self) -> Result<()> {
        tracing::debug!("reloading the systemd configuration");
        self.manager()
            .await?
            .reload()
            .await
            .context("cannot reload the systemd configuration")
    }

    async fn unit_file_state(&self, name: &str) -> Result<UnitFileState> {
        match self.manager().await?.get_unit_file_state(name).await {
            // The error for a unit without a unit file depends on the version of systemd.
            Err(zbus::Error::MethodError(error, ..)) if !is_bus_failure(error.as_str()) => {
                Ok(UnitFileState::NotEnabled)
            }
            state => state
                .map(|state| state.parse().unwrap_or(UnitFileState::NotEnabled))
                .context(format!("cannot read the state of {name}")),
        }
    }

    async fn unit_state(&self, name: &str) -> Result<UnitState> {
        let manager = self.manager().await?;
        let context = || format!("cannot read the state of {name}");
        let path = manager.load_unit(name).await.context(context())?;

        // A single call returns consistent values. Also, systemd would load a unit without a unit
        // file again for each separate call.
        let mut unit = properties(self.bus().await?, &path, "Unit")
            .await
            .context(context())?;
        let load: String = take_property(&mut unit, "LoadState").context(context())?;
        let load = load.parse().unwrap_or(LoadState::Other);

        let (restarts, pid) = if Path::new(name).extension().is_some_and(|e| e == "service")
            && load == LoadState::Loaded
        {
            // `NRestarts` was added in systemd 235.
            let restarts = match property(self.bus().await?, &path, "Service", "NRestarts").await {
                Err(zbus::Error::MethodError(error, ..)) if !is_bus_failure(error.as_str()) => {
                    Ok(0)
                }
                value => value.and_then(OwnedVariant::try_into),
            };
            let pid = property(self.bus().await?, &path, "Service", "MainPID")
                .await
                .and_then(OwnedVariant::try_into);
            (restarts.context(context())?, pid.context(context())?)
        } else {
            (0, 0)
        };

        let active: String = take_property(&mut unit, "ActiveState").context(context())?;
        let fragment: String = take_property(&mut unit, "FragmentPath").context(context())?;
        let drop_ins: Vec<String> = take_property(&mut unit, "DropInPaths").context(context())?;
        Ok(UnitState {
            active: ActiveState::parse(&active),
            sub: take_property(&mut unit, "SubState").context(context())?,
            file: if load == LoadState::NotFound {
                UnitFileState::NotEnabled
            } else {
                self.unit_file_state(name).await?
            },
            fragment: (!fragment.is_empty()).then(|| fragment.into()),
            stale: take_property(&mut unit, "NeedDaemonReload").context(context())?,
            drop_ins: drop_ins.into_iter().map(PathBuf::from).collect(),
            load,
            restarts,
            pid,
        })
    }

    async fn uptime(&self, name: &str) -> Result<Option<UnitUptime>> {
        self.uptime_if(name, "ActiveState", "active").await
    }

    async fn time_starting(&self, name: &str) -> Result<Option<Duration>> {
        let uptime = self.uptime_if(name, "SubState", "start").await?;
        Ok(uptime.map(|uptime| uptime.since_start))
    }

    async fn active_state(&self, name: &str) -> Result<ActiveState> {
        let state = self.unit_property(name, "ActiveState").await?;
        Ok(ActiveState::parse(&state))
    }

    async fn unit_file(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = self.unit_property(name, "FragmentPath").await?;
        Ok((!path.is_empty()).then(|| path.into()))
    }

    async fn existing_units(&self, names: &[&str]) -> Result<Vec<String>> {
        let listed = self
            .manager()
            .await?
            .list_units_by_names(names)
            .await
            .context("cannot list systemd units")?;
        Ok(listed
            .into_iter()
            .filter(|unit| unit.2 != "not-found")
            .map(|unit| unit.0)
            .collect())
    }

    async fn active_states(&self, names: &[&str]) -> Result<Vec<ActiveState>> {
        let Ok(listed) = self.manager().await?.list_units_by_names(names).await else {
            // `ListUnitsByNames` was added in systemd 230.
            let mut states = Vec::new();
            for name in names {
                states.push(self.active_state(name).await?);
            }
            return Ok(states);
        };
        Ok(names
            .iter()
            .map(|name| listed_state(&listed, name))
            .collect())
    }

    async fn unit_of_process(&self, process: u32) -> Result<Option<String>> {
        let context = || format!("cannot find the systemd unit of process {process}");
        let path = match self.manager().await?.unit_by_pid(process).await {
            Ok(path) => path,
            Err(zbus::Error::MethodError(name, ..)) if name.as_str() == NO_UNIT => return Ok(None),
            Err(e) => return Err(e).context(context()),
        };
        let id = property(self.bus().await?, &path, "Unit", "Id")
            .await
            .context(context())?;
        id.try_into().map(Some).context(context())
    }

    async fn unit_command(&self, unit: &str) -> Result<Option<UnitCommand>> {
        let message = || format!("cannot read the command line of {unit}");
        let manager = self.manager().await?;
        let path = manager.load_unit(unit).await.context(message())?;
        let service = ServiceProxy::builder(self.bus().await?)
            .path(path)
            .cache_properties(CacheProperties::No)
            .build()
            .await
            .context(message())?;

        let mut commands = service.exec_start().await.context(message())?;
        if commands.len() > 1 {
            return Err(Error::failed(format!(
                "{unit} has {} ExecStart commands, but exactly one is required",
                commands.len()
            )));
        }
        let Some((binary, words, ..)) = commands.pop() else {
            return Ok(None);
        };

        let files = service.environment_files().await.context(message())?;
        Ok(Some(UnitCommand {
            binary: binary.into(),
            argv: words.into_iter().skip(1).collect(),
            environment: service.environment().await.context(message())?,
            environment_files: files.into_iter().map(|(file, _)| file.into()).collect(),
        }))
    }

    async fn run_transient_copy(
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
        let service = ServiceProxy::builder(self.bus().await?)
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

/// Returns true if the name of a D-Bus error means that systemd did not evaluate the request.
fn is_bus_failure(error: &str) -> bool {
    const FAILURES: [&str; 10] = [
        "AccessDenied",
        "Disconnected",
        "IOError",
        "LimitsExceeded",
        "NameHasNoOwner",
        "NoMemory",
        "NoReply",
        "ServiceUnknown",
        "TimedOut",
        "Timeout",
    ];

    error
        .strip_prefix("org.freedesktop.DBus.Error.")
        .is_some_and(|name| FAILURES.contains(&name))
}

pub(super) async fn manager_proxy(bus: &Connection) -> Result<ManagerProxy<'_>> {
    // A property cache would fetch all properties and subscribe to their changes.
    ManagerProxy::builder(bus)
        .cache_properties(CacheProperties::No)
        .build()
        .await
        .context("cannot connect to systemd over D-Bus")
}

pub(super) async fn properties(
    bus: &Connection,
    path: &ObjectPath<'_>,
    interface: &str,
) -> zbus::Result<HashMap<String, OwnedVariant>> {
    let body = format!("{SERVICE}.{interface}");
    bus.call_method(Some(SERVICE), path, Some(PROPERTIES), "GetAll", &body)
        .await?
        .body()
        .deserialize()
}

pub(super) async fn property(
    bus: &Connection,
    path: &ObjectPath<'_>,
    interface: &str,
    name: &str,
) -> zbus::Result<OwnedVariant> {
    let body = (format!("{SERVICE}.{interface}"), name);
    bus.call_method(Some(SERVICE), path, Some(PROPERTIES), "Get", &body)
        .await?
        .body()
        .deserialize()
}

/// Returns the D-Bus object path of a unit (`sd_bus_path_encode(3)`). systemd loads the unit on
/// demand when the path is accessed.
pub(super) fn unit_object_path(name: &str) -> String {
    let mut path = String::from("/org/freedesktop/systemd1/unit/");
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() {
            path.push(char::from(byte));
        } else {
            path.push('_');
            path.push_str(&crate::encode_hex(&[byte]));
        }
    }
    path
}

/// Returns the active state of a unit from systemd's unit list. An unlisted unit is `inactive`.
fn listed_state(listed: &[ListedUnit], name: &str) -> ActiveState {
    listed
        .iter()
        .find(|unit| unit.0 == name)
        .map_or(ActiveState::Inactive, |unit| {
            state_with_job(ActiveState::parse(&unit.3), &unit.8)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_the_unit_object_path_like_systemd() {
        assert_eq!(
            unit_object_path("k3s-agent.service"),
            "/org/freedesktop/systemd1/unit/k3s_2dagent_2eservice"
        );
    }

    #[test]
    fn a_queued_job_makes_the_active_state_transitional() {
        for (active, job, state) in [
            ("inactive", "start", "activating"),
            ("failed", "start", "activating"),
            ("inactive", "", "inactive"),
            ("failed", "", "failed"),
            ("active", "try-restart", "deactivating"),
            ("active", "stop", "deactivating"),
            ("active", "reload", "active"),
            ("deactivating", "restart", "deactivating"),
        ] {
            let found = state_with_job(ActiveState::parse(active), job);
            assert_eq!(found.to_string(), state, "{active} {job}");
        }
    }
}
