//! Updates the nodes with unattended-upgrades, and reboots the nodes with kured.

use std::cell::Cell;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use integration::clock::now;
use integration::report::row;
use serde_json::Value;

use super::incident::Incident;
use super::updater::{Side, Status, Updater};
use crate::applications::history::text;
use crate::applications::scene::Scene;
use crate::binary::Binary;
use crate::peers::kured;

const KURED_PERIOD: Duration = Duration::from_secs(10);
/// The longest wait of a new kured pod before its first check.
const START_DELAY: Duration = Duration::from_secs(90);
const DAEMON_SET: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/kured";
const LOCK_ANNOTATION: &str = "weave.works/kured-node-lock";

#[derive(Debug)]
pub struct Peer<'a> {
    kured: &'a Binary,
    /// The time from which kured checks for a required reboot.
    active_at: Cell<Duration>,
}

impl<'a> Peer<'a> {
    pub fn new(kured: &'a Binary) -> Self {
        Self {
            kured,
            active_at: Cell::default(),
        }
    }
}

/// Returns the name, the value and the default of each shortened setting.
pub fn settings() -> Vec<Vec<String>> {
    vec![
        row([
            "unattended-upgrades",
            "runs at once, one host at a time",
            "daily, at a random time within an hour",
        ]),
        row([
            "kured: `--period`",
            &format!("{}s", KURED_PERIOD.as_secs()),
            "1h",
        ]),
    ]
}

impl Updater for Peer<'_> {
    fn side(&self) -> Side {
        Side::Kured
    }

    fn install(&self, scene: &Scene) -> Result<()> {
        let archive = std::fs::read(integration::unattended_upgrades_archive()?)?;
        let script = include_str!("../../../../fixtures/install-unattended-upgrades.sh");
        for host in scene.lab.hosts() {
            host.exec_with(["sh", "-c", script], &archive)?
                .checked()
                .context("cannot install unattended-upgrades")?;
            host.sh(include_str!("../../../../fixtures/apt-repository.sh"))?;
        }
        kured::start(scene.servers(), self.kured, KURED_PERIOD)?;
        self.active_at.set(now() + START_DELAY);
        Ok(())
    }

    /// Does nothing, because the timers of apt are masked on lab hosts.
    fn suspend(&self, _: &Scene) -> Result<()> {
        Ok(())
    }

    fn prepare(&self, scene: &Scene, _: Incident) -> Result<()> {
        super::hosts::refresh_package_lists(&scene.lab)?;
        sleep(self.active_at.get().saturating_sub(now()));
        Ok(())
    }

    fn start(&self, scene: &Scene) -> Result<()> {
        for host in scene.lab.hosts() {
            host.run(["unattended-upgrade"])?;
        }
        Ok(())
    }

    fn status(&self, scene: &Scene) -> Result<Status> {
        let daemon_set = scene.api.get(DAEMON_SET)?;
        let mut status = Status::default();
        if let Some(lock) = daemon_set["metadata"]["annotations"][LOCK_ANNOTATION].as_str() {
            let lock: Value = serde_json::from_str(lock)?;
            status
                .operations
                .push(format!("{} holds the lock", text(&lock["nodeID"])));
        }
        Ok(status)
    }

    /// kured needs about two minutes per node, because a new pod waits for 30 to 90 seconds before
    /// the uncordon.
    fn time_limit(&self, incident: Incident) -> Duration {
        if !incident.has_fault() {
            Duration::from_mins(15)
        } else if incident.needs_reboot() {
            Duration::from_mins(6)
        } else {
            Duration::from_secs(60)
        }
    }
}
