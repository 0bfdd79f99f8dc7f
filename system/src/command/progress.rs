//! Distinguishes a command that makes progress from a hung command, and records its last lines.

use std::collections::{HashMap, VecDeque};
use std::fs;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::process::Pid;
use tokio::time::Instant;

/// A snapshot of the output and CPU counters of a command, used to detect progress.
#[derive(Debug, Clone, Copy)]
pub struct ProgressMark {
    /// The time at which the snapshot of the command's progress was taken.
    at: Instant,
    /// A counter that increases whenever any monitored command prints one or more lines.
    lines: u64,
    /// The CPU time of the running command and all descendants, in clock ticks.
    time: u64,
}

/// The number of clock ticks per second in proc(5).
const TICKS_PER_SECOND: u128 = 100;
/// The divisor for the idle threshold. CPU usage of up to 1/50 (2%) of a core does not count as
/// progress. While waiting for a hung script, apt polls several times per second and uses 0.2% of a
/// core (measured in the lab).
const IDLE_DIVISOR: u128 = 50;
/// The number of recorded lines, which is several screens of a terminal.
const MAX_RECORDED_LINES: usize = 200;
/// The maximum length of a recorded line, in bytes. A longer line is omitted, because a redactor
/// would not recognize a truncated secret.
pub(crate) const MAX_LINE_BYTES: usize = 1024;

impl ProgressMark {
    /// Returns true if the command made progress since `earlier`: the command printed a line, or
    /// used more than 2% of a CPU core.
    pub fn has_advanced_since(&self, earlier: &Self) -> bool {
        let idle = self.at.saturating_duration_since(earlier.at).as_millis() * TICKS_PER_SECOND
            / 1000
            / IDLE_DIVISOR;
        self.lines != earlier.lines || u128::from(self.time.saturating_sub(earlier.time)) > idle
    }
}

/// The progress of the commands of [`crate::Machine::run_monitored`]. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub struct CommandProgress {
    state: Arc<ProgressState>,
    is_recording: bool,
}

#[derive(Debug, Default)]
struct ProgressState {
    lines: AtomicU64,
    /// The PID of the running command whose progress is tracked, or 0 if no command is running.
    leader: AtomicI32,
    /// The last lines of the recorded commands, oldest first.
    recorded: Mutex<VecDeque<String>>,
}

impl CommandProgress {
    pub(crate) fn command_started(&self, leader: Option<Pid>) {
        self.state.leader.store(
            leader.map_or(0, |pid| pid.as_raw_nonzero().get()),
            Ordering::Relaxed,
        );
    }

    pub(crate) fn command_ended(&self) {
        self.state.leader.store(0, Ordering::Relaxed);
    }

    pub fn line_read(&self) {
        self.state.lines.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn recording(&self) -> Self {
        Self {
            is_recording: true,
            ..self.clone()
        }
    }

    /// Records a complete line of output. A progress bar leaves only its last state.
    pub(crate) fn record_line(&self, line: &[u8]) {
        if !self.is_recording {
            return;
        }

        let text = String::from_utf8_lossy(line);
        let shown = if line.len() > MAX_LINE_BYTES {
            "(a long line is omitted)"
        } else {
            text.trim_end().rsplit('\r').next().unwrap_or_default()
        };
        if shown.is_empty() {
            return;
        }

        let mut lines = self.recorded_lines();
        if lines.len() == MAX_RECORDED_LINES {
            lines.pop_front();
        }
        lines.push_back(shown.to_owned());
    }

    pub(crate) fn recorded_output(&self) -> String {
        self.recorded_lines().make_contiguous().join("\n")
    }

    fn recorded_lines(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.state
            .recorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn current_mark(&self) -> ProgressMark {
        let leader = self.state.leader.load(Ordering::Relaxed);
        let time = if leader == 0 {
            0
        } else {
            tree_cpu_time(leader, &read_processes())
        };
        ProgressMark {
            at: Instant::now(),
            lines: self.state.lines.load(Ordering::Relaxed),
            time,
        }
    }
}

/// The PID, the parent PID and the CPU time of a process. The CPU time is in clock ticks and
/// includes terminated children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcessTimes {
    id: i32,
    parent: i32,
    time: u64,
}

fn read_processes() -> Vec<ProcessTimes> {
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| parse_process(&fs::read_to_string(entry.path().join("stat")).ok()?))
        .collect()
}

/// Parses `/proc/pid/stat` (proc(5)). The command name in parentheses can contain any character.
fn parse_process(stat: &str) -> Option<ProcessTimes> {
    let (id, rest) = stat.split_once(" (")?;
    let fields: Vec<&str> = rest.rsplit_once(')')?.1.split_whitespace().collect();
    // `fields` starts at field 3 in the numbering of proc(5).
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let time = field(14)? + field(15)? + field(16)? + field(17)?;
    Some(ProcessTimes {
        id: id.parse().ok()?,
        parent: fields.get(1)?.parse().ok()?,
        time,
    })
}

fn tree_cpu_time(leader: i32, processes: &[ProcessTimes]) -> u64 {
    let mut children: HashMap<i32, Vec<&ProcessTimes>> = HashMap::new();
    for process in processes {
        children.entry(process.parent).or_default().push(process);
    }

    let mut time = processes
        .iter()
        .find(|p| p.id == leader)
        .map_or(0, |p| p.time);
    let mut next = vec![leader];
    while let Some(parent) = next.pop() {
        for child in children.remove(&parent).into_iter().flatten() {
            time += child.time;
            next.push(child.id);
        }
    }
    time
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_waiting_is_not_progress() {
        let at = Instant::now();
        let start = ProgressMark {
            at,
            lines: 5,
            time: 100,
        };
        let after = |seconds, lines, time| {
            ProgressMark {
                at: at + std::time::Duration::from_secs(seconds),
                lines,
                time,
            }
            .has_advanced_since(&start)
        };
        assert!(
            !after(600, 5, 100) && !after(600, 5, 220),
            "low CPU usage is not progress"
        );
        assert!(!after(600, 5, 0), "a reset CPU counter is not progress");
        assert!(after(600, 6, 100) && after(600, 5, 2000) && after(0, 5, 101));
    }

    #[test]
    fn sums_the_cpu_time_of_a_process_tree() {
        let dpkg = "48 (dpkg (1) x) S 6 6 6 0 -1 4194304 100 0 0 0 7 2 10 1 20 0 1 0 100 0 0 0";
        assert_eq!(
            parse_process(dpkg),
            Some(ProcessTimes {
                id: 48,
                parent: 6,
                time: 20
            })
        );
        assert_eq!(parse_process("48 (dpkg"), None);
        let p = |id, parent, time| ProcessTimes { id, parent, time };
        let all = [
            p(1, 0, 1000),
            p(6, 1, 1),
            p(48, 6, 20),
            p(50, 48, 300),
            p(7, 1, 5),
        ];
        assert_eq!(tree_cpu_time(6, &all), 321);
        assert_eq!(tree_cpu_time(9, &all), 0, "the process has exited");
        // PIDs that were read at different times can form a cycle.
        assert_eq!(tree_cpu_time(6, &[p(6, 7, 1), p(7, 6, 2)]), 4);
    }
}
