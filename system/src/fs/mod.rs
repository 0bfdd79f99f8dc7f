//! Steps and helpers that write, install and remove files.

pub(crate) mod cache;
pub(crate) mod checksum;
pub(crate) mod directories;
pub(crate) mod drift;
pub(crate) mod file_state;
pub(crate) mod file_step;
pub(crate) mod file_system;
pub(crate) mod files;
pub(crate) mod install;
pub(crate) mod mount_escapes;
pub(crate) mod mounts;
pub(crate) mod remove_tree;
pub(crate) mod restore_file;
pub(crate) mod symlink;
