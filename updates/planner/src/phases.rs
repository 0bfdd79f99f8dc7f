//! State machine that determines the next step of a node with an update in progress.

mod health_gate;
mod recovery;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    AgentProgress, FailureCause, NodeUpdateStatus, Outcome, Phase, Reason, Reboots, RetrialKind,
    RollbackOutcome, Tristate, UpdateBackoff, UpdateFailure, UpdateTransaction, Work,
};
use updates_api::{
    CronJobName, DrainObservation, NodeCordon, NodeRequest, PackageName, PodBlocker, SlotLease,
    UpdateImpact, WaitReason, WindowDuration,
};

use crate::canary::experiment;
use crate::context::{FreeSlots, PlanContext};
use crate::due::backoff;
use crate::due::eligibility;
use crate::due::permission::Permission;
use crate::input::{JobState, NodeInput};
use crate::plan::{NextStep, PlanAction};

/// Time that the update agent has to record a finished update in the node's history.
const HISTORY_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
/// Time in which a service or a pod must return from a restart. systemd gives a service 90 s.
const RESTART_TIME: SignedDuration = SignedDuration::from_mins(2);
/// Maximum number of blocking pods that a message lists.
const MAX_LISTED_PODS: usize = 3;
/// Failure message for an update in which the host skipped all packages, if the update agent
/// reports no reason.
pub(super) const SKIPPED_MESSAGE: &str = "the host skipped all due updates";
/// Failure message for an update whose kernel was banned between the installation and the reboot.
const BANNED_KERNEL_MESSAGE: &str =
    "the reboot would start a kernel that is now banned or excluded";
/// Maximum length of a failure message in a `NodeUpdate`, in characters.
const MAX_MESSAGE_CHARS: usize = 1024;

const CHECK_HEALTH: NextStep = NextStep::Act(PlanAction::CheckHealth);

/// Returns the next step of a node's update.
pub(super) fn next<'i>(
    node: &NodeInput<'i>,
    transaction: &'i UpdateTransaction,
    ctx: &PlanContext<'i, '_>,
    slots: &mut FreeSlots,
) -> NextStep {
    let update = ActiveUpdate::new(node, transaction, ctx);

    // A node may be disrupted only while the node holds an update slot.
    if transaction.phase != Phase::Finalizing && !update.is_locked() {
        if let Some(slot) = slots.reacquire(node) {
            return NextStep::Act(PlanAction::ReacquireSlot { slot });
        }
        if update.is_untouched() {
            return update.abort_update(
                Reason::ClusterUnhealthy,
                "the node lost its update slot (a Lease that limits concurrent updates), and no \
                 other slot is free",
            );
        }
    }

    update.advance()
}

/// Returns the numbers of the update slots whose node was deleted, has no transaction or already
/// uses another slot.
pub(super) fn orphaned_slots(ctx: &PlanContext<'_, '_>) -> Vec<u32> {
    ctx.input
        .locks
        .iter()
        .filter(|lock| !is_slot_in_use(ctx, lock))
        .map(|lock| lock.slot)
        .collect()
}

/// Returns true if a Lease is the update slot of a node that has a transaction.
fn is_slot_in_use(ctx: &PlanContext<'_, '_>, lock: &SlotLease<'_>) -> bool {
    // If a node has two Leases, only one counts as in use.
    ctx.slots.get(lock.node) == Some(&lock.slot)
        && ctx
            .nodes
            .get(lock.node)
            .is_some_and(|n| n.transaction().is_some())
}

/// Returns the transaction after moving to `phase` now, with the deadline of that phase.
pub(super) fn enter_phase(
    node: &NodeInput<'_>,
    transaction: UpdateTransaction,
    phase: Phase,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    let deadline = phase_timeout(&transaction, phase, ctx)
        .and_then(|timeout| ctx.now.checked_add(timeout).ok());
    let api_servers = ctx.input.nodes.iter().filter(|node| node.runs_api());
    let only_server = node.runs_api() && api_servers.count() == 1;

    UpdateTransaction {
        phase,
        since: Time(ctx.now),
        deadline: deadline.map(Time),
        host_modified: transaction.host_modified
            || matches!(phase, Phase::Installing | Phase::RollingBack),
        recovering: phase == Phase::Recovering
            || transaction.recovering && phase == Phase::Finalizing,
        isolating: transaction.isolating
            && matches!(
                phase,
                Phase::ReleasingVip | Phase::PreparingDrain | Phase::Isolating
            ),
        waiting_for: None,
        limits: Some(ctx.spec.timeouts.host_limits(only_server)),
        ..transaction
    }
}

fn phase_timeout(
    transaction: &UpdateTransaction,
    phase: Phase,
    ctx: &PlanContext<'_, '_>,
) -> Option<SignedDuration> {
    let timeouts = &ctx.spec.timeouts;
    let delays = &ctx.spec.drain;
    let plan = transaction.plan.as_ref();
    let drain = plan.and_then(|run| run.drain_seconds);

    let span = match phase {
        Phase::Draining if drain.is_some() => {
            return drain.map(|seconds| SignedDuration::from_secs(seconds.into()));
        }
        // The Job of an upgrade Plan has its own deadline.
        Phase::Installing if plan.is_some() => return None,
        Phase::Checking => timeouts.check,
        Phase::Downloading => timeouts.download,
        Phase::ReleasingVip | Phase::PreparingDrain => timeouts.pre_drain,
        // The node stays faulty during this drain, which the fault itself can block.
        Phase::Isolating => {
            let timeout = timeouts.drain.get().min(timeouts.pre_drain.get());
            return Some(timeout.saturating_add(delay_of(delays.drain_delay)));
        }
        // The delays are added so that the pods get the full drain timeout.
        Phase::Draining | Phase::RollbackDraining => {
            return Some(
                timeouts
                    .drain
                    .get()
                    .saturating_add(delay_of(delays.drain_delay))
                    .saturating_add(delay_of(delays.reboot_delay)),
            );
        }
        Phase::Installing | Phase::RollingBack => timeouts.install,
        Phase::Rebooting | Phase::RollbackRebooting => timeouts.reboot,
        Phase::Verifying | Phase::Confirming | Phase::RollbackVerifying => timeouts.verify,
        Phase::Recovering => {
            return Some(
                timeouts
                    .workloads
                    .get()
                    .saturating_add(settle_time(transaction, ctx)),
            );
        }
        Phase::Broken => return None,
        Phase::PreparingTrial | Phase::Finalizing => return Some(HISTORY_TIMEOUT),
    };
    Some(span.get())
}

