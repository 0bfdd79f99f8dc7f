//! The language of scenarios. docs/development/simulation.md lists the commands.

mod words;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde_json::{Value, json};

pub use self::words::Vocabulary;
pub(super) use self::words::duration;
use self::words::{Words, host};
use super::calendar::{DAY, Windows};
use super::cluster::{App, Behavior, Job, Provider, Storage};
use super::cost::Cost;
use super::truth::{Build, Effect, Fault, KERNEL, KUBELET, NEXT_MINOR, Versions};
use crate::{A1, A2, HostId, S3, SPARE};

#[derive(Debug, Clone, Copy, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
enum Keyword {
    Cluster,
    Distribution,
    OutsideMember,
    NightlyWindows,
    Set,
    App,
    Job,
    Longhorn,
    Rook,
    Publish,
    DropOldBuilds,
    ForbidRebuilds,
    FailOldBuilds,
    Unban,
    LoseImage,
    LoseConfig,
    RejectPods,
    BreakApp,
    Repair,
    Suspend,
    Resume,
    EmergencyStop,
    Approve,
    UpdateNow,
    Join,
    Leave,
    Attend,
    Recover,
    Cordon,
    Uncordon,
    PowerOff,
    PowerOn,
    SlowShutdown,
    BreakMirror,
    Partition,
    Heal,
    BreakHost,
    RepairHost,
    StopMember,
    StartMember,
    RestartController,
    StopController,
    StartController,
    Faults,
    Baseline,
    NoOutage,
    Patched,
    ExpectVersion,
    ExpectAlarm,
    ExpectNote,
    MeasureState,
    Run,
}

/// A line of a script that acts on the world.
#[derive(Debug, Clone)]
pub(super) enum Command {
    /// A merge patch for the spec of the `UpdateManager`.
    Set(Value),
    Deploy(App),
    StartJob(Job),
    /// Adds storage, and the workloads that serve its replicas.
    AddStorage(Storage, Vec<App>),
    Publish(Build),
    DropOldBuilds,
    ForbidRebuilds,
    FailOldBuilds,
    Unban,
    /// Lifts the ban of one version, or releases its suspect. Only a printed command does this.
    Release(String),
    /// Requests a check for updates. Only a printed command does this.
    Check,
    LoseImage(usize),
    LoseConfig(usize),
    RejectPods(usize),
    BreakApp(usize, Effect),
    Repair(usize),
    Suspend(HostId),
    Resume(HostId),
    EmergencyStop,
    ResumeCluster,
    Approve,
    UpdateNow(HostId),
    /// Requests the newest version of the package with this name for a host.
    UpdatePackage(HostId, String),
    /// Requests all security fixes for all hosts. The value is true if the drains wait for no Job.
    UpdateSecurity(bool),
    Join(HostId),
    Leave(HostId),
    /// Revives the hosts, and runs the commands that the status prints.
    Attend,
    /// Ends all faults, publishes these corrected builds, and checks "Recovers".
    Recover(Vec<Build>),
    Cordon(HostId),
    Uncordon(HostId),
    PowerOff(HostId),
    PowerOn(HostId),
    /// Makes each shutdown of a host take this time.
    SlowShutdown(HostId, Duration),
    /// Makes all checks for updates and all downloads fail for this time.
    BreakMirror(Duration),
    Partition(HostId),
    Heal(HostId),
    BreakHost(HostId, Fault),
    RepairHost(HostId),
    /// Adds a member of etcd on [`SPARE`], which is no Node.
    AddOutsideMember,
    StopMember(HostId),
    StartMember(HostId),
    RestartController,
    StopController,
    StartController,
    Run(Duration),
    RunUntilWindow,
    /// Runs until the update of a host is in the phase with this name.
    RunUntilPhase(HostId, String),
    /// Marks the period in which a sweep injects its fault.
    Faults(Duration),
    /// Compares the cost of the run so far with this cost.
    Baseline(Cost),
    /// Checks that the workload with this index has had no outage so far.
    NoOutage(usize),
    Patched,
    /// Checks that these hosts run exactly this version of a package.
    ExpectVersion(String, u32, Vec<HostId>),
    /// Checks that a finding of the status contains `text`.
    ExpectFinding {
        needs_action: bool,
        text: String,
    },
    MeasureState,
}

