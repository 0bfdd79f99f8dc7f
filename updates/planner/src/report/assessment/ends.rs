//! Follows the waits of each missing fix to their ends.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::api::Reason;
use updates_api::{PatchStatus, WindowGate, window_gate};

use super::{Assessor, PackageBuilds};
use crate::due::permission::Permission;
use crate::node_status::{Cause, FixStatus, LastWait, NodeAssessment, Schedule, Start};
use crate::plan::NextStep;
use crate::report::overdue::{LIVE_PATCH, required_by_fixes};
use crate::start::gates::next_start;
use crate::start::gates::versions::wait_for;
use crate::wait::{End, Holds, OPERATION_GRACE_PERIOD, Wait};

/// What a node means for the nodes that wait for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Link {
    /// The node acts, or only waits for the clock.
    Advances,
    /// The node calls a person, now or later.
    Stuck,
    /// The node waits for the node with this name.
    After(String),
    /// The node has nothing to do.
    Idle,
}

pub(super) type Links<'a> = BTreeMap<&'a str, Link>;

/// Returns the last link of the chain that starts at `node`. A circle ends with `Idle`.
fn follow<'l>(mut node: &'l str, links: &'l Links<'_>) -> &'l Link {
    let mut visited = BTreeSet::new();
    while visited.insert(node) {
        match links.get(node) {
            Some(Link::After(next)) => node = next,
            Some(link) => return link,
            None => break,
        }
    }
    &Link::Idle
}

/// Returns the alarm for a wait whose chain is a circle, or ends at a node that has nothing to do.
pub(super) fn endless_wait(waits: &[Wait], links: &Links<'_>) -> Option<Cause> {
    waits.iter().find_map(|wait| match &wait.end {
        End::After(node) if *follow(node, links) == Link::Idle => {
            let message = format!("the update waits for {node}, which makes no progress");
            Wait::outside(wait.reason.clone(), &message, OPERATION_GRACE_PERIOD)
                .with_remedy("To see what each node waits for, run `smartup updates plan`.")
                .finding()
        }
        _ => None,
    })
}

