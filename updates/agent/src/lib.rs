//! The update agent. Reports the node's status in the `NodeUpdate`, applies the `NodeUpdate` spec
//! to the host, and disables the host's own automatic updates.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod auto_updates;
mod connection;
mod crash;
mod history;
mod host;
mod host_command;
mod next_step;
mod outdated_services;
mod pacing;
mod packet_filters;
mod processes;
mod recovery;
mod report;
mod restart_policy;
mod services;
mod snapshots;
mod state_dir;
mod task;
mod task_runner;
mod update_check;
mod vip;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k3s::K3sHost;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use system::{
    CacheMode, Context as _, ErrorKind, FileCache, ImageTool, Machine, Result, exponential_delay,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use updates_api::api::{
    DownloadProgress, Installer, NodeUpdate, NodeUpdateStatus, Phase, RebootNeed, StoredSnapshots,
    UpdateListing, UpdateTransaction,
};
use updates_api::names::{AGENT_DAEMON_SET, AGENT_VERSION_FILE};
use updates_api::{BootId, Distribution, TransactionId, diff_patch, names};
use updates_packages::rollback::boot_id;
use updates_runtime::health_server::{
    HEARTBEAT_INTERVAL, Heartbeat, metrics_registry, time_metric,
};
use updates_runtime::{ClusterClients, PodContext};

use self::auto_updates::AutoUpdateHold;
use self::connection::{connect, discover_k3s};
use self::host::{OwnedUnitSnapshot, TaskCache, storage_services};
use self::next_step::{
    AgentStep, HostAction, Observed, ProgressReport, TaskState, TaskUnitSnapshot,
    download_progress, inhibited_reboot, last_download, listing_outdated_at, next, refused_part,
    report_shutdown, report_stuck,
};
use self::pacing::{Pause, ReconcileEffect, ReconcileSummary};
use self::recovery::{RecoveryCache, RecoveryState, guard_link};
use self::report::{FoundListings, HostObservation, ReportInput, status_due, status_with_report};
use self::services::{ServiceState, critical_services, failed_services};
use self::state_dir::{ServicesBefore, StateDir};
use self::task::{
    CheckResult, FixTask, HostTask, TaskKind, TaskOutput, TaskResult, host_uptime, shorten_text,
};
use self::update_check::{
    CheckHistory, CheckRequest, HostFingerprint, StartedCheck, failed_listing, with_k3s,
};
use self::vip::{ServerAddress, VipLocation, VipProbe};

pub use self::history::{StoredHistory, UpdateRecord};
pub use self::recovery::{LocalRollback, extend_trial_boot, remove_recovery_files, run_guard};
pub use self::task::TaskUnit;
pub use self::task_runner::{K3sTask, run_task};
pub use self::update_check::check_packages;

/// The number of attempts, one per second, that a terminating update agent makes to check whether
/// smart updates are disabled. The pod's termination grace period is ten seconds.
const DISABLED_CHECK_ATTEMPTS: u8 = 5;
/// The delay before the update agent retries a failed reconciliation, and the base of the backoff
/// after a failed status write.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval between requests to an unreachable API while a node may be waiting for its uncordon.
const QUICK_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time after its start for which the update agent retries the API without a backoff.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The directory of the host's network namespace. `/proc/net` has the namespace of the pod.
const HOST_NETWORK: &str = "/proc/1/net";

pub struct AgentHealth {
    /// The state that the caller serves over HTTP.
    pub heartbeat: Arc<Heartbeat>,
    metrics: ReportMetrics,
}

impl AgentHealth {
    /// Creates the state of an update agent that has not started. `version` is the operator version.
    pub fn new(version: &str) -> Self {
        let mut registry = metrics_registry();
        let metrics = ReportMetrics::register(&mut registry);
        Self {
            heartbeat: Heartbeat::new(registry, version),
            metrics,
        }
    }
}

/// Runs the update agent, which reconciles the host with its `NodeUpdate` until `stop` is
/// cancelled. The update agent discovers the k3s installation of `host`.
///
/// # Errors
/// Fails if the watch closes, or if the final cleanup of the host fails. Errors during a
/// reconciliation are retried.
pub async fn run_agent(
    host: &K3sHost,
    clients: ClusterClients,
    pod: &PodContext,
    health: &AgentHealth,
    stop: &CancellationToken,
) -> Result<()> {
    let AgentHealth { heartbeat, metrics } = health;
    tracing::info!(
        node = pod.node,
        version = pod.version,
        "update agent started"
    );

    let watched = Api::<NodeUpdate>::namespaced(clients.watch_client.clone(), names::NAMESPACE);
    let client = clients.request_client.clone();
    let api = Api::<NodeUpdate>::namespaced(client.clone(), names::NAMESPACE);
    stop.run_until_cancelled(wait_for_api(&api, &pod.node))
        .await;

    let mut changes = std::pin::pin!(watcher::watch_object(watched, &pod.node).default_backoff());

    let mut agent = NodeAgent {
        api: api.clone(),
        clients,
        pod: pod.clone(),
        host: host.clone(),
        connected: None,
        cache: HostCache::default(),
        checks: CheckHistory::default(),
        found: None,
        reboot: None,
        stuck: None,
        last_action: None,
        contact_checked: None,
        crashed_at: crash::record_run(host, true),
    };
    let mut object: Option<NodeUpdate> = None;
    // True if the watch has reported that the NodeUpdate does not exist.
    let mut deleted = false;
    let mut pause = Pause::fixed(HEARTBEAT_INTERVAL);
    let mut failures = 0;

    record_version(&StateDir::of(host), &pod.version);
    let mut hold = AutoUpdateHold::on_host(host);

    loop {
        // The heartbeat continues while the API is unavailable.
        heartbeat.beat();

        // Without a NodeUpdate, the installer is unknown, so the automatic updates stay as they
        // are.
        match object
            .as_ref()
            .map(|node_update| node_update.spec.host.installer)
        {
            None => {}
            Some(Installer::Smartup) => hold_auto_updates(&mut hold).await,
            Some(Installer::Host) => release_auto_updates(host).await,
        }

        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            change = changes.next() => match change {
                Some(Ok(latest)) => {
                    deleted = latest.is_none();
                    object = latest;
                }
                Some(Err(e)) => {
                    tracing::warn!("cannot watch the NodeUpdate of this node: {e}");
                    continue;
                }
                None => {
                    let message = "the watch on the NodeUpdate of this node closed unexpectedly";
                    return Err(system::Error::failed(message));
                }
            },
            () = agent.wait(pause) => {}
        }

        pause = Pause::fixed(HEARTBEAT_INTERVAL);
        let Some(node_update) = &object else { continue };
        agent.signal_contact(node_update).await;

        let span = tracing::debug_span!("reconcile", node = %pod.node);
        let status = match agent.reconcile(node_update).instrument(span.clone()).await {
            Ok(result) => {
                pause = result.pause;
                if result.status.is_none() {
                    heartbeat.set_ready();
                }
                result.status
            }
            Err(e) => {
                tracing::error!("{}", e.chain());
                pause = Pause::fixed(RETRY_DELAY);
                agent.report_reconcile_error(node_update, &e)
            }
        };

        let Some(status) = status else { continue };
        let report = agent.send_report(node_update, &status, metrics);
        if let Some(latest) = report.instrument(span).await? {
            object = Some(latest);
            failures = 0;
            heartbeat.set_ready();
        } else {
            let is_updating = node_update.spec.transaction.is_some();
            pause = Pause::fixed(retry_pause(&pod.node, failures, is_updating));
            failures += 1;
        }
    }

