//! Package operations with pacman(8). smartup keeps separate sync databases. Running only
//! `pacman -Sy` on the host's databases would turn a user's next `pacman -S` into a partial
//! upgrade.

mod effects;
mod listing;
mod manager;
mod relations;
mod scripts;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use system::{Context as _, Error, Machine, Result};
use updates_api::PackageId;

use crate::output::{by_name, check_output, command_error, unexpected_output};
use crate::pacman::relations::PackageRelations;
use crate::prepare::failure_cause::LockHeld;
use crate::prepare::locks::is_open;
use crate::resolve::DryRun;
use crate::rpm::package_name;
use crate::{PackageChange, PackageTransaction, PackageUpgrade};

/// pacman, used by Arch Linux. The repositories offer only the newest build of each package, and
/// packages rarely declare versioned dependencies. All available upgrades must therefore be installed
/// together.
pub(crate) struct Pacman;

/// The lock file that pacman creates while changing packages and removes afterwards.
const LOCK: &str = "/var/lib/pacman/db.lck";
/// The pacman database directory that contains smartup's sync databases. The entry `local` links to
/// the host's database. pacman 7 downloads as an unprivileged user, which needs access to the
/// directory.
const SYNC_DB_PATH: &str = "/var/cache/smartup/pacman";
/// The path of pacman's database of installed packages, which has one directory `NAME-VERSION` per
/// package.
pub(crate) const LOCAL: &str = "/var/lib/pacman/local";

fn pacman_command(arguments: &[&str]) -> Vec<String> {
    ["pacman", "--noconfirm"]
        .iter()
        .chain(arguments)
        .map(|&word| word.to_owned())
        .collect()
}

/// Builds a pacman command line that uses the sync databases in [`SYNC_DB_PATH`].
fn repository_command(arguments: &[&str], names: impl IntoIterator<Item = String>) -> Vec<String> {
    pacman_command(&["--dbpath", SYNC_DB_PATH])
        .into_iter()
        .chain(arguments.iter().map(|&word| word.to_owned()))
        .chain(names)
        .collect()
}

fn package_names(packages: &BTreeSet<PackageId>) -> Vec<String> {
    packages.iter().map(|p| p.name().to_owned()).collect()
}

/// Refreshes smartup's sync databases from all repositories.
async fn refresh_repositories(host: &Machine) -> Result<()> {
    host.fs
        .create_dir_all(SYNC_DB_PATH)
        .context(format!("cannot create directory {SYNC_DB_PATH}"))?;
    let local = Path::new(SYNC_DB_PATH).join("local");
    if host.fs.symlink_metadata(&local).is_err() {
        host.fs
            .symlink(LOCAL, &local)
            .context(format!("cannot create symbolic link {SYNC_DB_PATH}/local"))?;
    }

    remove_stale_lock(host, &format!("{SYNC_DB_PATH}/db.lck"))?;
    check_output(
        "refresh the package repositories",
        &host
            .run_monitored(&repository_command(&["-Sy"], []))
            .await?,
    )
}

fn upgrade_of(info: &PackageInfo<'_>) -> Option<PackageUpgrade> {
    let package = build_from_info(info)?;
    Some(PackageUpgrade {
        package,
        installed: None,
        published: info.get("Build Date").and_then(|text| parse_time(text)),
        download: info.get("Download Size").and_then(|text| parse_size(text)),
        security: None,
        requires: Vec::new(),
    })
}

fn build_from_info(info: &PackageInfo<'_>) -> Option<PackageId> {
    package_name(
        info.get("Name")?,
        info.get("Version")?,
        info.get("Architecture")?,
    )
}

fn relations<'a>(info: &PackageInfo<'a>) -> PackageRelations<'a> {
    let field = |name| info.get(name).copied().unwrap_or_default();
    PackageRelations {
        name: field("Name"),
        version: field("Version"),
        provides: field("Provides"),
        conflicts: field("Conflicts With"),
        replaces: field("Replaces"),
    }
}

/// Returns the output of `pacman -Si`, which describes every package in every repository.
async fn read_repositories(host: &Machine) -> Result<String> {
    let out = host
        .run_monitored(&repository_command(&["-Si"], []))
        .await?;
    check_output("read package metadata", &out)?;
    Ok(out.stdout)
}

