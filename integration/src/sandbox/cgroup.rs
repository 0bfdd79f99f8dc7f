//! The cgroups of a lab. The lab finds, freezes and kills the processes of a host only through
//! cgroups.
//!
//! Each host has a cgroup in the unified hierarchy, and a cgroup in every mounted v1 controller:
//!
//! ```text
//! smartup-lab.ID/h1/reboot   the process that boots the host again after a reboot
//!                  /boot     systemd-nspawn creates payload/ (the host) and supervisor/ here
//!                  /exec     commands that the lab runs on the host
//!                  /look     commands that the lab runs while the host is frozen
//!               /probe       processes in the probe
//! ```
//!
//! If the machine also mounts v1 controllers (hybrid mode), the hosts use the v1 controllers.
//! Otherwise, the hosts use the controllers of the unified hierarchy.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use crate::util::run::until;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time in microseconds per second for which a host may run with real-time priority, out of a
/// total of 950 ms (`sched_rt_runtime_us`). The v1 controller grants no real-time runtime unless
/// the runtime is set at each level. keepalived needs a tenth of this value.
const RT_RUNTIME_MICROS: u32 = 20_000;
/// The real-time runtime of a prioritized host. The kernel charges keepalived for the delivery of
/// each VRRP advertisement to all hosts, which took 34 ms per second with 100 hosts. A throttled
/// keepalived misses advertisements, and the VIP then moves every second.
const PRIORITIZED_RT_RUNTIME_MICROS: u32 = 200_000;
/// The number of hosts in a lab that get real-time runtime. The limit leaves enough runtime for
/// three prioritized hosts.
const MAX_RT_HOSTS: u32 = 16;
const RT_RUNTIME_FILE: &str = "cpu.rt_runtime_us";

/// The mount points of the machine's cgroup hierarchies.
#[derive(Debug, Clone)]
pub(crate) struct Hierarchies {
    unified: PathBuf,
    v1: Vec<PathBuf>,
}

impl Hierarchies {
    pub(crate) fn of_machine() -> Result<Self> {
        let mounts = fs::read_to_string("/proc/self/mountinfo")
            .context("cannot read the machine's mounts")?;
        let (unified, v1) = parse_mounts(&mounts);
        let unified = unified
            .ok_or_else(|| anyhow!("no cgroup2 is mounted on this machine; the lab needs it"))?;
        Ok(Self { unified, v1 })
    }

    /// Returns whether the hosts use cgroup v1 controllers, which the kubelet rejects by default.
    pub(crate) fn is_v1(&self) -> bool {
        !self.v1.is_empty()
    }

    /// Enables all controllers of a cgroup in the unified hierarchy for the child cgroups. v1
    /// controllers need no delegation.
    fn delegate(&self, group: &Path) -> Result<()> {
        if self.is_v1() {
            return Ok(());
        }
        let controllers = fs::read_to_string(group.join("cgroup.controllers"))?;
        let all: Vec<String> = controllers
            .split_whitespace()
            .map(|controller| format!("+{controller}"))
            .collect();
        write(&group.join("cgroup.subtree_control"), &all.join(" "))
    }

    /// Returns the cgroups of a lab in all hierarchies, starting with the unified hierarchy.
    fn of_lab(&self, id: &str) -> Vec<PathBuf> {
        std::iter::once(&self.unified)
            .chain(&self.v1)
            .map(|mount| mount.join(group(id)))
            .collect()
    }

    pub(crate) fn lab(&self, id: &str) -> PathBuf {
        self.unified.join(group(id))
    }

    pub(crate) fn host(&self, id: &str, host: &str) -> PathBuf {
        self.lab(id).join(host)
    }

    pub(crate) fn create_lab(&self, id: &str) -> Result<()> {
        create(&self.lab(id).join("probe"))?;
        self.delegate(&self.unified)?;
        self.delegate(&self.lab(id))?;
        for mount in &self.v1 {
            let lab = mount.join(group(id));
            create(&lab)?;
            if mount.ends_with("cpuset") {
                for file in ["cpuset.cpus", "cpuset.mems"] {
                    let all = fs::read_to_string(mount.join(file))?;
                    write(&lab.join(file), all.trim())?;
                }
                write(&lab.join("cgroup.clone_children"), "1")?;
            }
            if mount.ends_with("devices") {
                // A host has all capabilities, so a privileged pod could otherwise write to the
                // machine's disk. `m` (mknod) remains allowed, because runc grants that permission
                // to every container and would fail without it.
                write(&lab.join("devices.deny"), "b *:* rw")?;
            }
        }
        Ok(())
    }

