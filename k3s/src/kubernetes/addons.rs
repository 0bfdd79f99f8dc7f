//! The Addon objects in which k3s records the manifests that it has applied.

use std::path::PathBuf;

use cluster::ADDON_PREFIX;
use cluster::json::{lenient, spec_of};
use engine::Result;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube::api::{
    Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
};
use kube::{Client, ResourceExt as _};
use serde::Deserialize;

use crate::api_failure;

const NAMESPACE: &str = "kube-system";

/// The state of one auto-deployed manifest, as k3s records it in an Addon object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addon {
    /// The name of the Addon, which is the file name of the manifest up to the first dot.
    pub name: String,
    /// The path of the manifest on the server that last applied the manifest.
    pub source: PathBuf,
    /// The SHA-256 of the manifest content that k3s last applied successfully. Empty before the
    /// first success.
    pub checksum: String,
    /// The newest Warning Event of the Addon, or `None` if there is no such Event. An Addon has no
    /// status, so k3s reports failures only as Events.
    pub warning: Option<AddonWarning>,
}

/// A Warning Event on an Addon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddonWarning {
    /// The time of the last occurrence of the Warning Event, truncated to seconds.
    pub time: Timestamp,
    /// The message of the Warning Event that k3s reported for the Addon.
    pub message: String,
}

/// Lists the Addons whose names start with [`ADDON_PREFIX`]. The list is empty until k3s has
/// installed the Addon CRD.
///
/// # Errors
/// Fails if a request fails. See [`api_failure`].
pub async fn list_addons(client: &Client) -> Result<Vec<Addon>> {
    let mut objects = match addon_api(client).list(&ListParams::default()).await {
        Ok(list) => list.items,
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        Err(error) => return Err(api_failure("cannot list the k3s Addons", &error)),
    };
    objects.retain(|object| object.name_any().starts_with(ADDON_PREFIX));
    if objects.is_empty() {
        return Ok(Vec::new());
    }
    let warnings = Api::<Event>::namespaced(client.clone(), NAMESPACE)
        .list(&ListParams::default().fields("involvedObject.kind=Addon,type=Warning"))
        .await
        .map_err(|error| api_failure("cannot list the Events of the k3s Addons", &error))?;
    Ok(objects
        .iter()
        .map(|object| read_addon(object, &warnings.items))
        .collect())
}

/// Deletes an Addon if it exists. The objects of the manifest remain.
///
/// # Errors
/// Fails if the request fails. See [`api_failure`].
pub async fn delete_addon(client: &Client, name: &str) -> Result<()> {
    let addons = addon_api(client);
    match addons.delete(name, &DeleteParams::default()).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(api_failure(
            &format!("cannot delete the Addon {name}"),
            &error,
        )),
    }
}

/// Clears the checksum of an Addon, so that k3s applies the next content of the manifest.
///
/// A failed attempt can change or delete objects, but k3s keeps the checksum of the last success.
/// If the user then restores the earlier content, k3s skips the file (`pkg/deploy`).
///
/// # Errors
/// Fails if the request fails. See [`api_failure`].
pub async fn clear_addon_checksum(client: &Client, name: &str) -> Result<()> {
    let patch = Patch::Merge(serde_json::json!({"spec": {"checksum": ""}}));
    let result = addon_api(client)
        .patch(name, &PatchParams::default(), &patch)
        .await;
    let description = format!("cannot clear the checksum of the Addon {name}");
    result
        .map(drop)
        .map_err(|error| api_failure(&description, &error))
}

fn addon_api(client: &Client) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("k3s.cattle.io", "v1", "Addon");
    Api::namespaced_with(client.clone(), NAMESPACE, &ApiResource::from_gvk(&kind))
}

/// The `spec` of a k3s Addon object, which records the path and the checksum of the manifest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AddonSpec {
    #[serde(deserialize_with = "lenient")]
    source: String,
    #[serde(deserialize_with = "lenient")]
    checksum: String,
}

fn read_addon(object: &DynamicObject, warnings: &[Event]) -> Addon {
    let spec: AddonSpec = spec_of(&object.data);
    // The UID excludes the Events of a deleted Addon with the same name.
    let warning = warnings
        .iter()
        .filter(|event| event.involved_object.uid == object.metadata.uid)
        .filter_map(|event| {
            Some(AddonWarning {
                time: event.last_timestamp.as_ref()?.0,
                message: event.message.clone()?,
            })
        })
        .max_by_key(|warning| warning.time);
    Addon {
        name: object.name_any(),
        source: spec.source.into(),
        checksum: spec.checksum,
        warning,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(uid: &str, time: &str, message: &str) -> Event {
        let event = json!({
            "metadata": {},
            "involvedObject": {"uid": uid},
            "lastTimestamp": time,
            "message": message,
        });
        serde_json::from_value(event).unwrap()
    }

    #[test]
    fn an_addon_has_its_own_newest_warning() {
        let object = json!({
            "apiVersion": "k3s.cattle.io/v1",
            "kind": "Addon",
            "metadata": {"name": "smartup-a", "uid": "1"},
            "spec": {"source": "/m/smartup-a.yaml"},
        });
        let events = [
            event("1", "2026-01-01T00:00:02Z", "new"),
            event("1", "2026-01-01T00:00:01Z", "old"),
            event("2", "2026-01-01T00:00:03Z", "other"),
        ];
        let addon = read_addon(&serde_json::from_value(object).unwrap(), &events);
        assert_eq!(addon.name, "smartup-a");
        assert_eq!(addon.source.to_str(), Some("/m/smartup-a.yaml"));
        assert_eq!(addon.checksum, "");
        assert_eq!(addon.warning.unwrap().message, "new");
    }
}
