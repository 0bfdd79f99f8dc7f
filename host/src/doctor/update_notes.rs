//! The lasting conditions that hold up no update, and that `smartup updates status` therefore omits.
//! This module does no I/O.

use serde_json::Value;
use system::Result;
use updates_api::api::{BUDGETS_RESPECTED, NodeUpdate, Tristate};
use updates_installer::life_cycle::overview::own_status;

use super::finding::DoctorFinding;

pub(super) const CHECK: &str = "update-checks";

/// Describes the conditions of a host that updates do not resolve.
pub(super) fn host_notes(update: &NodeUpdate) -> Vec<String> {
    let Some(report) = &update.status else {
        return Vec::new();
    };
    let reboot = &report.reboot;
    let mut notes = Vec::new();

    let services: Vec<_> = reboot
        .outdated_services
        .iter()
        .map(ToString::to_string)
        .collect();
    // An update in progress restarts the services or reboots the host by itself.
    if !services.is_empty() && update.spec.transaction.is_none() && reboot.needed != Tristate::Yes {
        notes.push(format!(
            "restart the services that still use outdated files, or reboot: {}",
            services.join(", ")
        ));
    }

    if let Some(reason) = &reboot.message
        && reboot.needed == Tristate::Unknown
    {
        notes.push(format!(
            "cannot determine whether a reboot is required: {reason}"
        ));
    }

    if report.reboot_only {
        notes.push("reboot only: an image-based host installs updates with its own tool".into());
    }
    if report.packages.as_ref().is_some_and(|l| l.unclassified) {
        notes.push("the distribution marks no security fixes, so any update can be one".into());
    }
    notes
}

/// Returns the notes in the status of an `UpdateManager`. The check `patching` reports the notices that
/// need action.
///
/// # Errors
/// Fails if the status is invalid.
pub(super) fn cluster_notes(manager: &Value) -> Result<Vec<DoctorFinding>> {
    let Some(status) = own_status(manager)? else {
        return Ok(Vec::new());
    };

    let mut notes = Vec::new();
    for notice in status.notices.iter().filter(|n| !n.needs_action()) {
        let hint = notice.command().map(|command| format!("run `{command}`"));
        notes.push(DoctorFinding::note(CHECK, notice.text(), hint));
    }
    for condition in status.conditions {
        if condition.type_ == BUDGETS_RESPECTED && condition.status != "True" {
            notes.push(DoctorFinding::note(CHECK, condition.message, None));
        }
    }
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn notes_what_needs_no_action() {
        let notice = |kind: &str| json!({ "kind": kind, "subject": "Linux 1", "nodes": ["a"], "nodeCount": 1 });
        let manager = json!({ "status": {
            "overview": { "cluster": "demo", "verdict": "v" },
            "notices": [notice("DistributionSupportEnded"), notice("DistributionSupportUnknown")],
            "conditions": [{
                "type": BUDGETS_RESPECTED, "status": "False", "reason": "ForceReboot", "message": "forced",
                "lastTransitionTime": "2026-11-21T12:00:00Z",
            }],
        } });

        let notes: Vec<_> = cluster_notes(&manager)
            .unwrap()
            .into_iter()
            .map(|note| note.message)
            .collect();
        assert_eq!(
            notes,
            ["The end of support for Linux 1 on a is unknown.", "forced"]
        );
    }

    #[test]
    fn ignores_the_status_of_another_operator() {
        let manager = json!({ "status": { "nodes": 7 } });
        assert!(cluster_notes(&manager).unwrap().is_empty());
    }
}
