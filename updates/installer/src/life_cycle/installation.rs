//! Decides which objects an installation of the operator applies, and previews the changes.

use std::collections::{BTreeMap, BTreeSet};

use config::SecretText;
use config::json::{read_or_default, spec_of};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DynamicObject, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::NodeInfo;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use system::version::{Build, refuse_downgrade};
use system::{ChangeKind, Clock, Error, Machine, Result, StateChange, Waiter};
use updates_api::{
    K3S_VERSION_WITHOUT_K3S, MaintenanceWindow, ObjectName, PlanNamespace, RolloutEstimate,
    StoredSpec, TimeZoneName, names,
};
use updates_health::drain_check::describe_kept_pods;

use super::api::{ApiObjects, DryRun};
use super::installed_operator::InstalledOperator;
use super::manifest::{ManifestObject, OperatorManifest, is_marked_custom};
use super::notify_secret::{NO_TARGET, has_url, no_target_hint, secret_object};
use super::ownership::is_applied_by_smartup;
use super::permissions::controller_permissions;
use super::pilot::{PILOT_NODES, check_pilot, choose_pilot};
use super::plans::{PlansRequest, current_namespace};
use super::{choose_manifest, read_custom_manifest};
use crate::ManifestOptions;
use crate::image::{ImageReference, operator_image};
use crate::manager_spec::check_spec;

/// A request to install the operator. The default request keeps all existing settings.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct EnableRequest {
    /// The requested setting for upgrade Plans: unchanged, disabled, or enabled in one namespace.
    pub plans: PlansRequest,
    /// The text of a custom operator manifest. `None` selects the vendor's manifest on the server,
    /// or otherwise the built-in manifest.
    pub manifest: Option<String>,
    /// The image for the built-in manifest. `None` selects the image that smartup imports.
    pub image: Option<String>,
    /// The manifest of the `UpdateManager`. Without a manifest, an existing object is kept, and a
    /// new object comes from the server's manifest or is empty.
    pub update_manager: Option<String>,
    /// The maintenance windows that replace those of the `UpdateManager`. An empty list allows
    /// updates at any time, and `None` replaces nothing.
    pub windows: Option<Vec<MaintenanceWindow>>,
    /// The only nodes that the operator patches. An empty list selects all nodes, and `None` keeps
    /// the selection of the manifest or of the cluster.
    pub pilot_nodes: Option<Vec<ObjectName>>,
    /// The time zone of the nightly window that a new `UpdateManager` gets if nothing specifies
    /// when updates can start. `None` selects UTC.
    pub local_zone: Option<TimeZoneName>,
    /// The URL for notifications. `None` keeps the cluster's URL.
    pub notify_url: Option<SecretText>,
    /// The name of the cluster in the status and in notifications. `None` keeps the current name.
    pub cluster_name: Option<String>,
}

impl EnableRequest {
    /// Returns true if the operator runs the image that smartup imports on the hosts.
    pub fn needs_imported_image(&self) -> bool {
        self.manifest.is_none() && self.image.is_none()
    }
}

/// The predicted result of installing the operator.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnablePreview {
    /// The changes that installing the operator would make to the cluster.
    pub changes: Vec<StateChange>,
    /// The number of leading `changes` that apply an object of the operator's manifest.
    pub manifest_changes: usize,
    /// The spec of the `UpdateManager` after the installation.
    pub spec: Value,
    /// True if `spec` has the nightly default window, because nothing specifies another schedule.
    pub proposes_window: bool,
    /// True if an existing CRD changes. `spec` can then lack fields of the existing
    /// `UpdateManager`.
    pub updates_crd: bool,
    /// True if the current operator was installed from a manifest that the user passed, or by
    /// another tool, such as Helm or kubectl.
    pub has_custom_operator: bool,
    /// The properties of the cluster that make updates less safe.
    pub warnings: Vec<String>,
}

impl EnablePreview {
    /// Returns the preview of the operator installation for a cluster that does not exist yet.
    /// `spec` is the spec of the `UpdateManager`.
    pub fn for_new_cluster(spec: Value, request: &EnableRequest) -> Self {
        let mut changes = vec![
            StateChange::new("install the operator"),
            manager_change(None, &spec),
        ];
        let mut warnings = Vec::new();
        if request.notify_url.is_some() {
            changes.push(creation(secret_object(None)));
        } else {
            warnings.push(no_target_warning(false));
        }

        Self {
            changes,
            manifest_changes: 0,
            spec,
            proposes_window: false,
            updates_crd: false,
            has_custom_operator: false,
            warnings,
        }
    }
}

