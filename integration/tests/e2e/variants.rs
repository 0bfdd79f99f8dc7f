//! Tests a cluster that has one server of each host variant.

use anyhow::{Result, bail, ensure};
use integration::{Lab, LabSpec, Variant};

use crate::common::{
    Before, Control, create_join_token, failover, in_parallel, init, join, vip_holders,
    wait_for_healthy_cluster, yaml,
};

#[test]
fn debian_12_13_and_testing_form_a_cluster_fail_over_and_reset() -> Result<()> {
    let spec = LabSpec::hosts(2)
        .and(1, Variant::Debian12)
        .and(1, Variant::Testing);
    let lab = Lab::up(&spec)?;
    let [workstation, debian13, debian12, testing] = lab.hosts() else {
        bail!("the lab must have four hosts")
    };
    let servers = [testing, debian13, debian12];
    for server in servers {
        let query = "dpkg-query -W keepalived firewalld nftables openssh-server systemd";
        eprintln!("{}: {}", server.name(), server.sh(query)?);
    }
    // smartup reaches the newest host through sudo-rs.
    testing.sh("useradd -m admin
         install -D -o admin -m 600 /root/.ssh/authorized_keys ~admin/.ssh/authorized_keys
         chown -R admin ~admin")?;
    let sudoers = "admin ALL=(ALL) NOPASSWD: ALL\n";
    testing.write("/etc/sudoers.d/admin", 0o440, sudoers)?;
    let sudo = workstation.sh(&format!("ssh admin@{} sudo --version 2>&1", testing.name()))?;
    ensure!(sudo.contains("sudo-rs"), "{sudo}");
    let hosts = [
        "h4, role: server, ssh: {user: admin}",
        "h2, role: server",
        "h3, role: server",
    ];
    let control = Control::on(&lab, workstation.name(), &yaml("", &hosts))?;
    let before = in_parallel(servers.map(|server| {
        move || {
            // Some units run only at the first boot.
            server.reboot()?;
            Before::of(server)
        }
    }))?;

    // Two servers join at the same time, although etcd admits only one member at a time.
    init(testing)?;
    let token = &create_join_token(testing, "server")?;
    in_parallel([debian13, debian12].map(|host| move || join(host, "server", token)?.checked()))?;
    wait_for_healthy_cluster(&servers, &[])?;

    // The newest keepalived holds the VIP first, and an older release takes over.
    ensure!(vip_holders(&servers)? == [testing.name()]);
    failover(&lab, &servers, &[])?;
    failover(&lab, &servers, &[])?;

    control.apply_ok(&[])?;
    control.ensure_converged()?;
    control.run("doctor", &[])?.checked()?;
    control.run("reset", &["--yes"])?.checked()?;
    let hosts = std::iter::zip(before, servers);
    in_parallel(hosts.map(|(before, server)| move || before.unchanged_after_reboot(server)))?;
    lab.down()
}
