//! Tests k3s upgrades. smartup must upgrade one host at a time, refuse unsupported version changes,
//! and roll back a host whose upgrade fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use integration::clock::now;
use integration::outage::longest;
use integration::writes::{WRITE_INTERVAL, Writes};
use integration::{Host, Lab, LabSpec, Outcome, Running, SeededRng, until};
use serde_json::Value;

use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, cluster, events, host_at, longest_api_outage, members,
    outcomes, processes, smartup, status, vip_holders, wait_for_healthy_cluster, writes, yaml,
};

const OLD: &str = "v1.37.2+k3s1";
const NEW: &str = "v1.37.3+k3s1";
const NEXT_MINOR: &str = "v1.38.0+k3s1";
/// A k3s release of the previous minor version. Unlike the other test releases, this release runs a
/// different Kubernetes and etcd.
const PREVIOUS_MINOR: &str = "v1.36.3+k3s1";
const K3S_PATH: &str = "/usr/local/bin/k3s";

/// The manifest of a pod without a controller, which would not be recreated after an eviction.
const BARE_POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: alone}
spec:
  nodeName: h4
  containers:
  - {name: alone, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sleep, '36000']}
";

/// The manifests of a test Deployment and of a `PodDisruptionBudget` that requires one available
/// pod.
const WEB: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}
";

fn kubectl(host: &Host, line: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl {line}"))
}

/// Creates a copy of the lab's k3s binary on `host` that reports `version`. Returns the path of the
/// copy.
fn release(host: &Host, version: &str) -> Result<String> {
    let path = format!("/root/k3s-{version}");
    host.sh(&format!(
        "test -e {K3S_PATH}.lab || cp {K3S_PATH} {K3S_PATH}.lab; cp {K3S_PATH}.lab {path}"
    ))?;
    host.sh(&format!(
        "printf '\\nlab-k3s-release={version}\\n' >> {path}"
    ))?;
    Ok(path)
}

/// Creates a script on `host` that reports the k3s `version` and accepts all flags, but runs
/// `command` instead of k3s. Returns the path of the script.
fn fake_k3s(host: &Host, version: &str, command: &str) -> Result<String> {
    let path = format!("/root/no-{version}");
    let script = format!(
        "#!/bin/sh\ncase $* in\n--version) echo 'k3s version {version} (00000000)' ;;\n*--help) ;;\n*) {command} ;;\nesac\n"
    );
    host.write(&path, 0o755, script)?;
    Ok(path)
}

/// Returns the k3s version that each node reports, by node name.
fn versions(server: &Host) -> Result<BTreeMap<String, String>> {
    let all = status(server)?;
    let nodes = all["nodes"]
        .as_array()
        .with_context(|| format!("no nodes in {all}"))?;
    Ok(nodes
        .iter()
        .filter_map(|n| {
            Some((
                n["name"].as_str()?.to_owned(),
                n["version"].as_str()?.to_owned(),
            ))
        })
        .collect())
}

fn check_versions(server: &Host, version: &str) -> Result<()> {
    let versions = versions(server)?;
    ensure!(
        versions.len() == 4 && versions.values().all(|v| v == version),
        "all should run {version}: {versions:?}"
    );
    Ok(())
}

/// Returns the state of `host` that an upgrade would change, namely the running processes and a
/// summary of the k3s binary and smartup's files.
fn host_state(host: &Host) -> Result<(BTreeMap<String, String>, String)> {
    let files = host.sh(&format!("sha256sum {K3S_PATH} /var/lib/smartup/journal.jsonl; find /var/lib/smartup -newer /root/mark"))?;
    Ok((processes(host)?, files))
}

/// Runs `smartup upgrade -f` on the workstation. `k3s` is an absolute path or a version.
fn upgrade(control: &Control<'_>, k3s: &str, args: &[&str]) -> Result<Outcome> {
    let flag = if k3s.starts_with('/') {
        "--k3s-binary"
    } else {
        "--to"
    };
    control.run("upgrade", &[&[flag, k3s], args].concat())
}

/// Fails unless the command exited with `code` and printed all of `words`.
fn expect_output(outcome: &Outcome, code: i32, words: &[&str]) -> Result<()> {
    let Outcome {
        code: actual,
        stdout,
        stderr,
    } = outcome;
    let missing: Vec<_> = words
        .iter()
        .filter(|w| !stdout.contains(**w) && !stderr.contains(**w))
        .collect();
    ensure!(
        *actual == code && missing.is_empty(),
        "expected {code} and {missing:?}, got {actual}:\n{stdout}\n{stderr}"
    );
    Ok(())
}

