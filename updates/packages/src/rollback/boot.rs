//! Identifies the current boot.

use system::{Context as _, Machine, Result};

/// Returns the ID of the current boot of the host.
///
/// # Errors
/// Fails if the boot ID cannot be read or parsed.
pub fn boot_id(host: &Machine) -> Result<updates_api::BootId> {
    let text = host
        .fs
        .read_to_string("/proc/sys/kernel/random/boot_id")
        .context("cannot read the boot ID")?;
    text.trim().parse().context("cannot parse the boot ID")
}
