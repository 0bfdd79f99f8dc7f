//! Tests the `smartup updates` commands together with the kubectl commands from Virtuozzo's manual,
//! on a single server. No operator runs, so the test writes the statuses.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, k3s_flags, until};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const NAMESPACE_FLAG: &str = "-n vz-maintenance-operator";

fn start_server(lab: &Lab) -> Result<&Host> {
    let host = lab.host("h1")?;
    let flags = "server --cluster-init --https-listen-port 9443 --node-ip 10.79.0.11 --flannel-iface eth0 --token a-lab-secret";
    let flags = format!("{flags} {}", k3s_flags().join(" "));
    let unit = format!(
        "[Service]\nType=notify\nKillMode=process\nDelegate=yes\nTimeoutStartSec=0\nExecStart=/usr/local/bin/k3s {flags}\n"
    );
    host.write("/etc/systemd/system/k3s-server.service", 0o644, unit)?;
    host.sh("systemctl daemon-reload; timeout 120 systemctl start k3s-server")?;
    until("the node is registered", WAIT_TIMEOUT, || {
        Ok((host.sh("k3s kubectl get node h1 -o name")?.trim() == "node/h1").then_some(()))
    })?;
    // Provide `kubectl`, so that the commands from the manual run verbatim.
    host.sh("rm -f /usr/local/bin/kubectl; printf '#!/bin/sh\\nexec k3s kubectl \"$@\"\\n' > /usr/local/bin/kubectl; chmod 755 /usr/local/bin/kubectl")?;
    Ok(host)
}

fn apply(host: &Host, object: &Value) -> Result<()> {
    host.exec_with(
        [
            "kubectl",
            "apply",
            "--server-side",
            "--force-conflicts",
            "-f",
            "-",
        ],
        object.to_string().as_bytes(),
    )?
    .checked()
    .map(drop)
}

/// Runs `smartup updates` with the arguments in `line`. Returns the exit code in brackets, followed
/// by stdout and stderr, even if the command fails.
fn run_updates(host: &Host, line: &str) -> Result<String> {
    let outcome = host.exec([
        "sh",
        "-c",
        &format!("TZ=Europe/Berlin smartup updates {line}"),
    ])?;
    ensure!(
        outcome.stdout.is_empty() || outcome.stderr.is_empty() || !outcome.ok(),
        "{line}: {outcome:?}"
    );
    Ok(
        format!("[{}] {}{}", outcome.code, outcome.stdout, outcome.stderr)
            .trim_end()
            .to_owned(),
    )
}

fn spec(host: &Host) -> Result<Value> {
    let object: Value = serde_json::from_str(&host.sh(&format!(
        "kubectl {NAMESPACE_FLAG} get updatemanagers default -o json"
    ))?)?;
    Ok(object["spec"].clone())
}

/// Returns the valid settings in force, which include the suspension and the bans of the commands.
fn settings(host: &Host) -> Result<Value> {
    let object: Value = serde_json::from_str(&host.sh(&format!(
        "kubectl {NAMESPACE_FLAG} get updatemanagers default -o json"
    ))?)?;
    Ok(json!(updates_api::StoredSpec::in_force(&object).valid))
}

fn label(host: &Host, key: &str) -> Result<Value> {
    let node: Value = serde_json::from_str(&host.sh("kubectl get node h1 -o json")?)?;
    Ok(node["metadata"]["labels"][key].clone())
}

/// Replaces the status of the object at `path`, as the operator would.
fn write_status(host: &Host, path: &str, status: &Value) -> Result<()> {
    let path =
        format!("/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/{path}");
    let mut object: Value = serde_json::from_str(&host.sh(&format!("kubectl get --raw {path}"))?)?;
    object["status"] = status.clone();
    let put = [
        "kubectl",
        "replace",
        "--raw",
        &format!("{path}/status"),
        "-f",
        "-",
    ];
    host.exec_with(put, object.to_string().as_bytes())?
        .checked()
        .map(drop)
}

