//! States and reasons that appear in a status, each with a description.

use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Defines a string enum for status values. An unknown value, such as a value from a later
/// version, is preserved unchanged.
macro_rules! words {
    ($(#[$doc:meta])* $t:ident { $($(#[doc = $description:literal])+ $word:ident,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub enum $t {
            $($(#[doc = $description])+ $word,)+
            /// An unknown value from a later version.
            Other(String),
        }

        impl $t {
            /// CRD description that lists every value with its meaning.
            pub(super) const DESCRIPTION: &'static str = concat!(
                "One of the following values.",
                $(" `", stringify!($word), "`:", $($description,)+)+
            );

            /// Returns the string that represents this value in a status.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$word => stringify!($word),)+
                    Self::Other(word) => word,
                }
            }

            /// Returns a human-readable description of this value.
            pub fn meaning(&self) -> &str {
                match self {
                    $(Self::$word => concat!($($description),+).trim_ascii_start().trim_end_matches('.'),)+
                    Self::Other(word) => word,
                }
            }
        }

        impl From<String> for $t {
            fn from(word: String) -> Self {
                match word.as_str() {
                    $(stringify!($word) => Self::$word,)+
                    _ => Self::Other(word),
                }
            }
        }

        impl From<$t> for String {
            fn from(word: $t) -> Self {
                word.as_str().to_owned()
            }
        }

        impl fmt::Display for $t {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl JsonSchema for $t {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($t).into()
            }
            fn inline_schema() -> bool {
                true
            }
            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "description": Self::DESCRIPTION })
            }
        }
    };
}

words! {
    /// Update state of the packages or live patches of a node.
    State {
        /// A recent and complete check found no missing update.
        UpToDate,
        /// Updates are suspended on the node.
        Suspended,
        /// Updates are waiting or in progress.
        Pending,
        /// An update is not installed until the cause in `reason` is removed.
        Blocked,
        /// The update status of the node is unknown.
        Unknown,
    }
}

