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

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use k3s::{ClusterLease, ReleaseChannels};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams, PostParams, Request};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, Resource as _};
use serde::de::IgnoredAny;
use serde_json::json;
use system::{Clock, Error, Result};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use updates_api::api::{NodeUpdate, UpdateManager, UpdateManagerStatus};
use updates_api::names;
use updates_api::names::CONTROLLER_LEASE;
use updates_api::upgrade_plan::UpgradePlan;
use updates_api::{PlanNamespace, UpdateSlot};
use updates_planner::spec_patch;
use updates_runtime::health_server::{HEARTBEAT_INTERVAL, Heartbeat, metrics_registry};
use updates_runtime::{ClusterClients, PodContext, slot_leases};

use self::alert_silences::SilenceKeeper;
use self::channel_watch::ChannelWatch;
pub use self::executor::{DeliveryFailure, HttpSender, NotifyRequest, WebhookSender};
use self::executor::{ExecutionResult, Executor, Recoveries, UpdateEvent};
use self::k3s_rollout::{KnownChannels, RolloutPlan, plan_rollout};
use self::metrics::ControllerMetrics;
use self::notices::cluster_notices;
use self::observed::{
    ManagerView, NodeView, ObservedCluster, PartialNode, StoredUpdate, node_updates,
};
use self::other_tools::OtherTools;
use self::pacing::{NodeStep, Pace, PassSummary};
use self::pilot::KuredBlocker;
use self::plan_watch::PlanWatch;
use self::reconcile::{
    EventRecord, PendingWrites, PlanStatusWrite, SpecChange, StatusWrite, plan_writes,
};
use self::rollout_status_publisher::RolloutStatusPublisher;
use self::status_patch::StatusPatch;
use self::status_throttle::{StatusThrottle, json_size};
use self::store::ObjectStore;
use self::upstream_clusters::UpstreamClusters;

/// The timeout in seconds after which a watch is restarted. Without a timeout, a watch on a failed
/// API server would hang forever.
const WATCH_TIMEOUT_SECONDS: u32 = 60;
/// The maximum number of concurrent writes to the Kubernetes API.
const MAX_CONCURRENT_WRITES: usize = 16;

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
        let page = status_page::serve_page(clients, || leader.watched_cluster());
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

/// The state of the controller after acquiring the leader Lease.
struct LeadingController {
    nodes: ObjectStore<NodeView>,
    updates: ObjectStore<NodeUpdate>,
    managers: ObjectStore<ManagerView>,
    slots: ObjectStore<Option<UpdateSlot>>,
    other_tools: OtherTools,
    changed: Arc<Notify>,
    silences: SilenceKeeper,
    node_updates: Api<NodeUpdate>,
    client: Client,
    clock: Clock,
    pod: PodContext,
    metrics: ControllerMetrics,
    heartbeat: Arc<Heartbeat>,
}

/// Plans the upgrade of all nodes to the target k3s version. Returns `None` if the rollout stays
/// unchanged.
fn k3s_rollout(
    cluster: &ObservedCluster,
    channels: &KnownChannels,
    now: Timestamp,
) -> Option<RolloutPlan> {
    let manager = cluster.manager.as_ref()?;
    let spec = manager.spec.as_ref().ok()?;
    let Some(target) = &spec.k3s_version else {
        return Some(RolloutPlan::default());
    };
    let before = manager.status.k3s.as_ref();
    plan_rollout(target, channels, cluster, before, now)
}