#[test]
fn commands_match_the_manuals_kubectl_commands() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let host = start_server(&lab)?;
    check_not_enabled(host)?;
    check_windows(host)?;
    check_bans(host)?;
    check_suspend_and_requests(host)?;
    check_calendar(host)?;
    check_status(host)?;
    check_concurrent_writes(host)?;
    check_invalid_objects(host)?;
    lab.down()
}

/// A transcript of `smartup updates` commands and their output.
struct Transcript<'a> {
    host: &'a Host,
    lines: Vec<String>,
}

impl<'a> Transcript<'a> {
    fn new(host: &'a Host) -> Self {
        Self {
            host,
            lines: Vec::new(),
        }
    }

    fn run(&mut self, line: &str) -> Result<()> {
        self.lines
            .push(format!("$ {line}\n{}", run_updates(self.host, line)?));
        Ok(())
    }

    fn text(&self) -> String {
        self.lines.join("\n")
    }
}

fn metadata(name: &str) -> Value {
    json!({ "name": name, "namespace": "vz-maintenance-operator" })
}

/// Checks that the commands suggest `enable-updates` if no `UpdateManager` exists. Then creates the
/// `UpdateManager`.
fn check_not_enabled(host: &Host) -> Result<()> {
    let mut transcript = Transcript::new(host);
    transcript.run("status")?;
    for crd in updates_api::api::crds() {
        apply(host, &serde_json::to_value(crd)?)?;
    }
    host.sh("kubectl wait --for=condition=Established --timeout=60s crd/updatemanagers.maintenance.virtuozzo.io crd/nodeupdates.maintenance.virtuozzo.io; kubectl create namespace vz-maintenance-operator")?;
    transcript.run("ban 123-4-r5")?;
    apply(
        host,
        &json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager", "metadata": metadata("default"), "spec": {} }),
    )?;
    insta::assert_snapshot!(transcript.text(), @r"
    $ status
    [1] error: smart updates are not enabled in this cluster: UpdateManager not found
    hint: run `smartup enable-updates`. With Helm, set `updateManager.create` instead
    $ ban 123-4-r5
    [1] error: smart updates are not enabled in this cluster: UpdateManager not found
    hint: run `smartup enable-updates`. With Helm, set `updateManager.create` instead
    ");
    Ok(())
}

/// Tests maintenance windows, as in section 7.4.3 of Virtuozzo's manual.
fn check_windows(host: &Host) -> Result<()> {
    host.sh(r#"kubectl -n vz-maintenance-operator patch updatemanagers default --type=merge -p '{"spec":{"maintenanceWindows":[{"duration":"1h30m","schedule":"0 1 * * 1-5"}]}}'"#)?;

    let shown: Value = serde_json::from_str(&host.sh("smartup updates status -o json")?)?;
    assert_eq!(
        shown["spec"]["maintenanceWindows"],
        json!([{ "schedule": "0 1 * * 1-5", "duration": "1h30m" }])
    );
    Ok(())
}

/// Tests bans of packages and patches, as in section 7.4.4 of Virtuozzo's manual.
fn check_bans(host: &Host) -> Result<()> {
    let mut transcript = Transcript::new(host);
    // No node lists available updates yet, so every well-formed name is accepted.
    transcript.run("ban bash-4.2.46-34.vl7.x86_64 123-4-r5")?;
    let from_smartup = settings(host)?;
    host.sh(r#"kubectl -n vz-maintenance-operator patch updatemanagers default --type=merge -p '{"spec":{"bannedPackages":["bash-4.2.46-34.vl7.x86_64"],"bannedPatches":["123-4-r5"]}}'"#)?;
    assert_eq!(settings(host)?, from_smartup);
    let update = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": metadata("h1"),
        "spec": { "stage": "slow", "requestedStage": "auto", "check": "none" },
    });
    apply(host, &update)?;
    let available = |names: &[&str]| {
        json!(
            names
                .iter()
                .map(|n| json!({ "name": n, "since": "2026-01-01T00:00:00Z" }))
                .collect::<Vec<_>>()
        )
    };
    let report = json!({
        "agentVersion": "0.1.0", "reportedAt": "2026-01-02T03:04:05Z", "kernel": "6.1.0-40-amd64", "check": "none",
        "packages": { "checkedAt": "2026-01-02T03:04:05Z", "available": available(&["bash-4.2.46-35.vl7.x86_64", "vim-minimal-2:8.0.1763-19.el8_6.4.x86_64"]) },
        "patches": { "checkedAt": "2026-01-02T03:04:05Z", "error": "no route to host", "available": available(&["124-1-r1"]) },
    });
    write_status(host, "nodeupdates/h1", &report)?;
    transcript.run("ban bash-4.2.46-36.vl7.x86_64")?;
    transcript.run("ban 124-1-r1 bash-4.2.46")?;
    transcript
        .run("ban 124-1-r1 bash-4.2.46-34.vl7.x86_64 vim-minimal-8.0.1763-19.el8_6.4.x86_64")?;
    transcript.run("unban 124-1-r2")?;
    transcript.run("unban 124-1-r1 123-4-r5")?;
    transcript.run("status --bans")?;
    insta::assert_snapshot!(transcript.text(), @r"
    $ ban bash-4.2.46-34.vl7.x86_64 123-4-r5
    [0] bash-4.2.46-34.vl7.x86_64 banned
    123-4-r5 banned
    $ ban bash-4.2.46-36.vl7.x86_64
    [2] error: cannot ban bash-4.2.46-36.vl7.x86_64: no node lists this update as available
    hint: did you mean bash-4.2.46-35.vl7.x86_64?
    $ ban 124-1-r1 bash-4.2.46
    [2] error: invalid package 'bash-4.2.46': must be NAME-VERSION-RELEASE.ARCH (e.g. bash-4.2.46-34.vl7.x86_64) or NAME=VERSION (e.g. bash=5.2.15-2+b8)
    hint: did you mean bash-4.2.46-35.vl7.x86_64?
    $ ban 124-1-r1 bash-4.2.46-34.vl7.x86_64 vim-minimal-8.0.1763-19.el8_6.4.x86_64
    [0] 124-1-r1 banned
    bash-4.2.46-34.vl7.x86_64 is already banned
    vim-minimal-8.0.1763-19.el8_6.4.x86_64 banned
    $ unban 124-1-r2
    [2] error: 124-1-r2 is not banned
    hint: did you mean 124-1-r1?
    $ unban 124-1-r1 123-4-r5
    [0] 124-1-r1 unbanned
    123-4-r5 unbanned
    $ status --bans
    [0] ITEM                                     KIND      STATE
    bash-4.2.46-34.vl7.x86_64                package   banned
    vim-minimal-8.0.1763-19.el8_6.4.x86_64   package   banned
    ");
    Ok(())
}

/// Tests that the API server accepts monthly windows, blackouts and the ends of suspensions.
fn check_calendar(host: &Host) -> Result<()> {
    let expect = |line: &str, text: &str| -> Result<()> {
        let output = run_updates(host, line)?;
        ensure!(output.contains(text), "{line}: {output}");
        Ok(())
    };
    let set = |field: &str, value: &Value| {
        let patch = json!({ "spec": { field: value } });
        host.sh(&format!(
            "kubectl {NAMESPACE_FLAG} patch updatemanagers default --type=merge -p '{patch}'"
        ))
    };
    let blackouts = |end: &str| json!([{ "from": "2020-01-01", "to": end }]);
    let before = spec(host)?;

    let monthly =
        json!([{ "schedule": "0 1 * * SUN#2", "duration": "1h", "timeZone": "Asia/Tokyo" }]);
    set("maintenanceWindows", &monthly)?;
    ensure!(set("blackouts", &blackouts("2099-02-30")).is_err());
    set("blackouts", &blackouts("2099-01-01"))?;
    expect("status", "Sun 2099-01-11 01:00 JST")?;
    set("blackouts", &Value::Null)?;
    set("maintenanceWindows", &before["maintenanceWindows"])?;

    expect("suspend h1 --until 2099-01-01", "[0] h1 suspended until")?;
    // The date is in the local time zone, and the status uses the zone of the first window.
    expect("suspend --until 2099-01-01", "[0]")?;
    expect("status", "cluster until Wed 2098-12-31 23:00 UTC")?;
    expect("resume h1", "[0] h1 resumed")?;
    expect("resume", "[0] updates resumed")?;
    assert_eq!(spec(host)?, before);
    Ok(())
}

/// Tests `suspend` and `resume`, as in section 7.4.6 of Virtuozzo's manual, and `check`, which the
/// manual lacks.
fn check_suspend_and_requests(host: &Host) -> Result<()> {
    let mut transcript = Transcript::new(host);
    transcript.run("suspend h1 h11")?;
    assert_eq!(label(host, updates_api::names::SUSPEND_LABEL)?, Value::Null);
    transcript.run("suspend h1")?;
    assert_eq!(label(host, updates_api::names::SUSPEND_LABEL)?, "");
    host.sh("kubectl label nodes h1 maintenance.virtuozzo.io/suspend-")?;
    transcript.run("resume h1")?;
    host.sh("kubectl label nodes h1 maintenance.virtuozzo.io/suspend=\"\"")?;
    transcript.run("suspend h1")?;
    transcript.run("resume h1")?;
    assert_eq!(label(host, updates_api::names::SUSPEND_LABEL)?, Value::Null);
    transcript.run("suspend")?;
    assert_eq!(settings(host)?["suspend"], true);
    assert_eq!(spec(host)?["suspend"], false);
    host.sh(r#"kubectl -n vz-maintenance-operator patch updatemanagers default --type=merge -p '{"spec":{"suspend":true}}'"#)?;
    transcript.run("resume")?;
    assert_eq!(settings(host)?["suspend"], false);
    host.sh(r#"kubectl -n vz-maintenance-operator patch updatemanagers default --field-manager=helm --type=merge -p '{"spec":{"suspend":true}}'"#)?;
    transcript.run("resume")?;
    host.sh(r#"kubectl -n vz-maintenance-operator patch updatemanagers default --type=merge -p '{"spec":{"suspend":false}}'"#)?;
    transcript.run("resume")?;

    transcript.run("check")?;
    let requested_at = host.sh(r"kubectl -n vz-maintenance-operator get updatemanager default -o 'jsonpath={.metadata.annotations.maintenance\.virtuozzo\.io/check-requested-at}'")?;
    ensure!(
        requested_at.parse::<jiff::Timestamp>().is_ok(),
        "{requested_at}"
    );
    insta::assert_snapshot!(transcript.text(), @r"
    $ suspend h1 h11
    [2] error: node h11 not found
    hint: specify one of these nodes: h1
    $ suspend h1
    [0] h1 suspended
    $ resume h1
    [0] h1 is not suspended individually
    $ suspend h1
    [0] h1 is already suspended
    $ resume h1
    [0] h1 resumed
    $ suspend
    [0] updates suspended for the cluster
    $ resume
    [0] updates resumed
    $ resume
    [4] error: cannot resume updates: helm manages spec.suspend of the UpdateManager
    hint: change spec.suspend in the values or the manifest that helm applies, and then run this command again
    $ resume
    [0] updates are not suspended for the cluster
    $ check
    [0] requested a check for updates on all nodes
    Run `smartup updates status --watch` to see the results.
    ");
    Ok(())
}

/// Tests showing the update status, as in section 7.4.2 of Virtuozzo's manual.
fn check_status(host: &Host) -> Result<()> {
    let with_status = |status: &str| json!({ "status": status });
    let node = json!({ "id": "h1", "kernel": "6.1.0-40-amd64", "stageName": "slow", "readyKernel": { "status": "Unknown", "reason": "CheckFailed" }, "rpmPackages": with_status("UpToDate") });
    write_status(host, "updatemanagers/default", &json!({ "nodes": [node] }))?;
    let table = run_updates(host, "status")?;
    // No controller runs, so the stored status no longer applies.
    let row: Vec<_> = table
        .lines()
        .find(|line| line.starts_with("h1 "))
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    ensure!(row == ["h1", "Unknown"], "{table}");
    ensure!(
        table.contains("no controller of the operator is running"),
        "{table}"
    );
    ensure!(table.contains("window opens"), "{table}");

    let from_kubectl: Value = serde_json::from_str(
        &host.sh("kubectl -n vz-maintenance-operator get updatemanager default -o json")?,
    )?;
    let from_smartup: Value = serde_json::from_str(&host.sh("smartup updates status -o json")?)?;
    for part in ["apiVersion", "kind", "spec", "status"] {
        assert_eq!(from_smartup[part], from_kubectl[part]);
    }
    let from_kubectl = host.sh("kubectl -n vz-maintenance-operator get updatemanager -o yaml")?;
    let from_smartup =
        host.sh("smartup updates status -o yaml --kubeconfig /etc/rancher/k3s/k3s.yaml")?;
    ensure!(
        from_kubectl.contains("stageName: slow") && from_smartup.contains("stageName: slow"),
        "{from_kubectl}\n{from_smartup}"
    );

    // `--watch` prints each change.
    let mut watch = host.spawn(["smartup", "updates", "status", "--watch"])?;
    let mut follow = |row: &str| -> Result<()> {
        while let Some(line) = watch.line()? {
            if line.starts_with("h1 ") && line.contains(row) {
                return Ok(());
            }
        }
        anyhow::bail!("the watch ended before it printed {row}")
    };
    follow("Unknown")?;
    let node = json!({ "id": "h1", "readyKernel": with_status("UpToDate"), "rpmPackages": { "status": "Pending", "reason": "WindowClosed", "numberOfPackagesToUpdate": 2 } });
    write_status(host, "updatemanagers/default", &json!({ "nodes": [node] }))?;
    follow(" 2")?;
    watch.kill()
}

/// Checks that no edit is lost if two processes change the `UpdateManager` concurrently.
fn check_concurrent_writes(host: &Host) -> Result<()> {
    let writer = |which: u8| {
        let line = format!(
            "for n in 1 2 3 4 5 6 7 8; do smartup updates ban {which}-$n-r1 || exit 1; done"
        );
        host.spawn(["sh", "-c", &line])
    };
    // The node lists no patches, so every patch name is accepted.
    let report = json!({ "agentVersion": "0.1.0", "reportedAt": "2026-01-02T03:04:05Z", "kernel": "6", "check": "none" });
    write_status(host, "nodeupdates/h1", &report)?;
    for mut writer in [writer(1)?, writer(2)?] {
        while writer.line()?.is_some() {}
        assert_eq!(writer.wait()?, 0);
    }
    let mut banned: Vec<_> = settings(host)?["bannedPatches"]
        .as_array()
        .into_iter()
        .flatten()
        .map(ToString::to_string)
        .collect();
    banned.sort();
    let all: Vec<_> = (1..=2)
        .flat_map(|w| (1..=8).map(move |n| format!("\"{w}-{n}-r1\"")))
        .collect();
    assert_eq!(banned, all);
    Ok(())
}

/// Checks that the status and the emergency stop work with objects that only the CRDs accept.
fn check_invalid_objects(host: &Host) -> Result<()> {
    let windows =
        json!([{ "schedule": "0 1 * * *", "duration": "90m", "timeZone": "Europe/Berlni" }]);
    let patch = json!({ "spec": { "maintenanceWindows": windows } });
    host.sh(&format!(
        "kubectl {NAMESPACE_FLAG} patch updatemanagers default --type=merge -p '{patch}'"
    ))?;
    // The schema has no upper limit for this 32-bit number.
    let report = json!({
        "agentVersion": "0.1.0", "reportedAt": "2026-01-02T03:04:05Z", "kernel": "6", "check": "none",
        "snapshots": { "intervalSeconds": 5_000_000_000_u64 },
    });
    write_status(host, "nodeupdates/h1", &report)?;

    let status = host.sh("smartup updates status")?;
    for text in ["Invalid UpdateManager", "cannot parse the NodeUpdate"] {
        ensure!(status.contains(text), "{status}");
    }

    host.sh("smartup updates suspend --abort")?;
    assert_eq!(settings(host)?["suspension"]["abort"], true);
    assert_eq!(spec(host)?["maintenanceWindows"], windows);
    Ok(())
}
