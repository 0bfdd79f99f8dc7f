//! Other hosts: from cluster.yaml to conversations with them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use clap::Args;
use cluster::file::{ClusterSpec, HostSpec};
use cluster::{AuthPass, HostOptions, JoinToken, K3sSource, Role};
use engine::{Error, ErrorReason, EventReporter, Result};
use fleet::apply::{HostNews, HostWork};
use fleet::job::{ClusterIdentity, JobRequest, Payload};
use fleet::orchestrator::ListedHost;
use fleet::protocol::{FromNode, ImageArchiveWire, SetupJob, ToNode, WireSecret};
use fleet::session::{SessionContext, SessionInput, run_session};
use fleet::snapshot::ScheduleWire;
use fleet::ssh::{self, PassphraseStore, SudoPasswords};
use fleet::upload::{FileKind, LocalFile, ProgramSet};
use k3s::ComparableVersion;
use lifecycle::job::Job;
use lifecycle::node_removal::RemovalOptions;
use lifecycle::snapshot::store::OpenStore;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;
use tokio_util::sync::CancellationToken;

use crate::input::{into_invalid, load_cluster, read_secret};
use crate::named_files::{combine_errors, read_registries};
use crate::output;
use crate::payload::PayloadFiles;

/// Hint for when no server of the file answers.
pub const UNREACHABLE_HINT: &str = "check that the servers are running and reachable over SSH, or run `smartup doctor -f \
     FILE` to test each host";

/// The help heading of [`ConnectArgs`].
pub const SSH_OPTIONS: &str = "SSH options";

/// Options for how other hosts are reached.
#[derive(Debug, Clone, Default, Args)]
pub struct ConnectArgs {
    /// Trust unknown SSH host keys and save the keys. Changed host keys are still rejected
    #[arg(long, help_heading = SSH_OPTIONS)]
    pub accept_new_host_keys: bool,
    /// smartup binary for hosts with another CPU architecture, e.g. aarch64=./smartup-arm64
    /// (repeatable) [default: smartup-ARCH in the directory of this binary]
    #[arg(long, value_name = "ARCH=PATH", value_parser = parse_binary, help_heading = SSH_OPTIONS)]
    pub binary: Vec<(String, PathBuf)>,
    /// Maximum number of hosts to work on at the same time. Rolling operations, such as an upgrade,
    /// still restart only one server at a time [default: 32]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..),
        help_heading = SSH_OPTIONS
    )]
    pub parallel: Option<u16>,
}

impl ConnectArgs {
    /// Number of hosts that are worked on at the same time.
    pub fn parallel(&self) -> usize {
        self.parallel.unwrap_or(PARALLEL).into()
    }
}

/// A laptop's processor and network bear so many at once.
const PARALLEL: u16 = 32;

fn parse_binary(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((arch, path)) if !arch.is_empty() && Path::new(path).is_file() => {
            Ok((arch.to_owned(), path.into()))
        }
        Some((_, path)) if !path.is_empty() => Err(format!("no such file: {path}")),
        _ => Err("expected ARCH=PATH, for example aarch64=./smartup-arm".into()),
    }
}

/// A k3s that is sent to hosts that have another one.
pub fn sent_k3s(file: &LocalFile) -> K3sSource {
    K3sSource::Sent {
        path: file.remote_path().into(),
        sha256: file.sha256.clone(),
        size: file.size,
    }
}

/// The hosts of a file, and how to talk to them.
#[derive(Clone)]
pub struct RemoteHosts {
    /// Content of the file.
    pub cluster: ClusterSpec,
    /// Context of all conversations.
    pub common: Arc<SessionContext>,
    /// The path of the cluster config.
    pub file: PathBuf,
    folder: PathBuf,
    /// The cluster's secret, for the server that starts it.
    pub token: Option<WireSecret>,
    auth_pass: Option<WireSecret>,
    /// Files that hosts may want, by their paths.
    files: BTreeMap<PathBuf, LocalFile>,
    registries: BTreeMap<PathBuf, WireSecret>,
    /// The content for `env`, `files` and `manifests`. Empty before [`Self::with_files`].
    pub payload_files: PayloadFiles,
    /// The schedule of snapshots, with the keys of its stores.
    snapshot_schedule: Option<ScheduleWire>,
    /// True if hosts are taken over from k3s's own installer.
    pub adopts: bool,
    /// If true, unlisted nodes leave the cluster, and the objects of removed manifests are deleted.
    pub prunes: bool,
    /// True if a setup of all hosts also upgrades k3s, waits for the manifests and applies the
    /// `updates` key.
    pub reconciles_cluster: bool,
    /// The node that a new host takes the place of, with the options of its removal.
    pub replaces: Option<(String, RemovalOptions)>,
    /// The hash of the cluster's CA. After a survey has set the hash, every job carries it.
    pub ca: OnceLock<String>,
    /// Running jobs stop after their current step when this token is canceled.
    pub stop: CancellationToken,
    /// The maximum number of agent nodes that are changed concurrently.
    pub parallel: usize,
}

