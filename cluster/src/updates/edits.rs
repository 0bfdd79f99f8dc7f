//! Applies edits to the `UpdateManager` and to node labels without overwriting concurrent changes.

use config::json::spec_of;
use serde_json::Value;
use system::{Error, Result};
use updates_api::edit::{EditRefusal, ManagerEdit, NodeEdit, apply_edits, edit_labels};

use super::client::{UpdateObjects, object_json};

/// The maximum number of attempts to patch the `UpdateManager`. An attempt is repeated only after a
/// conflict, which means that another client's change has succeeded.
const MAX_ATTEMPTS: usize = 10;

/// Applies all `edits` to the current `UpdateManager` in a single patch. Retries after a conflict.
/// `report` receives a description of each change.
///
/// # Errors
/// Fails if an edit is invalid, if the API server rejects the patch, if all attempts conflict, or
/// if the cluster's CRD does not support a patched field.
pub async fn patch_manager(
    objects: &UpdateObjects,
    edits: &[ManagerEdit],
    report: impl Fn(&str),
) -> Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        let before = objects.read_manager_json().await?;
        let edited = apply_edits(&before, edits).map_err(refusal_error)?;

        let Some(patch) = &edited.patch else {
            report_changes(objects, &edited.messages, &report);
            return Ok(());
        };

        if let Some(after) = objects
            .patch(&objects.managers, updates_api::names::INSTANCE, patch)
            .await?
        {
            report_changes(objects, &edited.messages, &report);
            let dropped = dropped_fields(&spec_of(patch), &spec_of(&object_json(&after)?), "spec");
            return if dropped.is_empty() {
                Ok(())
            } else {
                Err(unsupported_fields_error(&dropped))
            };
        }
    }

    Err(Error::failed(format!(
        "cannot update the UpdateManager: {MAX_ATTEMPTS} attempts conflicted with concurrent changes"
    ))
    .hint("run the same command again"))
}

/// Applies `edit` to the labels of the named nodes. Validates all names before changing any node.
/// `report` receives a description of each change.
///
/// # Errors
/// Fails if a node does not exist, or if the API server rejects the change.
pub async fn patch_node_labels(
    objects: &UpdateObjects,
    names: &[String],
    edit: NodeEdit,
    report: impl Fn(&str),
) -> Result<()> {
    let nodes = objects.node_labels().await?;
    if let Some(unknown) = names.iter().find(|n| !nodes.contains_key(n.as_str())) {
        return Err(no_such_node(
            unknown,
            &nodes.keys().map(String::as_str).collect::<Vec<_>>(),
        ));
    }

    for (name, labels) in nodes.iter().filter(|(name, _)| names.contains(name)) {
        let edited = edit_labels(name, labels, edit);
        if let Some(patch) = &edited.patch {
            objects
                .patch(&objects.nodes, name, patch)
                .await?
                .ok_or_else(|| {
                    Error::failed(format!(
                        "cannot update node {name}: conflict with a concurrent change"
                    ))
                    .hint("run the same command again")
                })?;
        }
        report_changes(objects, &edited.messages, &report);
    }

    Ok(())
}

fn report_changes(objects: &UpdateObjects, changes: &[String], report: impl Fn(&str)) {
    for change in changes {
        report(&objects.describe_change(change));
    }
}

fn refusal_error(refusal: EditRefusal) -> Error {
    let error = Error::invalid(refusal.message);
    match refusal.hint {
        Some(hint) => error.hint(hint),
        None => error,
    }
}

/// Returns the error for an unknown node name. The hint suggests the most similar name in `known`,
/// or lists the known names.
pub(super) fn no_such_node(name: &str, known: &[&str]) -> Error {
    let hint = match config::nearest_word(name, known.iter().copied()) {
        Some(near) => format!("did you mean {near}?"),
        None => format!(
            "specify one of these nodes: {}",
            config::shorten_list(known, MAX_NODES_IN_HINT, ", ")
        ),
    };
    Error::invalid(format!("node {name} not found")).hint(hint)
}

/// The maximum number of node names in the hint for an unknown node.
const MAX_NODES_IN_HINT: usize = 10;

