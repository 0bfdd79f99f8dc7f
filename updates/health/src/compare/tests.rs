//! Tests of the comparison with a baseline.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use updates_api::HealthResult;
use updates_api::api::{Baseline, Probe, WorkloadName};

use super::*;

pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns a ready pod with a readiness probe that fails after 33 s.
fn pod(name: &str, placement: Placement, created: i64) -> PodState {
    PodState {
        startup: Startup::default(),
        name: name.into(),
        uid: format!("{name}-{created}"),
        created: at(created),
        placement,
        unready: None,
        node: None,
        is_starting: false,
        is_settled: true,
        restarts: 0,
        running_since: Some(at(created)),
        stability: Stability::Steady,
        detection_seconds: 33,
        readiness_seconds: 20,
    }
}

pub(crate) fn unready(name: &str, placement: Placement, created: i64) -> PodState {
    PodState {
        unready: Some("broken".into()),
        ..pod(name, placement, created)
    }
}

pub(crate) fn workload(kind: &str, name: &str, pods: Vec<PodState>) -> Workload {
    Workload {
        name: WorkloadName {
            kind: kind.into(),
            namespace: "default".into(),
            name: name.into(),
        },
        spec: Some(WorkloadSpec {
            replicas: pods.len(),
            revision: "1".into(),
        }),
        pods,
    }
}

/// Returns a working node with a database member and a `DaemonSet` pod.
fn healthy() -> Snapshot {
    let members = vec![
        pod("db-0", Placement::Local, 0),
        pod("db-1", Placement::Remote, 0),
    ];
    Snapshot {
        node: NodeState {
            capacities: [("resource/example.com/gpu".into(), 2)].into(),
            ..NodeState::default()
        },
        probes: Some(
            Probe::ALL
                .iter()
                .map(|probe| (*probe, ProbeResult::Passed))
                .collect(),
        ),
        workloads: vec![
            workload("StatefulSet", "db", members),
            workload(
                "DaemonSet",
                "logs",
                vec![pod("logs-a", Placement::Local, 0)],
            ),
        ],
        network_policies: Some("none".into()),
        ..Snapshot::default()
    }
}

/// Returns the first `Passed` with its second, or the result after 100 s. `change` receives the
/// state from before the update and the current second.
fn outcome(before: &Snapshot, scope: Scope, change: impl Fn(&mut Snapshot, u64)) -> String {
    outcome_with(before, scope, |_, _| {}, change)
}

/// Works like [`outcome`], and calls `prepare` before the first snapshot.
fn outcome_with(
    before: &Snapshot,
    scope: Scope,
    prepare: impl FnOnce(&mut Comparison, &Baseline),
    change: impl Fn(&mut Snapshot, u64),
) -> String {
    let excluded = ["taint/excluded-*".parse().unwrap()];
    let baseline = before.to_baseline(&excluded, at(10)).unwrap();
    let baseline: Baseline = serde_json::from_value(json!(baseline)).unwrap();

    let (mut comparison, mut result) = (
        Comparison::new(scope, Duration::from_secs(160)),
        HealthResult::Passed,
    );
    prepare(&mut comparison, &baseline);
    for second in 0..100 {
        let mut now = before.clone();
        change(&mut now, second);
        result = comparison.observe(&baseline, &now, &excluded, Duration::from_secs(second));
        if result == HealthResult::Passed {
            return format!("Passed at {second}");
        }
    }
    format!("{result:?}")
}

fn set_probe(snapshot: &mut Snapshot, probe: Probe, result: ProbeResult) {
    snapshot.probes.as_mut().unwrap().insert(probe, result);
}

#[test]
fn a_daemon_set_does_not_hide_an_unconfirmed_probe_of_a_broken_node() {
    let result_with = |probe: Option<ProbeResult>| {
        outcome(&healthy(), Scope::Repair, |s, _| {
            s.workloads[1].pods[0].unready = Some("broken".into());
            match probe.clone() {
                Some(result) => set_probe(s, Probe::Pods, result),
                None => s.probes = None,
            }
        })
    };

    for (probe, expected) in [
        (None, "Waiting"),
        (Some(ProbeResult::Retrying("timed out".into())), "Waiting"),
        (Some(ProbeResult::Unknown("no peer".into())), "Unknown"),
        (Some(ProbeResult::Passed), "Failed(DaemonSet"),
    ] {
        let result = result_with(probe);
        assert!(result.starts_with(expected), "{result}");
    }
}

