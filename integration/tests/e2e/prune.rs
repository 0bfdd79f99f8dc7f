//! Tests that `apply --prune` removes the nodes that the cluster config does not list.

use anyhow::{Result, bail, ensure};
use integration::{Host, until};
use serde_json::{Value, json};

use crate::common;
use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, cluster, outcomes, processes, wait_for_healthy_cluster, yaml,
};

/// A Deployment whose pods prefer h4, but can run on other nodes.
const WORKLOAD: &str = r"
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
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [h4]}]}}
      containers:
      - {name: web, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
";

/// Returns the node name of each running pod of the workload.
fn workload_nodes(server: &Host) -> Result<Vec<String>> {
    let pods = server.sh(
        r#"k3s kubectl get pods -l app=web --field-selector status.phase=Running -o jsonpath='{range .items[*]}{.spec.nodeName}{"\n"}{end}'"#,
    )?;
    Ok(pods.lines().map(str::to_owned).collect())
}

#[test]
fn removes_unlisted_nodes() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER[..1]))?;
    h1.write("/root/workload.yaml", 0o600, WORKLOAD)?;
    h1.sh("k3s kubectl apply -f /root/workload.yaml")?;
    until("the pods run on h4", WAIT_TIMEOUT, || {
        Ok((workload_nodes(h1)? == ["h4", "h4"]).then_some(()))
    })?;

    // A truncated cluster config changes nothing, not even on the host that is still listed.
    let top = "k3sArgs: [--kubelet-arg=max-pods=91]";
    control.write_config(&yaml(top, &CLUSTER[..1]))?;
    let before = processes(h1)?;
    let refused = control.apply(&["--prune"])?;
    ensure!(
        refused.code == 4
            && refused.stdout.contains("2 of 3 servers")
            && refused.stdout.contains("smartup remove -f FILE NODE"),
        "{refused:?}"
    );
    ensure!(processes(h1)? == before, "k3s was restarted");
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;

    // The plan names the nodes to remove. For a server, the plan also shows the remaining etcd
    // members.
    control.write_config(&yaml("", &[CLUSTER[0], CLUSTER[1], CLUSTER[3]]))?;
    let plan = control.plan(&["--prune"])?;
    ensure!(
        plan.code == 3
            && plan.stdout.contains("h3 (server)")
            && plan.stdout.contains("2 members, 2 healthy"),
        "{plan:?}"
    );
    control.write_config(&yaml("", &CLUSTER[..3]))?;
    let plan = outcomes(&control.plan(&["--prune", "-o", "json"])?.stdout)?;
    ensure!(
        plan["h4"] == "would_change" && plan["h1"] == "unchanged",
        "{plan:?}"
    );

    let report = control.apply(&["--prune", "-o", "json"])?.checked()?;
    let results = outcomes(&report)?;
    ensure!(
        results["h4"] == "removed" && results["h1"] == "unchanged",
        "{results:?}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[])?;
    let moved = workload_nodes(h1)?;
    ensure!(
        moved.len() == 2 && !moved.contains(&"h4".into()),
        "{moved:?}"
    );
    let left = h4.sh("ls /var/lib/smartup 2> /dev/null || true")?;
    ensure!(!left.contains("journal"), "{left}{report}");
    let again = outcomes(&control.apply(&["--prune", "-o", "json"])?.checked()?)?;
    ensure!(
        again.len() == 3 && again.values().all(|outcome| outcome == "unchanged"),
        "{again:?}"
    );

    control.write_config(&yaml("", &CLUSTER))?;
    control.apply_ok(&["--prune"])?;
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;

    // The node of an unreachable host is removed. The node registers again when k3s restarts, and
    // is pruned again.
    control.write_config(&yaml("", &CLUSTER[..3]))?;
    h4.run(["systemctl", "stop", "ssh"])?;
    let refused = control.apply(&["--prune", "-o", "json"])?;
    ensure!(
        refused.code == 4
            && outcomes(&refused.stdout)?["h4"] == "failed"
            && refused.stdout.contains("the node is running"),
        "{refused:?}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[h4])?;
    h4.power_cut()?;
    until("h4 is not Ready", WAIT_TIMEOUT, || {
        let ready = r#"{.status.conditions[?(@.type=="Ready")].status}"#;
        let ready = h1.sh(&format!("k3s kubectl get node h4 -o jsonpath='{ready}'"))?;
        Ok((ready != "True").then_some(()))
    })?;
    let report = control.apply(&["--prune", "-o", "json"])?.checked()?;
    ensure!(
        outcomes(&report)?["h4"] == "removed" && report.contains("smartup reset --local --removed"),
        "{report}"
    );
    wait_for_healthy_cluster(&[h1, h2, h3], &[])?;
    h4.power_on()?;
    until("h4 is a node again", WAIT_TIMEOUT, || {
        let nodes = h1.sh("k3s kubectl get nodes -o name")?;
        Ok(nodes.contains("node/h4").then_some(()))
    })?;
    let output = control.apply_ok(&["--prune"])?;
    let left = h4.sh("ls /var/lib/smartup 2> /dev/null || true")?;
    ensure!(!left.contains("journal"), "{left}{output}");
    wait_for_healthy_cluster(&[h1, h2, h3], &[])
}

#[test]
fn removes_a_dead_member_before_a_new_server_joins() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, _] = lab.hosts() else {
        bail!("there are five hosts")
    };
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER[..3]))?;
    control.apply_ok(&["--prune"])?;
    // h3 is up, but its k3s is stopped. The new server is the first host in the cluster config.
    h3.run(["systemctl", "stop", "k3s-server"])?;
    control.write_config(&yaml("", &["h4, role: server", CLUSTER[0], CLUSTER[1]]))?;

    let refused = control.apply(&[])?;
    ensure!(
        refused.code == 4
            && refused.stdout.contains("unhealthy cluster")
            && refused.stdout.contains("smartup remove -f FILE HOST"),
        "{refused:?}"
    );
    ensure!(
        common::members(h1)?.len() == 3,
        "no member may be removed without --prune"
    );

    // The removal must not run on a host that has not joined yet.
    let removal = control.run("remove", &["nobody", "--yes", "-o", "json"])?;
    let report: Value = serde_json::from_str(&removal.checked()?)?;
    ensure!(report["changes"] == json!([]), "{report}");

    let output = control.apply_ok(&["--prune"])?;
    ensure!(
        output
            .lines()
            .any(|line| line.contains("unreachable server") && line.contains("member h3-")),
        "{output}"
    );
    wait_for_healthy_cluster(&[h1, h2, h4], &[])?;
    let left = h3.sh("ls /var/lib/smartup 2> /dev/null || true")?;
    ensure!(!left.contains("journal"), "{left}{output}");
    control.ensure_converged()
}
