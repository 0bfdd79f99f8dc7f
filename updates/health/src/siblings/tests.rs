//! Tests of the evictions of siblings against the fake API.

use kubernetes::DrainRules;
use kubernetes_fake_api::FakeApi;
use serde_json::{Value, json};
use updates_api::api::UpdateManagerSpec;

use super::*;
use crate::drain_check::NodeDrain;
use crate::tests::owned_pod;

const PODS: &str = "/api/v1/namespaces/shop/pods";

/// A drain of h2 in a cluster with the workload `web`.
struct Cluster {
    api: FakeApi,
    kind: &'static str,
    drain: NodeDrain,
    now: Timestamp,
}

impl Cluster {
    /// Creates a ready pod on each of `nodes`.
    fn new(kind: &'static str, nodes: &[&str]) -> Self {
        let api = FakeApi::default();
        for node in ["h1", "h2", "h3"] {
            api.put(&format!("/api/v1/nodes/{node}"), json!({}));
        }
        api.put(
            &format!("/apis/apps/v1/namespaces/shop/{}s/web", kind.to_lowercase()),
            json!({ "spec": { "replicas": nodes.len(), "selector": { "matchLabels": { "app": "web" } }, "template": {} } }),
        );
        api.on(|objects, request| {
            let pod = request.path.strip_suffix("/eviction")?;
            if !request.is_dry_run() {
                objects.remove(pod);
            }
            Some((201, json!({ "kind": "Status", "status": "Success" })))
        });

        let cluster = Self {
            drain: NodeDrain::new(&api.client(), "h2", &DrainRules::default()),
            api,
            kind,
            now: "2099-01-01T00:00:00Z".parse().unwrap(),
        };
        for (index, node) in nodes.iter().enumerate() {
            cluster.put_pod(index, Some(node), "True");
        }
        cluster
    }

    fn put_pod(&self, index: usize, node: Option<&str>, ready: &str) {
        let name = format!("web-{index}");
        let mut pod = owned_pod(&name, ("apps/v1", self.kind, "web"), "Always");
        pod["metadata"]["creationTimestamp"] = json!(self.now);
        pod["spec"]["nodeName"] = json!(node);
        pod["status"]["conditions"][0]["status"] = json!(ready);
        self.api.put(&format!("{PODS}/{name}"), pod);
    }

    fn set_in_both_pods(&self, field: &str, value: &Value) {
        for index in 0..2 {
            self.api.change(&format!("{PODS}/web-{index}"), |pod| {
                pod["spec"][field] = value.clone();
            });
        }
    }

    /// Advances the time, runs one round, and returns the number of evictions.
    async fn evictions_after(&mut self, seconds: i64) -> usize {
        self.now += SignedDuration::from_secs(seconds);
        let check = RecoveryCheck {
            client: &self.api.client(),
            node: "h2",
            spec: &UpdateManagerSpec::default(),
            now: self.now,
        };
        let awaited = self
            .drain
            .advance(check, &EarlierDrains::default())
            .await
            .unwrap()
            .awaited;
        awaited
            .iter()
            .filter(|m| m.ends_with("being evicted"))
            .count()
    }
}

#[tokio::test]
async fn members_leave_one_at_a_time() {
    let mut cluster = Cluster::new("StatefulSet", &["h2", "h2", "h3"]);
    assert_eq!(cluster.evictions_after(0).await, 1);
    assert_eq!(cluster.evictions_after(1).await, 0);
    assert_eq!(cluster.evictions_after(60).await, 0);
    cluster.put_pod(0, Some("h1"), "False");
    assert_eq!(cluster.evictions_after(600).await, 0);
    cluster.put_pod(0, Some("h1"), "True");
    assert_eq!(cluster.evictions_after(1).await, 1);
}

#[tokio::test]
async fn a_budget_can_allow_several_members_to_leave() {
    let mut cluster = Cluster::new("StatefulSet", &["h2", "h2", "h3"]);
    cluster.api.put(
        "/apis/policy/v1/namespaces/shop/poddisruptionbudgets/web",
        json!({ "spec": { "selector": {} }, "status": { "disruptionsAllowed": 2 } }),
    );
    assert_eq!(cluster.evictions_after(0).await, 2);
}

#[tokio::test]
async fn the_last_pod_waits_for_one_replacement() {
    let mut cluster = Cluster::new("ReplicaSet", &["h2"; 3]);
    assert_eq!(cluster.evictions_after(0).await, 2);
    cluster.put_pod(3, Some("h1"), "False");
    cluster.put_pod(4, Some("h3"), "False");
    assert_eq!(cluster.evictions_after(600).await, 0);
    cluster.put_pod(3, Some("h1"), "True");
    assert_eq!(cluster.evictions_after(1).await, 1);
}

#[tokio::test]
async fn the_wait_for_the_scheduler_is_short() {
    let mut cluster = Cluster::new("StatefulSet", &["h2"; 2]);
    assert_eq!(cluster.evictions_after(0).await, 1);
    cluster.put_pod(0, None, "False");
    assert_eq!(cluster.evictions_after(1).await, 0);
    assert_eq!(cluster.evictions_after(30).await, 1);
}

#[tokio::test]
async fn a_leader_does_not_wait_for_its_standby() {
    let mut cluster = Cluster::new("StatefulSet", &["h2", "h3"]);
    cluster.put_pod(1, Some("h3"), "False");
    assert_eq!(cluster.evictions_after(60).await, 1);
}

#[tokio::test]
async fn pods_that_cannot_move_separately_leave_together() {
    let volumes = json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }]);
    for (field, value) in [
        ("nodeSelector", json!({ "usb": "yes" })),
        ("volumes", volumes),
    ] {
        let mut cluster = Cluster::new("ReplicaSet", &["h2"; 2]);
        cluster.api.put(
            "/api/v1/namespaces/shop/persistentvolumeclaims/c",
            json!({ "spec": { "accessModes": ["ReadWriteOnce"] } }),
        );
        cluster.set_in_both_pods(field, &value);
        assert_eq!(cluster.evictions_after(0).await, 2, "{field}");
    }
}

#[tokio::test]
async fn an_unordered_drain_does_not_wait() {
    let mut cluster = Cluster::new("StatefulSet", &["h2"; 2]);
    let rules = DrainRules {
        is_ordered: false,
        ..DrainRules::default()
    };
    cluster.drain = NodeDrain::new(&cluster.api.client(), "h2", &rules);
    assert_eq!(cluster.evictions_after(0).await, 2);
}

#[tokio::test]
async fn a_concurrent_drain_takes_precedence_for_a_limited_time() {
    for (other, at_once) in [("h1", 0), ("h3", 1)] {
        let mut cluster = Cluster::new("ReplicaSet", &["h2", other]);
        kubernetes::cordon_node(
            &cluster.api.client(),
            other,
            None,
            names::UPDATE_CORDON_REASON,
        )
        .await
        .unwrap();
        assert_eq!(cluster.evictions_after(0).await, at_once);
        assert_eq!(cluster.evictions_after(30).await, 1 - at_once);
    }
}

#[tokio::test]
async fn a_failed_query_permits_no_eviction() {
    let mut cluster = Cluster::new("ReplicaSet", &["h2", "h3"]);
    cluster.api.fail("GET", PODS, 500);
    assert_eq!(cluster.evictions_after(0).await, 0);
}
