//! Compares the repositories of a host with its release.

use std::collections::BTreeSet;
use std::path::Path;

use deb822_fast::borrowed::BorrowedParagraph;
use system::{Machine, Result};
use uapi_version::strverscmp;
use updates_api::PackageId;

use super::deb822;
use super::versions::{Source, Sources, VersionTable};
use crate::UnreachableRepository;
use crate::distribution::Release;
use crate::fix_sources::{has_declared_mirror, missing_security_source};

pub(super) const C_LIBRARY: &str = "libc6";
const LISTS: &str = "/var/lib/apt/lists";
/// The fields of a Release file that list the indexes.
const CHECKSUM_FIELDS: [&str; 4] = ["MD5Sum", "SHA1", "SHA256", "SHA512"];

/// Returns true for the security archive of the host's release, or of a vendor.
pub(super) fn provides_fixes(source: &Source, release: Option<&Release>) -> bool {
    source.is_security() && !release.is_some_and(|release| is_other_release(source, release))
}

/// Returns true if `source` belongs to the host's distribution, but not to its release.
fn is_other_release(source: &Source, release: &Release) -> bool {
    let codename = source.field("n");
    let is_own = |own: &String| codename.split(['-', '/']).any(|word| word == own);

    is_distribution(source, release)
        && !codename.is_empty()
        && !release.codenames.is_empty()
        && !release.codenames.iter().any(is_own)
}

/// Returns true for a suite of the host's release, such as `trixie-updates`.
pub(super) fn is_own_release(source: &Source, release: Option<&Release>) -> bool {
    release.is_some_and(|release| {
        is_distribution(source, release) && !is_other_release(source, release)
    })
}

/// Returns true for the suite in which the distribution publishes bug fixes, such as `noble-updates`.
pub(super) fn is_updates_suite(source: &Source, release: Option<&Release>) -> bool {
    is_own_release(source, release) && source.field("a").ends_with("-updates")
}

pub(super) fn is_distribution(source: &Source, release: &Release) -> bool {
    release
        .ids
        .contains(&source.field("o").to_ascii_lowercase())
}

