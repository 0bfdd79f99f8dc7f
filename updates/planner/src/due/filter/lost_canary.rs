//! Withholds the versions with which a drained canary has gone down during its watch.
//!
//! Such a node can run no experiment. After a delay, one other node may try the versions.

use std::collections::{BTreeSet, HashSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::Version;

use super::UpdateFilter;
use crate::input::outage::can_spare_server;
use crate::input::{NodeInput, PlanInput, software};
use crate::node_status::{Hold, hold_reasons};

/// The time in which an administrator can react before another node tries the versions.
const SUCCESSOR_DELAY: SignedDuration = SignedDuration::from_hours(24);

/// The withheld versions during one pass of the planner.
#[derive(Default)]
pub(super) struct LostCanaries<'a> {
    /// The versions that run only on nodes that are down.
    pub(super) versions: BTreeSet<Version>,
    /// The names of the nodes that lack one of the `versions`, and must not try it.
    pub(super) waiting: HashSet<&'a str>,
    /// The name of one of the nodes that are down.
    pub(super) first: Option<&'a str>,
}

impl<'a> LostCanaries<'a> {
    pub(super) fn new(input: &PlanInput<'a>, rules: &UpdateFilter<'_>) -> Self {
        let losses: Vec<_> = input
            .nodes
            .iter()
            .filter_map(|node| loss(node, input, rules))
            .collect();
        let may_try = match losses.as_slice() {
            [] => return Self::default(),
            [(since, _)] => rules.now.duration_since(*since) >= SUCCESSOR_DELAY,
            _ => false,
        };

        let versions = losses
            .into_iter()
            .flat_map(|(_, versions)| versions)
            .collect();
        let has_spare_server = can_spare_server(input, rules.now);
        let waiting = input
            .nodes
            .iter()
            .filter(|node| {
                (!may_try || node.server && !has_spare_server)
                    && super::canary_wait::may_wait(node, rules)
                    && !node.software().lacking().is_disjoint(&versions)
            })
            .map(NodeInput::name)
            .collect();
        let first = input
            .nodes
            .iter()
            .find(|node| loss(node, input, rules).is_some());
        Self {
            versions,
            waiting,
            first: first.map(NodeInput::name),
        }
    }
}

/// Returns the start of the outage and the versions if `node` is a lost canary.
fn loss(
    node: &NodeInput<'_>,
    input: &PlanInput<'_>,
    rules: &UpdateFilter<'_>,
) -> Option<(Timestamp, BTreeSet<Version>)> {
    let (since, update) = node.software().before_outage(rules.spec)?;
    if !software::needs_drain(update.period)
        || hold_reasons(input.spec, &node.node, rules.now).contains(&Hold::NodeSuspended)
    {
        return None;
    }

    let mut versions: BTreeSet<_> = update.versions.into_iter().cloned().collect();
    super::canary_wait::retain_untried(&mut versions, node, input);
    (!versions.is_empty()).then_some((since, versions))
}
