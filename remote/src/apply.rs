//! Runs the sessions with all hosts, and passes messages between them and the orchestrator.

use std::collections::BTreeMap;
use std::time::Duration;

use system::{LocalFile, RunEvent, RunMode};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::job::JobRequest;
use crate::orchestrator::{HostId, HostOrder, HostOutcome, ListedHost, Orchestrator};
use crate::protocol::{FromNode, ToNode};
use crate::ssh::SshTarget;
use crate::transport::{JobTransport, Session, SessionInput};

/// The maximum time to wait for the sessions with the hosts to close after the run has finished. A
/// session of `smartup plan` uses this time to remove its uploaded files.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

pub struct HostWork {
    /// The host's entry in cluster.yaml.
    pub listed: ListedHost,
    pub target: SshTarget,
    pub job: JobRequest,
    /// The files that the host can request, keyed by SHA-256 checksum.
    pub files: BTreeMap<String, LocalFile>,
    pub mode: RunMode,
}

/// A progress notification about one host, for display to the user.
pub enum HostActivity<'a> {
    /// The host reported an event, such as a completed step or a warning.
    Event(&'a RunEvent),
    Sending {
        file_kind: &'static str,
        percent: u64,
    },
    /// The host has passed its checks, and has compared its state with the desired state.
    Checked {
        /// The number of steps that would change the host.
        pending: usize,
    },
    Ended(&'a HostOutcome),
}

/// Brings all hosts to the desired state, or only determines the changes if the orchestrator is in
/// plan mode. Returns the orchestrator, which holds the results.
///
/// `confirm` is called at most once, after all hosts are checked, and returns false to cancel the
/// run. After `stop` is cancelled, each host finishes its current step and starts no new step.
pub async fn apply_hosts(
    transport: &dyn JobTransport,
    work: Vec<HostWork>,
    mut orchestrator: Orchestrator,
    stop: CancellationToken,
    confirm: impl AsyncFnOnce(&mut Orchestrator) -> bool,
    mut watch: impl FnMut(HostId, HostActivity<'_>),
) -> Orchestrator {
    let (sender, mut inputs) = unbounded_channel::<(HostId, SessionInput)>();
    let mut sessions = JoinSet::new();
    let mut order_senders = Vec::new();
    for (host, work) in work.into_iter().enumerate() {
        let (order_sender, orders) = unbounded_channel();
        order_senders.push(order_sender);
        let sender = sender.clone();
        let session = Session {
            request: work.job,
            files: work.files,
            mode: work.mode,
            orders,
            // Sending fails only if the run is over.
            on_input: Box::new(move |input| drop(sender.send((host, input)))),
        };
        sessions.spawn(transport.run(work.target, session));
    }

    drop(sender);

    let mut confirm = Some(confirm);
    let mut ended = vec![false; order_senders.len()];
    let mut stopped = false;
    while !orchestrator.is_finished() {
        let orders = tokio::select! {
            input = inputs.recv() => match input {
                None => break,
                Some((host, input)) => handle_input(&mut orchestrator, host, input, &mut watch),
            },
            () = stop.cancelled(), if !stopped => {
                stopped = true;
                orchestrator.request_stop()
            }
        };
        dispatch_orders(orders, &order_senders);

        if !stopped
            && orchestrator.is_surveyed()
            && !orchestrator.is_finished()
            && let Some(confirm) = confirm.take()
        {
            let orders = if confirm(&mut orchestrator).await {
                orchestrator.start_changes()
            } else {
                orchestrator.request_stop()
            };
            dispatch_orders(orders, &order_senders);
        }

        for (host, _, end) in orchestrator.host_outcomes() {
            if let (Some(end), false) = (end, ended[host]) {
                ended[host] = true;
                watch(host, HostActivity::Ended(end));
            }
        }
    }

    // Closing the order channels ends the remaining sessions.
    order_senders.clear();
    let all = async { while sessions.join_next().await.is_some() {} };
    // A session that hangs is dropped together with its connection.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, all).await;

    orchestrator
}

fn handle_input(
    orchestrator: &mut Orchestrator,
    host: HostId,
    input: SessionInput,
    watch: &mut impl FnMut(HostId, HostActivity<'_>),
) -> Vec<HostOrder> {
    match input {
        SessionInput::Sending { file_kind, percent } => {
            watch(host, HostActivity::Sending { file_kind, percent });
            Vec::new()
        }
        SessionInput::Message(message) => {
            match &message {
                FromNode::Event { event } => watch(host, HostActivity::Event(event)),
                FromNode::Surveyed(survey) => {
                    let pending = survey.changed;
                    watch(host, HostActivity::Checked { pending });
                }
                _ => {}
            }
            orchestrator.handle_message(host, &message)
        }
        SessionInput::Lost(error) => orchestrator.handle_loss(host, error),
    }
}

fn dispatch_orders(orders: Vec<HostOrder>, order_senders: &[UnboundedSender<ToNode>]) {
    for HostOrder { host, message } in orders {
        if let Some(sender) = order_senders.get(host) {
            // A closed session reports its own end, so a failed send can be ignored.
            let _ = sender.send(message);
        }
    }
}
