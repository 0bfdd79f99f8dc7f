//! Finds the mounts and the linked storage of k3s, and detaches the mounts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use system::{Context as _, FileSystem, Result, unescape_mount_field};

use crate::K3sHost;
use crate::paths::KUBELET;

/// Directories below which k3s and its pods create mounts, in addition to the data directory.
const MOUNTS: [&str; 3] = ["/run/k3s", KUBELET, "/run/flannel"];

/// The path prefix of the network namespaces that the CNI plugins mount.
const CNI_NETNS_PREFIX: &str = "/run/netns/cni-";

/// The subdirectories that k3s creates in the data directory.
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
    /// True if k3s owns everything in the data directory. Otherwise, other software can have mounts
    /// next to the [`DIRECTORIES`] of k3s.
    is_exclusive: bool,
}

impl MountTable {
    /// Reads the current mount table. `data_dir` does not have to exist.
    pub(crate) fn read(fs: &FileSystem, data_dir: &Path, is_exclusive: bool) -> Result<Self> {
        let data_dir = if fs.exists(data_dir)? {
            resolve(fs, data_dir)?
        } else {
            data_dir.to_owned()
        };

        Ok(Self {
            mounts: list_mounts(fs)?,
            data_dir,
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

    /// Returns true if `mount` is in a part of the data directory that k3s owns.
    fn is_data_mount(&self, mount: &str) -> bool {
        if self.is_exclusive {
            is_below(mount, std::slice::from_ref(&self.data_dir))
        } else {
            belongs_to_k3s(Path::new(mount), &self.data_dir)
        }
    }
}

/// Returns the mounted or linked storage in a data directory for which the journal has no record.
pub(crate) fn external_storage(fs: &FileSystem, table: &MountTable) -> Result<BTreeSet<PathBuf>> {
    let external = find_mounts_and_links(fs, table, &movable_directories())?;
    Ok(external.into_values().collect())
}

/// Returns the directories that users move to other storage, relative to the data directory.
/// Parents precede their children.
pub(crate) fn movable_directories() -> Vec<&'static Path> {
    let names = DIRECTORIES.into_iter().chain(NESTED_DIRECTORIES);
    names.map(Path::new).collect()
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
    let runtime = RUNTIME_DIRECTORIES.map(|name| data_dir.join(name));
    let mut found: BTreeMap<PathBuf, PathBuf> = table
        .mounts
        .iter()
        .filter(|mount| table.is_data_mount(mount) && !is_below(mount, &runtime))
        .map(|mount| (PathBuf::from(mount), PathBuf::from(mount)))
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
    let table = fs
        .read_to_string("/proc/self/mountinfo")
        .context("cannot read /proc/self/mountinfo")?;
    Ok(table
        .lines()
        .filter_map(|l| l.split_whitespace().nth(4))
        .map(unescape_mount_field)
        .collect())
}

/// Returns the first of the `targets` that is `data_dir` or belongs to k3s, and is not mounted.
pub(crate) fn find_unmounted(
    fs: &FileSystem,
    data_dir: &Path,
    targets: &[PathBuf],
) -> Result<Option<PathBuf>> {
    let table = MountTable::read(fs, data_dir, false)?;
    let is_mounted = |path: &Path| table.mounts.iter().any(|mount| Path::new(mount) == path);

    for target in targets {
        let is_data = [data_dir, table.data_dir.as_path()]
            .into_iter()
            .any(|root| target.as_path() == root || belongs_to_k3s(target, root));
        if !is_data || is_mounted(target) {
            continue;
        }

        // The mount table lists canonical paths.
        if !fs.exists(target)? || !is_mounted(&resolve(fs, target)?) {
            return Ok(Some(target.clone()));
        }
    }
    Ok(None)
}

pub(crate) fn resolve(fs: &FileSystem, path: &Path) -> Result<PathBuf> {
    fs.canonicalize(path)
        .context(format!("cannot resolve {}", path.display()))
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

/// The mount points that a reset detaches, in the order of the mount table.
pub(crate) struct K3sMounts {
    /// The volumes, root file systems and network namespaces of the pods.
    pub(crate) pods: Vec<String>,
    /// The other mounts in the data directory.
    pub(crate) data: Vec<String>,
}

/// Returns the mount points that a reset detaches.
pub(crate) fn k3s_mounts(k3s: &K3sHost, table: &MountTable) -> Result<K3sMounts> {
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

    let (mut pods, mut data) = (Vec::new(), Vec::new());
    for mount in &table.mounts {
        if is_below(mount, &directories) || mount.starts_with(CNI_NETNS_PREFIX) {
            pods.push(mount.clone());
        } else if table.is_data_mount(mount) {
            data.push(mount.clone());
        }
    }
    Ok(K3sMounts { pods, data })
}

pub(crate) fn unmount_all(k3s: &K3sHost, mounts: &[String]) -> Result<()> {
    // Unmount the innermost mounts first. The host's own mounts, such as a disk at
    // /var/lib/rancher/k3s, stay mounted.
    for mount in mounts.iter().rev() {
        k3s.detach_mount(mount)
            .context(format!("cannot unmount {mount}"))?;
        if mount.starts_with(CNI_NETNS_PREFIX) {
            let _ = k3s.fs.remove_file(mount);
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
    use crate::paths;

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

        let table = MountTable::read(fs, &paths::data(&k3s), false).unwrap();
        assert_eq!(k3s_mounts(&k3s, &table).unwrap().pods, [volume]);
    }
}
