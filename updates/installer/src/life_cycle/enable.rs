//! Installs the operator in a cluster, and waits until the operator is ready.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, LogParams};
use kube::{Client, ResourceExt as _};
use serde_json::json;
use system::{Context as _, Error, ProbeResult, Result, Waiter};
use tokio::time::Instant;
use updates_api::names;

use super::api::{ApiObjects, Applied};
use super::deployment_status::{self, DeploymentStatus, ImageFailure};
use super::enable_result::EnableResult;
use super::installation::{
    EnableRequest, Installation, compare_with_cluster, name_patch, with_fields,
};
use super::manifest::{ManifestObject, OperatorManifest};
use super::plans::{apply_plan_objects, revoke_plans};
use super::server::{Server, acquire_lease};

/// The number of log lines that are shown for a failed pod.
const LOG_TAIL_LINES: i64 = 10;

/// Installs the operator in the cluster, and waits until every node has reported its update status.
/// `server` is this host, or `None` on a workstation, which cannot check the etcd members.
///
/// If `resumed` is true, another server started the installation
/// and was lost, so the cluster gets time to recover.
///
/// If `awaits_cni` is true, nodes without a CNI plugin count as healthy. The operator's pods cannot
/// start on such nodes, so the function returns after it has applied the objects.
///
/// # Errors
/// Refuses if the cluster is unhealthy, or if another operation is in progress. Fails as soon as
/// the operator cannot start.
pub async fn enable_updates(
    client: Client,
    server: Option<&dyn Server>,
    host: &Waiter,
    request: &EnableRequest,
    resumed: bool,
    awaits_cni: bool,
) -> Result<EnableResult> {
    check_cluster_health(server, host, &client, resumed, awaits_cni).await?;

    let objects = ApiObjects::new(host, client.clone());
    let installation = Installation::prepare(&objects, request).await?;

    if host.dry_run.is_active() {
        let changes = compare_with_cluster(&objects, &installation, request)
            .await?
            .changes;
        host.dry_run
            .record(changes.into_iter().map(|change| change.description));
        return Ok(EnableResult::default());
    }

    let manifest = &installation.manifest;
    let options = &installation.options;
    let job = manifest.job()?.clone();

    let lease = acquire_lease(server, host, &client, "enabling smart updates").await?;
    let result = async {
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
        // An image that cannot be pulled must not replace working pods.
        let tries_image = request.image.is_some() && installation.is_installed && !awaits_cni;
        let goal = apply_manifest(&objects, manifest, &pods, tries_image, &mut enabled).await?;
        if let Some(secret) = &installation.notify_secret {
            enabled.record_applied(secret, objects.apply(secret).await?);
        }
        let previous_plans = installation.previous_plans.clone();
        if let Some(before) = previous_plans.filter(|old| options.plans.as_ref() != Some(old)) {
            revoke_plans(&objects, before, options, &mut enabled).await?;
        }

        if !awaits_cni {
            await_job(&objects, &job, &pods, goal).await?;
        }
        for old in objects.other_jobs(&pods.namespace, Some(&job.name)).await? {
            objects.delete(&old).await?;
            enabled.deleted.push(old.to_string());
        }

        let manager = update_manager(&objects, &installation, request, &mut enabled).await?;

        let reduced = installation.manifest_with_fewer_permissions(&objects, request);
        if let Some(reduced) = reduced.await? {
            for object in reduced.in_order() {
                if objects.apply(object).await? == Applied::Changed {
                    enabled.record_applied(object, Applied::Changed);
                }
            }
        }

        if !awaits_cni {
            enabled.nodes = await_reports(&objects, &manager).await?;
        }

        Ok(enabled)
    };

    let result = result.await;
    lease.release().await;
    result
}

