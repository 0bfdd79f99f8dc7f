//! `apply --prune`: nodes that the file does not list leave the cluster, once its hosts are well.

use std::time::{Duration, Instant};

use cluster::{HostSpec, NodeName, Role, SshHost};
use engine::{Error, EventReporter, Result, StateChange, StepOutcome};
use fleet::apply::HostNews;
use fleet::orchestrator::{HostEnd, HostId, ListedHost, Orchestrator};
use fleet::protocol::ClusterNode;
use k3s::NodeInfo;
use lifecycle::job::removal::ForecastRemovals;
use lifecycle::node_removal::RemovalOptions;

use crate::cluster_nodes::{ask_node_name, list_nodes, wait_until_ready};
use crate::host_removal::{DepartingHost, remove_host};
use crate::output::{self, MultiHostProgress};
use crate::prompt_target;
use crate::remote::RemoteHosts;
use crate::signals::stop_twice;

/// Name of this among the steps of a host.
const STEP: &str = "node removal";

/// Options as `smartup remove` has them by default: budgets and volumes are respected.
pub const HOW: RemovalOptions = RemovalOptions {
    force: false,
    timeout: Duration::from_secs(600),
    packages: false,
};

/// Adds the nodes that would go to the report where the orchestrator refuses that, and with it all
/// else. Answers whether it does.
pub fn report_refusal(orchestrator: &mut Orchestrator, hosts: &mut MultiHostProgress) -> bool {
    let Some(error) = orchestrator.prune_refusal() else {
        return false;
    };
    let refused = HostEnd::Failed {
        error,
        unknown: false,
    };
    let nodes = departing_nodes(orchestrator);
    let Some((first, others)) = nodes.split_first() else {
        // nobody could list them
        let listed = orchestrator.host_ends().next().map(|(host, _, _)| host);
        if let Some(host) = listed {
            orchestrator.amend_end(host, refused);
        }
        return true;
    };
    add_node(orchestrator, hosts, first, refused);
    for node in others {
        let end = HostEnd::NotStarted("--prune would remove too many nodes".into());
        add_node(orchestrator, hosts, node, end);
    }
    true
}

/// The nodes that would go, for the question; nothing where they stay.
pub fn describe_departing(orchestrator: &Orchestrator) -> Vec<String> {
    let nodes = departing_nodes(orchestrator).into_iter();
    nodes
        .map(|n| {
            format!(
                "  {} ({}): remove the node, because cluster.yaml does not list the node",
                n.name, n.role
            )
        })
        .collect()
}

/// Has the nodes that the file does not list leave the cluster, one after the other, where all its
/// hosts are well; adds to the report what came of each. `agreed`: whether the user need not be
/// asked; None = a plan.
///
/// # Errors
/// When the user cannot be asked.
pub async fn remove_unlisted(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut MultiHostProgress,
    agreed: Option<bool>,
) -> Result<()> {
    let nodes = departing_nodes(orchestrator);
    if nodes.is_empty() {
        return Ok(());
    }
    let obstacle = if !orchestrator.results().all_succeeded() {
        Some("nodes are removed only after the changes have succeeded on all hosts in cluster.yaml")
    } else if agreed == Some(false) && !orchestrator.has_started() {
        let question = format!(
            "Planned changes:\n{}\n",
            describe_departing(orchestrator).join("\n")
        );
        let agreed = output::suspend_live_lines(|| {
            output::ask_yes_no(&prompt_target::config(&remote.file), &question)
        })?;
        (!agreed).then_some("the removal was not confirmed")
    } else {
        None
    };
    if let Some(why) = obstacle {
        for node in &nodes {
            add_node(orchestrator, hosts, node, HostEnd::NotStarted(why.into()));
        }
        return Ok(());
    }
    if agreed.is_none() {
        forecast_removals(remote, orchestrator, hosts, &nodes).await;
        return Ok(());
    }
    let staying: Vec<NodeName> = orchestrator
        .host_ends()
        .filter_map(|(host, _, _)| orchestrator.node_name(host).cloned())
        .collect();
    let stop = stop_twice()?;
    let unready = wait_until_ready(remote, &staying).await.err();
    let mut obstacle = unready.map(|e| e.chain());
    for node in &nodes {
        let host = orchestrator.add_host(list_node(node));
        hosts.add_host(&node.name);
        let end = match &obstacle {
            Some(why) => HostEnd::NotStarted(why.clone()),
            None if stop.is_cancelled() => {
                HostEnd::NotStarted("the command was interrupted".into())
            }
            None => remove_node(remote, node, host, hosts).await,
        };
        if matches!(end, HostEnd::Failed { .. }) {
            obstacle = Some(format!("the removal of {} failed", node.name));
        }
        hosts.handle_news(host, &HostNews::Ended(&end));
        orchestrator.amend_end(host, end);
    }
    Ok(())
}

/// The nodes that go, agents first; none where they stay.
fn departing_nodes(orchestrator: &Orchestrator) -> Vec<ClusterNode> {
    let nodes = orchestrator.unlisted_nodes().unwrap_or_default();
    let mut nodes: Vec<_> = nodes
        .into_iter()
        .filter(|_| orchestrator.prunes())
        .cloned()
        .collect();
    nodes.sort_by_key(|node| node.role == Role::Server);
    nodes
}

fn list_node(node: &ClusterNode) -> ListedHost {
    ListedHost {
        name: node.name.clone(),
        role: node.role,
        witness: false,
        selected: true,
    }
}

