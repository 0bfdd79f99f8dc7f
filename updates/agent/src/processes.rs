//! Lists the host's processes.

use std::fs;
use std::path::Path;

use system::{Context as _, Result};

/// Returns the IDs of all processes in a procfs directory such as `/proc`.
///
/// # Errors
/// Fails if the directory cannot be read.
pub(super) fn process_ids(proc: &Path) -> Result<impl Iterator<Item = u32>> {
    let entries = fs::read_dir(proc).context("cannot list processes")?;
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}
