//! The code that dnf, yum and zypper share. Queries and repairs the rpm(8) database, and formats rpm
//! package names.

pub(crate) mod advisories;
mod capability;
pub(crate) mod catalog;
pub(crate) mod effects;
pub(crate) mod frontend;
pub(crate) mod listing;
mod rollback;
pub(crate) mod scripts;
mod vendors;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use system::{Context as _, Error, Machine, Result};
use updates_api::PackageId;

use crate::output::{by_name, check_output, query_owners, split_build, unexpected_output};
use crate::prepare::locks::first_locked;
use crate::prepare::store::{link_or_copy, rpm_file_name};
use crate::{CacheDirectory, PackageChange, PackageTransaction};

/// The possible paths of the database. The SQLite database writes to a write-ahead log first.
pub(crate) const DATABASES: [&str; 8] = [
    "/var/lib/rpm/Packages",
    "/var/lib/rpm/Packages.db",
    "/var/lib/rpm/rpmdb.sqlite",
    "/var/lib/rpm/rpmdb.sqlite-wal",
    "/usr/lib/sysimage/rpm/Packages",
    "/usr/lib/sysimage/rpm/Packages.db",
    "/usr/lib/sysimage/rpm/rpmdb.sqlite",
    "/usr/lib/sysimage/rpm/rpmdb.sqlite-wal",
];

/// The transaction locks of rpm and dnf 5. dnf and zypper wait for their other locks themselves.
const LOCKS: [&str; 3] = [
    "/var/lib/rpm/.rpm.lock",
    "/usr/lib/sysimage/rpm/.rpm.lock",
    "/run/dnf/rpmtransaction.lock",
];

/// The directory that keeps the package files of a running installation, for recovery after an
/// interruption.
const RECOVERY_DIRECTORY: &str = "/var/cache/smartup/packages";

/// The directories that can contain downloaded rpm files.
const CACHES: [&str; 5] = [
    RECOVERY_DIRECTORY,
    "/var/cache/dnf",
    "/var/cache/libdnf5",
    "/var/cache/yum",
    "/var/cache/zypp/packages",
];

/// Builds a [`PackageId`] from the rpm name, `[epoch:]version-release` and the architecture.
/// Omits epoch 0, which rpm treats as equal to no epoch. Returns `None` if the result is not a
/// valid name.
pub(crate) fn package_name(name: &str, evr: &str, arch: &str) -> Option<PackageId> {
    let evr = evr.strip_prefix("0:").unwrap_or(evr);
    format!("{name}-{evr}.{arch}").parse().ok()
}

/// Formats an rpm package build with an explicit epoch, which defaults to 0. rpm, dnf and zypper
/// accept this format in every context.
pub(crate) fn with_epoch(package: &PackageId) -> String {
    let text = package.to_string();
    let evr = text
        .strip_prefix(package.name())
        .and_then(|rest| rest.strip_prefix('-'))
        .unwrap_or_default();
    if evr.contains(':') {
        text
    } else {
        format!("{}-0:{evr}", package.name())
    }
}

pub(crate) async fn installed_packages(host: &Machine) -> Result<BTreeSet<PackageId>> {
    let out = host
        .run_monitored(&[
            "rpm",
            "-qa",
            "--qf",
            "%{NAME}\\t%{EPOCHNUM}:%{VERSION}-%{RELEASE}\\t%{ARCH}\\n",
        ])
        .await?;
    check_output("list installed packages", &out)?;
    parse_installed(&out.stdout)
}

fn parse_installed(output: &str) -> Result<BTreeSet<PackageId>> {
    let mut installed = BTreeSet::new();
    for line in output.lines() {
        let [name, version, arch] = line.split('\t').collect::<Vec<_>>()[..] else {
            return Err(unexpected_output("the output of `rpm -qa`", line));
        };
        // rpm lists signing keys as packages without a valid architecture.
        installed.extend(package_name(name, version, arch));
    }
    Ok(installed)
}

