//! Runs the phases of `smartup apply` and `smartup plan` in order: the checks, the k3s upgrade, the
//! setup of the hosts, and the changes to the cluster.

use std::time::Duration;

use config::{ApiAddress, K3sVersion};
use remote::apply::HostWork;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use system::{Error, Result};

use super::operator_setup::{enable_from_config, warn_about_other_build};
use super::report::{describe_failures, failed_hosts};
use super::{cni, manifests, node_attributes};
use crate::console::{ApplyMode, HostProgress, ProgressOptions};
use crate::hosts::deployment::Deployment;
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;
use crate::removal::dead_members::remove_dead_members;
use crate::removal::prune;
use crate::removal::reinstalled_hosts::{self, StaleNode, find_stale_nodes, remove_stale_nodes};
use crate::upgrade::cluster_upgrade::ClusterUpgrade;
use crate::upgrade::upgrade_releases::OfferedReleases;

/// Sets up hosts of cluster.yaml for another command that has already prompted for confirmation.
/// `only` selects hosts like `apply --only`.
///
/// # Errors
/// Returns the first error of a host. Also fails if the run stopped before all hosts were set up.
pub async fn set_up_hosts(
    remote: &Deployment,
    only: &[String],
    progress: ProgressOptions,
) -> Result<()> {
    let (orchestrator, _) = run_apply(only, progress, remote, None, ApplyMode::Confirmed).await?;
    require_success(remote, &orchestrator)
}

/// Fails unless the setup of every host succeeded. Returns the error of the first failed host, and
/// shows the other failures.
fn require_success(remote: &Deployment, orchestrator: &Orchestrator) -> Result<()> {
    let failures = failed_hosts(&orchestrator.results());
    if let Some((&(host, error), others)) = failures.split_first() {
        for line in describe_failures(others) {
            remote.console.notice(&line);
        }
        return Err(error.clone().on_host(host));
    }

    match orchestrator
        .host_outcomes()
        .find(|(_, _, outcome)| !outcome.is_some_and(HostOutcome::is_success))
    {
        None => Ok(()),
        Some((_, listed, _)) => Err(Error::failed(format!(
            "setup did not start on {}",
            listed.name
        ))
        .hint("run the same command again to resume")),
    }
}

/// Runs all phases of `apply` on the hosts in `only`, or on all hosts if `only` is empty.
pub async fn run_apply(
    only: &[String],
    progress: ProgressOptions,
    remote: &Deployment,
    timeout: Option<Duration>,
    mode: ApplyMode,
) -> Result<(Orchestrator, Box<dyn HostProgress>)> {
    let plan = mode == ApplyMode::Plan;
    let reconciles = remote.reconciles_cluster() && only.is_empty();

    let set_up = async |upgrade_to: Option<&K3sVersion>, mode: ApplyMode| {
        let work = remote.setup_work(only, timeout, plan, upgrade_to)?;
        let listed = work.iter().map(|work| work.listed.clone()).collect();
        let orchestrator = Orchestrator::new(listed, remote.parallel, plan)
            .with_token(remote.token.clone())
            .adopting(remote.adopts())
            .pruning(remote.prunes());
        run_setup(remote, work, orchestrator, progress, mode).await
    };

    // If the config has no single k3s version, each host refuses a version change.
    let releases = if reconciles {
        OfferedReleases::of_config(remote)
            .await
            .inspect_err(|e| tracing::debug!("skipping the k3s upgrade: {}", e.chain()))
            .ok()
    } else {
        None
    };
    let upgrade_to = releases.as_ref().map(|releases| &releases.target);
    let (mut orchestrator, mut hosts, upgrade_is_due) = set_up(upgrade_to, mode).await?;

    if upgrade_is_due && let Some(releases) = releases {
        // Hosts that still have the previous API address accept only jobs that carry the CA.
        remote.pin_ca(orchestrator.cluster_ca());
        let upgrade = ClusterUpgrade {
            dry_run: plan,
            drain: true,
            health_checks: true,
            timeout,
            parallel_drains: 1,
            progress,
        };
        let succeeded = upgrade.run_before_setup(remote, releases, &mut orchestrator);
        if !Box::pin(succeeded).await {
            return Ok((orchestrator, hosts));
        }

        if !plan {
            let upgraded = orchestrator.hosts_to_upgrade();
            // The prompt before the upgrade has covered the remaining changes.
            (orchestrator, hosts, _) = set_up(None, ApplyMode::Confirmed).await?;
            mark_changed(&mut orchestrator, &upgraded);
        }
    }

    if prune::report_refusal(&mut orchestrator, &mut *hosts) {
        return Ok((orchestrator, hosts));
    }

    remote.pin_ca(orchestrator.cluster_ca());
    if plan {
        reinstalled_hosts::add_to_plan(remote, &mut orchestrator, &mut *hosts).await;
    }

    // An adoption changes nothing in the cluster. A later `apply` runs the remaining steps.
    if orchestrator.has_to_stop() || remote.adopts() {
        return Ok((orchestrator, hosts));
    }

    if reconciles {
        let sync = manifests::sync_from_file(remote, &mut orchestrator, &mut *hosts, timeout, mode);
        Box::pin(sync).await?;
    }

    node_attributes::set_from_file(remote, &mut orchestrator, &mut *hosts, mode).await?;
    let awaits_cni = !plan && cni::report(remote, &orchestrator, &mut *hosts).await;
    prune::remove_unlisted(remote, &mut orchestrator, &mut *hosts, mode).await?;

    if reconciles {
        let updates = enable_from_config(
            remote,
            &mut orchestrator,
            &mut *hosts,
            timeout,
            mode,
            awaits_cni,
        );
        Box::pin(updates).await?;
    }

    if !plan && (!reconciles || remote.cluster.updates.is_none()) {
        Box::pin(warn_about_other_build(remote, &orchestrator)).await;
    }
    Ok((orchestrator, hosts))
}

