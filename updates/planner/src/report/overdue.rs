//! Finds the security fixes that have missed two maintenance windows and a week, whatever the cause.
//!
//! The age is kept for the installed version and for the fix. Neither a newer fix nor the installation of
//! an older one therefore restarts it. The clocks of the hosts only show that all checks were missed.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use config::{pluralize, shorten_list};
use jiff::{RoundMode, SignedDuration, Timestamp, TimestampRound, Unit};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    AvailableUpdate, BlockCause, Exposure, Period, Reason, RolloutStatuses, SecurityFix, Step,
    UpdateManagerSpec, Version, Work,
};
use updates_api::{
    BannedPackages, LISTING_INTERVAL, MIN_OVERDUE_AGE, MaintenanceWindow, PackageId, WindowGate,
    advisory_name, later, overdue_at, window_gate,
};

use crate::due::filter::UpdateFilter;
use crate::due::group_rules::{GroupRules, soak_time};
use crate::input::{NodeInput, PlanInput};
use crate::node_status::{Cause, whole_seconds};

/// The name under which the live patches of a node count as one fix.
pub(super) const LIVE_PATCH: &str = "live patch";
/// The start of an [`Exposure::version`] that names a kernel whose fix is installed, but has not booted.
const RUNNING: &str = "running";
/// The time for which a rollback continues an exposure that has ended.
const RETENTION: SignedDuration = SignedDuration::from_hours(35 * 24);
/// Limits the size of the status, because a node can report any number of fixes.
const MAX_EXPOSURES: usize = 1024;
/// The share of one node, which leaves as much to the other nodes.
const MAX_NODE_EXPOSURES: usize = MAX_EXPOSURES / 2;
/// The maximum number of fixes, and of the IDs of each fix, in the message.
const MAX_LISTED: usize = 3;
/// The maximum number of builds in the command that accepts the risk.
const MAX_BANS: usize = 8;

/// A security fix that one node lacks.
struct Lack<'a> {
    source: &'a str,
    /// The values of [`Exposure::version`] that describe the node.
    versions: Vec<String>,
    /// The newest build with the fix.
    build: Version,
    fix: &'a SecurityFix,

    /// True if the administrator has banned or excluded the fix.
    is_acknowledged: bool,
}

/// Returns the builds that the fixes of installed packages among `listed` require.
pub(super) fn required_by_fixes(listed: &[AvailableUpdate<PackageId>]) -> HashSet<&PackageId> {
    listed
        .iter()
        .filter(|build| build.installed.is_some() && build.security.is_some())
        .flat_map(|build| &build.requires)
        .collect()
}

