//! The input and the result of a forecast of the upcoming updates.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Serialize;
use updates_api::api::NodeUpdate;
use updates_api::api::{PlannedReboot, Reason};
use updates_api::{BootId, NodeCordon, PackageId, PatchName, UpdateStage};

use crate::input::NodeInput;
use crate::node_status::StatusInput;

/// Current state of a node, as input for the simulation.
#[derive(Debug, Clone)]
pub struct SimulatedNode {
    pub name: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    pub ready: bool,
    /// Transition time of the `Ready` condition. `None` if the node is ready or the time is unknown.
    pub unready_since: Option<Timestamp>,
    pub server: bool,
    /// Whether the simulated node is cordoned, and whether smartup or someone else owns the cordon.
    pub cordon: NodeCordon,
    /// Time when a user requested an immediate update of the simulated node, or `None` if there is
    /// no request.
    pub run_requested: Option<Timestamp>,
    /// The node's `NodeUpdate`, or `None` if the object does not exist.
    pub update: Option<NodeUpdate>,
}

impl<'a> From<&'a SimulatedNode> for NodeInput<'a> {
    /// Returns the planner's input for the node, without observations of pods or Jobs.
    fn from(node: &'a SimulatedNode) -> Self {
        Self {
            node: StatusInput {
                name: &node.name,
                labels: &node.labels,
                update: node.update.as_ref(),
            },
            uid: &node.uid,
            ready: node.ready,
            unready_since: node.unready_since,
            other_maintenance: None,
            server: node.server,
            cordon: node.cordon,
            run_requested: node.run_requested,
            drain_observation: None,
            baseline: None,
            health: None,
            moves: None,
            sample: None,
            job: None,
            request: None,
            plan: None,
            watched_since: None,
            quiet_since: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedUpdate {
    /// Name of the node on which the predicted update runs.
    pub node: String,
    /// Update stage of the node on which the predicted update runs.
    pub stage: UpdateStage,
    pub start_time: Timestamp,
    /// Predicted end time of the update, based on the duration of previous updates.
    pub end_time: Timestamp,
    pub packages: Vec<PackageId>,
    pub patches: Vec<PatchName>,
    /// True if the predicted update drains the node before the installation.
    pub drain_first: bool,
    /// Whether the predicted update reboots the host: no, only if needed, or yes.
    pub reboot: PlannedReboot,
    /// Boot ID of the host before a reboot-only update. `None` if the update installs anything.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<BootId>,
    /// True for a running update that will neither drain nor reboot its node again.
    #[serde(skip)]
    pub is_disruption_over: bool,
}

/// A node that does not start an update now.
#[derive(Debug, Clone)]
pub struct PassedOver {
    pub node: String,
    pub reason: Reason,
    /// End of the current wait, if the clock ends that wait.
    pub until: Option<Timestamp>,
}

#[derive(Debug)]
pub struct UpdateForecast {
    /// The updates that are already in progress.
    pub running: Vec<PlannedUpdate>,
    /// Predicted updates, ordered by start time.
    pub planned: Vec<PlannedUpdate>,
    /// The nodes that lack an update, and have neither a running nor a predicted update.
    pub waiting: Vec<PassedOver>,
    /// True if the forecast was truncated, and more updates would follow.
    pub more: bool,
    pub extrapolation: Extrapolation,
}

impl UpdateForecast {
    /// Returns the running updates, and then the predicted updates.
    pub fn updates(&self) -> impl Iterator<Item = &PlannedUpdate> {
        self.running.iter().chain(&self.planned)
    }
}

/// The updates that follow the predicted ones.
#[derive(Debug, Default)]
pub struct Extrapolation {
    /// The next update of each remaining node.
    pub updates: Vec<LaterUpdate>,
    /// The number of nodes that may lack an update, and whose wait has no known end.
    pub undated: usize,
}

#[derive(Debug)]
pub struct LaterUpdate {
    pub node: String,
    pub start_time: Timestamp,
    pub end_time: Timestamp,
}
