//! Tests that the operator upgrades k3s together with the host packages. The servers provide the
//! k3s releases.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::{Host, invariant, until};
use serde_json::{Value, json};

use crate::common::updating::{Admin, install_command, name, release, repository, text, version};
use crate::common::{
    Control, SMALL_CLUSTER, in_parallel, small_cluster, vip_holders, wait_for_healthy_cluster, yaml,
};

const OLD: &str = "v1.37.2+k3s1";
const NEW: &str = "v1.37.3+k3s1";
const BROKEN: &str = "v1.37.4+k3s1";
/// The URL of the k3s release mirror that the servers provide through the VIP, as the content of
/// `/etc/smartup/k3s-mirror`.
const MIRROR: &str = "https://10.79.0.200:9443/static/k3s\n";
/// The timeout for updating two nodes one at a time on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);

/// An expired scheduler certificate that was valid in January 2026.
const EXPIRED_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBUjCCAQSgAwIBAgIUIa7dVXNv/E72wb0mCSwEVXw3vckwBQYDK2VwMCAxHjAc
BgNVBAMMFXN5c3RlbTprdWJlLXNjaGVkdWxlcjAeFw0yNjAxMDEwMDAwMDBaFw0y
NjAxMzEwMDAwMDBaMCAxHjAcBgNVBAMMFXN5c3RlbTprdWJlLXNjaGVkdWxlcjAq
MAUGAytlcAMhALhxvO34dow+dOaJSeqk6UIp1RI4I2SMB6O17Cxp5X5To1AwTjAd
BgNVHQ4EFgQUl/VAUVqtbo+yAF1lNC8imhqm5HUwHwYDVR0jBBgwFoAUl/VAUVqt
bo+yAF1lNC8imhqm5HUwDAYDVR0TAQH/BAIwADAFBgMrZXADQQD/NUoJ8FMbdNFZ
r/82V4+4zMIx6Cc7qYH6btGe9cY4Z5XI5hd1HBWEMBZxcmf0FwnDW+Ph/FuZhIHZ
Gu13mu8J
-----END CERTIFICATE-----
";
const SCHEDULER: &str = "/var/lib/rancher/k3s/server/tls/client-scheduler.crt";

/// Stores a k3s release in the directory that the server serves to all nodes. Returns the line for
/// `/etc/smartup/k3s-checksums`, without which no node trusts that mirror.
fn publish(server: &Host, release: &str) -> Result<String> {
    let directory = format!("/var/lib/rancher/k3s/server/static/k3s/{release}");
    let sum = server.sh(&format!(
        "set -e; mkdir -p {directory}; cd {directory}; cp /usr/local/bin/k3s k3s; printf '\\nlab-k3s-release={release}\\n' >> k3s; sha256sum k3s | cut -d' ' -f1"
    ))?;
    Ok(format!("{}  {release}\n", sum.trim()))
}

/// Stores a fake k3s release that reports its version but exits when started. Configures the local
/// directory with that release as the k3s mirror of the host.
fn install_broken_release(host: &Host) -> Result<()> {
    let script = format!(
        "#!/bin/sh\ncase $* in\n--version) echo 'k3s version {BROKEN} (00000000)' ;;\n*--help) ;;\n*) exit 1 ;;\nesac\n"
    );
    let directory = format!("/srv/k3s/{BROKEN}");
    host.run(["mkdir", "-p", &directory, "/etc/smartup"])?;
    host.write(&format!("{directory}/k3s"), 0o755, script)?;
    host.run(["rm", "-f", "/etc/smartup/k3s-checksums"])?;
    host.write("/etc/smartup/k3s-mirror", 0o644, "/srv/k3s\n")
}

