//! Manages the virtual IP (VIP) with keepalived: network probes, VRRP settings, the health check,
//! and the setup steps.
//!
//! Every server runs keepalived with the same settings. One server holds the VIP, and keeps the VIP
//! while healthy (`nopreempt`). A recovered server does not take the VIP from a healthy server, so
//! connections through the VIP are not interrupted a second time. A server is healthy if all of the
//! following conditions are true:
//! - The k3s unit reports that k3s is running. keepalived detects a change immediately by watching
//!   a file.
//! - The API server has not failed to respond twice in a row, with one check per second.
//! - The API server was ready within the last 14 seconds. No server is ready during an etcd
//!   election, which takes up to 10 seconds with the default timing of k3s.
//!
//! The node daemon checks the last two conditions, and writes [`paths::UNHEALTHY`]. If the
//! daemon stops reporting, the script [`paths::CHECK`] takes over, with one check every 5 seconds.
//! On the only API server of a cluster, only the first condition applies.
//!
//! [`preflight`] and [`wire_preflight`] check the host and the network before any change, [`plan`]
//! returns the setup steps, and [`find_vip_holder`] finds the server that holds the VIP.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[cfg(test)]
mod check_script_tests;
mod config;
mod existing;
#[cfg(fuzzing)]
pub mod fuzzing;
mod holder;
mod learn;
mod networkd;
pub mod paths;
mod preflight;
mod steps;
mod track_files;
mod version;
pub mod wire;
mod wire_checks;

pub use config::KeepalivedSettings;
pub use holder::{VipHolders, find_vip_holder, find_vip_holders, observe_vip};
pub use learn::learn_vrrp;
pub use networkd::networkd_plan;
pub use preflight::{manual_vrrp_settings, move_preflight, preflight, wire_preflight};
pub use steps::plan;
pub use track_files::{ApiHealth, TrackFiles};
pub use wire_checks::{WireObservation, check_wire};
