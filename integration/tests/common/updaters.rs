//! Simulates the automatic updates of a distribution. A timer starts a fake `dnf-automatic.service`
//! every second, and the service appends a line to a file on each run.

use anyhow::{Result, ensure};
use integration::{Host, until};

use super::WAIT_TIMEOUT;

const SERVICE: &str = "[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=oneshot\nExecStart=/bin/sh -c 'echo it ran >> /root/updated'\n";
const TIMER: &str =
    "[Timer]\nOnCalendar=*:*:*\nAccuracySec=100ms\n[Install]\nWantedBy=timers.target\n";

/// A test fixture that simulates a distribution's automatic updates on a lab host with a fake
/// `dnf-automatic` service and timer.
pub struct Updater<'a> {
    host: &'a Host,
    before: String,
}

impl<'a> Updater<'a> {
    /// Installs the fake `dnf-automatic` service and timer on `host`, and waits for the first run.
    pub fn on(host: &'a Host) -> Result<Self> {
        host.write("/etc/systemd/system/dnf-automatic.service", 0o644, SERVICE)?;
        host.write("/etc/systemd/system/dnf-automatic.timer", 0o644, TIMER)?;
        host.sh("systemctl daemon-reload; systemctl -q enable --now dnf-automatic.timer")?;
        let updater = Self {
            before: unit_state(host)?,
            host,
        };
        updater.wait_for_run()?;
        Ok(updater)
    }

    fn count(&self) -> Result<usize> {
        Ok(self
            .host
            .sh("cat /root/updated 2>/dev/null || true")?
            .lines()
            .count())
    }

    fn wait_for_run(&self) -> Result<()> {
        let before_count = self.count()?;
        until(
            &format!("the automatic updater runs on {}", self.host.name()),
            WAIT_TIMEOUT,
            || Ok((self.count()? > before_count).then_some(())),
        )
    }

    /// Waits until smartup blocks the automatic updates, and returns the number of runs so far.
    pub fn wait_until_blocked(&self) -> Result<usize> {
        until(
            &format!("the automatic updater is blocked on {}", self.host.name()),
            WAIT_TIMEOUT,
            || {
                let condition = self
                    .host
                    .sh("systemctl show -p ConditionResult dnf-automatic.service")?;
                Ok((condition.trim() == "ConditionResult=no").then_some(()))
            },
        )?;
        let apt = self
            .host
            .sh("systemctl show -p DropInPaths apt-daily-upgrade.service")?;
        ensure!(
            apt.contains("/90-smartup.conf"),
            "apt-daily-upgrade.service must also be blocked: {apt}"
        );
        self.count()
    }

    /// Fails if the number of automatic update runs differs from `expected_runs`.
    pub fn ensure_still_blocked(&self, expected_runs: usize) -> Result<()> {
        let now = self.count()?;
        ensure!(
            now == expected_runs,
            "{}: the blocked updater ran {} times",
            self.host.name(),
            now - expected_runs
        );
        Ok(())
    }

    /// Fails unless the update units have their original systemd configuration and the automatic
    /// updates run again.
    pub fn ensure_restored(&self) -> Result<()> {
        let now = unit_state(self.host)?;
        ensure!(
            now == self.before,
            "{}: {now}\nbefore: {}",
            self.host.name(),
            self.before
        );
        self.wait_for_run()
    }
}

fn unit_state(host: &Host) -> Result<String> {
    let units = "dnf-automatic.service dnf-automatic.timer apt-daily-upgrade.service apt-daily-upgrade.timer";
    host.sh(&format!("systemctl show -p Id,LoadState,UnitFileState,DropInPaths,NeedDaemonReload {units}; systemctl is-active dnf-automatic.timer; find /etc/systemd | grep -E 'upgrade|automatic' | sort"))
}
