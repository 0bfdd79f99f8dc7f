//! Keeps package files for rollbacks. dnf, zypper and `apt-get clean` delete the files in their own
//! caches, so the store has hard links to those files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use system::{Context as _, FileSystem, Result, if_found};
use updates_api::PackageName;

use crate::host_access::list_directory;
use crate::{HostAccess, rpm};

pub(crate) const DIRECTORY: &str = "/var/cache/smartup/rollback";

/// The size of each build's file in bytes.
pub(crate) type Sizes = BTreeMap<PackageName, u64>;

/// Returns the path of a build's file on the host. The file may not exist.
pub(crate) fn path(build: &PackageName) -> String {
    match build.to_string().replace(':', "%3a").split_once('=') {
        Some((name, version)) => format!("{DIRECTORY}/{name}_{version}.deb"),
        None => format!("{DIRECTORY}/{}", rpm::file_name(build)),
    }
}

/// Returns the size of a file in bytes, or `None` if the file does not exist.
pub(crate) fn file_size(path: &Path) -> Result<Option<u64>> {
    let metadata =
        if_found(fs::metadata(path)).context(format!("cannot read {}", path.display()))?;
    Ok(metadata.map(|metadata| metadata.len()))
}

/// Returns the sizes of the `builds` that are in the store.
pub(crate) fn sizes(host: &HostAccess, builds: &BTreeSet<PackageName>) -> Result<Sizes> {
    let mut sizes = Sizes::new();
    for build in builds {
        let size = file_size(&host.host_path(path(build)))?;
        sizes.extend(size.map(|size| (build.clone(), size)));
    }
    Ok(sizes)
}

/// Returns the size in bytes of each stored file by its device and inode.
pub(super) fn inodes(host: &HostAccess) -> Result<BTreeMap<(u64, u64), u64>> {
    let entries = list_directory(&host.host_path(DIRECTORY))?;
    let files = entries.iter().filter_map(|entry| entry.metadata().ok());
    Ok(files.map(|m| ((m.dev(), m.ino()), m.len())).collect())
}

/// Stores the file `source` durably as `build`. Copies a file from another file system.
pub(crate) fn add(host: &HostAccess, build: &PackageName, source: &Path) -> Result<()> {
    let files = FileSystem::local();
    let target = host.host_path(path(build));
    let store = || {
        files.create_dir_all(host.host_path(DIRECTORY))?;
        let mut original = File::open(source)?;
        original.sync_all()?;

        if fs::hard_link(source, &target).is_err() {
            files.replace_file(&target, 0o644, |copy| {
                std::io::copy(&mut original, copy).map(drop)
            })?;
        }
        files.sync_parent(&target)
    };
    store().context(format!("cannot keep {build} in {DIRECTORY}"))
}

/// Deletes everything except the builds in `groups` that fit into `limit` bytes.
pub(crate) fn trim(host: &HostAccess, groups: &[BTreeSet<PackageName>], limit: u64) -> Result<()> {
    let groups = groups.iter().map(|builds| sizes(host, builds));
    let kept = within_limit(groups.collect::<Result<Vec<_>>>()?, limit);
    let kept: BTreeSet<_> = kept
        .iter()
        .map(|build| host.host_path(path(build)))
        .collect();

    for entry in list_directory(&host.host_path(DIRECTORY))? {
        if !kept.contains(&entry.path()) {
            FileSystem::local().remove_tree(entry.path())?;
        }
    }
    Ok(())
}

/// Selects builds of at most `limit` bytes in total. Prefers earlier groups, and then small files.
pub(crate) fn within_limit(
    groups: impl IntoIterator<Item = Sizes>,
    limit: u64,
) -> BTreeSet<PackageName> {
    let mut selected = BTreeSet::new();
    let mut room = limit;
    for group in groups {
        let mut builds = Vec::from_iter(group);
        builds.sort_by_key(|(_, size)| *size);
        for (build, size) in builds {
            if size <= room && selected.insert(build) {
                room -= size;
            }
        }
    }
    selected
}
