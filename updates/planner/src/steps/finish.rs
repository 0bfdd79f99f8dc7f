//! The step `Finalizing`, which ends a transaction or hands its drained node to the next transaction.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    FollowUp, Outcome, PeriodResult, Reason, Reboots, RollbackOutcome, Step, Tristate,
    UpdateBackoff, UpdateTransaction, Version, Work,
};
use updates_api::{NodeCordon, PackageId, PatchName, WindowGate};

use super::disrupted_since;
use super::route::{Route, TransactionBuilder};
use super::{ActiveUpdate, rollback, store};
use crate::diagnosis::{Aftermath, Experiment, REPAIR_TIME, Ruling};
use crate::due::{backoff, eligibility, trial};
use crate::input::{listed_updates, versions};
use crate::node_status::takes_updates;
use crate::plan::{NextStep, PlanAction};
use crate::watch::PERSON_DELAY;

impl ActiveUpdate<'_, '_> {
    pub(super) fn on_finalizing(&self, follow_up: Option<FollowUp>) -> NextStep {
        let t = self.transaction;
        if t.is_ending() && self.node.cordon == NodeCordon::Ours {
            return NextStep::Act(PlanAction::Uncordon);
        }
        if !self.is_recorded() && !self.is_past_deadline() {
            return self.keep_waiting();
        }

        if let Some(package) = self.missing_package() {
            let message = format!("{package} is not installed at the end of the update");
            return self.restart_step(self.failed(Reason::HealthCheckFailed, &message));
        }
        if let Some(follow_up) = follow_up {
            let next = match follow_up {
                FollowUp::Reinstall => self.reinstall(),
                FollowUp::Trial => self.hand_over(),
            };
            return next.unwrap_or_else(|| self.next_step(t.clone()));
        }

        self.record_deferred_reboot().unwrap_or_else(|| {
            NextStep::Act(PlanAction::Finish {
                retry: self.backoff(),
                watch: crate::watch::after_transaction(self.node, t, self.ctx).map(Box::new),
            })
        })
    }

    /// Returns true if a trial on the drained node can follow `t`, which has passed its node checks.
    pub(super) fn may_precede_trial(&self, t: &UpdateTransaction) -> bool {
        // The pods that only this node can run must not wait for a whole search.
        if self.ctx.now.duration_since(disrupted_since(t)) >= PERSON_DELAY {
            return false;
        }

        if t.has_rollback() {
            return t.rollback_outcome() == Some(RollbackOutcome::Succeeded)
                && t.periods
                    .last()
                    .is_some_and(|period| period.change.rolls_back())
                && self.ctx.input.has_other_schedulable_node(self.node);
        }

        let tried: BTreeSet<_> = t
            .periods
            .iter()
            .flat_map(|period| period.versions.clone())
            .collect();
        t.work == Work::Trial
            && t.failure.is_none()
            && self.ctx.diagnosis.cases_of(self.node).iter().any(|case| {
                !case.versions.is_subset(&tried)
                    && trial::is_drained(self.node, case, self.ctx.input)
            })
    }

    /// Returns true if a further installation may start on the node without the scheduler.
    pub(super) fn may_follow_up(&self) -> bool {
        let (node, ctx) = (self.node, self.ctx);
        let is_closed = matches!(ctx.rules.node_scope(node).group.gate, WindowGate::Closed(_));
        (!is_closed || ctx.rules.is_requested(node))
            && takes_updates(ctx.input.spec, &node.node, ctx.now)
    }

    /// Returns the step that starts the next trial while the node is still drained. If no trial can start
    /// now, the node serves until the scheduler starts it.
    fn hand_over(&self) -> Option<NextStep> {
        let (t, node, ctx) = (self.transaction, self.node, self.ctx);
        if !self.may_follow_up() || !self.is_recorded() {
            return None;
        }

        let trial = trial::due_trial(node, ctx.diagnosis, ctx.input, ctx.rules)
            .filter(|trial| trial.is_drained)?;
        let builder = TransactionBuilder {
            node,
            reboot: ctx.rules.node_scope(node).group.reboot,
            now: ctx.now,
        };
        Some(self.restart_step(UpdateTransaction {
            baseline: t.baseline.clone(),
            overwritten_metadata: t.overwritten_metadata.clone(),
            ..builder.trial(trial)
        }))
    }

