//! The pods that an update moves to test a node, or to bring them back to their old node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{WorkloadBaseline, WorkloadName};

/// A workload with which a node was tested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TestedWorkload {
    /// Owner of the pods.
    pub owner: WorkloadName,
    /// Digest of the pod template. A workload with another digest is no evidence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// True if the pod has a volume that only one node can mount.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_exclusive_volume: bool,
}

impl TestedWorkload {
    /// Returns the application that a test can move to a node with the least harm, in order to put load on that node.
    pub fn best_load(workloads: &[WorkloadBaseline]) -> Option<Self> {
        let may_move = |workload: &&WorkloadBaseline| {
            let has_spare_pod = workload.replicas > 1;
            match workload.owner.kind.as_str() {
                _ if workload.owner.namespace == "kube-system" => false,
                "Deployment" => has_spare_pod || !workload.has_volume,
                // Without a volume, the state can be in an emptyDir.
                "StatefulSet" => has_spare_pod && workload.has_volume,
                _ => false,
            }
        };

        let best = workloads
            .iter()
            .filter(may_move)
            .max_by_key(|workload| (!workload.has_volume, workload.replicas))?;
        Some(Self {
            owner: best.owner.clone(),
            revision: best.revision.clone(),
            has_exclusive_volume: best.has_volume,
        })
    }
}

/// The eviction of one pod whose replacement should start on a given node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodMove {
    /// State of the workload before the eviction.
    pub workload: WorkloadBaseline,
    /// UID of the pod. No other pod is evicted, even if the replacement starts on another node.
    pub uid: String,
    /// Name of the pod's node.
    pub from: String,
    /// Name of the node for the replacement. If it equals `from`, the pod is only observed.
    pub to: String,
    /// True if the pod has a volume that only one node can mount.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_exclusive_volume: bool,
    /// Failure of a pod that returns to its old node. Unset for any other move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// True if the failed pod is an extra pod, and the old pod still serves on the node `to`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_extra: bool,
}

impl PodMove {
    /// Returns the identity under which the evidence records the workload.
    pub fn tested_workload(&self) -> TestedWorkload {
        TestedWorkload {
            owner: self.workload.owner.clone(),
            revision: self.workload.revision.clone(),
            has_exclusive_volume: self.has_exclusive_volume,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn workload(name: &str, replicas: usize, has_volume: bool) -> WorkloadBaseline {
        from_value(json!({
            "owner": { "kind": "Deployment", "namespace": "default", "name": name },
            "pods": [], "replicas": replicas, "unready": 0, "localUnready": 0,
            "newestPod": "2027-01-01T00:00:00Z", "flapping": false, "hasVolume": has_volume,
        }))
        .unwrap()
    }

    #[test]
    fn the_only_pod_of_a_volume_is_no_load() {
        assert_eq!(TestedWorkload::best_load(&[workload("db", 1, true)]), None);

        let others = [workload("store", 3, true), workload("web", 1, false)];
        let best = TestedWorkload::best_load(&others).unwrap();
        assert_eq!(best.owner.name, "web");
    }

    #[test]
    fn a_stateful_set_without_a_volume_is_no_load() {
        let mut metrics = workload("metrics", 3, false);
        metrics.owner.kind = "StatefulSet".into();
        assert_eq!(TestedWorkload::best_load(&[metrics]), None);
    }
}
