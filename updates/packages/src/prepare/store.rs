//! Keeps package files for rollbacks. dnf, zypper and `apt-get clean` delete the files in their own
//! caches, so the store has hard links or copies.

use std::collections::{BTreeMap, BTreeSet};

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{Context as _, Machine, Result, if_found};
use updates_api::PackageId;

pub(crate) const DIRECTORY: &str = "/var/cache/smartup/rollback";

/// The size of each build's file in bytes.
pub(crate) type Sizes = BTreeMap<PackageId, u64>;

/// Returns the path at which the host keeps a build's file for rollbacks. The file may not exist.
pub fn path(build: &PackageId) -> String {
    match build.to_string().replace(':', "%3a").split_once('=') {
        Some((name, version)) => format!("{DIRECTORY}/{name}_{version}.deb"),
        None => format!("{DIRECTORY}/{}", rpm_file_name(build)),
    }
}

/// Returns the rpm file name of a build, for example `bash-5.2-1.x86_64.rpm`. Repositories omit the
/// epoch from file names.
pub(crate) fn rpm_file_name(package: &PackageId) -> String {
    let text = package.to_string();
    let rest = text.strip_prefix(package.name()).unwrap_or_default();
    let version = rest.trim_start_matches('-');
    let version = version.split_once(':').map_or(version, |(_, rest)| rest);
    format!("{}-{version}.rpm", package.name())
}

/// Returns the size of a file in bytes, or `None` if the file does not exist.
fn file_size(host: &Machine, path: &Path) -> Result<Option<u64>> {
    let metadata =
        if_found(host.fs.metadata(path)).context(format!("cannot read {}", path.display()))?;
    Ok(metadata.map(|metadata| metadata.len()))
}

pub(crate) fn sizes(host: &Machine, builds: &BTreeSet<PackageId>) -> Result<Sizes> {
    let mut sizes = Sizes::new();
    for build in builds {
        let size = file_size(host, path(build).as_ref())?;
        sizes.extend(size.map(|size| (build.clone(), size)));
    }
    Ok(sizes)
}

pub(crate) fn absent(host: &Machine, builds: &BTreeSet<PackageId>) -> Result<BTreeSet<PackageId>> {
    Ok(builds - &sizes(host, builds)?.into_keys().collect())
}

/// Returns the size in bytes of each stored file by its device and inode.
pub(crate) fn inodes(host: &Machine) -> Result<BTreeMap<(u64, u64), u64>> {
    let entries = host.fs.entries(DIRECTORY)?;
    let files = entries
        .iter()
        .filter_map(|entry| host.fs.symlink_metadata(entry).ok());
    Ok(files.map(|m| ((m.dev(), m.ino()), m.len())).collect())
}

/// Stores the file `source` durably as `build`.
pub(crate) fn add(host: &Machine, build: &PackageId, source: &Path) -> Result<()> {
    host.fs
        .create_dir_all(DIRECTORY)
        .and_then(|()| link_or_copy(host, source, path(build).as_ref()))
        .context(format!("cannot keep {build} in {DIRECTORY}"))
}

/// Creates `target` durably as a hard link to `source`, or else as a copy.
pub(crate) fn link_or_copy(host: &Machine, source: &Path, target: &Path) -> std::io::Result<()> {
    let files = &host.fs;
    let mut original = files.open(source)?;
    files.sync(&original)?;

    if files.hard_link(source, target).is_err() {
        files.replace_file(target, 0o644, |copy| {
            std::io::copy(&mut original, copy).map(drop)
        })?;
    }
    files.sync_parent(target)
}

/// Deletes everything except the `pending` builds, and the other builds in `groups` that fit into
/// `limit` bytes.
pub(crate) fn trim(
    host: &Machine,
    pending: &BTreeSet<PackageId>,
    groups: &[BTreeSet<PackageId>],
    limit: u64,
) -> Result<()> {
    let groups = groups.iter().map(|builds| sizes(host, &(builds - pending)));
    let kept = &within_limit(groups.collect::<Result<Vec<_>>>()?, limit) | pending;
    let kept: BTreeSet<_> = kept
        .iter()
        .map(|build| PathBuf::from(path(build)))
        .collect();

    for entry in host.fs.entries(DIRECTORY)? {
        if !kept.contains(&entry) {
            host.fs.remove_tree(entry)?;
        }
    }
    Ok(())
}

/// Selects builds of at most `limit` bytes in total. Prefers earlier groups, and then small files.
fn within_limit(groups: impl IntoIterator<Item = Sizes>, limit: u64) -> BTreeSet<PackageId> {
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
