//! Starts the rollback of a failed update, and follows the step `RollingBack`.

use std::collections::BTreeSet;

use crate::due::undo;
use jiff::SignedDuration;
use updates_api::api::{
    Change, DrainMode, Outcome, Period, PeriodResult, Phase, Reason, Reboots, RecordState,
    RollbackOutcome, RollbackTrigger, Rollbacks, Step, TrialBootState, UpdateTransaction, Version,
    Work,
};
use updates_api::{NodeCordon, TransactionId};

use super::route::Route;
use super::{ActiveUpdate, RESTART_TIME, store, wait_until};
use crate::node_status::hold_reasons;
use crate::plan::NextStep;

const NO_RECORD_MESSAGE: &str = "the host has no previous packages for this update";

impl ActiveUpdate<'_, '_> {
    /// Returns the step that starts or resumes a rollback for a cause other than a failed check.
    pub(super) fn interrupt_for_rollback(&self) -> Option<NextStep> {
        if self.transaction.phase() == Phase::Finalizing {
            return None;
        }

        self.accept_request()
            .or_else(|| match self.transaction.rollback_outcome() {
                None | Some(RollbackOutcome::Impossible) => self
                    .follow_host_rollback()
                    .or_else(|| self.follow_fallback())
                    .or_else(|| self.accept_late_boot())
                    .or_else(|| self.undo_damage()),
                Some(_) => self.resume_rollback(),
            })
    }

    /// Continues the rollback of a `Broken` node if the update agent has returned, if the quorum allows the
    /// postponed reboot, or if an administrator has asked to try a blocked reboot again.
    fn resume_rollback(&self) -> Option<NextStep> {
        let mut t = self.transaction.clone();
        let broken_at = t.periods.last()?.since.0;
        if t.last_rollback()?.lacks_reboot()
            && self.node.has_fresh_request(self.ctx.now)
            && self.node.run_requested > Some(broken_at)
        {
            t.next = Route::reboot(DrainMode::Rollback).steps();
        }

        let can_resume = t.is_broken()
            && (t.has_step(Phase::RollingBack) && self.progress.is_some()
                || t.has_step(Phase::Rebooting)
                    && self.is_locked()
                    && self.ctx.quorum_hold(self.node).is_none());
        if !can_resume {
            return None;
        }

        let rollback = t.last_rollback()?;
        let period = Period {
            versions: rollback.versions.clone(),
            ..self.new_period(&t, rollback.change)
        };
        t.periods.push(period);
        Some(self.next_step(t))
    }

    /// Starts a requested rollback within this transaction, which might otherwise never end.
    pub(super) fn accept_request(&self) -> Option<NextStep> {
        let t = self.transaction;
        let request = self.node.request?;
        let target = &request.rollback.as_ref()?.transaction;

        let is_rolling_back = matches!(
            t.rollback_outcome(),
            Some(RollbackOutcome::Pending | RollbackOutcome::Restored)
        );
        let may_start = t.is_broken()
            || self.is_held() && !self.is_untouched()
            || *target == t.id
                && matches!(t.step, Step::Verifying | Step::Recovering)
                && !is_rolling_back;
        let was_tried = t.rollback_request() == Some(request)
            || self
                .status?
                .history
                .iter()
                .any(|run| run.is_result_of(request));
        if !may_start || was_tried || !request.is_valid_at(self.ctx.now) {
            return None;
        }

        let t = UpdateTransaction {
            request: Some(request.clone()),
            ..self.failed(Reason::RolledBack, "an administrator requested a rollback")
        };
        Some(self.begin_rollback(t, Change::ManualRollback, vec![target.clone()]))
    }

    /// Fails an update that the host has rolled back without the controller.
    fn follow_host_rollback(&self) -> Option<NextStep> {
        let mut updates = self.candidates(self.transaction);
        updates.retain(|update| self.host_trigger(update).is_some());

        let (change, message) = match self.host_trigger(updates.first()?)? {
            RollbackTrigger::Controller => return None,
            RollbackTrigger::Local => (
                Change::ManualRollback,
                "an administrator rolled back on the host",
            ),
            RollbackTrigger::ApiFailed => (
                Change::GuardRollback,
                "the Kubernetes API failed after the update",
            ),
            RollbackTrigger::ConnectionLost => (
                Change::GuardRollback,
                "the host lost the Kubernetes API or the controller after the update",
            ),
        };
        let mut t = self.failed(Reason::RolledBack, message);

        // The guard undoes earlier updates only if the rollback of this update has not helped.
        if updates.len() > 1 && updates.first() == Some(&t.id) {
            t.periods.push(Period {
                versions: self.removed_versions(&t, &[updates.remove(0)]),
                result: PeriodResult::NodeFailed,
                booted: true,
                ..self.new_period(&t, change)
            });
        }

        t.periods.push(self.new_period(&t, change));
        Some(self.follow(
            t,
            Route {
                change: Some(Step::RollingBack { updates }),
                ..Route::default()
            },
        ))
    }

