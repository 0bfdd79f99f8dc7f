//! Rolls back an update with the files of the previous packages.
//!
//! [`fetch`] obtains or rebuilds the files during the download, and [`prepare`] records the update
//! before the installation. [`plan`] and [`execute`] need no network. A rollback covers a whole
//! update, except for the packages that have been changed again since, or that cannot be rolled back.

mod boot;
mod download;
mod installed;
mod kernel;
mod partial;
mod ready;
mod record;
mod roles;
pub(crate) mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use system::{Error, Machine, Result};
use updates_api::api::{RecordState, RollbackForecast, RollbackRecord, RollbackTrigger};
use updates_api::{PackageId, TransactionId};

use self::record::{Record, Records};
use self::roles::Roles;
use self::rules::previous_builds;
use crate::prepare::cache::{CACHE_LIMIT, cached_paths};
use crate::prepare::failure_cause::FailedPackages;
use crate::prepare::store;
use crate::reboot::loaded_files::LoadedFiles;

use crate::{
    AvailableUpgrades, Downgrade, Downgrader, PackageChange, PackageManager, PackageTransaction,
    request_reboot,
};

pub use self::boot::boot_id;
pub use self::download::Failures;
pub use self::installed::keep_installed;
pub use self::ready::ready_part;
pub use self::rules::only_adds_kernel;
pub use crate::kernel_names::is_part_of_kernel;
pub use crate::prepare::store::path as stored_path;

/// The directories on the host that contain the records and the package files.
pub const DIRECTORIES: [&str; 2] = [record::DIRECTORY, store::DIRECTORY];

/// The changes that roll back an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The previous builds to install, and the added packages to remove.
    pub changes: PackageTransaction,
    /// The reasons why packages stay installed, or why the rollback can lose data.
    warnings: Vec<String>,
    /// The builds of the update that stay installed.
    kept: BTreeSet<PackageId>,
    /// The added packages that a running or protected kernel needs. [`finish`] removes them.
    deferred: BTreeSet<PackageId>,
}

impl Plan {
    /// Returns one line per package, e.g. `downgrade bash=5.2-2 to 5.2-1`, followed by any warning.
    pub fn lines(&self) -> Vec<String> {
        let restored = self.changes.changes.iter().map(|c| match &c.from {
            Some(from) if *from != c.to => format!("downgrade {from} to {}", c.to.version()),
            _ => format!("reinstall {}", c.to),
        });
        let removed = self.changes.removed.iter().chain(&self.deferred);
        restored
            .chain(removed.map(|p| format!("remove {p}")))
            .chain(self.warnings.iter().map(|r| format!("warning: {r}")))
            .collect()
    }

    /// Returns true if the update added the kernel with the given `uname -r`.
    fn removes_kernel(&self, release: &str) -> bool {
        self.changes
            .removed
            .iter()
            .chain(&self.deferred)
            .any(|package| is_part_of_kernel(package, release))
    }
}

/// Predicts which of the `available` upgrades cannot be rolled back. Uses the metadata of the last
/// refresh, and changes nothing. A failed query is reported in `unsupported`.
pub async fn forecast(
    host: &Machine,
    manager: &dyn PackageManager,
    available: &AvailableUpgrades,
) -> RollbackForecast {
    let predicted = predict(host, manager, available).await;
    predicted.unwrap_or_else(|e| RollbackForecast {
        unsupported: Some(record::shorten(&e.chain())),
        ..RollbackForecast::default()
    })
}

async fn predict(
    host: &Machine,
    manager: &dyn PackageManager,
    available: &AvailableUpgrades,
) -> Result<RollbackForecast> {
    let downgrader = require_support(manager)?;
    let changes: BTreeSet<_> = available
        .upgrades
        .iter()
        .map(|upgrade| PackageChange {
            from: upgrade.installed.clone(),
            to: upgrade.package.clone(),
        })
        .collect();
    let previous: BTreeSet<_> = changes
        .iter()
        .filter_map(|change| change.from.clone())
        .filter(|build| !downgrader.keeps_installed(build))
        .collect();

    let missing = unobtainable(host, manager, &previous).await?;
    let roles = Roles::of(host, downgrader, &changes).await?;
    Ok(RollbackForecast {
        unsupported: None,
        kernels: kernel::irreversible(host, &available.upgrades)?,
        missing: rules::names(&missing),
        manual: rules::names(previous.iter().filter(|p| roles.migrates_data(p))),
        boot_loaders: rules::names(&roles.enforced_loaders(host, &previous)),
        unprepared: Vec::new(),
    })
}