impl RemoteHosts {
    /// Reads the file, and the secrets that it names.
    ///
    /// # Errors
    /// When one of them cannot be read or is not valid.
    pub fn load(file: &Path, connect: &ConnectArgs, keep: bool) -> Result<Self> {
        let cluster = load_cluster(file)?;
        let folder = file.parent().map(Path::to_owned).unwrap_or_default();
        let token = cluster
            .token_file
            .as_ref()
            .map(|f| read_secret(&resolve_path(&folder, f), "server token"))
            .transpose()?;
        let auth_pass = cluster
            .auth_pass_file
            .as_ref()
            .map(|f| read_secret(&resolve_path(&folder, f), "VRRP password"))
            .transpose()?;
        // what cannot be is said here, not on each host
        let token = token
            .map(|t| JoinToken::parse(&t).map(|t| WireSecret(t.expose().to_owned())))
            .transpose()?;
        let auth_pass = auth_pass
            .map(|p| AuthPass::parse(&p).map(|p| WireSecret(p.expose().to_owned())))
            .transpose()?;
        let passphrases = PassphraseStore::from(|file: &Path| {
            output::suspend_live_lines(|| ssh::ask_on_terminal(file))
        });
        let sudo_passwords = SudoPasswords::new(|user: &str| {
            output::suspend_live_lines(|| ssh::ask_sudo_password(user))
        });
        let common = SessionContext {
            ssh: ssh::SshOptions {
                accept_new: connect.accept_new_host_keys,
                passphrases,
                sudo_passwords,
                ..ssh::SshOptions::default()
            },
            programs: ProgramSet::find(&connect.binary)?,
            files: BTreeMap::new(),
            keep,
            permits: Arc::new(Semaphore::new(connect.parallel())),
        };
        Ok(Self {
            cluster,
            common: Arc::new(common),
            file: file.to_owned(),
            folder,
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
            parallel: connect.parallel(),
        })
    }

