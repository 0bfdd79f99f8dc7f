//! Reads the cluster config and the local files that the config references.

#[cfg(test)]
mod format_tests;
pub mod input;
pub mod named_files;
pub mod payload;
pub mod updates_config;
