//! The node conditions that report a node's maintenance to other tools (Kubernetes 1.37).

use config::K3sVersion;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};
use system::{Error, Result};
use updates_api::NodeCordon;
use updates_api::api::Phase;

/// The first Kubernetes version that defines the maintenance conditions (core/v1,
/// `NodeConditionType`).
const MIN_VERSION: (u64, u64) = (1, 37);

/// The maintenance conditions of a node. A field is true if the condition has the status `True`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a condition")]
pub(super) struct MaintenanceConditions {
    /// True if the node has the condition `MaintenancePlanned`, which means that the node will be
    /// updated.
    pub(super) planned: bool,
    /// True if the node has the condition `MaintenanceInProgress`, which means that the node is
    /// being updated.
    pub(super) in_progress: bool,
    /// True if the node has the condition `DrainInProgress`, which means that the node's pods are
    /// being evicted.
    pub(super) draining: bool,
    /// True if the node has the condition `Drained`, which means that the node's pods have been
    /// evicted.
    pub(super) drained: bool,
}

impl MaintenanceConditions {
    pub(super) const REASON: &str = "SmartupUpdate";

    /// Returns the conditions for a node whose update is in `phase`. `awaits_drain` is true for a
    /// node that is queued for an update with a drain.
    pub(super) fn of(phase: Option<Phase>, cordon: NodeCordon, awaits_drain: bool) -> Self {
        let is_ours = cordon == NodeCordon::Ours;
        match phase {
            None => Self {
                planned: awaits_drain,
                ..Self::default()
            },
            Some(Phase::Checking | Phase::Downloading | Phase::ReleasingVip) => Self {
                planned: true,
                ..Self::default()
            },
            Some(phase) => Self {
                planned: false,
                in_progress: true,
                draining: phase == Phase::Draining,
                drained: is_ours && phase != Phase::PreparingDrain && phase != Phase::Draining,
            },
        }
    }

    /// Builds the conditions from the types of the node conditions that smartup has set to `True`.
    pub(super) fn from_types<'a>(types: impl Iterator<Item = &'a str>) -> Self {
        let mut found = Self::default();
        for name in types {
            match name {
                "MaintenancePlanned" => found.planned = true,
                "MaintenanceInProgress" => found.in_progress = true,
                "DrainInProgress" => found.draining = true,
                "Drained" => found.drained = true,
                _ => {}
            }
        }
        found
    }

    fn by_type(self) -> [(&'static str, bool); 4] {
        [
            ("MaintenancePlanned", self.planned),
            ("MaintenanceInProgress", self.in_progress),
            ("DrainInProgress", self.draining),
            ("Drained", self.drained),
        ]
    }

    /// Returns the node status patch that changes the conditions from `before` to `self`. The patch
    /// contains only changed conditions, to preserve the transition times of the other conditions.
    /// The patch applies only to the node with the UID `uid`.
    fn status_patch(self, uid: &str, before: Self, now: Timestamp) -> Value {
        let pairs = self.by_type().into_iter().zip(before.by_type());
        let changed = pairs.filter(|(now, before)| now != before);
        let conditions: Vec<Value> = changed
            .map(|((name, is_true), _)| {
                json!({
                    "type": name,
                    "status": if is_true { "True" } else { "False" },
                    "reason": Self::REASON,
                    "message": "Run `smartup updates status` for details",
                    "lastHeartbeatTime": now,
                    "lastTransitionTime": now,
                })
            })
            .collect();
        json!({ "metadata": { "uid": uid }, "status": { "conditions": conditions } })
    }
}

pub(super) fn supports_conditions(version: &str) -> bool {
    let version = version.parse::<K3sVersion>();
    version.is_ok_and(|version| version.minor() >= MIN_VERSION)
}

/// Writes the changed maintenance conditions to the node with the given name and UID.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub(super) async fn write_conditions(
    client: &Client,
    (name, uid): (&str, &str),
    before: MaintenanceConditions,
    after: MaintenanceConditions,
    now: Timestamp,
) -> Result<()> {
    let patch = after.status_patch(uid, before, now);
    let nodes = Api::<Node>::all(client.clone());
    let params = PatchParams::default();
    let patch = Patch::Strategic(patch);
    match nodes.patch_status(name, &params, &patch).await {
        Ok(_) => Ok(()),
        // The node was deleted, or was recreated with another UID.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(e) => Err(Error::failed(format!(
            "cannot update the conditions of node {name}: {}",
            kubernetes::describe_api_error(&e)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_conditions_follow_the_update_phase() {
        let of = |phase, cordon| MaintenanceConditions::of(phase, cordon, false).by_type();
        let names = |phase, cordon| -> Vec<&str> {
            of(phase, cordon)
                .into_iter()
                .filter(|(_, is_true)| *is_true)
                .map(|(name, _)| name)
                .collect()
        };
        let (none, ours) = (NodeCordon::No, NodeCordon::Ours);
        assert!(names(None, none).is_empty());
        assert_eq!(
            names(Some(Phase::Downloading), none),
            ["MaintenancePlanned"]
        );
        assert_eq!(
            names(Some(Phase::ReleasingVip), none),
            ["MaintenancePlanned"]
        );
        assert_eq!(
            names(Some(Phase::Draining), ours),
            ["MaintenanceInProgress", "DrainInProgress"]
        );
        assert_eq!(
            names(Some(Phase::Rebooting), ours),
            ["MaintenanceInProgress", "Drained"]
        );
        assert_eq!(
            names(Some(Phase::Installing), none),
            ["MaintenanceInProgress"]
        );
        assert!(names(None, ours).is_empty());
    }

    #[test]
    fn patches_only_changed_conditions() {
        let before = MaintenanceConditions::from_types(["Ready", "DrainInProgress"].into_iter());
        let after = MaintenanceConditions {
            drained: true,
            ..MaintenanceConditions::default()
        };
        let patch = after.status_patch("uid-1", before, Timestamp::UNIX_EPOCH);
        let written: Vec<_> = patch["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .map(|c| (c["type"].as_str().unwrap(), c["status"].as_str().unwrap()))
            .collect();
        assert_eq!(written, [("DrainInProgress", "False"), ("Drained", "True")]);
    }

    #[test]
    fn the_conditions_require_kubernetes_1_37() {
        assert!(supports_conditions("v1.37.2+k3s1"));
        assert!(!supports_conditions("v1.36.5+k3s1"));
        assert!(!supports_conditions(""));
    }
}
