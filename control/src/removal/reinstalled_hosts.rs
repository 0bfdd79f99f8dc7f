//! Lets a reinstalled host rejoin under its old name.
//!
//! k3s rejects such a host while the old Node, its password or its etcd member exists.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use cluster::Role;
use engine::{Error, EventReporter, Result, RunEvent, StateChange, StepOutcome};
use fleet::orchestrator::{HostId, HostOutcome, Orchestrator};
use lifecycle::job::removal::RemoveNode;
use lifecycle::removal::node::RemovalPart;

use crate::console::{HostProgress, relay_events};
use crate::hosts::cluster_nodes::{find_working_server, list_nodes};
use crate::hosts::remote::RemoteHosts;
use crate::removal::prune;

const STEP: &str = "stale node";

/// A leftover Node object that has the same name as a joining host, for example after the host was
/// reinstalled.
pub struct StaleNode {
    host: HostId,
    name: String,
    role: Role,
    address: String,
    /// True if the joining host has the same IP address as the stale Node.
    has_same_address: bool,
}

impl StaleNode {
    /// Refuses to remove a stale Node whose address differs from that of the joining host, because
    /// the Node could belong to another host that is only powered off.
    fn check_owner(&self) -> Result<()> {
        if self.has_same_address {
            return Ok(());
        }
        let (name, address) = (&self.name, &self.address);
        let message = format!("node {name} already exists with a different address ({address})");
        Err(Error::refused(message).hint(format!(
            "if this host replaces the existing node, run `smartup remove --local {name}` on a \
             server first. Otherwise, change the hostname with `hostnamectl set-hostname NAME`"
        )))
    }

    /// Describes the removal of the stale Node for a plan or a confirmation prompt.
    pub fn describe(&self) -> String {
        let objects = match self.role {
            Role::Server => "its node password Secret and etcd member",
            Role::Agent => "its node password Secret",
        };
        let (name, address) = (&self.name, &self.address);
        format!(
            "remove the stale node {name} ({address}) with {objects}, because the host was \
             reinstalled"
        )
    }
}

/// Returns the existing Node objects that have the same name as a host that is about to join.
pub async fn find_stale_nodes(remote: &RemoteHosts, orchestrator: &Orchestrator) -> Vec<StaleNode> {
    let joining = orchestrator.joining_hosts();
    let nodes: Vec<(String, Role, String)> = match orchestrator.cluster_nodes() {
        _ if joining.is_empty() => Vec::new(),
        Some(nodes) => (nodes.iter().cloned())
            .map(|n| (n.name, n.role, n.address))
            .collect(),
        // No server was surveyed. If the API is unavailable, the join reports that error.
        None => (list_nodes(remote).await.unwrap_or_default().into_iter())
            .map(|n| (n.name, n.role, n.address))
            .collect(),
    };
    let stale = |(name, role, address): (String, Role, String)| {
        let &(host, _) = joining.iter().find(|(_, own)| **own == name)?;
        let own_address = orchestrator.host_state(host)?.address;
        Some(StaleNode {
            has_same_address: own_address == address.parse().ok(),
            host,
            name,
            role,
            address,
        })
    };
    nodes.into_iter().filter_map(stale).collect()
}

/// Adds the removal of each stale Node to a plan. Marks the joining host as failed if the Node
/// could belong to another host.
pub async fn add_to_plan(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
) {
    for node in find_stale_nodes(remote, orchestrator).await {
        if let Err(error) = node.check_owner() {
            orchestrator.set_outcome(node.host, HostOutcome::from_error(&error));
            continue;
        }
        let (outcome, changes) = (
            StepOutcome::WouldChange,
            vec![StateChange::new(node.describe())],
        );
        hosts.add_step(
            orchestrator,
            node.host,
            STEP,
            outcome,
            changes,
            Duration::ZERO,
        );
    }
}

/// Removes the stale nodes one at a time. If a removal fails, the host is marked as failed and is
/// not changed.
pub async fn remove_stale_nodes(
    remote: &RemoteHosts,
    nodes: &[StaleNode],
    orchestrator: &mut Orchestrator,
    hosts: &RefCell<Box<dyn HostProgress>>,
) {
    let restarts_servers = orchestrator.joining_server_without_restarts().is_none();
    for node in nodes {
        let removal = async |reporter: &EventReporter| {
            node.check_owner()?;
            if node.role == Role::Server && restarts_servers {
                return Err(restart_error(node));
            }
            remove(remote, node, reporter).await
        };
        let result = relay_events(removal, |activity| {
            hosts.borrow_mut().handle_activity(node.host, activity);
        });
        if let Err(error) = result.await {
            let unknown = false;
            orchestrator.set_outcome(node.host, HostOutcome::Failed { error, unknown });
        }
    }
}

/// Returns the error for a reinstalled server whose rejoin coincides with changes to other servers.
/// With one member fewer, etcd might not tolerate the restart of another server.
fn restart_error(node: &StaleNode) -> Error {
    Error::refused(format!(
        "the reinstalled server {} must rejoin before the other servers are changed",
        node.name
    ))
    .hint("run `smartup apply -f FILE --only HOST` for the reinstalled server first")
}

async fn remove(remote: &RemoteHosts, node: &StaleNode, reporter: &EventReporter) -> Result<()> {
    let started = Instant::now();
    let (server, _) = find_working_server(remote).await?;
    let job = RemoveNode {
        identifiers: vec![node.name.clone()],
        options: prune::REMOVAL_OPTIONS,
        part: RemovalPart::Stale,
    };
    let changes = remote.run(server, &job, reporter).await?;
    reporter.report(RunEvent::StepDone {
        step: STEP.into(),
        outcome: StepOutcome::Changed,
        changes: changes.into_iter().map(StateChange::new).collect(),
        duration_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_another_address_is_not_removed() {
        let node = |has_same_address| StaleNode {
            host: 0,
            name: "h1".into(),
            role: Role::Server,
            address: "10.0.0.1".into(),
            has_same_address,
        };
        node(true).check_owner().unwrap();
        let error = node(false).check_owner().unwrap_err();
        assert_eq!(error.kind, engine::ErrorKind::Refused);
    }
}
