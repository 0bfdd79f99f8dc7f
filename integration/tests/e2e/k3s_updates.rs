//! k3s itself, updated by the operator beside the hosts' packages, from what lies on the servers.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::GAP;
use integration::{Host, Lab, LabSpec, invariant, until};
use serde_json::{Value, json};

use crate::common::updating::{Admin, name, put_command, release, repository, text, version};
use crate::common::{
    CLUSTER, Control, LONG, cluster, holders, is_one_cluster, side_by_side, writes, yaml,
};

/// A real Kubernetes 1.36, with etcd 3.6.
const BEFORE: &str = "v1.36.3+k3s1";
const OLD: &str = "v1.37.2+k3s1";
const NEW: &str = "v1.37.3+k3s1";
const BROKEN: &str = "v1.37.4+k3s1";
/// The servers' own, through the floating address.
const MIRROR: &str = "https://10.79.0.200:9443/static/k3s\n";
/// Four nodes, one after the other, on a busy machine.
const ROLLING: Duration = Duration::from_secs(900);

/// A certificate of a scheduler that was good in January 2026.
const ENDED: &str = "-----BEGIN CERTIFICATE-----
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

/// Puts a release where a server serves it to all nodes.
fn publish(server: &Host, release: &str) -> Result<()> {
    let directory = format!("/var/lib/rancher/k3s/server/static/k3s/{release}");
    server.sh(&format!(
        "set -e; mkdir -p {directory}; cd {directory}; cp /usr/local/bin/k3s k3s; printf '\\nlab-k3s-release={release}\\n' >> k3s; sha256sum k3s > sha256sum-amd64.txt"
    ))?;
    Ok(())
}

/// Puts what says that it is a release, and ends when it is started, into a folder of the host's,
/// and says that releases are there.
fn put_broken(host: &Host) -> Result<()> {
    let program = format!(
        "#!/bin/sh\ncase $* in\n--version) echo 'k3s version {BROKEN} (00000000)' ;;\n*--help) ;;\n*) exit 1 ;;\nesac\n"
    );
    let folder = format!("/srv/k3s/{BROKEN}");
    host.run(["mkdir", "-p", &folder, "/etc/smartup"])?;
    host.write(&format!("{folder}/k3s"), 0o755, program)?;
    host.write("/etc/smartup/k3s-mirror", 0o644, "/srv/k3s\n")
}

/// `CronJob`s for before a drain and after an update, and the controller's right to them.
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
    // nothing starts before the controller may make them
    admin.spec(&json!({ "suspend": true, "preDrainJob": "pause", "postUpdateJob": "go-on" }))?;
    control
        .run(
            "enable-updates",
            &["--yes", "--any-time", "--timeout", "5m"],
        )?
        .checked()
        .map(drop)
}

/// The node's Jobs came to a good end.
fn jobs_are_done(jobs: &[Value], host: &Host) -> Result<()> {
    for when in ["drain", "release"] {
        let is_it = |job: &&Value| {
            let annotations = &job["metadata"]["annotations"];
            annotations["maintenance.virtuozzo.io/node"] == host.name()
                && name(job).starts_with(&format!("smartup-{when}-"))
        };
        let job = jobs.iter().find(is_it);
        let job = job.with_context(|| format!("{}: no Job for its {when}", host.name()))?;
        ensure!(job["status"]["succeeded"] == 1, "{job:#}");
    }
    Ok(())
}

