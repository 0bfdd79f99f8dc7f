//! Matches bans and exclusions against package builds.

use std::borrow::Cow;
use std::collections::HashMap;

use super::package::{PackageId, RPM_ARCHES};
use crate::{NamePattern, matches_wildcard};

/// Packages that must not be installed: banned builds, and all builds of excluded packages.
///
/// A ban that is collected from an iterator names one build, as [`PackageId::names`] does.
#[derive(Debug, Default)]
pub struct BannedPackages<'a> {
    /// The bans by [`key`], so that a lookup does not depend on the number of bans.
    bans: HashMap<(&'a str, &'a str), Vec<BanEntry<'a>>>,
    exclusions: Vec<Exclusion>,
}

#[derive(Debug)]
enum BanEntry<'a> {
    /// A build that a node has reported. The next revision can be the correction.
    Reported(&'a PackageId),
    /// A version that a person has written.
    Written(&'a PackageId),
}

impl<'a> BannedPackages<'a> {
    pub(crate) fn new(
        written: &'a [PackageId],
        reported: impl IntoIterator<Item = &'a PackageId>,
        exclusions: &[NamePattern],
    ) -> Self {
        let mut bans = HashMap::<_, Vec<_>>::new();
        for ban in written {
            bans.entry(key(ban))
                .or_default()
                .push(BanEntry::Written(ban));
        }
        for ban in reported {
            bans.entry(key(ban))
                .or_default()
                .push(BanEntry::Reported(ban));
        }

        let exclusions = exclusions.iter().map(Exclusion::new).collect();
        Self { bans, exclusions }
    }

    /// Returns true if `package` is banned or excluded.
    pub fn includes(&self, package: &PackageId) -> bool {
        self.is_banned(package) || self.is_excluded(package)
    }

    /// Returns true if `package` is banned, regardless of the exclusions.
    pub fn is_banned(&self, package: &PackageId) -> bool {
        if self.bans.is_empty() {
            return false;
        }

        self.bans.get(&key(package)).is_some_and(|bans| {
            bans.iter().any(|ban| match ban {
                BanEntry::Reported(ban) => ban.names(package),
                BanEntry::Written(ban) => ban.covers(package),
            })
        })
    }

    fn is_excluded(&self, package: &PackageId) -> bool {
        self.exclusions.iter().any(|entry| entry.matches(package))
    }
}

impl<'a> FromIterator<&'a PackageId> for BannedPackages<'a> {
    fn from_iter<I: IntoIterator<Item = &'a PackageId>>(packages: I) -> Self {
        Self::new(&[], packages, &[])
    }
}

/// Returns the name and the start of the version, which a ban shares with each build that it matches.
fn key(package: &PackageId) -> (&str, &str) {
    (package.name(), package.base_version())
}

impl PackageId {
    /// Returns true if `self` is a name of the same build as `build`. `self` may omit the epoch. Either
    /// side may omit the Debian architecture, because apt omits the native architecture and dpkg does not.
    pub fn names(&self, build: &Self) -> bool {
        let is_other_arch = matches!(
            (self.package().1, build.package().1),
            (Some(own), Some(other)) if own != other
        );
        let is_other_epoch = self
            .epoch()
            .is_some_and(|epoch| epoch != build.epoch().unwrap_or(0));

        self.name() == build.name()
            && !is_other_arch
            && !is_other_epoch
            && self.version_without_epoch() == build.version_without_epoch()
    }

    /// Returns true if `self`, as the ban of a person, withholds `build`. The format, the epoch and the
    /// architecture do not matter.
    pub fn covers(&self, build: &Self) -> bool {
        self.name() == build.name() && self.covers_version(build)
    }

    /// A version also covers its backports and prereleases, which are older. A version without a
    /// revision covers each revision of that upstream version.
    pub(crate) fn covers_version(&self, build: &Self) -> bool {
        let (own, other) = (self.version_without_epoch(), build.version_without_epoch());
        let Some(rest) = other.strip_prefix(own.as_str()) else {
            return false;
        };

        // In `2+dfsg-1`, the suffix marks a repacked source. In `2+deb13u1`, it marks a correction.
        let is_repacked = rest.starts_with('+') && rest.contains('-');
        rest.is_empty() || rest.starts_with(['-', '~']) || is_repacked
    }
}

/// An entry of `excludedPackages`, without the notations of dpkg, rpm and unattended-upgrades.
#[derive(Debug)]
pub(crate) struct Exclusion {
    /// The pattern for the name, in lowercase.
    pub(crate) name: String,
    arch: Option<String>,
}

