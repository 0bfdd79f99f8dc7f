//! The steps of an update that end a trial boot, and that roll a host back.
//!
//! A rollback reuses the phases of the update. The outcome of the rollback determines what follows
//! a drain: `RollingBack` if the outcome is `Pending`, and `Rebooting` if it is `Restored`.

use jiff::{SignedDuration, Timestamp};
use updates_api::Verdict;
use updates_api::api::{
    Outcome, Phase, Reason, Reboots, RecordState, Rollback, RollbackOutcome, RollbackRecord,
    RollbackTrigger, Rollbacks, TrialState, UpdateTransaction, Version,
};
use updates_api::{NodeCordon, PackageName, UpdateImpact, UpdateItem};

use super::{ActiveUpdate, truncate_message};
use crate::plan::{Ban, BanCause, NextStep};

/// Returns true if a rollback is repairing a host, so that no obstacle may abort the transaction.
/// A requested rollback of an idle node can be aborted until it modifies the host.
pub(super) fn is_repair(t: &UpdateTransaction) -> bool {
    let is_active = matches!(
        t.rollback_outcome(),
        Some(RollbackOutcome::Pending | RollbackOutcome::Restored)
    );
    is_active && (t.host_modified || t.failure.is_some())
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

pub(super) fn is_kernel(package: &PackageName) -> bool {
    UpdateImpact::of_package(package.name()) == Some(UpdateImpact::Kernel)
}

impl ActiveUpdate<'_, '_> {
    /// Returns the step that starts or resumes a rollback for a cause other than a failed check.
    pub(super) fn interrupt_for_rollback(&self) -> Option<NextStep> {
        let t = self.transaction;
        if t.phase == Phase::Finalizing {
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
                    self.progress.map(|_| self.drain_for_rollback(t.clone()))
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

        Some(self.drain_for_rollback(UpdateTransaction {
            rollback: Some(Rollback {
                request: Some(request.clone()),
                ..Rollback::default()
            }),
            ..self.failed(Reason::RolledBack, "an administrator requested a rollback")
        }))
    }

    /// Fails an update that the host has rolled back without the controller.
    fn follow_host_rollback(&self) -> Option<NextStep> {
        let (message, is_fault) = match self.rollback_record()?.trigger? {
            RollbackTrigger::Controller => return None,
            RollbackTrigger::Local => ("an administrator rolled back on the host", false),
            RollbackTrigger::ApiFailed => ("the Kubernetes API failed after the update", true),
            RollbackTrigger::ConnectionLost => (
                "the host lost the Kubernetes API or the controller after the update",
                self.has_watched(self.ctx.spec.timeouts.verify.get()),
            ),
        };

        let mut t = self.failed(Reason::RolledBack, message);
        t.rollback = Some(Rollback::default());
        t.fault_observed |= is_fault;
        t.recovering = false;
        Some(self.move_to(t, Phase::RollingBack))
    }

    /// Fails an update whose host has returned from a trial boot to its previous kernel.
    fn follow_fallback(&self) -> Option<NextStep> {
        let status = self.status.filter(|_| self.has_new_boot_id())?;
        let trial = status.boot.as_ref()?.trial.as_ref()?;
        let cause = match trial.state {
            _ if self.transaction.kernel.as_ref() != Some(&trial.kernel) => return None,
            TrialState::BootFailed => "the trial boot failed",
            TrialState::Unconfirmed => "the trial boot was not confirmed",
            TrialState::Armed | TrialState::Running | TrialState::Disarmed => return None,
        };
        let booted = status.wrong_kernel(Some(&trial.kernel))?;

        let mut t = self.failed(Reason::RebootFailed, &format!("{booted}, because {cause}"));
        t.fault_observed |= trial.state == TrialState::BootFailed;
        t.rollback = Some(Rollback {
            fell_back: true,
            ..Rollback::default()
        });
        Some(match self.rollback_obstacle() {
            None => self.drain_for_rollback(t),
            Some(obstacle) => self.restore_only_kernel(t, obstacle),
        })
    }

    /// Rolls back a failed installation after which the host works, but must not reboot.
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
        let is_damaged = !t.reboot_was_blocked && self.status?.reboot.blocked_by.is_some();
        // The update agent attempts its own repair before it reports a result.
        let is_final = t.phase == Phase::Verifying && self.agent_outcome() != Outcome::Running;

        (has_failed && is_damaged && is_final && self.rollback_obstacle().is_none()).then(|| {
            self.drain_for_rollback(UpdateTransaction {
                rollback: Some(Rollback::default()),
                fault_observed: true,
                ..t.clone()
            })
        })
    }

    /// Returns the next attempt to recover a node that fails `checks`. Returns `None` if the node
    /// has more time, or if nothing is left to try.
    pub(super) fn recover_from(&self, checks: &str) -> Option<NextStep> {
        if !self.is_failure_lasting() {
            return None;
        }

        let mut t = self.failed(Reason::HealthCheckFailed, checks);
        match t.rollback_outcome() {
            None | Some(RollbackOutcome::Impossible) => {
                // An alert can start and end for reasons that are unrelated to the node.
                t.fault_observed |= matches!(self.node.health, Some(Verdict::Failed(..)))
                    || self.host_problem().is_some();
                self.begin_rollback(t)
            }
            // A reboot clears what the bad version left in the kernel, such as packet filters.
            Some(RollbackOutcome::Restored)
                if t.reboot != Reboots::Never
                    && t.rollback.as_ref().is_some_and(|r| !r.rebooted) =>
            {
                Some(self.drain_for_rollback(self.transaction.clone()))
            }
            Some(RollbackOutcome::Restored) => {
                let t = with_outcome(t, RollbackOutcome::Ineffective, Some(checks));
                Some(self.move_to(t, Phase::Broken))
            }
            Some(_) => None,
        }
    }

    /// Returns true if this controller has seen the node fail for at least half of its timeout. A
    /// deadline also passes during an outage, after which every node needs time to recover.
    fn is_failure_lasting(&self) -> bool {
        let t = self.transaction;
        let timeouts = &self.ctx.spec.timeouts;
        let timeout = if t.recovering {
            timeouts.workloads
        } else {
            timeouts.verify
        };

        if t.phase == Phase::Broken {
            self.progress.is_some() && self.has_elapsed(self.node.quiet_since, timeout.get() / 2)
        } else {
            self.is_past_deadline() && self.has_watched(timeout.get() / 2)
        }
    }

    fn begin_rollback(&self, mut t: UpdateTransaction) -> Option<NextStep> {
        let is_first_attempt = t.rollback.replace(Rollback::default()).is_none();
        let Some(obstacle) = self.rollback_obstacle() else {
            return Some(self.drain_for_rollback(t));
        };
        if self.is_on_trial() {
            return Some(self.restore_only_kernel(t, obstacle));
        }

        let is_expected =
            self.ctx.spec.host.rollback == Rollbacks::Automatic && self.rollback_record().is_some();
        (is_first_attempt && is_expected).then(|| {
            let t = with_outcome(t, RollbackOutcome::Impossible, Some(obstacle));
            self.move_to(t, Phase::Broken)
        })
    }

    /// Returns the reason why the packages of this update cannot be rolled back automatically.
    fn rollback_obstacle(&self) -> Option<&str> {
        // The default settings, which replace an invalid spec, must not enable a rollback.
        let of_spec = self.ctx.input.spec.map(|spec| &spec.host);
        let rules = of_spec.or(self.node.spec().map(|spec| &spec.host));
        if rules.is_some_and(|rules| rules.rollback == Rollbacks::Manual) {
            return Some("spec.host.rollback is manual");
        }

        let record = self.rollback_record();
        if record.is_some_and(|record| record.state == RecordState::Available) {
            return None;
        }
        let message = record.and_then(|record| record.message.as_deref());
        Some(message.unwrap_or("the host has no previous packages for this update"))
    }

    /// Continues a rollback without the packages. The previous kernel is still the default.
    fn restore_only_kernel(&self, t: UpdateTransaction, obstacle: &str) -> NextStep {
        let message =
            format!("only the kernel, because the packages remain installed ({obstacle})");
        let mut t = with_outcome(t, RollbackOutcome::Restored, Some(&message));
        t.recovering = false;

        if self.is_on_trial() {
            self.drain_for_rollback(t)
        } else {
            self.move_to(t, Phase::Verifying)
        }
    }

    fn drain_for_rollback(&self, mut t: UpdateTransaction) -> NextStep {
        t.recovering = false;
        if self.must_release_vip() {
            self.move_to(t, Phase::ReleasingVip)
        } else {
            self.continue_without_vip(t)
        }
    }

    /// Returns the step after the drain of a rollback.
    pub(super) fn after_rollback_drain(&self, mut t: UpdateTransaction) -> NextStep {
        if t.rollback_outcome() == Some(RollbackOutcome::Pending) {
            return self.enter_disruptive_phase(t, Phase::RollingBack);
        }

        // The timer of a trial would reboot the host regardless of a blocker.
        if let Some(status) = self.status.filter(|_| !self.is_timer_running()) {
            if let Some(blocker) = &status.reboot.blocked_by {
                return self.abandon_reboot(Reason::RebootBlocked, blocker);
            }
            if let Some(inhibitor) = &status.reboot_inhibitor {
                return self.abandon_reboot(Reason::RebootInhibited, inhibitor);
            }
        }

        t.rollback.get_or_insert_default().rebooted = true;
        self.enter_disruptive_phase(t, Phase::Rebooting)
    }

    /// Returns the step of a repair at an obstacle that would abort an update. The bad update may
    /// have caused the obstacle, so the packages are always restored.
    pub(super) fn pass_obstacle(&self, reason: Reason, message: &str) -> NextStep {
        let t = self.transaction;
        let is_pending = t.rollback_outcome() == Some(RollbackOutcome::Pending);
        // After the reboot of the update, the remaining pods have started on the faulty system.
        let overrides_pods = matches!(reason, Reason::PodDisruptionBudget | Reason::DrainFailed)
            && self.node.cordon != NodeCordon::No
            && (t.rebooted || !self.node.ready);

        match t.phase {
            Phase::ReleasingVip => self.continue_without_vip(t.clone()),
            Phase::PreparingDrain if is_pending => self.move_to(t.clone(), Phase::RollingBack),
            Phase::Draining if is_pending || overrides_pods => {
                self.after_rollback_drain(UpdateTransaction {
                    remaining_pods: Some(truncate_message(message)),
                    ..t.clone()
                })
            }
            _ => self.abandon_reboot(reason, message),
        }
    }

    pub(super) fn abandon_reboot(&self, reason: Reason, cause: &str) -> NextStep {
        self.fail_rollback(reason, &format!("cannot reboot the restored host: {cause}"))
    }

    fn fail_rollback(&self, reason: Reason, message: &str) -> NextStep {
        let t = self.failed(reason, message);
        let t = with_outcome(t, RollbackOutcome::Failed, Some(message));
        self.move_to(t, Phase::Verifying)
    }

    pub(super) fn on_rolling_back(&self) -> NextStep {
        let t = self.transaction;
        let message = match self.agent_outcome() {
            Outcome::Done => return self.after_restore(),
            Outcome::Running if !self.is_silent() => return self.keep_waiting(),
            // The rollback resumes when the update agent returns.
            Outcome::Running if self.progress.is_none() || !self.node.ready => {
                return self.move_to(t.clone(), Phase::Broken);
            }
            Outcome::Running => "the rollback stopped making progress".to_owned(),
            Outcome::Failed | Outcome::Crashed => self.agent_message("cannot restore the packages"),
        };

        if t.rollback_request().is_none() && (self.is_on_trial() || self.has_fallen_back()) {
            self.restore_only_kernel(t.clone(), &message)
        } else {
            self.fail_rollback(Reason::RollbackFailed, &message)
        }
    }

    fn after_restore(&self) -> NextStep {
        let mut t = with_outcome(self.transaction.clone(), RollbackOutcome::Restored, None);
        let boot = self.status.and_then(|status| status.boot_id.as_ref());
        let restored_in = self.rollback_record().and_then(|r| r.boot_id.as_ref());
        let has_rebooted = restored_in.is_some() && restored_in != boot;
        t.rollback.get_or_insert_default().rebooted = has_rebooted;

        let booted_update = t.rebooted && !self.has_fallen_back();
        let is_required = t.rollback_request().is_some() && self.wants_reboot();
        if !has_rebooted && (booted_update || is_required) {
            self.drain_for_rollback(t)
        } else {
            self.move_to(t, Phase::Verifying)
        }
    }

    /// Returns the step of a node that has passed the checks before the uncordon.
    pub(super) fn after_verification(&self) -> NextStep {
        let mut t = self.transaction.clone();
        // A host that was only slow is no evidence against the update.
        t.fault_observed &= t.rollback.is_some();

        if self.is_timer_running() {
            self.move_to(t, Phase::Confirming)
        } else {
            self.move_to(t, Phase::Recovering)
        }
    }

    pub(super) fn on_confirming(&self) -> NextStep {
        let phase = match self.trial_state() {
            Some(TrialState::Disarmed) => Phase::Recovering,
            Some(TrialState::Running) if self.is_past_deadline() => Phase::Broken,
            Some(TrialState::Running) => return self.keep_waiting(),
            _ => Phase::Verifying,
        };
        self.move_to(self.transaction.clone(), phase)
    }

    /// Returns the unwritten bans of a node that failed with an update and is healthy without it.
    /// Any other version of the update remains suspect.
    pub(super) fn bans_after_rollback(&self) -> Option<Ban> {
        let t = self.transaction;
        let name = self.node.name();
        // A crash can be a power failure, so a crash is no evidence.
        let failure = t.failure.as_ref().filter(|f| f.reason != Reason::Crashed)?;
        if !t.fault_observed
            || t.rollback_outcome() != Some(RollbackOutcome::Succeeded)
            || t.rollback_request().is_some()
        {
            return None;
        }

        let restored = self
            .rollback_record()
            .filter(|record| record.state == RecordState::Restored && !self.has_fallen_back());
        let is_suspect = |package: &PackageName| match restored {
            Some(record) => !package.is_k3s_update() && record.packages.contains(package),
            None => is_kernel(package),
        };

        let mut suspects = self.ctx.canary.active_suspects();
        let suspect =
            suspects.find(|suspect| suspect.node == name && suspect.transaction == t.id)?;
        let bans = suspect.versions.iter().filter_map(|version| match version {
            Version::Package(p) if is_suspect(p) && !self.ctx.rules.is_banned(p) => {
                Some(UpdateItem::Package(p.clone()))
            }
            _ => None,
        });

        // The history has the remaining lines and checks.
        let cause = failure.message.split(['\n', ';']).next()?;
        let bans: Vec<_> = bans.collect();
        (!bans.is_empty()).then(|| Ban {
            cause: BanCause::Rollback,
            bans,
            node: name.to_owned(),
            message: format!("rolled back: {cause:.200}"),
        })
    }

    /// Returns true if this controller has had a view of the update for at least `span`.
    pub(super) fn has_watched(&self, span: SignedDuration) -> bool {
        self.has_elapsed(self.node.watched_since, span)
    }

    fn has_elapsed(&self, since: Option<Timestamp>, span: SignedDuration) -> bool {
        since.is_some_and(|since| self.ctx.now.duration_since(since) >= span)
    }

    fn rollback_record(&self) -> Option<&RollbackRecord> {
        let target = self.transaction.rollback_target().transaction;
        let mut records = self.status?.rollbacks.iter();
        records.find(|record| record.transaction == target)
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

    fn has_fallen_back(&self) -> bool {
        self.transaction.rollback.iter().any(|r| r.fell_back)
    }
}