/// Refuses if the cluster is unhealthy. If `wait` is true, waits for the cluster to become healthy
/// instead.
async fn check_cluster_health(
    server: Option<&dyn Server>,
    host: &Waiter,
    client: &Client,
    wait: bool,
    awaits_cni: bool,
) -> Result<()> {
    if wait {
        return host
            .wait_for("cluster", "the cluster to become healthy", async || {
                Ok(
                    match find_cluster_problems(server, client, awaits_cni).await {
                        Ok(found) if found.is_empty() => ProbeResult::Done(()),
                        Ok(found) => ProbeResult::Missing(found.join("; ")),
                        Err(e) => ProbeResult::Missing(e.chain()),
                    },
                )
            })
            .await;
    }

    let found = find_cluster_problems(server, client, awaits_cni).await?;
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

/// Returns a description of each node that is not Ready and of each unhealthy etcd member.
async fn find_cluster_problems(
    server: Option<&dyn Server>,
    client: &Client,
    awaits_cni: bool,
) -> Result<Vec<String>> {
    let mut nodes = kubernetes::list_nodes(client).await?;
    nodes.retain(|node| !(awaits_cni && node.awaits_cni()));
    let members = match server {
        Some(server) => server.etcd_members().await?,
        None => Vec::new(),
    };
    Ok(deployment_status::cluster_problems(&nodes, &members))
}

/// The namespace and the images that identify the operator's pods, with a client to read the pods.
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

    /// Returns the latest warning of each pod. The result is empty if the Events cannot be listed,
    /// because the warnings are only informational.
    async fn pod_warnings(&self) -> deployment_status::Warnings {
        let events = Api::<Event>::namespaced(self.client.clone(), &self.namespace);
        // `Unhealthy` Events are omitted, because every starting pod fails its first probes. The
        // progress message already shows which pods are not ready.
        let params =
            ListParams::default().fields("type=Warning,involvedObject.kind=Pod,reason!=Unhealthy");
        deployment_status::last_warnings(
            events.list(&params).await.map_or_default(|list| list.items),
        )
    }

    async fn agents(&self, objects: &ApiObjects<'_>) -> Result<DaemonSet> {
        let api = Api::<DaemonSet>::namespaced(self.client.clone(), &self.namespace);
        objects
            .retry_request("reading the update agents' DaemonSet", async || {
                api.get(names::AGENT_DAEMON_SET).await
            })
            .await
    }

    async fn list_pods(&self, objects: &ApiObjects<'_>) -> Result<Vec<Pod>> {
        objects
            .retry_request("listing the operator's pods", async || {
                self.pods_api()
                    .list(&ListParams::default())
                    .await
                    .map(|l| l.items)
            })
            .await
    }
}

