//! A cluster without smartup, in which a test performs each action and passes the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use kubernetes_fake_api::apply_merge_patch;
use serde_json::{Value, json};

use crate::HostId;
use crate::updates::calendar::{START, Windows};
use crate::updates::cluster::{App, Container, Node, Owner, Pod, Workloads};
use crate::updates::person::stop_settings;
use crate::updates::promises::{Action, Judge, Scene, Status};
use crate::updates::script::{Command, Script, duration};
use crate::updates::truth::{Build, Host, Power, Source, Versions};
use crate::updates::violation::Violation;

/// A fault acts at once, whatever its delay. The judge looks after each change, and nothing happens in between.
pub struct Stage {
    pub now: Timestamp,
    hosts: BTreeMap<HostId, Host>,
    workloads: Workloads,
    builds: Vec<Build>,
    settings: Value,
    windows: Windows,
    judge: Judge,
}

impl Stage {
    /// Starts at the opening of the first window, on Sunday 2027-01-10 at 01:00, with the first hosts
    /// and the commands of a script.
    pub fn new(script: &str) -> Self {
        let mut stage = Self {
            now: Windows::default().next_opening(START),
            hosts: BTreeMap::new(),
            workloads: Workloads::default(),
            builds: Vec::new(),
            settings: json!({}),
            windows: Windows::default(),
            judge: Judge::default(),
        };
        for id in script.parse::<Script>().unwrap().first_hosts {
            let node = Node {
                is_connected: true,
                ..Node::default()
            };
            stage.hosts.insert(id, Host::with_versions(Versions::new()));
            stage.workloads.nodes.insert(id, node);
        }

        stage.run(script);
        stage
    }

    /// Executes the commands of a script.
    pub fn run(&mut self, script: &str) {
        for (_, command) in script.parse::<Script>().unwrap().commands {
            self.apply(&command);
            self.judge(|judge, scene| judge.on_command(scene, &command));
            self.tick();
        }
    }

    fn apply(&mut self, command: &Command) {
        match command {
            Command::Run(time) => self.now += *time,
            Command::Publish(build) => self.publish(build),
            Command::Deploy(app) => self.deploy(app),
            Command::StartJob(job) => {
                self.workloads.start_job(job, self.now);
                self.workloads.pods.last_mut().unwrap().shown.host = Some(job.host);
            }
            Command::Set(patch) => {
                if let Some(setting) = patch.get("maintenanceWindows") {
                    self.windows = Windows::of_setting(setting).unwrap();
                }
                apply_merge_patch(&mut self.settings, patch);
            }
            Command::EmergencyStop => apply_merge_patch(&mut self.settings, &stop_settings()),
            Command::Suspend(id) => self.host(*id).is_suspended = true,
            Command::PowerOff(id) => self.host(*id).power = Power::Off,
            Command::PowerOn(id) => self.host(*id).power = Power::On,
            Command::Partition(id) => self.host(*id).is_partitioned = true,
            Command::BreakHost(id, fault) => self.host(*id).own_effect = Some(fault.effect),
            Command::RepairHost(id) => self.host(*id).own_effect = None,
            Command::Leave(id) => {
                self.hosts.remove(id);
                self.workloads.nodes.remove(id);
            }
            Command::UpdateNow(_)
            | Command::UpdatePackage(..)
            | Command::AddOutsideMember
            | Command::StopMember(_)
            | Command::StartMember(_)
            | Command::RestartController => {}
            _ => panic!("a stage cannot execute {command:?}"),
        }
    }

    fn publish(&mut self, build: &Build) {
        for host in self.hosts.values_mut() {
            host.installed.insert(build.name.clone(), 1);
            host.booted.insert(build.name.clone(), 1);
        }
        self.builds.push(Build {
            published: self.now,
            ..build.clone()
        });
    }

    /// Adds one pod on each host of the option `on`.
    fn deploy(&mut self, app: &App) {
        for id in &app.first_hosts {
            let (name, owner) = (
                format!("{}-{id}", app.name),
                Owner::App(self.workloads.apps.len()),
            );
            let mut pod = Pod::new((&app.namespace, &name), 0, owner, json!({}), self.now);
            pod.shown.host = Some(*id);
            self.workloads.pods.push(pod);
        }
        self.workloads.apps.push(app.clone());
    }

