//! Removes the pods, network configuration and data that k3s created on a host.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use system::{Context as _, Error, FileSystem, Host, Machine, Result, UndoRecord, UndoneChange};
use tokio::time::Instant;

use crate::K3sHost;
use crate::paths::{self, KUBELET};
use crate::removal::mounts::{
    DIRECTORIES, MountTable, belongs_to_k3s, check_reset_storage, find_mounts_and_links,
    movable_directories, resolve, unmount_pods,
};
use crate::removal::packet_filter::remove_rules;

/// The time that the processes of the pods have to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

const LINKS: [&str; 6] = [
    "cni0",
    "flannel.1",
    "flannel-v6.1",
    "flannel-wg",
    "flannel-wg-v6",
    "kube-ipvs0",
];

/// The journal data that describes the k3s directories before the setup. Every field is required,
/// because a reset deletes the entries that the record does not list.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SetupRecord {
    /// The names of the entries in the kubelet directory.
    kubelet: Vec<PathBuf>,
    /// The paths that did not exist.
    absent: Vec<PathBuf>,
    /// The data directory. A later change to the k3s settings does not affect a reset.
    data_dir: PathBuf,
    /// The [`directory_leaves`] in the [`DIRECTORIES`] of k3s.
    present: BTreeSet<PathBuf>,
    /// The directories of k3s that existed but were empty, such as those that the package
    /// k3s-selinux creates. A reset keeps these directories, and deletes their contents.
    empty: BTreeSet<PathBuf>,
    /// The mount points that contained the data directory and the kubelet directory, by directory.
    /// The root file system has no entry.
    volumes: BTreeMap<PathBuf, PathBuf>,
}

impl SetupRecord {
    /// Inspects the host before the first start of k3s, which creates the paths in `created`.
    pub(crate) fn observe(k3s: &K3sHost, created: &[&str]) -> Result<Self> {
        let data_dir = paths::data(k3s);
        let custom = Some(data_dir.as_path()).filter(|dir| *dir != Path::new(paths::DEFAULT_DATA));

        let mut absent = Vec::new();
        for path in custom.into_iter().chain(created.iter().map(Path::new)) {
            if !k3s.fs.exists(path)? {
                absent.push(path.to_owned());
            }
        }

        // A reset must keep the files that these mounts hide, even if a mount is gone by then.
        let table = MountTable::read(&k3s.fs, &data_dir, false)?;
        let mut mounts = table.below(&k3s.fs, &data_dir)?;
        mounts.extend(table.below(&k3s.fs, Path::new(KUBELET))?);

        let mut volumes = BTreeMap::new();
        for directory in [data_dir.as_path(), Path::new(KUBELET)] {
            if let Some(mount) = table.containing(&k3s.fs, directory)? {
                volumes.insert(directory.to_owned(), mount);
            }
        }

        let kubelet = k3s.fs.entries(KUBELET)?;
        let mut present = directory_leaves(&k3s.fs, &data_dir, &mounts)?;
        present.retain(|leaf| belongs_to_k3s(leaf, &data_dir));

        let mut empty = BTreeSet::new();
        let existing = kubelet.iter().chain(&present).map(PathBuf::as_path);
        for path in existing.chain(created.iter().map(Path::new)) {
            // A reset must not delete all contents of the data directory or of its parents.
            if data_dir.starts_with(path) {
                continue;
            }
            if !mounts.contains(path)
                && is_plain_directory(&k3s.fs, path)?
                && k3s.fs.entries(path)?.is_empty()
            {
                empty.insert(path.to_owned());
            }
        }

        Ok(Self {
            kubelet: kubelet
                .iter()
                .filter_map(|path| path.file_name())
                .map(PathBuf::from)
                .collect(),
            absent,
            present: present.into_iter().collect(),
            empty,
            volumes,
            data_dir,
        })
    }

    /// Returns the journal record that [`undo_k3s`] reverts.
    pub(crate) fn to_undo(&self) -> Result<UndoRecord> {
        Ok(UndoRecord::Other {
            component: "k3s".into(),
            data: serde_json::to_value(self).context("cannot record the k3s directories")?,
        })
    }

