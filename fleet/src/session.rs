//! The conversation with one host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine::{Context as _, Error, ErrorReason, Result};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::job::JobRequest;
use crate::printable::printable;
use crate::protocol::{FromNode, ToNode};
use crate::ssh::{self, CommandExit, RemoteProcess, RemoteStdin, SshConnection, SshTarget, Stdout};
use crate::upload::{self, LocalFile, ProgramSet};

/// A node that hears nothing for a minute takes us for gone.
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);

/// Context that all conversations share.
#[derive(Debug, Clone)]
pub struct SessionContext {
    /// Options of the SSH connections.
    pub ssh: ssh::SshOptions,
    /// Programs that can be run there.
    pub programs: ProgramSet,
    /// The files that hosts may want, by their SHA-256.
    pub files: BTreeMap<String, LocalFile>,
    /// True if smartup stays on a host that did not have it.
    pub keep: bool,
    /// Permits for connecting and sending files: so many hosts at the same time.
    pub permits: Arc<Semaphore>,
}

/// Input from a conversation.
#[derive(Debug)]
pub enum SessionInput {
    /// A file is on its way; said once for each further percent.
    Sending {
        /// Kind of the file that is sent.
        what: &'static str,
        /// Share that has been sent, in percent.
        percent: u64,
    },
    /// The node said something.
    Said(FromNode),
    /// The conversation could not begin, or broke off before the node said how it ended.
    Lost(Error),
}

/// Connects, starts smartup on the host (and sends it there if need be), gives it the job, passes
/// on `orders`, and hands over all that is said, until the job has ended. The end of `orders` tells
/// the node that there is nothing more to do.
pub async fn run_session(
    common: &SessionContext,
    target: &SshTarget,
    job: JobRequest,
    orders: UnboundedReceiver<ToNode>,
    hand: impl Fn(SessionInput),
) {
    if let Err(e) = try_converse(common, target, job, orders, &hand).await {
        hand(SessionInput::Lost(e));
    }
}

async fn try_converse(
    common: &SessionContext,
    target: &SshTarget,
    job: JobRequest,
    orders: UnboundedReceiver<ToNode>,
    hand: &impl Fn(SessionInput),
) -> Result<()> {
    let permit = common
        .permits
        .acquire()
        .await
        .context("cannot acquire an SSH connection slot")?;
    let connection = ssh::connect(target, &common.ssh).await?;
    let StartedNode {
        mut process,
        stdin,
        mut output,
        first,
        sent,
    } = start_node(common, &connection, &job, hand).await?;
    drop(permit);
    let pump = tokio::spawn(pump_orders(stdin, orders));
    let mut next = Some(first);
    let (mut over, mut keep) = (false, common.keep);
    while let Some(message) = next {
        over |= matches!(message, FromNode::Done { .. } | FromNode::Failed(_));
        if let FromNode::Failed(failure) = &message {
            // A host of another cluster must stay unchanged.
            keep &= failure.reason != Some(ErrorReason::OtherCluster);
        }
        if let FromNode::NeedsFile { sha256 } = &message
            && let Some(file) = common.files.get(sha256)
            && common.keep
        {
            let _permit = common
                .permits
                .acquire()
                .await
                .context("cannot acquire an SSH connection slot")?;
            send_file(&connection, file, hand).await?;
        }
        hand(SessionInput::Said(message));
        next = output.read_message().await?;
    }
    pump.abort();
    let exit = process.wait().await;
    let result = if over {
        Ok(())
    } else {
        Err(end_error(&connection, &exit, &process.stderr()))
    };
    if let (Some(program), false) = (&sent, keep) {
        upload::remove_upload(&connection, program).await?;
    }
    connection.close().await;
    result
}

async fn send_file(
    connection: &SshConnection,
    file: &LocalFile,
    hand: &impl Fn(SessionInput),
) -> Result<()> {
    upload::upload_file(connection, file, |percent| {
        hand(SessionInput::Sending {
            what: file.kind.name(),
            percent,
        });
    })
    .await
}

/// A node at work.
struct StartedNode {
    process: RemoteProcess,
    stdin: RemoteStdin,
    output: NodeOutput,
    /// First message of the node.
    first: FromNode,
    /// File that had to be sent for it.
    sent: Option<LocalFile>,
}

async fn start_node(
    common: &SessionContext,
    connection: &SshConnection,
    job: &JobRequest,
    hand: &impl Fn(SessionInput),
) -> Result<StartedNode> {
    let mut program = common.programs.first_guess().cloned();
    let mut sent = None;
    // another processor, then a program that is not there: three times at most
    for _ in 0..3 {
        let Some(guess) = program else { break };
        match run_program(connection, &guess, job).await? {
            StartResult::Started(mut started) => {
                started.sent = sent;
                return Ok(*started);
            }
            StartResult::Absent { arch } => {
                let right = common.programs.for_arch(&arch)?;
                if *right == guess {
                    send_file(connection, right, hand).await?;
                    sent = Some(right.clone());
                }
                program = Some(right.clone());
            }
            StartResult::Noexec => {
                if let Some(program) = &sent {
                    // The mount option is the error to report, even if the removal fails.
                    let _ = upload::remove_upload(connection, program).await;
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
    let directory = engine::Host::PROGRAMS;
    Error::failed(format!(
        "cannot run smartup on the host: {directory} is on a file system that is mounted with \
         noexec"
    ))
    .hint(format!(
        "remove the mount option noexec, or mount a file system without noexec at {directory}"
    ))
}

/// Runs a program that may not be there yet.
async fn run_program(
    connection: &SshConnection,
    program: &LocalFile,
    job: &JobRequest,
) -> Result<StartResult> {
    let (path, sent_by) = (program.remote_path(), local_user());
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
    // where there is no program to read it, it is lost, and sent again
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
            sent: None,
        })));
    }
    drop((stdin, output));
    let exit = process.wait().await;
    Err(not_started(&exit, &line, &process.stderr()))
}