#[test]
fn a_node_fault_counts_only_if_it_is_new() {
    type Fault = fn(&mut Snapshot);
    let faults: [(&str, Fault); 5] = [
        ("network/pods", |s| {
            set_probe(s, Probe::Pods, ProbeResult::Failed("timed out".into()));
        }),
        ("taint/gpu", |s| s.node.faults = ["taint/gpu".into()].into()),
        ("resource/example.com/gpu", |s| s.node.capacities.clear()),
        ("resource/example.com/gpu", |s| {
            s.node.capacities.values_mut().for_each(|n| *n = 1);
        }),
        ("DaemonSet/default/logs", |s| {
            s.workloads[1].pods[0].unready = Some("broken".into());
        }),
    ];
    for (check, fault) in faults {
        for scope in [Scope::Node, Scope::Workloads] {
            let result = outcome(&healthy(), scope, |s, _| fault(s));
            assert!(
                result.starts_with("Failed")
                    && result.contains(&format!("Some({check:?}), message: \"{check}: ")),
                "{result}"
            );

            let mut broken = healthy();
            fault(&mut broken);
            assert!(
                outcome(&broken, scope, |_, _| {}).starts_with("Passed"),
                "{check}"
            );
        }
    }
}

#[test]
fn a_workload_must_get_its_pods_back_and_keep_them() {
    let after = |change: fn(&mut Vec<PodState>, u64)| {
        outcome(&healthy(), Scope::Workloads, |s, second| {
            change(&mut s.workloads[0].pods, second);
        })
    };
    let slow = after(|pods, second| {
        pods[0] = if second < 60 { unready } else { pod }("db-0", Placement::Local, 20);
    });
    assert_eq!(slow, "Passed at 70");

    let missing = after(|pods, _| drop(pods.remove(0)));
    assert_eq!(missing, "Passed at 60");

    let late = after(|pods, second| pods[0].unready = (second > 30).then(|| "probe".into()));
    assert!(late.starts_with("Failed"), "{late}");

    let crashing = after(|pods, second| pods[0].restarts = i32::try_from(second / 20).unwrap());
    assert!(
        crashing.ends_with("pod db-0 keeps restarting\" })"),
        "{crashing}"
    );

    let starting = after(|pods, _| {
        pods[0] = unready("db-0", Placement::Local, 20);
        pods[0].is_starting = true;
    });
    assert!(starting.starts_with("Waiting"), "{starting}");

    let masked = outcome(&healthy(), Scope::Workloads, |s, _| {
        let pods = vec![
            unready("db-0", Placement::Local, 20),
            pod("db-1", Placement::Remote, 0),
            pod("db-2", Placement::Remote, 20),
        ];
        s.workloads[0] = workload("StatefulSet", "db", pods);
    });
    assert!(masked.starts_with("Failed(Application"), "{masked}");
}

#[test]
fn a_pod_on_another_node_delays_only_the_scope_cluster() {
    let moved =
        |s: &mut Snapshot, _| s.workloads[0].pods[0] = unready("db-0", Placement::Remote, 20);
    assert_eq!(outcome(&healthy(), Scope::Workloads, moved), "Passed at 33");
    assert_eq!(
        outcome(&healthy(), Scope::Cluster, moved),
        "Unknown(FailedChecks { check: Some(\"StatefulSet/default/db\"), message: \"StatefulSet/default/db: 1 of 2 pods are ready, and pod db-0 is not ready (broken)\" })"
    );
}

#[test]
fn a_standby_is_no_failure_but_does_not_excuse_one() {
    let mut before = healthy();
    before.workloads[0].pods[1] = unready("db-1", Placement::Remote, 0);

    for (standby, result) in [
        (pod as fn(&str, Placement, i64) -> PodState, "Passed"),
        (unready, "Failed"),
    ] {
        let found = outcome(&before, Scope::Workloads, |s, _| {
            s.workloads[0].pods = vec![
                unready("db-0", Placement::Local, 20),
                standby("db-1", Placement::Remote, 0),
            ];
        });
        assert!(found.starts_with(result), "{found}");
    }
}

