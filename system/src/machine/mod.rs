//! All access to a host: files, commands, systemd and the kernel.

pub(crate) mod change_marker;
pub(crate) mod dry_run;
pub(crate) mod file_cache;
pub(crate) mod local_commands;
mod monitored;
pub(crate) mod os;
pub(crate) mod port_test;
pub(crate) mod unit_log;

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use std::{fmt, io};

use config::PortProtocol;

use crate::command::progress::{CommandProgress, ProgressMark};
use crate::machine::port_test::PortServer;
use crate::platform::{PacketFilter, PacketSocket};
use crate::systemd::dbus::SystemBus;
use crate::{
    CommandOutput, Commands, Context as _, FileSystem, LoginProxy, OptionSyntax, Result,
    ServiceManager, Systemd,
};
use dry_run::DryRun;
use local_commands::LocalCommands;
use os::{LocalOs, Os};

/// The access of one smartup run to a host. Clones are cheap, and belong to the same run.
#[derive(Clone)]
pub struct Machine {
    /// The files of the host, including `/proc` and `/sys`.
    pub fs: FileSystem,
    pub systemd: Systemd,
    /// The syntax in which the hints of this run name host options. The default is flags.
    pub syntax: OptionSyntax,
    /// Whether this run skips its changes. The default is a real run.
    pub dry_run: DryRun,
    commands: Arc<dyn Commands>,
    progress: CommandProgress,
    pub(crate) os: Arc<dyn Os>,
    /// True from the first change of the run until the run is written to the audit log.
    pub(crate) has_unlogged_changes: Arc<AtomicBool>,
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine")
            .field("root", &self.fs.root())
            .finish_non_exhaustive()
    }
}

impl Machine {
    pub fn new(
        fs: FileSystem,
        services: Arc<dyn ServiceManager>,
        commands: Arc<dyn Commands>,
        os: Arc<dyn Os>,
    ) -> Self {
        Self {
            fs,
            systemd: Systemd::new(services),
            syntax: OptionSyntax::default(),
            dry_run: DryRun::default(),
            commands,
            progress: CommandProgress::default(),
            os,
            has_unlogged_changes: Arc::default(),
        }
    }

    /// Returns the machine on which this process runs. Connects to systemd on first use.
    pub fn local() -> Self {
        Self::at("/")
    }

    /// Returns the local machine with the files and the system bus below `root`, for example
    /// `/proc/1/root` in a pod. Commands still run in the root directory of this process.
    pub fn at(root: impl AsRef<Path>) -> Self {
        let root = root.as_ref();

        Self::new(
            FileSystem::at(root),
            Arc::new(SystemBus::at(root)),
            Arc::new(LocalCommands),
            Arc::new(LocalOs),
        )
    }

    /// Returns this machine for a dry run. As a safeguard, every change to a file fails, and no step
    /// is applied.
    #[must_use]
    pub fn for_dry_run(&self) -> Self {
        Self {
            fs: self.fs.clone().read_only(),
            dry_run: DryRun::active(),
            ..self.clone()
        }
    }

    /// Replaces the binaries and the kernel, for a test that needs no service manager.
    #[must_use]
    pub fn with_system(self, commands: Arc<dyn Commands>, os: Arc<dyn Os>) -> Self {
        Self {
            commands,
            os,
            ..self
        }
    }

    /// Replaces only the binaries, for a test.
    #[must_use]
    pub fn with_commands(self, commands: Arc<dyn Commands>) -> Self {
        Self { commands, ..self }
    }

    #[must_use]
    pub fn reconnected(&self) -> Self {
        Self {
            systemd: self.systemd.reconnected(),
            ..self.clone()
        }
    }

    /// Returns the ID of the current boot.
    ///
    /// # Errors
    /// Fails if the ID cannot be read, as on macOS.
    pub fn boot_id(&self) -> Result<String> {
        let text = self
            .fs
            .read_to_string("/proc/sys/kernel/random/boot_id")
            .context("cannot read the boot ID")?;
        Ok(text.trim().to_owned())
    }

