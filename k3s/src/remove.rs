//! Undoing what k3s made on a host.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::{Context as _, Host, Result, UndoneChange, remove_tree, run_command};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::packet_filter::remove_rules;
use crate::paths::{self, KUBELET};

/// Directories below which k3s and its pods create mounts, in addition to the data directory.
const MOUNTS: [&str; 3] = ["/run/k3s", KUBELET, "/run/flannel"];

/// The beginning of the network namespaces that the CNI plugins mount.
const NAMESPACES: &str = "/run/netns/cni-";

/// k3s's own folders in its data folder.
const FOLDERS: [&str; 4] = ["agent", "data", "server", "storage"];

/// Interfaces that k3s makes.
const LINKS: [&str; 6] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "flannel-wg-v6",
    "kube-ipvs0",
];

/// Takes away what k3s made on this host: pods, mounts, interfaces, packet filter rules, and then
/// all files and folders that were not there before it. The unit must have been stopped: that
/// leaves the pods running.
///
/// # Errors
/// When something cannot be taken away.
pub async fn undo_k3s(host: &Host, data: &serde_json::Value) -> Result<UndoneChange> {
    host.report_waiting("undo", "stopping the pods and deleting the k3s data");
    stop_workloads().await?;
    let kept = string_list(data, "kubelet");
    let mut paths: Vec<PathBuf> = fs::read_dir(KUBELET)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|e| !kept.iter().any(|k| e.file_name() == *k))
        .map(|e| e.path())
        .collect();
    let absent = string_list(data, "absent");
    // The lists describe the recorded directory, even if the k3s settings have changed since.
    let data_dir = data["data_dir"].as_str().unwrap_or(paths::DEFAULT_DATA);
    // a data folder that was there, such as one with images for a host without a registry, is as it
    // was; one that somebody has moved to another disk since, and linked, has the cluster's keys
    // there
    if data["present"].is_array() && !absent.contains(&data_dir) {
        let present: BTreeSet<PathBuf> = string_list(data, "present")
            .into_iter()
            .map(PathBuf::from)
            .collect();
        paths.extend(added_since(Path::new(data_dir), &present)?);
    } else if Path::new(data_dir).is_symlink() {
        paths.extend(FOLDERS.map(|folder| Path::new(data_dir).join(folder)));
    }
    // after what is in them: one may be a link by now
    paths.extend(absent.into_iter().map(PathBuf::from));
    let mut removed = 0;
    for path in paths {
        removed += usize::from(remove_tree(&path)?);
    }
    forget_imported()?;
    Ok(if removed == 0 {
        UndoneChange::already_gone("k3s pods and data")
    } else {
        UndoneChange::reverted(
            "removed the pods, mounts, network interfaces, iptables rules and data of k3s",
        )
    })
}

/// Kills all pods, and removes their mounts, interfaces and packet filter rules.
pub(crate) async fn stop_workloads() -> Result<()> {
    kill_pods().await?;
    unmount_all()?;
    remove_links().await?;
    remove_rules().await
}

/// The strings of the list under a key; empty where there is no such list.
fn string_list<'a>(data: &'a serde_json::Value, key: &str) -> Vec<&'a str> {
    data[key]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|v| v.as_str())
        .collect()
}

/// Somebody's list of imported images, which k3s keeps up to date, is empty again: the images are
/// gone.
fn forget_imported() -> Result<()> {
    let list = &paths::imported();
    if fs::metadata(list).is_ok_and(|meta| meta.len() > 0) {
        fs::write(list, "").context(format!("cannot truncate {}", list.display()))?;
    }
    Ok(())
}

/// The files, links and empty folders below `folder`. Another file system that is mounted there
/// counts as one of them, whatever is on it.
///
/// # Errors
/// When a folder cannot be read.
pub(crate) fn folder_leaves(folder: &Path) -> Result<Vec<PathBuf>> {
    // the folder itself may be a link to another disk
    let Ok(device) = fs::metadata(folder).map(|meta| meta.dev()) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for path in folder_entries(folder)? {
        let below = if path.is_dir() && !path.is_symlink() && self::device_of(&path) == Some(device)
        {
            folder_leaves(&path)?
        } else {
            Vec::new()
        };
        if below.is_empty() {
            found.push(path);
        } else {
            found.extend(below);
        }
    }
    Ok(found)
}

