//! Runs a job on a single host, and exchanges protocol messages with the host over SSH.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::Value;
use system::{BinarySet, Context as _, Error, ErrorReason, LocalFile, Result, RunMode};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;
use tracing::Instrument as _;

use crate::job::JobRequest;
use crate::printable::printable;
use crate::protocol::{FromNode, ToNode};
use crate::ssh::{self, CommandExit, RemoteProcess, RemoteStdin, SshConnection, SshTarget, Stdout};
use crate::transport::{JobTransport, Session, SessionInput};
use crate::upload;

/// The interval between keepalive messages. A node that receives no message for one minute assumes
/// that the control side has disconnected.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The transport that runs each job as `smartup node` over SSH. The transport uploads the smartup
/// binary first if necessary.
#[derive(Debug, Clone)]
pub struct SshTransport {
    ssh: ssh::SshOptions,
    binaries: BinarySet,
    permits: Arc<Semaphore>,
}

impl SshTransport {
    /// Creates a transport with which at most `parallel` hosts connect or receive files at a time.
    pub fn new(ssh: ssh::SshOptions, binaries: BinarySet, parallel: usize) -> Self {
        Self {
            ssh,
            binaries,
            permits: Arc::new(Semaphore::new(parallel)),
        }
    }
}

impl JobTransport for SshTransport {
    fn run(&self, target: SshTarget, session: Session) -> BoxFuture<'static, ()> {
        let transport = self.clone();
        Box::pin(async move {
            let Session {
                request,
                files,
                mode,
                orders,
                on_input,
            } = session;

            let session = run_session(
                &transport, &target, request, &files, mode, orders, &on_input,
            );
            if let Err(error) = session.instrument(target.span()).await {
                on_input(SessionInput::Lost(error));
            }
        })
    }

    fn check_reachable<'a>(&'a self, target: &'a SshTarget) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            ssh::connect(target, &self.ssh).await?.close().await;
            Ok(())
        })
    }

    fn upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            let connection = ssh::connect(target, &self.ssh).await?;
            let sent = upload::upload_file(&connection, file, |_| {}).await;
            connection.close().await;
            sent
        })
    }

    fn remove_upload<'a>(
        &'a self,
        target: &'a SshTarget,
        file: &'a LocalFile,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            let connection = ssh::connect(target, &self.ssh).await?;
            let removed = upload::remove_upload(&connection, file).await;
            connection.close().await;
            removed
        })
    }

    fn ssh_options(&self) -> Option<&ssh::SshOptions> {
        Some(&self.ssh)
    }
}

async fn run_session(
    shared: &SshTransport,
    target: &SshTarget,
    job: JobRequest,
    files: &BTreeMap<String, LocalFile>,
    mode: RunMode,
    orders: UnboundedReceiver<ToNode>,
    on_input: &impl Fn(SessionInput),
) -> Result<()> {
    let permit = shared
        .permits
        .acquire()
        .await
        .context("cannot acquire an SSH connection slot")?;
    let connection = ssh::connect(target, &shared.ssh).await?;
    let StartedNode {
        mut process,
        stdin,
        mut output,
        first,
        uploaded,
    } = start_node(shared, &connection, &job, on_input).await?;
    drop(permit);

    let forwarder = tokio::spawn(forward_orders(stdin, orders));
    let mut next = Some(first);
    let mut has_result = false;
    let mut keep = mode == RunMode::Apply;
    while let Some(message) = next {
        has_result |= matches!(message, FromNode::Done { .. } | FromNode::Failed(_));
        if let FromNode::Failed(failure) = &message {
            // A host of another cluster must stay unchanged.
            keep &= failure.reason != Some(ErrorReason::OtherCluster);
        }

        if let FromNode::NeedsFile { sha256 } = &message
            && let Some(file) = files.get(sha256)
        {
            let _permit = shared
                .permits
                .acquire()
                .await
                .context("cannot acquire an SSH connection slot")?;
            send_file(&connection, file, on_input).await?;
        }

        match message {
            FromNode::Log { text } => log_remote_record(&text),
            message => on_input(SessionInput::Message(message)),
        }
        next = output.read_message().await?;
    }

    forwarder.abort();
    let exit = process.wait().await;
    let result = if has_result {
        Ok(())
    } else {
        Err(unexpected_exit_error(&connection, &exit, &process.stderr()))
    };

    if let (Some(binary), false) = (&uploaded, keep) {
        upload::remove_upload(&connection, binary).await?;
    }
    connection.close().await;
    result
}

