//! Runs the checks that need three servers and an agent node on a single cluster.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, until};

use crate::cluster_dns::wait_for_scaled_dns;
use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, arguments, cluster, create_join_token, etcd_timing, join,
    smartup, smartup_ok, status, wait_for_healthy_cluster, yaml,
};
use crate::{doctor, drill, secrets};

#[test]
fn doctor_drill_tokens_and_witness() -> Result<()> {
    let lab = cluster()?;
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    wait_for_scaled_dns(lab.host("h1")?)?;

    doctor::check_faults(&lab, &control).context("doctor")?;
    drill::check_drills(&lab).context("drill")?;

    // The remaining checks change the members of the cluster.
    secrets::check_credentials(&lab).context("credentials")?;
    server_rejoins_as_a_witness(&lab).context("witness")?;
    lab.down()
}

fn server_rejoins_as_a_witness(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let (h3, h4) = (lab.host("h3")?, lab.host("h4")?);

    smartup_ok(h3, &["remove", "--local", "h3", "--yes"])?;
    wait_for_healthy_cluster(&[h1, h2], &[h4])?;
    let left = h3.sh(
        "find /var/lib/rancher /etc/rancher -type f ! -path '*/agent/images/*' 2> /dev/null || true",
    )?;
    ensure!(left.is_empty(), "keys or data remain: {left}");

    let join_token = create_join_token(h2, "server")?;
    let (_, seen) = arguments(|| join(h3, "witness", &join_token)?.checked())?;
    let secret = secrets::server_token(h2)?;
    ensure!(
        seen.iter().any(|line| line.contains("smartup join")),
        "the arguments of the processes on the hosts must be recorded"
    );
    ensure!(
        !seen.iter().any(|line| line.contains(&secret)),
        "the server token was in the arguments of a process"
    );

    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    ensure!(
        etcd_timing(h3)? == etcd_timing(h2)?,
        "the join token must carry the etcd timing"
    );
    check_witness(h3, h2)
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
        for host in [witness, server] {
            let report = status(host)?;
            let is_reported = report["nodes"].as_array().is_some_and(|nodes| {
                nodes
                    .iter()
                    .any(|node| node["name"] == witness.name() && node["witness"] == true)
            });
            ensure!(is_reported, "{}: {report:#}", host.name());
        }
        Ok(Some(()))
    })?;
    ensure!(smartup_ok(witness, &["status"])?.contains("(witness, "));
    let refused = smartup(witness, &["token", "create", "--role", "server"])?;
    ensure!(
        refused.code == 4 && refused.stderr.contains("witness"),
        "{refused:?}"
    );
    Ok(())
}
