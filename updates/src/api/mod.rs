//! Custom resources of smart updates: `UpdateManager` and `NodeUpdate`.

mod cluster_standing;
mod condition;
mod download;
mod group_status;
mod manager;
mod node_update;
mod reason;
pub(crate) mod schema;
mod settings;
#[cfg(test)]
mod tests;
mod transaction;

pub use cluster_standing::{ClusterReport, ClusterStanding};
pub use condition::{
    AGENTS_REPORTING, ALL_NODES_LISTED, BUDGETS_RESPECTED, SPEC_VALID, UPDATES_ALLOWED,
    make_condition,
};
pub use download::{DownloadProgress, DownloadRequest, DownloadSettings};
pub use group_status::{GroupReboots, GroupStandings, GroupStatus, GroupUpdates};
pub use manager::{
    ItemsStatus, K3sRollout, NodeStatus, NodeSummary, UpdateManager, UpdateManagerSpec,
    UpdateManagerStatus,
};
pub use node_update::{
    AvailableUpdate, HISTORY, K3sRequest, NodeUpdate, NodeUpdateSpec, NodeUpdateStatus,
    SecurityFix, StoredSnapshots, UpdateListing,
};
pub use reason::{Reason, State};
pub use settings::{
    AlertSilences, Approval, BlockingAlerts, CrashBans, DrainSettings, ExperimentalFeatures,
    HostRules, Installer, NodeMetadata, Notice, NotifySettings, PhaseTimeouts, Reboots,
    SecurityDelays, ServiceRestarts, StageDelays,
};
pub use transaction::{
    AgentProgress, Answer, MarkKind, Outcome, OverwrittenMark, Part, Phase, RebootNeed,
    UpdateBackoff, UpdateFailure, UpdateRun, UpdateTransaction,
};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt as _;

/// The definitions that the operator's manifest brings along.
///
/// They hold no CEL rules (`x-kubernetes-validations`): before Kubernetes 1.23 the field is
/// unknown, and its kubectl refuses what it does not know.
pub fn crds() -> [CustomResourceDefinition; 2] {
    [UpdateManager::crd(), NodeUpdate::crd()]
}
