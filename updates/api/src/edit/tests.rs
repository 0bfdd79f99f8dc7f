use std::collections::BTreeMap;

use kubernetes_fake_api::apply_merge_patch;
use proptest::prelude::*;

use super::*;
use crate::names::{BANS_ANNOTATION, POLICY_LABEL, SUSPEND_ANNOTATION};

const NOW: &str = "2027-01-01T00:00:00Z";

fn edit_now(manager: &Value, edits: &[ManagerEdit]) -> Result<EditResult, EditRefusal> {
    apply_edits(manager, edits, NOW.parse().unwrap())
}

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
    let edited = edit_now(&manager(), &edits).unwrap();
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
        "annotations": {
          "maintenance.virtuozzo.io/bans": "123-4-r5 bash=5.2.15-2+b8",
          "maintenance.virtuozzo.io/suspend": "true"
        },
        "resourceVersion": "17"
      },
      "spec": {
        "bannedPackages": []
      }
    }
    "#);
}

#[test]
fn an_unban_names_another_ban_of_the_same_version() {
    let edits = [ban("ssl:amd64=2"), ban("ssl=2"), unban("ssl=2")];
    let edited = edit_now(&manager(), &edits).unwrap();
    assert_eq!(
        edited.messages.last().unwrap(),
        "removed the ban ssl=2, but the ban ssl:amd64=2 still withholds it"
    );
}

#[test]
fn edits_without_effect_produce_no_patch() {
    for edits in [
        vec![],
        vec![ManagerEdit::Resume],
        vec![ManagerEdit::Suspend, ManagerEdit::Resume],
        vec![ban("123-4-r5"), unban("123-4-r5")],
    ] {
        assert_eq!(
            edit_now(&manager(), &edits).unwrap().patch,
            None,
            "{edits:?}"
        );
    }
}

#[test]
fn edits_a_manager_with_a_null_spec() {
    let edited = edit_now(
        &json!({ "metadata": { "resourceVersion": "1" }, "spec": null }),
        &[ban("1-2-r3")],
    )
    .unwrap();
    assert_eq!(
        edited.patch,
        Some(
            json!({ "metadata": { "resourceVersion": "1", "annotations": { BANS_ANNOTATION: "1-2-r3" } } })
        )
    );
}

#[test]
fn the_emergency_stop_works_with_an_invalid_spec() {
    let manager = json!({ "spec": { "maxUnavailable": "many", "suspend": "perhaps" } });
    let edited = edit_now(&manager, &[ManagerEdit::SuspendAndAbort]).unwrap();
    let spec = StoredSpec::in_force(&merged(manager, edited.patch.as_ref())).valid;
    assert!(spec.suspend && spec.suspension.abort);
}

#[test]
fn refused_edits_have_a_message_and_a_hint() {
    let refusal_text = |e: ManagerEdit| {
        let refusal = edit_now(&manager(), &[ManagerEdit::Suspend, e]).unwrap_err();
        format!(
            "{refusal}\n  hint: {}",
            refusal.hint().as_deref().unwrap_or("none")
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
            if let Ok(edited) = edit_now(&one_by_one, std::slice::from_ref(&edit)) {
                one_by_one = merged(one_by_one, edited.patch.as_ref());
                accepted.push(edit);
            }
        }
        let edited = edit_now(&manager(), &accepted).unwrap();
        let at_once = merged(manager(), edited.patch.as_ref());
        let settings = |manager: &Value| StoredSpec::in_force(manager).valid;
        prop_assert_eq!(settings(&at_once), settings(&one_by_one));
        prop_assert_eq!(edited.messages.len(), accepted.len());
        prop_assert_eq!(&at_once["spec"]["unknown"], 1);
        prop_assert_eq!(&at_once["spec"]["maintenanceWindows"], &manager()["spec"]["maintenanceWindows"]);
    }
}

/// Returns an `UpdateManager` in which the field manager `owner` has set `spec`, which has the `fields`.
fn installed_by(owner: &str, spec: &Value, fields: &Value) -> Value {
    let entry = json!({ "manager": owner, "fieldsV1": { "f:spec": fields } });
    json!({ "metadata": { "managedFields": [entry] }, "spec": spec })
}

fn after(manager: &Value, edits: &[ManagerEdit]) -> Value {
    let edited = edit_now(manager, edits).unwrap();
    merged(manager.clone(), edited.patch.as_ref())
}

