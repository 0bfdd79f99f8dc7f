//! Finds the mounts and the linked storage of k3s, and detaches the mounts of the pods.
//!
//! An access to an unreachable network file system can block its thread beyond SIGKILL. A child
//! process with a timeout therefore makes the first access.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use system::{Context as _, Error, FileSystem, Machine, Mount, Result};

use crate::K3sHost;
use crate::paths::{self, KUBELET};

/// The time that a file system has to respond to a query, or to write its data during an unmount.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The prefixes of the file system types that wait for a server or for a process.
const REMOTE_TYPES: [&str; 8] = ["9p", "afs", "ceph", "cifs", "fuse", "lustre", "nfs", "smb"];

/// The directories that identify the cluster of a host, relative to the data directory.
const IDENTITY_DIRECTORIES: [&str; 6] = [
    "",
    "agent",
    "server",
    "server/db",
    "server/db/etcd",
    "server/tls",
];

/// Directories below which k3s and its pods create mounts, in addition to the data directory.
const MOUNTS: [&str; 3] = ["/run/k3s", KUBELET, "/run/flannel"];

/// The path prefix of the network namespaces that the CNI plugins mount.
const CNI_NETNS_PREFIX: &str = "/run/netns/cni-";

pub(crate) const DIRECTORIES: [&str; 4] = ["agent", "data", "server", "storage"];

/// The nested directories that users move to other storage. Parents precede their children.
const NESTED_DIRECTORIES: [&str; 8] = [
    "agent/containerd",
    "agent/images",
    "server/cred",
    "server/db",
    "server/db/etcd",
    "server/db/snapshots",
    "server/manifests",
    "server/tls",
];

/// The directories in the data directory below which containerd and the kubelet can create mounts.
const RUNTIME_DIRECTORIES: [&str; 2] = ["agent/containerd", "agent/kubelet"];

/// The mount points of the host, and the data directory to compare them with.
pub(crate) struct MountTable {
    /// The mount points, in the order of the mount table.
    mounts: Vec<String>,
    /// The data directory with its symlinks resolved, because the mount table lists canonical paths.
    pub(crate) data_dir: PathBuf,
    /// The kubelet directory with its symlinks resolved.
    kubelet: PathBuf,
    /// True if k3s owns everything in the data directory. Otherwise, other software can have mounts
    /// next to the [`DIRECTORIES`] of k3s.
    is_exclusive: bool,
}

impl MountTable {
    /// Reads the current mount table. `data_dir` does not have to exist.
    pub(crate) fn read(fs: &FileSystem, data_dir: &Path, is_exclusive: bool) -> Result<Self> {
        Ok(Self {
            mounts: list_mounts(fs)?,
            data_dir: resolve_if_present(fs, data_dir)?,
            kubelet: resolve_if_present(fs, Path::new(KUBELET))?,
            is_exclusive,
        })
    }

    /// Returns the mount points below `directory`, including bind mounts. Each path starts with
    /// `directory`, even if `directory` contains a symlink.
    pub(crate) fn below(&self, fs: &FileSystem, directory: &Path) -> Result<BTreeSet<PathBuf>> {
        if !fs.exists(directory)? {
            return Ok(BTreeSet::new());
        }

        let resolved = resolve(fs, directory)?;
        Ok(self
            .mounts
            .iter()
            .filter_map(|mount| Path::new(mount).strip_prefix(&resolved).ok())
            .filter(|name| !name.as_os_str().is_empty())
            .map(|name| directory.join(name))
            .collect())
    }

    pub(crate) fn is_mounted(&self, path: &Path) -> bool {
        self.mounts.iter().any(|mount| Path::new(mount) == path)
    }

    /// Returns the innermost mount point that is or contains `directory`, or `None` for the root file
    /// system. `directory` does not have to exist.
    pub(crate) fn containing(&self, fs: &FileSystem, directory: &Path) -> Result<Option<PathBuf>> {
        let resolved = resolve_if_present(fs, directory)?;
        let mount = resolved.ancestors().find(|path| self.is_mounted(path));
        Ok(mount
            .filter(|mount| mount.parent().is_some())
            .map(Path::to_owned))
    }

    /// Returns the administrator's mounts in the parts of the data directory that k3s owns, and on the
    /// entries of the kubelet directory. The volumes of pods are nested more deeply.
    fn storage(&self) -> impl Iterator<Item = &Path> {
        let runtime = RUNTIME_DIRECTORIES.map(|name| self.data_dir.join(name));
        let is_owned = move |mount: &str| {
            if Path::new(mount).parent() == Some(&self.kubelet) {
                true
            } else if self.is_exclusive {
                is_below(mount, std::slice::from_ref(&self.data_dir))
            } else {
                belongs_to_k3s(Path::new(mount), &self.data_dir)
            }
        };

        self.mounts
            .iter()
            .filter(move |mount| is_owned(mount) && !is_below(mount, &runtime))
            .map(Path::new)
    }