/// Lists the fixes that `node` lacks. `refused` has only the administrator's own bans.
fn lacks<'a>(
    node: &NodeInput<'a>,
    spec: &UpdateManagerSpec,
    refused: &BannedPackages<'_>,
) -> Vec<Lack<'a>> {
    let Some(status) = node.status() else {
        return Vec::new();
    };

    let listed = status.packages.as_ref().map_or(&[][..], |l| &l.available);
    let mut builds: Vec<(&AvailableUpdate<PackageId>, bool)> = Vec::new();
    if let Some(listing) = &status.packages {
        builds.extend(
            listing
                .builds_by_package()
                .filter_map(|all| Some((all.last()?, false))),
        );
        builds.extend(
            listing
                .blocked
                .iter()
                .map(|blocked| (&blocked.update, blocked.cause == BlockCause::NotRunning)),
        );
    }

    // The tool that upgrades Kubernetes has its own schedule.
    let of_kubernetes = status.packages.iter().flat_map(|l| &l.kubernetes_packages);
    builds.retain(|(build, is_installed)| {
        *is_installed || !of_kubernetes.clone().any(|name| name == build.name.name())
    });

    // One ban covers the other packages of its source, but that of the headers does not cover the kernel.
    // An exclusion covers only what it matches.
    let banned: Vec<_> = builds
        .iter()
        .map(|(build, _)| *build)
        .filter(|build| refused.includes(&build.name))
        .collect();
    let is_acknowledged = |build: &AvailableUpdate<PackageId>| {
        banned.iter().any(|other| {
            build.requires.contains(&other.name)
                || other.name == build.name
                || other.fix_source() == build.fix_source()
                    && refused.is_banned(&other.name)
                    && other.name.cmp_version(&build.name).is_ge()
                    && (other.name.is_kernel() || !build.name.is_kernel())
        })
    };

    let mut fixes_by_package = HashMap::<_, Vec<&AvailableUpdate<PackageId>>>::new();
    for build in listed.iter().filter(|build| build.security.is_some()) {
        let package = build.name.package();
        fixes_by_package.entry(package).or_default().push(build);
    }
    let required = LazyCell::new(|| required_by_fixes(node.listed_packages()));

    let mut found = Vec::new();
    for (build, is_installed) in builds {
        let Some(fix) = &build.security else {
            continue;
        };

        // The installation of an even older fix has changed the installed version.
        let older = fixes_by_package
            .get(&build.name.package())
            .into_iter()
            .flatten()
            .copied()
            .filter(|other| other.name != build.name && !is_installed && !is_acknowledged(other));
        let mut versions: Vec<_> = older
            .chain([build])
            .map(|fixed| format!("before {}", fixed.name.version()))
            .collect();
        match &build.installed {
            Some(installed) if !is_installed => versions.push(installed.version()),
            None if !is_installed && required.contains(&build.name) => continue,
            _ if build.name.is_kernel() => {
                // Debian can fix a kernel without changing the release, so only the build identifies it.
                let (release, id) = (&status.kernel, &status.kernel_build);
                versions.push(format!("{RUNNING} {release:.64} {id:.64}"));
            }
            _ => {}
        }
        found.push(Lack {
            source: build.fix_source(),
            versions,
            build: Version::Package(build.name.clone()),
            fix,
            is_acknowledged: is_acknowledged(build),
        });
    }

    for patch in status.patches.iter().flat_map(|listing| &listing.available) {
        if let Some(fix) = &patch.security {
            found.push(Lack {
                source: LIVE_PATCH,
                versions: vec![format!("before {}", patch.name)],
                build: Version::Patch(patch.name),
                fix,

                is_acknowledged: spec.banned_patches.contains(&patch.name),
            });
        }
    }
    found
}

/// Lists the builds that the running rollback of `node` removes, as fixes with the details `unknown`. The node
/// lists them only with its next check, which follows the reboot. Only a build with an exposure is a fix.
fn removed<'a>(
    node: &NodeInput<'a>,
    refused: &BannedPackages<'_>,
    unknown: &'a SecurityFix,
) -> Vec<Lack<'a>> {
    let Some(t) = node.transaction() else {
        return Vec::new();
    };
    if t.is_broken() || t.work == Work::Reinstall {
        return Vec::new();
    }

    let mut packages: Vec<_> = t
        .last_rollback()
        .into_iter()
        .flat_map(Period::packages)
        .collect();
    if let Step::RollingBack { updates } = &t.step {
        let records = updates.iter().filter_map(|id| node.rollback_record(id));
        packages.extend(records.flat_map(|record| &record.packages));
    }

    let listed = node.listed_packages();
    packages
        .into_iter()
        .filter(|package| !listed.iter().any(|b| b.name.is_same_package(package)))
        .map(|package| Lack {
            source: advisory_name(package.name()),
            versions: vec![format!("before {}", package.version())],
            build: Version::Package(package.clone()),
            fix: unknown,
            is_acknowledged: refused.includes(package),
        })
        .collect()
}

/// Sets the `exposures` and the time of the last check in the next `statuses`.
pub fn track_exposures(statuses: &mut RolloutStatuses, input: &PlanInput<'_>, now: Timestamp) {
    statuses.exposures = exposures(input, now);

    // Whole hours spare a large cluster a write for each check.
    let checks = input.nodes.iter().filter_map(|node| {
        let at = node.status()?.packages.as_ref()?.checked_at.as_ref()?.0;
        let hour = TimestampRound::new()
            .smallest(Unit::Hour)
            .mode(RoundMode::Floor);
        at.min(now).round(hour).ok().map(Time)
    });
    statuses.last_checked_at = checks
        .chain(input.rollout_statuses.last_checked_at.clone())
        .max();
}