/// Returns the fields of `sent` that are missing or different in `stored`. The API server prunes
/// fields that the CRD does not define. Fields that the API server adds are ignored.
fn dropped_fields(sent: &Value, stored: &Value, path: &str) -> Vec<String> {
    match (sent, stored) {
        (Value::Object(sent), Value::Object(stored)) => sent
            .iter()
            .flat_map(|(key, value)| {
                dropped_fields(
                    value,
                    stored.get(key).unwrap_or(&Value::Null),
                    &format!("{path}.{key}"),
                )
            })
            .collect(),
        (Value::Array(sent), Value::Array(stored)) if sent.len() == stored.len() => sent
            .iter()
            .zip(stored)
            .enumerate()
            .flat_map(|(i, (sent, stored))| dropped_fields(sent, stored, &format!("{path}[{i}]")))
            .collect(),
        _ if sent == stored => Vec::new(),
        _ => vec![format!("{path}: {sent}")],
    }
}

fn unsupported_fields_error(dropped: &[String]) -> Error {
    let error = Error::failed(format!(
        "the UpdateManager CRD of this cluster does not support these fields: {}",
        dropped.join(", ")
    ));
    if dropped.iter().any(|l| l.contains(".timeZone")) {
        error.hint(
            "convert the schedule to the operator's time zone (usually UTC). Then add the \
             converted window without --time-zone, and remove the original window with \
             `smartup updates window remove`",
        )
    } else {
        error.hint("run `smartup updates status -o yaml` to see the saved settings")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn detects_fields_that_the_crd_prunes() {
        let sent = json!({
            "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h", "timeZone": "Europe/Berlin" }],
            "suspend": true, "bannedPatches": [],
        });
        assert_eq!(dropped_fields(&sent, &sent, "spec"), [""; 0]);
        let mut stored = sent.clone();
        stored["vendors"] = json!(1);
        stored["maintenanceWindows"][0]["name"] = json!("defaulted");
        assert_eq!(dropped_fields(&sent, &stored, "spec"), [""; 0]);
        stored["maintenanceWindows"][0]
            .as_object_mut()
            .unwrap()
            .remove("timeZone");
        stored.as_object_mut().unwrap().remove("suspend");
        let e = unsupported_fields_error(&dropped_fields(&sent, &stored, "spec"));
        insta::assert_snapshot!(format!("{}\nhint: {}", e.chain(), e.hint.unwrap()), @r#"
        the UpdateManager CRD of this cluster does not support these fields: spec.maintenanceWindows[0].timeZone: "Europe/Berlin", spec.suspend: true
        hint: convert the schedule to the operator's time zone (usually UTC). Then add the converted window without --time-zone, and remove the original window with `smartup updates window remove`
        "#);
    }

    #[test]
    fn the_hint_suggests_the_most_similar_node() {
        let hint = |name: &str, known: &[&str]| no_such_node(name, known).hint.unwrap();
        assert_eq!(
            hint("node1.exmaple.local", &["node1.example.local", "n2"]),
            "did you mean node1.example.local?"
        );
        assert_eq!(
            hint("db", &["n1", "n2"]),
            "specify one of these nodes: n1, n2"
        );
        let many: Vec<_> = (100..120).map(|n| format!("n{n}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        insta::assert_snapshot!(hint("x", &many), @"specify one of these nodes: n100, n101, n102, n103, n104, n105, n106, n107, n108, n109 and 10 more");
    }

    #[test]
    fn the_only_window_is_converted_in_the_order_of_the_hint() {
        let window = |schedule: &str| json!({ "schedule": schedule, "duration": "1h30m" });
        let manager = json!({ "spec": { "maintenanceWindows": [window("0 1 * * *")] } });
        let error = unsupported_fields_error(&["spec.maintenanceWindows[0].timeZone".into()]);
        let hint = error.hint.unwrap();

        let add = ManagerEdit::AddWindow(serde_json::from_value(window("0 0 * * *")).unwrap());
        let remove = ManagerEdit::RemoveWindow {
            selector: updates_api::edit::WindowSelector {
                schedule: "0 1 * * *".parse().unwrap(),
                duration: None,
                time_zone: None,
            },
            any_time: false,
        };
        let mut steps = [("add the", add), ("remove the", remove)];
        steps.sort_by_key(|(words, _)| hint.find(*words).unwrap());
        let edited = apply_edits(&manager, &steps.map(|(_, edit)| edit)).unwrap();

        assert_eq!(
            edited.patch.unwrap()["spec"]["maintenanceWindows"],
            json!([window("0 0 * * *")])
        );
    }
}
