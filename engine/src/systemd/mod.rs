//! A D-Bus client for systemd.

pub(crate) mod marker;
pub(crate) mod steps;
pub(crate) mod transient;
pub(crate) mod unit_command;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zbus::proxy::CacheProperties;
use zbus::{Connection, ObjectPath, OwnedObjectPath, OwnedVariant, Variant, proxy};

use crate::{Context as _, Error, Result, run_command};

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

#[proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Login {
    fn list_inhibitors(&self) -> zbus::Result<Vec<Inhibitor>>;
    fn reboot(&self, interactive: bool) -> zbus::Result<()>;
    #[zbus(name = "GetSessionByPID")]
    fn get_session_by_pid(&self, pid: u32) -> zbus::Result<OwnedObjectPath>;
}

#[proxy(
    interface = "org.freedesktop.login1.Session",
    default_service = "org.freedesktop.login1"
)]
trait LoginSession {
    #[zbus(property(emits_changed_signal = "false"))]
    fn remote_host(&self) -> zbus::Result<String>;
}

/// An inhibitor lock of logind. The fields are the inhibited operations, the holder, the reason,
/// the mode, the user ID and the process ID.
type Inhibitor = (String, String, String, String, u32, u32);

/// The timeout for listing the inhibitor locks. The value is the default timeout of a D-Bus call.
const INHIBITOR_TIMEOUT: Duration = Duration::from_secs(25);
const SERVICE: &str = "org.freedesktop.systemd1";
/// The `ActiveState` values in which a systemd unit counts as running or starting.
const RUNNING: [&str; 3] = ["active", "activating", "reloading"];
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
fn state_with_job<'a>(active: &'a str, job: &str) -> &'a str {
    match (active, job) {
        (_, "") => active,
        ("inactive" | "failed", _) => "activating",
        ("active", "stop" | "restart" | "try-restart") => "deactivating",
        _ => active,
    }
}

/// A client for systemd on the D-Bus system bus.
#[derive(Debug, Clone)]
pub struct Systemd {
    bus: Connection,
}

/// The state of a unit, as reported by systemd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitState {
    /// The load state of the systemd unit, such as `loaded`, `not-found`, `masked` or
    /// `bad-setting`.
    pub load: String,
    /// The active state of the systemd unit, such as `active`, `activating` or `failed`.
    pub active: String,
    /// The sub state of the systemd unit, such as `running` or `auto-restart`.
    pub sub: String,
    /// The unit file state, such as `enabled`, `disabled` or `static`. Empty if the unit has no
    /// unit file.
    pub file: String,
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
    /// The time since systemd started the unit.
    pub since_start: Duration,
    /// The time since the unit reported that it is ready.
    pub since_active: Duration,
}

impl UnitState {
    /// Returns true if the unit exists.
    pub fn exists(&self) -> bool {
        self.load != "not-found"
    }

    /// Returns true if the unit file state is `enabled`, `enabled-runtime`, `static`, `alias` or
    /// `linked`.
    pub fn is_enabled(&self) -> bool {
        matches!(
            self.file.as_str(),
            "enabled" | "enabled-runtime" | "static" | "alias" | "linked"
        )
    }

    /// Returns true if the unit is active, reloading, starting, or waiting for an automatic
    /// restart.
    pub fn is_running(&self) -> bool {
        RUNNING.contains(&self.active.as_str())
    }
}

impl Systemd {
    /// Connects to the system bus.
    ///
    /// # Errors
    /// Fails if the system bus is unreachable.
    pub async fn connect() -> Result<Self> {
        let bus = Connection::system()
            .await
            .context("cannot connect to the D-Bus system bus")
            .map_err(|e| e.hint("run smartup as root directly on a host with systemd and D-Bus"))?;
        Ok(Self { bus })
    }

    /// Connects to the system bus of the host whose root directory is `root`. Use `/` on the host,
    /// or `/proc/1/root` in a container that shares the host's PID namespace.
    ///
    /// # Errors
    /// Fails if the system bus is unreachable.
    pub async fn connect_to_root(root: &Path) -> Result<Self> {
        let socket = root.join("run/dbus/system_bus_socket");
        let address = format!("unix:path={}", socket.display());
        let bus = zbus::connection::Builder::address(address.as_str())
            .build()
            .await
            .context(format!(
                "cannot connect to the D-Bus system bus at {}",
                socket.display()
            ))?;
        Ok(Self { bus })
    }

