//! The datastores of a server, and their snapshots.

pub(crate) mod etcd;
pub(crate) mod kine;
pub(crate) mod snapshot;
