//! The model of k3s. Comments name the files in the source of k3s that define the behavior.

mod command_line;
mod files;
mod nodes;
mod rotation;
mod snapshots;
mod startup;
mod supervisor;

use std::sync::Arc;

use config::Role;
use jiff::Timestamp;
use k3s::EffectiveSettings;

use crate::{HostId, State};

pub const DATA: &str = k3s::paths::DEFAULT_DATA;

/// The port of the load balancer through which an agent node reaches the servers.
pub(crate) const AGENT_PROXY_PORT: u16 = 6444;

/// The start of an ELF header for x86-64, followed by a marker.
const BINARY_PREFIX: &str = "\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0simulated k3s ";

/// Returns the content of a file that simulated hosts run as the k3s release `version`.
pub fn k3s_binary(version: &str) -> String {
    format!("{BINARY_PREFIX}{version}")
}

#[derive(Clone)]
pub struct K3sProcess {
    pub unit: String,
    pub role: Role,
    /// The version of the binary when the process started.
    pub version: String,
    /// The settings when the process started.
    pub settings: Arc<EffectiveSettings>,
    /// The name under which the kubelet registers.
    pub node_name: String,
    pub started: Timestamp,
    /// The index in [`State::clusters`], after the process has opened its data or has joined.
    pub cluster: Option<usize>,
    pub member: Option<u64>,
    pub ready: bool,
}

impl State {
    pub fn serves_api(&self, host: HostId) -> bool {
        self.hosts[host].k3s.as_ref().is_some_and(|k3s| k3s.ready)
            && self.running_member(host).is_some_and(|(cluster, member)| {
                self.is_up(cluster, member) && self.has_quorum(cluster)
            })
    }

    pub(crate) fn api_server(&self, cluster: usize) -> Option<HostId> {
        self.clusters[cluster]
            .members
            .iter()
            .find(|member| self.is_up(cluster, member) && self.serves_api(member.host))
            .map(|member| member.host)
    }

    /// Returns the version of a binary on `host`, or `None` if the file is not k3s.
    pub fn k3s_version_of(&self, host: HostId, binary: &str) -> Option<String> {
        let content = self.hosts[host].disk.read(binary)?;
        content.strip_prefix(BINARY_PREFIX).map(str::to_owned)
    }
}
