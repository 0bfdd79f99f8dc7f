//! The record of what worked before a node was disrupted.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;
use crate::values::string_enum::choice;

/// State of a node and its workloads before an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Baseline {
    /// Time when the baseline was recorded.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Probes that passed.
    pub probes: Vec<Probe>,
    /// Probes that already failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_probes: Vec<Probe>,
    /// Probes that could not run, for example because no other node was ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_probes: Vec<Probe>,
    /// Checks that already failed or could not run, with their errors. These checks do not verify
    /// the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped_checks: Option<String>,
    /// True if the host already reported `status.reboot.blockedBy`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot_blocked: bool,
    /// Digest of the `NetworkPolicies` that can affect the probes.
    pub network_policies: String,
    /// Taints, bad node conditions and unhealthy resources that already existed.
    pub faults: Vec<String>,
    /// CSI drivers and allocatable extended resources of the node.
    pub capacities: BTreeMap<String, u64>,
    /// Workloads that had ready pods on the node.
    pub workloads: Vec<WorkloadBaseline>,
    /// Workloads of which a watch reports an outage, wherever their pods run now. Until the watch starts, the list
    /// has only the workloads that had no ready pod, and a failing pod on the node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub applications: BTreeSet<WorkloadName>,
}

/// State of a workload before an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadBaseline {
    /// Owner of the pods.
    pub owner: WorkloadName,
    /// Digest of the pod template. Unset if the owner is a custom resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// Names of the ready pods on the node.
    pub pods: Vec<String>,
    /// Desired number of pods.
    pub replicas: usize,
    /// Number of desired pods on any node that were missing or not ready.
    pub unready: usize,
    /// Number of pods on the node that were not ready.
    pub local_unready: usize,
    /// Creation time of the newest pod. Newer pods count as replacements.
    #[schemars(schema_with = "schema::time_schema")]
    pub newest_pod: Time,
    /// True if a pod had recently restarted or changed its readiness.
    pub flapping: bool,
    /// Seconds that the slowest ready pod needed for its last start.
    #[serde(default)]
    pub startup_seconds: u32,
    /// True if a pod has a persistent volume that it can write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volume: bool,
}

impl WorkloadBaseline {
    /// Returns the number of ready pods on all nodes.
    pub fn ready(&self) -> usize {
        self.replicas.saturating_sub(self.unready)
    }
}

impl Baseline {
    /// Returns true if every probe can verify the update.
    pub fn has_all_probes(&self) -> bool {
        self.failed_probes.is_empty() && self.skipped_probes.is_empty()
    }

    /// Returns a baseline in which nothing is known to work or to be broken.
    pub fn empty(now: Timestamp) -> Self {
        Self {
            at: Time(now),
            probes: Vec::new(),
            failed_probes: Vec::new(),
            skipped_probes: Vec::new(),
            skipped_checks: None,
            reboot_blocked: false,
            applications: BTreeSet::new(),
            network_policies: String::new(),
            faults: Vec::new(),
            capacities: BTreeMap::new(),
            workloads: Vec::new(),
        }
    }
}

choice! {
    /// A check that a probe pod performs.
    Probe, "probe", "Check that a probe pod performs." {
        /// A new pod starts on the node.
        #[default]
        PodStart = "pod-start",
        /// A pod on the node exchanges full-size packets with a pod on another node.
        Pods = "network/pods",
        /// A pod on another node connects to a pod on the node.
        Inbound = "network/inbound",
        /// A pod on the node connects to the cluster IP of a Service.
        Services = "network/services",
        /// A pod on the node resolves the name of a Service.
        Dns = "network/dns",
        /// A pod on the node connects to a Service that was created after the update.
        NewService = "network/new-service",
        /// A name server of the host responds to the host.
        HostDns = "name-servers/host",
        /// A name server of the host responds to a pod on the node.
        UpstreamDns = "name-servers/pod",
        /// A container with a `subPath` mount starts on the node.
        SubPath = "volume/subpath",
        /// A running pod on the node terminates after its deletion.
        PodStop = "pod-stop",
    }
}

impl Probe {
    /// Returns true if the target can be a pod on another node.
    pub fn can_need_peer(self) -> bool {
        matches!(self, Self::Pods | Self::Inbound | Self::Dns)
    }

    /// Returns true if the target is outside the cluster. An air-gapped cluster has no such target.
    pub fn is_external(self) -> bool {
        matches!(self, Self::HostDns | Self::UpstreamDns)
    }
}

/// Identity of the object that owns a group of pods.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display,
)]
#[display("{kind}/{namespace}/{name}")]
pub struct WorkloadName {
    /// Kind of the owner, or `Pod` for a pod without a controller. A custom kind includes its API
    /// group, e.g. `Cluster.postgresql.cnpg.io`.
    pub kind: String,
    /// Namespace of the workload.
    pub namespace: String,
    /// Name of the workload.
    pub name: String,
}

impl WorkloadName {
    /// Returns false for a `DaemonSet`, which a drain skips, and for a pod that no controller replaces.
    pub fn can_move(&self) -> bool {
        !self.is_daemon_set() && self.kind != "Pod"
    }

    pub fn is_daemon_set(&self) -> bool {
        self.kind == "DaemonSet"
    }
}
