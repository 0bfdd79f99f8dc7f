use config::Role;
use kubernetes::MemberId;
use serde_json::json;

use super::*;

const IMAGE: &str = "example.com/operator:1";

fn job(conditions: &Value) -> Job {
    serde_json::from_value(
        json!({"metadata": {"name": "job", "uid": "j"}, "status": {"conditions": conditions}}),
    )
    .unwrap()
}

/// Returns a pod with the given status. If `own` is true, the deployment Job owns the pod.
fn pod(name: &str, own: bool, status: &Value) -> Pod {
    let owner = if own {
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "job", "uid": "j"}])
    } else {
        json!([])
    };
    let spec = json!({"nodeName": "h1", "containers": [{"name": "c", "image": IMAGE}]});
    serde_json::from_value(json!({"metadata": {"name": name, "ownerReferences": owner}, "spec": spec, "status": status})).unwrap()
}

fn container(state: &Value, ready: bool) -> Value {
    json!({"name": "c", "image": IMAGE, "imageID": "", "ready": ready, "restartCount": 0, "state": state})
}

fn running(ready: bool) -> Value {
    json!({"phase": "Running", "containerStatuses": [container(&json!({"running": {}}), ready)]})
}

fn waiting(reason: &str) -> Value {
    json!({"phase": "Pending", "containerStatuses": [container(&json!({"waiting": {"reason": reason, "message": "why"}}), false)]})
}