/// Creates the `CronJob`s for `hooks.preDrainJob` and `hooks.postUpdateJob`, and grants the
/// controller permission to run Jobs from them.
fn allow_jobs(admin: &Admin<'_>) -> Result<()> {
    let job = |name: &str| {
        let container = json!({
            "name": "hook", "image": "docker.io/library/busybox:test", "imagePullPolicy": "Never",
            "args": ["sh", "-c", "test -n \"$NODE_NAME\""],
        });
        let pod = json!({ "spec": { "restartPolicy": "Never", "containers": [container] } });
        json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": { "name": name },
            "spec": {
                "schedule": "@yearly", "suspend": true,
                "jobTemplate": { "spec": { "backoffLimit": 0, "template": pod } },
            },
        })
    };
    let jobs = json!({ "apiVersion": "v1", "kind": "List", "items": [job("pause"), job("go-on")] });
    let control = &admin.control;
    control
        .host
        .write("/root/jobs.json", 0o600, jobs.to_string())?;
    admin.kubectl("apply -f /root/jobs.json")?;
    // Updates stay suspended until the controller has permission to create the Jobs.
    admin.spec(
        &json!({ "suspend": true, "hooks": { "preDrainJob": "pause", "postUpdateJob": "go-on" } }),
    )?;
    control
        .run(
            "enable-updates",
            &["--yes", "--any-time", "--timeout", "5m"],
        )?
        .checked()
        .map(drop)
}

/// Checks that the pre-drain Job and the post-update Job of the node succeeded.
fn check_jobs_succeeded(jobs: &[Value], host: &Host) -> Result<()> {
    for when in ["drain", "release"] {
        let is_match = |job: &&Value| {
            let annotations = &job["metadata"]["annotations"];
            annotations["maintenance.virtuozzo.io/node"] == host.name()
                && name(job).starts_with(&format!("smartup-{when}-"))
        };
        let job = jobs
            .iter()
            .find(is_match)
            .with_context(|| format!("{}: no {when} Job", host.name()))?;
        ensure!(job["status"]["succeeded"] == 1, "{job:#}");
    }
    Ok(())
}

/// Checks that the node has the maintenance conditions, and that all are `False` again.
fn check_conditions_cleared(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let node = admin.get(&format!("node {}", host.name()))?;
    let conditions = node["status"]["conditions"].as_array();
    for name in ["MaintenanceInProgress", "DrainInProgress", "Drained"] {
        let condition = conditions
            .into_iter()
            .flatten()
            .find(|condition| condition["type"] == name)
            .with_context(|| format!("{}: no {name}", host.name()))?;
        ensure!(
            condition["status"] == "False",
            "{}: {condition:#}",
            host.name()
        );
    }
    Ok(())
}

/// Returns the kubelet version of each node, by node name.
fn versions(admin: &Admin<'_>) -> Result<BTreeMap<String, String>> {
    let nodes = admin.items("nodes")?;
    let version = |node: &Value| {
        let version = text(&node["status"]["nodeInfo"]["kubeletVersion"]).to_owned();
        (name(node).to_owned(), version)
    };
    Ok(nodes.iter().map(version).collect())
}

