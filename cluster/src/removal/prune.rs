//! `apply --prune`: removes the nodes that cluster.yaml does not list, after all listed hosts have
//! succeeded.

use std::time::Duration;

use config::{HostSpec, NodeName, Role, SshHost};
use host::job::removal::ForecastRemovals;
use host::removal::node::RemovalOptions;
use kubernetes::NodeInfo;
use remote::apply::HostActivity;
use remote::orchestrator::{HostId, HostOutcome, ListedHost, Orchestrator};
use remote::protocol::ClusterNode;
use system::{Error, EventReporter, Result, StateChange, StepOutcome};
use tokio::time::Instant;

use crate::console::{ApplyMode, HostProgress, relay_events};
use crate::hosts::cluster_nodes::{list_nodes, query_node_name, wait_until_ready};
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;
use crate::removal::host_removal::{DepartingHost, remove_host};

/// The step name under which a plan lists the removal of a pruned node.
const STEP: &str = "node removal";

/// The options for pruning a node. The options equal the defaults of `smartup remove`, which
/// respect PodDisruptionBudgets and local volumes.
pub const REMOVAL_OPTIONS: RemovalOptions = RemovalOptions {
    force: false,
    timeout: Duration::from_secs(600),
    packages: false,
};

/// Returns true if the orchestrator refuses to prune, which also blocks all other changes. In that
/// case, adds the refusal and the unlisted nodes to the report.
pub fn report_refusal(orchestrator: &mut Orchestrator, hosts: &mut dyn HostProgress) -> bool {
    let Some(error) = orchestrator.prune_refusal() else {
        return false;
    };

    let refused = HostOutcome::Failed {
        error,
        unknown: false,
    };
    let nodes = departing_nodes(orchestrator);
    let Some((first, others)) = nodes.split_first() else {
        // No server could list the nodes, so the first host reports the refusal.
        let listed = orchestrator.host_outcomes().next().map(|(host, _, _)| host);
        if let Some(host) = listed {
            orchestrator.set_outcome(host, refused);
        }
        return true;
    };

    add_node(orchestrator, hosts, first, refused);
    for node in others {
        let outcome = HostOutcome::NotStarted("--prune would remove too many nodes".into());
        add_node(orchestrator, hosts, node, outcome);
    }
    true
}

/// Returns one line per pruned node for the confirmation prompt. The list is empty without
/// `--prune`.
pub fn describe_departing(orchestrator: &Orchestrator) -> Vec<String> {
    departing_nodes(orchestrator)
        .into_iter()
        .map(|n| {
            format!(
                "  {} ({}): remove the node, because cluster.yaml does not list the node",
                n.name, n.role
            )
        })
        .collect()
}

/// Removes the nodes that cluster.yaml does not list, one at a time, if all listed hosts have
/// succeeded. Adds the outcome of each node to the report.
///
/// # Errors
/// Fails if the user cannot be prompted.
pub async fn remove_unlisted(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    mode: ApplyMode,
) -> Result<()> {
    let nodes = departing_nodes(orchestrator);
    if nodes.is_empty() {
        return Ok(());
    }

    let blocker = if !orchestrator.results().all_succeeded() {
        Some("nodes are removed only after the changes have succeeded on all hosts in cluster.yaml")
    } else if mode == ApplyMode::Prompt && !orchestrator.has_started() {
        let question = format!(
            "Planned changes:\n{}\n",
            describe_departing(orchestrator).join("\n")
        );
        let agreed = remote
            .console
            .confirm(&prompt_target::config(&remote.file), &question)?;
        (!agreed).then_some("the removal was not confirmed")
    } else {
        None
    };

    if let Some(reason) = blocker {
        for node in &nodes {
            add_node(
                orchestrator,
                hosts,
                node,
                HostOutcome::NotStarted(reason.into()),
            );
        }
        return Ok(());
    }

    if mode == ApplyMode::Plan {
        forecast_removals(remote, orchestrator, hosts, &nodes).await;
        return Ok(());
    }

    let remaining: Vec<NodeName> = orchestrator
        .host_outcomes()
        .filter_map(|(host, _, _)| orchestrator.node_name(host).cloned())
        .collect();
    let stop = remote.console.stop_token()?;
    let unready = wait_until_ready(remote, &remaining).await.err();
    let mut blocker = unready.map(|e| e.chain());

    for node in &nodes {
        let host = orchestrator.add_host(list_node(node));
        hosts.add_host(&node.name);

        let outcome = match &blocker {
            Some(reason) => HostOutcome::NotStarted(reason.clone()),
            None if stop.is_cancelled() => {
                HostOutcome::NotStarted("the command was interrupted".into())
            }
            None => remove_node(remote, node, host, hosts).await,
        };

        if matches!(outcome, HostOutcome::Failed { .. }) {
            blocker = Some(format!("the removal of {} failed", node.name));
        }
        hosts.handle_activity(host, &HostActivity::Ended(&outcome));
        orchestrator.set_outcome(host, outcome);
    }

    Ok(())
}

