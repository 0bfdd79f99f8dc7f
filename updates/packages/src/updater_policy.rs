//! The policy of a host's own automatic updater.

use serde::{Deserialize, Serialize};

/// The restrictions of an enabled automatic updater, which smartup keeps when it takes over.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpdaterPolicy {
    /// The name of the updater, for example `unattended-upgrades`.
    pub tool: String,
    /// The restrictions for display, for example `excluded packages: nvidia-`.
    pub rules: Vec<String>,
}
