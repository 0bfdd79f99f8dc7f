//! rpm(8): what is installed, and how its packages are named.

use std::collections::BTreeSet;

use engine::{Error, Result};
use updates::PackageName;

use crate::output::{by_name, check_output};
use crate::{HostAccess, PackageChange, PackageTransaction};

/// Folder of packages that are being installed, in case that is interrupted.
const KEPT: &str = "/var/cache/smartup/packages";

/// Folders where downloaded packages are.
const CACHES: [&str; 5] = [
    KEPT,
    "/var/cache/dnf",
    "/var/cache/libdnf5",
    "/var/cache/yum",
    "/var/cache/zypp/packages",
];

/// A package's name; `evr` may have an epoch before its version. rpm takes no epoch for 0.
pub(crate) fn package_name(name: &str, evr: &str, arch: &str) -> Option<PackageName> {
    let evr = evr.strip_prefix("0:").unwrap_or(evr);
    format!("{name}-{evr}.{arch}").parse().ok()
}

/// Name that rpm, dnf and zypper take in any place: always with the epoch, which is 0 if there is
/// none.
pub(crate) fn with_epoch(package: &PackageName) -> String {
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

pub(crate) async fn installed_packages(host: &HostAccess) -> Result<BTreeSet<PackageName>> {
    packages_below(host, "/").await
}

/// All that is installed in the system below `root`.
pub(crate) async fn packages_below(host: &HostAccess, root: &str) -> Result<BTreeSet<PackageName>> {
    let out = host
        .run_command(&[
            "rpm",
            "--root",
            root,
            "-qa",
            "--qf",
            "%{NAME}\\t%{EPOCHNUM}:%{VERSION}-%{RELEASE}\\t%{ARCH}\\n",
        ])
        .await?;
    check_output("list installed packages", &out)?;
    // keys of signatures are packages there, without an architecture
    Ok(out.stdout.lines().filter_map(parse_line).collect())
}

fn parse_line(line: &str) -> Option<PackageName> {
    let mut fields = line.split('\t');
    package_name(fields.next()?, fields.next()?, fields.next()?)
}

fn arch_of(package: &PackageName) -> String {
    let text = package.to_string();
    text.rsplit('.').next().unwrap_or_default().to_owned()
}

/// Returns the names of the packages that have several builds of one architecture installed, which
/// indicates an interrupted transaction. Kernels and kernel modules are exempt.
pub(crate) async fn unclean_packages(host: &HostAccess) -> Result<Vec<String>> {
    let installed = installed_packages(host).await?;
    Ok(by_name(&installed)
        .into_iter()
        .filter(|(name, builds)| {
            let architectures: BTreeSet<_> = builds.iter().copied().map(arch_of).collect();
            architectures.len() < builds.len() && !allows_several_builds(name)
        })
        .map(|(name, _)| name.to_owned())
        .collect())
}

fn allows_several_builds(name: &str) -> bool {
    name.contains("kernel") || name.contains("-kmp-") || name.starts_with("kmod-")
}

/// True if the package is installed for another architecture only.
pub(crate) fn changes_architecture(installed: &BTreeSet<PackageName>, to: &PackageName) -> bool {
    replaced_build(installed, to).is_some_and(|from| arch_of(&from) != arch_of(to))
}

/// The installed build of the package that `to` takes the place of: of the same architecture, or
/// the only one.
pub(crate) fn replaced_build(
    installed: &BTreeSet<PackageName>,
    to: &PackageName,
) -> Option<PackageName> {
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

/// Changes of a transaction that was killed whose packages are there twice: the new build was
/// installed, and the old one not yet removed.
fn duplicate_builds<'a>(
    installed: &BTreeSet<PackageName>,
    interrupted: Option<&'a PackageTransaction>,
) -> Vec<&'a PackageChange> {
    let changes = interrupted.into_iter().flat_map(|t| &t.changes);
    changes
        .filter(|change| has_both_builds(installed, change))
        .collect()
}

/// New packages of a transaction that was killed before it had removed all that is replaced under
/// another name. Without those that are beside other builds, as kernels are.
fn unfinished_successors<'a>(
    installed: &BTreeSet<PackageName>,
    interrupted: &'a PackageTransaction,
) -> Vec<&'a PackageName> {
    if interrupted.removed.is_disjoint(installed) {
        return Vec::new();
    }
    let names = by_name(installed);
    let new = interrupted.changes.iter().filter(|c| c.from.is_none());
    new.map(|change| &change.to)
        .filter(|to| names.get(to.name()).is_some_and(|builds| *builds == [*to]))
        .collect()
}

