//! Runs commands on a host, either directly or from a pod on that host.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use system::{CommandOutput, Context as _, MAX_OUTPUT, OutputTail, PACKAGE_ENVIRONMENT, Result};
use tokio::io::AsyncRead;
use tokio::process::Command;
use updates_api::api::BootCheck;

use crate::progress::{CommandProgress, ProgressMark};

/// A handle for running commands on a host and for locating the files of that host.
#[derive(Debug, Clone)]
pub struct HostAccess {
    prefix: Vec<String>,
    root: PathBuf,
    progress: CommandProgress,
    skipped_boot_checks: Vec<BootCheck>,
    #[cfg(fuzzing)]
    responses: crate::fuzzing::MockResponses,
}

/// The environment variables of every command, regardless of the command prefix, in addition to
/// [`PACKAGE_ENVIRONMENT`]. The variables make the output parseable.
const ENVIRONMENT: [&str; 4] = [
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME=/root",
    "LC_ALL=C",
    "TZ=UTC",
];

/// The maximum time to wait for remaining output after a command exits. A daemon that the command
/// started can keep the pipe open indefinitely.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

impl HostAccess {
    /// Returns a handle for the local host. Commands run directly, and the root directory is `/`.
    pub fn this_host() -> Self {
        Self::through_prefix([], "/")
    }

    /// Returns a handle that runs each command through the wrapper command `prefix`, and accesses
    /// the host's root file system at the directory `root`. The command is appended to the
    /// arguments of the wrapper. The wrapper must exit when the command exits.
    ///
    /// A package update can restart the service or container of the caller, so the wrapper should
    /// start the command in a separate cgroup.
    pub fn through_prefix(
        prefix: impl IntoIterator<Item = String>,
        root: impl Into<PathBuf>,
    ) -> Self {
        Self {
            prefix: prefix.into_iter().collect(),
            root: root.into(),
            progress: CommandProgress::default(),
            skipped_boot_checks: Vec::new(),
            #[cfg(fuzzing)]
            responses: crate::fuzzing::MockResponses::default(),
        }
    }

    /// Returns a handle for fuzzing that runs no commands. Each command returns the next output
    /// from `responses`, and the last output repeats indefinitely.
    #[cfg(fuzzing)]
    pub fn with_responses(root: impl Into<PathBuf>, responses: Vec<CommandOutput>) -> Self {
        Self {
            responses: responses.into(),
            ..Self::through_prefix([], root)
        }
    }

    /// Returns a handle for which the findings of `checks` block no download and no reboot.
    #[must_use]
    pub fn skipping_boot_checks(mut self, checks: &[BootCheck]) -> Self {
        self.skipped_boot_checks = checks.to_vec();
        self
    }

    /// Returns the boot checks that apply to the host.
    pub(crate) fn boot_checks(&self) -> impl Iterator<Item = BootCheck> {
        let all = BootCheck::ALL.iter().copied();
        all.filter(|check| !self.skipped_boot_checks.contains(check))
    }

    /// Converts an absolute path on the host to the path at which this process can access the file.
    pub fn host_path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns a snapshot of the output and CPU counters of the running command, for detecting a
    /// hung command.
    pub fn progress_mark(&self) -> ProgressMark {
        self.progress.current_mark()
    }

    /// Records progress while no command runs, so that a deliberate wait is not treated as a hang.
    pub(crate) fn record_progress(&self) {
        self.progress.line_read();
    }

    /// Runs a command to completion in a new process group, without standard input. Dropping the
    /// future kills the process group. If the command exits by itself, any remaining child
    /// processes keep running.
    pub(crate) async fn run_command<S: AsRef<str>>(&self, argv: &[S]) -> Result<CommandOutput> {
        #[cfg(fuzzing)]
        if let Some(response) = self.responses.next() {
            return Ok(response);
        }

        let words = self
            .prefix
            .iter()
            .map(String::as_str)
            .chain(["/usr/bin/env"])
            .chain(ENVIRONMENT)
            .chain(PACKAGE_ENVIRONMENT);
        let mut words = words.chain(argv.iter().map(AsRef::as_ref));

        let name = argv.first().map_or("", AsRef::as_ref);
        let arguments: Vec<&str> = argv.iter().skip(1).map(AsRef::as_ref).collect();
        system::log_command(name, &arguments);

        let mut child = Command::new(words.next().unwrap_or_default())
            .args(words)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .context(format!("cannot run {name}"))?;
        let group = ProcessGroup(
            child
                .id()
                .and_then(|id| i32::try_from(id).ok())
                .and_then(Pid::from_raw),
        );
        self.progress.command_started(group.0);

        let out = child.stdout.take();
        let err = child.stderr.take();
        let mut stdout = OutputTail::new(MAX_OUTPUT);
        let mut stderr = OutputTail::new(MAX_OUTPUT);
        let (read, status) = {
            let mut reading = pin!(async {
                tokio::try_join!(
                    self.read_output(out, &mut stdout),
                    self.read_output(err, &mut stderr)
                )
            });
            tokio::select! {
                read = &mut reading => (Some(read), child.wait().await),
                status = child.wait() => (tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, reading).await.ok(), status),
            }
        };

