//! Tests that smartup refuses invalid or conflicting setups with a specific message and exit code,
//! and leaves the host unchanged.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, Outcome, k3s_flags, smartup_command, until};

use crate::common::{Before, VIP, WAIT_TIMEOUT, create_join_token, init, join, smartup};

/// An unused IP address in the lab network.
const UNUSED_IP: &str = "10.79.0.210";

fn refused(outcome: &Outcome, code: i32, message: &str) -> Result<()> {
    let stderr = &outcome.stderr;
    ensure!(
        outcome.code == code && stderr.contains(message),
        "expected exit code {code} and '{message}', got {}: {stderr}",
        outcome.code
    );
    ensure!(stderr.contains("error:"), "{stderr}");
    Ok(())
}

fn init_refused(host: &Host, args: &[&str], code: i32, message: &str) -> Result<()> {
    refused(
        &smartup(host, &[&["init", "--vip"], args].concat())?,
        code,
        message,
    )
}

#[test]
fn refuses_an_unusable_vip() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let before = Before::of(h1)?;
    init_refused(h1, &["192.168.77.1"], 2, "outside")?;
    init_refused(h1, &["10.79.0.11"], 2, "own address")?;
    init_refused(h1, &["10.79.0.255"], 2, "broadcast")?;
    init_refused(h1, &["10.79.0"], 2, "IPv4 or IPv6")?;
    init_refused(h1, &[UNUSED_IP, "--interface", "eth7"], 2, "eth7 not found")?;
    init_refused(
        h1,
        &[UNUSED_IP, "--node-ip", "10.79.0.99"],
        2,
        "--node-ip 10.79.0.99",
    )?;
    // Another host has the address, although no process listens on the address.
    h2.run([
        "ip",
        "addr",
        "add",
        &format!("{UNUSED_IP}/24"),
        "dev",
        "eth0",
    ])?;
    init_refused(h1, &[UNUSED_IP], 4, UNUSED_IP)?;
    h2.run(["ip", "addr", "add", "fd79::210/64", "dev", "eth0", "nodad"])?;
    init_refused(h1, &["fd79::210"], 4, "fd79::210")?;
    before.unchanged(h1)
}

#[test]
fn refuses_a_vrrp_id_in_use() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2).with_fastest_kubernetes())?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let conf = "vrrp_instance other {\n state MASTER\n interface eth0\n virtual_router_id 210\n priority 100\n advert_int 1\n virtual_ipaddress {\n 10.79.0.99/24\n }\n}\n";
    h2.write("/etc/keepalived/keepalived.conf", 0o644, conf)?;
    h2.run(["systemctl", "start", "keepalived"])?;
    until("the other router is master", WAIT_TIMEOUT, || {
        Ok(h2
            .addresses()?
            .iter()
            .any(|a| a.starts_with("10.79.0.99/"))
            .then_some(()))
    })?;
    let before = Before::of(h1)?;
    init_refused(h1, &[UNUSED_IP], 4, "210")?;
    before.unchanged(h1)?;
    // A different VRRP router ID does not conflict.
    let dry = smartup(
        h1,
        &["init", "--vip", UNUSED_IP, "--router-id", "7", "--dry-run"],
    )?;
    ensure!(dry.ok(), "{}", dry.stderr);
    Ok(())
}

#[test]
fn refuses_a_host_with_conflicts() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    // Another process listens on the API port.
    h1.run(["systemd-run", "--unit", "busy", "nc", "-lk", "9443"])?;
    until("the port is in use", WAIT_TIMEOUT, || {
        Ok(h1
            .exec(["nc", "-z", "127.0.0.1", "9443"])?
            .ok()
            .then_some(()))
    })?;
    init_refused(h1, &[UNUSED_IP], 4, "9443")?;
    // The kubelet would reject the cgroups of the machine.
    if !k3s_flags().is_empty() {
        refused(
            &h1.exec(["smartup", "init", "--vip", UNUSED_IP, "--port", "9444"])?,
            4,
            "cgroups: ",
        )?;
    }
    let other_port = smartup(
        h1,
        &["init", "--vip", UNUSED_IP, "--port", "9444", "--dry-run"],
    )?;
    ensure!(other_port.ok(), "{}", other_port.stderr);
    h1.run(["systemctl", "stop", "busy"])?;
    // The host has a k3s installation that smartup does not manage.
    h1.sh("mkdir -p /etc/rancher/k3s && echo 'token: other' > /etc/rancher/k3s/config.yaml")?;
    let before = Before::of(h1)?;
    init_refused(h1, &[UNUSED_IP], 4, "/etc/rancher/k3s/config.yaml")?;
    h1.sh("rm -r /etc/rancher")?;
    h1.write(
        "/etc/systemd/system/k3s.service",
        0o644,
        "[Service]\nExecStart=/bin/sleep 1000\n[Install]\nWantedBy=multi-user.target\n",
    )?;
    h1.run(["systemctl", "enable", "--now", "k3s"])?;
    init_refused(h1, &[UNUSED_IP], 4, "k3s.service")?;
    h1.sh(
        "systemctl disable --now k3s; rm /etc/systemd/system/k3s.service; systemctl daemon-reload",
    )?;
    h1.sh("mkdir -p /etc/rancher/k3s && echo 'token: other' > /etc/rancher/k3s/config.yaml")?;
    before.unchanged(h1)?;
    h1.sh("rm -r /etc/rancher")?;
    // The host has a keepalived config that smartup does not manage.
    h1.write(
        "/etc/keepalived/keepalived.conf",
        0o644,
        "vrrp_instance gateway {\n interface eth0\n virtual_router_id 7\n}\n",
    )?;
    init_refused(h1, &[UNUSED_IP], 4, "gateway")?;
    // A check that is ignored by name does not stop the dry run.
    let ignored = smartup(
        h1,
        &[
            "init",
            "--vip",
            UNUSED_IP,
            "--dry-run",
            "--ignore",
            "keepalived-config",
        ],
    )?;
    ensure!(
        ignored.stderr.contains("keepalived-config (ignored)"),
        "{}",
        ignored.stderr
    );
    // The hostname is not unique.
    h1.run(["hostname", "localhost"])?;
    init_refused(h1, &[UNUSED_IP], 4, "hostname")
}