    /// Derives the effects on the hosts and on the pods, and shows the result to the judge.
    fn tick(&mut self) {
        for (id, host) in &mut self.hosts {
            let node = self.workloads.nodes.get_mut(id).unwrap();
            node.is_absent = host.is_partitioned || host.power == Power::Off;
            node.is_connected = !node.is_absent;
            node.effects = host.own_effect.into_iter().collect();

            host.harmed_by.clear();
            for (index, build) in self.builds.iter().enumerate() {
                if build.affects(*id, &host.installed, &host.booted) {
                    host.harmed_by.insert(index);
                    host.onsets.entry(Source::Build(index)).or_insert(self.now);
                    node.effects.insert(build.bad().effect);
                }
            }
        }

        for pod in &mut self.workloads.pods {
            let Some(app) = pod.app() else {
                if pod.job_end().is_some_and(|end| end <= self.now) {
                    pod.container = Container::Finished(String::new());
                }
                continue;
            };
            let app = &self.workloads.apps[app];
            let node = &self.workloads.nodes[&pod.host().unwrap()];
            pod.container = Container::Running {
                started: pod.created,
                is_ready: !node.is_absent && !node.effects.iter().any(|e| app.is_prone_to(*e)),
                changed: self.now,
            };
            pod.shown.container = pod.container.clone();
        }
        self.judge(Judge::on_tick);
    }

    pub fn judge(&mut self, check: impl FnOnce(&mut Judge, &Scene<'_>)) {
        let scene = Scene {
            now: self.now,
            hosts: &self.hosts,
            workloads: &self.workloads,
            builds: &self.builds,
            settings: &self.settings,
            windows: self.windows,
        };
        check(&mut self.judge, &scene);
    }

    pub fn host(&mut self, id: HostId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }

    /// Lets a time such as `2h10s` pass.
    pub fn pass(&mut self, time: &str) {
        self.now += duration(time).unwrap();
        self.tick();
    }

    /// Reports an action to the judge. Only a cordon also changes the host.
    pub fn act(&mut self, id: HostId, action: Action) {
        self.host(id).is_cordoned |= action == Action::Cordon;
        self.judge(|judge, scene| judge.on_action(scene, id, action, scene.now));
        self.tick();
    }

    pub fn start_job(&mut self, id: HostId) {
        self.judge(|judge, scene| judge.on_job(scene, id, true));
    }

    pub fn start_boot(&mut self, id: HostId) {
        self.host(id).power = Power::Booting(self.now + Duration::from_secs(30));
    }

    pub fn crash(&mut self, id: HostId) {
        self.judge(|judge, scene| judge.on_crash(scene, id));
        self.tick();
    }

    /// Makes the published version of a package the installed and the booted version, without an action.
    pub fn activate(&mut self, id: HostId, package: &str) {
        self.set_version(id, package, 2);
    }

    /// Reverts [`Self::activate`].
    pub fn restore(&mut self, id: HostId, package: &str) {
        self.set_version(id, package, 1);
    }

    fn set_version(&mut self, id: HostId, package: &str, version: u32) {
        let host = self.host(id);
        host.installed.insert(package.into(), version);
        host.booted.insert(package.into(), version);
        self.tick();
    }

    /// Lets the judge read a status with this alarm.
    pub fn show_status(&mut self, alarm: Option<&str>) {
        let status = status(alarm);
        self.judge(|judge, scene| judge.on_status(scene, Some(&status)));
    }

    pub fn violations(&self) -> BTreeSet<String> {
        self.judge.violations.iter().map(Violation::kind).collect()
    }
}

pub fn status(alarm: Option<&str>) -> Status {
    let verdict = match alarm {
        Some(cause) => format!("A fix is missing. Action is needed: {cause}"),
        None => "A fix is missing. No action is needed.".to_owned(),
    };
    Status {
        verdict,
        alarms: alarm.into_iter().map(str::to_owned).collect(),
        notes: Vec::new(),
    }
}