/// Adds a node to the report that has come to its end.
fn add_node(
    orchestrator: &mut Orchestrator,
    hosts: &mut MultiHostProgress,
    node: &ClusterNode,
    end: HostEnd,
) {
    let host = orchestrator.add_host(list_node(node));
    hosts.add_host(&node.name);
    hosts.handle_news(host, &HostNews::Ended(&end));
    orchestrator.amend_end(host, end);
}

/// Adds to a plan what would become of the nodes, and whether etcd bears it.
async fn forecast_removals(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut MultiHostProgress,
    nodes: &[ClusterNode],
) {
    let begun = Instant::now();
    let job = ForecastRemovals {
        nodes: nodes.iter().map(|n| n.name.clone()).collect(),
        joining: count_new_servers(orchestrator),
        force: HOW.force,
    };
    let quiet = EventReporter::default();
    let forecasts = remote.run_on_a_server(|_| job.clone(), &quiet).await;
    let mut forecasts = forecasts.map(Vec::into_iter);
    for node in nodes {
        let forecast = match &mut forecasts {
            Ok(forecasts) => forecasts
                .next()
                .map_or(Ok(String::new()), |f| match f.refusal {
                    Some(refusal) => Err(refusal.into()),
                    None => Ok(f.description),
                }),
            Err(e) => Err(Error::failed(format!(
                "cannot check whether the node can be removed: {}",
                e.chain()
            ))),
        };
        match forecast {
            Ok(what) => {
                let host = orchestrator.add_host(list_node(node));
                hosts.add_host(&node.name);
                let changes = vec![StateChange::new(what)];
                let outcome = StepOutcome::WouldChange;
                hosts.add_step(orchestrator, host, STEP, outcome, changes, begun.elapsed());
                hosts.handle_news(host, &HostNews::Ended(&HostEnd::WouldChange));
            }
            Err(error) => add_node(orchestrator, hosts, node, failed_removal(node, error)),
        }
    }
}

/// Number of the file's servers that are no nodes of the cluster yet.
fn count_new_servers(orchestrator: &Orchestrator) -> usize {
    orchestrator
        .host_ends()
        .filter(|(host, listed, _)| {
            let name = orchestrator.node_name(*host);
            listed.role == Role::Server
                && name.is_none_or(|n| orchestrator.cluster_node(n).is_none())
        })
        .count()
}

/// Removes a node, and shows what happens meanwhile. Once begun it is not given up: half of it
/// would be worse than either.
async fn remove_node(
    remote: &RemoteHosts,
    node: &ClusterNode,
    host: HostId,
    hosts: &mut MultiHostProgress,
) -> HostEnd {
    let removal = async |reporter: &EventReporter| {
        let reached = find_host(remote, node).await;
        if let Err(why) = &reached {
            refuse_live_node(&list_nodes(remote).await?, &node.name, why)?;
        }
        let departing = DepartingHost {
            name: node.name.clone(),
            // a host of the file may have its address by now
            called: vec![node.name.clone()],
            reached,
        };
        remove_host(remote, &departing, HOW, reporter).await
    };
    match output::relay_events(removal, |news| hosts.handle_news(host, news)).await {
        Ok(done) => HostEnd::Removed(done),
        Err(error) => failed_removal(node, error),
    }
}

/// Checks that a node whose host cannot be reached is dead: of one that lives etcd would lose a
/// member, and its k3s would go on.
fn refuse_live_node(nodes: &[NodeInfo], name: &str, why: &Error) -> Result<()> {
    if !nodes.iter().any(|n| n.name == name && n.is_running()) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "the node is running, but its host is unreachable: {}",
        why.chain()
    ))
    .hint(
        "if the host has just failed, wait a minute for the node to become NotReady, then run \
        the same command again",
    ))
}

fn failed_removal(node: &ClusterNode, mut error: Error) -> HostEnd {
    let by_hand = format!(
        "run `smartup remove -f FILE {}` to remove the node manually",
        node.name
    );
    error.hint = Some(match error.hint {
        Some(hint) => format!("{hint}. Alternatively, {by_hand}"),
        None => by_hand,
    });
    HostEnd::Failed {
        error,
        unknown: false,
    }
}

/// The host of a node that the file does not list: reached by the node's name or else its address,
/// with the settings for all hosts.
async fn find_host(remote: &RemoteHosts, node: &ClusterNode) -> Result<HostSpec> {
    let mut failures = Vec::new();
    for name in [&node.name, &node.address] {
        let host = remote
            .cluster
            .unlisted_host(name.parse::<SshHost>()?, node.role);
        match ask_node_name(remote, &host).await {
            Ok(found) if found == node.name => return Ok(host),
            Ok(found) => failures.push(format!("the host at {name} is a different node ({found})")),
            Err(e) => failures.push(e.chain()),
        }
    }
    failures.dedup();
    Err(Error::failed(failures.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dead_node_goes_without_its_host() {
        let node = |name: &str, ready: &str| NodeInfo {
            name: name.into(),
            role: Role::Server,
            witness: false,
            ready: ready.into(),
            reason: None,
            version: String::new(),
            address: String::new(),
            cordoned: false,
            has_file_attributes: false,
        };
        let nodes = [node("h1", "True"), node("h2", "Unknown")];
        let refusal = |name: &str| {
            let refused = refuse_live_node(&nodes, name, &Error::failed("no route to host"));
            refused.err().map(|e| e.what)
        };
        let said = refusal("h1").unwrap();
        assert!(said.ends_with("no route to host"), "{said}");
        assert_eq!((refusal("h2"), refusal("h3")), (None, None));
    }
}
