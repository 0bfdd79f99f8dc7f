//! Package records in the format of deb-control(5), and the relations between the packages.

use std::cmp::Ordering;

use deb_version::compare_versions;
use deb822_fast::borrowed::BorrowedParagraph;
use derive_more::Display;
use system::{Error, Result};
use updates_api::PackageId;

use super::deb822;

/// A reference to a real or virtual package, such as `libc6 (>= 2.36)`.
#[derive(Debug)]
pub(super) struct Relation {
    pub name: String,
    pub arch: Option<String>,
    operator: String,
    version: Option<String>,
}

impl Relation {
    fn parse(text: &str) -> Self {
        let (name, bound) = text.split_once('(').unwrap_or((text, ""));
        let mut name = name.trim().split(':').map(str::to_owned);
        let version = bound.trim_matches(|c: char| c.is_whitespace() || "<=>)".contains(c));
        Self {
            name: name.next().unwrap_or_default(),
            arch: name.next(),
            operator: bound.matches(['<', '=', '>']).collect(),
            version: (!version.is_empty()).then(|| version.to_owned()),
        }
    }

    /// Returns true if `build` is or provides the package in an accepted version.
    fn matches(&self, build: &Build) -> bool {
        (build.name == self.name && self.accepts(Some(&build.version)))
            || build.provides.iter().any(|provided| {
                provided.name == self.name && self.accepts(provided.version.as_deref())
            })
    }

    fn accepts(&self, version: Option<&str>) -> bool {
        let Some(bound) = &self.version else {
            return true;
        };
        // `compare_versions` requires ASCII, like dpkg.
        let version = version.filter(|version| version.is_ascii() && bound.is_ascii());
        // The obsolete operators `<` and `>` include equality (Debian Policy Manual, section 7.1).
        version.is_some_and(|version| match compare_versions(version, bound) {
            Ordering::Less => self.operator.starts_with('<'),
            Ordering::Equal => !["<<", ">>"].contains(&self.operator.as_str()),
            Ordering::Greater => self.operator.starts_with('>'),
        })
    }
}

impl std::fmt::Display for Relation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.version {
            Some(version) => write!(f, "{} ({} {version})", self.name, self.operator),
            None => f.write_str(&self.name),
        }
    }
}

/// The record of one version of a package.
#[derive(Debug, Default, Display)]
#[display("{id}={version}")]
pub(super) struct Build {
    pub name: String,
    /// The name that apt uses, which has the suffix `:ARCH` for a foreign architecture.
    pub id: String,
    pub version: String,
    /// The architecture. A package for all architectures counts as native.
    pub arch: String,
    /// The field `Source`, which omits a name or version that equals that of the package.
    source: Option<String>,
    multi_arch: String,
    /// The download size in bytes.
    pub size: Option<u64>,
    pub installed: bool,
    pub held: bool,
    /// True if the repository offers the build to only some hosts.
    pub phased: bool,
    /// The dependencies. Each dependency is a list of alternatives.
    pub depends: Vec<Vec<Relation>>,
    /// The relations of the fields `Breaks` and `Conflicts`.
    pub conflicts: Vec<Relation>,
    provides: Vec<Relation>,
}

impl Build {
    /// Parses the output of `apt-cache show` or `dpkg-query --status`. `native` is the architecture
    /// of the host.
    pub(super) fn parse_all(records: &str, native: &str) -> Result<Vec<Self>> {
        deb822::map_paragraphs(records, |record| Self::parse(record, native))
    }

    fn parse(record: &BorrowedParagraph<'_>, native: &str) -> Result<Self> {
        let field = |name| deb822::field(record, name);

        let name = field("Package")
            .ok_or_else(|| Error::failed("a package record has no field 'Package'"))?
            .to_ascii_lowercase();
        let arch = field("Architecture")
            .filter(|arch| arch != "all")
            .unwrap_or_else(|| native.to_owned());
        let id = if arch == native {
            name.clone()
        } else {
            format!("{name}:{arch}")
        };
        let status = field("Status");

        Ok(Self {
            name,
            id,
            version: field("Version").unwrap_or_default(),
            arch,
            source: field("Source"),
            multi_arch: field("Multi-Arch").unwrap_or_default(),
            size: field("Size").and_then(|size| size.parse().ok()),
            installed: status.as_ref().is_some_and(|status| {
                !status.ends_with("not-installed") && !status.ends_with("config-files")
            }),
            held: status.is_some_and(|status| status.starts_with("hold ")),
            phased: field("Phased-Update-Percentage").is_some_and(|share| share != "100"),
            depends: list_items(record, &["Pre-Depends", "Depends"], |item| {
                item.split('|').map(Relation::parse).collect()
            }),
            conflicts: list_items(record, &["Breaks", "Conflicts"], Relation::parse),
            provides: list_items(record, &["Provides"], Relation::parse),
        })
    }

    /// Returns `None` if the name or the version violates Debian's policy.
    pub(super) fn package(&self) -> Option<PackageId> {
        self.to_string().parse().ok()
    }

    /// Returns the name and the version of the source package. A package whose `Source` is invalid
    /// counts as its own source.
    pub(super) fn source(&self) -> Option<PackageId> {
        let field = self.source.as_ref().unwrap_or(&self.name);
        let (name, version) = field
            .trim_end_matches(')')
            .split_once(" (")
            .unwrap_or((field, &self.version));
        format!("{name}={version}")
            .parse()
            .ok()
            .or_else(|| self.package())
    }

    /// Returns the name of the package and the names of the virtual packages that it provides.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let provided = self.provides.iter().map(|relation| relation.name.as_str());
        std::iter::once(self.name.as_str()).chain(provided)
    }

    /// Returns true if this build satisfies one of the `alternatives` on which `owner` depends.
    pub(super) fn satisfies(&self, alternatives: &[Relation], owner: &Self) -> bool {
        alternatives.iter().any(|relation| {
            relation.matches(self)
                && match relation.arch.as_deref() {
                    Some("any") => true,
                    Some(arch) => self.arch == arch,
                    None => self.arch == owner.arch || self.multi_arch == "foreign",
                }
        })
    }

    /// Returns true if the builds of two packages cannot be installed at the same time.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        if self.name == other.name {
            // All architectures of a package must have the same version.
            return self.version != other.version || self.multi_arch != "same";
        }
        self.rejects(other) || other.rejects(self)
    }

    fn rejects(&self, other: &Self) -> bool {
        self.conflicts.iter().any(|relation| {
            let arch = relation.arch.as_deref();
            relation.matches(other) && arch.is_none_or(|arch| arch == "any" || arch == other.arch)
        })
    }

    pub(super) fn needs_other_version_of(&self, other: &Self) -> bool {
        self.depends.iter().any(|alternatives| {
            let mismatch = |r: &Relation| r.name == other.name && !r.matches(other);
            alternatives.iter().all(mismatch)
        })
    }
}

/// Parses the items of the comma-separated fields `names`, in the order of the record.
fn list_items<T>(record: &BorrowedParagraph<'_>, names: &[&str], parse: fn(&str) -> T) -> Vec<T> {
    let mut items = Vec::new();
    for field in record.iter() {
        if names
            .iter()
            .any(|name| name.eq_ignore_ascii_case(field.name()))
        {
            let list = field.lines().join(" ");
            items.extend(
                list.split(',')
                    .filter(|item| !item.trim().is_empty())
                    .map(parse),
            );
        }
    }
    items
}
