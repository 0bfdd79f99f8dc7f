//! Boots a new kernel on trial, and checks that a host can boot.
//!
//! ```text
//! protect ─► install ─► arm ─► reboot ─┬─► disarm ─► confirm
//!                                      └─► panic or timer ─► previous kernel ─► release
//! ```
//!
//! smartup overrides the default entry only while an unconfirmed kernel would otherwise boot. The
//! administrator's settings are never edited, and apply again when the override is removed. A record
//! is written before each change, and every operation can be repeated after a power cut.
//!
//! Synchronous functions only read files, so they also work from a pod.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod check;
mod initramfs;
mod kernel;
mod loader;
mod record;
mod setup;
#[cfg(test)]
mod tests;
mod trial_boot;
mod units;

pub use initramfs::lacks_initramfs;
pub use kernel::{flavor, supersedes};
pub use loader::Loader;
#[cfg(fuzzing)]
pub use loader::fuzzing;
pub use record::{Stage, State, state};
pub use setup::{Kernels, Setup, default_kernel, inspect, kept_kernels, kernels};
pub use trial_boot::{
    arm, can_revert, confirm, disarm, protect, readmit, release, restore, revert, withhold,
};
