//! pacman(8). Its databases of what the repositories have are kept apart from the host's own:
//! `pacman -Sy` alone on the host's would make the next `pacman -S` of anybody's a partial upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use engine::{Context as _, Error, Result, folder_entries};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use updates::{PackageName, UpdateImpact};

use crate::output::{by_name, check_output, command_error, unexpected_output};
use crate::pacman_relations::PackageRelations;
use crate::resolve::DryRun;
use crate::rpm::package_name;
use crate::{HostAccess, PackageChange, PackageTransaction, PackageUpgrade};

/// Our databases of repositories; `local` in it is the host's own. pacman 7 downloads as another
/// user, who has to get there.
const APART: &str = "/var/cache/smartup/pacman";
/// Held while packages change; pacman makes it and removes it.
const LOCK: &str = "/var/lib/pacman/db.lck";
/// Database of installed packages: a folder `NAME-VERSION` for each.
const LOCAL: &str = "/var/lib/pacman/local";

fn pacman_command(more: &[&str]) -> Vec<String> {
    ["pacman", "--noconfirm"]
        .iter()
        .chain(more)
        .map(|&word| word.to_owned())
        .collect()
}

/// Command that takes [`APART`] for what the repositories have.
fn repository_command(more: &[&str], names: impl IntoIterator<Item = String>) -> Vec<String> {
    pacman_command(&["--dbpath", APART])
        .into_iter()
        .chain(more.iter().map(|&word| word.to_owned()))
        .chain(names)
        .collect()
}

fn package_names(packages: &BTreeSet<PackageName>) -> Vec<String> {
    packages.iter().map(|p| p.name().to_owned()).collect()
}

/// Asks all repositories anew.
pub(crate) async fn refresh_repositories(host: &HostAccess) -> Result<()> {
    let folder = host.host_path(APART);
    fs::create_dir_all(&folder).context(format!("cannot create directory {APART}"))?;
    let local = folder.join("local");
    if fs::symlink_metadata(&local).is_err() {
        std::os::unix::fs::symlink("/var/lib/pacman/local", &local)
            .context(format!("cannot create symbolic link {APART}/local"))?;
    }
    remove_stale_lock(host, &format!("{APART}/db.lck"))?;
    check_output(
        "refresh the package repositories",
        &host.run_command(&repository_command(&["-Sy"], [])).await?,
    )
}

/// Upgrades that are available, those included that take the place of packages of another name.
pub(crate) async fn list_upgrades(host: &HostAccess) -> Result<Vec<PackageUpgrade>> {
    let upgrades = read_upgrades(host).await?;
    let (all, local) = (read_repositories(host).await?, read_installed(host).await?);
    let (all, local) = (parse_infos(&all), parse_infos(&local));
    let mut found = Vec::new();
    for (name, _, version) in upgrades.lines().filter_map(parse_newer) {
        let installed = local.values().find(|info| info.get("Name") == Some(&name));
        let Some(upgrade) = all.get(&(name, version)).and_then(upgrade_of) else {
            tracing::warn!("skipping a package with unrecognized metadata: {name} {version}");
            continue;
        };
        found.push(PackageUpgrade {
            installed: installed.and_then(named),
            ..upgrade
        });
    }
    for (new, old) in find_successors(host, &all, &local).await? {
        found.extend(upgrade_of(new).map(|upgrade| PackageUpgrade {
            installed: named(old),
            ..upgrade
        }));
    }
    Ok(found)
}

fn upgrade_of(info: &PackageInfo<'_>) -> Option<PackageUpgrade> {
    let package = named(info)?;
    Some(PackageUpgrade {
        impact: UpdateImpact::of_package(package.name()),
        package,
        installed: None,
        published: info.get("Build Date").and_then(|text| parse_time(text)),
        download: info.get("Download Size").and_then(|text| parse_size(text)),
        security: None,
    })
}

