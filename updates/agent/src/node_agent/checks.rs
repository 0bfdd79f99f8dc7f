//! Starts the checks for updates, and records their results.

use std::collections::BTreeSet;

use jiff::Timestamp;
use system::{Context as _, Machine, Result};
use updates_api::BootId;
use updates_api::api::{NodeUpdate, UpdateListing, UpdateTransaction};
use updates_packages::rollback::boot_id;

use super::NodeAgent;
use super::reading::HostReading;
use crate::next_step::{TaskState, TaskUnitSnapshot, listing_outdated_at};
use crate::node_runtime::{K3sHost, discover_k3s};
use crate::report::FoundListings;
use crate::state_dir::StateDir;
use crate::task::{
    CheckResult, FixTask, HostTask, TaskKind, TaskOutput, TaskResult, TaskUnit, host_uptime,
    shorten_text,
};
use crate::update_check::{
    CheckRequest, HostFingerprint, StartedCheck, failed_listing, with_failure_start, with_k3s,
};
use crate::{host, update_check};

impl NodeAgent {
    /// Records the result of the last update check after the check has finished.
    pub(super) fn record_check_result(
        &mut self,
        host: &Machine,
        object: &NodeUpdate,
        check_unit: &TaskUnitSnapshot<'_>,
        boot: &BootId,
        now: Timestamp,
    ) -> Result<()> {
        let Some(started) = self
            .checks
            .last
            .as_mut()
            .filter(|started| !started.result_read)
        else {
            return Ok(());
        };
        let Some((task, state)) = check_unit.state().filter(|(task, _)| task.at == started.at)
        else {
            return Ok(());
        };

        let is_finished = matches!(
            state,
            TaskState::Ended(TaskResult::Done(TaskOutput::Checked(_)))
        );
        let mut result = match state {
            TaskState::Running => return Ok(()),
            TaskState::Ended(TaskResult::Done(TaskOutput::Checked(result))) => {
                result.as_ref().clone()
            }
            TaskState::Ended(TaskResult::Failed { reason, .. }) => {
                CheckResult::from_failure(reason)
            }
            TaskState::Ended(_) | TaskState::Died => {
                CheckResult::from_failure("the update check was interrupted")
            }
            TaskState::NotStarted => CheckResult::from_failure(&format!(
                "cannot start the update check (see `journalctl -u {}` on the node)",
                TaskUnit::Check.unit_name()
            )),
        };
        if let TaskKind::Check { fix, lookup, .. } = &task.action {
            let failed = |task: &FixTask| task.failed("the check for updates failed");
            if result.fix.is_none() {
                result.fix = fix.as_ref().map(failed);
            }
            if result.lookup.is_none() {
                result.lookup = lookup.as_deref().map(failed).map(Box::new);
            }
        }

        started.result_read = true;
        let (check, is_listing) = (started.check.clone(), started.listing);

        // The lookup of a fix and the phases of an update have their own deadlines.
        let has_lookup = result.fix.is_some() || result.lookup.is_some();
        let may_wait = result.is_busy && !has_lookup && object.spec.transaction.is_none();
        if is_listing && self.checks.postpone_if_busy(may_wait, now) {
            tracing::info!("postponing the check for updates, because the package manager is busy");
            return Ok(());
        }

        if is_finished {
            self.reboot = Some((boot.clone(), task.uptime, result.reboot.clone()));
        }
        if !is_listing {
            return Ok(());
        }
        self.report_check(host, object, check, result, now)
    }

    /// Merges the result of an update check into the listings for the next status report.
    fn report_check(
        &mut self,
        host: &Machine,
        object: &NodeUpdate,
        check: String,
        result: CheckResult,
        now: Timestamp,
    ) -> Result<()> {
        let packages = result.refusal.map(Err).or(result.packages);
        let has_failed = matches!(packages, Some(Err(_)))
            || matches!(result.patches, Some(Err(_)))
            || !result.unreachable.is_empty();
        self.checks.failing_since = has_failed.then_some(self.checks.failing_since.unwrap_or(now));

        // With whole seconds, the listing equals its copy in the API.
        let now = Timestamp::from_second(now.as_second()).context("invalid time")?;
        let before = object.status.as_ref();
        let old_packages = before.and_then(|status| status.packages.as_ref());
        let old_patches = before.and_then(|status| status.patches.as_ref());
        let mut seen = StateDir::of(host).first_seen()?;
        let seen_before = seen.clone();
        let packages = with_k3s(packages, result.certificates, object.spec.k3s.as_ref());

        let packages = packages.map(|found| match found {
            Ok(found) => UpdateListing {
                unreachable: result.unreachable,
                replaced_updater: result.replaced_updater,
                unclassified: result.unclassified,
                kubernetes_packages: result.kubernetes_packages,
                coverage: result.coverage,
                ..seen.list_packages(found, now)
            },
            Err(reason) => failed_listing(old_packages, reason),
        });

        let patches = result.patches.map(|found| match found {
            Ok(found) => seen.list_patches(found, now),
            Err(reason) => failed_listing(old_patches, reason),
        });

        if !has_failed {
            seen.forget_old(now);
        }
        self.found = Some(FoundListings {
            check,
            fix: result.fix,
            lookup: result.lookup,
            recovery: result.recovery,
            packages: packages.map(|listing| with_failure_start(listing, old_packages, now)),
            patches: patches.map(|listing| with_failure_start(listing, old_patches, now)),
        });

        if seen == seen_before {
            Ok(())
        } else {
            StateDir::of(host).record_first_seen(&seen)
        }
    }

