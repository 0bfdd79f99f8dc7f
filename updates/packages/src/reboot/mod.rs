//! Detects whether a host requires a reboot.

pub(crate) mod blocker;
pub(crate) mod boot_checks;
pub(crate) mod kernel;
pub(crate) mod loaded_files;
pub(crate) mod not_running;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use system::{CommandOutput, Context as _, ImageTool, Machine, Result, if_found};

use crate::reboot::kernel::{KernelStatus, RunningKernel, kernel_status};
use crate::{PackageManager, RebootStatus};

/// A user-defined indicator that a reboot is required, like the reboot sentinel of kured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebootSentinel {
    File(PathBuf),
    /// A command and arguments to run on the host. Exit code 0 means that a reboot is required, and
    /// 1 means that no reboot is required. Any other result is a failure.
    Command(Vec<String>),
}

/// The files that indicate a required reboot: the sentinel of Debian, the sentinel of zypper, and
/// the marker of a staged rpm-ostree image. On Debian, an additional `.pkgs` file can list the
/// packages that requested the reboot.
pub const REBOOT_SENTINELS: [&str; 3] = [
    REBOOT_REQUIRED,
    "/run/reboot-needed",
    "/run/ostree/staged-deployment",
];

/// The path of Debian's reboot sentinel file. If the file exists, the host requires a reboot,
/// regardless of the distribution.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// Records that `package` requires a reboot, as Debian's packages do: creates
/// `/run/reboot-required`, and appends the name to `/run/reboot-required.pkgs`.
///
/// # Errors
/// Fails if one of the files cannot be written.
pub fn request_reboot(host: &Machine, package: &str) -> Result<()> {
    let append = |path: &str, text: &str| {
        host.fs
            .open_with(path, fs::File::options().create(true).append(true))
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .context(format!("cannot write {path}"))
    };
    append(REBOOT_REQUIRED, "")?;
    append(&format!("{REBOOT_REQUIRED}.pkgs"), &format!("{package}\n"))
}

/// The symbolic links that indicate staged offline updates. The next boot installs such updates
/// before starting anything else (systemd.offline-updates(7)).
const OFFLINE_UPDATE_LINKS: [&str; 2] = ["/system-update", "/etc/system-update"];

/// Determines whether the host requires a reboot. Checks the installed kernels, the distribution's
/// tool and the user's sentinel, any of which can require a reboot. If the first two checks are
/// inconclusive, the sentinel decides.
///
/// The files in [`REBOOT_SENTINELS`] count on every distribution, because third-party tools also
/// create such files. Returns `Unknown` if a reboot would install offline updates that another tool
/// has staged.
///
/// # Errors
/// Fails if files cannot be read or commands cannot be run on the host.
pub async fn needs_reboot(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
    sentinel: Option<&RebootSentinel>,
) -> Result<RebootStatus> {
    if has_offline_updates(host)? {
        return Ok(RebootStatus::Unknown(
            "another tool has staged offline updates, which a reboot would install; reboot the \
             host manually, or cancel the updates with `dnf offline clean` or `pkcon \
             offline-cancel`"
                .into(),
        ));
    }

    let distribution = match sentinel_file_reason(host)? {
        Some(reason) => RebootStatus::Yes(reason),
        None => by_distribution(host, manager, &RunningKernel::detect(host)?).await?,
    };

    let sentinel = match sentinel {
        None => return Ok(distribution),
        Some(RebootSentinel::File(path)) => by_path(
            path,
            &host
                .run_monitored(&["test", "-e", &path.to_string_lossy()])
                .await?,
        ),
        Some(RebootSentinel::Command(argv)) => by_command(argv, &host.run_monitored(argv).await?),
    };
    Ok(combine_statuses(distribution, sentinel))
}

