//! Minimal test cases for individual decisions of the planner.

mod canaries;
mod disruption;
mod downloads;
mod early_probes;
mod etcd_members;
mod health_gate;
mod jobs;
mod left_to_others;
mod outages;
mod pauses;
mod pending_taints;
mod recovery;
mod requested_fixes;
mod transactions;
mod watches;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use updates_api::MoveObservation;
use updates_api::api::Baseline;
use updates_api::api::{
    Change, NodeUpdate, Period, PeriodResult, RolloutStatuses, UpdateManagerSpec, UpdateTransaction,
};
use updates_api::upgrade_plan::{DuePlan, PlanRun};
use updates_api::{DrainObservation, NodeCordon, NodeRequest, PodBlocker, SlotLease};
use updates_api::{FailedChecks, HealthResult};

use self::transactions::Drain;
use super::describe_action;
use crate::report::simulation::finish_download;
use crate::{
    AlertState, EtcdState, JobObservation, JobState, NextStep, NodeInput, OperationState,
    PlanAction, PlanInput, UpdatePlan, node_status, plan_updates, plan_with_instant_downloads,
};

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

#[derive(Clone)]
struct Host {
    name: &'static str,
    labels: BTreeMap<String, String>,
    run_requested: Option<Timestamp>,
    update: NodeUpdate,
    ready: bool,
    unready_since: Option<Timestamp>,
    other_maintenance: Option<updates_api::OtherMaintenance>,
    server: bool,
    cordon: NodeCordon,
    locked: bool,
    drain_observation: Option<DrainObservation>,
    baseline: Option<Baseline>,
    health: Option<HealthResult>,
    sample: Option<updates_api::Sample>,
    job: Option<JobObservation>,
    plan: Option<DuePlan>,
    request: Option<NodeRequest>,
    /// Number of minutes since the controller last observed a change on the test node, or `None` if
    /// the controller observes the node for the first time.
    quiet: Option<i64>,
    /// Number of minutes for which the controller has observed the update.
    watched: i64,
}

/// Returns a test node whose update agent reports the given status fields.
fn host(name: &'static str, status: &Value) -> Host {
    let mut all = json!({
        "agentVersion": "1", "reportedAt": "2026-11-21T11:59:00Z", "kernel": "6.1", "check": "a",
        "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab", "packages": { "checkedAt": "2026-11-21T11:00:00Z", "available": [] },
    });
    all.as_object_mut()
        .unwrap()
        .extend(status.as_object().unwrap().clone());
    let spec = json!({ "stage": "fast", "requestedStage": "fast", "check": "a" });
    let update = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": name }, "spec": spec, "status": all,
    });
    let update = serde_json::from_value(update).unwrap();
    Host {
        name,
        labels: BTreeMap::new(),
        run_requested: None,
        update,
        ready: true,
        unready_since: None,
        other_maintenance: None,
        server: false,
        cordon: NodeCordon::No,
        locked: false,
        drain_observation: None,
        baseline: Some(Baseline::empty(now())),
        health: Some(HealthResult::Passed),
        sample: None,
        job: None,
        plan: None,
        request: None,
        quiet: Some(0),
        watched: 60,
    }
}

/// Returns status fields that list `packages` as available updates.
fn lacks(packages: &[&str]) -> Value {
    let available = packages
        .iter()
        .map(|p| json!({ "name": package(p), "since": "2026-11-01T00:00:00Z" }));
    json!({ "packages": { "checkedAt": "2026-11-21T11:00:00Z", "available": available.collect::<Vec<_>>() } })
}

fn package(name: &str) -> String {
    format!("{name}-1-1.noarch")
}

static NO_MOVES: MoveObservation = MoveObservation::Chosen(Vec::new());

impl Host {
    fn input(&self) -> NodeInput<'_> {
        NodeInput {
            moves: Some(&NO_MOVES),
            sample: self.sample.as_ref(),
            node: node_status::StatusInput {
                name: self.name,
                labels: &self.labels,
                update: Some(&self.update),
            },
            uid: "u",
            ready: self.ready,
            unready_since: self.unready_since,
            other_maintenance: self.other_maintenance.as_ref(),
            server: self.server,
            cordon: self.cordon,
            run_requested: self.run_requested,
            drain_observation: self.drain_observation.as_ref(),
            baseline: self.baseline.as_ref(),
            health: self.health.as_ref(),
            job: self.job.as_ref(),
            request: self.request.as_ref(),
            plan: self.plan.as_ref(),
            watched_since: Some(now() - SignedDuration::from_mins(self.watched)),
            quiet_since: self
                .quiet
                .map(|minutes| now() - SignedDuration::from_mins(minutes)),
        }
    }

    /// Sets the outcome that the update agent of the test node reports for the current phase.
    fn reports(mut self, outcome: &str, more: &Value) -> Self {
        let t = self.transaction();
        let mut progress = json!({ "transaction": t.id, "phase": t.phase(), "since": t.since, "outcome": outcome, "at": "2001-01-01T00:00:00Z" });
        progress
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        self.update.status.as_mut().unwrap().progress = serde_json::from_value(progress).unwrap();
        self
    }
}

