//! The availability settings that a user requests for a cluster.

use serde::{Deserialize, Serialize};

/// The `availability` key of cluster.yaml, or the matching flags of `smartup init`. In cluster.yaml,
/// `None` selects the default of the cluster. On the command line, `None` keeps the current value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityOptions {
    /// True if the servers scale the cluster DNS with the number of nodes.
    pub scale_dns: Option<bool>,
    /// True if the servers remove the pods of an unreachable node from their Services.
    pub withdraw_dead_nodes: Option<bool>,
}