#[test]
fn a_pod_that_the_reboot_has_restarted_waits_only_for_its_readiness_probe() {
    let started_at = |start: i64| {
        move |s: &mut Snapshot, _: u64| {
            for workload in &mut s.workloads {
                workload.pods[0].running_since = Some(at(start));
            }
        }
    };
    let after_reboot = |start| {
        outcome_with(
            &healthy(),
            Scope::Workloads,
            Comparison::note_reboot,
            started_at(start),
        )
    };

    assert_eq!(after_reboot(20), "Passed at 20");
    assert_eq!(
        after_reboot(0),
        "Passed at 33",
        "the status predates the reboot"
    );
    assert_eq!(
        outcome(&healthy(), Scope::Workloads, started_at(20)),
        "Passed at 33"
    );
}

#[test]
fn a_slow_probe_is_watched_for_half_of_the_timeout() {
    let result = outcome(&healthy(), Scope::Workloads, |s, _| {
        s.workloads[0].pods[0].detection_seconds = 1800;
    });
    assert_eq!(result, "Passed at 80");
}

#[test]
fn the_progress_names_the_time_for_which_the_pods_are_observed() {
    let healthy = healthy();
    let baseline = healthy.to_baseline(&[], at(10)).unwrap();
    let mut comparison = Comparison::new(Scope::Workloads, Duration::from_secs(160));

    let result = comparison.observe(&baseline, &healthy, &[], Duration::ZERO);
    let text = format!("{result:?}");
    assert!(text.contains("stay ready for at least 33 s"), "{text}");
}

#[test]
fn a_rejected_probe_pod_fails_unless_the_drain_has_stopped_a_workload() {
    let rejected = |s: &mut Snapshot, _| {
        set_probe(s, Probe::PodStart, ProbeResult::Prevented("webhook".into()));
    };
    assert_eq!(
        outcome(&healthy(), Scope::Node, rejected),
        "Failed(Component, FailedChecks { check: Some(\"pod-start\"), message: \"pod-start: webhook\" })"
    );

    let evicted = outcome(&healthy(), Scope::Node, |s, second| {
        rejected(s, second);
        s.workloads[0].pods = vec![unready("db-0", Placement::Remote, 20)];
    });
    assert!(evicted.starts_with("Unknown"), "{evicted}");
}

#[test]
fn a_new_network_policy_makes_a_failed_probe_unknown() {
    let result = outcome(&healthy(), Scope::Node, |s, _| {
        s.network_policies = Some("default-deny".into());
        set_probe(s, Probe::Dns, ProbeResult::Failed("timed out".into()));
    });
    assert!(result.starts_with("Unknown"), "{result}");
}

#[test]
fn a_daemon_set_does_not_hide_an_unknown_probe_before_the_uncordon() {
    let result = outcome(&healthy(), Scope::Node, |s, _| {
        s.workloads[1].pods[0].unready = Some("broken".into());
        s.network_policies = Some("changed".into());
        set_probe(s, Probe::Pods, ProbeResult::Failed("timed out".into()));
    });
    assert!(result.starts_with("Unknown"), "{result}");
}

#[test]
fn an_unscheduled_pod_does_not_excuse_a_failed_probe_of_a_broken_node() {
    let result_with = |probe: ProbeResult| {
        outcome(&healthy(), Scope::Repair, |s, _| {
            s.node.cordoned = true;
            s.workloads[0].pods[0] = unready("db-0", Placement::Unscheduled, 20);
            s.network_policies = Some("changed".into());
            set_probe(s, Probe::Dns, probe.clone());
        })
    };

    let failed = result_with(ProbeResult::Failed("timed out".into()));
    assert!(failed.starts_with("Unknown"), "{failed}");
    assert_eq!(
        result_with(ProbeResult::Unknown("no DNS pod".into())),
        "Passed at 0"
    );
}

#[test]
fn unrelated_changes_pass() {
    let changes: [fn(&mut Snapshot); 6] = [
        |s| drop(s.workloads.remove(0)),
        |s| s.workloads[0] = workload("StatefulSet", "db", Vec::new()),
        |s| s.workloads[0].pods[1].unready = Some("its node is down".into()),
        |s| {
            s.workloads[0].spec.as_mut().unwrap().revision = "2".into();
            s.workloads[0].pods[0] = unready("db-0", Placement::Local, 20);
        },
        |s| drop(s.probes.as_mut().unwrap().remove(&Probe::Pods)),
        |s| s.node.faults = ["taint/excluded-gpu".into()].into(),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let result = outcome(&healthy(), Scope::Workloads, |s, _| change(s));
        assert_eq!(result, "Passed at 33", "change {index}");
    }
}

