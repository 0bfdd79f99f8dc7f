//! Finds the nodes that fail their checks because a `DaemonSet` has lost its `ConfigMap`.
//!
//! The pod keeps running until the reboot of an update, and does not start afterwards. The node then
//! fails with and without the update, so the design requires a rollback and the phase `Broken`.

use std::collections::BTreeSet;

use crate::HostId;
use crate::updates::cluster::{Kind, Pod};
use crate::updates::judge::Daemons;
use crate::updates::model::Model;
use crate::updates::truth::Versions;

impl Model {
    /// Records the state at the start of an update. A pod that is already down excuses nothing.
    pub(super) fn record_daemons(&mut self, id: HostId) {
        let daemons = Daemons {
            stuck_before: self.stuck_daemons(id),
            suspects: Versions::new(),
        };
        self.judge.daemons.insert(id, daemons);
    }

    /// Records the versions that a host has rolled back from, because those versions are suspect.
    pub(super) fn record_suspects(&mut self, id: HostId, before: &Versions) {
        let mut suspects = before.clone();
        suspects.retain(|name, version| self.hosts[&id].installed[name] < *version);

        let daemons = self.judge.daemons.entry(id).or_default();
        daemons.suspects.extend(suspects);
    }

    /// Returns true if a pod that ran at the start of the host's last update cannot start anymore.
    pub(super) fn has_lost_daemon(&self, id: HostId) -> bool {
        let daemons = self.judge.daemons.get(&id);
        daemons.is_some_and(|daemons| !self.stuck_daemons(id).is_subset(&daemons.stuck_before))
    }

    pub(super) fn is_broken_by_daemon(&self, id: HostId) -> bool {
        self.hosts[&id].broken_since.is_some() && self.has_lost_daemon(id)
    }

    /// Returns the names and the versions that stay suspect until the `ConfigMap` is repaired.
    pub(super) fn suspects_of_daemons(&self) -> Vec<(String, u32)> {
        let hosts = self.judge.daemons.iter();
        hosts
            .filter(|(id, _)| self.is_broken_by_daemon(**id))
            .flat_map(|(_, daemons)| daemons.suspects.clone())
            .collect()
    }

    /// Returns the indexes of the `DaemonSets` whose pod on a host waits for its `ConfigMap`.
    fn stuck_daemons(&self, id: HostId) -> BTreeSet<usize> {
        let lacks_config = |index: &usize| {
            let app = &self.workloads.apps[*index];
            app.kind == Kind::DaemonSet && app.lacks_config
        };

        let pods = self.workloads.pods.iter();
        pods.filter(|pod| pod.host() == Some(id) && !pod.is_running())
            .filter_map(Pod::app)
            .filter(lacks_config)
            .collect()
    }
}
