//! Merge patches that write the planner's decisions to the API.

use std::cmp::Reverse;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use updates_api::api::NodeUpdateSpec;
use updates_api::edit::{EditRefusal, ManagerEdit, apply_edits};
use updates_api::names::BANS_ANNOTATION;
use updates_api::{ban_notes, diff_patch};

use crate::plan::Ban;

/// Returns the merge patch (RFC 7396) that changes the spec `before` into `after`, with `null` for
/// removed fields. Returns `None` if the specs are equal.
pub fn spec_patch(before: &NodeUpdateSpec, after: &NodeUpdateSpec) -> Option<Value> {
    let before = serde_json::to_value(before).unwrap_or_default();
    let after = serde_json::to_value(after).unwrap_or_default();
    diff_patch(&before, &after).map(|spec| json!({ "spec": spec }))
}

/// Maximum size of the annotation that records the author, time and reason of each automatic ban,
/// in bytes. The API server accepts 256 KiB for all annotations of an object (apimachinery,
/// `TotalAnnotationSizeLimitB`), and kubectl stores a copy of the whole spec in an annotation.
const MAX_NOTES_BYTES: usize = 64 * 1024;

/// Returns the merge patch that adds an automatic ban to an `UpdateManager`, or
/// `None` if all items are already banned.
///
/// The patch includes the resource version of `manager`, so concurrent edits are not lost. The
/// patch also updates an annotation that records the author, time and reason of each ban. Notes of
/// manually removed bans are dropped. If the notes exceed the size limit, the oldest notes are
/// dropped.
///
/// # Errors
/// Fails if an edit is refused, which does not happen for bans.
pub fn bans_patch(
    manager: &Value,
    ban: &Ban,
    now: Timestamp,
) -> Result<Option<Value>, EditRefusal> {
    let edits: Vec<_> = ban.bans.iter().cloned().map(ManagerEdit::Ban).collect();
    let Some(mut patch) = apply_edits(manager, &edits)?.patch else {
        return Ok(None);
    };

    let mut notes = ban_notes(manager);
    for item in &ban.bans {
        let note = json!({
            "by": "smartup",
            "node": ban.node,
            "at": now.to_string(),
            "reason": ban.message,
        });
        notes.insert(item.to_string(), note);
    }

    write_notes(&mut patch, newest_notes(notes, MAX_NOTES_BYTES));
    Ok(Some(patch))
}

fn write_notes(patch: &mut Value, notes: Map<String, Value>) {
    if let Some(metadata) = patch
        .pointer_mut("/metadata")
        .and_then(Value::as_object_mut)
    {
        metadata.insert(
            "annotations".into(),
            json!({ BANS_ANNOTATION: Value::Object(notes).to_string() }),
        );
    }
}

/// The time in the note on an automatic ban.
#[derive(Deserialize)]
struct NoteTime {
    at: Timestamp,
}

/// Returns the time of the ban that a note records.
fn noted_at(note: &Value) -> Option<Timestamp> {
    Some(NoteTime::deserialize(note).ok()?.at)
}

