//! Uninstalls the operator and all objects that were installed with the operator.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionSpec;
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams};
use kube::core::GroupVersionKind;
use kube::{Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use system::{Context as _, Error, ProbeResult, Result, Waiter};
use tokio::time::Instant;
use updates_api::names;

use super::api::ApiObjects;
use super::emergency_stop::stop_updates;
use super::installed_operator::InstalledOperator;
use super::labels::{UpdateLabels, classify_labels};
use super::manifest::{ManifestObject, OperatorManifest};
use super::notify_secret::{read_secret, secret_object};
use super::ownership::is_applied_by_smartup;
use super::plans::current_namespace;
use super::server::{Server, acquire_lease};
use crate::ManifestOptions;
use crate::life_cycle::choose_manifest;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DisableResult {
    /// A description of each deleted object, label, taint and cordon.
    pub deleted: Vec<String>,
    /// A description of each Helm release, namespace and node label that was kept, with the reason or
    /// the remedy.
    pub kept: Vec<String>,
    /// The nodes whose own automatic updates can still be disabled, because the update agent was not
    /// running there.
    pub unreleased: Vec<String>,
}

/// The timeout for deleting all objects of the operator.
pub const DISABLE_TIMEOUT: Duration = Duration::from_secs(600);
const UPDATE_FINISH_TIMEOUT: Duration = Duration::from_secs(3600);

/// Uninstalls the operator. `server` is this host, or `None` on a workstation.
///
/// `custom_manifest` is the text of the manifest from which the operator was installed. The default
/// is the vendor's manifest on this host, or the built-in manifest. Unless `no_wait` is true, the
/// function first waits for node updates in progress to finish.
///
/// # Errors
/// Refuses if another operation is in progress. Fails if an update does not finish within an hour,
/// or if an object cannot be deleted. The error lists the finalizers that block the deletion.
pub async fn disable_updates(
    client: Client,
    server: Option<&dyn Server>,
    host: &mut Waiter,
    custom_manifest: Option<&str>,
    no_wait: bool,
) -> Result<DisableResult> {
    let dry_run = host.dry_run.is_active();

    if !no_wait && !dry_run {
        host.deadline = Instant::now() + UPDATE_FINISH_TIMEOUT;
        suspend_and_await_updates(&ApiObjects::new(host, client.clone())).await?;
    }

    host.deadline = Instant::now() + DISABLE_TIMEOUT;
    let host = &*host;
    let objects = ApiObjects::new(host, client.clone());
    let manifest = installed_manifest(&objects, custom_manifest).await?;

    let lease = acquire_lease(server, host, &client, "disabling smart updates").await?;
    let result = async {
        let mut result = DisableResult::default();

        let read = async || InstalledOperator::read(&client).await;
        let operator = objects.retry_request("reading the operator", read).await?;
        result.kept.extend(
            operator
                .helm_release
                .map(|release| format!("Helm release {release} (run `helm uninstall {release}`)")),
        );

        if let Some(updates) = operator_api(&objects, "NodeUpdate").await? {
            let list = async || nodes_without_agent(&client, &updates).await;
            let nodes = objects.retry_request("listing the update agents", list);
            result.unreleased = nodes.await?;
        }
        // The caller releases this host.
        if let Some(server) = server {
            let own = server.node_name()?.to_string();
            result.unreleased.retain(|node| *node != own);
        }

        // Custom resources are deleted first, because the controller must still be running to
        // remove its finalizers.
        if !dry_run {
            result.deleted = delete_custom_resources(&objects, &manifest).await?;
        }

        // Workloads are deleted before the RBAC objects. A terminating update agent needs its
        // permissions to check whether the DaemonSet is being deleted.
        let (workloads, others) = manifest
            .in_deletion_order()
            .partition(|o| matches!(o.gvk.group.as_str(), "apps" | "batch"));
        delete_objects(&objects, workloads, &mut result).await?;
        delete_objects(&objects, others, &mut result).await?;

        let read = async || read_secret(&objects.client).await;
        let secret = objects
            .retry_request("reading the notification target", read)
            .await?;
        if secret.is_some_and(|secret| is_applied_by_smartup(&secret.metadata)) {
            delete_objects(&objects, vec![&secret_object(None)], &mut result).await?;
        }

        let old = objects.other_jobs(names::NAMESPACE, None).await?;
        delete_objects(&objects, old.iter().collect(), &mut result).await?;
        delete_objects(&objects, manifest.crds().collect(), &mut result).await?;

        for namespace in manifest.namespaces() {
            let contents = objects.namespace_contents(&namespace.name).await?;
            // In a dry run, the namespace still contains the operator's objects.
            if !dry_run && let Some(reason) = contents.reason_to_keep() {
                result.kept.push(format!("{namespace} ({reason})"));
            } else {
                delete_objects(&objects, vec![namespace], &mut result).await?;
            }
        }

        clean_up_nodes(&objects, &mut result).await?;
        host.dry_run.record(
            result
                .deleted
                .iter()
                .map(|item| format!("remove the {item}")),
        );

        Ok(result)
    };

    let result = result.await;
    lease.release().await;
    result
}

/// Returns the nodes whose update agent has reported once, but is not ready now. Without SSH, only a
/// running update agent can re-enable the automatic updates of its host.
async fn nodes_without_agent(
    client: &Client,
    updates: &Api<DynamicObject>,
) -> kube::Result<Vec<String>> {
    let running = kubernetes::summarize_pods(
        Api::namespaced(client.clone(), names::NAMESPACE),
        ListParams::default().labels(names::AGENT_SELECTOR),
        |pod| {
            let node = pod.spec.as_ref()?.node_name.clone();
            node.filter(|_| kubernetes::pod_reports_ready(pod))
        },
    )
    .await?;

    let all = updates.list(&ListParams::default()).await?;
    let reported = all
        .iter()
        .filter(|update| update.data["status"].is_object());
    Ok(reported
        .map(DynamicObject::name_any)
        .filter(|node| !running.contains(node))
        .collect())
}

/// Deletes the objects of the operator's CRDs. Returns the number of deleted objects per kind, as
/// text for the report.
async fn delete_custom_resources(
    objects: &ApiObjects<'_>,
    manifest: &OperatorManifest,
) -> Result<Vec<String>> {
    let mut deleted = Vec::new();
    for crd in manifest.crds() {
        let api = objects.await_served(crd).await?;
        let found = objects
            .retry_request(&format!("reading {crd}"), async || {
                api.get_opt(&crd.name).await
            })
            .await?;
        let Some(gvk) = found.as_ref().map_or(Ok(None), defined_kind)? else {
            continue;
        };
        // These are deleted with their CRD, after the update agents have exited. An update agent
        // whose transaction disappears accepts the kernel that is on trial.
        if gvk.kind == "NodeUpdate" {
            continue;
        }
        match objects.delete_all(&gvk).await? {
            0 => {}
            n => deleted.push(config::pluralize(n, &gvk.kind)),
        }
    }
    Ok(deleted)
}

/// Records the deletion of `object` in a dry run, if the object exists.
async fn record_deletion(objects: &ApiObjects<'_>, object: &ManifestObject) -> Result<()> {
    let Some(api) = objects.object_api(object).await? else {
        return Ok(());
    };
    let read = async || api.get_opt(&object.name).await;
    let found = objects
        .retry_request(&format!("reading {object}"), read)
        .await?;

    let change = if object.is_crd() {
        format!("delete {object} and all its custom resources")
    } else if object.is_namespace() {
        format!("delete {object}, unless other objects remain in the namespace")
    } else {
        format!("delete {object}")
    };
    let dry_run = &objects.host.dry_run;
    if found.is_some() && !dry_run.skipped().contains(&change) {
        dry_run.record([change]);
    }
    Ok(())
}

/// Returns the operator manifest whose objects are deleted when the operator is uninstalled.
async fn installed_manifest(
    objects: &ApiObjects<'_>,
    custom_manifest: Option<&str>,
) -> Result<OperatorManifest> {
    let options = ManifestOptions {
        // With this option, the manifest includes the controller's permissions for upgrade Plans.
        // The Plans are not deleted.
        plans: current_namespace(objects).await?,
        ..ManifestOptions::default()
    };
    choose_manifest(objects.host, custom_manifest, &options, placeholder_image)
}

/// Returns a placeholder for the operator's image. The image does not affect which objects are
/// deleted.
fn placeholder_image() -> Result<crate::image::ImageReference> {
    "smartup.local/operator:any"
        .parse()
        .map_err(|e: config::InvalidInput| Error::failed(e.to_string()))
}

/// Deletes objects, waits until the objects no longer exist, and records each deletion in `result`.
async fn delete_objects(
    objects: &ApiObjects<'_>,
    targets: Vec<&ManifestObject>,
    result: &mut DisableResult,
) -> Result<()> {
    let mut deleting = Vec::new();
    for object in targets {
        if objects.host.dry_run.is_active() {
            record_deletion(objects, object).await?;
        } else if objects.delete(object).await? {
            deleting.push(object);
        }
    }
    for object in deleting {
        objects.await_deleted(object).await?;
        result.deleted.push(object.to_string());
    }
    Ok(())
}

/// Returns the kind that a CRD defines, with the first served version. Returns `None` if no version
/// is served.
fn defined_kind(crd: &DynamicObject) -> Result<Option<GroupVersionKind>> {
    let spec: CustomResourceDefinitionSpec = serde_json::from_value(crd.data["spec"].clone())
        .context(format!("cannot parse the CRD {}", crd.name_any()))?;

    let version = spec.versions.iter().find(|version| version.served);
    Ok(version.map(|version| GroupVersionKind::gvk(&spec.group, &version.name, &spec.names.kind)))
}

/// Suspends updates in the `UpdateManager`, and waits for the updates that have already changed
/// their nodes to finish. The function does not wait for the updates of `Broken` nodes, which never
/// finish on their own.
async fn suspend_and_await_updates(objects: &ApiObjects<'_>) -> Result<()> {
    // A vendor's operator does not serve this kind, so its updates in progress cannot be detected.
    let Some(updates) = operator_api(objects, "NodeUpdate").await? else {
        return Ok(());
    };

    let stop = async || stop_updates(&objects.client).await;
    objects.retry_request("suspending updates", stop).await?;

    // Each node that is being updated holds a Lease. Listing the Leases is cheap, because the
    // Leases are few and small.
    let leases = Api::<Lease>::namespaced(objects.client.clone(), names::NAMESPACE);
    objects
        .host
        .wait_for(
            "updates",
            "updates in progress to finish (use --no-wait to skip)",
            async || {
                let busy = objects
                    .retry_request("listing the updates in progress", async || {
                        updates_in_progress(&leases, &updates).await
                    })
                    .await?;
                Ok(if busy.is_empty() {
                    ProbeResult::Done(())
                } else {
                    ProbeResult::still_missing(busy.join(", "))
                })
            },
        )
        .await
}

/// Returns the client for one of the operator's custom resource kinds, or `None` if the API does
/// not serve the kind.
async fn operator_api(objects: &ApiObjects<'_>, kind: &str) -> Result<Option<Api<DynamicObject>>> {
    let found = objects
        .served_kind(&GroupVersionKind::gvk(names::GROUP, names::VERSION, kind))
        .await?;
    Ok(found.map(|(resource, _)| {
        Api::<DynamicObject>::namespaced_with(objects.client.clone(), names::NAMESPACE, &resource)
    }))
}

/// Returns a description of each node update that is in progress and not `Broken`.
async fn updates_in_progress(
    leases: &Api<Lease>,
    updates: &Api<DynamicObject>,
) -> kube::Result<Vec<String>> {
    let all = leases.list(&ListParams::default()).await?.items;

    let mut busy = Vec::new();
    for lease in all
        .iter()
        .filter(|l| l.name_any().starts_with(names::LOCK_PREFIX))
    {
        let Some(node) = lease.spec.as_ref().and_then(|s| s.holder_identity.as_ref()) else {
            continue;
        };
        let update = updates.get_opt(node).await?;
        busy.extend(update.and_then(|u| {
            Some(format!(
                "{node} is being updated ({})",
                active_phase(&u.data)?
            ))
        }));
    }

    Ok(busy)
}

/// Returns the phase of a `NodeUpdate`, or `None` if no update is in progress or the node is
/// `Broken`. Another version of the operator can have other phases, so an unknown phase counts as
/// an update in progress.
fn active_phase(update: &Value) -> Option<String> {
    let transaction = update
        .pointer("/spec/transaction")
        .filter(|t| !t.is_null())?;
    let phase = transaction["phase"].as_str().unwrap_or("unknown phase");
    update["spec"]["brokenSince"]
        .is_null()
        .then(|| phase.to_owned())
}

/// Removes the labels that smartup has set from all nodes, and removes the operator's cordons and
/// taints.
async fn clean_up_nodes(objects: &ApiObjects<'_>, result: &mut DisableResult) -> Result<()> {
    let dry_run = &objects.host.dry_run;
    let api = Api::<Node>::all(objects.client.clone());
    let nodes = objects
        .retry_request("listing the nodes", async || {
            api.list(&ListParams::default()).await
        })
        .await?;

    for node in &nodes.items {
        let name = node.name_any();
        let UpdateLabels { ours, others } = classify_labels(&node.metadata);
        if !dry_run.is_active() && !ours.is_empty() {
            let removals: Map<String, Value> =
                ours.iter().map(|l| (l.clone(), Value::Null)).collect();
            let patch = Patch::Merge(json!({ "metadata": { "labels": removals } }));
            let params = PatchParams {
                field_manager: Some(names::FIELD_MANAGER.into()),
                ..PatchParams::default()
            };
            objects
                .retry_request(&format!("removing labels from node {name}"), async || {
                    api.patch_metadata(&name, &params, &patch).await
                })
                .await?;
        }

        if node
            .annotations()
            .get(kubernetes::CORDON)
            .is_some_and(|reason| reason == names::UPDATE_CORDON_REASON)
        {
            if !dry_run.is_active() {
                kubernetes::uncordon_for(
                    &objects.client,
                    &name,
                    node.metadata.uid.as_deref(),
                    names::UPDATE_CORDON_REASON,
                )
                .await?;
            }
            result.deleted.push(format!("cordon on node {name}"));
        }

        let taints = node.spec.as_ref().and_then(|s| s.taints.as_ref());
        if let Some(uid) = &node.metadata.uid
            && taints.is_some_and(|all| all.iter().any(|t| t.key == names::PENDING_TAINT))
        {
            if !dry_run.is_active() {
                updates_runtime::set_pending_taint(&objects.client, &name, uid, false).await?;
            }
            result.deleted.push(format!("taint on node {name}"));
        }

        result
            .deleted
            .extend(ours.iter().map(|l| format!("label {l} on node {name}")));
        result.kept.extend(
            others
                .iter()
                .map(|(l, manager)| format!("label {l} on node {name} (set by {manager})")),
        );
    }

    // A move can have left an extra pod on a node without a cordon.
    if !dry_run.is_active() {
        kubernetes::restore_abandoned_pods(&objects.client, jiff::Timestamp::MAX).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[test]
    fn an_invalid_crd_is_an_error_instead_of_a_crd_without_objects() {
        let kind_with = |versions: Value| {
            let spec = json!({ "group": "a.io", "names": { "kind": "A" }, "versions": versions });
            let crd = json!({ "metadata": { "name": "as.a.io" }, "spec": spec });
            defined_kind(&serde_json::from_value(crd).unwrap())
        };

        let versions = json!([{ "name": "v1", "served": false }, { "name": "v2", "served": true }]);
        let expected = GroupVersionKind::gvk("a.io", "v2", "A");
        assert_eq!(kind_with(versions).unwrap(), Some(expected));
        assert!(kind_with(json!("v1")).is_err());
    }

    #[tokio::test]
    async fn the_lease_of_a_node_reveals_its_update_in_progress() {
        let fake = kubernetes_fake_api::FakeApi::default();
        let kind = GroupVersionKind::gvk(names::GROUP, names::VERSION, "NodeUpdate");
        let resource = kube::core::ApiResource::from_gvk(&kind);
        let leases = Api::<Lease>::namespaced(fake.client(), names::NAMESPACE);
        let updates =
            Api::<DynamicObject>::namespaced_with(fake.client(), names::NAMESPACE, &resource);

        for (node, phase, broken) in [
            ("h1", "Installing", None),
            ("h2", "Verifying", Some("2027-01-01T00:00:00Z")),
        ] {
            let name = format!("{}{node}", names::LOCK_PREFIX);
            let lease = json!({ "metadata": { "name": name }, "spec": { "holderIdentity": node } });
            fake.put(&format!("{}/{name}", leases.resource_url()), lease);

            let spec = json!({ "brokenSince": broken, "transaction": { "phase": phase } });
            let update = json!({ "metadata": { "name": node }, "spec": spec });
            fake.put(&format!("{}/{node}", updates.resource_url()), update);
        }

        let busy = updates_in_progress(&leases, &updates).await.unwrap();
        assert_eq!(busy, ["h1 is being updated (Installing)"]);
    }

    #[tokio::test]
    async fn a_node_is_unreleased_if_its_agent_has_reported_and_is_not_ready() {
        let fake = kubernetes_fake_api::FakeApi::default();
        let kind = GroupVersionKind::gvk(names::GROUP, names::VERSION, "NodeUpdate");
        let resource = kube::core::ApiResource::from_gvk(&kind);
        let pods = Api::<Pod>::namespaced(fake.client(), names::NAMESPACE);
        let updates =
            Api::<DynamicObject>::namespaced_with(fake.client(), names::NAMESPACE, &resource);

        let labels = json!({ "app.kubernetes.io/component": "agent" });
        for (node, ready, status) in [
            ("h1", "True", json!({})),
            ("h2", "False", json!({})),
            ("h3", "False", Value::Null),
        ] {
            let pod = json!({
                "metadata": { "name": node, "labels": labels },
                "spec": { "nodeName": node, "containers": [] },
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            });
            fake.put(&format!("{}/{node}", pods.resource_url()), pod);

            let update = json!({ "metadata": { "name": node }, "status": status });
            fake.put(&format!("{}/{node}", updates.resource_url()), update);
        }

        let found = nodes_without_agent(&fake.client(), &updates).await;
        assert_eq!(found.unwrap(), ["h2"]);
    }

    #[test]
    fn only_updates_in_progress_have_an_active_phase() {
        let update_in = |phase: &str| json!({ "spec": { "transaction": { "phase": phase } } });
        assert_eq!(
            active_phase(&update_in("Installing")).as_deref(),
            Some("Installing")
        );
        assert_eq!(
            active_phase(
                &json!({ "spec": { "brokenSince": "2027-01-01T00:00:00Z", "transaction": {} } })
            ),
            None,
            "a broken update never finishes on its own"
        );
        assert_eq!(active_phase(&json!({ "spec": {} })), None);
        assert!(active_phase(&json!({ "spec": { "transaction": {} } })).is_some());
    }
}
