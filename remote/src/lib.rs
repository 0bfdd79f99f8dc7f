//! Runs jobs on remote hosts. The crate provides SSH sessions, file uploads, the wire
//! protocol, and the order in which hosts are changed.

pub mod apply;
pub mod apply_status;
pub mod drill;
pub mod job;
pub mod orchestrator;
mod printable;
pub mod protocol;
pub mod remote_command;
pub mod rolling;
mod secret;
pub mod session;
pub mod snapshot;
pub mod ssh;
pub mod transport;
pub mod upload;
