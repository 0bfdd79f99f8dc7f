//! A host's record of the updates that its repositories have offered. The record dates the updates,
//! and outlives the builds that a repository replaces.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use crate::api::{AvailableUpdate, BlockCause, BlockedUpdate, SecurityFix, UpdateListing};
use crate::{PackageId, PatchName};

/// Time after which an update that is no longer listed is forgotten. A mirror that temporarily
/// lacks a build therefore does not reset the age of the build.
const SIGHTING_TTL: SignedDuration = SignedDuration::from_hours(30 * 24);

/// Number of builds above which a listing keeps only the newest build of each package. At up to
/// 500 bytes for a typical build, the listing stays below etcd's limit of 1.5 MiB.
const MAX_BUILDS: usize = 2000;

/// Number of fixes in a listing that keep their IDs. The 16 CVE IDs of a fix take about 300 bytes.
const MAX_NAMED_FIXES: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundUpdate<T> {
    /// Name of the package build or live patch.
    pub name: T,
    /// Publication time, if the repository provides the time.
    pub published: Option<Timestamp>,
    /// Security fixes in the update. `None` for an ordinary update.
    pub security: Option<SecurityFix>,
    /// Installed build that the update replaces. `None` for a new package or a live patch.
    pub installed: Option<T>,
    /// Other builds that must be installed together with this build.
    pub requires: Vec<T>,
    /// Name of the source package, if that name differs from the name of the package.
    pub source: Option<String>,
    /// True if the installation activates a dpkg trigger that can disrupt pods.
    pub disruptive_trigger: bool,
    /// See [`AvailableUpdate::reboot_service`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reboot_service: Option<crate::ServiceName>,
    /// Cause and remedy, if something on the host prevents the update.
    pub blocked: Option<(BlockCause, String)>,
}

