//! The host side of a failover drill: watches for the VIP, probes the API and Services, and injects
//! faults.
//!
//! [`participate_in_drill`] follows the orders of the conductor, which runs on the workstation. A server
//! reverts its fault by itself, even if the connection to the conductor is lost.

mod fault;
mod pace;
mod participant;
mod services;
mod survey;

pub use fault::{LINK_DOWN_DURATION, MAX_FAULT_DURATION};
pub use participant::{VIP_POLL_INTERVAL, participate_in_drill};
