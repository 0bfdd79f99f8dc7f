//! Agent nodes that join or leave the cluster during a run.

use super::cluster::Node;
use super::model::{Model, node_update_path};
use super::truth::{Host, Power, Versions};
use crate::{HostId, NAMES, SERVERS, State};

impl Model {
    /// Adds a running host that has these versions.
    pub(super) fn add_host(&mut self, id: HostId, versions: Versions) {
        let node = Node {
            is_server: SERVERS.contains(&id),
            ..Node::default()
        };
        self.hosts.insert(id, Host::with_versions(versions));
        self.workloads.nodes.insert(id, node);
    }

    /// Boots a host that has these versions, and whose kubelet then registers its Node.
    pub(super) fn join(&mut self, state: &mut State, id: HostId, versions: Versions) {
        self.add_host(id, versions);
        let host = self.hosts.get_mut(&id).unwrap();
        (host.power, host.joined) = (Power::Off, state.now);

        self.restore_power(state, id);
        self.workloads.resize_daemon_sets(state);
    }

    /// Removes a node as `smartup remove` does, whose drain has moved the pods without an outage.
    pub(super) fn leave(&mut self, state: &mut State, id: HostId) {
        self.hosts.remove(&id);
        self.shown.remove(&id);
        self.workloads.remove_node(id, state);
        detach(state, id);
    }
}

/// Turns a host off, and deletes its Node with the `NodeUpdate` that the Node owns.
pub(super) fn detach(state: &mut State, id: HostId) {
    state.power_off(id);
    state.delete_node(0, NAMES[id]);
    state.cluster_mut().objects.remove(&node_update_path(id));
}
