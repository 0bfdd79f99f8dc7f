//! Cluster-wide state for one pass of the planner, and the free update slots.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::NodeCordon;
use updates_api::api::{CanaryStatus, Reason, UpdateManagerSpec};

use super::filter::UpdateFilter;
use super::input::{AlertState, NodeInput, OperationState, PlanInput};

/// Cluster-wide state that is shared during one pass of the planner.
pub(super) struct PlanContext<'a, 'i> {
    pub(super) input: &'i PlanInput<'a>,
    pub(super) spec: &'i UpdateManagerSpec,
    pub(super) rules: &'i UpdateFilter<'i>,
    /// Stored results of the canaries, together with the failures that are not stored yet.
    pub(super) canary: &'i CanaryStatus,
    pub(super) nodes: BTreeMap<&'a str, &'a NodeInput<'a>>,
    /// Numbers of the occupied update slots, by the name of the node that holds the slot.
    pub(super) slots: BTreeMap<&'a str, u32>,
    pub(super) now: Timestamp,
}

impl PlanContext<'_, '_> {
    pub(super) fn free_slots(&self) -> FreeSlots {
        let taken = self.input.locks.iter().map(|lock| lock.slot).collect();
        let remaining = self
            .spec
            .max_unavailable
            .count_of(self.nodes.len())
            .saturating_sub(self.slots.len());
        let server = self
            .slots
            .keys()
            .any(|name| self.nodes.get(name).is_some_and(|node| node.server));
        FreeSlots {
            taken,
            remaining,
            server,
        }
    }

    /// Returns the reason why `blockingAlerts` prevents updates from starting or continuing, or
    /// `None` if no alert blocks updates.
    pub(super) fn alert_hold(&self) -> Option<(Reason, String)> {
        self.spec.blocking_alerts.as_ref()?;
        let message = match self.input.alerts {
            AlertState::Quiet => return None,
            AlertState::Firing(alerts) => format!("alerts are firing: {}", alerts.join(", ")),
            AlertState::Unknown(error) => format!("cannot check for firing alerts: {error}"),
        };
        Some((Reason::AlertsFiring, message))
    }

    /// Returns the reason why a cluster operation prevents the update of a server from starting, or
    /// from continuing before the host is modified. An operation that starts later is refused,
    /// because the operation finds the server's update slot.
    pub(super) fn operation_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        if !node.server {
            return None;
        }
        let message = match self.input.operation {
            OperationState::Idle => return None,
            OperationState::InProgress(holder) => {
                format!("another cluster operation is in progress: {holder}")
            }
            OperationState::Unknown(error) => {
                format!("cannot check whether another cluster operation is in progress: {error}")
            }
        };
        Some((Reason::OperationInProgress, message))
    }

    /// Returns the reason why a server must not be taken down, or `None` if the node may be taken
    /// down. At most one server may be unavailable, regardless of the datastore.
    pub(super) fn quorum_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        if !node.server {
            return None;
        }
        self.input.etcd.hold_reason(node.name()).or_else(|| {
            let unready = self.other_unready_server(node)?;
            let message = format!("another server is not ready: {unready}");
            Some((Reason::TooManyUnavailable, message))
        })
    }

    /// Returns the name of a server other than `node` that is not ready.
    fn other_unready_server(&self, node: &NodeInput<'_>) -> Option<&str> {
        let other = self
            .input
            .nodes
            .iter()
            .find(|other| other.server && !other.ready && other.name() != node.name())?;
        Some(other.name())
    }

    /// Returns true if a node other than `node` accepts new pods. A witness runs no applications.
    pub(super) fn has_other_schedulable_node(&self, node: &NodeInput<'_>) -> bool {
        let mut others = self
            .input
            .nodes
            .iter()
            .filter(|other| other.name() != node.name());
        others.any(|other| {
            other.ready && other.cordon == NodeCordon::No && (!other.server || other.runs_api())
        })
    }

    /// Returns true if a server other than `node` is ready and can take over the VIP. A witness
    /// cannot take over the VIP.
    pub(super) fn has_other_api_server(&self, node: &NodeInput<'_>) -> bool {
        self.input
            .nodes
            .iter()
            .any(|other| other.runs_api() && other.ready && other.name() != node.name())
    }

    /// Returns the reason why alerts, a cluster operation or etcd quorum prevent the update of a
    /// node from starting, or `None` if none of them applies.
    pub(super) fn cluster_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        self.alert_hold().or_else(|| self.server_hold(node))
    }

    /// Returns the reason why a cluster operation or etcd quorum prevents the update of a server.
    pub(super) fn server_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        self.operation_hold(node).or_else(|| self.quorum_hold(node))
    }
}

/// Update slots (Leases) that can be acquired in one pass of the planner.
pub(super) struct FreeSlots {
    /// Numbers of the update slots that are in use.
    pub(super) taken: BTreeSet<u32>,
    /// Number of additional update slots that `maxUnavailable` allows.
    pub(super) remaining: usize,
    /// True if a server node holds an update slot.
    pub(super) server: bool,
}

impl FreeSlots {
    /// Reserves and returns the lowest unused slot number, for a node that starts its update.
    pub(super) fn acquire(&mut self) -> Option<u32> {
        let free = (0..u32::MAX).find(|slot| !self.taken.contains(slot))?;
        self.taken.insert(free);
        Some(free)
    }

    /// Reserves an update slot for a node that lost its Lease, and returns the slot number. Returns
    /// `None` if `maxUnavailable` is reached, or if the node is a server and another server holds a
    /// slot.
    pub(super) fn reacquire(&mut self, node: &NodeInput<'_>) -> Option<u32> {
        if node.server && self.server {
            return None;
        }
        self.remaining = self.remaining.checked_sub(1)?;
        self.server |= node.server;
        self.acquire()
    }
}
