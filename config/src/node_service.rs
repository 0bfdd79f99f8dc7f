//! Optional services that nodes provide to each other.

use serde::{Deserialize, Serialize};

/// An optional service between nodes. If a cluster uses the service, the host firewalls must allow
/// its traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeService {
    /// The pod network over `WireGuard` (`--flannel-backend=wireguard-native`).
    Wireguard,
    /// The embedded registry, through which nodes pull images from each other
    /// (`--embedded-registry`).
    EmbeddedRegistry,
    /// A CNI plugin other than flannel (`flannel-backend: none`). See [`Cni`](crate::Cni).
    ExternalCni,
}
