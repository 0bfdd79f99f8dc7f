//! The language of scenarios. docs/development/simulation.md lists the commands.

mod random;
mod words;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use serde_json::{Value, json};

pub use self::random::random_script;
use self::words::{Words, duration, host};
use super::cluster::{App, Behavior, Kind};
use super::judge::Invariant;
use super::truth::{Build, KERNEL, Versions};
use crate::{A1, HostId};

/// A line of a script that acts on the world.
#[derive(Debug, Clone)]
pub(super) enum Command {
    /// A merge patch for the spec of the `UpdateManager`.
    Set(Value),
    Deploy(App),
    Publish(Build),
    DropOldBuilds,
    ForbidRebuilds,
    LoseImage(usize),
    LoseConfig(usize),
    RejectPods(usize),
    Repair(usize),
    /// Suspends the updates of a node.
    Suspend(HostId),
    Cordon(HostId),
    PowerOff(HostId),
    PowerOn(HostId),
    Partition(HostId),
    Heal(HostId),
    BreakHost(HostId),
    RepairHost(HostId),
    RestartController,
    StopController,
    StartController,
    Run(Duration),
    RunUntilWindow,
    /// Runs until the update of a host is in the phase with this name.
    RunUntilPhase(HostId, String),
    /// Marks the period in which a sweep injects its fault.
    Faults(Duration),
}

/// A parsed scenario.
#[derive(Debug, Clone)]
pub struct Script {
    pub(super) hosts: Vec<HostId>,
    /// Each command with its text.
    pub(super) commands: Vec<(String, Command)>,
    /// The newest version of each package.
    pub(super) packages: Versions,
    /// The invariants that smartup is known to violate, each with the name of its finding.
    pub known_failures: BTreeMap<Invariant, String>,
    apps: Vec<String>,
    /// The script of the upstream cluster, which precedes the line `---`.
    pub(super) upstream: Option<Box<Self>>,
}

impl FromStr for Script {
    /// The line with the error, and the reason.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let empty = |upstream| Self {
            hosts: crate::NODES.into(),
            commands: Vec::new(),
            packages: [(KERNEL.into(), 1)].into(),
            known_failures: BTreeMap::new(),
            apps: App::of_system().map(|app| app.name).into(),
            upstream,
        };

        let mut script = empty(None);
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line == "---" {
                script = empty(Some(Box::new(script)));
            } else if !line.is_empty() {
                script
                    .add_line(line)
                    .map_err(|error| format!("line {number} `{line}`: {error}"))?;
            }
        }
        Ok(script)
    }
}

impl Script {
    fn add_line(&mut self, line: &str) -> Result<(), String> {
        let mut words = Words::of(line);
        let command = match words.next()? {
            "cluster" => self.set_hosts(&mut words).map(|()| None)?,
            "known-failure" => {
                let invariant = words.next()?.parse().ok().and_then(Invariant::from_repr);
                let invariant = invariant.ok_or("the invariants are 1 to 6")?;
                self.known_failures.insert(invariant, words.next()?.into());
                None
            }
            name => Some(self.command(name, &mut words)?),
        };

        self.commands
            .extend(command.map(|command| (line.to_owned(), command)));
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
        Ok(())
    }

