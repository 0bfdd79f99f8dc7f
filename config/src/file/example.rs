//! Generates a cluster config from the commented example.

use crate::{ApiAddress, ClusterName, Role, SshHost};

/// The text of an example cluster.yaml that explains every key in comments.
pub const EXAMPLE: &str = include_str!("example.yaml");

/// The `name` line of [`EXAMPLE`]. [`example_for`] replaces this line and the lines in the
/// following constants.
const NAME_LINE: &str = "\nname: cluster-10-0-0-10\n";
const VIP_LINE: &str = "\nvip: 10.0.0.10\n";
const ENDPOINT_LINE: &str = "\n# endpoint: lb.example.org:6443\n";
const HOST_LINES: &str = "  - {host: node1, role: server}
  - {host: node2, role: server}
  - {host: node3, role: server}
  - host: node4
    role: agent
";

/// The smallest number of servers with which a cluster tolerates the failure of one server.
const HA_SERVERS: usize = 3;

/// Returns [`EXAMPLE`] with the given API address and hosts. The first three hosts are servers.
/// With fewer than three hosts, only the first host is a server. Without hosts, the placeholders
/// remain.
pub fn example_for(api: &ApiAddress, hosts: &[SshHost]) -> String {
    let name = ClusterName::for_api(api);
    let address = scalar(&api.to_string());

    let text = EXAMPLE.replace(NAME_LINE, &format!("\nname: {name}\n"));
    let text = match api {
        ApiAddress::Vip(_) => text.replace(VIP_LINE, &format!("\nvip: {address}\n")),
        ApiAddress::Endpoint(_) => text
            .replace(VIP_LINE, &format!("\n# {}", VIP_LINE.trim_start()))
            .replace(ENDPOINT_LINE, &format!("\nendpoint: {address}\n")),
    };
    if hosts.is_empty() {
        return text;
    }

    let servers = if hosts.len() < HA_SERVERS {
        1
    } else {
        HA_SERVERS
    };
    let entry = |(index, host): (usize, &SshHost)| {
        let host = scalar(host.as_str());
        let role = if index < servers {
            Role::Server
        } else {
            Role::Agent
        };
        // The commented per-host keys follow the last entry, which therefore uses block style.
        if index + 1 == hosts.len() {
            format!("  - host: {host}\n    role: {role}\n")
        } else {
            format!("  - {{host: {host}, role: {role}}}\n")
        }
    };

    let entries: Vec<String> = hosts.iter().enumerate().map(entry).collect();
    text.replace(HOST_LINES, &entries.concat())
}

/// Quotes a value unless YAML is certain to read the plain value unchanged.
fn scalar(value: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    if value.chars().all(is_safe) && !value.eq_ignore_ascii_case("null") {
        value.to_owned()
    } else {
        serde_json::Value::from(value).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterSpec, K3sSource};

    fn generate(vip: &str, hosts: &[&str]) -> ClusterSpec {
        let hosts: Vec<SshHost> = hosts.iter().map(|host| host.parse().unwrap()).collect();
        let api = ApiAddress::Vip(vip.parse().unwrap());
        ClusterSpec::parse(&example_for(&api, &hosts), |_| None).unwrap()
    }

    #[test]
    fn the_first_three_hosts_or_the_first_host_are_servers() {
        let names = ["a", "null", "fd00::", "10.1.0.4", "e"];
        for (count, servers) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 3)] {
            let cluster = generate("10.1.0.10/24", &names[..count]);
            let hosts: Vec<&str> = cluster.hosts.iter().map(|h| h.host.as_str()).collect();
            assert_eq!(hosts, names[..count]);
            for (index, host) in cluster.hosts.iter().enumerate() {
                assert_eq!(host.role == Role::Server, index < servers);
                assert!(matches!(host.k3s, K3sSource::Release { .. }));
            }
        }
    }

    #[test]
    fn an_endpoint_replaces_the_vip() {
        for (endpoint, name) in [
            ("lb.example.org:6443", "cluster-lb-example-org"),
            ("[fd00::5]:6443", "cluster-fd00--5"),
            ("10.1.0.5", "cluster-10-1-0-5"),
        ] {
            let api = ApiAddress::Endpoint(endpoint.parse().unwrap());
            let cluster = ClusterSpec::parse(&example_for(&api, &[]), |_| None).unwrap();
            assert_eq!(cluster.api, api);
            assert_eq!(cluster.name.unwrap().as_str(), name);
        }
    }

    #[test]
    fn the_name_is_derived_from_the_vip() {
        for (vip, name) in [
            ("10.1.0.10/24", "cluster-10-1-0-10"),
            ("fd00::10", "cluster-fd00--10"),
            ("fd00:1::", "cluster-fd00-1"),
        ] {
            let cluster = generate(vip, &[]);
            assert_eq!(cluster.api.to_string(), vip);
            assert_eq!(cluster.name.unwrap().as_str(), name);
        }
    }
}
