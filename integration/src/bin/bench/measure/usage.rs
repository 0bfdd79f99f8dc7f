//! The CPU time and the peak memory of a command on this machine, from GNU time.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// The time after which a command is stopped.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// The exit code with which `timeout` reports that it has stopped the command.
const TIMED_OUT: i32 = 124;
/// GNU time has a resolution of 10 ms, so a shorter command is repeated.
const MIN_CPU_TIME: Duration = Duration::from_millis(300);
const REPETITIONS: u32 = 10;
/// Runs the arguments after the first two. `$1` is the number of runs, and `$2` is the highest valid exit code.
const REPEAT: &str = r#"runs=$1 valid=$2; shift 2
    for _ in $(seq "$runs"); do "$@" >/dev/null; code=$?; [ $code -le "$valid" ] || exit $code; done"#;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Usage {
    pub cpu_time: Duration,
    pub mebibytes: f64,
}

impl Usage {
    /// Runs `argv`, whose exit code may be at most `max_code`. Returns `None` after [`TIMEOUT`].
    pub fn of_command(argv: &[&OsStr], max_code: u8) -> Result<Option<Self>> {
        match Self::of_runs(argv, max_code, 1)? {
            Some(usage) if usage.cpu_time < MIN_CPU_TIME => {
                Self::of_runs(argv, max_code, REPETITIONS)
            }
            usage => Ok(usage),
        }
    }

    fn of_runs(argv: &[&OsStr], max_code: u8, runs: u32) -> Result<Option<Self>> {
        let output = Command::new("/usr/bin/time")
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .args(["--format=%U %S %M", "timeout"])
            .arg(TIMEOUT.as_secs().to_string())
            .args(["sh", "-c", REPEAT, "sh"])
            .args([runs.to_string(), max_code.to_string()])
            .args(argv)
            .stdin(Stdio::null())
            .output()
            .context("cannot run /usr/bin/time; hint: install the package `time`")?;
        if output.status.code() == Some(TIMED_OUT) {
            return Ok(None);
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{argv:?}: {stderr}");
        let usage = Self::parse(&stderr, runs);
        usage
            .with_context(|| format!("invalid output of GNU time: {stderr}"))
            .map(Some)
    }

    fn parse(stderr: &str, runs: u32) -> Option<Self> {
        let mut fields = stderr.lines().last()?.split(' ');
        let mut next = || fields.next()?.parse::<f64>().ok();
        Some(Self {
            cpu_time: Duration::try_from_secs_f64(next()? + next()?).ok()? / runs,
            mebibytes: next()? / 1024.0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_has_the_usage_of_all_runs() {
        let expected = Usage {
            cpu_time: Duration::from_millis(200),
            mebibytes: 2.0,
        };
        let stderr = "a warning\n1.50 0.50 2048\n";
        assert_eq!(Usage::parse(stderr, 10), Some(expected));
        assert_eq!(Usage::parse("1.50 0.50", 1), None);
    }
}
