//! Causes that pause only the drains and reboots.

use serde_json::from_value;
use updates_api::api::{
    DrainMode, Overview, PlannedReboot, Reason, Step, UpdateManagerStatus, Version,
};

use super::disruption::drained;
use super::*;
use crate::node_status::NodeAssessment;
use crate::overview::{OverviewInput, overview};
use crate::simulation::{SimulatedNode, UpdateForecast, simulate_updates};
use crate::{DrainPause, plan_and_assess};

const AT: &str = "2026-11-21T11:59:00Z";

/// Passes the input to `read`, after earlier passes have stored the status of the groups.
pub(super) fn with_pause<T>(
    pause: Option<&DrainPause>,
    spec: &Value,
    hosts: &[Host],
    read: impl FnOnce(&PlanInput<'_>) -> T,
) -> T {
    let spec: UpdateManagerSpec = from_value(spec.clone()).unwrap();
    let state = (&AlertState::Quiet, &OperationState::Idle);
    let mut stored = RolloutStatuses::default();
    for _ in 0..2 {
        stored = with_stored_plan(state, &stored, &spec, hosts, |plan| plan.rollout_statuses);
    }

    with_input(state, &stored, &spec, hosts, |input| {
        read(&PlanInput {
            drain_pause: pause,
            ..*input
        })
    })
}

/// Returns the planner's decision as text, before any download.
pub(super) fn steps(pause: Option<&DrainPause>, spec: &Value, hosts: &[Host]) -> String {
    with_pause(pause, spec, hosts, |input| {
        describe_plan(plan_updates(input, now()))
    })
}

pub(super) fn assess(
    pause: Option<&DrainPause>,
    spec: &Value,
    hosts: &[Host],
) -> Vec<NodeAssessment> {
    with_pause(pause, spec, hosts, |input| plan_and_assess(input, now()).1)
}

pub(super) fn forecast(stored: UpdateManagerStatus, host: Host) -> UpdateForecast {
    let node = SimulatedNode {
        name: host.name.into(),
        uid: "u".into(),
        labels: host.labels,
        ready: true,
        unready_since: None,
        server: host.server,
        cordon: NodeCordon::No,
        run_requested: None,
        update: Some(host.update),
    };
    let spec = UpdateManagerSpec::default();
    simulate_updates(&spec, stored, vec![node], Vec::new(), now())
}

pub(super) fn needing_reboot(mut host: Host) -> Host {
    host.update.status.as_mut().unwrap().reboot = from_value(json!({ "needed": "yes" })).unwrap();
    host
}

pub(super) fn with_request(mut request: Value, host: Host) -> Host {
    request["at"] = AT.into();
    Host {
        request: from_value(request).unwrap(),
        ..host
    }
}

fn kured(is_expected: bool) -> DrainPause {
    DrainPause {
        message: "kured runs".into(),
        remedy: "Add the flag.".into(),
        is_expected,
    }
}

fn without_members(mut host: Host) -> Host {
    host.server = true;
    host.update.status.as_mut().unwrap().etcd = from_value(json!({ "error": "refused" })).unwrap();
    host
}

fn lacking(packages: &[&str]) -> Host {
    host("h1", &lacks(packages))
}

/// Returns the step of a single node, which must be the same for both causes.
fn paused(host: Host) -> String {
    let step = steps(Some(&kured(false)), &json!({}), std::slice::from_ref(&host));
    assert_eq!(steps(None, &json!({}), &[without_members(host)]), step);
    step
}

fn unpaused(host: Host) -> String {
    steps(None, &json!({}), &[host])
}

fn overview_of(pause: &DrainPause, host: Host) -> Overview {
    let assessments = assess(Some(pause), &json!({}), &[host]);
    let spec = UpdateManagerSpec::default();
    let input = OverviewInput {
        cluster: "demo",
        spec: Ok(&spec),
        nodes: &std::iter::once("h1".to_owned()).zip(assessments).collect(),
        diagnosis: &RolloutStatuses::default().diagnosis,
        causes: Vec::new(),
        notices: &[],
        before: &[],
    };
    overview(&input, now())
}

#[test]
fn only_the_updates_without_a_drain_start() {
    let all = ["a", "containerd", "kernel"];
    assert_eq!(unpaused(lacking(&all)), "h1 downloads a containerd kernel");
    assert_eq!(paused(lacking(&all)), "h1 downloads a");
    assert_eq!(paused(lacking(&["kernel"])), "h1 DrainsPaused");
    assert_eq!(paused(needing_reboot(lacking(&[]))), "h1 DrainsPaused");
}

#[test]
fn no_request_passes_a_pause_or_holds_up_the_other_updates() {
    let run = Host {
        run_requested: Some(now()),
        ..lacking(&["kernel"])
    };
    assert_eq!(paused(run), "h1 DrainsPaused");

    let reboot = |packages: &[&str]| with_request(json!({ "reboot": true }), lacking(packages));
    assert_eq!(paused(reboot(&[])), "h1 DrainsPaused");
    assert_eq!(paused(reboot(&["a"])), "h1 downloads a");
    assert!(unpaused(reboot(&["a"])).starts_with("h1 starts"));

    let command = with_request(json!({ "command": "tidy" }), lacking(&[]));
    assert!(paused(command).starts_with("h1 starts"));
}

#[test]
fn an_update_without_a_drain_succeeds_and_leaves_its_reboot_pending() {
    let done = |phase: &str| {
        needing_reboot(lacking(&["a"]))
            .in_phase(phase, &["a"], &json!({}))
            .reports("Done", &json!({}))
    };
    assert_eq!(paused(done("Downloading")), "h1 goes to Installing None");
    assert_eq!(paused(done("Installing")), "h1 goes to Verifying None");
    assert_eq!(unpaused(done("Installing")), "h1 goes to Draining None");

    let mut moving = done("Downloading");
    moving.transaction().step = Step::Draining {
        mode: DrainMode::Movable,
    };
    assert_eq!(paused(moving), "h1 goes to Installing None");
}

#[test]
fn a_pause_aborts_a_drain_before_the_cordon_and_holds_the_reboot_after_it() {
    let aborted = "h1 goes to Finalizing Some(DrainsPaused)";
    let surprised = lacking(&["a"])
        .in_phase("Downloading", &["a"], &json!({}))
        .reports("Done", &json!({ "drainFirst": true }));
    assert_eq!(paused(surprised), aborted);

    let draining = |drain| {
        needing_reboot(lacking(&["a"])).in_phase_with(drain, "Draining", &["a"], &json!({}))
    };
    assert_eq!(paused(draining(Drain::BeforeInstallation)), aborted);

    let empty = drained(draining(Drain::BeforeReboot));
    assert_eq!(unpaused(empty.clone()), "h1 goes to Rebooting None");
    assert_eq!(paused(empty), "h1 DrainsPaused");
}

#[test]
fn a_node_that_has_rebooted_finishes_its_update() {
    let mut h1 = lacking(&[]).in_phase_with(Drain::BeforeReboot, "Rebooting", &["a"], &json!({}));
    let boot = "00000000-0000-0000-0000-000000000002".parse().unwrap();
    h1.update.status.as_mut().unwrap().boot_id = Some(boot);

    assert_eq!(paused(drained(h1)), "h1 goes to Verifying None");
}

#[test]
fn no_pause_holds_a_rollback_or_an_isolation() {
    let request = json!({ "rollback": { "transaction": "fedcba9876543210" } });
    assert!(paused(with_request(request, lacking(&[]))).starts_with("h1 starts"));

    let failure = json!({ "reason": "HealthCheckFailed", "message": "m", "at": AT });
    let faulty = |mode| {
        let mut h1 = lacking(&[]).in_phase("Verifying", &["a"], &json!({ "failure": failure }));
        h1.transaction().step = Step::Draining { mode };
        h1.transaction().next = vec![Step::Rebooting { keeps_pods: false }, Step::Verifying];
        h1
    };
    assert_eq!(paused(faulty(DrainMode::Isolation)), "h1 Cordon");

    let restored = drained(faulty(DrainMode::Rollback).with_period(Change::Rollback));
    let step = paused(restored);
    assert!(step.starts_with("h1 goes to Rebooting"), "{step}");
}

#[test]
fn the_backoff_after_an_unforeseen_drain_ends_with_the_pause() {
    let failure = json!({ "reason": "DrainsPaused", "message": "m", "at": AT });
    let aborted = lacking(&["a"])
        .in_phase("Finalizing", &["a"], &json!({ "failure": failure }))
        .reports("Done", &json!({}));

    let mut h1 = lacking(&["a"]);
    h1.update.spec.retry = resulting_backoff(aborted);
    assert_eq!(paused(h1.clone()), "h1 DrainsPaused");
    assert_eq!(unpaused(h1), "h1 downloads a");
}

#[test]
fn other_nodes_do_not_wait_for_the_paused_reboot_of_a_canary() {
    let installed = Period {
        versions: [Version::Package(package("a").parse().unwrap())].into(),
        result: PeriodResult::AwaitsReboot,
        owes_boot: true,
        boot_id: lacking(&[]).update.status.unwrap().boot_id,
        ..Period::new(
            "h1",
            &"0123456789abcdef".parse().unwrap(),
            Change::Install,
            AT.parse().unwrap(),
        )
    };
    let canary = needing_reboot(lacking(&[])).with_evidence(&[installed]);
    let hosts = [canary, host("h2", &lacks(&["a"]))];

    assert!(steps(None, &json!({}), &hosts).ends_with("h2 WaitingForCanary"));
    assert_eq!(
        steps(Some(&kured(false)), &json!({}), &hosts),
        "h1 DrainsPaused; h2 downloads a"
    );
}

#[test]
fn only_the_node_that_cannot_list_the_members_is_held() {
    let other = Host {
        server: true,
        ..needing_reboot(host("h2", &json!({})))
    };
    let hosts = [without_members(needing_reboot(lacking(&[]))), other];
    assert_eq!(
        steps(None, &json!({}), &hosts),
        "h1 DrainsPaused; h2 starts in 0: []"
    );
}

#[test]
fn each_cause_has_its_own_grace_period() {
    let minutes = |pause: Option<DrainPause>, host: Host| {
        let causes = assess(pause.as_ref(), &json!({}), &[host]).remove(0).causes;
        let own = causes
            .iter()
            .find(|cause| cause.reason == Some(Reason::DrainsPaused));
        own.unwrap().grace_period.map(|grace| grace.as_mins())
    };

    assert_eq!(minutes(Some(kured(false)), lacking(&[])), Some(0));
    assert_eq!(minutes(Some(kured(true)), lacking(&[])), None);
    assert_eq!(minutes(Some(kured(true)), lacking(&["kernel"])), Some(180));
    assert_eq!(minutes(None, without_members(lacking(&[]))), Some(30));
}

#[test]
fn the_verdict_prints_the_remedy_at_once() {
    assert_eq!(
        overview_of(&kured(false), lacking(&[])).headline(),
        "demo: The node has every security fix. Action is needed: drains and reboots are paused, but the \
         updates that need no drain continue.\nAdd the flag."
    );
}

#[test]
fn the_forecast_follows_the_pause_in_the_stored_verdict() {
    let h1 = needing_reboot(lacking(&["a", "kernel"]));
    let stored = UpdateManagerStatus {
        overview: Some(overview_of(&kured(true), h1.clone())),
        ..UpdateManagerStatus::default()
    };

    let planned = forecast(stored, h1).planned;
    assert_eq!(planned.len(), 1, "{planned:?}");
    assert_eq!(planned[0].packages.len(), 1, "{planned:?}");
    assert_eq!(planned[0].reboot, PlannedReboot::No);
}