fn named(info: &PackageInfo<'_>) -> Option<PackageName> {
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

/// All packages of all repositories, as `pacman -Si` describes them.
async fn read_repositories(host: &HostAccess) -> Result<String> {
    let out = host.run_command(&repository_command(&["-Si"], [])).await?;
    check_output("read package metadata", &out)?;
    Ok(out.stdout)
}

/// All installed packages, as `pacman -Qi` describes them.
async fn read_installed(host: &HostAccess) -> Result<String> {
    let out = host.run_command(&pacman_command(&["-Qi"])).await?;
    check_output("list installed packages", &out)?;
    Ok(out.stdout)
}

/// Packages that take the place of an installed one of another name, each with that one.
pub(crate) async fn list_successors(
    host: &HostAccess,
) -> Result<BTreeMap<PackageName, PackageName>> {
    let (all, local) = (read_repositories(host).await?, read_installed(host).await?);
    let (all, local) = (parse_infos(&all), parse_infos(&local));
    let found = find_successors(host, &all, &local).await?;
    let pairs = found
        .into_iter()
        .filter_map(|(new, old)| Some((named(new)?, named(old)?)));
    Ok(pairs.collect())
}

/// Replacements that `pacman -Su` would ask for: each package that replaces an installed one,
/// unless that is to be ignored.
async fn find_successors<'a, 'b>(
    host: &HostAccess,
    all: &'a PackageInfos<'b>,
    local: &'a PackageInfos<'b>,
) -> Result<Vec<(&'a PackageInfo<'b>, &'a PackageInfo<'b>)>> {
    let ignored = host.run_command(&["pacman-conf", "IgnorePkg"]).await?;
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
                && relations(new).takes_place_of(host, &relations(old)).await?
            {
                found.push((new, old));
            }
        }
    }
    Ok(found)
}

/// True if one of the patterns of `IgnorePkg`, one in a line, may mean this package.
fn is_ignored_package(patterns: &str, name: &str) -> bool {
    // of a pattern, what is before its first wildcard: rather too much is ignored
    patterns
        .lines()
        .any(|p| match p.split_once(['*', '?', '[']) {
            Some((begin, _)) => name.starts_with(begin),
            None => name == p,
        })
}

async fn read_upgrades(host: &HostAccess) -> Result<String> {
    let out = host.run_command(&repository_command(&["-Qu"], [])).await?;
    // 1 without a word: there are none
    if out.code != Some(1) || !out.stdout.trim().is_empty() {
        check_output("list available updates", &out)?;
    }
    Ok(out.stdout)
}

pub(crate) async fn left_behind(
    host: &HostAccess,
    wanted: &BTreeSet<PackageName>,
) -> Result<Vec<String>> {
    let successors = list_successors(host).await?.into_keys();
    let replacing = successors
        .filter(|new| !wanted.contains(new))
        .map(|new| new.to_string());
    let mut left = other_upgrades(&read_upgrades(host).await?, wanted);
    left.extend(replacing);
    Ok(left)
}

/// The upgrades that are not wanted.
fn other_upgrades(upgrades: &str, wanted: &BTreeSet<PackageName>) -> Vec<String> {
    let builds: Vec<String> = wanted.iter().map(ToString::to_string).collect();
    let all = upgrades
        .lines()
        .filter_map(parse_newer)
        .map(|(name, _, version)| format!("{name}-{version}"));
    all.filter(|build| !contains_build(&builds, build))
        .collect()
}

/// True if `build`, which names no architecture, is one of `builds`, which do.
fn contains_build(builds: &[String], build: &str) -> bool {
    // a version has no dot at its end: what follows is the architecture
    builds
        .iter()
        .any(|b| b.rsplit_once('.').is_some_and(|(b, _arch)| b == build))
}

/// `bash 5.1-1 -> 5.2-1`; `[ignored]` at its end: the host's configuration holds it back.
fn parse_newer(line: &str) -> Option<(&str, &str, &str)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [name, old, "->", new] = words.as_slice() else {
        return None;
    };
    Some((name, old, new))
}

/// Description of a package, by field.
type PackageInfo<'a> = BTreeMap<&'a str, &'a str>;

/// Descriptions by name and version.
type PackageInfos<'a> = BTreeMap<(&'a str, &'a str), PackageInfo<'a>>;

/// Descriptions of packages, as `-Si` and `-Qi` print them.
fn parse_infos(printed: &str) -> PackageInfos<'_> {
    let blocks = printed.split("\n\n").map(|block| {
        let pairs = block
            .lines()
            .filter_map(|line| line.split_once(" : "))
            .map(|(key, value)| (key.trim(), value.trim()));
        pairs.collect::<BTreeMap<_, _>>()
    });
    blocks
        .filter_map(|block| Some(((*block.get("Name")?, *block.get("Version")?), block)))
        .collect()
}

