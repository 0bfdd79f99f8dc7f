//! A host together with its k3s installation.

use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use config::{NodeName, Role};
use kubernetes::http_client::HttpProxy;
use kubernetes::{Connector, NetworkConnector};
use system::{Error, HostOption, Machine, OptionSyntax, Result};

use crate::fixed_paths::DEFAULT_BINARY;
use crate::{EffectiveSettings, Installation, Origin};

/// A machine, its k3s installation, and its connections to the cluster. The value is immutable and
/// cheap to clone. A setup derives a second value for the planned installation.
#[derive(Clone)]
pub struct K3sHost {
    machine: Machine,
    installation: Option<Arc<Installation>>,
    connector: Arc<dyn Connector>,
    /// The proxy that a setup is about to configure for k3s.
    planned_proxy: Option<Arc<HttpProxy>>,
}

impl K3sHost {
    /// Returns `machine` without an installation, so that all paths have their defaults.
    pub fn new(machine: Machine, connector: Arc<dyn Connector>) -> Self {
        Self {
            machine,
            installation: None,
            connector,
            planned_proxy: None,
        }
    }

    /// Returns the local machine with another root directory, and without an installation.
    pub fn at(root: impl AsRef<Path>) -> Self {
        Self::new(Machine::at(root.as_ref()), Arc::new(NetworkConnector))
    }

    #[must_use]
    pub fn for_dry_run(&self) -> Self {
        Self {
            machine: self.machine.for_dry_run(),
            ..self.clone()
        }
    }

    /// Discovers k3s on the local machine. Only entry points call this function.
    ///
    /// # Errors
    /// Fails if [`Self::discover`] fails.
    pub async fn local() -> Result<Self> {
        Self::discover(Machine::local(), Arc::new(NetworkConnector)).await
    }

    /// Like [`Self::local`], with the fallback of [`Self::discovered_or_recorded`].
    pub async fn local_or_recorded() -> Self {
        Self::at("/").discovered_or_recorded().await
    }

    /// Like [`Self::rediscover`], but logs a failure and continues with the installation that the
    /// last setup recorded, if any. Daemons and diagnostics must work while D-Bus is broken, or if a
    /// script starts k3s. Do not change k3s based on the result.
    pub async fn discovered_or_recorded(&self) -> Self {
        let error = match self.rediscover().await {
            Ok(discovered) => return discovered,
            Err(error) => error,
        };
        tracing::warn!("cannot identify the k3s installation: {}", error.chain());
        self.with_recorded_installation()
    }

    /// Returns this host with the installation that the last setup recorded, if any. Sends no
    /// request to systemd.
    #[must_use]
    pub fn with_recorded_installation(&self) -> Self {
        match Installation::recorded(self) {
            Ok(Some(record)) if record.origin == Origin::Adopted => self.with_installation(record),
            Ok(Some(record)) => self.with_installation(Installation {
                command: Installation::managed(record.role).command,
                ..record
            }),
            Ok(None) | Err(_) => self.clone(),
        }
    }

    /// Discovers k3s on `machine`. Finds no installation unless the process runs as root on a host
    /// with systemd.
    ///
    /// # Errors
    /// Fails if [`Installation::discover`] fails.
    pub async fn discover(machine: Machine, connector: Arc<dyn Connector>) -> Result<Self> {
        let mut k3s = Self::new(machine, connector);
        if k3s.is_root() && k3s.runs_systemd()? {
            let found = Box::pin(Installation::discover(&k3s.machine)).await?;
            k3s.installation = found.map(Arc::new);
        }
        Ok(k3s)
    }

    /// Returns this host with the installation that the host has now.
    ///
    /// # Errors
    /// Fails if [`Self::discover`] fails.
    pub async fn rediscover(&self) -> Result<Self> {
        Self::discover(self.machine.clone(), Arc::clone(&self.connector)).await
    }

    /// Returns this host with another installation, such as the result of a planned setup.
    #[must_use]
    pub fn with_installation(&self, installation: Installation) -> Self {
        Self {
            installation: Some(Arc::new(installation)),
            ..self.clone()
        }
    }

