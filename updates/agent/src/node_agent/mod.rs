//! One reconciliation of a host with its `NodeUpdate`.

mod checks;
mod reading;
mod status;
mod stop;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::Api;
use system::{Machine, Result};
use tokio::sync::watch;
use tokio::time::Instant;
use updates_api::api::{NodeUpdate, NodeUpdateStatus, Phase, RebootNeed, UpdateTransaction};
use updates_api::{BootId, names};
use updates_packages::rollback::boot_id;
use updates_runtime::{ClusterClients, PodContext};

use self::reading::{HostCache, HostReading, WorkId, requested_work};
use crate::next_step::{AgentStep, HostAction, ProgressReport, next};
use crate::node_runtime::watch::NodeFacts;
use crate::node_runtime::{K3sHost, connect};
use crate::pacing::{Pause, ReconcileEffect, ReconcileSummary};
use crate::recovery::guard_link;
use crate::report::FoundListings;
use crate::services::ServiceState;
use crate::task::{HostTask, host_uptime};
use crate::update_check::{CheckHistory, HostFingerprint};
use crate::{crash, history, host};

pub(super) use self::status::ReportMetrics;

pub(super) struct ReconcileResult {
    /// The `NodeUpdate` status that the update agent must write, or `None` if no write is needed.
    pub status: Option<NodeUpdateStatus>,
    /// The pause before the update agent's next reconciliation.
    pub pause: Pause,
}

/// The in-memory state of the update agent. Losing this state is safe, because all essential state
/// is stored in the API or on the host's disk.
pub(super) struct NodeAgent {
    api: Api<NodeUpdate>,
    clients: ClusterClients,
    pod: PodContext,
    host: K3sHost,
    /// The host with a working connection to systemd and with its k3s installation.
    connected: Option<K3sHost>,
    facts: watch::Receiver<NodeFacts>,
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
    /// Creates the state, and records on the host that the update agent is running.
    pub(super) fn new(
        api: Api<NodeUpdate>,
        clients: ClusterClients,
        pod: &PodContext,
        host: &K3sHost,
        facts: watch::Receiver<NodeFacts>,
    ) -> Self {
        Self {
            api,
            clients,
            pod: pod.clone(),
            host: host.clone(),
            connected: None,
            facts,
            cache: HostCache::default(),
            checks: CheckHistory::default(),
            found: None,
            reboot: None,
            stuck: None,
            last_action: None,
            contact_checked: None,
            crashed_at: crash::record_run(host, true),
        }
    }

    /// Waits until the pause times out or the set of running task units changes.
    pub(super) async fn wait(&self, pause: Pause) {
        match (&self.connected, pause.running_tasks) {
            (Some(host), Some(running)) => {
                let _ =
                    tokio::time::timeout(pause.timeout, host::wait_for_task_change(host, running))
                        .await;
            }
            _ => tokio::time::sleep(pause.timeout).await,
        }
    }

    /// Passes the controller's heartbeats and the emergency stop to the host guard. An idle watch does
    /// not prove a connection.
    pub(super) async fn signal_contact(&mut self, object: &NodeUpdate) {
        let is_due = self
            .contact_checked
            .is_none_or(|at| at.elapsed() >= guard_link::CONTACT_INTERVAL);
        if !is_due || object.spec.transaction.is_none() || !guard_link::is_armed(&self.host) {
            return;
        }

        if let Ok(current) = self.api.get(&self.pod.node).await {
            let renewed = self.leader_renewal().await;
            let is_stopped = match &current.spec.transaction {
                Some(t) if guard_link::may_act(&self.host, &current, renewed) => {
                    let is_stopped = self.is_stopped(t).await.inspect_err(|e| {
                        tracing::warn!(
                            "postponing any rollback: cannot read the emergency stop: {}",
                            kubernetes::describe_api_error(e)
                        );
                    });
                    is_stopped.ok()
                }
                _ => Some(false),
            };
            if let Err(e) = guard_link::record_contact(&self.host, &current, renewed, is_stopped) {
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
                kubernetes::describe_api_error(e)
            );
        });
        Some(lease.ok()?.spec?.renew_time?.0)
    }

    /// Observes the host, runs the next step, and returns the status to report.
    pub(super) async fn reconcile(&mut self, object: &NodeUpdate) -> Result<ReconcileResult> {
        // The connection is dropped after an error, so that the next reconciliation reconnects.
        let mut host = match self.connected.take() {
            Some(host) => host,
            None => connect(&self.host).await?,
        };
        let facts = self.facts.borrow().clone();
        let reading =
            HostReading::observe(&host, facts, &self.clients, object, &mut self.cache).await?;

        let [update, check] = reading.tasks();
        self.record_check_result(&host, object, &check, &reading.boot, reading.now)?;
        self.record_reboot_need(&update, &reading.boot);

        if let Some(t) = &object.spec.transaction
            && t.phase() == Phase::Finalizing
            && t.host_modified()
            && (!t.packages.is_empty() || t.has_rollback())
        {
            self.checks.expire_listing(&t.id, t.started_at.0, || {
                HostFingerprint::of_host(&host, &object.spec.host, &reading.facts.runtime)
            });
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
                let is_stopping = host.systemd.is_stopping().await.ok();
                guard_error = guard_link::error_to_report(object, &e, is_stopping);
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
            self.due_report(object, &reading, report.as_ref(), guard_error.as_deref())?;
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

        if action.disturbs_host()
            && let Some(transaction) = &object.spec.transaction
            && let Some(report) = self.obey_stop(transaction, reading).await
        {
            return (Ok(false), Some(report));
        }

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
                let rollback_optional =
                    transaction.map_or_default(|t| t.rollback_optional.iter().cloned().collect());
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
                        rollback_optional,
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
                    kubernetes::describe_api_error(&e)
                );
                false
            }
        }
    }
}
