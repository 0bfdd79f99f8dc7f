//! Checks that are made before anything is changed, and their report.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use cluster::PreflightCheck;
use rustix::fs::statvfs;

use crate::{Error, ErrorKind, Host, HostOption, selinux};

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckVerdict {
    /// Fine.
    Ok,
    /// Worth knowing; it stops nothing.
    Warn,
    /// The check stops the run, unless it is ignored by name.
    Fail,
}

/// Finding of a named check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreflightFinding {
    /// Which it was.
    pub check: PreflightCheck,
    /// Result of the check.
    pub verdict: CheckVerdict,
    /// Kind of the failure, where it is one.
    pub kind: ErrorKind,
    /// Text for the user: what was found.
    pub what: String,
    /// Advice on what to do.
    pub hint: Option<String>,
}

impl PreflightFinding {
    /// Fine.
    pub fn ok(check: PreflightCheck, what: impl Into<String>) -> Self {
        Self {
            check,
            verdict: CheckVerdict::Ok,
            kind: ErrorKind::Failed,
            what: what.into(),
            hint: None,
        }
    }

    /// Worth knowing.
    pub fn warn(check: PreflightCheck, what: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            check,
            verdict: CheckVerdict::Warn,
            kind: ErrorKind::Failed,
            what: what.into(),
            hint: Some(hint.into()),
        }
    }

    /// A finding that stops the run.
    pub fn fail(check: PreflightCheck, error: &Error) -> Self {
        Self {
            check,
            verdict: CheckVerdict::Fail,
            kind: error.kind,
            what: error.chain(),
            hint: error.hint.clone(),
        }
    }
}

/// All findings, in one report.
#[derive(Debug, Clone, Default)]
pub struct PreflightReport(pub Vec<PreflightFinding>);

impl PreflightReport {
    /// The failures that are not ignored, as one error: refused if one of them is, else invalid if
    /// one is.
    ///
    /// # Errors
    /// When there is one.
    pub fn into_failures(&self, ignore: &[PreflightCheck]) -> Result<(), Error> {
        let failed: Vec<&PreflightFinding> = self
            .0
            .iter()
            .filter(|f| f.verdict == CheckVerdict::Fail && !ignore.contains(&f.check))
            .collect();
        if failed.is_empty() {
            return Ok(());
        }
        let kind = [ErrorKind::Refused, ErrorKind::Invalid, ErrorKind::Failed]
            .into_iter()
            .find(|k| failed.iter().any(|f| f.kind == *k));
        let lines: Vec<String> = failed
            .iter()
            .map(|f| match &f.hint {
                Some(h) => format!("  {}: {}\n    hint: {h}", f.check, f.what),
                None => format!("  {}: {}", f.check, f.what),
            })
            .collect();
        let n = failed.len();
        let s = if n == 1 { "" } else { "s" };
        let mut e = Error::failed(format!(
            "{n} preflight check{s} failed, so the host was not changed:\n{}",
            lines.join("\n")
        ));
        e.kind = kind.unwrap_or(ErrorKind::Failed);
        let names: Vec<&str> = failed.iter().map(|f| f.check.name()).collect();
        Err(e.hint(format!(
            "fix the problems and run the command again. If you know that a failure is harmless, \
             ignore the check with {}",
            HostOption::Ignore.with_value(&names.join(","))
        )))
    }
}

const MIB: u64 = 1024 * 1024;

/// The checks of the host itself; `family` is an address of the family that the cluster uses.
/// `node_name` is the name under which k3s registers this host.
pub fn host_checks(
    host: &Host,
    family: IpAddr,
    node_name: crate::Result<cluster::NodeName>,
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
        check_memory_cgroup(has_memory_cgroup(Path::new("/sys/fs/cgroup"))),
    ];
    found.push(check_disk(Path::new("/var/lib")));
    found.push(check_clock());
    found.extend(selinux::check_policy(facts.selinux));
    found
}

/// Returns true if the memory controller is available in the cgroup file system at `root`. cgroup
/// v2 lists its controllers in a file, and cgroup v1 mounts each controller on a directory.
fn has_memory_cgroup(root: &Path) -> bool {
    match fs::read_to_string(root.join("cgroup.controllers")) {
        Ok(controllers) => controllers.split_whitespace().any(|name| name == "memory"),
        Err(_) => root.join("memory").exists(),
    }
}

