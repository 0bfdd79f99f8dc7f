//! The observations that the controller adds to a transaction at the start of a phase.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, PostParams};
use serde_json::json;
use system::Result;
use updates_api::api::{Phase, UpdateTransaction};
use updates_api::names;
use updates_health::{container_security_context, pod_security_context};

/// The age from which a baseline can lack the workloads that a drain evicts, for example after the
/// installation of a kernel.
const MAX_BASELINE_AGE: SignedDuration = SignedDuration::from_secs(30);

/// Completes a transaction that enters `Draining` or `Rebooting`.
///
/// # Errors
/// Fails if the workloads on `node` cannot be queried before a drain.
pub(super) async fn observe(
    client: &Client,
    node: &str,
    transaction: &mut UpdateTransaction,
    now: Timestamp,
) -> Result<()> {
    if transaction.phase.reboots() {
        transaction.keeps_pods = !admits_pods(client).await;
    }

    if transaction.phase == Phase::Draining
        && transaction.rollback.is_none()
        && let Some(baseline) = &mut transaction.baseline
        && now.duration_since(baseline.at.0) > MAX_BASELINE_AGE
    {
        let workloads = updates_health::workloads(client, node, None, now).await;
        let message = format!("cannot query the workloads on {node}");
        updates_health::compare::add_workloads(
            baseline,
            &workloads.map_err(|e| k3s::api_failure(&message, &e))?,
        );
    }
    Ok(())
}

/// Returns true if a dry run shows that the API admits a new pod. The drain may have evicted the
/// only pod of an admission webhook.
async fn admits_pods(client: &Client) -> bool {
    let pod = json!({
        "metadata": { "generateName": "smartup-probe-" },
        "spec": {
            "automountServiceAccountToken": false,
            "securityContext": pod_security_context(),
            "containers": [{
                "name": "probe",
                "image": "smartup:dry-run",
                "resources": { "limits": { "cpu": "1m", "memory": "16Mi" } },
                "securityContext": container_security_context(),
            }],
        },
    });
    let Ok(pod) = serde_json::from_value::<Pod>(pod) else {
        return false;
    };

    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let pods = Api::<Pod>::namespaced(client.clone(), names::PROBE_NAMESPACE);
    pods.create(&dry_run, &pod).await.is_ok()
}

#[cfg(test)]
mod tests {
    use k3s_fake_api::FakeApi;
    use updates_api::api::Baseline;

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    async fn enter(api: &FakeApi, phase: &str, minutes: i64) -> Result<UpdateTransaction> {
        let mut transaction: UpdateTransaction = serde_json::from_value(json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "phase": phase, "since": START, "startedAt": START,
            "baseline": Baseline::empty(START),
        }))
        .unwrap();
        let now = START + SignedDuration::from_mins(minutes);
        observe(&api.client(), "h1", &mut transaction, now).await?;
        Ok(transaction)
    }

    #[tokio::test]
    async fn a_reboot_keeps_the_pods_if_the_api_admits_no_replacement() {
        let api = FakeApi::default();
        assert!(!enter(&api, "Rebooting", 0).await.unwrap().keeps_pods);

        api.fail("POST", "/api/v1/namespaces/smartup-probes/pods", 500);
        assert!(enter(&api, "Rebooting", 0).await.unwrap().keeps_pods);
    }

    #[tokio::test]
    async fn a_drain_does_not_start_with_an_outdated_baseline() {
        let api = FakeApi::default();
        api.fail("GET", "/api/v1/pods", 500);

        assert!(enter(&api, "Draining", 0).await.is_ok());
        assert!(enter(&api, "Draining", 5).await.is_err());
    }
}