/// Runs `smartup upgrade` on `host`, and fails unless the command installs `version`.
fn upgrade_locally(host: &Host, binary: &str, version: &str) -> Result<()> {
    let args = ["upgrade", "--yes", "--k3s-binary", binary, "-o", "json"];
    let report: Value = serde_json::from_str(&smartup(host, &args)?.checked()?)?;
    ensure!(
        report["node"] == host.name()
            && report["k3s"] == version
            && report["changed"].as_u64() > Some(0),
        "{report}"
    );
    Ok(())
}

/// Counts the hosts that have the given `outcome` in the JSON report of a smartup command.
fn count(report: &Outcome, outcome: &str) -> Result<usize> {
    let hosts = outcomes(&report.stdout)?;
    Ok(hosts.values().filter(|actual| *actual == outcome).count())
}

#[test]
fn upgrades_one_host_at_a_time() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    check_versions(h1, OLD)?;
    let original = h1.run(["sha256sum", K3S_PATH])?;
    for host in all {
        host.run(["touch", "/root/mark"])?;
    }

    // Unsupported upgrades are refused without any change.
    let before: Vec<_> = all.iter().map(|h| host_state(h)).collect::<Result<_>>()?;
    let (older, skips, new) = (
        release(h5, "v1.37.1+k3s1")?,
        release(h5, "v1.39.0+k3s1")?,
        release(h5, NEXT_MINOR)?,
    );
    expect_output(
        &upgrade(&control, &older, &["--yes"])?,
        4,
        &["downgrade h1", OLD, "v1.37.1+k3s1"],
    )?;
    expect_output(
        &upgrade(&control, &skips, &["--yes"])?,
        4,
        &["v1.39.0+k3s1", "skip", "v1.38"],
    )?;
    expect_output(
        &upgrade(&control, &skips, &["--dry-run"])?,
        4,
        &["v1.39.0+k3s1", "skip"],
    )?;
    expect_output(&upgrade(&control, &new, &[])?, 2, &["--yes"])?;
    expect_output(
        &upgrade(&control, "v1.37.2", &["--yes"])?,
        2,
        &["v1.37.2", "--to"],
    )?;
    h5.sh(&format!(
        "mkdir /root/releases; ln -s {new} /root/releases/next; ln -s {skips} /root/releases/last"
    ))?;
    expect_output(
        &upgrade(&control, "/root/releases", &["--dry-run"])?,
        0,
        &[
            "v1.38.0+k3s1 (servers only), then v1.39.0+k3s1",
            "v1.37.2+k3s1 with v1.38.0+k3s1",
        ],
    )?;
    let [holder] = &vip_holders(&servers)?[..] else {
        bail!("exactly one server must hold the VIP")
    };
    let planned = upgrade(&control, &new, &["--dry-run", "--exit-code"])?;
    expect_output(
        &planned,
        3,
        &[
            "v1.37.2+k3s1 with v1.38.0+k3s1",
            &format!("{holder} (releases the VIP first), h4"),
        ],
    )?;
    for (host, before) in all.iter().zip(before) {
        ensure!(
            host_state(host)? == before,
            "{} was changed: {before:?}, {:?}",
            host.name(),
            host_state(host)?
        );
    }
    let local = release(h4, NEXT_MINOR)?;
    expect_output(
        &smartup(h4, &["upgrade", "--yes", "--k3s-binary", &local])?,
        4,
        &["h4", OLD, NEXT_MINOR, "newer"],
    )?;

    // The upgrade is refused if a pod cannot move to another node.
    h1.write("/root/alone.yaml", 0o600, BARE_POD)?;
    kubectl(h1, "apply -f /root/alone.yaml")?;
    expect_output(
        &upgrade(&control, &new, &["--yes"])?,
        4,
        &["drain h4", "default/alone", "controller"],
    )?;
    kubectl(h1, "delete pod alone --grace-period=0 --force")?;

    // The upgrade is refused while another user holds the cluster lock.
    let local = release(h2, NEXT_MINOR)?;
    let lease = serde_json::json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "smartup", "namespace": "kube-system"},
        "spec": {"holderIdentity": "admin on h9 (pid 1)", "leaseDurationSeconds": 15},
    });
    h1.exec_with(
        ["k3s", "kubectl", "create", "-f", "-"],
        lease.to_string().as_bytes(),
    )?
    .checked()?;
    let renew = "n=0; while :; do n=$((n+1)); k3s kubectl -n kube-system patch lease smartup --type merge -p '{\"spec\":{\"leaseTransitions\":'$n'}}'; done";
    let mut other = h1.spawn(["sh", "-c", renew])?;
    expect_output(
        &smartup(h2, &["upgrade", "--yes", "--k3s-binary", &local])?,
        4,
        &["admin on h9 (pid 1)"],
    )?;
    other.kill()?;
    h1.run([
        "k3s",
        "kubectl",
        "-n",
        "kube-system",
        "delete",
        "lease",
        "smartup",
    ])?;
    check_versions(h1, OLD)?;

    // Nodes are drained and upgraded one at a time. The API downtime is no longer than a failover.
    h1.write("/root/web.yaml", 0o600, WEB)?;
    kubectl(h1, "apply -f /root/web.yaml")?;
    kubectl(h1, "rollout status deployment web --timeout 120s")?;
    let (done, downtime) = longest_api_outage(&lab, || {
        upgrade(&control, &new, &["--yes", "--events", "json"])
    })?;
    expect_output(&done, 0, &[])?;
    ensure!(
        downtime < Duration::from_secs(3),
        "the API was unavailable for {downtime:?}"
    );
    println!("the API was unavailable for {downtime:?}");
    let log = events(&done.stdout)?;
    let upgraded_hosts: Vec<&str> = log
        .iter()
        .filter_map(|e| {
            host_at(e, "step_done", "node readiness").filter(|_| e["outcome"] != "would_change")
        })
        .collect();
    ensure!(
        upgraded_hosts.len() == 4 && upgraded_hosts[2] == holder && upgraded_hosts[3] == "h4",
        "the order of hosts: {upgraded_hosts:?}"
    );
    let start_index = |host: &str| {
        log.iter().position(|e| {
            host_at(e, "step_started", "k3s binary") == Some(host) && e["total"] != Value::Null
        })
    };
    let done_index = |host: &str| {
        log.iter()
            .position(|e| e["event"] == "host_done" && e["host"] == host)
    };
    for pair in upgraded_hosts.windows(2) {
        let replaced = log.iter().position(|e| {
            host_at(e, "step_done", "k3s binary") == Some(pair[1]) && e["outcome"] == "changed"
        });
        let drained = log.iter().position(|e| {
            host_at(e, "step_done", &format!("drain {}", pair[1])).is_some()
                && e["outcome"] == "changed"
        });
        ensure!(
            done_index(pair[0]) < drained && drained < replaced,
            "{} must be drained right before its upgrade: {drained:?}",
            pair[1]
        );
        ensure!(
            done_index(pair[0]) < replaced && start_index(pair[1]).is_some(),
            "{} before {}",
            pair[0],
            pair[1]
        );
    }
    check_versions(h1, NEXT_MINOR)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    let cordoned = "get nodes -o jsonpath='{.items[*].spec.unschedulable}{.items[*].metadata.annotations.smartup/cordoned}'";
    ensure!(
        kubectl(h1, cordoned)?.is_empty(),
        "all nodes must be schedulable again"
    );
    kubectl(h1, "rollout status deployment web --timeout 120s")?;
    let now = vip_holders(&servers)?;
    ensure!(
        now.len() == 1 && now[0] != *holder,
        "the VIP must move to another server: {now:?}"
    );

    // A second run changes nothing.
    let before: Vec<_> = all.iter().map(|h| processes(h)).collect::<Result<_>>()?;
    let again = upgrade(&control, &new, &["--yes", "-o", "json"])?;
    expect_output(&again, 0, &[])?;
    ensure!(count(&again, "unchanged")? == 4, "{again:?}");
    for (host, before) in all.iter().zip(before) {
        ensure!(processes(host)? == before, "{} was restarted", host.name());
        ensure!(
            host.sh("ls /var/lib/smartup/rollback | wc -l")?.trim() == "1",
            "only the backup that a reset needs must be kept"
        );
    }

    // `apply` refuses to downgrade or to skip a minor version, and performs a valid upgrade.
    let use_binary =
        |path: &str| control.write_config(&yaml(&format!("k3s: {{path: {path}}}"), &CLUSTER));
    use_binary(&format!("{K3S_PATH}.lab"))?;
    expect_output(&control.apply(&[])?, 4, &[NEXT_MINOR, OLD])?;
    use_binary(&release(h5, "v1.40.0+k3s1")?)?;
    expect_output(&control.plan(&[])?, 4, &["v1.40.0+k3s1", "v1.39"])?;
    expect_output(&control.apply(&[])?, 4, &["v1.40.0+k3s1", "v1.39"])?;
    let patch = "v1.38.1+k3s1";
    use_binary(&release(h5, patch)?)?;
    expect_output(&control.apply(&["--only", "h4"])?, 4, &["smartup upgrade"])?;
    expect_output(&control.plan(&[])?, 3, &[patch])?;
    check_versions(h1, NEXT_MINOR)?;
    control.apply_ok(&[])?;
    check_versions(h1, patch)?;
    control.ensure_converged()?;

    // `reset` restores the original k3s binary.
    control.write_config(&yaml("", &CLUSTER))?;
    control.run("reset", &["--yes"])?.checked()?;
    for host in all {
        ensure!(
            host.run(["sha256sum", K3S_PATH])? == original,
            "{}: the original k3s must be restored",
            host.name()
        );
        ensure!(
            host.sh("ls -A /var/lib/smartup 2>/dev/null || true")?
                .is_empty(),
            "{}: /var/lib/smartup must be empty",
            host.name()
        );
    }
    Ok(())
}

