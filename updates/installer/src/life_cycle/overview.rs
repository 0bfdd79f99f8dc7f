//! Reads the operator's verdict on the patch status of the cluster.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject};
use serde::Deserialize as _;
use serde_json::Value;
use system::{Context as _, Result};
use updates_api::api::{Overview, UpdateManager, UpdateManagerStatus};
use updates_api::names::{CONTROLLER_LEASE, INSTANCE, NAMESPACE};

const CONTROLLER_DEPLOYMENT: &str = "smartup-controller";

/// The age of the leader Lease after which the stored status is outdated. A new leader takes over
/// within a minute. The rest allows for the reboot of a single node, and for a wrong clock.
const LEADER_TIMEOUT: SignedDuration = SignedDuration::from_mins(3);

/// Returns true if a controller keeps the status up to date. `leases` is the API for the operator's
/// namespace.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn has_controller(leases: &Api<Lease>, now: Timestamp) -> Result<bool> {
    let lease = leases
        .get_opt(CONTROLLER_LEASE)
        .await
        .map_err(|e| kubernetes::api_failure("cannot read the controller's Lease", &e))?;
    let renewed = lease.and_then(|lease| lease.spec?.renew_time);
    let has_leader = renewed.is_some_and(|at| now.duration_since(at.0) < LEADER_TIMEOUT);
    Ok(has_leader && !is_uninstalled(leases.clone().into_client()).await?)
}

/// Returns true if the controller's Deployment is known not to exist. The Lease outlives the Deployment.
async fn is_uninstalled(client: Client) -> Result<bool> {
    let api = Api::<Deployment>::namespaced(client, NAMESPACE);
    api.get_metadata(CONTROLLER_DEPLOYMENT)
        .await
        .map_or_else(proves_deletion, |_| Ok(false))
}

fn proves_deletion(error: kube::Error) -> Result<bool> {
    match error {
        kube::Error::Api(status) if status.code == 404 => Ok(true),
        // The Lease alone decides for a user who may not read Deployments.
        kube::Error::Api(status) if status.code == 403 => Ok(false),
        other => Err(kubernetes::api_failure(
            "cannot read the controller's Deployment",
            &other,
        )),
    }
}

/// Returns the `UpdateManager`, or `None` if the object or its CRD does not exist.
pub async fn read_manager(client: &Client) -> Result<Option<DynamicObject>> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), NAMESPACE, &resource);
    match api.get(INSTANCE).await {
        Ok(manager) => Ok(Some(manager)),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(kubernetes::api_failure(
            "cannot read the UpdateManager",
            &error,
        )),
    }
}

/// Parses the status of an `UpdateManager`. Returns `None` unless smartup's operator wrote the status.
pub fn own_status(manager: &Value) -> Result<Option<UpdateManagerStatus>> {
    if manager.pointer("/status/overview").is_none() {
        return Ok(None);
    }

    let mut status = manager["status"].clone();
    config::json::make_printable(&mut status);
    UpdateManagerStatus::deserialize(&status)
        .map(Some)
        .context("cannot parse the UpdateManager")
}

/// Returns the current overview, or `None` if smartup's operator has never reported one.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request, or if the overview is invalid.
pub async fn read_overview(client: &Client, now: Timestamp) -> Result<Option<Overview>> {
    let Some(manager) = read_manager(client).await? else {
        return Ok(None);
    };

    let Some(stored) = manager.data.pointer("/status/overview") else {
        return Ok(None);
    };
    let stored = Overview::deserialize(stored).context("cannot parse the UpdateManager")?;
    let leases = Api::namespaced(client.clone(), NAMESPACE);
    current_overview(stored, &leases, now).await.map(Some)
}

/// Returns `stored`, or the overview that replaces it while no controller runs.
///
/// # Errors
/// Fails like [`has_controller`].
pub async fn current_overview(
    stored: Overview,
    leases: &Api<Lease>,
    now: Timestamp,
) -> Result<Overview> {
    Ok(if has_controller(leases, now).await? {
        stored
    } else {
        Overview::without_controller(Some(stored), Time(now))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_missing_deployment_counts_as_uninstalled() {
        for (code, expected) in [(404, Some(true)), (403, Some(false)), (500, None)] {
            let status = json!({ "status": "Failure", "message": "", "reason": "", "code": code });
            let error = kube::Error::Api(serde_json::from_value(status).unwrap());
            assert_eq!(proves_deletion(error).ok(), expected, "{code}");
        }
    }
}
