//! Tests a cluster of two servers and a witness, in which etcd tolerates the failure of any one of
//! the three hosts.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::{WRITE_INTERVAL, Writes};
use integration::{Host, Lab, LabSpec, until};

use crate::common::{
    Control, WAIT_TIMEOUT, create_join_token, etcd_timing, join, smartup, smartup_ok, status,
    vip_holders, wait_for_healthy_cluster, writes, yaml,
};

const HOSTS: [&str; 3] = ["h1, role: server", "h2, role: server", "h3, role: witness"];
/// The time within which etcd must elect a new leader and accept writes again, even on a busy
/// machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Injects `fault`, and waits until the cluster accepts writes again. Returns the longest period
/// without a successful write.
fn measure_write_gap(writes: &Writes, fault: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let started = now();
    fault()?;
    until("writes continue", RECOVERY_TIMEOUT, || {
        let stable_period = Duration::from_secs(3);
        let since = now().saturating_sub(started);
        Ok((since > stable_period && writes.succeeded_for(stable_period, started)).then_some(()))
    })?;
    Ok(longest(
        &writes.write_requests(),
        WRITE_INTERVAL,
        started,
        now(),
    ))
}

/// Checks that `witness` runs neither the Kubernetes control plane nor keepalived, is reported as a
/// witness, and cannot create join tokens.
fn check_witness(witness: &Host, server: &Host) -> Result<()> {
    let running = witness.sh("cat /proc/[0-9]*/comm 2> /dev/null || true")?;
    for process in ["kube-apiserver", "kube-scheduler", "keepalived"] {
        ensure!(!running.contains(process), "{process} runs: {running}");
    }
    // k3s labels its node shortly after the node becomes Ready.
    until("both hosts report the witness", WAIT_TIMEOUT, || {
        let reports_witness = |host: &Host| {
            let nodes = status(host)?["nodes"].as_array().cloned();
            let mut nodes = nodes.into_iter().flatten();
            Ok(nodes.any(|node| node["name"] == witness.name() && node["witness"] == true))
        };
        let reports = [witness, server].into_iter().map(reports_witness);
        let all = reports.collect::<Result<Vec<bool>>>()?;
        Ok(all
            .iter()
            .all(|reports_witness| *reports_witness)
            .then_some(()))
    })?;
    ensure!(smartup_ok(witness, &["status"])?.contains("(witness, "));
    let refused = smartup(witness, &["token", "create", "--role", "server"])?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("witness"),
        "{refused:?}"
    );
    Ok(())
}

#[test]
fn tolerates_the_loss_of_any_host() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(4))?;
    let [h1, h2, h3, _] = lab.hosts() else {
        bail!("there are four hosts")
    };
    let all = [h1, h2, h3];
    let control = Control::on(&lab, "h4", &yaml("", &HOSTS))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&all, &[])?;
    check_witness(h3, h1)?;
    control.ensure_converged()?;
    control.run("doctor", &[])?.checked()?;

    let writes = writes(&lab, h1)?;
    for victim in ["the holder of the VIP", "the other server", "the witness"] {
        let holder = vip_holders(&all)?;
        let has_vip = |host: &&Host| holder == [host.name()];
        let host = match victim {
            "the witness" => Some(h3),
            "the other server" => [h1, h2].into_iter().find(|host| !has_vip(host)),
            _ => [h1, h2].into_iter().find(has_vip),
        };
        let host = host.context("there is no such host")?;
        let gap = measure_write_gap(&writes, || host.power_cut())?;
        println!("without {victim}: no writes for {gap:?}");
        host.power_on()?;
        wait_for_healthy_cluster(&all, &[]).with_context(|| format!("{victim} has recovered"))?;
    }
    writes.verify_persisted(h2)?;

    // A witness that has left can rejoin manually.
    smartup_ok(h3, &["leave", "--yes"])?;
    smartup_ok(h3, &["reset", "--yes"])?;
    join(h3, "witness", &create_join_token(h2, "server")?)?.checked()?;
    wait_for_healthy_cluster(&all, &[])?;
    check_witness(h3, h2)?;
    ensure!(
        etcd_timing(h3)? == etcd_timing(h2)?,
        "the join token must carry the etcd timing"
    );
    let refused = join(h3, "server", &create_join_token(h2, "server")?)?;
    ensure!(
        refused.code == 4,
        "a witness must not become a server: {refused:?}"
    );
    Ok(())
}
