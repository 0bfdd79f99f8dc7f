//! From phase to phase: what comes next for a node that is being updated.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::context::{FreeSlots, PlanContext};
use super::input::{DrainObservation, JobState, NodeCordon, NodeInput, PodBlocker, SlotLease};
use super::plan::{CrashAttribution, NextStep, PlanAction, WaitReason};
use super::{backoff, eligibility};
use crate::api::{
    AgentProgress, Answer, NodeUpdateStatus, Outcome, Part, Phase, Reason, Reboots, UpdateFailure,
    UpdateTransaction,
};
use crate::crash_hold::{self, HoldVerdict, ObservedCrash};
use crate::{CronJobName, NodeRequest, PackageName, PatchName, UpdateItem, WindowDuration};

/// Time that the agent has to note a run in its history.
const NOTE: SignedDuration = SignedDuration::from_mins(5);
/// Number of blocking pods that a message names.
const NAMED: usize = 3;
/// Failure message for skipped packages if the update agent reports no reason.
pub(super) const LEFT_OUT: &str =
    "all package updates depend on other updates that cannot be installed yet";
/// The API's limit of a message, in characters.
const LONGEST: usize = 1024;

/// Next step for one node, and the attribution of its crash.
pub(super) fn next<'i>(
    node: &NodeInput<'i>,
    transaction: &'i UpdateTransaction,
    ctx: &PlanContext<'i, '_>,
    slots: &mut FreeSlots,
) -> (NextStep, Option<CrashAttribution>) {
    let under_way = ActiveUpdate::new(node, transaction, ctx);
    // whatever disturbs the node is done under its lock only
    if transaction.phase != Phase::Finalizing && !under_way.is_locked() {
        if let Some(slot) = slots.reacquire(node) {
            return (NextStep::Act(PlanAction::ReacquireSlot { slot }), None);
        }
        if under_way.is_untouched() {
            return (
                under_way.abort_update(
                    Reason::TooManyUnavailable,
                    "the node lost its update slot (a Lease that limits concurrent updates), and \
                     no other slot is free",
                ),
                None,
            );
        }
    }
    match under_way.attribute_crash() {
        // what is banned already is not known without a spec
        Some(lesson) => (
            under_way.keep_waiting(),
            Some(lesson).filter(|_| ctx.input.spec.is_some()),
        ),
        None => (under_way.advance(), None),
    }
}

/// Slots that nobody has: their node is gone, or has no transaction.
pub(super) fn orphaned_slots(ctx: &PlanContext<'_, '_>) -> Vec<u32> {
    ctx.input
        .locks
        .iter()
        .filter(|lock| !is_slot_in_use(ctx, lock))
        .map(|lock| lock.slot)
        .collect()
}

/// True if a lease is the one of a node that has a transaction.
fn is_slot_in_use(ctx: &PlanContext<'_, '_>, lock: &SlotLease<'_>) -> bool {
    // of two leases of one node, one is enough
    ctx.slots.get(lock.node) == Some(&lock.slot)
        && ctx
            .nodes
            .get(lock.node)
            .is_some_and(|n| n.transaction().is_some())
}

/// Attribution that removes holds that nothing follows from any more: of nodes that are gone, of
/// what is banned for all, and of what is over and no longer to be had on its node.
pub(super) fn prune_holds(ctx: &PlanContext<'_, '_>) -> Option<CrashAttribution> {
    let holds = ctx.input.holds;
    let first = holds.first().filter(|_| ctx.input.spec.is_some())?;
    let mut left = holds.to_vec();
    left.retain_mut(|hold| {
        let over = hold.until() <= ctx.now;
        hold.packages.retain(|p| !ctx.rules.is_banned(p));
        hold.patches.retain(|p| !ctx.rules.is_patch_banned(*p));
        let Some(node) = ctx.nodes.get(hold.node.as_str()) else {
            return false;
        };
        if over {
            hold.packages.retain(|p| !is_without(node, p));
            hold.patches.clear();
        }
        !hold.packages.is_empty() || !hold.patches.is_empty()
    });
    (left != holds).then(|| CrashAttribution {
        bans: Vec::new(),
        holds: left,
        node: first.node.clone(),
        because: "removed obsolete entries from the list of updates that nodes skip after a \
            crash"
            .into(),
    })
}

