//! Reads the operator's verdict on the patch status of the cluster.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject};
use serde::Deserialize as _;
use serde_json::Value;
use system::{Context as _, Result};
use updates_api::api::{Overview, UpdateManager, UpdateManagerStatus};
use updates_api::names::{CONTROLLER_LEASE, INSTANCE, NAMESPACE};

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
        .map_err(|e| k3s::api_failure("cannot read the controller's Lease", &e))?;
    let renewed = lease.and_then(|lease| lease.spec?.renew_time);
    Ok(renewed.is_some_and(|at| now.duration_since(at.0) < LEADER_TIMEOUT))
}

/// Returns the `UpdateManager`, or `None` if the object or its CRD does not exist.
pub(crate) async fn read_manager(client: &Client) -> Result<Option<DynamicObject>> {
    let resource = ApiResource::erase::<UpdateManager>(&());
    let api = Api::<DynamicObject>::namespaced_with(client.clone(), NAMESPACE, &resource);
    match api.get(INSTANCE).await {
        Ok(manager) => Ok(Some(manager)),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(k3s::api_failure("cannot read the UpdateManager", &error)),
    }
}

/// Parses the status of an `UpdateManager`. Returns `None` unless smartup's operator wrote the status.
pub(crate) fn own_status(manager: &Value) -> Result<Option<UpdateManagerStatus>> {
    if manager.pointer("/status/overview").is_none() {
        return Ok(None);
    }
    UpdateManagerStatus::deserialize(&manager["status"])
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
