//! The journal of changes to a host, the audit log, and the reversal of changes.

pub(crate) mod audit_log;
pub(crate) mod checkpoint;
pub(crate) mod journal;
pub(crate) mod undo;
pub(crate) mod undo_timer;
pub(crate) mod undone_change;
