//! Tests of the health gate against the fake API.

use kubernetes_fake_api::FakeApi;
use serde_json::{Value, json};
use updates_api::Fault;

use super::*;

pub(crate) const WEB: &str = "/apis/apps/v1/namespaces/shop/deployments/web";
const WEB_POD: &str = "/api/v1/namespaces/shop/pods/web-abc-1";
const PROBES: &str = "/api/v1/namespaces/kube-system/pods";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/kube-system/networkpolicies";
const CSI_NODE: &str = "/apis/storage.k8s.io/v1/csinodes/h1";

pub(crate) fn owned_pod(
    name: &str,
    (api_version, kind, owner): (&str, &str, &str),
    policy: &str,
) -> Value {
    json!({
        "metadata": {
            "name": name, "namespace": "shop", "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": { "app": "web", "pod-template-hash": "abc" },
            "ownerReferences": [{ "apiVersion": api_version, "kind": kind, "name": owner, "uid": "o", "controller": true }],
        },
        "spec": { "nodeName": "h1", "restartPolicy": policy, "containers": [] },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
    })
}

fn break_pod(api: &FakeApi) {
    api.change(WEB_POD, |pod| {
        pod["status"]["conditions"][0]["status"] = json!("False");
    });
}

/// Gives each new probe pod this container state.
fn probes_have_state(api: &FakeApi, state: Value) {
    api.on(move |objects, request| {
        (request.method == "POST" && request.path == PROBES).then(|| {
            let mut pod = request.body.clone();
            pod["metadata"]["name"] = json!("probe");
            pod["status"] = json!({ "containerStatuses": [{ "state": state }] });
            (201, objects.put(&format!("{PROBES}/probe"), pod))
        })
    });
}

fn probes_report_dns(api: &FakeApi, result: &Value) {
    let message = json!({ "pod-start": "Passed", "network/dns": result }).to_string();
    probes_have_state(
        api,
        json!({ "terminated": { "exitCode": 0, "message": message } }),
    );
}

/// Records a baseline, applies `change`, and returns the result of a new gate after two minutes.
async fn result_after(change: impl FnOnce(&FakeApi)) -> HealthResult {
    results_after(change, 1).await.remove(0)
}