fn exposures(input: &PlanInput<'_>, now: Timestamp) -> Vec<Exposure> {
    let before = &input.rollout_statuses.exposures;
    let (Some(spec), Some(stamp)) = (input.spec, whole_seconds(now)) else {
        return before.clone();
    };
    let refused = spec.blocked_packages(&[]);

    let (mut current, mut acknowledged) = (BTreeSet::new(), BTreeSet::new());
    for lack in input
        .nodes
        .iter()
        .flat_map(|node| lacks(node, spec, &refused))
    {
        let keys = lack
            .versions
            .into_iter()
            .map(|version| (lack.source, version));
        if lack.is_acknowledged {
            acknowledged.extend(keys);
        } else {
            current.extend(keys);
        }
    }

    // The next fix after an acknowledged one gets the full time.
    let mut all = Vec::new();
    for old in before {
        let key = (old.source.as_str(), old.version.clone());
        let until = old.until.as_ref().unwrap_or(&stamp);
        if current.remove(&key) {
            all.push(Exposure {
                until: None,
                ..old.clone()
            });
        } else if !acknowledged.contains(&key) && now < later(until.0, RETENTION) {
            all.push(Exposure {
                until: Some(until.clone()),
                ..old.clone()
            });
        }
    }

    // No one knows when a fix has appeared during an outage, so the earliest time counts.
    let checked = input.rollout_statuses.last_checked_at.as_ref();
    let found = checked.map_or(stamp.0, |at| later(at.0, LISTING_INTERVAL).min(stamp.0));
    for (source, version) in current {
        // The installation of a kernel ends no exposure, because the old kernel still runs.
        let since = if version.starts_with(RUNNING) {
            before
                .iter()
                .filter(|old| old.source == source && old.until.is_none())
                .map(|old| old.since.0)
                .fold(found, Ord::min)
        } else {
            found
        };
        all.push(Exposure {
            source: source.to_owned(),
            version,
            since: Time(since),
            until: None,
        });
    }

    all.sort_by_key(|exposure| {
        (
            exposure.until.clone().map(std::cmp::Reverse),
            exposure.since.0,
        )
    });
    if all.len() > MAX_NODE_EXPOSURES {
        all = fair_share(all, input, spec);
    }
    all
}

/// Limits `all`, which starts with the oldest exposure. Each node keeps its oldest exposure before any
/// node keeps a second one, so that no listing displaces the ages of another node. The exposures that have
/// ended get the remaining room.
fn fair_share(
    all: Vec<Exposure>,
    input: &PlanInput<'_>,
    spec: &UpdateManagerSpec,
) -> Vec<Exposure> {
    let refused = spec.blocked_packages(&[]);
    let positions: BTreeMap<_, _> = all
        .iter()
        .enumerate()
        .filter(|(_, exposure)| exposure.until.is_none())
        .map(|(at, exposure)| ((exposure.source.as_str(), exposure.version.as_str()), at))
        .collect();

    // The best place of each exposure among those of any node, by its position in `all`.
    let mut places = BTreeMap::new();
    for node in input.nodes {
        let mut own = BTreeSet::new();
        for lack in lacks(node, spec, &refused) {
            let position =
                |version: &String| positions.get(&(lack.source, version.as_str())).copied();
            own.extend(lack.versions.iter().filter_map(position));
        }

        for (place, at) in own.into_iter().take(MAX_NODE_EXPOSURES).enumerate() {
            let best = places.entry(at).or_insert(place);
            *best = place.min(*best);
        }
    }

    let mut current = Vec::from_iter(places);
    current.sort_by_key(|(_, place)| *place);
    let ended = positions.len()..all.len();
    let kept: BTreeSet<_> = current
        .into_iter()
        .map(|(at, _)| at)
        .chain(ended)
        .take(MAX_EXPOSURES)
        .collect();

    all.into_iter()
        .enumerate()
        .filter_map(|(at, exposure)| kept.contains(&at).then_some(exposure))
        .collect()
}

/// Returns the end of the first window in which the order of the groups lets `own` install a fix. Each
/// earlier wave waits for a window before its soak time starts. `due` includes the soak times.
fn end_of_turn(spec: &UpdateManagerSpec, own: &GroupRules<'_>, due: Timestamp) -> Timestamp {
    let opening = |windows: &[MaintenanceWindow], at: Timestamp| match window_gate(
        windows,
        &spec.blackouts,
        at,
    ) {
        WindowGate::Closed(Some(opens)) => opens,
        WindowGate::Closed(None) | WindowGate::Open(_) | WindowGate::Always => at,
    };

    let mut at = due.checked_sub(own.total_soak_time()).unwrap_or(due);
    for soak in spec
        .rollout
        .upstream_clusters
        .iter()
        .map(|cluster| cluster.soak_time)
    {
        at = later(at, soak_time(soak));
    }
    for wave in 0..own.wave {
        let ends = spec
            .groups
            .iter()
            .filter(|(_, other)| *other == wave)
            .map(|(group, _)| {
                let start = opening(group.windows(&spec.maintenance_windows[..]), at);
                later(start, soak_time(group.soak_time))
            });
        at = ends.max().unwrap_or(at);
    }

    match window_gate(own.windows, &spec.blackouts, opening(own.windows, at)) {
        WindowGate::Open(closes) => closes,
        WindowGate::Closed(_) | WindowGate::Always => at,
    }
}