    /// Returns the earlier updates whose rollback has not helped the node, or `None` after any other failure.
    fn cleared_packages(&self) -> Option<Vec<PackageId>> {
        let cleared = rollback::cleared_updates(self.transaction)?;
        let removed: Vec<_> = cleared.packages().collect();

        // The listing has the builds of a package next to each other, and ends with the newest.
        let mut packages: Vec<_> = self
            .node
            .listed_packages()
            .iter()
            .rev()
            .map(|build| build.name.clone())
            .collect();
        packages.retain(|package| removed.contains(&package) && !self.ctx.rules.is_banned(package));
        packages.dedup_by(|older, newer| older.is_same_package(newer));
        (!packages.is_empty()).then_some(packages)
    }

    /// Returns the step that installs the cleared packages again, or else the corrected versions, on a `Broken`
    /// node. The host needs a new ID for that installation, but the failure and its periods continue.
    fn reinstall(&self) -> Option<NextStep> {
        let t = self.transaction;
        let packages = self
            .cleared_packages()
            .unwrap_or_else(|| self.corrections());
        if packages.is_empty() {
            return None;
        }

        Some(
            self.restart_step(UpdateTransaction {
                id: eligibility::transaction_id(self.node, &packages, &[], self.ctx.now),
                work: Work::Reinstall,
                // A wait does not help a node that is already broken.
                rollback_optional: packages.clone(),
                packages,
                patches: Vec::new(),
                kernel: None,
                step: Step::Downloading,
                next: Route {
                    change: Some(Step::Installing),
                    ..Route::default()
                }
                .steps(),
                ..t.clone()
            }),
        )
    }

    /// Returns the step that records that the installed versions are not active yet.
    fn record_deferred_reboot(&self) -> Option<NextStep> {
        let mut t = self.transaction.clone();
        let is_installed = t
            .failure
            .as_ref()
            .is_none_or(|failure| failure.reason.leaves_update_installed());
        let is_required = self.status?.reboot.needed == Tristate::Yes;

        let [period] = t.periods.as_mut_slice() else {
            return None;
        };
        if !is_installed
            || !is_required
            || period.booted
            || !period.change.installs()
            || !period.result.has_passed()
            || period.owes_boot
        {
            return None;
        }

        // With `reboot: never`, the other nodes would wait forever for a proof.
        if t.reboot != Reboots::Never {
            period.result = PeriodResult::AwaitsReboot;
        }
        period.owes_boot = true;
        period
            .versions
            .extend(versions::pending_kernel(self.node).map(Version::of_kernel));
        Some(store(t))
    }

    fn backoff(&self) -> Option<UpdateBackoff> {
        let t = self.transaction;
        let before = self.node.spec().and_then(|spec| spec.backoff_of(t));
        if t.work == Work::Check {
            return before.cloned();
        }

        let (timeouts, now) = (&self.ctx.spec.timeouts, self.ctx.now);
        let retry = t
            .failure
            .as_ref()
            .filter(|f| f.reason != Reason::Deferred || !self.is_needless_reboot())
            .and_then(|f| {
                // No gate foresees a drain that the host requires only after the download.
                if f.reason == Reason::DrainsPaused && t.installs() {
                    Some(backoff::next_backoff(f, before, timeouts, now))
                } else {
                    backoff::backoff_after(f, before, timeouts, now)
                }
            });
        let Some(mut retry) = retry else {
            return self.remaining_block().cloned();
        };
        if let Some((packages, patches)) = self.delayed_updates() {
            eligibility::delay_only(&mut retry, packages, patches);
        }

        if self.has_drain_timed_out() {
            let gate = self.ctx.rules.node_scope(self.node).group.gate;
            retry.not_before = Time(backoff::next_drain_time(gate, self.ctx.now));
        }

        // Another node tries the versions, and this host tries them again after a time for repairs.
        let is_host_suspected =
            self.ctx
                .diagnosis
                .experiments
                .iter()
                .any(|Experiment { case, .. }| {
                    case.failure.period.transaction == t.id
                        && case.failure.aftermath == Aftermath::InstallFailed
                        && matches!(case.ruling, Ruling::TrialElsewhere(_))
                });
        if is_host_suspected {
            retry.host_suspected = true;
            retry.failure.reason = Reason::HostProblem;
            retry.not_before = Time(
                self.ctx
                    .now
                    .saturating_add(REPAIR_TIME)
                    .unwrap_or(Timestamp::MAX),
            );
            eligibility::delay_only(&mut retry, &t.packages, &t.patches);
        }

        Some(retry)
    }

