//! Tests that follow releases from a repository, through the check and the planner, onto the hosts.

use proptest::prelude::*;
use serde_json::{Value, json};
use updates_api::api::{NodeUpdateStatus, Reason, SecurityFix};
use updates_api::{FoundUpdate, PatchStatus, SeenUpdates};

use super::clock::STEP_INTERVAL;
use super::*;
use crate::plan_and_assess;

fn day(days: i64) -> Timestamp {
    Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * (20_000 + days))
}

fn build(package: &str, version: i64) -> PackageId {
    format!("{package}={version}").parse().unwrap()
}

/// A release of a package. The version is the day of the publication. Hosts start with version 0.
#[derive(Debug, Clone)]
struct Release {
    package: &'static str,
    day: i64,
    is_fix: bool,
    /// Package and minimum version of a dependency.
    requires: Option<(&'static str, i64)>,
}

fn release(package: &'static str, day: i64) -> Release {
    Release {
        package,
        day,
        is_fix: false,
        requires: None,
    }
}

impl Release {
    fn fix(mut self) -> Self {
        self.is_fix = true;
        self
    }

    fn needs(mut self, package: &'static str, version: i64) -> Self {
        self.requires = Some((package, version));
        self
    }

    fn image(&self) -> Option<PackageId> {
        (self.package == "linux").then(|| build(&format!("image-{}", self.day), self.day))
    }
}

#[derive(Default)]
struct Host {
    installed: BTreeMap<String, i64>,
    seen: SeenUpdates,
}

impl Host {
    fn version(&self, package: &str) -> i64 {
        self.installed.get(package).copied().unwrap_or(0)
    }

    fn lacks(&self, release: &Release) -> bool {
        self.version(release.package) < release.day
    }

    fn find_updates(&self, offered: &[&Release]) -> Vec<FoundUpdate<PackageId>> {
        let mut found = Vec::new();
        for release in offered.iter().filter(|release| self.lacks(release)) {
            let unmet = release.requires.filter(|(p, v)| self.version(p) < *v);
            let required = unmet.map(|(p, v)| {
                let oldest = offered.iter().find(|r| r.package == p && r.day >= v);
                build(p, oldest.unwrap().day)
            });

            found.extend(release.image().map(FoundUpdate::from));
            found.push(FoundUpdate {
                installed: Some(build(release.package, self.version(release.package))),
                security: release.is_fix.then(SecurityFix::default),
                requires: required.into_iter().chain(release.image()).collect(),
                ..build(release.package, release.day).into()
            });
        }
        found
    }

    /// Installs builds, and panics if a package manager would refuse or extend the transaction.
    fn install(&mut self, builds: &[PackageId], offered: &[&Release]) {
        let packages: BTreeSet<_> = builds.iter().map(PackageId::name).collect();
        assert_eq!(packages.len(), builds.len(), "{builds:?}");
        for build in builds {
            let version = build.version().parse().unwrap();
            assert!(version > self.version(build.name()), "{build}");
            self.installed.insert(build.name().into(), version);
        }

        for release in offered {
            let is_new = builds.contains(&build(release.package, release.day));
            let is_met = release.requires.is_none_or(|(p, v)| self.version(p) >= v);
            assert!(!is_new || is_met, "{release:?}");
            assert!(
                release
                    .image()
                    .is_none_or(|i| builds.contains(&i) == is_new)
            );
        }
    }
}

/// Healthy nodes that are named after their stages, and that check for updates at midnight.
struct Cluster<'a> {
    simulation: Simulation<'a>,
    hosts: Vec<Host>,
    releases: &'a [Release],
    /// Number of builds of each package that the repository keeps.
    kept: usize,
}

const ALL: usize = usize::MAX;

impl<'a> Cluster<'a> {
    fn new(
        spec: &'a UpdateManagerSpec,
        stages: &[&str],
        releases: &'a [Release],
        kept: usize,
    ) -> Self {
        let nodes = stages.iter().map(|&stage| {
            let update = json!({
                "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
                "metadata": { "name": stage },
                "spec": { "stage": stage, "requestedStage": stage, "check": "a" },
                "status": {
                    "agentVersion": "1", "reportedAt": day(0), "kernel": "6.1", "check": "a",
                    "bootId": SIMULATED_BOOT_IDS[0],
                },
            });
            SimulatedNode {
                name: stage.into(),
                uid: stage.into(),
                labels: [("tier".into(), stage.into())].into(),
                ready: true,
                unready_since: None,
                server: false,
                cordon: NodeCordon::No,
                run_requested: None,
                update: serde_json::from_value(update).unwrap(),
            }
        });
        Self {
            simulation: Simulation {
                drain_pause: None,
                spec,
                rollout_statuses: RolloutStatuses::default(),
                nodes: nodes.collect(),
                locks: Vec::new(),
                drain_observations: BTreeMap::new(),
                jobs: BTreeMap::new(),
                default_duration: STEP_INTERVAL,
                now: day(0),
                planned: Vec::new(),
            },
            hosts: stages.iter().map(|_| Host::default()).collect(),
            releases,
            kept,
        }
    }

