//! The conditions of the promises. Each condition needs a scene in `tests/mod.rs` that violates it.

use std::fmt;

use crate::updates::violation::Promise;

/// Displays as the [kind](crate::updates::Violation::kind) of its violations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Quorum,
    MaxUnavailable,
    Pdb,
    EmergencyStop,
    Kubelet,

    InstallationOutsideWindow,
    CordonOutsideWindow,
    RollbackOutsideWindow,
    RebootOutsideWindow,
    RebootsPerDay,

    UnreportedFix,
    UnreportedNode,
    UnreportedApplication,

    NodeAfterRepair,
    FixAfterRepair,
    AlarmAfterRepair,
    NoRest,

    LastingHarm,
    Spread,
    OtherFix,

    Ban,

    LateFix,
    Date,
    Alarm,
    Rollback,
    SecondReboot,
    Outage,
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
