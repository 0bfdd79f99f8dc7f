//! The tasks that download and install updates.

use std::collections::BTreeSet;

use kubernetes::quorum::StopPurpose;
use system::{Error, ErrorKind, Result};
use updates_api::api::{HostRules, Phase};
use updates_api::{K3sUpdate, PackageId, PatchName};
use updates_packages::rollback::{fetch, is_part_of_kernel, ready_part};
use updates_packages::{PackageManager, ReadyKernel, ResolvedUpdate};

use super::{K3sTask, TaskRunner, unprepared};
use crate::node_runtime::packages::NodePackages;
use crate::node_runtime::{describe_node, etcd};
use crate::outdated_services::restart_outdated_services;
use crate::packet_filters::request_reboot_for_filters;
use crate::recovery::{k3s_restart, kernel};
use crate::services::drain::disrupts_pods;
use crate::task::{HostTask, TaskOutput, TaskResult, shorten_text};

impl<K: AsyncFn(K3sTask) -> Result<()>> TaskRunner<'_, K> {
    pub(super) async fn download_all(
        &self,
        task: &HostTask,
        requested: &BTreeSet<PackageId>,
        check_space: bool,
    ) -> Result<TaskOutput> {
        let (k3s, packages): (BTreeSet<_>, BTreeSet<_>) = requested
            .iter()
            .cloned()
            .partition(PackageId::is_k3s_update);
        let mut skipped = Vec::new();
        let mut reasons = Vec::new();
        let mut drain_first = false;

        // The packages and k3s do not block each other. The task fails only if nothing remains.
        let mut failure = None;
        if !packages.is_empty() {
            let manager = self.manager()?;
            // A rolled-back kernel that awaits its removal would count as installed. The update
            // could then neither roll that kernel back, nor keep it from being removed.
            if task.phase.is_some() {
                Box::pin(updates_packages::rollback::finish(&self.host, &*manager)).await;
            }

            match Box::pin(self.download_packages(task, &*manager, &packages, check_space)).await {
                Ok(ResolvedUpdate {
                    transaction,
                    excluded,
                }) => {
                    let installed = manager.installed(&self.host).await?;
                    skipped = left_out(&packages, &transaction.packages().collect(), &installed);
                    reasons.extend(
                        excluded
                            .iter()
                            .map(|e| format!("{}: {}", e.package, e.reason)),
                    );
                    drain_first = kernel::requires_drain(&self.host, &task.rules, &transaction)
                        .await
                        || task.phase.is_some()
                            && disrupts_pods(&self.host, &*manager, &transaction).await;
                }
                Err(e) => {
                    skipped.extend(packages.iter().cloned());
                    reasons.push(format!("all packages: {}", e.chain_with_hint()));
                    failure = Some(e);
                }
            }
        }

        for package in k3s {
            let Some(K3sUpdate::Release(release)) = K3sUpdate::of_package(&package) else {
                continue;
            };
            match (self.change_k3s)(K3sTask::Download(release)).await {
                Ok(()) => drain_first = true,
                Err(e) if e.kind == ErrorKind::Refused || !packages.is_empty() => {
                    reasons.push(format!("{package}: {}", e.chain_with_hint()));
                    skipped.push(package);
                }
                Err(e) => return Err(e),
            }
        }

        if let Some(failure) = failure
            && skipped.len() == requested.len()
        {
            return Err(failure);
        }

        for reason in &reasons {
            tracing::warn!("skipping {reason}");
        }

        let reboot = match task.phase {
            Some(_) => Some(self.reboot_need(&task.rules).await),
            None => None,
        };
        Ok(TaskOutput::Downloaded {
            reboot,
            left_out: skipped,
            message: (!reasons.is_empty())
                .then(|| shorten_text(&format!("skipped {}", reasons.join("; ")))),
            drain_first,
        })
    }

    /// Downloads the `packages` and prepares their rollback. Returns the part that is ready.
    async fn download_packages(
        &self,
        task: &HostTask,
        manager: &dyn PackageManager,
        packages: &BTreeSet<PackageId>,
        check_space: bool,
    ) -> Result<ResolvedUpdate> {
        let update = manager
            .download_allowed(
                &self.host,
                packages,
                check_space,
                &task.rules.skip_boot_checks,
            )
            .await?;

        let failures = fetch(&self.host, manager, &update.transaction).await;
        unprepared::record(&self.host, packages.iter(), &failures)?;
        ready_part(
            &self.host,
            manager,
            update,
            &failures,
            &task.rollback_optional,
        )
        .await
    }

    pub(super) async fn install_packages(
        &self,
        task: &HostTask,
        allowed: &BTreeSet<PackageId>,
    ) -> Result<TaskOutput> {
        let (id, rules) = (task.transaction.as_ref(), &task.rules);
        let manager = self.manager()?;
        manager.wait_until_idle(&self.host).await?;
        let transaction = manager
            .resolve_allowed(&self.host, allowed)
            .await?
            .transaction;

        self.ensure_quorum(&*manager, allowed).await?;
        kernel::protect(&self.host, rules).await?;
        let is_requested = |release: &str| allowed.iter().any(|p| is_part_of_kernel(p, release));
        updates_boot::readmit(&self.host, is_requested).await?;
        if let Some(id) = id
            && let Err(e) =
                updates_packages::rollback::prepare(&self.host, &*manager, id, &transaction).await
        {
            let is_optional = transaction
                .packages()
                .all(|p| task.rollback_optional.contains(p));
            if !is_optional && manager.downgrader().is_some() {
                return Err(Error::refused("cannot prepare the rollback").because(e));
            }
            tracing::warn!("cannot prepare the rollback: {}", e.chain());
        }

        let had_routes = k3s_restart::has_pod_routes(&self.host);
        self.record_start(Some(transaction.clone()))?;
        if let Err(e) = manager.install(&self.host, &transaction).await {
            if let Some(id) = id
                && e.kind != ErrorKind::Refused
                && let Err(record_error) =
                    updates_packages::rollback::record_failure(&self.host, &*manager, id, &e).await
            {
                tracing::warn!(
                    "cannot record the failed packages: {}",
                    record_error.chain()
                );
            }
            if e.kind != ErrorKind::Refused
                && let Err(recovery_error) = manager.recover(&self.host, Some(&transaction)).await
            {
                tracing::error!("{}", recovery_error.chain());
            }
            return Err(e);
        }
        manager.clean_cache(&self.host, &transaction).await;

        if let Err(e) = request_reboot_for_filters(&self.host, &transaction).await {
            tracing::warn!(
                "cannot request a reboot for the updated packet filter: {}",
                e.chain()
            );
        }
        if let Err(e) = restart_outdated_services(&self.host, rules).await {
            tracing::warn!("cannot restart all outdated services: {}", e.chain());
        }

        // The routes come last, because a restarted network service deletes routes with a delay.
        let reboot = self.reboot_need(rules).await;
        if let Some(id) = id {
            k3s_restart::restore_routes(&self.host, std::slice::from_ref(id), had_routes).await;
        }
        Ok(TaskOutput::RebootChecked { reboot })
    }

    /// Refuses an installation whose scripts can restart an etcd member that the quorum needs.
    async fn ensure_quorum(
        &self,
        manager: &dyn PackageManager,
        builds: &BTreeSet<PackageId>,
    ) -> Result<()> {
        let runtime = describe_node(&self.host).await;
        if !runtime.has_upgrade_tool() {
            return Ok(());
        }
        let obstacle = etcd::stop_obstacle(&self.host, &runtime, StopPurpose::Routine);
        let Some(reason) = obstacle.await else {
            return Ok(());
        };

        let mut replaced = manager.installed(&self.host).await?;
        replaced.retain(|old| builds.iter().any(|new| new.name() == old.name()));
        let packages = NodePackages::among(&self.host, manager, &runtime, &replaced).await?;
        if packages.has_service() {
            return Err(Error::refused(reason));
        }
        Ok(())
    }

    pub(super) async fn install_patches(
        &self,
        patches: &BTreeSet<PatchName>,
        rules: &HostRules,
    ) -> Result<TaskOutput> {
        let live = ReadyKernel::detect(&self.host).ok_or_else(|| {
            Error::failed("cannot install live patches: ReadyKernel is not installed on this host")
        })?;
        self.record_start(None)?;
        // Live patches are cumulative, so the newest patch is sufficient.
        if let Some(newest) = patches.last() {
            live.install(&self.host, *newest).await?;
        }
        Ok(TaskOutput::RebootChecked {
            reboot: self.reboot_need(rules).await,
        })
    }
}

