//! The steps of an update that isolate a faulty node, roll its host back, and start the next trial.

use std::collections::HashSet;

use jiff::SignedDuration;
use updates_api::api::{
    CheckGroup, Outcome, Phase, Reason, Reboots, RecordState, RetrialKind, Rollback,
    RollbackOutcome, RollbackRecord, RollbackTrigger, Rollbacks, TrialState, UpdateTransaction,
    Version, Work,
};
use updates_api::{Fault, NodeCordon, TransactionId, Verdict, WindowGate};

use super::{ActiveUpdate, CHECK_HEALTH, RESTART_TIME, blocked_by, truncate_message, wait_until};
use crate::canary::experiment;
use crate::input::versions;
use crate::node_status::hold_reasons;
use crate::plan::{NextStep, PlanAction};

/// Time that the network checks have after the drain of a rollback has timed out.
const OVERRIDE_CHECK_TIME: SignedDuration = SignedDuration::from_mins(5);

/// Returns true if the rollback of `t` has no result yet.
fn is_repair(t: &UpdateTransaction) -> bool {
    matches!(
        t.rollback_outcome(),
        Some(RollbackOutcome::Pending | RollbackOutcome::Restored)
    )
}

/// Returns `t` with a new outcome of its rollback. Without a `message`, the previous one remains.
pub(super) fn with_outcome(
    mut t: UpdateTransaction,
    outcome: RollbackOutcome,
    message: Option<&str>,
) -> UpdateTransaction {
    let rollback = t.rollback.get_or_insert_default();
    rollback.outcome = outcome;
    if let Some(message) = message {
        rollback.message = Some(truncate_message(message));
    }
    t
}

/// Returns `t` after the checks that follow its rollback, if any.
pub(super) fn concluded(t: UpdateTransaction) -> UpdateTransaction {
    match t.rollback_outcome() {
        Some(RollbackOutcome::Restored) => with_outcome(t, RollbackOutcome::Succeeded, None),
        _ => t,
    }
}

/// Returns `t` for a node whose recovery may have another cause than the unfinished rollback.
pub(super) fn without_evidence(t: UpdateTransaction) -> UpdateTransaction {
    UpdateTransaction {
        failed_checks: t.failed_checks.filter(|_| !is_repair(&t)),
        ..t
    }
}

impl ActiveUpdate<'_, '_> {
    /// Returns the step that starts or resumes a rollback for a cause other than a failed check.
    pub(super) fn interrupt_for_rollback(&self) -> Option<NextStep> {
        let t = self.transaction;
        if t.phase.records_history() {
            return None;
        }

        self.accept_request()
            .or_else(|| match t.rollback_outcome() {
                None | Some(RollbackOutcome::Impossible) => self
                    .follow_host_rollback()
                    .or_else(|| self.follow_fallback())
                    .or_else(|| self.undo_damage()),
                // The update agent has returned.
                Some(RollbackOutcome::Pending) if t.phase == Phase::Broken => {
                    self.progress.map(|_| self.begin_rollback(t.clone()))
                }
                // The quorum allows the postponed reboot now.
                Some(RollbackOutcome::Restored) if t.phase == Phase::Broken => {
                    let may_reboot = self.is_locked() && self.ctx.quorum_hold(self.node).is_none();
                    (may_reboot && self.needs_rollback_reboot(t))
                        .then(|| self.prepare_rollback_reboot(t.clone()))
                }
                Some(_) => None,
            })
    }

    /// Starts a requested rollback within this transaction, which might otherwise never end.
    fn accept_request(&self) -> Option<NextStep> {
        let t = self.transaction;
        let request = self.node.request?;
        let is_own = request.rollback.as_ref()?.transaction == t.id;
        let is_verifying = matches!(t.phase, Phase::Verifying | Phase::Recovering);
        let may_start = t.phase == Phase::Broken || is_own && is_verifying && !is_repair(t);

        let mut history = self.status?.history.iter();
        let was_tried =
            t.rollback_request() == Some(request) || history.any(|run| run.is_result_of(request));
        if !may_start || was_tried || !request.is_valid_at(self.ctx.now) {
            return None;
        }

        Some(self.begin_rollback(UpdateTransaction {
            rollback: Some(Rollback {
                request: Some(request.clone()),
                ..Rollback::default()
            }),
            ..self.failed(Reason::RolledBack, "an administrator requested a rollback")
        }))
    }

