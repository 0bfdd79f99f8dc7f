//! Detects whether a host requires a reboot.

pub(crate) mod blocker;
pub(crate) mod boot_checks;
pub(crate) mod kernel;
pub(crate) mod loaded_files;
pub(crate) mod not_running;
pub(crate) mod status;

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use system::{CommandOutput, Context as _, ImageTool, Machine, Result, if_found};

use crate::reboot::kernel::{KernelStatus, RunningKernel, kernel_status};
use crate::{PackageManager, RebootStatus};

/// A user-defined indicator that a reboot is required, like the reboot sentinel of kured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebootSentinel {
    /// A file on the host that exists if a reboot is required.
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
    let mut withheld = updates_boot::kernels(host)
        .map(|kernels| kernels.withheld)
        .unwrap_or_default();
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
mod tests {
    use super::*;
    use crate::apt::Apt;
    use crate::dnf::Dnf;
    use crate::pacman::Pacman;
    use crate::scripted::scripted;
    use crate::zypper::Zypper;

    fn yes() -> RebootStatus {
        RebootStatus::Yes("so".into())
    }

    fn unknown() -> RebootStatus {
        RebootStatus::Unknown("so".into())
    }

    #[test]
    fn either_source_can_require_a_reboot_and_the_sentinel_resolves_unknown() {
        for (distribution, sentinel, expected) in [
            (yes(), RebootStatus::No, yes()),
            (RebootStatus::No, yes(), yes()),
            (yes(), unknown(), yes()),
            (unknown(), RebootStatus::No, RebootStatus::No),
            (RebootStatus::No, unknown(), unknown()),
            (unknown(), unknown(), unknown()),
            (RebootStatus::No, RebootStatus::No, RebootStatus::No),
        ] {
            assert_eq!(
                combine_statuses(distribution.clone(), sentinel.clone()),
                expected,
                "{distribution:?} {sentinel:?}"
            );
        }
    }

    #[test]
    fn a_withheld_kernel_requires_no_reboot() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let write = |path: &str, text: &str| {
            host.fs
                .create_dir_all(Path::new(path).parent().unwrap())
                .unwrap();
            host.fs.write(path, text).unwrap();
        };
        let running = RunningKernel {
            release: "6.1-amd64".into(),
            ..RunningKernel::detect(&host).unwrap()
        };
        write("/proc/sys/kernel/random/boot_id", "b");
        write("/proc/cmdline", "");
        write("/usr/lib/modules/6.1-amd64/kernel", "");
        write("/usr/lib/modules/6.2-amd64/kernel", "");
        host.fs.create_dir("/run").unwrap();
        request_reboot(&host, "linux-image-6.2-amd64").unwrap();

        for (withheld, is_required) in [("6.3-amd64", true), ("6.2-amd64", false)] {
            let record = serde_json::json!({
                "confirmed": "6.1-amd64", "confirmedIn": "b", "withheld": [withheld],
                "ownDefault": { "value": "", "overrides": [] }
            });
            write("/var/lib/smartup/boot/state.json", &record.to_string());

            assert_eq!(sentinel_file_reason(&host).unwrap().is_some(), is_required);
            assert_eq!(
                kernel_status(&host, &running).unwrap() != KernelStatus::Current,
                is_required
            );
        }

