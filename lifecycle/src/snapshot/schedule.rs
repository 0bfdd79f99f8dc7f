//! The schedule of snapshots that are kept away from the servers: its files and its timer.

use std::path::{Path, PathBuf};

use cluster::{Role, SnapshotSchedule};
use engine::{
    Context as _, Error, FileStep, OnChange, RestoreFileStep, Result, StepPlan, UnitStep,
    read_optional,
};
use fleet::snapshot::ScheduleWire;
use templates::snapshot::{BackupService, BackupTimer};

use crate::program_copy::ProgramCopyStep;

/// Folder of the schedule and of the keys of its stores.
pub(crate) const FOLDER: &str = "/etc/smartup";
/// Path of the schedule.
const SCHEDULE: &str = SnapshotSchedule::PATH;
const PROGRAM: &str = "/usr/local/sbin/smartup-snapshot";
const SERVICE: &str = "smartup-snapshot.service";
/// The systemd timer that starts scheduled backups.
pub(crate) const TIMER: &str = "smartup-snapshot.timer";

/// The schedule of this server; None where there is none.
///
/// # Errors
/// When it cannot be read or is damaged.
pub fn load_schedule() -> Result<Option<SnapshotSchedule>> {
    let Some(file) = read_optional(Path::new(SCHEDULE))? else {
        return Ok(None);
    };
    serde_json::from_slice(&file.content)
        .map(Some)
        .map_err(|e| {
            Error::failed(format!("cannot parse {SCHEDULE}"))
                .because(e)
                .hint("run `smartup apply` to recreate the file")
        })
}

fn key_file(store: usize) -> PathBuf {
    Path::new(FOLDER).join(format!("snapshot-target-{store}.key"))
}

/// The steps that give this server the schedule of cluster.yaml, or take away the one that it had.
///
/// # Errors
/// None in practice.
pub fn schedule_plan(sent: Option<&ScheduleWire>) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    let keys = sent.map_or(0, |sent| sent.keys.len());
    let leftover = (keys..).map(key_file).take_while(|path| path.exists());
    let mut unwanted: Vec<PathBuf> = leftover.collect();
    if let Some(sent) = sent {
        let mut schedule = sent.schedule.clone();
        for (index, (store, key)) in schedule.targets.iter_mut().zip(&sent.keys).enumerate() {
            store.key_file = key_file(index);
            let key = FileStep::new(key_file(index), key.0.as_str());
            plan.push(key.with_mode(0o600).with_hidden_diff());
        }
        let text = serde_json::to_string_pretty(&schedule)
            .context("cannot serialize the snapshot schedule")?;
        plan.push(FileStep::new(SCHEDULE, text + "\n").with_mode(0o600));
        plan.append(timer_plan()?);
    } else if Path::new(SCHEDULE).exists() {
        unwanted.push(SCHEDULE.into());
    }
    for path in unwanted {
        let read_by = SERVICE.to_owned();
        plan.push(RestoreFileStep { path, read_by });
    }
    Ok(plan)
}

fn timer_plan() -> Result<StepPlan> {
    let k3s_unit = k3s::paths::unit(Role::Server);
    let service = BackupService {
        program: PROGRAM,
        schedule: SCHEDULE,
        k3s_unit: &k3s_unit,
    };
    let mut plan = StepPlan::default();
    plan.push(ProgramCopyStep::new(PROGRAM, SERVICE)?);
    for (unit, text) in [
        (SERVICE, service.render()?),
        (TIMER, BackupTimer {}.render()?),
    ] {
        plan.push(FileStep::new(format!("/etc/systemd/system/{unit}"), text).read_by(TIMER));
    }
    plan.push(UnitStep {
        unit: TIMER.into(),
        on_change: OnChange::Restart,
        wait: true,
    });
    Ok(plan)
}
