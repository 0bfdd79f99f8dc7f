//! Finds host services that still use binaries or libraries that an update has replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use system::{ActiveState, Error, Machine, Result, Systemd};
use tokio::time::Instant;
use updates_api::ServiceName;
use updates_api::api::HostRules;
use updates_packages::{RebootStatus, ReplacedFiles};

use super::node_runtime::{K3sHost, describe_node, reconnect};
use super::processes::process_ids;
use super::restart_policy::{RestartContext, RestartPolicy, restart_policy};
use super::services::needrestart::exempt_services;
use super::services::supporting::supporting_services;
use super::vip::ServerAddress;

/// The path prefixes of files that belong to packages. Temporary code that a process creates and
/// immediately deletes, as some compilers do, is located elsewhere.
const PACKAGE_PATH_PREFIXES: [&str; 5] = ["/usr/", "/lib", "/bin/", "/sbin/", "/opt/"];
/// The directory below `/usr` whose files do not belong to packages.
const LOCAL_PATH_PREFIX: &str = "/usr/local/";

/// The timeout for restarting the outdated services. systemd gives a service 90 seconds to stop.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);

/// The services that still use replaced binaries or libraries, grouped by restart policy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct OutdatedServices {
    /// The outdated services that the update agent restarts after an installation, without a
    /// reboot.
    pub restartable: BTreeSet<ServiceName>,
    /// The outdated services whose restart is disruptive and that therefore require a reboot of the
    /// host.
    pub reboot_only: BTreeSet<ServiceName>,
    /// The outdated services that are only reported, because the `UpdateManager` or needrestart's
    /// configuration exempts the services from restarts.
    pub kept: BTreeSet<ServiceName>,
    /// The replaced files that each outdated service uses.
    pub files: ReplacedFiles,
}

impl OutdatedServices {
    /// Finds the services on this host that still use replaced binaries or libraries.
    ///
    /// # Errors
    /// Fails if the processes cannot be listed or systemd cannot map a process to its unit.
    pub(super) async fn find(host: &K3sHost, rules: &HostRules) -> Result<Self> {
        Self::of_processes(host, rules, outdated_processes(host)?).await
    }

    /// Finds the services that would be outdated if an update replaced all files that they have loaded.
    ///
    /// # Errors
    /// Fails like [`Self::find`].
    pub(super) async fn predict(host: &K3sHost, rules: &HostRules) -> Result<Self> {
        Self::of_processes(host, rules, service_processes(host)?).await
    }

    async fn of_processes(
        host: &K3sHost,
        rules: &HostRules,
        processes: Vec<(u32, Vec<String>)>,
    ) -> Result<Self> {
        // An update may have restarted D-Bus.
        let host = &reconnect(host);
        let systemd = &host.systemd;

        let mut files = ReplacedFiles::new();
        for (process, replaced) in processes {
            let unit = systemd.unit_of_process(process).await?;
            if let Some(service) = unit.and_then(|unit| unit.parse().ok()) {
                files.entry(service).or_default().extend(replaced);
            }
        }
        if files.is_empty() {
            return Ok(Self::default());
        }

        let mut services = BTreeMap::new();
        for service in files.keys() {
            services.insert(service.clone(), systemd.is_oneshot(service.as_str()).await?);
        }

        let runtime = describe_node(host).await;
        let context = RestartContext {
            rules,
            runtime: &runtime,
            supporting: &supporting_services(host, &runtime).await?,
            exempt: &exempt_services(host, files.keys().cloned().collect()).await,
            is_vip_backup: is_vip_backup(host),
        };
        let outdated = Self::classify(services, &context);

        let names = outdated.names();
        files.retain(|service, _| names.contains(service));
        Ok(Self { files, ..outdated })
    }

    /// Groups outdated services by their restart policy. The value in `services` is true for a
    /// oneshot service.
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

