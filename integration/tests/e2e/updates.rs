//! Tests enabling and disabling smart updates in a cluster that `smartup apply` created, with
//! smartup's operator and with a third-party operator.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use integration::page::follow;
use integration::{Host, Lab, until};
use serde_json::{Value, json};

use crate::common;
use crate::common::agent_driver::kubectl;
use crate::common::updating::NAMESPACE;
use crate::common::{
    Control, FILE, SMALL_CLUSTER, Updater, WAIT_TIMEOUT, remaining_events, small_cluster, smartup,
    smartup_ok, yaml,
};
use crate::operator::{check_image_on_all_nodes, check_running, get};

const VENDOR_MANIFEST: &str = "/usr/share/smart-updates/maintenance-operator.yaml";
const OLD_JOB: &str = "vz-maintenance-deployment-job-v0.0.1";

/// Returns the manifest of a third-party operator. The manifest has an `UpdateManager` CRD without
/// a status subresource, and a deployment Job whose pod spec contains the YAML fields in `pod`.
fn vendor_manifest(pod: &str) -> String {
    format!(
        "apiVersion: v1
kind: Namespace
metadata: {{name: {NAMESPACE}}}
---
apiVersion: batch/v1
kind: Job
metadata: {{name: vz-maintenance-deployment-job-v9.9.9, namespace: {NAMESPACE}}}
spec:
  backoffLimit: 0
  template:
    spec: {{restartPolicy: Never, {pod}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {{name: updatemanagers.maintenance.virtuozzo.io}}
spec:
  group: maintenance.virtuozzo.io
  scope: Namespaced
  names: {{kind: UpdateManager, plural: updatemanagers, singular: updatemanager}}
  versions:
  - {{name: v1beta2, served: true, storage: true, schema: {{openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}}}}}
"
    )
}

/// Returns the `containers` field of a pod spec as YAML, with one container that has `image` and
/// the additional `fields`.
fn container(image: &str, fields: &str) -> String {
    format!(
        "containers: [{{name: deploy, image: '{image}', imagePullPolicy: IfNotPresent, {fields}}}]"
    )
}

/// Returns the kind, namespace and name of every API object. Kinds that change without user action,
/// such as Events, Leases, pods and endpoints, are omitted.
fn objects(host: &Host) -> Result<BTreeSet<String>> {
    let kinds = "k3s kubectl api-resources --verbs=list -o name | grep -vE '^(events|leases|pods|endpoints|endpointslices|componentstatuses)'";
    let columns = "custom-columns=K:.kind,NS:.metadata.namespace,N:.metadata.name";
    let listed = host.sh(&format!(
        "k3s kubectl get -A --no-headers -o {columns} $({kinds} | paste -sd,)"
    ))?;
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");

    // The servers create this ConfigMap when a node first stops responding. Scaling the cluster DNS
    // creates a ReplicaSet and a PDB.
    let is_stable =
        |line: &&str| !line.contains("smartup-silent-nodes") && !line.contains("coredns");
    Ok(listed.lines().filter(is_stable).map(words).collect())
}

/// Runs a command that must succeed, and returns its JSON report.
fn json_report(host: &Host, args: &[&str]) -> Result<Value> {
    let stdout = smartup_ok(host, &[args, &["-o", "json"]].concat())?;
    serde_json::from_str(&stdout).with_context(|| format!("invalid report: {stdout}"))
}

/// Returns true if at least one string in the JSON `array` contains all the `terms`.
fn has_entry(array: &Value, terms: &[&str]) -> bool {
    array
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .any(|entry| terms.iter().all(|term| entry.contains(term)))
}

/// Checks that the API has exactly the objects that existed before smart updates were enabled.
fn check_objects_unchanged(host: &Host, before: &BTreeSet<String>) -> Result<()> {
    let now = objects(host)?;
    ensure!(
        now == *before,
        "new: {:?}\nlost: {:?}",
        now.difference(before),
        before.difference(&now)
    );
    Ok(())
}

/// Creates the deployment Job of an older operator version, and waits until the Job completes.
fn create_old_job(host: &Host) -> Result<()> {
    let kubectl = format!("k3s kubectl -n {NAMESPACE}");
    let pod = format!(
        "restartPolicy: Never, {}",
        container("docker.io/library/busybox:test", "args: [/bin/true]")
    );
    let job = format!(
        "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: {OLD_JOB}}}\nspec: {{template: {{spec: {{{pod}}}}}}}\n"
    );
    host.exec_with(
        ["k3s", "kubectl", "-n", NAMESPACE, "apply", "-f", "-"],
        job.as_bytes(),
    )?
    .checked()?;
    host.sh(&format!(
        "{kubectl} wait --for=condition=Complete --timeout=120s job {OLD_JOB}"
    ))
    .map(drop)
}

/// Returns `true` if RBAC allows the controller to delete pods, and not only to evict pods.
fn may_delete_pods(host: &Host) -> Result<bool> {
    let controller = format!("--as=system:serviceaccount:{NAMESPACE}:smartup-controller");
    let outcome = host.exec([
        "k3s",
        "kubectl",
        "auth",
        "can-i",
        "delete",
        "pods",
        &controller,
    ])?;
    Ok(outcome.stdout.trim() == "yes")
}

/// Checks that the admission policy prevents an agent node from using its k3s credentials to
/// suspend another node or to request an update. Only the kubelet may set the node's own labels,
/// and only flannel's annotations are accepted from `system:k3s-controller`.
fn check_node_admission_policy(agent: &Host) -> Result<()> {
    let own = agent.name();
    let suspend = r#"{"labels":{"maintenance.virtuozzo.io/suspend":""}}"#;
    let run =
        r#"{"annotations":{"maintenance.virtuozzo.io/run-requested-at":"2026-01-01T00:00:00Z"}}"#;
    let label = r#"{"labels":{"example.com/disk":"ssd"}}"#;
    let annotation = r#"{"annotations":{"example.com/note":"1"}}"#;
    let flannel = r#"{"annotations":{"flannel.alpha.coreos.com/note":"1"}}"#;
    let unrelated = r#"{"labels":{"mine":"1"}}"#;
    for (credential, node, metadata, refused) in [
        ("k3s-controller", "h1", suspend, true),
        ("k3s-controller", "h1", run, true),
        ("k3s-controller", own, label, true),
        ("k3s-controller", "h1", annotation, true),
        ("k3s-controller", own, flannel, false),
        ("kubelet", own, run, true),
        ("k3s-controller", own, unrelated, true),
        ("kubelet", own, unrelated, false),
    ] {
        let response = agent.sh(&format!(
            r#"cd /var/lib/rancher/k3s/agent
            curl -sk -X PATCH -H 'Content-Type: application/merge-patch+json' -d '{{"metadata":{metadata}}}' \
                --cert client-{credential}.crt --key client-{credential}.key https://{}:9443/api/v1/nodes/{node}/status"#,
            common::VIP
        ))?;
        let response: Value = serde_json::from_str(&response)?;
        let message = response["message"].as_str().unwrap_or_default();
        ensure!(
            message.contains("ValidatingAdmissionPolicy 'smartup-node'") == refused
                && (response["kind"] == "Node") != refused,
            "{credential}, {node}: {response:#}"
        );
    }
    Ok(())
}

#[test]
fn enables_and_disables_operators_cleanly() -> Result<()> {
    let lab = small_cluster()?;
    let [h1, h2, workstation] = lab.hosts() else {
        bail!("the lab must have three hosts")
    };
    let control = Control::on(&lab, workstation.name(), &yaml("", &SMALL_CLUSTER))?;
    check_image_on_all_nodes(&control, &[h1, h2])?;

    let before = objects(h1)?;
    ensure!(
        before.iter().any(|o| o.starts_with("ClusterRole ")),
        "{before:?}"
    );
    let updater = Updater::on(h2)?;

    let enable = [
        "enable-updates",
        "-f",
        FILE,
        "--yes",
        "--any-time",
        "--timeout=5m",
    ];
    let report = json_report(workstation, &enable)?;
    ensure!(
        has_entry(&report["changed"], &["Job"]) && report["nodes"] == json!(["h1", "h2"]),
        "{report:#}"
    );
    ensure!(report["verdict"].is_string(), "{report:#}");
    updater.wait_until_blocked()?;
    check_node_admission_policy(h2)?;
    check_running(h1, &updater).context("running operator")?;

    let runs = updater.wait_until_blocked()?;
    check_repeated_runs(h1).context("repeated runs")?;
    check_workstation_commands(&control, h1).context("workstation commands")?;
    updater.ensure_still_blocked(runs)?;

    check_disable(&control, h1, &before).context("disable")?;
    updater.ensure_restored()?;

    check_third_party_operator(h1, &before).context("third-party operator")?;
    check_upstream_cluster(&lab, &control, h1).context("upstream cluster")?;
    check_manual_installation(h1, &updater).context("installation with kubectl")?;
    check_objects_unchanged(h1, &before)?;
    lab.down()
}

/// Runs `enable-updates` on the server of a cluster that already has the operator.
fn check_repeated_runs(h1: &Host) -> Result<()> {
    ensure!(
        !may_delete_pods(h1)?,
        "permission to delete pods was not requested"
    );

    // A second run changes nothing, and keeps the user's settings.
    smartup_ok(h1, &["updates", "suspend"])?;
    let report = json_report(h1, &["enable-updates", "--yes"])?;
    ensure!(report["changed"] == json!([]), "{report:#}");
    let is_suspended = || -> Result<bool> {
        Ok(
            updates_api::StoredSpec::in_force(&get(h1, "updatemanager default")?)
                .valid
                .suspend,
        )
    };
    ensure!(is_suspended()?);

    // An UpdateManager manifest from the user overrides the settings, and the Job of an older
    // version is deleted.
    create_old_job(h1)?;
    let manager = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1",
        "kind": "UpdateManager",
        "metadata": { "name": "default", "namespace": NAMESPACE },
        "spec": { "suspend": false, "drain": { "disableEviction": true } },
    });
    h1.write("/root/um.yaml", 0o600, manager.to_string())?;
    let report = json_report(
        h1,
        &["enable-updates", "--yes", "--update-manager=/root/um.yaml"],
    )?;
    ensure!(has_entry(&report["deleted"], &[OLD_JOB]), "{report:#}");
    ensure!(
        is_suspended()?,
        "a manifest must not end the suspension of a command"
    );
    smartup_ok(h1, &["updates", "resume"])?;
    ensure!(!is_suspended()?);
    ensure!(
        may_delete_pods(h1)?,
        "drain.disableEviction requires permission to delete pods"
    );

    let wrong = smartup(h1, &["enable-updates", "--yes", "--manifest=/root/um.yaml"])?;
    ensure!(
        wrong.code == 2 && wrong.stderr.contains("vz-maintenance-deployment-job-v"),
        "{wrong:?}"
    );
    Ok(())
}

