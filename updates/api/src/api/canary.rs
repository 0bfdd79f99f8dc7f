//! The versions that a canary has completed, and the versions that a failure has stopped.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::str::FromStr;

use derive_more::Display;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::reason::Reason;
use super::transaction::UpdateFailure;
use crate::upgrade_plan::PlanRun;
use crate::values::string_type::text_type;
use crate::{BootId, NodeRequest, PackageName, PatchName, TransactionId, UpdateItem};

/// Maximum number of versions that a message lists.
const MAX_LISTED_VERSIONS: usize = 5;
/// Maximum number of characters of a failure in the description of a stop. The rest of the
/// description then fits into the 1,000 characters of an Event.
const MAX_FAILURE_CHARS: usize = 400;
/// Start of the version that stands for a boot into a kernel release.
const KERNEL_PREFIX: &str = "kernel ";

/// A change that one node must complete before other nodes start it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub enum Version {
    /// A package version or a k3s release.
    Package(PackageName),
    /// A live patch.
    Patch(PatchName),
    /// A revision of an upgrade Plan, a requested command or reboot, or a boot into a kernel.
    Operation(String),
}

impl Version {
    /// Returns the version that identifies the release of an upgrade Plan.
    pub fn of_plan(run: &PlanRun) -> Self {
        let prefix = plan_prefix(run);
        Self::Operation(format!("{prefix}{} ({:.12})", run.version, run.hash))
    }

    /// Returns the version that identifies the boot of a kernel release.
    pub fn of_kernel(release: &str) -> Self {
        Self::Operation(format!("{KERNEL_PREFIX}{release}"))
    }

    /// Returns the version that identifies a request. A request for several nodes has the same time
    /// on all nodes.
    pub fn of_request(request: &NodeRequest) -> Self {
        Self::Operation(format!("{} at {}", request.describe(), request.at.0))
    }

    /// Returns true if this version is another revision of the same upgrade Plan as `run`.
    pub fn is_replaced_by(&self, run: &PlanRun) -> bool {
        matches!(self, Self::Operation(text) if text.starts_with(&plan_prefix(run)))
            && *self != Self::of_plan(run)
    }

    /// Returns the item that bans this version, or `None` for an operation.
    pub fn to_item(&self) -> Option<UpdateItem> {
        match self {
            Self::Package(package) => Some(UpdateItem::Package(package.clone())),
            Self::Patch(patch) => Some(UpdateItem::Patch(*patch)),
            Self::Operation(_) => None,
        }
    }
}

fn plan_prefix(run: &PlanRun) -> String {
    format!("upgrade Plan {} at ", run.name)
}

impl FromStr for Version {
    type Err = Infallible;
    fn from_str(text: &str) -> Result<Self, Infallible> {
        // An operation contains spaces, so an operation is never a valid item.
        Ok(match text.parse() {
            Ok(UpdateItem::Package(package)) => Self::Package(package),
            Ok(UpdateItem::Patch(patch)) => Self::Patch(patch),
            Err(_) => Self::Operation(text.to_owned()),
        })
    }
}

text_type!(Version, {
    "type": "string",
    "description": "Package version, live patch, kernel release, revision of an upgrade Plan, or request.",
});

/// Results of the updates that other nodes depend on. Only the controller writes these results.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CanaryStatus {
    /// Versions that one node has completed and that other nodes still lack. Any other version runs
    /// on only one node at a time.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub proven: BTreeSet<Version>,
    /// Failed updates. No node starts their versions until you run `smartup updates retry`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<StoppedUpdate>,
    /// Installations that failed with `HostProblem` on one node. A version is stopped if a second
    /// node also fails to install it with that reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_problems: Vec<StoppedUpdate>,
    /// Updates that a canary has installed, but whose reboot was deferred.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaiting_reboot: Vec<DeferredReboot>,
    /// Requested commands and reboots that did not succeed on a node, and start on no other node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub failed_requests: BTreeSet<Version>,
}

impl CanaryStatus {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the failed updates that an administrator has not retried.
    pub fn active_stops(&self) -> impl Iterator<Item = &StoppedUpdate> {
        self.stopped.iter().filter(|stop| !stop.retried)
    }

    /// Returns the value of [`crate::names::RETRY_ANNOTATION`] that releases the current stops. The
    /// value names each failure, so the value never releases a later failure.
    pub fn retry_annotation(&self) -> String {
        let keys: Vec<_> = self.stopped.iter().map(StoppedUpdate::key).collect();
        keys.join(",")
    }

    /// Releases the stops that a value of [`crate::names::RETRY_ANNOTATION`] names.
    pub fn apply_retry(&mut self, annotation: &str) {
        for stop in &mut self.stopped {
            stop.retried |= annotation.split(',').any(|key| key == stop.key());
        }
    }
}

/// A failed update, whose versions are stopped on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoppedUpdate {
    /// Name of the node on which the update failed. The stop outlasts the node.
    pub node: String,
    /// ID of the failed update attempt.
    pub transaction: TransactionId,
    /// Versions that the controller told the node to install, except for skipped and banned
    /// versions.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Failure of the update.
    pub failure: UpdateFailure,
    /// True if an administrator has released the versions. The entry then remains only until the
    /// node no longer reports the failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retried: bool,
}

impl StoppedUpdate {
    fn key(&self) -> String {
        format!("{}@{}", self.transaction, self.failure.at.0.as_second())
    }

    /// Returns the first five versions and the number of further versions.
    pub fn describe_versions(&self) -> String {
        let versions: Vec<_> = self.versions.iter().map(ToString::to_string).collect();
        config::shorten_list(&versions, MAX_LISTED_VERSIONS, ", ")
    }

    /// Returns the name of the first failed health check, or `None` if no named check failed.
    pub fn failed_check(&self) -> Option<&str> {
        let (check, _) = self.failure.message.split_once(": ")?;
        (self.failure.reason == Reason::HealthCheckFailed && !check.contains(' ')).then_some(check)
    }

    /// Returns one line that names the versions, the node, the failure and the next command.
    pub fn describe(&self) -> String {
        let first = self.versions.first().and_then(Version::to_item);
        let alternative = match (first, self.versions.len()) {
            (None, _) if self.describe_versions().starts_with(KERNEL_PREFIX) => {
                "To skip the kernel, first remove it from the hosts".to_owned()
            }
            (None, _) => "Alternatively, change the Plan".to_owned(),
            (Some(item), 1) => format!("To skip the version, run `smartup updates ban {item}`"),
            (Some(_), _) => "To skip a version, first run `smartup updates ban VERSION`".to_owned(),
        };

        format!(
            "stopped {} after a failure on node {} ({}: {:.MAX_FAILURE_CHARS$}). To continue with \
             one node, run `smartup updates retry`. {alternative}",
            self.describe_versions(),
            self.node,
            self.failure.reason,
            self.failure.message.replace(char::is_control, " "),
        )
    }
}

/// Versions that a canary has installed, and that are complete only after its next reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeferredReboot {
    /// Name of the canary node.
    pub node: String,
    /// ID of the update attempt that installed the versions.
    pub transaction: TransactionId,
    /// Installed versions that no node has completed yet.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Boot ID of the host after the installation.
    pub boot_id: BootId,
    /// Kernel release that must run after the reboot. Unset if the host has no new kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
}
