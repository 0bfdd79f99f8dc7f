//! Decides which Node and which etcd member a removal may delete.

use config::Role;
use system::{Error, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Node<'a> {
    pub name: &'a str,
    /// The role according to the labels of the Node.
    pub role: Role,
    /// The IP address of the Node. Empty if the kubelet has not reported an address.
    pub address: &'a str,
    /// True if Kubernetes reports a running kubelet. The value stays true for about a minute after
    /// the kubelet has stopped.
    pub is_running: bool,
}

/// The properties of an etcd member that a removal depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member<'a> {
    /// The member name, which is empty until the first start. k3s appends a hyphen and eight hex
    /// digits to the first node name of the host, and never renames a member (`setName` in k3s's
    /// `pkg/etcd/etcd.go`).
    pub name: &'a str,
    /// The IP address of the member, without brackets.
    pub address: &'a str,
    /// True if the member has responded to a status request, even with an error.
    pub responds: bool,
}

impl Member<'_> {
    fn first_node_name(&self) -> Option<&str> {
        let (node, suffix) = self.name.rsplit_once('-')?;
        (suffix.len() == 8).then_some(node)
    }
}

/// The combined evidence of Kubernetes and etcd about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// The etcd member responds.
    Alive,
    /// No etcd member responds, and the kubelet is not running.
    Dead,
    /// Only the status of the Node, which can be outdated, reports a running kubelet.
    Unknown,
}

/// The objects that a removal deletes. The indexes refer to the arguments of [`select`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Selection {
    /// The Node to delete, if the Node still exists.
    pub node: Option<usize>,
    pub member: Option<usize>,
    /// Another Node of the same host, which stays in the cluster. The host must not be reset.
    pub successor: Option<usize>,
    /// Whether the selected Node and member are still in use.
    pub liveness: Liveness,
}

/// Selects the Node and the etcd member that the names and addresses in `identifiers` refer to.
///
/// After a hostname change, two Nodes can refer to the same member. The member then stays in etcd,
/// unless `identifiers` contains the address of the member and the other Node is not running.
///
/// # Errors
/// Returns `Refused` if a running Node shares its member, because either Node could be stale.
pub fn select(
    identifiers: &[String],
    nodes: &[Node<'_>],
    members: &[Member<'_>],
) -> Result<Selection> {
    let is_named =
        |text: &str| !text.is_empty() && identifiers.iter().any(|id| id.eq_ignore_ascii_case(text));

    // A name takes precedence, because a stale Node can have the address of a live Node.
    let target = (nodes.iter().enumerate())
        .filter(|(_, node)| is_named(node.name) || is_named(node.address))
        .max_by_key(|(_, node)| (is_named(node.name), node.is_running));
    let Some((index, node)) = target else {
        let orphan = members.iter().enumerate().find(|(index, member)| {
            (member.first_node_name().is_some_and(is_named) || is_named(member.address))
                && nodes.iter().all(|n| member_of(n, members) != Some(*index))
        });
        return Ok(Selection {
            node: None,
            member: orphan.map(|(index, _)| index),
            successor: None,
            liveness: liveness(false, orphan.map(|(_, member)| member)),
        });
    };

    let own = member_of(node, members);
    let member = own.and_then(|index| members.get(index));
    let is_same_host = |other: &Node<'_>| match own {
        Some(_) => member_of(other, members) == own,
        None => other.is_running && other.address == node.address,
    };
    let names_host = member.is_some_and(|member| is_named(member.address));
    let successor = (nodes.iter().enumerate())
        .filter(|(_, other)| other.name != node.name && is_same_host(other))
        .find(|(_, other)| other.is_running || !names_host);

    if let (Some((_, other)), Some(member), true) = (successor, member, node.is_running) {
        return Err(Error::refused(format!(
            "cannot remove {}: the node is running, and node {} refers to the same etcd member {}",
            node.name, other.name, member.name
        ))
        .hint(format!(
            "if {0} is NotReady, first run `smartup remove --local {0}` on a server, which keeps \
             the etcd member",
            other.name
        )));
    }

    // The member of a host that has a successor belongs to the successor.
    let (own, member) = if successor.is_some() {
        (None, None)
    } else {
        (own, member)
    };

    Ok(Selection {
        node: Some(index),
        member: own,
        successor: successor.map(|(index, _)| index),
        liveness: liveness(node.is_running, member),
    })
}

/// Returns the index of the member that a Node refers to. A server that has just joined has no role
/// label yet.
fn member_of(node: &Node<'_>, members: &[Member<'_>]) -> Option<usize> {
    let matches = members.iter().enumerate().map(|(index, member)| {
        let has_name = member.first_node_name() == Some(node.name);
        (has_name, member.address == node.address, index)
    });

    match (matches.max()?, node.role) {
        ((true, true, index), _) | ((true, _, index) | (_, true, index), Role::Server) => {
            Some(index)
        }
        _ => None,
    }
}

