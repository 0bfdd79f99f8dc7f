use integration_formats::{lost_fields, samples};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kubernetes_fake_api::apply_merge_patch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use super::*;
use crate::api::{NodeUpdateSpec, NodeUpdateStatus, UpdateManagerSpec, UpdateManagerStatus, crds};
use crate::{TransactionId, WindowDuration};

/// The settings of format 1 that no longer exist. CHANGELOG.md has their upgrade steps.
const REMOVED_SETTINGS: [&str; 3] = [
    "spec.drain.ignoreDaemonSets",
    "spec.rollout.download",
    "spec.timeouts.check",
];
/// The copy of `drain.ignoreDaemonSets` in the update that runs an upgrade Plan.
const REMOVED_PLAN_SETTING: &str = "spec.transaction.plan.drain.ignoreDaemonSets";

fn converted(stored: &Value, patch_of: fn(&Value) -> Option<Value>) -> Value {
    let mut value = stored.clone();
    if let Some(patch) = patch_of(stored) {
        apply_merge_patch(&mut value, &patch);
    }
    assert_eq!(patch_of(&value), None, "one patch converts {stored:#}");
    value
}

#[track_caller]
fn assert_loads_whole<T: Serialize + DeserializeOwned>(stored: &Value, context: &str) {
    let loaded = json!(T::deserialize(stored).unwrap_or_else(|e| panic!("{context}: {e}")));
    assert_eq!(lost_fields(stored, &loaded), [""; 0], "{context}");
}

#[test]
fn no_crd_prunes_a_field_of_an_earlier_format() {
    for sample in samples("crds") {
        let earlier: CustomResourceDefinition = serde_json::from_value(sample.json()).unwrap();
        let current = crds()
            .into_iter()
            .find(|crd| crd.metadata.name == earlier.metadata.name);

        let mut pruned = missing_fields(&earlier, &current.unwrap());
        if sample.format == 1 {
            pruned.retain(|path| {
                path != REMOVED_PLAN_SETTING && !REMOVED_SETTINGS.contains(&path.as_str())
            });
        }
        assert_eq!(pruned, [""; 0], "{}", sample.path.display());
    }
}

#[test]
fn a_renamed_field_is_missing() {
    let [current, _] = crds();
    let text = serde_json::to_string(&current).unwrap();
    let renamed = serde_json::from_str(&text.replace("\"afterBoot\":", "\"booted\":")).unwrap();
    assert_eq!(
        missing_fields(&current, &renamed),
        ["status.diagnosis.bans[].afterBoot"]
    );
}

#[test]
fn each_stored_update_manager_loads_whole() {
    for sample in samples("update-manager") {
        let (mut stored, context) = (sample.json(), sample.path.display().to_string());
        if sample.format == 1 {
            for path in REMOVED_SETTINGS {
                let (group, field) = path.rsplit_once('.').unwrap();
                let group = stored.pointer_mut(&format!("/{}", group.replace('.', "/")));
                group.unwrap().as_object_mut().unwrap().remove(field);
            }
        } else {
            assert_eq!(manager_status_patch(&stored["status"]), None, "{context}");
        }

        // The same duration has several spellings, such as `1m` and `0h01m`.
        for timeout in stored["spec"]["timeouts"]
            .as_object_mut()
            .unwrap()
            .values_mut()
        {
            *timeout = json!(timeout.as_str().unwrap().parse::<WindowDuration>().unwrap());
        }
        assert_loads_whole::<UpdateManagerSpec>(&stored["spec"], &context);

        let status = converted(&stored["status"], manager_status_patch);
        assert_loads_whole::<UpdateManagerStatus>(&status, &context);
        if sample.format == 1 {
            assert_only_durations_change(&stored["status"]["canary"], &status["diagnosis"]);
        }
    }
}

#[test]
fn each_stored_node_update_loads_whole() {
    for sample in samples("node-update") {
        let (stored, context) = (sample.json(), sample.path.display().to_string());
        assert_loads_whole::<NodeUpdateStatus>(&stored["status"], &context);

        let spec = converted(&stored["spec"], node_update_spec_patch);
        assert_loads_whole::<NodeUpdateSpec>(&spec, &context);
        assert_only_durations_change(&stored["spec"]["evidence"], &spec["evidence"]);
        assert!(sample.format == 1 || spec == stored["spec"], "{context}");
    }
}

#[track_caller]
fn assert_only_durations_change(stored: &Value, converted: &Value) {
    let mut lost = lost_fields(stored, converted);
    lost.retain(|path| !path.ends_with("effectSeconds") && !path.ends_with("outageSeconds"));
    assert_eq!(lost, [""; 0]);
}

#[test]
fn the_samples_of_each_format_have_a_ban_a_suspect_and_evidence() {
    for format in [1, 2] {
        let mut of_format = samples("update-manager");
        of_format.retain(|sample| sample.format == format);
        assert!(of_format.iter().any(|sample| {
            let status = converted(&sample.json()["status"], manager_status_patch);
            let status: UpdateManagerStatus = serde_json::from_value(status).unwrap();
            let found = status.rollout_statuses.diagnosis;
            !found.bans.is_empty() && !found.suspects.is_empty() && !found.evidence.is_empty()
        }));
    }
}

