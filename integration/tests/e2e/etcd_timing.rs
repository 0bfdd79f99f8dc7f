//! How long writes are unavailable after the etcd leader fails.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::GAP;
use integration::{Host, until};

use crate::common::{LONG, cluster, etcd_timing, members, writes};

/// etcd takes up to two election times until somebody stands for election (its timer is random),
/// and the API server a moment to notice.
#[test]
fn writes_wait_for_little_more_than_an_election() -> Result<()> {
    let lab = cluster()?;
    let hosts: Vec<&Host> = ["h1", "h2", "h3"]
        .into_iter()
        .map(|name| lab.host(name))
        .collect::<Result<_>>()?;
    let election = etcd_timing(hosts[0])?;
    let member = members(hosts[0])?
        .into_iter()
        .find(|m| m["leader"] == true)
        .context("etcd has a leader")?;
    let (leader, others): (Vec<&Host>, Vec<&Host>) = hosts
        .into_iter()
        .partition(|host| member["address"] == host.ipv4().to_string());
    let ([leader], [other, _]) = (&leader[..], &others[..]) else {
        bail!("none of the three servers has {member:#}")
    };
    let writes = writes(&lab, other)?;
    until("writes go well", LONG, || {
        Ok(writes
            .go_well_for(Duration::from_secs(2), Duration::ZERO)
            .then_some(()))
    })?;
    let cut = now();
    leader.power_cut()?;
    until("writes go well again", LONG, || {
        Ok(writes
            .go_well_for(Duration::from_secs(2), cut + election)
            .then_some(()))
    })?;
    let gap = longest(&writes.gets(), GAP, cut.saturating_sub(GAP), now());
    println!("no writes for {gap:?}, with elections after {election:?}");
    writes.are_kept(other)?;
    ensure!(
        gap < election * 3 + Duration::from_secs(1),
        "no writes for {gap:?}, with elections after {election:?}"
    );
    Ok(())
}