    /// Fails an update that the host has rolled back without the controller. Such a rollback is no
    /// evidence against the versions.
    fn follow_host_rollback(&self) -> Option<NextStep> {
        let message = match self.rollback_record()?.trigger? {
            RollbackTrigger::Controller => return None,
            RollbackTrigger::Local => "an administrator rolled back on the host",
            RollbackTrigger::ApiFailed => "the Kubernetes API failed after the update",
            RollbackTrigger::ConnectionLost => {
                "the host lost the Kubernetes API or the controller after the update"
            }
        };

        let t = UpdateTransaction {
            rollback: Some(Rollback::default()),
            failed_checks: None,
            ..self.failed(Reason::RolledBack, message)
        };
        Some(self.move_to(t, Phase::RollingBack))
    }

    /// Fails an update whose host has returned from a trial boot to its previous kernel.
    fn follow_fallback(&self) -> Option<NextStep> {
        let status = self
            .status
            .filter(|_| self.transaction.rebooted && self.has_new_boot_id())?;
        let trial = status.boot.as_ref()?.trial.as_ref()?;
        let (cause, failed_checks) = match trial.state {
            _ if self.transaction.kernel.as_ref() != Some(&trial.kernel) => return None,
            TrialState::BootFailed => ("the trial boot failed", Some(CheckGroup::Node)),
            TrialState::Unconfirmed => (
                "the trial boot was not confirmed",
                self.transaction.failed_checks,
            ),
            TrialState::Armed | TrialState::Running | TrialState::Disarmed => return None,
        };
        let booted = status.wrong_kernel(Some(&trial.kernel))?;

        let t = UpdateTransaction {
            rollback: Some(Rollback {
                fell_back: true,
                ..Rollback::default()
            }),
            failed_checks,
            ..self.failed(Reason::RebootFailed, &format!("{booted}, because {cause}"))
        };
        Some(self.begin_rollback(match self.rollback_obstacle() {
            None => t,
            Some(obstacle) => only_kernel(t, obstacle),
        }))
    }

    /// Rolls back an installation after which the host must not reboot, or a failed update whose
    /// update agent has returned. A node that has recovered by itself is also rolled back, because
    /// an administrator may have repaired the node.
    fn undo_damage(&self) -> Option<NextStep> {
        let t = self.transaction;
        let reason = &t.failure.as_ref()?.reason;
        let has_failed = matches!(
            reason,
            Reason::InstallFailed
                | Reason::HostProblem
                | Reason::PackageManagerLocked
                | Reason::Crashed
        );
        let is_damaged =
            has_failed && !t.reboot_was_blocked && self.status?.reboot.blocked_by.is_some();
        // The update agent attempts its own repair before it reports a result.
        let has_result = self.progress?.outcome != Outcome::Running;

        let t = match t.phase {
            Phase::Verifying if is_damaged && has_result => UpdateTransaction {
                failed_checks: Some(CheckGroup::Node),
                ..t.clone()
            },
            Phase::Verifying if *reason == Reason::HealthCheckFailed && has_result => t.clone(),
            Phase::Broken
                if self.has_harmed() && (has_result || self.quiet_time() >= RESTART_TIME) =>
            {
                UpdateTransaction {
                    failed_checks: None,
                    ..t.clone()
                }
            }
            _ => return None,
        };
        Some(self.begin_rollback(self.plan_rollback(t).ok()?))
    }

    /// Returns true if the update has failed in a way that its changes can have caused.
    fn has_harmed(&self) -> bool {
        let mut reasons = self
            .transaction
            .failure
            .iter()
            .map(|failure| &failure.reason);
        reasons.any(|reason| reason.is_harmful() || *reason == Reason::NodeNotReady)
    }

    /// Returns `t` with its automatic rollback. Returns `t` as an error if nothing can be undone.
    pub(super) fn plan_rollback(
        &self,
        mut t: UpdateTransaction,
    ) -> Result<UpdateTransaction, Box<UpdateTransaction>> {
        match self.rollback_obstacle() {
            None => {
                t.rollback = Some(Rollback::default());
                Ok(t)
            }
            Some(obstacle) if self.is_on_trial() => Ok(only_kernel(t, obstacle)),
            Some(obstacle) if self.is_automatic() && self.rollback_record().is_some() => Err(
                Box::new(with_outcome(t, RollbackOutcome::Impossible, Some(obstacle))),
            ),
            Some(_) => Err(Box::new(t)),
        }
    }

