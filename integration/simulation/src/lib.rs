//! Simulated hosts and fault injection for the tests of cluster operations.
//!
//! A [`World`] runs the real orchestration against models of systemd, k3s, etcd and the Kubernetes
//! API. A [`Sweep`] repeats an operation with one fault at a time. [`updates`] runs the operator on
//! the same hosts. See docs/development/simulation.md.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::missing_panics_doc,
    reason = "only tests run this crate, and a panic is how they fail"
)]

mod binaries;
mod connector;
mod console;
mod disk;
mod etcd;
mod faults;
mod hints;
mod invariants;
mod k3s_model;
mod kubernetes;
mod machine;
mod members;
mod network;
pub mod packages;
mod removal;
mod sweep;
mod transport;
pub mod updates;
mod world;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};

pub use disk::Disk;
pub use faults::Layer;
pub use k3s_model::{DATA, K3sProcess, k3s_binary};
pub use removal::remove;
pub use sweep::Sweep;
pub use transport::PROGRESS;

/// The index of a host in [`State::hosts`].
pub type HostId = usize;

/// The server that creates the cluster.
pub const S1: HostId = 0;
pub const S2: HostId = 1;
pub const S3: HostId = 2;
pub const A1: HostId = 3;
pub const A2: HostId = 4;
/// A host that cluster.yaml does not list.
pub const SPARE: HostId = 5;
/// The sender of the requests from the workstation. [`State::hosts`] has no such entry.
pub const WORKSTATION: HostId = 6;
pub const SERVERS: [HostId; 3] = [S1, S2, S3];
pub const NODES: [HostId; 5] = [S1, S2, S3, A1, A2];
/// The initial hostnames, by [`HostId`].
pub const NAMES: [&str; 6] = ["s1", "s2", "s3", "a1", "a2", "s4"];

pub const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 79, 0, 100));
/// A second virtual IP, for a move of the API address. Its holder sends no ARP or VRRP packets.
pub const OTHER_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 79, 0, 102));
/// The address of a load balancer that forwards to the first server whose health endpoint passes.
pub const LOAD_BALANCER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 79, 0, 101));
pub const API_PORT: u16 = 9443;
/// The k3s version that cluster.yaml installs.
pub const K3S_VERSION: &str = "v1.36.3+k3s1";

/// A workstation and six simulated hosts. Clones share their state, and forks do not.
#[derive(Clone)]
pub struct World {
    state: Arc<Mutex<State>>,
    faults: Arc<Mutex<faults::Injector>>,
    console: console::RecordingConsole,
    directory: Arc<tempfile::TempDir>,
}

/// The state of all models, apart from the files of the hosts.
#[derive(Clone, Default)]
pub struct State {
    /// The simulated time, which advances in whole seconds.
    pub now: jiff::Timestamp,
    /// Whether each reading of the clock adds a microsecond. The update agent identifies a task by its time.
    has_fine_clock: bool,
    /// The number of readings of the clock in the current second.
    clock_readings: u64,
    pub hosts: Vec<SimHost>,
    /// Every cluster that was created or restored, oldest first.
    pub clusters: Vec<Cluster>,
    /// The error with which the next new cluster exits before k3s has stored its bootstrap data.
    pub bootstrap_failure: Option<String>,
    /// The k3s version that exits at every start.
    pub crashing_version: Option<String>,
    /// The k3s version that reports readiness to systemd, but starts nothing.
    pub hanging_version: Option<String>,
    /// A setting with which k3s reports readiness to systemd, and then does nothing.
    pub hanging_setting: Option<&'static str>,
    /// Whether the hosts and the API show kubeadm instead of k3s.
    is_kubeadm: bool,
    snapshots: Vec<Arc<Cluster>>,
    network: network::NetworkState,
    /// The servers that the current run has found healthy, and has not stopped since.
    observed: BTreeSet<HostId>,
    /// Whether smartup is running. The changes that a test makes between runs are not judged.
    in_run: bool,
    /// The stops and removals that lost quorum or lacked evidence.
    quorum_violations: Vec<String>,
    /// The commands and requests that no model handles.
    unmodeled: Vec<String>,
    /// The most recent ID of an etcd member, a token or a pod.
    last_id: u64,
}

#[derive(Clone)]
pub struct SimHost {
    pub name: String,
    pub address: IpAddr,
    pub powered: bool,
    /// Whether the network drops all packets between this host and the other hosts.
    pub is_isolated: bool,
    pub disk: Disk,
    pub machine: machine::MachineState,
    pub k3s: Option<K3sProcess>,
}

#[derive(Clone, Default)]
pub struct Cluster {
    /// The etcd members, including members that are down.
    pub members: Vec<Member>,
    /// The hosts that run a member without k3s, and are no Nodes.
    outside_members: BTreeSet<HostId>,
    /// The hosts whose member stays stopped, even after a boot.
    stopped_members: BTreeSet<HostId>,
    /// The state of etcd apart from its members.
    pub etcd: etcd::EtcdState,
    pub objects: kubernetes_fake_api::Objects,
    /// The certificate of the server CA, in PEM format.
    pub ca: String,
    /// The private key of the server CA, in PEM format.
    pub ca_key: String,
    pub server_token: String,
    pub agent_token: String,
    /// Whether the datastore fails the write of a token rotation.
    pub fails_token_update: bool,
    /// If true, k3s responds to `/db/info` with an error.
    pub fails_member_list: bool,
    /// Whether a running server has saved an encryption key in the datastore.
    pub has_encryption_key: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member ID, which is unique in the world.
    pub id: u64,
    /// With k3s, the node name, a hyphen and eight hexadecimal digits. Otherwise, the hostname.
    pub name: String,
    /// The host that has the address of the member.
    pub host: HostId,
    /// Whether the member still awaits its promotion to a voting member.
    pub learner: bool,
}
