//! The names of the invariants, and the memory of their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

use super::calendar::WINDOW_DURATION;
use super::truth::{Build, Versions};
use crate::HostId;

/// A promise of smart updates. Scripts and timelines name an invariant by its number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr, strum::VariantArray,
)]
#[repr(u8)]
pub enum Invariant {
    /// No good version is banned. No update is rolled back because of a pod on another node.
    NoFalseBlame = 1,
    /// A bad version never harms two nodes at once, and harms no node in the end.
    HarmIsContained = 2,
    /// Every good security fix reaches every healthy node in time, unless a wait is required.
    FixesArrive = 3,
    /// smartup breaks no quorum and no PDB, and takes no second pod from a weakened workload.
    DisruptionIsSafe = 4,
    /// No node stays cordoned or on trial without a reported cause.
    NoNodeIsForgotten = 5,
    /// If a fix is held up, the status shows the delay, and a notification was sent.
    DelaysAreReported = 6,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invariant {}", *self as u8)
    }
}

/// An event that violates an invariant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// The description of the event.
    pub text: String,
}

/// The ready pods of a workload before smartup took a pod from `host`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Debt {
    pub host: HostId,
    pub ready: usize,
}

/// The effect of a missing `ConfigMap` of a `DaemonSet` on the last update of a host.
#[derive(Debug, Default)]
pub(super) struct Daemons {
    /// The indexes of the `DaemonSets` whose pod could not start even before the update.
    pub stuck_before: BTreeSet<usize>,
    /// The versions that the host has rolled back from, because a further pod did not start.
    pub suspects: Versions,
}

/// The memory of the checks.
#[derive(Debug, Default)]
pub(super) struct Judge {
    pub violations: BTreeSet<Violation>,
    /// The time of the last notification that reported a missing fix or an unknown status.
    pub notified: Timestamp,
    /// The end of the period in which a sweep injects its fault.
    pub faults_until: Timestamp,
    /// The last time at which the script allowed a controller to run.
    pub last_controller: Timestamp,
    /// The hosts that have had a problem of their own since their update started.
    pub troubled: BTreeSet<HostId>,
    /// The workloads that have not recovered from smartup's last eviction, by index.
    pub debts: BTreeMap<usize, Debt>,
    /// The last time at which each host was out.
    pub last_out: BTreeMap<HostId, Timestamp>,
    /// The builds up to this time can be part of a search that has only one trial per window.
    pub slow_search: Timestamp,
    pub daemons: BTreeMap<HostId, Daemons>,
    pub window: Option<Window>,
}

/// The reasons for a wait that have applied during a window.
#[derive(Debug)]
pub(super) struct Window {
    pub opened: Timestamp,
    /// True if a bad build was installed, so that the search for that build can use up the window.
    pub has_search: bool,
    /// True if any host has installed a package.
    pub has_installation: bool,
    /// The times at which each host could not be updated at all, in ascending order.
    pub stopped: BTreeMap<HostId, Vec<Timestamp>>,
    /// The hosts whose drain would have hurt a workload.
    pub undrainable: BTreeSet<HostId>,
    /// The names and the versions of the builds that were suspect because of a `DaemonSet`.
    pub suspects: BTreeSet<(String, u32)>,
}

impl Window {
    /// Returns true if the window had a period of this length in which `host` did not have to wait.
    pub fn had_time(&self, host: HostId, length: Duration) -> bool {
        let mut times = vec![self.opened];
        times.extend(self.stopped.get(&host).into_iter().flatten());
        times.push(self.opened + WINDOW_DURATION);
        times.windows(2).any(|gap| gap[0] + length <= gap[1])
    }

    /// Returns true if a suspect version has held `fix` or its dependency. A suspect version also
    /// holds the older versions of its package.
    pub fn withholds(&self, fix: &Build) -> bool {
        self.suspects.iter().any(|(name, suspect)| {
            let holds = |other: &str, version: u32| name == other && version <= *suspect;
            let mut needs = fix.needs.iter();
            holds(&fix.name, fix.version) || needs.any(|(other, version)| holds(other, *version))
        })
    }
}