    fn is_automatic(&self) -> bool {
        self.node.rollback_policy(self.ctx.input.spec) == Rollbacks::Automatic
    }

    /// Returns the reason why the packages of this update cannot be rolled back automatically.
    fn rollback_obstacle(&self) -> Option<&str> {
        if !self.is_automatic() {
            return Some("spec.host.rollback is manual");
        }

        let record = self.rollback_record();
        if record.is_some_and(|record| record.state == RecordState::Available) {
            return None;
        }
        let message = record.and_then(|record| record.message.as_deref());
        Some(message.unwrap_or("the host has no previous packages for this update"))
    }

    /// Returns true if the node is schedulable, and its pods can run on another node.
    pub(super) fn needs_isolation(&self) -> bool {
        let has_tried = self.transaction.remaining_pods.is_some();
        self.node.cordon == NodeCordon::No
            && !has_tried
            && self.ctx.has_other_schedulable_node(self.node)
    }

    /// Returns the first step of the rollback in `t`.
    pub(super) fn begin_rollback(&self, t: UpdateTransaction) -> NextStep {
        let is_drained = self.node.cordon == NodeCordon::Ours && !self.must_release_vip();
        let needs_drain =
            t.drain_first || t.rebooted || self.ctx.has_other_schedulable_node(self.node);
        if needs_drain && !is_drained {
            self.isolate(t)
        } else {
            self.after_isolation(t)
        }
    }

    /// Returns the first step that moves the VIP and the pods away from a faulty node. No obstacle
    /// aborts these steps, because the update may have caused the obstacle.
    pub(super) fn isolate(&self, t: UpdateTransaction) -> NextStep {
        let t = UpdateTransaction {
            isolating: true,
            ..t
        };
        if self.must_release_vip() {
            self.move_to(t, Phase::ReleasingVip)
        } else {
            self.continue_without_vip(t)
        }
    }

    pub(super) fn on_isolating(&self) -> NextStep {
        if self.node.cordon == NodeCordon::No {
            return NextStep::Act(PlanAction::Cordon);
        }

        let mut t = self.transaction.clone();
        t.remaining_pods = match self.evict() {
            None => None,
            Some(step) if self.node.ready && !self.is_past_deadline() => return step,
            Some(_) => Some(truncate_message(&self.drain_obstacle().1)),
        };
        self.after_isolation(t)
    }

    /// Returns the step of an isolation at an obstacle that would abort an update.
    pub(super) fn pass_obstacle(&self, reason: Reason, message: &str) -> NextStep {
        let mut t = self.transaction.clone();
        if t.phase == Phase::ReleasingVip {
            return self.continue_without_vip(t);
        }

        // The pre-drain hooks have not allowed the drain.
        if t.rollback_outcome() == Some(RollbackOutcome::Restored) && self.needs_rollback_reboot(&t)
        {
            return self.abandon_reboot(reason, message);
        }
        t.remaining_pods = Some(truncate_message(message));
        self.after_isolation(t)
    }

    fn after_isolation(&self, t: UpdateTransaction) -> NextStep {
        match t.rollback_outcome() {
            Some(RollbackOutcome::Pending) => self.move_to(t, Phase::RollingBack),
            Some(RollbackOutcome::Restored) if self.needs_rollback_reboot(&t) => {
                self.move_to(t, Phase::RollbackDraining)
            }
            Some(RollbackOutcome::Restored) => self.move_to(t, Phase::RollbackVerifying),
            _ if t.failed_checks.is_some() || t.rollback.is_some() => {
                self.move_to(t, Phase::Broken)
            }
            _ => self.move_to(t, Phase::Verifying),
        }
    }

