//! Commands of the machine, with errors that say what was run and what it answered.

use std::io::Write as _;
use std::ops::RangeInclusive;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

/// Runs a command to its end and gives its standard output; anything but exit code 0 is an error
/// with its stderr.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", line(command)))?;
    succeeded(&line(command), output)
}

/// Like [`run`], with `input` on the command's standard input.
pub(crate) fn run_with(command: &mut Command, input: &[u8]) -> Result<String> {
    let output = feed(command, input)?;
    succeeded(&line(command), output)
}

/// Runs a command with `input` on its standard input, whatever its exit code.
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
        // Beside the reading, or both sides could wait for each other over full pipes. Not all
        // commands read all their input: a broken pipe is their decision.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output()
    })
    .with_context(|| format!("cannot follow {}", line(command)))
}

fn succeeded(line: &str, output: Output) -> Result<String> {
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("{line}: {}: {}", output.status, said.trim());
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

/// The bounds of the delay between two probes.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_millis(500);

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
/// Returns a [`Violation`] immediately. After `limit`, returns a timeout error that names `what`
/// and the last error of `probe`.
pub fn until<T>(
    what: &str,
    limit: Duration,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        let last = match probe() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) if error.is::<Violation>() => return Err(error.context(what.to_owned())),
            Err(error) => Some(error),
        };
        if start.elapsed() >= limit {
            let awaited = format!("{what}: not within {limit:?}");
            return Err(match last {
                Some(error) => error.context(awaited),
                None => anyhow::anyhow!(awaited),
            });
        }
        std::thread::sleep((asked.elapsed() * 7).clamp(*PAUSE.start(), *PAUSE.end()));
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
