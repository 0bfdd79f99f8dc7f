//! The container runtime, the pod network and the Node object of a host.

pub(crate) mod containerd;
pub(crate) mod loadbalancer;
pub(crate) mod network;
pub(crate) mod network_policy;
pub(crate) mod node_config;
pub(crate) mod nodes;
