//! Removes the processes, network configuration and data of k3s from a host.

pub(crate) mod credentials;
pub(crate) mod handover;
pub(crate) mod mounts;
pub(crate) mod packet_filter;
pub(crate) mod pod_routes;
pub(crate) mod remove;
