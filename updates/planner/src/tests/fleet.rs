mod canaries;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::Verdict;
use updates_api::api::Baseline;
use updates_api::api::{
    AgentProgress, Approval, AvailableUpdate, DownloadProgress, DownloadRequest, DrainSettings,
    MAX_HISTORY_LEN, NodeUpdate, NodeUpdateStatus, Outcome, Part, Phase, Reason, Reboots,
    RolloutStatuses, Tristate, UpdateListing, UpdateManagerSpec, UpdateRun, UpdateTransaction,
};
use updates_api::upgrade_plan::{DuePlan, PlanRun};
use updates_api::{
    DrainObservation, IntOrPercent, MaintenanceWindow, NodeCordon, NodeRequest, PackageName,
    PodBlocker, PublicationDates, SlotLease, TransactionId, WaitReason, WindowGate, window_gate,
};

use crate::node_status::{self, desired_specs};
use crate::simulation::finish_download;
use crate::{
    AlertState, CrashAttribution, EtcdState, EtcdVoter, JobObservation, JobState, NextStep,
    NodeInput, OperationState, PlanAction, PlanInput, UpdatePlan, plan_updates,
};

/// Features that a run of the randomized fleet test enables.
#[derive(Debug, Clone, Copy, Default)]
pub struct Scenario {
    pub manual: bool,
    /// True if every simulated node has an upgrade Plan to run.
    pub plans: bool,
    /// True if the simulated nodes belong to node groups and racks.
    pub groups: bool,
}

/// Deterministic pseudorandom number generator (xorshift64*).
pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % sides
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.roll(n) == 0
    }

    pub fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let n = u64::try_from(of.len()).unwrap();
        (n > 0).then(|| of[usize::try_from(self.roll(n)).unwrap()].clone())
    }
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Host {
    uid: String,
    labels: BTreeMap<String, String>,
    update: Option<NodeUpdate>,
    installed: BTreeMap<String, u32>,
    ready: bool,
    /// Time until which the simulated host is hung or powered off.
    dead_until: Option<Timestamp>,
    /// Time until which the simulated host has no network connection.
    partitioned_until: Option<Timestamp>,
    /// Time until which the update agent of the simulated host neither works nor reports.
    agent_down_until: Option<Timestamp>,
    server: bool,
    cordon: NodeCordon,
    drain_observation: Option<DrainObservation>,
    baseline: Option<Baseline>,
    health: Option<Verdict>,
    job: Option<JobObservation>,
    /// Upgrade Plan that is due on the simulated node, or `None` if there is no Plan or the Plan
    /// has succeeded.
    plan: Option<DuePlan>,
    request: Option<NodeRequest>,
    boot: u64,
    needs_reboot: bool,
    /// True if the simulated host still requires a reboot after every reboot.
    always_needs_reboot: bool,
    /// True if the simulated host reports that a reboot is unsafe.
    reboot_blocked: bool,
    /// ID of the last transaction whose installation started on the simulated host.
    install_started: Option<TransactionId>,
    /// ID of the last transaction during whose installation the simulated host crashed.
    install_crashed: Option<TransactionId>,
    joined_at: Timestamp,
    /// Offset of the simulated host's clock from the fleet's time. A positive offset means that the
    /// clock is ahead.
    clock_offset: SignedDuration,
}

/// Returns the upgrade Plan for servers, which only cordons, or the Plan for agent nodes, which
/// waits for the servers and drains.
fn due_plan(server: bool) -> DuePlan {
    DuePlan {
        run: PlanRun {
            namespace: "n".into(),
            name: if server { "servers" } else { "agents" }.into(),
            version: "v1".into(),
            hash: "h".into(),
            has_prepare: !server,
            cordon: true,
            drain: (!server).then(DrainSettings::default),
            ..PlanRun::default()
        },
        concurrency: if server { 1 } else { 2 },
    }
}

fn is_deferred(host: &Host, plan: &DuePlan, now: Timestamp) -> bool {
    let spec = host.update.as_ref().map(|update| &update.spec);
    spec.into_iter()
        .flat_map(|spec| &spec.plan_backoffs)
        .any(|known| known.plan == plan.run.name && known.backoff.not_before.0 > now)
}

/// Returns the host's download request, with the progress on that request.
fn download_of(host: &Host) -> Option<(&DownloadRequest, Option<&DownloadProgress>)> {
    let update = host.update.as_ref()?;
    let request = update.spec.download.as_ref()?;
    let progress = update.status.as_ref().and_then(|s| s.download.as_ref());
    Some((request, progress.filter(|p| p.id == request.id)))
}

fn is_downloading(host: &Host) -> bool {
    download_of(host)
        .is_some_and(|(_, progress)| progress.is_none_or(|p| p.outcome == Outcome::Running))
}

/// The newest build of a package in the simulated repository.
struct Build {
    version: u32,
    since: Timestamp,
    crashes: bool,
}

/// The simulated controller's last observation of a node, with the time of the last change.
struct NodeObservation {
    ready: bool,
    progress: Option<AgentProgress>,
    since: Timestamp,
}

pub struct Fleet {
    dice: Dice,
    now: Timestamp,
    /// Time until which the simulated Kubernetes API is unreachable.
    api_down_until: Option<Timestamp>,
    seen: BTreeMap<String, NodeObservation>,
    builds: PublicationDates,
    /// True if the simulated cluster uses an external datastore instead of embedded etcd.
    external: bool,
    /// Number of consecutive planner passes in the simulation that produced a crash attribution.
    attribution_streak: usize,
    spec: UpdateManagerSpec,
    standings: RolloutStatuses,
    canaries: canaries::CanaryRecord,
    hosts: BTreeMap<String, Host>,
    locks: BTreeMap<u32, (String, String)>,
    repository: BTreeMap<String, Build>,
    crashing_packages: BTreeSet<PackageName>,
    vip: Option<String>,
    alerts: AlertState,
    requested: Option<(String, Timestamp)>,
    spec_valid: bool,
    join_count: u64,
    faults_disabled: bool,
    scenario: Scenario,
    log: Vec<String>,
}

fn package_name(package: &str, version: u32) -> PackageName {
    format!("{package}-{version}-1.noarch").parse().unwrap()
}

fn boot_id(host: &Host) -> updates_api::BootId {
    let uid = u64::from_str_radix(&host.uid, 16).unwrap();
    format!("{:08x}-0000-0000-0000-{:012x}", uid, host.boot)
        .parse()
        .unwrap()
}

/// Returns the package whose newest build `package` depends on in the simulated repository, if any.
fn dependency_of(package: &str) -> Option<&'static str> {
    match package {
        "vim" => Some("zsh"),
        "zsh" => Some("vim"),
        "sed" => Some("glibc"),
        _ => None,
    }
}

/// Returns true if the simulated repository provides publication dates for `package`.
fn is_dated(package: &str) -> bool {
    !matches!(package, "bash" | "sed" | "k3s")
}

fn minutes(n: u64) -> SignedDuration {
    SignedDuration::from_mins(i64::try_from(n).unwrap())
}

