//! Describes when all nodes are patched, and whether the maintenance windows suffice for that.

use config::pluralize;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use updates_api::RolloutEstimate;
use updates_api::api::UpdateManagerSpec;
use updates_planner::estimate_duration;
use updates_planner::simulation::{Extrapolation, PlannedUpdate, SimulatedNode};

/// The end of the last update, including those that the plan does not list.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Completion {
    pub(super) time: Timestamp,
    /// The number of updates that follow the listed updates. If there are any, `time` is extrapolated.
    extrapolated_updates: usize,
    /// The number of nodes that `time` does not cover, because their wait has no known end.
    undated_nodes: usize,
    /// The node and the start of the last update, whose window determines the time zone.
    #[serde(skip)]
    pub(super) last: (String, Timestamp),
}

impl Completion {
    /// Returns `None` if no update has a date.
    pub(super) fn of<'a>(
        listed: impl IntoIterator<Item = &'a PlannedUpdate>,
        later: &'a Extrapolation,
    ) -> Option<Self> {
        let listed = listed
            .into_iter()
            .map(|u| (u.end_time, &u.node, u.start_time));
        let others = later.updates.iter();
        let others = others.map(|u| (u.end_time, &u.node, u.start_time));
        let (time, node, start) = listed.chain(others).max()?;
        Some(Self {
            time,
            extrapolated_updates: later.updates.len(),
            undated_nodes: later.undated,
            last: (node.clone(), start),
        })
    }

    /// Returns the sentences that qualify the date.
    pub(super) fn caveats(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.extrapolated_updates > 0 {
            let updates = pluralize(self.extrapolated_updates, "further update");
            lines.push(format!("The date is extrapolated for {updates}."));
        }
        if self.undated_nodes > 0 {
            let nodes = pluralize(self.undated_nodes, "node");
            lines.push(format!(
                "The date does not cover {nodes} whose wait has no known end."
            ));
        }
        lines
    }
}

/// Returns a warning if too few nodes update at a time to install a security fix before it is overdue.
pub(super) fn capacity_warning(
    spec: &UpdateManagerSpec,
    nodes: &[SimulatedNode],
    now: Timestamp,
) -> Option<String> {
    let durations: Vec<_> = nodes
        .iter()
        .filter_map(|node| estimate_duration(&node.update.as_ref()?.status.as_ref()?.history))
        .collect();
    let total = durations
        .iter()
        .copied()
        .fold(SignedDuration::ZERO, SignedDuration::saturating_add);
    let average = total.checked_div(i32::try_from(durations.len()).ok()?);

    let nodes = nodes.iter().map(|node| (node.name.as_str(), &node.labels));
    RolloutEstimate::new(spec, nodes).capacity_warning(average, now)
}