impl<T> From<T> for FoundUpdate<T> {
    fn from(name: T) -> Self {
        Self {
            name,
            published: None,
            security: None,
            installed: None,
            requires: Vec::new(),
            source: None,
            disruptive_trigger: false,
            reboot_service: None,
            blocked: None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenUpdates(BTreeMap<String, Sighting>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Sighting {
    /// Publication time, or the time of the first listing.
    first: Timestamp,
    /// Last time at which a listing depended on this sighting.
    last: Timestamp,
    /// Security fixes that this build introduced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fix: Option<SecurityFix>,
    /// Security fixes that the host lacks until this build runs, including those of older builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pending: Option<SecurityFix>,
}

impl SeenUpdates {
    /// Removes the updates that no listing has needed for 30 days. Call only after a fully
    /// successful check.
    pub fn forget_old(&mut self, now: Timestamp) {
        self.0
            .retain(|_, sighting| now.duration_since(sighting.last) < SIGHTING_TTL);
    }

    /// Returns the builds that were security fixes when a repository offered them. The host may have
    /// installed them since.
    pub fn known_fixes(&self) -> Vec<(PackageId, SecurityFix)> {
        self.0
            .iter()
            .filter_map(|(name, sighting)| Some((name.parse().ok()?, sighting.fix.clone()?)))
            .collect()
    }

    /// Marks each build that is installed but not running as a fix, unless this record knows the build. Package
    /// managers no longer report a fix after its installation, and the version that still runs is unknown.
    pub fn assume_fixes(&self, found: &mut [FoundUpdate<PackageId>]) {
        for update in found {
            if matches!(update.blocked, Some((BlockCause::NotRunning, _)))
                && !self.0.contains_key(&update.name.to_string())
            {
                update.security.get_or_insert_default();
            }
        }
    }

    /// Records the live patches that a check found at `now`, and returns their listing.
    pub fn list_patches(
        &mut self,
        found: impl IntoIterator<Item = PatchName>,
        now: Timestamp,
    ) -> UpdateListing<PatchName> {
        UpdateListing {
            checked_at: Some(Time(now)),
            available: found
                .into_iter()
                .map(|patch| self.record(patch.into(), now))
                .collect(),
            ..UpdateListing::default()
        }
    }

    /// Records the packages that a check found at `now`, and returns their listing. A build takes
    /// over the waiting time and the security fixes of the older builds that the host still lacks.
    pub fn list_packages(
        &mut self,
        mut found: Vec<FoundUpdate<PackageId>>,
        now: Timestamp,
    ) -> UpdateListing<PackageId> {
        found.sort_by(|a, b| a.name.cmp_build(&b.name));
        found.dedup_by(|a, b| a.name == b.name);

        let mut listing = UpdateListing {
            checked_at: Some(Time(now)),
            ..UpdateListing::default()
        };
        for mut found in found {
            let blocked = found.blocked.take();
            let update = self.record(found, now);
            match blocked {
                None => listing.available.push(update),
                Some((cause, message)) => listing.blocked.push(BlockedUpdate {
                    update,
                    cause,
                    message,
                }),
            }
        }

        if listing.available.len() > MAX_BUILDS {
            listing.available = newest_builds(&listing.available);
        }

        let mut history: Vec<(PackageId, _)> = self
            .0
            .iter_mut()
            .filter_map(|(name, sighting)| Some((name.parse().ok()?, sighting)))
            .collect();
        history.sort_by(|(a, _), (b, _)| a.cmp_build(b));

        inherit_from(&mut history, listing.available.iter_mut(), now);
        let blocked = listing.blocked.iter_mut();
        inherit_from(&mut history, blocked.map(|entry| &mut entry.update), now);
        self.track_until_running(&mut listing);

        let blocked = listing.blocked.iter_mut().map(|entry| &mut entry.update);
        let updates = listing.available.iter_mut().chain(blocked);
        let fixes = updates.filter_map(|update| update.security.as_mut());
        for fix in fixes.skip(MAX_NAMED_FIXES) {
            fix.names.clear();
        }
        listing
    }

    /// Restores the fixes of the builds that are installed but not running, and records the fixes of
    /// all other builds. Package managers no longer report a fix after its installation.
    fn track_until_running(&mut self, listing: &mut UpdateListing<PackageId>) {
        let (mut installed, blocked): (Vec<_>, Vec<_>) =
            (listing.blocked.iter_mut()).partition(|entry| entry.cause == BlockCause::NotRunning);
        for BlockedUpdate { update, .. } in &mut installed {
            let sighting = self.0.get(&update.name.to_string());
            let pending = sighting.and_then(|sighting| sighting.pending.clone());
            update.security = pending.or(update.security.take());
        }

        let blocked = blocked.iter().map(|entry| &entry.update);
        for update in listing.available.iter().chain(blocked) {
            let older = installed.iter().map(|entry| &entry.update);
            let older = older.filter(|older| older.name.is_same_package(&update.name));
            let builds = older.chain([update]);
            let fixes = builds.clone().filter_map(|build| build.security.as_ref());
            let since = builds.filter_map(AvailableUpdate::fix_since).min();

            if let Some(sighting) = self.0.get_mut(&update.name.to_string()) {
                sighting.pending = since.map(|since| SecurityFix {
                    since: Some(Time(since)),
                    ..SecurityFix::combine(fixes)
                });
            }
        }
    }

    fn record<T: Display>(&mut self, found: FoundUpdate<T>, now: Timestamp) -> AvailableUpdate<T> {
        let sighting = self.0.entry(found.name.to_string()).or_insert(Sighting {
            first: now,
            last: now,
            fix: None,
            pending: None,
        });
        sighting.first = found.published.unwrap_or(sighting.first);
        sighting.last = now;

        // A fix stays a fix if a point release moves the build out of the security repository.
        if found.security.as_ref().is_some_and(|fix| !fix.inherited) {
            sighting.fix.clone_from(&found.security);
        }

        AvailableUpdate {
            security: sighting.fix.clone().or(found.security),
            installed: found.installed,
            requires: found.requires,
            source: found.source,
            disruptive_trigger: found.disruptive_trigger,
            reboot_service: found.reboot_service,
            ..AvailableUpdate::new(found.name, Time(sighting.first))
        }
    }
}

/// Returns the newest build of each package in the sorted list `all`, and the builds that those
/// builds require.
fn newest_builds(all: &[AvailableUpdate<PackageId>]) -> Vec<AvailableUpdate<PackageId>> {
    let required: HashSet<_> = all.iter().flat_map(|item| &item.requires).collect();
    let mut pending: Vec<_> = all
        .chunk_by(|a, b| a.name.is_same_package(&b.name))
        .filter_map(<[_]>::last)
        .filter(|item| item.installed.is_some() || !required.contains(&item.name))
        .collect();

    let by_name: BTreeMap<_, _> = all.iter().map(|item| (&item.name, item)).collect();
    let mut kept = HashSet::new();
    while let Some(item) = pending.pop() {
        if kept.insert(&item.name) {
            pending.extend(
                item.requires
                    .iter()
                    .filter_map(|name| by_name.get(name).copied()),
            );
        }
    }

    all.iter()
        .filter(|item| kept.contains(&item.name))
        .cloned()
        .collect()
}

/// Completes `updates` with the older builds in `history` that the host lacks. Both lists are
/// sorted by build.
fn inherit_from<'u>(
    history: &mut [(PackageId, &mut Sighting)],
    updates: impl Iterator<Item = &'u mut AvailableUpdate<PackageId>>,
    now: Timestamp,
) {
    let mut previous: Option<PackageId> = None;
    for update in updates {
        let previous = previous.replace(update.name.clone());
        let Some(installed) = &update.installed else {
            continue;
        };

        let end = history.partition_point(|(name, _)| name.cmp_build(&update.name).is_lt());
        let older = history.iter_mut().take(end).rev();
        let mut lacked: Vec<_> = older
            .take_while(|(name, _)| {
                name.is_same_package(&update.name) && name.cmp_version(installed).is_gt()
            })
            .collect();
        lacked.sort_by_key(|(_, sighting)| sighting.first);

        for (name, sighting) in lacked {
            let is_replaced = previous.as_ref().is_none_or(|p| name.cmp_build(p).is_gt());
            if is_replaced && update.behind_since.is_none() {
                update.behind_since = Some(Time(sighting.first));
                sighting.last = now;
            }

            if let Some(older) = &sighting.fix {
                let fix = update.security.get_or_insert_with(|| SecurityFix {
                    inherited: true,
                    ..older.clone()
                });
                let since = fix.since.get_or_insert(Time(sighting.first));
                since.0 = since.0.min(sighting.first);
                sighting.last = now;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(days: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * days)
    }

    fn build(installed: usize, version: usize) -> FoundUpdate<PackageId> {
        let name = |version| format!("ssh={version}").parse::<PackageId>().unwrap();
        FoundUpdate {
            installed: Some(name(installed)),
            ..name(version).into()
        }
    }

    fn check(
        seen: &mut SeenUpdates,
        found: FoundUpdate<PackageId>,
        days: i64,
    ) -> AvailableUpdate<PackageId> {
        seen.forget_old(day(days));
        seen.list_packages(vec![found], day(days))
            .available
            .remove(0)
    }

    #[test]
    fn an_update_without_a_publication_time_ages_from_the_first_listing() {
        let mut seen = SeenUpdates::default();
        for (today, since) in [(0, 0), (29, 0), (60, 60)] {
            assert_eq!(check(&mut seen, build(1, 2), today).since.0, day(since));
        }

        let dated = FoundUpdate {
            published: Some(day(5)),
            ..build(1, 2)
        };
        assert_eq!(check(&mut seen, dated, 61).since.0, day(5));
    }

    #[test]
    fn a_fix_that_leaves_the_repository_is_missing_until_it_is_installed() {
        let mut seen = SeenUpdates::default();
        let fix = FoundUpdate {
            security: Some(SecurityFix::default()),
            ..build(1, 2)
        };
        check(&mut seen, fix, 0);
        assert_eq!(check(&mut seen, build(1, 2), 1).fix_since(), Some(day(0)));

        for (version, today) in (3..100).zip(2..) {
            let update = check(&mut seen, build(1, version), today);
            assert_eq!(update.fix_since(), Some(day(0)));
            assert_eq!(update.behind_since, Some(Time(day(0))));
            assert!(seen.0.len() <= 31);
            let known = (build(1, 2).name, SecurityFix::default());
            assert_eq!(seen.known_fixes(), [known]);
        }

        assert_eq!(check(&mut seen, build(2, 99), 99).security, None);
        assert_eq!(check(&mut seen, build(98, 99), 99).behind_since, None);
    }

    #[test]
    fn an_oversized_listing_keeps_the_newest_build_with_the_oldest_date() {
        let mut seen = SeenUpdates::default();
        check(&mut seen, build(0, 1), 0);

        let all = (1..=MAX_BUILDS + 1).map(|version| build(0, version));
        let listed = seen.list_packages(all.collect(), day(1)).available;
        assert_eq!(listed.len(), 1);
        assert_eq!(listed[0].name, build(0, MAX_BUILDS + 1).name);
        assert_eq!(listed[0].behind_since, Some(Time(day(0))));
    }

    #[test]
    fn builds_are_listed_in_the_order_of_their_versions() {
        for sorted in [
            "aa=9~rc1 aa=9 aa=9-1+deb12u2 aa=9-1+deb12u10 aa=10 aa=1:1 aa:i386=2",
            "a-9~rc1-1.noarch a-9-2.noarch a-9-10.noarch a-0:10-1.noarch a-11-1.noarch a-1:1-1.noarch",
        ] {
            let names = sorted.rsplit(' ');
            let found = names.map(|name| name.parse::<PackageId>().unwrap().into());
            let listing = SeenUpdates::default().list_packages(found.collect(), day(0));
            let names = listing.available.iter().map(|item| item.name.to_string());
            assert_eq!(names.collect::<Vec<_>>().join(" "), sorted);
        }
    }

    #[test]
    fn an_installed_fix_is_missing_until_it_runs() {
        let mut seen = SeenUpdates::default();
        let not_running = |version| FoundUpdate {
            blocked: Some((BlockCause::NotRunning, String::new())),
            ..build(0, version).name.into()
        };
        let fix = FoundUpdate {
            security: Some(SecurityFix::default()),
            ..build(1, 2)
        };
        let mut missing_since = |found, days| {
            let listing = seen.list_packages(found, day(days));
            listing.missing_fixes().next().map(|fix| fix.since)
        };

        // The host installs the ordinary builds 3 and 4, but keeps running build 1.
        assert_eq!(missing_since(vec![fix, build(1, 3)], 0), Some(day(0)));
        assert_eq!(
            missing_since(vec![not_running(3), build(3, 4)], 1),
            Some(day(0))
        );
        assert_eq!(
            missing_since(vec![not_running(4), build(4, 5)], 2),
            Some(day(0))
        );

        // The service restarts before the installation of build 5.
        assert_eq!(missing_since(vec![build(4, 5)], 3), None);
        assert_eq!(missing_since(vec![not_running(5)], 4), None);
    }

    #[test]
    fn an_oversized_listing_keeps_only_the_number_of_the_remaining_ids() {
        let fixes = (0..=MAX_NAMED_FIXES).map(|version| FoundUpdate {
            security: Some(SecurityFix::named(["CVE-2026-1000".to_owned()])),
            ..build(0, version + 1)
        });
        let listing = SeenUpdates::default().list_packages(fixes.collect(), day(0));

        let ids = |index: usize| {
            let fix = listing.available[index].security.as_ref().unwrap();
            (fix.names.len(), fix.count)
        };
        assert_eq!(ids(MAX_NAMED_FIXES - 1), (1, Some(1)));
        assert_eq!(ids(MAX_NAMED_FIXES), (0, Some(1)));
    }

    #[test]
    fn a_build_that_is_not_running_is_a_fix_unless_it_was_seen_as_an_ordinary_update() {
        let mut informed = SeenUpdates::default();
        informed.list_packages(vec![build(1, 2)], day(0));

        for (mut seen, expected) in [(SeenUpdates::default(), 1), (informed, 0)] {
            let mut found = vec![FoundUpdate {
                blocked: Some((BlockCause::NotRunning, String::new())),
                ..build(1, 2).name.into()
            }];
            seen.assume_fixes(&mut found);
            let listing = seen.list_packages(found, day(1));
            assert_eq!(listing.missing_fixes().count(), expected);
        }
    }
}