/// A pending creation or spec change of a node's `NodeUpdate`.
enum PendingWrite<'a> {
    Create(&'a NodeUpdate),
    Change(&'a SpecChange),
}

impl LeadingController {
    fn new(
        clients: &ClusterClients,
        pod: &PodContext,
        metrics: ControllerMetrics,
        heartbeat: Arc<Heartbeat>,
    ) -> Self {
        let watch_client = &clients.watch_client;
        let changed = Arc::new(Notify::new());
        let nodes = ObjectStore::new();
        let updates = ObjectStore::new();
        let managers = ObjectStore::new();
        let slots = ObjectStore::new();

        let config = watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS);
        let api =
            Api::<PartialNode>::all_with(watch_client.clone(), &ApiResource::erase::<Node>(&()));
        nodes.follow_watch(
            "nodes",
            watcher::watcher(api, config.clone()).default_backoff(),
            observed::node_views(clients.clock.clone()),
            &changed,
        );

        let api = Api::<StoredUpdate>::namespaced(watch_client.clone(), names::NAMESPACE);
        updates.follow_watch(
            "NodeUpdates",
            watcher::watcher(api, config.clone()).default_backoff(),
            node_updates(clients.clock.clone()),
            &changed,
        );

        let api = Api::<Lease>::namespaced(watch_client.clone(), names::NAMESPACE);
        slots.follow_watch(
            "Leases",
            watcher::watcher(api, config.clone().labels(slot_leases::LABEL)).default_backoff(),
            executor::slot_of,
            &changed,
        );

        let api = Api::<DynamicObject>::namespaced_with(
            watch_client.clone(),
            names::NAMESPACE,
            &ApiResource::erase::<UpdateManager>(&()),
        );
        let other_tools = OtherTools::watch(watch_client, &config, &changed);
        let by_name = config.fields(&format!("metadata.name={}", names::INSTANCE));
        managers.follow_watch(
            "the UpdateManager",
            watcher::watcher(api, by_name).default_backoff(),
            ManagerView::of,
            &changed,
        );

        Self {
            other_tools,
            nodes,
            updates,
            managers,
            slots,
            changed,
            silences: SilenceKeeper::start(clients.clock.clone()),
            node_updates: Api::namespaced(clients.request_client.clone(), names::NAMESPACE),
            client: clients.request_client.clone(),
            clock: clients.clock.clone(),
            pod: pod.clone(),
            metrics,
            heartbeat,
        }
    }

    /// Runs a reconcile pass after each change of a watched object, and periodically because
    /// maintenance windows open and delays expire. Returns after `stop` is cancelled.
    async fn reconcile_loop(
        &self,
        lease: &ClusterLease,
        executor: &mut Executor,
        mut plans: Option<PlanWatch>,
        mut channels: ChannelWatch,
        mut upstream: UpstreamClusters,
        stop: &CancellationToken,
    ) {
        let mut pace = Pace::STARTING;
        let mut throttle = StatusThrottle::default();
        let mut publisher = RolloutStatusPublisher::default();
        let mut kured = KuredBlocker::default();

        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = self.changed.notified() => tokio::time::sleep(pace.debounce).await,
                () = executor.notifier.status_changed() => tokio::time::sleep(pace.debounce).await,
                () = tokio::time::sleep(pace.pause) => {}
            }
            if stop.is_cancelled() {
                return;
            }

            self.heartbeat.beat();
            let cluster = self.observed_cluster(plans.as_mut(), &mut upstream);
            let pass = self.reconcile_once(
                cluster,
                lease,
                executor,
                (&mut channels, &mut publisher),
                &mut throttle,
                &mut kured,
            );
            let pass = Box::pin(pass).instrument(tracing::debug_span!("reconcile"));

            pace = match shutdown::finish_pass(pass, stop).await {
                None => return,
                Some(Ok(pace)) => pace,
                Some(Err(e)) => {
                    tracing::warn!("{}", e.chain());
                    Pace::AFTER_FAILURE
                }
            };
        }
    }

    /// Returns the cluster state from the watch caches, without upgrade Plans and upstream
    /// clusters. Returns `None` until all watches have listed their objects.
    fn watched_cluster(&self) -> Option<ObservedCluster> {
        self.other_tools.mark_nodes(ObservedCluster {
            manager: self.managers.current_objects()?.remove(names::INSTANCE),
            nodes: self.nodes.current_objects()?,
            updates: self.updates.current_objects()?,
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
        })
    }

    /// Returns the watched cluster state, including the upgrade Plans and the reports of upstream
    /// clusters.
    fn observed_cluster(
        &self,
        plans: Option<&mut PlanWatch>,
        upstream: &mut UpstreamClusters,
    ) -> Option<ObservedCluster> {
        let cluster = self.watched_cluster()?;
        let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
        let ca_bundle = spec.and_then(|spec| spec.ca_bundle.as_ref());
        let plans = plans.map_or_else(BTreeMap::new, |plans| plans.current(ca_bundle));
        let cluster_reports = spec.map_or_else(Vec::new, |spec| {
            upstream.current(&spec.rollout.upstream_clusters)
        });
        Some(ObservedCluster {
            plans,
            cluster_reports,
            ..cluster
        })
    }

    /// Runs one reconcile pass, which decides the next step of each node, executes the steps and
    /// writes the changed objects. Returns the delays before the next pass.
    async fn reconcile_once(
        &self,
        cluster: Option<ObservedCluster>,
        lease: &ClusterLease,
        executor: &mut Executor,
        (channels, publisher): (&mut ChannelWatch, &mut RolloutStatusPublisher),
        throttle: &mut StatusThrottle,
        kured: &mut KuredBlocker,
    ) -> Result<Pace> {
        let Some((cluster, slots)) = cluster.zip(self.slots.current_objects()) else {
            return Ok(Pace::STARTING);
        };

        // kured is blocked before the first step of an update, which checks its lock before the cordon.
        kured.follow(&self.client, &cluster, self.clock.now()).await;
        self.silences.follow(&cluster);
        if let Some(manager) = &cluster.manager {
            executor.notifier.follow(manager);
        }

        let started = Instant::now();
        let now = self.clock.now();
        let slots = executor::seen_slots(&slots);
        let mut decided = executor.decide_next(&cluster, &slots, now).await;

        let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
        let channels = channels.current(spec.and_then(|spec| spec.ca_bundle.as_ref()));
        decided.notices = cluster_notices(&cluster, &channels, now);
        let rollout = k3s_rollout(&cluster, &channels, now);
        let mut plan = plan_writes(&cluster, &decided, rollout.as_ref(), now);
        self.metrics.passes.observe(started.elapsed().as_secs_f64());

        if let Some(rollout_status) = &decided.standings.cluster {
            publisher.publish(&self.client, rollout_status, now).await;
        }

        if let Some(status) = plan
            .status_write
            .as_ref()
            .map(|s| &s.status)
            .or(cluster.manager.as_ref().map(|m| &m.status))
        {
            self.metrics.record_status(status);
            executor.notifier.announce(&cluster, status, now);
        }
        if let Some((spec, manager)) = spec.zip(cluster.manager.as_ref()) {
            self.metrics.record_bans(spec, &manager.status);
        }
        self.metrics
            .record_updates(cluster.updates.values().map(AsRef::as_ref));
        self.metrics.record_deadlines(&cluster, now);
        self.metrics.record_patching(&decided);

        let delay = throttle.remaining_delay(Instant::now());
        let is_throttled =
            !delay.is_zero() && plan.status_write.take_if(|s| !s.spec_changed).is_some();

        let pace = |has_new_result| {
            let nodes = decided.nodes.iter().map(|(name, next)| NodeStep {
                next,
                phase: cluster.phase_of(name),
                is_server: cluster.nodes.get(name).is_some_and(|node| node.server),
            });
            let pass = PassSummary {
                decided_at: now,
                finished_at: self.clock.now(),
                acted: !decided.is_idle(),
                has_new_result,
                needs_watch_sync: decided.needs_watch_sync(&cluster),
                status_delay: is_throttled.then_some(delay),
            };
            let pace = Pace::after_pass(nodes, &pass);
            let pause = Recoveries::max_pause(&cluster).map_or(pace.pause, |p| p.min(pace.pause));
            Pace { pause, ..pace }
        };

        let recovering = executor.recoveries.take_due(&cluster, now);
        let draining = executor.blockers.take_due(&cluster, &decided, now);
        let rebooting = executor::ready_rebooting_nodes(&cluster);
        if plan.is_empty()
            && decided.is_idle()
            && recovering.is_empty()
            && draining.is_empty()
            && rebooting.is_empty()
        {
            return Ok(pace(false));
        }

        lease.ensure_held().await?;
        let mut executed = executor
            .execute_decisions(&cluster, &slots, &decided, now, || self.heartbeat.beat())
            .await;
        executor
            .check_recoveries(&cluster, recovering, &mut executed)
            .await;
        executor
            .check_blockers(&cluster, draining, &mut executed)
            .await;

        let written = self
            .write_changes(&cluster, &plan, throttle, &mut executed)
            .await;
        self.announce_events(&cluster, &executed).await;

        written.map_err(|e| {
            Error::failed(format!(
                "cannot write all changes to the Kubernetes API: {}",
                k3s::describe_api_error(&e)
            ))
        })?;
        executed.failed.map_or(Ok(()), Err)?;
        Ok(pace(executed.has_new_result))
    }

    /// Reports the events of node updates as Kubernetes Events and Prometheus metrics.
    async fn announce_events(&self, cluster: &ObservedCluster, executed: &ExecutionResult) {
        for event in &executed.update_events {
            self.heartbeat.beat();
            self.metrics.count_event(event.reason);

            let UpdateEvent {
                node, reason, note, ..
            } = event;
            self.write_event(
                cluster,
                &EventRecord {
                    node: Some(node.clone()),
                    reason: (*reason).to_owned(),
                    is_warning: event.is_warning,
                    note: note.clone(),
                },
            )
            .await;
        }
    }

    /// Writes the pending changes of a reconcile pass to the Kubernetes API, and returns the first
    /// error. Stops writing `NodeUpdate` objects after a transient API error.
    async fn write_changes(
        &self,
        cluster: &ObservedCluster,
        plan: &PendingWrites,
        throttle: &mut StatusThrottle,
        executed: &mut ExecutionResult,
    ) -> kube::Result<()> {
        let mut status_result = match &plan.status_write {
            Some(write) => self.write_status(cluster, write, throttle).await.map(|()| {
                executed
                    .update_events
                    .extend_from_slice(&write.new_suspects);
            }),
            None => Ok(()),
        };
        for plan in &plan.plans {
            status_result = status_result.and(self.write_plan_status(plan).await);
        }

        let writes = plan
            .create
            .iter()
            .map(PendingWrite::Create)
            .chain(plan.change.iter().map(PendingWrite::Change));
        let results = futures::stream::iter(writes.map(|write| self.write_one(cluster, write)))
            .buffer_unordered(MAX_CONCURRENT_WRITES);
        let others = results.map(|result| match result {
            Err(e) if k3s::is_transient(&e) => Err(e),
            result => Ok(result),
        });
        let others = others
            .try_fold(Ok(()), |first, result| {
                std::future::ready(Ok(first.and(result)))
            })
            .await;

        status_result.and(others.and_then(|result| result))
    }

    async fn write_status(
        &self,
        cluster: &ObservedCluster,
        write: &StatusWrite,
        throttle: &mut StatusThrottle,
    ) -> kube::Result<()> {
        let api = Request::new(UpdateManager::url_path(&(), Some(names::NAMESPACE)));
        let manager = cluster.manager.as_ref();
        let unknown = UpdateManagerStatus::default();
        let before = manager.map_or(&unknown, |m| &m.status);

        let params = PatchParams::apply(names::CONTROLLER_MANAGER);
        let patch = StatusPatch::new(before, &write.status).map_err(kube::Error::SerdeError)?;
        let request = api
            .patch_subresource("status", names::INSTANCE, &params, &Patch::Merge(patch))
            .map_err(kube::Error::BuildRequest)?;

        // Ignore the response, which is as large as the status. The watch delivers the same object.
        self.count_write(self.client.request::<IgnoredAny>(request).await.map(drop))?;
        throttle.record_write(json_size(&write.status), Instant::now());

        futures::stream::iter(&write.events)
            .for_each_concurrent(MAX_CONCURRENT_WRITES, |record| {
                self.write_event(cluster, record)
            })
            .await;
        Ok(())
    }

    async fn write_plan_status(&self, write: &PlanStatusWrite) -> kube::Result<()> {
        let PlanStatusWrite { plan, status } = write;
        let api = Api::<UpgradePlan>::namespaced(self.client.clone(), &plan.namespace);
        let params = PatchParams::apply(names::CONTROLLER_MANAGER);
        let patch = Patch::Merge(json!({ "status": status }));
        self.count_write(
            api.patch_status(&plan.name, &params, &patch)
                .await
                .map(drop),
        )
    }

    async fn write_one(
        &self,
        cluster: &ObservedCluster,
        write: PendingWrite<'_>,
    ) -> kube::Result<()> {
        let result = match write {
            PendingWrite::Create(update) => {
                let params = PostParams {
                    field_manager: Some(names::CONTROLLER_MANAGER.into()),
                    ..PostParams::default()
                };
                self.node_updates.create(&params, update).await.map(drop)
            }
            PendingWrite::Change(SpecChange { node, spec, .. }) => {
                // The transaction is equal in both specs, so the patch does not include the
                // transaction.
                let Some(patch) = cluster
                    .updates
                    .get(node)
                    .and_then(|before| spec_patch(&before.spec, spec))
                else {
                    return Ok(());
                };
                let params = PatchParams::apply(names::CONTROLLER_MANAGER);
                self.node_updates
                    .patch_metadata(node, &params, &Patch::Merge(&patch))
                    .await
                    .map(drop)
            }
        };

        self.heartbeat.beat();
        self.count_write(result)?;

        if let PendingWrite::Change(SpecChange {
            event: Some(record),
            ..
        }) = write
        {
            self.write_event(cluster, record).await;
        }
        Ok(())
    }

    /// Counts a successful or failed API write in the metrics, and returns the result. HTTP 404 and
    /// 409 are not counted and become `Ok`, because the watch will report the deleted or existing
    /// object.
    fn count_write(&self, result: kube::Result<()>) -> kube::Result<()> {
        match result {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            Ok(()) => {
                self.metrics.writes.inc();
                Ok(())
            }
            Err(e) => {
                self.metrics.failures.inc();
                Err(e)
            }
        }
    }

    /// Creates an Event for a node or for the `UpdateManager`. Failures are only logged.
    async fn write_event(&self, cluster: &ObservedCluster, record: &EventRecord) {
        tracing::info!(
            node = record.node,
            reason = record.reason,
            "{}",
            record.note
        );
        let event = build_event(record, cluster, &self.pod, self.clock.now());
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let api = Api::namespaced(self.client.clone(), &namespace);
        if let Err(e) = api.create(&PostParams::default(), &event).await {
            tracing::warn!("cannot create an Event: {}", k3s::describe_api_error(&e));
        }
    }
}

