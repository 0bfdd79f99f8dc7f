//! The processes that stand for what a real k3s runs inside its own: they end when we do,
//! however we end, and we end when one of them does.

use crate::layout::Layout;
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

/// Where the lab keeps the programs that a real k3s carries (`integration/recipes/kubernetes.sh`).
pub const KUBERNETES: &str = "/usr/libexec/lab-kubernetes";

/// The path of a program that a real k3s carries: Kubernetes' own, etcd, containerd, runc, the CNI
/// plugins. A host may have those of an earlier minor version, too, in a folder that is called like
/// it.
pub fn kubernetes(program: &str) -> PathBuf {
    let own = Path::new(KUBERNETES).join(release::minor());
    let folder = if own.is_dir() {
        own
    } else {
        PathBuf::from(KUBERNETES)
    };
    folder.join(program)
}

/// Lays the programs out below `data` as a real k3s does that unpacks itself: `current` leads to
/// those of this release.
///
/// # Errors
/// The folder or a link cannot be made.
pub fn unpack(layout: &Layout) -> Result<()> {
    use std::os::unix::fs::symlink;
    let release = layout.data(&crate::token::hash(release::name().as_bytes()));
    let (bin, current) = (release.join("bin"), layout.data("current"));
    if !bin.exists() {
        crate::layout::folder(&release)?;
        symlink(kubernetes(""), &bin)?;
    }
    if std::fs::read_link(&current).ok().as_ref() != Some(&release) {
        // Only a link can be there.
        let _ = std::fs::remove_file(&current);
        symlink(&release, &current)?;
    }
    Ok(())
}

/// Settings of Go's runtime for dozens of programs on one machine: each has half of its processors,
/// and spends memory to collect garbage less often.
pub fn go_runtime() -> [(&'static str, String); 2] {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    [
        ("GOMAXPROCS", processors.div_ceil(2).to_string()),
        ("GOGC", "400".to_owned()),
    ]
}

/// A command in a process group of its own that the kernel kills when the starting thread ends.
/// Start it on the runtime's own threads: those last as long as we do.
pub fn command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--"])
        .arg(program.as_ref());
    // Readiness is ours to tell, not containerd's.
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

/// One of Kubernetes' programs with these flags, then the user's (`key=value`, so that they win).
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

/// Starts a component; its end is ours, as a component's end ends k3s.
///
/// # Errors
/// It cannot be started.
pub fn component(name: &'static str, mut command: Command, log: Option<&Path>) -> Result<()> {
    if let Some(path) = log {
        if let Some(folder) = path.parent() {
            crate::layout::folder(folder)?;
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
        let end = match child.wait().await {
            Ok(status) => status.to_string(),
            Err(e) => e.to_string(),
        };
        if !STOPPING.load(Ordering::Relaxed) {
            // As in k3s that is a shutdown like any other, with status 0.
            crate::error!("Shutdown request received: \"{name} exited: {end}\"");
            stop().await;
        }
    });
    Ok(())
}

static STOPPING: AtomicBool = AtomicBool::new(false);
static COMPONENTS: Mutex<Vec<(&str, Pid)>> = Mutex::new(Vec::new());

/// For so long the others go on when k3s is told to stop, while etcd hands its leadership over.
const HANDOVER: Duration = Duration::from_secs(5);

/// Ends the process with status 0; the kernel takes along what is left. etcd ends first, but not
/// before its clients are gone.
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
        // One that has ended already is as good.
        let _ = rustix::process::kill_process(etcd, Signal::TERM);
        let ended = async {
            while rustix::process::test_kill_process(etcd).is_ok() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::pin!(ended);
        if tokio::time::timeout(HANDOVER, &mut ended).await.is_err() {
            for (_, other) in &others {
                let _ = rustix::process::kill_process(*other, Signal::KILL);
            }
            ended.await;
        }
    }
    std::process::exit(0)
}

/// Runs a command to its end; its standard output.
///
/// # Errors
/// It cannot be started, or fails: with what it wrote to stderr.
pub async fn run(program: impl AsRef<Path>, args: &[&str]) -> Result<String> {
    let name = program.as_ref().display().to_string();
    let out = Command::new(program.as_ref())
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
