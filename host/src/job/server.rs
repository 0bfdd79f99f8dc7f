//! `smartup node`: receives one job on stdin and sends its events and result to stdout, as JSON
//! lines.

use std::io::{BufRead as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use k3s::K3sHost;
use remote::protocol::{FromNode, ToNode};
use system::Error;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;

use super::log_forwarding::ForwardingLogWriter;
use super::{JobContext, dispatch};

/// Runs the job that arrives on stdin. `sender` names the user and the workstation for the audit
/// log.
pub async fn serve_job(k3s: K3sHost, log: &ForwardingLogWriter, sender: Option<&str>) -> ExitCode {
    let (outgoing, writer) = spawn_writer();
    let (incoming, stop) = spawn_reader();
    let mut context = JobContext::connected(k3s, stop, incoming, outgoing);

    let result = match context.incoming.recv().await {
        Some(ToNode::Job(request)) => {
            if request.forward_logs {
                log.start(&context.outgoing);
            }

            let result = Box::pin(dispatch(&request, &mut context)).await;
            let command = format!("smartup node: {}", request.job);
            system::log_run(&context.k3s, &command, sender, result.as_ref().err()).await;
            result
        }
        _ => Err(Error::invalid("no job was received on stdin").hint(
            "`smartup node` is an internal command. Run `smartup --help` to list the \
            commands for users",
        )),
    };

    let code = result
        .as_ref()
        .map_or_else(|error| error.kind.exit_code(), |_| 0);
    context.finish(result);
    // The writer exits after it has written the last message.
    let _ = tokio::task::spawn_blocking(move || writer.join()).await;
    ExitCode::from(code)
}

/// Writes messages to stdout on a separate thread, so that a slow reader cannot block a step.
fn spawn_writer() -> (UnboundedSender<FromNode>, std::thread::JoinHandle<()>) {
    let (sender, mut receiver) = unbounded_channel::<FromNode>();
    let thread = std::thread::spawn(move || {
        let mut out = std::io::stdout().lock();
        while let Some(message) = receiver.blocking_recv() {
            let Ok(line) = serde_json::to_string(&message) else {
                continue;
            };
            if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
                return;
            }
        }
    });
    (sender, thread)
}

/// The maximum time without a message from the workstation, which sends [`ToNode::Keepalive`] every
/// 10 s. Without this timeout, a job whose workstation has lost power would hold the host's lock
/// until TCP times out.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads messages from stdin. The returned cancellation token is canceled at the end of the input,
/// after a stop message, after [`IDLE_TIMEOUT`] without a message, and after an invalid line.
fn spawn_reader() -> (UnboundedReceiver<ToNode>, CancellationToken) {
    let (lines, mut read) = unbounded_channel::<String>();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let Ok(line) = line else { return };
            if lines.send(line).is_err() {
                return;
            }
        }
    });

    let (sender, receiver) = unbounded_channel();
    let stop = CancellationToken::new();
    let token = stop.clone();

    tokio::spawn(async move {
        while let Ok(Some(line)) = tokio::time::timeout(IDLE_TIMEOUT, read.recv()).await {
            match serde_json::from_str(&line) {
                Ok(ToNode::Keepalive) => {}
                Ok(ToNode::Stop) | Err(_) => break,
                Ok(message) => {
                    if sender.send(message).is_err() {
                        return;
                    }
                }
            }
        }
        token.cancel();
    });

    (receiver, stop)
}