/// Runs commands on a workstation that has only the cluster config.
fn check_workstation_commands(control: &Control<'_>, h1: &Host) -> Result<()> {
    let outcome = control.run("run", &["-o", "json", "--", "test $(hostname) = h1"])?;
    let hosts: Value = serde_json::from_str(&outcome.stdout)?;
    ensure!(
        outcome.code == 1 && hosts[0]["exit_code"] == 0 && hosts[1]["exit_code"] == 1,
        "{outcome:?}"
    );

    // API requests use a tunnel if the server is reachable only through the agent node.
    control.host.cut(h1)?;
    control.write_config(&yaml(
        "",
        &["h1, role: server, ssh: {jump: h2}", SMALL_CLUSTER[1]],
    ))?;
    let table = smartup_ok(control.host, &["updates", "status", "-f", FILE])?;
    ensure!(
        table.lines().any(|line| line.starts_with("h2 ")) && table.contains("any time"),
        "{table}"
    );

    control.host.reconnect(h1)?;
    control.write_config(&yaml("", &SMALL_CLUSTER))
}

/// Checks that `disable` removes what smartup created. A label and an object of a user are kept and
/// reported, and so is the namespace of that object.
fn check_disable(control: &Control<'_>, h1: &Host, before: &BTreeSet<String>) -> Result<()> {
    smartup_ok(control.host, &["updates", "suspend", "h2", "-f", FILE])?;
    kubectl(h1, "label node h1 maintenance.virtuozzo.io/suspend=")?;
    kubectl(h1, "create configmap mine")?;
    create_old_job(h1)?;

    let report = json_report(h1, &["disable", "--yes"])?;
    let (kept, deleted) = (&report["kept"], &report["deleted"]);
    ensure!(
        has_entry(kept, &["Namespace", NAMESPACE, "ConfigMap mine"])
            && has_entry(kept, &["maintenance.virtuozzo.io/suspend", "h1", "kubectl"])
            && has_entry(deleted, &["maintenance.virtuozzo.io/suspend", "h2"])
            && has_entry(deleted, &[OLD_JOB]),
        "{report:#}"
    );

    // An update agent that outlives its transaction would accept a kernel on trial.
    let order = deleted.to_string().to_lowercase();
    let (earlier, _) = order.split_once("daemonset").context("no DaemonSet")?;
    ensure!(!earlier.contains("nodeupdate"), "{report:#}");

    let labels = &get(h1, "node h2")?["metadata"]["labels"];
    ensure!(
        labels["maintenance.virtuozzo.io/suspend"].is_null(),
        "{labels}"
    );

    kubectl(h1, "delete configmap mine")?;
    let report = json_report(h1, &["disable", "--yes"])?;
    ensure!(
        report["deleted"][0] == format!("Namespace {NAMESPACE}"),
        "{report:#}"
    );
    check_objects_unchanged(h1, before)?;

    // A cordon that a crashed controller left is removed even without the operator.
    kubectl(h1, "label node h1 maintenance.virtuozzo.io/suspend-")?;
    h1.sh("k3s kubectl cordon h2 && k3s kubectl annotate node h2 smartup/cordoned=update")?;
    let report = json_report(h1, &["disable", "--yes"])?;
    ensure!(
        has_entry(&report["deleted"], &["cordon", "h2"]),
        "{report:#}"
    );

    let report = json_report(h1, &["disable", "--yes"])?;
    ensure!(report["deleted"] == json!([]), "{report:#}");
    Ok(())
}

