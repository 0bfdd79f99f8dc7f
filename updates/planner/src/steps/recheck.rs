//! Handles the probes that cannot verify an update. Only a check that ran counts.

use updates_api::WindowGate;
use updates_api::api::{Baseline, Change, Period, PeriodResult, Probe, Reason, Work};

use super::route::Route;
use super::{ActiveUpdate, RESTART_TIME};
use crate::due::{eligibility, recall};
use crate::input::NodeInput;
use crate::node_status::takes_updates;
use crate::plan::NextStep;

impl ActiveUpdate<'_, '_> {
    /// Returns the step that defers an installation whose result would say too little with `baseline`.
    pub(super) fn defer_unverifiable(&self, baseline: &Baseline) -> Option<NextStep> {
        let checks = baseline.skipped_checks.as_ref()?;

        let consequence = match self.transaction.work {
            Work::Trial if self.lacks_probe_of_failure(baseline) => {
                "a trial needs the checks that ran in the failed update"
            }
            Work::Install if !baseline.has_all_probes() && self.has_other_canary() => {
                "another node tests the update first"
            }
            _ => return None,
        };
        Some(self.abort_update(
            Reason::Deferred,
            &format!("{consequence}, and these checks do not pass now: {checks}"),
        ))
    }

    fn lacks_probe_of_failure(&self, baseline: &Baseline) -> bool {
        self.tried_case().is_some_and(|case| {
            baseline
                .skipped_probes
                .iter()
                .any(|probe| !case.failure.period.skipped.contains(probe))
        })
    }

    /// Returns true if another node can be the first to install an untested package. A node steps back only
    /// once, so updates continue if no node can run the probes.
    fn has_other_canary(&self) -> bool {
        let (ctx, rules) = (self.ctx, self.ctx.rules);
        let has_no_backoff =
            |node: &NodeInput<'_>| node.spec().is_some_and(|spec| spec.retry.is_none());
        if !has_no_backoff(self.node) || rules.is_requested(self.node) {
            return false;
        }

        ctx.input.nodes.iter().any(|other| {
            let scope = rules.node_scope(other);
            other.ready
                && other.transaction().is_none()
                && has_no_backoff(other)
                && !matches!(scope.group.gate, WindowGate::Closed(_))
                && takes_updates(ctx.input.spec, &other.node, ctx.now)
                && other.evidence().last().is_none_or(|last| {
                    last.skipped.is_empty() && last.result != PeriodResult::Incomplete
                })
                && other.status().is_some_and(|status| {
                    eligibility::due_packages(status, scope, rules)
                        .any(|p| self.transaction.packages.contains(p) && !rules.is_proven(p))
                })
        })
    }

    /// Returns the next step of a transaction that runs the probes that earlier updates have skipped.
    pub(super) fn on_recheck(&self) -> NextStep {
        let probes = recall::unchecked_probes(self.node, self.ctx.rules.recalls(self.node));
        let mut t = self.transaction.clone();
        t.baseline = self.node.baseline.cloned();

        // An unfit node that cannot roll back must not serve either.
        if self.node.watch().is_some_and(|watch| watch.has_failed)
            && crate::due::undo::open_failure(self.node, self.ctx.rules).is_some()
        {
            if t.baseline.is_none() {
                return self.continue_checks();
            }
            self.continue_failure(&mut t);
            return self.isolate_for_repair(t);
        }

        let mut period = self.new_period(&t, Change::Check);

        if let Some(baseline) = &mut t.baseline
            && baseline
                .failed_probes
                .iter()
                .any(|probe| probes.contains(probe))
        {
            // These probes must pass, as if the earlier updates had just ended.
            baseline.probes.extend(
                baseline
                    .failed_probes
                    .extract_if(.., |probe| probes.contains(probe)),
            );
            if baseline.has_all_probes() {
                baseline.skipped_checks = None;
            }

            t.periods.push(self.with_unchecked_updates(period));
            return self.follow(t, Route::default());
        }

        // The pods of a node that has just returned need time to start.
        let have_run = t
            .baseline
            .as_ref()
            .is_some_and(|b| b.failed_probes.is_empty() || !probes.is_empty())
            && !period.skipped.iter().any(|probe| probes.contains(probe));
        if have_run {
            period.result = PeriodResult::NodePassed;
        } else if self.time_in_phase() < RESTART_TIME {
            return self.continue_checks();
        }

        t.periods.push(period);
        self.next_step(t)
    }

    /// Returns true if probes fail that have never passed with the only other node, and no third node can
    /// show which side is at fault.
    pub(super) fn may_be_fault_of_peer(&self) -> bool {
        self.transaction.work == Work::Check
            && self.ctx.nodes.len() == 2
            && self
                .node
                .software()
                .installed()
                .iter()
                .any(|update| update.unchecked.contains(&Probe::Pods))
    }

    /// Returns `period` with the unchecked versions, and with any boot since their installation.
    fn with_unchecked_updates(&self, mut period: Period) -> Period {
        let last = self
            .node
            .evidence()
            .iter()
            .rfind(|period| period.change != Change::Check);
        period.booted = last.is_some_and(|last| last.booted);

        for update in self
            .node
            .software()
            .installed()
            .into_iter()
            .filter(|update| !update.unchecked.is_empty())
        {
            period.booted |= update.has_good_boot;
            period.versions.extend(update.versions.into_iter().cloned());
        }
        period
    }
}
