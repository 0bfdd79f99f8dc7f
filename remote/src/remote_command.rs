//! Runs a user-supplied command line on a remote host.

use system::{Context as _, Result};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tracing::Instrument as _;

use crate::printable::printable;
use crate::ssh::{self, CommandExit, SshTarget};

/// The maximum number of bytes that are kept from the output of a user-supplied remote command.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;

/// The line that ends the output of a command if the output exceeds [`MAX_OUTPUT_BYTES`].
const TRUNCATION_NOTICE: &str = "\n(output truncated after 4 MiB)";

/// Runs a command line as root in the shell of the host, and waits for the command to exit. Returns
/// the exit status and up to 4 MiB of output, with control characters replaced.
///
/// # Errors
/// Fails if the host is unreachable, if sudo does not grant root access, or if the command cannot
/// be started.
pub async fn run_command_line(
    options: &ssh::SshOptions,
    target: &SshTarget,
    line: &str,
) -> Result<(CommandExit, String)> {
    connect_and_run(options, target, line)
        .instrument(target.span())
        .await
}

async fn connect_and_run(
    options: &ssh::SshOptions,
    target: &SshTarget,
    line: &str,
) -> Result<(CommandExit, String)> {
    let connection = ssh::connect(target, options).await?;

    // Redirecting stderr to stdout preserves the order of the output. The user's command can contain
    // secrets, and must stay off the first line, which is logged.
    let script = format!("exec 2>&1\n{line}");
    let quoted =
        shlex::try_quote(&script).context("cannot quote the command for the remote shell")?;
    let mut process = connection.exec_as_root(&quoted).await?;
    process.stdin = None;

    let mut output = match process.stdout.take() {
        Some(stdout) => read_limited(stdout).await?,
        None => Vec::new(),
    };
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

/// Reads up to [`MAX_OUTPUT_BYTES`] of output. Appends a notice if the output is longer.
async fn read_limited(stdout: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
    let mut output = Vec::new();
    // One additional byte reveals whether the output exceeds the limit.
    let mut limited = stdout.take(MAX_OUTPUT_BYTES + 1);
    limited
        .read_to_end(&mut output)
        .await
        .context("cannot read the output of the remote command")?;
    if limited.limit() == 0 {
        output.pop();
        output.extend_from_slice(TRUNCATION_NOTICE.as_bytes());
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn marks_truncated_output() {
        let limit = usize::try_from(MAX_OUTPUT_BYTES).unwrap();
        let text = vec![b'x'; limit + 1];
        assert_eq!(read_limited(&text[..limit]).await.unwrap().len(), limit);
        let truncated = read_limited(text.as_slice()).await.unwrap();
        assert_eq!(&truncated[limit..], TRUNCATION_NOTICE.as_bytes());
    }
}
