//! Keeps the daemons that package scripts have started running after the task unit stops.

use std::time::Duration;

use system::{Context as _, Machine, Result};
use tokio::time::Instant;

use crate::processes::process_ids;

/// The timeout for systemd to move processes out of the task runner's unit.
const SCOPE_MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves daemons that package scripts started outside systemd to a separate scope, so that the
/// daemons outlive the task runner's unit.
pub(super) async fn keep_daemons(host: &Machine) -> Result<()> {
    let own_pid = host.process_id();
    let started = Instant::now();
    let scope = format!("smartup-daemons-{own_pid}.scope");
    let mut moved = Ok(());

    loop {
        let pids = other_processes(host, own_pid)?;
        if pids.is_empty() {
            return Ok(());
        }
        if started.elapsed() > SCOPE_MOVE_TIMEOUT {
            return moved;
        }

        // The loop retries in case a process exited in the meantime. systemd rejects the request
        // once the scope exists.
        tracing::info!(
            scope,
            "package scripts started background processes (PIDs {pids:?}); moving them to their \
             own systemd scope so that they keep running after the update"
        );
        moved = host
            .systemd
            .reconnected()
            .move_to_scope(
                &scope,
                "Daemons started by package scripts during a smartup update",
                &pids,
            )
            .await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the IDs of all other processes that are in the same cgroups as the given process.
fn other_processes(host: &Machine, own_pid: u32) -> Result<Vec<u32>> {
    let own_cgroups =
        read_cgroups(host, own_pid).context("cannot read the cgroup of this process")?;
    Ok(process_ids(host)?
        .filter(|id| {
            *id != own_pid && read_cgroups(host, *id).is_ok_and(|cgroups| cgroups == own_cgroups)
        })
        .collect())
}

/// Returns the cgroups of a process, as listed in `/proc/<pid>/cgroup`.
fn read_cgroups(host: &Machine, id: u32) -> std::io::Result<Vec<u8>> {
    host.fs.read(format!("/proc/{id}/cgroup"))
}
