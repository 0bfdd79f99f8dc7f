//! Fills the store with the original files of installed packages.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use system::{Context as _, Error, Machine, Result};
use updates_api::PackageName;

use crate::download_space::check_cache_space;

use crate::prepare::cache::{CACHE_LIMIT, cached_paths, paths_in};
use crate::prepare::store::{self, Sizes};
use crate::{Downgrader, PackageManager};

/// Returns the download sizes of the `builds` that a repository offers.
pub(super) async fn offered_sizes(
    host: &Machine,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageName>,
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
    builds: &BTreeSet<PackageName>,
) -> Result<()> {
    let absent = builds - &store::sizes(host, builds)?.into_keys().collect();
    let cached = cached_paths(manager, downgrader, host, &absent).await?;
    cached
        .iter()
        .try_for_each(|(build, path)| store::add(host, build, path))
}

/// Stores verified files of the installed `builds`, from the cache or else from a repository.
/// Skips the builds that are not offered or exceed the cache limit.
pub(super) async fn obtain(
    host: &Machine,
    manager: &dyn PackageManager,
    downgrader: &dyn Downgrader,
    builds: &BTreeSet<PackageName>,
    timeout: Duration,
) -> Result<()> {
    keep_cached(host, manager, downgrader, builds).await?;
    let mut stored = Sizes::new();
    for (build, size) in store::sizes(host, builds)? {
        let path = store::path(&build);
        if is_original(host, downgrader, &build, path.as_ref()).await? {
            stored.insert(build, size);
        } else {
            host.fs.remove_file(path)?;
        }
    }

    let absent = builds - &stored.keys().cloned().collect();
    let offered = offered_sizes(host, downgrader, &absent).await?;
    let fitting = store::within_limit([stored, offered.clone()], CACHE_LIMIT);
    let wanted = &absent & &fitting;
    if wanted.is_empty() {
        return Ok(());
    }
    check_cache_space(
        host,
        wanted.iter().filter_map(|build| offered.get(build)).sum(),
    )?;

    // The next trim of the store deletes this directory.
    let directory = format!("{}/partial", store::DIRECTORY);
    host.fs.remove_tree(&directory)?;
    host.fs
        .create_dir_all(&directory)
        .context(format!("cannot create {directory}"))?;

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
    Ok(())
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
    build: &PackageName,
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
