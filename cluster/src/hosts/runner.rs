//! Runs jobs through a transport, and skips their changes in a dry run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use config::{ApiHost, HostSpec};
use futures::future::{BoxFuture, join_all};
use host::job::{Change, Job};
use remote::apply::HostActivity;
use remote::job::{ClusterIdentity, JobRequest, Payload};
use remote::protocol::{FromNode, ToNode};
use remote::ssh;
use remote::transport::{JobTransport, Session, SessionInput};
use system::{Error, ErrorReason, EventReporter, LocalFile, Result, RunMode};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_util::sync::CancellationToken;

use crate::config::input::resolve_path;
use crate::console::{Console, ProgressOptions};

/// The way in which the user selected the hosts of a command.
#[derive(Clone)]
pub(super) enum Origin {
    Config(ApiHost),
    /// The command line names the hosts, so their cluster is unknown.
    Named,
    /// The command acts on this host, and shows the steps of each change.
    Local(ProgressOptions),
}

/// The runner for the jobs of a command, in local, remote and dry runs.
#[derive(Clone)]
pub struct JobRunner {
    pub transport: Arc<dyn JobTransport>,
    /// The console that shows the notices, the progress and the prompts of operations on the hosts.
    pub console: Arc<dyn Console>,
    /// The token that makes the running jobs stop after their current step.
    pub stop: CancellationToken,
    /// The maximum number of agent nodes that are changed concurrently.
    pub parallel: usize,
    /// The hash of the cluster's CA. After a survey has set the hash, every job carries it.
    pub ca: OnceLock<String>,
    /// The directory at which the relative paths of the cluster config start.
    pub(super) directory: PathBuf,
    /// The files that hosts can request, keyed by SHA-256 checksum.
    pub(super) offered: BTreeMap<String, LocalFile>,
    pub(super) mode: RunMode,
    origin: Origin,
    /// The changes that a dry run has skipped. Clones share the list.
    planned: Arc<Mutex<Vec<String>>>,
}

impl JobRunner {
    pub(super) fn new(
        transport: Arc<dyn JobTransport>,
        console: Arc<dyn Console>,
        origin: Origin,
        mode: RunMode,
    ) -> Self {
        Self {
            transport,
            console,
            stop: CancellationToken::new(),
            parallel: 1,
            ca: OnceLock::new(),
            directory: PathBuf::new(),
            offered: BTreeMap::new(),
            mode,
            origin,
            planned: Arc::default(),
        }
    }

    /// Returns true if the command must not change anything.
    pub fn is_dry_run(&self) -> bool {
        self.mode == RunMode::DryRun
    }

    /// Returns true if the command acts on this host instead of a cluster config.
    pub fn is_local(&self) -> bool {
        matches!(self.origin, Origin::Local(_))
    }