fn no_target_warning(is_other_distribution: bool) -> String {
    format!("{NO_TARGET}; {}", no_target_hint(is_other_distribution))
}

/// A planned installation of the operator, which combines the request with the current state of the
/// cluster.
pub(super) struct Installation {
    pub manifest: OperatorManifest,
    /// The options with which the operator manifest was rendered.
    pub options: ManifestOptions,
    /// The manifest of the `UpdateManager`, from the request or from the server.
    pub manager: Option<OperatorManifest>,
    /// The warnings about the fields that were dropped from `manager`.
    manager_warnings: Vec<String>,
    /// The windows that replace those of the `UpdateManager`, from the request or by default.
    pub windows: Option<Vec<MaintenanceWindow>>,
    /// The value of `pilotNodes` after the installation, or `None` if the field stays unset.
    pilot_nodes: Option<Vec<ObjectName>>,
    /// The Secret with the requested URL for notifications, if any.
    pub notify_secret: Option<ManifestObject>,
    /// The namespace whose upgrade Plans the operator runs before the installation, or `None` if
    /// upgrade Plans are disabled.
    pub previous_plans: Option<PlanNamespace>,
    pub(super) current_manager: Option<Value>,
    /// True if the cluster already has smartup's operator.
    pub is_installed: bool,
    /// True if the nodes run another distribution than k3s.
    is_other_distribution: bool,
    /// The labels of all nodes, by node name.
    node_labels: BTreeMap<String, BTreeMap<String, String>>,
}

impl Installation {
    /// Plans the installation of the operator from the request and the state of the cluster.
    /// Changes nothing.
    ///
    /// # Errors
    /// Fails if a manifest is invalid. Refuses if the installed operator is newer than this binary,
    /// because older CRDs would drop newer settings. Also refuses an unsupported Kubernetes version.
    pub async fn prepare(objects: &ApiObjects<'_>, request: &EnableRequest) -> Result<Self> {
        let read = async || objects.client.apiserver_version().await;
        let server = objects
            .retry_request("reading the Kubernetes version", read)
            .await?;
        crate::supported::require_operator_support(&server.git_version)?;

        let read = async || InstalledOperator::read(&objects.client).await;
        let installed = objects.retry_request("reading the operator's version", read);
        let installed = installed.await?;
        if let Some(build) = &installed.build {
            refuse_downgrade("the operator", Build::parse(build).version)?;
        }

        let custom_manager = request.update_manager.as_deref();
        let mut manager =
            read_custom_manifest(objects.host, custom_manager, names::UPDATE_MANAGER_MANIFEST)?
                .map(|text| OperatorManifest::parse(&text))
                .transpose()?;
        let mut manager_warnings = manager
            .as_mut()
            .map_or_default(OperatorManifest::drop_removed_keys);

        let custom_manifest = request.manifest.as_deref();
        let custom_operator =
            read_custom_manifest(objects.host, custom_manifest, names::OPERATOR_MANIFEST)?;
        let is_custom = custom_operator.is_some();
        let is_own_operator = match custom_operator {
            Some(text) => OperatorManifest::parse(&text)?.is_own_operator(),
            None => true,
        };

        let current = current_manager(objects).await?;
        // The server's manifest never overrides an existing object.
        let applies_manager = custom_manager.is_some() || current.is_none();
        if is_own_operator
            && applies_manager
            && let Some(manager) = &mut manager
        {
            manager.prepare_managers()?;
        }
        check_spec(&json!({ WINDOWS: request.windows, PILOT_NODES: request.pilot_nodes }))?;

        let desired = manager
            .as_ref()
            .map(OperatorManifest::update_manager)
            .transpose()?
            .map(|manager| &manager.value.data);

        let windows = choose_windows(request, desired.or(current.as_ref()))?;
        let desired = if applies_manager {
            desired
        } else {
            manager_warnings.clear();
            None
        };

        let previous_plans = current_namespace(objects).await?;
        let plans = match &request.plans {
            PlansRequest::Unchanged => previous_plans.clone(),
            PlansRequest::None => None,
            PlansRequest::In(namespace) => Some(namespace.clone()),
        };

        if plans.is_some() && is_custom {
            return Err(Error::refused(
                "upgrade Plans (the system-upgrade-controller API) are not supported with a \
                 custom operator manifest",
            )
            .hint("run `smartup enable-updates` without --manifest, or with --no-upgrade-plans"));
        }

        let options = ManifestOptions {
            plans,
            ..controller_permissions(&current.iter().chain(desired).collect::<Vec<_>>())
        };
        let manifest = operator_manifest(objects.host, request, &options)?;
        manifest.job()?;

        let api = Api::<Node>::all(objects.client.clone());
        let list = async || api.list(&ListParams::default()).await;
        let listed = objects.retry_request("listing the nodes", list).await?;
        let nodes: Vec<_> = listed.items.iter().map(NodeInfo::from_node).collect();
        if !is_custom {
            crate::supported::require_controller_node(&nodes)?;
        }

        let pilot_nodes =
            choose_pilot(request.pilot_nodes.as_deref(), [desired, current.as_ref()])?;
        if let Some(pilot) = &pilot_nodes
            && !pilot.is_empty()
        {
            // Another operator would ignore the field, and patch all nodes.
            if !is_own_operator {
                return Err(
                    Error::refused("only smartup's own operator supports a pilot")
                        .hint("pass the output of `smartup operator manifest` to --manifest"),
                );
            }
            check_pilot(&objects.client, pilot).await?;
        }

        let notify_url = request.notify_url.as_ref();
        Ok(Self {
            node_labels: listed
                .items
                .iter()
                .map(|node| (node.name_any(), node.labels().clone()))
                .collect(),
            manifest,
            options,
            manager,
            manager_warnings,
            windows,
            pilot_nodes,
            notify_secret: notify_url.map(|url| secret_object(Some(url))),
            previous_plans,
            current_manager: current,
            is_installed: installed.image.is_some(),
            is_other_distribution: NodeInfo::show_other_distribution(&nodes),
        })
    }

