//! Runs a `ProxyCommand` on the local machine.

use std::env;
use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;

use system::{Context as _, Error, Result, SUDO_PASSWORD_VARIABLE};
use tokio::io::{AsyncReadExt as _, Join};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::stderr_tail::StderrTail;

/// The maximum time to wait for the remaining stderr of a command that has exited.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A wrapper script that makes a `ProxyCommand` ignore SIGINT. Ctrl-C signals all foreground
/// processes, but smartup needs the SSH connections to finish the steps in progress.
const IGNORE_SIGINT_SCRIPT: &str = r#"trap '' INT; exec "$0" -c "$1""#;

/// Returns `$SHELL`, or `/bin/sh` if the variable is unset or empty, like ssh.
fn user_shell() -> OsString {
    env::var_os("SHELL")
        .filter(|shell| !shell.is_empty())
        .unwrap_or_else(|| "/bin/sh".into())
}

/// A background task that collects the end of the stderr of a local command.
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

    /// Returns the trimmed stderr of a local command that has ended. Waits at most one second,
    /// because a child of the command can keep stderr open.
    pub(super) async fn finish(mut self) -> String {
        let _ = timeout(STDERR_DRAIN_TIMEOUT, &mut self.task).await;
        self.tail.text().trim().to_owned()
    }
}

impl Drop for StderrReader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A running `ProxyCommand` that carries an SSH connection. Dropping the value kills the process.
pub(super) struct ProxyCommand {
    child: Child,
    stderr: StderrReader,
}

/// A stream that writes to the stdin of a `ProxyCommand` and reads from the stdout of the command.
pub(super) type ProxyStream = Join<ChildStdout, ChildStdin>;

impl ProxyCommand {
    /// Starts `command` in the shell of the user. The SSH tokens in `command` must already be
    /// expanded.
    ///
    /// # Errors
    /// Fails if `/bin/sh` cannot be started.
    pub(super) fn start(command: &str) -> Result<(Self, ProxyStream)> {
        // The arguments are omitted, because they can contain the password of a proxy.
        tracing::debug!("running the ProxyCommand");
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", IGNORE_SIGINT_SCRIPT])
            .arg(user_shell())
            .arg(format!("exec {command}"));
        shell
            .env_remove(SUDO_PASSWORD_VARIABLE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);

        let mut child = shell.spawn().context("cannot run the ProxyCommand")?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(Error::failed("the ProxyCommand has no stdin or stdout"));
        };
        let stderr = StderrReader::start(child.stderr.take());
        Ok((Self { child, stderr }, tokio::io::join(stdout, stdin)))
    }

    /// Kills the `ProxyCommand`, and returns the stderr of the command.
    pub(super) async fn end(mut self) -> String {
        // The command may have exited already.
        let _ = self.child.start_kill();
        self.stderr.finish().await
    }
}