/// Works like [`result_after`], and returns `count` results that are 2 s apart.
async fn results_after(change: impl FnOnce(&FakeApi), count: usize) -> Vec<HealthResult> {
    let api = FakeApi::default();
    api.put(
        "/api/v1/nodes/h1",
        json!({ "metadata": { "name": "h1", "uid": "u" } }),
    );
    let drivers = json!([{ "name": "disk.example.com", "nodeID": "h1" }]);
    api.put(CSI_NODE, json!({ "spec": { "drivers": drivers } }));
    let web =
        json!({ "replicas": 1, "selector": { "matchLabels": { "app": "web" } }, "template": {} });
    api.put(WEB, json!({ "metadata": { "name": "web" }, "spec": web }));
    api.put(
        WEB_POD,
        owned_pod("web-abc-1", ("apps/v1", "ReplicaSet", "web-abc"), "Always"),
    );
    api.put(
        "/api/v1/namespaces/shop/pods/job",
        owned_pod("job", ("batch/v1", "Job", "job"), "Never"),
    );
    probes_report_dns(&api, &json!("Passed"));

    let spec = UpdateManagerSpec::default();
    let new_gate = || HealthGate::new(api.client(), Clock::default(), "h1", Some("image".into()));
    let baseline = new_gate().record_baseline(&spec).await.unwrap();
    let owners: Vec<_> = baseline
        .workloads
        .iter()
        .map(|w| w.owner.to_string())
        .collect();
    assert_eq!(owners, ["Deployment/shop/web"]);

    change(&api);
    let mut gate = new_gate();
    let mut results = Vec::new();
    for _ in 0..60 + count {
        results.push(gate.compare(&spec, &baseline, Scope::Workloads).await);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    gate.close().await;
    assert_eq!(api.get(&format!("{PROBES}/probe")), None);
    results.split_off(60)
}

#[tokio::test(start_paused = true)]
async fn a_broken_pod_fails_unless_its_owner_has_changed() {
    assert_eq!(result_after(|_| {}).await, HealthResult::Passed);
    assert!(matches!(
        result_after(break_pod).await,
        HealthResult::Failed(..)
    ));

    let changes: [fn(&FakeApi); 3] = [
        |api| api.remove(WEB),
        |api| api.change(WEB, |web| web["spec"]["replicas"] = json!(0)),
        |api| api.change(WEB, |web| web["spec"]["template"]["spec"] = json!({})),
    ];
    for change in changes {
        let result = result_after(|api| {
            break_pod(api);
            change(api);
        });
        assert_eq!(result.await, HealthResult::Passed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_probe_is_named() {
    let dns = result_after(|api| probes_report_dns(api, &json!({ "Failed": "timed out" })));
    assert_eq!(
        dns.await,
        HealthResult::Failed(
            Fault::Network,
            updates_api::FailedChecks::named("network/dns", "network/dns: timed out")
        )
    );

    let stuck = json!({ "waiting": { "reason": "ContainerCreating" } });
    let result = result_after(|api| probes_have_state(api, stuck)).await;
    assert!(
        matches!(result, HealthResult::Failed(_, checks) if checks.message.starts_with("pod-start: "))
    );
}

#[tokio::test(start_paused = true)]
async fn every_failed_request_is_unknown() {
    for (method, path) in [
        ("GET", WEB),
        ("GET", "/api/v1/nodes/h1"),
        ("GET", "/api/v1/pods"),
        ("GET", "/api/v1/namespaces/shop/pods"),
        ("GET", CSI_NODE),
        ("GET", PROBES),
    ] {
        let result = result_after(|api| api.fail(method, path, 500)).await;
        assert!(
            matches!(result, HealthResult::Unknown(_)),
            "{path}: {result:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_csi_driver_is_a_failure() {
    let result = result_after(|api| api.put(CSI_NODE, json!({ "spec": { "drivers": [] } }))).await;
    assert!(
        matches!(result, HealthResult::Failed(Fault::Driver, _)),
        "{result:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_failed_probe_depends_on_the_network_policies() {
    let changes: [fn(&FakeApi); 2] = [
        |api| api.fail("GET", POLICIES, 500),
        |api| api.put(&format!("{POLICIES}/deny"), json!({ "spec": {} })),
    ];
    for change in changes {
        assert_eq!(result_after(change).await, HealthResult::Passed);

        // The deadline can expire at any time, and only an unknown result then starts a rollback.
        let with_failed_probe = |api: &FakeApi| {
            change(api);
            probes_report_dns(api, &json!({ "Failed": "timed out" }));
        };
        for result in results_after(with_failed_probe, 100).await {
            assert!(matches!(result, HealthResult::Unknown(_)), "{result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejected_probe_pod_is_a_failure_unless_the_api_is_unavailable() {
    let result = result_after(|api| api.fail("POST", PROBES, 500)).await;
    assert!(
        matches!(result, HealthResult::Failed(Fault::Component, _)),
        "{result:?}"
    );

    let result = result_after(|api| api.fail("POST", PROBES, 503)).await;
    assert!(matches!(result, HealthResult::Unknown(_)), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_workload_that_cannot_be_queried_affects_only_its_own_check() {
    let result = result_after(|api| {
        api.fail("GET", WEB, 500);
        probes_report_dns(api, &json!({ "Failed": "timed out" }));
    });
    assert!(matches!(
        result.await,
        HealthResult::Failed(Fault::Network, _)
    ));

    let api = FakeApi::default();
    api.put("/api/v1/nodes/h1", json!({ "metadata": { "uid": "u" } }));
    api.put(
        WEB_POD,
        owned_pod("web-abc-1", ("apps/v1", "ReplicaSet", "web-abc"), "Always"),
    );
    api.fail("GET", WEB, 400);
    let skipped = async |excluded: &[&str]| {
        let spec =
            serde_json::from_value(json!({ "healthChecks": { "excluded": excluded } })).unwrap();
        let mut gate = HealthGate::new(api.client(), Clock::default(), "h1", None);
        gate.record_baseline(&spec).await.unwrap().skipped_checks
    };

    assert_eq!(skipped(&["pod-start", "*/shop/*"]).await, None);
    assert!(!api.requests().contains(&format!("GET {WEB}")));
    assert!(
        skipped(&["pod-start"])
            .await
            .unwrap()
            .starts_with("Deployment/shop/web: ")
    );
}

#[tokio::test(start_paused = true)]
async fn workloads_are_queried_after_the_probes_and_at_a_limited_rate() {
    let api = FakeApi::default();
    api.put("/api/v1/nodes/h1", json!({ "metadata": { "uid": "u" } }));
    api.fail("GET", CSI_NODE, 404);
    for name in (0..30).map(|n| format!("db{n}")) {
        let pod = owned_pod(&name, ("example.com/v1", "Database", &name), "Always");
        api.put(&format!("/api/v1/namespaces/shop/pods/{name}"), pod);
    }
    let snapshots = || {
        api.requests()
            .iter()
            .filter(|r| *r == "GET /api/v1/pods")
            .count()
    };
    let spec = UpdateManagerSpec::default();
    let new_gate = || HealthGate::new(api.client(), Clock::default(), "h1", Some("image".into()));

    probes_have_state(&api, json!({ "running": {} }));
    assert!(new_gate().record_baseline(&spec).await.is_err());
    assert_eq!(snapshots(), 0);

    probes_report_dns(&api, &json!("Passed"));
    let mut gate = new_gate();
    let baseline = gate.record_baseline(&spec).await.unwrap();
    for _ in 0..10 {
        gate.compare(&spec, &baseline, Scope::Workloads).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(snapshots(), 1 + 4, "the baseline, and a snapshot every 3 s");

    // A node without drivers passes its probes, so only the baseline needs these objects.
    for path in [POLICIES, CSI_NODE] {
        let reads = api.requests().into_iter().filter(|r| r.ends_with(path));
        assert_eq!(reads.count(), 1, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_baseline_ignores_the_failures_before_a_long_pause() {
    let node = json!({ "metadata": { "name": "h1", "uid": "u" } });
    let node: Node = serde_json::from_value(node).unwrap();
    let api = FakeApi::default();
    probes_report_dns(&api, &json!({ "Failed": "timed out" }));

    let mut prober = Prober::new(api.client(), Some("image".into()));
    for (pause, has_results) in [(0, false), (20, false), (20, true), (600, false)] {
        tokio::time::advance(Duration::from_secs(pause)).await;
        let results = prober.baseline_results(&node).await.unwrap();
        assert_eq!(results.is_some(), has_results, "after {pause} s");
    }
}

/// Returns the number of probe pods that were created.
fn rounds(api: &FakeApi) -> usize {
    let changes = api.changes();
    changes.iter().filter(|c| c.starts_with("POST")).count()
}

/// Probes a node once per second for 10 seconds, with `dns` as the result of that probe.
async fn gate_with_early_probes(
    api: &FakeApi,
    spec: &UpdateManagerSpec,
    dns: &Value,
) -> HealthGate {
    let node = json!({ "metadata": { "name": "h1", "uid": "u" } });
    api.put("/api/v1/nodes/h1", node);
    api.fail("GET", CSI_NODE, 404);
    probes_report_dns(api, dns);

    let mut gate = HealthGate::new(api.client(), Clock::default(), "h1", Some("image".into()));
    for _ in 0..10 {
        gate.probe_early(spec).await;
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    gate
}

#[tokio::test(start_paused = true)]
async fn a_baseline_uses_early_probes_until_they_expire() {
    let spec = UpdateManagerSpec::default();
    for (pause, expected_rounds) in [(5, 1), (15, 2)] {
        let api = FakeApi::default();
        let mut gate = gate_with_early_probes(&api, &spec, &json!("Passed")).await;
        assert_eq!(rounds(&api), 1);

        tokio::time::advance(Duration::from_secs(pause)).await;
        let baseline = gate.record_baseline(&spec).await.unwrap();

        assert!(baseline.probes.contains(&Probe::Dns));
        assert_eq!(rounds(&api), expected_rounds, "after {pause} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_baseline_does_not_count_an_early_failure() {
    let (api, spec) = (FakeApi::default(), UpdateManagerSpec::default());
    let mut gate = gate_with_early_probes(&api, &spec, &json!({ "Failed": "timed out" })).await;
    assert_eq!(rounds(&api), 1);

    while gate.record_baseline(&spec).await.is_err() {
        tokio::time::advance(Duration::from_secs(20)).await;
    }
    assert_eq!(rounds(&api), 1 + 3);
}

#[tokio::test(start_paused = true)]
async fn excluded_probes_do_not_run_early() {
    let spec = json!({ "healthChecks": { "excluded": ["pod-start"] } });
    let (api, spec) = (FakeApi::default(), serde_json::from_value(spec).unwrap());
    gate_with_early_probes(&api, &spec, &json!("Passed")).await;
    assert_eq!(rounds(&api), 0);
}

#[tokio::test(start_paused = true)]
async fn a_sample_starts_again_only_while_no_probe_has_failed() {
    for has_failure in [false, true] {
        let api = FakeApi::default();
        let node = json!({ "metadata": { "name": "h1", "uid": "u" } });
        api.put("/api/v1/nodes/h1", node.clone());
        if has_failure {
            probes_report_dns(&api, &json!({ "Failed": "timed out" }));
        } else {
            probes_have_state(&api, json!({ "running": {} }));
        }
        let node: Node = serde_json::from_value(node).unwrap();
        let mut gate = HealthGate::new(api.client(), Clock::default(), "h1", Some("image".into()));
        gate.prober.latest_results(&node).await.unwrap();

        assert_eq!(gate.restart_sample(), !has_failure);

        gate.prober.latest_results(&node).await.unwrap();
        assert_eq!(rounds(&api), if has_failure { 1 } else { 2 });
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_probe_pod_has_more_time_than_a_pod_with_an_error() {
    let node = json!({ "metadata": { "name": "h1", "uid": "u" } });
    let node: Node = serde_json::from_value(node).unwrap();

    let waiting = |reason: &str| json!({ "state": { "waiting": { "reason": reason } } });
    let creating = waiting("ContainerCreating");
    let mut subpath = creating.clone();
    subpath["name"] = json!("subpath");
    let exit = json!({ "exitCode": 0, "message": "{}" });
    let finished = json!({ "state": { "terminated": exit } });

    for (containers, probe, seconds) in [
        (json!([creating]), Probe::PodStart, 80),
        (
            json!([waiting("CreateContainerError")]),
            Probe::PodStart,
            45,
        ),
        (json!([finished, subpath]), Probe::SubPath, 45),
    ] {
        let api = FakeApi::default();
        api.on(move |objects, request| {
            let pod = json!({ "status": { "containerStatuses": containers } });
            (request.method == "POST").then(|| (201, objects.put(&format!("{PROBES}/probe"), pod)))
        });
        let mut prober = Prober::new(api.client(), Some("image".into()));

        for elapsed in [0, seconds - 1] {
            tokio::time::advance(Duration::from_secs(elapsed)).await;
            assert_eq!(prober.latest_results(&node).await.unwrap(), None);
        }

        tokio::time::advance(Duration::from_secs(1)).await;
        let results = prober.latest_results(&node).await.unwrap().unwrap();
        assert_ne!(results[&probe], compare::ProbeResult::Passed);
    }
}

const AGENTS: &str = "/api/v1/namespaces/vz-maintenance-operator/pods";

fn put_agent(api: &FakeApi, node: &str, state: &str, ready: &str) {
    let pod = json!({
        "spec": { "nodeName": node, "containers": [{ "name": "agent", "image": "image" }] },
        "status": {
            "podIP": "10.42.0.2",
            "conditions": [{ "type": "Ready", "status": ready }],
            "containerStatuses": [{ "state": { state: {} } }],
        },
    });
    api.put(&format!("{AGENTS}/{node}"), pod);
}

/// Returns an API with a ready update agent on h2, and the node h1. Each probe pod has the name of its node.
fn api_with_peer() -> (FakeApi, Node) {
    let api = FakeApi::default();
    api.on(|objects, request| {
        if request.method == "POST" {
            let node = request.body["spec"]["nodeName"].as_str()?;
            let path = format!("{}/{node}", request.path);
            return Some((201, objects.put(&path, request.body.clone())));
        }

        // The fake API does not support a selector with two labels.
        let is_local = request.query.contains("spec.nodeName");
        let node = if is_local { "h1" } else { "h2" };
        let agent = objects.get(&format!("{}/{node}", request.path))?;
        (request.path == AGENTS).then(|| (200, json!({ "metadata": {}, "items": [agent] })))
    });
    put_agent(&api, "h2", "running", "True");

    let node = json!({ "metadata": { "name": "h1", "uid": "u" } });
    (api, serde_json::from_value(node).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_round_waits_briefly_for_the_update_agent_and_probes_it_as_soon_as_it_runs() {
    let (api, node) = api_with_peer();
    let mut prober = Prober::new(api.client(), None);
    for (state, pods) in [
        ("waiting", 0),
        ("waiting", 1),
        ("running", 2),
        ("running", 2),
    ] {
        put_agent(&api, "h1", state, "False");
        assert!(prober.latest_results(&node).await.unwrap().is_none());

        let requests = api.requests();
        let created = requests
            .iter()
            .filter(|r| r.starts_with("POST ") && r.contains("/pods"));
        assert_eq!(created.count(), pods);

        // The second pod is still within its own timeout when the first pod has timed out.
        tokio::time::advance(Duration::from_secs(30)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unready_update_agent_can_pass_the_inbound_probe_but_cannot_fail_it() {
    let unknown = compare::ProbeResult::Unknown("the update agent pod is not ready".into());
    for (report, expected) in [
        (json!("Passed"), compare::ProbeResult::Passed),
        (json!({ "Failed": "timed out" }), unknown),
    ] {
        let (api, node) = api_with_peer();
        put_agent(&api, "h1", "running", "False");
        let mut prober = Prober::new(api.client(), None);
        assert!(prober.latest_results(&node).await.unwrap().is_none());

        let message = json!({ "pod-start": "Passed", "network/inbound": report }).to_string();
        let state = json!({ "terminated": { "exitCode": 0, "message": message } });
        for name in ["h1", "h2"] {
            let path = format!("/api/v1/namespaces/smartup-probes/pods/{name}");
            api.change(&path, |pod| {
                pod["status"] = json!({ "containerStatuses": [{ "state": state }] });
            });
        }

        let results = prober.latest_results(&node).await.unwrap().unwrap();
        assert_eq!(results[&Probe::Inbound], expected);
    }
}

#[tokio::test]
async fn a_pod_that_does_not_restart_counts_only_for_owners_that_keep_it_running() {
    for (api_version, kind, counts) in [
        ("kubevirt.io/v1", "VirtualMachineInstance", true),
        ("longhorn.io/v1beta2", "InstanceManager", true),
        ("longhorn.io/v1beta2", "ShareManager", true),
        ("argoproj.io/v1alpha1", "Workflow", false),
    ] {
        let api = FakeApi::default();
        let (client, now) = (api.client(), jiff::Timestamp::now());
        api.put(
            WEB_POD,
            owned_pod("web-1", (api_version, kind, "a"), "Never"),
        );

        let local = queries::local_pods(&client, "h1", &[], now).await.unwrap();
        assert_eq!(local.len(), usize::from(counts), "{kind}");

        // The pod remains a part of its workload after it has crashed.
        api.change(WEB_POD, |pod| pod["status"] = json!({ "phase": "Failed" }));
        let owners = local.into_iter().map(|(owner, _)| owner).collect();
        let (found, _) = queries::workloads(&client, "h1", owners, &[], now).await;
        assert!(
            found
                .iter()
                .all(|w| w.pods.len() == 1 && !w.pods[0].works())
        );
    }
}
