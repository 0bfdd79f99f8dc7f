//! Builds the release artifacts from the binary under test, installs them, uses them, and checks
//! that they uninstall cleanly.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use integration::page::follow;
use integration::{Host, Lab, LabSpec, Variant, until};
use serde_json::{Value, json};

use crate::common::release::{pack, root};
use crate::common::{Before, Control, Updater, WAIT_TIMEOUT, init, smartup, smartup_ok, yaml};

const INSTALL: &str = include_str!("../../../docs/getting-started/installation.md");
const OPERATOR_PAGE: &str = include_str!("../../../docs/concepts/operator.md");
const MANIFESTS: &str = "/usr/share/smart-updates";
const OPERATOR: &str = "vz-maintenance-operator";

/// Copies the release files in `directory` to `host`. Returns the state of the host before the
/// installation.
fn copy_release(host: &Host, directory: &Path) -> Result<Before> {
    for file in fs::read_dir(directory)? {
        let file = file?;
        let to = format!("/root/{}", file.file_name().to_string_lossy());
        host.write(&to, 0o644, fs::read(file.path())?)?;
    }
    // The target distributions already have these directories, with files from other packages.
    host.sh(
        "for directory in doc fish/vendor_completions.d licenses man/man1 zsh/site-functions; do
             install -D /dev/null /usr/share/$directory/other
         done",
    )?;
    // The comparison excludes the databases, logs and caches of the package managers.
    let records = [
        "/var/lib/dpkg",
        "/var/lib/rpm",
        "/var/lib/pacman",
        "/var/log",
        "/var/cache",
        // This directory contains the downloaded files.
        "/root",
    ];
    Ok(Before::of(host)?.excluding(&records))
}

/// Runs the `install` command, checks the contents of the package, and runs the `remove` command.
fn check_package(lab: &Lab, host: &Host, install: &str, remove: &str) -> Result<()> {
    host.sh(&format!("cd /root && {install}"))?;
    let version = env!("CARGO_PKG_VERSION");
    ensure!(smartup_ok(host, &["-V"])?.trim() == format!("smartup {version}"));
    ensure!(
        host.run(["kubectl-smartup", "--version"])?
            .contains(version)
    );
    host.run([
        "systemd-analyze",
        "--man=no",
        "verify",
        "smartup-apply@root.service",
    ])?;
    let completed = ". /usr/share/bash-completion/completions/smartup && complete -p smartup";
    host.run(["bash", "-c", completed])?;
    let packaged = documents(&host.read(&format!("{MANIFESTS}/maintenance-operator.yaml"))?)?;
    ensure!(packaged == documents(&smartup_ok(host, &["operator", "manifest"])?)?);
    if install.starts_with("dpkg") {
        check_apply_unit(lab, host)?;
    }
    host.sh(&format!("{remove} </dev/null"))?;
    ensure!(!host.exec(["which", "smartup"])?.ok());
    Ok(())
}

/// Creates a cluster with the packaged `smartup-apply@` unit, and then resets the host.
fn check_apply_unit(lab: &Lab, host: &Host) -> Result<()> {
    Control::on(lab, host.name(), &yaml("", &["h1, role: server"]))?;
    host.sh("install -D /root/cluster.yaml /root/cluster/cluster.yaml")?;
    host.run(["systemctl", "start", "smartup-apply@root"])?;
    until("the cluster config is applied", WAIT_TIMEOUT, || {
        let status = smartup(host, &["status"])?;
        let applied = |line: &str| line.starts_with("CONFIG") && line.contains(" applied");
        Ok(status.stdout.lines().any(applied).then_some(()))
    })?;
    host.run(["systemctl", "stop", "smartup-apply@root"])?;
    check_update_manager(host)?;
    smartup_ok(host, &["reset", "--yes", "--local"]).map(drop)
}

