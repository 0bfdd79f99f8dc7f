//! Creates and forks worlds, advances their time, and runs operations in them.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use system::{Error, Result};
use tempfile::TempDir;

use crate::console::RecordingConsole;
use crate::disk::{Disk, Tree};
use crate::faults::{Injector, is_tracing};
use crate::k3s_model::k3s_binary;
use crate::{Cluster, HostId, K3S_VERSION, NAMES, NODES, SimHost, State, VIP, World, machine};

const CONFIG: &str = "\
apiVersion: smartup/v1alpha1
name: simulated
vip: 10.79.0.100
timeout: 2m
k3s:
  path: ./k3s
hosts:
  - {host: 10.79.0.11, role: server}
  - {host: 10.79.0.12, role: server}
  - {host: 10.79.0.13, role: server}
  - {host: 10.79.0.14, role: agent}
  - {host: 10.79.0.15, role: agent}
";

const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The ticks that pass at once while a run only polls. A Lease must still be renewed in time.
const IDLE_TICKS: u64 = 3;
/// The simulated time after which a run counts as hanging.
const RUN_TIMEOUT: Duration = Duration::from_hours(2);
/// The futures of the workstation and of a host are nested, and are large in a debug build.
const STACK_BYTES: usize = 16 << 20;

/// A frozen world.
pub(crate) struct Image {
    state: State,
    files: Tree,
}

impl Image {
    pub(crate) fn of(world: &World) -> Self {
        Self {
            state: world.state().clone(),
            files: Tree::read(world.directory.path()),
        }
    }

    pub(crate) fn start(&self) -> World {
        let world = World::with_state(self.state.clone());
        self.files.write(world.directory.path());
        for (host, name) in world.state().hosts.iter_mut().zip(NAMES) {
            host.disk = world.disk_named(name);
        }
        world
    }
}

impl World {
    fn with_state(state: State) -> Self {
        // smartup syncs every file that it writes, which takes no time in memory.
        let prefix = "smartup-simulation-";
        let directory =
            TempDir::with_prefix_in(prefix, "/dev/shm").or_else(|_| TempDir::with_prefix(prefix));
        Self {
            state: Arc::new(Mutex::new(state)),
            faults: Arc::default(),
            console: RecordingConsole::default(),
            directory: Arc::new(directory.unwrap()),
        }
    }

    /// Returns freshly installed hosts, and a cluster.yaml for three servers and two agent nodes.
    pub fn empty() -> Self {
        // A whole minute gives periodic events the same phase in every process.
        Self::empty_at(Timestamp::from_second(Timestamp::now().as_second() / 60 * 60).unwrap())
    }

    fn empty_at(now: Timestamp) -> Self {
        let world = Self::with_state(State {
            now,
            ..State::default()
        });
        world.workstation().write("cluster.yaml", CONFIG);
        world
            .workstation()
            .write_executable("k3s", k3s_binary(K3S_VERSION));

        for (host, (name, octet)) in NAMES.into_iter().zip(11..).enumerate() {
            world.state().hosts.push(SimHost {
                name: name.into(),
                address: [10, 79, 0, octet].into(),
                powered: false,
                is_isolated: false,
                disk: world.disk_named(name),
                machine: machine::MachineState::default(),
                k3s: None,
            });
            world.reinstall(host);
        }
        world
    }

    /// Returns a healthy cluster with a few workloads. `apply` builds the cluster once per process.
    pub fn cluster() -> Self {
        static APPLIED: LazyLock<Image> = LazyLock::new(|| {
            let world = World::empty();
            world.create_cluster();

            // In a cluster that is in use, every server has restarted.
            for host in NODES {
                world.state().forget_initial_cluster(host);
            }

            world.state().add_workloads();
            world.wait(60);
            world.assert_safe();
            Image::of(&world)
        });
        APPLIED.start()
    }

    /// Returns a cluster of `nodes` without workloads, which `apply` has created at `now`.
    pub(crate) fn with_nodes(nodes: &[HostId], now: Timestamp) -> Self {
        let world = Self::empty_at(now);
        for host in NODES.into_iter().filter(|host| !nodes.contains(host)) {
            let address = format!("{},", world.state().hosts[host].address);
            world.edit_config(|yaml| {
                yaml.split_inclusive('\n')
                    .filter(|line| !line.contains(&address))
                    .collect()
            });
        }

        world.create_cluster();
        world
    }

    fn create_cluster(&self) {
        if let Err(error) = self.run(Self::apply) {
            let (error, output) = (error.chain(), self.output());
            panic!("cannot create the cluster: {error}\n{output}");
        }
    }

