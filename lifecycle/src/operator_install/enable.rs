//! The operator is brought into the cluster, and works when this ends.

use crate::operator_install::choose_manifest;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Instant;

use engine::{Context as _, Error, Host, ProbeResult, Result};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, LogParams};
use kube::core::GroupVersionKind;
use kube::{Client, ResourceExt as _};
use operator::ManifestOptions;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use updates::names;

use super::api::{ApiObjects, Applied};
use super::deployment_status::{self, DeploymentStatus};
use super::manifest::{ManifestObject, OperatorManifest};
use super::plans::{PlansRequest, apply_plan_objects, current_namespace, revoke_plans};
use super::{has_admission_policies, named_or_vendors};
use crate::disruption;
use crate::operator_image::operator_image;

/// Number of a pod's last lines that are shown when it has failed.
const LINES: i64 = 10;

/// Result of enabling smart updates.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct EnableResult {
    /// The objects that were made or changed.
    pub changed: Vec<String>,
    /// The Jobs of other versions, which have done their work.
    pub gone: Vec<String>,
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

/// Enables smart updates, from a server: applies the manifest and waits until the operator works
/// and each node has a status. `named` and `named_manager` are the texts of the user's own files.
/// `plans`: which Plans of system-upgrade-controller the operator carries out.
/// `goes_on`: another server has begun with it, and was lost; then it is waited for until the
/// cluster is well.
///
/// # Errors
/// Refused when the cluster is not well, or another operation is under way; failed as soon as the
/// operator cannot come up, with the reason.
pub async fn enable_updates(
    host: &Host,
    named: Option<&str>,
    named_manager: Option<&str>,
    plans: &PlansRequest,
    goes_on: bool,
) -> Result<EnableResult> {
    let client = disruption::admin_client(None).await?;
    check_cluster_health(host, &client, goes_on).await?;
    let objects = ApiObjects {
        host,
        client: client.clone(),
    };
    let manager = named_or_vendors(named_manager, names::UPDATE_MANAGER_MANIFEST)?
        .map(|text| OperatorManifest::parse(&text))
        .transpose()?;
    let wanted = manager.as_ref().map(OperatorManifest::update_manager);
    let wanted = wanted.transpose()?.map(|manager| &manager.value.data);
    let current = current_manager(&objects).await?;
    // the file's holds where there is none, and where the user named it now
    let wanted = wanted.filter(|_| named_manager.is_some() || current.is_none());
    let had_plans = current_namespace(&objects).await?;
    let plans = match plans {
        PlansRequest::Unchanged => had_plans.clone(),
        PlansRequest::None => None,
        PlansRequest::In(namespace) => Some(namespace.clone()),
    };
    if plans.is_some() && named_or_vendors(named, names::OPERATOR_MANIFEST)?.is_some() {
        return Err(Error::refused(
            "only smartup's own operator carries out Plans, and this manifest is of another one",
        )
        .hint("leave out --manifest, or give --no-plans"));
    }
    let options = ManifestOptions {
        admission_policy: has_admission_policies(&objects).await?,
        plans: plans.clone(),
        ..controller_rights(&current.iter().chain(wanted).collect::<Vec<_>>())
    };
    let manifest = choose_manifest(named, &options, || {
        operator_image().map(|own| own.reference().clone())
    })?;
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
        if let Some(namespace) = &plans {
            apply_plan_objects(&objects, namespace, &mut enabled).await?;
        }
        apply_manifest(&objects, &manifest, &pods, &mut enabled).await?;
        if let Some(before) = had_plans.filter(|before| plans.as_ref() != Some(before)) {
            revoke_plans(&objects, before, &options, &mut enabled).await?;
        }
        await_job(&objects, &job, &pods).await?;
        for old in objects.other_jobs(&pods.namespace, Some(&job.name)).await? {
            objects.delete(&old).await?;
            enabled.gone.push(old.to_string());
        }
        let manager = update_manager(
            &objects,
            manager.as_ref(),
            named_manager.is_some(),
            &mut enabled,
        )
        .await?;
        enabled.nodes = await_reports(&objects, &manager).await?;
        Ok(enabled)
    };
    let done = done.await;
    lease.release().await;
    done
}

/// The `UpdateManager` that the cluster has.
async fn current_manager(objects: &ApiObjects<'_>) -> Result<Option<Value>> {
    let kind = GroupVersionKind::gvk(names::GROUP, names::VERSION, "UpdateManager");
    let Some((resource, _)) = objects.served_kind(&kind).await? else {
        return Ok(None);
    };
    let api =
        Api::<DynamicObject>::namespaced_with(objects.client.clone(), names::NAMESPACE, &resource);
    let found = objects
        .ask_api("looking at the UpdateManager", async || {
            api.get_opt(names::INSTANCE).await
        })
        .await?;
    Ok(found.map(|manager| manager.data))
}

