//! Custom resources of smart updates: `UpdateManager` and `NodeUpdate`.

mod baseline;
mod change;
mod condition;
mod diagnosis;
pub(crate) mod disrupted;
mod download;
mod fix;
mod group_status;
mod listing;
pub(crate) mod manager;
mod node_update;
mod overview;
mod plan_run;
mod reason;
mod recovery;
mod resource_check;
mod rollout_status;
mod settings;
#[cfg(test)]
mod tests;
mod transaction;
mod version;

pub use crate::node_request::RollbackTarget;
pub use baseline::{Baseline, Probe, WorkloadBaseline, WorkloadName};
pub use change::{ChangeOutcome, VersionChange};
pub use condition::{
    AGENTS_REPORTING, ALL_NODES_LISTED, BUDGETS_RESPECTED, NODES_AVAILABLE,
    NOTIFICATIONS_DELIVERED, SPEC_VALID, UPDATES_ALLOWED, make_condition,
};
pub use diagnosis::watch::{CanaryHold, Watch, WatchSubject, WatchTime};
pub use diagnosis::{Ban, DiagnosisStatus, Suspect, Symptom, describe_versions};
pub use download::{DownloadProgress, DownloadRequest};
pub use fix::rollouts::{FixRollout, FixRollouts};
pub use fix::{FixBuilds, FixLookup, FixRequest};
pub use group_status::{Exposure, GroupReboots, GroupStatus, GroupUpdates, RolloutStatuses};
pub use listing::coverage::{Coverage, FixGaps};
pub use listing::{
    AvailableUpdate, BlockCause, BlockedUpdate, SecurityFix, Severity, UpdateListing,
};
pub use manager::{
    AlertSettings, ApprovedUpdates, HealthCheckSettings, HookSettings, ItemsStatus, K3sRollout,
    NodeMetadataHooks, NodeStatus, NodeSummary, NotificationTest, RolloutSettings,
    SuspensionSettings, UpdateManager, UpdateManagerSpec, UpdateManagerStatus,
};
pub use node_update::etcd::{EtcdMember, EtcdReport};
pub use node_update::job_wait::JobWait;
pub use node_update::{
    DrainBlocker, K3sRequest, MAX_HISTORY_LEN, NodeUpdate, NodeUpdateSpec, NodeUpdateStatus,
    PlanBackoff, StoredSnapshots,
};
pub use overview::{Finding, Notified, Overview};
pub use plan_run::PlanRun;
pub use reason::{Reason, State};
pub use recovery::{
    BootStatus, HostLimits, RecordState, Rollback, RollbackForecast, RollbackOutcome,
    RollbackRecord, RollbackTrigger, Rollbacks, TrialBoot, TrialBootPolicy, TrialBootState,
    UnpreparedRollback, WithheldKernels,
};
pub use resource_check::ResourceCheck;
pub use rollout_status::{ClusterReport, PublishedRolloutStatus};
pub use settings::{
    AlertSilences, Approval, BlockingAlerts, BootCheck, DrainSettings, HostRules, Installer,
    NodeMetadata, NotifySettings, PackageSelection, PhaseTimeouts, Reboots, SecurityDelays,
    ServiceRestarts, StageDelays,
};
pub use transaction::disruption::{Disruption, Drain, PlannedReboot};
pub use transaction::interruptions::Interruptions;
pub use transaction::layer::{Layer, installed_updates, layers};
pub use transaction::metadata::{MetadataKind, OverwrittenMetadata};
pub use transaction::period::{Change, MAX_NODE_PERIODS, MIN_KEPT_UPDATES, Period, PeriodResult};
pub use transaction::pod_move::{PodMove, TestedWorkload};
pub use transaction::step::{DrainMode, FollowUp, Phase, Step};
pub use transaction::{
    AgentProgress, FailureCause, Outcome, Part, RebootNeed, Tristate, UpdateBackoff, UpdateFailure,
    UpdateRun, UpdateTransaction, Work,
};
pub use version::{RequestKind, Version};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt as _;

use crate::schema;

/// Returns the CRDs that the operator manifest includes.
pub fn crds() -> [CustomResourceDefinition; 2] {
    [UpdateManager::crd(), NodeUpdate::crd()]
        .map(schema::without_unsigned_formats)
        .map(schema::fields::with_legacy_fields)
}
