//! Fills the store with the files of installed packages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use system::{Context as _, Error, Machine, Result};
use updates_api::PackageId;

use crate::download_space::check_cache_space;

use crate::prepare::cache::{cached_paths, paths_in};
use crate::prepare::store::{self, Sizes};
use crate::{Downgrader, PackageManager, PackageTransaction};

/// Maximum time by which the download of installed packages delays an update or a check.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_mins(5);

/// The reason for each build whose rollback is not ready.
pub type Failures = BTreeMap<PackageId, String>;

pub(super) async fn offered_sizes(
    host: &Machine,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageId>,
) -> Result<Sizes> {
    if builds.is_empty() {
        return Ok(Sizes::new());
    }
    downgrader.offered_sizes(host, builds).await
}

/// Adds the `builds` that are in the cache of the package manager to the store.
pub(super) async fn keep_cached(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageId>,
) -> Result<()> {
    let absent = store::absent(host, builds)?;
    let cached = cached_paths(manager, downgrader, host, &absent).await?;
    cached
        .iter()
        .try_for_each(|(build, path)| store::add(host, build, path))
}

/// Stores the installed `builds` that `update` will replace: from the cache, from a repository, or by a
/// rebuild. Returns the reason for each failure. A build that the host has no way to obtain is no failure.
pub(super) async fn obtain(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageId>,
    update: &PackageTransaction,
) -> Result<Failures> {
    let offered = async {
        keep_verified(host, manager, downgrader, builds).await?;
        offered_sizes(host, downgrader, &store::absent(host, builds)?).await
    };
    let (expected, result) = match offered.await {
        Ok(offered) => (
            offered.keys().cloned().collect(),
            download(host, manager, downgrader, offered, FETCH_TIMEOUT).await,
        ),
        Err(e) => (builds.clone(), Err(e)),
    };

    if downgrader.can_rebuild() {
        if let Err(e) = result {
            tracing::warn!("{}", e.chain());
        }
        return rebuild(host, manager, downgrader, builds, update).await;
    }

    let failure = |build: PackageId| {
        let reason = match &result {
            Ok(()) => format!("the repository has not delivered the original file of {build}"),
            Err(e) => e.chain_with_hint(),
        };
        (build, reason)
    };
    Ok(store::absent(host, &expected)?
        .into_iter()
        .map(failure)
        .collect())
}

/// Adds the cached `builds` to the store, and removes those whose stored file is not the original.
async fn keep_verified(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageId>,
) -> Result<()> {
    keep_cached(host, manager, downgrader, builds).await?;
    for build in store::sizes(host, builds)?.into_keys() {
        let path = store::path(&build);
        if !is_original(host, downgrader, &build, path.as_ref()).await? {
            host.fs.remove_file(path)?;
        }
    }
    Ok(())
}

/// Downloads the `offered` installed builds, and stores each file that is the original.
pub(super) async fn download(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    offered: Sizes,
    timeout: Duration,
) -> Result<()> {
    if offered.is_empty() {
        return Ok(());
    }
    check_cache_space(host, offered.values().sum())?;
    let wanted = offered.into_keys().collect();

    let directory = empty_directory(host, "partial")?;
    // After a failure, the directory can contain files that the tool has not authenticated.
    with_timeout(
        host,
        downgrader.download_installed(host, &wanted, &directory),
        timeout,
    )
    .await?;
    let files = paths_in(manager, host, &directory);
    for (build, path) in downgrader.match_files(host, files, &wanted).await? {
        if is_original(host, downgrader, &build, &path).await? {
            store::add(host, &build, &path)?;
        }
    }
    host.fs.remove_tree(directory).map(drop)
}

/// Rebuilds the installed `builds` that the store lacks, and that `update` will replace. A failure
/// affects only its package.
async fn rebuild(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageId>,
    update: &PackageTransaction,
) -> Result<Failures> {
    let mut failures = Failures::new();
    let absent = store::absent(host, builds)?;
    if absent.is_empty() {
        return Ok(failures);
    }

    let new = update.packages().cloned().collect();
    let downloaded = cached_paths(manager, downgrader, host, &new).await?;

    // A rebuilt package can contain the secrets in an edited configuration file.
    let directory = empty_directory(host, "rebuild")?;
    let restrict = |path: &Path, mode| {
        host.fs
            .set_permissions(path, Permissions::from_mode(mode))
            .context(format!("cannot restrict {}", path.display()))
    };
    restrict(directory.as_ref(), 0o700)?;

    for build in &absent {
        let successor = downloaded
            .iter()
            .find(|(new, _)| new.is_same_package(build))
            .map(|(_, file)| file.as_path());
        match downgrader.rebuild(host, build, successor, &directory).await {
            Ok(file) => {
                restrict(&file, 0o600)?;
                store::add(host, build, &file)?;
                host.fs.remove_file(file)?;
            }
            Err(e) => {
                failures.insert(build.clone(), e.chain_with_hint());
            }
        }
    }
    Ok(failures)
}

/// Creates a directory in the store. The next trim of the store deletes the directory.
fn empty_directory(host: &Machine, name: &str) -> Result<String> {
    let directory = format!("{}/{name}", store::DIRECTORY);
    host.fs.remove_tree(&directory)?;
    host.fs
        .create_dir_all(&directory)
        .context(format!("cannot create {directory}"))?;
    Ok(directory)
}

/// Awaits a download. The wait counts as progress, because a hang must not fail the whole update.
async fn with_timeout(
    host: &Machine,
    download: impl Future<Output = Result<()>>,
    timeout: Duration,
) -> Result<()> {
    let wait = async {
        for _ in 0..timeout.as_secs() {
            host.record_progress();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        biased;
        result = download => result,
        () = wait => Err(Error::failed("the download of the installed packages timed out")),
    }
}

async fn is_original(
    host: &Machine,
    downgrader: &dyn Downgrader,
    build: &PackageId,
    path: &Path,
) -> Result<bool> {
    host.record_progress();

    let is_original = downgrader.is_original(host, build, path).await?;
    if !is_original {
        tracing::warn!(
            "ignoring {}, which is damaged or differs from the installed package",
            path.display()
        );
    }
    Ok(is_original)
}