#[test]
fn refuses_an_invalid_join() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let before = Before::of(h2)?;
    // The cluster does not exist yet.
    let foreign_token = format!("K10{}::server:wrong", "0".repeat(64));
    h2.write("/root/token", 0o600, foreign_token.as_str())?;
    refused(
        &smartup(
            h2,
            &[
                "join",
                "--role",
                "agent",
                "--vip",
                VIP,
                "--token-file",
                "/root/token",
            ],
        )?,
        1,
        "cannot reach",
    )?;
    init(h1)?;
    let good = h1.read("/var/lib/rancher/k3s/server/node-token")?;
    let join_with_token = |role: &str, token: &str| -> Result<Outcome> {
        h2.write("/root/token", 0o600, token)?;
        smartup(
            h2,
            &[
                "join",
                "--role",
                role,
                "--vip",
                VIP,
                "--token-file",
                "/root/token",
            ],
        )
    };
    let (pin, _) = good.split_once("::").unwrap_or_default();
    for role in ["server", "agent"] {
        refused(&join_with_token(role, "")?, 2, "empty")?;
        // A token without a CA hash is not sent to the unverified server at the VIP.
        refused(
            &join_with_token(role, "wrong")?,
            4,
            "--unsafe-skip-ca-verification",
        )?;
        refused(
            &join_with_token(role, &format!("{pin}::server:wrong"))?,
            2,
            "rejected the token",
        )?;
        refused(&join_with_token(role, &foreign_token)?, 2, "CA hash")?;
    }
    refused(
        &smartup(
            h2,
            &[
                "join",
                "--role",
                "server",
                "--vip",
                VIP,
                "--token-file",
                "/root/none",
            ],
        )?,
        2,
        "/root/none",
    )?;
    refused(
        &join(h2, "server", &create_join_token(h1, "agent")?)?,
        2,
        "role agent",
    )?;
    let server = create_join_token(h1, "server")?;
    refused(
        &join(h2, "server", &server[..server.len() - 6])?,
        2,
        "truncated",
    )?;
    let shown = join(h2, "server", &server[..server.len() - 6])?.stderr;
    ensure!(
        !shown.contains(&server[20..40]),
        "the error must not show the join token: {shown}"
    );
    // The host has data from another cluster.
    h2.sh("mkdir -p /var/lib/rancher/k3s/server/tls && echo other > /var/lib/rancher/k3s/server/tls/server-ca.crt")?;
    refused(&join(h2, "server", &server)?, 4, "data-dir: ")?;
    h2.sh("rm -r /var/lib/rancher/k3s/server")?;
    // A new cluster cannot use the VIP of an existing cluster.
    refused(&smartup(h2, &["init", "--vip", VIP])?, 4, VIP)?;
    h2.sh("rm /root/token")?;
    before.unchanged(h2)?;
    // The host that initialized the cluster cannot join the cluster.
    refused(&join(h1, "server", &server)?, 4, "  role: ")?;
    refused(&smartup(h1, &["init", "--vip", UNUSED_IP])?, 4, VIP)?;
    refused(
        &smartup(h1, &["init", "--vip", VIP, "--port", "9444"])?,
        4,
        "9443",
    )
}

#[test]
fn refuses_a_concurrent_run() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let h1 = lab.host("h1")?;
    let mut first = h1.spawn(smartup_command(&["init", "--vip", VIP, "--events", "json"]))?;
    while let Some(line) = first.line()? {
        if line.contains("step_started") {
            break;
        }
    }
    refused(&smartup(h1, &["init", "--vip", VIP])?, 4, "another smartup")?;
    refused(
        &smartup(h1, &["reset", "--local", "--yes"])?,
        4,
        "another smartup",
    )?;
    first.kill()?;
    first.wait()?;
    // The kernel has released the lock of the killed process.
    init(h1)?;
    Ok(())
}
