//! Simulates the routine part of a rollout with passes of the planner over a few nodes.
//!
//! An update needs about twenty passes, and almost none of them concerns the idle nodes. The planner therefore
//! gets only the nodes that update, the next nodes of its own queue, and the nodes on which their steps depend.
//! A decision that could concern another node is discarded, and a pass over all nodes follows. That applies
//! to the end of the first and of the last update with the same versions, and to any failure or delay.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use jiff::Timestamp;
use updates_api::NodeCordon;
use updates_api::api::{Period, Phase, RolloutStatuses, UpdateTransaction, Work};

use super::{SimulatedDecision, SimulatedNode, Simulation};
use crate::input::outage::is_set_aside;
use crate::{NodeInput, PlanAction};

/// The updates that may start and end without a pass over all nodes.
pub(super) struct Routine {
    /// The positions of the nodes that wait for a slot, in the planner's order.
    queue: VecDeque<usize>,
    /// The time at which the wait of another node ends.
    until: Timestamp,
}

impl Routine {
    /// Covers only the steps that take no time, and that end no update.
    pub(super) fn instant_steps() -> Self {
        Self {
            queue: VecDeque::new(),
            until: Timestamp::MIN,
        }
    }
}

impl Simulation<'_> {
    /// Returns the routine until `horizon`. `decided` is a decision for all nodes that has changed nothing.
    pub(super) fn routine_after(&self, decided: &SimulatedDecision, horizon: Timestamp) -> Routine {
        let ends = decided
            .waits
            .iter()
            .filter(|(at, _)| self.update_in_progress(*at).is_none())
            .filter_map(|(_, wait)| wait.end_time());

        // Such a node uses up a slot, or the limit of its group or of its topology domain.
        let has_outage = self.nodes.iter().map(NodeInput::from).any(|node| {
            let is_down = node.is_broken() || !node.ready && node.transaction().is_none();
            is_down && !is_set_aside(&node, self.now)
        });
        Routine {
            queue: if has_outage {
                VecDeque::new()
            } else {
                decided.queue.iter().copied().collect()
            },
            until: ends.filter(|end| *end > self.now).fold(horizon, Ord::min),
        }
    }

    /// Continues the updates in progress, and gives the slot of each finished update to the next node in the
    /// queue. Returns as soon as the planner needs all nodes. Each pass consumes one of the `rounds`.
    pub(super) fn run_routine(&mut self, routine: Routine, rounds: &mut Range<usize>) {
        let Routine { mut queue, until } = routine;
        let mut updating: BTreeSet<_> = (0..self.nodes.len())
            .filter(|at| self.update_in_progress(*at).is_some())
            .collect();
        let slots = updating.len();
        if slots == 0 || self.now >= until && !queue.is_empty() {
            return;
        }

        let servers: Vec<_> = self.positions(|node| node.server).collect();
        // The wait of a canary limits what the other nodes install.
        let canaries: Vec<_> = self
            .positions(|node| {
                NodeInput::from(node)
                    .watch()
                    .is_some_and(|w| w.hold.is_some())
            })
            .collect();
        // The rules differ if no other node can run pods.
        let mut peer = self
            .positions(|node| {
                node.ready
                    && node.cordon == NodeCordon::No
                    && NodeInput::from(node).transaction().is_none()
            })
            .next();

        for _ in rounds {
            let next = queue.iter().take(slots.saturating_sub(updating.len()));
            let acting: BTreeSet<_> = updating.iter().chain(next).copied().collect();
            let mut selected = acting.clone();
            selected.extend(peer);
            selected.extend(&canaries);
            if servers.iter().any(|at| acting.contains(at)) {
                selected.extend(&servers);
            }

            let Some(mut decided) = self.decide_routine(selected, &updating, &queue) else {
                return;
            };
            decided.acts.retain(|(at, _)| acting.contains(at));
            if self.exceeds_limit(&decided) || !decided.acts.iter().all(|(_, a)| is_routine(a)) {
                return;
            }

            for (at, action) in &decided.acts {
                self.apply_action(*at, action);
                if matches!(action, PlanAction::Start { .. }) {
                    queue.retain(|queued| queued != at);
                    updating.insert(*at);
                } else if matches!(action, PlanAction::Finish { .. }) {
                    self.release_slot(*at);
                    updating.remove(at);
                    peer = Some(*at);
                }
            }
            let has_progressed = self.run_hosts_at(updating.iter().copied());
            if has_progressed || !decided.acts.is_empty() {
                continue;
            }

            let is_working = |at: &usize| {
                self.update_in_progress(*at)
                    .is_some_and(|t| matches!(t.phase(), Phase::Installing | Phase::Rebooting))
            };
            if updating.len() < slots || !updating.iter().all(is_working) {
                return;
            }
            match self.next_time(&decided) {
                Some(at) if at < until => self.advance_to(at),
                _ => return,
            }
        }
    }

    /// Runs the planner over the `selected` nodes. Returns `None` if one of the `updating` nodes is not routine.
    fn decide_routine(
        &self,
        mut selected: BTreeSet<usize>,
        updating: &BTreeSet<usize>,
        queue: &VecDeque<usize>,
    ) -> Option<SimulatedDecision> {
        let mut is_ending = false;
        for at in updating {
            let t = self.update_in_progress(*at).filter(|t| is_ordinary(t))?;
            if t.is_ending() {
                selected.insert(self.predecessor(*at, t, queue)?);
                is_ending = true;
            }
        }

        let selected = Vec::from_iter(selected);
        let decided = self.decide_for(&selected, &self.rollout_statuses);
        let stored = &self.rollout_statuses.diagnosis;
        if !is_ending || decided.rollout_statuses.diagnosis == *stored {
            return Some(decided);
        }

        // An update ends only after its evidence is stored. The planner has also dropped the evidence that only
        // the other nodes need, so its result is used for one pass, and is not stored.
        let diagnosis = decided.rollout_statuses.diagnosis;
        let is_stored = |period: &Period| {
            let mut evidence = stored.evidence.iter();
            evidence.any(|known| known.transaction == period.transaction)
        };
        if !diagnosis.evidence.iter().all(is_stored) {
            return None;
        }
        let statuses = RolloutStatuses {
            diagnosis,
            ..self.rollout_statuses.clone()
        };
        Some(self.decide_for(&selected, &statuses))
    }

    /// Returns a node of the same group that has already passed the versions of `t`, if a node of that group in
    /// the `queue` still lacks them. The end of `t` then neither proves nor completes a version.
    fn predecessor(
        &self,
        at: usize,
        t: &UpdateTransaction,
        queue: &VecDeque<usize>,
    ) -> Option<usize> {
        let group_of = |node: &SimulatedNode| self.spec.groups.position_of(&node.labels);
        // The end of a server's update can let two nodes start: another server, and any node in its slot.
        let group = group_of(self.nodes.get(at).filter(|node| !node.server)?);

        let mut queued = queue.iter().filter_map(|other| self.nodes.get(*other));
        let has_successor = queued.any(|node| {
            let download = node.update.as_ref().and_then(|u| u.spec.download.as_ref());
            let packages = download.map_or(&[][..], |request| &request.packages);
            packages == t.packages.as_slice() && group_of(node) == group
        });
        if !has_successor || !t.patches.is_empty() {
            return None;
        }

        let versions = &t.periods.first()?.versions;
        self.nodes.iter().position(|node| {
            let input = NodeInput::from(node);
            let mut passed = input.software().passed();
            passed.any(|period| period.versions == *versions)
                && input.ready
                && input.transaction().is_none()
                && group_of(node) == group
        })
    }

    /// Returns the transaction of the node at a position, unless that node is `Broken`.
    pub(super) fn update_in_progress(&self, at: usize) -> Option<&UpdateTransaction> {
        let update = self.nodes.get(at)?.update.as_ref()?;
        update.spec.transaction.as_ref().filter(|t| !t.is_broken())
    }

    fn positions(&self, is_wanted: impl Fn(&SimulatedNode) -> bool) -> impl Iterator<Item = usize> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(move |(at, node)| is_wanted(node).then_some(at))
    }

    /// The planner cannot distinguish an orphaned slot from the slot of a node that is not selected.
    fn release_slot(&mut self, at: usize) {
        if let Some(node) = self.nodes.get(at) {
            self.locks.retain(|lock| lock.node != node.name);
        }
    }
}

fn is_ordinary(t: &UpdateTransaction) -> bool {
    matches!(t.work, Work::Install | Work::Reboot) && t.failure.is_none()
}

/// Returns true for an action of a successful update that makes no other node wait.
fn is_routine(action: &PlanAction) -> bool {
    match action {
        PlanAction::Start { transaction, .. } | PlanAction::SetTransaction(transaction) => {
            is_ordinary(transaction)
        }
        PlanAction::Finish { watch, .. } => watch.as_ref().is_none_or(|watch| watch.hold.is_none()),
        PlanAction::ObservePods
        | PlanAction::RunJob(_)
        | PlanAction::Cordon
        | PlanAction::Evict
        | PlanAction::Uncordon => true,
        _ => false,
    }
}
