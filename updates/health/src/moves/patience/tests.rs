//! Tests of the time that the replacement of an evicted pod gets. All times are in seconds.

use jiff::SignedDuration;
use updates_api::api::WorkloadBaseline;

use super::{Preparation, Progress, Replacement, StartTimes};
use crate::compare::tests::{at, unready, workload};
use crate::compare::{Placement, PodState, StartStage, record_workload};

const TIMEOUT: i64 = 600;

/// The only pod of a workload, at one point of its start.
struct NewPod {
    state: PodState,
    before: WorkloadBaseline,
    preparation: Preparation,
}

impl NewPod {
    fn new(name: &str, stage: StartStage) -> Self {
        let mut pod = unready(name, Placement::Remote, 0);
        pod.node = Some("n2".into());
        pod.startup.stage = stage;
        Self {
            before: record_workload(&workload("Deployment", name, vec![pod.clone()])).unwrap(),
            state: pod,
            preparation: Preparation::Quick,
        }
    }

    fn replacement(&self) -> Replacement<'_> {
        Replacement {
            pod: &self.state,
            before: &self.before,
            preparation: self.preparation,
            is_down: !self.state.works(),
            has_exclusive_volume: false,
        }
    }
}

/// Observes the pods every second, and returns the first result of the first pod with its time.
fn first_result(pods_at: impl Fn(i64) -> Vec<NewPod>) -> (Progress, i64) {
    let mut times = StartTimes::default();
    for second in 0..3600 {
        let pods = pods_at(second);
        let replacements: Vec<_> = pods.iter().map(NewPod::replacement).collect();
        let progress = times.observe(
            &replacements,
            SignedDuration::from_secs(TIMEOUT),
            at(second),
        )[0];
        if progress != Progress::Starting {
            return (progress, second);
        }
    }
    panic!("the pod has no result after an hour");
}

/// Returns the result of a single pod. `change` receives the pod and the current second.
fn alone(stage: StartStage, change: impl Fn(&mut NewPod, i64)) -> (Progress, i64) {
    first_result(|second| {
        let mut pod = NewPod::new("app", stage);
        change(&mut pod, second);
        vec![pod]
    })
}

#[test]
fn mount_errors_creation_errors_and_crash_loops_fail_after_two_minutes() {
    for stage in [
        StartStage::Preparing,
        StartStage::CreationFailed,
        StartStage::Crashing,
    ] {
        assert_eq!(
            alone(stage, |_, _| {}),
            (Progress::Failed, 120),
            "{stage:?}"
        );
    }
}

#[test]
fn a_crash_loop_with_a_writable_volume_does_not_fail_early() {
    let result = alone(StartStage::Crashing, |pod, _| {
        pod.state.startup.has_writable_volume = true;
    });
    assert_eq!(result, (Progress::Failed, TIMEOUT));
}

#[test]
fn the_wait_for_a_volume_to_detach_does_not_count() {
    for (detached_at, expected) in [
        (360, (Progress::Failed, 360 + 120)),
        (i64::MAX, (Progress::Untested, TIMEOUT)),
    ] {
        let result = alone(StartStage::Preparing, |pod, second| {
            if second < detached_at {
                pod.preparation = Preparation::Detaching;
            }
        });
        assert_eq!(result, expected);
    }
}

#[test]
fn a_running_container_gets_the_longest_of_timeout_probe_and_twice_the_last_start() {
    for (probe, last_start, expected) in [(300, 200, TIMEOUT), (900, 400, 900), (900, 500, 1000)] {
        let result = alone(StartStage::Running, |pod, _| {
            pod.state.startup.allowed_seconds = probe;
            pod.before.startup_seconds = last_start;
        });
        assert_eq!(result, (Progress::Failed, expected));
    }
}

#[test]
fn each_init_container_has_its_own_time() {
    let result = alone(StartStage::Running, |pod, second| {
        pod.state.startup.finished_init_containers = match second {
            0..500 => 0,
            500..1000 => 1,
            _ => 2,
        };
    });
    assert_eq!(result, (Progress::Failed, 1000 + TIMEOUT));
}

#[test]
fn a_pod_without_a_node_or_an_image_is_no_evidence() {
    let unschedulable = alone(StartStage::Unavailable, |pod, _| pod.state.node = None);
    assert_eq!(unschedulable, (Progress::Untested, 0));

    for (stage, time) in [
        (StartStage::Unavailable, 30),
        (StartStage::Pulling, TIMEOUT),
    ] {
        assert_eq!(alone(stage, |_, _| {}), (Progress::Untested, time));
    }
}

#[test]
fn a_crashing_application_waits_for_its_database_and_for_its_next_restart() {
    // The kubelet delays a restart for up to 300 s. A database that starts at once explains no crash.
    for (database_start, app_start, expected) in [
        (400, 700, (Progress::Ready(at(700)), 700)),
        (400, i64::MAX, (Progress::Failed, 400 + 360)),
        (10, i64::MAX, (Progress::Failed, 120)),
    ] {
        let result = first_result(|second| {
            let mut app = NewPod::new("app", StartStage::Crashing);
            let mut database = NewPod::new("db", StartStage::Running);
            if second >= database_start {
                database.state.unready = None;
            }
            if second >= app_start {
                app.state.startup.stage = StartStage::Running;
                app.state.unready = None;
            }
            vec![app, database]
        });
        assert_eq!(result, expected);
    }
}

#[test]
fn a_crashing_application_is_no_evidence_if_its_database_is_unschedulable() {
    let result = first_result(|_| {
        let mut database = NewPod::new("db", StartStage::Unavailable);
        database.state.node = None;
        vec![NewPod::new("app", StartStage::Crashing), database]
    });
    assert_eq!(result, (Progress::Untested, 120));
}

#[test]
fn a_stateless_pod_of_another_namespace_excuses_no_crash() {
    for stage in [StartStage::Unavailable, StartStage::Running] {
        let result = first_result(|_| {
            let mut other = NewPod::new("search", stage);
            other.before.owner.namespace = "other".into();
            if stage == StartStage::Unavailable {
                other.state.node = None;
            }
            vec![NewPod::new("app", StartStage::Crashing), other]
        });
        assert_eq!(result, (Progress::Failed, 120), "{stage:?}");
    }
}

#[test]
fn the_time_of_a_crash_loop_starts_with_its_first_crash() {
    let result = alone(StartStage::Running, |pod, second| {
        if second >= 300 {
            pod.state.startup.stage = StartStage::Crashing;
        }
    });
    assert_eq!(result, (Progress::Failed, 300 + 120));
}

#[test]
fn a_shared_volume_gets_time_for_the_move_of_its_server() {
    let with_server = |kind: &'static str, is_mounted_at: i64| {
        first_result(move |second| {
            let mut client = NewPod::new("client", StartStage::Preparing);
            client.state.startup.has_writable_volume = true;
            if second >= is_mounted_at {
                (client.state.unready, client.state.is_settled) = (None, true);
            }

            let mut server = NewPod::new("server", StartStage::Running);
            server.before.owner.kind = kind.into();
            if second >= 30 {
                (server.state.unready, server.state.is_settled) = (None, true);
            }
            vec![client, server]
        })
    };

    let manager = "ShareManager.longhorn.io";
    assert_eq!(with_server(manager, 200), (Progress::Ready(at(200)), 200));
    assert_eq!(with_server(manager, 900), (Progress::Failed, 390));
    assert_eq!(with_server("Deployment", 200), (Progress::Failed, 120));
}
