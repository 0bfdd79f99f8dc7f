//! Finds the Node and the etcd member of a removal. [`k3s_safety::removal`] makes the decision.

use k3s::K3sHost;
use k3s_safety::removal::{self, Liveness};
use kube::Client;
use kubernetes::{MemberState, NodeInfo};
use system::Result;

/// The Nodes and the etcd members of the cluster.
pub(super) struct Inventory {
    nodes: Vec<NodeInfo>,
    pub(super) members: Vec<MemberState>,
}

/// The objects that a [`removal::Selection`] refers to.
pub(super) struct Target {
    pub(super) node: Option<NodeInfo>,
    pub(super) member: Option<MemberState>,
    pub(super) successor: Option<NodeInfo>,
    pub(super) liveness: Liveness,
}

impl Target {
    /// Returns the name for messages, or `None` if the node has already been removed.
    pub(super) fn name(&self) -> Option<&str> {
        let member = self.member.as_ref().map(|member| member.name.as_str());
        self.node.as_ref().map(|node| node.name.as_str()).or(member)
    }
}

impl Inventory {
    /// Queries the API and etcd. Fails unless both lists are available.
    pub(super) async fn query(k3s: &K3sHost, client: &Client) -> Result<Self> {
        let nodes = k3s::retry_request(|| kubernetes::list_nodes(client)).await?;
        if k3s.uses_sqlite()? {
            return Ok(Self {
                nodes,
                members: Vec::new(),
            });
        }

        // The local etcd member may already be removed, so the other servers are the fallback.
        let members = k3s::etcd_members_via(k3s, &nodes).await?;

        Ok(Self { nodes, members })
    }

    /// Returns the objects that match a name or an address in `identifiers`.
    pub(super) fn select(&self, identifiers: &[String]) -> Result<Target> {
        let nodes = self.nodes.iter().map(|node| removal::Node {
            name: &node.name,
            role: node.role,
            address: &node.address,
            is_running: node.is_running(),
        });
        let members = self.members.iter().map(|member| removal::Member {
            name: &member.name,
            address: member.address.trim_matches(['[', ']']),
            responds: member.status.is_some(),
        });

        let found = removal::select(
            identifiers,
            &nodes.collect::<Vec<_>>(),
            &members.collect::<Vec<_>>(),
        )?;

        let node = |index: Option<usize>| self.nodes.get(index?).cloned();
        Ok(Target {
            node: node(found.node),
            member: found
                .member
                .and_then(|index| self.members.get(index).cloned()),
            successor: node(found.successor),
            liveness: found.liveness,
        })
    }
}