/// Returns the output of `pacman -Qi`, which describes every installed package.
async fn read_installed(host: &Machine) -> Result<String> {
    let out = host.run_monitored(&pacman_command(&["-Qi"])).await?;
    check_output("list installed packages", &out)?;

    if let Some(line) = out.stdout.lines().next()
        && parse_infos(&out.stdout).is_empty()
    {
        return Err(unexpected_output("the output of `pacman -Qi`", line));
    }
    Ok(out.stdout)
}

/// Returns a map from each replacement package to the replaced installed package, which has a
/// different name.
async fn list_successors(host: &Machine) -> Result<BTreeMap<PackageId, PackageId>> {
    let all = read_repositories(host).await?;
    let local = read_installed(host).await?;
    let all = parse_infos(&all);
    let local = parse_infos(&local);
    let found = find_successors(host, &all, &local).await?;
    let pairs = found
        .into_iter()
        .filter_map(|(new, old)| Some((build_from_info(new)?, build_from_info(old)?)));
    Ok(pairs.collect())
}

/// Returns the replacements that `pacman -Su` would propose, as pairs of the new package and the
/// installed package. Skips installed packages that match `IgnorePkg`.
async fn find_successors<'a, 'b>(
    host: &Machine,
    all: &'a PackageInfos<'b>,
    local: &'a PackageInfos<'b>,
) -> Result<Vec<(&'a PackageInfo<'b>, &'a PackageInfo<'b>)>> {
    let ignored = host.run_monitored(&["pacman-conf", "IgnorePkg"]).await?;
    let names: BTreeSet<&str> = local.keys().map(|(name, _)| *name).collect();
    let new = all
        .iter()
        .filter(|((name, _), info)| {
            !names.contains(name) && info.get("Replaces").is_some_and(|list| *list != "None")
        })
        .map(|(_, info)| info);

    let mut found = Vec::new();
    for new in new {
        for ((name, _), old) in local {
            if !is_ignored_package(&ignored.stdout, name)
                && relations(new).supersedes(host, &relations(old)).await?
            {
                found.push((new, old));
            }
        }
    }
    Ok(found)
}

/// Returns true if the package name may match an `IgnorePkg` pattern. `patterns` contains one
/// pattern per line.
fn is_ignored_package(patterns: &str, name: &str) -> bool {
    // Only the text before the first wildcard is compared, which errs on the side of ignoring too
    // many packages.
    patterns
        .lines()
        .any(|p| match p.split_once(['*', '?', '[']) {
            Some((prefix, _)) => name.starts_with(prefix),
            None => name == p,
        })
}

async fn read_upgrades(host: &Machine) -> Result<String> {
    let out = host
        .run_monitored(&repository_command(&["-Qu"], []))
        .await?;
    // Exit code 1 with empty output and no error message means that no upgrades are available.
    let has_error = out.stderr.lines().any(|line| line.starts_with("error:"));
    if out.code != Some(1) || !out.stdout.trim().is_empty() || has_error {
        check_output("list available updates", &out)?;
    }

    // An overlooked upgrade would be missing from the listing, and would cause a partial upgrade.
    let is_known = |line: &&str| parse_newer(line.trim_end_matches("[ignored]")).is_some();
    if let Some(line) = out.stdout.lines().find(|line| !is_known(line)) {
        return Err(unexpected_output("the output of `pacman -Qu`", line));
    }
    Ok(out.stdout)
}

async fn omitted_upgrades(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<Vec<String>> {
    let successors = list_successors(host).await?.into_keys();
    let replacing = successors
        .filter(|new| !requested.contains(new))
        .map(|new| new.to_string());
    let mut omitted = other_upgrades(&read_upgrades(host).await?, requested);
    omitted.extend(replacing);
    Ok(omitted)
}

/// Returns the upgrades in the output of `pacman -Qu` that are not in `requested`.
fn other_upgrades(upgrades: &str, requested: &BTreeSet<PackageId>) -> Vec<String> {
    let builds: Vec<String> = requested.iter().map(ToString::to_string).collect();
    upgrades
        .lines()
        .filter_map(parse_newer)
        .map(|(name, _, version)| format!("{name}-{version}"))
        .filter(|build| !contains_build(&builds, build))
        .collect()
}

/// Returns true if `builds` contains `build`. The entries of `builds` end with an architecture, but
/// `build` does not.
fn contains_build(builds: &[String], build: &str) -> bool {
    // The text after the last dot is the architecture.
    builds
        .iter()
        .any(|b| b.rsplit_once('.').is_some_and(|(b, _arch)| b == build))
}

/// Parses a `pacman -Qu` line such as `bash 5.1-1 -> 5.2-1` into the name, the old version and the
/// new version. Returns `None` if the line ends with `[ignored]`, which means that the host's
/// configuration holds the package back.
fn parse_newer(line: &str) -> Option<(&str, &str, &str)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [name, old, "->", new] = words.as_slice() else {
        return None;
    };
    Some((name, old, new))
}

