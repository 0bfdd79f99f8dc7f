//! Addons: one object per manifest file, which records the file's checksum and the objects that
//! the file owns (`pkg/deploy/controller.go`).

use crate::layout::Layout;
use crate::process::{kubernetes, run};
use crate::security::kubeconfig::with_timeout;
use crate::security::token::hash;
use crate::{info, warning};
use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
    PostParams,
};
use kube::{Api, Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

const NAMESPACE: &str = "kube-system";
const API_VERSION: &str = "k3s.cattle.io/v1";
const CRD: &str = "addons.k3s.cattle.io";
/// The name that the manifest controller uses as the field manager and as the source of Events.
const COMPONENT: &str = "deploy";
/// The key of the Addon annotation that lists the applied objects as JSON. A real k3s finds the
/// objects by a label instead.
const OBJECTS: &str = "addon.k3s.cattle.io/objects";
/// The key of the annotation that names the Addon that applied an object last.
const OWNER: &str = "objectset.rio.cattle.io/owner-name";

/// The group, version, kind, namespace and name of an object that was applied from a manifest.
#[derive(Debug, Serialize, Deserialize)]
struct ObjectId {
    gvk: GroupVersionKind,
    namespace: Option<String>,
    name: String,
}

impl ObjectId {
    fn of(object: &DynamicObject) -> Result<Self> {
        let types = object.types.as_ref().context("an object has no kind")?;
        Ok(Self {
            gvk: GroupVersionKind::try_from(types)?,
            namespace: object.namespace(),
            name: object.name_any(),
        })
    }

    /// Returns whether two IDs identify the same object, possibly in different API versions.
    fn is(&self, other: &Self) -> bool {
        self.gvk.group == other.gvk.group
            && self.gvk.kind == other.gvk.kind
            && self.namespace == other.namespace
            && self.name == other.name
    }
}

/// A client that applies and removes manifest files as k3s Addons on behalf of one server.
pub struct Addons {
    client: Client,
    api: Api<DynamicObject>,
    kubeconfig: String,
    node: String,
}

impl Addons {
    /// Creates the Addon CRD, waits until the API server serves Addons, and returns the Addon
    /// client.
    pub async fn start(layout: &Layout, client: Client, node: String) -> Self {
        let resource =
            ApiResource::from_gvk(&GroupVersionKind::gvk("k3s.cattle.io", "v1", "Addon"));
        let addons = Self {
            api: Api::namespaced_with(client.clone(), NAMESPACE, &resource),
            client,
            kubeconfig: layout.cred("admin.kubeconfig").display().to_string(),
            node,
        };
        let mut delay = Duration::from_millis(100);
        while let Err(e) = addons.create_crd().await {
            info!("Waiting for CRD {CRD} to become available: {e:#}");
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(Duration::from_secs(2));
        }
        addons
    }

    async fn create_crd(&self) -> Result<()> {
        let crd = Patch::Apply(json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": CRD},
            "spec": {
                "group": "k3s.cattle.io",
                "names": {"kind": "Addon", "plural": "addons"},
                "scope": "Namespaced",
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                        "spec": {"type": "object", "properties": {
                            "source": {"type": "string"},
                            "checksum": {"type": "string"},
                        }},
                    }}},
                }],
            },
        }));
        let crds: Api<CustomResourceDefinition> = Api::all(self.client.clone());
        with_timeout(crds.patch(CRD, &PatchParams::apply(COMPONENT).force(), &crd)).await?;
        with_timeout(self.api.list(&ListParams::default().limit(1))).await?;
        Ok(())
    }

    /// Applies a manifest file, and deletes the objects that the file no longer contains. Without
    /// `force`, skips a file whose checksum the Addon already has.
    ///
    /// # Errors
    /// Fails if the file cannot be read, the Addon name is invalid, or the API server rejects an
    /// object. The Addon then keeps its previous checksum.
    pub async fn deploy(&self, path: &Path, force: bool) -> Result<()> {
        let content = std::fs::read(path)?;
        let (name, source) = (addon_name(path), path.display().to_string());
        let checksum = hash(&content);
        let base = Patch::Apply(json!({
            "apiVersion": API_VERSION,
            "kind": "Addon",
            "metadata": {"name": name},
            "spec": {"source": source},
        }));
        let params = PatchParams::apply(COMPONENT).force();
        let addon = with_timeout(self.api.patch(&name, &params, &base)).await?;
        if !force && addon.data["spec"]["checksum"] == checksum.as_str() {
            return Ok(());
        }
        let applying = format!("Applying manifest at {source:?}");
        self.record(&addon, "Normal", "ApplyingManifest", &applying)
            .await;
        let objects = match Box::pin(self.apply(&addon, &source, &content)).await {
            Ok(objects) => objects,
            Err(e) => {
                let message = format!("{applying} failed: {e:#}");
                self.record(&addon, "Warning", "ApplyManifestFailed", &message)
                    .await;
                return Err(e);
            }
        };
        let applied = format!("Applied manifest at {source:?}");
        self.record(&addon, "Normal", "AppliedManifest", &applied)
            .await;
        let result = Patch::Merge(json!({
            "metadata": {"annotations": {OBJECTS: serde_json::to_string(&objects)?}},
            "spec": {"checksum": checksum},
        }));
        with_timeout(self.api.patch(&name, &PatchParams::default(), &result)).await?;
        info!("{applied}");
        Ok(())
    }

    /// Deletes a manifest file, the Addon of the file and the objects that the Addon owns, as
    /// `--disable` does in k3s.
    ///
    /// # Errors
    /// Fails if an object, the Addon or the file cannot be deleted.
    pub async fn remove(&self, path: &Path) -> Result<()> {
        let name = addon_name(path);
        if let Some(addon) = with_timeout(self.api.get_opt(&name)).await? {
            self.prune(&addon, &[]).await?;
            with_timeout(self.api.delete(&name, &DeleteParams::default())).await?;
        }
        Ok(std::fs::remove_file(path)?)
    }

    async fn apply(
        &self,
        addon: &DynamicObject,
        source: &str,
        content: &[u8],
    ) -> Result<Vec<ObjectId>> {
        let mut applied = Vec::new();
        // kubectl rejects a file without objects.
        if has_documents(&String::from_utf8_lossy(content)) {
            let args = [
                // The default cache directory would be in `/`.
                "--cache-dir=/run/k3s/kubectl",
                "--kubeconfig",
                &self.kubeconfig,
                "apply",
                "--output=json",
                "--filename",
                source,
            ];
            let output = run(kubernetes("kubectl"), &args).await?;
            for object in objects_in(&output)? {
                let id = ObjectId::of(&object)?;
                if !owns(addon, &object) {
                    self.claim(addon, &id).await?;
                }
                applied.push(id);
            }
        }
        self.prune(addon, &applied).await?;
        Ok(applied)
    }

    /// Makes `addon` the owner of the object, also if another Addon owned the object before.
    async fn claim(&self, addon: &DynamicObject, id: &ObjectId) -> Result<()> {
        let api = self
            .api_of(id)
            .await?
            .with_context(|| format!("the kind {} is not served", id.gvk.kind))?;
        let patch = Patch::Merge(json!({"metadata": {"annotations": {OWNER: addon.name_any()}}}));
        with_timeout(api.patch(&id.name, &PatchParams::default(), &patch)).await?;
        Ok(())
    }

    /// Deletes the objects that `addon` still owns, except those in `keep`.
    async fn prune(&self, addon: &DynamicObject, keep: &[ObjectId]) -> Result<()> {
        for id in obsolete(addon, keep)? {
            let Some(api) = self.api_of(&id).await? else {
                continue;
            };
            let object = with_timeout(api.get_opt(&id.name)).await?;
            if object.is_some_and(|object| owns(addon, &object)) {
                with_timeout(api.delete(&id.name, &DeleteParams::background())).await?;
            }
        }
        Ok(())
    }

    /// Returns the API of the object, or `None` if the server does not serve the kind.
    async fn api_of(&self, id: &ObjectId) -> Result<Option<Api<DynamicObject>>> {
        let resource = match kube::discovery::pinned_kind(&self.client, &id.gvk).await {
            Ok((resource, _)) => resource,
            Err(kube::Error::Discovery(_)) => return Ok(None),
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        Ok(Some(match &id.namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        }))
    }

    /// Records an Event on the Addon. A failure is only logged.
    async fn record(&self, addon: &DynamicObject, kind: &str, reason: &str, message: &str) {
        if let Err(e) = Box::pin(self.write_event(addon, kind, reason, message)).await {
            warning!("cannot record the Event {reason}: {e:#}");
        }
    }

    /// Creates an Event for the Addon. As in client-go, a repeated Event only updates `count` and
    /// `lastTimestamp`.
    async fn write_event(
        &self,
        addon: &DynamicObject,
        kind: &str,
        reason: &str,
        message: &str,
    ) -> Result<()> {
        let events: Api<Event> = Api::namespaced(self.client.clone(), NAMESPACE);
        let uid = addon.uid().unwrap_or_default();
        let digest = hash(format!("{uid} {} {message}", self.node).as_bytes());
        let name = format!("{}.{digest:.16}", addon.name_any());
        let now = jiff::Timestamp::now()
            .strftime("%Y-%m-%dT%H:%M:%SZ")
            .to_string();
        if let Some(earlier) = with_timeout(events.get_opt(&name)).await? {
            let count = earlier.count.unwrap_or(1).saturating_add(1);
            let patch = Patch::Merge(json!({"count": count, "lastTimestamp": now}));
            with_timeout(events.patch(&name, &PatchParams::default(), &patch)).await?;
            return Ok(());
        }
        let event: Event = serde_json::from_value(json!({
            "metadata": {"name": name},
            "involvedObject": {
                "apiVersion": API_VERSION,
                "kind": "Addon",
                "namespace": NAMESPACE,
                "name": addon.name_any(),
                "uid": uid,
            },
            "type": kind,
            "reason": reason,
            "message": message,
            "source": {"component": COMPONENT, "host": self.node},
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        }))?;
        with_timeout(events.create(&PostParams::default(), &event)).await?;
        Ok(())
    }
}