    /// Returns the D-Bus connection, for use with other services on the system bus.
    pub fn bus(&self) -> &Connection {
        &self.bus
    }

    pub(crate) async fn manager(&self) -> Result<ManagerProxy<'_>> {
        // A property cache would fetch all properties and subscribe to their changes.
        let proxy = ManagerProxy::builder(&self.bus)
            .cache_properties(CacheProperties::No)
            .build()
            .await;
        proxy.context("cannot connect to systemd over D-Bus")
    }

    /// Returns the state of a unit. A unit that does not exist has the load state `not-found`.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn unit_state(&self, name: &str) -> Result<UnitState> {
        let manager = self.manager().await?;
        let context = || format!("cannot read the state of {name}");
        let path = manager.load_unit(name).await.context(context())?;
        // A single call returns consistent values. Also, systemd would load a unit without a unit
        // file again for each separate call.
        let mut unit = self.properties(&path, "Unit").await.context(context())?;
        let load: String = take_property(&mut unit, "LoadState").context(context())?;
        let (restarts, pid) =
            if Path::new(name).extension().is_some_and(|e| e == "service") && load == "loaded" {
                // `NRestarts` was added in systemd 235.
                let restarts = self
                    .property(&path, "Service", "NRestarts")
                    .await
                    .ok()
                    .and_then(|v| v.try_into().ok());
                let pid = self
                    .property(&path, "Service", "MainPID")
                    .await
                    .and_then(OwnedVariant::try_into);
                (restarts.unwrap_or(0), pid.context(context())?)
            } else {
                (0, 0)
            };
        let fragment: String = take_property(&mut unit, "FragmentPath").context(context())?;
        let drop_ins: Vec<String> = take_property(&mut unit, "DropInPaths").context(context())?;
        Ok(UnitState {
            active: take_property(&mut unit, "ActiveState").context(context())?,
            sub: take_property(&mut unit, "SubState").context(context())?,
            file: if load == "not-found" {
                String::new()
            } else {
                manager.get_unit_file_state(name).await.unwrap_or_default()
            },
            fragment: (!fragment.is_empty()).then(|| fragment.into()),
            stale: take_property(&mut unit, "NeedDaemonReload").context(context())?,
            drop_ins: drop_ins.into_iter().map(PathBuf::from).collect(),
            load,
            restarts,
            pid,
        })
    }

    /// Returns how long ago the unit started and became active, or `None` if the unit is not
    /// active. Both values come from the monotonic clock.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn uptime(&self, name: &str) -> Result<Option<UnitUptime>> {
        let context = || format!("cannot read the state of {name}");
        let manager = self.manager().await?;
        let path = manager.load_unit(name).await.context(context())?;
        let mut unit = self.properties(&path, "Unit").await.context(context())?;
        let state: String = take_property(&mut unit, "ActiveState").context(context())?;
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
        Ok((state == "active").then_some(uptime))
    }

    /// Returns the active state of a systemd unit ([`UnitState::active`]), which is much cheaper to
    /// query than the full state.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn active_state(&self, name: &str) -> Result<String> {
        self.unit_property(name, "ActiveState").await
    }

    /// Returns the path of the unit file, or `None` if the unit has no unit file.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn unit_file(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = self.unit_property(name, "FragmentPath").await?;
        Ok((!path.is_empty()).then(|| path.into()))
    }

    /// Returns true if the unit is active, and is enabled according to the symbolic links on disk.
    async fn is_active_and_enabled(&self, name: &str) -> Result<bool> {
        if self.active_state(name).await? != "active" {
            return Ok(false);
        }
        let state = self.manager().await?.get_unit_file_state(name).await;
        Ok(state.is_ok_and(|state| state == "enabled"))
    }

    /// Returns a string property of a unit.
    async fn unit_property(&self, name: &str, property: &str) -> Result<String> {
        let context = format!("cannot read the state of {name}");
        let path = ObjectPath::try_from(unit_object_path(name)).context(&context)?;
        let value = self.property(&path, "Unit", property).await;
        value.and_then(OwnedVariant::try_into).context(context)
    }

    /// Returns true if the unit is running or starting. Equivalent to [`UnitState::is_running`],
    /// but queries only the active state.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_running(&self, name: &str) -> Result<bool> {
        Ok(RUNNING.contains(&self.active_state(name).await?.as_str()))
    }

    /// Returns true if the service has `Type=oneshot`.
    ///
    /// # Errors
    /// Fails if systemd does not respond, or if the unit is not a service.
    pub async fn is_oneshot(&self, service: &str) -> Result<bool> {
        let context = format!("cannot read the type of {service}");
        let path = ObjectPath::try_from(unit_object_path(service)).context(&context)?;
        let value = self.property(&path, "Service", "Type").await;
        let kind: String = value.and_then(OwnedVariant::try_into).context(context)?;
        Ok(kind == "oneshot")
    }

    /// Returns the subset of `names` for which a unit exists.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn existing_units(&self, names: &[&str]) -> Result<Vec<String>> {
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

    /// Returns the active state of each unit in the order of `names`, such as `active` or `failed`.
    ///
    /// A unit that does not exist is `inactive`. An inactive or failed unit with a queued job is
    /// `activating`. An active unit with a queued stop or restart job is `deactivating`.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn active_states(&self, names: &[&str]) -> Result<Vec<String>> {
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

    /// Resets the failed state of a unit, like `systemctl reset-failed`.
    ///
    /// # Errors
    /// Fails if systemd is unreachable. A missing unit is not an error.
    pub async fn reset_failed(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "resetting the failed state of a unit");
        let _ = self.manager().await?.reset_failed_unit(unit).await;
        Ok(())
    }

    /// Starts a reboot that stops all services in order, like `systemctl reboot`. Does not wait for
    /// the reboot.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if logind may have rejected the request because of
    /// an inhibitor lock.
    pub async fn reboot(&self) -> Result<()> {
        tracing::debug!("requesting a reboot");
        let by_logind = match self.login().await {
            // Root needs no interactive authorization.
            Ok(login) => login.reboot(false).await,
            Err(e) => Err(e),
        };
        if by_logind.is_ok() {
            return Ok(());
        }
        if let Some(inhibitor) = self.reboot_inhibitor().await {
            return Err(Error::refused(format!(
                "cannot reboot the host: {inhibitor}"
            )));
        }

        // The host may have no logind. `Manager.Reboot` is unsuitable, because that method does not
        // stop any services (org.freedesktop.systemd1(5)).
        self.manager()
            .await?
            .start_unit("reboot.target", "replace-irreversibly")
            .await
            .map(|_| ())
            .context("cannot reboot the host")
    }

    /// Returns a message that names the inhibitor locks that block a shutdown, or that explains why
    /// the locks are unknown. Returns `None` only if the host is known to have no such lock.
    pub async fn reboot_inhibitor(&self) -> Option<String> {
        let listed = tokio::time::timeout(INHIBITOR_TIMEOUT, self.list_inhibitors()).await;
        describe_inhibitors(listed.unwrap_or_else(|_| Err(Error::failed("the query timed out"))))
    }

    async fn list_inhibitors(&self) -> Result<Vec<Inhibitor>> {
        // Taking a lock starts logind, so a host on which logind is inactive or absent has no lock.
        if self.unit_state("systemd-logind.service").await?.active == "inactive" {
            return Ok(Vec::new());
        }

        let login = self.login().await.context("cannot connect to logind")?;
        login.list_inhibitors().await.context("cannot query logind")
    }

    /// Returns the remote address of the login session that this process belongs to. Returns `None`
    /// for a local session, or if logind is unavailable.
    pub async fn login_address(&self) -> Option<String> {
        let login = self.login().await.ok()?;
        let path = login.get_session_by_pid(std::process::id()).await.ok()?;
        let session = LoginSessionProxy::builder(&self.bus)
            .path(path)
            .cache_properties(CacheProperties::No)
            .build()
            .await
            .ok()?;
        let host = session.remote_host().await.ok()?;
        (!host.is_empty()).then_some(host)
    }

    async fn login(&self) -> zbus::Result<LoginProxy<'_>> {
        LoginProxy::builder(&self.bus)
            .cache_properties(CacheProperties::No)
            .build()
            .await
    }

    /// Returns true if a socket unit that activates the service is listening. A socket-activated
    /// service starts only on the first connection.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_socket_listening(&self, service: &str) -> Result<bool> {
        let context = || format!("cannot list the socket units of {service}");
        let path = self
            .manager()
            .await?
            .load_unit(service)
            .await
            .context(context())?;
        let triggers = self
            .property(&path, "Unit", "TriggeredBy")
            .await
            .context(context())?;
        let triggers: Vec<String> = triggers.try_into().context(context())?;
        let sockets: Vec<&str> = triggers
            .iter()
            .map(String::as_str)
            .filter(|unit| Path::new(unit).extension().is_some_and(|e| e == "socket"))
            .collect();
        let states = self.active_states(&sockets).await?;
        Ok(states.iter().any(|state| state == "active"))
    }

    /// Returns true if the host is shutting down or rebooting.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn is_stopping(&self) -> Result<bool> {
        let state = self
            .manager()
            .await?
            .system_state()
            .await
            .context("cannot read the system state from systemd")?;
        Ok(state == "stopping")
    }

    async fn properties(
        &self,
        path: &ObjectPath<'_>,
        interface: &str,
    ) -> zbus::Result<HashMap<String, OwnedVariant>> {
        let body = format!("{SERVICE}.{interface}");
        self.bus
            .call_method(Some(SERVICE), path, Some(PROPERTIES), "GetAll", &body)
            .await?
            .body()
            .deserialize()
    }

    async fn property(
        &self,
        path: &ObjectPath<'_>,
        interface: &str,
        name: &str,
    ) -> zbus::Result<OwnedVariant> {
        let body = (format!("{SERVICE}.{interface}"), name);
        self.bus
            .call_method(Some(SERVICE), path, Some(PROPERTIES), "Get", &body)
            .await?
            .body()
            .deserialize()
    }

    /// Starts a unit without waiting for the result. For example, k3s can take indefinitely to join
    /// a cluster.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, for example because the unit is missing, is masked or
    /// has an invalid setting.
    pub async fn start_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "starting a unit");
        let manager = self.manager().await?;
        // systemd refuses to start a unit that has reached its start limit. The result is ignored,
        // because the unit may never have failed.
        let _ = manager.reset_failed_unit(unit).await;
        manager
            .start_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot start {unit}"))
    }

    /// Restarts a unit without waiting for the result.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn restart_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "restarting a unit");
        self.manager()
            .await?
            .restart_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot restart {unit}"))
    }

    /// Restarts a unit only if the unit is running. Does not wait for the result.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn restart_if_running(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "restarting a unit if the unit is running");
        self.manager()
            .await?
            .try_restart_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot restart {unit}"))
    }

    /// Returns the name of the unit that a process belongs to. Returns `None` if the process
    /// belongs to no unit or has exited.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn unit_of_process(&self, process: u32) -> Result<Option<String>> {
        let context = || format!("cannot find the systemd unit of process {process}");
        let path = match self.manager().await?.unit_by_pid(process).await {
            Ok(path) => path,
            Err(zbus::Error::MethodError(name, ..)) if name.as_str() == NO_UNIT => return Ok(None),
            Err(e) => return Err(e).context(context()),
        };
        let id = self
            .property(&path, "Unit", "Id")
            .await
            .context(context())?;
        id.try_into().map(Some).context(context())
    }

    /// Makes a unit reload its configuration.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn reload_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "reloading a unit");
        self.manager()
            .await?
            .reload_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot reload {unit}"))
    }

    /// Stops a unit and waits until the unit has stopped. By default, systemd kills the unit after
    /// 90 s.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the unit has not stopped after 100 s.
    pub async fn stop_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "stopping a unit");
        self.manager()
            .await?
            .stop_unit(unit, "replace")
            .await
            .context(format!("cannot stop {unit}"))?;
        let started = std::time::Instant::now();
        while started.elapsed() < Duration::from_secs(100) {
            let state = self.unit_state(unit).await?;
            if matches!(state.active.as_str(), "inactive" | "failed") {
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
        let manager = self.manager().await?;
        manager
            .enable_unit_files(&[unit], false, false)
            .await
            .context(format!("cannot enable {unit}"))?;
        manager
            .reload()
            .await
            .context("cannot reload the systemd configuration")
    }

    /// Disables a systemd unit, so that the unit does not start at boot. Does not stop the unit.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn disable_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "disabling a unit");
        let manager = self.manager().await?;
        manager
            .disable_unit_files(&[unit], false)
            .await
            .context(format!("cannot disable {unit}"))?;
        manager
            .reload()
            .await
            .context("cannot reload the systemd configuration")
    }

    /// Masks a unit, so that the unit cannot be started now or at boot.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn mask_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "masking a unit");
        self.manager()
            .await?
            .mask_unit_files(&[unit], false, false)
            .await
            .context(format!("cannot mask {unit}"))?;
        self.daemon_reload().await
    }

    /// Unmasks a unit.
    ///
    /// # Errors
    /// Fails if systemd rejects the request.
    pub async fn unmask_unit(&self, unit: &str) -> Result<()> {
        tracing::debug!(unit, "unmasking a unit");
        self.manager()
            .await?
            .unmask_unit_files(&[unit], false)
            .await
            .context(format!("cannot unmask {unit}"))?;
        self.daemon_reload().await
    }

    /// Sends a signal to a unit's main process.
    ///
    /// # Errors
    /// Fails if systemd rejects the request, or if the unit has no main process.
    pub async fn signal_unit(&self, unit: &str, signal: i32) -> Result<()> {
        tracing::debug!(unit, signal, "sending a signal to a unit");
        self.manager()
            .await?
            .kill_unit(unit, "main", signal)
            .await
            .context(format!("cannot send a signal to {unit}"))
    }

    /// Makes systemd reload all unit files, like `systemctl daemon-reload`.
    ///
    /// # Errors
    /// Fails if systemd does not respond.
    pub async fn daemon_reload(&self) -> Result<()> {
        tracing::debug!("reloading the systemd configuration");
        self.manager()
            .await?
            .reload()
            .await
            .context("cannot reload the systemd configuration")
    }
}