    /// Returns the sorted names of all outdated services.
    pub(super) fn names(&self) -> Vec<ServiceName> {
        let groups = [&self.restartable, &self.reboot_only, &self.kept];
        let mut names: Vec<_> = groups.into_iter().flatten().cloned().collect();
        names.sort();
        names
    }
}

/// Returns the replaced files of the outdated services, regardless of their restart policy.
///
/// # Errors
/// Fails if the processes cannot be listed, or cannot be mapped to their units.
pub(super) async fn replaced_files(host: &K3sHost) -> Result<ReplacedFiles> {
    if !host.runs_systemd()? || outdated_processes(host)?.is_empty() {
        return Ok(ReplacedFiles::new());
    }

    Ok(OutdatedServices::find(host, &HostRules::default())
        .await?
        .files)
}

/// Returns the binaries and libraries that the running services have loaded from packages.
///
/// # Errors
/// Fails if the processes cannot be listed.
pub(super) fn loaded_files(host: &Machine) -> Result<BTreeSet<String>> {
    let processes = service_processes(host)?.into_iter();
    Ok(processes.flat_map(|(_, files)| files).collect())
}

/// Returns each process of a service that has loaded binaries or libraries from packages, with those files.
fn service_processes(host: &Machine) -> Result<Vec<(u32, Vec<String>)>> {
    let root = root_inode(host, 1);
    let mut processes = Vec::new();
    for process in process_ids(host)? {
        // A process can exit at any time.
        let read = |file| {
            host.fs
                .read_to_string(format!("/proc/{process}/{file}"))
                .unwrap_or_default()
        };
        let is_service = process == 1 || read("cgroup").contains("/system.slice/");
        if is_service && root_inode(host, process) == root {
            let files: Vec<_> = read("maps").lines().filter_map(packaged_code).collect();
            if !files.is_empty() {
                processes.push((process, files));
            }
        }
    }
    Ok(processes)
}

/// Returns true if this host is one of smartup's VIP servers, and certainly does not hold the VIP.
fn is_vip_backup(host: &Machine) -> bool {
    match ServerAddress::of_host(host) {
        Ok(Some(ServerAddress::Vip(vip))) => {
            matches!(vip.is_here(host, Path::new("/proc/net")), Ok(false))
        }
        _ => false,
    }
}

/// Combines the host's reboot status with the outdated services. A reboot is required if any
/// service cannot be restarted separately. `No` becomes `Unknown` if the check for outdated
/// services failed.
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

/// Restarts the services that still use files that an installation or a rollback replaced.
pub(super) async fn restart_outdated_services(host: &K3sHost, rules: &HostRules) -> Result<()> {
    let outdated = OutdatedServices::find(host, rules).await?;
    restart_services(&host.systemd.reconnected(), &outdated.restartable).await
}

