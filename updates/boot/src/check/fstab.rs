//! Finds file systems whose missing device would send the host to emergency mode.
//!
//! `findmnt --verify` cannot replace this check. The command accepts a missing path in `/dev`, and
//! rejects a missing device that has `nofail`.

use std::path::PathBuf;

use system::{Machine, Result, unescape_mount_field};

use super::BootProblem;
use super::device::{device_path, is_optional, option, read_lossy, rows, selects};

/// An entry of fstab(5).
pub(super) struct FstabEntry {
    /// The device, tag or share, with its escapes decoded.
    pub(super) source: String,
    /// The mount point, with its escapes decoded.
    pub(super) target: String,
    pub(super) is_swap: bool,
    pub(super) options: String,
}

impl FstabEntry {
    /// Returns the entries of `/etc/fstab`. A missing file has no entries.
    pub(super) fn read_all(machine: &Machine) -> Result<Vec<Self>> {
        let fstab = read_lossy(machine, "/etc/fstab")?;
        Ok(rows(&fstab).filter_map(|row| Self::parse(&row)).collect())
    }

    /// Returns `None` if `row` has no mount point.
    pub(super) fn parse(row: &[&str]) -> Option<Self> {
        Some(Self {
            source: unescape_mount_field(row.first()?),
            target: unescape_mount_field(row.get(1)?),
            is_swap: row.get(2) == Some(&"swap"),
            options: row.get(3).copied().unwrap_or("defaults").to_owned(),
        })
    }

    pub(super) fn has_option(&self, name: &str) -> bool {
        option(&self.options, name).is_some()
    }

    /// Returns true if the boot mounts the file system, or sets up an automount point.
    pub(super) fn is_activated_at_boot(&self) -> bool {
        self.target.starts_with('/')
            && (!selects(&self.options, "noauto", "auto") || self.has_option("x-systemd.automount"))
    }

    /// Returns the device if `local-fs.target` requires the entry (systemd.mount(5)).
    pub(super) fn required_device(&self) -> Option<String> {
        // The kernel command line names the root device. Missing swap only delays the boot.
        if self.target == "/"
            || self.is_swap
            || is_optional(&self.options)
            || self.has_option("_netdev")
            || self.has_option("x-systemd.automount")
        {
            return None;
        }

        self.device()
    }

    /// Returns the path of the device or image file that must exist for the entry to be mounted.
    pub(super) fn device(&self) -> Option<String> {
        // Another path can be the name of a share, or a directory that systemd creates.
        device_path(&self.source)
            .filter(|path| path.starts_with("/dev/") || self.has_option("loop"))
    }
}

/// Returns a finding for each required file system in `/etc/fstab` whose device does not exist.
pub fn missing_devices(machine: &Machine) -> Result<Vec<BootProblem>> {
    let mut findings = Vec::new();
    for entry in FstabEntry::read_all(machine)? {
        if let Some(device) = entry.required_device()
            && !machine.fs.exists(device)?
        {
            let FstabEntry { source, target, .. } = entry;
            findings.push(BootProblem {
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
    Ok(FstabEntry::read_all(machine)?
        .into_iter()
        .filter(FstabEntry::is_activated_at_boot)
        .map(|entry| PathBuf::from(entry.target))
        .collect())
}
