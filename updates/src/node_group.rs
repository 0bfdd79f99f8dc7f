//! Groups of nodes, which are updated one after the other.

use std::collections::{BTreeMap, BTreeSet};

use cluster::InvalidInput;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{Approval, Reboots};
use crate::{GroupName, IntOrPercent, MaintenanceWindow, NodePolicy, WindowDuration};

/// Group of nodes with rules of its own, which is updated when the groups before it are well.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeGroup {
    /// Name of the group.
    pub name: GroupName,
    /// Labels that all nodes of the group have. A node belongs to the first group that finds it.
    /// None: all nodes that belong to no group before it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Name of a group that stands before this one, and with which it has its turn. Absent: its
    /// turn comes after that of all groups before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub alongside: Option<GroupName>,
    /// Time that the group has to be well with an update before later groups get it. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub soak_time: Option<WindowDuration>,
    /// Times in which an update of its nodes may start. None: those of the spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// So many of its nodes may be updated, or not be ready, at once, within the spec's
    /// maxUnavailable. Absent: that alone counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "IntOrPercent")]
    pub max_unavailable: Option<IntOrPercent>,
    /// fast, slow, stable or auto, for its nodes without a label for it. Absent: auto.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodePolicy")]
    pub policy: Option<NodePolicy>,
    /// automatic or manual. Absent: as in the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Approval")]
    pub approval: Option<Approval>,
    /// never, when-needed or always. Absent: as in the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Reboots")]
    pub reboot: Option<Reboots>,
}

/// Another cluster, whose updates come before those of this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EarlierCluster {
    /// Name of the cluster: the key of its kubeconfig in the Secret smartup-earlier-clusters.
    pub name: GroupName,
    /// Time that it has to be well with an update before this cluster gets it. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub soak_time: Option<WindowDuration>,
}

impl NodeGroup {
    /// Times in which an update of its nodes may start, where `common` are those of the spec.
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

/// All groups in their order, and the wave of each: groups of one wave have their turn together.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<NodeGroup>", into = "Vec<NodeGroup>")]
pub struct NodeGroups {
    groups: Vec<NodeGroup>,
    /// From 0, one for each group.
    waves: Vec<usize>,
}

impl NodeGroups {
    /// True if there are none.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Each group with its wave.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeGroup, usize)> {
        self.groups.iter().zip(self.waves.iter().copied())
    }

    /// Place of the group to which a node with these labels belongs, from 0; the number of groups
    /// where it belongs to none.
    pub fn position_of(&self, labels: &BTreeMap<String, String>) -> usize {
        let found = self.groups.iter().position(|group| group.selects(labels));
        found.unwrap_or(self.groups.len())
    }

    /// Group to which a node with these labels belongs.
    pub fn group_of(&self, labels: &BTreeMap<String, String>) -> Option<&NodeGroup> {
        self.groups.get(self.position_of(labels))
    }

    /// The same groups, all with this approval.
    #[must_use]
    pub fn with_approval(mut self, approval: Approval) -> Self {
        for group in &mut self.groups {
            group.approval = Some(approval);
        }
        self
    }

    /// Wave of the nodes that belong to no group: the last one.
    pub fn last_wave(&self) -> usize {
        self.waves.iter().max().map_or(0, |last| last + 1)
    }
}

impl TryFrom<Vec<NodeGroup>> for NodeGroups {
    type Error = InvalidInput;

    /// # Errors
    /// When two groups have one name, or `alongside` names none that stands before.
    fn try_from(groups: Vec<NodeGroup>) -> Result<Self, InvalidInput> {
        let mut names = BTreeSet::new();
        let mut waves: Vec<usize> = Vec::with_capacity(groups.len());
        for group in &groups {
            let wave = match &group.alongside {
                None => waves.iter().max().map_or(0, |last| last + 1),
                Some(other) => {
                    let position = groups.iter().position(|known| known.name == *other);
                    let wave = position.and_then(|at| waves.get(at).copied());
                    wave.ok_or_else(|| {
                        let is = "is no group that stands before the one that names it";
                        InvalidInput::new("alongside", other.as_str(), is)
                    })?
                }
            };
            if !names.insert(&group.name) {
                let is = "is the name of two groups";
                return Err(InvalidInput::new("group", group.name.as_str(), is));
            }
            waves.push(wave);
        }
        Ok(Self { groups, waves })
    }
}

impl From<NodeGroups> for Vec<NodeGroup> {
    fn from(all: NodeGroups) -> Self {
        all.groups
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
    fn seven_sequences_of_which_two_go_together() {
        let sequence = |n: usize| match n {
            4..=6 => json!({ "name": n.to_string(), "alongside": (n - 3).to_string() }),
            _ => json!({ "name": n.to_string() }),
        };
        let groups = parse((1..=7).map(sequence).collect()).unwrap();
        assert_eq!(groups.waves, [0, 1, 2, 0, 1, 2, 3]);
        assert_eq!(groups.last_wave(), 4);
    }

    #[test]
    fn a_node_belongs_to_the_first_group_that_finds_it() {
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
    fn names_are_looked_at() {
        let wrong = [
            json!([{ "name": "a" }, { "name": "a" }]),
            json!([{ "name": "a", "alongside": "b" }, { "name": "b" }]),
            json!([{ "name": "a", "alongside": "a" }]),
            json!([{ "name": "" }]),
        ];
        for groups in wrong {
            assert!(parse(groups.clone()).is_err(), "{groups}");
        }
    }
}
