//! systemd over D-Bus, and the step for a unit.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;

use zbus::proxy::CacheProperties;
use zbus::{Connection, ObjectPath, OwnedObjectPath, OwnedVariant, Variant, proxy};

use crate::{
    Context as _, Error, Host, ProbeResult, Result, StateChange, Step, StepState, UndoRecord,
    run_command,
};

#[proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1"
)]
pub(crate) trait Manager {
    fn load_unit(&self, name: &str) -> zbus::Result<OwnedObjectPath>;
    fn get_unit_file_state(&self, name: &str) -> zbus::Result<String>;
    fn list_units_by_names(&self, names: &[&str]) -> zbus::Result<Vec<Listed>>;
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
        beside: &[(&str, Vec<(&str, Variant<'_>)>)],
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

/// An inhibitor lock: what is inhibited, who asks for it, why, how, the user's number and the
/// process.
type Inhibitor = (String, String, String, String, u32, u32);

const SERVICE: &str = "org.freedesktop.systemd1";
/// Active states of a unit that runs, or is on its way.
const RUNNING: [&str; 3] = ["active", "activating", "reloading"];
const NO_UNIT: &str = "org.freedesktop.systemd1.NoUnitForPID";
const PROPERTIES: &str = "org.freedesktop.DBus.Properties";

/// Name, description, load state, active state, sub state, unit that it follows, path, job, its
/// kind, its path.
type Listed = (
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

/// Active state of a unit that has a job of this kind; none is "". A busy systemd takes a while to
/// begin what it was told.
fn state_with_job<'a>(active: &'a str, job: &str) -> &'a str {
    match (active, job) {
        (_, "") => active,
        ("inactive" | "failed", _) => "activating",
        ("active", "stop" | "restart" | "try-restart") => "deactivating",
        _ => active,
    }
}

/// systemd, over the system bus.
#[derive(Debug, Clone)]
pub struct Systemd {
    bus: Connection,
}

/// State of a unit, as systemd has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitState {
    /// `loaded`, `not-found`, `masked`, `bad-setting`, …
    pub load: String,
    /// `active`, `activating`, `failed`, …
    pub active: String,
    /// The finer state: `running`, `auto-restart`, …
    pub sub: String,
    /// `enabled`, `disabled`, `static`, …; empty when there is no unit file.
    pub file: String,
    /// The unit file; None when there is none.
    pub fragment: Option<PathBuf>,
    /// True if a file changed since systemd read it. A drop-in in a new folder may go unnoticed:
    /// systemd looks for it in a list of folders that it made before.
    pub stale: bool,
    /// The drop-ins that systemd has read.
    pub drop_ins: Vec<PathBuf>,
    /// Number of times that systemd started it again by itself.
    pub restarts: u32,
    /// Process id of the main process; 0 = none.
    pub pid: u32,
}

/// The age of the current run of an active unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnitUptime {
    /// The time since systemd started the unit.
    pub since_start: Duration,
    /// The time since the unit reported that it is ready.
    pub since_active: Duration,
}

impl UnitState {
    /// True if there is such a unit.
    pub fn exists(&self) -> bool {
        self.load != "not-found"
    }

    /// True if it starts at boot.
    pub fn is_enabled(&self) -> bool {
        matches!(
            self.file.as_str(),
            "enabled" | "enabled-runtime" | "static" | "alias" | "linked"
        )
    }

    /// True if it runs, or is on its way: starting, or waiting to be started again.
    pub fn is_running(&self) -> bool {
        RUNNING.contains(&self.active.as_str())
    }
}

impl Systemd {
    /// Connects to the system bus.
    ///
    /// # Errors
    /// When there is none.
    pub async fn connect() -> Result<Self> {
        let bus = Connection::system()
            .await
            .context("cannot connect to the D-Bus system bus")
            .map_err(|e| e.hint("run smartup as root directly on a host with systemd and D-Bus"))?;
        Ok(Self { bus })
    }

    /// Connects to the system bus of the host whose root is `root`: `/`, or `/proc/1/root` as a
    /// container sees it that shares the host's processes.
    ///
    /// # Errors
    /// When there is none.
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

