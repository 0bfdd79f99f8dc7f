//! Detection of a host's need for a reboot.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use engine::{CommandOutput, Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::dnf::{SKIP_UNREACHABLE, program_name, run_query};
use crate::kernel::{KernelStatus, RunningKernel, kernel_status};
use crate::{HostAccess, PackageManager};

/// Need of a host for a reboot. Unknown is not no, and never reboots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RebootStatus {
    /// The host needs one, for this reason.
    Yes(String),
    /// The host needs none.
    No,
    /// Nobody can tell; why.
    Unknown(String),
}

/// The user's own sign that a reboot is needed, as with kured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebootSentinel {
    /// A file of the host that is there when a reboot is needed.
    File(PathBuf),
    /// A program of the host, with its arguments: 0 means a reboot, 1 none, anything else that it
    /// failed.
    Command(Vec<String>),
}

/// Files of a host each of which says that a reboot is needed: Debian's, which may have one beside
/// it with the packages that ask for it; zypper's; rpm-ostree's, when another image is ready.
pub const REBOOT_SENTINELS: [&str; 3] = [
    REBOOT_REQUIRED,
    "/run/reboot-needed",
    "/run/ostree/staged-deployment",
];

/// Debian's sentinel file, which counts on every distribution.
const REBOOT_REQUIRED: &str = "/run/reboot-required";

/// Records that `package` requires a reboot, as Debian's packages do: creates
/// `/run/reboot-required`, and appends the name to `/run/reboot-required.pkgs`.
///
/// # Errors
/// Fails if one of the files cannot be written.
pub fn request_reboot(host: &HostAccess, package: &str) -> Result<()> {
    let append = |path: &str, text: &str| {
        fs::File::options()
            .create(true)
            .append(true)
            .open(host.host_path(path))
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .context(format!("cannot write {path}"))
    };
    append(REBOOT_REQUIRED, "")?;
    append(&format!("{REBOOT_REQUIRED}.pkgs"), &format!("{package}\n"))
}

/// Links of which one is there when updates are staged, which the next boot installs before
/// anything else runs: systemd.offline-updates(7).
const STAGED: [&str; 2] = ["/system-update", "/etc/system-update"];

/// Asks the host's kernels, what the distribution has for it, and the user's sentinel: each may ask
/// for a reboot. What the first two cannot tell, the sentinel decides. `/run/reboot-required` and
/// `/run/reboot-needed` count on every host: other tools than the distribution's make them as well.
/// Unknown where a reboot would install updates that somebody else has staged.
///
/// # Errors
/// When nothing can be run on the host.
pub async fn needs_reboot(
    host: &HostAccess,
    manager: Option<PackageManager>,
    sentinel: Option<&RebootSentinel>,
) -> Result<RebootStatus> {
    if STAGED.iter().any(|path| host.host_path(path).is_symlink()) {
        return Ok(RebootStatus::Unknown(
            "another tool has staged offline updates, which a reboot would install; reboot the \
             host manually, or cancel the updates with `dnf offline clean` or `pkcon \
             offline-cancel`"
                .into(),
        ));
    }
    let distribution = match made(host) {
        Some(why) => RebootStatus::Yes(why),
        None => by_distribution(host, manager, &RunningKernel::detect()).await?,
    };
    let sentinel = match sentinel {
        None => return Ok(distribution),
        Some(RebootSentinel::File(path)) => by_path(
            path,
            &host
                .run_command(&["test", "-e", &path.to_string_lossy()])
                .await?,
        ),
        Some(RebootSentinel::Command(argv)) => by_command(argv, &host.run_command(argv).await?),
    };
    Ok(combine_statuses(distribution, sentinel))
}

/// The kernels decide, and where they ask for none, the distribution's own tool, which knows of
/// more that only a reboot renews. Without that tool, the kernels' answer holds.
async fn by_distribution(
    host: &HostAccess,
    manager: Option<PackageManager>,
    running: &RunningKernel,
) -> Result<RebootStatus> {
    let by_kernel = by_kernel(manager, running, kernel_status(host, running));
    if matches!(by_kernel, RebootStatus::Yes(_)) {
        return Ok(by_kernel);
    }
    Ok(match by_manager(host, manager).await? {
        None => by_kernel,
        Some(RebootStatus::Unknown(why)) if by_kernel == RebootStatus::No => {
            tracing::debug!(
                "using only the kernel version to detect whether a reboot is required: {why}"
            );
            by_kernel
        }
        Some(by_manager) => by_manager,
    })
}

fn by_kernel(
    manager: Option<PackageManager>,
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
        // there, an update of the kernel takes the place of the one that runs
        KernelStatus::Missing if manager == Some(PackageManager::Pacman) => RebootStatus::Yes(
            format!("the running kernel {release} is no longer installed"),
        ),
        KernelStatus::Missing => RebootStatus::Unknown(format!(
            "the running kernel {release} does not match any installed kernel"
        )),
        KernelStatus::NoKernels => {
            RebootStatus::Unknown("no kernel is installed on the host".into())
        }
    }
}

