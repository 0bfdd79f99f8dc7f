//! Selects the builds that a node installs: the newest permitted build of each package, and its
//! dependencies regardless of their age.

use std::collections::HashMap;

use updates_api::api::AvailableUpdate;
use updates_api::{PackageId, WindowGate};

use crate::due::filter::{NodeScope, UpdateFilter};
use crate::due::permission::{Choice, Decision, Permission};
use crate::input::graph::Graph;

struct Build<'l> {
    item: &'l AvailableUpdate<PackageId>,
    /// Position of the oldest build of the same package.
    package: usize,
    /// Permission to install the build for its own sake.
    permission: Permission,
    /// Permission to install the build for the sake of another build.
    as_dependency: Permission,
    /// False for a new package that is installed only as a dependency.
    is_root: bool,
    /// True if replacements of the build or of a dependency have made the build overdue.
    is_overdue: bool,
}

impl Graph {
    /// Returns, for each build, the strongest refusal among the `permissions` of that build and of
    /// all its dependencies. A soak time is the weakest refusal.
    fn refusals(&self, permissions: impl Iterator<Item = Permission>) -> Vec<Option<Permission>> {
        let mut refused: Vec<_> = permissions
            .enumerate()
            .filter(|(_, permission)| *permission != Permission::Yes)
            .collect();
        if refused.is_empty() {
            return vec![None; self.0.len()];
        }
        refused.sort_by_key(|(_, p)| (!matches!(p, Permission::Soaking(_)), *p));
        self.reversed().spread(refused.into_iter().rev())
    }
}

/// Returns one decision for each build in `listed`, which has the builds of each package next to
/// each other, from the oldest to the newest.
pub(crate) fn decide(
    listed: &[AvailableUpdate<PackageId>],
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Vec<Decision> {
    let mut decisions: Vec<_> = listed
        .iter()
        .map(|item| Decision {
            permission: rules.package_permission(item, scope),
            choice: Choice::Omitted,
        })
        .collect();
    // Most nodes only wait for their delays, and need no dependency graph.
    let is_delayed = |decision: &Decision| matches!(decision.permission, Permission::TooNew(_));
    if decisions.iter().all(is_delayed) {
        return decisions;
    }

    let mut builds = builds_of(listed, &decisions, scope, rules);
    let graph = dependencies(&builds);
    mark_new_dependencies(&mut builds, &graph);
    apply_refusals(&mut builds, &graph, scope, rules);
    release_overdue(&mut builds, &graph, scope, rules);
    for package in builds.chunk_by_mut(|a, b| a.package == b.package) {
        prefer_older_fixes(package, scope, rules);
    }

    let mut roots: Vec<_> = builds
        .iter()
        .enumerate()
        .filter(|(_, b)| b.is_root)
        .map(|(at, b)| (at, b.permission))
        .collect();
    roots.sort_by_key(|(_, permission)| *permission);
    let outcomes = graph.spread(roots).into_iter().zip(select(&builds, &graph));

    for ((decision, build), (of_root, choice)) in decisions.iter_mut().zip(&builds).zip(outcomes) {
        let of_root = of_root.filter(|p| *p == Permission::Yes || !build.is_root);
        decision.permission = of_root.unwrap_or(build.permission);
        decision.choice = choice;
    }
    decisions
}

fn builds_of<'l>(
    listed: &'l [AvailableUpdate<PackageId>],
    decisions: &[Decision],
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) -> Vec<Build<'l>> {
    let mut builds: Vec<Build<'l>> = Vec::with_capacity(listed.len());
    for (item, decision) in listed.iter().zip(decisions) {
        let older = builds
            .last()
            .filter(|b| b.item.name.is_same_package(&item.name));
        let package = older.map_or(builds.len(), |older| older.package);
        builds.push(Build {
            item,
            package,
            permission: decision.permission,
            as_dependency: match decision.permission {
                Permission::Yes => Permission::Yes,
                _ => rules.dependency_permission(item, scope),
            },
            is_root: true,
            is_overdue: false,
        });
    }

    // The fault of a build can be older than the build. Without this rule, each older build would
    // break one more node.
    for package in builds
        .chunk_by_mut(|a, b| a.package == b.package)
        .filter(|package| package.len() > 1)
    {
        let mut of_newer = None;
        for build in package.iter_mut().rev() {
            if rules.is_proven(&build.item.name) {
                of_newer = None;
            }
            if let Some(hold) = of_newer {
                build.as_dependency = hold;
            }
            of_newer = of_newer.or_else(|| rules.failure_hold(&build.item.name));
        }
    }
    builds
}

