//! Measures how long writes are unavailable after the etcd leader fails.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::WRITE_INTERVAL;
use integration::{Host, until};

use crate::common::{WAIT_TIMEOUT, cluster, etcd_timing, members, writes};

/// etcd starts an election after a random time of up to two election timeouts. The API server then
/// needs a moment to notice the new leader.
#[test]
fn writes_resume_soon_after_an_election() -> Result<()> {
    let lab = cluster()?;
    let hosts: Vec<&Host> = ["h1", "h2", "h3"]
        .into_iter()
        .map(|name| lab.host(name))
        .collect::<Result<_>>()?;
    let election = etcd_timing(hosts[0])?;
    let member = members(hosts[0])?
        .into_iter()
        .find(|m| m["leader"] == true)
        .context("etcd has no leader")?;
    let (leader, others): (Vec<&Host>, Vec<&Host>) = hosts
        .into_iter()
        .partition(|host| member["address"] == host.ipv4().to_string());
    let ([leader], [other, _]) = (&leader[..], &others[..]) else {
        bail!("none of the three servers has {member:#}")
    };
    let writes = writes(&lab, other)?;
    until("writes succeed", WAIT_TIMEOUT, || {
        Ok(writes
            .succeeded_for(Duration::from_secs(2), Duration::ZERO)
            .then_some(()))
    })?;
    let cut = now();
    leader.power_cut()?;
    until("writes succeed again", WAIT_TIMEOUT, || {
        Ok(writes
            .succeeded_for(Duration::from_secs(2), cut + election)
            .then_some(()))
    })?;
    let gap = longest(
        &writes.write_requests(),
        WRITE_INTERVAL,
        cut.saturating_sub(WRITE_INTERVAL),
        now(),
    );
    println!("no writes for {gap:?}, with elections after {election:?}");
    writes.verify_persisted(other)?;
    ensure!(
        gap < election * 3 + Duration::from_secs(1),
        "no writes for {gap:?}, with elections after {election:?}"
    );
    Ok(())
}