/// Returns the name of the Addon for a manifest file, which is the file name up to the first dot.
fn addon_name(path: &Path) -> String {
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    file.split('.').next().unwrap_or_default().to_owned()
}

fn has_documents(manifest: &str) -> bool {
    manifest
        .lines()
        .map(|line| line.trim_start_matches("---").trim())
        .any(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Parses the output of `kubectl apply`, which is one object or a List.
fn objects_in(output: &str) -> Result<Vec<DynamicObject>> {
    let mut value: Value = serde_json::from_str(output)?;
    if value["kind"] == "List" {
        return Ok(serde_json::from_value(value["items"].take())?);
    }
    Ok(vec![serde_json::from_value(value)?])
}

fn owns(addon: &DynamicObject, object: &DynamicObject) -> bool {
    object.annotations().get(OWNER) == Some(&addon.name_any())
}

/// Returns the objects that the Addon applied earlier and that are not in `keep`.
fn obsolete(addon: &DynamicObject, keep: &[ObjectId]) -> Result<Vec<ObjectId>> {
    let Some(listed) = addon.annotations().get(OBJECTS) else {
        return Ok(Vec::new());
    };
    let mut ids: Vec<ObjectId> = serde_json::from_str(listed)?;
    ids.retain(|id| !keep.iter().any(|kept| kept.is(id)));
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_ends_at_the_first_dot() {
        assert_eq!(addon_name(Path::new("/a.d/app.v1.yaml")), "app");
    }

    #[test]
    fn comments_are_not_documents() {
        assert!(!has_documents(""));
        assert!(!has_documents("# a\n--- # b\n\n  # c\n"));
        assert!(has_documents("---\nkind: Namespace\n"));
    }

    #[test]
    fn a_removed_document_is_obsolete_but_a_new_api_version_is_not() {
        let object = |version: &str, name: &str| json!({"apiVersion": version, "kind": "Thing", "metadata": {"name": name}});
        let ids = |output: Value| -> Vec<ObjectId> {
            let objects = objects_in(&output.to_string()).unwrap();
            objects.iter().map(|o| ObjectId::of(o).unwrap()).collect()
        };
        let before =
            ids(json!({"kind": "List", "items": [object("x/v1", "a"), object("x/v1", "b")]}));
        let listed = serde_json::to_string(&before).unwrap();
        let addon: DynamicObject =
            serde_json::from_value(json!({"metadata": {"annotations": {OBJECTS: listed}}}))
                .unwrap();
        let removed = obsolete(&addon, &ids(object("x/v2", "a"))).unwrap();
        assert_eq!(removed.len(), 1);
        assert_eq!(removed[0].name, "b");
        assert_eq!(obsolete(&addon, &[]).unwrap().len(), 2);
    }
}
