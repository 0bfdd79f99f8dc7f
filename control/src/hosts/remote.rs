//! Loads cluster.yaml and runs jobs on the listed hosts over SSH.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use cluster::file::{ClusterSpec, HostSpec};
use cluster::{AuthPass, HostOptions, JoinToken, K3sSource, K3sVersion, Role};
use engine::{Error, ErrorReason, EventReporter, Result};
use fleet::apply::{HostActivity, HostWork};
use fleet::job::{ClusterIdentity, JobRequest, Payload};
use fleet::orchestrator::ListedHost;
use fleet::protocol::{FromNode, ImageArchiveWire, SetupJob, ToNode, WireSecret};
use fleet::session::{SessionContext, SessionInput, run_session};
use fleet::snapshot::ScheduleWire;
use fleet::ssh;
use fleet::upload::{BinarySet, FileKind, LocalFile};
use lifecycle::job::Job;
use lifecycle::removal::node::RemovalOptions;
use lifecycle::snapshot::store::OpenStore;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;
use tokio_util::sync::CancellationToken;

use crate::config::input::{into_invalid, load_cluster, read_secret, resolve_path};
use crate::config::named_files::{combine_errors, read_registries};
use crate::config::payload::PayloadFiles;
use crate::console::Console;

/// The hint for the error that no server in cluster.yaml is reachable.
pub const UNREACHABLE_HINT: &str = "check that the servers are running and reachable over SSH, or run `smartup doctor -f \
     FILE` to test each host";

/// The options for connecting to the hosts of a cluster config.
pub struct ConnectOptions {
    /// The host key policy, and the prompts for passphrases and sudo passwords.
    pub ssh: ssh::SshOptions,
    /// The smartup binaries for other CPU architectures, as pairs of an architecture and a path.
    pub binaries: Vec<(String, PathBuf)>,
    /// The maximum number of hosts that are processed concurrently.
    pub parallel: usize,
    /// If true, the uploaded smartup binary stays on each host after the session ends. If false,
    /// the hosts also receive no other files.
    pub keep: bool,
}

/// Returns the source for a k3s binary that is uploaded to the hosts that have a different binary.
pub fn sent_k3s(file: &LocalFile) -> K3sSource {
    K3sSource::Sent {
        path: file.remote_path().into(),
        sha256: file.sha256.clone(),
        size: file.size,
    }
}

/// The hosts of a cluster config, with the settings for connecting to the hosts.
#[derive(Clone)]
pub struct RemoteHosts {
    /// The parsed cluster config.
    pub cluster: ClusterSpec,
    /// The context that all SSH sessions share.
    pub common: Arc<SessionContext>,
    /// The console that shows the notices, the progress and the prompts of operations on the hosts.
    pub console: Arc<dyn Console>,
    /// The path of the cluster config.
    pub file: PathBuf,
    directory: PathBuf,
    /// The server token, for the server that initializes the cluster.
    pub token: Option<WireSecret>,
    auth_pass: Option<WireSecret>,
    /// The k3s binaries and image archives that hosts can request for upload, keyed by local path.
    files: BTreeMap<PathBuf, LocalFile>,
    registries: BTreeMap<PathBuf, WireSecret>,
    /// The content of the local files that `env`, `files` and `manifests` in cluster.yaml refer to.
    /// Empty before [`Self::with_files`].
    pub payload_files: PayloadFiles,
    /// The schedule for uploading etcd snapshots, with the credentials of its backup targets.
    /// `None` without backup targets, and before [`Self::with_files`].
    snapshot_schedule: Option<ScheduleWire>,
    /// True if the run adopts hosts that the k3s install script has set up.
    pub adopts: bool,
    /// If true, `smartup apply` removes the nodes that cluster.yaml does not list, and deletes the
    /// objects of removed manifests.
    pub prunes: bool,
    /// True if a setup of all hosts also upgrades k3s, waits for the manifests and applies the
    /// `updates` key.
    pub reconciles_cluster: bool,
    /// The name of the node that a new host replaces, with the options for removing the node.
    pub replaces: Option<(String, RemovalOptions)>,
    /// The hash of the cluster's CA. After a survey has set the hash, every job carries it.
    pub ca: OnceLock<String>,
    /// The cancellation token that makes the running jobs on the hosts stop after their current
    /// step.
    pub stop: CancellationToken,
    /// The maximum number of agent nodes that are changed concurrently.
    pub parallel: usize,
}