/// Returns the planner's decision as text, after all downloads have finished.
fn decided(spec: &Value, hosts: &[Host]) -> String {
    decided_during(&AlertState::Quiet, spec, hosts)
}

/// Returns the planner's decision as text, with the given alerts.
fn decided_during(alerts: &AlertState, spec: &Value, hosts: &[Host]) -> String {
    let spec: UpdateManagerSpec = serde_json::from_value(spec.clone()).unwrap();
    let hosts = with_finished_downloads(&spec, hosts);
    with_plan(alerts, &OperationState::Idle, &spec, &hosts, describe_plan)
}

/// Returns copies of `hosts` in which each idle host has downloaded its due packages.
fn with_finished_downloads(spec: &UpdateManagerSpec, hosts: &[Host]) -> Vec<Host> {
    // The downloads happened before any update started.
    let mut idle = hosts.to_vec();
    for host in &mut idle {
        host.update.spec.transaction = None;
    }
    let state = (&AlertState::Quiet, &OperationState::Idle);
    let stored = with_canary_results(state, spec, &idle);
    let steps: Vec<_> = with_input(state, &stored, spec, &idle, |input| {
        let plan = plan_with_instant_downloads(input, now());
        plan.nodes.into_iter().map(|(_, next)| next).collect()
    });
    let mut hosts = hosts.to_vec();
    for (host, next) in hosts.iter_mut().zip(steps) {
        if let NextStep::Act(PlanAction::SetDownload(request)) = next
            && host.update.spec.transaction.is_none()
        {
            host.update.spec.download = request;
            finish_download(&mut host.update);
        }
    }
    hosts
}

