//! Finds the nodes that kured or system-upgrade-controller is taking down.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, ObjectMeta, PartialObjectMeta};
use kube::runtime::{WatchStreamExt as _, watcher};
use serde::Deserialize;
use tokio::sync::Notify;
use updates_api::{NodeCordon, OtherMaintenance};

use super::observed::ObservedCluster;
use super::store::ObjectStore;

/// The annotation on kured's `DaemonSet` with the holders of its lock (`--lock-annotation`).
const KURED_LOCK: &str = "weave.works/kured-node-lock";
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

/// The watches of kured's lock and of the upgrade pods.
pub(super) struct OtherTools([ObjectStore<Vec<Claim>>; 2]);

impl OtherTools {
    /// Starts the watches. `changed` is notified after each change.
    pub(super) fn watch(client: &Client, config: &watcher::Config, changed: &Arc<Notify>) -> Self {
        let (locks, upgrades) = (ObjectStore::new(), ObjectStore::new());
        let config = config.clone().page_size(PAGE_SIZE);

        let api = Api::<PartialObjectMeta<DaemonSet>>::all(client.clone());
        let watch = watcher::watcher(api, config.clone())
            .default_backoff()
            .modify(qualify_name);
        locks.follow_watch(
            "DaemonSets",
            watch,
            |set| kured_claims(&set.metadata),
            changed,
        );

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

        Self([locks, upgrades])
    }

    /// Returns `cluster` with the claims added to its nodes, or `None` until the watches have listed
    /// their objects.
    pub(super) fn mark_nodes(&self, mut cluster: ObservedCluster) -> Option<ObservedCluster> {
        for store in &self.0 {
            for claim in store
                .current_objects()?
                .values()
                .flat_map(|claims| claims.iter())
            {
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
        }
        Some(cluster)
    }
}

/// Adds the namespace to the name of an object, because a store identifies objects by name.
fn qualify_name<K>(object: &mut PartialObjectMeta<K>) {
    let ObjectMeta {
        namespace, name, ..
    } = &mut object.metadata;
    if let (Some(namespace), Some(name)) = (namespace, name) {
        *name = format!("{namespace}/{name}");
    }
}

fn is_trusted(object: &ObjectMeta) -> bool {
    let namespace = object.namespace.as_deref();
    namespace.is_some_and(|namespace| TOOL_NAMESPACES.contains(&namespace))
}

/// The value of [`KURED_LOCK`] (`pkg/daemonsetlock` in kured).
#[derive(Deserialize)]
#[serde(untagged)]
enum KuredLock {
    One(KuredHolder),
    /// The format with `--concurrency`.
    Many {
        locks: Vec<KuredHolder>,
    },
}

#[derive(Deserialize)]
struct KuredHolder {
    #[serde(rename = "nodeID")]
    node: String,
    created: Option<Timestamp>,
    /// The lifetime of the lock in nanoseconds. Zero means no limit.
    #[serde(default, rename = "TTL")]
    ttl: i64,
}

fn kured_claims(set: &ObjectMeta) -> Vec<Claim> {
    let lock = set.annotations.as_ref().and_then(|all| all.get(KURED_LOCK));
    let holders = match lock.map(|text| serde_json::from_str(text)) {
        Some(Ok(KuredLock::One(holder))) => vec![holder],
        Some(Ok(KuredLock::Many { locks })) => locks,
        // kured cannot acquire a lock that it cannot parse.
        Some(Err(_)) | None => Vec::new(),
    };

    let claims = holders.into_iter().map(|holder| {
        let ttl = (holder.ttl > 0).then(|| SignedDuration::from_nanos(holder.ttl));
        Claim {
            node: holder.node,
            maintenance: OtherMaintenance::new("kured", holder.created, ttl),
            is_trusted: is_trusted(set),
        }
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
        }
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

        let changed = Arc::new(Notify::new());
        let tools = OtherTools::watch(&api.client(), &watcher::Config::default(), &changed);
        let marked = loop {
            let change = tokio::time::timeout(Duration::from_secs(30), changed.notified());
            change.await.unwrap();
            if let Some(marked) = tools.mark_nodes(cluster()) {
                break marked;
            }
        };

        let upgrade = OtherMaintenance::new("system-upgrade-controller", Some(START), None);
        let found: Vec<_> = marked
            .nodes
            .values()
            .map(|node| node.other_maintenance.as_ref())
            .collect();
        assert_eq!(found, [Some(&upgrade), None, Some(&upgrade), None, None]);
    }

    fn holders(namespace: &str, lock: &Value) -> Vec<String> {
        let set =
            json!({ "namespace": namespace, "annotations": { KURED_LOCK: lock.to_string() } });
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
