//! The rules of each node group, indexed for fast evaluation on thousands of nodes.

pub(crate) mod overtaking;

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    Approval, GroupStatus, GroupUpdates, Reboots, RolloutStatuses, UpdateManagerSpec,
};
use updates_api::{
    AGENT_REPORT_TIMEOUT, GroupName, MaintenanceWindow, NodeGroup, PackageId, PatchName,
    WindowDuration, WindowGate, later, window_gate,
};

use self::overtaking::{Precedence, Progress};
use crate::due::permission::Permission;

/// Update rules for the nodes of a node group, or for the nodes that belong to no group.
pub(crate) struct GroupRules<'a> {
    /// Zero-based index of the wave in which the group is updated.
    pub(crate) wave: usize,
    pub(crate) windows: &'a [MaintenanceWindow],
    pub(crate) gate: WindowGate,
    pub(crate) approval: Approval,
    pub(crate) reboot: Reboots,
    /// Progress of the earlier groups and upstream clusters, or `None` if there are none.
    earlier: Option<EarlierGroups<'a>>,
    now: Timestamp,
}

/// Combined rollout progress of the groups in earlier waves and of the upstream clusters.
#[derive(Default)]
struct EarlierGroups<'a> {
    /// True if a node group in an earlier wave or an upstream cluster is unhealthy.
    unhealthy: bool,
    /// Number of earlier node groups and upstream clusters that have nodes. Each of them must have
    /// an update before the update is permitted.
    groups: usize,
    /// Packages that at least one earlier node group or upstream cluster has on all of its nodes,
    /// by name.
    packages: HashMap<&'a PackageId, ProvenUpdate>,
    patches: HashMap<PatchName, ProvenUpdate>,
    /// Time from which the earlier node groups permit reboot-only updates in the waiting group.
    /// `None` if an earlier group must reboot first.
    reboots: Option<Timestamp>,
    /// Sum of the soak times of the earlier node groups and upstream clusters.
    soak_time: SignedDuration,
    /// Progress of each earlier node group and upstream cluster that has nodes.
    progress: Vec<Progress<'a>>,
}

/// Rollout progress of a package or live patch that earlier node groups already have.
#[derive(Clone, Copy)]
struct ProvenUpdate {
    /// Number of earlier node groups and upstream clusters that have the update.
    groups: usize,
    /// Latest time at which the soak time of the update ends in any of the earlier node groups.
    from: Timestamp,
    /// The value of `from` if all soak times were zero.
    without_soak: Timestamp,
}

impl ProvenUpdate {
    /// Records that `groups` more earlier node groups have the update, with the times of `other`.
    fn add_groups(&mut self, groups: usize, other: Self) {
        self.groups += groups;
        self.from = self.from.max(other.from);
        self.without_soak = self.without_soak.max(other.without_soak);
    }
}

