//! Follows the harm on the hosts and in the applications, whatever its cause.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::{Scene, is_within};
use crate::HostId;
use crate::updates::calendar::DAY;
use crate::updates::cluster::{Pod, Software};
use crate::updates::truth::{Effect, Power, Versions};

#[derive(Debug, Default)]
pub(super) struct HostRecord {
    installed: Versions,
    booted: Versions,
    /// The last installation of a newer version, or the last boot into one.
    activated: Option<Timestamp>,
    /// The start of the current failure of the probes.
    pub failing_since: Option<Timestamp>,
    /// True if that failure began within a day of an activation.
    pub follows_update: bool,
    /// The time since which the other hosts have not reached the host.
    pub down_since: Option<Timestamp>,
    /// The last time at which the host crashed, failed its probes or made a pod fail.
    pub last_harm: Option<Timestamp>,
    pub crashes: Vec<Timestamp>,
}

/// The time since which no pod of an application has served.
#[derive(Debug)]
pub(super) struct Outage {
    pub since: Timestamp,
    /// The hosts on which the application has served in the day before, and that have activated an update
    /// in that day.
    pub updated_hosts: Vec<HostId>,
}

#[derive(Debug, Default)]
pub(super) struct Harm {
    pub hosts: BTreeMap<HostId, HostRecord>,
    /// The current outages, by the index of the workload.
    pub outages: BTreeMap<usize, Outage>,
    /// The last time at which each workload has served on each host.
    served_on: BTreeMap<(usize, HostId), Timestamp>,
    /// The last time at which each pod has served, by its path.
    pub served: BTreeMap<String, Timestamp>,
    /// The indexes of the bad builds whose effect has shown.
    pub shown_builds: BTreeSet<usize>,
}

impl Harm {
    pub fn observe(&mut self, scene: &Scene<'_>) {
        for id in scene.hosts.keys() {
            self.observe_host(scene, *id);
        }
        self.observe_applications(scene);
    }

    fn observe_host(&mut self, scene: &Scene<'_>, id: HostId) {
        let (host, now) = (&scene.hosts[&id], scene.now);
        let record = self.hosts.entry(id).or_default();

        for (known, current) in [
            (&mut record.installed, &host.installed),
            (&mut record.booted, &host.booted),
        ] {
            if known != current {
                if known.iter().any(|(name, version)| current[name] > *version) {
                    record.activated = Some(now);
                }
                known.clone_from(current);
            }
        }

        // A boot neither starts nor ends a failure.
        if fails_probes(scene, id) && record.failing_since.is_none() {
            record.failing_since = Some(now);
            record.follows_update = is_within(record.activated, DAY, now);
        } else if !fails_probes(scene, id) && host.power == Power::On {
            record.failing_since = None;
        }
        if is_down(scene, id) {
            record.down_since.get_or_insert(now);
        } else if host.power == Power::On {
            record.down_since = None;
        }
        if !works(scene, id) {
            record.last_harm = Some(now);
        }

        let shown = host.harmed_by.iter().filter(|index| {
            let effect = scene.builds[**index].bad().effect;
            matches!(effect, Effect::Script | Effect::Boot | Effect::Uptime) || !works(scene, id)
        });
        self.shown_builds.extend(shown);
    }

    fn observe_applications(&mut self, scene: &Scene<'_>) {
        let (workloads, now) = (scene.workloads, scene.now);

        for (index, app) in workloads.apps.iter().enumerate() {
            if !matches!(app.software, Software::Application | Software::Dns) {
                continue;
            }

            let mut is_served = false;
            for pod in workloads.pods_of(index).filter(|pod| workloads.serves(pod)) {
                is_served = true;
                self.served_on
                    .extend(pod.host().map(|id| ((index, id), now)));
                self.served.insert(pod.path.clone(), now);
            }

            if is_served {
                self.outages.remove(&index);
            } else if !self.outages.contains_key(&index) {
                let updated = self.hosts.iter().filter(|(id, record)| {
                    is_within(self.served_on.get(&(index, **id)).copied(), DAY, now)
                        && is_within(record.activated, DAY, now)
                });
                let outage = Outage {
                    since: now,
                    updated_hosts: updated.map(|(id, _)| *id).collect(),
                };
                self.outages.insert(index, outage);
            }
        }
    }

    pub fn record_crash(&mut self, now: Timestamp, id: HostId) {
        let record = self.hosts.entry(id).or_default();
        record.crashes.push(now);
        record.last_harm = Some(now);
    }

    /// Returns the start of the failure of a host's probes, even if no tick has recorded that failure yet.
    pub fn failing_since(&self, scene: &Scene<'_>, id: HostId) -> Option<Timestamp> {
        let recorded = self.hosts.get(&id).and_then(|record| record.failing_since);
        recorded.or(fails_probes(scene, id).then_some(scene.now))
    }

    /// Returns the start of each current harm that has followed an update.
    pub fn starts(&self) -> impl Iterator<Item = Timestamp> {
        let hosts = self.hosts.values().filter(|record| record.follows_update);
        let outages = self
            .outages
            .values()
            .filter(|o| !o.updated_hosts.is_empty());
        hosts
            .filter_map(|record| record.failing_since)
            .chain(outages.map(|outage| outage.since))
    }
}

/// Returns true if the other hosts cannot reach a host, other than during a boot.
pub(super) fn is_down(scene: &Scene<'_>, id: HostId) -> bool {
    let host = &scene.hosts[&id];
    host.is_partitioned
        || matches!(host.power, Power::Off | Power::Hung)
        || scene.workloads.nodes[&id].effects.contains(&Effect::Api)
}

/// Returns true if a pod on the host could not start, resolve names, or reach the other nodes.
pub(super) fn fails_probes(scene: &Scene<'_>, id: HostId) -> bool {
    let nodes = &scene.workloads.nodes;
    let mut peers = nodes
        .iter()
        .filter(|(peer, node)| **peer != id && !node.is_absent)
        .peekable();
    let lacks_peer =
        peers.peek().is_some() && peers.all(|(_, node)| node.effects.contains(&Effect::PodNetwork));

    let effects = &nodes[&id].effects;
    is_down(scene, id)
        || lacks_peer
        || effects.iter().any(|effect| {
            *effect == Effect::NewPods || effect.breaks_traffic(scene.workloads.present_nodes())
        })
}

/// Returns the pods that fail because of their host, although the host can pass its probes.
pub(super) fn failing_pods<'a>(scene: &Scene<'a>, id: HostId) -> impl Iterator<Item = &'a Pod> {
    let effects = &scene.workloads.nodes[&id].effects;
    scene
        .workloads
        .app_pods_on(id)
        .filter(|(app, pod)| {
            let suffers = |effect: &Effect| {
                app.is_prone_to(*effect) && (*effect != Effect::Volume || !pod.is_running())
            };
            !pod.is_ready() && !pod.is_deleted() && effects.iter().any(suffers)
        })
        .map(|(_, pod)| pod)
}

pub(super) fn works(scene: &Scene<'_>, id: HostId) -> bool {
    !fails_probes(scene, id) && failing_pods(scene, id).next().is_none()
}
