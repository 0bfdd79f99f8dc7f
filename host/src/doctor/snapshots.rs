//! The checks `snapshots` and `restore`: backups are current, and no restore is incomplete.

use std::time::Duration;

use config::{BackupUrl, SnapshotSchedule};
use jiff::Timestamp;
use k3s::restore::{RestoreMarker, RestoreStage};
use system::Result;

use super::DoctorFinding;

const CHECK: &str = "snapshots";
const RESTORE: &str = "restore";

/// Returns the finding `snapshots` for a backup target, based on the time of its newest snapshot.
pub(super) fn check_backup_target(
    url: &BackupUrl,
    newest: Result<Option<Timestamp>>,
    interval: Duration,
    now: Timestamp,
) -> DoctorFinding {
    const LOG_HINT: &str = "check `journalctl -u smartup-snapshot` on the servers";
    match newest {
        Err(e) => {
            let hint = e.hint.clone().unwrap_or_else(|| LOG_HINT.into());
            DoctorFinding::fail(CHECK, e.chain(), hint)
        }
        Ok(None) => DoctorFinding::warn(
            CHECK,
            format!("backup target {url} has no verified snapshot yet"),
            LOG_HINT,
        ),
        Ok(Some(newest)) => {
            let taken = newest.strftime("%Y-%m-%d %H:%M UTC");
            let message = format!("the latest verified snapshot in {url} was saved at {taken}");
            // A failed backup is retried every 10 minutes.
            if SnapshotSchedule::is_overdue(newest, interval, now) {
                DoctorFinding::fail(CHECK, message, LOG_HINT)
            } else {
                DoctorFinding::ok(CHECK, message)
            }
        }
    }
}

pub(super) fn check_restore(marker: Option<&RestoreMarker>) -> DoctorFinding {
    const RESUME: &str =
        "run the same `smartup snapshot restore` command again to finish the restore";
    let Some(marker) = marker else {
        return DoctorFinding::ok(RESTORE, "no restore is in progress");
    };

    let hint = match marker.stage {
        RestoreStage::Stopped | RestoreStage::Archived | RestoreStage::Restoring { .. } => {
            RESUME.to_owned()
        }
        // The cluster may have been in use since, and another restore would discard those changes.
        RestoreStage::Rejoined | RestoreStage::Restored { .. } => format!(
            "{RESUME}. If all nodes have already rejoined the cluster, delete {} instead, because \
             another restore would discard all changes since the snapshot",
            RestoreMarker::path().display()
        ),
    };
    DoctorFinding::fail(
        RESTORE,
        "a snapshot restore was started on this host and has not finished",
        hint,
    )
}

#[cfg(test)]
mod tests {
    use system::Error;

    use super::super::DoctorVerdict;
    use super::*;

    #[test]
    fn a_leftover_restore_marker_is_a_failure() {
        assert_eq!(check_restore(None).verdict, DoctorVerdict::Ok);
        for (stage, may_delete) in [
            (RestoreStage::Stopped, false),
            (RestoreStage::Rejoined, true),
        ] {
            let found = check_restore(Some(&RestoreMarker {
                started_at: 0,
                stage,
            }));
            assert_eq!(found.verdict, DoctorVerdict::Fail);
            assert_eq!(found.hint.unwrap().contains("restore.json"), may_delete);
        }
    }

    #[test]
    fn reports_a_backup_target_without_recent_snapshots() {
        let url: BackupUrl = "ssh://backup@nas/srv".parse().unwrap();
        let at = |hours: i64| Timestamp::from_second(1_797_964_423 + hours * 3600).unwrap();
        let verdict =
            |newest| check_backup_target(&url, newest, Duration::from_hours(12), at(0)).verdict;
        assert_eq!(verdict(Ok(Some(at(-13)))), DoctorVerdict::Ok);
        assert_eq!(verdict(Ok(Some(at(-25)))), DoctorVerdict::Fail);
        assert_eq!(verdict(Ok(None)), DoctorVerdict::Warn);
        assert_eq!(verdict(Err(Error::failed("no route"))), DoctorVerdict::Fail);
    }
}