/// The log target of the records that hosts forward.
const REMOTE_LOG_TARGET: &str = "remote::log";

/// Returns true if the log filter of this process shows the records that hosts forward.
pub fn shows_remote_logs() -> bool {
    tracing::enabled!(target: REMOTE_LOG_TARGET, tracing::Level::DEBUG)
}

/// Logs a record that a host forwarded. Each line is a separate event in the span of the host, so
/// that a compromised host cannot forge the lines of another host.
fn log_remote_record(text: &str) {
    for line in text.lines() {
        tracing::debug!(target: REMOTE_LOG_TARGET, "{}", line.trim_start());
    }
}

async fn send_file(
    connection: &SshConnection,
    file: &LocalFile,
    on_input: &impl Fn(SessionInput),
) -> Result<()> {
    upload::upload_file(connection, file, |percent| {
        on_input(SessionInput::Sending {
            file_kind: file.kind.name(),
            percent,
        });
    })
    .await
}

struct StartedNode {
    process: RemoteProcess,
    stdin: RemoteStdin,
    output: NodeOutput,
    first: FromNode,
    /// The smartup binary that this session uploaded, or `None` if the host already had the binary.
    uploaded: Option<LocalFile>,
}

async fn start_node(
    shared: &SshTransport,
    connection: &SshConnection,
    job: &JobRequest,
    on_input: &impl Fn(SessionInput),
) -> Result<StartedNode> {
    let mut binary = shared.binaries.first_guess().cloned();
    let mut uploaded = None;

    // At most three attempts are needed. The first attempt can reveal another CPU architecture, and
    // the second attempt can reveal that the binary is missing.
    for _ in 0..3 {
        let Some(guess) = binary else { break };
        match try_start_binary(connection, &guess, job).await? {
            StartResult::Started(mut started) => {
                started.uploaded = uploaded;
                return Ok(*started);
            }
            StartResult::Absent { arch } => {
                let matching = shared.binaries.for_arch(&arch)?;
                if *matching == guess {
                    send_file(connection, matching, on_input).await?;
                    uploaded = Some(matching.clone());
                }
                binary = Some(matching.clone());
            }
            StartResult::Noexec => {
                if let Some(binary) = &uploaded {
                    // The mount option is the error to report, even if the removal fails.
                    let _ = upload::remove_upload(connection, binary).await;
                }
                return Err(noexec_error());
            }
        }
    }

    Err(
        Error::failed("the smartup binary is missing on the host after the upload").hint(
            "check whether another process deletes files from /var/lib/smartup/bin on the host",
        ),
    )
}

enum StartResult {
    Started(Box<StartedNode>),
    Absent {
        arch: String,
    },
    /// The binary is stored on a file system that is mounted with `noexec`.
    Noexec,
}

fn noexec_error() -> Error {
    let directory = system::Host::BIN_DIR;
    Error::failed(format!(
        "cannot run smartup on the host: {directory} is on a file system that is mounted with \
         noexec"
    ))
    .hint(format!(
        "remove the mount option noexec, or mount a file system without noexec at {directory}"
    ))
}

/// Starts `smartup node` and sends the job, or reports why the binary cannot run on the host.
async fn try_start_binary(
    connection: &SshConnection,
    binary: &LocalFile,
    job: &JobRequest,
) -> Result<StartResult> {
    let path = binary.remote_path();
    let sent_by = local_user();
    // On a noexec mount, `test -x` fails although the file has the execute permission.
    let script = format!(
        "test -x {path} && exec {path} node --sent-by={sent_by}; \
         test -n \"$(find {path} -type f -perm -100 2> /dev/null)\" && echo noexec && exit; \
         echo absent; uname -m"
    );

    let mut process = connection.exec_as_root(&format!("'{script}'")).await?;
    let (Some(mut stdin), Some(stdout)) = (process.stdin.take(), process.stdout.take()) else {
        return Err(Error::failed("the remote command has no stdin or stdout"));
    };
    let mut output = NodeOutput::new(stdout);

    // If the binary is missing, the job is lost. The next attempt sends the job again.
    let _ = write_message(&mut stdin, &ToNode::Job(job.clone())).await;

    let line = output.read_line().await?.unwrap_or_default();
    if line.trim() == "noexec" {
        return Ok(StartResult::Noexec);
    }
    if line.trim() == "absent" {
        let arch = output.read_line().await?.unwrap_or_default();
        return Ok(StartResult::Absent {
            arch: printable(arch.trim()),
        });
    }

    if let Ok(first) = parse_message(&line) {
        return Ok(StartResult::Started(Box::new(StartedNode {
            process,
            stdin,
            output,
            first,
            uploaded: None,
        })));
    }

    drop((stdin, output));
    let exit = process.wait().await;
    Err(start_error(&exit, &line, &process.stderr()))
}

