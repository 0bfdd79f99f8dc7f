//! The members of etcd, as one host sees them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Members of etcd, as the host sees them. Empty if the host runs neither an API server nor etcd.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct EtcdReport {
    /// Voting members from the member list of etcd, including the members that are no Nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub members: Vec<EtcdMember>,
    /// ID of the member on this host. Unset if the host runs no member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub local: Option<String>,
    /// Reason why the host cannot list the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub error: Option<String>,
}

/// Voting member of etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EtcdMember {
    /// Hexadecimal ID of the member.
    #[schemars(length(max = 16))]
    pub id: String,
    /// Name of the member, or its address if the member has never started.
    #[schemars(length(max = 253))]
    pub name: String,
    /// True if the member responds to this host, has a leader and reports no error.
    pub healthy: bool,
}

impl EtcdReport {
    /// Returns true if the host runs a member of etcd, or may run one.
    pub fn may_be_member(&self) -> bool {
        self.local.is_some() || self.error.is_some()
    }

    pub fn is_healthy(&self, id: &str) -> bool {
        self.members.iter().any(|own| own.id == id && own.healthy)
    }

    /// Returns each member that a report lists, ordered by name. A member is healthy if a host
    /// confirms that, and no host denies it. This view is for display, and permits no reboot.
    pub fn combine<'a>(reports: impl IntoIterator<Item = &'a Self>) -> Vec<EtcdMember> {
        let mut by_id = BTreeMap::<&str, (&EtcdMember, Option<bool>)>::new();
        for report in reports {
            // A host whose own member has failed may reach no other member either.
            let sees_others = report.local.as_ref().is_none_or(|id| report.is_healthy(id));
            for member in &report.members {
                let (_, healthy) = by_id.entry(&member.id).or_insert((member, None));
                if sees_others || report.local.as_ref() == Some(&member.id) {
                    *healthy = Some(member.healthy && *healthy != Some(false));
                }
            }
        }

        let combined = by_id.into_values().map(|(member, healthy)| EtcdMember {
            healthy: healthy == Some(true),
            ..member.clone()
        });
        let mut members: Vec<_> = combined.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(local: &str, members: &[(&str, bool)]) -> EtcdReport {
        let members = members.iter().map(|&(id, healthy)| EtcdMember {
            id: id.into(),
            name: id.into(),
            healthy,
        });
        EtcdReport {
            members: members.collect(),
            local: Some(local.into()),
            error: None,
        }
    }

    #[test]
    fn a_host_with_a_failed_member_judges_only_that_member() {
        let stale = report("a", &[("a", true), ("b", true), ("c", true)]);
        let failed = report("b", &[("a", false), ("b", false), ("d", false)]);

        let members = EtcdReport::combine([&failed, &stale]);

        let health: Vec<_> = members.iter().map(|m| (&*m.name, m.healthy)).collect();
        assert_eq!(
            health,
            [("a", true), ("b", false), ("c", true), ("d", false)]
        );
    }
}
