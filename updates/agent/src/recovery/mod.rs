//! The host's part in the recovery from a bad update: trial boots, rollbacks and the host guard.

mod guard;
pub(super) mod guard_link;
pub(super) mod k3s_restart;
pub(super) mod kernel;
mod local;
pub(super) mod rollback;

use system::{CacheMode, FileCache, Machine, Result};
use updates_api::api::{RollbackRecord, TrialBoot};

pub use self::guard::run_guard;
pub use self::kernel::extend_trial_boot;
pub use self::local::LocalRollback;

/// The parent of the directory with the previous packages.
const CACHE_DIRECTORY: &str = "/var/cache/smartup";

/// The state of the trial boot and of the rollbacks, according to the files on the host.
pub(super) struct RecoveryState {
    pub trial_boot: Option<TrialBoot>,
    /// True if smartup overrides the default kernel of the boot loader.
    pub holds_kernel: bool,
    pub rollbacks: Vec<RollbackRecord>,
}

#[derive(Default)]
pub(super) struct RecoveryCache {
    boot: FileCache<(Option<TrialBoot>, bool)>,
    rollbacks: FileCache<Vec<RollbackRecord>>,
}

impl RecoveryState {
    pub(super) fn read(
        machine: &Machine,
        cache: &mut RecoveryCache,
        mode: CacheMode,
    ) -> Result<Self> {
        let (trial_boot, holds_kernel) = cache.boot.get(machine, mode, |machine| {
            match updates_boot::state(machine)? {
                updates_boot::State::Unprotected => Ok((None, false)),
                _ => Ok((kernel::trial_boot(machine)?, true)),
            }
        })?;
        let rollbacks = cache.rollbacks.get(machine, mode, rollback::records);

        Ok(Self {
            trial_boot,
            holds_kernel,
            rollbacks: rollbacks.unwrap_or_else(|e| {
                // The next download reports this error, and decides whether the update waits.
                tracing::warn!("cannot offer a rollback: {}", e.chain());
                Vec::new()
            }),
        })
    }
}

/// Removes the host guard and the data for rollbacks. An update task or a rollback that is in
/// progress keeps the data.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn remove_recovery_files(machine: &Machine) -> Result<()> {
    let mut has_files = machine.fs.exists(guard_link::UNIT_FILE)?;
    for directory in updates_packages::rollback::DIRECTORIES {
        has_files |= machine.fs.exists(directory)?;
    }
    if !has_files || machine.dry_run.skips("delete the packages for rollbacks") {
        return Ok(());
    }

    guard_link::remove_guard(machine)?;

    if let Some(_lock) = rollback::try_lock(machine)? {
        for directory in updates_packages::rollback::DIRECTORIES {
            machine.fs.remove_tree(directory)?;
        }
        machine.fs.remove_empty_directory(CACHE_DIRECTORY)?;
    }
    Ok(())
}