impl<'a> GroupRules<'a> {
    /// Creates the rules for a group and its wave, or for the ungrouped nodes if `group` is `None`.
    /// `rollout_statuses` is the stored rollout status of all groups.
    pub(crate) fn new(
        spec: &'a UpdateManagerSpec,
        group: Option<(&'a NodeGroup, usize)>,
        rollout_statuses: &'a RolloutStatuses,
        now: Timestamp,
    ) -> Self {
        let (group, wave) = group.map_or((None, spec.groups.last_wave()), |(group, wave)| {
            (Some(group), wave)
        });
        let common = &spec.maintenance_windows[..];
        let windows = group.map_or(common, |group| group.windows(common));

        Self {
            wave,
            windows,
            gate: window_gate(windows, &spec.blackouts, now),
            approval: group.and_then(|g| g.approval).unwrap_or(spec.approval),
            reboot: group.and_then(|g| g.reboot).unwrap_or(spec.reboot),
            earlier: {
                let own =
                    find_group_status(&rollout_statuses.groups, group.map(|group| &group.name));
                let clusters = spec.rollout.upstream_clusters.iter().map(|cluster| {
                    let status =
                        find_group_status(&rollout_statuses.upstream_clusters, Some(&cluster.name));
                    (cluster.soak_time, status, Precedence::Upstream)
                });

                let before = spec.groups.iter().filter(|(_, other)| *other < wave);
                let before = before.map(|(group, _)| {
                    let status = find_group_status(&rollout_statuses.groups, Some(&group.name));
                    (group.soak_time, status, precedence_of(group, spec, now))
                });

                EarlierGroups::new(clusters.chain(before), own, now)
            },
            now,
        }
    }

    /// Returns true if updates are blocked until an earlier group is healthy again.
    pub(crate) fn is_upstream_unhealthy(&self) -> bool {
        self.earlier
            .as_ref()
            .is_some_and(|earlier| earlier.unhealthy)
    }

    /// Returns the reason why earlier groups block a package, or `None` if the package is not
    /// blocked. Groups never block k3s, because k3s is upgraded on the servers first, regardless of
    /// their groups.
    pub(crate) fn package_hold(&self, package: &PackageId) -> Option<Permission> {
        let earlier = self.earlier.as_ref()?;
        if package.is_k3s_update() {
            return None;
        }
        self.hold_until(earlier.permits_from(earlier.packages.get(package)))
    }

    /// Returns the permission that a soaking package would have if all soak times were zero.
    pub(crate) fn permission_without_soak(&self, package: &PackageId) -> Permission {
        let proven = self.earlier.as_ref().and_then(|e| e.packages.get(package));
        self.hold_until(proven.map(|proven| proven.without_soak))
            .unwrap_or(Permission::Yes)
    }

    /// Returns true if an overdue update may include `build` without waiting for earlier groups.
    pub(crate) fn may_overtake(&self, build: &PackageId) -> bool {
        self.earlier.as_ref().is_none_or(|earlier| {
            earlier
                .progress
                .iter()
                .filter(|group| group.released.contains(build))
                .count()
                == earlier.groups
        })
    }

    /// Returns true if each earlier group that uses the package has tested a sound build that is
    /// newer than `installed`.
    pub(crate) fn is_behind_earlier_groups(
        &self,
        installed: &PackageId,
        is_sound: impl Fn(&PackageId) -> bool,
    ) -> bool {
        self.earlier
            .iter()
            .flat_map(|earlier| &earlier.progress)
            .all(|group| group.is_ahead_of(installed, &is_sound))
    }

    /// Returns the sum of the soak times of the earlier groups and upstream clusters.
    pub(crate) fn total_soak_time(&self) -> SignedDuration {
        let earlier = self.earlier.as_ref();
        earlier.map_or(SignedDuration::ZERO, |earlier| earlier.soak_time)
    }

    /// Returns the reason why earlier groups block a live patch, or `None` if the patch is not
    /// blocked.
    pub(crate) fn patch_hold(&self, patch: PatchName) -> Option<Permission> {
        let earlier = self.earlier.as_ref()?;
        self.hold_until(earlier.permits_from(earlier.patches.get(&patch)))
    }

    /// Returns the reason why earlier groups block a reboot-only update, or `None` if the reboot is
    /// not blocked.
    pub(crate) fn reboot_hold(&self) -> Option<Permission> {
        let earlier = self.earlier.as_ref()?;
        self.hold_until(earlier.reboots)
    }

    fn hold_until(&self, from: Option<Timestamp>) -> Option<Permission> {
        match from {
            None => Some(Permission::WaitingForUpstream),
            Some(from) => (from > self.now).then_some(Permission::Soaking(from)),
        }
    }
}

impl<'a> EarlierGroups<'a> {
    /// Combines the soak time and status of each earlier group and upstream cluster. `own` is the
    /// status of the waiting group. Returns `None` if `earlier` is empty.
    fn new(
        earlier: impl Iterator<Item = (Option<WindowDuration>, Option<&'a GroupStatus>, Precedence)>,
        own: Option<&GroupStatus>,
        now: Timestamp,
    ) -> Option<Self> {
        let mut all: Option<Self> = None;
        let is_done = |updates: &GroupUpdates| {
            soaked_at(updates, SignedDuration::ZERO).is_some_and(|at| at <= now)
        };

        for (soak, status, precedence) in earlier {
            let all = all.get_or_insert_with(|| Self {
                reboots: Some(Timestamp::MIN),
                ..Self::default()
            });
            if let Some(status) = status {
                all.add(status, soak_time(soak), own);
                if status.nodes > 0 {
                    let progress = Progress::new(&status.updates, precedence, is_done);
                    all.progress.push(progress);
                }
            } else {
                // A group that was just added to the spec has no status yet, and blocks all
                // updates.
                all.groups = usize::MAX;
                all.reboots = None;
                break;
            }
        }

        all
    }

    fn add(&mut self, status: &'a GroupStatus, soak: SignedDuration, own: Option<&GroupStatus>) {
        // A group without nodes blocks no update. Only the soak times that started while the group
        // still had nodes continue to apply.
        let group_count = usize::from(status.nodes > 0);
        self.groups += group_count;
        self.soak_time = self.soak_time.saturating_add(soak);
        self.unhealthy |= status.unhealthy_reason.is_some();

        if group_count > 0 {
            let rebooted = own.and_then(|own| rebooted_at(status, own, soak));
            self.reboots = self.reboots.zip(rebooted).map(|(a, b)| a.max(b));
        }

        for updates in &status.updates {
            let Some(from) = soaked_at(updates, soak) else {
                continue;
            };
            let without_soak = soaked_at(updates, SignedDuration::ZERO).unwrap_or(from);
            let first = ProvenUpdate {
                groups: 0,
                from,
                without_soak,
            };

            for name in &updates.packages {
                let proven = self.packages.entry(name).or_insert(first);
                proven.add_groups(group_count, first);
            }
            for name in &updates.patches {
                let proven = self.patches.entry(*name).or_insert(first);
                proven.add_groups(group_count, first);
            }
        }
    }

    /// Returns the time from which an update may be installed, or `None` if an earlier group lacks
    /// the update.
    fn permits_from(&self, proven: Option<&ProvenUpdate>) -> Option<Timestamp> {
        match proven {
            Some(proven) => (proven.groups == self.groups).then_some(proven.from),
            None => (self.groups == 0).then_some(Timestamp::MIN),
        }
    }
}

fn precedence_of(group: &NodeGroup, spec: &UpdateManagerSpec, now: Timestamp) -> Precedence {
    let is_manual = group.approval.unwrap_or(spec.approval) == Approval::Manual;
    let windows = group.windows(&spec.maintenance_windows);
    match window_gate(windows, &spec.blackouts, now) {
        WindowGate::Closed(_) if !is_manual => Precedence::WindowClosed,
        _ => Precedence::Local,
    }
}

pub(crate) fn find_group_status<'a>(
    rollout_statuses: &'a [GroupStatus],
    name: Option<&GroupName>,
) -> Option<&'a GroupStatus> {
    rollout_statuses
        .iter()
        .find(|known| known.name.as_ref() == name)
}

