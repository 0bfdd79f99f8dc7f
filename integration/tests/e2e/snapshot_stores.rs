//! Tests backups to a real S3 server, and a restore from such a backup.

use std::process::Command;

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, until};

use crate::common;
use crate::common::snapshot_store::{IDENTITY, RECIPIENT, run_schedule};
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
