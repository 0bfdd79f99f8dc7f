//! Services of the host that still run programs or libraries which an update has replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use engine::{Error, Result, Systemd};
use packages::RebootStatus;
use updates::ServiceName;
use updates::api::HostRules;

use super::processes::process_ids;
use super::restart_policy::{RestartContext, RestartPolicy, restart_policy};
use super::vip::ServerAddress;

/// Folders of files that belong to packages. What programs make themselves and delete at once, as
/// some compilers do, is elsewhere.
const PACKAGED: [&str; 5] = ["/usr/", "/lib", "/bin/", "/sbin/", "/opt/"];
/// Within those, what belongs to no package.
const LOCAL: &str = "/usr/local/";

/// Services may take so long to restart: systemd gives them 90 s to stop.
const RESTART: Duration = Duration::from_secs(180);

/// Services that still run what an update has replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct OutdatedServices {
    /// Those that a restart renews.
    pub restartable: BTreeSet<ServiceName>,
    /// Those that only a reboot of the host renews.
    pub reboot_only: BTreeSet<ServiceName>,
    /// Services that the `UpdateManager` exempts from restarts.
    pub kept: BTreeSet<ServiceName>,
}

impl OutdatedServices {
    /// Finds them on this host.
    ///
    /// # Errors
    /// When processes cannot be listed, or systemd does not say to which services they belong.
    pub(super) async fn find(systemd: &Systemd, rules: &HostRules) -> Result<Self> {
        let mut units = BTreeSet::new();
        for process in outdated_processes(Path::new("/proc"))? {
            units.extend(systemd.unit_of_process(process).await?);
        }
        let mut services = BTreeMap::new();
        for unit in units {
            if let Ok(service) = unit.parse::<ServiceName>() {
                services.insert(service, systemd.is_oneshot(&unit).await?);
            }
        }
        let k3s_units = k3s::paths::known_units();
        let context = RestartContext {
            rules,
            k3s_units: &k3s_units,
            is_vip_backup: is_vip_backup(),
        };
        Ok(Self::classify(services, &context))
    }

    /// Groups the services by their policy. The value in `services` is true for a oneshot service.
    fn classify(services: BTreeMap<ServiceName, bool>, context: &RestartContext<'_>) -> Self {
        let mut outdated = Self::default();
        for (service, is_oneshot) in services {
            let group = match restart_policy(&service, is_oneshot, context) {
                RestartPolicy::Restart => &mut outdated.restartable,
                RestartPolicy::Reboot => &mut outdated.reboot_only,
                RestartPolicy::Keep => &mut outdated.kept,
                RestartPolicy::Ignore => continue,
            };
            group.insert(service);
        }
        outdated
    }

    /// All of them, by name.
    pub(super) fn names(&self) -> Vec<ServiceName> {
        let groups = [&self.restartable, &self.reboot_only, &self.kept];
        let mut names: Vec<_> = groups.into_iter().flatten().cloned().collect();
        names.sort();
        names
    }
}

/// Returns true if this host is one of smartup's VIP servers, and certainly does not hold the VIP.
fn is_vip_backup() -> bool {
    match ServerAddress::of_host(Path::new("/")) {
        Ok(Some(ServerAddress::Vip(vip))) => {
            matches!(vip.is_here(Path::new("/proc/net")), Ok(false))
        }
        _ => false,
    }
}

/// Need for a reboot where some services may be renewed by nothing else.
pub(super) fn with_outdated_services(
    reboot: RebootStatus,
    outdated: &Result<OutdatedServices>,
) -> RebootStatus {
    match (reboot, outdated) {
        (reboot @ RebootStatus::Yes(_), _) => reboot,
        (_, Ok(outdated)) if !outdated.reboot_only.is_empty() => {
            let names: Vec<_> = outdated
                .reboot_only
                .iter()
                .map(ToString::to_string)
                .collect();
            RebootStatus::Yes(format!(
                "services still use outdated binaries or libraries: {}",
                names.join(", ")
            ))
        }
        (RebootStatus::No, Err(e)) => RebootStatus::Unknown(format!(
            "cannot check for services that use outdated binaries or libraries: {}",
            e.chain()
        )),
        (reboot, _) => reboot,
    }
}

