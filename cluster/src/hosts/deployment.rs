//! A cluster config together with the files that its hosts receive.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use config::{HostOptions, HostSpec, K3sSource, K3sVersion, Role, SetupMode};
use remote::apply::HostWork;
use remote::protocol::{ImageArchiveWire, SetupJob, WireSecret};
use remote::snapshot::ScheduleWire;
use system::{FileKind, LocalFile, Result};

use crate::config::input::{into_invalid, read_secret};
use crate::config::named_files::{combine_errors, read_registries};
use crate::config::payload::PayloadFiles;
use crate::hosts::remote::{RemoteHosts, listed_host, sent_k3s};

/// The purpose for which a command sets up hosts.
#[derive(Debug, Clone)]
pub enum Goal {
    /// Sets up the hosts only.
    Hosts,
    /// Also upgrades k3s, and applies the manifests and the `updates` key.
    Cluster {
        /// If true, the nodes and the manifests that cluster.yaml does not list are removed.
        prune: bool,
    },
    /// Adopts hosts that the k3s install script has set up.
    Adoption,
}

/// The hosts of a cluster config, with all files that a setup or an upgrade sends to the hosts.
#[derive(Clone)]
pub struct Deployment {
    remote: RemoteHosts,
    pub goal: Goal,
    /// The k3s binaries and image archives that hosts can request for upload, keyed by local path.
    files: BTreeMap<PathBuf, LocalFile>,
    registries: BTreeMap<PathBuf, WireSecret>,
    /// The content of the local files that `env`, `files` and `manifests` in cluster.yaml refer to.
    pub payload_files: PayloadFiles,
    /// The schedule for uploading etcd snapshots, with the credentials of its backup targets.
    /// `None` without backup targets.
    snapshot_schedule: Option<ScheduleWire>,
    /// The content of the file that `updates.notify.urlFile` names.
    pub notify_url: Option<config::SecretText>,
}

impl Deref for Deployment {
    type Target = RemoteHosts;

    fn deref(&self) -> &RemoteHosts {
        &self.remote
    }
}

impl DerefMut for Deployment {
    fn deref_mut(&mut self) -> &mut RemoteHosts {
        &mut self.remote
    }
}

impl Deployment {
    /// Reads the files that hosts receive: k3s, images, registries.yaml, and the sources of `env`,
    /// `files` and `manifests`. Each file is read once.
    ///
    /// # Errors
    /// Fails if any file is unreadable or invalid.
    pub fn new(mut remote: RemoteHosts, goal: Goal) -> Result<Self> {
        let mut files = BTreeMap::new();
        let mut all_registries = BTreeMap::new();
        for host in &remote.cluster.hosts {
            let k3s = match &host.k3s {
                K3sSource::File(path) => Some((path.as_path(), FileKind::K3s)),
                _ => None,
            };
            for (path, kind) in k3s
                .into_iter()
                .chain(host.images.iter().map(|i| (i.path(), FileKind::Images)))
            {
                if let Entry::Vacant(entry) = files.entry(remote.local_path(path)) {
                    let file = LocalFile::read(entry.key(), kind).map_err(into_invalid)?;
                    entry.insert(file);
                }
            }

            if let Some(path) = &host.registries
                && let Entry::Vacant(entry) = all_registries.entry(remote.local_path(path))
            {
                let registries = read_registries(entry.key())?;
                entry.insert(WireSecret(registries.expose().to_owned()));
            }
        }

        let payload_files = PayloadFiles::read(&remote.cluster, &remote.directory)
            .map_err(|errors| combine_errors(&errors))?;

        let mut snapshot_schedule = None;
        if let Some(schedule) = remote.cluster.snapshot_schedule.clone() {
            let keys = schedule.targets.iter().map(|store| {
                let path = remote.local_path(&store.key_file);
                read_secret(&path, "backup target key").map(|key| WireSecret(key + "\n"))
            });
            let keys = keys.collect::<Result<_>>()?;
            snapshot_schedule = Some(ScheduleWire { schedule, keys });
        }

        let notify_url = remote.read_notify_url()?;

        for file in files.values() {
            remote.offer(file.clone());
        }
        Ok(Self {
            remote,
            goal,
            files,
            registries: all_registries,
            payload_files,
            snapshot_schedule,
            notify_url,
        })
    }

    pub fn adopts(&self) -> bool {
        matches!(self.goal, Goal::Adoption)
    }

    /// Returns true if the nodes and the manifests that cluster.yaml does not list are removed.
    pub fn prunes(&self) -> bool {
        matches!(self.goal, Goal::Cluster { prune: true })
    }

    pub fn reconciles_cluster(&self) -> bool {
        matches!(self.goal, Goal::Cluster { .. })
    }