/// The commands that define node groups and an upstream cluster, in the format of [`follow`].
const GROUPS_AND_UPSTREAM: &str = r#"
```yaml
# updates.yaml
apiVersion: maintenance.virtuozzo.io/v1
kind: UpdateManager
metadata: {name: default, namespace: vz-maintenance-operator}
spec:
  maxUnavailable: 2
  stageDelays: {fast: 0, slow: 0, stable: 0}
  groups:
  - {name: "1", nodeSelector: {orch_seq: "1"}}
  - {name: "4", nodeSelector: {orch_seq: "4"}, parallelWith: "1"}
  - {name: "2", nodeSelector: {orch_seq: "2"}}
```
```
$ smartup enable-updates --yes -f cluster.yaml --update-manager updates.yaml
$ smartup updates status -f cluster.yaml
…
NODE … GROUP
…
$ smartup enable-updates --yes -f cluster.yaml --update-manager updates.yaml
$ (umask 077; smartup updates share -f cluster.yaml > dev.kubeconfig)
$ smartup kubeconfig -f cluster.yaml --merge --use
$ kubectl -n vz-maintenance-operator create secret generic smartup-upstream-clusters --from-file=dev=dev.kubeconfig
$ kubectl -n vz-maintenance-operator patch updatemanagers default --type=merge \
    -p '{"spec": {"rollout": {"upstreamClusters": [{"name": "dev", "soakTime": "1m"}]}}}'
```
"#;