    /// Removes `path` like [`FileSystem::remove_tree`], except for the administrator's mounts in, on or
    /// above the data directory and the kubelet directory. Those stay mounted, so that no reset can
    /// reach the files that they hide. Returns true if anything was removed.
    pub(crate) fn remove_around_storage(&self, fs: &FileSystem, path: &Path) -> Result<bool> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return fs.remove_tree(path);
        };

        let resolved = resolve_if_present(fs, parent)?.join(name);
        let disks: Vec<&Path> = self
            .data_dir
            .ancestors()
            .chain(self.kubelet.ancestors())
            .filter(|root| self.is_mounted(root))
            .collect();
        if disks.contains(&resolved.as_path())
            || self.storage().any(|mount| resolved.starts_with(mount))
        {
            return Ok(false);
        }

        if !self
            .storage()
            .chain(disks)
            .any(|mount| mount.starts_with(&resolved))
        {
            return fs.remove_tree(path);
        }

        let mut has_removed = false;
        for entry in fs.entries(path)? {
            has_removed |= self.remove_around_storage(fs, &entry)?;
        }
        Ok(has_removed)
    }
}

/// Checks that the directories that identify the cluster of this host can be read without blocking.
///
/// # Errors
/// Refuses if a directory is on a network file system that does not respond within 30 seconds.
pub async fn check_identity_storage(k3s: &K3sHost) -> Result<()> {
    let data_dir = paths::data(k3s);
    require_response(k3s, &IDENTITY_DIRECTORIES.map(|name| data_dir.join(name))).await
}

/// Checks that the directories that a reset reads or changes can be accessed without blocking. A
/// reset does not access pod volumes or other mounts in the data directory.
///
/// # Errors
/// Refuses if a directory is on a network file system that does not respond within 30 seconds.
pub async fn check_reset_storage(k3s: &K3sHost) -> Result<()> {
    check_identity_storage(k3s).await?;

    let mut directories = vec![paths::images(k3s), paths::data(k3s).join("data")];
    directories.extend(paths::CREATED_BY_K3S.map(PathBuf::from));
    directories.extend(custom_volume_directories(k3s));
    require_response(k3s, &directories).await
}

/// Queries the file system of each directory, if the host has a network file system. The directories
/// do not have to exist.
async fn require_response(machine: &Machine, directories: &[PathBuf]) -> Result<()> {
    let mounts = machine.fs.mounts()?;
    let is_remote = |mount: &Mount| {
        REMOTE_TYPES
            .iter()
            .any(|prefix| mount.fs_type.starts_with(prefix))
    };
    if !mounts.iter().any(is_remote) {
        return Ok(());
    }

    for directory in directories {
        // An NFS client responds to stat(2) from its cache, but sends statfs(2) to the server.
        let args = [Path::new("--file-system"), directory.as_path()];
        if let Err(e) = machine.run("stat", &args, STORAGE_TIMEOUT).await {
            let message = format!("the storage of {} does not respond", directory.display());
            return Err(Error::refused(message).because(e).hint(
                "restore access to the storage, or unmount the storage lazily. Then run the same \
                 command again. A reset can delete the files that the unmount reveals",
            ));
        }
    }
    Ok(())
}

/// Returns the mounted or linked storage in a data directory for which the journal has no record.
pub(crate) fn external_storage(fs: &FileSystem, table: &MountTable) -> Result<BTreeSet<PathBuf>> {
    let external = find_mounts_and_links(fs, table, &movable_directories())?;
    Ok(external.into_values().collect())
}

/// Returns the directories that users move to other storage, relative to the data directory.
/// Parents precede their children.
pub(crate) fn movable_directories() -> Vec<&'static Path> {
    DIRECTORIES
        .into_iter()
        .chain(NESTED_DIRECTORIES)
        .map(Path::new)
        .collect()
}

/// Maps each mount point in the data directory to itself, and each symlink among `names` to its
/// target. In `names`, parents must precede their children.
///
/// An access to unreachable storage fails or hangs, so the search stops at each of these entries.
pub(crate) fn find_mounts_and_links(
    fs: &FileSystem,
    table: &MountTable,
    names: &[&Path],
) -> Result<BTreeMap<PathBuf, PathBuf>> {
    let data_dir = table.data_dir.as_path();
    let mut found: BTreeMap<PathBuf, PathBuf> = table
        .storage()
        .map(|mount| (mount.to_owned(), mount.to_owned()))
        .collect();

    for name in names {
        let path = data_dir.join(name);
        if !found.keys().any(|entry| path.starts_with(entry))
            && let Some(target) = link_destination(fs, &path)?
        {
            found.insert(path, target);
        }
    }
    Ok(found)
}