/// Checks that the packaged CRD accepts the packaged `UpdateManager` without a warning.
fn check_update_manager(host: &Host) -> Result<()> {
    // The packaged UpdateManager must not count as a decision to update at any time.
    let unscheduled = smartup(host, &["enable-updates", "--dry-run", "--local"])?;
    ensure!(
        unscheduled.stderr.contains("every night"),
        "{unscheduled:?}"
    );
    let mut items = documents(&host.read(&format!("{MANIFESTS}/maintenance-operator.yaml"))?)?;
    items.retain(|item| item["kind"] == "Namespace" || item["kind"] == "CustomResourceDefinition");
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    host.write("/root/definitions.json", 0o600, list.to_string())?;
    host.sh(&format!(
        "k3s kubectl apply -f /root/definitions.json &&
         k3s kubectl wait --for=condition=Established crd/updatemanagers.maintenance.virtuozzo.io &&
         k3s kubectl apply --dry-run=server --warnings-as-errors -f {MANIFESTS}/update-manager.yaml"
    ))
    .map(drop)
}

#[test]
fn packages_install_and_uninstall_cleanly() -> Result<()> {
    let directory = tempfile::tempdir()?;
    pack("pack", &["x86_64"], directory.path())?;
    let lab = Lab::up(
        &LabSpec::hosts(1)
            .and(1, Variant::Debian12)
            .without_smartup(),
    )?;
    let version = env!("CARGO_PKG_VERSION");
    for (host, install, remove) in [
        (
            "h1",
            format!("dpkg --install smartup_{version}-1_amd64.deb"),
            "dpkg --purge smartup",
        ),
        (
            "h2",
            format!("rpm --upgrade --nosignature smartup-{version}-1.x86_64.rpm"),
            "rpm --erase smartup",
        ),
        (
            "h2",
            format!("pacman --upgrade --noconfirm smartup-{version}-1-x86_64.pkg.tar.zst"),
            "pacman --remove --noconfirm smartup",
        ),
    ] {
        let host = lab.host(host)?;
        let before = copy_release(host, directory.path())?;
        check_package(&lab, host, &install, remove)?;
        before.unchanged(host).context(install)?;
    }
    let h1 = lab.host("h1")?;
    h1.sh(&format!(
        "cd /root && tar --extract --file smartup-{version}-x86_64.tar.gz &&
         install -m 755 smartup-{version}-x86_64/smartup /usr/bin/smartup"
    ))?;
    smartup_ok(h1, &["--version"]).map(drop)
}

/// Parses a manifest into a sorted list of YAML documents, without the annotations that only Helm
/// and Argo CD need.
fn documents(text: &str) -> Result<Vec<Value>> {
    let mut all: Vec<Value> = serde_saphyr::from_multiple(text)?;
    all.retain(|document| !document.is_null());
    for document in &mut all {
        let annotations = document
            .pointer("/metadata/annotations")
            .and_then(Value::as_object);
        let is_for_helm =
            annotations.is_some_and(|all| all.contains_key("helm.sh/resource-policy"));
        if is_for_helm && let Some(metadata) = document["metadata"].as_object_mut() {
            metadata.remove("annotations");
        }
    }
    all.sort_by_key(|d| {
        format!(
            "{} {} {}",
            d["kind"], d["metadata"]["namespace"], d["metadata"]["name"]
        )
    });
    Ok(all)
}

