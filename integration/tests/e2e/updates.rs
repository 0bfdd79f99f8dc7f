//! Tests enabling and disabling smart updates in a cluster that `smartup apply` created, with
//! smartup's operator and with a third-party operator.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, until};
use serde_json::{Value, json};

use crate::cluster_dns::wait_for_scaled_dns;
use crate::common;
use crate::common::{
    CLUSTER, Control, FILE, Updater, WAIT_TIMEOUT, cluster, follow, remaining_events, smartup,
    smartup_ok, vip_holders, wait_for_api, yaml,
};

const NAMESPACE: &str = "vz-maintenance-operator";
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

    // The servers create this ConfigMap when a node first stops responding.
    let is_stable = |line: &&str| !line.contains("smartup-silent-nodes");
    Ok(listed.lines().filter(is_stable).map(words).collect())
}

fn get(host: &Host, resource: &str) -> Result<Value> {
    Ok(serde_json::from_str(
        &host.run(
            [
                &["k3s", "kubectl", "-n", NAMESPACE, "get", "-o", "json"],
                &resource.split(' ').collect::<Vec<_>>()[..],
            ]
            .concat(),
        )?,
    )?)
}

/// Runs a command that must succeed, and returns its JSON report.
fn json_report(host: &Host, args: &[&str]) -> Result<Value> {
    let stdout = smartup_ok(host, &[args, &["-o", "json"]].concat())?;
    serde_json::from_str(&stdout).with_context(|| format!("invalid report: {stdout}"))
}

