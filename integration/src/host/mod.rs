//! A lab host and its operations: power control, network faults and commands.

mod command;
mod probe;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use self::command::create_command_cgroup;
pub use self::command::{Outcome, Running, exit_code};
pub use self::probe::Probe;
use crate::binaries;
use crate::layout::{HostPlan, LabLayout};
use crate::recipe::tail;
use crate::sandbox::cgroup::{self, Hierarchies};
use crate::sandbox::clock_shift::Function;
use crate::sandbox::{disk, net, nspawn};
use crate::util::run::{feed, run, until};

/// The timeout from power-on until the host's first process runs. The machine can be busy with
/// other labs.
const POWER_ON_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout until all units of a booting host have started or failed. On a cluster node, the
/// units include k3s.
const BOOT_TIMEOUT: Duration = Duration::from_secs(360);

/// The timeout for a shutdown. systemd allows 90 s for a service to stop, and another 90 s for the
/// remaining processes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(200);

/// The timeout for freezing a host at a moment when no thread is reading the clock.
const CLOCK_SHIFT_TIMEOUT: Duration = Duration::from_secs(10);

/// A shell script that stays outside the host's PID namespace and waits for the command inside.
///
/// nsenter could also wait, but nsenter stops itself when the command is stopped and is then never
/// resumed. Every process is stopped during a shutdown. `env` prevents the use of shell builtins
/// such as `kill`, which would also run outside the namespace.
const WAIT_SCRIPT: &str = "/usr/bin/env -i \"$@\"; exit $?";

/// A handle to a lab host. The handle can be cloned and used from several threads.
#[derive(Debug, Clone)]
pub struct Host {
    layout: Arc<LabLayout>,
    plan: HostPlan,
    name: String,
    groups: Hierarchies,
}

impl Host {
    pub(crate) fn new(layout: Arc<LabLayout>, plan: HostPlan, groups: Hierarchies) -> Self {
        Self {
            name: plan.name(),
            layout,
            plan,
            groups,
        }
    }

    /// Returns the host name, for example `h1`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the host's IPv4 address on `eth0`.
    pub fn ipv4(&self) -> std::net::Ipv4Addr {
        self.plan.address().v4
    }

    /// Returns the host's IPv6 address on `eth0`.
    pub fn ipv6(&self) -> std::net::Ipv6Addr {
        self.plan.address().v6
    }

    /// Returns the lab layout and the host plan, which describe the location and layers of the
    /// host's disk.
    pub(crate) fn disk(&self) -> (&LabLayout, &HostPlan) {
        (&self.layout, &self.plan)
    }

    fn group(&self, part: &str) -> PathBuf {
        self.groups.host(&self.layout.id, &self.name).join(part)
    }

    /// Returns the PID of the host's systemd in the machine's PID namespace, or `None` if the host
    /// is down.
    pub fn leader(&self) -> Option<u32> {
        let payload = self.group("boot/payload");
        let candidates = [payload.join("init.scope"), payload];
        candidates
            .iter()
            .flat_map(|group| cgroup::processes(group))
            .find(|pid| is_leader(*pid))
    }

    pub fn is_up(&self) -> bool {
        self.leader().is_some()
    }

    // Power control.

    /// Powers on the lab host and waits until its systemd units have started or failed.
    pub fn power_on(&self) -> Result<()> {
        self.start()?;
        self.wait_ready()
    }

    /// Powers on the lab host and waits only until systemd runs, not until the units have started.
    pub fn start(&self) -> Result<()> {
        ensure!(!self.is_up(), "{} is already up", self.name);
        self.clear()?; // Clean up after a host that powered itself off.
        disk::mount(&self.layout, &self.plan)?;
        self.groups.create_host(&self.layout.id, &self.name)?;
        let console = std::fs::File::create(self.layout.console(&self.name))?;
        // The process runs in a new session, so that Ctrl-C does not reach it. The fork detaches
        // the process, so that no parent has to wait for it.
        let started = Command::new("setsid")
            .arg("--fork")
            .arg(binaries::lab()?)
            .arg("keep-host")
            .arg(&self.layout.directory)
            .arg(&self.name)
            .stdin(Stdio::null())
            .stdout(console.try_clone()?)
            .stderr(console)
            .status()
            .context("cannot run setsid")?;
        ensure!(started.success(), "setsid: {started}");
        let booted = until(&format!("{} boots", self.name), POWER_ON_TIMEOUT, || {
            Ok(self.leader().map(drop))
        });
        booted.map_err(|error| {
            let output =
                std::fs::read_to_string(self.layout.console(&self.name)).unwrap_or_default();
            anyhow!("{error:#}; its console:\n{}", tail(&output, 20))
        })
    }

