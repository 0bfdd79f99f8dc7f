//! Replicated storage, with one replica on each of its hosts. The models store no data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::{Software, Workloads};
use crate::HostId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Provider {
    /// A volume of the workload with the index `app`. `desired` can exceed the number of hosts.
    Longhorn { app: usize, desired: usize },
    /// A Ceph cluster. The OSDs of a host count as one replica.
    Rook,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replica {
    Healthy { since: Timestamp },
    Failed { since: Timestamp },
    Rebuilding { until: Timestamp },
}

impl Replica {
    pub fn is_healthy(self) -> bool {
        matches!(self, Self::Healthy { .. })
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Storage {
    pub name: String,
    pub provider: Provider,
    pub rebuild: Duration,
    pub replicas: BTreeMap<HostId, Replica>,
    /// The time since which a replica has not been healthy.
    pub degraded_since: Option<Timestamp>,
    /// The hosts whose replica has not recovered since smartup stopped that replica.
    pub disrupted: BTreeSet<HostId>,
    /// The host that has the newest data if all replicas fail.
    last_healthy: Option<HostId>,
}

impl Storage {
    pub fn new(name: &str, provider: Provider, hosts: &[HostId], rebuild: Duration) -> Self {
        let healthy = Replica::Healthy {
            since: Timestamp::UNIX_EPOCH,
        };
        Self {
            name: name.into(),
            provider,
            rebuild,
            replicas: hosts.iter().map(|host| (*host, healthy)).collect(),
            degraded_since: None,
            disrupted: BTreeSet::new(),
            last_healthy: hosts.first().copied(),
        }
    }

    /// Returns the software of the pods that serve the replicas.
    pub fn software(&self) -> Software {
        match self.provider {
            Provider::Longhorn { .. } => Software::InstanceManager,
            Provider::Rook => Software::Osd,
        }
    }

    pub fn healthy_hosts(&self) -> impl Iterator<Item = HostId> {
        self.replicas
            .iter()
            .filter(|(_, replica)| replica.is_healthy())
            .map(|(host, _)| *host)
    }

    /// Returns the end of each rebuild in progress.
    pub fn rebuild_ends(&self) -> impl Iterator<Item = Timestamp> {
        self.replicas.values().filter_map(|replica| match replica {
            Replica::Rebuilding { until } => Some(*until),
            _ => None,
        })
    }

    /// Fails and rebuilds the replicas. `serving` has the hosts whose pods for this storage are ready.
    /// Returns a line for each change.
    fn advance(
        &mut self,
        now: Timestamp,
        serving: &BTreeSet<HostId>,
        cordoned: &BTreeSet<HostId>,
    ) -> Vec<(HostId, String)> {
        let has_source = self.healthy_hosts().any(|host| serving.contains(&host));

        let mut changes = Vec::new();
        for (host, replica) in &mut self.replicas {
            let can_work =
                serving.contains(host) && (has_source || self.last_healthy == Some(*host));
            let (next, verb) = match (*replica, can_work) {
                (Replica::Healthy { .. } | Replica::Rebuilding { .. }, false) => {
                    (Replica::Failed { since: now }, "fails")
                }
                (Replica::Failed { .. }, true) if !has_source => {
                    (Replica::Healthy { since: now }, "is salvaged")
                }
                (Replica::Failed { .. }, true) if !cordoned.contains(host) => {
                    let until = now + self.rebuild;
                    (Replica::Rebuilding { until }, "is rebuilding")
                }
                (Replica::Rebuilding { until }, true) if until <= now => {
                    (Replica::Healthy { since: now }, "is rebuilt")
                }
                _ => continue,
            };

            *replica = next;
            changes.push((*host, verb));
            if next.is_healthy() {
                self.disrupted.remove(host);
            }
        }

        let healthy: Vec<_> = self.healthy_hosts().collect();
        self.last_healthy = healthy.first().copied().or(self.last_healthy);
        self.degraded_since =
            (healthy.len() < self.replicas.len()).then_some(self.degraded_since.unwrap_or(now));

        let (name, count) = (&self.name, healthy.len());
        changes
            .into_iter()
            .map(|(host, verb)| (host, format!("replica of {name} {verb}, {count} healthy")))
            .collect()
    }
}

impl Workloads {
    /// Advances all replicas. Returns a line for each change.
    pub fn run_storage(&mut self, now: Timestamp) -> Vec<(HostId, String)> {
        let mut changes = Vec::new();
        for index in 0..self.storage.len() {
            let software = self.storage[index].software();
            let hosts = || self.nodes.keys().copied();
            let serving: BTreeSet<_> = hosts()
                .filter(|host| {
                    self.pinned_apps(software, *host)
                        .all(|app| self.ready_pods(app) > 0)
                })
                .collect();
            let cordoned: BTreeSet<_> = hosts()
                .filter(|host| self.nodes[host].is_cordoned)
                .collect();

            changes.extend(self.storage[index].advance(now, &serving, &cordoned));
        }
        changes
    }

    /// Returns the indexes of the workloads that run `software` on `host`.
    pub(super) fn pinned_apps(
        &self,
        software: Software,
        host: HostId,
    ) -> impl Iterator<Item = usize> {
        (0..self.apps.len()).filter(move |index| {
            let app = &self.apps[*index];
            app.software == software && app.pinned == Some(host)
        })
    }
}
