//! Removal of a host from the cluster over SSH, for `remove`, `apply --prune` and `replace`.

use cluster::{HostSpec, Role};
use engine::{Error, EventReporter, Result};
use fleet::protocol::{HostIdentity, LeaveOptions, NodeJob, RemovalPart};

use crate::cluster_nodes::{identify_host, list_nodes_on};
use crate::remote::{RemoteHosts, UNREACHABLE_HINT, parse_answer};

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
/// A server leaves by itself, which gives the VIP away first. An agent is drained by a server; its
/// node goes when its k3s has ended, which would bring the node back.
///
/// # Errors
/// As `node_removal::remove_node`; when no other server can be reached; refused when the host is in
/// another cluster, or an agent whose node is not there.
pub async fn remove_host(
    remote: &RemoteHosts,
    host: &DepartingHost,
    how: LeaveOptions,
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
                    "{name} itself was not touched: {}. If it lives, its node comes back when \
                     its k3s restarts: smartup reset there",
                    why.chain()
                ));
            }
            return Ok(done);
        }
    };
    let identity = identify_host(remote, spec).await?;
    let called = names_of_node(&host.called, &identity);
    let by_a_server =
        async |part| remove_by_a_server(remote, host, &called, how, part, reporter).await;
    let role = identity.member.map(|member| member.role);
    if role == Some(Role::Server) {
        let left = remote.run_job(spec, NodeJob::Leave(how), reporter).await;
        let done: Vec<String> = parse_answer(left)?;
        if !done.is_empty() {
            return Ok(done);
        }
    }
    // where k3s has ended with the membership, nobody would end the pods that are waited for
    let mut done = if role.is_some() || identity.runs_k3s {
        by_a_server(RemovalPart::Drain).await?
    } else {
        Vec::new()
    };
    if done.is_empty() && role == Some(Role::Agent) {
        return Err(Error::refused(format!(
            "{name} is an agent of the cluster, but there is no node {}: its pods cannot be moved",
            identity.name
        ))
        .hint(
            "smartup reset there takes it out as it is; if its k3s restarts, the node comes \
             back, and it can be removed",
        ));
    }
    let reset = NodeJob::Reset {
        packages: how.packages,
    };
    remote.run_job(spec, reset, reporter).await?;
    done.extend(by_a_server(RemovalPart::Node).await?);
    if done.is_empty() {
        done.push(format!("{name} is not in the cluster"));
    }
    done.push(format!("undone on {name} what smartup did there"));
    Ok(done)
}

/// Names and addresses of the node of a host that can be asked. A member knows its node's name; one
/// that is none any more may have left a node of its address.
fn names_of_node(called: &[String], identity: &HostIdentity) -> Vec<String> {
    if identity.member.is_some() {
        return vec![identity.name.clone()];
    }
    let addresses = identity.addresses.iter().map(ToString::to_string);
    called.iter().cloned().chain(addresses).collect()
}

/// Has another server of the file do a part of the removal.
async fn remove_by_a_server(
    remote: &RemoteHosts,
    host: &DepartingHost,
    called: &[String],
    how: LeaveOptions,
    part: RemovalPart,
    reporter: &EventReporter,
) -> Result<Vec<String>> {
    let job = NodeJob::Remove {
        called: called.to_vec(),
        how,
        part,
    };
    let server = find_other_server(remote, &host.name).await?;
    parse_answer(remote.run_job(server, job, reporter).await)
}

/// The first other server of the file whose API works; else the first that can be reached, which
/// can say what is wrong.
async fn find_other_server<'a>(remote: &'a RemoteHosts, name: &str) -> Result<&'a HostSpec> {
    let (mut silent, mut reached) = (Vec::new(), None);
    for server in remote.cluster.servers().filter(|s| s.host.as_str() != name) {
        match remote.check_reachable(server).await {
            Ok(()) if list_nodes_on(remote, server).await.is_ok() => return Ok(server),
            Ok(()) => reached = reached.or(Some(server)),
            Err(e) => silent.push(format!("{}: {}", server.host, e.chain_with_hint())),
        }
    }
    if let Some(server) = reached {
        return Ok(server);
    }
    Err(Error::failed(format!(
        "no other server of the file can be reached:\n  {}",
        silent.join("\n  ")
    ))
    .hint(UNREACHABLE_HINT))
}

#[cfg(test)]
mod tests {
    use fleet::protocol::MemberIdentity;

    use super::*;

    #[test]
    fn a_member_is_called_as_it_says_itself() {
        let called = ["node4.example.org".to_owned()];
        let mut host = HostIdentity {
            name: "node4".into(),
            addresses: vec!["10.0.0.14".parse().unwrap()],
            member: Some(MemberIdentity {
                role: Role::Agent,
                vip: "10.0.0.10".parse().unwrap(),
            }),
            runs_k3s: true,
        };
        assert_eq!(names_of_node(&called, &host), ["node4"]);
        // its name may be another host's by now
        host.member = None;
        let names = names_of_node(&called, &host);
        assert_eq!(names, ["node4.example.org", "10.0.0.14"]);
    }
}
