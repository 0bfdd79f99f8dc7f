//! Runs a `ProxyCommand` on the local machine.

use std::env;
use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use engine::{Context as _, Error, Result};
use tokio::io::{AsyncReadExt as _, Join};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::stderr_tail::StderrTail;
use super::sudo_password::PASSWORD_VARIABLE;

/// Time that the last words of a command that was ended may take to arrive.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Ignores Ctrl-C, which reaches all processes of a terminal: smartup itself ends the steps under
/// way first, and needs its connections for that.
const DEAF_TO_INTERRUPT: &str = r#"trap '' INT; exec "$0" -c "$1""#;

/// The user's shell, as ssh takes it.
fn user_shell() -> OsString {
    env::var_os("SHELL")
        .filter(|shell| !shell.is_empty())
        .unwrap_or_else(|| "/bin/sh".into())
}

/// Collects the stderr of a local command in the background.
pub(super) struct StderrReader {
    tail: StderrTail,
    task: JoinHandle<()>,
}

impl StderrReader {
    pub(super) fn start(stderr: Option<ChildStderr>) -> Self {
        let tail = StderrTail::default();
        let shared = tail.clone();
        let task = tokio::spawn(async move {
            let Some(mut stderr) = stderr else { return };
            let mut buffer = [0; 1024];
            while let Ok(n @ 1..) = stderr.read(&mut buffer).await {
                shared.push(&buffer[..n]);
            }
        });
        Self { tail, task }
    }

    /// Returns the trimmed output of a command that has ended. Waits at most one second, because a
    /// child of the command can keep stderr open.
    pub(super) async fn finish(mut self) -> String {
        let _ = timeout(LAST_WORDS, &mut self.task).await;
        self.tail.text().trim().to_owned()
    }
}

impl Drop for StderrReader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A running `ProxyCommand`, which carries a connection. Dropping it ends it.
pub(super) struct ProxyCommand {
    child: Child,
    stderr: StderrReader,
}

/// Stream to a command: what is written goes to its standard input, and its standard output comes
/// back.
pub(super) type ProxyStream = Join<ChildStdout, ChildStdin>;

impl ProxyCommand {
    /// Starts `command`, its tokens replaced.
    ///
    /// # Errors
    /// Failed when there is no shell to run it.
    pub(super) fn start(command: &str) -> Result<(Self, ProxyStream)> {
        let mut run = Command::new("/bin/sh");
        run.args(["-c", DEAF_TO_INTERRUPT])
            .arg(user_shell())
            .arg(format!("exec {command}"));
        run.env_remove(PASSWORD_VARIABLE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = run.spawn().context("cannot run the ProxyCommand")?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(Error::failed("the ProxyCommand has no stdin or stdout"));
        };
        let stderr = StderrReader::start(child.stderr.take());
        Ok((Self { child, stderr }, tokio::io::join(stdout, stdin)))
    }

    /// Kills the command, and returns its stderr.
    pub(super) async fn end(mut self) -> String {
        // The command may have exited already.
        let _ = self.child.start_kill();
        self.stderr.finish().await
    }
}
