use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::api::{
    AgentProgress, Answer, Approval, AvailableUpdate, CrashBans, DownloadProgress, DownloadRequest,
    DrainSettings, GroupStandings, HISTORY, NodeUpdate, NodeUpdateStatus, Outcome, Part, Phase,
    Reason, Reboots, UpdateListing, UpdateManagerSpec, UpdateRun, UpdateTransaction,
};
use crate::node_status::{self, desired_specs};
use crate::planner::simulation::finish_download;
use crate::planner::{
    AlertState, CrashAttribution, DrainObservation, EtcdState, EtcdVoter, JobObservation, JobState,
    NextStep, NodeCordon, NodeInput, PlanAction, PlanInput, PodBlocker, SlotLease, UpdatePlan,
    WaitReason, plan_updates,
};
use crate::upgrade_plan::{DuePlan, PlanRun};
use crate::{
    IntOrPercent, MaintenanceWindow, NodeRequest, PackageName, PublicationDates, TransactionId,
    WindowGate, window_gate,
};

/// What kind of life.
#[derive(Debug, Clone, Copy, Default)]
pub struct Kind {
    pub manual: bool,
    /// Each node has a Plan to carry out.
    pub plans: bool,
    /// Nodes belong to groups, and stand in racks.
    pub groups: bool,
}

/// Numbers by chance, the same for the same seed (xorshift64*).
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

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Host {
    uid: String,
    labels: BTreeMap<String, String>,
    update: Option<NodeUpdate>,
    installed: BTreeMap<String, u32>,
    ready: bool,
    /// Hung, or without power, until then.
    dead_until: Option<Timestamp>,
    /// Without network until then.
    cut_until: Option<Timestamp>,
    /// Its agent can neither do nor say anything until then.
    mute_until: Option<Timestamp>,
    server: bool,
    cordon: NodeCordon,
    look: Option<DrainObservation>,
    job: Option<JobObservation>,
    /// Until it is carried out.
    plan: Option<DuePlan>,
    request: Option<NodeRequest>,
    boot: u64,
    needs_reboot: bool,
    /// No reboot is a cure.
    stubborn: bool,
    /// True if the host reports that a reboot is unsafe.
    reboot_blocked: bool,
    /// This one's installation was begun.
    begun: Option<TransactionId>,
    /// In the middle of this one's installation it crashed.
    died: Option<TransactionId>,
    born: Timestamp,
    /// By so much its clock is ahead.
    clock: SignedDuration,
}

/// A Plan for servers, which only cordons them, or one for agents, which waits for that.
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

fn is_put_off(host: &Host, plan: &DuePlan, now: Timestamp) -> bool {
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

/// A version of a package.
struct Build {
    version: u32,
    since: Timestamp,
    crashes: bool,
}

/// What the controller saw of a node last, and since when.
struct Seen {
    ready: bool,
    progress: Option<AgentProgress>,
    since: Timestamp,
}

pub struct Fleet {
    dice: Dice,
    now: Timestamp,
    /// The API cannot be reached until then.
    away_until: Option<Timestamp>,
    seen: BTreeMap<String, Seen>,
    builds: PublicationDates,
    /// The cluster keeps its data elsewhere.
    external: bool,
    /// In so many passes on end something was learnt.
    lessons: usize,
    spec: UpdateManagerSpec,
    standings: GroupStandings,
    hosts: BTreeMap<String, Host>,
    locks: BTreeMap<u32, (String, String)>,
    repository: BTreeMap<String, Build>,
    culprits: BTreeSet<PackageName>,
    vip: Option<String>,
    alerts: AlertState,
    requested: Option<(String, Timestamp)>,
    understood: bool,
    born: u64,
    peace: bool,
    kind: Kind,
    log: Vec<String>,
}

fn named(package: &str, version: u32) -> PackageName {
    format!("{package}-{version}-1.noarch").parse().unwrap()
}

fn boot_id(host: &Host) -> crate::BootId {
    let uid = u64::from_str_radix(&host.uid, 16).unwrap();
    format!("{:08x}-0000-0000-0000-{:012x}", uid, host.boot)
        .parse()
        .unwrap()
}

/// Whose newest build each needs, of the packages that need any.
fn needs(package: &str) -> Option<&'static str> {
    match package {
        "vim" => Some("zsh"),
        "zsh" => Some("vim"),
        "sed" => Some("glibc"),
        _ => None,
    }
}

/// Whose repository says when they were published.
fn is_dated(package: &str) -> bool {
    !matches!(package, "bash" | "sed" | "k3s")
}