words! {
    /// Machine-readable reason for the update state of a node, or for a failed update.
    Reason {
        /// The node has the label maintenance.virtuozzo.io/suspend.
        ManuallySuspended,
        /// Updates are suspended for the cluster.
        ClusterSuspended,
        /// Updates are suspended on storage nodes.
        StorageNode,
        /// The node's stage label is not fast, slow, stable or auto.
        InvalidStage,
        /// The spec is invalid.
        InvalidSpec,
        /// No maintenance window is open.
        WindowClosed,
        /// The update agent has not reported yet.
        NotReported,
        /// The update agent has not reported for more than 25 hours.
        AgentNotReporting,
        /// The check for updates failed.
        CheckFailed,
        /// The last successful check for updates is more than 25 hours old.
        CheckOutdated,
        /// A package repository is unreachable or unusable.
        RepositoryUnreachable,
        /// The host has no supported tool for this kind of update.
        NotSupported,
        /// The package manager holds or locks the package.
        PackageHeld,
        /// A pin, a priority or the vendor selects another version.
        PackagePinned,
        /// The package manager or the host's update policy excludes the package.
        PackageExcluded,
        /// The update comes from a repository that is not selected.
        RepositoryNotSelected,
        /// The update requires a removal, or a package that cannot be installed.
        KeptBack,
        /// The update is installed, but the old version is still running.
        NotRunning,
        /// The update is available, but is not installed.
        NotInstalled,
        /// The host's own updater is responsible for the update.
        HostManaged,
        /// An update is in progress.
        Updating,
        /// The node has not recovered from its update.
        Broken,
        /// The available updates are still within the stage delay or the security delay.
        WaitingForStageDelay,
        /// The update is banned or excluded.
        Banned,
        /// The update is waiting for approval.
        NotApproved,
        /// The node is not ready.
        NodeNotReady,
        /// The update is not expected to finish before the maintenance window closes.
        WindowTooShort,
        /// The last update failed and will be retried.
        RetryLater,
        /// The host still requires a reboot after a recent reboot, so the next reboot is deferred.
        RebootStillRequired,
        /// The host must not reboot because it might not boot again, for example because its new
        /// kernel has no initrd.
        RebootBlocked,
        /// A systemd inhibitor lock on the host defers the reboot.
        RebootInhibited,
        /// The update failed on a node, and is withheld until it is released or banned.
        Suspect,
        /// Another node must complete the update first.
        WaitingForCanary,
        /// The nodes of an earlier stage must complete the update first.
        WaitingForEarlierStage,
        /// An earlier node group or upstream cluster is unhealthy.
        UpstreamUnhealthy,
        /// An earlier node group or upstream cluster has not finished installing or soaking the
        /// update.
        WaitingForUpstream,
        /// Blocking alerts are firing, or Prometheus is unreachable.
        AlertsFiring,
        /// Too many nodes are unavailable.
        TooManyUnavailable,
        /// Another node in the same failure domain is updating or not ready.
        TopologyBusy,
        /// The node is downloading its updates, or is waiting to download them.
        Downloading,
        /// The node is queued behind other nodes.
        Queued,
        /// Updating the server would cause etcd to lose quorum.
        QuorumAtRisk,
        /// The health of the etcd members is unknown.
        QuorumUnknown,
        /// Another cluster operation, such as an upgrade, is in progress.
        OperationInProgress,
        /// The server holds the VIP and is updated after the other servers.
        HoldsVirtualIP,
        /// A pod disruption budget or an unrecovered workload blocks the drain.
        PodDisruptionBudget,
        /// A pod on the node blocks updates.
        BlockingPod,
        /// The pre-update checks timed out.
        PrecheckTimedOut,
        /// The update was aborted because the spec changed.
        SpecChanged,
        /// All due updates were skipped because they depend on updates that are not due, or because
        /// the host rejected them.
        UpdatesSkipped,
        /// The download of the updates failed.
        DownloadFailed,
        /// The VIP did not move to another server, or a pre-drain hook failed.
        PreDrainFailed,
        /// The node could not be drained.
        DrainFailed,
        /// The installation failed.
        InstallFailed,
        /// The installation failed because of the host, for example because a disk is full.
        HostProblem,
        /// The installation was deferred because another process was using the package manager.
        PackageManagerLocked,
        /// The host rebooted or the installer was killed during the installation.
        Crashed,
        /// The installation stopped making progress.
        Hung,
        /// The Job of an upgrade Plan failed.
        PlanFailed,
        /// The requested command failed.
        CommandFailed,
        /// The host did not reboot, did not return in time, or did not boot the new kernel.
        RebootFailed,
        /// The node failed its health checks after the update.
        HealthCheckFailed,
        /// The host or an administrator rolled the update back.
        RolledBack,
        /// The requested rollback failed.
        RollbackFailed,
    }
}

impl Reason {
    /// Returns true if the reason concerns one package, so that other updates continue.
    pub fn blocks_one_package(&self) -> bool {
        matches!(
            self,
            Self::Banned
                | Self::PackageHeld
                | Self::PackagePinned
                | Self::PackageExcluded
                | Self::RepositoryNotSelected
                | Self::KeptBack
                | Self::NotRunning
        )
    }

    /// Returns the meaning in a form that can continue a sentence.
    pub fn clause(&self) -> String {
        let mut meaning = self.meaning().to_owned();
        if let Some(first) = meaning.get_mut(..1)
            && !matches!(self, Self::Other(_))
        {
            first.make_ascii_lowercase();
        }
        meaning
    }
}

impl Reason {
    /// Returns true if a node can still install the updates that need no drain after this failure.
    pub fn blocks_only_drains(&self) -> bool {
        matches!(self, Self::PodDisruptionBudget | Self::DrainFailed)
    }
}