/// Returns the origins that offer the C library. A mirror of the distribution can have an origin of its own.
pub(super) fn base_origins<'a>(tables: &'a [VersionTable<'_>]) -> BTreeSet<&'a str> {
    tables
        .iter()
        .filter(|table| table.id == C_LIBRARY)
        .flat_map(|table| &table.versions)
        .flat_map(|version| &version.sources)
        .map(|source| source.field("o"))
        .collect()
}

/// Returns a candidate of a later release, as `name=version`. A repository with a lower priority than
/// the host's release does not count, because the administrator has chosen its packages.
pub(super) fn candidate_of_later_release(
    tables: &[VersionTable<'_>],
    sources: &Sources,
    release: &Release,
) -> Option<String> {
    let own_priority = sources
        .values()
        .filter(|source| {
            is_distribution(source, release)
                && release.codenames.iter().any(|own| own == source.field("n"))
        })
        .map(|source| source.priority)
        .max();

    // Debian testing and unstable have no version.
    let is_later = |source: &&Source| {
        let version = source.field("v");
        is_other_release(source, release)
            && (version.is_empty() || strverscmp(version, &release.version).is_gt())
    };

    tables.iter().find_map(|table| {
        let candidate = table
            .newer()
            .find(|version| Some(&version.number) == table.candidate.as_ref())?;
        let old = format!("{}={}", table.id, table.installed.as_ref()?);
        let new = format!("{}={}", table.id, candidate.number);

        let is_preferred = match own_priority {
            Some(own) => candidate
                .sources
                .iter()
                .any(|source| source.priority >= own),
            None => !table.has_own_pin(),
        };
        let is_upgrade = candidate.sources.iter().all(is_later)
            || replaces_libc(&old.parse().ok()?, &new.parse().ok()?);
        (is_preferred && is_upgrade).then_some(new)
    })
}

/// Recognizes a later release on a mirror that has its own origin and codename. Debian and Ubuntu
/// keep one version of the C library for the life of a release.
fn replaces_libc(old: &PackageId, new: &PackageId) -> bool {
    new.name() == C_LIBRARY
        && new.series() != old.series()
        && new.major_version() == old.major_version()
}

/// Returns true for the security archive of the base system. An archive for a vendor's packages, for
/// another component or for Ubuntu's universe does not replace that archive.
pub(super) fn covers_base(source: &Source, release: Option<&Release>) -> bool {
    let is_own_suite = |release: &Release| {
        release
            .codenames
            .iter()
            .any(|own| source.names().any(|name| name == format!("{own}-security")))
    };

    provides_fixes(source, release)
        && matches!(source.field("c"), "" | "main" | "updates/main")
        && (matches!(source.field("o"), "" | "Debian" | "Ubuntu" | "UbuntuESM")
            || release.is_some_and(is_own_suite))
}

/// Describes a host that has neither a security repository nor a declared mirror.
pub(super) fn missing_source(
    host: &Machine,
    sources: &Sources,
    release: Option<&Release>,
) -> Result<Option<UnreachableRepository>> {
    if sources.values().any(|source| covers_base(source, release)) {
        return Ok(None);
    }

    let empty = empty_repositories(host)?;
    let has_repository = !sources.is_empty() || !empty.is_empty();
    if empty.iter().any(|source| covers_base(source, release))
        || (has_repository && has_declared_mirror(host)?)
    {
        return Ok(None);
    }

    let problem = if has_repository {
        "apt lacks the security repository of the host's release"
    } else {
        "apt has no repository"
    };
    Ok(Some(missing_security_source(
        "security repository",
        problem,
    )))
}

/// Returns the repositories without any package, which `apt-cache policy` omits. The security archive
/// of a new release starts empty. See `integration/findings/apt-policy-omits-empty-repository.sh`.
fn empty_repositories(host: &Machine) -> Result<Vec<Source>> {
    read_release_files(host, empty_repository)
}

/// Returns what `read` finds in the text of each Release file that apt has downloaded.
pub(super) fn read_release_files<T>(
    host: &Machine,
    read: impl Fn(&str) -> Result<Option<T>>,
) -> Result<Vec<T>> {
    let mut found = Vec::new();
    for path in host.fs.entries(LISTS)? {
        if path.to_string_lossy().ends_with("Release")
            && let Some(text) = host.fs.read_text(&path)?
        {
            // An invalid file is no evidence of a security repository, and must not block the other updates.
            match read(&text) {
                Ok(item) => found.extend(item),
                Err(e) => tracing::warn!("ignoring {}: {}", path.display(), e.chain()),
            }
        }
    }
    Ok(found)
}

/// Returns the repository of a Release file, or `None` if the repository may have packages.
fn empty_repository(release_file: &str) -> Result<Option<Source>> {
    let sources = deb822::map_paragraphs(release_file, |file| {
        Ok(has_only_empty_indexes(file).then(|| Source::of_release_file(file)))
    })?;
    Ok(sources.into_iter().next().flatten())
}

/// Only the size of an uncompressed index shows that the index is empty.
fn has_only_empty_indexes(release_file: &BorrowedParagraph<'_>) -> bool {
    let mut indexes = BTreeSet::new();
    let mut empty = BTreeSet::new();
    for line in CHECKSUM_FIELDS
        .iter()
        .filter_map(|name| release_file.get(name))
        .flatten()
    {
        let words: Vec<_> = line.split_whitespace().collect();
        let [_checksum, size, path] = words[..] else {
            continue;
        };

        let index = Path::new(path).with_extension("");
        if index.ends_with("Packages") {
            if size == "0" {
                empty.insert(index.clone());
            }
            indexes.insert(index);
        }
    }
    !indexes.is_empty() && indexes == empty
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::versions::parse_sources;

    const BOOKWORM: &str = "ID=debian\nVERSION_ID=\"12\"\nVERSION_CODENAME=bookworm";

    /// The fields are those that apt 2.6 prints for the archives of Debian 11 to 13 and testing.
    #[test]
    fn only_a_preferred_later_release_is_an_upgrade() {
        let release = Release::parse(BOOKWORM).unwrap();
        for (package, priority, fields, is_refused) in [
            ("tool", 500, "v=13,o=Debian,n=trixie-security", true),
            ("tool", 990, "o=Debian,a=testing,n=forky", true),
            ("tool", 100, "o=Debian,a=testing,n=forky", false),
            ("tool", 500, "v=11,o=Debian,n=bullseye-security", false),
            (
                "tool",
                500,
                "v=12-updates,o=Debian,n=bookworm-updates",
                false,
            ),
            ("tool", 500, "o=Vendor,n=trixie", false),
            ("libc6", 500, "o=Company,n=production", true),
            ("base-files", 500, "o=Armbian,n=bookworm", false),
        ] {
            let sources = parse_sources(&format!(
                " 500 own\n release v=12.15,o=Debian,n=bookworm\n {priority} other\n release {fields}\n"
            ));
            let table = format!(
                "{package}:\n  Installed: 2.36-9\n  Candidate: 2.41-12\n     2.41-12 990\n        {priority} other\n"
            );
            let tables = VersionTable::parse_all(&table, &sources).unwrap();

            let found = candidate_of_later_release(&tables, &sources, &release);
            assert_eq!(found.is_some(), is_refused, "{fields}");
        }
    }

    /// The os-release of Debian testing has a codename, but no `VERSION_ID`.
    #[test]
    fn a_rolling_distribution_has_no_release() {
        assert!(Release::parse("ID=debian\nVERSION_CODENAME=forky").is_none());
    }

    #[test]
    fn only_the_base_archive_of_the_own_release_is_a_source_of_fixes() {
        let release = Release::parse(BOOKWORM);
        for (fields, covers) in [
            ("o=Debian,n=bookworm-security,c=main", true),
            ("o=Company,n=bookworm-security,c=main", true),
            ("o=Debian,n=bookworm-security,c=contrib", false),
            ("o=Debian,n=bullseye-security,c=main", false),
            ("o=Vendor,n=tool-security,c=main", false),
        ] {
            let sources = parse_sources(&format!(" 500 index\n release {fields}"));
            assert_eq!(
                covers_base(&sources["index"], release.as_ref()),
                covers,
                "{fields}"
            );
        }
    }

    #[test]
    fn a_compressed_index_is_not_known_to_be_empty() {
        for (indexes, is_empty) in [
            (
                " a 0 main/Packages\n b 32 main/Packages.xz\n c 9 main/Release",
                true,
            ),
            (" a 900 main/Packages", false),
            (" a 900 main/Packages.xz", false),
            (" a 900 main/Packages.xz\n b 0 contrib/Packages", false),
            ("", false),
        ] {
            let source =
                empty_repository(&format!("Label: Debian-Security\nSHA256:\n{indexes}")).unwrap();
            assert_eq!(
                source.map(|source| source.is_security()),
                is_empty.then_some(true),
                "{indexes}"
            );
        }
    }
}
