//! Moves a transaction to its next step, or aborts the transaction.

use updates_api::NodeCordon;
use updates_api::api::{
    Change, DrainMode, FollowUp, Period, PeriodResult, Phase, Reason, Reboots, Step, Tristate,
    UpdateFailure, UpdateTransaction, Work,
};

use super::route::Route;
use super::timing::start_clock;
use super::{ActiveUpdate, BANNED_KERNEL_MESSAGE, rollback, store};
use crate::due::permission::Permission;
use crate::due::{backoff, eligibility, search};
use crate::input::versions;
use crate::plan::NextStep;

impl ActiveUpdate<'_, '_> {
    /// Replaces the remaining steps, and starts the first of them.
    pub(super) fn follow(&self, mut t: UpdateTransaction, route: Route) -> NextStep {
        t.next = route.steps();
        self.next_step(t)
    }

    /// Starts the first remaining step that has something to do. If that step is not safe now, waits
    /// until the deadline of the current step, and then aborts the transaction.
    pub(super) fn next_step(&self, mut t: UpdateTransaction) -> NextStep {
        loop {
            t.step = if t.next.is_empty() {
                Step::END
            } else {
                t.next.remove(0)
            };
            if self.is_needed(&t) {
                break;
            }
        }
        self.postpone_change(&mut t);

        // A rollback boots the previous system.
        if t.phase() == Phase::Rebooting
            && !t.has_rollback()
            && let Some(refusal) = self.refuse_reboot()
        {
            return refusal;
        }
        if let Some((reason, message)) = self.disruption_hold(&t) {
            // Only a finished drain is worth a wait for the end of a pause.
            let has_nothing_to_lose =
                reason == Reason::DrainsPaused && self.node.cordon != NodeCordon::Ours;
            return if has_nothing_to_lose || self.is_past_deadline() {
                self.abort_update(reason, &message)
            } else {
                self.wait_for_deadline(reason)
            };
        }

        self.record_start(&mut t);
        self.restart_step(t)
    }

    pub(super) fn restart_step(&self, t: UpdateTransaction) -> NextStep {
        store(start_clock(self.node, t, self.ctx))
    }

    /// Returns false if the current step of `t` has nothing to do.
    fn is_needed(&self, t: &UpdateTransaction) -> bool {
        let (spec, cordon) = (self.ctx.spec, self.node.cordon);
        let is_drained = if t.is_isolating() {
            cordon == NodeCordon::Ours
        } else {
            cordon != NodeCordon::No && t.remaining_pods.is_some()
        };

        match t.step {
            Step::ReleasingVip => self.must_release_vip(),
            // The hooks of an earlier drain stay in effect until the uncordon.
            Step::PreparingDrain => {
                let has_hook =
                    spec.host.pre_drain_command.is_some() || spec.hooks.pre_drain_job.is_some();
                has_hook && !is_drained && cordon != NodeCordon::Ours
            }
            Step::Draining {
                mode: DrainMode::Movable,
            } => {
                !is_drained
                    && cordon != NodeCordon::Ours
                    && self.tests_other_nodes()
                    && self.drain_pause(t).is_none()
            }
            Step::Draining { mode } => mode == DrainMode::Rollback || !is_drained,
            Step::Confirming => self.is_timer_running(),
            // The next drain must also wait for the pods that an aborted drain has evicted.
            Step::Recovering => {
                let has_hook =
                    spec.host.post_update_command.is_some() || spec.hooks.post_update_job.is_some();
                has_hook
                    || self.transaction.step == Step::Verifying
                    || !t.periods.is_empty()
                    || t.baseline.is_some() && cordon != NodeCordon::No
            }
            _ => true,
        }
    }

    /// Returns the reason why the current step of `t` must not disrupt the node now.
    fn disruption_hold(&self, t: &UpdateTransaction) -> Option<(Reason, String)> {
        // A faulty node is already unreliable, so only its reboot waits. The rollback that follows
        // the isolation of an unfit node has no period yet.
        let is_faulty =
            t.is_isolating() || self.transaction.is_isolating() || t.last_rollback().is_some();
        if !t.phase().disrupts() || is_faulty && t.phase() != Phase::Rebooting {
            return None;
        }

        if !self.is_locked() {
            let message = "the node lost its update slot (a Lease that limits concurrent updates)";
            return Some((Reason::ClusterUnhealthy, message.into()));
        }
        if takes_node_down(t)
            && let Some(message) = self.drain_pause(t)
        {
            return Some((Reason::DrainsPaused, message));
        }
        self.ctx.quorum_hold(self.node)
    }

