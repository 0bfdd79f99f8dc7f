//! The client API of etcd, and its storage quota.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use kubernetes::etcd_proto::{KeyValue, Range, Values};
use kubernetes::{EtcdChange, EtcdEndpoint, EtcdError, EtcdStatus, MemberHealth, MemberId};

use crate::{HostId, Layer, Member, NAMES, State, World};

/// The default of `--quota-backend-bytes`.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// The state of an etcd cluster apart from its members and its data.
#[derive(Clone, Default)]
pub struct EtcdState {
    /// The size of the database in bytes.
    pub size: u64,
    /// The unused bytes in the database file of each server. k3s defragments the file at a start if
    /// at least 100 MiB are unused (pkg/etcd/etcd.go).
    pub free_space: BTreeMap<HostId, u64>,
    /// The IDs of the members that have raised the NOSPACE alarm.
    alarms: BTreeSet<u64>,
}

impl EtcdState {
    /// Returns true if etcd rejects all writes because of an alarm.
    pub fn is_full(&self) -> bool {
        !self.alarms.is_empty()
    }
}

impl State {
    /// Grows the database of the newest cluster to the default quota.
    pub fn fill_etcd(&mut self) {
        let cluster = self.cluster_mut();
        cluster.etcd.size = DEFAULT_QUOTA;
        cluster.etcd.alarms = cluster.members.iter().map(|member| member.id).collect();
    }

    /// Returns true if the first write of k3s on `host` succeeds. k3s first clears the alarm of its
    /// own member, which returns unless the quota was raised (`clearAlarms` in pkg/etcd/etcd.go).
    pub(crate) fn etcd_accepts_start(&mut self, host: HostId) -> bool {
        let Some((cluster, &Member { id, .. })) = self.running_member(host) else {
            return true;
        };
        let arguments = self.hosts[host]
            .k3s
            .as_ref()
            .unwrap()
            .settings
            .values("etcd-arg");
        let quota = arguments
            .iter()
            .rev()
            .find_map(|argument| argument.strip_prefix("quota-backend-bytes="));

        let etcd = &mut self.clusters[cluster].etcd;
        if quota.map_or(DEFAULT_QUOTA, |bytes| bytes.parse().unwrap()) > etcd.size {
            etcd.alarms.remove(&id);
        }
        !etcd.is_full()
    }

    /// Returns the oldest running voter of a cluster that has quorum.
    fn etcd_leader(&self, cluster: usize) -> Option<MemberId> {
        let leader = self.clusters[cluster]
            .members
            .iter()
            .find(|member| !member.learner && self.is_up(cluster, member))?;
        self.has_quorum(cluster).then_some(MemberId(leader.id))
    }
}

impl World {
    pub(crate) fn etcd(&self, from: HostId, url: &str, timeout: Duration) -> Box<dyn EtcdEndpoint> {
        Box::new(Endpoint {
            world: self.clone(),
            from,
            url: url.to_owned(),
            timeout,
        })
    }
}

struct Endpoint {
    world: World,
    from: HostId,
    url: String,
    timeout: Duration,
}

impl Endpoint {
    /// Delivers a request, and returns the receiving member and its cluster. The fault position is
    /// `METHOD HOST`, for example `status s2`. A fault is a timeout.
    async fn deliver(&self, method: &str, is_change: bool) -> Result<(usize, Member), EtcdError> {
        let address: SocketAddr = self.url.trim_start_matches("https://").parse().unwrap();
        let host = self.world.state().host_at(self.from, address.ip());
        let reached = host.filter(|host| {
            let announce = if is_change {
                World::change
            } else {
                World::query
            };
            announce(
                &self.world,
                self.from,
                Layer::Etcd,
                format!("{method} {}", NAMES[*host]),
            )
            .is_ok()
        });
        let Some(host) = reached else {
            return Err(self.time_out().await);
        };

        let state = self.world.state();
        let (cluster, member) = state
            .listening_member(host)
            .ok_or_else(|| self.unreachable("connection refused"))?;
        if member.learner && method != "status" {
            return Err(EtcdError::UnsupportedByLearner {
                url: self.url.clone(),
            });
        }
        Ok((cluster, member.clone()))
    }

    /// Delivers a request that needs quorum, and returns the cluster.
    async fn deliver_to_quorum(&self, method: &str, is_change: bool) -> Result<usize, EtcdError> {
        let (cluster, member) = self.deliver(method, is_change).await?;
        let is_connected = self.world.state().is_up(cluster, &member);
        if !is_connected || !self.world.state().has_quorum(cluster) {
            return Err(self.time_out().await);
        }
        Ok(cluster)
    }