/// Returns the builds that neither the host nor a repository has, and that the host cannot rebuild.
async fn unobtainable(
    host: &Machine,
    manager: &dyn PackageManager,
    builds: &BTreeSet<PackageId>,
) -> Result<BTreeSet<PackageId>> {
    let downgrader = require_support(manager)?;
    if downgrader.can_rebuild() {
        return Ok(BTreeSet::new());
    }

    let mut absent = store::absent(host, builds)?;
    let cached = cached_paths(manager, downgrader, host, &absent).await?;
    absent.retain(|build| !cached.contains_key(build));

    let offered = download::offered_sizes(host, downgrader, &absent).await?;
    absent.retain(|build| !offered.contains_key(build));
    Ok(absent)
}

/// Keeps, downloads or rebuilds the files of the builds that `transaction` will replace. A download
/// ends after 5 minutes.
///
/// Returns the new builds for which this preparation has failed, each with the reason. Omits a build
/// that is known to have no rollback, because [`forecast`] reports such a build.
pub async fn fetch(
    host: &Machine,
    manager: &dyn PackageManager,
    transaction: &PackageTransaction,
) -> Failures {
    let Some(downgrader) = manager.downgrader() else {
        return Failures::new();
    };
    if transaction.is_empty() {
        return Failures::new();
    }

    let obtain = async {
        // These are the steps of `prepare` that can fail. A failure must show before the drain.
        let records = Records::read(host)?;
        records.write(host)?;
        downgrader.host_config(host).await?;
        Roles::of(host, downgrader, &transaction.changes).await?;

        let previous = previous_builds(transaction);
        let failures = download::obtain(host, manager, downgrader, &previous, transaction).await;
        if let Err(e) = trim_store(host, manager, &records, transaction).await {
            tracing::warn!("cannot limit the files for rollbacks: {}", e.chain());
        }
        failures
    };
    ready::affected_builds(transaction, &Box::pin(obtain).await)
}

/// Records `transaction` durably before its installation, and keeps its new package files for the
/// rollback of the next update. A second call with the same `id` extends the record.
///
/// # Errors
/// Fails if the package database cannot be queried, or if the record cannot be written.
pub async fn prepare(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &TransactionId,
    transaction: &PackageTransaction,
) -> Result<()> {
    if transaction.is_empty() {
        return Ok(());
    }

    let mut records = Records::read(host)?;
    let mut record = match records.find(id) {
        Ok(record) => record.clone(),
        Err(_) => new_record(host, manager, id).await?,
    };
    record.extend(transaction);
    if let Some(downgrader) = manager.downgrader() {
        let roles = Roles::of(host, downgrader, &transaction.changes).await?;
        record.roles.merge(roles);
    }
    records.save(host, &record)?;
    let Some(downgrader) = manager.downgrader() else {
        return Ok(());
    };

    let new = transaction
        .changes
        .iter()
        .filter(|c| !rules::adds_kernel(c))
        .map(|change| change.to.clone())
        .collect();

    // The rollback of this update is ready regardless of these steps.
    let kept = download::keep_cached(host, manager, downgrader, &new).await;
    if let Err(e) = kept.and(trim_store(host, manager, &records, transaction).await) {
        tracing::warn!("cannot keep the new packages for a rollback: {}", e.chain());
    }
    Ok(())
}

/// Records the packages that have caused `error` in the installation of the update `id`.
///
/// # Errors
/// Fails if the package database cannot be queried, or if the record cannot be written.
pub async fn record_failure(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &TransactionId,
    error: &Error,
) -> Result<()> {
    let names = match FailedPackages::of(error) {
        Some(names) => names.clone(),
        None => manager.audit(host).await?.into_iter().collect(),
    };

    let mut records = Records::read(host)?;
    let mut record = records.find(id)?.clone();
    let builds = record.transaction.packages();
    record.failed = builds
        .filter(|b| names.contains(b.name()))
        .cloned()
        .collect();
    records.save(host, &record)
}

async fn new_record(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &TransactionId,
) -> Result<Record> {
    let mut record = Record::new(id.clone(), host.kernel_release());
    record.installed_in = Some(boot_id(host)?);
    match require_support(manager) {
        Ok(downgrader) => record.config = downgrader.host_config(host).await?,
        Err(e) => {
            record.state = RecordState::Unavailable;
            record.message = Some(e.chain());
        }
    }
    Ok(record)
}

