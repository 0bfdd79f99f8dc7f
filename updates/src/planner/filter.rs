//! The spec, made ready to be asked about thousands of nodes.

use std::collections::{HashMap, HashSet};

use jiff::Timestamp;

use super::group_rules::GroupRules;
use super::input::NodeInput;
use crate::api::{
    Approval, AvailableUpdate, GroupStandings, Installer, StageDelays, UpdateManagerSpec,
};
use crate::{BannedPackages, BootId, CrashHold, PackageName, PatchName, UpdateStage};

/// Filter for what may be installed, and when.
pub(super) struct UpdateFilter<'a> {
    pub(super) spec: &'a UpdateManagerSpec,
    bans: BannedPackages<'a>,
    patch_bans: HashSet<PatchName>,
    holds: HashMap<&'a str, Vec<&'a CrashHold>>,
    approved: ApprovedItems<'a>,
    /// Of each group of the spec.
    groups: Vec<GroupRules<'a>>,
    /// Of the nodes that belong to no group.
    ungrouped: GroupRules<'a>,
    ages: AgeLimits,
    security_ages: AgeLimits,
    pub(super) now: Timestamp,
}

/// Ages from which on updates are due.
struct AgeLimits {
    delays: StageDelays,
    /// Time of the newest publication that is old enough, by stage: fast, slow, stable.
    newest: [Timestamp; 3],
}

impl AgeLimits {
    fn new(delays: StageDelays, now: Timestamp) -> Self {
        let newest = [UpdateStage::Fast, UpdateStage::Slow, UpdateStage::Stable].map(|stage| {
            now.saturating_sub(delays.delay_of(stage))
                .unwrap_or(Timestamp::MIN)
        });
        Self { delays, newest }
    }

    /// Time when what was published at `since` is due on nodes of this stage; None: it is already.
    fn due_later(&self, stage: UpdateStage, since: Timestamp) -> Option<Timestamp> {
        let [fast, slow, stable] = self.newest;
        let newest = match stage {
            UpdateStage::Fast => fast,
            UpdateStage::Slow => slow,
            UpdateStage::Stable => stable,
        };
        (since > newest).then(|| {
            since
                .saturating_add(self.delays.delay_of(stage))
                .unwrap_or(Timestamp::MAX)
        })
    }
}

struct ApprovedItems<'a> {
    packages: HashSet<&'a PackageName>,
    patches: HashSet<PatchName>,
    boots: HashSet<&'a BootId>,
}

/// Permission to install an item. What is worth knowing most comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    Yes,
    NotApproved,
    /// The node's host crashed with the item; holds the time when it is tried again.
    HeldAfterCrash(Timestamp),
    /// Earlier groups have the item, but not for long enough; holds the time when they have.
    Soaking(Timestamp),
    /// Earlier groups do not have the item.
    WaitingForUpstream,
    /// The item was published too recently for the stage; holds the time when it is due.
    TooNew(Timestamp),
    Banned,
    /// The host's own updater installs it, and nobody else.
    OfHost,
}

/// Facts about a node that the rules go by.
#[derive(Clone, Copy)]
pub(super) struct NodeScope<'h> {
    pub(super) stage: UpdateStage,
    pub(super) group: &'h GroupRules<'h>,
    holds: &'h [&'h CrashHold],
    /// Time at which somebody asked for its update.
    requested: Option<Timestamp>,
}

impl NodeScope<'_> {
    /// True if only what is approved may be done.
    fn is_manual(&self) -> bool {
        self.group.approval == Approval::Manual
    }

    /// Hold on an item after a crash here. Whoever asks for the node's update has it tried.
    fn crash_hold(&self, has: impl Fn(&CrashHold) -> bool) -> Option<Permission> {
        self.holds
            .iter()
            .filter(|hold| self.requested.is_none_or(|at| at <= hold.at.0) && has(hold))
            .map(|hold| hold.until())
            .max()
            .map(Permission::HeldAfterCrash)
    }
}