    fn parse(data: &serde_json::Value) -> Result<Self> {
        Self::deserialize(data).map_err(|e| {
            Error::failed(format!(
                "cannot determine which k3s files to keep: the journal in {} has an invalid k3s \
                 record",
                Host::STATE
            ))
            .because(e)
            .hint("run the command with the smartup version that set up this host")
        })
    }

    /// Reads the current mount table for the recorded data directory.
    fn mount_table(&self, fs: &FileSystem) -> Result<MountTable> {
        // A symlink that has replaced the directory can lead to a disk that other software also uses.
        let is_exclusive =
            self.absent.contains(&self.data_dir) && fs.link_target(&self.data_dir)?.is_none();
        MountTable::read(fs, &self.data_dir, is_exclusive)
    }

    /// Returns the directories whose storage is no longer mounted. These directories now show the
    /// files that the mount hid during the setup.
    fn uncovered(&self, table: &MountTable) -> Vec<PathBuf> {
        self.volumes
            .iter()
            .filter(|(_, mount)| !table.is_mounted(mount))
            .map(|(directory, _)| directory.clone())
            .collect()
    }

    /// Returns the paths of the directories whose contents a reset keeps, because a mount
    /// point or a symlink in the data directory leads there, or because an earlier kubelet used the
    /// directory.
    fn kept_storage(&self, fs: &FileSystem, table: &MountTable) -> Result<BTreeSet<PathBuf>> {
        let data_dir = &table.data_dir;

        let leaves: Vec<&Path> = self
            .present
            .difference(&self.empty)
            .filter_map(|leaf| leaf.strip_prefix(&self.data_dir).ok())
            .collect();
        let parents = ["agent", "server", "storage"].map(|name| Some(Path::new(name)));
        let children = leaves
            .iter()
            .copied()
            .filter(|leaf| parents.contains(&leaf.parent()));
        let mut names: Vec<&Path> = movable_directories();
        names.extend(children);

        // Any parent of a leaf can have become a link to unreachable storage.
        let mut searched: BTreeSet<&Path> = names.iter().copied().collect();
        searched.extend(leaves.iter().flat_map(|leaf| leaf.ancestors().skip(1)));
        searched.remove(Path::new(""));
        let searched: Vec<&Path> = searched.into_iter().collect();

        let external = find_mounts_and_links(fs, table, &searched)?;
        let is_local = |path: &Path| !external.keys().any(|entry| path.starts_with(entry));
        let mut kept: BTreeSet<PathBuf> = external.values().cloned().collect();
        kept.extend(self.uncovered(table));

        // A Btrfs subvolume is not in the mount table. A reset deletes a new subvolume.
        for name in names {
            let (path, recorded) = (data_dir.join(name), self.data_dir.join(name));
            let existed = self.present.iter().any(|leaf| leaf.starts_with(&recorded));
            if existed && is_local(&path) && fs.is_dir(&path)? && !is_plain_directory(fs, &path)? {
                kept.insert(path);
            }
        }

        // The record also covers the storage that was unmounted after the setup.
        for leaf in leaves {
            let path = data_dir.join(leaf);
            if is_local(&path) && fs.link_target(&path)?.is_none() && fs.is_dir(&path)? {
                kept.insert(resolve(fs, &path)?);
            }
        }

        // The directory can belong to another kubelet, so a reset also keeps the new pods.
        let pods = Path::new(KUBELET).join("pods");
        if self.kubelet.contains(&PathBuf::from("pods")) && !self.empty.contains(&pods) {
            kept.insert(pods);
        }
        Ok(kept)
    }

    /// Returns the local-path volumes in the data directory, except for mounted or linked storage.
    fn local_volumes(&self, fs: &FileSystem) -> Result<Vec<PathBuf>> {
        let table = self.mount_table(fs)?;
        let (storage, resolved) = (
            self.data_dir.join("storage"),
            table.data_dir.join("storage"),
        );
        if table.is_mounted(&resolved) || fs.link_target(&storage)?.is_some() {
            return Ok(Vec::new());
        }

        let mounts = table.below(fs, &storage)?;
        let mut volumes = Vec::new();
        for path in fs.entries(&storage)? {
            if !mounts.contains(&path) && fs.link_target(&path)?.is_none() {
                volumes.push(path);
            }
        }
        Ok(volumes)
    }

