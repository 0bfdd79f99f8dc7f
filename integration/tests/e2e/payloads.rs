//! Tests the `env`, `files` and `manifests` settings of the cluster config.

use anyhow::{Result, ensure};
use integration::{Host, until};

use crate::common::{Control, SMALL_CLUSTER, VIP, WAIT_TIMEOUT, outcomes, small_cluster, yaml};

const ENV_FILE: &str = "/etc/k3s/smartup.env";
const POLICY: &str = "/etc/example/policy.yaml";
const ORIGINAL: &str = "/etc/example.conf";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";
const SECRET: &str = "hunter2";

const ENV_AND_FILES: &str = "env:
  HTTP_PROXY: http://proxy.invalid:3128
  NO_PROXY: .example.org
  K3S_EXAMPLE: delivered
  INNOCENT_NAME: {file: secret}
files:
  - {source: policy.yaml, path: /etc/example/policy.yaml, owner: 'daemon:54321', mode: '0640'}
  - {source: secret, path: /etc/example.conf, secret: true}
";

fn config_map(name: &str) -> String {
    format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: default}}\n\
         data: {{color: value-of-{name}}}\n"
    )
}

fn has_object(server: &Host, object: &str) -> Result<bool> {
    let found = server.sh(&format!(
        "k3s kubectl get {object} --ignore-not-found -o name"
    ))?;
    Ok(!found.trim().is_empty())
}

fn has_file(host: &Host, path: &str) -> Result<bool> {
    Ok(host.exec(["test", "-e", path])?.ok())
}

#[test]
fn payloads_are_planned_delivered_pruned_and_reset() -> Result<()> {
    let lab = small_cluster()?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let config = |manifests: &str| {
        let top = format!("{ENV_AND_FILES}manifests: [{manifests}]");
        yaml(&top, &SMALL_CLUSTER)
    };
    let control = Control::on(&lab, "h3", &config("My_App.v1.yaml, credentials.yaml"))?;
    let write = |name: &str, text: &str| control.host.write(&format!("/root/{name}"), 0o600, text);
    write("secret", &format!("{SECRET}\n"))?;
    write("policy.yaml", "level: Metadata\n")?;
    write("My_App.v1.yaml", &config_map("app"))?;
    write(
        "credentials.yaml",
        &format!(
            "apiVersion: v1\nkind: Secret\nmetadata: {{name: login, namespace: default}}\n\
             stringData: {{password: {SECRET}}}\n"
        ),
    )?;
    h2.write(ORIGINAL, 0o644, "original\n")?;

    // An unknown owner stops the run before any change.
    let valid = config("My_App.v1.yaml, credentials.yaml");
    control.write_config(&valid.replace("daemon:", "no-such-user:"))?;
    let refused = control.apply(&[])?;
    ensure!(refused.code == 2 && !has_file(h1, ENV_FILE)?, "{refused:?}");
    control.write_config(&valid)?;

    // The plan has diffs, but no secret.
    let plan = control.plan(&["-o", "json"])?;
    ensure!(plan.code == 3, "{plan:?}");
    for line in [
        "+K3S_EXAMPLE=delivered",
        "+level: Metadata",
        r#"+data.color: \"value-of-app\""#,
    ] {
        ensure!(plan.stdout.contains(line), "no {line} in {plan:?}");
    }
    ensure!(!format!("{plan:?}").contains(SECRET), "{plan:?}");

    // No server has a copy of a manifest that k3s could apply later.
    let output = control.apply_ok(&["-v"])?;
    ensure!(!output.contains(SECRET), "{output}");
    ensure!(has_object(h1, "configmap/app")? && has_object(h1, "secret/login")?);
    ensure!(!h1.exec(["grep", "-r", "value-of-app", MANIFESTS])?.ok());
    for host in [h1, h2] {
        let attributes = host.run(["stat", "-c", "%U:%g %a", POLICY])?;
        ensure!(attributes.trim() == "daemon:54321 640", "{attributes}");
        ensure!(host.run(["stat", "-c", "%a", ENV_FILE])?.trim() == "600");
        ensure!(host.run(["stat", "-c", "%a", ORIGINAL])?.trim() == "600");
        let no_proxy = host.sh(&format!("sed -n 's/^NO_PROXY=//p' {ENV_FILE}"))?;
        let entries: Vec<&str> = no_proxy.trim().split(',').collect();
        let address = host.ipv4().to_string();
        for entry in [".example.org", VIP, address.as_str(), "10.42.0.0/16"] {
            ensure!(entries.contains(&entry), "no {entry} in {no_proxy}");
        }
        let annotations = format!(
            "k3s kubectl get node {} -o 'jsonpath={{.metadata.annotations}}'",
            host.name()
        );
        until("k3s reports the variable", WAIT_TIMEOUT, || {
            Ok(h1.sh(&annotations)?.contains("K3S_EXAMPLE").then_some(()))
        })?;
    }
    control.ensure_converged()?;

    // A failing manifest deletes nothing. Manifests restart nothing.
    let pid = || h1.sh("systemctl show -p MainPID k3s-server");
    let pid_before = pid()?;
    let unknown_kind = "apiVersion: example.org/v1\nkind: NoSuchKind\nmetadata: {name: a}\n";
    write("My_App.v1.yaml", unknown_kind)?;
    let failed = control.apply(&["--prune", "-o", "json"])?;
    ensure!(
        failed.code == 1 && outcomes(&failed.stdout)?["h1"] == "failed",
        "{failed:?}"
    );
    ensure!(failed.stdout.contains("NoSuchKind a"), "{failed:?}");
    ensure!(has_object(h1, "configmap/app")?);

    // A missing object is created again.
    h1.sh("k3s kubectl delete configmap app")?;
    write("My_App.v1.yaml", &config_map("app"))?;
    control.apply_ok(&[])?;
    ensure!(has_object(h1, "configmap/app")?);

    // Without --prune, the object remains.
    control.write_config(&config("credentials.yaml"))?;
    let output = control.apply_ok(&[])?;
    ensure!(output.contains("ConfigMap default/app"), "{output}");
    ensure!(has_object(h1, "configmap/app")?);
    control.ensure_converged()?;

    let plan = control.plan(&["--prune"])?;
    ensure!(
        plan.stdout.contains("delete ConfigMap default/app"),
        "{plan:?}"
    );
    ensure!(plan.code == 3, "{plan:?}");
    ensure!(has_object(h1, "configmap/app")?);
    control.apply_ok(&["--prune"])?;
    ensure!(!has_object(h1, "configmap/app")? && has_object(h1, "secret/login")?);
    ensure!(pid()? == pid_before, "a manifest restarted k3s");
    let plan = control.plan(&["--prune"])?;
    ensure!(plan.code == 0, "{plan:?}");

    control.run("reset", &["--yes"])?.checked()?;
    ensure!(h2.read(ORIGINAL)? == "original\n" && !has_file(h1, ORIGINAL)?);
    for (host, unit) in [(h1, "k3s-server"), (h2, "k3s-agent")] {
        let drop_in = format!("/etc/systemd/system/{unit}.service.d/20-smartup-env.conf");
        for path in [ENV_FILE, "/etc/example", drop_in.as_str()] {
            ensure!(!has_file(host, path)?, "{path} remains on {}", host.name());
        }
    }
    Ok(())
}
