//! The decision on whether a node may install an update.

use jiff::Timestamp;

/// Whether the next update of a node installs a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice {
    Omitted,
    Due,
    /// Replacements have delayed the update for so long that the build no longer waits for nodes
    /// whose maintenance window is closed.
    Overdue,
}

/// Permission to install a package or live patch. The variants are ordered from the most relevant
/// to the least relevant for the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Permission {
    Yes,
    /// The update failed on a node, and is neither released nor banned yet.
    Suspect,
    NotApproved,
    /// The host needs a reboot, but might not boot again.
    RebootBlocked,
    /// A canary has installed the update, but has not rebooted yet.
    CanaryMustReboot,
    /// The only nodes with the update have gone down during their watch.
    CanaryIsDown,
    /// The update needs a drain or a reboot, and those are paused. A request does not pass.
    DrainPaused,
    /// The update needs a drain, which a `PodDisruptionBudget` or an unrecovered workload blocks.
    /// Contains the time of the next attempt, or `None` if the node waits for the recovery.
    DrainPostponed(Option<Timestamp>),
    /// Earlier groups have the update, but their soak time has not elapsed. Contains the end of the
    /// soak time.
    Soaking(Timestamp),
    /// The update must wait, because earlier node groups or upstream clusters have not installed
    /// the update yet.
    WaitingForUpstream,
    /// The update is still within the delay of the node's stage. Contains the time when the update
    /// becomes due.
    TooNew(Timestamp),
    Banned,
    /// The operator does not install the update, because the host's own updater is responsible for
    /// the update.
    HostManaged,
    /// The package belongs to the tool that upgrades Kubernetes, and no person has named it.
    ClusterManaged,
    /// The node first installs a fix that an administrator has requested.
    AfterRequestedFix,
}

impl Permission {
    /// Returns false if the operator never installs the update.
    pub(crate) fn is_wanted(self) -> bool {
        self != Self::Banned && !self.is_left_to_others()
    }

    /// Returns true if another tool installs the update.
    pub(crate) fn is_left_to_others(self) -> bool {
        matches!(self, Self::HostManaged | Self::ClusterManaged)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Decision {
    /// Permission to install the build together with its dependencies.
    pub(crate) permission: Permission,
    /// The next update installs at most one build of a package.
    pub(crate) choice: Choice,
}
