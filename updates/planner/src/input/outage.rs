//! Decides which unavailable nodes hold up the updates of other nodes.
//!
//! A node that stays unavailable is *set aside*: the node no longer counts against any limit on
//! unavailable nodes, and no other node waits for it. A server that is set aside still counts as a
//! lost member of the quorum.

use jiff::{SignedDuration, Timestamp};
use updates_api::time_format::in_utc;

use crate::input::{NodeInput, PlanInput};
use crate::node_status::{Hold, hold_reasons};

/// Time for which a node that is not ready holds up other nodes. The time exceeds the default
/// of `timeouts.reboot`, and lets the evicted workloads settle on the remaining nodes.
const UNREADY_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(1);
/// Time for which a `Broken` node holds up other nodes, so that an administrator can react first.
const BROKEN_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(24);
const MAX_LISTED_NODES: usize = 10;

/// The unavailability of a node that is `Broken`, or that is down or drained outside an update.
struct Outage<'a> {
    node: &'a str,
    is_broken: bool,
    tool: Option<&'a str>,
    /// Time from which the node is set aside. `None` if the start of the outage is unknown.
    set_aside_at: Option<Timestamp>,
}

impl<'a> Outage<'a> {
    fn of(node: &NodeInput<'a>, now: Timestamp) -> Option<Self> {
        let is_suspended = || hold_reasons(None, &node.node, now).contains(&Hold::NodeSuspended);
        let set_aside_at = match node.transaction() {
            Some(t) if t.is_broken() => t
                .periods
                .last()?
                .since
                .0
                .checked_add(BROKEN_GRACE_PERIOD)
                .ok(),
            None if !node.ready && is_suspended() => Some(Timestamp::MIN),
            None if !node.ready => node
                .unready_since
                .and_then(|since| since.checked_add(UNREADY_GRACE_PERIOD).ok()),
            None => node.other_tool(now)?.until,
            Some(_) => return None,
        };

        Some(Self {
            node: node.name(),
            is_broken: node.is_broken(),
            tool: node.other_tool(now).map(|other| other.tool.as_str()),
            set_aside_at,
        })
    }

    fn is_set_aside(&self, now: Timestamp) -> bool {
        self.set_aside_at.is_some_and(|at| at <= now)
    }

    fn describe(&self) -> String {
        let node = self.node;
        match self.tool {
            _ if self.is_broken => format!("{node} is Broken"),
            Some(tool) => format!("{node} is in maintenance by {tool}"),
            None => format!("{node} is not ready"),
        }
    }

    fn describe_effect(&self, now: Timestamp) -> String {
        let effect = match self.set_aside_at {
            Some(at) if at <= now => "no longer counts against maxUnavailable".to_owned(),
            Some(at) => format!("counts against maxUnavailable until {}", in_utc(at)),
            None => "counts against maxUnavailable".to_owned(),
        };
        format!("{}, and {effect}", self.describe())
    }
}

/// Returns true if a node has been unavailable for so long that other nodes continue without it.
pub(crate) fn is_set_aside(node: &NodeInput<'_>, now: Timestamp) -> bool {
    Outage::of(node, now).is_some_and(|outage| outage.is_set_aside(now))
}

/// Returns true if a majority of the servers remains after the loss of one more server. The state of
/// etcd cannot show this, because that state is not current in every pass.
pub(crate) fn can_spare_server(input: &PlanInput<'_>, now: Timestamp) -> bool {
    let servers = || input.nodes.iter().filter(|node| node.server);
    let remaining = servers().filter(|node| !is_lost(node, now)).count();
    remaining.saturating_sub(1) > servers().count() / 2
}

/// Returns true if so many servers are `Broken` or set aside that the quorum needs all other servers.
pub(crate) fn needs_remaining_servers(input: &PlanInput<'_>, now: Timestamp) -> bool {
    input
        .nodes
        .iter()
        .any(|node| node.server && is_lost(node, now))
        && !can_spare_server(input, now)
}

/// A `Broken` server still votes, unless it is down or can restart by itself.
fn is_lost(node: &NodeInput<'_>, now: Timestamp) -> bool {
    if node.is_broken() {
        return !node.ready || node.may_reboot_by_itself();
    }
    is_set_aside(node, now)
}

/// The unavailable nodes of a cluster, except for the nodes that an update has taken down as planned.
pub(crate) struct Outages<'a> {
    all: Vec<Outage<'a>>,
    /// Reason why no update may start on any node, regardless of `maxUnavailable`.
    pub(crate) halt: Option<&'static str>,
    now: Timestamp,
}

impl<'a> Outages<'a> {
    pub(crate) fn new(input: &PlanInput<'a>, now: Timestamp) -> Self {
        let all: Vec<_> = input
            .nodes
            .iter()
            .filter_map(|node| Outage::of(node, now))
            .collect();

        let halt = if all.iter().filter(|outage| outage.is_broken).count() > 1 {
            Some("more than one node is Broken")
        } else if all.len() > 1 && all.len() > input.nodes.len() / 4 {
            Some("more than a quarter of the nodes are unavailable")
        } else {
            None
        };
        Self { all, halt, now }
    }

    /// Returns the name of an unavailable node, if possible of one that still counts.
    pub(crate) fn first_node(&self) -> Option<&'a str> {
        let first = self
            .all
            .iter()
            .min_by_key(|outage| outage.is_set_aside(self.now));
        first.map(|outage| outage.node)
    }

    /// Returns the next time at which a node is set aside, or `None` if no such time is known.
    pub(crate) fn next_change(&self) -> Option<Timestamp> {
        self.all
            .iter()
            .filter_map(|outage| outage.set_aside_at)
            .filter(|at| *at > self.now)
            .min()
    }

    /// Names the unavailable nodes with their effect on updates. Returns `None` if there are none.
    pub(crate) fn describe(&self) -> Option<String> {
        if let Some(halt) = self.halt {
            let nodes: Vec<_> = self.all.iter().map(Outage::describe).collect();
            let nodes = config::shorten_list(&nodes, MAX_LISTED_NODES, "; ");
            return Some(format!("no update starts, because {halt}: {nodes}"));
        }

        let mut outages: Vec<_> = self.all.iter().collect();
        outages.sort_by_key(|outage| outage.is_set_aside(self.now));
        let nodes: Vec<_> = outages
            .iter()
            .map(|o| o.describe_effect(self.now))
            .collect();
        (!nodes.is_empty()).then(|| config::shorten_list(&nodes, MAX_LISTED_NODES, "; "))
    }
}
