//! Manages the packages and live patches of a host. The crate lists available updates, resolves and
//! installs exact transactions, and detects whether the host requires a reboot.
//!
//! Each tool implements [`PackageManager`] in its own directory. The other modules use only that
//! trait.
//!
//! ```no_run
//! # async fn update(host: &system::Machine) -> system::Result<()> {
//! let manager = updates_packages::detect(host)?;
//! let available = manager.available(host, &Default::default(), &[]).await?;
//! let requested = available.upgrades.into_iter().take(1).map(|u| u.package).collect();
//! let resolved = manager.resolve(host, &requested, &updates_api::BannedPackages::default()).await?;
//! manager.download(host, &resolved.transaction, &[]).await?;
//! manager.install(host, &resolved.transaction).await
//! # }
//! ```
//!
//! The operations in this crate have no timeout. The caller monitors
//! [`system::Machine::progress_mark`] and drops the future of a hung operation, which kills the
//! running command.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod apt;
mod binaries;
mod detect;
mod distribution;
mod dnf;
mod downgrader;
mod download_space;
mod effects;
mod failed_scripts;
mod fix_lookup;
mod fix_sources;
mod kernel_names;
mod manager;
mod operations;
mod output;
mod pacman;
mod prepare;
mod ready_kernel;
mod reboot;
mod reboot_status;
mod resolve;
pub mod rollback;
mod rpm;
#[cfg(test)]
mod scripted;
mod transaction;
mod updater_policy;
mod zypper;

pub use detect::{FindManager, database_paths, detect, supported_managers};
pub use distribution::distribution;
pub use downgrader::{ConfigFiles, Downgrade, Downgrader, HostConfig, PackageFiles};
pub use effects::{EffectsByBuild, PackageEffects};
pub use manager::{CacheDirectory, DownloadRetry, PackageManager};
pub use prepare::failure_cause::failure_cause;
pub use ready_kernel::ReadyKernel;
pub use reboot::blocker::reboot_blocker;
pub use reboot::boot_checks::describe_boot_check;
pub use reboot::kernel::{intended_kernel, withheld_releases};
pub use reboot::loaded_files::request_reboot_after_recovery;
pub use reboot::not_running::{ReplacedFiles, packaged_paths, updates_not_running};
pub use reboot::{REBOOT_SENTINELS, RebootSentinel, needs_reboot, request_reboot};
pub use reboot_status::RebootStatus;
pub use resolve::{DryRun, ExcludedPackage, ResolvedUpdate};
pub use transaction::{
    AvailableUpgrades, BlockedUpgrade, PackageChange, PackageTransaction, PackageUpgrade,
    UnreachableRepository,
};
pub use updater_policy::UpdaterPolicy;
