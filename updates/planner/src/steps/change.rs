//! The steps that change a host: `Installing` and `Rebooting`.

use jiff::SignedDuration;
use updates_api::api::{
    Change, DrainMode, FailureCause, Outcome, PeriodResult, Phase, Reason, Step, Tristate,
    UpdateFailure, UpdateTransaction, Version, Work,
};
use updates_api::{HealthResult, NodeCordon, PackageId};

use super::route::Route;
use super::{ActiveUpdate, BANNED_KERNEL_MESSAGE, CHECK_HEALTH, SKIPPED_MESSAGE};
use crate::due::permission::Permission;
use crate::input::versions;
use crate::plan::NextStep;

/// Time without a report from the update agent after which a ready node is checked. The update
/// agent reports progress once a minute, and a node that is down becomes not ready within 50 s.
const SILENT_AGENT_DELAY: SignedDuration = SignedDuration::from_secs(75);

impl ActiveUpdate<'_, '_> {
    pub(super) fn on_installing(&self) -> NextStep {
        match self.transaction.work {
            Work::Plan => return self.on_plan_job(|| self.next_step(self.transaction.clone())),
            Work::Command => return self.on_command(),
            Work::Reinstall if self.agent_outcome() == Outcome::Running && !self.is_silent() => {
                return self.keep_waiting();
            }
            Work::Reinstall => return self.after_reinstallation(),
            _ => {}
        }

        let outcome = self.agent_outcome();
        let (reason, message) = match (outcome, self.progress.and_then(|progress| progress.cause)) {
            (Outcome::Running, _) if self.is_silent() => return self.on_silent_installation(),
            (Outcome::Running, _) => return self.await_agent(),
            (Outcome::Done, _) if self.is_all_skipped() => (Reason::BlockedOnHost, SKIPPED_MESSAGE),
            (Outcome::Done, _) => return self.after_installation(),
            (_, Some(FailureCause::HostProblem)) => {
                (Reason::HostProblem, "the installation failed")
            }
            (_, Some(FailureCause::Locked)) => {
                (Reason::PackageManagerLocked, "the installation failed")
            }
            (Outcome::Failed, _) => (Reason::InstallFailed, "the installation failed"),
            (Outcome::Crashed, _) => (Reason::Crashed, "the host crashed during the installation"),
        };

        let t = self.without_skipped(self.failed(reason, &self.agent_message(message)));
        self.follow(t, Route::default())
    }

    fn after_installation(&self) -> NextStep {
        let mut t = self.without_skipped(self.transaction.clone());
        if !self.wants_reboot() {
            return self.follow(t, Route::default());
        }

        // The update has succeeded, and its reboot follows after the pause.
        if t.work == Work::Install
            && self.node.cordon != NodeCordon::Ours
            && self.drain_pause(&t).is_some()
        {
            return self
                .refuse_reboot()
                .unwrap_or_else(|| self.follow(t, Route::default()));
        }

        self.record_kernel(&mut t);
        t.next = Route::reboot(DrainMode::Planned).steps();

        // The fault may show without a boot, while the update agent can still roll back. The rest of the search
        // then needs neither reboots nor the patience for a boot.
        let has_only_kernel = t.packages.iter().all(PackageId::is_kernel);
        if t.work == Work::Trial && !has_only_kernel {
            t.next.insert(0, Step::Verifying);
        }

        self.refuse_reboot().unwrap_or_else(|| self.next_step(t))
    }

    /// Returns `t` with only those versions in its period that the host has tried to install.
    fn without_skipped(&self, mut t: UpdateTransaction) -> UpdateTransaction {
        let attempted = versions::attempted(self.node, &t);
        if let Some(period) = t.periods.last_mut() {
            period.versions = attempted;
        }
        t
    }

    fn on_silent_installation(&self) -> NextStep {
        let t = if self.progress.is_none_or(|progress| progress.part.is_none()) {
            self.failed(
                Reason::HostProblem,
                "the update agent did not start the installation",
            )
        } else if self.node.ready {
            self.failed(
                Reason::Crashed,
                &self.with_failed_checks("the installation stopped making progress"),
            )
        } else {
            // The installation may have cut the network, even if the host later reports a success.
            self.failed(
                Reason::NodeNotReady,
                "the node became not ready during the installation",
            )
        };

        self.await_repair(t, Route::default())
    }

    /// Returns the next step while a command that a user requested runs.
    fn on_command(&self) -> NextStep {
        let message = match self.agent_outcome() {
            Outcome::Done => return self.next_step(self.transaction.clone()),
            Outcome::Running if !self.is_past_deadline() => return self.keep_waiting(),
            Outcome::Running => "the command timed out",
            Outcome::Failed | Outcome::Crashed => "the command failed without an error message",
        };
        self.fail_and_verify(Reason::CommandFailed, &self.agent_message(message))
    }

