//! Checks whether etcd keeps quorum if the member on this host stops or leaves the cluster.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::Role;
use engine::{Error, Host, Result};

use crate::etcd::client::{MemberState, etcd_members};
use crate::etcd::quorum::{Quorum, no_space_error};
use crate::paths;

/// Checks that etcd keeps quorum while the local server, which has the address `node_ip`, is
/// temporarily stopped.
///
/// # Errors
/// Returns `Refused`, with the member counts, if stopping the server would lose quorum.
pub async fn may_stop_here(host: &Host, node_ip: IpAddr) -> Result<()> {
    // If the local etcd is unreachable, this server does not contribute to a quorum.
    match etcd_members().await {
        Ok(members) => check_quorum(host, node_ip, &members),
        Err(_) => Ok(()),
    }
}

pub(crate) fn check_quorum(host: &Host, node_ip: IpAddr, members: &[MemberState]) -> Result<()> {
    // The etcd of an adopted or dual-stack server can use another address of the host.
    let is_local = |member: &MemberState| {
        let address = member.address.trim_matches(['[', ']']).parse::<IpAddr>();
        address.is_ok_and(|address| address == node_ip || host.facts.has_address(address))
    };
    let healthy = members
        .iter()
        .any(|m| is_local(m) && !m.learner && m.is_healthy());
    Quorum::of(members).may_stop(crate::node_name(&host.facts)?.as_str(), healthy)
}

/// The maximum time to wait for a response from the local etcd member before the removal of this
/// server is refused.
const ETCD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks that etcd keeps quorum if the local server, which has the address `node_ip`, is
/// permanently removed.
///
/// The check for a restart passes if etcd is unreachable, because the restart may be the repair.
/// This check requires a response, because a slow etcd member is still a voting member.
///
/// # Errors
/// Returns `Refused`, with the member counts, if the removal would lose quorum. Also returns
/// `Refused` if k3s is running but the local etcd does not respond within 10 seconds. Fails if etcd
/// has a `NOSPACE` alarm.
pub async fn may_depart(host: &Host, node_ip: IpAddr) -> Result<()> {
    let started_at = Instant::now();
    loop {
        let error = match etcd_members().await {
            Ok(members) => {
                // During the alarm no member counts as healthy, although the cluster is intact.
                no_space_error(&members).map_or(Ok(()), Err)?;
                return check_quorum(host, node_ip, &members);
            }
            Err(error) => error,
        };
        let unit = host.systemd.unit_state(&paths::unit(Role::Server)).await?;
        if !unit.is_running() || !paths::etcd().exists() {
            return Ok(());
        }
        if started_at.elapsed() > ETCD_RESPONSE_TIMEOUT {
            return Err(Error::refused(format!(
                "cannot verify that etcd keeps quorum without this server: {}",
                error.chain()
            )));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
