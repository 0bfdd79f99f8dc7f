//! Lets a reinstalled host rejoin under its old name.
//!
//! k3s rejects such a host while the old node password or the old etcd member exists. The Node
//! object is kept, so that no pod can be scheduled before its taints and its cordon are in effect.

use std::cell::RefCell;
use std::time::Duration;

use config::Role;
use host::job::removal::{ListLocalVolumes, RemoveNode};
use host::removal::node::RemovalPart;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::{Error, EventReporter, Result, RunEvent, StateChange, StepOutcome};
use tokio::time::Instant;

use crate::console::{HostProgress, relay_events};
use crate::hosts::cluster_nodes::find_working_server;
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
    has_same_address: bool,
    /// True if the joining host has the role of the stale Node, and can take over the Node.
    has_same_role: bool,
    /// The volumes whose data existed only on the old host.
    volumes: Vec<String>,
}

impl StaleNode {
    /// Refuses to remove a stale Node whose address differs from that of the joining host, because
    /// the Node could belong to another host that is only powered off.
    fn check_owner(&self) -> Result<()> {
        if self.has_same_address {
            return Ok(());
        }
        let name = &self.name;
        let address = &self.address;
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
        let Self { name, address, .. } = self;
        let change = if self.has_same_role {
            format!(
                "reuse the stale node {name} ({address}) and remove {objects}, because the host \
                 was reinstalled. The node keeps its labels, taints and cordon"
            )
        } else {
            format!(
                "remove the stale node {name} ({address}) with {objects}, because the host was \
                 reinstalled with another role. The node loses its labels, taints and cordon"
            )
        };

        if self.volumes.is_empty() {
            return change;
        }
        format!(
            "{change}. These local volumes can start empty: {}",
            self.volumes.join(", ")
        )
    }
}

/// Returns the existing Node objects that have the same name as a host that is about to join. Marks
/// a host as failed if its Node cannot be inspected.
pub async fn find_stale_nodes(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
) -> Vec<StaleNode> {
    let has_list = orchestrator.cluster_nodes().is_some();
    let candidates: Vec<(HostId, String)> = (orchestrator.joining_hosts().into_iter())
        .filter(|(_, name)| !has_list || orchestrator.cluster_node(name).is_some())
        .map(|(host, name)| (host, name.to_string()))
        .collect();

    if candidates.is_empty() {
        return Vec::new();
    }

    let listed = find_working_server(remote).await;
    if listed.is_err() && !has_list {
        // This run may be the repair of the first server. Nothing is removed, and k3s rejects a
        // host whose name is in use.
        return Vec::new();
    }

    let mut stale = Vec::new();
    for (host, name) in candidates {
        let inspection = async {
            let (server, nodes) = listed.as_ref().map_err(Error::clone)?;
            let Some(node) = nodes.iter().find(|node| node.name == name) else {
                return Ok(None);
            };

            let address = orchestrator
                .host_state(host)
                .and_then(|state| state.address);
            Ok(Some(StaleNode {
                host,
                role: node.role,
                address: node.address.clone(),
                has_same_address: address.is_some_and(|own| node.address.parse() == Ok(own)),
                has_same_role: orchestrator.host_outcomes().any(|(id, own, _)| {
                    id == host && own.role == node.role && own.witness == node.witness
                }),
                volumes: remote.call(server, &ListLocalVolumes(name.clone())).await?,
                name,
            }))
        };

        match inspection.await {
            Ok(node) => stale.extend(node),
            Err(error) => orchestrator.set_outcome(
                host,
                HostOutcome::Failed {
                    error,
                    unknown: false,
                },
            ),
        }
    }

    stale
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

        let outcome = StepOutcome::WouldChange;
        let changes = vec![StateChange::new(node.describe())];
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
    let restarts_servers = orchestrator.changes_existing_server();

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
        identifiers: vec![node.name.clone(), node.address.clone()],
        options: prune::REMOVAL_OPTIONS,
        part: if node.has_same_role {
            RemovalPart::Rejoin
        } else {
            RemovalPart::Stale
        },
    };
    let changes = remote.run(server, &job, reporter).await?.changes;
    if !node.volumes.is_empty() {
        reporter.warn(
            format!(
                "the local volumes of {} can start empty: {}",
                node.name,
                node.volumes.join(", ")
            ),
            Some("restore the data of these volumes from a backup".into()),
        );
    }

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
            has_same_role: true,
            volumes: Vec::new(),
        };
        node(true).check_owner().unwrap();
        let error = node(false).check_owner().unwrap_err();
        assert_eq!(error.kind, system::ErrorKind::Refused);
    }
}