    crash::record_run(host, false);
    if updates_disabled(&client, &mut changes, deleted).await {
        release_host(host).await
    } else {
        Ok(())
    }
}

/// Records the operator version on the host, so that a setup by another build keeps the image. The
/// update agent must also start on a full disk, so a failure is only logged.
fn record_version(state_dir: &StateDir, version: &str) {
    if let Err(e) = state_dir.write_json(AGENT_VERSION_FILE, &version) {
        tracing::warn!("{}", e.chain());
    }
}

/// Waits until the API responds, for up to [`STARTUP_TIMEOUT`]. After a boot, the pod can start
/// before kube-proxy has created its rules, and the backoff of a watch would prolong the cordon.
async fn wait_for_api(api: &Api<NodeUpdate>, node: &str) {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while api.get_opt(node).await.is_err() && Instant::now() < deadline {
        tokio::time::sleep(QUICK_RETRY_DELAY).await;
    }
}

/// Returns the delay before retrying a failed status write, given the number of earlier consecutive
/// failures. The delay doubles up to 80 seconds, plus up to 100% of jitter. The jitter keeps
/// thousands of update agents from overloading an API server that has just recovered.
/// The few nodes that are being updated start with a shorter delay.
fn retry_pause(node: &str, failures: u32, is_updating: bool) -> Duration {
    let first = if is_updating {
        QUICK_RETRY_DELAY
    } else {
        RETRY_DELAY
    };
    let pause = exponential_delay(first, RETRY_DELAY * 16, failures.saturating_add(1));
    // The name of the node makes the jitter differ between nodes, but not between runs.
    let jitter = BuildHasherDefault::<DefaultHasher>::default().hash_one((node, failures)) % 1000;
    pause + pause * u32::try_from(jitter).unwrap_or_default() / 1000
}

/// The Prometheus metrics for the update agent's status writes.
struct ReportMetrics {
    reports: Counter<u64>,
    failures: Counter<u64>,
    last: Gauge,
}

impl ReportMetrics {
    fn register(registry: &mut Registry) -> Self {
        let reports = Counter::<u64>::default();
        let failures = Counter::<u64>::default();
        registry.register(
            "agent_reports",
            "Number of successful NodeUpdate status writes",
            reports.clone(),
        );
        registry.register(
            "agent_report_failures",
            "Number of failed NodeUpdate status writes",
            failures.clone(),
        );

        let last = time_metric(
            registry,
            "agent_last_report_timestamp",
            "Unix time at which this node last wrote its NodeUpdate status successfully",
        );
        Self {
            reports,
            failures,
            last,
        }
    }
}

/// Disables any automatic update services on the host that are still enabled. Errors are logged.
async fn hold_auto_updates(hold: &mut AutoUpdateHold<'_>) {
    match hold.hold_new().await {
        Ok(new) if new.is_empty() => {}
        Ok(new) => tracing::info!("disabled the host's automatic updates: {}", new.join(", ")),
        Err(e) if e.kind == ErrorKind::Refused => {
            tracing::info!("cannot disable the host's automatic updates yet, will retry: {e}");
        }
        Err(e) => tracing::warn!("cannot disable the host's automatic updates: {}", e.chain()),
    }
}

/// Re-enables the host's automatic updates if smartup disabled them. Errors are logged.
async fn release_auto_updates(host: &Machine) {
    match auto_updates::release_services(&host.reconnected()).await {
        Ok(released) if released.is_empty() => {}
        Ok(released) => tracing::info!(
            "re-enabled the host's automatic updates: {}",
            released.join(", ")
        ),
        Err(e) => tracing::warn!(
            "cannot re-enable the host's automatic updates: {}",
            e.chain()
        ),
    }
}

