//! Publishes the rollout status of this cluster for downstream clusters, which are updated later.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use updates_api::api::{GroupStatus, PublishedRolloutStatus};
use updates_api::names;

/// The `ConfigMap` key that contains the rollout status as JSON.
pub(super) const STATUS_KEY: &str = "status";
/// The interval after which an unchanged rollout status is written again. Downstream clusters use
/// the timestamp as a heartbeat.
const REPUBLISH_INTERVAL: Duration = Duration::from_mins(30);

/// A publisher that writes the rollout status of this cluster to a `ConfigMap`, and remembers the
/// last write.
#[derive(Default)]
pub(super) struct RolloutStatusPublisher {
    written: Option<PublishedRolloutStatus>,
}

impl RolloutStatusPublisher {
    /// Writes the rollout status of this cluster to the `ConfigMap` if the status has changed or a
    /// heartbeat is due. Failures are only logged.
    pub(super) async fn publish(&mut self, client: &Client, status: &GroupStatus, now: Timestamp) {
        if let Some(written) = &self.written
            && written.cluster == *status
            && now.duration_since(written.at.0).unsigned_abs() < REPUBLISH_INTERVAL
        {
            return;
        }
        let report = PublishedRolloutStatus {
            at: Time(now),
            cluster: status.clone(),
        };
        match write_status(client, &report).await {
            Ok(()) => self.written = Some(report),
            Err(reason) => tracing::warn!(
                "cannot update ConfigMap {}: {reason}",
                names::ROLLOUT_CONFIG_MAP
            ),
        }
    }
}

async fn write_status(client: &Client, status: &PublishedRolloutStatus) -> Result<(), String> {
    let text = serde_json::to_string(status).map_err(|e| e.to_string())?;
    let maps = Api::<ConfigMap>::namespaced(client.clone(), names::NAMESPACE);
    let params = PatchParams::apply(names::CONTROLLER_MANAGER);
    let patch = Patch::Merge(json!({ "data": { STATUS_KEY: text } }));
    maps.patch(names::ROLLOUT_CONFIG_MAP, &params, &patch)
        .await
        .map(drop)
        .map_err(|e| kubernetes::describe_api_error(&e))
}
