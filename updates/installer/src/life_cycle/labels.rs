//! Determines which smart update labels of a node were set by smartup. This module does no I/O.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use updates_api::names;

/// The smart update labels of a node, grouped by field manager.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UpdateLabels {
    /// The keys of the labels that smartup has set.
    pub ours: Vec<String>,
    /// The key and the field manager of each label that another client has set.
    pub others: Vec<(String, String)>,
}

/// Groups the smart update labels of a node by the field manager that owns each label. See
/// `managedFields` in "Server-Side Apply" in the Kubernetes documentation.
pub fn classify_labels(meta: &ObjectMeta) -> UpdateLabels {
    let mut found = UpdateLabels::default();
    let prefix = format!("{}/", names::GROUP);

    for label in meta
        .labels
        .iter()
        .flatten()
        .map(|(name, _)| name)
        .filter(|l| l.starts_with(&prefix))
    {
        let field = format!("f:{label}");
        let entries = meta.managed_fields.iter().flatten().filter(|m| {
            let owned = m.fields_v1.as_ref().map(|f| &f.0["f:metadata"]["f:labels"]);
            owned.is_some_and(|labels| labels.get(&field).is_some())
        });
        let owners: Vec<&str> = entries.filter_map(|m| m.manager.as_deref()).collect();

        if owners.contains(&names::FIELD_MANAGER) {
            found.ours.push(label.clone());
        } else {
            found.others.push((
                label.clone(),
                owners
                    .first()
                    .copied()
                    .unwrap_or("an unknown client")
                    .to_owned(),
            ));
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_smart_update_labels_by_field_manager() {
        let field = |manager: &str, label: &str| json!({"manager": manager, "operation": "Update", "fieldsV1": {"f:metadata": {"f:labels": {format!("f:{label}"): {}}}}});
        let meta: ObjectMeta = serde_json::from_value(json!({
            "labels": {names::POLICY_LABEL: "fast", names::SUSPEND_LABEL: "", "maintenance.virtuozzo.io/x": "", "mine": "1"},
            "managedFields": [field("smartup", names::POLICY_LABEL), field("kubectl-label", names::SUSPEND_LABEL), field("smartup", "mine")],
        }))
        .unwrap();
        let others = [
            (names::SUSPEND_LABEL, "kubectl-label"),
            ("maintenance.virtuozzo.io/x", "an unknown client"),
        ];
        let others = others
            .map(|(l, owner)| (l.to_owned(), owner.to_owned()))
            .to_vec();
        assert_eq!(
            classify_labels(&meta),
            UpdateLabels {
                ours: vec![names::POLICY_LABEL.to_owned()],
                others
            }
        );
    }
}
