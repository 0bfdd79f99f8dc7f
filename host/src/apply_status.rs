//! The `ConfigMap` in which `smartup apply --watch` reports the progress of a change to
//! cluster.yaml.

use std::collections::BTreeMap;

use config::Role;
use k3s::K3sHost;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use remote::apply_status::ApplyStatus;
use serde_json::{Value, json};
use system::{Context as _, Error, Result};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "smartup-apply";

/// Returns the `ConfigMap` API for `kube-system`, with the admin credentials of this server.
async fn config_maps(k3s: &K3sHost) -> Result<Api<ConfigMap>> {
    let client = k3s::api_client(k3s, &k3s::paths::kubeconfig(k3s, Role::Server), None).await?;
    Ok(Api::namespaced(client, NAMESPACE))
}

fn api_error(action: &str, e: &kube::Error) -> Error {
    let reason = kubernetes::describe_api_error(e);
    Error::failed(format!(
        "cannot {action} ConfigMap {NAMESPACE}/{NAME}: {reason}"
    ))
}

/// Writes the status of `smartup apply --watch` to the cluster of this server.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn write_apply_status(k3s: &K3sHost, status: &ApplyStatus) -> Result<()> {
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": NAME }, "data": status,
    });
    let params = PatchParams::apply("smartup").force();
    config_maps(k3s)
        .await?
        .patch(NAME, &params, &Patch::Apply(object))
        .await
        .map(drop)
        .map_err(|e| api_error("write", &e))
}

/// Reads the status of `smartup apply --watch` from the cluster of this server. Returns `None` if
/// no status has been written.
///
/// # Errors
/// Fails if the API is unreachable, or if the `ConfigMap` does not contain a valid status.
pub async fn read_apply_status(k3s: &K3sHost) -> Result<Option<ApplyStatus>> {
    let Some(object) = config_maps(k3s)
        .await?
        .get_opt(NAME)
        .await
        .map_err(|e| api_error("read", &e))?
    else {
        return Ok(None);
    };
    parse_status(object.data.unwrap_or_default()).map(Some)
}

fn parse_status(data: BTreeMap<String, String>) -> Result<ApplyStatus> {
    let data: Value = data.into_iter().collect();
    serde_json::from_value(data).context(format!("cannot parse ConfigMap {NAMESPACE}/{NAME}"))
}

#[cfg(test)]
mod tests {
    use remote::apply_status::ApplyState;

    use super::*;

    #[test]
    fn a_status_round_trips_through_string_values() {
        let status = ApplyStatus {
            revision: "6f1c2aa91b3de0".into(),
            subject: "h4 gets a disk".into(),
            state: ApplyState::Failed,
            error: Some("h4: no route\nlog: …".into()),
            since: jiff::Timestamp::UNIX_EPOCH,
        };
        // A ConfigMap accepts only string values.
        let data: BTreeMap<String, String> = serde_json::from_value(json!(status)).unwrap();
        assert_eq!(parse_status(data).unwrap(), status);
        assert_eq!(
            status.to_string(),
            "6f1c2aa91b3d (h4 gets a disk): failed since 1970-01-01T00:00:00Z: h4: no route"
        );
        assert!(parse_status(BTreeMap::new()).is_err());
    }

    #[test]
    fn each_stored_status_loads_whole() {
        for sample in integration_formats::samples("apply-status") {
            let map: ConfigMap = serde_json::from_value(sample.json()).unwrap();
            assert_eq!(map.metadata.name.as_deref(), Some(NAME));

            let loaded = parse_status(map.data.unwrap()).unwrap();
            sample.assert_part_whole(&sample.json()["data"], &loaded);
        }
    }
}