/// Resolves the requirements of the builds. A newer build replaces a refused dependency if the
/// newer build is due, or if a ban would otherwise block a security fix.
fn dependencies(builds: &[Build<'_>]) -> Graph {
    let mut positions = HashMap::new();
    if builds.iter().any(|build| !build.item.requires.is_empty()) {
        positions.extend(builds.iter().enumerate().map(|(at, b)| (&b.item.name, at)));
    }

    let resolve = |name: &PackageId, is_fix: bool| {
        let first = *positions.get(name)?;
        let required = builds.get(first)?;
        let ignores_age = is_fix && required.as_dependency == Permission::Banned;
        let usable = (first..)
            .zip(builds.get(first..)?)
            .take_while(|(_, build)| build.package == required.package)
            .filter(|(_, build)| build.as_dependency == Permission::Yes)
            .find(|(at, build)| *at == first || ignores_age || build.permission == Permission::Yes);
        Some(usable.map_or(first, |(at, _)| at))
    };

    let edges = builds.iter().map(|Build { item, .. }| {
        item.requires
            .iter()
            .filter_map(|name| resolve(name, item.security.is_some()))
            .collect()
    });
    Graph(edges.collect())
}

fn mark_new_dependencies(builds: &mut [Build<'_>], graph: &Graph) {
    let upgrades = builds
        .iter()
        .enumerate()
        .filter(|(_, b)| b.item.installed.is_some());
    let required = graph.spread(upgrades.map(|(at, _)| (at, ())));

    for (build, required) in builds.iter_mut().zip(required) {
        build.is_root = build.item.installed.is_some() || required.is_none();
    }
}

/// Makes each build wait for its refused dependencies, and limits the wait for soak times.
fn apply_refusals(
    builds: &mut [Build<'_>],
    graph: &Graph,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) {
    let refusals = graph.refusals(builds.iter().map(|build| build.as_dependency));
    let without_soak = graph.refusals(builds.iter().map(|build| match build.as_dependency {
        Permission::Soaking(_) => scope.group.permission_without_soak(&build.item.name),
        _ => Permission::Yes,
    }));

    for ((build, refusal), without_soak) in builds.iter_mut().zip(refusals).zip(without_soak) {
        if !matches!(build.permission, Permission::Yes | Permission::Soaking(_)) {
            continue;
        }
        build.permission = match refusal {
            Some(Permission::Soaking(end)) => match rules.soak_deadline(build.item, scope) {
                Some(deadline) if deadline <= rules.now => without_soak.unwrap_or(Permission::Yes),
                deadline => Permission::Soaking(deadline.map_or(end, |at| at.min(end))),
            },
            refusal => refusal.unwrap_or(build.permission),
        };
    }
}

/// Lets overdue builds pass the earlier groups that have tested a replaced build instead.
fn release_overdue(
    builds: &mut [Build<'_>],
    graph: &Graph,
    scope: NodeScope<'_>,
    rules: &UpdateFilter<'_>,
) {
    let is_replacement = |build: &Build<'_>| build.item.behind_since.is_some();
    if !builds.iter().any(is_replacement) {
        return;
    }

    let awaits_groups = |p| matches!(p, Permission::Soaking(_) | Permission::WaitingForUpstream);
    let awaited = builds
        .iter()
        .enumerate()
        .filter(|(_, b)| is_replacement(b) && awaits_groups(b.as_dependency));
    let awaited = graph.reversed().spread(awaited.map(|(at, _)| (at, ())));
    let refusals = graph.refusals(builds.iter().map(|build| match build.as_dependency {
        p if awaits_groups(p) && scope.group.may_overtake(&build.item.name) => Permission::Yes,
        p => p,
    }));

    // Outside the window, `smartup updates run` keeps the order of the groups.
    let released = match scope.group.gate {
        WindowGate::Always | WindowGate::Open(_) => Permission::Yes,
        WindowGate::Closed(Some(opens)) => Permission::Soaking(opens),
        WindowGate::Closed(None) => Permission::WaitingForUpstream,
    };
    let is_sound = |name: &PackageId| !rules.is_banned(name) && rules.failure_hold(name).is_none();

    for ((build, awaited), refusal) in builds.iter_mut().zip(awaited).zip(refusals) {
        build.is_overdue =
            (is_replacement(build) || awaited.is_some()) && rules.is_overdue(build.item, scope);
        if build.is_overdue
            && refusal.is_none()
            && awaits_groups(build.permission)
            && let Some(installed) = &build.item.installed
            && scope.group.is_behind_earlier_groups(installed, is_sound)
        {
            build.permission = build.permission.min(released);
        }
    }
}

/// Restores the full delay of the builds of one package that are due only because of a fix that an
/// older build provides.
fn prefer_older_fixes(package: &mut [Build<'_>], scope: NodeScope<'_>, rules: &UpdateFilter<'_>) {
    let mut has_older_fix = false;
    for build in package.iter_mut().filter(|b| b.item.security.is_some()) {
        if has_older_fix {
            let delay = rules.own_delay(build.item, scope);
            build.permission = delay.unwrap_or(build.permission);
        }
        has_older_fix |= matches!(
            build.permission,
            Permission::Yes
                | Permission::TooNew(_)
                | Permission::CanaryMustReboot
                | Permission::CanaryIsDown
                | Permission::Soaking(_)
                | Permission::WaitingForUpstream
        );
    }
}

/// Returns, for each build, whether the next update installs the build.
fn select(builds: &[Build<'_>], graph: &Graph) -> Vec<Choice> {
    let due = || {
        builds
            .iter()
            .enumerate()
            .filter(|(_, b)| b.is_root && b.permission == Permission::Yes)
            .map(|(at, _)| at)
    };

    let mut newest = vec![None; builds.len()];
    let needed = graph.spread(due().map(|at| (at, ())));
    for (at, (build, needed)) in builds.iter().zip(needed).enumerate() {
        if let (Some(slot), Some(())) = (newest.get_mut(build.package), needed) {
            *slot = Some(at);
        }
    }

    // Following only the newest builds leaves out the dependencies of the superseded builds.
    let newest_of = |at: usize| *newest.get(builds.get(at)?.package)?;
    let mut selected = vec![Choice::Omitted; builds.len()];
    let (overdue, others): (Vec<_>, Vec<_>) =
        due().partition(|at| builds.get(*at).is_some_and(|build| build.is_overdue));
    for (roots, choice) in [(overdue, Choice::Overdue), (others, Choice::Due)] {
        let mut pending: Vec<_> = roots.into_iter().filter_map(newest_of).collect();
        while let Some(at) = pending.pop() {
            if let Some(slot @ Choice::Omitted) = selected.get_mut(at) {
                *slot = choice;
                pending.extend(graph.edges(at).filter_map(newest_of));
            }
        }
    }
    selected
}
