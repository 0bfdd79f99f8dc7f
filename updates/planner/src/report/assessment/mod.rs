//! Derives the [`PatchStatus`] of each node and fix from the planner's own permissions and steps.

mod causes;
mod outlook;
mod updates;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::api::{
    AvailableUpdate, BlockCause, BlockedUpdate, NodeUpdateStatus, Phase, Reason, Reboots,
    UpdateListing, UpdateManagerSpec, Work,
};
use updates_api::{FixReport, MissingFix, PackageId, PatchStatus};

use self::outlook::Openings;
use super::overdue;
use crate::diagnosis::diagnose;
use crate::due::eligibility::wants_reboot;
use crate::due::filter::{NodeScope, UpdateFilter};
use crate::due::permission::Permission;
use crate::due::recall::Urgency;
use crate::due::selection;
use crate::input::{NodeInput, PlanInput};
use crate::node_status::{
    Cause, Hold, NodeAssessment, PendingDrain, hold_end, hold_reasons, is_agent_silent,
};
use crate::plan::{NextStep, PlanAction, UpdatePlan};

/// Assesses each node, in the order of the input. `plan` is the planner's result for `input`.
pub fn assess_nodes(
    input: &PlanInput<'_>,
    plan: &UpdatePlan<'_>,
    now: Timestamp,
) -> Vec<NodeAssessment> {
    map_nodes(input, plan, now, |node| node.assess())
}

/// Lists the missing fixes of each node, in the order of the input.
pub(crate) fn report_fixes(
    input: &PlanInput<'_>,
    plan: &UpdatePlan<'_>,
    now: Timestamp,
) -> Vec<FixReport> {
    map_nodes(input, plan, now, |node| node.fix_report())
}

