//! Installs a corrected version on a `Broken` node that still has the bad version.
//!
//! The result is no evidence for or against the corrected version, because the node is sick.

use updates_api::PackageId;
use updates_api::api::{AvailableUpdate, DrainMode, FollowUp, Period, Reboots, Step, Version};

use super::ActiveUpdate;
use super::route::Route;
use crate::due::eligibility;
use crate::plan::NextStep;

impl ActiveUpdate<'_, '_> {
    /// Returns the step that hands a `Broken` node to the installation of its corrections, in a window.
    pub(super) fn start_correction(&self) -> Option<NextStep> {
        let (node, ctx) = (self.node, self.ctx);
        let may_start = self.transaction.is_broken()
            && node.ready
            && self.progress.is_some()
            && self.is_locked()
            && self.may_follow_up()
            && !node.may_reboot_by_itself()
            && ctx.server_hold(node).is_none();
        if !may_start || self.corrections().is_empty() {
            return None;
        }

        let mut t = self.transaction.clone();
        let follow_up = Some(FollowUp::Reinstall);
        t.next = Route::default().steps();
        t.next.insert(0, Step::Finalizing { follow_up });
        Some(self.next_step(t))
    }

    /// Returns the due successors of the packages that can have broken the node, with their dependencies. The
    /// node tries each successor once. A kernel has its own fallback.
    pub(super) fn corrections(&self) -> Vec<PackageId> {
        let (t, rules) = (self.transaction, self.ctx.rules);
        let Some(status) = self.status else {
            return Vec::new();
        };
        let due: Vec<_> =
            eligibility::due_packages(status, rules.node_scope(self.node), rules).collect();

        let tried = || t.periods.iter().flat_map(Period::packages);
        let is_correction = |build: &AvailableUpdate<PackageId>| {
            let package = &build.name;
            let has_failed = |old: &PackageId| rules.is_withheld(&Version::Package(old.clone()));
            !package.is_kernel()
                && tried().all(|known| known != package)
                && (tried().any(|old| old.is_same_package(package))
                    || build.installed.as_ref().is_some_and(has_failed))
        };

        let mut packages = Vec::new();
        for build in self.node.listed_packages() {
            if due.contains(&&build.name) && is_correction(build) {
                packages.push(build.name.clone());
                packages.extend(build.requires.iter().filter(|p| due.contains(p)).cloned());
            }
        }
        packages.sort();
        packages.dedup();
        packages
    }

    /// Returns the step after the installation on a `Broken` node. A fault that began with a boot can need a boot
    /// to end.
    pub(super) fn after_reinstallation(&self) -> NextStep {
        let t = self.transaction;
        let rollbacks = t.periods.iter().filter(|period| period.change.rolls_back());
        let is_correction = !rollbacks
            .flat_map(Period::packages)
            .any(|removed| t.packages.contains(removed));

        if is_correction && t.rebooted() && t.reboot != Reboots::Never {
            return self.follow(t.clone(), Route::reboot(DrainMode::Rollback));
        }
        self.await_repair(t.clone(), Route::default())
    }
}