    pub(crate) fn create_host(&self, id: &str, host: &str) -> Result<()> {
        for part in ["reboot", "boot", "exec", "look"] {
            create(&self.host(id, host).join(part))?;
        }
        self.delegate(&self.host(id, host))?;
        for mount in &self.v1 {
            let lab = mount.join(group(id));
            create(&lab.join(host))?;
            grant_real_time_runtime(&lab, host)?;
        }
        Ok(())
    }

    /// Gives a host 100 times the default CPU weight, and more real-time runtime.
    pub(crate) fn prioritize_host(&self, id: &str, host: &str) -> Result<()> {
        for lab in self.of_lab(id) {
            if let Ok(total) = fs::read_to_string(lab.join(RT_RUNTIME_FILE)) {
                let extra = PRIORITIZED_RT_RUNTIME_MICROS - RT_RUNTIME_MICROS;
                let total = total.trim().parse::<u32>()? + extra;
                write(&lab.join(RT_RUNTIME_FILE), &total.to_string())?;
                let runtime = PRIORITIZED_RT_RUNTIME_MICROS.to_string();
                write(&lab.join(host).join(RT_RUNTIME_FILE), &runtime)?;
            }
        }
        let groups: Vec<_> = self.of_lab(id).iter().map(|lab| lab.join(host)).collect();
        let (file, weight) = [("cpu.weight", "10000"), ("cpu.shares", "102400")]
            .into_iter()
            .flat_map(|(file, weight)| groups.iter().map(move |group| (group.join(file), weight)))
            .find(|(file, _)| file.exists())
            .context("the cpu cgroup controller is not available on this machine")?;
        write(&file, weight)
    }

    /// Returns the `cgroup.procs` files of the host's v1 cgroups and of the child cgroup `part` in
    /// the unified hierarchy. A process joins the cgroups by writing its PID to the files.
    pub(crate) fn procs_files(&self, id: &str, host: &str, part: &str) -> Vec<PathBuf> {
        let unified = self.host(id, host).join(part);
        let v1 = self.v1.iter().map(|mount| mount.join(group(id)).join(host));
        std::iter::once(unified)
            .chain(v1)
            .map(|group| group.join("cgroup.procs"))
            .collect()
    }

    /// Removes the cgroups of a lab host in all hierarchies. The cgroups must contain no processes.
    pub(crate) fn remove_host(&self, id: &str, host: &str) -> Result<()> {
        self.of_lab(id)
            .iter()
            .try_for_each(|lab| remove(&lab.join(host)))
    }

    /// Removes the cgroups that the previous boot of a host created, so that the host can boot
    /// again.
    pub(crate) fn clear_boot(&self, id: &str, host: &str) -> Result<()> {
        let boot = self.host(id, host).join("boot");
        await_empty(&boot)?;
        remove_below(&boot)?;
        for mount in &self.v1 {
            remove_below(&mount.join(group(id)).join(host))?;
        }
        Ok(())
    }

    /// Kills all processes of a lab, and removes the lab's cgroups.
    pub(crate) fn remove_lab(&self, id: &str) -> Result<()> {
        kill(&self.lab(id))?;
        self.of_lab(id).iter().try_for_each(|lab| remove(lab))
    }
}

/// Grants real-time runtime to a host if the kernel supports real-time group scheduling. Only the
/// first [`MAX_RT_HOSTS`] hosts get runtime, and only while the machine has runtime left.
fn grant_real_time_runtime(lab: &Path, host: &str) -> Result<()> {
    let file = |group: &Path| group.join(RT_RUNTIME_FILE);
    if file(lab).exists() {
        let hosts = u32::try_from(groups_in(lab)?.len())?.min(MAX_RT_HOSTS);
        let granted = fs::write(file(lab), (hosts * RT_RUNTIME_MICROS).to_string());
        let _ =
            granted.and_then(|()| fs::write(file(&lab.join(host)), RT_RUNTIME_MICROS.to_string()));
    }
    Ok(())
}

fn group(id: &str) -> String {
    format!("smartup-lab.{id}")
}

/// Returns whether the current process runs in a cgroup of the lab, and would therefore be killed
/// with the lab.
pub(crate) fn runs_in_lab(id: &str) -> bool {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    own.contains(&format!("/{}/", group(id)))
}

