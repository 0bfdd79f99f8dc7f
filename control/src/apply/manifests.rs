//! The phase of `apply` that waits for k3s to apply `manifests`, and that prunes removed manifests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster::HostSpec;
use engine::{Result, RunEvent, StateChange, StepOutcome};
use fleet::apply::HostActivity;
use fleet::orchestrator::{HostId, HostOutcome, Orchestrator};
use lifecycle::job::manifests::{ManifestDrift, SyncManifests, manifest_checksum};

use crate::console::HostProgress;
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;

const STEP: &str = "manifests";
/// The maximum time that `smartup plan` waits for an unavailable Kubernetes API when it checks the
/// manifests.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until k3s has applied the manifests, and adds the result to the report of one server. With
/// `--prune`, also deletes the objects of removed manifests.
///
/// `agreed` is true if no prompt is needed, and `None` for a plan. `timeout` overrides the timeout
/// of the server.
///
/// # Errors
/// Fails if the prompt fails. Other failures become the result of the server.
pub async fn sync_from_file(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    timeout: Option<Duration>,
    agreed: Option<bool>,
) -> Result<()> {
    let started = Instant::now();
    let plan = agreed.is_none();
    if remote.cluster.manifests.is_empty() && !remote.prunes {
        return Ok(());
    }
    let Some((id, server)) = select_server(remote, orchestrator, plan) else {
        return Ok(());
    };
    let mut checksums = BTreeMap::new();
    for manifest in &remote.cluster.manifests {
        let content = remote.payload_files.content(&manifest.source)?;
        checksums.insert(manifest.addon.clone(), manifest_checksum(&content.0));
    }
    let timeout = if plan {
        PLAN_TIMEOUT
    } else {
        timeout.unwrap_or(server.timeout.get())
    };
    let mut job = SyncManifests {
        checksums,
        prune: remote.prunes && agreed != Some(false),
        dry_run: plan,
        timeout_s: timeout.as_secs().max(1),
    };
    let mut result = run_job(remote, (id, server), &job, hosts).await;
    // The prompt for the setup did not list the deletions.
    if remote.prunes
        && !job.prune
        && let Ok(drift) = &result
        && !drift.unlisted.is_empty()
    {
        if !confirm_pruning(remote, &drift.unlisted)? {
            let reason = "the deletion of the objects of removed manifests was not confirmed";
            orchestrator.set_outcome(id, HostOutcome::NotStarted(reason.into()));
            return Ok(());
        }
        job.prune = true;
        result = run_job(remote, (id, server), &job, hosts).await;
    }
    let drift = match result {
        Ok(drift) => drift,
        Err(error) => {
            orchestrator.set_outcome(id, HostOutcome::from_error(&error));
            return Ok(());
        }
    };
    if !job.prune && !drift.unlisted.is_empty() {
        let warning = RunEvent::Warning {
            message: format!(
                "the objects of removed manifests remain in the cluster: {}",
                drift.unlisted.join(", ")
            ),
            hint: Some("to delete the objects, run `smartup apply --prune`".to_owned()),
        };
        hosts.handle_activity(id, &HostActivity::Event(&warning));
        hosts.print_warnings();
    }
    let changes = describe_changes(&drift, job.prune);
    if !changes.is_empty() {
        let outcome = if plan {
            StepOutcome::WouldChange
        } else {
            StepOutcome::Changed
        };
        hosts.add_step(orchestrator, id, STEP, outcome, changes, started.elapsed());
    }
    Ok(())
}

/// Selects the server that runs the job that waits for the manifests and prunes removed manifests.
///
/// Returns `None` if the setup of any API server did not succeed, because that server can still
/// apply outdated files. A plan also needs an existing cluster whose API has responded.
fn select_server<'a>(
    remote: &'a RemoteHosts,
    orchestrator: &Orchestrator,
    plan: bool,
) -> Option<(HostId, &'a HostSpec)> {
    if plan && orchestrator.cluster_nodes().is_none() {
        return None;
    }
    let mut candidates = Vec::new();
    for server in remote.cluster.api_servers() {
        let (id, _, outcome) = orchestrator
            .host_outcomes()
            .find(|(_, listed, _)| listed.name == server.host.as_str())?;
        let outcome = outcome.filter(|outcome| outcome.is_success())?;
        if !plan || orchestrator.is_member(id) {
            candidates.push((matches!(outcome, HostOutcome::WouldChange), id, server));
        }
    }
    // k3s can be stopped on a server with pending changes.
    let best = candidates.into_iter().min_by_key(|(pending, ..)| *pending);
    best.map(|(_, id, server)| (id, server))
}

async fn run_job(
    remote: &RemoteHosts,
    (id, server): (HostId, &HostSpec),
    job: &SyncManifests,
    hosts: &mut dyn HostProgress,
) -> Result<ManifestDrift> {
    let hosts = RefCell::new(hosts);
    let watch = |activity: &HostActivity<'_>| {
        if matches!(activity, HostActivity::Event(_)) {
            hosts.borrow_mut().handle_activity(id, activity);
        }
    };
    remote.run_watched(server, job, watch).await
}

fn confirm_pruning(remote: &RemoteHosts, addons: &[String]) -> Result<bool> {
    let lines: Vec<String> = addons.iter().map(|name| describe_pruning(name)).collect();
    let question = format!("Planned changes:\n  {}\n", lines.join("\n  "));
    remote
        .console
        .confirm(&prompt_target::config(&remote.file), &question)
}

fn describe_pruning(addon: &str) -> String {
    format!("delete all objects of the manifest {addon}")
}

fn describe_changes(drift: &ManifestDrift, prune: bool) -> Vec<StateChange> {
    let mut changes: Vec<String> = drift
        .pending
        .iter()
        .map(|name| format!("apply the manifest {name}"))
        .collect();
    if prune {
        changes.extend(drift.unlisted.iter().map(|name| describe_pruning(name)));
    }
    changes.into_iter().map(StateChange::new).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_manifest_is_a_change_only_with_prune() {
        let drift = ManifestDrift {
            pending: Vec::new(),
            unlisted: vec!["smartup-a".to_owned()],
        };
        assert!(describe_changes(&drift, false).is_empty());
        assert_eq!(describe_changes(&drift, true).len(), 1);
    }
}
