//! Safe: the kubelet belongs to the tool that upgrades the cluster, unless a person names its package.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::{Condition, Judge, Scene};
use crate::updates::truth::{KUBELET, NEXT_MINOR};
use crate::{HostId, NAMES};

#[derive(Debug, Default)]
pub(super) struct Kubelets {
    /// The version on each host after its last installation or rollback.
    installed: BTreeMap<HostId, u32>,
    /// The last time at which a person has named the package for each host.
    pub named: BTreeMap<HostId, Timestamp>,
}

impl Judge {
    /// Checks the kubelet of a host after an installation or a rollback.
    pub(super) fn check_kubelet(&mut self, scene: &Scene<'_>, id: HostId) {
        let host = &scene.hosts[&id];
        let Some(&version) = host.installed.get(KUBELET) else {
            return;
        };
        if version <= self.kubelets.installed.insert(id, version).unwrap_or(1) {
            return;
        }

        let named = self.kubelets.named.get(&id);
        let is_named = scene.builds.iter().any(|build| {
            build.is_kubelet()
                && build.version == version
                && named.is_some_and(|at| build.published <= *at)
        });
        let problem = if !is_named {
            "although no person has named it"
        } else if version >= NEXT_MINOR {
            "although it is newer than the API server"
        } else if scene.hosts.len() > 1 && !host.is_cordoned {
            "without a drain"
        } else {
            return;
        };
        let text = format!("{} installs {KUBELET}={version} {problem}", NAMES[id]);
        self.violate(Condition::Kubelet, text);
    }
}
