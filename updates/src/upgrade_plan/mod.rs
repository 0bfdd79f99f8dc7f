//! Plans of system-upgrade-controller (`upgrade.cattle.io/v1`): what they ask for, where they are
//! due, the Jobs that carry them out, and their status. Pure.
//!
//! Fields, labels, variables and folders are that controller's (its `pkg/apis` and `pkg/upgrade`),
//! so that Plans run unchanged. What differs: its Jobs drain nodes themselves, and here nodes are
//! drained as for any other update.

mod api;
mod digest;
mod due;
mod job;
mod run;
mod status;
mod window;

use kube::CustomResourceExt as _;
use serde_json::{Value, json};

pub use api::{
    PlanCondition, PlanContainer, PlanDrain, PlanSecret, PlanVolume, PlanWindow, UpgradePlan,
    UpgradePlanSpec, UpgradePlanStatus,
};
pub use digest::secret_digest;
pub use due::{DuePlan, ObservedPlan, PlanProblem, PlanRelease, due_plan};
pub use job::{PlanStage, plan_job};
pub use run::{PlanBackoff, PlanRun};
pub use status::{PlanProgress, plan_status};

/// Namespace of Plans, of their Secrets and Jobs, where nobody names another: that of
/// system-upgrade-controller's own manifest.
pub const NAMESPACE: &str = "system-upgrade";
/// Name of system-upgrade-controller's Deployment there. Where it runs, Plans are its business.
pub const FOREIGN_CONTROLLER: &str = "system-upgrade-controller";
/// The API group of Plans.
pub const GROUP: &str = "upgrade.cattle.io";

/// Definition of the `Plan`, for clusters that system-upgrade-controller has not given one. It
/// fills nothing in: a Plan stays as somebody wrote it.
pub fn plan_definition() -> Value {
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
    let mut definition = json!(UpgradePlan::crd());
    drop_defaults(&mut definition);
    definition
}

/// Label of a node that holds the hash of the Plan's last release that it has; `disabled`: the Plan
/// leaves the node alone.
pub fn node_label(plan: &str) -> String {
    format!("plan.{GROUP}/{plan}")
}
