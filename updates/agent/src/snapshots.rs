//! Reads a server's records about the snapshots in backup targets outside the server.

use std::fs;
use std::path::Path;

use config::SnapshotSchedule;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::resolve_in;
use updates_api::api::StoredSnapshots;

/// Returns the snapshot interval and the time of the newest stored snapshot for the host mounted at
/// `root`. Returns `None` if the host has no snapshot schedule.
pub(super) fn stored_snapshots(root: &Path) -> Option<StoredSnapshots> {
    let schedule = read_in(root, SnapshotSchedule::PATH)?;
    // A corrupt schedule produces no snapshots. With the default interval, the snapshots then show
    // as overdue.
    let every = serde_json::from_str::<SnapshotSchedule>(&schedule)
        .map_or(SnapshotSchedule::DEFAULT_INTERVAL, |schedule| {
            schedule.every
        });
    Some(StoredSnapshots {
        interval_seconds: every.get().as_secs().try_into().unwrap_or(u32::MAX),
        newest: newest_snapshot_time(root).map(Time),
    })
}

/// Returns the time of the newest stored snapshot in whole seconds, which is the precision of the
/// API. With fractions of a second, each report would differ from the stored status.
fn newest_snapshot_time(root: &Path) -> Option<Timestamp> {
    let recorded: Timestamp = read_in(root, SnapshotSchedule::NEWEST_PATH)?.parse().ok()?;
    Timestamp::from_second(recorded.as_second()).ok()
}

fn read_in(root: &Path, path: &str) -> Option<String> {
    fs::read_to_string(resolve_in(root, Path::new(path))).ok()
}