/// Answer of the distribution's own tool; None where it has none.
async fn by_manager(
    host: &HostAccess,
    manager: Option<PackageManager>,
) -> Result<Option<RebootStatus>> {
    let status = match manager {
        // its packages make /run/reboot-required
        Some(PackageManager::Apt | PackageManager::Pacman) | None => return Ok(None),
        // and these a file that says that the next boot starts another system
        Some(PackageManager::TransactionalUpdate | PackageManager::Image(_)) => {
            return Ok(Some(RebootStatus::No));
        }
        Some(manager @ PackageManager::Dnf4) => {
            let dnf = program_name(manager, host);
            let argv = [dnf, "-C", "-q", "needs-restarting", "-r"];
            needs_restarting(&host.run_command(&argv).await?)
        }
        Some(manager @ PackageManager::Dnf5) => {
            // without a repository that is not cached, it still knows the core packages
            let argv = ["dnf5", "-C", "-q", SKIP_UNREACHABLE, "needs-restarting"];
            needs_restarting(&run_query(manager, host, &argv.map(str::to_owned)).await?)
        }
        Some(PackageManager::Yum) => {
            needs_restarting(&host.run_command(&["needs-restarting", "-r"]).await?)
        }
        Some(PackageManager::Zypper) => suse_status(host).await?,
    };
    Ok(Some(status))
}

fn combine_statuses(distribution: RebootStatus, sentinel: RebootStatus) -> RebootStatus {
    match (distribution, sentinel) {
        (RebootStatus::Yes(why), _) | (_, RebootStatus::Yes(why)) => RebootStatus::Yes(why),
        (_, RebootStatus::No) => RebootStatus::No,
        (_, unknown) => unknown,
    }
}

fn made(host: &HostAccess) -> Option<String> {
    let path = REBOOT_SENTINELS
        .into_iter()
        .find(|path| host.host_path(path).exists())?;
    let packages = fs::read_to_string(host.host_path(format!("{path}.pkgs"))).unwrap_or_default();
    let mut packages: Vec<&str> = packages.lines().collect();
    packages.sort_unstable();
    packages.dedup();
    let by = if packages.is_empty() {
        String::new()
    } else {
        format!(" (requested by {})", packages.join(", "))
    };
    Some(format!("{path} exists{by}"))
}

/// Asked on the host: /var/run, where kured has its own, is an absolute link, which leads elsewhere
/// when it is followed from here.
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
            let how = code.map_or_else(
                || "was killed by a signal".to_owned(),
                |code| format!("exited with code {code}"),
            );
            tracing::warn!(
                command,
                "the reboot sentinel command {how}: {}",
                out.last_lines(3)
            );
            RebootStatus::Unknown(format!("{command} {how}"))
        }
    }
}

/// dnf and yum end with 1 also when they fail, or do not know the command: only with its sentence
/// is it an answer.
fn needs_restarting(out: &CommandOutput) -> RebootStatus {
    match out.code {
        Some(0) => RebootStatus::No,
        Some(1) if out.stdout.contains("Reboot is required") => {
            RebootStatus::Yes("needs-restarting reports that a reboot is required".into())
        }
        _ => RebootStatus::Unknown(format!("needs-restarting failed: {}", out.last_lines(2))),
    }
}

