//! Checks that a host can boot and start Kubernetes without a person at its console. A fallback
//! kernel does not help against these problems, because most of them affect every kernel.
//!
//! Each check returns its findings, and fails if the host cannot be examined. No check changes the
//! host.

mod crypttab;
mod device;
mod disabled_units;
mod dkms;
mod fstab;
#[cfg(fuzzing)]
pub mod fuzzing;
mod grub_device;
mod modules;
mod mounts;
mod space;
mod swap;
mod systemctl;
#[cfg(test)]
mod test_tools;
#[cfg(test)]
mod tests;

pub use crypttab::locked_volumes;
pub use disabled_units::disabled_units;
pub use dkms::{missing_dkms_modules, missing_headers};
pub use fstab::{boot_mount_points, missing_devices};
pub use grub_device::missing_grub_devices;
pub use modules::missing_modules;
pub use mounts::temporary_mounts;
pub use space::{BootFiles, missing_space};
pub use swap::{swap_at_boot, swap_settings};
pub use systemctl::related_units;

/// A problem that can prevent a host from booting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootProblem {
    /// What is wrong, as a clause without a period.
    pub problem: String,
    /// What the administrator can do on the host, as an imperative clause.
    pub remedy: String,
}
