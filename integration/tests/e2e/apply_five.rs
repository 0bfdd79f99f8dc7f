//! Tests a cluster that grows from three to five servers in one run. `apply` must still change the
//! cluster after one server has failed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};

use crate::common::{
    Control, WAIT_TIMEOUT, is_unreachable, k3s_arguments, longest_api_outage, members, outcomes,
    processes, vip_holders, wait_for_healthy_cluster, yaml,
};

const SERVERS: [&str; 5] = [
    "h1, role: server",
    "h2, role: server",
    "h3, role: server",
    "h4, role: server",
    "h5, role: server",
];

#[test]
fn five_servers_tolerate_one_failure() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(6))?;
    let servers: Vec<&Host> = lab.hosts().iter().take(5).collect();
    let control = Control::on(&lab, "h6", &yaml("", &SERVERS[..3]))?;
    control.apply_ok(&[])?;

    // Adding two servers in one run must not change the existing servers.
    let old_processes = servers[..3]
        .iter()
        .map(|h| processes(h))
        .collect::<Result<Vec<_>>>()?;
    control.write_config(&yaml("", &SERVERS))?;
    let (done, downtime) = longest_api_outage(&lab, || {
        outcomes(&control.apply(&["-o", "json"])?.checked()?)
    })?;
    ensure!(
        ["h1", "h2", "h3"].iter().all(|h| done[*h] == "unchanged")
            && done["h4"] == "changed"
            && done["h5"] == "changed",
        "{done:?}"
    );
    ensure!(
        downtime < Duration::from_secs(3),
        "the API was unavailable for {downtime:?}"
    );
    for (host, old_processes) in servers.iter().zip(old_processes) {
        ensure!(
            processes(host)? == old_processes,
            "{}: something was restarted",
            host.name()
        );
    }
    wait_for_healthy_cluster(&servers, &[])?;
    control.ensure_converged()?;

    // A server without the VIP fails. The other four restart one at a time, because the quorum is
    // three.
    let holder = vip_holders(&servers)?
        .pop()
        .context("no server holds the VIP")?;
    let (dead, alive): (Vec<&Host>, Vec<&Host>) = {
        let dead = servers
            .iter()
            .rposition(|h| h.name() != holder)
            .context("every server holds the VIP")?;
        servers
            .iter()
            .copied()
            .partition(|h| h.name() == servers[dead].name())
    };
    let [dead] = dead.as_slice() else {
        anyhow::bail!("expected exactly one failed server")
    };
    dead.power_cut()?;
    control.write_config(&yaml("k3sArgs: [--kubelet-arg=max-pods=91]", &SERVERS))?;
    let first = format!("{}: ", dead.name());
    let (output, downtime) =
        longest_api_outage(&lab, || control.apply_expecting_failure(1, &first))?;
    ensure!(
        is_unreachable(&output, dead.name()) && output.contains("5 hosts: 1 failed, 4 changed"),
        "{output}"
    );
    ensure!(
        downtime < Duration::from_secs(5),
        "the API was unavailable for {downtime:?}"
    );
    for server in &alive {
        k3s_arguments(server, "max-pods=91")?;
    }
    ensure!(
        vip_holders(&alive)?.len() == 1,
        "expected one VIP holder: {:?}",
        vip_holders(&alive)?
    );

    // With two servers down, smartup must not stop a third server.
    let second = alive
        .iter()
        .find(|h| vip_holders(&alive).is_ok_and(|now| now != [h.name()]))
        .context("no running server without the VIP")?;
    second.power_cut()?;
    let three: Vec<&Host> = alive
        .iter()
        .copied()
        .filter(|h| h.name() != second.name())
        .collect();
    let old_processes = three
        .iter()
        .map(|h| processes(h))
        .collect::<Result<Vec<_>>>()?;
    let second_change = "k3sArgs: [--kubelet-arg=max-pods=92]";
    control.write_config(&yaml(second_change, &SERVERS))?;
    let output = control.apply_expecting_failure(4, "h")?;
    ensure!(
        is_unreachable(&output, dead.name()) && is_unreachable(&output, second.name()),
        "{output}"
    );
    ensure!(
        output.contains("quorum (5 members, 3 healthy, 3 required)"),
        "{output}"
    );
    ensure!(
        output.contains("5 hosts: 3 failed, 2 not started"),
        "{output}"
    );
    for (host, old_processes) in three.iter().zip(old_processes) {
        ensure!(
            processes(host)? == old_processes,
            "{} was restarted",
            host.name()
        );
    }
    second.power_on()?;
    until("four of five members respond", WAIT_TIMEOUT, || {
        Ok((members(three[0])?
            .iter()
            .filter(|m| m["error"].is_null())
            .count()
            == 4)
            .then_some(()))
    })?;

    // After the failed server is removed, the pending change is applied to the remaining four
    // servers.
    let removed = control.run("remove", &["--yes", dead.name()])?.checked()?;
    ensure!(
        removed.contains(&format!("etcd member {}-", dead.name())),
        "{removed}"
    );
    ensure!(
        removed.contains(&format!("deleted node {}", dead.name()))
            && removed.contains("smartup reset --local --removed"),
        "{removed}"
    );
    let rest: Vec<&str> = SERVERS
        .into_iter()
        .filter(|s| !s.starts_with(dead.name()))
        .collect();
    control.write_config(&yaml(second_change, &rest))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&alive, &[])?;
    control.ensure_converged()
}