    /// Returns the cause of a rollback of `update` that the controller has not started.
    fn host_trigger(&self, update: &TransactionId) -> Option<RollbackTrigger> {
        self.node
            .rollback_record(update)?
            .trigger
            .filter(|trigger| *trigger != RollbackTrigger::Controller)
    }

    /// Fails an update whose host has returned from a trial boot to its previous kernel.
    fn follow_fallback(&self) -> Option<NextStep> {
        let (t, status) = (self.transaction, self.status?);
        let trial_boot = status.boot.as_ref()?.trial_boot.as_ref()?;
        if !t.rebooted()
            || !self.has_booted_since(t.periods.first())
            || t.kernel.as_ref() != Some(&trial_boot.kernel)
        {
            return None;
        }

        let cause = match trial_boot.state {
            TrialBootState::BootFailed => "the trial boot failed",
            TrialBootState::Unconfirmed => "the trial boot was not confirmed",
            TrialBootState::Armed | TrialBootState::Running | TrialBootState::Disarmed => {
                return None;
            }
        };
        let booted = status.wrong_kernel(Some(&trial_boot.kernel))?;

        let mut t = self.failed(Reason::RebootFailed, &format!("{booted}, because {cause}"));
        if trial_boot.state == TrialBootState::BootFailed {
            t.periods.first_mut()?.result = PeriodResult::NodeFailed;
        }
        self.roll_back(t, Change::Fallback)
    }

    /// Rolls back an installation after which the host must not reboot, or a failed update whose
    /// update agent has returned. A node that has recovered by itself is also rolled back, because
    /// an administrator may have repaired the node.
    fn undo_damage(&self) -> Option<NextStep> {
        let t = self.transaction;
        let reason = &t.failure.as_ref()?.reason;
        if t.step != Step::Verifying {
            return None;
        }

        // The update agent attempts its own repair before it reports a result.
        let has_result = self.progress?.outcome != Outcome::Running;

        let t = match (t.is_broken(), has_result) {
            (true, _) if self.has_harmed() && (has_result || self.quiet_time() >= RESTART_TIME) => {
                t.clone()
            }
            (false, true)
                if self.is_damaged() && t.periods.first()?.result == PeriodResult::Pending =>
            {
                let t = self.with_result(t.clone(), PeriodResult::NodeFailed);
                return self
                    .roll_back(t.clone(), Change::Rollback)
                    .or_else(|| Some(store(self.refuse_rollback(t))));
            }
            (false, true) if *reason == Reason::HealthCheckFailed => t.clone(),
            _ => return None,
        };
        self.roll_back(t, Change::Rollback)
    }

    /// Returns true if a failed installation has left the host unable to reboot.
    fn is_damaged(&self) -> bool {
        let has_failed = self.transaction.failure.as_ref().is_some_and(|failure| {
            matches!(
                failure.reason,
                Reason::InstallFailed
                    | Reason::HostProblem
                    | Reason::PackageManagerLocked
                    | Reason::Crashed
            )
        });
        has_failed && !self.was_reboot_blocked() && self.is_reboot_blocked()
    }

    /// Returns true if the update has failed in a way that its changes can have caused.
    pub(super) fn has_harmed(&self) -> bool {
        self.transaction
            .failure
            .iter()
            .map(|failure| &failure.reason)
            .any(|reason| reason.is_harmful() || *reason == Reason::NodeNotReady)
    }

    /// Returns the updates that can have caused a failure of `t`, newest first.
    fn candidates(&self, t: &UpdateTransaction) -> Vec<TransactionId> {
        let own = t.installs().then(|| t.id.clone());
        let earlier = self
            .node
            .spec()
            .into_iter()
            .flat_map(|spec| spec.earlier_candidates(t));
        own.into_iter().chain(earlier).collect()
    }

