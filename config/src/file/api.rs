//! Reads the keys that define the API address: `vip`, `endpoint`, `dnsName` and `port`.

use serde_json::{Value, json};

use super::keys::{KeyGroup, config_keys, optional};
use super::table::{Located, ValueReader, YamlTable};
use crate::{ApiAddress, DnsName, Endpoint, HEALTH_PORT, TcpPort, Vip};

/// The cluster.yaml keys that require `vip` and are invalid with `endpoint`, each with the hint for
/// its error.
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

config_keys! {
    /// The keys as written in the config, before `vip` and `endpoint` become one address.
    struct AddressKeys {
        /// Virtual IP (VIP) of the Kubernetes API, with an optional prefix length. Use an unused
        /// address in the subnet of the servers. Exactly one of `vip` and `endpoint` is required.
        vip: Option<Vip> = optional("vip"),
        /// Load balancer or DNS name in front of the servers, in the form `HOST[:PORT]` or
        /// `[IPv6]:PORT`. The port defaults to `port`. With an endpoint, smartup installs no keepalived,
        /// and the servers can be in different subnets. Exactly one of `vip` and `endpoint` is required.
        endpoint: Option<Endpoint> = optional("endpoint"),
        /// DNS name of the VIP. smartup adds the name to the API certificate, and `smartup kubeconfig`
        /// uses the name. Requires `vip`.
        dns_name: Option<DnsName> = optional("dnsName"),
        /// Port on which the servers serve the Kubernetes API. Defaults to 9443. With `endpoint`, port
        /// 9440 is reserved for health checks.
        port: Option<Located<TcpPort>> = optional("port"),
    }
}

/// The API settings from cluster.yaml: the address (`vip` or `endpoint`), `dnsName` and `port`. A
/// missing or invalid value is `None`.
#[derive(Default)]
pub(super) struct ApiKeys {
    pub address: Option<ApiAddress>,
    pub dns_name: Option<DnsName>,
    pub port: Option<TcpPort>,
}

impl KeyGroup for ApiKeys {
    /// Takes the API address keys from the top-level mapping of cluster.yaml. The mapping must
    /// still contain the key `vrrp` if the config sets that key.
    fn read_keys(reader: &mut ValueReader<'_>, table: &mut YamlTable) -> Self {
        check_combination(reader, table);
        let keys = AddressKeys::read_keys(reader, table);

        if let Some(port) = &keys.port
            && port.value.get() == HEALTH_PORT
            && keys.endpoint.is_some()
        {
            reader.report_with_hint(
                port.at,
                format!(
                    "port {HEALTH_PORT} is reserved for the health checks of the load balancer"
                ),
                format!("choose another port, for example {}", TcpPort::API),
            );
        }

        let vip = keys.vip.map(ApiAddress::Vip);
        Self {
            address: vip.or(keys.endpoint.map(ApiAddress::Endpoint)),
            dns_name: keys.dns_name,
            port: keys.port.map(|port| port.value),
        }
    }

    fn describe_keys(mapping: &mut Value) {
        AddressKeys::describe_keys(mapping);
        mapping["anyOf"] = json!([{ "required": ["vip"] }, { "required": ["endpoint"] }]);
        mapping["not"] = json!({ "required": ["vip", "endpoint"] });
        for (key, _) in VIP_ONLY_KEYS {
            mapping["dependentRequired"][key] = json!(["vip"]);
        }
    }
}

/// Reports a problem unless the config has exactly one of the keys `vip` and `endpoint`, and
/// reports each VIP-only key that is combined with `endpoint`. The values are not checked.
fn check_combination(reader: &mut ValueReader<'_>, table: &YamlTable) {
    match (table.key_span("vip"), table.key_span("endpoint")) {
        (Some(_), None) => {}
        (None, None) => reader.report_with_hint(
            table.at,
            "missing required key 'vip' or 'endpoint' in the config",
            "set `vip` to an unused IP address in the subnet of the servers, or set `endpoint` to \
             the address of a load balancer",
        ),
        (Some(_), Some(at)) => reader.report_with_hint(
            at,
            "'endpoint' cannot be combined with 'vip'",
            "remove one of the keys. To give the VIP a DNS name, use `dnsName`",
        ),
        (None, Some(_)) => {
            for (key, hint) in VIP_ONLY_KEYS {
                if let Some(at) = table.key_span(key) {
                    let message = format!("'{key}' cannot be combined with 'endpoint'");
                    reader.report_with_hint(at, message, hint);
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
            cluster
                .hosts
                .iter()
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
