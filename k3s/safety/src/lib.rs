//! The quorum, identity and removal checks, as pure functions.
pub mod removal;

pub mod identity;
pub mod member;
pub mod quorum;
pub mod restore;
