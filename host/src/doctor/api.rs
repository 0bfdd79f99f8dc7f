//! Checks of the API at the VIP or the endpoint: its readiness, its clock and its nodes.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, ListParams};
use kube::client::Body;
use kubernetes::{NodeInfo, Readiness};
use system::{Context as _, OptionSyntax, Result};

use super::finding::DoctorFinding;

const API: &str = "api";
const CLOCK: &str = "clock-offset";
const NODES: &str = "nodes";
const NODE_IP: &str = "node-ip";

/// The maximum offset between the clocks of this host and of the API server that `smartup doctor`
/// accepts, in milliseconds. A larger offset causes problems with certificates and Leases. The HTTP
/// `Date` header has a resolution of only one second.
const MAX_CLOCK_OFFSET_MS: i64 = 5000;

/// The response of the API server to a `/readyz` request.
pub struct ReadinessResponse {
    /// The HTTP status code of the API server's response to `/readyz`.
    pub status: u16,
    /// The number of milliseconds by which the API server's clock is ahead of this host's clock.
    /// `None` if the response has no valid `Date` header.
    pub offset_ms: Option<i64>,
}

/// Requests `/readyz` from the API server. `now` returns this host's Unix time in milliseconds.
///
/// # Errors
/// Fails if the API server does not respond.
pub async fn request_readiness(
    client: &Client,
    now: impl Fn() -> i64,
) -> Result<ReadinessResponse> {
    let request = http::Request::get("/readyz")
        .body(Body::empty())
        .context("cannot build the API request")?;

    let sent_at = now();
    let response = client
        .send(request)
        .await
        .map_err(|e| system::Error::failed(kubernetes::describe_api_error(&e)))?;
    let received_at = now();

    let date = response
        .headers()
        .get("date")
        .and_then(|d| d.to_str().ok())
        .and_then(|d| jiff::fmt::rfc2822::parse(d).ok());
    // The header is truncated to whole seconds, so it is 500 ms too early on average.
    let offset_ms =
        date.map(|d| d.timestamp().as_millisecond() + 500 - i64::midpoint(sent_at, received_at));

    Ok(ReadinessResponse {
        status: response.status().as_u16(),
        offset_ms,
    })
}

/// Returns the doctor findings `api` and `clock-offset`, which report whether the API at `url` is
/// ready and whether this host's clock matches the API server's clock.
pub fn check_api(response: &Result<ReadinessResponse>, url: &str) -> Vec<DoctorFinding> {
    let hint = "run `smartup status`, and check `journalctl -u 'k3s*'` on the servers";
    match response {
        Err(e) => vec![
            DoctorFinding::fail(
                API,
                format!("the API at {url} is unreachable: {}", e.chain()),
                hint,
            ),
            DoctorFinding::unknown(
                CLOCK,
                "cannot compare clocks because the API is unreachable",
                None,
            ),
        ],
        Ok(response) => vec![
            match response.status {
                200 => DoctorFinding::ok(API, format!("the API at {url} is ready")),
                status => DoctorFinding::fail(
                    API,
                    format!("the API at {url} is not ready: /readyz returned HTTP {status}"),
                    hint,
                ),
            },
            check_clock_offset(response.offset_ms),
        ],
    }
}

fn check_clock_offset(offset_ms: Option<i64>) -> DoctorFinding {
    match offset_ms {
        None => DoctorFinding::unknown(CLOCK, "the API response has no valid Date header", None),
        Some(ms) if ms.abs() > MAX_CLOCK_OFFSET_MS => {
            let direction = if ms > 0 { "behind" } else { "ahead of" };
            DoctorFinding::warn(
                CLOCK,
                format!(
                    "the clock of this host is {}s {direction} the clock of the API server",
                    ms.abs() / 1000
                ),
                "enable time synchronization on all hosts, for example with chrony",
            )
        }
        Some(_) => DoctorFinding::ok(
            CLOCK,
            "the clock of this host is in sync with the API server",
        ),
    }
}

/// The fields of a Node that the checks `nodes` and `node-ip` use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    pub(super) info: NodeInfo,
    /// The addresses at which other nodes reach the node, each with the field or annotation that
    /// contains the address.
    addresses: Vec<(String, String)>,
}

/// Lists all nodes, ordered by name.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn list_nodes(client: &Client) -> Result<Vec<NodeAddresses>> {
    let list = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(|e| {
            system::Error::failed(format!(
                "cannot list nodes: {}",
                kubernetes::describe_api_error(&e)
            ))
        })?;
    Ok(list.items.iter().map(NodeAddresses::from_object).collect())
}

impl NodeAddresses {
    fn from_object(object: &Node) -> Self {
        let mut addresses: Vec<_> = object
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten())
            .map(|address| (address.type_.clone(), address.address.clone()))
            .collect();

