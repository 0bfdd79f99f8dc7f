//! Sends requests to Services as an application does, and finds endpoints that are not ready.
//!
//! The requests start on the host, so a drill needs no pod and no image. kube-proxy applies the
//! same rules to these requests as to the requests of pods.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use config::Role;
use k3s::{ApiProbe, K3sHost};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use remote::drill::ProbedService;
use system::{Context as _, Error, Result};
use tokio::net::UdpSocket;

/// The header of a DNS query with the ID 1, recursion desired, and one question (RFC 1035, 4.1.1).
const QUERY_HEADER: [u8; 12] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
/// The end of a DNS question: the root label, the type PTR and the class IN (RFC 1035, 4.1.2).
const QUESTION_END: [u8; 5] = [0, 0, 12, 0, 1];

/// A client for the cluster IP of a Service. Each request uses a new socket, so that kube-proxy
/// selects an endpoint again. No request is retried.
#[derive(Clone)]
pub(super) enum ServiceClient {
    /// Sends a DNS query over UDP.
    Dns { ip: IpAddr, timeout: Duration },
    /// Requests `/version`. Connecting is not enough, because a frozen k3s accepts connections.
    Api { ip: IpAddr, probe: ApiProbe },
}

impl ServiceClient {
    /// Finds the cluster IP of `service` with the kubelet's credentials, which every node has.
    /// Requests of the returned client fail after `timeout`.
    pub(super) async fn new(
        k3s: &K3sHost,
        role: Role,
        service: ProbedService,
        timeout: Duration,
    ) -> Result<Self> {
        let (namespace, name) = match service {
            ProbedService::Dns => ("kube-system", "kube-dns"),
            ProbedService::Api => ("default", "kubernetes"),
        };
        let client = k3s::api_client(k3s, &k3s::paths::kubelet_kubeconfig(k3s), None).await?;
        let ip: IpAddr = Api::<Service>::namespaced(client, namespace)
            .get(name)
            .await
            .map_err(|e| api_error(&format!("the Service {name}"), &e))?
            .spec
            .and_then(|spec| spec.cluster_ip?.parse().ok())
            .ok_or_else(|| Error::failed(format!("the Service {name} has no cluster IP")))?;

        Ok(match service {
            ProbedService::Dns => Self::Dns { ip, timeout },
            ProbedService::Api => {
                let base = format!("https://{}", SocketAddr::new(ip, 443));
                let kubeconfig = k3s::paths::kubeconfig(k3s, role);
                let probe = ApiProbe::new(k3s, &kubeconfig, base, timeout).await?;
                Self::Api { ip, probe }
            }
        })
    }

    /// Sends a single request, and fails unless a successful response arrives in time.
    pub(super) async fn request(&self) -> Result<()> {
        match self {
            Self::Dns { ip, timeout } => tokio::time::timeout(*timeout, query_dns(*ip))
                .await
                .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
                .context(format!("a DNS query to {ip} failed")),
            Self::Api { ip, probe } => {
                if probe.responds_ok("/version").await {
                    Ok(())
                } else {
                    Err(Error::failed(format!("an API request to {ip} failed")))
                }
            }
        }
    }
}