/// Returns the duration of an optional delay from the spec, or zero if the delay is unset.
fn delay_of(delay: Option<WindowDuration>) -> SignedDuration {
    delay.map_or(SignedDuration::ZERO, WindowDuration::get)
}

/// Returns the time for which a node is observed after its update. Returns zero if the update
/// failed or changed nothing.
fn settle_time(transaction: &UpdateTransaction, ctx: &PlanContext<'_, '_>) -> SignedDuration {
    let settles =
        transaction.failure.is_none() && (transaction.host_modified || transaction.rebooted);
    if !settles {
        return SignedDuration::ZERO;
    }
    let of_plan = transaction
        .plan
        .as_ref()
        .map_or(0, |run| run.settle_seconds);
    delay_of(ctx.spec.health_checks.settle_time).max(SignedDuration::from_secs(of_plan.into()))
}

/// The planner's view of a node with an update in progress, from which the next step is determined.
struct ActiveUpdate<'i, 'w> {
    node: &'w NodeInput<'i>,
    transaction: &'i UpdateTransaction,
    status: Option<&'i NodeUpdateStatus>,
    /// Progress that the update agent reports for the current transaction and phase.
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
        let progress = status.and_then(|s| s.progress.as_ref());
        let progress =
            progress.filter(|p| p.transaction == transaction.id && p.phase == transaction.phase);
        Self {
            node,
            transaction,
            status,
            progress,
            ctx,
        }
    }

    fn advance(&self) -> NextStep {
        if let Some((reason, message)) = self.cancel_reason() {
            return self.abort_update(reason, &message);
        }
        if let Some(step) = self
            .interrupt_for_rollback()
            .or_else(|| self.reject_wrong_kernel())
        {
            return step;
        }
        match self.transaction.phase {
            Phase::Checking => self.on_checking(),
            Phase::Downloading => self.on_downloading(),
            Phase::ReleasingVip => self.on_releasing_vip(),
            Phase::PreparingDrain => self.on_preparing_drain(),
            Phase::Draining => self.on_draining(),
            Phase::Installing => self.on_installing(),
            Phase::Rebooting => self.on_rebooting(),
            Phase::Confirming => self.on_confirming(),
            Phase::Recovering => self.on_recovering(),
            Phase::Isolating => self.on_isolating(),
            Phase::RollingBack => self.on_rolling_back(),
            Phase::RollbackDraining => self.on_rollback_draining(),
            Phase::RollbackRebooting => self.on_rollback_rebooting(),
            Phase::Verifying | Phase::RollbackVerifying | Phase::Broken => self.verify_node(),
            Phase::PreparingTrial => self.on_preparing_trial(),
            Phase::Finalizing => self.on_finalizing(),
        }
    }

    fn on_checking(&self) -> NextStep {
        // The reboot blockers in the status are current only after the update agent has reported.
        if self.transaction.work == Work::Reboot && self.agent_outcome() == Outcome::Done {
            if let Some(refusal) = self.refuse_reboot() {
                return refusal;
            }
            if self.is_needless_reboot() {
                return self.abort_update(Reason::Deferred, "the host no longer needs a reboot");
            }
        }
        if let Some(step) = self.check_pods() {
            return step;
        }

        let t = self.transaction;
        if !self.node.ready {
            return self.abort_update(Reason::NodeNotReady, "the node is not ready");
        }
        if let Some((reason, message)) = self
            .alert_hold()
            .or_else(|| self.ctx.server_hold(self.node))
        {
            return self.abort_update(reason, &message);
        }

        // The inhibitor locks in the status are current only after the update agent has reported.
        // A package update gets that report in `Downloading`.
        if t.is_for_reboot() {
            if self.agent_outcome() != Outcome::Done {
                let message = self.agent_message("the update agent has not checked the host");
                return if self.is_past_deadline() {
                    self.abort_update(Reason::Deferred, &message)
                } else {
                    self.keep_waiting()
                };
            }
            if let Some(deferral) = self.defer_for_inhibitor() {
                return deferral;
            }
        }

        if t.work == Work::Install || t.plan.as_ref().is_some_and(|run| run.has_prepare) {
            self.move_to(t.clone(), Phase::Downloading)
        } else {
            self.begin_disruption(t.clone())
        }
    }

    /// Returns true if the update is an automatic reboot that the host no longer needs. For example,
    /// the host has withheld its new kernel since the report that started the update.
    fn is_needless_reboot(&self) -> bool {
        let t = self.transaction;
        let is_automatic = t.work == Work::Reboot && t.request.is_none() && t.retrial.is_none();
        is_automatic && self.status.is_some_and(|s| s.reboot.needed == Tristate::No)
    }

    /// Returns the step that observes the pods or defers the update, or `None` if an observation
    /// from the current phase shows that no pod prevents the update.
    fn check_pods(&self) -> Option<NextStep> {
        let Some(observation) = self.drain_observation() else {
            return Some(if self.is_past_deadline() {
                self.abort_update(Reason::Deferred, "the pre-update checks timed out")
            } else {
                NextStep::Act(PlanAction::ObservePods)
            });
        };

        let force_reboot = self.ctx.spec.drain.force_reboot;
        let blockers = observation.blockers.iter();
        let (reason, message) = blocked_by(blockers.filter(|b| b.prevents_start(force_reboot)))?;

        // A recovery holds the reboot of installed packages by itself. The backoff of a blocked drain
        // would outlast both a slow start and the window.
        let awaits_recovery = reason == Reason::PodDisruptionBudget
            && self.transaction.host_modified
            && self.transaction.retrial.is_none()
            && self.node.blocked_drain().is_none()
            && self.ctx.rules.drains.is_overdue(self.node);
        let reason = if awaits_recovery {
            Reason::Deferred
        } else {
            reason
        };
        Some(self.abort_update(reason, &message))
    }

    /// Returns the step that defers the update if the update may reboot the host, and the host
    /// reports an inhibitor lock. A rollback checks the locks only before its reboot.
    fn defer_for_inhibitor(&self) -> Option<NextStep> {
        let t = self.transaction;
        let inhibitor = self.status?.reboot_inhibitor.as_ref()?;
        if t.rollback.is_some() || (t.reboot == Reboots::Never && !t.is_for_reboot()) {
            return None;
        }

        let not_rebooted = UpdateTransaction {
            rebooted: false,
            activates: None,
            ..t.clone()
        };
        let update = ActiveUpdate {
            transaction: &not_rebooted,
            ..*self
        };
        Some(update.abort_update(Reason::Deferred, inhibitor))
    }

    /// Returns the next step while the `prepare` or `upgrade` Job of an upgrade Plan runs. Calls
    /// `done` after the Job has succeeded.
    fn on_plan_job(&self, done: impl FnOnce() -> NextStep) -> NextStep {
        match self.job_state() {
            JobState::Done => done(),
            JobState::Failed(message) => self.abort_update(Reason::CommandFailed, message),
            JobState::Running if self.is_past_deadline() => self.abort_update(
                Reason::CommandFailed,
                "the Job of the upgrade Plan timed out",
            ),
            JobState::Running => NextStep::Act(PlanAction::RunPlanJob),
        }
    }

    fn on_downloading(&self) -> NextStep {
        if self.transaction.plan.is_some() {
            return self.on_plan_job(|| match self.ctx.alert_hold() {
                Some((reason, message)) => self.abort_update(reason, &message),
                None => self.begin_disruption(self.transaction.clone()),
            });
        }
        match self.agent_outcome() {
            Outcome::Done if self.is_all_skipped() => {
                self.abort_update(Reason::BlockedOnHost, &self.agent_message(SKIPPED_MESSAGE))
            }
            Outcome::Done => {
                // The alerts are checked again, because the download may have taken an hour.
                if let Some((reason, message)) = self.ctx.alert_hold() {
                    return self.abort_update(reason, &message);
                }

                let t = self.transaction;
                let is_blocked = self.status.is_some_and(|s| s.reboot.blocked_by.is_some());
                let host_requires_drain = self.progress.is_some_and(|p| p.drain_first);
                let drains = (t.drain_first || host_requires_drain)
                    && !(is_blocked && drains_only_for_kernel(t));
                if drains && let Some(deferral) = self.defer_for_inhibitor() {
                    return deferral;
                }

                // Only the host knows whether a kernel leaves the running kernel alone.
                let drain_first = drains && (host_requires_drain || !drains_only_for_kernel(t))
                    || t.retrial
                        .as_ref()
                        .is_some_and(|r| r.kind == RetrialKind::Drained);
                self.begin_disruption(UpdateTransaction {
                    drain_first,
                    reboot_was_blocked: t.reboot_was_blocked || is_blocked,
                    ..self.transaction.clone()
                })
            }
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::DownloadFailed,
                &self.agent_message("the download failed"),
            ),
            Outcome::Running if self.is_past_deadline() => {
                self.abort_update(Reason::DownloadFailed, "the download timed out")
            }
            Outcome::Running => self.keep_waiting(),
        }
    }

    fn on_releasing_vip(&self) -> NextStep {
        match self.agent_outcome() {
            _ if self.status.is_some_and(|s| !s.has_vip) => {
                self.continue_without_vip(self.transaction.clone())
            }
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::Deferred,
                &self.agent_message("cannot move the VIP to another server"),
            ),
            _ if self.is_past_deadline() => self.abort_update(
                Reason::Deferred,
                &self.agent_message("timed out moving the VIP to another server"),
            ),
            _ => self.keep_waiting(),
        }
    }

    fn on_preparing_drain(&self) -> NextStep {
        if self.ctx.spec.host.pre_drain_command.is_none() {
            return self.on_pre_drain_job();
        }
        match self.agent_outcome() {
            Outcome::Done => self.on_pre_drain_job(),
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::Deferred,
                &self.agent_message("cannot run the pre-drain command"),
            ),
            Outcome::Running if self.is_past_deadline() => self.abort_update(
                Reason::Deferred,
                &self.agent_message("the pre-drain command timed out"),
            ),
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// Returns the next step for the pre-drain Job, and starts the drain once the Job has succeeded
    /// or if no Job is configured. The Job runs after the pre-drain command, so the Job can rely on
    /// the command.
    fn on_pre_drain_job(&self) -> NextStep {
        let job = self.ctx.spec.hooks.pre_drain_job.as_ref();
        match job.map_or(&JobState::Done, |_| self.job_state()) {
            JobState::Done => self.begin_drain(self.transaction.clone()),
            JobState::Failed(message) => self.abort_update(Reason::Deferred, message),
            JobState::Running if self.is_past_deadline() => {
                self.abort_update(Reason::Deferred, "the pre-drain Job timed out")
            }
            JobState::Running => self.run_job(job),
        }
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

    fn on_draining(&self) -> NextStep {
        if self.transaction.skips_drain() {
            let plan = self.transaction.plan.as_ref();
            let cordons = plan.is_some_and(|run| run.cordon);
            return if cordons && self.node.cordon == NodeCordon::No {
                NextStep::Act(PlanAction::Cordon)
            } else {
                self.after_drain(self.transaction.clone())
            };
        }

        if !self.is_locked() {
            return if self.is_past_deadline() {
                self.on_drain_timeout()
            } else {
                self.keep_waiting()
            };
        }

        // A download or an installation may have run since `Checking`, so the checks are repeated.
        if self.node.cordon != NodeCordon::Ours
            && let Some(step) = self.defer_for_inhibitor().or_else(|| self.check_pods())
        {
            return step;
        }

        if self.node.cordon != NodeCordon::Ours
            && let Some((reason, message)) = self.ctx.other_tools_hold(self.node)
        {
            return self.abort_update(reason, &message);
        }

        if self.node.cordon == NodeCordon::No {
            return if self.is_past_deadline() {
                self.on_drain_timeout()
            } else {
                NextStep::Act(PlanAction::Cordon)
            };
        }

        // The pods that only this node can run must not wait for a drain that cannot finish.
        let force_reboot = self.ctx.spec.drain.force_reboot;
        let blockers = self
            .drain_observation()
            .into_iter()
            .flat_map(|o| &o.blockers);
        let permanent = blockers.filter(|b| matches!(b, PodBlocker::Unevictable(_)));
        if let Some((reason, message)) = blocked_by(permanent).filter(|_| !force_reboot) {
            return self.abort_update(reason, &message);
        }

        match self.evict() {
            Some(_) if self.is_past_deadline() => self.on_drain_timeout(),
            Some(step) => self.check_during_drain().unwrap_or(step),
            None => {
                let drained_at = self.drain_observation().map(|observation| observation.at);
                let until = drained_at
                    .and_then(|at| self.pending_until(at, self.ctx.spec.drain.reboot_delay));
                until.map_or_else(|| self.after_drain(self.transaction.clone()), wait_until)
            }
        }
    }

    /// Returns the end of a delay that started at `since`, or `None` if the delay is unset or has
    /// elapsed.
    fn pending_until(&self, since: Timestamp, delay: Option<WindowDuration>) -> Option<Timestamp> {
        let until = since.saturating_add(delay?.get()).ok()?;
        (self.ctx.now < until).then_some(until)
    }

    /// Returns the next step after the drain has finished or was skipped.
    fn after_drain(&self, transaction: UpdateTransaction) -> NextStep {
        if self.must_release_vip() {
            // The VIP moved to this server during the drain, or the status was outdated in
            // `Checking`, which does not wait for a report from the update agent.
            self.begin_disruption(self.transaction.clone())
        } else if transaction.work == Work::Rollback {
            self.enter_disruptive_phase(transaction, Phase::RollingBack)
        } else if transaction.work == Work::Reboot || transaction.host_modified {
            self.begin_reboot(transaction)
        } else {
            self.enter_disruptive_phase(transaction, Phase::Installing)
        }
    }

    /// Returns the reason and the message for a drain that has not finished.
    fn drain_obstacle(&self) -> (Reason, String) {
        let blockers = self
            .drain_observation()
            .map(|observation| observation.blockers.as_slice())
            .unwrap_or_default();
        blocked_by(blockers.iter()).unwrap_or((Reason::DrainFailed, "the drain timed out".into()))
    }

    fn on_drain_timeout(&self) -> NextStep {
        let (reason, message) = self.drain_obstacle();
        if self.ctx.spec.drain.force_reboot && self.is_locked() {
            return self.after_drain(UpdateTransaction {
                remaining_pods: Some(truncate_message(&message)),
                ..self.transaction.clone()
            });
        }
        self.abort_update(reason, &message)
    }

    /// Returns the next step while a command that a user requested runs.
    fn on_command(&self, request: &NodeRequest) -> NextStep {
        match self.agent_outcome() {
            Outcome::Done if request.reboot => self.begin_reboot(self.transaction.clone()),
            Outcome::Done => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Failed | Outcome::Crashed => {
                self.fail_command("the command failed without an error message")
            }
            Outcome::Running if self.is_past_deadline() => {
                self.fail_command("the command timed out")
            }
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// Records the failure of a requested command, with the update agent's message or `default`.
    fn fail_command(&self, default: &str) -> NextStep {
        let message = self.agent_message(default);
        self.fail_with(Reason::CommandFailed, &message, Phase::Verifying)
    }

    fn on_installing(&self) -> NextStep {
        if self.transaction.plan.is_some() {
            return self.on_plan_job(|| self.move_to(self.transaction.clone(), Phase::Verifying));
        }
        if let Some(request) = &self.transaction.request {
            return self.on_command(request);
        }
        match self.agent_outcome() {
            Outcome::Done if self.is_all_skipped() => self.fail_with(
                Reason::BlockedOnHost,
                &self.agent_message(SKIPPED_MESSAGE),
                Phase::Verifying,
            ),
            Outcome::Done if self.wants_reboot() && self.is_drained() => {
                self.begin_reboot(self.transaction.clone())
            }
            Outcome::Done if self.wants_reboot() => self.refuse_reboot().unwrap_or_else(|| {
                self.begin_disruption(self.with_pending_kernel(self.transaction.clone()))
            }),
            Outcome::Done => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Crashed if self.failure_cause().is_none() => self.fail_with(
                Reason::Crashed,
                &self.agent_message("the host crashed during the installation"),
                Phase::Verifying,
            ),
            Outcome::Failed | Outcome::Crashed => self.fail_with(
                match self.failure_cause() {
                    Some(FailureCause::HostProblem) => Reason::HostProblem,
                    Some(FailureCause::Locked) => Reason::PackageManagerLocked,
                    None => Reason::InstallFailed,
                },
                &self.agent_message("the installation failed"),
                Phase::Verifying,
            ),
            Outcome::Running if !self.is_silent() => self.await_agent(),
            // The installation may have cut the network, even if the host later reports a success.
            Outcome::Running if !self.node.ready && self.has_started_install() => self.fail_with(
                Reason::NodeNotReady,
                "the node became not ready during the installation",
                Phase::Broken,
            ),
            Outcome::Running if self.has_started_install() => self.fail_with(
                Reason::Crashed,
                &self.with_failed_checks("the installation stopped making progress"),
                Phase::Broken,
            ),
            Outcome::Running => self.fail_with(
                Reason::HostProblem,
                "the update agent did not start the installation",
                Phase::Broken,
            ),
        }
    }

    /// Returns the step that fails the update if the host has booted another kernel than intended.
    /// An administrator can boot the old kernel in any phase after the reboot.
    fn reject_wrong_kernel(&self) -> Option<NextStep> {
        let t = self.transaction;
        // After a power cut between the installation and the trial, the old kernel is expected.
        if t.failure.is_some() || !t.rebooted || !self.has_new_boot_id() {
            return None;
        }

        let message = self.status?.wrong_kernel(t.kernel.as_deref())?;
        let phase = match t.phase {
            Phase::Rebooting | Phase::Confirming => Phase::Verifying,
            phase => phase,
        };
        Some(self.fail_with(Reason::RebootFailed, &message, phase))
    }

    fn on_rebooting(&self) -> NextStep {
        if self.agent_outcome() == Outcome::Failed
            && !self.has_new_boot_id()
            && let Some(deferral) = self.defer_for_inhibitor()
        {
            return deferral;
        }

        match self.agent_outcome() {
            _ if self.has_new_boot_id() => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Failed | Outcome::Crashed => self.fail_with(
                Reason::RebootFailed,
                &self.agent_message("the host did not reboot"),
                Phase::Verifying,
            ),
            _ => self.await_reboot(),
        }
    }

    /// Returns an OS package that the host lacks after an apparently successful update. For
    /// example, an administrator has downgraded the package.
    fn missing_package(&self) -> Option<PackageName> {
        let t = self.transaction;
        let status = self.status?;
        let has_succeeded = t.host_modified && t.failure.is_none();
        // In `Finalizing`, the update agent reports `Done` only with a new listing.
        if !has_succeeded || self.agent_outcome() != Outcome::Done {
            return None;
        }

        let listed = eligibility::listed_updates(status.packages.as_ref());
        let mut attempted = self.installable_packages().into_iter();
        attempted.find(|p| !p.is_k3s_update() && listed.iter().any(|item| item.name == *p))
    }

    /// Returns true if the history shows the result of the update.
    fn is_recorded(&self) -> bool {
        let t = self.transaction;
        let mut runs = self.status.iter().flat_map(|status| &status.history);
        let is_outdated =
            t.failure.is_some() && runs.any(|run| run.transaction == t.id && run.failure.is_none());
        self.agent_outcome() == Outcome::Done && !is_outdated
    }

    fn on_finalizing(&self) -> NextStep {
        let t = self.transaction;
        if self.node.cordon == NodeCordon::Ours {
            return NextStep::Act(PlanAction::Uncordon);
        }

        let job = self
            .ctx
            .spec
            .hooks
            .post_update_job
            .as_ref()
            .filter(|_| !t.recovering);
        if job.is_some() && *self.job_state() == JobState::Running && !self.is_past_deadline() {
            return self.run_job(job);
        }

        if !self.is_recorded() && !self.is_past_deadline() {
            return self.keep_waiting();
        }

        if let Some(package) = self.missing_package() {
            let message = format!("{package} is not installed at the end of the update");
            return self.fail_with(Reason::HealthCheckFailed, &message, Phase::Finalizing);
        }

        let before = self.node.spec().and_then(|spec| spec.backoff_of(t));
        let failure = t.failure.as_ref();
        let mut retry = failure
            .filter(|f| f.reason != Reason::Deferred || !self.is_needless_reboot())
            .and_then(|f| backoff::backoff_after(f, before, &self.ctx.spec.timeouts, self.ctx.now));
        if let Some(retry) = &mut retry
            && let Some(digest) = self.delayed_updates()
        {
            retry.due_digest = Some(digest);
        }

        // Another node tries the versions, and this host tries them again after a time for repairs.
        if let Some(retry) = retry
            .as_mut()
            .filter(|_| experiment::blames_host(t, self.ctx))
        {
            retry.failure.reason = Reason::Broken;
            retry.not_before = Time(
                self.ctx
                    .now
                    .saturating_add(experiment::REPAIR_TIME)
                    .unwrap_or(Timestamp::MAX),
            );
            retry.due_digest = Some(eligibility::digest_of(&t.packages, &t.patches));
        }

        let retry = retry.or_else(|| self.remaining_block().cloned());
        NextStep::Act(PlanAction::Finish { retry })
    }

    /// Returns the backoff of an earlier blocked drain, until that backoff has ended and the node needs no
    /// drain. An update without a drain does not show that a drain would succeed now.
    fn remaining_block(&self) -> Option<&UpdateBackoff> {
        let (t, rules) = (self.transaction, self.ctx.rules);
        let retry = self.node.blocked_drain()?;
        let applies = t.started_at < retry.not_before
            || eligibility::will_drain(self.status?, rules.node_scope(self.node), rules);
        (applies && t.work == Work::Install).then_some(retry)
    }

    /// Returns the digest of the updates that must wait after this failed update, or `None` if the
    /// failure would also affect other updates.
    fn delayed_updates(&self) -> Option<updates_api::TransactionId> {
        let t = self.transaction;
        match &t.failure.as_ref()?.reason {
            Reason::DownloadFailed
            | Reason::BlockedOnHost
            | Reason::PodDisruptionBudget
            | Reason::DrainFailed => Some(eligibility::digest_of(&t.packages, &t.patches)),
            // The failed versions are suspect or banned, so only a reboot waits.
            reason
                if matches!(t.work, Work::Install | Work::Reboot)
                    && t.host_modified
                    && reason.is_harmful() =>
            {
                Some(eligibility::digest_of(&[], &[]))
            }
            _ => None,
        }
    }

    /// Returns the first step toward an installation or a reboot. If the node holds the VIP and
    /// another server can take over, the first step moves the VIP.
    fn begin_disruption(&self, transaction: UpdateTransaction) -> NextStep {
        if transaction.baseline.is_none() {
            self.record_baseline(transaction)
        } else if self.must_release_vip() {
            self.enter_disruptive_phase(transaction, Phase::ReleasingVip)
        } else {
            self.continue_without_vip(transaction)
        }
    }

    /// Returns true if the node holds the VIP, and another server can take over.
    fn must_release_vip(&self) -> bool {
        self.node.server
            && self.status.is_some_and(|s| s.has_vip)
            && self.ctx.has_other_api_server(self.node)
    }

    /// Returns the next step if the node has no VIP to release: the installation, the pre-drain
    /// hooks or the drain.
    fn continue_without_vip(&self, t: UpdateTransaction) -> NextStep {
        let spec = self.ctx.spec;
        let has_hook = spec.host.pre_drain_command.is_some() || spec.hooks.pre_drain_job.is_some();
        // The pre-drain hooks of an earlier drain are still in effect.
        let is_prepared =
            self.node.cordon == NodeCordon::Ours && (t.isolating || t.retrial.is_some());

        if t.work == Work::Install && !t.isolating && !t.drain_first && !t.host_modified {
            self.enter_disruptive_phase(t, Phase::Installing)
        } else if has_hook && !is_prepared && !t.skips_drain() {
            self.enter_disruptive_phase(t, Phase::PreparingDrain)
        } else {
            self.begin_drain(t)
        }
    }

    fn begin_drain(&self, t: UpdateTransaction) -> NextStep {
        let phase = if t.isolating {
            Phase::Isolating
        } else {
            Phase::Draining
        };
        self.enter_disruptive_phase(t, phase)
    }

    /// Returns the step that enters the `Rebooting` phase, or that aborts the update if the host
    /// reports a reboot blocker. A rollback does not use this function, because a rollback boots
    /// the previous system.
    fn begin_reboot(&self, transaction: UpdateTransaction) -> NextStep {
        let transaction = UpdateTransaction {
            activates: self.activated_update(),
            ..self.with_pending_kernel(transaction)
        };
        self.refuse_reboot()
            .unwrap_or_else(|| self.enter_disruptive_phase(transaction, Phase::Rebooting))
    }

    /// Returns the transaction with the kernel that its reboot must start. A host that has restarted
    /// during the drain has not checked its kernels again, so the earlier result then remains.
    fn with_pending_kernel(&self, mut transaction: UpdateTransaction) -> UpdateTransaction {
        // A host does not report the suspect kernel that a trial boots.
        let is_fixed = transaction.retrial.is_some() && transaction.work == Work::Reboot;
        if let Some(reboot) = self.status.map(|status| &status.reboot)
            && !is_fixed
            && (reboot.kernel.is_some() || reboot.needed != Tristate::Unknown)
        {
            transaction.kernel.clone_from(&reboot.kernel);
        }
        transaction
    }

    /// Returns the step that aborts the update because of a reboot blocker, a banned kernel or a
    /// suspect version, or `None` if the host may reboot. A blocker that appears with an installation
    /// counts as a failed installation, so that the same update reaches no other node.
    fn refuse_reboot(&self) -> Option<NextStep> {
        let t = self.transaction;
        let Some(blocker) = &self.status?.reboot.blocked_by else {
            if self.reboot_hold() == Some(Permission::Banned) {
                return Some(self.abort_update(Reason::Banned, BANNED_KERNEL_MESSAGE));
            }

            let message = "the reboot would activate a suspect version";
            return (self.reboot_hold() == Some(Permission::Suspect))
                .then(|| self.abort_update(Reason::Suspect, message));
        };

        let reason = if t.host_modified && t.request.is_none() && !t.reboot_was_blocked {
            Reason::InstallFailed
        } else {
            Reason::RebootBlocked
        };
        Some(self.abort_update(reason, &format!("the reboot is blocked: {blocker}")))
    }

    /// Enters a phase that disrupts the node. If the node has no update slot or etcd quorum is at
    /// risk, waits until the deadline of the current phase and then aborts the update.
    fn enter_disruptive_phase(&self, transaction: UpdateTransaction, phase: Phase) -> NextStep {
        // An isolation cannot make a faulty node less available than it already is.
        if transaction.isolating {
            return self.move_to(transaction, phase);
        }

        let hold = if self.is_locked() {
            self.ctx.quorum_hold(self.node)
        } else {
            Some((
                Reason::ClusterUnhealthy,
                "the node lost its update slot (a Lease that limits concurrent updates)".into(),
            ))
        };
        if let Some((reason, message)) = hold {
            return if self.is_past_deadline() {
                self.abort_update(reason, &message)
            } else {
                NextStep::Wait(WaitReason::until(reason, self.phase_deadline()))
            };
        }

        let boot_id = self
            .status
            .and_then(|s| s.boot_id.clone())
            .or(transaction.boot_id);
        let rebooted = transaction.rebooted || phase == Phase::Rebooting;
        self.move_to(
            UpdateTransaction {
                boot_id,
                rebooted,
                ..transaction
            },
            phase,
        )
    }

    fn move_to(&self, transaction: UpdateTransaction, phase: Phase) -> NextStep {
        NextStep::Act(PlanAction::SetTransaction(Box::new(enter_phase(
            self.node,
            transaction,
            phase,
            self.ctx,
        ))))
    }

    fn fail_with(&self, reason: Reason, message: &str, phase: Phase) -> NextStep {
        self.move_to(self.failed(reason, message), phase)
    }

    /// Returns the transaction with a failure.
    fn failed(&self, reason: Reason, message: &str) -> UpdateTransaction {
        // The first failure is kept, because the first failure is the root cause. A deferred drain
        // or reboot causes no harm, and must not hide the harm of the installation before it. A
        // host that was cut off only appeared not to start the installation.
        let is_superseded = |first: &Reason| {
            backoff::is_blocker(first) && reason.is_harmful()
                || *first == Reason::HostProblem && reason == Reason::RolledBack
        };

        let mut t = self.transaction.clone();
        if t.failure.as_ref().is_none_or(|f| is_superseded(&f.reason)) {
            t.failure = Some(UpdateFailure {
                reason,
                message: truncate_message(message),
                at: Time(self.ctx.now),
            });
        }
        t
    }

    /// Returns the step that aborts the update of the node. A host that was already modified is
    /// verified before the update is finalized.
    fn abort_update(&self, reason: Reason, message: &str) -> NextStep {
        if self.transaction.isolating {
            return self.pass_obstacle(reason, message);
        }
        if self.transaction.phase == Phase::RollbackDraining {
            return self.postpone_reboot(message);
        }

        let mut t = self.failed(reason, message);
        if t.rollback.is_some() {
            t = recovery::with_outcome(t, RollbackOutcome::Failed, Some(message));
        }
        self.move_to(
            t,
            if self.transaction.host_modified {
                Phase::Verifying
            } else if self.transaction.baseline.is_some() && self.node.cordon != NodeCordon::No {
                // The next drain must also wait for the pods that an aborted drain has evicted.
                Phase::Recovering
            } else {
                Phase::Finalizing
            },
        )
    }

    /// Returns the reason why alerts hold the update. A requested rollback ignores alerts, which
    /// may fire until every node is rolled back.
    fn alert_hold(&self) -> Option<(Reason, String)> {
        let hold = self.ctx.alert_hold();
        hold.filter(|_| self.transaction.rollback_request().is_none())
    }

    fn keep_waiting(&self) -> NextStep {
        let reason = if self.transaction.phase == Phase::Broken {
            Reason::Broken
        } else {
            Reason::Updating
        };
        NextStep::Wait(WaitReason::until(reason, self.phase_deadline()))
    }

    /// Returns the time since which this controller has observed the current phase. An outage of the
    /// API or of the controller therefore restarts every timeout.
    fn observed_since(&self) -> Timestamp {
        let since = self.transaction.since.0;
        self.node.watched_since.map_or(since, |at| at.max(since))
    }

    fn time_in_phase(&self) -> SignedDuration {
        self.ctx.now.duration_since(self.observed_since())
    }

    /// Returns the time in this phase for which the node has reported no change. The time is
    /// measured with the controller's clock, because a host's clock may be wrong.
    fn quiet_time(&self) -> SignedDuration {
        let since = self.node.quiet_since.unwrap_or(self.ctx.now);
        self.ctx.now.duration_since(since).min(self.time_in_phase())
    }

    fn phase_deadline(&self) -> Option<Timestamp> {
        let t = self.transaction;
        let timeout = t.deadline.as_ref()?.0.duration_since(t.since.0);
        self.observed_since().checked_add(timeout).ok()
    }

    fn is_past_deadline(&self) -> bool {
        self.is_overdue_by(SignedDuration::ZERO)
    }

    fn is_overdue_by(&self, span: SignedDuration) -> bool {
        self.phase_deadline()
            .is_some_and(|deadline| self.ctx.now.duration_since(deadline) >= span)
    }

    /// Returns true if the node has reported no change for `timeouts.install`.
    fn is_silent(&self) -> bool {
        self.quiet_time() >= self.ctx.spec.timeouts.install.get()
    }

    /// Returns true if the update agent has reported the start of the installation.
    fn has_started_install(&self) -> bool {
        self.progress.is_some_and(|p| p.part.is_some())
    }

    /// Returns the cause of a failed installation that is unrelated to its versions.
    fn failure_cause(&self) -> Option<FailureCause> {
        self.progress?.cause
    }

    fn agent_outcome(&self) -> Outcome {
        self.progress.map_or(Outcome::Running, |p| p.outcome)
    }

    fn is_locked(&self) -> bool {
        self.ctx.slots.contains_key(self.node.name())
    }

    /// Returns true if the update has not modified the host and is in a phase before the
    /// installation or the reboot.
    fn is_untouched(&self) -> bool {
        let phase = self.transaction.phase;
        matches!(
            phase,
            Phase::Checking
                | Phase::Downloading
                | Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
        ) && !self.transaction.host_modified
            && !self.transaction.isolating
    }

    /// Returns true if the node was drained before the installation and is still cordoned.
    fn is_drained(&self) -> bool {
        self.transaction.drain_first && self.node.cordon != NodeCordon::No
    }

    /// Returns the packages of the transaction that the update agent did not skip.
    fn installable_packages(&self) -> Vec<PackageName> {
        let skipped = self
            .progress
            .map(|p| p.skipped_packages.as_slice())
            .unwrap_or_default();
        self.transaction
            .packages
            .iter()
            .filter(|p| !skipped.contains(p))
            .cloned()
            .collect()
    }

    fn is_all_skipped(&self) -> bool {
        let patches = !self.transaction.patches.is_empty()
            && !self.progress.is_some_and(|p| p.patches_skipped);
        !patches && self.installable_packages().is_empty()
    }

    fn agent_message(&self, default: &str) -> String {
        self.progress
            .and_then(|p| p.message.clone())
            .unwrap_or_else(|| default.to_owned())
    }

    /// Returns the latest observation of the node's pods, unless the observation predates the
    /// current phase.
    fn drain_observation(&self) -> Option<&DrainObservation> {
        self.node
            .drain_observation
            .filter(|observation| observation.at >= self.transaction.since.0)
    }

    /// Returns true between the installation of a kernel and its reboot.
    fn awaits_kernel_reboot(&self) -> bool {
        let t = self.transaction;
        let precedes_reboot = matches!(
            t.phase,
            Phase::ReleasingVip | Phase::PreparingDrain | Phase::Draining
        );
        precedes_reboot && t.kernel.is_some() && t.rollback.is_none() && !t.isolating
    }

    /// Returns the ban or the suspect that prevents the reboot. A requested reboot ignores both.
    fn reboot_hold(&self) -> Option<Permission> {
        let hold = self.ctx.rules.node_scope(self.node).reboot_hold;
        hold.filter(|_| self.transaction.request.is_none())
    }

    /// Returns the reason to abort an update that has not modified the host or booted its kernel
    /// yet, or `None` if the update may continue.
    fn cancel_reason(&self) -> Option<(Reason, String)> {
        match self.ctx.input.spec {
            Some(spec) if spec.suspend && spec.suspension.abort && self.awaits_kernel_reboot() => {
                let message = "updates are suspended with suspension.abort, and the host has not \
                               booted the new kernel";
                Some((Reason::ManuallySuspended, message.into()))
            }
            _ if self.awaits_kernel_reboot() && self.reboot_hold() == Some(Permission::Banned) => {
                Some((Reason::Banned, BANNED_KERNEL_MESSAGE.into()))
            }
            _ if !self.is_untouched() || self.transaction.work == Work::Rollback => None,
            None => Some((
                Reason::InvalidSpec,
                "the UpdateManager spec is invalid".into(),
            )),
            Some(_) => eligibility::cancel_reason(
                self.transaction,
                self.status,
                self.ctx.rules.node_scope(self.node),
                self.ctx.rules,
            ),
        }
    }

    fn has_new_boot_id(&self) -> bool {
        let current = self.status.and_then(|s| s.boot_id.as_ref());
        current.is_some() && current != self.transaction.boot_id.as_ref()
    }

    fn wants_reboot(&self) -> bool {
        let needed = self
            .status
            .is_some_and(|s| s.reboot.needed == Tristate::Yes);
        match self.transaction.reboot {
            Reboots::Never => false,
            Reboots::WhenNeeded => needed,
            Reboots::Always => needed || !self.transaction.packages.is_empty(),
        }
    }
}

/// Returns true if no package except a kernel requires a drain. A new kernel affects no pod until
/// the reboot, unless that kernel replaces the files of the running kernel.
fn drains_only_for_kernel(t: &UpdateTransaction) -> bool {
    let mut impacts = t
        .packages
        .iter()
        .filter_map(|p| UpdateImpact::of_package(p.name()));
    impacts.clone().next().is_some() && impacts.all(|i| i == UpdateImpact::Kernel)
}

/// Returns a step that leaves the updating node unchanged until the given time.
fn wait_until(until: Timestamp) -> NextStep {
    NextStep::Wait(WaitReason::until(Reason::Updating, Some(until)))
}

/// Truncates a failure message to 1024 characters, the maximum length in a `NodeUpdate`.
pub(super) fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// Returns the reason and message for the pods that block an update, or `None` if no pod blocks the
/// update.
fn blocked_by<'b>(blockers: impl Iterator<Item = &'b PodBlocker>) -> Option<(Reason, String)> {
    let all: Vec<_> = blockers.collect();
    let reason = match all.first()? {
        PodBlocker::Budget(_) | PodBlocker::Irreplaceable(_) => Reason::PodDisruptionBudget,
        PodBlocker::Pod(_) => Reason::Deferred,
        PodBlocker::Unevictable(_) | PodBlocker::Transient(_) => Reason::DrainFailed,
    };
    let texts: Vec<_> = all.into_iter().map(PodBlocker::as_str).collect();
    Some((reason, config::shorten_list(&texts, MAX_LISTED_PODS, "; ")))
}
