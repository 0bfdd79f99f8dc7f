//! The leader's watches and reconcile loop.

mod stored_format;
mod unreadable;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::{WatchStreamExt as _, watcher};
use kubernetes::ClusterLease;
use system::{Clock, Error, Result};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use updates_api::api::{NodeUpdate, UpdateManager};
use updates_api::{UpdateSlot, names};
use updates_runtime::health_server::Heartbeat;
use updates_runtime::{ClusterClients, PodContext, slot_leases};

use self::stored_format::{CrdCheck, Migration};
use self::unreadable::Unreadable;
use super::alert_silences::SilenceKeeper;
use super::channel_watch::ChannelWatch;
use super::executor::{Executor, JobChecks, Recoveries};
use super::k3s_rollout::{KnownChannels, RolloutPlan, plan_rollout};
use super::metrics::ControllerMetrics;
use super::notices::cluster_notices;
use super::observed::{
    CachedUpdate, ManagerView, NodeView, ObservedCluster, PartialNode, StoredUpdate, UnusableSpec,
    node_updates,
};
use super::other_tools::OtherTools;
use super::pacing::{NodeStep, Pace, PassSummary};
use super::pilot::KuredBlocker;
use super::plan_watch::PlanWatch;
use super::reconcile::plan_writes;
use super::rollout_status_publisher::RolloutStatusPublisher;
use super::status_throttle::StatusThrottle;
use super::store::ObjectStore;
use super::upstream_clusters::UpstreamClusters;
use super::{WATCH_TIMEOUT_SECONDS, executor, observed, shutdown};

/// The state of the controller after acquiring the leader Lease.
pub(super) struct LeadingController {
    nodes: ObjectStore<NodeView>,
    updates: ObjectStore<CachedUpdate>,
    managers: ObjectStore<ManagerView>,
    slots: ObjectStore<Option<UpdateSlot>>,
    other_tools: OtherTools,
    pub(super) changed: Arc<Notify>,
    silences: SilenceKeeper,
    node_updates: Api<NodeUpdate>,
    client: Client,
    clock: Clock,
    pod: PodContext,
    metrics: ControllerMetrics,
    heartbeat: Arc<Heartbeat>,
}

/// The parts of the stored state that a snapshot of the cluster lacks. Nothing may be decided from a snapshot with
/// a gap.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    unreadable: Option<Unreadable>,
    migrations: Vec<Migration>,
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