/// Starts `smartup upgrade -f` in the background. The process prints one JSON event per line.
fn start(control: &Control<'_>, k3s: &str) -> Result<Running> {
    control.host.spawn([
        "smartup",
        "upgrade",
        "--yes",
        "-f",
        "/root/cluster.yaml",
        "--events",
        "json",
        "--k3s-binary",
        k3s,
    ])
}

/// Starts an upgrade, and kills the smartup process on the first host that runs `step`.
fn killed_at(lab: &Lab, control: &Control<'_>, k3s: &str, step: &str) -> Result<()> {
    let mut run = start(control, k3s)?;
    // The initial check of all hosts also starts and finishes each step, so wait for the second
    // start.
    let (mut surveyed, mut killed) = (Vec::new(), None);
    while let Some(line) = run.line()? {
        let event: Value = serde_json::from_str(&line)?;
        if event["event"] == "step_done" && event["step"] == step {
            surveyed.push(event["host"].clone());
        }
        if killed.is_none()
            && host_at(&event, "step_started", step).is_some()
            && surveyed.contains(&event["host"])
        {
            let host = lab.host(event["host"].as_str().unwrap_or_default())?;
            host.sh("kill -9 $(pgrep -f 'smartup-[0-9a-f]* node')")?;
            killed = Some(event["host"].clone());
        }
        if event["event"] == "host_done" && Some(&event["host"]) == killed.as_ref() {
            ensure!(event["outcome"] == "unknown", "{event}");
        }
    }
    ensure!(
        run.wait()? == 1 && killed.is_some(),
        "the upgrade must be killed in '{step}'"
    );
    Ok(())
}

