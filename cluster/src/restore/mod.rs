//! Saves and lists etcd snapshots, and restores a cluster from a snapshot.

pub mod cluster_restore;
pub mod restore_plan;
pub mod snapshot_restore;
pub mod snapshots;
pub mod stored_snapshots;
