//! Runs smartup's real processes as tasks: one for each running container and each running unit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use k3s::K3sHost;
use system::Result;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use updates_agent::{AgentHealth, TaskUnit};
use updates_api::{CaBundle, NotifyRequest};
use updates_controller::{Controller, DeliveryFailure, WebhookSender};
use updates_runtime::PodContext;

use super::cluster::Software;
use super::model::{Model, Shared};
use super::packages::Packages;
use crate::{HostId, NAMES, State};

/// The kubelet's first backoff after a container has exited.
const RESTART_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Id {
    /// The pod with this name, after this number of restarts.
    Container(String, u32),
    /// The unit with this name and this process ID.
    Unit(String, u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Controller,
    UpdateAgent,
    Guard,
    ExtendTrialBoot,
    Task(TaskUnit),
}

/// A process that must be running. The flag is true if the process has received `SIGTERM`.
type Desired = BTreeMap<(HostId, Id), (Command, bool)>;

/// A running process. Dropping the value kills the process.
struct Process {
    task: JoinHandle<Result<()>>,
    command: Command,
    stop: CancellationToken,
    is_alive: Arc<AtomicBool>,
}

impl Drop for Process {
    fn drop(&mut self) {
        self.is_alive.store(false, Ordering::Relaxed);
        self.task.abort();
    }
}

pub(super) struct Processes {
    shared: Shared,
    packages: Packages,
    running: BTreeMap<(HostId, Id), Process>,
}

impl Processes {
    pub fn new(shared: &Shared, packages: &Packages) -> Self {
        Self {
            shared: shared.clone(),
            packages: packages.clone(),
            running: BTreeMap::new(),
        }
    }

    /// Returns the hosts on which a unit runs smartup.
    pub fn busy_hosts(&self) -> impl Iterator<Item = HostId> {
        self.running
            .keys()
            .filter(|(_, id)| matches!(id, Id::Unit(..)))
            .map(|(host, _)| *host)
    }

    /// Returns true if a task unit is running on any host.
    pub fn has_task(&self) -> bool {
        self.running
            .values()
            .any(|process| matches!(process.command, Command::Task(_)))
    }

    /// Reports the exits to the kubelet and to systemd, and starts and stops processes as those
    /// models require. Returns true if a process has started or ended.
    pub fn sync(&mut self) -> bool {
        let before: Vec<_> = self.running.keys().cloned().collect();
        let desired = {
            let (mut model, mut state) = self.shared.lock();
            let wanted = desired(&model, &state);
            self.running.retain(|key, process| {
                let is_finished = process.task.is_finished();
                if is_finished && wanted.contains_key(key) {
                    let result = (&mut process.task)
                        .now_or_never()
                        .expect("the task has finished")
                        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
                    record_exit(
                        &mut model,
                        &mut state,
                        key,
                        result.err().map(|error| error.chain()).as_deref(),
                    );
                }
                !is_finished
            });
            desired(&model, &state)
        };

        self.running.retain(|key, _| desired.contains_key(key));
        for (key, (command, is_terminating)) in desired {
            if !self.running.contains_key(&key) {
                self.running.insert(key.clone(), self.spawn(&key, command));
            }
            if is_terminating {
                self.running[&key].stop.cancel();
            }
        }
        self.running.keys().ne(&before)
    }

    pub fn kill(&mut self, only_controllers: bool) {
        let (mut model, mut state) = self.shared.lock();
        self.running.retain(|key, process| {
            let is_killed = !only_controllers || process.command == Command::Controller;
            if is_killed {
                record_exit(&mut model, &mut state, key, Some("killed"));
            }
            !is_killed
        });
    }

    fn spawn(&self, (host, id): &(HostId, Id), command: Command) -> Process {
        let (stop, is_alive) = (CancellationToken::new(), Arc::new(AtomicBool::new(true)));
        if command == Command::Task(TaskUnit::Update) {
            let (mut model, state) = self.shared.lock();
            model.hosts.get_mut(host).unwrap().task_started = state.now;
        }

        let (Id::Container(name, _) | Id::Unit(name, _)) = id;
        let pod = PodContext {
            name: name.clone(),
            node: NAMES[*host].into(),
            version: env!("CARGO_PKG_VERSION").into(),
        };

        let main = self.main(*host, command, pod, stop.clone(), &is_alive);
        Process {
            task: tokio::task::spawn_local(main),
            command,
            stop,
            is_alive,
        }
    }

    /// Returns the future that `smartup operator COMMAND` runs.
    fn main(
        &self,
        host: HostId,
        command: Command,
        pod: PodContext,
        stop: CancellationToken,
        is_alive: &Arc<AtomicBool>,
    ) -> LocalBoxFuture<'static, Result<()>> {
        let world = &self.shared.world;
        let k3s = K3sHost::new(world.machine(host), world.connector(host));
        let clients = || super::api::clients(&self.shared, host, is_alive);
        let find_manager = self.packages.finder();

        match command {
            Command::Controller => {
                let controller = Controller::new(clients(), Arc::new(self.shared.clone()), pod);
                Box::pin(async move { controller.run(None, &stop).await })
            }
            Command::UpdateAgent => {
                let (clients, health) = (clients(), AgentHealth::new(&pod.version));
                Box::pin(async move {
                    Box::pin(updates_agent::run_agent(
                        &k3s, clients, &pod, &health, &stop,
                    ))
                    .await
                })
            }
            Command::Guard => {
                Box::pin(async move { updates_agent::run_guard(&k3s, &find_manager).await })
            }
            Command::ExtendTrialBoot => {
                Box::pin(async move { updates_agent::extend_trial_boot(&k3s).await })
            }
            Command::Task(unit) => {
                Box::pin(async move { host::run_update_task(k3s, &find_manager, unit).await })
            }
        }
    }
}