async fn suse_status(host: &HostAccess) -> Result<RebootStatus> {
    let out = host
        .run_command(&["zypper", "--non-interactive", "needs-rebooting"])
        .await?;
    Ok(match out.code {
        Some(0) => RebootStatus::No,
        // ZYPPER_EXIT_INF_REBOOT_NEEDED
        Some(102) => {
            RebootStatus::Yes("`zypper needs-rebooting` reports that a reboot is required".into())
        }
        _ => RebootStatus::Unknown(format!(
            "`zypper needs-rebooting` failed: {}",
            out.last_lines(2)
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_access::tests::scripted;

    fn out(code: i32, stdout: &str, stderr: &str) -> CommandOutput {
        CommandOutput {
            code: Some(code),
            stdout: stdout.into(),
            stderr: stderr.into(),
        }
    }

    fn yes() -> RebootStatus {
        RebootStatus::Yes("so".into())
    }

    fn unknown() -> RebootStatus {
        RebootStatus::Unknown("so".into())
    }

    #[test]
    fn either_may_ask_for_it_and_the_user_decides_what_is_unknown() {
        for (distribution, sentinel, answer) in [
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
                answer,
                "{distribution:?} {sentinel:?}"
            );
        }
    }

    #[test]
    fn an_exit_code_alone_is_no_answer_of_dnf() {
        let required = "Core libraries or services have been updated since boot-up:\n  * glibc\n\nReboot is required to fully utilize these updates.\n";
        assert!(matches!(
            needs_restarting(&out(1, required, "")),
            RebootStatus::Yes(_)
        ));
        assert_eq!(
            needs_restarting(&out(0, "Reboot should not be necessary.\n", "")),
            RebootStatus::No
        );
        let missing = "No such command: needs-restarting. Please use /usr/bin/dnf --help\n";
        assert!(matches!(
            needs_restarting(&out(1, "", missing)),
            RebootStatus::Unknown(_)
        ));
        assert!(matches!(
            needs_restarting(&out(
                127,
                "",
                "env: 'needs-restarting': No such file or directory"
            )),
            RebootStatus::Unknown(_)
        ));
    }

    #[tokio::test]
    async fn a_sentinel_as_with_kured() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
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
        for (code, answer) in [(0, "Yes"), (1, "No"), (2, "Unknown"), (127, "Unknown")] {
            let command = RebootSentinel::Command(
                ["sh", "-c", &format!("exit {code}")]
                    .map(str::to_owned)
                    .into(),
            );
            let found = needs_reboot(&host, None, Some(&command)).await.unwrap();
            assert!(
                format!("{found:?}").starts_with(answer),
                "{code}: {found:?}"
            );
        }
        assert!(matches!(
            needs_reboot(&host, None, None).await.unwrap(),
            RebootStatus::Unknown(_)
        ));
    }

    #[tokio::test]
    async fn nothing_asks_for_a_reboot_that_would_install_staged_updates() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let yes = RebootSentinel::Command(vec!["true".into()]);
        let ask = async || needs_reboot(&host, None, Some(&yes)).await.unwrap();
        assert!(matches!(ask().await, RebootStatus::Yes(_)));
        std::os::unix::fs::symlink("/var/lib/updates", root.path().join("system-update")).unwrap();
        assert!(matches!(ask().await, RebootStatus::Unknown(_)));
    }

    #[tokio::test]
    async fn files_that_ask_for_a_reboot_count_whatever_the_manager() {
        let managers = [
            PackageManager::Apt,
            PackageManager::Dnf4,
            PackageManager::Dnf5,
            PackageManager::Yum,
            PackageManager::Zypper,
            PackageManager::Pacman,
        ];
        for manager in managers.map(Some).into_iter().chain([None]) {
            for (name, packages, why) in [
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
                let host = HostAccess::through_prefix([], root.path());
                let no = RebootSentinel::Command(vec!["false".into()]);
                assert_eq!(
                    needs_reboot(&host, manager, Some(&no)).await.unwrap(),
                    RebootStatus::Yes(why.into()),
                    "{manager:?}"
                );
            }
        }
    }

    #[test]
    fn a_reboot_request_keeps_earlier_requests() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("run")).unwrap();
        let host = HostAccess::through_prefix([], root.path());
        request_reboot(&host, "nftables").unwrap();
        request_reboot(&host, "firewalld").unwrap();
        assert!(made(&host).unwrap().contains("firewalld, nftables"));
    }

    fn kind(reboot: &RebootStatus) -> &'static str {
        match reboot {
            RebootStatus::Yes(_) => "yes",
            RebootStatus::No => "no",
            RebootStatus::Unknown(_) => "unknown",
        }
    }

    #[tokio::test]
    async fn zypper_says_so_by_its_exit_code() {
        for (code, answer) in [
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
                kind(
                    &needs_reboot(&host, Some(PackageManager::Zypper), None)
                        .await
                        .unwrap()
                ),
                answer,
                "{code}"
            );
        }
    }

    #[tokio::test]
    async fn without_the_distributions_tool_the_kernels_decide() {
        let root = tempfile::tempdir().unwrap();
        let (rpm, apt) = (Some(PackageManager::Yum), Some(PackageManager::Apt));
        let kernel = RunningKernel {
            release: "6.1.0-9".into(),
            build: String::new(),
            booted: jiff::Timestamp::UNIX_EPOCH,
        };
        let install = |release: &str| {
            fs::create_dir_all(root.path().join("lib/modules").join(release).join("kernel"))
                .unwrap();
        };
        let ask = async |manager| {
            // env ends with 127: there is no such program
            let host = HostAccess::through_prefix([], root.path());
            by_distribution(&host, manager, &kernel).await.unwrap()
        };
        let mut seen = vec![ask(apt).await];
        install("6.1.0-9");
        seen.extend([ask(apt).await, ask(rpm).await]);
        install("6.1.0-10");
        seen.extend([ask(apt).await, ask(rpm).await]);
        fs::remove_dir_all(root.path().join("lib/modules/6.1.0-9")).unwrap();
        seen.extend([ask(apt).await, ask(Some(PackageManager::Pacman)).await]);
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
}