    /// Waits until the host's units have started or failed, so that SSH, D-Bus and firewalld are
    /// available.
    pub fn wait_ready(&self) -> Result<()> {
        until(&format!("{} ready", self.name), BOOT_TIMEOUT, || {
            // `--wait` returns early if D-Bus is not running yet, and has no timeout.
            let state = self
                .exec(["timeout", "10", "systemctl", "is-system-running", "--wait"])?
                .stdout;
            match state.trim() {
                "running" | "degraded" => Ok(Some(())),
                other => bail!("systemd on the host reports {other:?}"),
            }
        })
    }

    /// Simulates a power failure. Immediately disconnects the host from the network, and kills all
    /// processes of the host. Data that was written without fsync is not lost, because the
    /// machine's kernel keeps running.
    pub fn power_cut(&self) -> Result<()> {
        if self.layout.namespace_file(&self.name).exists() {
            // Disconnect first. Otherwise, the host would still respond on its addresses while the
            // processes are killed.
            let _ = net::unlink(&self.layout, &self.name);
        }
        self.clear()
    }

    /// Shuts the host down as `systemctl poweroff` does, and waits until it is off.
    pub(crate) fn shut_down(&self) -> Result<()> {
        // The shutdown can kill the command before the command returns.
        let _ = self.exec(["systemctl", "poweroff"])?;
        until(&format!("{} is off", self.name), SHUTDOWN_TIMEOUT, || {
            Ok((!self.is_up()).then_some(()))
        })?;
        self.clear()
    }

    fn clear(&self) -> Result<()> {
        cgroup::kill(&self.group(""))?;
        net::detach(&self.layout, &self.name)?;
        self.groups.remove_host(&self.layout.id, &self.name)
    }

    /// Reboots the host as `systemctl reboot` does, and waits until it is ready again.
    pub fn reboot(&self) -> Result<()> {
        let before = self.boot_id()?;
        // The reboot can kill the command before the command returns.
        let _ = self.exec(["systemctl", "reboot"])?;
        until(&format!("{} boots again", self.name), BOOT_TIMEOUT, || {
            Ok(self.is_up() && self.boot_id()? != before).map(|rebooted| rebooted.then_some(()))
        })?;
        self.wait_ready()
    }

    /// Returns the host's boot ID, which changes with each boot. The `/proc` of a pod shows the
    /// machine's boot ID instead.
    pub fn boot_id(&self) -> Result<String> {
        Ok(self
            .run(["cat", "/proc/sys/kernel/random/boot_id"])?
            .trim()
            .to_owned())
    }

    /// Suspends every process of the host without any notification. The lab can still run new
    /// commands on the frozen host.
    pub fn freeze(&self) -> Result<()> {
        ensure!(self.is_up(), "{} is down", self.name);
        ["boot/payload", "exec"]
            .iter()
            .try_for_each(|part| cgroup::freeze(&self.group(part), true))
    }

    /// Resumes the processes of a lab host after [`Host::freeze`].
    pub fn thaw(&self) -> Result<()> {
        ensure!(self.is_up(), "{} is down", self.name);
        ["boot/payload", "exec"]
            .iter()
            .try_for_each(|part| cgroup::freeze(&self.group(part), false))
    }

    /// Gives the host CPU priority over the other hosts, to approximate dedicated CPU cores.
    pub fn prioritize_cpu(&self) -> Result<()> {
        self.groups.prioritize_host(&self.layout.id, &self.name)
    }

    /// Shifts the wall clock by `seconds` for all processes that currently run on the host. A value
    /// of 0 removes the shift. The kernel and processes that start later see the real time.
    pub fn shift_clock(&self, seconds: i64) -> Result<()> {
        let (function, payload) = (Function::find()?, self.group("boot/payload"));
        // Retry until no thread is frozen inside the function that is replaced.
        until(
            &format!("the clock of {} shifted", self.name),
            CLOCK_SHIFT_TIMEOUT,
            || {
                self.freeze()?;
                let shifted = shift_all(&function, &payload, seconds);
                self.thaw()?;
                shifted.map(|done| done.then_some(()))
            },
        )
    }

    /// Erases the host's disk. Fails if the host is up.
    pub fn wipe(&self) -> Result<()> {
        ensure!(!self.is_up(), "{} is up; cut its power first", self.name);
        self.clear()?;
        disk::wipe(&self.layout, &self.name)
    }

    // Network faults.

    /// Adds the interface `eth1` to the network of `eth0`, until the next boot. `address` includes
    /// the prefix, for example `10.79.0.61/24`. Network faults affect only `eth0`.
    pub fn add_nic(&self, address: &str) -> Result<()> {
        ensure!(self.is_up(), "{} is down", self.name);
        net::add_nic(&self.layout, &self.plan, address)
    }