/// Limits the files in the store that the rollback of `pending` does not need.
async fn trim_store(
    host: &Machine,
    manager: &dyn PackageManager,
    records: &Records,
    pending: &PackageTransaction,
) -> Result<()> {
    let mut current = manager.installed(host).await?;
    current.extend(pending.packages().cloned());

    let mut groups: Vec<_> = records.needed_builds().collect();
    // The next update is more likely to need a rollback than the third most recent update.
    groups.insert(groups.len().min(2), current);

    let pending = previous_builds(pending);
    let unbooted = &records.needed_since(&boot_id(host)?) - &pending;
    let size: u64 = store::sizes(host, &unbooted)?.values().sum();
    let spare = crate::download_space::spare_space(host, size)?;

    let (groups, extra) = rank_files(groups, unbooted, size, spare);
    store::trim(host, &pending, &groups, CACHE_LIMIT + extra)
}

/// Returns the groups of builds by priority, and the bytes that the store may use beyond its usual limit.
///
/// Any update since the last boot can turn out to be bad at the next boot. The `size` bytes for these
/// `unbooted` builds may take half of the `spare` bytes, so that later downloads still fit.
fn rank_files(
    mut groups: Vec<BTreeSet<PackageId>>,
    unbooted: BTreeSet<PackageId>,
    size: u64,
    spare: u64,
) -> (Vec<BTreeSet<PackageId>>, u64) {
    let extra = size.min(spare / 2);
    if extra == size {
        groups.insert(0, unbooted);
    }
    (groups, extra)
}

/// Returns the last five updates and all updates since the last good boot, starting with the oldest. Only reads files.
///
/// # Errors
/// Fails if the records or the package files cannot be read.
pub fn records(host: &Machine) -> Result<Vec<RollbackRecord>> {
    Records::read(host)?.statuses(host)
}

/// Returns the changes that roll back the update `id`. Does not change the host. Omits a package
/// whose previous file is missing, a boot loader that the firmware may require, and a package that
/// migrates data unless `is_manual` is true.
///
/// # Errors
/// Returns `Refused` if the record is missing, if only omitted packages remain, or if the rollback
/// would break another package. Returns `Failed` if the package database cannot be queried.
pub async fn plan(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &TransactionId,
    is_manual: bool,
) -> Result<Plan> {
    let downgrader = require_support(manager)?;
    let records = Records::read(host)?;
    let record = records.find(id)?;

    let present = downgrader.present_builds(host).await?;
    let mut changes = rules::reverse(&record.remaining_update(), &present);
    if changes.is_empty()
        && matches!(record.state, RecordState::Available | RecordState::Restored)
        && !previous_builds(&record.transaction).is_empty()
    {
        return Err(Error::refused(
            "all packages of the update have been changed since",
        ));
    }

    let obstacles = record.obstacles(host, &changes)?;
    let deferred = &kernels_in_use(host, &changes.removed)? - &obstacles.kernel;
    changes.removed = &changes.removed - &deferred;
    let mut plan = Plan {
        warnings: obstacles.describe(),
        kept: rules::outgoing_builds(&changes),
        changes: obstacles.omit_from(&changes, is_manual),
        deferred,
    };

    if plan.changes != changes {
        plan.changes =
            partial::consistent_part(host, manager, downgrader, &changes, &plan.changes).await?;

        // A kernel of rpm can be left even if all other packages stay.
        let has_effect = !rules::outgoing_builds(&plan.changes).is_empty()
            || plan.deferred.iter().any(rules::is_rpm_kernel)
            || record.state == RecordState::Running && !plan.changes.is_empty();
        if !has_effect {
            return Err(Error::refused(plan.warnings.join("; ")));
        }
    }
    plan.kept = &plan.kept - &rules::outgoing_builds(&plan.changes);
    plan.warnings.extend(record::describe_kept(&plan.kept));

    if plan.removes_kernel(&host.kernel_release())
        && !present.iter().any(|p| is_part_of_kernel(p, &record.kernel))
    {
        return Err(Error::refused(format!(
            "the previous kernel {} is no longer installed",
            record.kernel
        )));
    }

    match downgrader.check(host, &plan.changes).await {
        // The remaining kernel can depend on other added packages.
        Err(_) if !plan.deferred.is_empty() => {
            plan.deferred.append(&mut plan.changes.removed);
            downgrader.check(host, &plan.changes).await?;
        }
        checked => checked?,
    }
    Ok(plan)
}

