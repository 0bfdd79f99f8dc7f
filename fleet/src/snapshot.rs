//! The snapshot schedule that a server receives.

use cluster::SnapshotSchedule;
use serde::{Deserialize, Serialize};

use crate::secret::WireSecret;

/// Schedule of the snapshots that leave the cluster, on its way to a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScheduleWire {
    /// The schedule; its `key_file`s are where the file is.
    pub schedule: SnapshotSchedule,
    /// The keys of its stores, in their order.
    pub keys: Vec<WireSecret>,
}
