//! The journal of changes to a host, its checkpoints, and the audit log.

pub(crate) mod audit_log;
pub(crate) mod checkpoint;
#[cfg(test)]
mod format_tests;
pub(crate) mod journal;
pub(crate) mod undo_timer;
pub(crate) mod undone_change;