        let reading = || format!("cannot read the output of {name}");
        read.transpose().context(reading())?;
        let code = status.context(reading())?.code();

        // Child processes, such as daemons that the command started, must keep running.
        group.disarm();
        self.progress.command_ended();
        tracing::debug!(command = name, code, "command finished");

        Ok(CommandOutput {
            code,
            stdout: stdout.complete_text(name)?,
            stderr: stderr.complete_text(name)?,
        })
    }

    async fn read_output(
        &self,
        pipe: Option<impl AsyncRead + Unpin>,
        tail: &mut OutputTail,
    ) -> std::io::Result<()> {
        let Some(pipe) = pipe else { return Ok(()) };
        tail.read_from(pipe, |written| {
            if written.contains(&b'\n') {
                self.progress.line_read();
            }
        })
        .await
    }
}

/// A guard that kills a process group when dropped, unless the guard was disarmed.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // An error means that the process group has already exited.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Lists a directory. A missing directory has no entries, but an unreadable directory is an error.
pub(crate) fn list_directory(directory: &Path) -> Result<Vec<DirEntry>> {
    match fs::read_dir(directory).and_then(Iterator::collect) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.context(format!("cannot list {}", directory.display())),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Instant;

    use super::*;

    /// Returns a fake host whose only binaries are the given shell scripts. The scripts run in the
    /// directory `root`.
    pub(crate) fn scripted(root: &Path, scripts: &[(&str, &str)]) -> HostAccess {
        for (name, script) in scripts {
            let path = root.join(name);
            fs::write(
                &path,
                format!("#!/bin/sh\ncd {}\n{script}\n", root.display()),
            )
            .unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        // The wrapper skips `env` and the variable assignments, and then runs the named script.
        let run = r#"shift; while case $1 in *=*) ;; *) false ;; esac; do shift; done; p=$1; shift; exec "$0/$p" "$@""#;
        HostAccess::through_prefix(
            ["sh", "-c", run, &root.to_string_lossy()].map(str::to_owned),
            root,
        )
    }

    fn alive(pid: i32) -> bool {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.is_ok_and(|s| !s.contains(") Z"))
    }

    #[tokio::test]
    async fn runs_commands_through_the_prefix_with_a_fixed_environment() {
        let host =
            HostAccess::through_prefix(["env".into(), "LC_ALL=de_DE".into()], "/proc/1/root");
        let out = host
            .run_command(&[
                "sh",
                "-c",
                "echo $LC_ALL $DEBIAN_FRONTEND; echo bad >&2; exit 3",
            ])
            .await
            .unwrap();
        assert_eq!(
            (out.code, out.stdout.as_str(), out.stderr.as_str()),
            (Some(3), "C noninteractive\n", "bad\n")
        );
        assert_eq!(
            host.host_path("/run/reboot-required"),
            Path::new("/proc/1/root/run/reboot-required")
        );
    }

    #[tokio::test]
    async fn neither_waits_for_nor_kills_a_started_daemon() {
        let started = Instant::now();
        let out = HostAccess::this_host()
            .run_command(&["sh", "-c", "echo one; echo two >&2; sleep 40 & echo $!"])
            .await
            .unwrap();
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "{:?}",
            started.elapsed()
        );
        let (one, daemon) = out.stdout.trim().split_once('\n').unwrap();
        assert_eq!(
            (out.code, one, out.stderr.as_str()),
            (Some(0), "one", "two\n")
        );
        let daemon = daemon.parse().unwrap();
        assert!(alive(daemon));
        rustix::process::kill_process(Pid::from_raw(daemon).unwrap(), Signal::KILL).unwrap();
    }

    #[tokio::test]
    async fn reports_progress_and_kills_the_process_group_on_drop() {
        let host = HostAccess::this_host();
        let directory = tempfile::tempdir().unwrap();
        let pid = directory.path().join("pid");
        // The PID belongs to a grandchild, which outlives the parent unless the whole process group
        // is killed.
        let script = format!(
            "echo one; sh -c 'echo $$ > {0}; mv {0} {0}s; while :; do :; done'; true",
            pid.display()
        );
        let argv = ["sh", "-c", &script];
        let mut running = Box::pin(host.run_command(&argv));
        let started = Instant::now();
        let mut before = host.progress_mark();
        let mut steps = 0;
        while steps < 3 {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "no CPU progress was seen"
            );
            tokio::select! {
                _ = &mut running => unreachable!(),
                () = tokio::time::sleep(Duration::from_millis(5)) => {}
            }
            let mark = host.progress_mark();
            if mark.has_advanced_since(&before) && directory.path().join("pids").exists() {
                steps += 1;
            }
            before = mark;
        }
        let grandchild: i32 = fs::read_to_string(directory.path().join("pids"))
            .unwrap()
            .trim()
            .parse()
            .unwrap();
        assert!(alive(grandchild));
        drop(running);
        let started = Instant::now();
        while alive(grandchild) {
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "the grandchild is running"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
