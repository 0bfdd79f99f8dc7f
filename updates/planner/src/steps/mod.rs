//! Decides the next step of each transaction in progress.
//!
//! A transaction works through its list of steps, and records what happens in its periods. A failure
//! replaces the rest of the list. Only the diagnosis decides which version is at fault. A step reads the
//! diagnosis to repeat the conditions of a failure in a trial, and to choose the backoff.

mod advance;
mod change;
mod checks;
mod correction;
mod drain;
mod finish;
mod moves;
mod outside;
mod patience;
mod prepare;
mod recheck;
mod rollback;
mod route;
mod stop;
mod timing;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    AgentProgress, Change, NodeUpdateStatus, Outcome, Period, PlannedReboot, Reason, Step,
    TrialBootState, Tristate, UpdateFailure, UpdateTransaction, Work,
};
use updates_api::{BootId, CronJobName, DrainObservation, FailedChecks, NodeCordon, SlotLease};

pub(crate) use self::route::TransactionBuilder;
pub(crate) use self::timing::{disrupted_since, start_clock};
use crate::context::{FreeSlots, PlanContext};
use crate::input::{JobState, NodeInput};
use crate::plan::{NextStep, PlanAction};
use crate::wait::{OPERATION_GRACE_PERIOD, Wait};

/// Time in which a service or a pod must return from a restart. systemd gives a service 90 s.
const RESTART_TIME: SignedDuration = SignedDuration::from_mins(2);

/// Failure message for an update in which the host skipped all packages, if the update agent
/// reports no reason.
pub(crate) const SKIPPED_MESSAGE: &str = "the host skipped all due updates";

/// Failure message for an update whose kernel was banned between the installation and the reboot.
const BANNED_KERNEL_MESSAGE: &str =
    "the reboot would activate a version that is now banned or excluded";

/// Maximum length of a failure message in a `NodeUpdate`, in characters.
const MAX_MESSAGE_CHARS: usize = 1024;

const CHECK_HEALTH: NextStep = NextStep::Act(PlanAction::CheckHealth);

/// Returns the next step of each node that cannot start new work in this pass.
pub(crate) fn next_steps<'a>(
    ctx: &PlanContext<'a, '_>,
    slots: &mut FreeSlots,
) -> BTreeMap<&'a str, NextStep> {
    // Only one server at a time may enter a disruptive phase, even if several servers have a
    // transaction.
    let mut server = ctx
        .input
        .nodes
        .iter()
        .find(|node| node.server && node.transaction().is_some_and(|t| t.phase().disrupts()))
        .map(NodeInput::name);

    let mut steps = BTreeMap::new();
    for node in ctx.input.nodes {
        let mut next = match (
            outside::unrecorded_change(node, ctx.now),
            node.transaction(),
        ) {
            (Some(period), _) => NextStep::Act(PlanAction::RecordPeriod(Box::new(period))),
            (None, Some(transaction)) => ActiveUpdate::new(node, transaction, ctx).decide(slots),
            // A cordon without a transaction means that the NodeUpdate was deleted during an update.
            (None, None) if node.cordon == NodeCordon::Ours => NextStep::Act(PlanAction::Uncordon),
            (None, None) => continue,
        };

        if node.server
            && matches!(&next, NextStep::Act(PlanAction::SetTransaction(to)) if to.phase().disrupts())
            && let first = *server.get_or_insert(node.name())
            && first != node.name()
        {
            next = NextStep::Wait(Wait::after(Reason::ClusterUnhealthy, first));
        }
        steps.insert(node.name(), next);
    }

    steps
}

/// Returns the numbers of the update slots whose node was deleted, has no transaction or already
/// uses another slot.
pub(crate) fn orphaned_slots(ctx: &PlanContext<'_, '_>) -> Vec<u32> {
    ctx.input
        .locks
        .iter()
        .filter(|lock| !is_slot_in_use(ctx, lock))
        .map(|lock| lock.slot)
        .collect()
}

