//! Tests that the controller updates nodes one at a time, in a cluster that `smartup apply`
//! created. The test simulates the update agents by writing the status of each `NodeUpdate`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, until};
use serde_json::{Value, json};

use crate::common::{
    CLUSTER, Control, WAIT_TIMEOUT, cluster, follow, remaining_events, smartup, smartup_ok,
    vip_holders, yaml,
};

const NAMESPACE: &str = "vz-maintenance-operator";
/// The name of a kernel package that the simulated update agents report as available. Installing a
/// kernel requires draining the node.
const PACKAGE: &str = "kernel-6.2-1.x86_64";

/// The manifests of two test Deployments: one that can run on any node, and one on h4 whose
/// `PodDisruptionBudget` blocks eviction.
const WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: web, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kept}
spec:
  replicas: 1
  selector: {matchLabels: {app: kept}}
  template:
    metadata: {labels: {app: kept}}
    spec:
      # With a nodeSelector, smartup would refuse the drain before the cordon.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [h4]}]
      terminationGracePeriodSeconds: 1
      containers:
      - {name: kept, image: 'docker.io/library/busybox:test', imagePullPolicy: Never, args: [sh, -c, 'trap exit TERM; sleep 36000 & wait']}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kept}
spec: {minAvailable: 1, selector: {matchLabels: {app: kept}}}
";

fn kubectl(host: &Host, args: &str) -> Result<String> {
    host.sh(&format!("k3s kubectl -n {NAMESPACE} {args}"))
}

fn items(host: &Host, resource: &str) -> Result<Vec<Value>> {
    let list: Value = serde_json::from_str(&kubectl(host, &format!("get {resource} -o json"))?)?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

fn now(host: &Host) -> Result<String> {
    Ok(host
        .run(["date", "-u", "+%Y-%m-%dT%H:%M:%SZ"])?
        .trim()
        .to_owned())
}

fn patch_spec(host: &Host, patch: &Value) -> Result<()> {
    kubectl(
        host,
        &format!(
            "patch updatemanager default --type=merge -p '{}'",
            json!({ "spec": patch })
        ),
    )
    .map(drop)
}

/// Writes the status of a `NodeUpdate` as the update agent would. Returns `false` if the write
/// conflicts with a concurrent change.
fn write_status(h1: &Host, update: &Value, status: &Value) -> Result<bool> {
    let mut update = update.clone();
    update["status"] = status.clone();
    let path = format!(
        "/apis/maintenance.virtuozzo.io/v1/namespaces/{NAMESPACE}/nodeupdates/{}/status",
        name(&update)
    );
    let outcome = h1.exec_with(
        ["k3s", "kubectl", "replace", "--raw", &path, "-f", "-"],
        update.to_string().as_bytes(),
    )?;
    ensure!(
        outcome.ok() || outcome.stderr.contains("Conflict") || outcome.stderr.contains("modified"),
        "{outcome:?}"
    );
    Ok(outcome.ok())
}

/// Simulates the update agents by reporting each pending download or update phase as done.
fn simulate_agents(h1: &Host, updates: &[Value]) -> Result<()> {
    for update in updates {
        let (transaction, mut status) = (&update["spec"]["transaction"], update["status"].clone());
        let download = &update["spec"]["download"]["id"];
        if !download.is_null() && status["download"]["id"] != *download {
            status["download"] = json!({ "id": download, "outcome": "Done" });
            write_status(h1, update, &status)?;
            continue;
        }
        let (phase, progress) = (text(&transaction["phase"]), &status["progress"]);
        let is_done = progress["transaction"] == transaction["id"]
            && progress["phase"] == transaction["phase"]
            && progress["outcome"] == "Done";
        if is_done || ["", "Checking", "Draining"].contains(&phase) {
            continue;
        }
        let at = now(h1)?;
        match phase {
            "ReleasingVip" => status["hasVip"] = json!(false),
            "Installing" => status["packages"]["available"] = json!([]),
            "Finalizing" => {
                let run = json!({
                    "transaction": transaction["id"], "startedAt": transaction["startedAt"], "finishedAt": at, "packages": 1, "patches": 0,
                    "rebooted": false, "failure": transaction["failure"],
                });
                let run = without_nulls(run);
                match status["history"].as_array_mut() {
                    Some(history) => history.insert(0, run),
                    None => status["history"] = json!([run]),
                }
                if transaction["failure"].is_null() {
                    status["lastUpdate"] = json!(at);
                }
            }
            _ => {}
        }
        // A host without a trial boot requires a drain before the installation of a kernel.
        status["progress"] = json!({ "transaction": transaction["id"], "phase": phase, "outcome": "Done", "at": at, "drainFirst": true });
        write_status(h1, update, &status)?;
    }
    Ok(())
}

fn without_nulls(mut value: Value) -> Value {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, v| !v.is_null());
    }
    value
}