/// Runs the planner after the results of the canaries are stored, and passes the plan to `read`.
fn with_plan<T>(
    alerts: &AlertState,
    operation: &OperationState,
    spec: &UpdateManagerSpec,
    hosts: &[Host],
    read: impl FnOnce(UpdatePlan<'_>) -> T,
) -> T {
    let stored = with_canary_results((alerts, operation), spec, hosts);
    with_stored_plan((alerts, operation), &stored, spec, hosts, read)
}

/// Returns the statuses in which a first pass of the planner has stored the results of the canaries.
fn with_canary_results(
    state: (&AlertState, &OperationState),
    spec: &UpdateManagerSpec,
    hosts: &[Host],
) -> RolloutStatuses {
    let empty = RolloutStatuses::default();
    let diagnosis = with_stored_plan(state, &empty, spec, hosts, |plan| {
        plan.rollout_statuses.diagnosis
    });
    RolloutStatuses { diagnosis, ..empty }
}

/// Returns the backoff with which the planner ends the update or the download of `host`.
fn resulting_backoff(host: Host) -> Option<updates_api::api::UpdateBackoff> {
    let spec = UpdateManagerSpec::default();
    with_plan(
        &AlertState::Quiet,
        &OperationState::Idle,
        &spec,
        &[host],
        |plan| match plan.nodes.into_iter().next().unwrap().1 {
            NextStep::Act(PlanAction::Finish { retry, .. }) => retry,
            NextStep::Act(PlanAction::FailDownload { retry, .. }) => Some(retry),
            other => panic!("{other:?}"),
        },
    )
}

fn next_transaction(host: Host) -> UpdateTransaction {
    let spec = UpdateManagerSpec::default();
    with_plan(
        &AlertState::Quiet,
        &OperationState::Idle,
        &spec,
        &[host],
        |plan| match plan.nodes.into_iter().next().unwrap().1 {
            NextStep::Act(PlanAction::SetTransaction(transaction)) => *transaction,
            other => panic!("{other:?}"),
        },
    )
}

/// Runs the planner once, and passes the plan to `read`.
fn with_stored_plan<T>(
    state: (&AlertState, &OperationState),
    rollout_statuses: &RolloutStatuses,
    spec: &UpdateManagerSpec,
    hosts: &[Host],
    read: impl FnOnce(UpdatePlan<'_>) -> T,
) -> T {
    with_input(state, rollout_statuses, spec, hosts, |input| {
        read(plan_updates(input, now()))
    })
}

fn with_input<T>(
    (alerts, operation): (&AlertState, &OperationState),
    rollout_statuses: &RolloutStatuses,
    spec: &UpdateManagerSpec,
    hosts: &[Host],
    read: impl FnOnce(&PlanInput<'_>) -> T,
) -> T {
    let nodes: Vec<_> = hosts.iter().map(Host::input).collect();
    let locks: Vec<_> = hosts
        .iter()
        .filter(|h| h.locked)
        .zip(0..)
        .map(|(h, slot)| SlotLease {
            slot,
            node: h.name,
            uid: "u",
        })
        .collect();
    let etcd = EtcdState::External;
    read(&PlanInput {
        spec: Some(spec),
        is_stopped: spec.is_stopped(),
        rollout_statuses,
        cluster_reports: &[],
        nodes: &nodes,
        locks: &locks,
        etcd: &etcd,
        operation,
        alerts,
        drain_pause: None,
    })
}

/// Returns the planner's decision as text for snapshot tests.
fn describe_plan(decision: UpdatePlan<'_>) -> String {
    let next = |next: &NextStep| match next {
        NextStep::Act(action) => describe_action(action),
        NextStep::Wait(wait) => wait.reason.to_string(),
        NextStep::Banned => "Banned".into(),
        NextStep::UpToDate => "rests".into(),
    };
    let mut lines: Vec<_> = decision
        .nodes
        .iter()
        .map(|(name, n)| format!("{name} {}", next(n)))
        .collect();
    for ban in decision.rollout_statuses.diagnosis.bans {
        let bans: Vec<_> = ban.versions.iter().map(ToString::to_string).collect();
        lines.push(format!("learns: bans {bans:?}"));
    }
    lines.join("; ")
}

#[test]
fn an_alert_that_fires_during_the_download_leaves_the_node_untouched() {
    let spec = json!({ "alerts": { "blocking": { "prometheusUrl": "http://prometheus:9090" } } });
    let firing = AlertState::Firing(vec!["Smoke".into()]);
    let decide = |phase: &str| {
        let h1 = host("h1", &lacks(&["a"]))
            .in_phase(phase, &["a"], &json!({}))
            .reports("Done", &json!({}));
        decided_during(&firing, &spec, &[h1])
    };
    let all = [decide("Downloading"), decide("Installing")];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(ClusterUnhealthy)
    h1 goes to Verifying None
    ");
}

#[test]
fn suspend_aborts_only_with_abort_on_suspend_and_only_before_the_host_is_modified() {
    let decide = |suspend: bool, abort: bool, phase: &str| {
        let h1 = host("h1", &lacks(&["a"]))
            .in_phase(phase, &["a"], &json!({}))
            .reports("Done", &json!({}));
        let spec = json!({ "suspend": suspend, "suspension": { "abort": abort } });
        decided(&spec, &[h1])
    };
    let unaffected = decide(false, false, "Downloading");
    assert_eq!(decide(true, false, "Downloading"), unaffected);
    assert_eq!(decide(false, true, "Downloading"), unaffected);
    assert_eq!(
        decide(true, true, "Downloading"),
        "h1 goes to Finalizing Some(ManuallySuspended)"
    );
    assert_eq!(
        decide(true, true, "Installing"),
        decide(false, false, "Installing")
    );
}

#[test]
fn an_installation_hangs_only_if_it_has_started_on_a_ready_node() {
    let decide = |started: bool, ready: bool, quiet: Option<i64>| {
        let more = if started {
            json!({ "part": "packages" })
        } else {
            json!({})
        };
        let h1 = host("h1", &lacks(&["a"]))
            .in_phase("Installing", &["a"], &json!({}))
            .reports("Running", &more);
        decided(&json!({}), &[Host { ready, quiet, ..h1 }])
    };
    let all = [
        decide(true, true, Some(30)),
        // The timeout ignores the host's clock and the time during which the API was unavailable.
        decide(true, true, Some(29)),
        decide(true, true, None),
        decide(false, true, Some(30)),
        decide(true, false, Some(30)),
        decide(false, false, Some(30)),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 goes to Broken Some(Crashed)
    h1 Updating
    h1 Updating
    h1 goes to Broken Some(HostProblem)
    h1 goes to Broken Some(NodeNotReady)
    h1 goes to Broken Some(HostProblem)
    "#);
    // The failure remains after an administrator has repaired the node.
    let failure = json!({ "failure": { "reason": "NodeNotReady", "message": "lost", "at": "2026-11-21T11:30:00Z" } });
    let recovered = |ready| Host {
        ready,
        ..host("h1", &lacks(&["a"]))
            .in_phase("Verifying", &["a"], &failure)
            .with_period(Change::Repair)
            .reports("Done", &json!({}))
    };
    insta::assert_snapshot!([true, false].map(|ready| decided(&json!({}), &[recovered(ready)])).join("\n"), @r"
    h1 goes to Recovering Some(NodeNotReady)
    h1 goes to Broken Some(NodeNotReady)
    ");
}

#[test]
fn an_ineffective_reboot_is_not_retried_immediately() {
    let run = |packages: u32, rebooted: bool| json!({ "transaction": "0123456789abcdef", "startedAt": "2026-11-21T11:00:00Z", "finishedAt": "2026-11-21T11:20:00Z", "packages": packages, "patches": 0, "rebooted": rebooted });
    let decide = |history: &[Value], more: &[&str]| {
        let mut status = lacks(more);
        status.as_object_mut().unwrap().extend(
            json!({ "reboot": { "needed": "yes" }, "history": history })
                .as_object()
                .unwrap()
                .clone(),
        );
        decided(&json!({}), &[host("h1", &status)])
    };
    let all = [
        decide(&[], &[]),
        decide(&[run(3, true)], &[]),
        decide(&[run(3, true)], &["a"]),
        decide(&[run(3, false), run(0, true)], &[]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 starts in 0: []
    h1 Deferred
    h1 starts in 0: ["a-1-1.noarch"]
    h1 starts in 0: []
    "#);
}

#[test]
fn reboots_stop_if_the_request_has_outlasted_two_of_them() {
    let run = |day: u32, packages: u32| {
        let at = format!("2026-11-{day:02}T01:00:00Z");
        json!({ "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": packages, "patches": 0, "rebooted": true })
    };
    let decide = |since: Option<u32>, history: &[Value], more: &[&str]| {
        let mut status = lacks(more);
        status["reboot"] = json!({ "needed": "yes" });
        status["rebootRequiredSince"] =
            json!(since.map(|day| format!("2026-11-{day:02}T00:00:00Z")));
        status["history"] = json!(history);
        decided(&json!({}), &[host("h1", &status)])
    };
    let reboots = [run(15, 0), run(8, 0)];
    let all = [
        decide(Some(7), &reboots, &[]),
        decide(Some(7), &[run(15, 3), run(8, 0)], &[]),
        decide(None, &reboots, &[]),
        decide(Some(7), &reboots, &["a"]),
        // The host's own updater has installed a new kernel each week.
        decide(Some(20), &reboots, &[]),
        decide(Some(14), &reboots, &[]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 RebootStillRequired
    h1 RebootStillRequired
    h1 RebootStillRequired
    h1 starts in 0: ["a-1-1.noarch"]
    h1 starts in 0: []
    h1 starts in 0: []
    "#);
}

#[test]
fn a_lost_slot_is_reacquired_only_if_a_slot_is_free() {
    let untouched = |name| {
        host(name, &lacks(&["a"]))
            .in_phase("Downloading", &["a"], &json!({}))
            .reports("Done", &json!({ "drainFirst": true }))
    };
    let touched = |name| {
        host(name, &json!({ "reboot": { "needed": "yes" } }))
            .in_phase_with(Drain::BeforeInstallation, "Installing", &["a"], &json!({}))
            .reports("Done", &json!({}))
    };
    let lost = |h: Host| Host { locked: false, ..h };
    let server = |h: Host| Host { server: true, ..h };
    let decide = |spec: Value, hosts: [Host; 2]| decided(&spec, &hosts);
    let all = [
        decide(json!({}), [lost(untouched("h1")), host("h2", &lacks(&[]))]),
        decide(json!({}), [lost(untouched("h1")), untouched("h2")]),
        decide(json!({}), [lost(touched("h1")), untouched("h2")]),
        decide(
            json!({ "maxUnavailable": 2 }),
            [lost(untouched("h1")), untouched("h2")],
        ),
        decide(
            json!({ "maxUnavailable": 2 }),
            [server(lost(untouched("h1"))), server(untouched("h2"))],
        ),
        decide(
            json!({ "maxUnavailable": 2 }),
            [lost(untouched("h1")), lost(untouched("h2"))],
        ),
        decide(json!({}), [lost(untouched("h1")), lost(untouched("h2"))]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 ReacquireSlot { slot: 0 }; h2 rests
    h1 goes to Finalizing Some(ClusterUnhealthy); h2 goes to Draining None
    h1 ClusterUnhealthy; h2 goes to Draining None
    h1 ReacquireSlot { slot: 1 }; h2 goes to Draining None
    h1 goes to Finalizing Some(ClusterUnhealthy); h2 goes to Draining None
    h1 ReacquireSlot { slot: 0 }; h2 ReacquireSlot { slot: 1 }
    h1 ReacquireSlot { slot: 0 }; h2 goes to Finalizing Some(ClusterUnhealthy)
    ");
}

#[test]
fn at_most_one_server_is_down() {
    let server = |h: Host| Host { server: true, ..h };
    let spec = json!({ "maxUnavailable": 3 });
    let downloading = |name| {
        server(
            host(name, &lacks(&["a"]))
                .in_phase("Downloading", &["a"], &json!({}))
                .reports("Done", &json!({})),
        )
    };
    let installing = |name| {
        server(
            host(name, &lacks(&["a"]))
                .in_phase("Installing", &["a"], &json!({}))
                .reports("Done", &json!({})),
        )
    };
    let unready = Host {
        ready: false,
        ..server(host("s3", &lacks(&[])))
    };
    let idle = || server(host("s1", &lacks(&["a"])));
    let all = [
        decided(&spec, &[downloading("s1"), downloading("s2")]),
        decided(&spec, &[downloading("s1"), installing("s2")]),
        decided(&spec, &[idle(), server(host("s2", &lacks(&[])))]),
        // The rule also applies to clusters without embedded etcd.
        decided(&spec, &[idle(), unready]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    s1 goes to Installing None; s2 ClusterUnhealthy
    s1 ClusterUnhealthy; s2 goes to Verifying None
    s1 starts in 0: ["a-1-1.noarch"]; s2 rests
    s1 ClusterUnhealthy; s3 rests
    "#);
}

#[test]
fn a_server_that_is_down_for_its_update_is_no_fault() {
    let updating = Host {
        server: true,
        ready: false,
        ..host("s2", &lacks(&["a"])).in_phase("Installing", &["a"], &json!({}))
    };
    let idle = Host {
        server: true,
        ..host("s1", &lacks(&["a"]))
    };

    let decision = decided(&json!({}), &[idle, updating]);

    assert!(decision.starts_with("s1 Queued;"), "{decision}");
}

#[test]
fn a_server_waits_unless_the_cluster_is_known_to_be_idle() {
    let spec: UpdateManagerSpec = serde_json::from_value(json!({})).unwrap();
    let decide = |operation: &OperationState, server| {
        let node = Host {
            server,
            ..host("h1", &lacks(&["a"]))
        };
        let hosts = with_finished_downloads(&spec, &[node]);
        with_plan(&AlertState::Quiet, operation, &spec, &hosts, describe_plan)
    };
    let starts = r#"h1 starts in 0: ["a-1-1.noarch"]"#;
    assert_eq!(decide(&OperationState::Idle, true), starts);
    for operation in [
        OperationState::InProgress("upgrade".into()),
        OperationState::Unknown("connection refused".into()),
    ] {
        assert_eq!(decide(&operation, true), "h1 Deferred");
        assert_eq!(decide(&operation, false), starts);
    }
}

#[test]
fn uncordons_a_node_whose_transaction_was_deleted() {
    let cordoned = |cordon| Host {
        cordon,
        ..host("h1", &lacks(&["a"]))
    };
    let decisions = [NodeCordon::Ours, NodeCordon::Theirs]
        .map(|cordon| decided(&json!({}), &[cordoned(cordon)]));
    insta::assert_snapshot!(decisions.join("\n"), @r#"
    h1 Uncordon
    h1 starts in 0: ["a-1-1.noarch"]
    "#);
}

#[test]
fn installs_the_newest_due_live_patch() {
    let patches = [
        ("1-9-r1", "2026-11-01"),
        ("1-10-r1", "2026-11-01"),
        ("1-2-r1", "2026-11-01"),
        ("1-11-r1", "2026-11-20"),
    ];
    let available: Vec<_> = patches
        .iter()
        .map(|(name, day)| json!({ "name": name, "since": format!("{day}T00:00:00Z") }))
        .collect();
    let h1 = || {
        host(
            "h1",
            &json!({ "patches": { "checkedAt": "2026-11-21T11:00:00Z", "available": available } }),
        )
    };
    let decide = |spec| decided(&spec, &[h1()]);
    let all = [
        json!({}),
        json!({ "stageDelays": { "fast": 5 } }),
        json!({ "bannedPatches": ["1-11-r1", "1-10-r1"] }),
    ]
    .map(decide);
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 starts in 0: ["1-11-r1"]
    h1 starts in 0: ["1-10-r1"]
    h1 starts in 0: ["1-9-r1"]
    "#);
}

#[test]
fn security_updates_have_a_shorter_delay() {
    let update = |name: &str, since: &str, fix: bool| {
        let mut update = json!({ "name": package(name), "since": since });
        if fix {
            update["security"] = json!({ "names": ["CVE-2026-1"] });
        }
        update
    };
    let decide = |spec: Value| {
        let available = [
            update("plain", "2026-11-19T12:00:00Z", false),
            update("fixed", "2026-11-19T12:00:00Z", true),
            update("fresh", "2026-11-21T06:00:00Z", true),
            json!({ "name": package("major"), "since": "2026-11-19T12:00:00Z", "security": { "keepsStageDelay": true } }),
        ];
        let listing = json!({ "checkedAt": "2026-11-21T11:00:00Z", "available": available });
        let mut slow = host("h1", &json!({ "packages": listing }));
        slow.update.spec.stage = updates_api::UpdateStage::Slow;
        decided(&spec, &[slow])
    };
    let specs = [
        json!({}),
        json!({ "securityDelays": { "slow": 0 } }),
        json!({ "securityDelays": { "slow": 9 } }),
        json!({ "stageDelays": { "slow": 0 }, "securityDelays": { "slow": 9 } }),
        json!({ "stageDelays": { "slow": 3650 } }),
    ];
    insta::assert_snapshot!(specs.map(decide).join("\n"), @r#"
    h1 starts in 0: ["fixed-1-1.noarch"]
    h1 starts in 0: ["fixed-1-1.noarch", "fresh-1-1.noarch"]
    h1 WaitingForStageDelay
    h1 starts in 0: ["plain-1-1.noarch", "fixed-1-1.noarch", "fresh-1-1.noarch", "major-1-1.noarch"]
    h1 WaitingForStageDelay
    "#);
}

#[test]
fn hosts_with_their_own_updater_are_only_rebooted() {
    let spec = json!({ "host": { "installer": "host" } });
    let needs = |needed: &str| {
        let mut status = lacks(&["a"]);
        status["reboot"] = json!({ "needed": needed });
        host("h1", &status)
    };
    let started = needs("no").in_phase("Downloading", &["a"], &json!({}));
    let all = [
        decided(&spec, &[needs("no")]),
        decided(&spec, &[needs("yes")]),
        decided(&spec, &[started]),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    h1 rests
    h1 starts in 0: []
    h1 goes to Finalizing Some(HostManaged)
    ");
}

#[test]
fn refused_live_patches_count_as_skipped() {
    let decide = |skipped: &[&str], refused: bool| {
        let skipped: Vec<_> = skipped.iter().map(|name| package(name)).collect();
        let h1 = host("h1", &json!({})).in_phase(
            "Installing",
            &["a"],
            &json!({ "patches": ["1-2-r3"] }),
        );
        decided(
            &json!({}),
            &[h1.reports(
                "Done",
                &json!({ "skippedPackages": skipped, "patchesSkipped": refused }),
            )],
        )
    };
    insta::assert_snapshot!([decide(&["a"], true), decide(&["a"], false), decide(&[], true)].join("\n"), @r"
    h1 goes to Verifying Some(BlockedOnHost)
    h1 goes to Verifying None
    h1 goes to Verifying None
    ");
}

#[test]
fn skipped_packages_do_not_delay_a_reboot() {
    let skipped = |status: &Value| {
        let mut h1 = host("h1", status);
        let failure = json!({ "reason": "BlockedOnHost", "message": "it needs z", "at": "2026-11-21T04:00:00Z" });
        h1.update.spec.retry = serde_json::from_value(
            json!({ "failure": failure, "notBefore": "2026-11-21T08:00:00Z", "failureCount": 1 }),
        )
        .unwrap();
        h1
    };
    let mut reboots = lacks(&["a"]);
    reboots["reboot"] = json!({ "needed": "yes" });
    let decisions = [
        decided(&json!({}), &[skipped(&lacks(&["a"]))]),
        decided(&json!({}), &[skipped(&reboots)]),
    ];
    insta::assert_snapshot!(decisions.join("\n"), @r#"
    h1 starts in 0: ["a-1-1.noarch"]
    h1 starts in 0: []
    "#);
}

/// Returns a test node that has been draining for `minutes`, and whose pods were observed
/// `observed_ago` minutes ago. If `late` is true, the deadline of the drain has passed.
fn drained(minutes: i64, late: bool, pods: &[&str], observed_ago: i64) -> Host {
    let ago = |minutes| now() - SignedDuration::from_mins(minutes);
    let deadline = now() + SignedDuration::from_mins(if late { -1 } else { 10 });
    let more = json!({ "since": ago(minutes), "deadline": deadline, "waitingFor": pods.first() });
    let blockers = pods.iter().map(|pod| PodBlocker::Budget((*pod).to_owned()));
    Host {
        cordon: NodeCordon::Ours,
        drain_observation: Some(DrainObservation {
            at: ago(observed_ago),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: blockers.collect(),
            left: pods.len(),
            ready: pods.len(),
        }),
        ..host("h1", &lacks(&["linux-image"])).in_phase_with(
            Drain::BeforeInstallation,
            "Draining",
            &["linux-image"],
            &more,
        )
    }
}

#[test]
fn waits_for_the_delays_before_and_after_the_drain() {
    let delays = json!({ "drain": { "drainDelay": "2m", "rebootDelay": "3m" } });
    let decide = |minutes, late, pods, observed_ago| {
        decided(&delays, &[drained(minutes, late, pods, observed_ago)])
    };
    let all = [
        decide(1, false, &["n/web"], 1),
        decide(2, false, &["n/web"], 1),
        decide(5, false, &[], 2),
        decide(5, false, &[], 3),
        // The deadline applies to the eviction of the pods, and does not shorten the delay.
        decide(33, true, &[], 2),
        decide(33, true, &[], 3),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 Updating
    h1 Evict
    h1 Updating
    h1 goes to Installing None
    h1 Updating
    h1 goes to Installing None
    ");
}

#[test]
fn runs_the_pre_drain_and_post_update_jobs() {
    let spec = json!({ "hooks": { "preDrainJob": "pause", "postUpdateJob": "go-on" } });
    let decide = |phase, late, job: Option<(i64, JobState)>| {
        let ago = |minutes| now() - SignedDuration::from_mins(minutes);
        let deadline = now() + SignedDuration::from_mins(if late { -1 } else { 1 });
        let more = json!({ "since": ago(if late { 5 } else { 2 }), "deadline": deadline });
        let host = host("h1", &lacks(&["linux-image"])).in_phase_with(
            Drain::BeforeInstallation,
            phase,
            &["linux-image"],
            &more,
        );
        let job = job.map(|(minutes, state)| JobObservation {
            at: ago(minutes),
            state,
        });
        let host = Host { job, ..host }.reports("Done", &json!({}));
        decided(&spec, &[host])
    };
    let failed = || JobState::Failed("the Job x failed".into());
    let all = [
        decide("PreparingDrain", false, None),
        // An observation from the previous phase is ignored.
        decide("PreparingDrain", false, Some((3, JobState::Done))),
        decide("PreparingDrain", false, Some((1, JobState::Running))),
        decide("PreparingDrain", false, Some((1, JobState::Done))),
        decide("PreparingDrain", false, Some((1, failed()))),
        decide("PreparingDrain", true, Some((1, JobState::Running))),
        decide("Recovering", false, Some((3, JobState::Done))),
        decide("Recovering", false, Some((1, JobState::Done))),
        // A post-update Job that fails or times out does not block the node.
        decide("Recovering", false, Some((1, failed()))),
        decide("Recovering", true, Some((1, JobState::Running))),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 RunJob(CronJobName("pause"))
    h1 RunJob(CronJobName("pause"))
    h1 RunJob(CronJobName("pause"))
    h1 goes to Draining None
    h1 goes to Recovering Some(Deferred)
    h1 goes to Recovering Some(Deferred)
    h1 RunJob(CronJobName("go-on"))
    h1 goes to Finalizing None
    h1 goes to Finalizing None
    h1 goes to Finalizing None
    "#);
}

/// Returns a due upgrade Plan with a concurrency of 1.
fn due_plan(name: &str) -> DuePlan {
    let run = json!({ "namespace": "n", "name": name, "version": "v1", "hash": "h" });
    DuePlan {
        run: serde_json::from_value::<PlanRun>(run).unwrap(),
        concurrency: 1,
    }
}

#[test]
fn a_plan_runs_after_updates_and_on_servers_first() {
    let node = |name, packages: &[&str], server| Host {
        server,
        plan: Some(due_plan("k3s")),
        ..host(name, &lacks(packages))
    };
    let decide = |spec: Value, hosts: &[Host]| decided(&spec, hosts);
    let many = || json!({ "maxUnavailable": 4 });
    let busy = |phase| {
        let run = json!({ "plan": due_plan("k3s").run });
        let host = host("h2", &lacks(&[])).in_phase(phase, &[], &run);
        let job = JobObservation {
            at: now(),
            state: JobState::Running,
        };
        Host {
            job: Some(job),
            ..host
        }
    };
    let mut failed = node("h1", &["a"], false);
    failed.update.spec.retry = serde_json::from_value(json!({
        "failure": { "reason": "InstallFailed", "message": "m", "at": now() }, "notBefore": now() + SignedDuration::from_hours(1), "failureCount": 1,
    }))
    .unwrap();
    let all = [
        decide(many(), &[node("h1", &[], false), node("h2", &[], true)]),
        decide(many(), &[node("h1", &["a"], false), node("h2", &[], true)]),
        // The Plan has a concurrency of 1.
        decide(many(), &[node("h1", &[], false), node("h2", &[], false)]),
        decide(many(), &[node("h1", &[], false), busy("Installing")]),
        // Failed updates do not block a Plan, but a suspension does.
        decide(many(), &[failed]),
        decide(json!({ "suspend": true }), &[node("h1", &[], false)]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 Queued; h2 starts in 0: upgrade Plan k3s at v1
    h1 starts in 0: ["a-1-1.noarch"]; h2 starts in 1: upgrade Plan k3s at v1
    h1 starts in 0: upgrade Plan k3s at v1; h2 Queued
    h1 Queued; h2 RunPlanJob
    h1 starts in 0: upgrade Plan k3s at v1
    h1 ManuallySuspended
    "#);
}

#[test]
fn a_plan_advances_with_the_state_of_its_jobs() {
    let decide = |phase: &str, run: Value, state: Option<JobState>, cordon| {
        let mut plan = json!({ "namespace": "n", "name": "p", "version": "v1", "hash": "h" });
        plan.as_object_mut()
            .unwrap()
            .extend(run.as_object().unwrap().clone());
        let more = json!({ "plan": plan });
        let host = host("h1", &lacks(&[])).in_phase(phase, &[], &more);
        let observation = DrainObservation {
            at: now(),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: vec![],
            left: 0,
            ready: 0,
        };
        let host = Host {
            job: state.map(|state| JobObservation { at: now(), state }),
            drain_observation: Some(observation),
            cordon,
            ..host
        };
        decided(&json!({}), &[host])
    };
    let (no, ours) = (NodeCordon::No, NodeCordon::Ours);
    let failed = || Some(JobState::Failed("the Job x failed".into()));
    let (prepares, cordons) = (json!({ "hasPrepare": true }), json!({ "cordon": true }));
    let drains = json!({ "cordon": true, "drain": {} });
    let all = [
        decide("Checking", json!({}), None, no),
        decide("Checking", prepares.clone(), None, no),
        decide("Downloading", prepares.clone(), None, no),
        decide("Downloading", prepares.clone(), failed(), no),
        decide("Downloading", prepares, Some(JobState::Done), no),
        // The node is cordoned or drained only if the Plan requests that.
        decide("Draining", json!({}), None, no),
        decide("Draining", cordons.clone(), None, no),
        decide("Draining", cordons, None, ours),
        decide("Draining", drains.clone(), None, no),
        decide("Draining", drains, None, ours),
        decide("Installing", json!({}), Some(JobState::Running), ours),
        decide("Installing", json!({}), failed(), ours),
        decide("Installing", json!({}), Some(JobState::Done), ours),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Draining None
    h1 goes to Downloading None
    h1 RunPlanJob
    h1 goes to Finalizing Some(CommandFailed)
    h1 goes to Draining None
    h1 goes to Installing None
    h1 Cordon
    h1 goes to Installing None
    h1 Cordon
    h1 goes to Installing None
    h1 RunPlanJob
    h1 goes to Verifying Some(CommandFailed)
    h1 goes to Verifying None
    ");
}

#[test]
fn a_request_precedes_updates_and_drains_only_for_a_reboot() {
    let request = |more: &Value| -> Option<NodeRequest> {
        let mut request = json!({ "at": now() - SignedDuration::from_mins(30) });
        request
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        serde_json::from_value(request).unwrap()
    };
    let closed = json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }] });
    let waits = |more: &Value| {
        let requested = Host {
            request: request(more),
            ..host("h2", &lacks(&[]))
        };
        decided(&closed, &[host("h1", &lacks(&["a"])), requested])
    };
    let (command, reboot) = (json!({ "command": "clean" }), json!({ "reboot": true }));
    let both = json!({ "command": "clean", "reboot": true });
    let decide_in_phase = |phase: &str, more: &Value, outcome: &str| {
        let request = json!({ "request": request(more) });
        let host = host("h1", &lacks(&[])).in_phase(phase, &[], &request);
        let observation = DrainObservation {
            at: now(),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: vec![],
            left: 0,
            ready: 0,
        };
        let host = Host {
            drain_observation: Some(observation),
            cordon: if phase == "Checking" {
                NodeCordon::No
            } else {
                NodeCordon::Ours
            },
            ..host
        };
        decided(&json!({}), &[host.reports(outcome, &json!({}))])
    };
    let old = json!({ "command": "clean", "at": now() - SignedDuration::from_hours(25) });
    let after = |node: &str, failure: Value| {
        let at = now() - SignedDuration::from_mins(20);
        let run = json!([{
            "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 0, "patches": 0,
            "rebooted": false, "operation": "command clean", "requestedAt": now() - SignedDuration::from_mins(30), "failure": failure,
        }]);
        let nodes = ["h1", "h2"].map(|name| {
            let mut host = host(name, &lacks(&[]));
            if name == node
                && let Some(status) = &mut host.update.status
            {
                status.history = serde_json::from_value(run.clone()).unwrap();
            }
            Host {
                request: request(&command),
                ..host
            }
        });
        decided(&json!({}), &nodes)
    };
    let failure = json!({ "reason": "CommandFailed", "message": "m", "at": now() });
    let all = [
        waits(&command),
        waits(&reboot),
        waits(&old),
        // A request runs once on each node, and a node cannot cancel it through its history.
        after("h1", Value::Null),
        after("h1", failure),
        decide_in_phase("Checking", &command, "Running"),
        decide_in_phase("Draining", &command, "Running"),
        decide_in_phase("Draining", &reboot, "Running"),
        decide_in_phase("Installing", &command, "Running"),
        decide_in_phase("Installing", &command, "Failed"),
        decide_in_phase("Installing", &command, "Done"),
        decide_in_phase("Installing", &both, "Done"),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    h1 WindowClosed; h2 starts in 0: command clean
    h1 WindowClosed; h2 starts in 0: requested reboot
    h1 WindowClosed; h2 rests
    h1 rests; h2 starts in 0: command clean
    h1 rests; h2 starts in 0: command clean
    h1 goes to Draining None
    h1 goes to Installing None
    h1 goes to Rebooting None
    h1 Updating
    h1 goes to Verifying Some(CommandFailed)
    h1 goes to Verifying None
    h1 goes to Rebooting None
    ");
}

#[test]
fn continues_after_a_drain_timeout_only_with_force_reboot() {
    let decide = |drain: Value, late| {
        let spec = json!({ "drain": drain });
        decided(&spec, &[drained(30, late, &["n/web is kept"], 0)])
    };
    let all = [
        decide(json!({}), true),
        decide(json!({ "forceReboot": true }), false),
        decide(json!({ "forceReboot": true }), true),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(PodDisruptionBudget)
    h1 Evict
    h1 goes to Installing None
    ");
}

#[test]
fn an_update_fails_if_any_package_is_missing_at_its_end() {
    let decide = |missing: &[&str], rebooted: bool| {
        let h1 = host("h1", &lacks(missing))
            .in_phase("Finalizing", &["a", "b"], &json!({}))
            .booted(rebooted)
            .reports("Done", &json!({}));
        decided(&json!({}), &[h1])
    };
    let all = [
        decide(&["a", "b"], true),
        decide(&["b"], true),
        decide(&["a", "b"], false),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(HealthCheckFailed)
    h1 goes to Finalizing Some(HealthCheckFailed)
    h1 goes to Finalizing Some(HealthCheckFailed)
    ");
}
