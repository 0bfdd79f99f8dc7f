//! The desired settings of k3s, and their translation to flags and environment variables.

pub(crate) mod cgroup_v1;
pub(crate) mod cni;
pub(crate) mod desired;
pub(crate) mod node_address;
pub(crate) mod own_flags;
