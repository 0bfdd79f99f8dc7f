//! A simulated update agent, whose work succeeds immediately.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::package;

const KERNEL: &str = "kernel-core-5.14.0-503.2.1.el9.x86_64";
/// The number of package updates in addition to the kernel.
const OTHER_PACKAGES: usize = 4;

/// The update agent of one node.
#[derive(Debug, Clone, Default)]
pub struct Agent {
    /// The step that the agent has last reported, or `None` before the first report.
    reported_step: Option<Value>,
}

impl Agent {
    /// Returns the merge patch for the status that responds to the `spec` of a `NodeUpdate`, or
    /// `None` if the agent has nothing new to report. If `is_outdated`, the host lacks a kernel.
    pub fn report(&mut self, spec: &Value, is_outdated: bool, now: Timestamp) -> Option<Value> {
        let (download, transaction) = (&spec["download"]["id"], &spec["transaction"]);
        let step = json!([download, transaction["id"], transaction["phase"]]);
        let mut status = match self.reported_step.replace(step.clone()) {
            None => first_report(&spec["check"], is_outdated, now),
            Some(reported) if reported == step => return None,
            Some(_) if download.is_null() => progress(transaction, now)?,
            Some(_) => json!({ "download": { "id": download, "outcome": "Done" } }),
        };

        status["reportedAt"] = json!(now);
        Some(status)
    }
}

fn first_report(check: &Value, is_outdated: bool, now: Timestamp) -> Value {
    let available: Vec<_> = (0..OTHER_PACKAGES)
        .map(package)
        .chain([KERNEL.to_owned()])
        .filter(|_| is_outdated)
        .map(|name| json!({ "name": name, "since": "2026-01-01T00:00:00Z" }))
        .collect();
    json!({
        "agentVersion": env!("CARGO_PKG_VERSION"),
        "bootId": "00000001-0000-4000-8000-000000000000",
        "kernel": "5.14.0-503.1.1.el9.x86_64",
        "check": check,
        "packages": { "checkedAt": now, "available": available },
        "reboot": { "needed": "no" },
    })
}

/// Returns the result of the current phase, or `None` if the phase has no work for the agent.
fn progress(transaction: &Value, now: Timestamp) -> Option<Value> {
    let (id, phase) = (&transaction["id"], transaction["phase"].as_str()?);
    let mut status = match phase {
        "Checking" | "Draining" | "Recovering" => return None,
        "Installing" => json!({ "reboot": { "needed": "yes" } }),
        "Rebooting" => json!({
            "bootId": "00000002-0000-4000-8000-000000000000",
            "kernel": "5.14.0-503.2.1.el9.x86_64",
            "reboot": { "needed": "no" },
        }),
        "Finalizing" => json!({
            "packages": { "checkedAt": now, "available": [] },
            "lastUpdate": now,
            "history": [{
                "transaction": id, "startedAt": transaction["startedAt"], "finishedAt": now,
                "packages": OTHER_PACKAGES + 1, "patches": 0, "rebooted": transaction["rebooted"],
            }],
        }),
        _ => json!({ "download": null }),
    };

    status["progress"] = json!({ "transaction": id, "phase": phase, "outcome": "Done", "at": now });
    Some(status)
}

#[cfg(test)]
mod tests {
    use updates::api::{NodeUpdateStatus, Outcome};

    use super::*;

    #[test]
    fn each_step_is_reported_once_and_gives_a_valid_status() {
        let (id, now) = ("0123456789abcdef", Timestamp::UNIX_EPOCH);
        let phases = ["Downloading", "Installing", "Rebooting", "Verifying", "Finalizing"].map(|phase| {
            json!({ "transaction": { "id": id, "phase": phase, "startedAt": now, "rebooted": true } })
        });
        let before = [json!({ "check": "a" }), json!({ "download": { "id": id } })];

        let (mut agent, mut merged) = (Agent::default(), serde_json::Map::new());
        for spec in before.iter().chain(&phases) {
            let patch = agent.report(spec, true, now).unwrap();
            assert_eq!(agent.report(spec, true, now), None);

            merged.extend(patch.as_object().unwrap().clone());
            let status: NodeUpdateStatus = serde_json::from_value(json!(merged)).unwrap();
            let outcome = status.progress.map(|progress| progress.outcome);
            assert_eq!(outcome, spec.get("transaction").map(|_| Outcome::Done));
        }
    }
}