/// `%c` of strftime(3) in the C locale, in UTC.
fn parse_time(text: &str) -> Option<Timestamp> {
    Offset::UTC
        .to_timestamp(DateTime::strptime("%a %b %d %H:%M:%S %Y", text).ok()?)
        .ok()
}

/// `1225.00 B`, `12.34 KiB`: as exact as it is printed.
fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_once(' ')?;
    let (whole, hundredths) = number.split_once('.').unwrap_or((number, "0"));
    let shift = ["B", "KiB", "MiB", "GiB"].iter().position(|u| *u == unit)? * 10;
    let hundredths: u64 = format!("{hundredths:0<2}").parse().ok()?;
    let bytes = |number: u64| number.checked_mul(1 << shift);
    bytes(whole.parse().ok()?)?.checked_add(bytes(hundredths)? / 100)
}

/// Packages that would be installed, or why they cannot be. pacman does not look at conflicts here.
async fn planned_packages(
    host: &HostAccess,
    wanted: &BTreeSet<PackageName>,
) -> Result<std::result::Result<Vec<PackageName>, String>> {
    let out = host
        .run_command(&repository_command(
            &["-S", "--print", "--print-format", "%n %v %l"],
            package_names(wanted),
        ))
        .await?;
    if out.success() {
        let lines = out.stdout.lines().filter(|line| !line.starts_with("::"));
        return lines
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
        .any(|sign| out.stderr.contains(sign) || out.stdout.contains(sign))
    {
        return Err(command_error("resolve the package transaction", &out));
    }
    let lines = out
        .stderr
        .lines()
        .chain(out.stdout.lines())
        .map(|line| line.trim_start_matches(":: ").trim_start_matches("error: "));
    let about: Vec<_> = lines
        .filter(|line| impossible.iter().any(|sign| line.contains(sign)))
        .take(3)
        .collect();
    Ok(Err(about.join("; ")))
}

/// `bash 5.2-1 https://…/bash-5.2-1-x86_64.pkg.tar.zst`
fn parse_file(line: &str) -> Option<PackageName> {
    let mut words = line.splitn(3, ' ');
    let (name, version, place) = (words.next()?, words.next()?, words.next()?);
    let file = place.rsplit('/').next()?;
    let arch = file.split(".pkg.tar").next()?.rsplit('-').next()?;
    package_name(name, version, arch)
}

pub(crate) async fn dry_run(host: &HostAccess, wanted: &BTreeSet<PackageName>) -> Result<DryRun> {
    let planned = match planned_packages(host, wanted).await? {
        Ok(planned) => planned,
        Err(why) => return Ok(Err(why)),
    };
    let local = read_installed(host).await?;
    let local = parse_infos(&local);
    let removed = match find_replaced(host, &planned, &local).await? {
        Ok(removed) => removed,
        Err(why) => return Ok(Err(why)),
    };
    // what is there already is named as well when it is wanted
    let changes = planned
        .into_iter()
        .map(|to| PackageChange {
            from: installed_build(&local, &to),
            to,
        })
        .filter(|c| c.from.as_ref() != Some(&c.to))
        .collect();
    Ok(Ok(PackageTransaction {
        wanted: wanted.clone(),
        changes,
        removed,
    }))
}

/// Installed build of the package that `to` is a build of.
fn installed_build(local: &PackageInfos<'_>, to: &PackageName) -> Option<PackageName> {
    let older = local.iter().find(|((name, _), _)| *name == to.name());
    older.and_then(|(_, info)| named(info))
}

/// Installed packages whose place is taken by some that are `planned`; or a conflict with one that
/// nothing replaces, for which pacman would give up.
async fn find_replaced(
    host: &HostAccess,
    planned: &[PackageName],
    local: &PackageInfos<'_>,
) -> Result<std::result::Result<BTreeSet<PackageName>, String>> {
    let names: BTreeSet<&str> = planned.iter().map(PackageName::name).collect();
    let mut removed = BTreeSet::new();
    if names.is_empty() {
        return Ok(Ok(removed));
    }
    let names_again = names.iter().map(|&name| name.to_owned());
    let out = host
        .run_command(&repository_command(&["-Si"], names_again))
        .await?;
    check_output("read package metadata", &out)?;
    let staying = local.iter().filter(|((name, _), _)| !names.contains(name));
    for old in staying.map(|(_, info)| info) {
        for new in parse_infos(&out.stdout).values() {
            let (new, older) = (relations(new), relations(old));
            if !new.conflicts_with(host, &older).await? {
                continue;
            }
            if !new.takes_place_of(host, &older).await? {
                let (new, old) = (new.name, older.name);
                return Ok(Err(format!(
                    "{new} conflicts with the installed package {old}"
                )));
            }
            removed.extend(named(old));
        }
    }
    Ok(Ok(removed))
}

pub(crate) async fn download_packages(
    host: &HostAccess,
    wanted: &BTreeSet<PackageName>,
) -> Result<()> {
    let argv = repository_command(&["-S", "--downloadonly"], package_names(wanted));
    let mut out = host.run_command(&argv).await?;
    if !out.success() && out.stdout.contains("is corrupted") {
        // it has deleted what an earlier download left behind
        out = host.run_command(&argv).await?;
    }
    check_output("download packages", &out)
}

/// Files of packages in pacman's cache.
async fn cached_files(
    host: &HostAccess,
    packages: impl Iterator<Item = &PackageName>,
) -> Result<Vec<String>> {
    let conf = host.run_command(&["pacman-conf", "CacheDir"]).await?;
    let folders: Vec<&str> = conf
        .stdout
        .lines()
        .chain(["/var/cache/pacman/pkg/"])
        .collect();
    packages
        .map(|package| {
            let found = folders
                .iter()
                .find_map(|folder| cached_file(host, folder, package));
            found
                .ok_or_else(|| Error::failed(format!("{package} is missing from the pacman cache")))
        })
        .collect()
}

/// `bash-5.2-1-x86_64.pkg.tar.zst`, compressed in whatever way, and not its signature.
fn cached_file(host: &HostAccess, folder: &str, package: &PackageName) -> Option<String> {
    let text = package.to_string();
    let (build, arch) = text.rsplit_once('.')?;
    let begin = format!("{build}-{arch}.pkg.tar");
    let files = fs::read_dir(host.host_path(folder)).ok()?.flatten();
    let mut names = files.filter_map(|entry| entry.file_name().into_string().ok());
    let unfinished = [".sig", ".part"];
    let name = names.find(|name| {
        name.starts_with(&begin) && !unfinished.iter().any(|end| name.ends_with(end))
    })?;
    Some(Path::new(folder).join(name).to_string_lossy().into_owned())
}

pub(crate) async fn install_transaction(
    host: &HostAccess,
    transaction: &PackageTransaction,
) -> Result<()> {
    install_with_options(host, &[], transaction).await
}

/// Installs all of a transaction from pacman's cache, with more options for `pacman -U`.
async fn install_with_options(
    host: &HostAccess,
    options: &[&str],
    transaction: &PackageTransaction,
) -> Result<()> {
    let files = cached_files(host, transaction.packages()).await?;
    // 4 stands for the question whether a package that is in conflict is to be removed: yes
    let remove: &[&str] = if transaction.removed.is_empty() {
        &[]
    } else {
        &["--ask", "4"]
    };
    install_files(host, &[options, remove].concat(), files).await?;
    let new = transaction
        .changes
        .iter()
        .filter(|c| c.from.is_none() && !transaction.wanted.contains(&c.to));
    let new: Vec<String> = new.map(|c| c.to.name().to_owned()).collect();
    if new.is_empty() {
        return Ok(());
    }
    let argv: Vec<String> = pacman_command(&["-D", "--asdeps"])
        .into_iter()
        .chain(new)
        .collect();
    check_output(
        "mark packages as dependencies",
        &host.run_command(&argv).await?,
    )
}

async fn install_files(host: &HostAccess, more: &[&str], files: Vec<String>) -> Result<()> {
    // only the order of the lines of both outputs says whose script has failed
    let argv: Vec<String> = ["sh", "-c", "exec \"$@\" 2>&1", "sh"]
        .map(str::to_owned)
        .into_iter()
        .chain(pacman_command(&["-U"]))
        .chain(more.iter().map(|&word| word.to_owned()))
        .chain(files)
        .collect();
    let out = host.run_command(&argv).await?;
    check_output("install packages", &out)?;
    let failures = script_failures(&out.stdout);
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::failed(format!(
        "a package script failed: {}",
        failures.join("; ")
    )))
}

