//! Remembers since when the host has failed to prepare the rollback of each package. The controller
//! ends the wait of a security fix by that time.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{Machine, Result};
use updates_api::PackageId;
use updates_api::api::UnpreparedRollback;
use updates_packages::AvailableUpgrades;
use updates_packages::rollback::Failures;

use crate::state_dir::StateDir;

/// The file is not next to the rollback records, whose directory can be the cause of the failure.
const FILE: &str = "unprepared-rollbacks.json";

fn edit(
    host: &Machine,
    change: impl FnOnce(&mut Vec<UnpreparedRollback>),
) -> Result<Vec<UnpreparedRollback>> {
    let state_dir = StateDir::of(host);
    let before: Vec<UnpreparedRollback> = state_dir.read_or_quarantine(FILE)?.unwrap_or_default();

    let mut after = before.clone();
    change(&mut after);
    if after != before {
        state_dir.write_json(FILE, &after)?;
    }
    Ok(after)
}

/// Records the `failures` of a preparation for the `attempted` builds.
pub(super) fn record<'a>(
    host: &Machine,
    attempted: impl Iterator<Item = &'a PackageId>,
    failures: &Failures,
) -> Result<()> {
    let attempted: BTreeSet<_> = attempted.map(PackageId::name).collect();
    let mut failed: BTreeSet<_> = failures.keys().map(PackageId::name).collect();

    let edited = edit(host, |all| {
        all.retain(|known| {
            failed.remove(known.name.as_str()) || !attempted.contains(known.name.as_str())
        });
        all.extend(failed.iter().map(|name| UnpreparedRollback {
            name: (*name).to_owned(),
            since: Time(host.now()),
        }));
    });
    edited.map(drop)
}

/// Forgets the packages that are no longer `available`, and returns the others.
pub(super) fn pending(
    host: &Machine,
    available: &AvailableUpgrades,
) -> Result<Vec<UnpreparedRollback>> {
    let names: BTreeSet<_> = available
        .upgrades
        .iter()
        .flat_map(|upgrade| upgrade.requires.iter().chain([&upgrade.package]))
        .map(PackageId::name)
        .collect();
    edit(host, |all| {
        all.retain(|known| names.contains(known.name.as_str()));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stored_record_loads_whole() {
        for sample in integration_formats::samples("unprepared-rollbacks") {
            let root = sample.on_host("/var/lib/smartup/updates/unprepared-rollbacks.json");
            sample.assert_whole(&edit(&Machine::at(root.path()), |_| {}).unwrap());
        }
    }

    #[test]
    fn the_first_failure_counts_until_a_success_or_the_installation() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let attempt = |build: &str, has_failed: bool| {
            let build: PackageId = build.parse().unwrap();
            let failures = Failures::from_iter(has_failed.then(|| (build.clone(), String::new())));
            record(&host, std::iter::once(&build), &failures).unwrap();
            edit(&host, |_| {}).unwrap()
        };

        let first = attempt("aa=2", true);
        assert_eq!(first.len(), 1);
        assert_eq!(attempt("aa=3", true), first);
        assert_eq!(attempt("bb=2", false), first);
        assert!(attempt("aa=3", false).is_empty());

        attempt("aa=3", true);
        let nothing = AvailableUpgrades::default();
        assert!(pending(&host, &nothing).unwrap().is_empty());
    }
}
