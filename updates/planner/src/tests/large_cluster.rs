//! Tests of the queue in a cluster with five servers and many agent nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use updates_api::api::{
    Change, NodeUpdate, Period, PeriodResult, RolloutStatuses, UpdateManagerSpec, Version,
};
use updates_api::{NodeCordon, UpdateStage};

use super::describe_action;
use crate::node_status::{StatusInput, desired_specs};
use crate::report::simulation::{SimulatedNode, finish_download};
use crate::{
    AlertState, EtcdState, NextStep, NodeInput, OperationState, PlanAction, PlanInput,
    plan_updates, plan_with_instant_downloads,
};

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

fn package(n: usize) -> String {
    format!("package-{n}-1-1.noarch")
}

struct Cluster {
    /// The spec, or `None` if the spec is invalid.
    spec: Option<UpdateManagerSpec>,
    rollout_statuses: RolloutStatuses,
    nodes: Vec<SimulatedNode>,
}

impl Cluster {
    /// Creates `nodes` nodes with automatic stages, which each lack `packages` packages.
    fn new(nodes: usize, packages: usize, age_in_days: i64) -> Self {
        let banned = (0..100).map(|n| format!("banned-{n}-1-1.noarch"));
        let spec = json!({
            "stageDelays": { "fast": 1 },
            "maintenanceWindows": [{ "schedule": "0 12 * * *", "duration": "5h" }],
            "bannedPackages": banned.collect::<Vec<_>>(),
        });
        let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();

        let since = now() - SignedDuration::from_hours(24 * age_in_days);
        let available = (0..packages).map(|n| json!({ "name": package(n), "since": since }));
        let status = json!({
            "agentVersion": "1", "reportedAt": now(), "kernel": "6.1", "check": "",
            "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab", "reboot": { "needed": "no" },
            "packages": { "checkedAt": now(), "available": available.collect::<Vec<_>>() },
        });
        let status: Option<_> = serde_json::from_value(status).unwrap();

        let names = (0..nodes).map(|n| format!("{}{n}", if n < 5 { "s" } else { "a" }));
        let (mut names, labels) = (names.collect::<Vec<_>>(), BTreeMap::new());
        names.sort();
        let inputs = names.iter().map(|name| StatusInput {
            name,
            labels: &labels,
            update: None,
        });
        let inputs: Vec<_> = inputs.collect();

        let specs = desired_specs(Some(Ok(&spec)), None, &inputs, None);
        let nodes = specs.into_iter().map(|(name, spec)| SimulatedNode {
            name: name.into(),
            uid: name.into(),
            labels: BTreeMap::new(),
            ready: true,
            unready_since: None,
            server: name.starts_with('s'),
            cordon: NodeCordon::No,
            run_requested: None,
            update: Some(NodeUpdate {
                status: status.clone(),
                ..NodeUpdate::new(name, spec)
            }),
        });
        Self {
            nodes: nodes.collect(),
            spec: Some(spec),
            rollout_statuses: RolloutStatuses::default(),
        }
    }

    /// Creates 105 nodes, on which three packages are due.
    fn due() -> Self {
        Self::new(105, 3, 100)
    }

    fn edit(&mut self, edit: impl FnOnce(&mut UpdateManagerSpec)) {
        edit(self.spec.as_mut().unwrap());
    }

    fn node(&mut self, name: &str) -> &mut SimulatedNode {
        self.nodes.iter_mut().find(|n| n.name == name).unwrap()
    }

    fn request(&mut self, name: &str) {
        self.node(name).run_requested = Some(now());
    }

    fn move_vip_to(&mut self, name: &str) {
        let update = self.node(name).update.as_mut().unwrap();
        update.status.as_mut().unwrap().has_vip = true;
    }

    /// Moves all nodes to one stage, and marks the first three packages as proven.
    fn skip_canaries(&mut self) {
        for update in self.nodes.iter_mut().filter_map(|n| n.update.as_mut()) {
            update.spec.stage = UpdateStage::Stable;
        }
        let proven = (0..3).map(|n| Version::Package(package(n).parse().unwrap()));
        let id = "0123456789abcdef".parse().unwrap();
        self.rollout_statuses.diagnosis.evidence.push(Period {
            versions: proven.collect(),
            result: PeriodResult::Passed,
            ..Period::new("canary", &id, Change::Install, now())
        });
    }

