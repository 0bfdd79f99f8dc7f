//! The file system of a host, and the reading, writing and removal of files.

pub(crate) mod checksum;
pub(crate) mod file_state;
pub(crate) mod file_system;
pub(crate) mod files;
pub(crate) mod host_root;
pub(crate) mod mount_escapes;
pub(crate) mod mounts;
pub(crate) mod remove_tree;
pub mod user_input;
