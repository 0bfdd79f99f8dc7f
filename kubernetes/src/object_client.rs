//! The Kubernetes client for objects of any kind, which applies the user's manifests and the
//! operator's manifest.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kube::Client;
use kube::api::{
    Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams,
};
use kube::discovery::{Scope, pinned_kind};
use kube::error::DiscoveryError;
use serde::Serialize;

type ServedKinds = HashMap<GroupVersionKind, (ApiResource, Scope)>;

/// A client for objects of any kind. The caller decides whether to retry a failed request.
pub struct ObjectClient {
    client: Client,
    field_manager: &'static str,
    /// The kinds that have been discovered. A missing kind is not cached, because a CRD can add the
    /// kind at any time.
    served: Mutex<ServedKinds>,
}

impl ObjectClient {
    pub fn new(client: Client, field_manager: &'static str) -> Self {
        Self {
            client,
            field_manager,
            served: Mutex::default(),
        }
    }

    fn served(&self) -> MutexGuard<'_, ServedKinds> {
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the API resource and the scope of a kind, or `None` if the API does not serve the
    /// kind.
    pub async fn served_kind(
        &self,
        gvk: &GroupVersionKind,
    ) -> kube::Result<Option<(ApiResource, Scope)>> {
        if let Some(known) = self.served().get(gvk) {
            return Ok(Some(known.clone()));
        }

        let found = discover_kind(&self.client, gvk).await?;
        if let Some(kind) = &found {
            self.served().insert(gvk.clone(), kind.clone());
        }
        Ok(found)
    }

    /// Returns the API for a kind in a namespace, or `None` if the API does not serve the kind. As
    /// in kubectl, the namespace defaults to `default`, and a cluster-scoped kind ignores it.
    pub async fn api(
        &self,
        gvk: &GroupVersionKind,
        namespace: Option<&str>,
    ) -> kube::Result<Option<Api<DynamicObject>>> {
        let Some((resource, scope)) = self.served_kind(gvk).await? else {
            return Ok(None);
        };

        let client = self.client.clone();
        Ok(Some(match scope {
            Scope::Cluster => Api::all_with(client, &resource),
            Scope::Namespaced => {
                Api::namespaced_with(client, namespace.unwrap_or("default"), &resource)
            }
        }))
    }

    /// Applies `content` with a forced server-side apply, and returns the resulting object.
    /// Overwrites the fields in `content` even if another field manager owns them.
    pub async fn apply(
        &self,
        api: &Api<DynamicObject>,
        name: &str,
        content: &(impl Serialize + Debug),
        dry_run: bool,
    ) -> kube::Result<DynamicObject> {
        let mut params = PatchParams::apply(self.field_manager).force();
        params.dry_run = dry_run;
        api.patch(name, &params, &Patch::Apply(content)).await
    }
}

/// Deletes an object. Returns false if the object does not exist.
pub async fn delete_if_present(
    api: &Api<DynamicObject>,
    name: &str,
    params: &DeleteParams,
) -> kube::Result<bool> {
    match api.delete(name, params).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        Err(error) => Err(error),
    }
}

async fn discover_kind(
    client: &Client,
    gvk: &GroupVersionKind,
) -> kube::Result<Option<(ApiResource, Scope)>> {
    match pinned_kind(client, gvk).await {
        Ok((resource, capabilities)) => Ok(Some((resource, capabilities.scope))),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(kube::Error::Discovery(
            DiscoveryError::MissingKind(_)
            | DiscoveryError::MissingResource(_)
            | DiscoveryError::EmptyApiGroup(_),
        )) => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    /// Discovers the kind `ValidatingAdmissionPolicy` from a fake API that responds with `code` and
    /// `body` for admissionregistration.k8s.io/v1.
    async fn discover_policy(code: u16, body: Value) -> kube::Result<Option<(ApiResource, Scope)>> {
        let service = tower::service_fn(move |request: Request<Body>| {
            assert_eq!(
                request.uri().path(),
                "/apis/admissionregistration.k8s.io/v1"
            );
            let response = Response::builder()
                .status(code)
                .body(Body::from(body.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        discover_kind(
            &Client::new(service, "default"),
            &GroupVersionKind::gvk(
                "admissionregistration.k8s.io",
                "v1",
                "ValidatingAdmissionPolicy",
            ),
        )
        .await
    }

    #[tokio::test]
    async fn discovery_finds_only_a_kind_that_the_api_serves() {
        let resource = |plural: &str, kind: &str| json!({ "name": plural, "singularName": "", "namespaced": false, "kind": kind, "verbs": ["get"] });
        let list = |more: &[Value]| {
            let hooks = [resource(
                "validatingwebhookconfigurations",
                "ValidatingWebhookConfiguration",
            )];
            let all: Vec<_> = hooks.iter().chain(more).collect();
            json!({ "kind": "APIResourceList", "groupVersion": "admissionregistration.k8s.io/v1", "resources": all })
        };
        let policies = resource("validatingadmissionpolicies", "ValidatingAdmissionPolicy");
        let (found, scope) = discover_policy(200, list(&[policies]))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (found.plural.as_str(), scope),
            ("validatingadmissionpolicies", Scope::Cluster)
        );
        assert!(
            discover_policy(200, list(&[])).await.unwrap().is_none(),
            "the API serves the group, but not the kind"
        );
        let failure = |code: u16| json!({ "kind": "Status", "metadata": {}, "status": "Failure", "message": "no", "reason": "", "code": code });
        assert!(discover_policy(404, failure(404)).await.unwrap().is_none());
        assert!(
            discover_policy(503, failure(503)).await.is_err(),
            "an unavailable API does not mean that the object is absent"
        );
    }
}
