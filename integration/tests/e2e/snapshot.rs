//! Tests saving and restoring etcd snapshots. The tests restore a healthy cluster remotely and
//! manually, resume interrupted restores, and recover from lost hosts.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, until};
use serde_json::Value;

use crate::common;
use crate::common::{
    CLUSTER, Control, cluster, create_secret, ensure_secret_readable, init, processes, smartup,
    smartup_ok, wait_for_api, wait_for_healthy_cluster,
};

const FILE: &str = "/root/cluster.yaml";
/// An age identity (private key) that was generated for these tests. `RECIPIENT` is the matching
/// public key.
const IDENTITY: &str = "AGE-SECRET-KEY-1DCJ590GLGFXSAETWN2CYCTV4JH5SKSLD0VELS8R6ZS0AZQJHGFDQEKLH00";
const RECIPIENT: &str = "age1dwzg8vr3px0f00e0t4jnylp9lqu46l8lfw6938xj45d9q39pn4nqw7dt8y";

fn yaml() -> String {
    common::yaml("ignore: [clock]", &CLUSTER)
}

fn create_config_map(server: &Host, name: &str) -> Result<()> {
    server
        .run([
            "k3s",
            "kubectl",
            "create",
            "configmap",
            name,
            "--from-literal=a=b",
        ])
        .map(drop)
}

fn delete_config_map(server: &Host, name: &str) -> Result<()> {
    server
        .run(["k3s", "kubectl", "delete", "configmap", name])
        .map(drop)
}

/// Returns the names of the `ConfigMap` objects that the tests created.
fn config_maps(server: &Host) -> Result<Vec<String>> {
    let all = server.run(["k3s", "kubectl", "get", "configmaps", "-o", "name"])?;
    Ok(all
        .lines()
        .filter_map(|l| l.strip_prefix("configmap/"))
        .filter(|n| n.starts_with("t-"))
        .map(str::to_owned)
        .collect())
}

/// Returns the names of the snapshots of `host` in the JSON output of `snapshot save` or
/// `snapshot list`.
fn snapshot_names(json: &str, host: &str) -> Result<Vec<String>> {
    let rows: Value = serde_json::from_str(json).with_context(|| json.to_owned())?;
    let is_of_host = |row: &&Value| row["host"].as_str().is_none_or(|h| h == host);
    Ok(rows
        .as_array()
        .into_iter()
        .flatten()
        .filter(is_of_host)
        .filter_map(|r| Some(r["name"].as_str()?.to_owned()))
        .collect())
}

fn snapshot(control: &Control<'_>, verb: &str, args: &[&str]) -> Result<Outcome> {
    smartup(
        control.host,
        &[&["snapshot", verb, "-f", FILE], args].concat(),
    )
}

fn expect_output(outcome: &Outcome, code: i32, text: &str) -> Result<()> {
    let Outcome {
        code: actual,
        stdout,
        stderr,
    } = outcome;
    ensure!(
        *actual == code && (stdout.contains(text) || stderr.contains(text)),
        "exit code {actual}, not {code} with '{text}':\n{stdout}\n{stderr}"
    );
    Ok(())
}

/// Waits until the API responds through the VIP and all given hosts form one healthy cluster.
fn wait_until_healthy(lab: &Lab, servers: &[&Host], agents: &[&Host]) -> Result<()> {
    wait_for_api(lab)?;
    let mut last_error = String::new();
    let result = until("the cluster is healthy", common::WAIT_TIMEOUT, || {
        Ok(wait_for_healthy_cluster(servers, agents)
            .map_err(|e| last_error = format!("{e:#}"))
            .ok())
    });
    result.with_context(|| last_error)
}

