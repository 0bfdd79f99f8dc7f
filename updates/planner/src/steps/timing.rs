//! The timeouts of the steps.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::WindowDuration;
use updates_api::api::{DrainMode, PhaseTimeouts, Step, UpdateTransaction};

use super::ActiveUpdate;
use crate::context::PlanContext;
use crate::input::NodeInput;

/// Time that the update agent has to record a finished update in the node's history.
pub(super) const HISTORY_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

/// Returns the transaction with its current step starting now.
pub(crate) fn start_clock(
    node: &NodeInput<'_>,
    t: UpdateTransaction,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    let deadline = step_timeout(&t, ctx).and_then(|timeout| ctx.now.checked_add(timeout).ok());
    let api_servers = ctx.input.nodes.iter().filter(|node| node.runs_api());
    let only_server = node.runs_api() && api_servers.count() == 1;

    UpdateTransaction {
        since: Time(ctx.now),
        deadline: deadline.map(Time),
        waiting_for: None,
        limits: Some(ctx.spec.timeouts.host_limits(only_server)),
        ..t
    }
}

/// Returns the time from which `t` can have disturbed its node. The trials of a search share one drain.
pub(crate) fn disrupted_since(t: &UpdateTransaction) -> Timestamp {
    let baseline = t.baseline.as_ref();
    baseline.map_or(t.started_at.0, |baseline| baseline.at.0)
}

fn step_timeout(t: &UpdateTransaction, ctx: &PlanContext<'_, '_>) -> Option<SignedDuration> {
    let timeouts = &ctx.spec.timeouts;

    Some(match t.step {
        // The Job of an upgrade Plan has its own deadline.
        Step::Installing if t.plan.is_some() => return None,
        Step::Verifying if t.is_broken() => return None,
        Step::Checking => PhaseTimeouts::CHECK,
        Step::Downloading => timeouts.download.get(),
        Step::ReleasingVip | Step::PreparingDrain => timeouts.pre_drain.get(),
        Step::Draining { mode } => drain_timeout(t, mode, ctx),
        Step::Installing | Step::RollingBack { .. } => timeouts.install.get(),
        Step::Rebooting { .. } => timeouts.reboot.get(),
        Step::Verifying | Step::Confirming => timeouts.verify.get(),
        Step::Recovering => timeouts.workloads.get().saturating_add(settle_time(t)),
        Step::Finalizing { .. } => HISTORY_TIMEOUT,
    })
}

/// The delays are added, so that the pods get the full timeout.
fn drain_timeout(
    t: &UpdateTransaction,
    mode: DrainMode,
    ctx: &PlanContext<'_, '_>,
) -> SignedDuration {
    let (timeouts, delays) = (&ctx.spec.timeouts, &ctx.spec.drain);

    let timeout = match (mode, t.plan.as_ref().and_then(|run| run.drain_seconds)) {
        (DrainMode::Planned, Some(seconds)) => return SignedDuration::from_secs(seconds.into()),
        // The node stays faulty during this drain, which the fault itself can block.
        (DrainMode::Isolation, _) => timeouts.drain.get().min(timeouts.pre_drain.get()),
        _ => timeouts
            .drain
            .get()
            .saturating_add(delay_of(delays.reboot_delay)),
    };
    timeout.saturating_add(delay_of(delays.drain_delay))
}

/// Returns the duration of an optional delay from the spec, or zero if the delay is unset.
fn delay_of(delay: Option<WindowDuration>) -> SignedDuration {
    delay.map_or(SignedDuration::ZERO, WindowDuration::get)
}

/// Returns the time for which an upgrade Plan keeps its node in `Recovering` after a success.
pub(super) fn settle_time(t: &UpdateTransaction) -> SignedDuration {
    match &t.plan {
        Some(run) if t.failure.is_none() && !t.periods.is_empty() => {
            SignedDuration::from_secs(run.settle_seconds.into())
        }
        _ => SignedDuration::ZERO,
    }
}

impl ActiveUpdate<'_, '_> {
    /// Returns the time since which this controller has observed the current phase. An outage of the
    /// API or of the controller therefore restarts every timeout.
    fn observed_since(&self) -> Timestamp {
        let since = self.transaction.since.0;
        self.node.watched_since.map_or(since, |at| at.max(since))
    }

    pub(super) fn time_in_phase(&self) -> SignedDuration {
        self.ctx.now.duration_since(self.observed_since())
    }

    /// Returns the time in this phase for which the node has reported no change. The time is
    /// measured with the controller's clock, because a host's clock may be wrong.
    pub(super) fn quiet_time(&self) -> SignedDuration {
        let since = self.node.quiet_since.unwrap_or(self.ctx.now);
        self.ctx.now.duration_since(since).min(self.time_in_phase())
    }

    pub(super) fn phase_deadline(&self) -> Option<Timestamp> {
        let t = self.transaction;
        let timeout = t.deadline.as_ref()?.0.duration_since(t.since.0);
        self.observed_since().checked_add(timeout).ok()
    }

    pub(super) fn is_past_deadline(&self) -> bool {
        self.is_overdue_by(SignedDuration::ZERO)
    }

    pub(super) fn is_overdue_by(&self, span: SignedDuration) -> bool {
        self.phase_deadline()
            .is_some_and(|deadline| self.ctx.now.duration_since(deadline) >= span)
    }

    /// Returns true if the node has reported no change for `timeouts.install`.
    pub(super) fn is_silent(&self) -> bool {
        self.quiet_time() >= self.ctx.spec.timeouts.install.get()
    }

    /// Returns the end of a delay that started at `since`, or `None` if the delay is unset or has
    /// elapsed.
    pub(super) fn pending_until(
        &self,
        since: Timestamp,
        delay: Option<WindowDuration>,
    ) -> Option<Timestamp> {
        let until = since.saturating_add(delay?.get()).ok()?;
        (self.ctx.now < until).then_some(until)
    }
}
