//! The Secret that contains the URL for notifications.

use config::SecretText;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client};
use serde_json::json;
use updates_api::names::{NAMESPACE, NOTIFY_SECRET, NOTIFY_URL_KEY};

use super::manifest::ManifestObject;

pub const NO_TARGET: &str =
    "no notification target is set, so a failed update or a missing fix can go unnoticed";

/// Returns the ways to set a notification target. Only a k3s cluster can have a cluster config.
pub fn no_target_hint(is_other_distribution: bool) -> String {
    let config = if is_other_distribution {
        ""
    } else {
        "set `updates.notify.urlFile` in cluster.yaml or "
    };
    format!(
        "save the URL of a webhook in a file, and {config}run `smartup enable-updates --notify FILE`. \
         With Helm, instead run `kubectl -n vz-maintenance-operator create secret generic \
         smartup-notify --from-file=url=FILE`"
    )
}

pub(super) fn secret_object(url: Option<&SecretText>) -> ManifestObject {
    let gvk = GroupVersionKind::gvk("", "v1", "Secret");
    let url = url.map(|url| ByteString(url.0.clone().into_bytes()));
    let value = DynamicObject::new(NOTIFY_SECRET, &ApiResource::from_gvk(&gvk))
        .within(NAMESPACE)
        .data(json!({ "data": { NOTIFY_URL_KEY: url } }));

    ManifestObject {
        gvk,
        name: NOTIFY_SECRET.to_owned(),
        namespace: Some(NAMESPACE.to_owned()),
        value,
    }
}

/// Reads the Secret. Returns `None` if the Secret does not exist.
///
/// # Errors
/// Fails if the API request fails.
pub(super) async fn read_secret(client: &Client) -> kube::Result<Option<Secret>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    secrets.get_opt(NOTIFY_SECRET).await
}

/// Returns true if the cluster has a URL for notifications.
///
/// # Errors
/// Fails if the API request fails.
pub async fn has_url(client: &Client) -> kube::Result<bool> {
    let secret = read_secret(client).await?;
    let url = secret.and_then(|secret| secret.data?.remove(NOTIFY_URL_KEY));
    Ok(url.is_some_and(|url| !url.0.trim_ascii().is_empty()))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    #[tokio::test]
    async fn the_written_url_is_found() {
        let api = FakeApi::default();
        assert!(!has_url(&api.client()).await.unwrap());

        let path = format!("/api/v1/namespaces/{NAMESPACE}/secrets/{NOTIFY_SECRET}");
        for (url, is_found) in [("\n", false), ("https://chat/s3cret", true)] {
            let secret = secret_object(Some(&SecretText(url.into())));
            assert_eq!(secret.to_string(), "Secret smartup-notify");

            api.put(&path, json!(secret.value));
            assert_eq!(has_url(&api.client()).await.unwrap(), is_found);
        }
    }
}
