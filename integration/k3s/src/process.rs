//! Manages the child processes that replace the components embedded in a real k3s. The child
//! processes are killed whenever this process exits, and this process exits if a child process
//! exits.

use crate::layout::{KUBERNETES, Layout};
use crate::release;
use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::process::{Child, Command};

/// Returns the path of a binary that a real k3s bundles: a Kubernetes component, etcd, containerd,
/// runc or a CNI plugin.
pub fn kubernetes(binary: &str) -> PathBuf {
    Path::new(KUBERNETES).join(binary)
}

/// Creates the `data` directory that a real k3s extracts at startup. The link `current` points to
/// the binaries of this release.
///
/// # Errors
/// Fails if the directory or a link cannot be created.
pub fn unpack(layout: &Layout) -> Result<()> {
    use std::os::unix::fs::symlink;
    let release = layout.data(&crate::security::token::hash(release::name().as_bytes()));
    let (bin, current) = (release.join("bin"), layout.data("current"));
    if !bin.exists() {
        crate::layout::directory(&release)?;
        symlink(kubernetes(""), &bin)?;
    }
    if std::fs::read_link(&current).ok().as_ref() != Some(&release) {
        // The path is either missing or a symbolic link.
        let _ = std::fs::remove_file(&current);
        symlink(&release, &current)?;
    }
    Ok(())
}

/// Returns the Go runtime variables for running dozens of processes on the same machine. Each
/// process uses half of the CPU cores, and trades memory for less frequent garbage collection.
pub fn go_runtime() -> [(&'static str, String); 2] {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    [
        ("GOMAXPROCS", cores.div_ceil(2).to_string()),
        ("GOGC", "400".to_owned()),
    ]
}

/// Returns a command that runs in a new process group, and that the kernel kills when the spawning
/// thread exits. Spawn the command on a Tokio worker thread, because worker threads run until the
/// process exits.
pub fn command(binary: impl AsRef<Path>) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--"])
        .arg(binary.as_ref());
    // Only this process may notify systemd of readiness. containerd would otherwise send the
    // notification.
    command
        .env_remove("NOTIFY_SOCKET")
        .env_remove(crate::ARGUMENTS);
    command
        .envs(go_runtime())
        .process_group(0)
        .stdin(Stdio::null())
        .kill_on_drop(false);
    command
}

/// Starts a Kubernetes component with `flags`, followed by the user's `extra` flags (`key=value`),
/// which take precedence.
pub async fn kubernetes_component(
    name: &'static str,
    flags: &[(&str, String)],
    extra: &[String],
) -> Result<()> {
    let args: Vec<String> = flags
        .iter()
        .map(|(k, v)| format!("--{k}={v}"))
        .chain(extra.iter().map(|a| format!("--{a}")))
        .collect();
    crate::info!("Running {name} {}", args.join(" "));
    let mut command = command(kubernetes(name));
    command
        .args(args)
        .args(release::version_flag())
        .env(release::VARIABLE, release::name());
    component(name, command, None)
}

/// Starts a k3s component, such as etcd or the kubelet, as a child process. As in k3s, this process
/// shuts down if the component exits.
///
/// # Errors
/// Fails if the component cannot be started.
pub fn component(name: &'static str, mut command: Command, log: Option<&Path>) -> Result<()> {
    if let Some(path) = log {
        if let Some(directory) = path.parent() {
            crate::layout::directory(directory)?;
        }
        let file = File::options().create(true).append(true).open(path)?;
        command.stdout(file.try_clone()?).stderr(file);
    } else {
        command.stdout(Stdio::null());
    }
    let mut child: Child = command
        .spawn()
        .with_context(|| format!("failed to start {name}"))?;
    if let Some(id) = child
        .id()
        .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
    {
        COMPONENTS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((name, id));
    }
    tokio::spawn(async move {
        let exit_status = match child.wait().await {
            Ok(status) => status.to_string(),
            Err(e) => e.to_string(),
        };
        if !STOPPING.load(Ordering::Relaxed) {
            // As in k3s, the exit of a component causes a regular shutdown with status 0.
            crate::error!("Shutdown request received: \"{name} exited: {exit_status}\"");
            stop().await;
        }
    });
    Ok(())
}

static STOPPING: AtomicBool = AtomicBool::new(false);
static COMPONENTS: Mutex<Vec<(&str, Pid)>> = Mutex::new(Vec::new());

/// The time for which the other components keep running during shutdown, while etcd transfers its
/// leadership.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops etcd and exits with status 0. The kernel then kills the remaining components. etcd does
/// not exit while clients are connected, so the other components are killed if etcd is still
/// running after a timeout.
pub async fn stop() -> ! {
    STOPPING.store(true, Ordering::Relaxed);
    let components = COMPONENTS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    let (etcd, others): (Vec<_>, Vec<_>) = components
        .into_iter()
        .partition(|(name, _)| *name == "etcd");
    for (_, etcd) in etcd {
        // Ignore errors, because etcd may have exited already.
        let _ = rustix::process::kill_process(etcd, Signal::TERM);
        let exited = async {
            while rustix::process::test_kill_process(etcd).is_ok() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::pin!(exited);
        if tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, &mut exited)
            .await
            .is_err()
        {
            for (_, other) in &others {
                let _ = rustix::process::kill_process(*other, Signal::KILL);
            }
            exited.await;
        }
    }
    std::process::exit(0)
}

/// Runs a command to completion and returns its stdout.
///
/// # Errors
/// Fails if the command cannot be started or exits with an error. The message includes stderr.
pub async fn run(binary: impl AsRef<Path>, args: &[&str]) -> Result<String> {
    let name = binary.as_ref().display().to_string();
    let out = Command::new(binary.as_ref())
        .args(args)
        .stdin(Stdio::null())
        .output()
        .await
        .with_context(|| format!("failed to run {name}"))?;
    if !out.status.success() {
        anyhow::bail!(
            "{name} {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&out.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}