#[test]
fn checks_that_may_need_an_unscheduled_pod_are_repeated_after_the_uncordon() {
    let stranded = |s: &mut Snapshot, _| {
        s.node.cordoned = true;
        s.workloads[0].pods[0] = unready("db-0", Placement::Unscheduled, 20);
        s.workloads[1].pods[0].unready = Some("needs the database".into());
        set_probe(s, Probe::Dns, ProbeResult::Unknown("no DNS pod".into()));
    };
    assert_eq!(outcome(&healthy(), Scope::Node, stranded), "Passed at 90");
    assert!(
        outcome(&healthy(), Scope::Workloads, stranded)
            .starts_with("Failed(DaemonSet, FailedChecks { check: Some(\"DaemonSet")
    );

    let with_broken_network = |s: &mut Snapshot, second| {
        stranded(s, second);
        set_probe(s, Probe::Pods, ProbeResult::Failed("timed out".into()));
    };
    assert!(outcome(&healthy(), Scope::Node, with_broken_network).starts_with("Failed"));
}

#[test]
fn a_spare_dns_replica_neither_blocks_an_update_nor_excuses_a_fault() {
    let pods = vec![
        pod("dns-a", Placement::Local, 0),
        pod("dns-b", Placement::Remote, 0),
    ];
    let mut before = healthy();
    before.workloads[0] = workload("Deployment", "coredns", pods);
    before.workloads[0].name.namespace = "kube-system".into();

    let drained = |s: &mut Snapshot, _| {
        s.node.cordoned = true;
        s.workloads[0].pods[0] = unready("dns-c", Placement::Unscheduled, 20);
    };
    assert!(outcome(&before, Scope::Cluster, drained).starts_with("Passed"));

    let with_broken_daemon_set = |s: &mut Snapshot, second| {
        drained(s, second);
        s.workloads[1].pods[0].unready = Some("broken".into());
    };
    assert!(outcome(&before, Scope::Node, with_broken_daemon_set).starts_with("Failed"));
}

#[test]
fn an_unknown_result_neither_passes_nor_fails() {
    let full_disk = outcome(&healthy(), Scope::Node, |s, _| {
        s.node.faults.insert("condition/DiskPressure".into());
        s.workloads[1].pods.clear();
    });
    assert!(full_disk.starts_with("Unknown"), "{full_disk}");
}

#[test]
fn a_node_is_reduced_to_faults_and_capacities() {
    let conditions = [
        ("Ready", "True"),
        ("EtcdIsVoter", "True"),
        ("Drained", "True"),
        ("MemoryPressure", "False"),
        ("NetworkUnavailable", "True"),
        ("KernelDeadlock", "True"),
        ("StorageReady", "False"),
    ];
    let node = json!({
        "spec": { "taints": [
            { "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule" },
            { "key": "soft", "effect": "PreferNoSchedule" },
            { "key": "cni", "effect": "NoSchedule" },
        ] },
        "status": {
            "conditions": conditions.map(|(name, status)| json!({ "type": name, "status": status })),
            "allocatable": { "memory": "1Gi", "a.io/kvm": "1k", "a.io/gpu": "0", "hugepages-2Mi": "2Mi" },
        },
    });
    let csi = json!({ "spec": { "drivers": [{ "name": "nfs", "nodeID": "h1" }] } });
    let csi = serde_json::from_value(csi).unwrap();

    let state = node_state(&serde_json::from_value(node).unwrap(), Some(&csi));
    assert_eq!(
        json!(state.faults),
        json!([
            "condition/KernelDeadlock",
            "condition/NetworkUnavailable",
            "condition/StorageReady",
            "taint/cni"
        ])
    );
    assert_eq!(
        json!(state.capacities),
        json!({ "csi-driver/nfs": 1, "resource/a.io/kvm": 1000, "resource/hugepages-2Mi": 2_097_152 })
    );
}

#[test]
fn the_history_of_a_pod_determines_its_stability() {
    let stability = |started: i64, ready: i64, last: Value| {
        let pod = json!({
            "metadata": { "name": "a", "uid": "a", "creationTimestamp": at(0) },
            "spec": { "containers": [{ "name": "a", "readinessProbe": {} }] },
            "status": {
                "conditions": [{ "type": "Ready", "status": "True", "lastTransitionTime": at(ready) }],
                "containerStatuses": [{
                    "state": { "running": { "startedAt": at(started) } },
                    "lastState": { "terminated": last },
                }],
            },
        });
        pod_state(&serde_json::from_value(pod).unwrap(), "h1", at(1000))
            .unwrap()
            .stability
    };
    let exit = |reason, started| json!({ "reason": reason, "startedAt": at(started), "finishedAt": at(980) });

    assert_eq!(stability(0, 100, Value::Null), Stability::Steady);
    assert_eq!(stability(950, 960, Value::Null), Stability::Steady);
    assert_eq!(stability(990, 990, exit("Unknown", 975)), Stability::Steady);
    assert_eq!(stability(0, 900, Value::Null), Stability::Flapping);
    assert_eq!(stability(990, 990, exit("Error", 0)), Stability::Flapping);
    assert_eq!(
        stability(990, 990, exit("Error", 975)),
        Stability::CrashLooping
    );
}