/// Waits until no smartup process holds the lock file on any of the `hosts`.
fn wait_until_unlocked(hosts: &[&Host]) -> Result<()> {
    until("smartup has exited on all hosts", WAIT_TIMEOUT, || {
        Ok(hosts
            .iter()
            .all(|h| {
                h.exec(["flock", "-n", "/run/smartup.lock", "true"])
                    .is_ok_and(|o| o.ok())
            })
            .then_some(()))
    })
}

#[test]
fn rolls_back_a_failed_upgrade() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let servers = [h1, h2, h3];
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    let original = h1.run(["sha256sum", K3S_PATH])?;
    for host in [h1, h2, h3, h4] {
        host.run(["touch", "/root/mark"])?;
    }
    let check_rolled_back = |rest: &[&Host]| -> Result<()> {
        check_versions(h1, OLD)?;
        wait_for_healthy_cluster(&servers, &[h4])?;
        for host in rest {
            ensure!(
                host.run(["sha256sum", K3S_PATH])? == original,
                "{}: the old k3s must be restored",
                host.name()
            );
        }
        Ok(())
    };

    // Try three broken binaries. The first reports no valid version, the second exits immediately,
    // and the third signals readiness but then hangs.
    let wrong = fake_k3s(h5, "v1.37.9+k3s1", "exit 1")?;
    h5.sh(&format!(
        "sed -i 's/k3s version/k4s/; s/v1.37.9/1/' {wrong}"
    ))?;
    expect_output(
        &upgrade(&control, &wrong, &["--yes"])?,
        2,
        &[&wrong, "cannot run"],
    )?;
    let before = [h3, h4].map(host_state);
    let exits = fake_k3s(
        h5,
        NEW,
        "echo 'level=fatal msg=\"no such thing\"' >&2; exit 1",
    )?;
    let (outcome, downtime) =
        longest_api_outage(&lab, || upgrade(&control, &exits, &["--yes", "-o", "json"]))?;
    expect_output(
        &outcome,
        1,
        &["k3s-server.service", "3 times", "rolled back", "rollout"],
    )?;
    ensure!(
        count(&outcome, "failed")? == 1 && count(&outcome, "not_started")? == 3,
        "{outcome:?}"
    );
    ensure!(
        downtime < Duration::from_secs(3),
        "the API was unavailable for {downtime:?}"
    );
    check_rolled_back(&[h1, h2, h3, h4])?;
    let hangs = fake_k3s(h5, NEW, "systemd-notify --ready; exec sleep 600")?;
    expect_output(
        &upgrade(&control, &hangs, &["--yes", "--timeout", "15s"])?,
        1,
        &["timed out", "rolled back"],
    )?;
    check_rolled_back(&[h1, h2, h3, h4])?;
    let [holder] = &vip_holders(&servers)?[..] else {
        bail!("exactly one server must hold the VIP")
    };
    for (host, before) in [h3, h4].into_iter().zip(before) {
        // The rollout did not reach the remaining hosts. The rollout started with the first server
        // in the cluster config that does not hold the VIP.
        let tried = if holder == "h1" { "h2" } else { "h1" };
        ensure!(
            host.name() == tried || host_state(host)?.0 == before?.0,
            "{} was restarted",
            host.name()
        );
    }

    // An upgrade that is killed resumes when the command runs again.
    let new = release(h5, NEW)?;
    for step in ["k3s binary", "unit k3s-server.service", "etcd health"] {
        killed_at(&lab, &control, &new, step)?;
        wait_until_unlocked(&servers)?;
    }
    expect_output(&upgrade(&control, &new, &["--yes"])?, 0, &[])?;
    check_versions(h1, NEW)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    ensure!(h1.run(["systemctl", "is-active", "keepalived"])?.trim() == "active");

    // Upgrade each server locally. Then upgrade the agent node, first with a broken k3s.
    for host in servers {
        let path = release(host, NEXT_MINOR)?;
        let ((), downtime) = longest_api_outage(&lab, || upgrade_locally(host, &path, NEXT_MINOR))?;
        ensure!(
            downtime < Duration::from_secs(3),
            "{}: the API was unavailable for {downtime:?}",
            host.name()
        );
    }
    let exits = fake_k3s(h4, NEXT_MINOR, "exit 1")?;
    expect_output(
        &smartup(h4, &["upgrade", "--yes", "--k3s-binary", &exits])?,
        1,
        &["k3s-agent.service", "3 times", "rolled back"],
    )?;
    ensure!(versions(h1)?["h4"] == NEW);
    let good = release(h4, NEXT_MINOR)?;
    upgrade_locally(h4, &good, NEXT_MINOR)?;
    check_versions(h1, NEXT_MINOR)?;

    // While one of three servers is down, no other server may stop. Local upgrades, upgrades with
    // `-f` and `enable-updates` are all refused.
    h3.power_cut()?;
    until("etcd reports h3 as unreachable", WAIT_TIMEOUT, || {
        let etcd = members(h1)?;
        Ok(etcd.iter().any(|m| m["status"].is_null()).then_some(()))
    })?;
    expect_output(
        &smartup(h1, &["enable-updates", "--yes", "--any-time"])?,
        4,
        &["etcd member h3"],
    )?;
    let namespaces = until("the API responds", WAIT_TIMEOUT, || {
        h1.run(["k3s", "kubectl", "get", "namespaces", "-o", "name"])
            .map(Some)
    })?;
    ensure!(
        !namespaces.contains("vz-maintenance-operator"),
        "the namespace must not be created: {namespaces}"
    );
    let before = host_state(h2)?;
    let next = release(h2, "v1.38.1+k3s1")?;
    expect_output(
        &smartup(h2, &["upgrade", "--yes", "--k3s-binary", &next])?,
        4,
        &["stop h2", "quorum", "3 members, 2 healthy"],
    )?;
    let next = release(h5, "v1.38.1+k3s1")?;
    // h3 is unreachable, and the other two servers refuse to stop.
    let refused = upgrade(&control, &next, &["--yes", "-o", "json"])?;
    expect_output(&refused, 4, &["quorum"])?;
    ensure!(
        count(&refused, "failed")? == 3 && outcomes(&refused.stdout)?["h4"] == "not_started",
        "{refused:?}"
    );
    ensure!(host_state(h2)?.0 == before.0, "h2 was restarted");
    Ok(())
}

