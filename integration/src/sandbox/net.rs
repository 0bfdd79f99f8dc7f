//! The lab network and its faults. The network is a bridge in a dedicated namespace, with one port
//! per host. If the lab has routed hosts, the namespace has a second bridge and acts as the router.
//!
//! The bridge stores partitions, cuts and packet loss by port name. Like real network faults, the
//! faults therefore persist when a host reboots.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::layout::{Address, HostPlan, LabLayout, PREFIX, PREFIX6, Segment};
use crate::util::run::{run, run_with};

const SWITCH: &str = "switch";
const PROBE: &str = "probe";

/// Builds a command that runs in a network namespace of the lab. Uses `nsenter`, because
/// `ip netns exec` would remount /sys and hide the cgroups.
pub(crate) fn inside(layout: &LabLayout, part: &str) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", layout.namespace_file(part).display()))
        .arg("--");
    command
}

/// Builds a command that runs in the probe's network namespace.
pub(crate) fn inside_probe(layout: &LabLayout) -> Command {
    inside(layout, PROBE)
}

/// Builds a command that runs in the network namespace of the bridge.
pub(crate) fn inside_switch(layout: &LabLayout) -> Command {
    inside(layout, SWITCH)
}

pub(crate) fn add_tap(layout: &LabLayout, name: &str) -> Result<()> {
    let commands = format!("tuntap add {name} mode tap\nlink set {name} master br0 up");
    batch(&layout.namespace(SWITCH), &commands)
}

/// Moves only the calling thread into the network namespace that `file` refers to.
pub(crate) fn enter(file: &Path) -> Result<()> {
    let network = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
        .context("cannot enter the network")
}

/// Moves only the calling thread into the probe's network namespace.
pub(crate) fn enter_probe(layout: &LabLayout) -> Result<()> {
    enter(&layout.namespace_file(PROBE))
}

/// Creates the lab network: the bridge, the probe's interface, and the router if a host is in the
/// routed segment.
pub(crate) fn create(layout: &LabLayout, hosts: &[HostPlan]) -> Result<()> {
    let probe = Address::probe();
    run(Command::new("ip").args(["netns", "add", &layout.namespace(SWITCH)]))?;
    batch(
        &layout.namespace(SWITCH),
        &format!("link set lo up\n{}", bridge_commands(Segment::Main)),
    )?;
    run_with(
        inside(layout, SWITCH).args(["nft", "-f", "-"]),
        rules(hosts).as_bytes(),
    )?;
    run(Command::new("ip").args(["netns", "add", &layout.namespace(PROBE)]))?;
    batch(
        &layout.namespace(PROBE),
        &format!(
            "link set lo up
             link add eth0 type veth peer name probe netns {}
             addr add {}/{PREFIX} dev eth0
             addr add {}/{PREFIX6} dev eth0 nodad
             link set eth0 up",
            layout.namespace(SWITCH),
            probe.v4,
            probe.v6
        ),
    )?;
    batch(&layout.namespace(SWITCH), "link set probe master br0 up")?;
    if hosts.iter().any(|host| host.segment == Segment::Routed) {
        add_router(layout)?;
    }
    Ok(())
}

fn bridge_commands(segment: Segment) -> String {
    let (bridge, Address { v4, v6 }) = (segment.bridge(), segment.gateway());
    // Without a fixed MAC address, a bridge uses the address of a port. A reboot of that port's
    // host would then invalidate the gateway's entry in every ARP cache.
    let network = v4.octets()[1];
    format!(
        "link add {bridge} address 02:79:00:00:ff:{network:02x} type bridge mcast_snooping 0 forward_delay 0
         addr add {v4}/{PREFIX} dev {bridge}
         addr add {v6}/{PREFIX6} dev {bridge} nodad
         link set {bridge} up"
    )
}