/// Returns the name and the `smartup/cordoned` annotation of each cordoned node.
fn cordoned(h1: &Host) -> Result<Vec<(String, String)>> {
    let nodes = items(h1, "nodes")?;
    let cordoned = nodes.iter().filter(|n| n["spec"]["unschedulable"] == true);
    Ok(cordoned
        .map(|n| {
            (
                name(n).to_owned(),
                text(&n["metadata"]["annotations"]["smartup/cordoned"]).to_owned(),
            )
        })
        .collect())
}

/// Returns the names of the nodes with the `update-pending` taint, which marks nodes that wait for
/// a drain.
fn tainted(h1: &Host) -> Result<Vec<String>> {
    let mut nodes = items(h1, "nodes")?;
    nodes.retain(|node| {
        let taints = node["spec"]["taints"].as_array();
        taints.is_some_and(|all| {
            all.iter()
                .any(|t| t["key"] == "maintenance.virtuozzo.io/update-pending")
        })
    });
    Ok(nodes.iter().map(|node| name(node).to_owned()).collect())
}

/// The observations that the test collects during the rollout.
#[derive(Default)]
struct Observations {
    /// The names of the nodes that entered the `Installing` phase, in chronological order.
    installed: Vec<String>,
    /// The IDs of the transactions that entered the `Installing` phase. The IDs distinguish
    /// consecutive updates of the same node.
    transactions: BTreeSet<String>,
    /// The names of the nodes that had the `update-pending` taint before their update.
    tainted: BTreeSet<String>,
    /// The node name and the failure reason of each deferred update.
    deferred: BTreeSet<(String, String)>,
    killed: bool,
    /// The descriptions of the rollout invariants that the test found violated.
    violations: Vec<String>,
}

impl Observations {
    fn require(&mut self, condition: bool, message: impl FnOnce() -> String) {
        if !condition {
            self.violations.push(message());
        }
    }
}