    /// Reads the files that hosts receive: k3s, images, registries.yaml, and the sources of `env`,
    /// `files` and `manifests`. Each file is read once.
    ///
    /// # Errors
    /// When one cannot be read or is not valid.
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
                if let Entry::Vacant(entry) = self.files.entry(resolve_path(&self.folder, path)) {
                    let file = LocalFile::read(entry.key(), kind).map_err(into_invalid)?;
                    entry.insert(file);
                }
            }
            if let Some(path) = &host.registries
                && let Entry::Vacant(entry) =
                    self.registries.entry(resolve_path(&self.folder, path))
            {
                let registries = read_registries(entry.key())?;
                entry.insert(WireSecret(registries.expose().to_owned()));
            }
        }
        self.payload_files = PayloadFiles::read(&self.cluster, &self.folder)
            .map_err(|errors| combine_errors(&errors))?;
        if let Some(schedule) = self.cluster.snapshot_schedule.clone() {
            let keys = schedule.targets.iter().map(|store| {
                let path = resolve_path(&self.folder, &store.key_file);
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

    /// Offers one more file that hosts may want.
    pub fn offer(&mut self, file: LocalFile) {
        Arc::make_mut(&mut self.common)
            .files
            .insert(file.sha256.clone(), file);
    }

    /// The files that hosts get, where they are here.
    pub fn file_paths(&self) -> impl Iterator<Item = PathBuf> {
        let sources = self.payload_files.sources();
        let others = self.files.keys().chain(self.registries.keys()).cloned();
        others.chain(sources.map(|source| self.local_path(source)))
    }

    /// The hosts' own k3s, as the file has them: whether one of them is another than this.
    pub fn asks_for_another(&self, wanted: &K3sSource) -> bool {
        self.cluster
            .hosts
            .iter()
            .filter(|h| h.k3s != K3sSource::Host)
            .any(|h| match (self.k3s_source(h), wanted) {
                (K3sSource::Release { version: a, .. }, K3sSource::Release { version: b, .. }) => {
                    a != *b
                }
                (K3sSource::Sent { sha256: a, .. }, K3sSource::Sent { sha256: b, .. }) => a != *b,
                _ => true,
            })
    }

    /// The hosts that `--only` names, in the file's order; without names, all.
    ///
    /// # Errors
    /// When a host that is named is not in the file.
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

    /// The conversations that set up the hosts: those named in `only`, or all. Servers always take
    /// part: others join them.
    ///
    /// # Errors
    /// When a host that is named is not in the file.
    pub fn setup_work(
        &self,
        only: &[String],
        timeout: Option<std::time::Duration>,
        plan: bool,
        upgrade_to: Option<&ComparableVersion>,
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
                setup.upgrade_to = upgrade_to.map(ToString::to_string);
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

    /// Returns the local path for a path in the config.
    pub fn local_path(&self, path: &Path) -> PathBuf {
        resolve_path(&self.folder, path)
    }

    /// Returns the source from which a host gets the k3s binary of the config.
    pub fn k3s_source(&self, host: &HostSpec) -> K3sSource {
        match &host.k3s {
            K3sSource::File(path) => self
                .files
                .get(&resolve_path(&self.folder, path))
                .map_or(K3sSource::Host, sent_k3s),
            other => other.clone(),
        }
    }

    /// The archives of images for a host.
    pub fn image_archives(&self, host: &HostSpec) -> Vec<ImageArchiveWire> {
        host.images
            .iter()
            .filter_map(|image| self.sent_archive(image))
            .collect()
    }

    /// An archive of images as a host finds it after the upload.
    fn sent_archive(&self, image: &cluster::ImageArchive) -> Option<ImageArchiveWire> {
        let file = self.files.get(&resolve_path(&self.folder, image.path()))?;
        Some(ImageArchiveWire {
            path: file.remote_path().into(),
            sha256: file.sha256.clone(),
            suffix: image.suffix().to_owned(),
        })
    }

    /// Returns the options of a host in the form that a job can carry.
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
                    .get(&resolve_path(&self.folder, path))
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

    /// The stores of snapshots that the file names, ready to be asked.
    ///
    /// # Errors
    /// Invalid when a key cannot be read.
    pub fn snapshot_stores(&self) -> Result<Vec<(String, OpenStore)>> {
        let schedule = self.cluster.snapshot_schedule.iter();
        let stores = schedule.flat_map(|schedule| &schedule.targets);
        let open = stores.map(|store| {
            let open = OpenStore::new(store, &self.folder)?;
            Ok((store.url.to_string(), open))
        });
        open.collect()
    }

    /// SSH target of a host.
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
            identity_files: files.map(|f| resolve_path(&self.folder, f)).collect(),
            jump: jump.unwrap_or_default(),
            host_key: host.host_key.clone(),
            sudo_password_file: password_file.map(|path| self.local_path(path)),
        }
    }

    /// Checks that a host can be logged in to.
    ///
    /// # Errors
    /// Why not.
    pub async fn check_reachable(&self, host: &HostSpec) -> Result<()> {
        ssh::connect(&self.ssh_target(host), &self.common.ssh)
            .await?
            .close()
            .await;
        Ok(())
    }

    /// Returns the request for `job`, with the identity of this cluster.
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
        watch: impl Fn(&HostNews<'_>),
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
        watch: &dyn Fn(&HostNews<'_>),
    ) -> Result<Payload> {
        let (orders, receiver) = unbounded_channel();
        let result = RefCell::new(None);
        let handle = |input| {
            let finished = match input {
                SessionInput::Said(FromNode::Done { result }) => Ok(result),
                SessionInput::Said(FromNode::Failed(failure)) => Err(failure.into()),
                SessionInput::Lost(error) => Err(error.with_reason(ErrorReason::HostUnreachable)),
                SessionInput::Said(FromNode::Event { event }) => {
                    return watch(&HostNews::Event(&event));
                }
                SessionInput::Sending { what, percent } => {
                    return watch(&HostNews::Sending { what, percent });
                }
                SessionInput::Said(_) => return,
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
                let _ = orders.send(ToNode::Stop);
                (&mut session).await;
            }
        }
        drop(session);
        result.into_inner().unwrap_or_else(|| {
            let error = Error::failed(
                "smartup exited on the host without reporting any check \
                results",
            );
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
        let watch = |news: &HostNews<'_>| {
            if let HostNews::Event(event) = news {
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

    /// Runs an idempotent job on the first reachable server. If the connection is lost, the next
    /// server runs the job, and the argument of `job` is true.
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

/// True if the file calls the host so.
fn is_named(host: &HostSpec, name: &str) -> bool {
    host.host.as_str() == name
}

/// A path of the file's: `~` is the user's home, and what is relative is meant from the file's
/// `folder`.
pub fn resolve_path(folder: &Path, path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => folder.join(path),
    }
}