    /// Returns the step that evicts the pods of a cordoned node, or `None` if no pod is left.
    pub(super) fn evict(&self) -> Option<NextStep> {
        let delay = self.ctx.spec.drain.drain_delay;
        if let Some(until) = self.pending_until(self.transaction.since.0, delay) {
            return Some(wait_until(until));
        }

        let evict = NextStep::Act(PlanAction::Evict);
        match self.drain_observation() {
            Some(observation) if observation.left == 0 => None,
            observation => Some(
                match observation.and_then(|o| blocked_by(o.blockers.iter())) {
                    Some((_, message)) => self.report_wait(&message, evict),
                    None => evict,
                },
            ),
        }
    }

    pub(super) fn on_rolling_back(&self) -> NextStep {
        let t = self.transaction;
        let message = match self.agent_outcome() {
            Outcome::Done => return self.after_restore(),
            Outcome::Running if !self.is_silent() => return self.keep_waiting(),
            // The rollback resumes when the update agent returns.
            Outcome::Running if self.progress.is_none() || !self.node.ready => {
                return self.move_to(without_evidence(t.clone()), Phase::Broken);
            }
            Outcome::Running => "the rollback stopped making progress".to_owned(),
            Outcome::Failed | Outcome::Crashed => self.agent_message("cannot restore the packages"),
        };

        if t.rollback_request().is_none() && (self.is_on_trial() || has_fallen_back(t)) {
            self.begin_rollback(only_kernel(t.clone(), &message))
        } else {
            self.fail_rollback(Reason::CommandFailed, &message)
        }
    }

    fn after_restore(&self) -> NextStep {
        let mut t = with_outcome(self.transaction.clone(), RollbackOutcome::Restored, None);
        let record = self.rollback_record();
        let boot = self.status.and_then(|status| status.boot_id.as_ref());
        let restored_in = record.and_then(|record| record.boot_id.as_ref());
        t.rollback.get_or_insert_default().rebooted = restored_in.is_some() && restored_in != boot;

        // An outage may have ended by itself if the guard was faster, or if the host has restarted.
        let trigger = record.and_then(|record| record.trigger);
        let is_own = trigger.is_none_or(|trigger| trigger == RollbackTrigger::Controller);
        if !is_own || !t.rebooted && self.has_new_boot_id() {
            t.failed_checks = None;
        }

        if self.needs_rollback_reboot(&t) {
            self.prepare_rollback_reboot(t)
        } else {
            self.move_to(t, Phase::RollbackVerifying)
        }
    }

    /// Returns true if the restored host still runs a part of the update.
    fn needs_rollback_reboot(&self, t: &UpdateTransaction) -> bool {
        let booted_update = t.rebooted && !has_fallen_back(t);
        let is_required = t.rollback_request().is_some() && self.wants_reboot();
        let rollback = t.rollback.as_ref();
        rollback.is_some_and(|r| !r.rebooted && (r.needs_reboot || booted_update || is_required))
    }

    /// Returns true if the packages are restored, and a reboot has not been tried yet.
    pub(super) fn may_reboot_for_rollback(&self) -> bool {
        let t = self.transaction;
        let rollback = t.rollback.as_ref();
        t.reboot != Reboots::Never
            && rollback.is_some_and(|r| r.outcome == RollbackOutcome::Restored && !r.rebooted)
    }

    /// Returns the first step toward the reboot of a restored host.
    pub(super) fn prepare_rollback_reboot(&self, mut t: UpdateTransaction) -> NextStep {
        t.rollback.get_or_insert_default().needs_reboot = true;
        if self.node.cordon == NodeCordon::Ours && !self.must_release_vip() {
            self.after_isolation(t)
        } else {
            self.isolate(t)
        }
    }