    /// Simulates unplugging the network cable. The host's interface loses its carrier.
    pub fn cable_pull(&self) -> Result<()> {
        net::plug(&self.layout, &self.name, false)
    }

    /// Reconnects the network cable after [`Host::cable_pull`].
    pub fn cable_plug(&self) -> Result<()> {
        net::plug(&self.layout, &self.name, true)
    }

    /// Silently drops all packets to and from the host. The host's link stays up.
    pub fn partition(&self) -> Result<()> {
        net::silence(&self.layout, &self.name, true)
    }

    /// Restores the network connectivity of the host after [`Host::partition`].
    pub fn heal(&self) -> Result<()> {
        net::silence(&self.layout, &self.name, false)
    }

    /// Drops all packets between this host and another host. Fails if the router separates the
    /// hosts, because only a bridge can filter by both ports.
    pub fn cut(&self, other: &Host) -> Result<()> {
        ensure!(
            self.plan.segment == other.plan.segment,
            "cannot cut {} from {}: the router separates the hosts",
            self.name,
            other.name
        );
        net::cut(&self.layout, &self.name, &other.name, true)
    }

    /// Restores the connectivity between two hosts after [`Host::cut`].
    pub fn reconnect(&self, other: &Host) -> Result<()> {
        net::cut(&self.layout, &self.name, &other.name, false)
    }

    /// Drops `percent` percent of the host's packets in each direction. A value of 0 disables the
    /// packet loss.
    pub fn lose(&self, percent: u8) -> Result<()> {
        ensure!(
            percent <= 100,
            "packet loss must be 0 to 100 percent, not {percent}"
        );
        net::lose(&self.layout, &self.name, percent)
    }

    // Commands and files.

    /// Builds a command that runs on the host as root, with a clean environment. No shell
    /// interprets the arguments.
    pub fn command<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Command> {
        let part = if cgroup::is_frozen(&self.group("exec")) {
            "look"
        } else {
            "exec"
        };
        let files = self.procs_files(part);
        self.enter(&files, argv)
    }

    fn procs_files(&self, part: &str) -> String {
        let files = self.groups.procs_files(&self.layout.id, &self.name, part);
        files
            .iter()
            .map(|file| file.display().to_string())
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn enter<S: AsRef<std::ffi::OsStr>>(
        &self,
        procs_files: &str,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Command> {
        let leader = self
            .leader()
            .with_context(|| format!("{} is down", self.name))?;
        let mut command = nspawn::command_in_cgroups(procs_files);
        command
            .arg("nsenter")
            .arg(format!("--target={leader}"))
            .args([
                "--mount",
                "--uts",
                "--ipc",
                "--net",
                "--pid",
                "--cgroup",
                "--root",
                "--wd",
                "--no-fork",
            ])
            .args(["sh", "-c", WAIT_SCRIPT, "sh"])
            .args([
                "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                "HOME=/root",
                "USER=root",
                "LANG=C.UTF-8",
            ])
            .arg(format!(
                "TERM={}",
                std::env::var("TERM").unwrap_or_else(|_| "dumb".to_owned())
            ))
            .args(argv);
        Ok(command)
    }

    /// Runs a command on the host. Returns the exit code and output, even if the exit code is
    /// not 0.
    pub fn exec<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Outcome> {
        self.exec_with(argv, b"")
    }

    /// Like [`Host::exec`], but writes `input` to the standard input of the command.
    pub fn exec_with<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
        input: &[u8],
    ) -> Result<Outcome> {
        Ok(Outcome::new(&feed(&mut self.command(argv)?, input)?))
    }

    /// Runs a command on the host and returns the standard output. Fails if the exit code is not 0.
    pub fn run<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<String> {
        let argv: Vec<S> = argv.into_iter().collect();
        let line: Vec<_> = argv
            .iter()
            .map(|part| part.as_ref().to_string_lossy().into_owned())
            .collect();
        self.exec(&argv)?
            .checked()
            .with_context(|| format!("{}: {}", self.name, line.join(" ")))
    }

    /// Runs a shell script on the host with `sh -e` and returns the standard output. Fails if the
    /// exit code is not 0.
    pub fn sh(&self, line: &str) -> Result<String> {
        self.run(["sh", "-ec", line])
    }

    /// Returns the Unix time in seconds at which `node` last renewed its Lease, according to this
    /// server. The Lease is more current than the node's condition, which can be 40 s old.
    pub fn lease_renewed(&self, node: &str) -> Result<u64> {
        let script = "date +%s -d \"$(k3s kubectl -n kube-node-lease get lease $0 -o jsonpath={.spec.renewTime})\"";
        self.run(["sh", "-ec", script, node])?
            .trim()
            .parse()
            .with_context(|| format!("cannot parse the Lease renewal time of {node}"))
    }

    /// Starts a command on the host in the background. The command inherits the standard error of
    /// the current process.
    pub fn spawn<S: AsRef<std::ffi::OsStr>>(
        &self,
        argv: impl IntoIterator<Item = S>,
    ) -> Result<Running> {
        let group = create_command_cgroup(&self.group("exec"))?;
        let mut files = self.groups.procs_files(&self.layout.id, &self.name, "exec");
        if let Some(unified) = files.first_mut() {
            *unified = group.join("cgroup.procs");
        }
        let files: Vec<_> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        Running::start(self.enter(&files.join(" "), argv)?, group)
    }

    /// Runs a shell command on the host over SSH from the probe, the lab's client. Returns the exit
    /// code and output, even if the exit code is not 0.
    pub fn ssh(&self, line: &str) -> Result<Outcome> {
        Ok(Outcome::new(&feed(&mut self.ssh_command([line]), b"")?))
    }

    /// Builds a command that connects from the probe to the host over SSH. `arguments` follow the
    /// destination.
    pub fn ssh_command<S: AsRef<std::ffi::OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command = Probe::new(self.layout.clone(), self.groups.clone()).command(["ssh"]);
        command
            .arg("-q")
            .arg("-i")
            .arg(self.layout.key())
            .args([
                "-o",
                "StrictHostKeyChecking=no",
                "-o",
                "UserKnownHostsFile=/dev/null",
                "-o",
                "ConnectTimeout=10",
            ])
            .arg(format!("root@{}", self.ipv4()))
            .args(arguments);
        command
    }

