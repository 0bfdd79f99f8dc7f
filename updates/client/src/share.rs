//! Creates a credential with which another cluster can read only the rollout status of this
//! cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use system::{Context as _, Error, Result};
use updates_api::names::{FIELD_MANAGER, INSTANCE, NAMESPACE, ROLLOUT_CONFIG_MAP};

use super::objects::{UpdateObjects, api_error};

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
    let owner = OwnerReference {
        api_version: "maintenance.virtuozzo.io/v1".into(),
        kind: "UpdateManager".into(),
        name: INSTANCE.into(),
        uid: manager.metadata.uid.unwrap_or_default(),
        ..OwnerReference::default()
    };
    let named = |name: &str| ObjectMeta {
        name: Some(name.into()),
        owner_references: Some(vec![owner.clone()]),
        ..ObjectMeta::default()
    };

    let config_map = ConfigMap {
        metadata: named(ROLLOUT_CONFIG_MAP),
        ..ConfigMap::default()
    };
    apply_object(objects, ROLLOUT_CONFIG_MAP, &config_map, &report).await?;

    let account = ServiceAccount {
        metadata: named(READER),
        ..ServiceAccount::default()
    };
    apply_object(objects, READER, &account, &report).await?;
    apply_object(objects, READER, &reader_role(named(READER)), &report).await?;
    apply_object(objects, READER, &reader_binding(named(READER)), &report).await?;
    apply_object(objects, READER, &token_secret(named(READER)), &report).await?;

    let patch = json!({ "spec": { "rollout": { "shareStatus": true } } });
    objects.patch(&objects.managers, INSTANCE, &patch).await?;

    if objects.dry_run {
        report(&objects.describe_change("sharing of the rollout status enabled"));
        return Ok(None);
    }

    read_credential(&client).await?.kubeconfig(url).map(Some)
}

/// Returns the `Role` that allows reading only the `ConfigMap` with the rollout status.
fn reader_role(metadata: ObjectMeta) -> Role {
    let rule = PolicyRule {
        api_groups: Some(vec![String::new()]),
        resources: Some(vec!["configmaps".into()]),
        resource_names: Some(vec![ROLLOUT_CONFIG_MAP.into()]),
        verbs: vec!["get".into()],
        ..PolicyRule::default()
    };
    Role {
        metadata,
        rules: Some(vec![rule]),
    }
}

fn reader_binding(metadata: ObjectMeta) -> RoleBinding {
    let subject = Subject {
        kind: "ServiceAccount".into(),
        name: READER.into(),
        namespace: Some(NAMESPACE.into()),
        api_group: None,
    };
    RoleBinding {
        metadata,
        role_ref: RoleRef {
            api_group: "rbac.authorization.k8s.io".into(),
            kind: "Role".into(),
            name: READER.into(),
        },
        subjects: Some(vec![subject]),
    }
}

/// Returns the `Secret` in which Kubernetes stores the token of the reader's `ServiceAccount`.
fn token_secret(mut metadata: ObjectMeta) -> Secret {
    let annotation = ("kubernetes.io/service-account.name".into(), READER.into());
    metadata.annotations = Some(BTreeMap::from([annotation]));
    Secret {
        metadata,
        type_: Some("kubernetes.io/service-account-token".into()),
        ..Secret::default()
    }
}

/// Creates or updates an object in the operator's namespace with a forced server-side apply.
async fn apply_object<K>(
    objects: &UpdateObjects,
    name: &str,
    object: &K,
    report: impl Fn(&str),
) -> Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Serialize
        + std::fmt::Debug,
{
    let api = Api::<K>::namespaced(objects.nodes.clone().into_client(), NAMESPACE);
    let mut params = PatchParams::apply(FIELD_MANAGER).force();
    params.dry_run = objects.dry_run;
    let applied = api.patch(name, &params, &Patch::Apply(object)).await;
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
            let secret = secrets
                .get(READER)
                .await
                .map_err(|e| api_error("cannot read the ServiceAccount token", e))?;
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