    /// Returns true if systemd is running, like `sd_booted(3)`.
    ///
    /// # Errors
    /// Fails if `/run/systemd` cannot be searched.
    pub fn runs_systemd(&self) -> Result<bool> {
        self.fs.exists("/run/systemd/system")
    }

    /// Runs a command to completion in the C locale, without standard input. A non-zero exit code
    /// is not an error.
    ///
    /// # Errors
    /// Fails if the command cannot be started, or writes more than [`crate::MAX_OUTPUT`] bytes to
    /// one stream. Kills the command and fails if the command exceeds `timeout`.
    pub async fn run<A: AsRef<OsStr>>(
        &self,
        binary: &str,
        args: &[A],
        timeout: Duration,
    ) -> Result<CommandOutput> {
        let args: Vec<&OsStr> = args.iter().map(AsRef::as_ref).collect();
        self.commands.run(binary, &args, timeout).await
    }

    /// Runs a user-provided hook like [`Self::run`], but without an output limit. Keeps the last
    /// 256 KiB of each output stream.
    ///
    /// # Errors
    /// Fails if the hook cannot be started, or exceeds `timeout`.
    pub async fn run_hook(&self, binary: &str, timeout: Duration) -> Result<CommandOutput> {
        self.commands.run_hook(binary, timeout).await
    }

    /// Runs a command of unknown duration, such as a package manager, in a new process group. The
    /// command has no standard input, and has a fixed `PATH`, locale and time zone. The first element
    /// of `argv` is the binary. A non-zero exit code is not an error, and a missing binary has the
    /// exit code 127. The command uses [`Self::login_proxy`], whose credentials the result omits.
    ///
    /// Instead of setting a timeout, the caller watches [`Self::progress_mark`]. Dropping the future
    /// kills the process group. If the command exits by itself, its child processes keep running.
    ///
    /// # Errors
    /// Fails if the command cannot be started, or writes more than [`crate::MAX_OUTPUT`] bytes to
    /// one stream.
    pub async fn run_monitored<S: AsRef<str>>(&self, argv: &[S]) -> Result<CommandOutput> {
        let argv: Vec<&str> = argv.iter().map(AsRef::as_ref).collect();
        self.commands.run_monitored(&argv, &self.progress).await
    }

    /// Runs a command like [`Self::run_monitored`], and adds its output to
    /// [`Self::recorded_output`].
    ///
    /// # Errors
    /// See [`Self::run_monitored`].
    pub async fn run_recorded<S: AsRef<str>>(&self, argv: &[S]) -> Result<CommandOutput> {
        let argv: Vec<&str> = argv.iter().map(AsRef::as_ref).collect();
        let progress = self.progress.recording();
        self.commands.run_monitored(&argv, &progress).await
    }

    /// Returns the last 200 lines that the commands of [`Self::run_recorded`] have printed so far,
    /// to stdout or stderr. The text can contain secrets.
    pub fn recorded_output(&self) -> String {
        self.progress.recorded_output()
    }

    /// Returns a snapshot of the output and CPU counters of [`Self::run_monitored`], for detecting a
    /// hung command.
    pub fn progress_mark(&self) -> ProgressMark {
        self.progress.current_mark()
    }

    /// Records progress while no command runs, so that a deliberate wait is not treated as a hang.
    pub fn record_progress(&self) {
        self.progress.line_read();
    }

    /// Returns the proxy of a login session on the host, also in a systemd unit.
    pub async fn login_proxy(&self) -> LoginProxy {
        self.commands.login_proxy().await
    }

    /// Returns the path of a binary in `PATH`, or `None` if there is no such binary.
    pub fn which(&self, name: impl AsRef<OsStr>) -> Option<PathBuf> {
        self.commands.which(name.as_ref())
    }

    /// Returns the hostname, which is not necessarily a valid node name.
    pub fn hostname(&self) -> String {
        self.os.hostname()
    }

    /// Returns the release of the running kernel, like `uname -r`.
    pub fn kernel_release(&self) -> String {
        self.os.kernel_release()
    }

    /// Returns the build string of the running kernel, like `uname -v`.
    pub fn kernel_build(&self) -> String {
        self.os.kernel_build()
    }

    pub fn is_root(&self) -> bool {
        self.os.is_root()
    }