fn minutes(n: u64) -> SignedDuration {
    SignedDuration::from_mins(i64::try_from(n).unwrap())
}

impl Fleet {
    pub fn new(seed: u64, kind: Kind) -> Self {
        let mut fleet = Self {
            dice: Dice(seed | 1),
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            away_until: None,
            seen: BTreeMap::new(),
            builds: PublicationDates::default(),
            external: false,
            lessons: 0,
            spec: UpdateManagerSpec {
                crash_bans: CrashBans::REFERENCE,
                ..UpdateManagerSpec::default()
            },
            standings: GroupStandings::default(),
            hosts: BTreeMap::new(),
            locks: BTreeMap::new(),
            repository: BTreeMap::new(),
            culprits: BTreeSet::new(),
            vip: None,
            alerts: AlertState::Quiet,
            requested: None,
            understood: true,
            born: 0,
            peace: false,
            kind,
            log: vec![],
        };
        if kind.manual {
            fleet.spec.approval = Approval::Manual;
        }
        if kind.groups {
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

    /// So many nodes with so many packages each.
    pub fn large(nodes: usize, packages: usize, young: bool) -> Self {
        let mut fleet = Self::new(7, Kind::default());
        fleet.hosts.clear();
        fleet.repository.clear();
        (0..nodes)
            .for_each(|n| fleet.join_as(format!("{}{n}", if n < 5 { "s" } else { "a" }), n < 5));
        for n in 0..packages {
            let since = if young {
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
        fleet.spec.banned_packages = (0..100).map(|n| named(&format!("banned-{n}"), 1)).collect();
        fleet.prepare();
        let names: Vec<_> = fleet.hosts.keys().cloned().collect();
        for name in &names {
            fleet.report(name);
        }
        fleet
    }

    /// Finishes the download of every node that may download, regardless of `maxConcurrent`.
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

    /// Summarizes the decision after all downloads: the starts, and the number of nodes per reason.
    pub fn decided(&mut self) -> String {
        self.finish_downloads();
        self.with_input(|input| {
            let mut waits = BTreeMap::<String, usize>::new();
            let mut said = Vec::new();
            for (name, next) in plan_updates(input, self.now).nodes {
                match next {
                    NextStep::Act(action) => said.push(format!(
                        "{name} {}",
                        short(&action).split(':').next().unwrap_or_default()
                    )),
                    NextStep::Wait(wait) => {
                        *waits.entry(wait.reason.as_str().to_owned()).or_default() += 1;
                    }
                    NextStep::UpToDate => *waits.entry("Rest".into()).or_default() += 1,
                }
            }
            said.into_iter()
                .chain(waits.into_iter().map(|(why, n)| format!("{n} {why}")))
                .collect::<Vec<_>>()
                .join(", ")
        })
    }

    pub fn edit(&mut self, edit: impl FnOnce(&mut UpdateManagerSpec)) {
        edit(&mut self.spec);
    }

    pub fn misunderstand(&mut self) {
        self.understood = false;
    }

    pub fn request(&mut self, name: &str) {
        self.requested = Some((name.to_owned(), self.now));
    }

    pub fn give_the_vip_to(&mut self, name: &str) {
        self.vip = Some(name.to_owned());
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        for name in &names {
            self.report(name);
        }
    }

    pub fn time_of_a_decision(&self) -> Duration {
        self.with_input(|input| {
            let began = Instant::now();
            let decision = plan_updates(input, self.now);
            let took = began.elapsed();
            assert_eq!(decision.nodes.len(), self.hosts.len());
            took
        })
    }

    fn join(&mut self, server: bool) {
        // now and then one has the name of one that is gone
        let name = format!("{}{}", if server { "s" } else { "a" }, self.born % 16);
        let name = if self.hosts.contains_key(&name) {
            format!("{name}-{}", self.born)
        } else {
            name
        };
        self.join_as(name, server);
    }

    fn join_as(&mut self, name: String, server: bool) {
        self.born += 1;
        let mut host = Host {
            uid: format!("{:x}", self.born),
            labels: BTreeMap::new(),
            update: None,
            installed: BTreeMap::new(),
            ready: true,
            dead_until: None,
            cut_until: None,
            mute_until: None,
            server,
            cordon: NodeCordon::No,
            look: None,
            job: None,
            plan: self.kind.plans.then(|| due_plan(server)),
            request: None,
            boot: 1,
            needs_reboot: false,
            stubborn: false,
            reboot_blocked: false,
            begun: None,
            died: None,
            born: self.now,
            clock: SignedDuration::ZERO,
        };
        if self.kind.groups {
            let tier = self.dice.pick(&["dev", "test", "lab", "prod"]).unwrap();
            let rack = self.dice.pick(&["r1", "r2", "r3"]).unwrap();
            let labels = [("tier", tier), ("rack", rack)];
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
            host.labels.extend(labels);
        }
        self.hosts.insert(name, host);
    }

    fn publish(&mut self, package: &str) {
        let crashes = !self.peace && package != "k3s" && self.dice.one_in(12);
        let version = self.repository.get(package).map_or(1, |b| b.version + 1);
        if crashes {
            self.culprits.insert(named(package, version));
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

    /// Something that nobody asked for.
    pub fn disturb(&mut self) {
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
                let label = crate::names::SUSPEND_LABEL.to_owned();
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
                    .insert(crate::names::POLICY_LABEL.into(), policy.into());
            }
            14 => {
                // by hand, and taken back by hand
                let packages: Vec<_> = self
                    .repository
                    .iter()
                    .map(|(p, b)| named(p, b.version))
                    .collect();
                let package = self.dice.pick(&packages).unwrap();
                let before = self.spec.banned_packages.len();
                self.spec
                    .banned_packages
                    .retain(|p| *p != package || self.culprits.contains(p));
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
            22 | 23 => self.away_until = Some(self.now + minutes(5 + self.dice.roll(200))),
            24 | 25 => {
                self.hosts.get_mut(&name).unwrap().cut_until =
                    Some(self.now + minutes(5 + self.dice.roll(200)));
            }
            26 => {
                let (ahead, by) = (self.dice.one_in(2), minutes(self.dice.roll(600)));
                self.hosts.get_mut(&name).unwrap().clock = if ahead { by } else { -by };
            }
            27 => {
                let stubborn = self.dice.one_in(2);
                let host = self.hosts.get_mut(&name).unwrap();
                host.stubborn = stubborn;
                host.needs_reboot |= stubborn;
            }
            28 => {
                // somebody installs what can be installed
                let host = self.hosts.get_mut(&name).unwrap();
                let all: Vec<_> = self
                    .repository
                    .iter()
                    .filter(|(_, b)| !b.crashes)
                    .map(|(p, b)| named(p, b.version))
                    .collect();
                let package = self.dice.pick(&all).into_iter().collect::<Vec<_>>();
                host.needs_reboot |= install(&mut host.installed, &self.repository, &package);
            }
            // kubectl delete nodeupdate
            29 => self.hosts.get_mut(&name).unwrap().update = None,
            30 if self.dice.one_in(4) => self.hosts.get_mut(&name).unwrap().server = true,
            31 => {
                let mut job = || self.dice.one_in(2).then(|| "hook".parse().unwrap());
                (self.spec.pre_drain_job, self.spec.post_update_job) = (job(), job());
            }
            32 | 33 if self.kind.plans => {
                let reboot = self.dice.one_in(2);
                let request = NodeRequest {
                    at: Time(self.now),
                    command: (!reboot).then(|| "tidy".parse().unwrap()),
                    drain: false,
                    reboot,
                };
                let all = self.dice.one_in(2);
                let asked = self
                    .hosts
                    .iter_mut()
                    .filter(|(host, _)| all || **host == name);
                asked.for_each(|(_, host)| host.request = Some(request.clone()));
            }
            34 => {
                self.spec.download.max_concurrent = self.dice.pick(&[1, 2, 3]).unwrap();
                self.spec.download.outside_window = self.dice.one_in(2);
            }
            35 => self.hosts.get_mut(&name).unwrap().reboot_blocked = self.dice.one_in(3),
            _ => {}
        }
        if self.kind.manual && self.dice.one_in(20) {
            self.approve();
        }
    }

    fn approve(&mut self) {
        self.spec.approved_packages = self
            .repository
            .iter()
            .map(|(p, b)| named(p, b.version))
            .collect();
        self.spec.approved_reboots = self.hosts.values().map(boot_id).collect();
    }

    /// Nothing is published, edited or broken any more.
    pub fn leave_in_peace(&mut self) {
        self.peace = true;
        self.alerts = AlertState::Quiet;
        self.spec = UpdateManagerSpec {
            banned_packages: self
                .spec
                .banned_packages
                .iter()
                .filter(|p| self.culprits.contains(p))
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
            host.labels.remove(crate::names::SUSPEND_LABEL);
            host.ready = true;
            host.stubborn = false;
            host.reboot_blocked = false;
        }
    }

    /// `NodeUpdates`, as the controller's other half makes them; those of nodes that are gone go
    /// with them, and so do leases.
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
        if self.peace || !self.dice.one_in(3) {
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
                look: h.look.as_ref(),
                job: h.job.as_ref(),
                request: h.request.as_ref(),
                plan: h
                    .plan
                    .as_ref()
                    .filter(|plan| !is_put_off(h, plan, self.now)),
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
            EtcdState::Elsewhere
        } else {
            EtcdState::Voters(voters.collect())
        };
        let spec = Some(&self.spec).filter(|_| self.understood);
        f(&PlanInput {
            spec,
            holds: &[],
            standings: &self.standings,
            cluster_reports: &[],
            nodes: &nodes,
            locks: &locks,
            etcd: &etcd,
            operation: None,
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
        if self.away_until.is_some_and(|until| self.now < until) {
            return;
        }
        // the controller that leads then is another one
        if self.away_until.take().is_some() || self.dice.one_in(60) {
            self.seen.clear();
        }
        self.prepare();
        let names: Vec<_> = self.hosts.keys().cloned().collect();
        for name in &names {
            self.host(name);
        }
        if self.kind.manual && self.peace {
            self.approve();
        }
        self.watch();
        let (nodes, unlock, attribution, failed, standings) = self.with_input(|input| {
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
                decision.failed,
                decision.standings,
            )
        });
        // now and then the controller dies before it has written them
        if standings != self.standings && !self.dice.one_in(10) {
            self.standings = standings;
        }
        assert!(
            failed.iter().all(|f| f.failed > 0 && f.failed <= f.nodes),
            "{failed:?}"
        );
        for slot in unlock {
            self.locks.remove(&slot);
        }
        self.lessons = if attribution.is_some() {
            self.lessons + 1
        } else {
            0
        };
        assert!(
            self.lessons < 40,
            "it never stops learning: {attribution:?}\n{}",
            self.shown()
        );
        if let Some(attribution) = attribution {
            return self.learn(&attribution);
        }
        for (name, next) in nodes {
            if let NextStep::Act(action) = next {
                self.log
                    .push(format!("{} {name} {}", self.now, short(&action)));
                // now and then the controller dies before it has done so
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
                Seen {
                    ready,
                    progress,
                    since: before.map_or(self.now, |b| b.since),
                },
            ))
        });
        self.seen = seen.collect();
    }

    fn learn(&mut self, attribution: &CrashAttribution) {
        self.log
            .push(format!("{} learnt {attribution:?}", self.now));
        let bans: Vec<_> = attribution
            .bans
            .iter()
            .map(|i| i.to_string().parse::<PackageName>().unwrap())
            .collect();
        assert!(
            !bans.iter().any(|b| self.spec.banned_packages.contains(b)),
            "banned twice: {attribution:?}"
        );
        let guilty = |b: &PackageName| self.culprits.contains(b);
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
        let fair = bans.is_empty() || crashed.iter().any(guilty);
        assert!(
            fair,
            "innocents are banned: {attribution:?}\n{}",
            self.shown()
        );
        self.spec.banned_packages.extend(bans);
    }

    fn act(&mut self, name: &str, action: PlanAction) {
        let host = self.hosts.get_mut(name).unwrap();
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
                // died in between
                if !self.dice.one_in(10) {
                    host.look = None;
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
                let budget = !self.peace && self.dice.one_in(6);
                let blockers = if budget {
                    vec![PodBlocker::Budget("PodDisruptionBudget web".into())]
                } else {
                    vec![]
                };
                let left = if budget || self.dice.one_in(3) { 2 } else { 0 };
                host.look = Some(DrainObservation {
                    at: self.now,
                    blockers,
                    left,
                });
            }
            PlanAction::RunJob(_) | PlanAction::RunPlanJob => {
                let state = match self.dice.roll(6) {
                    0 if !self.peace => JobState::Failed("Job x: BackoffLimitExceeded".into()),
                    1 | 2 => JobState::Running,
                    _ => JobState::Done,
                };
                host.job = Some(JobObservation {
                    at: self.now,
                    state,
                });
            }
            PlanAction::Cordon => host.cordon = NodeCordon::Ours,
            PlanAction::Uncordon => host.cordon = NodeCordon::No,
            PlanAction::Finish { retry } => {
                let over = spec.transaction.as_ref().unwrap();
                if over.plan.is_some() && over.failure.is_none() {
                    host.plan = None;
                }
                if over.request.is_some() {
                    host.request = None;
                }
                *spec = spec.after_update(retry);
                if !self.dice.one_in(10) {
                    self.locks.retain(|_, (node, _)| node != name);
                }
            }
        }
    }

    /// What host and agent do meanwhile.
    fn host(&mut self, name: &str) {
        let peace = self.peace;
        let host = self.hosts.get_mut(name).unwrap();
        if host.dead_until.is_some_and(|until| until > self.now) {
            host.ready = false;
            return;
        }
        if host.dead_until.take().is_some() {
            host.boot += 1;
        }
        if host.cut_until.is_some_and(|until| until > self.now) {
            host.ready = false;
            return;
        }
        host.cut_until = None;
        if !host.ready && (peace || self.dice.one_in(3)) {
            host.ready = true;
        }
        if host.cordon == NodeCordon::Theirs && self.dice.one_in(30) {
            host.cordon = NodeCordon::No;
        }
        // silent for a while
        if host.mute_until.is_some_and(|until| until > self.now) || self.dice.one_in(8) {
            return;
        }
        host.mute_until = None;
        self.report(name);
        self.download(name);
        self.work(name);
    }

    /// Advances the host's download, which can be slow, fail, or skip packages.
    fn download(&mut self, name: &str) {
        let host = self.hosts.get_mut(name).unwrap();
        if !is_downloading(host) {
            return;
        }
        let update = host.update.as_mut().unwrap();
        let request = update.spec.download.as_ref().unwrap();
        let skipped = left_out(&host.installed, &self.repository, &request.packages);
        let (outcome, skipped_packages) = match self.dice.roll(20) {
            0 if !self.peace => (Outcome::Failed, Vec::new()),
            1 if !self.peace => (Outcome::Done, request.packages.clone()),
            2..=9 if !self.peace => (Outcome::Running, Vec::new()),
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
                build.since.max(host.born)
            }
        };
        let available = self
            .repository
            .iter()
            .filter(|(p, b)| host.installed.get(*p).is_none_or(|v| *v < b.version));
        let available = available
            .map(|(p, b)| AvailableUpdate {
                name: named(p, b.version),
                since: Time(since(p, b)),
                security: None,
            })
            .collect();
        let now = Time(self.now + host.clock);
        let status = update
            .status
            .get_or_insert_with(|| NodeUpdateStatus::new(now.clone()));
        status.reported_at = now.clone();
        status.packages = Some(UpdateListing {
            checked_at: Some(now),
            error: None,
            unreachable: Vec::new(),
            available,
        });
        self.builds
            .settle_dates(name, status, Some(host.born), self.now);
        status.boot_id = Some(boot);
        status.has_vip = self.vip.as_deref() == Some(name);
        status.reboot.blocked_by = host.reboot_blocked.then(|| "no initrd".to_owned());
        status.reboot.needed = if host.needs_reboot {
            Answer::Yes
        } else {
            Answer::No
        };
    }

    fn work(&mut self, name: &str) {
        let servers: Vec<_> = self
            .hosts
            .iter()
            .filter(|(n, h)| h.server && h.ready && *n != name)
            .map(|(n, _)| n.clone())
            .collect();
        let (dice, peace) = (&mut self.dice, self.peace);
        let host = self.hosts.get_mut(name).unwrap();
        let update = host.update.as_mut().unwrap();
        let Some(transaction) = update.spec.transaction.clone() else {
            return;
        };
        // those are its Jobs' business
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
        let begun = host.begun.as_ref() == Some(&transaction.id);
        let mut progress = AgentProgress {
            transaction: transaction.id.clone(),
            phase: transaction.phase,
            outcome: Outcome::Running,
            at: Time(self.now + host.clock),
            message: None,
            part: None,
            skipped_packages: vec![],
            patches_skipped: false,
            drain_first: false,
        };
        let slow = !peace && dice.one_in(2);
        let fails = !peace && dice.one_in(15);
        match transaction.phase {
            Phase::Installing if host.died.as_ref() == Some(&transaction.id) => {
                progress.part = Some(Part::Packages);
                progress.outcome = Outcome::Crashed;
            }
            Phase::Installing if !begun && !peace && dice.one_in(12) => {
                host.mute_until = Some(self.now + minutes(5 + dice.roll(100)));
                return;
            }
            // it could not be started
            Phase::Installing if !begun && fails => progress.outcome = Outcome::Failed,
            Phase::Installing if !begun => {
                host.begun = Some(transaction.id.clone());
                progress.part = Some(Part::Packages);
            }
            Phase::Installing if slow => progress.part = Some(Part::Packages),
            _ if slow => {}
            Phase::Checking | Phase::Draining => return,
            Phase::Downloading if fails => progress.outcome = Outcome::Failed,
            Phase::Downloading => {
                progress.skipped_packages =
                    left_out(&host.installed, &self.repository, &transaction.packages);
                progress.outcome = Outcome::Done;
            }
            Phase::PreparingDrain | Phase::Verifying | Phase::Broken => {
                progress.outcome = Outcome::Done;
            }
            Phase::ReleasingVip => {
                self.vip = dice.pick(&servers).or(self.vip.take());
                progress.outcome = Outcome::Done;
            }
            Phase::Installing => {
                progress.part = Some(Part::Packages);
                progress.skipped_packages =
                    left_out(&host.installed, &self.repository, &transaction.packages);
                let installs = || {
                    transaction
                        .packages
                        .iter()
                        .filter(|p| !progress.skipped_packages.contains(p))
                };
                let crash = installs().any(|p| self.culprits.contains(p));
                if crash {
                    host.died = Some(transaction.id.clone());
                    host.boot += 1;
                }
                if crash {
                    match dice.roll(5) {
                        // hangs, and is switched off and on by somebody
                        0 | 1 => {
                            host.dead_until = Some(
                                self.now + minutes(10 + dice.roll(if peace { 90 } else { 600 })),
                            );
                        }
                        // only what installs hangs
                        2 => host.mute_until = Some(self.now + minutes(10 + dice.roll(100))),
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
                        Answer::Yes
                    } else {
                        Answer::No
                    };
                }
            }
            Phase::Rebooting => {
                if transaction.boot_id == status.boot_id {
                    host.boot += 1;
                    host.needs_reboot = host.stubborn;
                    host.ready = false;
                    host.dead_until = (!peace && dice.one_in(10)).then(|| self.now + minutes(60));
                }
                return;
            }
            Phase::Finalizing => {
                if transaction.failure.is_none() {
                    status.last_update = Some(Time(self.now + host.clock));
                }
                status.history.insert(
                    0,
                    UpdateRun::of_transaction(&transaction, self.now + host.clock),
                );
                status.history.truncate(HISTORY);
                progress.outcome = Outcome::Done;
            }
        }
        status.progress = Some(progress);
    }

    /// What must never be.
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
            self.shown()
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
            self.shown()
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
            self.shown()
        );
        for (name, next) in &decision.nodes {
            let host = &self.hosts[*name];
            let status = host.update.as_ref().and_then(|u| u.status.as_ref());
            match next {
                NextStep::Act(PlanAction::Start { transaction, .. }) => {
                    starts.push((*name, host, transaction.as_ref()));
                }
                NextStep::Act(PlanAction::SetTransaction(to)) => {
                    let from = transaction(host).unwrap();
                    assert_ne!(from.phase, to.phase);
                    assert_eq!(
                        (&from.id, &from.packages),
                        (&to.id, &to.packages),
                        "what was decided stays"
                    );
                    // what was lost in the middle is brought to its end
                    if to.phase == Phase::Installing && from.phase != Phase::Broken {
                        let banned = to
                            .packages
                            .iter()
                            .find(|p| self.spec.banned_packages.contains(p));
                        assert_eq!(banned, None, "banned in the meantime\n{}", self.shown());
                        assert!(!(self.spec.suspend && self.spec.abort_on_suspend));
                        assert!(
                            !status.is_some_and(|s| s.has_vip) || !self.has_other_server(name),
                            "{name} installs while it holds the VIP\n{}",
                            self.shown()
                        );
                    }
                    if matches!(
                        to.phase,
                        Phase::Installing | Phase::Rebooting | Phase::Draining
                    ) {
                        assert!(holds(name), "disturbed without its lock");
                        assert!(
                            !host.server || self.bears_loss_of(name),
                            "{name} would cost the quorum"
                        );
                    }
                    if to.phase == Phase::Rebooting {
                        assert!(
                            host.cordon != NodeCordon::No,
                            "rebooted with its pods on it"
                        );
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
                    assert!(!lists, "{name} rests, though something is available");
                }
            }
        }
        let busy: BTreeSet<_> = self
            .hosts
            .iter()
            .filter(|(n, h)| transaction(h).is_some() || holds(n))
            .map(|(n, _)| n.as_str())
            .collect();
        let away = self
            .hosts
            .iter()
            .filter(|(n, h)| !h.ready && !busy.contains(n.as_str()))
            .count();
        assert!(
            starts.is_empty() || busy.len() + away + starts.len() <= self.allowed(),
            "too many at once\n{}",
            self.shown()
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
        if self.kind.groups {
            self.check_groups(&starts, &busy);
        } else {
            self.check_order(&starts, &waits);
        }
    }

    /// Checks that downloads respect the limit and the windows, and precede every installation.
    fn check_downloads(&self, decision: &UpdatePlan<'_>) {
        let gate = window_gate(&self.spec.maintenance_windows, self.now);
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
                self.shown()
            );
            assert!(settings.outside_window || !matches!(gate, WindowGate::Closed(_)));
        }
    }

    /// Returns true if a ready server other than `name` exists.
    fn has_other_server(&self, name: &str) -> bool {
        let mut hosts = self.hosts.iter();
        hosts.any(|(other, host)| host.server && host.ready && other != name)
    }

    /// Whoever starts shares its rack with nobody who is away, and its wave with all who are
    /// updated; and it gets nothing that an earlier group has not had for long enough.
    fn check_groups(&self, starts: &[(&str, &Host, &UpdateTransaction)], busy: &BTreeSet<&str>) {
        let label = |host: &Host, key: &str| host.labels[key].clone();
        // requests and Plans have an order of their own
        let is_update = |t: &UpdateTransaction| t.plan.is_none() && t.request.is_none();
        let started: BTreeSet<_> = starts.iter().map(|(name, _, _)| *name).collect();
        let away = |(name, host): &(&String, &Host)| !host.ready || busy.contains(name.as_str());
        let hosts = || self.hosts.iter();
        let mut racks: Vec<_> = hosts()
            .filter(|host| away(host) && !started.contains(host.0.as_str()))
            .map(|(_, host)| label(host, "rack"))
            .collect();
        for (name, host, transaction) in starts {
            let rack = label(host, "rack");
            assert!(!racks.contains(&rack), "two of {rack}\n{}", self.shown());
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
                self.shown()
            );
            for group in &self.standings.groups {
                let (tier, soak) = match group.name.as_ref().map(crate::GroupName::as_str) {
                    Some("dev") => ("dev", 12),
                    Some("lab") => ("lab", 2),
                    Some(tier) => (tier, 0),
                    None => continue,
                };
                if wave(tier) >= own || group.nodes == 0 {
                    continue;
                }
                for package in transaction.packages.iter().filter(|p| p.name() != "k3s") {
                    let standing = group.updates.iter().find(|u| u.packages.contains(package));
                    let since = standing.and_then(|standing| standing.since.as_ref());
                    let had = since.is_some_and(|since| {
                        self.now.duration_since(since.0) >= SignedDuration::from_hours(soak)
                    });
                    assert!(had, "{name} gets {package} before {tier}\n{}", self.shown());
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
        let asked = transaction.request.is_some();
        let gate = window_gate(&self.spec.maintenance_windows, self.now);
        assert!(
            asked || !matches!(gate, WindowGate::Closed(_)),
            "outside of any window"
        );
        assert!(
            !self.spec.suspend
                && !host.labels.contains_key(crate::names::SUSPEND_LABEL)
                && host.ready
        );
        assert!(self.spec.blocking_alerts.is_none() || self.alerts == AlertState::Quiet);
        assert!(
            !host.server || self.bears_loss_of(name),
            "{name} would cost the quorum"
        );
        let update = host.update.as_ref().unwrap();
        let retry = update.spec.retry.as_ref();
        assert!(
            asked || transaction.plan.is_some() || retry.is_none_or(|r| r.not_before.0 <= self.now),
            "too early after a failure"
        );
        let delay = 24
            * match update.spec.stage {
                crate::UpdateStage::Fast => 0,
                crate::UpdateStage::Slow => 14,
                crate::UpdateStage::Stable => 42,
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
                .expect("only what is there");
            let published = self
                .repository
                .get(package.name())
                .filter(|b| named(package.name(), b.version) == *package)
                .map(|b| b.since);
            for since in [Some(item.since.0), published].into_iter().flatten() {
                let old = self.now.duration_since(since) >= SignedDuration::from_hours(delay);
                assert!(old, "too young: {package}");
            }
            assert!(
                !self.spec.banned_packages.contains(package),
                "banned: {package}"
            );
            assert!(
                !self.kind.manual || self.spec.approved_packages.contains(package),
                "not approved: {package}"
            );
        }
        if transaction.is_reboot_only() && !asked {
            assert!(host.needs_reboot, "for nothing");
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

    fn bears_loss_of(&self, name: &str) -> bool {
        self.hosts
            .iter()
            .filter(|(n, h)| h.server && *n != name)
            .all(|(_, h)| h.ready)
    }

    /// Requests first, then whose turn is the longest ago; but another server in the turn of the one with the floating
    /// address.
    fn check_order(
        &self,
        starts: &[(&str, &Host, &UpdateTransaction)],
        waits: &[(&str, &Host, &WaitReason)],
    ) {
        let last = |h: &Host| {
            h.update
                .as_ref()
                .and_then(|u| u.status.as_ref())
                .and_then(NodeUpdateStatus::last_turn)
        };
        let starts = starts.iter().filter(|(_, _, t)| t.request.is_none());
        for (name, host, _) in starts {
            for (other, waiting, _) in waits
                .iter()
                // agents with a Plan wait for servers
                .filter(|(_, h, w)| w.reason == Reason::Queued && h.plan.is_none())
            {
                let older = (last(waiting), *other) < (last(host), *name);
                // another server is in its way; or this one goes in the turn of the one that has
                // the address
                let has_vip = |h: &Host| {
                    h.update
                        .as_ref()
                        .and_then(|u| u.status.as_ref())
                        .is_some_and(|s| s.has_vip)
                };
                let turn = waits
                    .iter()
                    .filter(|(_, h, _)| h.server && has_vip(h))
                    .any(|(n, h, _)| (last(h), *n) < (last(waiting), *other));
                assert!(
                    !older || waiting.server || (host.server && turn),
                    "{other} should be before {name}\n{}",
                    self.shown()
                );
            }
            let has_vip = |h: &Host| {
                h.update
                    .as_ref()
                    .and_then(|u| u.status.as_ref())
                    .is_some_and(|s| s.has_vip)
            };
            if has_vip(host) {
                // one that reported before it lost the address has it, too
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
        let mut places: Vec<_> = waits.iter().filter_map(|(_, _, w)| w.place).collect();
        places.sort_unstable();
        assert!(places.iter().copied().eq(1..=places.len()), "{places:?}");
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
                && listed.is_some_and(|l| l.available.iter().all(|i| self.is_barred(&i.name)))
        };
        self.hosts
            .values()
            .all(|h| done(h) && !h.needs_reboot && h.plan.is_none())
            && self.locks.is_empty()
    }

    /// Whether it, or what it needs, is banned.
    fn is_barred(&self, package: &PackageName) -> bool {
        let banned = |name: &str| {
            self.repository
                .get(name)
                .is_some_and(|b| self.spec.banned_packages.contains(&named(name, b.version)))
        };
        self.spec.banned_packages.contains(package) || needs(package.name()).is_some_and(banned)
    }

    pub fn check_the_end(&self) {
        assert!(
            self.hosts.values().all(|h| h.cordon != NodeCordon::Ours),
            "{}",
            self.shown()
        );
    }

    pub fn shown(&self) -> String {
        let (nodes, failed) = self.with_input(|input| {
            let decision = plan_updates(input, self.now);
            (
                decision
                    .nodes
                    .iter()
                    .map(|(n, next)| format!("{n}: {next:?}"))
                    .collect::<Vec<_>>()
                    .join("\n"),
                decision.failed,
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
            "{}\nreboots {reboots:?} locks {:?} failed {failed:?} bans {:?}\n{nodes}\n{log}",
            self.now, self.locks, self.spec.banned_packages
        )
    }
}

/// What of these cannot be installed: it is not in the repository any more, or needs what is
/// neither there nor among them.
fn left_out(
    installed: &BTreeMap<String, u32>,
    repository: &BTreeMap<String, Build>,
    packages: &[PackageName],
) -> Vec<PackageName> {
    let newest = |name: &str| repository.get(name).map(|b| named(name, b.version));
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
        let there = |name: &str| has(name) || installs.iter().any(|p| p.name() == name);
        let (can, cannot): (Vec<_>, Vec<_>) = installs
            .iter()
            .partition(|p| needs(p.name()).is_none_or(there));
        if cannot.is_empty() {
            return packages
                .iter()
                .filter(|p| !can.contains(p))
                .cloned()
                .collect();
        }
        installs = can;
    }
}

/// Installs what can be; answers whether the host needs a reboot then.
fn install(
    installed: &mut BTreeMap<String, u32>,
    repository: &BTreeMap<String, Build>,
    packages: &[PackageName],
) -> bool {
    let left_out = left_out(installed, repository, packages);
    let installs: Vec<_> = packages.iter().filter(|p| !left_out.contains(p)).collect();
    for package in &installs {
        let build = &repository[package.name()];
        assert!(!build.crashes);
        installed.insert(package.name().to_owned(), build.version);
    }
    installs.iter().any(|p| p.name() == "kernel")
}

pub fn short(action: &PlanAction) -> String {
    match action {
        PlanAction::Start { slot, transaction } if transaction.describe_order().is_some() => {
            format!(
                "starts in {slot}: {}",
                transaction.describe_order().unwrap()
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
