//! The tasks that check for updates, and for the need to reboot.

use std::time::Duration;

use jiff::tz::TimeZone;
use system::{Context as _, Result};
use updates_api::api::{
    Coverage, HostRules, Installer, Phase, RebootNeed, RollbackForecast, WithheldKernels,
};
use updates_api::{FoundUpdate, K3sUpdate, PackageId};
use updates_packages::{
    AvailableUpgrades, PackageManager, ReadyKernel, RebootSentinel, RebootStatus, needs_reboot,
};

use super::reboot_prediction::predict_reboots;
use super::{K3sTask, TaskRunner, unprepared};
use crate::host_command::find_host_command;
use crate::node_runtime::packages::mark_updates;
use crate::node_runtime::{K3sHost, RenewableCertificates, describe_node};
use crate::outdated_services::{OutdatedServices, with_outdated_services};
use crate::recovery::{kernel, rollback};
use crate::task::{
    CheckResult, HostTask, RebootBlockers, RecoveryOutlook, reboot_need, shorten_text,
};
use crate::update_check::{find_packages, is_locked, query_upgrades};

/// The timeout for checking whether a reboot is needed or blocked. An installation does not finish
/// until these checks return.
const REBOOT_CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a check waits for the lock that an exiting host guard holds briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

impl<K: AsyncFn(K3sTask) -> Result<()>> TaskRunner<'_, K> {
    /// Applies the controller's verdicts on an idle host. An administrator may also have booted or
    /// removed the kernel that caused a protection.
    pub(super) async fn settle_kernels(
        &self,
        rules: &HostRules,
        withheld: &WithheldKernels,
    ) -> Result<()> {
        let lock = tokio::time::timeout(LOCK_TIMEOUT, rollback::wait_for_lock(&self.host));
        let _lock = lock
            .await
            .context("an update task or a rollback is in progress")??;

        let manager = self.manager().ok();
        kernel::withhold(&self.host, manager.as_deref(), rules, withheld).await?;
        rollback::release_kernels(&self.host, self.find_manager).await
    }

    /// Returns the reasons why the host must not reboot. A failed check also blocks the reboot.
    pub(super) async fn find_reboot_blockers(&self, rules: &HostRules) -> RebootBlockers {
        let manager = self.manager().ok();
        let check = Box::pin(kernel::reboot_blockers(
            &self.host,
            manager.as_deref(),
            rules,
        ));
        let failure = match tokio::time::timeout(REBOOT_CHECK_TIMEOUT, check).await {
            Ok(Ok(blockers)) => return blockers,
            Ok(Err(e)) => format!("cannot check whether a reboot is safe: {}", e.chain()),
            Err(_) => format!(
                "the check of the package database timed out after {}s",
                REBOOT_CHECK_TIMEOUT.as_secs()
            ),
        };
        RebootBlockers {
            host: Some(failure),
            kubernetes: None,
        }
    }

    pub(super) async fn check_updates(&self, listing: bool, rules: &HostRules) -> CheckResult {
        let mut unreachable = Vec::new();
        let mut forecast = None;
        let mut unclassified = false;
        let mut coverage = Coverage::default();
        let mut refusal = None;
        let mut is_busy = false;
        let mut kubernetes_packages = Vec::new();
        let manager = self.manager().ok();

        let (packages, patches) = if listing {
            let packages = match manager.as_deref() {
                Some(manager) => match query_upgrades(&self.host, manager, &rules.packages).await {
                    Ok(available) => {
                        forecast = Some(Box::pin(self.forecast(manager, &available)).await);
                        unclassified = available.unclassified;
                        coverage.clone_from(&available.coverage);
                        refusal.clone_from(&available.refusal);
                        let found = self.list_packages(manager, available, rules, &mut unreachable);
                        Some(found.await.map(|(found, of_kubernetes)| {
                            kubernetes_packages = of_kubernetes;
                            found
                        }))
                    }
                    Err(e) => Some(Err(e)),
                },
                None => None,
            };
            is_busy = matches!(&packages, Some(Err(e)) if is_locked(e));
            let packages = packages.map(|found| found.map_err(|e| shorten_text(&e.chain())));

            let patches = match ReadyKernel::detect(&self.host) {
                Some(live) => Some(
                    live.available(&self.host)
                        .await
                        .map_err(|e| shorten_text(&e.chain())),
                ),
                None => None,
            };
            (packages, patches)
        } else {
            (None, None)
        };

        let replaced_updater = if listing && let Some(manager) = manager.as_deref() {
            crate::auto_updates::describe_takeover(&self.host, manager, rules).await
        } else {
            None
        };
        let recovery = if listing {
            Some(RecoveryOutlook {
                no_fallback: kernel::no_fallback(&self.host, rules).await,
                forecast,
            })
        } else {
            None
        };

        CheckResult {
            recovery,
            replaced_updater: replaced_updater.as_deref().map(shorten_text),
            unclassified,
            kubernetes_packages,
            coverage,
            refusal,
            is_busy,
            packages,
            unreachable,
            patches,
            fix: None,
            lookup: None,
            certificates: if listing {
                certificate_renewal(&self.host)
            } else {
                None
            },
            reboot: self.reboot_need(rules).await,
        }
    }

    async fn forecast(
        &self,
        manager: &dyn PackageManager,
        available: &AvailableUpgrades,
    ) -> RollbackForecast {
        let mut forecast =
            updates_packages::rollback::forecast(&self.host, manager, available).await;
        match unprepared::pending(&self.host, available) {
            Ok(packages) => forecast.unprepared = packages,
            Err(e) => forecast.unsupported = Some(shorten_text(&e.chain())),
        }
        forecast
    }

    /// Keeps the installed packages for later rollbacks, unless the end of an update waits for the check.
    pub(super) async fn keep_installed(&self, task: &HostTask) {
        let is_awaited = matches!(
            task.phase,
            Some(Phase::Verifying | Phase::Recovering | Phase::Finalizing)
        );
        if is_awaited || task.rules.installer == Installer::Host {
            return;
        }

        if let Ok(manager) = self.manager()
            && let Err(e) = updates_packages::rollback::keep_installed(&self.host, &*manager).await
        {
            tracing::warn!("cannot keep the installed packages: {}", e.chain());
        }
    }

    /// Returns the builds that the host lacks, and the names of the packages of Kubernetes among them.
    async fn list_packages(
        &self,
        manager: &dyn PackageManager,
        available: AvailableUpgrades,
        rules: &HostRules,
        unreachable: &mut Vec<String>,
    ) -> Result<(Vec<FoundUpdate<PackageId>>, Vec<String>)> {
        let mut found = find_packages(&self.host, manager, available, unreachable).await?;
        // The installation decides about the reboot.
        if let Err(e) = Box::pin(predict_reboots(&self.host, manager, rules, &mut found)).await {
            tracing::warn!("cannot predict which updates need a reboot: {}", e.chain());
        }
        let runtime = describe_node(&self.host).await;
        let of_kubernetes = mark_updates(&self.host, manager, &runtime, &mut found).await?;
        Ok((found, of_kubernetes))
    }

    pub(super) async fn reboot_need(&self, rules: &HostRules) -> RebootNeed {
        let command = rules
            .sentinel_command
            .as_ref()
            .map(|command| find_host_command(&self.host, command));
        let (sentinel, missing) = match (command, &rules.sentinel_file) {
            (Some(Err(e)), _) => (None, Some(e.chain())),
            (Some(Ok(path)), _) => {
                let argv = vec![path.to_string_lossy().into_owned()];
                (Some(RebootSentinel::Command(argv)), None)
            }
            (None, Some(file)) => (Some(RebootSentinel::File(file.as_str().into())), None),
            (None, None) => (None, None),
        };

        let manager = self.manager().ok();
        let check = needs_reboot(&self.host, manager.as_deref(), sentinel.as_ref());
        let reboot = match tokio::time::timeout(REBOOT_CHECK_TIMEOUT, check).await {
            Ok(Ok(reboot)) => reboot,
            Ok(Err(e)) => RebootStatus::Unknown(e.chain()),
            Err(_) => RebootStatus::Unknown(format!(
                "the reboot check timed out after {}s",
                REBOOT_CHECK_TIMEOUT.as_secs()
            )),
        };
        let reboot = match (reboot, missing) {
            (RebootStatus::No | RebootStatus::Unknown(_), Some(reason)) => {
                RebootStatus::Unknown(reason)
            }
            (reboot, _) => reboot,
        };

        let outdated = OutdatedServices::find(&self.host, rules).await;
        let reboot = with_outdated_services(reboot, &outdated);

        let mut blockers = self.find_reboot_blockers(rules).await;
        let kernel = match updates_packages::intended_kernel(&self.host, manager.as_deref()) {
            Ok(kernel) => kernel,
            Err(e) => {
                blockers.host.get_or_insert_with(|| e.chain());
                None
            }
        };
        reboot_need(
            reboot,
            outdated.unwrap_or_default().names(),
            blockers,
            kernel,
        )
    }
}

fn certificate_renewal(k3s: &K3sHost) -> Option<FoundUpdate<PackageId>> {
    let certificates = RenewableCertificates::read(k3s)
        .inspect_err(|e| tracing::warn!("cannot check the k3s certificates: {}", e.chain()))
        .ok()?;
    let first = certificates.due().next()?;
    let expiry = first.not_after.to_zoned(TimeZone::UTC).date();
    Some(FoundUpdate {
        // The renewal date has been known since the certificate was issued, so no stage delay
        // applies.
        published: Some(first.issued),
        ..FoundUpdate::from(K3sUpdate::renewal_package(expiry).ok()?)
    })
}