impl Fleet {
    pub fn new(seed: u64, scenario: Scenario) -> Self {
        let mut fleet = Self {
            dice: Dice(seed | 1),
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            api_down_until: None,
            seen: BTreeMap::new(),
            builds: PublicationDates::default(),
            external: false,
            attribution_streak: 0,
            spec: UpdateManagerSpec {
                crash_bans: super::IMMEDIATE_BANS,
                ..UpdateManagerSpec::default()
            },
            standings: RolloutStatuses::default(),
            canaries: canaries::CanaryRecord::default(),
            hosts: BTreeMap::new(),
            locks: BTreeMap::new(),
            repository: BTreeMap::new(),
            crashing_packages: BTreeSet::new(),
            vip: None,
            alerts: AlertState::Quiet,
            requested: None,
            spec_valid: true,
            join_count: 0,
            faults_disabled: false,
            scenario,
            log: vec![],
        };
        if scenario.manual {
            fleet.spec.approval = Approval::Manual;
        }
        if scenario.groups {
            let groups = r#"[
                {"name":"dev","nodeSelector":{"tier":"dev"},"soakTime":"12h","stage":"fast"},
                {"name":"test","nodeSelector":{"tier":"test"},"maxUnavailable":1},
                {"name":"lab","nodeSelector":{"tier":"lab"},"parallelWith":"test","soakTime":"2h"}
            ]"#;
            fleet.spec.groups = serde_json::from_str(groups).unwrap();
            fleet.spec.topology_keys = vec!["rack".parse().unwrap()];
        }
        fleet.external = fleet.dice.one_in(5);
        let servers = [1, 3, 3, 5][usize::try_from(fleet.dice.roll(4)).unwrap()];
        for n in 0..servers + fleet.dice.roll(8) {
            fleet.join(n < servers);
        }
        for package in ["kernel", "k3s", "bash", "vim", "zsh", "glibc", "sed"] {
            fleet.publish(package);
        }
        fleet
    }

    /// Creates a simulated fleet of `nodes` nodes that each lack `packages` packages. If `recent`
    /// is true, the packages have just been published.
    pub fn large(nodes: usize, packages: usize, recent: bool) -> Self {
        let mut fleet = Self::new(7, Scenario::default());
        fleet.hosts.clear();
        fleet.repository.clear();
        (0..nodes)
            .for_each(|n| fleet.join_as(format!("{}{n}", if n < 5 { "s" } else { "a" }), n < 5));
        for n in 0..packages {
            let since = if recent {
                fleet.now
            } else {
                fleet.now - SignedDuration::from_hours(24 * 100)
            };
            fleet.repository.insert(
                format!("package-{n}"),
                Build {
                    version: 1,
                    since,
                    crashes: false,
                },
            );
        }
        fleet.spec.stage_delays.fast = 1;
        fleet.spec.maintenance_windows =
            vec![serde_json::from_str(r#"{"schedule":"0 0 * * *","duration":"5h"}"#).unwrap()];
        fleet.spec.banned_packages = (0..100)
            .map(|n| package_name(&format!("banned-{n}"), 1))
            .collect();
        fleet.prepare();
        let names: Vec<_> = fleet.hosts.keys().cloned().collect();
        for name in &names {
            fleet.report(name);
        }
        fleet
    }

    /// Finishes the download of every simulated node that may download, regardless of
    /// `maxConcurrent`.
    pub fn finish_downloads(&mut self) {
        let settings = self.spec.download;
        self.spec.download.max_concurrent = u32::MAX;
        let steps: Vec<_> = self.with_input(|input| {
            let nodes = plan_updates(input, self.now).nodes;
            nodes.into_iter().map(|(_, next)| next).collect()
        });
        self.spec.download = settings;
        for (host, next) in self.hosts.values_mut().zip(steps) {
            if let NextStep::Act(PlanAction::SetDownload(request)) = next {
                let update = host.update.as_mut().unwrap();
                update.spec.download = request;
                finish_download(update);
            }
        }
    }

    /// Finishes all simulated downloads, and returns a summary of the planner's decision: the nodes
    /// that start, and the number of nodes for each wait reason.
    pub fn decided(&mut self) -> String {
        self.finish_downloads();
        self.with_input(|input| {
            let mut waits = BTreeMap::<String, usize>::new();
            let mut starts = Vec::new();
            for (name, next) in plan_updates(input, self.now).nodes {
                match next {
                    NextStep::Act(action) => starts.push(format!(
                        "{name} {}",
                        describe_action(&action)
                            .split(':')
                            .next()
                            .unwrap_or_default()
                    )),
                    NextStep::Wait(wait) => {
                        *waits.entry(wait.reason.as_str().to_owned()).or_default() += 1;
                    }
                    NextStep::UpToDate => *waits.entry("Rest".into()).or_default() += 1,
                }
            }
            starts
                .into_iter()
                .chain(waits.into_iter().map(|(reason, n)| format!("{n} {reason}")))
                .collect::<Vec<_>>()
                .join(", ")
        })
    }

    pub fn edit(&mut self, edit: impl FnOnce(&mut UpdateManagerSpec)) {
        edit(&mut self.spec);
    }

    pub fn invalidate_spec(&mut self) {
        self.spec_valid = false;
    }

    pub fn request(&mut self, name: &str) {
        self.requested = Some((name.to_owned(), self.now));
    }

    pub fn move_vip_to(&mut self, name: &str) {
        self.vip = Some(name.to_owned());
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        for name in &names {
            self.report(name);
        }
    }

    pub fn measure_planner_pass(&self) -> Duration {
        self.with_input(|input| {
            let start = Instant::now();
            let decision = plan_updates(input, self.now);
            let elapsed = start.elapsed();
            assert_eq!(decision.nodes.len(), self.hosts.len());
            elapsed
        })
    }

    fn join(&mut self, server: bool) {
        // A new node sometimes reuses the name of a deleted node.
        let name = format!("{}{}", if server { "s" } else { "a" }, self.join_count % 16);
        let name = if self.hosts.contains_key(&name) {
            format!("{name}-{}", self.join_count)
        } else {
            name
        };
        self.join_as(name, server);
    }

    fn join_as(&mut self, name: String, server: bool) {
        self.join_count += 1;
        let mut host = Host {
            uid: format!("{:x}", self.join_count),
            labels: BTreeMap::new(),
            update: None,
            installed: BTreeMap::new(),
            ready: true,
            dead_until: None,
            partitioned_until: None,
            agent_down_until: None,
            server,
            cordon: NodeCordon::No,
            drain_observation: None,
            baseline: None,
            health: None,
            job: None,
            plan: self.scenario.plans.then(|| due_plan(server)),
            request: None,
            boot: 1,
            needs_reboot: false,
            always_needs_reboot: false,
            reboot_blocked: false,
            install_started: None,
            install_crashed: None,
            joined_at: self.now,
            clock_offset: SignedDuration::ZERO,
        };
        if self.scenario.groups {
            let tier = self.dice.pick(&["dev", "test", "lab", "prod"]).unwrap();
            let rack = self.dice.pick(&["r1", "r2", "r3"]).unwrap();
            let labels = [("tier", tier), ("rack", rack)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
            host.labels.extend(labels);
        }
        self.hosts.insert(name, host);
    }

    fn publish(&mut self, package: &str) {
        let crashes = !self.faults_disabled && package != "k3s" && self.dice.one_in(12);
        let version = self.repository.get(package).map_or(1, |b| b.version + 1);
        if crashes {
            self.crashing_packages
                .insert(package_name(package, version));
        }
        self.repository.insert(
            package.to_owned(),
            Build {
                version,
                since: self.now,
                crashes,
            },
        );
    }

    /// Injects a random event into the simulated fleet, such as a fault, a new package or a spec
    /// change.
    pub fn inject_event(&mut self) {
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        let Some(name) = self.dice.pick(&names) else {
            return;
        };
        match self.dice.roll(70) {
            0..=3 => {
                let packages: Vec<_> = self.repository.keys().cloned().collect();
                let package = self.dice.pick(&packages).unwrap();
                self.publish(&package);
            }
            4 => self.join(false),
            5 if !self.hosts[&name].server => {
                self.hosts.remove(&name);
            }
            6 => self.hosts.get_mut(&name).unwrap().ready = false,
            7 => self.hosts.get_mut(&name).unwrap().needs_reboot = true,
            8 => {
                let windows = ["0 1 * * *", "30 22 * * 6", "0 */6 * * *"];
                let schedule = self.dice.pick(&windows).unwrap();
                let window: MaintenanceWindow = serde_json::from_str(&format!(
                    r#"{{"schedule":"{schedule}","duration":"2h"}}"#
                ))
                .unwrap();
                self.spec.maintenance_windows = if self.dice.one_in(3) {
                    vec![]
                } else {
                    vec![window]
                };
            }
            9 => {
                self.spec.max_unavailable = self
                    .dice
                    .pick(&[
                        IntOrPercent::ONE,
                        IntOrPercent::Nodes(2),
                        IntOrPercent::Percent(30),
                    ])
                    .unwrap();
            }
            10 => self.spec.suspend = self.dice.one_in(2),
            11 => self.spec.abort_on_suspend = self.dice.one_in(2),
            12 => {
                let label = updates_api::names::SUSPEND_LABEL.to_owned();
                let labels = &mut self.hosts.get_mut(&name).unwrap().labels;
                if labels.remove(&label).is_none() {
                    labels.insert(label, String::new());
                }
            }
            13 => {
                let policy = self.dice.pick(&["fast", "slow", "stable", "auto"]).unwrap();
                self.hosts
                    .get_mut(&name)
                    .unwrap()
                    .labels
                    .insert(updates_api::names::POLICY_LABEL.into(), policy.into());
            }
            14 => {
                // A user adds or removes a ban manually.
                let packages: Vec<_> = self
                    .repository
                    .iter()
                    .map(|(p, b)| package_name(p, b.version))
                    .collect();
                let package = self.dice.pick(&packages).unwrap();
                let before = self.spec.banned_packages.len();
                self.spec
                    .banned_packages
                    .retain(|p| *p != package || self.crashing_packages.contains(p));
                if self.spec.banned_packages.len() == before && self.dice.one_in(4) {
                    self.spec.banned_packages.push(package);
                }
            }
            15 => {
                self.alerts = self
                    .dice
                    .pick(&[
                        AlertState::Quiet,
                        AlertState::Firing(vec!["Down".into()]),
                        AlertState::Unknown("refused".into()),
                    ])
                    .unwrap();
            }
            16 => {
                let alerts = serde_json::from_str(r#"{"prometheusUrl":"http://p:9090"}"#).unwrap();
                self.spec.blocking_alerts = self.dice.one_in(2).then_some(alerts);
            }
            17 => {
                self.spec.reboot = self
                    .dice
                    .pick(&[Reboots::Never, Reboots::WhenNeeded, Reboots::Always])
                    .unwrap();
            }
            18 => self.hosts.get_mut(&name).unwrap().cordon = NodeCordon::Theirs,
            19 => {
                self.locks.pop_first();
            }
            20 => self.spec.fit_window = self.dice.one_in(2),
            21 => self.spec.settle_time = self.dice.one_in(2).then(|| "10m".parse().unwrap()),
            22 | 23 => self.api_down_until = Some(self.now + minutes(5 + self.dice.roll(200))),
            24 | 25 => {
                self.hosts.get_mut(&name).unwrap().partitioned_until =
                    Some(self.now + minutes(5 + self.dice.roll(200)));
            }
            26 => {
                let (ahead, by) = (self.dice.one_in(2), minutes(self.dice.roll(600)));
                self.hosts.get_mut(&name).unwrap().clock_offset = if ahead { by } else { -by };
            }
            27 => {
                let always_needs_reboot = self.dice.one_in(2);
                let host = self.hosts.get_mut(&name).unwrap();
                host.always_needs_reboot = always_needs_reboot;
                host.needs_reboot |= always_needs_reboot;
            }
            28 => {
                // A user installs a package manually.
                let host = self.hosts.get_mut(&name).unwrap();
                let all: Vec<_> = self
                    .repository
                    .iter()
                    .filter(|(_, b)| !b.crashes)
                    .map(|(p, b)| package_name(p, b.version))
                    .collect();
                let package = self.dice.pick(&all).into_iter().collect::<Vec<_>>();
                host.needs_reboot |= install(&mut host.installed, &self.repository, &package);
            }
            // A user runs `kubectl delete nodeupdate`.
            29 => self.hosts.get_mut(&name).unwrap().update = None,
            30 if self.dice.one_in(4) => self.hosts.get_mut(&name).unwrap().server = true,
            31 => {
                let mut job = || self.dice.one_in(2).then(|| "hook".parse().unwrap());
                (self.spec.pre_drain_job, self.spec.post_update_job) = (job(), job());
            }
            32 | 33 if self.scenario.plans => {
                let reboot = self.dice.one_in(2);
                let request = NodeRequest {
                    rollback: None,
                    at: Time(self.now),
                    command: (!reboot).then(|| "tidy".parse().unwrap()),
                    drain: false,
                    reboot,
                };
                let all = self.dice.one_in(2);
                let targets = self
                    .hosts
                    .iter_mut()
                    .filter(|(host, _)| all || **host == name);
                targets.for_each(|(_, host)| host.request = Some(request.clone()));
            }
            34 => {
                self.spec.download.max_concurrent = self.dice.pick(&[1, 2, 3]).unwrap();
                self.spec.download.outside_window = self.dice.one_in(2);
            }
            35 => self.hosts.get_mut(&name).unwrap().reboot_blocked = self.dice.one_in(3),
            _ => {}
        }
        if self.scenario.manual && self.dice.one_in(20) {
            self.approve();
        }
    }

    fn approve(&mut self) {
        self.spec.approved_packages = self
            .repository
            .iter()
            .map(|(p, b)| package_name(p, b.version))
            .collect();
        self.spec.approved_reboots = self.hosts.values().map(boot_id).collect();
    }

    /// Disables the random faults, repairs the simulated hosts, and removes the settings that block
    /// updates.
    pub fn stop_faults(&mut self) {
        self.faults_disabled = true;
        self.alerts = AlertState::Quiet;
        self.spec = UpdateManagerSpec {
            banned_packages: self
                .spec
                .banned_packages
                .iter()
                .filter(|p| self.crashing_packages.contains(p))
                .cloned()
                .collect(),
            max_unavailable: self.spec.max_unavailable,
            crash_bans: self.spec.crash_bans,
            approval: self.spec.approval,
            groups: self.spec.groups.clone(),
            topology_keys: self.spec.topology_keys.clone(),
            ..UpdateManagerSpec::default()
        };
        for host in self.hosts.values_mut() {
            host.labels.remove(updates_api::names::SUSPEND_LABEL);
            host.ready = true;
            host.always_needs_reboot = false;
            host.reboot_blocked = false;
        }
    }

    /// Creates and updates the `NodeUpdate` objects of the simulated fleet in the same way as the
    /// controller's reconciler. Also removes the Leases of deleted nodes, as the garbage collector
    /// does.
    fn prepare(&mut self) {
        let nodes: Vec<_> = self
            .hosts
            .iter()
            .map(|(name, h)| node_status::StatusInput {
                name,
                labels: &h.labels,
                update: h.update.as_ref(),
            })
            .collect();
        let specs: BTreeMap<_, _> = desired_specs(Some(&self.spec), None, &nodes, None)
            .into_iter()
            .map(|(n, s)| (n.to_owned(), s))
            .collect();
        for (name, spec) in specs {
            let host = self.hosts.get_mut(&name).unwrap();
            match &mut host.update {
                Some(update) => update.spec = spec,
                None => host.update = Some(NodeUpdate::new(&name, spec)),
            }
        }
        if self.faults_disabled || !self.dice.one_in(3) {
            self.locks
                .retain(|_, (node, uid)| self.hosts.get(node).is_some_and(|h| h.uid == *uid));
        }
        let servers: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, h)| h.server && h.ready)
            .map(|(n, _)| n.clone())
            .collect();
        if !self.vip.as_ref().is_some_and(|vip| servers.contains(vip)) {
            self.vip = self.dice.pick(&servers);
        }
    }

    fn with_input<T>(&self, f: impl FnOnce(&PlanInput<'_>) -> T) -> T {
        let nodes: Vec<_> = self
            .hosts
            .iter()
            .map(|(name, h)| NodeInput {
                node: node_status::StatusInput {
                    name,
                    labels: &h.labels,
                    update: h.update.as_ref(),
                },
                uid: &h.uid,
                ready: h.ready,
                server: h.server,
                cordon: h.cordon,
                run_requested: self
                    .requested
                    .as_ref()
                    .filter(|(n, _)| n == name)
                    .map(|(_, at)| *at),
                drain_observation: h.drain_observation.as_ref(),
                baseline: h.baseline.as_ref(),
                health: h.health.as_ref(),
                job: h.job.as_ref(),
                request: h.request.as_ref(),
                plan: h
                    .plan
                    .as_ref()
                    .filter(|plan| !is_deferred(h, plan, self.now)),
                watched_since: None,
                quiet_since: self.seen.get(name).map(|seen| seen.since),
            })
            .collect();
        let locks: Vec<_> = self
            .locks
            .iter()
            .map(|(slot, (node, uid))| SlotLease {
                slot: *slot,
                node,
                uid,
            })
            .collect();
        let voters = self
            .hosts
            .iter()
            .filter(|(_, h)| h.server)
            .map(|(n, h)| EtcdVoter {
                node: n.clone(),
                healthy: h.ready,
            });
        let etcd = if self.external {
            EtcdState::External
        } else {
            EtcdState::Voters(voters.collect())
        };
        let spec = Some(&self.spec).filter(|_| self.spec_valid);
        f(&PlanInput {
            spec,
            holds: &[],
            standings: &self.standings,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &locks,
            etcd: &etcd,
            operation: &OperationState::Idle,
            alerts: &self.alerts,
        })
    }

    pub fn step(&mut self) {
        let busy = self.hosts.values().any(|h| {
            h.update
                .as_ref()
                .is_some_and(|u| u.spec.transaction.is_some())
        });
        let pause = if busy || self.hosts.values().any(is_downloading) {
            1 + self.dice.roll(3)
        } else {
            10 + self.dice.roll(60 * 20)
        };
        self.now += minutes(pause);
        if self.api_down_until.is_some_and(|until| self.now < until) {
            return;
        }
        // A new leader starts without the observations of the previous controller.
        if self.api_down_until.take().is_some() || self.dice.one_in(60) {
            self.seen.clear();
        }
        self.prepare();
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        for name in &names {
            self.step_host(name);
        }
        if self.scenario.manual && self.faults_disabled {
            self.approve();
        }
        self.watch();
        self.observe_canaries();
        let (nodes, unlock, attribution, standings) = self.with_input(|input| {
            let decision = plan_updates(input, self.now);
            self.check(&decision);
            let nodes: Vec<_> = decision
                .nodes
                .iter()
                .map(|(n, next)| ((*n).to_owned(), next.clone()))
                .collect();
            (
                nodes,
                decision.unlock,
                decision.attribution,
                decision.standings,
            )
        });
        // The controller sometimes crashes before writing the rollout status.
        if standings != self.standings && !self.dice.one_in(10) {
            self.standings = standings;
        }
        for slot in unlock {
            self.locks.remove(&slot);
        }
        self.attribution_streak = if attribution.is_some() {
            self.attribution_streak + 1
        } else {
            0
        };
        assert!(
            self.attribution_streak < 40,
            "crash attributions never stop: {attribution:?}\n{}",
            self.debug_dump()
        );
        if let Some(attribution) = attribution {
            return self.apply_attribution(&attribution);
        }
        for (name, next) in nodes {
            if let NextStep::Act(action) = next {
                self.log
                    .push(format!("{} {name} {}", self.now, describe_action(&action)));
                // The controller sometimes crashes before running the action.
                if !self.dice.one_in(25) {
                    self.act(&name, action);
                }
            }
        }
    }

    fn watch(&mut self) {
        let seen = self.hosts.iter().filter_map(|(name, host)| {
            let update = host
                .update
                .as_ref()
                .filter(|u| u.spec.transaction.is_some())?;
            let (ready, progress) = (
                host.ready,
                update.status.as_ref().and_then(|s| s.progress.clone()),
            );
            let before = self
                .seen
                .get(name)
                .filter(|b| b.ready == ready && b.progress == progress);
            Some((
                name.clone(),
                NodeObservation {
                    ready,
                    progress,
                    since: before.map_or(self.now, |b| b.since),
                },
            ))
        });
        self.seen = seen.collect();
    }

    fn apply_attribution(&mut self, attribution: &CrashAttribution) {
        self.log
            .push(format!("{} attribution {attribution:?}", self.now));
        let bans: Vec<_> = attribution
            .bans
            .iter()
            .map(|i| i.to_string().parse::<PackageName>().unwrap())
            .collect();
        assert!(
            !bans.iter().any(|b| self.spec.banned_packages.contains(b)),
            "banned twice: {attribution:?}"
        );
        let is_crashing = |b: &PackageName| self.crashing_packages.contains(b);
        let transaction = |name: &String| {
            self.hosts
                .get(name)?
                .update
                .as_ref()?
                .spec
                .transaction
                .as_ref()
        };
        let crashed = transaction(&attribution.node)
            .map(|t| t.packages.as_slice())
            .unwrap_or_default();
        let is_justified = bans.is_empty() || crashed.iter().any(is_crashing);
        assert!(
            is_justified,
            "harmless packages are banned: {attribution:?}\n{}",
            self.debug_dump()
        );
        self.spec.banned_packages.extend(bans);
    }

    fn act(&mut self, name: &str, action: PlanAction) {
        let host = self.hosts.get_mut(name).unwrap();
        if matches!(action, PlanAction::Finish { .. }) {
            self.canaries.record_end(host, &self.spec.banned_packages);
        }
        let spec = &mut host.update.as_mut().unwrap().spec;
        match action {
            PlanAction::SetDownload(request) => spec.download = request,
            PlanAction::FailDownload { retry, .. } => {
                spec.download = None;
                spec.retry = Some(retry);
            }
            PlanAction::Start { slot, transaction } => {
                assert!(
                    self.locks
                        .insert(slot, (name.to_owned(), host.uid.clone()))
                        .is_none(),
                    "slot {slot} was taken"
                );
                // The controller sometimes crashes between creating the Lease and writing the
                // transaction.
                if !self.dice.one_in(10) {
                    host.drain_observation = None;
                    spec.download = None;
                    spec.transaction = Some(*transaction);
                }
            }
            PlanAction::ReacquireSlot { slot } => {
                assert!(
                    self.locks
                        .insert(slot, (name.to_owned(), host.uid.clone()))
                        .is_none(),
                    "slot {slot} was taken"
                );
            }
            PlanAction::SetTransaction(transaction) => spec.transaction = Some(*transaction),
            PlanAction::ObservePods | PlanAction::Evict => {
                let budget = !self.faults_disabled && self.dice.one_in(6);
                let blockers = if budget {
                    vec![PodBlocker::Budget("PodDisruptionBudget web".into())]
                } else {
                    vec![]
                };
                let left = if budget || self.dice.one_in(3) { 2 } else { 0 };
                host.drain_observation = Some(DrainObservation {
                    at: self.now,
                    blockers,
                    left,
                    ready: left,
                });
            }
            PlanAction::RunJob(_) | PlanAction::RunPlanJob => {
                let state = match self.dice.roll(6) {
                    0 if !self.faults_disabled => {
                        JobState::Failed("Job x: BackoffLimitExceeded".into())
                    }
                    1 | 2 => JobState::Running,
                    _ => JobState::Done,
                };
                host.job = Some(JobObservation {
                    at: self.now,
                    state,
                });
            }
            PlanAction::CheckHealth => {
                host.baseline = Some(Baseline::empty(self.now));
                host.health = Some(Verdict::Passed);
            }
            PlanAction::Cordon => host.cordon = NodeCordon::Ours,
            PlanAction::Uncordon => host.cordon = NodeCordon::No,
            PlanAction::Finish { retry } => {
                let finished = spec.transaction.as_ref().unwrap();
                if finished.plan.is_some() && finished.failure.is_none() {
                    host.plan = None;
                }
                if finished.request.is_some() {
                    host.request = None;
                }
                *spec = spec.after_update(retry);
                if !self.dice.one_in(10) {
                    self.locks.retain(|_, (node, _)| node != name);
                }
            }
        }
    }

    /// Simulates one step of a host and its update agent.
    fn step_host(&mut self, name: &str) {
        let faults_disabled = self.faults_disabled;
        let host = self.hosts.get_mut(name).unwrap();
        if host.dead_until.is_some_and(|until| until > self.now) {
            host.ready = false;
            return;
        }
        if host.dead_until.take().is_some() {
            host.boot += 1;
        }
        if host.partitioned_until.is_some_and(|until| until > self.now) {
            host.ready = false;
            return;
        }
        host.partitioned_until = None;
        if !host.ready && (faults_disabled || self.dice.one_in(3)) {
            host.ready = true;
        }
        if host.cordon == NodeCordon::Theirs && self.dice.one_in(30) {
            host.cordon = NodeCordon::No;
        }
        // The update agent sometimes skips a step or is down for a while.
        if host.agent_down_until.is_some_and(|until| until > self.now) || self.dice.one_in(8) {
            return;
        }
        host.agent_down_until = None;
        self.report(name);
        self.download(name);
        self.work(name);
    }

    /// Advances the package download of a simulated host. The download can be slow, fail, or skip
    /// packages.
    fn download(&mut self, name: &str) {
        let host = self.hosts.get_mut(name).unwrap();
        if !is_downloading(host) {
            return;
        }
        let update = host.update.as_mut().unwrap();
        let request = update.spec.download.as_ref().unwrap();
        let skipped = uninstallable(&host.installed, &self.repository, &request.packages);
        let (outcome, skipped_packages) = match self.dice.roll(20) {
            0 if !self.faults_disabled => (Outcome::Failed, Vec::new()),
            1 if !self.faults_disabled => (Outcome::Done, request.packages.clone()),
            2..=9 if !self.faults_disabled => (Outcome::Running, Vec::new()),
            _ => (Outcome::Done, skipped),
        };
        update.status.as_mut().unwrap().download = Some(DownloadProgress {
            id: request.id.clone(),
            outcome,
            message: None,
            skipped_packages,
        });
    }

    fn report(&mut self, name: &str) {
        let host = self.hosts.get_mut(name).unwrap();
        let boot = boot_id(host);
        let update = host.update.as_mut().unwrap();
        let since = |package: &str, build: &Build| {
            if is_dated(package) {
                build.since
            } else {
                build.since.max(host.joined_at)
            }
        };
        let available = self
            .repository
            .iter()
            .filter(|(p, b)| host.installed.get(*p).is_none_or(|v| *v < b.version));
        let available = available
            .map(|(p, b)| AvailableUpdate::new(package_name(p, b.version), Time(since(p, b))))
            .collect();
        let now = Time(self.now + host.clock_offset);
        let status = update
            .status
            .get_or_insert_with(|| NodeUpdateStatus::new(now.clone()));
        status.reported_at = now.clone();
        status.packages = Some(UpdateListing {
            checked_at: Some(now),
            error: None,
            unreachable: Vec::new(),
            available,
            blocked: Vec::new(),
            replaced_updater: None,
        });
        self.builds
            .settle_dates(name, status, Some(host.joined_at), self.now);
        status.boot_id = Some(boot);
        status.has_vip = self.vip.as_deref() == Some(name);
        status.reboot.blocked_by = host.reboot_blocked.then(|| "no initrd".to_owned());
        status.reboot.needed = if host.needs_reboot {
            Tristate::Yes
        } else {
            Tristate::No
        };
    }

    fn work(&mut self, name: &str) {
        let servers: Vec<_> = self
            .hosts
            .iter()
            .filter(|(n, h)| h.server && h.ready && *n != name)
            .map(|(n, _)| n.clone())
            .collect();
        let (dice, faults_disabled) = (&mut self.dice, self.faults_disabled);
        let host = self.hosts.get_mut(name).unwrap();
        let update = host.update.as_mut().unwrap();
        let Some(transaction) = update.spec.transaction.clone() else {
            return;
        };
        // The Jobs of an upgrade Plan run these phases instead of the update agent.
        let by_jobs = matches!(transaction.phase, Phase::Downloading | Phase::Installing);
        if transaction.plan.is_some() && by_jobs {
            return;
        }
        let status = update.status.as_mut().unwrap();
        let before = status
            .progress
            .as_ref()
            .filter(|p| p.transaction == transaction.id && p.phase == transaction.phase);
        if before.is_some_and(|p| p.outcome != Outcome::Running) {
            return;
        }
        let install_started = host.install_started.as_ref() == Some(&transaction.id);
        let mut progress = AgentProgress {
            transaction: transaction.id.clone(),
            phase: transaction.phase,
            outcome: Outcome::Running,
            at: Time(self.now + host.clock_offset),
            message: None,
            cause: None,
            part: None,
            skipped_packages: status
                .progress
                .iter()
                .filter(|p| p.transaction == transaction.id)
                .flat_map(|p| p.skipped_packages.clone())
                .collect(),
            patches_skipped: false,
            drain_first: false,
        };
        let slow = !faults_disabled && dice.one_in(2);
        let fails = !faults_disabled && dice.one_in(15);
        match transaction.phase {
            Phase::Installing if host.install_crashed.as_ref() == Some(&transaction.id) => {
                progress.part = Some(Part::Packages);
                progress.outcome = Outcome::Crashed;
            }
            Phase::Installing if !install_started && !faults_disabled && dice.one_in(12) => {
                host.agent_down_until = Some(self.now + minutes(5 + dice.roll(100)));
                return;
            }
            // The installation fails to start.
            Phase::Installing if !install_started && fails => progress.outcome = Outcome::Failed,
            Phase::Installing if !install_started => {
                host.install_started = Some(transaction.id.clone());
                progress.part = Some(Part::Packages);
            }
            Phase::Installing if slow => progress.part = Some(Part::Packages),
            _ if slow => {}
            Phase::Checking if transaction.is_for_reboot() => progress.outcome = Outcome::Done,
            Phase::Checking | Phase::Draining | Phase::Confirming | Phase::RollingBack => return,
            Phase::Downloading if fails => progress.outcome = Outcome::Failed,
            Phase::Downloading => {
                progress.skipped_packages =
                    uninstallable(&host.installed, &self.repository, &transaction.packages);
                progress.outcome = Outcome::Done;
            }
            Phase::PreparingDrain | Phase::Verifying | Phase::Recovering | Phase::Broken => {
                progress.outcome = Outcome::Done;
            }
            Phase::ReleasingVip => {
                self.vip = dice.pick(&servers).or(self.vip.take());
                progress.outcome = Outcome::Done;
            }
            Phase::Installing => {
                progress.part = Some(Part::Packages);
                progress.skipped_packages =
                    uninstallable(&host.installed, &self.repository, &transaction.packages);
                let installs = || {
                    transaction
                        .packages
                        .iter()
                        .filter(|p| !progress.skipped_packages.contains(p))
                };
                let crash = installs().any(|p| self.crashing_packages.contains(p));
                if crash {
                    host.install_crashed = Some(transaction.id.clone());
                    host.boot += 1;
                }
                if crash {
                    match dice.roll(5) {
                        // The host hangs until a user power-cycles the host.
                        0 | 1 => {
                            host.dead_until = Some(
                                self.now
                                    + minutes(
                                        10 + dice.roll(if faults_disabled { 90 } else { 600 }),
                                    ),
                            );
                        }
                        // Only the installer hangs, and the node stays ready.
                        2 => host.agent_down_until = Some(self.now + minutes(10 + dice.roll(100))),
                        _ => progress.outcome = Outcome::Crashed,
                    }
                    if progress.outcome == Outcome::Running {
                        return;
                    }
                } else if fails {
                    progress.outcome = Outcome::Failed;
                } else {
                    progress.outcome = Outcome::Done;
                    host.needs_reboot |=
                        install(&mut host.installed, &self.repository, &transaction.packages);
                    status.reboot.needed = if host.needs_reboot {
                        Tristate::Yes
                    } else {
                        Tristate::No
                    };
                }
            }
            Phase::Rebooting => {
                if transaction.boot_id == status.boot_id {
                    host.boot += 1;
                    host.needs_reboot = host.always_needs_reboot;
                    host.ready = false;
                    host.dead_until =
                        (!faults_disabled && dice.one_in(10)).then(|| self.now + minutes(60));
                }
                return;
            }
            Phase::Finalizing => {
                if transaction.failure.is_none() {
                    status.last_update = Some(Time(self.now + host.clock_offset));
                }
                status.history.insert(
                    0,
                    UpdateRun::of_transaction(&transaction, self.now + host.clock_offset),
                );
                status.history.truncate(MAX_HISTORY_LEN);
                progress.outcome = Outcome::Done;
            }
        }
        status.progress = Some(progress);
    }

    /// Asserts the safety invariants for a decision of the planner.
    fn check(&self, decision: &UpdatePlan<'_>) {
        assert!(
            decision
                .nodes
                .iter()
                .map(|(n, _)| *n)
                .eq(self.hosts.keys().map(String::as_str)),
            "each node once"
        );
        let transaction = |host: &Host| {
            host.update
                .as_ref()
                .and_then(|u| u.spec.transaction.clone())
        };
        let holds = |name: &str| {
            self.locks
                .values()
                .any(|(n, uid)| n == name && self.hosts[n].uid == *uid)
        };
        let mut starts = Vec::new();
        let withdrawing = WaitReason::for_reason(Reason::Downloading);
        let mut waits = Vec::new();
        self.check_downloads(decision);
        let held = |server: bool| {
            self.locks.values().filter(move |(n, uid)| {
                self.hosts
                    .get(n)
                    .is_some_and(|h| h.uid == *uid && (h.server || !server))
            })
        };
        let held = |server: bool| held(server).map(|(n, _)| n).collect::<BTreeSet<_>>().len();
        let locks =
            |n: &&(&str, NextStep)| matches!(n.1, NextStep::Act(PlanAction::ReacquireSlot { .. }));
        let is_server = |n: &&(&str, NextStep)| self.hosts[n.0].server;
        let locked = decision.nodes.iter().filter(locks).count();
        assert!(
            locked == 0 || held(false) + locked <= self.allowed(),
            "too many leases\n{}",
            self.debug_dump()
        );
        let locked = decision
            .nodes
            .iter()
            .filter(locks)
            .filter(is_server)
            .count();
        assert!(
            locked == 0 || held(true) + locked <= 1,
            "two servers hold a lease\n{}",
            self.debug_dump()
        );
        let down = |phase: Phase| {
            matches!(
                phase,
                Phase::ReleasingVip
                    | Phase::PreparingDrain
                    | Phase::Draining
                    | Phase::Installing
                    | Phase::Rebooting
            )
        };
        let servers_down: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, h)| h.server && transaction(h).is_some_and(|t| down(t.phase)))
            .collect();
        let goes_down = |n: &&(&str, NextStep)| {
            is_server(n)
                && matches!(&n.1, NextStep::Act(PlanAction::SetTransaction(to)) if down(to.phase))
        };
        let go_down: Vec<_> = decision
            .nodes
            .iter()
            .filter(goes_down)
            .map(|(n, _)| *n)
            .collect();
        assert!(go_down.len() <= 1, "{go_down:?} at once");
        let enters = go_down
            .iter()
            .find(|n| servers_down.iter().all(|(other, _)| other != *n));
        assert!(
            enters.is_none() || servers_down.is_empty(),
            "{enters:?} though another server is down\n{}",
            self.debug_dump()
        );
        for (name, next) in &decision.nodes {
            let host = &self.hosts[*name];
            let status = host.update.as_ref().and_then(|u| u.status.as_ref());
            match next {
                NextStep::Act(PlanAction::Start { transaction, .. }) => {
                    starts.push((*name, host, transaction.as_ref()));
                }
                NextStep::Act(PlanAction::SetTransaction(to)) if to.waiting_for.is_some() => {
                    let from = transaction(host).unwrap();
                    assert_ne!(from.waiting_for, to.waiting_for);
                    assert_eq!((from.phase, &from.since), (to.phase, &to.since));
                }
                NextStep::Act(PlanAction::SetTransaction(to)) => {
                    let from = transaction(host).unwrap();
                    assert_ne!((from.phase, &from.failure), (to.phase, &to.failure));
                    assert_eq!(
                        (&from.id, &from.packages),
                        (&to.id, &to.packages),
                        "the ID and packages of a transaction never change"
                    );
                    // An interrupted installation resumes without these checks.
                    if to.phase == Phase::Installing && from.phase != Phase::Broken {
                        let banned = to
                            .packages
                            .iter()
                            .find(|p| self.spec.banned_packages.contains(p));
                        assert_eq!(
                            banned,
                            None,
                            "banned in the meantime\n{}",
                            self.debug_dump()
                        );
                        assert!(!(self.spec.suspend && self.spec.abort_on_suspend));
                        assert!(
                            !status.is_some_and(|s| s.has_vip) || !self.has_other_server(name),
                            "{name} installs while it holds the VIP\n{}",
                            self.debug_dump()
                        );
                    }
                    if matches!(
                        to.phase,
                        Phase::Installing | Phase::Rebooting | Phase::Draining
                    ) {
                        assert!(holds(name), "disrupted without an update slot");
                        assert!(
                            !host.server || self.tolerates_loss_of(name),
                            "etcd would lose quorum without {name}"
                        );
                    }
                    if to.phase == Phase::Rebooting {
                        assert!(host.cordon != NodeCordon::No, "rebooted without a drain");
                        assert_eq!(status.and_then(|s| s.reboot.blocked_by.as_ref()), None);
                    }
                }
                NextStep::Act(PlanAction::Uncordon) => {
                    assert_eq!(host.cordon, NodeCordon::Ours, "a cordon set by a user");
                }
                NextStep::Act(PlanAction::Finish { .. }) => {
                    assert_ne!(host.cordon, NodeCordon::Ours, "left cordoned");
                }
                // A node keeps its position in the queue while its download is withdrawn.
                NextStep::Act(PlanAction::SetDownload(None)) => {
                    waits.push((*name, host, &withdrawing));
                }
                NextStep::Act(_) => {}
                NextStep::Wait(wait) => waits.push((*name, host, wait)),
                NextStep::UpToDate => {
                    let lists = status
                        .and_then(|s| s.packages.as_ref())
                        .is_none_or(|l| !l.available.is_empty());
                    assert!(!lists, "{name} is up to date, but updates are available");
                }
            }
        }
        let busy: BTreeSet<_> = self
            .hosts
            .iter()
            .filter(|(n, h)| transaction(h).is_some() || holds(n))
            .map(|(n, _)| n.as_str())
            .collect();
        let unready = self
            .hosts
            .iter()
            .filter(|(n, h)| !h.ready && !busy.contains(n.as_str()))
            .count();
        assert!(
            starts.is_empty() || busy.len() + unready + starts.len() <= self.allowed(),
            "too many at once\n{}",
            self.debug_dump()
        );
        let servers = busy.iter().filter(|n| self.hosts[**n].server).count()
            + starts.iter().filter(|(_, h, _)| h.server).count();
        assert!(
            servers <= 1 || starts.iter().all(|(_, h, _)| !h.server),
            "two servers at once"
        );
        for (name, host, transaction) in &starts {
            self.check_start(name, host, transaction);
        }
        self.check_canaries(&starts);
        if self.scenario.groups {
            self.check_groups(&starts, &busy);
        } else {
            self.check_order(&starts, &waits);
        }
    }

    /// Asserts that the downloads in the planner's decision respect `maxConcurrent` and the
    /// maintenance windows, and precede every installation.
    fn check_downloads(&self, decision: &UpdatePlan<'_>) {
        let gate = window_gate(&self.spec.maintenance_windows, &[], self.now);
        let (mut running, mut requests) = (0, 0);
        for (name, next) in &decision.nodes {
            let host = &self.hosts[*name];
            let is_request = matches!(next, NextStep::Act(PlanAction::SetDownload(Some(_))));
            running += u32::from(is_request || is_downloading(host));
            requests += u32::from(is_request);
            let spec = &host.update.as_ref().unwrap().spec;
            assert!(spec.transaction.is_none() || (spec.download.is_none() && !is_request));
            if let NextStep::Act(PlanAction::Start { transaction, .. }) = next
                && !transaction.packages.is_empty()
            {
                let (request, progress) = download_of(host).expect("no download");
                let progress = progress.expect("the download has not started");
                assert_eq!(request.packages, transaction.packages);
                assert_eq!(progress.outcome, Outcome::Done);
                assert!(progress.skipped_packages.len() < request.packages.len());
            }
        }
        if requests > 0 {
            let settings = self.spec.download;
            assert!(
                running <= settings.max_concurrent,
                "too many downloads\n{}",
                self.debug_dump()
            );
            assert!(settings.outside_window || !matches!(gate, WindowGate::Closed(_)));
        }
    }

    /// Returns true if the simulated fleet has a ready server other than `name`.
    fn has_other_server(&self, name: &str) -> bool {
        let mut hosts = self.hosts.iter();
        hosts.any(|(other, host)| host.server && host.ready && other != name)
    }

    /// Asserts the group rules for each node that starts an update. No other node in the same rack
    /// may be unavailable, all updates in progress must belong to the same wave, and every package
    /// must have soaked in all earlier groups.
    fn check_groups(&self, starts: &[(&str, &Host, &UpdateTransaction)], busy: &BTreeSet<&str>) {
        let label = |host: &Host, key: &str| host.labels[key].clone();
        // Requests and upgrade Plans do not follow the order of the waves.
        let is_update = |t: &UpdateTransaction| t.plan.is_none() && t.request.is_none();
        let started: BTreeSet<_> = starts.iter().map(|(name, _, _)| *name).collect();
        let is_unavailable =
            |(name, host): &(&String, &Host)| !host.ready || busy.contains(name.as_str());
        let hosts = || self.hosts.iter();
        let mut racks: Vec<_> = hosts()
            .filter(|host| is_unavailable(host) && !started.contains(host.0.as_str()))
            .map(|(_, host)| label(host, "rack"))
            .collect();
        for (name, host, transaction) in starts {
            let rack = label(host, "rack");
            assert!(
                !racks.contains(&rack),
                "two unavailable nodes in {rack}\n{}",
                self.debug_dump()
            );
            racks.push(rack);
            let wave = |tier: &str| match tier {
                "dev" => 0,
                "test" | "lab" => 1,
                _ => 2,
            };
            let own = wave(&label(host, "tier"));
            let updated = |host: &Host| {
                let transaction = host.update.as_ref()?.spec.transaction.as_ref()?;
                let counts = transaction.phase != Phase::Broken && is_update(transaction);
                counts.then(|| wave(&label(host, "tier")))
            };
            let others = hosts().filter_map(|(_, host)| updated(host));
            let together = starts.iter().filter(|(_, _, t)| is_update(t));
            let together = together.map(|(_, host, _)| wave(&label(host, "tier")));
            assert!(
                !is_update(transaction) || others.chain(together).all(|other| other == own),
                "{name} starts while another wave is updated\n{}",
                self.debug_dump()
            );
            for group in &self.standings.groups {
                let (tier, soak) = match group.name.as_ref().map(updates_api::GroupName::as_str) {
                    Some("dev") => ("dev", 12),
                    Some("lab") => ("lab", 2),
                    Some(tier) => (tier, 0),
                    None => continue,
                };
                if wave(tier) >= own || group.nodes == 0 {
                    continue;
                }
                for package in transaction.packages.iter().filter(|p| p.name() != "k3s") {
                    let entry = group.updates.iter().find(|u| u.packages.contains(package));
                    let since = entry.and_then(|entry| entry.since.as_ref());
                    let has_soaked = since.is_some_and(|since| {
                        self.now.duration_since(since.0) >= SignedDuration::from_hours(soak)
                    });
                    assert!(
                        has_soaked,
                        "{name} gets {package} before {tier}\n{}",
                        self.debug_dump()
                    );
                }
            }
        }
    }

    fn allowed(&self) -> usize {
        match self.spec.max_unavailable {
            IntOrPercent::Nodes(n) => usize::try_from(n).unwrap(),
            IntOrPercent::Percent(p) => (self.hosts.len() * usize::from(p) / 100).max(1),
        }
    }

    fn check_start(&self, name: &str, host: &Host, transaction: &UpdateTransaction) {
        let is_request = transaction.request.is_some();
        let gate = window_gate(&self.spec.maintenance_windows, &[], self.now);
        assert!(
            is_request || !matches!(gate, WindowGate::Closed(_)),
            "outside of any window"
        );
        assert!(
            !self.spec.suspend
                && !host.labels.contains_key(updates_api::names::SUSPEND_LABEL)
                && host.ready
        );
        assert!(self.spec.blocking_alerts.is_none() || self.alerts == AlertState::Quiet);
        assert!(
            !host.server || self.tolerates_loss_of(name),
            "etcd would lose quorum without {name}"
        );
        let update = host.update.as_ref().unwrap();
        let digest = crate::eligibility::digest_of(&transaction.packages, &transaction.patches);
        let retry = update.spec.retry.as_ref();
        let retry = retry.filter(|r| r.due_digest.as_ref().is_none_or(|held| *held == digest));
        assert!(
            is_request
                || transaction.plan.is_some()
                || retry.is_none_or(|r| r.not_before.0 <= self.now),
            "too early after a failure"
        );
        let delay = 24
            * match update.spec.stage {
                updates_api::UpdateStage::Fast => 0,
                updates_api::UpdateStage::Slow => 14,
                updates_api::UpdateStage::Stable => 42,
            };
        let listed = &update
            .status
            .as_ref()
            .unwrap()
            .packages
            .as_ref()
            .unwrap()
            .available;
        for package in &transaction.packages {
            let item = listed
                .iter()
                .find(|i| i.name == *package)
                .expect("the node lists the package");
            let published = self
                .repository
                .get(package.name())
                .filter(|b| package_name(package.name(), b.version) == *package)
                .map(|b| b.since);
            for since in [Some(item.since.0), published].into_iter().flatten() {
                let old = self.now.duration_since(since) >= SignedDuration::from_hours(delay);
                assert!(old, "still within its delay: {package}");
            }
            assert!(
                !self.spec.banned_packages.contains(package),
                "banned: {package}"
            );
            assert!(
                !self.scenario.manual || self.spec.approved_packages.contains(package),
                "not approved: {package}"
            );
        }
        if transaction.is_reboot_only() && !is_request {
            assert!(host.needs_reboot, "rebooted although no reboot is required");
            let last = update
                .status
                .as_ref()
                .unwrap()
                .history
                .iter()
                .find(|run| run.failure.is_none() || run.rebooted);
            let last = last
                .filter(|run| run.rebooted)
                .map(|run| self.now.duration_since(run.started_at.0));
            assert!(
                last.is_none_or(|ago| ago >= SignedDuration::from_hours(4)),
                "rebooted again {last:?} after the last time"
            );
        }
    }

    fn tolerates_loss_of(&self, name: &str) -> bool {
        self.hosts
            .iter()
            .filter(|(n, h)| h.server && *n != name)
            .all(|(_, h)| h.ready)
    }

    /// Asserts that nodes start their updates in queue order: requests first, then the node with
    /// the oldest last attempt. Another server may start instead of the server that holds the VIP.
    fn check_order(
        &self,
        starts: &[(&str, &Host, &UpdateTransaction)],
        waits: &[(&str, &Host, &WaitReason)],
    ) {
        let last = |h: &Host| {
            h.update
                .as_ref()
                .and_then(|u| u.status.as_ref())
                .and_then(NodeUpdateStatus::last_attempt_at)
        };
        let starts = starts.iter().filter(|(_, _, t)| t.request.is_none());
        for (name, host, _) in starts {
            for (other, waiting, _) in waits
                .iter()
                // Agent nodes with an upgrade Plan wait for the servers.
                .filter(|(_, h, w)| w.reason == Reason::Queued && h.plan.is_none())
            {
                let older = (last(waiting), *other) < (last(host), *name);
                // A node may be overtaken if the node is a server that waits for another server, or
                // if a server starts instead of the server that holds the VIP.
                let has_vip = |h: &Host| {
                    h.update
                        .as_ref()
                        .and_then(|u| u.status.as_ref())
                        .is_some_and(|s| s.has_vip)
                };
                let is_substitute = waits
                    .iter()
                    .filter(|(_, h, _)| h.server && has_vip(h))
                    .any(|(n, h, _)| (last(h), *n) < (last(waiting), *other));
                assert!(
                    !older || waiting.server || (host.server && is_substitute),
                    "{other} should be before {name}\n{}",
                    self.debug_dump()
                );
            }
            let has_vip = |h: &Host| {
                h.update
                    .as_ref()
                    .and_then(|u| u.status.as_ref())
                    .is_some_and(|s| s.has_vip)
            };
            if has_vip(host) {
                // A server with an outdated report may also still claim the VIP.
                let others = waits
                    .iter()
                    .filter(|(_, h, w)| h.server && !has_vip(h) && w.reason == Reason::Queued);
                assert_eq!(
                    others.count(),
                    0,
                    "the server that holds the VIP is updated last"
                );
            }
        }
    }

    pub fn is_done(&self) -> bool {
        let done = |h: &Host| {
            let listed = h
                .update
                .as_ref()
                .and_then(|u| u.status.as_ref())
                .and_then(|s| s.packages.as_ref());
            h.update
                .as_ref()
                .is_some_and(|u| u.spec.transaction.is_none())
                && listed
                    .is_some_and(|l| l.available.iter().all(|i| self.is_blocked_by_ban(&i.name)))
        };
        self.hosts
            .values()
            .all(|h| done(h) && !h.needs_reboot && h.plan.is_none())
            && self.locks.is_empty()
    }

    /// Returns true if a package or its dependency is banned.
    fn is_blocked_by_ban(&self, package: &PackageName) -> bool {
        let banned = |name: &str| {
            self.repository.get(name).is_some_and(|b| {
                self.spec
                    .banned_packages
                    .contains(&package_name(name, b.version))
            })
        };
        self.spec.banned_packages.contains(package)
            || dependency_of(package.name()).is_some_and(banned)
    }

    pub fn check_final_state(&self) {
        assert!(
            self.hosts.values().all(|h| h.cordon != NodeCordon::Ours),
            "{}",
            self.debug_dump()
        );
    }

    pub fn debug_dump(&self) -> String {
        let (nodes, canary) = self.with_input(|input| {
            let decision = plan_updates(input, self.now);
            (
                decision
                    .nodes
                    .iter()
                    .map(|(n, next)| format!("{n}: {next:?}"))
                    .collect::<Vec<_>>()
                    .join("\n"),
                decision.standings.canary,
            )
        });
        let reboots: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, h)| h.needs_reboot)
            .map(|(n, _)| n)
            .collect();
        let log = self
            .log
            .iter()
            .rev()
            .take(40)
            .rev()
            .cloned()
            .collect::<Vec<_>>()
            .join("\n");
        format!(
            "{}\nreboots {reboots:?} locks {:?} {canary:?} bans {:?}\n{nodes}\n{log}",
            self.now, self.locks, self.spec.banned_packages
        )
    }
}

