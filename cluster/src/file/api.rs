//! Reads the keys that define the API address: `vip`, `endpoint`, `dnsName` and `port`.

use super::table::{Located, ValueReader, YamlTable};
use crate::{ApiAddress, DnsName, Endpoint, HEALTH_PORT, TcpPort, Vip};

/// The keys that are invalid with an endpoint, each with its hint.
const VIP_ONLY_KEYS: [(&str, &str); 2] = [
    (
        "dnsName",
        "remove `dnsName`. To add a name to the API certificate, set `tls-san` in `k3s.config`",
    ),
    (
        "vrrp",
        "remove `vrrp`, because a cluster with an endpoint does not run keepalived",
    ),
];

/// The values of the keys. A missing or invalid value is `None`.
pub(super) struct ApiKeys {
    pub address: Option<ApiAddress>,
    pub dns_name: Option<DnsName>,
    pub port: Option<TcpPort>,
}

impl ApiKeys {
    /// Takes the keys from the top-level mapping, which must still contain the key `vrrp`.
    pub fn read(reader: &mut ValueReader<'_>, table: &mut YamlTable) -> Self {
        check_combination(reader, table);
        let vip: Option<Located<Vip>> = table.take_value(reader, "vip");
        let endpoint: Option<Located<Endpoint>> = table.take_value(reader, "endpoint");
        let dns_name: Option<Located<DnsName>> = table.take_value(reader, "dnsName");
        let port: Option<Located<TcpPort>> = table.take_value(reader, "port");
        if let Some(port) = &port
            && port.value.get() == HEALTH_PORT
            && endpoint.is_some()
        {
            reader.wrong_with_hint(
                port.at,
                format!(
                    "port {HEALTH_PORT} is reserved for the health checks of the load balancer"
                ),
                format!("choose another port, for example {}", TcpPort::API),
            );
        }
        let vip = vip.map(|vip| ApiAddress::Vip(vip.value));
        Self {
            address: vip.or(endpoint.map(|endpoint| ApiAddress::Endpoint(endpoint.value))),
            dns_name: dns_name.map(|name| name.value),
            port: port.map(|port| port.value),
        }
    }
}

/// Checks which keys are present, regardless of their values.
fn check_combination(reader: &mut ValueReader<'_>, table: &YamlTable) {
    match (table.key_span("vip"), table.key_span("endpoint")) {
        (Some(_), None) => {}
        (None, None) => reader.wrong_with_hint(
            table.at,
            "missing required key 'vip' or 'endpoint' in the config",
            "set `vip` to an unused IP address in the subnet of the servers, or set `endpoint` to \
             the address of a load balancer",
        ),
        (Some(_), Some(at)) => reader.wrong_with_hint(
            at,
            "'endpoint' cannot be combined with 'vip'",
            "remove one of the keys. To give the VIP a DNS name, use `dnsName`",
        ),
        (None, Some(_)) => {
            for (key, hint) in VIP_ONLY_KEYS {
                if let Some(at) = table.key_span(key) {
                    let message = format!("'{key}' cannot be combined with 'endpoint'");
                    reader.wrong_with_hint(at, message, hint);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::file::FileProblems;
    use crate::{ApiAddress, ClusterSpec, HostOptions};

    fn parse(keys: &str) -> Result<ClusterSpec, FileProblems> {
        let hosts = "hosts:
- {host: 10.0.0.11, role: server}
- {host: b, role: witness}
- {host: c, role: agent}";
        ClusterSpec::parse(&format!("{hosts}\n{keys}"), |_| None)
    }

    #[test]
    fn an_endpoint_can_be_the_address_of_a_host() {
        let cluster = parse("endpoint: 10.0.0.11:6443").unwrap();
        let expected = ApiAddress::Endpoint("10.0.0.11:6443".parse().unwrap());
        assert_eq!((cluster.api, cluster.port), (expected, None));
    }

    #[test]
    fn only_the_api_servers_of_a_cluster_with_a_vip_run_keepalived() {
        let runs = |keys: &str| -> Vec<bool> {
            let cluster = parse(keys).unwrap();
            let hosts = cluster.hosts.iter();
            hosts
                .map(|host| HostOptions::from_spec(&cluster, host).runs_keepalived())
                .collect()
        };
        assert_eq!(runs("vip: 10.0.0.10"), [true, false, false]);
        assert_eq!(runs("endpoint: lb"), [false; 3]);
    }

    #[test]
    fn a_vip_can_have_a_dns_name_and_any_port() {
        let cluster = parse("vip: 10.0.0.10\ndnsName: K8s.example.org\nport: 9440").unwrap();
        assert_eq!(cluster.dns_name.unwrap().as_str(), "k8s.example.org");
    }

    #[test]
    fn each_mistake_is_reported_once_on_its_line() {
        for (keys, line) in [
            ("", 1),
            ("endpoint: https://lb", 5),
            ("vip: 10.0.0.10\nendpoint: lb", 6),
            ("vip: 10.0.0.10\ndnsName: 10.0.0.10", 6),
            ("endpoint: lb\ndnsName: k8s", 6),
            ("endpoint: lb\nvrrp: {unicast: true}", 6),
            ("endpoint: lb\nport: 9440", 6),
        ] {
            let problems = parse(keys).unwrap_err().0;
            let lines: Vec<usize> = problems.iter().map(|problem| problem.line).collect();
            assert_eq!(lines, [line], "{keys}");
        }
    }
}