    fn with_input<T>(
        &self,
        spec: Option<&UpdateManagerSpec>,
        read: impl FnOnce(&PlanInput<'_>) -> T,
    ) -> T {
        let nodes: Vec<_> = self.nodes.iter().map(NodeInput::from).collect();
        let input = PlanInput {
            spec,
            is_stopped: spec.is_some_and(UpdateManagerSpec::is_stopped),
            rollout_statuses: &self.rollout_statuses,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &[],
            etcd: &EtcdState::External,
            operation: &OperationState::Idle,
            alerts: &AlertState::Quiet,
            drain_pause: None,
        };

        read(&input)
    }

    /// Returns the next step of each node, and the duration of the planner pass.
    fn plan(&self, spec: Option<&UpdateManagerSpec>) -> (Vec<NextStep>, Duration) {
        self.with_input(spec, |input| {
            let start = Instant::now();
            let plan = plan_updates(input, now());
            let elapsed = start.elapsed();
            let steps = plan.nodes.into_iter().map(|(_, next)| next);
            (steps.collect(), elapsed)
        })
    }

    /// Finishes the download of every node that may download, regardless of the limit.
    fn finish_downloads(&mut self) {
        let steps: Vec<_> = self.with_input(self.spec.as_ref(), |input| {
            let plan = plan_with_instant_downloads(input, now());
            plan.nodes.into_iter().map(|(_, next)| next).collect()
        });
        for (node, next) in self.nodes.iter_mut().zip(steps) {
            if let NextStep::Act(PlanAction::SetDownload(request)) = next {
                let update = node.update.as_mut().unwrap();
                update.spec.download = request;
                finish_download(update);
            }
        }
    }

    /// Finishes all downloads. Returns the nodes that start, and the number of nodes for each wait
    /// reason.
    fn decided(&mut self) -> String {
        self.finish_downloads();

        let mut waits = BTreeMap::<String, usize>::new();
        let mut parts = Vec::new();
        for (node, next) in self.nodes.iter().zip(self.plan(self.spec.as_ref()).0) {
            match next {
                NextStep::Act(action) => {
                    let action = describe_action(&action);
                    let summary = action.split(':').next().unwrap();
                    parts.push(format!("{} {summary}", node.name));
                }
                NextStep::Wait(wait) => *waits.entry(wait.reason.to_string()).or_default() += 1,
                NextStep::Banned => *waits.entry("Banned".into()).or_default() += 1,
                NextStep::UpToDate => *waits.entry("UpToDate".into()).or_default() += 1,
            }
        }

        parts.extend(waits.iter().map(|(reason, n)| format!("{n} {reason}")));
        parts.join(", ")
    }
}

#[test]
fn reports_which_nodes_start_and_why_the_others_wait() {
    let decide = |edit: &str| {
        let mut cluster = Cluster::due();
        cluster.spec = serde_json::from_str(edit).unwrap();
        format!("{edit}: {}", cluster.decided())
    };
    let decisions = [
        r"{}",
        r#"{"maxUnavailable":"3%"}"#,
        r#"{"maintenanceWindows":[{"schedule":"0 13 * * *","duration":"1h"}]}"#,
        r#"{"maintenanceWindows":[{"schedule":"0 12 * * *","duration":"30m"}],"rollout":{"fitWindow":true}}"#,
        r#"{"maintenanceWindows":[{"schedule":"45 11 * * *","duration":"30m"}],"rollout":{"fitWindow":true}}"#,
        r#"{"suspension":{"abort":true}}"#,
        r#"{"suspend":true,"suspension":{"abort":true}}"#,
        r#"{"approval":"manual"}"#,
        r#"{"stageDelays":{"fast":101,"slow":101,"stable":99}}"#,
        r#"{"bannedPackages":["package-0-1-1.noarch","package-1-1-1.noarch","package-2-1-1.noarch"]}"#,
    ]
    .map(decide);
    insta::assert_snapshot!(decisions.join("\n"), @r#"
    {}: a103 starts in 0, 9 Queued, 95 WaitingForCanary
    {"maxUnavailable":"3%"}: a103 starts in 0, 104 WaitingForCanary
    {"maintenanceWindows":[{"schedule":"0 13 * * *","duration":"1h"}]}: 105 WindowClosed
    {"maintenanceWindows":[{"schedule":"0 12 * * *","duration":"30m"}],"rollout":{"fitWindow":true}}: a103 starts in 0, 9 Queued, 95 WaitingForCanary
    {"maintenanceWindows":[{"schedule":"45 11 * * *","duration":"30m"}],"rollout":{"fitWindow":true}}: 105 WindowClosed
    {"suspension":{"abort":true}}: a103 starts in 0, 9 Queued, 95 WaitingForCanary
    {"suspend":true,"suspension":{"abort":true}}: 105 ManuallySuspended
    {"approval":"manual"}: 105 NotApproved
    {"stageDelays":{"fast":101,"slow":101,"stable":99}}: a10 starts in 0, 49 Queued, 2 WaitingForCanary, 53 WaitingForStageDelay
    {"bannedPackages":["package-0-1-1.noarch","package-1-1-1.noarch","package-2-1-1.noarch"]}: 105 Banned
    "#);
    let mut cluster = Cluster::due();
    cluster.spec = None;
    assert_eq!(cluster.decided(), "105 InvalidSpec");
}

#[test]
fn max_unavailable_applies_after_the_canary() {
    let mut cluster = Cluster::due();
    cluster.skip_canaries();
    cluster.edit(|spec| spec.max_unavailable = updates_api::IntOrPercent::Percent(3));
    assert_eq!(
        cluster.decided(),
        "a10 starts in 0, a100 starts in 1, a101 starts in 2, 102 Queued"
    );
}

#[test]
fn a_requested_update_has_priority_and_ignores_windows() {
    let mut cluster = Cluster::due();
    cluster.edit(|spec| {
        spec.maintenance_windows =
            vec![serde_json::from_str(r#"{"schedule":"0 13 * * *","duration":"1h"}"#).unwrap()];
    });
    cluster.request("a50");
    assert_eq!(cluster.decided(), "a50 starts in 0, 104 WindowClosed");
    cluster.edit(|spec| spec.maintenance_windows.clear());
    assert_eq!(
        cluster.decided(),
        "a50 starts in 0, 10 Queued, 94 WaitingForCanary"
    );
}

#[test]
fn another_server_starts_instead_of_the_server_with_the_vip() {
    let mut cluster = Cluster::due();
    cluster.skip_canaries();
    cluster.request("s1");
    cluster.move_vip_to("s1");
    assert_eq!(cluster.decided(), "s0 starts in 0, 104 Queued");
}

/// Prints the duration of a planner pass. The test asserts nothing, because the duration depends on
/// the machine and its load. The shortest duration is the best measure of the cost. Run `cargo test
/// --release -p updates-planner --lib -- benchmark_planner_pass --ignored --nocapture`.
#[test]
#[ignore = "prints the duration of a planner pass"]
fn benchmark_planner_pass() {
    for (nodes, description, age_in_days) in [
        (500, "all are due", 100),
        (5000, "all are due", 100),
        (500, "all have 300 updates within their delay", 0),
        (5000, "all have 300 updates within their delay", 0),
    ] {
        let mut cluster = Cluster::new(nodes, 300, age_in_days);
        cluster.finish_downloads();
        let passes = (0..5).map(|_| cluster.plan(cluster.spec.as_ref()).1);
        let mut times: Vec<_> = passes.collect();
        times.sort_unstable();
        println!(
            "{nodes} nodes, {description}: shortest {:?}, median {:?}",
            times[0], times[2]
        );
    }
}

#[test]
fn a_request_overrides_a_blackout_but_not_a_timed_suspension() {
    let mut cluster = Cluster::due();
    let blackouts = serde_json::from_str(r#"[{"from":"2025-12-20","to":"2030-01-03"}]"#).unwrap();
    cluster.edit(|spec| spec.blackouts = blackouts);
    cluster.request("a50");
    assert_eq!(cluster.decided(), "a50 starts in 0, 104 WindowClosed");

    let end = serde_json::from_str(r#""2030-01-01T00:00:00Z""#).unwrap();
    cluster.edit(|spec| spec.suspension.until = end);
    let decided = cluster.decided();
    assert!(!decided.contains("starts"), "{decided}");
}

/// etcd rejects an object above 1.5 MB. The rest of that space is for the spec and for the list of nodes.
#[test]
fn the_evidence_of_a_point_release_on_5000_nodes_fits_into_etcd() {
    let mut cluster = Cluster::new(6, 500, 100);
    let release: Vec<_> = (0..500)
        .map(|n| Version::Package(package(n).parse().unwrap()))
        .collect();
    let period = |node: usize, change, versions: &[Version], result| Period {
        versions: versions.iter().cloned().collect(),
        result,
        ..Period::new(
            &format!("a{node}"),
            &format!("{node:016x}").parse().unwrap(),
            change,
            now(),
        )
    };
    let failure = json!({ "reason": "HealthCheckFailed", "check": "network/dns", "message": "x".repeat(1024), "at": now() });

    // Every fiftieth node fails with the whole release, and each other node passes with a part.
    let evidence = &mut cluster.rollout_statuses.diagnosis.evidence;
    for node in 0..5000 {
        if node % 50 == 49 {
            evidence.push(Period {
                failure: serde_json::from_value(failure.clone()).unwrap(),
                ..period(node, Change::Install, &release, PeriodResult::NetworkFailed)
            });
            evidence.push(period(
                node,
                Change::Rollback,
                &release,
                PeriodResult::Passed,
            ));
        } else {
            evidence.push(period(
                node,
                Change::Install,
                &release[node % 490..][..10],
                PeriodResult::Passed,
            ));
        }
    }
    let all = evidence.clone();
    assert!(json!(all).to_string().len() > 3_000_000);

    let stored = cluster.with_input(cluster.spec.as_ref(), |input| {
        plan_updates(input, now()).rollout_statuses.diagnosis
    });
    assert_eq!(stored.suspects[0].versions.len(), 500);
    assert!(json!(stored).to_string().len() < 500_000);

    let spec = &mut cluster.node("a5").update.as_mut().unwrap().spec;
    spec.add_evidence(
        all.into_iter()
            .filter(|period| period.versions.len() == 500),
    );
    assert!(json!(spec).to_string().len() < 100_000);
}