/// Builds that a transaction that was killed has not reached. Without those that go beside other
/// builds, as kernels do: `rpm -U` would remove these.
fn pending_builds<'a>(
    installed: &BTreeSet<PackageName>,
    interrupted: Option<&'a PackageTransaction>,
) -> Vec<&'a PackageName> {
    let names = by_name(installed);
    let changes = interrupted.into_iter().flat_map(|t| &t.changes);
    changes
        .filter(|change| match &change.from {
            Some(from) => installed.contains(from) && !installed.contains(&change.to),
            None => !names.contains_key(change.to.name()),
        })
        .map(|change| &change.to)
        .collect()
}

/// True if the builds from before and after the change are both installed.
fn has_both_builds(installed: &BTreeSet<PackageName>, change: &PackageChange) -> bool {
    let from = change.from.as_ref();
    installed.contains(&change.to) && from.is_some_and(|from| installed.contains(from))
}

/// Keeps the downloaded packages of a transaction for [`recover_transaction`]. For package managers
/// that delete each as soon as it is unpacked, before its scripts have run.
pub(crate) async fn keep_files(host: &HostAccess, transaction: &PackageTransaction) -> Result<()> {
    let files = cached_files(host, transaction.packages()).await?;
    let folder = ["mkdir", "-p", KEPT];
    check_output(
        "create the package recovery directory",
        &host.run_command(&folder).await?,
    )?;
    if files.is_empty() {
        return Ok(());
    }
    let link = ["ln", "-f", "-t", KEPT].map(str::to_owned);
    let argv: Vec<_> = link.into_iter().chain(files).collect();
    check_output(
        "save the downloaded packages for recovery",
        &host.run_command(&argv).await?,
    )
}

/// Forgets what [`keep_files`] has kept.
pub(crate) async fn forget_files(host: &HostAccess) -> Result<()> {
    let out = host.run_command(&["rm", "-rf", KEPT]).await?;
    check_output("remove the package recovery directory", &out)
}

/// Mends what a package manager that was killed has left behind. By rpm itself: the repositories
/// may have other builds by now, which no package manager takes for the one that is installed.
pub(crate) async fn recover_transaction(
    host: &HostAccess,
    interrupted: Option<&PackageTransaction>,
) -> Result<()> {
    let there = installed_packages(host).await?;
    let twice = duplicate_builds(&there, interrupted)
        .into_iter()
        .map(|change| &change.to);
    let successors = interrupted
        .into_iter()
        .flat_map(|t| unfinished_successors(&there, t));
    let unfinished: Vec<_> = twice.chain(successors).collect();
    let mut files = cached_files(host, unfinished.into_iter()).await?;
    let again = ["rpm", "-U", "--replacepkgs"].map(str::to_owned);
    let test = [&again[..], &["--test".to_owned()], &files].concat();
    // a package that was not reached yet needs an old build, which is gone or is to go
    if unmet_dependencies(host, &there, interrupted)
        .await?
        .is_some()
        || (!files.is_empty() && !host.run_command(&test).await?.success())
    {
        let rest = pending_builds(&there, interrupted);
        files.extend(cached_files(host, rest.into_iter()).await?);
    }
    if !files.is_empty() {
        // the new build once more, with its scripts, and the old one away
        let out = host.run_command(&[&again[..], &files].concat()).await?;
        if !out.success() {
            tracing::warn!(
                "cannot reinstall the packages of the interrupted transaction: {}",
                out.last_lines(3)
            );
        }
    }
    let there = installed_packages(host).await?;
    let left = duplicate_builds(&there, interrupted);
    for older in left.iter().filter_map(|change| change.from.as_ref()) {
        let name = with_epoch(older);
        let removed = host.run_command(&["rpm", "-e", &name]).await?;
        if !removed.success() {
            // its script fails: it would each time
            let out = host.run_command(&["rpm", "-e", "--nopreun", &name]).await?;
            check_output("remove a duplicate package", &out)?;
        }
    }
    if interrupted.is_some()
        && let Some(unmet) =
            unmet_dependencies(host, &installed_packages(host).await?, interrupted).await?
    {
        let what = format!("cannot repair unmet package dependencies: {unmet}");
        return Err(Error::failed(what)
            .hint("run `rpm -Va --nofiles` on the host to list the unmet dependencies"));
    }
    forget_files(host).await
}

