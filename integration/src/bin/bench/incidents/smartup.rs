//! Updates the nodes with the smartup operator.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::report::row;
use integration::until;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::incident::Incident;
use super::updater::{Side, Status, Updater};
use crate::applications::history::{elements, text};
use crate::applications::scene::{Scene, WAIT_TIMEOUT, run_smartup};
use crate::binary::Binary;
use crate::operator::{self, NAMESPACE};

const WATCH_TIME: &str = "1m";
/// Like the default watch, this watch outlasts the delay of the late fault and its detection.
const LATE_WATCH_TIME: &str = "10m";
const ROLLOUT_TIMEOUT: Duration = Duration::from_mins(40);

#[derive(Debug)]
pub struct Smartup<'a> {
    pub binary: &'a Binary,
    /// True if `updates run --all` starts the rollout, while the maintenance window is closed.
    pub is_requested: bool,
}

/// Returns the name, the value and the default of each shortened setting.
pub fn settings() -> Vec<Vec<String>> {
    let watch_time = format!("{WATCH_TIME}, and {LATE_WATCH_TIME} for the late failure");
    vec![
        row(["smartup: `healthChecks.watchTime`", &watch_time, "24h"]),
        row(["smartup: `stageDelays`", "0 days", "up to 42 days"]),
        row(["smartup: `maintenanceWindows`", "any time", "every night"]),
    ]
}

impl Smartup<'_> {
    fn run_updates_command(&self, scene: &Scene, arguments: &[&str]) -> Result<()> {
        let arguments = [&["updates"], arguments].concat();
        // A server can still be rebooting after an incident that reached the time limit.
        until("smartup accepts the command", WAIT_TIMEOUT, || {
            run_smartup(&scene.lab, self.binary, &arguments).map(Some)
        })
    }
}

impl Updater for Smartup<'_> {
    fn side(&self) -> Side {
        if self.is_requested {
            Side::RunAll
        } else {
            Side::Smartup
        }
    }

    fn install(&self, scene: &Scene) -> Result<()> {
        operator::enable(&scene.lab, self.binary)
    }

    fn suspend(&self, scene: &Scene) -> Result<()> {
        self.run_updates_command(scene, &["suspend", "--abort"])
    }

    fn prepare(&self, scene: &Scene, incident: Incident) -> Result<()> {
        self.run_updates_command(scene, &["check"])?;
        until("every node finds the update", WAIT_TIMEOUT, || {
            ensure_available(scene, incident.package()).map(Some)
        })?;

        until("all earlier versions are released", WAIT_TIMEOUT, || {
            let status = self.status(scene)?;
            let Some(version) = status.bans.first().or(status.suspects.first()) else {
                return Ok(Some(()));
            };
            run_smartup(&scene.lab, self.binary, &["updates", "unban", version])?;
            Ok(None)
        })?;
        for host in scene.lab.hosts() {
            patch_spec(
                scene,
                &format!("nodeupdates/{}", host.name()),
                &json!({"retry": null}),
            )?;
        }

        let watch_time = match incident {
            Incident::Late => LATE_WATCH_TIME,
            _ => WATCH_TIME,
        };
        let spec = json!({"healthChecks": {"watchTime": watch_time}});
        patch_spec(scene, "updatemanagers/default", &spec)?;

        if self.is_requested {
            let hour = (Timestamp::now() + SignedDuration::from_hours(12)).strftime("%-H");
            let window = json!({"schedule": format!("0 {hour} * * *"), "duration": "4h"});
            let spec = json!({"maintenanceWindows": [window]});
            patch_spec(scene, "updatemanagers/default", &spec)?;
            self.run_updates_command(scene, &["resume"])?;
        }
        Ok(())
    }

    fn start(&self, scene: &Scene) -> Result<()> {
        if self.is_requested {
            run_smartup(
                &scene.lab,
                self.binary,
                &["updates", "run", "--all", "--yes"],
            )
        } else {
            self.run_updates_command(scene, &["resume"])
        }
    }

    fn status(&self, scene: &Scene) -> Result<Status> {
        let updates = scene.api.list(&path("nodeupdates"))?;
        let manager = scene.api.get(&path("updatemanagers/default"))?;
        Ok(status_of(&manager["status"], &updates))
    }

    fn time_limit(&self, _: Incident) -> Duration {
        ROLLOUT_TIMEOUT
    }
}

fn path(resource: &str) -> String {
    format!("/apis/maintenance.virtuozzo.io/v1/namespaces/{NAMESPACE}/{resource}")
}

fn patch_spec(scene: &Scene, resource: &str, spec: &Value) -> Result<()> {
    let path = format!("{}?fieldValidation=Strict", path(resource));
    scene
        .api
        .change("PATCH", &path, Some(&json!({"spec": spec})))
}

fn ensure_available(scene: &Scene, package: &str) -> Result<()> {
    for update in scene.api.list(&path("nodeupdates"))? {
        let (node, packages) = (&update["metadata"]["name"], &update["status"]["packages"]);
        let is_available = elements(&packages["available"])
            .iter()
            .any(|build| text(&build["name"]).starts_with(package));
        ensure!(is_available, "node {node} reports {packages}");
    }
    Ok(())
}

fn status_of(manager_status: &Value, updates: &[Value]) -> Status {
    let mut status = Status {
        suspects: versions(&manager_status["diagnosis"]["suspects"]),
        bans: versions(&manager_status["diagnosis"]["bans"]),
        ..Status::default()
    };

    for update in updates {
        let (node, spec) = (text(&update["metadata"]["name"]), &update["spec"]);
        // A Broken node keeps its transaction while the node waits for a person.
        if !spec["transaction"].is_null() && spec["brokenSince"].is_null() {
            let phase = text(&spec["transaction"]["phase"]);
            status.operations.push(format!("{node} {phase}"));
        }
        if !spec["watch"].is_null() && spec["watch"]["subject"] != "Report" {
            status.watched.push(node.to_owned());
        }
    }

    for finding in elements(&manager_status["overview"]["findings"]) {
        if finding["needsAction"] == true {
            let (reason, since) = (text(&finding["reason"]), text(&finding["since"]));
            status.requests.insert(format!("{reason} since {since}"));
        }
    }
    status
}

fn versions(entries: &Value) -> Vec<String> {
    elements(entries)
        .iter()
        .flat_map(|entry| elements(&entry["versions"]))
        .map(|version| text(version).to_owned())
        .collect()
}