impl RemoteHosts {
    /// Reads the cluster config and the secret files that the config references.
    ///
    /// # Errors
    /// Fails if any file is unreadable or invalid.
    pub fn load(file: &Path, connect: ConnectOptions, console: Arc<dyn Console>) -> Result<Self> {
        let cluster = load_cluster(file, &*console)?;
        let directory = file.parent().map(Path::to_owned).unwrap_or_default();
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
        let common = SessionContext {
            ssh: connect.ssh,
            binaries: BinarySet::find(&connect.binaries)?,
            files: BTreeMap::new(),
            keep: connect.keep,
            permits: Arc::new(Semaphore::new(connect.parallel)),
        };
        Ok(Self {
            cluster,
            common: Arc::new(common),
            console,
            file: file.to_owned(),
            directory,
            token,
            auth_pass,
            files: BTreeMap::new(),
            registries: BTreeMap::new(),
            payload_files: PayloadFiles::default(),
            snapshot_schedule: None,
            adopts: false,
            prunes: false,
            reconciles_cluster: false,
            replaces: None,
            ca: OnceLock::new(),
            stop: CancellationToken::new(),
            parallel: connect.parallel,
        })
    }

    /// Reads the files that hosts receive: k3s, images, registries.yaml, and the sources of `env`,
    /// `files` and `manifests`. Each file is read once.
    ///
    /// # Errors
    /// Fails if any file is unreadable or invalid.
    pub fn with_files(mut self) -> Result<Self> {
        for host in &self.cluster.hosts {
            let k3s = match &host.k3s {
                K3sSource::File(path) => Some((path.as_path(), FileKind::K3s)),
                _ => None,
            };
            for (path, kind) in k3s
                .into_iter()
                .chain(host.images.iter().map(|i| (i.path(), FileKind::Images)))
            {
                if let Entry::Vacant(entry) = self.files.entry(resolve_path(&self.directory, path))
                {
                    let file = LocalFile::read(entry.key(), kind).map_err(into_invalid)?;
                    entry.insert(file);
                }
            }
            if let Some(path) = &host.registries
                && let Entry::Vacant(entry) =
                    self.registries.entry(resolve_path(&self.directory, path))
            {
                let registries = read_registries(entry.key())?;
                entry.insert(WireSecret(registries.expose().to_owned()));
            }
        }
        self.payload_files = PayloadFiles::read(&self.cluster, &self.directory)
            .map_err(|errors| combine_errors(&errors))?;
        if let Some(schedule) = self.cluster.snapshot_schedule.clone() {
            let keys = schedule.targets.iter().map(|store| {
                let path = resolve_path(&self.directory, &store.key_file);
                read_secret(&path, "backup target key").map(|key| WireSecret(key + "\n"))
            });
            let keys = keys.collect::<Result<_>>()?;
            self.snapshot_schedule = Some(ScheduleWire { schedule, keys });
        }
        let files: Vec<LocalFile> = self.files.values().cloned().collect();
        for file in files {
            self.offer(file);
        }
        Ok(self)
    }

    /// Adds a file that hosts can request for upload.
    pub fn offer(&mut self, file: LocalFile) {
        Arc::make_mut(&mut self.common)
            .files
            .insert(file.sha256.clone(), file);
    }