/// Failures of scripts in pacman's output, each with the package or hook that was at work.
fn script_failures(printed: &str) -> Vec<String> {
    let mut step = "pacman";
    let mut failures = Vec::new();
    for line in printed.lines() {
        if is_script_failure(line) {
            failures.push(format!("{step}: {}", line.trim_start_matches("error: ")));
        } else if let Some(next) = parse_step(line) {
            step = next;
        }
    }
    failures
}

/// Step that begins with this line: `upgrading bash...`, or a hook's `( 1/12) Reloading units...`.
fn parse_step(line: &str) -> Option<&str> {
    if let Some(hook) = line.strip_prefix('(') {
        let (count, name) = hook.split_once(") ")?;
        return count.contains('/').then(|| name.trim_end_matches('.'));
    }
    let step = line.strip_suffix("...")?;
    let (verb, name) = step.split_once(' ')?;
    let verbs = [
        "installing",
        "upgrading",
        "reinstalling",
        "downgrading",
        "removing",
    ];
    (verbs.contains(&verb) && !name.contains(' ')).then_some(step)
}

/// True if the line has alpm's words for a script that failed; alpm goes on after it.
fn is_script_failure(line: &str) -> bool {
    line.contains("command failed to execute correctly") || line.contains("scriptlet failed")
}

