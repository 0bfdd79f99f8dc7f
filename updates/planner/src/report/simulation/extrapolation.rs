//! Extrapolates the updates that follow the end of the simulation.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{NodeUpdateStatus, Reason, Tristate};
use updates_api::{QueuedUpdate, RolloutEstimate, later};

use super::clock::whole_steps;
use super::{Extrapolation, LaterUpdate, SimulatedDecision, Simulation};
use crate::input::rank::Rank;
use crate::input::versions;
use crate::{End, NodeInput, PlanAction, Wait};

/// The longest wait that counts as a date. A longer stage delay disables the updates.
const MAX_WAIT: SignedDuration = SignedDuration::from_hours(366 * 24);
/// The maximum number of nodes that wait for each other in a row. A longer chain is a circle.
const MAX_CHAIN_LENGTH: usize = 16;

impl Simulation<'_> {
    /// Returns the next update of each node that is not among the `listed` nodes, or that has another one due.
    /// `last` is the final decision for all nodes.
    pub(super) fn extrapolate(
        &self,
        last: &SimulatedDecision,
        listed: &HashSet<&str>,
    ) -> Extrapolation {
        let name = |at: &usize| Some(self.nodes.get(*at)?.name.as_str());
        let waits: BTreeMap<_, _> = last
            .waits
            .iter()
            .filter_map(|(at, wait)| Some((name(at)?, wait)))
            .collect();
        let acting: BTreeSet<_> = last.acts.iter().filter_map(|(at, _)| name(at)).collect();
        let starting: BTreeSet<_> = last
            .acts
            .iter()
            .filter(|(_, action)| matches!(action, PlanAction::Start { .. }))
            .map(|(at, _)| *at)
            .collect();
        let waves: Vec<_> = self.spec.groups.iter().map(|(_, wave)| wave).collect();

        let (mut running, mut queue, mut undated) = (Vec::new(), Vec::new(), 0);
        for (at, node) in self.nodes.iter().enumerate() {
            let input = NodeInput::from(node);
            let duration = node.update.as_ref().map(|update| self.duration_of(update));
            let duration = whole_steps(duration.unwrap_or(self.default_duration));
            if let Some(t) = self.update_in_progress(at) {
                running.push(later(t.started_at.0, duration));
                continue;
            }

            let wait = waits.get(input.name());
            let is_due = starting.contains(&at)
                || wait.is_some_and(|w| matches!(w.reason, Reason::Queued | Reason::WindowClosed));
            let is_waiting = wait.is_some() && !listed.contains(input.name());
            if !(is_due || is_waiting && may_lack_update(&input)) {
                continue;
            }

            let Some(not_before) = earliest_start(input.name(), &waits, &acting, self.now) else {
                undated += 1;
                continue;
            };
            let group = self.spec.groups.position_of(&node.labels);
            let wave = waves.get(group).copied().unwrap_or(usize::MAX);
            let last_attempt = input.status().and_then(NodeUpdateStatus::last_attempt_at);
            let order = (not_before, wave, Rank::of(&input), last_attempt, at);
            let update = QueuedUpdate {
                group,
                not_before,
                duration,
            };
            queue.push((order, &node.name, update));
        }
        queue.sort_unstable_by_key(|(order, ..)| *order);

        let nodes = self.nodes.iter().map(|n| (n.name.as_str(), &n.labels));
        let updates: Vec<_> = queue.iter().map(|(.., update)| *update).collect();
        let starts = RolloutEstimate::new(self.spec, nodes).start_times(&running, &updates);
        let updates: Vec<_> = queue
            .iter()
            .zip(starts)
            .filter_map(|((_, node, update), start)| {
                Some(LaterUpdate {
                    node: (*node).clone(),
                    start_time: start?,
                    end_time: later(start?, update.duration),
                })
            })
            .collect();
        Extrapolation {
            undated: undated + queue.len() - updates.len(),
            updates,
        }
    }
}

/// A suspended node has a wait even if the node is up to date.
fn may_lack_update(node: &NodeInput<'_>) -> bool {
    versions::outstanding(node).next().is_some()
        || !node.has_listing()
        || node
            .status()
            .is_some_and(|status| status.reboot.needed == Tristate::Yes)
}

/// Follows the waits from `node` to their end. Returns `None` if no time is known.
fn earliest_start<'w>(
    mut node: &'w str,
    waits: &BTreeMap<&'w str, &'w Wait>,
    acting: &BTreeSet<&'w str>,
    now: Timestamp,
) -> Option<Timestamp> {
    for _ in 0..MAX_CHAIN_LENGTH {
        let Some(&wait) = waits.get(node) else {
            return acting.contains(node).then_some(now);
        };
        match &wait.end {
            // That time is a timeout. The update holds its slot until its estimated end.
            End::At(_) if wait.reason == Reason::Updating => return Some(now),
            End::At(at) => return (at.duration_since(now) <= MAX_WAIT).then(|| now.max(*at)),
            End::After(other) => node = other.as_str(),
            End::Outside(_) => return None,
        }
    }
    None
}