fn liveness(is_running: bool, member: Option<&Member<'_>>) -> Liveness {
    if member.is_some_and(|member| member.responds) {
        Liveness::Alive
    } else if is_running {
        Liveness::Unknown
    } else {
        Liveness::Dead
    }
}

/// Checks that the removal of node `name` loses no local `volumes`, unless `force` accepts the loss.
///
/// # Errors
/// Returns `Refused` with the names of the volumes.
pub fn check_volumes(name: &str, volumes: &[String], force: bool) -> Result<()> {
    if volumes.is_empty() || force {
        return Ok(());
    }

    Err(Error::refused(format!(
        "cannot remove {name}: the data in its local volumes would be lost: {}",
        volumes.join(", ")
    ))
    .hint(
        "migrate the data and delete the volumes, or run the same `smartup remove` command with \
         --force to accept the loss",
    ))
}

/// Checks that a reset of the whole cluster leaves no running server behind. `unmatched` names the
/// running servers that match no reachable host of cluster.yaml. Each of the `unreachable` servers
/// of cluster.yaml can account for one name.
///
/// # Errors
/// Returns `Refused` if cluster.yaml omits a running server.
pub fn check_all_servers_listed(unmatched: &[&str], unreachable: usize) -> Result<()> {
    if unmatched.len() <= unreachable {
        return Ok(());
    }

    let candidates = unmatched.get(..=unreachable).unwrap_or(unmatched);
    Err(Error::refused(format!(
        "{} is a running server of this cluster, but cluster.yaml does not list it",
        candidates.join(" or ")
    ))
    .hint(
        "to delete the whole cluster, list every running server in cluster.yaml so that none is \
         left running. To remove only one host, run `smartup remove -f FILE HOST`",
    ))
}

/// How a server became a member of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerOrigin {
    /// smartup created the cluster on the server.
    First,
    /// smartup joined the server to an existing cluster.
    Added,
    /// Another tool installed k3s, which keeps running after a reset.
    Adopted,
    /// The server could not be inspected.
    Unknown,
}

/// Checks that a reset of the named `servers` cannot cost an adopted cluster its quorum. The servers
/// that smartup added would lose their data, but stay in etcd.
///
/// # Errors
/// Returns `Refused` if smartup added servers to a cluster that is adopted, or that may be adopted.
pub fn check_server_origins(servers: &[(&str, ServerOrigin)]) -> Result<()> {
    let names = |origins: &[ServerOrigin]| {
        servers
            .iter()
            .filter(|(_, origin)| origins.contains(origin))
            .map(|(name, _)| *name)
            .collect::<Vec<_>>()
            .join(", ")
    };

    let erased = names(&[ServerOrigin::First, ServerOrigin::Added]);
    if erased.is_empty() {
        return Ok(());
    }
    if !names(&[ServerOrigin::Adopted]).is_empty() {
        return Err(Error::refused(format!(
            "cannot reset an adopted cluster that has servers which smartup added ({erased}): etcd \
             could lose quorum"
        ))
        .hint("first run `smartup remove -f FILE HOST` for each server that smartup added"));
    }

    let unknown = names(&[ServerOrigin::Unknown]);
    if unknown.is_empty() || !names(&[ServerOrigin::First]).is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot inspect {unknown}: if the cluster was adopted, the reset of {erased} could cost \
         etcd its quorum"
    ))
    .hint(
        "find the cause with `smartup doctor -f FILE`. If a server is permanently lost, delete its \
         entry from cluster.yaml, and run the same command again",
    ))
}

#[cfg(test)]
mod tests;
