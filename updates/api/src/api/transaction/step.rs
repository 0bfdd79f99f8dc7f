//! The steps of a transaction. An update, a rollback and a trial consist of the same steps.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::TransactionId;
use crate::values::string_enum::choice;

choice! {
    /// Kind of a [`Step`]. Only the controller advances a transaction.
    ///
    /// The step is stored in the API server and therefore survives any restart. After a restart,
    /// the update agent repeats the work of the step, which is idempotent. The exception is
    /// `Installing`, for which the update agent records the intent on the host's disk in advance.
    Phase, "phase", "Kind of step." {
        /// The controller checks whether pods, `PodDisruptionBudgets`, alerts and etcd quorum allow
        /// the update to start, for at most 5 minutes.
        #[default]
        Checking = "Checking",
        /// The update agent downloads any missing package, or the `prepare` Job of an upgrade Plan
        /// runs, for at most `timeouts.download`.
        Downloading = "Downloading",
        /// The update agent moves the VIP to another server, for at most `timeouts.preDrain`.
        ReleasingVip = "ReleasingVip",
        /// The pre-drain hooks run, for at most `timeouts.preDrain`.
        PreparingDrain = "PreparingDrain",
        /// The controller cordons and drains the node. See [`DrainMode`].
        Draining = "Draining",
        /// The update agent installs the updates or runs a command, or the `upgrade` Job of an
        /// upgrade Plan runs. An installation fails after `timeouts.install` without progress.
        Installing = "Installing",
        /// The update agent restores the previous packages and the previous default kernel. The
        /// rollback fails after `timeouts.install` without progress.
        RollingBack = "RollingBack",
        /// The update agent reboots the host, which must return within `timeouts.reboot`.
        Rebooting = "Rebooting",
        /// The update agent checks the critical services and runs `healthCheckCommand`. The
        /// controller compares the node with the baseline, for at most `timeouts.verify`. The checks
        /// of a `Broken` node have no timeout.
        Verifying = "Verifying",
        /// The update agent stops the timer that would end a trial boot.
        Confirming = "Confirming",
        /// The controller uncordons the node, the post-update hooks run, and the controller waits
        /// for the applications on the node, for at most `timeouts.workloads`.
        Recovering = "Recovering",
        /// The update agent records the update in the history and checks for updates, for at most
        /// 5 minutes. With a [`FollowUp`], another transaction can take over the drained node.
        Finalizing = "Finalizing",
    }
}

impl Phase {
    /// Returns true if the node is or may be unavailable to the cluster in this phase.
    pub fn disrupts(self) -> bool {
        self.prepares_change()
            || matches!(self, Self::Installing | Self::RollingBack | Self::Rebooting)
    }

    /// Returns true if the phase moves the VIP or the pods away from the node.
    pub fn prepares_change(self) -> bool {
        matches!(
            self,
            Self::ReleasingVip | Self::PreparingDrain | Self::Draining
        )
    }
}

choice! {
    /// The rules of a drain.
    DrainMode, "drain mode", "Rules of a `Draining` step." {
        /// The node works. Any obstacle, and the end of `timeouts.drain`, abort the transaction.
        #[default]
        Planned = "Planned",
        /// Like `Planned`, but only the pods that another node can run leave. The drain ends when their
        /// replacements on updated nodes are ready.
        Movable = "Movable",
        /// The pods stay. An upgrade Plan can still request a cordon.
        NoEviction = "NoEviction",
        /// The node is faulty. The drain ends after `timeouts.preDrain`, even if pods remain.
        Isolation = "Isolation",
        /// A rollback needs a reboot. After `timeouts.drain`, pods that serve no requests can remain.
        Rollback = "Rollback",
    }
}

choice! {
    /// The work that can take over a drained node.
    FollowUp, "follow-up", "Work that can take over the drained node after a `Finalizing` step. If that work cannot start, the remaining steps run." {
        /// The next trial of a search.
        #[default]
        Trial = "Trial",
        /// The installation of earlier updates whose rollback has not helped.
        Reinstall = "Reinstall",
    }
}

/// A step of a transaction, with its data. See [`Phase`] for the meaning of each step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all_fields = "camelCase")]
pub enum Step {
    Checking,
    Downloading,
    ReleasingVip,
    PreparingDrain,
    Draining {
        #[serde(default)]
        mode: DrainMode,
    },
    Installing,
    RollingBack {
        updates: Vec<TransactionId>,
    },
    Rebooting {
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_pods: bool,
    },
    Verifying,
    Confirming,
    Recovering,
    Finalizing {
        /// `None` in the last step of a transaction.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        follow_up: Option<FollowUp>,
    },
}

impl Step {
    /// The last step of every transaction.
    pub const END: Self = Self::Finalizing { follow_up: None };

    pub fn phase(&self) -> Phase {
        match self {
            Self::Checking => Phase::Checking,
            Self::Downloading => Phase::Downloading,
            Self::ReleasingVip => Phase::ReleasingVip,
            Self::PreparingDrain => Phase::PreparingDrain,
            Self::Draining { .. } => Phase::Draining,
            Self::Installing => Phase::Installing,
            Self::RollingBack { .. } => Phase::RollingBack,
            Self::Rebooting { .. } => Phase::Rebooting,
            Self::Verifying => Phase::Verifying,
            Self::Confirming => Phase::Confirming,
            Self::Recovering => Phase::Recovering,
            Self::Finalizing { .. } => Phase::Finalizing,
        }
    }

    pub fn drain_mode(&self) -> Option<DrainMode> {
        match self {
            Self::Draining { mode } => Some(*mode),
            _ => None,
        }
    }

    pub fn evicts(&self) -> bool {
        self.drain_mode()
            .is_some_and(|mode| mode != DrainMode::NoEviction)
    }
}

// A CRD needs a structural schema, which cannot have one alternative for each variant.
impl JsonSchema for Step {
    fn schema_name() -> Cow<'static, str> {
        "Step".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "description": "Step of a transaction.",
            "required": ["phase"],
            "properties": {
                "phase": Phase::json_schema(generator),
                "mode": DrainMode::json_schema(generator),
                "followUp": FollowUp::json_schema(generator),
                "updates": {
                    "type": "array",
                    "description": "IDs of the updates that a `RollingBack` step undoes, newest first.",
                    "items": TransactionId::json_schema(generator),
                },
                "keepsPods": {
                    "type": "boolean",
                    "description": "True if a `Rebooting` step skips the graceful node shutdown, because the API did not admit new pods.",
                },
            },
        })
    }
}
