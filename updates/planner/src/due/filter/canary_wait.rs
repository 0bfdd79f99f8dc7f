//! The wait of the other nodes for the watch of a drained canary.

use std::collections::{BTreeSet, HashMap, HashSet};

use crate::node_status::takes_updates;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{AvailableUpdate, SecurityDelays, UpdateTransaction, Version, Work};
use updates_api::{PackageId, WindowGate, window_gate};

use super::UpdateFilter;
use crate::due::group_rules::GroupRules;
use crate::input::rank::Rank;
use crate::input::{NodeInput, PlanInput, software};

/// The wait of the other nodes if no window opens within a day.
pub(crate) const SHORT_WAIT: SignedDuration = SignedDuration::from_hours(1);
/// The longest time until a window for which the other nodes wait.
const MAX_WINDOW_WAIT: SignedDuration = SignedDuration::from_hours(24);

/// The waits during one pass of the planner.
#[derive(Default)]
pub(crate) struct CanaryWaits<'a> {
    until: HashMap<Version, Timestamp>,
    waiting: HashSet<&'a str>,
    /// The expected end of the wait for a pending reboot, by node name.
    reboots: HashMap<&'a str, Timestamp>,
    /// The name of the node that is expected to be the next canary. `None` in a cluster with one node.
    pub(crate) first: Option<&'a str>,
    /// True if that node skips the default delay of security fixes, which the others spend on their wait.
    pub(crate) starts_early: bool,
}

impl<'a> CanaryWaits<'a> {
    pub(super) fn new(input: &PlanInput<'a>, rules: &UpdateFilter<'_>) -> Self {
        let mut waits = Self::default();
        if input.nodes.len() < 2 || rules.spec.health_checks.watch_time.get().is_zero() {
            return waits;
        }

        let canaries = waits.add_versions(input, rules.now);
        for node in input.nodes {
            if !canaries.is_empty() && waits.applies_to(node, &canaries, rules) {
                waits.waiting.insert(node.name());
                waits.add_older_builds(node, &canaries, rules);

                // A reboot before the installation would have to be repeated.
                let pending = node.software().lacking();
                let end = pending
                    .iter()
                    .filter_map(|version| waits.end(version))
                    .max();
                waits.reboots.extend(end.map(|end| (node.name(), end)));
            }
        }

        if let Some(first) = first_in_order(input.nodes.iter(), input, rules) {
            let scope = rules.node_scope(first);
            waits.first = Some(first.name());
            waits.starts_early = rules.spec.security_delays == SecurityDelays::default()
                && first.listed_packages().iter().any(|build| {
                    build.has_security_delay()
                        && scope.drains_for(build)
                        && !rules.is_banned(&build.name)
                })
                && match scope.group.gate {
                    WindowGate::Closed(opens) => opens,
                    WindowGate::Open(_) | WindowGate::Always => Some(rules.now),
                }
                .is_some_and(|start| rules.awaited_window(scope.group, start).is_some());
        }
        waits
    }

    /// Returns the nodes that hold versions.
    fn add_versions(&mut self, input: &PlanInput<'a>, now: Timestamp) -> Vec<&'a NodeInput<'a>> {
        let mut canaries = Vec::new();
        for node in input.nodes.iter().filter(|node| !node.is_broken()) {
            let count = self.until.len();

            // The versions are proven shortly before the watch starts.
            if let Some(t) = node.transaction().filter(|t| t.is_ending()) {
                self.until.extend(
                    canary_versions(node, t, input)
                        .into_iter()
                        .map(|version| (version, now)),
                );
            }
            if let Some(hold) = node.watch().and_then(|watch| watch.hold.as_ref()) {
                self.until.extend(
                    hold.versions
                        .iter()
                        .map(|version| (version.clone(), hold.until.0)),
                );
            }

            if self.until.len() > count {
                canaries.push(node);
            }
        }
        canaries
    }

