//! Runs commands on this host.

pub(crate) mod log;
pub(crate) mod login_proxy;
pub(crate) mod output_tail;
pub(crate) mod progress;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::AsyncRead;
use tokio::process::Command;
use tokio::time::Instant;

use crate::command::log::log_command;
use crate::{CommandProgress, Context as _, Error, LoginProxy, OutputTail, Result};

/// The environment variable that contains the sudo password for SSH hosts.
pub const SUDO_PASSWORD_VARIABLE: &str = "SMARTUP_SUDO_PASSWORD";

/// The environment variables that keep package managers from prompting and from restarting
/// unrelated services, as `NAME=VALUE`. Both the setup and the updates use these variables.
pub const PACKAGE_ENVIRONMENT: [&str; 6] = [
    "DEBIAN_FRONTEND=noninteractive",
    "DEBIAN_PRIORITY=critical",
    "APT_LISTCHANGES_FRONTEND=none",
    "UCF_FORCE_CONFFOLD=1",
    // This variable disables the apt hook of needrestart(1).
    "NEEDRESTART_SUSPEND=1",
    // zypper(8) waits this many seconds for the lock of another zypper process.
    "ZYPP_LOCK_TIMEOUT=120",
];

/// Returns a command for `binary` that does not inherit [`SUDO_PASSWORD_VARIABLE`].
pub fn child_command(binary: &str) -> Command {
    let mut command = Command::new(binary);
    command.env_remove(SUDO_PASSWORD_VARIABLE);
    command
}

/// The exit code and the output of a command that ran on this host.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// The exit code, or `None` if a signal terminated the process.
    pub code: Option<i32>,
    pub stdout: String,
    /// The text that the command wrote to standard error.
    pub stderr: String,
}

impl CommandOutput {
    pub fn success(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns the last `lines` non-empty lines of stderr for an error message. Uses stdout if
    /// stderr is blank.
    pub fn last_lines(&self, lines: usize) -> String {
        let text = if self.stderr.trim().is_empty() {
            &self.stdout
        } else {
            &self.stderr
        };
        let all: Vec<&str> = text.lines().filter(|l| !l.trim().is_empty()).collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// The maximum size in bytes of command output that is parsed. The value is several times the size
/// of a listing of all pacman repositories.
pub const MAX_OUTPUT: usize = 64 << 20;

/// The number of trailing bytes that are kept from each output stream of a hook.
pub(crate) const MAX_HOOK_OUTPUT: usize = 256 << 10;

/// The binaries of a host. The methods of [`crate::Machine`] with the same names give the details.
#[async_trait]
pub trait Commands: Send + Sync {
    /// Runs a command to completion. A non-zero exit code is not an error.
    async fn run(&self, binary: &str, args: &[&OsStr], timeout: Duration) -> Result<CommandOutput>;

    /// Runs a command without arguments, whose output can have any size.
    async fn run_hook(&self, binary: &str, timeout: Duration) -> Result<CommandOutput> {
        self.run(binary, &[], timeout).await
    }

    /// Runs a command without a timeout, and reports the command's activity to `progress`.
    async fn run_monitored(
        &self,
        argv: &[&str],
        progress: &CommandProgress,
    ) -> Result<CommandOutput> {
        let binary = argv.first().copied().unwrap_or_default();
        let args: Vec<&OsStr> = argv.iter().skip(1).map(OsStr::new).collect();

        let output = self.run(binary, &args, Duration::MAX).await;
        progress.line_read();
        output
    }

    /// Returns the proxy that the commands of [`Self::run_monitored`] receive.
    async fn login_proxy(&self) -> LoginProxy {
        LoginProxy::default()
    }

    fn which(&self, name: &OsStr) -> Option<PathBuf>;
}

/// Runs a command. Returns the exit code, and the last `limit` bytes of stdout and of stderr.
pub(crate) async fn run(
    binary: &str,
    args: &[&OsStr],
    timeout: Duration,
    limit: usize,
) -> Result<(Option<i32>, [OutputTail; 2])> {
    log_command(binary, args);
    let started = Instant::now();
    let mut child = child_command(binary)
        .args(args)
        .env("LC_ALL", "C.UTF-8")
        .envs(PACKAGE_ENVIRONMENT.iter().filter_map(|v| v.split_once('=')))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context(format!("cannot run {binary}"))?;

    let mut tails = [OutputTail::new(limit), OutputTail::new(limit)];
    let [stdout, stderr] = &mut tails;
    let from_stdout = child.stdout.take();
    let from_stderr = child.stderr.take();
    let completion = async {
        tokio::try_join!(
            child.wait(),
            read_pipe(from_stdout, stdout),
            read_pipe(from_stderr, stderr),
        )
    };

    match tokio::time::timeout(timeout, completion).await {
        Err(_) => Err(Error::failed(format!(
            "{binary} timed out after {}s",
            timeout.as_secs()
        ))),
        Ok(completion) => {
            let (status, (), ()) =
                completion.context(format!("cannot read the output of {binary}"))?;
            let code = status.code();
            let duration = started.elapsed();
            tracing::debug!(command = binary, code, ?duration, "command finished");
            Ok((code, tails))
        }
    }
}

async fn read_pipe(
    pipe: Option<impl AsyncRead + Unpin>,
    tail: &mut OutputTail,
) -> std::io::Result<()> {
    match pipe {
        Some(pipe) => tail.read_from(pipe, |_| ()).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileSystem;
    use crate::machine::local_commands::LocalCommands;

    #[test]
    fn a_child_does_not_inherit_the_sudo_password() {
        let command = child_command("git");
        let changes: Vec<_> = command.as_std().get_envs().collect();
        assert_eq!(changes, [(OsStr::new(SUDO_PASSWORD_VARIABLE), None)]);
    }

    #[tokio::test]
    async fn a_command_suspends_needrestart() {
        let args = [OsStr::new("NEEDRESTART_SUSPEND")];
        let out = LocalCommands
            .run("printenv", &args, Duration::from_secs(60))
            .await
            .unwrap();
        assert_eq!(out.stdout, "1\n");
    }

    #[tokio::test]
    async fn keeps_the_tail_of_long_hook_output() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hook");
        let script = "#!/bin/sh\nhead -c 3000000 /dev/zero\necho; echo last\nexit 3\n";
        FileSystem::local()
            .write_atomically(&path, script.as_bytes(), 0o755)
            .unwrap();
        let out = LocalCommands
            .run_hook(path.to_str().unwrap(), Duration::from_secs(60))
            .await
            .unwrap();
        assert_eq!(out.code, Some(3));
        assert_eq!(out.last_lines(1), "last");
        assert_eq!(out.stdout.len(), MAX_HOOK_OUTPUT);
    }
}
