//! The CPU time of a process, from `/proc/PID/stat`.

use std::time::Duration;

use anyhow::{Context as _, Result};

/// The length of a clock tick in milliseconds. `USER_HZ` is 100 on x86 and ARM.
const TICK_MS: u64 = 10;
/// The number of fields in `/proc/PID/stat` between the command name and `utime`. See
/// `proc_pid_stat(5)`.
const FIELDS_BEFORE_UTIME: usize = 11;

/// The CPU time of a process. Each value is the sum of user time and system time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuTime {
    /// The CPU time of the process itself, excluding child processes.
    pub own: Duration,
    /// The CPU time of all descendant processes that have exited and were waited for.
    pub children: Duration,
}

impl CpuTime {
    /// Parses the CPU time from the content of `/proc/PID/stat`.
    pub fn parse(stat: &str) -> Result<Self> {
        let parse = || {
            // The command name can contain spaces and parentheses.
            let (_, fields) = stat.rsplit_once(')')?;
            let mut fields = fields.split_whitespace().skip(FIELDS_BEFORE_UTIME);
            let mut next = || {
                let ticks: u64 = fields.next()?.parse().ok()?;
                Some(Duration::from_millis(ticks * TICK_MS))
            };
            let own = next()? + next()?;
            let children = next()? + next()?;
            Some(Self { own, children })
        };
        parse().with_context(|| format!("invalid process status {stat:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_name_does_not_shift_the_fields() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 90 80 70 60 1 2 30 40 20 0 1 0 500\n";
        let expected = CpuTime {
            own: Duration::from_millis(30),
            children: Duration::from_millis(700),
        };
        assert_eq!(CpuTime::parse(stat).unwrap(), expected);
        assert!(CpuTime::parse("7 (a) S 1 7").is_err());
    }
}
