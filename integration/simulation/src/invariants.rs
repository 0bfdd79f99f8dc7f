//! Checks of the models' state. The checks do not depend on anything that smartup reports.

use std::collections::BTreeSet;

use config::Role;

use crate::k3s_model::DATA;
use crate::{HostId, NAMES, State, World};

impl World {
    /// Panics if any run has stopped or removed a server without quorum or without evidence.
    pub fn assert_safe(&self) {
        let violations = self.state().quorum_violations.clone();
        assert!(violations.is_empty(), "{violations:?}\n{}", self.output());
    }
}

impl State {
    /// Checks that the newest cluster consists of exactly `hosts`, that all of them are ready and
    /// schedulable, and that the API responds through the VIP. Returns the first problem.
    pub fn check_healthy(&self, hosts: &[HostId]) -> Result<(), String> {
        let cluster = self
            .clusters
            .len()
            .checked_sub(1)
            .ok_or("no cluster exists")?;

        let mut servers = 0;
        for &host in hosts {
            let name = NAMES[host];
            let process = self.hosts[host]
                .k3s
                .as_ref()
                .filter(|k3s| k3s.ready && k3s.cluster == Some(cluster))
                .ok_or(format!("k3s on {name} is not ready in the cluster"))?;
            let node = self
                .node(&process.node_name)
                .ok_or(format!("{name} has no Node"))?;
            if node["spec"]["unschedulable"] == true {
                return Err(format!("{name} is cordoned"));
            }
            if process.role == Role::Server {
                self.running_member(host)
                    .ok_or(format!("{name} is not an etcd member"))?;
                servers += 1;
            }
        }

        let nodes = self.cluster().objects.under("/api/v1/nodes/").count();
        let members = self.cluster().members.len();
        if (nodes, members) != (hosts.len(), servers) {
            return Err(format!(
                "the cluster has {nodes} Nodes and {members} etcd members"
            ));
        }
        if !self.vip_holder().is_some_and(|host| self.serves_api(host)) {
            return Err("the API is unavailable through the VIP".into());
        }
        Ok(())
    }

    /// Lists everything that smartup may delete only after a confirmation: etcd members and their
    /// data, Nodes, the objects in the namespace `default`, volumes, snapshots and the user's files.
    pub fn inventory(&self) -> BTreeSet<String> {
        let mut items = BTreeSet::new();
        if let Some(cluster) = self.clusters.last() {
            items.extend(
                cluster
                    .members
                    .iter()
                    .map(|member| format!("member {}", member.name)),
            );
            for prefix in [
                "/api/v1/nodes/",
                "/api/v1/persistentvolumes/",
                "/api/v1/namespaces/default/",
            ] {
                // A controller recreates the objects that it owns.
                let unowned = cluster
                    .objects
                    .under(prefix)
                    .filter(|(_, object)| object["metadata"]["ownerReferences"].is_null());
                items.extend(
                    unowned.map(|(path, object)| {
                        format!("object {path} {}", object["metadata"]["uid"])
                    }),
                );
            }
        }

        for (host, name) in NAMES.iter().enumerate() {
            items.extend(
                self.stored_member(host)
                    .map(|(_, id)| format!("etcd data of {name} (ID {id})")),
            );
            for directory in [
                "/home/user".into(),
                format!("{DATA}/storage"),
                format!("{DATA}/server/db/snapshots"),
            ] {
                let files = self.hosts[host].disk.list(directory);
                items.extend(
                    files
                        .iter()
                        .map(|file| format!("file {name}:{}", file.display())),
                );
            }
        }
        items
    }
}
