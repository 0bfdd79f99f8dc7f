//! The rollback that the controller, the host guard and an administrator share.

use std::path::Path;
use std::time::Duration;

use system::{Context as _, Error, ErrorKind, HostLock, Machine, Result};
use updates_api::api::{HostRules, RollbackRecord, RollbackTrigger};
use updates_api::{BannedPackages, PackageId, TransactionId};
use updates_packages::FindManager;

use crate::history;
use crate::node_runtime::{K3sHost, KEEPALIVED_UNIT, reconnect};
use crate::outdated_services::restart_outdated_services;
use crate::packet_filters::request_reboot_for_filters;
use crate::state_dir::StateDir;

const LOCK_DIRECTORY: &str = "/run/smartup";
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Acquires the lock that serializes update tasks and rollbacks. Returns `None` if the lock is held.
pub(crate) fn try_lock(machine: &Machine) -> Result<Option<HostLock>> {
    machine
        .fs
        .create_dir_all(LOCK_DIRECTORY)
        .context(format!("cannot create directory {LOCK_DIRECTORY}"))?;

    match HostLock::acquire(machine, &Path::new(LOCK_DIRECTORY).join("update.lock")) {
        Err(e) if e.kind == ErrorKind::Refused => Ok(None),
        lock => lock.map(Some),
    }
}

/// Waits for the lock of [`try_lock`], without a timeout.
pub(crate) async fn wait_for_lock(machine: &Machine) -> Result<HostLock> {
    loop {
        if let Some(lock) = try_lock(machine)? {
            return Ok(lock);
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
}

/// Returns the rollback records of a host, newest first.
pub(super) fn records(host: &Machine) -> Result<Vec<RollbackRecord>> {
    let mut records = updates_packages::rollback::records(host)?;
    records.reverse();
    Ok(records)
}

/// Undoes the `updates` in order. The caller must hold the lock of [`try_lock`].
///
/// # Errors
/// Fails if a rollback fails, or if the host refuses all of them. For example, the host refuses to undo
/// an update whose packages migrate data, or have been changed since.
pub(crate) async fn roll_back(
    host: &K3sHost,
    find_manager: FindManager<'_>,
    rules: &HostRules,
    updates: &[TransactionId],
    trigger: RollbackTrigger,
    is_manual: bool,
) -> Result<()> {
    let mut result = Err(Error::refused("the host has no update to roll back"));
    for update in updates {
        match roll_back_update(host, find_manager, rules, update, trigger, is_manual).await {
            Err(e) if e.kind != ErrorKind::Refused => return Err(e),
            Err(e) => {
                tracing::warn!("cannot roll back update {update}: {}", e.chain());
                result = result.or(Err(e));
            }
            Ok(()) => result = Ok(()),
        }
    }
    result
}

/// Restores the packages from before `update` on this host, and restarts the affected services.
async fn roll_back_update(
    host: &K3sHost,
    find_manager: FindManager<'_>,
    rules: &HostRules,
    update: &TransactionId,
    trigger: RollbackTrigger,
    is_manual: bool,
) -> Result<()> {
    let host = &reconnect(host);
    let manager = find_manager(host)?;
    // The timer of a trial boot must not interrupt the package manager.
    updates_boot::disarm(host).await?;

    let undone = Box::pin(updates_packages::rollback::execute(
        host, &*manager, update, trigger, is_manual,
    ))
    .await?;
    history::record_rollback(host, update);

    // The health checks decide whether these failures matter.
    for result in [
        request_reboot_for_filters(host, &undone).await,
        restart_outdated_services(host, rules).await,
        start_stopped_services(host, update).await,
    ] {
        if let Err(e) = result {
            tracing::warn!(
                "cannot restart all services after the rollback: {}",
                e.chain()
            );
        }
    }
    Ok(())
}

/// Fails if the rollback of `update` was partial, and has left the `package` that was requested.
pub(crate) fn ensure_removed(
    host: &Machine,
    update: &TransactionId,
    package: Option<&PackageId>,
) -> Result<()> {
    let Some(package) = package else {
        return Ok(());
    };

    let named: BannedPackages<'_> = std::iter::once(package).collect();
    let records = records(host)?;
    let own = records.iter().filter(|r| r.transaction == *update);
    if own.flat_map(|r| &r.packages).any(|p| named.includes(p)) {
        return Ok(());
    }
    Err(Error::failed(format!(
        "{package} is still installed, because it must stay with a package that cannot be rolled back"
    )))
}

/// Starts the critical services that ran before `update`. Package scripts often restart only a
/// running service, and systemd refuses to start a service that has reached its start limit.
async fn start_stopped_services(machine: &Machine, update: &TransactionId) -> Result<()> {
    let state_dir = StateDir::of(machine);
    let before = state_dir
        .services_before()?
        .filter(|before| before.transaction == *update);

    let mut result = Ok(());
    for service in before.iter().flat_map(|before| &before.services) {
        let unit = service.as_str();
        let is_released = unit == KEEPALIVED_UNIT && state_dir.is_vip_released();
        if !is_released && !machine.systemd.is_running(unit).await? {
            machine.systemd.reset_failed(unit).await?;
            result = result.and(machine.systemd.start_unit(unit).await);
        }
    }
    result
}

/// Removes a rolled-back kernel that no longer runs, and ends an unneeded override of the default
/// kernel. The caller must hold the lock of [`try_lock`].
pub(crate) async fn release_kernels(host: &Machine, find_manager: FindManager<'_>) -> Result<()> {
    if let Ok(manager) = find_manager(host) {
        Box::pin(updates_packages::rollback::finish(host, &*manager)).await;
    }
    updates_boot::release(host).await
}