fn unschedulable_reason() -> Value {
    json!({"phase": "Pending", "conditions": [
        {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/4 nodes are available"}
    ]})
}

fn describe_status(job: &Job, pods: &[Pod]) -> String {
    let event = |at: &str, pod: &str, message: &str| {
        let value = json!({"metadata": {}, "lastTimestamp": at, "involvedObject": {"kind": "Pod", "name": pod}, "message": message});
        serde_json::from_value::<Event>(value).unwrap()
    };
    let events = [
        event(
            "2026-01-02T00:00:00Z",
            "a",
            "cannot pull the sandbox's image",
        ),
        event("2026-01-01T00:00:00Z", "a", "no network yet"),
    ];
    match deployment_status(
        job,
        None,
        pods,
        &BTreeSet::from([IMAGE.to_owned()]),
        &last_warnings(events.into()),
    ) {
        DeploymentStatus::Complete => "Complete".into(),
        DeploymentStatus::Failed {
            message,
            pod,
            image,
        } => {
            format!("Failed: {message} (pod {pod:?}, image {image:?})")
        }
        DeploymentStatus::InProgress(text) => text,
    }
}

#[test]
fn reports_progress_and_fails_early_on_permanent_errors() {
    let active = job(&json!([]));
    let failed = job(
        &json!([{"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "too often"}]),
    );
    let complete = job(&json!([{"type": "Complete", "status": "True"}]));
    let mut terminating = pod("dying", false, &waiting("ErrImagePull"));
    terminating.metadata.deletion_timestamp = Some(
        k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(jiff::Timestamp::UNIX_EPOCH),
    );
    let mut unrelated = pod("strange", false, &waiting("ErrImagePull"));
    unrelated.spec = None;
    let statuses = [
        describe_status(&active, &[]),
        describe_status(
            &active,
            &[
                pod("a", false, &running(true)),
                pod("j", true, &running(true)),
                terminating,
                unrelated,
            ],
        ),
        describe_status(
            &active,
            &[
                pod("a", false, &waiting("ContainerCreating")),
                pod("b", false, &running(false)),
                pod("c", false, &unschedulable_reason()),
            ],
        ),
        describe_status(
            &active,
            &[
                pod("a", false, &waiting("ErrImageNeverPull")),
                pod("j", true, &running(true)),
            ],
        ),
        describe_status(&active, &[pod("j", true, &waiting("ImagePullBackOff"))]),
        describe_status(&active, &[pod("j", true, &unschedulable_reason())]),
        describe_status(&failed, &[pod("j", true, &json!({"phase": "Failed"}))]),
        describe_status(&complete, &[pod("a", false, &waiting("ErrImagePull"))]),
    ];
    insta::assert_snapshot!(statuses.join("\n"), @r#"
        0 of 0 pods ready
        2 of 2 pods ready
        0 of 3 pods ready; a on h1: ContainerCreating (cannot pull the sandbox's image); b on h1: not ready; c on h1: 0/4 nodes are available
        Failed: a on h1: ErrImageNeverPull for example.com/operator:1: why (pod Some("a"), image Some(NotImported))
        Failed: j on h1: ImagePullBackOff for example.com/operator:1: why (pod Some("j"), image Some(NotPulled))
        Failed: pod j is unschedulable: 0/4 nodes are available (pod None, image None)
        Failed: the Job failed: BackoffLimitExceeded: too often (pod Some("j"), image None)
        Complete
        "#);
}

#[test]
fn a_job_that_cannot_complete_must_be_recreated() {
    let (active, failed) = (
        job(&json!([])),
        job(&json!([{"type": "Failed", "status": "True"}])),
    );
    let complete = job(&json!([{"type": "Complete", "status": "True"}]));
    let stuck = [pod("j", true, &waiting("ErrImagePull"))];
    let images = BTreeSet::from([IMAGE.to_owned()]);
    let must_recreate = |job: &Job, pods: &[Pod]| must_recreate_job(job, pods, &images);
    assert!(must_recreate(&failed, &[]) && must_recreate(&active, &stuck));
    assert!(
        !must_recreate(&complete, &stuck)
            && !must_recreate(&active, &[pod("j", true, &running(true))])
    );
    let job_with_image = |image: &str| {
        let mut job = job(&json!([{"type": "Complete", "status": "True"}]));
        let spec =
            json!({"template": {"spec": {"containers": [{"name": "deployment", "image": image}]}}});
        job.spec = serde_json::from_value(spec).unwrap();
        job
    };
    assert!(
        must_recreate(&job_with_image("another"), &[])
            && !must_recreate(&job_with_image(IMAGE), &[])
    );
}

#[test]
fn reports_unhealthy_nodes_and_etcd_members() {
    let node = |name: &str, ready: &str| NodeInfo {
        name: name.into(),
        role: Role::Server,
        witness: false,
        ready: ready.into(),
        reason: (ready != "True").then(|| "the kubelet is silent".into()),
        version: String::new(),
        address: String::new(),
        cordoned: false,
        has_file_attributes: false,
    };
    let member = |name: &str, error: Option<&str>| MemberState {
        id: MemberId(1),
        name: name.into(),
        address: "10.0.0.1".into(),
        learner: false,
        leader: false,
        status: None,
        error: error.map(Into::into),
    };
    assert!(cluster_problems(&[node("a", "True")], &[member("a", None)]).is_empty());
    let problems = cluster_problems(
        &[node("a", "True"), node("b", "Unknown")],
        &[member("b", Some("no answer"))],
    );
    insta::assert_snapshot!(problems.join("\n"), @"
        node b is NotReady: the kubelet is silent
        etcd member b (10.0.0.1) is unhealthy: no answer
        ");
}

#[test]
fn a_status_is_complete_when_it_has_every_node() {
    let nodes = ["a", "b"].map(str::to_owned);
    let manager_with = |ids: &[&str]| json!({"status": {"nodes": ids.iter().map(|i| json!({"id": i})).collect::<Vec<_>>()}});
    assert_eq!(
        unreported_nodes(&manager_with(&["a", "b", "gone"]), &nodes),
        None
    );
    insta::assert_snapshot!(unreported_nodes(&manager_with(&["b"]), &nodes).unwrap(), @"1 of 2 nodes reported, missing: a");
    insta::assert_snapshot!(unreported_nodes(&json!({}), &nodes).unwrap(), @"0 of 2 nodes reported, missing: a, b");
    assert_eq!(
        unreported_nodes(&manager_with(&["node-uid-1", "node-uid-2"]), &nodes),
        None
    );
}

#[test]
fn time_left_in_minutes() {
    insta::assert_snapshot!(format_time_left(Duration::from_secs(3599)), @"timeout in 59m");
    insta::assert_snapshot!(format_time_left(Duration::from_secs(119)), @"timeout in less than 2m");
}