/// Restarts the given services if they are running, and waits for the restarts to finish.
///
/// # Errors
/// Fails if systemd does not respond or rejects a restart, or if a restart takes longer than three
/// minutes. A rejected restart does not prevent the other restarts.
async fn restart_services(systemd: &Systemd, services: &BTreeSet<ServiceName>) -> Result<()> {
    let mut refused = Vec::new();
    for service in services {
        tracing::info!(%service, "restarting a service that uses outdated binaries or libraries");
        if let Err(e) = systemd.restart_if_running(service.as_str()).await {
            refused.push(e.chain());
        }
    }

    let names: Vec<&str> = services.iter().map(ServiceName::as_str).collect();
    let started = Instant::now();
    loop {
        let states = systemd.active_states(&names).await?;
        if !states
            .iter()
            .any(|state| matches!(state, ActiveState::Activating | ActiveState::Deactivating))
        {
            break;
        }
        if started.elapsed() > RESTART_TIMEOUT {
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

/// Returns the replaced files that each process executes. Skips processes in containers,
/// which have their own files.
fn outdated_processes(host: &Machine) -> Result<Vec<(u32, Vec<String>)>> {
    let root = root_inode(host, 1).ok_or_else(|| {
        Error::failed("cannot access the root directory of the host's init process (PID 1)")
    })?;
    Ok(process_ids(host)?
        .filter_map(|process| Some((process, replaced_files_of(host, process, root)?)))
        .collect())
}

/// Returns the replaced files that a process executes. Returns `None` if there are none, or if the
/// root directory of the process does not have the device and inode `root`.
fn replaced_files_of(host: &Machine, process: u32, root: (u64, u64)) -> Option<Vec<String>> {
    // A process that has exited in the meantime has no `maps` file.
    let maps = host
        .fs
        .read_to_string(format!("/proc/{process}/maps"))
        .unwrap_or_default();
    let files: Vec<_> = maps.lines().filter_map(replaced_code).collect();
    (!files.is_empty() && root_inode(host, process) == Some(root)).then_some(files)
}

/// Returns the device and inode of a process's root directory.
fn root_inode(host: &Machine, process: u32) -> Option<(u64, u64)> {
    let root = host.fs.metadata(format!("/proc/{process}/root")).ok()?;
    Some((root.dev(), root.ino()))
}

/// Returns the path if a line of `maps` (`proc_pid_maps(5)`) is an executable mapping of a deleted
/// package file.
fn replaced_code(line: &str) -> Option<String> {
    packaged_code(line.strip_suffix(" (deleted)")?)
}

/// Returns the path if a line of `maps` is an executable mapping of a package file.
fn packaged_code(line: &str) -> Option<String> {
    let mut fields = line.split_ascii_whitespace();
    let permissions = fields.nth(1)?;
    let path = fields.nth(3)?;
    let is_code = permissions.contains('x')
        && PACKAGE_PATH_PREFIXES
            .iter()
            .any(|directory| path.starts_with(directory))
        && !path.starts_with(LOCAL_PATH_PREFIX);
    is_code.then(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const MAPS: &str = "55d0c0000000-55d0c0010000 r--p 00000000 fe:01 1234    /usr/sbin/cron\n";

    #[test]
    fn detects_only_deleted_executable_package_files() {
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
            assert_eq!(replaced_code(line).is_some(), counts, "{line}");
        }
    }

    #[test]
    fn ignores_processes_in_containers() {
        let directory = tempfile::tempdir().unwrap();
        let replaced = format!("{MAPS}7f00-7f01 r-xp 0000 fe:01 99 /usr/lib/libc.so.6 (deleted)\n");
        for (process, maps, root) in [
            ("1", MAPS, "host"),
            ("7", MAPS, "host"),
            ("8", &replaced, "host"),
            ("9", &replaced, "container"),
        ] {
            let entry = directory.path().join("proc").join(process);
            fs::create_dir_all(&entry).unwrap();
            fs::create_dir_all(directory.path().join(root)).unwrap();
            fs::write(entry.join("maps"), maps).unwrap();
            std::os::unix::fs::symlink(format!("/{root}"), entry.join("root")).unwrap();
        }
        assert_eq!(
            outdated_processes(&Machine::at(directory.path())).unwrap(),
            [(8, vec!["/usr/lib/libc.so.6".to_owned()])]
        );
    }

    #[test]
    fn disruptive_services_require_a_reboot() {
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
            runtime: &crate::NodeRuntime {
                own_units: ["k3s-agent.service", "kube.service"]
                    .map(|unit| unit.parse().unwrap())
                    .into(),
                ..crate::NodeRuntime::default()
            },
            supporting: &BTreeSet::new(),
            exempt: &BTreeSet::new(),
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
        let combine = |reboot, outdated| with_outdated_services(reboot, &outdated);
        let failed = || Err(Error::failed("no bus"));
        let statuses = [
            combine(RebootStatus::No, Ok(found.clone())),
            combine(RebootStatus::Yes("a kernel".into()), failed()),
            combine(RebootStatus::No, failed()),
            combine(RebootStatus::Unknown("no kernels".into()), failed()),
            combine(RebootStatus::No, Ok(OutdatedServices::default())),
        ];
        insta::assert_debug_snapshot!(statuses, @r#"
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
