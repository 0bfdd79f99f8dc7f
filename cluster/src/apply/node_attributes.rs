//! Applies the labels and taints of cluster.yaml. A server sets the labels and taints through the
//! API after the hosts have been set up.

use std::collections::BTreeMap;

use config::{ClusterSpec, NodeAttributes, NodeName};
use host::job::cluster::SetAttributes;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::{Error, EventReporter, Result, StateChange, StepOutcome};
use tokio::time::Instant;

use crate::console::{ApplyMode, HostProgress};
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;

/// The name of the step that sets the labels and taints of a node, as shown in the report of a
/// host.
const STEP: &str = "labels and taints";

/// A node that has labels or taints in cluster.yaml, or that still has labels or taints from an
/// earlier run.
struct AttributeTarget {
    host: HostId,
    node: NodeName,
    attributes: NodeAttributes,
    /// True if the node was in the cluster before this run.
    is_existing: bool,
}

/// Short descriptions of the label and taint changes, by node name. Unchanged nodes have no entry.
type Changes = BTreeMap<NodeName, Vec<String>>;

/// Sets the labels and taints from cluster.yaml on the nodes whose setup has succeeded, and adds
/// the changes to the results of the hosts.
///
/// # Errors
/// Fails if the user cannot be prompted.
pub async fn set_from_file(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    mode: ApplyMode,
) -> Result<()> {
    let started = Instant::now();
    let targets = attribute_targets(&remote.cluster, orchestrator);
    if targets.is_empty() {
        return Ok(());
    }

    let was_confirmed = orchestrator
        .host_outcomes()
        .any(|(_, _, result)| matches!(result, Some(HostOutcome::Changed)));
    let (changes, outcome) =
        if mode == ApplyMode::Confirmed || mode == ApplyMode::Prompt && was_confirmed {
            (set_attributes(remote, &targets).await, StepOutcome::Changed)
        } else {
            let found = compare_attributes(remote, &targets).await;
            match (&found, mode) {
                (Ok(changes), ApplyMode::Prompt) if !changes.is_empty() => {
                    if !remote.console.confirm(
                        &prompt_target::config(&remote.file),
                        &confirm_question(changes),
                    )? {
                        for target in targets.iter().filter(|t| changes.contains_key(&t.node)) {
                            let reason = "the changes to labels and taints were not confirmed";
                            orchestrator
                                .set_outcome(target.host, HostOutcome::NotStarted(reason.into()));
                        }
                        return Ok(());
                    }
                    (set_attributes(remote, &targets).await, StepOutcome::Changed)
                }
                _ => (found, StepOutcome::WouldChange),
            }
        };

    let duration = started.elapsed();
    for target in &targets {
        match &changes {
            Ok(changes) => {
                let Some(changes) = changes.get(&target.node) else {
                    continue;
                };
                let changes = changes.iter().map(StateChange::new).collect();
                hosts.add_step(orchestrator, target.host, STEP, outcome, changes, duration);
            }
            Err(e) => {
                let mut error = Error::failed(format!(
                    "cannot set the node's labels and taints: {}",
                    e.chain()
                ));
                error.hint.clone_from(&e.hint);
                orchestrator.set_outcome(
                    target.host,
                    HostOutcome::Failed {
                        error,
                        unknown: false,
                    },
                );
            }
        }
    }
    Ok(())
}

fn attribute_targets(cluster: &ClusterSpec, orchestrator: &Orchestrator) -> Vec<AttributeTarget> {
    orchestrator
        .host_outcomes()
        .filter_map(|(host, listed, outcome)| {
            let spec = cluster
                .hosts
                .iter()
                .find(|h| h.host.as_str() == listed.name)?;
            let name = orchestrator.node_name(host)?;
            let node = orchestrator.cluster_node(name);
            let is_affected = !spec.attributes.is_empty() || node.is_some_and(|n| n.has_attributes);
            (is_affected && outcome.is_some_and(HostOutcome::is_success)).then(|| AttributeTarget {
                host,
                node: name.clone(),
                attributes: spec.attributes.clone(),
                is_existing: node.is_some(),
            })
        })
        .collect()
}

/// Returns the pending label and taint changes. The API is queried only for nodes that already
/// exist.
async fn compare_attributes(remote: &RemoteHosts, targets: &[AttributeTarget]) -> Result<Changes> {
    let mut changes: Changes = targets
        .iter()
        .filter(|t| !t.is_existing)
        .map(|t| {
            (
                t.node.clone(),
                kubernetes::changes_of_a_new_node(&t.attributes),
            )
        })
        .collect();
    if targets.iter().any(|t| t.is_existing) {
        changes.extend(
            run_attributes_job(remote, targets.iter().filter(|t| t.is_existing), true).await?,
        );
    }
    Ok(changes)
}

async fn set_attributes(remote: &RemoteHosts, targets: &[AttributeTarget]) -> Result<Changes> {
    run_attributes_job(remote, targets.iter(), false).await
}

async fn run_attributes_job<'a>(
    remote: &RemoteHosts,
    targets: impl Iterator<Item = &'a AttributeTarget>,
    dry_run: bool,
) -> Result<Changes> {
    let nodes: BTreeMap<NodeName, NodeAttributes> = targets
        .map(|t| (t.node.clone(), t.attributes.clone()))
        .collect();
    let job = SetAttributes { nodes, dry_run };
    remote
        .run_on_a_server(|_| job.clone(), &EventReporter::default())
        .await
}

fn confirm_question(changes: &Changes) -> String {
    let lines = changes
        .iter()
        .map(|(node, changes)| format!("  {node}: {}\n", changes.join(", ")));
    format!("Planned changes:\n{}", lines.collect::<String>())
}