/// Returns the local user and hostname for the log on the remote host, for example `bob@laptop`.
fn local_user() -> String {
    let user = ["SUDO_USER", "USER"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok());
    let machine = rustix::system::uname();
    format!(
        "{}@{}",
        shell_word(&user.unwrap_or_default()),
        shell_word(&machine.nodename().to_string_lossy())
    )
}

/// Removes all characters from `name` that could have a special meaning in a shell.
fn shell_word(name: &str) -> String {
    name.chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
        .collect()
}

/// The maximum length of a line from a host, in bytes. The limit is far larger than any diff, but
/// small enough to bound local memory usage.
const MAX_LINE_BYTES: u64 = 16 << 20;

/// The maximum total output of a host in a single session, in bytes. An `apply` produces a few KiB,
/// and a drill produces 10 KiB per second.
///
/// A total limit is used instead of backpressure, because hosts behind the same jump host share a
/// connection. Blocking one host would block the other hosts too.
const MAX_SESSION_BYTES: u64 = 64 << 20;

/// A size-limited reader for the stdout of `smartup node`.
struct NodeOutput {
    stdout: Stdout,
    /// The number of bytes that the node may still send before the output limit of the session is
    /// reached.
    remaining: u64,
}

impl NodeOutput {
    fn new(stdout: Stdout) -> Self {
        Self {
            stdout,
            remaining: MAX_SESSION_BYTES,
        }
    }

    /// Returns the next valid message from the node, or `None` at EOF.
    async fn read_message(&mut self) -> Result<Option<FromNode>> {
        loop {
            let Some(line) = self.read_line().await? else {
                return Ok(None);
            };
            match parse_message(&line) {
                Ok(message) => return Ok(Some(message)),
                // Only the column is logged, because the line can contain a secret.
                Err(e) => tracing::warn!(
                    "ignoring an invalid message from the host (parse error at column {})",
                    e.column()
                ),
            }
        }
    }

    async fn read_line(&mut self) -> Result<Option<String>> {
        let mut line = String::new();
        let limit = self.remaining.min(MAX_LINE_BYTES);
        let n = (&mut self.stdout)
            .take(limit)
            .read_line(&mut line)
            .await
            .context("cannot read the output of smartup on the host")?;

        self.remaining = self
            .remaining
            .saturating_sub(u64::try_from(n).unwrap_or(u64::MAX));
        if !line.ends_with('\n') && u64::try_from(n).is_ok_and(|n| n == limit) {
            let message = format!(
                "smartup on the host sent more data than the size limit allows ({} MiB per line, \
                 {} MiB in total)",
                MAX_LINE_BYTES >> 20,
                MAX_SESSION_BYTES >> 20
            );
            return Err(Error::failed(message).hint(
                "check which binary runs as smartup on the host, because the host may be \
                 compromised",
            ));
        }
        Ok((n > 0).then_some(line))
    }
}

/// Parses a message from a host, and replaces control characters in all strings because the host
/// may be compromised.
fn parse_message(line: &str) -> serde_json::Result<FromNode> {
    let mut value: Value = serde_json::from_str(line)?;
    strip_controls(&mut value);
    serde_json::from_value(value)
}

fn strip_controls(value: &mut Value) {
    match value {
        Value::String(text) => *text = printable(text),
        Value::Array(all) => all.iter_mut().for_each(strip_controls),
        Value::Object(all) => {
            for (key, mut value) in std::mem::take(all) {
                strip_controls(&mut value);
                all.insert(printable(&key), value);
            }
        }
        _ => {}
    }
}

