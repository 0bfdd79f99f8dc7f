//! Tests of the watch after an update.

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use updates_api::api::{
    Baseline, Change, Period, PeriodResult, Reason, UpdateManagerSpec, Version, Watch,
};
use updates_api::{FailedChecks, Sample, SampleResult};

use super::pauses::assess;
use super::{Host, host, now, package, with_plan};
use crate::{AlertState, OperationState, WatchStep};

fn minutes_ago(minutes: i64) -> Time {
    Time(now() - SignedDuration::from_mins(minutes))
}

/// Returns a ready node that has not rebooted since its watch started an hour ago.
fn watched(change: impl FnOnce(&mut Watch)) -> Host {
    let mut node = host("h1", &json!({}));
    let mut watch: Watch = serde_json::from_value(json!({
        "transaction": "0123456789abcdef", "bootId": node.update.status.as_ref().unwrap().boot_id,
        "since": minutes_ago(60), "until": now() + SignedDuration::from_hours(23),
    }))
    .unwrap();
    change(&mut watch);
    node.update.spec.watch = Some(Box::new(watch));
    node
}

fn next_step(node: Host) -> Option<WatchStep> {
    let spec = UpdateManagerSpec::default();
    with_plan(
        &AlertState::Quiet,
        &OperationState::Idle,
        &spec,
        &[node],
        |plan| plan.watches.into_values().next(),
    )
}

fn stored_watch(node: Host) -> Watch {
    match next_step(node) {
        Some(WatchStep::Store {
            watch: Some(watch),
            period: None,
        }) => *watch,
        other => panic!("{other:?}"),
    }
}

/// Returns a canary whose probe first failed `minutes` ago, and whose hold waits only for this `result`.
fn failing_canary(minutes: i64, result: SampleResult) -> Host {
    let hold = json!({ "versions": [], "until": minutes_ago(1) });
    let sample = Sample {
        started_at: now(),
        finished_at: now(),
        result,
        load: None,
    };

    let mut node = watched(|watch| {
        watch.baseline = Some(Baseline::empty(minutes_ago(70).0));
        watch.message = sample.message().cloned();
        watch.hold = serde_json::from_value(hold).unwrap();
        watch.failing_since = Some(minutes_ago(minutes));
    });
    node.sample = Some(sample);
    node
}

fn unknown() -> SampleResult {
    SampleResult::Unknown("network/dns: the probe pod was rejected".into())
}

#[test]
fn an_unknown_sample_after_a_failure_changes_nothing_and_is_repeated() {
    for minutes in [1, 9] {
        let step = next_step(failing_canary(minutes, unknown()));
        let sample = WatchStep::Sample {
            references: Vec::new(),
            arrival: None,
        };
        assert_eq!(step, Some(sample), "{minutes}");
    }
}

#[test]
fn a_pass_or_ten_minutes_without_a_result_clear_the_failure_and_the_hold() {
    for (minutes, result) in [(1, SampleResult::Passed(None)), (10, unknown())] {
        let watch = stored_watch(failing_canary(minutes, result));
        assert_eq!((watch.failing_since, watch.hold), (None, None), "{minutes}");
    }
}

#[test]
fn the_outage_of_an_unprobed_node_counts_after_its_next_report() {
    let reported = |minutes: i64| {
        let mut node = watched(|watch| watch.down_since = Some(minutes_ago(3)));
        node.update.status.as_mut().unwrap().reported_at = minutes_ago(minutes);
        node
    };

    // An older report cannot show the boot ID after a clean shutdown.
    assert_eq!(next_step(reported(4)), None);
    assert_eq!(next_step(reported(3)), None);

    let watch = stored_watch(reported(2));
    assert_eq!(watch.outage_at, Some(Time(now())));
    assert!(!watch.is_disturbed());
}

#[test]
fn an_unknown_sample_does_not_end_the_hold_at_once() {
    let mut node = failing_canary(0, unknown());
    node.update.spec.watch.as_mut().unwrap().failing_since = None;
    assert_eq!(next_step(node), None);
}

#[test]
fn the_reboot_of_a_control_plane_node_explains_an_outage_except_on_k3s() {
    let members = json!([{ "id": "a", "name": "etcd-a", "healthy": true }]);
    let kubeadm = json!({ "etcd": { "members": members, "local": "a" } });
    let server = |status: &serde_json::Value, phase: &str| Host {
        server: true,
        labels: [(
            "node-role.kubernetes.io/control-plane".into(),
            String::new(),
        )]
        .into(),
        ..host("h2", status).in_phase(phase, &[], &json!({}))
    };
    let counts = |other: Host| {
        let down = Host {
            ready: false,
            unready_since: Some(minutes_ago(2).0),
            ..watched(|_| {})
        };
        let spec = UpdateManagerSpec::default();
        let step = with_plan(
            &AlertState::Quiet,
            &OperationState::Idle,
            &spec,
            &[down, other],
            |plan| plan.watches.into_values().next(),
        );
        matches!(step, Some(WatchStep::Store { watch: Some(watch), .. }) if watch.down_since.is_some())
    };

    assert!(!counts(server(&kubeadm, "Rebooting")));
    assert!(!counts(server(&kubeadm, "Verifying")));

    let broken = server(&kubeadm, "Verifying").with_period(Change::Repair);
    let worker = Host {
        server: false,
        ..server(&kubeadm, "Rebooting")
    };
    assert!(counts(server(&kubeadm, "Checking")));
    assert!(counts(server(&json!({}), "Rebooting")));
    assert!(counts(broken));
    assert!(counts(worker));
}

#[test]
fn the_late_report_of_a_crash_is_no_second_outage() {
    let mut node = watched(|watch| {
        watch.boot_id = None;
        watch.outage_at = Some(minutes_ago(1));
    });
    node.update.status.as_mut().unwrap().crashed_at = Some(minutes_ago(2));
    assert!(!stored_watch(node).has_failed);
}

#[test]
fn only_a_failure_offers_a_rollback() {
    let remedy_at = |report_age: i64, result: SampleResult, is_peer_ready: bool| {
        let mut node = failing_canary(1, result);
        node.update.status.as_mut().unwrap().reported_at = minutes_ago(report_age);
        let watch = node.update.spec.watch.as_mut().unwrap();
        watch.degraded_since = Some(minutes_ago(1));
        let update = Period {
            versions: [Version::Package(package("a").parse().unwrap())].into(),
            result: PeriodResult::Passed,
            ..Period::new("h1", &watch.transaction, Change::Install, minutes_ago(70).0)
        };
        node.update.spec.evidence.push(update);
        let peer = Host {
            ready: is_peer_ready,
            ..host("h2", &json!({}))
        };

        let causes = assess(None, &json!({}), &[node, peer]).remove(0).causes;
        let degraded = causes
            .into_iter()
            .find(|cause| cause.reason == Some(Reason::Degraded));
        degraded.unwrap().remedy.unwrap()
    };

    let failed = SampleResult::Failed(FailedChecks::unnamed("network/dns: timed out"));
    assert!(remedy_at(26 * 60, failed.clone(), true).contains("rollback --offline"));

    let remedy = |result, is_peer_ready| remedy_at(0, result, is_peer_ready);
    assert!(remedy(failed, false).contains("`smartup updates rollback h1`"));
    assert!(!remedy(unknown(), true).contains("roll"));
    assert_eq!(
        remedy(unknown(), false),
        "First check h2, which is not ready."
    );
}