fn is_slot_in_use(ctx: &PlanContext<'_, '_>, lock: &SlotLease<'_>) -> bool {
    // If a node has two Leases, only one counts as in use.
    ctx.slots.get(lock.node) == Some(&lock.slot)
        && ctx
            .nodes
            .get(lock.node)
            .is_some_and(|n| n.transaction().is_some())
}

/// The planner's view of a node with an update in progress, from which the next step is determined.
struct ActiveUpdate<'i, 'w> {
    node: &'w NodeInput<'i>,
    transaction: &'i UpdateTransaction,
    status: Option<&'i NodeUpdateStatus>,
    progress: Option<&'i AgentProgress>,
    ctx: &'w PlanContext<'i, 'w>,
}

impl<'i, 'w> ActiveUpdate<'i, 'w> {
    fn new(
        node: &'w NodeInput<'i>,
        transaction: &'i UpdateTransaction,
        ctx: &'w PlanContext<'i, 'w>,
    ) -> Self {
        let status = node.status();
        let progress = status
            .and_then(|s| s.progress.as_ref())
            .filter(|p| p.is_current(transaction));
        Self {
            node,
            transaction,
            status,
            progress,
            ctx,
        }
    }

    fn decide(&self, slots: &mut FreeSlots) -> NextStep {
        // A node may be disrupted only while the node holds an update slot.
        if !self.transaction.is_ending() && !self.is_locked() {
            if let Some(slot) = slots.reacquire(self.node) {
                return NextStep::Act(PlanAction::ReacquireSlot { slot });
            }
            if self.is_untouched() {
                return self.abort_update(
                    Reason::ClusterUnhealthy,
                    "the node lost its update slot (a Lease that limits concurrent updates), and no \
                     other slot is free",
                );
            }
        }

        if let Some(step) = self.obey_stop() {
            return self.accept_request().unwrap_or(step);
        }
        if let Some((reason, message)) = self.cancel_reason() {
            return self.abort_update(reason, &message);
        }
        if let Some(step) = self
            .interrupt_for_rollback()
            .or_else(|| self.reject_wrong_kernel())
            .or_else(|| self.start_correction())
        {
            return step;
        }

        match &self.transaction.step {
            Step::Checking if self.transaction.work == Work::Check => self.on_recheck(),
            Step::Checking => self.on_checking(),
            Step::Downloading => self.on_downloading(),
            Step::ReleasingVip => self.on_releasing_vip(),
            Step::PreparingDrain => self.on_preparing_drain(),
            Step::Draining { mode } => self.on_draining(*mode),
            Step::Installing => self.on_installing(),
            Step::RollingBack { updates } => self.on_rolling_back(updates),
            Step::Rebooting { .. } => self.on_rebooting(),
            Step::Verifying => self.on_verifying(),
            Step::Confirming => self.on_confirming(),
            Step::Recovering => self.on_recovering(),
            Step::Finalizing { follow_up } => self.on_finalizing(*follow_up),
        }
    }

    fn keep_waiting(&self) -> NextStep {
        let reason = if self.transaction.is_broken() {
            Reason::Broken
        } else {
            Reason::Updating
        };
        self.wait_for_deadline(reason)
    }

    /// Only the checks of a `Broken` node and the Job of an upgrade Plan have no timeout.
    fn wait_for_deadline(&self, reason: Reason) -> NextStep {
        NextStep::Wait(match self.phase_deadline() {
            Some(deadline) => Wait::until(reason, deadline),
            None => Wait::outside(
                reason,
                "the current step has no timeout",
                OPERATION_GRACE_PERIOD,
            ),
        })
    }

    /// Returns the step that publishes `message` as `waitingFor` without restarting the phase.
    /// Returns `otherwise` if the message is already published.
    fn report_wait(&self, message: &str, otherwise: NextStep) -> NextStep {
        let waiting_for = Some(truncate_message(message));
        if self.transaction.waiting_for == waiting_for {
            return otherwise;
        }

        store(UpdateTransaction {
            waiting_for,
            ..self.transaction.clone()
        })
    }

