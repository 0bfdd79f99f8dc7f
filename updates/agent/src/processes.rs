//! Lists the host's processes.

use system::{Machine, Result};

/// Returns the IDs of all processes of a host.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub(super) fn process_ids(host: &Machine) -> Result<impl Iterator<Item = u32>> {
    Ok(host
        .fs
        .entries("/proc")?
        .into_iter()
        .filter_map(|entry| entry.file_name()?.to_str()?.parse().ok()))
}
