//! Parses a manifest, and orders the objects for installation and deletion. This module does no
//! I/O.

use std::collections::BTreeSet;

use config::file::RemovedKey;
use config::json::{lenient, lenient_list, spec_of};
use derive_more::Display;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize;
use serde_json::Value;
use system::{Context as _, Error, Result};
use updates_api::names;

use crate::manager_spec::prepare_manager;

/// The annotation on the objects of a manifest that the user passed. Server-side apply removes the
/// annotation when the default manifest replaces an object.
const CUSTOM_ANNOTATION: &str = "smartup/custom-manifest";

#[derive(Default, Deserialize)]
#[serde(default)]
struct WorkloadSpec {
    #[serde(deserialize_with = "lenient")]
    template: PodTemplate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodTemplate {
    #[serde(deserialize_with = "lenient")]
    spec: PodContainers,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodContainers {
    #[serde(deserialize_with = "lenient_list")]
    init_containers: Vec<ContainerImage>,
    #[serde(deserialize_with = "lenient_list")]
    containers: Vec<ContainerImage>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ContainerImage {
    #[serde(deserialize_with = "lenient")]
    image: Option<String>,
}

pub(super) fn is_marked_custom(object: &DynamicObject) -> bool {
    object
        .metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(CUSTOM_ANNOTATION))
}

/// A Kubernetes object from a manifest, with a validated API version, kind and name.
#[derive(Debug, Clone, Display)]
#[display("{} {name}", gvk.kind)]
pub struct ManifestObject {
    pub gvk: GroupVersionKind,
    pub name: String,
    /// The value of `metadata.namespace`, or `None` if the manifest does not set the field.
    pub namespace: Option<String>,
    pub value: DynamicObject,
}

impl ManifestObject {
    fn parse(value: Value) -> Result<Self> {
        let not_an_object = "not a Kubernetes object";
        if !value.is_object() {
            return Err(Error::invalid(not_an_object));
        }

        let value: DynamicObject = serde_json::from_value(value).context(not_an_object)?;
        let types = value
            .types
            .as_ref()
            .filter(|t| !t.api_version.is_empty() && !t.kind.is_empty());
        let gvk = types
            .map(GroupVersionKind::try_from)
            .transpose()
            .context("invalid apiVersion")?
            .ok_or_else(|| Error::invalid("missing apiVersion or kind"))?;

        let name = value
            .metadata
            .name
            .clone()
            .filter(|n| !n.is_empty())
            .ok_or_else(|| Error::invalid(format!("missing metadata.name in {}", gvk.kind)))?;

        Ok(Self {
            gvk,
            name,
            namespace: value.metadata.namespace.clone(),
            value,
        })
    }

    /// Returns an object without a spec that identifies the Job with the given name and namespace.
    pub fn job(name: String, namespace: &str) -> Self {
        let gvk = GroupVersionKind::gvk("batch", "v1", "Job");
        let value = DynamicObject::new(&name, &ApiResource::from_gvk(&gvk)).within(namespace);
        Self {
            gvk,
            name,
            namespace: Some(namespace.to_owned()),
            value,
        }
    }

    /// Returns true if the object has the given group and kind, in any API version.
    pub fn is_kind(&self, group: &str, kind: &str) -> bool {
        self.gvk.group == group && self.gvk.kind == kind
    }

    pub fn is_crd(&self) -> bool {
        self.is_kind("apiextensions.k8s.io", "CustomResourceDefinition")
    }

    pub fn is_namespace(&self) -> bool {
        self.is_kind("", "Namespace")
    }
}

#[derive(Debug, Clone)]
pub struct OperatorManifest(Vec<ManifestObject>);

impl OperatorManifest {
    /// Parses a manifest that consists of YAML documents. Empty documents are skipped.
    ///
    /// # Errors
    /// Fails if the text is not valid YAML, if a document is not a Kubernetes object, or if the
    /// manifest contains no objects.
    pub fn parse(text: &str) -> Result<Self> {
        let documents: Vec<Value> = serde_saphyr::from_multiple(text)
            .map_err(|e| Error::invalid("the manifest is not valid YAML").because(e))?;

        let mut objects = Vec::new();
        for (n, document) in documents
            .into_iter()
            .enumerate()
            .filter(|(_, d)| !d.is_null())
        {
            let object = ManifestObject::parse(document).map_err(|e| {
                Error::invalid(format!(
                    "invalid document {} in the manifest: {}",
                    n + 1,
                    e.chain()
                ))
            })?;
            objects.push(object);
        }

        if objects.is_empty() {
            return Err(Error::invalid("the manifest contains no objects"));
        }
        Ok(Self(objects))
    }

    /// Annotates all objects as coming from a manifest that the user passed.
    pub(super) fn mark_custom(&mut self) {
        for object in &mut self.0 {
            let annotations = object.value.metadata.annotations.get_or_insert_default();
            annotations.insert(CUSTOM_ANNOTATION.into(), "true".into());
        }
    }

    /// Deletes the fields that an `UpdateManager` no longer has, and returns a warning for each.
    pub(super) fn drop_removed_keys(&mut self) -> Vec<String> {
        self.0
            .iter_mut()
            .filter(|object| object.is_kind(names::GROUP, "UpdateManager"))
            .filter_map(|manager| manager.value.data.get_mut("spec"))
            .flat_map(RemovedKey::drop_from_spec)
            .map(|key| format!("UpdateManager manifest: {}", key.warning("spec")))
            .collect()
    }

    /// Validates each `UpdateManager` for smartup's operator, and converts it to the stored form.
    pub(super) fn prepare_managers(&mut self) -> Result<()> {
        self.0
            .iter_mut()
            .filter(|object| object.is_kind(names::GROUP, "UpdateManager"))
            .try_for_each(|manager| {
                prepare_manager(&mut manager.value)?;
                let namespace = &manager.value.metadata.namespace;
                manager.namespace.clone_from(namespace);
                Ok(())
            })
    }

    /// Returns true if the manifest installs smartup's operator, and not that of a vendor.
    pub(super) fn is_own_operator(&self) -> bool {
        self.0.iter().any(|o| o.name == names::AGENT_DAEMON_SET)
    }

    /// Returns the objects in the order in which to apply them. Namespaces and CRDs come first,
    /// because other objects depend on both. The remaining objects follow in document order.
    pub fn in_order(&self) -> Vec<&ManifestObject> {
        let mut all: Vec<&ManifestObject> = self.0.iter().collect();
        all.sort_by_key(|o| !(o.is_namespace() || o.is_crd()));
        all
    }

    pub fn crds(&self) -> impl Iterator<Item = &ManifestObject> {
        self.0.iter().filter(|o| o.is_crd())
    }

    /// Returns all objects except CRDs and Namespaces in reverse document order, which is the order
    /// of deletion.
    pub fn in_deletion_order(&self) -> impl Iterator<Item = &ManifestObject> {
        self.0
            .iter()
            .rev()
            .filter(|o| !o.is_crd() && !o.is_namespace())
    }

    pub fn namespaces(&self) -> impl Iterator<Item = &ManifestObject> {
        self.0.iter().filter(|o| o.is_namespace())
    }

    /// Returns the deployment Job, which completes when the operator is ready.
    ///
    /// # Errors
    /// Fails unless the manifest contains exactly one deployment Job.
    pub fn job(&self) -> Result<&ManifestObject> {
        let mut jobs = self
            .0
            .iter()
            .filter(|o| o.is_kind("batch", "Job") && o.name.starts_with(names::JOB_PREFIX));
        match (jobs.next(), jobs.next()) {
            (Some(job), None) => Ok(job),
            (None, _) => Err(Error::invalid(format!(
                "the manifest has no Job named {}*, so smartup cannot detect when the operator is \
                 ready",
                names::JOB_PREFIX
            ))),
            (Some(a), Some(b)) => Err(Error::invalid(format!(
                "the manifest must contain exactly one deployment Job, but contains {} and {}",
                a.name, b.name
            ))),
        }
    }

    /// Returns the first `UpdateManager` of the manifest.
    ///
    /// # Errors
    /// Fails if the manifest contains no `UpdateManager`.
    pub fn update_manager(&self) -> Result<&ManifestObject> {
        self.0
            .iter()
            .find(|o| o.is_kind(names::GROUP, "UpdateManager"))
            .ok_or_else(|| {
                Error::invalid(format!(
                    "the manifest contains no UpdateManager in the API group {}",
                    names::GROUP
                ))
            })
    }

    /// Returns the images of all containers and init containers in the pod templates of the
    /// manifest.
    pub fn images(&self) -> BTreeSet<String> {
        self.0
            .iter()
            .map(|o| spec_of::<WorkloadSpec>(&o.value.data).template.spec)
            .flat_map(|pod| pod.init_containers.into_iter().chain(pod.containers))
            .filter_map(|container| container.image)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builtin_manifest() -> OperatorManifest {
        let image = "registry.example.com/operator:1".parse().unwrap();
        OperatorManifest::parse(
            &crate::render_manifest(&image, &crate::ManifestOptions::default()).unwrap(),
        )
        .unwrap()
    }

    #[test]
    fn namespaces_and_crds_are_applied_first_and_deleted_last() {
        let manifest = builtin_manifest();
        let names: Vec<String> = manifest
            .in_order()
            .iter()
            .map(ToString::to_string)
            .collect();
        insta::assert_snapshot!(names[..5].join("\n"), @"
        Namespace vz-maintenance-operator
        CustomResourceDefinition updatemanagers.maintenance.virtuozzo.io
        CustomResourceDefinition nodeupdates.maintenance.virtuozzo.io
        Namespace smartup-probes
        ServiceAccount smartup-controller
        ");
        let deleted: Vec<String> = manifest
            .in_deletion_order()
            .map(ToString::to_string)
            .collect();
        insta::assert_snapshot!(deleted[..3].join("\n"), @"
        Job vz-maintenance-deployment-job-v0.1.0
        DaemonSet smartup-agent
        Deployment smartup-controller
        ");
        assert_eq!(
            deleted.len() + 4,
            names.len(),
            "every applied object must also be deleted"
        );
        // Namespaces also come first if a vendor's manifest lists the objects in another order.
        let text = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: b}\n---\n---\napiVersion: v1\nkind: Namespace\nmetadata: {name: b}\n";
        let vendor_manifest = OperatorManifest::parse(text).unwrap();
        assert_eq!(
            vendor_manifest
                .in_order()
                .iter()
                .map(|o| o.name.as_str())
                .collect::<Vec<_>>(),
            ["b", "a"]
        );
    }

    #[test]
    fn only_a_custom_manifest_is_marked() {
        let mut manifest = builtin_manifest();
        assert!(!manifest.0.iter().any(|o| is_marked_custom(&o.value)));
        manifest.mark_custom();
        assert!(manifest.0.iter().all(|o| is_marked_custom(&o.value)));
    }

    #[test]
    fn the_job_and_the_images_are_found() {
        let manifest = builtin_manifest();
        assert!(manifest.job().unwrap().name.starts_with(names::JOB_PREFIX));
        assert_eq!(
            manifest.images().into_iter().collect::<Vec<_>>(),
            ["registry.example.com/operator:1"]
        );
        assert!(manifest.update_manager().is_err());
    }

    #[test]
    fn reports_why_a_manifest_is_invalid() {
        let errors = [
            "",
            "a: [",
            "kind: Job",
            "apiVersion: v1\nkind: Namespace",
            "- 1",
        ]
        .map(|t| {
            OperatorManifest::parse(t)
                .map_or_else(|e| e.to_string(), |m| format!("{} objects", m.0.len()))
        });
        insta::assert_snapshot!(errors.join("\n"), @"
        the manifest contains no objects
        the manifest is not valid YAML
        invalid document 1 in the manifest: missing apiVersion or kind
        invalid document 1 in the manifest: missing metadata.name in Namespace
        invalid document 1 in the manifest: not a Kubernetes object
        ");
        let other = OperatorManifest::parse("apiVersion: v1\nkind: Namespace\nmetadata: {name: x}")
            .unwrap();
        insta::assert_snapshot!(other.job().unwrap_err(), @"the manifest has no Job named vz-maintenance-deployment-job-v*, so smartup cannot detect when the operator is ready");
    }
}