/// Cleans up the host and re-enables its automatic updates after smart updates were disabled.
async fn release_host(host: &K3sHost) -> Result<()> {
    let unguarded = remove_recovery_files(host);
    let cleanup = match connect(host).await {
        Ok(host) => host::clean_up(&host).await,
        Err(e) => Err(e),
    };
    let released = auto_updates::release_services(&host.reconnected()).await?;
    tracing::info!(
        "re-enabled the host's automatic updates, because smart updates are disabled: [{}]",
        released.join(", ")
    );
    unguarded.and(cleanup)
}

/// Returns true if smart updates are being disabled, and false if only this pod terminates, e.g.
/// during an operator upgrade. Also returns false if the API gives no conclusive response.
async fn updates_disabled<E>(
    client: &Client,
    changes: &mut (impl Stream<Item = Result<Option<NodeUpdate>, E>> + Unpin),
    mut deleted: bool,
) -> bool {
    for _ in 0..DISABLED_CHECK_ATTEMPTS {
        match Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE)
            .get_metadata(AGENT_DAEMON_SET)
            .await
        {
            Ok(agents) => return agents.metadata.deletion_timestamp.is_some(),
            Err(kube::Error::Api(status)) if is_disabled(status.code, deleted) => return true,
            Err(e) => tracing::warn!(
                "cannot check whether smart updates are disabled: {}",
                k3s::describe_api_error(&e)
            ),
        }

        // An established watch keeps delivering events after the permissions are revoked.
        let track_deletion = async {
            while let Some(change) = changes.next().await {
                if let Ok(latest) = change {
                    deleted = latest.is_none();
                }
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), track_deletion).await;
    }
    false
}

/// Returns true if the HTTP status of a failed request for the update agents' `DaemonSet` means
/// that smart updates are disabled. `deleted` is true if the node's `NodeUpdate` no longer exists.
///
/// `kubectl delete -f` deletes the service account and role of the update agents first, but also
/// deletes the `NodeUpdate`. An authorization error alone is inconclusive, because the error also
/// occurs for a force-deleted pod and while an API server starts.
fn is_disabled(code: u16, deleted: bool) -> bool {
    code == 404 || (deleted && matches!(code, 401 | 403))
}

/// The values that earlier reconciliations have read from the files of the host.
#[derive(Default)]
struct HostCache {
    boot: FileCache<BootId>,
    storage_services: FileCache<Vec<String>>,
    tasks: TaskCache,
    address: FileCache<Option<ServerAddress>>,
    recovery: RecoveryCache,
    inventory: FileCache<Inventory>,
}

/// The facts that the update agent only reports. No step of an update depends on these facts.
#[derive(Clone)]
struct Inventory {
    distribution: Option<Distribution>,
    certificates_expire_at: Option<Timestamp>,
    snapshots: Option<StoredSnapshots>,
}

impl Inventory {
    /// The fact of an unreadable file is missing until that file changes or the cache expires.
    fn read(host: &K3sHost, cache: &mut FileCache<Self>) -> Result<Self> {
        let data = k3s::paths::data(host);
        cache.get(host, CacheMode::Revalidate, |host| {
            Ok(Self {
                distribution: updates_packages::distribution(host),
                certificates_expire_at: k3s::vital_certificates_expiry(host, &data),
                snapshots: snapshots::stored_snapshots(host),
            })
        })
    }
}

/// The steps of a transaction or of a download never rely on an earlier read.
fn cache_mode(object: &NodeUpdate) -> CacheMode {
    match requested_work(object) {
        Some(_) => CacheMode::Bypass,
        None => CacheMode::Revalidate,
    }
}

/// The observed state of the host on which a reconciliation is based.
struct HostReading {
    now: Timestamp,
    boot: BootId,
    units: [OwnedUnitSnapshot; 2],
    services: Vec<ServiceState>,
    storage_services: Vec<String>,
    /// The critical services that were running before the current transaction started, or `None` if
    /// the services have not been recorded for that transaction.
    before: Option<ServicesBefore>,
    /// The name and state of each service that ran before the transaction and is not running now.
    stopped: Vec<String>,
    k3s: K3sHost,
    vip: Option<VipProbe>,
    api_endpoint: Option<String>,
    vip_location: VipLocation,
    /// True if the update agent stopped keepalived to release the VIP.
    vip_released: bool,
    reboot_inhibitor: Option<String>,
    recovery: RecoveryState,
    inventory: Inventory,
}

impl HostReading {
    async fn observe(
        host: &K3sHost,
        clients: &ClusterClients,
        object: &NodeUpdate,
        cache: &mut HostCache,
    ) -> Result<Self> {
        let transaction = object.spec.transaction.as_ref();
        let mode = cache_mode(object);
        let boot = cache.boot.get(host, mode, boot_id)?;
        let now = host.now();

        let storage_services = cache.storage_services.get(host, mode, storage_services)?;
        let critical = critical_services(host, &object.spec.host, &storage_services);
        let (units, services) =
            host::observe_units(host, &critical, &mut cache.tasks, mode).await?;

        let before = match transaction {
            Some(t) => StateDir::of(host)
                .services_before()?
                .filter(|b| b.transaction == t.id),
            None => None,
        };
        let stopped = match &before {
            Some(before) => host::unrecovered_services(host, &before.services, &services).await?,
            None => Vec::new(),
        };

        let (vip, api_endpoint) = match cache.address.get(host, mode, ServerAddress::of_host)? {
            Some(ServerAddress::Vip(vip)) => (Some(vip), None),
            Some(ServerAddress::Endpoint(url)) => (None, Some(url)),
            None => (None, None),
        };
        let vip_location = match &vip {
            Some(vip) if transaction.is_some_and(|t| t.phase() == Phase::ReleasingVip) => {
                vip.locate_vip(host, Path::new(HOST_NETWORK), clients)
                    .await?
            }
            _ => VipLocation::None,
        };
        let vip_released = StateDir::of(host).is_vip_released();

        // In `Rebooting`, the controller needs the lock that the reboot task found, even if that
        // lock has been released since.
        let reboot_inhibitor = if transaction.is_some_and(|t| t.phase() == Phase::Rebooting) {
            inhibited_reboot(&units[0].as_snapshot())
        } else {
            host.systemd.reboot_inhibitor().await
        };

        Ok(Self {
            now,
            boot,
            units,
            services,
            storage_services,
            before,
            stopped,
            k3s: host.clone(),
            vip,
            api_endpoint,
            vip_location,
            vip_released,
            reboot_inhibitor,
            recovery: RecoveryState::read(host, &mut cache.recovery, mode)?,
            inventory: Inventory::read(host, &mut cache.inventory)?,
        })
    }

