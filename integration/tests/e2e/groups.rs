//! Tests that updates reach one cluster at a time, and one node group at a time within a cluster.

use anyhow::{Context as _, Result, ensure};
use integration::page::follow;
use integration::{Host, Lab, LabSpec, k3s_flags, until};
use jiff::Timestamp;
use serde_json::Value;

use crate::common::updating::{Admin, KERNEL, REQUEST_REBOOT, release, repository, text, version};
use crate::common::{Control, VIP, WAIT_TIMEOUT, in_parallel, smartup_ok};

const FROM_SALT: &str = include_str!("../../../docs/guides/from-salt.md");
const DEV_VIP: &str = "10.79.0.201";
const NAMESPACE: &str = "vz-maintenance-operator";

#[test]
fn prod_updates_after_dev_and_in_groups() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(6))?;
    let (laptop, hosts) = lab.hosts().split_last().context("the lab has no hosts")?;
    in_parallel(hosts.iter().map(|host| || repository(host)))?;
    let control = Control::on(&lab, laptop.name(), "")?;
    control.install_kubectl()?;
    let arguments = format!("k3sArgs: [{}]\nhosts:\n", k3s_flags().join(", "));
    let names = [
        ("10.0.0.10", DEV_VIP),
        ("10.0.0.20", VIP),
        ("hosts:\n", &arguments),
        ("node1", "h1"),
        ("node2", "h2"),
        ("node3", "h3"),
        ("node4", "h4"),
        ("node5", "h5"),
    ];
    follow(&lab, laptop, FROM_SALT, &names)?;
    let admin = Admin { control };
    check_rollout_order(&admin, hosts).with_context(|| admin.state())?;
    lab.down()
}

fn check_rollout_order(admin: &Admin<'_>, hosts: &[Host]) -> Result<()> {
    let (dev, prod) = hosts.split_first().context("the lab has no hosts")?;
    check_shared_access(admin.control.host)?;
    until(
        "the upstream cluster is reported as healthy",
        WAIT_TIMEOUT,
        || {
            let status = admin.get("updatemanager default")?;
            let healthy_since = &status["status"]["upstreamClusters"][0]["healthySince"];
            Ok((!healthy_since.is_null()).then_some(()))
        },
    )?;
    // The production cluster finds the update first, but must still wait for the development
    // cluster.
    in_parallel(
        prod.iter()
            .map(|host| || release(host, KERNEL, 2, REQUEST_REBOOT)),
    )?;
    admin.updates(&["check"])?;
    for host in prod {
        admin.wait_for_available(host, &[&format!("{KERNEL}=2")])?;
    }
    let shown = admin.updates(&["status"])?;
    ensure!(shown.contains("cluster dev"), "{shown}");
    release(dev, KERNEL, 2, REQUEST_REBOOT)?;
    smartup_ok(dev, &["updates", "check"])?;
    until("all nodes are updated", WAIT_TIMEOUT * 6, || {
        let runs = prod.iter().map(|host| admin.last_run(host));
        let runs = runs.collect::<Result<Vec<_>>>()?;
        Ok(runs.iter().all(|run| !run.is_null()).then_some(()))
    })?;
    admin.wait_until_unlocked()?;
    let first = dev.sh(&format!(
        "k3s kubectl -n {NAMESPACE} get nodeupdate h1 -o json"
    ))?;
    let first: Value = serde_json::from_str(&first)?;
    let mut before = time(&first["status"]["history"][0]["finishedAt"])?;
    let server = prod.first().context("the cluster has no server")?;
    for group in [&["h3", "h4"][..], &["h5"], &[server.name()]] {
        let members = prod.iter().filter(|host| group.contains(&host.name()));
        let runs = members.map(|host| admin.last_run(host));
        let runs = runs.collect::<Result<Vec<_>>>()?;
        for run in &runs {
            let started = time(&run["startedAt"])?;
            ensure!(started >= before, "{group:?} started too early: {run:#}");
            ensure!(run["failure"].is_null(), "{run:#}");
        }
        let finish_times = runs.iter().map(|run| time(&run["finishedAt"]));
        before = finish_times
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .max()
            .unwrap_or(before);
    }
    for host in hosts {
        ensure!(version(host, KERNEL)? == "2 installed", "{}", host.name());
    }
    Ok(())
}

fn time(value: &Value) -> Result<Timestamp> {
    Ok(text(value).parse()?)
}

/// Checks that the kubeconfig from `updates share` can read the rollout status, but cannot list
/// nodes, Secrets or other resources.
fn check_shared_access(host: &Host) -> Result<()> {
    let kubectl = format!("KUBECONFIG=/root/dev.kubeconfig k3s kubectl -n {NAMESPACE}");
    until("the rollout status is readable", WAIT_TIMEOUT, || {
        let output = host.exec([
            "sh",
            "-c",
            &format!("{kubectl} get configmap smartup-rollout-status"),
        ])?;
        Ok((output.code == 0).then_some(()))
    })?;
    for resource in ["nodes", "secrets", "configmaps", "updatemanagers"] {
        let output = host.exec(["sh", "-c", &format!("{kubectl} get {resource}")])?;
        ensure!(
            output.stderr.contains("Forbidden"),
            "{resource}: {output:?}"
        );
    }
    Ok(())
}