/// The metadata of a pacman package, keyed by field name.
type PackageInfo<'a> = BTreeMap<&'a str, &'a str>;

/// The metadata of several pacman packages, keyed by package name and version.
type PackageInfos<'a> = BTreeMap<(&'a str, &'a str), PackageInfo<'a>>;

/// Parses the package metadata in the output of `pacman -Si` or `pacman -Qi`.
fn parse_infos(output: &str) -> PackageInfos<'_> {
    let blocks = output.split("\n\n").map(|block| {
        block
            .lines()
            .filter_map(|line| line.split_once(" : "))
            .map(|(key, value)| (key.trim(), value.trim()))
            .collect::<BTreeMap<_, _>>()
    });
    blocks
        .filter_map(|block| Some(((*block.get("Name")?, *block.get("Version")?), block)))
        .collect()
}

/// Parses a UTC time in the `%c` format of strftime(3) in the C locale.
fn parse_time(text: &str) -> Option<Timestamp> {
    Offset::UTC
        .to_timestamp(DateTime::strptime("%a %b %d %H:%M:%S %Y", text).ok()?)
        .ok()
}

/// Converts a size such as `1225.00 B` or `12.34 KiB` to bytes. The result is only as precise as
/// the printed value.
fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_once(' ')?;
    let (whole, hundredths) = number.split_once('.').unwrap_or((number, "0"));
    let shift = ["B", "KiB", "MiB", "GiB"].iter().position(|u| *u == unit)? * 10;
    let hundredths: u64 = format!("{hundredths:0<2}").parse().ok()?;
    let bytes = |number: u64| number.checked_mul(1 << shift);
    bytes(whole.parse().ok()?)?.checked_add(bytes(hundredths)? / 100)
}

/// Returns the packages that pacman would install, or the reason why the installation is
/// impossible. `pacman -S --print` does not check for conflicts.
async fn planned_packages(
    host: &Machine,
    requested: &BTreeSet<PackageId>,
) -> Result<std::result::Result<Vec<PackageId>, String>> {
    let out = host
        .run_monitored(&repository_command(
            &["-S", "--print", "--print-format", "%n %v %l"],
            package_names(requested),
        ))
        .await?;

    if out.success() {
        return out
            .stdout
            .lines()
            .filter(|line| !line.starts_with("::"))
            .map(|line| {
                parse_file(line)
                    .ok_or_else(|| unexpected_output("the output of `pacman -S --print`", line))
            })
            .collect::<Result<_>>()
            .map(Ok);
    }

    let impossible = [
        "target not found",
        "unable to satisfy",
        "could not satisfy",
        "conflict",
    ];
    if !impossible
        .iter()
        .any(|pattern| out.stderr.contains(pattern) || out.stdout.contains(pattern))
    {
        return Err(command_error("resolve the package transaction", &out));
    }

    let reasons: Vec<_> = out
        .stderr
        .lines()
        .chain(out.stdout.lines())
        .map(|line| line.trim_start_matches(":: ").trim_start_matches("error: "))
        .filter(|line| impossible.iter().any(|pattern| line.contains(pattern)))
        .take(3)
        .collect();
    Ok(Err(reasons.join("; ")))
}

/// Parses the build from a line such as `bash 5.2-1 https://…/bash-5.2-1-x86_64.pkg.tar.zst`.
fn parse_file(line: &str) -> Option<PackageId> {
    let mut words = line.splitn(3, ' ');
    let name = words.next()?;
    let version = words.next()?;
    let url = words.next()?;
    let file = url.rsplit('/').next()?;
    let arch = file.split(".pkg.tar").next()?.rsplit('-').next()?;
    package_name(name, version, arch)
}