    /// Returns false if a drain was refused before the cordon, which disturbs no pod.
    fn has_drain_timed_out(&self) -> bool {
        let t = self.transaction;
        t.failure.as_ref().is_some_and(|failure| {
            let elapsed = failure.at.0.duration_since(t.started_at.0);
            failure.reason.blocks_only_drains() && elapsed >= self.ctx.spec.timeouts.drain.get()
        })
    }

    /// Returns an OS package that the host lacks after an apparently successful update. For
    /// example, an administrator has downgraded the package.
    fn missing_package(&self) -> Option<PackageId> {
        let t = self.transaction;
        let status = self.status?;
        let has_succeeded = t.host_modified() && t.failure.is_none();
        // In `Finalizing`, the update agent reports `Done` only with a new listing.
        if !has_succeeded || self.agent_outcome() != Outcome::Done {
            return None;
        }

        let listed = listed_updates(status.packages.as_ref()).iter();
        let listed: BTreeSet<_> = listed.map(|item| &item.name).collect();
        self.installable_packages()
            .into_iter()
            .find(|p| !p.is_k3s_update() && listed.contains(p))
    }

    fn is_recorded(&self) -> bool {
        let t = self.transaction;
        let is_outdated = t.failure.is_some()
            && self
                .status
                .iter()
                .flat_map(|status| &status.history)
                .any(|run| run.transaction == t.id && run.failure.is_none());
        self.agent_outcome() == Outcome::Done && !is_outdated
    }

    /// Returns the backoff of an earlier blocked drain, until that backoff has ended and the node needs no
    /// drain. An update without a drain does not show that a drain would succeed now.
    fn remaining_block(&self) -> Option<&UpdateBackoff> {
        let (t, rules) = (self.transaction, self.ctx.rules);
        let retry = self.node.blocked_drain()?;
        let applies = t.started_at < retry.not_before
            || eligibility::will_drain(self.status?, rules.node_scope(self.node), rules);
        (applies && t.installs()).then_some(retry)
    }

    /// Returns the versions that must wait after this failed update, or `None` if the failure would also
    /// affect other updates.
    fn delayed_updates(&self) -> Option<(&[PackageId], &[PatchName])> {
        const ONLY_REBOOT: (&[PackageId], &[PatchName]) = (&[], &[]);

        let t = self.transaction;
        match &t.failure.as_ref()?.reason {
            // Only the experience of other nodes has led to this drain, so the packages need not wait.
            reason
                if reason.blocks_only_drains()
                    && t.work == Work::Install
                    && !t.host_modified()
                    && self.moves_pods_first() =>
            {
                Some(ONLY_REBOOT)
            }
            Reason::DrainsPaused if t.installs() => Some((&t.packages, &t.patches)),
            Reason::DownloadFailed
            | Reason::BlockedOnHost
            | Reason::PodDisruptionBudget
            | Reason::DrainFailed => Some((&t.packages, &t.patches)),
            // The failed versions are suspect or banned, so only a reboot waits.
            reason
                if (matches!(t.work, Work::Install | Work::Trial | Work::Reboot)
                    || t.late_failure().is_some())
                    && t.host_modified()
                    && reason.is_harmful() =>
            {
                Some(ONLY_REBOOT)
            }
            _ => None,
        }
    }
}