/// Returns the packages that a simulated host cannot install. Such a package is no longer in the
/// repository, or has a dependency that is neither installed nor installable from `packages`.
fn uninstallable(
    installed: &BTreeMap<String, u32>,
    repository: &BTreeMap<String, Build>,
    packages: &[PackageName],
) -> Vec<PackageName> {
    let newest = |name: &str| repository.get(name).map(|b| package_name(name, b.version));
    let has = |name: &str| {
        repository
            .get(name)
            .is_none_or(|b| installed.get(name) == Some(&b.version))
    };
    let mut installs: Vec<_> = packages
        .iter()
        .filter(|p| newest(p.name()).as_ref() == Some(p))
        .collect();
    loop {
        let is_available = |name: &str| has(name) || installs.iter().any(|p| p.name() == name);
        let (installable, blocked): (Vec<_>, Vec<_>) = installs
            .iter()
            .partition(|p| dependency_of(p.name()).is_none_or(is_available));
        if blocked.is_empty() {
            return packages
                .iter()
                .filter(|p| !installable.contains(p))
                .cloned()
                .collect();
        }
        installs = installable;
    }
}

/// Installs the installable packages on a simulated host. Returns true if the host then requires a
/// reboot.
fn install(
    installed: &mut BTreeMap<String, u32>,
    repository: &BTreeMap<String, Build>,
    packages: &[PackageName],
) -> bool {
    let uninstallable = uninstallable(installed, repository, packages);
    let installs: Vec<_> = packages
        .iter()
        .filter(|p| !uninstallable.contains(p))
        .collect();
    for package in &installs {
        let build = &repository[package.name()];
        assert!(!build.crashes);
        installed.insert(package.name().to_owned(), build.version);
    }
    installs.iter().any(|p| p.name() == "kernel")
}

