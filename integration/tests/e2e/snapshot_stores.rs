//! Tests backups to a real S3 server and to an SSH server, and restores from such backups.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::Value;

use crate::common;
use crate::common::snapshot_store::{
    IDENTITY, RECIPIENT, create_backup_target, run_schedule, stored,
};
use crate::common::{Control, FILE, create_secret, ensure_secret_readable, smartup, smartup_ok};

/// Restores the backup `name` by running smartup on `host`, with the age identity that decrypts the
/// backup.
fn restore(host: &Host, name: &str) -> Result<()> {
    let identity = "/root/identity";
    host.write(identity, 0o600, IDENTITY)?;
    let restore = ["snapshot", "restore", "-f", FILE, "--yes", "--identity"];
    smartup(host, &[&restore[..], &[identity, name]].concat())?.checked()?;
    Ok(())
}

/// Starts an S3 gateway that is backed by a directory on `host`. Returns the backup target as YAML
/// for the cluster config.
fn start_s3(host: &Host) -> Result<String> {
    let bin_dir = env!("CARGO_TARGET_TMPDIR");
    let built = Command::new("go")
        .args([
            "install",
            "github.com/versity/versitygw/cmd/versitygw@v1.8.0",
        ])
        .env("GOBIN", bin_dir)
        .status()?;
    ensure!(built.success(), "the S3 gateway cannot be built");
    let binary = std::fs::read(format!("{bin_dir}/versitygw"))?;
    host.write("/usr/local/bin/versitygw", 0o755, binary)?;
    host.write("/root/s3.key", 0o600, "lab-access:lab-secret\n")?;
    host.sh("mkdir -p /srv/s3/backups && firewall-cmd -q --add-port=7070/tcp && systemd-run -q --unit s3 versitygw --access lab-access --secret lab-secret --port :7070 posix /srv/s3")?;
    let address = host.ipv4();
    until("the S3 gateway responds", common::WAIT_TIMEOUT, || {
        Ok((host
            .exec(["curl", "-s", &format!("http://{address}:7070/")])?
            .code
            == 0)
            .then_some(()))
    })?;
    Ok(format!(
        "{{url: \"s3+http://{address}:7070/backups/office\", keyFile: s3.key}}"
    ))
}

/// The settings of a cluster that uses the S3 backups of k3s. Nothing listens on the endpoint.
const K3S_BACKUP_SETTINGS: &str = "etcd-snapshot-compress: true
etcd-s3: true
etcd-s3-endpoint: 127.0.0.1:9
etcd-s3-bucket: snapshots
etcd-s3-access-key: lab-access
etcd-s3-secret-key: lab-secret
";

#[test]
fn snapshots_do_not_depend_on_the_backup_settings_of_k3s() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (server, workstation) = (lab.host("h1")?, lab.host("h2")?);
    let top = format!(
        "ignore: [clock]\nsnapshots: {{recipients: [{RECIPIENT}], targets: [{}]}}",
        create_backup_target(workstation)?
    );
    Control::on(&lab, "h2", &common::yaml(&top, &["h1, role: server"]))?.apply_ok(&[])?;

    let drop_in = "/etc/rancher/k3s/config.yaml.d/backups.yaml";
    server.write(drop_in, 0o600, K3S_BACKUP_SETTINGS)?;
    server.sh("systemctl restart k3s-server")?;
    common::wait_for_healthy_cluster(&[server], &[])?;
    // With its default port, the command would fail regardless of the bucket.
    let address = "--etcd-server=https://127.0.0.1:9443";
    let own = server.exec(["k3s", "etcd-snapshot", "save", address])?;
    ensure!(own.code != 0, "k3s saves a snapshot without its bucket");
    create_secret(server, "kept")?;

    let saved = smartup_ok(workstation, &["snapshot", "save", "-f", FILE, "-o", "json"])?;
    let saved: Value = serde_json::from_str(&saved)?;
    let snapshot = saved[0]["name"].as_str().context("no snapshot")?;

    smartup_ok(workstation, &["snapshot", "save", "--upload", "-f", FILE])?;
    let file = stored(workstation)?.pop().context("no backup")?;
    ensure!(!file.contains("_unverified"), "{file}");

    for name in [snapshot, file.trim_end_matches(".tar.age")] {
        server.sh("k3s kubectl delete secret kept")?;
        restore(workstation, name)?;
        ensure_secret_readable(server, "kept")?;
    }
    Ok(())
}

#[test]
fn backs_up_to_an_s3_bucket() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let target = start_s3(h2)?;
    let top = format!(
        "ignore: [clock]\nsnapshots: {{recipients: [{RECIPIENT}], keep: 2, targets: [{target}]}}"
    );
    let yaml = common::yaml(&top, &["h1, role: server"]);
    Control::on(&lab, "h2", &yaml)?.apply_ok(&[])?;
    create_secret(h1, "kept")?;
    let objects = || h2.sh("ls /srv/s3/backups/office");
    for _ in 0..3 {
        smartup_ok(h2, &["snapshot", "save", "--upload", "-f", FILE])?;
    }
    let kept = objects()?;
    ensure!(kept.lines().count() == 2, "{kept}");
    let newest = kept.lines().last().unwrap_or_default();
    let listed = smartup_ok(h2, &["snapshot", "list", "-f", FILE])?;
    ensure!(
        listed.contains(newest) && listed.contains("/backups/office"),
        "{listed}"
    );

    h2.write("/root/s3.key", 0o600, "lab-access:another\n")?;
    let refused = smartup(h2, &["snapshot", "list", "-f", FILE])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("403"),
        "{}",
        refused.stderr
    );
    h2.write("/root/s3.key", 0o600, "lab-access:lab-secret\n")?;

    h1.sh("k3s kubectl delete secret kept")?;
    restore(h2, newest)?;
    ensure_secret_readable(h1, "kept")?;

    // A restore starts a new lineage, so a backup is due and prunes no earlier snapshot.
    let after = until(
        "the restored cluster has a backup",
        common::WAIT_TIMEOUT,
        || {
            run_schedule(&[h1])?;
            Ok(Some(objects()?).filter(|after| *after != kept))
        },
    )?;
    ensure!(
        after.lines().count() == 3 && kept.lines().all(|name| after.contains(name)),
        "{kept}, then {after}"
    );

    // A copy of the cluster has an outdated record of the last upload, and prunes nothing.
    h1.sh(r#"k3s kubectl -n kube-system patch configmap smartup-backup-lineage -p '{"data":{"lastUpload":"2020-01-01T00:00:00Z"}}'"#)?;
    for _ in 0..2 {
        smartup_ok(h2, &["snapshot", "save", "--upload", "-f", FILE])?;
    }
    let of_copy = objects()?;
    ensure!(
        after.lines().all(|name| of_copy.contains(name)),
        "{after}, then {of_copy}"
    );
    Ok(())
}
