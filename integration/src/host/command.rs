//! The results of commands, and commands that run in the background.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};

use crate::sandbox::cgroup;

/// The exit code and output of a command on a lab host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The exit code, or 128 plus the signal number if a signal terminated the command.
    pub code: i32,
    /// The standard output of the command, with invalid UTF-8 replaced.
    pub stdout: String,
    /// The standard error output of the command, with invalid UTF-8 replaced.
    pub stderr: String,
}

impl Outcome {
    pub(crate) fn new(output: &std::process::Output) -> Self {
        Self {
            code: exit_code(output.status),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns whether the command exited with code 0.
    pub fn ok(&self) -> bool {
        self.code == 0
    }

    /// Returns the standard output. Fails with the exit code and all output if the exit code is
    /// not 0.
    pub fn checked(self) -> Result<String> {
        ensure!(
            self.ok(),
            "exit code {}: {}{}",
            self.code,
            self.stdout,
            self.stderr
        );
        Ok(self.stdout)
    }
}

/// Returns the exit code of a process, or 128 plus the signal number if a signal terminated the
/// process.
pub fn exit_code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt as _;
    status
        .code()
        .or_else(|| status.signal().map(|signal| 128 + signal))
        .unwrap_or(-1)
}

/// A background command on a host or in the probe. Dropping the value kills the command and all
/// child processes.
#[derive(Debug)]
pub struct Running {
    child: Child,
    group: PathBuf,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl Running {
    pub(super) fn start(mut command: Command, group: PathBuf) -> Result<Self> {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("no pipe from the command")?;
        Ok(Self {
            child,
            group,
            lines: BufReader::new(stdout).lines(),
        })
    }

    /// Waits for the next line of the background command's standard output. Returns `None` at the
    /// end of the output.
    pub fn line(&mut self) -> Result<Option<String>> {
        self.lines
            .next()
            .transpose()
            .context("cannot read the command's output")
    }

    /// Kills the command and all child processes with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        cgroup::kill(&self.group)?;
        self.child.wait().context("cannot wait for the command")?;
        Ok(())
    }

    /// Waits for the command to exit. Returns the exit code as described for [`Outcome`].
    pub fn wait(&mut self) -> Result<i32> {
        Ok(exit_code(
            self.child.wait().context("cannot wait for the command")?,
        ))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let result = self.kill().and_then(|()| cgroup::remove(&self.group));
        if let Err(error) = result {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Creates a cgroup for a single command as a child of `group`, and returns the path of the new
/// cgroup.
pub(super) fn create_command_cgroup(group: &std::path::Path) -> Result<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!(
        "{}-{}",
        std::process::id(),
        NEXT.fetch_add(1, Ordering::Relaxed)
    );
    let child = group.join(name);
    cgroup::create(&child)?;
    Ok(child)
}
