//! The rules of the `UpdateManager` spec, indexed for fast evaluation on thousands of nodes.

use std::collections::{HashMap, HashSet};

use jiff::Timestamp;

use super::canary::reboots;
use super::group_rules::GroupRules;
use super::input::{NodeInput, PlanInput};
use super::permission::Permission;
use crate::api::{
    Approval, AvailableUpdate, CanaryStatus, Installer, StageDelays, UpdateManagerSpec, Version,
};
use crate::node_status::{hold_reasons, is_agent_silent};
use crate::{BannedPackages, BootId, CrashHold, PackageName, PatchName, UpdateStage};

/// The rules of the `UpdateManager` spec that determine which updates may be installed, and when.
pub(super) struct UpdateFilter<'a> {
    pub(super) spec: &'a UpdateManagerSpec,
    bans: BannedPackages<'a>,
    patch_bans: HashSet<PatchName>,
    holds: HashMap<&'a str, Vec<&'a CrashHold>>,
    approved: ApprovedItems<'a>,
    /// Versions that no node may start because of their canary.
    canary_holds: HashMap<&'a Version, Permission>,
    /// Names of the nodes whose reboot would activate a stopped version.
    stopped_reboots: HashSet<&'a str>,
    /// Rules for each node group, in the order of the spec.
    groups: Vec<GroupRules<'a>>,
    /// Update rules for the nodes that belong to no node group.
    ungrouped: GroupRules<'a>,
    ages: AgeLimits,
    security_ages: AgeLimits,
    pub(super) now: Timestamp,
}

/// Minimum age that an update must have to be due, for each stage.
struct AgeLimits {
    delays: StageDelays,
    /// Latest publication time at which an update is due now, for the stages fast, slow and stable.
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

    /// Returns the time when an update published at `since` becomes due in `stage`, or `None` if
    /// the update is already due.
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

/// Properties of a node that determine which updates the node may install.
#[derive(Clone, Copy)]
pub(super) struct NodeScope<'h> {
    pub(super) stage: UpdateStage,
    pub(super) group: &'h GroupRules<'h>,
    holds: &'h [&'h CrashHold],
    /// True if a reboot would activate a stopped version.
    pub(super) is_reboot_stopped: bool,
    /// Time when a user requested an immediate update of the node, or `None` if there is no
    /// request.
    requested: Option<Timestamp>,
}

impl NodeScope<'_> {
    /// Returns true if updates and reboots of the node require approval.
    fn is_manual(&self) -> bool {
        self.group.approval == Approval::Manual
    }

    /// Returns `HeldAfterCrash` if the node has a crash hold for which `matches` returns true. A
    /// user's update request overrides all earlier holds.
    fn crash_hold(&self, matches: impl Fn(&CrashHold) -> bool) -> Option<Permission> {
        self.holds
            .iter()
            .filter(|hold| self.requested.is_none_or(|at| at <= hold.at.0) && matches(hold))
            .map(|hold| hold.until())
            .max()
            .map(Permission::HeldAfterCrash)
    }
}

/// Returns the stopped versions, and the versions whose canary is expected to reboot. A canary that
/// is suspended, down or unable to reboot does not hold up other nodes.
fn canary_holds<'a>(
    input: &PlanInput<'_>,
    canary: &'a CanaryStatus,
    now: Timestamp,
) -> HashMap<&'a Version, Permission> {
    let is_available = |node: &NodeInput<'_>| {
        node.transaction().is_some()
            || node.ready
                && hold_reasons(input.spec, &node.node).is_empty()
                && node.status().is_some_and(|s| !is_agent_silent(s, now))
    };
    let deferred = canary.awaiting_reboot.iter().filter(|deferred| {
        let mut nodes = input.nodes.iter();
        nodes.any(|node| {
            node.name() == deferred.node
                && is_available(node)
                && !reboots::is_stalled(node, deferred)
                && !reboots::is_stopped(node, canary)
        })
    });

    let stopped = canary.active_stops().flat_map(|stop| &stop.versions);
    let stopped = stopped.chain(&canary.failed_requests);
    deferred
        .flat_map(|deferred| &deferred.versions)
        .map(|version| (version, Permission::CanaryMustReboot))
        .chain(stopped.map(|version| (version, Permission::Stopped)))
        .collect()
}

