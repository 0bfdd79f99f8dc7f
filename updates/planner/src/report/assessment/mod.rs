//! Derives the [`PatchStatus`] of each node and fix from the planner's own permissions and waits.

mod causes;
mod ends;
mod updates;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::api::{
    AvailableUpdate, BlockCause, BlockedUpdate, FixGaps, NodeUpdate, NodeUpdateStatus, Phase,
    Reason, UpdateListing, Work,
};
use updates_api::{FixReport, MissingFix, PackageId, PatchStatus};

use super::overdue;
use crate::due::eligibility::wants_reboot;
use crate::due::filter::{NodeScope, UpdateFilter};
use crate::due::permission::Permission;
use crate::input::{NodeInput, PlanInput};
use crate::node_status::{Cause, NodeAssessment, hold_end, is_agent_silent};
use crate::plan::{NextStep, PlanAction, UpdatePlan};
use crate::start::gates;
use crate::start::goal::Goal;
use crate::wait::Wait;

/// Assesses each node, in the order of the input.
pub(crate) fn assess_nodes(goals: &[Goal<'_>], plan: &UpdatePlan<'_>) -> Vec<NodeAssessment> {
    let overdue = goals
        .first()
        .and_then(|goal| overdue::find(goal.ctx.input, goal.ctx.rules));
    let nodes: Vec<_> = (goals.iter().zip(&plan.nodes))
        .map(|(goal, (name, next))| {
            let overdue = overdue.as_ref().filter(|(_, nodes)| nodes.contains(name));
            let assessor = Assessor::new(goal, next, plan, overdue.map(|(cause, _)| cause));
            let packages = assessor.package_builds();
            (assessor.assess(&packages), assessor, packages)
        })
        .collect();

    let links = nodes
        .iter()
        .map(|(assessment, node, _)| (node.node.name(), node.link(&assessment.causes)))
        .collect();
    nodes
        .into_iter()
        .map(|(mut assessment, node, packages)| {
            assessment
                .causes
                .extend(ends::endless_wait(&node.waits, &links));
            node.add_fixes(&packages, &links, &mut assessment);
            assessment
        })
        .collect()
}

/// Lists the missing fixes of each node, in the order of the input.
pub(crate) fn report_fixes(goals: &[Goal<'_>], plan: &UpdatePlan<'_>) -> Vec<FixReport> {
    (goals.iter().zip(&plan.nodes))
        .map(|(goal, (_, next))| Assessor::new(goal, next, plan, None).fix_report())
        .collect()
}

/// Returns the status of the installation, reboot or Plan that a node runs next, if there is any.
fn work_status(node: &NodeInput<'_>, next: &NextStep, needs_person: bool) -> Option<PatchStatus> {
    let reason = match (node.transaction(), next) {
        (Some(t), _) if t.is_broken() => Reason::Broken,
        (
            None,
            NextStep::Act(PlanAction::SetDownload(Some(_)) | PlanAction::FailDownload { .. }),
        ) => Reason::Queued,
        (
            None,
            NextStep::UpToDate
            | NextStep::Banned
            | NextStep::Act(PlanAction::SetDownload(None) | PlanAction::RecordPeriod(_)),
        ) => return None,
        (Some(_), _) | (None, NextStep::Act(_)) => Reason::Updating,
        (None, NextStep::Wait(wait)) if wait.reason == Reason::Suspect => {
            return Some(suspect_status(needs_person));
        }
        (None, NextStep::Wait(wait)) => {
            let status = PatchStatus::of(wait.reason.clone(), wait.end_time());
            let is_idle = matches!(status, PatchStatus::Unknown(_))
                || wait.reason == Reason::WaitingForStageDelay;
            return (!is_idle).then_some(status);
        }
    };
    Some(PatchStatus::of(reason, None))
}

/// Returns the status of a suspect update, which is blocked only while a suspect `needs_person`.
fn suspect_status(needs_person: bool) -> PatchStatus {
    if needs_person {
        PatchStatus::Blocked(Reason::Suspect)
    } else {
        PatchStatus::Waiting {
            until: None,
            reason: Reason::Suspect,
        }
    }
}

/// The available builds of one package, with the permissions that are closest to an installation.
struct PackageBuilds<'a> {
    builds: &'a [AvailableUpdate<PackageId>],
    any: Option<Permission>,
    /// Permission of the builds that contain a fix. `None` if the package has no fix.
    fix: Option<Permission>,
}

/// The state from which the status of one node is derived.
struct Assessor<'a> {
    node: &'a NodeInput<'a>,
    next: &'a NextStep,
    input: &'a PlanInput<'a>,
    rules: &'a UpdateFilter<'a>,
    plan: &'a UpdatePlan<'a>,
    goal: &'a Goal<'a>,
    /// The waits of all gates.
    waits: Vec<Wait>,
    overdue: Option<&'a Cause>,

    scope: NodeScope<'a>,
    suspension: Option<PatchStatus>,
    work: Option<PatchStatus>,
    /// True if any suspect waits for the decision of an administrator.
    needs_person: bool,
}