fn parse_mounts(mountinfo: &str) -> (Option<PathBuf>, Vec<PathBuf>) {
    let mut unified = None;
    let mut v1 = Vec::new();
    for line in mountinfo.lines() {
        let Some((front, back)) = line.split_once(" - ") else {
            continue;
        };
        // While systemd-nspawn starts a container of another lab, the hierarchy is briefly also
        // mounted in /tmp.
        let Some(mount) = front
            .split(' ')
            .nth(4)
            .filter(|mount| mount.starts_with("/sys/fs/cgroup"))
        else {
            continue;
        };
        match back.split(' ').next() {
            Some("cgroup2") => unified = unified.or_else(|| Some(PathBuf::from(mount))),
            Some("cgroup") => v1.push(PathBuf::from(mount)),
            _ => {}
        }
    }
    (unified, v1)
}

/// Kills every process in a cgroup and its descendants, and waits until no process is left.
pub(crate) fn kill(group: &Path) -> Result<()> {
    if !group.exists() {
        return Ok(());
    }
    write(&group.join("cgroup.kill"), "1")?;
    await_empty(group)
}

fn await_empty(group: &Path) -> Result<()> {
    until(
        &format!("no process left in {}", group.display()),
        KILL_TIMEOUT,
        || Ok((!populated(group)?).then_some(())),
    )
}

/// Returns whether a process runs in the cgroup or in a descendant.
pub(crate) fn populated(group: &Path) -> Result<bool> {
    event(group, "populated")
}

fn event(group: &Path, name: &str) -> Result<bool> {
    let events = match fs::read_to_string(group.join("cgroup.events")) {
        Ok(events) => events,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        Err(error) => {
            return Err(error)
                .with_context(|| format!("cannot query the cgroup {}", group.display()));
        }
    };
    Ok(events
        .lines()
        .any(|line| line.split_once(' ') == Some((name, "1"))))
}

/// Freezes or thaws every process in a cgroup, and waits until the change is complete.
pub(crate) fn freeze(group: &Path, frozen: bool) -> Result<()> {
    write(&group.join("cgroup.freeze"), if frozen { "1" } else { "0" })?;
    let description = format!(
        "{} {}",
        group.display(),
        if frozen { "frozen" } else { "thawed" }
    );
    until(&description, KILL_TIMEOUT, || {
        Ok((event(group, "frozen")? == frozen).then_some(()))
    })
}

/// Returns whether a freeze was requested for the cgroup.
pub(crate) fn is_frozen(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.freeze")).is_ok_and(|text| text.trim() == "1")
}

/// Returns the PIDs in a cgroup, excluding descendants. The list is empty if the cgroup does not
/// exist.
pub(crate) fn processes(group: &Path) -> Vec<u32> {
    let listed = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    listed
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect()
}

pub(crate) fn processes_below(group: &Path) -> Result<Vec<u32>> {
    let mut found = processes(group);
    for child in groups_in(group)? {
        found.extend(processes_below(&child)?);
    }
    Ok(found)
}

pub(crate) fn remove(group: &Path) -> Result<()> {
    remove_below(group)?;
    // The removal can fail for a moment after the last process has exited.
    until(
        &format!("removal of the cgroup {}", group.display()),
        KILL_TIMEOUT,
        || match fs::remove_dir(group) {
            Ok(()) => Ok(Some(())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Some(())),
            Err(error) => Err(error.into()),
        },
    )
}

fn remove_below(group: &Path) -> Result<()> {
    groups_in(group)?.iter().try_for_each(|child| remove(child))
}

/// Returns the direct children of a cgroup. The list is empty if the cgroup does not exist.
fn groups_in(group: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(group) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(error)
                .with_context(|| format!("cannot list the cgroup {}", group.display()));
        }
    };
    let mut groups = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            groups.push(entry.path());
        }
    }
    Ok(groups)
}

pub(crate) fn create(group: &Path) -> Result<()> {
    fs::create_dir_all(group)
        .with_context(|| format!("cannot create the cgroup {}", group.display()))
}

pub(crate) fn write(file: &Path, value: &str) -> Result<()> {
    fs::write(file, value).with_context(|| format!("cannot write {value:?} to {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_unified_and_v1_hierarchies() {
        let mounts = "\
25 24 0:22 / /proc rw,relatime - proc proc rw
30 26 0:26 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
31 30 0:27 / /sys/fs/cgroup/cpu rw,relatime shared:3 - cgroup cgroup rw,cpu
32 30 0:28 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
50 24 0:29 / /tmp/unifiedhaBgdf rw,relatime - cgroup2 cgroup rw
33 30 0:29 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";
        let (unified, v1) = parse_mounts(mounts);
        assert_eq!(unified.unwrap(), Path::new("/sys/fs/cgroup/unified"));
        assert_eq!(
            v1,
            [
                Path::new("/sys/fs/cgroup/cpu"),
                Path::new("/sys/fs/cgroup/memory")
            ]
        );
    }
}
