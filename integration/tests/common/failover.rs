//! A power cut of the server that holds the VIP.

use anyhow::{Context as _, Result, bail};
use integration::{Host, Lab, until};

use super::{LONG, answered, holders, is_one_cluster};

/// Cuts the power of the server that holds the VIP, and checks that the cluster accepts writes
/// through the VIP. Then restores the power, and checks that the VIP does not move again.
pub fn failover(lab: &Lab, servers: &[&Host], agents: &[&Host]) -> Result<()> {
    let failed = lab.host(&holders(servers)?.pop().context("no server holds the VIP")?)?;
    failed.power_cut()?;
    answered(lab)?;
    let survivor = servers.iter().find(|server| server.is_up());
    let survivor = survivor.context("no server is left")?;
    let write = format!(
        "k3s kubectl --cache-dir /tmp/kubectl --server https://{}:9443 --request-timeout 2s annotate --overwrite namespace default failed={}",
        super::VIP,
        failed.name()
    );
    until("two of three servers accept writes", LONG, || {
        survivor.sh(&write).map(Some)
    })?;
    let successor = until("one server holds the VIP", LONG, || {
        Ok(Some(holders(servers)?).filter(|holders| holders.len() == 1))
    })?;

    failed.power_on()?;
    is_one_cluster(servers, agents)?;
    let current = holders(servers)?;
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