/// Removes a lock that no process has open; whether there was one.
fn remove_stale_lock(host: &HostAccess, lock: &str) -> Result<bool> {
    let path = host.host_path(lock);
    let Ok(file) = fs::metadata(&path) else {
        return Ok(false);
    };
    // pacman keeps it open as long as it holds it
    let held = folder_entries(&host.host_path("/proc"))
        .flat_map(|process| folder_entries(&process.path().join("fd")))
        .any(|open| {
            fs::metadata(open.path())
                .is_ok_and(|open| (open.dev(), open.ino()) == (file.dev(), file.ino()))
        });
    if held {
        return Err(Error::failed(format!(
            "another package manager process holds the lock {lock}"
        )));
    }
    fs::remove_file(&path).context(format!("cannot remove stale lock file {lock}"))?;
    Ok(true)
}

pub(crate) async fn recover_database(
    host: &HostAccess,
    interrupted: Option<&PackageTransaction>,
) -> Result<()> {
    let killed = remove_stale_lock(host, LOCK)?;
    if let Some(transaction) = interrupted
        && (remove_unfinished_entries(host, transaction)?
            || (killed && has_unmet_dependencies(host, transaction).await?))
    {
        // killed while it unpacked, or between packages that only go together
        return install_with_options(host, &["--overwrite", "*"], transaction).await;
    }
    let there = installed_packages(host).await?;
    let names = by_name(&there);
    // killed between the removal of a package's old build and the end of its new one, or before the
    // end of its script
    let half = |c: &&PackageChange| {
        (c.from.is_some() && !names.contains_key(c.to.name())) || (killed && there.contains(&c.to))
    };
    let changes = interrupted
        .into_iter()
        .flat_map(|t| &t.changes)
        .filter(half)
        .map(|change| &change.to);
    // not by what the repositories have: that may be another build by now
    let files = cached_files(host, changes).await?;
    if files.is_empty() {
        return Ok(());
    }
    install_files(host, &["--overwrite", "*"], files).await
}

/// Removes this transaction's entries in [`LOCAL`] that have no description; whether there was one.
/// pacman makes the folder before it unpacks a package and describes it afterwards, and refuses to
/// install over an entry that it cannot read.
fn remove_unfinished_entries(host: &HostAccess, transaction: &PackageTransaction) -> Result<bool> {
    let builds: BTreeSet<String> = transaction
        .packages()
        .filter_map(|package| Some(package.to_string().rsplit_once('.')?.0.to_owned()))
        .collect();
    let mut removed = false;
    for entry in folder_entries(&host.host_path(LOCAL)) {
        let Some(build) = entry.file_name().to_str().and_then(|name| builds.get(name)) else {
            continue;
        };
        if lacks_description(&entry.path()) {
            fs::remove_dir_all(entry.path()).context(format!(
                "cannot remove incomplete database entry {LOCAL}/{build}"
            ))?;
            removed = true;
        }
    }
    Ok(removed)
}