#[test]
fn a_redeployed_or_scaled_database_delays_the_scope_cluster_for_a_limited_time() {
    let redeployed = outcome(&healthy(), Scope::Cluster, |s, _| {
        s.workloads[0].spec.as_mut().unwrap().revision = "2".into();
        s.workloads[0].pods[0] = unready("db-0", Placement::Local, 20);
    });
    assert_eq!(redeployed, "Passed at 80");

    let mut before = healthy();
    before.workloads[0].spec = None;
    let scaled = outcome(&before, Scope::Cluster, |s, _| {
        drop(s.workloads[0].pods.remove(0));
    });
    assert_eq!(scaled, "Passed at 80");
}

#[test]
fn a_single_bad_sample_is_no_failure() {
    let result = outcome(&healthy(), Scope::Node, |s, second| {
        s.probes = None;
        s.workloads[1].pods[0].unready = (second > 95).then(|| "probe".into());
    });
    assert!(result.starts_with("Waiting(\"DaemonSet"), "{result}");
}

#[test]
fn the_effect_of_a_pre_drain_hook_does_not_prevent_the_post_update_hook() {
    let with_fault = |fault: &str| {
        outcome(&healthy(), Scope::Node, |s, _| {
            (s.has_hooks, s.node.cordoned) = (true, true);
            s.node.faults.insert(fault.into());
        })
    };
    assert_eq!(with_fault("taint/hook"), "Passed at 90");
    assert!(with_fault("condition/KernelDeadlock").starts_with("Failed"));
}

#[test]
fn a_sample_fails_only_for_a_probe_without_another_explanation() {
    use updates_api::SampleResult::{Failed, Passed, Uncompared, Unknown};

    let baseline = healthy().to_baseline(&[], at(10)).unwrap();
    let failed = ProbeResult::Failed("timed out".into());
    let sample = |snapshot: &Snapshot, control: &ProbeResult, references| {
        sample_result(
            &baseline,
            snapshot,
            &[(Probe::Dns, control.clone())].into(),
            references,
            &[],
        )
        .unwrap()
    };

    let mut snapshot = healthy();
    snapshot.node.capacities.clear();
    assert!(matches!(
        sample(&snapshot, &ProbeResult::Passed, 1),
        Passed(Some(_))
    ));

    snapshot.probes = Some([(Probe::Dns, failed.clone())].into());
    assert!(matches!(
        sample(&snapshot, &ProbeResult::Passed, 1),
        Failed(checks) if checks.check.as_deref() == Some("network/dns")
    ));
    assert!(matches!(sample(&snapshot, &failed, 1), Unknown(_)));
    assert!(matches!(sample(&snapshot, &failed, 0), Uncompared(_)));

    // The DNS pod can be on the other node, which has the same update and is unreachable.
    let mut split = snapshot.clone();
    set_probe(&mut split, Probe::Pods, failed.clone());
    assert!(matches!(
        sample(&split, &ProbeResult::Passed, 0),
        Uncompared(_)
    ));

    snapshot.network_policies = Some("changed".into());
    assert!(matches!(
        sample(&snapshot, &ProbeResult::Passed, 1),
        Unknown(_)
    ));
}

#[test]
fn a_name_server_counts_only_if_another_node_reaches_it() {
    let failed = ProbeResult::Failed("timed out".into());
    for (control, counts) in [
        (Some(ProbeResult::Passed), true),
        (Some(failed.clone()), false),
        (None, false),
    ] {
        let circumstances = crate::probe_evidence::Circumstances {
            control: control
                .map(|result| (Probe::HostDns, result))
                .into_iter()
                .collect(),
            ..Default::default()
        };
        let mut results = ProbeResults::from([(Probe::HostDns, failed.clone())]);
        circumstances.explain(&mut results);
        assert_eq!(results.get(&Probe::HostDns), counts.then_some(&failed));
    }
}