impl<'a> UpdateFilter<'a> {
    pub(super) fn new(
        spec: &'a UpdateManagerSpec,
        holds: &'a [CrashHold],
        standings: &'a GroupStandings,
        now: Timestamp,
    ) -> Self {
        let mut by_node: HashMap<_, Vec<_>> = HashMap::new();
        for hold in holds.iter().filter(|hold| now < hold.until()) {
            by_node.entry(hold.node.as_str()).or_default().push(hold);
        }
        let approved = ApprovedItems {
            packages: spec.approved_packages.iter().collect(),
            patches: spec.approved_patches.iter().copied().collect(),
            boots: spec.approved_reboots.iter().collect(),
        };
        Self {
            spec,
            bans: spec.blocked_packages(),
            patch_bans: spec.banned_patches.iter().copied().collect(),
            holds: by_node,
            approved,
            groups: spec
                .groups
                .iter()
                .map(|group| GroupRules::new(spec, Some(group), standings, now))
                .collect(),
            ungrouped: GroupRules::new(spec, None, standings, now),
            ages: AgeLimits::new(spec.stage_delays, now),
            security_ages: AgeLimits::new(spec.security_delays.within(&spec.stage_delays), now),
            now,
        }
    }

    /// True if hosts install their updates themselves.
    fn installs_nothing(&self) -> bool {
        self.spec.host.installer == Installer::Host
    }

    /// Rules for one node.
    pub(super) fn node_scope(&self, node: &NodeInput<'_>) -> NodeScope<'_> {
        let group = self.spec.groups.position_of(node.node.labels);
        NodeScope {
            stage: node.update_stage(),
            group: self.groups.get(group).unwrap_or(&self.ungrouped),
            holds: self.holds.get(node.name()).map_or(&[], Vec::as_slice),
            requested: node.run_requested,
        }
    }

    /// True if the host's own updater installs a package; it knows nothing of k3s.
    fn is_of_host(&self, package: &PackageName) -> bool {
        self.installs_nothing() && !package.is_k3s_update()
    }

    fn too_new<T>(&self, stage: UpdateStage, item: &AvailableUpdate<T>) -> Option<Permission> {
        let ages = if item.security.is_some() {
            &self.security_ages
        } else {
            &self.ages
        };
        ages.due_later(stage, item.since.0).map(Permission::TooNew)
    }

    /// Reason why a package is refused by a ban, an exclusion or a missing approval. Ignores its
    /// age and earlier groups.
    pub(super) fn refusal(&self, package: &PackageName, node: NodeScope<'_>) -> Option<Permission> {
        if self.is_of_host(package) {
            return Some(Permission::OfHost);
        }
        if self.bans.includes(package) {
            return Some(Permission::Banned);
        }
        (node.is_manual() && !self.approved.packages.contains(package))
            .then_some(Permission::NotApproved)
    }

    pub(super) fn is_banned(&self, package: &PackageName) -> bool {
        self.bans.includes(package)
    }

    pub(super) fn is_patch_banned(&self, patch: PatchName) -> bool {
        self.patch_bans.contains(&patch)
    }

    pub(super) fn refuses_patch(
        &self,
        patch: PatchName,
        node: NodeScope<'_>,
    ) -> Option<Permission> {
        if self.installs_nothing() {
            return Some(Permission::OfHost);
        }
        if self.patch_bans.contains(&patch) {
            return Some(Permission::Banned);
        }
        (node.is_manual() && !self.approved.patches.contains(&patch))
            .then_some(Permission::NotApproved)
    }

    /// Permission to install a package on a node.
    pub(super) fn package_permission(
        &self,
        item: &AvailableUpdate<PackageName>,
        node: NodeScope<'_>,
    ) -> Permission {
        // the age first: it is a comparison, and most of what a slow stage lacks is young
        self.too_new(node.stage, item)
            .filter(|_| !self.is_of_host(&item.name))
            .or_else(|| self.refusal(&item.name, node))
            .or_else(|| node.crash_hold(|hold| hold.packages.contains(&item.name)))
            .or_else(|| node.group.package_hold(&item.name))
            .unwrap_or(Permission::Yes)
    }

    /// The same for a live patch.
    pub(super) fn patch_permission(
        &self,
        item: &AvailableUpdate<PatchName>,
        node: NodeScope<'_>,
    ) -> Permission {
        self.too_new(node.stage, item)
            .filter(|_| !self.installs_nothing())
            .or_else(|| self.refuses_patch(item.name, node))
            .or_else(|| node.crash_hold(|hold| hold.patches.contains(&item.name)))
            .or_else(|| node.group.patch_hold(item.name))
            .unwrap_or(Permission::Yes)
    }

    /// Reason why this boot may not be ended where nothing is installed.
    pub(super) fn reboot_refusal(&self, boot: &BootId, node: NodeScope<'_>) -> Option<Permission> {
        (node.is_manual() && !self.approved.boots.contains(boot))
            .then_some(Permission::NotApproved)
            .or_else(|| node.group.reboot_hold())
    }
}