/// True if a node surely does not list a package.
fn is_without(node: &NodeInput<'_>, package: &PackageName) -> bool {
    let listing = node
        .status()
        .and_then(|s| s.packages.as_ref())
        .filter(|l| l.error.is_none());
    listing.is_some_and(|l| l.available.iter().all(|item| item.name != *package))
}

/// True if a package is installed in this part of an installation, or the part is not known.
fn belongs_to_part(package: &PackageName, part: Option<Part>) -> bool {
    match part {
        None => true,
        Some(Part::Patches) => false,
        Some(Part::Packages) => !package.is_k3s_update(),
        Some(Part::K3s) => package.is_k3s_update(),
    }
}

/// A transaction that enters a phase now.
pub(super) fn enter_phase(
    transaction: UpdateTransaction,
    phase: Phase,
    ctx: &PlanContext<'_, '_>,
) -> UpdateTransaction {
    let deadline =
        time_limit(&transaction, phase, ctx).and_then(|limit| ctx.now.checked_add(limit).ok());
    UpdateTransaction {
        phase,
        since: Time(ctx.now),
        deadline: deadline.map(Time),
        ..transaction
    }
}

fn time_limit(
    transaction: &UpdateTransaction,
    phase: Phase,
    ctx: &PlanContext<'_, '_>,
) -> Option<SignedDuration> {
    let limits = &ctx.spec.timeouts;
    let delays = &ctx.spec.drain;
    let plan = transaction.plan.as_ref();
    let drain = plan.and_then(|run| run.drain_seconds);
    let span = match phase {
        Phase::Draining if drain.is_some() => {
            return drain.map(|seconds| SignedDuration::from_secs(seconds.into()));
        }
        // its Job has a deadline of its own
        Phase::Installing if plan.is_some() => return None,
        Phase::Checking => limits.check,
        Phase::Downloading => limits.download,
        Phase::ReleasingVip | Phase::PreparingDrain => limits.pre_drain,
        // pods have all of it
        Phase::Draining => {
            return Some(
                limits
                    .drain
                    .get()
                    .saturating_add(delay_of(delays.drain_delay))
                    .saturating_add(delay_of(delays.reboot_delay)),
            );
        }
        Phase::Installing => limits.install,
        Phase::Rebooting => limits.reboot,
        Phase::Verifying => limits.verify,
        Phase::Broken => return None,
        Phase::Finalizing => return Some(settle_time(transaction, ctx).saturating_add(NOTE)),
    };
    Some(span.get())
}

/// A delay of the spec's, or none.
fn delay_of(delay: Option<WindowDuration>) -> SignedDuration {
    delay.map_or(SignedDuration::ZERO, WindowDuration::get)
}

/// Time for which a node is watched after its update.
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
    delay_of(ctx.spec.settle_time).max(SignedDuration::from_secs(of_plan.into()))
}

