//! The rules of the `UpdateManager` spec, indexed for fast evaluation on thousands of nodes.

pub(crate) mod canary_wait;
mod drains;
mod lost_canary;
mod reboots;
mod requested_fix;

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    Approval, AvailableUpdate, Disruption, Drain, Installer, Reboots, StageDelays,
    UpdateManagerSpec, Version,
};
use updates_api::{BannedPackages, BootId, PackageId, PatchName, UpdateStage, later};

use self::canary_wait::CanaryWaits;
use self::drains::DrainHolds;
use self::lost_canary::LostCanaries;
use self::requested_fix::RequestedFix;
use crate::diagnosis::Diagnosis;
use crate::due::group_rules::GroupRules;
use crate::due::permission::{Decision, Permission};
use crate::due::recall::{self, FailingWorkload, Recall};
use crate::input::outage::is_set_aside;
use crate::input::{NodeInput, PlanInput};
use crate::node_status::{is_agent_silent, takes_updates};

/// Longest time that the replacement of a build in its repository adds to the stage delay, and to
/// the soak times. A week includes one weekly maintenance window.
const MAX_EXTRA_DELAY: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The default of `securityDelays` outside the `fast` stage.
pub(crate) const DEFAULT_FIX_DELAY: SignedDuration = SignedDuration::from_hours(24);

/// The rules of the `UpdateManager` spec that determine which updates may be installed, and when.
pub(crate) struct UpdateFilter<'a> {
    pub(crate) spec: &'a UpdateManagerSpec,
    pub(crate) bans: BannedPackages<'a>,
    banned_versions: BTreeSet<Version>,
    approved: ApprovedItems<'a>,
    /// Versions that no node may start because of their canary.
    canary_holds: HashMap<&'a Version, Permission>,
    proven: &'a BTreeSet<Version>,
    /// The values of [`NodeScope::reboot_hold`], by node name.
    reboot_holds: HashMap<&'a str, Permission>,
    /// The banned versions that each node still has, by node name.
    recalls: HashMap<&'a str, Vec<Recall<'a>>>,
    pub(crate) drains: DrainHolds<'a>,
    pub(crate) canary_waits: CanaryWaits<'a>,
    lost_canaries: LostCanaries<'a>,
    /// Rules for each node group, in the order of the spec.
    groups: Vec<GroupRules<'a>>,
    ungrouped: GroupRules<'a>,
    security_delays: StageDelays,
    /// Storage for [`NodeScope::decisions`], by node name.
    decisions: HashMap<&'a str, OnceCell<Vec<Decision>>>,
    pub(crate) now: Timestamp,
}

struct ApprovedItems<'a> {
    packages: HashSet<&'a PackageId>,
    patches: HashSet<PatchName>,
    boots: HashSet<&'a BootId>,
}

/// Properties of a node that determine which updates the node may install.
#[derive(Clone, Copy)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields are independent flags"
)]
pub(crate) struct NodeScope<'h> {
    /// False for a node outside the pilot or with an unknown kubelet, which other tools patch and reboot.
    pub(crate) is_managed: bool,
    pub(crate) stage: UpdateStage,
    pub(crate) group: &'h GroupRules<'h>,
    /// `Banned` if a reboot would activate a banned version. Otherwise, `Suspect` if a reboot would
    /// activate a suspect version.
    pub(crate) reboot_hold: Option<Permission>,
    /// `DrainPaused` or `DrainPostponed` if the node installs only the updates that need no drain.
    drain_hold: Option<Permission>,
    /// True if the node waits for the watch of a canary.
    awaits_canary: bool,
    /// True if the node must not try the versions of a canary that is down.
    awaits_lost_canary: bool,
    /// End of that wait for the pending reboot of the node.
    reboot_wait: Option<Timestamp>,
    /// True if the node skips the default delay of security fixes.
    starts_early: bool,
    pub(crate) fix: RequestedFix<'h>,
    /// The names of the packages that belong to the tool that upgrades Kubernetes.
    kubernetes_packages: &'h [String],
    /// The decision for each listed build, which a pass computes only once. `None` for a node that is
    /// not part of the input.
    pub(crate) decisions: Option<&'h OnceCell<Vec<Decision>>>,
}