/// Tests a k3s upgrade across several minor versions, through one release of each minor version.
/// The upgrade is killed partway and then resumed.
#[test]
fn upgrades_across_several_minor_versions() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    let releases = ["v1.38.0+k3s1", "v1.38.4+k3s1", "v1.39.0+k3s1"];
    h5.run(["mkdir", "/root/releases"])?;
    for version in releases {
        let path = release(h5, version)?;
        h5.run(["mv", &path, "/root/releases/"])?;
    }

    let mut run = start(&control, "/root/releases")?;
    let mut changed = 0;
    while changed < 4 {
        let line = run
            .line()?
            .context("the upgrade exited before the second minor version")?;
        let event: Value = serde_json::from_str(&line)?;
        changed += usize::from(event["event"] == "host_done" && event["outcome"] == "changed");
    }
    run.kill()?;
    wait_until_unlocked(&[h1, h2, h3, h4])?;
    let now = versions(h1)?;
    let with = |version: &str| now.values().filter(|v| *v == version).count();
    ensure!(
        with(releases[2]) >= 1 && with(releases[1]) >= 1 && now["h4"] == OLD,
        "the upgrade must be incomplete: {now:?}"
    );

    let resumed = upgrade(&control, "/root/releases", &["--yes", "-o", "json"])?;
    expect_output(&resumed, 0, &[])?;
    ensure!(outcomes(&resumed.stdout)?.len() == 4, "{resumed:?}");
    check_versions(h1, releases[2])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])
}

