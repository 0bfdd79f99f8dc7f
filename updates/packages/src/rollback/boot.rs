//! Identifies the current boot.

use system::{Context as _, Machine, Result};

/// Returns the ID of the current boot of the host.
///
/// # Errors
/// Fails if the boot ID cannot be read or parsed.
pub fn boot_id(host: &Machine) -> Result<updates_api::BootId> {
    host.boot_id()?.parse().context("cannot parse the boot ID")
}
