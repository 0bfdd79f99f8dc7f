//! The Service that shows whether a node still writes the rules for new Services.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::json;
use updates_api::names::PROBE_PORT;

/// Creates a Service that selects only `pod`, and returns its cluster IP. Returns `None` if a policy, a quota
/// or a missing permission forbids the Service. Such a cluster does not have this probe.
pub(crate) async fn create(
    api: &Api<Service>,
    name: &str,
    pod: &Pod,
) -> kube::Result<Option<IpAddr>> {
    let service = json!({
        "metadata": { "name": name, "labels": pod.metadata.labels, "ownerReferences": pod.metadata.owner_references },
        "spec": {
            "selector": pod.metadata.labels,
            "ports": [{ "port": PROBE_PORT }],
            "publishNotReadyAddresses": true,
        },
    });
    let service = serde_json::from_value(service).map_err(kube::Error::SerdeError)?;

    let params = PostParams::default();
    let mut created = api.create(&params, &service).await;
    // The Service of an interrupted round has had its rules for too long.
    if matches!(&created, Err(kube::Error::Api(status)) if status.code == 409) {
        delete(api, name).await;
        created = api.create(&params, &service).await;
    }

    match created {
        Ok(service) => Ok(service.spec.and_then(|spec| spec.cluster_ip?.parse().ok())),
        Err(kube::Error::Api(status)) if matches!(status.code, 400 | 403 | 422) => {
            tracing::debug!("cannot create the probe Service: {}", status.message);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Only logs an error. The next round replaces the Service.
pub(crate) async fn delete(api: &Api<Service>, name: &str) {
    if let Err(error) = api.delete(name, &DeleteParams::default()).await {
        tracing::warn!(
            "cannot delete the probe Service {name}: {}",
            kubernetes::describe_api_error(&error)
        );
    }
}
