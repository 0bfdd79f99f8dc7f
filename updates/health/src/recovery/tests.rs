//! Tests of the recovery from drains against the fake API.

use jiff::SignedDuration;
use kubernetes::DrainRules;
use kubernetes_fake_api::FakeApi;
use serde_json::{Value, json};
use system::Clock;
use updates_api::api::Baseline;
use updates_api::{NodePolicy, PodBlocker, UpdateStage};

use super::*;
use crate::drain_check::{NodeDrain, observe_pods};
use crate::tests::{WEB, owned_pod};

const DATABASE: &str = "/apis/example.com/v1/databases/db";

struct Drained {
    api: FakeApi,
    client: Client,
    spec: UpdateManagerSpec,
    h1: NodeUpdateSpec,
    now: Timestamp,
}

fn put_pod(api: &FakeApi, name: &str, node: &str, is_ready: bool) {
    let (app, _) = name.split_once('-').unwrap();
    let mut pod = owned_pod(
        name,
        ("apps/v1", "ReplicaSet", &format!("{app}-abc")),
        "Always",
    );
    pod["spec"]["nodeName"] = json!(node);
    if !is_ready {
        let state = json!({ "waiting": { "reason": "ImagePullBackOff" } });
        pod["status"] = json!({ "containerStatuses": [{ "state": state }] });
    }
    api.put(&format!("/api/v1/namespaces/shop/pods/{name}"), pod);
}

fn transaction(id: &str, now: Timestamp) -> UpdateTransaction {
    let object = json!({
        "id": id.repeat(16), "reboot": "never", "startedAt": now, "since": now, "phase": "Draining",
        "baseline": Baseline::empty(now),
    });
    serde_json::from_value(object).unwrap()
}

impl Drained {
    /// Drains h1. Of the two pods of `web`, the replacement on h3 does not start.
    async fn new() -> Self {
        let api = FakeApi::default();
        let web = json!({ "replicas": 2, "selector": { "matchLabels": { "app": "web" } }, "template": {} });
        api.put(WEB, json!({ "spec": web }));
        api.put(DATABASE, json!({ "healthy": true }));
        put_pod(&api, "web-1", "h1", true);
        put_pod(&api, "web-2", "h2", true);
        put_pod(&api, "other-1", "h2", true);
        api.on(|_, request| {
            let success = json!({ "kind": "Status", "status": "Success" });
            request
                .path
                .ends_with("/eviction")
                .then_some((201, success))
        });

        let check = json!({ "name": "db", "apiVersion": "example.com/v1", "resource": "databases", "expression": "object.healthy" });
        let mut drained = Self {
            client: api.client(),
            api,
            spec: serde_json::from_value(json!({ "healthChecks": { "resources": [check] } }))
                .unwrap(),
            h1: NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "a"),
            now: "2099-01-01T00:00:00Z".parse().unwrap(),
        };
        let (none, update) = (Disrupted::default(), transaction("a", drained.now));
        drained.h1.disrupted = drained.check("h1").record(&none, &update).await.unwrap();
        let health = drained.check("h1").measure(&EarlierDrains::default()).await;
        drained.h1.disrupted.resources = Some(DisruptedResources {
            transaction: update.id,
            at: Time(drained.now),
            health: health.unwrap(),
            faults: None,
            wait: None,
        });

        drained.api.remove("/api/v1/namespaces/shop/pods/web-1");
        put_pod(&drained.api, "web-3", "h3", false);
        drained
    }

    fn check<'a>(&'a self, node: &'a str) -> RecoveryCheck<'a> {
        RecoveryCheck {
            client: &self.client,
            node,
            spec: &self.spec,
            now: self.now,
        }
    }

    async fn waits_after(&mut self, minutes: i64) -> Vec<RecoveryWait> {
        self.now += SignedDuration::from_mins(minutes);
        self.h1.disrupted = self.check("h1").refresh(&self.h1.disrupted, None).await;
        self.h1.disrupted.waits().cloned().collect()
    }

    async fn blockers(&self, node: &str) -> Vec<PodBlocker> {
        let (spec, now) = (&self.spec, self.now);
        let earlier = EarlierDrains::of([&self.h1].into_iter(), None);
        let clock = Clock::from_fn(move || now);
        let found = observe_pods(
            &self.client,
            node,
            spec,
            Some(&spec.drain),
            &earlier,
            &clock,
        );
        found.await.unwrap().blockers
    }

    /// Runs one round of a drain of h2, and returns the number of evicted pods.
    async fn evictions(&self, update: &UpdateTransaction, rules: &DrainRules) -> usize {
        let earlier = EarlierDrains::of([&self.h1].into_iter(), Some(update));
        let mut drain = NodeDrain::new(&self.client, "h2", rules);
        drain
            .advance(self.check("h2"), &earlier)
            .await
            .unwrap()
            .awaited
            .len()
    }
}

