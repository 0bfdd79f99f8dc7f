//! Converts the resources that earlier releases have stored.
//!
//! The API server prunes the fields that a CRD lacks, even when it reads an object. The CRDs therefore keep
//! the fields of format 1, and the leading controller replaces them before it decides anything.
//!
//! No object states its format. Each rule matches only what format 2 never stores, so a converted object needs
//! no second patch.

#[cfg(test)]
mod tests;

use serde_json::{Map, Value, json};

use crate::api::{
    Change, FollowUp, PeriodResult, Phase, PhaseTimeouts, Reason, Symptom, UpdateManagerSpec,
};
pub use crate::schema::fields::{is_legacy_field, missing_fields};

/// The value of `retry.dueDigest` for an update without packages: the SHA-256 digest of no data.
const DIGEST_OF_REBOOT: &str = "e3b0c44298fc1c14";
/// The default of `timeouts.reboot` in the CRDs of formats 1 and 2. A person writes `20m`.
const OLD_REBOOT_TIMEOUT: &str = "0h20m";

/// Parses the `spec` of an `UpdateManager`, and replaces the outdated defaults that the API server has stored in
/// it. No patch can do that, because the spec belongs to the tool that has installed it.
pub fn read_manager_spec(stored: &Value) -> serde_json::Result<UpdateManagerSpec> {
    let mut spec: UpdateManagerSpec = serde::Deserialize::deserialize(stored)?;
    if stored["timeouts"]["reboot"] == OLD_REBOOT_TIMEOUT {
        spec.timeouts.reboot = PhaseTimeouts::default().reboot;
    }
    Ok(spec)
}

/// Returns true if the API server has returned the `UpdateManager` with this `spec` under the CRD of format 1. The
/// operator of that format ignores the annotations for bans and suspensions.
pub fn has_crd_of_format_1(spec: &Value) -> bool {
    // That CRD gives the field a default, and every later CRD prunes the field.
    !spec["timeouts"]["check"].is_null()
}

/// Returns the merge patch that converts the `status` of an `UpdateManager`, or `None` if the status is current.
pub fn manager_status_patch(status: &Value) -> Option<Value> {
    let canary = status.get("canary")?;
    let mut diagnosis = match &status["diagnosis"] {
        Value::Object(fields) => fields.clone(),
        _ => Map::new(),
    };

    for (field, stored) in canary.as_object().into_iter().flatten() {
        let converted = match field.as_str() {
            "evidence" => converted_list(stored, period_patch),
            "bans" => converted_list(stored, |ban| ban_patch(ban, &canary["evidence"])),
            _ => None,
        };

        // Both fields exist if controllers of both formats have taken turns during the upgrade.
        let entries = diagnosis.entry(field).or_insert_with(|| json!([]));
        if let Value::Array(entries) = entries {
            for entry in items(converted.as_ref().unwrap_or(stored)) {
                if !entries.contains(entry) {
                    entries.push(entry.clone());
                }
            }
        }
    }
    Some(json!({ "canary": null, "diagnosis": diagnosis }))
}

/// Returns the merge patch that converts the `spec` of a `NodeUpdate`, or `None` if the spec is current.
pub fn node_update_spec_patch(spec: &Value) -> Option<Value> {
    patch([
        ("evidence", converted_list(&spec["evidence"], period_patch)),
        ("transaction", transaction_patch(&spec["transaction"])),
        ("watch", watch_patch(&spec["watch"])),
        ("retry", backoff_patch(&spec["retry"])),
    ])
}

/// Format 1 had one duration for two purposes, and showed a pending boot only by the result.
fn period_patch(period: &Value) -> Option<Value> {
    let effect = period.get("effectSeconds");
    let duration_field = match parse::<Change>(&period["change"]) {
        Some(change) if change.rolls_back() => "checkSeconds",
        _ => "secondsUntilFailure",
    };
    let lacks_boot_mark =
        period["result"] == PeriodResult::AwaitsReboot.as_str() && period["owesBoot"] != true;

    patch([
        (duration_field, effect.cloned()),
        ("effectSeconds", removal(effect)),
        // Only the outage budget of a search used this duration.
        ("outageSeconds", removal(period.get("outageSeconds"))),
        ("owesBoot", lacks_boot_mark.then_some(Value::Bool(true))),
    ])
}

