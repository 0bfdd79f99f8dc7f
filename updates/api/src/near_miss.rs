//! Finds the bans and exclusions that withhold nothing, but resemble a pending update.

use std::collections::{HashMap, HashSet};
use std::fmt;

use crate::PackageId;
use crate::api::{AvailableUpdate, UpdateListing, UpdateManagerSpec};
use crate::builds::matching::{Exclusion, lowercase};

/// Shorter names often differ in one letter, such as `libxi6` and `libxt6`.
const MIN_MISSPELLED_LENGTH: usize = 7;
/// In a shorter name, a replaced letter often gives another package, such as `openssl` and `openssh`.
const MIN_LENGTH_FOR_REPLACED_LETTER: usize = 10;

/// A ban or an exclusion that matches no pending update.
#[derive(Debug, PartialEq, Eq)]
pub struct NearMiss {
    entry: String,
    /// The pending update that the entry probably means.
    build: PackageId,
}

impl fmt::Display for NearMiss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} does not match {}", self.entry, self.build)
    }
}

impl NearMiss {
    /// Returns the entries of `spec` that misspell a pending package, or that name its source package.
    /// A common prefix is no resemblance, because `linux` and `linux-firmware` are both packages.
    pub fn find<'a>(
        spec: &UpdateManagerSpec,
        listings: impl IntoIterator<Item = &'a UpdateListing<PackageId>>,
    ) -> Vec<Self> {
        if spec.banned_packages.is_empty() && spec.excluded_packages.is_empty() {
            return Vec::new();
        }

        let mut listed: HashSet<&PackageId> = HashSet::new();
        let mut available: HashMap<&PackageId, &AvailableUpdate<PackageId>> = HashMap::new();
        for listing in listings {
            listed.extend(listing.blocked.iter().map(|blocked| &blocked.update.name));
            available.extend(listing.available.iter().map(|u| (&u.name, u)));
        }
        listed.extend(available.keys().copied());

        let withheld = spec.blocked_packages(&[]);
        let mut pending: Vec<_> = available.into_values().collect();
        pending.retain(|update| !withheld.includes(&update.name) && !update.name.is_k3s_update());
        pending.sort_by(|a, b| a.name.cmp(&b.name));

        let mut by_version = HashMap::<_, Vec<_>>::new();
        for &update in &pending {
            let version = update.name.base_version();
            by_version.entry(version).or_default().push(update);
        }

        let of_bans = spec.banned_packages.iter().filter_map(|ban| {
            let name = lowercase(ban.name());
            let near = by_version
                .get(ban.base_version())?
                .iter()
                .find(|update| resembles(&name, update) && ban.covers_version(&update.name))?;
            (!listed.iter().any(|build| ban.covers(build))).then(|| Self {
                entry: format!("the ban {ban}"),
                build: near.name.clone(),
            })
        });
        let of_exclusions = spec.excluded_packages.iter().filter_map(|pattern| {
            let exclusion = Exclusion::new(pattern);
            if listed.iter().any(|build| exclusion.matches(build)) {
                return None;
            }

            // As a regular expression, `libc6.*` matches libc6.
            let stem = exclusion.name.strip_suffix(".*");
            let near = pending.iter().find(|update| {
                stem == Some(update.name.name())
                    || resembles(&exclusion.name, update)
                    || appends_version(&exclusion.name, &update.name)
            })?;
            Some(Self {
                entry: format!("the exclusion {}", pattern.as_str()),
                build: near.name.clone(),
            })
        });
        of_bans.chain(of_exclusions).collect()
    }
}

/// Returns true if the lowercase `name` is the source package of `update`, or its name with one typo.
/// Another digit is no typo, because `postgresql-16` and `postgresql-17` are both packages.
fn resembles(name: &str, update: &AvailableUpdate<PackageId>) -> bool {
    if name == lowercase(update.fix_source()) {
        return true;
    }

    let other = lowercase(update.name.name());
    let min_length = match strsim::hamming(name, &other) {
        Ok(1) => MIN_LENGTH_FOR_REPLACED_LETTER,
        _ => MIN_MISSPELLED_LENGTH,
    };
    if name.len() < min_length || name.len().abs_diff(other.len()) > 1 || name.contains('*') {
        return false;
    }
    let letters = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
    strsim::osa_distance(name, &other) == 1 && letters(name) != letters(&other)
}

/// Returns true if the lowercase `name` is the name of `build` with a version, as in the name of a file.
/// A hyphen and a whole number can be part of a name, as in `postgresql-17`.
fn appends_version(name: &str, build: &PackageId) -> bool {
    let Some(rest) = name.strip_prefix(lowercase(build.name()).as_ref()) else {
        return false;
    };

    let version = build.base_version();
    match rest.split_at_checked(1) {
        Some(("_", rest)) => rest.starts_with(|c: char| c.is_ascii_digit()),
        Some(("-", rest)) => version.contains('.') && rest.starts_with(version),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn find(field: &str, entry: &str) -> Vec<String> {
        let update = |(name, source): (&str, &str)| -> Value {
            json!({ "name": name, "source": source, "since": "2026-11-10T00:00:00Z" })
        };
        let available = [
            ("openssh-server=1:10.0p1-7", "openssh"),
            ("openssl=3.5.4-1", "openssl"),
            ("libssl3t64=3.5.4-1", "openssl"),
            ("libc6=2.41-12", "glibc"),
            ("libxcrypt=4.4.18-3", "libxcrypt"),
            ("linux-firmware=2026-1", "linux-firmware"),
            ("postgresql-17=17.6-1", "postgresql-17"),
        ];
        let listing: UpdateListing<PackageId> =
            from_value(json!({ "available": available.map(update) })).unwrap();
        let spec: UpdateManagerSpec = from_value(json!({ field: [entry] })).unwrap();

        let found = NearMiss::find(&spec, [&listing]);
        found.iter().map(|miss| miss.build.name().into()).collect()
    }

    #[test]
    fn finds_a_source_package_and_a_typo() {
        for (field, entry, meant) in [
            ("bannedPackages", "openssh=1:10.0p1-7", "openssh-server"),
            ("bannedPackages", "libsl3t64=3.5.4-1", "libssl3t64"),
            ("excludedPackages", "openssh", "openssh-server"),
            ("excludedPackages", "openssh-sevrer", "openssh-server"),
            ("excludedPackages", "openssh-servar", "openssh-server"),
            ("excludedPackages", "opnessl", "openssl"),
            ("excludedPackages", "libc6.*", "libc6"),
            ("excludedPackages", "libc6_2.41-12_amd64.deb", "libc6"),
            ("excludedPackages", "openssl-3.5.4-1.el9.x86_64", "openssl"),
        ] {
            assert_eq!(find(field, entry), [meant], "{entry}");
        }
    }

    #[test]
    fn accepts_an_entry_that_matches_or_that_means_another_package() {
        for (field, entry) in [
            ("bannedPackages", "openssl=3.5.4-1"),
            ("bannedPackages", "openssl=3.5.3-1"),
            ("bannedPackages", "openssh=1:10.0p1-6"),
            ("excludedPackages", "openssl"),
            ("excludedPackages", "libgcrypt"),
            ("excludedPackages", "linux"),
            ("excludedPackages", "postgresql-16"),
            ("excludedPackages", "nvidia-*"),
            ("excludedPackages", "openssl-3"),
        ] {
            assert!(find(field, entry).is_empty(), "{entry}");
        }
    }
}