    async fn time_out(&self) -> EtcdError {
        tokio::time::sleep(self.timeout).await;
        self.unreachable("the request timed out")
    }

    fn unreachable(&self, reason: &str) -> EtcdError {
        EtcdError::Unreachable {
            url: self.url.clone(),
            reason: reason.into(),
        }
    }
}

#[async_trait]
impl EtcdEndpoint for Endpoint {
    async fn list_members(&self) -> Result<Vec<kubernetes::Member>, EtcdError> {
        let (cluster, _) = self.deliver("list", false).await?;

        let state = self.world.state();
        let describe = |member: &Member| {
            let urls = |port| {
                vec![format!(
                    "https://{}",
                    SocketAddr::new(state.hosts[member.host].address, port)
                )]
            };
            kubernetes::Member {
                id: MemberId(member.id),
                name: member.name.clone(),
                peer_urls: urls(2380),
                client_urls: urls(2379),
                learner: member.learner,
            }
        };
        Ok(state.clusters[cluster]
            .members
            .iter()
            .map(describe)
            .collect())
    }

    async fn status(&self) -> Result<EtcdStatus, EtcdError> {
        let (cluster, member) = self.deliver("status", false).await?;

        let mut state = self.world.state();
        // An isolated member loses its leader after an election timeout.
        let leader = if state.is_up(cluster, &member) {
            state.etcd_leader(cluster)
        } else {
            None
        };
        let EtcdState {
            size,
            alarms,
            free_space,
        } = state.clusters[cluster].etcd.clone();
        let mut errors: Vec<_> = alarms
            .iter()
            .map(|id| format!("memberID:{id} alarm:NOSPACE "))
            .collect();
        errors.extend(leader.is_none().then(|| "etcdserver: no leader".into()));
        if errors.is_empty() {
            state.observe(member.host);
        }

        Ok(EtcdStatus {
            health: MemberHealth {
                id: MemberId(member.id),
                version: "3.6.14".into(),
                db_size: size + free_space.get(&member.host).unwrap_or(&0),
                db_size_in_use: size,
                leader,
                raft_index: 1,
                learner: member.learner,
                errors,
            },
            storage_version: "3.6.0".into(),
            downgrade_enabled: false,
        })
    }

    /// Returns a single Secret, which is encrypted if the server of the caller encrypts Secrets.
    async fn read_range(&self, range: Range) -> Result<Values, EtcdError> {
        self.deliver_to_quorum("range", false).await?;

        let state = self.world.state();
        let process = state.hosts[self.from].k3s.as_ref();
        let encrypts = process.is_some_and(|k3s| k3s.settings.is_true("secrets-encryption"));
        let secret = KeyValue {
            key: [&range.key[..], b"kube-system/k3s-serving"].concat(),
            value: if encrypts { "k8s:enc:" } else { "k8s" }.into(),
        };
        Ok(Values {
            values: vec![secret],
            more: false,
        })
    }

    /// Unlike etcd, the model accepts a removal that loses quorum, and records a violation. etcd's
    /// own check would hide a missing check in smartup.
    async fn change(&self, change: EtcdChange) -> Result<(), EtcdError> {
        let url = self.url.clone();
        let (method, MemberId(id)) = match change {
            EtcdChange::Promote(id) => ("promote", id),
            EtcdChange::Remove(id) => ("remove", id),
            // All simulated releases of k3s have the same etcd version, and no daemon runs.
            EtcdChange::EnableDowngrade(_)
            | EtcdChange::CancelDowngrade
            | EtcdChange::DeleteKey(_) => {
                let reason = self.world.state().unmodeled(format!("etcd {change:?}"));
                return Err(EtcdError::Refused { url, reason });
            }
        };
        let cluster = self.deliver_to_quorum(method, true).await?;

        let mut state = self.world.state();
        let members = &state.clusters[cluster].members;
        let Some(index) = members.iter().position(|member| member.id == id) else {
            return Err(EtcdError::NoSuchMember { url });
        };
        match change {
            EtcdChange::Remove(_) if members.len() == 1 => {
                return Err(EtcdError::TooFewWouldRemain { url });
            }
            EtcdChange::Remove(_) => state.remove_member(cluster, id),
            _ if !members[index].learner => return Err(EtcdError::NotALearner),
            _ if !state.is_up(cluster, &members[index]) => return Err(EtcdError::NotInSync),
            _ => state.clusters[cluster].members[index].learner = false,
        }
        Ok(())
    }
}