/// Format 1 did not record with a ban whether the node had booted.
fn ban_patch(ban: &Value, evidence: &Value) -> Option<Value> {
    let after_boot = match parse::<Symptom>(&ban["symptom"])? {
        Symptom::Installation | Symptom::Node => false,
        Symptom::Boot | Symptom::Startup => true,
        // A ban outlasts its evidence. A reboot into the version is then not known to be safe.
        Symptom::Late | Symptom::Workload => items(evidence)
            .filter(|period| period["transaction"] == ban["transaction"])
            .rfind(|period| {
                parse::<PeriodResult>(&period["result"]).is_some_and(PeriodResult::has_failed)
                    && parse::<Change>(&period["change"]).is_some_and(|change| !change.rolls_back())
            })
            .is_none_or(|failure| failure["booted"] == true),
    };

    patch([
        ("afterBoot", after_boot.then_some(Value::Bool(true))),
        // This field stopped the rollbacks on all nodes. A node now loses a version only if that node fails.
        ("failedRollback", removal(ban.get("failedRollback"))),
    ])
}

fn transaction_patch(transaction: &Value) -> Option<Value> {
    let next: Vec<_> = items(&transaction["next"]).collect();
    let mut later = next.as_slice();
    let converted_next = converted_list(&transaction["next"], |step| {
        later = later.get(1..)?;
        patch([("followUp", missing_follow_up(step, later))])
    });

    patch([
        // The fields of the current step are fields of the transaction.
        ("followUp", missing_follow_up(transaction, &next)),
        ("next", converted_next),
        (
            "periods",
            converted_list(&transaction["periods"], period_patch),
        ),
    ])
}

/// Format 1 inferred the purpose of an early `Finalizing` step from the `later` steps.
fn missing_follow_up(step: &Value, later: &[&Value]) -> Option<Value> {
    let is = |step: &Value, phase: Phase| step["phase"] == phase.as_str();
    if !is(step, Phase::Finalizing) || later.is_empty() || step.get("followUp").is_some() {
        return None;
    }

    let follow_up = if later.iter().any(|step| is(step, Phase::Verifying)) {
        FollowUp::Reinstall
    } else {
        FollowUp::Trial
    };
    Some(json!(follow_up))
}

fn watch_patch(watch: &Value) -> Option<Value> {
    watch.get("failure")?;
    Some(json!({ "failure": null, "hasFailed": true }))
}

/// Format 1 expressed three facts with special values of other fields.
fn backoff_patch(retry: &Value) -> Option<Value> {
    let mut fields = Map::new();
    let mut set = |field: &str, value| fields.insert(field.to_owned(), value);

    if retry["failureCount"] == 0 {
        set("failureCount", json!(1));
        set("causeGone", json!(true));
    }
    if retry["dueDigest"] == DIGEST_OF_REBOOT {
        set("dueDigest", Value::Null);
        set("onlyReboot", json!(true));
    }
    if retry["failure"]["reason"] == Reason::Broken.as_str() {
        set("failure", json!({ "reason": Reason::HostProblem }));
        set("hostSuspected", json!(true));
    }
    (!fields.is_empty()).then_some(Value::Object(fields))
}

/// Returns a merge patch with the fields that have a value, or `None` if no field has one.
fn patch<const N: usize>(fields: [(&str, Option<Value>); N]) -> Option<Value> {
    let fields: Map<_, _> = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
        .collect();
    (!fields.is_empty()).then_some(Value::Object(fields))
}

/// Returns the value with which a merge patch removes a field, if the field is `stored`.
fn removal(stored: Option<&Value>) -> Option<Value> {
    stored.map(|_| Value::Null)
}

/// Returns `list` with the patch of each item applied, or `None` if no item has a patch. A merge patch can only
/// replace a whole list. The patch of an item must not contain an object.
fn converted_list(list: &Value, patch_of: impl FnMut(&Value) -> Option<Value>) -> Option<Value> {
    let patches: Vec<_> = items(list).map(patch_of).collect();
    if patches.iter().all(Option::is_none) {
        return None;
    }

    let converted = items(list).zip(patches).map(|(item, patch)| {
        let mut item = item.clone();
        if let (Value::Object(fields), Some(Value::Object(patch))) = (&mut item, patch) {
            fields.extend(patch);
            fields.retain(|_, value| !value.is_null());
        }
        item
    });
    Some(converted.collect())
}

fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map_or_default(Vec::as_slice).iter()
}

/// Returns `None` for an unknown value. The value stays in the object, and the controller reports it.
fn parse<T: serde::de::DeserializeOwned>(value: &Value) -> Option<T> {
    T::deserialize(value).ok()
}