/// Lists the `NodeUpdate` objects, checks the invariants of the rollout, and simulates the next
/// step of the update agents. Returns the listed objects.
fn observe(h1: &Host, seen: &mut Observations) -> Result<Vec<Value>> {
    let updates = items(h1, "nodeupdates")?;
    let busy: Vec<&Value> = updates
        .iter()
        .filter(|u| !u["spec"]["transaction"].is_null())
        .collect();
    seen.require(busy.len() <= 1, || {
        format!("more than one at a time: {busy:#?}")
    });
    for update in &busy {
        let (node, phase) = (
            name(update).to_owned(),
            text(&update["spec"]["transaction"]["phase"]),
        );
        if phase == "Installing"
            && seen
                .transactions
                .insert(text(&update["spec"]["transaction"]["id"]).to_owned())
        {
            // An admin has cordoned h2, so h2 lacks the operator's annotation.
            let cordoned = cordoned(h1)?;
            let is_cordoned = cordoned
                .iter()
                .any(|(n, annotation)| *n == node && (annotation == "update" || n == "h2"));
            seen.require(is_cordoned, || {
                format!("{node} is schedulable while the kernel is installed: {cordoned:?}")
            });
            let labeled = h1.sh("k3s kubectl get nodes -l away=yes -o name")?;
            seen.require(labeled.trim() == format!("node/{node}"), || {
                format!("only {node} must be labeled during its installation: {labeled}")
            });
            let list_pods = format!(
                "k3s kubectl get pods -n default --field-selector spec.nodeName={node},status.phase=Running -o name"
            );
            let pods = h1.sh(&list_pods)?;
            seen.require(pods.trim().is_empty(), || format!("left on {node}: {pods}"));
            let mut locks = items(h1, "leases")?;
            locks.retain(|l| name(l).starts_with("smartup-update-"));
            let belongs_to_node = |l: &Value| {
                l["spec"]["holderIdentity"] == node.as_str()
                    && l["metadata"]["ownerReferences"][0]["kind"] == "Node"
            };
            seen.require(
                locks.len() == 1 && locks.iter().all(belongs_to_node),
                || format!("the lock of {node}: {locks:#?}"),
            );
            seen.installed.push(node);
        }
    }
    for update in &updates {
        let reason = text(&update["spec"]["retry"]["failure"]["reason"]);
        if !reason.is_empty() {
            seen.deferred
                .insert((name(update).to_owned(), reason.to_owned()));
        }
    }
    seen.tainted.extend(tainted(h1)?);
    simulate_agents(h1, &updates)?;
    Ok(updates)
}

fn updated(updates: &[Value]) -> BTreeSet<String> {
    let is_updated =
        |u: &&Value| u["spec"]["transaction"].is_null() && !u["status"]["lastUpdate"].is_null();
    updates
        .iter()
        .filter(is_updated)
        .map(|u| name(u).to_owned())
        .collect()
}

