//! The operator is brought into the cluster, and works when this ends.

use std::collections::BTreeSet;
use std::time::Instant;

use engine::{Context as _, Error, Host, ProbeResult, Result};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, LogParams};
use kube::{Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use updates::names;

use super::api::{ApiObjects, Applied};
use super::deployment_status::{self, DeploymentStatus};
use super::installation::{EnableRequest, Installation, windows_patch, with_windows};
use super::manifest::{ManifestObject, OperatorManifest};
use super::plans::{apply_plan_objects, revoke_plans};
use crate::disruption;

/// Number of a pod's last lines that are shown when it has failed.
const LINES: i64 = 10;

/// Result of enabling smart updates.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct EnableResult {
    /// The objects that were made or changed.
    pub changed: Vec<String>,
    /// The Jobs of other versions, which have done their work.
    pub deleted: Vec<String>,
    /// Number of objects that were so already.
    pub unchanged: usize,
    /// The deployment Job, which is Complete.
    pub job: String,
    /// The nodes, each of which has a status.
    pub nodes: Vec<String>,
}

impl EnableResult {
    pub(super) fn note_applied(&mut self, object: &ManifestObject, applied: Applied) {
        match applied {
            Applied::Changed => self.changed.push(object.to_string()),
            Applied::Unchanged => self.unchanged += 1,
        }
    }
}

/// Installs the operator from a server, and waits until every node has a status. If `resumed` is
/// true, another server started the installation and was lost, so the cluster gets time to recover.
///
/// If `awaits_cni` is true, nodes without a CNI plugin count as healthy. The operator's pods cannot
/// start on such nodes, so the function returns after it has applied the objects.
///
/// # Errors
/// Refuses if the cluster is unhealthy, or if another operation is in progress. Fails as soon as
/// the operator cannot start.
pub async fn enable_updates(
    host: &Host,
    request: &EnableRequest,
    resumed: bool,
    awaits_cni: bool,
) -> Result<EnableResult> {
    let client = disruption::admin_client(None).await?;
    check_cluster_health(host, &client, resumed, awaits_cni).await?;
    let objects = ApiObjects {
        host,
        client: client.clone(),
    };
    let installation = Installation::prepare(&objects, request).await?;
    let (manifest, options) = (&installation.manifest, &installation.options);
    let job = manifest.job()?.clone();
    let lease = disruption::acquire_cluster_lease(host, &client, "enabling smart updates").await?;
    let done = async {
        let mut enabled = EnableResult {
            job: job.name.clone(),
            ..EnableResult::default()
        };
        let pods = OperatorPods {
            client,
            namespace: job.namespace.clone().unwrap_or_else(|| "default".into()),
            images: manifest.images(),
        };
        if let Some(namespace) = &options.plans {
            apply_plan_objects(&objects, namespace, &mut enabled).await?;
        }
        apply_manifest(&objects, manifest, &pods, &mut enabled).await?;
        let previous_plans = installation.previous_plans.clone();
        if let Some(before) = previous_plans.filter(|old| options.plans.as_ref() != Some(old)) {
            revoke_plans(&objects, before, options, &mut enabled).await?;
        }
        if !awaits_cni {
            await_job(&objects, &job, &pods).await?;
        }
        for old in objects.other_jobs(&pods.namespace, Some(&job.name)).await? {
            objects.delete(&old).await?;
            enabled.deleted.push(old.to_string());
        }
        let file = installation.manager.as_ref();
        let manager = update_manager(&objects, file, request, &mut enabled).await?;
        let reduced = installation.manifest_with_fewer_rights(&objects, request);
        if let Some(reduced) = reduced.await? {
            for object in reduced.in_order() {
                if objects.apply(object).await? == Applied::Changed {
                    enabled.note_applied(object, Applied::Changed);
                }
            }
        }
        if !awaits_cni {
            enabled.nodes = await_reports(&objects, &manager).await?;
        }
        Ok(enabled)
    };
    let done = done.await;
    lease.release().await;
    done
}

/// Checks that the cluster is well; with `waits`, waits until it is.
async fn check_cluster_health(
    host: &Host,
    client: &Client,
    waits: bool,
    awaits_cni: bool,
) -> Result<()> {
    if waits {
        return host
            .wait_for("cluster", "the cluster to become healthy", async || {
                Ok(match find_cluster_problems(client, awaits_cni).await {
                    Ok(found) if found.is_empty() => ProbeResult::Done(()),
                    Ok(found) => ProbeResult::Missing(found.join("; ")),
                    Err(e) => ProbeResult::Missing(e.chain()),
                })
            })
            .await;
    }
    let found = find_cluster_problems(client, awaits_cni).await?;
    if found.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot enable smart updates on an unhealthy cluster: {}",
        found.join("; ")
    ))
    .hint(
        "run `smartup doctor`, and try again when all nodes are Ready and all etcd members are \
         healthy",
    ))
}