/// Returns the name of the source package for the name of each installed package.
pub(crate) async fn source_names(host: &Machine) -> Result<BTreeMap<String, String>> {
    let query = ["rpm", "-qa", "--qf", "%{NAME} %{SOURCERPM}\\n"];
    let out = host.run_monitored(&query).await?;
    check_output("list installed packages", &out)?;

    // The file name of a source package is `NAME-VERSION-RELEASE.src.rpm`.
    let parse = |line: &str| {
        let (name, file) = line.split_once(' ')?;
        Some((name.to_owned(), file.rsplitn(3, '-').nth(2)?.to_owned()))
    };
    Ok(out.stdout.lines().filter_map(parse).collect())
}

pub(crate) fn arch_of(package: &PackageId) -> String {
    let text = package.to_string();
    text.rsplit('.').next().unwrap_or_default().to_owned()
}

/// Returns the names of the packages that have several builds of one architecture installed, which
/// indicates an interrupted transaction. Kernels, kernel modules and other install-only packages
/// are exempt.
pub(crate) async fn unclean_packages(host: &Machine) -> Result<Vec<String>> {
    let installed = installed_packages(host).await?;

    let mut unclean = Vec::new();
    for (name, builds) in by_name(&installed) {
        let architectures: BTreeSet<_> = builds.iter().copied().map(arch_of).collect();
        if architectures.len() < builds.len() && !allows_several_builds(host, name).await? {
            unclean.push(name.to_owned());
        }
    }
    Ok(unclean)
}

async fn allows_several_builds(host: &Machine, name: &str) -> Result<bool> {
    if name.contains("kernel") || name.contains("-kmp-") || name.starts_with("kmod-") {
        return Ok(true);
    }

    let out = host
        .run_monitored(&["rpm", "-q", "--provides", name])
        .await?;
    check_output("list the capabilities of a package", &out)?;
    Ok(out.stdout.lines().any(capability::marks_install_only))
}

/// Returns true if the build `to` would replace an installed build of a different architecture.
pub(crate) fn changes_architecture(installed: &BTreeSet<PackageId>, to: &PackageId) -> bool {
    replaced_build(installed, to).is_some_and(|from| arch_of(&from) != arch_of(to))
}

/// Returns the installed build that `to` replaces: the only build of the same architecture, or else
/// the only build of the package. Returns `None` if there is no unique match.
pub(crate) fn replaced_build(installed: &BTreeSet<PackageId>, to: &PackageId) -> Option<PackageId> {
    let names = by_name(installed);
    let builds = names.get(to.name())?;
    let same: Vec<_> = builds
        .iter()
        .filter(|p| arch_of(p) == arch_of(to))
        .collect();
    match (same.as_slice(), builds.as_slice()) {
        ([one], _) => Some((**one).clone()),
        (_, [one]) => Some((*one).clone()),
        _ => None,
    }
}

/// Returns the changes of an interrupted transaction for which the new build was installed, but the
/// old build was not removed yet.
fn duplicate_builds<'a>(
    installed: &BTreeSet<PackageId>,
    interrupted: Option<&'a PackageTransaction>,
) -> Vec<&'a PackageChange> {
    interrupted
        .into_iter()
        .flat_map(|t| &t.changes)
        .filter(|change| has_both_builds(installed, change))
        .collect()
}

/// Returns the newly installed packages of a transaction that was interrupted before all obsoleted
/// packages were removed. Omits packages that have several builds installed, such as kernels.
fn unfinished_successors<'a>(
    installed: &BTreeSet<PackageId>,
    interrupted: &'a PackageTransaction,
) -> Vec<&'a PackageId> {
    if interrupted.removed.is_disjoint(installed) {
        return Vec::new();
    }
    let names = by_name(installed);
    interrupted
        .changes
        .iter()
        .filter(|c| c.from.is_none())
        .map(|change| &change.to)
        .filter(|to| names.get(to.name()).is_some_and(|builds| *builds == [*to]))
        .collect()
}

