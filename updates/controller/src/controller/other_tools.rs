//! Finds kured, and the nodes that kured or system-upgrade-controller is taking down.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ObjectMeta, PartialObjectMeta};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, Resource, ResourceExt as _};
use kubernetes::{Kured, KuredLock};
use tokio::sync::Notify;
use updates_api::{NodeCordon, OtherMaintenance};

use super::observed::ObservedCluster;
use super::store::ObjectStore;

/// The label with the node that a pod of system-upgrade-controller upgrades.
const UPGRADED_NODE: &str = "upgrade.cattle.io/node";
/// The namespaces in which the two tools usually run. Any tenant can imitate a tool in another
/// namespace, so a claim from there counts only for a cordoned node.
const TOOL_NAMESPACES: [&str; 4] = ["kube-system", "kured", "system-upgrade", "cattle-system"];
/// The number of objects per response. A tenant can create both kinds, with a megabyte of metadata each.
const PAGE_SIZE: u32 = 10;

/// The statement of an object that a tool maintains a node.
#[derive(Debug, PartialEq)]
struct Claim {
    node: String,
    maintenance: OtherMaintenance,
    is_trusted: bool,
}

/// The part of a `DaemonSet` that concerns kured, which can keep its lock on any `DaemonSet`.
#[derive(Debug, PartialEq)]
struct DaemonSetView {
    kured: Option<Kured>,
    claims: Vec<Claim>,
}

impl DaemonSetView {
    fn of(set: &DaemonSet) -> Self {
        let qualified = set.name_any();
        let name = qualified.rsplit('/').next().unwrap_or_default();
        Self {
            kured: Kured::of(name, set),
            claims: kured_claims(&set.metadata),
        }
    }
}

/// The watches of kured and of the upgrade pods.
pub(super) struct OtherTools {
    daemon_sets: ObjectStore<DaemonSetView>,
    upgrades: ObjectStore<Vec<Claim>>,
}

impl OtherTools {
    /// Starts the watches. `changed` is notified after each change.
    pub(super) fn watch(client: &Client, config: &watcher::Config, changed: &Arc<Notify>) -> Self {
        let (daemon_sets, upgrades) = (ObjectStore::new(), ObjectStore::new());
        let config = config.clone().page_size(PAGE_SIZE);

        let api = Api::<DaemonSet>::all(client.clone());
        let watch = watcher::watcher(api, config.clone())
            .default_backoff()
            .modify(qualify_name);
        daemon_sets.follow_watch("DaemonSets", watch, DaemonSetView::of, changed);

        let api = Api::<PartialObjectMeta<Pod>>::all(client.clone());
        let active = config
            .clone()
            .labels(UPGRADED_NODE)
            .fields("status.phase!=Succeeded,status.phase!=Failed");
        let watch = watcher::watcher(api, active)
            .default_backoff()
            .modify(qualify_name);
        upgrades.follow_watch(
            "upgrade pods",
            watch,
            |pod| upgrade_claims(&pod.metadata),
            changed,
        );

        Self {
            daemon_sets,
            upgrades,
        }
    }

    /// Returns `cluster` with the installations of kured, and with the claims added to its nodes. Returns `None`
    /// until the watches have listed their objects.
    pub(super) fn mark_nodes(&self, mut cluster: ObservedCluster) -> Option<ObservedCluster> {
        let sets = self.daemon_sets.current_objects()?;
        let upgrades = self.upgrades.current_objects()?;
        cluster.kured = sets.values().filter_map(|set| set.kured.clone()).collect();

        let of_kured = sets.values().flat_map(|set| &set.claims);
        for claim in of_kured.chain(upgrades.values().flat_map(|claims| claims.iter())) {
            // The operator's own Jobs for upgrade Plans have the same label.
            let update = cluster.updates.get(&claim.node);
            let transaction = update.and_then(|update| update.spec.transaction.as_ref());
            let runs_plan = transaction.is_some_and(|t| t.plan.is_some());

            if let Some(node) = cluster.nodes.get_mut(&claim.node)
                && !runs_plan
                && (claim.is_trusted || node.cordon == NodeCordon::Theirs)
            {
                Arc::make_mut(node).other_maintenance = Some(claim.maintenance.clone());
            }
        }
        Some(cluster)
    }
}

/// Adds the namespace to the name of an object, because a store identifies objects by name.
fn qualify_name<K: Resource>(object: &mut K) {
    let ObjectMeta {
        namespace, name, ..
    } = object.meta_mut();
    if let (Some(namespace), Some(name)) = (namespace, name) {
        *name = format!("{namespace}/{name}");
    }
}

fn is_trusted(object: &ObjectMeta) -> bool {
    let namespace = object.namespace.as_deref();
    namespace.is_some_and(|namespace| TOOL_NAMESPACES.contains(&namespace))
}

fn kured_claims(set: &ObjectMeta) -> Vec<Claim> {
    let claims = KuredLock::all_of(set).into_iter().map(|lock| Claim {
        maintenance: OtherMaintenance::new("kured", lock.created, lock.ttl()),
        node: lock.holder,
        is_trusted: is_trusted(set),
    });
    claims.collect()
}

