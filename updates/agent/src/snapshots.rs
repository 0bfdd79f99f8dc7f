//! Reads a server's records about the snapshots in backup targets outside the server.

use config::SnapshotSchedule;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::Machine;
use updates_api::api::StoredSnapshots;

/// Returns the snapshot interval and the time of the newest stored snapshot of a host. Returns
/// `None` if the host has no snapshot schedule.
pub(super) fn stored_snapshots(host: &Machine) -> Option<StoredSnapshots> {
    let schedule = host.fs.read_to_string(SnapshotSchedule::PATH).ok()?;
    // A corrupt schedule produces no snapshots. With the default interval, the snapshots then show
    // as overdue.
    let every = serde_json::from_str::<SnapshotSchedule>(&schedule)
        .map_or(SnapshotSchedule::DEFAULT_INTERVAL, |schedule| {
            schedule.every
        });
    Some(StoredSnapshots {
        interval_seconds: every.get().as_secs().try_into().unwrap_or(u32::MAX),
        newest: newest_snapshot_time(host).map(Time),
    })
}

/// Returns the time of the newest stored snapshot in whole seconds, which is the precision of the
/// API. With fractions of a second, each report would differ from the stored status.
fn newest_snapshot_time(host: &Machine) -> Option<Timestamp> {
    let recorded: Timestamp = host
        .fs
        .read_to_string(SnapshotSchedule::NEWEST_PATH)
        .ok()?
        .parse()
        .ok()?;
    Timestamp::from_second(recorded.as_second()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_time_of_the_newest_backup_loads() {
        for sample in integration_formats::samples("backup-newest") {
            let root = sample.on_host("/run/smartup-snapshot.newest");
            let loaded = newest_snapshot_time(&Machine::at(root.path())).unwrap();
            let stored: Timestamp = sample.text().parse().unwrap();
            assert_eq!(loaded.as_second(), stored.as_second());
        }
    }
}