impl Assessor<'_> {
    pub(super) fn link(&self, causes: &[Cause]) -> Link {
        let (node, now) = (self.node, self.rules.now);
        if node.transaction().is_some() && !node.is_broken() || node.other_tool(now).is_some() {
            return Link::Advances;
        }

        let mut ends = self.waits.iter().map(|wait| &wait.end);
        // A pause stops a node only if the node has a wait for it, and an outdated index stops nothing.
        let calls = |cause: &Cause| {
            cause.grace_period.is_some()
                && !matches!(
                    cause.reason,
                    Some(Reason::DrainsPaused | Reason::OutdatedIndex)
                )
        };
        if causes.iter().any(calls)
            || ends.clone().any(|end| matches!(end, End::Outside(_)))
            || self.goal.hold.is_some() && self.waits.is_empty()
        {
            return Link::Stuck;
        }

        // A trial can continue as a watch, on a node that lacks nothing.
        let experiments = &self.goal.ctx.diagnosis.experiments;
        let watches_trial = experiments
            .iter()
            .any(|e| e.node() == Some(node.name()) && e.watch.is_some());
        match (ends.find(|end| matches!(end, End::After(_))), self.next) {
            (Some(End::After(other)), _) => Link::After(other.clone()),
            (_, NextStep::UpToDate | NextStep::Banned) if !watches_trial => Link::Idle,
            _ => Link::Advances,
        }
    }

    /// Sets the fixes and the earliest starts in `assessment`.
    pub(super) fn add_fixes(
        &self,
        packages: &[PackageBuilds<'_>],
        links: &Links<'_>,
        assessment: &mut NodeAssessment,
    ) {
        let mut fixes = Vec::new();

        // Most packages share their refusals.
        let mut known = BTreeMap::new();
        let listed = self.listing().map_or(&[][..], |listing| &listing.available);
        let required = required_by_fixes(listed);
        for package in packages {
            // A new package, such as a kernel, counts under the package that requires it.
            let build = package
                .builds
                .last()
                .filter(|b| b.installed.is_some() || !required.contains(&b.name));
            let (Some(permission), Some(build)) = (package.fix, build) else {
                continue;
            };

            // The wait for a canary or for earlier groups can outlast the delay.
            let is_delayed = matches!(permission, Permission::TooNew(_));
            let next = match permission {
                Permission::TooNew(_) => Some(self.rules.dependency_permission(build, self.scope)),
                // An installed kernel is no fix until its boot.
                Permission::Yes if build.name.is_kernel() && self.needs_person => {
                    self.scope.reboot_hold
                }
                _ => None,
            };
            let key = (
                [permission, next.unwrap_or(Permission::Yes)],
                self.scope.drains_for(build),
            );
            let end = *known
                .entry(key)
                .or_insert_with(|| self.end_of(&key.0, key.1, links));
            fixes.push((
                build.fix_source(),
                end,
                !is_delayed && !permission.is_left_to_others(),
            ));
        }

        let blocked = self
            .listing()
            .into_iter()
            .flat_map(|listing| &listing.blocked);
        for blocked in blocked.filter(|blocked| blocked.update.security.is_some()) {
            if self.goal.is_left_to_cluster_tool(blocked) {
                fixes.push((
                    blocked.update.fix_source(),
                    (FixStatus::ClusterManaged, None),
                    false,
                ));
                continue;
            }
            let end = self.end_of_status(&self.block_status(blocked), links);
            fixes.push((blocked.update.fix_source(), end, true));
        }

        let patches = self
            .node
            .status()
            .and_then(|report| report.patches.as_ref());
        if let Some(listing) = patches.filter(|listing| listing.oldest_missing_fix().is_some()) {
            let permissions = listing
                .available
                .iter()
                .map(|p| self.rules.patch_permission(p, self.scope));
            let permission = permissions.min().unwrap_or(Permission::Yes);
            let end = self.end_of(&[permission], false, links);
            fixes.push((
                LIVE_PATCH,
                end,
                !matches!(permission, Permission::TooNew(_)),
            ));
        }

        for (source, (status, schedule), is_due) in fixes {
            let known = assessment.fixes.entry(source.to_owned()).or_insert(status);
            *known = status.max(*known);
            assessment
                .due_fixes
                .extend(is_due.then(|| source.to_owned()));
            if let Some(schedule) = schedule {
                let known = assessment
                    .schedules
                    .entry(source.to_owned())
                    .or_insert(schedule);
                *known = known.earlier(schedule);
            }
        }

        let own = self
            .goal
            .pending
            .and_then(|p| self.end_of(&[p.permission], p.is_reboot, links).1);
        let schedules = own.iter().chain(assessment.schedules.values());
        let first = schedules.filter_map(|schedule| schedule.start).min();
        if let Some(Start::At(at)) = first {
            assessment.next_update = Some(at);
        }
    }

    /// Returns the end of the waits of an installed fix with `status`, which only a reboot can activate.
    fn end_of_status(
        &self,
        status: &PatchStatus,
        links: &Links<'_>,
    ) -> (FixStatus, Option<Schedule>) {
        let permission = match status.reason() {
            Some(Reason::Banned) => Permission::Banned,
            Some(Reason::HostManaged) => Permission::HostManaged,
            Some(Reason::Suspect | Reason::BlockedOnHost) => return (FixStatus::HeldUp, None),
            _ => self
                .goal
                .pending
                .map_or(Permission::Yes, |pending| pending.permission),
        };
        self.end_of(&[permission], true, links)
    }

    /// Returns the status of a version with these refusals, and its schedule if it has one.
    fn end_of(
        &self,
        refusals: &[Permission],
        drains: bool,
        links: &Links<'_>,
    ) -> (FixStatus, Option<Schedule>) {
        let unscheduled = refusals.iter().find_map(|permission| match permission {
            Permission::Banned => Some(FixStatus::Banned),
            Permission::HostManaged => Some(FixStatus::HostManaged),
            Permission::ClusterManaged => Some(FixStatus::ClusterManaged),
            // No one knows whether a trial releases the version.
            Permission::Suspect => Some(FixStatus::HeldUp),
            _ => None,
        });
        if let Some(status) = unscheduled {
            return (status, None);
        }
        if self.node.is_broken() {
            return (FixStatus::HeldUp, None);
        }

        let own: Vec<_> = refusals
            .iter()
            .filter_map(|p| wait_for(*p, self.goal))
            .collect();
        let of_node = self
            .waits
            .iter()
            .filter(|wait| wait.holds != Holds::Versions && (drains || !wait.only_drains));

        let now = self.rules.now;
        let (mut latest, mut follows) = (now, false);
        // The last wait apart from the maintenance windows, which count from the end of that wait.
        let mut last = (now, LastWait::OtherNodes);
        for wait in own.iter().chain(of_node) {
            match &wait.end {
                // These times are timeouts of work that is in progress.
                End::At(_) if matches!(wait.reason, Reason::Queued | Reason::Updating) => {}
                End::At(at) => {
                    latest = latest.max(*at);
                    if wait.reason != Reason::WindowClosed {
                        last = last.max((*at, kind_of(&wait.reason)));
                    }
                }
                End::After(node) if *follow(node, links) == Link::Advances => follows = true,
                End::After(_) | End::Outside(_) => return (FixStatus::HeldUp, None),
            }
        }

        let start = if latest == now {
            Start::Now
        } else if let Some(at) = next_start(self.goal, latest) {
            Start::At(at)
        } else {
            return (FixStatus::HeldUp, None);
        };

        let is_updating = self.goal.survey.updating.is_some();
        let (start, last_wait) = match start {
            Start::Now if refusals.contains(&Permission::AfterRequestedFix) => {
                (None, LastWait::RequestedFix)
            }
            Start::Now if follows && !is_updating => (None, LastWait::OtherNodes),
            Start::Now => (Some(start), LastWait::OtherNodes),
            Start::At(at) => {
                let last_wait = if self.meets_blackout(last.0) {
                    LastWait::Blackout
                } else if follows {
                    LastWait::OtherNodes
                } else if at > last.0 {
                    LastWait::Window
                } else {
                    last.1
                };
                // A node that updates now can become a canary, for which this node would wait.
                let is_known = !(follows || at == latest && is_updating);
                (is_known.then_some(start), last_wait)
            }
        };
        (FixStatus::Scheduled, Some(Schedule { start, last_wait }))
    }

    /// Returns true if a blackout covers the first maintenance window of the node from `at` on.
    pub(super) fn meets_blackout(&self, at: Timestamp) -> bool {
        self.rules.spec.blackouts.iter().any(|blackout| {
            at < blackout.end
                && blackout.contains(match window_gate(self.scope.group.windows, &[], at) {
                    WindowGate::Closed(Some(opens)) => opens,
                    WindowGate::Closed(None) | WindowGate::Open(_) | WindowGate::Always => at,
                })
        })
    }
}

/// Classifies a wait that ends at a known time.
fn kind_of(reason: &Reason) -> LastWait {
    match reason {
        Reason::WaitingForStageDelay => LastWait::Delay,
        Reason::WaitingForCanary => LastWait::OtherNodes,
        Reason::ManuallySuspended => LastWait::Suspension,
        _ => LastWait::NextAttempt,
    }
}
