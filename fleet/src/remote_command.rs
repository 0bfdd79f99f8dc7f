//! A command line of the user's on another host.

use engine::{Context as _, Result};
use tokio::io::AsyncReadExt as _;

use crate::printable::printable;
use crate::session::SessionContext;
use crate::ssh::{self, CommandExit, SshTarget};

/// Most that is taken of a command's output, in bytes.
const MOST: u64 = 4 << 20;

/// Runs a command line as root, by the host's shell, to its end; answers how it ended, and all that
/// it printed, without what would move a terminal's cursor.
///
/// # Errors
/// Fails if the host is unreachable, if sudo does not grant root access, or if the command cannot
/// be started.
pub async fn run_command_line(
    context: &SessionContext,
    target: &SshTarget,
    line: &str,
) -> Result<(CommandExit, String)> {
    let _permit = context
        .permits
        .acquire()
        .await
        .context("cannot acquire an SSH connection slot")?;
    let connection = ssh::connect(target, &context.ssh).await?;
    // both outputs are one, in their order
    let script = format!("exec 2>&1\n{line}");
    let quoted =
        shlex::try_quote(&script).context("cannot quote the command for the remote shell")?;
    let mut process = connection.exec_as_root(&quoted).await?;
    process.stdin = None;
    let mut output = Vec::new();
    if let Some(stdout) = process.stdout.take() {
        let mut limited = stdout.take(MOST);
        limited
            .read_to_end(&mut output)
            .await
            .context("cannot read the output of the remote command")?;
    }
    let exit = process.wait().await;
    if exit != CommandExit::Code(0) {
        // Only the login shell and sudo write to stderr. Their output can explain the failure.
        output.splice(..0, process.stderr().into_bytes());
    }
    connection.close().await;
    let text = String::from_utf8_lossy(&output);
    let lines: Vec<String> = text.lines().map(printable).collect();
    Ok((exit, lines.join("\n")))
}
