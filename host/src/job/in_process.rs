//! The transport that runs jobs in this process.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use k3s::K3sHost;
use remote::job::JobRequest;
use remote::protocol::{FromNode, ToNode};
use remote::ssh::{SshOptions, SshTarget};
use remote::transport::{JobTransport, Session, SessionInput};
use system::{Error, LocalFile, Machine, Result};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_util::sync::CancellationToken;

use super::{JobContext, dispatch};

pub struct InProcessHost {
    /// The host. Each job discovers the k3s installation again.
    pub k3s: K3sHost,
    /// The token that ends the job immediately, without a result.
    pub killed: CancellationToken,
}

type Connect = dyn Fn(&str) -> Result<InProcessHost> + Send + Sync;

/// The transport that runs each job as a task of the current [`tokio::task::LocalSet`].
pub struct InProcess(Box<Connect>);

impl InProcess {
    /// Creates a transport that calls `connect` with the name of the host for each connection. An
    /// error means that the host is unreachable.
    pub fn new(connect: impl Fn(&str) -> Result<InProcessHost> + Send + Sync + 'static) -> Self {
        Self(Box::new(connect))
    }
}

impl JobTransport for InProcess {
    fn run(&self, target: SshTarget, session: Session) -> BoxFuture<'static, ()> {
        let Session {
            request,
            files,
            orders,
            on_input,
            ..
        } = session;
        let job = self.0(&target.name).map(|host| RunningJob::start(host, request, orders));

        Box::pin(async move {
            let relayed = async { job?.relay(&files, &on_input).await };
            if let Err(error) = relayed.await {
                on_input(SessionInput::Lost(error));
            }
        })
    }

    fn check_reachable<'a>(&'a self, target: &'a SshTarget) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { self.0(&target.name).map(drop) })
    }

    fn upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { file.copy_to(&self.0(&target.name)?.k3s) })
    }

    fn remove_upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { self.0(&target.name)?.k3s.fs.remove_file(file.remote_path()) })
    }

    fn ssh_options(&self) -> Option<&SshOptions> {
        None
    }
}

/// The caller's side of a job. Dropping the value stops the job after its current step.
struct RunningJob {
    machine: Machine,
    messages: UnboundedReceiver<FromNode>,
}

impl RunningJob {
    fn start(
        host: InProcessHost,
        request: JobRequest,
        mut orders: UnboundedReceiver<ToNode>,
    ) -> Self {
        let machine = host.k3s.machine().clone();
        let (outgoing, messages) = unbounded_channel();
        let (to_job, incoming) = unbounded_channel();
        let stop = CancellationToken::new();
        let mut context = JobContext::connected(host.k3s, stop.clone(), incoming, outgoing.clone());

        let forward_orders = async move {
            loop {
                tokio::select! {
                    biased;
                    () = outgoing.closed() => break,
                    order = orders.recv() => match order {
                        None | Some(ToNode::Stop) => break,
                        Some(order) => drop(to_job.send(order)),
                    },
                }
            }
            stop.cancel();
            drop(to_job);
            std::future::pending::<()>().await;
        };

        tokio::task::spawn_local(async move {
            let result = tokio::select! {
                biased;
                () = host.killed.cancelled() => return,
                () = forward_orders => return,
                result = dispatch(&request, &mut context) => result,
            };
            if !host.killed.is_cancelled() {
                context.finish(result);
            }
        });

        Self { machine, messages }
    }

    /// Passes the messages of the job to `on_input`, and copies the files that the job requests.
    async fn relay(
        mut self,
        files: &BTreeMap<String, LocalFile>,
        on_input: &impl Fn(SessionInput),
    ) -> Result<()> {
        while let Some(message) = self.messages.recv().await {
            if let FromNode::NeedsFile { sha256 } = &message
                && let Some(file) = files.get(sha256)
            {
                file.copy_to(&self.machine)?;
            }

            let is_result = matches!(message, FromNode::Done { .. } | FromNode::Failed(_));
            on_input(SessionInput::Message(message));
            if is_result {
                return Ok(());
            }
        }
        Err(
            Error::failed("the job ended without a result, so the state of the host is unknown")
                .hint("run the command again to resume"),
        )
    }
}
