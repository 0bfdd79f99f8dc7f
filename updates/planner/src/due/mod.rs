//! Decides what is due on a node, regardless of the other nodes.

pub(crate) mod backoff;
pub(crate) mod eligibility;
pub(crate) mod filter;
pub(crate) mod group_rules;
pub(crate) mod permission;
pub(crate) mod recall;
pub(crate) mod search;
pub(crate) mod selection;
pub(crate) mod trial;
pub(crate) mod undo;