    /// Returns the paths that were added since the setup, in the order of their deletion.
    fn added_paths(self, fs: &FileSystem) -> Result<Vec<PathBuf>> {
        let table = self.mount_table(fs)?;
        let mounts = table.below(fs, &self.data_dir)?;
        let uncovered = self.uncovered(&table);

        let mut paths = fs.entries(KUBELET)?;
        paths.retain(|path| !self.kubelet.iter().any(|name| path.ends_with(name)));

        if self.absent.contains(&self.data_dir) {
            // If a user has replaced the directory with a symlink to another disk, the cluster's
            // keys must be deleted from the target.
            paths.extend(DIRECTORIES.map(|directory| self.data_dir.join(directory)));
        } else {
            // The directory can contain images for an air-gapped host, for example.
            let mut added = added_since(fs, &self.data_dir, &self.present, &mounts)?;
            added.retain(|path| belongs_to_k3s(path, &self.data_dir));
            paths.extend(added);
        }

        for directory in &self.empty {
            let is_mounted = mounts.iter().any(|mount| directory.starts_with(mount));
            if !is_mounted && is_plain_path(fs, directory, &self.data_dir)? {
                paths.extend(fs.entries(directory)?);
            }
        }

        paths.extend(self.absent);
        paths.retain(|path| !uncovered.iter().any(|kept| path.starts_with(kept)));
        Ok(paths)
    }
}

/// Returns the directories of the local-path volumes in which [`undo_k3s`] deletes data. Needs no
/// Kubernetes API, which an agent node may not query and a broken node cannot reach.
///
/// # Errors
/// Fails if the journal record is invalid, or if the storage of k3s cannot be read.
pub async fn volumes_lost_by_reset(k3s: &K3sHost, host: &Host) -> Result<Vec<PathBuf>> {
    let mut lost = Vec::new();
    for entry in host.journal.entries().iter().rev() {
        let record = match &entry.undo {
            UndoRecord::Other { component, data } if component == "k3s" => {
                SetupRecord::parse(data)?
            }
            _ => continue,
        };

        let mut volumes = record.local_volumes(&host.fs)?;
        if volumes.is_empty() {
            continue;
        }

        check_reset_storage(k3s).await?;
        let added = record.added_paths(&host.fs)?;
        volumes.retain(|volume| {
            added
                .iter()
                .any(|path| volume.starts_with(path) || path.starts_with(volume))
        });
        lost.extend(volumes);
    }
    Ok(lost)
}

/// Checks that [`undo_k3s`] accepts the journal record `data`.
///
/// # Errors
/// Fails if a field is missing or invalid.
pub fn check_k3s_record(data: &serde_json::Value) -> Result<()> {
    SetupRecord::parse(data).map(drop)
}

/// Removes the pods, mounts, network interfaces and iptables rules of k3s from this host. Then
/// deletes the k3s files and directories that did not exist before the setup. The k3s unit must
/// already be stopped. Stopping the unit leaves the pods running.
///
/// # Errors
/// Fails if any of these resources cannot be removed.
pub async fn undo_k3s(
    k3s: &K3sHost,
    host: &Host,
    data: &serde_json::Value,
) -> Result<UndoneChange> {
    let record = SetupRecord::parse(data)?;

    host.report_waiting("undo", "stopping the pods and deleting the k3s data");
    stop_pods(k3s).await?;
    remove_mounts_and_network(k3s, &record.data_dir).await?;

    let table = record.mount_table(&host.fs)?;
    let kept = record.kept_storage(&host.fs, &table)?;
    let mut removed = 0;
    for path in record.added_paths(&host.fs)? {
        removed += usize::from(table.remove_around_storage(&host.fs, &path)?);
    }
    if !table.is_mounted(&table.data_dir.join("agent")) {
        clear_imported_images(k3s)?;
    }

    Ok(if let Some(change) = report_kept(&kept) {
        change
    } else if removed == 0 {
        UndoneChange::already_gone("k3s pods and data")
    } else {
        UndoneChange::reverted(
            "removed the pods, mounts, network interfaces, iptables rules and data of k3s",
        )
    })
}