    /// The connection, for other services on the same bus.
    pub fn bus(&self) -> &Connection {
        &self.bus
    }

    pub(crate) async fn manager(&self) -> Result<ManagerProxy<'_>> {
        // without a cache: it would ask for all properties, and listen to their changes
        let proxy = ManagerProxy::builder(&self.bus)
            .cache_properties(CacheProperties::No)
            .build()
            .await;
        proxy.context("cannot connect to systemd over D-Bus")
    }

    /// State of a unit; one that does not exist has the load state `not-found`.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn unit_state(&self, name: &str) -> Result<UnitState> {
        let manager = self.manager().await?;
        let what = || format!("cannot read the state of {name}");
        let path = manager.load_unit(name).await.context(what())?;
        // all at once: they belong together, and a unit without a file would be loaded again for
        // each
        let mut unit = self.properties(&path, "Unit").await.context(what())?;
        let load: String = take_property(&mut unit, "LoadState").context(what())?;
        let (restarts, pid) =
            if Path::new(name).extension().is_some_and(|e| e == "service") && load == "loaded" {
                // NRestarts came with systemd 235
                let restarts = self
                    .property(&path, "Service", "NRestarts")
                    .await
                    .ok()
                    .and_then(|v| v.try_into().ok());
                let pid = self
                    .property(&path, "Service", "MainPID")
                    .await
                    .and_then(OwnedVariant::try_into);
                (restarts.unwrap_or(0), pid.context(what())?)
            } else {
                (0, 0)
            };
        let fragment: String = take_property(&mut unit, "FragmentPath").context(what())?;
        let drop_ins: Vec<String> = take_property(&mut unit, "DropInPaths").context(what())?;
        Ok(UnitState {
            active: take_property(&mut unit, "ActiveState").context(what())?,
            sub: take_property(&mut unit, "SubState").context(what())?,
            file: if load == "not-found" {
                String::new()
            } else {
                manager.get_unit_file_state(name).await.unwrap_or_default()
            },
            fragment: (!fragment.is_empty()).then(|| fragment.into()),
            stale: take_property(&mut unit, "NeedDaemonReload").context(what())?,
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
        let what = || format!("cannot read the state of {name}");
        let manager = self.manager().await?;
        let path = manager.load_unit(name).await.context(what())?;
        let mut unit = self.properties(&path, "Unit").await.context(what())?;
        let state: String = take_property(&mut unit, "ActiveState").context(what())?;
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let now = Duration::try_from(now).context("cannot read the monotonic clock")?;
        let mut age = |property: &str| {
            let micros: u64 = take_property(&mut unit, property).context(what())?;
            Ok::<_, Error>(now.saturating_sub(Duration::from_micros(micros)))
        };
        let uptime = UnitUptime {
            since_start: age("InactiveExitTimestampMonotonic")?,
            since_active: age("ActiveEnterTimestampMonotonic")?,
        };
        Ok((state == "active").then_some(uptime))
    }

    /// [`UnitState::active`] alone, which costs systemd a fraction of the whole state.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn active_state(&self, name: &str) -> Result<String> {
        self.unit_property(name, "ActiveState").await
    }