    fn offered(&self, today: i64) -> Vec<&'a Release> {
        let mut counts = BTreeMap::<_, usize>::new();
        let mut offered: Vec<_> = self
            .releases
            .iter()
            .rev()
            .filter(|r| r.day <= today)
            .collect();
        offered.retain(|release| {
            let count = counts.entry(release.package).or_default();
            *count += 1;
            *count <= self.kept
        });
        offered.reverse();
        offered
    }

    fn check(&mut self, offered: &[&Release]) {
        let now = self.simulation.now;
        for (node, host) in self.simulation.nodes.iter_mut().zip(&mut self.hosts) {
            let found = host.find_updates(offered);
            let status = status_of(node);
            status.packages = Some(host.seen.list_packages(found, now));
            status.reboot.needed = Tristate::No;
            status.history.clear();
            host.seen.forget_old(now);
        }
    }

    fn run_day(&mut self, today: i64) -> Vec<PlannedUpdate> {
        let offered = self.offered(today);
        self.simulation.advance_to(day(today));
        self.check(&offered);

        let simulation = &mut self.simulation;
        simulation.run_until(day(today) + SignedDuration::from_hours(23));
        let updates = std::mem::take(&mut simulation.planned);
        for update in &updates {
            let at = simulation.nodes.iter().position(|n| n.name == update.node);
            self.hosts[at.unwrap()].install(&update.packages, &offered);
        }
        updates
    }

    /// Runs until the day `last`, and returns the day and the builds of each update of `stable`.
    fn timeline(mut self, last: i64) -> Vec<String> {
        let mut lines = Vec::new();
        for today in 1..=last {
            for update in self.run_day(today).iter().filter(|u| u.node == "stable") {
                let builds: Vec<_> = update.packages.iter().map(ToString::to_string).collect();
                lines.push(format!("{today}: {}", builds.join(" ")));
            }
        }
        lines
    }

    fn statuses(&self) -> Vec<PatchStatus> {
        let simulation = &self.simulation;
        let nodes: Vec<_> = simulation.nodes.iter().map(NodeInput::from).collect();
        let input = PlanInput {
            spec: Some(simulation.spec),
            is_stopped: simulation.spec.is_stopped(),
            rollout_statuses: &simulation.rollout_statuses,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &[],
            etcd: &EtcdState::External,
            operation: &OperationState::Idle,
            alerts: &AlertState::Quiet,
            drain_pause: None,
        };
        let (_, assessed) = plan_and_assess(&input, simulation.now);

        assessed.into_iter().map(|node| node.packages).collect()
    }
}

fn status_of(node: &mut SimulatedNode) -> &mut NodeUpdateStatus {
    node.update.as_mut().unwrap().status.as_mut().unwrap()
}

/// Returns the updates of a single `stable` node within 60 days.
fn timeline(spec: Value, releases: &[Release], kept: usize) -> Vec<String> {
    let spec = serde_json::from_value(spec).unwrap();
    Cluster::new(&spec, &["stable"], releases, kept).timeline(60)
}

fn weekly(package: &'static str) -> Vec<Release> {
    (1..60)
        .step_by(7)
        .map(|day| release(package, day))
        .collect()
}

#[test]
fn a_weekly_release_does_not_starve() {
    let installs = |kept| timeline(json!({}), &weekly("app"), kept);
    assert_eq!(installs(ALL), ["43: app=1", "50: app=8", "57: app=15"]);
    assert_eq!(installs(3), ["50: app=36"]);
    assert_eq!(installs(1), ["50: app=50"]);
}

#[test]
fn a_superseded_fix_keeps_its_delay() {
    let releases = [release("ssh", 1).fix(), release("ssh", 2)];
    assert_eq!(
        timeline(json!({}), &releases, ALL),
        ["2: ssh=1", "44: ssh=2"]
    );
    assert_eq!(timeline(json!({}), &releases, 1), ["2: ssh=2"]);

    let ban = json!({ "bannedPackages": ["ssh=1"] });
    assert_eq!(timeline(ban, &releases, ALL), ["2: ssh=2"]);
}

#[test]
fn a_fix_pulls_in_the_oldest_permitted_dependency() {
    let fix = release("ssh", 3).fix().needs("lib", 1);
    let releases = [release("lib", 1), release("lib", 2), fix];
    let installs = |spec| timeline(spec, &releases, ALL);

    assert_eq!(installs(json!({})), ["4: lib=1 ssh=3", "44: lib=2"]);
    assert_eq!(
        installs(json!({ "bannedPackages": ["lib=1"] })),
        ["4: lib=2 ssh=3"]
    );
    assert!(installs(json!({ "excludedPackages": ["lib"] })).is_empty());

    let approved = json!({ "approval": "manual", "approved": { "packages": ["ssh=3", "lib=2"] } });
    assert_eq!(installs(approved), ["44: lib=2 ssh=3"]);
}

