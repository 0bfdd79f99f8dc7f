//! Runs the doctor checks, and compares the results of several hosts. The checks for a single host
//! are in `host::doctor`.

pub mod cross_host;
pub mod examination;
pub mod support_bundle;
