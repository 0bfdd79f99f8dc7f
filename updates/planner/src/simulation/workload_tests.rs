//! Runs the planner and the health comparison through whole rollouts, while users change their
//! workloads, queries fail and the controller restarts.

mod apps;

use std::collections::BTreeSet;

use serde_json::json;
use updates_api::api::Probe;
use updates_health::compare::{Comparison, NodeState, ProbeResult, Scope, Snapshot};

use self::apps::{App, Behavior, Kind};
use super::*;
use crate::tests::Dice;

const TICK: SignedDuration = SignedDuration::from_secs(10);
/// Users never change the first two applications: a database without a PDB, and a `DaemonSet`.
const FIXED_APPS: usize = 2;

/// The effect of a bad update on a node.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Probe(Probe),
    Taint,
    LostGpu,
    /// The pods of the application with this index fail their readiness probe.
    App(usize),
}

struct Rollout<'a> {
    cluster: Simulation<'a>,
    dice: Dice,
    apps: Vec<App>,
    /// The effect of the update, until an administrator repairs the node.
    fault: Option<Fault>,
    installed_at: BTreeMap<usize, i64>,
    comparisons: BTreeMap<(usize, Phase), (Timestamp, Comparison)>,
    failures: BTreeSet<String>,
}

impl<'a> Rollout<'a> {
    fn new(spec: &'a UpdateManagerSpec, mut dice: Dice, fault: Option<Fault>) -> Self {
        let package = dice.pick(&["kernel-6-1.noarch", "bash-5-1.noarch"]);
        let since = "2026-11-01T00:00:00Z";
        let status = json!({ "packages": { "checkedAt": since, "available": [{ "name": package, "since": since }] } });
        let count = dice.pick(&[1, 3, 3, 4]).unwrap();
        let nodes = (0..count).map(|n| tests::node(&format!("h{n}"), n == 0, &status));
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();

        let mut apps = vec![
            App::new("db", Kind::StatefulSet, Behavior::Healthy, count),
            App::new("logs", Kind::DaemonSet, Behavior::Healthy, count),
        ];
        apps.extend((0..4).map(|n| random_app(n, count, &mut dice)));
        let all: Vec<_> = (0..count).collect();
        for app in &mut apps {
            while app.pods.len() < app.replicas {
                app.reconcile(&all, now.as_second() - 3600, &mut dice);
            }
        }

        let cluster = Simulation {
            spec,
            holds: Vec::new(),
            standings: RolloutStatuses::default(),
            nodes: nodes.collect(),
            locks: Vec::new(),
            drain_observations: BTreeMap::new(),
            jobs: BTreeMap::new(),
            default_duration: TICK,
            now,
            planned: Vec::new(),
        };
        Self {
            cluster,
            dice,
            apps,
            fault,
            installed_at: BTreeMap::new(),
            comparisons: BTreeMap::new(),
            failures: BTreeSet::new(),
        }
    }

    fn change_workloads(&mut self) {
        let (now, nodes) = (self.cluster.now.as_second(), &self.cluster.nodes);
        let dice = &mut self.dice;
        for app in self.apps.iter_mut().skip(FIXED_APPS) {
            match dice.roll(60) {
                0 if app.kind != Kind::DaemonSet => {
                    app.replicas = dice.pick(&[0, 1, 2, 5]).unwrap();
                }
                1 => *app = random_app(dice.roll(u64::MAX), nodes.len(), dice),
                2 => {
                    app.revision += 1;
                    app.behavior = random_behavior(dice);
                    app.pods.clear();
                }
                3 => drop(app.pods.pop()),
                _ => {}
            }
        }

        let schedulable = (0..nodes.len()).filter(|n| nodes[*n].cordon == NodeCordon::No);
        let schedulable: Vec<_> = schedulable.collect();
        for (index, app) in self.apps.iter_mut().enumerate() {
            app.reconcile(&schedulable, now, dice);
            for pod in app
                .pods
                .iter_mut()
                .filter(|_| self.fault == Some(Fault::App(index)))
            {
                // A new pod never becomes ready. The probe of a running pod needs 30 s to fail.
                let installed = pod.node.and_then(|node| self.installed_at.get(&node));
                if installed.is_some_and(|at| pod.ready_at >= *at || now >= at + 30) {
                    pod.ready_at = i64::MAX;
                }
            }
        }
    }

    fn snapshot(&self, node: usize) -> Snapshot {
        let now = self.cluster.now.as_second();
        let probes = Probe::ALL.iter().map(|probe| (*probe, ProbeResult::Passed));
        let mut snapshot = Snapshot {
            node: NodeState {
                capacities: [("resource/example.com/gpu".into(), 2)].into(),
                cordoned: self.cluster.nodes[node].cordon != NodeCordon::No,
                ..NodeState::default()
            },
            probes: Some(probes.collect()),
            workloads: self.apps.iter().map(|app| app.observe(node, now)).collect(),
            ..Snapshot::default()
        };

        match self.fault.filter(|_| self.installed_at.contains_key(&node)) {
            Some(Fault::Probe(probe)) => {
                snapshot.probes = Some([(probe, ProbeResult::Failed("timed out".into()))].into());
            }
            Some(Fault::Taint) => snapshot.node.faults = ["taint/driver".into()].into(),
            Some(Fault::LostGpu) => snapshot.node.capacities.clear(),
            Some(Fault::App(_)) | None => {}
        }
        snapshot
    }