/// Returns the builds that an interrupted transaction has not installed yet. Omits builds that are
/// installed next to other builds, such as kernels, because `rpm -U` would remove the other builds.
fn pending_builds<'a>(
    installed: &BTreeSet<PackageId>,
    interrupted: Option<&'a PackageTransaction>,
) -> Vec<&'a PackageId> {
    let names = by_name(installed);
    interrupted
        .into_iter()
        .flat_map(|t| &t.changes)
        .filter(|change| match &change.from {
            Some(from) => installed.contains(from) && !installed.contains(&change.to),
            None => !names.contains_key(change.to.name()),
        })
        .map(|change| &change.to)
        .collect()
}

/// Returns true if both the old build and the new build of a package change are installed.
fn has_both_builds(installed: &BTreeSet<PackageId>, change: &PackageChange) -> bool {
    let from = change.from.as_ref();
    installed.contains(&change.to) && from.is_some_and(|from| installed.contains(from))
}

/// Saves the downloaded packages of a transaction for [`recover_transaction`]. Some
/// package managers delete each file right after unpacking, before the package scripts have run.
pub(crate) async fn save_recovery_files(
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<()> {
    let files = cached_files(host, transaction.packages()).await?;

    let directory = ["mkdir", "-p", RECOVERY_DIRECTORY];
    check_output(
        "create the package recovery directory",
        &host.run_monitored(&directory).await?,
    )?;

    for file in files.iter().map(Path::new) {
        let target = Path::new(RECOVERY_DIRECTORY).join(file.file_name().unwrap_or_default());
        link_or_copy(host, file, &target)
            .context(format!("cannot save {} for recovery", file.display()))?;
    }
    Ok(())
}

pub(crate) async fn remove_recovery_files(host: &Machine) -> Result<()> {
    let out = host
        .run_monitored(&["rm", "-rf", RECOVERY_DIRECTORY])
        .await?;
    check_output("remove the package recovery directory", &out)
}

/// Repairs the rpm database after a package manager was killed. Uses rpm directly, because the
/// repositories may offer different builds by now, and a package manager cannot reinstall the
/// installed build from a different build.
pub(crate) async fn recover_transaction(
    host: &Machine,
    interrupted: Option<&PackageTransaction>,
) -> Result<()> {
    let installed = installed_packages(host).await?;
    let duplicates = duplicate_builds(&installed, interrupted)
        .into_iter()
        .map(|change| &change.to);
    let successors = interrupted
        .into_iter()
        .flat_map(|t| unfinished_successors(&installed, t));
    let unfinished: Vec<_> = duplicates.chain(successors).collect();
    let mut files = cached_files(host, unfinished.into_iter()).await?;

    let reinstall = ["rpm", "-U", "--replacepkgs"].map(str::to_owned);
    let test = [&reinstall[..], &["--test".to_owned()], &files].concat();
    // A package that was not upgraded yet depends on an old build that is already removed or is
    // about to be removed.
    if unmet_dependencies(host, &installed, interrupted)
        .await?
        .is_some()
        || (!files.is_empty() && !host.run_monitored(&test).await?.success())
    {
        let pending = pending_builds(&installed, interrupted);
        files.extend(cached_files(host, pending.into_iter()).await?);
    }

    if !files.is_empty() {
        // This reinstalls the new builds, runs their scripts and removes the old builds.
        let out = host
            .run_monitored(&[&reinstall[..], &files].concat())
            .await?;
        if !out.success() {
            tracing::warn!(
                "cannot reinstall the packages of the interrupted transaction: {}",
                out.last_lines(3)
            );
        }
        if let Some(transaction) = interrupted
            && let Err(e) = scripts::check(host, &out, transaction).await
        {
            tracing::warn!("{}", e.chain());
        }
    }

    let installed = installed_packages(host).await?;
    let remaining = duplicate_builds(&installed, interrupted);
    for older in remaining.iter().filter_map(|change| change.from.as_ref()) {
        let name = with_epoch(older);
        let removed = host.run_monitored(&["rpm", "-e", &name]).await?;
        if !removed.success() {
            // The `%preun` script fails and would fail on every retry, so the script is skipped.
            let out = host
                .run_monitored(&["rpm", "-e", "--nopreun", &name])
                .await?;
            check_output("remove a duplicate package", &out)?;
        }
    }

    if interrupted.is_some()
        && let Some(unmet) =
            unmet_dependencies(host, &installed_packages(host).await?, interrupted).await?
    {
        let message = format!("cannot repair unmet package dependencies: {unmet}");
        return Err(Error::failed(message)
            .hint("run `rpm -Va --nofiles` on the host to list the unmet dependencies"));
    }

    remove_recovery_files(host).await
}

/// Returns the rpm error message if packages of a partially applied transaction have unmet
/// dependencies. zypper can run a separate rpm process for each package, so an interruption does
/// not always leave duplicate builds.
async fn unmet_dependencies(
    host: &Machine,
    installed: &BTreeSet<PackageId>,
    interrupted: Option<&PackageTransaction>,
) -> Result<Option<String>> {
    let Some(started) = interrupted.filter(|t| t.packages().any(|p| installed.contains(p))) else {
        return Ok(None);
    };
    let older = started.changes.iter().filter_map(|c| c.from.as_ref());
    let builds = older
        .chain(started.packages())
        .filter(|p| installed.contains(p));

    let verify = ["rpm", "-V", "--nofiles", "--noscripts"].map(str::to_owned);
    let argv: Vec<_> = verify.into_iter().chain(builds.map(with_epoch)).collect();
    let out = host.run_monitored(&argv).await?;
    Ok(out
        .stdout
        .contains(" is needed by ")
        .then(|| out.last_lines(6)))
}

/// Returns the paths of the downloaded rpm files of the given packages. Skips packages whose file
/// no longer exists.
async fn cached_files(
    host: &Machine,
    packages: impl Iterator<Item = &PackageId>,
) -> Result<Vec<String>> {
    let names: Vec<String> = packages.map(rpm_file_name).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    // The exit code is ignored, because `find` fails if any of the directories does not exist.
    let find = [&["find"], &CACHES[..], &["-name", "*.rpm"]].concat();
    let out = host.run_monitored(&find).await?;
    Ok(names
        .iter()
        .filter_map(|name| find_file_path(&out.stdout, name))
        .collect())
}

/// Returns the first path with the given file name. `paths` contains one path per line.
fn find_file_path(paths: &str, name: &str) -> Option<String> {
    paths
        .lines()
        .find(|path| path.rsplit('/').next() == Some(name))
        .map(str::to_owned)
}

/// Describes the download cache at `path`. yum has the most levels:
/// `ARCH/RELEASE/REPOSITORY/packages`.
pub(crate) fn cache_at(path: &str) -> Vec<CacheDirectory> {
    vec![CacheDirectory {
        path: path.to_owned(),
        depth: 4,
    }]
}

/// Parses the name and the version from a file name such as `bash-5.2-1.x86_64.rpm`.
pub(crate) fn parse_file_name(file: &str) -> Option<(String, String)> {
    let (build, _arch) = file.strip_suffix(".rpm")?.rsplit_once('.')?;
    split_build(build)
}

pub(crate) fn held_lock(host: &Machine) -> Result<Option<&'static str>> {
    first_locked(host, &LOCKS)
}