    /// Starts the rollback of the newest change. Returns `None` if that change cannot be undone.
    pub(super) fn roll_back(&self, mut t: UpdateTransaction, change: Change) -> Option<NextStep> {
        // The settings can allow a rollback that they did not allow at the time of a late failure.
        if let (Work::Check, Some(failure)) = (t.work, t.late_failure()) {
            let software = self.node.software();
            let updates = software.reversible_updates(&failure.versions, self.ctx.input);
            return (!updates.is_empty()).then(|| self.begin_rollback(t, change, updates));
        }

        let leaves_kernel = change == Change::Fallback || self.is_in_trial_boot();

        let obstacle = match self.candidates(&t).into_iter().next() {
            _ if t.work == Work::Reinstall => "the node had failed before this installation",
            // The newest change of a reboot is its kernel.
            Some(update) if t.installs() || !leaves_kernel => match self.rollback_obstacle(&update)
            {
                None => return Some(self.begin_rollback(t, change, vec![update])),
                Some(obstacle) => obstacle,
            },
            _ => NO_RECORD_MESSAGE,
        };
        if !leaves_kernel {
            return None;
        }

        t.periods.push(self.new_period(&t, change));
        Some(self.leave_kernel(t, obstacle))
    }

    /// Starts the rollback of all other candidates, after the rollback of the newest change has not helped.
    pub(super) fn roll_back_further(&self, t: &UpdateTransaction) -> Option<NextStep> {
        let last = t.periods.last()?;
        let is_first = t
            .periods
            .iter()
            .filter(|p| p.change.rolls_back() && p.result.has_failed())
            .count()
            == 1;
        if !is_first
            || !last.change.rolls_back()
            || !last.result.has_failed()
            || last.change == Change::ManualRollback
        {
            return None;
        }

        // The rollback has helped if a failed probe passes again, regardless of any workload.
        let first = t.periods.first()?.result;
        let has_helped = last.result.is_workload_failure()
            && !first.is_workload_failure()
            && !first.failed_after_uncordon();
        if has_helped
            || !hold_reasons(self.ctx.input.spec, &self.node.node, self.ctx.now).is_empty()
        {
            return None;
        }

        let updates = match t.late_failure() {
            Some(failure) => self.node.software().reversible_updates(
                &undo::other_candidates(self.node, failure, self.ctx.input),
                self.ctx.input,
            ),
            None => self.node.spec()?.earlier_candidates(t),
        };
        let is_possible = updates
            .iter()
            .any(|update| self.rollback_obstacle(update).is_none());
        is_possible.then(|| self.begin_rollback(t.clone(), Change::Rollback, updates))
    }

    /// Returns `t` with the reason why the host cannot undo its installation.
    pub(super) fn refuse_rollback(&self, mut t: UpdateTransaction) -> UpdateTransaction {
        if self.is_automatic()
            && self.node.rollback_record(&t.id).is_some()
            && let Some(obstacle) = self.rollback_obstacle(&t.id)
        {
            t.periods.push(Period {
                result: PeriodResult::ChangeRefused,
                failure: Some(self.new_failure(Reason::BlockedOnHost, obstacle)),
                ..self.new_period(&t, Change::Rollback)
            });
        }
        t
    }

    fn is_automatic(&self) -> bool {
        self.node.rollback_policy(self.ctx.input.spec) == Rollbacks::Automatic
    }

    /// Returns the reason why the packages of `update` cannot be rolled back automatically.
    fn rollback_obstacle(&self, update: &TransactionId) -> Option<&str> {
        if !self.is_automatic() {
            return Some("spec.host.rollback is manual");
        }

        let record = self.node.rollback_record(update);
        if record.is_some_and(|record| record.state == RecordState::Available) {
            return None;
        }
        let message = record.and_then(|record| record.message.as_deref());
        Some(message.unwrap_or(NO_RECORD_MESSAGE))
    }

    fn begin_rollback(
        &self,
        mut t: UpdateTransaction,
        change: Change,
        updates: Vec<TransactionId>,
    ) -> NextStep {
        let route = self.rollback_route(&t, updates);
        t.periods.push(self.new_period(&t, change));
        self.follow(t, route)
    }

    fn rollback_route(&self, t: &UpdateTransaction, updates: Vec<TransactionId>) -> Route {
        // An eviction would cure the application, and prove nothing about the update.
        let has_witness = t
            .periods
            .first()
            .is_some_and(|period| period.result == PeriodResult::ApplicationFailed);
        let drains =
            t.remaining_pods.is_some() || t.rebooted() || !has_witness && self.has_better_node();

        Route {
            drain: drains.then_some(DrainMode::Isolation),
            change: Some(Step::RollingBack { updates }),
            reboot: None,
        }
    }

