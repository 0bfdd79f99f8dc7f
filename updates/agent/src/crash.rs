//! Distinguishes a crash or a power cut from a clean shutdown, which terminates the update agent first.
//!
//! The journal cannot show the difference, because many hosts keep their journal only in memory.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use system::{Machine, Result};
use updates_api::BootId;
use updates_packages::rollback::boot_id;

use crate::state_dir::StateDir;

const FILE: &str = "last-run.json";

/// The last start or termination of an update agent on this host.
#[derive(Serialize, Deserialize)]
struct LastRun {
    boot: BootId,
    is_running: bool,
    crashed_at: Option<Timestamp>,
}

/// Records the start or the termination of the update agent, and returns the value of `status.crashedAt`.
/// The update agent must also run on a full disk, so a failure is only logged.
pub(crate) fn record_run(host: &Machine, is_running: bool) -> Option<Timestamp> {
    replace_record(host, is_running).unwrap_or_else(|error| {
        tracing::warn!("cannot detect crashes of the host: {}", error.chain());
        None
    })
}

fn replace_record(host: &Machine, is_running: bool) -> Result<Option<Timestamp>> {
    let (state_dir, boot) = (StateDir::of(host), boot_id(host)?);
    let crashed_at = match state_dir.read_or_quarantine::<LastRun>(FILE)? {
        Some(last) if last.boot == boot => last.crashed_at,
        Some(last) if last.is_running => host.now().round(jiff::Unit::Second).ok(),
        _ => None,
    };

    state_dir.write_json(
        FILE,
        &LastRun {
            boot,
            is_running,
            crashed_at,
        },
    )?;
    Ok(crashed_at)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Returns the host at `root` with a boot ID that ends in `number`.
    fn booted(root: &Path, number: u8) -> Machine {
        let directory = root.join("proc/sys/kernel/random");
        let id = format!("00000000-0000-0000-0000-{number:012}\n");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("boot_id"), id).unwrap();
        Machine::at(root)
    }

    #[test]
    fn a_boot_without_a_shutdown_is_a_crash_until_the_next_clean_reboot() {
        let root = tempfile::tempdir().unwrap();
        let host = booted(root.path(), 1);
        assert_eq!(record_run(&host, true), None);
        assert_eq!(record_run(&host, true), None, "only the process was killed");

        let host = booted(root.path(), 2);
        let crashed_at = record_run(&host, true);
        assert!(crashed_at.is_some());
        record_run(&host, false);
        assert_eq!(record_run(&host, true), crashed_at);

        record_run(&host, false);
        assert_eq!(record_run(&booted(root.path(), 3), true), None);
    }

    #[test]
    fn a_corrupt_record_is_no_crash_and_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let host = booted(root.path(), 1);
        StateDir::of(&host).write_json(FILE, &"corrupt").unwrap();

        assert_eq!(record_run(&host, true), None);
        assert!(record_run(&booted(root.path(), 2), true).is_some());
    }

    #[test]
    fn each_stored_run_loads_whole() {
        for sample in integration_formats::samples("last-run") {
            let root = sample.on_host("/var/lib/smartup/updates/last-run.json");
            let state_dir = StateDir::of(&Machine::at(root.path()));
            sample.assert_whole(&state_dir.read_or_quarantine::<LastRun>(FILE).unwrap());
        }
    }
}