/// Checks that custom Helm values for the operator chart, such as the image, the resources and the
/// tolerations, appear in the rendered objects.
fn values_are_rendered(host: &Host) -> Result<()> {
    let pod_values = |cpu: &str| json!({ "resources": { "limits": { "cpu": cpu } }, "tolerations": [{ "key": cpu }] });
    let mut values = json!({
        "image": { "repository": "example.com/operator", "tag": "1.0", "pullPolicy": "Always" },
        "imagePullSecrets": [{ "name": "registry" }],
        "controller": pod_values("1"),
        "agent": pod_values("2"),
        "podMonitor": { "enabled": true, "labels": { "release": "monitoring" }, "interval": "1m" },
    });
    let proxy = json!({ "name": "HTTPS_PROXY", "value": "http://proxy:3128" });
    values["controller"]["env"] = json!([proxy]);
    host.write("/root/custom.json", 0o600, values.to_string())?;
    let all = documents(
        &host
            .sh("helm template x /root/operator.tgz --kube-version 1.30.0 -f /root/custom.json")?,
    )?;
    let find = |kind: &str| {
        all.iter()
            .find(|document| document["kind"] == kind)
            .with_context(|| format!("the chart has no {kind}"))
    };
    for (kind, key) in [("Deployment", "controller"), ("DaemonSet", "agent")] {
        let pod = &find(kind)?["spec"]["template"]["spec"];
        let (container, expected) = (&pod["containers"][0], &values[key]);
        let mut tolerations = vec![expected["tolerations"][0].clone()];
        if kind == "Deployment" {
            ensure!(container["env"][3] == proxy, "{container:#}");
            let cordon = json!({ "key": "node.kubernetes.io/unschedulable", "operator": "Exists", "effect": "NoSchedule" });
            let pending = json!({ "key": "maintenance.virtuozzo.io/update-pending", "operator": "Exists", "effect": "PreferNoSchedule" });
            tolerations = [vec![cordon, pending], tolerations].concat();
        }
        ensure!(
            pod["imagePullSecrets"] == values["imagePullSecrets"]
                && pod["tolerations"] == json!(tolerations)
                && container["resources"]["limits"]["cpu"]
                    == expected["resources"]["limits"]["cpu"]
                && container["image"] == "example.com/operator:1.0"
                && container["imagePullPolicy"] == "Always",
            "{kind}: {pod:#}"
        );
    }
    let monitor = find("PodMonitor")?;
    ensure!(
        monitor["metadata"]["labels"]["release"] == "monitoring"
            && monitor["spec"]["podMetricsEndpoints"][0]["interval"] == "1m",
        "{monitor:#}"
    );
    Ok(())
}

