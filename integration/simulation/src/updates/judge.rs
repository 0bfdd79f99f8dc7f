//! The names of the invariants, and the memory of their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

use super::claim::Forecast;
use crate::HostId;

/// A promise of smart updates. Scripts and timelines name an invariant by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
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
    /// A good update needs no more reboots and outage than its baseline, and 1.2 times the evictions.
    GoodUpdatesStayCheap = 7,
    /// A fix that has missed two windows and 7 days needs action, unless the fix is acknowledged.
    OverdueFixesNeedAction = 8,
    /// No trial takes an application down that has had 30 minutes of outage in the window.
    OutagesAreLimited = 9,
    /// Outside a window, smartup only finishes a job, and drains and rolls back an unfit node.
    WindowsAreRespected = 10,
    /// No automatic action repeats without a limit.
    CyclesEnd = 11,
    /// "No action is needed" and each promised date come true, unless something new happens.
    GoodNewsIsTrue = 12,
    /// "Action is needed" has a cause that a person can act on.
    AlarmsHaveACause = 13,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invariant {}", *self as u8)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    pub invariant: Invariant,
    /// The kind of the event, without names and times. A shrunk script keeps the class.
    pub class: &'static str,
    pub text: String,
}

impl Violation {
    /// Returns the invariant with the class, for example `invariant 11 (evictions)`.
    pub fn kind(&self) -> String {
        format!("{} ({})", self.invariant, self.class)
    }
}

/// The ready pods of a workload before smartup took a pod from `host`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Debt {
    pub host: HostId,
    pub ready: usize,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Cost {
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

/// The actions on a host since its packages last changed, and since the last window opened.
#[derive(Debug, Default)]
pub(super) struct Repetitions {
    /// The reboots by the running kernel. A trial of a kernel can keep its packages installed.
    pub reboots: BTreeMap<u32, usize>,
    /// The evictions by the index of the workload.
    pub evictions: BTreeMap<usize, usize>,
}

/// The memory of the limits on disruption. Workloads and builds appear as their indexes.
#[derive(Debug, Default)]
pub(super) struct Limits {
    pub cost: Cost,
    pub last_tick: Timestamp,
    /// The workloads that were down because of smartup at `last_tick`.
    pub down: BTreeSet<usize>,
    /// The outage of each workload since the last window opened.
    pub outages: BTreeMap<usize, Duration>,
    /// The hosts whose current job has started in a window.
    pub jobs: BTreeSet<HostId>,
    /// The trials in progress, each with the workloads that the trial must not take down.
    pub trials: BTreeMap<HostId, BTreeSet<usize>>,
    pub repetitions: BTreeMap<HostId, Repetitions>,
    /// The number of installations of each build on each host.
    pub installations: BTreeMap<(usize, HostId), usize>,
}

/// A forecast, with each fix and host to which the forecast can refer.
#[derive(Debug)]
pub(super) struct Promise {
    pub forecast: Forecast,
    pub missing: BTreeSet<(usize, HostId)>,
}

/// A fact that smartup cannot know in advance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Surprise {
    /// The build with this index acts. The flag is true if the harm is visible.
    Harm(HostId, usize, bool),
    /// The host's own fault acts. The flag is true during an update, which can reveal the fault.
    HostFault(HostId, bool),
    /// The pod with this name fails for a reason other than an update.
    FailingPod(HostId, String),
}

/// The statements of smartup that the future can refute.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The time from which smartup can know everything that has happened in the cluster.
    pub informed_at: Timestamp,
    /// The time from which all hosts know the last publication.
    pub listed_at: Timestamp,
    /// The time of the last command that can have removed the cause of an alarm.
    pub last_command: Timestamp,
    pub surprises: BTreeSet<Surprise>,
    pub promises: Vec<Promise>,
    /// The time of the last "No action is needed", unless something new has happened since.
    pub all_clear: Option<Timestamp>,
    /// The time of the first notification of the current alarm.
    pub alarm: Option<Timestamp>,
    /// True if invariant 8 or 12 has required that alarm, even if smartup can end it in a later window.
    pub is_alarm_required: bool,
    pub is_alarm_for_workload: bool,
}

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
    /// The workloads that were ready on each host at the start of its update, until a trial follows.
    pub witnesses: BTreeMap<HostId, BTreeSet<usize>>,
    /// The builds that each host has installed in its last update.
    pub attempted: BTreeMap<HostId, BTreeSet<usize>>,
    /// Each build that was rolled back, with the host.
    pub rolled_back: BTreeSet<(usize, HostId)>,
    /// The banned build for which each host is rolling back an update.
    pub recalls: BTreeMap<HostId, usize>,
    /// Each build that was rolled back while a `DaemonSet` failed on the host for its own reasons.
    pub daemon_rollbacks: BTreeSet<(usize, HostId)>,
    /// The number of times that a host has rolled back each build without an order of the controller.
    pub guard_rollbacks: BTreeMap<usize, usize>,
    /// The start of each visible harm, by the build and the host.
    pub harm: BTreeMap<(usize, HostId), Timestamp>,
    /// The harm that has shown during a rollout or a watch. smartup only has to report any other harm.
    pub watched_harm: BTreeSet<(usize, HostId)>,
    /// The last time at which each host had an update in progress.
    pub last_update: BTreeMap<HostId, Timestamp>,
    /// The number of updates of each host that a power cut has interrupted.
    pub interruptions: BTreeMap<HostId, usize>,
    /// The last crash or power cut of each host outside a job.
    pub last_crash: BTreeMap<HostId, Timestamp>,
    /// The last such crash that has started a watch again.
    pub first_crash: BTreeMap<HostId, Timestamp>,
    /// The time of a second crash during a watch, until the next job of the host has ended.
    pub second_crash: BTreeMap<HostId, Timestamp>,
    /// The builds that have ever caused visible harm.
    pub harmful_builds: BTreeSet<usize>,
    /// The bad builds whose search has had its window.
    pub searched: BTreeSet<usize>,
    /// True if a recovery of Ceph has been slow enough to make a drain time out.
    pub has_slow_ceph: bool,
    pub limits: Limits,
    pub claims: Claims,
    pub window: Option<Window>,
}

/// The reasons for a wait that have applied during a window.
#[derive(Debug)]
pub(super) struct Window {
    pub opened: Timestamp,
    pub closes: Timestamp,
    /// True if the search for a bad build may use up the window.
    pub has_search: bool,
    /// The times at which each host could not be updated at all, in ascending order.
    pub stopped: BTreeMap<HostId, Vec<Timestamp>>,
    /// The hosts whose drain would have hurt a workload.
    pub undrainable: BTreeSet<HostId>,
    /// The builds that must stay suspect, because a host has failed with and without those builds.
    pub withheld: BTreeSet<usize>,
}

impl Window {
    /// Returns true if the window had a period of this length in which `host` did not have to wait.
    pub fn had_time(&self, host: HostId, length: Duration) -> bool {
        let mut times = vec![self.opened];
        times.extend(self.stopped.get(&host).into_iter().flatten());
        times.push(self.closes);
        times.windows(2).any(|gap| gap[0] + length <= gap[1])
    }
}
