//! The parts of smart updates that need the hosts. The crates `updates-installer` and
//! `updates-client` contain the parts that need only the Kubernetes API.

pub mod audit;
pub mod disable;
pub mod enable;
pub mod takeovers;