    /// Returns the next step of the drain before the reboot of a rollback. The reboot overrides a
    /// PDB only after the timeout, and only for pods that serve no requests.
    pub(super) fn on_rollback_draining(&self) -> NextStep {
        let mut t = self.transaction.clone();
        t.remaining_pods = None;
        if self.node.cordon == NodeCordon::No {
            return NextStep::Act(PlanAction::Cordon);
        }

        if let Some(evict) = self.evict() {
            if !self.is_past_deadline() {
                return evict;
            }

            let (reason, message) = self.drain_obstacle();
            let is_unserved = !self.node.ready
                || self.drain_observation().is_some_and(|pods| pods.ready == 0)
                || matches!(self.node.health, Some(Verdict::Failed(Fault::Network, _)));
            if !is_unserved && !self.ctx.spec.drain.force_reboot {
                let has_verdict = !matches!(self.node.health, None | Some(Verdict::Waiting(_)));
                return if has_verdict || self.is_overdue_by(OVERRIDE_CHECK_TIME) {
                    self.abandon_reboot(reason, &message)
                } else {
                    CHECK_HEALTH
                };
            }
            t.remaining_pods = Some(truncate_message(&message));
        }

        // The timer of a trial would reboot the host regardless of a blocker.
        if let Some(status) = self.status.filter(|_| !self.is_timer_running()) {
            if let Some(blocker) = &status.reboot.blocked_by {
                return self.abandon_reboot(Reason::RebootBlocked, blocker);
            }
            if let Some(inhibitor) = &status.reboot_inhibitor {
                return self.abandon_reboot(Reason::Deferred, inhibitor);
            }
        }

        t.rollback.get_or_insert_default().rebooted = true;
        self.enter_disruptive_phase(t, Phase::RollbackRebooting)
    }

    pub(super) fn on_rollback_rebooting(&self) -> NextStep {
        match self.agent_outcome() {
            _ if self.has_new_boot_id() => {
                self.move_to(self.transaction.clone(), Phase::RollbackVerifying)
            }
            Outcome::Failed | Outcome::Crashed => self.abandon_reboot(
                Reason::RebootFailed,
                &self.agent_message("the command failed"),
            ),
            _ => self.await_reboot(),
        }
    }

    /// Returns the step into `Broken` for a restored host whose reboot must wait for other nodes.
    pub(super) fn postpone_reboot(&self, cause: &str) -> NextStep {
        let message = format!("the reboot of the restored host waits: {cause}");
        let mut t = with_outcome(
            without_evidence(self.transaction.clone()),
            RollbackOutcome::Restored,
            Some(&message),
        );
        t.rollback.get_or_insert_default().needs_reboot = true;
        self.move_to(t, Phase::Broken)
    }

    fn abandon_reboot(&self, reason: Reason, cause: &str) -> NextStep {
        self.fail_rollback(reason, &format!("cannot reboot the restored host: {cause}"))
    }

    fn fail_rollback(&self, reason: Reason, message: &str) -> NextStep {
        let t = self.failed(reason, message);
        let t = with_outcome(t, RollbackOutcome::Failed, Some(message));
        self.move_to(t, Phase::RollbackVerifying)
    }

    /// Returns the step of a node that has passed the checks before the uncordon.
    pub(super) fn after_verification(&self) -> NextStep {
        let t = self.transaction.clone();
        if t.unproven && !t.is_reinstallation() && t.rollback.is_none() && !self.has_harmed() {
            let message = "a check failed for minutes, and then passed without a rollback";
            let failed = self.failed(Reason::HealthCheckFailed, message);
            if failed.failure != t.failure {
                return match self.plan_rollback(failed) {
                    Ok(t) => self.begin_rollback(t),
                    Err(t) => self.move_to(*t, Phase::Verifying),
                };
            }
        }
        if self.is_timer_running() {
            return self.move_to(t, Phase::Confirming);
        }

        self.leave_checks(t)
    }

    /// Returns the step toward the uncordon, or toward the next trial while the node is drained.
    fn leave_checks(&self, t: UpdateTransaction) -> NextStep {
        let retrial = t.retrial.as_ref();

        // Only the checks that failed can show that the rollback has helped.
        let has_helped = t.rollback_outcome() == Some(RollbackOutcome::Restored)
            && t.failed_checks == Some(CheckGroup::Node);
        let has_next_trial = if has_helped {
            // The second failure of a single package ends the experiment.
            retrial.is_none_or(|r| r.partial || !r.repeats || t.packages.len() > 1)
        } else {
            t.failure.is_none()
                && retrial.is_some_and(|r| r.partial && r.kind == RetrialKind::Drained)
        };

        let phase = if has_next_trial && self.ctx.has_other_schedulable_node(self.node) {
            Phase::PreparingTrial
        } else {
            Phase::Recovering
        };
        self.move_to(if has_helped { concluded(t) } else { t }, phase)
    }

