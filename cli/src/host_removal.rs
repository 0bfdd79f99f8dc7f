//! Removal of a host from the cluster over SSH, for `remove`, `apply --prune` and `replace`.

use cluster::{HostSpec, Role};
use engine::{Error, ErrorReason, EventReporter, Result};
use lifecycle::job::DryRun;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::host::HostInfo;
use lifecycle::job::removal::{LeaveCluster, RemoveNode, ResetHost};
use lifecycle::node_removal::{RemovalOptions, RemovalPart};
use lifecycle::reset::ResetMode;

use crate::cluster_nodes::identify_host;
use crate::remote::{RemoteHosts, UNREACHABLE_HINT};

/// A host that is to go.
pub struct DepartingHost {
    /// Name of the host in messages.
    pub name: String,
    /// Names and addresses of its node.
    pub called: Vec<String>,
    /// The host itself, or why it cannot be reached.
    pub reached: Result<HostSpec>,
}

/// Takes a host out of the cluster, and undoes there what smartup did if it can be reached. Answers
/// what was done, in words.
///
/// A healthy server leaves by itself and hands over the API traffic. Any other host is removed by
/// another server. The Node is deleted after k3s has stopped, because k3s would register the Node
/// again.
///
/// # Errors
/// As `node_removal::remove_node`; when no other server can be reached; refused when the host is in
/// another cluster, or an agent whose node is not there.
pub async fn remove_host(
    remote: &RemoteHosts,
    host: &DepartingHost,
    how: RemovalOptions,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let name = &host.name;
    let spec = match &host.reached {
        Ok(spec) => spec,
        Err(why) => {
            let all = RemovalPart::All;
            let mut done =
                remove_by_a_server(remote, host, &host.called, how, all, reporter).await?;
            if !done.is_empty() {
                done.push(format!(
                    "did not reset {name}: {}. If the host still exists, run `smartup reset \
                     --local --removed` on the host, so that the node does not register again \
                     when k3s restarts",
                    why.chain()
                ));
            }
            return Ok(done);
        }
    };
    let identity = identify_host(remote, spec).await?;
    let called = names_of_node(&host.called, &identity).map_err(|e| e.on_host(name))?;
    let by_a_server =
        async |part| remove_by_a_server(remote, host, &called, how, part, reporter).await;
    let role = identity.member.as_ref().map(|member| member.role);
    if role == Some(Role::Server) {
        match remote.run(spec, &LeaveCluster(how), reporter).await {
            Err(e) if e.is(ErrorReason::EtcdUnavailable) => {
                let what = format!(
                    "{name} cannot remove itself, so another server performs the removal: {}",
                    e.chain()
                );
                reporter.warn(what, None);
            }
            departure => return Ok(departure?.changes),
        }
    }
    // where k3s has ended with the membership, nobody would end the pods that are waited for
    let mut done = if role.is_some() || identity.runs_k3s {
        by_a_server(RemovalPart::Detach).await?
    } else {
        Vec::new()
    };
    if done.is_empty() && role == Some(Role::Agent) {
        return Err(Error::refused(format!(
            "cannot drain the agent node {name}: node {} not found",
            called.join(", ")
        ))
        .hint("to skip the drain, run `smartup reset --local --removed` on the agent node"));
    }
    let reset = ResetHost {
        packages: how.packages,
        mode: ResetMode::Removed,
    };
    remote.run(spec, &reset, reporter).await?;
    done.extend(by_a_server(RemovalPart::Node).await?);
    if done.is_empty() {
        done.push(format!("{name} is not a member of the cluster"));
    }
    done.push(format!("reverted smartup's changes on {name}"));
    Ok(done)
}

/// Runs the checks of [`remove_host`], and returns the changes that the removal would make.
pub async fn preview_removal(
    remote: &RemoteHosts,
    host: &DepartingHost,
    options: RemovalOptions,
) -> Result<Vec<String>> {
    let mut identifiers = host.called.clone();
    if let Ok(spec) = &host.reached {
        let info = identify_host(remote, spec).await?;
        identifiers = names_of_node(&host.called, &info).map_err(|e| e.on_host(&host.name))?;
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

/// Returns the changes to a removed host. `host` is `None` if the host is unreachable.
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

/// Names and addresses of the node of a host that can be asked. A member knows its node's name; one
/// that is none any more may have left a node of its address.
///
/// # Errors
/// Refuses if the hostname of a member has changed, because the wrong node could be drained.
fn names_of_node(called: &[String], host: &HostInfo) -> Result<Vec<String>> {
    let Some(member) = &host.member else {
        let addresses = host.addresses.iter().map(ToString::to_string);
        return Ok(called.iter().cloned().chain(addresses).collect());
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

/// Has another server of the file do a part of the removal.
async fn remove_by_a_server(
    remote: &RemoteHosts,
    host: &DepartingHost,
    called: &[String],
    how: RemovalOptions,
    part: RemovalPart,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let job = RemoveNode {
        identifiers: called.to_vec(),
        options: how,
        part,
    };
    let server = find_other_server(remote, &host.name).await?;
    remote.run(server, &job, reporter).await
}

/// The first other server of the file whose API works; else the first that can be reached, which
/// can say what is wrong.
async fn find_other_server<'a>(remote: &'a RemoteHosts, name: &str) -> Result<&'a HostSpec> {
    let (mut silent, mut reached) = (Vec::new(), None);
    for server in remote.cluster.servers().filter(|s| s.host.as_str() != name) {
        match remote.call(server, &ListNodes).await {
            Ok(_) => return Ok(server),
            Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
            Err(e) if e.is(ErrorReason::HostUnreachable) => {
                silent.push(format!("{}: {}", server.host, e.chain_with_hint()));
            }
            Err(_) => reached = reached.or(Some(server)),
        }
    }
    if let Some(server) = reached {
        return Ok(server);
    }
    Err(Error::failed(format!(
        "cannot reach any other server in cluster.yaml:\n  {}",
        silent.join("\n  ")
    ))
    .hint(UNREACHABLE_HINT))
}

#[cfg(test)]
mod tests {
    use lifecycle::job::host::MemberInfo;

    use super::*;

    #[test]
    fn a_member_is_identified_by_its_node_name() {
        let called = ["node4.example.org".to_owned()];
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
        assert_eq!(names_of_node(&called, &host).unwrap(), ["node4"]);
        host.node = "renamed".parse().ok();
        assert!(names_of_node(&called, &host).is_err());
        // Another host can have the name of a former member.
        host.member = None;
        let names = names_of_node(&called, &host).unwrap();
        assert_eq!(names, ["node4.example.org", "10.0.0.14"]);
    }
}
