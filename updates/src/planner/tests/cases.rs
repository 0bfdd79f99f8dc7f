//! Cases one by one, as small as they can be.

mod disruption;
mod downloads;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::fleet::short;
use crate::api::{CrashBans, GroupStandings, NodeUpdate, UpdateManagerSpec};
use crate::planner::simulation::finish_download;
use crate::planner::{
    AlertState, DrainObservation, EtcdState, JobObservation, JobState, NextStep, NodeCordon,
    NodeInput, PlanAction, PlanInput, PodBlocker, SlotLease, UpdatePlan, plan_updates,
};
use crate::upgrade_plan::{DuePlan, PlanRun};
use crate::{CrashHold, NodeRequest, node_status};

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
    server: bool,
    cordon: NodeCordon,
    locked: bool,
    look: Option<DrainObservation>,
    job: Option<JobObservation>,
    plan: Option<DuePlan>,
    request: Option<NodeRequest>,
    /// Minutes.
    quiet: Option<i64>,
}

/// A node whose agent says this.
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
        server: false,
        cordon: NodeCordon::No,
        locked: false,
        look: None,
        job: None,
        plan: None,
        request: None,
        quiet: Some(0),
    }
}

/// Packages of which these are available.
fn lacks(packages: &[&str]) -> Value {
    let available = packages
        .iter()
        .map(|p| json!({ "name": package(p), "since": "2026-11-01T00:00:00Z" }));
    json!({ "packages": { "checkedAt": "2026-11-21T11:00:00Z", "available": available.collect::<Vec<_>>() } })
}

fn package(name: &str) -> String {
    format!("{name}-1-1.noarch")
}

impl Host {
    /// It is in this phase, with these packages.
    fn under_way(mut self, phase: &str, packages: &[&str], more: &Value) -> Self {
        let mut transaction = json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "startedAt": "2026-11-21T11:00:00Z", "phase": phase, "since": "2026-11-21T11:00:00Z",
            "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab", "packages": packages.iter().map(|p| package(p)).collect::<Vec<_>>(),
        });
        transaction
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        self.update.spec.transaction = serde_json::from_value(transaction).unwrap();
        Self {
            locked: true,
            ..self
        }
    }

    /// Its agent says so of the phase.
    fn says(mut self, outcome: &str, more: &Value) -> Self {
        let phase = self.update.spec.transaction.as_ref().unwrap().phase;
        let mut progress = json!({ "transaction": "0123456789abcdef", "phase": phase, "outcome": outcome, "at": "2001-01-01T00:00:00Z" });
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
    decided_during(&AlertState::Quiet, None, spec, hosts)
}

/// `holds`: None = the spec bans as the reference has it.
fn decided_during(
    alerts: &AlertState,
    holds: Option<&mut Vec<CrashHold>>,
    spec: &Value,
    hosts: &[Host],
) -> String {
    let mut spec: UpdateManagerSpec = serde_json::from_value(spec.clone()).unwrap();
    // as the reference has it, but where holds are what is tried
    if holds.is_none() {
        spec.crash_bans = CrashBans::REFERENCE;
    }
    let before = holds.as_deref().cloned().unwrap_or_default();
    let hosts = with_finished_downloads(&spec, &before, hosts);
    with_plan(alerts, &before, &spec, &hosts, |plan| {
        describe_plan(plan, holds)
    })
}

