//! Applies edits to the `UpdateManager` and to node labels without overwriting concurrent changes.

use config::MAX_NODES_IN_HINT;
use jiff::Timestamp;
use serde_json::json;
use system::{Error, Result};
use updates_api::edit::{EditRefusal, ManagerEdit, NodeEdit, apply_edits, edit_labels};
use updates_api::names::INSTANCE;

use super::objects::UpdateObjects;

/// The maximum number of attempts to patch the `UpdateManager`. An attempt is repeated only after a
/// conflict, which means that another client's change has succeeded.
const MAX_ATTEMPTS: usize = 10;

/// Applies all `edits` to the current `UpdateManager` in a single patch. Retries after a conflict.
/// `report` receives a description of each change.
///
/// # Errors
/// Refuses if a tool owns a field that would have to change. Fails if an edit is invalid, if the API
/// server rejects the patch, or if all attempts conflict.
pub async fn patch_manager(
    objects: &UpdateObjects,
    edits: &[ManagerEdit],
    report: impl Fn(&str),
) -> Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        let before = json!(objects.get_manager().await?);
        let edited =
            apply_edits(&before, edits, Timestamp::now()).map_err(|e| refusal_error(&e))?;

        if let Some(patch) = &edited.patch {
            let patched = objects.patch(&objects.managers, INSTANCE, patch).await?;
            if patched.is_none() {
                continue;
            }
        }
        report_changes(objects, &edited.messages, &report);
        return Ok(());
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

fn refusal_error(refusal: &EditRefusal) -> Error {
    let error = match refusal {
        EditRefusal::NotBanned { .. } => Error::invalid(refusal.to_string()),
        EditRefusal::Owned { .. } | EditRefusal::Stopped => Error::refused(refusal.to_string()),
    };
    match refusal.hint() {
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