#[test]
fn a_new_package_is_installed_only_with_the_build_that_requires_it() {
    let releases = [release("linux", 1), release("linux", 2)];
    let ban = json!({ "bannedPackages": ["linux=1"] });
    assert_eq!(timeline(ban, &releases, ALL), ["44: image-2=2 linux=2"]);
}

#[test]
fn a_node_is_blocked_by_the_excluded_dependency_of_an_ordinary_update() {
    let spec = serde_json::from_value(json!({ "excludedPackages": ["lib"] })).unwrap();
    let releases = [release("lib", 1), release("app", 1).needs("lib", 1)];
    let mut cluster = Cluster::new(&spec, &["fast"], &releases, ALL);

    assert!(cluster.run_day(1).is_empty());
    assert_eq!(cluster.statuses(), [PatchStatus::Blocked(Reason::Banned)]);
}

#[test]
fn a_stop_also_holds_the_unproven_older_builds() {
    let (spec, releases) = (UpdateManagerSpec::default(), weekly("app"));
    let mut cluster = Cluster::new(&spec, &["stable"], &releases, ALL);
    let canary = json!({ "evidence": [{
        "versions": ["app=1"], "node": "fast", "transaction": "1111111111111111",
        "since": day(1), "change": "Install", "result": "Passed",
    }, {
        "versions": ["app=22"], "node": "fast", "transaction": "0123456789abcdef",
        "since": day(22), "change": "Install", "result": "NodeFailed",
        "failure": { "reason": "InstallFailed", "message": "", "at": day(22) },
    }]});
    cluster.simulation.rollout_statuses.diagnosis = serde_json::from_value(canary).unwrap();
    assert_eq!(cluster.timeline(60), ["43: app=1"]);
}

#[test]
fn a_soak_time_longer_than_the_release_interval_does_not_starve() {
    let spec = json!({
        "stageDelays": { "stable": 0 },
        "groups": [{ "name": "dev", "nodeSelector": { "tier": "fast" }, "soakTime": "48h" }],
    });
    let spec = serde_json::from_value(spec).unwrap();
    let releases: Vec<_> = (1..20).map(|day| release("linux", day)).collect();
    let installs =
        |kept, last| Cluster::new(&spec, &["fast", "stable"], &releases, kept).timeline(last);

    assert_eq!(installs(ALL, 3), ["3: image-1=1 linux=1"]);
    assert_eq!(installs(1, 15), ["10: image-10=10 linux=10"]);
}

/// Returns a spec that updates `fast` on the days 4, 11, …, and then all others on the days 8, 15, ….
fn weekly_groups() -> Value {
    let on = |day: &str| json!([{ "schedule": format!("0 1 * * {day}"), "duration": "8h" }]);
    json!({ "groups": [
        { "name": "dev", "nodeSelector": { "tier": "fast" }, "maintenanceWindows": on("TUE") },
        { "name": "prod", "maintenanceWindows": on("SAT") },
    ]})
}

