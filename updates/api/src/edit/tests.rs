use std::collections::BTreeMap;

use k3s_fake_api::apply_merge_patch;
use proptest::prelude::*;

use super::*;
use crate::names::POLICY_LABEL;

const SUSPEND: &str = "suspend";

fn ban(text: &str) -> ManagerEdit {
    ManagerEdit::Ban(text.parse().unwrap())
}

fn unban(text: &str) -> ManagerEdit {
    ManagerEdit::Unban(text.parse().unwrap())
}

fn manager() -> Value {
    json!({
        "metadata": { "name": "default", "resourceVersion": "17" },
        "spec": {
            "unknown": 1,
            "maintenanceWindows": [
                { "schedule": "0  1 * * MON-FRI", "duration": "90m", "unknown": true },
                { "schedule": "not a schedule", "duration": "1h" },
                { "schedule": "0 1 * * mon-fri", "duration": "2h" },
            ],
            "bannedPackages": ["bash-4.2.46-34.vl7.x86_64"],
        },
    })
}

/// Applies a merge patch (RFC 7396) in the same way as the API server.
fn merged(mut manager: Value, patch: Option<&Value>) -> Value {
    if let Some(patch) = patch {
        apply_merge_patch(&mut manager, patch);
    }
    manager
}

#[test]
fn combines_several_edits_into_one_patch() {
    let edits = [
        ban("123-4-r5"),
        ban("bash=5.2.15-2+b8"),
        unban("bash-4.2.46-34.vl7.x86_64"),
        ban("bash=5.2.15-2+b8"),
        ManagerEdit::Suspend,
    ];
    let edited = apply_edits(&manager(), &edits).unwrap();
    insta::assert_snapshot!(edited.messages.join("\n"), @"
    123-4-r5 banned
    bash=5.2.15-2+b8 banned
    bash-4.2.46-34.vl7.x86_64 unbanned
    bash=5.2.15-2+b8 is already banned
    updates suspended for the cluster
    ");
    insta::assert_snapshot!(serde_json::to_string_pretty(&edited.patch).unwrap(), @r#"
    {
      "metadata": {
        "resourceVersion": "17"
      },
      "spec": {
        "bannedPackages": [
          "bash=5.2.15-2+b8"
        ],
        "bannedPatches": [
          "123-4-r5"
        ],
        "suspend": true
      }
    }
    "#);
}

#[test]
fn edits_without_effect_produce_no_patch() {
    for edits in [
        vec![],
        vec![ManagerEdit::Resume],
        vec![ban("bash-4.2.46-34.vl7.x86_64")],
        vec![ManagerEdit::Suspend, ManagerEdit::Resume],
        vec![ban("123-4-r5"), unban("123-4-r5")],
    ] {
        assert_eq!(
            apply_edits(&manager(), &edits).unwrap().patch,
            None,
            "{edits:?}"
        );
    }
}

#[test]
fn edits_a_manager_with_a_null_spec() {
    let edited = apply_edits(
        &json!({ "metadata": { "resourceVersion": "1" }, "spec": null }),
        &[ban("1-2-r3")],
    )
    .unwrap();
    assert_eq!(
        edited.patch,
        Some(
            json!({ "metadata": { "resourceVersion": "1" }, "spec": { "bannedPatches": ["1-2-r3"] } })
        )
    );
}

#[test]
fn the_emergency_stop_works_with_an_invalid_spec() {
    let manager = json!({ "spec": { "maxUnavailable": "many", "suspend": "perhaps" } });
    let edited = apply_edits(&manager, &[ManagerEdit::SuspendAndAbort]).unwrap();
    assert_eq!(
        edited.patch.unwrap()["spec"],
        json!({ "suspend": true, "suspension": { "abort": true } })
    );
}

#[test]
fn refused_edits_have_a_message_and_a_hint() {
    let refusal_text = |e: ManagerEdit| {
        let refusal = apply_edits(&manager(), &[ManagerEdit::Suspend, e]).unwrap_err();
        format!(
            "{refusal}\n  hint: {}",
            refusal.hint.as_deref().unwrap_or("none")
        )
    };
    let text = [unban("bash-4.2.46-35.vl7.x86_64"), unban("1-2-r3")].map(refusal_text);
    insta::assert_snapshot!(text.join("\n"), @"
    bash-4.2.46-35.vl7.x86_64 is not banned
      hint: did you mean bash-4.2.46-34.vl7.x86_64?
    1-2-r3 is not banned
      hint: none
    ");
}

#[test]
fn node_edits_patch_the_labels() {
    let none = BTreeMap::new();
    let both = BTreeMap::from([
        (SUSPEND_LABEL.to_owned(), "x".to_owned()),
        (POLICY_LABEL.to_owned(), "fast".to_owned()),
    ]);
    let all = [
        (&none, NodeEdit::Suspend),
        (&none, NodeEdit::Resume),
        (&both, NodeEdit::Suspend),
        (&both, NodeEdit::Resume),
    ];
    let text = all.map(|(labels, edit)| {
        let EditResult { patch, messages } = edit_labels("h1", labels, edit);
        format!(
            "{}: {}",
            messages.join(""),
            patch.map_or("no patch".into(), |p| p.to_string())
        )
    });
    insta::assert_snapshot!(text.join("\n"), @r#"
    h1 suspended: {"metadata":{"labels":{"maintenance.virtuozzo.io/suspend":""}}}
    h1 is not suspended individually: no patch
    h1 is already suspended: no patch
    h1 resumed: {"metadata":{"labels":{"maintenance.virtuozzo.io/suspend":null}}}
    "#);
}

fn any_edit() -> impl Strategy<Value = ManagerEdit> {
    let item = prop::sample::select(vec!["1-2-r3", "1-2-r4", "a-1-1.noarch", "bash=1", "bash=2"])
        .prop_map(|t| t.parse().unwrap());
    prop_oneof![
        Just(ManagerEdit::Suspend),
        Just(ManagerEdit::SuspendAndAbort),
        Just(ManagerEdit::Resume),
        item.clone().prop_map(ManagerEdit::Ban),
        item.prop_map(ManagerEdit::Unban),
    ]
}

proptest! {
    #[test]
    fn batched_edits_equal_sequential_edits_and_preserve_other_fields(edits in prop::collection::vec(any_edit(), 0..12)) {
        let mut one_by_one = manager();
        let mut accepted = Vec::new();
        for edit in edits {
            if let Ok(edited) = apply_edits(&one_by_one, std::slice::from_ref(&edit)) {
                one_by_one = merged(one_by_one, edited.patch.as_ref());
                accepted.push(edit);
            }
        }
        let edited = apply_edits(&manager(), &accepted).unwrap();
        let at_once = merged(manager(), edited.patch.as_ref());
        let settings = |manager: &Value| StoredSpec::parse(&manager["spec"]).valid;
        prop_assert_eq!(settings(&at_once), settings(&one_by_one));
        prop_assert_eq!(edited.messages.len(), accepted.len());
        prop_assert_eq!(&at_once["spec"]["unknown"], 1);
        prop_assert_eq!(&at_once["spec"]["maintenanceWindows"], &manager()["spec"]["maintenanceWindows"]);
    }
}

#[test]
fn suspend_with_abort_sets_both_fields_and_resume_clears_both() {
    use ManagerEdit::{Resume, Suspend, SuspendAndAbort};
    let patch = |spec: &Value, edit: ManagerEdit| {
        let edited = apply_edits(&json!({ "spec": spec }), &[edit]).unwrap();
        edited.patch.map(|patch| patch["spec"].clone())
    };
    let (active, suspended) = (json!({}), json!({ "suspend": true }));
    let aborting = json!({ "suspend": true, "suspension": { "abort": true } });
    assert_eq!(patch(&active, SuspendAndAbort).as_ref(), Some(&aborting));
    assert_eq!(
        patch(&suspended, SuspendAndAbort),
        Some(json!({ "suspension": { "abort": true } }))
    );
    assert_eq!(patch(&aborting, SuspendAndAbort), None);
    assert_eq!(patch(&aborting, Suspend), None);
    assert_eq!(patch(&active, Resume), None);
    assert_eq!(patch(&suspended, Resume), Some(json!({ "suspend": false })));
    assert_eq!(
        patch(&aborting, Resume),
        Some(json!({ "suspend": false, "suspension": { "abort": false } }))
    );
}

#[test]
fn approvals_are_appended_once() {
    let boot: crate::BootId = "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab".parse().unwrap();
    let edits = ["bash-5-1.noarch", "1-2-r3"].map(|i| ManagerEdit::Approve(i.parse().unwrap()));
    let edits = [edits.to_vec(), vec![ManagerEdit::ApproveReboot(boot)]].concat();
    let before =
        json!({ "spec": { "approved": { "packages": ["a-1-1.noarch"], "patches": ["1-2-r3"] } } });
    let edited = apply_edits(&before, &edits).unwrap();
    let boots = json!(["6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab"]);
    assert_eq!(
        edited.patch.unwrap()["spec"],
        json!({ "approved": { "packages": ["a-1-1.noarch", "bash-5-1.noarch"], "reboots": boots } })
    );
    insta::assert_snapshot!(edited.messages.join("\n"), @"
    bash-5-1.noarch approved
    1-2-r3 is already approved
    reboot of the host with boot ID 6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab approved
    ");
}

#[test]
fn an_edit_preserves_the_rest_of_a_group() {
    let before = json!({ "spec": {
        "suspension": { "until": "2027-01-04T08:00:00Z", "storageNodes": true, "unknown": 1 },
        "approved": { "packages": ["invalid", "bash=1"] },
    } });
    let approve = ManagerEdit::Approve("bash=2".parse().unwrap());
    let edited = apply_edits(&before, &[ManagerEdit::Resume, approve]).unwrap();
    assert_eq!(
        merged(before, edited.patch.as_ref())["spec"],
        json!({
            "suspension": { "storageNodes": true, "unknown": 1 },
            "approved": { "packages": ["invalid", "bash=1", "bash=2"] },
        })
    );
}

#[test]
fn timed_and_indefinite_suspensions_replace_each_other() {
    let end: Timestamp = "2027-01-04T08:00:00Z".parse().unwrap();
    let patch = |spec: &Value, edit| {
        let edited = apply_edits(&json!({ "spec": spec }), &[edit]).unwrap();
        edited.patch.unwrap()["spec"].clone()
    };
    let indefinite = json!({ SUSPEND: true });
    let timed = patch(&indefinite, ManagerEdit::SuspendUntil(end));
    assert_eq!(
        timed,
        json!({ SUSPEND: false, "suspension": { "until": end } })
    );
    assert_eq!(patch(&timed, ManagerEdit::Suspend), indefinite);
    let resumed = patch(&timed, ManagerEdit::Resume);
    assert_eq!(resumed, json!({ "suspension": { "until": null } }));

    let label = |value: &str, edit| {
        let labels = [(SUSPEND_LABEL.to_owned(), value.to_owned())].into();
        edit_labels("h1", &labels, edit).patch.unwrap()["metadata"]["labels"][SUSPEND_LABEL].clone()
    };
    let timed = "until-20270104T080000Z";
    assert_eq!(label("", NodeEdit::SuspendUntil(end)), timed);
    assert_eq!(label(timed, NodeEdit::Suspend), "");
}
