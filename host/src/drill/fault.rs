//! Injects the faults of a drill on a server, and reverts the faults.

use std::time::Duration;

use config::{InterfaceName, Role, Vip};
use k3s::K3sHost;
use remote::drill::DrillFault;
use rustix::process::Signal;
use serde::Deserialize;
use system::{Context as _, Error, Result, UndoTimer, run_ip};

/// The systemd unit that reverts a fault, even if smartup is terminated.
pub const UNDO_UNIT: &str = "smartup-drill.service";

/// The maximum duration of a drill fault, after which the host reverts the fault automatically. The
/// duration is below the 40 s after which Kubernetes marks a node as unhealthy
/// (kube-controller-manager, `--node-monitor-grace-period`).
pub const MAX_FAULT_DURATION: Duration = Duration::from_secs(30);
/// The time for which the fault `link-down` keeps the interface down. The fault cannot be reverted
/// earlier, because the host is unreachable.
pub const LINK_DOWN_DURATION: Duration = Duration::from_secs(10);

/// Arms the timer that reverts a fault, and then injects the fault. Returns the start time of the
/// fault according to `now`. A reboot needs no timer.
///
/// # Errors
/// Fails if the automatic revert cannot be prepared, or if the fault cannot be injected. In the
/// latter case, the armed timer reverts any partial change.
pub async fn inject_fault(
    k3s: &K3sHost,
    fault: DrillFault,
    interface: &InterfaceName,
    vip: Option<Vip>,
    now: impl Fn() -> i64,
) -> Result<i64> {
    let unit = k3s::paths::unit(k3s, Role::Server);
    let undo = undo_commands(k3s, fault, interface, vip).await?;

    if !undo.is_empty() {
        let duration = if fault == DrillFault::LinkDown {
            LINK_DOWN_DURATION
        } else {
            MAX_FAULT_DURATION
        };
        UndoTimer::named(k3s, UNDO_UNIT)
            .arm(
                &format!("Revert the fault injected by smartup drill ({fault})"),
                duration,
                &undo,
            )
            .await?;
    }

    let started_at = now();
    match fault {
        DrillFault::StopKeepalived => k3s.systemd.stop_unit(keepalived::paths::UNIT).await?,
        DrillFault::KillK3s => {
            k3s.systemd
                .signal_unit(&unit, Signal::KILL.as_raw())
                .await?;
        }
        DrillFault::FreezeK3s => {
            k3s.systemd
                .signal_unit(&unit, Signal::STOP.as_raw())
                .await?;
        }
        DrillFault::LinkDown => run_ip(k3s, &["link", "set", "dev", interface.as_str(), "down"])
            .await
            .map(drop)?,
        DrillFault::Reboot => {
            let out = k3s
                .run("systemctl", &["reboot"], Duration::from_secs(10))
                .await?;
            if !out.success() {
                return Err(Error::failed(format!(
                    "`systemctl reboot` failed: {}",
                    out.last_lines(3)
                )));
            }
        }
    }

    Ok(started_at)
}

/// Returns the commands that revert a fault. Each command is harmless if there is nothing to
/// revert.
async fn undo_commands(
    k3s: &K3sHost,
    fault: DrillFault,
    interface: &InterfaceName,
    vip: Option<Vip>,
) -> Result<Vec<Vec<String>>> {
    let unit = k3s::paths::unit(k3s, Role::Server);
    Ok(match fault {
        DrillFault::StopKeepalived => vec![to_words(&[
            "systemctl",
            "start",
            "--no-block",
            keepalived::paths::UNIT,
        ])],
        // systemd also restarts k3s automatically if the unit has a restart policy.
        DrillFault::KillK3s => vec![to_words(&["systemctl", "start", "--no-block", &unit])],
        // systemd 252 renamed this option to `--kill-whom`, but still accepts the old name.
        DrillFault::FreezeK3s => vec![to_words(&[
            "systemctl",
            "kill",
            "--kill-who=main",
            "--signal=SIGCONT",
            &unit,
        ])],
        DrillFault::LinkDown => {
            let name = interface.as_str();
            let links = run_ip(k3s, &["-j", "-d", "link", "show"]).await?;
            if let Some(vlan) = vlan_on(&links, name)? {
                return Err(Error::refused(format!(
                    "cannot take down {name}: its VLAN interface {vlan} would lose its routes"
                ))
                .hint("remove `link-down` from --faults"));
            }

            let v6 = run_ip(
                k3s,
                &["-j", "-6", "addr", "show", "dev", name, "scope", "global"],
            )
            .await?;
            let routes = [
                (
                    "-4",
                    run_ip(
                        k3s,
                        &["-4", "-o", "route", "show", "table", "all", "dev", name],
                    )
                    .await?,
                ),
                (
                    "-6",
                    run_ip(
                        k3s,
                        &["-6", "-o", "route", "show", "table", "all", "dev", name],
                    )
                    .await?,
                ),
            ];
            relink_commands(name, vip, &v6, &routes)?
        }
        DrillFault::Reboot => Vec::new(),
    })
}

