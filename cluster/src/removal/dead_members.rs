//! Removes the etcd members of dead servers that are scheduled for removal, before new servers
//! join.
//!
//! etcd accepts a new member only if the active members would form a quorum of the enlarged cluster
//! (`mayAddMember` in etcd's `server/etcdserver/server.go`). With one of three members dead, etcd
//! always rejects the new member.

use std::cell::RefCell;

use host::job::removal::RemoveNode;
use host::removal::node::RemovalPart;
use remote::orchestrator::Orchestrator;
use system::{EventReporter, Result, RunEvent, StepOutcome};
use tokio::time::Instant;

use crate::console::{HostProgress, relay_events};
use crate::hosts::cluster_nodes::find_working_server;
use crate::hosts::remote::RemoteHosts;
use crate::removal::prune;

/// Removes the etcd members of the dead servers that this run prunes. Does nothing
/// unless a server is about to join. The progress is shown under the joining server.
///
/// The Node objects remain until the regular removal at the end of the run. A failure is only a
/// warning, because etcd may still accept the new server.
pub async fn remove_dead_members(
    remote: &RemoteHosts,
    orchestrator: &Orchestrator,
    hosts: &RefCell<Box<dyn HostProgress>>,
) {
    let Some(joining_server) = orchestrator.joining_server_without_restarts() else {
        return;
    };

    for server in orchestrator.servers_safe_to_prune() {
        let node = &server.name;
        let removal = async |reporter: &EventReporter| {
            if let Err(e) = remove_dead_member(remote, node, reporter).await {
                reporter.warn(
                    format!("cannot remove the etcd member of {node} yet: {}", e.chain()),
                    Some(format!(
                        "if the server is permanently lost, run `smartup remove -f FILE {node}`"
                    )),
                );
            }
        };

        relay_events(removal, |activity| {
            hosts.borrow_mut().handle_activity(joining_server, activity);
        })
        .await;
        hosts.borrow_mut().print_warnings();
    }
}

async fn remove_dead_member(
    remote: &RemoteHosts,
    node: &str,
    reporter: &EventReporter,
) -> Result<()> {
    let started = Instant::now();
    let (server, _) = find_working_server(remote).await?;

    let job = RemoveNode {
        identifiers: vec![node.to_owned()],
        options: prune::REMOVAL_OPTIONS,
        part: RemovalPart::DeadMember,
    };
    for change in remote.run(server, &job, reporter).await?.changes {
        reporter.report(RunEvent::StepDone {
            step: format!("unreachable server: {change}"),
            outcome: StepOutcome::Changed,
            changes: Vec::new(),
            duration_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
        });
    }
    Ok(())
}