    fn tasks(&self) -> [TaskUnitSnapshot<'_>; 2] {
        self.units.each_ref().map(OwnedUnitSnapshot::as_snapshot)
    }

    fn observed<'a>(&'a self, object: &'a NodeUpdate, checks: &CheckHistory) -> Observed<'a> {
        let [update, check] = self.tasks();
        let id = object.spec.transaction.as_ref().map(|t| &t.id);
        let progress = object
            .status
            .as_ref()
            .and_then(|s| s.progress.as_ref())
            .filter(|p| Some(&p.transaction) == id);

        Observed {
            skipped: progress.map_or(&[], |p| &p.skipped_packages),
            now: self.now,
            uptime: host_uptime(&self.k3s),
            boot: &self.boot,
            transaction: object.spec.transaction.as_ref(),
            download: object.spec.download.as_ref(),
            rules: &object.spec.host,
            listing_stale: checks.may_lag(listing_outdated_at(&update)),
            update,
            check,
            services_recorded_for: self.before.as_ref().map(|b| &b.transaction),
            vip_location: self.vip_location,
            vip_released: self.vip_released,
            stopped_services: &self.stopped,
            trial_boot: self
                .recovery
                .trial_boot
                .as_ref()
                .map(|trial_boot| trial_boot.state),
            holds_kernel: self.recovery.holds_kernel,
        }
    }

    fn has_vip(&self, object: &NodeUpdate) -> Result<bool> {
        Ok(match self.vip_location {
            VipLocation::Here => true,
            VipLocation::Elsewhere => false,
            // Keep the previous value until another server holds the VIP.
            VipLocation::Lost => object.status.as_ref().is_some_and(|s| s.has_vip),
            VipLocation::None => self
                .vip
                .as_ref()
                .map(|v| v.is_here(&self.k3s, Path::new(HOST_NETWORK)))
                .transpose()?
                .unwrap_or(false),
        })
    }
}

struct ReconcileResult {
    /// The `NodeUpdate` status that the update agent must write, or `None` if no write is needed.
    status: Option<NodeUpdateStatus>,
    /// The pause before the update agent's next reconciliation.
    pause: Pause,
}

/// The identity of the work that a `NodeUpdate` spec requests: the ID and the phase of a
/// transaction, or the ID of a download without a phase.
type WorkId = (TransactionId, Option<Phase>);

fn requested_work(object: &NodeUpdate) -> Option<WorkId> {
    match (&object.spec.transaction, &object.spec.download) {
        (Some(transaction), _) => Some((transaction.id.clone(), Some(transaction.phase()))),
        (None, download) => download.as_ref().map(|request| (request.id.clone(), None)),
    }
}

/// The in-memory state of the update agent. Losing this state is safe, because all essential state
/// is stored in the API or on the host's disk.
struct NodeAgent {
    api: Api<NodeUpdate>,
    clients: ClusterClients,
    pod: PodContext,
    host: K3sHost,
    /// The host with a working connection to systemd and with its k3s installation.
    connected: Option<K3sHost>,
    cache: HostCache,
    checks: CheckHistory,
    found: Option<FoundListings>,
    /// The latest result of the check whether the host needs a reboot, with the boot ID and the
    /// host uptime at that check.
    reboot: Option<(BootId, SignedDuration, RebootNeed)>,
    /// The requested work that is stuck because the host cannot be queried or changed, and the time
    /// of the first error. `None` if no work is stuck.
    stuck: Option<(WorkId, Instant)>,
    /// The host action that succeeded in the update agent's previous reconciliation, or `None` if
    /// no action succeeded.
    last_action: Option<HostAction>,
    /// The time at which the update agent last queried the API for the host guard.
    contact_checked: Option<Instant>,
    crashed_at: Option<Timestamp>,
}

impl NodeAgent {
    /// Waits until the pause times out or the set of running task units changes.
    async fn wait(&self, pause: Pause) {
        match (&self.connected, pause.running_tasks) {
            (Some(host), Some(running)) => {
                let _ =
                    tokio::time::timeout(pause.timeout, host::wait_for_task_change(host, running))
                        .await;
            }
            _ => tokio::time::sleep(pause.timeout).await,
        }
    }

    /// Passes the controller's heartbeats to the host guard. An idle watch does not prove a
    /// connection.
    async fn signal_contact(&mut self, object: &NodeUpdate) {
        let is_due = self
            .contact_checked
            .is_none_or(|at| at.elapsed() >= guard_link::CONTACT_INTERVAL);
        if !is_due || object.spec.transaction.is_none() || !guard_link::is_armed(&self.host) {
            return;
        }

        if let Ok(current) = self.api.get(&self.pod.node).await {
            let renewed = self.leader_renewal().await;
            if let Err(e) = guard_link::record_contact(&self.host, &current, renewed) {
                tracing::warn!("cannot notify the host guard: {}", e.chain());
            }
        }
        self.contact_checked = Some(Instant::now());
    }

