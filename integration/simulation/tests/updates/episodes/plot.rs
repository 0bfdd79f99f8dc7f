//! Arranges the random parts of an episode in time, and writes its script.

use std::collections::BTreeMap;

use integration_simulation::{A1, HostId, NAMES, SERVERS, SPARE};

use super::generator::Kind;

/// All times are minutes after the start of the run, which is on Thursday at 12:00.
pub const HOUR: u64 = 60;
pub const DAY: u64 = 24 * HOUR;
/// The time that a good update with a reboot takes on one node.
const UPDATE_DURATION: u64 = 3;
/// The time in which a canary fails, rolls back, and runs its first trials.
const SEARCH_DURATION: u64 = 30;

/// The numbers of servers and of agent nodes.
pub type Cluster = (usize, usize);
/// Commands in which `HOST` stands for the host with this index, modulo the size of the cluster.
pub type Placed = (String, usize);

/// Something that happens regardless of the updates.
#[derive(Debug, Clone)]
pub struct Incident {
    pub start: String,
    pub end: String,
    pub host: usize,
    /// The index of a release, and the part of its rollout that has passed, in tenths. `None` for the
    /// start of the run.
    pub during: Option<(u64, u64)>,
    /// `None` if the incident lasts until the repair.
    pub duration: Option<u64>,
}

/// The good builds for one window.
#[derive(Debug, Clone)]
pub struct Release {
    pub builds: Vec<&'static str>,
    /// The time of the publication within its day or week.
    pub delay: u64,
}

#[derive(Debug, Clone)]
pub struct BadBuild {
    pub lines: String,
    pub effect: &'static str,
    /// True if "Undoes" does not hold for the effect with its condition.
    pub is_limit: bool,
    pub host: usize,
}

/// The distribution and the members of etcd. An episode omits the parts that its cluster cannot have.
#[derive(Debug, Clone)]
pub struct ControlPlane {
    pub is_kubeadm: bool,
    pub has_outside_member: bool,
    /// The stop of a member.
    pub outage: Option<Incident>,
    /// The builds of the kubelet, which appear at the start.
    pub kubelet: Option<&'static str>,
    /// The request of a person for that kubelet.
    pub request: Option<Incident>,
}

#[derive(Debug, Clone)]
pub struct Episode {
    pub kind: Kind,
    pub cluster: Cluster,
    pub control_plane: ControlPlane,
    pub is_nightly: bool,
    pub settings: Placed,
    /// Each application with its defect.
    pub apps: Vec<(Placed, Option<Incident>)>,
    pub add_on: Option<&'static str>,
    pub releases: Vec<Release>,
    /// The bad builds of the first and of the second release.
    pub bad: Vec<BadBuild>,
    pub repository: Vec<&'static str>,
    pub incidents: Vec<Incident>,
    /// The commands whose effect must cause no alarm, each with its time.
    pub passing_faults: Vec<(u64, Placed)>,
}

impl Episode {
    pub fn script(mut self) -> String {
        for bad in self.bad.clone() {
            self.expose(&bad);
        }

        let (hosts, end) = (self.lasting_hosts(), self.end());
        let mut events = BTreeMap::from([(end, Vec::new())]);
        for (at, (commands, host)) in self.setup().into_iter().chain(self.course()) {
            if at < end && !commands.is_empty() {
                let commands = commands
                    .replace("HOSTS", &hosts[..hosts.len().min(3)].join(","))
                    .replace("HOST", hosts[host % hosts.len()]);
                events.entry(at).or_default().push(commands);
            }
        }

        let (mut lines, mut now) = (Vec::new(), 0);
        for (at, commands) in events {
            if at > now {
                lines.push(format!("run {}", format_duration(at - now)));
            }
            lines.extend(commands);
            now = at;
        }
        lines.join("\n") + "\nrecover\n"
    }