fn to_words(words: &[&str]) -> Vec<String> {
    words.iter().map(|w| (*w).to_owned()).collect()
}

/// Returns the name of a VLAN interface on top of `interface`, if there is any. The kernel takes a
/// VLAN down together with its parent. Tunnels and macvlan interfaces keep their own state.
fn vlan_on(links: &str, interface: &str) -> Result<Option<String>> {
    #[derive(Deserialize)]
    struct IpLink {
        ifname: Option<String>,
        link: Option<String>,
        linkinfo: Option<IpLinkInfo>,
    }
    #[derive(Deserialize)]
    struct IpLinkInfo {
        info_kind: Option<String>,
    }
    let links: Vec<IpLink> =
        serde_json::from_str(links).context("cannot parse the output of `ip -j link`")?;
    let vlan = links.into_iter().find(|l| {
        l.link.as_deref() == Some(interface)
            && l.linkinfo.as_ref().and_then(|i| i.info_kind.as_deref()) == Some("vlan")
    });
    Ok(vlan.and_then(|l| l.ifname))
}

/// Returns the commands that bring an interface up and restore its addresses and routes.
///
/// Taking an interface down permanently removes its IPv6 addresses and all its routes. The kernel
/// recreates the entries that derive from addresses and router advertisements, and the commands
/// restore the other entries. The VIP is excluded, because keepalived manages the VIP.
fn relink_commands(
    interface: &str,
    vip: Option<Vip>,
    v6: &str,
    routes: &[(&str, String); 2],
) -> Result<Vec<Vec<String>>> {
    #[derive(Deserialize)]
    struct IpInterface {
        #[serde(default)]
        addr_info: Vec<IpAddress>,
    }
    #[derive(Deserialize)]
    struct IpAddress {
        local: Option<std::net::IpAddr>,
        prefixlen: Option<u8>,
        #[serde(default)]
        dynamic: bool,
        #[serde(default)]
        nodad: bool,
    }

    let mut commands = vec![to_words(&["ip", "link", "set", "dev", interface, "up"])];

    // Without any address, some versions of `ip` print nothing, and other versions print an empty
    // object.
    let v6 = if v6.trim().is_empty() { "[]" } else { v6 };
    let interfaces: Vec<IpInterface> =
        serde_json::from_str(v6).context("cannot parse the output of `ip -j addr`")?;
    for address in interfaces
        .into_iter()
        .flat_map(|s| s.addr_info)
        .filter(|a| !a.dynamic)
    {
        if let (Some(local), Some(length)) = (address.local, address.prefixlen)
            && vip.is_none_or(|vip| vip.addr() != local)
        {
            let nodad = address.nodad.then_some("nodad".to_owned());
            commands.push(
                [
                    to_words(&[
                        "ip",
                        "-6",
                        "address",
                        "replace",
                        &format!("{local}/{length}"),
                        "dev",
                        interface,
                    ]),
                    nodad.into_iter().collect(),
                ]
                .concat(),
            );
        }
    }

    for (family, table) in routes {
        commands.extend(
            table
                .lines()
                .filter_map(|line| reroute_command(family, line, interface)),
        );
    }

    Ok(commands)
}

