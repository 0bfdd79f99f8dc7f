//! The maintenance operator's frame in a cluster that `smartup apply` made: its image, its pods,
//! what they write and may not.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::{Value, json};

use crate::common::{CLUSTER, Control, LONG, Updater, cluster, done, yaml};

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

fn get(host: &Host, what: &str) -> Result<Value> {
    Ok(serde_json::from_str(&kubectl(
        host,
        &format!("get {what} -o json"),
    )?)?)
}

fn items(host: &Host, what: &str) -> Result<Vec<Value>> {
    Ok(get(host, what)?["items"]
        .as_array()
        .cloned()
        .unwrap_or_default())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The pod that leads.
fn leader(host: &Host) -> Result<String> {
    Ok(text(&get(host, "lease smartup-controller")?["spec"]["holderIdentity"]).to_owned())
}

/// How a node stands, as the `UpdateManager` has it.
fn standing(host: &Host, node: &str) -> Result<Value> {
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
fn its_pods_run_from_its_own_image_on_every_node_and_outlive_the_leader() -> Result<()> {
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

    the_image_is_everywhere(&control, &all)?;
    let updater = Updater::on(h4)?;
    // 7.4.1, steps 3 and 4, as the reference has them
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
        let seen = h1.sh(&format!("k3s kubectl -n {NAMESPACE} get pods,nodeupdates -o wide; k3s kubectl -n {NAMESPACE} describe pods; for p in $(k3s kubectl -n {NAMESPACE} get pods -o name); do k3s kubectl -n {NAMESPACE} logs --tail 30 $p; done 2>&1"))?;
        waited.context(seen)?;
    }
    pods_are_where_they_belong(h1, &all)?;
    nodes_are_reported(h1, &all)?;
    as_the_reference_says(h1)?;
    updater.held()?;
    // beside the host's own updater, which goes on
    let installs = |who: &str| {
        let patch = json!({ "spec": { "host": { "installer": who } } });
        h1.sh(&format!(
            "k3s kubectl -n {NAMESPACE} patch updatemanager default --type=merge -p '{patch}'"
        ))
    };
    installs("host")?;
    until("h4 updates itself", LONG, || Ok(updater.as_before().ok()))?;
    installs("smartup")?;
    let held = updater.held()?;
    let again = h1.sh("kubectl apply -f /usr/share/smart-updates/maintenance-operator.yaml")?;
    ensure!(
        again.lines().all(|l| l.ends_with("unchanged")),
        "applied twice: {again}"
    );
    an_agent_may_not(h1)?;
    the_next_leads_at_once(h1, &all)?;
    another_leads_when_it_is_killed(h1, &all)?;
    an_outage_is_outlived(&[h1, h2, h3])?;

    // the holder of the lead loses its power: another server's controller goes on
    let was = leader(h1)?;
    let node = text(&get(h1, &format!("pod {was}"))?["spec"]["nodeName"]).to_owned();
    shows_metrics(h1, &was)?;
    let left = all
        .into_iter()
        .find(|h| h.name() != node)
        .context("all hosts are one")?;
    lab.host(&node)?.power_cut()?;
    until("another leads", LONG, || {
        Ok(leader(left)
            .is_ok_and(|now| !now.is_empty() && now != was)
            .then_some(()))
    })?;
    kubectl(left, "label node h4 maintenance.virtuozzo.io/suspend-")?;
    let resumed = || {
        Ok(standing(left, "h4")
            .is_ok_and(|n| n["rpmPackages"]["status"] != "Suspended")
            .then_some(()))
    };
    until("the new leader sees a label", LONG, resumed)?;
    updater.still_held(held)?;
    // a host that is given back updates itself again
    if node != "h4" {
        done(h4, &["reset", "--local", "--yes"])?;
        updater.as_before()?;
    }
    lab.down()
}

/// Put there by `apply`, and taken by containerd; a second run has nothing to do.
fn the_image_is_everywhere(control: &Control<'_>, all: &[&Host]) -> Result<()> {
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
    // the archives are the same bytes everywhere, also where a user has one written
    let mut sums = BTreeSet::new();
    for (host, file) in all
        .iter()
        .map(|h| (*h, format!("/var/lib/rancher/k3s/agent/images/{file}")))
    {
        sums.insert(host.sh(&format!("sha256sum < {file}"))?);
    }
    sums.insert(control.host.sh("sha256sum < /root/operator.tar")?);
    ensure!(sums.len() == 1, "{sums:?}");
    control.is_settled()?;
    // one that somebody removed comes back while k3s runs, and one that only has the name goes
    let image = format!("smartup.local/operator:{tag}");
    all[2].run(["k3s", "ctr", "images", "rm", &image])?;
    let other = "docker.io/library/busybox:test";
    all[3].run(["k3s", "ctr", "images", "tag", "--force", other, &image])?;
    let plan = control.plan(&[])?;
    ensure!(
        plan.code == 3
            && plan.stdout.contains(&format!("import image {image}"))
            && plan.stdout.contains(&format!("replace image {image}")),
        "both are seen: {}",
        plan.stdout
    );
    control.applied(&[])?;
    control.is_settled()
}

fn pods_are_where_they_belong(h1: &Host, all: &[&Host]) -> Result<()> {
    let on = |component: &str| -> Result<Vec<String>> {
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
    let agents: BTreeSet<String> = on("agent")?.into_iter().collect();
    ensure!(
        agents == all.iter().map(|h| h.name().to_owned()).collect(),
        "{agents:?}"
    );
    let controllers: BTreeSet<String> = on("controller")?.into_iter().collect();
    ensure!(
        controllers.len() == 2 && !controllers.contains("h4"),
        "two controllers on two servers: {controllers:?}"
    );
    Ok(())
}

/// A `NodeUpdate` for each node, with what its agent says; and in the `UpdateManager`, once there
/// is one, all of them.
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
    until("all nodes are in the status", LONG, || {
        let nodes = get(h1, "updatemanager default")?["status"]["nodes"]
            .as_array()
            .map(Vec::len);
        Ok((nodes == Some(all.len())).then_some(()))
    })?;
    for update in &updates {
        let node = standing(h1, text(&update["metadata"]["name"]))?;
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

/// `kubectl edit`, whose editor is this script of sed's.
fn edited(h1: &Host, script: &str) -> Result<()> {
    h1.write("/root/script", 0o644, script)?;
    h1.write(
        "/root/editor",
        0o755,
        "#!/bin/sh\nexec sed -i -f /root/script \"$1\"\n",
    )?;
    let said = h1
        .sh("EDITOR=/root/editor kubectl -n vz-maintenance-operator edit updatemanagers default")?;
    ensure!(
        said.trim() == "updatemanager.maintenance.virtuozzo.io/default edited",
        "{said}"
    );
    Ok(())
}

/// The lines of 7.4.2 to 7.4.6 word for word, and our own commands beside them: what one says, the
/// other sees.
fn as_the_reference_says(h1: &Host) -> Result<()> {
    let ours = |args: &[&str]| done(h1, &[&["updates"], args].concat());
    // 7.4.2
    let yaml = h1.sh("kubectl -n vz-maintenance-operator get updatemanager -o yaml")?;
    let json: Value = serde_json::from_str(
        &h1.sh("kubectl -n vz-maintenance-operator get updatemanager -o json")?,
    )?;
    let own: Value = serde_json::from_str(&ours(&["status", "-o", "json"])?)?;
    let ids = |nodes: &Value| {
        nodes.as_array().map(|n| {
            n.iter()
                .map(|n| text(&n["id"]).to_owned())
                .collect::<Vec<_>>()
        })
    };
    let theirs = &json["items"][0]["status"]["nodes"];
    ensure!(
        ids(theirs) == ids(&own["status"]["nodes"]) && ids(theirs).is_some_and(|n| n.len() == 4),
        "{json:#}"
    );
    ensure!(
        yaml.contains("stageName: stable") && yaml.contains("- id: h4"),
        "{yaml}"
    );

    // 7.4.3
    edited(
        h1,
        r"s/^  maintenanceWindows: \[\]/  maintenanceWindows:\n  - duration: 1h30m\n    schedule: 0 1 * * 1-5/",
    )?;
    // An equivalent window is not added again.
    ours(&["window", "add", "0 1 * * mon-fri", "90m"])?;
    let spec = get(h1, "updatemanager default")?["spec"].clone();
    ensure!(
        spec["maintenanceWindows"] == json!([{ "schedule": "0 1 * * 1-5", "duration": "1h30m" }]),
        "{spec:#}"
    );
    ours(&["window", "remove", "0 1 * * 1-5"])?;

    // 7.4.4
    edited(
        h1,
        r"s/^  bannedPackages: \[\]/  bannedPackages:\n  - bash-4.2.46-34.vl7.x86_64/; s/^  bannedPatches: \[\]/  bannedPatches:\n  - 123-4-r5/",
    )?;
    // `unban` fails unless both items are banned.
    ours(&["unban", "bash-4.2.46-34.vl7.x86_64", "123-4-r5"])?;
    let bans: Value = serde_json::from_str(&ours(&["bans", "-o", "json"])?)?;
    ensure!(bans == json!([]), "{bans:#}");

    // 7.4.5
    h1.sh("kubectl label node h4 maintenance.virtuozzo.io/auto-updates-policy=fast --overwrite")?;
    let said = ours(&["set-stage", "h4", "fast"])?;
    ensure!(said.contains("unchanged"), "{said}");
    until("h4 is of another stage", LONG, || {
        Ok((standing(h1, "h4")?["stageName"] == "fast").then_some(()))
    })?;

    // 7.4.6
    let suspended = |reason: Option<&str>| {
        until(&format!("h4 is suspended: {reason:?}"), LONG, || {
            let node = standing(h1, "h4")?;
            let of = |item: &Value| match reason {
                Some(reason) => item["status"] == "Suspended" && item["reason"] == reason,
                None => item["status"] != "Suspended",
            };
            Ok((of(&node["rpmPackages"]) && of(&node["readyKernel"])).then_some(()))
        })
    };
    edited(h1, "s/^  suspend: false/  suspend: true/")?;
    suspended(Some("ClusterSuspended"))?;
    ours(&["resume"])?;
    suspended(None)?;
    h1.sh(r#"kubectl label nodes h4 maintenance.virtuozzo.io/suspend="""#)?;
    suspended(Some("ManuallySuspended"))?;
    h1.sh("kubectl label nodes h4 maintenance.virtuozzo.io/suspend-")?;
    suspended(None)?;
    ours(&["suspend", "h4"])?;
    suspended(Some("ManuallySuspended"))?;
    until("an Event is recorded", LONG, || {
        Ok(h1
            .sh("kubectl describe node h4")?
            .contains("UpdatesSuspended")
            .then_some(()))
    })
}

/// As `enable-updates -f` has it done on a host of docker's: it is given the image, and asked to
/// forget it by a reset.
#[test]
fn docker_is_given_the_image() -> Result<()> {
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
    let called = h1.sh("cut -d' ' -f1 /root/called")?.trim().to_owned();
    let (_, build) = called.rsplit_once('-').context("the tag has no build ID")?;
    let job = json!({
        "type": "job",
        "job": "install-operator-image",
        "cluster": {"api": "10.79.0.200"},
        "input": {"runtime": "docker", "build": build},
    });
    let put = || {
        let said = h1.sh(&format!(
            "rm -f /run/over; (echo '{job}'; until [ -e /run/over ]; do sleep 0.1; done) | (smartup node; touch /run/over)"
        ))?;
        Ok::<_, anyhow::Error>((said, h1.sh("cat /root/calls; rm /root/calls")?))
    };
    let (said, asked) = put()?;
    let inspected = format!("image inspect --format {{{{.Id}}}} {called}\n");
    ensure!(
        asked == format!("{inspected}load --input /var/lib/smartup/operator.tar\n{inspected}"),
        "{asked}\n{said}"
    );
    ensure!(
        said.contains(r#"{"type":"done","result":true}"#)
            && h1.sh("sha256sum < /root/loaded")? == image,
        "{said}"
    );
    ensure!(
        !h1.exec(["test", "-e", "/var/lib/smartup/operator.tar"])?
            .ok(),
        "what was loaded is not kept"
    );
    let (said, asked) = put()?;
    ensure!(
        asked == inspected && said.contains(r#"{"type":"done","result":false}"#),
        "{asked}\n{said}"
    );
    // another image under its name
    h1.sh("echo sha256:00ff >/root/id")?;
    let (said, asked) = put()?;
    ensure!(
        asked.contains("load --input") && said.contains(r#"{"type":"done","result":true}"#),
        "{asked}\n{said}"
    );
    let said = done(h1, &["reset", "--local", "--yes"])?;
    ensure!(
        said.contains(&called) && h1.sh("cat /root/calls")? == format!("image rm {called}\n"),
        "{said}"
    );
    lab.down()
}

/// What the agent's token is refused, request by request; and the two things that it is for.
fn an_agent_may_not(h1: &Host) -> Result<()> {
    let token = kubectl(h1, "create token smartup-agent")?;
    let ask = |args: &str| {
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
    let listed = ask("get nodeupdates -o name")?.checked()?;
    ensure!(listed.lines().count() == 4, "{listed}");
    ensure!(
        ask("auth can-i patch nodeupdates --subresource=status")?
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
        let outcome = ask(request)?;
        ensure!(
            outcome.code != 0 && outcome.stderr.contains("orbidden"),
            "{request}: {outcome:?}"
        );
    }
    // nor may the controller do what is not its own
    let able = kubectl(
        h1,
        &format!(
            "auth can-i --list --as=system:serviceaccount:{NAMESPACE}:smartup-controller --no-headers"
        ),
    )?;
    let of = |kind: &str| {
        able.lines()
            .filter(|l| l.split_whitespace().next() == Some(kind))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let is_known = |line: &String| {
        let names = ["[smartup-notify]", "[smartup-upstream-clusters]"];
        names.iter().any(|name| line.contains(name)) && line.ends_with("[get]")
    };
    ensure!(of("secrets").iter().all(is_known), "{able}");
    ensure!(
        of("pods")
            .iter()
            .all(|l| !l.contains("create") && !l.contains("get"))
            && of("pods/exec").is_empty(),
        "{able}"
    );
    ensure!(!able.contains("*.*"), "{able}");
    Ok(())
}

/// What Prometheus and the kubelet ask, and structured logs.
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

/// The host of the pod that leads, and its process there.
fn leading_process<'a>(h1: &Host, all: &[&'a Host]) -> Result<(&'a Host, String)> {
    let node = text(&get(h1, &format!("pod {}", leader(h1)?))?["spec"]["nodeName"]).to_owned();
    let host = *all
        .iter()
        .find(|h| h.name() == node)
        .with_context(|| format!("no host {node}"))?;
    let processes = host.sh("pgrep -f '[o]perator controller'")?;
    let mut processes = processes.split_whitespace();
    match (processes.next(), processes.next()) {
        (Some(one), None) => Ok((host, one.to_owned())),
        more => anyhow::bail!("{node}: one controller is wanted: {more:?}"),
    }
}

/// Waits until another process holds the lead than the one that acquired it then; answers how long
/// after `since`, seconds of 1970, that was, and how often the lease has changed hands without
/// being given back.
fn next_leader(h1: &Host, acquired: &Value, since: f64) -> Result<(f64, i64)> {
    let lease = until("another leads", LONG, || {
        let spec = get(h1, "lease smartup-controller").unwrap_or_default()["spec"].clone();
        Ok((spec["acquireTime"].is_string() && spec["acquireTime"] != *acquired).then_some(spec))
    })?;
    let at: jiff::Timestamp = text(&lease["acquireTime"]).parse()?;
    Ok((
        at.as_duration().as_secs_f64() - since,
        lease["leaseTransitions"].as_i64().unwrap_or_default(),
    ))
}

/// Whoever is told to stop gives the lead back, and the other does not wait for it to expire.
fn the_next_leads_at_once(h1: &Host, all: &[&Host]) -> Result<()> {
    let acquired = get(h1, "lease smartup-controller")?["spec"]["acquireTime"].clone();
    let (host, process) = leading_process(h1, all)?;
    let since: f64 = host
        .sh(&format!("date +%s.%N; kill -TERM {process}"))?
        .trim()
        .parse()?;
    let (took, _) = next_leader(h1, &acquired, since)?;
    ensure!(
        (0.0..2.0).contains(&took),
        "the next one leads after {took} s"
    );
    Ok(())
}

/// kill -9: the other leads when the lease has expired, and what was changed meanwhile is seen.
fn another_leads_when_it_is_killed(h1: &Host, all: &[&Host]) -> Result<()> {
    until("two controllers are ready", LONG, || {
        let ready = get(h1, "deployment smartup-controller")?["status"]["readyReplicas"].clone();
        Ok((ready == 2).then_some(()))
    })?;
    let (was, before) = (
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
        took < 20.0 && leader(h1)? != was,
        "after {took} s, {was} no more: {}",
        leader(h1)?
    );
    ensure!(
        Some(transitions - 1) == before["leaseTransitions"].as_i64(),
        "{transitions}: {before}"
    );
    until("the label is seen", LONG, || {
        Ok((standing(h1, "h3")?["stageName"] == "slow").then_some(()))
    })
}

/// No server is there for longer than the lead lasts: controller and agents go on when one is.
fn an_outage_is_outlived(servers: &[&Host]) -> Result<()> {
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
    until("the leader gives up", LONG, || {
        Ok((!host.exec(["test", "-e", &format!("/proc/{process}")])?.ok()).then_some(()))
    })?;
    for server in servers {
        server.run(["systemctl", "start", "--no-block", "k3s-server"])?;
    }
    let ban =
        r#"patch updatemanager default --type merge -p '{"spec":{"bannedPatches":["1-2-r3"]}}'"#;
    until("the API is back", LONG, || Ok(kubectl(h1, ban).ok()))?;
    until("all agents have completed their tasks", LONG, || {
        let Ok(updates) = items(h1, "nodeupdates") else {
            return Ok(None);
        };
        let done = updates
            .iter()
            .all(|u| u["spec"]["check"] != check && u["status"]["check"] == u["spec"]["check"]);
        Ok((done && updates.len() == 4).then_some(()))
    })?;
    ensure!(
        restarts()? == before,
        "agents were restarted: {before:?}, {:?}",
        restarts()?
    );
    Ok(())
}
