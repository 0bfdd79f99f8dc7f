//! Removal of a host from the cluster, for `remove` and `apply --prune`.

use config::{HostSpec, Role};
use host::job::cluster::ListNodes;
use host::job::host::HostInfo;
use host::job::removal::{LeaveCluster, RemoveNode, ResetHost};
use host::removal::node::{NodeRemoval, RemovalOptions, RemovalPart};
use host::removal::reset::ResetMode;
use system::{Error, ErrorReason, EventReporter, Result, UndoOutcome, UndoneChange};

use crate::hosts::cluster_nodes::identify_host;
use crate::hosts::remote::UNREACHABLE_HINT;
use crate::hosts::set::HostSet;

pub struct DepartingHost {
    pub name: String,
    /// The names and addresses that identify the host's node.
    pub identifiers: Vec<String>,
    /// The connection settings of the departing host, or the error if the host is unreachable or
    /// unknown.
    pub reached: Result<HostSpec>,
}

/// Removes a host from the cluster, and reverts smartup's changes on the host if the host is
/// reachable. Returns a description of each change, which a dry run skips.
///
/// A healthy server leaves by itself and hands over the API traffic. Any other host is removed by
/// another server. The Node is deleted after k3s has stopped, because k3s would register the Node
/// again.
///
/// # Errors
/// Fails if `host::removal::node::remove_node` fails, or if no other server is reachable.
/// Refuses if the host belongs to another cluster, or if the host is an agent node without a Node
/// object.
pub async fn remove_host(
    hosts: &dyn HostSet,
    host: &DepartingHost,
    options: RemovalOptions,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let name = &host.name;
    let remove_part = async |identifiers: &[String], part| {
        let job = RemoveNode {
            identifiers: identifiers.to_vec(),
            options,
            part,
        };

        let server = find_other_server(hosts, name).await?;
        if hosts.is_dry_run() {
            let changes = hosts.dry_run(server, &job).await?;
            return Ok(NodeRemoval {
                changes,
                successor: None,
            });
        }
        hosts.run(server, &job, reporter).await
    };

    let spec = match &host.reached {
        // A local run reaches no other server that could take over after a failure.
        Ok(spec) if hosts.is_local() => return leave_cluster(hosts, spec, options, reporter).await,
        Ok(spec) => spec,
        Err(error) => {
            let NodeRemoval {
                mut changes,
                successor,
            } = remove_part(&host.identifiers, RemovalPart::All).await?;
            if !changes.is_empty() && !hosts.is_dry_run() {
                changes.push(cleanup_advice(
                    name,
                    successor,
                    (!hosts.is_local()).then_some(error),
                ));
            }
            return Ok(changes);
        }
    };

    let identity = identify_host(hosts, spec).await?;
    let identifiers =
        node_identifiers(&host.identifiers, &identity).map_err(|e| e.on_host(name))?;
    let role = identity.member.as_ref().map(|member| member.role);

    if role == Some(Role::Server) {
        match leave_cluster(hosts, spec, options, reporter).await {
            Err(e) if e.is(ErrorReason::EtcdUnavailable) => {
                let message = format!(
                    "{name} cannot remove itself, so another server performs the removal: {}",
                    e.chain()
                );
                reporter.warn(message, None);
            }
            changes => return changes,
        }
    }

    // The drain is skipped for a former member on which k3s has stopped, because no kubelet would
    // terminate the evicted pods.
    let mut changes = if role.is_some() || identity.runs_k3s {
        remove_part(&identifiers, RemovalPart::Detach)
            .await?
            .changes
    } else {
        Vec::new()
    };
    if changes.is_empty() && role == Some(Role::Agent) {
        return Err(Error::refused(format!(
            "cannot drain the agent node {name}: node {} not found",
            identifiers.join(", ")
        ))
        .hint("to skip the drain, run `smartup reset --local --removed` on the agent node"));
    }

    let reset = ResetHost {
        packages: options.packages,
        mode: ResetMode::Removed,
    };
    let reverted = hosts.change_reporting(spec, &reset, reporter).await?;

    changes.extend(remove_part(&identifiers, RemovalPart::Node).await?.changes);
    // In a dry run, both parts list the etcd member.
    changes.dedup();
    changes.extend(hosts.planned());

    if let Some(reverted) = reverted {
        if changes.is_empty() {
            changes.push(format!("{name} is not a member of the cluster"));
        }
        changes.push(format!("reverted smartup's changes on {name}"));
        changes.extend(describe_kept(name, &reverted));
    }

    Ok(changes)
}