fn has_offline_updates(host: &Machine) -> Result<bool> {
    for path in OFFLINE_UPDATE_LINKS {
        let file =
            if_found(host.fs.symlink_metadata(path)).context(format!("cannot access {path}"))?;
        if file.is_some_and(|file| file.is_symlink()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Determines the reboot status from the installed kernels and the distribution's tool. If the
/// kernels require no reboot, the tool decides, because the tool also covers other components that
/// need a reboot. If no tool is available, the result of the kernel check applies.
async fn by_distribution(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
    running: &RunningKernel,
) -> Result<RebootStatus> {
    let by_kernel = by_kernel(manager, running, kernel_status(host, running)?);
    if matches!(by_kernel, RebootStatus::Yes(_)) {
        return Ok(by_kernel);
    }
    Ok(match by_manager(host, manager).await? {
        None => by_kernel,
        Some(RebootStatus::Unknown(reason)) if by_kernel == RebootStatus::No => {
            tracing::debug!(
                "using only the kernel version to detect whether a reboot is required: {reason}"
            );
            by_kernel
        }
        Some(by_manager) => by_manager,
    })
}

fn by_kernel(
    manager: Option<&dyn PackageManager>,
    running: &RunningKernel,
    status: KernelStatus,
) -> RebootStatus {
    let release = &running.release;
    match status {
        KernelStatus::Current => RebootStatus::No,
        KernelStatus::Newer(newer) => RebootStatus::Yes(format!(
            "kernel {newer} is installed, but {release} is still running"
        )),
        KernelStatus::Rebuilt => RebootStatus::Yes(format!(
            "a newer build of the running kernel {release} is installed"
        )),
        KernelStatus::Missing if manager.is_some_and(PackageManager::replaces_running_kernel) => {
            RebootStatus::Yes(format!(
                "the running kernel {release} is no longer installed"
            ))
        }
        KernelStatus::Missing => RebootStatus::Unknown(format!(
            "the running kernel {release} does not match any installed kernel"
        )),
        KernelStatus::NoKernels => {
            RebootStatus::Unknown("no kernel is installed on the host".into())
        }
    }
}

/// Returns the reboot status that the distribution's tool reports, or `None` if the distribution
/// has no such tool.
async fn by_manager(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
) -> Result<Option<RebootStatus>> {
    match manager {
        Some(manager) => manager.reboot_status(host).await,
        // Image tools create a sentinel file if the next boot starts a different system. The caller has
        // already checked that file.
        None => Ok(ImageTool::detect(host)?.map(|_| RebootStatus::No)),
    }
}

fn combine_statuses(distribution: RebootStatus, sentinel: RebootStatus) -> RebootStatus {
    match (distribution, sentinel) {
        (RebootStatus::Yes(reason), _) | (_, RebootStatus::Yes(reason)) => {
            RebootStatus::Yes(reason)
        }
        (_, RebootStatus::No) => RebootStatus::No,
        (_, unknown) => unknown,
    }
}

fn sentinel_file_reason(host: &Machine) -> Result<Option<String>> {
    for path in REBOOT_SENTINELS {
        if host.fs.exists(path)?
            && let Some(reason) = describe_sentinel(host, path)
        {
            return Ok(Some(reason));
        }
    }
    Ok(None)
}

/// Returns `None` if only the packages of withheld kernels have requested the reboot.
fn describe_sentinel(host: &Machine, path: &str) -> Option<String> {
    let packages = host
        .fs
        .read_to_string(format!("{path}.pkgs"))
        .unwrap_or_default();
    let mut packages: Vec<&str> = packages.lines().collect();
    packages.sort_unstable();
    packages.dedup();

    if packages.is_empty() {
        return Some(format!("{path} exists"));
    }

    // An unreadable boot configuration must not hide a request. A rolled-back kernel that is still
    // running requires the reboot.
    let mut withheld = updates_boot::kernels(host).map_or_default(|kernels| kernels.withheld);
    withheld.remove(&host.kernel_release());
    packages.retain(|name| {
        !withheld
            .iter()
            .any(|release| name.ends_with(&format!("-{release}")))
    });

    (!packages.is_empty()).then(|| format!("{path} exists (requested by {})", packages.join(", ")))
}

/// Converts the result of `test -e` on a sentinel file to a reboot status. The test must run on the
/// host, because `/var/run`, which contains kured's sentinel, is an absolute symbolic link that
/// resolves incorrectly from a pod.
fn by_path(path: &Path, out: &CommandOutput) -> RebootStatus {
    match out.code {
        Some(0) => RebootStatus::Yes(format!("{} exists", path.display())),
        Some(1) => RebootStatus::No,
        _ => RebootStatus::Unknown(format!(
            "cannot check whether {} exists: {}",
            path.display(),
            out.last_lines(1)
        )),
    }
}

fn by_command(argv: &[String], out: &CommandOutput) -> RebootStatus {
    let command = argv.first().map_or("", String::as_str);
    match out.code {
        Some(0) => RebootStatus::Yes(format!("{command} reports that a reboot is required")),
        Some(1) => RebootStatus::No,
        code => {
            let outcome = code.map_or_else(
                || "was killed by a signal".to_owned(),
                |code| format!("exited with code {code}"),
            );
            tracing::warn!(
                command,
                "the reboot sentinel command {outcome}: {}",
                out.last_lines(3)
            );
            RebootStatus::Unknown(format!("{command} {outcome}"))
        }
    }
}

#[cfg(test)]
mod tests;