#[test]
fn restores_a_healthy_cluster() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = ["h1", "h2", "h3", "h4", "h5"].map(|name| lab.host(name));
    let (h1, h2, h3, h4) = (h1?, h2?, h3?, h4?);
    let servers = [h1, h2, h3];
    let control = Control::on(&lab, h5?.name(), &yaml())?;

    create_config_map(h1, "t-kept")?;
    create_config_map(h1, "t-deleted")?;
    let saved = snapshot(&control, "save", &["--name", "before", "-o", "json"])?.checked()?;
    let name = snapshot_names(&saved, "h2")?
        .pop()
        .context("h2 has no snapshot")?;
    ensure!(
        name.starts_with("before-h2-") && saved.matches("\"plain\"").count() == 3,
        "{saved}"
    );
    let modes = h2.sh("stat -c '%a' /var/lib/rancher/k3s/server/db/snapshot-tokens /var/lib/rancher/k3s/server/db/snapshot-tokens/*")?;
    ensure!(modes == "700\n600\n", "{modes}");
    let listed = snapshot(&control, "list", &["-o", "json"])?.checked()?;
    ensure!(
        snapshot_names(&listed, "h2")? == [name.clone()]
            && snapshot_names(&listed, "h1")?.len() == 1,
        "{listed}"
    );
    let table = smartup_ok(h2, &["snapshot", "list"])?;
    ensure!(table.contains(&name) && table.contains("stored"), "{table}");
    delete_config_map(h1, "t-deleted")?;
    create_config_map(h1, "t-later")?;

    // Neither a dry run nor a refused restore changes anything.
    let before = servers
        .map(processes)
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let planned = snapshot(&control, "restore", &["--dry-run", "-o", "json", &name])?;
    let plan: Value = serde_json::from_str(&planned.checked()?)?;
    let changes = plan["changes"].as_array().into_iter().flatten();
    let mut changes = changes.filter_map(Value::as_str);
    ensure!(
        plan["dry_run"] == true
            && changes.any(|change| change.starts_with("h1: ") && change.contains("join h2")),
        "{plan}"
    );
    let refused = snapshot(&control, "restore", &[&name])?;
    expect_output(&refused, 4, "3 members, 3 healthy")?;
    expect_output(&refused, 4, "--yes")?;
    h1.sh("head -c 100000 /dev/urandom > /root/noise; cp /var/lib/rancher/k3s/server/db/etcd/member/snap/db /root/raw")?;
    expect_output(
        &snapshot(&control, "restore", &["--yes", "/root/noise"])?,
        2,
        "/root/noise is not an etcd snapshot",
    )?;
    expect_output(
        &snapshot(&control, "restore", &["--yes", "/root/raw"])?,
        2,
        "checksum",
    )?;
    expect_output(
        &snapshot(&control, "restore", &["--yes", "none"])?,
        2,
        "none not found",
    )?;
    control.host.write("/root/wrong", 0o600, "another-token")?;
    expect_output(
        &snapshot(
            &control,
            "restore",
            &["--yes", "--token-file", "/root/wrong", &name],
        )?,
        4,
        "--token-file",
    )?;
    expect_output(
        &smartup(h2, &["snapshot", "restore", "--yes", &name])?,
        4,
        "smartup snapshot stop",
    )?;
    expect_output(&smartup(h4, &["snapshot", "save"])?, 4, "agent node")?;
    ensure!(
        servers
            .map(processes)
            .into_iter()
            .collect::<Result<Vec<_>>>()?
            == before,
        "no process may be restarted"
    );

    // The restore inherits the unit's flags. With --etcd-s3, k3s would ignore the local snapshot.
    let env = "/etc/k3s/k3s-server.env";
    h2.sh(&format!(
        "sed -i 's/^K3S_EXTRA_FLAGS=\"/&--etcd-s3 /' {env}"
    ))?;

    // Restore the whole cluster from the workstation. h2, which originally joined, becomes the
    // first server.
    let restored = snapshot(&control, "restore", &["--yes", &name])?.checked()?;
    let archive = "/var/lib/rancher/k3s/server/db/etcd-old-";
    ensure!(
        restored
            .lines()
            .any(|line| line.starts_with("h2: ") && line.contains(archive)),
        "{restored}"
    );
    ensure!(config_maps(h1)? == ["t-deleted", "t-kept"]);
    wait_until_healthy(&lab, &servers, &[h4])?;
    for host in [h1, h3] {
        host.sh("test -d /var/lib/rancher/k3s/server/before-restore-*/etcd/member")?;
    }
    for host in servers {
        ensure!(
            host.exec(["test", "-e", "/var/lib/smartup/restore.json"])?
                .code
                != 0
        );
        ensure!(host.run(["systemctl", "is-enabled", "k3s-server"])?.trim() == "enabled");
    }
    control.ensure_converged()?;
    ensure!(h2.read(env)?.contains("--etcd-s3 "));
    smartup_ok(h2, &["snapshot", "save"])?;

    // Restore manually, with the commands that the dry run lists.
    create_config_map(h3, "t-again")?;
    let name = snapshot_names(&smartup_ok(h1, &["snapshot", "list", "-o", "json"])?, "h1")?
        .pop()
        .context("h1 has no snapshot")?;
    let planned = smartup_ok(h1, &["snapshot", "restore", "--dry-run", &name])?;
    ensure!(
        planned.contains("smartup snapshot stop") && planned.contains("smartup snapshot rejoin"),
        "{planned}"
    );
    expect_output(
        &smartup(h3, &["snapshot", "rejoin"])?,
        4,
        "smartup snapshot stop",
    )?;
    smartup_ok(h2, &["snapshot", "stop", "--yes"])?;
    smartup_ok(h3, &["snapshot", "stop", "--yes"])?;
    expect_output(
        &smartup(h2, &["snapshot", "save", "--upload"])?,
        4,
        "restore is in progress",
    )?;
    smartup_ok(h2, &["snapshot", "save", "--upload", "--if-due"])?;
    let refused = control.plan(&[])?;
    ensure!(
        refused.code != 0 && (refused.stdout + &refused.stderr).contains("restore is in progress")
    );
    let output = smartup_ok(h1, &["snapshot", "restore", "--yes", &name])?;
    ensure!(output.contains("smartup snapshot rejoin"), "{output}");
    for host in [h2, h3, h4] {
        smartup_ok(host, &["snapshot", "rejoin"])?;
    }
    ensure!(config_maps(h2)? == ["t-deleted", "t-kept"]);
    wait_until_healthy(&lab, &servers, &[h4])?;
    control.ensure_converged()
}

