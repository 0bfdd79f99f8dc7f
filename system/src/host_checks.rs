//! The general preflight checks of a host, such as the checks of memory, disk space and the clock.

use std::net::IpAddr;
use std::path::Path;

use config::PreflightCheck;

use crate::{Error, FileSystem, Host, PreflightFinding, Result, selinux};

const MIB: u64 = 1024 * 1024;

/// Runs the general preflight checks of the host. `family` is any address of the cluster's IP
/// family. `node_name` is the name under which k3s registers this host.
pub fn host_checks(
    host: &Host,
    family: IpAddr,
    node_name: Result<config::NodeName>,
) -> Vec<PreflightFinding> {
    let facts = &host.facts;

    let mut found = vec![
        if facts.root {
            PreflightFinding::ok(PreflightCheck::Root, "running as root")
        } else {
            PreflightFinding::fail(
                PreflightCheck::Root,
                &Error::failed("smartup is not running as root").hint("run the command with sudo"),
            )
        },
        if facts.systemd {
            PreflightFinding::ok(PreflightCheck::Systemd, "the init system is systemd")
        } else {
            PreflightFinding::fail(
                PreflightCheck::Systemd,
                &Error::failed("the init system is not systemd"),
            )
        },
        match node_name {
            Ok(name) => {
                PreflightFinding::ok(PreflightCheck::Hostname, format!("the node name is {name}"))
            }
            Err(e) => PreflightFinding::fail(PreflightCheck::Hostname, &e),
        },
        if facts.has_default_route(family) {
            PreflightFinding::ok(PreflightCheck::DefaultRoute, "a default route exists")
        } else {
            let hint = "add a route with `ip route add default via GATEWAY` (k3s requires a default \
                 route even if the gateway is unreachable)";
            PreflightFinding::fail(
                PreflightCheck::DefaultRoute,
                &Error::failed("the host has no default route").hint(hint),
            )
        },
        check_memory(facts.memory),
        match has_memory_cgroup(&host.fs, Path::new("/sys/fs/cgroup")) {
            Ok(is_enabled) => check_memory_cgroup(is_enabled),
            Err(e) => PreflightFinding::fail(PreflightCheck::MemoryCgroup, &e),
        },
    ];

    found.push(check_disk(host, Path::new("/var/lib")));
    found.push(check_clock(&host.fs));
    found.extend(selinux::check_policy(host));
    found.extend(check_fapolicyd(&host.fs));
    found
}

/// Returns true if the memory controller is available in the cgroup file system at `root`. cgroup
/// v2 lists its controllers in a file, and cgroup v1 mounts each controller on a directory.
fn has_memory_cgroup(fs: &FileSystem, root: &Path) -> Result<bool> {
    match fs.read_text(root.join("cgroup.controllers"))? {
        Some(controllers) => Ok(controllers.split_whitespace().any(|name| name == "memory")),
        None => fs.exists(root.join("memory")),
    }
}

/// Fails the check if the memory cgroup is disabled, which is the default on Raspberry Pi OS. k3s
/// does not start without the memory controller.
fn check_memory_cgroup(is_enabled: bool) -> PreflightFinding {
    if is_enabled {
        return PreflightFinding::ok(PreflightCheck::MemoryCgroup, "the memory cgroup is enabled");
    }
    let error = Error::failed("k3s requires the memory cgroup, which is disabled").hint(
        "add `cgroup_enable=memory cgroup_memory=1` to the kernel command line, and reboot. On a \
         Raspberry Pi, append both parameters to the line in /boot/firmware/cmdline.txt, or in \
         /boot/firmware/current/cmdline.txt on Ubuntu 25.10 and later",
    );
    PreflightFinding::fail(PreflightCheck::MemoryCgroup, &error)
}

/// Checks the total memory against the k3s requirements page, which specifies 512 MB for an agent
/// node and 2 GB for a server. The check fails below 480 MiB and warns below 1900 MiB.
fn check_memory(bytes: u64) -> PreflightFinding {
    let mib = bytes / MIB;
    if mib < 480 {
        PreflightFinding::fail(
            PreflightCheck::Memory,
            &Error::failed(format!(
                "insufficient memory: the host has {mib} MiB, but k3s requires 512 MiB"
            )),
        )
    } else if mib < 1900 {
        PreflightFinding::warn(
            PreflightCheck::Memory,
            format!("{mib} MiB of memory"),
            "provide at least 2 GiB of memory on a server and 512 MiB on an agent node",
        )
    } else {
        PreflightFinding::ok(PreflightCheck::Memory, format!("{mib} MiB of memory"))
    }
}

