//! The reason why a node is not updated, as its standing says.

use updates::api::{ItemsStatus, NodeStatus, Phase, Reason, State, UpdateTransaction};
use updates::planner::{NextStep, PlanAction};

/// Puts the reason beside what is due. A node that needs nothing but a reboot counts as pending
/// with its packages.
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
    if only_reboot && status.rpm_packages.status == State::UpToDate && says_due(&reason) {
        status.rpm_packages.status = State::Pending;
    }
    for items in [&mut status.rpm_packages, &mut status.ready_kernel] {
        if is_pending(items) {
            items.reason = Some(reason.clone());
        }
    }
}

/// True if packages, or patches, wait to be installed.
fn is_pending(items: &ItemsStatus) -> bool {
    items.status == State::Pending
}

/// True if a node that waits for this has something that is due.
fn says_due(reason: &Reason) -> bool {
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
    fn what_is_due_says_what_it_waits_for() {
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
                place: None,
            })
        };
        let said = |mut status: NodeStatus,
                    next: &NextStep,
                    transaction: Option<&UpdateTransaction>|
         -> Vec<Value> {
            explain_wait(&mut status, next, transaction);
            [status.rpm_packages, status.ready_kernel]
                .iter()
                .map(|i| json!([i.status, i.reason]))
                .collect()
        };
        let turn = wait(Reason::Queued);
        assert_eq!(
            said(status("Pending", "UpToDate"), &turn, None),
            [json!(["Pending", "Queued"]), json!(["UpToDate", null])]
        );
        assert_eq!(
            said(status("UpToDate", "UpToDate"), &turn, None)[0],
            json!(["Pending", "Queued"]),
            "a reboot is due"
        );
        assert_eq!(
            said(
                status("UpToDate", "UpToDate"),
                &wait(Reason::WaitingForStageDelay),
                None
            )[0],
            json!(["UpToDate", null])
        );
        assert_eq!(
            said(status("UpToDate", "UpToDate"), &NextStep::UpToDate, None)[0],
            json!(["UpToDate", null])
        );
        assert_eq!(
            said(status("Suspended", "Suspended"), &turn, None)[0],
            json!(["Suspended", null]),
            "the reason for that stays"
        );
        let request = json!({ "id": "0123456789abcdef", "packages": ["curl=1"], "since": "2026-11-21T12:00:00Z" });
        let request = serde_json::from_value(request).unwrap();
        for (request, reason) in [(Some(request), json!("Downloading")), (None, Value::Null)] {
            let next = NextStep::Act(PlanAction::SetDownload(request));
            assert_eq!(
                said(status("Pending", "UpToDate"), &next, None)[0],
                json!(["Pending", reason])
            );
        }
        let under_way = |phase| {
            said(
                status("Pending", "Pending"),
                &turn,
                Some(&transaction(phase)),
            )
        };
        assert_eq!(
            under_way("Draining"),
            [
                json!(["Pending", "Updating"]),
                json!(["Pending", "Updating"])
            ]
        );
        assert_eq!(under_way("Broken")[0], json!(["Pending", "Broken"]));
    }
}
