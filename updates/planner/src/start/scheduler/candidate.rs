//! A node with due work, and the transaction that the node would start.

use std::cmp::Reverse;

use jiff::Timestamp;
use updates_api::api::{NodeUpdateStatus, Reason, UpdateTransaction, Version};
use updates_api::upgrade_plan::DuePlan;
use updates_api::{NodeRequest, WaitReason};

use crate::context::PlanContext;
use crate::due::eligibility;
use crate::due::recall::{Recall, Urgency};
use crate::due::trial::DueTrial;
use crate::due::undo::Undo;
use crate::input::{NodeInput, versions};
use crate::plan::NextStep;
use crate::steps::{TransactionBuilder, start_clock};

/// Work that a node runs instead of its due updates.
#[derive(Debug, Clone, Copy)]
pub(super) enum NodeTask<'a> {
    /// An administrator's request, which has priority and ignores the maintenance windows.
    Request(&'a NodeRequest),
    /// An upgrade Plan, which runs if no update can start on the node.
    Plan(&'a DuePlan),
    /// A trial of suspect versions, which runs if no update can start on the node.
    Trial(&'a DueTrial),
    /// The rollback of a banned version, which precedes the updates.
    Recall(&'a Recall<'a>),
    /// The response to a failure after an earlier update.
    Undo(&'a Undo),
    /// Probes that have not verified the earlier updates.
    Check,
}

impl NodeTask<'_> {
    /// Returns true if the task goes before the work of other nodes, and ignores the maintenance windows.
    pub(super) fn is_urgent(self) -> bool {
        match self {
            Self::Request(_) | Self::Check => true,
            Self::Recall(recall) => recall.urgency == Urgency::Now,
            Self::Undo(undo) => undo.is_unfit,
            Self::Plan(_) | Self::Trial(_) => false,
        }
    }
}

/// A node on which an update, a Plan or a request is due.
pub(super) struct UpdateCandidate<'a, 'i> {
    pub(super) at: usize,
    pub(super) node: &'i NodeInput<'a>,
    pub(super) status: &'a NodeUpdateStatus,
    /// Request or upgrade Plan that runs instead of package updates.
    pub(super) task: Option<NodeTask<'i>>,
    pub(super) requested: bool,
    /// True if the node installs only a requested fix.
    pub(super) is_fix: bool,
    /// Reason why the node cannot start its update now, apart from its download and its position in
    /// the queue. `None` if there is no such reason.
    pub(super) hold: Option<WaitReason>,
    /// Reason why another node must install the same versions first.
    pub(super) order_hold: Option<Reason>,
    pub(super) may_download: bool,
    /// Step that the node's package download requires, or `None` if the download requires no step.
    /// If `may_download` is false, the step only withdraws an obsolete download request, which the
    /// start of an update also does.
    pub(super) download_step: Option<NextStep>,
}

impl<'a, 'i> UpdateCandidate<'a, 'i> {
    /// Returns true if the node cannot start its update until its package download has succeeded.
    pub(super) fn awaits_download(&self) -> bool {
        self.may_download && self.download_step.is_some()
    }

    pub(super) fn plan(&self) -> Option<&'i DuePlan> {
        match self.task {
            Some(NodeTask::Plan(plan)) => Some(plan),
            _ => None,
        }
    }

    pub(super) fn transaction(&self, ctx: &PlanContext<'_, '_>) -> UpdateTransaction {
        let transaction = if let Some(task) = self.task {
            task_transaction(self.node, task, ctx)
        } else {
            let (packages, patches) = eligibility::next_versions(self.node, self.status, ctx.rules);
            builder(self.node, ctx).update(packages, patches)
        };
        start_clock(self.node, transaction, ctx)
    }

    pub(super) fn versions<'s>(
        &'s self,
        ctx: &'s PlanContext<'_, '_>,
    ) -> impl Iterator<Item = Version> + 's {
        let status = self.status;
        let rules = ctx.rules;
        let scope = rules.node_scope(self.node);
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

    /// Returns true if the node would repeat a blocked drain without a request.
    pub(super) fn retries_drain(&self, ctx: &PlanContext<'_, '_>) -> bool {
        // Every installation is followed by a pending reboot, even during the backoff.
        let reboots = || {
            self.task.is_none()
                && eligibility::needs_reboot(self.status, ctx.rules.node_scope(self.node))
        };
        self.node.blocked_drain().is_some()
            && !self.requested
            && (reboots() || will_drain(self.node, self.task, ctx))
    }

    pub(super) fn has_vip(&self) -> bool {
        self.node.server && self.status.has_vip
    }

    /// Returns the sort key: requested updates first, then the nodes with the oldest last attempt,
    /// then by name. Sorting by the last attempt prevents a node that never installs anything from
    /// starving the nodes behind it.
    pub(super) fn priority_key(&self) -> (Reverse<bool>, Option<Timestamp>, &'a str) {
        (
            Reverse(self.requested),
            self.status.last_attempt_at(),
            self.node.name(),
        )
    }
}

/// Returns true if `task`, or else the due update of a node, requires a drain.
pub(super) fn will_drain(
    node: &NodeInput<'_>,
    task: Option<NodeTask<'_>>,
    ctx: &PlanContext<'_, '_>,
) -> bool {
    match task {
        Some(task) => task_transaction(node, task, ctx).will_drain(),
        None => node.status().is_some_and(|status| {
            eligibility::will_drain(status, ctx.rules.node_scope(node), ctx.rules)
        }),
    }
}

fn builder<'a>(node: &'a NodeInput<'a>, ctx: &PlanContext<'_, '_>) -> TransactionBuilder<'a> {
    TransactionBuilder {
        node,
        reboot: ctx.rules.node_scope(node).group.reboot,
        now: ctx.now,
    }
}

fn task_transaction(
    node: &NodeInput<'_>,
    task: NodeTask<'_>,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    match task {
        NodeTask::Request(request) => builder(node, ctx).request(request),
        NodeTask::Recall(recall) => builder(node, ctx).rollback(recall.update, recall.drains),
        NodeTask::Undo(undo) => builder(node, ctx).undo(undo),
        NodeTask::Check => builder(node, ctx).check(),
        NodeTask::Plan(plan) => builder(node, ctx).plan(&plan.run),
        NodeTask::Trial(trial) => builder(node, ctx).trial(trial.clone()),
    }
}
