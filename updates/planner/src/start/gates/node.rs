//! The gates for the state of the node itself.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Change, PeriodResult, Reason, Rollbacks, UpdateListing, UpdateTransaction};
use updates_api::names::POLICY_LABEL;
use updates_api::time_format::TIME_FORMAT;

use super::versions::UPDATE_GRACE_PERIOD;
use crate::node_status::{Cause, Hold, hold_end, is_agent_silent};
use crate::plan::{NextStep, PlanAction};
use crate::start::goal::Goal;
use crate::wait::{GRACE_PERIOD, OPERATION_GRACE_PERIOD, Wait};

/// The time after which a node that is not ready needs an administrator. A manual reboot takes less.
const UNREADY_GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(10);
/// The time for which the checks for updates may fail. The update agent repeats them, and most faults of a mirror
/// or of the uplink end by themselves.
const CHECK_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(6);
/// The maximum number of errors in one message.
const MAX_LISTED: usize = 3;

pub(super) fn suspension(goal: &Goal<'_>) -> Option<Wait> {
    let (hold, ctx) = (goal.hold?, goal.ctx);
    // An administrator typically suspends updates first, and then rolls back.
    if ctx.input.spec.is_some() && goal.is_requested_rollback() {
        return None;
    }
    let Some(cause) = describe_suspension(goal) else {
        return Some(Wait::for_decision(Reason::InvalidSpec));
    };

    let outside = |grace_period| Wait::outside(hold.reason(), &cause.message, grace_period);
    let wait = match hold_end(ctx.input.spec, &goal.node.node, ctx.now) {
        Some(end) => Wait::until(hold.reason(), end).explained(&cause.message),
        None if hold == Hold::InvalidStage || goal.has_due_fix() => outside(SignedDuration::ZERO),
        None if goal.has_work() => outside(UPDATE_GRACE_PERIOD).since(goal.pending_since()),
        None => return None,
    };
    Some(wait.with_finding(|finding| {
        finding.remedy = cause.remedy;
        finding.is_of_cluster = cause.is_of_cluster;
    }))
}

/// Describes the suspension of a node. An invalid spec is a cause of the whole cluster.
pub(crate) fn describe_suspension(goal: &Goal<'_>) -> Option<Cause> {
    let (hold, ctx) = (goal.hold?, goal.ctx);
    let end = hold_end(ctx.input.spec, &goal.node.node, ctx.now);

    let (message, remedy) = match hold {
        Hold::InvalidSpec => return None,
        Hold::InvalidStage => (
            format!("the label {POLICY_LABEL} is not fast, slow, stable or auto"),
            Some(format!(
                "Run `kubectl label node {} {POLICY_LABEL}=auto --overwrite`.",
                goal.node.name()
            )),
        ),
        Hold::NodeSuspended => ("updates are suspended on the node".to_owned(), None),
        Hold::ClusterSuspended => (
            "updates are suspended for the cluster".to_owned(),
            Some(match end {
                Some(_) => {
                    "To end the suspension earlier, run `smartup updates resume`.".to_owned()
                }
                None => "Run `smartup updates resume`.".to_owned(),
            }),
        ),
        Hold::StorageNode => (
            "updates are suspended on storage nodes".to_owned(),
            Some("Update the host by hand, or set `suspension.storageNodes` to false.".to_owned()),
        ),
    };

    let until = end.map(|at| format!(" until {}", ctx.spec.format_time(at, TIME_FORMAT)));
    Some(Cause {
        remedy,
        is_of_cluster: hold == Hold::ClusterSuspended,
        ..Cause::new(hold.reason(), &(message + &until.unwrap_or_default()))
    })
}

