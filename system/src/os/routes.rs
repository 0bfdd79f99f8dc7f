//! The routes of a host, as `ip -j route show` prints them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use config::{InterfaceName, Subnet};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::{Context as _, Error, Result};

/// A unicast route of the main routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The destination network of the route. A default route has the prefix length 0.
    pub destination: Subnet,
    /// The outgoing interface of the route, or `None` if the route has no valid interface. For a
    /// multipath route, the value is the interface of the first next hop.
    pub interface: Option<InterfaceName>,
    /// The metric of the route. Among routes to the same destination, the lowest metric wins.
    pub metric: u32,
    /// True if the route was learned from an IPv6 router advertisement.
    pub from_ra: bool,
}

impl Route {
    pub fn is_default(&self) -> bool {
        self.destination.prefix_len() == 0
    }
}

/// The IP family of a list of routes. `ip` prints `default` for both families.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Family {
    V4,
    V6,
}

#[derive(Deserialize)]
struct RawRoute {
    #[serde(rename = "type")]
    kind: Option<String>,
    dst: String,
    dev: Option<String>,
    #[serde(default)]
    nexthops: Vec<RawNextHop>,
    #[serde(default)]
    metric: u32,
    protocol: Option<String>,
}

#[derive(Deserialize)]
struct RawNextHop {
    dev: Option<String>,
}

impl RawRoute {
    fn into_unicast(self, family: Family) -> Option<Route> {
        if self.kind.is_some_and(|kind| kind != "unicast") {
            return None;
        }
        let destination = match (self.dst.as_str(), family) {
            ("default", Family::V4) => Subnet::new(Ipv4Addr::UNSPECIFIED.into(), 0).ok()?,
            ("default", Family::V6) => Subnet::new(Ipv6Addr::UNSPECIFIED.into(), 0).ok()?,
            (network, _) if network.contains('/') => network.parse().ok()?,
            (host, _) => Subnet::from(host.parse::<IpAddr>().ok()?),
        };
        let first_hop = self.nexthops.into_iter().find_map(|hop| hop.dev);
        Some(Route {
            destination,
            interface: self.dev.or(first_hop).and_then(|name| name.parse().ok()),
            metric: self.metric,
            from_ra: self.protocol.as_deref() == Some("ra"),
        })
    }
}

/// Parses the list that `command` has printed. Skips an unrecognized entry with a warning, because
/// rare kinds of entries have other fields. Fails if all entries are unrecognized.
pub(super) fn parse_ip_entries<T: DeserializeOwned>(command: &str, json: &str) -> Result<Vec<T>> {
    let context = format!("cannot parse the output of `{command}`");
    let mut entries: Vec<Value> = serde_json::from_str(json).context(context.clone())?;
    // Older versions of iproute2 pad lists with empty objects.
    entries.retain(|entry| !entry.as_object().is_some_and(Map::is_empty));

    let mut parsed = Vec::new();
    for entry in &entries {
        match T::deserialize(entry) {
            Ok(known) => parsed.push(known),
            Err(e) => tracing::warn!("skipping an entry of `{command}` ({e}): {entry}"),
        }
    }

    match entries.first() {
        Some(entry) if parsed.is_empty() => Err(Error::failed(format!("{context}: '{entry}'"))),
        _ => Ok(parsed),
    }
}

/// Parses the output of `ip -j route show`. Skips routes that deliver no packets, such as
/// `blackhole` and `unreachable`.
pub(crate) fn parse_routes(json: &str, family: Family) -> Result<Vec<Route>> {
    if json.trim().is_empty() {
        return Ok(Vec::new());
    }
    Ok(parse_ip_entries::<RawRoute>("ip -j route", json)?
        .into_iter()
        .filter_map(|route| route.into_unicast(family))
        .collect())
}

/// Returns the interface of the preferred default route among the routes of one family.
pub(crate) fn default_interface(routes: &[Route]) -> Option<InterfaceName> {
    routes
        .iter()
        .filter(|route| route.is_default() && route.interface.is_some())
        .min_by_key(|route| route.metric)
        .and_then(|route| route.interface.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(json: &str, family: Family) -> Vec<String> {
        let routes = parse_routes(json, family).unwrap();
        let line = |route: &Route| {
            let interface = route.interface.as_ref().unwrap();
            let source = if route.from_ra { " ra" } else { "" };
            format!("{} {interface} {}{source}", route.destination, route.metric)
        };
        routes.iter().map(line).collect()
    }

    #[test]
    fn parses_unicast_routes() {
        let ipv4 = r#"[{"dst":"default","gateway":"10.0.0.1","dev":"eth0","flags":[]},{},
            {"dst":"10.7.0.1","gateway":"10.0.0.1","dev":"eth0","metric":5},
            {"type":"blackhole","dst":"10.8.0.0/16"},
            {"dst":"10.9.0.0/16","nexthops":[{"dev":"eth1"},{"dev":"eth2"}]}]"#;
        assert_eq!(
            describe(ipv4, Family::V4),
            [
                "0.0.0.0/0 eth0 0",
                "10.7.0.1/32 eth0 5",
                "10.9.0.0/16 eth1 0"
            ]
        );
        let ipv6 = r#"[{"dst":"default","dev":"eth0","protocol":"ra","metric":1024},
            {"type":"unreachable","dst":"default","dev":"lo","metric":4294967295}]"#;
        assert_eq!(describe(ipv6, Family::V6), ["::/0 eth0 1024 ra"]);
        assert!(parse_routes("Error: no such table", Family::V4).is_err());
    }

    #[test]
    fn the_default_route_with_the_lowest_metric_wins() {
        let interface = |json: &str| default_interface(&parse_routes(json, Family::V4).unwrap());
        assert_eq!(interface(""), None);
        assert_eq!(interface("[]"), None);
        assert_eq!(interface(r#"[{"dst":"10.0.0.0/24","dev":"eth0"}]"#), None);
        let two = r#"[{"dst":"default","dev":"wlan0","metric":600},
            {"dst":"default","dev":"eth0","metric":100}]"#;
        assert_eq!(interface(two).unwrap().as_str(), "eth0");
    }

    #[test]
    fn only_unrecognized_routes_are_an_error() {
        let error = parse_routes(r#"[{},{"to":"default"}]"#, Family::V4).unwrap_err();
        assert!(error.chain().contains(r#"{"to":"default"}"#));

        for json in ["[{}]", r#"[{"type":"blackhole","dst":"10.8.0.0/16"}]"#] {
            assert_eq!(parse_routes(json, Family::V4).unwrap(), []);
        }
    }
}
