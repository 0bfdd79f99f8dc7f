//! The members of etcd, as one host sees them.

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
}
