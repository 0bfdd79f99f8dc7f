//! The snapshot schedule that a server receives.

use config::SnapshotSchedule;
use serde::{Deserialize, Serialize};

use crate::secret::WireSecret;

/// The schedule for uploading etcd snapshots to backup targets, as sent to a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScheduleWire {
    /// The snapshot schedule. Each `key_file` path refers to the machine that has cluster.yaml.
    pub schedule: SnapshotSchedule,
    /// The credentials of the backup targets, in the order of the targets in the schedule.
    pub keys: Vec<WireSecret>,
}
