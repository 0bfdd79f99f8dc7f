//! Upgrades k3s, restores a snapshot and disables smart updates.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, until};
use serde_json::Value;

use crate::Nodes;
use crate::common::updating::{Admin, NAMESPACE, name, text};
use crate::common::{CLUSTER, FILE, WAIT_TIMEOUT, outcomes, smartup_ok, wait_for_api, yaml};
use crate::declared_updates::{UPDATES, hosts_with_planned_step};
use crate::rolling_update::wait_for_application;

/// The path of the newer k3s binary on the workstation.
const NEWER_K3S: &str = "/root/k3s";

fn k3s_version(host: &Host, binary: &str) -> Result<String> {
    let output = host.run([binary, "--version"])?;
    let version = output.split_whitespace().nth(2);
    Ok(version.context("k3s printed no version")?.to_owned())
}

/// Upgrades k3s on all nodes by changing cluster.yaml and running `apply`. For the lab's k3s
/// stand-in, the newer release is the same binary with the revision `k3s2`.
pub fn upgrade(admin: &Admin<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let workstation = admin.control.host;
    let old = k3s_version(workstation, "k3s")?;
    if let Some(binary) = integration::k3s_upgrade_target()? {
        workstation.write(NEWER_K3S, 0o755, std::fs::read(binary)?)?;
    } else {
        let release = old.replace("+k3s1", "+k3s2");
        workstation.sh(&format!(
            "cp /usr/local/bin/k3s {NEWER_K3S}; printf '\\nlab-k3s-release={release}\\n' >> {NEWER_K3S}"
        ))?;
    }
    let new = k3s_version(workstation, NEWER_K3S)?;
    ensure!(new != old, "both binaries are k3s {old}");

    let control = &admin.control;
    let keys = format!("k3s: {{path: {NEWER_K3S}}}\n{UPDATES}");
    control.write_config(&yaml(&keys, &CLUSTER))?;
    ensure!(hosts_with_planned_step(control, "k3s upgrade")? == 4);
    let spec = admin.get("updatemanager default")?["spec"].clone();
    let results = outcomes(&control.apply(&["-o", "json"])?.checked()?)?;
    ensure!(
        results.len() == 4 && results.values().all(|outcome| outcome == "changed"),
        "{results:?}"
    );
    ensure!(
        admin.get("updatemanager default")?["spec"] == spec,
        "apply must keep the fields that the config does not set"
    );
    control
        .run("upgrade", &["--dry-run", "--exit-code"])?
        .checked()?;
    for node in admin.items("nodes")? {
        let version = text(&node["status"]["nodeInfo"]["kubeletVersion"]);
        ensure!(version == new, "{} runs {version}, not {new}", name(&node));
    }
    for host in nodes.all() {
        ensure!(k3s_version(host, "k3s")? == new, "{}", host.name());
    }
    nodes.wait_until_healthy()
}

/// Checks that restoring an etcd snapshot brings back a `ConfigMap` that was deleted after the
/// snapshot, and removes a `ConfigMap` that was created after the snapshot. The restore must also stop
/// updates.
pub fn snapshot_and_restore(lab: &Lab, admin: &Admin<'_>, nodes: &Nodes<'_>) -> Result<()> {
    let snapshot = |args: &[&str]| {
        smartup_ok(
            admin.control.host,
            &[&["snapshot"], args, &["-f", FILE]].concat(),
        )
    };
    admin.kubectl("-n default create configmap saved")?;
    let saved: Value = serde_json::from_str(&snapshot(&["save", "-o", "json"])?)?;
    admin.kubectl("-n default delete configmap saved")?;
    admin.kubectl("-n default create configmap later")?;

    snapshot(&["restore", "--yes", text(&saved[0]["name"])])?;
    wait_for_api(lab)?;
    nodes.wait_until_healthy()?;
    let maps = admin.items("-n default configmaps")?;
    let names: Vec<_> = maps.iter().map(name).collect();
    ensure!(
        names.contains(&"saved") && !names.contains(&"later"),
        "{names:?}"
    );
    let manager = admin.get(&format!("-n {NAMESPACE} updatemanager default"))?;
    let settings = updates_api::StoredSpec::in_force(&manager).valid;
    ensure!(settings.suspend && settings.suspension.abort, "{manager}");

    wait_for_application(lab)?;
    admin.control.ensure_converged()
}

/// An aggregated API whose Service does not exist.
const UNAVAILABLE_API: &str = "apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.unavailable.example.com}
spec:
  group: unavailable.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 100
  service: {namespace: default, name: missing}
";

/// Checks that `disable` removes the operator and leaves the application running. While an API is
/// unavailable, `disable` must keep the namespace, which Kubernetes could not finish deleting.
pub fn disable(admin: &Admin<'_>) -> Result<()> {
    let file = "/root/unavailable-api.yaml";
    admin.control.host.write(file, 0o600, UNAVAILABLE_API)?;
    admin.kubectl(&format!("create -f {file}"))?;
    let report = admin.control.run("disable", &["--yes"])?.checked()?;
    let is_reason = |line: &str| {
        line.starts_with("kept: Namespace") && line.contains("unavailable.example.com/v1")
    };
    ensure!(report.lines().any(is_reason), "{report}");
    let phase = admin.kubectl(&format!(
        "get namespace {NAMESPACE} -o jsonpath='{{.status.phase}}'"
    ))?;
    ensure!(phase.trim() == "Active", "{phase}");
    let crds = admin.kubectl("get customresourcedefinitions -o name")?;
    ensure!(!crds.contains("maintenance.virtuozzo.io"), "{crds}");

    // The metrics API of a real k3s is also unavailable, because the lab has no registry.
    admin.kubectl(
        "delete apiservice --ignore-not-found v1.unavailable.example.com v1beta1.metrics.k8s.io",
    )?;
    let report = admin.control.run("disable", &["--yes"])?.checked()?;
    let namespaces = admin.kubectl("get namespaces -o name")?;
    for namespace in [NAMESPACE, updates_api::names::PROBE_NAMESPACE] {
        ensure!(!namespaces.contains(namespace), "{report}");
    }
    until("the application has three ready pods", WAIT_TIMEOUT, || {
        let deployment = admin.get("-n default deployment web")?;
        Ok((deployment["status"]["readyReplicas"] == 3).then_some(()))
    })
}
