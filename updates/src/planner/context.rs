//! Context of a plan: all that is known beside the nodes, and the slots that are left.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::filter::UpdateFilter;
use super::input::{AlertState, NodeInput, PlanInput};
use crate::api::{Reason, UpdateManagerSpec};

/// Context of a plan: what is known beside the nodes.
pub(super) struct PlanContext<'a, 'i> {
    pub(super) input: &'i PlanInput<'a>,
    pub(super) spec: &'i UpdateManagerSpec,
    pub(super) rules: &'i UpdateFilter<'i>,
    pub(super) nodes: BTreeMap<&'a str, &'a NodeInput<'a>>,
    /// The slots of those that hold one.
    pub(super) slots: BTreeMap<&'a str, u32>,
    pub(super) now: Timestamp,
}

impl PlanContext<'_, '_> {
    pub(super) fn free_slots(&self) -> FreeSlots {
        let taken = self.input.locks.iter().map(|lock| lock.slot).collect();
        let left = self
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
            left,
            server,
        }
    }

    /// Reason why no update may start or go on, for the alerts' sake.
    pub(super) fn alert_hold(&self) -> Option<(Reason, String)> {
        self.spec.blocking_alerts.as_ref()?;
        let message = match self.input.alerts {
            AlertState::Quiet => return None,
            AlertState::Firing(alerts) => format!("alerts are firing: {}", alerts.join(", ")),
            AlertState::Unknown(why) => format!("cannot check for firing alerts: {why}"),
        };
        Some((Reason::AlertsFiring, message))
    }

    /// Reason why no server's update may begin, or go on where nothing was touched. An operation
    /// that begins later is refused: it sees the server's slot.
    pub(super) fn operation_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        let operation = self.input.operation.filter(|_| node.server)?;
        Some((
            Reason::OperationInProgress,
            format!("another cluster operation is in progress: {operation}"),
        ))
    }

    /// Reason why this server may not be taken down. Of servers never more than one is away,
    /// wherever the cluster keeps its data.
    pub(super) fn quorum_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        if !node.server {
            return None;
        }
        self.input.etcd.hold_reason(node.name()).or_else(|| {
            let away = self.other_unready_server(node)?;
            let message = format!("another server is not ready: {away}");
            Some((Reason::TooManyUnavailable, message))
        })
    }

    /// Name of a server beside this node that is not ready.
    fn other_unready_server(&self, node: &NodeInput<'_>) -> Option<&str> {
        let other = self
            .input
            .nodes
            .iter()
            .find(|other| other.server && !other.ready && other.name() != node.name())?;
        Some(other.name())
    }

    /// Returns true if another server is ready and can take over the VIP. A witness cannot.
    pub(super) fn has_other_api_server(&self, node: &NodeInput<'_>) -> bool {
        self.input
            .nodes
            .iter()
            .any(|other| other.runs_api() && other.ready && other.name() != node.name())
    }

    /// Reason why alerts, an operation or the quorum keep a node's update from beginning.
    pub(super) fn cluster_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        self.alert_hold()
            .or_else(|| self.operation_hold(node))
            .or_else(|| self.quorum_hold(node))
    }
}

/// Leases that can be taken in this pass.
pub(super) struct FreeSlots {
    /// Numbers of the slots that are taken.
    pub(super) taken: BTreeSet<u32>,
    /// So many more may be held.
    pub(super) left: usize,
    /// True if a server holds one.
    pub(super) server: bool,
}

impl FreeSlots {
    /// The lowest number that no lease has, for a node whose turn it is.
    pub(super) fn acquire(&mut self) -> Option<u32> {
        let free = (0..u32::MAX).find(|slot| !self.taken.contains(slot))?;
        self.taken.insert(free);
        Some(free)
    }

    /// Takes a slot for a node whose lease was lost; None if the limit is reached, or if another
    /// server has one.
    pub(super) fn reacquire(&mut self, node: &NodeInput<'_>) -> Option<u32> {
        if node.server && self.server {
            return None;
        }
        self.left = self.left.checked_sub(1)?;
        self.server |= node.server;
        self.acquire()
    }
}