#[derive(Debug, Clone)]
pub struct Script {
    /// The hosts at the start of the run.
    pub(super) first_hosts: Vec<HostId>,
    /// The hosts after the last command.
    hosts: Vec<HostId>,
    pub(super) is_kubeadm: bool,
    has_outside_member: bool,
    pub(super) commands: Vec<(String, Command)>,
    pub(super) packages: Versions,
    pub vocabulary: Vocabulary,
    /// The kind of violation that ends the run. The default is to run all commands.
    pub stop_at: Option<String>,
    /// The real time at which the run ends with the violation `no rest`. A controller that writes without a pause
    /// changes nothing that a user sees, but makes the run endless.
    pub deadline: Option<std::time::Instant>,
    apps: Vec<String>,
    /// The script of the upstream cluster, which precedes the line `---`.
    pub(super) upstream: Option<Box<Self>>,
}

impl FromStr for Script {
    /// The line with the error, and the reason.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let empty = |upstream| Self {
            first_hosts: crate::NODES.into(),
            hosts: crate::NODES.into(),
            is_kubeadm: false,
            has_outside_member: false,
            commands: Vec::new(),
            packages: [(KERNEL.into(), 1)].into(),
            stop_at: None,
            deadline: None,
            vocabulary: Vocabulary::default(),
            apps: App::of_system().map(|app| app.name).into(),
            upstream,
        };

        let mut script = empty(None);
        let mut vocabulary = Vocabulary::default();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line == "---" {
                script = empty(Some(Box::new(script)));
            } else if !line.is_empty() {
                script
                    .add_line(line, &mut vocabulary)
                    .map_err(|error| format!("line {number} `{line}`: {error}"))?;
            }
        }
        Ok(Self {
            vocabulary,
            ..script
        })
    }
}

impl Script {
    fn add_line(&mut self, line: &str, vocabulary: &mut Vocabulary) -> Result<(), String> {
        let mut words = Words::of(line, vocabulary);
        if let Some(command) = self.command(&mut words)? {
            self.commands.push((line.to_owned(), command));
        }
        words.finish()
    }

    fn set_hosts(&mut self, words: &mut Words<'_>) -> Result<(), String> {
        let servers = words.number("servers")?.unwrap_or(1);
        let agents = words.number("agents")?.unwrap_or(0);
        if ![1, 3].contains(&servers) || agents > 2 || !self.commands.is_empty() {
            return Err(
                "the first command can select 1 or 3 servers, and up to 2 agent nodes".into(),
            );
        }

        self.hosts = (0..servers).chain(A1..A1 + agents).collect();
        self.first_hosts.clone_from(&self.hosts);
        Ok(())
    }

    fn set_distribution(&mut self, name: &str) -> Result<(), String> {
        if name != "kubeadm" || !self.commands.is_empty() {
            return Err("only kubeadm can replace k3s, and only before the first command".into());
        }
        self.is_kubeadm = true;
        Ok(())
    }

