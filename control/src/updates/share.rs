//! Creates a credential with which another cluster can read only the rollout status of this
//! cluster.

use std::time::Duration;

use engine::{Context as _, Error, Result};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use updates::names::{FIELD_MANAGER, INSTANCE, NAMESPACE, ROLLOUT_CONFIG_MAP};

use super::client::{UpdateObjects, api_error};

/// The name of the `ServiceAccount`, `Role`, `RoleBinding` and `Secret` with which another cluster
/// reads the rollout status.
const READER: &str = "smartup-rollout-status-reader";
/// The time to wait for Kubernetes to generate the `ServiceAccount` token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Enables sharing of the rollout status, and returns a kubeconfig for the API at `url` that can
/// read only that status. A dry run returns `None`, and passes each change to `report`.
///
/// # Errors
/// Fails if an API request fails, or if Kubernetes does not generate the token within 30s.
pub async fn share_rollout_status(
    objects: &UpdateObjects,
    url: &str,
    report: impl Fn(&str),
) -> Result<Option<String>> {
    let manager = objects.read_manager().await?;
    let client = objects.nodes.clone().into_client();
    // With this owner, the objects are garbage-collected when smart updates are disabled.
    let owner = json!([{
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager",
        "name": INSTANCE, "uid": manager.uid(),
    }]);
    let named = |name: &str| json!({ "name": name, "ownerReferences": owner });
    let config_map = json!({ "metadata": named(ROLLOUT_CONFIG_MAP) });
    apply_object::<ConfigMap>(objects, ROLLOUT_CONFIG_MAP, config_map, &report).await?;
    apply_object::<ServiceAccount>(
        objects,
        READER,
        json!({ "metadata": named(READER) }),
        &report,
    )
    .await?;
    let read_rule = json!({
        "apiGroups": [""], "resources": ["configmaps"], "resourceNames": [ROLLOUT_CONFIG_MAP],
        "verbs": ["get"],
    });
    let role = json!({ "metadata": named(READER), "rules": [read_rule] });
    apply_object::<Role>(objects, READER, role, &report).await?;
    let binding = json!({
        "metadata": named(READER),
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": READER },
        "subjects": [{ "kind": "ServiceAccount", "name": READER, "namespace": NAMESPACE }],
    });
    apply_object::<RoleBinding>(objects, READER, binding, &report).await?;
    let mut metadata = named(READER);
    metadata["annotations"] = json!({ "kubernetes.io/service-account.name": READER });
    let secret = json!({ "metadata": metadata, "type": "kubernetes.io/service-account-token" });
    apply_object::<Secret>(objects, READER, secret, &report).await?;
    let patch = json!({ "spec": { "shareRolloutStatus": true } });
    objects.patch(&objects.managers, INSTANCE, &patch).await?;
    if objects.dry_run {
        report(&objects.describe_change("sharing of the rollout status enabled"));
        return Ok(None);
    }
    read_credential(&client).await?.kubeconfig(url).map(Some)
}

/// Creates or updates an object in the operator's namespace with a forced server-side apply.
async fn apply_object<K>(
    objects: &UpdateObjects,
    name: &str,
    mut object: Value,
    report: impl Fn(&str),
) -> Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Serialize
        + std::fmt::Debug,
{
    object["apiVersion"] = json!(K::api_version(&()));
    object["kind"] = json!(K::kind(&()));
    let api = Api::<K>::namespaced(objects.nodes.clone().into_client(), NAMESPACE);
    let mut params = PatchParams::apply(FIELD_MANAGER).force();
    params.dry_run = objects.dry_run;
    let applied = api.patch(name, &params, &Patch::Apply(&object)).await;
    applied.map_err(|e| api_error(format!("cannot apply {} {name}", K::kind(&())), e))?;
    if objects.dry_run {
        report(&objects.describe_change(&format!("{} {name} applied", K::kind(&()))));
    }
    Ok(())
}

/// The token and the CA certificate that Kubernetes stores in a `ServiceAccount` token Secret.
struct Credential {
    token: String,
    ca_certificate: Vec<u8>,
}

async fn read_credential(client: &Client) -> Result<Credential> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let poll = async {
        loop {
            let secret = secrets.get(READER).await;
            let secret =
                secret.map_err(|e| api_error("cannot read the ServiceAccount token", e))?;
            if let Some(credential) = Credential::of_secret(secret) {
                return Ok(credential);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(TOKEN_TIMEOUT, poll)
        .await
        .unwrap_or_else(|_| {
            Err(Error::failed(format!(
                "timed out waiting for a ServiceAccount token in the Secret {READER}"
            ))
            .hint("run the same command again"))
        })
}

impl Credential {
    fn of_secret(secret: Secret) -> Option<Self> {
        let mut data = secret.data?;
        let token = String::from_utf8(data.remove("token")?.0).ok()?;
        let ca_certificate = data.remove("ca.crt")?.0;
        Some(Self {
            token,
            ca_certificate,
        })
    }

    fn kubeconfig(&self, url: &str) -> Result<String> {
        use base64::Engine as _;
        let ca_certificate = base64::engine::general_purpose::STANDARD.encode(&self.ca_certificate);
        let name = "smartup-rollout-status";
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{
                "name": name,
                "cluster": { "server": url, "certificate-authority-data": ca_certificate },
            }],
            "users": [{ "name": name, "user": { "token": self.token } }],
            "contexts": [{ "name": name, "context": { "cluster": name, "user": name } }],
        });
        serde_saphyr::to_string(&kubeconfig).context("cannot generate the kubeconfig")
    }
}