/// Returns the distinct `MAJOR.MINOR` versions of the etcd members.
fn etcd_versions(server: &Host) -> Result<BTreeSet<String>> {
    let version = |member: &Value| {
        Some(
            member["status"]["version"]
                .as_str()?
                .rsplit_once('.')?
                .0
                .to_owned(),
        )
    };
    members(server)?
        .iter()
        .map(|m| version(m).with_context(|| format!("no version in {m}")))
        .collect()
}

/// Creates [`CLUSTER`] from h5, with the Kubernetes and etcd of the previous minor version.
fn previous_minor_cluster(lab: &Lab) -> Result<Control<'_>> {
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let k3s = format!("k3s: {{path: {}}}", release(h5, PREVIOUS_MINOR)?);
    let control = Control::on(lab, "h5", &yaml(&k3s, &CLUSTER))?;
    control.apply_ok(&[])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    check_versions(h1, PREVIOUS_MINOR)?;
    check_etcd_versions(h1, &["3.6"])?;
    Ok(control)
}

/// Waits until writes have succeeded for three seconds after the time `since`.
fn wait_for_writes(writes: &Writes, description: &str, since: Duration) -> Result<()> {
    until(description, WAIT_TIMEOUT, || {
        Ok(writes
            .succeeded_for(Duration::from_secs(3), since)
            .then_some(()))
    })
}

/// Fails unless the etcd members run exactly the `expected` minor versions.
fn check_etcd_versions(server: &Host, expected: &[&str]) -> Result<()> {
    let versions = etcd_versions(server)?;
    ensure!(versions.iter().eq(expected), "etcd's members: {versions:?}");
    Ok(())
}