    /// Returns `None` for a declaration, which only changes the script.
    fn command(&mut self, words: &mut Words<'_>) -> Result<Option<Command>, String> {
        Ok(Some(match words.command()? {
            Keyword::Cluster => return self.set_hosts(words).map(|()| None),
            Keyword::Distribution => return self.set_distribution(words.next()?).map(|()| None),
            Keyword::OutsideMember => self.add_outside_member()?,
            Keyword::NightlyWindows => {
                let windows = Windows {
                    period: DAY,
                    ..Windows::default()
                };
                Command::Set(json!({ "maintenanceWindows": windows.setting() }))
            }
            Keyword::Set => Command::Set(setting(words.next()?)?),
            Keyword::App => Command::Deploy(self.new_app(words)?),
            Keyword::Job => Command::StartJob(self.new_job(words)?),
            Keyword::Longhorn => self.new_volume(words)?,
            Keyword::Rook => self.new_ceph_cluster(words)?,
            Keyword::Publish => Command::Publish(self.new_build(words)?),
            Keyword::DropOldBuilds => Command::DropOldBuilds,
            Keyword::Unban => Command::Unban,
            Keyword::ForbidRebuilds => Command::ForbidRebuilds,
            Keyword::FailOldBuilds => Command::FailOldBuilds,
            Keyword::LoseImage => Command::LoseImage(self.app(words.next()?)?),
            Keyword::LoseConfig => Command::LoseConfig(self.app(words.next()?)?),
            Keyword::RejectPods => Command::RejectPods(self.app(words.next()?)?),
            Keyword::BreakApp => {
                match (self.app(words.next()?)?, words.choice::<Effect>("breaks")?) {
                    (app, Some(effect)) if effect.needs_application() => {
                        Command::BreakApp(app, effect)
                    }
                    _ => return Err("expected breaks=application, process or volume".into()),
                }
            }
            Keyword::Repair => Command::Repair(self.app(words.next()?)?),
            Keyword::Suspend => Command::Suspend(host(words.next()?, &self.hosts)?),
            Keyword::Resume => match words.next() {
                Ok(name) => Command::Resume(host(name, &self.hosts)?),
                Err(_) => Command::ResumeCluster,
            },
            Keyword::EmergencyStop => Command::EmergencyStop,
            Keyword::Approve => Command::Approve,
            Keyword::UpdateNow if words.flag("security") => {
                Command::UpdateSecurity(words.flag("evict-jobs"))
            }
            Keyword::UpdateNow => {
                let id = host(words.next()?, &self.hosts)?;
                match self.newest(words.value("package"))? {
                    Some((package, _)) => Command::UpdatePackage(id, package),
                    None => Command::UpdateNow(id),
                }
            }
            Keyword::Join => self.join(words.next()?)?,
            Keyword::Leave => self.leave(words.next()?)?,
            Keyword::Attend => Command::Attend,
            Keyword::Recover => Command::Recover(self.corrections()),
            Keyword::Cordon => Command::Cordon(host(words.next()?, &self.hosts)?),
            Keyword::Uncordon => Command::Uncordon(host(words.next()?, &self.hosts)?),
            Keyword::PowerOff => Command::PowerOff(host(words.next()?, &self.hosts)?),
            Keyword::PowerOn => Command::PowerOn(host(words.next()?, &self.hosts)?),
            Keyword::SlowShutdown => {
                Command::SlowShutdown(host(words.next()?, &self.hosts)?, duration(words.next()?)?)
            }
            Keyword::BreakMirror => Command::BreakMirror(duration(words.next()?)?),
            Keyword::Partition => Command::Partition(host(words.next()?, &self.hosts)?),
            Keyword::Heal => Command::Heal(host(words.next()?, &self.hosts)?),
            Keyword::BreakHost => self.break_host(words)?,
            Keyword::RepairHost => Command::RepairHost(host(words.next()?, &self.hosts)?),
            Keyword::StopMember => Command::StopMember(self.member(words.next()?)?),
            Keyword::StartMember => Command::StartMember(self.member(words.next()?)?),
            Keyword::RestartController => Command::RestartController,
            Keyword::StopController => Command::StopController,
            Keyword::StartController => Command::StartController,
            Keyword::Faults => Command::Faults(duration(words.next()?)?),
            Keyword::Baseline => Command::Baseline(self.cost(words)?),
            Keyword::NoOutage => Command::NoOutage(self.app(words.next()?)?),
            Keyword::Patched => Command::Patched,
            Keyword::ExpectVersion => self.expected_version(words)?,
            Keyword::ExpectAlarm => Command::ExpectFinding {
                needs_action: true,
                text: words.text()?,
            },
            Keyword::ExpectNote => Command::ExpectFinding {
                needs_action: false,
                text: words.text()?,
            },
            Keyword::MeasureState => Command::MeasureState,
            Keyword::Run => match words
                .value("until")
                .map(|until| until.split_once(':').ok_or(until))
            {
                None => Command::Run(duration(words.next()?)?),
                Some(Ok((name, phase))) => {
                    Command::RunUntilPhase(host(name, &self.hosts)?, phase.into())
                }
                Some(Err("window")) => Command::RunUntilWindow,
                Some(Err(_)) => return Err("expected until=window or until=HOST:PHASE".into()),
            },
        }))
    }

    /// Returns the hosts that only join during the run.
    pub(super) fn joining_hosts(&self) -> impl Iterator<Item = HostId> {
        self.commands
            .iter()
            .filter_map(|(_, command)| match command {
                Command::Join(host) => Some(*host),
                _ => None,
            })
    }

    fn join(&mut self, name: &str) -> Result<Command, String> {
        let id = host(name, &[A1, A2])?;
        if self.first_hosts.contains(&id) || self.joining_hosts().any(|other| other == id) {
            return Err("only a new agent node can join".into());
        }

        self.hosts.push(id);
        Ok(Command::Join(id))
    }

    fn leave(&mut self, name: &str) -> Result<Command, String> {
        let id = host(name, &self.hosts)?;
        if id < A1 {
            return Err("only an agent node can leave".into());
        }

        self.hosts.retain(|other| *other != id);
        Ok(Command::Leave(id))
    }

    fn add_outside_member(&mut self) -> Result<Command, String> {
        if self.has_outside_member || !self.hosts.contains(&S3) {
            return Err("only three servers can have a member outside, and only one".into());
        }

        self.has_outside_member = true;
        Ok(Command::AddOutsideMember)
    }

