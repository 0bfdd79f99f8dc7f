//! Services that nodes have from each other in some clusters only.

use serde::{Deserialize, Serialize};

/// Service between nodes that only some clusters have; firewalls must let it in there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeService {
    /// The pods' network through `WireGuard` (`--flannel-backend=wireguard-native`).
    Wireguard,
    /// Images from each other (`--embedded-registry`).
    EmbeddedRegistry,
    /// A CNI plugin other than flannel (`flannel-backend: none`). See [`Cni`](crate::Cni).
    ExternalCni,
}