/// Returns the absolute path to which the symlink `path` points, or `None` if `path` is not a symlink.
/// The destination is not accessed, because the storage can be unreachable.
pub(crate) fn link_destination(fs: &FileSystem, path: &Path) -> Result<Option<PathBuf>> {
    let directory = path.parent().unwrap_or(path);
    Ok(fs.link_target(path)?.map(|target| directory.join(target)))
}

/// Returns true if `path` is one of the [`DIRECTORIES`] of k3s, or is inside such a directory. The
/// data directory can be a disk that other software also uses.
pub(crate) fn belongs_to_k3s(path: &Path, data_dir: &Path) -> bool {
    DIRECTORIES
        .iter()
        .any(|name| path.starts_with(data_dir.join(name)))
}

/// Returns the mount points of the host, in the order of the mount table.
fn list_mounts(fs: &FileSystem) -> Result<Vec<String>> {
    Ok(fs.mounts()?.into_iter().map(|mount| mount.point).collect())
}

/// Returns the first of the `targets` that is `data_dir` or belongs to k3s, and is not mounted.
pub(crate) fn find_unmounted(
    fs: &FileSystem,
    data_dir: &Path,
    targets: &[PathBuf],
) -> Result<Option<PathBuf>> {
    let table = MountTable::read(fs, data_dir, false)?;

    for target in targets {
        let is_data = [data_dir, table.data_dir.as_path()]
            .into_iter()
            .any(|root| target.as_path() == root || belongs_to_k3s(target, root));
        if !is_data || table.is_mounted(target) {
            continue;
        }

        // The mount table lists canonical paths.
        if !fs.exists(target)? || !table.is_mounted(&resolve(fs, target)?) {
            return Ok(Some(target.clone()));
        }
    }
    Ok(None)
}

pub(crate) fn resolve(fs: &FileSystem, path: &Path) -> Result<PathBuf> {
    fs.canonicalize(path)
        .context(format!("cannot resolve {}", path.display()))
}

fn resolve_if_present(fs: &FileSystem, path: &Path) -> Result<PathBuf> {
    if fs.exists(path)? {
        resolve(fs, path)
    } else {
        Ok(path.to_owned())
    }
}

/// Returns the directories below which a kubelet with a custom `root-dir` mounts volumes. Invalid
/// settings are skipped, so that a host with a broken configuration can still be reset.
fn custom_volume_directories(k3s: &K3sHost) -> Vec<PathBuf> {
    let arguments = match k3s.installation().map(|own| own.settings(k3s)) {
        Some(Ok(settings)) => settings.values("kubelet-arg"),
        Some(Err(e)) => {
            tracing::warn!("pod volumes may stay mounted: {}", e.chain());
            Vec::new()
        }
        None => Vec::new(),
    };

    arguments
        .iter()
        .rev()
        .find_map(|argument| argument.trim_start_matches('-').strip_prefix("root-dir="))
        .map(|root| Path::new("/").join(root))
        .map_or_else(Vec::new, |root| {
            vec![root.join("pods"), root.join("plugins")]
        })
}

/// Returns the mount points of the volumes, root file systems and network namespaces of the pods.
/// Parents precede their children.
fn pod_mounts(k3s: &K3sHost, data_dir: &Path) -> Result<Vec<String>> {
    let table = MountTable::read(&k3s.fs, data_dir, false)?;

    // The mount table lists canonical paths, so resolve symlinks before comparing.
    let mut directories = Vec::new();
    for directory in MOUNTS
        .map(PathBuf::from)
        .into_iter()
        .chain(custom_volume_directories(k3s))
    {
        if k3s.fs.exists(&directory)? {
            directories.push(resolve(&k3s.fs, &directory)?);
        }
    }

    directories.extend(RUNTIME_DIRECTORIES.map(|name| table.data_dir.join(name)));

    let mut mounts = table.mounts;
    mounts.retain(|mount| Path::new(mount).parent() != Some(&table.kubelet));
    mounts.retain(|mount| is_below(mount, &directories) || mount.starts_with(CNI_NETNS_PREFIX));
    mounts.sort();
    Ok(mounts)
}

