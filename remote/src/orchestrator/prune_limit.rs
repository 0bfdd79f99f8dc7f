//! Limits the number of nodes that one run prunes.

use config::Role;
use system::{Error, Result};

/// Checks that pruning the `unlisted` nodes is safe, so that a truncated cluster.yaml cannot empty
/// the cluster. Both arguments contain the role of each node.
///
/// # Errors
/// Fails with `Refused` if pruning would remove half or more of the servers, half or more of all
/// nodes, or every agent node of a cluster with several agent nodes. The error contains the node
/// counts.
pub(super) fn check_prune_limit(nodes: &[Role], unlisted: &[Role]) -> Result<()> {
    let is_server = |role: &&Role| **role == Role::Server;
    let servers = unlisted.iter().filter(is_server).count();
    let all_servers = nodes.iter().filter(is_server).count();
    let agents = unlisted.len() - servers;
    let all_agents = nodes.len() - all_servers;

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
        let role = |letter| {
            if letter == 's' {
                Role::Server
            } else {
                Role::Agent
            }
        };
        let nodes: Vec<_> = roles.chars().map(role).collect();
        check_prune_limit(&nodes, &nodes[nodes.len() - unlisted..]).map_err(|e| e.message)
    }

    #[test]
    fn prunes_only_less_than_half_of_the_nodes() {
        for (roles, unlisted) in [
            ("sssa", 1),
            ("aaass", 0),
            ("saaaa", 2),
            ("aasss", 1),
            ("s", 0),
            ("a", 0),
            ("sssssaas", 2),
            ("aassss", 1),
            ("ssssssaass", 2),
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