    /// Returns the cause that pauses the drains and reboots of `t`. No pause holds the repair of a node.
    pub(super) fn drain_pause(&self, t: &UpdateTransaction) -> Option<String> {
        let is_repair = t.failure.is_some()
            || t.has_rollback()
            || t.is_isolating()
            || t.work == Work::Reinstall;
        if is_repair {
            return None;
        }
        self.ctx.input.describe_pause(self.node)
    }

    /// Adds the start of the current step to the periods of `t`.
    fn record_start(&self, t: &mut UpdateTransaction) {
        if matches!(t.phase(), Phase::RollingBack | Phase::Rebooting) {
            t.moves = None;
        }

        let change = match t.step {
            Step::Installing if t.work == Work::Reinstall => Some(Change::Reinstall),

            Step::Installing => Some(Change::Install),
            Step::RollingBack { .. } if t.periods.is_empty() && t.request.is_some() => {
                Some(Change::ManualRollback)
            }
            Step::RollingBack { .. } if t.periods.is_empty() => {
                self.continue_failure(t);
                Some(Change::Rollback)
            }
            Step::Rebooting { .. } if t.periods.is_empty() => Some(Change::Reboot),
            Step::Rebooting { .. } | Step::Finalizing { .. } => None,
            _ => return,
        };
        if let Some(change) = change {
            t.periods.push(Period {
                versions: versions::attempted(self.node, t),
                indivisible: change == Change::Install
                    && search::is_indivisible(self.node, &t.packages, self.ctx.diagnosis),
                ..self.new_period(t, change)
            });
        }

        let reboots = t.phase() == Phase::Rebooting;
        if reboots && t.reboot_reason.is_none() {
            t.reboot_reason = Some(format!("{:.256}", self.reboot_reason(t)));
        }
        if reboots && !t.has_rollback() {
            self.record_activation(t);
        }
        if let Some(period) = t.periods.last_mut() {
            period.booted |= reboots;
            period.boot_id = self.boot_id().cloned().or(period.boot_id.take());
        }
    }

    /// Returns the reason for the reboot that `t` starts now. The host forgets its own reason with that reboot.
    fn reboot_reason(&self, t: &UpdateTransaction) -> &str {
        const OF_HOST: &str = "the host required a reboot";

        let need = self.status.map(|status| &status.reboot);
        match need.filter(|need| need.needed == Tristate::Yes) {
            _ if t.has_rollback() => "a rollback required the reboot",
            _ if t.request.is_some() => "an administrator requested the reboot",
            Some(need) => need.message.as_deref().unwrap_or(OF_HOST),
            None if t.work == Work::Trial => "a trial of suspect versions required the reboot",
            None if t.reboot == Reboots::Always => "the setting `reboot` is `always`",
            None => OF_HOST,
        }
    }

    /// Makes the failure after an earlier update, if there is any, the first period of `t`.
    pub(super) fn continue_failure(&self, t: &mut UpdateTransaction) {
        if let Some(period) = crate::due::undo::open_failure(self.node, self.ctx.rules) {
            t.failure.clone_from(&period.failure);
            t.periods.push(Period {
                boot_id: self.boot_id().cloned(),
                ..period.clone()
            });
        }
    }

    pub(super) fn failed(&self, reason: Reason, message: &str) -> UpdateTransaction {
        self.with_failure(self.new_failure(reason, message))
    }

    pub(super) fn with_failure(&self, failure: UpdateFailure) -> UpdateTransaction {
        // The first failure is kept, because the first failure is the root cause. A deferred drain
        // or reboot causes no harm, and must not hide the harm of the installation before it. A
        // host that was cut off only appeared not to start the installation.
        let is_superseded = |first: &Reason| {
            backoff::is_blocker(first) && failure.reason.is_harmful()
                || *first == Reason::HostProblem && failure.reason == Reason::RolledBack
        };

        let mut t = self.transaction.clone();
        if t.failure.as_ref().is_none_or(|f| is_superseded(&f.reason)) {
            t.failure = Some(failure);
            if let Some(period) = t
                .periods
                .first_mut()
                .filter(|period| !period.change.rolls_back())
            {
                period.failure.clone_from(&t.failure);
            }
        }
        t
    }