    /// Adds what a bad build needs to show its effect: a second node, an application, or a later boot.
    fn expose(&mut self, bad: &BadBuild) {
        if bad.effect == "pod-network" && self.lasting_hosts().len() == 1 {
            self.cluster.1 += 1;
        }

        let has_condition = |word: &str| bad.lines.contains(word);
        let witness = match bad.effect {
            "volume" => Some(("statefulset", "app archive kind=statefulset pinned=HOST")),
            "application" | "process" => Some(("uses-host", "app blog uses-host on=HOST")),
            _ if has_condition("under-load") => Some(("replicas", "app blog uses-host on=HOST")),
            _ => None,
        };
        if let Some((option, line)) = witness {
            let has_app = |word: &str| self.apps.iter().any(|((app, _), _)| app.contains(word));
            let is_needed = has_condition("on=HOST") || has_condition("after=") || !has_app(option);
            if is_needed && !has_app(line) {
                self.apps.push(((line.to_owned(), bad.host), None));
            }
        }

        // A new pod needs a drain. A later kernel must not replace a bad one before its boot.
        let needs_boot = has_condition("after-boot") || ["boot", "volume"].contains(&bad.effect);
        let boots = has_condition("kernel") || has_condition("reboot");
        if needs_boot && !boots || bad.effect == "volume" && has_condition("after=") {
            self.releases.push(Release {
                builds: vec!["publish security libc reboot"],
                delay: 0,
            });
        }
    }

