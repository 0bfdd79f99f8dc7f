//! Describes what an emergency stop has left.

use std::time::Duration;

use kube::ResourceExt as _;
use system::{Error, Result};
use tokio::time::Instant;
use updates_api::api::{Phase, UpdateTransaction};

use crate::objects::{UpdateObjects, api_error};
use crate::stored::StoredUpdate;

/// The time after which the stop holds on every node.
const STOP_DELAY: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits up to 10 seconds for the updates to end. Returns one line for each node whose update remains, or
/// one line that says that there is none.
///
/// # Errors
/// Fails if an API request fails.
pub async fn describe_remains(objects: &UpdateObjects) -> Result<Vec<String>> {
    let deadline = Instant::now() + STOP_DELAY;
    let updates = loop {
        let mut updates = Vec::new();
        for stored in objects.list_node_updates::<StoredUpdate>().await? {
            let name = stored.name_any();
            updates.push(stored.update.map_err(|e| Error::failed(e).on_host(name))?);
        }
        updates.retain(|update| update.spec.transaction.is_some());
        if updates.is_empty() || Instant::now() >= deadline {
            break updates;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if updates.is_empty() {
        return Ok(vec![
            "no update is running, and no update has left a node cordoned".into(),
        ]);
    }

    let mut lines = Vec::new();
    for update in updates {
        let name = update.name_any();
        let node = objects.nodes.get_opt(&name).await;
        let node = node.map_err(|e| api_error(format!("cannot read node {name}"), e))?;

        if let (Some(node), Some(t)) = (node, &update.spec.transaction) {
            let is_cordoned = node.spec.and_then(|spec| spec.unschedulable) == Some(true);
            lines.push(describe(&name, t, is_cordoned));
        }
    }
    Ok(lines)
}

fn describe(node: &str, t: &UpdateTransaction, is_cordoned: bool) -> String {
    let has_failed = t.is_isolating() || t.last_rollback().is_some();
    let state = match t.phase() {
        _ if t.is_broken() => "needs a repair",
        _ if t.rollback_request().is_some() => "continues its requested rollback",
        Phase::Installing => "finishes its installation, and returns to service if its checks pass",
        Phase::RollingBack => "finishes the rollback of its packages, if that has started",
        Phase::Rebooting => "finishes its reboot, if that has started",
        Phase::Verifying | Phase::Confirming => "returns to service if its checks pass",
        Phase::Recovering | Phase::Finalizing => "ends its update",
        _ if has_failed => "has failed, and waits for `smartup updates resume`",
        _ => "has not aborted its update yet; check the controller with `smartup updates status`",
    };

    let cordon = if is_cordoned {
        "cordoned"
    } else {
        "schedulable"
    };
    format!("{node} ({cordon}) {state}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_the_running_change_and_the_cordon() {
        let line = |step: serde_json::Value, is_cordoned| {
            let time = "2027-01-10T01:00:00Z";
            let mut t = json!({ "id": "0123456789abcdef", "reboot": "never", "startedAt": time, "since": time });
            t.as_object_mut()
                .unwrap()
                .extend(step.as_object().unwrap().clone());
            describe("h1", &serde_json::from_value(t).unwrap(), is_cordoned)
        };

        assert_eq!(
            line(json!({ "phase": "Installing" }), false),
            "h1 (schedulable) finishes its installation, and returns to service if its checks pass"
        );
        assert_eq!(
            line(json!({ "phase": "Draining", "mode": "Isolation" }), true),
            "h1 (cordoned) has failed, and waits for `smartup updates resume`"
        );
    }
}
