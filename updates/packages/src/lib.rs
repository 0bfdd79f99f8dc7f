//! Manages the packages and live patches of a host. The crate lists available updates, resolves and
//! installs exact transactions, and detects whether the host requires a reboot.
//!
//! ```no_run
//! # async fn update() -> system::Result<()> {
//! use updates_packages::{HostAccess, PackageManager};
//! let host = HostAccess::this_host();
//! let manager = PackageManager::detect(&host)?;
//! let available = manager.available(&host, &Default::default(), &[]).await?;
//! let requested = available.upgrades.into_iter().take(1).map(|u| u.package).collect();
//! let resolved = manager.resolve(&host, &requested, &updates_api::BannedPackages::default()).await?;
//! manager.download(&host, &resolved.transaction).await?;
//! manager.install(&host, &resolved.transaction).await
//! # }
//! ```
//!
//! The operations in this crate have no timeout. The caller monitors [`HostAccess::progress_mark`]
//! and drops the future of a hung operation, which kills the running command.

mod apt;
mod dnf;
mod download_space;
mod fix_lookup;
#[cfg(fuzzing)]
mod fuzzing;
mod host_access;
mod manager;
mod operations;
mod output;
mod pacman;
mod prepare;
mod progress;
mod ready_kernel;
mod reboot;
mod resolve;
pub mod rollback;
mod rpm;
#[path = "rpm/listing/mod.rs"]
mod rpm_listing;
mod transaction;
mod updater_policy;
mod zypper;

pub use host_access::HostAccess;
pub use manager::PackageManager;
pub use progress::ProgressMark;
pub use ready_kernel::ReadyKernel;
pub use reboot::blocker::reboot_blocker;
pub use reboot::kernel::intended_kernel;
pub use reboot::not_running::{ReplacedFiles, updates_not_running};
pub use reboot::{REBOOT_SENTINELS, RebootSentinel, RebootStatus, needs_reboot, request_reboot};
pub use resolve::{ExcludedPackage, ResolvedUpdate};
pub use transaction::{
    AvailableUpgrades, BlockedUpgrade, PackageChange, PackageTransaction, PackageUpgrade,
    UnreachableRepository,
};
pub use updater_policy::UpdaterPolicy;