pub(super) fn repair(goal: &Goal<'_>) -> Option<Wait> {
    let t = goal.node.transaction().filter(|t| t.is_broken())?;
    let (name, message) = (goal.node.name(), describe_breakdown(goal, t));

    // Such a server needs no repair, and the unavailable servers have their own waits.
    if let Some(reboot) = t.postponed_reboot()
        && goal.node.server
    {
        let message = format!("{}; the update failed with: {message}", reboot.message);
        let wait = Wait::outside(reboot.reason.clone(), &message, GRACE_PERIOD);
        return Some(wait.with_remedy(format!(
            "Make the other servers available, and {name} reboots by itself. If a server is gone \
             for good, reboot {name} by hand, which can stop the API until {name} returns."
        )));
    }

    let blocked = t.last_rollback().filter(|period| period.lacks_reboot());
    if let Some(reboot) = blocked.and_then(|period| period.failure.as_ref()) {
        let message = format!("{}; the update failed with: {message}", reboot.message);
        let wait = Wait::outside(Reason::Broken, &message, SignedDuration::ZERO);
        return Some(wait.with_remedy(format!(
            "Remove the cause, then reboot with `smartup updates run {name}`."
        )));
    }

    let Some(end) = recovery_time(goal) else {
        return Some(Wait::outside(
            Reason::Broken,
            &message,
            SignedDuration::ZERO,
        ));
    };
    let time = goal.ctx.spec.format_time(end, TIME_FORMAT);
    let remedy = format!("The host should undo the update by itself, and return by {time}.");
    Some(
        Wait::until(Reason::Broken, end)
            .explained(&message)
            .with_remedy(remedy),
    )
}

fn describe_breakdown(goal: &Goal<'_>, t: &UpdateTransaction) -> String {
    // A node that has broken again can be waiting for something other than its first failure.
    let failure = t.failure.as_ref().map(|failure| &failure.message);
    let repairs = t
        .periods
        .iter()
        .filter(|period| period.change == Change::Repair);
    let message = if repairs.count() > 1 {
        t.waiting_for.as_ref().or(failure)
    } else {
        failure.or(t.waiting_for.as_ref())
    };
    let message = message.map_or("the health checks have no result", String::as_str);

    let rollback = t.last_rollback().map(|period| period.result);
    if goal.ctx.nodes.len() == 2 && rollback == Some(PeriodResult::NetworkFailed) {
        format!("{message} (the other node can also be the cause)")
    } else {
        message.to_owned()
    }
}

/// Returns the future time by which the timer of a trial boot and the host guard have undone the
/// update of a host that is `Broken`.
pub(crate) fn recovery_time(goal: &Goal<'_>) -> Option<Timestamp> {
    let (node, ctx) = (goal.node, goal.ctx);
    let (spec, t) = (node.spec()?, node.transaction()?);
    let has_returned = matches!(
        goal.step,
        Some(NextStep::Act(PlanAction::SetTransaction(_)))
    );
    if node.ready && !node.may_reboot_by_itself() && !has_returned {
        return None;
    }

    let limits = t.limits?;
    let boot = SignedDuration::from_secs(limits.trial_boot_seconds.into());
    let rollback = boot + SignedDuration::from_secs(limits.guard_seconds.into());
    let has_fallback = node
        .status()?
        .boot
        .as_ref()
        .is_none_or(|boot| boot.no_fallback.is_none());

    // The host tries the previous kernel, the previous packages, and then those before its earlier updates.
    let mut time = SignedDuration::ZERO;
    if t.kernel.is_some() && has_fallback {
        time += boot;
    }
    if node.rollback_policy(ctx.input.spec) == Rollbacks::Automatic && t.last_rollback().is_none() {
        if t.packages
            .iter()
            .any(|package| !package.is_kernel() && !package.is_k3s_update())
        {
            time += rollback;
        }
        if !spec.earlier_candidates(t).is_empty() {
            time += rollback;
        }
    }

    // The limits of the host count from its boot. The second half of the timeout only covers a hanging shutdown,
    // and must not delay the alarm for a host that stays down.
    if t.is_lost_in_reboot() {
        time -= ctx.spec.timeouts.reboot.get() / 2;
    }

    let end = spec.broken_since.as_ref()?.0.checked_add(time).ok()?;
    (ctx.now < end).then_some(end)
}

pub(super) fn readiness(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.has_work() || goal.node.ready || goal.node.transaction().is_some() {
        return None;
    }

    // The cause of a suspended node is its suspension, but a requested rollback must still wait.
    let for_rollback = || goal.is_requested_rollback().then(|| down(goal));
    unready(goal)
        .or_else(|| other_tool(goal))
        .or_else(for_rollback)
}

/// Returns the wait of an idle node that is down, unless the administrator or another tool knows about that.
/// A suspension does not explain an outage that began in a watch.
pub(crate) fn unready(goal: &Goal<'_>) -> Option<Wait> {
    let node = goal.node;
    let may_be_update = node.software().before_outage(goal.ctx.spec).is_some();
    let is_known = goal.hold == Some(Hold::NodeSuspended) && !may_be_update
        || node.other_tool(goal.ctx.now).is_some();
    (!node.ready && node.transaction().is_none() && !is_known).then(|| down(goal))
}