impl NodeScope<'_> {
    /// Returns true if updates and reboots of the node require approval.
    fn is_manual(&self) -> bool {
        self.group.approval == Approval::Manual
    }

    /// Returns true if a package belongs to the tool that upgrades Kubernetes.
    pub(crate) fn is_of_kubernetes(&self, package: &PackageId) -> bool {
        let mut names = self.kubernetes_packages.iter();
        names.any(|name| name == package.name())
    }

    /// Returns true for a package of Kubernetes that no person has named.
    pub(crate) fn is_cluster_managed(&self, package: &PackageId) -> bool {
        self.is_of_kubernetes(package) && !self.fix.names(package.name())
    }

    /// Returns true if the node waits to repeat a blocked drain, or for a recovery from an earlier drain.
    pub(crate) fn is_drain_postponed(&self) -> bool {
        matches!(self.drain_hold, Some(Permission::DrainPostponed(_)))
    }

    pub(crate) fn drains_for(&self, package: &AvailableUpdate<PackageId>) -> bool {
        Disruption::of([package], self.group.reboot, false).drain() == Drain::Yes
    }
}

/// Returns the suspect versions, and the versions whose canary is expected to reboot. A canary that
/// is suspended, down or unable to reboot does not hold up other nodes.
fn canary_holds<'a>(
    spec: &UpdateManagerSpec,
    input: &PlanInput<'a>,
    diagnosis: &'a Diagnosis,
    reboot_holds: &HashMap<&str, Permission>,
    drains: &DrainHolds<'_>,
    now: Timestamp,
) -> HashMap<&'a Version, Permission> {
    let is_available = |node: &NodeInput<'_>| {
        node.transaction().is_some() && !is_set_aside(node, now)
            || node.ready
                && !node.is_broken()
                && takes_updates(input.spec, &node.node, now)
                && node.status().is_some_and(|s| !is_agent_silent(s, now))
    };
    let will_reboot = |node: &&NodeInput<'_>| {
        let group = spec.groups.group_of(node.node.labels);
        is_available(node)
            && group.and_then(|group| group.reboot).unwrap_or(spec.reboot) != Reboots::Never
            && !reboots::is_stalled(node)
            && !reboot_holds.contains_key(node.name())
            && !drains.is_blocked(node)
    };

    let suspect_versions = diagnosis
        .suspect_versions()
        .chain(&diagnosis.failed_requests);
    input
        .nodes
        .iter()
        .map(|node| (node, node.software().unbooted()))
        .filter(|(node, versions)| !versions.is_empty() && will_reboot(node))
        .flat_map(|(_, versions)| versions)
        .filter(|version| !diagnosis.proven.contains(version))
        .map(|version| (version, Permission::CanaryMustReboot))
        .chain(suspect_versions.map(|version| (version, Permission::Suspect)))
        .collect()
}

impl<'a> UpdateFilter<'a> {
    pub(crate) fn new(
        spec: &'a UpdateManagerSpec,
        input: &PlanInput<'a>,
        diagnosis: &'a Diagnosis,
        now: Timestamp,
    ) -> Self {
        let rollout_statuses = input.rollout_statuses;
        let approved = ApprovedItems {
            packages: spec.approved.packages.iter().collect(),
            patches: spec.approved.patches.iter().copied().collect(),
            boots: spec.approved.reboots.iter().collect(),
        };

        let bans = spec.blocked_packages(&diagnosis.bans);
        let mut reboot_holds: HashMap<_, _> = (input.nodes.iter())
            .filter_map(|node| Some((node.name(), reboots::hold(node, diagnosis, &bans)?)))
            .collect();

        let failing = FailingWorkload::all(input);
        let mut recalls = HashMap::new();
        for node in input.nodes {
            let own = recall::recalls(node, &diagnosis.bans, &failing);
            if own.iter().any(|recall| recall.prevents_reboot) {
                reboot_holds.insert(node.name(), Permission::Banned);
            }
            recalls.insert(node.name(), own);
        }

        let drains = DrainHolds::new(spec, input, now);

        let mut rules = Self {
            spec,
            canary_waits: CanaryWaits::default(),
            lost_canaries: LostCanaries::default(),
            banned_versions: spec.banned_versions(&diagnosis.bans),
            approved,
            canary_holds: canary_holds(spec, input, diagnosis, &reboot_holds, &drains, now),
            proven: &diagnosis.proven,
            reboot_holds,
            recalls,
            drains,
            bans,
            groups: spec
                .groups
                .iter()
                .map(|group| GroupRules::new(spec, Some(group), rollout_statuses, now))
                .collect(),
            ungrouped: GroupRules::new(spec, None, rollout_statuses, now),
            security_delays: spec.security_delays.within(&spec.stage_delays),
            decisions: (input.nodes.iter())
                .map(|node| (node.name(), OnceCell::new()))
                .collect(),
            now,
        };
        rules.canary_waits = CanaryWaits::new(input, &rules);
        rules.lost_canaries = LostCanaries::new(input, &rules);
        rules
    }

