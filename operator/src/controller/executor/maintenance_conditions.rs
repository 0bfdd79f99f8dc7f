//! The conditions by which other tools see that a node is in maintenance (Kubernetes 1.37).

use engine::{Error, Result};
use jiff::Timestamp;
use k3s::ComparableVersion;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};
use updates::api::Phase;
use updates::planner::NodeCordon;

/// The first minor version of Kubernetes whose API names them (its core/v1, `NodeConditionType`).
const SINCE: (u64, u64) = (1, 37);

/// Which of the conditions are True.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a condition")]
pub(in super::super) struct MaintenanceConditions {
    /// `MaintenancePlanned`: the node will be updated.
    pub(in super::super) planned: bool,
    /// `MaintenanceInProgress`: it is being updated.
    pub(in super::super) in_progress: bool,
    /// `DrainInProgress`: its pods are being taken off.
    pub(in super::super) draining: bool,
    /// `Drained`: they are elsewhere.
    pub(in super::super) drained: bool,
}

impl MaintenanceConditions {
    /// Reason of those that smartup sets.
    pub(in super::super) const REASON: &str = "SmartupUpdate";

    /// The conditions of a node whose update is in this phase. `awaits_drain`: one without an
    /// update under way that waits for its turn.
    pub(super) fn of(phase: Option<Phase>, cordon: NodeCordon, awaits_drain: bool) -> Self {
        let is_ours = cordon == NodeCordon::Ours;
        match phase {
            None | Some(Phase::Finalizing) => Self {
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
                drained: is_ours && !matches!(phase, Phase::PreparingDrain | Phase::Draining),
            },
        }
    }

    /// Reads them from a node's: the types of those that are True, and smartup's.
    pub(in super::super) fn from_types<'a>(types: impl Iterator<Item = &'a str>) -> Self {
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

    /// Patch of a node's status from `before` to this: only what changes, since each has the time
    /// of its change.
    fn status_patch(self, before: Self, now: Timestamp) -> Value {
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
        json!({ "status": { "conditions": conditions } })
    }
}

/// True if a node of this version is to have them.
pub(super) fn knows_conditions(version: &str) -> bool {
    let version = version.parse::<ComparableVersion>();
    version.is_ok_and(|version| version.minor() >= SINCE)
}

/// Writes them to the node of that UID.
///
/// # Errors
/// When the API does not answer, or refuses.
pub(super) async fn write_conditions(
    client: &Client,
    (name, uid): (&str, &str),
    before: MaintenanceConditions,
    after: MaintenanceConditions,
    now: Timestamp,
) -> Result<()> {
    let mut patch = after.status_patch(before, now);
    patch["metadata"] = json!({ "uid": uid });
    let nodes = Api::<Node>::all(client.clone());
    let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
    match nodes.patch_status(name, &params, &patch).await {
        Ok(_) => Ok(()),
        // gone, or a namesake's by now
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        Err(e) => Err(Error::failed(format!(
            "cannot update the conditions of node {name}: {}",
            k3s::describe_api_error(&e)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_see_where_the_node_is() {
        let of = |phase, cordon| MaintenanceConditions::of(phase, cordon, false).by_type();
        let names = |phase, cordon| -> Vec<&str> {
            let all = of(phase, cordon).into_iter();
            all.filter(|(_, is_true)| *is_true)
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
        assert!(names(Some(Phase::Finalizing), ours).is_empty());
    }

    #[test]
    fn only_what_changes_is_written() {
        let before = MaintenanceConditions::from_types(["Ready", "DrainInProgress"].into_iter());
        let after = MaintenanceConditions {
            drained: true,
            ..MaintenanceConditions::default()
        };
        let patch = after.status_patch(before, Timestamp::UNIX_EPOCH);
        let written: Vec<_> = patch["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .map(|c| (c["type"].as_str().unwrap(), c["status"].as_str().unwrap()))
            .collect();
        assert_eq!(written, [("DrainInProgress", "False"), ("Drained", "True")]);
    }

    #[test]
    fn older_nodes_do_not_get_them() {
        assert!(knows_conditions("v1.37.2+k3s1"));
        assert!(!knows_conditions("v1.36.5+k3s1"));
        assert!(!knows_conditions(""));
    }
}