/// Returns the nodes to prune, with agent nodes first. The list is empty without `--prune`.
fn departing_nodes(orchestrator: &Orchestrator) -> Vec<ClusterNode> {
    if !orchestrator.prunes() {
        return Vec::new();
    }

    let mut nodes: Vec<_> = orchestrator
        .unlisted_nodes()
        .unwrap_or_default()
        .into_iter()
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

fn add_node(
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    node: &ClusterNode,
    outcome: HostOutcome,
) {
    let host = orchestrator.add_host(list_node(node));
    hosts.add_host(&node.name);
    hosts.handle_activity(host, &HostActivity::Ended(&outcome));
    orchestrator.set_outcome(host, outcome);
}

/// Adds the predicted removal of each node to a plan, including whether etcd would keep its quorum.
async fn forecast_removals(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    nodes: &[ClusterNode],
) {
    let started = Instant::now();
    let job = ForecastRemovals {
        nodes: nodes.iter().map(|n| n.name.clone()).collect(),
        joining: count_new_servers(orchestrator),
        force: REMOVAL_OPTIONS.force,
    };

    let quiet = EventReporter::default();
    let mut forecasts = remote
        .run_on_a_server(|_| job.clone(), &quiet)
        .await
        .map(Vec::into_iter);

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
            Ok(description) => {
                let host = orchestrator.add_host(list_node(node));
                hosts.add_host(&node.name);
                let changes = vec![StateChange::new(description)];
                let outcome = StepOutcome::WouldChange;
                hosts.add_step(
                    orchestrator,
                    host,
                    STEP,
                    outcome,
                    changes,
                    started.elapsed(),
                );
                hosts.handle_activity(host, &HostActivity::Ended(&HostOutcome::WouldChange));
            }
            Err(error) => add_node(orchestrator, hosts, node, failed_removal(node, error)),
        }
    }
}

/// Returns the number of servers in cluster.yaml that have not joined the cluster yet.
fn count_new_servers(orchestrator: &Orchestrator) -> usize {
    orchestrator
        .host_outcomes()
        .filter(|(host, listed, _)| {
            let name = orchestrator.node_name(*host);
            listed.role == Role::Server
                && name.is_none_or(|n| orchestrator.cluster_node(n).is_none())
        })
        .count()
}

/// Removes a node and shows the progress. A removal that has started is not canceled, because a
/// partial removal is worse than a complete removal or no removal.
async fn remove_node(
    remote: &RemoteHosts,
    node: &ClusterNode,
    host: HostId,
    hosts: &mut dyn HostProgress,
) -> HostOutcome {
    let removal = async |reporter: &EventReporter| {
        let reached = find_host(remote, node).await;
        if let Err(e) = &reached {
            refuse_live_node(&list_nodes(remote).await?, &node.name, e)?;
        }

        let departing = DepartingHost {
            name: node.name.clone(),
            // The address is omitted, because a host in cluster.yaml may have taken over the
            // address.
            identifiers: vec![node.name.clone()],
            reached,
        };
        remove_host(remote, &departing, REMOVAL_OPTIONS, reporter).await
    };

    match relay_events(removal, |activity| hosts.handle_activity(host, activity)).await {
        Ok(changes) => HostOutcome::Removed(changes),
        Err(error) => failed_removal(node, error),
    }
}

/// Refuses to remove a running node whose host is unreachable. The removal would cost etcd a live
/// member, and k3s would keep running on the host.
fn refuse_live_node(nodes: &[NodeInfo], name: &str, connect_error: &Error) -> Result<()> {
    if !nodes.iter().any(|n| n.name == name && n.is_running()) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "the node is running, but its host is unreachable: {}",
        connect_error.chain()
    ))
    .hint(
        "if the host has just failed, wait a minute for the node to become NotReady, then run \
        the same command again",
    ))
}

fn failed_removal(node: &ClusterNode, mut error: Error) -> HostOutcome {
    let manual_hint = format!(
        "run `smartup remove -f FILE {}` to remove the node manually",
        node.name
    );
    error.hint = Some(match error.hint {
        Some(hint) => format!("{hint}. Alternatively, {manual_hint}"),
        None => manual_hint,
    });
    HostOutcome::Failed {
        error,
        unknown: false,
    }
}

/// Finds the host of a node that cluster.yaml does not list. Connects by node name and then by node
/// address, with the default host settings.
async fn find_host(remote: &RemoteHosts, node: &ClusterNode) -> Result<HostSpec> {
    let mut failures = Vec::new();
    for name in [&node.name, &node.address] {
        let host = remote
            .cluster
            .unlisted_host(name.parse::<SshHost>()?, node.role);
        match query_node_name(remote, &host).await {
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
    fn only_a_dead_node_is_pruned_without_reaching_its_host() {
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
            refused.err().map(|e| e.message)
        };
        let message = refusal("h1").unwrap();
        assert!(message.ends_with("no route to host"), "{message}");
        assert_eq!((refusal("h2"), refusal("h3")), (None, None));
    }
}
