//! The host guard, a systemd service that rolls back an unverified update if the host receives no
//! heartbeat from the controller. If the update appears to have deleted only the rules or routes of
//! k3s, the guard first restarts k3s.
//!
//! The guard needs neither Kubernetes nor the network. The rollback runs in the guard's own process,
//! because the update may also have broken D-Bus.

use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use system::{Context as _, Error, Machine, Result};
use tokio::time::Instant;
use updates_api::api::{RecordState, RollbackRecord, RollbackTrigger, TrialBootState};
use updates_api::{BootId, TransactionId};
use updates_packages::FindManager;
use updates_packages::rollback::boot_id;

use super::guard_link::{CONTACT_INTERVAL, Contact, GuardOrders, read_stop};
use super::k3s_restart::{self, RestartCause};
use super::{kernel, rollback};
use crate::host::{observe_tasks, stop_task};
use crate::host_command::{REBOOT_TIMEOUT, run_host_command};
use crate::node_runtime::{K3sHost, NodeRuntime, describe_node, kubelet_client, reconnect};
use crate::state_dir::StateDir;
use crate::task::{TaskUnit, host_uptime};

/// The time for which k3s can restore its rules and routes before the guard restarts k3s. The value
/// is below the shortest `timeouts.verify`.
const RESTART_DELAY_SECONDS: u32 = 30;
/// The time after a restart of k3s in which the update agent can reconnect, and no rollback starts.
const RECONNECT_TIMEOUT: SignedDuration = SignedDuration::from_secs(90);

/// The state of the node, as the kubelet's credentials show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeState {
    Unknown,
    Cordoned,
    Schedulable,
}

