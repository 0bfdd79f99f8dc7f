//! The wire: a bridge in a namespace of its own, one port per host, and the faults that can be put
//! on it. If the lab has routed hosts, the namespace has a second bridge and acts as the router.
//!
//! Partitions, cuts and losses are kept by the bridge under the port's name, so they outlast a
//! host's reboot as a broken network does.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::layout::{Address, HostPlan, LabLayout, PREFIX, PREFIX6, Segment};
use crate::run::{run, run_with};

const SWITCH: &str = "switch";
const PROBE: &str = "probe";

/// A command in one of the lab's network namespaces. `nsenter` rather than `ip netns exec`, which
/// would mount /sys anew and hide the control groups.
pub(crate) fn inside(layout: &LabLayout, part: &str) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", layout.namespace_file(part).display()))
        .arg("--");
    command
}

/// The same for the probe.
pub(crate) fn inside_probe(layout: &LabLayout) -> Command {
    inside(layout, PROBE)
}

/// Brings this thread, and no other, into the network of that namespace file.
pub(crate) fn enter(file: &Path) -> Result<()> {
    let network = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
        .context("cannot enter the network")
}

/// The same for the probe's.
pub(crate) fn enter_probe(layout: &LabLayout) -> Result<()> {
    enter(&layout.namespace_file(PROBE))
}

/// Creates the bridge and the probe's interface, and the router if a host needs one.
pub(crate) fn lay(layout: &LabLayout, hosts: &[HostPlan]) -> Result<()> {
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

/// Returns the `ip` commands that create the bridge of a segment, with the gateway's addresses.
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

/// Gives the host a fresh namespace and a port: nothing of an earlier boot's addresses can be left.
pub(crate) fn attach(layout: &LabLayout, host: &HostPlan) -> Result<()> {
    let name = host.name();
    detach(layout, &name)?;
    let (own, gateway) = (host.address(), host.segment.gateway());
    run(Command::new("ip").args(["netns", "add", &layout.namespace(&name)]))?;
    // The unreachable route is for a cloud's metadata service, which kubelet asks for at its start.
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
            own.v4,
            own.v6,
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

/// Takes the host off the wire, at once, with all its addresses.
pub(crate) fn detach(layout: &LabLayout, host: &str) -> Result<()> {
    if !layout.namespace_file(host).exists() {
        return Ok(());
    }
    // The port first: an abandoned namespace still answers ARP and ping for as long as it is there.
    // It may be gone already, when the host broke its own interface.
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

/// Removes all of the lab's namespaces.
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

/// Whether a lab of this name has left namespaces, or another state folder's lab uses them.
pub(crate) fn exists(layout: &LabLayout) -> bool {
    Path::new(&layout.namespace_file(SWITCH)).exists()
}

/// Pulls the host's cable or plugs it in: its interface loses its carrier.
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

/// Silently drops all that the host sends and would receive, or no longer does.
pub(crate) fn silence(layout: &LabLayout, host: &str, silent: bool) -> Result<()> {
    set(layout, "silent", &format!("\"{host}\""), silent)
}

/// Silently drops all between two hosts, or no longer does.
pub(crate) fn cut(layout: &LabLayout, a: &str, b: &str, cut: bool) -> Result<()> {
    set(
        layout,
        "cuts",
        &format!("\"{a}\" . \"{b}\", \"{b}\" . \"{a}\""),
        cut,
    )
}

/// Loses this share of the host's packets, in both directions.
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
    // Deleting what is not there is an error, adding what is there is not: add first.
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
