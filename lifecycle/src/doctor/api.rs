//! Checks of the API at the VIP or the endpoint: its readiness, its clock and its nodes.

use std::net::IpAddr;

use engine::{Context as _, Result};
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, ListParams};
use kube::client::Body;
use serde_json::Value;

use super::finding::DoctorFinding;

const API: &str = "api";
const CLOCK: &str = "clock-offset";
const NODES: &str = "nodes";
const NOT_A_NODE: &str = "node-ip";

/// More than this apart, in milliseconds, and certificates and leases go wrong. HTTP tells whole
/// seconds only.
const CLOCK_LIMIT: i64 = 5000;

/// An answer of the API.
pub struct ApiAnswer {
    /// Status code.
    pub status: u16,
    /// By how many milliseconds the server's clock is ahead of this host's; None when it does not
    /// tell.
    pub ahead: Option<i64>,
}

/// Asks for `/readyz`. `now` is this host's clock in milliseconds since 1970.
///
/// # Errors
/// When nobody answers.
pub async fn ask_api(client: &Client, now: impl Fn() -> i64) -> Result<ApiAnswer> {
    let request = http::Request::get("/readyz")
        .body(Body::empty())
        .context("cannot build the API request")?;
    let asked = now();
    let answer = client
        .send(request)
        .await
        .map_err(|e| engine::Error::failed(innermost_error(&e)))?;
    let answered = now();
    let date = answer
        .headers()
        .get("date")
        .and_then(|d| d.to_str().ok())
        .and_then(|d| jiff::fmt::rfc2822::parse(d).ok());
    // the second it names has been under way for half of one, on average
    let ahead = date.map(|d| d.timestamp().as_millisecond() + 500 - i64::midpoint(asked, answered));
    Ok(ApiAnswer {
        status: answer.status().as_u16(),
        ahead,
    })
}

/// The client's own words repeat each other.
fn innermost_error(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(next) = deepest.source() {
        deepest = next;
    }
    deepest.to_string()
}

/// The checks `api` and `clock-offset`.
pub fn check_api(answer: &Result<ApiAnswer>, url: &str) -> Vec<DoctorFinding> {
    let hint = "run `smartup status`, and check `journalctl -u 'k3s*'` on the servers";
    match answer {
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
        Ok(answer) => vec![
            match answer.status {
                200 => DoctorFinding::ok(API, format!("the API at {url} is ready")),
                status => DoctorFinding::fail(
                    API,
                    format!("the API at {url} is not ready: /readyz returned HTTP {status}"),
                    hint,
                ),
            },
            check_clock_offset(answer.ahead),
        ],
    }
}

