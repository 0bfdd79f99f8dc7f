//! Determines whether a setup restarts k3s or keepalived, and guards such a restart.

use config::Role;
use k3s::K3sHost;
use system::{ActiveState, Host, Result, StepState};

use super::SetupParts;
use crate::disruption::{Disruption, full_etcd_error};
use crate::membership::Membership;

/// Starts the disruption for a setup. Call this function before the first step, so that a
/// refusal leaves the host unchanged. The Lease is taken only if k3s or keepalived will restart.
///
/// # Errors
/// Refuses if another operation is in progress, or if restarting k3s could lose etcd quorum.
/// Also refuses a restart if etcd is full.
pub(crate) async fn begin_setup<'a>(
    k3s: &K3sHost,
    host: &Host,
    membership: &'a Membership,
    parts: &SetupParts,
) -> Result<Disruption<'a>> {
    let k3s_unit = k3s::paths::unit(k3s, Role::Server);
    let state = host.systemd.active_state(&k3s_unit).await?;
    // A full etcd causes a crash loop, which a change of one server cannot repair.
    if state == ActiveState::Activating
        && let Some(error) = full_etcd_error(k3s).await
    {
        return Err(error);
    }
    if state != ActiveState::Active {
        return Ok(Disruption::without_lease(membership));
    }

    let restarts_k3s = will_affect(host, parts, &k3s_unit).await?;
    if !restarts_k3s && !reloads_keepalived(host, parts).await? {
        return Ok(Disruption::without_lease(membership));
    }

    let disruption = Disruption::begin_if_running(k3s, host, membership, "restarting k3s").await?;
    if restarts_k3s && let Err(e) = k3s::may_stop_here(k3s, host, membership.node_ip).await {
        return disruption.end(host, Err(e)).await;
    }
    Ok(disruption)
}

/// Reports a full etcd in the dry run of a setup. Refuses if [`begin_setup`] would refuse, and
/// otherwise warns.
pub(crate) async fn report_full_etcd(k3s: &K3sHost, host: &Host, parts: &SetupParts) -> Result<()> {
    let state = host
        .systemd
        .unit_state(&k3s::paths::unit(k3s, Role::Server))
        .await?;
    if !state.is_running() {
        return Ok(());
    }
    let Some(error) = full_etcd_error(k3s).await else {
        return Ok(());
    };

    if state.active == ActiveState::Activating || is_disruptive(k3s, host, parts).await? {
        return Err(error);
    }
    host.reporter.warn(error.chain(), error.hint);
    Ok(())
}

/// Returns true if the setup will start or restart the k3s server, or reload keepalived.
pub(crate) async fn is_disruptive(k3s: &K3sHost, host: &Host, parts: &SetupParts) -> Result<bool> {
    let k3s_unit = k3s::paths::unit(k3s, Role::Server);
    Ok(will_affect(host, parts, &k3s_unit).await? || reloads_keepalived(host, parts).await?)
}

/// Returns true if the setup will reload a running keepalived. Starting keepalived disrupts nothing.
async fn reloads_keepalived(host: &Host, parts: &SetupParts) -> Result<bool> {
    let unit = keepalived::paths::UNIT;
    Ok(host.systemd.is_running(unit).await? && will_affect(host, parts, unit).await?)
}

/// Returns true if a step of the setup will restart or reload `unit`.
pub(crate) async fn will_affect(host: &Host, parts: &SetupParts, unit: &str) -> Result<bool> {
    for step in parts.prepare.0.iter().chain(&parts.start.0) {
        if step.affected_unit() == Some(unit) && step.check(host).await? != StepState::InSync {
            return Ok(true);
        }
    }
    Ok(false)
}