#[test]
fn rollout_handles_pdb_cordon_and_controller_kill() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3] = ["h1", "h2", "h3"].map(|h| lab.host(h).expect("there are five hosts"));
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    control
        .run(
            "enable-updates",
            &["--yes", "--any-time", "--timeout", "5m"],
        )?
        .checked()?;
    patch_spec(
        h1,
        &json!({
            "approval": "manual", "reboot": "never", "nodeMetadataAfter": { "labels": { "patched": "yes" } }, "timeouts": { "drain": "0h01m" },
            "nodeMetadataDuring": { "labels": { "away": "yes" } },
        }),
    )?;

    // From here on, the test simulates the update agents.
    let match_no_nodes = r#"{"spec":{"template":{"spec":{"nodeSelector":{"nobody":"here"}}}}}"#;
    kubectl(
        h1,
        &format!("patch daemonset smartup-agent --type=merge -p '{match_no_nodes}'"),
    )?;
    until("the agents are gone", WAIT_TIMEOUT, || {
        Ok(items(h1, "pods -l app.kubernetes.io/component=agent")?
            .is_empty()
            .then_some(()))
    })?;
    h1.run([
        "k3s",
        "kubectl",
        "label",
        "nodes",
        "--all",
        "maintenance.virtuozzo.io/auto-updates-policy=fast",
    ])?;
    // Otherwise, the agent node would be the canary, and its long drain would come first.
    smartup_ok(h1, &["updates", "set-stage", "h4", "slow"])?;
    h1.write("/root/workload.yaml", 0o600, WORKLOAD)?;
    h1.run([
        "k3s",
        "kubectl",
        "apply",
        "-n",
        "default",
        "-f",
        "/root/workload.yaml",
    ])?;
    let healthy = "k3s kubectl -n default get pdb kept -o jsonpath='{.status.currentHealthy}'";
    until(
        "the PodDisruptionBudget counts its pod",
        WAIT_TIMEOUT,
        || Ok((h1.sh(healthy)? == "1").then_some(())),
    )?;
    h1.run(["k3s", "kubectl", "cordon", "h2"])?;
    let holder = vip_holders(&[h1, h2, h3])?
        .pop()
        .context("no server holds the VIP")?;
    for (number, node) in ["h1", "h2", "h3", "h4"].iter().enumerate() {
        until("the node's status is written", WAIT_TIMEOUT, || {
            let update = items(h1, "nodeupdates")?
                .into_iter()
                .find(|u| name(u) == *node)
                .context("no NodeUpdate")?;
            let mut status = update["status"].clone();
            let at = now(h1)?;
            status["bootId"] = json!(format!("6a8e1b6c-0b0e-4b0e-9d3b-00000000000{number}"));
            status["hasVip"] = json!(*node == holder);
            status["reportedAt"] = json!(at);
            status["packages"] = json!({ "checkedAt": at, "available": [{ "name": PACKAGE, "since": "2026-01-01T00:00:00Z" }] });
            Ok(write_status(h1, &update, &status)?.then_some(()))
        })?;
    }

    // No update starts without approval, and an approval applies only to the plan that was shown.
    until("all wait for an approval", WAIT_TIMEOUT, || {
        let manager: Value =
            serde_json::from_str(&smartup_ok(h1, &["updates", "status", "-o", "json"])?)?;
        let nodes = manager["status"]["nodes"].as_array().into_iter().flatten();
        let waiting = nodes.filter(|node| node["rpmPackages"]["reason"] == "NotApproved");
        Ok((waiting.count() == 4).then_some(()))
    })?;
    let plan: Value = serde_json::from_str(&smartup_ok(h1, &["updates", "plan", "-o", "json"])?)?;
    ensure!(
        plan["needsApproval"] == true && plan["updates"].as_array().map(Vec::len) == Some(4),
        "{plan:#}"
    );
    let last = plan["updates"]
        .as_array()
        .and_then(|u| u.iter().rfind(|u| u["node"] != "h4"))
        .context("no updates")?;
    ensure!(
        text(&last["node"]) == holder,
        "the server that holds the VIP must be last: {plan:#}"
    );
    let other = smartup(h1, &["updates", "approve", "000000000000"])?;
    ensure!(
        other.code == 4 && other.stderr.contains(text(&plan["plan"])),
        "{other:?}"
    );
    let output = smartup_ok(h1, &["updates", "approve", text(&plan["plan"])])?;
    ensure!(output.contains(PACKAGE), "{output}");

    // A PodDisruptionBudget blocks the drain of h4. The leader is killed during the first drain that
    // the test observes after an installation. Only the drain of h4 is certain to last long enough.
    let mut seen = Observations::default();
    until(
        "three nodes are updated, and one is deferred",
        WAIT_TIMEOUT * 3,
        || {
            let updates = observe(h1, &mut seen)?;
            let draining = updates
                .iter()
                .any(|u| u["spec"]["transaction"]["phase"] == "Draining");
            if draining && !seen.installed.is_empty() && !seen.killed {
                let leader = kubectl(
                    h1,
                    "get lease smartup-controller -o jsonpath='{.spec.holderIdentity}'",
                )?;
                kubectl(h1, &format!("delete pod {leader} --grace-period=0 --force"))?;
                seen.killed = true;
            }
            Ok((updated(&updates).len() == 3 && !seen.deferred.is_empty()).then_some(()))
        },
    )
    .with_context(|| diagnostics(h1).unwrap_or_default())?;
    ensure!(
        seen.killed && seen.violations.is_empty(),
        "{:#?}",
        seen.violations
    );
    ensure!(
        seen.deferred == BTreeSet::from([("h4".to_owned(), "PodDisruptionBudget".to_owned())]),
        "{:?}",
        seen.deferred
    );
    let servers: BTreeSet<&str> = seen.installed.iter().map(String::as_str).collect();
    ensure!(
        servers == BTreeSet::from(["h1", "h2", "h3"]) && seen.installed.len() == 3,
        "each server must be updated once: {:?}",
        seen.installed
    );
    ensure!(
        !seen.tainted.is_empty(),
        "nodes that wait for a drain must be tainted"
    );
    ensure!(
        seen.installed.last() == Some(&holder),
        "{:?}, and {holder} holds the VIP",
        seen.installed
    );
    let events = h1.sh("k3s kubectl describe node h4")?;
    ensure!(
        events.contains("UpdateDeferred") && events.contains("PodDisruptionBudget default/kept"),
        "{events}"
    );

    ensure!(
        !cordoned(h1)?.iter().any(|(node, _)| node == "h4"),
        "h4 must be uncordoned"
    );
    let plan = smartup_ok(h1, &["updates", "plan"])?;
    ensure!(
        plan.contains("default/kept"),
        "a dry run must name the blocking workload: {plan}"
    );

    // A user requests the update before the retry delay expires. The owner of the
    // PodDisruptionBudget reacts to the cordon, as storage and database operators do.
    smartup_ok(h1, &["updates", "run", "h4"])?;
    until(
        "h4 is cordoned despite the PodDisruptionBudget",
        WAIT_TIMEOUT,
        || {
            observe(h1, &mut seen)?;
            Ok(cordoned(h1)?
                .iter()
                .any(|(node, _)| node == "h4")
                .then_some(()))
        },
    )?;
    h1.run(["k3s", "kubectl", "-n", "default", "delete", "pdb", "kept"])?;
    until("h4 is updated", WAIT_TIMEOUT * 2, || {
        Ok((updated(&observe(h1, &mut seen)?).len() == 4).then_some(()))
    })
    .with_context(|| diagnostics(h1).unwrap_or_default())?;
    ensure!(seen.violations.is_empty(), "{:#?}", seen.violations);
    check_final_state(h1)?;

    // A due update waits while the cluster is suspended, and starts after `resume`.
    smartup_ok(h1, &["updates", "suspend", "--abort"])?;
    let update = items(h1, "nodeupdates")?
        .into_iter()
        .find(|u| name(u) == "h4")
        .context("no NodeUpdate")?;
    let mut status = update["status"].clone();
    status["packages"]["available"] = json!([{ "name": PACKAGE, "since": "2026-01-01T00:00:00Z" }]);
    ensure!(
        write_status(h1, &update, &status)?,
        "the status write must not conflict"
    );
    until("the reason is reported", WAIT_TIMEOUT, || {
        Ok(items(h1, "updatemanagers")?
            .iter()
            .filter_map(|manager| manager["status"]["conditions"].as_array())
            .flatten()
            .any(|c| c["type"] == "UpdatesAllowed" && c["reason"] == "ClusterSuspended")
            .then_some(()))
    })?;
    ensure!(
        items(h1, "nodeupdates")?
            .iter()
            .all(|u| u["spec"]["transaction"].is_null()),
        "no update may start while the cluster is suspended"
    );
    let before = seen.installed.len();
    smartup_ok(h1, &["updates", "resume"])?;
    until("the rollout resumes", WAIT_TIMEOUT * 2, || {
        observe(h1, &mut seen)?;
        Ok((seen.installed.len() == before + 1).then_some(()))
    })?;
    disable_during_update(h1)?;
    lab.down()
}