/// Checks node groups and `updates share` with one cluster, which is its own upstream cluster.
fn check_upstream_cluster(lab: &Lab, control: &Control<'_>, h1: &Host) -> Result<()> {
    kubectl(h1, "label node h2 orch_seq=1")?;
    control.install_kubectl()?;
    follow(lab, control.host, GROUPS_AND_UPSTREAM, &[])?;

    until("the upstream cluster is healthy", WAIT_TIMEOUT, || {
        let upstream = &get(h1, "updatemanager default")?["status"]["upstreamClusters"][0];
        ensure!(upstream["healthySince"].is_string(), "{upstream:#}");
        Ok(Some(()))
    })?;

    // The kubeconfig from `updates share` permits nothing else.
    for resource in ["nodes", "secrets", "configmaps", "updatemanagers"] {
        let command =
            format!("KUBECONFIG=/root/dev.kubeconfig k3s kubectl -n {NAMESPACE} get {resource}");
        let outcome = control.host.exec(["sh", "-c", &command])?;
        ensure!(
            outcome.stderr.contains("Forbidden"),
            "{resource}: {outcome:?}"
        );
    }

    kubectl(h1, "delete secret smartup-upstream-clusters")?;
    smartup_ok(h1, &["disable", "--yes"]).map(drop)
}

