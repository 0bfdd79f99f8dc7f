use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

pub(in crate::drain) fn pod(value: Value) -> Pod {
    serde_json::from_value(value).unwrap()
}

fn now() -> Timestamp {
    "2026-01-02T00:00:00Z".parse().unwrap()
}

fn owned(by: &str) -> Value {
    json!([{ "apiVersion": "apps/v1", "kind": by, "name": "o", "uid": "u", "controller": true }])
}

fn tolerated(t: Value) -> bool {
    let mut pod = pod(json!({ "spec": { "containers": [] } }));
    pod.spec.as_mut().unwrap().tolerations = Some(vec![serde_json::from_value(t).unwrap()]);
    tolerates_cordon(&pod)
}

#[test]
fn detects_tolerations_for_a_cordon() {
    assert!(tolerated(json!({ "operator": "Exists" })));
    assert!(tolerated(
        json!({ "key": CORDONED, "operator": "Exists", "effect": "NoSchedule" })
    ));
    assert!(tolerated(json!({ "key": CORDONED })));
    assert!(!tolerated(json!({ "key": CORDONED, "value": "x" })));
    assert!(!tolerated(
        json!({ "key": CORDONED, "operator": "Exists", "effect": "NoExecute" })
    ));
    assert!(!tolerated(
        json!({ "key": "node.kubernetes.io/not-ready", "operator": "Exists" })
    ));
    assert!(
        !tolerated(json!({ "value": "" })),
        "an empty key tolerates all only with Exists"
    );
}

#[test]
fn ignores_an_owner_that_is_not_a_controller() {
    let mut owner = owned("ReplicaSet");
    owner[0]["controller"] = json!(false);
    let pods = [pod(
        json!({ "metadata": { "namespace": "n", "name": "p", "ownerReferences": owner } }),
    )];
    let plan = DrainPlan::decide(&pods, None, &DrainRules::default(), now());
    assert_eq!(
        plan.blocked
            .iter()
            .map(|(pod, reason)| format!("{pod} {reason}"))
            .collect::<Vec<_>>(),
        ["n/p is not managed by a controller"]
    );
}

#[test]
fn kubectl_options_change_the_plan() {
    let mut terminating = build(
        0,
        &Case {
            owner: Some("ReplicaSet"),
            mirror: false,
            phase: "Running",
            terminating: true,
            tolerates: false,
        },
    );
    terminating.metadata.deletion_timestamp = Some(Time(now() - SignedDuration::from_secs(60)));
    let daemon = build(
        1,
        &Case {
            owner: Some("DaemonSet"),
            mirror: false,
            phase: "Running",
            terminating: false,
            tolerates: false,
        },
    );
    let mut data = build(
        2,
        &Case {
            owner: Some("ReplicaSet"),
            mirror: false,
            phase: "Running",
            terminating: false,
            tolerates: false,
        },
    );
    data.spec.as_mut().unwrap().volumes = Some(vec![
        serde_json::from_value(json!({ "name": "v", "emptyDir": {} })).unwrap(),
    ]);
    let pods = [terminating, daemon, data];
    let plan = |rules: &DrainRules| {
        let plan = DrainPlan::decide(&pods, None, rules, now());
        let blocked = plan
            .blocked
            .iter()
            .map(|(pod, reason)| format!("{pod} {reason}"))
            .collect::<Vec<_>>();
        (
            plan.evict.len(),
            plan.terminating.len(),
            plan.skipped.len(),
            blocked.join("; "),
        )
    };
    assert_eq!(plan(&DrainRules::default()), (1, 1, 1, String::new()));
    let needed = PodName {
        namespace: "n".into(),
        name: "p2".into(),
    };
    let rules = DrainRules {
        needed: vec![needed],
        ..DrainRules::default()
    };
    assert_eq!(plan(&rules), (0, 1, 2, String::new()));
    let blocked = "n/p2 uses an emptyDir volume".to_owned();
    assert_eq!(
        plan(&DrainRules {
            delete_empty_dir_data: false,
            ..DrainRules::default()
        }),
        (0, 1, 1, blocked)
    );
    let waits = |seconds| {
        plan(&DrainRules {
            skip_wait_for_delete: Some(SignedDuration::from_secs(seconds)),
            ..DrainRules::default()
        })
    };
    assert_eq!((waits(60).1, waits(59).1, waits(59).2), (1, 0, 2));
}