/// Runs `smartup disable` during the update of h4, and checks that the update finishes first. A
/// cordon that a crashed controller left on h3 must be removed, and the admin's cordon on h2 must
/// remain.
fn disable_during_update(h1: &Host) -> Result<()> {
    let mut run = h1.spawn(["smartup", "disable", "--yes", "--events", "json"])?;
    let waits = follow(&mut run, |e| {
        e["event"] == "waiting" && e["step"] == "updates"
    })?;
    ensure!(text(&waits["message"]).contains("h4"), "{waits:?}");
    until("the update of h4 finishes", WAIT_TIMEOUT, || {
        match items(h1, "nodeupdates") {
            Ok(updates) if updates.iter().any(|u| !u["spec"]["transaction"].is_null()) => {
                // `disable` may have deleted the NodeUpdate by now.
                simulate_agents(h1, &updates).ok();
                Ok(None)
            }
            _ => Ok(Some(())),
        }
    })?;
    let events = remaining_events(&mut run)?;
    let end = events.last().context("the command printed no events")?;
    ensure!(
        run.wait()? == 0 && removed_cordons(&end["result"])?.is_empty(),
        "the update must uncordon h4 before `disable` continues: {events:#?}"
    );
    h1.sh("k3s kubectl cordon h3 && k3s kubectl annotate node h3 smartup/cordoned=update")?;
    let report: Value =
        serde_json::from_str(&smartup_ok(h1, &["disable", "--yes", "-o", "json"])?)?;
    ensure!(
        matches!(removed_cordons(&report)?[..], [cordon] if cordon.contains("h3")),
        "{report:#}"
    );
    ensure!(
        cordoned(h1)? == [("h2".to_owned(), String::new())],
        "{:?}",
        cordoned(h1)?
    );
    Ok(())
}