/// A node that is being updated.
struct ActiveUpdate<'i, 'w> {
    node: &'w NodeInput<'i>,
    transaction: &'i UpdateTransaction,
    status: Option<&'i NodeUpdateStatus>,
    /// Progress that the agent reports for this very phase.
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
        match self.transaction.phase {
            Phase::Checking => self.on_checking(),
            Phase::Downloading => self.on_downloading(),
            Phase::ReleasingVip => self.on_releasing_vip(),
            Phase::PreparingDrain => self.on_preparing_drain(),
            Phase::Draining => self.on_draining(),
            Phase::Installing => self.on_installing(),
            Phase::Rebooting => self.on_rebooting(),
            Phase::Verifying | Phase::Broken => self.on_verifying(),
            Phase::Finalizing => self.on_releasing(),
        }
    }

    fn on_checking(&self) -> NextStep {
        if self.transaction.is_reboot_only()
            && let Some(refusal) = self.refuse_reboot()
        {
            return refusal;
        }
        let Some(look) = self.drain_observation() else {
            return if self.is_late() {
                self.abort_update(Reason::PrecheckTimedOut, "the pre-update checks timed out")
            } else {
                NextStep::Act(PlanAction::ObservePods)
            };
        };
        let t = self.transaction;
        // what keeps pods matters only where they have to go; a budget may give way once the node
        // is cordoned, and is asked then
        let pods_go =
            t.drain_first || t.is_reboot_only() || !t.leaves_pods() && t.reboot == Reboots::Always;
        let blockers = look.blockers.iter().filter(|b| match b {
            PodBlocker::Pod(_) => true,
            PodBlocker::Stays(_) => pods_go && !self.ctx.spec.drain.force_reboot,
            PodBlocker::Budget(_) => false,
        });
        if let Some((reason, message)) = blocked_by(blockers) {
            return self.abort_update(reason, &message);
        }
        if !self.node.ready {
            return self.abort_update(Reason::NodeNotReady, "the node is not ready");
        }
        if let Some((reason, message)) = self.ctx.cluster_hold(self.node) {
            return self.abort_update(reason, &message);
        }
        let downloads = t.plan.as_ref().is_none_or(|run| run.has_prepare) && t.request.is_none();
        if t.is_reboot_only() || !downloads {
            self.begin_disruption(t.clone())
        } else {
            self.move_to(t.clone(), Phase::Downloading)
        }
    }

    /// The Plan's `prepare`, and then its `upgrade`.
    fn on_plan_job(&self, done: impl FnOnce() -> NextStep) -> NextStep {
        match self.job_state() {
            JobState::Done => done(),
            JobState::Failed(why) => self.abort_update(Reason::PlanFailed, why),
            JobState::Running if self.is_late() => {
                self.abort_update(Reason::PlanFailed, "the Job of the upgrade Plan timed out")
            }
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
            Outcome::Done if self.is_left_out() => {
                self.abort_update(Reason::UpdatesSkipped, &self.agent_message(LEFT_OUT))
            }
            Outcome::Done => {
                // the download may have taken an hour
                if let Some((reason, message)) = self.ctx.alert_hold() {
                    return self.abort_update(reason, &message);
                }
                let drain_first =
                    self.transaction.drain_first || self.progress.is_some_and(|p| p.drain_first);
                self.begin_disruption(UpdateTransaction {
                    drain_first,
                    ..self.transaction.clone()
                })
            }
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::DownloadFailed,
                &self.agent_message("the download failed"),
            ),
            Outcome::Running if self.is_late() => {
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
                Reason::PreDrainFailed,
                &self.agent_message("cannot move the VIP to another server"),
            ),
            _ if self.is_late() => self.abort_update(
                Reason::PreDrainFailed,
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
                Reason::PreDrainFailed,
                &self.agent_message("cannot run the pre-drain command"),
            ),
            Outcome::Running if self.is_late() => self.abort_update(
                Reason::PreDrainFailed,
                &self.agent_message("the pre-drain command timed out"),
            ),
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// The pre-drain Job runs after the pre-drain command, so the Job can rely on the command.
    fn on_pre_drain_job(&self) -> NextStep {
        let job = self.ctx.spec.pre_drain_job.as_ref();
        match job.map_or(&JobState::Done, |_| self.job_state()) {
            JobState::Done => {
                self.enter_disruptive_phase(self.transaction.clone(), Phase::Draining)
            }
            JobState::Failed(why) => self.abort_update(Reason::PreDrainFailed, why),
            JobState::Running if self.is_late() => {
                self.abort_update(Reason::PreDrainFailed, "the pre-drain Job timed out")
            }
            JobState::Running => self.run_job(job),
        }
    }

    /// State of the Job that this phase waits for.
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
        if self.transaction.leaves_pods() {
            let plan = self.transaction.plan.as_ref();
            let cordons = plan.is_some_and(|run| run.cordon);
            return if cordons && self.node.cordon == NodeCordon::No {
                NextStep::Act(PlanAction::Cordon)
            } else {
                self.after_drain(self.transaction.clone())
            };
        }
        if !self.is_locked() {
            return if self.is_late() {
                self.on_undrained()
            } else {
                self.keep_waiting()
            };
        }
        if self.node.cordon == NodeCordon::No {
            return if self.is_late() {
                self.on_undrained()
            } else {
                NextStep::Act(PlanAction::Cordon)
            };
        }
        let delays = &self.ctx.spec.drain;
        if let Some(until) = self.pending_until(self.transaction.since.0, delays.drain_delay) {
            return wait_until(until);
        }
        match self.drain_observation() {
            Some(look) if look.left == 0 => {
                match self.pending_until(look.at, delays.reboot_delay) {
                    Some(until) => wait_until(until),
                    None => self.after_drain(self.transaction.clone()),
                }
            }
            _ if self.is_late() => self.on_undrained(),
            _ => NextStep::Act(PlanAction::Evict),
        }
    }

    /// End of a delay that began at `since`, if it is still to come.
    fn pending_until(&self, since: Timestamp, delay: Option<WindowDuration>) -> Option<Timestamp> {
        let until = since.saturating_add(delay?.get()).ok()?;
        (self.ctx.now < until).then_some(until)
    }

    /// Next step once the node's pods are gone, or are left where they are.
    fn after_drain(&self, transaction: UpdateTransaction) -> NextStep {
        if self.must_release_vip() {
            // The VIP moved to this server during the drain, or the status was outdated in
            // `Checking`, which does not wait for a report from the update agent.
            self.begin_disruption(self.transaction.clone())
        } else if transaction.is_reboot_only() || transaction.host_modified {
            self.begin_reboot(transaction)
        } else {
            self.enter_disruptive_phase(transaction, Phase::Installing)
        }
    }

    fn on_undrained(&self) -> NextStep {
        let blockers = self
            .drain_observation()
            .map(|look| look.blockers.as_slice())
            .unwrap_or_default();
        let (reason, message) = blocked_by(blockers.iter())
            .unwrap_or((Reason::DrainFailed, "the drain timed out".into()));
        if self.ctx.spec.drain.force_reboot && self.is_locked() {
            return self.after_drain(UpdateTransaction {
                remaining_pods: Some(shortened(&message)),
                ..self.transaction.clone()
            });
        }
        self.abort_update(reason, &message)
    }

    /// The command that somebody has asked for.
    fn on_command(&self, request: &NodeRequest) -> NextStep {
        match self.agent_outcome() {
            Outcome::Done if request.reboot => self.begin_reboot(self.transaction.clone()),
            Outcome::Done => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Failed | Outcome::Crashed => {
                self.fail_command("the command failed without an error message")
            }
            Outcome::Running if self.is_late() => self.fail_command("the command timed out"),
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// Ends a command that failed, with the agent's message if there is one.
    fn fail_command(&self, otherwise: &str) -> NextStep {
        let why = self.agent_message(otherwise);
        self.fail_with(Reason::CommandFailed, &why, Phase::Verifying)
    }

    fn on_installing(&self) -> NextStep {
        if self.transaction.plan.is_some() {
            return self.on_plan_job(|| self.move_to(self.transaction.clone(), Phase::Verifying));
        }
        if let Some(request) = &self.transaction.request {
            return self.on_command(request);
        }
        match self.agent_outcome() {
            Outcome::Done if self.is_left_out() => self.fail_with(
                Reason::UpdatesSkipped,
                &self.agent_message(LEFT_OUT),
                Phase::Verifying,
            ),
            Outcome::Done if self.wants_reboot() && self.is_clear() => {
                self.begin_reboot(self.transaction.clone())
            }
            Outcome::Done if self.wants_reboot() => self
                .refuse_reboot()
                .unwrap_or_else(|| self.begin_disruption(self.transaction.clone())),
            Outcome::Done => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Failed => self.fail_with(
                Reason::InstallFailed,
                &self.agent_message("the installation failed"),
                Phase::Verifying,
            ),
            Outcome::Crashed => self.fail_with(
                Reason::Crashed,
                &self.agent_message("the host crashed during the installation"),
                Phase::Verifying,
            ),
            Outcome::Running if !self.is_silent() => self.keep_waiting(),
            // only the host can say what came of it
            Outcome::Running if !self.node.ready => self.fail_with(
                Reason::NodeNotReady,
                "the node became not ready during the installation",
                Phase::Broken,
            ),
            Outcome::Running if self.has_begun() => self.fail_with(
                Reason::Hung,
                "the installation stopped making progress",
                Phase::Broken,
            ),
            Outcome::Running => self.fail_with(
                Reason::Hung,
                "the update agent did not start the installation",
                Phase::Broken,
            ),
        }
    }

    fn on_rebooting(&self) -> NextStep {
        match self.agent_outcome() {
            _ if self.is_another_boot() => self.move_to(self.transaction.clone(), Phase::Verifying),
            Outcome::Failed | Outcome::Crashed => self.fail_with(
                Reason::RebootFailed,
                &self.agent_message("the host did not reboot"),
                Phase::Verifying,
            ),
            _ if self.is_late() => self.fail_with(
                Reason::RebootFailed,
                "timed out waiting for the host to return from the reboot",
                Phase::Broken,
            ),
            _ => self.keep_waiting(),
        }
    }

    fn on_verifying(&self) -> NextStep {
        let t = self.transaction;
        let reason = t.failure.as_ref().map(|f| &f.reason);
        if t.phase == Phase::Broken && reason == Some(&Reason::NodeNotReady) && self.node.ready {
            // it is back, and says itself whether what it had begun crashed
            return self.enter_disruptive_phase(
                UpdateTransaction {
                    failure: None,
                    ..t.clone()
                },
                Phase::Installing,
            );
        }
        // a host that did not reboot, but is well, is the one that it was: it is tried again later
        let boot = !t.rebooted || self.is_another_boot() || reason == Some(&Reason::RebootFailed);
        if self.agent_outcome() == Outcome::Done
            && self.node.ready
            && boot
            && self.ctx.alert_hold().is_none()
        {
            // it took its time, and that is all
            let mended = !t.rolled_back
                && match reason {
                    Some(Reason::HealthCheckFailed) => true,
                    Some(Reason::RebootFailed) => self.is_another_boot(),
                    _ => false,
                };
            let failure = t.failure.clone().filter(|_| !mended);
            return self.move_to(
                UpdateTransaction {
                    failure,
                    ..t.clone()
                },
                Phase::Finalizing,
            );
        }
        if self.rolls_back() {
            return self.roll_back();
        }
        if t.phase == Phase::Verifying && self.is_late() {
            let message = match self.ctx.alert_hold() {
                Some((_, message)) => message,
                None => {
                    self.agent_message("the node did not become healthy within timeouts.verify")
                }
            };
            return self.fail_with(Reason::HealthCheckFailed, &message, Phase::Broken);
        }
        self.keep_waiting()
    }

    /// True if the host has to go back to the system before this update: it is not well with the
    /// new one, and no alert says that something else may be the reason.
    fn rolls_back(&self) -> bool {
        let t = self.transaction;
        t.phase == Phase::Verifying
            && self.is_late()
            && t.host_modified
            && t.rebooted
            && !t.rolled_back
            && self.status.is_some_and(|s| s.can_roll_back)
            && self.ctx.alert_hold().is_none()
    }

    fn roll_back(&self) -> NextStep {
        let why = self.agent_message("the node did not become healthy within timeouts.verify");
        let failure = UpdateFailure {
            reason: Reason::HealthCheckFailed,
            message: shortened(&format!("{why}; rolling back the host")),
            at: Time(self.ctx.now),
        };
        let transaction = UpdateTransaction {
            rolled_back: true,
            failure: Some(failure),
            ..self.transaction.clone()
        };
        self.enter_disruptive_phase(transaction, Phase::Rebooting)
    }

    /// True if an update that seems to have gone well was none: the host still lacks all of it, as
    /// one that was given an image and booted the old one.
    fn installed_in_vain(&self) -> bool {
        let t = self.transaction;
        let listed = eligibility::listed_updates(self.status.and_then(|s| s.packages.as_ref()));
        t.failure.is_none()
            && t.rebooted
            && !t.packages.is_empty()
            && self.agent_outcome() == Outcome::Done
            && t.packages
                .iter()
                .all(|package| listed.iter().any(|item| item.name == *package))
    }

    fn on_releasing(&self) -> NextStep {
        let t = self.transaction;
        if self.node.cordon == NodeCordon::Ours {
            return NextStep::Act(PlanAction::Uncordon);
        }
        let settled = t
            .since
            .0
            .saturating_add(settle_time(t, self.ctx))
            .is_ok_and(|until| self.ctx.now >= until);
        let job = self.ctx.spec.post_update_job.as_ref();
        if job.is_some() && *self.job_state() == JobState::Running && !self.is_late() {
            return self.run_job(job);
        }
        if !settled || !(self.agent_outcome() == Outcome::Done || self.is_late()) {
            return self.keep_waiting();
        }
        if self.installed_in_vain() {
            let message = "none of the installed updates is active after the reboot";
            return self.fail_with(Reason::HealthCheckFailed, message, Phase::Finalizing);
        }
        let before = self.node.spec().and_then(|spec| spec.backoff_of(t));
        let failure = t.failure.as_ref();
        NextStep::Act(PlanAction::Finish {
            retry: failure.and_then(|f| {
                backoff::backoff_after(f, before, &self.ctx.spec.timeouts, self.ctx.now)
            }),
        })
    }

    /// Starts the steps that lead to an installation or a reboot. The VIP moves first.
    fn begin_disruption(&self, transaction: UpdateTransaction) -> NextStep {
        if self.must_release_vip() {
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
    fn continue_without_vip(&self, transaction: UpdateTransaction) -> NextStep {
        let spec = self.ctx.spec;
        let installs = !transaction.packages.is_empty() || !transaction.patches.is_empty();
        let has_hook = spec.host.pre_drain_command.is_some() || spec.pre_drain_job.is_some();
        let phase = if installs && !transaction.drain_first && !transaction.host_modified {
            Phase::Installing
        } else if has_hook && !transaction.leaves_pods() {
            Phase::PreparingDrain
        } else {
            Phase::Draining
        };
        self.enter_disruptive_phase(transaction, phase)
    }

    /// Reboots the host unless the host reports a blocker. A rollback does not use this function,
    /// because a rollback boots the previous system.
    fn begin_reboot(&self, transaction: UpdateTransaction) -> NextStep {
        self.refuse_reboot()
            .unwrap_or_else(|| self.enter_disruptive_phase(transaction, Phase::Rebooting))
    }

    /// Ends the update if the host must not reboot. After an installation, a blocker counts as a
    /// failed installation, so that the same update does not reach the later stages.
    fn refuse_reboot(&self) -> Option<NextStep> {
        let blocker = self.status?.reboot.blocked_by.as_ref()?;
        let reason = if self.transaction.host_modified && self.transaction.request.is_none() {
            Reason::InstallFailed
        } else {
            Reason::RebootBlocked
        };
        Some(self.abort_update(reason, &format!("the reboot is blocked: {blocker}")))
    }

    /// Into a phase that takes something from the cluster. What keeps it from that may pass until
    /// the deadline.
    fn enter_disruptive_phase(&self, transaction: UpdateTransaction, phase: Phase) -> NextStep {
        let hold = if self.is_locked() {
            self.ctx.quorum_hold(self.node)
        } else {
            Some((
                Reason::TooManyUnavailable,
                "the node lost its update slot (a Lease that limits concurrent updates)".into(),
            ))
        };
        if let Some((reason, message)) = hold {
            return if self.is_late() {
                self.abort_update(reason, &message)
            } else {
                NextStep::Wait(WaitReason::until(reason, self.phase_deadline()))
            };
        }
        let boot_id = self
            .status
            .and_then(|s| s.boot_id.clone())
            .or(transaction.boot_id);
        let host_modified = transaction.host_modified || phase == Phase::Installing;
        let rebooted = transaction.rebooted || phase == Phase::Rebooting;
        self.move_to(
            UpdateTransaction {
                boot_id,
                host_modified,
                rebooted,
                ..transaction
            },
            phase,
        )
    }

    fn move_to(&self, transaction: UpdateTransaction, phase: Phase) -> NextStep {
        NextStep::Act(PlanAction::SetTransaction(Box::new(enter_phase(
            transaction,
            phase,
            self.ctx,
        ))))
    }

    fn fail_with(&self, reason: Reason, message: &str, phase: Phase) -> NextStep {
        // what came first is why
        let failure = self.transaction.failure.clone().unwrap_or(UpdateFailure {
            reason,
            message: shortened(message),
            at: Time(self.ctx.now),
        });
        self.move_to(
            UpdateTransaction {
                failure: Some(failure),
                ..self.transaction.clone()
            },
            phase,
        )
    }

    /// Ends an update that does not go on: nothing was touched, or the host is looked at first.
    fn abort_update(&self, reason: Reason, message: &str) -> NextStep {
        self.fail_with(
            reason,
            message,
            if self.transaction.host_modified {
                Phase::Verifying
            } else {
                Phase::Finalizing
            },
        )
    }

    fn keep_waiting(&self) -> NextStep {
        let reason = if self.transaction.phase == Phase::Broken {
            Reason::Broken
        } else {
            Reason::Updating
        };
        NextStep::Wait(WaitReason::until(reason, self.phase_deadline()))
    }

    fn phase_deadline(&self) -> Option<Timestamp> {
        self.transaction.deadline.as_ref().map(|d| d.0)
    }

    fn is_late(&self) -> bool {
        self.phase_deadline()
            .is_some_and(|deadline| self.ctx.now >= deadline)
    }

    /// True if nothing new has been heard for longer than an installation may be silent. What
    /// counts is what the controller saw, by its own clock: hosts' clocks may be wrong, and the API
    /// may have been away.
    fn is_silent(&self) -> bool {
        self.node.quiet_since.is_some_and(|since| {
            let since = since.max(self.transaction.since.0);
            self.ctx.now.duration_since(since) >= self.ctx.spec.timeouts.install.get()
        })
    }

    /// True if the agent has said that it began to install.
    fn has_begun(&self) -> bool {
        self.progress.is_some_and(|p| p.part.is_some())
    }

    /// True if what was begun on a node that is there hangs.
    fn is_hanging(&self) -> bool {
        self.is_silent() && self.node.ready && self.has_begun()
    }

    fn agent_outcome(&self) -> Outcome {
        self.progress.map_or(Outcome::Running, |p| p.outcome)
    }

    fn is_locked(&self) -> bool {
        self.ctx.slots.contains_key(self.node.name())
    }

    /// True if nothing was done to the host.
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
    }

    /// True if its pods were taken off before, and nobody let it take new ones since.
    fn is_clear(&self) -> bool {
        self.transaction.drain_first && self.node.cordon != NodeCordon::No
    }

    /// Those of the packages that can be installed without others.
    fn separable_packages(&self) -> Vec<PackageName> {
        let left_out = self
            .progress
            .map(|p| p.skipped_packages.as_slice())
            .unwrap_or_default();
        self.transaction
            .packages
            .iter()
            .filter(|p| !left_out.contains(p))
            .cloned()
            .collect()
    }

    fn is_left_out(&self) -> bool {
        let patches = !self.transaction.patches.is_empty()
            && !self.progress.is_some_and(|p| p.patches_skipped);
        !patches && self.separable_packages().is_empty()
    }

    fn agent_message(&self, otherwise: &str) -> String {
        self.progress
            .and_then(|p| p.message.clone())
            .unwrap_or_else(|| otherwise.to_owned())
    }

    /// A look that is of this phase.
    fn drain_observation(&self) -> Option<&DrainObservation> {
        self.node
            .look
            .filter(|look| look.at >= self.transaction.since.0)
    }

    /// Reason why what has touched nothing yet does not go on.
    fn cancel_reason(&self) -> Option<(Reason, String)> {
        match self.ctx.input.spec {
            _ if !self.is_untouched() => None,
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

    fn is_another_boot(&self) -> bool {
        let now = self.status.and_then(|s| s.boot_id.as_ref());
        now.is_some() && now != self.transaction.boot_id.as_ref()
    }

    fn wants_reboot(&self) -> bool {
        let needed = self.status.is_some_and(|s| s.reboot.needed == Answer::Yes);
        match self.transaction.reboot {
            Reboots::Never => false,
            Reboots::WhenNeeded => needed,
            Reboots::Always => needed || !self.transaction.packages.is_empty(),
        }
    }

    /// Attribution of a crash by the installation, as long as that is not written.
    fn attribute_crash(&self) -> Option<CrashAttribution> {
        let t = self.transaction;
        if t.plan.is_some() || t.request.is_some() {
            return None;
        }
        let installing = t.phase == Phase::Installing;
        let rolls_back = self.rolls_back();
        if !installing && !rolls_back {
            return None;
        }
        let tried = self.separable_packages();
        let (holds, name) = (self.ctx.input.holds, self.node.name());
        let outcome = if rolls_back || self.is_hanging() {
            Outcome::Crashed
        } else {
            self.agent_outcome()
        };
        let attribution = match outcome {
            Outcome::Crashed => self.learn_from_crash(&tried),
            Outcome::Done if !tried.is_empty() => CrashAttribution {
                bans: Vec::new(),
                holds: crash_hold::after_success(holds, name, &tried),
                node: name.to_owned(),
                because: "the packages were installed without a crash".into(),
            },
            _ => return None,
        };
        (!attribution.bans.is_empty() || attribution.holds != holds).then_some(attribution)
    }

    /// Returns the bans and holds that follow from a crash during the installation of `tried`.
    fn learn_from_crash(&self, tried: &[PackageName]) -> CrashAttribution {
        let (t, rules, name) = (self.transaction, self.ctx.rules, self.node.name());
        // of live patches a host that goes back keeps none
        let part = if self.rolls_back() {
            Some(Part::Packages)
        } else {
            self.progress.and_then(|p| p.part)
        };
        // each part begins when the one before it is through
        let patches: Vec<PatchName> = if part.is_some_and(|part| part > Part::Patches) {
            Vec::new()
        } else {
            t.patches
                .iter()
                .copied()
                .filter(|patch| !rules.is_patch_banned(*patch))
                .collect()
        };
        let packages: Vec<PackageName> = tried
            .iter()
            .filter(|package| belongs_to_part(package, part))
            .cloned()
            .collect();
        let packages = packages.as_slice();
        let banned = |p: &PackageName| rules.is_banned(p);
        let crash = ObservedCrash {
            node: name,
            transaction: &t.id,
            now: self.ctx.now,
            packages,
            patches: &patches,
        };
        // one node vetoes nothing for the others
        let HoldVerdict {
            packages,
            patches,
            holds,
        } = crash_hold::after_crash(
            self.ctx.input.holds,
            crash,
            self.ctx.spec.crash_bans.nodes,
            banned,
        );
        let patches = patches.into_iter().map(UpdateItem::Patch);
        let packages = packages.into_iter().filter(|p| !banned(p));
        CrashAttribution {
            bans: patches.chain(packages.map(UpdateItem::Package)).collect(),
            holds,
            node: name.to_owned(),
            because: self.agent_message(if self.rolls_back() {
                "the node failed its health checks after the update"
            } else {
                "the host crashed or hung during the installation"
            }),
        }
    }
}

/// Nothing is done to the node until then.
fn wait_until(until: Timestamp) -> NextStep {
    NextStep::Wait(WaitReason::until(Reason::Updating, Some(until)))
}

/// A message as long as the API takes it.
pub(super) fn shortened(message: &str) -> String {
    message.chars().take(LONGEST).collect()
}

/// Reason and message for the pods that block an update; None if there are none.
fn blocked_by<'b>(blockers: impl Iterator<Item = &'b PodBlocker>) -> Option<(Reason, String)> {
    let all: Vec<_> = blockers.collect();
    let reason = match all.first()? {
        PodBlocker::Budget(_) => Reason::PodDisruptionBudget,
        PodBlocker::Pod(_) => Reason::BlockingPod,
        PodBlocker::Stays(_) => Reason::DrainFailed,
    };
    let texts: Vec<_> = all.into_iter().map(PodBlocker::as_str).collect();
    Some((reason, cluster::shorten_list(&texts, NAMED, "; ")))
}
