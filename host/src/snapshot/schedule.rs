//! Manages the configuration files and the systemd timer for scheduled backups.

use std::path::{Path, PathBuf};

use config::{Role, SnapshotSchedule};
use k3s::K3sHost;
use remote::snapshot::ScheduleWire;
use system::{
    Context as _, Error, FileStep, Machine, OnChange, RestoreFileStep, Result, StepPlan, UnitStep,
};
use templates::snapshot::{BackupService, BackupTimer};

use crate::daemon::BINARY_PATH;

/// The directory that contains the backup schedule and the credentials of the backup targets.
pub(crate) const DIRECTORY: &str = "/etc/smartup";
const SCHEDULE: &str = SnapshotSchedule::PATH;
const SERVICE: &str = "smartup-snapshot.service";
/// The systemd timer that starts scheduled backups.
pub(crate) const TIMER: &str = "smartup-snapshot.timer";

/// Returns the backup schedule of this server, or `None` if no schedule is configured.
///
/// # Errors
/// Fails if the schedule file cannot be read or parsed.
pub fn load_schedule(machine: &Machine) -> Result<Option<SnapshotSchedule>> {
    let Some(file) = machine.fs.read_optional(Path::new(SCHEDULE))? else {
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
    Path::new(DIRECTORY).join(format!("snapshot-target-{store}.key"))
}

/// Returns the steps that install the backup schedule from cluster.yaml on this server. If
/// `desired` is `None`, the steps remove the existing schedule. The timer requires [`BINARY_PATH`].
///
/// # Errors
/// Fails if the schedule or the systemd units cannot be generated.
pub fn schedule_plan(k3s: &K3sHost, desired: Option<&ScheduleWire>) -> Result<StepPlan> {
    let mut plan = StepPlan::default();
    let keys = desired.map_or(0, |desired| desired.keys.len());
    let mut obsolete = Vec::new();
    while k3s.fs.exists(key_file(keys + obsolete.len()))? {
        obsolete.push(key_file(keys + obsolete.len()));
    }

    if let Some(desired) = desired {
        let mut schedule = desired.schedule.clone();
        for (index, (store, key)) in schedule.targets.iter_mut().zip(&desired.keys).enumerate() {
            store.key_file = key_file(index);
            let key = FileStep::new(key_file(index), key.0.as_str());
            plan.push(key.with_mode(0o600).with_hidden_diff());
        }

        let text = serde_json::to_string_pretty(&schedule)
            .context("cannot serialize the snapshot schedule")?;
        plan.push(FileStep::new(SCHEDULE, text + "\n").with_mode(0o600));
        plan.append(timer_plan(k3s)?);
    } else if k3s.fs.exists(SCHEDULE)? {
        obsolete.push(SCHEDULE.into());
    }

    for path in obsolete {
        let read_by = SERVICE.to_owned();
        plan.push(RestoreFileStep { path, read_by });
    }
    Ok(plan)
}

fn timer_plan(k3s: &K3sHost) -> Result<StepPlan> {
    let k3s_unit = k3s::paths::unit(k3s, Role::Server);
    let service = BackupService {
        binary: BINARY_PATH,
        schedule: SCHEDULE,
        k3s_unit: &k3s_unit,
    };

    let mut plan = StepPlan::default();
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