    /// Returns the time at which a controller last renewed the leader Lease, if that time is known.
    async fn leader_renewal(&self) -> Option<Timestamp> {
        let leases =
            Api::<Lease>::namespaced(self.clients.request_client.clone(), names::NAMESPACE);
        let lease = leases.get(names::CONTROLLER_LEASE).await.inspect_err(|e| {
            tracing::warn!(
                "cannot read the controller's leader Lease: {}",
                k3s::describe_api_error(e)
            );
        });
        Some(lease.ok()?.spec?.renew_time?.0)
    }

    /// Observes the host, runs the next step, and returns the status to report.
    async fn reconcile(&mut self, object: &NodeUpdate) -> Result<ReconcileResult> {
        // The connection is dropped after an error, so that the next reconciliation reconnects.
        let mut host = match self.connected.take() {
            Some(host) => host,
            None => connect(&self.host).await?,
        };
        let reading = HostReading::observe(&host, &self.clients, object, &mut self.cache).await?;

        let [update, check] = reading.tasks();
        self.record_check_result(&host, object, &check, &reading.boot, reading.now)?;
        self.record_reboot_need(&update, &reading.boot);

        if let Some(t) = &object.spec.transaction
            && t.phase() == Phase::Finalizing
            && t.host_modified()
            && (!t.packages.is_empty() || t.has_rollback())
        {
            self.checks.expire_listing(&t.id);
        }
        if object.spec.transaction.is_some() {
            self.checks.withheld = None;
        }

        let trial_boot = reading
            .recovery
            .trial_boot
            .as_ref()
            .map(|trial_boot| trial_boot.state);
        let mut guard_error = None;
        if let Err(e) = guard_link::sync_guard(&host, object, trial_boot).await {
            tracing::warn!("cannot configure the host guard: {}", e.chain());
            if guard_link::GuardOrders::of_node(object, trial_boot).is_some() {
                guard_error = Some(e);
            }
        }

        let step = next(&reading.observed(object, &self.checks));
        let action = step.action.clone();
        let (done, report) = self.run_step(&mut host, object, &reading, step).await;
        match &done {
            Ok(_) => self.stuck = None,
            Err(e) => tracing::error!("{}", e.chain()),
        }

        let mut status =
            self.due_report(object, &reading, report.as_ref(), guard_error.as_ref())?;
        if let Some(status) = &mut status {
            history::record_result(&host, object, &mut status.history);
            history::apply_rollbacks(&mut status.history, &status.rollbacks);
        }

        self.connected = done.is_ok().then_some(host);
        let pause = Pause::after(ReconcileSummary {
            effect: self.record_action(action, matches!(done, Ok(true))),
            phase: object
                .spec
                .transaction
                .as_ref()
                .filter(|t| !t.is_broken())
                .map(UpdateTransaction::phase),
            outcome: report.map(|report| report.outcome),
            running_tasks: [update.is_running(), check.is_running()],
            awaits_check: self
                .checks
                .last
                .as_ref()
                .is_some_and(|started| !started.result_read),
        });
        Ok(ReconcileResult { status, pause })
    }

    /// Records the action of a reconciliation and returns its effect. An action that succeeds twice
    /// in a row counts as stalled, for example if the VIP remains after keepalived has stopped.
    fn record_action(&mut self, action: Option<HostAction>, succeeded: bool) -> ReconcileEffect {
        let effect = match action {
            Some(_) if !succeeded || action == self.last_action => ReconcileEffect::Stalled,
            _ if succeeded => ReconcileEffect::Advanced,
            _ => ReconcileEffect::Idle,
        };
        self.last_action = if succeeded { action } else { None };
        effect
    }

    /// Runs the action of a step, or starts an update check if the step has no action. Returns
    /// whether anything was done, and the report for the controller.
    async fn run_step(
        &mut self,
        host: &mut K3sHost,
        object: &NodeUpdate,
        reading: &HostReading,
        step: AgentStep,
    ) -> (Result<bool>, Option<ProgressReport>) {
        let AgentStep { action, report } = step;
        let Some(action) = action else {
            return (self.start_check(host, object, reading).await, report);
        };

        // If stopping a task fails, keep the step's report. The lack of progress then reveals the
        // problem.
        let is_stop = matches!(action, HostAction::Stop(_));
        match self
            .act_on_host(host, object, action, &reading.services)
            .await
        {
            Err(e) if !is_stop => {
                let report = requested_work(object).map(|work| self.report_stuck(work, &e));
                (Err(e), report)
            }
            Ok(false) if !is_stop => (Ok(false), report.map(ProgressReport::postponed)),
            done => (done, report),
        }
    }