        request_reboot(&host, "dbus").unwrap();
        assert!(sentinel_file_reason(&host).unwrap().is_some());
    }

    #[tokio::test]
    async fn supports_kured_style_sentinels() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let path = root.path().join("reboot-required");
        let file = RebootSentinel::File(path.clone());
        assert_eq!(
            needs_reboot(&host, None, Some(&file)).await.unwrap(),
            RebootStatus::No
        );
        fs::write(path, "").unwrap();
        assert!(matches!(
            needs_reboot(&host, None, Some(&file)).await.unwrap(),
            RebootStatus::Yes(_)
        ));
        for (code, expected) in [(0, "Yes"), (1, "No"), (2, "Unknown"), (127, "Unknown")] {
            let command = RebootSentinel::Command(
                ["sh", "-c", &format!("exit {code}")]
                    .map(str::to_owned)
                    .into(),
            );
            let found = needs_reboot(&host, None, Some(&command)).await.unwrap();
            assert!(
                format!("{found:?}").starts_with(expected),
                "{code}: {found:?}"
            );
        }
        assert!(matches!(
            needs_reboot(&host, None, None).await.unwrap(),
            RebootStatus::Unknown(_)
        ));
    }

    #[tokio::test]
    async fn staged_offline_updates_prevent_a_reboot() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let yes = RebootSentinel::Command(vec!["true".into()]);
        let check = async || needs_reboot(&host, None, Some(&yes)).await.unwrap();
        assert!(matches!(check().await, RebootStatus::Yes(_)));
        std::os::unix::fs::symlink("/var/lib/updates", root.path().join("system-update")).unwrap();
        assert!(matches!(check().await, RebootStatus::Unknown(_)));
    }

    #[tokio::test]
    async fn sentinel_files_apply_to_every_package_manager() {
        let managers = crate::supported_managers();
        for manager in managers.iter().map(|m| Some(m.as_ref())).chain([None]) {
            for (name, packages, reason) in [
                (
                    "reboot-required",
                    "linux-image\nlibc6\nlibc6\n",
                    "/run/reboot-required exists (requested by libc6, linux-image)",
                ),
                ("reboot-needed", "", "/run/reboot-needed exists"),
            ] {
                let root = tempfile::tempdir().unwrap();
                fs::create_dir(root.path().join("run")).unwrap();
                fs::write(root.path().join("run").join(name), "").unwrap();
                fs::write(
                    root.path().join("run").join(format!("{name}.pkgs")),
                    packages,
                )
                .unwrap();
                let host = Machine::at(root.path());
                let no = RebootSentinel::Command(vec!["false".into()]);
                assert_eq!(
                    needs_reboot(&host, manager, Some(&no)).await.unwrap(),
                    RebootStatus::Yes(reason.into()),
                    "{:?}",
                    manager.map(PackageManager::name)
                );
            }
        }
    }

    #[test]
    fn a_reboot_request_keeps_earlier_requests() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("run")).unwrap();
        let host = Machine::at(root.path());
        request_reboot(&host, "nftables").unwrap();
        request_reboot(&host, "firewalld").unwrap();
        assert!(
            sentinel_file_reason(&host)
                .unwrap()
                .unwrap()
                .contains("firewalld, nftables")
        );
    }

    fn kind(reboot: &RebootStatus) -> &'static str {
        match reboot {
            RebootStatus::Yes(_) => "yes",
            RebootStatus::No => "no",
            RebootStatus::Unknown(_) => "unknown",
        }
    }

    #[tokio::test]
    async fn maps_zypper_exit_codes_to_a_reboot_status() {
        for (code, expected) in [
            (0, "no"),
            (102, "yes"),
            (1, "unknown"),
            (103, "unknown"),
            (127, "unknown"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let script =
                format!("[ \"$*\" = '--non-interactive needs-rebooting' ] || exit 0; exit {code}");
            let host = scripted(root.path(), &[("zypper", &script)]);
            assert_eq!(
                kind(&needs_reboot(&host, Some(&Zypper), None).await.unwrap()),
                expected,
                "{code}"
            );
        }
    }

    #[tokio::test]
    async fn falls_back_to_the_kernel_check_without_a_distribution_tool() {
        let root = tempfile::tempdir().unwrap();
        let (rpm, apt) = (
            Some(&Dnf::Yum as &dyn PackageManager),
            Some(&Apt as &dyn PackageManager),
        );
        let kernel = RunningKernel {
            release: "6.1.0-9".into(),
            build: String::new(),
            booted: jiff::Timestamp::UNIX_EPOCH,
        };
        let install = |release: &str| {
            fs::create_dir_all(root.path().join("lib/modules").join(release).join("kernel"))
                .unwrap();
        };
        let check = async |manager| {
            // `env` exits with 127, because `needs-restarting` is not installed.
            let host = Machine::at(root.path());
            by_distribution(&host, manager, &kernel).await.unwrap()
        };
        let mut seen = vec![check(apt).await];
        install("6.1.0-9");
        seen.extend([check(apt).await, check(rpm).await]);
        install("6.1.0-10");
        seen.extend([check(apt).await, check(rpm).await]);
        fs::remove_dir_all(root.path().join("lib/modules/6.1.0-9")).unwrap();
        seen.extend([check(apt).await, check(Some(&Pacman)).await]);
        insta::assert_debug_snapshot!(seen, @r#"
        [
            Unknown(
                "no kernel is installed on the host",
            ),
            No,
            No,
            Yes(
                "kernel 6.1.0-10 is installed, but 6.1.0-9 is still running",
            ),
            Yes(
                "kernel 6.1.0-10 is installed, but 6.1.0-9 is still running",
            ),
            Unknown(
                "the running kernel 6.1.0-9 does not match any installed kernel",
            ),
            Yes(
                "the running kernel 6.1.0-9 is no longer installed",
            ),
        ]
        "#);
    }

    #[test]
    fn a_failed_read_hides_no_kernel_and_no_marker_file() {
        let root = tempfile::tempdir().unwrap();
        let mut host = Machine::at(root.path());
        host.fs = host.fs.with_interceptor(std::sync::Arc::new(|_, _| {
            Err(std::io::Error::other("EIO"))
        }));

        assert!(kernel::installed_kernels(&host).is_err());
        assert!(sentinel_file_reason(&host).is_err());
        assert!(has_offline_updates(&host).is_err());
    }
}