#[test]
fn certificate_renewal_rolling_upgrade_and_rollback() -> Result<()> {
    let lab = small_cluster()?;
    let [server, agent, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    let all = [server, agent];
    let control = Control::on(&lab, workstation.name(), &yaml("", &SMALL_CLUSTER))?;
    let admin = Admin::enable(control)?;

    renews_certificates_without_a_drain(&admin, all).context("certificate renewal")?;
    upgrades_servers_before_agents(&admin, all).context("rolling upgrade")?;
    rolls_back_and_withholds_a_broken_release(&admin, all).context("rollback")
}

fn renews_certificates_without_a_drain(
    admin: &Admin<'_>,
    [server, agent]: [&Host; 2],
) -> Result<()> {
    let pods = || admin.kubectl("get pods -n default -o name");
    let before = pods()?;
    server.write(SCHEDULER, 0o644, EXPIRED_CERTIFICATE)?;
    admin.updates(&["check"])?;

    let run = admin.wait_for_update(server, &Value::Null)?;
    ensure!(run["failure"].is_null() && run["packages"] == 1, "{run:#}");
    ensure!(pods()? == before, "no pod may be evicted");
    ensure!(
        server.read(SCHEDULER)? != EXPIRED_CERTIFICATE,
        "k3s must have renewed the certificate"
    );

    admin.wait_until_idle()?;
    admin.wait_for_available(server, &[])?;
    ensure!(
        admin.last_run(agent)?.is_null(),
        "the agent node must not be updated"
    );
    wait_for_healthy_cluster(&[server], &[agent])
}

fn upgrades_servers_before_agents(
    admin: &Admin<'_>,
    all @ [server, agent]: [&Host; 2],
) -> Result<()> {
    allow_jobs(admin)?;
    let checksums = publish(server, NEW)?;
    let checksums = checksums.as_str();
    in_parallel(all.map(|host| {
        move || {
            host.run(["mkdir", "-p", "/etc/smartup"])?;
            host.write("/etc/smartup/k3s-mirror", 0o644, MIRROR)?;
            host.write("/etc/smartup/k3s-checksums", 0o644, checksums)?;
            install_command(host, "before", "echo before >> /root/hook-log")?;
            install_command(host, "after", "echo after >> /root/hook-log")?;
            repository(host)?;
            release(host, "other", 2, "true")
        }
    }))?;
    admin.updates(&["check"])?;
    for host in all {
        admin.wait_for_available(host, &["other=2"])?;
    }
    let host = json!({ "preDrainCommand": "before", "postUpdateCommand": "after" });
    admin.spec(&json!({ "k3sVersion": NEW, "host": host, "suspend": false }))?;
    until("all nodes run the new k3s", ROLLOUT_TIMEOUT, || {
        let now = versions(admin)?;
        invariant!(
            now[agent.name()] == OLD || now[server.name()] == NEW,
            "an agent node was upgraded before a server: {now:?}"
        );
        Ok(now.values().all(|v| v == NEW).then_some(()))
    })
    .with_context(|| admin.state())?;
    admin.wait_until_idle()?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    let jobs = admin.items("jobs")?;
    for host in all {
        check_jobs_succeeded(&jobs, host)?;
        ensure!(version(host, "other")? == "2 installed", "{}", host.name());
        let run = admin.last_run(host)?;
        ensure!(run["failure"].is_null(), "{run:#}");
        let hook_log = host.read("/root/hook-log")?;
        // An update without a drain runs only the post-update command.
        ensure!(
            hook_log.contains("before\nafter\n") && hook_log.ends_with("after\n"),
            "{hook_log}"
        );
        check_conditions_cleared(admin, host)?;
    }
    let status = admin.get("updatemanager default")?["status"]["k3s"].clone();
    ensure!(
        status["release"] == NEW && status["error"].is_null(),
        "{status:#}"
    );
    Ok(())
}

fn rolls_back_and_withholds_a_broken_release(
    admin: &Admin<'_>,
    all @ [server, agent]: [&Host; 2],
) -> Result<()> {
    for host in all {
        install_broken_release(host)?;
    }
    admin.spec(&json!({ "k3sVersion": BROKEN }))?;

    // A ban needs a second host, and agent nodes are upgraded only after the servers.
    until("the release has failed twice", ROLLOUT_TIMEOUT * 2, || {
        let manager = admin.get("updatemanager default")?;
        let failures = manager["status"]["diagnosis"]["evidence"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|period| {
                let installs = period["change"] == "Install";
                installs && period["failure"].is_object()
            });
        Ok((failures.count() == 2).then_some(()))
    })
    .with_context(|| admin.state())?;
    let suspects = admin.withheld("suspect")?;
    ensure!(suspects == ["k3s=1.37.4+k3s1"], "{suspects:?}");

    admin.wait_until_unlocked()?;
    ensure!(versions(admin)?.values().all(|v| v == NEW));
    wait_for_healthy_cluster(&[server], &[agent])?;
    ensure!(vip_holders(&[server])?.len() == 1);
    Ok(())
}
