//! The datastores of a server, the bootstrap data in them, and their snapshots.

pub(crate) mod bootstrap;
pub(crate) mod etcd;
pub(crate) mod kine;
pub(crate) mod snapshot;
