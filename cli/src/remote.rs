//! Other hosts: from cluster.yaml to conversations with them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use clap::Args;
use cluster::file::{ClusterSpec, HostSpec};
use cluster::{AuthPass, HostOptions, JoinToken, K3sSource, RegistriesConfig, Role};
use engine::{Context as _, Error, EventReporter, Result};
use fleet::apply::HostWork;
use fleet::orchestrator::ListedHost;
use fleet::protocol::{FromNode, ImageArchiveWire, LeaveOptions, NodeJob, SetupJob, WireSecret};
use fleet::session::{SessionContext, SessionInput, run_session};
use fleet::snapshot::ScheduleWire;
use fleet::ssh::{self, PassphraseStore};
use fleet::upload::{FileKind, LocalFile, ProgramSet};
use lifecycle::snapshot::store::OpenStore;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;

use crate::input::{into_invalid, invalid_file, load_cluster, read_secret};
use crate::output;

/// Hint for when no server of the file answers.
pub const UNREACHABLE_HINT: &str =
    "are they up, and does ssh reach them from here? smartup doctor -f FILE tries each host";

/// Options for how other hosts are reached.
#[derive(Debug, Default, Args)]
pub struct ConnectArgs {
    /// Take the SSH key of a host of which none is known, and remember it; a changed key is refused
    /// all the same
    #[arg(long)]
    pub accept_new_host_keys: bool,
    /// smartup for another processor, as `uname -m` names it, beside those that lie next to this
    /// one as smartup-ARCH
    #[arg(long, value_name = "ARCH=PATH", value_parser = parse_binary)]
    pub binary: Vec<(String, PathBuf)>,
    /// How many hosts are worked on at the same time, where the order allows it [default: 32]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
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
        Some((_, path)) if !path.is_empty() => Err(format!("there is no file {path}")),
        _ => Err("write it as ARCH=PATH, for example aarch64=./smartup-arm".into()),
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

/// Outcome of a job on a host.
enum JobOutcome {
    /// The host has done the job, or says why it could not.
    Answered(Result<Value>),
    /// The host could not be asked, or was lost before it said how it ended.
    Lost(Error),
}

/// The hosts of a file, and how to talk to them.
pub struct RemoteHosts {
    /// Content of the file.
    pub cluster: ClusterSpec,
    /// Context of all conversations.
    pub common: Arc<SessionContext>,
    folder: PathBuf,
    /// The cluster's secret, for the server that starts it.
    pub token: Option<WireSecret>,
    auth_pass: Option<WireSecret>,
    /// Files that hosts may want, by their paths.
    files: BTreeMap<PathBuf, LocalFile>,
    registries: BTreeMap<PathBuf, WireSecret>,
    /// The schedule of snapshots, with the keys of its stores.
    snapshot_schedule: Option<ScheduleWire>,
    /// True if hosts are taken over from k3s's own installer.
    pub adopts: bool,
    /// True if nodes that the file does not list leave the cluster.
    pub prunes: bool,
    /// The node that a new host takes the place of, with the options of its removal.
    pub replaces: Option<(String, LeaveOptions)>,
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
            .map(|f| read_secret(&resolve_path(&folder, f), "token"))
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
        let common = SessionContext {
            ssh: ssh::SshOptions {
                accept_new: connect.accept_new_host_keys,
                passphrases,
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
            folder,
            token,
            auth_pass,
            files: BTreeMap::new(),
            registries: BTreeMap::new(),
            snapshot_schedule: None,
            adopts: false,
            prunes: false,
            replaces: None,
        })
    }