    /// Returns an independent copy of the hosts and the workstation.
    #[must_use]
    pub fn fork(&self) -> Self {
        Image::of(self).start()
    }

    /// Locks the state. Release the lock before an `await`, and before another call to the world.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn disk(&self, host: HostId) -> Disk {
        self.disk_named(NAMES.get(host).unwrap_or(&"workstation"))
    }

    /// Returns the directory that contains cluster.yaml and the k3s binary.
    pub fn workstation(&self) -> Disk {
        self.disk_named("workstation")
    }

    fn disk_named(&self, name: &str) -> Disk {
        Disk(self.directory.path().join(name))
    }

    /// Replaces the text of cluster.yaml. Panics if `edit` changes nothing.
    pub fn edit_config(&self, edit: impl FnOnce(&str) -> String) {
        let before = self.workstation().read("cluster.yaml").unwrap();
        let after = edit(&before);
        assert_ne!(before, after, "the edit did not change cluster.yaml");
        self.workstation().write("cluster.yaml", after);
    }

    pub fn power_off(&self, host: HostId) {
        self.state().power_off(host);
    }

    /// Boots a host, unless the host is running. Services need a [`World::wait`] to become ready.
    pub fn power_on(&self, host: HostId) {
        self.state().power_on(host);
    }

    /// Erases a host and installs its operating system. The hostname and the address remain.
    pub fn reinstall(&self, host: HostId) {
        self.disk(host).remove("/");
        self.disk(host)
            .write("/home/user/notes", "a file of the user");

        let mut state = self.state();
        state.hosts[host].powered = true;
        state.hosts[host].k3s = None;
        state.hosts[host].machine = machine::MachineState::default();
        crate::network::install(&state.hosts[host].disk);
        machine::install(&mut state, host);
    }

    /// Lets simulated time pass between runs.
    pub fn wait(&self, seconds: u64) {
        let mut state = self.state();
        for _ in 0..seconds {
            state.tick();
        }
    }

    /// Runs an operation as a single smartup command. No task of the operation outlives the call.
    /// Panics if the run hangs, needs a missing model, or reaches none of the requested faults.
    pub fn run<T: Send>(
        &self,
        operation: impl AsyncFnOnce(&Self) -> Result<T> + Send,
    ) -> Result<T> {
        let (result, record) = self.run_recorded(operation);
        assert!(
            record.fired || record.armed.is_empty(),
            "the run did not reach the injected fault: {:?}",
            result.err()
        );
        result
    }

    /// Runs an operation that must succeed, and returns its changes in the format of a trace.
    pub fn changes_of(
        &self,
        operation: impl AsyncFnOnce(&Self) -> Result<()> + Send,
    ) -> Vec<String> {
        let (result, record) = self.run_recorded(operation);
        result.unwrap();

        record
            .passed
            .iter()
            .filter(|position| position.is_change)
            .map(ToString::to_string)
            .collect()
    }

    /// Runs an operation that must succeed and make no change, apart from temporary files.
    #[track_caller]
    pub fn assert_changes_nothing(&self, operation: impl AsyncFnOnce(&Self) -> Result<()> + Send) {
        let mut changes = self.changes_of(operation);
        // keepalived can only validate a config that is in a file.
        changes.retain(|change| !change.contains("write /run/smartup-keepalived-"));
        // The disk benchmark writes an unnamed file.
        changes.retain(|change| !change.contains("write /var/lib #"));
        assert_eq!(changes, [""; 0]);
    }

    pub(crate) fn run_recorded<T: Send>(
        &self,
        operation: impl AsyncFnOnce(&Self) -> Result<T> + Send,
    ) -> (Result<T>, Injector) {
        self.faults.lock().unwrap().traces = is_tracing();
        self.state().observed.clear();
        self.state().in_run = true;

        let result = on_large_stack(|| self.block_on(operation));
        if is_tracing() {
            println!(
                "=== end of the run: {:?}",
                result.as_ref().map(drop).map_err(Error::chain_with_hint)
            );
        }

        self.state().in_run = false;
        let unmodeled = std::mem::take(&mut self.state().unmodeled);
        assert!(unmodeled.is_empty(), "no model handles {unmodeled:?}");
        (result, std::mem::take(&mut self.faults.lock().unwrap()))
    }

    fn block_on<T>(&self, operation: impl AsyncFnOnce(&Self) -> Result<T>) -> Result<T> {
        let runtime = paused_runtime();
        let interrupted = self.faults.lock().unwrap().interrupted.clone();
        let clock = runtime.spawn(self.clone().run_clock());

        let result = tokio::task::LocalSet::new().block_on(&runtime, async {
            tokio::select! {
                biased;
                () = interrupted.cancelled() => None,
                ended = clock => panic!("the run hangs, or a model failed: {ended:?}"),
                result = Box::pin(operation(self)) => Some(result),
            }
        });
        match result {
            Some(result) if !interrupted.is_cancelled() => result,
            _ => Err(Error::failed("the run was interrupted")),
        }
    }

    /// Runs an operation that advances the time itself. No position is recorded until
    /// [`Self::take_record`] requests that.
    pub(crate) fn run_without_clock<T: Send>(
        &self,
        operation: impl AsyncFnOnce() -> T + Send,
    ) -> T {
        self.take_record(false);
        on_large_stack(|| {
            tokio::task::LocalSet::new().block_on(&paused_runtime(), Box::pin(operation()))
        })
    }

    /// Advances the models and the fault injector during a run.
    pub(crate) fn pass_seconds(&self, seconds: u64) {
        self.wait(seconds);
        self.faults.lock().unwrap().second += seconds;
    }

    /// Advances the time by whole ticks whenever all tasks wait. Shorter delays are rounded up,
    /// which saves most polls.
    async fn run_clock(self) {
        let idle = Duration::from_millis(1);
        let (mut second, mut passed) = (0, 0);
        while second < RUN_TIMEOUT.as_secs() {
            tokio::time::sleep(idle).await;

            let before = std::mem::replace(&mut passed, self.faults.lock().unwrap().passed.len());
            let ticks = if passed == before { IDLE_TICKS } else { 1 };
            second += ticks;
            self.pass_seconds(ticks);
            tokio::time::advance(Duration::from_secs(ticks).saturating_sub(idle)).await;
        }
    }
}

