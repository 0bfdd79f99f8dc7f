//! Tests the operator's image, pods and RBAC permissions. [`crate::updates`] installs the operator,
//! and runs the public checks of this module.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::agent_driver::kubectl;
use crate::common::updating::{NAMESPACE, text};
use crate::common::{Control, Updater, WAIT_TIMEOUT, smartup_ok};

pub fn get(host: &Host, resource: &str) -> Result<Value> {
    Ok(serde_json::from_str(&kubectl(
        host,
        &format!("get {resource} -o json"),
    )?)?)
}

fn items(host: &Host, resource: &str) -> Result<Vec<Value>> {
    Ok(get(host, resource)?["items"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

/// Returns the name of the controller pod that holds the leader Lease.
fn leader(host: &Host) -> Result<String> {
    Ok(text(&get(host, "lease smartup-controller")?["spec"]["holderIdentity"]).to_owned())
}

/// Returns the entry for `node` in the status of the `UpdateManager`, or null if there is no entry.
fn node_status(host: &Host, node: &str) -> Result<Value> {
    let manager = get(host, "updatemanager default")?;
    let nodes = manager["status"]["nodes"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    Ok(nodes
        .into_iter()
        .find(|n| n["id"] == node)
        .unwrap_or_default())
}

/// Checks the operator in a cluster with the server `h1` and one agent node. `updater` is the
/// automatic updater of a host.
pub fn check_running(h1: &Host, updater: &Updater<'_>) -> Result<()> {
    check_reports(h1)?;
    check_permissions(h1)?;
    shows_metrics(h1, &leader(h1)?)?;
    check_graceful_handover(h1)?;
    check_takeover_after_kill(h1)?;
    check_recovery_from_outage(h1)?;

    // With `installer: host`, the host's own automatic updater runs again.
    let set_installer = |installer: &str| {
        let patch = json!({ "spec": { "host": { "installer": installer } } });
        kubectl(
            h1,
            &format!("patch updatemanager default --type=merge -p '{patch}'"),
        )
    };
    set_installer("host")?;
    until("the host updates itself", WAIT_TIMEOUT, || {
        updater.ensure_restored().map(Some)
    })?;
    set_installer("smartup").map(drop)
}

/// Checks that each update agent reports in a `NodeUpdate` that belongs to its Node.
fn check_reports(h1: &Host) -> Result<()> {
    let kernel = h1.run(["uname", "-r"])?;
    for node in ["h1", "h2"] {
        let update = get(h1, &format!("nodeupdate {node}"))?;
        ensure!(
            update["status"]["kernel"] == kernel.trim()
                && update["metadata"]["ownerReferences"][0]["kind"] == "Node",
            "{update:#}"
        );
    }
    Ok(())
}

/// Checks that `apply` copies the operator image to every node, that containerd imports the image,
/// and that a second run changes nothing.
pub fn check_image_on_all_nodes(control: &Control<'_>, all: &[&Host]) -> Result<()> {
    smartup_ok(control.host, &["operator", "image", "/root/operator.tar"])
        .context("run `make lab-binaries`, which links smartup statically")?;

    let name = |host: &Host| -> Result<String> {
        Ok(host
            .sh("ls /var/lib/rancher/k3s/agent/images/ | grep smartup-operator")?
            .trim()
            .to_owned())
    };
    let file = name(all[0])?;
    let tag = file
        .strip_prefix("smartup-operator-")
        .and_then(|f| f.strip_suffix(".tar"))
        .with_context(|| format!("no archive: {file}"))?;
    for host in all {
        ensure!(name(host)? == file, "{}: {}", host.name(), name(host)?);
        let images = host.run(["k3s", "ctr", "images", "ls", "-q"])?;
        ensure!(
            images
                .lines()
                .any(|i| i == format!("smartup.local/operator:{tag}")),
            "{}: {images}",
            host.name()
        );
    }
    // The archive is identical on every node, and equals the output of `smartup operator image`.
    let mut sums = BTreeSet::new();
    for (host, file) in all
        .iter()
        .map(|h| (*h, format!("/var/lib/rancher/k3s/agent/images/{file}")))
    {
        sums.insert(host.sh(&format!("sha256sum < {file}"))?);
    }
    sums.insert(control.host.sh("sha256sum < /root/operator.tar")?);
    ensure!(sums.len() == 1, "{sums:?}");
    control.ensure_converged()?;
    // If the disk is full, the kubelet deletes every unused image that is not pinned.
    let image = format!("smartup.local/operator:{tag}");
    for host in all {
        let listing = host.run(["k3s", "ctr", "images", "ls", &format!("name=={image}")])?;
        ensure!(
            listing.contains("io.cri-containerd.pinned=pinned"),
            "the image is not pinned on {}: {listing}",
            host.name()
        );
    }
    // While k3s runs, `apply` restores a deleted image and replaces a different image with the same
    // name.
    all[0].run(["k3s", "ctr", "images", "rm", &image])?;
    let other = "docker.io/library/busybox:test";
    all[1].run(["k3s", "ctr", "images", "tag", "--force", other, &image])?;
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 3
            && plan.stdout.contains(&format!("import image {image}"))
            && plan.stdout.contains(&format!("replace image {image}")),
        "the plan must list both images: {}",
        plan.stdout
    );
    control.apply_ok(&[])?;
    control.ensure_converged()
}

/// Tests the job that `enable-updates -f` sends to a host whose container runtime is Docker. The
/// job must load the operator image into Docker, and a reset must remove the image.
#[test]
fn loads_the_image_into_docker() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    let docker = "#!/bin/sh
echo \"$*\" >> /root/calls
case \"$1 $2\" in
'image inspect') cat /root/id ;;
'load --input')
  cp \"$3\" /root/loaded
  tar -xOf \"$3\" manifest.json | grep -o '[0-9a-f]\\{64\\}' | sed 's/^/sha256:/; q' >/root/id ;;
'image rm') rm /root/loaded ;;
*) exit 1 ;;
esac
";
    h1.write("/usr/local/bin/docker", 0o755, docker)?;
    let image = h1.sh("smartup operator image - 2>/root/called | sha256sum")?;
    let image_name = h1.sh("cut -d' ' -f1 /root/called")?.trim().to_owned();
    let (_, build) = image_name
        .rsplit_once('-')
        .context("the tag has no build ID")?;
    let job = json!({
        "type": "job",
        "job": "install-operator-image",
        "dry_run": false,
        "cluster": {"api": "10.79.0.200"},
        "input": {"runtime": "docker", "build": build},
    });
    let run_job = || {
        let output = h1.sh(&format!(
            "rm -f /run/over; (echo '{job}'; until [ -e /run/over ]; do sleep 0.1; done) | (smartup node; touch /run/over)"
        ))?;
        Ok::<_, anyhow::Error>((output, h1.sh("cat /root/calls; rm /root/calls")?))
    };
    let (output, calls) = run_job()?;
    let inspected = format!("image inspect --format {{{{.Id}}}} {image_name}\n");
    ensure!(
        calls == format!("{inspected}load --input /var/lib/smartup/operator.tar\n{inspected}"),
        "{calls}\n{output}"
    );
    ensure!(
        output.contains(r#"{"type":"done","result":true}"#)
            && h1.sh("sha256sum < /root/loaded")? == image,
        "{output}"
    );
    ensure!(
        !h1.exec(["test", "-e", "/var/lib/smartup/operator.tar"])?
            .ok(),
        "the archive must be deleted after loading"
    );
    let (output, calls) = run_job()?;
    ensure!(
        calls == inspected && output.contains(r#"{"type":"done","result":false}"#),
        "{calls}\n{output}"
    );
    // A different image with the same name is replaced.
    h1.sh("echo sha256:00ff >/root/id")?;
    let (output, calls) = run_job()?;
    ensure!(
        calls.contains("load --input") && output.contains(r#"{"type":"done","result":true}"#),
        "{calls}\n{output}"
    );
    let output = smartup_ok(h1, &["reset", "--local", "--yes"])?;
    ensure!(
        output.contains(&image_name)
            && h1.sh("cat /root/calls")? == format!("image rm {image_name}\n"),
        "{output}"
    );
    lab.down()
}

/// Checks that the update agent's service account can read `NodeUpdate` objects and patch their
/// status, and that other requests are forbidden.
fn check_permissions(h1: &Host) -> Result<()> {
    let token = kubectl(h1, "create token smartup-agent")?;
    let as_agent = |args: &str| {
        let login = format!(
            "--kubeconfig=/dev/null --server=https://127.0.0.1:9443 --insecure-skip-tls-verify --token={}",
            token.trim()
        );
        h1.exec([
            "sh",
            "-c",
            &format!("k3s kubectl {login} -n {NAMESPACE} {args}"),
        ])
    };
    let listed = as_agent("get nodeupdates -o name")?.checked()?;
    ensure!(listed.lines().count() == 2, "{listed}");
    ensure!(
        as_agent("auth can-i patch nodeupdates --subresource=status")?
            .stdout
            .trim()
            == "yes"
    );
    for request in [
        r#"patch nodeupdate h1 --type merge -p '{"spec":{"stage":"fast"}}'"#,
        "delete nodeupdate h1",
        "delete updatemanager default",
        "get updatemanager default",
        r#"patch updatemanager default --type merge -p '{"spec":{"suspend":true}}'"#,
        "get secrets",
        "get pods",
        "get pods -n kube-system",
        "delete lease smartup-controller",
        "get nodes",
        "label node h1 maintenance.virtuozzo.io/suspend=",
        "cordon h1",
        "get crd",
        "create namespace mine",
        "run mine --image=docker.io/library/pause:test",
    ] {
        let outcome = as_agent(request)?;
        ensure!(
            outcome.code != 0 && outcome.stderr.contains("orbidden"),
            "{request}: {outcome:?}"
        );
    }
    // The controller also has only the permissions that it needs.
    let permissions = kubectl(
        h1,
        &format!(
            "auth can-i --list --as=system:serviceaccount:{NAMESPACE}:smartup-controller --no-headers"
        ),
    )?;
    let rules_for = |kind: &str| {
        permissions
            .lines()
            .filter(|l| l.split_whitespace().next() == Some(kind))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let is_known = |line: &String| {
        let names = [
            "[smartup-monitoring]",
            "[smartup-notify]",
            "[smartup-upstream-clusters]",
        ];
        names.iter().any(|name| line.contains(name)) && line.ends_with("[get]")
    };
    ensure!(rules_for("secrets").iter().all(is_known), "{permissions}");
    ensure!(
        rules_for("pods").iter().all(|l| !l.contains("get")) && rules_for("pods/exec").is_empty(),
        "{permissions}"
    );
    ensure!(!permissions.contains("*.*"), "{permissions}");
    Ok(())
}

/// Checks that the leading controller serves Prometheus metrics and writes JSON logs.
fn shows_metrics(h1: &Host, pod: &str) -> Result<()> {
    let address = text(&get(h1, &format!("pod {pod}"))?["status"]["podIP"]).to_owned();
    let metrics = h1.sh(&format!(
        "curl -sf --max-time 5 http://{address}:8080/metrics"
    ))?;
    for line in [
        "smartup_controller_is_leader 1",
        r#"smartup_nodes{stage="stable"} 1"#,
        "smartup_controller_writes_total ",
        "# EOF",
    ] {
        ensure!(metrics.contains(line), "no '{line}' in {metrics}");
    }
    let log = kubectl(h1, &format!("logs {pod}"))?;
    let lines: Vec<Value> = log
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()
        .with_context(|| log.clone())?;
    ensure!(
        lines
            .iter()
            .map(|l| text(&l["fields"]["message"]))
            .any(|message| message.contains("acquired") && message.contains("leader")),
        "{log}"
    );
    Ok(())
}

/// Returns the PID of the leading controller. Both controllers run on the only server.
fn leading_process(h1: &Host) -> Result<String> {
    let pod = leader(h1)?;
    let found = h1.sh(&format!(
        "for pid in $(pgrep -f '[o]perator controller'); do
             if grep -qsxz POD_NAME={pod} /proc/$pid/environ; then echo $pid; fi
         done"
    ))?;

    ensure!(
        found.lines().count() == 1,
        "the processes of {pod}: {found}"
    );
    Ok(found.trim().to_owned())
}

/// Waits until the `acquireTime` of the leader Lease differs from `acquired`. Returns the seconds
/// from `since`, a Unix timestamp, to the new `acquireTime`, and the `leaseTransitions` count,
/// which excludes handovers of a released Lease.
fn next_leader(h1: &Host, acquired: &Value, since: f64) -> Result<(f64, i64)> {
    let lease = until("another controller is the leader", WAIT_TIMEOUT, || {
        let spec = get(h1, "lease smartup-controller").unwrap_or_default()["spec"].clone();
        Ok((spec["acquireTime"].is_string() && spec["acquireTime"] != *acquired).then_some(spec))
    })?;
    let at: jiff::Timestamp = text(&lease["acquireTime"]).parse()?;
    Ok((
        at.as_duration().as_secs_f64() - since,
        lease["leaseTransitions"].as_i64().unwrap_or_default(),
    ))
}

/// Checks that the leader releases the Lease on SIGTERM, so that the standby controller does not
/// wait for the Lease to expire.
fn check_graceful_handover(h1: &Host) -> Result<()> {
    let acquired = get(h1, "lease smartup-controller")?["spec"]["acquireTime"].clone();
    let process = leading_process(h1)?;
    let since: f64 = h1
        .sh(&format!("date +%s.%N; kill -TERM {process}"))?
        .trim()
        .parse()?;
    let (took, _) = next_leader(h1, &acquired, since)?;
    ensure!(
        (0.0..2.0).contains(&took),
        "the standby took over after {took} s"
    );
    Ok(())
}

/// Kills the leader with SIGKILL. Checks that the standby controller takes over when the Lease
/// expires, and reconciles a change made in the meantime.
fn check_takeover_after_kill(h1: &Host) -> Result<()> {
    until("two controllers are ready", WAIT_TIMEOUT, || {
        let ready = get(h1, "deployment smartup-controller")?["status"]["readyReplicas"].clone();
        Ok((ready == 2).then_some(()))
    })?;
    let (old_leader, before) = (
        leader(h1)?,
        get(h1, "lease smartup-controller")?["spec"].clone(),
    );
    let process = leading_process(h1)?;
    let since: f64 = h1
        .sh(&format!("date +%s.%N; kill -9 {process}"))?
        .trim()
        .parse()?;
    kubectl(
        h1,
        "label node h2 maintenance.virtuozzo.io/auto-updates-policy=slow --overwrite",
    )?;
    let (took, transitions) = next_leader(h1, &before["acquireTime"], since)?;
    ensure!(
        took < 20.0 && leader(h1)? != old_leader,
        "expected a leader other than {old_leader} after {took} s: {}",
        leader(h1)?
    );
    ensure!(
        Some(transitions - 1) == before["leaseTransitions"].as_i64(),
        "{transitions}: {before}"
    );
    until("the new leader reconciles the label", WAIT_TIMEOUT, || {
        Ok((node_status(h1, "h2")?["stageName"] == "slow").then_some(()))
    })
}

/// Stops k3s until the leader loses its Lease and exits. Checks that the controller
/// and the update agents resume their work when the API is available again.
fn check_recovery_from_outage(h1: &Host) -> Result<()> {
    let restarts = || -> Result<Vec<(String, Value)>> {
        let pods = items(h1, "pods -l app.kubernetes.io/component=agent")?;
        Ok(pods
            .iter()
            .map(|p| {
                (
                    text(&p["metadata"]["name"]).to_owned(),
                    p["status"]["containerStatuses"][0]["restartCount"].clone(),
                )
            })
            .collect())
    };
    let before = restarts()?;
    let check = get(h1, "nodeupdate h1")?["spec"]["check"].clone();
    let process = leading_process(h1)?;
    h1.run(["systemctl", "stop", "--no-block", "k3s-server"])?;
    until("the leader exits", WAIT_TIMEOUT, || {
        Ok((!h1.exec(["test", "-e", &format!("/proc/{process}")])?.ok()).then_some(()))
    })?;
    h1.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    let ban =
        r#"patch updatemanager default --type merge -p '{"spec":{"bannedPatches":["1-2-r3"]}}'"#;
    until("the API is available again", WAIT_TIMEOUT, || {
        Ok(kubectl(h1, ban).ok())
    })?;
    until(
        "all agents have completed their tasks",
        WAIT_TIMEOUT,
        || {
            let Ok(updates) = items(h1, "nodeupdates") else {
                return Ok(None);
            };
            let done = updates
                .iter()
                .all(|u| u["spec"]["check"] != check && u["status"]["check"] == u["spec"]["check"]);
            Ok((done && updates.len() == 2).then_some(()))
        },
    )?;
    ensure!(
        restarts()? == before,
        "agents were restarted: {before:?}, {:?}",
        restarts()?
    );
    Ok(())
}