fn upgrade_claims(pod: &ObjectMeta) -> Vec<Claim> {
    let node = pod.labels.as_ref().and_then(|all| all.get(UPGRADED_NODE));
    let since = pod.creation_timestamp.as_ref().map(|time| time.0);

    let claim = node.map(|node| Claim {
        node: node.clone(),
        maintenance: OtherMaintenance::new("system-upgrade-controller", since, None),
        is_trusted: is_trusted(pod),
    });
    claim.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use jiff::Timestamp;
    use kubernetes_fake_api::FakeApi;
    use serde_json::{Value, from_value, json};
    use updates_api::api::{NodeUpdate, NodeUpdateSpec};
    use updates_api::{NodePolicy, UpdateStage};

    use super::super::observed::{NodeView, PartialNode};
    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    /// Returns the nodes h1 to h5. A user has cordoned h3, and the operator runs a Plan on h4.
    fn cluster() -> ObservedCluster {
        let nodes = ["h1", "h2", "h3", "h4", "h5"].map(|name| {
            let spec = json!({ "unschedulable": name == "h3" });
            let node: PartialNode =
                from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap();
            (name.to_owned(), Arc::new(NodeView::of(&node)))
        });

        let plan =
            json!({ "namespace": "system-upgrade", "name": "p", "version": "1", "hash": "h" });
        let transaction = json!({
            "id": "0123456789abcdef", "reboot": "never", "phase": "Installing", "since": START, "startedAt": START, "plan": plan,
        });
        let mut spec = NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "");
        spec.transaction = Some(from_value(transaction).unwrap());

        ObservedCluster {
            manager: None,
            nodes: nodes.into(),
            updates: [("h4".to_owned(), Arc::new(NodeUpdate::new("h4", spec)))].into(),
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
        }
    }

    async fn watched(api: &FakeApi) -> ObservedCluster {
        let changed = Arc::new(Notify::new());
        let tools = OtherTools::watch(&api.client(), &watcher::Config::default(), &changed);
        loop {
            let change = tokio::time::timeout(Duration::from_secs(30), changed.notified());
            change.await.unwrap();
            if let Some(marked) = tools.mark_nodes(cluster()) {
                return marked;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unblocked_kured_is_more_urgent_than_a_manual_lock() {
        let api = FakeApi::default();
        let put = |name: &str, args: Value, holder: &str| {
            let lock = json!({ "nodeID": holder }).to_string();
            let pod = json!({ "containers": [{ "name": "kured", "args": args }] });
            api.put(
                &format!("/apis/apps/v1/namespaces/kube-system/daemonsets/{name}"),
                json!({
                    "metadata": { "annotations": { (KuredLock::ANNOTATION): lock } },
                    "spec": { "template": { "spec": pod } },
                }),
            );
        };
        let selector = || json!(["--blocking-pod-selector=smartup/blocks-reboot"]);

        put("first", selector(), "h1");
        let cluster = watched(&api).await;
        assert_eq!(cluster.drain_pause(START), None);
        assert!(cluster.nodes["h1"].other_maintenance.is_some());

        put("first", selector(), "manual");
        let pause = watched(&api).await.drain_pause(START).unwrap();
        assert!(pause.is_expected, "{pause:?}");

        put("second", json!([]), "h1");
        let pause = watched(&api).await.drain_pause(START).unwrap();
        assert!(!pause.is_expected, "{pause:?}");
        assert!(pause.message.contains(" kube-system/second,"), "{pause:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_upgrade_pod_of_another_tool_makes_its_node_unavailable() {
        let api = FakeApi::default();
        for (namespace, name, node) in [
            ("system-upgrade", "apply", "h1"),
            ("tenant", "apply", "h2"),
            ("upgrades", "apply", "h3"),
            ("system-upgrade", "own", "h4"),
        ] {
            api.put(
                &format!("/api/v1/namespaces/{namespace}/pods/{name}"),
                json!({ "metadata": { "labels": { UPGRADED_NODE: node }, "creationTimestamp": START } }),
            );
        }

        let marked = watched(&api).await;
        let upgrade = OtherMaintenance::new("system-upgrade-controller", Some(START), None);
        let found: Vec<_> = marked
            .nodes
            .values()
            .map(|node| node.other_maintenance.as_ref())
            .collect();
        assert_eq!(found, [Some(&upgrade), None, Some(&upgrade), None, None]);
    }

    fn holders(namespace: &str, lock: &Value) -> Vec<String> {
        let set = json!({ "namespace": namespace, "annotations": { (KuredLock::ANNOTATION): lock.to_string() } });
        kured_claims(&from_value(set).unwrap())
            .into_iter()
            .map(|c| {
                format!(
                    "{} {} {}",
                    c.node,
                    c.maintenance.until.unwrap(),
                    c.is_trusted
                )
            })
            .collect()
    }

    #[test]
    fn reads_both_formats_of_the_lock_of_kured() {
        let holder = |node, ttl: i64| json!({ "nodeID": node, "created": "2026-01-01T00:00:00Z", "TTL": ttl });

        assert_eq!(
            holders("kube-system", &holder("h1", 0)),
            ["h1 2026-01-02T00:00:00Z true"]
        );
        assert_eq!(
            holders(
                "shop",
                &json!({ "maxOwners": 2, "locks": [holder("h2", 60_000_000_000)] })
            ),
            ["h2 2026-01-01T00:01:00Z false"]
        );
        assert!(holders("kured", &json!({ "maxOwners": 2, "locks": [] })).is_empty());
    }
}
