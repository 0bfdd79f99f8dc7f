//! Installs the operator, for `smartup enable-updates` and for the `updates` key of
//! cluster.yaml.

use std::time::Duration;

use config::HostSpec;
use host::job::operator::{GetOperatorBuild, InstallImage, PreviewUpdates};
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::version::Build;
use system::{Error, EventReporter, Result, RunEvent, StateChange, StepOutcome};
use tokio::time::Instant;
use updates_api::StoredSpec;
use updates_installer::life_cycle::{EnablePreview, EnableRequest, EnableResult, EnableUpdates};
use updates_installer::schedule::{describe_schedule, schedule_warnings};

use crate::config::updates_config::manager_manifest;
use crate::console::{ApplyMode, HostProgress, relay_events};
use crate::hosts::deployment::Deployment;
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;
use crate::hosts::set::HostSet;
use crate::updates::takeovers::preview_takeovers;

/// The name of the step that installs the operator, as shown in the report of `smartup apply` and
/// `smartup plan`.
const OPERATOR_STEP: &str = "smart updates";

/// The hint after `smartup apply` has installed or updated the operator.
const NEXT_COMMAND: &str = "To see the update status of each node, run `smartup updates status`.";

fn installed_notice(preview: &EnablePreview) -> String {
    // If a CRD changes, the previewed spec can lack an existing suspension.
    let spec = StoredSpec::parse(&preview.spec).valid;
    if spec.is_suspended(jiff::Timestamp::now()) || preview.updates_crd {
        NEXT_COMMAND.to_owned()
    } else {
        format!("Automatic updates are enabled. {NEXT_COMMAND}")
    }
}

/// Returns the confirmation prompt for installing or updating the operator, with the planned
/// changes and the maintenance windows.
pub fn install_question(preview: &EnablePreview) -> String {
    let mut lines = Vec::new();
    if !preview.changes.is_empty() {
        lines.push("Planned changes:\n".to_owned());
    }
    if preview.manifest_changes > 0 {
        let objects = config::pluralize(preview.manifest_changes, "object");
        lines.push(format!(
            "  apply {objects} of the operator, which a dry run lists\n"
        ));
    }
    for change in preview.changes.iter().skip(preview.manifest_changes) {
        lines.push(format!("  {}\n", change.description));
        let diff = change.diff.iter().flat_map(|diff| diff.lines());
        lines.extend(diff.map(|line| format!("    {line}\n")));
    }
    format!(
        "{}This installs or updates the operator, which drains, patches and reboots the nodes.\n\
         The operator disables the hosts' own automatic updates unless configured otherwise.\n\
         {}\n",
        lines.concat(),
        describe_windows(preview)
    )
}

/// Describes when updates can start after the installation, and how to decline a proposed window.
pub fn describe_windows(preview: &EnablePreview) -> String {
    let schedule = describe_schedule(&preview.spec);
    if !preview.proposes_window {
        return schedule;
    }
    format!(
        "{schedule}\nThis default window opens every night at 01:00. To choose another time, pass \
         `--window CRON DURATION` or `--any-time`."
    )
}

/// Refuses to replace an operator that was installed from a custom manifest or by another tool,
/// because cluster.yaml cannot specify that manifest.
fn refuse_custom_operator(preview: EnablePreview) -> Result<EnablePreview> {
    if !preview.has_custom_operator {
        return Ok(preview);
    }
    Err(Error::refused(
        "the operator was installed from a custom manifest, or with Helm or kubectl",
    )
    .hint(
        "to keep this operator, remove the `updates` key from the cluster config. To replace \
             the operator, run `smartup enable-updates` without --manifest",
    ))
}