/// Reports the `upgraded` hosts as changed, even if their setup changed nothing.
fn mark_changed(orchestrator: &mut Orchestrator, upgraded: &[HostId]) {
    let unchanged: Vec<HostId> = orchestrator
        .host_outcomes()
        .filter(|(host, _, outcome)| {
            upgraded.contains(host) && matches!(outcome, Some(HostOutcome::Unchanged))
        })
        .map(|(host, ..)| host)
        .collect();
    for host in unchanged {
        orchestrator.set_outcome(host, HostOutcome::Changed);
    }
}

/// Checks the hosts, and sets up the hosts after a confirmation. If the returned flag is true, no
/// host was changed because k3s must be upgraded first.
async fn run_setup(
    remote: &Deployment,
    work: Vec<HostWork>,
    orchestrator: Orchestrator,
    progress: ProgressOptions,
    mode: ApplyMode,
) -> Result<(Orchestrator, Box<dyn HostProgress>, bool)> {
    let names = work.iter().map(|work| work.listed.name.clone()).collect();
    let hosts = std::cell::RefCell::new(remote.console.host_progress(names, progress));
    let stop = remote.console.stop_token()?;
    let deferred = std::cell::Cell::new(false);

    let agree = async |orchestrator: &mut Orchestrator| {
        hosts.borrow_mut().print_warnings();
        // No confirmation is needed if no change will start.
        if orchestrator.has_to_stop() {
            return true;
        }

        remote.pin_ca(orchestrator.cluster_ca());
        let stale = find_stale_nodes(remote, orchestrator).await;
        let changes = pending_changes(orchestrator, &**hosts.borrow(), &stale, &remote.cluster.api);
        if mode != ApplyMode::Confirmed && !confirm_changes(remote, &changes, "smartup plan") {
            return false;
        }

        if !orchestrator.hosts_to_upgrade().is_empty() {
            // The sessions must end first, because they hold the locks that the upgrade needs.
            deferred.set(true);
            return false;
        }

        let removal = async {
            remove_stale_nodes(remote, &stale, orchestrator, &hosts).await;
            remove_dead_members(remote, orchestrator, &hosts).await;
        };
        stop.run_until_cancelled(removal).await.is_some()
    };

    let orchestrator = remote::apply::apply_hosts(
        &*remote.transport,
        work,
        orchestrator,
        stop.clone(),
        agree,
        |host, activity| {
            if !deferred.get() {
                hosts.borrow_mut().handle_activity(host, &activity);
            }
        },
    )
    .await;

    let mut hosts = hosts.into_inner();
    hosts.finish();

    let planned = mode == ApplyMode::Plan
        && !orchestrator.has_to_stop()
        && !orchestrator.hosts_to_upgrade().is_empty();
    Ok((orchestrator, hosts, planned || deferred.get()))
}

/// Prompts the user to confirm `changes`, and returns true if the user confirms. Returns false if
/// the prompt fails. `dry_run_command` is the command that shows all details.
pub fn confirm_changes(remote: &RemoteHosts, changes: &[String], dry_run_command: &str) -> bool {
    let target = prompt_target::config(&remote.file);
    let changes = changes.join("\n");
    let question = format!("Planned changes:\n{changes}\nFor details, run `{dry_run_command}`.\n");
    remote.console.confirm(&target, &question).unwrap_or(false)
}

/// Returns the lines of the confirmation prompt of `smartup apply`: a pending k3s upgrade, a move to
/// the address `api`, a summary for each host with pending changes or an error, and the nodes to
/// remove.
fn pending_changes(
    orchestrator: &Orchestrator,
    hosts: &dyn HostProgress,
    stale: &[StaleNode],
    api: &ApiAddress,
) -> Vec<String> {
    let mut lines = Vec::new();
    let upgrades = orchestrator.hosts_to_upgrade().len();
    if upgrades > 0 {
        let count = config::pluralize(upgrades, "host");
        lines.push(format!(
            "  rolling k3s upgrade of {count}, before all other changes"
        ));
    }

    if let Some(old) = orchestrator.moves_from() {
        lines.push(format!(
            "  move of the API address from {old} to {api}, which requires new kubeconfigs"
        ));
    }

    for (host, listed, outcome) in orchestrator.host_outcomes() {
        let steps = hosts.changes().get(&host).map_or(0, Vec::len);
        let summary = match outcome {
            Some(HostOutcome::Failed { error, .. }) => format!(
                "cannot be changed: {}",
                error.chain().lines().next().unwrap_or_default()
            ),
            Some(_) => continue,
            None => config::pluralize(steps, "step"),
        };
        lines.push(format!(
            "  {} ({}): {summary}",
            listed.name,
            listed.role.config_name(listed.witness)
        ));
    }

    lines.extend(prune::describe_departing(orchestrator));
    lines.extend(stale.iter().map(|node| format!("  {}", node.describe())));
    lines
}