    /// Returns the fields that replace those in the spec of the `UpdateManager`.
    pub fn overrides(&self) -> Map<String, Value> {
        let mut fields = Map::new();
        if let Some(windows) = &self.windows {
            fields.insert(WINDOWS.into(), json!(windows));
        }
        if let Some(nodes) = &self.pilot_nodes {
            fields.insert(PILOT_NODES.into(), json!(nodes));
        }
        fields
    }

    /// Returns the manifest without the permissions that only the previous `UpdateManager` needed,
    /// or `None` if the controller has no such permissions. Call this method after the new
    /// `UpdateManager` is applied.
    pub async fn manifest_with_fewer_permissions(
        &self,
        objects: &ApiObjects<'_>,
        request: &EnableRequest,
    ) -> Result<Option<OperatorManifest>> {
        let manager = current_manager(objects).await?;
        let needed = controller_permissions(&manager.iter().collect::<Vec<_>>());
        let granted = &self.options;
        if (needed.pod_deletion, needed.job_hooks) == (granted.pod_deletion, granted.job_hooks) {
            return Ok(None);
        }
        let options = ManifestOptions {
            pod_deletion: needed.pod_deletion,
            job_hooks: needed.job_hooks,
            ..granted.clone()
        };
        operator_manifest(objects.host, request, &options).map(Some)
    }

    /// Returns the spec that the `UpdateManager` would have. `crds_change` is true if the installed
    /// CRDs are missing or outdated, so that the API server could reject new fields.
    async fn predict_spec(
        &self,
        objects: &ApiObjects<'_>,
        request: &EnableRequest,
        crds_change: bool,
    ) -> Result<Value> {
        let mut spec = match (&self.manager, &self.current_manager) {
            (Some(file), current) if request.update_manager.is_some() || current.is_none() => {
                let object = file.update_manager()?;
                let result = if crds_change || current.is_none() {
                    None
                } else {
                    Some(objects.dry_run(object).await?)
                };
                match (result, current) {
                    (Some(DryRun::Update(Some(after))), _) => spec_of::<Value>(&after),
                    (Some(DryRun::Unchanged), Some(current)) => spec_of(current),
                    _ => spec_of(&object.value.data),
                }
            }
            (_, Some(current)) => spec_of(current),
            (_, None) => Value::Null,
        };

        for (key, value) in self.overrides() {
            set_field(&mut spec, &key, value);
        }
        Ok(spec)
    }
}

/// The name of the field in the `UpdateManager` spec that holds the maintenance windows.
const WINDOWS: &str = "maintenanceWindows";

