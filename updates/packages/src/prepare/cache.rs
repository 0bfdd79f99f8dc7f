//! Bounds the package cache. The download directory of the package manager shares one limit with
//! the [`store`], which has priority.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{Machine, Result};
use updates_api::PackageId;

use super::store;

use crate::{Downgrader, PackageManager, PackageTransaction};

/// Maximum size in bytes of the cached packages that no pending update needs. The old and the new
/// packages of a typical update fit, including a kernel of about 100 MiB.
pub(crate) const CACHE_LIMIT: u64 = 512 << 20;
/// Levels of subdirectories that are searched after a download into a directory of smartup.
const DOWNLOAD_DEPTH: u8 = 4;

/// The state of the transaction for which the cache is trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionState {
    /// The new builds are still needed, and do not count against the limit.
    Pending,
    Installed,
}

/// A package name, and a version without the epoch. The names of rpm files omit the epoch.
type Build = (String, String);

#[derive(Debug)]
struct CachedFile {
    path: PathBuf,
    build: Build,
    bytes: u64,
    /// The device and the inode.
    inode: (u64, u64),
    /// The inode change time in seconds. The modification time can come from the server.
    stored_at: i64,
}

/// Deletes the files that [`surplus_files`] selects. A failure must not stop an update, and is only
/// logged.
pub(super) async fn trim_cache(
    manager: &dyn PackageManager,
    host: &Machine,
    transaction: &PackageTransaction,
    state: TransactionState,
    limit: u64,
) {
    let trimmed = list_cache(manager, host).await.and_then(|mut files| {
        let stored = store::inodes(host)?;
        for link in files.iter_mut().filter(|f| stored.contains_key(&f.inode)) {
            link.bytes = 0;
        }

        let room = limit.saturating_sub(stored.values().sum());
        surplus_files(files, transaction, state, room)
            .iter()
            .try_for_each(|file| host.fs.remove_file(&file.path))
    });
    if let Err(e) = trimmed {
        tracing::warn!("cannot clean the package cache: {}", e.chain());
    }
}

/// Returns the files to delete. Of a package in `transaction`, only the old and the new build can
/// remain. Those builds have priority within `limit`, followed by the most recent downloads.
fn surplus_files(
    mut files: Vec<CachedFile>,
    transaction: &PackageTransaction,
    state: TransactionState,
    limit: u64,
) -> Vec<CachedFile> {
    let build_of = |package: &PackageId| new_build(package.name(), &package.version());
    let replaced = transaction.changes.iter().filter_map(|c| c.from.as_ref());
    let old: BTreeSet<_> = replaced.map(build_of).collect();
    let new: BTreeSet<_> = transaction.packages().map(build_of).collect();
    let names: BTreeSet<_> = transaction.packages().map(PackageId::name).collect();

    if state == TransactionState::Pending {
        files.retain(|file| !new.contains(&file.build));
    }
    files.sort_by_key(|f| Reverse((old.contains(&f.build), new.contains(&f.build), f.stored_at)));

    let mut room = limit;
    files.retain(|CachedFile { build, bytes, .. }| {
        let is_superseded =
            names.contains(build.0.as_str()) && !old.contains(build) && !new.contains(build);
        let is_surplus = is_superseded || *bytes > room;
        if !is_surplus {
            room -= bytes;
        }
        is_surplus
    });
    files
}

