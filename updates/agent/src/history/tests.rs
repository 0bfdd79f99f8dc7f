use std::fs;
use std::time::SystemTime;

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use updates_api::api::ChangeOutcome;

use super::*;
use crate::state_dir::StateDir;

const ID: &str = "0123456789abcdef";
const AT: &str = "2026-11-21T01:00:00Z";

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// Starts the installation of `packages`, and returns the `NodeUpdate` at the end of the update.
fn request(host: &Machine, packages: &Value) -> (NodeUpdate, UpdateRun) {
    let object: NodeUpdate = parse(json!({
        "metadata": {},
        "spec": { "stage": "fast", "requestedStage": "auto", "check": "", "transaction": {
            "id": ID, "packages": packages, "patches": [], "reboot": updates_api::api::Reboots::default(),
            "startedAt": AT, "phase": "Finalizing", "since": AT,
        }},
        "status": { "agentVersion": "1", "reportedAt": AT, "kernel": "6", "check": "", "packages": {
            "available": [{ "name": "ssh=2", "installed": "ssh=1", "since": AT, "security": {} }],
        }},
    }));
    let action = json!({ "kind": "install", "items": { "packages": packages }, "rules": {} });
    record_request(host, &object, &parse(action));

    let transaction = object.spec.transaction.as_ref().unwrap();
    let run = UpdateRun::of_transaction(transaction, AT.parse().unwrap());
    (object, run)
}

#[test]
fn outcomes_follow_the_package_database() {
    let root = tempfile::tempdir().unwrap();
    let host = &Machine::at(root.path());
    request(host, &json!(["bad=2", "skipped=2", "ssh=2"]));
    let mut record = StoredHistory::read(host).records.remove(0);
    assert_eq!(record.run(), None);
    assert_eq!(record.changes()[2].outcome, ChangeOutcome::Unknown);

    let attempted = parse(json!({
        "wanted": [], "removed": ["gone=1", "kept=1"],
        "changes": [{ "from": "bad=1", "to": "bad=2" }, { "to": "ssh=2" }],
    }));
    let installed = parse(json!(["ssh=2", "kept=1"]));
    record.settle_packages(&attempted, &installed, AT.parse().unwrap());
    record.settle_packages(&attempted, &installed, Timestamp::now());

    let expected = json!([
        { "from": "bad=1", "to": "bad=2", "outcome": "NotInstalled", "at": AT },
        { "to": "skipped=2", "outcome": "NotInstalled", "at": AT },
        { "from": "ssh=1", "to": "ssh=2", "outcome": "Installed", "at": AT, "security": { "since": AT } },
        { "from": "gone=1", "outcome": "Removed", "at": AT },
    ]);
    assert_eq!(json!(record.changes()), expected);
}

#[test]
fn the_host_keeps_every_version_and_a_late_failure_after_disable() {
    let root = tempfile::tempdir().unwrap();
    let host = &Machine::at(root.path());
    let libraries = (0..300).map(|number| format!("lib{number}=2"));
    let (object, run) = request(host, &libraries.chain(["ssh=2".into()]).collect());
    let mut history = vec![run];
    record_result(host, &object, &mut history);

    history.push(UpdateRun {
        transaction: "fedcba9876543210".parse().unwrap(),
        ..history[0].clone()
    });
    history[0].failure = parse(json!({ "reason": "InstallFailed", "message": "no", "at": AT }));
    record_result(host, &object, &mut history);
    assert_eq!([0, 1].map(|i| history[i].changes.len()), [100, 0]);
    assert!(history[0].changes_omitted && history[0].changes[0].security.is_some());

    StateDir::of(host).clear().unwrap();
    let records = StoredHistory::read(host).records;
    let run = records[0].run().unwrap();
    assert_eq!((records.len(), run.changes.len()), (1, 301));
    assert!(run.failure.is_some() && !run.changes_omitted);
}

#[test]
fn a_damaged_record_is_reported_and_the_oldest_record_makes_room() {
    let root = tempfile::tempdir().unwrap();
    let host = &Machine::at(root.path());
    let counts = || {
        request(host, &json!(["ssh=2"]));
        let history = StoredHistory::read(host);
        (history.records.len(), history.errors.len())
    };
    assert_eq!(counts(), (1, 0));

    let old = fs::File::create(root.path().join("var/log/smartup/updates/old.json")).unwrap();
    assert_eq!(counts(), (1, 1));

    old.set_len(store::MAX_BYTES).unwrap();
    old.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert_eq!(counts(), (1, 0));
}

#[test]
fn only_a_failed_update_keeps_the_end_of_the_output_without_secrets() {
    let output = "Unpacking ssh (2) ...\n".repeat(150)
        + "Get:1 https://me:s3cret@repo/s3cret/ssh.deb?s3cret\n\
           \u{1b}[1mDB_PASSWORD=s3cret\nE: dpkg failed";
    let failure = json!({ "reason": "InstallFailed", "message": "no", "at": AT });

    let finish = |failure: &Value| {
        let root = tempfile::tempdir().unwrap();
        let host = &Machine::at(root.path());
        let (object, mut run) = request(host, &json!(["ssh=2"]));
        record_output(host, Some(&run.transaction), &output);

        let earlier = UpdateRun {
            transaction: "fedcba9876543210".parse().unwrap(),
            output: Some("earlier".into()),
            ..run.clone()
        };
        run.failure = parse(failure.clone());
        let mut history = [run, earlier];
        record_result(host, &object, &mut history);

        let stored = StoredHistory::read(host).records.remove(0);
        assert_eq!(stored.output(), history[0].output.as_deref());
        history.map(|run| run.output)
    };

    assert_eq!(finish(&Value::Null), [None, Some("earlier".to_owned())]);

    let [kept, earlier] = finish(&failure);
    let kept = kept.unwrap();
    assert_eq!(earlier, None);
    assert!(
        kept.starts_with("Unpacking") && kept.len() <= 2048,
        "{kept}"
    );
    let end = "Get:1 https://repo…\n[1mDB_PASSWORD=(redacted)\nE: dpkg failed";
    assert!(kept.ends_with(end), "{kept}");
}
