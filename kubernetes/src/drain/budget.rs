//! Finds the `PodDisruptionBudget` that blocks the eviction of a pod.

use std::collections::BTreeSet;
use std::fmt;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{Api, ListParams};
use kube::core::{Selector, SelectorExt as _};
use kube::{Client, ResourceExt as _};

use super::pod_filter::{PodName, has_custom_owner, may_serve_other_pods, pod_reports_ready};
use crate::listing::visit_objects;

/// A `PodDisruptionBudget` (PDB) with its current status.
#[derive(Debug, Clone)]
pub(super) struct DisruptionBudget {
    namespace: String,
    name: String,
    /// The label selector of the PDB. `None` selects no pods.
    selector: Option<Selector>,
    healthy: i32,
    needed: i32,
    allowed: i32,
    expected: i32,
    /// True if the PDB belongs to a custom resource.
    has_operator: bool,
    /// True if the PDB has `maxUnavailable: 0`.
    forbids_evictions: bool,
    always_releases_unready: bool,
}

impl DisruptionBudget {
    /// Converts a PDB from the API. An empty selector selects all pods in the namespace.
    fn from_pdb(pdb: PodDisruptionBudget) -> Self {
        let namespace = pdb.namespace().unwrap_or_default();
        let name = pdb.name_any();
        let has_operator = has_custom_owner(&pdb.metadata);
        let max_unavailable = pdb.spec.as_ref().and_then(|s| s.max_unavailable.as_ref());
        let forbids_evictions = max_unavailable.is_some_and(is_zero);
        let always_releases_unready = pdb.spec.as_ref().is_some_and(|spec| {
            spec.unhealthy_pod_eviction_policy.as_deref() == Some("AlwaysAllow")
        });

        let selector = pdb
            .spec
            .and_then(|s| s.selector)
            .and_then(|s| Selector::try_from(s).ok());

        let status = pdb.status.unwrap_or_default();
        let healthy = status.current_healthy;
        let needed = status.desired_healthy;
        let allowed = status.disruptions_allowed;

        Self {
            namespace,
            name,
            selector,
            healthy,
            needed,
            allowed,
            expected: status.expected_pods,
            has_operator,
            forbids_evictions,
            always_releases_unready,
        }
    }

    /// Returns the ready pods among `evicted` that the PDB covers, if the PDB does not allow
    /// evicting all of them without a replacement. Otherwise, returns no pods. A pod that serves
    /// other pods needs no replacement, because its operator removes the PDB during the drain.
    pub(super) fn pods_to_replace<'p>(&self, evicted: &[&'p Pod]) -> Vec<&'p Pod> {
        let mut covered = evicted.to_vec();
        covered
            .retain(|pod| self.covers(pod) && pod_reports_ready(pod) && !may_serve_other_pods(pod));

        if i32::try_from(covered.len()).is_ok_and(|count| count <= self.allowed) {
            covered.clear();
        }
        covered
    }

    /// Returns true if the PDB keeps one of the `pinned` pods on its node even if all its pods are
    /// ready, and if no operator changes the PDB.
    pub(super) fn lacks_room_for(&self, pinned: &[&Pod]) -> bool {
        let count = i32::try_from(self.pods_to_replace(pinned).len()).unwrap_or(i32::MAX);
        !self.has_operator && count > (self.expected - self.needed).max(0)
    }

    pub(super) fn has_operator_for(&self, pod: &Pod) -> bool {
        self.has_operator && self.covers(pod)
    }

    pub(super) fn forbids_eviction_of(&self, pod: &Pod) -> bool {
        self.forbids_evictions && self.covers(pod)
    }

    /// Returns true if the PDB allows an eviction once an additional pod is ready.
    pub(super) fn is_satisfied(&self) -> bool {
        self.healthy >= self.needed
    }

    /// Returns true if a pod that is not ready may leave although the PDB allows no disruption.
    fn releases_unready_pods(&self) -> bool {
        self.always_releases_unready || (self.needed > 0 && self.is_satisfied())
    }

    fn covers(&self, pod: &Pod) -> bool {
        let labels = pod.labels();
        self.namespace == pod.namespace().unwrap_or_default()
            && self.selector.as_ref().is_some_and(|s| s.matches(labels))
    }
}

