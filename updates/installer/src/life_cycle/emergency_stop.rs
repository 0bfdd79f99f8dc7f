//! Applies the emergency stop for the commands that must not meet a running update.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Client, CustomResourceExt as _};
use serde_json::json;
use system::{Result, RetryPolicy};
use updates_api::api::{NodeUpdate, UpdateManager};
use updates_api::{Suspension, migration, names};

/// The time for which a restored API server may fail the requests.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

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
    let manager = match api.patch(names::INSTANCE, &params, &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(false),
        other => other?,
    };

    // A snapshot of format 1 also restores the operator of that format.
    if migration::has_crd_of_format_1(&manager.data["spec"]) {
        let spec = json!({ "spec": { "suspend": true, "suspension": { "abort": true } } });
        api.patch(names::INSTANCE, &params, &Patch::Merge(spec))
            .await?;
    }
    Ok(true)
}

/// Stops updates in a restored cluster, which has lost the bans and the suspensions since the snapshot.
/// `connect` creates the client for each attempt. Returns the message for the user, or
/// `None` if the cluster has no operator.
///
/// A failure is only reported, because it must not keep the other servers from rejoining.
pub async fn stop_after_restore(connect: impl AsyncFn() -> Result<Client>) -> Option<String> {
    let attempt = || async {
        let client = connect().await?;
        stop_own_operator(&client).await
    };
    let result = RetryPolicy::every(Duration::from_secs(1))
        .with_timeout(RESTORE_TIMEOUT)
        .run(attempt, |_| true)
        .await;

    match result {
        Ok(false) => None,
        Ok(true) => Some(
            "suspended updates, because the snapshot lacks later bans and suspensions. Check \
             `smartup updates status --bans`, and then run `smartup updates resume`"
                .into(),
        ),
        Err(error) => Some(format!(
            "{}. The snapshot lacks later bans and suspensions, so run `smartup updates suspend \
             --abort` now",
            error.chain()
        )),
    }
}

/// Returns false without smartup's operator. A vendor's operator would ignore the annotation.
async fn stop_own_operator(client: &Client) -> Result<bool> {
    let failure = |error| kubernetes::api_failure("cannot suspend updates", &error);
    let crds = Api::<CustomResourceDefinition>::all(client.clone());
    let crd = crds.get_metadata_opt(NodeUpdate::crd_name()).await;

    Ok(crd.map_err(failure)?.is_some() && stop_updates(client).await.map_err(failure)?)
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use updates_api::StoredSpec;

    use super::*;

    const MANAGER: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/updatemanagers/default";

    #[tokio::test]
    async fn the_operator_of_format_1_is_stopped_through_its_spec() {
        for sample in integration_formats::samples("update-manager") {
            let api = FakeApi::default();
            api.put(MANAGER, sample.json());
            assert!(stop_updates(&api.client()).await.unwrap());

            let spec = StoredSpec::parse(&api.get(MANAGER).unwrap()["spec"]).valid;
            assert_eq!(spec.is_stopped(), sample.format == 1, "{sample:?}");
        }
    }

    #[tokio::test]
    async fn only_smartups_own_operator_is_stopped() {
        let api = FakeApi::default();
        api.put(MANAGER, json!({ "spec": { "suspend": false } }));
        assert!(!stop_own_operator(&api.client()).await.unwrap());

        let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        api.put(&format!("{crds}/{}", NodeUpdate::crd_name()), json!({}));
        assert!(stop_own_operator(&api.client()).await.unwrap());

        let stored = api.get(MANAGER).unwrap();
        let spec = StoredSpec::in_force(&stored).valid;
        assert!(spec.suspend && spec.suspension.abort);
        assert_eq!(stored["spec"], json!({ "suspend": false }));

        api.fail("PATCH", MANAGER, 500);
        assert!(stop_own_operator(&api.client()).await.is_err());
    }
}