    /// Records a failure of the change, and continues with the checks.
    pub(super) fn fail_and_verify(&self, reason: Reason, message: &str) -> NextStep {
        self.follow(self.failed(reason, message), Route::default())
    }

    pub(super) fn abort_update(&self, reason: Reason, message: &str) -> NextStep {
        if self.transaction.is_isolating() {
            return self.pass_obstacle(reason, message);
        }
        if self.transaction.step.drain_mode() == Some(DrainMode::Rollback) {
            return self.postpone_reboot(reason, message);
        }

        self.skip_to_end(self.failed(reason, message))
    }

    /// Drops the remaining changes. A host that was already modified is verified first.
    pub(super) fn skip_to_end(&self, mut t: UpdateTransaction) -> NextStep {
        if t.host_modified() {
            return self.follow(t, Route::default());
        }

        t.next = vec![Step::Recovering, Step::END];
        self.next_step(t)
    }

    /// Starts the wait for a repair. The periods of a node that keeps failing do not grow without a limit.
    fn record_breakdown(&self, t: &mut UpdateTransaction) {
        if self.keeps_breaking() {
            t.periods.pop_if(|period| period.change == Change::Repair);
        }
        t.periods.push(self.new_period(t, Change::Repair));

        // A node that has failed with a moved pod must also pass with that pod.
        t.moves = None;
    }

    /// Returns true if the node has passed its checks while `Broken`, and has then failed again.
    pub(super) fn keeps_breaking(&self) -> bool {
        self.transaction.periods.iter().any(|period| {
            period.change == Change::Repair
                && period.result != PeriodResult::Pending
                && Some(period) != self.transaction.periods.last()
        })
    }

    /// Makes the node `Broken`. The `postponed` steps resume as soon as they can run.
    pub(super) fn await_repair(&self, mut t: UpdateTransaction, postponed: Route) -> NextStep {
        self.record_breakdown(&mut t);

        t.next = postponed.steps();
        if t.next.first() != Some(&Step::Verifying) {
            t.next.insert(0, Step::Verifying);
        }
        self.next_step(t)
    }

    /// Moves the pods away from a faulty node if that is possible, and makes the node `Broken`.
    pub(super) fn isolate_for_repair(&self, mut t: UpdateTransaction) -> NextStep {
        self.record_breakdown(&mut t);

        let drain = self.needs_isolation().then_some(DrainMode::Isolation);
        t.next = Route {
            drain,
            ..Route::default()
        }
        .steps();

        // The next transaction installs the earlier updates again.
        if rollback::cleared_updates(&t).is_some()
            && let Some(checks) = t.next.iter().position(|step| *step == Step::Verifying)
        {
            let follow_up = Some(FollowUp::Reinstall);
            t.next.insert(checks, Step::Finalizing { follow_up });
        }
        self.next_step(t)
    }

    fn awaits_kernel_reboot(&self) -> bool {
        let t = self.transaction;
        t.phase().prepares_change() && t.kernel.is_some() && !t.has_rollback() && !t.is_isolating()
    }

    /// Returns the reason to abort an update that has not modified the host or booted its kernel
    /// yet, or `None` if the update may continue.
    pub(super) fn cancel_reason(&self) -> Option<(Reason, String)> {
        match self.ctx.input.spec {
            _ if self.awaits_kernel_reboot() && self.reboot_hold() == Some(Permission::Banned) => {
                Some((Reason::Banned, BANNED_KERNEL_MESSAGE.into()))
            }
            _ if !self.is_untouched() || self.transaction.rollback_request().is_some() => None,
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
}

/// Returns true if the current step of `t` prepares or starts a drain, a reboot, or the change of a drained
/// node. An update can do without a `Movable` drain.
fn takes_node_down(t: &UpdateTransaction) -> bool {
    let goal = t.steps().find(|step| {
        !matches!(step, Step::ReleasingVip | Step::PreparingDrain)
            && step.drain_mode() != Some(DrainMode::Movable)
    });
    goal.is_some_and(|step| match step {
        Step::Rebooting { .. } => true,
        Step::Installing => t.remaining_pods.is_some(),
        _ => step.evicts(),
    })
}
