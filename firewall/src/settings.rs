//! Evaluates whether the settings of a firewalld zone allow the traffic of a rule. This module
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use config::PortSpec;
use ipnet::IpNet;

use crate::{FirewallRule, PortProtocol, PortRange};

/// The settings of a zone, as firewalld returns the settings over D-Bus. An omitted field is empty.
#[derive(Debug, Clone, Default, zbus::DeserializeDict, zbus::Type)]
#[zbus(signature = "a{sv}")]
pub(crate) struct ZoneSettings {
    target: Option<String>,
    services: Option<Vec<String>>,
    ports: Option<Vec<(String, String)>>,
    protocols: Option<Vec<String>>,
    sources: Option<Vec<String>>,
    rules_str: Option<Vec<String>>,
}

/// The ports and protocols in the definition of a firewalld service.
#[derive(Debug, Clone, Default, zbus::DeserializeDict, zbus::Type)]
#[zbus(signature = "a{sv}")]
pub(crate) struct ServiceSettings {
    ports: Option<Vec<(String, String)>>,
    protocols: Option<Vec<String>>,
}

impl ServiceSettings {
    pub fn port_specs(&self) -> impl Iterator<Item = PortSpec> {
        port_specs(self.ports.as_deref())
    }
}

fn port_specs(ports: Option<&[(String, String)]>) -> impl Iterator<Item = PortSpec> {
    ports
        .into_iter()
        .flatten()
        .filter_map(|(ports, protocol)| format!("{ports}/{protocol}").parse().ok())
}

/// The definitions of firewalld services, by service name.
pub(crate) type Services = BTreeMap<String, ServiceSettings>;

/// The active firewalld zones by name, each with the lists `interfaces` and `sources`.
pub(crate) struct ActiveZones(pub HashMap<String, HashMap<String, Vec<String>>>);

impl ActiveZones {
    /// Returns the zone that an interface is bound to, or `None` if the interface is unbound and
    /// uses the default zone.
    pub fn zone_of_interface(&self, interface: &str) -> Option<&str> {
        self.0
            .keys()
            .map(String::as_str)
            .find(|zone| self.bound_to(zone, "interfaces").any(|i| i == interface))
    }

    /// Returns the names of the active firewalld zones with a source network that overlaps any of
    /// `subnets`.
    pub fn claiming_subnets(&self, subnets: &[IpNet]) -> BTreeSet<String> {
        let claiming = self.0.keys().filter(|zone| {
            self.bound_to(zone, "sources")
                .filter_map(|source| parse_network(source))
                .any(|source| subnets.iter().any(|n| networks_overlap(&source, n)))
        });
        claiming.cloned().collect()
    }

    pub fn has_sources(&self, zone: &str) -> bool {
        self.bound_to(zone, "sources").next().is_some()
    }

    /// Returns zone settings that contain only the sources of `zone`.
    pub fn source_settings(&self, zone: &str) -> ZoneSettings {
        ZoneSettings {
            sources: Some(self.bound_to(zone, "sources").cloned().collect()),
            ..ZoneSettings::default()
        }
    }

    fn bound_to(&self, zone: &str, kind: &str) -> impl Iterator<Item = &String> {
        self.0
            .get(zone)
            .and_then(|bound| bound.get(kind))
            .into_iter()
            .flatten()
    }
}

impl ZoneSettings {
    pub fn services(&self) -> &[String] {
        self.services.as_deref().unwrap_or_default()
    }

    pub fn rich_rules(&self) -> impl Iterator<Item = &str> {
        self.rules_str.iter().flatten().map(String::as_str)
    }

    /// Returns the ports that the zone opens, including the ports of its services.
    pub fn port_specs(&self, services: &Services) -> Vec<PortSpec> {
        let indirect = self
            .services()
            .iter()
            .filter_map(|s| services.get(s))
            .flat_map(ServiceSettings::port_specs);
        port_specs(self.ports.as_deref()).chain(indirect).collect()
    }

