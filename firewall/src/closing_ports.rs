//! Lists the listening ports that become unreachable when firewalld starts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use config::{PortProtocol, PortRange};
use system::{Machine, Result, StateChange};

use crate::{FirewallRule, FirewallRules, ssh};

/// The ports of DHCP clients for IPv4 and IPv6, which keep working behind firewalld.
const DHCP_CLIENTS: [u16; 2] = [68, 546];

/// Returns one change for each listening port that no required rule covers.
pub(crate) async fn closing_ports(
    machine: &Machine,
    rules: &FirewallRules,
) -> Result<Vec<StateChange>> {
    let required = rules.required_rules();
    let ssh_ports = ssh::ssh_ports(machine).await?;

    let mut closing = BTreeMap::new();
    for listener in system::listeners(machine)? {
        let port = listener.port;
        let protocol = listener.protocol;
        if will_close(listener.address, port, protocol, &required, &ssh_ports) {
            closing.entry((port, protocol.as_str())).or_insert(listener);
        }
    }

    Ok(closing
        .iter()
        .map(|((port, protocol), listener)| {
            StateChange::new(format!(
                "close {port}/{protocol} ({})",
                listener.process_name(machine)
            ))
        })
        .collect())
}

fn will_close(
    address: IpAddr,
    port: u16,
    protocol: PortProtocol,
    required: &[FirewallRule],
    ssh_ports: &BTreeSet<u16>,
) -> bool {
    let keeps_working = match protocol {
        PortProtocol::Tcp => ssh_ports.contains(&port),
        PortProtocol::Udp => DHCP_CLIENTS.contains(&port),
    };
    let rule = FirewallRule::Port {
        ports: PortRange::single(port),
        protocol,
    };
    !(keeps_working
        || address.to_canonical().is_loopback()
        || required.iter().any(|wider| wider.covers(&rule)))
}

#[cfg(test)]
mod tests {
    use config::Role;

    use super::*;
    use crate::requirements::tests::allowing;

    #[test]
    fn reachable_ports_without_a_rule_close() {
        let required = allowing(Role::Agent, &["9000-9200/tcp"], &[]).required_rules();
        let (tcp, udp) = (PortProtocol::Tcp, PortProtocol::Udp);
        for (address, port, protocol, expected) in [
            ("0.0.0.0", 2049, tcp, true),
            ("fd00::11", 9100, udp, true),
            ("::", 68, tcp, true),
            ("::", 9100, tcp, false),
            ("::", 10250, tcp, false),
            ("::", 2222, tcp, false),
            ("10.0.0.11", 68, udp, false),
            ("fe80::1", 546, udp, false),
            ("127.0.0.53", 53, udp, false),
            ("::ffff:127.0.0.1", 8080, tcp, false),
        ] {
            let (address, ssh) = (address.parse().unwrap(), BTreeSet::from([2222]));
            let closes = will_close(address, port, protocol, &required, &ssh);
            assert_eq!(closes, expected, "{address} {port}/{protocol}");
        }
    }
}