impl<'a> UpdateFilter<'a> {
    pub(super) fn new(
        spec: &'a UpdateManagerSpec,
        input: &PlanInput<'a>,
        canary: &'a CanaryStatus,
        now: Timestamp,
    ) -> Self {
        let (holds, standings) = (input.holds, input.standings);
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
            canary_holds: canary_holds(input, canary, now),
            stopped_reboots: input
                .nodes
                .iter()
                .filter(|node| reboots::is_stopped(node, canary))
                .map(NodeInput::name)
                .collect(),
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

    /// Returns true if the hosts' own updaters install the updates instead of the operator.
    fn installs_nothing(&self) -> bool {
        self.spec.host.installer == Installer::Host
    }

    /// Returns the stage, group rules and crash holds that apply to a node.
    pub(super) fn node_scope(&self, node: &NodeInput<'_>) -> NodeScope<'_> {
        let group = self.spec.groups.position_of(node.node.labels);
        NodeScope {
            stage: node.update_stage(),
            group: self.groups.get(group).unwrap_or(&self.ungrouped),
            holds: self.holds.get(node.name()).map_or(&[], Vec::as_slice),
            is_reboot_stopped: self.stopped_reboots.contains(node.name()),
            requested: node.run_requested,
        }
    }

    /// Returns true if the host's own updater installs a package. The host's updater never installs
    /// k3s.
    fn is_host_managed(&self, package: &PackageName) -> bool {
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

    /// Returns the reason why a package is refused because of the installer setting, a ban, an
    /// exclusion or a missing approval. Ignores the age of the package and earlier groups.
    pub(super) fn refusal(&self, package: &PackageName, node: NodeScope<'_>) -> Option<Permission> {
        if self.is_host_managed(package) {
            return Some(Permission::HostManaged);
        }
        if self.bans.includes(package) {
            return Some(Permission::Banned);
        }
        (node.is_manual() && !self.approved.packages.contains(package))
            .then_some(Permission::NotApproved)
    }

    fn canary_hold(&self, version: &Version) -> Option<Permission> {
        self.canary_holds.get(version).copied()
    }

    /// Returns true if a failure on any node has stopped a version.
    pub(super) fn is_stopped(&self, version: &Version) -> bool {
        self.canary_hold(version) == Some(Permission::Stopped)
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
            return Some(Permission::HostManaged);
        }
        if self.patch_bans.contains(&patch) {
            return Some(Permission::Banned);
        }
        (node.is_manual() && !self.approved.patches.contains(&patch))
            .then_some(Permission::NotApproved)
    }

    /// Returns the permission to install a package on a node.
    pub(super) fn package_permission(
        &self,
        item: &AvailableUpdate<PackageName>,
        node: NodeScope<'_>,
    ) -> Permission {
        // The age is checked first, because the check is only a comparison, and most updates that a
        // slow stage lacks are still within their delay.
        self.too_new(node.stage, item)
            .filter(|_| !self.is_host_managed(&item.name))
            .or_else(|| self.refusal(&item.name, node))
            .or_else(|| node.crash_hold(|hold| hold.packages.contains(&item.name)))
            .or_else(|| self.canary_hold(&Version::Package(item.name.clone())))
            .or_else(|| node.group.package_hold(&item.name))
            .unwrap_or(Permission::Yes)
    }

    /// Returns the permission to install a live patch on a node.
    pub(super) fn patch_permission(
        &self,
        item: &AvailableUpdate<PatchName>,
        node: NodeScope<'_>,
    ) -> Permission {
        self.too_new(node.stage, item)
            .filter(|_| !self.installs_nothing())
            .or_else(|| self.refuses_patch(item.name, node))
            .or_else(|| node.crash_hold(|hold| hold.patches.contains(&item.name)))
            .or_else(|| self.canary_hold(&Version::Patch(item.name)))
            .or_else(|| node.group.patch_hold(item.name))
            .unwrap_or(Permission::Yes)
    }

    /// Returns the reason why a reboot-only update of the host with the boot ID `boot` is refused,
    /// or `None` if the reboot is permitted.
    pub(super) fn reboot_refusal(&self, boot: &BootId, node: NodeScope<'_>) -> Option<Permission> {
        if node.is_reboot_stopped {
            return Some(Permission::Stopped);
        }

        (node.is_manual() && !self.approved.boots.contains(boot))
            .then_some(Permission::NotApproved)
            .or_else(|| node.group.reboot_hold())
    }
}
