//! Removes nodes and etcd members from a cluster.

pub mod cluster_reset;
pub mod dead_members;
pub mod departing_host;
pub mod host_removal;
pub mod local_reset;
pub mod prune;
pub mod reinstalled_hosts;
