//! Keeps the probe port of the update agents open if a `NetworkPolicy` isolates them.
//!
//! The manifest cannot contain this policy. Any policy that selects the update agents isolates them,
//! and would block their metrics in a cluster without other policies.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use kube::core::{Selector, SelectorExt as _};
use kube::{Client, Resource as _, ResourceExt as _};
use serde_json::json;
use updates_api::names;

pub(super) const NAME: &str = "smartup-probes";

fn agent_labels() -> BTreeMap<String, String> {
    [
        ("app.kubernetes.io/name".into(), "smartup-operator".into()),
        ("app.kubernetes.io/component".into(), "agent".into()),
    ]
    .into()
}

/// Creates the policy if other policies isolate the update agents, and deletes it otherwise. Those
/// policies own the policy, so the garbage collector deletes it together with the last of them.
pub(super) async fn allow_probes(client: &Client) -> kube::Result<()> {
    let api = Api::<NetworkPolicy>::namespaced(client.clone(), names::NAMESPACE);
    let policies = api.list(&ListParams::default()).await?;
    let current = policies.iter().find(|policy| policy.name_any() == NAME);
    let owners: Vec<_> = policies
        .iter()
        .filter(|policy| policy.name_any() != NAME && isolates_agents(policy))
        .filter_map(|policy| policy.owner_ref(&()))
        .collect();

    match current {
        Some(_) if owners.is_empty() => api.delete(NAME, &DeleteParams::default()).await.map(drop),
        Some(current) if current.owner_references() == owners => Ok(()),
        None if owners.is_empty() => Ok(()),
        _ => {
            // The rule has no source, because a CNI plugin can need longer to learn the address of
            // a new pod than a probe pod runs.
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": { "name": NAME, "ownerReferences": owners },
                "spec": {
                    "podSelector": { "matchLabels": agent_labels() },
                    "policyTypes": ["Ingress"],
                    "ingress": [{ "ports": [{ "protocol": "TCP", "port": names::PROBE_PORT }] }],
                },
            });
            let params = PatchParams::apply(names::CONTROLLER_MANAGER).force();
            api.patch(NAME, &params, &Patch::Apply(policy))
                .await
                .map(drop)
        }
    }
}

fn isolates_agents(policy: &NetworkPolicy) -> bool {
    policy.spec.as_ref().is_some_and(|spec| {
        let selector = Selector::try_from(spec.pod_selector.clone().unwrap_or_default());
        spec.policy_types.iter().flatten().any(|t| t == "Ingress")
            && selector.is_ok_and(|selector| selector.matches(&agent_labels()))
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::Value;

    use super::*;

    const POLICIES: &str =
        "/apis/networking.k8s.io/v1/namespaces/vz-maintenance-operator/networkpolicies";

    #[tokio::test]
    async fn the_policy_exists_only_while_another_policy_isolates_the_update_agents() {
        let api = FakeApi::default();
        api.on(|objects, request| {
            let is_apply = request.method == "PATCH";
            is_apply.then(|| (200, objects.put(&request.path, request.body.clone())))
        });
        let policy_after = async |selector: Value, kind: &str| {
            let spec = json!({ "podSelector": selector, "policyTypes": [kind] });
            let policy = json!({ "metadata": { "uid": "u" }, "spec": spec });
            api.put(&format!("{POLICIES}/user"), policy);
            allow_probes(&api.client()).await.unwrap();
            api.get(&format!("{POLICIES}/{NAME}"))
        };

        assert_eq!(policy_after(json!({}), "Egress").await, None);

        let policy = policy_after(json!({}), "Ingress").await.unwrap();
        assert_eq!(policy["metadata"]["ownerReferences"][0]["name"], "user");
        assert_eq!(policy["spec"]["ingress"][0]["ports"][0]["port"], 8082);

        let others = json!({ "matchLabels": { "app": "other" } });
        assert_eq!(policy_after(others, "Ingress").await, None);
    }
}
