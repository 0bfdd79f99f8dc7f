//! The work that a node would start if no gate refused.

use jiff::Timestamp;
use updates_api::api::{
    AvailableUpdate, BlockCause, BlockedUpdate, Disruption, Drain, DrainBlocker, NodeUpdateStatus,
    UpdateListing, UpdateTransaction, Version,
};
use updates_api::upgrade_plan::DuePlan;
use updates_api::{NodeRequest, PackageId};

use super::survey::{DueWork, Survey};
use crate::context::PlanContext;
use crate::due::eligibility::{self, Pending};
use crate::due::filter::NodeScope;
use crate::due::permission::Permission;
use crate::due::recall::{self, Recall};
use crate::due::trial::DueTrial;
use crate::due::undo::Undo;
use crate::due::unprepared::rollback_optional;
use crate::input::{NodeInput, listed_updates};
use crate::node_status::{Hold, hold_end, hold_reasons};
use crate::plan::NextStep;
use crate::steps::TransactionBuilder;
use crate::wait::Wait;

/// Work that a node runs instead of its due updates.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NodeTask<'a> {
    /// An administrator's request, which has priority and ignores the maintenance windows.
    Request(&'a NodeRequest),
    /// An upgrade Plan, which runs if no update can start on the node.
    Plan(&'a DuePlan),
    /// A trial of suspect versions, which runs if no update can start on the node.
    Trial(&'a DueTrial),
    /// The rollback of a banned version whose symptom the node shows.
    Recall(&'a Recall<'a>),
    /// The response to a failure after an earlier update.
    Undo(&'a Undo),
    /// Probes that have not verified the earlier updates.
    Check,
}

impl NodeTask<'_> {
    /// Returns true if the task goes before the work of other nodes, and ignores the maintenance windows.
    pub(crate) fn is_urgent(self) -> bool {
        match self {
            Self::Request(_) | Self::Check | Self::Recall(_) => true,
            Self::Undo(undo) => undo.is_unfit,
            Self::Plan(_) | Self::Trial(_) => false,
        }
    }
}

pub(crate) struct Goal<'g> {
    pub(crate) node: &'g NodeInput<'g>,
    pub(crate) ctx: &'g PlanContext<'g, 'g>,
    pub(crate) survey: &'g Survey<'g>,
    pub(crate) scope: NodeScope<'g>,
    /// The first label or setting that suspends the node.
    pub(crate) hold: Option<Hold>,
    pub(crate) pending: Option<Pending>,
    /// The work that runs instead of the `pending` update.
    pub(crate) task: Option<NodeTask<'g>>,
    /// True if the work ignores the maintenance windows.
    pub(crate) is_requested: bool,
    /// The next step of a node that cannot start new work.
    pub(crate) step: Option<&'g NextStep>,
    /// The wait that the scheduler or the step has added. `None` until all nodes are scheduled.
    pub(crate) turn: Option<Wait>,
}

impl<'g> Goal<'g> {
    /// `holds_only_updates` returns true if the updates cannot start for a reason that spares trials and Plans.
    pub(crate) fn new(
        node: &'g NodeInput<'g>,
        work: &'g DueWork,
        step: Option<&'g NextStep>,
        survey: &'g Survey<'g>,
        ctx: &'g PlanContext<'g, 'g>,
        holds_only_updates: fn(&Self) -> bool,
    ) -> Self {
        let scope = ctx.rules.node_scope(node);
        let has_request = has_run_request(node, ctx.now);
        let mut goal = Self {
            node,
            ctx,
            survey,
            scope,
            hold: hold_reasons(ctx.input.spec, &node.node, ctx.now)
                .into_iter()
                .next(),
            pending: work.pending,
            task: None,
            is_requested: has_request || scope.fix.is_released(),
            step,
            turn: None,
        };

        if scope.is_managed && step.is_none() {
            goal.task = goal
                .first_task(work)
                .or_else(|| goal.fallback_task(work, holds_only_updates))
                .or_else(|| goal.paused_request());
        }
        if let Some(task) = goal.task {
            goal.is_requested = has_request || task.is_urgent();
        }
        goal
    }

    /// Returns the work that precedes the updates.
    fn first_task(&self, work: &'g DueWork) -> Option<NodeTask<'g>> {
        let (node, ctx) = (self.node, self.ctx);
        let status = node.status()?;

        if let Some(request) = node.request
            && is_open(request, status, ctx)
            && !self.is_paused(request)
        {
            return Some(NodeTask::Request(request));
        }
        if let Some(undo) = &work.undo {
            return Some(NodeTask::Undo(undo));
        }

        let recalls = ctx.rules.recalls(node);
        if recall::is_check_due(node, recalls, ctx.input, ctx.now) {
            return Some(NodeTask::Check);
        }
        recalls
            .iter()
            .find(|recall| {
                recall.has_symptom
                    && recall.obstacle(node, ctx.input).is_none()
                    && !eligibility::delays_trial(node, ctx.now)
            })
            .map(NodeTask::Recall)
    }

    /// Returns the trial or the Plan, unless an update can start. Neither waits for the retry of a failed
    /// update, or for packages that the host may skip forever.
    fn fallback_task(
        &self,
        work: &'g DueWork,
        holds_only_updates: fn(&Self) -> bool,
    ) -> Option<NodeTask<'g>> {
        let is_suspect = |plan: &DuePlan| self.ctx.rules.is_suspect(&Version::of_plan(&plan.run));
        let plan = self.node.plan.filter(|plan| !is_suspect(plan));
        let task = work
            .trial
            .as_ref()
            .map(NodeTask::Trial)
            .or(plan.map(NodeTask::Plan))?;

        let installs = self.pending.is_some_and(|pending| !pending.is_reboot);
        let was_skipped = installs && eligibility::were_updates_skipped(self.node);
        (!self.is_update_due() || was_skipped || holds_only_updates(self)).then_some(task)
    }

    /// Returns a request that waits for the end of a pause, unless an update is due. Such a request must not
    /// keep the node from a rollback, or from the updates that need no drain.
    fn paused_request(&self) -> Option<NodeTask<'g>> {
        let request = self.node.request?;
        let waits = self.is_paused(request) && is_open(request, self.node.status()?, self.ctx);
        (waits && !self.is_update_due()).then_some(NodeTask::Request(request))
    }

    fn is_paused(&self, request: &NodeRequest) -> bool {
        request.drains() && request.rollback.is_none() && self.ctx.rules.drains.is_paused(self.node)
    }

    /// Returns true if the node has a task, or lacks an update that is not banned.
    pub(crate) fn has_work(&self) -> bool {
        self.task.is_some()
            || self
                .pending
                .is_some_and(|p| p.permission != Permission::Banned)
    }

    /// Returns true if the node has a task, or an update whose versions are permitted.
    pub(crate) fn is_due(&self) -> bool {
        self.task.is_some() || self.is_update_due()
    }

    pub(crate) fn is_update_due(&self) -> bool {
        self.task.is_none()
            && self
                .pending
                .is_some_and(|p| p.permission == Permission::Yes)
    }

    pub(crate) fn is_unfit(&self) -> bool {
        matches!(self.task, Some(NodeTask::Undo(undo)) if undo.is_unfit)
    }

    pub(crate) fn is_requested_rollback(&self) -> bool {
        matches!(self.task, Some(NodeTask::Request(request)) if request.rollback.is_some())
    }

    pub(crate) fn is_rollback(&self) -> bool {
        self.is_requested_rollback()
            || matches!(self.task, Some(NodeTask::Recall(_) | NodeTask::Undo(_)))
    }

    pub(crate) fn is_wave_held(&self) -> bool {
        self.task.is_none()
            && self
                .survey
                .held_wave
                .is_some_and(|held| self.scope.group.wave >= held)
    }

    /// Returns the transaction that the node would start.
    pub(crate) fn transaction(&self) -> UpdateTransaction {
        let builder = TransactionBuilder {
            node: self.node,
            reboot: self.scope.group.reboot,
            now: self.ctx.now,
        };
        match self.task {
            Some(NodeTask::Request(request)) => builder.request(request),
            Some(NodeTask::Recall(recall)) => builder.rollback(recall.update, recall.drains),
            Some(NodeTask::Undo(undo)) => builder.undo(undo),
            Some(NodeTask::Check) => builder.check(),
            Some(NodeTask::Plan(plan)) => builder.plan(&plan.run),
            Some(NodeTask::Trial(trial)) => builder.trial(trial.clone()),
            None => {
                let next = |status| eligibility::next_versions(self.node, status, self.ctx.rules);
                let (packages, patches) = self.node.status().map_or_default(next);
                UpdateTransaction {
                    rollback_optional: rollback_optional(self.node, &packages, self.ctx.rules),
                    ..builder.update(packages, patches)
                }
            }
        }
    }

    /// Returns true if the task, or else the due update, requires a drain.
    pub(crate) fn will_drain(&self) -> bool {
        let drains = |status| eligibility::will_drain(status, self.scope, self.ctx.rules);
        match self.task {
            Some(_) => self.transaction().will_drain(),
            None => self.node.status().is_some_and(drains),
        }
    }

    pub(crate) fn listing(&self) -> Option<&'g UpdateListing<PackageId>> {
        self.node.status()?.packages.as_ref()
    }

    /// Returns each build that the node has last listed, with its permission. A ban outlasts a delay.
    pub(crate) fn builds(
        &self,
    ) -> impl Iterator<Item = (&'g AvailableUpdate<PackageId>, Permission)> {
        let (scope, rules) = (self.scope, self.ctx.rules);
        let statuses = self.node.status().into_iter();
        let builds = statuses.flat_map(move |s| eligibility::known_builds(s, scope, rules));
        builds.map(move |(build, decision)| match decision.permission {
            Permission::TooNew(_) if rules.is_banned(&build.name) => (build, Permission::Banned),
            permission => (build, permission),
        })
    }

    /// Returns the time since which the node has lacked its oldest update that is not banned.
    pub(crate) fn pending_since(&self) -> Option<Timestamp> {
        let wanted = self
            .builds()
            .filter(|(_, permission)| permission.is_wanted());
        wanted
            .map(|(build, _)| build.behind_since.as_ref().unwrap_or(&build.since).0)
            .min()
    }

    /// Returns true for a package of Kubernetes that is held, or that is too new for the cluster.
    pub(crate) fn is_left_to_cluster_tool(&self, blocked: &BlockedUpdate<PackageId>) -> bool {
        blocked.cause != BlockCause::NotRunning && self.scope.is_of_kubernetes(&blocked.update.name)
    }

    /// Returns true if the node lacks a security fix that is past its delay, or an update that can be one.
    pub(crate) fn has_due_fix(&self) -> bool {
        let rules = self.ctx.rules;
        let is_due = |permission: Permission| {
            permission.is_wanted() && !matches!(permission, Permission::TooNew(_))
        };
        let mut blocked = self
            .listing()
            .into_iter()
            .flat_map(|listing| &listing.blocked)
            .filter(|blocked| !self.is_left_to_cluster_tool(blocked));
        let patches = listed_updates(
            self.node
                .status()
                .and_then(|status| status.patches.as_ref()),
        );

        self.builds()
            .any(|(build, permission)| build.security.is_some() && is_due(permission))
            || blocked.any(|b| b.update.security.is_some() && !rules.is_banned(&b.update.name))
            || patches
                .iter()
                .any(|p| p.security.is_some() && is_due(rules.patch_permission(p, self.scope)))
            || self.listing().is_some_and(UpdateListing::has_unclassified)
    }

    /// Returns whether the updates that the node lacks will drain it, even if they are not due yet. Only a
    /// security fix is worth a look for the obstacles to a drain that may not happen.
    pub(crate) fn pending_drain(&self) -> Drain {
        let is_suspended = self.hold.is_some()
            && hold_end(self.ctx.input.spec, &self.node.node, self.ctx.now).is_none();
        if !self.scope.is_managed || is_suspended {
            return Drain::No;
        }

        let wanted = || {
            self.builds()
                .filter(|(_, p)| p.is_wanted())
                .map(|(build, _)| build)
        };
        let reboots = self.scope.reboot_hold != Some(Permission::Banned)
            && self
                .node
                .status()
                .is_some_and(|status| eligibility::wants_reboot(status, self.scope));
        match Disruption::of(wanted(), self.scope.group.reboot, reboots).drain() {
            Drain::IfNeeded if wanted().all(|build| build.security.is_none()) => Drain::No,
            drain => drain,
        }
    }

    pub(crate) fn drain_blocker(&self) -> Option<&'g DrainBlocker> {
        let blocker = self.node.spec()?.drain_blocker.as_ref()?;
        (self.pending_drain() != Drain::No).then_some(blocker)
    }
}

/// Returns true if a user requested the update of a node, and the request has neither expired nor
/// been attempted.
fn has_run_request(node: &NodeInput<'_>, now: Timestamp) -> bool {
    node.run_requested.is_some_and(|at| {
        let last_run = node.status().and_then(|status| status.history.first());
        let retry = node.spec().and_then(|spec| spec.retry.as_ref());
        node.has_fresh_request(now)
            && last_run.is_none_or(|run| run.started_at.0 < at)
            && retry.is_none_or(|retry| retry.failure.at.0 < at)
    })
}

/// Returns true if a request is currently valid, has not been attempted on this node, and has not
/// failed on any node.
fn is_open(request: &NodeRequest, status: &NodeUpdateStatus, ctx: &PlanContext<'_, '_>) -> bool {
    let tried = status.history.iter().any(|run| run.is_result_of(request));
    request.is_valid_at(ctx.now) && !tried && !ctx.rules.is_suspect(&Version::of_request(request))
}