    /// [`UnitState::fragment`] alone.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn unit_file(&self, name: &str) -> Result<Option<PathBuf>> {
        let path = self.unit_property(name, "FragmentPath").await?;
        Ok((!path.is_empty()).then(|| path.into()))
    }

    /// True if a unit is active, and its links on the disk say that it is enabled.
    async fn is_active_and_enabled(&self, name: &str) -> Result<bool> {
        if self.active_state(name).await? != "active" {
            return Ok(false);
        }
        let state = self.manager().await?.get_unit_file_state(name).await;
        Ok(state.is_ok_and(|state| state == "enabled"))
    }

    /// A property of a unit that is a text.
    async fn unit_property(&self, name: &str, property: &str) -> Result<String> {
        let what = format!("cannot read the state of {name}");
        let path = ObjectPath::try_from(unit_object_path(name)).context(&what)?;
        let value = self.property(&path, "Unit", property).await;
        value.and_then(OwnedVariant::try_into).context(what)
    }

    /// [`UnitState::is_running`] alone.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn is_running(&self, name: &str) -> Result<bool> {
        Ok(RUNNING.contains(&self.active_state(name).await?.as_str()))
    }

    /// Returns true if the service has `Type=oneshot`.
    ///
    /// # Errors
    /// Fails if systemd does not respond, or if the unit is not a service.
    pub async fn is_oneshot(&self, service: &str) -> Result<bool> {
        let what = format!("cannot read the type of {service}");
        let path = ObjectPath::try_from(unit_object_path(service)).context(&what)?;
        let value = self.property(&path, "Service", "Type").await;
        let kind: String = value.and_then(OwnedVariant::try_into).context(what)?;
        Ok(kind == "oneshot")
    }

    /// Which of these units there are.
    ///
    /// # Errors
    /// When systemd does not answer.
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

    /// The active state of each of these units, in their order: `active`, `activating`, `inactive`,
    /// `failed`, …; one that does not exist is `inactive`, one that systemd is about to start
    /// `activating`, and one that it is about to stop or restart `deactivating`.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn active_states(&self, names: &[&str]) -> Result<Vec<String>> {
        let Ok(listed) = self.manager().await?.list_units_by_names(names).await else {
            // systemd before 230 cannot be asked for all at once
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

    /// Forgets that a unit has failed.
    ///
    /// # Errors
    /// When systemd cannot be reached. It does not matter if there is no such unit.
    pub async fn forget_failure(&self, unit: &str) -> Result<()> {
        let _ = self.manager().await?.reset_failed_unit(unit).await;
        Ok(())
    }

    /// Reboots the host, as `systemctl reboot` does: services are stopped in their order. Does not
    /// wait.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn reboot(&self) -> Result<()> {
        let by_logind = match self.login().await {
            // root may do so without asking anybody
            Ok(login) => login.reboot(false).await,
            Err(e) => Err(e),
        };
        if by_logind.is_ok() {
            return Ok(());
        }
        // there may be no logind. Manager.Reboot would stop no service
        // (org.freedesktop.systemd1(5))
        self.manager()
            .await?
            .start_unit("reboot.target", "replace-irreversibly")
            .await
            .map(|_| ())
            .context("cannot reboot the host")
    }

    /// Those who ask that the host stays up, each with the reason. Empty where there is no logind.
    pub async fn shutdown_blockers(&self) -> Vec<String> {
        let inhibitors = match self.login().await {
            Ok(login) => login.list_inhibitors().await.unwrap_or_default(),
            Err(_) => Vec::new(),
        };
        let blockers = inhibitors.into_iter().filter(blocks_shutdown);
        blockers
            .map(|(_, who, why, ..)| format!("{who} ({why})"))
            .collect()
    }

    /// Address from which somebody has logged in to the session that this process belongs to. None
    /// where that was on the host itself, or there is no logind.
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

    /// True if one of the sockets that start a service listens: the service itself runs from the
    /// first connection on.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn is_socket_listening(&self, service: &str) -> Result<bool> {
        let what = || format!("cannot list the socket units of {service}");
        let path = self
            .manager()
            .await?
            .load_unit(service)
            .await
            .context(what())?;
        let starters = self
            .property(&path, "Unit", "TriggeredBy")
            .await
            .context(what())?;
        let starters: Vec<String> = starters.try_into().context(what())?;
        let sockets: Vec<&str> = starters
            .iter()
            .map(String::as_str)
            .filter(|unit| Path::new(unit).extension().is_some_and(|e| e == "socket"))
            .collect();
        let states = self.active_states(&sockets).await?;
        Ok(states.iter().any(|state| state == "active"))
    }

    /// True if the host is shutting down, or rebooting.
    ///
    /// # Errors
    /// When systemd does not answer.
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

    /// Starts a unit without waiting for it (a joining k3s may take for ever).
    ///
    /// # Errors
    /// When systemd refuses: no such unit, masked, a bad setting.
    pub async fn start_unit(&self, unit: &str) -> Result<()> {
        let manager = self.manager().await?;
        // a unit that failed too often in a row would be refused otherwise; it may also never have
        // failed
        let _ = manager.reset_failed_unit(unit).await;
        manager
            .start_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot start {unit}"))
    }

    /// Restarts a unit without waiting for it.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn restart_unit(&self, unit: &str) -> Result<()> {
        self.manager()
            .await?
            .restart_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot restart {unit}"))
    }

    /// Restarts a unit if it runs, without waiting for it.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn restart_running(&self, unit: &str) -> Result<()> {
        self.manager()
            .await?
            .try_restart_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot restart {unit}"))
    }

    /// Name of the unit that a process belongs to; None for one that belongs to none, or has ended.
    ///
    /// # Errors
    /// When systemd does not answer.
    pub async fn unit_of_process(&self, process: u32) -> Result<Option<String>> {
        let what = || format!("cannot find the systemd unit of process {process}");
        let path = match self.manager().await?.unit_by_pid(process).await {
            Ok(path) => path,
            Err(zbus::Error::MethodError(name, ..)) if name.as_str() == NO_UNIT => return Ok(None),
            Err(e) => return Err(e).context(what()),
        };
        let id = self.property(&path, "Unit", "Id").await.context(what())?;
        id.try_into().map(Some).context(what())
    }

    /// Makes a unit read its configuration again.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn reload_unit(&self, unit: &str) -> Result<()> {
        self.manager()
            .await?
            .reload_unit(unit, "replace")
            .await
            .map(|_| ())
            .context(format!("cannot reload {unit}"))
    }

    /// Stops a unit and waits until it has stopped, a minute and a half at most (systemd kills it
    /// then).
    ///
    /// # Errors
    /// When systemd refuses, or it still runs after 100 s.
    pub async fn stop_unit(&self, unit: &str) -> Result<()> {
        self.manager()
            .await?
            .stop_unit(unit, "replace")
            .await
            .context(format!("cannot stop {unit}"))?;
        let began = std::time::Instant::now();
        while began.elapsed() < Duration::from_secs(100) {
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

    /// Enables a unit at boot.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn enable_unit(&self, unit: &str) -> Result<()> {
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

    /// Disables a unit at boot.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn disable_unit(&self, unit: &str) -> Result<()> {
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

    /// Masks a unit: nothing starts it, now or at boot.
    ///
    /// # Errors
    /// When systemd refuses.
    pub async fn mask_unit(&self, unit: &str) -> Result<()> {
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
    /// When systemd refuses.
    pub async fn unmask_unit(&self, unit: &str) -> Result<()> {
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
    /// When systemd refuses, or it has no main process.
    pub async fn signal_unit(&self, unit: &str, signal: i32) -> Result<()> {
        self.manager()
            .await?
            .kill_unit(unit, "main", signal)
            .await
            .context(format!("cannot send a signal to {unit}"))
    }

    /// Makes systemd read its unit files again.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn daemon_reload(&self) -> Result<()> {
        self.manager()
            .await?
            .reload()
            .await
            .context("cannot reload the systemd configuration")
    }
}

/// D-Bus path of a unit (`sd_bus_path_encode(3)`); systemd loads the unit when it is asked there.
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

/// True if the inhibitor forbids a shutdown, rather than delays it.
fn blocks_shutdown((what, _, _, how, ..): &Inhibitor) -> bool {
    how == "block" && what.split(':').any(|one| one == "shutdown")
}

/// Active state of a unit in systemd's list; one that is not listed is inactive.
fn listed_state(listed: &[Listed], name: &str) -> String {
    listed
        .iter()
        .find(|unit| unit.0 == name)
        .map_or("inactive", |unit| state_with_job(&unit.3, &unit.8))
        .to_owned()
}

/// The last lines that a unit wrote, after `since` if given, oldest first. Empty when the journal
/// cannot be read.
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

/// Reaction that a running unit needs when a file that it reads has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    /// A restart.
    Restart,
    /// To read it again.
    Reload,
}

/// A unit that should be enabled and run.
#[derive(Debug, Clone)]
pub struct UnitStep {
    /// Full name of the unit: `keepalived.service`.
    pub unit: String,
    /// Reaction when a file that it reads has changed.
    pub on_change: OnChange,
    /// True if the step ends only when the unit is active; otherwise being on its way is enough.
    pub wait: bool,
}

/// Marks that a file which `unit` reads is about to change. On a tmpfs: after a boot the unit has
/// read the new one. Written before the change, so that a run that is killed in between is followed
/// by one that tells the unit.
///
/// # Errors
/// When the mark cannot be written.
pub fn mark_changed(unit: &str) -> Result<()> {
    let mark = restart_marker(unit);
    let dir = mark.parent().unwrap_or(Path::new("/run"));
    fs::create_dir_all(dir)
        .and_then(|()| fs::write(&mark, ""))
        .context(format!("cannot write {}", mark.display()))
}

fn restart_marker(unit: &str) -> PathBuf {
    Path::new("/run/smartup/changed").join(unit)
}

impl UnitStep {
    fn is_settled(&self, state: &UnitState) -> bool {
        if self.wait {
            state.active == "active"
        } else {
            state.is_running()
        }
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
        // the usual case, at a fraction of the whole state's cost
        if !restart_marker(&self.unit).exists()
            && host.systemd.is_active_and_enabled(&self.unit).await?
        {
            return Ok(StepState::InSync);
        }
        let state = host.systemd.unit_state(&self.unit).await?;
        let mut changes = Vec::new();
        if state.load == "masked" {
            return Err(Error::refused(format!("{} is masked", self.unit))
                .hint(format!("run `systemctl unmask {}`", self.unit)));
        }
        if !state.is_enabled() {
            changes.push(StateChange::new(format!("enable {}", self.unit)));
        }
        if !state.is_running() {
            changes.push(StateChange::new(format!("start {}", self.unit)));
        } else if !self.is_settled(&state) {
            changes.push(StateChange::new(format!("wait for {}", self.unit)));
        } else if restart_marker(&self.unit).exists() {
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
            restart_marker(unit).exists(),
            self.on_change,
        ) {
            (false, _, _) => systemd.start_unit(unit).await?,
            (true, true, OnChange::Restart) => systemd.restart_unit(unit).await?,
            (true, true, OnChange::Reload) => systemd.reload_unit(unit).await?,
            (true, false, _) => {}
        }
        crate::remove_file(&restart_marker(unit))?;
        host.wait_for(&self.name(), unit, async || {
            let state = systemd.unit_state(unit).await?;
            match state.active.as_str() {
                _ if self.is_settled(&state) => Ok(ProbeResult::Done(())),
                "failed" => Err(Error::failed(format!(
                    "{unit} failed:\n{}",
                    last_lines(unit, 10, None).await.join("\n")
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

/// A unit of somebody else's that must read its configuration again when smartup has changed it.
/// One that does not run is left alone.
#[derive(Debug, Clone)]
pub struct ReloadUnitStep {
    /// Full name of the unit.
    pub unit: String,
}

#[async_trait(?Send)]
impl Step for ReloadUnitStep {
    fn name(&self) -> String {
        format!("reload {}", self.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let running = restart_marker(&self.unit).exists()
            && host.systemd.active_state(&self.unit).await? == "active";
        Ok(if running {
            StepState::drifted(format!("reload {} (configuration changed)", self.unit))
        } else {
            StepState::InSync
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        host.systemd.reload_unit(&self.unit).await?;
        crate::remove_file(&restart_marker(&self.unit))
    }
}

#[cfg(test)]
mod tests {
    use super::{state_with_job, unit_object_path};

    #[test]
    fn a_units_path_is_the_one_that_systemd_answers() {
        assert_eq!(
            unit_object_path("k3s-agent.service"),
            "/org/freedesktop/systemd1/unit/k3s_2dagent_2eservice"
        );
    }

    #[test]
    fn what_is_about_to_change_is_not_at_rest() {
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
}
