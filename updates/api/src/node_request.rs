//! Requests from an administrator for a command, a reboot or a rollback on a node. A request runs
//! with the same safeguards as an update.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;
use crate::{HostCommand, PackageId, TransactionId};

/// Update to roll back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollbackTarget {
    /// ID of the update attempt to roll back.
    pub transaction: TransactionId,
    /// Package version that the administrator named. The entire update is rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PackageId")]
    pub package: Option<PackageId>,
}

/// Request for a command, a reboot or a rollback on a node. The request is stored as JSON in the
/// node annotation `maintenance.virtuozzo.io/request`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeRequest {
    /// Time when the request was created. The request is attempted once and expires after 24 hours.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Name of the executable in `/etc/smartup/commands` to run on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostCommand")]
    pub command: Option<HostCommand>,
    /// If true, the node is drained before the command runs.
    #[serde(default)]
    pub drain: bool,
    /// If true, the node is drained, and the host is rebooted after the command, if any, has run.
    #[serde(default)]
    pub reboot: bool,
    /// Update to roll back after a drain. If set, `command` and `reboot` must be unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RollbackTarget")]
    pub rollback: Option<RollbackTarget>,
}

impl NodeRequest {
    /// Time after which a request to run a command on a node or to reboot a node expires. The
    /// lifetime is long because processing many nodes one at a time takes hours.
    pub const LIFETIME: SignedDuration = SignedDuration::from_hours(24);

    /// Parses a request for a command or a reboot from the value of the node annotation. Returns
    /// `None` if the value is not a valid request.
    pub fn from_annotation(text: &str) -> Option<Self> {
        let mut request: Self = serde_json::from_str(text).ok()?;
        // The Kubernetes API stores whole seconds, so truncate the time to keep the request
        // comparable with stored copies.
        request.at = Time(Timestamp::from_second(request.at.0.as_second()).ok()?);
        Some(request)
    }

    /// Returns true if the request is valid at `now`: the creation time is not in the future, and
    /// the request has not expired.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        now >= self.at.0 && !self.is_expired(now)
    }

    pub fn is_expired(&self, now: Timestamp) -> bool {
        now.duration_since(self.at.0) > Self::LIFETIME
    }

    pub fn drains(&self) -> bool {
        self.drain || self.reboot || self.rollback.is_some()
    }

    /// Returns a human-readable description of the requested command or reboot, e.g.
    /// `command NAME and reboot`.
    pub fn describe(&self) -> String {
        if let Some(target) = &self.rollback {
            return match &target.package {
                Some(package) => format!("rollback of {package}"),
                None => "requested rollback".into(),
            };
        }

        match (&self.command, self.reboot) {
            (Some(command), false) => format!("command {command}"),
            (Some(command), true) => format!("command {command} and reboot"),
            (None, _) => "requested reboot".into(),
        }
    }
}