/// Starts a restore. As soon as `when` returns `true`, kills the restore and the smartup processes
/// that the restore started on the servers.
fn interrupt_restore(
    control: &Control<'_>,
    name: &str,
    servers: &[&Host],
    when: impl Fn() -> Result<bool>,
) -> Result<()> {
    let script = "echo $$ > /run/restore.pid; exec \"$@\"";
    let running = control.host.spawn([
        "sh", "-c", script, "sh", "smartup", "snapshot", "restore", "-f", FILE, "--yes", name,
    ])?;
    until(
        "the restore reaches the point of the kill",
        common::WAIT_TIMEOUT,
        || Ok(when()?.then_some(())),
    )?;
    control.host.sh("kill -9 $(cat /run/restore.pid)")?;
    for server in servers {
        server.sh("pkill -KILL -f '[s]martup-.* node --' || true")?;
    }
    drop(running);
    Ok(())
}

#[test]
fn resumes_a_restore_and_replaces_lost_servers() -> Result<()> {
    let lab = cluster()?;
    let [h1, h2, h3, h4, h5] = ["h1", "h2", "h3", "h4", "h5"].map(|name| lab.host(name));
    let (h1, h2, h3, h4) = (h1?, h2?, h3?, h4?);
    let servers = [h1, h2, h3];
    let control = Control::on(&lab, h5?.name(), &yaml())?;
    create_config_map(h1, "t-kept")?;
    let saved = snapshot(&control, "save", &["-o", "json"])?.checked()?;
    let name = snapshot_names(&saved, "h1")?
        .pop()
        .context("h1 has no snapshot")?;
    create_config_map(h1, "t-later")?;

    let stage = |host: &Host, stage: &str| {
        Ok(host
            .sh("cat /var/lib/smartup/restore.json 2>/dev/null || true")?
            .contains(stage))
    };
    interrupt_restore(&control, &name, &servers, || stage(h3, "stopped"))?;
    interrupt_restore(&control, &name, &servers, || stage(h1, "restoring"))?;
    let restoring = || {
        Ok(!h1
            .sh("systemctl is-active smartup-restore || true")?
            .starts_with("inactive"))
    };
    interrupt_restore(&control, &name, &servers, restoring)?;
    interrupt_restore(&control, &name, &servers, || stage(h1, "restored"))?;
    interrupt_restore(&control, &name, &servers, || stage(h2, "archived"))?;
    let output = snapshot(&control, "restore", &[&name])?.checked()?;
    ensure!(output.contains("h3: rejoined"), "{output}");
    ensure!(config_maps(h2)? == ["t-kept"]);
    wait_until_healthy(&lab, &servers, &[h4])?;

    // Two servers are lost, so etcd has no quorum. The restore is refused without `--without`,
    // because the unreachable servers may still be running.
    create_config_map(h1, "t-later")?;
    h2.power_cut()?;
    h3.power_cut()?;
    let refused = snapshot(&control, "restore", &["--yes", &name])?;
    expect_output(&refused, 4, "--without h2")?;
    let planned = snapshot(
        &control,
        "restore",
        &["--dry-run", "--without", "h2", "--without", "h3", &name],
    )?;
    expect_output(&planned, 0, "h3: skip")?;
    // Replace the lost servers with reinstalled hosts.
    for host in [h2, h3] {
        host.wipe()?;
        host.power_on()?;
        host.wait_ready()?;
        let (name, address, key) = (
            host.name(),
            host.ipv4(),
            host.read("/etc/ssh/ssh_host_ed25519_key.pub")?,
        );
        control.host.sh(&format!(
            "sed -i '/^{name},/d' /root/.ssh/known_hosts; echo '{name},{address} {}' >> /root/.ssh/known_hosts",
            key.trim()
        ))?;
    }
    let output = snapshot(&control, "restore", &["--yes", &name])?.checked()?;
    ensure!(
        output.contains("deleted node h2") && output.contains("deleted node h3"),
        "{output}"
    );
    control.apply_ok(&[])?;
    ensure!(config_maps(h3)? == ["t-kept"]);
    wait_until_healthy(&lab, &servers, &[h4])?;
    control.ensure_converged()
}

