//! Tests host network setups: overlapping ranges, routed nodes, router advertisements, a second NIC
//! and systemd-networkd. These cases need no Kubernetes cluster.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, until};
use serde_json::Value;

use crate::common::{
    Control, VIP, WAIT_TIMEOUT, events, init_until, smartup, smartup_ok, vip_holders, yaml,
};

const DRY_RUN: [&str; 4] = ["init", "--vip", VIP, "--dry-run"];

/// Sends one router advertisement with a router lifetime of 9000 s (RFC 4861, section 4.2).
const ADVERTISE_ROUTER: &str = r#"
import socket, struct
s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
packet = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 9000, 0, 0)
s.sendto(packet, ("ff02::1", 0, 0, socket.if_nametoindex("eth0")))
"#;

#[test]
fn smartup_adapts_to_the_network_of_the_host() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(3).routed(&[3]))?;
    let (h1, h2) = (lab.host("h1")?, lab.host("h2")?);
    let control = Control::on(&lab, "h2", "")?;
    an_overlap_is_refused(h1)?;
    only_a_server_needs_the_subnet_of_the_vip(&control)?;
    a_later_sysctl_file_causes_a_warning(h1)?;
    a_second_nic_is_no_address_conflict(&lab, &control, h1)?;
    // The remaining cases leave their host partly set up.
    an_advertised_default_route_survives(h1, h2)?;
    networkd_keeps_an_added_address(h2)
}

fn an_overlap_is_refused(host: &Host) -> Result<()> {
    let other_pod_network = [&DRY_RUN[..], &["--k3s-arg=--cluster-cidr=10.52.0.0/16"]].concat();
    for (object, range, target) in [
        ("address", "10.42.0.11/24", "dev eth0"),
        ("route", "10.42.7.0/24", "via 10.79.0.1"),
    ] {
        host.sh(&format!("ip {object} add {range} {target}"))?;
        let refusal = smartup(host, &DRY_RUN)?;
        let terms = ["network-overlap", range, "cluster-cidr"];
        ensure!(
            refusal.code == 4 && terms.iter().all(|term| refusal.stderr.contains(term)),
            "{refusal:?}"
        );
        smartup_ok(host, &other_pod_network)?;
        host.sh(&format!("ip {object} del {range} {target}"))?;
    }
    Ok(())
}

fn only_a_server_needs_the_subnet_of_the_vip(control: &Control<'_>) -> Result<()> {
    for (role, code) in [("agent", 0), ("witness", 0), ("server", 2)] {
        let routed = format!("h3, role: {role}");
        let hosts = ["h1, role: server", "h2, role: server", routed.as_str()];
        control.write_config(&yaml("", &hosts))?;
        let plan = control.run("plan", &[])?;
        ensure!(plan.code == code, "a routed {role}: {plan:?}");
    }
    Ok(())
}

fn a_later_sysctl_file_causes_a_warning(host: &Host) -> Result<()> {
    let (earlier, later) = ("/etc/sysctl.d/10-x.conf", "/etc/sysctl.d/99-x.conf");
    host.write(earlier, 0o644, "net.bridge.bridge-nf-call-iptables = 0\n")?;
    host.write(later, 0o644, "net.ipv4.ip_forward = 0\n")?;
    let output = smartup_ok(host, &[&DRY_RUN[..], &["--events", "json"]].concat())?;
    let all = events(&output)?;
    let warnings: Vec<&str> = all
        .iter()
        .filter(|event| event["event"] == "warning")
        .filter_map(|event| event["message"].as_str())
        .filter(|message| message.starts_with("boot-settings"))
        .collect();
    ensure!(
        warnings.len() == 1 && warnings[0].contains(later),
        "{output}"
    );
    host.run(["rm", earlier, later]).map(drop)
}

fn a_second_nic_is_no_address_conflict(
    lab: &Lab,
    control: &Control<'_>,
    holder: &Host,
) -> Result<()> {
    holder.add_nic("10.79.0.61/24")?;
    holder.sh("sysctl -qw net.ipv4.conf.all.arp_ignore=0 net.ipv4.conf.eth1.arp_ignore=0")?;
    let config = format!(
        "vrrp_instance api {{
            interface eth0
            version 3
            virtual_router_id 200
            advert_int 0.1
            virtual_ipaddress {{
                {VIP}/24
            }}
        }}\n"
    );
    holder.write("/etc/keepalived/keepalived.conf", 0o644, config)?;
    holder.run(["systemctl", "restart", "keepalived"])?;
    until("keepalived assigns the VIP", WAIT_TIMEOUT, || {
        Ok(vip_holders(&[holder])?.pop())
    })?;

    control.write_config(&yaml("", &["h2, role: server"]))?;
    let finding = vip_finding(control)?;
    ensure!(finding["verdict"] == "ok", "{finding}");

    // Another machine with the same address is still a conflict.
    let address = format!("{VIP}/32");
    let on_probe = |verb: &str| {
        let command = ["ip", "address", verb, address.as_str(), "dev", "eth0"];
        lab.probe().exec(command)?.checked()
    };
    on_probe("add")?;
    let finding = vip_finding(control)?;
    ensure!(finding["verdict"] == "fail", "{finding}");
    on_probe("del")?;

    holder.sh("systemctl stop keepalived; rm /etc/keepalived/keepalived.conf; ip link del eth1")?;
    Ok(())
}