fn check_disk(host: &Host, path: &Path) -> PreflightFinding {
    match host.free_space(path) {
        Err(e) => PreflightFinding::warn(
            PreflightCheck::Disk,
            format!(
                "cannot determine the free disk space in {}: {e}",
                path.display()
            ),
            "check the free disk space with `df -h`",
        ),
        Ok(bytes) => {
            let free = bytes / MIB;
            if free < 1024 {
                PreflightFinding::fail(
                    PreflightCheck::Disk,
                    &Error::failed(format!(
                        "insufficient disk space: {free} MiB free in {}, but container images and \
                         etcd require at least 1024 MiB",
                        path.display()
                    )),
                )
            } else if free < 5120 {
                PreflightFinding::warn(
                    PreflightCheck::Disk,
                    format!("{free} MiB free in {}", path.display()),
                    "provide at least 5 GiB of free disk space for container images",
                )
            } else {
                PreflightFinding::ok(
                    PreflightCheck::Disk,
                    format!("{free} MiB free in {}", path.display()),
                )
            }
        }
    }
}

/// Warns if the host has no time synchronization. Looks for the flag file of systemd-timesyncd, or
/// for a running daemon such as chronyd or ntpd.
fn check_clock(fs: &FileSystem) -> PreflightFinding {
    let synced = matches!(fs.exists("/run/systemd/timesync/synchronized"), Ok(true));
    let daemons = ["chronyd", "ntpd", "ptp4l", "systemd-timesyn"];
    if synced || matches!(is_any_running(fs, &daemons), Ok(true)) {
        PreflightFinding::ok(PreflightCheck::Clock, "time synchronization is active")
    } else {
        PreflightFinding::warn(
            PreflightCheck::Clock,
            "no time synchronization service detected",
            "install chrony, or enable systemd-timesyncd",
        )
    }
}

/// Warns if fapolicyd is running, because its default rules deny the binaries that k3s unpacks.
fn check_fapolicyd(fs: &FileSystem) -> Option<PreflightFinding> {
    let message = match is_any_running(fs, &["fapolicyd"]) {
        Ok(false) => return None,
        Ok(true) => "fapolicyd is running, and can prevent k3s from starting".to_owned(),
        Err(e) => format!(
            "cannot determine whether fapolicyd is running: {}",
            e.chain()
        ),
    };

    Some(PreflightFinding::warn(
        PreflightCheck::Fapolicyd,
        message,
        "make sure that the rules in /etc/fapolicyd/rules.d allow the binaries of k3s, of its \
         containers and of smartup. See https://github.com/k3s-io/k3s/issues/9008",
    ))
}

/// Returns true if a process has one of the `names`. The kernel truncates names to 15 bytes.
fn is_any_running(fs: &FileSystem, names: &[&str]) -> Result<bool> {
    Ok(fs.entries("/proc")?.iter().any(|process| {
        fs.read_to_string(process.join("comm"))
            .is_ok_and(|name| names.contains(&name.trim()))
    }))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::PreflightOutcome;

    #[test]
    fn the_memory_cgroup_is_found_in_both_cgroup_versions() {
        let outcome = |root: &Path| {
            check_memory_cgroup(has_memory_cgroup(&FileSystem::local(), root).unwrap()).outcome
        };
        let v1 = tempfile::tempdir().unwrap();
        assert_eq!(outcome(v1.path()), PreflightOutcome::Fail);
        fs::create_dir(v1.path().join("memory")).unwrap();
        assert_eq!(outcome(v1.path()), PreflightOutcome::Ok);

        let v2 = tempfile::tempdir().unwrap();
        let controllers = v2.path().join("cgroup.controllers");
        fs::write(&controllers, "cpuset cpu io pids\n").unwrap();
        assert_eq!(outcome(v2.path()), PreflightOutcome::Fail);
        fs::write(&controllers, "cpuset cpu io memory pids\n").unwrap();
        assert_eq!(outcome(v2.path()), PreflightOutcome::Ok);
    }

    /// On RHEL with the DISA STIG, k3s does not start until fapolicyd has additional rules (k3s issue
    /// 9008, reported from December 2023 to July 2026).
    #[test]
    fn a_running_fapolicyd_causes_a_warning() {
        let root = tempfile::tempdir().unwrap();
        let process = root.path().join("proc/812");
        fs::create_dir_all(&process).unwrap();

        for (name, expected) in [
            ("sshd\n", None),
            ("fapolicyd\n", Some(PreflightOutcome::Warn)),
        ] {
            fs::write(process.join("comm"), name).unwrap();
            let found = check_fapolicyd(&FileSystem::at(root.path()));
            assert_eq!(found.map(|finding| finding.outcome), expected);
        }
    }
}