    /// Returns the time of the host's wall clock.
    pub fn now(&self) -> jiff::Timestamp {
        self.os.now()
    }

    /// Returns the time since the boot without any time in suspend (`CLOCK_MONOTONIC`). Unlike an
    /// `Instant`, the value can be compared between the processes of one boot.
    pub fn uptime(&self) -> Duration {
        self.os.uptime()
    }

    /// Returns the time of the boot according to the current wall clock.
    pub fn boot_time(&self) -> io::Result<jiff::Timestamp> {
        self.os.boot_time()
    }

    /// Returns the inode change time of a file on the scale of [`Self::now`], in whole seconds.
    /// Returns `None` if the time is out of range.
    pub fn changed_at(&self, file: &Metadata) -> Option<jiff::Timestamp> {
        self.os.changed_at(file)
    }

    /// Writes all modified files to their disks, like sync(2).
    pub fn sync_disks(&self) {
        self.os.sync_disks();
    }

    pub fn process_id(&self) -> u32 {
        self.os.process_id()
    }

    /// Returns an environment variable, or `None` if the variable is unset, empty or not UTF-8.
    pub fn env_var(&self, name: &str) -> Option<String> {
        self.os.env_var(name).filter(|value| !value.is_empty())
    }

    /// Returns the host path of the running smartup binary.
    pub fn current_exe(&self) -> io::Result<PathBuf> {
        self.os.current_exe()
    }

    /// Opens the running smartup binary. In a pod, the binary is not among the files of the host.
    pub fn open_current_exe(&self) -> io::Result<File> {
        self.os.open_current_exe()
    }

    /// Returns the size in bytes of the file system of `path`.
    pub fn capacity(&self, path: impl AsRef<Path>) -> io::Result<u64> {
        self.os.capacity(&self.fs.path_for_read(path)?)
    }

    /// Returns the bytes that unprivileged users can still write to the file system of `path`.
    pub fn free_space(&self, path: impl AsRef<Path>) -> io::Result<u64> {
        self.os.free_space(&self.fs.path_for_read(path)?)
    }

    /// Returns true if the file system of `path` is mounted read-only. The path must exist.
    pub fn is_read_only(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        self.os.is_read_only(&self.fs.path_for_read(path)?)
    }

    /// Opens a TCP connection and closes the connection again.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::TimedOut`] after `timeout`, or with the error of connect(2).
    pub async fn connect_tcp(&self, address: SocketAddr, timeout: Duration) -> io::Result<()> {
        tokio::time::timeout(timeout, self.os.connect_tcp(address)).await?
    }

    /// Opens a port that responds to [`Self::request_password`].
    ///
    /// # Errors
    /// Fails with the error of bind(2), for example if the port is in use.
    pub async fn serve_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<PortServer> {
        self.os.serve_password(protocol, address, password).await
    }

    /// Returns true if the listener at `address` responds with `password`. Has no timeout.
    ///
    /// # Errors
    /// Fails if the host is unreachable or the port is closed.
    pub async fn request_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<bool> {
        self.os.request_password(protocol, address, password).await
    }

    /// Runs `work` with a packet socket on `interface`. `work` can block.
    ///
    /// # Errors
    /// Fails without root privileges, if the interface has no MAC address, or if `work` fails.
    pub async fn with_packet_socket<T: Send + 'static>(
        &self,
        interface: &config::InterfaceName,
        filter: PacketFilter,
        work: impl FnOnce(&dyn PacketSocket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = tokio::sync::oneshot::channel();
        let work = Box::new(move |socket: &dyn PacketSocket| drop(sender.send(work(socket))));

        self.os
            .with_packet_socket(interface.to_string(), filter, work)
            .await?;
        result.await.map_err(io::Error::other)?
    }

    /// Returns the source address that the kernel selects for `destination`. Sends no packet.
    pub fn source_address(&self, destination: IpAddr) -> io::Result<IpAddr> {
        self.os.source_address(destination)
    }

    /// Sends `SIGKILL` to a process. Also succeeds if the process has already exited.
    pub fn kill_process(&self, pid: u32) -> io::Result<()> {
        self.os.kill_process(pid)
    }
}