#[test]
fn chart_installs_and_uninstalls_the_operator() -> Result<()> {
    let directory = tempfile::tempdir()?;
    pack("pack-operator", &[], directory.path())?;
    let version = env!("CARGO_PKG_VERSION");
    let lab = Lab::up(&LabSpec::hosts(1).with_fastest_kubernetes())?;
    let h1 = lab.host("h1")?;
    let helm = fs::read(root().join("target/tools/bin/helm"))?;
    h1.write("/usr/local/bin/helm", 0o755, helm)?;
    for kind in ["tgz", "yaml"] {
        let name = format!("smartup-operator-{version}.{kind}");
        let file = fs::read(directory.path().join(&name))?;
        h1.write(&format!("/root/operator.{kind}"), 0o644, file)?;
    }
    init(h1)?;
    let helm = |arguments: &str| {
        h1.sh(&format!(
            "KUBECONFIG=/etc/rancher/k3s/k3s.yaml helm {arguments}"
        ))
    };

    let rendered = helm("template x /root/operator.tgz --include-crds --kube-version 1.30.0")?;
    let mut expected = documents(&h1.read("/root/operator.yaml")?)?;
    expected.retain(|d| d["kind"] != "Job" && d["metadata"]["name"] != "smartup-deployment");
    ensure!(
        documents(&rendered)? == expected,
        "the chart and the manifest are the same, except for the deployment Job"
    );
    let typo = helm("template x /root/operator.tgz --kube-version 1.30.0 --set jobhooks=true");
    ensure!(typo.is_err(), "an unknown value must be rejected");
    values_are_rendered(h1)?;

    // The page installs the chart with an UpdateManager. The namespace can exist, for Secrets.
    h1.sh(&format!("k3s kubectl create namespace {OPERATOR}"))?;
    let updater = Updater::on(h1)?;
    let names = [
        (" --image registry.example.com/operator:0.1.0", ""),
        ("$ helm", "$ KUBECONFIG=/etc/rancher/k3s/k3s.yaml helm"),
    ];
    follow(&lab, h1, OPERATOR_PAGE, &names)?;
    until("the node has a status", WAIT_TIMEOUT, || {
        let status = smartup_ok(h1, &["updates", "status", "-o", "json"])?;
        let status: Value = serde_json::from_str(&status)?;
        Ok(status["status"]["nodes"]
            .as_array()
            .is_some_and(|n| n.len() == 1)
            .then_some(()))
    })?;

    updater.wait_until_blocked()?;

    let kubectl = |arguments: &str| h1.sh(&format!("k3s kubectl -n {OPERATOR} {arguments}"));
    let settings = || kubectl("get updatemanager default -o jsonpath='{.metadata.uid} {.spec}'");
    let before = settings()?;
    helm("uninstall smartup-operator --wait")?;
    until("the operator's pods are deleted", WAIT_TIMEOUT, || {
        Ok(kubectl("get pods -o name")?.is_empty().then_some(()))
    })?;
    ensure!(settings()? == before, "the settings must be kept");
    updater.ensure_restored()?;

    // A new installation adopts the objects that were kept. The release notes show an
    // UpdateManager.
    helm("install smartup-operator /root/operator.tgz")?;
    ensure!(settings()? == before, "the settings must be kept");
    let notes = helm("get notes smartup-operator")?;
    let (_, manager) = notes
        .split_once("<<EOF")
        .context("the notes do not explain how to get started")?;
    let (manager, _) = manager.split_once("EOF").context("no final EOF")?;
    h1.write("/root/manager.yaml", 0o600, manager)?;
    h1.sh(
        "sed -i 's/^  //; s/NODE/h1/' /root/manager.yaml; k3s kubectl apply -f /root/manager.yaml",
    )?;

    let pilot = helm(
        "upgrade smartup-operator /root/operator.tgz --dry-run=server --set updateManager.create=true \
         --set 'updateManager.spec.pilotNodes[0]=h1'",
    )?;
    ensure!(pilot.contains("Pilot nodes: h1"), "{pilot}");
    ensure!(pilot.contains(r#""0 1 * * *" (UTC) for 4h"#), "{pilot}");

    a_kubeconfig_is_sufficient(h1, &updater)
}

/// Replaces, inspects and uninstalls the operator through the Kubernetes API.
fn a_kubeconfig_is_sufficient(host: &Host, updater: &Updater<'_>) -> Result<()> {
    host.sh("cp /etc/rancher/k3s/k3s.yaml /root/admin.yaml")?;
    let run =
        |arguments: &str| host.sh(&format!("KUBECONFIG=/root/admin.yaml smartup {arguments}"));

    run("enable-updates --yes")?;
    updater.wait_until_blocked()?;

    let failed = run("enable-updates --yes --image localhost:1/missing:1");
    let workloads = host.sh(&format!(
        "k3s kubectl -n {OPERATOR} get daemonsets,deployments -o wide"
    ))?;
    ensure!(
        failed.is_err() && !workloads.contains("missing"),
        "an image that cannot be pulled must not replace the operator: {workloads}"
    );

    let status = run("status")?;
    ensure!(
        status.contains("h1") && !status.contains("THIS HOST"),
        "{status}"
    );
    let findings = run("doctor --checks nodes,disk -o json")?;
    ensure!(
        findings.contains("requires access to the hosts"),
        "{findings}"
    );

    run("disable --yes")?;
    updater.ensure_restored()
}

#[test]
fn the_page_names_the_files_of_this_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert!(INSTALL.contains(&format!("smartup_{version}-1_amd64.deb")));
    let changes = include_str!("../../../CHANGELOG.md");
    assert!(
        changes.contains(&format!("\n## {version},")),
        "CHANGELOG.md"
    );
}