/// Returns true if a download must check the free space. `previous` is the result of the previous
/// task. The phase `Downloading` normally finds the files in the cache, but `smartup updates run`
/// also starts an update after a failed download, and skipped packages are attempted again.
pub(super) fn needs_space_check(phase: Option<Phase>, previous: Option<&TaskResult>) -> bool {
    phase.is_none()
        || previous.is_some_and(|result| {
            matches!(result, TaskResult::Failed { .. }) || result.has_skipped_packages()
        })
}

/// Returns the requested packages that are neither in `installs` nor already installed. A request
/// contains an installed package if the update listing is older than the installation.
fn left_out(
    requested: &BTreeSet<PackageId>,
    installs: &BTreeSet<&PackageId>,
    installed: &BTreeSet<PackageId>,
) -> Vec<PackageId> {
    requested
        .iter()
        .filter(|p| !installs.contains(p) && !installed.contains(p))
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_download_does_not_bypass_the_space_check() {
        let done = TaskResult::Done(TaskOutput::Nothing {});
        let failed = TaskResult::failed("insufficient space");
        assert!(needs_space_check(None, Some(&done)));
        assert!(needs_space_check(Some(Phase::Downloading), Some(&failed)));
        assert!(!needs_space_check(Some(Phase::Downloading), Some(&done)));
    }

    #[test]
    fn installed_packages_are_not_reported_as_skipped() {
        let set = |names: &[&str]| {
            names
                .iter()
                .map(|n| n.parse().unwrap())
                .collect::<BTreeSet<PackageId>>()
        };
        let (requested, installs, installed) = (
            set(&["bash=5", "vim=9", "zsh=6"]),
            set(&["bash=5"]),
            set(&["vim=9", "zsh=5"]),
        );
        assert_eq!(
            left_out(&requested, &installs.iter().collect(), &installed),
            ["zsh=6".parse().unwrap()]
        );
    }
}
