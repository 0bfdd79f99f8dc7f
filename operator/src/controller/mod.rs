//! The controller: makes a `NodeUpdate` for each node, gives it a stage, updates the nodes in their
//! turn, and says in the `UpdateManager` how all of them stand.
//!
//! It is not kube's `Controller` with a queue of objects: what is done to one node depends on all
//! the others (how many may be away, stages, holds), so each pass plans for all of them from one
//! snapshot, and thousands of changes at once are one pass.

mod alert_silences;
mod channel_watch;
mod executor;
mod k3s_rollout;
mod metrics;
mod observed;
mod pacing;
mod plan_watch;
mod reconcile;
mod shutdown;
mod standing_publisher;
mod status_page;
mod status_patch;
mod status_throttle;
mod store;
mod upstream_clusters;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use engine::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use jiff::Timestamp;
use k3s::ClusterLease;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams, PostParams, Request};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, Resource as _};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use updates::api::{NodeUpdate, UpdateManager, UpdateManagerStatus};
use updates::names;
use updates::planner::spec_patch;
use updates::upgrade_plan::UpgradePlan;
use updates::{PlanNamespace, UpdateSlot};

use self::alert_silences::SilenceKeeper;
use self::channel_watch::ChannelWatch;
use self::executor::{ExecutionResult, Executor, UpdateEvent};
use self::k3s_rollout::{RolloutPlan, plan_rollout};
use self::metrics::ControllerMetrics;
use self::observed::{ManagerView, NodeView, ObservedCluster, SentNode, node_updates};
use self::pacing::{NodeStep, Pace, PassSummary};
use self::plan_watch::PlanWatch;
use self::reconcile::{
    EventRecord, PendingWrites, PlanStatusWrite, SpecChange, StatusWrite, plan_writes,
};
use self::standing_publisher::StandingPublisher;
use self::status_patch::StatusPatch;
use self::status_throttle::{StatusThrottle, json_size};
use self::store::ObjectStore;
use self::upstream_clusters::UpstreamClusters;
use crate::client::ClusterClients;
use crate::health_server::{HEARTBEAT_INTERVAL, Heartbeat, metrics_registry};
use crate::{LEASE, PodContext};

pub use self::executor::{drain_rules, updating_nodes};

/// A watch ends by itself after so many seconds and is begun anew: one whose server died would be
/// silent for ever.
const WATCH: u32 = 60;
/// Writes at once.
const WRITES: usize = 16;

/// Leads when no other does, until it is told to stop. It carries out the Plans of
/// system-upgrade-controller's API in the namespace `plans`, too.
///
/// # Errors
/// When this is no pod, its port is taken, or the lead is lost: the kubelet starts it anew, with
/// nothing in its memory.
pub async fn run_controller(
    pod: &PodContext,
    plans: Option<&PlanNamespace>,
    stop: &CancellationToken,
) -> Result<()> {
    let clients = ClusterClients::in_cluster()?;
    let mut registry = metrics_registry();
    let metrics = ControllerMetrics::new(&mut registry);
    let heartbeat = Heartbeat::new(registry, &pod.version);
    heartbeat.serve().await?;
    tracing::info!(
        pod = pod.name,
        node = pod.node,
        version = pod.version,
        "controller started"
    );
    heartbeat.set_ready();
    let mut lead = std::pin::pin!(ClusterLease::acquire_leadership(
        &clients.asking,
        &clients.watching,
        names::NAMESPACE,
        LEASE,
        &pod.name
    ));
    let lease = loop {
        tokio::select! {
            lease = &mut lead => break lease,
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => heartbeat.beat(),
        }
    };
    tracing::info!("acquired the leader Lease");
    metrics.leads.set(1);
    let mut executor = Executor::new(&clients);
    let leader = LeadingController::new(&clients, pod, metrics, heartbeat.clone());
    let plans = plans
        .map(|namespace| PlanWatch::start(&clients.watching, namespace, &leader.changed, WATCH));
    let ended = tokio::select! {
        () = leader.reconcile_loop(&lease, &mut executor, plans, stop) => Ok(()),
        never = status_page::serve_page(&clients, || leader.watched_cluster()) => match never {},
        () = lease.until_lost() => Err(Error::failed(
            "lost leadership: cannot renew the leader Lease",
        )),
    };
    heartbeat.set_stopping();
    // the next one need not wait until it has expired
    lease.release().await;
    executor.finish_notifications().await;
    ended
}

