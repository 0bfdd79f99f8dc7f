//! Tests Ctrl-C during an operation that holds the host locks and the cluster Lease.

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, Lab, LabSpec, Variant, until};

use crate::common::installer::kubectl;
use crate::common::{
    Control, FILE, ONLY_COREDNS, SMALL_CLUSTER, WAIT_TIMEOUT, outcomes, wait_for_healthy_cluster,
    yaml,
};

/// A drop-in that keeps the k3s unit in the state `start-post` while `/run/hold` exists. The API
/// works in that state, but smartup keeps waiting, so the signal cannot arrive too late.
const HOLD_DROP_IN: &str =
    "[Service]\nExecStartPost=/bin/sh -c 'while [ -e /run/hold ]; do sleep 0.2; done'\n";

#[test]
fn ctrl_c_releases_the_locks_and_a_second_apply_finishes() -> Result<()> {
    let spec = LabSpec::hosts(0).and(3, Variant::Plain);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let [server, agent, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    let config = yaml(ONLY_COREDNS, &SMALL_CLUSTER);
    let control = Control::on(&lab, workstation.name(), &config)?;
    control.apply_ok(&[])?;

    let drop_in = "/etc/systemd/system/k3s-server.service.d/zz-hold.conf";
    server.write(drop_in, 0o644, HOLD_DROP_IN)?;
    server.sh("touch /run/hold; systemctl daemon-reload")?;
    control.write_config(&format!("k3sArgs: [--kubelet-arg=max-pods=91]\n{config}"))?;
    interrupt_apply(workstation, server)?;

    ensure!(lease_version(server)?.is_empty(), "the Lease remains");
    until("the hosts are unlocked", WAIT_TIMEOUT, || {
        Ok((!is_locked(server)? && !is_locked(agent)?).then_some(()))
    })?;
    wait_for_pod_limits(server, "91 110")?;

    server.sh("rm /run/hold")?;
    wait_for_k3s_state(server, "running")?;
    control.apply_ok(&[]).context("second run")?;
    wait_for_pod_limits(server, "91 91")?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    control.ensure_converged()
}

/// Starts `smartup apply`, and sends SIGINT after k3s has restarted on `server`. Checks the exit
/// code and the report.
fn interrupt_apply(workstation: &Host, server: &Host) -> Result<()> {
    let script = "echo $$ > /run/apply.pid; exec smartup apply --yes -f $0 -o json > /root/report";
    let mut run = workstation.spawn(["sh", "-c", script, FILE])?;
    wait_for_k3s_state(server, "start-post")?;

    // smartup can delete the Lease only after reconnecting to the API.
    let first = until("the Lease exists", WAIT_TIMEOUT, || {
        let version = lease_version(server)?;
        Ok((!version.is_empty()).then_some(version))
    })?;
    until("smartup renews the Lease", WAIT_TIMEOUT, || {
        let version = lease_version(server)?;
        Ok((!version.is_empty() && version != first).then_some(()))
    })?;
    ensure!(is_locked(server)?, "smartup has not locked the server");

    workstation.sh("kill -INT $(cat /run/apply.pid)")?;
    until("smartup exits", WAIT_TIMEOUT, || {
        workstation.sh("! kill -0 $(cat /run/apply.pid)").map(Some)
    })?;

    let (code, report) = (run.wait()?, workstation.read("/root/report")?);
    ensure!(code == 1, "exit code {code}: {report}");
    let results: Vec<String> = outcomes(&report)?.into_values().collect();
    ensure!(results == ["failed", "not_started"], "{report}");
    Ok(())
}

/// Returns the resource version of the cluster Lease, or an empty string if no such Lease exists.
fn lease_version(server: &Host) -> Result<String> {
    kubectl(
        server,
        "get lease smartup -n kube-system --ignore-not-found -o jsonpath={.metadata.resourceVersion}",
    )
}

fn is_locked(host: &Host) -> Result<bool> {
    let flock = host.exec(["flock", "-n", "/run/smartup.lock", "true"])?;
    Ok(!flock.ok())
}

fn wait_for_k3s_state(server: &Host, expected: &str) -> Result<()> {
    until("k3s has the expected state", WAIT_TIMEOUT, || {
        let state = server.sh("systemctl show k3s-server -P SubState")?;
        ensure!(state.trim() == expected, "expected {expected}: {state}");
        Ok(Some(()))
    })
}

/// Waits until the nodes report the `expected` pod capacities, in the order of the node names.
fn wait_for_pod_limits(server: &Host, expected: &str) -> Result<()> {
    let query = "get nodes -o 'jsonpath={.items[*].status.capacity.pods}'";
    until("the nodes report their pod limits", WAIT_TIMEOUT, || {
        let limits = kubectl(server, query)?;
        ensure!(limits == expected, "expected {expected}: {limits}");
        Ok(Some(()))
    })
}