    /// Returns the ports that the zone opens directly, without the ports of its services.
    pub fn ports(&self, protocol: PortProtocol) -> Vec<PortRange> {
        self.ports
            .iter()
            .flatten()
            .filter(|(_, port_protocol)| port_protocol == protocol.as_str())
            .filter_map(|(ports, _)| ports.parse().ok())
            .collect()
    }

    /// Returns true if the zone allows the traffic of `rule`: through the same rule, a wider port
    /// range or network, a service, or the target `ACCEPT`.
    pub fn allows(&self, rule: &FirewallRule, services: &Services) -> bool {
        let services = || self.services().iter().filter_map(|s| services.get(s));
        match rule {
            FirewallRule::Source { net } => self
                .sources
                .as_deref()
                .unwrap_or_default()
                .iter()
                .filter_map(|s| parse_network(s))
                .any(|s| s.contains(net)),
            _ if self.target.as_deref() == Some("ACCEPT") => true,
            FirewallRule::Vrrp => {
                has_vrrp(self.protocols.as_deref())
                    || self
                        .rules_str
                        .iter()
                        .flatten()
                        .any(|r| r == FirewallRule::VRRP)
                    || services().any(|s| has_vrrp(s.protocols.as_deref()))
            }
            FirewallRule::Port { ports, protocol } => {
                let entries = self
                    .ports
                    .iter()
                    .flatten()
                    .chain(services().flat_map(|s| s.ports.iter().flatten()));
                let open: Vec<PortRange> = entries
                    .filter(|(_, port_protocol)| port_protocol == protocol.as_str())
                    .filter_map(|(p, _)| p.parse().ok())
                    .collect();
                // Several open ranges can cover the required range together.
                (ports.first..=ports.last)
                    .all(|port| open.iter().any(|o| o.covers(PortRange::single(port))))
            }
        }
    }
}

/// Returns true if the protocols include VRRP, by name or by number.
fn has_vrrp(protocols: Option<&[String]>) -> bool {
    protocols
        .into_iter()
        .flatten()
        .any(|p| p == "vrrp" || p == "112")
}

/// Parses the source of a firewalld zone as a network or a single IP address. Returns `None` for a
/// MAC address or an ipset.
pub(crate) fn parse_network(source: &str) -> Option<IpNet> {
    source
        .parse()
        .ok()
        .or_else(|| source.parse().ok().map(|ip: std::net::IpAddr| ip.into()))
}