async fn write_message(stdin: &mut RemoteStdin, message: &ToNode) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stdin.write_all(&line).await
}

/// Forwards requests to the node, and sends keepalive messages while no request is pending.
async fn forward_orders(mut stdin: RemoteStdin, mut orders: UnboundedReceiver<ToNode>) {
    loop {
        let message = tokio::select! {
            order = orders.recv() => match order {
                Some(order) => order,
                None => break,
            },
            () = tokio::time::sleep(KEEPALIVE_INTERVAL) => ToNode::Keepalive,
        };
        // The reader of stdout detects and reports that the process has exited.
        if write_message(&mut stdin, &message).await.is_err() {
            return;
        }
    }
    let _ = stdin.shutdown().await;
}

fn start_error(exit: &CommandExit, line: &str, stderr: &str) -> Error {
    let stderr = printable(stderr.trim());
    if *exit == CommandExit::Lost {
        return Error::failed("the SSH connection was lost before smartup started on the host")
            .hint("run the command again");
    }

    let output = if stderr.is_empty() {
        printable(line.trim())
    } else {
        stderr
    };
    Error::failed(format!("cannot run smartup on the host: {output}")).hint(format!(
        "check that the shell startup files of the SSH user print nothing, and that root can run \
         the binaries in {}",
        system::Host::BIN_DIR
    ))
}

fn unexpected_exit_error(connection: &SshConnection, exit: &CommandExit, stderr: &str) -> Error {
    let details = match printable(stderr.trim()) {
        text if text.is_empty() => text,
        text => format!(": {text}"),
    };
    match exit {
        CommandExit::Lost => Error::failed(
            "the SSH connection was lost during the operation, so the state of the host is unknown",
        )
        .hint(
            "run the command again to resume. If smartup reports that another operation is in \
             progress on the host, wait and try again",
        ),
        CommandExit::Signal(name) => Error::failed(format!(
            "smartup on the host was terminated by SIG{name}{details}"
        ))
        .hint("run the command again"),
        CommandExit::Code(code) => {
            let e = Error::failed(format!(
                "smartup on the host exited unexpectedly with code {code}{details}"
            ));
            e.hint(format!(
                "run smartup directly on the host as user {} for details, and report this error \
                 as a bug",
                connection.user()
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use system::RunEvent;

    #[tokio::test]
    async fn rejects_host_output_above_the_size_limit() {
        let (mut host, stdout) = tokio::io::duplex(1 << 10);
        let mut output = NodeOutput {
            stdout: tokio::io::BufReader::new(stdout),
            remaining: 10,
        };
        let writer = tokio::spawn(async move { while host.write_all(b"abc\n").await.is_ok() {} });
        for _ in 0..2 {
            assert_eq!(output.read_line().await.unwrap().unwrap(), "abc\n");
        }
        let e = output.read_line().await.unwrap_err();
        assert!(e.message.contains("size limit"), "{}", e.message);
        assert!(
            output.read_line().await.is_err(),
            "further reads must also fail"
        );
        drop(output);
        writer.await.unwrap();
    }

    #[test]
    fn removes_shell_metacharacters_from_names() {
        assert_eq!(shell_word("bob.s-1_x"), "bob.s-1_x");
        assert_eq!(shell_word("a'; $(rm -rf /) \"b\"\n"), "arm-rfb");
    }

    #[test]
    fn replaces_control_characters_in_host_messages() {
        let line = r#"{"type":"event","event":{"event":"warning","message":"a\u001b[2Jb\nc\td\u0007\u009b"}}"#;
        let FromNode::Event {
            event: RunEvent::Warning { message: text, .. },
        } = parse_message(line).unwrap()
        else {
            panic!()
        };
        assert_eq!(text, "a\u{fffd}[2Jb\nc\td\u{fffd}\u{fffd}");
        let line = r#"{"type":"done","result":{"h1\u001b[2J":[{"\u0007":1}]}}"#;
        let FromNode::Done { result } = parse_message(line).unwrap() else {
            panic!()
        };
        assert_eq!(
            serde_json::to_string(&result).unwrap(),
            "{\"h1\u{fffd}[2J\":[{\"\u{fffd}\":1}]}"
        );
    }
}