#[test]
fn commands_leave_the_spec_to_a_tool() {
    use ManagerEdit::{Resume, Suspend, SuspendAndAbort, SuspendUntil};
    let spec = json!({
        "suspend": false,
        "suspension": { "abort": true, "until": "2020-01-01T00:00:00Z" },
        "bannedPackages": ["aa=1"],
    });
    let fields = json!({
        "f:suspend": {},
        "f:suspension": { "f:abort": {}, "f:until": {} },
        "f:bannedPackages": { r#"v:"aa=1""#: {} },
    });
    let mut manager = installed_by("helm", &spec, &fields);

    for (edit, is_suspended, bans) in [
        (SuspendAndAbort, true, 1),
        (Resume, false, 1),
        (Suspend, true, 1),
        (ban("bb=1"), true, 2),
        (
            SuspendUntil("2028-01-01T00:00:00Z".parse().unwrap()),
            true,
            2,
        ),
        (unban("bb=1"), true, 1),
        (Resume, false, 1),
    ] {
        manager = after(&manager, std::slice::from_ref(&edit));
        assert_eq!(manager["spec"], spec, "{edit:?}");

        let in_force = StoredSpec::in_force(&manager).valid;
        assert_eq!(in_force.is_suspended(NOW.parse().unwrap()), is_suspended);
        assert_eq!(in_force.banned_packages.len(), bans);
    }
}

#[test]
fn a_stop_and_a_ban_outlast_the_same_entries_in_the_spec() {
    let spec =
        json!({ "suspend": true, "suspension": { "abort": true }, "bannedPackages": ["aa=1"] });
    let edits = [
        ManagerEdit::SuspendAndAbort,
        ManagerEdit::Suspend,
        ban("aa=1"),
    ];

    let mut manager = after(&json!({ "spec": spec }), &edits);
    manager["spec"] = json!({});
    assert_eq!(
        StoredSpec::in_force(&manager).valid,
        StoredSpec::parse(&spec).valid
    );
}

#[test]
fn only_the_entries_of_a_tool_cannot_be_changed() {
    let end = "2028-01-01T00:00:00Z";
    let cases = [
        (
            json!({ "suspend": true }),
            json!({ "f:suspend": {} }),
            ManagerEdit::Resume,
        ),
        (
            json!({ "suspend": true }),
            json!({ "f:suspend": {} }),
            ManagerEdit::SuspendUntil(end.parse().unwrap()),
        ),
        (
            json!({ "suspension": { "until": end } }),
            json!({ "f:suspension": { "f:until": {} } }),
            ManagerEdit::Resume,
        ),
        (
            json!({ "bannedPackages": ["aa=1"] }),
            json!({ "f:bannedPackages": { r#"v:"aa=1""#: {} } }),
            unban("aa=1"),
        ),
        (
            json!({ "approved": { "patches": ["1-2-r3"] } }),
            json!({ "f:approved": { "f:patches": { r#"v:"1-2-r3""#: {} } } }),
            ManagerEdit::Approve("aa=1".parse().unwrap()),
        ),
    ];

    let refusals = cases.map(|(spec, fields, edit)| {
        let edits = [edit];
        for person in ["smartup", "kubectl-edit", "kubectl"] {
            assert_ne!(
                after(&installed_by(person, &spec, &fields), &edits)["spec"],
                spec
            );
        }

        let other_fields =
            json!({ "f:approved": { ".": {} }, "f:bannedPackages": { r#"v:"bb=1""#: {} } });
        assert_ne!(
            after(&installed_by("helm", &spec, &other_fields), &edits)["spec"],
            spec
        );

        let refusal = edit_now(&installed_by("helm", &spec, &fields), &edits).unwrap_err();
        refusal.to_string()
    });
    insta::assert_snapshot!(refusals.join("\n"), @"
    cannot resume updates: helm manages spec.suspend of the UpdateManager
    cannot resume updates at Sat 2028-01-01 00:00 UTC: helm manages spec.suspend of the UpdateManager
    cannot resume updates: helm manages spec.suspension.until of the UpdateManager
    cannot unban aa=1: helm manages spec.bannedPackages of the UpdateManager
    cannot approve aa=1: helm manages spec.approved of the UpdateManager
    ");
}

#[test]
fn resume_ends_the_emergency_stop_in_both_places() {
    let stopped = json!({
        "metadata": { "annotations": { SUSPEND_ANNOTATION: "abort", "other": "" } },
        "spec": { "suspend": true, "suspension": { "abort": true } },
    });
    let resumed = after(&stopped, &[ManagerEdit::Resume]);
    assert_eq!(resumed["metadata"]["annotations"], json!({ "other": "" }));
    assert_eq!(
        resumed["spec"],
        json!({ "suspend": false, "suspension": { "abort": false } })
    );
}

#[test]
fn approvals_are_appended_once() {
    let boot: crate::BootId = "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab".parse().unwrap();
    let edits = ["bash-5-1.noarch", "1-2-r3"].map(|i| ManagerEdit::Approve(i.parse().unwrap()));
    let edits = [edits.to_vec(), vec![ManagerEdit::ApproveReboot(boot)]].concat();
    let before =
        json!({ "spec": { "approved": { "packages": ["a-1-1.noarch"], "patches": ["1-2-r3"] } } });
    let edited = edit_now(&before, &edits).unwrap();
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
    let edited = edit_now(&before, &[ManagerEdit::Resume, approve]).unwrap();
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
    let in_force = |manager: &Value| {
        let spec = StoredSpec::in_force(manager).valid;
        (spec.suspend, spec.suspension_end())
    };
    let timed = after(
        &json!({ "spec": { "suspend": true } }),
        &[ManagerEdit::SuspendUntil(end)],
    );
    assert_eq!(in_force(&timed), (false, Some(end)));
    assert_eq!(
        in_force(&after(&timed, &[ManagerEdit::Resume])),
        (false, None)
    );

    let stopped = after(&timed, &[ManagerEdit::SuspendAndAbort]);
    let refusal = apply_edits(&stopped, &[ManagerEdit::SuspendUntil(end)], end);
    assert_eq!(refusal, Err(EditRefusal::Stopped));

    let indefinite = after(&timed, &[ManagerEdit::Suspend]);
    assert_eq!(in_force(&indefinite), (true, None));
    assert_eq!(after(&indefinite, &[ManagerEdit::SuspendUntil(end)]), timed);

    let label = |value: &str, edit| {
        let labels = [(SUSPEND_LABEL.to_owned(), value.to_owned())].into();
        edit_labels("h1", &labels, edit).patch.unwrap()["metadata"]["labels"][SUSPEND_LABEL].clone()
    };
    let timed = "until-20270104T080000Z";
    assert_eq!(label("", NodeEdit::SuspendUntil(end)), timed);
    assert_eq!(label(timed, NodeEdit::Suspend), "");
}
