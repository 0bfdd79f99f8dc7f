//! The host sets on which operations run, and the connections from the workstation to the hosts.

use std::sync::Arc;

use cluster::apply::report::{describe_causes, exit_code};
use cluster::apply::setup::run_apply;
use cluster::console::{ApplyMode, ProgressOptions};
use cluster::hosts::deployment::{Deployment, Goal};
use cluster::hosts::local::LocalHost;
use cluster::hosts::remote::{ConnectOptions, RemoteHosts};
use futures::future::BoxFuture;
use host::job::{InProcess, InProcessHost};
use k3s::K3sHost;
use remote::orchestrator::HostOutcome;
use remote::protocol::FromNode;
use remote::ssh::{SshOptions, SshTarget};
use remote::transport::{JobTransport, Session, SessionInput};
use system::{Context, Error, LocalFile, Result, RunMode};

use crate::faults::Layer;
use crate::{HostId, WORKSTATION, World};

/// The progress options of a command without flags.
pub const PROGRESS: ProgressOptions = ProgressOptions {
    events: false,
    verbose: false,
};

impl World {
    pub async fn k3s(&self, host: HostId) -> Result<K3sHost> {
        K3sHost::discover(self.machine(host), self.connector(host)).await
    }

    pub async fn local(&self, host: HostId) -> Result<LocalHost> {
        LocalHost::new(
            self.k3s(host).await?,
            self.console(),
            RunMode::Apply,
            PROGRESS,
        )
    }

    pub fn hosts(&self) -> Result<RemoteHosts> {
        self.hosts_in(RunMode::Apply)
    }

    /// Returns the hosts of cluster.yaml for a real run or a dry run.
    pub fn hosts_in(&self, mode: RunMode) -> Result<RemoteHosts> {
        let world = self.clone();
        let inner = InProcess::new(move |name| world.connect(name));
        let options = ConnectOptions {
            transport: Arc::new(FaultyTransport {
                world: self.clone(),
                inner,
            }),
            connector: self.connector(WORKSTATION),
            workstation: self.machine(WORKSTATION),
            parallel: 10,
            mode,
        };
        RemoteHosts::load(
            &self.workstation().path("cluster.yaml"),
            options,
            self.console(),
        )
    }

    /// Returns the hosts of cluster.yaml with the files that setup needs.
    pub fn deployment(&self, goal: Goal) -> Result<Deployment> {
        Deployment::new(self.hosts()?, goal)
    }

    pub async fn apply(&self) -> Result<()> {
        self.deploy(Goal::Cluster { prune: false }, RunMode::Apply)
            .await
    }

    /// Runs `smartup apply` or `smartup plan` for `goal`. Fails if the exit code is not 0. The error
    /// has the causes of all hosts, and the kind and the hint of the host that set the exit code.
    pub async fn deploy(&self, goal: Goal, mode: RunMode) -> Result<()> {
        let deployment = Deployment::new(self.hosts_in(mode)?, goal)?;
        let mode = if mode == RunMode::Apply {
            ApplyMode::Prompt
        } else {
            ApplyMode::Plan
        };
        let (orchestrator, _) = Box::pin(run_apply(&[], PROGRESS, &deployment, None, mode)).await?;

        let results = orchestrator.results();
        let code = exit_code(&results);
        if code == 0 {
            return Ok(());
        }

        let mut failure = Error::failed(describe_causes(&results).join("\n"));
        for (_, _, outcome) in results.hosts.iter().rev() {
            if let Some(HostOutcome::Failed { error, .. }) = outcome
                && error.kind.exit_code() == code
            {
                (failure.kind, failure.reason) = (error.kind, error.reason);
                failure.hint.clone_from(&error.hint);
            }
        }
        Err(failure)
    }

    fn host_named(&self, name: &str) -> Option<HostId> {
        self.state().host_at(WORKSTATION, name.parse().ok()?)
    }

    fn connect(&self, name: &str) -> Result<InProcessHost> {
        let host = self
            .host_named(name)
            .filter(|host| self.query(*host, Layer::Transport, "connect").is_ok())
            .ok_or_else(|| {
                Error::failed(format!("cannot connect to {name}"))
                    .hint("check that the host is running")
            })?;

        let killed = self.faults.lock().unwrap().interrupted.clone();
        Ok(InProcessHost {
            k3s: K3sHost::new(self.machine(host), self.connector(host)),
            killed,
        })
    }
}

/// The in-process transport, which can also lose the request or the result of a job.
struct FaultyTransport {
    world: World,
    inner: InProcess,
}

impl JobTransport for FaultyTransport {
    fn run(&self, target: SshTarget, mut session: Session) -> BoxFuture<'static, ()> {
        let Some(host) = self.world.host_named(&target.name) else {
            return self.inner.run(target, session);
        };
        let (world, job) = (self.world.clone(), session.request.job.clone());
        let send = move |part| {
            world
                .query(host, Layer::Transport, format!("{part} {job}"))
                .context("lost the connection")
        };

        let deliver = session.on_input;
        if let Err(error) = send("job") {
            return Box::pin(async move { deliver(SessionInput::Lost(error)) });
        }
        session.on_input = Box::new(move |input| {
            deliver(match input {
                SessionInput::Message(FromNode::Done { .. }) => {
                    send("result").map_or_else(SessionInput::Lost, |()| input)
                }
                _ => input,
            });
        });
        self.inner.run(target, session)
    }

    fn check_reachable<'a>(&'a self, target: &'a SshTarget) -> BoxFuture<'a, Result<()>> {
        self.inner.check_reachable(target)
    }

    fn upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        self.inner.upload(target, file)
    }

    fn remove_upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        self.inner.remove_upload(target, file)
    }

    fn ssh_options(&self) -> Option<&SshOptions> {
        None
    }
}