/// Installs and uninstalls the operator as sections 7.4.1 and 7.4.7 of Virtuozzo's manual describe.
fn check_manual_installation(h1: &Host, updater: &Updater<'_>) -> Result<()> {
    h1.sh(&format!(
        "smartup operator manifest > /root/operator.yaml
         k3s kubectl apply -f /root/operator.yaml
         job=$(grep vz-maintenance-deployment-job-v /root/operator.yaml | awk '{{print $2}}')
         k3s kubectl -n {NAMESPACE} wait --for=condition=Complete job $job --timeout=5m"
    ))?;
    // Without an UpdateManager, the host keeps its own updater.
    updater.ensure_restored()?;

    h1.sh("k3s kubectl apply -f /root/um.yaml")?;
    let again = h1.sh("k3s kubectl apply -f /root/operator.yaml")?;
    ensure!(
        again.lines().all(|line| line.ends_with("unchanged")),
        "{again}"
    );
    updater.wait_until_blocked()?;

    // Deleting the namespace may remove objects before kubectl deletes them.
    h1.sh("k3s kubectl delete --ignore-not-found -f /root/operator.yaml")?;
    updater.ensure_restored()
}

/// Checks that `enable-updates` fails quickly and reports the cause if the Job of a third-party
/// operator fails. Then checks that the command waits for a slow Job.
fn check_third_party_operator(h1: &Host, before: &BTreeSet<String>) -> Result<()> {
    // Use an image that every host has, with arguments that make the container fail.
    let file = h1.sh("ls /var/lib/rancher/k3s/agent/images/ | grep smartup-operator")?;
    let tag = file
        .trim()
        .trim_start_matches("smartup-operator-")
        .trim_end_matches(".tar");
    h1.run(["mkdir", "-p", "/usr/share/smart-updates"])?;
    let broken = container(
        &format!("smartup.local/operator:{tag}"),
        "args: [operator, nonsense]",
    );
    h1.write(VENDOR_MANIFEST, 0o644, vendor_manifest(&broken))?;
    let started = Instant::now();
    let failed = smartup(
        h1,
        &["enable-updates", "--yes", "--any-time", "--timeout", "20m"],
    )?;
    let causes = [
        "vz-maintenance-deployment-job-v9.9.9",
        "BackoffLimitExceeded",
        "unrecognized subcommand",
    ];
    ensure!(
        failed.code == 1 && causes.iter().all(|cause| failed.stderr.contains(cause)),
        "{failed:?}"
    );
    ensure!(
        started.elapsed() < WAIT_TIMEOUT,
        "the command must fail quickly"
    );

    // The failed Job must be replaced, because the pod template of a Job is immutable.
    let slow = container("docker.io/library/busybox:test", "args: [/bin/sleep, '8']");
    h1.write(VENDOR_MANIFEST, 0o644, vendor_manifest(&slow))?;
    let started = Instant::now();
    let mut run = h1.spawn([
        "smartup",
        "enable-updates",
        "--yes",
        "--any-time",
        "--timeout",
        "5m",
        "--events",
        "json",
    ])?;
    let manager = [
        "k3s",
        "kubectl",
        "-n",
        NAMESPACE,
        "get",
        "updatemanager",
        "default",
    ];
    until("the third-party UpdateManager exists", WAIT_TIMEOUT, || {
        Ok(h1.exec(manager)?.ok().then_some(()))
    })?;
    ensure!(
        started.elapsed().as_secs() >= 8,
        "the UpdateManager was created after {:?}, before the Job completed",
        started.elapsed()
    );
    // Write the status as the third-party operator would.
    let status = r#"{"status":{"nodes":[{"id":"h1"},{"id":"h2"}]}}"#;
    h1.run([
        "k3s",
        "kubectl",
        "-n",
        NAMESPACE,
        "patch",
        "updatemanager",
        "default",
        "--type=merge",
        "-p",
        status,
    ])?;
    let events = remaining_events(&mut run)?;
    let end = events.last().context("the command printed no events")?;
    ensure!(
        run.wait()? == 0
            && end["result"]["job"] == "vz-maintenance-deployment-job-v9.9.9"
            && end["result"]["nodes"].as_array().map(Vec::len) == Some(2),
        "{events:#?}"
    );
    let refused = smartup(h1, &["updates", "status"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("kubectl"),
        "{refused:?}"
    );
    smartup_ok(h1, &["disable", "--yes"])?;
    h1.run(["rm", "-r", "/usr/share/smart-updates"])?;
    check_objects_unchanged(h1, before)
}
