//! Removal of a host from the cluster over SSH, for `remove`, `apply --prune` and `replace`.

use cluster::{HostSpec, Role};
use engine::{Error, ErrorReason, EventReporter, Result};
use lifecycle::job::DryRun;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::host::HostInfo;
use lifecycle::job::removal::{LeaveCluster, RemoveNode, ResetHost};
use lifecycle::removal::node::{RemovalOptions, RemovalPart};
use lifecycle::removal::reset::ResetMode;

use crate::hosts::cluster_nodes::identify_host;
use crate::hosts::remote::{RemoteHosts, UNREACHABLE_HINT};

/// A host that will be removed from the cluster.
pub struct DepartingHost {
    /// The name of the departing host, as shown in messages.
    pub name: String,
    /// The names and addresses that identify the host's node.
    pub identifiers: Vec<String>,
    /// The connection settings of the departing host, or the error if the host is unreachable or
    /// unknown.
    pub reached: Result<HostSpec>,
}

/// Removes a host from the cluster, and reverts smartup's changes on the host if the host is
/// reachable. Returns a description of each change.
///
/// A healthy server leaves by itself and hands over the API traffic. Any other host is removed by
/// another server. The Node is deleted after k3s has stopped, because k3s would register the Node
/// again.
///
/// # Errors
/// Fails if `lifecycle::removal::node::remove_node` fails, or if no other server is reachable.
/// Refuses if the host belongs to another cluster, or if the host is an agent node without a Node
/// object.
pub async fn remove_host(
    remote: &RemoteHosts,
    host: &DepartingHost,
    options: RemovalOptions,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let name = &host.name;
    let spec = match &host.reached {
        Ok(spec) => spec,
        Err(error) => {
            let all = RemovalPart::All;
            let mut changes =
                remove_via_server(remote, host, &host.identifiers, options, all, reporter).await?;
            if !changes.is_empty() {
                changes.push(format!(
                    "did not reset {name}: {}. If the host still exists, run `smartup reset \
                     --local --removed` on the host, so that the node does not register again \
                     when k3s restarts",
                    error.chain()
                ));
            }
            return Ok(changes);
        }
    };
    let identity = identify_host(remote, spec).await?;
    let identifiers =
        node_identifiers(&host.identifiers, &identity).map_err(|e| e.on_host(name))?;
    let remove_part =
        async |part| remove_via_server(remote, host, &identifiers, options, part, reporter).await;
    let role = identity.member.as_ref().map(|member| member.role);
    if role == Some(Role::Server) {
        match remote.run(spec, &LeaveCluster(options), reporter).await {
            Err(e) if e.is(ErrorReason::EtcdUnavailable) => {
                let message = format!(
                    "{name} cannot remove itself, so another server performs the removal: {}",
                    e.chain()
                );
                reporter.warn(message, None);
            }
            departure => return Ok(departure?.changes),
        }
    }
    // The drain is skipped for a former member on which k3s has stopped, because no kubelet would
    // terminate the evicted pods.
    let mut changes = if role.is_some() || identity.runs_k3s {
        remove_part(RemovalPart::Detach).await?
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
    remote.run(spec, &reset, reporter).await?;
    changes.extend(remove_part(RemovalPart::Node).await?);
    if changes.is_empty() {
        changes.push(format!("{name} is not a member of the cluster"));
    }
    changes.push(format!("reverted smartup's changes on {name}"));
    Ok(changes)
}

/// Runs the checks of [`remove_host`], and returns the changes that the removal would make.
pub async fn preview_removal(
    remote: &RemoteHosts,
    host: &DepartingHost,
    options: RemovalOptions,
) -> Result<Vec<String>> {
    let mut identifiers = host.identifiers.clone();
    if let Ok(spec) = &host.reached {
        let info = identify_host(remote, spec).await?;
        identifiers =
            node_identifiers(&host.identifiers, &info).map_err(|e| e.on_host(&host.name))?;
        if info
            .member
            .is_some_and(|member| member.role == Role::Server)
        {
            match remote.call(spec, &DryRun(LeaveCluster(options))).await {
                // Another server would remove this server.
                Err(e) if e.is(ErrorReason::EtcdUnavailable) => {}
                changes => return changes,
            }
        }
    }
    let job = RemoveNode {
        identifiers,
        options,
        part: RemovalPart::All,
    };
    let server = find_other_server(remote, &host.name).await?;
    let mut changes = remote.call(server, &DryRun(job)).await?;
    changes.extend(preview_reset(remote, host.reached.as_ref().ok(), options).await?);
    Ok(changes)
}

/// Returns the changes that the reset after a removal would make on the host. `host` is `None` if
/// the host is unreachable.
pub async fn preview_reset(
    remote: &RemoteHosts,
    host: Option<&HostSpec>,
    options: RemovalOptions,
) -> Result<Vec<String>> {
    let reset = ResetHost {
        packages: options.packages,
        mode: ResetMode::Removed,
    };
    remote.preview(host, &DryRun(reset)).await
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
        lifecycle::check_node_name(member.node.as_ref(), current)?;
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

/// Runs one part of the removal on another server from cluster.yaml.
async fn remove_via_server(
    remote: &RemoteHosts,
    host: &DepartingHost,
    identifiers: &[String],
    options: RemovalOptions,
    part: RemovalPart,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let job = RemoveNode {
        identifiers: identifiers.to_vec(),
        options,
        part,
    };
    let server = find_other_server(remote, &host.name).await?;
    remote.run(server, &job, reporter).await
}

/// Returns the first server in cluster.yaml, other than `name`, that has a working Kubernetes API.
/// Falls back to the first reachable server, which can then report the problem.
async fn find_other_server<'a>(remote: &'a RemoteHosts, name: &str) -> Result<&'a HostSpec> {
    let (mut unreachable, mut reached) = (Vec::new(), None);
    for server in remote.cluster.servers().filter(|s| s.host.as_str() != name) {
        match remote.call(server, &ListNodes).await {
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
    use lifecycle::job::host::MemberInfo;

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