/// Makes a server remove itself from the cluster and reset its host. Returns a description of each
/// change.
async fn leave_cluster(
    hosts: &dyn HostSet,
    server: &HostSpec,
    options: RemovalOptions,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let job = LeaveCluster(options);
    if hosts.is_dry_run() {
        return hosts.dry_run(server, &job).await;
    }

    let name = server.host.as_str();
    let departure = hosts.run(server, &job, reporter).await?;
    let mut changes = departure.changes;
    changes.push(format!("reverted smartup's changes on {name}"));
    changes.extend(describe_kept(name, &departure.reverted));
    Ok(changes)
}

/// Returns a line for each item that the reset has kept on the host `name`.
fn describe_kept(name: &str, undone: &[UndoneChange]) -> Vec<String> {
    undone
        .iter()
        .filter(|change| change.outcome == UndoOutcome::Kept)
        .map(|change| format!("kept on {name}: {}", change.description))
        .collect()
}

/// Returns the next step after the removal of a node whose host was not reset. `cause` is the
/// reason why the host was unreachable, or `None` in a local run.
fn cleanup_advice(name: &str, successor: Option<String>, cause: Option<&Error>) -> String {
    match (successor, cause) {
        (Some(other), _) => format!(
            "The host with the address of {name} stays in the cluster as node {other}. Do not \
             reset that host."
        ),
        (None, None) => {
            format!("If {name} is still running, run `smartup reset --removed` on that host.")
        }
        (None, Some(error)) => format!(
            "did not reset {name}: {}. If the host still exists, run `smartup reset --local \
             --removed` on the host, so that the node does not register again when k3s restarts",
            error.chain()
        ),
    }
}

/// Returns the names and addresses that identify the node of a reachable host. A cluster member
/// reports its node name. A former member may have left a Node object with one of the host's
/// addresses.
///
/// # Errors
/// Refuses if the hostname of a member has changed, because the wrong node could be drained.
fn node_identifiers(identifiers: &[String], host: &HostInfo) -> Result<Vec<String>> {
    let Some(member) = &host.member else {
        let addresses = host.addresses.iter().map(ToString::to_string);
        return Ok(identifiers.iter().cloned().chain(addresses).collect());
    };

    if let Some(current) = &host.node {
        k3s_safety::identity::check_node_name(member.node.as_ref(), current)?;
    }
    // etcd also identifies a member by its address.
    let address = (member.role == Role::Server).then(|| member.address.to_string());
    Ok(member
        .node
        .iter()
        .map(ToString::to_string)
        .chain(address)
        .collect())
}

/// Returns the first server in cluster.yaml, other than `name`, that has a working Kubernetes API.
/// Falls back to the first reachable server, which can then report the problem.
async fn find_other_server<'a>(hosts: &'a dyn HostSet, name: &str) -> Result<&'a HostSpec> {
    if let Some(local) = hosts.local() {
        return Ok(local);
    }

    let mut unreachable = Vec::new();
    let mut reached = None;
    for server in hosts
        .servers()
        .into_iter()
        .filter(|s| s.host.as_str() != name)
    {
        match hosts.call(server, &ListNodes).await {
            Ok(_) => return Ok(server),
            Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
            Err(e) if e.is(ErrorReason::HostUnreachable) => {
                unreachable.push(format!("{}: {}", server.host, e.chain_with_hint()));
            }
            Err(_) => reached = reached.or(Some(server)),
        }
    }

    if let Some(server) = reached {
        return Ok(server);
    }
    Err(Error::failed(format!(
        "cannot reach any other server in cluster.yaml:\n  {}",
        unreachable.join("\n  ")
    ))
    .hint(UNREACHABLE_HINT))
}

#[cfg(test)]
mod tests {
    use host::job::host::MemberInfo;

    use super::*;

    #[test]
    fn a_member_is_identified_by_its_node_name() {
        let identifiers = ["node4.example.org".to_owned()];
        let address = "10.0.0.14".parse().unwrap();
        let mut host = HostInfo {
            node: "Node4".parse().ok(),
            addresses: vec![address],
            member: Some(MemberInfo {
                role: Role::Agent,
                node: "node4".parse().ok(),
                address,
                holds_vip: false,
                first: false,
            }),
            adopted: false,
            ca: None,
            runs_k3s: true,
        };
        assert_eq!(node_identifiers(&identifiers, &host).unwrap(), ["node4"]);
        host.node = "renamed".parse().ok();
        assert!(node_identifiers(&identifiers, &host).is_err());
        // Another host can have the name of a former member.
        host.member = None;
        let names = node_identifiers(&identifiers, &host).unwrap();
        assert_eq!(names, ["node4.example.org", "10.0.0.14"]);
    }
}
