//! Applies edits to the `UpdateManager` and to node labels without overwriting concurrent changes.

use config::MAX_NODES_IN_HINT;
use jiff::Timestamp;
use serde_json::{Value, json};
use system::{Error, Result};
use updates_api::edit::{EditRefusal, ManagerEdit, NodeEdit, apply_edits, edit_labels};
use updates_api::migration::has_crd_of_format_1;
use updates_api::names::{INSTANCE, NAMESPACE};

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
            ensure_operator_obeys(&before, patch)?;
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

/// Refuses a `patch` that stores a ban or a suspension in an annotation, which the operator of format 1 ignores.
fn ensure_operator_obeys(manager: &Value, patch: &Value) -> Result<()> {
    let annotations = patch["metadata"]["annotations"].as_object();
    let restricts = annotations.is_some_and(|all| all.values().any(|value| !value.is_null()));
    if !restricts || !has_crd_of_format_1(&manager["spec"]) {
        return Ok(());
    }

    Err(Error::refused(
        "the operator or its CRDs are of an earlier release, which ignores the bans and suspensions of this binary",
    )
    .hint(format!(
        "upgrade the operator and its CRDs, or use the smartup binary that has installed the operator. To \
         stop updates now, run `kubectl -n {NAMESPACE} patch updatemanager {INSTANCE} --type=merge -p \
         '{{\"spec\":{{\"suspend\":true,\"suspension\":{{\"abort\":true}}}}}}'`"
    )))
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

/// Returns the error for an unknown node name. The hint names the same host in `known`, or lists
/// the known names. A similar name is no suggestion, because that name belongs to another node.
pub(super) fn no_such_node(name: &str, known: &[&str]) -> Error {
    let same: Vec<_> = known.iter().filter(|k| is_same_host(name, k)).collect();
    let hint = match same.as_slice() {
        [only] => format!("did you mean {only}?"),
        _ => format!(
            "specify one of these nodes: {}",
            config::shorten_list(known, MAX_NODES_IN_HINT, ", ")
        ),
    };
    Error::invalid(format!("node {name} not found")).hint(hint)
}

/// Returns true if two names differ only in letter case, or in a domain that one name omits.
fn is_same_host(a: &str, b: &str) -> bool {
    let mut labels = a.split_terminator('.').zip(b.split_terminator('.'));
    !a.is_empty() && labels.all(|(a, b)| a.eq_ignore_ascii_case(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_ban_or_stop_is_stored_where_the_operator_ignores_it() {
        let ban = ManagerEdit::Ban("unlisted=1".parse().unwrap());
        let approval = ManagerEdit::Approve("unlisted=1".parse().unwrap());
        for sample in integration_formats::samples("update-manager") {
            let manager = sample.json();
            let is_accepted = |edit: &ManagerEdit| {
                let edits = std::slice::from_ref(edit);
                let edited = apply_edits(&manager, edits, Timestamp::UNIX_EPOCH).unwrap();
                ensure_operator_obeys(&manager, &edited.patch.unwrap()).is_ok()
            };

            for edit in [&ban, &ManagerEdit::SuspendAndAbort] {
                assert_eq!(is_accepted(edit), sample.format > 1, "{sample:?}");
            }
            assert!(is_accepted(&approval), "{sample:?}");
        }
    }

    #[test]
    fn the_hint_never_suggests_another_node() {
        let hint = |name: &str, known: &[&str]| no_such_node(name, known).hint.unwrap();
        let known = ["node1", "node2", "node3.example.com", "db.east", "db.west"];
        for (name, node) in [
            ("NODE1", "node1"),
            ("node2.example.com", "node2"),
            ("node3", "node3.example.com"),
        ] {
            assert_eq!(hint(name, &known), format!("did you mean {node}?"));
        }
        for name in ["node4", "node11", "node3.example.org", "db", "db.wets", ""] {
            assert!(hint(name, &known).starts_with("specify one"), "{name}");
        }

        assert_eq!(
            hint("db", &["n1", "n2"]),
            "specify one of these nodes: n1, n2"
        );
        let many: Vec<_> = (100..120).map(|n| format!("n{n}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        insta::assert_snapshot!(hint("x", &many), @"specify one of these nodes: n100, n101, n102, n103, n104, n105, n106, n107, n108, n109 and 10 more");
    }
}