impl<'a> Assessor<'a> {
    fn new(
        goal: &'a Goal<'a>,
        next: &'a NextStep,
        plan: &'a UpdatePlan<'a>,
        overdue: Option<&'a Cause>,
    ) -> Self {
        let (node, ctx) = (goal.node, goal.ctx);
        let needs_person = ctx.diagnosis.experiments.iter().any(|e| e.node().is_none());
        let end = || hold_end(ctx.input.spec, &node.node, ctx.now);

        Self {
            node,
            next,
            input: ctx.input,
            rules: ctx.rules,
            plan,
            goal,
            waits: gates::waits(goal).collect(),
            overdue,
            scope: goal.scope,
            suspension: goal.hold.map(|hold| PatchStatus::of(hold.reason(), end())),
            work: work_status(node, next, needs_person),
            needs_person,
        }
    }

    /// Returns the assessment without the fixes, whose status depends on the other nodes.
    fn assess(&self, builds: &[PackageBuilds<'_>]) -> NodeAssessment {
        let live_status = self.patches_status();
        let packages = self.packages_status(builds, live_status == PatchStatus::UpToDate);
        let available = self
            .listing()
            .into_iter()
            .flat_map(UpdateListing::builds_by_package)
            .filter(|builds| {
                builds
                    .iter()
                    .any(|build| !self.rules.is_banned(&build.name))
            });
        let live_patches = self
            .node
            .status()
            .and_then(|report| report.patches.as_ref());

        NodeAssessment {
            packages: match &self.suspension {
                Some(suspension) if !self.node.is_broken() => suspension.clone(),
                _ => packages,
            },
            patches: self.suspension.clone().unwrap_or(live_status),
            available: u32::try_from(available.count()).unwrap_or(u32::MAX),
            unchecked: self
                .unchecked_packages()
                .or_else(|| live_patches?.unchecked_reason(self.rules.now)),
            oldest_missing_fix: self.oldest_missing_fix(),
            has_unclassified: self.listing().is_some_and(UpdateListing::has_unclassified),
            gaps: self.gaps(),
            is_checking: self.is_checking(),
            skipped_checks: self
                .node
                .spec()
                .zip(self.node.status())
                .and_then(|(spec, status)| spec.skipped_checks(status))
                .map(str::to_owned),
            fixes: BTreeMap::new(),
            due_fixes: BTreeSet::new(),
            schedules: BTreeMap::new(),
            next_update: None,
            drain: self.goal.pending_drain(),
            checked_at: self
                .listing()
                .and_then(|listing| Some(listing.checked_at.as_ref()?.0)),
            updating_since: self
                .node
                .transaction()
                .filter(|t| !t.is_broken())
                .map(|t| t.started_at.0),
            recovers_by: gates::recovery_time(self.goal),
            causes: self.causes(builds),
        }
    }

    fn fix_report(&self) -> FixReport {
        let packages = self.package_builds();
        let assessment = self.assess(&packages);
        let blocker = self.goal.drain_blocker().filter(|blocker| blocker.lasting);
        let available = packages.into_iter().filter_map(|package| {
            if let Some(blocker) = blocker
                && matches!(package.fix, Some(Permission::Yes | Permission::TooNew(_)))
                && package
                    .builds
                    .iter()
                    .any(|build| self.scope.drains_for(build))
            {
                return Some((
                    MissingFix::of_builds(package.builds)?,
                    PatchStatus::Blocked(blocker.reason.clone()),
                ));
            }

            let status = match &assessment.packages {
                PatchStatus::Unknown(_) if !self.has_recent_listing() => {
                    assessment.packages.clone()
                }
                _ => self
                    .suspension
                    .clone()
                    .unwrap_or(self.permission_status(package.fix?)),
            };
            Some((MissingFix::of_builds(package.builds)?, status))
        });

        let listing = self.listing();
        let held = listing
            .iter()
            .flat_map(|listing| &listing.blocked)
            .filter_map(|blocked| {
                Some((MissingFix::of_blocked(blocked)?, self.block_status(blocked)))
            });

        FixReport {
            fixes: available.chain(held).collect(),
            status: assessment.packages,
            unchecked: assessment.unchecked,
            has_unclassified: assessment.has_unclassified,
            gaps: assessment.gaps,
            errors: listing.map_or_default(UpdateListing::report_errors),
            checked_at: assessment.checked_at,
        }
    }

    fn listing(&self) -> Option<&'a UpdateListing<PackageId>> {
        self.goal.listing()
    }