/// Returns the updates of `stable` within 25 days, if each day's fix replaces the previous fix.
fn daily_fixes(spec: Value, prepare: impl Fn(&mut Cluster<'_>)) -> Vec<String> {
    let spec = serde_json::from_value(spec).unwrap();
    let releases: Vec<_> = (1..=25).map(|day| release("linux", day).fix()).collect();
    let mut cluster = Cluster::new(&spec, &["fast", "stable"], &releases, 1);
    prepare(&mut cluster);
    cluster.timeline(25)
}

#[test]
fn a_build_that_is_always_replaced_between_two_groups_does_not_starve() {
    let expected = ["22: image-22=22 linux=22"];
    assert_eq!(daily_fixes(weekly_groups(), |_| ()), expected);

    let mut parallel = weekly_groups();
    parallel["groups"][1]["parallelWith"] = json!("dev");
    assert_eq!(daily_fixes(parallel, |_| ()), expected);

    let only_in_prod = daily_fixes(weekly_groups(), |cluster| {
        cluster.hosts[0].installed.insert("linux".into(), i64::MAX);
    });
    assert_eq!(only_in_prod, expected);
}

#[test]
fn an_overdue_build_respects_untested_packages_approvals_bans_and_stops() {
    let mut untested = weekly_groups();
    untested["groups"][0]["maintenanceWindows"][0]["schedule"] = json!("0 1 1 1 *");

    let mut manual = weekly_groups();
    manual["groups"][0]["approval"] = json!("manual");
    manual["approved"] = json!({ "packages": ["linux=4", "image-4=4"] });

    let mut banned = weekly_groups();
    banned["bannedPackages"] = json!(["image-22=22"]);

    for spec in [untested, manual, banned] {
        assert!(daily_fixes(spec.clone(), |_| ()).is_empty(), "{spec}");
    }

    let stopped = daily_fixes(weekly_groups(), |cluster| {
        let canary = json!({ "evidence": [{
            "versions": ["image-22=22"],
            "node": "fast", "transaction": "0123456789abcdef",
            "since": day(22), "change": "Install", "result": "NodeFailed",
            "failure": { "reason": "InstallFailed", "message": "", "at": day(22) },
        }]});
        cluster.simulation.rollout_statuses.diagnosis = serde_json::from_value(canary).unwrap();
    });
    assert!(stopped.is_empty());
}

#[test]
fn a_fix_does_not_starve_behind_a_dependency_that_is_always_replaced() {
    let spec = serde_json::from_value(weekly_groups()).unwrap();
    let mut releases = vec![release("ssh", 1).fix().needs("lib", 1)];
    releases.extend((1..=25).map(|day| release("lib", day)));
    let cluster = Cluster::new(&spec, &["fast", "stable"], &releases, 1);
    assert_eq!(cluster.timeline(25), ["22: lib=22 ssh=1"]);
}

/// Deterministic pseudorandom number generator (xorshift64*).
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % sides
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.roll(n) == 0
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let n = u64::try_from(of.len()).unwrap();
        (n > 0).then(|| of[usize::try_from(self.roll(n)).unwrap()].clone())
    }
}

fn random_releases(dice: &mut Dice) -> Vec<Release> {
    let intervals =
        ["app", "lib", "linux", "ssh"].map(|p| (p, dice.pick(&[2, 7, 30, 90]).unwrap()));
    let mut releases: Vec<Release> = Vec::new();
    for day in 1..=365 {
        for (package, interval) in intervals {
            if dice.one_in(interval) {
                let other = releases.iter().rfind(|other| other.package != package);
                let requires = match other {
                    Some(other) if dice.one_in(4) => Some((other.package, other.day)),
                    _ => None,
                };
                releases.push(Release {
                    package,
                    day,
                    is_fix: dice.one_in(15),
                    requires,
                });
            }
        }
    }
    releases
}

/// Checks the limits in "Time until an update is installed" in docs/concepts/updates.md.
fn simulate_year(seed: u64, kept: usize, spec: Value, until_window: i64, for_groups: i64) {
    let spec = serde_json::from_value(spec).unwrap();
    let releases = random_releases(&mut Dice(seed | 1));
    let mut cluster = Cluster::new(&spec, &["fast", "slow", "stable"], &releases, kept);

    let extra = if kept == ALL { 0 } else { 7 };
    let later = |delay: i64| (delay + extra + for_groups, 1 + for_groups);
    let limits = [(0, 0), later(14), later(42)];

    for today in 1..=365 {
        cluster.run_day(today);
        cluster.check(&cluster.offered(today));

        for ((host, status), (ordinary, fix)) in
            cluster.hosts.iter().zip(cluster.statuses()).zip(limits)
        {
            let lacked = || releases.iter().filter(|r| r.day <= today && host.lacks(r));
            assert_eq!(
                status == PatchStatus::UpToDate,
                lacked().count() == 0,
                "day {today}: {status}"
            );
            for release in lacked() {
                let limit = until_window + if release.is_fix { fix } else { ordinary };
                assert!(today < release.day + limit, "day {today}: {release:?}");
            }
        }
    }
}

/// On day 50, a newer build replaces a dependency that waits for the canary.
#[test]
fn an_update_that_avoids_a_held_dependency_is_not_aborted() {
    let mut groups = weekly_groups();
    groups["groups"][0]["soakTime"] = json!("48h");
    simulate_year(2_322_475_007_274_885_816, ALL, groups, 6, 14 + 2);
}

/// Returns true if `make test` requests a small sample.
fn is_quick() -> bool {
    std::env::var_os("SIM_QUICK").is_some()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if is_quick() { 1 } else { 2 }, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn every_release_of_a_year_is_installed_in_time(seed: u64) {
        let weekly = json!({ "maintenanceWindows": [{ "schedule": "0 1 * * 0", "duration": "8h" }] });
        let mut groups = weekly_groups();
        groups["groups"][0]["soakTime"] = json!("48h");

        // A repository that keeps a single build is the hardest case.
        let count = if is_quick() { 1 } else { 3 };
        for kept in [1, 3, ALL].into_iter().take(count) {
            simulate_year(seed, kept, json!({}), 0, 0);
            simulate_year(seed, kept, weekly.clone(), 6, 0);
            simulate_year(seed, kept, groups.clone(), 6, 14 + 2);
        }
    }
}
