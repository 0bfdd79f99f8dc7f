//! A simulated update agent, whose work succeeds immediately unless a test overrides the result.

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Value, json};
use updates_api::api::{MAX_HISTORY_LEN, Phase, UpdateRun, UpdateTransaction};

use super::package;

/// The annotation of a `NodeUpdate` that overrides fields of `status.progress`. The value is a JSON
/// object by phase. For example, `{"Rebooting": {"outcome": "Running"}}` holds a node in that phase.
pub const PROGRESS_ANNOTATION: &str = "simulated-progress";

pub(super) const KERNEL: &str = "kernel-core-5.14.0-503.2.1.el9.x86_64";
/// The number of package updates in addition to the kernel.
const OTHER_PACKAGES: usize = 4;

#[derive(Debug, Clone, Default)]
pub struct Agent {
    /// The step that the agent has last reported, or `None` before the first report.
    reported_step: Option<Value>,
    history: Vec<UpdateRun>,
}

impl Agent {
    /// Returns the merge patch for the status that responds to the `spec` of a `NodeUpdate`, or
    /// `None` if the agent has nothing new to report. `overrides` is the value of
    /// [`PROGRESS_ANNOTATION`]. If `is_outdated`, the host lacks a kernel.
    pub fn report(
        &mut self,
        spec: &Value,
        overrides: &Value,
        is_outdated: bool,
        now: Timestamp,
    ) -> Result<Option<Value>> {
        let (download, transaction) = (&spec["download"]["id"], &spec["transaction"]);
        let overrides = &overrides[transaction["phase"].as_str().unwrap_or_default()];
        let step = json!([
            download,
            transaction["id"],
            transaction["phase"],
            transaction["since"],
            overrides
        ]);

        let status = match self.reported_step.replace(step.clone()) {
            None => Some(first_report(&spec["check"], is_outdated, now)),
            Some(reported) if reported == step => None,
            Some(_) if !transaction.is_null() => self.progress(transaction, overrides, now)?,
            Some(_) if download.is_null() => None,
            Some(_) => Some(json!({ "download": { "id": download, "outcome": "Done" } })),
        };
        Ok(status.map(|mut status| {
            status["reportedAt"] = json!(now);
            status
        }))
    }

    /// Returns the result of the current phase, or `None` if the phase has no work for the agent.
    fn progress(
        &mut self,
        transaction: &Value,
        overrides: &Value,
        now: Timestamp,
    ) -> Result<Option<Value>> {
        let transaction =
            UpdateTransaction::deserialize(transaction).context("invalid transaction")?;
        let mut progress = json!({
            "transaction": transaction.id, "phase": transaction.phase(), "since": transaction.since, "outcome": "Done", "at": now,
        });
        for (field, value) in overrides.as_object().into_iter().flatten() {
            progress[field] = value.clone();
        }

        let installs = !transaction.packages.is_empty();
        let mut status = match transaction.phase() {
            Phase::Checking if !transaction.is_for_reboot() => return Ok(None),
            Phase::Draining | Phase::Recovering => return Ok(None),
            _ if progress["outcome"] != "Done" => json!({}),
            Phase::Installing if installs => json!({ "reboot": { "needed": "yes" } }),
            Phase::Rebooting => {
                let id = transaction.id.to_string();
                let (head, tail) = id.split_at(4);
                json!({
                    "bootId": format!("00000002-0000-4000-{head}-{tail}"),
                    "kernel": "5.14.0-503.2.1.el9.x86_64",
                    "reboot": { "needed": "no" },
                })
            }
            Phase::Finalizing => self.finalize(&transaction, now),
            _ => json!({ "download": null }),
        };

        status["progress"] = progress;
        Ok(Some(status))
    }

    fn finalize(&mut self, transaction: &UpdateTransaction, now: Timestamp) -> Value {
        self.history.retain(|run| run.transaction != transaction.id);
        self.history
            .insert(0, UpdateRun::of_transaction(transaction, now));
        self.history.truncate(MAX_HISTORY_LEN);

        let mut status = json!({ "history": self.history });
        if transaction.failure.is_none() && !transaction.packages.is_empty() {
            status["packages"] = json!({ "checkedAt": now, "available": [] });
            status["lastUpdate"] = json!(now);
        }
        status
    }
}

pub(super) fn first_report(check: &Value, is_outdated: bool, now: Timestamp) -> Value {
    let available: Vec<_> = if is_outdated {
        (0..OTHER_PACKAGES)
            .map(package)
            .chain([KERNEL.to_owned()])
            .map(|name| json!({ "name": name, "since": "2026-01-01T00:00:00Z" }))
            .collect()
    } else {
        Vec::new()
    };
    json!({
        "agentVersion": env!("CARGO_PKG_VERSION"),
        "bootId": "00000001-0000-4000-8000-000000000000",
        "kernel": "5.14.0-503.1.1.el9.x86_64",
        "check": check,
        "packages": { "checkedAt": now, "available": available },
        "reboot": { "needed": "no" },
    })
}

#[cfg(test)]
mod tests {
    use updates_api::api::{NodeUpdateStatus, Outcome};

    use super::*;

    #[test]
    fn each_step_is_reported_once_and_gives_a_valid_status() {
        let (id, now) = ("0123456789abcdef", Timestamp::UNIX_EPOCH);
        let phases = ["Downloading", "Installing", "Rebooting", "Verifying", "Finalizing"].map(|phase| {
            json!({ "transaction": { "id": id, "phase": phase, "reboot": "never", "startedAt": now, "since": now } })
        });
        let before = [json!({ "check": "a" }), json!({ "download": { "id": id } })];

        let (mut agent, mut merged) = (Agent::default(), serde_json::Map::new());
        for spec in before.iter().chain(&phases) {
            let mut report = || agent.report(spec, &Value::Null, true, now).unwrap();
            let patch = report().unwrap();
            assert_eq!(report(), None);

            merged.extend(patch.as_object().unwrap().clone());
            let status: NodeUpdateStatus = serde_json::from_value(json!(merged)).unwrap();
            let outcome = status.progress.map(|progress| progress.outcome);
            assert_eq!(outcome, spec.get("transaction").map(|_| Outcome::Done));
        }
    }
}
