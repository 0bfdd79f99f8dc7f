//! Loads cluster.yaml, and prepares the connections to the listed hosts.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use config::file::{ClusterSpec, HostSpec};
use config::{AuthPass, HostOptions, JoinToken, K3sSource, SecretText};
use host::snapshot::store::OpenStore;
use kubernetes::http_client::HttpProxy;
use remote::orchestrator::ListedHost;
use remote::protocol::WireSecret;
use remote::transport::JobTransport;
use system::{Error, LocalFile, Result, RunMode};

use crate::config::input::{load_cluster, read_notify_url, read_secret, resolve_path};
use crate::console::Console;
use crate::hosts::runner::{JobRunner, Origin};

/// The hint for the error that no server in cluster.yaml is reachable.
pub const UNREACHABLE_HINT: &str = "check that the servers are running and reachable over SSH, or run `smartup doctor -f \
     FILE` to test each host";

pub struct ConnectOptions {
    pub transport: Arc<dyn JobTransport>,
    /// The connector for direct connections from the workstation to the Kubernetes API.
    pub connector: Arc<dyn kubernetes::Connector>,
    pub workstation: system::Machine,
    /// The maximum number of hosts that are processed concurrently.
    pub parallel: usize,
    /// The mode of the command. A read-only command is a dry run, which leaves no files on the hosts.
    pub mode: RunMode,
}

/// Returns the source for a k3s binary that is uploaded to the hosts that have a different binary.
pub fn sent_k3s(file: &LocalFile) -> K3sSource {
    K3sSource::Sent {
        path: file.remote_path().into(),
        sha256: file.sha256.clone(),
        size: file.size,
    }
}

/// The hosts of a cluster config, with the runner for their jobs.
#[derive(Clone)]
pub struct RemoteHosts {
    pub cluster: ClusterSpec,
    pub file: PathBuf,
    /// The server token, for the server that initializes the cluster.
    pub token: Option<WireSecret>,
    /// The connector for direct connections from the workstation to the Kubernetes API.
    pub connector: Arc<dyn kubernetes::Connector>,
    pub workstation: system::Machine,
    pub(super) auth_pass: Option<WireSecret>,
    runner: JobRunner,
}

impl Deref for RemoteHosts {
    type Target = JobRunner;

    fn deref(&self) -> &JobRunner {
        &self.runner
    }
}

impl DerefMut for RemoteHosts {
    fn deref_mut(&mut self) -> &mut JobRunner {
        &mut self.runner
    }
}

impl RemoteHosts {
    /// Reads the cluster config and the secret files that the config references.
    ///
    /// # Errors
    /// Fails if any file is unreadable or invalid.
    pub fn load(file: &Path, connect: ConnectOptions, console: Arc<dyn Console>) -> Result<Self> {
        let cluster = load_cluster(file, &*console)?;
        let directory = file.parent().map_or_default(Path::to_owned);
        let token = cluster
            .token_file
            .as_ref()
            .map(|f| read_secret(&resolve_path(&directory, f), "server token"))
            .transpose()?;
        let auth_pass = cluster
            .auth_pass_file
            .as_ref()
            .map(|f| read_secret(&resolve_path(&directory, f), "VRRP password"))
            .transpose()?;

        // Validate the secrets here, so that an error is reported once and not for each host.
        let token = token
            .map(|t| JoinToken::parse(&t).map(|t| WireSecret(t.expose().to_owned())))
            .transpose()?;
        let auth_pass = auth_pass
            .map(|p| AuthPass::parse(&p).map(|p| WireSecret(p.expose().to_owned())))
            .transpose()?;

        let origin = Origin::Config(cluster.api.host());
        let mut runner = JobRunner::new(connect.transport, console, origin, connect.mode);
        runner.parallel = connect.parallel;
        runner.directory = directory;

        Ok(Self {
            cluster,
            file: file.to_owned(),
            token,
            connector: connect.connector,
            workstation: connect.workstation,
            auth_pass,
            runner,
        })
    }

    /// Returns the hosts that `--only` names, in the order of cluster.yaml. Returns all hosts if
    /// `only` is empty.
    ///
    /// # Errors
    /// Fails if a named host is not in cluster.yaml.
    pub fn selected_hosts(&self, only: &[String]) -> Result<Vec<&HostSpec>> {
        let hosts = &self.cluster.hosts;
        if let Some(unknown) = only.iter().find(|o| !hosts.iter().any(|h| is_named(h, o))) {
            let names: Vec<&str> = hosts.iter().map(|h| h.host.as_str()).collect();
            return Err(Error::invalid(format!(
                "invalid value '{unknown}' for --only: host not found in cluster.yaml"
            ))
            .hint(format!("specify one of these hosts: {}", names.join(", "))));
        }
        Ok(hosts
            .iter()
            .filter(|h| only.is_empty() || only.iter().any(|o| is_named(h, o)))
            .collect())
    }

    /// Returns the options of a host for a diagnosis, which reads none of the files that hosts
    /// receive. The installed k3s takes the place of a k3s file.
    pub fn diagnostic_options(&self, host: &HostSpec) -> HostOptions {
        HostOptions {
            k3s: match &host.k3s {
                K3sSource::File(_) => K3sSource::Host,
                other => other.clone(),
            },
            ..HostOptions::from_spec(&self.cluster, host)
        }
    }

    /// Reads the URL for notifications from the file that `updates.notify.urlFile` names, if any.
    ///
    /// # Errors
    /// Returns `Invalid` if the file is unreadable or contains no valid URL.
    pub fn read_notify_url(&self) -> Result<Option<SecretText>> {
        let file = self.cluster.notify_url_file.as_ref();
        file.map(|file| read_notify_url(&resolve_path(&self.directory, file)))
            .transpose()
    }

    /// Opens the backup targets in cluster.yaml, and returns each target with its URL.
    ///
    /// # Errors
    /// Returns `Invalid` if a key file is unreadable.
    pub fn snapshot_stores(&self) -> Result<Vec<(String, OpenStore)>> {
        let stores = self
            .cluster
            .snapshot_schedule
            .iter()
            .flat_map(|schedule| &schedule.targets);
        // The workstation uses the proxy in its own environment.
        let proxy = HttpProxy::default();
        let open = stores.map(|store| {
            let open = OpenStore::new(&self.workstation, store, &self.directory, &proxy)?;
            Ok((store.url.to_string(), open))
        });
        open.collect()
    }
}

pub fn listed_host(host: &HostSpec, selected: bool) -> ListedHost {
    ListedHost {
        name: host.host.to_string(),
        role: host.role,
        witness: host.witness,
        selected,
    }
}

fn is_named(host: &HostSpec, name: &str) -> bool {
    host.host.as_str() == name
}