/// Returns the `installed` builds that contain any of the `paths`.
pub(crate) async fn owners(
    host: &Machine,
    paths: &BTreeSet<&str>,
    installed: &BTreeSet<PackageId>,
) -> Result<Vec<PackageId>> {
    let command = [
        "rpm",
        "-qf",
        "--qf",
        "%{NAME}=%{VERSION}-%{RELEASE}.%{ARCH}\\n",
    ];
    query_owners(host, &command, paths, installed).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_installed_packages() {
        let all: Vec<_> = parse_installed(include_str!("../../fixtures/rpm-installed.txt"))
            .unwrap()
            .into_iter()
            .map(|p| p.to_string())
            .collect();
        insta::assert_snapshot!(all.join(" "), @r"lab-base-1-1.noarch lab-broken-1-1.noarch lab-good-1-1.noarch lab-lost-1-1.noarch lab-needy-1-1.noarch lab-shell-1-1.noarch lab-stuck-1-1.noarch");
        let parse_line = |line| parse_installed(line).unwrap().pop_first();
        assert_eq!(parse_line("gpg-pubkey\t0:fd431d51-4ae0493b\t(none)"), None);
        assert_eq!(
            parse_line("vim\t2:8.0-1\tx86_64").unwrap().to_string(),
            "vim-2:8.0-1.x86_64"
        );
    }

    #[test]
    fn finds_the_replaced_build() {
        let name = |text: &str| text.parse::<PackageId>().unwrap();
        let installed = [
            "glibc-1-1.x86_64",
            "glibc-1-1.i686",
            "tz-1-1.noarch",
            "kernel-1-1.x86_64",
            "kernel-2-1.x86_64",
        ]
        .map(name)
        .into();
        let before = |text: &str| replaced_build(&installed, &name(text)).map(|p| p.to_string());
        assert_eq!(before("glibc-2-1.i686").as_deref(), Some("glibc-1-1.i686"));
        assert_eq!(
            before("tz-2-1.x86_64").as_deref(),
            Some("tz-1-1.noarch"),
            "the architecture has changed"
        );
        assert_eq!(
            before("kernel-3-1.x86_64"),
            None,
            "installed in addition to the other kernels"
        );
        assert_eq!(before("new-1-1.noarch"), None);
        assert!(changes_architecture(&installed, &name("tz-2-1.x86_64")));
        assert!(!changes_architecture(&installed, &name("glibc-2-1.i686")));
        assert!(!changes_architecture(&installed, &name("new-1-1.noarch")));
    }

    #[test]
    fn formats_names_with_and_without_epoch() {
        let name = |text: &str| text.parse::<PackageId>().unwrap();
        assert_eq!(with_epoch(&name("a-b-1-1.noarch")), "a-b-0:1-1.noarch");
        assert_eq!(with_epoch(&name("a-b-3:1-1.noarch")), "a-b-3:1-1.noarch");
        assert_eq!(
            rpm_file_name(&name("a-b-3:1-1.noarch")),
            "a-b-1-1.noarch.rpm"
        );
        assert_eq!(rpm_file_name(&name("a-b-1-1.noarch")), "a-b-1-1.noarch.rpm");
        assert_eq!(
            package_name("a", "0:1-1", "noarch"),
            Some(name("a-1-1.noarch"))
        );
    }

    #[test]
    fn finds_duplicate_and_pending_builds() {
        let name = |text: &str| text.parse::<PackageId>().unwrap();
        let change = |from: Option<&str>, to| PackageChange {
            from: from.map(name),
            to: name(to),
        };
        let changes = [
            change(Some("a-1-1.noarch"), "a-2-1.noarch"),
            change(Some("b-1-1.noarch"), "b-2-1.noarch"),
            change(None, "kernel-2-1.noarch"),
            change(None, "kernel-3-1.noarch"),
            change(None, "new-1-1.noarch"),
        ];
        let transaction = PackageTransaction {
            changes: changes.into(),
            ..PackageTransaction::default()
        };
        let installed = [
            "a-1-1.noarch",
            "a-2-1.noarch",
            "b-1-1.noarch",
            "kernel-1-1.noarch",
            "kernel-2-1.noarch",
        ]
        .map(name)
        .into();
        assert_eq!(
            duplicate_builds(&installed, Some(&transaction)),
            [&change(Some("a-1-1.noarch"), "a-2-1.noarch")]
        );
        assert!(duplicate_builds(&installed, None).is_empty());
        assert_eq!(
            BTreeSet::from_iter(pending_builds(&installed, Some(&transaction))),
            [&name("b-2-1.noarch"), &name("new-1-1.noarch")].into(),
            "a new kernel must not replace the installed kernels"
        );
    }

    #[test]
    fn an_unrecognized_installed_package_is_an_error() {
        assert!(parse_installed("bash-5.2-1.x86_64\n").is_err());
    }
}
