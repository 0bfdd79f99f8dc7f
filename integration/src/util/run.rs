//! Runs commands on the machine. Errors include the command line and the command's error output.

use std::io::Write as _;
use std::ops::RangeInclusive;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

/// Runs a command and returns the standard output. Fails with the command's stderr if the exit code
/// is not 0.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", line(command)))?;
    succeeded(&line(command), output)
}

/// Like [`run`], but writes `input` to the standard input of the command.
pub(crate) fn run_with(command: &mut Command, input: &[u8]) -> Result<String> {
    let output = feed(command, input)?;
    succeeded(&line(command), output)
}

/// Runs a command with `input` on standard input. Returns the output, even if the exit code is
/// not 0.
pub(crate) fn feed(command: &mut Command, input: &[u8]) -> Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {}", line(command)))?;
    let mut stdin = child
        .stdin
        .take()
        .context("no pipe to the command's stdin")?;
    std::thread::scope(|scope| {
        // Write in a separate thread, because full pipes could otherwise cause a deadlock. A broken
        // pipe is ignored, because some commands do not read all input.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output()
    })
    .with_context(|| format!("cannot wait for {}", line(command)))
}

fn succeeded(line: &str, output: Output) -> Result<String> {
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{line}: {}: {}", output.status, stderr.trim());
    }
    String::from_utf8(output.stdout).with_context(|| format!("{line}: its output is not UTF-8"))
}

fn line(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}

/// The minimum and maximum delay between two calls of the probe in [`until`].
const POLL_DELAY: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_millis(500);

/// An error that stops [`until`] immediately. [`invariant!`](crate::invariant) creates this error.
#[derive(Debug, thiserror::Error)]
#[error("invariant violated: {0}")]
pub struct Violation(pub String);

/// Like `ensure!`, for a condition that must hold during the whole wait of [`until`].
///
/// [`until`] retries after a failed `ensure!`, so `ensure!` cannot detect a temporary violation.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::Violation(format!($($message)+)).into());
        }
    };
}

/// Calls `probe` until it returns a value, and retries after errors. The delay between two calls is
/// seven times the duration of the last call, within 10 to 500 ms, so that probes use little CPU.
///
/// # Errors
/// Returns a [`Violation`] immediately. After `timeout`, returns a timeout error that names `description`
/// and the last error of `probe`.
pub fn until<T>(
    description: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let called_at = Instant::now();
        let last = match probe() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) if error.is::<Violation>() => {
                return Err(error.context(description.to_owned()));
            }
            Err(error) => Some(error),
        };
        if start.elapsed() >= timeout {
            let message = format!("{description}: not within {timeout:?}");
            return Err(match last {
                Some(error) => error.context(message),
                None => anyhow::anyhow!(message),
            });
        }
        std::thread::sleep((called_at.elapsed() * 7).clamp(*POLL_DELAY.start(), *POLL_DELAY.end()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn until_retries_after_an_error() {
        let mut calls = 0;
        let result = until("the second call", TIMEOUT, || {
            calls += 1;
            anyhow::ensure!(calls > 1, "not yet");
            Ok(Some(calls))
        });
        assert_eq!(result.unwrap(), 2);
    }

    #[test]
    fn until_stops_at_a_temporary_violation() {
        let mut calls = 0;
        let result = until("the second call", TIMEOUT, || {
            calls += 1;
            invariant!(calls > 1, "call {calls}");
            Ok(Some(()))
        });
        assert!(result.unwrap_err().is::<Violation>());
    }
}
