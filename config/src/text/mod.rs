//! Helpers for the text of messages.

pub(crate) mod nearest;
pub(crate) mod plural;
pub(crate) mod shorten_list;
pub(crate) mod span;
pub(crate) mod table;
