//! Smart updates: the `UpdateManager` API, its schema and its rules. Pure: no I/O, the time is an
//! argument.

pub mod api;
mod crash_hold;
pub mod edit;
mod impact;
mod int_or_percent;
mod item;
mod k3s_update;
mod merge_patch;
pub mod names;
mod node_group;
mod node_request;
pub mod node_status;
mod notify_template;
mod package;
mod patch_name;
mod pattern_types;
pub mod planner;
mod policy;
mod publication_dates;
mod schedule;
mod slot;
mod stage_assignment;
mod string_enum;
mod string_type;
pub mod time_format;
mod time_zone;
pub mod upgrade_plan;
mod wildcard;
mod window;
mod window_duration;

pub use crash_hold::CrashHold;
pub use impact::UpdateImpact;
pub use int_or_percent::IntOrPercent;
pub use item::{UpdateItem, suggest_item};
pub use k3s_update::K3sUpdate;
pub use merge_patch::diff_patch;
pub use node_group::{NodeGroup, NodeGroups, UpstreamCluster};
pub use node_request::NodeRequest;
pub use notify_template::{NotifyTemplate, NotifyValues};
pub use package::{BannedPackages, PackageName};
pub use patch_name::PatchName;
pub use pattern_types::{
    AlertLabel, AlertPattern, BootId, CaBundle, CronJobName, GroupName, HostCommand, HostPath,
    K3sRelease, K3sTarget, LabelValue, MarkName, NamePattern, PlanNamespace, PodSelector,
    ServiceName, TransactionId, WebUrl,
};
pub use policy::{NodePolicy, UpdateStage};
pub use publication_dates::PublicationDates;
pub use schedule::CronSchedule;
pub use slot::UpdateSlot;
pub use stage_assignment::{StageRequest, assign_stages};
pub use time_zone::TimeZoneName;
pub use wildcard::matches_wildcard;
pub use window::{MaintenanceWindow, WindowGate, WindowOpening, window_gate};
pub use window_duration::WindowDuration;