fn map_nodes<T>(
    input: &PlanInput<'_>,
    plan: &UpdatePlan<'_>,
    now: Timestamp,
    convert: impl Fn(Assessor<'_>) -> T,
) -> Vec<T> {
    let default = UpdateManagerSpec::default();
    let diagnosis = diagnose(input, &BTreeSet::new(), now);
    let rules = UpdateFilter::new(input.spec.unwrap_or(&default), input, &diagnosis, now);
    let needs_person = diagnosis
        .experiments
        .iter()
        .any(|experiment| experiment.node.is_none());

    let overdue = overdue::find(input, &rules);
    let openings = Openings::default();
    let is_rolling = input
        .nodes
        .iter()
        .any(|node| node.transaction().is_some() && !node.is_broken());

    let nodes = input.nodes.iter().zip(&plan.nodes);
    nodes
        .map(|(node, (_, next))| {
            let hold = hold_reasons(input.spec, &node.node, now).into_iter().next();
            convert(Assessor {
                node,
                next,
                input,
                rules: &rules,
                plan,
                openings: &openings,
                overdue: overdue
                    .as_ref()
                    .filter(|(_, nodes)| nodes.contains(node.name()))
                    .map(|(cause, _)| cause),
                hold,
                is_rolling,
                scope: rules.node_scope(node),
                suspension: hold.map(|hold| {
                    PatchStatus::of(hold.reason(), hold_end(input.spec, &node.node, now))
                }),
                work: work_status(node, next, needs_person),
                needs_person,
            })
        })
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
            | NextStep::Act(PlanAction::SetDownload(None) | PlanAction::RecordPeriod(_)),
        ) => return None,
        (Some(_), _) | (None, NextStep::Act(_)) => Reason::Updating,
        (None, NextStep::Wait(wait)) if wait.reason == Reason::Suspect => {
            return Some(suspect_status(needs_person));
        }
        (None, NextStep::Wait(wait)) => {
            let status = PatchStatus::of(wait.reason.clone(), wait.until);
            let is_idle = matches!(status, PatchStatus::Unknown(_))
                || matches!(wait.reason, Reason::WaitingForStageDelay | Reason::Banned);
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
    openings: &'a Openings,
    overdue: Option<&'a Cause>,
    hold: Option<Hold>,
    /// True while any node runs an update.
    is_rolling: bool,
    scope: NodeScope<'a>,
    suspension: Option<PatchStatus>,
    work: Option<PatchStatus>,
    /// True if any suspect waits for the decision of an administrator.
    needs_person: bool,
}

impl Assessor<'_> {
    fn assess(&self) -> NodeAssessment {
        let builds = self.package_builds();
        let patches = self.patches_status();
        let packages = self.packages_status(&builds, patches == PatchStatus::UpToDate);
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

        let mut assessment = NodeAssessment {
            packages: match &self.suspension {
                Some(suspension) if !self.node.is_broken() => suspension.clone(),
                _ => packages,
            },
            patches: self.suspension.clone().unwrap_or(patches),
            available: u32::try_from(available.count()).unwrap_or(u32::MAX),
            unchecked: self
                .unchecked_packages()
                .or_else(|| live_patches?.unchecked_reason(self.rules.now)),
            oldest_missing_fix: self.listing().and_then(UpdateListing::oldest_missing_fix),
            has_unclassified: self.listing().is_some_and(UpdateListing::has_unclassified),
            skipped_checks: self
                .node
                .spec()
                .zip(self.node.status())
                .and_then(|(spec, status)| spec.skipped_checks(status))
                .map(str::to_owned),
            fixes: BTreeMap::new(),
            due_fixes: BTreeSet::new(),
            next_update: None,
            drain: self.pending_drain(&builds),
            can_delay: false,
            checked_at: self
                .listing()
                .and_then(|listing| Some(listing.checked_at.as_ref()?.0)),
            newest_fix: self
                .node
                .listed_packages()
                .iter()
                .filter(|build| build.security.is_some())
                .max_by_key(|build| build.since.0)
                .map(|build| (build.since.0, build.fix_source().to_owned())),
            updating_since: self
                .node
                .transaction()
                .filter(|t| !t.is_broken())
                .map(|t| t.started_at.0),
            recovers_by: self.recovery_time(),
            causes: Vec::new(),
        };
        assessment.can_delay = self.can_delay(&assessment);
        self.add_outlook(&builds, &mut assessment);
        assessment.causes = self.causes(&builds, &assessment);
        assessment
    }

    fn pending_drain(&self, packages: &[PackageBuilds<'_>]) -> PendingDrain {
        if !self.scope.is_managed || matches!(self.suspension, Some(PatchStatus::Blocked(_))) {
            return PendingDrain::No;
        }

        let pending = || {
            packages.iter().filter(|package| {
                !matches!(
                    package.any,
                    Some(Permission::Banned | Permission::HostManaged)
                )
            })
        };
        let reboots = self.scope.reboot_hold != Some(Permission::Banned)
            && self
                .node
                .status()
                .is_some_and(|report| wants_reboot(report, self.scope));

        if reboots
            || pending()
                .flat_map(|package| package.builds)
                .any(|build| self.scope.drains_for(build))
        {
            PendingDrain::Yes
        } else if self.scope.group.reboot != Reboots::Never
            && pending().any(|package| package.fix.is_some())
        {
            PendingDrain::IfNeeded
        } else {
            PendingDrain::No
        }
    }

    /// Returns true if a blocker, a workload that has not recovered, or a rollback can come first.
    fn can_delay(&self, assessment: &NodeAssessment) -> bool {
        let has_blocked_drain = self
            .standing_failure(assessment)
            .is_some_and(|standing| standing.failure.reason.blocks_only_drains());

        has_blocked_drain
            || self.node.spec().is_some_and(|spec| {
                spec.drain_blocker.is_some()
                    || spec
                        .disrupted
                        .waits()
                        .any(|wait| wait.is_overdue(self.rules.now))
            })
            || self
                .rules
                .recalls(self.node)
                .iter()
                .any(|recall| recall.urgency != Urgency::Never)
    }

    fn fix_report(&self) -> FixReport {
        let assessment = self.assess();
        let available = self.package_builds().into_iter().filter_map(|package| {
            let blocker = self
                .drain_blocker(&assessment)
                .filter(|blocker| blocker.lasting);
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
        let blocked = listing
            .iter()
            .flat_map(|listing| &listing.blocked)
            .filter_map(|blocked| {
                Some((MissingFix::of_blocked(blocked)?, self.block_status(blocked)))
            });

        FixReport {
            fixes: available.chain(blocked).collect(),
            status: assessment.packages,
            unchecked: assessment.unchecked,
            has_unclassified: assessment.has_unclassified,
            errors: listing
                .into_iter()
                .flat_map(UpdateListing::errors)
                .cloned()
                .collect(),
            checked_at: assessment.checked_at,
        }
    }

    fn listing(&self) -> Option<&UpdateListing<PackageId>> {
        self.node.status()?.packages.as_ref()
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

    fn package_builds(&self) -> Vec<PackageBuilds<'_>> {
        let Some(listing) = self.listing() else {
            return Vec::new();
        };
        let mut decisions =
            selection::decide(&listing.available, self.scope, self.rules).into_iter();

        let packages = listing.builds_by_package().map(|builds| {
            let mut any = None;
            let mut fix = None;
            for (build, decision) in builds.iter().zip(&mut decisions) {
                // The planner checks the delay first, but a ban outlasts the delay.
                let permission = match decision.permission {
                    Permission::TooNew(_) if self.rules.is_banned(&build.name) => {
                        Permission::Banned
                    }
                    permission => permission,
                };
                let best =
                    |before: Option<Permission>| before.into_iter().chain([permission]).min();
                any = best(any);
                if build.security.is_some() {
                    fix = best(fix);
                }
            }

            PackageBuilds { builds, any, fix }
        });
        packages.collect()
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
            None | Some(Permission::Banned) => PatchStatus::UpToDate,
            Some(permission) => self.permission_status(permission),
        }
    }

    fn due_status(&self) -> PatchStatus {
        self.work
            .clone()
            .unwrap_or_else(|| PatchStatus::of(Reason::Queued, None))
    }

    fn block_status(&self, blocked: &BlockedUpdate<PackageId>) -> PatchStatus {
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
        let (reason, until) = match permission {
            Permission::Yes => return self.due_status(),
            Permission::Suspect => return suspect_status(self.needs_person),
            Permission::NotApproved => (Reason::NotApproved, None),
            Permission::DrainPostponed(until) => (self.node.drain_hold_reason(), until),
            Permission::Soaking(_) | Permission::WaitingForUpstream
                if self.scope.group.is_upstream_unhealthy() =>
            {
                (Reason::ClusterUnhealthy, None)
            }
            Permission::Soaking(until) => (Reason::WaitingForCanary, Some(until)),
            Permission::WaitingForUpstream
            | Permission::CanaryMustReboot
            | Permission::CanaryIsDown => (Reason::WaitingForCanary, None),
            Permission::TooNew(until) => (Reason::WaitingForStageDelay, Some(until)),
            Permission::Banned => (Reason::Banned, None),
            Permission::AfterRequestedFix => (Reason::Queued, None),
            Permission::HostManaged => (Reason::HostManaged, None),
        };
        PatchStatus::of(reason, until)
    }
}

#[cfg(test)]
mod tests;