    fn agent_outcome(&self) -> Outcome {
        self.progress.map_or(Outcome::Running, |p| p.outcome)
    }

    fn agent_message(&self, default: &str) -> String {
        self.progress
            .and_then(|p| p.message.clone())
            .unwrap_or_else(|| default.to_owned())
    }

    fn is_locked(&self) -> bool {
        self.ctx.slots.contains_key(self.node.name())
    }

    /// Returns the state of the Job that the current phase waits for. Observations from an earlier
    /// phase are ignored.
    fn job_state(&self) -> &JobState {
        let seen = self
            .node
            .job
            .filter(|job| job.at >= self.transaction.since.0);
        seen.map_or(&JobState::Running, |job| &job.state)
    }

    fn run_job(&self, job: Option<&CronJobName>) -> NextStep {
        job.map_or_else(
            || self.keep_waiting(),
            |job| NextStep::Act(PlanAction::RunJob(job.clone())),
        )
    }

    /// Returns the latest observation of the node's pods, unless the observation predates the
    /// current phase.
    fn drain_observation(&self) -> Option<&DrainObservation> {
        self.node
            .drain_observation
            .filter(|observation| observation.at >= self.transaction.since.0)
    }

    fn trial_boot_state(&self) -> Option<TrialBootState> {
        Some(self.status?.boot.as_ref()?.trial_boot.as_ref()?.state)
    }

    fn is_timer_running(&self) -> bool {
        self.trial_boot_state() == Some(TrialBootState::Running)
    }

    /// Returns true if the transaction has not reached its first change or reboot.
    fn is_untouched(&self) -> bool {
        let t = self.transaction;
        t.periods.is_empty()
            && (matches!(t.step, Step::Checking | Step::Downloading) || t.phase().prepares_change())
    }

    fn boot_id(&self) -> Option<&BootId> {
        self.status?.boot_id.as_ref()
    }

    /// Returns true if the host has booted since the change or the reboot request of `period`.
    fn has_booted_since(&self, period: Option<&Period>) -> bool {
        period.is_some_and(|period| {
            self.boot_id().is_some() && self.boot_id() != period.boot_id.as_ref()
        })
    }

    fn new_period(&self, t: &UpdateTransaction, change: Change) -> Period {
        let attempt = t
            .late_failure()
            .map_or(&t.id, |failure| &failure.transaction);
        Period {
            boot_id: self.boot_id().cloned(),
            skipped: t
                .baseline
                .as_ref()
                .map_or_default(|baseline| baseline.skipped_probes.clone()),
            ..Period::new(self.node.name(), attempt, change, self.ctx.now)
        }
    }

    fn new_failure(&self, reason: Reason, message: &str) -> UpdateFailure {
        UpdateFailure {
            reason,
            check: None,
            message: truncate_message(message),
            at: Time(self.ctx.now),
        }
    }

    fn health_failure(&self, checks: &FailedChecks) -> UpdateFailure {
        UpdateFailure {
            check: checks.check.as_deref().map(truncate_message),
            ..self.new_failure(Reason::HealthCheckFailed, &checks.message)
        }
    }

    /// Returns true if the host must reboot after its change.
    fn wants_reboot(&self) -> bool {
        let t = self.transaction;
        let is_required = self
            .status
            .is_some_and(|s| s.reboot.needed == Tristate::Yes);
        PlannedReboot::of(t.reboot, !t.packages.is_empty(), is_required) == PlannedReboot::Yes
    }
}

/// Returns the action that stores `t`, without a restart of its current step.
fn store(t: UpdateTransaction) -> NextStep {
    NextStep::Act(PlanAction::SetTransaction(Box::new(t)))
}

/// Returns a step that leaves the updating node unchanged until the given time.
fn wait_until(until: Timestamp) -> NextStep {
    NextStep::Wait(Wait::until(Reason::Updating, until))
}

/// Truncates a failure message to 1024 characters, the maximum length in a `NodeUpdate`.
pub(crate) fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}
