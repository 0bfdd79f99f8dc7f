//! Updates one node at a time without any check. No tool that drains and reboots can be much faster.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, until};
use serde_json::json;

use super::incident::Incident;
use super::updater::{Side, Status, Updater};
use crate::applications::history::{ready_condition, text};
use crate::applications::scene::{NODES, Scene, WAIT_TIMEOUT};

#[derive(Debug)]
pub struct Script;

impl Updater for Script {
    fn side(&self) -> Side {
        Side::Script
    }

    fn install(&self, scene: &Scene) -> Result<()> {
        for host in scene.lab.hosts() {
            host.sh(include_str!("../../../../fixtures/apt-repository.sh"))?;
        }
        Ok(())
    }

    /// Does nothing, because the script has ended when [`Updater::start`] returns.
    fn suspend(&self, _: &Scene) -> Result<()> {
        Ok(())
    }

    fn prepare(&self, scene: &Scene, _: Incident) -> Result<()> {
        super::hosts::refresh_package_lists(&scene.lab)
    }

    fn start(&self, scene: &Scene) -> Result<()> {
        scene
            .lab
            .hosts()
            .iter()
            .try_for_each(|host| update(scene, host))
    }

    fn status(&self, _: &Scene) -> Result<Status> {
        Ok(Status::default())
    }

    fn time_limit(&self, _: Incident) -> Duration {
        Duration::from_mins(10)
    }
}

fn update(scene: &Scene, host: &Host) -> Result<()> {
    let name = host.name();
    host.sh(&format!(
        "apt-get -qq --yes upgrade &&
         k3s kubectl drain {name} --ignore-daemonsets --delete-emptydir-data --timeout=5m"
    ))?;
    host.reboot()?;

    let (path, boot_id) = (format!("{NODES}/{name}"), host.boot_id()?);
    until("the rebooted node is ready", WAIT_TIMEOUT, || {
        let node = scene.api.get(&path)?;
        ensure!(
            text(&node["status"]["nodeInfo"]["bootID"]) == boot_id,
            "node {name} has not reported the boot {boot_id}"
        );
        Ok((ready_condition(&node)["status"] == "True").then_some(()))
    })?;

    let uncordon = json!({"spec": {"unschedulable": false}});
    scene.api.change("PATCH", &path, Some(&uncordon))
}
