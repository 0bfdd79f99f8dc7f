//! The running Jobs of a node before its update, and during its drain.

use super::*;

fn put_job(api: &FakeApi, name: &str) -> String {
    let path = format!("/api/v1/namespaces/n/pods/{name}-1");
    let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": name, "controller": true });
    let pod = json!({
        "metadata": { "ownerReferences": [owner] },
        "spec": { "nodeName": "h1", "restartPolicy": "Never", "containers": [] },
        "status": { "phase": "Running", "containerStatuses": [{ "state": { "running": {} } }] },
    });
    api.put(&path, pod);
    path
}

fn stored_spec(api: &FakeApi) -> Value {
    api.get(&update_path("h1")).unwrap()["spec"].clone()
}

/// Does what the watch does.
fn observe(api: &FakeApi, cluster: &mut ObservedCluster) {
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));
}

async fn start_after_a_check(api: &FakeApi, cluster: &mut ObservedCluster) {
    let decided = NodeDecisions {
        job_checks: ["h1".to_owned()].into(),
        ..decisions([("h1".to_owned(), start(0))])
    };
    let mut executor = new_executor(api);
    let executed = Box::pin(executor.execute_decisions(cluster, &[], &decided, now(), || {})).await;
    assert!(executed.failed.is_none());
    observe(api, cluster);
}

async fn follow(api: &FakeApi, cluster: &mut ObservedCluster) -> bool {
    new_executor(api)
        .check_blockers(
            cluster,
            Vec::new(),
            vec!["h1"],
            &mut ExecutionResult::default(),
        )
        .await;
    observe(api, cluster);
    cluster.updates["h1"]
        .spec
        .job_wait
        .as_ref()
        .unwrap()
        .is_over()
}

#[tokio::test]
async fn a_node_without_a_job_starts_at_once() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    start_after_a_check(&api, &mut cluster).await;
    assert_eq!(phase(&api, "h1"), "Checking");
}

#[tokio::test]
async fn a_node_waits_without_a_slot_only_for_the_jobs_of_its_turn() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    let backup = put_job(&api, "backup");
    start_after_a_check(&api, &mut cluster).await;
    assert_eq!(
        stored_spec(&api)["jobWait"]["jobs"],
        json!(["Job n/backup"])
    );
    assert_eq!(api.changes(), [format!("PATCH {}", update_path("h1"))]);

    put_job(&api, "later");
    assert!(!follow(&api, &mut cluster).await);

    api.change(&backup, |pod| pod["status"]["phase"] = json!("Succeeded"));
    assert!(follow(&api, &mut cluster).await);
}

#[tokio::test]
async fn unknown_jobs_are_not_absent() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    api.fail("GET", "/api/v1/pods", 403);
    start_after_a_check(&api, &mut cluster).await;
    assert!(phase(&api, "h1").is_null());
    assert!(!follow(&api, &mut cluster).await);
}

#[tokio::test]
async fn the_transaction_records_a_job_that_a_drain_or_a_reboot_ends() {
    let mut isolating = transaction("Draining");
    isolating.step = Step::Draining {
        mode: updates_api::api::DrainMode::Isolation,
    };
    let reboot = PlanAction::SetTransaction(Box::new(transaction("Rebooting")));

    for action in [PlanAction::Evict, reboot] {
        let (api, cluster) = cluster(&[("h1", Some(isolating.clone()))], &json!({}));
        put_job(&api, "backup");
        api.on(|_, request| {
            let success = json!({ "kind": "Status", "status": "Success" });
            request
                .path
                .ends_with("/eviction")
                .then_some((201, success))
        });

        let decided = decisions([("h1".to_owned(), action)]);
        let mut executor = new_executor(&api);
        Box::pin(executor.execute_decisions(&cluster, &[], &decided, now(), || {})).await;
        assert_eq!(
            stored_spec(&api)["transaction"]["interruptions"],
            json!({ "jobs": ["Job n/backup"] })
        );
    }
}