        let annotations = object.metadata.annotations.as_ref();
        for key in [
            "flannel.alpha.coreos.com/public-ip",
            "flannel.alpha.coreos.com/public-ipv6",
        ] {
            addresses.extend(
                annotations
                    .and_then(|a| a.get(key))
                    .map(|a| (key.to_owned(), a.clone())),
            );
        }

        let settings = annotations
            .and_then(|all| all.get("k3s.io/node-args"))
            .and_then(|args| k3s::EffectiveSettings::from_annotations(args, "{}").ok());
        let key = "advertise-address";
        addresses.extend(settings.and_then(|s| Some((key.to_owned(), s.value(key)?.to_owned()))));

        Self {
            info: NodeInfo::from_node(object),
            addresses,
        }
    }
}

/// Returns the doctor findings `nodes` (all nodes are Ready and uncordoned) and, with a VIP,
/// `node-ip` (no node uses the VIP as its address). `own` names this host's node, if any. If
/// `external_cni` is true, all nodes that wait for a CNI plugin share one finding.
pub fn check_nodes(
    syntax: OptionSyntax,
    nodes: &[NodeAddresses],
    own: Option<&str>,
    vip: Option<IpAddr>,
    external_cni: bool,
) -> Vec<DoctorFinding> {
    let (waiting, failed): (Vec<&NodeAddresses>, Vec<&NodeAddresses>) = nodes
        .iter()
        .filter(|n| !n.info.is_ready())
        .partition(|n| external_cni && n.info.awaits_cni());

    let mut found: Vec<DoctorFinding> = failed.into_iter().map(not_ready).collect();
    if !waiting.is_empty() {
        found.push(missing_cni(&waiting));
    }

    found.extend(
        nodes
            .iter()
            .filter(|n| n.info.cordoned && n.info.is_ready())
            .map(|n| {
                DoctorFinding::warn(
                    NODES,
                    format!("node {} is cordoned", n.info.name),
                    format!(
                        "unless the node is under maintenance or has failed an update, run \
                         `kubectl uncordon {}`",
                        n.info.name
                    ),
                )
            }),
    );
    if let Some(own) = own
        && !nodes.iter().any(|n| n.info.name == own)
    {
        found.push(DoctorFinding::fail(
            NODES,
            format!("node {own} is not registered in the cluster"),
            "check `journalctl -u 'k3s*'` on the node",
        ));
    }
    if found.is_empty() {
        found.push(DoctorFinding::ok(
            NODES,
            match nodes.len() {
                1 => "1 of 1 nodes Ready".to_owned(),
                n => format!("{n} of {n} nodes Ready"),
            },
        ));
    }

    let Some(vip) = vip.map(|vip| vip.to_string()) else {
        return found;
    };
    let failures: Vec<DoctorFinding> = nodes
        .iter()
        .flat_map(|n| {
            n.addresses
                .iter()
                .filter(|(_, a)| *a == vip)
                .map(move |(field, _)| (n, field))
        })
        .map(|(n, field)| {
            let message = format!(
                "node {} uses the VIP {vip} as its node address ({field}), but a node needs its own \
                 address",
                n.info.name
            );
            let hint = format!(
                "remove the VIP from the k3s settings of the host, such as `node-external-ip`, and \
                 run {} again. If no setting has the VIP, restart k3s on the host",
                syntax.setup_command()
            );
            DoctorFinding::fail(NODE_IP, message, hint)
        })
        .collect();

    if failures.is_empty() {
        found.push(DoctorFinding::ok(
            NODE_IP,
            format!("all node addresses differ from the VIP {vip}, as required"),
        ));
    }
    found.extend(failures);
    found
}

fn missing_cni(nodes: &[&NodeAddresses]) -> DoctorFinding {
    let names: Vec<&str> = nodes.iter().map(|node| node.info.name.as_str()).collect();
    DoctorFinding::fail(
        NODES,
        format!(
            "no CNI plugin is installed on {}: {}",
            config::pluralize(names.len(), "node"),
            names.join(", ")
        ),
        "install a CNI plugin, for example with `manifests:` in cluster.yaml. If a plugin is \
         already deployed, check its pods with `kubectl get pods -A -o wide`",
    )
}