/// Queries the DNS server at `ip` for the name of that address. The cluster DNS resolves a cluster
/// IP without an upstream server, and the query does not depend on the cluster domain.
async fn query_dns(ip: IpAddr) -> std::io::Result<()> {
    let any: IpAddr = match ip {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((ip, 53)).await?;
    socket.send(&reverse_query(ip)).await?;

    let mut response = [0; 512];
    let length = socket.recv(&mut response).await?;
    if has_answer(&response[..length]) {
        Ok(())
    } else {
        Err(std::io::Error::other("the response contains no record"))
    }
}

/// Returns the DNS query for the PTR record of `ip` (RFC 1035, 3.5, and RFC 3596, 2.5).
fn reverse_query(ip: IpAddr) -> Vec<u8> {
    let (labels, zone): (Vec<String>, _) = match ip {
        IpAddr::V4(ip) => (ip.octets().map(|o| o.to_string()).into(), "in-addr"),
        IpAddr::V6(ip) => {
            let digits = format!("{:032x}", ip.to_bits());
            (digits.chars().map(String::from).collect(), "ip6")
        }
    };

    let mut query = QUERY_HEADER.to_vec();
    for label in labels
        .iter()
        .rev()
        .map(String::as_str)
        .chain([zone, "arpa"])
    {
        // The longest label has seven characters.
        query.extend(u8::try_from(label.len()));
        query.extend(label.bytes());
    }
    query.extend(QUESTION_END);
    query
}

/// Returns true if a DNS response has the code NOERROR and at least one answer.
fn has_answer(response: &[u8]) -> bool {
    const CODE_MASK: u8 = 0x0f;
    const NO_ERROR: u8 = 0;

    matches!(response, [_, _, _, flags, _, _, high, low, ..]
        if flags & CODE_MASK == NO_ERROR && [*high, *low] != [0, 0])
}

/// Returns the names of this server's pods that are not ready. The result also names the API server
/// if `node_ip` is not an endpoint of the Service `kubernetes`.
pub(super) async fn list_unready(k3s: &K3sHost, node_ip: IpAddr) -> Result<BTreeSet<String>> {
    let client = k3s::api_client(k3s, &k3s::paths::kubeconfig(k3s, Role::Server), None).await?;
    let selector = format!(
        "spec.nodeName={},status.phase!=Succeeded,status.phase!=Failed",
        k3s.node_name()?
    );
    let pods = Api::<Pod>::all(client.clone())
        .list(&ListParams::default().fields(&selector))
        .await
        .map_err(|e| api_error("the pods of this node", &e))?;
    let api_servers = Api::<EndpointSlice>::namespaced(client, "default")
        .get("kubernetes")
        .await
        .map_err(|e| api_error("the EndpointSlice kubernetes", &e))?;

    Ok(unready_names(&pods.items, &api_servers, node_ip))
}

fn unready_names(pods: &[Pod], api_servers: &EndpointSlice, node_ip: IpAddr) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = pods
        .iter()
        .filter(|pod| !kubernetes::pod_reports_ready(pod))
        .map(|pod| {
            format!(
                "pod {}/{}",
                pod.namespace().unwrap_or_default(),
                pod.name_any()
            )
        })
        .collect();

    if !api_servers
        .endpoints
        .iter()
        .flat_map(|e| &e.addresses)
        .any(|address| address.parse() == Ok(node_ip))
    {
        names.insert("the API server".to_owned());
    }
    names
}

fn api_error(object: &str, error: &kube::Error) -> Error {
    let cause = kubernetes::describe_api_error(error);
    Error::failed(format!("cannot read {object}: {cause}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn queries_the_reverse_name_of_an_address() {
        let question = |ip: &str| reverse_query(ip.parse().unwrap()).split_off(12);
        assert_eq!(
            question("10.43.0.10"),
            b"\x0210\x010\x0243\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01"
        );

        let v6 = question("fd00:43::a");
        assert!(v6.starts_with(b"\x01a\x010"));
        assert_eq!(&v6[60..], b"\x01d\x01f\x03ip6\x04arpa\0\0\x0c\0\x01");
    }

    #[test]
    fn only_a_response_with_a_record_is_a_success() {
        let response = |code, answers| [0, 1, 0x85, code, 0, 1, 0, answers, 0, 0, 0, 0];
        assert!(has_answer(&response(0x80, 1)));
        assert!(!has_answer(&response(0x80, 0)));
        assert!(!has_answer(&response(0x82, 1)), "SERVFAIL");
        assert!(!has_answer(&response(0x80, 1)[..7]), "truncated");
    }

    #[test]
    fn finds_withdrawn_pods_and_a_withdrawn_api_server() {
        let pod = |name: &str, ready: &str| -> Pod {
            from_value(json!({
                "metadata": { "name": name, "namespace": "shop" },
                "status": { "conditions": [
                    { "type": "ContainersReady", "status": "True" },
                    { "type": "Ready", "status": ready },
                ] },
            }))
            .unwrap()
        };
        let pods = [pod("web", "True"), pod("db", "False")];
        let slice: EndpointSlice = from_value(json!({
            "addressType": "IPv4",
            "endpoints": [{ "addresses": ["10.0.0.1"] }],
        }))
        .unwrap();

        let names = |n| -> Vec<String> {
            let node_ip = IpAddr::from([10, 0, 0, n]);
            unready_names(&pods, &slice, node_ip).into_iter().collect()
        };
        assert_eq!(names(1), ["pod shop/db"]);
        assert_eq!(names(2), ["pod shop/db", "the API server"]);
    }
}
