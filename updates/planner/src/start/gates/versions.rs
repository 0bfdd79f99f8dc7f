//! The gate for the versions: converts the refusal of a version into a wait.

use jiff::SignedDuration;
use updates_api::api::{FixRequest, Reason, Version};

use super::cluster::unhealthy_group;
use super::pause;
use crate::due::eligibility::delays_trial;
use crate::due::permission::Permission;
use crate::start::goal::Goal;
use crate::wait::Wait;

/// The time for which an update may wait for a suspension, a trial or another cluster. That covers the longest
/// default of `stageDelays`, and three weekly windows. A security fix is overdue much earlier.
pub(super) const UPDATE_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(35 * 24);

pub(super) fn permission(goal: &Goal<'_>) -> Option<Wait> {
    if goal.is_due() {
        return None;
    }

    let is_suspect = |version| goal.ctx.rules.is_suspect(&version);
    if goal
        .node
        .plan
        .is_some_and(|plan| is_suspect(Version::of_plan(&plan.run)))
    {
        return Some(suspect(goal));
    }
    wait_for(goal.pending?.permission, goal)
}

/// Returns the wait of a version. Returns `None` if the version is due, or if the operator never installs it.
pub(crate) fn wait_for(permission: Permission, goal: &Goal<'_>) -> Option<Wait> {
    let (node, survey) = (goal.node, goal.survey);
    // If the awaited node has just finished, the next pass ends the wait.
    let after = |reason, other: Option<&str>| Wait::after(reason, other.unwrap_or(node.name()));

    Some(match permission {
        Permission::Yes
        | Permission::Banned
        | Permission::HostManaged
        | Permission::ClusterManaged => return None,
        Permission::Suspect => suspect(goal),
        Permission::NotApproved => Wait::outside(
            Reason::NotApproved,
            "`approval` is manual",
            SignedDuration::ZERO,
        ),
        Permission::RebootBlocked => {
            let blocker = node.status()?.reboot.blocked_by.as_ref()?;
            Wait::outside(Reason::RebootBlocked, blocker, SignedDuration::ZERO)
        }
        Permission::CanaryMustReboot => after(Reason::WaitingForCanary, survey.rebooting_canary),
        Permission::CanaryIsDown => after(Reason::WaitingForCanary, goal.ctx.rules.lost_canary()),
        Permission::DrainPaused => pause::wait(goal)?,
        Permission::DrainPostponed(Some(at)) => Wait::until(node.drain_hold_reason(), at),
        Permission::DrainPostponed(None) => after(node.drain_hold_reason(), survey.unrecovered),
        Permission::Soaking(_) | Permission::WaitingForUpstream
            if goal.scope.group.is_upstream_unhealthy() =>
        {
            unhealthy_group(goal.ctx, goal.ctx.input.rollout_statuses)?
        }
        Permission::Soaking(at) => Wait::until(Reason::WaitingForCanary, at),
        Permission::WaitingForUpstream => earlier_wave(goal),
        Permission::TooNew(at) => Wait::until(Reason::WaitingForStageDelay, at),
        Permission::AfterRequestedFix => Wait::until(
            Reason::Queued,
            node.spec()?.fix.as_ref().map(FixRequest::expires_at)?,
        ),
    })
}

fn suspect(goal: &Goal<'_>) -> Wait {
    let (node, ctx) = (goal.node, goal.ctx);
    let experiments = &ctx.diagnosis.experiments;
    let Some(own) = experiments.iter().find(|e| e.node() == Some(node.name())) else {
        let trials: Option<Vec<_>> = experiments.iter().map(|e| e.node()).collect();
        return match trials.as_deref() {
            Some([other, ..]) => Wait::after(Reason::Suspect, other),
            _ => Wait::for_decision(Reason::Suspect),
        };
    };

    let retry = node.spec().and_then(|spec| spec.retry.as_ref());
    let backoff = if delays_trial(node, ctx.now) {
        retry
    } else {
        None
    };
    let end = own
        .case
        .trial_time()
        .max(own.watch.map(|(_, until)| until))
        .max(backoff.map(|retry| retry.not_before.0));
    match end {
        Some(end) if ctx.now < end => Wait::until(Reason::Suspect, end),
        _ => Wait::outside(
            Reason::Suspect,
            "the next trial cannot start yet",
            UPDATE_GRACE_PERIOD,
        )
        .since(Some(own.case.failure.cause.at.0))
        .with_remedy("To decide without a trial, see `smartup updates status --bans`."),
    }
}

fn earlier_wave(goal: &Goal<'_>) -> Wait {
    if let Some((wave, first)) = goal.survey.first_lacking
        && wave < goal.scope.group.wave
    {
        return Wait::after(Reason::WaitingForCanary, first);
    }

    let clusters = &goal.ctx.spec.rollout.upstream_clusters;
    let names: Vec<_> = clusters
        .iter()
        .map(|cluster| cluster.name.to_string())
        .collect();
    let message = if names.is_empty() {
        "an earlier group still lacks an update".to_owned()
    } else {
        format!(
            "the upstream cluster {} still lacks an update",
            names.join(" or ")
        )
    };
    Wait::outside(Reason::WaitingForCanary, &message, UPDATE_GRACE_PERIOD)
        .since(goal.pending_since())
        .with_remedy("Run `smartup updates status` for that group or cluster.")
}
