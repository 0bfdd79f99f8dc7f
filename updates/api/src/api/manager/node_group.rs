//! Node groups, which define the order of a rollout.

use std::collections::{BTreeMap, BTreeSet};

use config::InvalidInput;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{Approval, Reboots};
use crate::{GroupName, IntOrPercent, MaintenanceWindow, NodePolicy, WindowDuration};

/// A group of nodes with its own update settings and its own position in the rollout order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeGroup {
    /// Unique name of the group.
    pub name: GroupName,
    /// Labels that a node must have to belong to this group. A node belongs to the first group that
    /// matches. If empty, the group matches all remaining nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Name of a preceding group that is updated at the same time as this group. If unset, this
    /// group is updated after all preceding groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub parallel_with: Option<GroupName>,
    /// Time that this group must stay healthy with an update before later groups receive the
    /// update, e.g. `24h`. The maximum is `168h`. Defaults to no wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub soak_time: Option<WindowDuration>,
    /// Maintenance windows for the nodes in this group. Defaults to `spec.maintenanceWindows`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// Maximum number or percentage of nodes in this group that may be updating or not ready at the
    /// same time. `spec.maxUnavailable` always applies too. If unset, the group has no limit of its
    /// own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "IntOrPercent")]
    pub max_unavailable: Option<IntOrPercent>,
    /// Stage for the nodes in this group. The node label
    /// `maintenance.virtuozzo.io/auto-updates-policy` takes precedence. With `auto`, the controller
    /// assigns the stages. Defaults to `auto`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodePolicy")]
    pub stage: Option<NodePolicy>,
    /// Approval mode for the nodes in this group. Defaults to `spec.approval`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Approval")]
    pub approval: Option<Approval>,
    /// Reboot policy for the nodes in this group. Defaults to `spec.reboot`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Reboots")]
    pub reboot: Option<Reboots>,
}

/// Another cluster that must install an update before this cluster does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpstreamCluster {
    /// Name of the upstream cluster. The Secret `smartup-upstream-clusters` must contain a
    /// kubeconfig for the cluster under this key.
    pub name: GroupName,
    /// Time that the upstream cluster must stay healthy with an update before this cluster receives
    /// the update, e.g. `24h`. The maximum is `168h`. Defaults to no wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub soak_time: Option<WindowDuration>,
}

impl NodeGroup {
    /// Returns the maintenance windows of this group. Falls back to `common`, the cluster-wide
    /// windows, if the group defines no windows.
    pub fn windows<'a>(&'a self, common: &'a [MaintenanceWindow]) -> &'a [MaintenanceWindow] {
        if self.maintenance_windows.is_empty() {
            common
        } else {
            &self.maintenance_windows
        }
    }

    fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        self.node_selector
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// All node groups in rollout order, with the wave of each group. Groups in the same wave are
/// updated at the same time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<NodeGroup>", into = "Vec<NodeGroup>")]
pub struct NodeGroups {
    groups: Vec<NodeGroup>,
    /// Zero-based rollout wave of each node group, by group index. Groups in the same wave are
    /// updated at the same time.
    waves: Vec<usize>,
}

impl NodeGroups {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns each group with the group's zero-based wave number, in rollout order.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeGroup, usize)> {
        self.groups.iter().zip(self.waves.iter().copied())
    }

    /// Returns the zero-based index of the first group that matches these node labels. Returns the
    /// number of groups if no group matches.
    pub fn position_of(&self, labels: &BTreeMap<String, String>) -> usize {
        self.groups
            .iter()
            .position(|group| group.selects(labels))
            .unwrap_or(self.groups.len())
    }

    /// Returns the first group that matches these node labels.
    pub fn group_of(&self, labels: &BTreeMap<String, String>) -> Option<&NodeGroup> {
        self.groups.get(self.position_of(labels))
    }

    #[must_use]
    pub fn with_approval(mut self, approval: Approval) -> Self {
        for group in &mut self.groups {
            group.approval = Some(approval);
        }
        self
    }

    /// Returns the wave number of the nodes that match no group. This wave follows the waves of all
    /// groups.
    pub fn last_wave(&self) -> usize {
        self.waves.iter().max().map_or(0, |last| last + 1)
    }
}

impl TryFrom<Vec<NodeGroup>> for NodeGroups {
    type Error = InvalidInput;

    /// Validates a list of node groups, and assigns a rollout wave to each group.
    ///
    /// # Errors
    /// Fails if two groups have the same name, or if `parallelWith` does not name a preceding
    /// group.
    fn try_from(groups: Vec<NodeGroup>) -> Result<Self, InvalidInput> {
        let mut names = BTreeSet::new();
        let mut waves: Vec<usize> = Vec::with_capacity(groups.len());
        for group in &groups {
            let wave = match &group.parallel_with {
                None => waves.iter().max().map_or(0, |last| last + 1),
                Some(other) => {
                    let position = groups.iter().position(|known| known.name == *other);
                    let wave = position.and_then(|at| waves.get(at).copied());
                    wave.ok_or_else(|| {
                        let reason = "must be the name of a preceding group";
                        InvalidInput::new("parallelWith", other.as_str(), reason)
                    })?
                }
            };

            if !names.insert(&group.name) {
                let reason = "group names must be unique";
                return Err(InvalidInput::new("group", group.name.as_str(), reason));
            }
            waves.push(wave);
        }

        Ok(Self { groups, waves })
    }
}

impl From<NodeGroups> for Vec<NodeGroup> {
    fn from(value: NodeGroups) -> Self {
        value.groups
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(groups: Value) -> Result<NodeGroups, String> {
        serde_json::from_value(groups).map_err(|e| e.to_string())
    }

    #[test]
    fn parallel_groups_share_a_wave() {
        let sequence = |n: usize| match n {
            4..=6 => json!({ "name": n.to_string(), "parallelWith": (n - 3).to_string() }),
            _ => json!({ "name": n.to_string() }),
        };
        let groups = parse((1..=7).map(sequence).collect()).unwrap();
        assert_eq!(groups.waves, [0, 1, 2, 0, 1, 2, 3]);
        assert_eq!(groups.last_wave(), 4);
    }

    #[test]
    fn node_belongs_to_the_first_matching_group() {
        let groups = parse(json!([
            { "name": "dev", "nodeSelector": { "env": "dev", "os": "linux" } },
            { "name": "all-dev", "nodeSelector": { "env": "dev" } },
        ]))
        .unwrap();
        let position = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
            groups.position_of(&labels.collect())
        };
        assert_eq!(position(&[("env", "dev"), ("os", "linux")]), 0);
        assert_eq!(position(&[("env", "dev")]), 1);
        assert_eq!(position(&[]), 2);
    }

    #[test]
    fn rejects_invalid_group_names() {
        let invalid = [
            json!([{ "name": "a" }, { "name": "a" }]),
            json!([{ "name": "a", "parallelWith": "b" }, { "name": "b" }]),
            json!([{ "name": "a", "parallelWith": "a" }]),
            json!([{ "name": "" }]),
        ];
        for groups in invalid {
            assert!(parse(groups.clone()).is_err(), "{groups}");
        }
    }
}
