//! Installs and removes the objects that the operator needs to run upgrade Plans (the
//! system-upgrade-controller API).

use k8s_openapi::api::rbac::v1::Role;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, ListParams};
use system::Result;
use updates_api::{PlanNamespace, names};

use super::api::ApiObjects;
use super::choose_manifest;
use super::enable_result::EnableResult;
use super::manifest::OperatorManifest;
use super::ownership::is_applied_by_smartup;
use crate::ManifestOptions;
use crate::image::operator_image;

/// The name of the controller's Role in the namespace of the upgrade Plans.
const ROLE: &str = "smartup-controller";
/// The namespaces in which the controller has a Role named [`ROLE`] for other purposes than upgrade
/// Plans.
const NON_PLAN_NAMESPACES: [&str; 4] = [
    names::PROBE_NAMESPACE,
    names::NAMESPACE,
    "kube-system",
    "default",
];

/// The requested setting for the upgrade Plans that the operator runs: unchanged, none, or those of
/// one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum PlansRequest {
    /// Keeps the current setting for upgrade Plans.
    #[default]
    Unchanged,
    /// The operator runs no upgrade Plans.
    None,
    /// The operator runs the upgrade Plans in the given namespace.
    In(PlanNamespace),
}

/// Returns the namespace whose upgrade Plans the operator currently runs, or `None` if upgrade
/// Plans are disabled.
pub(super) async fn current_namespace(objects: &ApiObjects<'_>) -> Result<Option<PlanNamespace>> {
    let roles = Api::<Role>::all(objects.client.clone());
    let params = ListParams::default().fields(&format!("metadata.name={ROLE}"));
    let found = objects
        .retry_request("listing the Roles for upgrade Plans", async || {
            roles.list_metadata(&params).await
        })
        .await?;
    let namespaces = found.items.into_iter().filter_map(|r| r.metadata.namespace);
    let plan_namespace = namespaces
        .into_iter()
        .find(|name| !NON_PLAN_NAMESPACES.contains(&name.as_str()));
    Ok(plan_namespace.map(|name| name.parse()).transpose()?)
}

/// Applies the objects that upgrade Plans need in addition to the operator. A Plan CRD that another
/// tool installed is not changed.
pub(super) async fn apply_plan_objects(
    objects: &ApiObjects<'_>,
    namespace: &PlanNamespace,
    enabled: &mut EnableResult,
) -> Result<()> {
    let manifest = OperatorManifest::parse(&crate::render_plans_manifest(namespace)?)?;
    for object in manifest.in_order() {
        if object.is_crd() && is_foreign_crd(objects, &object.name).await? {
            continue;
        }
        enabled.record_applied(object, objects.apply(object).await?);
        if object.is_crd() {
            objects.await_established(object).await?;
        }
    }
    Ok(())
}

async fn is_foreign_crd(objects: &ApiObjects<'_>, name: &str) -> Result<bool> {
    let crds = Api::<CustomResourceDefinition>::all(objects.client.clone());
    let found = objects
        .retry_request(&format!("reading CRD {name}"), async || {
            crds.get_metadata_opt(name).await
        })
        .await?;
    Ok(found.is_some_and(|crd| !is_applied_by_smartup(&crd.metadata)))
}

/// Revokes the operator's permissions for the upgrade Plans in a namespace. Objects that users
/// created in the namespace are kept. `options` contains the options of the current manifest.
pub(super) async fn revoke_plans(
    objects: &ApiObjects<'_>,
    namespace: PlanNamespace,
    options: &ManifestOptions,
    enabled: &mut EnableResult,
) -> Result<()> {
    let image = || operator_image(objects.host).map(|own| own.reference().clone());

    let previous = ManifestOptions {
        plans: Some(namespace),
        ..options.clone()
    };
    let previous = choose_manifest(objects.host, None, &previous, image)?;
    let current = choose_manifest(objects.host, None, options, image)?;

    for object in previous.in_deletion_order() {
        let is_still_needed = current.in_deletion_order().any(|other| {
            (&other.gvk, &other.name, &other.namespace)
                == (&object.gvk, &object.name, &object.namespace)
        });
        if !is_still_needed && objects.delete(object).await? {
            enabled.deleted.push(object.to_string());
        }
    }
    Ok(())
}