    /// Returns the local paths of the files that hosts receive.
    pub fn file_paths(&self) -> impl Iterator<Item = PathBuf> {
        let sources = self.payload_files.sources();
        let others = self.files.keys().chain(self.registries.keys()).cloned();
        others.chain(sources.map(|source| self.local_path(source)))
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
                Ok(HostWork {
                    listed: listed_host(host, selected),
                    target: self.ssh_target(host),
                    job: self.request(&setup)?,
                })
            });
        work.collect()
    }

    /// Resolves a path from cluster.yaml to a local path. Expands `~`, and starts a relative path
    /// at the directory of the config.
    pub fn local_path(&self, path: &Path) -> PathBuf {
        resolve_path(&self.directory, path)
    }

    /// Returns the source from which a host gets the k3s binary of the config.
    pub fn k3s_source(&self, host: &HostSpec) -> K3sSource {
        match &host.k3s {
            K3sSource::File(path) => self
                .files
                .get(&resolve_path(&self.directory, path))
                .map_or(K3sSource::Host, sent_k3s),
            other => other.clone(),
        }
    }

    /// Returns the image archives that a host receives.
    pub fn image_archives(&self, host: &HostSpec) -> Vec<ImageArchiveWire> {
        host.images
            .iter()
            .filter_map(|image| self.sent_archive(image))
            .collect()
    }

    /// Returns the remote path, checksum and suffix of an image archive after the upload.
    fn sent_archive(&self, image: &cluster::ImageArchive) -> Option<ImageArchiveWire> {
        let file = self
            .files
            .get(&resolve_path(&self.directory, image.path()))?;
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
            adopts: self.adopts,
            k3s: self.k3s_source(host),
            cni: self.payload_files.cni(&self.cluster),
            ..HostOptions::from_spec(&self.cluster, host)
        }
    }

    fn setup_job(&self, host: &HostSpec, plan: bool) -> Result<SetupJob> {
        Ok(SetupJob {
            plan,
            build: lifecycle::operator_image::build_id().to_owned(),
            options: self.host_options(host),
            auth_pass: self.auth_pass.clone().filter(|_| host.role == Role::Server),
            unicast: self.cluster.unicast.clone(),
            images: self.image_archives(host),
            registries: host.registries.as_ref().and_then(|path| {
                self.registries
                    .get(&resolve_path(&self.directory, path))
                    .cloned()
            }),
            payload: self.payload_files.payload(&self.cluster, host)?,
            snapshot_schedule: match host.role {
                Role::Server => self.snapshot_schedule.clone(),
                Role::Agent => None,
            },
            ignore: host.ignore.clone(),
            timeout_s: host.timeout.get().as_secs().max(1),
            upgrade_to: None,
        })
    }

    /// Opens the backup targets in cluster.yaml, and returns each target with its URL.
    ///
    /// # Errors
    /// Returns `Invalid` if a key file is unreadable.
    pub fn snapshot_stores(&self) -> Result<Vec<(String, OpenStore)>> {
        let schedule = self.cluster.snapshot_schedule.iter();
        let stores = schedule.flat_map(|schedule| &schedule.targets);
        let open = stores.map(|store| {
            let open = OpenStore::new(store, &self.directory)?;
            Ok((store.url.to_string(), open))
        });
        open.collect()
    }

    /// Returns the SSH connection settings of a host.
    pub fn ssh_target(&self, host: &HostSpec) -> ssh::SshTarget {
        let files = host.ssh.identity_files.iter().flatten();
        let password_file = host.ssh.sudo_password_file.as_deref();
        let jump = host.ssh.jump.as_ref().map(|hops| {
            if hops.is_empty() {
                vec!["none".to_owned()]
            } else {
                hops.iter().map(ToString::to_string).collect()
            }
        });
        ssh::SshTarget {
            name: host.host.to_string(),
            port: host.ssh.port.map(cluster::TcpPort::get),
            user: host.ssh.user.as_ref().map(ToString::to_string),
            identity_files: files.map(|f| resolve_path(&self.directory, f)).collect(),
            jump: jump.unwrap_or_default(),
            host_key: host.host_key.clone(),
            sudo_password_file: password_file.map(|path| self.local_path(path)),
        }
    }

    /// Checks that an SSH login to the host succeeds.
    ///
    /// # Errors
    /// Fails if the connection or the authentication fails.
    pub async fn check_reachable(&self, host: &HostSpec) -> Result<()> {
        ssh::connect(&self.ssh_target(host), &self.common.ssh)
            .await?
            .close()
            .await;
        Ok(())
    }

    /// Returns the serialized request that makes a host run `job`, with the API host and the CA
    /// hash that identify this cluster.
    ///
    /// # Errors
    /// Fails if the job cannot be serialized.
    pub fn request<J: Job>(&self, job: &J) -> Result<JobRequest> {
        Ok(JobRequest {
            job: J::NAME.to_owned(),
            cluster: ClusterIdentity {
                api: self.cluster.api.host(),
                ca: self.ca.get().cloned(),
            },
            input: Payload::encode(job)?,
            forward_logs: fleet::session::shows_remote_logs(),
        })
    }

    /// Runs a job on a host, and passes the job's progress to `watch`.
    ///
    /// # Errors
    /// Returns the error of the job, or an error with the reason [`ErrorReason::HostUnreachable`].
    pub async fn run_watched<J: Job>(
        &self,
        host: &HostSpec,
        job: &J,
        watch: impl Fn(&HostActivity<'_>),
    ) -> Result<J::Output> {
        let request = self.request(job)?;
        self.send_request(host, request, &watch).await?.decode()
    }

    /// Runs the session for [`Self::run_watched`]. The function is not generic, so that all jobs
    /// share one copy of the session code.
    async fn send_request(
        &self,
        host: &HostSpec,
        request: JobRequest,
        watch: &dyn Fn(&HostActivity<'_>),
    ) -> Result<Payload> {
        let (sender, receiver) = unbounded_channel();
        let result = RefCell::new(None);
        let handle = |input| {
            let finished = match input {
                SessionInput::Message(FromNode::Done { result }) => Ok(result),
                SessionInput::Message(FromNode::Failed(failure)) => Err(failure.into()),
                SessionInput::Lost(error) => Err(error.with_reason(ErrorReason::HostUnreachable)),
                SessionInput::Message(FromNode::Event { event }) => {
                    return watch(&HostActivity::Event(&event));
                }
                SessionInput::Sending { file_kind, percent } => {
                    return watch(&HostActivity::Sending { file_kind, percent });
                }
                SessionInput::Message(_) => return,
            };
            // A connection error after the result does not matter.
            result.borrow_mut().get_or_insert(finished);
        };
        let target = self.ssh_target(host);
        let mut session = Box::pin(run_session(
            &self.common,
            &target,
            request,
            receiver,
            handle,
        ));
        tokio::select! {
            () = &mut session => {}
            () = self.stop.cancelled() => {
                // Sending fails only if the session has finished.
                let _ = sender.send(ToNode::Stop);
                (&mut session).await;
            }
        }
        drop(session);
        result.into_inner().unwrap_or_else(|| {
            let error = Error::failed("smartup exited on the host without reporting a result");
            Err(error.with_reason(ErrorReason::HostUnreachable))
        })
    }

    /// Runs a job on a host, and sends the job's events to `reporter`.
    ///
    /// # Errors
    /// See [`Self::run_watched`].
    pub async fn run<J: Job>(
        &self,
        host: &HostSpec,
        job: &J,
        reporter: &EventReporter,
    ) -> Result<J::Output> {
        let watch = |activity: &HostActivity<'_>| {
            if let HostActivity::Event(event) = activity {
                reporter.report((*event).clone());
            }
        };
        self.run_watched(host, job, watch).await
    }

    /// Runs a job on a host without progress output.
    ///
    /// # Errors
    /// See [`Self::run_watched`].
    pub async fn call<J: Job>(&self, host: &HostSpec, job: &J) -> Result<J::Output> {
        self.run_watched(host, job, |_| {}).await
    }

    /// Runs a job that does not disrupt a node on several hosts concurrently. Use
    /// [`Self::rollout`] for every other job.
    pub async fn call_all<'a, J: Job>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
        job: &J,
    ) -> Vec<(&'a HostSpec, Result<J::Output>)> {
        let calls = (hosts.into_iter()).map(async |host| (host, self.call(host, job).await));
        futures::future::join_all(calls).await
    }

    /// Like [`Self::call_all`], but every host must succeed.
    ///
    /// # Errors
    /// Returns the first error, after all jobs have finished.
    pub async fn require_all<'a, J: Job>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
        job: &J,
    ) -> Result<Vec<J::Output>> {
        let results = self.call_all(hosts, job).await.into_iter();
        let named = results.map(|(host, result)| result.map_err(|e| e.on_host(&host.host)));
        named.collect()
    }

    /// Runs a dry run on several hosts. Returns all changes, each with the name of its host.
    ///
    /// # Errors
    /// Returns the first error, after all jobs have finished.
    pub async fn preview<'a, J: Job<Output = Vec<String>>>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
        dry_run: &J,
    ) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for (HostSpec { host, .. }, changes) in self.call_all(hosts, dry_run).await {
            let changes = changes.map_err(|e| e.on_host(host))?;
            all.extend(changes.iter().map(|change| format!("{host}: {change}")));
        }
        Ok(all)
    }

    /// Runs an idempotent job on the first reachable API server. If the connection is lost, the
    /// next server runs the job. `job` builds the job, and receives true if the connection was lost
    /// during an earlier attempt.
    ///
    /// # Errors
    /// Fails if no server is reachable, or if the job fails.
    pub async fn run_on_a_server<J: Job>(
        &self,
        job: impl Fn(bool) -> J,
        reporter: &EventReporter,
    ) -> Result<J::Output> {
        let (mut failures, mut resumed) = (Vec::new(), false);
        for server in self.cluster.api_servers() {
            if let Err(e) = self.check_reachable(server).await {
                failures.push(format!("{}: {}", server.host, e.chain_with_hint()));
                continue;
            }
            match self.run(server, &job(resumed), reporter).await {
                Err(e) if e.is(ErrorReason::HostUnreachable) => {
                    reporter.warn(
                        format!(
                            "lost the connection to {}, trying the next server: {}",
                            server.host,
                            e.chain()
                        ),
                        None,
                    );
                    failures.push(format!("{}: {}", server.host, e.chain()));
                    resumed = true;
                }
                Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
                result => return result,
            }
        }
        Err(Error::failed(format!(
            "cannot reach any server in cluster.yaml:\n  {}",
            failures.join("\n  ")
        ))
        .hint(UNREACHABLE_HINT))
    }
}

/// Returns the description of a host for reports and for the orchestrator.
pub fn listed_host(host: &HostSpec, selected: bool) -> ListedHost {
    ListedHost {
        name: host.host.to_string(),
        role: host.role,
        witness: host.witness,
        selected,
    }
}

/// Returns true if `name` is the name of the host in cluster.yaml.
fn is_named(host: &HostSpec, name: &str) -> bool {
    host.host.as_str() == name
}
