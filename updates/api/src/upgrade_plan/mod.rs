//! Support for system-upgrade-controller's Plans (`upgrade.cattle.io/v1`): the API types, node
//! selection, Jobs and status. This module performs no I/O.
//!
//! Fields, labels, environment variables and directories match `pkg/apis` and `pkg/upgrade` of
//! system-upgrade-controller, so existing Plans run unchanged. Only the drain differs.
//! system-upgrade-controller drains a node from within the Job, whereas smartup drains the node as
//! for any other update.

mod api;
mod digest;
mod due;
mod job;
mod status;
mod window;

use kube::CustomResourceExt as _;
use serde_json::{Value, json};

pub use crate::api::PlanRun;
pub use api::{
    PlanCondition, PlanContainer, PlanDrain, PlanSecret, PlanVolume, PlanWindow, UpgradePlan,
    UpgradePlanSpec, UpgradePlanStatus,
};
pub use digest::secret_digest;
pub use due::{DuePlan, ObservedPlan, PlanProblem, PlanRelease, due_plan};
pub use job::{PlanStage, plan_job};
pub use status::{PlanProgress, plan_status};

/// The default namespace of upgrade Plans and their Secrets and Jobs, from
/// system-upgrade-controller's manifest.
pub const NAMESPACE: &str = "system-upgrade";
/// The name of system-upgrade-controller's Deployment. If this Deployment runs in the Plan
/// namespace, smartup leaves the Plans to system-upgrade-controller.
pub const FOREIGN_CONTROLLER: &str = "system-upgrade-controller";
pub const GROUP: &str = "upgrade.cattle.io";

/// Returns the `Plan` CRD for clusters in which system-upgrade-controller has not installed the
/// CRD. The schema has no defaults, so the API server stores a Plan as the user wrote it.
pub fn plan_crd() -> Value {
    fn drop_defaults(schema: &mut Value) {
        match schema {
            Value::Object(fields) => {
                fields.remove("default");
                fields.values_mut().for_each(drop_defaults);
            }
            Value::Array(items) => items.iter_mut().for_each(drop_defaults),
            _ => {}
        }
    }
    let crd = crate::schema::without_unsigned_formats(UpgradePlan::crd());
    let mut definition = json!(crd);
    drop_defaults(&mut definition);
    definition
}

/// Returns the name of the node label that stores the hash of the last applied release of a Plan.
/// The label value `disabled` excludes the node from the Plan.
pub fn node_label(plan: &str) -> String {
    format!("plan.{GROUP}/{plan}")
}