    pub(super) fn on_rolling_back(&self, updates: &[TransactionId]) -> NextStep {
        let t = self.transaction;
        let message = match self.agent_outcome() {
            Outcome::Done if self.is_damaged() => "the host is still damaged".to_owned(),
            Outcome::Done => return self.after_restore(updates),
            Outcome::Running if !self.is_silent() => return self.keep_waiting(),
            Outcome::Running if self.progress.is_none() || !self.node.ready => {
                return self.await_repair(t.clone(), self.rollback_route(t, updates.to_vec()));
            }
            Outcome::Running => "the rollback stopped making progress".to_owned(),
            Outcome::Failed | Outcome::Crashed => self.agent_message("cannot restore the packages"),
        };

        if t.rollback_request().is_none() && (self.is_in_trial_boot() || has_fallen_back(t)) {
            self.leave_kernel(t.clone(), &message)
        } else {
            self.include_later_updates(updates)
                .unwrap_or_else(|| self.fail_rollback(Reason::CommandFailed, &message))
        }
    }

    /// Repeats the refused rollback of a banned version together with all later updates, which can depend
    /// on that version. Their other packages are due again afterwards.
    fn include_later_updates(&self, refused: &[TransactionId]) -> Option<NextStep> {
        let t = self.transaction;
        let [update] = refused else {
            return None;
        };
        let is_refused =
            self.agent_outcome() == Outcome::Failed && self.rollback_obstacle(update).is_none();
        if t.work != Work::Rollback || t.request.is_some() || !is_refused {
            return None;
        }

        let mut updates: Vec<_> = self
            .node
            .software()
            .installed()
            .iter()
            .map(|later| later.period.transaction.clone())
            .take_while(|later| later != update)
            .collect();
        if updates.is_empty() {
            return None;
        }

        // The update agent distinguishes the two steps by their start, which the API stores in seconds.
        let earliest = t.since.0.checked_add(SignedDuration::from_secs(1)).ok()?;
        if self.ctx.now < earliest {
            return Some(wait_until(earliest));
        }

        updates.push(update.clone());
        let route = Route {
            drain: Some(DrainMode::Planned),
            change: Some(Step::RollingBack { updates }),
            reboot: None,
        };
        Some(self.follow(t.clone(), route))
    }

    fn after_restore(&self, updates: &[TransactionId]) -> NextStep {
        let mut t = self.transaction.clone();
        let removed = self.removed_versions(&t, updates);
        let restored_in: Vec<_> = updates
            .iter()
            .filter_map(|update| self.node.rollback_record(update)?.boot_id.as_ref())
            .collect();
        let has_rebooted =
            !restored_in.is_empty() && restored_in.iter().all(|boot| Some(*boot) != self.boot_id());
        let runs_update = t.rebooted() && !has_fallen_back(&t);

        if let Some(mut period) = t.periods.pop() {
            // An outage may have ended by itself if the guard was faster, or if the host has restarted.
            if period.change != Change::ManualRollback
                && updates
                    .iter()
                    .any(|update| self.host_trigger(update).is_some())
            {
                period.change = Change::GuardRollback;
            } else if !t.periods.iter().any(|p| p.booted)
                && self.has_booted_since(t.periods.first())
            {
                t.periods.push(Period {
                    booted: true,
                    ..self.new_period(&t, Change::UnplannedBoot)
                });
            }

            period.versions.extend(removed);
            period.booted = has_rebooted;
            // A boot before the restore has started the update again.
            if !has_rebooted && runs_update {
                period.boot_id = self.boot_id().cloned().or(period.boot_id);
            }
            t.periods.push(period);
        }

        let is_required =
            (t.work == Work::Rollback || t.rollback_request().is_some()) && self.wants_reboot();
        let reboot = (!has_rebooted && (runs_update || is_required)).then_some(DrainMode::Rollback);
        self.follow(
            t,
            Route {
                reboot,
                ..Route::default()
            },
        )
    }

    /// Returns the versions that the node no longer runs after the rollback of `updates`. The host's
    /// records can only select among the versions that the controller has told the node to install.
    fn removed_versions(
        &self,
        t: &UpdateTransaction,
        updates: &[TransactionId],
    ) -> BTreeSet<Version> {
        let mut removed = BTreeSet::new();
        for update in self
            .node
            .spec()
            .into_iter()
            .flat_map(|spec| spec.installed_updates(&t.periods))
        {
            if updates.contains(&update.period.transaction)
                && let Some(record) = self.node.rollback_record(&update.period.transaction)
                && record.state == RecordState::Restored
            {
                let packages = update
                    .packages()
                    .filter(|package| record.packages.contains(package));
                removed.extend(packages.cloned().map(Version::Package));
            }
        }

        // The first rollback also ends the boot of a kernel whose packages remain installed.
        let has_left_kernel = t
            .periods
            .iter()
            .any(|p| p.change.rolls_back() && !p.versions.is_empty());
        if let Some(release) = t.kernel.as_deref()
            && t.rebooted()
            && !has_left_kernel
            && !self.boots_again(release)
            && !removed.iter().any(Version::is_kernel)
        {
            removed.insert(Version::of_kernel(release));
            removed.extend(
                t.periods
                    .iter()
                    .flat_map(|period| &period.versions)
                    .filter(|v| v.is_kernel())
                    .cloned(),
            );
        }

        removed
    }