#[tokio::test]
async fn the_other_pods_are_protected_until_the_workload_recovers() {
    let mut cluster = Drained::new().await;
    let waits = cluster.waits_after(1).await;
    assert_eq!(
        waits[0].message,
        "Deployment/shop/web: 1 of 2 pods are ready, and pod web-3 is not ready (ImagePullBackOff)"
    );
    assert_eq!(waits[0].nodes, ["h2", "h3"]);
    assert!(matches!(
        cluster.blockers("h2").await[..],
        [PodBlocker::Budget(_)]
    ));

    assert_eq!(cluster.waits_after(60 * 24 * 30).await[0].nodes, ["h2"]);
    assert!(matches!(
        cluster.blockers("h2").await[..],
        [PodBlocker::RepeatedHarm(_)]
    ));
    assert_eq!(cluster.blockers("h3").await, []);

    put_pod(&cluster.api, "web-3", "h3", true);
    assert_eq!(cluster.blockers("h2").await, []);
    cluster.waits_after(1).await;
    assert!(cluster.h1.disrupted.workloads.is_empty());
}

#[tokio::test]
async fn a_protected_pod_has_the_overrides_of_a_budget() {
    let cluster = Drained::new().await;
    let (own, later) = (transaction("a", cluster.now), transaction("b", cluster.now));
    let rules = |is_ordered, disable_eviction| DrainRules {
        is_ordered,
        disable_eviction,
        ..DrainRules::default()
    };

    assert_eq!(cluster.evictions(&later, &rules(true, false)).await, 0);
    assert_eq!(cluster.evictions(&later, &rules(false, false)).await, 1);
    assert_eq!(cluster.evictions(&own, &rules(false, false)).await, 2);
    cluster.api.put("/api/v1/nodes/h3", json!({}));
    assert_eq!(
        cluster.evictions(&own, &rules(true, false)).await,
        1,
        "a resumed drain keeps the last ready pod"
    );
    assert_eq!(cluster.evictions(&later, &rules(true, true)).await, 2);
}

#[tokio::test]
async fn a_change_of_the_workload_ends_the_wait_but_a_failed_query_does_not() {
    let changes: [fn(&mut Drained); 4] = [
        |c| c.api.remove(WEB),
        |c| c.api.change(WEB, |web| web["spec"]["replicas"] = json!(1)),
        |c| {
            c.api
                .change(WEB, |web| web["spec"]["template"]["spec"] = json!({}));
        },
        |c| c.spec.health_checks.excluded = vec!["*/shop/*".parse().unwrap()],
    ];
    for change in changes {
        let mut cluster = Drained::new().await;
        change(&mut cluster);
        assert_eq!(cluster.waits_after(1).await, []);
    }

    let mut cluster = Drained::new().await;
    cluster.waits_after(1).await;
    cluster.api.fail("GET", WEB, 500);
    assert_eq!(cluster.waits_after(1).await[0].nodes, ["h2", "h3"]);
    assert_eq!(cluster.blockers("h2").await.len(), 1);
}

#[tokio::test]
async fn a_later_drain_keeps_the_earlier_number_of_pods() {
    let mut cluster = Drained::new().await;
    put_pod(&cluster.api, "web-2", "h1", true);
    cluster.waits_after(1).await;

    let later = transaction("b", cluster.now);
    let after = cluster
        .check("h1")
        .record(&cluster.h1.disrupted, &later)
        .await;
    assert_eq!(after.unwrap().workloads, cluster.h1.disrupted.workloads);
}