/// Returns true if at least one string in the JSON `array` contains all the `terms`.
fn has_entry(array: &Value, terms: &[&str]) -> bool {
    let entries = array.as_array().into_iter().flatten();
    entries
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
/// suspend another node or to request an update. Unrelated labels, such as those that k3s sets,
/// must be accepted.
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
        ("k3s-controller", own, unrelated, false),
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
    let lab = cluster()?;
    let [h1, h2, h3, h4] =
        ["h1", "h2", "h3", "h4"].map(|h| lab.host(h).expect("there are five hosts"));
    let control = Control::on(&lab, "h5", &yaml("", &CLUSTER))?;
    h1.run(["k3s", "kubectl", "label", "node", "h4", "mine=1"])?;
    // Scaling the cluster DNS creates a ReplicaSet and a PDB.
    wait_for_scaled_dns(h1)?;
    let before = objects(h1)?;
    ensure!(
        before.len() > 50 && before.iter().any(|o| o.starts_with("ClusterRole ")),
        "{before:?}"
    );
    let updaters = [h1, h4]
        .map(Updater::on)
        .into_iter()
        .collect::<Result<Vec<_>>>()?;

    // Enable smartup's operator from a workstation outside the cluster.
    let enable = [
        "enable-updates",
        "-f",
        FILE,
        "--yes",
        "--any-time",
        "--timeout",
        "5m",
    ];
    let report = json_report(control.host, &enable)?;
    ensure!(
        has_entry(&report["changed"], &["Job"])
            && report["nodes"].as_array().map(Vec::len) == Some(4),
        "{report:#}"
    );
    let nodes = get(h2, "updatemanager default")?["status"]["nodes"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    ensure!(
        nodes
            .iter()
            .map(|n| n["id"].as_str())
            .eq(["h1", "h2", "h3", "h4"].map(Some)),
        "{nodes:?}"
    );
    let held = updaters
        .iter()
        .map(Updater::wait_until_blocked)
        .collect::<Result<Vec<_>>>()?;

    check_node_admission_policy(h4)?;
    ensure!(
        !may_delete_pods(h1)?,
        "permission to delete pods was not requested"
    );

    // A second run, even on another server, changes nothing and keeps the user's settings.
    h2.run([
        "k3s",
        "kubectl",
        "-n",
        NAMESPACE,
        "patch",
        "updatemanager",
        "default",
        "--type=merge",
        "-p",
        r#"{"spec":{"suspend":true}}"#,
    ])?;
    let report = json_report(h2, &["enable-updates", "--yes"])?;
    ensure!(report["changed"] == json!([]), "{report:#}");
    ensure!(get(h2, "updatemanager default")?["spec"]["suspend"] == true);

    // An UpdateManager manifest from the user overrides the settings, and the Job of an older
    // version is deleted. An invalid operator manifest is refused before any change.
    create_old_job(h2)?;
    h2.write("/root/um.yaml", 0o600, "apiVersion: maintenance.virtuozzo.io/v1\nkind: UpdateManager\nmetadata: {name: default, namespace: vz-maintenance-operator}\nspec: {suspend: false, drain: {disableEviction: true}}\n")?;
    let report = json_report(
        h2,
        &[
            "enable-updates",
            "--yes",
            "--update-manager",
            "/root/um.yaml",
        ],
    )?;
    ensure!(has_entry(&report["deleted"], &[OLD_JOB]), "{report:#}");
    ensure!(get(h2, "updatemanager default")?["spec"]["suspend"] == false);
    ensure!(
        may_delete_pods(h2)?,
        "drain.disableEviction requires permission to delete pods"
    );
    let wrong = smartup(
        h2,
        &["enable-updates", "--yes", "--manifest", "/root/um.yaml"],
    )?;
    ensure!(
        wrong.code == 2 && wrong.stderr.contains("vz-maintenance-deployment-job-v"),
        "{wrong:?}"
    );

    // Show and manage updates from a workstation that has only the cluster config.
    let run_updates = |args: &[&str]| {
        smartup(control.host, &[&["updates"], args, &["-f", FILE]].concat())?.checked()
    };
    let table = run_updates(&["status"])?;
    ensure!(
        ["h1 ", "h2 ", "h3 ", "h4 "]
            .iter()
            .all(|h| table.lines().any(|l| l.starts_with(h))),
        "{table}"
    );
    ensure!(table.contains("any time"), "{table}");
    run_updates(&["suspend", "h4"])?;
    let labels = get(h1, "node h4")?["metadata"]["labels"].clone();
    ensure!(labels["maintenance.virtuozzo.io/suspend"] == "", "{labels}");
    run_updates(&["set-stage", "h4", "fast"])?;

    // `disable` removes the labels that smartup set. Labels that a user set are kept and reported.
    h2.run([
        "k3s",
        "kubectl",
        "label",
        "node",
        "h3",
        "maintenance.virtuozzo.io/suspend=",
    ])?;
    // The namespace is also kept while it contains an object that a user created.
    h2.run([
        "k3s",
        "kubectl",
        "-n",
        NAMESPACE,
        "create",
        "configmap",
        "mine",
    ])?;
    create_old_job(h2)?;
    for (updater, count) in updaters.iter().zip(held) {
        updater.ensure_still_blocked(count)?;
    }
    let report = json_report(h3, &["disable", "--yes"])?;
    let (kept, deleted) = (&report["kept"], &report["deleted"]);
    ensure!(
        has_entry(kept, &["Namespace", NAMESPACE, "ConfigMap mine"])
            && has_entry(kept, &["maintenance.virtuozzo.io/suspend", "h3", "kubectl"])
            && has_entry(deleted, &["auto-updates-policy", "h4"])
            && has_entry(deleted, &[OLD_JOB]),
        "{report:#}"
    );
    let labels = get(h1, "node h4")?["metadata"]["labels"].clone();
    ensure!(
        labels["mine"] == "1" && labels["maintenance.virtuozzo.io/auto-updates-policy"].is_null(),
        "{labels}"
    );
    updaters.iter().try_for_each(Updater::ensure_restored)?;
    h2.run([
        "k3s",
        "kubectl",
        "-n",
        NAMESPACE,
        "delete",
        "configmap",
        "mine",
    ])?;
    let report = json_report(h1, &["disable", "--yes"])?;
    ensure!(
        report["deleted"][0] == format!("Namespace {NAMESPACE}"),
        "{report:#}"
    );
    check_objects_unchanged(h1, &before)?;
    let report = json_report(h1, &["disable", "--yes"])?;
    ensure!(report["deleted"] == json!([]), "{report:#}");

    check_third_party_operator(h1, &before)?;

    enable_during_power_cut(&lab, &control, &[h1, h2, h3])?;
    let held = updaters
        .iter()
        .map(Updater::wait_until_blocked)
        .collect::<Result<Vec<_>>>()?;
    // Uninstall the operator as section 7.4.7 of Virtuozzo's manual describes.
    h2.run(["mkdir", "-p", "/usr/share/smart-updates"])?;
    h2.sh(&format!(
        "smartup operator manifest --admission-policy > {VENDOR_MANIFEST}"
    ))?;
    for (updater, count) in updaters.iter().zip(held) {
        updater.ensure_still_blocked(count)?;
    }
    // Deleting the namespace may remove objects before kubectl deletes them.
    h2.run([
        "k3s",
        "kubectl",
        "delete",
        "--ignore-not-found",
        "-f",
        VENDOR_MANIFEST,
    ])?;
    h2.run(["rm", "-r", "/usr/share/smart-updates"])?;
    updaters.iter().try_for_each(Updater::ensure_restored)?;
    check_objects_unchanged(h1, &before)?;

    // The command also succeeds if the operator is already uninstalled.
    control.run("updates", &["disable", "--yes"])?.checked()?;
    lab.down()
}

/// Cuts the power of the server that runs `enable-updates` and holds the VIP, and checks that the
/// next server continues. The command uses another build of smartup, whose image is on no host yet.
fn enable_during_power_cut(lab: &Lab, control: &Control<'_>, servers: &[&Host]) -> Result<()> {
    crate::common::release::copy_as_other_build(control.host, "/root/newer")?;
    let holder = vip_holders(servers)?
        .pop()
        .context("no server holds the VIP")?;
    let mut listed = CLUSTER;
    listed.sort_by_key(|l| !l.starts_with(&holder));
    control.write_config(&yaml("", &listed))?;
    let (holder, other) = (
        lab.host(&holder)?,
        servers
            .iter()
            .find(|s| s.name() != holder)
            .context("there is no other server")?,
    );
    let images =
        |host: &Host| host.sh("ls /var/lib/rancher/k3s/agent/images/ | grep smartup-operator");
    let before = images(other)?;
    let mut run = control.host.spawn([
        "/root/newer",
        "enable-updates",
        "--yes",
        "--any-time",
        "-f",
        FILE,
        "--timeout",
        "5m",
        "--events",
        "json",
    ])?;
    follow(&mut run, |e| {
        e["event"] == "waiting" && e["step"] == "operator"
    })?;
    holder.power_cut()?;
    wait_for_api(lab)?;
    holder.power_on()?;
    let events = remaining_events(&mut run)?;
    let end = events.last().context("the command printed no events")?;
    ensure!(
        run.wait()? == 0
            && end["event"] == "done"
            && end["result"]["nodes"].as_array().map(Vec::len) == Some(4),
        "{events:#?}"
    );
    let reports_failover = |event: &Value| {
        let message = event["message"].as_str().unwrap_or_default();
        event["event"] == "warning"
            && message.contains(holder.name())
            && message.contains("next server")
    };
    ensure!(events.iter().any(reports_failover), "{events:#?}");
    let now = images(other)?;
    ensure!(now != before && now.lines().count() == 1, "{before} {now}");
    let daemon_set = other.sh(&format!(
        "k3s kubectl -n {NAMESPACE} get daemonset smartup-agent -o yaml"
    ))?;
    ensure!(
        daemon_set.contains(
            now.trim()
                .trim_start_matches("smartup-operator-")
                .trim_end_matches(".tar")
        ),
        "{now}: {daemon_set}"
    );
    Ok(())
}

/// Checks that `enable-updates` fails quickly and reports the cause if the Job of a third-party
/// operator fails, cannot pull its image, or cannot be scheduled. Then checks that the command
/// waits for a slow Job.
fn check_third_party_operator(h1: &Host, before: &BTreeSet<String>) -> Result<()> {
    // Use an image that every host has, with arguments that make the container fail.
    let file = h1.sh("ls /var/lib/rancher/k3s/agent/images/ | grep smartup-operator")?;
    let tag = file
        .trim()
        .trim_start_matches("smartup-operator-")
        .trim_end_matches(".tar");
    h1.run(["mkdir", "-p", "/usr/share/smart-updates"])?;
    let fails = |pod: &str, messages: &[&str]| -> Result<()> {
        h1.write(VENDOR_MANIFEST, 0o644, vendor_manifest(pod))?;
        let started = Instant::now();
        let failed = smartup(
            h1,
            &["enable-updates", "--yes", "--any-time", "--timeout", "20m"],
        )?;
        ensure!(
            failed.code == 1 && messages.iter().all(|w| failed.stderr.contains(w)),
            "{failed:?}"
        );
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "the command must fail quickly, but took {:?}",
            started.elapsed()
        );
        Ok(())
    };
    let broken = container(
        &format!("smartup.local/operator:{tag}"),
        "args: [operator, nonsense]",
    );
    fails(
        &broken,
        &[
            "vz-maintenance-deployment-job-v9.9.9",
            "BackoffLimitExceeded",
            "unrecognized subcommand",
        ],
    )?;
    // The failed Job must be replaced, because the pod template of a Job is immutable.
    fails(
        &container("127.0.0.1:1/nobody/has:it", "args: []"),
        &["127.0.0.1:1/nobody/has:it", "ErrImagePull"],
    )?;
    let busybox = |fields: &str| container("docker.io/library/busybox:test", fields);
    let unschedulable = format!(
        "nodeSelector: {{nowhere: there}}, {}",
        busybox("args: [/bin/true]")
    );
    fails(
        &unschedulable,
        &[
            "vz-maintenance-deployment-job-v9.9.9-",
            "0/4 nodes are available",
        ],
    )?;

    h1.write(
        VENDOR_MANIFEST,
        0o644,
        vendor_manifest(&busybox("args: [/bin/sleep, '8']")),
    )?;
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
    let status = r#"{"status":{"nodes":[{"id":"h1"},{"id":"h2"},{"id":"h3"},{"id":"h4"}]}}"#;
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
            && end["result"]["nodes"].as_array().map(Vec::len) == Some(4),
        "{events:#?}"
    );
    smartup_ok(h1, &["disable", "--yes"])?;
    h1.run(["rm", "-r", "/usr/share/smart-updates"])?;
    check_objects_unchanged(h1, before)
}