fn check_clock_offset(ahead: Option<i64>) -> DoctorFinding {
    match ahead {
        None => DoctorFinding::unknown(CLOCK, "the API response has no valid Date header", None),
        Some(ms) if ms.abs() > CLOCK_LIMIT => {
            let way = if ms > 0 { "behind" } else { "ahead of" };
            DoctorFinding::warn(
                CLOCK,
                format!(
                    "the clock of this host is {}s {way} the clock of the API server",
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

/// A node, as far as it is looked at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    name: String,
    /// `True`, `False` or `Unknown`, and why.
    ready: (String, Option<String>),
    cordoned: bool,
    /// The addresses that others use to reach it, and where that is said.
    addresses: Vec<(&'static str, String)>,
}

/// All nodes, by name.
///
/// # Errors
/// When the API does not answer or refuses.
pub async fn list_nodes(client: &Client) -> Result<Vec<NodeAddresses>> {
    let kind = ApiResource {
        group: String::new(),
        version: "v1".into(),
        api_version: "v1".into(),
        kind: "Node".into(),
        plural: "nodes".into(),
    };
    let list = Api::<DynamicObject>::all_with(client.clone(), &kind)
        .list(&ListParams::default())
        .await;
    let list = list.map_err(|e| {
        engine::Error::failed(format!("cannot list nodes: {}", innermost_error(&e)))
    })?;
    Ok(list.items.iter().map(NodeAddresses::from_object).collect())
}

impl NodeAddresses {
    fn from_object(object: &DynamicObject) -> Self {
        let ready = entries_of_type(&object.data["status"]["conditions"], "Ready")
            .into_iter()
            .next()
            .unwrap_or_default();
        let internal = entries_of_type(&object.data["status"]["addresses"], "InternalIP")
            .into_iter()
            .filter_map(|a| Some(("InternalIP", json_text(&a["address"])?)));
        let mut addresses: Vec<_> = internal.collect();
        let annotations = object.metadata.annotations.as_ref();
        for key in [
            "flannel.alpha.coreos.com/public-ip",
            "flannel.alpha.coreos.com/public-ipv6",
        ] {
            addresses.extend(
                annotations
                    .and_then(|a| a.get(key))
                    .map(|a| (key, a.clone())),
            );
        }
        Self {
            name: object.metadata.name.clone().unwrap_or_default(),
            ready: (
                json_text(&ready["status"]).unwrap_or_else(|| "Unknown".to_owned()),
                json_text(&ready["message"]),
            ),
            cordoned: object.data["spec"]["unschedulable"] == true,
            addresses,
        }
    }
}

/// Entries of a JSON list that have this `type`.
fn entries_of_type(list: &Value, kind: &str) -> Vec<Value> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter(|c| c["type"] == kind)
        .cloned()
        .collect::<Vec<_>>()
}

/// Text of a JSON string; None for any other value.
fn json_text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// Returns the findings `nodes` and, with a VIP, `node-ip`. `own` is the name of this host's node.
/// If `external_cni` is true, all nodes that wait for a CNI plugin share one finding.
pub fn check_nodes(
    nodes: &[NodeAddresses],
    own: &str,
    vip: Option<IpAddr>,
    external_cni: bool,
) -> Vec<DoctorFinding> {
    let (waiting, failed): (Vec<&NodeAddresses>, Vec<&NodeAddresses>) = nodes
        .iter()
        .filter(|n| n.ready.0 != "True")
        .partition(|n| external_cni && k3s::reports_missing_cni(&n.ready.0, n.ready.1.as_deref()));
    let mut found: Vec<DoctorFinding> = failed.into_iter().map(not_ready).collect();
    if !waiting.is_empty() {
        found.push(missing_cni(&waiting));
    }
    found.extend(
        nodes
            .iter()
            .filter(|n| n.cordoned && n.ready.0 == "True")
            .map(|n| {
                DoctorFinding::warn(
                    NODES,
                    format!("node {} is cordoned", n.name),
                    format!(
                        "if the node is not under maintenance, run `kubectl uncordon {}`",
                        n.name
                    ),
                )
            }),
    );
    if !nodes.iter().any(|n| n.name == own) {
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
    let wrong: Vec<DoctorFinding> = nodes
        .iter()
        .flat_map(|n| {
            n.addresses
                .iter()
                .filter(|(_, a)| *a == vip)
                .map(move |(place, _)| (n, *place))
        })
        .map(|(n, place)| {
            let what = format!(
                "node {} uses the VIP {vip} as its node address ({place}), which breaks the pod \
                 network on failover",
                n.name
            );
            let hint = format!(
                "run {} again for the affected host to set a fixed node IP address",
                engine::setup_command()
            );
            DoctorFinding::fail(NOT_A_NODE, what, hint)
        })
        .collect();
    if wrong.is_empty() {
        found.push(DoctorFinding::ok(
            NOT_A_NODE,
            format!("all node addresses differ from the VIP {vip}, as required"),
        ));
    }
    found.extend(wrong);
    found
}

fn missing_cni(nodes: &[&NodeAddresses]) -> DoctorFinding {
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    DoctorFinding::fail(
        NODES,
        format!(
            "no CNI plugin is installed on {}: {}",
            cluster::pluralize(names.len(), "node"),
            names.join(", ")
        ),
        "install a CNI plugin, for example with `manifests:` in cluster.yaml. If a plugin is \
         already deployed, check its pods with `kubectl get pods -A -o wide`",
    )
}

fn not_ready(node: &NodeAddresses) -> DoctorFinding {
    let what = match node.ready.0.as_str() {
        "False" => format!(
            "node {} is NotReady: {}",
            node.name,
            node.ready.1.as_deref().unwrap_or("no reason reported")
        ),
        _ => format!(
            "node {} is NotReady: the kubelet is not posting node status",
            node.name
        ),
    };
    DoctorFinding::fail(
        NODES,
        what,
        "check that the node can reach the API address, and read `journalctl -u 'k3s*'` on the \
         node",
    )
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

    fn said(nodes: &[NodeAddresses]) -> Vec<String> {
        let found = check_nodes(nodes, "h1", "10.0.0.10".parse().ok(), false);
        found
            .into_iter()
            .filter(|f| f.verdict != DoctorVerdict::Ok)
            .map(|f| f.message)
            .collect()
    }

    #[test]
    fn nodes_that_are_whole() {
        assert!(
            said(&[
                node("h1", "True", "10.0.0.11", "10.0.0.11"),
                node("h2", "True", "10.0.0.12", "10.0.0.12")
            ])
            .is_empty()
        );
    }

    #[test]
    fn nodes_that_are_not_ready_or_have_the_vip() {
        let nodes = [
            node("h2", "False", "10.0.0.12", "10.0.0.10"),
            node("h3", "Unknown", "10.0.0.10", "10.0.0.13"),
        ];
        insta::assert_snapshot!(said(&nodes).join("\n"), @"
        node h2 is NotReady: PLEG is not healthy
        node h3 is NotReady: the kubelet is not posting node status
        node h1 is not registered in the cluster
        node h2 uses the VIP 10.0.0.10 as its node address (flannel.alpha.coreos.com/public-ip), which breaks the pod network on failover
        node h3 uses the VIP 10.0.0.10 as its node address (InternalIP), which breaks the pod network on failover
        ");
        let cordoned = NodeAddresses {
            cordoned: true,
            ..node("h1", "True", "10.0.0.11", "10.0.0.11")
        };
        insta::assert_snapshot!(said(&[cordoned]).join("\n"), @"node h1 is cordoned");
    }

    #[test]
    fn a_missing_cni_is_reported_once() {
        let waiting = |name: &str| NodeAddresses {
            ready: ("False".into(), Some("NetworkPluginNotReady".into())),
            ..node(name, "False", "10.0.0.11", "")
        };
        let nodes = [
            waiting("h1"),
            waiting("h2"),
            node("h3", "False", "10.0.0.13", ""),
        ];
        let failures = |external_cni| {
            check_nodes(&nodes, "h1", "10.0.0.10".parse().ok(), external_cni)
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
        let found = check_nodes(&nodes, "h1", None, false);
        assert!(found.len() == 1 && found[0].check == NODES, "{found:?}");
    }

    #[test]
    fn clocks() {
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