fn paused_runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap()
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, work)
            .unwrap()
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").finish_non_exhaustive()
    }
}

impl State {
    /// Advances all models by one second.
    pub(crate) fn tick(&mut self) {
        self.now += TICK_INTERVAL;
        self.clock_readings = 0;
        machine::tick(self);
        self.tick_k3s();
        self.tick_network();
    }

    /// Advances only the wall clock, as if all hosts were suspended.
    pub(crate) fn suspend(&mut self, duration: Duration) {
        self.now += duration;
        for host in &mut self.hosts {
            host.machine.suspended += duration;
        }
    }

    /// Returns the time that a process reads from its wall clock.
    pub(crate) fn read_clock(&mut self) -> Timestamp {
        self.clock_readings += u64::from(self.has_fine_clock);
        self.now + Duration::from_micros(self.clock_readings)
    }

    pub(crate) fn power_off(&mut self, host: HostId) {
        self.hosts[host].powered = false;
        self.hosts[host].k3s = None;
        machine::halt(self, host);
    }

    pub(crate) fn power_on(&mut self, host: HostId) {
        if !std::mem::replace(&mut self.hosts[host].powered, true) {
            machine::boot(self, host);
        }
    }

    /// Returns the newest cluster. Panics if no cluster exists.
    pub fn cluster(&self) -> &Cluster {
        self.clusters.last().expect("no cluster exists")
    }

    /// Returns the newest cluster for a change. Panics if no cluster exists.
    pub fn cluster_mut(&mut self) -> &mut Cluster {
        self.clusters.last_mut().expect("no cluster exists")
    }

    /// Returns the running host that receives the packets from the host `from` to `address`.
    pub fn host_at(&self, from: HostId, address: IpAddr) -> Option<HostId> {
        let host = if address.is_loopback() {
            Some(from)
        } else if address == VIP {
            self.vip_holder()
        } else if address == crate::OTHER_VIP {
            self.other_vip_holder()
        } else if address == crate::LOAD_BALANCER {
            self.load_balancer_backend()
        } else {
            self.hosts.iter().position(|host| host.address == address)
        };

        let is_isolated = |host: HostId| self.hosts.get(host).is_some_and(|host| host.is_isolated);
        let is_reachable = |host: HostId| host == from || !(is_isolated(host) || is_isolated(from));
        host.filter(|host| self.hosts[*host].powered && is_reachable(*host))
    }

    /// Returns a number that is unique in the world.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records a command or a request that no model handles, which fails the test. Returns an error
    /// message for the caller.
    pub(crate) fn unmodeled(&mut self, description: String) -> String {
        if !self.unmodeled.contains(&description) {
            self.unmodeled.push(description);
        }
        "not modeled".into()
    }
}
