//! The floating address: the wire, VRRP settings, health check, and their steps.
//!
//! Every server runs keepalived with the same settings. One of them holds the VIP; it keeps it as
//! long as it is healthy (`nopreempt`): a server that comes back does not take it from a healthy
//! holder, so that connections through the VIP are not cut a second time. A server is healthy when
//! - k3s's unit says that it runs, which keepalived learns at once through a file that it watches;
//! - its API server has not failed to respond twice in a row, with one check per second;
//! - its API server was ready within the last 14 seconds. No server is ready during an etcd
//!   election, which takes up to 10 seconds with the default timing of k3s.
//!
//! The node filter's daemon checks the last two conditions, and writes [`paths::VERDICT`]. If the
//! daemon stops reporting, the script [`paths::CHECK`] takes over, with one check every 5 seconds.
//!
//! [`preflight`] looks at the wire before anything is changed, [`plan`] makes the steps, [`holder`]
//! says who has the VIP.

#[cfg(test)]
mod check_script_tests;
mod config;
mod existing;
#[cfg(fuzzing)]
pub mod fuzzing;
mod holder;
mod learn;
mod networkd;
mod preflight;
mod steps;
mod verdict;
mod version;
pub mod wire;
mod wire_checks;

pub use config::{KeepalivedSettings, paths};
pub use holder::{VipHolders, find_vip_holder, find_vip_holders};
pub use learn::learn_vrrp;
pub use networkd::networkd_plan;
pub use preflight::{by_hand, preflight, wire_preflight};
pub use steps::plan;
pub use verdict::Verdict;
pub use wire_checks::{WireObservation, check_wire};
