//! States and reasons that appear in a status, each with a description.

use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::names::{INSTANCE, NAMESPACE};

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
            /// The values that this version knows.
            pub const ALL: &'static [Self] = &[$(Self::$word,)+];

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
    /// Machine-readable reason for the update state of a node, or for a failed update. Causes with
    /// the same remedy share a reason, and a message has the details.
    Reason {
        /// A label or a setting suspends updates.
        ManuallySuspended,
        /// A setting or a stage label is invalid.
        InvalidSpec,
        /// The operator cannot read its stored state.
        UnreadableState,
        /// The CRDs do not match the operator.
        OutdatedCrds,
        /// The update waits for the next maintenance window.
        WindowClosed,
        /// The update is still within its delay.
        WaitingForStageDelay,
        /// Other nodes, node groups or clusters must complete the update first.
        WaitingForCanary,
        /// The node is downloading its updates, or is queued behind other nodes.
        Queued,
        /// An update is in progress.
        Updating,
        /// An update has not left its phase for hours.
        Stalled,
        /// The update is waiting for approval.
        NotApproved,
        /// The update is banned or excluded.
        Banned,
        /// The update failed on a node, and is withheld until it is released or banned.
        Suspect,
        /// A security fix is overdue.
        Overdue,
        /// The operator does not manage the update.
        HostManaged,
        /// The update agent has not reported a recent check for updates.
        NotReported,
        /// The check for updates failed, or is incomplete.
        CheckFailed,
        /// The index of the security repository is outdated.
        OutdatedIndex,
        /// Something on the host blocks a package.
        BlockedOnHost,
        /// The host might not boot again, so it must not reboot.
        RebootBlocked,
        /// The host still requires a reboot after two reboots.
        RebootStillRequired,
        /// The node is not ready.
        NodeNotReady,
        /// The node has not recovered from its update.
        Broken,
        /// Unavailable nodes, etcd or alerts make an update unsafe.
        ClusterUnhealthy,
        /// A pod, a hook, a lock or another operation has deferred the update.
        Deferred,
        /// The health checks cannot run, so no update can be verified.
        Unverifiable,
        /// A pod cannot be evicted without harm to its workload.
        PodDisruptionBudget,
        /// The node cannot be drained.
        DrainFailed,
        /// Drains and reboots are paused, but the updates that need no drain continue.
        DrainsPaused,
        /// The download of the updates failed.
        DownloadFailed,
        /// Another process was using the package manager.
        PackageManagerLocked,
        /// The installation failed because of the host, for example because a disk is full.
        HostProblem,
        /// The installation failed.
        InstallFailed,
        /// The host crashed or the installer stopped responding during the installation.
        Crashed,
        /// The host did not reboot, did not return in time, or did not boot the new kernel.
        RebootFailed,
        /// The node failed its health checks after the update.
        HealthCheckFailed,
        /// A workload or the node has been degraded since soon after an update.
        Degraded,
        /// The host or an administrator rolled the update back.
        RolledBack,
        /// A requested command or rollback, or the Job of an upgrade Plan, failed.
        CommandFailed,
    }
}

impl Reason {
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