#[test]
fn restores_a_wiped_host_with_an_encrypted_token() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    init(h1)?;
    create_config_map(h1, "t-kept")?;
    create_secret(h1, "known")?;
    let saved = smartup_ok(
        h1,
        &["snapshot", "save", "--recipient", RECIPIENT, "-o", "json"],
    )?;
    let name = snapshot_names(&saved, "h1")?
        .pop()
        .context("h1 has no snapshot")?;
    let token = h1.read("/var/lib/rancher/k3s/server/node-token")?;
    let db = "/var/lib/rancher/k3s/server/db";
    let encrypted = h1.sh(&format!("base64 -w0 {db}/snapshot-tokens/{name}.token.age"))?;
    ensure!(h1.sh(&format!("ls {db}/snapshot-tokens"))?.trim() == format!("{name}.token.age"));
    let password = token.trim().rsplit(':').next().unwrap_or_default();
    ensure!(
        h1.exec([
            "grep",
            "-q",
            password,
            &format!("{db}/snapshot-tokens/{name}.token.age")
        ])?
        .code
            == 1,
        "the token must be encrypted"
    );
    h1.sh(&format!("! grep -q plain-text {db}/snapshots/{name}"))?;
    let data = h1.sh(&format!("gzip -c {db}/snapshots/{name} | base64 -w0"))?;
    let ca = h1.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")?;

    h1.power_cut()?;
    h1.wipe()?;
    h1.power_on()?;
    h1.wait_ready()?;
    init(h1)?;
    ensure!(
        h1.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")? != ca,
        "the new cluster must have a different CA"
    );
    h1.write("/root/data", 0o600, data)?;
    h1.write("/root/sealed", 0o600, encrypted)?;
    h1.sh("base64 -d /root/data | gzip -d > /root/s; base64 -d /root/sealed > /root/s.token.age")?;
    h1.write("/root/identity", 0o600, format!("# a key\n{IDENTITY}\n"))?;
    let refused = smartup(h1, &["snapshot", "restore", "--yes", "/root/s"])?;
    expect_output(&refused, 4, "--identity")?;
    h1.write(
        "/root/other",
        0o600,
        "AGE-SECRET-KEY-1KWW9KHKDYS7CX7J7J8ZA4WNZQMX43MTVZT46WQWMWPKJ4EVX39TQRRFKLC\n",
    )?;
    expect_output(
        &smartup(
            h1,
            &[
                "snapshot",
                "restore",
                "--yes",
                "--identity",
                "/root/other",
                "/root/s",
            ],
        )?,
        2,
        "a different age key",
    )?;
    let restore = [
        "snapshot",
        "restore",
        "--yes",
        "--identity",
        "/root/identity",
        "/root/s",
    ];
    expect_output(&smartup(h1, &restore)?, 4, "--allow-other-cluster")?;
    smartup_ok(h1, &[&restore[..], &["--allow-other-cluster"]].concat())?;
    ensure!(config_maps(h1)? == ["t-kept"]);
    ensure!(
        h1.read("/var/lib/rancher/k3s/server/tls/server-ca.crt")? == ca,
        "the CA must be restored from the snapshot"
    );
    ensure!(h1.read("/var/lib/rancher/k3s/server/node-token")? == token);
    ensure_secret_readable(h1, "known")?;
    wait_until_healthy(&lab, &[h1], &[])
}
