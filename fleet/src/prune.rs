//! Limits how many nodes can be pruned because cluster.yaml does not list the nodes. This module
//! performs no I/O.

use cluster::Role;
use engine::{Error, Result};

use crate::protocol::ClusterNode;

/// Checks that pruning the `unlisted` nodes is safe, so that a truncated cluster.yaml cannot empty
/// the cluster.
///
/// # Errors
/// Fails with `Refused` if pruning would remove half or more of the servers, half or more of all
/// nodes, or every agent node of a cluster with several agent nodes. The error contains the node
/// counts.
pub(crate) fn check_prune_limit(nodes: &[ClusterNode], unlisted: &[&ClusterNode]) -> Result<()> {
    let is_server = |node: &&ClusterNode| node.role == Role::Server;
    let servers = unlisted.iter().copied().filter(is_server).count();
    let all_servers = nodes.iter().filter(is_server).count();
    let (agents, all_agents) = (unlisted.len() - servers, nodes.len() - all_servers);
    let counts = [
        ("servers", servers, all_servers, servers * 2 >= all_servers),
        (
            "nodes",
            unlisted.len(),
            nodes.len(),
            unlisted.len() * 2 >= nodes.len(),
        ),
        (
            "agent nodes",
            agents,
            all_agents,
            agents > 1 && agents == all_agents,
        ),
    ];
    for (group, pruned, total, too_many) in counts {
        if pruned > 0 && too_many {
            return Err(Error::refused(format!(
                "cannot prune {pruned} of {total} {group}: --prune refuses to remove half or more of \
                 the servers, half or more of all nodes, or all agent nodes"
            ))
            .hint(
                "check that cluster.yaml is complete. To remove the nodes anyway, run `smartup \
                 remove -f FILE NODE` for each node",
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the prune limit for a cluster with one node per letter of `roles` (`s` for a server,
    /// `a` for an agent node). The last `unlisted` nodes are missing from cluster.yaml.
    fn check(roles: &str, unlisted: usize) -> Result<(), String> {
        let node = |(n, role): (usize, char)| ClusterNode {
            name: format!("h{n}"),
            role: if role == 's' {
                Role::Server
            } else {
                Role::Agent
            },
            address: String::new(),
            has_attributes: false,
        };
        let nodes: Vec<_> = roles.chars().enumerate().map(node).collect();
        let pruned: Vec<_> = nodes.iter().rev().take(unlisted).collect();
        check_prune_limit(&nodes, &pruned).map_err(|e| e.message)
    }

    #[test]
    fn prunes_only_less_than_half_of_the_nodes() {
        for (roles, unlisted) in [
            ("sssa", 1),
            ("aaass", 0),
            ("saaaa", 2),
            ("aasss", 1),
            ("s", 0),
        ] {
            assert_eq!(check(roles, unlisted), Ok(()), "{roles} {unlisted}");
        }
        for (roles, unlisted, expected) in [
            ("sssaa", 3, "cannot prune 3 of 5 nodes:"),
            ("aaaasss", 2, "cannot prune 2 of 3 servers:"),
            // The file is truncated after exactly half of the nodes.
            ("sssaaa", 3, "cannot prune 3 of 6 nodes:"),
            ("aaaass", 1, "cannot prune 1 of 2 servers:"),
            // The file is truncated after the servers.
            ("sssaa", 2, "cannot prune 2 of 2 agent nodes:"),
        ] {
            let e = check(roles, unlisted).unwrap_err();
            assert!(e.starts_with(expected), "{e}");
        }
    }
}