impl fmt::Display for DisruptionBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            namespace,
            name,
            healthy,
            needed,
            allowed,
            ..
        } = self;
        write!(
            f,
            "PodDisruptionBudget {namespace}/{name} ({healthy} healthy, {needed} required, \
             {allowed} allowed disruptions)"
        )
    }
}

/// Returns true if a number of pods is `0` or `0%`.
pub(super) fn is_zero(pods: &IntOrString) -> bool {
    match pods {
        IntOrString::Int(count) => *count == 0,
        IntOrString::String(percent) => percent == "0%",
    }
}

/// Returns true if the API would reject the eviction of `pod`, given its [`blocking_budgets`]. See
/// `pkg/registry/core/pod/storage/eviction.go` in Kubernetes.
pub(super) fn is_rejected(pod: &Pod, blocking: &[&DisruptionBudget]) -> bool {
    if pod.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Pending") {
        return false;
    }

    match blocking {
        [] => false,
        [one] => pod_reports_ready(pod) || !one.releases_unready_pods(),
        _ => true,
    }
}

/// Returns the PDBs that block the eviction of `pod`. A single PDB blocks the eviction if the PDB
/// allows no disruptions. Multiple PDBs always block the eviction, because the eviction subresource
/// does not support more than one PDB per pod.
pub(super) fn blocking_budgets<'a>(
    pod: &Pod,
    budgets: &'a [DisruptionBudget],
) -> Vec<&'a DisruptionBudget> {
    let covering: Vec<&DisruptionBudget> = budgets.iter().filter(|b| b.covers(pod)).collect();
    match covering[..] {
        [one] if one.allowed > 0 => Vec::new(),
        _ => covering,
    }
}

/// What can end the rejection of an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relief {
    /// An operator can change the PDB after the cordon or after the first eviction.
    Operator,
    /// The PDB allows the eviction when more of its pods are ready.
    Recovery,
    /// No number of ready pods satisfies the PDBs.
    Person,
}

impl Relief {
    /// `blocking` has the [`blocking_budgets`] of `pod`.
    pub(super) fn of(pod: &Pod, blocking: &[&DisruptionBudget]) -> Self {
        match blocking {
            [one] if one.has_operator || may_serve_other_pods(pod) => Self::Operator,
            [one] if one.expected > one.needed => Self::Recovery,
            _ => Self::Person,
        }
    }
}

/// Returns the `pods` whose PDB does not allow evicting all of its pods among `pods`.
pub(super) fn protected_pods(pods: &[&Pod], budgets: &[DisruptionBudget]) -> BTreeSet<PodName> {
    let mut protected = pods.to_vec();
    protected.retain(|pod| !blocking_budgets(pod, budgets).is_empty());

    for budget in budgets {
        let mut ready = pods.to_vec();
        ready.retain(|pod| budget.covers(pod) && pod_reports_ready(pod));
        if ready.len() > usize::try_from(budget.allowed).unwrap_or(0) {
            protected.extend(ready);
        }
    }
    protected.into_iter().map(PodName::of_pod).collect()
}

/// Returns true if a `PodDisruptionBudget` selects `pod`.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub async fn has_budget(client: &Client, pod: &Pod) -> kube::Result<bool> {
    let budgets = list_budgets(client, &[pod]).await?;
    Ok(budgets.iter().any(|budget| budget.covers(pod)))
}

/// Lists the PDBs in the namespaces of `pods`. A list of all PDBs would grow with the cluster.
pub(super) async fn list_budgets(
    client: &Client,
    pods: &[&Pod],
) -> kube::Result<Vec<DisruptionBudget>> {
    let namespaces: BTreeSet<_> = pods.iter().filter_map(|pod| pod.namespace()).collect();
    let lists: Vec<_> = namespaces
        .iter()
        .map(|namespace| list_in_namespace(client, namespace))
        .collect();
    Ok(try_join_all(lists).await?.concat())
}

