//! Finds CVE IDs in the changelogs of Debian packages, because apt's indexes contain no IDs.

use std::collections::{BTreeMap, BTreeSet};

use system::{Error, Machine, Result};
use updates_api::api::{FixBuilds, SecurityFix};
use updates_api::{CveId, FoundUpdate, PackageId, UpdateImpact, advisory_name};

use super::changelog_reader::{Entry, Source, SourcePackages, cached_fixes, read_changelogs};
use super::control::Build;
use super::{WITH_CACHE, native_architecture, query};
use crate::output::check_output;

/// Prints the name of each installed package whose changelog contains the word `$1`.
const SEARCH_INSTALLED: &str = r#"
for file in /usr/share/doc/*/changelog.Debian.gz /usr/share/doc/*/changelog.gz; do
  if gzip -dc "$file" | grep -qwF "$1"; then basename "${file%/*}"; fi
done
"#;

async fn installed_sources(host: &Machine) -> Result<SourcePackages> {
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

/// Returns the IDs that each upgrade among `updates` adds to the `installed` builds, and the first
/// error. The IDs are unknown if the changelog is unreadable. Omits an upgrade without a new entry.
pub(super) async fn read_fixes(
    host: &Machine,
    updates: &[(FoundUpdate<PackageId>, &Build)],
    installed: &[Build],
) -> (BTreeMap<PackageId, SecurityFix>, Option<Error>) {
    let installed: SourcePackages = installed
        .iter()
        .filter_map(|build| Some((build.package()?, build.source()?)))
        .collect();

    // A rebuild of the installed source package has no new entry.
    let mut sources = Source::group(updates.iter().map(|(update, build)| (update, *build)));
    sources.retain(|source| {
        source
            .updates()
            .filter_map(|update| predecessor(update, &installed))
            .any(|(_, old)| *old != source.name)
    });
    read_changelogs(host, &mut sources, &installed).await;

    let listed: Vec<_> = updates.iter().map(|(update, _)| update).collect();
    let fixes = fixes_by_build(&sources, &listed, &installed);
    (
        fixes,
        sources
            .into_iter()
            .find_map(|source| source.changelog.err()),
    )
}

/// Returns the fixes that each upgrade provides according to the changelogs of `sources`. The
/// upgrade of a kernel's metapackage provides the fixes of the kernel that it pulls in.
fn fixes_by_build(
    sources: &[Source<'_>],
    listed: &[&FoundUpdate<PackageId>],
    installed: &SourcePackages,
) -> BTreeMap<PackageId, SecurityFix> {
    let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for source in sources {
        for update in source.updates() {
            let fix = match (&source.changelog, predecessor(update, installed)) {
                (Ok(entries), Some(old)) => describe_entries(&lacking_entries(entries, old)),
                (Err(_), Some(_)) => Some(SecurityFix::default()),
                (_, None) => None,
            };
            if let Some(fix) = fix {
                for upgrade in upgrades_for(update, listed) {
                    parts.entry(upgrade).or_default().push(fix.clone());
                }
            }
        }
    }

    parts
        .into_iter()
        .map(|(build, fixes)| (build, SecurityFix::combine(&fixes)))
        .collect()
}

/// Returns the IDs in `entries`, with the date of the oldest entry that has an ID, or else of the
/// newest entry. Returns `None` without entries.
fn describe_entries(entries: &[&Entry]) -> Option<SecurityFix> {
    let oldest_fix = entries.iter().rfind(|entry| !entry.cves.is_empty());
    let dated = oldest_fix.or(entries.first())?;
    Some(SecurityFix {
        date: dated.date.map(Into::into),
        ..SecurityFix::named(entries.iter().flat_map(|entry| &entry.cves).cloned())
    })
}

/// Returns the entries that an installed build lacks, given the build and its source package.
fn lacking_entries<'a>(
    entries: &'a [Entry],
    (build, source): (&PackageId, &PackageId),
) -> Vec<&'a Entry> {
    // The changelog of a signed kernel continues with the entries of the unsigned source package,
    // whose versions are those of the binary package.
    let compare = |entry: &Entry| {
        let is_own = entry.heading.name() == source.name();
        (entry.heading).cmp_version(if is_own { source } else { build })
    };

    // The changelog of the backport `1-1~deb12u1` continues with the higher version `1-1`.
    let later = entries.iter().take_while(|entry| compare(entry).is_ne());
    later.filter(|entry| compare(entry).is_gt()).collect()
}