    pub(super) fn on_confirming(&self) -> NextStep {
        let phase = match self.trial_state() {
            Some(TrialState::Disarmed) => return self.leave_checks(self.transaction.clone()),
            Some(TrialState::Running) if self.is_past_deadline() => Phase::Broken,
            Some(TrialState::Running) => return self.keep_waiting(),
            _ => Phase::Verifying,
        };
        self.move_to(self.transaction.clone(), phase)
    }

    /// Returns the step that replaces an update with the next trial of its versions, while the node is
    /// still drained. If the trial cannot start now, the node serves until the scheduler starts it.
    pub(super) fn on_preparing_trial(&self) -> NextStep {
        let (t, node, ctx) = (self.transaction, self.node, self.ctx);
        let is_ready = self.is_recorded() && experiment::due_ban(ctx).is_none();
        if !is_ready && !self.is_past_deadline() {
            return self.keep_waiting();
        }

        let scope = ctx.rules.node_scope(node);
        let is_open = !matches!(scope.group.gate, WindowGate::Closed(_))
            || scope.fix.is_released()
            || node.has_fresh_request(ctx.now);
        let may_start =
            is_open && is_ready && hold_reasons(ctx.input.spec, &node.node, ctx.now).is_empty();

        let suspect = experiment::due_trial(node, ctx).filter(|suspect| {
            may_start
                && suspect.attempt(&t.id).is_some()
                && experiment::trial_kind(node, suspect, ctx) == RetrialKind::Drained
        });
        match suspect.zip(self.status) {
            Some((suspect, status)) => {
                let trial = UpdateTransaction {
                    baseline: t.baseline.clone(),
                    overwritten_metadata: t.overwritten_metadata.clone(),
                    ..experiment::trial_transaction(node, status, suspect, ctx)
                };
                self.move_to(trial, Phase::Checking)
            }
            None => self.move_to(t.clone(), Phase::Recovering),
        }
    }

    /// Returns the earlier update that is the likely cause if the node fails after the reboot. That update
    /// has a package that awaits the reboot and is banned, or is unproven while this update installs
    /// nothing. A kernel does not count, because its trial boot falls back.
    pub(super) fn activated_update(&self) -> Option<TransactionId> {
        let t = self.transaction;
        let mut reboots = self.ctx.canary.awaiting_reboot.iter();
        let deferred = reboots.find(|deferred| deferred.node == self.node.name());
        let deferred = deferred.filter(|_| t.retrial.is_none() && t.request.is_none())?;

        // The records start with the newest, so the first version of each package is installed.
        let mut names = HashSet::new();
        let records = self.status?.rollbacks.iter();
        let (record, is_banned) = records
            .filter(|record| record.state == RecordState::Available)
            .flat_map(|record| record.packages.iter().map(move |package| (record, package)))
            .filter(|&(_, package)| {
                let version = Version::Package(package.clone());
                names.insert(package.name())
                    && deferred.versions.contains(&version)
                    && !versions::is_kernel(&version)
            })
            .map(|(record, package)| (record, self.ctx.rules.is_banned(package)))
            .min_by_key(|(_, is_banned)| !is_banned)?;
        (is_banned || t.work == Work::Reboot).then(|| record.transaction.clone())
    }

    fn rollback_record(&self) -> Option<&RollbackRecord> {
        self.node
            .rollback_record(&self.transaction.rollback_target().transaction)
    }

    fn trial_state(&self) -> Option<TrialState> {
        Some(self.status?.boot.as_ref()?.trial.as_ref()?.state)
    }

    fn is_timer_running(&self) -> bool {
        self.trial_state() == Some(TrialState::Running)
    }

    /// Returns true if this update has booted a kernel that is not the default yet.
    fn is_on_trial(&self) -> bool {
        self.transaction.rebooted
            && (self.is_timer_running() || self.trial_state() == Some(TrialState::Disarmed))
    }
}

/// Continues a rollback without the packages. The previous kernel is still the default.
fn only_kernel(t: UpdateTransaction, obstacle: &str) -> UpdateTransaction {
    let message = format!("only the kernel, because the packages remain installed ({obstacle})");
    with_outcome(t, RollbackOutcome::Restored, Some(&message))
}

fn has_fallen_back(t: &UpdateTransaction) -> bool {
    t.rollback.iter().any(|rollback| rollback.fell_back)
}
