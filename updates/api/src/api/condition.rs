//! Conditions of an `UpdateManager`.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// Condition type that is true if the spec is valid. No update starts while the condition is false.
pub const SPEC_VALID: &str = "SpecValid";
/// Condition type that is true if the update agents on all nodes have reported recently.
pub const AGENTS_REPORTING: &str = "AgentsReporting";
/// Condition type for whether the status lists every node. The condition is present only if false,
/// which means that the node list is too large for a single object.
pub const ALL_NODES_LISTED: &str = "AllNodesListed";
/// Condition type for whether all nodes are available, apart from the nodes that are being updated.
/// The condition is present only if false, and then names the nodes that are `Broken` or not ready.
pub const NODES_AVAILABLE: &str = "NodesAvailable";
/// Condition type for whether drains respect `PodDisruptionBudgets`. The condition is present only
/// if false, which means that the drain settings in the spec bypass the budgets.
pub const BUDGETS_RESPECTED: &str = "DisruptionBudgetsRespected";
/// Condition type for whether notifications reach the webhook. The condition is present only if
/// false, which means that the webhook URL is unusable or that the last delivery failed.
pub const NOTIFICATIONS_DELIVERED: &str = "NotificationsDelivered";

/// Condition type that is true if due updates may start: the cluster is not suspended, and no
/// suspect waits for the decision of an administrator.
pub const UPDATES_ALLOWED: &str = "UpdatesAllowed";

/// Returns a condition with the status `True` or `False`, according to `is_true`. The condition
/// keeps the transition time from `before` if the status is unchanged.
pub fn make_condition(
    before: &[Condition],
    (type_, is_true): (&str, bool),
    (reason, message): (&str, String),
    generation: Option<i64>,
    now: Timestamp,
) -> Condition {
    let status = if is_true { "True" } else { "False" };
    let unchanged = before
        .iter()
        .find(|c| c.type_ == type_ && c.status == status);
    Condition {
        type_: type_.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        observed_generation: generation,
        last_transition_time: unchanged.map_or(Time(now), |c| c.last_transition_time.clone()),
    }
}