    /// Returns the rules for a trial, which may install suspect versions. Such a version has no canary to
    /// wait for, because no other node may boot it.
    pub(crate) fn without_suspects(mut self) -> Self {
        self.canary_holds
            .retain(|_, hold| *hold != Permission::Suspect);
        self
    }

    pub(crate) fn recalls(&self, node: &NodeInput<'_>) -> &[Recall<'a>] {
        self.recalls.get(node.name()).map_or(&[], Vec::as_slice)
    }

    /// Returns true if the host's own updater installs the updates instead of the operator.
    fn installs_nothing(&self, node: NodeScope<'_>) -> bool {
        !node.is_managed || self.spec.host.installer == Installer::Host
    }

    /// Returns the stage and the group rules that apply to a node.
    pub(crate) fn node_scope<'s>(&'s self, node: &NodeInput<'s>) -> NodeScope<'s> {
        let group = self.spec.groups.position_of(node.node.labels);
        let is_managed = node.node.is_managed(self.spec);
        let fix = if is_managed {
            RequestedFix::of(node, &self.bans, self.now).unwrap_or_default()
        } else {
            RequestedFix::default()
        };

        NodeScope {
            is_managed,
            drain_hold: self.drains.refusal(node, fix.is_released()),
            awaits_canary: self.canary_waits.is_waiting(node),
            awaits_lost_canary: self.lost_canaries.waiting.contains(node.name()),
            reboot_wait: self.canary_waits.reboot_end(node),
            starts_early: self.canary_waits.starts_early
                && self.canary_waits.first == Some(node.name()),
            stage: node.update_stage(),
            group: self.groups.get(group).unwrap_or(&self.ungrouped),
            reboot_hold: self.reboot_holds.get(node.name()).copied(),
            fix,
            kubernetes_packages: (node.status().and_then(|status| status.packages.as_ref()))
                .map_or(&[], |listing| &listing.kubernetes_packages),
            decisions: self.decisions.get(node.name()),
        }
    }

    /// Returns true if the operator leaves a package to the host. `installer: host` does not apply
    /// to k3s.
    fn is_host_managed(&self, package: &PackageId, node: NodeScope<'_>) -> bool {
        !node.is_managed || self.installs_nothing(node) && !package.is_k3s_update()
    }

    /// Returns the time when the delay of an update ends. The security delay starts at `fix_since`.
    fn due_at<T>(
        &self,
        node: NodeScope<'_>,
        item: &AvailableUpdate<T>,
        fix_since: Option<Timestamp>,
    ) -> Timestamp {
        let delay = self.spec.stage_delays.delay_of(node.stage);
        let limit = delay.saturating_add(delay.min(MAX_EXTRA_DELAY));

        let overdue = item.behind_since.as_ref().map(|at| later(at.0, limit));
        let mut fix_delay = self.security_delays.delay_of(node.stage);
        if node.starts_early {
            fix_delay = (fix_delay - DEFAULT_FIX_DELAY).max(SignedDuration::ZERO);
        }
        let as_fix = if item.has_security_delay() {
            fix_since.map(|at| later(at, fix_delay))
        } else {
            None
        };
        let earlier = overdue.into_iter().chain(as_fix);
        earlier.fold(later(item.since.0, delay), Timestamp::min)
    }

