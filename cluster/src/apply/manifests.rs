//! The phase of `apply` that applies `manifests`, and that prunes the objects that they no longer
//! contain.

use std::time::Duration;

use config::{HostSpec, ObjectRef};
use host::job::manifests::{ApplyManifests, CompareManifests};
use host::manifests::ManifestDrift;
use remote::apply::HostActivity;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::{Result, RunEvent, StateChange, StepOutcome};
use tokio::time::Instant;

use crate::console::{ApplyMode, HostProgress, relay_events};
use crate::hosts::deployment::Deployment;
use crate::hosts::prompt_target;

const STEP: &str = "manifests";
/// The maximum time that `smartup plan` waits for an unavailable Kubernetes API when it checks the
/// manifests.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15);

/// Applies the manifests through one server, and adds the result to the report of that server. With
/// `--prune`, also deletes the objects that no manifest contains anymore.
///
/// `timeout` overrides the timeout of the server.
///
/// # Errors
/// Fails if the prompt fails. Failures of the jobs become the result of the server.
pub async fn sync_from_file(
    remote: &Deployment,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    timeout: Option<Duration>,
    mode: ApplyMode,
) -> Result<()> {
    let started = Instant::now();
    let plan = mode == ApplyMode::Plan;
    let prune = orchestrator.prunes();

    if remote.cluster.manifests.is_empty() && !prune {
        return Ok(());
    }
    let Some((id, server)) = select_server(remote, orchestrator) else {
        return Ok(());
    };

    let timeout = timeout.unwrap_or(server.timeout.get());
    let job = CompareManifests {
        objects: remote.payload_files.manifest_objects().to_vec(),
        prune,
        timeout: if plan { PLAN_TIMEOUT } else { timeout },
    };
    let drift = if plan && orchestrator.cluster_ca().is_none() {
        ManifestDrift::of_new_cluster(&job.objects)
    } else {
        remote.call(server, &job).await
    };
    let ManifestDrift {
        pending: mut changes,
        unlisted: mut delete,
    } = match drift {
        Ok(drift) => drift,
        Err(error) => {
            orchestrator.set_outcome(id, HostOutcome::from_error(&error));
            return Ok(());
        }
    };

    if !prune && !delete.is_empty() {
        hosts.handle_activity(id, &HostActivity::Event(&unlisted_warning(&delete)));
        hosts.print_warnings();
        delete.clear();
    }

    changes.extend(delete.iter().map(describe_deletion));
    if changes.is_empty() {
        return Ok(());
    }

    if mode == ApplyMode::Prompt && !confirm(remote, &changes)? {
        let reason = "the changes of the manifests were not confirmed";
        orchestrator.set_outcome(id, HostOutcome::NotStarted(reason.into()));
        return Ok(());
    }

    let outcome = if plan {
        Ok(StepOutcome::WouldChange)
    } else {
        let job = ApplyManifests {
            objects: job.objects,
            delete,
            timeout,
        };
        let applied = relay_events(
            async |reporter| remote.run(server, &job, reporter).await,
            |activity| hosts.handle_activity(id, activity),
        );
        applied.await.map(|()| StepOutcome::Changed)
    };

    match outcome {
        Ok(outcome) => hosts.add_step(orchestrator, id, STEP, outcome, changes, started.elapsed()),
        Err(error) => orchestrator.set_outcome(id, HostOutcome::from_error(&error)),
    }
    Ok(())
}

/// Selects the server that runs the jobs. Returns `None` if the setup succeeded on no API server, or
/// if the setup of a host was declined or stopped.
fn select_server<'a>(
    remote: &'a Deployment,
    orchestrator: &Orchestrator,
) -> Option<(HostId, &'a HostSpec)> {
    if orchestrator
        .host_outcomes()
        .any(|(_, _, outcome)| matches!(outcome, Some(HostOutcome::NotStarted(_))))
    {
        return None;
    }

    let candidates = remote.cluster.api_servers().filter_map(|server| {
        let (id, _, outcome) = orchestrator
            .host_outcomes()
            .find(|(_, listed, _)| listed.name == server.host.as_str())?;
        let outcome = outcome.filter(|outcome| outcome.is_success())?;
        Some((matches!(outcome, HostOutcome::WouldChange), id, server))
    });

    // In a plan, k3s can be stopped or missing on a server with pending changes.
    candidates
        .min_by_key(|(pending, id, _)| (*pending, !orchestrator.is_member(*id)))
        .map(|(_, id, server)| (id, server))
}

fn unlisted_warning(unlisted: &[ObjectRef]) -> RunEvent {
    let names: Vec<String> = unlisted.iter().map(ToString::to_string).collect();
    RunEvent::Warning {
        message: format!(
            "objects that no manifest contains anymore remain in the cluster: {}",
            config::shorten_list(&names, 10, ", ")
        ),
        hint: Some("to delete the objects, run `smartup apply --prune`".to_owned()),
    }
}

fn describe_deletion(object: &ObjectRef) -> StateChange {
    let consequence = match object.kind.as_str() {
        "Namespace" => ", with everything in it",
        "CustomResourceDefinition" => ", with all objects of that kind",
        "HelmChart" => ", which uninstalls the chart",
        _ => "",
    };
    StateChange::new(format!("delete {object}{consequence}"))
}

fn confirm(remote: &Deployment, changes: &[StateChange]) -> Result<bool> {
    let lines: Vec<&str> = changes.iter().map(|c| c.description.as_str()).collect();
    let question = format!("Planned changes:\n  {}\n", lines.join("\n  "));
    remote
        .console
        .confirm(&prompt_target::config(&remote.file), &question)
}
