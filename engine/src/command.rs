//! Running commands on this host.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncRead;
use tokio::process::Command;

use crate::{Context as _, Error, OutputTail, Result};

/// The environment variable that contains the sudo password for SSH hosts.
pub const SUDO_PASSWORD_VARIABLE: &str = "SMARTUP_SUDO_PASSWORD";

/// Returns a command for `program` that does not inherit [`SUDO_PASSWORD_VARIABLE`].
pub fn child_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_remove(SUDO_PASSWORD_VARIABLE);
    command
}

/// Exit code and output of a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// Exit code; None when a signal ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// True if it exited with 0.
    pub fn success(&self) -> bool {
        self.code == Some(0)
    }

    /// The last lines of what it said, for an error message.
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

/// Size up to which a program's output is read by other code, in bytes: several times that of all
/// that pacman's repositories have.
pub const MAX_OUTPUT: usize = 64 << 20;

/// Size of the end that is kept of what a user's program says, in bytes.
const HOOK_OUTPUT: usize = 256 << 10;

/// Runs a command to its end, in the C locale, without standard input.
///
/// # Errors
/// When it cannot be started, takes longer than `timeout` (it is then killed), or writes more than
/// [`MAX_OUTPUT`]. An exit code is not an error here.
pub async fn run_command<A: AsRef<OsStr>>(
    program: &str,
    args: &[A],
    timeout: Duration,
) -> Result<CommandOutput> {
    let (code, [mut stdout, mut stderr]) = run(program, args, timeout, MAX_OUTPUT).await?;
    Ok(CommandOutput {
        code,
        stdout: stdout.whole_text(program)?,
        stderr: stderr.whole_text(program)?,
    })
}

/// Runs a user's program as [`run_command`] does. It may write as much as it likes; the last
/// 256 KiB are kept.
///
/// # Errors
/// When it cannot be started, or takes longer than `timeout`.
pub async fn run_hook(program: &str, timeout: Duration) -> Result<CommandOutput> {
    let (code, [mut stdout, mut stderr]) =
        run(program, &[] as &[&str], timeout, HOOK_OUTPUT).await?;
    Ok(CommandOutput {
        code,
        stdout: stdout.text(),
        stderr: stderr.text(),
    })
}

/// The exit code, and the last `limit` bytes of standard output and of standard error.
async fn run<A: AsRef<OsStr>>(
    binary: &str,
    args: &[A],
    timeout: Duration,
    limit: usize,
) -> Result<(Option<i32>, [OutputTail; 2])> {
    let mut child = child_command(binary)
        .args(args)
        .env("LC_ALL", "C.UTF-8")
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context(format!("cannot run {binary}"))?;
    let mut tails = [OutputTail::new(limit), OutputTail::new(limit)];
    let [stdout, stderr] = &mut tails;
    let (from_stdout, from_stderr) = (child.stdout.take(), child.stderr.take());
    let ended = async {
        tokio::try_join!(
            child.wait(),
            read_pipe(from_stdout, stdout),
            read_pipe(from_stderr, stderr),
        )
    };
    match tokio::time::timeout(timeout, ended).await {
        Err(_) => Err(Error::failed(format!(
            "{binary} timed out after {}s",
            timeout.as_secs()
        ))),
        Ok(ended) => {
            let (status, (), ()) = ended.context(format!("cannot read the output of {binary}"))?;
            Ok((status.code(), tails))
        }
    }
}

async fn read_pipe(
    from: Option<impl AsyncRead + Unpin>,
    tail: &mut OutputTail,
) -> std::io::Result<()> {
    match from {
        Some(from) => tail.read_from(from, |_| ()).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_child_does_not_inherit_the_sudo_password() {
        let command = child_command("git");
        let changes: Vec<_> = command.as_std().get_envs().collect();
        assert_eq!(changes, [(OsStr::new(SUDO_PASSWORD_VARIABLE), None)]);
    }

    #[tokio::test]
    async fn a_hook_may_say_more_than_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("hook");
        let script = "#!/bin/sh\nhead -c 3000000 /dev/zero\necho; echo last\nexit 3\n";
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let out = run_hook(path.to_str().unwrap(), Duration::from_secs(60))
            .await
            .unwrap();
        assert_eq!(out.code, Some(3));
        assert_eq!(out.last_lines(1), "last");
        assert_eq!(out.stdout.len(), HOOK_OUTPUT);
    }
}
