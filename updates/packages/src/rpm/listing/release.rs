//! Recognizes the packages of a later release of the distribution.

use updates_api::PackageId;

use crate::distribution::Release;
use crate::rpm::catalog::{Catalog, Metadata};

/// Returns a candidate that replaces a package of the host's release with one of a later release.
pub(super) fn candidate_of_later_release<'a>(
    catalog: &'a Catalog,
    release: &Release,
) -> Option<&'a PackageId> {
    let major = release
        .version
        .split('.')
        .next()
        .and_then(|number| number.parse::<u32>().ok());

    catalog.candidates.iter().find(|new| {
        catalog
            .installed
            .iter()
            .filter(|(old, _)| old.name() == new.name())
            .any(|(old, metadata)| {
                let has_later_tag =
                    major.is_some() && dist_tag(old) == major && dist_tag(new) > major;
                has_later_tag || changes_release(old, metadata, new)
            })
    })
}

/// Returns the number in a tag such as `.el9_4` or `.fc41`.
fn dist_tag(build: &PackageId) -> Option<u32> {
    let version = build.version();
    let (_, release) = version.rsplit_once('-')?;
    release.split(['.', '_', '+']).find_map(|word| {
        word.strip_prefix("el")
            .or_else(|| word.strip_prefix("fc"))?
            .parse()
            .ok()
    })
}

/// Returns true if `old` defines the release, and `new` defines another release. RHEL delivers its
/// minor releases as updates, but a service pack of SUSE needs a migration. The version of a rolling
/// release is a date, which has no series.
fn changes_release(old: &PackageId, metadata: &Metadata, new: &PackageId) -> bool {
    if metadata.has_capability("system-release") {
        old.major_version() != new.major_version()
    } else {
        metadata.has_capability("distribution-release") && old.series() != new.series()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The versions have the formats of Rocky Linux 9, Fedora 41, openSUSE Leap 15 and Tumbleweed.
    #[test]
    fn minor_and_rolling_releases_are_updates() {
        for (version, provides, old, new, is_refused) in [
            ("9.4", "system-release", "9.4-1.el9", "9.5-1.el9", false),
            ("9.4", "tool", "3.0-1.el9_4", "3.2-1.el9_5", false),
            ("9.4", "tool", "3.0-1.el8", "3.2-1.el9", false),
            ("9.4", "tool", "3.0-1.el9_4", "3.2-1.el10", true),
            ("41", "system-release", "41-29", "42-25", true),
            ("15.5", "distribution-release", "15.5-1", "15.6-1", true),
            (
                "20261201",
                "distribution-release",
                "20261201-1",
                "20270101-1",
                false,
            ),
        ] {
            let build = |version| format!("a-{version}.noarch").parse::<PackageId>().unwrap();
            let metadata = Metadata {
                provides: [provides.to_owned()].into(),
                ..Metadata::default()
            };
            let catalog = Catalog {
                installed: [(build(old), metadata)].into(),
                candidates: [build(new)].into(),
                ..Catalog::default()
            };

            let release = Release::parse(&format!("VERSION_ID={version}")).unwrap();
            assert_eq!(
                candidate_of_later_release(&catalog, &release).is_some(),
                is_refused,
                "{new}"
            );
        }
    }
}
