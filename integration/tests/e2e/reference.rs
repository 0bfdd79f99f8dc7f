//! Tests compatibility with the manual setup in section 7.4.1 of Virtuozzo's manual, which uses a
//! packaged unit. smartup must write the same files and settings.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, k3s_flags};

use crate::common::{
    Before, VIP, k3s_arguments, smartup, smartup_ok, status, vip_holders, wait_for_api,
};

/// A k3s unit as a package ships it, with flags in `ExecStart`.
const PACKAGED_UNIT: &str = "[Unit]\nDescription=k3s, packaged\n[Service]\nType=notify\nEnvironmentFile=-/etc/k3s/k3s-server.env\n\
    ExecStart=/usr/local/bin/k3s server --https-listen-port 9443 --write-kubeconfig-mode 600 $K3S_EXTRA_FLAGS\n\
    TimeoutStartSec=0\nRestart=always\nRestartSec=5s\nKillMode=process\nDelegate=yes\n[Install]\nWantedBy=multi-user.target\n";

fn install_packaged_unit(host: &Host) -> Result<()> {
    host.write(
        "/usr/lib/systemd/system/k3s-server.service",
        0o644,
        PACKAGED_UNIT,
    )?;
    host.sh("mkdir -p /etc/k3s && systemctl daemon-reload")?;
    Ok(())
}

#[test]
fn a_packaged_unit_is_used_as_it_is() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    for host in [h1, h2] {
        install_packaged_unit(host)?;
        host.write("/root/token", 0o600, "my_secret_token\n")?;
        host.write("/root/pass", 0o600, "mypasswd\n")?;
    }
    // Write the settings from the manual, and a line that the user added.
    h1.write(
        "/etc/k3s/k3s-server.env",
        0o644,
        "HTTP_PROXY=\nK3S_TOKEN=my_secret_token\nK3S_EXTRA_FLAGS=\"--cluster-init\"\n",
    )?;
    let before = Before::of(h1)?;
    smartup_ok(
        h1,
        &[
            "init",
            "--vip",
            VIP,
            "--token-file",
            "/root/token",
            "--auth-pass-file",
            "/root/pass",
        ],
    )?;

    let env = h1.read("/etc/k3s/k3s-server.env")?;
    for line in [
        "HTTP_PROXY=",
        "K3S_TOKEN=my_secret_token",
        "K3S_EXTRA_FLAGS=\"--cluster-init ",
    ] {
        ensure!(
            env.lines().any(|l| l.starts_with(line)),
            "{line} in:\n{env}"
        );
    }
    ensure!(!env.contains("K3S_URL"), "{env}");
    ensure!(
        h1.run(["stat", "-c", "%a", "/etc/k3s/k3s-server.env"])?
            .trim()
            == "600"
    );
    ensure!(
        !h1.exec(["test", "-e", "/etc/systemd/system/k3s-server.service"])?
            .ok(),
        "smartup must not install a unit in addition to the packaged unit"
    );
    let args = k3s_arguments(h1, "--tls-san")?;
    for flag in [
        "--https-listen-port",
        "--cluster-init",
        "--node-ip",
        "--tls-san",
    ] {
        ensure!(args.matches(flag).count() == 1, "{flag} once in: {args}");
    }
    ensure!(
        !args.contains("my_secret_token"),
        "a secret is never an argument: {args}"
    );

    // The keepalived config matches the manual's sample, and the firewall has the manual's rules.
    let conf = h1.read("/etc/keepalived/keepalived.conf")?;
    for expected in [
        "interface eth0",
        "auth_pass mypasswd",
        &format!("{VIP}/24"),
        "/usr/libexec/keepalived/check_apiserver.sh",
    ] {
        ensure!(conf.contains(expected), "{expected} in:\n{conf}");
    }
    ensure!(
        h1.run(["stat", "-c", "%a", "/etc/keepalived/keepalived.conf"])?
            .trim()
            == "600",
        "keepalived.conf contains a password"
    );
    for scope in ["", "--permanent"] {
        let zone = h1.sh(&format!("firewall-cmd {scope} --list-all"))?;
        for rule in [
            "8472/udp",
            "9443/tcp",
            "2379-2380/tcp",
            "rule protocol value=\"vrrp\" accept",
        ] {
            ensure!(zone.contains(rule), "{scope} {rule} in:\n{zone}");
        }
    }

    // A server that uses a different VRRP version would cause a split brain.
    let other = smartup(
        h2,
        &[
            "join",
            "--role",
            "server",
            "--vip",
            VIP,
            "--token-file",
            "/root/token",
            "--unsafe-skip-ca-verification",
        ],
    )?;
    ensure!(
        other.code == 4 && other.stderr.contains("vrrp-match"),
        "{}",
        other.stderr
    );

    // Join the second server as in the manual, with separate flags and a token without a CA hash.
    smartup_ok(
        h2,
        &[
            "join",
            "--role",
            "server",
            "--vip",
            VIP,
            "--token-file",
            "/root/token",
            "--unsafe-skip-ca-verification",
            "--auth-pass-file",
            "/root/pass",
        ],
    )?;
    let env = h2.read("/etc/k3s/k3s-server.env")?;
    ensure!(
        env.lines()
            .any(|l| l == format!("K3S_URL=https://{VIP}:9443"))
            && !env.contains("--cluster-init"),
        "{env}"
    );
    ensure!(status(h2)?["etcd"].as_array().is_some_and(|m| m.len() == 2));

    // A second run without the password keeps the VRRP version.
    let again = smartup(h1, &["init", "--vip", VIP, "--dry-run", "--exit-code"])?;
    ensure!(again.code == 0, "{}{}", again.stdout, again.stderr);
    smartup_ok(h1, &["reset", "--local", "--yes"])?;
    before.unchanged(h1)
}