/// Returns the files of the `builds` that the package manager has downloaded completely.
pub(crate) async fn cached_paths(
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, PathBuf>> {
    if builds.is_empty() {
        return Ok(BTreeMap::new());
    }

    let mut paths: Vec<_> = list_cache(manager, host)
        .await?
        .into_iter()
        .map(|file| file.path)
        .collect();
    paths.retain(|path| !path.parent().is_some_and(|p| p.ends_with("partial")));
    downgrader.match_files(host, paths, builds).await
}

/// Returns the package files below a directory on the host.
pub(crate) fn paths_in(
    manager: &dyn PackageManager,
    host: &Machine,
    directory: &str,
) -> Vec<PathBuf> {
    let files = package_files(manager, host, directory.as_ref(), DOWNLOAD_DEPTH);
    files.into_iter().map(|file| file.path).collect()
}

async fn list_cache(manager: &dyn PackageManager, host: &Machine) -> Result<Vec<CachedFile>> {
    let directories = manager.cache_directories(host).await?;
    Ok(directories
        .iter()
        .flat_map(|directory| {
            package_files(manager, host, directory.path.as_ref(), directory.depth)
        })
        .collect())
}

/// Lists the package files in `directory` and in `depth` levels below. Follows no symbolic links,
/// and skips a directory that an administrator uses as a repository.
fn package_files(
    manager: &dyn PackageManager,
    host: &Machine,
    directory: &Path,
    depth: u8,
) -> Vec<CachedFile> {
    let mut files = Vec::new();
    // The files of an unreadable directory are kept.
    for path in host.fs.entries(directory).unwrap_or_default() {
        let name = path.file_name().and_then(|name| name.to_str());
        let (Ok(metadata), Some(name)) = (host.fs.symlink_metadata(&path), name) else {
            continue;
        };

        if metadata.is_dir() && depth > 0 {
            files.extend(package_files(manager, host, &path, depth - 1));
        } else if name.split('.').next() == Some("Packages") || name.contains(".db.tar") {
            return Vec::new();
        } else if metadata.is_file() {
            files.extend(build_of_file(manager, name).map(|build| CachedFile {
                path: path.clone(),
                build,
                bytes: metadata.len(),
                inode: (metadata.dev(), metadata.ino()),
                stored_at: metadata.ctime(),
            }));
        }
    }
    files
}

fn build_of_file(manager: &dyn PackageManager, file: &str) -> Option<Build> {
    let (name, version) = manager.parse_file_name(file)?;
    Some(new_build(&name, &version))
}

fn new_build(name: &str, version: &str) -> Build {
    let version = version.split_once(':').map_or(version, |(_, rest)| rest);
    (name.to_owned(), version.to_owned())
}

#[cfg(test)]
mod tests {
    use super::TransactionState::{Installed, Pending};
    use super::*;
    use crate::PackageChange;
    use crate::apt::Apt;
    use crate::pacman::Pacman;
    use crate::zypper::Zypper;

    #[test]
    fn keeps_the_pending_builds_and_fills_the_limit_by_priority() {
        for (manager, package, file) in [
            (
                &Apt as &dyn PackageManager,
                "N:i386=1:V-1",
                "N_1%3aV-1_i386.deb",
            ),
            (&Zypper, "N-1:V-1.el9.x86_64", "N-V-1.el9.x86_64.rpm"),
            (&Pacman, "N-1:V-1.any", "N-1:V-1-any.pkg.tar.zst"),
        ] {
            let fill = |form: &str, id: &str| {
                let (name, version) = id.split_at(1);
                form.replace('N', &format!("lib-{name}"))
                    .replace('V', version)
            };
            let mut transaction = PackageTransaction::default();
            transaction.changes.insert(PackageChange {
                from: Some(fill(package, "a2").parse().unwrap()),
                to: fill(package, "a3").parse().unwrap(),
            });
            let deleted = |state, limit| {
                let ids = ["a1", "a2", "a3", "b1", "c1"].into_iter().zip(0..);
                let files = ids.map(|(id, stored_at)| CachedFile {
                    path: id.into(),
                    build: build_of_file(manager, &fill(file, id)).unwrap(),
                    bytes: 10,
                    inode: (0, 0),
                    stored_at,
                });
                let surplus = surplus_files(files.collect(), &transaction, state, limit);
                let ids: Vec<_> = surplus.iter().map(|f| f.path.to_str().unwrap()).collect();
                ids.join(" ")
            };

            assert_eq!(deleted(Installed, 100), "a1");
            assert_eq!(deleted(Installed, 30), "b1 a1");
            assert_eq!(deleted(Installed, 19), "a3 c1 b1 a1");
            assert_eq!(deleted(Pending, 0), "a2 c1 b1 a1");
        }
    }

    #[test]
    fn ignores_other_files_and_local_repositories() {
        let cache = tempfile::tempdir().unwrap();
        let add = |name: &str| {
            std::fs::write(cache.path().join(name), "").unwrap();
            package_files(&Apt, &Machine::local(), cache.path(), 0).len()
        };
        assert_eq!(["lock", "aa_1_all.deb", "Packages.gz"].map(add), [0, 1, 0]);
    }
}
