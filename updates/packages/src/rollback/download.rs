//! Fills the store with the original files of installed packages.

use std::collections::BTreeSet;
use std::time::Duration;

use system::{Context as _, Error, FileSystem, Result};
use updates_api::PackageName;

use crate::download_space::check_cache_space;
use crate::output::check_output;
use crate::prepare::cache::{CACHE_LIMIT, cached_paths, paths_in};
use crate::prepare::store::{self, Sizes};
use crate::{HostAccess, PackageManager, apt, dnf, rpm, rpm_listing, zypper};

/// A script that succeeds if the rpm file `$1` is intact and is the origin of the installed build
/// `$2`. Not every download command checks signatures, and the header covers the payload's digest.
const VERIFY_RPM: &str = r#"
installed=$(rpm -q --qf '%{SHA256HEADER}%{SHA1HEADER}' "$2") &&
[ "$installed" = "$(rpm -qp --nosignature --qf '%{SHA256HEADER}%{SHA1HEADER}' "$1")" ] &&
rpm -K --nosignature "$1""#;
/// A script that succeeds if the deb file `$1` is complete. apt authenticates each download.
const VERIFY_DEB: &str = r#"dpkg-deb --fsys-tarfile "$1" > /dev/null"#;

/// Returns the download sizes of the `builds` that a repository offers.
pub(super) async fn offered_sizes(
    host: &HostAccess,
    manager: PackageManager,
    builds: &BTreeSet<PackageName>,
) -> Result<Sizes> {
    match manager {
        _ if builds.is_empty() => Ok(Sizes::new()),
        PackageManager::Apt => apt::offered_sizes(host, builds).await,
        _ => rpm_listing::offered_sizes(manager, host, builds).await,
    }
}

/// Adds the `builds` that are in the cache of the package manager to the store.
pub(super) async fn keep_cached(
    host: &HostAccess,
    manager: PackageManager,
    builds: &BTreeSet<PackageName>,
) -> Result<()> {
    let absent = builds - &store::sizes(host, builds)?.into_keys().collect();
    let cached = cached_paths(manager, host, &absent).await?;
    cached
        .iter()
        .try_for_each(|(build, path)| store::add(host, build, path))
}

/// Stores verified files of the installed `builds`, from the cache or else from a repository.
/// Skips the builds that are not offered or exceed the cache limit.
pub(super) async fn obtain(
    host: &HostAccess,
    manager: PackageManager,
    builds: &BTreeSet<PackageName>,
    timeout: Duration,
) -> Result<()> {
    keep_cached(host, manager, builds).await?;
    let mut stored = Sizes::new();
    for (build, size) in store::sizes(host, builds)? {
        let path = store::path(&build);
        if is_original(host, manager, &build, &path).await? {
            stored.insert(build, size);
        } else {
            FileSystem::local().remove_file(host.host_path(path))?;
        }
    }

    let absent = builds - &stored.keys().cloned().collect();
    let offered = offered_sizes(host, manager, &absent).await?;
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
    FileSystem::local().remove_tree(host.host_path(&directory))?;
    std::fs::create_dir_all(host.host_path(&directory))
        .context(format!("cannot create {directory}"))?;
    let argv = download_command(host, manager, &directory, &wanted)?;

    // After a failure, the directory can contain files that apt has not authenticated.
    run_with_timeout(host, &argv, timeout).await?;
    for (build, path) in paths_in(manager, host, &directory, &wanted).await? {
        let relative = path.strip_prefix(host.host_path("/")).unwrap_or(&path);
        if is_original(host, manager, &build, &format!("/{}", relative.display())).await? {
            store::add(host, &build, &path)?;
        }
    }
    Ok(())
}

/// Runs a download. The wait counts as progress, because a hang must not fail the whole update.
async fn run_with_timeout(host: &HostAccess, argv: &[String], timeout: Duration) -> Result<()> {
    let wait = async {
        for _ in 0..timeout.as_secs() {
            host.record_progress();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        out = host.run_command(argv) => check_output("download the installed packages", &out?),
        () = wait => Err(Error::failed("the download of the installed packages timed out")),
    }
}

async fn is_original(
    host: &HostAccess,
    manager: PackageManager,
    build: &PackageName,
    path: &str,
) -> Result<bool> {
    let (script, name) = match manager {
        PackageManager::Apt => (VERIFY_DEB, build.to_string()),
        _ => (VERIFY_RPM, rpm::with_epoch(build)),
    };
    host.record_progress();

    let out = host
        .run_command(&["sh", "-c", script, "sh", path, &name])
        .await?;
    if !out.success() {
        tracing::warn!("ignoring {path}, which is damaged or differs from the installed package");
    }
    Ok(out.success())
}

fn download_command(
    host: &HostAccess,
    manager: PackageManager,
    directory: &str,
    builds: &BTreeSet<PackageName>,
) -> Result<Vec<String>> {
    let (mut argv, argument): (_, fn(&PackageName) -> String) = match manager {
        PackageManager::Apt => {
            let command = ["env", "-C", directory, "apt-get", "-q", "download"];
            (command.map(str::to_owned).to_vec(), ToString::to_string)
        }
        PackageManager::Zypper => (
            zypper::zypper_command(&["--no-refresh", "--pkg-cache-dir", directory, "download"]),
            zypper::capability,
        ),
        _ => (
            dnf::redownload_command(manager, host, directory)?,
            rpm::with_epoch,
        ),
    };
    argv.extend(builds.iter().map(argument));
    Ok(argv)
}
