//! The membership of etcd, and the check of each stop and each removal of a member.

use crate::k3s_model::DATA;
use crate::{HostId, Member, NAMES, State};

/// The file in the data directory that names the cluster and the member. k3s considers etcd to be
/// initialized if the parent directory exists.
const MEMBER_FILE: &str = "server/db/etcd/member/wal/0.wal";

impl State {
    pub fn running_member(&self, host: HostId) -> Option<(usize, &Member)> {
        let process = self.hosts[host].k3s.as_ref()?;
        let (cluster, id) = process.cluster.zip(process.member)?;
        let member = self.clusters[cluster]
            .members
            .iter()
            .find(|member| member.id == id)?;
        Some((cluster, member))
    }

    /// Returns the member that accepts connections on a running `host`, with or without k3s, and its cluster.
    pub(crate) fn listening_member(&self, host: HostId) -> Option<(usize, &Member)> {
        let outside = || {
            let cluster = (self.clusters.iter()).position(|c| c.outside_members.contains(&host))?;
            let members = &self.clusters[cluster].members;
            Some((cluster, members.iter().find(|member| member.host == host)?))
        };
        let (cluster, member) = self.running_member(host).or_else(outside)?;
        let is_stopped = self.clusters[cluster].stopped_members.contains(&host);
        (!is_stopped).then_some((cluster, member))
    }

    pub fn is_up(&self, cluster: usize, member: &Member) -> bool {
        let (host, data) = (&self.hosts[member.host], &self.clusters[cluster]);
        let has_process = match &host.k3s {
            Some(k3s) => k3s.cluster == Some(cluster) && k3s.member == Some(member.id),
            None => host.powered && data.outside_members.contains(&member.host),
        };
        has_process && !host.is_isolated && !data.stopped_members.contains(&member.host)
    }

    /// Adds a voting member on a host that has no k3s.
    pub(crate) fn add_outside_member(&mut self, host: HostId) {
        let id = self.next_id();
        let cluster = self.cluster_mut();
        cluster.outside_members.insert(host);
        cluster.members.push(Member {
            id,
            name: NAMES[host].into(),
            host,
            learner: false,
        });
    }

    /// Stops the member on `host`. The kubelet keeps running, and the API server loses its datastore.
    pub(crate) fn stop_member(&mut self, host: HostId) {
        self.cluster_mut().stopped_members.insert(host);
        self.list_kubeadm_processes(host);
    }

    pub(crate) fn start_member(&mut self, host: HostId) {
        if self.cluster_mut().stopped_members.remove(&host) {
            self.list_kubeadm_processes(host);
        }
    }

    /// Returns true if a majority of the voting members of `cluster` is running.
    pub fn has_quorum(&self, cluster: usize) -> bool {
        self.is_majority(cluster, |member| self.is_up(cluster, member))
    }

    fn is_majority(&self, cluster: usize, counts: impl Fn(&Member) -> bool) -> bool {
        let voters = self.clusters[cluster]
            .members
            .iter()
            .filter(|member| !member.learner);
        voters.clone().filter(|member| counts(member)).count() * 2 > voters.count()
    }

    /// Records that the current run has evidence that the member on `host` is healthy.
    pub fn observe(&mut self, host: HostId) {
        self.observed.insert(host);
    }

    /// Adds a member for the node `node_name` on `host`, and writes its data. Returns the member ID.
    pub fn add_member(
        &mut self,
        cluster: usize,
        host: HostId,
        node_name: &str,
        learner: bool,
    ) -> u64 {
        let id = self.next_id();
        let name = format!("{node_name}-{id:08x}");
        self.clusters[cluster].members.push(Member {
            id,
            name,
            host,
            learner,
        });
        self.write_member(host, cluster, id);
        id
    }

    /// Writes the data with which k3s on `host` starts as the member `id` of `cluster`.
    pub fn write_member(&self, host: HostId, cluster: usize, id: u64) {
        let member = self.clusters[cluster]
            .members
            .iter()
            .find(|member| member.id == id);
        let disk = &self.hosts[host].disk;
        disk.write(format!("{DATA}/{MEMBER_FILE}"), format!("{cluster} {id}"));
        disk.write(format!("{DATA}/server/db/etcd/name"), &member.unwrap().name);

        let peers = self.clusters[cluster].members.iter().map(|peer| {
            format!(
                "{}=https://{}:2380",
                peer.name, self.hosts[peer.host].address
            )
        });
        let config = format!(
            "name: {}\ninitial-cluster: {}\n",
            member.unwrap().name,
            peers.collect::<Vec<_>>().join(",")
        );
        disk.write(format!("{DATA}/server/db/etcd/config"), config);
        self.store_members(cluster);
    }

    /// Writes the member list to the database of each member of `cluster` that still has its data.
    fn store_members(&self, cluster: usize) {
        let members = &self.clusters[cluster].members;
        let records: Vec<_> = members
            .iter()
            .map(|member| {
                let (id, address) = (member.id, &self.hosts[member.host].address);
                format!(r#"{{"id":{id},"peerURLs":["https://{address}:2380"]}}"#)
            })
            .collect();

        for member in members {
            if self.stored_member(member.host) == Some((cluster, member.id)) {
                let disk = &self.hosts[member.host].disk;
                disk.write(
                    format!("{DATA}/server/db/etcd/member/snap/db"),
                    records.concat(),
                );
            }
        }
    }

    /// Removes the members from etcd's config file, as k3s does at each start with existing data.
    pub(crate) fn forget_initial_cluster(&self, host: HostId) {
        let (disk, etcd) = (&self.hosts[host].disk, format!("{DATA}/server/db/etcd"));
        if let Some(name) = disk.read(format!("{etcd}/name")) {
            disk.write(format!("{etcd}/config"), format!("name: {name}\n"));
        }
    }

    /// Returns the cluster and the member ID of the etcd data on `host`.
    pub fn stored_member(&self, host: HostId) -> Option<(usize, u64)> {
        let text = self.hosts[host]
            .disk
            .read(format!("{DATA}/{MEMBER_FILE}"))?;
        let (cluster, id) = text.split_once(' ')?;
        cluster.parse().ok().zip(id.parse().ok())
    }

    /// Removes a member from `cluster`, and records a violation if the removal is unsafe.
    pub fn remove_member(&mut self, cluster: usize, id: u64) {
        let members = &mut self.clusters[cluster].members;
        if let Some(index) = members.iter().position(|member| member.id == id) {
            let member = members.remove(index);
            self.store_members(cluster);
            self.judge_loss(cluster, &member, "left etcd");
        }
    }

    /// Records a violation if stopping k3s on `host` is unsafe.
    pub(crate) fn judge_stop(&mut self, host: HostId) {
        // A single server cannot restart without an outage. A server that is not ready may need
        // the stop as its repair.
        if let Some((cluster, member)) = self.running_member(host)
            && self.clusters[cluster].members.len() > 1
            && self.serves_api(host)
        {
            self.judge_loss(cluster, &member.clone(), "stopped");
        }
        self.observed.remove(&host);
    }

    fn judge_loss(&mut self, cluster: usize, lost: &Member, action: &str) {
        if !self.in_run || lost.learner {
            return;
        }

        let remains = |member: &Member| member.id != lost.id && self.is_up(cluster, member);
        let problem = if !self.is_majority(cluster, remains) {
            "and etcd lost quorum"
        } else if !self.is_majority(cluster, |member| {
            remains(member) && self.observed.contains(&member.host)
        }) {
            "on unknown evidence"
        } else {
            return;
        };
        self.quorum_violations
            .push(format!("{} {action} {problem}", NAMES[lost.host]));
    }
}