/// Rights that the controller needs for what any of these `UpdateManager`s asks for.
fn controller_rights(managers: &[&Value]) -> ManifestOptions {
    let any = |asks: fn(&Value) -> bool| managers.iter().any(|manager| asks(&manager["spec"]));
    ManifestOptions {
        pod_deletion: any(|spec| spec["drain"]["disableEviction"] == true),
        job_hooks: any(|spec| spec["drainJob"].is_string() || spec["releaseJob"].is_string()),
        ..ManifestOptions::default()
    }
}

/// Checks that the cluster is well; with `waits`, waits until it is.
async fn check_cluster_health(host: &Host, client: &Client, waits: bool) -> Result<()> {
    if waits {
        return host
            .wait_for("cluster", "the cluster to be well", async || {
                Ok(match find_cluster_problems(client).await {
                    Ok(found) if found.is_empty() => ProbeResult::Done(()),
                    Ok(found) => ProbeResult::Missing(found.join("; ")),
                    Err(e) => ProbeResult::Missing(e.chain()),
                })
            })
            .await;
    }
    let found = find_cluster_problems(client).await?;
    if found.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "the cluster is not well:\n  {}",
        found.join("\n  ")
    ))
    .hint(
        "smartup doctor says more; enable smart updates when all nodes are Ready and all \
         members of etcd healthy",
    ))
}

/// Problems of the cluster's nodes and of etcd's members, in words.
async fn find_cluster_problems(client: &Client) -> Result<Vec<String>> {
    let nodes = k3s::list_nodes(client).await?;
    // a cluster that smartup has not made may keep its data elsewhere
    let members = if Path::new(k3s::paths::ETCD).exists() {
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
        .ask_api(&format!("looking at {job}"), async || {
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
            "definitions",
            &format!("{definition} to be established"),
            async || {
                let what = format!("looking at {definition}");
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
                    ProbeResult::still_missing(format!("{} is not established", definition.name))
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
        &format!("the Job {} to be Complete", job.name),
        async || {
            let found = objects
                .ask_api(&format!("looking at {job}"), async || {
                    pods.jobs_api().get_opt(&job.name).await
                })
                .await?;
            let found = found.ok_or_else(|| {
                Error::failed(format!("somebody has deleted the Job {}", job.name))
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
                        "smartup enable-updates -f FILE puts smartup's own image on every host; \
                         so do init and join, run again there"
                            .into()
                    } else {
                        format!(
                            "k3s kubectl -n {} describe pods says more; run the same command \
                             again when it is mended",
                            pods.namespace
                        )
                    };
                    Err(Error::failed(format!(
                        "the Job {} will not be Complete: {why}{log}",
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
        format!("\nthe last lines of {pod}:{}", lines.concat())
    }
}

/// The `UpdateManager`. One that is there holds what somebody wants, so only a file that the user
/// names now changes it.
async fn update_manager(
    objects: &ApiObjects<'_>,
    file: Option<&OperatorManifest>,
    named: bool,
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
            .ask_api(&format!("looking at {object}"), async || {
                api.get_opt(&object.name).await
            })
            .await?;
        let applied = if named || there.is_none() {
            objects.apply(object).await?
        } else {
            Applied::Unchanged
        };
        enabled.note_applied(object, applied);
    }
    file.update_manager().cloned()
}

/// An empty `UpdateManager`, in the version that the operator serves.
async fn nothing_special(objects: &ApiObjects<'_>) -> Result<OperatorManifest> {
    let group = objects
        .ask_api("looking for UpdateManager", async || {
            kube::discovery::group(&objects.client, names::GROUP).await
        })
        .await?;
    let (resource, _) = group.recommended_kind("UpdateManager").ok_or_else(|| {
        Error::failed(format!(
            "the operator's API {} has no UpdateManager",
            names::GROUP
        ))
    })?;
    let value = DynamicObject::new(names::INSTANCE, &resource)
        .within(names::NAMESPACE)
        .data(json!({ "spec": {} }));
    OperatorManifest::parse(&serde_json::to_string(&value).context("cannot write JSON")?)
}

/// Waits until each node has a status; answers their names.
async fn await_reports(objects: &ApiObjects<'_>, manager: &ManifestObject) -> Result<Vec<String>> {
    let api = objects.await_served(manager).await?;
    objects
        .host
        .wait_for("status", "the first status of every node", async || {
            let what = format!("looking at {manager}");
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
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_gets_the_rights_that_are_asked_for() {
        let rights = |specs: &[Value]| {
            let managers: Vec<_> = specs.iter().map(|spec| json!({ "spec": spec })).collect();
            let rights = controller_rights(&managers.iter().collect::<Vec<_>>());
            (rights.pod_deletion, rights.job_hooks)
        };
        let (empty, deletes) = (json!({}), json!({ "drain": { "disableEviction": true } }));
        assert_eq!(rights(&[]), (false, false));
        assert_eq!(rights(&[empty.clone(), deletes]), (true, false));
        assert_eq!(
            rights(&[json!({ "releaseJob": "go-on" }), empty]),
            (false, true)
        );
    }
}