    /// Returns the host of a member that can stop by itself. A member in k3s stops only with its node.
    fn member(&self, name: &str) -> Result<HostId, String> {
        let mut members = self.hosts.clone();
        members.retain(|id| self.is_kubeadm && *id < A1);
        members.extend(self.has_outside_member.then_some(SPARE));
        host(name, &members).map_err(|_| format!("{name} has no member apart from k3s"))
    }

    fn expected_version(&self, words: &mut Words<'_>) -> Result<Command, String> {
        let mut hosts = words.hosts("on", &self.hosts)?;
        if hosts.is_empty() {
            hosts.clone_from(&self.hosts);
        }

        let build = words.next()?.split_once('=');
        let (name, version) = build.ok_or("expected NAME=VERSION")?;
        let version = version.parse().map_err(|_| "a version is a number")?;
        self.newest(Some(name))?;
        Ok(Command::ExpectVersion(name.to_owned(), version, hosts))
    }

    /// Returns a new version of each package whose newest version is bad, or is one half of a bad pair.
    fn corrections(&mut self) -> Vec<Build> {
        let published = self
            .commands
            .iter()
            .filter_map(|(_, command)| match command {
                Command::Publish(build) => Some(build),
                _ => None,
            });

        let mut corrections = Vec::new();
        for build in published.clone() {
            let is_half = published
                .clone()
                .any(|b| b.partner() == Some(build.to_string()));
            let newest = self.packages.get_mut(&build.name).unwrap();
            if (build.is_bad() || is_half) && *newest == build.version {
                *newest += 1;
                corrections.push(Build {
                    version: *newest,
                    fault: None,
                    harmless_installation: None,
                    ..build.clone()
                });
            }
        }
        corrections
    }

    fn app(&self, name: &str) -> Result<usize, String> {
        self.apps
            .iter()
            .position(|app| app == name)
            .ok_or(format!("there is no application {name}"))
    }

    fn new_app(&mut self, words: &mut Words<'_>) -> Result<App, String> {
        let mut app = App::new(words.next()?);
        self.apps.push(app.name.clone());

        app.kind = words.choice("kind")?.unwrap_or(app.kind);
        app.replicas = words.number("replicas")?.unwrap_or(app.replicas);
        app.max_unavailable = words.number("pdb")?;
        app.min_available = words.number("min-available")?;
        if app.max_unavailable.is_some() && app.min_available.is_some() {
            return Err("expected either pdb or min-available".into());
        }
        app.start = words.duration("start")?.unwrap_or(app.start);
        app.probe = words.duration("probe")?.unwrap_or(app.probe);

        app.pinned = words
            .value("pinned")
            .map(|name| host(name, &self.hosts))
            .transpose()?;
        app.first_hosts = words.hosts("on", &self.hosts)?;

        let behaviors = [
            ("leader-only", Behavior::LeaderOnly),
            ("needs-person", Behavior::NeedsPerson),
            ("webhook", Behavior::Webhook),
            ("uses-host", Behavior::UsesHost),
            ("volume", Behavior::Volume),
            ("node-name", Behavior::NodeName),
            ("tolerates-all", Behavior::ToleratesAll),
            ("service", Behavior::Service),
            ("drain-cleaner", Behavior::DrainCleaner),
        ];
        for (flag, behavior) in behaviors {
            app.behaviors.extend(words.flag(flag).then_some(behavior));
        }
        Ok(app)
    }

    fn new_job(&self, words: &mut Words<'_>) -> Result<Job, String> {
        Ok(Job {
            name: words.next()?.to_owned(),
            host: host(words.value("on").ok_or("expected on=HOST")?, &self.hosts)?,
            duration: words.duration("takes")?.ok_or("expected takes=DURATION")?,
        })
    }

    fn new_volume(&mut self, words: &mut Words<'_>) -> Result<Command, String> {
        let name = words.next()?;
        let app = self.app(name)?;
        let hosts = words.hosts("on", &self.hosts)?;
        let desired = words.number("replicas")?.unwrap_or(hosts.len());
        let rebuild = words
            .duration("rebuild")?
            .ok_or("expected rebuild=DURATION")?;
        if hosts.is_empty() || desired < hosts.len() {
            return Err("expected on=HOST,… with at most one host per replica".into());
        }

        let volume = Storage::new(name, Provider::Longhorn { app, desired }, &hosts, rebuild);
        let managers = hosts.into_iter().map(App::instance_manager).collect();
        Ok(self.add_storage(volume, managers))
    }

    fn new_ceph_cluster(&mut self, words: &mut Words<'_>) -> Result<Command, String> {
        let disks = words.number("osds")?.unwrap_or(1);
        let recovery = words
            .duration("recovery")?
            .ok_or("expected recovery=DURATION")?;

        let ceph = Storage::new("ceph", Provider::Rook, &self.hosts, recovery);
        let osds = self
            .hosts
            .iter()
            .flat_map(|&host| (0..disks).map(move |disk| App::osd(host, disk)))
            .collect();
        Ok(self.add_storage(ceph, osds))
    }

