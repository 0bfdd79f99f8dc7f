//! A node with due work.

use std::cmp::Reverse;
use std::ops::Deref;

use jiff::Timestamp;
use updates_api::api::{NodeUpdateStatus, Reason, Version};
use updates_api::upgrade_plan::DuePlan;

use crate::due::eligibility;
use crate::input::versions;
use crate::plan::NextStep;
use crate::start::goal::{Goal, NodeTask};
use crate::wait::Wait;

/// A node on which an update, a Plan or a request is due.
pub(super) struct UpdateCandidate<'c> {
    /// The position of the node in the input.
    pub(super) at: usize,
    pub(super) goal: &'c Goal<'c>,
    pub(super) status: &'c NodeUpdateStatus,
    /// The first gate that keeps the node from starting now.
    pub(super) refusal: Option<Wait>,
    /// The wait for another node that must install the same versions first.
    pub(super) order_hold: Option<Wait>,
    pub(super) may_download: bool,
    /// Step that the node's package download requires, or `None` if the download requires no step.
    /// If `may_download` is false, the step only withdraws an obsolete download request, which the
    /// start of an update also does.
    pub(super) download_step: Option<NextStep>,
}

impl<'c> Deref for UpdateCandidate<'c> {
    type Target = Goal<'c>;

    fn deref(&self) -> &Goal<'c> {
        self.goal
    }
}

impl<'c> UpdateCandidate<'c> {
    /// Returns true if the node cannot start its update until its package download has succeeded.
    pub(super) fn awaits_download(&self) -> bool {
        self.may_download && self.download_step.is_some()
    }

    pub(super) fn awaits_window(&self) -> bool {
        self.refusal
            .as_ref()
            .is_some_and(|wait| wait.reason == Reason::WindowClosed)
    }

    /// Returns true if the node installs only a requested fix.
    pub(super) fn is_fix(&self) -> bool {
        self.task.is_none() && self.scope.fix.is_released()
    }

    pub(super) fn plan(&self) -> Option<&'c DuePlan> {
        match self.goal.task {
            Some(NodeTask::Plan(plan)) => Some(plan),
            _ => None,
        }
    }

    pub(super) fn versions(&self) -> impl Iterator<Item = Version> {
        let (status, scope, rules) = (self.status, self.scope, self.ctx.rules);
        let installs =
            self.task.is_none() && !eligibility::reboots_first(self.node, status, scope, rules);
        let updates = installs.then(|| {
            eligibility::due_packages(status, scope, rules)
                .filter_map(versions::of_package)
                .chain(eligibility::due_patch(status, scope, rules).map(Version::Patch))
        });

        // Only one node may install a suspect version, so a trial needs no canary.
        let task = self.task.and_then(|task| match task {
            NodeTask::Request(request) => Some(Version::of_request(request)),
            NodeTask::Plan(plan) => Some(Version::of_plan(&plan.run)),
            NodeTask::Trial(_) | NodeTask::Recall(_) | NodeTask::Undo(_) | NodeTask::Check => None,
        });
        updates.into_iter().flatten().chain(task)
    }

    /// Returns true if the other nodes go first. A drain that is blocked again can use up the window, and a node
    /// that fails by itself is no canary.
    pub(super) fn comes_last(&self) -> bool {
        let is_sick = self.node.software().fails_without_update();
        self.retries_drain() || is_sick && self.task.is_none() && !self.is_requested
    }

    /// Returns true if the node would repeat a blocked drain without a request.
    fn retries_drain(&self) -> bool {
        // Every installation is followed by a pending reboot, even during the backoff.
        let reboots = || self.task.is_none() && eligibility::needs_reboot(self.status, self.scope);
        self.node.blocked_drain().is_some()
            && !self.is_requested
            && (reboots() || self.will_drain())
    }

    pub(super) fn has_vip(&self) -> bool {
        self.node.server && self.status.has_vip
    }

    /// If the server that holds the VIP is next in the queue, another server starts instead, so that the VIP
    /// moves only once.
    pub(super) fn may_replace_vip_holder(&self) -> bool {
        self.node.server && !self.has_vip() && self.order_hold.is_none()
    }

    /// Returns the sort key: requested updates first, then the nodes with the oldest last attempt,
    /// then by name. Sorting by the last attempt prevents a node that never installs anything from
    /// starving the nodes behind it.
    pub(super) fn priority_key(&self) -> (Reverse<bool>, Option<Timestamp>, &'c str) {
        (
            Reverse(self.is_requested),
            self.status.last_attempt_at(),
            self.goal.node.name(),
        )
    }
}
