//! The API requests for objects of any kind, and for the inventory of the applied objects.

use std::collections::{BTreeMap, BTreeSet};

use config::{ManifestObject, ObjectRef};
use k3s::api_failure;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{
    Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams,
    PostParams, Preconditions,
};
use kube::discovery::{Scope, pinned_kind};
use kube::error::DiscoveryError;
use serde_json::{Value, json};
use system::{Context as _, Error, Result};

/// The annotation with the [`checksum`] of an applied object. smartup never deletes an object that
/// lacks the annotation.
pub(super) const CHECKSUM: &str = "smartup/manifest-checksum";

/// The field manager of the applied objects, and the name of the inventory in `kube-system`.
const NAME: &str = "smartup-manifests";
const INVENTORY_KEY: &str = "objects";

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

/// The list of the objects that smartup may have applied, which a `ConfigMap` stores.
pub(super) struct Inventory {
    pub(super) objects: BTreeSet<ObjectRef>,
    /// The resource version of the `ConfigMap`, or `None` if the `ConfigMap` does not exist.
    version: Option<String>,
}

/// A client for objects of any kind.
pub(super) struct ObjectApi {
    client: Client,
    /// The kinds that the API server is known to serve, by API version and kind.
    kinds: BTreeMap<(String, String), (ApiResource, Scope)>,
}

impl ObjectApi {
    pub(super) fn new(client: Client) -> Self {
        let kinds = BTreeMap::new();
        Self { client, kinds }
    }

    /// Returns the API for the object, or `None` if the API server does not serve the kind.
    async fn resolve(&mut self, object: &ObjectRef) -> Result<Option<Api<DynamicObject>>> {
        let key = (object.api_version.clone(), object.kind.clone());
        if !self.kinds.contains_key(&key) {
            let kind = GroupVersionKind::gvk(object.group(), object.version(), &object.kind);
            match pinned_kind(&self.client, &kind).await {
                Ok((resource, traits)) => {
                    self.kinds.insert(key.clone(), (resource, traits.scope));
                }
                Err(kube::Error::Discovery(DiscoveryError::MissingKind(_))) => {}
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => return Err(api_failure(&format!("cannot read {object}"), &error)),
            }
        }

        let client = self.client.clone();
        let namespace = object.namespace_or_default();
        Ok(self.kinds.get(&key).map(|(resource, scope)| match scope {
            Scope::Cluster => Api::all_with(client, resource),
            Scope::Namespaced => Api::namespaced_with(client, namespace, resource),
        }))
    }

    /// Returns the object, or `None` if the object does not exist or is being deleted.
    pub(super) async fn get(&mut self, object: &ObjectRef) -> Result<Option<DynamicObject>> {
        let Some(api) = self.resolve(object).await? else {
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
        &mut self,
        object: &ManifestObject,
        dry_run: bool,
    ) -> Result<DynamicObject> {
        let reference = &object.reference;
        let failure = |reason: &str| Error::failed(format!("cannot apply {reference}: {reason}"));
        let Some(api) = self.resolve(reference).await? else {
            let version = &reference.api_version;
            return Err(failure(&format!("the API has no such kind in {version}")));
        };

        // `parse_manifest` has checked that both levels are mappings or null.
        let mut content = object.content.clone();
        content["metadata"]["annotations"][CHECKSUM] = checksum(object).into();
        if reference.group().is_empty() && reference.kind == "Secret" {
            encode_string_data(&mut content);
        }

        let mut params = PatchParams::apply(NAME).force();
        params.dry_run = dry_run;

        let patch = Patch::Apply(content);
        match api.patch(&reference.name, &params, &patch).await {
            Ok(live) if live.metadata.deletion_timestamp.is_none() => Ok(live),
            Ok(_) => Err(failure("an object with that name is still being deleted")),
            Err(kube::Error::Api(status)) if object.secret && status.code != 404 => {
                Err(failure(&format!(
                    "status {}. The message can quote a secret. To see the message, run `kubectl \
                     apply --server-side --dry-run=server -f FILE`",
                    status.code
                )))
            }
            Err(error) => Err(failure(&k3s::describe_api_error(&error))),
        }
    }

    /// Deletes the object `live`, but never a newer object with the same name.
    pub(super) async fn delete(&mut self, object: &ObjectRef, live: &DynamicObject) -> Result<()> {
        let Some(api) = self.resolve(object).await? else {
            return Ok(());
        };

        let params = DeleteParams::background().preconditions(Preconditions {
            uid: live.metadata.uid.clone(),
            resource_version: None,
        });
        match api.delete(&object.name, &params).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(error) => Err(api_failure(&format!("cannot delete {object}"), &error)),
        }
    }

    fn config_maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), "kube-system")
    }

    pub(super) async fn read_inventory(&self) -> Result<Inventory> {
        let context = format!("cannot read ConfigMap kube-system/{NAME}");
        let Some(stored) = self
            .config_maps()
            .get_opt(NAME)
            .await
            .map_err(|error| api_failure(&context, &error))?
        else {
            return Ok(Inventory {
                objects: BTreeSet::new(),
                version: None,
            });
        };

        let text = stored.data.as_ref().and_then(|d| d.get(INVENTORY_KEY));
        Ok(Inventory {
            objects: serde_json::from_str(text.map_or("", String::as_str)).context(context)?,
            version: stored.metadata.resource_version,
        })
    }

    /// Stores the inventory. Fails if another run has changed the inventory since it was read.
    pub(super) async fn write_inventory(&self, inventory: &mut Inventory) -> Result<()> {
        let context = format!("cannot write ConfigMap kube-system/{NAME}");
        let text = serde_json::to_string(&inventory.objects).context(&context)?;
        let mut stored = ConfigMap::default();
        stored.metadata.name = Some(NAME.to_owned());
        stored.metadata.resource_version = inventory.version.take();
        stored.data = Some(BTreeMap::from([(INVENTORY_KEY.to_owned(), text)]));

        let params = PostParams::default();
        let written = match stored.metadata.resource_version {
            Some(_) => self.config_maps().replace(NAME, &params, &stored).await,
            None => self.config_maps().create(&params, &stored).await,
        };
        let written = written.map_err(|error| api_failure(&context, &error))?;
        inventory.version = written.metadata.resource_version;
        Ok(())
    }
}