    /// Returns this host with the proxy that k3s will have after a setup. A setup downloads k3s
    /// before it writes the variables.
    #[must_use]
    pub fn with_planned_proxy(&self, proxy: HttpProxy) -> Self {
        Self {
            planned_proxy: Some(Arc::new(proxy)),
            ..self.clone()
        }
    }

    /// Returns the planned proxy, or else the proxy in the environment of the k3s unit.
    ///
    /// # Errors
    /// Fails if the k3s settings are unreadable or invalid.
    pub fn http_proxy(&self) -> Result<HttpProxy> {
        if let Some(planned) = &self.planned_proxy {
            return Ok(HttpProxy::clone(planned));
        }
        let Some(installation) = &self.installation else {
            return Ok(HttpProxy::default());
        };

        let settings = installation.settings(self)?;
        Ok(HttpProxy::from_variables(|name| settings.variable(name)))
    }

    /// Returns a copy whose hints name host options in `syntax`.
    #[must_use]
    pub fn with_syntax(&self, syntax: OptionSyntax) -> Self {
        let mut copy = self.clone();
        copy.machine.syntax = syntax;
        copy
    }

    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the connector through which this host reaches Kubernetes, etcd and k3s.
    pub fn connector(&self) -> &Arc<dyn Connector> {
        &self.connector
    }

    /// Returns the installation, or `None` if k3s is not set up.
    pub fn installation(&self) -> Option<Arc<Installation>> {
        self.installation.clone()
    }

    /// Returns the installation if it has this role. Otherwise, returns the installation that
    /// smartup would create with the default settings.
    pub fn of_role(&self, role: Role) -> Arc<Installation> {
        self.installation()
            .filter(|installation| installation.role == role)
            .unwrap_or_else(|| Arc::new(Installation::managed(role)))
    }

    pub fn is_adopted(&self) -> bool {
        self.installation()
            .is_some_and(|installation| installation.origin == Origin::Adopted)
    }

    /// Returns true if this host has a SQLite database and is not an etcd member.
    ///
    /// # Errors
    /// Fails if the data directory is unreadable.
    pub fn uses_sqlite(&self) -> Result<bool> {
        self.of_role(Role::Server).uses_sqlite(self)
    }

    /// Returns the name of this host's Node: the configured `node-name`, or else the hostname.
    ///
    /// # Errors
    /// Returns `Invalid` if the hostname is needed and is not a valid node name.
    pub fn node_name(&self) -> Result<NodeName> {
        if let Some(name) = self.installation().and_then(|own| own.node_name.clone()) {
            return Ok(name);
        }
        self.hostname().parse::<NodeName>().map_err(|e| {
            Error::from(e).hint("set a unique hostname with `hostnamectl set-hostname NAME`")
        })
    }
}

impl Deref for K3sHost {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl fmt::Debug for K3sHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("K3sHost")
            .field("machine", &self.machine)
            .finish_non_exhaustive()
    }
}

/// Returns the settings that k3s would use if it started now in this role.
///
/// # Errors
/// Fails if a file is unreadable or invalid.
pub fn effective_settings(k3s: &K3sHost, role: Role) -> Result<EffectiveSettings> {
    k3s.of_role(role).settings(k3s)
}

/// Returns the k3s binary on this host. The binary of the k3s unit takes precedence over `PATH`.
///
/// # Errors
/// Returns `Invalid` if k3s is not installed on this host. Fails if a directory is unreadable.
pub fn host_binary(k3s: &K3sHost) -> Result<PathBuf> {
    let of_unit = k3s.installation().map(|own| own.binary.clone());
    let in_path = std::iter::once_with(|| k3s.which("k3s")).flatten();
    let defaults = [DEFAULT_BINARY, "/usr/bin/k3s"].map(PathBuf::from);
    for binary in of_unit.into_iter().chain(in_path).chain(defaults) {
        if k3s.fs.exists(&binary)? {
            return Ok(binary);
        }
    }

    Err(
        Error::invalid("k3s is not installed on this host").hint(format!(
            "provide a binary with {}, select a release with {}, or install the k3s package",
            HostOption::K3sPath.name(k3s.syntax),
            HostOption::K3sVersion.name(k3s.syntax)
        )),
    )
}
