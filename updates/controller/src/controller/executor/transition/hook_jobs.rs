//! Hook Jobs of a node's update: `hooks.preDrainJob` and `hooks.postUpdateJob`.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{Container, EnvVar};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Api, ObjectMeta, PostParams};
use kube::{Client, ResourceExt as _};
use updates_api::api::{Phase, UpdateTransaction};
use updates_api::{CronJobName, TransactionId, names};
use updates_planner::{JobObservation, JobState};

/// The environment variable that passes the node name to the containers of a hook Job.
const NODE_NAME: &str = "NODE_NAME";
/// The annotation that records the node to which a hook Job belongs.
const NODE_ANNOTATION: &str = "maintenance.virtuozzo.io/node";
/// The default `ttlSecondsAfterFinished` of a hook Job, which gives users time to read the pod
/// logs. The Job template can override the value.
const JOB_TTL_SECONDS: i32 = 24 * 3600;

/// Creates the hook Job for the current phase of a node's update if the Job does not exist, and
/// returns the state of the Job.
///
/// # Errors
/// Fails if the API is unavailable. A rejected request is reported as a failed Job instead.
pub(super) async fn run_job(
    client: &Client,
    node: &str,
    transaction: &UpdateTransaction,
    template: &CronJobName,
    at: Timestamp,
) -> kube::Result<JobObservation> {
    let mut name = job_name(&transaction.id, transaction.phase());
    if transaction.is_isolating() || transaction.has_rollback() || transaction.failure.is_some() {
        // A failed update runs the hooks again, possibly more than once.
        name = format!("{name}-{}", transaction.since.0.as_second());
    }

    let jobs = Api::<Job>::namespaced(client.clone(), names::NAMESPACE);
    let build = async || {
        let templates = Api::<CronJob>::namespaced(client.clone(), names::NAMESPACE);
        let found = templates.get_opt(template.as_str()).await?;
        Ok(found.map(|template| build_job(&name, node, template)))
    };

    let state = match ensure_job(&jobs, &name, build).await {
        Ok(Some(job)) => job_state(&name, &job),
        Ok(None) => JobState::Failed(format!(
            "CronJob {template} not found in namespace {}",
            names::NAMESPACE
        )),
        Err(e) if kubernetes::is_transient(&e) => return Err(e),
        Err(kube::Error::Api(status)) if status.code == 403 => JobState::Failed(format!(
            "the controller is not allowed to create a Job from CronJob {template}: {} (run \
             `smartup enable-updates` again to grant the permission)",
            status.message
        )),
        Err(e) => JobState::Failed(format!(
            "cannot create a Job from CronJob {template}: {}",
            kubernetes::describe_api_error(&e)
        )),
    };
    Ok(JobObservation { at, state })
}

/// Returns a deterministic Job name for a phase of an update, so that a later pass finds the
/// existing Job.
fn job_name(transaction: &TransactionId, phase: Phase) -> String {
    let hook = if phase == Phase::Recovering {
        "release"
    } else {
        "drain"
    };
    format!("smartup-{hook}-{transaction}")
}

/// Returns the Job with the given name, and creates the Job if necessary. Returns `None` if the Job
/// does not exist and `build` returns `None`.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub(super) async fn ensure_job(
    jobs: &Api<Job>,
    name: &str,
    build: impl AsyncFnOnce() -> kube::Result<Option<Job>>,
) -> kube::Result<Option<Job>> {
    if let Some(job) = jobs.get_opt(name).await? {
        return Ok(Some(job));
    }
    let Some(job) = build().await? else {
        return Ok(None);
    };
    match jobs.create(&PostParams::default(), &job).await {
        // Another controller created the Job first.
        Err(kube::Error::Api(status)) if status.code == 409 => jobs.get_opt(name).await,
        created => created.map(Some),
    }
}

