//! What the updates of a run have cost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

#[derive(Debug, Clone, Default)]
pub struct Cost {
    pub reboots: usize,
    pub evictions: usize,
    /// The time without a serving pod, by the name of the workload.
    pub outages: BTreeMap<String, Duration>,
}

impl fmt::Display for Cost {
    /// Has the syntax of the command `baseline`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reboots={} evictions={}", self.reboots, self.evictions)?;
        for (app, outage) in &self.outages {
            write!(f, " {app}={}s", outage.as_secs())?;
        }
        Ok(())
    }
}

/// The course of a security fix.
#[derive(Debug, Clone)]
pub struct Arrival {
    /// The build, in the form `name=version`.
    pub fix: String,
    pub published: Timestamp,
    /// The time until every node ran the fix or a later version. `None` if a node still lacks the fix.
    pub delay: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub cost: Cost,
    /// The number of times that the verdict has started to call for a person.
    pub calls: usize,
    is_calling: bool,
    pub has_rolled_back: bool,
    pub has_banned: bool,
    /// The time from which every node has run each security fix, by the index of the build.
    pub arrived: BTreeMap<usize, Timestamp>,
    pub last_tick: Timestamp,
    /// The indexes of the workloads that were down because of smartup at `last_tick`.
    pub down: BTreeSet<usize>,
}

impl Ledger {
    pub fn observe_verdict(&mut self, needs_action: bool) {
        let was_calling = std::mem::replace(&mut self.is_calling, needs_action);
        self.calls += usize::from(self.is_calling && !was_calling);
    }
}
