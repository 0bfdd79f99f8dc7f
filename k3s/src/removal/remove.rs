//! Removes the pods, network configuration and data that k3s created on a host.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::json::{lenient, lenient_list, read_or_default};
use engine::platform::detach_mount;
use engine::{Context as _, Host, Result, UndoneChange, remove_tree, run_command};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::paths::{self, KUBELET};
use crate::removal::packet_filter::remove_rules;

/// Directories below which k3s and its pods create mounts, in addition to the data directory.
const MOUNTS: [&str; 3] = ["/run/k3s", KUBELET, "/run/flannel"];

/// The path prefix of the network namespaces that the CNI plugins mount.
const CNI_NETNS_PREFIX: &str = "/run/netns/cni-";

/// The subdirectories that k3s creates in the data directory.
const DIRECTORIES: [&str; 4] = ["agent", "data", "server", "storage"];

/// The network interfaces that k3s creates.
const LINKS: [&str; 6] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "flannel-wg-v6",
    "kube-ipvs0",
];

/// The journal data that describes the k3s directories before the setup. `kubelet` and `present`
/// list the contents of the kubelet directory and the data directory. `absent` lists the paths that
/// did not exist.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SetupRecord {
    #[serde(deserialize_with = "lenient_list")]
    kubelet: Vec<String>,
    #[serde(deserialize_with = "lenient_list")]
    absent: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    data_dir: Option<String>,
    #[serde(deserialize_with = "lenient")]
    present: Option<Vec<serde_json::Value>>,
}

/// Removes the pods, mounts, network interfaces and iptables rules of k3s from this host. Then
/// deletes the k3s files and directories that did not exist before the setup. The k3s unit must
/// already be stopped. Stopping the unit leaves the pods running.
///
/// # Errors
/// Fails if any of these resources cannot be removed.
pub async fn undo_k3s(host: &Host, data: &serde_json::Value) -> Result<UndoneChange> {
    host.report_waiting("undo", "stopping the pods and deleting the k3s data");
    stop_workloads().await?;
    let record: SetupRecord = read_or_default(data);
    let mut paths: Vec<PathBuf> = fs::read_dir(KUBELET)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|e| !record.kubelet.iter().any(|k| e.file_name() == k.as_str()))
        .map(|e| e.path())
        .collect();
    let absent = record.absent;
    // The lists describe the recorded directory, even if the k3s settings have changed since.
    let data_dir = record.data_dir.as_deref().unwrap_or(paths::DEFAULT_DATA);
    // A data directory that existed before the setup, for example with images for an air-gapped
    // host, is restored to its earlier contents. If a user has since replaced the directory with a
    // symlink to another disk, the cluster's keys must be deleted from the target.
    let existed = !absent.iter().any(|path| path == data_dir);
    if let Some(present) = record.present.filter(|_| existed) {
        let present: BTreeSet<PathBuf> = present
            .iter()
            .filter_map(serde_json::Value::as_str)
            .map(PathBuf::from)
            .collect();
        paths.extend(added_since(Path::new(data_dir), &present)?);
    } else if Path::new(data_dir).is_symlink() {
        paths.extend(DIRECTORIES.map(|directory| Path::new(data_dir).join(directory)));
    }
    // Delete these directories after their contents, because a directory may be a symlink by now.
    paths.extend(absent.into_iter().map(PathBuf::from));
    let mut removed = 0;
    for path in paths {
        removed += usize::from(remove_tree(&path)?);
    }
    clear_imported_images()?;
    Ok(if removed == 0 {
        UndoneChange::already_gone("k3s pods and data")
    } else {
        UndoneChange::reverted(
            "removed the pods, mounts, network interfaces, iptables rules and data of k3s",
        )
    })
}

/// Kills all k3s pods on this host, and removes their mounts, network interfaces and iptables
/// rules.
pub(crate) async fn stop_workloads() -> Result<()> {
    kill_pods().await?;
    unmount_all()?;
    remove_links().await?;
    remove_rules().await
}

