//! The work of the controller at the start of a phase.

use kube::Client;
use updates_api::api::{Step, UpdateTransaction};
use updates_health::{interruptions, shutdown};

/// Completes a transaction that enters a new phase, and cleans up after its reboot.
pub(super) async fn enter(client: &Client, node: &str, transaction: &mut UpdateTransaction) {
    if let Step::Rebooting { keeps_pods } = &mut transaction.step {
        *keeps_pods = !admits_replacements(client, node).await;

        if let Err(error) = Box::pin(interruptions::record_reboot(client, node, transaction)).await
        {
            let error = kubernetes::describe_api_error(&error);
            tracing::warn!(node, "cannot record the pods that the reboot ends: {error}");
        }
    }

    let may_have_rebooted = transaction.rebooted() || transaction.has_rollback();
    // The checks need the pods of all `DaemonSets`, which delay the replacement of a failed pod.
    let needs_cleanup = matches!(transaction.step, Step::Verifying | Step::Finalizing { .. });
    if may_have_rebooted && needs_cleanup {
        remove_leftovers(client, node, transaction).await;
    }
}

/// Removes the pods that the reboots of a transaction have ended. A failure only causes a warning.
pub(super) async fn remove_leftovers(client: &Client, node: &str, transaction: &UpdateTransaction) {
    if let Err(error) = shutdown::remove_leftovers(client, node, transaction.started_at.0).await {
        let error = kubernetes::describe_api_error(&error);
        tracing::warn!(
            node,
            "cannot remove the pods that the shutdown has ended: {error}"
        );
    }
}

/// Returns true if dry runs show that each pod that the shutdown ends gets a replacement. The drain
/// may have evicted the only pod of an admission webhook.
async fn admits_replacements(client: &Client, node: &str) -> bool {
    let cause = match shutdown::check_remaining_pods(client, node).await {
        Ok(admission) if admission.is_unchecked => kubernetes::ADMISSION_UNCHECKED.to_owned(),
        Ok(admission) if admission.rejected.is_empty() => return true,
        Ok(admission) => admission.rejected.join("; "),
        Err(error) => kubernetes::describe_api_error(&error),
    };
    tracing::warn!(node, "skipping the graceful shutdown: {cause}");
    false
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    const START: Timestamp = Timestamp::UNIX_EPOCH;

    async fn keeps_pods(api: &FakeApi) -> bool {
        let mut transaction: UpdateTransaction = serde_json::from_value(json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "phase": "Rebooting", "since": START, "startedAt": START,
        }))
        .unwrap();
        enter(&api.client(), "h1", &mut transaction).await;
        transaction.step == Step::Rebooting { keeps_pods: true }
    }

    #[tokio::test]
    async fn a_reboot_keeps_the_pods_if_the_api_admits_no_replacement() {
        let api = FakeApi::default();
        let owner = json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "agent", "uid": "u", "controller": true });
        api.put(
            "/api/v1/namespaces/operator/pods/agent-1",
            json!({ "metadata": { "ownerReferences": [owner] }, "spec": { "nodeName": "h1", "containers": [] } }),
        );
        assert!(!keeps_pods(&api).await);

        api.fail("POST", "/api/v1/namespaces/operator/pods", 422);
        assert!(keeps_pods(&api).await);
    }
}
