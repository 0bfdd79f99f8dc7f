//! Applies the emergency stop for the commands that must not meet a running update.

use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use serde_json::json;
use updates_api::api::UpdateManager;
use updates_api::{Suspension, names};

/// Does what `smartup updates suspend --abort` does. Returns false if no `UpdateManager` exists.
pub(super) async fn stop_updates(client: &Client) -> kube::Result<bool> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), names::NAMESPACE, &resource);
    let params = PatchParams {
        field_manager: Some(names::FIELD_MANAGER.into()),
        ..PatchParams::default()
    };

    let annotations = json!({ names::SUSPEND_ANNOTATION: Suspension::Abort.to_string() });
    let patch = Patch::Merge(json!({ "metadata": { "annotations": annotations } }));
    match api.patch(names::INSTANCE, &params, &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        other => other.map(|_| true),
    }
}
