//! Decides which of the operator's objects belong to smartup. This module does no I/O.

use kube::api::ObjectMeta;
use updates_api::names;

/// The findings that prevent the deletion of a namespace.
#[derive(Debug, Default)]
pub struct NamespaceContents {
    /// The kind and name of each object that a user or another tool has created in the namespace.
    pub foreign_objects: Vec<String>,
    /// The API versions whose objects cannot be listed, such as `metrics.k8s.io/v1beta1`.
    pub unavailable_apis: Vec<String>,
}

impl NamespaceContents {
    /// Returns the reason to keep the namespace, or `None` if the namespace can be deleted.
    ///
    /// While an API is unavailable, Kubernetes leaves a deleted namespace in the phase
    /// `Terminating`, and the operator cannot be installed again. The unavailable API can also
    /// hold objects of users.
    pub fn reason_to_keep(&self) -> Option<String> {
        if !self.foreign_objects.is_empty() {
            return Some(format!(
                "still contains {}",
                self.foreign_objects.join(", ")
            ));
        }
        (!self.unavailable_apis.is_empty()).then(|| {
            format!(
                "Kubernetes cannot delete a namespace while an API is unavailable: {}; check \
                 `kubectl get apiservices`, and then run `smartup disable` again",
                self.unavailable_apis.join(", ")
            )
        })
    }
}

/// Returns true if a user or another tool created a namespaced object. Returns false for objects
/// with an owner reference, for the objects that Kubernetes creates in every namespace, and for
/// transient objects such as Events and Leases.
pub fn is_foreign(kind: &str, meta: &ObjectMeta) -> bool {
    if matches!(kind, "Event" | "Lease" | "Endpoints" | "EndpointSlice")
        || meta
            .owner_references
            .as_ref()
            .is_some_and(|o| !o.is_empty())
    {
        return false;
    }
    match (kind, meta.name.as_deref()) {
        ("ServiceAccount", Some("default")) | ("ConfigMap", Some("kube-root-ca.crt")) => false,
        ("Secret", _) => !is_service_account_token(meta),
        _ => true,
    }
}

/// Returns true if smartup is a field manager of the object.
pub fn is_applied_by_smartup(meta: &ObjectMeta) -> bool {
    meta.managed_fields
        .iter()
        .flatten()
        .any(|entry| entry.manager.as_deref() == Some(names::FIELD_MANAGER))
}

fn is_service_account_token(meta: &ObjectMeta) -> bool {
    meta.annotations
        .as_ref()
        .is_some_and(|a| a.contains_key("kubernetes.io/service-account.name"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_object_of_helm_or_kubectl_does_not_belong_to_smartup() {
        for (manager, expected) in [
            ("helm", false),
            ("kubectl", false),
            (names::FIELD_MANAGER, true),
        ] {
            let meta = serde_json::json!({ "managedFields": [{ "manager": "k3s" }, { "manager": manager }] });
            assert_eq!(
                is_applied_by_smartup(&serde_json::from_value(meta).unwrap()),
                expected
            );
        }
    }

    #[test]
    fn a_namespace_is_kept_for_foreign_objects_and_unavailable_apis() {
        let mut contents = NamespaceContents::default();
        assert_eq!(contents.reason_to_keep(), None);
        contents.unavailable_apis = vec!["metrics.k8s.io/v1beta1".into()];
        let reason = contents.reason_to_keep().unwrap();
        assert!(reason.contains("unavailable: metrics.k8s.io/v1beta1"));
        contents.foreign_objects = vec!["ConfigMap mine".into()];
        let reason = contents.reason_to_keep().unwrap();
        assert_eq!(reason, "still contains ConfigMap mine");
    }

    #[test]
    fn objects_created_by_kubernetes_are_not_foreign() {
        let foreign = |kind: &str, meta: serde_json::Value| {
            is_foreign(kind, &serde_json::from_value(meta).unwrap())
        };
        assert!(
            foreign("ConfigMap", json!({"name": "mine"}))
                && foreign("Secret", json!({"name": "mine"}))
                && foreign("ServiceAccount", json!({"name": "mine"}))
        );
        assert!(
            !foreign("ConfigMap", json!({"name": "kube-root-ca.crt"}))
                && !foreign("ServiceAccount", json!({"name": "default"}))
        );
        assert!(!foreign(
            "Secret",
            json!({"name": "default-token-x", "annotations": {"kubernetes.io/service-account.name": "default"}})
        ));
        assert!(
            !foreign("Event", json!({"name": "e"}))
                && !foreign("Lease", json!({"name": "smartup-controller"}))
        );
        let owner =
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u"}]);
        assert!(
            !foreign("Pod", json!({"name": "p", "ownerReferences": owner}))
                && foreign("Pod", json!({"name": "p"}))
        );
    }
}