    fn check_health(&mut self, node: usize) -> (Option<Baseline>, Option<Verdict>) {
        let now = self.cluster.now;
        let Some(t) = NodeInput::from(&self.cluster.nodes[node]).transaction() else {
            return (None, None);
        };
        if t.host_modified {
            self.installed_at.entry(node).or_insert(now.as_second());
        }
        self.failures
            .extend(t.failure.iter().map(|failure| failure.message.clone()));
        if self.dice.one_in(20) {
            return (None, Some(Verdict::Unknown("the query failed".into())));
        }

        let snapshot = self.snapshot(node);
        let Some(baseline) = &t.baseline else {
            return (Some(snapshot.to_baseline(&[], now).unwrap()), None);
        };
        let scope = if t.recovering {
            Scope::Workloads
        } else {
            Scope::Node
        };
        let entry = self.comparisons.entry((node, t.phase));
        let (since, comparison) = entry.or_insert_with(|| (now, Comparison::new(scope)));
        let elapsed = now.duration_since(*since).unsigned_abs();
        (
            None,
            Some(comparison.observe(baseline, &snapshot, &[], elapsed)),
        )
    }

    /// Runs one pass of the controller. Returns false if the rollout has finished or stopped.
    fn step(&mut self) -> bool {
        self.change_workloads();
        if self.dice.one_in(50) {
            self.comparisons.clear();
        }

        let health: Vec<_> = (0..self.cluster.nodes.len())
            .map(|n| self.check_health(n))
            .collect();
        let decided = self
            .cluster
            .decide_with(|n| (health[n].0.as_ref(), health[n].1.as_ref()));
        for (node, _) in decided
            .acts
            .iter()
            .filter(|(_, act)| *act == PlanAction::Evict)
        {
            for app in self
                .apps
                .iter_mut()
                .filter(|app| app.kind != Kind::DaemonSet)
            {
                app.pods.retain(|pod| pod.node != Some(*node));
            }
        }

        let cluster = &mut self.cluster;
        let changed = cluster.complete_downloads(&decided)
            || cluster.observe_groups(&decided)
                | cluster.apply_actions(&decided)
                | cluster.run_hosts();
        cluster.advance_to(cluster.now + TICK);
        changed || !cluster.locks.is_empty()
    }

    fn run(&mut self) {
        for _ in 0..2000 {
            if !self.step() {
                return;
            }

            let (db, now) = (&self.apps[0], self.cluster.now.as_second());
            let down = db.replicas - db.pods.iter().filter(|pod| db.is_ready(pod, now)).count();
            assert!(
                down <= self.cluster.spec.max_unavailable.count_of(db.replicas),
                "{db:?}"
            );

            // The repair frees the update slot, and must not release the update.
            if !self.failures.is_empty()
                && let Some(Fault::App(index)) = self.fault.take()
            {
                self.apps[index].pods.retain(|pod| pod.ready_at != i64::MAX);
            }
        }
        panic!("the rollout does not end: {:?}", self.failures);
    }
}

fn random_behavior(dice: &mut Dice) -> Behavior {
    dice.pick(&[
        Behavior::Healthy,
        Behavior::Healthy,
        Behavior::Broken,
        Behavior::Flapping,
    ])
    .unwrap()
}

fn random_app(id: u64, nodes: usize, dice: &mut Dice) -> App {
    let kind = dice
        .pick(&[Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet])
        .unwrap();
    App::new(&format!("app{id}"), kind, random_behavior(dice), nodes)
}

fn simulate(seed: u64, fault: Option<Fault>, check: impl FnOnce(&Rollout<'_>)) {
    let mut dice = Dice(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let spec = serde_json::from_value(json!({ "maxUnavailable": dice.pick(&[1, 1, 3]) })).unwrap();
    let mut rollout = Rollout::new(&spec, dice, fault);
    rollout.run();
    check(&rollout);
}

#[test]
fn a_thousand_good_rollouts_never_stop() {
    for seed in 1..=1000 {
        simulate(seed, None, |rollout| {
            assert_eq!(rollout.failures, BTreeSet::new(), "seed {seed}");
            assert_eq!(
                rollout.installed_at.len(),
                rollout.cluster.nodes.len(),
                "seed {seed}"
            );
        });
    }
}

#[test]
fn a_thousand_bad_updates_never_reach_a_second_node() {
    let probes = Probe::ALL
        .iter()
        .map(|probe| (Fault::Probe(*probe), probe.as_str()));
    let faults = probes.chain([
        (Fault::Taint, "taint/driver"),
        (Fault::LostGpu, "resource/example.com/gpu"),
        (Fault::App(0), "StatefulSet/default/db"),
        (Fault::App(1), "DaemonSet/default/logs"),
    ]);
    for (seed, (fault, check)) in (1..=1000).zip(faults.cycle()) {
        simulate(seed, Some(fault), |rollout| {
            assert_eq!(rollout.installed_at.len(), 1, "seed {seed}");
            let failures = &rollout.failures;
            assert!(
                failures.iter().any(|f| f.contains(check)),
                "seed {seed}: {failures:?}"
            );
        });
    }
}