/// Returns the report that lists the storage in `kept`, or `None` if `kept` is empty.
pub(crate) fn report_kept(kept: &BTreeSet<PathBuf>) -> Option<UndoneChange> {
    let kept: Vec<_> = kept.iter().map(|path| path.to_string_lossy()).collect();
    (!kept.is_empty()).then(|| {
        UndoneChange::left_in_place(format!(
            "the contents of {} (mounted, linked or previously used storage, which can contain the \
             keys and tokens of the cluster). The pods and the other data of k3s were removed",
            kept.join(", ")
        ))
    })
}

/// Kills all k3s pods on this host. Read the [`MountTable`] afterwards, because a running shim can
/// change the mounts.
pub(crate) async fn stop_pods(machine: &Machine) -> Result<()> {
    kill_pods(machine).await?;
    remove_docker_pods(machine).await
}

/// Removes the mounts, network interfaces and iptables rules of k3s, after [`stop_pods`].
pub(crate) async fn remove_mounts_and_network(k3s: &K3sHost, data_dir: &Path) -> Result<()> {
    // A network volume can need the iptables rules of a Service until the volume is unmounted.
    unmount_pods(k3s, data_dir).await?;
    remove_links(k3s).await?;
    remove_rules(k3s).await
}

/// Truncates the list of imported image archives, because the images have been deleted. The user
/// creates the file, and k3s maintains the content.
fn clear_imported_images(k3s: &K3sHost) -> Result<()> {
    // A link at `agent` keeps the images. A link at `agent/images` does not, and k3s would skip the
    // archives in a stale list.
    let agent = paths::data(k3s).join("agent");
    if k3s.fs.link_target(&agent)?.is_some() {
        return Ok(());
    }

    let list = &paths::imported(k3s);
    if k3s
        .fs
        .read_optional(list)?
        .is_some_and(|file| !file.content.is_empty())
    {
        k3s.fs
            .write(list, "")
            .context(format!("cannot truncate {}", list.display()))?;
    }
    Ok(())
}

/// Returns true if `path` is a directory, and neither a symlink nor the mount point of another file
/// system. Those can lead to storage that other hosts share.
fn is_plain_directory(fs: &FileSystem, path: &Path) -> Result<bool> {
    if fs.link_target(path)?.is_some() || !fs.is_dir(path)? {
        return Ok(false);
    }

    let context = format!("cannot inspect {}", path.display());
    let entry = fs.symlink_metadata(path).context(&context)?;
    let parent = fs
        .metadata(path.parent().unwrap_or(path))
        .context(&context)?;
    Ok(entry.is_dir() && entry.dev() == parent.dev())
}

/// Returns true if [`is_plain_directory`] accepts `path` and each of its parents below `data_dir`.
fn is_plain_path(fs: &FileSystem, path: &Path, data_dir: &Path) -> Result<bool> {
    if let Some(parent) = path.parent()
        && belongs_to_k3s(parent, data_dir)
        && !is_plain_path(fs, parent, data_dir)?
    {
        return Ok(false);
    }
    is_plain_directory(fs, path)
}

