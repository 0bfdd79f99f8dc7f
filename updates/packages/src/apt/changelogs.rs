//! Finds CVE IDs in the changelogs inside Debian packages. apt's indexes contain no IDs, and
//! `apt-get changelog` requires a server that mirrors do not provide.

use std::collections::{BTreeMap, BTreeSet};

use system::{Error, Machine, Result};
use updates_api::api::FixBuilds;
use updates_api::{CveId, FoundUpdate, PackageName, UpdateImpact};

use crate::SourcePackages;
use crate::download_space::check_cache_space;
use crate::fix_lookup::advisory_name;
use crate::output::check_output;

/// Downloads the build `$1`, and prints its changelog, if any. A native package has only
/// `changelog.gz` (Debian Policy, section 12.7). The directory has a fixed name, so that the next
/// run removes the file of a killed run.
const READ_CHANGELOG: &str = r#"
set -euo pipefail
directory=/var/cache/smartup-changelog
rm -rf $directory
trap 'rm -rf $directory' EXIT
install -d -o _apt $directory
cd $directory
apt-get -qq download "$1" >&2
files=$(dpkg-deb --fsys-tarfile ./*.deb | tar -t | sort)
file=$(grep -m1 -E 'usr/share/doc/[^/]+/changelog(\.Debian)?\.gz$' <<< "$files") || exit 0
dpkg-deb --fsys-tarfile ./*.deb | tar -xO -- "$file" | gzip -dcf
"#;

/// Prints the name of each installed package whose changelog contains the word `$1`.
const SEARCH_INSTALLED: &str = r#"
for file in /usr/share/doc/*/changelog.Debian.gz /usr/share/doc/*/changelog.gz; do
  if gzip -dc "$file" | grep -qwF "$1"; then basename "${file%/*}"; fi
done
"#;

/// Lists the installed builds with their source packages.
pub(super) async fn installed_sources(host: &Machine) -> Result<SourcePackages> {
    let format = "${db:Status-Status} ${Package}=${Version} ${source:Package}=${source:Version}\\n";
    let out = host
        .run_monitored(&["dpkg-query", "-W", "-f", format])
        .await?;
    check_output("list installed packages", &out)?;

    let parse = |line: &str| {
        let (build, source) = line.strip_prefix("installed ")?.split_once(' ')?;
        Some((build.parse().ok()?, source.parse().ok()?))
    };
    Ok(out.stdout.lines().filter_map(parse).collect())
}

/// Returns the builds for each ID in `cves`. A package that cannot be downloaded makes the results
/// incomplete, but does not hide the fixes in other packages.
pub(super) async fn look_up(
    host: &Machine,
    cves: &[CveId],
    listed: &[&FoundUpdate<PackageName>],
    installed: &SourcePackages,
) -> Result<Vec<FixBuilds>> {
    let mut results: Vec<_> = cves.iter().map(|id| FixBuilds::new(id.as_str())).collect();
    for builds in builds_by_source(host, listed).await?.values() {
        let changelog = read_changelog(host, builds).await;
        for result in &mut results {
            match &changelog {
                Ok(text) => add_builds(result, text, builds, listed, installed),
                Err(e) => result.record_error(&e.chain()),
            }
        }
    }

    for result in &mut results {
        let argv = ["sh", "-c", SEARCH_INSTALLED, "sh", &result.target];
        let out = host.run_monitored(&argv).await?;
        check_output("search the installed changelogs", &out)?;

        let missing = &mut result.missing;
        missing.sort_by(PackageName::cmp_build);
        missing.dedup_by(|a, b| a.is_same_package(b));

        let names: BTreeSet<_> = out.stdout.lines().collect();
        let fixed = &mut result.installed;
        let matching = installed.keys().filter(|b| names.contains(b.name()));
        fixed.extend(matching.cloned());
        fixed.retain(|build| missing.iter().all(|other| other.name() != build.name()));
        fixed.sort();
        fixed.dedup();

        require_kernel(result, installed);
    }

    Ok(results)
}

/// Marks the result for a kernel vulnerability as incomplete if the result has no kernel. Headers
/// and tools such as `linux-libc-dev` contain the kernel's changelog, but not the fix.
fn require_kernel(result: &mut FixBuilds, installed: &SourcePackages) {
    let builds = result.missing.iter().chain(&result.installed);
    let names: BTreeSet<_> = builds.map(PackageName::name).collect();
    let affects_kernel = installed
        .iter()
        .any(|(build, source)| advisory_name(source) == "linux" && names.contains(build.name()));
    let has_kernel = names
        .iter()
        .any(|name| UpdateImpact::of_package(name) == Some(UpdateImpact::Kernel));

    if affects_kernel && !has_kernel {
        result.record_error(
            "the ID affects the kernel, but no installed or installable kernel names the ID; check \
             that the kernel's metapackage is installed, and is neither held nor excluded",
        );
    }
}

/// The pending builds of one source package with their sizes in bytes, from small to large.
type SourceBuilds<'a> = Vec<(u64, &'a FoundUpdate<PackageName>)>;

/// Groups the listed builds by the name and version of their source package.
async fn builds_by_source<'a>(
    host: &Machine,
    listed: &[&'a FoundUpdate<PackageName>],
) -> Result<BTreeMap<String, SourceBuilds<'a>>> {
    let mut groups: BTreeMap<_, SourceBuilds<'_>> = BTreeMap::new();
    if listed.is_empty() {
        return Ok(groups);
    }

    let mut argv = vec!["apt-cache".to_owned(), "show".to_owned()];
    argv.extend(listed.iter().map(|update| update.name.to_string()));
    let out = host.run_monitored(&argv).await?;
    check_output("read package metadata", &out)?;

    let records: BTreeMap<_, _> = out.stdout.split("\n\n").filter_map(parse_record).collect();
    for &update in listed {
        let build = &update.name;
        let (source, size) = records
            .get(&format!("{}={}", build.name(), build.version()))
            .ok_or_else(|| Error::failed(format!("apt has no metadata for {build}")))?;
        let builds = groups.entry(source.clone()).or_default();
        builds.push((*size, update));
        builds.sort_by_key(|(size, _)| *size);
    }
    Ok(groups)
}

/// Parses a record of `apt-cache show` into `name=version`, and the source and size.
fn parse_record(record: &str) -> Option<(String, (String, u64))> {
    let field = |name| record.lines().find_map(|line| line.strip_prefix(name));
    let name = field("Package: ")?;
    let version = field("Version: ")?;

    // The field omits a name or version that equals that of the binary package.
    let source = match field("Source: ").unwrap_or(name) {
        source if source.ends_with(')') => source.to_owned(),
        source => format!("{source} ({version})"),
    };
    let size = field("Size: ")?.parse().ok()?;
    Some((format!("{name}={version}"), (source, size)))
}

/// Returns the changelog of a source package, or an empty text if no build contains a changelog.
/// Many packages only link to the changelog of another package.
async fn read_changelog(host: &Machine, builds: &SourceBuilds<'_>) -> Result<String> {
    for (size, update) in builds {
        check_cache_space(host, *size)?;

        let build = update.name.to_string();
        let argv = ["bash", "-c", READ_CHANGELOG, "bash", &build];
        let out = host.run_monitored(&argv).await?;
        check_output(&format!("read the changelog of {build}"), &out)?;
        if out.stdout.lines().any(|line| parse_heading(line).is_some()) {
            return Ok(out.stdout);
        }
    }
    Ok(String::new())
}

/// Parses a heading such as `bash (5.2-1) unstable; urgency=medium` (deb-changelog(5)).
fn parse_heading(line: &str) -> Option<PackageName> {
    let (name, rest) = line.split_once(" (")?;
    let (version, rest) = rest.split_once(") ")?;
    let is_heading = !name.contains(' ') && rest.contains(';');
    is_heading.then(|| format!("{name}={version}").parse().ok())?
}

/// Returns the newest changelog entry that names `cve`. An earlier fix may have been incomplete.
fn newest_entry(changelog: &str, cve: &str) -> Option<PackageName> {
    let (before, _) = changelog
        .match_indices(cve)
        .filter_map(|(at, _)| changelog.split_at_checked(at + cve.len()))
        .find(|(_, after)| !after.starts_with(|c: char| c.is_ascii_digit()))?;
    before.lines().rev().find_map(parse_heading)
}

/// Adds the builds of a source package to `result` if their `changelog` names the CVE ID.
fn add_builds(
    result: &mut FixBuilds,
    changelog: &str,
    builds: &SourceBuilds<'_>,
    listed: &[&FoundUpdate<PackageName>],
    installed: &SourcePackages,
) {
    let Some(entry) = newest_entry(changelog, &result.target) else {
        return;
    };

    for (_, update) in builds {
        let Some((old, source)) = predecessor(update, installed) else {
            // A partially installed package is no evidence of a fix.
            let broken = update.installed.as_ref().map(|_| update.name.clone());
            result.missing.extend(broken);
            continue;
        };

        // The changelog of a signed kernel continues with the entries of the unsigned source
        // package, whose versions are those of the binary package.
        let is_own_entry = entry.name() == source.name();
        let current = if is_own_entry { source } else { old };
        if entry.cmp_version(current).is_gt() {
            result.missing.extend(upgrades_for(update, listed));
        } else {
            result.installed.push(old.clone());
        }
    }
}

/// Returns the installed build that `update` succeeds, and its source package. Each kernel is a new
/// package whose name differs from the previous name only in its numbers.
fn predecessor<'a>(
    update: &FoundUpdate<PackageName>,
    installed: &'a SourcePackages,
) -> Option<(&'a PackageName, &'a PackageName)> {
    let letters = |build: &PackageName| build.name().replace(|c: char| !c.is_alphabetic(), "");
    installed
        .iter()
        .filter(|(build, _)| match &update.installed {
            Some(old) => build.name() == old.name(),
            None => letters(build) == letters(&update.name),
        })
        .max_by(|(a, _), (b, _)| a.cmp_version(b))
}

/// Returns the upgrades that install `update`. A new package is only installed as a dependency.
fn upgrades_for(
    update: &FoundUpdate<PackageName>,
    listed: &[&FoundUpdate<PackageName>],
) -> Vec<PackageName> {
    let mut upgrades = Vec::new();
    let mut visited = BTreeSet::new();
    let mut queue = vec![update];
    while let Some(next) = queue.pop() {
        if next.installed.is_some() {
            upgrades.push(next.name.clone());
        } else if visited.insert(&next.name) {
            queue.extend(listed.iter().filter(|u| u.requires.contains(&next.name)));
        }
    }
    upgrades
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: &str = "\
linux-signed (6.1.9+1) stable-security; urgency=high

  * Fix a leak (CVE-2026-10001) in a driver; complete the fix for CVE-2026-3000

linux (6.1.8-2) stable-security; urgency=high

  * CVE-2026-2000

linux (6.1.8-1) stable-security; urgency=high

  * CVE-2026-1000, CVE-2026-3000
";

    #[test]
    fn a_kernel_fix_selects_the_metapackage_only_if_the_newest_installed_kernel_lacks_it() {
        let build = |text: &str| text.parse::<PackageName>().unwrap();
        let image = FoundUpdate::from(build("linux-image-6.1.0-9=6.1.9-1"));
        let meta = FoundUpdate {
            installed: Some(build("linux-image-generic=8")),
            requires: vec![image.name.clone()],
            ..build("linux-image-generic=9").into()
        };
        let current = build("linux-image-6.1.0-8=6.1.8-1");
        let previous = build("linux-image-6.1.0-7=6.1.7-1");
        let installed = SourcePackages::from([
            (current.clone(), build("linux-signed=6.1.8+1")),
            (previous, build("linux-signed=6.1.7+1")),
        ]);
        let find = |cve| {
            let (mut result, builds) = (FixBuilds::new(cve), vec![(0, &image)]);
            add_builds(&mut result, KERNEL, &builds, &[&image, &meta], &installed);
            (result.missing, result.installed)
        };

        for cve in ["CVE-2026-10001", "CVE-2026-2000", "CVE-2026-3000"] {
            assert_eq!(find(cve), (vec![meta.name.clone()], vec![]), "{cve}");
        }
        assert_eq!(find("CVE-2026-1000"), (vec![], vec![current]));
        assert_eq!(find("CVE-2026-4000"), (vec![], vec![]));
    }

    #[test]
    fn kernel_headers_are_no_evidence_of_a_kernel_fix() {
        let build = |text: &str| text.parse::<PackageName>().unwrap();
        let installed = SourcePackages::from([
            (build("linux-libc-dev=1"), build("linux=1")),
            (build("linux-firmware=1"), build("linux-firmware=1")),
        ]);

        for (missing, is_complete) in [
            ("linux-libc-dev=2", false),
            ("linux-libc-dev=2 linux-image-amd64=2", true),
            ("linux-firmware=2", true),
        ] {
            let mut result = FixBuilds::new("CVE-2026-1000");
            result.missing.extend(missing.split(' ').map(build));
            require_kernel(&mut result, &installed);
            assert_eq!(result.error.is_none(), is_complete, "{missing}");
        }
    }
}