/// Returns true if the `desc` file of an entry in [`LOCAL`] is missing or empty.
fn lacks_description(entry: &Path) -> bool {
    match fs::metadata(entry.join("desc")) {
        Ok(description) => description.len() == 0,
        Err(e) => e.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Returns the names of the packages whose installation pacman did not finish.
pub(crate) fn unclean_packages(host: &HostAccess) -> Vec<String> {
    let names: BTreeSet<_> = folder_entries(&host.host_path(LOCAL))
        .filter(|entry| lacks_description(&entry.path()))
        // The name of an entry is NAME-VERSION-RELEASE.
        .filter_map(|entry| {
            let build = entry.file_name().into_string().ok()?;
            build.rsplitn(3, '-').nth(2).map(str::to_owned)
        })
        .collect();
    names.into_iter().collect()
}

/// True if a package of this transaction lacks what it depends on.
async fn has_unmet_dependencies(
    host: &HostAccess,
    transaction: &PackageTransaction,
) -> Result<bool> {
    let out = host.run_command(&pacman_command(&["-Dk"])).await?;
    Ok(transaction.packages().any(|p| {
        out.stderr
            .contains(&format!("dependency for '{}'", p.name()))
    }))
}

pub(crate) async fn installed_packages(host: &HostAccess) -> Result<BTreeSet<PackageName>> {
    // -Q does not say an architecture
    let all = read_installed(host).await?;
    Ok(parse_infos(&all).values().filter_map(named).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_available() {
        let infos = parse_infos(include_str!("../fixtures/pacman-info.txt"));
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
        let all: Vec<_> = include_str!("../fixtures/pacman-upgrades.txt")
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
    fn what_a_partial_upgrade_would_leave_behind() {
        let wanted = |names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect();
        let upgrades =
            "bash 5.1-1 -> 5.2.1-1\nlinux 6.6.1-1 -> 6.6.2-1 [ignored]\nvim 9-1 -> 1:9.1-1\n";
        assert_eq!(
            other_upgrades(upgrades, &wanted(&["bash-5.2.1-1.x86_64"])),
            ["vim-1:9.1-1"]
        );
        assert_eq!(
            other_upgrades(upgrades, &wanted(&["bash-5.2-1.x86_64", "vim-1:9.1-1.any"])),
            ["bash-5.2.1-1"],
            "another build"
        );
        assert!(
            other_upgrades(
                upgrades,
                &wanted(&["bash-5.2.1-1.x86_64", "new-1-1.any", "vim-1:9.1-1.x86_64"])
            )
            .is_empty()
        );
    }

    #[test]
    fn whose_script_has_failed() {
        let failed = "command failed to execute correctly";
        let printed = format!(
            "upgrading a...\nupgrading b...\nremoving old files...\nerror: {failed}\n\
             upgrading c...\n(1/1) Reloading units...\nerror: {failed}\n"
        );
        assert_eq!(
            script_failures(&printed),
            ["upgrading b", "Reloading units"].map(|step| format!("{step}: {failed}"))
        );
    }

    #[test]
    fn sizes_and_times() {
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
    fn what_would_be_done() {
        let lines = include_str!("../fixtures/pacman-install.txt")
            .lines()
            .filter(|line| !line.starts_with("::"));
        let all: Vec<_> = lines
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
        let host = HostAccess::through_prefix([], root.path());
        let file = "gcc-libs-1:13.2.1+r3-4-x86_64.pkg.tar.zst";
        fs::write(root.path().join(format!("{file}.sig")), "").unwrap();
        fs::write(root.path().join(format!("{file}.part")), "").unwrap();
        assert_eq!(cached_file(&host, "/", &package), None);
        fs::write(root.path().join(file), "").unwrap();
        assert_eq!(cached_file(&host, "/", &package), Some(format!("/{file}")));
    }

    #[test]
    fn a_lock_is_removed_only_when_nobody_holds_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db.lck");
        let text = path.to_string_lossy();
        let host = HostAccess::this_host();
        assert!(!remove_stale_lock(&host, &text).unwrap());
        let held = fs::File::create(&path).unwrap();
        assert!(remove_stale_lock(&host, &text).is_err() && path.exists());
        drop(held);
        assert!(remove_stale_lock(&host, &text).unwrap() && !path.exists());
    }
}