/// Returns the changes that `enable_updates` would make. The cluster need not be healthy.
///
/// # Errors
/// Fails if the request is invalid, or if the API rejects an object.
pub async fn preview_updates(
    client: Client,
    host: &Waiter,
    request: &EnableRequest,
) -> Result<EnablePreview> {
    let objects = ApiObjects::new(host, client);
    let preview = async {
        let installation = Installation::prepare(&objects, request).await?;
        compare_with_cluster(&objects, &installation, request).await
    };

    // A preview has its own short deadline, on which `--timeout` has no effect.
    Box::pin(preview).await.map_err(|e| {
        if tokio::time::Instant::now() < host.deadline {
            return e;
        }
        e.hint("check that the Kubernetes API responds, and run the same command again")
    })
}

/// Returns the differences between `installation` and the cluster, with a server-side dry run.
pub(super) async fn compare_with_cluster(
    objects: &ApiObjects<'_>,
    installation: &Installation,
    request: &EnableRequest,
) -> Result<EnablePreview> {
    let mut changes = Vec::new();
    let mut manifest_changes = 0;
    let mut crds_change = false;
    let mut updates_crd = false;
    let applied = installation.manifest.in_order();
    let with_secret = applied.iter().copied().chain(&installation.notify_secret);
    for (index, object) in with_secret.enumerate() {
        let change = match objects.dry_run(object).await? {
            DryRun::Unchanged => continue,
            DryRun::Create => creation(object),
            DryRun::Update(_) => {
                updates_crd |= object.is_crd();
                StateChange::new(format!("update {object}"))
            }
        };
        crds_change |= object.is_crd();
        manifest_changes += usize::from(index < applied.len());
        changes.push(change);
    }

    let before = &installation.previous_plans;
    let after = &installation.options.plans;
    if before != after {
        for (verb, namespace) in [("disable", before), ("enable", after)] {
            changes.extend(namespace.as_ref().map(|namespace| {
                StateChange::new(format!("{verb} upgrade Plans in namespace {namespace}"))
            }));
        }
    }

    let job = installation.manifest.job()?;
    let namespace = job.namespace.as_deref().unwrap_or("default");
    for old in objects.other_jobs(namespace, Some(&job.name)).await? {
        changes.push(StateChange::new(format!("delete {old}")));
    }

    let spec = installation
        .predict_spec(objects, request, crds_change)
        .await?;
    let current = installation.current_manager.as_ref();
    let current_spec = current.map(spec_of::<Value>);
    let current = current_spec.as_ref();
    if current != Some(&spec) {
        // Without a dry run, `spec` lacks the fields that the manifest does not set.
        let comparable = current.map(|current| {
            if crds_change {
                fields_of(current, &spec)
            } else {
                current.clone()
            }
        });
        changes.push(manager_change(comparable.as_ref(), &spec));
    }

    if name_patch(request, installation.current_manager.as_ref()).is_some() {
        changes.push(StateChange::new(
            "set the name of the cluster in the UpdateManager",
        ));
    }

    let kured = kubernetes::find_kured(&objects.client).await?;
    let is_pilot = installation
        .pilot_nodes
        .as_ref()
        .is_some_and(|nodes| !nodes.is_empty());
    let mut warnings: Vec<_> = kured
        .iter()
        .filter(|kured| kured.conflicts() || !is_pilot)
        .map(kubernetes::Kured::warning)
        .collect();
    warnings.extend_from_slice(&installation.manager_warnings);

    // Only smartup's own operator reads the Secret.
    let is_own = applied.iter().any(|o| o.name == names::AGENT_DAEMON_SET);
    if is_own && request.notify_url.is_none() {
        let read = async || has_url(&objects.client).await;
        if !objects
            .retry_request("reading the notification target", read)
            .await?
        {
            warnings.push(no_target_warning(installation.is_other_distribution));
        }
    }

    if is_own {
        let (drain, clock) = (read_or_default(&spec["drain"]), Clock::default());
        let read = async || describe_kept_pods(&objects.client, &drain, &clock).await;
        let kept = objects.retry_request("checking the PodDisruptionBudgets", read);
        warnings.extend(kept.await?);

        let read = async || kubernetes::describe_outside_api_servers(&objects.client).await;
        let outside = objects.retry_request("listing the API servers", read);
        warnings.extend(Box::pin(outside).await?);
        warnings.extend(capacity_warning(&spec, &installation.node_labels));
    }

    if installation.is_other_distribution && spec["k3sVersion"].is_string() {
        warnings.push(K3S_VERSION_WITHOUT_K3S.into());
    }

    Ok(EnablePreview {
        warnings,
        changes,
        manifest_changes,
        spec,
        proposes_window: request.windows.is_none() && installation.windows.is_some(),
        updates_crd,
        has_custom_operator: has_custom_operator(objects, &installation.manifest).await?,
    })
}

