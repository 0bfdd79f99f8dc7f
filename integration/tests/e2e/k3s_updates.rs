//! Tests that the operator upgrades k3s together with the host packages. The servers provide the
//! k3s releases.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::WRITE_INTERVAL;
use integration::{Host, Lab, LabSpec, invariant, until};
use serde_json::{Value, json};

use crate::common::updating::{Admin, install_command, name, release, repository, text, version};
use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, cluster, in_parallel, vip_holders, wait_for_healthy_cluster,
    writes, yaml,
};

/// The k3s release from which the minor version upgrade test starts. For this release, the lab runs
/// a real Kubernetes 1.36 with etcd 3.6.
const PREVIOUS_MINOR: &str = "v1.36.3+k3s1";
const OLD: &str = "v1.37.2+k3s1";
const NEW: &str = "v1.37.3+k3s1";
const BROKEN: &str = "v1.37.4+k3s1";
/// The URL of the k3s release mirror that the servers provide through the VIP, as the content of
/// `/etc/smartup/k3s-mirror`.
const MIRROR: &str = "https://10.79.0.200:9443/static/k3s\n";
/// The timeout for updating four nodes one at a time on a busy machine.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(1200);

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

/// Stores a k3s release in the directory that the server serves to all nodes.
fn publish(server: &Host, release: &str) -> Result<()> {
    let directory = format!("/var/lib/rancher/k3s/server/static/k3s/{release}");
    server.sh(&format!(
        "set -e; mkdir -p {directory}; cd {directory}; cp /usr/local/bin/k3s k3s; printf '\\nlab-k3s-release={release}\\n' >> k3s; sha256sum k3s > sha256sum-amd64.txt"
    ))?;
    Ok(())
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
    host.write("/etc/smartup/k3s-mirror", 0o644, "/srv/k3s\n")
}

/// Creates the `CronJob`s for `preDrainJob` and `postUpdateJob`, and grants the controller
/// permission to run Jobs from them.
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
    admin.spec(&json!({ "suspend": true, "preDrainJob": "pause", "postUpdateJob": "go-on" }))?;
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
        let job = jobs.iter().find(is_match);
        let job = job.with_context(|| format!("{}: no {when} Job", host.name()))?;
        ensure!(job["status"]["succeeded"] == 1, "{job:#}");
    }
    Ok(())
}