async fn dry_run(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<DryRun> {
    let planned = match planned_packages(host, requested).await? {
        Ok(planned) => planned,
        Err(reason) => return Ok(Err(reason)),
    };

    let local = read_installed(host).await?;
    let local = parse_infos(&local);
    let removed = match find_replaced(host, &planned, &local).await? {
        Ok(removed) => removed,
        Err(reason) => return Ok(Err(reason)),
    };

    // pacman also lists a requested build that is already installed.
    let changes = planned
        .into_iter()
        .map(|to| PackageChange {
            from: installed_build(&local, &to),
            to,
        })
        .filter(|c| c.from.as_ref() != Some(&c.to))
        .collect();
    Ok(Ok(PackageTransaction {
        wanted: requested.clone(),
        changes,
        removed,
    }))
}

fn installed_build(local: &PackageInfos<'_>, to: &PackageId) -> Option<PackageId> {
    let older = local.iter().find(|((name, _), _)| *name == to.name());
    older.and_then(|(_, info)| build_from_info(info))
}

/// Returns the installed packages that the `planned` packages replace. Returns a reason instead if
/// a planned package conflicts with an installed package without replacing that package, because
/// pacman would abort.
async fn find_replaced(
    host: &Machine,
    planned: &[PackageId],
    local: &PackageInfos<'_>,
) -> Result<std::result::Result<BTreeSet<PackageId>, String>> {
    let names: BTreeSet<&str> = planned.iter().map(PackageId::name).collect();
    let mut removed = BTreeSet::new();
    if names.is_empty() {
        return Ok(Ok(removed));
    }

    let arguments = names.iter().map(|&name| name.to_owned());
    let out = host
        .run_monitored(&repository_command(&["-Si"], arguments))
        .await?;
    check_output("read package metadata", &out)?;

    let unchanged = local.iter().filter(|((name, _), _)| !names.contains(name));
    for old in unchanged.map(|(_, info)| info) {
        for new in parse_infos(&out.stdout).values() {
            let new = relations(new);
            let older = relations(old);
            if !new.conflicts_with(host, &older).await? {
                continue;
            }
            if !new.supersedes(host, &older).await? {
                let new = new.name;
                let old = older.name;
                return Ok(Err(format!(
                    "{new} conflicts with the installed package {old}"
                )));
            }
            removed.extend(build_from_info(old));
        }
    }

    Ok(Ok(removed))
}

async fn download_packages(host: &Machine, requested: &BTreeSet<PackageId>) -> Result<()> {
    let argv = repository_command(&["-S", "--downloadonly"], package_names(requested));
    let mut out = host.run_monitored(&argv).await?;
    if !out.success() && out.stdout.contains("is corrupted") {
        // pacman has deleted the corrupted file of an earlier download, so a retry can succeed.
        out = host.run_monitored(&argv).await?;
    }
    check_output("download packages", &out)
}

/// Returns the paths of the package files in the pacman cache. Fails if a file is missing.
async fn cached_files(
    host: &Machine,
    packages: impl Iterator<Item = &PackageId>,
) -> Result<Vec<String>> {
    let conf = host.run_monitored(&["pacman-conf", "CacheDir"]).await?;
    let directories: Vec<&str> = conf
        .stdout
        .lines()
        .chain(["/var/cache/pacman/pkg/"])
        .collect();
    packages
        .map(|package| {
            directories
                .iter()
                .find_map(|directory| cached_file(host, directory, package))
                .ok_or_else(|| Error::failed(format!("{package} is missing from the pacman cache")))
        })
        .collect()
}

/// Finds a package file such as `bash-5.2-1-x86_64.pkg.tar.zst` in a cache directory. Accepts any
/// compression format, and skips signatures and partial downloads.
fn cached_file(host: &Machine, directory: &str, package: &PackageId) -> Option<String> {
    let text = package.to_string();
    let (build, arch) = text.rsplit_once('.')?;
    let prefix = format!("{build}-{arch}.pkg.tar");

    let files = host.fs.entries(directory).ok()?;
    let mut names = files.iter().filter_map(|entry| entry.file_name()?.to_str());
    let ignored_suffixes = [".sig", ".part"];
    let name = names.find(|name| {
        name.starts_with(&prefix) && !ignored_suffixes.iter().any(|end| name.ends_with(end))
    })?;
    Some(
        Path::new(directory)
            .join(name)
            .to_string_lossy()
            .into_owned(),
    )
}

async fn install_transaction(host: &Machine, transaction: &PackageTransaction) -> Result<()> {
    install_with_options(host, &[], transaction).await
}

/// Installs a complete transaction from the pacman cache. `options` are passed to `pacman -U`.
async fn install_with_options(
    host: &Machine,
    options: &[&str],
    transaction: &PackageTransaction,
) -> Result<()> {
    let builds: Vec<_> = transaction.packages().collect();
    // `--ask 4` confirms the prompt to remove a conflicting package.
    let remove: &[&str] = if transaction.removed.is_empty() {
        &[]
    } else {
        &["--ask", "4"]
    };
    install_builds(host, &[options, remove].concat(), &builds).await?;

    let new: Vec<String> = transaction
        .changes
        .iter()
        .filter(|c| c.from.is_none() && !transaction.wanted.contains(&c.to))
        .map(|c| c.to.name().to_owned())
        .collect();
    if new.is_empty() {
        return Ok(());
    }

    let argv: Vec<String> = pacman_command(&["-D", "--asdeps"])
        .into_iter()
        .chain(new)
        .collect();
    check_output(
        "mark packages as dependencies",
        &host.run_monitored(&argv).await?,
    )
}

/// Installs `builds` from the pacman cache.
async fn install_builds(host: &Machine, options: &[&str], builds: &[&PackageId]) -> Result<()> {
    let files = cached_files(host, builds.iter().copied()).await?;

    // stderr is merged into stdout, because only the order of the lines shows which package's
    // script failed.
    let argv: Vec<String> = ["sh", "-c", "exec \"$@\" 2>&1", "sh"]
        .map(str::to_owned)
        .into_iter()
        .chain(pacman_command(&["-U"]))
        .chain(options.iter().map(|&word| word.to_owned()))
        .chain(files)
        .collect();
    let out = host.run_recorded(&argv).await?;
    check_output("install packages", &out)?;

    scripts::check(host, &out, builds).await
}

/// Removes a pacman lock file that no process has open. Returns true if a stale lock was removed,
/// and false if the file does not exist. Fails if a process holds the lock.
fn remove_stale_lock(host: &Machine, lock: &str) -> Result<bool> {
    if !host.fs.exists(lock)? {
        return Ok(false);
    }
    if is_open(host, lock)? {
        return Err(
            Error::failed("cannot use the package manager").because(LockHeld(lock.to_owned()))
        );
    }
    host.fs.remove_file(lock)?;
    Ok(true)
}

async fn recover_database(host: &Machine, interrupted: Option<&PackageTransaction>) -> Result<()> {
    let killed = remove_stale_lock(host, LOCK)?;
    if let Some(transaction) = interrupted
        && (remove_unfinished_entries(host, transaction)?
            || (killed && has_unmet_dependencies(host, transaction).await?))
    {
        // pacman was killed while unpacking a package, or between packages that depend on each
        // other.
        return install_with_options(host, &["--overwrite", "*"], transaction).await;
    }

    let installed = installed_packages(host).await?;
    let names = by_name(&installed);

    // pacman may have been killed after removing the old build and before completing the new build,
    // or before the install script finished.
    let is_incomplete = |c: &&PackageChange| {
        (c.from.is_some() && !names.contains_key(c.to.name()))
            || (killed && installed.contains(&c.to))
    };
    let changes = interrupted
        .into_iter()
        .flat_map(|t| &t.changes)
        .filter(is_incomplete)
        .map(|change| &change.to);

    // The repair uses the cached files, because the repositories may offer a different build by
    // now.
    let builds: Vec<_> = changes.collect();
    if builds.is_empty() {
        return Ok(());
    }
    install_builds(host, &["--overwrite", "*"], &builds).await
}

/// Removes the entries of a transaction from [`LOCAL`] that have no `desc` file. Returns true if
/// any entry was removed. pacman creates the directory before unpacking a package, writes `desc`
/// afterwards, and refuses to install over an unreadable entry.
fn remove_unfinished_entries(host: &Machine, transaction: &PackageTransaction) -> Result<bool> {
    let builds: BTreeSet<String> = transaction
        .packages()
        .filter_map(|package| Some(package.to_string().rsplit_once('.')?.0.to_owned()))
        .collect();
    let mut removed = false;
    for entry in host.fs.entries(LOCAL)? {
        let Some(build) = entry
            .file_name()
            .and_then(|name| builds.get(name.to_str()?))
        else {
            continue;
        };
        if lacks_description(host, &entry) {
            host.fs.remove_dir_all(&entry).context(format!(
                "cannot remove incomplete database entry {LOCAL}/{build}"
            ))?;
            removed = true;
        }
    }
    Ok(removed)
}

/// Returns true if the `desc` file of an entry in [`LOCAL`] is missing or empty.
fn lacks_description(host: &Machine, entry: &Path) -> bool {
    match host.fs.metadata(entry.join("desc")) {
        Ok(description) => description.len() == 0,
        Err(e) => e.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Returns the names of the packages whose installation pacman did not finish.
fn unclean_packages(host: &Machine) -> Result<Vec<String>> {
    let names: BTreeSet<_> = host
        .fs
        .entries(LOCAL)?
        .into_iter()
        .filter(|entry| lacks_description(host, entry))
        // The name of an entry is NAME-VERSION-RELEASE.
        .filter_map(|entry| {
            let build = entry.file_name()?.to_str()?;
            build.rsplitn(3, '-').nth(2).map(str::to_owned)
        })
        .collect();
    Ok(names.into_iter().collect())
}

async fn has_unmet_dependencies(host: &Machine, transaction: &PackageTransaction) -> Result<bool> {
    let out = host.run_monitored(&pacman_command(&["-Dk"])).await?;
    Ok(transaction.packages().any(|p| {
        out.stderr
            .contains(&format!("dependency for '{}'", p.name()))
    }))
}

async fn installed_packages(host: &Machine) -> Result<BTreeSet<PackageId>> {
    // `pacman -Q` does not print the architecture, so `-Qi` is used.
    let all = read_installed(host).await?;
    Ok(parse_infos(&all)
        .values()
        .filter_map(build_from_info)
        .collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::scripted::scripted;

    #[test]
    fn parses_available_upgrades() {
        let infos = parse_infos(include_str!("../../fixtures/pacman-info.txt"));
        let line = |line: &str| {
            let (name, old, new) = parse_newer(line).unwrap();
            let info = &infos[&(name, new)];
            let (time, bytes) = (
                parse_time(info["Build Date"]).unwrap(),
                parse_size(info["Download Size"]).unwrap(),
            );
            format!(
                "{name} {old} {} {time} {bytes}",
                package_name(name, new, info["Architecture"]).unwrap()
            )
        };
        let all: Vec<_> = include_str!("../../fixtures/pacman-upgrades.txt")
            .lines()
            .map(line)
            .collect();
        insta::assert_snapshot!(all.join("\n"), @r"
        lab-base 1-1 lab-base-2-1.any 2026-11-21T15:25:03Z 1206
        lab-broken 1-1 lab-broken-2-1.any 2026-11-21T15:25:18Z 1338
        lab-good 1-1 lab-good-2-1.any 2026-11-21T15:24:55Z 1224
        lab-lost 1-1 lab-lost-2-1.any 2026-11-21T15:25:12Z 1230
        lab-needy 1-1 lab-needy-2-1.any 2026-11-21T15:25:06Z 1228
        lab-stuck 1-1 lab-stuck-2-1.any 2026-11-21T15:25:24Z 1368
        ");
        assert_eq!(parse_newer("linux 6.6.1-1 -> 6.6.2-1 [ignored]"), None);
    }

    #[test]
    fn lists_upgrades_that_a_partial_upgrade_omits() {
        let requested = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        let upgrades =
            "bash 5.1-1 -> 5.2.1-1\nlinux 6.6.1-1 -> 6.6.2-1 [ignored]\nvim 9-1 -> 1:9.1-1\n";
        assert_eq!(
            other_upgrades(upgrades, &requested(&["bash-5.2.1-1.x86_64"])),
            ["vim-1:9.1-1"]
        );
        assert_eq!(
            other_upgrades(
                upgrades,
                &requested(&["bash-5.2-1.x86_64", "vim-1:9.1-1.any"])
            ),
            ["bash-5.2.1-1"],
            "a different build was requested"
        );
        assert!(
            other_upgrades(
                upgrades,
                &requested(&["bash-5.2.1-1.x86_64", "new-1-1.any", "vim-1:9.1-1.x86_64"])
            )
            .is_empty()
        );
    }

    #[test]
    fn attributes_script_failures_to_their_step() {
        let failed = "command failed to execute correctly";
        let output = format!(
            "upgrading a...\nupgrading b...\nremoving old files...\nerror: {failed}\n\
             upgrading c...\n(1/1) Reloading units...\nerror: {failed}\n"
        );
        assert_eq!(
            scripts::script_failures(&output),
            ["upgrading b", "Reloading units"].map(|step| format!("{step}: {failed}"))
        );
    }

    #[test]
    fn parses_sizes_and_times() {
        assert_eq!(
            [
                "1225.00 B",
                "1.50 KiB",
                "2.00 MiB",
                "1 XB",
                "18446744073709551615.00 GiB"
            ]
            .map(parse_size),
            [Some(1225), Some(1536), Some(2 << 20), None, None]
        );
        assert_eq!(
            parse_time("Fri Mar  1 04:05:06 2024").unwrap().to_string(),
            "2024-03-01T04:05:06Z"
        );
        assert_eq!(parse_time("yesterday"), None);
    }

    #[test]
    fn parses_planned_packages_and_finds_cached_files() {
        let all: Vec<_> = include_str!("../../fixtures/pacman-install.txt")
            .lines()
            .filter(|line| !line.starts_with("::"))
            .map(|line| parse_file(line).unwrap().to_string())
            .collect();
        insta::assert_snapshot!(all.join("\n"), @r"
        lab-extra-2-1.any
        lab-good-2-1.any
        lab-base-2-1.any
        lab-needy-2-1.any
        ");
        let line = "gcc-libs 1:13.2.1+r3-4 https://mirror/core/os/x86_64/gcc-libs-1:13.2.1+r3-4-x86_64.pkg.tar.zst";
        let package = parse_file(line).unwrap();
        assert_eq!(package.to_string(), "gcc-libs-1:13.2.1+r3-4.x86_64");

        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let file = "gcc-libs-1:13.2.1+r3-4-x86_64.pkg.tar.zst";
        fs::write(root.path().join(format!("{file}.sig")), "").unwrap();
        fs::write(root.path().join(format!("{file}.part")), "").unwrap();
        assert_eq!(cached_file(&host, "/", &package), None);
        fs::write(root.path().join(file), "").unwrap();
        assert_eq!(cached_file(&host, "/", &package), Some(format!("/{file}")));
    }

    #[test]
    fn removes_a_lock_only_if_no_process_holds_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db.lck");
        let text = path.to_string_lossy();
        let host = Machine::local();
        assert!(!remove_stale_lock(&host, &text).unwrap());

        // If this process opened the file, the child of another test could inherit the descriptor.
        let mut holder = std::process::Command::new("sh")
            .args(["-c", r#"exec 3> "$0"; echo; read -r line"#, &text])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(remove_stale_lock(&host, &text).is_err() && path.exists());

        // Waiting closes the standard input.
        holder.wait().unwrap();
        assert!(remove_stale_lock(&host, &text).unwrap() && !path.exists());
    }

    #[tokio::test]
    async fn an_error_is_not_an_empty_list_of_upgrades() {
        for (level, is_ok) in [("warning", true), ("error", false)] {
            let root = tempfile::tempdir().unwrap();
            let script = format!("echo '{level}: database' >&2; exit 1");
            let host = scripted(root.path(), &[("pacman", script.as_str())]);
            assert_eq!(read_upgrades(&host).await.is_ok(), is_ok, "{level}");
        }
    }

    #[tokio::test]
    async fn unrecognized_packages_and_upgrades_are_errors() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[("pacman", "echo 'bash: 5.1-1 to 5.2-1'")]);
        assert!(read_installed(&host).await.is_err());
        assert!(read_upgrades(&host).await.is_err());
    }
}
