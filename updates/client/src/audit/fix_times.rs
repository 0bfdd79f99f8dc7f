//! Finds in the history of a node when a fix was installed, and since when the fix runs.

use jiff::Timestamp;
use updates_agent::UpdateRecord;
use updates_api::api::{ChangeOutcome, UpdateRun, VersionChange};
use updates_api::{CveId, PackageId};

/// Returns the time since which all `builds` have had the fix. Returns `None` unless the history has the
/// installation of each of them.
pub(super) fn installed_at(
    cve: &CveId,
    builds: &[PackageId],
    records: &[UpdateRecord],
) -> Option<Timestamp> {
    let times = builds.iter().map(|build| {
        let changes = records.iter().flat_map(UpdateRecord::changes);
        changes
            .filter(|change| installs_fix(change, cve, build))
            .map(|change| change.at.0)
            .min()
    });
    times.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// The fix can have arrived in an earlier version than the installed `build`.
fn installs_fix(change: &VersionChange, cve: &CveId, build: &PackageId) -> bool {
    let Some(to) = &change.to else {
        return false;
    };
    let mut advisories = change.security.iter().flat_map(|fix| &fix.names);

    change.outcome == ChangeOutcome::Installed
        && to.name() == build.name()
        && (to.cmp_version(build).is_eq() || advisories.any(|name| name == cve.as_str()))
}

/// Returns the end of the first update after which the host ran everything that it had at `installed_at`.
pub(super) fn running_since(
    installed_at: Timestamp,
    builds: &[PackageId],
    records: &[UpdateRecord],
) -> Option<Timestamp> {
    // A host does not request a reboot into a kernel that it withholds.
    let needs_boot = builds.iter().any(PackageId::is_kernel);
    let has_activated =
        |run: &UpdateRun| run.rebooted && run.failure.is_none() || run.activated && !needs_boot;

    let runs = records.iter().filter_map(UpdateRecord::run);
    runs.filter(|run| installed_at <= run.finished_at.0 && has_activated(run))
        .map(|run| run.finished_at.0)
        .min()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn day(number: u8) -> Timestamp {
        format!("2026-11-{number:02}T01:00:00Z").parse().unwrap()
    }

    fn record(number: u8, mut fields: Value) -> UpdateRecord {
        let base = json!({
            "state": "Finished", "transaction": "0123456789abcdef", "startedAt": day(number),
            "finishedAt": day(number), "packages": 1, "patches": 0, "rebooted": false,
        });
        for (key, value) in base.as_object().unwrap() {
            let fields = fields.as_object_mut().unwrap();
            fields.entry(key).or_insert_with(|| value.clone());
        }
        from_value(fields).unwrap()
    }

    #[test]
    fn a_fix_runs_since_the_first_update_that_left_nothing_outdated() {
        let cve = "CVE-2026-1000".parse().unwrap();
        let change = |to: &str, number, names: &[&str]| json!([{ "to": to, "outcome": "Installed", "at": day(number), "security": { "names": names } }]);
        let records = [
            record(
                1,
                json!({ "rebooted": true, "changes": change("ssl=1", 1, &[]) }),
            ),
            record(
                2,
                json!({ "changes": change("ssl=2", 2, &["CVE-2026-1000"]) }),
            ),
            record(
                3,
                json!({ "activated": true, "changes": change("ssl=3", 3, &[]) }),
            ),
            record(4, json!({ "rebooted": true })),
        ];
        let builds: Vec<PackageId> = from_value(json!(["ssl=3", "linux-image-amd64=2"])).unwrap();

        assert_eq!(installed_at(&cve, &builds[..1], &records), Some(day(2)));
        assert_eq!(installed_at(&cve, &builds, &records), None);

        assert_eq!(running_since(day(2), &builds[..1], &records), Some(day(3)));
        assert_eq!(running_since(day(2), &builds[..1], &records[..2]), None);
        assert_eq!(running_since(day(2), &builds, &records), Some(day(4)));
    }
}
