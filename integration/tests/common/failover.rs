//! Checks that a cluster tolerates a power cut of one server.

use anyhow::{Context as _, Result, bail};
use integration::{Host, Lab, until};

use super::{Site, WAIT_TIMEOUT, vip_holders, wait_for_api, wait_for_healthy_cluster};

/// Cuts the power of a server, checks that the cluster accepts writes through the API address, and
/// restores the power. Selects the server that holds the VIP, or the first server if the cluster
/// has no VIP.
pub fn failover(lab: &Lab, servers: &[&Host], agents: &[&Host]) -> Result<()> {
    if Site::current().has_vip() {
        return move_vip(lab, servers, agents);
    }
    cut_power_and_write(lab, servers, servers[0])?;
    servers[0].power_on()?;
    wait_for_healthy_cluster(servers, agents)
}

fn cut_power_and_write(lab: &Lab, servers: &[&Host], failed: &Host) -> Result<()> {
    failed.power_cut()?;
    wait_for_api(lab)?;
    let survivor = servers
        .iter()
        .find(|server| server.is_up())
        .context("no server is left")?;
    let write = format!(
        "k3s kubectl --cache-dir /tmp/kubectl --server {} --request-timeout 2s annotate --overwrite namespace default failed={}",
        Site::current().api_url(),
        failed.name()
    );
    until("two of three servers accept writes", WAIT_TIMEOUT, || {
        survivor.sh(&write).map(|_| Some(()))
    })
}

/// Checks that the VIP moves after the power cut, and does not move again when the server returns.
fn move_vip(lab: &Lab, servers: &[&Host], agents: &[&Host]) -> Result<()> {
    let failed = lab.host(
        &vip_holders(servers)?
            .pop()
            .context("no server holds the VIP")?,
    )?;
    cut_power_and_write(lab, servers, failed)?;
    let successor = until("one server holds the VIP", WAIT_TIMEOUT, || {
        Ok(Some(vip_holders(servers)?).filter(|holders| holders.len() == 1))
    })?;

    failed.power_on()?;
    wait_for_healthy_cluster(servers, agents)?;
    let current = vip_holders(servers)?;
    if current != successor {
        let logs = servers
            .iter()
            .map(|server| server.sh("journalctl -u keepalived -o short-precise -n 30"))
            .collect::<Result<String>>()?;
        bail!(
            "the VIP moved from {successor:?} to {current:?} when {} returned:\n{logs}",
            failed.name()
        );
    }
    Ok(())
}