    /// Returns true if the kernel `release` runs, and has become the default without a trial.
    fn boots_again(&self, release: &str) -> bool {
        self.status.is_some_and(|status| {
            status.kernel == release
                && status
                    .boot
                    .as_ref()
                    .is_some_and(|boot| boot.no_fallback.is_some() && boot.trial_boot.is_none())
        })
    }

    /// Continues a rollback without the packages. The previous kernel is still the default.
    fn leave_kernel(&self, mut t: UpdateTransaction, obstacle: &str) -> NextStep {
        let removed = self.removed_versions(&t, &[]);
        if let Some(period) = t.periods.last_mut() {
            let message =
                format!("only the kernel, because the packages remain installed ({obstacle})");
            period.failure = Some(self.new_failure(Reason::BlockedOnHost, &message));
            period.versions = removed;
        }

        let reboot = (!has_fallen_back(&t)).then_some(DrainMode::Rollback);
        self.follow(
            t,
            Route {
                reboot,
                ..Route::default()
            },
        )
    }

    /// Returns true if the packages are restored, and a reboot has not been tried yet.
    pub(super) fn may_reboot_for_rollback(&self) -> bool {
        let t = self.transaction;
        t.reboot != Reboots::Never
            && !self.may_be_fault_of_peer()
            && t.rollback_outcome() == Some(RollbackOutcome::Restored)
            && t.periods
                .last()
                .is_some_and(|period| period.change.rolls_back() && !period.booted)
    }

    /// Makes a restored host `Broken` while its reboot must wait for other nodes.
    pub(super) fn postpone_reboot(&self, reason: Reason, cause: &str) -> NextStep {
        let mut t = self.transaction.clone();
        if let Some(period) = t.periods.last_mut() {
            period.failure = Some(self.new_failure(
                reason,
                &format!("the reboot of the restored host waits: {cause}"),
            ));
        }
        self.await_repair(t, Route::reboot(DrainMode::Rollback))
    }

    /// Returns true if a restored host stays out of service, because it still runs the update and the
    /// quorum does not allow its reboot. The last node for pods serves without the reboot, as does a
    /// node that an administrator has uncordoned.
    pub(super) fn awaits_postponed_reboot(&self) -> bool {
        let t = self.transaction;
        let runs_update = t.rebooted() && !self.has_booted_since(t.last_rollback());

        runs_update
            && t.postponed_reboot().is_some()
            && self.ctx.quorum_hold(self.node).is_some()
            && self.node.cordon != NodeCordon::No
            && self.has_better_node()
    }

    pub(super) fn abandon_reboot(&self, reason: Reason, cause: &str) -> NextStep {
        self.fail_rollback(reason, &format!("cannot reboot the restored host: {cause}"))
    }

    fn fail_rollback(&self, reason: Reason, message: &str) -> NextStep {
        let mut t = self.with_failed_check(
            self.new_failure(reason, message),
            PeriodResult::ChangeFailed,
        );
        if let Some(period) = t.periods.last_mut() {
            period.booted = false;
        }
        self.follow(t, Route::default())
    }

    /// Returns true if this update has booted a kernel that is not the default yet.
    fn is_in_trial_boot(&self) -> bool {
        self.transaction.rebooted()
            && (self.is_timer_running()
                || self.trial_boot_state() == Some(TrialBootState::Disarmed))
    }
}

fn has_fallen_back(t: &UpdateTransaction) -> bool {
    t.last_rollback()
        .is_some_and(|period| period.change == Change::Fallback)
}

/// Returns the rollback of the earlier updates, if the node has just failed its checks without them too.
pub(super) fn cleared_updates(t: &UpdateTransaction) -> Option<&Period> {
    let has_not_helped = |period: &Period| {
        period.change.rolls_back()
            && period.change != Change::ManualRollback
            && period.result.has_failed()
    };

    match t.periods.as_slice() {
        [.., newest, earlier, repair]
            if has_not_helped(newest) && has_not_helped(earlier) && repair.awaits_repair() =>
        {
            Some(earlier)
        }
        _ => None,
    }
}