/// Returns the newest ban notes that together fit into `max_bytes` as JSON. A note without a time
/// counts as the oldest.
fn newest_notes(notes: Map<String, Value>, max_bytes: usize) -> Map<String, Value> {
    let mut notes: Vec<_> = notes.into_iter().collect();
    notes.sort_by_key(|(_, note)| Reverse(noted_at(note)));
    let mut used = 0;
    notes
        .into_iter()
        .take_while(|(item, note)| {
            // The 4 extra bytes are the quotes around the item, a colon and a comma.
            used += item.len() + note.to_string().len() + 4;
            used <= max_bytes
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use k3s_fake_api::apply_merge_patch;
    use updates_api::{NodePolicy, UpdateItem, UpdateStage};

    use super::*;

    #[test]
    fn spec_patch_transforms_the_old_spec_into_the_new_spec() {
        let idle = NodeUpdateSpec::new(UpdateStage::Slow, NodePolicy::Auto, "a");
        let busy: NodeUpdateSpec = serde_json::from_value(json!({
            "stage": "slow", "requestedStage": "auto", "check": "a",
            "transaction": {
                "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never", "startedAt": "2026-11-21T12:00:00Z",
                "phase": "Checking", "since": "2026-11-21T12:00:00Z", "deadline": "2026-11-21T12:05:00Z",
            },
        }))
        .unwrap();
        let patches = [(&idle, &busy), (&busy, &idle), (&busy, &busy)].map(|(from, to)| {
            let mut patched = serde_json::to_value(from).unwrap();
            let patch = spec_patch(from, to);
            apply_merge_patch(
                &mut patched,
                patch
                    .as_ref()
                    .and_then(|p| p.get("spec"))
                    .unwrap_or(&json!({})),
            );
            assert_eq!(
                &serde_json::from_value::<NodeUpdateSpec>(patched).unwrap(),
                to
            );
            patch
        });
        assert_eq!(
            (&patches[1], &patches[2]),
            (&Some(json!({ "spec": { "transaction": null } })), &None)
        );
    }

    #[test]
    fn bans_record_author_time_and_reason_and_keep_existing_bans() {
        let manager = json!({
            "metadata": { "resourceVersion": "7", "annotations": { BANS_ANNOTATION: r#"{"old-1-1.noarch":{"node":"h9"},"kept-1-1.noarch":{"node":"h8"}}"# } },
            "spec": { "bannedPackages": ["kept-1-1.noarch", "not a package"] },
        });
        let items = ["bash-5-1.noarch", "123-4-r5"]
            .map(|i| i.parse::<UpdateItem>().unwrap())
            .to_vec();
        let ban = Ban {
            bans: items,
            node: "h1".into(),
            message: "it crashed".into(),
        };
        let patch = bans_patch(&manager, &ban, "2026-11-21T12:00:00Z".parse().unwrap())
            .unwrap()
            .unwrap();
        let notes = patch
            .pointer("/metadata/annotations")
            .and_then(|a| a.get(BANS_ANNOTATION))
            .and_then(Value::as_str)
            .unwrap();
        insta::assert_snapshot!(notes.replace("},", "},\n"), @r#"
        {"123-4-r5":{"at":"2026-11-21T12:00:00Z","by":"smartup","node":"h1","reason":"it crashed"},
        "bash-5-1.noarch":{"at":"2026-11-21T12:00:00Z","by":"smartup","node":"h1","reason":"it crashed"},
        "kept-1-1.noarch":{"node":"h8"}}
        "#);
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        let spec = json!({ "bannedPackages": ["kept-1-1.noarch", "not a package", "bash-5-1.noarch"], "bannedPatches": ["123-4-r5"] });
        assert_eq!(patch["spec"], spec);
        let mut after = manager;
        apply_merge_patch(&mut after, &patch);
        assert_eq!(
            bans_patch(&after, &ban, Timestamp::UNIX_EPOCH).unwrap(),
            None,
            "existing bans need no patch"
        );
    }

    #[test]
    fn drops_the_oldest_notes_at_the_size_limit() {
        let packages: Vec<String> = (0..4000)
            .map(|n| format!("package{n}-1-1.noarch"))
            .collect();
        let note = |n: usize| json!({ "by": "smartup", "node": "h9", "at": Timestamp::from_second(n.try_into().unwrap()).unwrap().to_string() });
        let notes: Map<String, Value> = packages
            .iter()
            .enumerate()
            .map(|(n, item)| (item.clone(), note(n)))
            .collect();
        let manager = json!({
            "metadata": { "annotations": { BANS_ANNOTATION: Value::Object(notes).to_string() } },
            "spec": { "bannedPackages": packages },
        });
        let items = vec!["bash-5-1.noarch".parse::<UpdateItem>().unwrap()];
        let ban = Ban {
            bans: items,
            node: "h1".into(),
            message: "it crashed".into(),
        };
        let patch = bans_patch(&manager, &ban, "2026-11-21T12:00:00Z".parse().unwrap())
            .unwrap()
            .unwrap();
        let text = patch
            .pointer("/metadata/annotations")
            .and_then(|a| a.get(BANS_ANNOTATION))
            .and_then(Value::as_str)
            .unwrap();
        let kept: Map<String, Value> = serde_json::from_str(text).unwrap();
        assert!(
            (MAX_NOTES_BYTES - 200..=MAX_NOTES_BYTES).contains(&text.len()),
            "{}",
            text.len()
        );
        assert!(
            kept.contains_key("bash-5-1.noarch")
                && kept.contains_key(&packages[3999])
                && !kept.contains_key(&packages[0])
        );
        assert_eq!(
            patch["spec"]["bannedPackages"].as_array().unwrap().len(),
            4001,
            "all packages remain banned"
        );
    }
}