/// Returns the soak time: the duration for which a group must be healthy with an update. Defaults
/// to zero.
pub(crate) fn soak_time(soak: Option<WindowDuration>) -> SignedDuration {
    soak.map_or(SignedDuration::ZERO, WindowDuration::get)
}

/// Returns the time when the soak time of `updates` ends in a group, or `None` if a node of the
/// group lacks the updates. Untested updates soak for at least 25 hours, because the update agents
/// check once a day and may not have found the updates yet.
pub(crate) fn soaked_at(updates: &GroupUpdates, soak: SignedDuration) -> Option<Timestamp> {
    let at_least = if updates.untested {
        AGENT_REPORT_TIMEOUT
    } else {
        SignedDuration::ZERO
    };
    let since = updates.since.as_ref()?.0;
    Some(later(since, soak.max(at_least)))
}

/// Returns the time from which the earlier `group` permits reboot-only updates in `own`, or `None`
/// if `group` still requires a reboot. If `group` was rebooted after `own` began to require a
/// reboot, only the soak time applies. Otherwise, the wait is also long enough for all update
/// agents to detect a required reboot.
fn rebooted_at(group: &GroupStatus, own: &GroupStatus, soak: SignedDuration) -> Option<Timestamp> {
    let group = &group.reboots;
    let own = &own.reboots;
    if group.needed {
        return None;
    }
    Some(if group.since.0 >= own.since.0 {
        later(group.since.0, soak)
    } else {
        later(own.since.0, soak.max(AGENT_REPORT_TIMEOUT))
    })
}
