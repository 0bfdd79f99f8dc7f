//! Derives the harm on each host from its packages, its own fault, its load and the time.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::cluster::{Kind, Software};
use super::model::Model;
use super::truth::{Effect, Fault, Power, Source};
use crate::{HostId, State};

impl Model {
    /// Gives a host a fault that no update has caused.
    pub(super) fn break_host(&mut self, state: &mut State, id: HostId, fault: &Fault) {
        let host = self.hosts.get_mut(&id).unwrap();
        host.own_fault = Some(fault.clone());
        host.onsets.remove(&Source::Host);
        self.apply_effects(state);
    }

    /// Removes every fault of a host, as an administrator would, without changing its packages.
    pub(super) fn repair_host(&mut self, state: &mut State, id: HostId) {
        let host = self.hosts.get_mut(&id).unwrap();
        host.own_fault = None;
        host.immune_to.extend(&host.harmed_by);
        self.apply_effects(state);
    }

    pub(super) fn apply_effects(&mut self, state: &mut State) {
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            let active = self.active_faults(state.now, id);
            self.record_harm(state.now, id, &active);

            let effects: BTreeSet<_> = active.into_values().collect();
            state.hosts[id].is_isolated =
                self.hosts[&id].is_partitioned || effects.contains(&Effect::Api);

            let (host, node) = (&self.hosts[&id], self.workloads.nodes.get_mut(&id).unwrap());
            node.is_absent = host.is_partitioned || host.power == Power::Off;
            node.effects = effects;
        }
    }

    /// Starts or stops the delay of each fault of a host, and returns the faults that act now.
    fn active_faults(&mut self, now: Timestamp, id: HostId) -> BTreeMap<Source, Effect> {
        let has_load = self.workloads.app_pods_on(id).any(|(app, pod)| {
            app.software == Software::Application
                && app.kind != Kind::DaemonSet
                && pod.has_started()
        });
        let host = self.hosts.get_mut(&id).unwrap();

        let mut faults = Vec::new();
        for (index, build) in self.builds.iter().enumerate() {
            if build.affects(id, &host.installed, &host.booted) && !host.immune_to.contains(&index)
            {
                faults.push((Source::Build(index), build.bad()));
            }
        }
        if let Some(fault) = &host.own_fault
            && !fault.acts_at_boot
            && fault.has_partner(&host.installed, &host.booted)
        {
            faults.push((Source::Host, fault));
        }

        let earlier = std::mem::take(&mut host.onsets);
        let mut active = BTreeMap::new();
        for (source, fault) in faults {
            if (fault.needs_load && !has_load) || (fault.is_late() && host.power != Power::On) {
                continue;
            }

            let onset = earlier.get(&source).copied().unwrap_or(now + fault.delay);
            host.onsets.insert(source, onset);
            if onset <= now {
                active.insert(source, fault.effect);
            }
        }
        active
    }

    fn record_harm(&mut self, now: Timestamp, id: HostId, active: &BTreeMap<Source, Effect>) {
        let host = self.hosts.get_mut(&id).unwrap();
        for (index, build) in self.builds.iter().enumerate() {
            // A build that has crashed its host stays harmful until its next crash.
            let has_harmed = host.harmed_by.contains(&index);
            let will_crash_again = has_harmed
                && build.breaks(Effect::Uptime)
                && build.affects(id, &host.installed, &host.booted)
                && !host.immune_to.contains(&index);
            let harms = active.contains_key(&Source::Build(index)) || will_crash_again;

            let verb = match (has_harmed, harms) {
                (false, true) => {
                    host.harmed_by.insert(index);
                    "breaks"
                }
                (true, false) => {
                    host.harmed_by.remove(&index);
                    "no longer breaks"
                }
                _ => continue,
            };
            self.timeline.change(
                now,
                id,
                format_args!("{build} {verb} {}", build.bad().effect),
            );
        }

        let own = active.get(&Source::Host).copied();
        let text = match (std::mem::replace(&mut host.own_effect, own), own) {
            (None, Some(effect)) => format!("the host breaks {effect}"),
            (Some(effect), None) => format!("the host no longer breaks {effect}"),
            _ => return,
        };
        self.timeline.change(now, id, text);
    }
}