/// Paths that are below `folder` now but were not when its [`folder_leaves`] were `present`; the
/// outermost of each.
fn added_since(folder: &Path, present: &BTreeSet<PathBuf>) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in folder_entries(folder)?
        .into_iter()
        .filter(|path| !present.contains(path))
    {
        if present.iter().any(|leaf| leaf.starts_with(&path)) {
            found.extend(added_since(&path, present)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

fn device_of(path: &Path) -> Option<u64> {
    fs::symlink_metadata(path).ok().map(|meta| meta.dev())
}

fn folder_entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let listed =
        fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    listed.context(format!("cannot list {}", folder.display()))
}

/// Kills the shims of k3s's containerd and all that runs below them; and docker's containers of the
/// kubelet.
async fn kill_pods() -> Result<()> {
    for _ in 0..50 {
        let pods = pod_processes(&list_processes());
        if pods.is_empty() {
            break;
        }
        for pid in pods.into_iter().filter_map(Pid::from_raw) {
            match kill_process(pid, Signal::KILL) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(e) => return Err(e).context("cannot kill the pod processes"),
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if which::which("docker").is_ok() && Path::new("/run/docker.sock").exists() {
        let list = run_command(
            "docker",
            &["ps", "--all", "--quiet", "--filter", "name=^k8s_"],
            Duration::from_secs(30),
        )
        .await?;
        let ids: Vec<&str> = list.stdout.split_whitespace().collect();
        if !ids.is_empty() {
            run_command(
                "docker",
                &[&["rm", "--force"], ids.as_slice()].concat(),
                Duration::from_secs(120),
            )
            .await?;
        }
    }
    Ok(())
}

#[derive(Debug, Clone)]
struct ProcessInfo {
    pid: i32,
    parent: i32,
    command: String,
}

impl ProcessInfo {
    /// True if this is a shim of k3s's containerd.
    fn is_pod_shim(&self) -> bool {
        self.command.contains("containerd-shim") && self.command.contains("/run/k3s/")
    }
}

fn list_processes() -> Vec<ProcessInfo> {
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|d| read_process(&d.path()))
        .collect()
}

/// Reads a process from its folder in `/proc`; None if it is gone, or the folder is no process.
fn read_process(dir: &Path) -> Option<ProcessInfo> {
    let stat = fs::read_to_string(dir.join("stat")).ok()?;
    // the name in parentheses may hold anything, also parentheses
    let parent = stat
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(1)?
        .parse()
        .ok()?;
    let command = String::from_utf8_lossy(&fs::read(dir.join("cmdline")).ok()?).replace('\0', " ");
    Some(ProcessInfo {
        pid: dir.file_name()?.to_str()?.parse().ok()?,
        parent,
        command,
    })
}

/// The shims of k3s's own containerd (told by its socket) and their descendants.
fn pod_processes(all: &[ProcessInfo]) -> Vec<i32> {
    let mut found: Vec<i32> = all
        .iter()
        .filter(|p| p.is_pod_shim())
        .map(|p| p.pid)
        .collect();
    let mut n = 0;
    while n < found.len() {
        let parent = found[n];
        found.extend(all.iter().filter(|p| p.parent == parent).map(|p| p.pid));
        n += 1;
    }
    found
}

fn unmount_all() -> Result<()> {
    let table =
        fs::read_to_string("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
    let mut mounts: Vec<String> = table
        .lines()
        .filter_map(|l| l.split_whitespace().nth(4))
        .map(unescape_mount)
        .collect();
    // the table has them by their real paths, whatever links lead there
    let folders = MOUNTS.into_iter().map(PathBuf::from).chain([paths::data()]);
    let folders: Vec<PathBuf> = folders
        .map(|folder| fs::canonicalize(&folder).unwrap_or(folder))
        .collect();
    mounts.retain(|mount| is_below(mount, &folders) || mount.starts_with(NAMESPACES));
    // the innermost first; what is a mount of the host's own (a disk at /var/lib/rancher/k3s) stays
    for mount in mounts.iter().rev() {
        match unmount(mount.as_str(), UnmountFlags::DETACH) {
            Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {}
            Err(e) => return Err(e).context(format!("cannot unmount {mount}")),
        }
        if mount.starts_with(NAMESPACES) {
            let _ = fs::remove_file(mount);
        }
    }
    Ok(())
}

/// True if a mount lies inside one of these folders, and is not that folder itself.
fn is_below(mount: &str, folders: &[PathBuf]) -> bool {
    let mount = Path::new(mount);
    folders
        .iter()
        .any(|folder| mount != folder && mount.starts_with(folder))
}

/// mountinfo writes white space and backslashes in octal (proc(5)).
pub(crate) fn unescape_mount(path: &str) -> String {
    path.replace("\\040", " ")
        .replace("\\011", "\t")
        .replace("\\012", "\n")
        .replace("\\134", "\\")
}

async fn remove_links() -> Result<()> {
    for link in LINKS
        .iter()
        .filter(|l| Path::new("/sys/class/net").join(l).exists())
    {
        let out = run_command("ip", &["link", "delete", link], Duration::from_secs(10)).await?;
        if !out.success() {
            tracing::warn!(
                link,
                "cannot delete the network interface: {}",
                out.last_lines(1)
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_folder_that_was_there_is_as_it_was() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let write = |path: &str| {
            fs::create_dir_all(data.join(path).parent().unwrap()).unwrap();
            fs::write(data.join(path), path).unwrap();
        };
        write("agent/images/airgap.tar");
        fs::create_dir(data.join("empty")).unwrap();
        let present: BTreeSet<PathBuf> = folder_leaves(data).unwrap().into_iter().collect();
        assert_eq!(
            present,
            [data.join("agent/images/airgap.tar"), data.join("empty")].into()
        );

        for path in [
            "agent/images/other.tar",
            "agent/kubelet.kubeconfig",
            "server/tls/server-ca.key",
            "server/db/etcd/member/wal/0.wal",
        ] {
            write(path);
        }
        let mut added = added_since(data, &present).unwrap();
        added.sort();
        assert_eq!(
            added,
            [
                "agent/images/other.tar",
                "agent/kubelet.kubeconfig",
                "server"
            ]
            .map(|path| data.join(path))
        );
        assert!(folder_leaves(&data.join("none")).unwrap().is_empty());
    }

    #[test]
    fn finds_the_pods_and_nothing_else() {
        let p = |pid, parent, command: &str| ProcessInfo {
            pid,
            parent,
            command: command.into(),
        };
        let all = [
            p(1, 0, "/sbin/init"),
            p(
                10,
                1,
                "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -address /run/k3s/containerd/containerd.sock",
            ),
            p(11, 10, "/pause"),
            p(12, 10, "nginx"),
            p(13, 12, "nginx: worker"),
            p(
                20,
                1,
                "/usr/bin/containerd-shim-runc-v2 -namespace moby -address /run/containerd/containerd.sock",
            ),
            p(21, 20, "postgres"),
        ];
        let mut found = pod_processes(&all);
        found.sort_unstable();
        assert_eq!(found, [10, 11, 12, 13]);
    }
}