/// Returns the D-Bus object path of a unit (`sd_bus_path_encode(3)`). systemd loads the unit on
/// demand when the path is accessed.
fn unit_object_path(name: &str) -> String {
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

fn describe_inhibitors(listed: Result<Vec<Inhibitor>>) -> Option<String> {
    let locks = match listed {
        Ok(locks) => locks.into_iter().filter(blocks_shutdown),
        Err(e) => {
            return Some(format!(
                "cannot check for systemd inhibitor locks: {}",
                e.chain()
            ));
        }
    };

    let holders: Vec<_> = locks
        .map(|(_, holder, reason, ..)| format!("{holder} ({reason})"))
        .collect();
    (!holders.is_empty()).then(|| {
        format!(
            "a systemd inhibitor lock blocks the reboot: {}",
            holders.join(", ")
        )
    })
}

/// Returns true if the inhibitor lock blocks a shutdown instead of only delaying the shutdown.
fn blocks_shutdown((operations, _, _, mode, ..): &Inhibitor) -> bool {
    matches!(mode.as_str(), "block" | "block-weak")
        && operations
            .split(':')
            .any(|operation| operation == "shutdown")
}

/// Returns the active state of a unit from systemd's unit list. An unlisted unit is `inactive`.
fn listed_state(listed: &[ListedUnit], name: &str) -> String {
    listed
        .iter()
        .find(|unit| unit.0 == name)
        .map_or("inactive", |unit| state_with_job(&unit.3, &unit.8))
        .to_owned()
}

/// Returns the last log lines of a unit, oldest first. If `since` is set, omits earlier lines.
/// Returns an empty list if the systemd journal cannot be read.
pub async fn last_lines(unit: &str, lines: usize, since: Option<jiff::Timestamp>) -> Vec<String> {
    let mut args: Vec<String> = [
        "--unit",
        unit,
        "--output",
        "cat",
        "--no-pager",
        "--quiet",
        "--lines",
    ]
    .map(str::to_owned)
    .into();
    args.push(lines.to_string());
    if let Some(since) = since {
        args.push(format!("--since=@{}", since.as_second()));
    }
    match run_command("journalctl", &args, Duration::from_secs(10)).await {
        Ok(out) if out.success() => out.stdout.lines().map(str::to_owned).collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, describe_inhibitors, state_with_job, unit_object_path};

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
            assert_eq!(state_with_job(active, job), state, "{active} {job}");
        }
    }

    #[test]
    fn block_locks_and_unknown_locks_inhibit_a_reboot() {
        let describe = |what: &str, mode: &str| {
            let lock = (
                what.into(),
                "backup".into(),
                "nightly".into(),
                mode.into(),
                0,
                1,
            );
            describe_inhibitors(Ok(vec![lock]))
        };

        assert!(
            describe("sleep:shutdown", "block")
                .unwrap()
                .contains("backup")
        );
        assert!(describe("shutdown", "block-weak").is_some());
        assert_eq!(describe("shutdown", "delay"), None);
        assert_eq!(describe("sleep", "block"), None);
        assert!(describe_inhibitors(Err(Error::failed("no reply"))).is_some());
    }
}
