//! The node agent: says in its node's `NodeUpdate` how the node stands, does to its host what the
//! `NodeUpdate` asks, and holds back the host's own automatic updates.

mod host;
mod host_command;
mod next_step;
mod outdated_services;
mod pacing;
mod packet_filters;
mod processes;
mod report;
mod restart_policy;
mod services;
mod snapshots;
mod state_dir;
mod task;
mod task_runner;
mod update_check;
mod vip;

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::time::{Duration, Instant};

use engine::{Context as _, ErrorKind, Result};
use futures::{Stream, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use updates::api::{
    DownloadProgress, Installer, NodeUpdate, NodeUpdateStatus, Phase, RebootNeed, UpdateListing,
    UpdateTransaction,
};
use updates::{BootId, TransactionId, diff_patch, names};

use self::host::{HeldUnit, HostHandle, storage_services};
use self::next_step::{
    AgentStep, FloatingAddress, HostAction, Observed, ProgressReport, TaskState, TaskUnitSnapshot,
    download_progress, installed_at, last_download, next, refused_part, report_stuck,
};
use self::pacing::{Pause, TurnEffect, TurnSummary};
use self::report::{FoundListings, HostObservation, ReportInput, status_due, status_with_report};
use self::services::{ServiceState, critical_services, failed_services};
use self::state_dir::{ServicesBefore, StateDir};
use self::task::{
    CheckResult, FoundUpdate, HostTask, TaskKind, TaskOutput, TaskResult, host_uptime, shorten_text,
};
use self::update_check::{
    BegunCheck, CheckHistory, CheckRequest, HostFingerprint, forget_old, update_listing, with_k3s,
};
use self::vip::{ServerAddress, VipProbe};
use crate::auto_updates::{self, AutoUpdateHold};
use crate::client::ClusterClients;
use crate::health_server::{HEARTBEAT_INTERVAL, Heartbeat, metrics_registry, time_metric};
use crate::{AGENTS, PodContext};

pub use self::task::TaskUnit;
pub use self::task_runner::{K3sTask, run_task};

/// Number of times, once a second, that an agent that ends asks whether all do: the kubelet leaves
/// it ten seconds.
const ASKED: u8 = 5;
/// Time to wait after a report that the API did not take.
const RETRY: Duration = Duration::from_secs(5);

/// Does what is asked and reports, until it is told to stop.
///
/// # Errors
/// When this is no pod, or its port is taken; everything else is tried again.
pub async fn run_agent(pod: &PodContext, stop: &CancellationToken) -> Result<()> {
    let clients = ClusterClients::in_cluster()?;
    let mut registry = metrics_registry();
    let metrics = ReportMetrics::register(&mut registry);
    let heartbeat = Heartbeat::new(registry, &pod.version);
    heartbeat.serve().await?;
    tracing::info!(
        node = pod.node,
        version = pod.version,
        "update agent started"
    );

    let watched = Api::<NodeUpdate>::namespaced(clients.watching, names::NAMESPACE);
    let client = clients.asking;
    let api = Api::<NodeUpdate>::namespaced(client.clone(), names::NAMESPACE);
    let mut changes = std::pin::pin!(watcher::watch_object(watched, &pod.node).default_backoff());
    let mut agent = NodeAgent {
        api: api.clone(),
        pod: pod.clone(),
        host: None,
        checks: CheckHistory::default(),
        found: None,
        reboot: None,
        stuck: None,
        last_action: None,
    };
    let mut object: Option<NodeUpdate> = None;
    // whether the watch says that there is none
    let mut deleted = false;
    let (mut pause, mut failures) = (Pause::fixed(HEARTBEAT_INTERVAL), 0);
    let root = HostHandle::root_path();
    let mut hold = AutoUpdateHold::on_host(&root);
    loop {
        // also while the API is away
        heartbeat.beat();
        // nobody knows yet who installs where nothing is asked of the node
        match object.as_ref().map(|asked| asked.spec.host.installer) {
            None => {}
            Some(Installer::Smartup) => hold_auto_updates(&mut hold).await,
            Some(Installer::Host) => release_auto_updates(&root).await,
        }
        tokio::select! {
            () = stop.cancelled() => break,
            change = changes.next() => match change {
                Some(Ok(now)) => (deleted, object) = (now.is_none(), now),
                Some(Err(e)) => {
                    tracing::warn!("cannot watch the NodeUpdate of this node: {e}");
                    continue;
                }
                None => {
                    let what = "the watch on the NodeUpdate of this node closed unexpectedly";
                    return Err(engine::Error::failed(what));
                }
            },
            () = agent.wait(pause) => {}
        }
        pause = Pause::fixed(HEARTBEAT_INTERVAL);
        let Some(asked) = &object else { continue };
        let status = match agent.take_turn(asked).await {
            Ok(turn) => {
                pause = turn.pause;
                if turn.status.is_none() {
                    heartbeat.set_ready();
                }
                turn.status
            }
            Err(e) => {
                tracing::error!("{}", e.chain());
                pause = Pause::fixed(RETRY);
                agent.report_turn_error(asked, &e)
            }
        };
        let Some(status) = status else { continue };
        if let Some(now) = agent.send_report(asked, &status, &metrics).await? {
            object = Some(now);
            failures = 0;
            heartbeat.set_ready();
        } else {
            pause = Pause::fixed(retry_pause(failures));
            failures += 1;
        }
    }
    if updates_disabled(&client, &mut changes, deleted).await {
        release_host(&root).await
    } else {
        Ok(())
    }
}

/// Pause after a report that the API did not take, with so many in a row before it: doubled each
/// time, up to 80 s, and up to twice as long by chance. Thousands of agents must not come back all
/// at once to an API that has just come back itself.
fn retry_pause(failures: u32) -> Duration {
    let pause = RETRY * 2_u32.pow(failures.min(4));
    // the standard library's own chance, with which it seeds its maps
    let chance = RandomState::new().hash_one(failures) % 1000;
    pause + pause * u32::try_from(chance).unwrap_or_default() / 1000
}

/// Counters of the agent's reports, for Prometheus.
struct ReportMetrics {
    reports: Counter<u64>,
    failures: Counter<u64>,
    last: Gauge,
}

impl ReportMetrics {
    fn register(registry: &mut Registry) -> Self {
        let (reports, failures) = (Counter::<u64>::default(), Counter::<u64>::default());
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

/// Holds back the automatic updates of the host that are new since the last time.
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

/// Lets the host update itself, if it was held back.
async fn release_auto_updates(root: &Path) {
    match auto_updates::release_services(root).await {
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

/// Ends the agent's work on this host: smart updates are disabled.
async fn release_host(root: &Path) -> Result<()> {
    let left = match HostHandle::connect().await {
        Ok(host) => host.leave_host().await,
        Err(e) => Err(e),
    };
    let released = auto_updates::release_services(root).await?;
    tracing::info!(
        "re-enabled the host's automatic updates, because smart updates are disabled: [{}]",
        released.join(", ")
    );
    left
}

/// True if the agents of all nodes are to go, and not just this pod, as for an upgrade. Where the
/// API does not say, they stay.
async fn updates_disabled<E>(
    client: &Client,
    changes: &mut (impl Stream<Item = Result<Option<NodeUpdate>, E>> + Unpin),
    mut deleted: bool,
) -> bool {
    for _ in 0..ASKED {
        match Api::<DaemonSet>::namespaced(client.clone(), names::NAMESPACE)
            .get_metadata(AGENTS)
            .await
        {
            Ok(agents) => return agents.metadata.deletion_timestamp.is_some(),
            Err(kube::Error::Api(status)) if is_disabled(status.code, deleted) => return true,
            Err(e) => tracing::warn!(
                "cannot check whether smart updates are disabled: {}",
                k3s::describe_api_error(&e)
            ),
        }
        // a watch that was begun goes on without rights
        let news = async {
            while let Some(change) = changes.next().await {
                if let Ok(now) = change {
                    deleted = now.is_none();
                }
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), news).await;
    }
    false
}

/// True if that the API does not show the agents' `DaemonSet`, but this HTTP status, says that
/// smart updates are disabled.
///
/// With `kubectl delete -f` the agents' account and role go first, but so does the node's
/// `NodeUpdate`. That rights are missing says nothing by itself: so it is with a pod that was
/// deleted by force, and an API server that starts.
fn is_disabled(code: u16, deleted: bool) -> bool {
    code == 404 || (deleted && matches!(code, 401 | 403))
}

/// Reading of the host on which a turn is decided.
struct HostReading {
    now: Timestamp,
    boot: BootId,
    units: [HeldUnit; 2],
    services: Vec<ServiceState>,
    storage_services: Vec<String>,
    /// The services that ran before the transaction began.
    before: Option<ServicesBefore>,
    /// Those of them that do not run now, with how they are.
    stopped: Vec<String>,
    vip: Option<VipProbe>,
    api_endpoint: Option<String>,
    floating: FloatingAddress,
    /// True if the agent made the host give the floating address away.
    vip_released: bool,
}

impl HostReading {
    async fn take(host: &HostHandle, object: &NodeUpdate) -> Result<Self> {
        let (boot, now) = (HostHandle::boot_id()?, Timestamp::now());
        let transaction = object.spec.transaction.as_ref();
        let storage_services = storage_services(&HostHandle::root_path());
        let (units, services) = host
            .observe_tasks(&critical_services(&object.spec.host, &storage_services))
            .await?;
        let before = host
            .state_dir
            .services_before()?
            .filter(|b| transaction.is_some_and(|t| t.id == b.transaction));
        let stopped = match &before {
            Some(before) => host.unmet_services(&before.services, &services).await?,
            None => Vec::new(),
        };
        let (vip, api_endpoint) = match HostHandle::server_address()? {
            Some(ServerAddress::Vip(vip)) => (Some(vip), None),
            Some(ServerAddress::Endpoint(url)) => (None, Some(url)),
            None => (None, None),
        };
        let floating = match &vip {
            Some(vip) if transaction.is_some_and(|t| t.phase == Phase::ReleasingVip) => {
                vip.locate_vip(&HostHandle::network_path()).await?
            }
            _ => FloatingAddress::None,
        };
        let vip_released = host.state_dir.gave_vip_away();
        Ok(Self {
            now,
            boot,
            units,
            services,
            storage_services,
            before,
            stopped,
            vip,
            api_endpoint,
            floating,
            vip_released,
        })
    }

    /// The tasks that change the host, and those that look for updates.
    fn tasks(&self) -> [TaskUnitSnapshot<'_>; 2] {
        self.units.each_ref().map(HeldUnit::as_held)
    }

    fn observed<'a>(&'a self, object: &'a NodeUpdate, checks: &CheckHistory) -> Observed<'a> {
        let [update, look] = self.tasks();
        Observed {
            now: self.now,
            uptime: host_uptime(),
            boot: &self.boot,
            transaction: object.spec.transaction.as_ref(),
            download: object.spec.download.as_ref(),
            rules: &object.spec.host,
            listing_stale: checks.may_lag(installed_at(&update)),
            update,
            look,
            services_noted_for: self.before.as_ref().map(|b| &b.transaction),
            floating: self.floating,
            vip_released: self.vip_released,
            stopped_services: &self.stopped,
        }
    }

    fn has_vip(&self, object: &NodeUpdate) -> Result<bool> {
        Ok(match self.floating {
            FloatingAddress::Here => true,
            FloatingAddress::Elsewhere => false,
            // until somebody else has it
            FloatingAddress::Lost => object.status.as_ref().is_some_and(|s| s.has_vip),
            FloatingAddress::None => self
                .vip
                .as_ref()
                .map(|v| v.is_here(&HostHandle::network_path()))
                .transpose()?
                .unwrap_or(false),
        })
    }
}

/// Result of a turn.
struct TurnResult {
    /// The status that is to be written.
    status: Option<NodeUpdateStatus>,
    /// The pause before the next turn.
    pause: Pause,
}

/// The work that the spec requests: the ID and the phase of a transaction, or the ID of a download.
type WorkId = (TransactionId, Option<Phase>);

fn requested_work(object: &NodeUpdate) -> Option<WorkId> {
    match (&object.spec.transaction, &object.spec.download) {
        (Some(transaction), _) => Some((transaction.id.clone(), Some(transaction.phase))),
        (None, download) => download.as_ref().map(|request| (request.id.clone(), None)),
    }
}

/// Knowledge of an agent about its host. It may be lost at any time: all that counts is in the API
/// or on the host's disk.
struct NodeAgent {
    api: Api<NodeUpdate>,
    pod: PodContext,
    host: Option<HostHandle>,
    checks: CheckHistory,
    found: Option<FoundListings>,
    /// In which boot, and how long after it, it was asked whether a reboot is needed.
    reboot: Option<(BootId, SignedDuration, RebootNeed)>,
    /// The work for which the host cannot be queried or changed, and the time of the first error.
    stuck: Option<(WorkId, Instant)>,
    /// The action that succeeded in the previous turn.
    last_action: Option<HostAction>,
}

impl NodeAgent {
    /// Waits until the pause has ended.
    async fn wait(&self, pause: Pause) {
        match (&self.host, pause.running_tasks) {
            (Some(host), Some(running)) => {
                let _ = tokio::time::timeout(pause.limit, host.wait_for_task_change(running)).await;
            }
            _ => tokio::time::sleep(pause.limit).await,
        }
    }

    /// Observes the host, decides on the next thing, does it, and reports.
    async fn take_turn(&mut self, object: &NodeUpdate) -> Result<TurnResult> {
        // one that fails is reached anew
        let host = match self.host.take() {
            Some(host) => host,
            None => HostHandle::connect().await?,
        };
        let reading = HostReading::take(&host, object).await?;
        let [update, look] = reading.tasks();
        self.record_check_result(&host, object, &look, &reading.boot, reading.now)?;
        self.take_reboot(&update, &reading.boot);
        let step = next(&reading.observed(object, &self.checks));
        let action = step.act.clone();
        let (done, say) = self.carry_out(&host, object, &reading, step).await;
        match &done {
            Ok(_) => self.stuck = None,
            Err(e) => tracing::error!("{}", e.chain()),
        }
        let status = self.due_report(object, &reading, say.as_ref())?;
        self.host = done.is_ok().then_some(host);
        let pause = Pause::after(TurnSummary {
            effect: self.record_action(action, matches!(done, Ok(true))),
            phase: object.spec.transaction.as_ref().map(|t| t.phase),
            outcome: say.map(|report| report.outcome),
            running_tasks: [update.is_running(), look.is_running()],
            awaits_check: self.checks.last.as_ref().is_some_and(|begun| !begun.taken),
        });
        Ok(TurnResult { status, pause })
    }

    /// Records the action of a turn, and returns its effect. An action that succeeds in consecutive
    /// turns has no effect, for example if the VIP remains after keepalived has stopped.
    fn record_action(&mut self, action: Option<HostAction>, succeeded: bool) -> TurnEffect {
        let effect = match action {
            Some(_) if !succeeded || action == self.last_action => TurnEffect::Stalled,
            _ if succeeded => TurnEffect::Advanced,
            _ => TurnEffect::Idle,
        };
        self.last_action = action.filter(|_| succeeded);
        effect
    }

    /// Runs the action of a step, or starts an update check if the step has no action. Returns
    /// whether anything was done, and the report for the controller.
    async fn carry_out(
        &mut self,
        host: &HostHandle,
        object: &NodeUpdate,
        reading: &HostReading,
        step: AgentStep,
    ) -> (Result<bool>, Option<ProgressReport>) {
        let AgentStep { act, say } = step;
        let Some(act) = act else {
            let [update, look] = reading.tasks();
            return (self.begin_check(host, object, &look, &update).await, say);
        };
        // what does not end is told by its silence
        let stops = matches!(act, HostAction::Stop(_));
        match self.act_on_host(host, object, act, &reading.services).await {
            Err(e) if !stops => {
                let say = requested_work(object).map(|work| self.report_stuck(work, &e));
                (Err(e), say)
            }
            Ok(false) if !stops => (Ok(false), say.map(ProgressReport::put_off)),
            done => (done, say),
        }
    }

    /// The status that is due after a step; None when the API has it already.
    fn due_report(
        &self,
        object: &NodeUpdate,
        reading: &HostReading,
        say: Option<&ProgressReport>,
    ) -> Result<Option<NodeUpdateStatus>> {
        let transaction = object.spec.transaction.as_ref();
        let [update, _] = reading.tasks();
        let seen = HostObservation {
            kernel: rustix::system::uname()
                .release()
                .to_string_lossy()
                .into_owned(),
            storage_services: reading.storage_services.clone(),
            can_roll_back: HostHandle::can_roll_back(),
            has_vip: reading.has_vip(object)?,
            api_endpoint: reading.api_endpoint.clone(),
            certificates_expire_at: k3s::vital_certificates_end(&HostHandle::root_path()),
            snapshots: snapshots::stored_snapshots(&HostHandle::root_path()),
            failed_services: failed_services(&reading.services),
            reboot: self
                .reboot
                .as_ref()
                .filter(|(of, ..)| *of == reading.boot)
                .map(|(.., need)| need.clone()),
            boot: reading.boot.clone(),
        };
        let downloaded = transaction.and_then(|t| last_download(t, &update));
        let refused = transaction.and_then(|t| refused_part(t, &update));
        let request = object.spec.download.as_ref();
        let download = request.filter(|_| transaction.is_none()).map(|request| {
            let progress = download_progress(request, &update);
            // Without a transaction, a report exists only if an action on the host has failed.
            match say {
                Some(error) => DownloadProgress {
                    outcome: error.outcome,
                    message: error.message.as_deref().map(shorten_text),
                    ..progress
                },
                None => progress,
            }
        });
        let news = ReportInput {
            version: &self.pod.version,
            seen: &seen,
            listings: self.found.as_ref(),
            say,
            downloaded,
            refused,
            download: download.as_ref(),
        };
        Ok(status_due(object, news, reading.now))
    }

    /// Sends a status; answers the object as it is now, or None when the API did not take it.
    async fn send_report(
        &self,
        asked: &NodeUpdate,
        status: &NodeUpdateStatus,
        metrics: &ReportMetrics,
    ) -> Result<Option<NodeUpdate>> {
        let patch = Patch::Merge(status_patch(asked, status)?);
        match self
            .api
            .patch_status(
                &self.pod.node,
                &PatchParams::apply(names::AGENT_MANAGER),
                &patch,
            )
            .await
        {
            Ok(now) => {
                tracing::info!(
                    kernel = status.kernel,
                    check = status.check,
                    "reported node status"
                );
                metrics.reports.inc();
                metrics.last.set(status.reported_at.0.as_second());
                Ok(Some(now))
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

    /// Reports work for which the host cannot be queried or changed.
    fn report_stuck(&mut self, work: WorkId, why: &engine::Error) -> ProgressReport {
        let earlier = self.stuck.take().filter(|(stuck, _)| *stuck == work);
        let since = earlier.map_or_else(Instant::now, |(_, since)| since);
        self.stuck = Some((work, since));
        report_stuck(&why.chain(), since.elapsed(), Timestamp::now())
    }

    /// The status where the host cannot be asked how it is.
    fn report_turn_error(
        &mut self,
        object: &NodeUpdate,
        why: &engine::Error,
    ) -> Option<NodeUpdateStatus> {
        let transaction = object.spec.transaction.as_ref()?;
        if transaction.phase == Phase::Installing {
            // what is being installed may be what took the host's bus away: that there is no sign
            // of it says the right thing
            let task = StateDir::in_root(&HostHandle::root_path())
                .read_task(TaskUnit::Update)
                .ok()
                .flatten();
            if task.is_some_and(|o| {
                o.transaction.as_ref() == Some(&transaction.id)
                    && matches!(o.action, TaskKind::Install { .. })
            }) {
                return None;
            }
        }
        let say = self.report_stuck(requested_work(object)?, why);
        status_with_report(object, &say, Timestamp::now())
    }

    /// Takes in what the last check has found.
    fn record_check_result(
        &mut self,
        host: &HostHandle,
        object: &NodeUpdate,
        look: &TaskUnitSnapshot<'_>,
        boot: &BootId,
        now: Timestamp,
    ) -> Result<()> {
        let Some(begun) = self.checks.last.as_mut().filter(|begun| !begun.taken) else {
            return Ok(());
        };
        let Some((task, stand)) = look.state().filter(|(task, _)| task.at == begun.at) else {
            return Ok(());
        };
        let looked = match stand {
            TaskState::Runs => return Ok(()),
            TaskState::Ended(TaskResult::Done(TaskOutput::Checked(looked))) => {
                self.reboot = Some((boot.clone(), task.uptime, looked.reboot.clone()));
                looked.clone()
            }
            TaskState::Ended(TaskResult::Failed(why)) => CheckResult::from_failure(why),
            TaskState::Ended(_) | TaskState::Died => {
                CheckResult::from_failure("the update check was interrupted")
            }
            TaskState::NotBegun => CheckResult::from_failure(&format!(
                "cannot start the update check (see `journalctl -u {}` on the node)",
                TaskUnit::Check.unit_name()
            )),
        };
        begun.taken = true;
        if !begun.listing {
            return Ok(());
        }
        let check = begun.check.clone();
        self.report_check(host, object, check, looked, now)
    }

    /// Says what a look has found.
    fn report_check(
        &mut self,
        host: &HostHandle,
        object: &NodeUpdate,
        check: String,
        looked: CheckResult,
        now: Timestamp,
    ) -> Result<()> {
        self.checks.failed = matches!(looked.packages, Some(Err(_)))
            || matches!(looked.patches, Some(Err(_)))
            || !looked.unreachable.is_empty();
        let before = object.status.as_ref();
        let mut seen = host.state_dir.first_seen()?;
        let seen_before = seen.clone();
        let packages = with_k3s(
            looked.packages,
            looked.certificates,
            object.spec.k3s.as_ref(),
        );
        let packages = packages.map(|found| UpdateListing {
            unreachable: looked.unreachable,
            ..update_listing(
                before.and_then(|b| b.packages.as_ref()),
                found,
                &mut seen,
                now,
            )
        });
        let patches = looked.patches.map(|found| {
            let found = found.map(|patches| patches.into_iter().map(FoundUpdate::from));
            update_listing(
                before.and_then(|b| b.patches.as_ref()),
                found,
                &mut seen,
                now,
            )
        });
        if !self.checks.failed {
            forget_old(&mut seen, now);
        }
        self.found = Some(FoundListings {
            check,
            packages,
            patches,
        });
        if seen == seen_before {
            Ok(())
        } else {
            host.state_dir.note_first_seen(&seen)
        }
    }

    /// Takes in what the last installation says about a reboot, where that is newer.
    fn take_reboot(&mut self, update: &TaskUnitSnapshot<'_>, boot: &BootId) {
        let Some((task, TaskState::Ended(TaskResult::Done(TaskOutput::Installed { reboot })))) =
            update.state()
        else {
            return;
        };
        let newer = self
            .reboot
            .as_ref()
            .is_none_or(|(of, uptime, _)| of != boot || *uptime < task.uptime);
        if task.boot == *boot && newer {
            self.reboot = Some((boot.clone(), task.uptime, reboot.clone()));
        }
    }

    /// Starts an update check if one is due, and stops a check that hangs. Returns true if a check
    /// was started.
    async fn begin_check(
        &mut self,
        host: &HostHandle,
        object: &NodeUpdate,
        look: &TaskUnitSnapshot<'_>,
        update: &TaskUnitSnapshot<'_>,
    ) -> Result<bool> {
        let (spec, now) = (&object.spec, Timestamp::now());
        if let Some((task, TaskState::Runs)) = look.state() {
            if host_uptime().saturating_sub(task.uptime) > update_check::LIMIT {
                tracing::warn!("the update check timed out, stopping it");
                host.stop_task(TaskUnit::Check).await?;
            }
            return Ok(false);
        }
        // A check would replace the repository metadata that the download uses.
        if update.running_download().is_some() {
            return Ok(false);
        }
        let installed = installed_at(update);
        let print = HostFingerprint::of_host(&HostHandle::root_path(), &spec.host);
        let phase = spec.transaction.as_ref().map(|t| t.phase);
        let asked = CheckRequest {
            phase,
            check: &spec.check,
            rules: &spec.host,
            print: &print,
            installed,
            now,
        };
        let Some(listing) = update_check::check_due(&self.checks, asked) else {
            return Ok(false);
        };
        host.discover_k3s().await;
        let begun = BegunCheck {
            at: now,
            check: spec.check.clone(),
            rules: spec.host.clone(),
            print,
            listing,
            taken: false,
        };
        let action = TaskKind::Check {
            listing,
            rules: Box::new(spec.host.clone()),
        };
        tracing::info!(listing, "checking for updates");
        let task = HostTask {
            at: now,
            boot: HostHandle::boot_id()?,
            uptime: host_uptime(),
            transaction: None,
            phase: None,
            progress_timeout: None,
            action,
        };
        if let Err(e) = host.give_task(TaskUnit::Check, task).await {
            // it is tried again with the next turn; what is known stays, and the API is told why it
            // is not known better
            if listing {
                let looked = CheckResult {
                    packages: Some(Err(shorten_text(&e.chain()))),
                    unreachable: Vec::new(),
                    patches: None,
                    certificates: None,
                    reboot: RebootNeed::default(),
                };
                self.report_check(host, object, spec.check.clone(), looked, now)?;
            }
            return Err(e);
        }
        if listing {
            self.checks.listed = Some((now, installed));
        }
        self.checks.last = Some(begun);
        Ok(true)
    }

    /// Acts on the host, and answers whether it did: what disturbs the host waits until the API
    /// says that it is still wanted.
    async fn act_on_host(
        &self,
        host: &HostHandle,
        object: &NodeUpdate,
        act: HostAction,
        services: &[ServiceState],
    ) -> Result<bool> {
        let transaction = object.spec.transaction.as_ref();
        if act.disturbs_host() && !self.is_still_wanted(transaction).await {
            return Ok(false);
        }
        tracing::info!(
            action = act.describe(),
            transaction = transaction.map(|t| t.id.as_str()),
            "running action"
        );
        match act {
            HostAction::NoteServices => {
                transaction.map_or(Ok(()), |t| host.note_services(&t.id, services))
            }
            HostAction::StartTask {
                unit,
                action,
                progress_timeout,
            } => {
                let (transaction, phase) = requested_work(object).unzip();
                host.give_task(
                    unit,
                    HostTask {
                        at: Timestamp::now(),
                        boot: HostHandle::boot_id()?,
                        uptime: host_uptime(),
                        transaction,
                        phase: phase.flatten(),
                        progress_timeout,
                        action,
                    },
                )
                .await
            }
            HostAction::Stop(unit) => host.stop_task(unit).await,
            HostAction::ReleaseVip => host.stop_keepalived().await,
            HostAction::RejoinVrrp => host.start_keepalived().await,
        }
        .map(|()| true)
    }

    /// Asks the API whether it still wants what the agent is about to do.
    async fn is_still_wanted(&self, transaction: Option<&UpdateTransaction>) -> bool {
        match self.api.get(&self.pod.node).await {
            Ok(object) => {
                let now = object.spec.transaction.as_ref();
                now.map(|t| (&t.id, t.phase)) == transaction.map(|t| (&t.id, t.phase))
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

/// The merge patch (RFC 7396) from the status that there is to this one: what is not there any more
/// has to be named.
fn status_patch(object: &NodeUpdate, status: &NodeUpdateStatus) -> Result<Value> {
    let before =
        serde_json::to_value(&object.status).context("cannot serialize the NodeUpdate status")?;
    let after = serde_json::to_value(status).context("cannot serialize the NodeUpdate status")?;
    Ok(json!({ "status": diff_patch(&before, &after).unwrap_or_else(|| json!({})) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_rights_alone_are_no_end() {
        assert!(is_disabled(404, false) && is_disabled(403, true) && is_disabled(401, true));
        assert!(
            [401, 403, 500, 503]
                .iter()
                .all(|code| !is_disabled(*code, false))
                && !is_disabled(500, true)
        );
    }
}