/// rpm's complaint where packages of a transaction that has begun lack what they depend on. zypper
/// may run one rpm for each package, and so leave none twice.
async fn unmet_dependencies(
    host: &HostAccess,
    installed: &BTreeSet<PackageName>,
    interrupted: Option<&PackageTransaction>,
) -> Result<Option<String>> {
    let Some(begun) = interrupted.filter(|t| t.packages().any(|p| installed.contains(p))) else {
        return Ok(None);
    };
    let older = begun.changes.iter().filter_map(|c| c.from.as_ref());
    let builds = older
        .chain(begun.packages())
        .filter(|p| installed.contains(p));
    let verify = ["rpm", "-V", "--nofiles", "--noscripts"].map(str::to_owned);
    let argv: Vec<_> = verify.into_iter().chain(builds.map(with_epoch)).collect();
    let out = host.run_command(&argv).await?;
    Ok(out
        .stdout
        .contains(" is needed by ")
        .then(|| out.last_lines(6)))
}

/// Files that packages were downloaded to, as far as they are still there.
async fn cached_files(
    host: &HostAccess,
    packages: impl Iterator<Item = &PackageName>,
) -> Result<Vec<String>> {
    let names: Vec<String> = packages.map(file_name).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    // folders that are not there are an error of find's, and none of ours
    let find = [&["find"], &CACHES[..], &["-name", "*.rpm"]].concat();
    let out = host.run_command(&find).await?;
    Ok(names
        .iter()
        .filter_map(|name| find_file_path(&out.stdout, name))
        .collect())
}

/// First of the paths, one in a line, whose file has this name.
fn find_file_path(paths: &str, name: &str) -> Option<String> {
    paths
        .lines()
        .find(|path| path.rsplit('/').next() == Some(name))
        .map(str::to_owned)
}

/// `bash-5.2-1.x86_64.rpm`: repositories leave out the epoch.
fn file_name(package: &PackageName) -> String {
    let text = package.to_string();
    let rest = text.strip_prefix(package.name()).unwrap_or_default();
    let version = rest.trim_start_matches('-');
    let version = version.split_once(':').map_or(version, |(_, rest)| rest);
    format!("{}-{version}.rpm", package.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_installed() {
        let all: Vec<_> = include_str!("../fixtures/rpm-installed.txt")
            .lines()
            .filter_map(parse_line)
            .map(|p| p.to_string())
            .collect();
        insta::assert_snapshot!(all.join(" "), @r"lab-stuck-1-1.noarch lab-shell-1-1.noarch lab-needy-1-1.noarch lab-lost-1-1.noarch lab-good-1-1.noarch lab-broken-1-1.noarch lab-base-1-1.noarch");
        assert_eq!(parse_line("gpg-pubkey\t0:fd431d51-4ae0493b\t(none)"), None);
        assert_eq!(
            parse_line("vim\t2:8.0-1\tx86_64").unwrap().to_string(),
            "vim-2:8.0-1.x86_64"
        );
    }

    #[test]
    fn the_build_whose_place_is_taken() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        let there = [
            "glibc-1-1.x86_64",
            "glibc-1-1.i686",
            "tz-1-1.noarch",
            "kernel-1-1.x86_64",
            "kernel-2-1.x86_64",
        ]
        .map(name)
        .into();
        let before = |text: &str| replaced_build(&there, &name(text)).map(|p| p.to_string());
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
        assert!(changes_architecture(&there, &name("tz-2-1.x86_64")));
        assert!(!changes_architecture(&there, &name("glibc-2-1.i686")));
        assert!(!changes_architecture(&there, &name("new-1-1.noarch")));
    }

    #[test]
    fn epochs() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
        assert_eq!(with_epoch(&name("a-b-1-1.noarch")), "a-b-0:1-1.noarch");
        assert_eq!(with_epoch(&name("a-b-3:1-1.noarch")), "a-b-3:1-1.noarch");
        assert_eq!(file_name(&name("a-b-3:1-1.noarch")), "a-b-1-1.noarch.rpm");
        assert_eq!(file_name(&name("a-b-1-1.noarch")), "a-b-1-1.noarch.rpm");
        assert_eq!(
            package_name("a", "0:1-1", "noarch"),
            Some(name("a-1-1.noarch"))
        );
    }

    #[test]
    fn only_what_is_there_in_both_builds_is_there_twice() {
        let name = |text: &str| text.parse::<PackageName>().unwrap();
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
        let there = [
            "a-1-1.noarch",
            "a-2-1.noarch",
            "b-1-1.noarch",
            "kernel-1-1.noarch",
            "kernel-2-1.noarch",
        ]
        .map(name)
        .into();
        assert_eq!(
            duplicate_builds(&there, Some(&transaction)),
            [&change(Some("a-1-1.noarch"), "a-2-1.noarch")]
        );
        assert!(duplicate_builds(&there, None).is_empty());
        assert_eq!(
            BTreeSet::from_iter(pending_builds(&there, Some(&transaction))),
            [&name("b-2-1.noarch"), &name("new-1-1.noarch")].into(),
            "no kernel takes the place of the others"
        );
    }
}
