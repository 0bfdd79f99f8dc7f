//! Checks whether etcd keeps quorum if the member on this host stops or leaves the cluster.
//!
//! This module collects the evidence, and [`kubernetes::quorum`] decides.

use std::net::IpAddr;
use std::time::Duration;

use config::Role;
use kubernetes::quorum::{EtcdView, StopPurpose, StopRefusal, may_erase_stopped, may_stop};
use kubernetes::{MemberState, Quorum};
use system::{ActiveState, Error, Host, Result, RetryPolicy};

use crate::etcd::client::etcd_members;
use crate::etcd::quota::quota_error;
use crate::etcd::stored_members::count_stored_members;
use crate::{K3sHost, paths};

/// The time for which an unknown state of etcd is queried again. With the default timing of k3s, an
/// election takes up to 10 s.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(10);
const EVIDENCE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Checks that etcd keeps quorum while the local server, which has the address `node_ip`, is
/// temporarily stopped. Returns the members on which the decision is based. The list is empty if
/// the decision needed no members, for example because k3s is already stopped.
///
/// # Errors
/// Returns `Refused` if stopping the server would lose quorum. If the k3s unit is active, also
/// returns `Refused` if etcd is full, or if its state remains unknown for 10 s.
pub async fn may_stop_here(
    k3s: &K3sHost,
    host: &Host,
    node_ip: IpAddr,
) -> Result<Vec<MemberState>> {
    may_stop_unit(k3s, host, &paths::unit(k3s, Role::Server), Some(node_ip)).await
}

/// Like [`may_stop_here`], for the rollback of a k3s process that failed its upgrade. The rollback is
/// a repair even if the process has reported readiness to systemd.
pub(crate) async fn may_stop_failed(k3s: &K3sHost, host: &Host, node_ip: IpAddr) -> Result<()> {
    let unit = paths::unit(k3s, Role::Server);
    let if_stuck = restart_advice(&unit);
    check_stop(k3s, host, Some(node_ip), StopPurpose::Repair, &if_stuck)
        .await
        .map(drop)
}

/// Like [`may_stop_here`], for a k3s server that runs in `unit`.
pub(crate) async fn may_stop_unit(
    k3s: &K3sHost,
    host: &Host,
    unit: &str,
    node_ip: Option<IpAddr>,
) -> Result<Vec<MemberState>> {
    let state = host.systemd.unit_state(unit).await?;
    if !state.is_running() || !has_etcd_data(k3s)? {
        return Ok(Vec::new());
    }

    let purpose = if state.active == ActiveState::Activating {
        StopPurpose::Repair
    } else {
        StopPurpose::Routine
    };
    check_stop(k3s, host, node_ip, purpose, &restart_advice(unit)).await
}

/// Returns the advice for a stuck server that keeps its data.
fn restart_advice(unit: &str) -> String {
    format!(
        "either all other servers are healthy or the cluster is already down, first run \
         `systemctl stop {unit}` on this server"
    )
}

/// Checks that etcd keeps quorum if the local server, which has the address `node_ip`, is
/// permanently removed. Unlike a restart, a removal is never a repair.
///
/// # Errors
/// If k3s is running, returns `Refused` if the removal would lose quorum, if etcd is full, or if
/// the state of etcd remains unknown for 10 s. If k3s is stopped and `erases_data` is true, returns
/// `Refused` unless the server is known to be the only member, or to have been removed.
pub async fn may_depart(
    k3s: &K3sHost,
    host: &Host,
    node_ip: Option<IpAddr>,
    erases_data: bool,
) -> Result<()> {
    let unit = paths::unit(k3s, Role::Server);
    let state = host.systemd.unit_state(&unit).await?;
    // k3s writes the tombstone when etcd removes the member, and never starts that member again.
    let is_removed = !state.is_active() && k3s.fs.exists(paths::etcd(k3s).join("tombstone"))?;

    if is_removed || !has_etcd_data(k3s)? {
        return Ok(());
    }

    if state.is_running() {
        let if_stuck = "all other servers are healthy, run `smartup reset --local --force`";
        let members = check_stop(k3s, host, node_ip, StopPurpose::Routine, if_stuck).await?;
        if erases_data {
            Quorum::of(&members).may_erase(&k3s.hostname())?;
        }
        return Ok(());
    }
    if !erases_data {
        return Ok(());
    }

    may_erase_stopped(&k3s.hostname(), count_stored_members(k3s)).map_err(|error| {
        error.hint(format!(
            "the cluster can need this data to regain quorum. Without the data, all changes since \
             the last snapshot can be lost. A reset also deletes the snapshots in the data \
             directory of k3s. Run `systemctl start {unit}`, and try again when the cluster is \
             healthy. Only if `smartup remove HOST` has succeeded for this server, run \
             `smartup reset --local --removed`"
        ))
    })
}

/// Returns false on an agent node, on a server with SQLite, and before the first start of etcd.
///
/// # Errors
/// Fails if the data directory is unreadable.
pub fn has_etcd_data(k3s: &K3sHost) -> Result<bool> {
    k3s.fs.exists(paths::etcd(k3s).join("member"))
}

async fn check_stop(
    k3s: &K3sHost,
    host: &Host,
    node_ip: Option<IpAddr>,
    purpose: StopPurpose,
    if_stuck: &str,
) -> Result<Vec<MemberState>> {
    // The etcd of an adopted or dual-stack server can use another address of the host.
    let is_own = |address| Some(address) == node_ip || host.facts.has_address(address);
    let decide = || async {
        let listed = etcd_members(k3s).await.map_err(|error| error.chain());
        let view = match &listed {
            Ok(members) => EtcdView::Listed {
                members,
                local: members
                    .iter()
                    .find(|m| m.ip().is_some_and(is_own))
                    .map(|m| m.id),
            },
            Err(reason) => EtcdView::Unknown(reason),
        };
        may_stop(view, purpose).map(|()| listed.unwrap_or_default())
    };

    let decision = RetryPolicy::every(EVIDENCE_RETRY_DELAY)
        .with_timeout(EVIDENCE_TIMEOUT)
        .run(decide, |refusal| matches!(refusal, StopRefusal::Unknown(_)))
        .await;

    match decision {
        Ok(members) => Ok(members),
        Err(StopRefusal::NoSpace) => Err(quota_error(k3s)),
        Err(StopRefusal::LosesQuorum(quorum)) => Err(Error::refused(format!(
            "cannot stop {}: etcd would lose quorum ({quorum})",
            k3s.node_name()?
        ))
        .hint(
            "find the unhealthy server with `smartup status` and repair it. If that server is \
             permanently lost, run `smartup remove -f FILE HOST` (or \
             `smartup remove --local HOST` on a healthy server)",
        )),
        Err(StopRefusal::Unknown(reason)) => Err(Error::refused(format!(
            "cannot verify that etcd keeps quorum without this server: {reason}"
        ))
        .hint(format!(
            "check the servers with `smartup status`, and try again. If k3s on this server is \
             stuck, and {if_stuck}"
        ))),
    }
}