    pub(super) fn on_rebooting(&self) -> NextStep {
        let t = self.transaction;
        if self.has_booted_since(t.periods.last()) {
            return self.next_step(t.clone());
        }

        match self.agent_outcome() {
            Outcome::Failed | Outcome::Crashed if t.has_rollback() => self.abandon_reboot(
                Reason::RebootFailed,
                &self.agent_message("the command failed"),
            ),
            Outcome::Failed | Outcome::Crashed => self.defer_for_inhibitor().unwrap_or_else(|| {
                let t = self.failed(
                    Reason::RebootFailed,
                    &self.agent_message("the host did not reboot"),
                );
                self.follow(self.without_reboot(t), Route::default())
            }),
            _ if self.is_past_deadline() => {
                let message = self
                    .with_failed_checks("timed out waiting for the host to return from the reboot");
                let failure = UpdateFailure {
                    check: self.failed_checks().and_then(|checks| checks.check.clone()),
                    ..self.new_failure(Reason::RebootFailed, &message)
                };
                let t = self.with_failed_check(failure, PeriodResult::NodeFailed);
                self.await_repair(t, Route::default())
            }
            _ => self.await_agent(),
        }
    }

    /// Withdraws the failure of a reboot that has timed out before its kernel started. A trial boot starts its
    /// kernel only once, and has a timer, so a host on trial has lost the time before that boot. Any other late
    /// host can have been repaired.
    pub(super) fn accept_late_boot(&self) -> Option<NextStep> {
        let t = self.transaction;
        let trial_boot = self.status?.boot.as_ref()?.trial_boot.as_ref()?;
        let is_in_time = self.has_booted_since(t.periods.first())
            && self.is_timer_running()
            && trial_boot.fallback_postponed.is_none()
            && t.kernel.as_ref() == Some(&trial_boot.kernel);
        if !t.is_lost_in_reboot() || !is_in_time || t.failure.as_ref()?.check.is_some() {
            return None;
        }

        let mut t = t.clone();
        t.failure = None;
        t.periods.truncate(1);
        let period = t.periods.first_mut()?;
        (period.result, period.failure) = (PeriodResult::Pending, None);
        Some(self.follow(t, Route::default()))
    }

    /// Returns `t` for a host that has refused its reboot, and has therefore activated nothing.
    pub(super) fn without_reboot(&self, mut t: UpdateTransaction) -> UpdateTransaction {
        t.periods.retain(|period| period.change != Change::Reboot);
        if let Some(period) = t.periods.last_mut() {
            period.booted = false;
        }
        self.without_skipped(t)
    }

    /// Records the kernel that the reboot must start. A host that has restarted during the drain has not
    /// checked its kernels again, so the earlier result then remains.
    fn record_kernel(&self, t: &mut UpdateTransaction) {
        // A host does not report the suspect kernel that a trial boots.
        let is_fixed = t.work == Work::Trial && t.is_reboot_only();
        if let Some(reboot) = self.status.map(|status| &status.reboot)
            && !is_fixed
            && (reboot.kernel.is_some() || reboot.needed != Tristate::Unknown)
        {
            t.kernel.clone_from(&reboot.kernel);
        }
    }

    /// Adds the versions that take effect with the reboot, but that `t` has not installed, to its period.
    pub(super) fn record_activation(&self, t: &mut UpdateTransaction) {
        self.record_kernel(t);
        let has_kernel = t.packages.iter().any(PackageId::is_kernel);
        let Some(period) = t.periods.last_mut() else {
            return;
        };

        // The reboot starts only the latest kernel, and only the latest version of each package.
        let software = self.node.software();
        let installed = software.installed();
        let deferred = software.unbooted().into_iter().filter(|version| {
            installed
                .iter()
                .any(|update| update.versions.contains(version))
                && !(has_kernel && version.is_kernel())
        });
        let count = period.versions.len();
        period.versions.extend(deferred.cloned());
        period.indivisible &= period.versions.len() == count;

        let Some(release) = t.kernel.as_deref() else {
            return;
        };
        let kernel = Version::of_kernel(release);

        // A later boot of a kernel that has remained installed activates its packages again.
        period.versions.extend(
            self.node
                .software()
                .stopped_with(&kernel)
                .into_iter()
                .cloned(),
        );

        // The packages identify the kernel only for the nodes that still have to install them.
        let is_installed_elsewhere = self.ctx.rules.is_suspect(&kernel)
            || self.ctx.input.nodes.iter().any(|other| {
                other.name() != self.node.name() && versions::pending_kernel(other) == Some(release)
            });
        if is_installed_elsewhere || period.packages().next().is_none() {
            period.versions.insert(kernel);
        }
    }