/// Checks that the node has the maintenance conditions, and that all are `False` again.
fn check_conditions_cleared(admin: &Admin<'_>, host: &Host) -> Result<()> {
    let node = admin.get(&format!("node {}", host.name()))?;
    let conditions = node["status"]["conditions"].as_array();
    for name in ["MaintenanceInProgress", "DrainInProgress", "Drained"] {
        let mut all = conditions.into_iter().flatten();
        let condition = all.find(|condition| condition["type"] == name);
        let condition = condition.with_context(|| format!("{}: no {name}", host.name()))?;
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
    let lab = cluster()?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let all = [h1, h2, h3, h4];
    let admin = Admin::enable(Control::on(&lab, "h5", &yaml("", &CLUSTER))?)?;
    renews_certificates_without_a_drain(&admin, all).context("certificate renewal")?;
    upgrades_servers_before_agents(&lab, &admin, all).context("rolling upgrade")?;
    rolls_back_and_bans_a_broken_release(&admin, all).context("rollback")
}

fn upgrades_servers_before_agents(lab: &Lab, admin: &Admin<'_>, all: [&Host; 4]) -> Result<()> {
    let [h1, h2, h3, h4] = all;
    let servers = [h1, h2, h3];
    allow_jobs(admin)?;
    for server in servers {
        publish(server, NEW)?;
    }
    in_parallel(all.map(|host| {
        move || {
            host.run(["mkdir", "-p", "/etc/smartup"])?;
            host.write("/etc/smartup/k3s-mirror", 0o644, MIRROR)?;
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
    let writes = writes(lab, h1)?;
    let start = now();
    let host = json!({ "preDrainCommand": "before", "postUpdateCommand": "after" });
    admin.spec(&json!({ "k3sVersion": NEW, "host": host, "suspend": false }))?;
    until("all nodes run the new k3s", ROLLOUT_TIMEOUT, || {
        let now = versions(admin)?;
        invariant!(
            now["h4"] == OLD || servers.iter().all(|server| now[server.name()] == NEW),
            "an agent node was upgraded before a server: {now:?}"
        );
        Ok(now.values().all(|v| v == NEW).then_some(()))
    })
    .with_context(|| admin.state())?;
    admin.wait_until_idle()?;
    let write_gap = longest(&writes.write_requests(), WRITE_INTERVAL, start, now());
    println!("the longest time without a write: {write_gap:?}");
    writes.verify_persisted(h1)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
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

fn rolls_back_and_bans_a_broken_release(admin: &Admin<'_>, all: [&Host; 4]) -> Result<()> {
    let [h1, h2, h3, h4] = all;
    let servers = [h1, h2, h3];
    for host in all {
        install_broken_release(host)?;
    }
    admin.spec(&json!({ "k3sVersion": BROKEN }))?;
    let banned = until("the broken release is banned", ROLLOUT_TIMEOUT, || {
        let spec = admin.get("updatemanager default")?["spec"].clone();
        Ok(spec["bannedPackages"]
            .as_array()
            .and_then(|all| all.first().cloned()))
    })
    .with_context(|| admin.state())?;
    ensure!(banned == "k3s=1.37.4+k3s1", "{banned}");
    admin.wait_until_unlocked()?;
    ensure!(versions(admin)?.values().all(|v| v == NEW));
    wait_for_healthy_cluster(&servers, &[h4])?;
    ensure!(vip_holders(&servers)?.len() == 1);
    Ok(())
}

fn renews_certificates_without_a_drain(admin: &Admin<'_>, all: [&Host; 4]) -> Result<()> {
    let [h1, h2, h3, h4] = all;
    // The VIP can move to any server. An API server caches the changes of a custom resource only
    // after the first request for that resource.
    for server in [h1, h2, h3] {
        server.sh("k3s kubectl get nodeupdates -A")?;
    }
    let (phases, run) = admin.record_phases(h1, || {
        h1.write(SCHEDULER, 0o644, EXPIRED_CERTIFICATE)?;
        admin.updates(&["check"]).map(drop)
    })?;
    ensure!(
        run["failure"].is_null() && run["packages"] == 1 && !phases.contains(&"Draining".into()),
        "{phases:?} {run:#}"
    );
    ensure!(
        h1.run(["cat", SCHEDULER])? != EXPIRED_CERTIFICATE,
        "k3s must have renewed the certificate"
    );
    admin.wait_until_idle()?;
    admin.wait_for_available(h1, &[])?;
    for host in [h2, h3, h4] {
        ensure!(
            admin.last_run(host)?.is_null(),
            "{} must not be updated",
            host.name()
        );
    }
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])
}

/// Tests that the operator upgrades Kubernetes and etcd to the next minor version during a
/// maintenance window, together with host packages.
#[test]
fn upgrades_the_minor_version_on_request() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5).with_previous_kubernetes())?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let before = "/root/k3s-before";
    h5.sh(&format!(
        "cp /usr/local/bin/k3s {before}; printf '\\nlab-k3s-release={PREVIOUS_MINOR}\\n' >> {before}"
    ))?;
    let top = format!("k3s: {{path: {before}}}");
    let control = Control::on(&lab, "h5", &yaml(&top, &CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    in_parallel(all.map(|host| {
        move || {
            host.run(["mkdir", "-p", "/etc/smartup"])?;
            host.write("/etc/smartup/k3s-mirror", 0o644, MIRROR)?;
            repository(host)
        }
    }))?;
    for server in servers {
        publish(server, OLD)?;
    }
    let admin = Admin::enable(control)?;
    let writes = writes(&lab, h1)?;
    let window = |schedule| json!([{ "schedule": schedule, "duration": "24h" }]);

    // The window closes first. Otherwise, the canary would install the package immediately.
    admin.spec(&json!({ "maintenanceWindows": window("0 3 29 2 *") }))?;
    admin.publish(&all, "other", 2, "true")?;
    admin.spec(&json!({ "k3sVersion": OLD }))?;
    until(
        "all nodes wait for the maintenance window",
        WAIT_TIMEOUT,
        || {
            let status = admin.get("updatemanager default")?["status"].clone();
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            let waits = nodes.all(|node| node["rpmPackages"]["reason"] == "WindowClosed");
            Ok((waits && status["k3s"]["release"] == OLD).then_some(()))
        },
    )?;
    ensure!(versions(&admin)?.values().all(|v| v == PREVIOUS_MINOR));

    let start = now();
    admin.spec(&json!({ "maintenanceWindows": window("0 0 * * *") }))?;
    until("all nodes run the new Kubernetes", ROLLOUT_TIMEOUT, || {
        Ok(versions(&admin)?.values().all(|v| v == OLD).then_some(()))
    })
    .with_context(|| admin.state())?;
    admin.wait_until_idle()?;
    let write_gap = longest(&writes.write_requests(), WRITE_INTERVAL, start, now());
    println!("the longest time without a write: {write_gap:?}");
    writes.verify_persisted(h1)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    for host in all {
        ensure!(version(host, "other")? == "2 installed", "{}", host.name());
        let run = admin.last_run(host)?;
        ensure!(run["failure"].is_null(), "{run:#}");
    }
    Ok(())
}