#[test]
fn a_server_joins_a_cluster_that_was_built_by_hand() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(2))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    install_packaged_unit(h1)?;
    let flags = k3s_flags().join(" ");
    h1.write(
        "/etc/k3s/k3s-server.env",
        0o600,
        format!(
            "K3S_TOKEN=my_secret_token\nK3S_EXTRA_FLAGS=\"--cluster-init --tls-san {VIP} {flags}\"\n"
        ),
    )?;
    h1.write(
        "/etc/keepalived/keepalived.conf",
        0o644,
        format!(
            "vrrp_instance VI_1 {{\n state BACKUP\n interface eth0\n virtual_router_id 51\n \
             priority 100\n authentication {{\n  auth_type PASS\n  auth_pass mypasswd\n }}\n \
             virtual_ipaddress {{\n  {VIP}\n }}\n}}\n"
        ),
    )?;
    h1.sh(
        "firewall-cmd -q --add-rich-rule='rule protocol value=\"vrrp\" accept' &&
         firewall-cmd -q --add-port=8472/udp --add-port=9443/tcp --add-port=2379-2380/tcp &&
         systemctl start keepalived k3s-server",
    )?;
    wait_for_api(&lab)?;

    let token = h1.read("/var/lib/rancher/k3s/server/node-token")?;
    h2.write("/root/token", 0o600, token)?;
    h2.write("/root/pass", 0o600, "mypasswd\n")?;
    let join = ["join", "--role", "server", "--vip", VIP];
    let secrets = [
        "--token-file",
        "/root/token",
        "--auth-pass-file",
        "/root/pass",
    ];
    smartup_ok(h2, &[join.as_slice(), &secrets].concat())?;

    let conf = h2.read("/etc/keepalived/keepalived.conf")?;
    ensure!(conf.contains("virtual_router_id 51"), "{conf}");
    ensure!(status(h2)?["etcd"].as_array().is_some_and(|m| m.len() == 2));
    ensure!(vip_holders(&[h1, h2])? == ["h1"]);
    Ok(())
}
