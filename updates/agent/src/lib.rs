//! The update agent. Reports the node's status in the `NodeUpdate`, applies the `NodeUpdate` spec
//! to the host, and disables the host's own automatic updates.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod auto_updates;
mod crash;
mod history;
mod host;
mod host_command;
mod next_step;
mod node_agent;
mod node_runtime;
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
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Client;
use kube::api::Api;
use kube::runtime::{WatchStreamExt as _, watcher};
use system::{ErrorKind, Machine, Result, exponential_delay};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use updates_api::api::{Installer, NodeUpdate};
use updates_api::names;
use updates_api::names::{AGENT_DAEMON_SET, AGENT_VERSION_FILE};
use updates_runtime::health_server::{HEARTBEAT_INTERVAL, Heartbeat, metrics_registry};
use updates_runtime::{ClusterClients, PodContext};

use self::auto_updates::AutoUpdateHold;
use self::node_agent::{NodeAgent, ReportMetrics};
use self::node_runtime::watch::{NodeFacts, keep_current};
use self::node_runtime::{K3sHost, connect};
use self::pacing::Pause;
use self::recovery::guard_link;
use self::state_dir::StateDir;

pub use self::history::{StoredHistory, UpdateRecord};
pub use self::node_runtime::{Kubelet, NodeRuntime, command_flag, describe_node};
pub use self::recovery::{LocalRollback, extend_trial_boot, remove_recovery_files, run_guard};
pub use self::task::TaskUnit;
pub use self::task_runner::{K3sTask, run_task};
pub use self::update_check::audit::{HostReleases, PackageCheck};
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
/// cancelled.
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
    let (sender, facts) = watch::channel(Box::pin(NodeFacts::observe(host)).await);
    let is_disabled = tokio::select! {
        biased;
        result = Box::pin(reconcile_until_stopped(host, clients, pod, health, facts, stop)) => result?,
        never = keep_current(host, sender) => match never {},
    };
    if is_disabled {
        release_host(host).await?;
    }
    Ok(())
}

/// Returns true if the update agent stops because smart updates are disabled.
async fn reconcile_until_stopped(
    host: &K3sHost,
    clients: ClusterClients,
    pod: &PodContext,
    health: &AgentHealth,
    mut facts: watch::Receiver<NodeFacts>,
    stop: &CancellationToken,
) -> Result<bool> {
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

    let mut agent = NodeAgent::new(api, clients, pod, host, facts.clone());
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

        let is_understood = facts.borrow().runtime.missing_fact.is_none();
        match object.as_ref().map(|own| own.spec.host.installer) {
            // Without a NodeUpdate, the installer is unknown, so the automatic updates stay as they are.
            None => {}
            // The controller releases the host after the report, and after any running update.
            Some(Installer::Smartup) if !is_understood => {}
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
            Ok(()) = facts.changed() => {}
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
            let mut delay = retry_pause(&pod.node, failures, is_updating);
            // The host guard would mistake a long backoff for a lost connection.
            if is_updating && guard_link::is_armed(host) {
                delay = delay.min(guard_link::CONTACT_INTERVAL);
            }
            pause = Pause::fixed(delay);
            failures += 1;
        }
    }

    crash::record_run(host, false);
    Ok(updates_disabled(&client, &mut changes, deleted).await)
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
                kubernetes::describe_api_error(&e)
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

#[cfg(test)]
mod tests {
    use super::*;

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
