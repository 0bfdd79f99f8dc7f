//! Tests the operator's image, pods, status updates and RBAC permissions in a cluster that
//! `smartup apply` created.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::{CLUSTER, Control, Updater, WAIT_TIMEOUT, cluster, smartup_ok, yaml};

const NAMESPACE: &str = "vz-maintenance-operator";

const UPDATE_MANAGER: &str = "
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata: {name: default, namespace: vz-maintenance-operator}
spec: {}
";

fn kubectl(host: &Host, args: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl -n {NAMESPACE} {args}"))
}

fn get(host: &Host, resource: &str) -> Result<Value> {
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

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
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

#[test]
fn runs_on_every_node_and_survives_leader_failure() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let all = [h1, h2, h3, h4];
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    let linked = control
        .host
        .exec(["smartup", "image", "save", "/root/operator.tar"])?;
    ensure!(
        linked.code == 0,
        "{}\nhint: run `make lab-binaries`, which links smartup statically",
        linked.stderr
    );

    check_image_on_all_nodes(&control, &all)?;
    let updater = Updater::on(h4)?;
    // Follow steps 3 and 4 in section 7.4.1 of Virtuozzo's manual.
    h1.sh("rm -f /usr/local/bin/kubectl; printf '#!/bin/sh\\nexec k3s kubectl \"$@\"\\n' > /usr/local/bin/kubectl; chmod 755 /usr/local/bin/kubectl")?;
    h1.sh("mkdir -p /usr/share/smart-updates; smartup operator manifest > /usr/share/smart-updates/maintenance-operator.yaml")?;
    h1.write(
        "/usr/share/smart-updates/update-manager.yaml",
        0o644,
        UPDATE_MANAGER,
    )?;
    h1.sh("kubectl apply -f /usr/share/smart-updates/maintenance-operator.yaml")?;
    let job = h1.sh(r#"grep "vz-maintenance-deployment-job-v" /usr/share/smart-updates/maintenance-operator.yaml"#)?;
    let job = job.trim().strip_prefix("name: ").context(job.clone())?;
    let waited = h1.sh(&format!("kubectl wait --namespace=vz-maintenance-operator --for=condition=Complete job {job} --timeout=1h"));
    if waited.is_err() {
        let diagnostics = h1.sh(&format!("k3s kubectl -n {NAMESPACE} get pods,nodeupdates -o wide; k3s kubectl -n {NAMESPACE} describe pods; for p in $(k3s kubectl -n {NAMESPACE} get pods -o name); do k3s kubectl -n {NAMESPACE} logs --tail 30 $p; done 2>&1"))?;
        waited.context(diagnostics)?;
    }
    check_pod_placement(h1, &all)?;
    nodes_are_reported(h1, &all)?;
    follow_the_manual(h1)?;
    updater.wait_until_blocked()?;
    // With `installer: host`, the host's own automatic updater runs again.
    let set_installer = |installer: &str| {
        let patch = json!({ "spec": { "host": { "installer": installer } } });
        h1.sh(&format!(
            "k3s kubectl -n {NAMESPACE} patch updatemanager default --type=merge -p '{patch}'"
        ))
    };
    set_installer("host")?;
    until("h4 updates itself", WAIT_TIMEOUT, || {
        Ok(updater.ensure_restored().ok())
    })?;
    set_installer("smartup")?;
    let held = updater.wait_until_blocked()?;
    let again = h1.sh("kubectl apply -f /usr/share/smart-updates/maintenance-operator.yaml")?;
    ensure!(
        again.lines().all(|l| l.ends_with("unchanged")),
        "applied twice: {again}"
    );
    check_permissions(h1)?;
    check_graceful_handover(h1, &all)?;
    check_takeover_after_kill(h1, &all)?;
    check_recovery_from_outage(&[h1, h2, h3])?;

    // If the leader's server loses power, the controller on another server takes over.
    let old_leader = leader(h1)?;
    let node = text(&get(h1, &format!("pod {old_leader}"))?["spec"]["nodeName"]).to_owned();
    shows_metrics(h1, &old_leader)?;
    let survivor = all
        .into_iter()
        .find(|h| h.name() != node)
        .context("no other host is left")?;
    lab.host(&node)?.power_cut()?;
    until("another controller is the leader", WAIT_TIMEOUT, || {
        Ok(leader(survivor)
            .is_ok_and(|now| !now.is_empty() && now != old_leader)
            .then_some(()))
    })?;
    kubectl(survivor, "label node h4 maintenance.virtuozzo.io/suspend-")?;
    let resumed = || {
        Ok(node_status(survivor, "h4")
            .is_ok_and(|n| n["rpmPackages"]["status"] != "Suspended")
            .then_some(()))
    };
    until("the new leader sees a label", WAIT_TIMEOUT, resumed)?;
    updater.ensure_still_blocked(held)?;
    // A reset re-enables the host's own automatic updater.
    if node != "h4" {
        smartup_ok(h4, &["reset", "--local", "--yes"])?;
        updater.ensure_restored()?;
    }
    lab.down()
}

/// Checks that `apply` copies the operator image to every node, that containerd imports the image,
/// and that a second run changes nothing.
fn check_image_on_all_nodes(control: &Control<'_>, all: &[&Host]) -> Result<()> {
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
    // The archive is identical on every node, and equals the output of `smartup image save`.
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
    all[2].run(["k3s", "ctr", "images", "rm", &image])?;
    let other = "docker.io/library/busybox:test";
    all[3].run(["k3s", "ctr", "images", "tag", "--force", other, &image])?;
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

fn check_pod_placement(h1: &Host, all: &[&Host]) -> Result<()> {
    let nodes_of = |component: &str| -> Result<Vec<String>> {
        let pods = items(
            h1,
            &format!("pods -l app.kubernetes.io/component={component}"),
        )?;
        ensure!(pods.iter().all(|p| {
            text(&p["spec"]["containers"][0]["image"]).starts_with("smartup.local/operator:")
        }));
        Ok(pods
            .iter()
            .map(|p| text(&p["spec"]["nodeName"]).to_owned())
            .collect())
    };
    let agents: BTreeSet<String> = nodes_of("agent")?.into_iter().collect();
    ensure!(
        agents == all.iter().map(|h| h.name().to_owned()).collect(),
        "{agents:?}"
    );
    let controllers: BTreeSet<String> = nodes_of("controller")?.into_iter().collect();
    ensure!(
        controllers.len() == 2 && !controllers.contains("h4"),
        "two controllers on two servers: {controllers:?}"
    );
    Ok(())
}

/// Checks that every node has a `NodeUpdate` with the status from its update agent. Then creates
/// the `UpdateManager` and checks that its status lists every node.
fn nodes_are_reported(h1: &Host, all: &[&Host]) -> Result<()> {
    let kernel = h1.run(["uname", "-r"])?;
    let updates = items(h1, "nodeupdates")?;
    ensure!(updates.len() == all.len(), "{updates:?}");
    for update in &updates {
        ensure!(update["status"]["kernel"] == kernel.trim(), "{update:#}");
        ensure!(
            update["metadata"]["ownerReferences"][0]["kind"] == "Node",
            "{update:#}"
        );
    }
    h1.sh("kubectl apply -f /usr/share/smart-updates/update-manager.yaml")?;
    until("all nodes are in the status", WAIT_TIMEOUT, || {
        let nodes = get(h1, "updatemanager default")?["status"]["nodes"]
            .as_array()
            .map(Vec::len);
        Ok((nodes == Some(all.len())).then_some(()))
    })?;
    for update in &updates {
        let node = node_status(h1, text(&update["metadata"]["name"]))?;
        ensure!(
            node["stageName"] == update["spec"]["stage"] && node["kernel"] == kernel.trim(),
            "{node:#} {update:#}"
        );
    }
    let manager = get(h1, "updatemanager default")?;
    let conditions = manager["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    ensure!(
        !conditions.is_empty() && conditions.iter().all(|c| c["status"] == "True"),
        "{manager:#}"
    );
    Ok(())
}

/// Runs `kubectl edit` on the `UpdateManager`, with the sed `script` as the editor.
fn edit_update_manager(h1: &Host, script: &str) -> Result<()> {
    h1.write("/root/script", 0o644, script)?;
    h1.write(
        "/root/editor",
        0o755,
        "#!/bin/sh\nexec sed -i -f /root/script \"$1\"\n",
    )?;
    let output = h1
        .sh("EDITOR=/root/editor kubectl -n vz-maintenance-operator edit updatemanagers default")?;
    ensure!(
        output.trim() == "updatemanager.maintenance.virtuozzo.io/default edited",
        "{output}"
    );
    Ok(())
}

/// Runs the commands from sections 7.4.2 to 7.4.6 of Virtuozzo's manual verbatim, mixed with the
/// equivalent `smartup updates` commands. Each interface must see the changes of the other.
fn follow_the_manual(h1: &Host) -> Result<()> {
    let smartup_updates = |args: &[&str]| smartup_ok(h1, &[&["updates"], args].concat());
    // Section 7.4.2: show the update status.
    let yaml = h1.sh("kubectl -n vz-maintenance-operator get updatemanager -o yaml")?;
    let json: Value = serde_json::from_str(
        &h1.sh("kubectl -n vz-maintenance-operator get updatemanager -o json")?,
    )?;
    let smartup_status: Value = serde_json::from_str(&smartup_updates(&["status", "-o", "json"])?)?;
    let ids = |nodes: &Value| {
        nodes.as_array().map(|n| {
            n.iter()
                .map(|n| text(&n["id"]).to_owned())
                .collect::<Vec<_>>()
        })
    };
    let kubectl_nodes = &json["items"][0]["status"]["nodes"];
    ensure!(
        ids(kubectl_nodes) == ids(&smartup_status["status"]["nodes"])
            && ids(kubectl_nodes).is_some_and(|n| n.len() == 4),
        "{json:#}"
    );
    ensure!(
        yaml.contains("stageName: stable") && yaml.contains("- id: h4"),
        "{yaml}"
    );

    // Section 7.4.3: add a maintenance window.
    edit_update_manager(
        h1,
        r"s/^  maintenanceWindows: \[\]/  maintenanceWindows:\n  - duration: 1h30m\n    schedule: 0 1 * * 1-5/",
    )?;
    // An equivalent window is not added again.
    smartup_updates(&["window", "add", "0 1 * * mon-fri", "90m"])?;
    let spec = get(h1, "updatemanager default")?["spec"].clone();
    ensure!(
        spec["maintenanceWindows"] == json!([{ "schedule": "0 1 * * 1-5", "duration": "1h30m" }]),
        "{spec:#}"
    );
    smartup_updates(&["window", "remove", "0 1 * * 1-5", "--any-time"])?;

    // Section 7.4.4: ban packages and patches.
    edit_update_manager(
        h1,
        r"s/^  bannedPackages: \[\]/  bannedPackages:\n  - bash-4.2.46-34.vl7.x86_64/; s/^  bannedPatches: \[\]/  bannedPatches:\n  - 123-4-r5/",
    )?;
    // `unban` fails unless both items are banned.
    smartup_updates(&["unban", "bash-4.2.46-34.vl7.x86_64", "123-4-r5"])?;
    let bans: Value = serde_json::from_str(&smartup_updates(&["bans", "-o", "json"])?)?;
    ensure!(bans == json!([]), "{bans:#}");

    // Section 7.4.5: change the stage of a node.
    h1.sh("kubectl label node h4 maintenance.virtuozzo.io/auto-updates-policy=fast --overwrite")?;
    let output = smartup_updates(&["set-stage", "h4", "fast"])?;
    ensure!(output.contains("unchanged"), "{output}");
    until("h4 is in the fast stage", WAIT_TIMEOUT, || {
        Ok((node_status(h1, "h4")?["stageName"] == "fast").then_some(()))
    })?;

    // Section 7.4.6: suspend and resume updates.
    let suspended = |reason: Option<&str>| {
        until(
            &format!("h4 is suspended: {reason:?}"),
            WAIT_TIMEOUT,
            || {
                let node = node_status(h1, "h4")?;
                let is_expected = |item: &Value| match reason {
                    Some(reason) => item["status"] == "Suspended" && item["reason"] == reason,
                    None => item["status"] != "Suspended",
                };
                Ok(
                    (is_expected(&node["rpmPackages"]) && is_expected(&node["readyKernel"]))
                        .then_some(()),
                )
            },
        )
    };
    edit_update_manager(h1, "s/^  suspend: false/  suspend: true/")?;
    suspended(Some("ClusterSuspended"))?;
    smartup_updates(&["resume"])?;
    suspended(None)?;
    h1.sh(r#"kubectl label nodes h4 maintenance.virtuozzo.io/suspend="""#)?;
    suspended(Some("ManuallySuspended"))?;
    h1.sh("kubectl label nodes h4 maintenance.virtuozzo.io/suspend-")?;
    suspended(None)?;
    smartup_updates(&["suspend", "h4"])?;
    suspended(Some("ManuallySuspended"))?;
    until("an Event is recorded", WAIT_TIMEOUT, || {
        Ok(h1
            .sh("kubectl describe node h4")?
            .contains("UpdatesSuspended")
            .then_some(()))
    })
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
    let image = h1.sh("smartup image save - 2>/root/called | sha256sum")?;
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
    ensure!(listed.lines().count() == 4, "{listed}");
    ensure!(
        as_agent("auth can-i patch nodeupdates --subresource=status")?
            .stdout
            .trim()
            == "yes"
    );
    for request in [
        r#"patch nodeupdate h1 --type merge -p '{"spec":{"stage":"fast"}}'"#,
        "delete nodeupdate h1",
        "create -f /usr/share/smart-updates/update-manager.yaml",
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
        let names = ["[smartup-notify]", "[smartup-upstream-clusters]"];
        names.iter().any(|name| line.contains(name)) && line.ends_with("[get]")
    };
    ensure!(rules_for("secrets").iter().all(is_known), "{permissions}");
    ensure!(
        rules_for("pods")
            .iter()
            .all(|l| !l.contains("create") && !l.contains("get"))
            && rules_for("pods/exec").is_empty(),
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
        r#"smartup_nodes{stage="fast"}"#,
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

/// Returns the host that runs the leading controller, and the PID of the controller on that host.
fn leading_process<'a>(h1: &Host, all: &[&'a Host]) -> Result<(&'a Host, String)> {
    let node = text(&get(h1, &format!("pod {}", leader(h1)?))?["spec"]["nodeName"]).to_owned();
    let host = *all
        .iter()
        .find(|h| h.name() == node)
        .with_context(|| format!("no host {node}"))?;
    let processes = host.sh("pgrep -f '[o]perator controller'")?;
    let mut processes = processes.split_whitespace();
    match (processes.next(), processes.next()) {
        (Some(pid), None) => Ok((host, pid.to_owned())),
        more => anyhow::bail!("{node}: expected one controller: {more:?}"),
    }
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
fn check_graceful_handover(h1: &Host, all: &[&Host]) -> Result<()> {
    let acquired = get(h1, "lease smartup-controller")?["spec"]["acquireTime"].clone();
    let (host, process) = leading_process(h1, all)?;
    let since: f64 = host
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
fn check_takeover_after_kill(h1: &Host, all: &[&Host]) -> Result<()> {
    until("two controllers are ready", WAIT_TIMEOUT, || {
        let ready = get(h1, "deployment smartup-controller")?["status"]["readyReplicas"].clone();
        Ok((ready == 2).then_some(()))
    })?;
    let (old_leader, before) = (
        leader(h1)?,
        get(h1, "lease smartup-controller")?["spec"].clone(),
    );
    let (host, process) = leading_process(h1, all)?;
    let since: f64 = host
        .sh(&format!("date +%s.%N; kill -9 {process}"))?
        .trim()
        .parse()?;
    kubectl(
        h1,
        "label node h3 maintenance.virtuozzo.io/auto-updates-policy=slow --overwrite",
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
        Ok((node_status(h1, "h3")?["stageName"] == "slow").then_some(()))
    })
}

/// Stops k3s on all servers until the leader loses its Lease and exits. Checks that the controller
/// and the update agents resume their work when the API is available again.
fn check_recovery_from_outage(servers: &[&Host]) -> Result<()> {
    let h1 = servers[0];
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
    let (host, process) = leading_process(h1, servers)?;
    for server in servers {
        server.run(["systemctl", "stop", "--no-block", "k3s-server"])?;
    }
    until("the leader exits", WAIT_TIMEOUT, || {
        Ok((!host.exec(["test", "-e", &format!("/proc/{process}")])?.ok()).then_some(()))
    })?;
    for server in servers {
        server.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    }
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
            Ok((done && updates.len() == 4).then_some(()))
        },
    )?;
    ensure!(
        restarts()? == before,
        "agents were restarted: {before:?}, {:?}",
        restarts()?
    );
    Ok(())
}