/// Rolls back the update `id`, and returns the changes. Resumes an interrupted or failed rollback,
/// and does nothing after a complete rollback. If the update added the running kernel, selects the
/// previous kernel and requests a reboot.
///
/// # Errors
/// Returns `Refused` like [`plan`], and `Failed` if the package manager or a package script fails.
pub async fn execute(
    host: &Machine,
    manager: &dyn PackageManager,
    id: &TransactionId,
    trigger: RollbackTrigger,
    is_manual: bool,
) -> Result<PackageTransaction> {
    let mut records = Records::read(host)?;
    let mut record = records.find(id)?.clone();
    if record.state == RecordState::Restored && (!is_manual || record.manual_builds().is_empty()) {
        return Ok(PackageTransaction::default());
    }

    let is_resumed = matches!(record.state, RecordState::Running | RecordState::Failed);
    let is_manual = is_manual || record.is_manual && record.state == RecordState::Running;
    let result = async {
        record.admit_attempt(trigger)?;
        manager.wait_until_idle(host).await?;
        let plan = plan(host, manager, id, is_manual).await?;

        record.start(trigger, is_manual);
        require_support(manager)?.update_config(host, &plan.changes, &mut record.config)?;
        record.deferred.clone_from(&plan.deferred);
        record.kept.clone_from(&plan.kept);
        if !plan.kept.is_empty() {
            record.message = Some(plan.warnings.join("; "));
        }
        records.save(host, &record)?;

        leave_kernel(host, &plan, &record.kernel).await?;
        apply(host, manager, &record, &plan.changes, is_resumed).await?;
        record.boot_id = Some(boot_id(host)?);
        Ok(plan.changes)
    }
    .await;

    // After a refusal, the rollback remains available for another attempt.
    if record.state == RecordState::Running {
        record.end(result.as_ref().err());
        records.save(host, &record)?;
    }
    result
}

/// Removes the kernels that were still in use during their rollback. A failure is only logged.
pub async fn finish(host: &Machine, manager: &dyn PackageManager) {
    if let Err(e) = remove_deferred(host, manager).await {
        tracing::warn!("cannot remove a rolled-back kernel: {}", e.chain());
    }
}

async fn remove_deferred(host: &Machine, manager: &dyn PackageManager) -> Result<()> {
    let mut records = Records::read(host)?;
    for mut record in records.with_deferred_packages() {
        if !kernels_in_use(host, &record.deferred)?.is_empty() {
            continue;
        }

        let downgrader = require_support(manager)?;
        let changes = PackageTransaction {
            removed: &record.deferred & &downgrader.present_builds(host).await?,
            ..PackageTransaction::default()
        };
        downgrader.check(host, &changes).await?;
        apply(host, manager, &record, &changes, false).await?;

        record.deferred.clear();
        records.save(host, &record)?;
    }
    Ok(())
}

/// Returns the `packages` that belong to the running, the confirmed or the pinned kernel.
fn kernels_in_use(host: &Machine, packages: &BTreeSet<PackageId>) -> Result<BTreeSet<PackageId>> {
    let mut releases = updates_boot::kept_kernels(host)?;
    releases.push(host.kernel_release());

    let in_use = |p: &&PackageId| releases.iter().any(|release| is_part_of_kernel(p, release));
    Ok(packages.iter().filter(in_use).cloned().collect())
}

/// Makes the next boot start the `previous` kernel, if `plan` rolls back the running kernel.
async fn leave_kernel(host: &Machine, plan: &Plan, previous: &str) -> Result<()> {
    let running = host.kernel_release();
    let kernel = plan
        .deferred
        .iter()
        .find(|p| is_part_of_kernel(p, &running));
    if let Some(kernel) = kernel
        && running != previous
    {
        updates_boot::revert(host, previous).await?;
        request_reboot(host, kernel.name())?;
    }
    Ok(())
}

/// Makes the changes durably, and verifies the result.
async fn apply(
    host: &Machine,
    manager: &dyn PackageManager,
    record: &Record,
    changes: &PackageTransaction,
    is_resumed: bool,
) -> Result<()> {
    let downgrader = require_support(manager)?;
    let downgrade = Downgrade {
        changes,
        update: &record.transaction,
        config: &record.config,
        is_resumed,
    };
    let loaded = LoadedFiles::before_change(host)?;
    let result = downgrader.apply(host, downgrade).await;
    let requested = loaded
        .request_reboot_if_changed(host, manager, changes)
        .await;
    result.and(requested)?;

    // Not all tools and package scripts sync their files. A plain `sync` would also wait for network
    // volumes. The exit code is ignored, because a host can lack /boot.
    host.run_monitored(&["sync", "-f", "/usr", "/etc", "/var/lib", "/opt", "/boot"])
        .await?;

    let missing = &changes.wanted - &manager.installed(host).await?;
    let remaining = &rules::outgoing_builds(changes) & &downgrader.present_builds(host).await?;
    let wrong = rules::names(missing.union(&remaining));
    if wrong.is_empty() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "the package manager reported success, but did not roll back {}",
        wrong.join(", ")
    )))
}

fn require_support(manager: &dyn PackageManager) -> Result<&dyn Downgrader> {
    manager.downgrader().ok_or_else(|| {
        Error::refused(format!(
            "smartup cannot roll back packages with {}",
            manager.name()
        ))
    })
}
