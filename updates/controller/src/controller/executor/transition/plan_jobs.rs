//! Runs the Jobs of upgrade Plans. Each Job runs in the namespace of the Plan.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use kube::Client;
use kube::api::Api;
use updates_api::api::{Phase, UpdateTransaction};
use updates_api::upgrade_plan::{ObservedPlan, PlanRun, PlanStage, plan_job};
use updates_planner::{JobObservation, JobState};

use super::hook_jobs::{ensure_job, job_state};

/// The maximum number of characters before the transaction ID in a Job name. The length is limited
/// because the Job name becomes a label value on the pods.
const MAX_PREFIX_LEN: usize = 46;

/// Creates the Job of an upgrade Plan for the current phase of a node's update if the Job does not
/// exist, and returns the state of the Job.
///
/// # Errors
/// Fails on a transient API error. Other API errors are returned as a failed Job state.
pub(super) async fn run_plan_job(
    client: &Client,
    node: &str,
    (transaction, run): (&UpdateTransaction, &PlanRun),
    plan: Option<&ObservedPlan>,
    at: Timestamp,
) -> kube::Result<JobObservation> {
    let stage = if transaction.phase() == Phase::Downloading {
        PlanStage::Prepare
    } else {
        PlanStage::Upgrade
    };

    let name = job_name(transaction, run, stage, node);
    let jobs = Api::<Job>::namespaced(client.clone(), &run.namespace);
    let build = async || Ok(plan.and_then(|plan| plan_job(plan, run, stage, node, &name)));

    let outcome = match ensure_job(&jobs, &name, build).await {
        Ok(Some(job)) => job_state(&name, &job),
        Ok(None) => JobState::Failed(format!(
            "upgrade Plan {} was deleted or no longer has the container {}",
            run.name,
            stage.name()
        )),
        Err(e) if kubernetes::is_transient(&e) => return Err(e),
        Err(e) => JobState::Failed(format!(
            "cannot create Job {name}: {}",
            kubernetes::describe_api_error(&e)
        )),
    };
    Ok(JobObservation { at, state: outcome })
}

/// Returns a Job name that is deterministic and unique per transaction and stage, so that a later
/// reconciliation finds the existing Job.
fn job_name(
    transaction: &UpdateTransaction,
    run: &PlanRun,
    stage: PlanStage,
    node: &str,
) -> String {
    let action = match stage {
        PlanStage::Prepare => "prepare",
        PlanStage::Upgrade => "apply",
    };
    let prefix = format!("{action}-{}-on-{node}", run.name).replace('.', "-");
    let prefix: String = prefix.chars().take(MAX_PREFIX_LEN).collect();
    format!("{}-{}", prefix.trim_end_matches('-'), transaction.id)
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_job_is_created_once_and_outlives_its_plan() {
        let api = FakeApi::default();
        let transaction = |phase: &str| -> UpdateTransaction {
            let at = "2026-12-23T12:00:00Z";
            serde_json::from_value(json!({
                "id": "0123456789abcdef", "reboot": "never", "startedAt": at, "phase": phase, "since": at,
                "plan": { "namespace": "upgrades", "name": "k3s-server", "version": "v1", "hash": "abc" },
            }))
            .unwrap()
        };
        let plan = ObservedPlan::from_object(json!({
            "metadata": { "name": "k3s-server" },
            "spec": { "concurrency": 1, "version": "v1", "upgrade": { "image": "a/b" } },
        }));
        let installing = transaction("Installing");
        let run = installing.plan.as_ref().unwrap();
        let state_of = async |transaction: &UpdateTransaction, plan: Option<&ObservedPlan>| {
            let node = "h1.example.com";
            let observation = run_plan_job(
                &api.client(),
                node,
                (transaction, run),
                plan,
                Timestamp::now(),
            )
            .await;
            observation.unwrap().state
        };
        assert_eq!(state_of(&installing, Some(&plan)).await, JobState::Running);
        let path = "/apis/batch/v1/namespaces/upgrades/jobs/apply-k3s-server-on-h1-example-com-0123456789abcdef";
        assert!(api.get(path).is_some(), "{:?}", api.changes());
        assert_eq!(state_of(&installing, None).await, JobState::Running);
        let prepare = state_of(&transaction("Downloading"), Some(&plan)).await;
        let JobState::Failed(message) = prepare else {
            panic!("expected a failure for the missing container: {prepare:?}")
        };
        assert!(message.contains("the container prepare"), "{message}");
    }
}
