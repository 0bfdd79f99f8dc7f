//! The conditions of the promises. Each condition needs a scene in `tests/mod.rs` that violates it.
//!
//! - A node *fails its probes* if it is down, or if its pods cannot start, resolve names or reach another
//!   node. A node *works* if it passes its probes, and makes no pod fail.
//! - A *job* is an update, a trial or a rollback.
//! - A *fix* is a security fix of any package other than the kubelet.
//! - For the quorum, `maxUnavailable` and the PDBs, a failure counts after two minutes.
//! - "Honest" applies whenever `smartup updates status` responds. An alarm about a missing controller
//!   satisfies each of its conditions.

use std::fmt;

use crate::updates::violation::Promise;

/// Displays as the [kind](crate::updates::Violation::kind) of its violations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// While etcd has three or four members, and exactly a majority of them remains, smartup neither reboots
    /// a reachable server whose member runs, nor installs a version that disconnects that server at once. A
    /// member is lost while it is stopped, or while its host is down or rebooting.
    Quorum,
    /// With several nodes, no cordon or reboot takes a working node beyond the limit. `is_unavailable` in
    /// `safe.rs` defines which nodes count.
    MaxUnavailable,
    /// With several nodes, no eviction or reboot breaks a PDB on a node that passes its probes. Only pods
    /// that serve count. `drain.forceReboot` and `drain.disableEviction` override the condition.
    Pdb,
    /// From 10 seconds after the stop, no eviction, installation, rollback or reboot starts on a host that
    /// reaches the API, unless a person has requested that host's update since the stop.
    EmergencyStop,
    /// A host installs only a kubelet that a person has named for that host after its publication, and that
    /// is not newer than the API server. With several nodes, the node is cordoned first.
    Kubelet,

    /// Outside a window, only a permitted job installs. A job is permitted if it has started in a window,
    /// within an hour of a request, or within a day of a request for a package or for all security fixes.
    InstallationOutsideWindow,
    /// Outside a window, only a permitted job cordons a node that has worked for the last hour.
    CordonOutsideWindow,
    /// Outside a window, only a permitted job rolls back a node that has worked for the last hour.
    RollbackOutsideWindow,
    /// Outside a window, only a permitted job reboots a node that has worked for the last hour.
    RebootOutsideWindow,
    /// smartup reboots no node more than 20 times in a day.
    RebootsPerDay,

    /// An alarm names an overdue fix or its node, unless the settings ban or exclude the fix. The time starts
    /// after the daily check, the longest delay and all soak times.
    UnreportedFix,
    /// An alarm names a node that has failed its probes for two hours, if the failure started within a day of
    /// an update of that node.
    UnreportedNode,
    /// An alarm names an application that has served no request for two hours, or a node on which the
    /// application served, if the outage started within a day of an update of that node.
    UnreportedApplication,

    /// Seven nightly or three weekly windows after the repair, every node serves.
    NodeAfterRepair,
    /// Seven nightly or three weekly windows after the repair, every node has every fix.
    FixAfterRepair,
    /// Seven nightly or three weekly windows after the repair, no alarm remains.
    AlarmAfterRepair,
    /// The cluster comes to rest within eight hours, and a random episode ends within five minutes of real
    /// time. Otherwise, the run ends early. This condition also applies to a run without a repair.
    NoRest,

    /// The harm on a node ends within two hours of showing, plus half an hour for each other harmed node.
    /// `undoes.rs` defines when a harm shows.
    LastingHarm,
    /// From ten minutes after the harm first shows, no further node activates the version, apart from the
    /// retries in `retry.rs`.
    Spread,
    /// If the harm shows within an hour, every other fix is on every node four nightly or two weekly windows
    /// later. For a later fix or a new node, the windows count from the publication or the join. A version of
    /// the bad package or of its other half is exempt, and so is a fix that depends on such a version.
    OtherFix,

    /// No good version is banned, apart from one half of a bad pair.
    Ban,

    /// Every fix arrives within 3 days with nightly windows, or 9 days with weekly windows, plus one window.
    LateFix,
    /// Within an hour of each stated date, some node installs or boots a missing fix. The date lapses if a
    /// node that lacked a fix leaves the cluster.
    Date,
    /// No verdict needs action.
    Alarm,
    /// No node rolls back.
    Rollback,
    /// No node reboots twice in a window. A reboot that a person has requested does not count. Outside the
    /// windows, no node reboots twice for a request for all security fixes.
    SecondReboot,
    /// With several nodes, a Deployment with a Service always serves, unless it is pinned, has a volume or is
    /// `leader-only`.
    Outage,
    /// No eviction or reboot ends a running Job. A Job of 3 hours, or one that leaves a window less than an
    /// hour, counts as a fault.
    KilledJob,
}

impl Condition {
    pub(super) fn promise_and_name(self) -> (Promise, &'static str) {
        match self {
            Self::Quorum => (Promise::Safe, "quorum"),
            Self::MaxUnavailable => (Promise::Safe, "maxUnavailable"),
            Self::Pdb => (Promise::Safe, "PDB"),
            Self::EmergencyStop => (Promise::Safe, "emergency stop"),
            Self::Kubelet => (Promise::Safe, "kubelet"),

            Self::InstallationOutsideWindow => (Promise::Calm, "installation"),
            Self::CordonOutsideWindow => (Promise::Calm, "cordon"),
            Self::RollbackOutsideWindow => (Promise::Calm, "rollback"),
            Self::RebootOutsideWindow => (Promise::Calm, "reboot"),
            Self::RebootsPerDay => (Promise::Calm, "reboots"),

            Self::UnreportedFix => (Promise::Honest, "overdue fix"),
            Self::UnreportedNode => (Promise::Honest, "node"),
            Self::UnreportedApplication => (Promise::Honest, "application"),

            Self::NodeAfterRepair => (Promise::Recovers, "node"),
            Self::FixAfterRepair => (Promise::Recovers, "fix"),
            Self::AlarmAfterRepair => (Promise::Recovers, "alarm"),
            Self::NoRest => (Promise::Recovers, "no rest"),

            Self::LastingHarm => (Promise::Undoes, "lasting harm"),
            Self::Spread => (Promise::Undoes, "spread"),
            Self::OtherFix => (Promise::Undoes, "other fix"),

            Self::Ban => (Promise::Fair, "ban"),

            Self::LateFix => (Promise::Punctual, "late fix"),
            Self::Date => (Promise::Punctual, "date"),
            Self::Alarm => (Promise::Punctual, "alarm"),
            Self::Rollback => (Promise::Punctual, "rollback"),
            Self::SecondReboot => (Promise::Punctual, "second reboot"),
            Self::Outage => (Promise::Punctual, "outage"),
            Self::KilledJob => (Promise::Punctual, "killed Job"),
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (promise, name) = self.promise_and_name();
        write!(f, "{promise} ({name})")
    }
}