    fn command(&mut self, name: &str, words: &mut Words<'_>) -> Result<Command, String> {
        Ok(match name {
            "set" => Command::Set(setting(words.next()?)?),
            "app" => Command::Deploy(self.new_app(words)?),
            "publish" => Command::Publish(self.new_build(words)?),
            "drop-old-builds" => Command::DropOldBuilds,
            "forbid-rebuilds" => Command::ForbidRebuilds,
            "lose-image" => Command::LoseImage(self.app(words.next()?)?),
            "lose-config" => Command::LoseConfig(self.app(words.next()?)?),
            "reject-pods" => Command::RejectPods(self.app(words.next()?)?),
            "repair" => Command::Repair(self.app(words.next()?)?),
            "suspend" => Command::Suspend(host(words.next()?, &self.hosts)?),
            "cordon" => Command::Cordon(host(words.next()?, &self.hosts)?),
            "power-off" => Command::PowerOff(host(words.next()?, &self.hosts)?),
            "power-on" => Command::PowerOn(host(words.next()?, &self.hosts)?),
            "partition" => Command::Partition(host(words.next()?, &self.hosts)?),
            "heal" => Command::Heal(host(words.next()?, &self.hosts)?),
            "break-host" => Command::BreakHost(host(words.next()?, &self.hosts)?),
            "repair-host" => Command::RepairHost(host(words.next()?, &self.hosts)?),
            "restart-controller" => Command::RestartController,
            "stop-controller" => Command::StopController,
            "start-controller" => Command::StartController,
            "faults" => Command::Faults(duration(words.next()?)?),
            "run" => match words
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
            _ => return Err("unknown command".into()),
        })
    }

    fn app(&self, name: &str) -> Result<usize, String> {
        let index = self.apps.iter().position(|app| app == name);
        index.ok_or(format!("there is no application {name}"))
    }

    fn new_app(&mut self, words: &mut Words<'_>) -> Result<App, String> {
        let mut app = App::new(words.next()?);
        self.apps.push(app.name.clone());

        app.kind = match words.value("kind") {
            None | Some("deployment") => Kind::Deployment,
            Some("statefulset") => Kind::StatefulSet,
            Some("daemonset") => Kind::DaemonSet,
            Some(other) => return Err(format!("unknown kind {other}")),
        };
        app.replicas = words.number("replicas")?.unwrap_or(app.replicas);
        app.max_unavailable = words.number("pdb")?;
        app.start = words.value("start").map_or(Ok(app.start), duration)?;
        app.probe = words.value("probe").map_or(Ok(app.probe), duration)?;

        app.pinned = words
            .value("pinned")
            .map(|name| host(name, &self.hosts))
            .transpose()?;
        for name in words
            .value("on")
            .into_iter()
            .flat_map(|list| list.split(','))
        {
            app.first_hosts.push(host(name, &self.hosts)?);
        }

        let behaviors = [
            ("leader-only", Behavior::LeaderOnly),
            ("needs-person", Behavior::NeedsPerson),
            ("webhook", Behavior::Webhook),
            ("uses-host", Behavior::UsesHost),
            ("node-name", Behavior::NodeName),
            ("tolerates-all", Behavior::ToleratesAll),
        ];
        for (flag, behavior) in behaviors {
            app.behaviors.extend(words.flag(flag).then_some(behavior));
        }
        Ok(app)
    }

    fn new_build(&mut self, words: &mut Words<'_>) -> Result<Build, String> {
        let is_security_fix = words.flag("security");
        let name = words.next()?.to_owned();
        let effect = words.value("breaks").map(str::parse).transpose();

        let needs = words.value("needs").map(|other| {
            let version = self
                .packages
                .get(other)
                .ok_or(format!("{other} was not published"))?;
            Ok::<_, String>((other.to_owned(), *version))
        });
        let version = self.packages.entry(name.clone()).or_insert(1);
        *version += 1;

        Ok(Build {
            name,
            version: *version,
            is_security_fix,
            requests_reboot: words.flag("reboot"),
            needs: needs.transpose()?,
            effect: effect.map_err(|_| "unknown effect")?,
            harmless_installation: words.number("except-installation")?,
            boot_time: words.value("boot").map(duration).transpose()?,
            acts_at_boot: words.flag("after-boot"),
            ..Build::default()
        })
    }
}

/// Converts `a.b=VALUE` to a merge patch. A value that is not JSON is a string.
fn setting(text: &str) -> Result<Value, String> {
    let (path, value) = text.split_once('=').ok_or("expected FIELD=VALUE")?;
    let value = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
    Ok(path
        .rsplit('.')
        .fold(value, |value, key| json!({ key: value })))
}
