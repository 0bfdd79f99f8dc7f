//! Reads, applies and deletes one object of a manifest. An applied object carries a checksum.

use std::collections::BTreeMap;

use config::{ManifestObject, ObjectRef};
use k8s_openapi::ByteString;
use kube::api::{Api, DeleteParams, DynamicObject, GroupVersionKind, Preconditions};
use kubernetes::{ObjectClient, api_failure, delete_if_present};
use serde_json::{Value, json};
use system::{Error, Result};

/// The annotation with the [`checksum`] of an applied object. smartup never deletes an object that
/// lacks the annotation.
pub(super) const CHECKSUM: &str = "smartup/manifest-checksum";

/// Returns the SHA-256 of the object's content in hexadecimal.
pub(super) fn checksum(object: &ManifestObject) -> String {
    system::sha256_hex(object.content.to_string().as_bytes())
}

/// Moves the `stringData` of a Secret to `data`. Server-side apply cannot track `stringData`, so a
/// key that is removed from the manifest would remain. Leaves invalid fields to the API server.
///
/// See <https://kubernetes.io/docs/concepts/configuration/secret/#basic-authentication-secret>.
fn encode_string_data(secret: &mut Value) {
    let texts = serde_json::from_value::<BTreeMap<String, String>>(secret["stringData"].clone());
    if let Ok(texts) = texts
        && matches!(secret["data"], Value::Null | Value::Object(_))
        && let Some(fields) = secret.as_object_mut()
    {
        fields.remove("stringData");
        for (key, text) in texts {
            secret["data"][key] = json!(ByteString(text.into_bytes()));
        }
    }
}

/// Returns the API for the object, or `None` if the API server does not serve the kind.
async fn api_of(client: &ObjectClient, object: &ObjectRef) -> Result<Option<Api<DynamicObject>>> {
    let kind = GroupVersionKind::gvk(object.group(), object.version(), &object.kind);
    client
        .api(&kind, Some(object.namespace_or_default()))
        .await
        .map_err(|error| api_failure(&format!("cannot read {object}"), &error))
}

/// Returns the object, or `None` if the object does not exist or is being deleted.
pub(super) async fn get(
    client: &ObjectClient,
    object: &ObjectRef,
) -> Result<Option<DynamicObject>> {
    let Some(api) = api_of(client, object).await? else {
        return Ok(None);
    };

    let live = api
        .get_opt(&object.name)
        .await
        .map_err(|e| api_failure(&format!("cannot read {object}"), &e))?;
    Ok(live.filter(|live| live.metadata.deletion_timestamp.is_none()))
}

/// Creates or updates the object with server-side apply, and returns the result.
pub(super) async fn apply(
    client: &ObjectClient,
    object: &ManifestObject,
    dry_run: bool,
) -> Result<DynamicObject> {
    let reference = &object.reference;
    let failure = |reason: &str| Error::failed(format!("cannot apply {reference}: {reason}"));
    let Some(api) = api_of(client, reference).await? else {
        let version = &reference.api_version;
        return Err(failure(&format!("the API has no such kind in {version}")));
    };

    // `parse_manifest` has checked that both levels are mappings or null.
    let mut content = object.content.clone();
    content["metadata"]["annotations"][CHECKSUM] = checksum(object).into();
    if reference.group().is_empty() && reference.kind == "Secret" {
        encode_string_data(&mut content);
    }

    match client.apply(&api, &reference.name, &content, dry_run).await {
        Ok(live) if live.metadata.deletion_timestamp.is_none() => Ok(live),
        Ok(_) => Err(failure("an object with that name is still being deleted")),
        Err(kube::Error::Api(status)) if object.secret && status.code != 404 => {
            Err(failure(&format!(
                "status {}. The message can quote a secret. To see the message, run `kubectl \
                 apply --server-side --dry-run=server -f FILE`",
                status.code
            )))
        }
        Err(error) => Err(failure(&kubernetes::describe_api_error(&error))),
    }
}

/// Deletes the object `live`, but never a newer object with the same name.
pub(super) async fn delete(
    client: &ObjectClient,
    object: &ObjectRef,
    live: &DynamicObject,
) -> Result<()> {
    let Some(api) = api_of(client, object).await? else {
        return Ok(());
    };

    let params = DeleteParams::background().preconditions(Preconditions {
        uid: live.metadata.uid.clone(),
        resource_version: None,
    });
    delete_if_present(&api, &object.name, &params)
        .await
        .map(drop)
        .map_err(|error| api_failure(&format!("cannot delete {object}"), &error))
}