    /// Omits the `apps` that exist already, because all volumes of a host share an instance manager.
    fn add_storage(&mut self, storage: Storage, mut apps: Vec<App>) -> Command {
        apps.retain(|app| !self.apps.contains(&app.name));
        self.apps.extend(apps.iter().map(|app| app.name.clone()));
        Command::AddStorage(storage, apps)
    }

    fn new_build(&mut self, words: &mut Words<'_>) -> Result<Build, String> {
        let is_security_fix = words.flag("security");
        let name = words.next()?.to_owned();
        let needs = self.newest(words.value("needs"))?;
        if name == KUBELET && !self.is_kubeadm {
            return Err("k3s has no kubelet package".into());
        }

        let version = self.packages.entry(name.clone()).or_insert(1);
        *version += 1;
        if name == KUBELET && words.flag("next-minor") {
            *version = version.next_multiple_of(NEXT_MINOR);
        }

        let mut build = Build {
            name,
            version: *version,
            is_security_fix,
            requests_reboot: words.flag("reboot"),
            lacks_changelog: words.flag("no-changelog"),
            needs,
            boot_time: words.duration("boot")?,
            ..Build::default()
        };
        let Some(effect) = words.choice("breaks")? else {
            return Ok(build);
        };

        // The model of the package manager fails a script on every host.
        let mut partner = None;
        if effect != Effect::Script {
            partner = self.newest(words.value("with"))?;
            build.only_on = words.hosts("on", &self.hosts)?;
        }
        if !matches!(effect, Effect::Script | Effect::Boot) {
            build.harmless_installation = words.number("except-installation")?;
        }
        build.fault = Some(fault(effect, partner, words)?);
        Ok(build)
    }

    /// Returns a package with its newest version.
    fn newest(&self, name: Option<&str>) -> Result<Option<(String, u32)>, String> {
        let Some(name) = name else { return Ok(None) };
        let version = self
            .packages
            .get(name)
            .ok_or(format!("{name} was not published"))?;
        Ok(Some((name.to_owned(), *version)))
    }

    fn break_host(&mut self, words: &mut Words<'_>) -> Result<Command, String> {
        let id = host(words.next()?, &self.hosts)?;
        let effect = words.choice("breaks")?.unwrap_or(Effect::PodNetwork);
        if matches!(effect, Effect::Script | Effect::Boot) {
            return Err(format!("only a package can break {effect}"));
        }

        // A later version of the partner would make the fault the result of an update.
        let partner = words.value("with").map(|name| (name.to_owned(), 1));
        if let Some((name, version)) = partner.clone() {
            self.packages.entry(name).or_insert(version);
        }
        Ok(Command::BreakHost(id, fault(effect, partner, words)?))
    }

    fn cost(&self, words: &mut Words<'_>) -> Result<Cost, String> {
        let mut cost = Cost {
            reboots: words.number("reboots")?.unwrap_or(0),
            evictions: words.number("evictions")?.unwrap_or(0),
            outages: BTreeMap::new(),
        };
        for app in &self.apps {
            if let Some(outage) = words.duration(app)? {
                cost.outages.insert(app.clone(), outage);
            }
        }
        Ok(cost)
    }
}

/// Takes the conditions of a fault. Only an effect on a running host has conditions.
fn fault(
    effect: Effect,
    partner: Option<(String, u32)>,
    words: &mut Words<'_>,
) -> Result<Fault, String> {
    let mut fault = Fault {
        effect,
        partner,
        acts_at_boot: false,
        needs_load: false,
        delay: Duration::ZERO,
    };
    if !matches!(effect, Effect::Script | Effect::Boot) {
        fault.acts_at_boot = words.flag("after-boot");
        fault.needs_load = words.flag("under-load");
        fault.delay = words.duration("after")?.unwrap_or_default();
    }

    if effect == Effect::Uptime && !fault.is_late() {
        return Err("breaks=uptime needs after=DURATION".into());
    }
    Ok(fault)
}

/// Converts `a.b=VALUE` to a merge patch. A value that is not JSON is a string.
fn setting(text: &str) -> Result<Value, String> {
    let (path, value) = text.split_once('=').ok_or("expected FIELD=VALUE")?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
    if path == "maintenanceWindows" {
        Windows::of_setting(&value)?;
    }

    Ok(path
        .rsplit('.')
        .fold(value, |value, key| json!({ key: value })))
}