/// Truncates the list of imported image archives, because the images have been deleted. The user
/// creates the file, and k3s maintains the content.
fn clear_imported_images() -> Result<()> {
    let list = &paths::imported();
    if fs::metadata(list).is_ok_and(|meta| meta.len() > 0) {
        fs::write(list, "").context(format!("cannot truncate {}", list.display()))?;
    }
    Ok(())
}

/// Returns the files, symlinks and empty directories below `directory`. The mount point of another
/// file system counts as a single entry, regardless of its contents.
///
/// # Errors
/// Fails if a directory cannot be read.
pub(crate) fn directory_leaves(directory: &Path) -> Result<Vec<PathBuf>> {
    // Follow symlinks here, because the directory itself may be a symlink to another disk.
    let Ok(device) = fs::metadata(directory).map(|meta| meta.dev()) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for path in directory_entries(directory)? {
        let below = if path.is_dir() && !path.is_symlink() && self::device_of(&path) == Some(device)
        {
            directory_leaves(&path)?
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

/// Returns the topmost paths that were added below `directory` since [`directory_leaves`] returned
/// `present`.
fn added_since(directory: &Path, present: &BTreeSet<PathBuf>) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in directory_entries(directory)?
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

fn directory_entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let listed = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    listed.context(format!("cannot list {}", directory.display()))
}

/// Kills the shims of the containerd of k3s and their descendants. Also removes the Docker
/// containers that the kubelet created.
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
    /// Returns true if the process is a shim of the containerd of k3s.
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

/// Reads a process from its directory in `/proc`. Returns `None` if the process has exited or the
/// directory does not describe a process.
fn read_process(dir: &Path) -> Option<ProcessInfo> {
    let stat = fs::read_to_string(dir.join("stat")).ok()?;
    // The command name in parentheses can contain any character, including parentheses.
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

/// Returns the PIDs of the containerd shims of k3s and of their descendants. The socket path
/// identifies a shim as belonging to k3s.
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
    // The mount table lists canonical paths, so resolve symlinks before comparing.
    let directories = MOUNTS.into_iter().map(PathBuf::from).chain([paths::data()]);
    let directories: Vec<PathBuf> = directories
        .map(|directory| fs::canonicalize(&directory).unwrap_or(directory))
        .collect();
    mounts.retain(|mount| is_below(mount, &directories) || mount.starts_with(CNI_NETNS_PREFIX));
    // Unmount the innermost mounts first. The host's own mounts, such as a disk at
    // /var/lib/rancher/k3s, stay mounted.
    for mount in mounts.iter().rev() {
        detach_mount(mount).context(format!("cannot unmount {mount}"))?;
        if mount.starts_with(CNI_NETNS_PREFIX) {
            let _ = fs::remove_file(mount);
        }
    }
    Ok(())
}

/// Returns true if `mount` is strictly below any of the `directories`.
fn is_below(mount: &str, directories: &[PathBuf]) -> bool {
    let mount = Path::new(mount);
    directories
        .iter()
        .any(|directory| mount != directory && mount.starts_with(directory))
}

/// Decodes the octal escapes that mountinfo uses for whitespace and backslashes (proc(5)).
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
    fn finds_the_paths_added_to_an_existing_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let write = |path: &str| {
            fs::create_dir_all(data.join(path).parent().unwrap()).unwrap();
            fs::write(data.join(path), path).unwrap();
        };
        write("agent/images/airgap.tar");
        fs::create_dir(data.join("empty")).unwrap();
        let present: BTreeSet<PathBuf> = directory_leaves(data).unwrap().into_iter().collect();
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
        assert!(directory_leaves(&data.join("none")).unwrap().is_empty());
    }

    #[test]
    fn finds_only_the_pod_processes_of_k3s() {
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