/// The node was in maintenance, as its conditions said, and is no more.
fn conditions_are_over(admin: &Admin<'_>, host: &Host) -> Result<()> {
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

/// What each node runs.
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
    let admin = Admin::enables(Control::on(&lab, "h5", &yaml("", &CLUSTER))?)?;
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
    side_by_side(all.map(|host| {
        move || {
            host.run(["mkdir", "-p", "/etc/smartup"])?;
            host.write("/etc/smartup/k3s-mirror", 0o644, MIRROR)?;
            put_command(host, "before", "echo before >> /root/hook-log")?;
            put_command(host, "after", "echo after >> /root/hook-log")?;
            repository(host)?;
            release(host, "other", 2, "true")
        }
    }))?;
    admin.updates(&["check"])?;
    for host in all {
        admin.lists(host, &["other=2"])?;
    }
    let writes = writes(lab, h1)?;
    let began = now();
    let host = json!({ "preDrainCommand": "before", "postUpdateCommand": "after" });
    admin.spec(&json!({ "k3sVersion": NEW, "host": host, "suspend": false }))?;
    until("all run the new k3s", ROLLING, || {
        let now = versions(admin)?;
        invariant!(
            now["h4"] == OLD || servers.iter().all(|server| now[server.name()] == NEW),
            "an agent came before a server: {now:?}"
        );
        Ok(now.values().all(|v| v == NEW).then_some(()))
    })
    .with_context(|| admin.state())?;
    admin.is_at_rest()?;
    let gone = longest(&writes.gets(), GAP, began, now());
    println!("the longest time without a write: {gone:?}");
    writes.are_kept(h1)?;
    is_one_cluster(&servers, &[h4])?;
    let jobs = admin.items("jobs")?;
    for host in all {
        jobs_are_done(&jobs, host)?;
        ensure!(version(host, "other")? == "2 installed", "{}", host.name());
        let run = admin.last_run(host)?;
        ensure!(run["failure"].is_null(), "{run:#}");
        let told = host.read("/root/hook-log")?;
        // what needs no drain has only an end
        ensure!(
            told.contains("before\nafter\n") && told.ends_with("after\n"),
            "{told}"
        );
        conditions_are_over(admin, host)?;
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
        put_broken(host)?;
    }
    admin.spec(&json!({ "k3sVersion": BROKEN }))?;
    let banned = until("it is banned", ROLLING, || {
        let spec = admin.get("updatemanager default")?["spec"].clone();
        Ok(spec["bannedPackages"]
            .as_array()
            .and_then(|all| all.first().cloned()))
    })
    .with_context(|| admin.state())?;
    ensure!(banned == "k3s=1.37.4+k3s1", "{banned}");
    admin.is_free()?;
    ensure!(versions(admin)?.values().all(|v| v == NEW));
    is_one_cluster(&servers, &[h4])?;
    ensure!(holders(&servers)?.len() == 1);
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
        h1.write(SCHEDULER, 0o644, ENDED)?;
        admin.updates(&["check"]).map(drop)
    })?;
    ensure!(
        run["failure"].is_null() && run["packages"] == 1 && !phases.contains(&"Draining".into()),
        "{phases:?} {run:#}"
    );
    ensure!(
        h1.run(["cat", SCHEDULER])? != ENDED,
        "k3s has made a new one"
    );
    admin.is_at_rest()?;
    admin.lists(h1, &[])?;
    for host in [h2, h3, h4] {
        ensure!(
            admin.last_run(host)?.is_null(),
            "{} was left alone",
            host.name()
        );
    }
    is_one_cluster(&[h1, h2, h3], &[h4])
}

/// Another Kubernetes and another etcd, in a window, on hosts that get packages as well.
#[test]
fn the_minor_version_too_where_it_is_asked_for() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5).with_kubernetes_before())?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let before = "/root/k3s-before";
    h5.sh(&format!(
        "cp /usr/local/bin/k3s {before}; printf '\\nlab-k3s-release={BEFORE}\\n' >> {before}"
    ))?;
    let top = format!("k3s: {{path: {before}}}");
    let control = Control::on(&lab, "h5", &yaml(&top, &CLUSTER))?;
    control.applied(&[])?;
    is_one_cluster(&servers, &[h4])?;
    side_by_side(all.map(|host| {
        move || {
            host.run(["mkdir", "-p", "/etc/smartup"])?;
            host.write("/etc/smartup/k3s-mirror", 0o644, MIRROR)?;
            repository(host)?;
            release(host, "other", 2, "true")
        }
    }))?;
    for server in servers {
        publish(server, OLD)?;
    }
    let admin = Admin::enables(control)?;
    let writes = writes(&lab, h1)?;
    let window = |schedule| json!([{ "schedule": schedule, "duration": "24h" }]);
    admin.spec(&json!({ "k3sVersion": OLD, "maintenanceWindows": window("0 3 29 2 *") }))?;
    until("they wait for their window", LONG, || {
        let status = admin.get("updatemanager default")?["status"].clone();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let waits = nodes.all(|node| node["rpmPackages"]["reason"] == "WindowClosed");
        Ok((waits && status["k3s"]["release"] == OLD).then_some(()))
    })?;
    ensure!(versions(&admin)?.values().all(|v| v == BEFORE));

    let began = now();
    admin.spec(&json!({ "maintenanceWindows": window("0 0 * * *") }))?;
    until("all run the new Kubernetes", ROLLING, || {
        Ok(versions(&admin)?.values().all(|v| v == OLD).then_some(()))
    })
    .with_context(|| admin.state())?;
    admin.is_at_rest()?;
    let gone = longest(&writes.gets(), GAP, began, now());
    println!("the longest time without a write: {gone:?}");
    writes.are_kept(h1)?;
    is_one_cluster(&servers, &[h4])?;
    for host in all {
        ensure!(version(host, "other")? == "2 installed", "{}", host.name());
        let run = admin.last_run(host)?;
        ensure!(run["failure"].is_null(), "{run:#}");
    }
    Ok(())
}