/// Creates the routed segment, and forwards packets between both segments.
fn add_router(layout: &LabLayout) -> Result<()> {
    // Packets to other networks time out, as they do in a lab without a router.
    batch(
        &layout.namespace(SWITCH),
        &format!(
            "{}
             route add blackhole 0.0.0.0/0
             route add blackhole ::/0",
            bridge_commands(Segment::Routed)
        ),
    )?;
    run(inside(layout, SWITCH).args([
        "sysctl",
        "-qw",
        "net.ipv4.ip_forward=1",
        "net.ipv6.conf.all.forwarding=1",
    ]))?;
    let (network, gateway) = (Segment::Routed.network(), Segment::Main.gateway());
    batch(
        &layout.namespace(PROBE),
        &format!(
            "route add {}/{PREFIX} via {}
             route add {}/{PREFIX6} via {} dev eth0",
            network.v4, gateway.v4, network.v6, gateway.v6
        ),
    )
}

/// Creates a new network namespace and a bridge port for a host, so that no address from an earlier
/// boot remains.
pub(crate) fn attach(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let name = host.name();
    detach(layout, &name)?;
    let (address, gateway) = (host.address(), host.segment.gateway());
    run(Command::new("ip").args(["netns", "add", &layout.namespace(&name)]))?;
    // The unreachable route is for the cloud metadata service, which the kubelet queries at
    // startup.
    batch(
        &layout.namespace(&name),
        &format!(
            "link set lo up
             link add eth0 address 02:79:00:00:00:{:02x} type veth peer name {name} netns {}
             addr add {}/{PREFIX} brd + dev eth0
             addr add {}/{PREFIX6} dev eth0 nodad
             link set eth0 up
             route add default via {}
             route add default via {} dev eth0
             route add unreachable 169.254.169.254/32",
            host.number,
            layout.namespace(SWITCH),
            address.v4,
            address.v6,
            gateway.v4,
            gateway.v6
        ),
    )?;
    let state = if layout.unplugged(&name).exists() {
        "down"
    } else {
        "up"
    };
    batch(
        &layout.namespace(SWITCH),
        &format!("link set {name} master {} {state}", host.segment.bridge()),
    )
}

/// Adds `eth1` with this address and prefix to a running host, on the bridge of `eth0`.
pub(crate) fn add_nic(layout: &LabLayout, host: &HostPlan, address: &str) -> Result<()> {
    let name = host.name();
    let port = second_port(&name);
    batch(
        &layout.namespace(&name),
        &format!(
            "link add eth1 address 02:79:00:00:01:{:02x} type veth peer name {port} netns {}
             addr add {address} dev eth1
             link set eth1 up",
            host.number,
            layout.namespace(SWITCH)
        ),
    )?;
    batch(
        &layout.namespace(SWITCH),
        &format!("link set {port} master {} up", host.segment.bridge()),
    )
}

/// Returns the name of the bridge port of a host's `eth1`.
fn second_port(host: &str) -> String {
    format!("{host}-eth1")
}

/// Immediately disconnects a host from the network, and deletes the host's network namespace with
/// all addresses.
pub(crate) fn detach(layout: &LabLayout, host: &str) -> Result<()> {
    if !layout.namespace_file(host).exists() {
        return Ok(());
    }
    // Delete the port first, because an abandoned namespace responds to ARP and ping until the
    // namespace is destroyed. The port is already gone if the host deleted its own interface.
    let _ = unlink(layout, host);
    run(Command::new("ip").args(["netns", "del", &layout.namespace(host)])).map(drop)
}

/// Deletes the host's bridge ports, which also deletes the host's interfaces.
pub(crate) fn unlink(layout: &LabLayout, host: &str) -> Result<()> {
    let delete = |port: &str| batch(&layout.namespace(SWITCH), &format!("link del {port}"));
    let deleted = delete(host);
    // Most hosts have no second port.
    let _ = delete(&second_port(host));
    deleted
}

pub(crate) fn remove(layout: &LabLayout) -> Result<()> {
    let prefix = layout.namespace("");
    let Ok(entries) = std::fs::read_dir("/run/netns") else {
        return Ok(());
    };
    for entry in entries {
        let name = entry
            .context("cannot list the network namespaces")?
            .file_name();
        if let Some(name) = name.to_str().filter(|name| name.starts_with(&prefix)) {
            run(Command::new("ip").args(["netns", "del", name]))?;
        }
    }
    Ok(())
}

