//! Reads and edits `EndpointSlices` without losing the fields of newer Kubernetes versions.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::discovery::v1::{EndpointConditions, EndpointPort};
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt as _};
use kubernetes::api_failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use system::Result;

/// An `EndpointSlice`. The type in `k8s-openapi` would drop hints such as `forNodes`.
#[derive(Debug, Clone, Deserialize, Resource)]
#[resource(inherit = k8s_openapi::api::discovery::v1::EndpointSlice)]
#[serde(rename_all = "camelCase")]
pub(super) struct EndpointSlice {
    pub(super) metadata: ObjectMeta,
    pub(super) address_type: String,
    pub(super) endpoints: Option<Vec<Endpoint>>,
    pub(super) ports: Option<Vec<EndpointPort>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Endpoint {
    pub(super) addresses: Vec<String>,
    #[serde(default)]
    pub(super) conditions: EndpointConditions,
    /// The name of the endpoint's own DNS record, for example for a pod of a `StatefulSet`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) node_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) target_ref: Option<ObjectReference>,
    #[serde(flatten)]
    other_fields: BTreeMap<String, Value>,
}

impl Endpoint {
    /// Returns true if kube-proxy sends traffic to the endpoint. The API defines an unset condition
    /// as ready.
    pub(super) fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }
}

impl EndpointSlice {
    pub(super) fn endpoints(&self) -> &[Endpoint] {
        self.endpoints.as_deref().unwrap_or_default()
    }

    pub(super) fn ports(&self) -> &[EndpointPort] {
        self.ports.as_deref().unwrap_or_default()
    }

    /// Replaces the endpoints in the API.
    ///
    /// # Errors
    /// Fails if the slice has changed since it was read, or if the API is unavailable.
    pub(super) async fn write(&self, client: &Client, endpoints: Vec<Endpoint>) -> Result<()> {
        let namespace = self.namespace().unwrap_or_default();
        let name = self.name_any();
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": self.metadata.resource_version},
            "endpoints": endpoints,
        }));

        let api = Api::<Self>::namespaced(client.clone(), &namespace);
        match api.patch(&name, &PatchParams::default(), &patch).await {
            Ok(_) => Ok(()),
            Err(error) => {
                let message = format!("cannot update EndpointSlice {namespace}/{name}");
                Err(api_failure(&message, &error))
            }
        }
    }
}
