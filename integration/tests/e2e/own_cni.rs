//! Tests a cluster without flannel (the case `12-own-cni`). `apply` finishes before a CNI plugin
//! exists, and a plugin from `manifests` makes the nodes Ready.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::Value;

use crate::common::agent_driver::kubectl;
use crate::common::updating::repository;
use crate::common::{
    Control, MACHINE_CHECKS, SMALL_CLUSTER, WAIT_TIMEOUT, events, status, wait_for_healthy_cluster,
    yaml,
};

const BRIDGE_CNI: &str = include_str!("../../fixtures/bridge-cni.yaml");
/// The settings that every cluster config of this test shares. The packaged components of k3s are
/// disabled, because the lab has few images, and the test's CNI plugin does not connect the nodes.
const COMMON_SETTINGS: &str = "\
updates: {suspend: true, anyTime: true, notify: {urlFile: webhook-url.txt}}
roles:
  server:
    k3s: {config: {disable: [coredns, local-storage, metrics-server, servicelb, traefik]}}";
const CASE_12: &str = "k3sArgs: [--flannel-backend=none, --disable-network-policy]";

fn config(settings: &str) -> String {
    yaml(&format!("{COMMON_SETTINGS}\n{settings}"), &SMALL_CLUSTER)
}

/// Returns the exit code of `smartup doctor`, and the findings that are neither `ok` nor a note.
fn doctor(control: &Control<'_>) -> Result<(i32, Vec<Value>)> {
    let outcome = control.run("doctor", &["-o", "json"])?;
    let mut findings: Vec<Value> = serde_json::from_str(&outcome.stdout).context(outcome.stderr)?;
    findings.retain(|f| f["verdict"] != "ok" && !MACHINE_CHECKS.iter().any(|c| f["check"] == *c));
    findings.retain(|f| f["verdict"] != "note");
    Ok((outcome.code, findings))
}

/// Checks that the node filter runs, and that no firewall rule mentions flannel's port.
fn has_no_flannel_rules(host: &Host) -> Result<()> {
    let filter = until("the node filter is loaded", WAIT_TIMEOUT, || {
        host.sh("nft list table inet smartup_nodes").map(Some)
    })?;
    for rules in [filter, host.sh("firewall-cmd --list-ports")?] {
        ensure!(
            rules.contains("10250") && !rules.contains("8472"),
            "{}: {rules}",
            host.name()
        );
    }
    Ok(())
}

#[test]
fn a_cni_from_a_manifest_makes_the_nodes_ready() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3))?;
    let (server, agent) = (lab.host("h1")?, lab.host("h2")?);

    // `smartup doctor` fails for a host without a repository.
    for host in [server, agent] {
        repository(host)?;
    }

    // The agent node finishes its start only if smartup disables the network policy controller.
    let control = Control::on(&lab, "h3", &config("k3sArgs: [--flannel-backend=none]"))?;
    control
        .host
        .write("/root/webhook-url.txt", 0o600, "http://127.0.0.1:9/")?;
    let run = events(&control.apply(&["--events", "json"])?.checked()?)?;
    for host in [server, agent] {
        let warns = |event: &Value| {
            let hint = event["hint"].as_str().unwrap_or_default();
            event["event"] == "warning" && event["host"] == host.name() && hint.contains("CNI")
        };
        ensure!(run.iter().any(warns), "{}: {run:#?}", host.name());
        has_no_flannel_rules(host)?;
    }
    let report = status(server)?;
    let nodes = report["nodes"].as_array().context("no node list")?;
    ensure!(
        nodes.len() == 2 && nodes.iter().all(|node| node["ready"] == "False"),
        "{report:#}"
    );
    kubectl(server, "get updatemanager default")?;

    // The explicit flag equals the setting that smartup has added.
    control.write_config(&config(CASE_12))?;
    control.ensure_converged()?;

    let (code, findings) = doctor(&control)?;
    let failures = || findings.iter().filter(|f| f["verdict"] == "fail");
    ensure!(
        code == 1
            && failures().all(|f| f["check"] == "nodes")
            && failures().filter(|f| f["host"] == "h1").count() == 1
            && findings.iter().all(|f| f["check"] != "connectivity"),
        "exit code {code}: {findings:#?}"
    );

    control
        .host
        .write("/root/bridge-cni.yaml", 0o644, BRIDGE_CNI)?;
    control.write_config(&config(&format!("{CASE_12}\nmanifests: [bridge-cni.yaml]")))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    until(
        "the operator's pods start on the pod network",
        WAIT_TIMEOUT,
        || {
            let json = kubectl(server, "get daemonset smartup-agent -o json")?;
            let daemon_set: Value = serde_json::from_str(&json)?;
            Ok((daemon_set["status"]["numberReady"] == 2).then_some(()))
        },
    )?;
    until("doctor finds no problem", WAIT_TIMEOUT, || {
        let (code, findings) = doctor(&control)?;
        ensure!(
            code == 0 && findings.is_empty(),
            "exit code {code}: {findings:#?}"
        );
        Ok(Some(()))
    })?;
    control.ensure_converged()
}