/// Lazily unmounts everything that k3s has mounted for the pods.
pub(crate) async fn unmount_pods(k3s: &K3sHost, data_dir: &Path) -> Result<()> {
    // A lazy unmount includes the nested mounts, whose paths can lead through unreachable storage.
    for mount in pod_mounts(k3s, data_dir)? {
        // With these flags, umount(8) neither resolves the path nor runs a helper.
        let args = ["-lci", mount.as_str()];
        let result = k3s.run("umount", &args, STORAGE_TIMEOUT).await;

        // The kernel detaches a mount before it writes the remaining data, so a timeout is harmless.
        let has_succeeded = result.as_ref().is_ok_and(system::CommandOutput::success);
        if !has_succeeded && list_mounts(&k3s.fs)?.contains(&mount) {
            // Another mount can cover the path. A later removal refuses a reachable mount point.
            let output = result.map_err(|e| e.within(format!("cannot unmount {mount}")))?;
            tracing::warn!("cannot unmount {mount}: {}", output.last_lines(1));
        }

        if mount.starts_with(CNI_NETNS_PREFIX) {
            let _ = k3s.fs.remove_file(&mount);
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

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn write_mounts(fs: &FileSystem, mounts: &[PathBuf]) {
        let lines: Vec<String> = mounts
            .iter()
            .map(|path| format!("2 1 8:2 / {} rw - ext4 /dev/sdb rw", path.display()))
            .collect();
        fs.create_dir_all("/proc/self").unwrap();
        fs.write("/proc/self/mountinfo", lines.join("\n")).unwrap();
    }

    #[test]
    fn an_unmounted_target_is_found_behind_a_linked_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let (fs, data) = (&FileSystem::at(root.path()), Path::new("/data"));
        fs.create_dir_all("/disk/server").unwrap();
        fs.symlink("/disk", data).unwrap();
        write_mounts(fs, &["/disk", "/disk/server"].map(PathBuf::from));

        for (target, is_found) in [
            ("/data", false),
            ("/data/server", false),
            ("/data/postgres", false),
            ("/data/storage", true),
            ("/disk/storage", true),
        ] {
            let found = find_unmounted(fs, data, &[PathBuf::from(target)]).unwrap();
            assert_eq!(found.is_some(), is_found, "{target}");
        }
    }

    #[test]
    fn the_volumes_of_a_custom_kubelet_directory_are_detached() {
        let root = tempfile::tempdir().unwrap();
        let installation = crate::Installation::managed(config::Role::Server);
        let k3s = K3sHost::at(root.path()).with_installation(installation);
        let fs = &k3s.fs;
        for directory in ["/etc/rancher/k3s", "/disk/pods"] {
            fs.create_dir_all(directory).unwrap();
        }
        fs.write(paths::DEFAULT_CONFIG, "kubelet-arg: [root-dir=/disk]\n")
            .unwrap();

        let volume = "/disk/pods/1/volumes/kubernetes.io~secret/keys";
        write_mounts(fs, &["/disk", "/disk/postgres", volume].map(PathBuf::from));

        assert_eq!(pod_mounts(&k3s, &paths::data(&k3s)).unwrap(), [volume]);
    }

    #[test]
    fn a_disk_for_the_data_or_the_pods_stays_mounted() {
        let volume = "/var/lib/kubelet/pods/1/volumes/kubernetes.io~secret/keys";
        for (disk, removed) in [
            (paths::DEFAULT_DATA, "/var/lib/rancher"),
            ("/var/lib/rancher", "/var/lib/rancher"),
            (KUBELET, KUBELET),
            ("/var/lib/kubelet/pods", KUBELET),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (k3s, data) = (K3sHost::at(root.path()), Path::new(paths::DEFAULT_DATA));
            let fs = &k3s.fs;
            fs.create_dir_all(data).unwrap();
            fs.create_dir_all(volume).unwrap();
            write_mounts(fs, &[disk, volume].map(PathBuf::from));
            assert_eq!(pod_mounts(&k3s, data).unwrap(), [volume]);

            let table = MountTable::read(fs, data, true).unwrap();
            table.remove_around_storage(fs, Path::new(removed)).unwrap();
            assert!(fs.exists(disk).unwrap(), "{disk}");
        }
    }

    #[test]
    fn a_removal_skips_mounted_storage_and_follows_no_link() {
        let root = tempfile::tempdir().unwrap();
        let (fs, data) = (&FileSystem::at(root.path()), Path::new("/data"));
        for directory in ["/disk/server/db/etcd", "/disk/server/tls", "/disk/other"] {
            fs.create_dir_all(directory).unwrap();
        }
        fs.symlink("/disk", data).unwrap();
        write_mounts(fs, &["/disk/server/db".into()]);
        let table = MountTable::read(fs, data, false).unwrap();
        let remove = |path: &str| table.remove_around_storage(fs, Path::new(path)).unwrap();

        assert!(!remove("/data/server/db/etcd"));
        assert!(remove("/data/server") && remove("/data"));

        assert!(!fs.exists("/disk/server/tls").unwrap());
        assert!(fs.exists("/disk/server/db/etcd").unwrap() && fs.exists("/disk/other").unwrap());
    }
}
