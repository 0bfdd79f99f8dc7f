//! The units that a link enables, their conditions, and timers that count from the boot.

use std::time::Duration;

use super::units::Phase;
use crate::{HostId, State};

const TARGETS: [&str; 2] = ["sysinit.target", "multi-user.target"];

impl State {
    pub(super) fn start_wanted_units(&mut self, host: HostId) {
        let disk = self.hosts[host].disk.clone();
        let links = TARGETS.map(|target| disk.list(format!("/etc/systemd/system/{target}.wants")));

        for link in links.concat() {
            let name = link.file_name().unwrap().to_str().unwrap();
            if !self.meets_conditions(host, name) {
                continue;
            }
            self.start_unit(host, name);

            // A shell command that only creates a file.
            let commands = self.unit_setting(host, name, "ExecStart");
            if let Some((_, rest)) = commands
                .first()
                .and_then(|command| command.split_once(": > "))
            {
                disk.write(rest.split(' ').next().unwrap(), "");
                self.notify_ready(host, name);
            }
        }
    }

    fn meets_conditions(&mut self, host: HostId, unit: &str) -> bool {
        let disk = self.hosts[host].disk.clone();
        let cmdline = disk.read("/proc/cmdline").unwrap_or_default();
        let parameters = self.unit_setting(host, unit, "ConditionKernelCommandLine");
        let paths = self.unit_setting(host, unit, "ConditionPathExists");

        parameters
            .iter()
            .all(|parameter| cmdline.split_whitespace().any(|word| word == parameter))
            && paths
                .iter()
                .all(|path| disk.exists(path.trim_start_matches('!')) != path.starts_with('!'))
    }

    /// Returns the name and the `OnBootSec` of each active timer.
    fn boot_timers(&self, host: HostId) -> impl Iterator<Item = (&String, Duration)> {
        self.hosts[host]
            .machine
            .units
            .iter()
            .filter(|(_, unit)| unit.phase == Phase::Running)
            .filter_map(|(name, unit)| {
                let seconds = unit.loaded.as_ref()?.value("OnBootSec")?.parse().ok()?;
                Some((name, Duration::from_secs(seconds)))
            })
    }

    /// Returns true if a timer has not elapsed for the first time yet.
    pub(crate) fn has_waiting_timer(&self, host: HostId) -> bool {
        self.boot_timers(host)
            .any(|(_, delay)| delay > self.uptime(host))
    }

    /// Starts the services of the timers that have elapsed. Such a service runs only briefly, so
    /// `OnUnitInactiveSec` counts from its start.
    pub(crate) fn run_boot_timers(&mut self, host: HostId) {
        let uptime = self.uptime(host);
        let elapsed = self.boot_timers(host).filter(|(_, delay)| *delay <= uptime);

        for timer in elapsed.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let seconds = self.unit_setting(host, &timer, "OnUnitInactiveSec")[0].parse();
            let service = timer.replace(".timer", ".service");
            let due = self.unit(host, &service).started_at + Duration::from_secs(seconds.unwrap());

            if due <= self.now && self.meets_conditions(host, &service) {
                self.start_unit(host, &service);
            }
        }
    }

    /// Returns the unit, the process ID and the arguments after `operator` of each running smartup process.
    pub(crate) fn operator_units(
        &self,
        host: HostId,
    ) -> impl Iterator<Item = (&String, u32, &str)> {
        self.hosts[host]
            .machine
            .units
            .iter()
            .filter(|(_, unit)| unit.phase.has_process())
            .filter_map(|(name, unit)| {
                let (_, arguments) = unit
                    .loaded
                    .as_ref()?
                    .value("ExecStart")?
                    .split_once(" operator ")?;
                Some((name, unit.pid, arguments))
            })
    }

    /// Records the exit of the main process of a unit, with the error of a failed process.
    pub(crate) fn process_exited(&mut self, host: HostId, unit: &str, error: Option<&str>) {
        match error {
            Some(error) => self.unit_exited(host, unit, error),
            None => self.unit(host, unit).phase = Phase::Inactive,
        }
    }
}
