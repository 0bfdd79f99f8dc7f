//! The observations that the controller adds to a transaction at the start of a phase.

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, PostParams};
use serde_json::json;
use updates_api::api::UpdateTransaction;
use updates_api::names;
use updates_health::{container_security_context, pod_security_context};

/// Completes a transaction that enters a phase that reboots the host.
pub(super) async fn observe(client: &Client, transaction: &mut UpdateTransaction) {
    if transaction.phase.reboots() {
        transaction.keeps_pods = !admits_pods(client).await;
    }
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
    use jiff::Timestamp;
    use k3s_fake_api::FakeApi;

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    async fn enter(api: &FakeApi) -> UpdateTransaction {
        let mut transaction: UpdateTransaction = serde_json::from_value(json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "phase": "Rebooting", "since": START, "startedAt": START,
        }))
        .unwrap();
        observe(&api.client(), &mut transaction).await;
        transaction
    }

    #[tokio::test]
    async fn a_reboot_keeps_the_pods_if_the_api_admits_no_replacement() {
        let api = FakeApi::default();
        assert!(!enter(&api).await.keeps_pods);

        api.fail("POST", "/api/v1/namespaces/smartup-probes/pods", 500);
        assert!(enter(&api).await.keeps_pods);
    }
}