    pub fn read(&self, path: &str) -> Result<String> {
        self.run(["cat", "--", path])
    }

    /// Writes a file on the host, owned by root and with permissions `mode`, for example `0o644`.
    /// Creates missing parent directories.
    pub fn write(&self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> Result<()> {
        let argv = [
            "install",
            "-D",
            "-m",
            &format!("{mode:o}"),
            "/dev/stdin",
            path,
        ];
        self.exec_with(argv, content.as_ref())?
            .checked()
            .map(drop)
            .with_context(|| format!("{}: {path}", self.name))
    }

    /// Returns the host's state for `lab status`: `down`, `frozen`, or the output of
    /// `systemctl is-system-running`.
    pub fn state(&self) -> Result<String> {
        if !self.is_up() {
            return Ok("down".to_owned());
        }
        if cgroup::is_frozen(&self.group("exec")) {
            return Ok("frozen".to_owned());
        }
        Ok(self
            .exec(["systemctl", "is-system-running"])?
            .stdout
            .trim()
            .to_owned())
    }

    /// Returns all addresses of the host's `eth0`, with prefix length. The list is empty while the
    /// host is down.
    pub fn addresses(&self) -> Result<Vec<String>> {
        if !self.layout.namespace_file(&self.name).exists() {
            return Ok(Vec::new());
        }
        let listed =
            run(net::inside(&self.layout, &self.name).args(["ip", "-br", "addr", "show", "eth0"]))?;
        Ok(listed
            .split_whitespace()
            .skip(2)
            .map(str::to_owned)
            .collect())
    }
}

/// Shifts the clock of every process in a frozen cgroup. Returns `false` and changes nothing if a
/// thread is executing the function to be replaced.
fn shift_all(function: &Function, group: &std::path::Path, seconds: i64) -> Result<bool> {
    let processes = cgroup::processes_below(group)?;
    for pid in &processes {
        if !function.is_safe_to_patch(*pid)? {
            return Ok(false);
        }
    }
    processes
        .iter()
        .try_for_each(|pid| function.shift(*pid, seconds))?;
    Ok(true)
}

/// Returns whether a process is PID 1 of a container that is not nested in another container.
fn is_leader(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    is_container_init(&status)
}

fn is_container_init(status: &str) -> bool {
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    ids.is_some_and(|ids| matches!(ids.split_whitespace().collect::<Vec<_>>()[..], [_, "1"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_is_pid_1_of_a_top_level_container() {
        assert!(is_container_init("Name:\tsystemd\nNSpid:\t4711\t1\n"));
        assert!(!is_container_init("NSpid:\t4711\t12\n"));
        assert!(
            !is_container_init("NSpid:\t4711\t80\t1\n"),
            "a pod's first process"
        );
        assert!(!is_container_init("NSpid:\t1\n"), "the machine's PID 1");
    }
}