/// Converts a line of `ip route show dev …` into the command that recreates the route. Returns
/// `None` if the kernel recreates the route automatically.
fn reroute_command(family: &str, line: &str, interface: &str) -> Option<Vec<String>> {
    let line: Vec<&str> = line
        .split_whitespace()
        .filter(|w| !["linkdown", "dead", "\\"].contains(w))
        .collect();
    let kinds = ["local", "broadcast", "multicast", "anycast"];
    if line.is_empty()
        || has_route_protocol(&line, "kernel")
        || has_route_protocol(&line, "ra")
        || line.first().is_some_and(|f| kinds.contains(f))
    {
        return None;
    }

    let mut command = to_words(&["ip", family, "route", "replace"]);
    command.extend(line.iter().map(|w| (*w).to_owned()));
    if !line.contains(&"dev") {
        command.extend(to_words(&["dev", interface]));
    }
    Some(command)
}

/// Returns true if the words of a route line contain `proto` followed by `protocol`.
fn has_route_protocol(line: &[&str], protocol: &str) -> bool {
    line.windows(2).any(|w| w == ["proto", protocol])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_the_addresses_and_routes_of_a_link() {
        let v6 = r#"[{"ifname":"eth0","addr_info":[{"family":"inet6","local":"fd00::11","prefixlen":64,"nodad":true},{"local":"fd00::10","prefixlen":64},
            {"local":"fd01::5","prefixlen":64,"dynamic":true}]},{}]"#;
        let v4 = "default via 10.0.0.1 proto dhcp src 10.0.0.11 metric 100 \n10.0.0.0/24 proto kernel scope link src 10.0.0.11 \n\
                  10.9.0.0/16 via 10.0.0.3 linkdown \nbroadcast 10.0.0.255 table local proto kernel scope link src 10.0.0.11 \n\
                  default table 100 proto static metric 20 \\	nexthop via 10.0.0.1 dev eth0 weight 1 \n";
        let v6_routes = "fd00::/64 proto kernel metric 256 pref medium\ndefault via fe80::1 proto ra metric 1024 expires 1700sec pref medium\n\
                         multicast ff00::/8 table local proto kernel metric 256 pref medium\nfd05::/64 via fd00::1 metric 1024 pref medium\n";
        let commands = relink_commands(
            "eth0",
            "fd00::10".parse().ok(),
            v6,
            &[("-4", v4.into()), ("-6", v6_routes.into())],
        )
        .unwrap();
        insta::assert_snapshot!(commands.iter().map(|c| c.join(" ")).collect::<Vec<_>>().join("\n"), @r"
        ip link set dev eth0 up
        ip -6 address replace fd00::11/64 dev eth0 nodad
        ip -4 route replace default via 10.0.0.1 proto dhcp src 10.0.0.11 metric 100 dev eth0
        ip -4 route replace 10.9.0.0/16 via 10.0.0.3 dev eth0
        ip -4 route replace default table 100 proto static metric 20 nexthop via 10.0.0.1 dev eth0 weight 1
        ip -6 route replace fd05::/64 via fd00::1 metric 1024 pref medium dev eth0
        ");
        assert_eq!(
            relink_commands(
                "eth0",
                None,
                "",
                &[("-4", String::new()), ("-6", String::new())]
            )
            .unwrap()
            .len(),
            1
        );
    }

    #[test]
    fn detects_a_vlan_on_top_of_an_interface() {
        let vlan = r#"[{"ifname":"eth0"},{},{"ifname":"eth0.7","link":"eth0","linkinfo":{"info_kind":"vlan"}}]"#;
        assert_eq!(vlan_on(vlan, "eth0").unwrap(), Some("eth0.7".to_owned()));
        assert_eq!(vlan_on(vlan, "eth1").unwrap(), None);
        let tunnel = r#"[{"ifname":"flannel.1","link":"eth0","linkinfo":{"info_kind":"vxlan"}}]"#;
        assert_eq!(vlan_on(tunnel, "eth0").unwrap(), None);
        assert!(vlan_on("nonsense", "eth0").is_err());
    }
}