/// Restarts services that run, and waits until they have.
///
/// # Errors
/// When systemd does not answer, refuses one, or one has not restarted after three minutes. The
/// others are restarted.
pub(super) async fn restart_services(
    systemd: &Systemd,
    services: &BTreeSet<ServiceName>,
) -> Result<()> {
    let mut refused = Vec::new();
    for service in services {
        tracing::info!(%service, "restarting a service that uses outdated binaries or libraries");
        if let Err(e) = systemd.restart_running(service.as_str()).await {
            refused.push(e.chain());
        }
    }
    let names: Vec<&str> = services.iter().map(ServiceName::as_str).collect();
    let began = Instant::now();
    loop {
        let states = systemd.active_states(&names).await?;
        if !states
            .iter()
            .any(|state| matches!(state.as_str(), "activating" | "deactivating"))
        {
            break;
        }
        if began.elapsed() > RESTART {
            return Err(Error::failed(format!(
                "timed out waiting for services to restart: {}",
                names.join(", ")
            )));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if refused.is_empty() {
        Ok(())
    } else {
        Err(Error::failed(refused.join("; ")))
    }
}

/// Processes that run replaced files, but for those in containers, whose files are their own.
fn outdated_processes(proc: &Path) -> Result<Vec<u32>> {
    let host = root_inode(proc, "1").ok_or_else(|| {
        Error::failed("cannot access the root directory of the host's init process (PID 1)")
    })?;
    Ok(process_ids(proc)?
        .filter(|process| is_outdated_process(proc, *process, host))
        .collect())
}

/// True if a process runs replaced files, and has the root folder `host`.
fn is_outdated_process(proc: &Path, process: u32, host: (u64, u64)) -> bool {
    let process = process.to_string();
    // one that has ended by now has no maps
    let maps = fs::read_to_string(proc.join(&process).join("maps")).unwrap_or_default();
    maps.lines().any(is_replaced_code) && root_inode(proc, &process) == Some(host)
}

/// Device and inode of a process's root folder.
fn root_inode(proc: &Path, process: &str) -> Option<(u64, u64)> {
    let root = fs::metadata(proc.join(process).join("root")).ok()?;
    Some((root.dev(), root.ino()))
}

/// True if a line of `maps` (`proc_pid_maps(5)`) is code from a packaged file that is not there any
/// more.
fn is_replaced_code(line: &str) -> bool {
    let mut fields = line.split_ascii_whitespace();
    let (Some(permissions), Some(path)) = (fields.nth(1), fields.nth(3)) else {
        return false;
    };
    permissions.contains('x')
        && line.ends_with(" (deleted)")
        && PACKAGED.iter().any(|folder| path.starts_with(folder))
        && !path.starts_with(LOCAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAPS: &str = "55d0c0000000-55d0c0010000 r--p 00000000 fe:01 1234    /usr/sbin/cron\n";

    #[test]
    fn only_code_of_packages_counts() {
        for (line, counts) in [
            (
                "7f00-7f01 r-xp 0000 fe:01 99   /usr/lib/x86_64-linux-gnu/libssl.so.3 (deleted)",
                true,
            ),
            (
                "7f00-7f01 r-xp 0000 fe:01 99   /usr/lib64/libssl.so.3;6a8e1b6c (deleted)",
                true,
            ),
            (
                "7f00-7f01 r-xp 0000 fe:01 99   /usr/lib/x86_64-linux-gnu/libssl.so.3",
                false,
            ),
            (
                "7f00-7f01 r--p 0000 fe:01 99   /usr/share/zoneinfo/UTC (deleted)",
                false,
            ),
            ("7f00-7f01 r-xp 0000 00:01 99   /memfd:jit (deleted)", false),
            (
                "7f00-7f01 rwxs 0000 00:01 99   /tmp/ffi9f2 (deleted)",
                false,
            ),
            (
                "7f00-7f01 r-xp 0000 fe:01 99   /usr/local/bin/agent (deleted)",
                false,
            ),
            ("7f00-7f01 r-xp 0000 00:00 0    [vdso]", false),
            ("7f00-7f01 rw-p 0000 00:00 0", false),
        ] {
            assert_eq!(is_replaced_code(line), counts, "{line}");
        }
    }

    #[test]
    fn a_containers_processes_are_its_own_business() {
        let folder = tempfile::tempdir().unwrap();
        let replaced = format!("{MAPS}7f00-7f01 r-xp 0000 fe:01 99 /usr/lib/libc.so.6 (deleted)\n");
        for (process, maps, root) in [
            ("1", MAPS, "host"),
            ("7", MAPS, "host"),
            ("8", &replaced, "host"),
            ("9", &replaced, "container"),
        ] {
            let entry = folder.path().join(process);
            let root = folder.path().join(root);
            fs::create_dir_all(&entry).unwrap();
            fs::create_dir_all(&root).unwrap();
            fs::write(entry.join("maps"), maps).unwrap();
            std::os::unix::fs::symlink(root, entry.join("root")).unwrap();
        }
        assert_eq!(outdated_processes(folder.path()).unwrap(), [8]);
    }

    #[test]
    fn what_others_depend_on_waits_for_a_reboot() {
        let units = [
            "cron.service",
            "dbus.service",
            "getty@tty1.service",
            "k3s-agent.service",
            "kube.service",
            "openvpn-client@office.service",
            "postgresql.service",
            "ssh.service",
        ];
        let rules = HostRules {
            excluded_services: vec!["postgresql".parse().unwrap()],
            ..HostRules::default()
        };
        let context = RestartContext {
            rules: &rules,
            k3s_units: &["kube.service".to_owned()],
            is_vip_backup: false,
        };
        let services = units.map(|unit| (unit.parse().unwrap(), false));
        let found = OutdatedServices::classify(services.into(), &context);
        let names =
            |all: &BTreeSet<ServiceName>| all.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(names(&found.restartable), ["cron.service", "ssh.service"]);
        assert_eq!(
            names(&found.reboot_only),
            ["dbus.service", "openvpn-client@office.service"]
        );
        let asked = |reboot, outdated| with_outdated_services(reboot, &outdated);
        let failed = || Err(Error::failed("no bus"));
        let answers = [
            asked(RebootStatus::No, Ok(found.clone())),
            asked(RebootStatus::Yes("a kernel".into()), failed()),
            asked(RebootStatus::No, failed()),
            asked(RebootStatus::Unknown("no kernels".into()), failed()),
            asked(RebootStatus::No, Ok(OutdatedServices::default())),
        ];
        insta::assert_debug_snapshot!(answers, @r#"
        [
            Yes(
                "services still use outdated binaries or libraries: dbus.service, openvpn-client@office.service",
            ),
            Yes(
                "a kernel",
            ),
            Unknown(
                "cannot check for services that use outdated binaries or libraries: no bus",
            ),
            Unknown(
                "no kernels",
            ),
            No,
        ]
        "#);
        assert_eq!(names(&found.kept), ["postgresql.service"]);
        assert_eq!(found.names().len(), 5);
    }
}
