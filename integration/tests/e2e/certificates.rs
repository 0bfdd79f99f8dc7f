//! Tests that one command recovers a running cluster whose k3s certificates have expired.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Variant, until};
use serde_json::Value;

use crate::common::{
    Control, FILE, ONLY_COREDNS, WAIT_TIMEOUT, create_secret, ensure_secret_readable, in_parallel,
    smartup_ok, wait_for_healthy_cluster, yaml,
};

/// The cluster.yaml host entries. Each server needs a TLS connection to the other server for etcd
/// quorum, so a rolling restart could not recover this cluster.
const HOSTS: [&str; 3] = ["h1, role: server", "h2, role: server", "h3, role: agent"];
const EXPIRE_SCRIPT: &str = include_str!("../../fixtures/expire-certificates.sh");

#[test]
fn a_cluster_recovers_from_expired_certificates() -> Result<()> {
    let spec = LabSpec::hosts(0).and(4, Variant::Plain);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let [h1, h2, agent, workstation] = lab.hosts() else {
        bail!("the lab must have four hosts")
    };
    let (servers, nodes) = ([h1, h2], [h1, h2, agent]);
    Control::on(&lab, workstation.name(), &yaml(ONLY_COREDNS, &HOSTS))?.apply_ok(&[])?;
    wait_for_healthy_cluster(&servers, &[agent])?;
    create_secret(h1, "kept")?;

    let expire = ["sh", "-c", EXPIRE_SCRIPT, "sh", h1.name()];
    let expired = in_parallel(nodes.map(|host| move || host.run(expire)))?;
    in_parallel(servers.map(|server| move || ensure_clients_fail(server)))?;

    renew(workstation, true)?;
    for (host, files) in nodes.into_iter().zip(expired) {
        for file in files.lines() {
            host.run(["openssl", "x509", "-checkend", "86400", "-in", file])?;
        }
    }
    wait_for_healthy_cluster(&servers, &[agent])?;
    for server in servers {
        ensure_secret_readable(server, "kept")?;
    }

    // The Ready condition could date from before the expiry.
    let heartbeat = h1.lease_renewed(agent.name())?;
    until("the agent node sends a heartbeat", WAIT_TIMEOUT, || {
        Ok((h1.lease_renewed(agent.name())? > heartbeat).then_some(()))
    })?;
    renew(workstation, false).context("second renewal")
}

/// Checks that kubectl fails on `server`, and that etcd presents an expired certificate.
fn ensure_clients_fail(server: &Host) -> Result<()> {
    let name = server.name();
    let api = server.exec(["k3s", "kubectl", "get", "--raw", "/api/v1/nodes"])?;
    ensure!(!api.ok(), "{name}: the API accepts an expired certificate");

    let curl = "curl -sS --max-time 10 https://127.0.0.1:2379 \
                --cacert /var/lib/rancher/k3s/server/tls/etcd/server-ca.crt";
    let etcd = server.exec(["sh", "-c", curl])?;
    ensure!(etcd.stderr.contains("expired"), "{name}: {etcd:?}");
    Ok(())
}

/// Runs `smartup certificates renew`, which must renew all hosts if `is_due`, and no host otherwise.
fn renew(workstation: &Host, is_due: bool) -> Result<()> {
    let args = ["certificates", "renew", "-f", FILE, "--yes", "-o", "json"];
    let report: Value = serde_json::from_str(&smartup_ok(workstation, &args)?)?;
    let is_expected = (0..HOSTS.len()).all(|index| report["hosts"][index]["renewed"] == is_due);
    ensure!(is_expected, "expected renewed={is_due}: {report:#}");
    Ok(())
}
