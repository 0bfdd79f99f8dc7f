//! The facts from which the updates of a host with rpm packages are listed.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use system::Result;
use updates_api::PackageId;
use updates_api::api::{BlockCause, Severity};

use super::capability::{Dependency, name_of, satisfies};
use super::package_name;
use crate::output::unexpected_output;

/// The command line prefix that removes kernel symbols and rpm features from the output of a query.
/// Each kernel has tens of thousands of symbols, and a repository can have dozens of kernels.
pub(crate) const WITHOUT_SYMBOLS: [&str; 4] = [
    "bash",
    "-c",
    r#"set -o pipefail; "$@" | sed -E '/^(kernel|ksym|kmod|modalias|firmware|rpmlib)\(/d'"#,
    "bash",
];

/// The default priority of a repository in dnf and zypper. A lower number takes precedence.
const DEFAULT_PRIORITY: i32 = 99;

/// The cause of a block, and a message with the remedy.
pub(crate) type Block = (BlockCause, String);

/// The advisories of each security version. The architecture of a version is arbitrary.
pub(crate) type Fixes = BTreeMap<PackageId, Advisories>;

/// The content of the advisories that name one version.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Advisories {
    /// The CVE IDs, or else the advisory IDs.
    pub ids: BTreeSet<String>,
    /// The highest rating.
    pub severity: Option<Severity>,
}

impl Advisories {
    pub(crate) fn add(
        &mut self,
        ids: impl IntoIterator<Item = String>,
        severity: Option<Severity>,
    ) {
        self.ids.extend(ids);
        self.severity = self.severity.max(severity);
    }
}

pub(crate) type Builds = BTreeMap<PackageId, Metadata>;

#[derive(Debug, Default)]
pub(crate) struct Metadata {
    pub published: Option<Timestamp>,
    /// The size of the package file in bytes.
    pub download: Option<u64>,
    pub repositories: BTreeSet<String>,
    pub vendor: String,
    /// Empty if the metadata is unknown, because every package provides its own name.
    pub provides: BTreeSet<String>,
    pub requires: BTreeSet<String>,
    pub conflicts: BTreeSet<String>,
}

impl Metadata {
    pub(super) fn has_capability(&self, required: &str) -> bool {
        let name = name_of(required);
        self.provides
            .range(name.to_owned()..)
            .take_while(|provided| name_of(provided) == name)
            .any(|provided| satisfies(provided, required))
    }

    pub(super) fn meets(&self, dependency: &Dependency<'_>) -> bool {
        dependency
            .alternatives
            .iter()
            .any(|all| all.iter().all(|required| self.has_capability(required)))
    }
}

/// The answers of dnf, yum or zypper about the packages of a host.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub installed: Builds,
    /// The builds of packages with updates, including locked builds, and of possible dependencies.
    pub offered: Builds,
    /// The builds that the package manager would install in a full upgrade.
    pub candidates: BTreeSet<PackageId>,
    /// A map from each obsoleting candidate to the installed build of the obsoleted package.
    pub successors: BTreeMap<PackageId, PackageId>,
    /// The builds that the host's configuration locks or excludes.
    pub blocks: BTreeMap<PackageId, Block>,
    pub fixes: Fixes,
    /// The names of the packages that make up the kernel of the running flavor.
    pub kernel_names: BTreeSet<String>,
    /// The priority of each repository that has one.
    pub priorities: BTreeMap<String, i32>,
}

impl Catalog {
    /// Returns the best priority among the repositories that offer a build.
    pub(super) fn priority(&self, build: &Metadata) -> i32 {
        let of = |id| self.priorities.get(id).copied().unwrap_or(DEFAULT_PRIORITY);
        build
            .repositories
            .iter()
            .map(of)
            .min()
            .unwrap_or(DEFAULT_PRIORITY)
    }
}

/// Parses the format in which all queries print builds. A build starts with a line of tab-separated
/// fields: `@`, name, version, architecture, build time, size, repository and vendor. Each of the
/// lines `@provides`, `@requires` and `@conflicts` is followed by one capability per line.
pub(crate) fn parse_builds(output: &str) -> Result<Builds> {
    let mut builds = Builds::new();
    for record in output.split("@\t").skip(1) {
        let mut lines = record.lines();
        let header = lines.next().unwrap_or_default();
        let fields: Vec<&str> = header.split('\t').collect();
        let [name, version, arch, time, size, repository, vendor] = fields[..] else {
            return Err(unexpected_output("package metadata", header));
        };
        // Signing keys and source packages have no valid architecture.
        let Some(package) = package_name(name, version, arch) else {
            continue;
        };

        let build = builds.entry(package).or_default();
        build.published = parse_time(time);
        build.download = size.parse().ok();
        build.repositories.insert(repository.to_owned());
        vendor.clone_into(&mut build.vendor);

        let mut list = &mut build.provides;
        for line in lines.map(str::trim) {
            match line {
                "@provides" => list = &mut build.provides,
                "@requires" => list = &mut build.requires,
                "@conflicts" => list = &mut build.conflicts,
                "" | "(none)" => {}
                _ => drop(list.insert(line.to_owned())),
            }
        }
    }
    Ok(builds)
}

/// Parses a build time. dnf 4 prints `2024-05-01 12:34` in UTC. The other tools print seconds since
/// the Unix epoch.
fn parse_time(text: &str) -> Option<Timestamp> {
    if let Ok(seconds) = text.parse() {
        return Timestamp::from_second(seconds).ok();
    }
    let time = DateTime::strptime("%Y-%m-%d %H:%M", text).ok()?;
    Offset::UTC.to_timestamp(time).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_the_repositories_of_a_build() {
        let builds = parse_builds(
            "@\ta\t0:2-1\tnoarch\t1700000000\t7\tone\t\n@requires\nb >= 2\n\n\
             @\ta\t0:2-1\tsrc\t1700000000\t7\tsources\t\n@requires\ngcc\n\
             @\ta\t0:2-1\tnoarch\t2023-11-14 22:13\t7\ttwo\t\n",
        )
        .unwrap();
        let build = &builds[&"a-2-1.noarch".parse().unwrap()];
        assert!(build.repositories.iter().eq(["one", "two"]));
        assert!(build.requires.iter().eq(["b >= 2"]));
        assert_eq!(build.published, "2023-11-14T22:13:00Z".parse().ok());
        assert!(parse_builds("@\ta\t2-1\n").is_err());
    }
}