/// Returns one cause for all overdue fixes, and the names of the nodes that lack them.
pub(super) fn find<'a>(
    input: &PlanInput<'a>,
    rules: &UpdateFilter<'_>,
) -> Option<(Cause, BTreeSet<&'a str>)> {
    let (spec, now) = (input.spec?, rules.now);
    // A rollback continues an exposure that has ended.
    let old: BTreeMap<_, _> = input
        .rollout_statuses
        .exposures
        .iter()
        .filter(|exposure| later(exposure.since.0, MIN_OVERDUE_AGE) <= now)
        .map(|exposure| {
            (
                (exposure.source.as_str(), exposure.version.as_str()),
                exposure.since.0,
            )
        })
        .collect();
    if old.is_empty() {
        return None;
    }

    let refused = spec.blocked_packages(&[]);
    let unknown = SecurityFix::default();
    let mut builds = BTreeSet::new();
    let mut deadlines = BTreeMap::new();
    let (mut fixes, mut nodes) = (BTreeMap::new(), BTreeSet::new());
    for node in input.nodes {
        let scope = rules.node_scope(node);
        let group = spec.groups.position_of(node.node.labels);
        let joined = node
            .node
            .update
            .and_then(|update| update.metadata.creation_timestamp.as_ref());

        let mut missing = lacks(node, spec, &refused);
        missing.extend(removed(node, &refused, &unknown));
        for lack in missing {
            let starts = lack
                .versions
                .iter()
                .filter_map(|version| old.get(&(lack.source, version.as_str())).copied());
            let Some(since) = starts.min() else {
                continue;
            };
            let since = joined.map_or(since, |Time(joined)| since.max(*joined));
            let due = later(since, rules.fix_delay(scope, lack.fix));
            let end = deadlines.entry((group, due)).or_insert_with(|| {
                overdue_at(scope.group.windows, &spec.blackouts, due).max(end_of_turn(
                    spec,
                    scope.group,
                    due,
                ))
            });

            if *end <= now && !lack.is_acknowledged {
                nodes.insert(node.name());
                builds.insert((lack.source, !lack.build.is_kernel(), lack.build.to_string()));
                fixes.entry((since, lack.source)).or_insert(lack);
            }
        }
    }

    // The command covers the oldest fix on all nodes. Kernels come first, so that the limit keeps them.
    let oldest = fixes.first_key_value()?.1.source;
    let bans: Vec<_> = builds
        .iter()
        .filter(|(source, ..)| *source == oldest)
        .take(MAX_BANS)
        .map(|(.., build)| build.as_str())
        .collect();
    let bans = bans.join(" ");

    let mut named = BTreeSet::new();
    let texts: Vec<_> = fixes
        .iter()
        .filter(|(_, lack)| named.insert(lack.source))
        .map(|((since, _), lack)| describe(lack, now.duration_since(*since)))
        .collect();
    let cause = Cause {
        remedy: Some(format!(
            "{} To accept the risk, run `smartup updates ban {bans}`.",
            Reason::Overdue.remedy(nodes.first()?)
        )),
        ..Cause::new(Reason::Overdue, &shorten_list(&texts, MAX_LISTED, "; ")).needs_action(true)
    };
    Some((cause, nodes))
}

fn describe(lack: &Lack<'_>, age: SignedDuration) -> String {
    let newest: Vec<_> = lack
        .fix
        .names
        .iter()
        .rev()
        .take(MAX_LISTED)
        .map(String::as_str)
        .collect();
    let ids = match lack.fix.names.len() {
        0 => String::new(),
        1..=MAX_LISTED => format!(" ({})", newest.join(", ")),
        _ => format!(" ({} and others)", newest.join(", ")),
    };

    let days = pluralize(age.as_hours().unsigned_abs() / 24, "day");
    format!(
        "the fix of {}{ids} has been available for {days}",
        lack.source
    )
}