    /// With the files that hosts get: k3s, images, registries.yaml. Each is read once, however many
    /// hosts want it.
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
                let path = entry.key().display().to_string();
                let text = std::fs::read_to_string(entry.key())
                    .map_err(|e| Error::invalid(format!("cannot read {path}")).because(e))?;
                let registries = RegistriesConfig::parse(&text)
                    .map_err(|problems| invalid_file(&path, &problems))?;
                entry.insert(WireSecret(registries.expose().to_owned()));
            }
        }
        if let Some(schedule) = self.cluster.snapshot_schedule.clone() {
            let keys = schedule.stores.iter().map(|store| {
                let path = resolve_path(&self.folder, &store.key_file);
                read_secret(&path, "store's key").map(|key| WireSecret(key + "\n"))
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
        self.files.keys().chain(self.registries.keys()).cloned()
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
                "--only {unknown}: there is no such host in the file"
            ))
            .hint(format!("its hosts are called {}", names.join(", "))));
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
                let mut setup = self.setup_job(host, plan || !selected);
                if let Some(timeout) = timeout {
                    setup.timeout_s = timeout.as_secs().max(1);
                }
                self.host_work(host, selected, NodeJob::Setup(Box::new(setup)))
            });
        Ok(work.collect())
    }

    /// Job for a host, for the orchestrator; `selected` as in [`ListedHost`].
    pub fn host_work(&self, host: &HostSpec, selected: bool, job: NodeJob) -> HostWork {
        HostWork {
            listed: ListedHost {
                name: host.host.to_string(),
                role: host.role,
                witness: host.witness,
                selected,
            },
            target: self.ssh_target(host),
            job,
        }
    }

    fn k3s_source(&self, host: &HostSpec) -> K3sSource {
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

    fn setup_job(&self, host: &HostSpec, plan: bool) -> SetupJob {
        SetupJob {
            plan,
            options: HostOptions {
                adopts: self.adopts,
                k3s: self.k3s_source(host),
                ..HostOptions::from_spec(&self.cluster, host)
            },
            auth_pass: self.auth_pass.clone().filter(|_| host.role == Role::Server),
            unicast: self.cluster.unicast.clone(),
            images: self.image_archives(host),
            registries: host.registries.as_ref().and_then(|path| {
                self.registries
                    .get(&resolve_path(&self.folder, path))
                    .cloned()
            }),
            snapshot_schedule: match host.role {
                Role::Server => self.snapshot_schedule.clone(),
                Role::Agent => None,
            },
            ignore: host.ignore.clone(),
            timeout_s: host.timeout.get().as_secs().max(1),
        }
    }

    /// The stores of snapshots that the file names, ready to be asked.
    ///
    /// # Errors
    /// Invalid when a key cannot be read.
    pub fn snapshot_stores(&self) -> Result<Vec<(String, OpenStore)>> {
        let schedule = self.cluster.snapshot_schedule.iter();
        let stores = schedule.flat_map(|schedule| &schedule.stores);
        let open = stores.map(|store| {
            let open = OpenStore::new(store, &self.folder)?;
            Ok((store.url.to_string(), open))
        });
        open.collect()
    }

    /// For whom the file has the tokens of snapshots encrypted.
    pub fn snapshot_recipients(&self) -> Vec<String> {
        let recipients = self.cluster.snapshot_recipients.iter();
        recipients.map(ToString::to_string).collect()
    }

    /// SSH target of a host.
    pub fn ssh_target(&self, host: &HostSpec) -> ssh::SshTarget {
        let files = host.ssh.identity_files.iter().flatten();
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
        }
    }

    /// For a command that works on this host unless it is given a file.
    ///
    /// # Errors
    /// As [`RemoteHosts::load`]; or when it is said how to reach hosts, and not which.
    pub fn load_optional(
        file: Option<&Path>,
        connect: Option<&ConnectArgs>,
        keep: bool,
    ) -> Result<Option<Self>> {
        match (file, connect) {
            (Some(file), Some(connect)) => Self::load(file, connect, keep).map(Some),
            (Some(file), None) => Self::load(file, &ConnectArgs::default(), keep).map(Some),
            (None, None) => Ok(None),
            (None, Some(_)) => Err(Error::invalid(
                "options for SSH were given, but no hosts to connect to",
            )
            .hint("name them with -f FILE")),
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

    /// Gives one host a job that needs no conversation, reports what it says on the way, and
    /// answers its result.
    ///
    /// # Errors
    /// When the host cannot be reached, or the job fails there.
    pub async fn run_job(
        &self,
        host: &HostSpec,
        job: NodeJob,
        reporter: &EventReporter,
    ) -> Result<Value> {
        match self.run_and_report(host, job, reporter).await {
            JobOutcome::Answered(answer) => answer,
            JobOutcome::Lost(error) => Err(error),
        }
    }

    /// Gives a job, which may be begun again, to the first server, in the file's order, that can be
    /// reached; when that one is lost on the way, to the next one, and `job` is told that another
    /// has begun. Reports what it says on the way, and answers its result.
    ///
    /// # Errors
    /// When no server can be reached, or the job fails there.
    pub async fn run_job_on_a_server(
        &self,
        job: impl Fn(bool) -> NodeJob,
        reporter: &EventReporter,
    ) -> Result<Value> {
        let (mut silent, mut begun) = (Vec::new(), false);
        for server in self.cluster.api_servers() {
            if let Err(e) = self.check_reachable(server).await {
                silent.push(format!("{}: {}", server.host, e.chain_with_hint()));
                continue;
            }
            match self.run_and_report(server, job(begun), reporter).await {
                JobOutcome::Answered(answer) => return answer,
                JobOutcome::Lost(e) => {
                    reporter.warn(
                        format!("{} was lost: {}", server.host, e.chain()),
                        Some("the next server goes on".into()),
                    );
                    silent.push(format!("{}: {}", server.host, e.chain()));
                    begun = true;
                }
            }
        }
        Err(Error::failed(format!(
            "no server of the file can be reached:\n  {}",
            silent.join("\n  ")
        ))
        .hint(UNREACHABLE_HINT))
    }

    async fn run_and_report(
        &self,
        host: &HostSpec,
        job: NodeJob,
        reporter: &EventReporter,
    ) -> JobOutcome {
        // kept until the end: the end of the orders means that the work is not wanted any more
        let (_orders, heard) = unbounded_channel();
        let result = std::sync::Mutex::new(JobOutcome::Lost(Error::failed(
            "smartup ended there without an answer",
        )));
        let hand = |input| {
            let answer = match input {
                SessionInput::Said(FromNode::Done { result }) => JobOutcome::Answered(Ok(result)),
                SessionInput::Said(FromNode::Failed(failure)) => {
                    JobOutcome::Answered(Err(failure.into()))
                }
                SessionInput::Lost(error) => JobOutcome::Lost(error),
                SessionInput::Said(FromNode::Event { event }) => return reporter.report(event),
                SessionInput::Said(_) | SessionInput::Sending { .. } => return,
            };
            let mut result = result.lock().unwrap_or_else(PoisonError::into_inner);
            // it has answered: that the connection breaks then is no matter
            if !matches!(*result, JobOutcome::Answered(_)) {
                *result = answer;
            }
        };
        Box::pin(run_session(
            &self.common,
            &self.ssh_target(host),
            job,
            heard,
            hand,
        ))
        .await;
        result.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a job to several hosts at once; the answers with the hosts' names, in their order.
    pub async fn run_job_on_all<'a>(
        &self,
        hosts: impl Iterator<Item = &'a HostSpec>,
        job: &NodeJob,
    ) -> Vec<(String, Result<Value>)> {
        let answers = hosts.map(async |host| {
            (
                host.host.to_string(),
                self.run_job(host, job.clone(), &EventReporter::default())
                    .await,
            )
        });
        futures::future::join_all(answers).await
    }
}

/// True if the file calls the host so.
fn is_named(host: &HostSpec, name: &str) -> bool {
    host.host.as_str() == name
}

/// Parses the answer of a host.
///
/// # Errors
/// The host's own; when it is something else.
pub fn parse_answer<T: DeserializeOwned>(answer: Result<Value>) -> Result<T> {
    serde_json::from_value(answer?).context("the host's answer is not understood")
}

/// An error of a host's.
pub fn at_host(host: &str, mut error: Error) -> Error {
    error.what = format!("{host}: {}", error.what);
    error
}

/// A path of the file's: `~` is the user's home, and what is relative is meant from the file's
/// `folder`.
fn resolve_path(folder: &Path, path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => folder.join(path),
    }
}