/// k3s does not start without the memory controller, which Raspberry Pi OS disables by default.
fn check_memory_cgroup(is_enabled: bool) -> PreflightFinding {
    if is_enabled {
        return PreflightFinding::ok(PreflightCheck::MemoryCgroup, "the memory cgroup is enabled");
    }
    let error = Error::failed("k3s requires the memory cgroup, which is disabled").hint(
        "add `cgroup_enable=memory cgroup_memory=1` to the kernel command line, and reboot. On a \
         Raspberry Pi, append both parameters to the line in /boot/firmware/cmdline.txt",
    );
    PreflightFinding::fail(PreflightCheck::MemoryCgroup, &error)
}

/// k3s asks for 512 MB on an agent and 2 GB on a server (k3s's requirements page); below the former
/// nothing works.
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

fn check_disk(path: &Path) -> PreflightFinding {
    match statvfs(path) {
        Err(e) => PreflightFinding::warn(
            PreflightCheck::Disk,
            format!(
                "cannot determine the free disk space in {}: {e}",
                path.display()
            ),
            "check the free disk space with `df -h`",
        ),
        Ok(fs) => {
            let free = fs.f_bavail.saturating_mul(fs.f_frsize) / MIB;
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

/// True if something keeps the clock right: systemd-timesyncd's flag file, chrony's or ntpd's
/// process.
fn check_clock() -> PreflightFinding {
    let synced = Path::new("/run/systemd/timesync/synchronized").exists();
    if synced || is_time_daemon_running() {
        PreflightFinding::ok(PreflightCheck::Clock, "time synchronization is active")
    } else {
        PreflightFinding::warn(
            PreflightCheck::Clock,
            "no time synchronization service detected",
            "install chrony, or enable systemd-timesyncd",
        )
    }
}

/// True if a daemon runs that keeps the clock right.
fn is_time_daemon_running() -> bool {
    let names = ["chronyd", "ntpd", "ptp4l", "systemd-timesyn"];
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .any(|p| fs::read_to_string(p.path().join("comm")).is_ok_and(|c| names.contains(&c.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_cgroup_is_found_in_both_cgroup_versions() {
        let verdict = |root: &Path| check_memory_cgroup(has_memory_cgroup(root)).verdict;
        let v1 = tempfile::tempdir().unwrap();
        assert_eq!(verdict(v1.path()), CheckVerdict::Fail);
        fs::create_dir(v1.path().join("memory")).unwrap();
        assert_eq!(verdict(v1.path()), CheckVerdict::Ok);

        let v2 = tempfile::tempdir().unwrap();
        let controllers = v2.path().join("cgroup.controllers");
        fs::write(&controllers, "cpuset cpu io pids\n").unwrap();
        assert_eq!(verdict(v2.path()), CheckVerdict::Fail);
        fs::write(&controllers, "cpuset cpu io memory pids\n").unwrap();
        assert_eq!(verdict(v2.path()), CheckVerdict::Ok);
    }

    #[test]
    fn all_failures_are_in_one_report_and_can_be_ignored_by_name() {
        let report = PreflightReport(vec![
            PreflightFinding::ok(PreflightCheck::Root, "yes"),
            PreflightFinding::fail(
                PreflightCheck::Ports,
                &Error::refused("port 9443 is used by nginx").hint("stop it"),
            ),
            PreflightFinding::fail(PreflightCheck::Disk, &Error::failed("full")),
            PreflightFinding::warn(PreflightCheck::Clock, "unknown", "chrony"),
        ]);
        let e = report.into_failures(&[]).unwrap_err();
        assert_eq!(e.kind, ErrorKind::Refused);
        assert!(
            e.what.contains("2 preflight checks")
                && e.what.contains("nginx")
                && e.what.contains("full")
                && !e.what.contains("clock"),
            "{}",
            e.what
        );
        let e = report.into_failures(&[PreflightCheck::Ports]).unwrap_err();
        assert_eq!(e.kind, ErrorKind::Failed);
        assert!(
            report
                .into_failures(&[PreflightCheck::Ports, PreflightCheck::Disk])
                .is_ok()
        );
    }
}
