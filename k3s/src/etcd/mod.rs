//! The etcd client, and operations on members, quorum and snapshots.

pub(crate) mod client;
pub(crate) mod downgrade;
pub(crate) mod local_member;
pub(crate) mod quota;
pub(crate) mod shared_files;
pub(crate) mod snapshot;
pub(crate) mod snapshot_file;
pub(crate) mod stored_members;
pub(crate) mod timing_probe;
