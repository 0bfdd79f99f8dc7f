//! What the gates must know about all nodes. One pass of the planner collects that once.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{NodeUpdateSpec, RolloutStatuses, UpdateFailure};

use super::{estimate, group_observation};
use crate::context::PlanContext;
use crate::due::eligibility::{self, Pending};
use crate::due::permission::Permission;
use crate::due::trial::{self, DueTrial};
use crate::due::undo::{self, Undo};
use crate::input::{NodeInput, etcd_reports};
use crate::node_status::{hold_end, takes_updates};
use crate::plan::NextStep;

/// The work that one node could do.
pub(crate) struct DueWork {
    pub(crate) pending: Option<Pending>,
    pub(crate) trial: Option<DueTrial>,
    pub(crate) undo: Option<Undo>,
}

/// Each name is that of the first node in the input that meets the condition.
pub(crate) struct Survey<'a> {
    /// The work of each node, in the order of the input.
    pub(crate) work: Vec<DueWork>,
    pub(crate) rollout_statuses: RolloutStatuses,
    /// The first wave that an unhealthy group or cluster holds up.
    pub(crate) held_wave: Option<usize>,
    /// A node that runs an update, and is not `Broken`.
    pub(crate) updating: Option<&'a str>,
    /// All nodes on which a probe of the watch fails.
    pub(crate) failing: Vec<&'a str>,
    /// A node whose reboot must prove a version.
    pub(crate) rebooting_canary: Option<&'a str>,
    /// A node from whose drain a workload or a volume has not recovered in time.
    pub(crate) unrecovered: Option<&'a str>,
    /// The earliest wave that still lacks an update, with one of its nodes.
    pub(crate) first_lacking: Option<(usize, &'a str)>,
    /// The names of the members of etcd that are no Nodes.
    pub(crate) members_outside: Vec<&'a str>,
    /// The usual duration of an update. `None` without `rollout.fitWindow`.
    pub(crate) usual_duration: Option<SignedDuration>,
    /// The end of `healthChecks.settleTime` after the last update of any node.
    pub(crate) settled_at: Option<Timestamp>,
}

impl<'a> Survey<'a> {
    /// `in_progress` has the next step of each node that cannot start new work.
    pub(crate) fn new(
        ctx: &PlanContext<'a, '_>,
        in_progress: &BTreeMap<&'a str, NextStep>,
    ) -> Self {
        let nodes = ctx.input.nodes;
        let work: Vec<_> = nodes.iter().map(|node| DueWork::of(node, ctx)).collect();

        let harmed: Vec<_> = (nodes.iter().zip(&work))
            .map(|(node, work)| {
                let is_unknown = in_progress.contains_key(node.name()) || node.status().is_none();
                node.spec()
                    .is_some_and(|spec| is_harmed(spec, is_unknown || work.may_be_retried()))
            })
            .collect();
        let rollout_statuses = group_observation::observe_groups(ctx, &harmed);

        let find = |is_wanted: &dyn Fn(&NodeInput<'_>) -> bool| {
            nodes
                .iter()
                .find(|node| is_wanted(node))
                .map(NodeInput::name)
        };
        let is_overdue =
            |spec: &NodeUpdateSpec| spec.disrupted.waits().any(|wait| wait.is_overdue(ctx.now));
        Self {
            held_wave: group_observation::first_held_wave(ctx, &rollout_statuses),
            updating: find(&|node| node.transaction().is_some() && !node.is_broken()),
            failing: nodes
                .iter()
                .filter(|node| node.ready && crate::watch::failing_since(node).is_some())
                .map(NodeInput::name)
                .collect(),
            rebooting_canary: find(&|node| ctx.rules.must_prove_by_reboot(node)),
            unrecovered: find(&|node| node.spec().is_some_and(is_overdue)),
            first_lacking: first_lacking(ctx, &work),
            members_outside: etcd_reports::members_outside(nodes).into_iter().collect(),
            usual_duration: ctx
                .spec
                .rollout
                .fit_window
                .then(|| estimate::of_fleet(nodes)),
            settled_at: settled_at(ctx),
            work,
            rollout_statuses,
        }
    }
}

impl DueWork {
    fn of(node: &NodeInput<'_>, ctx: &PlanContext<'_, '_>) -> Self {
        let (diagnosis, input, rules) = (ctx.diagnosis, ctx.input, ctx.rules);
        let may_try = node.transaction().is_none() && !eligibility::delays_trial(node, ctx.now);

        Self {
            pending: node
                .status()
                .and_then(|status| eligibility::pending(status, rules.node_scope(node), rules)),
            trial: may_try
                .then(|| trial::due_trial(node, diagnosis, input, rules))
                .flatten(),
            undo: undo::due(node, diagnosis, input, rules),
        }
    }

    /// Returns false if a failed update no longer matters, for example because its packages are banned.
    /// A node that cannot reboot or retry has not recovered from its update.
    fn may_be_retried(&self) -> bool {
        self.pending.is_some_and(|pending| {
            matches!(
                pending.permission,
                Permission::Yes | Permission::RebootBlocked | Permission::Suspect
            )
        })
    }
}

/// Returns true if the last update harmed a node that has not recovered.
fn is_harmed(spec: &NodeUpdateSpec, may_be_retried: bool) -> bool {
    let is_harmful = |failure: &UpdateFailure| failure.reason.is_harmful();
    spec.transaction
        .as_ref()
        .is_some_and(|t| t.is_broken() || t.failure.as_ref().is_some_and(is_harmful))
        || may_be_retried && spec.retry.as_ref().is_some_and(|r| is_harmful(&r.failure))
}

fn first_lacking<'a>(ctx: &PlanContext<'a, '_>, work: &[DueWork]) -> Option<(usize, &'a str)> {
    if ctx.spec.groups.is_empty() {
        return None;
    }

    (ctx.input.nodes.iter().zip(work))
        .filter(|(node, work)| {
            let is_wanted = work
                .pending
                .is_some_and(|p| p.permission != Permission::Banned);
            let keeps_its_turn = ctx.spec.suspend
                || takes_updates(ctx.input.spec, &node.node, ctx.now)
                || hold_end(ctx.input.spec, &node.node, ctx.now).is_some();
            (is_wanted || node.transaction().is_some()) && keeps_its_turn
        })
        .map(|(node, _)| (ctx.rules.node_scope(node).group.wave, node.name()))
        .min_by_key(|(wave, _)| *wave)
}

fn settled_at(ctx: &PlanContext<'_, '_>) -> Option<Timestamp> {
    let pause = ctx.spec.health_checks.settle_time?.get();
    let ends = ctx
        .input
        .nodes
        .iter()
        .filter_map(|node| node.spec()?.finished_at.as_ref());
    ends.max()?.0.checked_add(pause).ok()
}
