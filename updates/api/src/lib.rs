//! The `UpdateManager` API of smart updates, including the schema and the update rules. This crate
//! does no I/O, and callers pass the current time as an argument.

pub mod api;
mod arrival;
mod bans;
mod builds;
mod dates;
mod drain;
pub mod edit;
#[cfg(test)]
mod format_tests;
mod health_result;
mod maintenance_window;
mod merge_patch;
pub mod migration;
pub mod names;
mod near_miss;
mod node_request;
mod notice;
mod notify;
mod patch_status;
mod policy;
mod restrictions;
mod rollout_estimate;
mod schema;
mod slot;
mod stage_assignment;
mod stored_spec;
pub mod time_format;
pub mod upgrade_plan;
mod values;

pub use api::disrupted::{
    Disrupted, DisruptedResources, DisruptedWorkload, FailedDrain, RecoveryWait, ResourceHealth,
};
pub use api::manager::node_group::{NodeGroup, NodeGroups, UpstreamCluster};
pub use arrival::{Arrival, ArrivalState, MoveObservation, MoveRequest, Sample, SampleResult};
pub use bans::BanLists;
pub use builds::impact::UpdateImpact;
pub use builds::item::{UpdateItem, suggest_item};
pub use builds::k3s_update::K3sUpdate;
pub use builds::matching::BannedPackages;
pub use builds::package::{PackageId, advisory_name, is_kernel_source};
pub use dates::publication_dates::PublicationDates;
pub use dates::seen::{FoundUpdate, SeenUpdates};
pub use drain::{DrainObservation, NodeCordon, OtherMaintenance, PodBlocker, ResourceState};
pub use health_result::{FailedChecks, Fault, HealthResult};
pub use maintenance_window::blackout::{Blackout, describe_blackouts};
pub use maintenance_window::schedule::CronSchedule;
pub use maintenance_window::stored_form::to_stored_form;
pub use maintenance_window::suspension;
pub use maintenance_window::time_zone::TimeZoneName;
pub use maintenance_window::window::{
    MaintenanceWindow, WindowGate, WindowOpening, window_at, window_gate,
};
pub use maintenance_window::window_duration::WindowDuration;
pub use merge_patch::diff_patch;
pub use near_miss::NearMiss;
pub use node_request::NodeRequest;
pub use notice::{Distribution, NodeReleases, Notice, NoticeKind};
pub use notify::{InvalidNotifyUrl, NotifyRequest, NotifyTarget};
pub use patch_status::{
    AGENT_REPORT_TIMEOUT, FixReport, LISTING_INTERVAL, MissingFix, PatchStatus, with_dependencies,
};
pub use policy::{NodePolicy, UpdateStage};
pub use restrictions::{Restrictions, Suspension};
pub use rollout_estimate::{MIN_OVERDUE_AGE, QueuedUpdate, RolloutEstimate, later, overdue_at};
pub use slot::{SlotLease, UpdateSlot};
pub use stage_assignment::{StageRequest, assign_stages};
pub use stored_spec::StoredSpec;
pub use values::health_expression::HealthExpression;
pub use values::hook_key::HookKey;
pub use values::int_or_percent::IntOrPercent;
pub use values::k3s_release::{K3S_VERSION_WITHOUT_K3S, check_k3s_release};
pub use values::notify_template::{NotifyTemplate, NotifyValues};
pub use values::patch_name::PatchName;
pub use values::pattern_types::{
    AlertLabel, AlertPattern, ApiVersion, BootId, CaBundle, CheckPattern, CronJobName, CveId,
    DnsLabel, GroupName, HostCommand, HostPath, K3sTarget, LabelValue, MetadataKey, NamePattern,
    ObjectName, PlanNamespace, PodSelector, ServiceName, TransactionId, WebUrl,
};
pub use values::wildcard::matches_wildcard;
