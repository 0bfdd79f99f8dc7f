//! The etcd that k3s embeds: the local member, its quorum checks and its snapshots.

pub(crate) mod client;
pub(crate) mod downgrade;
pub(crate) mod local_member;
pub(crate) mod quota;
pub(crate) mod shared_files;
pub(crate) mod snapshot;
pub(crate) mod snapshot_file;
pub(crate) mod stored_members;
pub(crate) mod timing_probe;