    /// An update postpones a requested check, and a node that is down cannot run one.
    fn is_checking(&self) -> bool {
        self.node.ready
            && self.node.transaction().is_none()
            && self.recent_report().is_ok()
            && self
                .node
                .node
                .update
                .is_some_and(NodeUpdate::has_open_check)
    }

    fn gaps(&self) -> FixGaps {
        let mut gaps = self.listing().map_or_default(UpdateListing::gaps);
        let distribution = self.node.status().and_then(|s| s.distribution.as_ref());
        gaps.add_support_end(distribution, self.rules.now);
        gaps
    }

    fn recent_report(&self) -> Result<&NodeUpdateStatus, Reason> {
        match self.node.status() {
            None => Err(Reason::NotReported),
            Some(report) if is_agent_silent(report, self.rules.now) => Err(Reason::NotReported),
            Some(report) => Ok(report),
        }
    }

    fn has_recent_listing(&self) -> bool {
        let now = self.rules.now;
        self.recent_report().is_ok() && self.listing().is_some_and(|l| l.is_recent(now))
    }

    fn unchecked_packages(&self) -> Option<Reason> {
        match self.recent_report().map(|report| &report.packages) {
            Err(reason) => Some(reason),
            Ok(None) if self.node.awaits_first_check() => Some(Reason::NotReported),
            Ok(None) => Some(Reason::CheckFailed),
            Ok(Some(_)) if self.has_unlisted_rollback() => Some(Reason::NotReported),
            Ok(Some(listing)) => listing.unchecked_reason(self.rules.now),
        }
    }

    /// Returns true if the listing can predate a rollback, and therefore omit the fixes that it has removed.
    fn has_unlisted_rollback(&self) -> bool {
        let Some(t) = self
            .node
            .transaction()
            .filter(|t| t.work != Work::Reinstall)
        else {
            return false;
        };
        let is_listed = |package: &PackageId| {
            self.node
                .listed_packages()
                .iter()
                .any(|build| build.name.is_same_package(package))
        };

        t.phase() == Phase::RollingBack
            || t.last_rollback().is_some_and(|period| {
                period
                    .packages()
                    .any(|package| !package.is_kernel() && !is_listed(package))
            })
    }

    fn package_builds(&self) -> Vec<PackageBuilds<'a>> {
        let mut permissions = self.goal.builds().map(|(_, permission)| permission);
        let packages = self
            .listing()
            .into_iter()
            .flat_map(UpdateListing::builds_by_package);