/// Builds a Job from the template of a `CronJob`, and passes the node name to all containers.
fn build_job(name: &str, node: &str, template: CronJob) -> Job {
    let owner = OwnerReference {
        api_version: "batch/v1".into(),
        kind: "CronJob".into(),
        name: template.name_any(),
        uid: template.uid().unwrap_or_default(),
        // If the CronJob were the controlling owner, the CronJob controller would treat the Job as
        // a scheduled run and delete the Job.
        controller: None,
        ..OwnerReference::default()
    };
    let template = template.spec.map_or_default(|spec| spec.job_template);
    let metadata = template.metadata.unwrap_or_default();

    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(NODE_ANNOTATION.into(), node.into());

    let mut spec: JobSpec = template.spec.unwrap_or_default();
    spec.ttl_seconds_after_finished
        .get_or_insert(JOB_TTL_SECONDS);
    if let Some(pod) = &mut spec.template.spec {
        pod.containers
            .iter_mut()
            .chain(pod.init_containers.iter_mut().flatten())
            .for_each(|container| set_node_env(container, node));
    }

    Job {
        metadata: ObjectMeta {
            name: Some(name.into()),
            namespace: Some(names::NAMESPACE.into()),
            labels: metadata.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

fn set_node_env(container: &mut Container, node: &str) {
    let env = container.env.get_or_insert_default();
    env.retain(|variable| variable.name != NODE_NAME);
    env.push(EnvVar {
        name: NODE_NAME.into(),
        value: Some(node.into()),
        value_from: None,
    });
}

/// Returns the state of a Job from the Job's conditions (Kubernetes documentation, "Jobs").
pub(super) fn job_state(name: &str, job: &Job) -> JobState {
    let conditions = job.status.iter().filter_map(|s| s.conditions.as_ref());
    let mut ended = conditions.flatten().filter(|c| c.status == "True");
    match ended.find(|c| matches!(c.type_.as_str(), "Complete" | "Failed")) {
        None => JobState::Running,
        Some(end) if end.type_ == "Complete" => JobState::Done,
        Some(end) => JobState::Failed(format!(
            "Job {name} failed: {}",
            end.message.as_deref().unwrap_or("no reason reported")
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_gets_the_node_name_and_a_ttl() {
        let template: CronJob = serde_json::from_value(json!({
            "metadata": { "name": "pause" },
            "spec": { "schedule": "@yearly", "suspend": true, "jobTemplate": {
                "metadata": { "labels": { "app": "backups" } },
                "spec": { "backoffLimit": 2, "template": { "spec": {
                    "restartPolicy": "Never",
                    "initContainers": [{ "name": "a" }],
                    "containers": [{ "name": "b", "env": [{ "name": "NODE_NAME", "value": "x" }, { "name": "C", "value": "c" }] }],
                } } },
            } },
        }))
        .unwrap();
        let id = "0123456789abcdef".parse().unwrap();
        let name = job_name(&id, Phase::PreparingDrain);
        let job = serde_json::to_value(build_job(&name, "h4", template)).unwrap();
        assert_eq!(job["metadata"]["name"], "smartup-drain-0123456789abcdef");
        assert_eq!(job["metadata"]["labels"], json!({ "app": "backups" }));
        assert_eq!(job["metadata"]["annotations"][NODE_ANNOTATION], "h4");
        assert_eq!(job["spec"]["ttlSecondsAfterFinished"], JOB_TTL_SECONDS);
        assert_eq!(job["spec"]["backoffLimit"], 2);
        let pod = &job["spec"]["template"]["spec"];
        let named = json!({ "name": "NODE_NAME", "value": "h4" });
        assert_eq!(pod["initContainers"][0]["env"], json!([named]));
        assert_eq!(
            pod["containers"][0]["env"],
            json!([{ "name": "C", "value": "c" }, named])
        );
    }

    #[test]
    fn derives_the_job_state_from_the_conditions() {
        let of = |conditions| {
            let job = json!({ "metadata": {}, "status": { "conditions": conditions } });
            job_state("j", &serde_json::from_value(job).unwrap())
        };
        let met = |name| json!([{ "type": name, "status": "True", "message": "it timed out" }]);
        assert_eq!(of(json!([])), JobState::Running);
        assert_eq!(of(met("FailureTarget")), JobState::Running);
        assert_eq!(of(met("Complete")), JobState::Done);
        assert_eq!(
            of(met("Failed")),
            JobState::Failed("Job j failed: it timed out".into())
        );
    }
}