    pub fn file_paths(&self) -> impl Iterator<Item = PathBuf> {
        let url_file = self.cluster.notify_url_file.as_deref();
        let sources = self.payload_files.sources().chain(url_file);
        self.files
            .keys()
            .chain(self.registries.keys())
            .cloned()
            .chain(sources.map(|source| self.local_path(source)))
    }

    /// Returns true if the config specifies a k3s source other than `source` for any host. Hosts
    /// without a configured k3s source are ignored.
    pub fn specifies_other_k3s(&self, source: &K3sSource) -> bool {
        self.cluster
            .hosts
            .iter()
            .filter(|h| h.k3s != K3sSource::Host)
            .any(|h| match (self.k3s_source(h), source) {
                (K3sSource::Release { version: a, .. }, K3sSource::Release { version: b, .. }) => {
                    a != *b
                }
                (K3sSource::Sent { sha256: a, .. }, K3sSource::Sent { sha256: b, .. }) => a != *b,
                _ => true,
            })
    }

    /// Returns the setup jobs for the hosts named in `only`, or for all hosts if `only` is empty.
    /// Unselected servers get a read-only job, because the other hosts join through the servers.
    ///
    /// # Errors
    /// Fails if a named host is not in cluster.yaml.
    pub fn setup_work(
        &self,
        only: &[String],
        timeout: Option<std::time::Duration>,
        plan: bool,
        upgrade_to: Option<&K3sVersion>,
    ) -> Result<Vec<HostWork>> {
        let named = self.selected_hosts(only)?;
        let selected = |h: &HostSpec| named.iter().any(|n| n.host == h.host);

        let work = self
            .cluster
            .hosts
            .iter()
            .filter(|h| selected(h) || h.role == Role::Server)
            .map(|host| {
                let selected = selected(host);
                let mut setup = self.setup_job(host, plan || !selected)?;
                setup.upgrade_to = upgrade_to.cloned();
                if let Some(timeout) = timeout {
                    setup.timeout_s = timeout.as_secs().max(1);
                }

                let mut job = self.request(&setup)?;
                // Only `apply` can move the API address. The orchestrator compares the CAs.
                if self.reconciles_cluster()
                    && let Some(identity) = job.cluster.as_mut()
                {
                    identity.api = None;
                }

                Ok(HostWork {
                    listed: listed_host(host, selected),
                    target: self.ssh_target(host),
                    job,
                    files: self.offered.clone(),
                    mode: self.mode,
                })
            });
        work.collect()
    }

    /// Returns the source from which a host gets the k3s binary of the config.
    pub fn k3s_source(&self, host: &HostSpec) -> K3sSource {
        match &host.k3s {
            K3sSource::File(path) => self
                .files
                .get(&self.local_path(path))
                .map_or_else(|| host.k3s.clone(), sent_k3s),
            other => other.clone(),
        }
    }

    pub fn image_archives(&self, host: &HostSpec) -> Vec<ImageArchiveWire> {
        host.images
            .iter()
            .filter_map(|image| self.sent_archive(image))
            .collect()
    }

    /// Returns the remote path, checksum and suffix of an image archive after the upload.
    fn sent_archive(&self, image: &config::ImageArchive) -> Option<ImageArchiveWire> {
        let file = self.files.get(&self.local_path(image.path()))?;
        Some(ImageArchiveWire {
            path: file.remote_path().into(),
            sha256: file.sha256.clone(),
            suffix: image.suffix().to_owned(),
        })
    }

    /// Returns the options of a host from cluster.yaml as the `HostOptions` that a job sends to the
    /// host.
    pub fn host_options(&self, host: &HostSpec) -> HostOptions {
        HostOptions {
            mode: if self.adopts() {
                SetupMode::Adopt
            } else {
                SetupMode::Apply
            },
            k3s: self.k3s_source(host),
            cni: self.payload_files.cni(&self.cluster),
            ..HostOptions::from_spec(&self.cluster, host)
        }
    }

    fn setup_job(&self, host: &HostSpec, plan: bool) -> Result<SetupJob> {
        Ok(SetupJob {
            plan,
            build: system::version::Build::own().id.to_owned(),
            options: self.host_options(host),
            auth_pass: match host.role {
                Role::Server => self.auth_pass.clone(),
                Role::Agent => None,
            },
            unicast: self.cluster.unicast.clone(),
            images: self.image_archives(host),
            registries: host
                .registries
                .as_ref()
                .and_then(|path| self.registries.get(&self.local_path(path)).cloned()),
            payload: self.payload_files.payload(host)?,
            snapshot_schedule: match host.role {
                Role::Server => self.snapshot_schedule.clone(),
                Role::Agent => None,
            },
            ignore: host.ignore.clone(),
            timeout_s: host.timeout.get().as_secs().max(1),
            upgrade_to: None,
        })
    }
}
