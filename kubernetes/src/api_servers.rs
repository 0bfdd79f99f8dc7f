//! Finds the API servers that run on no Node.

use std::collections::BTreeSet;

use config::Role;
use k8s_openapi::api::core::v1::{Endpoints, Node};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};

/// Returns a warning that names the API servers that are no Nodes, if the cluster has any.
///
/// # Errors
/// Fails if an API request fails. A missing permission to read the addresses is a warning.
pub async fn describe_outside_api_servers(client: &Client) -> kube::Result<Option<String>> {
    let api = Api::<Endpoints>::namespaced(client.clone(), "default");
    let endpoints = match api.get_opt("kubernetes").await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            let warning = "no permission to check whether all API servers are Nodes";
            return Ok(Some(warning.into()));
        }
        other => other?,
    };

    let subsets = endpoints.and_then(|endpoints| endpoints.subsets);
    let addresses: BTreeSet<String> = subsets
        .into_iter()
        .flatten()
        .flat_map(|subset| subset.addresses.unwrap_or_default())
        .map(|address| address.ip)
        .collect();
    if addresses.is_empty() {
        return Ok(None);
    }

    let api = Api::<Node>::all(client.clone());
    let nodes = api.list(&ListParams::default()).await?;
    let outside = outside_addresses(&addresses, &nodes.items);
    Ok((!outside.is_empty()).then(|| {
        format!(
            "smartup cannot patch the API servers that are no Nodes, so update these hosts with \
             their own tools: {}",
            config::shorten_names(&outside)
        )
    }))
}

/// Returns the `addresses` that belong to no Node. An API server can advertise an address that its Node
/// does not list, so the result is empty if the remaining control plane nodes can own all of them.
fn outside_addresses<'a>(addresses: &'a BTreeSet<String>, nodes: &[Node]) -> Vec<&'a str> {
    let has_address = |node: &Node, address: &str| {
        let listed = node.status.as_ref().and_then(|s| s.addresses.as_ref());
        listed.is_some_and(|all| all.iter().any(|own| own.address == address))
    };

    let outside: Vec<_> = addresses
        .iter()
        .map(String::as_str)
        .filter(|address| !nodes.iter().any(|node| has_address(node, address)))
        .collect();
    let possible_owners = nodes
        .iter()
        .filter(|node| Role::runs_api(node.labels()))
        .filter(|node| !addresses.iter().any(|address| has_address(node, address)));
    if outside.len() <= possible_owners.count() {
        return Vec::new();
    }
    outside
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";

    /// Returns the API of a cluster with the control plane node 10.0.0.1.
    fn cluster(api_servers: &[&str]) -> FakeApi {
        let api = FakeApi::default();
        let node = json!({
            "metadata": { "labels": { "node-role.kubernetes.io/control-plane": "" } },
            "status": { "addresses": [{ "type": "InternalIP", "address": "10.0.0.1" }] },
        });
        api.put("/api/v1/nodes/h1", node);

        let addresses: Vec<_> = api_servers.iter().map(|ip| json!({ "ip": ip })).collect();
        api.put(
            ENDPOINTS,
            json!({ "subsets": [{ "addresses": addresses }] }),
        );
        api
    }

    async fn warning(api: &FakeApi) -> Option<String> {
        describe_outside_api_servers(&api.client()).await.unwrap()
    }

    #[tokio::test]
    async fn names_only_the_addresses_that_no_node_can_own() {
        assert_eq!(warning(&cluster(&["10.0.0.1"])).await, None);
        assert_eq!(warning(&cluster(&["192.168.0.1"])).await, None);

        let found = warning(&cluster(&["10.0.0.1", "10.0.0.2"])).await.unwrap();
        assert!(found.ends_with("tools: 10.0.0.2"), "{found}");
    }

    #[tokio::test]
    async fn a_missing_permission_is_not_an_empty_list() {
        let api = cluster(&[]);
        api.fail("GET", ENDPOINTS, 403);
        assert!(warning(&api).await.unwrap().starts_with("no permission"));
    }
}
