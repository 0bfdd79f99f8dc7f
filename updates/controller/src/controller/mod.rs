//! The controller creates a `NodeUpdate` for each node, assigns the update stages, runs the rolling
//! update, and reports the status of all nodes in the `UpdateManager`.
//!
//! The controller does not use kube's `Controller` with a per-object queue, because the action for
//! one node depends on all other nodes (concurrency limits, stages and holds). Each pass plans for
//! all nodes from one snapshot, so thousands of simultaneous changes cause a single pass.

mod alert_silences;
mod channel_watch;
mod executor;
mod http_client;
mod k3s_rollout;
mod leader;
mod maintenance_conditions;
mod metrics;
mod notices;
mod observed;
mod other_tools;
mod pacing;
mod pilot;
mod plan_watch;
mod reconcile;
mod rollout_status_publisher;
mod shutdown;
mod status_page;
mod status_patch;
mod status_throttle;
mod store;
mod upstream_clusters;

use std::sync::Arc;

use kubernetes::ClusterLease;
use system::{Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::names::CONTROLLER_LEASE;
use updates_api::{PlanNamespace, names};
use updates_runtime::health_server::{HEARTBEAT_INTERVAL, Heartbeat, metrics_registry};
use updates_runtime::{ClusterClients, PodContext};

use self::channel_watch::ChannelWatch;
use self::executor::Executor;
use self::k3s_rollout::ReleaseChannels;
use self::leader::LeadingController;
use self::metrics::ControllerMetrics;
use self::plan_watch::PlanWatch;
use self::upstream_clusters::UpstreamClusters;

pub use self::executor::{DeliveryFailure, HttpSender, WebhookSender};

/// The timeout in seconds after which a watch is restarted. Without a timeout, a watch on a failed
/// API server would hang forever.
const WATCH_TIMEOUT_SECONDS: u32 = 60;

/// A controller process. Several controllers can run, and the leader Lease selects the one that acts.
pub struct Controller {
    clients: ClusterClients,
    sender: Arc<dyn WebhookSender>,
    pod: PodContext,
    metrics: ControllerMetrics,
    heartbeat: Arc<Heartbeat>,
    serves_status_page: bool,
    channels_url: Option<&'static str>,
}

impl Controller {
    /// Creates a controller that sends its notifications through `sender`. The controller opens no
    /// port, and does not query the k3s release channels.
    pub fn new(clients: ClusterClients, sender: Arc<dyn WebhookSender>, pod: PodContext) -> Self {
        let mut registry = metrics_registry();
        let metrics = ControllerMetrics::new(&mut registry);

        Self {
            heartbeat: Heartbeat::new(registry, &pod.version),
            clients,
            sender,
            pod,
            metrics,
            serves_status_page: false,
            channels_url: None,
        }
    }

    /// Queries the official k3s release channels while this controller is the leader.
    #[must_use]
    pub fn with_release_channels(mut self) -> Self {
        self.channels_url = Some(ReleaseChannels::URL);
        self
    }

    /// Serves the probes and the metrics from now on, and the status page while this controller is
    /// the leader.
    ///
    /// # Errors
    /// Fails if the port for the probes is in use.
    pub async fn listen(mut self) -> Result<Self> {
        self.heartbeat.serve().await?;
        self.serves_status_page = true;
        Ok(self)
    }

    /// Acquires the leader Lease and runs until `stop` is cancelled. If `plans` is set, also executes
    /// the upgrade Plans of the system-upgrade-controller API in that namespace.
    ///
    /// # Errors
    /// Fails if the leadership is lost. The kubelet then restarts the controller with empty caches.
    pub async fn run(self, plans: Option<&PlanNamespace>, stop: &CancellationToken) -> Result<()> {
        let (clients, pod, heartbeat) = (&self.clients, &self.pod, &self.heartbeat);
        tracing::info!(
            pod = pod.name,
            node = pod.node,
            version = pod.version,
            "controller started"
        );
        heartbeat.set_ready();

        let Some(lease) = stop.run_until_cancelled(self.become_leader()).await else {
            return Ok(());
        };
        tracing::info!("acquired the leader Lease");
        self.metrics.is_leader.set(1);

        let mut executor = Executor::new(clients, self.sender);
        let leader = LeadingController::new(clients, pod, self.metrics, heartbeat.clone());
        let plans = plans.map(|namespace| {
            PlanWatch::start(
                &clients.watch_client,
                namespace,
                &leader.changed,
                WATCH_TIMEOUT_SECONDS,
            )
        });

        let channels = ChannelWatch::new(self.channels_url, &leader.changed);
        let upstream = UpstreamClusters::new(clients, &leader.changed);
        let page = status_page::serve_page(clients, || Some(leader.watched_cluster()?.0));
        let result = tokio::select! {
            biased;
            () = lease.until_lost() => Err(Error::failed(
                "lost leadership: cannot renew the leader Lease",
            )),
            () = leader.reconcile_loop(&lease, &mut executor, plans, channels, upstream, stop) => Ok(()),
            never = page, if self.serves_status_page => match never {},
        };

        heartbeat.set_stopping();
        // Release the Lease, so that the next leader does not have to wait for the expiry.
        lease.release().await;
        executor.notifier.flush().await;
        result
    }

    /// Waits for the leader Lease, and keeps the liveness probe passing in the meantime.
    async fn become_leader(&self) -> ClusterLease {
        let mut election = std::pin::pin!(ClusterLease::acquire_leadership(
            &self.clients.request_client,
            &self.clients.watch_client,
            names::NAMESPACE,
            CONTROLLER_LEASE,
            &self.pod.name
        ));

        loop {
            match tokio::time::timeout(HEARTBEAT_INTERVAL, &mut election).await {
                Ok(lease) => return lease,
                Err(_) => self.heartbeat.beat(),
            }
        }
    }
}