/// Returns whether the network namespaces for this lab ID exist. The namespaces can be left over,
/// or belong to a lab in another state directory.
pub(crate) fn exists(layout: &LabLayout) -> bool {
    Path::new(&layout.namespace_file(SWITCH)).exists()
}

/// Connects or disconnects the host's network cable. A disconnected interface has no carrier.
pub(crate) fn plug(layout: &LabLayout, host: &str, plugged: bool) -> Result<()> {
    let marker = layout.unplugged(host);
    if plugged {
        if marker.exists() {
            std::fs::remove_file(&marker)
                .with_context(|| format!("cannot remove {}", marker.display()))?;
        }
    } else {
        std::fs::write(&marker, "")
            .with_context(|| format!("cannot write {}", marker.display()))?;
    }
    let state = if plugged { "up" } else { "down" };
    if layout.namespace_file(host).exists() {
        batch(
            &layout.namespace(SWITCH),
            &format!("link set {host} {state}"),
        )?;
    }
    Ok(())
}

/// Starts or stops silently dropping all packets to and from a host.
pub(crate) fn silence(layout: &LabLayout, host: &str, silent: bool) -> Result<()> {
    set(layout, "silent", &format!("\"{host}\""), silent)
}

/// Starts or stops silently dropping all packets between two hosts.
pub(crate) fn cut(layout: &LabLayout, a: &str, b: &str, cut: bool) -> Result<()> {
    set(
        layout,
        "cuts",
        &format!("\"{a}\" . \"{b}\", \"{b}\" . \"{a}\""),
        cut,
    )
}

/// Drops `percent` percent of the host's packets in both directions.
pub(crate) fn lose(layout: &LabLayout, host: &str, percent: u8) -> Result<()> {
    let rule = match percent {
        0 => String::new(),
        // nft refuses a comparison that is always true.
        100.. => format!("add rule bridge lab loss_{host} drop"),
        percent => {
            format!("add rule bridge lab loss_{host} numgen random mod 100 < {percent} drop")
        }
    };
    nft(
        layout,
        &format!("flush chain bridge lab loss_{host}\n{rule}\n"),
    )
}

fn set(layout: &LabLayout, name: &str, elements: &str, present: bool) -> Result<()> {
    // nft fails to delete a missing element, but accepts adding an existing element. Therefore,
    // always add first.
    let verbs: &[&str] = if present {
        &["add"]
    } else {
        &["add", "delete"]
    };
    let commands = verbs
        .iter()
        .map(|verb| format!("{verb} element bridge lab {name} {{ {elements} }}\n"));
    nft(layout, &commands.collect::<String>())
}

fn rules(hosts: &[HostPlan]) -> String {
    let each = |line: fn(&str) -> String| {
        hosts
            .iter()
            .map(|host| line(&host.name()))
            .collect::<String>()
    };
    let losses = each(|name| {
        format!(
            "chain loss_{name} {{ }}
"
        )
    });
    let arriving = each(|name| {
        format!(
            "iifname \"{name}\" jump loss_{name}
"
        )
    });
    let leaving = each(|name| {
        format!(
            "oifname \"{name}\" jump loss_{name}
"
        )
    });
    format!(
        "table bridge lab {{
            set cuts {{ type ifname . ifname; }}
            set silent {{ type ifname; }}
            {losses}
            chain passing {{
                type filter hook forward priority 0
                iifname . oifname @cuts drop
                iifname @silent drop
                oifname @silent drop
                {arriving}
                {leaving}
            }}
            chain arriving {{
                type filter hook input priority 0
                iifname @silent drop
                {arriving}
            }}
            chain leaving {{
                type filter hook output priority 0
                oifname @silent drop
                {leaving}
            }}
        }}\n"
    )
}

fn nft(layout: &LabLayout, commands: &str) -> Result<()> {
    run_with(
        inside(layout, SWITCH).args(["nft", "-f", "-"]),
        commands.as_bytes(),
    )
    .map(drop)
}

fn batch(namespace: &str, lines: &str) -> Result<()> {
    run_with(
        Command::new("ip").args(["-n", namespace, "-batch", "-"]),
        lines.as_bytes(),
    )
    .map(drop)
    .with_context(|| format!("cannot set up the network namespace {namespace}"))
}