/// Returns the cordons that a report of `smartup disable` lists as deleted.
fn removed_cordons(report: &Value) -> Result<Vec<&str>> {
    let deleted = report["deleted"]
        .as_array()
        .with_context(|| format!("invalid report: {report}"))?;
    let entries = deleted.iter().map(text);
    Ok(entries.filter(|entry| entry.contains("cordon")).collect())
}

/// Checks the state after the rollout. No update Lease, taint or cordon remains, except the admin's
/// cordon, and the history lists every update.
fn check_final_state(h1: &Host) -> Result<()> {
    until("the last update Lease is deleted", WAIT_TIMEOUT, || {
        Ok((!items(h1, "leases")?
            .iter()
            .any(|l| name(l).starts_with("smartup-update-")))
        .then_some(()))
    })?;
    ensure!(
        cordoned(h1)? == [("h2".to_owned(), String::new())],
        "{:?}",
        cordoned(h1)?
    );
    until("no node is tainted", WAIT_TIMEOUT, || {
        Ok(tainted(h1)?.is_empty().then_some(()))
    })?;
    let labeled = h1.sh("k3s kubectl get nodes -l away -o name")?;
    ensure!(labeled.trim().is_empty(), "{labeled}");
    let patched = h1.sh("k3s kubectl get nodes -l patched=yes -o name")?;
    ensure!(patched.lines().count() == 4, "{patched}");
    let history: Value =
        serde_json::from_str(&smartup_ok(h1, &["updates", "history", "-o", "json"])?)?;
    let history = history.as_array().cloned().unwrap_or_default();
    let succeeded: BTreeSet<&str> = history
        .iter()
        .filter(|r| r["failure"].is_null())
        .map(|r| text(&r["node"]))
        .collect();
    ensure!(succeeded.len() == 4, "{history:#?}");
    ensure!(
        history
            .iter()
            .any(|r| r["failure"]["reason"] == "PodDisruptionBudget"),
        "{history:#?}"
    );
    for node in items(h1, "nodeupdates")? {
        ensure!(
            node["spec"]["transaction"].is_null() && node["spec"]["retry"].is_null(),
            "{node:#}"
        );
    }
    Ok(())
}

/// Returns the cluster state and the controller logs, to diagnose a failed test.
fn diagnostics(h1: &Host) -> Result<String> {
    let logs = "for p in $(k3s kubectl -n vz-maintenance-operator get pods -l app.kubernetes.io/component=controller -o name); do k3s kubectl -n vz-maintenance-operator logs --tail 40 $p; done";
    h1.sh(&format!("k3s kubectl -n {NAMESPACE} get nodeupdates -o yaml; k3s kubectl -n {NAMESPACE} get leases; k3s kubectl get nodes,pods -A -o wide; {logs} 2>&1"))
}