        packages
            .map(|builds| {
                let (mut any, mut fix) = (None, None);
                for (build, permission) in builds.iter().zip(&mut permissions) {
                    let best =
                        |before: Option<Permission>| before.into_iter().chain([permission]).min();
                    any = best(any);
                    if build.security.is_some() {
                        fix = best(fix);
                    }
                }
                PackageBuilds { builds, any, fix }
            })
            .collect()
    }

    /// Returns the status of the next work, or else of the worst missing fix, or else of the next
    /// ordinary update. A reboot or a Plan counts as package work if the node `has_all_patches`.
    fn packages_status(
        &self,
        packages: &[PackageBuilds<'_>],
        has_all_patches: bool,
    ) -> PatchStatus {
        let next = packages.iter().filter_map(|package| package.any).min();
        let has_work = next == Some(Permission::Yes) || has_all_patches && self.work.is_some();

        // If one repository is unreachable, the updates from the others are still installed.
        if has_work && self.has_recent_listing() {
            return self.due_status();
        }
        if let Some(reason) = self.unchecked_packages() {
            return PatchStatus::Unknown(reason);
        }

        if self.scope.fix.is_released()
            && let Some(requested) = next
        {
            return self.permission_status(requested);
        }

        let blocked = self
            .listing()
            .into_iter()
            .flat_map(|listing| &listing.blocked);
        let fixes = packages.iter().filter_map(|package| {
            if package.fix.is_none() && self.has_banned_dependency(package) {
                package.any
            } else {
                package.fix
            }
        });
        blocked
            .filter(|blocked| blocked.is_missing())
            .map(|blocked| self.block_status(blocked))
            .chain(fixes.map(|permission| self.permission_status(permission)))
            .max()
            .unwrap_or_else(|| self.ordinary_status(next))
    }

    /// Returns true if only the ban of another package prevents the upgrade of `package`. With
    /// pacman, one ban prevents all upgrades.
    fn has_banned_dependency(&self, package: &PackageBuilds<'_>) -> bool {
        package.any == Some(Permission::Banned)
            && package
                .builds
                .iter()
                .any(|build| build.installed.is_some() && !self.rules.is_banned(&build.name))
    }

    fn patches_status(&self) -> PatchStatus {
        let listing = match self.recent_report().map(|report| &report.patches) {
            Err(reason) => return PatchStatus::Unknown(reason),
            Ok(None) => return PatchStatus::UpToDate,
            Ok(Some(listing)) => listing,
        };
        if let Some(reason) = listing.unchecked_reason(self.rules.now) {
            return PatchStatus::Unknown(reason);
        }

        let next = listing
            .available
            .iter()
            .map(|patch| self.rules.patch_permission(patch, self.scope))
            .min();
        let lacks_fix = listing.oldest_missing_fix().is_some();
        match next {
            Some(permission) if lacks_fix => self.permission_status(permission),
            _ => self.ordinary_status(next),
        }
    }

    /// Returns the status of the next ordinary update. A node does not lack a banned ordinary update.
    fn ordinary_status(&self, next: Option<Permission>) -> PatchStatus {
        match next {
            None | Some(Permission::Banned | Permission::ClusterManaged) => PatchStatus::UpToDate,
            Some(permission) => self.permission_status(permission),
        }
    }

    fn due_status(&self) -> PatchStatus {
        self.work
            .clone()
            .unwrap_or_else(|| PatchStatus::of(Reason::Queued, None))
    }

    /// An alert watches this time, so the packages of Kubernetes do not count.
    fn oldest_missing_fix(&self) -> Option<Timestamp> {
        let listing = self.listing()?;
        let available = listing.available.iter();
        let available = available.filter(|build| !self.scope.is_cluster_managed(&build.name));
        let blocked = listing.blocked.iter();
        let blocked = blocked.filter(|blocked| !self.goal.is_left_to_cluster_tool(blocked));

        available
            .chain(blocked.map(|blocked| &blocked.update))
            .filter_map(AvailableUpdate::fix_since)
            .min()
    }

    fn block_status(&self, blocked: &BlockedUpdate<PackageId>) -> PatchStatus {
        if self.goal.is_left_to_cluster_tool(blocked) {
            return self.permission_status(Permission::ClusterManaged);
        }
        if blocked.cause != BlockCause::NotRunning && !self.rules.is_banned(&blocked.update.name) {
            return blocked.cause.into();
        }
        if !self.scope.is_managed {
            return self.permission_status(Permission::HostManaged);
        }

        // A kernel that has failed can stay installed, but does not run.
        let build = &blocked.update.name;
        let reboots = self
            .node
            .status()
            .into_iter()
            .any(|report| wants_reboot(report, self.scope));
        if self.rules.is_banned(build)
            || reboots && self.scope.reboot_hold == Some(Permission::Banned)
        {
            self.permission_status(Permission::Banned)
        } else if reboots && self.scope.reboot_hold == Some(Permission::Suspect) {
            suspect_status(self.needs_person)
        } else if reboots {
            self.due_status()
        } else if self.rules.failure_hold(build) == Some(Permission::Suspect)
            || build.is_kernel() && self.rules.has_suspect_kernel()
        {
            suspect_status(self.needs_person)
        } else {
            blocked.cause.into()
        }
    }

    fn permission_status(&self, permission: Permission) -> PatchStatus {
        match permission {
            Permission::Suspect => suspect_status(self.needs_person),
            Permission::Banned => PatchStatus::of(Reason::Banned, None),
            Permission::HostManaged | Permission::ClusterManaged => {
                PatchStatus::of(Reason::HostManaged, None)
            }
            Permission::TooNew(end) if self.meets_blackout(end) => {
                PatchStatus::of(Reason::WindowClosed, gates::next_start(self.goal, end))
            }
            _ => match gates::versions::wait_for(permission, self.goal) {
                Some(wait) => PatchStatus::of(wait.reason.clone(), wait.end_time()),
                None => self.due_status(),
            },
        }
    }
}

#[cfg(test)]
mod tests;