/// The facts from which the guard decides. All durations are uptimes of the host.
#[derive(Debug, Clone)]
struct Situation {
    uptime: SignedDuration,
    /// The start of the guard, or the last time at which the host was being changed.
    idle_since: SignedDuration,
    /// `None` if the update agent has not reached the API in this boot.
    contact: Option<Contact>,
    node: NodeState,
    /// The last state of the node that was not `Unknown`.
    last_known_node: NodeState,
    /// The time since which `node` has always been known. `None` if `node` is `Unknown`.
    node_known_since: Option<SignedDuration>,
    /// True if the routes to the pods of other nodes have disappeared since the start of the guard.
    has_lost_routes: bool,
    /// False if only a reboot may restart Kubernetes on this node.
    is_restartable: bool,
    /// The time at which k3s was restarted in this boot, since the last change of the packages.
    k3s_restarted_at: Option<SignedDuration>,
    trial_boot: Option<TrialBootState>,
    /// The updates whose rollback the other fields describe.
    updates: Vec<TransactionId>,
    rollback: RecordState,
    /// True if the host has not rebooted since the packages were restored.
    restored_in_this_boot: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GuardAction {
    StopTrialBootTimer,
    /// Records whether the only server's API has failed to start with the kernel on trial.
    RecordApiFailure(bool),
    RestartK3s,
    RollBack(RollbackTrigger),
    Reboot,
}

fn next_action(orders: &GuardOrders, now: &Situation) -> Option<GuardAction> {
    let limits = orders.limits;
    let has_waited = |since: SignedDuration, seconds: u32| {
        now.uptime.saturating_sub(since.max(now.idle_since))
            >= SignedDuration::from_secs(seconds.into())
    };

    // The timer of the trial returns the host to the previous kernel first.
    if now.trial_boot == Some(TrialBootState::Running) {
        let is_stopped = now.contact.as_ref().is_some_and(|c| c.is_stopped);
        if now.node == NodeState::Schedulable || is_stopped {
            return Some(GuardAction::StopTrialBootTimer);
        }
        let never_started = now.last_known_node == NodeState::Unknown && now.contact.is_none();
        let has_failed = limits.only_server
            && never_started
            && has_waited(now.idle_since, limits.trial_boot_seconds / 2);
        return Some(GuardAction::RecordApiFailure(has_failed));
    }

    let is_lost = |last: Option<SignedDuration>| match last {
        Some(last) => has_waited(last, limits.guard_seconds),
        // The whole boot has passed without the API, so only the restarted services need time.
        None if now.restored_in_this_boot => has_waited(now.idle_since, limits.guard_seconds / 4),
        // The newest update is ruled out, after two or three boots without the API.
        None if !orders.updates.is_empty() && now.updates == orders.earlier => {
            has_waited(now.idle_since, limits.guard_seconds)
        }
        // k3s, the update agent and the controller need additional time to start after a boot.
        None => has_waited(now.idle_since, limits.trial_boot_seconds),
    };
    let contact = now.contact.as_ref();
    let is_api_lost = is_lost(contact.map(|contact| contact.api));
    let is_controller_lost = is_lost(contact.and_then(|contact| contact.heartbeat));
    let trigger = if limits.only_server && is_api_lost && now.node == NodeState::Unknown {
        RollbackTrigger::ApiFailed
    } else {
        RollbackTrigger::ConnectionLost
    };

    let may_reboot = orders.may_reboot && now.last_known_node != NodeState::Schedulable;

    // If the kubelet's credentials do not reach the API either, the rules of k3s are not the cause.
    let needs_restart = now.node_known_since.is_some_and(|since| {
        let is_agent_disconnected =
            contact.is_some_and(|contact| has_waited(contact.api, RESTART_DELAY_SECONDS));
        has_waited(since, RESTART_DELAY_SECONDS) && (is_agent_disconnected || now.has_lost_routes)
    });
    let may_restart =
        now.is_restartable && !orders.watched.is_empty() && now.k3s_restarted_at.is_none();
    let is_restarting = now
        .k3s_restarted_at
        .is_some_and(|at| now.uptime.saturating_sub(at) < RECONNECT_TIMEOUT);

    match now.rollback {
        // No process holds the lock, so the rollback was interrupted.
        RecordState::Running => Some(GuardAction::RollBack(trigger)),
        _ if is_restarting => None,
        RecordState::Available if orders.is_unverified && is_controller_lost => {
            Some(GuardAction::RollBack(trigger))
        }
        RecordState::Restored if now.restored_in_this_boot && is_api_lost && may_reboot => {
            Some(GuardAction::Reboot)
        }
        // The restart comes last, so that a refused restart does not delay a rollback.
        _ if needs_restart && may_restart => Some(GuardAction::RestartK3s),
        _ => None,
    }
}

/// Returns the updates that the guard may undo now. The earlier updates follow if the host has not reached
/// the API in a boot without the newest update.
fn current_updates<'a>(
    orders: &'a GuardOrders,
    records: &[RollbackRecord],
    boot: &BootId,
    has_contact: bool,
) -> &'a [TransactionId] {
    let (state, restored_in_this_boot) = combined_state(&orders.updates, records, boot);
    let is_ruled_out =
        orders.updates.is_empty() || state == RecordState::Restored && !restored_in_this_boot;

    if is_ruled_out && !has_contact {
        &orders.earlier
    } else {
        &orders.updates
    }
}

/// Returns the state of the rollback of several updates, and whether one of them was undone in `boot`.
fn combined_state(
    updates: &[TransactionId],
    records: &[RollbackRecord],
    boot: &BootId,
) -> (RecordState, bool) {
    use RecordState::{Available, Failed, Restored, Running, Unavailable};

    let own = || {
        records
            .iter()
            .filter(|record| updates.contains(&record.transaction))
    };

    // An update that is still available after a rollback in this boot is one that the host has refused.
    let restored_in_this_boot = own().any(|record| record.boot_id.as_ref() == Some(boot));
    let precedence = if restored_in_this_boot {
        [Running, Failed, Restored, Available]
    } else {
        [Running, Failed, Available, Restored]
    };

    let state = precedence
        .into_iter()
        .find(|state| own().any(|record| record.state == *state));
    (state.unwrap_or(Unavailable), restored_in_this_boot)
}

/// Runs the host guard until the update agent removes the guard.
///
/// # Errors
/// Fails if the instructions of the update agent cannot be read. Other errors are retried.
pub async fn run_guard(host: &K3sHost, find_manager: FindManager<'_>) -> Result<()> {
    let mut guard = Guard {
        k3s: host.discovered_or_recorded().await,
        runtime: describe_node(host).await,
        find_manager,
        state_dir: StateDir::of(host),
        idle_since: host_uptime(host),
        last_known_node: NodeState::Unknown,
        node_known_since: None,
        own_contact: None,
        had_pod_routes: false,
        has_requested_reboot: false,
        resumed: Vec::new(),
    };

    while let Some(orders) = GuardOrders::read(&guard.state_dir)? {
        if let Err(e) = Box::pin(guard.watch(&orders)).await {
            tracing::error!("{}", e.chain_with_hint());
        }
        tokio::time::sleep(CONTACT_INTERVAL).await;
    }
    Ok(())
}