    /// Returns the time for which the settings delay a security fix on a node.
    pub(crate) fn fix_delay(
        &self,
        node: NodeScope<'_>,
        fix: &updates_api::api::SecurityFix,
    ) -> SignedDuration {
        let delays = if fix.keeps_stage_delay {
            &self.spec.stage_delays
        } else {
            &self.security_delays
        };
        delays
            .delay_of(node.stage)
            .saturating_add(node.group.total_soak_time())
    }

    fn too_new<T>(&self, node: NodeScope<'_>, item: &AvailableUpdate<T>) -> Option<Permission> {
        let due = self.due_at(node, item, item.fix_since());
        (due > self.now).then_some(Permission::TooNew(due))
    }

    /// Returns `TooNew` if a build would be within its delay without the fixes of older builds.
    pub(crate) fn own_delay(
        &self,
        item: &AvailableUpdate<PackageId>,
        node: NodeScope<'_>,
    ) -> Option<Permission> {
        let own_fix = item.security.as_ref().filter(|fix| !fix.inherited);
        let due = self.due_at(node, item, own_fix.map(|_| item.since.0));
        (due > self.now && !node.fix.selects(item)).then_some(Permission::TooNew(due))
    }

    /// Returns the time after which a node no longer waits for the soak time of a build, or `None`
    /// if the build replaced no other build. Each replacement restarts the soak time.
    pub(crate) fn soak_deadline(
        &self,
        item: &AvailableUpdate<PackageId>,
        node: NodeScope<'_>,
    ) -> Option<Timestamp> {
        item.behind_since.as_ref()?;
        Some(self.soak_limit(item, node))
    }

    /// Returns true if a build is still missing a week after the limit on its soak times.
    pub(crate) fn is_overdue(
        &self,
        item: &AvailableUpdate<PackageId>,
        node: NodeScope<'_>,
    ) -> bool {
        later(self.soak_limit(item, node), MAX_EXTRA_DELAY) <= self.now
    }

    fn soak_limit(&self, item: &AvailableUpdate<PackageId>, node: NodeScope<'_>) -> Timestamp {
        let due = self.due_at(node, item, item.fix_since());
        let soak = node.group.total_soak_time();
        later(later(due, soak), MAX_EXTRA_DELAY)
    }

