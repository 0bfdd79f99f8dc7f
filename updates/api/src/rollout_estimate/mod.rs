//! Estimates how long the maintenance windows and `maxUnavailable` make a rollout take.
//!
//! The estimate only counts windows, update slots and soak times. The planner predicts the next updates exactly.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use jiff::{SignedDuration, Timestamp};

use crate::api::UpdateManagerSpec;
use crate::time_format::duration_text;
use crate::{Blackout, MaintenanceWindow, WindowDuration, WindowGate, window_gate};

/// The shortest time after which a due security fix is overdue.
pub const MIN_OVERDUE_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The number of maintenance windows that an overdue fix has missed.
const MISSED_WINDOWS: usize = 2;
/// The time that a node is assumed to need for a drain, an installation and a reboot.
const TYPICAL_DURATION: SignedDuration = SignedDuration::from_mins(10);

/// Returns the time from which a fix that has been due since `due` is overdue.
pub fn overdue_at(
    windows: &[MaintenanceWindow],
    blackouts: &[Blackout],
    due: Timestamp,
) -> Timestamp {
    // The rest of a window that is already open does not count.
    let mut at = closing(windows, blackouts, due);
    for _ in 0..MISSED_WINDOWS {
        if let WindowGate::Closed(Some(opens)) = window_gate(windows, blackouts, at) {
            at = closing(windows, blackouts, opens);
        }
    }
    at.max(later(due, MIN_OVERDUE_AGE))
}

/// Returns the end of the window that is open at `at`, or else `at`.
fn closing(windows: &[MaintenanceWindow], blackouts: &[Blackout], at: Timestamp) -> Timestamp {
    match window_gate(windows, blackouts, at) {
        WindowGate::Open(closes) => closes,
        WindowGate::Closed(_) | WindowGate::Always => at,
    }
}

/// Returns the time `duration` after `at`, or the latest time if the sum overflows.
pub fn later(at: Timestamp, duration: SignedDuration) -> Timestamp {
    at.saturating_add(duration).unwrap_or(Timestamp::MAX)
}

/// An update that waits for a window and an update slot.
#[derive(Debug, Clone, Copy)]
pub struct QueuedUpdate {
    /// The result of [`NodeGroups::position_of`](crate::NodeGroups::position_of) for the node.
    pub group: usize,
    pub not_before: Timestamp,
    pub duration: SignedDuration,
}

/// The limits that a spec places on the rollouts in one cluster.
#[derive(Debug)]
pub struct RolloutEstimate<'a> {
    spec: &'a UpdateManagerSpec,
    max_unavailable: usize,
    /// The groups in the order of the spec, followed by the nodes without a group.
    groups: Vec<GroupLimits<'a>>,
}

#[derive(Debug)]
struct GroupLimits<'a> {
    windows: &'a [MaintenanceWindow],
    wave: usize,
    soak_time: SignedDuration,
    max_unavailable: usize,
    /// The number of nodes that the operator patches.
    managed_nodes: usize,
}

