//! Predicts when each missing security fix of a node is installed.

use std::cell::RefCell;
use std::collections::BTreeMap;

use jiff::Timestamp;
use updates_api::api::Reason;
use updates_api::{PatchStatus, WindowGate, window_gate};

use super::{Assessor, PackageBuilds};
use crate::due::permission::Permission;
use crate::node_status::{NodeAssessment, Outlook};
use crate::report::overdue::{LIVE_PATCH, is_required_by_fix};

/// The state of the maintenance windows, by group and time. Most nodes wait for the same times.
#[derive(Default)]
pub(super) struct Openings {
    gates: RefCell<BTreeMap<(usize, Timestamp), WindowGate>>,
    /// The windows that follow the update of a canary.
    awaited: RefCell<BTreeMap<(usize, Timestamp), Option<Timestamp>>>,
}

impl Assessor<'_> {
    /// Sets the fixes and the time of the next update in `assessment`.
    pub(super) fn add_outlook(
        &self,
        packages: &[PackageBuilds<'_>],
        assessment: &mut NodeAssessment,
    ) {
        let failure = self
            .standing_failure(assessment)
            .filter(|failure| failure.is_persistent);
        let is_blocked = self
            .drain_blocker(assessment)
            .is_some_and(|blocker| blocker.lasting);
        let is_stuck = |needs_drain: bool| {
            needs_drain && is_blocked
                || failure
                    .is_some_and(|stuck| needs_drain || !stuck.failure.reason.blocks_only_drains())
        };

        let mut fixes = BTreeMap::<&str, (Outlook, bool)>::new();
        let mut add = |source, outlook, is_due| {
            let entry = fixes.entry(source).or_insert((outlook, is_due));
            *entry = (outlook.max(entry.0), is_due || entry.1);
        };

        let listed = self.listing().map_or(&[][..], |listing| &listing.available);
        for package in packages {
            // A new package, such as a kernel, counts under the package that requires it.
            let build = package
                .builds
                .last()
                .filter(|b| b.installed.is_some() || !is_required_by_fix(b, listed));
            let (Some(permission), Some(build)) = (package.fix, build) else {
                continue;
            };

            let outlook = match permission {
                Permission::Banned => Outlook::Banned,
                Permission::HostManaged => Outlook::HostManaged,
                Permission::CanaryIsDown => Outlook::HeldUp,
                _ if is_stuck(self.scope.drains_for(build)) => Outlook::HeldUp,
                _ if build.name.is_kernel()
                    && self.needs_person
                    && self.scope.reboot_hold == Some(Permission::Suspect) =>
                {
                    Outlook::HeldUp
                }
                Permission::WaitingForUpstream => {
                    Outlook::Later.max(self.outlook(&self.permission_status(permission)))
                }
                Permission::Yes | Permission::TooNew(_) if !self.rules.is_proven(&build.name) => {
                    self.after_canary(self.outlook(&self.permission_status(permission)))
                }
                _ => self.outlook(&self.permission_status(permission)),
            };

            // The wait for earlier groups can outlast the delay.
            let outlook = match (permission, self.scope.group.package_hold(&build.name)) {
                (Permission::TooNew(_), Some(Permission::WaitingForUpstream)) => {
                    outlook.max(Outlook::Later)
                }
                (Permission::TooNew(_), Some(hold)) => {
                    outlook.max(self.outlook(&self.permission_status(hold)))
                }
                _ => outlook,
            };
            let is_due = !matches!(permission, Permission::TooNew(_) | Permission::HostManaged);
            add(build.fix_source(), outlook, is_due);
        }

        let blocked = self.listing().into_iter().flat_map(|l| &l.blocked);
        for blocked in blocked.filter(|blocked| blocked.update.security.is_some()) {
            let outlook = if is_stuck(true) && !self.rules.is_banned(&blocked.update.name) {
                Outlook::HeldUp
            } else {
                self.outlook(&self.block_status(blocked))
            };
            add(blocked.update.fix_source(), outlook, true);
        }

        if self
            .node
            .status()
            .and_then(|report| report.patches.as_ref())
            .is_some_and(|listing| listing.oldest_missing_fix().is_some())
        {
            let is_due = assessment.patches.reason() != Some(&Reason::WaitingForStageDelay);
            add(LIVE_PATCH, self.outlook(&assessment.patches), is_due);
        }

        let outlooks = [&assessment.packages, &assessment.patches]
            .into_iter()
            .filter(|status| **status != PatchStatus::UpToDate)
            .map(|status| self.outlook(status));
        if let Some(Outlook::At(at)) = outlooks.chain(fixes.values().map(|fix| fix.0)).min() {
            assessment.next_update = Some(at);
        }

        for (source, (outlook, is_due)) in fixes {
            assessment.fixes.insert(source.to_owned(), outlook);
            assessment
                .due_fixes
                .extend(is_due.then(|| source.to_owned()));
        }
    }

    /// Returns the outlook of an update with `status`, which also waits for the end of a suspension
    /// and for a maintenance window.
    fn outlook(&self, status: &PatchStatus) -> Outlook {
        let is_updating = self.node.transaction().is_some() && !self.node.is_broken();
        let is_able = is_updating || self.node.ready && self.has_recent_listing();
        let is_blocked = |status: &PatchStatus| !matches!(status, PatchStatus::Waiting { .. });

        match status.reason() {
            Some(Reason::Banned) => return Outlook::Banned,
            Some(Reason::HostManaged) => return Outlook::HostManaged,
            // The reboot of another server is part of every rollout.
            Some(Reason::ClusterUnhealthy) if self.is_rolling && is_able => {}
            // Only a trial in progress can release a suspect soon.
            Some(Reason::Suspect) if !self.is_rolling => return Outlook::HeldUp,
            _ if !is_able || self.node.is_broken() || is_blocked(status) => return Outlook::HeldUp,
            _ if self.plan.holds.contains_key(self.node.name()) => return Outlook::HeldUp,
            Some(Reason::Updating) => return Outlook::Now,
            _ if self.suspension.as_ref().is_some_and(is_blocked) => return Outlook::HeldUp,
            _ => {}
        }

        // The wait of a queued node ends with the timeout of its download at the latest.
        let wait_end = if status.reason() == Some(&Reason::Queued) {
            None
        } else {
            status.until()
        };
        let until = wait_end
            .max(self.suspension.as_ref().and_then(PatchStatus::until))
            .filter(|until| *until > self.rules.now);
        let is_requested = self.rules.is_requested(self.node);

        match (
            until.map_or(self.scope.group.gate, |at| self.gate_at(at)),
            until,
        ) {
            (_, None)
                if is_updating
                    || is_requested && status.reason() != Some(&Reason::WindowClosed) =>
            {
                Outlook::Now
            }
            (WindowGate::Closed(opens), _) => opens.map_or(Outlook::HeldUp, Outlook::At),
            (_, until) => until.map_or(Outlook::Now, Outlook::At),
        }
    }

    /// Returns the latest outlook of an untested fix. Any installation can turn out to need a reboot, and the
    /// other nodes then wait for the canary's watch.
    fn after_canary(&self, own: Outlook) -> Outlook {
        let (waits, now) = (&self.rules.canary_waits, self.rules.now);
        if waits.first.is_none_or(|first| first == self.node.name())
            || self.node.has_fresh_request(now)
            || self.scope.fix.is_released()
        {
            return own;
        }

        let start = match (own, self.scope.group.gate) {
            (_, WindowGate::Closed(Some(opens))) if waits.starts_early => opens,
            (Outlook::At(at), _) if !waits.starts_early => at,
            _ => now,
        };
        let group = self.rules.spec.groups.position_of(self.node.node.labels);
        let opens = *self
            .openings
            .awaited
            .borrow_mut()
            .entry((group, start))
            .or_insert_with(|| self.rules.awaited_window(self.scope.group, start));
        opens.map_or(own, |opens| own.max(Outlook::At(opens)))
    }

    fn gate_at(&self, at: Timestamp) -> WindowGate {
        let spec = self.rules.spec;
        let group = spec.groups.position_of(self.node.node.labels);
        let mut known = self.openings.gates.borrow_mut();
        *known
            .entry((group, at))
            .or_insert_with(|| window_gate(self.scope.group.windows, &spec.blackouts, at))
    }
}