/// Installs or updates the operator according to the key `updates` in cluster.yaml after all hosts
/// have succeeded, and adds the result to the report of a server. If `awaits_cni` is true, the
/// operator is installed without waiting for its pods.
///
/// # Errors
/// Fails if the user cannot be prompted.
pub async fn enable_from_config(
    remote: &Deployment,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    timeout: Option<Duration>,
    mode: ApplyMode,
    awaits_cni: bool,
) -> Result<()> {
    let start = Instant::now();
    let (Some(spec), Some((id, server))) =
        (&remote.cluster.updates, choose_server(remote, orchestrator))
    else {
        return Ok(());
    };

    let request = EnableRequest {
        update_manager: Some(manager_manifest(spec)),
        notify_url: remote.notify_url.clone(),
        cluster_name: remote.cluster.name.as_ref().map(ToString::to_string),
        ..EnableRequest::default()
    };

    let mut preview = if mode == ApplyMode::Plan && !orchestrator.is_member(id) {
        Ok(EnablePreview::for_new_cluster(spec.clone(), &request))
    } else {
        remote.call(server, &PreviewUpdates(request.clone())).await
    };

    for warning in schedule_warnings(spec) {
        remote.console.warn(&warning);
    }

    if let Ok(preview) = &mut preview {
        for warning in &preview.warnings {
            remote.console.warn(warning);
        }

        // An unchanged operator takes over only the hosts that a plan would add.
        let new: Vec<_> = orchestrator
            .host_outcomes()
            .filter(|(id, ..)| mode == ApplyMode::Plan && !orchestrator.is_member(*id))
            .map(|(_, host, _)| host.name.as_str())
            .collect();
        let affected: Vec<_> = (remote.cluster.hosts.iter())
            .filter(|host| !preview.changes.is_empty() || new.contains(&host.host.as_str()))
            .collect();
        let takeovers = preview_takeovers(remote, affected, &preview.spec).await;
        preview
            .changes
            .extend(takeovers.into_iter().map(StateChange::new));
    }

    let notice = preview.as_ref().map_or_default(installed_notice);
    let result = match (preview.and_then(refuse_custom_operator), mode) {
        (Ok(preview), _) if preview.changes.is_empty() => return Ok(()),
        (Ok(preview), ApplyMode::Plan) => {
            remote.console.notice(&describe_schedule(&preview.spec));
            Ok((StepOutcome::WouldChange, preview.changes))
        }
        (Ok(preview), ApplyMode::Prompt | ApplyMode::Confirmed) => {
            let target = prompt_target::config(&remote.file);
            let question = install_question(&preview);
            if mode == ApplyMode::Prompt && !remote.console.confirm(&target, &question)? {
                let reason = "the changes to smart updates were not confirmed";
                orchestrator.set_outcome(id, HostOutcome::NotStarted(reason.into()));
                return Ok(());
            }

            let job = EnableUpdates {
                request,
                timeout: timeout.unwrap_or_else(|| server.timeout.get()),
                // Hosts that this run has restarted get time to become healthy.
                resumed: orchestrator.has_started(),
                awaits_cni,
                awaits_verdict: false,
            };
            let mut remote = remote.clone();
            remote.stop = remote.console.stop_token()?;
            remote.console.notice("installing the operator");

            let install = async |reporter: &EventReporter| {
                let surveyed = remote.survey(&remote.cluster.hosts).await?;
                install_operator(&remote, &surveyed, &job, reporter).await
            };
            let installed =
                relay_events(install, |activity| hosts.handle_activity(id, activity)).await;
            installed.map(|_| (StepOutcome::Changed, preview.changes))
        }
        (Err(error), _) => Err(error),
    };

    match result {
        Ok((outcome, changes)) => {
            hosts.add_step(
                orchestrator,
                id,
                OPERATOR_STEP,
                outcome,
                changes,
                start.elapsed(),
            );
            if outcome == StepOutcome::Changed {
                remote.console.notice(&notice);
            }
        }
        Err(cause) => {
            let kind = cause.kind;
            let mut error = cause.within("cannot enable smart updates");
            error.kind = kind;
            orchestrator.set_outcome(id, HostOutcome::from_error(&error));
        }
    }
    Ok(())
}

/// Warns if a run has changed hosts of an existing cluster whose operator needs the image of another
/// build. A setup imports only the image of this binary, so a new host could not be updated.
pub async fn warn_about_other_build(remote: &RemoteHosts, orchestrator: &Orchestrator) {
    let has_changed = orchestrator
        .host_outcomes()
        .any(|(_, _, outcome)| matches!(outcome, Some(HostOutcome::Changed)));
    if !has_changed || orchestrator.cluster_ca().is_none() {
        return;
    }

    let reporter = EventReporter::default();
    let installed = match remote
        .run_on_a_server(|_| GetOperatorBuild, &reporter)
        .await
    {
        Ok(Some(installed)) => installed,
        Ok(None) => return,
        Err(e) => {
            tracing::info!(
                "skipping the check of the operator's version: {}",
                e.chain()
            );
            return;
        }
    };

    // An operator without a build ID pulls its image from a registry.
    let build = Build::parse(&installed);
    if !build.id.is_empty() && build != Build::own() {
        remote.console.warn(&format!(
            "the operator runs another build of smartup ({installed}), and cannot update the hosts \
             that this build adds. To upgrade the operator, run `smartup enable-updates`"
        ));
    }
}

/// Returns the server whose report shows the installation of the operator, preferring an existing
/// member. Returns `None` unless all hosts have succeeded, because the operator requires a healthy
/// cluster.
fn choose_server<'a>(
    remote: &'a RemoteHosts,
    orchestrator: &Orchestrator,
) -> Option<(HostId, &'a HostSpec)> {
    if !orchestrator.results().all_succeeded() {
        return None;
    }
    let servers = remote.cluster.api_servers().filter_map(|server| {
        let (id, ..) = orchestrator
            .host_outcomes()
            .find(|(_, listed, _)| listed.name == server.host.as_str())?;
        Some((id, server))
    });
    servers.min_by_key(|(id, _)| !orchestrator.is_member(*id))
}

