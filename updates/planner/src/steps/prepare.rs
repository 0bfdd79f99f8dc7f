//! The steps that leave the node unchanged: `Checking` and `Downloading`.

use jiff::SignedDuration;
use updates_api::api::{
    Change, DrainMode, Outcome, Period, PeriodResult, Phase, Probe, Reason, Reboots, Step,
    Tristate, UpdateTransaction, Work,
};
use updates_api::{NodeCordon, PodBlocker, UpdateImpact};

use super::{ActiveUpdate, CHECK_HEALTH, SKIPPED_MESSAGE, route};
use crate::due::undo;
use crate::input::NodeInput;
use crate::input::{JobState, versions};
use crate::plan::{NextStep, PlanAction};

/// The first part of `Downloading`, in which the probes of the baseline may start. The host usually has the
/// packages already. A baseline expires during a longer download, and is then recorded again at its end.
const EARLY_BASELINE_TIME: SignedDuration = SignedDuration::from_secs(10);

impl ActiveUpdate<'_, '_> {
    pub(super) fn on_checking(&self) -> NextStep {
        // No pod is better off on an unfit node.
        if self
            .transaction
            .steps()
            .any(|step| step.drain_mode() == Some(DrainMode::Isolation))
        {
            return self.begin_disruption(self.transaction.clone());
        }

        // The reboot blockers in the status are current only after the update agent has reported.
        if self.transaction.is_reboot_only() && self.agent_outcome() == Outcome::Done {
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

        if t.has_step(Phase::Downloading) {
            self.next_step(t.clone())
        } else {
            self.begin_disruption(t.clone())
        }
    }

    /// Returns true if the update is an automatic reboot that the host no longer needs. For example,
    /// the host has withheld its new kernel since the report that started the update.
    pub(super) fn is_needless_reboot(&self) -> bool {
        let t = self.transaction;
        let is_automatic = t.work == Work::Reboot && t.request.is_none();
        is_automatic && self.status.is_some_and(|s| s.reboot.needed == Tristate::No)
    }

    /// Returns the step that observes the pods or defers the update, or `None` if an observation
    /// from the current phase shows that no pod prevents the update.
    pub(super) fn check_pods(&self) -> Option<NextStep> {
        let Some(observation) = self.drain_observation() else {
            return Some(if self.is_past_deadline() {
                self.abort_update(Reason::Deferred, "the pre-update checks timed out")
            } else {
                NextStep::Act(PlanAction::ObservePods)
            });
        };

        let force_reboot = self.ctx.spec.drain.force_reboot;
        let (reason, message) = PodBlocker::summarize(
            observation
                .blockers
                .iter()
                .filter(|b| b.prevents_start(force_reboot)),
        )?;

        // A recovery holds the reboot of installed packages by itself. The backoff of a blocked drain
        // would outlast both a slow start and the window.
        let awaits_recovery = reason == Reason::PodDisruptionBudget
            && self.transaction.host_modified()
            && self.transaction.work != Work::Trial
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
    pub(super) fn defer_for_inhibitor(&self) -> Option<NextStep> {
        let t = self.transaction;
        let inhibitor = self.status?.reboot_inhibitor.as_ref()?;
        if t.has_rollback() || (t.reboot == Reboots::Never && !t.is_for_reboot()) {
            return None;
        }

        Some(self.skip_to_end(self.without_reboot(self.failed(Reason::Deferred, inhibitor))))
    }

    /// Returns the reason why alerts hold the update. A rollback ignores alerts, which may fire until
    /// every node is rolled back.
    fn alert_hold(&self) -> Option<(Reason, String)> {
        if self.transaction.has_rollback() {
            return None;
        }
        self.ctx.alert_hold()
    }

    /// Returns the next step while the `prepare` or `upgrade` Job of an upgrade Plan runs. Calls
    /// `done` after the Job has succeeded.
    pub(super) fn on_plan_job(&self, done: impl FnOnce() -> NextStep) -> NextStep {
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

    pub(super) fn on_downloading(&self) -> NextStep {
        if self.transaction.plan.is_some() {
            return self.on_plan_job(|| self.after_download());
        }

        match self.agent_outcome() {
            Outcome::Done if self.is_all_skipped() => {
                let mut t =
                    self.failed(Reason::BlockedOnHost, &self.agent_message(SKIPPED_MESSAGE));
                if t.work == Work::Trial {
                    t.periods.push(Period {
                        versions: versions::of_transaction(&t).collect(),
                        result: PeriodResult::ChangeRefused,
                        ..self.new_period(&t, Change::Install)
                    });
                }
                self.skip_to_end(t)
            }
            Outcome::Done => self.after_download(),
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::DownloadFailed,
                &self.agent_message("the download failed"),
            ),
            Outcome::Running if self.is_past_deadline() => {
                self.abort_update(Reason::DownloadFailed, "the download timed out")
            }
            Outcome::Running if self.records_baseline_early() => CHECK_HEALTH,
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// Returns true if the probes of the baseline start or continue while the host downloads.
    fn records_baseline_early(&self) -> bool {
        let has_baseline = self.transaction.baseline.is_some() || self.node.baseline.is_some();
        let has_started = self.node.health.is_some();
        !has_baseline && (has_started || self.time_in_phase() < EARLY_BASELINE_TIME)
    }

    fn after_download(&self) -> NextStep {
        // The alerts are checked again, because the download may have taken an hour.
        if let Some((reason, message)) = self.alert_hold() {
            return self.abort_update(reason, &message);
        }

        let mut t = self.transaction.clone();
        if self.is_reboot_blocked() && drains_only_for_kernel(self.node, &t) {
            return self.begin_disruption(t);
        }

        // Only the host knows all effects of the packages, such as a change of the running kernel.
        let drains_first = t
            .steps()
            .take_while(|step| **step != Step::Installing)
            .any(Step::evicts);
        let needs_drain = self.progress.is_some_and(|p| p.drain_first);
        if !drains_first && needs_drain {
            t.next.splice(..0, route::drain(DrainMode::Planned));
        }

        if t.will_drain()
            && let Some(deferral) = self.defer_for_inhibitor()
        {
            return deferral;
        }

        let pause = self.drain_pause(&t);
        if t.will_drain()
            && self.node.cordon != NodeCordon::Ours
            && let Some(message) = &pause
        {
            return self.abort_update(Reason::DrainsPaused, message);
        }

        if !drains_first && !needs_drain && pause.is_none() && self.moves_pods_first() {
            t.next.splice(..0, route::drain(DrainMode::Movable));
        }
        self.begin_disruption(t)
    }

    pub(super) fn is_reboot_blocked(&self) -> bool {
        self.status
            .is_some_and(|status| status.reboot.blocked_by.is_some())
    }

    /// Records what works, and then starts the first step that affects the node.
    fn begin_disruption(&self, mut t: UpdateTransaction) -> NextStep {
        let Some(mut baseline) = t.baseline.take().or_else(|| self.node.baseline.cloned()) else {
            return match self.pending_checks() {
                Some(checks) if self.is_past_deadline() => self.abort_update(
                    Reason::Unverifiable,
                    &format!("cannot record what works before the update: {checks}"),
                ),
                _ => self.continue_checks(),
            };
        };

        if let Some(deferral) = self.defer_unverifiable(&baseline) {
            return deferral;
        }

        // A probe between two nodes counts only if the peer lacks the fault.
        if let Some(failure) = undo::open_failure(self.node, self.ctx.rules) {
            let others = || {
                self.ctx
                    .input
                    .other_nodes(self.node)
                    .filter(|other| other.ready)
            };
            let has_version = |other: &NodeInput<'_>| other.software().runs_any(&failure.versions);
            let fails =
                |other: &NodeInput<'_>| other.any_watch().is_some_and(|w| w.message.is_some());

            if others().any(|other| has_version(other) && fails(other)) {
                baseline.probes.retain(|probe| !probe.can_need_peer());
            } else if others().all(has_version) {
                baseline.probes.retain(|probe| *probe != Probe::Inbound);
            }
        }

        baseline.reboot_blocked = self.is_reboot_blocked();
        t.baseline = Some(baseline);
        self.next_step(t)
    }
}

/// Returns true if no package except a kernel requires a drain. A new kernel affects no pod until
/// the reboot, unless that kernel replaces the files of the running kernel.
fn drains_only_for_kernel(node: &NodeInput<'_>, t: &UpdateTransaction) -> bool {
    let listed = node.listed_packages();
    if (listed.iter()).any(|build| build.disruptive_trigger && t.packages.contains(&build.name)) {
        return false;
    }

    let mut impacts = t
        .packages
        .iter()
        .filter_map(|p| UpdateImpact::of_package(p.name()));
    impacts.clone().next().is_some() && impacts.all(|i| i == UpdateImpact::Kernel)
}