/// Returns the builds for each ID in `cves`. A package that cannot be downloaded makes the results
/// incomplete, but does not hide the fixes in other packages.
pub(super) async fn look_up(
    host: &Machine,
    cves: &[CveId],
    listed: &[&FoundUpdate<PackageId>],
) -> Result<Vec<FixBuilds>> {
    let installed = installed_sources(host).await?;
    let mut results: Vec<_> = cves.iter().map(|id| FixBuilds::new(id.as_str())).collect();
    let mut sources = pending_sources(host, listed).await?;
    read_changelogs(host, &mut sources, &installed).await;
    for source in &sources {
        for result in &mut results {
            add_builds(result, source, listed, &installed);
        }
    }

    for result in &mut results {
        let argv = ["sh", "-c", SEARCH_INSTALLED, "sh", &result.target];
        let out = host.run_monitored(&argv).await?;
        check_output("search the installed changelogs", &out)?;

        let missing = &mut result.missing;
        missing.sort_by(PackageId::cmp_build);
        missing.dedup_by(|a, b| a.is_same_package(b));

        let names: BTreeSet<_> = out.stdout.lines().collect();
        let fixed = &mut result.installed;
        let matching = installed.keys().filter(|b| names.contains(b.name()));
        fixed.extend(matching.cloned());
        fixed.extend(cached_fixes(host, &result.target, &installed));
        fixed.retain(|build| missing.iter().all(|other| other.name() != build.name()));
        fixed.sort();
        fixed.dedup();

        require_kernel(result, &installed);
    }

    Ok(results)
}

/// Marks the result for a kernel vulnerability as incomplete if the result has no kernel. Headers
/// and tools such as `linux-libc-dev` contain the kernel's changelog, but not the fix.
fn require_kernel(result: &mut FixBuilds, installed: &SourcePackages) {
    let builds = result.missing.iter().chain(&result.installed);
    let names: BTreeSet<_> = builds.map(PackageId::name).collect();
    let affects_kernel = installed.iter().any(|(build, source)| {
        advisory_name(source.name()) == "linux" && names.contains(build.name())
    });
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

/// Groups the listed builds by the name and version of their source package.
async fn pending_sources<'a>(
    host: &Machine,
    listed: &[&'a FoundUpdate<PackageId>],
) -> Result<Vec<Source<'a>>> {
    if listed.is_empty() {
        return Ok(Vec::new());
    }

    let names = listed.iter().map(|update| update.name.to_string());
    let records = query(
        host,
        "read package metadata",
        &["apt-cache", WITH_CACHE, "show"],
        names,
    )
    .await?;
    let builds = Build::parse_all(&records, &native_architecture(host).await?)?;
    let builds: BTreeMap<_, _> = builds
        .iter()
        .filter_map(|build| Some((build.package()?, build)))
        .collect();

    let mut described = Vec::new();
    for &update in listed {
        let build = builds
            .get(&update.name)
            .ok_or_else(|| Error::failed(format!("apt has no metadata for {}", update.name)))?;
        described.push((update, *build));
    }
    Ok(Source::group(described))
}

/// Adds the builds of a source package to `result` if their changelog names the CVE ID. The newest
/// such entry counts, because an earlier fix may have been incomplete.
fn add_builds(
    result: &mut FixBuilds,
    source: &Source<'_>,
    listed: &[&FoundUpdate<PackageId>],
    installed: &SourcePackages,
) {
    let cve = result.target.clone();
    let names_cve = |entry: &Entry| entry.cves.contains(&cve);
    let entries = match &source.changelog {
        Ok(entries) if entries.iter().any(names_cve) => entries,
        Ok(_) => return,
        Err(e) => return result.record_error(&e.chain()),
    };

    for update in source.updates() {
        let Some(old @ (build, _)) = predecessor(update, installed) else {
            // A partially installed package is no evidence of a fix.
            let broken = update.installed.as_ref().map(|_| update.name.clone());
            result.missing.extend(broken);
            continue;
        };

        if lacking_entries(entries, old).into_iter().any(names_cve) {
            result.missing.extend(upgrades_for(update, listed));
        } else {
            result.installed.push(build.clone());
        }
    }
}