/// Builds the Kubernetes Event for a record. Uses the core API, like the kubelet, because
/// `events.k8s.io` in Kubernetes 1.20 rejects Events for nodes.
fn build_event(
    record: &EventRecord,
    cluster: &ObservedCluster,
    pod: &PodContext,
    now: Timestamp,
) -> Event {
    let involved_object = match &record.node {
        // `kubectl describe` finds the Events of a node by using the node name as the UID.
        Some(node) => ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Node".into()),
            name: Some(node.clone()),
            uid: Some(node.clone()),
            ..ObjectReference::default()
        },
        None => ObjectReference {
            api_version: Some(format!("{}/{}", names::GROUP, names::VERSION)),
            kind: Some("UpdateManager".into()),
            name: Some(names::INSTANCE.into()),
            namespace: Some(names::NAMESPACE.into()),
            uid: cluster.manager.as_ref().and_then(|m| m.uid.clone()),
            ..ObjectReference::default()
        },
    };
    let name = involved_object.name.as_deref().unwrap_or_default();
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{name}.{:x}", now.as_nanosecond())),
            // Events for nodes are stored in the namespace `default`.
            namespace: Some(
                involved_object
                    .namespace
                    .clone()
                    .unwrap_or_else(|| "default".into()),
            ),
            ..ObjectMeta::default()
        },
        involved_object,
        type_: Some(
            if record.is_warning {
                "Warning"
            } else {
                "Normal"
            }
            .into(),
        ),
        reason: Some(record.reason.clone()),
        message: Some(record.note.chars().take(1000).collect()),
        count: Some(1),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        source: Some(EventSource {
            component: Some("smartup-controller".into()),
            host: Some(pod.node.clone()),
        }),
        ..Event::default()
    }
}