    /// Returns the reason why a package is refused because of the installer setting, a ban, an
    /// exclusion or a missing approval. Ignores the age of the package and earlier groups.
    pub(crate) fn refusal(&self, package: &PackageId, node: NodeScope<'_>) -> Option<Permission> {
        if node.is_managed && node.is_cluster_managed(package) {
            return Some(Permission::ClusterManaged);
        }
        if self.is_host_managed(package, node) {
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

    /// Returns true if other nodes wait for the reboot of `node`.
    pub(crate) fn must_prove_by_reboot(&self, node: &NodeInput<'_>) -> bool {
        let is_awaited = |version| self.canary_hold(version) == Some(Permission::CanaryMustReboot);
        node.software().unbooted().into_iter().any(is_awaited)
    }

    /// Returns the name of a canary that has gone down during its watch.
    pub(crate) fn lost_canary(&self) -> Option<&'a str> {
        self.lost_canaries.first
    }

    /// Returns true if a version is suspect after a failure on any node.
    pub(crate) fn is_suspect(&self, version: &Version) -> bool {
        self.canary_hold(version) == Some(Permission::Suspect)
    }

    pub(crate) fn is_withheld(&self, version: &Version) -> bool {
        let is_banned = match version {
            Version::Package(package) => self.is_banned(package),
            _ => self.banned_versions.contains(version),
        };
        is_banned || self.is_suspect(version)
    }

    /// Returns true if a kernel release is suspect. A host does not request a reboot for that release.
    pub(crate) fn has_suspect_kernel(&self) -> bool {
        self.canary_holds
            .keys()
            .any(|version| matches!(version, Version::Kernel(_)) && self.is_suspect(version))
    }

    pub(crate) fn is_banned(&self, package: &PackageId) -> bool {
        self.bans.includes(package)
    }

    pub(crate) fn refuses_patch(
        &self,
        patch: PatchName,
        node: NodeScope<'_>,
    ) -> Option<Permission> {
        if self.installs_nothing(node) {
            return Some(Permission::HostManaged);
        }
        if self.banned_versions.contains(&Version::Patch(patch)) {
            return Some(Permission::Banned);
        }
        (node.is_manual() && !self.approved.patches.contains(&patch))
            .then_some(Permission::NotApproved)
    }

    /// Returns true if a node has completed an update with `package`.
    pub(crate) fn is_proven(&self, package: &PackageId) -> bool {
        self.proven.contains(&Version::Package(package.clone()))
    }

    /// Returns the reason why a failure or an unfinished canary holds a package.
    pub(crate) fn failure_hold(&self, package: &PackageId) -> Option<Permission> {
        self.canary_hold(&Version::Package(package.clone()))
    }

    /// Returns the permission to install a package for its own sake, regardless of other builds.
    pub(crate) fn package_permission(
        &self,
        item: &AvailableUpdate<PackageId>,
        node: NodeScope<'_>,
    ) -> Permission {
        if node.fix.selects(item) {
            return self.dependency_permission(item, node);
        }
        if node.fix.holds_others {
            return Permission::AfterRequestedFix;
        }

        // The age is checked first, because the check needs no lookup, and most updates that a
        // slow stage lacks are still within their delay.
        if let Some(delay) = self.too_new(node, item)
            && !self.is_host_managed(&item.name, node)
            && !node.is_cluster_managed(&item.name)
        {
            return delay;
        }
        self.dependency_permission(item, node)
    }

    /// Returns the permission to install a package that a due package requires. The age of a
    /// dependency is irrelevant.
    pub(crate) fn dependency_permission(
        &self,
        item: &AvailableUpdate<PackageId>,
        node: NodeScope<'_>,
    ) -> Permission {
        self.refusal(&item.name, node)
            .or_else(|| self.failure_hold(&item.name))
            .or_else(|| match node.group.package_hold(&item.name)? {
                Permission::Soaking(_) if node.fix.is_released() => None,
                hold => Some(hold),
            })
            .or_else(|| self.watch_hold(&item.name, node))
            .or_else(|| match node.drain_hold {
                Some(hold) if node.drains_for(item) => Some(hold),
                _ => None,
            })
            .unwrap_or(Permission::Yes)
    }

    pub(crate) fn is_requested(&self, node: &NodeInput<'_>) -> bool {
        node.has_fresh_request(self.now) || self.node_scope(node).fix.is_released()
    }

    fn watch_hold(&self, package: &PackageId, node: NodeScope<'_>) -> Option<Permission> {
        if node.awaits_lost_canary
            && self
                .lost_canaries
                .versions
                .contains(&Version::Package(package.clone()))
        {
            return Some(Permission::CanaryIsDown);
        }
        if !node.awaits_canary {
            return None;
        }
        self.canary_waits
            .end(&Version::Package(package.clone()))
            .map(Permission::Soaking)
    }

    pub(crate) fn patch_permission(
        &self,
        item: &AvailableUpdate<PatchName>,
        node: NodeScope<'_>,
    ) -> Permission {
        if node.fix.holds_others {
            return Permission::AfterRequestedFix;
        }

        if let Some(delay) = self.too_new(node, item)
            && !self.installs_nothing(node)
        {
            return delay;
        }

        self.refuses_patch(item.name, node)
            .or_else(|| self.canary_hold(&Version::Patch(item.name)))
            .or_else(|| node.group.patch_hold(item.name))
            .unwrap_or(Permission::Yes)
    }

    /// Returns the reason why a reboot-only update of the host with the boot ID `boot` is refused,
    /// or `None` if the reboot is permitted.
    pub(crate) fn reboot_refusal(&self, boot: &BootId, node: NodeScope<'_>) -> Option<Permission> {
        let lacks_approval = node.is_manual() && !self.approved.boots.contains(boot);
        node.reboot_hold
            .or(lacks_approval.then_some(Permission::NotApproved))
            .or_else(|| node.group.reboot_hold())
            .or(node.awaits_lost_canary.then_some(Permission::CanaryIsDown))
            .or(node.reboot_wait.map(Permission::Soaking))
            .or(node.drain_hold)
    }
}
