//! Keeps a node that can receive but not send from learning of its own withdrawal.
//!
//! The kube-proxy of such a node would remove the local pods from their Services, although those are
//! the only pods that the node's clients can still reach. kube-proxy watches its Node and the
//! endpoints on one TCP connection, and TCP sends no new data after a retransmission timeout. A change
//! of the Node therefore holds back the withdrawal until the node can acknowledge data again.
//!
//! A node with its own API server needs no notice, because the constant traffic of etcd has the same
//! effect.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::{Patch, PatchParams};
use kubernetes::api_failure;
use serde_json::json;
use system::{Context as _, Result};
use tokio::time::{Instant, timeout};

use super::withdrawal::Withdrawal;

/// The annotation of a node with the time at which the servers last found the node silent.
const LAST_SILENT: &str = "smartup/last-silent";
/// The time between the notice and the withdrawal. In a LAN, Linux sends a tail loss probe after
/// 200 ms, and the retransmission timeout expires 200 ms later (`TCP_RTO_MIN`).
const DELAY: Duration = Duration::from_secs(1);
/// The number of attempts after which the withdrawal starts without a notice. An admission webhook
/// for Nodes can have run on the dead node.
const MAX_ATTEMPTS: u8 = 3;
/// The timeout of an attempt. The server must renew its report within 2 s.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The notice that precedes the withdrawal of one node.
#[derive(Debug, Default)]
pub(super) struct Notice {
    sent_at: Option<Instant>,
    failures: u8,
}

impl Notice {
    /// Annotates the Node if necessary. Returns true when the withdrawal can start. Logs errors.
    pub(super) async fn give(&mut self, withdrawal: &Withdrawal<'_>) -> bool {
        if self.sent_at.is_none() && self.failures < MAX_ATTEMPTS {
            match annotate(withdrawal).await {
                Ok(()) => self.sent_at = Some(Instant::now()),
                Err(error) => {
                    tracing::warn!("{error}");
                    self.failures += 1;
                }
            }
        }

        self.failures == MAX_ATTEMPTS || self.sent_at.is_some_and(|at| at.elapsed() >= DELAY)
    }
}

async fn annotate(withdrawal: &Withdrawal<'_>) -> Result<()> {
    let context = format!("cannot annotate node {}", withdrawal.node);
    let nodes = Api::<Node>::all(withdrawal.client.clone());
    let patch = Patch::Merge(json!({"metadata": {"annotations": {LAST_SILENT: withdrawal.now}}}));
    let params = PatchParams::default();

    let outcome = timeout(
        ATTEMPT_TIMEOUT,
        nodes.patch(withdrawal.node, &params, &patch),
    )
    .await;
    outcome
        .context(&context)?
        .map(drop)
        .map_err(|e| api_failure(&context, &e))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use jiff::Timestamp;
    use kubernetes_fake_api::FakeApi;

    use super::*;

    const NODE: &str = "/api/v1/nodes/h4";

    async fn give(notice: &mut Notice, api: &FakeApi) -> bool {
        let withdrawal = Withdrawal {
            client: &api.client(),
            node: "h4",
            doubtful: &BTreeSet::new(),
            now: Timestamp::UNIX_EPOCH,
        };
        notice.give(&withdrawal).await
    }

    #[tokio::test(start_paused = true)]
    async fn the_withdrawal_waits_for_a_stored_notice() {
        let (api, mut notice) = (FakeApi::default(), Notice::default());

        assert!(!give(&mut notice, &api).await);
        tokio::time::sleep(DELAY).await;

        api.put(NODE, json!({}));
        assert!(!give(&mut notice, &api).await);
        assert!(!give(&mut notice, &api).await);
        let annotations = &api.get(NODE).unwrap()["metadata"]["annotations"];
        assert_eq!(annotations[LAST_SILENT], "1970-01-01T00:00:00Z");

        tokio::time::sleep(DELAY).await;
        assert!(give(&mut notice, &api).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_notice_does_not_prevent_the_withdrawal() {
        let (api, mut notice) = (FakeApi::default(), Notice::default());

        assert!(!give(&mut notice, &api).await);
        assert!(!give(&mut notice, &api).await);
        assert!(give(&mut notice, &api).await);
        assert!(give(&mut notice, &api).await);
    }
}