/// Returns when the commands of `host` have made no progress for `timeout`.
async fn detect_hang(host: &Machine, timeout: Duration) -> Error {
    let mut before = host.progress_mark();
    let mut advanced = Instant::now();
    while advanced.elapsed() < timeout {
        tokio::time::sleep(CONTACT_INTERVAL).await;
        let mark = host.progress_mark();
        if mark.has_advanced_since(&before) {
            advanced = Instant::now();
        }
        before = mark;
    }

    Error::failed("the rollback stopped making progress")
        .hint("resume the rollback with `smartup updates rollback NODE`")
}

struct Guard<'a> {
    k3s: K3sHost,
    runtime: NodeRuntime,
    find_manager: FindManager<'a>,
    state_dir: StateDir,
    idle_since: SignedDuration,
    last_known_node: NodeState,
    node_known_since: Option<SignedDuration>,
    /// Replaces the contact of a silent update agent, unless the guard has seen that there is no emergency stop.
    own_contact: Option<Contact>,
    had_pod_routes: bool,
    has_requested_reboot: bool,
    /// The updates whose interrupted rollback this process has already resumed once.
    resumed: Vec<TransactionId>,
}

impl Guard<'_> {
    /// Observes the host once, and acts if necessary.
    async fn watch(&mut self, orders: &GuardOrders) -> Result<()> {
        self.had_pod_routes |= k3s_restart::has_pod_routes(&self.k3s) == Some(true);

        let query = tokio::time::timeout(CONTACT_INTERVAL, self.query_node(&orders.node));
        let node = query.await.ok().flatten().unwrap_or(NodeState::Unknown);
        if node == NodeState::Unknown {
            self.node_known_since = None;
        } else {
            self.last_known_node = node;
            self.node_known_since.get_or_insert(host_uptime(&self.k3s));
        }

        self.read_unreported_stop(node).await?;

        let Some(_lock) = rollback::try_lock(&self.k3s)? else {
            self.idle_since = host_uptime(&self.k3s);
            return self.stop_hung_task().await;
        };
        // The query can take seconds.
        if GuardOrders::read(&self.state_dir)?.as_ref() != Some(orders) {
            return Ok(());
        }

        let mut now = self.observe(orders, node)?;
        now.contact = self.own_contact.clone().or(now.contact);

        let result = match next_action(orders, &now) {
            Some(GuardAction::StopTrialBootTimer) => {
                tracing::warn!(
                    "stopping the timer of the trial boot, because the node is schedulable or updates are stopped"
                );
                updates_boot::disarm(&self.k3s).await
            }
            Some(GuardAction::RecordApiFailure(has_failed)) => {
                return kernel::record_api_failure(&self.k3s, has_failed);
            }
            // Neither a restart nor its failure resets the time until the rollback.
            Some(GuardAction::RestartK3s) => {
                let cause = RestartCause::current(&self.k3s, &orders.watched)?;
                return k3s_restart::restart(&self.k3s, cause).await;
            }
            Some(GuardAction::RollBack(trigger)) if self.resumed != now.updates => {
                if now.rollback == RecordState::Running {
                    self.resumed.clone_from(&now.updates);
                }

                for update in &now.updates {
                    tracing::warn!("rolling back update {update} without the controller");
                }

                let timeout = Duration::from_secs(orders.limits.trial_boot_seconds.into());
                tokio::select! {
                    biased;
                    result = rollback::roll_back(&self.k3s, self.find_manager, &orders.rules, &now.updates, trigger, false) => result,
                    error = detect_hang(&self.k3s, timeout) => Err(error),
                }
            }
            Some(GuardAction::Reboot) if !self.has_requested_reboot => self.reboot(orders).await,
            _ => return Ok(()),
        };

        self.idle_since = host_uptime(&self.k3s);
        result
    }

    fn observe(&self, orders: &GuardOrders, node: NodeState) -> Result<Situation> {
        let boot = boot_id(&self.k3s)?;
        let records = rollback::records(&self.k3s)?;
        let contact = Contact::read(&self.state_dir)?;
        let updates = current_updates(orders, &records, &boot, contact.is_some());
        let (rollback, restored_in_this_boot) = combined_state(updates, &records, &boot);
        let cause = RestartCause::of(&orders.watched, &records, &boot);

        Ok(Situation {
            uptime: host_uptime(&self.k3s),
            idle_since: self.idle_since,
            contact,
            node,
            last_known_node: self.last_known_node,
            node_known_since: self.node_known_since,
            has_lost_routes: self.had_pod_routes
                && k3s_restart::has_pod_routes(&self.k3s) == Some(false),
            is_restartable: !self.runtime.has_upgrade_tool(),
            k3s_restarted_at: k3s_restart::restarted_at(&self.state_dir, &cause)?,
            trial_boot: kernel::trial_boot(&self.k3s)?.map(|trial_boot| trial_boot.state),
            updates: updates.to_vec(),
            rollback,
            restored_in_this_boot,
        })
    }

    async fn kubelet_client(&self) -> Result<kube::Client> {
        kubelet_client(&self.k3s, &self.runtime, None).await
    }

    /// Reads the emergency stop while the update agent is silent. Without the API, the last result stays, so the host
    /// protects itself after the usual time.
    async fn read_unreported_stop(&mut self, node: NodeState) -> Result<()> {
        let uptime = host_uptime(&self.k3s);
        let has_agent = Contact::read(&self.state_dir)?.is_some_and(|last| {
            uptime.saturating_sub(last.api).unsigned_abs() <= CONTACT_INTERVAL * 2
        });

        if has_agent {
            self.own_contact = None;
        } else if node != NodeState::Unknown {
            let is_stopped = self.query_stop().await.inspect_err(|e| {
                tracing::error!("postponing any rollback: {}", e.chain_with_hint());
            });
            self.own_contact = Contact::of_stop(is_stopped.ok(), uptime);
        }
        Ok(())
    }

    async fn query_stop(&self) -> Result<bool> {
        let context = "cannot read the emergency stop from the UpdateManager";
        let query = async {
            read_stop(self.kubelet_client().await?)
                .await
                .context(context)
        };
        tokio::time::timeout(CONTACT_INTERVAL, query)
            .await
            .context(context)?
    }

    async fn query_node(&self, name: &str) -> Option<NodeState> {
        let client = self.kubelet_client().await.ok()?;
        let node = Api::<Node>::all(client).get(name).await.ok()?;

        Some(match node.spec?.unschedulable {
            Some(true) => NodeState::Cordoned,
            _ => NodeState::Schedulable,
        })
    }

    /// Stops a hung installation, in case the installation has also stopped the update agent.
    async fn stop_hung_task(&self) -> Result<()> {
        let host = reconnect(&self.k3s);
        let [update, _] = observe_tasks(&host).await?;
        let update = update.as_snapshot();

        if update.is_running()
            && update
                .task
                .is_some_and(|task| update.is_hanging(task, host_uptime(&self.k3s)))
        {
            stop_task(&host, TaskUnit::Update).await?;
        }
        Ok(())
    }

    async fn reboot(&mut self, orders: &GuardOrders) -> Result<()> {
        let manager = (self.find_manager)(&self.k3s).ok();
        // A mount that is manual or unreachable must not prevent the last attempt at a recovery.
        let skipped = &orders.rules.skip_boot_checks;
        let blocker =
            updates_packages::reboot_blocker(&self.k3s, manager.as_deref(), &[], skipped).await?;
        let obstacle = blocker
            .or(self.k3s.systemd.reboot_inhibitor().await)
            .or(kernel::quorum_obstacle(&self.k3s).await);
        if let Some(reason) = obstacle {
            return Err(Error::refused(format!(
                "cannot reboot the host after the rollback: {reason}"
            )));
        }

        tracing::warn!("rebooting, because the API is still unreachable after the rollback");
        match &orders.rules.reboot_command {
            Some(command) => run_host_command(&self.k3s, command, REBOOT_TIMEOUT).await?,
            None => self.k3s.systemd.reboot().await?,
        }
        self.has_requested_reboot = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