#[test]
fn a_duration_keeps_its_purpose_and_a_pending_boot_is_marked() {
    let stored = json!({ "evidence": [
        { "change": "Install", "result": "NetworkFailed", "effectSeconds": 7, "outageSeconds": 60 },
        { "change": "Rollback", "result": "Passed", "effectSeconds": 9 },
        { "change": "Install", "result": "AwaitsReboot" },
    ] });
    let expected = json!({ "evidence": [
        { "change": "Install", "result": "NetworkFailed", "secondsUntilFailure": 7 },
        { "change": "Rollback", "result": "Passed", "checkSeconds": 9 },
        { "change": "Install", "result": "AwaitsReboot", "owesBoot": true },
    ] });
    assert_eq!(converted(&stored, node_update_spec_patch), expected);
}

#[test]
fn a_ban_holds_reboots_unless_its_failure_needed_no_boot() {
    let failure = |booted| json!([{ "transaction": "t", "change": "LateFailure", "result": "FailedInService", "booted": booted }]);
    for (symptom, evidence, after_boot) in [
        ("Node", json!([]), false),
        ("Boot", json!([]), true),
        ("Late", failure(false), false),
        ("Late", failure(true), true),
        ("Workload", json!([]), true),
    ] {
        let ban = json!({ "transaction": "t", "symptom": symptom, "failedRollback": "h1" });
        let stored = json!({ "canary": { "bans": [ban], "evidence": evidence } });
        let ban = &converted(&stored, manager_status_patch)["diagnosis"]["bans"][0];
        assert_eq!(ban["afterBoot"] == true, after_boot, "{stored}");
        assert!(ban.get("failedRollback").is_none());
    }
}

#[test]
fn the_bans_of_both_fields_are_kept() {
    let ban = |version| json!({ "versions": [version], "symptom": "Node" });
    let stored = json!({
        "canary": { "bans": [ban("a=1"), ban("b=1")] },
        "diagnosis": { "bans": [ban("b=1"), ban("c=1")] },
    });
    assert_eq!(
        converted(&stored, manager_status_patch),
        json!({ "diagnosis": { "bans": [ban("b=1"), ban("c=1"), ban("a=1")] } })
    );
}

#[test]
fn an_early_finalizing_step_gets_its_follow_up() {
    let steps =
        |phases: &[&str]| -> Value { phases.iter().map(|p| json!({ "phase": p })).collect() };
    let follow_ups = |step: &str, next: &[&str]| {
        let stored = json!({ "transaction": { "phase": step, "next": steps(next) } });
        let found = &converted(&stored, node_update_spec_patch)["transaction"];
        let all = std::iter::once(found).chain(items(&found["next"]));
        all.map(|step| step["followUp"].as_str().unwrap_or("-").to_owned())
            .collect::<Vec<_>>()
            .join(" ")
    };

    assert_eq!(follow_ups("Finalizing", &[]), "-");
    assert_eq!(
        follow_ups("Finalizing", &["Recovering", "Finalizing"]),
        "Trial - -"
    );
    assert_eq!(
        follow_ups("Confirming", &["Finalizing", "Recovering", "Finalizing"]),
        "- Trial - -"
    );
    assert_eq!(
        follow_ups("RollingBack", &["Finalizing", "Verifying", "Finalizing"]),
        "- Reinstall - -"
    );
}

#[test]
fn a_search_between_two_trials_does_not_end() {
    let mut found = 0;
    for sample in samples("node-update") {
        let spec = converted(&sample.json()["spec"], node_update_spec_patch);
        let spec: NodeUpdateSpec = serde_json::from_value(spec).unwrap();
        if let Some(t) = spec.transaction
            && t.step.phase() == Phase::Finalizing
            && !t.next.is_empty()
        {
            assert!(!t.is_ending(), "{sample:?}");
            found += usize::from(sample.format == 1);
        }
    }
    assert!(found > 0, "no sample of format 1 has such a step");
}

#[test]
fn a_failed_watch_and_the_special_values_of_a_backoff_become_fields() {
    let no_packages = TransactionId::of_digest(&Sha256::digest([]));
    let stored = json!({
        "watch": { "failure": "Unfit" },
        "retry": { "failure": { "reason": "Broken", "message": "m" }, "failureCount": 0, "dueDigest": no_packages },
    });
    let expected = json!({
        "watch": { "hasFailed": true },
        "retry": {
            "failure": { "reason": "HostProblem", "message": "m" }, "failureCount": 1,
            "causeGone": true, "onlyReboot": true, "hostSuspected": true,
        },
    });
    assert_eq!(converted(&stored, node_update_spec_patch), expected);
}

#[test]
fn only_the_stored_default_of_the_reboot_timeout_is_raised() {
    let minutes = |spec: &Value| {
        let timeouts = read_manager_spec(spec).unwrap().timeouts;
        timeouts.reboot.get().as_mins()
    };

    for sample in samples("update-manager") {
        assert_eq!(minutes(&sample.json()["spec"]), 40);
    }
    assert_eq!(minutes(&json!({})), 40);
    assert_eq!(minutes(&json!({ "timeouts": { "reboot": "20m" } })), 20);
}