    /// Records a change that a dry run skips.
    pub fn plan(&self, change: impl Into<String>) {
        let mut planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner);
        planned.push(change.into());
    }

    /// Removes and returns the changes that the dry run has skipped.
    pub fn planned(&self) -> Vec<String> {
        std::mem::take(&mut self.planned.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Shows the action that starts on a host. Shows nothing in a dry run, or in a local run, which
    /// shows each step instead.
    pub fn announce(&self, host: &HostSpec, action: &str) {
        if !self.is_local() && !self.is_dry_run() {
            self.console.notice(&format!("{}: {action}", host.host));
        }
    }

    /// Adds the name of the host to `error`, except in a local run.
    pub fn on_host(&self, host: &HostSpec, error: Error) -> Error {
        if self.is_local() {
            error
        } else {
            error.on_host(&host.host)
        }
    }

    /// Adds a file that hosts can request for upload. Does nothing in a dry run.
    pub fn offer(&mut self, file: LocalFile) {
        if !self.is_dry_run() {
            self.offered.insert(file.sha256.clone(), file);
        }
    }

    /// Resolves a path from cluster.yaml to a local path. Expands `~`, and starts a relative path
    /// at the directory of the config.
    pub fn local_path(&self, path: &Path) -> PathBuf {
        resolve_path(&self.directory, path)
    }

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
            port: host.ssh.port.map(config::TcpPort::get),
            user: host.ssh.user.as_ref().map(ToString::to_string),
            identity_files: files.map(|f| resolve_path(&self.directory, f)).collect(),
            jump: jump.unwrap_or_default(),
            host_key: host.host_key.clone(),
            sudo_password_file: password_file.map(|path| self.local_path(path)),
        }
    }

    /// Checks that the host accepts a connection.
    ///
    /// # Errors
    /// Fails if the connection or the authentication fails.
    pub async fn check_reachable(&self, host: &HostSpec) -> Result<()> {
        self.transport.check_reachable(&self.ssh_target(host)).await
    }

    /// Copies `file` to [`LocalFile::remote_path`] on the host.
    ///
    /// # Errors
    /// Fails if the host is unreachable or has too little disk space.
    pub async fn upload(&self, host: &HostSpec, file: &LocalFile) -> Result<()> {
        self.transport.upload(&self.ssh_target(host), file).await
    }

    /// Removes an uploaded file from the host.
    ///
    /// # Errors
    /// Fails if the host is unreachable.
    pub async fn remove_upload(&self, host: &HostSpec, file: &LocalFile) -> Result<()> {
        self.transport
            .remove_upload(&self.ssh_target(host), file)
            .await
    }

    /// Returns the request that makes a host run `job`, with the identity of the cluster.
    ///
    /// # Errors
    /// Fails if the job cannot be serialized, or if a dry run must skip the job.
    pub fn request<J: Job>(&self, job: &J) -> Result<JobRequest> {
        if J::IS_CHANGE && self.is_dry_run() {
            return Err(
                Error::failed(format!("cannot run the job {} in a dry run", J::NAME))
                    .hint("report this error as a bug"),
            );
        }
        Ok(self.encoded_request(J::NAME, Payload::encode(job)?, false))
    }

    fn encoded_request(&self, name: &str, input: Payload, dry_run: bool) -> JobRequest {
        JobRequest {
            job: name.to_owned(),
            cluster: match &self.origin {
                Origin::Config(api) => Some(ClusterIdentity {
                    api: Some(api.clone()),
                    ca: self.ca.get().cloned(),
                }),
                Origin::Named | Origin::Local(_) => None,
            },
            dry_run,
            input,
            forward_logs: remote::session::shows_remote_logs(),
        }
    }

    /// Runs a job that exchanges messages with the caller. See [`JobTransport::run`].
    pub fn session(
        &self,
        host: &HostSpec,
        request: JobRequest,
        orders: UnboundedReceiver<ToNode>,
        on_input: impl Fn(SessionInput) + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        let session = Session {
            request,
            files: self.offered.clone(),
            mode: self.mode,
            orders,
            on_input: Box::new(on_input),
        };
        self.transport.run(self.ssh_target(host), session)
    }

    /// Runs a session until the job ends. The function is not generic, so that all jobs share one
    /// copy of the code.
    async fn send_request(
        &self,
        host: &HostSpec,
        request: JobRequest,
        stop: &CancellationToken,
        watch: &dyn Fn(&HostActivity<'_>),
    ) -> Result<Payload> {
        let (orders, receiver) = unbounded_channel();
        let (sender, mut inputs) = unbounded_channel();
        let mut session = self.session(host, request, receiver, move |input| {
            drop(sender.send(input));
        });
        let run = async move {
            if stop.run_until_cancelled(&mut session).await.is_none() {
                // Sending fails only if the session has finished.
                let _ = orders.send(ToNode::Stop);
                session.await;
            }
        };

        let mut result = None;
        let receive = async {
            while let Some(input) = inputs.recv().await {
                // A connection error after the result does not matter.
                result = result.take().or(handle_input(input, watch));
            }
        };
        futures::future::join(run, receive).await;

        result.unwrap_or_else(|| {
            let error = Error::failed("smartup exited on the host without reporting a result");
            Err(error.with_reason(ErrorReason::HostUnreachable))
        })
    }

    /// Runs a job on a host without progress output.
    ///
    /// # Errors
    /// Returns the error of the job, or an error with the reason [`ErrorReason::HostUnreachable`].
    pub async fn call<J: Job>(&self, host: &HostSpec, job: &J) -> Result<J::Output> {
        let request = self.request(job)?;
        self.send_request(host, request, &self.stop, &|_| {})
            .await?
            .decode()
    }

    /// Runs a job on a host, and passes the job's progress to `watch`.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn run_watched<J: Job>(
        &self,
        host: &HostSpec,
        job: &J,
        watch: impl Fn(&HostActivity<'_>),
    ) -> Result<J::Output> {
        let request = self.request(job)?;
        // A remote job finishes its step if this process exits. A local job needs a signal handler.
        let stop = if self.is_local() {
            self.console.stop_token()?
        } else {
            self.stop.clone()
        };
        self.send_request(host, request, &stop, &watch)
            .await?
            .decode()
    }

    /// Runs a job on a host, and sends the job's events to `reporter`.
    ///
    /// # Errors
    /// See [`Self::call`].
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

    /// Runs a job on a host. A local run shows the steps of the job.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn perform<J: Job>(&self, host: &HostSpec, job: &J) -> Result<J::Output> {
        let Origin::Local(options) = self.origin else {
            return self.call(host, job).await;
        };

        let (reporter, finished) = self.console.step_progress(options, self.mode);
        let result = self.run(host, job, &reporter).await;
        drop(reporter);
        finished.await;
        result
    }

    /// Runs a job with its changes skipped, and returns those changes.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn dry_run<J: Change>(&self, host: &HostSpec, job: &J) -> Result<Vec<String>> {
        let request = self.encoded_request(J::NAME, Payload::encode(job)?, true);
        self.send_request(host, request, &self.stop, &|_| {})
            .await?
            .decode()
    }

    fn plan_on(&self, host: &HostSpec, changes: Vec<String>) {
        for change in changes {
            self.plan(if self.is_local() {
                change
            } else {
                format!("{}: {change}", host.host)
            });
        }
    }

    /// Runs a job like [`Self::perform`]. A dry run only checks the job, records its changes for
    /// [`Self::planned`], and returns `None`.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn change<J: Change>(&self, host: &HostSpec, job: &J) -> Result<Option<J::Output>> {
        if self.is_dry_run() {
            self.plan_on(host, self.dry_run(host, job).await?);
            return Ok(None);
        }
        self.perform(host, job).await.map(Some)
    }

    /// Like [`Self::change`], but sends the job's events to `reporter`.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn change_reporting<J: Change>(
        &self,
        host: &HostSpec,
        job: &J,
        reporter: &EventReporter,
    ) -> Result<Option<J::Output>> {
        if self.is_dry_run() {
            return self.change(host, job).await;
        }
        self.run(host, job, reporter).await.map(Some)
    }

    /// Like [`Self::change`], for several hosts concurrently. The result is empty in a dry run.
    ///
    /// # Errors
    /// Returns the first error, after all jobs have finished.
    pub async fn change_all<'a, J: Change>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
        job: &J,
    ) -> Result<Vec<J::Output>> {
        let hosts = hosts.into_iter();
        if self.is_dry_run() {
            let previews = hosts.map(async |host| (host, self.dry_run(host, job).await));
            for (host, changes) in join_all(previews).await {
                self.plan_on(host, changes.map_err(|e| self.on_host(host, e))?);
            }
            return Ok(Vec::new());
        }

        let changes = hosts.map(async |host| {
            self.perform(host, job)
                .await
                .map_err(|e| self.on_host(host, e))
        });
        join_all(changes).await.into_iter().collect()
    }

    /// Runs a job that does not disrupt a node on several hosts concurrently. Use
    /// [`Self::rollout`] for every other job.
    pub async fn call_all<'a, J: Job>(
        &self,
        hosts: impl IntoIterator<Item = &'a HostSpec>,
        job: &J,
    ) -> Vec<(&'a HostSpec, Result<J::Output>)> {
        let calls = (hosts.into_iter()).map(async |host| (host, self.call(host, job).await));
        join_all(calls).await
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
        self.call_all(hosts, job)
            .await
            .into_iter()
            .map(|(host, result)| result.map_err(|e| self.on_host(host, e)))
            .collect()
    }
}

/// Passes progress to `watch`. Returns the result of the job if `input` ends the job.
fn handle_input(input: SessionInput, watch: &dyn Fn(&HostActivity<'_>)) -> Option<Result<Payload>> {
    match input {
        SessionInput::Message(FromNode::Done { result }) => return Some(Ok(result)),
        SessionInput::Message(FromNode::Failed(failure)) => return Some(Err(failure.into())),
        SessionInput::Lost(error) => {
            return Some(Err(error.with_reason(ErrorReason::HostUnreachable)));
        }
        SessionInput::Message(FromNode::Event { event }) => watch(&HostActivity::Event(&event)),
        SessionInput::Sending { file_kind, percent } => {
            watch(&HostActivity::Sending { file_kind, percent });
        }
        SessionInput::Message(_) => {}
    }
    None
}
