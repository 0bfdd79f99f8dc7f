//! Finds disks that Debian's `grub-pc` package installs GRUB to, but that no longer exist. This is
//! common after a disk was replaced or a VM was cloned.

use system::{Context as _, Machine, Result, if_found};

use super::BootProblem;

/// The database of debconf(7), which has one paragraph per setting.
const DEBCONF: &str = "/var/cache/debconf/config.dat";

/// Returns a finding for each missing device in the debconf setting `grub-pc/install_devices`.
pub fn missing_grub_devices(machine: &Machine) -> Result<Vec<BootProblem>> {
    // The package's script runs grub-install only if GRUB for BIOS is already installed.
    for path in [
        "/var/lib/dpkg/info/grub-pc.postinst",
        "/boot/grub/i386-pc/core.img",
    ] {
        if !machine.fs.exists(path)? {
            return Ok(Vec::new());
        }
    }

    let database = if_found(machine.fs.read(DEBCONF)).context(format!("cannot read {DEBCONF}"))?;
    let database = String::from_utf8_lossy(database.as_deref().unwrap_or_default());
    // Ubuntu's cloud images let the script find the disk.
    if value(&database, "grub-pc/cloud_style_installation") == Some("true") {
        return Ok(Vec::new());
    }

    let mut findings = Vec::new();
    let devices = value(&database, "grub-pc/install_devices").unwrap_or("");
    for device in devices
        .split([',', ' '])
        .filter(|word| word.starts_with('/'))
    {
        if !machine.fs.exists(device)? {
            findings.push(BootProblem {
                problem: format!("GRUB's installation device {device} does not exist"),
                remedy: "select the boot disk with `dpkg-reconfigure grub-pc`".into(),
            });
        }
    }
    Ok(findings)
}

fn value<'a>(database: &'a str, question: &str) -> Option<&'a str> {
    database
        .lines()
        .skip_while(|line| line.strip_prefix("Name: ") != Some(question))
        .take_while(|line| !line.is_empty())
        .find_map(|line| line.strip_prefix("Value: "))
}
