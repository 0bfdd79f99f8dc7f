//! Reverts smartup's changes on this host.

use std::time::Duration;

use config::Role;
use host::Membership;
use host::job::removal::{LeaveCluster, ResetHost};
use host::removal::node::RemovalOptions;
use host::removal::reset::{
    ResetMode, check_departure, describe_change, describe_lost_volumes, has_rejoined,
};
use system::{EventReporter, Host, Result, UndoneChange};

use crate::hosts::local::LocalHost;
use crate::hosts::prompt_target;
use crate::removal::prune::REMOVAL_OPTIONS;

/// Resets this host. Prompts for confirmation unless `agreed` is true. Returns `None` in a dry run.
///
/// # Errors
/// Refuses if etcd could lose quorum, or if a local volume would be lost. Fails if the user declines,
/// or if a change cannot be reverted.
pub async fn reset_this_host(
    local: &LocalHost,
    job: ResetHost,
    agreed: bool,
) -> Result<Option<Vec<UndoneChange>>> {
    k3s::check_identity_storage(&local.k3s).await?;
    let host = Host::open(
        &local.k3s,
        EventReporter::default(),
        local.stop.clone(),
        Duration::ZERO,
    )
    .await?;

    if host.journal.entries().is_empty() {
        local
            .console
            .warn("smartup has made no changes on this host");
    } else {
        if job.mode == ResetMode::KeepQuorum {
            check_departure(&local.k3s, &host).await?;
        }
        if !agreed && !local.is_dry_run() {
            confirm_reset(local, &host, job.mode == ResetMode::Removed).await?;
        }
    }

    if job.mode == ResetMode::Removed
        && Membership::load(&host)?.is_some()
        && has_rejoined(&local.k3s).await?
    {
        local
            .console
            .warn("this server is a member of etcd, and leaves the cluster first");
        let options = RemovalOptions {
            force: true,
            packages: job.packages,
            ..REMOVAL_OPTIONS
        };
        let departure = local.change(&local.spec, &LeaveCluster(options)).await?;
        return Ok(departure.map(|departure| departure.reverted));
    }

    local.change(&local.spec, &job).await
}

async fn confirm_reset(local: &LocalHost, host: &Host, removed: bool) -> Result<()> {
    let lost_volumes = describe_lost_volumes(&local.k3s, host).await?;
    let entries = host.journal.entries();
    let stays_member = local.k3s.is_adopted() && !removed;
    let effect = if stays_member {
        "keeps k3s and its data"
    } else {
        "removes this host from the cluster"
    };
    let mut text = format!(
        "This {effect} and reverts {}:\n",
        config::pluralize(entries.len(), "change")
    );

    for entry in entries.iter().rev() {
        text.push_str("  ");
        text.push_str(&describe_change(&entry.undo));
        text.push('\n');
    }

    if let Some(volumes) = lost_volumes {
        text.push_str("The data in these local volumes is deleted: ");
        text.push_str(&volumes);
        text.push('\n');
    }

    if !stays_member && Membership::load(host)?.is_some_and(|m| m.role == Role::Server) {
        text.push_str(
            "This host is a server, and a reset does not remove its etcd member.\n\
             To remove the server from a running cluster, run `smartup remove --local NODE` \
             instead.\n",
        );
    }

    local
        .console
        .require_confirmation(&prompt_target::hosts(local), &text)
}
