//! Cluster-wide state for one pass of the planner, and the free update slots.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::api::{Reason, UpdateManagerSpec};
use updates_api::{WindowGate, window_gate};

use crate::diagnosis::Diagnosis;
use crate::due::filter::UpdateFilter;
use crate::input::outage::{Outages, is_set_aside};
use crate::input::{AlertState, NodeInput, OperationState, PlanInput, etcd_reports};

/// Cluster-wide state that is shared during one pass of the planner.
pub(super) struct PlanContext<'a, 'i> {
    pub(super) input: &'i PlanInput<'a>,
    pub(super) spec: &'i UpdateManagerSpec,
    pub(super) rules: &'i UpdateFilter<'i>,
    pub(super) diagnosis: &'i Diagnosis,
    pub(super) nodes: BTreeMap<&'a str, &'a NodeInput<'a>>,
    /// Numbers of the occupied update slots, by the name of the node that holds the slot.
    pub(super) slots: BTreeMap<&'a str, u32>,
    pub(super) outages: Outages<'a>,
    pub(super) now: Timestamp,
    /// The results of [`Self::next_opening`], by group and time. Most nodes wait for the same times.
    openings: RefCell<BTreeMap<(usize, Timestamp), Option<Timestamp>>>,
}

impl<'a, 'i> PlanContext<'a, 'i> {
    pub(super) fn new(
        input: &'i PlanInput<'a>,
        rules: &'i UpdateFilter<'i>,
        diagnosis: &'i Diagnosis,
    ) -> Self {
        let nodes: BTreeMap<_, _> = input.nodes.iter().map(|n| (n.name(), n)).collect();
        let slots = input
            .locks
            .iter()
            .filter(|lock| nodes.get(lock.node).is_some_and(|n| n.uid == lock.uid))
            .map(|lock| (lock.node, lock.slot))
            .collect();

        Self {
            input,
            spec: rules.spec,
            rules,
            diagnosis,
            nodes,
            slots,
            outages: Outages::new(input, rules.now),
            now: rules.now,
            openings: RefCell::default(),
        }
    }

    /// Returns the first time from `at` in a window of `node`, or `None` if no window opens again.
    pub(super) fn next_opening(&self, node: &NodeInput<'_>, at: Timestamp) -> Option<Timestamp> {
        let group = self.spec.groups.position_of(node.node.labels);
        *self
            .openings
            .borrow_mut()
            .entry((group, at))
            .or_insert_with(|| {
                match window_gate(
                    self.rules.node_scope(node).group.windows,
                    &self.spec.blackouts,
                    at,
                ) {
                    WindowGate::Closed(opens) => opens,
                    WindowGate::Open(_) | WindowGate::Always => Some(at),
                }
            })
    }

    pub(super) fn free_slots(&self) -> FreeSlots {
        let taken = self.input.locks.iter().map(|lock| lock.slot).collect();
        // A `Broken` node keeps its Lease after the node is set aside.
        let holders: Vec<_> = self
            .slots
            .keys()
            .filter_map(|name| self.nodes.get(name))
            .filter(|node| !is_set_aside(node, self.now))
            .collect();

        let allowed = self.spec.max_unavailable.count_of(self.nodes.len());
        let remaining = allowed.saturating_sub(holders.len());
        let server = holders.iter().any(|node| node.server);
        FreeSlots {
            taken,
            remaining,
            server,
        }
    }

    /// Returns the reason why `alerts.blocking` prevents updates from starting or continuing, or
    /// `None` if no alert blocks updates.
    pub(super) fn alert_hold(&self) -> Option<(Reason, String)> {
        self.spec.alerts.blocking.as_ref()?;
        let message = match self.input.alerts {
            AlertState::Quiet => return None,
            AlertState::Firing(alerts) => format!("alerts are firing: {}", alerts.join(", ")),
            AlertState::Unknown(error) => format!("cannot check for firing alerts: {error}"),
        };
        Some((Reason::ClusterUnhealthy, message))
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
        Some((Reason::Deferred, message))
    }

    /// Returns the reason why a server must not be taken down, or `None` if the node may be taken
    /// down. Regardless of the datastore, all other servers must be ready or set aside.
    pub(super) fn quorum_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        if !node.server {
            return None;
        }

        let may_reboot = |name: &str| {
            self.nodes
                .get(name)
                .is_some_and(|other| other.may_reboot_by_itself())
        };
        let of_etcd = self.input.etcd.hold_reason(node.name(), may_reboot);
        of_etcd
            .or_else(|| etcd_reports::hold_reason(node, self.input.nodes))
            .or_else(|| self.other_servers_hold(node))
    }

    /// Returns the reason why an unavailable server other than `node` prevents the downtime of `node`.
    /// If a server is set aside, the available servers must remain a majority without `node`.
    fn other_servers_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        let servers = self.input.nodes.iter().filter(|other| other.server);
        let (set_aside, others): (Vec<&NodeInput<'_>>, Vec<&NodeInput<'_>>) = servers
            .filter(|other| other.name() != node.name())
            .partition(|other| is_set_aside(other, self.now));

        if let Some(unready) = others.iter().find(|other| !other.ready) {
            let message = format!("another server is not ready: {}", unready.name());
            return Some((Reason::ClusterUnhealthy, message));
        }

        if let Some(message) = others
            .iter()
            .find_map(|other| self.describe_other_tool(other))
        {
            return Some((Reason::ClusterUnhealthy, message));
        }

        let lost = set_aside
            .iter()
            .find(|other| !other.ready || other.may_reboot_by_itself())?
            .name();
        let available = others
            .iter()
            .chain(&set_aside)
            .filter(|other| other.is_available(self.now) && !other.may_reboot_by_itself())
            .count();
        let total = set_aside.len() + others.len() + 1;
        (available <= total / 2).then(|| {
            let message = format!(
                "only {available} of {total} servers would remain, because {lost} is unavailable"
            );
            (Reason::ClusterUnhealthy, message)
        })
    }

    /// Returns the reason why other tools or an outage prevent the drain of a node whose update has started.
    pub(super) fn drain_hold(&self, node: &NodeInput<'_>) -> Option<(Reason, String)> {
        if let Some(message) = self.describe_other_tool(node) {
            return Some((Reason::Deferred, message));
        }

        let counted = || {
            self.input
                .nodes
                .iter()
                .filter(|n| !is_set_aside(n, self.now))
        };
        let message = counted().find_map(|other| {
            let is_down = !other.ready && !self.slots.contains_key(other.name());
            self.describe_other_tool(other)
                .or_else(|| is_down.then(|| format!("{} is not ready", other.name())))
        })?;
        let unavailable = counted()
            .filter(|other| self.slots.contains_key(other.name()) || !other.is_available(self.now));
        let allowed = self.spec.max_unavailable.count_of(self.input.nodes.len());
        (unavailable.count() > allowed).then_some((Reason::ClusterUnhealthy, message))
    }

    fn describe_other_tool(&self, node: &NodeInput<'_>) -> Option<String> {
        let tool = &node.other_tool(self.now)?.tool;
        Some(format!("{} is in maintenance by {tool}", node.name()))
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