    /// Returns the step that fails the update if the host has booted another kernel than intended.
    /// An administrator can boot the old kernel in any step after the reboot.
    pub(super) fn reject_wrong_kernel(&self) -> Option<NextStep> {
        let t = self.transaction;
        let is_rebooting = t.phase() == Phase::Rebooting;
        if t.failure.is_some()
            || !t.rebooted()
            || is_rebooting && !self.has_booted_since(t.periods.last())
        {
            return None;
        }

        let message = self.status?.wrong_kernel(t.kernel.as_deref())?;
        Some(if is_rebooting || t.step == Step::Confirming {
            self.fail_and_verify(Reason::RebootFailed, &message)
        } else {
            self.restart_step(self.failed(Reason::RebootFailed, &message))
        })
    }

    /// Returns the step that aborts the update because of a reboot blocker, a banned kernel or a
    /// suspect version, or `None` if the host may reboot. A blocker that appears with an installation
    /// counts as a failed installation, so that the same update reaches no other node.
    pub(super) fn refuse_reboot(&self) -> Option<NextStep> {
        let t = self.transaction;
        let Some(blocker) = &self.status?.reboot.blocked_by else {
            if self.reboot_hold() == Some(Permission::Banned) {
                return Some(self.abort_update(Reason::Banned, BANNED_KERNEL_MESSAGE));
            }

            let message = "the reboot would activate a suspect version";
            return (self.reboot_hold() == Some(Permission::Suspect))
                .then(|| self.abort_update(Reason::Suspect, message));
        };

        let reason = if t.host_modified() && t.request.is_none() && !self.was_reboot_blocked() {
            Reason::InstallFailed
        } else {
            Reason::RebootBlocked
        };
        Some(self.abort_update(reason, &format!("the reboot is blocked: {blocker}")))
    }

    pub(super) fn was_reboot_blocked(&self) -> bool {
        self.transaction
            .baseline
            .as_ref()
            .is_some_and(|baseline| baseline.reboot_blocked)
    }

    /// Returns the ban or the suspect that prevents the reboot. A requested reboot ignores both.
    pub(super) fn reboot_hold(&self) -> Option<Permission> {
        if self.transaction.request.is_some() {
            return None;
        }
        self.ctx.rules.node_scope(self.node).reboot_hold
    }

    /// Returns the next step while the update agent has not reported the end of the phase.
    ///
    /// An update can break the pod or the network of the update agent. Only the checks can then
    /// name the cause. The silence restarts when the node becomes ready, so that no probe pod delays
    /// the start of the update agent after a boot.
    fn await_agent(&self) -> NextStep {
        if !self.node.ready || self.quiet_time() < SILENT_AGENT_DELAY {
            return self.keep_waiting();
        }

        match self.node.health {
            // Only the guard can roll back without the update agent, but the pods can leave now.
            Some(HealthResult::Failed(_, checks))
                if self.transaction.phase() == Phase::Installing && self.needs_isolation() =>
            {
                let route = Route {
                    drain: Some(DrainMode::Isolation),
                    ..Route::default()
                };
                self.follow(self.with_failure(self.health_failure(checks)), route)
            }
            Some(HealthResult::Failed(_, checks)) => {
                self.report_wait(&checks.message, CHECK_HEALTH)
            }
            Some(HealthResult::Passed) => self.keep_waiting(),
            _ => CHECK_HEALTH,
        }
    }

    /// Returns the checks that fail on a ready node whose update agent is silent.
    fn failed_checks(&self) -> Option<&updates_api::FailedChecks> {
        match self.node.health {
            Some(HealthResult::Failed(_, checks)) if self.node.ready => Some(checks),
            _ => None,
        }
    }

    fn with_failed_checks(&self, message: &str) -> String {
        match self.failed_checks() {
            Some(checks) => format!("{message}; {}", checks.message),
            None => message.to_owned(),
        }
    }

    /// Returns the packages of the transaction that the update agent did not skip.
    pub(super) fn installable_packages(&self) -> Vec<PackageId> {
        let skipped = self
            .progress
            .map_or_default(|p| p.skipped_packages.as_slice());
        self.transaction
            .packages
            .iter()
            .filter(|p| !skipped.contains(p))
            .cloned()
            .collect()
    }

    pub(super) fn is_all_skipped(&self) -> bool {
        let patches = !self.transaction.patches.is_empty()
            && !self.progress.is_some_and(|p| p.patches_skipped);
        !patches && self.installable_packages().is_empty()
    }
}