/// The controller that leads.
struct LeadingController {
    nodes: ObjectStore<NodeView>,
    updates: ObjectStore<NodeUpdate>,
    managers: ObjectStore<ManagerView>,
    slots: ObjectStore<Option<UpdateSlot>>,
    changed: Arc<Notify>,
    silences: SilenceKeeper,
    node_updates: Api<NodeUpdate>,
    client: Client,
    pod: PodContext,
    metrics: ControllerMetrics,
    heartbeat: Arc<Heartbeat>,
}

/// The way of all nodes to another k3s; None: as it was.
fn k3s_rollout(
    cluster: &ObservedCluster,
    channels: &mut ChannelWatch,
    now: Timestamp,
) -> Option<RolloutPlan> {
    let manager = cluster.manager.as_ref()?;
    let spec = manager.spec.as_ref().ok()?;
    let Some(target) = &spec.k3s_version else {
        return Some(RolloutPlan::default());
    };
    let known = channels.current(spec.ca_bundle.as_ref());
    let before = manager.status.k3s.as_ref();
    plan_rollout(target, &known, cluster, before, now)
}

/// Something that is to be written to a node's `NodeUpdate`.
enum PendingWrite<'a> {
    Create(&'a NodeUpdate),
    Change(&'a SpecChange),
}

impl LeadingController {
    /// Begins to watch.
    fn new(
        clients: &ClusterClients,
        pod: &PodContext,
        metrics: ControllerMetrics,
        heartbeat: Arc<Heartbeat>,
    ) -> Self {
        let watching = &clients.watching;
        let changed = Arc::new(Notify::new());
        let (nodes, updates, managers, slots) = (
            ObjectStore::new(),
            ObjectStore::new(),
            ObjectStore::new(),
            ObjectStore::new(),
        );
        let config = watcher::Config::default().timeout(WATCH);
        let api = Api::<SentNode>::all_with(watching.clone(), &ApiResource::erase::<Node>(&()));
        nodes.follow_watch(
            "nodes",
            watcher::watcher(api, config.clone()).default_backoff(),
            NodeView::of,
            &changed,
        );
        let api = Api::<NodeUpdate>::namespaced(watching.clone(), names::NAMESPACE);
        updates.follow_watch(
            "NodeUpdates",
            watcher::watcher(api, config.clone()).default_backoff(),
            node_updates(),
            &changed,
        );
        let api = Api::<Lease>::namespaced(watching.clone(), names::NAMESPACE);
        slots.follow_watch(
            "Leases",
            watcher::watcher(api, config.clone().labels(executor::LABEL)).default_backoff(),
            executor::slot_of,
            &changed,
        );
        let api = Api::<DynamicObject>::namespaced_with(
            watching.clone(),
            names::NAMESPACE,
            &ApiResource::erase::<UpdateManager>(&()),
        );
        let only = config.fields(&format!("metadata.name={}", names::INSTANCE));
        managers.follow_watch(
            "the UpdateManager",
            watcher::watcher(api, only).default_backoff(),
            ManagerView::of,
            &changed,
        );
        Self {
            nodes,
            updates,
            managers,
            slots,
            changed,
            silences: SilenceKeeper::start(),
            node_updates: Api::namespaced(clients.asking.clone(), names::NAMESPACE),
            client: clients.asking.clone(),
            pod: pod.clone(),
            metrics,
            heartbeat,
        }
    }

    /// Reconciles after each change, and periodically because windows open and delays expire.
    /// Returns after `stop` is cancelled.
    async fn reconcile_loop(
        &self,
        lease: &ClusterLease,
        executor: &mut Executor,
        mut plans: Option<PlanWatch>,
        stop: &CancellationToken,
    ) {
        let (mut pace, mut throttle) = (Pace::STARTING, StatusThrottle::default());
        let mut channels = ChannelWatch::new(&self.changed);
        let mut earlier = UpstreamClusters::new(&self.client, &self.changed);
        let mut publisher = StandingPublisher::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.changed.notified() => tokio::time::sleep(pace.debounce).await,
                () = tokio::time::sleep(pace.pause) => {}
            }
            if stop.is_cancelled() {
                return;
            }
            self.heartbeat.beat();
            let cluster = self.observed_cluster(plans.as_mut(), &mut earlier);
            let pass = self.reconcile_once(
                cluster,
                lease,
                executor,
                (&mut channels, &mut publisher),
                &mut throttle,
            );
            pace = match shutdown::finish_pass(Box::pin(pass), stop).await {
                None => return,
                Some(Ok(pace)) => pace,
                Some(Err(e)) => {
                    tracing::warn!("{}", e.chain());
                    Pace::AFTER_FAILURE
                }
            };
        }
    }

    /// Cluster as the watches of its own objects have it; None as long as not all of it is known.
    fn watched_cluster(&self) -> Option<ObservedCluster> {
        Some(ObservedCluster {
            manager: self.managers.current_objects()?.remove(names::INSTANCE),
            nodes: self.nodes.current_objects()?,
            updates: self.updates.current_objects()?,
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
        })
    }

    /// The watched cluster with its Plans, and with what earlier clusters say.
    fn observed_cluster(
        &self,
        plans: Option<&mut PlanWatch>,
        earlier: &mut UpstreamClusters,
    ) -> Option<ObservedCluster> {
        let cluster = self.watched_cluster()?;
        let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
        let authorities = spec.and_then(|spec| spec.ca_bundle.as_ref());
        let plans = plans.map_or_else(BTreeMap::new, |plans| plans.current(authorities));
        let cluster_reports =
            spec.map_or_else(Vec::new, |spec| earlier.current(&spec.upstream_clusters));
        Some(ObservedCluster {
            plans,
            cluster_reports,
            ..cluster
        })
    }

    /// Runs one pass, which plans, executes and writes. Returns the delays before the next pass.
    async fn reconcile_once(
        &self,
        cluster: Option<ObservedCluster>,
        lease: &ClusterLease,
        executor: &mut Executor,
        (channels, publisher): (&mut ChannelWatch, &mut StandingPublisher),
        throttle: &mut StatusThrottle,
    ) -> Result<Pace> {
        let Some((cluster, slots)) = cluster.zip(self.slots.current_objects()) else {
            return Ok(Pace::STARTING);
        };
        self.silences.follow(&cluster);
        let (began, now, slots) = (
            Instant::now(),
            Timestamp::now(),
            executor::seen_slots(&slots),
        );
        let decided = executor.decide_next(&cluster, &slots, now).await;
        let rollout = k3s_rollout(&cluster, channels, now);
        let mut plan = plan_writes(&cluster, Some(&decided), rollout.as_ref(), now);
        self.metrics.passes.observe(began.elapsed().as_secs_f64());
        if let Some(standing) = &decided.standings.cluster {
            publisher.publish(&self.client, standing, now).await;
        }
        if let Some(status) = plan
            .standing
            .as_ref()
            .map(|s| &s.status)
            .or(cluster.manager.as_ref().map(|m| &m.status))
        {
            self.metrics.show_status(status);
        }
        if let Some(spec) = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok()) {
            self.metrics.show_bans(spec);
        }
        self.metrics
            .show_updates(cluster.updates.values().map(AsRef::as_ref));
        self.metrics.show_deadlines(&cluster, now);
        let rest = throttle.remaining_delay(Instant::now());
        let waits = !rest.is_zero() && plan.standing.take_if(|s| !s.awaited).is_some();
        let pace = |has_pod_result| {
            let nodes = decided.nodes.iter().map(|(name, next)| NodeStep {
                next,
                phase: cluster.phase_of(name),
            });
            let pass = PassSummary {
                decided_at: now,
                finished_at: Timestamp::now(),
                acted: !decided.is_idle(),
                has_pod_result,
                needs_watch_sync: decided.needs_watch_sync(&cluster),
                status_delay: waits.then_some(rest),
            };
            Pace::after_pass(nodes, &pass)
        };
        if plan.is_empty() && decided.is_idle() {
            return Ok(pace(false));
        }
        lease.still_ours().await?;
        let acted = executor
            .execute_decisions(&cluster, &slots, &decided, now, || self.heartbeat.beat())
            .await;
        if acted.learnt {
            // the status has the crash holds: it is written when those are known here
            plan.standing = None;
        }
        let written = self.write_changes(&cluster, &plan, throttle).await;
        self.announce_events(&cluster, executor, &acted).await;
        written.map_err(|e| {
            Error::failed(format!(
                "cannot write all changes to the Kubernetes API: {}",
                k3s::describe_api_error(&e)
            ))
        })?;
        acted.failed.map_or(Ok(()), Err)?;
        Ok(pace(acted.has_pod_result))
    }

    /// Says what happened to the updates of nodes: in Events, to whom it is notified, and to
    /// Prometheus.
    async fn announce_events(
        &self,
        cluster: &ObservedCluster,
        executor: &mut Executor,
        acted: &ExecutionResult,
    ) {
        for happening in &acted.happenings {
            self.heartbeat.beat();
            self.metrics.count_event(happening.reason);
            executor.notify_event(cluster, happening);
            let UpdateEvent {
                node, reason, note, ..
            } = happening;
            let warns = !matches!(*reason, "UpdateStarted" | "UpdateSucceeded");
            self.write_event(
                cluster,
                &EventRecord {
                    node: Some(node.clone()),
                    reason: (*reason).to_owned(),
                    warns,
                    note: note.clone(),
                },
            )
            .await;
        }
        if !acted.unbanned.is_empty() {
            let over: Vec<_> = acted.unbanned.iter().map(ToString::to_string).collect();
            self.write_event(
                cluster,
                &EventRecord {
                    node: None,
                    reason: "BansExpired".into(),
                    warns: false,
                    note: format!(
                        "bans expired, so these packages and live patches can be installed again: \
                         {}",
                        over.join(", ")
                    ),
                },
            )
            .await;
        }
        if let Some(note) = &acted.banned {
            self.write_event(
                cluster,
                &EventRecord {
                    node: None,
                    reason: "ItemsBanned".into(),
                    warns: true,
                    note: note.clone(),
                },
            )
            .await;
        }
    }

    /// Writes all of it, or as much as there is before the API is away; answers with the first
    /// failure.
    async fn write_changes(
        &self,
        cluster: &ObservedCluster,
        plan: &PendingWrites,
        throttle: &mut StatusThrottle,
    ) -> kube::Result<()> {
        let mut standing = match &plan.standing {
            Some(standing) => self.write_status(cluster, standing, throttle).await,
            None => Ok(()),
        };
        for plan in &plan.plans {
            standing = standing.and(self.write_plan_status(plan).await);
        }
        let writes = plan
            .create
            .iter()
            .map(PendingWrite::Create)
            .chain(plan.change.iter().map(PendingWrite::Change));
        let results = futures::stream::iter(writes.map(|write| self.write_one(cluster, write)))
            .buffer_unordered(WRITES);
        let others = results.map(|done| match done {
            Err(e) if k3s::is_transient(&e) => Err(e),
            done => Ok(done),
        });
        let others = others
            .try_fold(Ok(()), |first, done| {
                std::future::ready(Ok(first.and(done)))
            })
            .await;
        standing.and(others.and_then(|done| done))
    }

    async fn write_status(
        &self,
        cluster: &ObservedCluster,
        standing: &StatusWrite,
        throttle: &mut StatusThrottle,
    ) -> kube::Result<()> {
        let api = Request::new(UpdateManager::url_path(&(), Some(names::NAMESPACE)));
        let manager = cluster.manager.as_ref();
        let unknown = UpdateManagerStatus::default();
        let before = manager.map_or(&unknown, |m| &m.status);
        let (how, patch) = (
            PatchParams::apply(names::CONTROLLER_MANAGER),
            StatusPatch::new(before, &standing.status).map_err(kube::Error::SerdeError)?,
        );
        let request = api
            .patch_subresource("status", names::INSTANCE, &how, &Patch::Merge(patch))
            .map_err(kube::Error::BuildRequest)?;
        // the answer is as large as what was written, and the watch says it again
        self.count_write(self.client.request::<IgnoredAny>(request).await.map(drop))?;
        throttle.record_write(json_size(&standing.status), Instant::now());
        futures::stream::iter(&standing.news)
            .for_each_concurrent(WRITES, |news| self.write_event(cluster, news))
            .await;
        Ok(())
    }

    async fn write_plan_status(&self, write: &PlanStatusWrite) -> kube::Result<()> {
        let PlanStatusWrite { plan, status } = write;
        let api = Api::<UpgradePlan>::namespaced(self.client.clone(), &plan.namespace);
        let how = PatchParams::apply(names::CONTROLLER_MANAGER);
        let patch = Patch::Merge(json!({ "status": status }));
        self.count_write(api.patch_status(&plan.name, &how, &patch).await.map(drop))
    }

    async fn write_one(
        &self,
        cluster: &ObservedCluster,
        write: PendingWrite<'_>,
    ) -> kube::Result<()> {
        let done = match write {
            PendingWrite::Create(update) => {
                let ours = PostParams {
                    field_manager: Some(names::CONTROLLER_MANAGER.into()),
                    ..PostParams::default()
                };
                self.node_updates.create(&ours, update).await.map(drop)
            }
            PendingWrite::Change(SpecChange { node, spec, .. }) => {
                // what is under way is in both the same, and so not in the patch
                let Some(patch) = cluster
                    .updates
                    .get(node)
                    .and_then(|before| spec_patch(&before.spec, spec))
                else {
                    return Ok(());
                };
                let how = PatchParams::apply(names::CONTROLLER_MANAGER);
                self.node_updates
                    .patch_metadata(node, &how, &Patch::Merge(&patch))
                    .await
                    .map(drop)
            }
        };
        self.heartbeat.beat();
        self.count_write(done)?;
        if let PendingWrite::Change(SpecChange {
            news: Some(news), ..
        }) = write
        {
            self.write_event(cluster, news).await;
        }
        Ok(())
    }

    /// Counts a write. An object that is there already, or gone by now, is no failure: the watch
    /// says so.
    fn count_write(&self, done: kube::Result<()>) -> kube::Result<()> {
        match done {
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

    /// An Event on a node or on the `UpdateManager`. Nobody's work depends on it.
    async fn write_event(&self, cluster: &ObservedCluster, news: &EventRecord) {
        tracing::info!(node = news.node, reason = news.reason, "{}", news.note);
        let event = build_event(news, cluster, &self.pod, Timestamp::now());
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let api = Api::namespaced(self.client.clone(), &namespace);
        if let Err(e) = api.create(&PostParams::default(), &event).await {
            tracing::warn!("cannot create an Event: {}", k3s::describe_api_error(&e));
        }
    }
}

/// Builds the Kubernetes Event for a record. It is one of the core API, as the kubelet's own are:
/// events.k8s.io of Kubernetes 1.20 refuses events on nodes.
fn build_event(
    news: &EventRecord,
    cluster: &ObservedCluster,
    pod: &PodContext,
    now: Timestamp,
) -> Event {
    let involved_object = match &news.node {
        // kubectl describe looks for a node's events by its name in the place of its UID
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
            // those on nodes are in this one
            namespace: Some(
                involved_object
                    .namespace
                    .clone()
                    .unwrap_or_else(|| "default".into()),
            ),
            ..ObjectMeta::default()
        },
        involved_object,
        type_: Some(if news.warns { "Warning" } else { "Normal" }.into()),
        reason: Some(news.reason.clone()),
        message: Some(news.note.chars().take(1000).collect()),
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