/// The user at this keyboard and this machine, for the host's log: `bob@laptop`.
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

/// The characters of a name that mean nothing to a shell.
fn shell_word(name: &str) -> String {
    name.chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
        .collect()
}

/// The longest line that is taken from a host, in bytes: far more than any diff, far less than
/// would be felt here.
const MAX_LINE: u64 = 16 << 20;

/// All that is taken from a host in one conversation, in bytes: an `apply` says some KiB, a drill
/// 10 KiB a second. It is a sum, not a queue that makes the host wait: hosts behind the same jump
/// host share a connection, and would wait with it.
const MAX_CONVERSATION: u64 = 64 << 20;

/// Output of smartup on a host.
struct NodeOutput {
    stdout: Stdout,
    /// Bytes that it may still say.
    left: u64,
}

impl NodeOutput {
    fn new(stdout: Stdout) -> Self {
        Self {
            stdout,
            left: MAX_CONVERSATION,
        }
    }

    /// The next thing that the node says; None at its end.
    async fn read_message(&mut self) -> Result<Option<FromNode>> {
        loop {
            let Some(line) = self.read_line().await? else {
                return Ok(None);
            };
            match parse_message(&line) {
                Ok(message) => return Ok(Some(message)),
                // only the place is told: the line itself may hold a secret
                Err(e) => tracing::warn!(
                    "ignoring an invalid message from the host (parse error at column {})",
                    e.column()
                ),
            }
        }
    }

    async fn read_line(&mut self) -> Result<Option<String>> {
        let mut line = String::new();
        let limit = self.left.min(MAX_LINE);
        let n = (&mut self.stdout)
            .take(limit)
            .read_line(&mut line)
            .await
            .context("cannot read the output of smartup on the host")?;
        self.left = self
            .left
            .saturating_sub(u64::try_from(n).unwrap_or(u64::MAX));
        if !line.ends_with('\n') && u64::try_from(n).is_ok_and(|n| n == limit) {
            let what = format!(
                "smartup on the host sent more data than the size limit allows ({} MiB per line, \
                 {} MiB in total)",
                MAX_LINE >> 20,
                MAX_CONVERSATION >> 20
            );
            return Err(Error::failed(what).hint(
                "check which binary runs as smartup on the host, because the host may be \
                 compromised",
            ));
        }
        Ok((n > 0).then_some(line))
    }
}

/// A message, with nothing in it that would move a terminal's cursor: the host may not be ours any
/// more.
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

/// Passes orders on, and gives signs of life between them.
async fn pump_orders(mut stdin: RemoteStdin, mut orders: UnboundedReceiver<ToNode>) {
    loop {
        let message = tokio::select! {
            order = orders.recv() => match order {
                Some(order) => order,
                None => break,
            },
            () = tokio::time::sleep(SIGN_OF_LIFE) => ToNode::Keepalive,
        };
        // a process that has ended is noticed where its output is read
        if write_message(&mut stdin, &message).await.is_err() {
            return;
        }
    }
    let _ = stdin.shutdown().await;
}

fn not_started(exit: &CommandExit, line: &str, stderr: &str) -> Error {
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
        engine::Host::PROGRAMS
    ))
}

fn end_error(connection: &SshConnection, exit: &CommandExit, stderr: &str) -> Error {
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
    use engine::RunEvent;

    #[tokio::test]
    async fn a_host_that_says_too_much_is_not_listened_to() {
        let (mut host, stdout) = tokio::io::duplex(1 << 10);
        let mut output = NodeOutput {
            stdout: tokio::io::BufReader::new(stdout),
            left: 10,
        };
        let talk = tokio::spawn(async move { while host.write_all(b"abc\n").await.is_ok() {} });
        for _ in 0..2 {
            assert_eq!(output.read_line().await.unwrap().unwrap(), "abc\n");
        }
        let e = output.read_line().await.unwrap_err();
        assert!(e.what.contains("size limit"), "{}", e.what);
        assert!(output.read_line().await.is_err(), "and that stays so");
        drop(output);
        talk.await.unwrap();
    }

    #[test]
    fn no_name_is_a_command() {
        assert_eq!(shell_word("bob.s-1_x"), "bob.s-1_x");
        assert_eq!(shell_word("a'; $(rm -rf /) \"b\"\n"), "arm-rfb");
    }

    #[test]
    fn what_a_host_says_does_not_move_the_cursor() {
        let line = r#"{"type":"event","event":{"event":"warning","message":"a\u001b[2Jb\nc\td\u0007\u009b"}}"#;
        let FromNode::Event {
            event: RunEvent::Warning { message: what, .. },
        } = parse_message(line).unwrap()
        else {
            panic!()
        };
        assert_eq!(what, "a\u{fffd}[2Jb\nc\td\u{fffd}\u{fffd}");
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
