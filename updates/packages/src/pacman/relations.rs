//! Evaluates the conflicts and replacements in pacman(8) package metadata. pacman reports a
//! conflict only during the installation, and then aborts.

use std::cmp::Ordering;

use system::{Context as _, Machine, Result};

use crate::output::check_output;

/// The fields of `pacman -Si` or `pacman -Qi` that describe the relations of a package to other
/// packages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PackageRelations<'a> {
    pub name: &'a str,
    pub version: &'a str,
    /// The space-separated names that the package provides, each in the format `name` or
    /// `name=version`.
    pub provides: &'a str,
    pub conflicts: &'a str,
    pub replaces: &'a str,
}

/// An entry in the conflicts, replacements or provided names of a pacman package: a package name
/// with an optional version constraint, for example `lab-old` or `lab-old<2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Relation<'a> {
    name: &'a str,
    bound: Option<(&'a str, &'a str)>,
}

impl<'a> Relation<'a> {
    fn parse(text: &'a str) -> Self {
        let Some((name, _)) = text.split_once(is_operator_char) else {
            return Self {
                name: text,
                bound: None,
            };
        };
        let rest = text.get(name.len()..).unwrap_or_default();
        let version = rest.trim_start_matches(is_operator_char);
        let bound = rest
            .strip_suffix(version)
            .map(|operator| (operator, version));
        Self { name, bound }
    }

    /// Parses a space-separated list of relations. pacman prints `None` for an empty list. `None`
    /// cannot be a package name, because package names are lowercase.
    fn parse_list(list: &'a str) -> impl Iterator<Item = Self> {
        list.split_whitespace()
            .filter(|name| *name != "None")
            .map(Self::parse)
    }

    async fn includes(&self, host: &Machine, name: &str, version: Option<&str>) -> Result<bool> {
        if self.name != name {
            return Ok(false);
        }
        let Some((operator, bound)) = self.bound else {
            return Ok(true);
        };
        match version {
            Some(version) => Ok(satisfies(
                compare_versions(host, version, bound).await?,
                operator,
            )),
            None => Ok(false),
        }
    }
}

/// Returns true if the character is part of a comparison operator such as `>=`.
fn is_operator_char(c: char) -> bool {
    "<>=".contains(c)
}

fn satisfies(order: Ordering, operator: &str) -> bool {
    match order {
        Ordering::Less => operator.contains('<'),
        Ordering::Equal => operator.contains('='),
        Ordering::Greater => operator.contains('>'),
    }
}

/// Compares two versions with vercmp(8), which is part of pacman.
async fn compare_versions(host: &Machine, a: &str, b: &str) -> Result<Ordering> {
    let out = host.run_monitored(&["vercmp", a, b]).await?;
    check_output("compare versions", &out)?;
    Ok(out
        .stdout
        .trim()
        .parse::<i32>()
        .context("cannot parse the output of vercmp")?
        .cmp(&0))
}

impl PackageRelations<'_> {
    pub(crate) async fn conflicts_with(
        &self,
        host: &Machine,
        other: &PackageRelations<'_>,
    ) -> Result<bool> {
        Ok(self.matches_any(host, other.conflicts).await?
            || other.matches_any(host, self.conflicts).await?)
    }

    /// Returns true if this package declares that it replaces `older`. The names that `older`
    /// provides are not considered.
    pub(crate) async fn supersedes(
        &self,
        host: &Machine,
        older: &PackageRelations<'_>,
    ) -> Result<bool> {
        for relation in Relation::parse_list(self.replaces) {
            if relation
                .includes(host, older.name, Some(older.version))
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if any entry in the space-separated list `relations` matches this pacman
    /// package or a name that this package provides.
    async fn matches_any(&self, host: &Machine, relations: &str) -> Result<bool> {
        for relation in Relation::parse_list(relations) {
            if relation
                .includes(host, self.name, Some(self.version))
                .await?
            {
                return Ok(true);
            }
            for provided in Relation::parse_list(self.provides) {
                let version = provided.bound.map(|(_, version)| version);
                if relation.includes(host, provided.name, version).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted::scripted;

    const PLAIN: PackageRelations<'_> = PackageRelations {
        name: "lab-new",
        version: "2-1",
        provides: "None",
        conflicts: "None",
        replaces: "None",
    };

    #[test]
    fn parses_relations_with_and_without_a_version() {
        for (text, name, bound) in [
            ("lab-old", "lab-old", None),
            ("lab-old<2", "lab-old", Some(("<", "2"))),
            ("lib.so=1-64", "lib.so", Some(("=", "1-64"))),
            ("lab-old>=1:2-3", "lab-old", Some((">=", "1:2-3"))),
        ] {
            assert_eq!(Relation::parse(text), Relation { name, bound });
        }
        assert_eq!(Relation::parse_list("None").count(), 0);
        assert_eq!(Relation::parse_list("a  b<2").count(), 2);
    }

    #[tokio::test]
    async fn conflicts_are_symmetric_and_match_provided_names() {
        let root = tempfile::tempdir().unwrap();
        // This fake vercmp is sufficient for single-digit versions.
        let host = scripted(root.path(), &[("vercmp", "echo $((${1%%-*} - $2))")]);
        let other = PackageRelations {
            name: "lab-old",
            version: "1-1",
            provides: "lab-api=3 lab-other",
            ..PLAIN
        };
        for (conflicts, expected) in [
            ("None", false),
            ("lab-old", true),
            ("lab-old<2", true),
            ("lab-old>1", false),
            ("lab-api", true),
            ("lab-api=3", true),
            ("lab-api<3", false),
            ("lab-other", true),
            // A name that is provided without a version satisfies no version constraint.
            ("lab-other>1", false),
        ] {
            let new = PackageRelations { conflicts, ..PLAIN };
            assert_eq!(
                new.conflicts_with(&host, &other).await.unwrap(),
                expected,
                "{conflicts}"
            );
            assert_eq!(other.conflicts_with(&host, &new).await.unwrap(), expected);
        }
        let replaces = |replaces| PackageRelations { replaces, ..PLAIN };
        let supersedes = async |text| replaces(text).supersedes(&host, &other).await.unwrap();
        assert!(supersedes("lab-old").await && supersedes("lab-x lab-old<2").await);
        assert!(
            !supersedes("lab-api").await
                && !supersedes("lab-old>1").await
                && !supersedes("None").await
        );
    }
}