impl Exclusion {
    pub(crate) fn new(pattern: &NamePattern) -> Self {
        let text = pattern.as_str().to_ascii_lowercase().replace('\\', "");
        let of_rpm = text
            .rsplit_once('.')
            .filter(|(_, arch)| RPM_ARCHES.contains(arch));
        let (name, arch) = match text.split_once(':').or(of_rpm) {
            Some((name, arch)) => (name, Some(arch.to_owned())),
            None => (text.as_str(), None),
        };

        // The dot of `python3.*` belongs to the name. The dot of `openssh.*` belongs to the wildcard.
        let mut name: String = name
            .split_inclusive('*')
            .map(|part| match part.strip_suffix(".*") {
                Some(stem) if stem.ends_with(|c: char| !c.is_ascii_digit()) => format!("{stem}*"),
                _ => part.to_owned(),
            })
            .collect();
        if name.ends_with('-') {
            name.push('*');
        }
        Self { name, arch }
    }

    /// Exclusions do not apply to k3s updates. Otherwise, a broad pattern would silently stop k3s
    /// upgrades and certificate renewals.
    pub(crate) fn matches(&self, package: &PackageId) -> bool {
        let (name, arch) = package.package();
        let has_arch = match (self.arch.as_deref(), arch) {
            (None, _) => true,
            (Some(own), Some(arch)) => matches_wildcard(own, arch),
            // apt omits the native architecture, which is never a 32-bit one on a supported host.
            (Some(own), None) => !matches!(own, "i386" | "i686" | "armhf" | "armel"),
        };
        has_arch && matches_wildcard(&self.name, &lowercase(name)) && !package.is_k3s_update()
    }
}

pub(crate) fn lowercase(name: &str) -> Cow<'_, str> {
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Cow::Owned(name.to_ascii_lowercase())
    } else {
        Cow::Borrowed(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_ban_covers_more_than_a_reported_build() {
        for (ban, build, is_named, is_covered) in [
            ("libssl3t64:amd64=3.5.4-1", "libssl3t64=3.5.4-1", true, true),
            ("libc6=2.41-12", "libc6:i386=2.41-12", true, true),
            ("ssh=10.0p1-7", "ssh=1:10.0p1-7", true, true),
            ("vim-8-1.x86_64", "vim-2:8-1.x86_64", true, true),
            ("vim-0:8-1.x86_64", "vim-8-1.x86_64", true, true),
            ("vim=8-1.el9", "vim-2:8-1.el9.x86_64", true, true),
            ("vim-1:8-1.x86_64", "vim-2:8-1.x86_64", false, true),
            ("vim-8-1.x86_64", "vim-8-1.aarch64", false, true),
            ("ssl=2", "ssl=2-1", false, true),
            ("ssl=2", "ssl=2+dfsg-1", false, true),
            ("ssl=2-1", "ssl=2-1~deb13u1", false, true),
            ("ssl=2", "ssl=2+deb13u1", false, false),
            ("ssl=2-1", "ssl=2-1+deb13u1", false, false),
            ("ssl=2-1", "ssl=2-10", false, false),
            ("ssl=2", "ssl=2.1-1", false, false),
            ("ssl=2", "libssl=2", false, false),
        ] {
            let bans: [PackageId; 1] = [ban.parse().unwrap()];
            let build: PackageId = build.parse().unwrap();

            let reported = BannedPackages::new(&[], &bans, &[]);
            assert_eq!(reported.includes(&build), is_named, "{ban} {build}");
            let written = BannedPackages::new(&bans, [], &[]);
            assert_eq!(written.includes(&build), is_covered, "{ban} {build}");
        }
    }

    #[test]
    fn an_exclusion_accepts_the_notations_of_other_tools() {
        for (pattern, build, expected) in [
            ("libssl3t64:amd64", "libssl3t64=1", true),
            ("glibc.x86_64", "glibc-2-1.x86_64", true),
            ("OpenSSH-*", "openssh-server=1", true),
            ("networkmanager", "NetworkManager-1-1.x86_64", true),
            ("openssh-", "openssh-server=1", true),
            ("openssh.*", "openssh-server=1", true),
            (r"libstdc\+\+6", "libstdc++6=1", true),
            ("python3.*", "python3.13=1", true),
            ("*:i386", "libc6:i386=1", true),
            ("python3.*", "python3-yaml=1", false),
            ("*:i386", "libc6=1", false),
            ("*:armhf", "libc6=1", false),
            ("*.i686", "glibc-2-1.x86_64", false),
            ("linux", "linux-firmware=1", false),
        ] {
            let patterns: [NamePattern; 1] = [pattern.parse().unwrap()];
            let build: PackageId = build.parse().unwrap();

            let excluded = BannedPackages::new(&[], [], &patterns);
            assert_eq!(excluded.includes(&build), expected, "{pattern} {build}");
        }
    }
}