/// Returns the files, symlinks and empty directories below `directory`. Each of the `mounts`, and
/// each directory on another device, counts as a single entry, regardless of its contents.
///
/// # Errors
/// Fails if a directory cannot be read.
fn directory_leaves(
    fs: &FileSystem,
    directory: &Path,
    mounts: &BTreeSet<PathBuf>,
) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in fs.entries(directory)? {
        if mounts.contains(&path) {
            found.push(path);
            continue;
        }

        let context = format!("cannot inspect {}", path.display());
        // The directory itself may be a symlink to another disk.
        let device = fs.metadata(directory).context(&context)?.dev();
        let entry = fs.symlink_metadata(&path).context(&context)?;

        let below = if entry.is_dir() && entry.dev() == device {
            directory_leaves(fs, &path, mounts)?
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
/// `present`. Skips the `mounts`, and each directory that has since become a symlink.
fn added_since(
    fs: &FileSystem,
    directory: &Path,
    present: &BTreeSet<PathBuf>,
    mounts: &BTreeSet<PathBuf>,
) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in fs
        .entries(directory)?
        .into_iter()
        .filter(|path| !present.contains(path) && !mounts.contains(path))
    {
        if !present.iter().any(|leaf| leaf.starts_with(&path)) {
            found.push(path);
        } else if is_plain_directory(fs, &path)? {
            found.extend(added_since(fs, &path, present, mounts)?);
        }
    }
    Ok(found)
}

/// Kills the shims of the containerd of k3s and their descendants, and waits until the processes
/// have exited.
async fn kill_pods(machine: &Machine) -> Result<()> {
    let started = Instant::now();
    let mut killed = BTreeSet::new();
    loop {
        let processes = list_processes(&machine.fs)?;
        for pid in pod_processes(&processes) {
            machine
                .kill_process(pid)
                .context("cannot kill the pod processes")?;
            killed.insert(pid);
        }

        // A process can outlive its shim. A zombie has no command line.
        killed.retain(|pid| {
            processes
                .iter()
                .any(|p| p.pid == *pid && !p.command.is_empty())
        });

        let Some(pid) = killed.first() else {
            return Ok(());
        };
        if started.elapsed() > KILL_TIMEOUT {
            return Err(Error::failed(format!(
                "cannot stop the pods: process {pid} is still running {}s after SIGKILL",
                KILL_TIMEOUT.as_secs()
            ))
            .hint(
                "the process may be waiting for unreachable storage. Restore access to the \
                 storage, and run the same command again",
            ));
        }

        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn remove_docker_pods(machine: &Machine) -> Result<()> {
    if machine.which("docker").is_none() || !machine.fs.exists("/run/docker.sock")? {
        return Ok(());
    }

    let args = ["ps", "--all", "--quiet", "--filter", "name=^k8s_"];
    let mut output = machine
        .run("docker", &args, Duration::from_secs(30))
        .await?;
    // The socket outlives a stopped daemon.
    if !output.success() && !machine.systemd.is_running("docker.service").await? {
        return Ok(());
    }

    let ids: Vec<&str> = output.stdout.split_whitespace().collect();
    if !ids.is_empty() {
        let args = [&["rm", "--force"], ids.as_slice()].concat();
        output = machine
            .run("docker", &args, Duration::from_secs(120))
            .await?;
    }

    if output.success() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "cannot remove the Docker containers of the pods: {}",
        output.last_lines(2)
    ))
    .hint("check Docker with `docker ps`, and run the same command again"))
}

#[derive(Debug, Clone)]
struct ProcessInfo {
    pid: u32,
    parent: u32,
    command: String,
}

impl ProcessInfo {
    fn is_pod_shim(&self) -> bool {
        self.command.contains("containerd-shim") && self.command.contains("/run/k3s/")
    }
}

fn list_processes(fs: &FileSystem) -> Result<Vec<ProcessInfo>> {
    let mut processes = Vec::new();
    for directory in fs.entries("/proc")? {
        match read_process(fs, &directory) {
            Ok(process) => processes.extend(process),
            // The process has exited.
            Err(e)
                if e.kind() == ErrorKind::NotFound
                    || e.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => {}
            Err(e) => return Err(e).context(format!("cannot read {}", directory.display())),
        }
    }
    Ok(processes)
}

/// Reads a process from its directory in `/proc`. Returns `None` for any other entry.
fn read_process(fs: &FileSystem, directory: &Path) -> std::io::Result<Option<ProcessInfo>> {
    let Some(pid) = directory
        .file_name()
        .and_then(|name| name.to_str()?.parse().ok())
    else {
        return Ok(None);
    };

    let stat = fs.read(directory.join("stat"))?;
    // The command name in parentheses can contain any character, including parentheses.
    let parent = String::from_utf8_lossy(&stat)
        .rsplit_once(')')
        .and_then(|(_, fields)| fields.split_whitespace().nth(1)?.parse().ok());
    let command = String::from_utf8_lossy(&fs.read(directory.join("cmdline"))?).replace('\0', " ");

    Ok(parent.map(|parent| ProcessInfo {
        pid,
        parent,
        command,
    }))
}

/// Returns the PIDs of the containerd shims of k3s and of their descendants. The socket path
/// identifies a shim as belonging to k3s.
fn pod_processes(all: &[ProcessInfo]) -> Vec<u32> {
    let mut found: Vec<u32> = all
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

async fn remove_links(machine: &Machine) -> Result<()> {
    for link in LINKS {
        if !machine.fs.exists(Path::new("/sys/class/net").join(link))? {
            continue;
        }

        let out = machine
            .run("ip", &["link", "delete", link], Duration::from_secs(10))
            .await?;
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
mod tests;