fn desired(model: &Model, state: &State) -> Desired {
    let mut desired = Desired::new();
    for (software, command) in [
        (Software::Controller, Command::Controller),
        (Software::UpdateAgent, Command::UpdateAgent),
    ] {
        if command == Command::Controller && model.lacks_controller {
            continue;
        }

        for pod in model
            .workloads
            .pods_with(software)
            .filter(|pod| pod.is_running())
        {
            let host = pod.host().unwrap();
            let is_terminating = (pod.is_deleted() && model.workloads.nodes[&host].is_connected)
                || state.hosts[host].machine.shutdown.is_some();
            desired.insert(
                (host, Id::Container(pod.name.clone(), pod.restarts)),
                (command, is_terminating),
            );
        }
    }

    for host in model.hosts.keys() {
        for (unit, pid, arguments) in state.operator_units(*host) {
            let command = match arguments {
                "guard" => Command::Guard,
                "extend-trial-boot" => Command::ExtendTrialBoot,
                "run-task update" => Command::Task(TaskUnit::Update),
                "run-task check" => Command::Task(TaskUnit::Check),
                other => panic!("no model handles smartup operator {other}"),
            };
            desired.insert((*host, Id::Unit(unit.clone(), pid)), (command, false));
        }
    }
    desired
}

fn record_exit(
    model: &mut Model,
    state: &mut State,
    (host, id): &(HostId, Id),
    error: Option<&str>,
) {
    match id {
        Id::Unit(unit, _) => state.process_exited(*host, unit, error),
        Id::Container(name, _) => {
            for pod in model
                .workloads
                .pods
                .iter_mut()
                .filter(|pod| pod.name == *name)
            {
                pod.stop_container(state.now + RESTART_DELAY);
            }
        }
    }
}

/// The administrator's chat, which accepts every notification.
#[async_trait]
impl WebhookSender for Shared {
    async fn send(
        &self,
        request: NotifyRequest,
        _: Option<&CaBundle>,
    ) -> Result<(), DeliveryFailure> {
        let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
        let text = body["text"].as_str().unwrap();

        let (mut model, state) = self.lock();
        model.observe_notification(&state, text);
        Ok(())
    }
}
