//! The systemd units that end an unconfirmed trial even if smartup, the network or the API fails.

use std::path::Path;
use std::time::Duration;

use system::{Context as _, Machine, Result};
use templates::boot::TrialBootUnits;

use crate::record::{DISARMED, STARTED, TrialBoot};

pub(crate) const TIMER: &str = "smartup-trial-boot.timer";
const REBOOT_SERVICE: &str = "smartup-trial-boot.service";
const STARTED_SERVICE: &str = "smartup-trial-boot-started.service";
const PURGE_DROP_IN: &str = "purge-kernels.service.d/smartup.conf";

const UNITS: &str = "/etc/systemd/system";
const WANTS: &str = "/etc/systemd/system/sysinit.target.wants";

/// Installs the units for the next boot. The units have no effect on any boot but `trial`.
pub(crate) fn install(
    machine: &Machine,
    trial_boot: &TrialBoot,
    timeout: Duration,
    extend: &str,
) -> Result<()> {
    remove(machine)?;

    let units = TrialBootUnits {
        parameter: &trial_boot.parameter(),
        seconds: timeout.as_secs(),
        started: STARTED,
        disarmed: DISARMED,
        extend,
    };
    for (name, text) in [
        (TIMER, units.timer()),
        (REBOOT_SERVICE, units.reboot_service()),
        (STARTED_SERVICE, units.started_service()),
        (PURGE_DROP_IN, units.purge_drop_in()),
    ] {
        let text = text.context(format!("cannot generate {name}"))?;
        create_file(machine, &Path::new(UNITS).join(name), &text, 0o644)?;
    }

    for name in [TIMER, STARTED_SERVICE] {
        let fs = &machine.fs;
        let link = Path::new(WANTS).join(name);
        fs.create_dir_all(WANTS)
            .and_then(|()| fs.symlink(Path::new(UNITS).join(name), &link))
            .and_then(|()| fs.sync_parent(&link))
            .context(format!("cannot enable {name}"))?;
    }
    Ok(())
}

pub(crate) fn remove(machine: &Machine) -> Result<()> {
    for name in [TIMER, STARTED_SERVICE] {
        machine.fs.remove_file(Path::new(WANTS).join(name))?;
    }
    for name in [TIMER, REBOOT_SERVICE, STARTED_SERVICE, PURGE_DROP_IN] {
        machine.fs.remove_file(Path::new(UNITS).join(name))?;
    }
    machine
        .fs
        .remove_empty_directory(Path::new(UNITS).join("purge-kernels.service.d"))
}

/// Writes a file whose directory may not exist yet.
pub(crate) fn create_file(machine: &Machine, path: &Path, text: &str, mode: u32) -> Result<()> {
    if let Some(directory) = path.parent() {
        machine
            .fs
            .create_dir_all(directory)
            .context(format!("cannot create {}", directory.display()))?;
    }
    machine.fs.write_atomically(path, text.as_bytes(), mode)
}