fn capacity_warning(
    spec: &Value,
    node_labels: &BTreeMap<String, BTreeMap<String, String>>,
) -> Option<String> {
    let spec = StoredSpec::parse(spec).valid;
    let nodes = node_labels
        .iter()
        .map(|(name, labels)| (name.as_str(), labels));
    RolloutEstimate::new(&spec, nodes).capacity_warning(None, Clock::default().now())
}

/// Returns true if `manifest` would overwrite an object that came from a custom manifest or from
/// another tool.
async fn has_custom_operator(
    objects: &ApiObjects<'_>,
    manifest: &OperatorManifest,
) -> Result<bool> {
    for object in manifest.in_order() {
        let Some(api) = objects.object_api(object).await? else {
            continue;
        };
        let read = async || api.get_opt(&object.name).await;
        let found = objects
            .retry_request(&format!("reading {object}"), read)
            .await?;

        // Namespaces and CRDs can exist without an operator, for example after `helm uninstall`.
        let is_foreign = |found: &DynamicObject| {
            object.gvk.group == "apps" && !is_applied_by_smartup(&found.metadata)
        };
        if found.is_some_and(|found| is_marked_custom(&found) || is_foreign(&found)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the fields of `spec` that `other` also has, at every level of nesting.
fn fields_of(spec: &Value, other: &Value) -> Value {
    let Value::Object(fields) = spec else {
        return spec.clone();
    };
    fields
        .iter()
        .filter_map(|(key, value)| Some((key.clone(), fields_of(value, other.get(key.as_str())?))))
        .collect()
}

/// Describes a change of the `UpdateManager` spec, with one diff line for each old and new value.
fn manager_change(before: Option<&Value>, after: &Value) -> StateChange {
    let manager = format!("UpdateManager {}", names::INSTANCE);
    let change = if before.is_some() {
        StateChange::new(format!("update {manager}"))
    } else {
        creation(manager)
    };

    let before = before.unwrap_or(&Value::Null);
    let keys: BTreeSet<&str> = [before, after]
        .into_iter()
        .filter_map(Value::as_object)
        .flatten()
        .map(|(key, _)| key.as_str())
        .collect();

    let mut lines = Vec::new();
    for key in keys {
        let old = before.get(key);
        let new = after.get(key);
        if old != new {
            lines.extend(old.map(|value| format!("-{key}: {value}\n")));
            lines.extend(new.map(|value| format!("+{key}: {value}\n")));
        }
    }

    change.with_diff((!lines.is_empty()).then(|| lines.concat()))
}

fn creation(object: impl std::fmt::Display) -> StateChange {
    StateChange::new(format!("create {object}")).with_kind(ChangeKind::CreateOperatorObject)
}

/// Returns the merge patch that gives the `UpdateManager` the requested name of the cluster, or
/// `None` if the `current` object needs no change.
pub(super) fn name_patch(request: &EnableRequest, current: Option<&Value>) -> Option<Value> {
    let name = request.cluster_name.as_deref()?;
    let annotations = current.and_then(|manager| manager.pointer("/metadata/annotations"));
    let known = annotations.and_then(|all| all.get(names::CLUSTER_NAME_ANNOTATION)?.as_str());
    (known != Some(name))
        .then(|| json!({ "metadata": { "annotations": { names::CLUSTER_NAME_ANNOTATION: name } } }))
}

/// Returns a copy of an `UpdateManager` with `fields` replaced in its spec.
pub(super) fn with_fields(manager: &ManifestObject, fields: Map<String, Value>) -> ManifestObject {
    let mut spec: Value = spec_of(&manager.value.data);
    for (key, value) in fields {
        set_field(&mut spec, &key, value);
    }

    let mut manager = manager.clone();
    set_field(&mut manager.value.data, "spec", spec);
    manager
}

/// Sets a field of an object. Any other JSON value is replaced with an object.
fn set_field(object: &mut Value, key: &str, value: Value) {
    match object {
        Value::Object(fields) => drop(fields.insert(key.to_owned(), value)),
        other => *other = [(key, value)].into_iter().collect(),
    }
}

/// Returns the windows that replace those of the `UpdateManager`, or `None` to keep its windows.
/// `manager` is the `UpdateManager` of a manifest or of the cluster, which counts as a decision even
/// without windows. Without any decision, updates can start every night from 01:00 to 05:00.
fn choose_windows(
    request: &EnableRequest,
    manager: Option<&Value>,
) -> Result<Option<Vec<MaintenanceWindow>>> {
    if request.windows.is_some() || manager.is_some() {
        return Ok(request.windows.clone());
    }
    Ok(Some(vec![MaintenanceWindow {
        schedule: "0 1 * * *".parse()?,
        duration: "4h".parse()?,
        time_zone: request.local_zone.clone(),
    }]))
}

fn operator_manifest(
    machine: &Machine,
    request: &EnableRequest,
    options: &ManifestOptions,
) -> Result<OperatorManifest> {
    if let Some(image) = &request.image {
        let image: ImageReference = image.parse()?;
        return OperatorManifest::parse(&crate::render_manifest(&image, options)?);
    }

    let mut manifest = choose_manifest(machine, request.manifest.as_deref(), options, || {
        operator_image(machine).map(|own| own.reference().clone())
    })?;
    if request.manifest.is_some() {
        manifest.mark_custom();
    }
    Ok(manifest)
}

/// Returns the cluster's `UpdateManager`, or `None` if there is none. Discovers the API version,
/// because a vendor's operator can serve another version.
async fn current_manager(objects: &ApiObjects<'_>) -> Result<Option<Value>> {
    let discover = async || match kube::discovery::group(&objects.client, names::GROUP).await {
        Ok(group) => Ok(group.recommended_kind("UpdateManager")),
        Err(kube::Error::Discovery(_)) => Ok(None),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(e) => Err(e),
    };
    let Some((resource, _)) = objects
        .retry_request("discovering the UpdateManager API", discover)
        .await?
    else {
        return Ok(None);
    };

    let api =
        Api::<DynamicObject>::namespaced_with(objects.client.clone(), names::NAMESPACE, &resource);
    let found = objects
        .retry_request("reading the UpdateManager", async || {
            api.get_opt(names::INSTANCE).await
        })
        .await?;
    Ok(found.map(|manager| json!(manager)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_undecided_schedule_gets_the_nightly_window() {
        let choose = |windows, manager: Option<&Value>| {
            let request = EnableRequest {
                windows,
                local_zone: "Europe/Berlin".parse().ok(),
                ..EnableRequest::default()
            };
            json!(choose_windows(&request, manager).unwrap())
        };

        let nightly = choose(None, None);
        assert_eq!(nightly[0]["schedule"], "0 1 * * *");
        assert_eq!(nightly[0]["timeZone"], "Europe/Berlin");
        assert_eq!(choose(Some(Vec::new()), None), json!([]));
        assert_eq!(choose(None, Some(&json!({ "spec": {} }))), Value::Null);
    }

    #[test]
    fn the_diff_contains_only_changed_fields() {
        let before = json!({ "suspend": true, "reboot": "never", "k3sVersion": "patch" });
        let after = json!({ "suspend": true, "reboot": "always" });
        assert_eq!(
            manager_change(Some(&before), &after).diff.as_deref(),
            Some("-k3sVersion: \"patch\"\n-reboot: \"never\"\n+reboot: \"always\"\n")
        );
        assert_eq!(manager_change(None, &Value::Null).diff, None);
        assert_eq!(
            fields_of(&before, &after),
            json!({ "suspend": true, "reboot": "never" })
        );
    }

    #[test]
    fn a_manifest_is_compared_only_with_the_nested_fields_that_it_sets() {
        let current = json!({ "rollout": { "fitWindow": false, "shareStatus": true } });
        assert_eq!(
            fields_of(&current, &json!({ "rollout": { "fitWindow": true } })),
            json!({ "rollout": { "fitWindow": false } })
        );
    }

    #[test]
    fn replacing_the_windows_keeps_other_fields() {
        for (spec, expected) in [
            ("", json!({ WINDOWS: [] })),
            (
                "spec: {suspend: true, maintenanceWindows: [old]}",
                json!({ "suspend": true, WINDOWS: [] }),
            ),
        ] {
            let text = format!(
                "apiVersion: {}/v1\nkind: UpdateManager\nmetadata: {{name: default}}\n{spec}",
                names::GROUP
            );
            let manifest = OperatorManifest::parse(&text).unwrap();
            let mut fields = Map::new();
            fields.insert(WINDOWS.into(), json!([]));
            let manager = with_fields(manifest.update_manager().unwrap(), fields);
            assert_eq!(manager.value.data["spec"], expected);
        }
    }
}