pub fn describe_action(action: &PlanAction) -> String {
    match action {
        PlanAction::Start { slot, transaction } if transaction.describe_operation().is_some() => {
            format!(
                "starts in {slot}: {}",
                transaction.describe_operation().unwrap()
            )
        }
        PlanAction::Start { slot, transaction } => {
            let packages = transaction.packages.iter().map(ToString::to_string);
            let items: Vec<_> = packages
                .chain(transaction.patches.iter().map(ToString::to_string))
                .collect();
            format!("starts in {slot}: {items:?}")
        }
        PlanAction::SetTransaction(t) => format!(
            "goes to {} {:?}",
            t.phase,
            t.failure.as_ref().map(|f| &f.reason)
        ),
        PlanAction::Finish { retry } => {
            format!("ends {:?}", retry.as_ref().map(|r| &r.failure.reason))
        }
        PlanAction::SetDownload(Some(request)) => {
            let packages: Vec<_> = request.packages.iter().map(PackageName::name).collect();
            format!("downloads {}", packages.join(" "))
        }
        PlanAction::SetDownload(None) => "withdraws its download".into(),
        PlanAction::FailDownload { failure, retry } => {
            let delay = retry.not_before.0.duration_since(failure.at.0);
            format!("backs off for {delay:#} after {}", failure.reason)
        }
        other => format!("{other:?}"),
    }
}