#[test]
fn reports_termination_reasons_and_data_loss() {
    let at = "2026-01-01T00:00:00Z";
    let p = pod(
        json!({ "metadata": { "namespace": "n", "name": "p", "deletionTimestamp": at, "deletionGracePeriodSeconds": 30 } }),
    );
    assert_eq!(
        termination_reason(&p),
        "n/p is terminating (grace period 30s)"
    );
    let p = pod(
        json!({ "metadata": { "namespace": "n", "name": "p", "deletionTimestamp": at, "finalizers": ["a/b"] } }),
    );
    assert_eq!(
        termination_reason(&p),
        "n/p is terminating (finalizers: a/b)"
    );
    assert!(loses_data(&pod(
        json!({ "spec": { "containers": [], "volumes": [{ "name": "v", "emptyDir": {} }] } })
    )));
    assert!(!loses_data(&pod(
        json!({ "spec": { "containers": [], "volumes": [{ "name": "v", "hostPath": { "path": "/" } }] } })
    )));
}

#[derive(Debug, Clone)]
struct Case {
    owner: Option<&'static str>,
    mirror: bool,
    phase: &'static str,
    terminating: bool,
    tolerates: bool,
}

fn case() -> impl Strategy<Value = Case> {
    let owner = prop::sample::select(vec![
        None,
        Some("DaemonSet"),
        Some("ReplicaSet"),
        Some("StatefulSet"),
        Some("Job"),
    ]);
    let phase = prop::sample::select(vec!["Pending", "Running", "Succeeded", "Failed", "Unknown"]);
    (owner, any::<bool>(), phase, any::<bool>(), any::<bool>()).prop_map(
        |(owner, mirror, phase, terminating, tolerates)| Case {
            owner,
            mirror,
            phase,
            terminating,
            tolerates,
        },
    )
}

fn build(i: usize, case: &Case) -> Pod {
    let mut p = json!({
        "metadata": { "namespace": "n", "name": format!("p{i}"), "uid": format!("u{i}"), "annotations": {} },
        "spec": { "containers": [], "tolerations": [] },
        "status": { "phase": case.phase },
    });
    if let Some(owner) = case.owner {
        p["metadata"]["ownerReferences"] = owned(owner);
    }
    if case.mirror {
        p["metadata"]["annotations"]["kubernetes.io/config.mirror"] = json!("x");
    }
    if case.terminating {
        p["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    }
    if case.tolerates {
        p["spec"]["tolerations"] = json!([{ "operator": "Exists" }]);
    }
    pod(p)
}

proptest! {
    /// Every pod is in exactly one group of the plan, and protected pods are never evicted.
    #[test]
    fn every_pod_is_in_exactly_one_group(cases in prop::collection::vec(case(), 0..12), known in 0_usize..12, late: bool, force: bool) {
        let pods: Vec<Pod> = cases.iter().enumerate().map(|(i, c)| build(i, c)).collect();
        let initial_uids: BTreeSet<String> = (0..known).map(|i| format!("u{i}")).collect();
        let plan = DrainPlan::decide(&pods, late.then_some(&initial_uids), &DrainRules { force, ..DrainRules::default() }, now());
        let names = |pods: &[&Pod]| pods.iter().map(|p| PodName::of_pod(p)).collect::<Vec<_>>();
        let mut all = [names(&plan.evict), names(&plan.terminating)].concat();
        all.extend(plan.blocked.iter().map(|(name, _)| name.clone()));
        all.extend(plan.skipped.iter().map(|(name, _)| name.clone()));
        all.sort();
        let mut expected: Vec<PodName> = pods.iter().map(PodName::of_pod).collect();
        expected.sort();
        prop_assert_eq!(all, expected);

        for (i, (case, pod)) in cases.iter().zip(&pods).enumerate() {
            let finished = matches!(case.phase, "Succeeded" | "Failed");
            let would_return = late && i >= known && case.tolerates;
            let is_skipped = case.mirror || case.owner == Some("DaemonSet") || finished || would_return;
            let name = PodName::of_pod(pod);
            prop_assert_eq!(plan.skipped.iter().any(|(n, _)| *n == name), is_skipped);
            let is_evicted = !is_skipped && !case.terminating && (force || case.owner.is_some());
            prop_assert_eq!(names(&plan.evict).contains(&name), is_evicted);
            let blocked = plan.blocked.contains(&(name, DrainBlocker::Unmanaged));
            prop_assert_eq!(blocked, !is_skipped && !case.terminating && !force && case.owner.is_none());
        }
    }
}