/// Returns the installed build that `update` succeeds, and its source package. Each kernel is a new
/// package whose name differs from the previous name only in its numbers.
fn predecessor<'a>(
    update: &FoundUpdate<PackageId>,
    installed: &'a SourcePackages,
) -> Option<(&'a PackageId, &'a PackageId)> {
    let letters = |build: &PackageId| build.name().replace(|c: char| !c.is_alphabetic(), "");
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
    update: &FoundUpdate<PackageId>,
    listed: &[&FoundUpdate<PackageId>],
) -> Vec<PackageId> {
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
    use super::super::changelog_reader::parse_entries;
    use super::*;

    const KERNEL: &str = "\
linux-signed (6.1.9+1) stable-security;
CVE-2026-10001
CVE-2026-3000
 -- A <a@b>  Sat, 21 Nov 2026 10:00:00 +0000
linux (6.1.8-2) stable-security;
CVE-2026-2000
 -- A <a@b>  Sun, 01 Nov 2026 10:00:00 +0000
linux (6.1.8-1) stable-security;
CVE-2026-1000
CVE-2026-3000
 -- A <a@b>  Thu, 01 Oct 2026 10:00:00 +0000
";

    fn build(text: &str) -> PackageId {
        text.parse().unwrap()
    }

    fn source<'a>(update: &'a FoundUpdate<PackageId>, changelog: &str) -> Source<'a> {
        let mut source = Source::new(update.name.clone(), vec![(0, update)]);
        source.changelog = Ok(parse_entries(changelog.lines()));
        source
    }

    fn kernel_update() -> ([FoundUpdate<PackageId>; 2], SourcePackages) {
        let image = FoundUpdate::from(build("linux-image-6.1.0-9=6.1.9-1"));
        let meta = FoundUpdate {
            installed: Some(build("linux-image-generic=8")),
            requires: vec![image.name.clone()],
            ..build("linux-image-generic=9").into()
        };
        let installed = [
            ("linux-image-generic=8", "linux-meta=8"),
            ("linux-image-6.1.0-8=6.1.8-1", "linux-signed=6.1.8+1"),
            ("linux-image-6.1.0-7=6.1.7-1", "linux-signed=6.1.7+1"),
        ];
        let installed = installed.map(|(binary, source)| (build(binary), build(source)));
        ([image, meta], installed.into())
    }

    #[test]
    fn a_kernel_fix_selects_the_metapackage_only_if_the_newest_installed_kernel_lacks_it() {
        let ([image, meta], installed) = kernel_update();
        let find = |cve| {
            let (mut result, source) = (FixBuilds::new(cve), source(&image, KERNEL));
            add_builds(&mut result, &source, &[&image, &meta], &installed);
            (result.missing, result.installed)
        };

        for cve in ["CVE-2026-10001", "CVE-2026-2000", "CVE-2026-3000"] {
            assert_eq!(find(cve), (vec![meta.name.clone()], vec![]), "{cve}");
        }
        let current = build("linux-image-6.1.0-8=6.1.8-1");
        assert_eq!(find("CVE-2026-1000"), (vec![], vec![current]));
        assert_eq!(find("CVE-2026-4000"), (vec![], vec![]));
    }

    #[test]
    fn a_metapackage_has_the_ids_of_its_kernel_or_unknown_ids() {
        let ([image, meta], installed) = kernel_update();
        let mut sources = [
            source(&image, KERNEL),
            source(&meta, "linux-meta (9) stable;"),
        ];
        let fix_of = |sources: &[Source<'_>]| {
            fixes_by_build(sources, &[&image, &meta], &installed).remove(&meta.name)
        };

        let fix = fix_of(&sources).unwrap();
        let names = ["CVE-2026-2000", "CVE-2026-3000", "CVE-2026-10001"];
        assert_eq!(fix.names, names);
        assert_eq!(fix.date.unwrap().0.to_string(), "2026-11-01T10:00:00Z");

        sources[0].changelog = Err(Error::failed("404"));
        assert_eq!(fix_of(&sources).unwrap().count, None);
        assert_eq!(fix_of(&sources[1..]).unwrap().count, Some(0));
        assert_eq!(fix_of(&[source(&meta, "")]), None);
    }

    #[test]
    fn a_backport_has_the_fixes_of_the_higher_version_that_it_is_based_on() {
        let old = build("svg=2-1~deb12u1");
        let update = FoundUpdate {
            installed: Some(old.clone()),
            ..build("svg=2-1~deb12u2").into()
        };
        let changelog = "svg (2-1~deb12u2) stable;\nsvg (2-1~deb12u1) stable;\n\
                         svg (2-1) unstable;\nCVE-2023-1000";
        let installed = SourcePackages::from([(old.clone(), old.clone())]);

        let (mut result, source) = (FixBuilds::new("CVE-2023-1000"), source(&update, changelog));
        add_builds(&mut result, &source, &[&update], &installed);
        assert_eq!((result.missing, result.installed), (vec![], vec![old]));
    }

    #[test]
    fn kernel_headers_are_no_evidence_of_a_kernel_fix() {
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
