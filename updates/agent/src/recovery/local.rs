//! The rollback that an administrator runs on the host, without the Kubernetes API.

use std::time::Duration;

use system::{Error, Machine, Result};
use updates_api::api::{RollbackRecord, RollbackTrigger};
use updates_api::{BannedPackages, PackageId};
use updates_packages::{FindManager, RebootStatus, needs_reboot};

use super::rollback;
use crate::node_runtime::K3sHost;
use crate::outdated_services::{OutdatedServices, with_outdated_services};
use crate::state_dir::StateDir;
use crate::task::TaskUnit;

/// The time to wait for the lock, which an idle host guard holds only briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct LocalRollback {
    record: RollbackRecord,
    package: Option<PackageId>,
    changes: Vec<String>,
}

impl LocalRollback {
    /// Plans the rollback of the update that installed `package`, or of the latest update. Changes
    /// nothing.
    ///
    /// # Errors
    /// Returns `Refused` if the host has no such update, or cannot restore the previous packages.
    pub async fn find(
        host: &Machine,
        find_manager: FindManager<'_>,
        package: Option<&PackageId>,
    ) -> Result<Self> {
        let record = select(rollback::records(host)?, package)?;

        let manager = find_manager(host)?;
        let plan = Box::pin(updates_packages::rollback::plan(
            host,
            &*manager,
            &record.transaction,
            true,
        ))
        .await?;
        Ok(Self {
            record,
            package: package.cloned(),
            changes: plan.lines(),
        })
    }

    pub fn changes(&self) -> Vec<String> {
        self.changes.clone()
    }

    pub fn packages(&self) -> Vec<PackageId> {
        self.record.remaining_packages().to_vec()
    }

    /// Restores the packages without a drain. Returns the reason if the host needs a reboot.
    ///
    /// # Errors
    /// Returns `Refused` while an update task or another rollback runs, and `Failed` if the package
    /// manager fails.
    pub async fn execute(
        &self,
        host: &K3sHost,
        find_manager: FindManager<'_>,
    ) -> Result<Option<String>> {
        let lock = tokio::time::timeout(LOCK_TIMEOUT, rollback::wait_for_lock(host));
        let _lock = lock.await.map_err(|_| {
            Error::refused("an update task or a rollback is in progress on this host")
                .hint("follow the progress with `journalctl -f -u smartup-update -u smartup-guard`")
        })??;

        // The last check has the latest settings that the host has received.
        let last_check = StateDir::of(host).read_task(TaskUnit::Check)?;
        let rules = last_check.map_or_default(|task| task.rules);
        let update = &self.record.transaction;
        rollback::roll_back(
            host,
            find_manager,
            &rules,
            std::slice::from_ref(update),
            RollbackTrigger::Local,
            true,
        )
        .await?;
        rollback::ensure_removed(host, update, self.package.as_ref())?;

        let reboot = needs_reboot(host, find_manager(host).ok().as_deref(), None)
            .await
            .unwrap_or_else(|e| RebootStatus::Unknown(e.chain()));
        let outdated = OutdatedServices::find(host, &rules).await;
        Ok(match with_outdated_services(reboot, &outdated) {
            RebootStatus::Yes(reason) => Some(reason),
            RebootStatus::No => None,
            RebootStatus::Unknown(reason) => {
                tracing::warn!("cannot determine whether the host needs a reboot: {reason}");
                None
            }
        })
    }
}

/// Selects the update to undo from `records`, which start with the newest update.
fn select(records: Vec<RollbackRecord>, package: Option<&PackageId>) -> Result<RollbackRecord> {
    let named: BannedPackages<'_> = package.into_iter().collect();
    let found = records.into_iter().find(|record| {
        let mut builds = (record.packages.iter().chain(&record.missing)).chain(&record.manual);
        package.is_none() || builds.any(|build| named.includes(build))
    });
    let is_selected = |builds: &[PackageId]| {
        builds
            .iter()
            .any(|build| package.is_none() || named.includes(build))
    };

    let message = match (found, package) {
        (Some(record), _) if is_selected(record.remaining_packages()) => return Ok(record),
        (Some(record), Some(package)) if is_selected(&record.missing) => {
            format!("the host has no package file for the version before {package}")
        }
        (Some(record), _) => format!("update {} is already rolled back", record.transaction),
        (None, Some(package)) => format!("no recent update of this host installed {package}"),
        (None, None) => "this host has no update to roll back".to_owned(),
    };
    Err(Error::refused(message).hint("list the updates with `smartup updates history`"))
}

#[cfg(test)]
mod tests {
    use updates_api::api::RecordState;

    use super::*;

    #[test]
    fn a_repeated_command_does_not_undo_an_earlier_update() {
        let record = |package: &str, state| RollbackRecord {
            missing: Vec::new(),
            manual: Vec::new(),
            failed: Vec::new(),
            transaction: "0123456789abcdef".parse().unwrap(),
            packages: vec![package.parse().unwrap()],
            state,
            message: None,
            trigger: None,
            boot_id: None,
        };
        let earlier = record("bash:i386=5", RecordState::Available);
        let records = vec![record("vim=9", RecordState::Restored), earlier.clone()];

        assert!(select(records.clone(), None).is_err());
        let short_name = "bash=5".parse().unwrap();
        assert_eq!(select(records.clone(), Some(&short_name)).unwrap(), earlier);
        assert_eq!(select(records, earlier.packages.first()).unwrap(), earlier);
    }
}
