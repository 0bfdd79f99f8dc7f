//! Check that snapshots are kept away from the servers as often as they should be.

use std::time::Duration;

use cluster::{SnapshotSchedule, StoreUrl};
use engine::Result;
use jiff::Timestamp;

use super::DoctorFinding;

const CHECK: &str = "snapshots";

/// Finding for a store, by its newest snapshot.
pub(super) fn check_store(
    url: &StoreUrl,
    newest: Result<Option<Timestamp>>,
    every: Duration,
    now: Timestamp,
) -> DoctorFinding {
    const LOG: &str = "journalctl -u smartup-snapshot says why, on the server that has the VIP";
    match newest {
        Err(e) => {
            let hint = e.hint.clone().unwrap_or_else(|| LOG.into());
            DoctorFinding::fail(CHECK, e.chain(), hint)
        }
        Ok(None) => DoctorFinding::warn(CHECK, format!("{url} has no snapshot yet"), LOG),
        Ok(Some(newest)) => {
            let taken = newest.strftime("%Y-%m-%d %H:%M UTC");
            let what = format!("{url}: the newest snapshot is of {taken}");
            // one that failed is tried again each 10 minutes
            if SnapshotSchedule::is_overdue(newest, every, now) {
                DoctorFinding::fail(CHECK, what, LOG)
            } else {
                DoctorFinding::ok(CHECK, what)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::Error;

    use super::super::DoctorVerdict;
    use super::*;

    #[test]
    fn a_store_without_new_snapshots_is_told() {
        let url: StoreUrl = "ssh://backup@nas/srv".parse().unwrap();
        let at = |hours: i64| Timestamp::from_second(1_797_964_423 + hours * 3600).unwrap();
        let verdict =
            |newest| check_store(&url, newest, Duration::from_secs(12 * 3600), at(0)).verdict;
        assert_eq!(verdict(Ok(Some(at(-13)))), DoctorVerdict::Ok);
        assert_eq!(verdict(Ok(Some(at(-25)))), DoctorVerdict::Fail);
        assert_eq!(verdict(Ok(None)), DoctorVerdict::Warn);
        assert_eq!(verdict(Err(Error::failed("no route"))), DoctorVerdict::Fail);
    }
}