/// Installs the operator's image on `hosts`, and then installs the operator from a server. The
/// result of a dry run is empty.
///
/// # Errors
/// Fails if any host cannot get the image, or if the job fails.
pub async fn install_operator(
    remote: &dyn HostSet,
    hosts: &[SurveyedHost<'_>],
    job: &EnableUpdates,
    reporter: &EventReporter,
) -> Result<EnableResult> {
    // Without cluster.yaml, `init` and `join` import the image.
    if job.request.needs_imported_image() && !remote.is_local() {
        install_images(remote, hosts, reporter).await?;
    }
    let job = |resumed: bool| EnableUpdates {
        resumed: resumed || job.resumed,
        ..job.clone()
    };
    Ok(remote
        .change_on_a_server(job, reporter)
        .await?
        .unwrap_or_default())
}

/// Installs the operator's image on this host, and over SSH on the `others` of its cluster.
///
/// # Errors
/// Fails if any host cannot get the image.
pub async fn install_images_from_node(
    local: &dyn HostSet,
    others: &dyn HostSet,
    reporter: &EventReporter,
) -> Result<()> {
    let surveyed = others.survey(others.all()).await?;
    install_images(others, &surveyed, reporter)
        .await
        .map_err(|e| {
            e.hint(
                "fix these errors, or pass `--server HOST` on a machine that has SSH access to all \
             nodes. Or pass `--image IMAGE` with an image in a registry",
            )
        })?;
    for change in others.planned() {
        local.plan(change);
    }

    let job = InstallImage::new(None);
    for host in local.all() {
        local.change_reporting(host, &job, reporter).await?;
    }
    Ok(())
}

async fn install_images(
    remote: &dyn HostSet,
    hosts: &[SurveyedHost<'_>],
    reporter: &EventReporter,
) -> Result<()> {
    let results = futures::future::join_all(
        hosts
            .iter()
            .map(|host| install_image(remote, host, reporter)),
    )
    .await;

    let failed: Vec<_> = hosts
        .iter()
        .zip(results)
        .filter_map(|(host, result)| {
            let error = result.err()?.chain_with_hint();
            Some(format!("{}: {error}", host.spec.host))
        })
        .collect();
    if failed.is_empty() {
        return Ok(());
    }

    Err(Error::failed(format!(
        "cannot install the operator image on all hosts:\n  {}",
        failed.join("\n  ")
    ))
    .hint("fix these errors, then run the same command again"))
}

/// Installs the operator's image on one host, and reports the result as a step.
async fn install_image(
    remote: &dyn HostSet,
    host: &SurveyedHost<'_>,
    reporter: &EventReporter,
) -> Result<()> {
    host.reached()?;
    let host = host.spec;
    let step = format!("operator image on {}", host.host);
    let started = Instant::now();
    let Some(changed) = remote
        .change(host, &InstallImage::new(host.settings.runtime))
        .await?
    else {
        return Ok(());
    };

    let outcome = if changed {
        StepOutcome::Changed
    } else {
        StepOutcome::Unchanged
    };
    let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    reporter.report(RunEvent::StepDone {
        step,
        outcome,
        changes: Vec::new(),
        duration_ms: ms,
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use system::ErrorKind;

    use super::*;

    fn preview_of(spec: serde_json::Value) -> EnablePreview {
        EnablePreview::for_new_cluster(spec, &EnableRequest::default())
    }

    #[test]
    fn the_prompt_shows_each_change_with_its_diff() {
        let mut preview = preview_of(json!({}));
        preview.changes[0].diff = Some("-suspend: true\n".into());
        let question = install_question(&preview);
        for change in &preview.changes {
            assert!(question.contains(&change.description), "{question}");
        }
        assert!(question.contains("\n    -suspend: true\n"), "{question}");
    }

    #[test]
    fn suspended_updates_are_not_reported_as_enabled() {
        let notice = |spec| installed_notice(&preview_of(spec));
        assert!(notice(json!({})).starts_with("Automatic updates are enabled. "));
        assert_eq!(notice(json!({ "suspend": true })), NEXT_COMMAND);

        let mut incomplete = preview_of(json!({}));
        incomplete.updates_crd = true;
        assert_eq!(installed_notice(&incomplete), NEXT_COMMAND);
    }

    #[test]
    fn a_custom_operator_is_not_replaced() {
        let preview = preview_of(json!({}));
        let mut preview = refuse_custom_operator(preview).unwrap();
        preview.has_custom_operator = true;
        let error = refuse_custom_operator(preview).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }
}