/// Tests a k3s upgrade that changes the minor versions of Kubernetes and etcd, under continuous
/// writes. The test also rolls back the last server, whose upgrade lets etcd raise the cluster
/// version.
#[test]
fn upgrades_from_the_previous_minor_version() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(5).with_previous_kubernetes())?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let servers = [h1, h2, h3];
    let control = previous_minor_cluster(&lab)?;
    let writes = writes(&lab, h1)?;
    wait_for_writes(&writes, "writes succeed", Duration::ZERO)?;
    let started = now();
    // The last server starts the new etcd, but its node never reports the new version. The server
    // must be rolled back, although the other servers run the new version.
    for host in [h1, h2] {
        upgrade_locally(host, &release(host, OLD)?, OLD)?;
    }
    let real = release(h3, OLD)?;
    let without_node = fake_k3s(h3, OLD, &format!("exec {real} \"$@\" --disable-agent"))?;
    expect_output(
        &smartup(
            h3,
            &[
                "upgrade",
                "--yes",
                "--timeout",
                "60s",
                "--k3s-binary",
                &without_node,
            ],
        )?,
        1,
        &["timed out", "rolled back"],
    )?;
    ensure!(versions(h1)?["h3"] == PREVIOUS_MINOR, "{:?}", versions(h1)?);
    check_etcd_versions(h1, &["3.6", "3.7"])?;
    wait_for_writes(&writes, "writes succeed after the rollback", now())?;

    // Upgrade the whole cluster. Kill the upgrade on the remaining server, and then resume the
    // upgrade.
    let new = release(h5, OLD)?;
    killed_at(&lab, &control, &new, "unit k3s-server.service")?;
    wait_until_unlocked(&servers)?;
    expect_output(&upgrade(&control, &new, &["--yes"])?, 0, &[])?;
    let ended = now();
    wait_for_writes(&writes, "writes succeed after the upgrade", ended)?;

    check_versions(h1, OLD)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    check_etcd_versions(h1, &["3.7"])?;
    writes.verify_persisted(h2)?;
    let (read_gap, acknowledged) = (
        longest(&writes.read_requests(), WRITE_INTERVAL, started, ended),
        longest(&writes.write_requests(), WRITE_INTERVAL, started, ended),
    );
    println!(
        "{:?}: no response for {read_gap:?}, no write for {acknowledged:?}",
        ended.saturating_sub(started)
    );
    Ok(())
}

/// Tests that a k3s upgrade from the previous minor version resumes after kills at random moments.
/// Each kill hits either only the workstation's process, or also the smartup processes on the
/// hosts.
#[test]
fn resumes_after_random_kills() -> Result<()> {
    let seed = u64::from(std::process::id());
    killed_at_random(&mut SeededRng::new(seed)).with_context(|| format!("the seed was {seed}"))
}

fn killed_at_random(rng: &mut SeededRng) -> Result<()> {
    /// The maximum number of times that the test kills `smartup upgrade`.
    const KILLS: usize = 8;
    /// The approximate number of events that a complete `smartup upgrade` prints. The test kills
    /// the command after a random number of events up to this value.
    const EVENTS: u64 = 300;
    let lab = Lab::up(&LabSpec::hosts(5).with_previous_kubernetes())?;
    let [h1, h2, h3, h4, h5] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let (servers, all) = ([h1, h2, h3], [h1, h2, h3, h4]);
    let control = previous_minor_cluster(&lab)?;
    let writes = writes(&lab, h1)?;
    wait_for_writes(&writes, "writes succeed", Duration::ZERO)?;
    let (started, new) = (now(), release(h5, OLD)?);
    let mut killed = Vec::new();
    while killed.len() < KILLS {
        let moment = 1 + rng.below(EVENTS);
        let (mut run, mut events) = (start(&control, &new)?, 0);
        while events < moment && run.line()?.is_some() {
            events += 1;
        }
        if events < moment {
            ensure!(run.wait()? == 0, "after kills at {killed:?}");
            break;
        }
        run.kill()?;
        if rng.below(2) == 0 {
            for host in all {
                host.sh("pkill -9 -f 'smartup-[0-9a-f]* node' || true")?;
            }
        }
        wait_until_unlocked(&all)?;
        killed.push(moment);
    }
    expect_output(&upgrade(&control, &new, &["--yes"])?, 0, &[])?;
    let ended = now();
    wait_for_writes(&writes, "writes succeed after the upgrade", ended)?;
    check_versions(h1, OLD)?;
    wait_for_healthy_cluster(&servers, &[h4])?;
    check_etcd_versions(h1, &["3.7"])?;
    writes.verify_persisted(h2)?;
    println!(
        "killed at {killed:?}: no write for {:?}",
        longest(&writes.write_requests(), WRITE_INTERVAL, started, ended)
    );
    Ok(())
}