    /// Returns the instructions that remove this reason on `node`, as complete sentences.
    pub fn remedy(&self, node: &str) -> String {
        let then_run =
            |repair: &str| format!("{repair}, then update now with `smartup updates run {node}`.");
        match self {
            Self::ManuallySuspended => format!("Run `smartup updates resume {node}`."),
            Self::InvalidSpec => {
                format!("Run `kubectl -n {NAMESPACE} edit updatemanager {INSTANCE}`.")
            }
            Self::UnreadableState => {
                "Install the version of the operator that has written the state.".into()
            }
            Self::OutdatedCrds => "With Helm, run `helm show crds CHART | kubectl apply --server-side \
                --force-conflicts -f -` for the installed chart. Otherwise, run `smartup enable-updates`."
                .into(),
            Self::WindowClosed => "To update now, run `smartup updates run --all`.".into(),
            Self::WaitingForStageDelay => {
                "To install a package now, run `smartup updates run --all --package NAME`.".into()
            }
            Self::WaitingForCanary | Self::Queued | Self::Updating => {
                "To follow the progress, run `smartup updates status --watch`.".into()
            }
            Self::Stalled => format!(
                "Run `journalctl -u smartup-update` on {node}, and end the process that does not finish."
            ),
            Self::NotApproved => {
                "Run `smartup updates plan`, then `smartup updates approve PLAN`.".into()
            }
            Self::Banned => "Newer versions of a banned package are installed as usual.".into(),
            Self::Suspect => "Trials find the bad package, and release the other packages.".into(),
            Self::Overdue => "Run `smartup updates report` to see why each fix is missing.".into(),
            Self::HostManaged => "Install the update with the host's package manager.".into(),
            Self::NotReported => format!(
                "Check the update agent on {node} with `kubectl -n {NAMESPACE} get pods -o wide`."
            ),
            Self::CheckFailed => format!(
                "Repair the packages or repositories of {node}, then run `smartup updates check`."
            ),
            Self::OutdatedIndex => format!(
                "Synchronize the mirror of {node}, then run `smartup updates check`. If the age is \
                 intended, create the file /etc/smartup/repositories-provide-fixes on the host."
            ),
            Self::BlockedOnHost => {
                format!("Remove the cause on {node}, then run `smartup updates check`.")
            }
            Self::RebootStillRequired => format!(
                "Remove the cause of the request on {node}, then run `smartup updates check`. To reboot once \
                 more, run `smartup reboot {node}`."
            ),
            Self::NodeNotReady => format!(
                "Start or repair {node}. If the host is gone for good, remove it from the cluster with \
                 `smartup remove {node}`."
            ),
            Self::Broken => format!(
                "Repair {node}. For the details of the update, run `smartup updates history {node}`."
            ),
            Self::ClusterUnhealthy => then_run("Repair the cause, which `smartup doctor` may show"),
            Self::DrainsPaused => "To see the cause, run `smartup updates status`.".into(),
            Self::RebootBlocked | Self::HostProblem => then_run("Repair the host"),
            Self::Deferred
            | Self::Unverifiable
            | Self::PodDisruptionBudget
            | Self::DrainFailed
            | Self::DownloadFailed
            | Self::PackageManagerLocked => then_run("Remove the cause"),
            Self::InstallFailed
            | Self::Crashed
            | Self::RebootFailed
            | Self::HealthCheckFailed
            | Self::RolledBack
            | Self::CommandFailed
            | Self::Degraded
            | Self::Other(_) => format!("For details, run `smartup updates history {node}`."),
        }
    }

    /// Returns true if a node can still install the updates that need no drain after this failure.
    pub fn blocks_only_drains(&self) -> bool {
        matches!(self, Self::PodDisruptionBudget | Self::DrainFailed)
    }

    /// Returns true if an update with this failure was aborted because it is no longer permitted.
    pub fn is_withdrawal(&self) -> bool {
        matches!(
            self,
            Self::ManuallySuspended
                | Self::InvalidSpec
                | Self::WaitingForStageDelay
                | Self::WaitingForCanary
                | Self::NotApproved
                | Self::Banned
                | Self::Suspect
                | Self::HostManaged
                | Self::DrainsPaused
        )
    }

    /// Returns true if the update itself failed, and false if the update was only deferred.
    pub fn is_failure(&self) -> bool {
        matches!(
            self,
            Self::DownloadFailed | Self::BlockedOnHost | Self::CommandFailed | Self::HostProblem
        ) || self.is_harmful()
    }

    /// Returns true if this reason, after the start of an installation, has only prevented the reboot.
    pub fn leaves_update_installed(&self) -> bool {
        match self {
            Self::RebootFailed => true,
            Self::PackageManagerLocked => false,
            _ => !self.is_failure(),
        }
    }

    /// Returns true if the update harmed the node.
    pub fn is_harmful(&self) -> bool {
        matches!(
            self,
            Self::InstallFailed
                | Self::Crashed
                | Self::RebootFailed
                | Self::HealthCheckFailed
                | Self::RolledBack
        )
    }
}