    /// Records the reboot requirement from the last update task, unless a newer result is known.
    pub(super) fn record_reboot_need(&mut self, update: &TaskUnitSnapshot<'_>, boot: &BootId) {
        let Some((
            task,
            TaskState::Ended(TaskResult::Done(
                TaskOutput::RebootChecked { reboot }
                | TaskOutput::Downloaded {
                    reboot: Some(reboot),
                    ..
                },
            )),
        )) = update.state()
        else {
            return;
        };

        let newer = self
            .reboot
            .as_ref()
            .is_none_or(|(checked_boot, uptime, _)| checked_boot != boot || *uptime < task.uptime);
        if task.boot == *boot && newer {
            self.reboot = Some((boot.clone(), task.uptime, reboot.clone()));
        }
    }

    /// Returns the work of the next listing for `spec.fix`, and for `spec.lookup`.
    fn fix_tasks(&self, object: &NodeUpdate) -> (Option<FixTask>, Option<FixTask>) {
        let (found, status) = (self.found.as_ref(), object.status.as_ref());
        let last = found.and_then(|found| found.fix.as_ref());
        let fix = FixTask::next(&object.spec, last.or_else(|| status?.fix.as_ref()));

        let last = found.and_then(|found| found.lookup.as_deref());
        let last = last.or_else(|| status?.lookup.as_deref());
        let lookup = FixTask::next_lookup(&object.spec, last, fix.as_ref());
        (fix, lookup)
    }

    /// Starts an update check if one is due, and stops a check that hangs. Returns true if a check
    /// was started.
    pub(super) async fn start_check(
        &mut self,
        host: &mut K3sHost,
        object: &NodeUpdate,
        reading: &HostReading,
    ) -> Result<bool> {
        let [update, check] = &reading.tasks();
        let spec = &object.spec;
        let now = host.now();

        if let Some((task, TaskState::Running)) = check.state() {
            if host_uptime(host).saturating_sub(task.uptime) > update_check::CHECK_TIMEOUT {
                tracing::warn!("the update check timed out, stopping it");
                host::stop_task(host, TaskUnit::Check).await?;
            }
            return Ok(false);
        }

        // A check would replace the repository metadata that the download uses.
        // The result of a check also depends on the default kernel.
        let settles = update.is_running()
            && update.task.is_some_and(|task| {
                matches!(task.action, TaskKind::SettleBoot | TaskKind::RestoreBoot)
            });
        if settles || update.running_download().is_some() {
            return Ok(false);
        }
        if let Some(transaction) = &spec.transaction
            && update_check::delays_uncordon(transaction, host_uptime(host))
        {
            return Ok(false);
        }

        let installed = listing_outdated_at(update);
        let fingerprint = HostFingerprint::of_host(host, &spec.host, &reading.facts.runtime);
        let phase = spec.transaction.as_ref().map(UpdateTransaction::phase);
        let request = CheckRequest {
            phase,
            check: &spec.check,
            rules: &spec.host,
            fingerprint: &fingerprint,
            installed,
            now,
        };

        let (fix, lookup) = self.fix_tasks(object);
        let due = if fix.iter().chain(&lookup).any(FixTask::searches) {
            Some(true)
        } else {
            update_check::check_due(&self.checks, request)
        };
        let withheld = phase.is_none().then(|| spec.withheld_kernels.clone());
        let lacks_verdict = withheld.as_ref().is_some_and(|kernels| {
            self.checks
                .lacks_verdict(kernels, reading.recovery.holds_kernel)
        });
        let Some(listing) = due.or(lacks_verdict.then_some(false)) else {
            return Ok(false);
        };

        discover_k3s(host).await;
        let started = StartedCheck {
            at: now,
            check: spec.check.clone(),
            rules: spec.host.clone(),
            fingerprint,
            listing,
            result_read: false,
        };
        let action = TaskKind::Check {
            listing,
            fix: if listing { fix } else { None },
            lookup: if listing { lookup.map(Box::new) } else { None },
            withheld: withheld.clone(),
        };

        tracing::info!(listing, "checking for updates");
        let task = HostTask {
            at: now,
            boot: boot_id(host)?,
            uptime: host_uptime(host),
            transaction: None,
            phase,
            phase_since: None,
            rollback_optional: BTreeSet::new(),
            rules: spec.host.clone(),
            progress_timeout: None,
            action,
        };
        if let Err(e) = host::start_task(host, TaskUnit::Check, task).await {
            // The next reconciliation retries the check. Keep the known listing, and report why the
            // listing could not be refreshed.
            if listing {
                let result = CheckResult::from_failure(&shorten_text(&e.chain()));
                self.report_check(host, object, spec.check.clone(), result, now)?;
            }
            return Err(e);
        }

        self.checks.withheld = withheld;
        self.checks.record(started, installed);
        Ok(true)
    }
}