/// Applies all objects of the manifest. Recreates the deployment Job and the pods that could not
/// get their image in an earlier attempt, because the kubelet retries only after several minutes.
///
/// If `tries_image` is true, the controller and the update agents change only after the Job's pod has started.
/// Returns the state in which the deployment is finished.
async fn apply_manifest(
    objects: &ApiObjects<'_>,
    manifest: &OperatorManifest,
    pods: &OperatorPods,
    tries_image: bool,
    enabled: &mut EnableResult,
) -> Result<JobGoal> {
    let before = pods.list_pods(objects).await?;

    let job = manifest.job()?;
    let old = objects
        .retry_request(&format!("reading {job}"), async || {
            pods.jobs_api().get_opt(&job.name).await
        })
        .await?;
    if old.is_some_and(|old| deployment_status::must_recreate_job(&old, &before, &pods.images)) {
        objects.delete(job).await?;
        objects.await_deleted(job).await?;
    }

    let (workloads, others): (Vec<_>, Vec<_>) = manifest
        .in_order()
        .into_iter()
        .partition(|object| tries_image && object.gvk.group == "apps");
    for object in others {
        enabled.record_applied(object, objects.apply(object).await?);
        if object.is_crd() {
            objects.await_established(object).await?;
        }
    }

    // These pods would fail the wait for the Job.
    for pod in deployment_status::pods_without_image(&before, &pods.images) {
        let name = pod.name_any();
        objects
            .retry_request(&format!("deleting pod {name}"), async || {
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

    if tries_image {
        await_job(objects, job, pods, JobGoal::Started)
            .await
            .map_err(|e| e.within("the installed operator keeps its image"))?;
    }
    for object in workloads {
        enabled.record_applied(object, objects.apply(object).await?);
    }

    if tries_image && deployment_status::has_agent_to_replace(&before, &pods.images) {
        return Ok(JobGoal::RolledOut);
    }
    Ok(JobGoal::Complete)
}

#[derive(Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum JobGoal {
    #[display("start")]
    Started,
    #[display("complete")]
    Complete,
    /// The Job compares only versions, so it can complete while the update agents still have another
    /// image of the same version.
    #[display("complete, and for the new update agents")]
    RolledOut,
}

/// Waits until the deployment Job has reached `goal`. Fails as soon as the Job cannot complete.
async fn await_job(
    objects: &ApiObjects<'_>,
    job: &ManifestObject,
    pods: &OperatorPods,
    goal: JobGoal,
) -> Result<()> {
    let host = objects.host;
    host.wait_for(
        "operator",
        &format!("Job {} to {goal}", job.name),
        async || {
            let found = objects
                .retry_request(&format!("reading {job}"), async || {
                    pods.jobs_api().get_opt(&job.name).await
                })
                .await?;

            let found = found.ok_or_else(|| {
                Error::failed(format!("Job {} was deleted before it completed", job.name))
                    .hint("run the same command again")
            })?;

            let ready = found.status.as_ref().and_then(|status| status.ready);
            if goal == JobGoal::Started && ready > Some(0) {
                return Ok(ProbeResult::Done(()));
            }

            let replaced = match goal {
                JobGoal::RolledOut => Some(pods.agents(objects).await?),
                JobGoal::Started | JobGoal::Complete => None,
            };
            match deployment_status::deployment_status(
                &found,
                replaced.as_ref(),
                &pods.list_pods(objects).await?,
                &pods.images,
                &pods.pod_warnings().await,
            ) {
                DeploymentStatus::Complete => Ok(ProbeResult::Done(())),
                DeploymentStatus::InProgress(text) => {
                    let remaining = deployment_status::format_time_left(
                        host.deadline.saturating_duration_since(Instant::now()),
                    );
                    Ok(ProbeResult::Missing(format!("{text} ({remaining})")))
                }
                DeploymentStatus::Failed {
                    message,
                    pod,
                    image,
                } => {
                    let log = match pod {
                        Some(pod) => last_lines(pods, &pod).await,
                        None => String::new(),
                    };
                    Err(Error::failed(format!(
                        "cannot deploy the operator (Job {}): {message}{log}",
                        job.name
                    ))
                    .hint(deployment_hint(image, &pods.namespace)))
                }
            }
        },
    )
    .await
}

fn deployment_hint(image: Option<ImageFailure>, namespace: &str) -> String {
    match image {
        Some(ImageFailure::NotImported) => {
            "to import the image on every host, run `smartup enable-updates` with `--server HOST`. If \
             smartup has set up the cluster, pass `-f FILE` instead, or run the same `smartup init` or \
             `smartup join` command again on the affected host"
                .into()
        }
        Some(ImageFailure::NotPulled) => {
            "pass `--image IMAGE` with an image that every node can pull, or pass `--server HOST` to \
             import the image over SSH"
                .into()
        }
        None => format!(
            "find the cause with `kubectl -n {namespace} describe pods`. After fixing the cause, run \
             the same command again"
        ),
    }
}

/// Returns the last log lines of a pod for an error message. The result is empty if there is no
/// log, for example because the pod never started.
async fn last_lines(pods: &OperatorPods, pod: &str) -> String {
    let log = pods
        .pods_api()
        .logs(
            pod,
            &LogParams {
                tail_lines: Some(LOG_TAIL_LINES),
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

/// Creates or updates the `UpdateManager`, and returns its manifest object. An existing
/// `UpdateManager` changes only if the request contains a manifest, windows or pilot nodes.
async fn update_manager(
    objects: &ApiObjects<'_>,
    installation: &Installation,
    request: &EnableRequest,
    enabled: &mut EnableResult,
) -> Result<ManifestObject> {
    let empty;
    let file = if let Some(file) = &installation.manager {
        file
    } else {
        empty = empty_update_manager(objects).await?;
        &empty
    };

    for object in file.in_order() {
        let api = objects.await_served(object).await?;
        let existing = objects
            .retry_request(&format!("reading {object}"), async || {
                api.get_opt(&object.name).await
            })
            .await?;

        let fields = installation.overrides();
        let has_overrides = !fields.is_empty() && object.is_kind(names::GROUP, "UpdateManager");
        let replaces_spec = request.update_manager.is_some() || existing.is_none();

        let mut applied = match (replaces_spec, has_overrides) {
            (true, true) => objects.apply(&with_fields(object, fields)).await?,
            (true, false) => objects.apply(object).await?,
            // Server-side apply would remove the other fields that smartup has applied before.
            (false, true) => objects.merge(object, &json!({ "spec": fields })).await?,
            (false, false) => Applied::Unchanged,
        };

        if object.is_kind(names::GROUP, "UpdateManager")
            && let Some(patch) = name_patch(request, installation.current_manager.as_ref())
            && objects.merge(object, &patch).await? == Applied::Changed
        {
            applied = Applied::Changed;
        }
        enabled.record_applied(object, applied);
    }

    file.update_manager().cloned()
}

/// Returns a manifest with an empty `UpdateManager`, in the API version that the operator serves.
async fn empty_update_manager(objects: &ApiObjects<'_>) -> Result<OperatorManifest> {
    let group = objects
        .retry_request("discovering the kind UpdateManager", async || {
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

/// Waits until every node has reported its update status, and returns the names of the nodes.
async fn await_reports(objects: &ApiObjects<'_>, manager: &ManifestObject) -> Result<Vec<String>> {
    let api = objects.await_served(manager).await?;
    objects
        .host
        .wait_for(
            "status",
            "every node to report its update status",
            async || {
                let description = format!("reading {manager}");
                let found = objects
                    .retry_request(&description, async || api.get(&manager.name).await)
                    .await?;
                let nodes: Vec<String> = match kubernetes::list_nodes(&objects.client).await {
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kubernetes_fake_api::FakeApi;
    use serde_json::Value;
    use system::{EventReporter, Machine};
    use tokio_util::sync::CancellationToken;

    use super::*;

    const AGENTS: &str = "/apis/apps/v1/namespaces/ns/daemonsets/smartup-agent";
    const PODS: &str = "/api/v1/namespaces/ns/pods";

    fn pod_spec() -> Value {
        json!({ "containers": [{ "name": "main", "image": "example.com/operator:1" }] })
    }

    fn pod_without_image() -> Value {
        let status =
            json!({ "name": "main", "state": { "waiting": { "reason": "ErrImagePull" } } });
        json!({ "spec": pod_spec(), "status": { "containerStatuses": [status] } })
    }

    /// Applies a Job and a `DaemonSet`. If `can_pull` is true, the Job starts and then completes.
    async fn try_image(api: &FakeApi, can_pull: bool) -> Result<()> {
        let mut manifest = Vec::new();
        let job = format!("{}1", names::JOB_PREFIX);
        for (version, name, kind) in [
            ("batch/v1", job.as_str(), "Job"),
            ("apps/v1", names::AGENT_DAEMON_SET, "DaemonSet"),
        ] {
            let plural = format!("{}s", kind.to_lowercase());
            let resource = json!({ "name": plural, "kind": kind, "namespaced": true });
            let list = json!({ "groupVersion": version, "resources": [resource] });
            api.put(&format!("/apis/{version}"), list);

            let object = json!({
                "apiVersion": version, "kind": kind,
                "metadata": { "name": name, "namespace": "ns" },
                "spec": { "template": { "spec": pod_spec() } },
            });
            manifest.push(object.to_string());
        }
        let manifest = OperatorManifest::parse(&manifest.join("\n---\n"))?;

        let mut reads = 0;
        api.on(move |objects, request| {
            let path = &request.path;
            if request.method == "PATCH" {
                return Some((201, objects.put(path, request.body.clone())));
            }
            if path.ends_with(&job) && objects.get(path).is_some() {
                reads += 1;
                if !can_pull {
                    objects.put(&format!("{PODS}/deploy"), pod_without_image());
                } else if reads > 3 {
                    let status =
                        json!({ "conditions": [{ "type": "Complete", "status": "True" }] });
                    objects.change(path, |job| job["status"] = status);
                } else if reads > 2 {
                    objects.change(path, |job| job["status"] = json!({ "ready": 1 }));
                }
            }
            None
        });

        let waiter = Waiter {
            machine: Machine::local(),
            reporter: EventReporter::default(),
            stop: CancellationToken::new(),
            deadline: Instant::now() + Duration::from_secs(600),
        };
        let pods = OperatorPods {
            client: api.client(),
            namespace: "ns".into(),
            images: manifest.images(),
        };
        let objects = ApiObjects::new(&waiter, api.client());
        let mut enabled = EnableResult::default();
        let goal = apply_manifest(&objects, &manifest, &pods, true, &mut enabled).await?;
        await_job(&objects, manifest.job()?, &pods, goal).await
    }

    #[tokio::test(start_paused = true)]
    async fn an_image_that_cannot_be_pulled_changes_no_workload() {
        let api = FakeApi::default();

        let error = try_image(&api, false).await.unwrap_err();

        assert!(error.chain().contains("ErrImagePull"), "{}", error.chain());
        assert_eq!(api.get(AGENTS), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_image_of_the_same_version_must_reach_every_node() {
        for has_image in [true, false] {
            let api = FakeApi::default();
            let owner = json!({ "name": names::AGENT_DAEMON_SET, "apiVersion": "apps/v1", "kind": "DaemonSet", "uid": "u" });
            let old = json!({
                "metadata": { "ownerReferences": [owner] },
                "spec": { "containers": [{ "name": "main", "image": "example.org/operator:1" }] },
            });
            api.put(&format!("{PODS}/agent"), old);

            api.on(move |objects, request| {
                if request.method == "GET" && request.path == AGENTS && objects.get(AGENTS).is_some() {
                    let status = json!({
                        "observedGeneration": 1, "desiredNumberScheduled": 2, "updatedNumberScheduled": 2,
                        "numberAvailable": if has_image { 2 } else { 1 },
                    });
                    objects.change(AGENTS, |agents| agents["status"] = status);
                    if !has_image {
                        objects.put(&format!("{PODS}/agent"), pod_without_image());
                    }
                }
                None
            });

            match try_image(&api, true).await {
                Ok(()) => assert!(has_image),
                Err(error) => {
                    let error = error.chain();
                    assert!(!has_image && error.contains("ErrImagePull"), "{error}");
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_pull_of_an_earlier_attempt_does_not_fail_the_next_attempt() {
        let api = FakeApi::default();
        api.put(&format!("{PODS}/old"), pod_without_image());

        try_image(&api, true).await.unwrap();

        assert!(api.get(AGENTS).is_some());
        assert_eq!(api.get(&format!("{PODS}/old")), None);
    }
}
