//! The smartup binary: its version, and its copies for the hosts.

pub(crate) mod local_files;
pub mod version;