fn vip_finding(control: &Control<'_>) -> Result<Value> {
    let doctor = control.run("doctor", &["--checks", "vip", "-o", "json"])?;
    let findings: Vec<Value> =
        serde_json::from_str(&doctor.stdout).with_context(|| format!("{doctor:?}"))?;
    findings
        .into_iter()
        .find(|found| found["check"] == "vip")
        .with_context(|| format!("{doctor:?}"))
}

fn an_advertised_default_route_survives(host: &Host, router: &Host) -> Result<()> {
    host.sh("ip -6 route del default
         sysctl -qw net.ipv6.conf.all.forwarding=0 net.ipv6.conf.eth0.accept_ra=1")?;
    let has_route = || -> Result<bool> {
        let defaults = host.sh("ip -6 route show default proto ra")?;
        Ok(!defaults.trim().is_empty())
    };
    until("the host learns a default route", WAIT_TIMEOUT, || {
        router.run(["python3", "-c", ADVERTISE_ROUTER])?;
        Ok(has_route()?.then_some(()))
    })?;
    prepare_until(host, "fd79::200", "kernel settings")?;
    let forwarding = host.read("/proc/sys/net/ipv6/conf/all/forwarding")?;
    ensure!(forwarding.trim() == "1", "IPv6 forwarding is disabled");
    ensure!(has_route()?, "the default route was removed");
    let file = host.read("/etc/sysctl.d/90-smartup.conf")?;
    ensure!(file.contains("net.ipv6.conf.eth0.accept_ra = 2"), "{file}");
    Ok(())
}

fn networkd_keeps_an_added_address(host: &Host) -> Result<()> {
    const ADDED: &str = "10.79.0.201/24";
    // Lab hosts have no udev. systemd-networkd waits for udev unless /sys is read-only.
    host.write(
        "/etc/systemd/system/systemd-networkd.service.d/lab.conf",
        0o644,
        "[Service]\nBindReadOnlyPaths=/sys\n",
    )?;
    // netplan also generates its files in /run.
    let network = format!(
        "[Match]\nName=eth0\n[Network]\nAddress={}/24\nGateway=10.79.0.1\nIPv6AcceptRA=no\n",
        host.ipv4()
    );
    host.write("/run/systemd/network/10-lab.network", 0o644, network)?;
    let configure = |command: &str| {
        host.sh(&format!(
            "{command}; /usr/lib/systemd/systemd-networkd-wait-online -i eth0"
        ))
    };
    let add = format!("ip address add {ADDED} dev eth0");
    let has_address = || -> Result<bool> { Ok(host.addresses()?.iter().any(|own| own == ADDED)) };
    configure("systemctl daemon-reload; systemctl start systemd-networkd")?;

    host.sh(&add)?;
    configure("networkctl reconfigure eth0")?;
    until("systemd-networkd removes the address", WAIT_TIMEOUT, || {
        Ok((!has_address()?).then_some(()))
    })?;

    prepare_until(host, VIP, "reload systemd-networkd.service")?;
    let drop_in = "/etc/systemd/network/10-lab.network.d/90-smartup.conf";
    until("systemd-networkd loads the drop-in", WAIT_TIMEOUT, || {
        let status = configure("networkctl status --full --lines=0 eth0")?;
        Ok(status.contains(drop_in).then_some(()))
    })?;
    host.sh(&add)?;
    for command in [
        "networkctl reconfigure eth0",
        "systemctl restart systemd-networkd",
    ] {
        configure(command)?;
        ensure!(has_address()?, "`{command}` removed the address");
    }
    Ok(())
}

/// Runs `smartup init` up to `step`. Stops k3s in case smartup started it before being killed.
fn prepare_until(host: &Host, vip: &str, step: &str) -> Result<()> {
    let event = init_until(host, &["--vip", vip], step)?;
    ensure!(event["outcome"] == "changed", "{event}");
    host.exec(["systemctl", "stop", "k3s-server"]).map(drop)
}
