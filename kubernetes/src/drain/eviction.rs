//! Sends eviction requests, and interprets the responses.

use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, DeleteParams, Preconditions};
use kube::core::Status;
use serde_json::json;
use system::{Result, exponential_delay};

use super::pod_filter::{DrainRules, PodName};
use crate::api_error::{describe_api_error, is_transient};

/// The maximum number of concurrent eviction requests. An admission webhook may take seconds per
/// request.
const MAX_CONCURRENT_EVICTIONS: usize = 8;

/// The mode of an eviction request: a real eviction or a dry run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EvictionMode {
    Real,
    /// The API only validates the eviction. Only a drain may use this mode, because a webhook can
    /// ignore it.
    DryRun,
}

/// Sends an eviction request for each pod, with limited concurrency.
pub(super) async fn evict_pods<'p>(
    client: &Client,
    pods: Vec<&'p Pod>,
    rules: &DrainRules,
    mode: EvictionMode,
) -> Vec<(&'p Pod, kube::Result<()>)> {
    let requests: Vec<_> = pods
        .into_iter()
        .map(|pod| async move { (pod, evict_pod(client, pod, rules, mode).await) })
        .collect();
    futures::stream::iter(requests)
        .buffered(MAX_CONCURRENT_EVICTIONS)
        .collect()
        .await
}

/// Evicts one pod outside a drain, within its `PodDisruptionBudget` and with its own grace period.
///
/// # Errors
/// Returns the reason why the API has not accepted the eviction.
pub async fn request_eviction(client: &Client, pod: &Pod) -> Result<(), String> {
    let result = evict_pod(client, pod, &DrainRules::default(), EvictionMode::Real).await;
    match EvictionResponse::from_result(result) {
        EvictionResponse::Evicted | EvictionResponse::Gone => Ok(()),
        EvictionResponse::RetryLater { reason, .. } | EvictionResponse::Denied(reason) => {
            Err(reason)
        }
    }
}

/// Evicts a pod, or deletes the pod if `rules.disable_eviction` is set. A UID precondition protects
/// a newer pod with the same name.
///
/// kube's `Api::evict` is not used, because that method sends the delete options under a field name
/// that the API does not know.
async fn evict_pod(
    client: &Client,
    pod: &Pod,
    rules: &DrainRules,
    mode: EvictionMode,
) -> kube::Result<()> {
    let PodName { namespace, name } = PodName::of_pod(pod);
    let preconditions = Preconditions {
        uid: pod.metadata.uid.clone(),
        resource_version: None,
    };
    let params = DeleteParams {
        grace_period_seconds: rules.grace_period_seconds,
        preconditions: Some(preconditions),
        ..DeleteParams::default()
    };

    if rules.disable_eviction {
        if mode == EvictionMode::DryRun {
            return Ok(());
        }
        return Api::<Pod>::namespaced(client.clone(), &namespace)
            .delete(&name, &params)
            .await
            .map(drop);
    }

    // Admission webhooks learn of a dry run only from the query, and not from the delete options.
    let query = match mode {
        EvictionMode::Real => "",
        EvictionMode::DryRun => "?dryRun=All",
    };
    let eviction =
        json!({ "metadata": { "namespace": namespace, "name": name }, "deleteOptions": params });

    let request = http::Request::post(format!(
        "/api/v1/namespaces/{namespace}/pods/{name}/eviction{query}"
    ))
    .header(http::header::CONTENT_TYPE, "application/json")
    .body(eviction.to_string().into_bytes())
    .map_err(kube::Error::HttpError)?;
    client.request::<Status>(request).await.map(drop)
}

#[derive(Debug, PartialEq)]
pub(super) enum EvictionResponse {
    Evicted,
    /// The pod is already deleted, or was replaced by a pod with the same name.
    Gone,
    /// The eviction was rejected but may succeed later. `retry_after` is the delay in seconds that
    /// the API requests, or 0.
    RetryLater {
        reason: String,
        retry_after: u32,
    },
    Denied(String),
}

impl EvictionResponse {
    pub(super) fn from_result(result: kube::Result<()>) -> Self {
        let Err(e) = result else { return Self::Evicted };
        let kube::Error::Api(status) = &e else {
            let reason = describe_api_error(&e);
            return if is_transient(&e) {
                Self::RetryLater {
                    reason,
                    retry_after: 0,
                }
            } else {
                Self::Denied(reason)
            };
        };

        let (causes, retry_after) = status
            .details
            .as_ref()
            .map_or((&[][..], 0), |d| (&d.causes[..], d.retry_after_seconds));
        let budget = causes.iter().find(|c| c.reason == "DisruptionBudget");
        let reason = budget.map_or_else(|| describe_api_error(&e), |c| c.message.clone());

        match status.code {
            404 | 409 => Self::Gone,
            // The deletion of the namespace also deletes the pod.
            403 if causes.iter().any(|c| c.reason == "NamespaceTerminating") => Self::RetryLater {
                reason,
                retry_after,
            },
            _ if is_transient(&e) => Self::RetryLater {
                reason,
                retry_after,
            },
            _ => Self::Denied(reason),
        }
    }
}

/// Returns the delay before a rejected eviction is retried: 1, 2, 4, 8 and then 10 seconds. A
/// longer `retry_after` from the API takes precedence, up to 60 seconds.
pub(super) fn retry_delay(attempts: u32, retry_after: u32) -> Duration {
    let backoff = exponential_delay(Duration::from_secs(1), Duration::from_secs(10), attempts);
    backoff.max(Duration::from_secs(retry_after.min(60).into()))
}