fn networks_overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requirements::tests::port;

    fn pairs(text: &[&str]) -> Vec<(String, String)> {
        text.iter()
            .map(|t| {
                t.split_once('/')
                    .map(|(a, b)| (a.to_owned(), b.to_owned()))
                    .unwrap()
            })
            .collect()
    }

    #[test]
    fn active_zones_map_interfaces_and_sources() {
        let zone = |name: &str, kind: &str, bound: &str| {
            (name.into(), [(kind.into(), vec![bound.into()])].into())
        };
        let active = ActiveZones(HashMap::from([
            zone("work", "interfaces", "eth0"),
            zone("dmz", "sources", "10.0.0.7"),
            zone("trusted", "sources", "10.42.0.0/15"),
        ]));
        assert_eq!(active.zone_of_interface("eth0"), Some("work"));
        assert_eq!(active.zone_of_interface("eth1"), None);
        let claiming = active.claiming_subnets(&["10.0.0.0/24".parse().unwrap()]);
        assert_eq!(claiming, BTreeSet::from(["dmz".to_owned()]));
        let pods = FirewallRule::Source {
            net: "10.42.0.0/16".parse().unwrap(),
        };
        let none = Services::new();
        assert!(active.source_settings("trusted").allows(&pods, &none));
        assert!(!active.source_settings("work").allows(&pods, &none));
    }

    #[test]
    fn a_port_is_allowed_directly_or_by_a_range_or_service() {
        let mut services = Services::new();
        services.insert(
            "etcd-server".into(),
            ServiceSettings {
                ports: Some(pairs(&["2380/tcp"])),
                protocols: None,
            },
        );
        services.insert(
            "etcd-client".into(),
            ServiceSettings {
                ports: Some(pairs(&["2379/tcp"])),
                protocols: None,
            },
        );
        let zone = ZoneSettings {
            target: Some("default".into()),
            services: Some(vec![
                "ssh".into(),
                "etcd-server".into(),
                "etcd-client".into(),
            ]),
            ports: Some(pairs(&["10000-11000/tcp", "8472/udp", "53/sctp"])),
            ..ZoneSettings::default()
        };
        for allowed in ["10250/tcp", "8472/udp", "2379-2380/tcp", "2380/tcp"] {
            assert!(zone.allows(&port(allowed), &services), "{allowed}");
        }
        for missing in [
            "10250/udp",
            "9443/tcp",
            "2378-2379/tcp",
            "10999-11001/tcp",
            "22/tcp",
            "53/tcp",
        ] {
            assert!(!zone.allows(&port(missing), &services), "{missing}");
        }
    }

    #[test]
    fn the_accept_target_covers_all_rules_except_sources() {
        let zone = ZoneSettings {
            target: Some("ACCEPT".into()),
            ..ZoneSettings::default()
        };
        assert!(
            zone.allows(&port("9443/tcp"), &Services::new())
                && zone.allows(&FirewallRule::Vrrp, &Services::new())
        );
        assert!(!zone.allows(
            &FirewallRule::Source {
                net: "10.42.0.0/16".parse().unwrap()
            },
            &Services::new()
        ));
        let reject = ZoneSettings {
            target: Some("%%REJECT%%".into()),
            ..ZoneSettings::default()
        };
        assert!(!reject.allows(&FirewallRule::Vrrp, &Services::new()));
    }

    #[test]
    fn vrrp_by_rule_or_by_protocol() {
        let by_rule = ZoneSettings {
            rules_str: Some(vec![FirewallRule::VRRP.into()]),
            ..ZoneSettings::default()
        };
        let by_protocol = ZoneSettings {
            protocols: Some(vec!["vrrp".into()]),
            ..ZoneSettings::default()
        };
        let other = ZoneSettings {
            rules_str: Some(vec!["rule protocol value=\"vrrp\" drop".into()]),
            ..ZoneSettings::default()
        };
        assert!(
            by_rule.allows(&FirewallRule::Vrrp, &Services::new())
                && by_protocol.allows(&FirewallRule::Vrrp, &Services::new())
        );
        assert!(!other.allows(&FirewallRule::Vrrp, &Services::new()));
    }

    #[test]
    fn a_wider_network_covers_a_narrower_one() {
        let zone = ZoneSettings {
            sources: Some(vec![
                "00:11:22:33:44:55".into(),
                "ipset:pods".into(),
                "10.42.0.0/15".into(),
                "10.9.0.1".into(),
            ]),
            ..ZoneSettings::default()
        };
        let source = |s: &str| FirewallRule::Source {
            net: s.parse().unwrap(),
        };
        assert!(
            zone.allows(&source("10.42.0.0/16"), &Services::new())
                && zone.allows(&source("10.43.0.0/16"), &Services::new())
        );
        assert!(
            !zone.allows(&source("10.44.0.0/16"), &Services::new())
                && !zone.allows(&source("fd00::/64"), &Services::new())
        );
        assert!(zone.allows(&source("10.9.0.1/32"), &Services::new()));
        let (a, b) = (
            "10.0.0.0/8".parse().unwrap(),
            "10.79.0.0/24".parse().unwrap(),
        );
        assert!(
            networks_overlap(&a, &b)
                && networks_overlap(&b, &a)
                && !networks_overlap(&b, &"10.80.0.0/24".parse().unwrap())
        );
    }
}
