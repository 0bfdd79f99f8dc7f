//! Adds the reason why an update is still pending to the status of a node.

use updates::api::{ItemsStatus, NodeStatus, Phase, Reason, State, UpdateTransaction};
use updates::planner::{NextStep, PlanAction};

/// Records in a node's `status` why the pending packages and live patches are not installed yet. If
/// the node needs only a reboot, the package status becomes `Pending`.
pub(in super::super) fn explain_wait(
    status: &mut NodeStatus,
    next: &NextStep,
    transaction: Option<&UpdateTransaction>,
) {
    let reason = match (transaction, next) {
        (Some(t), _) if t.phase == Phase::Broken => Reason::Broken,
        (None, NextStep::Act(PlanAction::SetDownload(Some(_)))) => Reason::Downloading,
        (
            None,
            NextStep::UpToDate
            | NextStep::Act(PlanAction::SetDownload(None) | PlanAction::FailDownload { .. }),
        ) => return,
        (Some(_), _) | (None, NextStep::Act(_)) => Reason::Updating,
        (None, NextStep::Wait(wait)) => wait.reason.clone(),
    };
    let only_reboot = !is_pending(&status.rpm_packages) && !is_pending(&status.ready_kernel);
    if only_reboot && status.rpm_packages.status == State::UpToDate && implies_due(&reason) {
        status.rpm_packages.status = State::Pending;
    }
    for items in [&mut status.rpm_packages, &mut status.ready_kernel] {
        if is_pending(items) {
            items.reason = Some(reason.clone());
        }
    }
}

/// Returns true if packages or live patches are waiting to be installed.
fn is_pending(items: &ItemsStatus) -> bool {
    items.status == State::Pending
}

/// Returns true if the wait reason implies that an update or a reboot is due.
fn implies_due(reason: &Reason) -> bool {
    !matches!(
        reason,
        Reason::WaitingForStageDelay
            | Reason::Banned
            | Reason::HeldAfterCrash
            | Reason::NotReported
            | Reason::AgentNotReporting
            | Reason::CheckFailed
            | Reason::NotSupported
            | Reason::ClusterSuspended
            | Reason::NodeNotReady
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use updates::planner::WaitReason;

    use super::*;

    #[test]
    fn pending_updates_report_the_wait_reason() {
        let status = |packages: &str, patches: &str| -> NodeStatus {
            serde_json::from_value(json!({ "id": "h1", "rpmPackages": { "status": packages }, "readyKernel": { "status": patches } }))
                .unwrap()
        };
        let transaction = |phase: &str| -> UpdateTransaction {
            let at = "2026-11-21T12:00:00Z";
            serde_json::from_value(json!({ "id": "0123456789abcdef", "reboot": "never", "startedAt": at, "phase": phase, "since": at }))
                .unwrap()
        };
        let wait = |reason| {
            NextStep::Wait(WaitReason {
                reason,
                until: None,
            })
        };
        let explain = |mut status: NodeStatus,
                       next: &NextStep,
                       transaction: Option<&UpdateTransaction>|
         -> Vec<Value> {
            explain_wait(&mut status, next, transaction);
            [status.rpm_packages, status.ready_kernel]
                .iter()
                .map(|i| json!([i.status, i.reason]))
                .collect()
        };
        let queued = wait(Reason::Queued);
        assert_eq!(
            explain(status("Pending", "UpToDate"), &queued, None),
            [json!(["Pending", "Queued"]), json!(["UpToDate", null])]
        );
        assert_eq!(
            explain(status("UpToDate", "UpToDate"), &queued, None)[0],
            json!(["Pending", "Queued"]),
            "a reboot is due"
        );
        assert_eq!(
            explain(
                status("UpToDate", "UpToDate"),
                &wait(Reason::WaitingForStageDelay),
                None
            )[0],
            json!(["UpToDate", null])
        );
        assert_eq!(
            explain(status("UpToDate", "UpToDate"), &NextStep::UpToDate, None)[0],
            json!(["UpToDate", null])
        );
        assert_eq!(
            explain(status("Suspended", "Suspended"), &queued, None)[0],
            json!(["Suspended", null]),
            "a suspended node keeps its reason"
        );
        let request = json!({ "id": "0123456789abcdef", "packages": ["curl=1"], "since": "2026-11-21T12:00:00Z" });
        let request = serde_json::from_value(request).unwrap();
        for (request, reason) in [(Some(request), json!("Downloading")), (None, Value::Null)] {
            let next = NextStep::Act(PlanAction::SetDownload(request));
            assert_eq!(
                explain(status("Pending", "UpToDate"), &next, None)[0],
                json!(["Pending", reason])
            );
        }
        let in_progress = |phase| {
            explain(
                status("Pending", "Pending"),
                &queued,
                Some(&transaction(phase)),
            )
        };
        assert_eq!(
            in_progress("Draining"),
            [
                json!(["Pending", "Updating"]),
                json!(["Pending", "Updating"])
            ]
        );
        assert_eq!(in_progress("Broken")[0], json!(["Pending", "Broken"]));
    }
}