impl LeadingController {
    pub(super) fn new(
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
            silences: SilenceKeeper::start(clients.request_client.clone(), clients.clock.clone()),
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
    pub(super) async fn reconcile_loop(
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
        let mut crds = CrdCheck::default();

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
                (&mut channels, &mut publisher, &mut crds),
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
    pub(super) fn watched_cluster(&self) -> Option<(ObservedCluster, Gaps)> {
        let manager = self.managers.current_objects()?.remove(names::INSTANCE);
        let mut gaps = Gaps::default();
        if let Some(manager) = &manager {
            gaps.unreadable = Unreadable::in_status(manager);
            let migration = manager.migration.clone();
            gaps.migrations
                .extend(migration.map(Migration::ManagerStatus));
        }

        let mut updates = BTreeMap::new();
        for (name, cached) in self.updates.current_objects()? {
            match cached.as_ref() {
                Ok(update) => drop(updates.insert(name, Arc::clone(update))),
                Err(UnusableSpec::Unreadable(error)) => {
                    gaps.unreadable
                        .get_or_insert_with(|| Unreadable::of_node(&name, error));
                }
                Err(UnusableSpec::Outdated(patch)) => {
                    gaps.migrations.push(Migration::NodeUpdateSpec {
                        node: name,
                        patch: patch.clone(),
                    });
                }
            }
        }

        let cluster = self.other_tools.mark_nodes(ObservedCluster {
            manager,
            nodes: self.nodes.current_objects()?,
            updates,
            plans: BTreeMap::new(),
            cluster_reports: Vec::new(),
            kured: Vec::new(),
        })?;
        Some((cluster, gaps))
    }

    /// Returns the watched cluster state, including the upgrade Plans and the reports of upstream
    /// clusters.
    fn observed_cluster(
        &self,
        plans: Option<&mut PlanWatch>,
        upstream: &mut UpstreamClusters,
    ) -> Option<(ObservedCluster, Gaps)> {
        let (cluster, gaps) = self.watched_cluster()?;
        let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
        let ca_bundle = spec.and_then(|spec| spec.ca_bundle.as_ref());
        let plans = plans.map_or_else(BTreeMap::new, |plans| plans.current(ca_bundle));
        let cluster_reports = spec.map_or_else(Vec::new, |spec| {
            upstream.current(&spec.rollout.upstream_clusters)
        });
        let cluster = ObservedCluster {
            plans,
            cluster_reports,
            ..cluster
        };
        Some((cluster, gaps))
    }

    /// Converts the objects of an earlier release. Returns the reason to stop all updates, if any.
    async fn close_gaps(
        &self,
        gaps: Gaps,
        crds: &mut CrdCheck,
        lease: &ClusterLease,
    ) -> Result<Option<Unreadable>> {
        // With outdated CRDs, a migration would delete the old fields, and could not store the new fields.
        let outdated = crds.run(&self.client).await;
        let outdated = outdated.map_err(|e| kubernetes::api_failure("cannot read the CRDs", &e))?;
        let stop = outdated.or(gaps.unreadable);
        if stop.is_some() || gaps.migrations.is_empty() {
            return Ok(stop);
        }

        lease.ensure_held().await?;
        stored_format::migrate(&self.client, &gaps.migrations, || self.heartbeat.beat())
            .await
            .map_err(|e| kubernetes::api_failure("cannot convert the stored state", &e))
    }

    /// Runs one reconcile pass, which decides the next step of each node, executes the steps and
    /// writes the changed objects. Returns the delays before the next pass.
    async fn reconcile_once(
        &self,
        observed: Option<(ObservedCluster, Gaps)>,
        lease: &ClusterLease,
        executor: &mut Executor,
        (channels, publisher, crds): (
            &mut ChannelWatch,
            &mut RolloutStatusPublisher,
            &mut CrdCheck,
        ),
        throttle: &mut StatusThrottle,
        kured: &mut KuredBlocker,
    ) -> Result<Pace> {
        let Some(((cluster, gaps), slots)) = observed.zip(self.slots.current_objects()) else {
            return Ok(Pace::STARTING);
        };
        let must_migrate = !gaps.migrations.is_empty();
        if let Some(state) = self.close_gaps(gaps, crds, lease).await? {
            return self.halt(&cluster, &state, lease, executor, throttle).await;
        }
        if must_migrate {
            // The watches deliver the converted objects.
            return Ok(Pace::STARTING);
        }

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
        kured.hold_updates(&cluster, &mut decided.nodes);

        let spec = cluster.manager.as_ref().and_then(|m| m.spec.as_ref().ok());
        let channels = channels.current(spec.and_then(|spec| spec.ca_bundle.as_ref()));
        decided.notices = cluster_notices(&cluster, &channels, now);
        let rollout = k3s_rollout(&cluster, &channels, now);
        let mut plan = plan_writes(&cluster, &decided, rollout.as_ref(), now);
        self.metrics.passes.observe(started.elapsed().as_secs_f64());

        if let Some(rollout_status) = &decided.rollout_statuses.cluster {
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
                time_in_phase: executor::transaction_of(&cluster, name)
                    .map_or(SignedDuration::ZERO, |t| now.duration_since(t.since.0)),
                is_server: cluster.is_server(name),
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
            let pause = [
                Recoveries::max_pause(&cluster),
                JobChecks::max_pause(&decided),
            ]
            .into_iter()
            .flatten()
            .fold(pace.pause, Ord::min);
            Pace { pause, ..pace }
        };

        executor.restore_abandoned_pods(now).await;
        executor.clear_stale_cordons(&cluster).await;

        let recovering = executor.recoveries.take_due(&cluster, now);
        let draining = executor.blockers.take_due(&cluster, &decided, now);
        let with_jobs = executor.jobs.take_due(&decided, now);
        let rebooting = executor::ready_rebooting_nodes(&cluster);
        if plan.is_empty()
            && decided.is_idle()
            && recovering.is_empty()
            && draining.is_empty()
            && with_jobs.is_empty()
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
            .check_blockers(&cluster, draining, with_jobs, &mut executed)
            .await;

        let written = self
            .write_changes(&cluster, &plan, throttle, &mut executed)
            .await;
        self.announce_events(&cluster, &executed).await;

        written.map_err(|e| {
            Error::failed(format!(
                "cannot write all changes to the Kubernetes API: {}",
                kubernetes::describe_api_error(&e)
            ))
        })?;
        executed.failed.map_or(Ok(()), Err)?;
        Ok(pace(executed.has_new_result))
    }
}