fn down(goal: &Goal<'_>) -> Wait {
    let (node, spec) = (goal.node, goal.ctx.spec);
    let since = node
        .unready_since
        .map(|at| format!(" since {}", spec.format_time(at, TIME_FORMAT)));
    let message = format!(
        "down{}, with no update in progress",
        since.unwrap_or_default()
    );
    let wait = Wait::outside(Reason::NodeNotReady, &message, UNREADY_GRACE_PERIOD)
        .since(node.unready_since);

    let Some((_, update)) = node.software().before_outage(spec) else {
        return wait;
    };
    wait.with_remedy(format!(
        "Check the host, which got {}. If that update is the cause, run `smartup updates rollback --offline` on the host. \
         To continue without the node, run `smartup updates suspend {}`.",
        crate::input::software::describe(&update, spec),
        node.name()
    ))
}

pub(super) fn report(goal: &Goal<'_>) -> Option<Wait> {
    let Some(status) = goal
        .node
        .status()
        .filter(|s| !is_agent_silent(s, goal.ctx.now))
    else {
        return unchecked(goal);
    };

    // The boot ID is required to distinguish a crash from a success.
    if goal.is_due() && status.boot_id.is_none() {
        let message = "the update agent has not reported the boot ID";
        return Some(Wait::outside(Reason::NotReported, message, GRACE_PERIOD));
    }

    // If one repository is unreachable, the updates from the others are still installed.
    let has_patch_error = status
        .patches
        .as_ref()
        .is_some_and(|listing| listing.error.is_some());
    let is_blind = !goal.node.has_listing() || has_patch_error;
    if is_blind && goal.pending.is_none() && goal.task.is_none() {
        return unchecked(goal);
    }
    None
}

/// Returns the wait of a node that may lack unknown fixes.
pub(crate) fn unchecked(goal: &Goal<'_>) -> Option<Wait> {
    let late =
        |message, grace_period| Some(Wait::outside(Reason::NotReported, message, grace_period));
    let first_check = "the first check has not finished";
    let Some(status) = goal.node.status() else {
        return late(first_check, GRACE_PERIOD);
    };
    if is_agent_silent(status, goal.ctx.now) {
        return late("no report for more than 25 hours", SignedDuration::ZERO);
    }
    if goal.node.awaits_first_check() {
        return late(first_check, GRACE_PERIOD);
    }

    let (packages, patches, now) = (
        status.packages.as_ref(),
        status.patches.as_ref(),
        goal.ctx.now,
    );
    let reason = packages
        .and_then(|listing| listing.unchecked_reason(now))
        .or_else(|| patches?.unchecked_reason(now))?;
    if reason == Reason::NotReported {
        return match packages.and_then(|listing| listing.checked_at.as_ref()) {
            Some(_) => late("the last check is more than 25 hours old", GRACE_PERIOD),
            None => late(first_check, GRACE_PERIOD),
        };
    }

    let errors: Vec<_> = packages
        .into_iter()
        .flat_map(UpdateListing::errors)
        .chain(patches.into_iter().flat_map(UpdateListing::errors))
        .collect();
    let message = config::shorten_list(&errors, MAX_LISTED, "; ");

    // The clock of the host can be ahead. The grace period then starts with the first observation.
    let starts = [
        packages.and_then(|listing| listing.failing_since.as_ref()),
        patches.and_then(|listing| listing.failing_since.as_ref()),
    ];
    let start = starts.into_iter().flatten().map(|time| time.0).min();
    let wait = Wait::outside(reason, &message, CHECK_GRACE_PERIOD);
    Some(wait.since(start.filter(|start| *start <= now)))
}

pub(super) fn other_tool(goal: &Goal<'_>) -> Option<Wait> {
    if !goal.has_work() {
        return None;
    }

    let other = goal.node.other_tool(goal.ctx.now)?;
    if let Some(end) = other.until {
        return Some(Wait::until(Reason::Deferred, end));
    }

    let message = format!("the node is in maintenance by {}", other.tool);
    Some(Wait::outside(
        Reason::Deferred,
        &message,
        OPERATION_GRACE_PERIOD,
    ))
}
