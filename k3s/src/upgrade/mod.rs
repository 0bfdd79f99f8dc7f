//! Upgrades k3s on a host, and selects the releases that an upgrade can use.

pub(crate) mod etcd_rules;
pub(crate) mod feature_gates;
pub(crate) mod host_upgrade;
pub(crate) mod path;
pub(crate) mod release_channels;
pub(crate) mod removed_arguments;
pub(crate) mod skew;
pub(crate) mod supported;