    /// Returns the status to write after a step, or `None` if the status in the API is up to date.
    fn due_report(
        &self,
        object: &NodeUpdate,
        reading: &HostReading,
        report: Option<&ProgressReport>,
        guard_error: Option<&system::Error>,
    ) -> Result<Option<NodeUpdateStatus>> {
        let transaction = object.spec.transaction.as_ref();
        let [update, _] = reading.tasks();
        let observation = HostObservation {
            kernel: reading.k3s.kernel_release(),
            distribution: reading.inventory.distribution.clone(),
            storage_services: reading.storage_services.clone(),
            is_image_based: ImageTool::detect(&self.host)?.is_some(),
            trial_boot: reading.recovery.trial_boot.clone(),
            rollbacks: reading.recovery.rollbacks.clone(),
            guard_error: guard_error.map(|e| shorten_text(&e.chain_with_hint())),
            has_vip: reading.has_vip(object)?,
            api_endpoint: reading.api_endpoint.clone(),
            certificates_expire_at: reading.inventory.certificates_expire_at,
            snapshots: reading.inventory.snapshots.clone(),
            failed_services: failed_services(&reading.services),
            reboot: self
                .reboot
                .as_ref()
                .filter(|(boot, ..)| *boot == reading.boot)
                .map(|(.., need)| need.clone()),
            reboot_inhibitor: reading.reboot_inhibitor.as_deref().map(shorten_text),
            boot: reading.boot.clone(),
        };

        let downloaded = transaction.and_then(|t| last_download(t, &update));
        let refused = transaction.and_then(|t| refused_part(t, &update));
        let request = if transaction.is_none() {
            object.spec.download.as_ref()
        } else {
            None
        };
        let download = request.map(|request| {
            let progress = download_progress(request, &update);
            // Without a transaction, a report exists only if an action on the host has failed.
            match report {
                Some(error) => DownloadProgress {
                    outcome: error.outcome,
                    message: error.message.as_deref().map(shorten_text),
                    ..progress
                },
                None => progress,
            }
        });

        let input = ReportInput {
            version: &self.pod.version,
            crashed_at: self.crashed_at,
            observation: &observation,
            listings: self.found.as_ref(),
            report,
            downloaded,
            refused,
            download: download.as_ref(),
        };
        Ok(status_due(object, input, reading.now))
    }

    /// Writes the status of the `NodeUpdate`. Returns the updated object, or `None` if the API
    /// request failed.
    async fn send_report(
        &self,
        object: &NodeUpdate,
        status: &NodeUpdateStatus,
        metrics: &ReportMetrics,
    ) -> Result<Option<NodeUpdate>> {
        let patch = Patch::Merge(status_patch(object, status)?);
        match self
            .api
            .patch_status(
                &self.pod.node,
                &PatchParams::apply(names::AGENT_MANAGER),
                &patch,
            )
            .await
        {
            Ok(updated) => {
                tracing::info!(
                    kernel = status.kernel,
                    check = status.check,
                    "reported node status"
                );
                metrics.reports.inc();
                metrics.last.set(status.reported_at.0.as_second());
                Ok(Some(updated))
            }
            Err(e) => {
                tracing::warn!(
                    "cannot write the NodeUpdate status: {}",
                    k3s::describe_api_error(&e)
                );
                metrics.failures.inc();
                Ok(None)
            }
        }
    }

    /// Returns the progress report for work that is stuck because the host cannot be queried or
    /// changed. Records the time of the first error for that work.
    fn report_stuck(&mut self, work: WorkId, error: &system::Error) -> ProgressReport {
        let earlier = self.stuck.take().filter(|(stuck, _)| *stuck == work);
        let since = earlier.map_or_else(Instant::now, |(_, since)| since);
        self.stuck = Some((work, since));
        report_stuck(&error.chain(), since.elapsed(), self.host.now())
    }

    /// Returns the `NodeUpdate` status that reports an error in reading the state of the host.
    /// Returns `None` if there is no transaction, if an installation task has been created in the
    /// phase `Installing`, or if the progress is unchanged.
    fn report_reconcile_error(
        &mut self,
        object: &NodeUpdate,
        error: &system::Error,
    ) -> Option<NodeUpdateStatus> {
        let transaction = object.spec.transaction.as_ref()?;
        let task = match StateDir::of(&self.host).read_task(TaskUnit::Update) {
            // The unreadable task can be a running installation.
            Err(_) if transaction.phase() == Phase::Installing => return None,
            task => task.ok().flatten(),
        };

        let now = self.host.now();
        if let Some(report) = task
            .as_ref()
            .and_then(|task| report_shutdown(transaction, task, now))
        {
            return status_with_report(object, &report, now);
        }

        if matches!(transaction.phase(), Phase::Installing | Phase::RollingBack) {
            // The running installation may have made the host's D-Bus unavailable. Report nothing,
            // so that the controller only sees a lack of progress.
            if task.is_some_and(|task| {
                task.transaction.as_ref() == Some(&transaction.id)
                    && matches!(
                        task.action,
                        TaskKind::Install { .. } | TaskKind::RollBack { .. }
                    )
            }) {
                return None;
            }
        }
        let report = self.report_stuck(requested_work(object)?, error);
        status_with_report(object, &report, self.host.now())
    }

    /// Records the result of the last update check after the check has finished.
    fn record_check_result(
        &mut self,
        host: &Machine,
        object: &NodeUpdate,
        check_unit: &TaskUnitSnapshot<'_>,
        boot: &BootId,
        now: Timestamp,
    ) -> Result<()> {
        let Some(started) = self
            .checks
            .last
            .as_mut()
            .filter(|started| !started.result_read)
        else {
            return Ok(());
        };
        let Some((task, state)) = check_unit.state().filter(|(task, _)| task.at == started.at)
        else {
            return Ok(());
        };

        let mut result = match state {
            TaskState::Running => return Ok(()),
            TaskState::Ended(TaskResult::Done(TaskOutput::Checked(result))) => {
                self.reboot = Some((boot.clone(), task.uptime, result.reboot.clone()));
                result.as_ref().clone()
            }
            TaskState::Ended(TaskResult::Failed { reason, .. }) => {
                CheckResult::from_failure(reason)
            }
            TaskState::Ended(_) | TaskState::Died => {
                CheckResult::from_failure("the update check was interrupted")
            }
            TaskState::NotStarted => CheckResult::from_failure(&format!(
                "cannot start the update check (see `journalctl -u {}` on the node)",
                TaskUnit::Check.unit_name()
            )),
        };
        if let (TaskKind::Check { fix: Some(fix), .. }, None) = (&task.action, &result.fix) {
            result.fix = Some(fix.failed("the check for updates failed"));
        }

        started.result_read = true;
        if !started.listing {
            return Ok(());
        }
        let check = started.check.clone();
        self.report_check(host, object, check, result, now)
    }

