//! A host's part in a failover drill: it watches its own addresses, asks the API, and is disturbed.
//!
//! [`take_part`] follows the orders of the conductor, which runs on the workstation. A server
//! reverts its fault by itself, even if the connection to the conductor is lost.

mod fault;
mod pace;
mod participant;
mod survey;

pub use fault::{BOUND, LINK};
pub use participant::{TICK, take_part};
