//! Finds file systems whose missing device would send the host to emergency mode.
//!
//! `findmnt --verify` cannot replace this check. The command accepts a missing path in `/dev`, and
//! rejects a missing device that has `nofail`.

use std::path::PathBuf;

use system::{Machine, Result};

use super::Finding;
use super::device::{device_path, is_optional, option, read_lossy, rows};

/// Returns a finding for each required file system in `/etc/fstab` whose device does not exist.
pub fn missing_devices(machine: &Machine) -> Result<Vec<Finding>> {
    let fstab = read_lossy(machine, "/etc/fstab")?;

    let mut findings = Vec::new();
    for row in rows(&fstab) {
        if let [source, target, ..] = row[..]
            && let Some(device) = required_device(&row)
            && !machine.fs.exists(device)?
        {
            findings.push(Finding {
                problem: format!("/etc/fstab requires the missing device {source} for {target}"),
                remedy: "attach the device, or add the option nofail to the entry".into(),
            });
        }
    }
    Ok(findings)
}

/// Returns the mount points that `/etc/fstab` activates at boot.
///
/// # Errors
/// Fails if `/etc/fstab` exists but is unreadable.
pub fn boot_mount_points(machine: &Machine) -> Result<Vec<PathBuf>> {
    let fstab = read_lossy(machine, "/etc/fstab")?;

    let mut targets = Vec::new();
    for row in rows(&fstab) {
        let options = row.get(3).copied().unwrap_or("defaults");
        let has = |name| option(options, name).is_some();
        if let [_, target, ..] = row[..]
            && target.starts_with('/')
            && (!has("noauto") || has("x-systemd.automount"))
        {
            targets.push(PathBuf::from(target.replace("\\040", " ")));
        }
    }
    Ok(targets)
}

/// Returns the device of an entry that `local-fs.target` requires (systemd.mount(5)).
pub(super) fn required_device(row: &[&str]) -> Option<String> {
    let options = row.get(3).copied().unwrap_or("defaults");
    let has = |name| option(options, name).is_some();

    // The kernel command line names the root device. Missing swap only delays the boot.
    let is_exempt = row.get(1) == Some(&"/") || row.get(2) == Some(&"swap");
    if is_exempt || is_optional(options) || has("_netdev") || has("x-systemd.automount") {
        return None;
    }

    // Another path can be the name of a share, or a directory that systemd creates.
    device_path(row.first()?).filter(|path| path.starts_with("/dev/") || has("loop"))
}
