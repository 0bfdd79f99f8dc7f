//! Withdraws the pods of a dead node from their Services.
//!
//! Kubernetes also marks the pods of a dead node as not ready, but only after 50 s. If the node is
//! alive, its kubelet restores the readiness, and the controller manager restores the slices.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use kubernetes::api_failure;
use serde_json::json;
use system::Result;

use super::selection::NamespaceServices;

/// The reason in the Ready condition of a withdrawn pod.
const REASON: &str = "NodeUnreachable";

pub(super) struct Withdrawal<'a> {
    pub(super) client: &'a Client,
    pub(super) node: &'a str,
    /// The nodes whose endpoints do not count as replacements.
    pub(super) doubtful: &'a BTreeSet<String>,
    pub(super) now: Timestamp,
}

impl Withdrawal<'_> {
    /// Withdraws the pods that have a replacement, and adds their UIDs to `withdrawn`. Skips the pods
    /// in `withdrawn`, because only a running kubelet can have made those pods ready again. Returns
    /// true if a pod was withdrawn.
    ///
    /// # Errors
    /// Fails if the API is unavailable or a write conflicts. The other namespaces are still processed.
    pub(super) async fn run(&self, withdrawn: &mut BTreeSet<String>) -> Result<bool> {
        let on_node = ListParams::default().fields(&format!("spec.nodeName={}", self.node));
        let pods = Api::<Pod>::all(self.client.clone())
            .list(&on_node)
            .await
            .map_err(|e| api_failure("cannot list the pods", &e))?;

        let mut by_namespace = BTreeMap::<String, Vec<Pod>>::new();
        for pod in pods {
            if pod.uid().is_some_and(|uid| !withdrawn.contains(&uid)) {
                let namespace = pod.namespace().unwrap_or_default();
                by_namespace.entry(namespace).or_default().push(pod);
            }
        }

        let outcomes = join_all(
            by_namespace
                .iter()
                .map(|(name, pods)| self.run_in(name, pods)),
        )
        .await;
        let before = withdrawn.len();
        withdrawn.extend(outcomes.iter().flatten().flatten().cloned());
        outcomes.into_iter().collect::<Result<Vec<_>>>()?;
        Ok(withdrawn.len() > before)
    }

    /// Withdraws those of `pods` that have a replacement. Returns their UIDs.
    async fn run_in(&self, namespace: &str, pods: &[Pod]) -> Result<BTreeSet<String>> {
        let services = list_services(self.client, namespace)
            .await
            .map_err(|e| api_failure(&format!("cannot list the Services in {namespace}"), &e))?;
        let replaceable = services.pods_to_withdraw(self.node, self.doubtful);
        let is_replaceable = |pod: &&Pod| pod.uid().is_some_and(|uid| replaceable.contains(&*uid));
        let selected: Vec<&Pod> = pods.iter().filter(is_replaceable).collect();

        // The pods come first, because a running controller manager derives the slices from the pods.
        let api = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let patches = selected
            .iter()
            .map(|pod| mark_not_ready(&api, pod, self.now));
        try_join_all(patches).await?;

        // The controller manager may have run on the dead node.
        let uids = selected.iter().filter_map(|pod| pod.uid()).collect();
        let writes = join_all(
            services
                .edits(&uids)
                .into_iter()
                .map(|(slice, endpoints)| slice.write(self.client, endpoints)),
        );
        writes.await.into_iter().collect::<Result<()>>()?;
        Ok(uids)
    }
}

async fn list_services(client: &Client, namespace: &str) -> kube::Result<NamespaceServices> {
    let all = ListParams::default();
    let services = Api::namespaced(client.clone(), namespace);
    let slices = Api::namespaced(client.clone(), namespace);
    let (services, slices) = tokio::try_join!(services.list(&all), slices.list(&all))?;

    Ok(NamespaceServices {
        services: services.items,
        slices: slices.items,
    })
}

async fn mark_not_ready(api: &Api<Pod>, pod: &Pod, now: Timestamp) -> Result<()> {
    let name = pod.name_any();
    let patch = Patch::Strategic(json!({
        "metadata": {"uid": pod.metadata.uid},
        "status": {"conditions": [{
            "type": "Ready",
            "status": "False",
            "reason": REASON,
            "message": "The node does not respond to the servers.",
            "lastTransitionTime": Time(now),
        }]},
    }));

    api.patch_status(&name, &PatchParams::default(), &patch)
        .await
        .map(drop)
        .map_err(|e| api_failure(&format!("cannot mark pod {name} as not ready"), &e))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::{FakeApi, status};

    use super::super::selection::tests::slice;
    use super::*;

    const SLICE: &str = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices/web-1";
    const STATUS: &str = "/api/v1/namespaces/shop/pods/web-h1/status";
    const SERVICES: &str = "/api/v1/namespaces/shop/services";

    fn cluster() -> FakeApi {
        let api = FakeApi::default();
        api.put(SLICE, slice("web", &["h1", "h2"]));
        api.put(&format!("{SERVICES}/web"), json!({"spec": {}}));
        for node in ["h1", "h2"] {
            let pod = json!({
                "metadata": {"uid": format!("{node}-pod")},
                "spec": {"nodeName": node, "containers": []},
            });
            api.put(&format!("/api/v1/namespaces/shop/pods/web-{node}"), pod);
        }
        api.on(|_, request| (request.path == STATUS).then(|| (200, json!({"metadata": {}}))));
        api
    }

    async fn withdraw(api: &FakeApi, withdrawn: &mut BTreeSet<String>) -> Result<bool> {
        let withdrawal = Withdrawal {
            client: &api.client(),
            node: "h1",
            doubtful: &BTreeSet::new(),
            now: Timestamp::UNIX_EPOCH,
        };
        withdrawal.run(withdrawn).await
    }

    #[tokio::test]
    async fn a_pod_waits_for_its_replacement_and_is_withdrawn_only_once() {
        let (api, mut withdrawn) = (cluster(), BTreeSet::new());

        api.put(SLICE, slice("web", &["h1"]));
        assert!(!withdraw(&api, &mut withdrawn).await.unwrap());

        api.put(SLICE, slice("web", &["h1", "h2"]));
        assert!(withdraw(&api, &mut withdrawn).await.unwrap());

        // The kubelet has restored the pod.
        api.put(SLICE, slice("web", &["h1", "h2"]));
        assert!(!withdraw(&api, &mut withdrawn).await.unwrap());
    }

    #[tokio::test]
    async fn changes_only_the_readiness_of_the_pod_and_its_endpoint() {
        let api = cluster();
        let mut expected = api.get(SLICE).unwrap()["endpoints"].clone();
        expected[0]["conditions"] = json!({"ready": false, "serving": false});

        assert!(withdraw(&api, &mut BTreeSet::new()).await.unwrap());
        assert!(!withdraw(&api, &mut BTreeSet::new()).await.unwrap());

        assert_eq!(api.get(SLICE).unwrap()["endpoints"], expected);
        let writes = [STATUS, SLICE].map(|path| format!("PATCH {path}"));
        assert_eq!(api.changes(), writes);
    }

    #[tokio::test]
    async fn a_failed_query_withdraws_nothing() {
        let api = cluster();
        api.on(|_, request| (request.path == SERVICES).then(|| status(500, "unavailable")));

        assert!(withdraw(&api, &mut BTreeSet::new()).await.is_err());
        assert_eq!(api.changes(), [""; 0]);
    }
}
