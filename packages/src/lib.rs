//! Package managers and live patches of a host: what is available, exact transactions, and whether
//! the host needs a reboot.
//!
//! ```no_run
//! # async fn update() -> engine::Result<()> {
//! use packages::{HostAccess, PackageManager};
//! let host = HostAccess::this_host();
//! let manager = PackageManager::detect(&host)?;
//! let wanted = manager.available(&host).await?.upgrades.into_iter().map(|u| u.package).collect();
//! let resolved = manager.resolve(&host, &wanted, &updates::BannedPackages::default()).await?;
//! manager.download(&host, &resolved.transaction).await?;
//! manager.install(&host, &resolved.transaction).await
//! # }
//! ```
//!
//! Nothing here has a time-out: who calls watches [`HostAccess::progress_mark`], and drops the
//! future of what hangs, which kills it.

mod apt;
mod apt_kernels;
mod boot_space;
mod detect;
mod dnf;
mod dnf_table;
mod download_space;
#[cfg(fuzzing)]
mod fuzzing;
mod host_access;
mod image;
mod kernel;
mod manager;
mod output;
mod pacman;
mod pacman_relations;
mod progress;
mod ready_kernel;
mod reboot;
mod reboot_blocker;
mod resolve;
mod rpm;
mod security;
mod transaction;
mod transactional_update;
mod version_locks;
mod zypper;

pub use host_access::HostAccess;
pub use image::ImageUpdater;
pub use manager::PackageManager;
pub use progress::ProgressMark;
pub use ready_kernel::ReadyKernel;
pub use reboot::{REBOOT_SENTINELS, RebootSentinel, RebootStatus, needs_reboot, request_reboot};
pub use reboot_blocker::reboot_blocker;
pub use resolve::{ExcludedPackage, ResolvedUpdate};
pub use transaction::{
    AvailableUpgrades, PackageChange, PackageTransaction, PackageUpgrade, UnreachableRepository,
};