#[tokio::test]
async fn a_resource_postpones_drains_while_it_is_less_healthy_than_before_the_last_drain() {
    let mut cluster = Drained::new().await;
    let set_health = |api: &FakeApi, value: Value| api.change(DATABASE, |db| db["healthy"] = value);
    let state = async |cluster: &Drained| {
        let earlier = EarlierDrains::of([&cluster.h1].into_iter(), None);
        cluster.check("h2").resource_state(&earlier).await
    };
    let recovering = Some(ResourceState::Recovering(
        "db/db: the health check expression is false".into(),
    ));
    put_pod(&cluster.api, "web-3", "h3", true);
    set_health(&cluster.api, json!(false));
    assert_eq!(state(&cluster).await, recovering);

    let (update, before) = (transaction("a", cluster.now), cluster.h1.clone());
    let earlier = EarlierDrains::of([&before].into_iter(), Some(&update));
    cluster.h1.disrupted = cluster
        .check("h1")
        .finish(&before.disrupted, &update, &earlier)
        .await;
    assert!(
        cluster.waits_after(1).await[0]
            .message
            .starts_with("db/db: ")
    );
    assert_eq!(cluster.blockers("h4").await.len(), 1);

    set_health(&cluster.api, json!(true));
    assert_eq!(cluster.waits_after(1).await, []);
    assert_eq!(state(&cluster).await, Some(ResourceState::Recovered));

    set_health(&cluster.api, json!(false));
    assert_eq!(state(&cluster).await, recovering);
}

#[tokio::test]
async fn a_trial_takes_no_pod_from_a_node_outside_the_pilot() {
    use updates_api::{MoveObservation, MoveRequest};

    use crate::moves::{choose_moves, find_load};

    let mut cluster = Drained::new().await;
    cluster.api.put("/api/v1/nodes/h1", json!({}));
    put_pod(&cluster.api, "web-3", "h3", true);
    let web = find_load(cluster.check("h3")).await.unwrap().unwrap();
    let (request, earlier) = (MoveRequest::Workload(web), EarlierDrains::default());

    cluster.spec.pilot_nodes.push("h1".parse().unwrap());
    let found = choose_moves(cluster.check("h1"), &request, &earlier).await;
    assert!(matches!(found.unwrap(), MoveObservation::Postponed(_)));

    cluster.spec.pilot_nodes.push("h3".parse().unwrap());
    let found = choose_moves(cluster.check("h1"), &request, &earlier).await;
    assert!(matches!(found.unwrap(), MoveObservation::Chosen(moves) if moves[0].from == "h3"));
}

#[tokio::test]
async fn a_test_moves_no_pod_with_state_in_an_empty_dir() {
    use updates_api::api::TestedWorkload;
    use updates_api::{MoveObservation, MoveRequest};

    use crate::moves::choose_moves;

    let cluster = Drained::new().await;
    let (api, check) = (&cluster.api, cluster.check("h1"));
    api.put("/api/v1/nodes/h1", json!({}));
    api.on(|_, request| request.is_dry_run().then(|| (201, request.body.clone())));
    let spec =
        json!({ "replicas": 2, "selector": { "matchLabels": { "app": "web" } }, "template": {} });
    api.put(
        "/apis/apps/v1/namespaces/shop/statefulsets/web",
        json!({ "spec": spec }),
    );

    for (volumes, may_move) in [
        (json!([]), true),
        (json!([{ "name": "data", "emptyDir": {} }]), false),
    ] {
        for (name, node) in [("web-2", "h2"), ("web-3", "h3")] {
            let mut pod = owned_pod(name, ("apps/v1", "StatefulSet", "web"), "Always");
            pod["spec"]["nodeName"] = json!(node);
            pod["spec"]["volumes"] = volumes.clone();
            api.put(&format!("/api/v1/namespaces/shop/pods/{name}"), pod);
        }
        let (owner, _) = cluster.check("h3").local_pods().await.unwrap().remove(0);
        let (found, _) = check.query(std::iter::once(&owner)).await;
        let tested = TestedWorkload {
            owner,
            revision: found[0].revision().cloned(),
            has_exclusive_volume: false,
        };

        for request in [
            MoveRequest::Replicas("h3".into()),
            MoveRequest::Workload(tested),
        ] {
            let found = choose_moves(check, &request, &EarlierDrains::default())
                .await
                .unwrap();
            let has_move = matches!(found, MoveObservation::Chosen(moves) if !moves.is_empty());
            assert_eq!(has_move, may_move, "{request:?}");
        }
    }
}