async fn list_in_namespace(
    client: &Client,
    namespace: &str,
) -> kube::Result<Vec<DisruptionBudget>> {
    let api = Api::<PodDisruptionBudget>::namespaced(client.clone(), namespace);
    let mut budgets = Vec::new();
    let collect = |pdb| {
        budgets.push(DisruptionBudget::from_pdb(pdb));
        Ok(())
    };

    visit_objects(api, ListParams::default(), collect).await?;
    Ok(budgets)
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::super::pod_filter::tests::pod;
    use super::*;

    fn budget(namespace: &str, selector: &Value, allowed: i32) -> DisruptionBudget {
        let pdb = json!({
            "metadata": { "namespace": namespace, "name": "b" },
            "spec": { "selector": selector, "minAvailable": 2 },
            "status": { "currentHealthy": 2, "desiredHealthy": 2, "disruptionsAllowed": allowed, "expectedPods": 2 },
        });
        DisruptionBudget::from_pdb(serde_json::from_value(pdb).unwrap())
    }

    fn web() -> Pod {
        pod(
            json!({ "metadata": { "namespace": "n", "name": "web-1", "labels": { "app": "web", "tier": "front" } } }),
        )
    }

    #[test]
    fn a_budget_displays_its_pod_counts() {
        let b = budget("n", &json!({ "matchLabels": { "app": "web" } }), 0);
        insta::assert_snapshot!(b, @"PodDisruptionBudget n/b (2 healthy, 2 required, 0 allowed disruptions)");
    }

    #[test]
    fn a_budget_covers_the_selected_pods_in_its_namespace() {
        let covers = |namespace, selector: Value| budget(namespace, &selector, 0).covers(&web());
        assert!(covers("n", json!({ "matchLabels": { "app": "web" } })));
        assert!(!covers("other", json!({ "matchLabels": { "app": "web" } })));
        assert!(!covers(
            "n",
            json!({ "matchLabels": { "app": "web", "tier": "back" } })
        ));
        let expression = |operator: &str, values: Value| json!({ "matchExpressions": [{ "key": "app", "operator": operator, "values": values }] });
        assert!(covers("n", expression("In", json!(["api", "web"]))));
        assert!(!covers("n", expression("NotIn", json!(["web"]))));
        assert!(covers("n", expression("Exists", json!([]))));
        assert!(covers("n", json!({})));
        assert!(!covers("n", Value::Null));
    }

    #[tokio::test]
    async fn budgets_are_listed_once_for_the_namespace_of_the_pods() {
        let api = FakeApi::default();
        let path = |name: &str| format!("/apis/policy/v1/namespaces/n/poddisruptionbudgets/{name}");
        api.put(&path("all"), json!({ "spec": { "selector": {} } }));
        api.put(
            &path("web"),
            json!({ "spec": { "selector": { "matchLabels": { "app": "web" } } } }),
        );
        api.put("/apis/policy/v1/namespaces/n/others/x", json!({}));
        api.put(&path("web").replace("/n/", "/unrelated/"), json!({}));

        let budgets = list_budgets(&api.client(), &[&web(), &web()])
            .await
            .unwrap();

        assert_eq!(budgets.len(), 2);
        assert_eq!(blocking_budgets(&web(), &budgets).len(), 2);
    }

    proptest! {
        /// A blocking PDB always selects the pod. A PDB that allows disruptions blocks only if
        /// another PDB also selects the pod.
        #[test]
        fn only_budgets_that_select_the_pod_block_eviction(budgets in prop::collection::vec((0_usize..2, 0_usize..3, 0_i32..2), 0..5)) {
            let selectors = [json!({ "matchLabels": { "app": "web" } }), json!({ "matchLabels": { "app": "db" } }), json!({})];
            let all: Vec<DisruptionBudget> = budgets.iter().map(|(n, s, allowed)| budget(["n", "m"][*n], &selectors[*s], *allowed)).collect();
            let covering: Vec<i32> = budgets.iter().filter(|(n, s, _)| *n == 0 && *s != 1).map(|(_, _, allowed)| *allowed).collect();
            let expected = match covering[..] {
                [] => 0,
                [allowed] => usize::from(allowed == 0),
                _ => covering.len(),
            };
            prop_assert_eq!(blocking_budgets(&web(), &all).len(), expected);
        }
    }
}
