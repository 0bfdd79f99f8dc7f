//! The identity, removal and restore checks, as pure functions.

pub mod identity;
pub mod removal;
pub mod restore;