    /// Merges the result of an update check into the listings for the next status report.
    fn report_check(
        &mut self,
        host: &Machine,
        object: &NodeUpdate,
        check: String,
        result: CheckResult,
        now: Timestamp,
    ) -> Result<()> {
        let packages = result.refusal.map(Err).or(result.packages);
        self.checks.failed = matches!(packages, Some(Err(_)))
            || matches!(result.patches, Some(Err(_)))
            || !result.unreachable.is_empty();

        // With whole seconds, the listing equals its copy in the API.
        let now = Timestamp::from_second(now.as_second()).context("invalid time")?;
        let before = object.status.as_ref();
        let mut seen = StateDir::of(host).first_seen()?;
        let seen_before = seen.clone();
        let packages = with_k3s(packages, result.certificates, object.spec.k3s.as_ref());

        let packages = packages.map(|found| match found {
            Ok(found) => UpdateListing {
                unreachable: result.unreachable,
                replaced_updater: result.replaced_updater,
                unclassified: result.unclassified,
                ..seen.list_packages(found, now)
            },
            Err(reason) => failed_listing(before.and_then(|b| b.packages.as_ref()), reason),
        });

        let patches = result.patches.map(|found| match found {
            Ok(found) => seen.list_patches(found, now),
            Err(reason) => failed_listing(before.and_then(|b| b.patches.as_ref()), reason),
        });

        if !self.checks.failed {
            seen.forget_old(now);
        }
        self.found = Some(FoundListings {
            check,
            fix: result.fix,
            recovery: result.recovery,
            packages,
            patches,
        });

        if seen == seen_before {
            Ok(())
        } else {
            StateDir::of(host).record_first_seen(&seen)
        }
    }

    /// Records the reboot requirement from the last update task, unless a newer result is known.
    fn record_reboot_need(&mut self, update: &TaskUnitSnapshot<'_>, boot: &BootId) {
        let Some((
            task,
            TaskState::Ended(TaskResult::Done(
                TaskOutput::RebootChecked { reboot }
                | TaskOutput::Downloaded {
                    reboot: Some(reboot),
                    ..
                },
            )),
        )) = update.state()
        else {
            return;
        };

        let newer = self
            .reboot
            .as_ref()
            .is_none_or(|(checked_boot, uptime, _)| checked_boot != boot || *uptime < task.uptime);
        if task.boot == *boot && newer {
            self.reboot = Some((boot.clone(), task.uptime, reboot.clone()));
        }
    }

    /// Starts an update check if one is due, and stops a check that hangs. Returns true if a check
    /// was started.
    async fn start_check(
        &mut self,
        host: &mut K3sHost,
        object: &NodeUpdate,
        reading: &HostReading,
    ) -> Result<bool> {
        let [update, check] = &reading.tasks();
        let spec = &object.spec;
        let now = host.now();

        if let Some((task, TaskState::Running)) = check.state() {
            if host_uptime(host).saturating_sub(task.uptime) > update_check::CHECK_TIMEOUT {
                tracing::warn!("the update check timed out, stopping it");
                host::stop_task(host, TaskUnit::Check).await?;
            }
            return Ok(false);
        }

        // A check would replace the repository metadata that the download uses.
        // The result of a check also depends on the default kernel.
        let settles = update.is_running()
            && update.task.is_some_and(|task| {
                matches!(task.action, TaskKind::SettleBoot | TaskKind::RestoreBoot)
            });
        if settles || update.running_download().is_some() {
            return Ok(false);
        }
        if let Some(transaction) = &spec.transaction
            && update_check::delays_uncordon(transaction, host_uptime(host))
        {
            return Ok(false);
        }

        let installed = listing_outdated_at(update);
        let fingerprint = HostFingerprint::of_host(host, &spec.host);
        let phase = spec.transaction.as_ref().map(UpdateTransaction::phase);
        let request = CheckRequest {
            phase,
            check: &spec.check,
            rules: &spec.host,
            fingerprint: &fingerprint,
            installed,
            now,
        };

        let found = self.found.as_ref().and_then(|found| found.fix.as_ref());
        let fix = FixTask::next(spec, found.or_else(|| object.status.as_ref()?.fix.as_ref()));
        let due = match fix {
            Some(FixTask::LookUp(_)) => Some(true),
            _ => update_check::check_due(&self.checks, request),
        };
        let withheld = phase.is_none().then(|| spec.withheld_kernels.clone());
        let lacks_verdict = withheld.as_ref().is_some_and(|kernels| {
            self.checks
                .lacks_verdict(kernels, reading.recovery.holds_kernel)
        });
        let Some(listing) = due.or(lacks_verdict.then_some(false)) else {
            return Ok(false);
        };

        discover_k3s(host).await;
        let started = StartedCheck {
            at: now,
            check: spec.check.clone(),
            rules: spec.host.clone(),
            fingerprint,
            listing,
            result_read: false,
        };
        let action = TaskKind::Check {
            listing,
            fix: if listing { fix } else { None },
            withheld: withheld.clone(),
        };

        tracing::info!(listing, "checking for updates");
        let task = HostTask {
            at: now,
            boot: boot_id(host)?,
            uptime: host_uptime(host),
            transaction: None,
            phase,
            phase_since: None,
            rules: spec.host.clone(),
            progress_timeout: None,
            action,
        };
        if let Err(e) = host::start_task(host, TaskUnit::Check, task).await {
            // The next reconciliation retries the check. Keep the known listing, and report why the
            // listing could not be refreshed.
            if listing {
                let result = CheckResult::from_failure(&shorten_text(&e.chain()));
                self.report_check(host, object, spec.check.clone(), result, now)?;
            }
            return Err(e);
        }

        self.checks.withheld = withheld;
        self.checks.record(started, installed);
        Ok(true)
    }

