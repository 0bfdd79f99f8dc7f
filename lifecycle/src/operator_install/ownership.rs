//! Detects objects of users and other tools in a namespace that is about to be deleted. This module
//! does no I/O.

use kube::api::ObjectMeta;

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

/// Returns true if a Secret contains the token of a service account.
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
