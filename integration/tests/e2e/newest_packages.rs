//! Takes a cluster through its life cycle on the packages of Debian testing, which the next releases
//! of Debian and Ubuntu will have.

use anyhow::{Result, ensure};
use integration::{Host, Lab, LabSpec, Variant};

use crate::common::{
    VIP, create_join_token, init_until, join, smartup_ok, wait_for_api, wait_for_healthy_cluster,
};

/// A second port of sshd. Since OpenSSH 10.4, `sshd -T` prints `Port` instead of `port`.
const SSH: &str = "2222";

#[test]
fn without_a_firewall() -> Result<()> {
    life_cycle("auto", |_| Ok(()))
}

/// Since firewalld 2.5.0, the unit is active before the daemon is on D-Bus.
#[test]
fn with_firewalld() -> Result<()> {
    life_cycle("firewalld", |_| Ok(()))
}

#[test]
fn with_ufw() -> Result<()> {
    let package = std::fs::read(integration::newest_ufw_package()?)?;
    life_cycle("auto", |host| {
        host.write("/root/ufw.deb", 0o644, &package)?;
        host.sh(&format!(
            "DEBIAN_FRONTEND=noninteractive dpkg -i /root/ufw.deb
             ufw logging off; ufw allow 22/tcp; ufw allow {SSH}/tcp; ufw --force enable"
        ))
        .map(drop)
    })
}

/// Creates a server in the firewall `mode` and an agent node, and then reboots and resets the server.
fn life_cycle(mode: &str, prepare: impl Fn(&Host) -> Result<()>) -> Result<()> {
    let spec = LabSpec::hosts(0).and(2, Variant::Testing);
    let lab = Lab::up(&spec.with_fastest_kubernetes())?;
    let (server, agent) = (lab.host("h1")?, lab.host("h2")?);
    for host in [server, agent] {
        host.sh(&format!(
            "systemctl -q disable --now firewalld
             printf 'Port 22\\nPort {SSH}\\n' > /etc/ssh/sshd_config.d/port.conf
             systemctl restart ssh"
        ))?;
        prepare(host)?;
    }
    let check_ssh = || {
        let login = server.ssh_command(["-p", SSH, "true"]).status()?;
        ensure!(login.success(), "the SSH port {SSH} is blocked");
        Ok(())
    };

    smartup_ok(server, &["init", "--vip", VIP, "--firewall", mode])?;
    join(agent, "agent", &create_join_token(server, "agent")?)?.checked()?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    check_ssh()?;

    server.reboot()?;
    wait_for_api(&lab)?;
    wait_for_healthy_cluster(&[server], &[agent])?;
    smartup_ok(server, &["doctor", "--local", "--checks", "firewall-rules"])?;
    check_ssh()?;

    for host in [agent, server] {
        smartup_ok(host, &["reset", "--local", "--yes"])?;
    }
    check_ssh()?;
    lab.down()
}

/// Checks that the k3s unit waits until a firewalld that has just started has loaded its rules.
#[test]
fn k3s_waits_for_the_rules_of_firewalld() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(0).and(1, Variant::Testing))?;
    let h1 = lab.host("h1")?;
    init_until(h1, &["--vip", VIP], "firewall rules")?;

    // The command replaces k3s, and fails without the rules.
    h1.sh(
        r"mkdir -p /etc/k3s /run/systemd/system/k3s-server.service.d; touch /etc/k3s/k3s-server.env
          printf '[Service]\nType=oneshot\nRestart=no\nExecStart=\nExecStartPost=\nExecStart=nft list chain inet firewalld filter_IN_public\n' \
            > /run/systemd/system/k3s-server.service.d/zz.conf
          systemctl daemon-reload; systemctl stop firewalld
          systemctl start firewalld; systemctl start k3s-server",
    )?;
    lab.down()
}