fn not_ready(node: &NodeAddresses) -> DoctorFinding {
    let message = match node.info.ready {
        Readiness::NotReady => format!(
            "node {} is NotReady: {}",
            node.info.name,
            node.info.reason.as_deref().unwrap_or("no reason reported")
        ),
        _ => format!(
            "node {} is NotReady: the kubelet is not posting node status",
            node.info.name
        ),
    };
    let log = if kubernetes::is_other_distribution([node.info.version.as_str()]) {
        "the log of the kubelet"
    } else {
        "`journalctl -u 'k3s*'`"
    };
    let hint = format!("check that the node can reach the API address, and read {log} on the node");
    DoctorFinding::fail(NODES, message, hint)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn node(name: &str, ready: &str, internal: &str, flannel: &str) -> NodeAddresses {
        let object = json!({
            "metadata": { "name": name, "annotations": { "flannel.alpha.coreos.com/public-ip": flannel } },
            "spec": {},
            "status": {
                "addresses": [{ "type": "Hostname", "address": name }, { "type": "InternalIP", "address": internal }],
                "conditions": [{ "type": "DiskPressure", "status": "False" }, { "type": "Ready", "status": ready, "message": "PLEG is not healthy" }],
            },
        });
        NodeAddresses::from_object(&serde_json::from_value(object).unwrap())
    }

    fn problems(nodes: &[NodeAddresses]) -> Vec<String> {
        let found = check_nodes(
            OptionSyntax::Flag,
            nodes,
            Some("h1"),
            "10.0.0.10".parse().ok(),
            false,
        );
        found
            .into_iter()
            .filter(|f| f.verdict != DoctorVerdict::Ok)
            .map(|f| f.message)
            .collect()
    }

    #[test]
    fn healthy_nodes_pass() {
        assert!(
            problems(&[
                node("h1", "True", "10.0.0.11", "10.0.0.11"),
                node("h2", "True", "10.0.0.12", "10.0.0.12")
            ])
            .is_empty()
        );
    }

    #[test]
    fn reports_the_vip_as_an_external_or_advertised_address() {
        let args = r#"["server", "--advertise-address", "10.0.0.10"]"#;
        let object = json!({
            "metadata": { "name": "h1", "annotations": { "k3s.io/node-args": args } },
            "status": {
                "addresses": [{ "type": "ExternalIP", "address": "10.0.0.10" }],
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        });
        let node = NodeAddresses::from_object(&serde_json::from_value(object).unwrap());
        assert_eq!(problems(&[node]).len(), 2);
    }

    #[test]
    fn reports_nodes_that_are_not_ready_or_use_the_vip() {
        let nodes = [
            node("h2", "False", "10.0.0.12", "10.0.0.10"),
            node("h3", "Unknown", "10.0.0.10", "10.0.0.13"),
        ];
        insta::assert_snapshot!(problems(&nodes).join("\n"), @"
        node h2 is NotReady: PLEG is not healthy
        node h3 is NotReady: the kubelet is not posting node status
        node h1 is not registered in the cluster
        node h2 uses the VIP 10.0.0.10 as its node address (flannel.alpha.coreos.com/public-ip), but a node needs its own address
        node h3 uses the VIP 10.0.0.10 as its node address (InternalIP), but a node needs its own address
        ");
        let mut cordoned = node("h1", "True", "10.0.0.11", "10.0.0.11");
        cordoned.info.cordoned = true;
        insta::assert_snapshot!(problems(&[cordoned]).join("\n"), @"node h1 is cordoned");
    }

    #[test]
    fn a_missing_cni_is_reported_once() {
        let waiting = |name: &str| {
            let mut node = node(name, "False", "10.0.0.11", "");
            node.info.reason = Some("NetworkPluginNotReady".into());
            node
        };
        let nodes = [
            waiting("h1"),
            waiting("h2"),
            node("h3", "False", "10.0.0.13", ""),
        ];
        let failures = |external_cni| {
            check_nodes(
                OptionSyntax::Flag,
                &nodes,
                Some("h1"),
                "10.0.0.10".parse().ok(),
                external_cni,
            )
            .into_iter()
            .filter(|f| f.verdict == DoctorVerdict::Fail)
            .map(|f| f.message)
            .collect::<Vec<_>>()
        };
        assert_eq!(failures(false).len(), 3);
        insta::assert_snapshot!(failures(true).join("\n"), @"
        node h3 is NotReady: PLEG is not healthy
        no CNI plugin is installed on 2 nodes: h1, h2
        ");
    }

    #[test]
    fn node_addresses_are_not_checked_without_a_vip() {
        let nodes = [node("h1", "True", "10.0.0.11", "10.0.0.11")];
        let found = check_nodes(OptionSyntax::Flag, &nodes, Some("h1"), None, false);
        assert!(found.len() == 1 && found[0].check == NODES, "{found:?}");
    }

    #[test]
    fn warns_about_a_clock_offset_above_five_seconds() {
        assert_eq!(check_clock_offset(Some(-5000)).verdict, DoctorVerdict::Ok);
        assert!(check_clock_offset(Some(6100)).message.contains("6s behind"));
        assert!(
            check_clock_offset(Some(-60_000))
                .message
                .contains("60s ahead of")
        );
        assert_eq!(check_clock_offset(None).verdict, DoctorVerdict::Unknown);
    }
}
