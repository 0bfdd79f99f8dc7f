//! The fault injector, which sees every query and every change of a run.

use std::collections::HashMap;
use std::{fmt, io};

use tokio_util::sync::CancellationToken;

use crate::{HostId, NAMES, WORKSTATION, World};

const UNIX_TIME_DIGITS: usize = 10;

/// The interface through which smartup makes a query or a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Layer {
    /// The file system, including /proc and /sys.
    File,
    Command,
    /// A system call that is not a file access.
    Os,
    Systemd,
    Etcd,
    Api,
    Http,
    Transport,
}

/// A query or a change within a run.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Position {
    pub(crate) host: HostId,
    pub(crate) layer: Layer,
    pub(crate) operation: String,
    /// Counts from 1. All polls of a wait have the same number.
    pub(crate) occurrence: u32,
    pub(crate) is_change: bool,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            layer,
            operation,
            occurrence,
            ..
        } = self;
        write!(
            f,
            "{} {layer:?} {operation} #{occurrence}",
            NAMES.get(self.host).unwrap_or(&"workstation")
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Effect {
    /// The operation fails once.
    Fail,
    /// The operation fails for the rest of the run, so that no retry hides the fault.
    KeepFailing,
    /// smartup is killed on all hosts before the operation.
    Interrupt,
}

/// Selects the operations that a fault affects.
pub(crate) enum Trigger {
    At(Position),
    Prefix(HostId, Layer, String),
}

impl Trigger {
    fn matches(&self, now: &Position) -> bool {
        match self {
            Self::At(at) => {
                (at.host, at.layer) == (now.host, now.layer)
                    && at.operation == now.operation
                    && at.occurrence <= now.occurrence
            }
            Self::Prefix(host, layer, prefix) => {
                (*host, *layer) == (now.host, now.layer) && now.operation.starts_with(prefix)
            }
        }
    }
}

/// The most recent occurrence of an operation.
#[derive(Default)]
struct Seen {
    occurrence: u32,
    progress: u32,
    second: u64,
}

/// The faults and the record of a single run.
#[derive(Default)]
pub(crate) struct Injector {
    pub(crate) armed: Vec<(Effect, Trigger)>,
    pub(crate) fired: bool,
    pub(crate) interrupted: CancellationToken,
    /// The distinct positions that succeeded, in order.
    pub(crate) passed: Vec<Position>,
    /// The simulated seconds since the start of the run.
    pub(crate) second: u64,
    pub(crate) traces: bool,
    /// True if all operations pass without a record.
    is_off: bool,
    seen: HashMap<(HostId, Layer, String), Seen>,
    /// The number of distinct changes and jobs on each host.
    progress: [u32; WORKSTATION + 1],
}

impl Injector {
    fn pass(
        &mut self,
        host: HostId,
        layer: Layer,
        operation: &dyn fmt::Display,
        is_change: bool,
    ) -> io::Result<()> {
        if self.is_off {
            return Ok(());
        }

        // A killed process runs no destructors, so the destructors of the run must have no effect.
        if self.interrupted.is_cancelled() {
            return Err(io::Error::other("the run was interrupted"));
        }

        let stable = without_varying_parts(&operation.to_string());
        let operation = stable.as_str();

        // A poll repeats an operation after a delay, without any progress on the host in between.
        let seen = self
            .seen
            .entry((host, layer, operation.to_owned()))
            .or_default();
        let is_poll = seen.occurrence > 0
            && seen.progress == self.progress[host]
            && seen.second < self.second;
        if !is_poll {
            let renews_lease = operation.contains("/leases/");
            self.progress[host] +=
                u32::from((is_change && !renews_lease) || layer == Layer::Transport);
            *seen = Seen {
                occurrence: seen.occurrence + 1,
                progress: self.progress[host],
                second: self.second,
            };
        }
        let position = Position {
            host,
            layer,
            operation: operation.to_owned(),
            occurrence: seen.occurrence,
            is_change,
        };

        let fault = self
            .armed
            .iter()
            .position(|(_, trigger)| trigger.matches(&position));
        if self.traces && !is_poll {
            let kind = if is_change { "change" } else { "query" };
            let mark = if fault.is_some() { " <- FAULT" } else { "" };
            println!("{:4}s {kind} {position}{mark}", self.second);
        }
        let Some(fault) = fault else {
            self.passed.extend((!is_poll).then_some(position));
            return Ok(());
        };

        self.fired = true;
        match self.armed[fault].0 {
            Effect::Fail => drop(self.armed.remove(fault)),
            Effect::KeepFailing => {}
            Effect::Interrupt => self.interrupted.cancel(),
        }
        Err(io::Error::other("injected fault"))
    }
}

/// Replaces the Unix times and the random directory name in an operation. A position then has the
/// same name in every process, which keeps the sample fixed.
fn without_varying_parts(operation: &str) -> String {
    let mut text = operation.to_owned();
    for (hyphen, _) in operation.rmatch_indices('-') {
        let (before, after) = operation.split_at(hyphen + 1);
        let length = if before.ends_with("/run/smartup-keepalived-") {
            after.find('/').unwrap_or(after.len())
        } else if after.bytes().take_while(u8::is_ascii_digit).count() == UNIX_TIME_DIGITS {
            UNIX_TIME_DIGITS
        } else {
            continue;
        };
        text.replace_range(before.len()..before.len() + length, "*");
    }
    text
}

impl World {
    /// Announces a query that `host` is about to make. Fails if a fault is injected there.
    /// `operation` must be the same text in every run.
    pub fn query(
        &self,
        host: HostId,
        layer: Layer,
        operation: impl fmt::Display,
    ) -> io::Result<()> {
        self.faults
            .lock()
            .unwrap()
            .pass(host, layer, &operation, false)
    }

    /// Announces a change that `host` is about to make. Fails if a fault is injected there.
    /// `operation` must be the same text in every run.
    pub fn change(
        &self,
        host: HostId,
        layer: Layer,
        operation: impl fmt::Display,
    ) -> io::Result<()> {
        self.faults
            .lock()
            .unwrap()
            .pass(host, layer, &operation, true)
    }

    /// Fails all operations of `host` that start with `prefix` during the next run.
    pub fn fail(&self, host: HostId, layer: Layer, prefix: &str) {
        self.arm(
            Effect::KeepFailing,
            Trigger::Prefix(host, layer, prefix.into()),
        );
    }

    /// Kills the next run before the first operation of `host` that starts with `prefix`.
    pub fn interrupt_at(&self, host: HostId, layer: Layer, prefix: &str) {
        self.arm(
            Effect::Interrupt,
            Trigger::Prefix(host, layer, prefix.into()),
        );
    }

    /// Returns the record so far, and removes all faults. Starts a new record if `records` is true.
    pub(crate) fn take_record(&self, records: bool) -> Injector {
        let next = Injector {
            is_off: !records,
            ..Injector::default()
        };
        std::mem::replace(&mut self.faults.lock().unwrap(), next)
    }

    /// Returns true if a fault has interrupted smartup. New processes then work again.
    pub(crate) fn take_interruption(&self) -> bool {
        let mut injector = self.faults.lock().unwrap();
        let is_interrupted = injector.interrupted.is_cancelled();
        if is_interrupted {
            injector.interrupted = CancellationToken::new();
            injector.armed.clear();
        }
        is_interrupted
    }

    pub(crate) fn arm(&self, effect: Effect, trigger: Trigger) {
        self.faults.lock().unwrap().armed.push((effect, trigger));
    }
}

/// Returns true if the environment requests a trace of all runs.
pub(crate) fn is_tracing() -> bool {
    ["SIM_TRACE", "SIM_FAULT"]
        .iter()
        .any(|name| std::env::var_os(name).is_some())
}