    /// Runs an action on the host. Returns false if a disruptive action was postponed because the
    /// API did not confirm the transaction and phase.
    async fn act_on_host(
        &self,
        host: &Machine,
        object: &NodeUpdate,
        action: HostAction,
        services: &[ServiceState],
    ) -> Result<bool> {
        let transaction = object.spec.transaction.as_ref();
        if action.disturbs_host() && !self.is_still_requested(transaction).await {
            return Ok(false);
        }

        tracing::info!(
            action = action.describe(),
            transaction = transaction.map(|t| t.id.as_str()),
            "running action"
        );
        match action {
            HostAction::RecordServices => {
                transaction.map_or(Ok(()), |t| host::record_services(host, &t.id, services))
            }
            HostAction::StartTask {
                unit,
                action,
                progress_timeout,
            } => {
                history::record_request(host, object, &action);
                let phase_since = transaction.map(|t| t.since.0);
                let (transaction, phase) = requested_work(object).unzip();
                host::start_task(
                    host,
                    unit,
                    HostTask {
                        at: host.now(),
                        boot: boot_id(host)?,
                        uptime: host_uptime(host),
                        transaction,
                        phase: phase.flatten(),
                        phase_since,
                        rules: object.spec.host.clone(),
                        progress_timeout,
                        action,
                    },
                )
                .await
            }
            HostAction::Stop(unit) => host::stop_task(host, unit).await,
            HostAction::StopTrialBootTimer => updates_boot::disarm(host).await,
            HostAction::ReleaseVip => host::stop_keepalived(host).await,
            HostAction::RejoinVrrp => host::start_keepalived(host).await,
        }
        .map(|()| true)
    }

    /// Queries the API and returns true if the transaction and its phase are unchanged. Returns
    /// false if the API is unavailable.
    async fn is_still_requested(&self, transaction: Option<&UpdateTransaction>) -> bool {
        match self.api.get(&self.pod.node).await {
            Ok(object) => {
                let current = object.spec.transaction.as_ref();
                current.map(|t| (&t.id, &t.step, &t.since))
                    == transaction.map(|t| (&t.id, &t.step, &t.since))
            }
            Err(e) => {
                tracing::warn!(
                    "postponing the next update step, because the Kubernetes API is unavailable: \
                     {}",
                    k3s::describe_api_error(&e)
                );
                false
            }
        }
    }
}

/// Returns the JSON merge patch (RFC 7396) from the current status to `status`. Removed fields are
/// set to `null` explicitly.
fn status_patch(object: &NodeUpdate, status: &NodeUpdateStatus) -> Result<Value> {
    let before =
        serde_json::to_value(&object.status).context("cannot serialize the NodeUpdate status")?;
    let after = serde_json::to_value(status).context("cannot serialize the NodeUpdate status")?;
    Ok(json!({ "status": diff_patch(&before, &after).unwrap_or_else(|| json!({})) }))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_transaction_bypasses_the_cache() {
        let at = "2026-11-21T01:00:00Z";
        let object = json!({
            "metadata": {},
            "spec": { "stage": "fast", "requestedStage": "auto", "check": "", "transaction": {
                "id": "0123456789abcdef", "packages": [], "patches": [],
                "reboot": updates_api::api::Reboots::default(), "startedAt": at, "phase": "Checking", "since": at,
            }},
        });
        let mut object: NodeUpdate = serde_json::from_value(object).unwrap();
        assert_eq!(cache_mode(&object), CacheMode::Bypass);

        object.spec.transaction = None;
        assert_eq!(cache_mode(&object), CacheMode::Revalidate);
    }

    #[test]
    fn an_unchanged_inventory_costs_one_query_of_the_metadata() {
        const FILE: &str = "/etc/os-release";
        let root = tempfile::tempdir().unwrap();
        let plain = K3sHost::at(root.path());
        plain.fs.create_dir_all("/etc").unwrap();
        plain.fs.write(FILE, "NAME=Debian\nVERSION_ID=9\n").unwrap();

        let accesses = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&accesses);
        let mut machine = Machine::at(root.path());
        machine.fs = machine.fs.with_interceptor(Arc::new(move |_, path| {
            counted.fetch_add(usize::from(path == Path::new(FILE)), Ordering::Relaxed);
            Ok(())
        }));
        let host = K3sHost::new(machine, Arc::clone(plain.connector()));
        let mut cache = FileCache::default();
        let mut read = || {
            let inventory = Inventory::read(&host, &mut cache).unwrap();
            (
                inventory.distribution.unwrap().name,
                accesses.swap(0, Ordering::Relaxed),
            )
        };

        assert_eq!(read(), ("Debian 9".into(), 2));
        assert_eq!(read(), ("Debian 9".into(), 1));

        plain
            .fs
            .write(FILE, "NAME=Debian\nVERSION_ID=10\n")
            .unwrap();
        assert_eq!(read().0, "Debian 10");
    }

    #[test]
    fn an_authorization_error_alone_does_not_mean_disabled() {
        assert!(is_disabled(404, false) && is_disabled(403, true) && is_disabled(401, true));
        assert!(
            [401, 403, 500, 503]
                .iter()
                .all(|code| !is_disabled(*code, false))
                && !is_disabled(500, true)
        );
    }
}