impl<'a> RolloutEstimate<'a> {
    /// `nodes` has the name and the labels of every node in the cluster.
    pub fn new<'n>(
        spec: &'a UpdateManagerSpec,
        nodes: impl Iterator<Item = (&'n str, &'n BTreeMap<String, String>)>,
    ) -> Self {
        let mut members = BTreeMap::<usize, (usize, usize)>::new();
        for (name, labels) in nodes {
            let (all, managed) = members.entry(spec.groups.position_of(labels)).or_default();
            *all += 1;
            *managed += usize::from(spec.manages(name));
        }

        let common = &spec.maintenance_windows[..];
        let named = spec.groups.iter().map(|(group, wave)| (Some(group), wave));
        let groups = named
            .chain([(None, spec.groups.last_wave())])
            .enumerate()
            .map(|(position, (group, wave))| {
                let (all, managed_nodes) = members.get(&position).copied().unwrap_or_default();
                GroupLimits {
                    windows: group.map_or(common, |group| group.windows(common)),
                    wave,
                    soak_time: group
                        .and_then(|group| group.soak_time)
                        .map_or_default(WindowDuration::get),
                    max_unavailable: group
                        .and_then(|group| group.max_unavailable)
                        .map_or(usize::MAX, |limit| limit.count_of(all)),
                    managed_nodes,
                }
            });

        let total: usize = members.values().map(|(all, _)| all).sum();
        Self {
            spec,
            max_unavailable: spec.max_unavailable.count_of(total),
            groups: groups.collect(),
        }
    }

    /// Returns the start of each update, or `None` for an update whose window never opens again. The
    /// updates get their slots in the order of `queue`. `running` has the ends of the updates in progress.
    pub fn start_times(
        &self,
        running: &[Timestamp],
        queue: &[QueuedUpdate],
    ) -> Vec<Option<Timestamp>> {
        self.schedule(running, queue, &self.spec.blackouts, 1)
    }

    /// Like [`Self::start_times`], with every `maxUnavailable` raised to at least `min_slots`.
    fn schedule(
        &self,
        running: &[Timestamp],
        queue: &[QueuedUpdate],
        blackouts: &[Blackout],
        min_slots: usize,
    ) -> Vec<Option<Timestamp>> {
        let settle_time = self.spec.health_checks.settle_time;
        let settle_time = settle_time.map_or_default(WindowDuration::get);
        let mut cluster = Slots::new(self.max_unavailable.max(min_slots));
        cluster.ends.extend(running.iter().copied().map(Reverse));
        // Each group remembers its open window, because the evaluation of a schedule is slow.
        let mut groups: Vec<_> = self
            .groups
            .iter()
            .map(|group| {
                let slots = Slots::new(group.max_unavailable.max(min_slots));
                (group, slots, Timestamp::MIN..Timestamp::MIN)
            })
            .collect();
        // The end of the soak time, by wave.
        let mut soaked = BTreeMap::<usize, Timestamp>::new();

        let place = |update: &QueuedUpdate| {
            let (group, slots, open) = groups.get_mut(update.group)?;
            let ready = soaked
                .range(..group.wave)
                .map(|(_, at)| *at)
                .chain(cluster.next_free())
                .chain(slots.next_free())
                .fold(update.not_before, Ord::max);
            let mut start = ready;
            if !open.contains(&ready) {
                match window_gate(group.windows, blackouts, ready) {
                    WindowGate::Closed(opens) => start = opens?,
                    WindowGate::Open(closes) => *open = ready..closes,
                    WindowGate::Always => {}
                }
            }

            let end = later(start, update.duration);
            cluster.occupy_until(later(end, settle_time));
            slots.occupy_until(end);
            let of_wave = soaked.entry(group.wave).or_insert(end);
            *of_wave = later(end, group.soak_time).max(*of_wave);
            Some(start)
        };
        queue.iter().map(place).collect()
    }

    /// Returns a warning if a security fix for all nodes would become overdue because too few nodes update
    /// at a time. `duration` is the measured time of one update, if there is any. Blackouts do not count.
    pub fn capacity_warning(
        &self,
        duration: Option<SignedDuration>,
        now: Timestamp,
    ) -> Option<String> {
        let duration = duration.unwrap_or(TYPICAL_DURATION);
        let due = closing(&self.spec.maintenance_windows, &[], now);

        let mut groups: Vec<_> = self.groups.iter().enumerate().collect();
        groups.sort_by_key(|(_, group)| group.wave);
        let (mut queue, mut deadlines) = (Vec::new(), Vec::new());
        for (position, group) in groups {
            let earlier = self.groups.iter().filter(|other| other.wave < group.wave);
            let soaked = earlier.fold(due, |at, other| later(at, other.soak_time));
            let update = QueuedUpdate {
                group: position,
                not_before: due,
                duration,
            };
            let count = queue.len() + group.managed_nodes;
            queue.resize(count, update);
            deadlines.resize(count, overdue_at(group.windows, &[], soaked));
        }

        // A fix is not overdue before the order of the groups lets a node install that fix.
        let earliest = self.schedule(&[], &queue, &[], usize::MAX);
        let is_late = |min_slots: usize| {
            self.schedule(&[], &queue, &[], min_slots)
                .into_iter()
                .zip(earliest.iter().zip(&deadlines))
                .any(|(start, (earliest, deadline))| {
                    start > *earliest && start.is_some_and(|at| later(at, duration) > *deadline)
                })
        };
        if !is_late(1) {
            return None;
        }

        let candidates: Vec<_> = (1..=queue.len()).collect();
        let needed = candidates.partition_point(|slots| is_late(*slots)) + 1;
        let is_limited = |group: &GroupLimits<'_>| group.max_unavailable < needed;
        let scope = if self.groups.iter().any(is_limited) {
            " for the cluster and its node groups"
        } else {
            ""
        };
        Some(format!(
            "at {} per node, the updates cannot reach all {} nodes before a security fix is overdue; \
             set `maxUnavailable` to at least {needed}{scope}",
            duration_text(duration),
            queue.len(),
        ))
    }
}

/// The update slots of the cluster or of a group.
struct Slots {
    limit: usize,
    /// The end of the last update in each slot that has had one.
    ends: BinaryHeap<Reverse<Timestamp>>,
}

impl Slots {
    fn new(limit: usize) -> Self {
        Self {
            limit,
            ends: BinaryHeap::new(),
        }
    }

    /// Returns `None` if a slot is unused.
    fn next_free(&self) -> Option<Timestamp> {
        if self.ends.len() < self.limit {
            return None;
        }
        self.ends.peek().map(|end| end.0)
    }

    fn occupy_until(&mut self, end: Timestamp) {
        if self.ends.len() >= self.limit {
            self.ends.pop();
        }
        self.ends.push(Reverse(end));
    }
}

#[cfg(test)]
mod tests;
