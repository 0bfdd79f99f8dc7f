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