    /// Returns the hosts that are in the cluster from the start to the end, in the order of a rollout.
    fn lasting_hosts(&self) -> Vec<&'static str> {
        let (servers, agents) = self.cluster;
        let leaves = self
            .incidents
            .iter()
            .any(|incident| incident.start.contains("OLD"));
        let agents = A1..A1 + agents.saturating_sub(usize::from(leaves));
        agents
            .rev()
            .chain(1..servers)
            .chain([0])
            .map(|id| NAMES[id])
            .collect()
    }

    fn has_outside_member(&self) -> bool {
        self.control_plane.has_outside_member && self.cluster.0 == SERVERS.len()
    }

    /// Returns the outage of a member, unless the cluster has no member that may stop by itself.
    fn member_outage(&self) -> Option<Incident> {
        let is_kubeadm = self.control_plane.is_kubeadm;
        let mut members: Vec<HostId> = Vec::new();
        if is_kubeadm && self.cluster.0 == SERVERS.len() {
            members.extend(SERVERS);
        }
        // On k3s, only the check before a reboot counts this member, and a bad version needs no reboot.
        if self.has_outside_member() && (is_kubeadm || self.bad.is_empty()) {
            members.extend([SPARE; 3]);
        }

        let outage = self.control_plane.outage.as_ref()?;
        let member = NAMES[members[outage.host.checked_rem(members.len())?]];
        Some(Incident {
            start: outage.start.replace("MEMBER", member),
            end: outage.end.replace("MEMBER", member),
            ..outage.clone()
        })
    }

    fn period(&self) -> u64 {
        if self.is_nightly { DAY } else { 7 * DAY }
    }

    /// Returns the opening of the first window in which a release is due on all nodes.
    fn window(&self, release: u64) -> u64 {
        let days = if self.is_nightly { 1 } else { 2 };
        days * DAY + 13 * HOUR + release * self.period()
    }

    fn release_count(&self) -> u64 {
        u64::try_from(self.releases.len().max(self.bad.len())).unwrap()
    }

    /// Returns the time of the repair. "Undoes" must be decided before.
    fn end(&self) -> u64 {
        let further_windows = match self.kind {
            Kind::OneBadVersion if self.is_nightly => 4,
            Kind::OneBadVersion => 2,
            Kind::Ordinary | Kind::Anything => 1,
        };
        self.window(self.release_count() - 1 + further_windows) + 11 * HOUR
    }

    /// Returns the commands for the cluster and its workloads.
    fn setup(&self) -> Vec<(u64, Placed)> {
        let (servers, agents) = self.cluster;
        let mut lines = vec![(format!("cluster servers={servers} agents={agents}"), 0)];
        if self.control_plane.is_kubeadm {
            lines.push(("distribution kubeadm".to_owned(), 0));
        }
        if self.has_outside_member() {
            lines.push(("outside-member".to_owned(), 0));
        }
        lines.extend(self.is_nightly.then(|| ("nightly-windows".to_owned(), 0)));

        // Any setting takes an episode out of the class of "Undoes", even if the value is the default.
        let is_limit = self.bad.iter().any(|bad| bad.is_limit);
        lines.extend(is_limit.then(|| ("set maxUnavailable=1".to_owned(), 0)));
        lines.push(self.settings.clone());

        // On a single node, any PDB blocks the drain, which is a fault. The add-ons have PDBs.
        let hosts = self.lasting_hosts().len();
        let apps = self.apps.iter().map(|(app, _)| app.clone());
        lines.extend(apps.filter(|(app, _)| {
            let has_budget = app.contains("pdb=") || app.contains("min-available=");
            !has_budget || hosts > 1 || self.kind == Kind::Anything
        }));

        // The disks of Rook are on all hosts, and must be moved before a host leaves.
        let keeps_hosts = hosts == servers + agents;
        let add_on = self.add_on.filter(|_| hosts > 1 && keeps_hosts);
        lines.extend(add_on.map(|commands| (commands.to_owned(), 0)));

        lines.into_iter().map(|line| (0, line)).collect()
    }

    /// Returns the releases, the approvals and the incidents, each with its time.
    fn course(&self) -> Vec<(u64, Placed)> {
        let mut events = Vec::new();
        for (index, release) in (0..).zip(&self.releases) {
            // The incidents expect the first release in the first window.
            let is_fixed = self.kind != Kind::Ordinary && index == 0;
            let delay = if is_fixed {
                0
            } else {
                release.delay % self.period()
            };
            events.push((
                index * self.period() + delay,
                (release.builds.join("\n"), 0),
            ));
        }
        for (index, bad) in (0..).zip(&self.bad) {
            events.push((index * self.period(), (bad.lines.clone(), bad.host)));
        }
        events.push((0, (self.repository.join("\n"), 0)));
        events.extend(self.passing_faults.iter().cloned());

        if self.settings.0.contains("approval=manual") {
            let windows = (0..=self.release_count()).map(|release| self.window(release));
            events.extend(windows.map(|opens| (opens - 5 * HOUR, ("approve".to_owned(), 0))));
        }

        let defects = self.apps.iter().filter_map(|(_, defect)| defect.as_ref());
        for incident in self.incidents.iter().chain(defects) {
            events.extend(self.place(incident));
        }

        if let Some(outage) = self.member_outage() {
            events.extend(self.place(&outage));
        }
        if self.control_plane.is_kubeadm
            && let Some(builds) = self.control_plane.kubelet
        {
            events.push((0, (builds.to_owned(), 0)));
            if let Some(request) = &self.control_plane.request {
                events.extend(self.place(request));
            }
        }
        events
    }

    fn place(&self, incident: &Incident) -> Vec<(u64, Placed)> {
        let (servers, agents) = self.cluster;
        let commands = match (incident.start.as_str(), agents) {
            ("join NEW", 2) | ("leave OLD", 0) => return Vec::new(),
            ("join NEW", _) => format!("join {}", NAMES[A1 + agents]),
            ("leave OLD", _) => format!("leave {}", NAMES[A1 + agents - 1]),
            (start, _) => start.to_owned(),
        };

        // People use the emergency stop after a failure, so during the rollback or the search.
        let rollout = if commands == "emergency-stop" && !self.bad.is_empty() {
            SEARCH_DURATION
        } else {
            UPDATE_DURATION * u64::try_from(servers + agents + 1).unwrap()
        };

        // The update agents need a few minutes for their first report.
        let start = incident.during.map_or(10, |(release, tenths)| {
            self.window(release % self.release_count()) + rollout * tenths / 10
        });

        let end = incident
            .duration
            .map(|time| (start + time, incident.end.clone()));
        let both = [(start, commands)].into_iter().chain(end);
        both.map(|(at, commands)| (at, (commands, incident.host)))
            .collect()
    }
}

fn format_duration(minutes: u64) -> String {
    let parts = [
        (minutes / DAY, "d"),
        (minutes % DAY / HOUR, "h"),
        (minutes % HOUR, "m"),
    ];
    parts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| count.to_string() + unit)
        .collect()
}