/// Returns copies of `hosts` in which each idle host has downloaded its due packages.
fn with_finished_downloads(
    spec: &UpdateManagerSpec,
    holds: &[CrashHold],
    hosts: &[Host],
) -> Vec<Host> {
    let mut spec = spec.clone();
    spec.download.max_concurrent = u32::MAX;
    // The downloads happened before any update started.
    let mut idle = hosts.to_vec();
    for host in &mut idle {
        host.update.spec.transaction = None;
    }
    let steps: Vec<_> = with_plan(&AlertState::Quiet, holds, &spec, &idle, |plan| {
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

/// Runs the planner once, and passes the result to `read`.
fn with_plan<T>(
    alerts: &AlertState,
    holds: &[CrashHold],
    spec: &UpdateManagerSpec,
    hosts: &[Host],
    read: impl FnOnce(UpdatePlan<'_>) -> T,
) -> T {
    let nodes = hosts.iter().map(|h| NodeInput {
        node: node_status::StatusInput {
            name: h.name,
            labels: &h.labels,
            update: Some(&h.update),
        },
        uid: "u",
        ready: h.ready,
        server: h.server,
        cordon: h.cordon,
        run_requested: h.run_requested,
        look: h.look.as_ref(),
        job: h.job.as_ref(),
        request: h.request.as_ref(),
        plan: h.plan.as_ref(),
        quiet_since: h
            .quiet
            .map(|minutes| now() - SignedDuration::from_mins(minutes)),
    });
    let nodes: Vec<_> = nodes.collect();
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
    let etcd = EtcdState::Elsewhere;
    let standings = GroupStandings::default();
    let decision = plan_updates(
        &PlanInput {
            spec: Some(spec),
            holds,
            standings: &standings,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &locks,
            etcd: &etcd,
            operation: None,
            alerts,
        },
        now(),
    );
    read(decision)
}

/// Returns a decision as text, and stores its new crash holds in `holds`.
fn describe_plan(decision: UpdatePlan<'_>, holds: Option<&mut Vec<CrashHold>>) -> String {
    let next = |next: &NextStep| match next {
        NextStep::Act(action) => short(action),
        NextStep::Wait(wait) => wait.reason.to_string(),
        NextStep::UpToDate => "rests".into(),
    };
    let avoided = |name: &&str| {
        if decision.awaiting_drain.contains(*name) {
            ", avoided by pods"
        } else {
            ""
        }
    };
    let mut said: Vec<_> = decision
        .nodes
        .iter()
        .map(|(name, n)| format!("{name} {}{}", next(n), avoided(name)))
        .collect();
    if let Some(learnt) = decision.attribution {
        let bans: Vec<_> = learnt.bans.iter().map(ToString::to_string).collect();
        said.push(format!("learns: bans {bans:?}"));
        if let Some(holds) = holds {
            let held = learnt
                .holds
                .iter()
                .map(|h| format!("{} {}", h.node, h.packages.len()));
            said.push(format!("holds {:?}", held.collect::<Vec<_>>()));
            *holds = learnt.holds;
        }
    }
    said.join("; ")
}

#[test]
fn an_alert_that_fires_during_the_download_leaves_the_node_untouched() {
    let spec = json!({ "blockingAlerts": { "prometheusUrl": "http://prometheus:9090" } });
    let firing = AlertState::Firing(vec!["Smoke".into()]);
    let said = |phase: &str, touched: bool| {
        let h1 = host("h1", &lacks(&["a"]))
            .under_way(phase, &["a"], &json!({ "hostModified": touched }))
            .says("Done", &json!({}));
        decided_during(&firing, None, &spec, &[h1])
    };
    let all = [said("Downloading", false), said("Installing", true)];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(AlertsFiring)
    h1 goes to Verifying None
    ");
}

#[test]
fn suspend_aborts_only_with_abort_on_suspend_and_only_before_the_host_is_modified() {
    let decide = |suspend: bool, abort: bool, phase: &str| {
        let h1 = host("h1", &lacks(&["a"]))
            .under_way(
                phase,
                &["a"],
                &json!({ "hostModified": phase == "Installing" }),
            )
            .says("Done", &json!({}));
        let spec = json!({ "suspend": suspend, "abortOnSuspend": abort });
        decided(&spec, &[h1])
    };
    let unaffected = decide(false, false, "Downloading");
    assert_eq!(decide(true, false, "Downloading"), unaffected);
    assert_eq!(decide(false, true, "Downloading"), unaffected);
    assert_eq!(
        decide(true, true, "Downloading"),
        "h1 goes to Finalizing Some(ClusterSuspended)"
    );
    assert_eq!(
        decide(true, true, "Installing"),
        decide(false, false, "Installing")
    );
}

#[test]
fn one_node_vetoes_nothing() {
    let spec = json!({ "maxUnavailable": 3 });
    let mut holds = Vec::new();
    let mut said =
        |hosts: &[Host]| decided_during(&AlertState::Quiet, Some(&mut holds), &spec, hosts);
    let crashed = |name| {
        host(name, &lacks(&["a", "b"]))
            .under_way("Installing", &["a", "b"], &json!({ "hostModified": true }))
            .says("Crashed", &json!({ "part": "packages" }))
    };
    let idle = |name| host(name, &lacks(&["a", "b"]));
    let all = [
        said(&[crashed("h1"), idle("h2")]),
        said(&[crashed("h1"), idle("h2")]),
        said(&[idle("h1"), idle("h2")]),
        // at the same moment: a power cut
        said(&[idle("h1"), crashed("h2"), idle("h3")]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 Updating; h2 Queued; learns: bans []; holds ["h1 2"]
    h1 goes to Verifying Some(Crashed); h2 starts in 1: ["a-1-1.noarch", "b-1-1.noarch"]
    h1 HeldAfterCrash; h2 starts in 0: ["a-1-1.noarch", "b-1-1.noarch"]
    h1 HeldAfterCrash; h2 Updating; h3 Queued; learns: bans []; holds ["h1 2", "h2 2"]
    "#);
    for hold in &mut holds {
        hold.at.0 -= SignedDuration::from_hours(1);
    }
    let mut said =
        |hosts: &[Host]| decided_during(&AlertState::Quiet, Some(&mut holds), &spec, hosts);
    insta::assert_snapshot!(said(&[idle("h1"), idle("h2"), crashed("h3")]), @r#"h1 HeldAfterCrash; h2 HeldAfterCrash; h3 Updating; learns: bans ["a-1-1.noarch", "b-1-1.noarch"]; holds []"#);
}

#[test]
fn silence_bans_only_what_was_begun_on_a_node_that_is_there() {
    let said = |begun: bool, ready: bool, quiet: Option<i64>| {
        let more = if begun {
            json!({ "part": "packages" })
        } else {
            json!({})
        };
        let h1 = host("h1", &lacks(&["a"]))
            .under_way("Installing", &["a"], &json!({ "hostModified": true }))
            .says("Running", &more);
        decided(&json!({}), &[Host { ready, quiet, ..h1 }])
    };
    let all = [
        said(true, true, Some(30)),
        // whatever the host's clock says; and however long the API was away
        said(true, true, Some(29)),
        said(true, true, None),
        said(false, true, Some(30)),
        said(true, false, Some(30)),
        said(false, false, Some(30)),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 Updating; learns: bans ["a-1-1.noarch"]
    h1 Updating
    h1 Updating
    h1 goes to Broken Some(Hung)
    h1 goes to Broken Some(NodeNotReady)
    h1 goes to Broken Some(NodeNotReady)
    "#);
    // it is back, and says itself what came of it
    let failure = json!({ "hostModified": true, "failure": { "reason": "NodeNotReady", "message": "lost", "at": "2026-11-21T11:30:00Z" } });
    let back = |ready| Host {
        ready,
        ..host("h1", &lacks(&["a"]))
            .under_way("Broken", &["a"], &failure)
            .says("Done", &json!({}))
    };
    insta::assert_snapshot!([true, false].map(|ready| decided(&json!({}), &[back(ready)])).join("\n"), @r"
    h1 goes to Installing None
    h1 Broken
    ");
}

#[test]
fn a_reboot_that_was_no_cure_is_not_tried_at_once() {
    let run = |packages: u32, rebooted: bool| json!({ "transaction": "0123456789abcdef", "startedAt": "2026-11-21T11:00:00Z", "finishedAt": "2026-11-21T11:20:00Z", "packages": packages, "patches": 0, "rebooted": rebooted });
    let said = |history: &[Value], more: &[&str]| {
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
        said(&[], &[]),
        said(&[run(3, true)], &[]),
        said(&[run(3, true)], &["a"]),
        said(&[run(3, false), run(0, true)], &[]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 starts in 0: []
    h1 RebootStillRequired
    h1 starts in 0: ["a-1-1.noarch"]
    h1 starts in 0: []
    "#);
}

#[test]
fn a_lost_lease_is_taken_again_only_where_there_is_room() {
    let untouched = |name| {
        host(name, &lacks(&["a"]))
            .under_way("Downloading", &["a"], &json!({}))
            .says("Done", &json!({ "drainFirst": true }))
    };
    let touched = |name| {
        let installed = json!({ "hostModified": true, "drainFirst": true });
        host(name, &json!({ "reboot": { "needed": "yes" } }))
            .under_way("Installing", &["a"], &installed)
            .says("Done", &json!({}))
    };
    let lost = |h: Host| Host { locked: false, ..h };
    let server = |h: Host| Host { server: true, ..h };
    let said = |spec: Value, hosts: [Host; 2]| decided(&spec, &hosts);
    let all = [
        said(json!({}), [lost(untouched("h1")), host("h2", &lacks(&[]))]),
        said(json!({}), [lost(untouched("h1")), untouched("h2")]),
        said(json!({}), [lost(touched("h1")), untouched("h2")]),
        said(
            json!({ "maxUnavailable": 2 }),
            [lost(untouched("h1")), untouched("h2")],
        ),
        said(
            json!({ "maxUnavailable": 2 }),
            [server(lost(untouched("h1"))), server(untouched("h2"))],
        ),
        said(
            json!({ "maxUnavailable": 2 }),
            [lost(untouched("h1")), lost(untouched("h2"))],
        ),
        said(json!({}), [lost(untouched("h1")), lost(untouched("h2"))]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 ReacquireSlot { slot: 0 }; h2 rests
    h1 goes to Finalizing Some(TooManyUnavailable); h2 goes to Draining None
    h1 TooManyUnavailable; h2 goes to Draining None
    h1 ReacquireSlot { slot: 1 }; h2 goes to Draining None
    h1 goes to Finalizing Some(TooManyUnavailable); h2 goes to Draining None
    h1 ReacquireSlot { slot: 0 }; h2 ReacquireSlot { slot: 1 }
    h1 ReacquireSlot { slot: 0 }; h2 goes to Finalizing Some(TooManyUnavailable)
    ");
}

#[test]
fn of_servers_one_at_a_time_is_down() {
    let server = |h: Host| Host { server: true, ..h };
    let spec = json!({ "maxUnavailable": 3 });
    let loads = |name| {
        server(
            host(name, &lacks(&["a"]))
                .under_way("Downloading", &["a"], &json!({}))
                .says("Done", &json!({})),
        )
    };
    let installs = |name| {
        server(
            host(name, &lacks(&["a"]))
                .under_way("Installing", &["a"], &json!({ "hostModified": true }))
                .says("Done", &json!({})),
        )
    };
    let away = Host {
        ready: false,
        ..server(host("s3", &lacks(&[])))
    };
    let idle = || server(host("s1", &lacks(&["a"])));
    let all = [
        decided(&spec, &[loads("s1"), loads("s2")]),
        decided(&spec, &[loads("s1"), installs("s2")]),
        decided(&spec, &[idle(), server(host("s2", &lacks(&[])))]),
        // also where the cluster keeps its data elsewhere
        decided(&spec, &[idle(), away]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    s1 goes to Installing None; s2 TooManyUnavailable
    s1 TooManyUnavailable; s2 goes to Verifying None
    s1 starts in 0: ["a-1-1.noarch"]; s2 rests
    s1 TooManyUnavailable; s3 rests
    "#);
}

#[test]
fn a_cordon_of_an_update_that_is_gone_is_taken_back() {
    let cordoned = |cordon| Host {
        cordon,
        ..host("h1", &lacks(&["a"]))
    };
    let said = [NodeCordon::Ours, NodeCordon::Theirs]
        .map(|cordon| decided(&json!({}), &[cordoned(cordon)]));
    insta::assert_snapshot!(said.join("\n"), @r#"
    h1 Uncordon
    h1 starts in 0: ["a-1-1.noarch"]
    "#);
}

#[test]
fn of_live_patches_the_highest_that_is_due_is_installed() {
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
    let said = |spec| decided(&spec, &[h1()]);
    let all = [
        json!({}),
        json!({ "stageDelays": { "fast": 5 } }),
        json!({ "bannedPatches": ["1-11-r1", "1-10-r1"] }),
    ]
    .map(said);
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 starts in 0: ["1-11-r1"]
    h1 starts in 0: ["1-10-r1"]
    h1 starts in 0: ["1-9-r1"]
    "#);
}

#[test]
fn security_fixes_wait_a_day_and_all_else_for_weeks() {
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
        ];
        let listing = json!({ "checkedAt": "2026-11-21T11:00:00Z", "available": available });
        let mut slow = host("h1", &json!({ "packages": listing }));
        slow.update.spec.stage = crate::UpdateStage::Slow;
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
    h1 starts in 0: ["plain-1-1.noarch", "fixed-1-1.noarch", "fresh-1-1.noarch"]
    h1 WaitingForStageDelay
    "#);
}

#[test]
fn hosts_that_install_by_themselves_are_only_rebooted() {
    let spec = json!({ "host": { "installer": "host" } });
    let needs = |needed: &str| {
        let mut status = lacks(&["a"]);
        status["reboot"] = json!({ "needed": needed });
        host("h1", &status)
    };
    let begun = needs("no").under_way("Downloading", &["a"], &json!({}));
    let all = [
        decided(&spec, &[needs("no")]),
        decided(&spec, &[needs("yes")]),
        decided(&spec, &[begun]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 rests
    h1 starts in 0: []
    h1 goes to Finalizing Some(SpecChanged)
    ");
}

#[test]
fn refused_live_patches_are_left_out() {
    let said = |left_out: &[&str], refused: bool| {
        let left_out: Vec<_> = left_out.iter().map(|name| package(name)).collect();
        let h1 = host("h1", &json!({})).under_way(
            "Installing",
            &["a"],
            &json!({ "patches": ["1-2-r3"], "hostModified": true }),
        );
        decided(
            &json!({}),
            &[h1.says(
                "Done",
                &json!({ "skippedPackages": left_out, "patchesSkipped": refused }),
            )],
        )
    };
    insta::assert_snapshot!([said(&["a"], true), said(&["a"], false), said(&[], true)].join("\n"), @r"
    h1 goes to Verifying Some(UpdatesSkipped)
    h1 goes to Verifying None
    h1 goes to Verifying None
    ");
}

#[test]
fn what_is_left_out_each_time_does_not_delay_a_reboot() {
    let left_out = |status: &Value| {
        let mut h1 = host("h1", status);
        let failure = json!({ "reason": "UpdatesSkipped", "message": "it needs z", "at": "2026-11-21T04:00:00Z" });
        h1.update.spec.retry = serde_json::from_value(
            json!({ "failure": failure, "notBefore": "2026-11-21T08:00:00Z", "failureCount": 1 }),
        )
        .unwrap();
        h1
    };
    let mut reboots = lacks(&["a"]);
    reboots["reboot"] = json!({ "needed": "yes" });
    let said = [
        decided(&json!({}), &[left_out(&lacks(&["a"]))]),
        decided(&json!({}), &[left_out(&reboots)]),
    ];
    insta::assert_snapshot!(said.join("\n"), @r#"
    h1 starts in 0: ["a-1-1.noarch"]
    h1 starts in 0: []
    "#);
}

#[test]
fn a_failed_node_blocks_later_stages_only_while_an_update_is_due_on_it() {
    let decide = |banned: &[String]| {
        let mut slow = host("h1", &lacks(&["a", "y"]));
        slow.update.spec.stage = crate::UpdateStage::Slow;
        let mut crashed = host("h2", &lacks(&["y"]));
        let failure = json!({ "reason": "Crashed", "message": "m", "at": "2026-11-21T04:00:00Z" });
        crashed.update.spec.retry = serde_json::from_value(
            json!({ "failure": failure, "notBefore": "2026-11-21T16:00:00Z", "failureCount": 1 }),
        )
        .unwrap();
        let spec = json!({ "stageDelays": { "slow": 1 }, "bannedPackages": banned });
        decided(&spec, &[slow, crashed])
    };
    assert_eq!(decide(&[]), "h1 StageFailed; h2 RetryLater");
    assert_eq!(
        decide(&[package("y")]),
        r#"h1 starts in 0: ["a-1-1.noarch"]; h2 Banned"#
    );
}

/// A node that has been drained for so many minutes, and was looked at so many minutes ago.
fn drained(minutes: i64, late: bool, pods: &[&str], looked: i64) -> Host {
    let ago = |minutes| now() - SignedDuration::from_mins(minutes);
    let deadline = now() + SignedDuration::from_mins(if late { -1 } else { 10 });
    let more = json!({ "since": ago(minutes), "deadline": deadline, "drainFirst": true });
    let blockers = pods.iter().map(|pod| PodBlocker::Budget((*pod).to_owned()));
    Host {
        cordon: NodeCordon::Ours,
        look: Some(DrainObservation {
            at: ago(looked),
            blockers: blockers.collect(),
            left: pods.len(),
        }),
        ..host("h1", &lacks(&["linux-image"])).under_way("Draining", &["linux-image"], &more)
    }
}

#[test]
fn delays_before_and_after_the_pods_leave() {
    let delays = json!({ "drain": { "drainDelay": "2m", "rebootDelay": "3m" } });
    let said =
        |minutes, late, pods, looked| decided(&delays, &[drained(minutes, late, pods, looked)]);
    let all = [
        said(1, false, &["n/web"], 1),
        said(2, false, &["n/web"], 1),
        said(5, false, &[], 2),
        said(5, false, &[], 3),
        // the deadline is the pods', not the delay's
        said(33, true, &[], 2),
        said(33, true, &[], 3),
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
fn jobs_before_the_drain_and_at_the_end() {
    let spec = json!({ "preDrainJob": "pause", "postUpdateJob": "go-on" });
    let said = |phase, late, job: Option<(i64, JobState)>| {
        let ago = |minutes| now() - SignedDuration::from_mins(minutes);
        let deadline = now() + SignedDuration::from_mins(if late { -1 } else { 1 });
        let more = json!({ "since": ago(2), "deadline": deadline, "drainFirst": true });
        let host = host("h1", &lacks(&["linux-image"]));
        let host = host.under_way(phase, &["linux-image"], &more);
        let job = job.map(|(minutes, state)| JobObservation {
            at: ago(minutes),
            state,
        });
        let host = Host { job, ..host }.says("Done", &json!({}));
        decided(&spec, &[host])
    };
    let failed = || JobState::Failed("the Job x failed".into());
    let all = [
        said("PreparingDrain", false, None),
        // of the phase before
        said("PreparingDrain", false, Some((3, JobState::Done))),
        said("PreparingDrain", false, Some((1, JobState::Running))),
        said("PreparingDrain", false, Some((1, JobState::Done))),
        said("PreparingDrain", false, Some((1, failed()))),
        said("PreparingDrain", true, Some((1, JobState::Running))),
        said("Finalizing", false, Some((3, JobState::Done))),
        said("Finalizing", false, Some((1, JobState::Done))),
        // the node is not kept for its sake
        said("Finalizing", false, Some((1, failed()))),
        said("Finalizing", true, Some((1, JobState::Running))),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 RunJob(CronJobName("pause"))
    h1 RunJob(CronJobName("pause"))
    h1 RunJob(CronJobName("pause"))
    h1 goes to Draining None
    h1 goes to Finalizing Some(PreDrainFailed)
    h1 goes to Finalizing Some(PreDrainFailed)
    h1 RunJob(CronJobName("go-on"))
    h1 ends None
    h1 ends None
    h1 ends None
    "#);
}

/// A Plan that is due, on one node at once.
fn due_plan(name: &str) -> DuePlan {
    let run = json!({ "namespace": "n", "name": name, "version": "v1", "hash": "h" });
    DuePlan {
        run: serde_json::from_value::<PlanRun>(run).unwrap(),
        concurrency: 1,
    }
}

#[test]
fn a_plan_comes_after_updates_and_agents_after_servers() {
    let node = |name, packages: &[&str], server| Host {
        server,
        plan: Some(due_plan("k3s")),
        ..host(name, &lacks(packages))
    };
    let said = |spec: Value, hosts: &[Host]| decided(&spec, hosts);
    let many = || json!({ "maxUnavailable": 4 });
    let busy = |phase| {
        let run = json!({ "plan": due_plan("k3s").run });
        let host = host("h2", &lacks(&[])).under_way(phase, &[], &run);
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
        said(many(), &[node("h1", &[], false), node("h2", &[], true)]),
        said(many(), &[node("h1", &["a"], false), node("h2", &[], true)]),
        // one at once is what the Plan says
        said(many(), &[node("h1", &[], false), node("h2", &[], false)]),
        said(many(), &[node("h1", &[], false), busy("Installing")]),
        // updates that failed are not in its way; nor does it begin where nothing does
        said(many(), &[failed]),
        said(json!({ "suspend": true }), &[node("h1", &[], false)]),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 Queued; h2 starts in 0: upgrade Plan k3s at v1
    h1 starts in 0: ["a-1-1.noarch"]; h2 starts in 1: upgrade Plan k3s at v1
    h1 starts in 0: upgrade Plan k3s at v1; h2 Queued
    h1 Queued; h2 RunPlanJob
    h1 starts in 0: upgrade Plan k3s at v1
    h1 ClusterSuspended
    "#);
}

#[test]
fn a_plan_goes_its_way_by_its_jobs() {
    let said = |phase: &str, run: Value, state: Option<JobState>, cordon| {
        let mut plan = json!({ "namespace": "n", "name": "p", "version": "v1", "hash": "h" });
        plan.as_object_mut()
            .unwrap()
            .extend(run.as_object().unwrap().clone());
        let touched = phase == "Installing";
        let more = json!({ "plan": plan, "hostModified": touched });
        let host = host("h1", &lacks(&[])).under_way(phase, &[], &more);
        let look = DrainObservation {
            at: now(),
            blockers: vec![],
            left: 0,
        };
        let host = Host {
            job: state.map(|state| JobObservation { at: now(), state }),
            look: Some(look),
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
        said("Checking", json!({}), None, no),
        said("Checking", prepares.clone(), None, no),
        said("Downloading", prepares.clone(), None, no),
        said("Downloading", prepares.clone(), failed(), no),
        said("Downloading", prepares, Some(JobState::Done), no),
        // neither cordoned nor drained, unless it asks for it
        said("Draining", json!({}), None, no),
        said("Draining", cordons.clone(), None, no),
        said("Draining", cordons, None, ours),
        said("Draining", drains.clone(), None, no),
        said("Draining", drains, None, ours),
        said("Installing", json!({}), Some(JobState::Running), ours),
        said("Installing", json!({}), failed(), ours),
        said("Installing", json!({}), Some(JobState::Done), ours),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Draining None
    h1 goes to Downloading None
    h1 RunPlanJob
    h1 goes to Finalizing Some(PlanFailed)
    h1 goes to Draining None
    h1 goes to Installing None
    h1 Cordon
    h1 goes to Installing None
    h1 Cordon
    h1 goes to Installing None
    h1 RunPlanJob
    h1 goes to Verifying Some(PlanFailed)
    h1 goes to Verifying None
    ");
}

#[test]
fn a_request_goes_before_updates_and_its_pods_leave_only_for_a_reboot() {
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
        let asked = Host {
            request: request(more),
            ..host("h2", &lacks(&[]))
        };
        decided(&closed, &[host("h1", &lacks(&["a"])), asked])
    };
    let (command, reboot) = (json!({ "command": "clean" }), json!({ "reboot": true }));
    let both = json!({ "command": "clean", "reboot": true });
    let on_way = |phase: &str, more: &Value, outcome: &str| {
        let request = json!({ "request": request(more), "drainFirst": more["reboot"] == true });
        let host = host("h1", &lacks(&[])).under_way(phase, &[], &request);
        let look = DrainObservation {
            at: now(),
            blockers: vec![],
            left: 0,
        };
        let host = Host {
            look: Some(look),
            cordon: if phase == "Checking" {
                NodeCordon::No
            } else {
                NodeCordon::Ours
            },
            ..host
        };
        decided(&json!({}), &[host.says(outcome, &json!({}))])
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
            if let Some(status) = host.update.status.as_mut().filter(|_| name == node) {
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
        // once on each, and on no other after a failure
        after("h1", Value::Null),
        after("h1", failure),
        on_way("Checking", &command, "Running"),
        on_way("Draining", &command, "Running"),
        on_way("Draining", &reboot, "Running"),
        on_way("Installing", &command, "Running"),
        on_way("Installing", &command, "Failed"),
        on_way("Installing", &command, "Done"),
        on_way("Installing", &both, "Done"),
    ];
    insta::assert_snapshot!(all.join("\n"), @"
    h1 WindowClosed; h2 starts in 0: command clean
    h1 WindowClosed; h2 starts in 0: requested reboot
    h1 WindowClosed; h2 rests
    h1 rests; h2 starts in 0: command clean
    h1 rests; h2 rests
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
fn pods_that_do_not_leave_are_left_behind_only_where_that_is_wanted() {
    let said = |drain: Value, late| {
        let spec = json!({ "drain": drain });
        decided(&spec, &[drained(30, late, &["n/web is kept"], 0)])
    };
    let all = [
        said(json!({}), true),
        said(json!({ "forceReboot": true }), false),
        said(json!({ "forceReboot": true }), true),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(PodDisruptionBudget)
    h1 Evict
    h1 goes to Installing None
    ");
}

#[test]
fn pods_avoid_nodes_that_wait_for_their_drain() {
    let taints = json!({ "drain": { "preferNoScheduleTaint": true } });
    let nodes = || {
        let reboot = json!({ "reboot": { "needed": "yes" } });
        [
            host("h1", &lacks(&["linux-image"])),
            host("h2", &lacks(&["linux-image"])),
            host("h3", &lacks(&["bash"])),
            host("h4", &reboot),
            host("h5", &lacks(&[])),
        ]
    };
    let closed = json!({
        "drain": { "preferNoScheduleTaint": true },
        "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }],
    });
    let all = [taints, closed, json!({})].map(|spec| decided(&spec, &nodes()));
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 starts in 0: ["linux-image-1-1.noarch"]; h2 Queued, avoided by pods; h3 Queued; h4 Queued, avoided by pods; h5 rests
    h1 WindowClosed; h2 WindowClosed; h3 WindowClosed; h4 WindowClosed; h5 rests
    h1 starts in 0: ["linux-image-1-1.noarch"]; h2 Queued; h3 Queued; h4 Queued; h5 rests
    "#);
}

#[test]
fn an_image_based_host_is_updated_only_with_the_opt_in() {
    let mut status = lacks(&["image"]);
    status["canRollBack"] = json!(true);
    let opt_in = json!({ "experimental": { "imageBasedUpdates": true } });
    let all = [json!({}), opt_in].map(|spec| decided(&spec, &[host("h1", &status)]));
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 ImageBasedUpdatesDisabled
    h1 starts in 0: ["image-1-1.noarch"]
    "#);
}

/// A host that was not well in time after it was rebooted into another image.
fn unwell(name: &'static str, can: bool, rolled_back: bool, outcome: &str) -> Host {
    let ago = |minutes| now() - SignedDuration::from_mins(minutes);
    let more = json!({
        "since": ago(21), "deadline": ago(1), "hostModified": true, "rebooted": true, "rolledBack": rolled_back,
        "bootId": "00000000-0000-0000-0000-000000000001",
        "failure": rolled_back.then(|| json!({ "reason": "HealthCheckFailed", "message": "", "at": ago(30) })),
    });
    let mut status = lacks(&[]);
    status["canRollBack"] = json!(can);
    host(name, &status)
        .under_way("Verifying", &["image"], &more)
        .says(
            outcome,
            &json!({ "message": "not running as before: ssh.service" }),
        )
}

#[test]
fn an_image_with_which_one_node_is_unwell_is_banned_by_a_second_one_only() {
    let mut holds = Vec::new();
    let mut said =
        |hosts: &[Host]| decided_during(&AlertState::Quiet, Some(&mut holds), &json!({}), hosts);
    let h1 = [unwell("h1", true, false, "Running")];
    insta::assert_snapshot!([said(&h1), said(&h1)].join("\n"), @r#"
    h1 Updating; learns: bans []; holds ["h1 1"]
    h1 goes to Rebooting Some(HealthCheckFailed)
    "#);
    for hold in &mut holds {
        hold.at.0 -= SignedDuration::from_hours(1);
    }
    let both = [
        host("h1", &lacks(&["image"])),
        unwell("h2", true, false, "Running"),
    ];
    let said = decided_during(&AlertState::Quiet, Some(&mut holds), &json!({}), &both);
    insta::assert_snapshot!(said, @r#"h1 HeldAfterCrash; h2 Updating; learns: bans ["image-1-1.noarch"]; holds []"#);
}

#[test]
fn a_host_that_can_goes_back_once_and_what_it_had_is_banned() {
    let said = |can: bool, banned: bool, rolled_back: bool, outcome: &str| {
        let h1 = unwell("h1", can, rolled_back, outcome);
        let bans = if banned {
            vec![package("image")]
        } else {
            vec![]
        };
        decided(&json!({ "bannedPackages": bans }), &[h1])
    };
    let all = [
        said(false, false, false, "Running"),
        said(true, false, false, "Running"),
        said(true, true, false, "Running"),
        said(true, true, true, "Running"),
        said(true, true, true, "Done"),
    ];
    insta::assert_snapshot!(all.join("\n"), @r#"
    h1 goes to Broken Some(HealthCheckFailed)
    h1 Updating; learns: bans ["image-1-1.noarch"]
    h1 goes to Rebooting Some(HealthCheckFailed)
    h1 goes to Broken Some(HealthCheckFailed)
    h1 goes to Finalizing Some(HealthCheckFailed)
    "#);
}

#[test]
fn a_host_that_lacks_all_of_it_after_its_reboot_was_not_updated() {
    let said = |lacks_them: &[&str], rebooted: bool| {
        let h1 = host("h1", &lacks(lacks_them))
            .under_way(
                "Finalizing",
                &["a", "b"],
                &json!({ "hostModified": true, "rebooted": rebooted }),
            )
            .says("Done", &json!({}));
        decided(&json!({}), &[h1])
    };
    let all = [
        said(&["a", "b"], true),
        said(&["b"], true),
        said(&["a", "b"], false),
    ];
    insta::assert_snapshot!(all.join("\n"), @r"
    h1 goes to Finalizing Some(HealthCheckFailed)
    h1 ends None
    h1 ends None
    ");
}
