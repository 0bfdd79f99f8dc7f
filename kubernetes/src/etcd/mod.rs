//! The etcd client and the quorum rule.

pub(crate) mod client;
pub mod quorum;
