//! Keeps the description of the node and the state of etcd current, without delaying a reconciliation.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use updates_api::api::EtcdReport;

use super::discovery::{describe_node, store};
use super::etcd;
use super::k3s_node::K3sHost;
use super::value::{Datastore, NodeRuntime};

/// The interval between two queries of a healthy etcd. The host also queries etcd before it stops its member.
const ETCD_INTERVAL: Duration = Duration::from_secs(15);
/// The interval while a member is unhealthy. The update of the next server waits for the recovery.
const UNHEALTHY_ETCD_INTERVAL: Duration = Duration::from_secs(3);
/// The interval of the discovery. Static pods and the settings can change at any time.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// The interval of the discovery if smartup itself upgrades Kubernetes, and nothing else can change.
const SLOW_DISCOVERY_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    pub runtime: Arc<NodeRuntime>,
    pub etcd: Option<EtcdReport>,
}

impl NodeFacts {
    pub(crate) async fn observe(host: &K3sHost) -> Self {
        let runtime = Arc::new(describe_node(host).await);
        // The update agent must also work on a full disk.
        if let Err(e) = store(host, &runtime) {
            tracing::warn!("cannot store the description of the node: {}", e.chain());
        }
        let etcd = etcd::report(host, &runtime).await;
        Self { runtime, etcd }
    }
}

/// Publishes each change of the facts.
pub(crate) async fn keep_current(host: &K3sHost, facts: watch::Sender<NodeFacts>) -> Infallible {
    let mut discovered_at = Instant::now();
    loop {
        let NodeFacts { runtime, etcd } = facts.borrow().clone();
        let interval = if runtime.has_upgrade_tool() || runtime.missing_fact.is_some() {
            DISCOVERY_INTERVAL
        } else {
            SLOW_DISCOVERY_INTERVAL
        };
        let is_healthy = etcd.is_some_and(|report| {
            report.error.is_none() && report.members.iter().all(|member| member.healthy)
        });
        let pause = match runtime.datastore {
            Datastore::Etcd(_) if is_healthy => ETCD_INTERVAL,
            Datastore::Etcd(_) => UNHEALTHY_ETCD_INTERVAL,
            _ => interval,
        };
        tokio::time::sleep(pause).await;

        let latest = if discovered_at.elapsed() >= interval {
            discovered_at = Instant::now();
            Box::pin(NodeFacts::observe(host)).await
        } else {
            let etcd = Box::pin(etcd::report(host, &runtime)).await;
            NodeFacts { runtime, etcd }
        };
        facts.send_if_modified(|known| {
            let is_new = *known != latest;
            *known = latest;
            is_new
        });
    }
}