/// Problems of the cluster's nodes and of etcd's members, in words.
async fn find_cluster_problems(client: &Client, awaits_cni: bool) -> Result<Vec<String>> {
    let mut nodes = k3s::list_nodes(client).await?;
    nodes.retain(|node| !(awaits_cni && node.awaits_cni()));
    // a cluster that smartup has not made may keep its data elsewhere
    let uses_sqlite = k3s::Installation::of_role(cluster::Role::Server).uses_sqlite();
    let members = if k3s::paths::etcd().exists() && !uses_sqlite {
        k3s::etcd_members().await?
    } else {
        Vec::new()
    };
    Ok(deployment_status::cluster_problems(&nodes, &members))
}

/// The operator's pods: their namespace and images.
struct OperatorPods {
    client: Client,
    namespace: String,
    images: BTreeSet<String>,
}

impl OperatorPods {
    fn pods_api(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn jobs_api(&self) -> Api<Job> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// None where they cannot be read: they only explain.
    async fn pod_warnings(&self) -> deployment_status::Warnings {
        let events = Api::<Event>::namespaced(self.client.clone(), &self.namespace);
        // each pod that starts fails its first probes; that it is not ready is said anyway
        let of_pods =
            ListParams::default().fields("type=Warning,involvedObject.kind=Pod,reason!=Unhealthy");
        deployment_status::last_warnings(
            events
                .list(&of_pods)
                .await
                .map(|list| list.items)
                .unwrap_or_default(),
        )
    }

    async fn list_pods(&self, objects: &ApiObjects<'_>) -> Result<Vec<Pod>> {
        objects
            .ask_api("listing the operator's pods", async || {
                self.pods_api()
                    .list(&ListParams::default())
                    .await
                    .map(|l| l.items)
            })
            .await
    }
}

/// Applies all objects. What waits for an image in vain from an earlier attempt is made anew: the
/// kubelet looks again only after minutes.
async fn apply_manifest(
    objects: &ApiObjects<'_>,
    manifest: &OperatorManifest,
    pods: &OperatorPods,
    enabled: &mut EnableResult,
) -> Result<()> {
    let before = pods.list_pods(objects).await?;
    let job = manifest.job()?;
    let old = objects
        .ask_api(&format!("reading {job}"), async || {
            pods.jobs_api().get_opt(&job.name).await
        })
        .await?;
    if old.is_some_and(|old| deployment_status::is_in_the_way(&old, &before, &pods.images)) {
        objects.delete(job).await?;
        objects.await_gone(job).await?;
    }
    for object in manifest.in_order() {
        enabled.note_applied(object, objects.apply(object).await?);
        if object.is_definition() {
            await_established(objects, object).await?;
        }
    }
    for pod in deployment_status::pods_without_image(&before, &pods.images) {
        let name = pod.name_any();
        objects
            .ask_api(&format!("deleting pod {name}"), async || {
                match pods
                    .pods_api()
                    .delete(&name, &DeleteParams::default())
                    .await
                {
                    Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
                    other => other.map(drop),
                }
            })
            .await?;
    }
    Ok(())
}

pub(super) async fn await_established(
    objects: &ApiObjects<'_>,
    definition: &ManifestObject,
) -> Result<()> {
    let api = objects.await_served(definition).await?;
    objects
        .host
        .wait_for(
            "CRDs",
            &format!("{definition} to be established"),
            async || {
                let what = format!("reading {definition}");
                let found = objects
                    .ask_api(&what, async || api.get(&definition.name).await)
                    .await?;
                let conditions = found.data["status"]["conditions"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                let is = conditions
                    .iter()
                    .any(|c| c["type"] == "Established" && c["status"] == "True");
                Ok(if is {
                    ProbeResult::Done(())
                } else {
                    ProbeResult::still_missing(format!(
                        "CRD {} is not established yet",
                        definition.name
                    ))
                })
            },
        )
        .await
}

/// Waits for the deployment Job.
async fn await_job(
    objects: &ApiObjects<'_>,
    job: &ManifestObject,
    pods: &OperatorPods,
) -> Result<()> {
    let host = objects.host;
    host.wait_for(
        "operator",
        &format!("Job {} to complete", job.name),
        async || {
            let found = objects
                .ask_api(&format!("reading {job}"), async || {
                    pods.jobs_api().get_opt(&job.name).await
                })
                .await?;
            let found = found.ok_or_else(|| {
                Error::failed(format!("Job {} was deleted before it completed", job.name))
                    .hint("run the same command again")
            })?;
            match deployment_status::deployment_status(
                &found,
                &pods.list_pods(objects).await?,
                &pods.images,
                &pods.pod_warnings().await,
            ) {
                DeploymentStatus::Complete => Ok(ProbeResult::Done(())),
                DeploymentStatus::Going(text) => {
                    let left = deployment_status::time_left(
                        host.deadline.saturating_duration_since(Instant::now()),
                    );
                    Ok(ProbeResult::Missing(format!("{text} ({left})")))
                }
                DeploymentStatus::Failed { why, pod, no_image } => {
                    let log = match pod {
                        Some(pod) => last_lines(pods, &pod).await,
                        None => String::new(),
                    };
                    let hint = if no_image {
                        "run `smartup enable-updates -f cluster.yaml` to install the operator \
                         image on every host. Without cluster.yaml, run `smartup init` or \
                         `smartup join` again on the affected host"
                            .into()
                    } else {
                        format!(
                            "find the cause with `k3s kubectl -n {} describe pods` on a server. \
                             After fixing the cause, run the same command again",
                            pods.namespace
                        )
                    };
                    Err(Error::failed(format!(
                        "cannot deploy the operator (Job {}): {why}{log}",
                        job.name
                    ))
                    .hint(hint))
                }
            }
        },
    )
    .await
}

/// Empty where there are none: a pod that never started has no log.
async fn last_lines(pods: &OperatorPods, pod: &str) -> String {
    let log = pods
        .pods_api()
        .logs(
            pod,
            &LogParams {
                tail_lines: Some(LINES),
                ..LogParams::default()
            },
        )
        .await
        .unwrap_or_default();
    let lines: Vec<String> = log.lines().map(|l| format!("\n  {l}")).collect();
    if lines.is_empty() {
        String::new()
    } else {
        format!("\nlast log lines of pod {pod}:{}", lines.concat())
    }
}

/// Creates the `UpdateManager`. An existing object changes only if the request contains a manifest
/// or maintenance windows.
async fn update_manager(
    objects: &ApiObjects<'_>,
    file: Option<&OperatorManifest>,
    request: &EnableRequest,
    enabled: &mut EnableResult,
) -> Result<ManifestObject> {
    let ours;
    let file = if let Some(file) = file {
        file
    } else {
        ours = nothing_special(objects).await?;
        &ours
    };
    for object in file.in_order() {
        let api = objects.await_served(object).await?;
        let there = objects
            .ask_api(&format!("reading {object}"), async || {
                api.get_opt(&object.name).await
            })
            .await?;
        let windows = request.windows.as_deref();
        let windows = windows.filter(|_| object.is_kind(names::GROUP, "UpdateManager"));
        let replaces_spec = request.update_manager.is_some() || there.is_none();
        let applied = match (replaces_spec, windows) {
            (true, Some(windows)) => objects.apply(&with_windows(object, windows)).await?,
            (true, None) => objects.apply(object).await?,
            // Server-side apply would remove the other fields that smartup has applied before.
            (false, Some(windows)) => objects.merge(object, &windows_patch(windows)).await?,
            (false, None) => Applied::Unchanged,
        };
        enabled.note_applied(object, applied);
    }
    file.update_manager().cloned()
}

/// An empty `UpdateManager`, in the version that the operator serves.
async fn nothing_special(objects: &ApiObjects<'_>) -> Result<OperatorManifest> {
    let group = objects
        .ask_api("discovering the kind UpdateManager", async || {
            kube::discovery::group(&objects.client, names::GROUP).await
        })
        .await?;
    let (resource, _) = group.recommended_kind("UpdateManager").ok_or_else(|| {
        Error::failed(format!(
            "the API group {} does not serve the kind UpdateManager",
            names::GROUP
        ))
    })?;
    let value = DynamicObject::new(names::INSTANCE, &resource)
        .within(names::NAMESPACE)
        .data(json!({ "spec": {} }));
    OperatorManifest::parse(
        &serde_json::to_string(&value).context("cannot serialize the UpdateManager")?,
    )
}

/// Waits until each node has a status; answers their names.
async fn await_reports(objects: &ApiObjects<'_>, manager: &ManifestObject) -> Result<Vec<String>> {
    let api = objects.await_served(manager).await?;
    objects
        .host
        .wait_for(
            "status",
            "every node to report its update status",
            async || {
                let what = format!("reading {manager}");
                let found = objects
                    .ask_api(&what, async || api.get(&manager.name).await)
                    .await?;
                let nodes: Vec<String> = match k3s::list_nodes(&objects.client).await {
                    Ok(nodes) => nodes.into_iter().map(|n| n.name).collect(),
                    Err(e) => return Ok(ProbeResult::Missing(e.chain())),
                };
                Ok(
                    match deployment_status::unreported_nodes(&found.data, &nodes) {
                        None => ProbeResult::Done(nodes),
                        Some(missing) => ProbeResult::Missing(missing),
                    },
                )
            },
        )
        .await
}