    /// Also holds the older builds of the held packages, which would cost `node` a second drain. A build that a
    /// canary has already run does not wait for another window.
    fn add_older_builds(
        &mut self,
        node: &NodeInput<'_>,
        canaries: &[&NodeInput<'_>],
        rules: &UpdateFilter<'_>,
    ) {
        for builds in node
            .listed_packages()
            .chunk_by(|a, b| a.name.is_same_package(&b.name))
        {
            let mut versions = builds
                .iter()
                .rev()
                .map(|build| Version::Package(build.name.clone()));
            let Some(end) = versions.find_map(|version| self.end(&version)) else {
                continue;
            };

            for older in versions {
                let has_run = matches!(&older, Version::Package(package) if rules.is_proven(package))
                    || canaries
                        .iter()
                        .flat_map(|canary| canary.software().passed())
                        .any(|period| period.versions.contains(&older));
                if !has_run || end.duration_since(rules.now) <= SHORT_WAIT {
                    self.until.entry(older).or_insert(end);
                }
            }
        }
    }

    fn applies_to(
        &self,
        node: &NodeInput<'_>,
        canaries: &[&NodeInput<'_>],
        rules: &UpdateFilter<'_>,
    ) -> bool {
        // A newer version never restarts the wait of a fix that an earlier version had on the canary.
        let has_waited = |build: &AvailableUpdate<PackageId>| {
            let Some(since) = build.fix_since().filter(|since| *since < build.since.0) else {
                return false;
            };
            self.end(&Version::Package(build.name.clone())).is_some()
                && canaries
                    .iter()
                    .flat_map(|canary| canary.software().passed())
                    .any(|period| {
                        period.since.0 >= since
                            && period.packages().any(|older| {
                                older.is_same_package(&build.name)
                                    && *older != build.name
                                    && !rules.is_banned(older)
                                    && node
                                        .listed_packages()
                                        .iter()
                                        .all(|listed| listed.name != *older)
                            })
                    })
        };

        may_wait(node, rules) && !node.listed_packages().iter().any(has_waited)
    }

    pub(super) fn end(&self, version: &Version) -> Option<Timestamp> {
        self.until.get(version).copied()
    }

    pub(super) fn is_waiting(&self, node: &NodeInput<'_>) -> bool {
        self.waiting.contains(node.name())
    }

    pub(super) fn reboot_end(&self, node: &NodeInput<'_>) -> Option<Timestamp> {
        self.reboots.get(node.name()).copied()
    }
}

impl UpdateFilter<'_> {
    /// Returns the opening of the window for which the other nodes wait after a canary's update at `end`.
    /// Returns `None` if that window is too far away.
    pub(crate) fn awaited_window(
        &self,
        group: &GroupRules<'_>,
        end: Timestamp,
    ) -> Option<Timestamp> {
        let gate = |at| window_gate(group.windows, &self.spec.blackouts, at);
        let closed = match gate(end) {
            WindowGate::Open(closes) => gate(closes),
            other => other,
        };
        let WindowGate::Closed(Some(opens)) = closed else {
            return None;
        };

        (opens.duration_since(end) <= MAX_WINDOW_WAIT.min(self.spec.health_checks.watch_time.get()))
            .then_some(opens)
    }
}

/// Returns the versions that no other node runs, if `t` has drained `node` for them, and they have passed.
pub(crate) fn canary_versions(
    node: &NodeInput<'_>,
    t: &UpdateTransaction,
    input: &PlanInput<'_>,
) -> BTreeSet<Version> {
    if t.remaining_pods.is_none() || input.nodes.len() == 1 {
        return BTreeSet::new();
    }

    // The drain of a trial only protects the applications.
    let mut versions = node
        .software()
        .activated_by(t)
        .into_iter()
        .filter(|period| {
            period.failure.is_none() && (t.work != Work::Trial || software::needs_drain(period))
        })
        .flat_map(|period| period.versions.clone())
        .collect();
    retain_untried(&mut versions, node, input);
    versions
}

/// Removes the versions that another node runs. A node that has gone down may have died of its versions.
pub(crate) fn retain_untried(
    versions: &mut BTreeSet<Version>,
    node: &NodeInput<'_>,
    input: &PlanInput<'_>,
) {
    for other in input
        .other_nodes(node)
        .filter(|other| other.ready || other.transaction().is_some())
    {
        for earlier in other.software().passed() {
            if !earlier.versions.is_disjoint(versions)
                && other.software().newest_with(&earlier.versions).is_some()
            {
                let has_kernel = earlier
                    .versions
                    .intersection(versions)
                    .any(Version::is_kernel);
                versions.retain(|version| {
                    !(earlier.versions.contains(version) || has_kernel && version.is_kernel())
                });
            }
        }
        if versions.is_empty() {
            break;
        }
    }
}

/// Returns false if an update has changed `node`, or if an administrator has requested an update. Until the
/// installation, an update must select the same builds as at its start.
pub(super) fn may_wait(node: &NodeInput<'_>, rules: &UpdateFilter<'_>) -> bool {
    node.transaction()
        .is_none_or(|t| t.work == Work::Install && t.periods.is_empty())
        && !rules.is_requested(node)
}

/// Returns the node that is expected to be drained first among `nodes`.
pub(crate) fn first_in_order<'a>(
    nodes: impl Iterator<Item = &'a NodeInput<'a>>,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<&'a NodeInput<'a>> {
    nodes
        .filter(|node| {
            (node.ready || node.transaction().is_some())
                && !node.is_broken()
                && node.blocked_drain().is_none()
                && takes_updates(input.spec, &node.node, rules.now)
        })
        .min_by_key(|node| {
            (
                rules.node_scope(node).group.wave,
                node.software().fails_without_update(),
                Rank::of(node),
                node.status().is_some_and(|status| status.has_vip),
                node.name(),
            )
        })
}
