//! Decides which versions and which other work are due on a node. A version also waits for its canary and for
//! earlier groups. Windows, the health of the cluster and the slots belong to `start`.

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
pub(crate) mod unprepared;
