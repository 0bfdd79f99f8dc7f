//! Settings of a zone, and whether they let a rule's packets in. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use ipnet::IpNet;

use crate::{FirewallRule, PortProtocol, PortRange};

/// Settings of a zone, as firewalld has them; what it leaves out is empty.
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

/// Settings of a service, as firewalld has them.
#[derive(Debug, Clone, Default, zbus::DeserializeDict, zbus::Type)]
#[zbus(signature = "a{sv}")]
pub(crate) struct ServiceSettings {
    ports: Option<Vec<(String, String)>>,
    protocols: Option<Vec<String>>,
}

/// Services by their names.
pub(crate) type Services = BTreeMap<String, ServiceSettings>;

/// The zones that are in use now, each with its `interfaces` and its `sources`.
pub(crate) struct ActiveZones(pub HashMap<String, HashMap<String, Vec<String>>>);

impl ActiveZones {
    /// The zone that an interface is bound to; None = it is in the default zone.
    pub fn zone_of_interface(&self, interface: &str) -> Option<&str> {
        let mut zones = self.0.keys().map(String::as_str);
        zones.find(|zone| self.bound_to(zone, "interfaces").any(|i| i == interface))
    }

    /// The zones with a source that overlaps one of these subnets.
    pub fn claiming_subnets(&self, subnets: &[IpNet]) -> BTreeSet<String> {
        let claiming = self.0.keys().filter(|zone| {
            self.bound_to(zone, "sources")
                .filter_map(|source| parse_network(source))
                .any(|source| subnets.iter().any(|n| networks_overlap(&source, n)))
        });
        claiming.cloned().collect()
    }

    /// Settings with the sources of a zone, and nothing else.
    pub fn source_settings(&self, zone: &str) -> ZoneSettings {
        ZoneSettings {
            sources: Some(self.bound_to(zone, "sources").cloned().collect()),
            ..ZoneSettings::default()
        }
    }

    fn bound_to(&self, zone: &str, kind: &str) -> impl Iterator<Item = &String> {
        let bound = self.0.get(zone).and_then(|bound| bound.get(kind));
        bound.into_iter().flatten()
    }
}

impl ZoneSettings {
    /// The services that it lets in.
    pub fn services(&self) -> &[String] {
        self.services.as_deref().unwrap_or_default()
    }

    /// Returns the ports that the zone opens directly, without the ports of its services.
    pub fn ports(&self, protocol: PortProtocol) -> Vec<PortRange> {
        let all = self.ports.iter().flatten();
        all.filter(|(_, of)| of == protocol.as_str())
            .filter_map(|(ports, _)| ports.parse().ok())
            .collect()
    }

    /// True if what `rule` lets in is let in already: by itself, by a wider range or network, by a
    /// service, or since everything is.
    pub fn lets_in(&self, rule: &FirewallRule, services: &Services) -> bool {
        let services = || self.services().iter().filter_map(|s| services.get(s));
        match rule {
            FirewallRule::Source { net } => {
                let sources = self.sources.as_deref().unwrap_or_default();
                sources
                    .iter()
                    .filter_map(|s| parse_network(s))
                    .any(|s| s.contains(net))
            }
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
                let own = self
                    .ports
                    .iter()
                    .flatten()
                    .chain(services().flat_map(|s| s.ports.iter().flatten()));
                let open: Vec<PortRange> = own
                    .filter(|(_, of)| of == protocol.as_str())
                    .filter_map(|(p, _)| p.parse().ok())
                    .collect();
                // several may do it together
                (ports.first..=ports.last)
                    .all(|port| open.iter().any(|o| o.covers(PortRange::single(port))))
            }
        }
    }
}

/// True if VRRP is among these protocols, by name or by number.
fn has_vrrp(protocols: Option<&[String]>) -> bool {
    protocols
        .into_iter()
        .flatten()
        .any(|p| p == "vrrp" || p == "112")
}

/// A zone's source that is a network or an address; MAC addresses and sets of addresses are none.
pub(crate) fn parse_network(source: &str) -> Option<IpNet> {
    source
        .parse()
        .ok()
        .or_else(|| source.parse().ok().map(|ip: std::net::IpAddr| ip.into()))
}

/// True if two networks have an address in common.
fn networks_overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rule::tests::port;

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
    fn active_zones_tell_of_interfaces_and_sources() {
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
        assert!(active.source_settings("trusted").lets_in(&pods, &none));
        assert!(!active.source_settings("work").lets_in(&pods, &none));
    }

    #[test]
    fn a_port_may_be_let_in_in_several_ways() {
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
        for there in ["10250/tcp", "8472/udp", "2379-2380/tcp", "2380/tcp"] {
            assert!(zone.lets_in(&port(there), &services), "{there}");
        }
        for missing in [
            "10250/udp",
            "9443/tcp",
            "2378-2379/tcp",
            "10999-11001/tcp",
            "22/tcp",
            "53/tcp",
        ] {
            assert!(!zone.lets_in(&port(missing), &services), "{missing}");
        }
    }

    #[test]
    fn an_accepting_zone_lets_all_in_but_is_no_network() {
        let zone = ZoneSettings {
            target: Some("ACCEPT".into()),
            ..ZoneSettings::default()
        };
        assert!(
            zone.lets_in(&port("9443/tcp"), &Services::new())
                && zone.lets_in(&FirewallRule::Vrrp, &Services::new())
        );
        assert!(!zone.lets_in(
            &FirewallRule::Source {
                net: "10.42.0.0/16".parse().unwrap()
            },
            &Services::new()
        ));
        let reject = ZoneSettings {
            target: Some("%%REJECT%%".into()),
            ..ZoneSettings::default()
        };
        assert!(!reject.lets_in(&FirewallRule::Vrrp, &Services::new()));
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
            by_rule.lets_in(&FirewallRule::Vrrp, &Services::new())
                && by_protocol.lets_in(&FirewallRule::Vrrp, &Services::new())
        );
        assert!(!other.lets_in(&FirewallRule::Vrrp, &Services::new()));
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
            zone.lets_in(&source("10.42.0.0/16"), &Services::new())
                && zone.lets_in(&source("10.43.0.0/16"), &Services::new())
        );
        assert!(
            !zone.lets_in(&source("10.44.0.0/16"), &Services::new())
                && !zone.lets_in(&source("fd00::/64"), &Services::new())
        );
        assert!(zone.lets_in(&source("10.9.0.1/32"), &Services::new()));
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
